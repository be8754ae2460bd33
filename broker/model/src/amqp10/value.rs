//! The type system (AMQP 1.0, part 1).
//!
//! A [`Value`] is a view of encoded bytes. Reading one allocates nothing and does not look into a
//! list, map, array or described value. [`Value::check`] does, and bounds what a walk through all
//! of it costs. Without that check, malformed contents only seem to end early.

use bytes::BytesMut;
use warren_proto::buffer::Append as _;

/// Maximum nesting of lists, maps, arrays and descriptors.
pub const DEPTH_MAX: usize = 64;
/// How many more elements than bytes a value may have. In an array of nulls, an element takes no
/// byte.
const ZERO_WIDTH_MAX: usize = 1_024;
/// Maximum length of a value's descriptors. An array has them once, but they are read for each
/// element.
const DESCRIPTORS_LEN_MAX: usize = 260;
/// Reading this many bytes of a descriptor takes about as long as reading an element.
const DESCRIPTOR_BYTES_PER_ELEMENT: usize = 32;

/// Why bytes are not what they should be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("a value is cut off")]
    Truncated,
    #[error("unknown format code {0:#04x}")]
    UnknownCode(u8),
    #[error("a list, map or array claims more elements than it can hold")]
    TooMany,
    #[error("values are nested more than {DEPTH_MAX} deep")]
    TooDeep,
    /// Names the thing that is missing or has the wrong type or contents.
    #[error("invalid {0}")]
    Invalid(&'static str),
}

/// A value of any type. Compound values are equal if their encodings are.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Value<'a> {
    #[default]
    Null,
    Bool(bool),
    U8(u8),
    U16(u16),
    U32(u32),
    U64(u64),
    I8(i8),
    I16(i16),
    I32(i32),
    I64(i64),
    F32(f32),
    F64(f64),
    /// 4, 8 or 16 bytes.
    Decimal(&'a [u8]),
    Char(u32),
    /// Milliseconds since 1970.
    Timestamp(i64),
    Uuid([u8; 16]),
    Binary(&'a [u8]),
    String(&'a str),
    Symbol(&'a str),
    List(Items<'a>),
    /// Keys and values in turn.
    Map(Items<'a>),
    Array(Items<'a>),
    Described(Described<'a>),
}

/// The elements of a list, map or array.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Items<'a> {
    count: u32,
    /// The constructor that an array's elements share; otherwise empty.
    constructor: &'a [u8],
    data: &'a [u8],
}

/// A value with a descriptor, which says what it means.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Described<'a> {
    /// A zero, the descriptor, and the value's constructor.
    constructor: &'a [u8],
    data: &'a [u8],
}

#[inline]
fn take<'a>(rest: &mut &'a [u8], len: usize) -> Result<&'a [u8], Error> {
    rest.split_off(..len).ok_or(Error::Truncated)
}

#[inline]
fn fixed<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], Error> {
    take(rest, N)?.try_into().map_err(|_| Error::Truncated)
}

/// Takes a size or a count, whose width depends on the format code.
#[inline]
fn take_size(code: u8, rest: &mut &[u8]) -> Result<u32, Error> {
    match code & 0x10 {
        0 => fixed(rest).map(|[size]| size.into()),
        _ => fixed(rest).map(u32::from_be_bytes),
    }
}

/// Takes the data of a value, and returns them without their size.
#[inline]
fn take_data<'a>(code: u8, rest: &mut &'a [u8]) -> Result<&'a [u8], Error> {
    let len = match code >> 4 {
        0..4 => return Err(Error::UnknownCode(code)),
        4 => 0,
        width @ 5..10 => 1 << (width - 5),
        _ => take_size(code, rest)? as usize,
    };
    take(rest, len)
}

/// Takes any descriptors and the format code after them.
#[inline]
fn take_constructor<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], Error> {
    let start = *rest;
    while fixed(rest)? == [0] {
        let [code] = fixed(rest)?;
        take_data(code, rest)?;
        if start.len() - rest.len() > DESCRIPTORS_LEN_MAX {
            return Err(Error::Invalid("descriptor: it is too long"));
        }
    }
    Ok(&start[..start.len() - rest.len()])
}

impl<'a> Value<'a> {
    /// Takes one value off the front of `rest`.
    #[inline]
    pub fn read(rest: &mut &'a [u8]) -> Result<Self, Error> {
        Self::read_data(take_constructor(rest)?, rest)
    }

    /// The value that `bytes` begin with, which were checked or written by the broker; null if
    /// there is none.
    pub fn of(mut bytes: &'a [u8]) -> Self {
        Self::read(&mut bytes).unwrap_or_default()
    }

    fn read_data(constructor: &'a [u8], rest: &mut &'a [u8]) -> Result<Self, Error> {
        let (&code, descriptors) = constructor.split_last().ok_or(Error::Truncated)?;
        if !descriptors.is_empty() {
            let start = *rest;
            take_data(code, rest)?;
            let data = &start[..start.len() - rest.len()];
            return Ok(Self::Described(Described { constructor, data }));
        }
        let text = |bytes| str::from_utf8(bytes).map_err(|_| Error::Invalid("UTF-8"));
        Ok(match code {
            0x40 => Self::Null,
            0x41 | 0x42 => Self::Bool(code == 0x41),
            0x43 => Self::U32(0),
            0x44 => Self::U64(0),
            0x45 => Self::List(Items::default()),
            0x50 => Self::U8(u8::from_be_bytes(fixed(rest)?)),
            0x51 => Self::I8(i8::from_be_bytes(fixed(rest)?)),
            0x52 => Self::U32(u8::from_be_bytes(fixed(rest)?).into()),
            0x53 => Self::U64(u8::from_be_bytes(fixed(rest)?).into()),
            0x54 => Self::I32(i8::from_be_bytes(fixed(rest)?).into()),
            0x55 => Self::I64(i8::from_be_bytes(fixed(rest)?).into()),
            0x56 => Self::Bool(fixed(rest)? != [0]),
            0x60 => Self::U16(u16::from_be_bytes(fixed(rest)?)),
            0x61 => Self::I16(i16::from_be_bytes(fixed(rest)?)),
            0x70 => Self::U32(u32::from_be_bytes(fixed(rest)?)),
            0x71 => Self::I32(i32::from_be_bytes(fixed(rest)?)),
            0x72 => Self::F32(f32::from_be_bytes(fixed(rest)?)),
            0x73 => Self::Char(u32::from_be_bytes(fixed(rest)?)),
            0x80 => Self::U64(u64::from_be_bytes(fixed(rest)?)),
            0x81 => Self::I64(i64::from_be_bytes(fixed(rest)?)),
            0x82 => Self::F64(f64::from_be_bytes(fixed(rest)?)),
            0x83 => Self::Timestamp(i64::from_be_bytes(fixed(rest)?)),
            0x74 | 0x84 | 0x94 => Self::Decimal(take_data(code, rest)?),
            0x98 => Self::Uuid(fixed(rest)?),
            0xa0 | 0xb0 => Self::Binary(take_data(code, rest)?),
            0xa1 | 0xb1 => Self::String(text(take_data(code, rest)?)?),
            0xa3 | 0xb3 => Self::Symbol(text(take_data(code, rest)?)?),
            0xc0 | 0xd0 => Self::List(Items::read(code, rest)?),
            0xc1 | 0xd1 => Self::Map(Items::read(code, rest)?),
            0xe0 | 0xf0 => Self::Array(Items::read(code, rest)?),
            _ => return Err(Error::UnknownCode(code)),
        })
    }

    /// Fails unless everything inside is well-formed, is nested at most [`DEPTH_MAX`] deep, and has
    /// about a byte for each element. Returns the number of elements at all depths.
    pub fn check(self) -> Result<usize, Error> {
        let max = ZERO_WIDTH_MAX
            + match self {
                Self::Described(described) => described.data.len(),
                _ => self.items().map_or(0, |items| items.data.len()),
            };
        let mut left = max;
        self.walk(DEPTH_MAX, &mut left).map(|()| max - left)
    }

    fn walk(self, depth: usize, left: &mut usize) -> Result<(), Error> {
        let depth = depth.checked_sub(1).ok_or(Error::TooDeep)?;
        if let Self::Described(described) = self {
            let cost = 1 + described.constructor.len() / DESCRIPTOR_BYTES_PER_ELEMENT;
            *left = left.checked_sub(cost).ok_or(Error::TooMany)?;
            return described.split()?.1.walk(depth, left);
        }
        let Some(mut items) = self.items() else {
            return Ok(());
        };
        *left = left.checked_sub(items.len()).ok_or(Error::TooMany)?;
        let is_zero_width = items.data.is_empty();
        while let Some(item) = items.take()? {
            let before = *left;
            item.walk(depth, left)?;
            // If an array's elements take no bytes, the others are like the first.
            if is_zero_width {
                let others = (before - *left).saturating_mul(items.len());
                *left = left.checked_sub(others).ok_or(Error::TooMany)?;
                break;
            }
        }
        match items.data {
            [] => Ok(()),
            _ => Err(Error::Invalid("size of a list, map or array")),
        }
    }

    fn items(self) -> Option<Items<'a>> {
        match self {
            Self::List(items) | Self::Map(items) | Self::Array(items) => Some(items),
            _ => None,
        }
    }

    #[inline]
    pub fn is_null(self) -> bool {
        matches!(self, Self::Null)
    }

    /// A string or a symbol.
    #[inline]
    pub fn as_str(self) -> Option<&'a str> {
        match self {
            Self::String(text) | Self::Symbol(text) => Some(text),
            _ => None,
        }
    }

    /// An integer of any type.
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

    /// The entries of a map; none for another type.
    pub fn pairs(self) -> impl Iterator<Item = (Self, Self)> {
        let map = if let Self::Map(items) = self {
            items
        } else {
            Items::default()
        };
        let mut items = map.iter();
        std::iter::from_fn(move || items.next().zip(items.next()))
    }

    /// What a map has for this string or symbol.
    pub fn get(self, key: &str) -> Option<Self> {
        let found = self.pairs().find(|(other, _)| other.as_str() == Some(key));
        found.map(|(_, value)| value)
    }

    /// The values of a field that may have several: none for null, the elements of an array or
    /// list, or the one value.
    pub fn multiple(self) -> impl Iterator<Item = Self> {
        let (one, many) = match self {
            Self::Null => (None, Items::default()),
            Self::List(items) | Self::Array(items) => (None, items),
            _ => (Some(self), Items::default()),
        };
        one.into_iter().chain(many.iter())
    }

    /// Appends the value's encoding.
    pub fn encode(self, out: &mut BytesMut) {
        let mut put = |code, data: &[u8]| {
            out.put_u8(code);
            out.put_slice(data);
        };
        match self {
            Self::Null => out.put_u8(0x40),
            Self::Bool(truth) => out.put_u8(if truth { 0x41 } else { 0x42 }),
            Self::U8(number) => put(0x50, &[number]),
            Self::U16(number) => put(0x60, &number.to_be_bytes()),
            Self::U32(0) => out.put_u8(0x43),
            Self::U32(number @ 1..256) => put(0x52, &[number as u8]),
            Self::U32(number) => put(0x70, &number.to_be_bytes()),
            Self::U64(number @ 0..256) => put(0x53, &[number as u8]),
            Self::U64(number) => put(0x80, &number.to_be_bytes()),
            Self::I8(number) => put(0x51, &number.to_be_bytes()),
            Self::I16(number) => put(0x61, &number.to_be_bytes()),
            Self::I32(number) => put(0x71, &number.to_be_bytes()),
            Self::I64(number) => put(0x81, &number.to_be_bytes()),
            Self::F32(number) => put(0x72, &number.to_be_bytes()),
            Self::F64(number) => put(0x82, &number.to_be_bytes()),
            Self::Decimal(bytes) => put(0x74 + 0x10 * (bytes.len() / 8) as u8, bytes),
            Self::Char(number) => put(0x73, &number.to_be_bytes()),
            Self::Timestamp(time_ms) => put(0x83, &time_ms.to_be_bytes()),
            Self::Uuid(bytes) => put(0x98, &bytes),
            Self::Binary(bytes) => put_sized(out, 0xa0, bytes),
            Self::String(text) => put_sized(out, 0xa1, text.as_bytes()),
            Self::Symbol(text) => put_sized(out, 0xa3, text.as_bytes()),
            Self::List(items) => items.encode(0xd0, out),
            Self::Map(items) => items.encode(0xd1, out),
            Self::Array(items) => items.encode(0xf0, out),
            Self::Described(Described { constructor, data }) => {
                out.put_slice(constructor);
                out.put_slice(data);
            }
        }
    }
}

#[inline]
fn put_sized(out: &mut BytesMut, short_code: u8, bytes: &[u8]) {
    if let Ok(len) = u8::try_from(bytes.len()) {
        out.put_slice(&[short_code, len]);
    } else {
        out.put_u8(short_code | 0x10);
        out.put_u32(bytes.len() as u32);
    }
    out.put_slice(bytes);
}

macro_rules! conversions {
    ($($kind:ty => $variant:ident,)*) => {$(
        impl<'a> From<$kind> for Value<'a> {
            #[inline]
            fn from(value: $kind) -> Self {
                Self::$variant(value)
            }
        }
    )*};
}

conversions! {
    bool => Bool, u8 => U8, u16 => U16, u32 => U32, u64 => U64, i32 => I32, i64 => I64, &'a str => String,
    &'a [u8] => Binary,
}

impl<'a, T: Into<Value<'a>>> From<Option<T>> for Value<'a> {
    #[inline]
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Null, Into::into)
    }
}

impl<'a> Items<'a> {
    #[inline]
    fn read(code: u8, rest: &mut &'a [u8]) -> Result<Self, Error> {
        let mut data = take_data(code, rest)?;
        let count = take_size(code, &mut data)?;
        // Some clients leave out the constructor of an empty array.
        let has_constructor = code >= 0xe0 && !(count == 0 && data.is_empty());
        let constructor = if has_constructor {
            take_constructor(&mut data)?
        } else {
            &[]
        };
        if count as usize > data.len() + ZERO_WIDTH_MAX {
            return Err(Error::TooMany);
        }
        if code & 1 == 1 && count % 2 == 1 {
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

    pub fn is_empty(self) -> bool {
        self.count == 0
    }

    /// Takes the first element.
    #[inline]
    pub fn take(&mut self) -> Result<Option<Value<'a>>, Error> {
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
        std::iter::from_fn(move || self.take().ok()?).fuse()
    }

    fn encode(self, code: u8, out: &mut BytesMut) {
        Writer::new(out).compound(code, |items| items.extend(self));
    }
}

impl<'a> Described<'a> {
    /// The descriptor and the value.
    #[inline]
    pub fn split(mut self) -> Result<(Value<'a>, Value<'a>), Error> {
        let mut constructor = &self.constructor[1..];
        let descriptor = Value::read(&mut constructor)?;
        Ok((descriptor, Value::read_data(constructor, &mut self.data)?))
    }

    #[inline]
    pub fn descriptor(self) -> Value<'a> {
        Value::of(&self.constructor[1..])
    }

    /// The value; null if it is malformed.
    #[inline]
    pub fn value(self) -> Value<'a> {
        self.split().unwrap_or_default().1
    }

    /// Whether the descriptor is this number or this symbol.
    #[inline]
    pub fn is(self, code: u64, name: &str) -> bool {
        match self.constructor {
            [0, 0x53, small, ..] => u64::from(*small) == code,
            _ => [Value::U64(code), Value::Symbol(name)].contains(&self.descriptor()),
        }
    }
}

/// Appends values to a buffer.
#[derive(Debug)]
pub struct Writer<'a> {
    out: &'a mut BytesMut,
    count: u32,
}

impl<'a> Writer<'a> {
    #[inline]
    pub fn new(out: &'a mut BytesMut) -> Self {
        Self { out, count: 0 }
    }

    /// What `fill` writes, in a new buffer. [`Value::of`] makes a value of it.
    pub fn collect(fill: impl FnOnce(&mut Writer<'_>)) -> BytesMut {
        let mut out = BytesMut::new();
        fill(&mut Writer::new(&mut out));
        out
    }

    #[inline]
    pub fn put<'v>(&mut self, value: impl Into<Value<'v>>) {
        self.count += 1;
        value.into().encode(self.out);
    }

    /// Writes a symbol as the key of a map's entry. Its value must follow.
    #[inline]
    pub fn symbol_key(&mut self, key: &str) -> &mut Self {
        self.count += 1;
        put_sized(self.out, 0xa3, key.as_bytes());
        self
    }

    /// Writes a string as the key of a map's entry. Its value must follow.
    pub fn string_key(&mut self, key: &str) -> &mut Self {
        self.put(key);
        self
    }

    /// Writes the descriptor of the value that follows.
    #[inline]
    pub fn described(&mut self, code: u8) -> &mut Self {
        self.out.put_slice(&[0, 0x53, code]);
        self
    }

    /// Copies the elements of a list or map.
    #[inline]
    pub fn extend(&mut self, items: Items<'_>) {
        self.count += items.count;
        self.out.put_slice(items.constructor);
        self.out.put_slice(items.data);
    }

    #[inline]
    pub fn list(&mut self, fill: impl FnOnce(&mut Writer<'_>)) {
        self.compound(0xd0, fill);
    }

    #[inline]
    pub fn map(&mut self, fill: impl FnOnce(&mut Writer<'_>)) {
        self.compound(0xd1, fill);
    }

    /// Writes an array of strings.
    pub fn strings(&mut self, texts: impl IntoIterator<Item = impl AsRef<str>>) {
        self.texts(0xb1, texts);
    }

    /// Writes an array of symbols.
    pub fn symbols(&mut self, texts: impl IntoIterator<Item = impl AsRef<str>>) {
        self.texts(0xb3, texts);
    }

    /// Writes an array with a map for each item.
    pub fn maps<T>(
        &mut self,
        items: impl IntoIterator<Item = T>,
        mut fill: impl FnMut(&mut Writer<'_>, T),
    ) {
        self.compound(0xf0, |array| {
            array.out.put_u8(0xd1);
            for item in items {
                array.sized(|map| fill(map, item));
            }
        });
    }

    fn texts(&mut self, code: u8, texts: impl IntoIterator<Item = impl AsRef<str>>) {
        self.compound(0xf0, |array| {
            array.out.put_u8(code);
            for text in texts {
                array.count += 1;
                array.out.put_u32(text.as_ref().len() as u32);
                array.out.put_slice(text.as_ref().as_bytes());
            }
        });
    }

    #[inline]
    fn compound(&mut self, code: u8, fill: impl FnOnce(&mut Writer<'_>)) {
        self.out.put_u8(code);
        self.sized(fill);
    }

    /// Writes size, count and elements.
    #[inline]
    fn sized(&mut self, fill: impl FnOnce(&mut Writer<'_>)) {
        self.count += 1;
        let start = self.out.len();
        self.out.put_u64(0);
        let mut inner = Writer::new(self.out);
        fill(&mut inner);
        let count = inner.count;
        let size = (self.out.len() - start - 4) as u64;
        self.out[start..start + 8].copy_from_slice(&(size << 32 | u64::from(count)).to_be_bytes());
    }
}

#[cfg(test)]
mod tests;
