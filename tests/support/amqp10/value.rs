//! AMQP 1.0 values and their encoding. Composites have named fields, so that cases and failures are
//! easy to read.

use std::ops::Index;

/// The composite types: name, descriptor and fields.
const COMPOSITES: &str = "\
open 10 container_id hostname max_frame_size channel_max idle_time_out outgoing_locales incoming_locales \
    offered_capabilities desired_capabilities properties
begin 11 remote_channel next_outgoing_id incoming_window outgoing_window handle_max offered_capabilities \
    desired_capabilities properties
attach 12 name handle role snd_settle_mode rcv_settle_mode source target unsettled incomplete_unsettled \
    initial_delivery_count max_message_size offered_capabilities desired_capabilities properties
flow 13 next_incoming_id incoming_window next_outgoing_id outgoing_window handle delivery_count link_credit available \
    drain echo properties
transfer 14 handle delivery_id delivery_tag message_format settled more rcv_settle_mode state resume aborted batchable
disposition 15 role first last settled state batchable
detach 16 handle closed error
end 17 error
close 18 error
error 1d condition description info
received 23 section_number section_offset
accepted 24
rejected 25 error
released 26
modified 27 delivery_failed undeliverable_here message_annotations
source 28 address durable expiry_policy timeout dynamic dynamic_node_properties distribution_mode filter \
    default_outcome outcomes capabilities
target 29 address durable expiry_policy timeout dynamic dynamic_node_properties capabilities
coordinator 30 capabilities
sasl_mechanisms 40 mechanisms
sasl_init 41 mechanism initial_response hostname
sasl_outcome 44 code additional_data
header 70 durable priority ttl first_acquirer delivery_count
properties 73 message_id user_id to subject reply_to correlation_id content_type content_encoding \
    absolute_expiry_time creation_time group_id group_sequence reply_to_group_id";

/// A composite with the given fields: `of!(detach: handle = 0u32, closed = true)`.
#[macro_export]
macro_rules! of {
    ($name:ident $(: $($field:ident = $value:expr),+)?) => {
        $crate::amqp10::Value::Composite(stringify!($name), vec![$($((stringify!($field), $value.into())),+)?])
    };
}

/// A map: `map! { "key" => 1 }`.
#[macro_export]
macro_rules! map {
    ($($key:expr => $value:expr),* $(,)?) => {
        $crate::amqp10::Value::map(vec![$(($key.into(), $value.into())),*])
    };
}

/// A value of any type. Indexing gives a composite's field or a map's entry, and `Null` if that is
/// absent.
#[derive(Debug, Clone, PartialEq)]
pub enum Value {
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
    Timestamp(i64),
    Uuid(u128),
    Binary(Vec<u8>),
    Text(String),
    Symbol(String),
    List(Vec<Value>),
    /// Sorted by key, so that equal maps compare as equal.
    Map(Vec<(Value, Value)>),
    Array(Vec<Value>),
    /// A descriptor and a value.
    Described(Box<(Value, Value)>),
    /// A known described list. Of two fields with the same name, the later one counts.
    Composite(&'static str, Vec<(&'static str, Value)>),
    /// Bytes that are sent as they are. Characters and decimals are received in this form.
    Raw(Vec<u8>),
}

macro_rules! from {
    ($($type:ty: $variant:ident),*) => {$(
        impl From<$type> for Value {
            fn from(value: $type) -> Self {
                Self::$variant(value.into())
            }
        }
    )*};
}
from! { bool: Bool, u8: U8, u16: U16, u32: U32, u64: U64, i8: I8, i16: I16, i32: I32, i64: I64, f32: F32, f64: F64 }
from! { &str: Text, String: Text, &String: Text }

impl From<&Value> for Value {
    fn from(value: &Value) -> Self {
        value.clone()
    }
}

pub fn symbol(name: &str) -> Value {
    Value::Symbol(name.into())
}

pub fn binary(bytes: impl AsRef<[u8]>) -> Value {
    Value::Binary(bytes.as_ref().into())
}

pub fn described(descriptor: impl Into<Value>, value: impl Into<Value>) -> Value {
    Value::Described(Box::new((descriptor.into(), value.into())))
}

fn composites() -> impl Iterator<Item = (&'static str, u64, impl Iterator<Item = &'static str>)> {
    COMPOSITES.lines().filter_map(|line| {
        let mut words = line.split(' ');
        Some((
            words.next()?,
            u64::from_str_radix(words.next()?, 16).ok()?,
            words,
        ))
    })
}

/// The descriptor and the fields of a composite type, which must have the fields `used`.
fn layout(name: &str, used: &[&str]) -> (u64, Vec<&'static str>) {
    let (_, code, fields) = composites()
        .find(|known| known.0 == name)
        .expect("a known composite");
    let fields: Vec<_> = fields.collect();
    assert!(
        used.iter().all(|field| fields.contains(field)),
        "{name}: {used:?}"
    );
    (code, fields)
}

impl Index<&str> for Value {
    type Output = Self;

    fn index(&self, key: &str) -> &Self {
        let found = match self {
            Self::Composite(name, fields) => {
                layout(name, &[key]);
                fields
                    .iter()
                    .rfind(|field| field.0 == key)
                    .map(|field| &field.1)
            }
            Self::Map(entries) => entries
                .iter()
                .find(|entry| entry.0.text() == key)
                .map(|entry| &entry.1),
            _ => None,
        };
        found.unwrap_or(&Self::Null)
    }
}

impl Value {
    pub fn map(mut entries: Vec<(Self, Self)>) -> Self {
        entries.sort_by_cached_key(|(key, _)| format!("{key:?}"));
        Self::Map(entries)
    }

    /// The name of a composite's type; empty for other values.
    pub fn name(&self) -> &'static str {
        if let Self::Composite(name, _) = self {
            name
        } else {
            ""
        }
    }

    #[track_caller]
    pub fn text(&self) -> &str {
        match self {
            Self::Text(text) | Self::Symbol(text) => text,
            Self::Binary(bytes) => str::from_utf8(bytes).expect("UTF-8"),
            _ => panic!("not text: {self:?}"),
        }
    }

    pub fn uint(&self) -> Option<u32> {
        if let Self::U32(number) = self {
            Some(*number)
        } else {
            None
        }
    }

    pub fn is_true(&self) -> bool {
        *self == Self::Bool(true)
    }

    /// The elements of a list, or of a field of type "multiple".
    pub fn items(&self) -> &[Self] {
        match self {
            Self::List(items) | Self::Array(items) => items,
            Self::Null => &[],
            _ => std::slice::from_ref(self),
        }
    }

    /// This composite with the fields of another one.
    pub fn with(self, other: Self) -> Self {
        match (self, other) {
            (Self::Composite(name, old), Self::Composite(_, new)) => {
                Self::Composite(name, [old, new].concat())
            }
            both => panic!("not composites: {both:?}"),
        }
    }

    /// Asserts equality, except for the fields and map entries that `pattern` does not name. An
    /// absent field is false.
    #[track_caller]
    pub fn has(&self, pattern: impl Into<Self>) {
        let pattern = pattern.into();
        assert!(
            self.fits(&pattern),
            "expected {pattern:?}\n     got {self:?}"
        );
    }

    fn fits(&self, pattern: &Self) -> bool {
        match (self, pattern) {
            (Self::Composite(name, _), Self::Composite(wanted, fields)) if name == wanted => {
                fields.iter().all(|(field, value)| {
                    self[field].fits(value) || (&self[field], value) == (&Self::Null, &false.into())
                })
            }
            (Self::Map(entries), Self::Map(wanted)) => wanted.iter().all(|(key, value)| {
                let found = entries.iter().find(|entry| entry.0 == *key);
                found.map_or(&Self::Null, |entry| &entry.1).fits(value)
            }),
            _ => self == pattern,
        }
    }

    /// Asserts that the field `error` has the condition `amqp:CONDITION`, and a description that
    /// contains `text`.
    #[track_caller]
    pub fn has_error(&self, condition: &str, text: &str) {
        let error = &self["error"];
        let is_so = error["condition"] == symbol(&format!("amqp:{condition}"))
            && (text.is_empty() || error["description"].text().contains(text));
        assert!(is_so, "expected {condition} with {text:?}, got {self:?}");
    }

    /// Encodes the value. Every type has its widest form, which few client libraries use.
    pub fn bytes(&self) -> Vec<u8> {
        let fixed = |code: u8, bytes: &[u8]| [&[code], bytes].concat();
        let counted = |count: usize, bytes: &[u8]| [&(count as u32).to_be_bytes(), bytes].concat();
        let sized = |code, bytes: &[u8]| fixed(code, &counted(bytes.len(), bytes));
        match self {
            Self::Null => vec![0x40],
            Self::Bool(value) => vec![0x56, u8::from(*value)],
            Self::U8(number) => vec![0x50, *number],
            Self::U16(number) => fixed(0x60, &number.to_be_bytes()),
            Self::U32(number) => fixed(0x70, &number.to_be_bytes()),
            Self::U64(number) => fixed(0x80, &number.to_be_bytes()),
            Self::I8(number) => fixed(0x51, &number.to_be_bytes()),
            Self::I16(number) => fixed(0x61, &number.to_be_bytes()),
            Self::I32(number) => fixed(0x71, &number.to_be_bytes()),
            Self::I64(number) => fixed(0x81, &number.to_be_bytes()),
            Self::F32(number) => fixed(0x72, &number.to_be_bytes()),
            Self::F64(number) => fixed(0x82, &number.to_be_bytes()),
            Self::Timestamp(number) => fixed(0x83, &number.to_be_bytes()),
            Self::Uuid(number) => fixed(0x98, &number.to_be_bytes()),
            Self::Binary(bytes) => sized(0xb0, bytes),
            Self::Text(text) => sized(0xb1, text.as_bytes()),
            Self::Symbol(text) => sized(0xb3, text.as_bytes()),
            Self::List(items) => sized(0xd0, &counted(items.len(), &encode(items))),
            Self::Map(entries) => {
                let items: Vec<Self> = entries
                    .iter()
                    .cloned()
                    .flat_map(<[Self; 2]>::from)
                    .collect();
                sized(0xd1, &counted(items.len(), &encode(&items)))
            }
            Self::Array(items) => {
                let mut bytes = items.first().unwrap_or(&Self::Null).bytes();
                bytes.extend(
                    items
                        .iter()
                        .skip(1)
                        .flat_map(|item| item.bytes().split_off(1)),
                );
                sized(0xf0, &counted(items.len(), &bytes))
            }
            Self::Described(parts) => match parts.0 {
                Self::U64(code @ ..256) => [vec![0, 0x53, code as u8], parts.1.bytes()].concat(),
                _ => [vec![0], parts.0.bytes(), parts.1.bytes()].concat(),
            },
            Self::Composite(name, given) => {
                let (code, fields) =
                    layout(name, &Vec::from_iter(given.iter().map(|field| field.0)));
                let mut items: Vec<Self> = fields.iter().map(|field| self[field].clone()).collect();
                while items.pop_if(|item| *item == Self::Null).is_some() {}
                described(code, Self::List(items)).bytes()
            }
            Self::Raw(bytes) => bytes.clone(),
        }
    }

    /// Decodes the first value of `input`, and advances it. Panics on malformed input.
    pub fn take(input: &mut &[u8]) -> Self {
        let [code] = array(input);
        Self::take_as(code, input)
    }

    fn take_as(code: u8, input: &mut &[u8]) -> Self {
        match code {
            0x00 => {
                let descriptor = Self::take(input);
                let value = Self::take(input);
                let Some((name, _, fields)) =
                    composites().find(|known| descriptor == known.1.into())
                else {
                    return described(descriptor, value);
                };
                let Self::List(items) = value else {
                    panic!("{name} is not a list")
                };
                Self::Composite(
                    name,
                    fields
                        .zip(items)
                        .filter(|field| field.1 != Self::Null)
                        .collect(),
                )
            }
            0x40 => Self::Null,
            0x41 | 0x42 => Self::Bool(code == 0x41),
            0x43 => Self::U32(0),
            0x44 => Self::U64(0),
            0x45 => Self::List(Vec::new()),
            0x50 => u8::from_be_bytes(array(input)).into(),
            0x51 => i8::from_be_bytes(array(input)).into(),
            0x52 => Self::U32(u8::from_be_bytes(array(input)).into()),
            0x53 => Self::U64(u8::from_be_bytes(array(input)).into()),
            0x54 => Self::I32(i8::from_be_bytes(array(input)).into()),
            0x55 => Self::I64(i8::from_be_bytes(array(input)).into()),
            0x56 => Self::Bool(array(input) == [1]),
            0x60 => u16::from_be_bytes(array(input)).into(),
            0x61 => i16::from_be_bytes(array(input)).into(),
            0x70 => u32::from_be_bytes(array(input)).into(),
            0x71 => i32::from_be_bytes(array(input)).into(),
            0x72 => f32::from_be_bytes(array(input)).into(),
            0x80 => u64::from_be_bytes(array(input)).into(),
            0x81 => i64::from_be_bytes(array(input)).into(),
            0x82 => f64::from_be_bytes(array(input)).into(),
            0x83 => Self::Timestamp(i64::from_be_bytes(array(input))),
            0x98 => Self::Uuid(u128::from_be_bytes(array(input))),
            0x73 | 0x74 | 0x84 | 0x94 => {
                Self::Raw([&[code], slice(input, 1 << ((code >> 4) - 5))].concat())
            }
            _ => Self::take_sized(code, input),
        }
    }

    fn take_sized(code: u8, input: &mut &[u8]) -> Self {
        let number = |input: &mut &[u8]| match code & 0x10 {
            0 => u8::from_be_bytes(array(input)) as usize,
            _ => u32::from_be_bytes(array(input)) as usize,
        };
        let size = number(input);
        let inner = &mut slice(input, size);
        let value = match code & !0x10 {
            0xa0 => binary(slice(inner, size)),
            0xa1 => binary(slice(inner, size)).text().into(),
            0xa3 => symbol(binary(slice(inner, size)).text()),
            0xc0 => Self::List((0..number(inner)).map(|_| Self::take(inner)).collect()),
            0xc1 => {
                let entries = (0..number(inner))
                    .step_by(2)
                    .map(|_| (Self::take(inner), Self::take(inner)));
                Self::map(entries.collect())
            }
            0xe0 => {
                let count = number(inner);
                let [code] = array(inner);
                Self::Array((0..count).map(|_| Self::take_as(code, inner)).collect())
            }
            _ => panic!("unknown constructor {code:#x}"),
        };
        assert!(inner.is_empty(), "{inner:?} is left over in {value:?}");
        if let Self::Map(entries) = &value {
            assert!(
                entries.windows(2).all(|two| two[0].0 != two[1].0),
                "a duplicate key in {value:?}"
            );
        }
        value
    }
}

/// Encodes values one after the other, such as the sections of a message.
pub fn encode(values: &[Value]) -> Vec<u8> {
    Vec::from_iter(values.iter().map(Value::bytes)).concat()
}

fn slice<'a>(input: &mut &'a [u8], len: usize) -> &'a [u8] {
    input
        .split_off(..len)
        .expect("the broker sends whole values")
}

fn array<const N: usize>(input: &mut &[u8]) -> [u8; N] {
    slice(input, N)
        .try_into()
        .expect("the slice has that length")
}
