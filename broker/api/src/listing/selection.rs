//! Serializes a row without the top-level fields that are not wanted.
//!
//! A row can so be a plain struct, and a request for two columns of 100,000 rows still does not pay
//! for writing and parsing all the others.

use serde::ser::{Serialize, SerializeMap, SerializeStruct, Serializer};

use super::Columns;
use crate::json;

/// A row that serializes only its `wanted` fields.
pub(super) struct Selected<'a, T> {
    pub(super) row: T,
    pub(super) wanted: &'a Columns,
}

impl<T: Serialize> Serialize for Selected<'_, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.row.serialize(Filter::new(serializer, self.wanted))
    }
}

/// Wraps a serializer, or its state for a struct or a map, and drops the fields that are not wanted.
struct Filter<'a, S> {
    inner: S,
    wanted: &'a Columns,
    /// A map's latest key as JSON. A map has keys of any type, so this is the way to read them.
    key: Vec<u8>,
    is_key_wanted: bool,
}

impl<'a, S> Filter<'a, S> {
    fn new(inner: S, wanted: &'a Columns) -> Self {
        Self {
            inner,
            wanted,
            key: Vec::new(),
            is_key_wanted: true,
        }
    }
}

impl<S: SerializeStruct> SerializeStruct for Filter<'_, S> {
    type Ok = S::Ok;
    type Error = S::Error;

    fn serialize_field<T: Serialize + ?Sized>(
        &mut self,
        name: &'static str,
        value: &T,
    ) -> Result<(), S::Error> {
        if self.wanted.has(name) {
            self.inner.serialize_field(name, value)
        } else {
            self.inner.skip_field(name)
        }
    }

    fn end(self) -> Result<S::Ok, S::Error> {
        self.inner.end()
    }
}

/// A struct with flattened fields is serialized as a map.
impl<S: SerializeMap> SerializeMap for Filter<'_, S> {
    type Ok = S::Ok;
    type Error = S::Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), S::Error> {
        self.key.clear();
        json::append(&mut self.key, &key);
        self.is_key_wanted = match self.key.as_slice() {
            [b'"', name @ .., b'"'] if !name.contains(&b'\\') => self.wanted.has_bytes(name),
            // It does no harm to keep a field, so a key that would need decoding is kept.
            _ => true,
        };

        if self.is_key_wanted {
            self.inner.serialize_key(key)?;
        }
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), S::Error> {
        if self.is_key_wanted {
            self.inner.serialize_value(value)?;
        }
        Ok(())
    }

    fn end(self) -> Result<S::Ok, S::Error> {
        self.inner.end()
    }
}

/// Defines methods of [`Serializer`] that only call those of the inner serializer.
macro_rules! forward {
    ($($method:ident($($parameter:ident: $type:ty),*) -> $output:ident;)*) => {$(
        fn $method(self, $($parameter: $type),*) -> Result<S::$output, S::Error> {
            self.inner.$method($($parameter),*)
        }
    )*};
}

impl<'a, S: Serializer> Serializer for Filter<'a, S> {
    type Ok = S::Ok;
    type Error = S::Error;
    type SerializeStruct = Filter<'a, S::SerializeStruct>;
    type SerializeMap = Filter<'a, S::SerializeMap>;
    type SerializeSeq = S::SerializeSeq;
    type SerializeTuple = S::SerializeTuple;
    type SerializeTupleStruct = S::SerializeTupleStruct;
    type SerializeTupleVariant = S::SerializeTupleVariant;
    type SerializeStructVariant = S::SerializeStructVariant;

    fn serialize_struct(
        self,
        name: &'static str,
        len: usize,
    ) -> Result<Self::SerializeStruct, S::Error> {
        let fields = self.inner.serialize_struct(name, len)?;
        Ok(Filter::new(fields, self.wanted))
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Self::SerializeMap, S::Error> {
        let entries = self.inner.serialize_map(None)?;
        Ok(Filter::new(entries, self.wanted))
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        self.inner.serialize_some(value)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        self.inner.serialize_newtype_struct(name, value)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        self.inner
            .serialize_newtype_variant(name, index, variant, value)
    }

    forward! {
        serialize_bool(value: bool) -> Ok;
        serialize_i8(value: i8) -> Ok;
        serialize_i16(value: i16) -> Ok;
        serialize_i32(value: i32) -> Ok;
        serialize_i64(value: i64) -> Ok;
        serialize_u8(value: u8) -> Ok;
        serialize_u16(value: u16) -> Ok;
        serialize_u32(value: u32) -> Ok;
        serialize_u64(value: u64) -> Ok;
        serialize_f32(value: f32) -> Ok;
        serialize_f64(value: f64) -> Ok;
        serialize_char(value: char) -> Ok;
        serialize_str(value: &str) -> Ok;
        serialize_bytes(value: &[u8]) -> Ok;
        serialize_none() -> Ok;
        serialize_unit() -> Ok;
        serialize_unit_struct(name: &'static str) -> Ok;
        serialize_unit_variant(name: &'static str, index: u32, variant: &'static str) -> Ok;
        serialize_seq(len: Option<usize>) -> SerializeSeq;
        serialize_tuple(len: usize) -> SerializeTuple;
        serialize_tuple_struct(name: &'static str, len: usize) -> SerializeTupleStruct;
        serialize_tuple_variant(name: &'static str, index: u32, variant: &'static str, len: usize)
            -> SerializeTupleVariant;
        serialize_struct_variant(name: &'static str, index: u32, variant: &'static str, len: usize)
            -> SerializeStructVariant;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(serde::Serialize)]
    struct Plain {
        ready: u64,
        unacked: u64,
    }

    #[derive(serde::Serialize)]
    struct Flattened {
        name: &'static str,
        nested: Plain,
        #[serde(flatten)]
        counts: Plain,
    }

    const COUNTS: Plain = Plain {
        ready: 1,
        unacked: 2,
    };

    fn select(row: impl Serialize, columns: &str) -> String {
        let wanted = &Columns::parse(columns);
        json::write(&Selected { row, wanted })
    }

    #[test]
    fn only_top_level_fields_are_dropped() {
        assert_eq!(select(COUNTS, "unacked"), r#"{"unacked":2}"#);
        assert_eq!(select(COUNTS, "other"), "{}");

        let row = Flattened {
            name: "q",
            nested: COUNTS,
            counts: COUNTS,
        };
        assert_eq!(
            select(row, "ready,nested.ready"),
            r#"{"nested":{"ready":1,"unacked":2},"ready":1}"#
        );
    }
}
