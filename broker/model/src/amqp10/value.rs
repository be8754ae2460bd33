//! The type system (AMQP 1.0, part 1).
//!
//! A [`Value`] is a view of encoded bytes. Reading one allocates nothing and does not look into a
//! list, map, array or described value. [`Value::validate_and_count_elements`] does look inside,
//! and refuses a value that would be too expensive to walk through. Without that check, iteration
//! stops silently at the first malformed element.

use bytes::BytesMut;
use warren_proto::buffer::Append as _;

use self::format_code as code;

/// Maximum nesting of lists, maps, arrays and descriptors.
pub const DEPTH_MAX: usize = 64;
/// A value may have at most this many more elements than bytes. Elements can outnumber bytes
/// because some take no byte at all, such as those of an array of nulls.
const ZERO_WIDTH_ELEMENTS_MAX: usize = 1_024;
/// The maximum length in bytes of a value's descriptors. An array encodes its elements' descriptors
/// only once, but they are read again for each element.
const DESCRIPTORS_LEN_MAX: usize = 260;
/// Reading this many bytes of a descriptor takes about as long as reading an element.
const DESCRIPTOR_BYTES_PER_ELEMENT: usize = 32;

/// The format codes, which say how a value is encoded. They are named after the encodings in AMQP
/// 1.0, section 1.6.
pub(crate) mod format_code {
    /// Not a format code: this byte announces a descriptor.
    pub(crate) const DESCRIPTOR: u8 = 0x00;
    pub(crate) const NULL: u8 = 0x40;
    pub(crate) const TRUE: u8 = 0x41;
    pub(crate) const FALSE: u8 = 0x42;
    pub(crate) const UINT0: u8 = 0x43;
    pub(crate) const ULONG0: u8 = 0x44;
    pub(crate) const LIST0: u8 = 0x45;
    pub(crate) const UBYTE: u8 = 0x50;
    pub(crate) const BYTE: u8 = 0x51;
    pub(crate) const SMALL_UINT: u8 = 0x52;
    pub(crate) const SMALL_ULONG: u8 = 0x53;
    pub(crate) const SMALL_INT: u8 = 0x54;
    pub(crate) const SMALL_LONG: u8 = 0x55;
    pub(crate) const BOOLEAN: u8 = 0x56;
    pub(crate) const USHORT: u8 = 0x60;
    pub(crate) const SHORT: u8 = 0x61;
    pub(crate) const UINT: u8 = 0x70;
    pub(crate) const INT: u8 = 0x71;
    pub(crate) const FLOAT: u8 = 0x72;
    pub(crate) const CHAR: u8 = 0x73;
    pub(crate) const DECIMAL32: u8 = 0x74;
    pub(crate) const ULONG: u8 = 0x80;
    pub(crate) const LONG: u8 = 0x81;
    pub(crate) const DOUBLE: u8 = 0x82;
    pub(crate) const TIMESTAMP: u8 = 0x83;
    pub(crate) const DECIMAL64: u8 = 0x84;
    pub(crate) const DECIMAL128: u8 = 0x94;
    pub(crate) const UUID: u8 = 0x98;
    pub(crate) const VBIN8: u8 = 0xa0;
    pub(crate) const STR8: u8 = 0xa1;
    pub(crate) const SYM8: u8 = 0xa3;
    pub(crate) const VBIN32: u8 = 0xb0;
    pub(crate) const STR32: u8 = 0xb1;
    pub(crate) const SYM32: u8 = 0xb3;
    pub(crate) const LIST8: u8 = 0xc0;
    pub(crate) const MAP8: u8 = 0xc1;
    pub(crate) const LIST32: u8 = 0xd0;
    pub(crate) const MAP32: u8 = 0xd1;
    pub(crate) const ARRAY8: u8 = 0xe0;
    pub(crate) const ARRAY32: u8 = 0xf0;

    /// In the code of a type with a size, this bit says that the size has four bytes, not one.
    pub(crate) const FOUR_BYTE_SIZE_BIT: u8 = 0x10;
}

/// Why bytes are not a valid AMQP 1.0 value, section or performative.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The input ends in the middle of a value.
    #[error("a value is cut off")]
    Truncated,
    /// A value has this format code, which the standard does not assign.
    #[error("unknown format code {0:#04x}")]
    UnknownCode(u8),
    /// A compound value has more elements than its size allows.
    #[error("a list, map or array claims more elements than it can hold")]
    TooManyElements,
    /// Values are nested deeper than [`DEPTH_MAX`].
    #[error("values are nested more than {DEPTH_MAX} deep")]
    TooDeep,
    /// The named thing is missing, or has the wrong type or contents.
    #[error("invalid {0}")]
    Invalid(&'static str),
}

/// A value of any type. Compound values are equal if their encodings are.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Value<'a> {
    /// The absence of a value.
    #[default]
    Null,
    /// A `boolean`.
    Bool(bool),
    /// A `ubyte`.
    U8(u8),
    /// A `ushort`.
    U16(u16),
    /// A `uint`.
    U32(u32),
    /// A `ulong`.
    U64(u64),
    /// A `byte`.
    I8(i8),
    /// A `short`.
    I16(i16),
    /// An `int`.
    I32(i32),
    /// A `long`.
    I64(i64),
    /// A `float`.
    F32(f32),
    /// A `double`.
    F64(f64),
    /// The 4, 8 or 16 bytes of a decimal floating-point number, which the broker does not
    /// interpret.
    Decimal(&'a [u8]),
    /// A Unicode code point, not validated.
    Char(u32),
    /// A point in time, in milliseconds since 1970.
    Timestamp(i64),
    /// A universally unique identifier.
    Uuid([u8; 16]),
    /// A sequence of bytes.
    Binary(&'a [u8]),
    /// A Unicode text.
    String(&'a str),
    /// A name from a constrained domain. The standard allows only ASCII; any UTF-8 is read.
    Symbol(&'a str),
    /// A sequence of values of any types.
    List(Items<'a>),
    /// A map, whose keys and values alternate in the items.
    Map(Items<'a>),
    /// A sequence of values of one type.
    Array(Items<'a>),
    /// A value with a descriptor.
    Described(Described<'a>),
}

/// The elements of a list, map or array.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Items<'a> {
    count: u32,
    /// The constructor that an array's elements share; otherwise empty.
    constructor: &'a [u8],
    /// The encoded elements that have not been taken yet.
    data: &'a [u8],
}

/// A value with a descriptor, which says what it means.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Described<'a> {
    /// The value's constructor: a zero byte, the descriptor, and the constructor of the inner
    /// value.
    constructor: &'a [u8],
    /// The inner value's data, including any size prefix.
    data: &'a [u8],
}

/// Takes `len` bytes off the front of `input`.
#[inline]
fn take_bytes<'a>(input: &mut &'a [u8], len: usize) -> Result<&'a [u8], Error> {
    input.split_off(..len).ok_or(Error::Truncated)
}

/// Takes `N` bytes off the front of `input`, as an array.
#[inline]
fn take_array<const N: usize>(input: &mut &[u8]) -> Result<[u8; N], Error> {
    take_bytes(input, N)?
        .try_into()
        .map_err(|_| Error::Truncated)
}

/// Takes a size or a count off the front of `input`. The format code says whether it has one byte
/// or four.
#[inline]
fn take_size(format_code: u8, input: &mut &[u8]) -> Result<u32, Error> {
    if format_code & code::FOUR_BYTE_SIZE_BIT == 0 {
        take_array(input).map(|[size]| size.into())
    } else {
        take_array(input).map(u32::from_be_bytes)
    }
}

/// Takes the data of a value with this format code off the front of `input`, and returns them
/// without their size.
#[inline]
fn take_data<'a>(format_code: u8, input: &mut &'a [u8]) -> Result<&'a [u8], Error> {
    // The upper four bits of a format code give the width of the data (section 1.2).
    let len = match format_code >> 4 {
        0x0..=0x3 => return Err(Error::UnknownCode(format_code)),
        0x4 => 0,
        0x5 => 1,
        0x6 => 2,
        0x7 => 4,
        0x8 => 8,
        0x9 => 16,
        _ => take_size(format_code, input)? as usize,
    };
    take_bytes(input, len)
}

/// Takes a value's constructor off the front of `input`: any descriptors, and the format code after
/// them.
#[inline]
fn take_constructor<'a>(input: &mut &'a [u8]) -> Result<&'a [u8], Error> {
    let start = *input;
    while take_array(input)? == [code::DESCRIPTOR] {
        let [format_code] = take_array(input)?;
        take_data(format_code, input)?;
        if start.len() - input.len() > DESCRIPTORS_LEN_MAX {
            return Err(Error::Invalid("descriptor: it is too long"));
        }
    }
    Ok(&start[..start.len() - input.len()])
}

impl<'a> Value<'a> {
    /// Takes one value off the front of `input`. The elements of a compound value are not checked.
    ///
    /// # Errors
    ///
    /// If the value is cut off or malformed, or has an unknown format code.
    #[inline]
    pub fn read(input: &mut &'a [u8]) -> Result<Self, Error> {
        let constructor = take_constructor(input)?;
        Self::read_data(constructor, input)
    }

    /// Reads the first value in `bytes`, which were checked before or written by the broker.
    /// Returns null if there is none.
    pub fn from_trusted(mut bytes: &'a [u8]) -> Self {
        Self::read(&mut bytes).unwrap_or_default()
    }

    /// Takes the data of a value with this `constructor` off the front of `input`.
    fn read_data(constructor: &'a [u8], input: &mut &'a [u8]) -> Result<Self, Error> {
        let (&format_code, descriptors) = constructor.split_last().ok_or(Error::Truncated)?;
        if !descriptors.is_empty() {
            let start = *input;
            take_data(format_code, input)?;
            let data = &start[..start.len() - input.len()];
            return Ok(Self::Described(Described { constructor, data }));
        }

        let utf8 = |bytes| str::from_utf8(bytes).map_err(|_| Error::Invalid("UTF-8"));
        Ok(match format_code {
            code::NULL => Self::Null,
            code::TRUE => Self::Bool(true),
            code::FALSE => Self::Bool(false),
            code::UINT0 => Self::U32(0),
            code::ULONG0 => Self::U64(0),
            code::LIST0 => Self::List(Items::default()),
            code::UBYTE => Self::U8(u8::from_be_bytes(take_array(input)?)),
            code::BYTE => Self::I8(i8::from_be_bytes(take_array(input)?)),
            code::SMALL_UINT => Self::U32(u8::from_be_bytes(take_array(input)?).into()),
            code::SMALL_ULONG => Self::U64(u8::from_be_bytes(take_array(input)?).into()),
            code::SMALL_INT => Self::I32(i8::from_be_bytes(take_array(input)?).into()),
            code::SMALL_LONG => Self::I64(i8::from_be_bytes(take_array(input)?).into()),
            code::BOOLEAN => Self::Bool(take_array(input)? != [0]),
            code::USHORT => Self::U16(u16::from_be_bytes(take_array(input)?)),
            code::SHORT => Self::I16(i16::from_be_bytes(take_array(input)?)),
            code::UINT => Self::U32(u32::from_be_bytes(take_array(input)?)),
            code::INT => Self::I32(i32::from_be_bytes(take_array(input)?)),
            code::FLOAT => Self::F32(f32::from_be_bytes(take_array(input)?)),
            code::CHAR => Self::Char(u32::from_be_bytes(take_array(input)?)),
            code::ULONG => Self::U64(u64::from_be_bytes(take_array(input)?)),
            code::LONG => Self::I64(i64::from_be_bytes(take_array(input)?)),
            code::DOUBLE => Self::F64(f64::from_be_bytes(take_array(input)?)),
            code::TIMESTAMP => Self::Timestamp(i64::from_be_bytes(take_array(input)?)),
            code::DECIMAL32 | code::DECIMAL64 | code::DECIMAL128 => {
                Self::Decimal(take_data(format_code, input)?)
            }
            code::UUID => Self::Uuid(take_array(input)?),
            code::VBIN8 | code::VBIN32 => Self::Binary(take_data(format_code, input)?),
            code::STR8 | code::STR32 => Self::String(utf8(take_data(format_code, input)?)?),
            code::SYM8 | code::SYM32 => Self::Symbol(utf8(take_data(format_code, input)?)?),
            code::LIST8 | code::LIST32 => Self::List(Items::read(format_code, input)?),
            code::MAP8 | code::MAP32 => Self::Map(Items::read(format_code, input)?),
            code::ARRAY8 | code::ARRAY32 => Self::Array(Items::read(format_code, input)?),
            _ => return Err(Error::UnknownCode(format_code)),
        })
    }

    /// Checks everything inside the value, and returns the number of elements at all depths.
    ///
    /// # Errors
    ///
    /// If an element is malformed or nested deeper than [`DEPTH_MAX`], or if there are far more
    /// elements than bytes, which would make a walk through them too expensive.
    pub fn validate_and_count_elements(self) -> Result<usize, Error> {
        let data_len = match self {
            Self::Described(described) => described.data.len(),
            _ => self.items().map_or(0, |items| items.data.len()),
        };
        let elements_max = ZERO_WIDTH_ELEMENTS_MAX + data_len;

        let mut elements_left = elements_max;
        self.validate_nested(DEPTH_MAX, &mut elements_left)?;
        Ok(elements_max - elements_left)
    }

    /// Checks the value recursively. It may have `depth_left` levels, and each element counts
    /// against `elements_left`.
    fn validate_nested(self, depth_left: usize, elements_left: &mut usize) -> Result<(), Error> {
        let depth_left = depth_left.checked_sub(1).ok_or(Error::TooDeep)?;
        if let Self::Described(described) = self {
            let cost = 1 + described.constructor.len() / DESCRIPTOR_BYTES_PER_ELEMENT;
            *elements_left = elements_left
                .checked_sub(cost)
                .ok_or(Error::TooManyElements)?;
            let (_, inner) = described.descriptor_and_value()?;
            return inner.validate_nested(depth_left, elements_left);
        }
        let Some(mut items) = self.items() else {
            return Ok(());
        };

        *elements_left = elements_left
            .checked_sub(items.len())
            .ok_or(Error::TooManyElements)?;
        let is_zero_width = items.data.is_empty();
        while let Some(item) = items.take_first()? {
            let left_before = *elements_left;
            item.validate_nested(depth_left, elements_left)?;
            // If an array's elements take no bytes, all are like the first, and cost the same.
            if is_zero_width {
                let cost_of_others = (left_before - *elements_left).saturating_mul(items.len());
                *elements_left = elements_left
                    .checked_sub(cost_of_others)
                    .ok_or(Error::TooManyElements)?;
                break;
            }
        }

        if !items.data.is_empty() {
            return Err(Error::Invalid("size of a list, map or array"));
        }
        Ok(())
    }

    /// The elements, if the value is a list, a map or an array.
    fn items(self) -> Option<Items<'a>> {
        match self {
            Self::List(items) | Self::Map(items) | Self::Array(items) => Some(items),
            _ => None,
        }
    }

    /// Whether the value is null.
    #[inline]
    pub fn is_null(self) -> bool {
        matches!(self, Self::Null)
    }

    /// The text, if the value is a string or a symbol.
    #[inline]
    pub fn as_str(self) -> Option<&'a str> {
        match self {
            Self::String(text) | Self::Symbol(text) => Some(text),
            _ => None,
        }
    }

    /// The number, if the value is an integer of any type.
    #[inline]
    pub fn as_integer(self) -> Option<i128> {
        Some(match self {
            Self::U8(number) => number.into(),
            Self::U16(number) => number.into(),
            Self::U32(number) => number.into(),
            Self::U64(number) => number.into(),
            Self::I8(number) => number.into(),
            Self::I16(number) => number.into(),
            Self::I32(number) => number.into(),
            Self::I64(number) => number.into(),
            _ => return None,
        })
    }

    /// Iterates over the keys and values of a map. A value of another type has none.
    pub fn map_entries(self) -> impl Iterator<Item = (Self, Self)> {
        let map = if let Self::Map(items) = self {
            items
        } else {
            Items::default()
        };
        let mut items = map.iter();
        std::iter::from_fn(move || items.next().zip(items.next()))
    }

    /// Looks up the value for `key`, a string or a symbol, in a map.
    pub fn get(self, key: &str) -> Option<Self> {
        let (_, value) = self
            .map_entries()
            .find(|(entry_key, _)| entry_key.as_str() == Some(key))?;
        Some(value)
    }

    /// Iterates over the values of a field that the standard marks as `iter_multiple`. Null has no
    /// values, an array or a list has its elements, and anything else is a single value.
    pub fn iter_multiple(self) -> impl Iterator<Item = Self> {
        let (one, many) = match self {
            Self::Null => (None, Items::default()),
            Self::List(items) | Self::Array(items) => (None, items),
            _ => (Some(self), Items::default()),
        };
        one.into_iter().chain(many.iter())
    }

    /// Appends the value's encoding.
    pub fn encode(self, out: &mut BytesMut) {
        let mut put = |format_code, data: &[u8]| {
            out.put_u8(format_code);
            out.put_slice(data);
        };
        match self {
            Self::Null => out.put_u8(code::NULL),
            Self::Bool(true) => out.put_u8(code::TRUE),
            Self::Bool(false) => out.put_u8(code::FALSE),
            Self::U8(number) => put(code::UBYTE, &[number]),
            Self::U16(number) => put(code::USHORT, &number.to_be_bytes()),
            Self::U32(0) => out.put_u8(code::UINT0),
            Self::U32(number @ 1..256) => put(code::SMALL_UINT, &[number as u8]),
            Self::U32(number) => put(code::UINT, &number.to_be_bytes()),
            Self::U64(number @ 0..256) => put(code::SMALL_ULONG, &[number as u8]),
            Self::U64(number) => put(code::ULONG, &number.to_be_bytes()),
            Self::I8(number) => put(code::BYTE, &number.to_be_bytes()),
            Self::I16(number) => put(code::SHORT, &number.to_be_bytes()),
            Self::I32(number) => put(code::INT, &number.to_be_bytes()),
            Self::I64(number) => put(code::LONG, &number.to_be_bytes()),
            Self::F32(number) => put(code::FLOAT, &number.to_be_bytes()),
            Self::F64(number) => put(code::DOUBLE, &number.to_be_bytes()),
            Self::Decimal(bytes) => match bytes.len() {
                4 => put(code::DECIMAL32, bytes),
                8 => put(code::DECIMAL64, bytes),
                _ => put(code::DECIMAL128, bytes),
            },
            Self::Char(number) => put(code::CHAR, &number.to_be_bytes()),
            Self::Timestamp(time_ms) => put(code::TIMESTAMP, &time_ms.to_be_bytes()),
            Self::Uuid(bytes) => put(code::UUID, &bytes),
            Self::Binary(bytes) => put_variable_width(out, code::VBIN8, bytes),
            Self::String(text) => put_variable_width(out, code::STR8, text.as_bytes()),
            Self::Symbol(text) => put_variable_width(out, code::SYM8, text.as_bytes()),
            Self::List(items) => items.encode(code::LIST32, out),
            Self::Map(items) => items.encode(code::MAP32, out),
            Self::Array(items) => items.encode(code::ARRAY32, out),
            Self::Described(Described { constructor, data }) => {
                out.put_slice(constructor);
                out.put_slice(data);
            }
        }
    }
}

/// Appends a binary, a string or a symbol. `short_code` is its format code with a one-byte size;
/// the wide form is used if `bytes` need it.
#[inline]
fn put_variable_width(out: &mut BytesMut, short_code: u8, bytes: &[u8]) {
    if let Ok(len) = u8::try_from(bytes.len()) {
        out.put_slice(&[short_code, len]);
    } else {
        out.put_u8(short_code | code::FOUR_BYTE_SIZE_BIT);
        out.put_u32(bytes.len() as u32);
    }
    out.put_slice(bytes);
}

/// Implements `From<T> for Value` for each listed type, by wrapping it in the given variant.
macro_rules! impl_from_for_value {
    ($($kind:ty => $variant:ident,)*) => {$(
        impl<'a> From<$kind> for Value<'a> {
            #[inline]
            fn from(value: $kind) -> Self {
                Self::$variant(value)
            }
        }
    )*};
}

impl_from_for_value! {
    bool => Bool,
    u8 => U8,
    u16 => U16,
    u32 => U32,
    u64 => U64,
    i32 => I32,
    i64 => I64,
    &'a str => String,
    &'a [u8] => Binary,
}

impl<'a, T: Into<Value<'a>>> From<Option<T>> for Value<'a> {
    #[inline]
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Null, Into::into)
    }
}

impl<'a> Items<'a> {
    /// Takes the size, the count and the elements of a list, map or array off the front of `input`.
    #[inline]
    fn read(format_code: u8, input: &mut &'a [u8]) -> Result<Self, Error> {
        let mut data = take_data(format_code, input)?;
        let count = take_size(format_code, &mut data)?;

        let is_array = matches!(format_code, code::ARRAY8 | code::ARRAY32);
        // Some clients leave out the constructor of an empty array.
        let is_bare = count == 0 && data.is_empty();
        let constructor = if is_array && !is_bare {
            take_constructor(&mut data)?
        } else {
            &[]
        };

        if count as usize > data.len() + ZERO_WIDTH_ELEMENTS_MAX {
            return Err(Error::TooManyElements);
        }
        let is_map = matches!(format_code, code::MAP8 | code::MAP32);
        if is_map && count % 2 == 1 {
            return Err(Error::Invalid("map: a key has no value"));
        }
        Ok(Self {
            count,
            constructor,
            data,
        })
    }

    /// The number of elements. A map has two for each entry.
    pub fn len(self) -> usize {
        self.count as usize
    }

    /// Whether there are no elements.
    pub fn is_empty(self) -> bool {
        self.count == 0
    }

    /// Removes the first element and returns it, or `None` if no element is left.
    ///
    /// # Errors
    ///
    /// If that element is malformed.
    #[inline]
    pub fn take_first(&mut self) -> Result<Option<Value<'a>>, Error> {
        let Some(count) = self.count.checked_sub(1) else {
            return Ok(None);
        };
        self.count = count;
        match self.constructor {
            [] => Value::read(&mut self.data).map(Some),
            shared => Value::read_data(shared, &mut self.data).map(Some),
        }
    }

    /// The elements, up to the first malformed one.
    #[inline]
    pub fn iter(mut self) -> impl Iterator<Item = Value<'a>> {
        std::iter::from_fn(move || self.take_first().ok()?).fuse()
    }

    /// Appends the elements as a compound value with this format code.
    fn encode(self, format_code: u8, out: &mut BytesMut) {
        Writer::new(out).put_compound(format_code, |items| items.extend(self));
    }
}

impl<'a> Described<'a> {
    /// Decodes the descriptor and the inner value.
    ///
    /// # Errors
    ///
    /// If either of them is malformed.
    #[inline]
    pub fn descriptor_and_value(mut self) -> Result<(Value<'a>, Value<'a>), Error> {
        let mut constructor = &self.constructor[1..];
        let descriptor = Value::read(&mut constructor)?;
        Ok((descriptor, Value::read_data(constructor, &mut self.data)?))
    }

    /// Decodes the descriptor; null if it is malformed.
    #[inline]
    pub fn descriptor(self) -> Value<'a> {
        Value::from_trusted(&self.constructor[1..])
    }

    /// Decodes the inner value; null if it or the descriptor is malformed.
    #[inline]
    pub fn value(self) -> Value<'a> {
        self.descriptor_and_value()
            .map_or(Value::Null, |(_, value)| value)
    }

    /// Whether the descriptor is this `number` or this `symbol`, the two ways to name one type.
    #[inline]
    pub fn has_descriptor(self, number: u64, symbol: &str) -> bool {
        match self.constructor {
            // The usual encoding needs no decoding.
            [code::DESCRIPTOR, code::SMALL_ULONG, byte, ..] => u64::from(*byte) == number,
            _ => [Value::U64(number), Value::Symbol(symbol)].contains(&self.descriptor()),
        }
    }
}

/// Appends values to a buffer.
#[derive(Debug)]
pub struct Writer<'a> {
    out: &'a mut BytesMut,
    /// The number of values written so far, which an enclosing list, map or array must state.
    value_count: u32,
}

impl<'a> Writer<'a> {
    /// Creates a writer that appends to `out`.
    #[inline]
    pub fn new(out: &'a mut BytesMut) -> Self {
        Self {
            out,
            value_count: 0,
        }
    }

    /// Calls `fill` with a writer for a new buffer, and returns the buffer. [`Value::from_trusted`]
    /// turns it into a value.
    pub fn write_to_new_buffer(fill: impl FnOnce(&mut Writer<'_>)) -> BytesMut {
        let mut out = BytesMut::new();
        fill(&mut Writer::new(&mut out));
        out
    }

    /// Writes one value. `None` is written as null.
    #[inline]
    pub fn put<'v>(&mut self, value: impl Into<Value<'v>>) {
        self.value_count += 1;
        value.into().encode(self.out);
    }

    /// Writes a symbol as the key of a map's entry. Its value must follow.
    #[inline]
    pub fn put_symbol_key(&mut self, key: &str) -> &mut Self {
        self.value_count += 1;
        put_variable_width(self.out, code::SYM8, key.as_bytes());
        self
    }

    /// Writes a string as the key of a map's entry. Its value must follow.
    pub fn put_string_key(&mut self, key: &str) -> &mut Self {
        self.put(key);
        self
    }

    /// Writes the numeric `descriptor` of the value that follows.
    #[inline]
    pub fn put_descriptor(&mut self, descriptor: u8) -> &mut Self {
        self.out
            .put_slice(&[code::DESCRIPTOR, code::SMALL_ULONG, descriptor]);
        self
    }

    /// Copies the elements of a list or map.
    #[inline]
    pub fn extend(&mut self, items: Items<'_>) {
        self.value_count += items.count;
        self.out.put_slice(items.constructor);
        self.out.put_slice(items.data);
    }

    /// Writes a list with the elements that `fill` writes.
    #[inline]
    pub fn list(&mut self, fill: impl FnOnce(&mut Writer<'_>)) {
        self.put_compound(code::LIST32, fill);
    }

    /// Writes a map. `fill` must write its keys and values alternately.
    #[inline]
    pub fn map(&mut self, fill: impl FnOnce(&mut Writer<'_>)) {
        self.put_compound(code::MAP32, fill);
    }

    /// Writes an array of strings.
    pub fn put_string_array(&mut self, texts: impl IntoIterator<Item = impl AsRef<str>>) {
        self.put_text_array(code::STR32, texts);
    }

    /// Writes an array of symbols.
    pub fn put_symbol_array(&mut self, texts: impl IntoIterator<Item = impl AsRef<str>>) {
        self.put_text_array(code::SYM32, texts);
    }

    /// Writes an array with one map for each item. `fill` writes an item's keys and values.
    pub fn put_map_array<T>(
        &mut self,
        items: impl IntoIterator<Item = T>,
        mut fill: impl FnMut(&mut Writer<'_>, T),
    ) {
        self.put_compound(code::ARRAY32, |array| {
            array.out.put_u8(code::MAP32);
            for item in items {
                array.put_elements(|map| fill(map, item));
            }
        });
    }

    /// Writes an array of strings or symbols. `element_code` must be one with a four-byte size.
    fn put_text_array(
        &mut self,
        element_code: u8,
        texts: impl IntoIterator<Item = impl AsRef<str>>,
    ) {
        self.put_compound(code::ARRAY32, |array| {
            array.out.put_u8(element_code);
            for text in texts {
                array.value_count += 1;
                array.out.put_u32(text.as_ref().len() as u32);
                array.out.put_slice(text.as_ref().as_bytes());
            }
        });
    }

    /// Writes a list, map or array with this wide format code, and the elements that `fill` writes.
    #[inline]
    fn put_compound(&mut self, format_code: u8, fill: impl FnOnce(&mut Writer<'_>)) {
        self.out.put_u8(format_code);
        self.put_elements(fill);
    }

    /// Writes a compound value without its format code: its size, its count, and the elements that
    /// `fill` writes.
    #[inline]
    fn put_elements(&mut self, fill: impl FnOnce(&mut Writer<'_>)) {
        self.value_count += 1;
        let size_offset = self.out.len();
        let count_offset = size_offset + size_of::<u32>();
        // A placeholder for the size and the count, which are known only at the end.
        self.out.put_u64(0);

        let mut elements = Writer::new(self.out);
        fill(&mut elements);
        let count = elements.value_count;

        // The size includes the count.
        let size = (self.out.len() - count_offset) as u32;
        self.out[size_offset..count_offset].copy_from_slice(&size.to_be_bytes());
        self.out[count_offset..][..size_of::<u32>()].copy_from_slice(&count.to_be_bytes());
    }
}

#[cfg(test)]
mod tests;
