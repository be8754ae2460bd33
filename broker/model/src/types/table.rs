//! Field tables: ordered names with typed values, nested at most [`DEPTH_MAX`] deep.

use std::cmp::Ordering;

use bytes::{Bytes, BytesMut};
use warren_proto::buffer::Append;

pub use super::encoding::Error;
use super::encoding::{self, Reader};
use super::short_str::ShortStr;

/// Maximum nesting depth of tables and arrays. It bounds the recursion of all code that walks a
/// table.
pub const DEPTH_MAX: usize = 256;

/// Maximum number of values in the client properties, or in the arguments of an exchange, a queue,
/// a binding or a consumer. A decoded value can take 40 times as much memory as it has bytes in a
/// frame.
pub const VALUES_MAX: usize = 4_096;

/// A field table. It preserves the order of its fields, and duplicate names.
///
/// Two tables are equal if they hold the same fields, in whatever order: a client's map has no
/// order of its own, and a binding made twice with the same arguments is one binding.
#[derive(Debug, Clone, Default)]
pub struct Table(pub Vec<(ShortStr, Value)>);

/// A field table that is kept in its encoded form to save memory. Many small fields take forty
/// times as much memory when they are decoded.
#[derive(Clone, Debug, Default)]
pub struct EncodedTable(Bytes);

impl EncodedTable {
    /// The encoded fields. Equal tables may have them in different orders.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The size of the encoded table in bytes.
    pub fn encoded_len(&self) -> usize {
        self.0.len()
    }

    /// The decoded table.
    pub fn decode(&self) -> Table {
        if self.0.is_empty() {
            return Table::new();
        }
        Table::decode(&self.0).expect("it was encoded from a table")
    }
}

impl From<&Table> for EncodedTable {
    fn from(table: &Table) -> Self {
        if table.is_empty() {
            Self(Bytes::new())
        } else {
            Self(table.to_bytes())
        }
    }
}

impl PartialEq for EncodedTable {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0 || self.decode() == other.decode()
    }
}

/// A field's value. Floats are compared by their bits, so a NaN equals itself.
#[derive(Debug, Clone)]
pub enum Value {
    /// A boolean.
    Bool(bool),
    /// A signed 8-bit integer.
    I8(i8),
    /// An unsigned 8-bit integer.
    U8(u8),
    /// A signed 16-bit integer.
    I16(i16),
    /// An unsigned 16-bit integer.
    U16(u16),
    /// A signed 32-bit integer.
    I32(i32),
    /// An unsigned 32-bit integer.
    U32(u32),
    /// A signed 64-bit integer. Written with the type tag `l`; the tag `L` is read as well.
    I64(i64),
    /// A single-precision floating-point number.
    F32(f32),
    /// A double-precision floating-point number.
    F64(f64),
    /// `value` divided by ten to the power `scale`.
    Decimal {
        /// The number of decimal places.
        scale: u8,
        /// The digits, without the decimal point.
        value: u32,
    },
    /// A string of any length. It need not be UTF-8.
    LongStr(Bytes),
    /// A list of values, which may have different types.
    Array(Vec<Value>),
    /// Seconds since 1970.
    Timestamp(u64),
    /// A nested table.
    Table(Table),
    /// Binary data.
    ByteArray(Bytes),
    /// The absence of a value, like JSON's `null`.
    Void,
}

impl Table {
    /// Creates an empty table.
    #[inline]
    pub const fn new() -> Self {
        Self(Vec::new())
    }

    /// Decodes a table with its four-octet length prefix.
    ///
    /// # Errors
    ///
    /// If the table is malformed, nested too deep, or followed by other bytes.
    pub fn decode(bytes: &Bytes) -> Result<Self, Error> {
        let mut reader = Reader::new(bytes);
        let table = Self::read(&mut reader)?;
        reader.expect_end()?;
        Ok(table)
    }

    /// Decodes the fields of a table that has no length prefix, as in the response of `AMQPLAIN`.
    ///
    /// # Errors
    ///
    /// If the fields are malformed, nested too deep, or have more than [`VALUES_MAX`] values.
    pub fn decode_fields(bytes: &Bytes) -> Result<Self, Error> {
        let mut values_left = VALUES_MAX;
        read_fields(Reader::new(bytes), DEPTH_MAX, &mut values_left)
    }

    /// Reads a table with its four-octet length prefix, and moves `reader` past it.
    ///
    /// # Errors
    ///
    /// If the table is malformed, nested too deep, or has too many values for a
    /// [limited](Reader::with_table_value_limit) reader.
    pub fn read(reader: &mut Reader<'_>) -> Result<Self, Error> {
        let mut values_left = if reader.limits_table_values {
            VALUES_MAX
        } else {
            usize::MAX
        };
        read_fields(
            reader.length_prefixed_reader()?,
            DEPTH_MAX,
            &mut values_left,
        )
    }

    /// Appends the table, its four-octet length first.
    pub fn encode(&self, out: &mut BytesMut) {
        put_length_prefixed(out, |out| {
            for (name, value) in &self.0 {
                encoding::put_short_bytes(out, name.as_bytes());
                value.encode(out);
            }
        });
    }

    /// Encodes the table, including its length prefix.
    pub fn to_bytes(&self) -> Bytes {
        let mut out = BytesMut::new();
        self.encode(&mut out);
        out.freeze()
    }

    /// The value of the first field called `name`.
    pub fn get(&self, name: &str) -> Option<&Value> {
        self.0
            .iter()
            .find(|(field_name, _)| field_name == name)
            .map(|(_, value)| value)
    }

    /// Whether the table has a field called `name`.
    pub fn contains(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// Sets the value of the first field called `name`, or appends a field if there is none.
    pub fn insert(&mut self, name: impl Into<ShortStr>, value: impl Into<Value>) {
        let name = name.into();
        match self
            .0
            .iter_mut()
            .find(|(field_name, _)| *field_name == name)
        {
            Some((_, old_value)) => *old_value = value.into(),
            None => self.0.push((name, value.into())),
        }
    }

    /// Removes every field called `name`, and returns the value of the first.
    pub fn remove(&mut self, name: &str) -> Option<Value> {
        let index = self
            .0
            .iter()
            .position(|(field_name, _)| field_name == name)?;
        let (_, value) = self.0.remove(index);
        self.0.retain(|(field_name, _)| field_name != name);
        Some(value)
    }

    /// Iterates over the names and values, in their order.
    #[inline]
    pub fn iter(&self) -> std::slice::Iter<'_, (ShortStr, Value)> {
        self.0.iter()
    }

    /// The number of fields, without those of nested tables.
    #[inline]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// The number of values in the table, including nested ones.
    pub fn count_values(&self) -> usize {
        self.0.iter().map(|(_, value)| value.count_values()).sum()
    }

    /// Whether the table has no fields.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Deep-copies the table. Use it before storing: slices keep the whole read buffer alive.
    pub fn detach(&self) -> Self {
        Self(
            self.0
                .iter()
                .map(|(name, value)| (name.detach(), value.detach()))
                .collect(),
        )
    }

    /// The fields, stably sorted by name.
    fn sorted_fields(&self) -> Vec<&(ShortStr, Value)> {
        let mut fields: Vec<_> = self.0.iter().collect();
        fields.sort_by(|(one, _), (other, _)| one.cmp(other));
        fields
    }
}

impl Value {
    /// RabbitMQ's name of the type, as its error texts spell it.
    pub fn type_name(&self) -> &'static str {
        match self {
            Self::Bool(_) => "bool",
            Self::I8(_) => "byte",
            Self::U8(_) => "unsignedbyte",
            Self::I16(_) => "short",
            Self::U16(_) => "unsignedshort",
            Self::I32(_) => "signedint",
            Self::U32(_) => "unsignedint",
            Self::I64(_) => "long",
            Self::F32(_) => "float",
            Self::F64(_) => "double",
            Self::Decimal { .. } => "decimal",
            Self::LongStr(_) => "longstr",
            Self::Array(_) => "array",
            Self::Timestamp(_) => "timestamp",
            Self::Table(_) => "table",
            Self::ByteArray(_) => "binary",
            Self::Void => "void",
        }
    }

    /// The octet that stands for the type in the encoding.
    pub const fn type_tag(&self) -> u8 {
        match self {
            Self::Bool(_) => b't',
            Self::I8(_) => b'b',
            Self::U8(_) => b'B',
            Self::I16(_) => b's',
            Self::U16(_) => b'u',
            Self::I32(_) => b'I',
            Self::U32(_) => b'i',
            Self::I64(_) => b'l',
            Self::F32(_) => b'f',
            Self::F64(_) => b'd',
            Self::Decimal { .. } => b'D',
            Self::LongStr(_) => b'S',
            Self::Array(_) => b'A',
            Self::Timestamp(_) => b'T',
            Self::Table(_) => b'F',
            Self::ByteArray(_) => b'x',
            Self::Void => b'V',
        }
    }

    /// The text, if the value is a long string with valid UTF-8.
    pub fn as_str(&self) -> Option<&str> {
        match self {
            Self::LongStr(text) => std::str::from_utf8(text).ok(),
            _ => None,
        }
    }

    /// The number, if the value is an integer of any width.
    pub fn as_i64(&self) -> Option<i64> {
        match *self {
            Self::I8(value) => Some(value.into()),
            Self::U8(value) => Some(value.into()),
            Self::I16(value) => Some(value.into()),
            Self::U16(value) => Some(value.into()),
            Self::I32(value) => Some(value.into()),
            Self::U32(value) => Some(value.into()),
            Self::I64(value) => Some(value),
            _ => None,
        }
    }

    /// The boolean, if the value is one.
    pub fn as_bool(&self) -> Option<bool> {
        match *self {
            Self::Bool(value) => Some(value),
            _ => None,
        }
    }

    /// The nested table, if the value is one.
    pub fn as_table(&self) -> Option<&Table> {
        match self {
            Self::Table(table) => Some(table),
            _ => None,
        }
    }

    /// The elements, if the value is an array.
    pub fn as_array(&self) -> Option<&[Value]> {
        match self {
            Self::Array(values) => Some(values),
            _ => None,
        }
    }

    /// Counts this value and those nested in it.
    fn count_values(&self) -> usize {
        let nested_count = match self {
            Self::Array(values) => values.iter().map(Self::count_values).sum(),
            Self::Table(table) => table.count_values(),
            _ => 0,
        };
        1 + nested_count
    }

    /// Deep-copies the value, so that storing it does not keep the whole read buffer alive.
    pub fn detach(&self) -> Self {
        match self {
            Self::LongStr(bytes) => Self::LongStr(Bytes::copy_from_slice(bytes)),
            Self::ByteArray(bytes) => Self::ByteArray(Bytes::copy_from_slice(bytes)),
            Self::Array(values) => Self::Array(values.iter().map(Self::detach).collect()),
            Self::Table(table) => Self::Table(table.detach()),
            _ => self.clone(),
        }
    }

    /// Appends the type's octet and the value.
    pub fn encode(&self, out: &mut BytesMut) {
        out.put_u8(self.type_tag());
        match self {
            Self::Bool(value) => out.put_u8(u8::from(*value)),
            Self::I8(value) => out.put_i8(*value),
            Self::U8(value) => out.put_u8(*value),
            Self::I16(value) => out.put_i16(*value),
            Self::U16(value) => out.put_u16(*value),
            Self::I32(value) => out.put_i32(*value),
            Self::U32(value) => out.put_u32(*value),
            Self::I64(value) => out.put_i64(*value),
            Self::F32(value) => out.put_f32(*value),
            Self::F64(value) => out.put_f64(*value),
            Self::Decimal { scale, value } => {
                out.put_u8(*scale);
                out.put_u32(*value);
            }
            Self::LongStr(bytes) | Self::ByteArray(bytes) => encoding::put_long_bytes(out, bytes),
            Self::Array(values) => put_length_prefixed(out, |out| {
                for value in values {
                    value.encode(out);
                }
            }),
            Self::Timestamp(seconds) => out.put_u64(*seconds),
            Self::Table(table) => table.encode(out),
            Self::Void => {}
        }
    }

    /// Reads a type tag and its value. The value may nest `depth_left` more levels. It and each
    /// nested value count against `values_left`.
    fn read(
        reader: &mut Reader<'_>,
        depth_left: usize,
        values_left: &mut usize,
    ) -> Result<Self, Error> {
        *values_left = values_left.checked_sub(1).ok_or(Error::TooManyValues)?;
        Ok(match reader.octet()? {
            b't' => Self::Bool(reader.octet()? != 0),
            b'b' => Self::I8(reader.octet()?.cast_signed()),
            b'B' => Self::U8(reader.octet()?),
            b's' => Self::I16(reader.short()?.cast_signed()),
            b'u' => Self::U16(reader.short()?),
            b'I' => Self::I32(reader.long()?.cast_signed()),
            b'i' => Self::U32(reader.long()?),
            b'l' | b'L' => Self::I64(reader.long_long()?.cast_signed()),
            b'f' => Self::F32(f32::from_bits(reader.long()?)),
            b'd' => Self::F64(f64::from_bits(reader.long_long()?)),
            b'D' => Self::Decimal {
                scale: reader.octet()?,
                value: reader.long()?,
            },
            b'S' => Self::LongStr(reader.long_str()?),
            b'A' => {
                let mut nested = reader.length_prefixed_reader()?;
                let depth_left = depth_left.checked_sub(1).ok_or(Error::TooDeep)?;
                let mut values = Vec::new();
                while !nested.is_at_end() {
                    values.push(Self::read(&mut nested, depth_left, values_left)?);
                }
                Self::Array(values)
            }
            b'T' => Self::Timestamp(reader.long_long()?),
            b'F' => Self::Table(read_fields(
                reader.length_prefixed_reader()?,
                depth_left,
                values_left,
            )?),
            b'x' => Self::ByteArray(reader.long_str()?),
            b'V' => Self::Void,
            other => return Err(Error::UnknownFieldType(other)),
        })
    }
}

/// Reads names and values until `reader` is at its end. The table itself takes one level of
/// `depth_left`.
fn read_fields(
    mut reader: Reader<'_>,
    depth_left: usize,
    values_left: &mut usize,
) -> Result<Table, Error> {
    let depth_left = depth_left.checked_sub(1).ok_or(Error::TooDeep)?;
    let mut fields = Vec::new();
    while !reader.is_at_end() {
        let name = reader.short_str()?;
        let value = Value::read(&mut reader, depth_left, values_left)?;
        fields.push((name, value));
    }
    Ok(Table(fields))
}

/// Validates a table as [`Table::read`] does and moves `reader` past it, without allocating.
pub(super) fn validate_and_skip(reader: &mut Reader<'_>) -> Result<(), Error> {
    check_fields(reader.length_prefixed_reader()?, DEPTH_MAX)
}

/// Validates names and values until `reader` is at its end, as [`read_fields`] would read them.
fn check_fields(mut reader: Reader<'_>, depth_left: usize) -> Result<(), Error> {
    let depth_left = depth_left.checked_sub(1).ok_or(Error::TooDeep)?;
    while !reader.is_at_end() {
        reader.check_short_str()?;
        check_value(&mut reader, depth_left)?;
    }
    Ok(())
}

/// Validates a type tag and its value, and moves `reader` past them. The tags are those of
/// [`Value::type_tag`].
fn check_value(reader: &mut Reader<'_>, depth_left: usize) -> Result<(), Error> {
    let len = match reader.octet()? {
        b'V' => 0,
        b't' | b'b' | b'B' => 1,
        b's' | b'u' => 2,
        b'I' | b'i' | b'f' => 4,
        b'D' => 5,
        b'l' | b'L' | b'd' | b'T' => 8,
        b'S' | b'x' => reader.long()? as usize,
        b'F' => return check_fields(reader.length_prefixed_reader()?, depth_left),
        b'A' => {
            let mut nested = reader.length_prefixed_reader()?;
            let depth_left = depth_left.checked_sub(1).ok_or(Error::TooDeep)?;
            while !nested.is_at_end() {
                check_value(&mut nested, depth_left)?;
            }
            return Ok(());
        }
        other => return Err(Error::UnknownFieldType(other)),
    };
    reader.skip(len)?;
    Ok(())
}

/// Appends the output of `fill` with a four-octet length prefix.
fn put_length_prefixed(out: &mut BytesMut, fill: impl FnOnce(&mut BytesMut)) {
    let start = out.len();
    out.put_u32(0);
    fill(out);
    let len = u32::try_from(out.len() - start - 4).expect("no table is built near four gigabytes");
    out[start..start + 4].copy_from_slice(&len.to_be_bytes());
}

impl PartialEq for Table {
    fn eq(&self, other: &Self) -> bool {
        if self.len() != other.len() {
            return false;
        }

        // Compare each value only once. Comparing in order and then again sorted would take time
        // exponential in the nesting depth.
        let mut field_pairs = self.iter().zip(other);
        let has_same_order = field_pairs.all(|((name, _), (other_name, _))| name == other_name);
        if has_same_order {
            self.0 == other.0
        } else {
            self.sorted_fields() == other.sorted_fields()
        }
    }
}

impl Eq for Table {}

impl PartialOrd for Table {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// An arbitrary total order that is consistent with equality, so that tables can be map keys.
impl Ord for Table {
    fn cmp(&self, other: &Self) -> Ordering {
        self.sorted_fields().cmp(&other.sorted_fields())
    }
}

impl PartialEq for Value {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            // Avoids `cmp`: testing tables for equality is cheaper than sorting them.
            (Self::Table(one), Self::Table(other)) => one == other,
            (Self::Array(one), Self::Array(other)) => one == other,
            _ => self.cmp(other).is_eq(),
        }
    }
}

impl Eq for Value {}

impl PartialOrd for Value {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Values of different types are ordered by type: `I16(1)` differs from `I32(1)`.
impl Ord for Value {
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Bool(one), Self::Bool(other)) => one.cmp(other),
            (Self::I8(one), Self::I8(other)) => one.cmp(other),
            (Self::U8(one), Self::U8(other)) => one.cmp(other),
            (Self::I16(one), Self::I16(other)) => one.cmp(other),
            (Self::U16(one), Self::U16(other)) => one.cmp(other),
            (Self::I32(one), Self::I32(other)) => one.cmp(other),
            (Self::U32(one), Self::U32(other)) => one.cmp(other),
            (Self::I64(one), Self::I64(other)) => one.cmp(other),
            (Self::F32(one), Self::F32(other)) => one.to_bits().cmp(&other.to_bits()),
            (Self::F64(one), Self::F64(other)) => one.to_bits().cmp(&other.to_bits()),
            (
                Self::Decimal { scale, value },
                Self::Decimal {
                    scale: other_scale,
                    value: other_value,
                },
            ) => (scale, value).cmp(&(other_scale, other_value)),
            (Self::LongStr(one), Self::LongStr(other)) => one.cmp(other),
            (Self::ByteArray(one), Self::ByteArray(other)) => one.cmp(other),
            (Self::Array(one), Self::Array(other)) => one.cmp(other),
            (Self::Timestamp(one), Self::Timestamp(other)) => one.cmp(other),
            (Self::Table(one), Self::Table(other)) => one.cmp(other),
            _ => self.type_tag().cmp(&other.type_tag()),
        }
    }
}

impl FromIterator<(ShortStr, Value)> for Table {
    fn from_iter<I: IntoIterator<Item = (ShortStr, Value)>>(fields: I) -> Self {
        Self(fields.into_iter().collect())
    }
}

impl<'a> IntoIterator for &'a Table {
    type Item = &'a (ShortStr, Value);
    type IntoIter = std::slice::Iter<'a, (ShortStr, Value)>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

/// Implements `From<T> for Value` for each listed type, with the given conversion.
macro_rules! value_from {
    ($($from:ty => |$value:ident| $to:expr;)*) => {$(
        impl From<$from> for Value {
            fn from($value: $from) -> Self {
                $to
            }
        }
    )*};
}

value_from! {
    bool => |value| Self::Bool(value);
    i8 => |value| Self::I8(value);
    u8 => |value| Self::U8(value);
    i16 => |value| Self::I16(value);
    u16 => |value| Self::U16(value);
    i32 => |value| Self::I32(value);
    u32 => |value| Self::U32(value);
    i64 => |value| Self::I64(value);
    f64 => |value| Self::F64(value);
    &'static str => |text| Self::LongStr(Bytes::from_static(text.as_bytes()));
    String => |text| Self::LongStr(Bytes::from(text));
    ShortStr => |text| Self::LongStr(text.into_bytes());
    Bytes => |bytes| Self::LongStr(bytes);
    Table => |table| Self::Table(table);
    Vec<Value> => |values| Self::Array(values);
}
