//! The sections of a message (AMQP 1.0, 3.2).
//!
//! ```text
//! [header] [delivery-annotations] [message-annotations] [properties] [application-properties] body+ [footer]
//! └───────────────────────── head: a stored message's properties ───────────────────────────┘ └─ its body ─┘
//!                                                       └─────────── passed on byte for byte ──────────────┘
//! ```
//!
//! The head is checked in full when a message arrives. What is inside a body section only matters
//! to applications.

use std::borrow::Cow;

use bytes::BytesMut;

use super::value::{Described, Error, Value, Writer};

pub const HEADER: u8 = 0x70;
pub const MESSAGE_ANNOTATIONS: u8 = 0x72;
pub const PROPERTIES: u8 = 0x73;
pub const APPLICATION_PROPERTIES: u8 = 0x74;
pub const DATA: u8 = 0x75;
pub const SEQUENCE: u8 = 0x76;
pub const VALUE: u8 = 0x77;
pub const FOOTER: u8 = 0x78;

/// The symbolic descriptors, from [`HEADER`] to [`FOOTER`].
const DESCRIPTORS: [&str; 9] = [
    "amqp:header:list",
    "amqp:delivery-annotations:map",
    "amqp:message-annotations:map",
    "amqp:properties:list",
    "amqp:application-properties:map",
    "amqp:data:binary",
    "amqp:amqp-sequence:list",
    "amqp:amqp-value:*",
    "amqp:footer:map",
];

/// Exchanges and queues decode a head in one step. With these limits, that costs about as much as
/// the properties in one AMQP 0-9-1 frame can.
const HEAD_LEN_MAX: usize = 1 << 20;
const HEAD_VALUES_MAX: usize = 1 << 16;
/// Each delivery in another protocol joins the sections of a body, even if they are all empty.
const SECTIONS_MAX: usize = 1 << 16;

/// The fields of the properties section, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Property {
    MessageId,
    UserId,
    To,
    Subject,
    ReplyTo,
    CorrelationId,
    ContentType,
    ContentEncoding,
    AbsoluteExpiryTime,
    CreationTime,
    GroupId,
    GroupSequence,
    ReplyToGroupId,
}

impl Property {
    /// All fields in their order, with the names that operators see.
    pub const ALL: [(Self, &'static str); 13] = [
        (Self::MessageId, "message_id"),
        (Self::UserId, "user_id"),
        (Self::To, "to"),
        (Self::Subject, "subject"),
        (Self::ReplyTo, "reply_to"),
        (Self::CorrelationId, "correlation_id"),
        (Self::ContentType, "content_type"),
        (Self::ContentEncoding, "content_encoding"),
        (Self::AbsoluteExpiryTime, "absolute_expiry_time"),
        (Self::CreationTime, "creation_time"),
        (Self::GroupId, "group_id"),
        (Self::GroupSequence, "group_sequence"),
        (Self::ReplyToGroupId, "reply_to_group_id"),
    ];
}

/// A view of an encoded message. An absent section is null.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sections<'a> {
    header: Value<'a>,
    pub annotations: Value<'a>,
    pub properties: Value<'a>,
    pub application_properties: Value<'a>,
    /// The offset of the bare message.
    pub(super) bare_at: usize,
    pub body: Body<'a>,
}

/// The fields of the header that a publisher decides. As in RabbitMQ, one of the wrong type counts
/// as absent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    pub durable: bool,
    pub priority: Option<u8>,
    pub ttl_ms: Option<u32>,
}

/// The encoded body sections and footer.
#[derive(Clone, Copy, Debug, Default)]
pub struct Body<'a>(pub &'a [u8]);

impl<'a> Sections<'a> {
    /// Reads and checks a message from a client.
    pub fn read(payload: &'a [u8]) -> Result<Self, Error> {
        let mut sections = Self::default();
        let mut rest = payload;
        let mut last = 0;
        let mut values = 0;
        let mut count = 0;
        while !rest.is_empty() {
            count += 1;
            if count > SECTIONS_MAX {
                return Err(Error::Invalid("size: more than 65536 sections"));
            }
            let start = rest;
            let (code, section) = take_section(&mut rest)?;
            let is_in_order = match last {
                DATA | SEQUENCE => code == last || code == FOOTER,
                _ => code > last,
            };
            if !is_in_order {
                return Err(Error::Invalid("order of sections"));
            }
            if code < DATA {
                let contents = contents(code, section)?;
                let end = payload.len() - rest.len();
                if end > HEAD_LEN_MAX {
                    return Err(Error::Invalid("size: more than 1 MiB precedes the body"));
                }
                values += contents.check()?;
                sections.set(code, contents, end);
            } else if code != VALUE {
                contents(code, section)?;
            }
            if last < DATA && (DATA..FOOTER).contains(&code) {
                sections.body = Body(start);
            }
            last = code;
        }
        let is_extension = |(key, _)| matches!(key, Value::Symbol(key) if key.starts_with("x-"));
        if sections.body.0.is_empty() {
            Err(Error::Invalid("message: it has no body"))
        } else if values > HEAD_VALUES_MAX {
            Err(Error::Invalid(
                "size: more than 65536 values precede the body",
            ))
        } else if !sections.annotations.pairs().all(is_extension) {
            Err(Error::Invalid(
                "annotation key: it must be a symbol that starts with x-",
            ))
        } else {
            Ok(sections)
        }
    }

    /// The sections of a message that was checked before, or written by the broker.
    pub fn of(head: &'a [u8], body: &'a [u8]) -> Self {
        let mut sections = Self {
            body: Body(body),
            ..Self::default()
        };
        let mut rest = head;
        while let Ok((code, section)) = take_section(&mut rest) {
            sections.set(code, section.value(), head.len() - rest.len());
        }
        sections
    }

    fn set(&mut self, code: u8, contents: Value<'a>, end: usize) {
        match code {
            HEADER => self.header = contents,
            MESSAGE_ANNOTATIONS => self.annotations = contents,
            PROPERTIES => self.properties = contents,
            APPLICATION_PROPERTIES => self.application_properties = contents,
            _ => {}
        }
        if code < PROPERTIES {
            self.bare_at = end;
        }
    }

    pub fn header(&self) -> Header {
        let mut header = Header::default();
        for field in (0..3).zip(self.header.multiple()) {
            match field {
                (0, Value::Bool(durable)) => header.durable = durable,
                (1, Value::U8(priority)) => header.priority = Some(priority),
                (2, Value::U32(ttl_ms)) => header.ttl_ms = Some(ttl_ms),
                _ => {}
            }
        }
        header
    }

    /// A field of the properties section; null if it is absent.
    pub fn property(&self, property: Property) -> Value<'a> {
        self.properties
            .multiple()
            .nth(property as usize)
            .unwrap_or_default()
    }
}

impl<'a> Body<'a> {
    /// [`DATA`], [`SEQUENCE`] or [`VALUE`].
    pub fn kind(mut self) -> u8 {
        take_section(&mut self.0).map_or(VALUE, |(code, _)| code)
    }

    /// The unchecked contents of the sections with this code.
    pub fn all(mut self, code: u8) -> impl Iterator<Item = Value<'a>> {
        std::iter::from_fn(move || take_section(&mut self.0).ok())
            .filter(move |(other, _)| *other == code)
            .filter_map(|(_, section)| Some(section.split().ok()?.1))
    }

    /// The body for other protocols: data sections are joined, and any other body stays encoded.
    pub fn bytes(self) -> Cow<'a, [u8]> {
        let mut parts = self.all(DATA);
        let Some(Value::Binary(first)) = parts.next() else {
            return Cow::Borrowed(self.0);
        };
        let mut joined = Cow::Borrowed(first);
        while let Some(Value::Binary(part)) = parts.next() {
            joined.to_mut().extend_from_slice(part);
        }
        joined
    }

    /// A body with the first `len_max` bytes of this one's data or text, and the number of bytes
    /// left out. Any other body is cut off as it is encoded.
    pub fn truncate(self, len_max: usize) -> (BytesMut, usize) {
        if let Some(Value::String(text)) = self.all(VALUE).next() {
            let kept = crate::types::short_str::cut_to(text, len_max);
            return (
                Writer::collect(|out| out.described(VALUE).put(kept)),
                text.len() - kept.len(),
            );
        }
        let bytes = self.bytes();
        let (kept, rest) = bytes.split_at(bytes.len().min(len_max));
        match self.kind() {
            DATA => (
                Writer::collect(|out| out.described(DATA).put(kept)),
                rest.len(),
            ),
            _ => (kept.into(), rest.len()),
        }
    }
}

#[inline]
fn take_section<'a>(rest: &mut &'a [u8]) -> Result<(u8, Described<'a>), Error> {
    let Value::Described(section) = Value::read(rest)? else {
        return Err(Error::Invalid("section"));
    };
    let code = match section.descriptor() {
        Value::U64(code) => u8::try_from(code)
            .ok()
            .filter(|code| (HEADER..=FOOTER).contains(code)),
        name => (HEADER..=FOOTER)
            .find(|code| name == Value::Symbol(DESCRIPTORS[usize::from(code - HEADER)])),
    };
    Ok((code.ok_or(Error::Invalid("section"))?, section))
}

/// The contents of any section but an amqp-value, if they have the right type.
fn contents(code: u8, section: Described<'_>) -> Result<Value<'_>, Error> {
    let (_, contents) = section.split()?;
    let is_right = match code {
        HEADER | PROPERTIES | SEQUENCE => matches!(contents, Value::List(_)),
        DATA => matches!(contents, Value::Binary(_)),
        _ => matches!(contents, Value::Map(_)),
    };
    is_right
        .then_some(contents)
        .ok_or(Error::Invalid("type of a section"))
}
