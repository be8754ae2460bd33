//! Parses JSON with client data, which may be nested deeper than `serde_json` allows by default.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Deserializer;
use warren_model::types::table::DEPTH_MAX;

/// The nesting limit: two JSON levels for each level of the deepest field table, plus the enclosing
/// document.
const LEVELS_MAX: usize = 2 * DEPTH_MAX + 32;

/// Parses one JSON value. Trailing data is an error.
pub fn read<T: DeserializeOwned>(text: &str) -> serde_json::Result<T> {
    let mut reader = Deserializer::from_str(text);
    // Input nested deeper than `LEVELS_MAX` keeps serde_json's own recursion limit, which then
    // rejects it.
    if shape(text).levels <= LEVELS_MAX {
        reader.disable_recursion_limit();
    }
    let value = T::deserialize(&mut reader)?;
    reader.end()?;
    Ok(value)
}

/// Writes a row, a document or a query, without spaces.
pub fn write(value: &impl Serialize) -> String {
    let mut text = Vec::with_capacity(128);
    append(&mut text, value);
    String::from_utf8(text).expect("JSON is UTF-8")
}

/// Appends what [`write()`] returns to `text`.
pub fn append(text: &mut Vec<u8>, value: &impl Serialize) {
    serde_json::to_writer(Output(text), value).expect("the keys of its maps are texts or numbers");
}

/// A writer of our own. For a plain `Vec`, a crate that is optimized for size reuses the serializer
/// that an unoptimized library has compiled, and a long list takes twice as long.
struct Output<'a>(&'a mut Vec<u8>);

impl io::Write for Output<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes)?;
        Ok(bytes.len())
    }

    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The properties of a JSON text that determine how much stack and memory parsing it takes.
#[derive(Debug, Default)]
pub struct Shape {
    /// The nesting depth of arrays and objects.
    levels: usize,
    /// The number of arrays and objects.
    pub containers: usize,
    /// The number of values in arrays and objects. An empty array or object counts as holding one.
    pub values: usize,
}

/// Measures `text` without allocating, assuming that it is valid JSON.
pub fn shape(text: &str) -> Shape {
    let (mut level, mut shape) = (0_usize, Shape::default());
    let mut bytes = text.bytes();
    let mut in_string = false;
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => in_string = !in_string,
            b'\\' if in_string => drop(bytes.next()),
            b'[' | b'{' if !in_string => {
                level += 1;
                shape.levels = shape.levels.max(level);
                shape.containers += 1;
                shape.values += 1;
            }
            b',' if !in_string => shape.values += 1,
            b']' | b'}' if !in_string => level = level.saturating_sub(1),
            _ => {}
        }
    }
    shape
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn the_deepest_tables_are_read_and_nothing_deeper() {
        let nested = |levels| format!("{}{}", "[".repeat(levels), "]".repeat(levels));
        assert!(read::<Value>(&nested(LEVELS_MAX)).is_ok());
        let error = read::<Value>(&nested(LEVELS_MAX + 1)).expect_err("too deep");
        assert!(error.to_string().contains("recursion limit"), "{error}");
        let error = read::<Value>("[] []").expect_err("two values");
        assert!(error.to_string().contains("trailing characters"), "{error}");
    }

    #[test]
    fn brackets_in_strings_nest_nothing() {
        for (text, expected) in [
            ("[]", 1),
            (r#"{"a":[{}]}"#, 3),
            (r#"["[{\"[{","{"]"#, 1),
            ("]][", 1),
            ("1", 0),
        ] {
            assert_eq!(shape(text).levels, expected, "{text}");
        }
    }
}
