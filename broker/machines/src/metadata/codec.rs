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

use bytes::Bytes;
use serde::Serialize;

use super::change::{Change, Request};
use super::refusal::Refusal;

impl Change {
    /// Encodes the command for an entry's payload, which may hold several commands in a row.
    pub fn encode(&self, request: Request) -> Bytes {
        let mut out = Vec::new();
        put(&mut out, &request, b' ');
        put(&mut out, self, b'\n');
        out.into()
    }
}

/// Decodes the commands of an entry. Each is a line with a request id and a change. Stops at a line
/// without a valid request id: no broker wrote it, so the rest cannot be trusted either.
pub(super) fn commands(payload: &[u8]) -> impl Iterator<Item = (Request, Result<Change, Refusal>)> {
    lines(payload).map_while(|line| {
        let (request, change) = line.split_at(line.iter().position(|byte| *byte == b' ')?);
        let request: Request = serde_json::from_slice(request).ok()?;
        let change = serde_json::from_slice::<Change>(change)
            .map_err(|_| Refusal::Malformed("it does not decode"));
        Some((request, change))
    })
}

/// Appends `value` as JSON, which contains no line break, and then `separator`.
pub(super) fn put(out: &mut Vec<u8>, value: &impl Serialize, separator: u8) {
    serde_json::to_writer(&mut *out, value).expect("all maps in the metadata have strings as keys");
    out.push(separator);
}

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

    pub fn serialize<S: Serializer>(table: &Table, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(table.to_bytes()))
    }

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

    use crate::auth::{Algorithm, PasswordHash};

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
        let hash = Algorithm::from_name(&algorithm)
            .and_then(|algorithm| PasswordHash::from_base64(algorithm, &text));
        hash.map(Some)
            .ok_or_else(|| D::Error::custom("invalid password hash"))
    }
}
