//! The encoding of the metadata in the log and in snapshots: lines of JSON, derived from the Rust
//! types.
//!
//! ```text
//! entry    = (Request " " Change "\n")*
//! snapshot = (Row "\n")*
//! ```
//!
//! The names of fields and variants are therefore part of the format. A renamed one needs
//! `#[serde(rename)]`, and a new field needs `#[serde(default)]`; `tests/format.rs` fails
//! otherwise. Readers ignore fields that they do not know.

use serde::Serialize;

/// Appends `value` as JSON, which contains no line break, and then `separator`.
pub(super) fn append_json(out: &mut Vec<u8>, value: &impl Serialize, separator: u8) {
    serde_json::to_writer(&mut *out, value).expect("all maps in the metadata have strings as keys");
    out.push(separator);
}

/// The lines of an entry or of a snapshot's chunk, each with its line break.
pub(super) fn lines(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    bytes.split_inclusive(|byte| *byte == b'\n')
}

/// A field table is stored as base64 of its AMQP encoding, which preserves the types of its values.
pub mod table {
    use base64::prelude::{BASE64_STANDARD, Engine as _};
    use bytes::Bytes;
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    use warren_model::types::Table;

    /// Writes a field table as base64, for `#[serde(with)]`.
    ///
    /// # Errors
    ///
    /// Passes on the serializer's errors.
    pub fn serialize<S: Serializer>(table: &Table, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(table.to_bytes()))
    }

    /// Reads a field table from base64, for `#[serde(with)]`.
    ///
    /// # Errors
    ///
    /// Fails if the value is not a string, not base64, or not a valid field table.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Table, D::Error> {
        let text = String::deserialize(deserializer)?;
        let bytes = BASE64_STANDARD.decode(text).map_err(D::Error::custom)?;
        Table::decode(&Bytes::from(bytes)).map_err(|_| D::Error::custom("invalid field table"))
    }
}

/// A password hash is stored as a pair: the algorithm's name, and salt and digest in base64.
pub(super) mod password {
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    use crate::auth::{HashAlgorithm, PasswordHash};

    pub(crate) fn serialize<S: Serializer>(
        hash: &Option<PasswordHash>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let pair = hash
            .as_ref()
            .map(|hash| (hash.algorithm().name(), hash.to_base64()));
        pair.serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<PasswordHash>, D::Error> {
        let Some((algorithm, text)) = Option::<(String, String)>::deserialize(deserializer)? else {
            return Ok(None);
        };
        let invalid = || D::Error::custom("invalid password hash");
        let algorithm = HashAlgorithm::from_name(&algorithm).ok_or_else(invalid)?;
        let hash = PasswordHash::from_base64(algorithm, &text).ok_or_else(invalid)?;
        Ok(Some(hash))
    }
}
