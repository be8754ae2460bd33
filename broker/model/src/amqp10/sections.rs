//! The sections of a message (AMQP 1.0, 3.2).
//!
//! ```text
//! [header]                  ┐
//! [delivery-annotations]    │ the head, stored as
//! [message-annotations]     │ a message's properties
//! [properties]              │                         ┐
//! [application-properties]  ┘                         │ passed on
//! body+                     ┐ stored as               │ byte for byte
//! [footer]                  ┘ its body                ┘
//! ```
//!
//! The head is checked in full when a message arrives. What is inside a body section only matters
//! to applications.

use std::borrow::Cow;

use bytes::BytesMut;

use super::value::{Described, Error, Value, Writer};
use crate::types::short_str::truncate_at_char_boundary;

/// The descriptor of the header section (3.2.1).
pub const HEADER: u8 = 0x70;
/// The descriptor of the message-annotations section (3.2.3).
pub const MESSAGE_ANNOTATIONS: u8 = 0x72;
/// The descriptor of the properties section (3.2.4).
pub const PROPERTIES: u8 = 0x73;
/// The descriptor of the application-properties section (3.2.5).
pub const APPLICATION_PROPERTIES: u8 = 0x74;
/// The descriptor of a body section with binary data (3.2.6).
pub const DATA: u8 = 0x75;
/// The descriptor of a body section with a list: amqp-sequence (3.2.7).
pub const SEQUENCE: u8 = 0x76;
/// The descriptor of a body section with one value: amqp-value (3.2.8).
pub const VALUE: u8 = 0x77;
/// The descriptor of the footer section (3.2.9).
pub const FOOTER: u8 = 0x78;

/// The symbolic descriptors, from [`HEADER`] to [`FOOTER`].
const SYMBOLIC_DESCRIPTORS: [&str; 9] = [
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

/// The most bytes that a message may have before its body. Exchanges and queues decode those
/// sections without yielding. With this limit and [`HEAD_VALUES_MAX`], that costs at most about as
/// much as decoding the properties in one AMQP 0-9-1 frame can.
const HEAD_LEN_MAX: usize = 1 << 20;
/// The most values before the body, at all depths.
const HEAD_VALUES_MAX: usize = 1 << 16;
/// The most sections that a message may have. The limit is needed because each delivery in another
/// protocol has to join the sections of the body, even if they are all empty.
const SECTIONS_MAX: usize = 1 << 16;

/// The fields of the properties section, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Property {
    /// The application's id of the message.
    MessageId,
    /// The user who has published the message.
    UserId,
    /// The address that the message is for.
    To,
    /// A summary of the message's content.
    Subject,
    /// The address to which a reply should be sent.
    ReplyTo,
    /// The application's id that matches a reply with its request.
    CorrelationId,
    /// The MIME type of the body's data.
    ContentType,
    /// The encoding of the body's data, such as `gzip`.
    ContentEncoding,
    /// The time at which the message expires.
    AbsoluteExpiryTime,
    /// The time at which the message was created.
    CreationTime,
    /// The group to which the message belongs.
    GroupId,
    /// The message's position within its group.
    GroupSequence,
    /// The group to which a reply should belong.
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
    /// The map of the message-annotations section.
    pub annotations: Value<'a>,
    /// The list of the properties section. [`Sections::property`] reads its fields.
    pub properties: Value<'a>,
    /// The map of the application-properties section.
    pub application_properties: Value<'a>,
    /// The offset of the bare message: the first section after the header and the annotations.
    pub(super) bare_message_offset: usize,
    /// The body sections and the footer.
    pub body: Body<'a>,
}

/// The fields of the header section that a publisher sets. As in RabbitMQ, a field of the wrong
/// type counts as absent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// Whether the message must survive a restart of the broker.
    pub durable: bool,
    /// The message's priority; higher is delivered first.
    pub priority: Option<u8>,
    /// The message's time to live in milliseconds.
    pub ttl_ms: Option<u32>,
}

/// The encoded body sections and footer.
#[derive(Clone, Copy, Debug, Default)]
pub struct Body<'a>(pub &'a [u8]);

impl<'a> Sections<'a> {
    /// Reads and checks a message from a client.
    ///
    /// # Errors
    ///
    /// If a section is malformed or out of order, the message has no body, its head exceeds a
    /// limit, or an annotation's key is not a symbol that starts with `x-`.
    pub fn read(payload: &'a [u8]) -> Result<Self, Error> {
        let mut sections = Self::default();
        let mut input = payload;
        let mut previous_code = 0;
        let mut head_values = 0;
        let mut section_count = 0;
        while !input.is_empty() {
            section_count += 1;
            if section_count > SECTIONS_MAX {
                return Err(Error::Invalid("size: more than 65536 sections"));
            }

            let from_section = input;
            let (code, section) = take_section(&mut input)?;
            if !may_follow(previous_code, code) {
                return Err(Error::Invalid("order of sections"));
            }

            if precedes_body(code) {
                let contents = type_checked_contents(code, section)?;
                let end = payload.len() - input.len();
                if end > HEAD_LEN_MAX {
                    return Err(Error::Invalid("size: more than 1 MiB precedes the body"));
                }
                head_values += contents.validate_and_count_elements()?;
                sections.set_section(code, contents, end);
            } else if code != VALUE {
                type_checked_contents(code, section)?;
            }

            let starts_body =
                precedes_body(previous_code) && matches!(code, DATA | SEQUENCE | VALUE);
            if starts_body {
                sections.body = Body(from_section);
            }
            previous_code = code;
        }

        if sections.body.0.is_empty() {
            return Err(Error::Invalid("message: it has no body"));
        }
        if head_values > HEAD_VALUES_MAX {
            return Err(Error::Invalid(
                "size: more than 65536 values precede the body",
            ));
        }
        let is_extension = |(key, _)| matches!(key, Value::Symbol(key) if key.starts_with("x-"));
        if !sections.annotations.map_entries().all(is_extension) {
            return Err(Error::Invalid(
                "annotation key: it must be a symbol that starts with x-",
            ));
        }
        Ok(sections)
    }

    /// Creates a view of a message that was checked before, or written by the broker. Nothing is
    /// checked again.
    pub fn from_trusted(head: &'a [u8], body: &'a [u8]) -> Self {
        let mut sections = Self {
            body: Body(body),
            ..Self::default()
        };
        let mut input = head;
        while let Ok((code, section)) = take_section(&mut input) {
            sections.set_section(code, section.value(), head.len() - input.len());
        }
        sections
    }

    /// Stores the `contents` of a section before the body, given its descriptor `code` and the
    /// offset `end` at which it ends.
    fn set_section(&mut self, code: u8, contents: Value<'a>, end: usize) {
        match code {
            HEADER => self.header = contents,
            MESSAGE_ANNOTATIONS => self.annotations = contents,
            PROPERTIES => self.properties = contents,
            APPLICATION_PROPERTIES => self.application_properties = contents,
            _ => {}
        }
        if code < PROPERTIES {
            self.bare_message_offset = end;
        }
    }

    /// Decodes the first three fields of the header section.
    pub fn header(&self) -> Header {
        let mut header = Header::default();
        let mut fields = self.header.iter_multiple();
        if let Some(Value::Bool(durable)) = fields.next() {
            header.durable = durable;
        }
        if let Some(Value::U8(priority)) = fields.next() {
            header.priority = Some(priority);
        }
        if let Some(Value::U32(ttl_ms)) = fields.next() {
            header.ttl_ms = Some(ttl_ms);
        }
        header
    }

    /// A field of the properties section; null if it is absent.
    pub fn property(&self, property: Property) -> Value<'a> {
        self.properties
            .iter_multiple()
            .nth(property as usize)
            .unwrap_or_default()
    }
}

impl<'a> Body<'a> {
    /// The descriptor of the body's sections: [`DATA`], [`SEQUENCE`] or [`VALUE`].
    pub fn section_descriptor(mut self) -> u8 {
        take_section(&mut self.0).map_or(VALUE, |(code, _)| code)
    }

    /// Iterates over the unchecked contents of the sections with the descriptor `code`.
    pub fn section_contents(mut self, code: u8) -> impl Iterator<Item = Value<'a>> {
        std::iter::from_fn(move || take_section(&mut self.0).ok())
            .filter(move |(section_code, _)| *section_code == code)
            .filter_map(|(_, section)| section.descriptor_and_value().ok())
            .map(|(_, contents)| contents)
    }

    /// The body for other protocols: data sections are joined, and any other body stays encoded.
    pub fn to_plain_bytes(self) -> Cow<'a, [u8]> {
        let mut parts = self.section_contents(DATA);
        let Some(Value::Binary(first)) = parts.next() else {
            return Cow::Borrowed(self.0);
        };
        let mut joined = Cow::Borrowed(first);
        while let Some(Value::Binary(part)) = parts.next() {
            joined.to_mut().extend_from_slice(part);
        }
        joined
    }

    /// Shortens the body to the first `len_max` bytes of its data or text. Returns the new body,
    /// and the number of bytes left out. Any other kind of body is cut off as it is encoded.
    pub fn truncate(self, len_max: usize) -> (BytesMut, usize) {
        if let Some(Value::String(text)) = self.section_contents(VALUE).next() {
            let kept = truncate_at_char_boundary(text, len_max);
            let body = Writer::write_to_new_buffer(|out| out.put_descriptor(VALUE).put(kept));
            return (body, text.len() - kept.len());
        }

        let bytes = self.to_plain_bytes();
        let (kept, cut_off) = bytes.split_at(bytes.len().min(len_max));
        let body = if self.section_descriptor() == DATA {
            Writer::write_to_new_buffer(|out| out.put_descriptor(DATA).put(kept))
        } else {
            kept.into()
        };
        (body, cut_off.len())
    }
}

/// Whether the section with the descriptor `code` stands before the body.
fn precedes_body(code: u8) -> bool {
    code < DATA
}

/// Whether the section `code` may follow the section `previous_code`. Descriptors must ascend, but
/// a body may consist of several data sections or several sequence sections.
fn may_follow(previous_code: u8, code: u8) -> bool {
    match previous_code {
        DATA | SEQUENCE => code == previous_code || code == FOOTER,
        _ => code > previous_code,
    }
}

/// Takes one section off the front of `input`. Returns it with its numeric descriptor, even if the
/// symbolic one was used.
#[inline]
fn take_section<'a>(input: &mut &'a [u8]) -> Result<(u8, Described<'a>), Error> {
    let Value::Described(section) = Value::read(input)? else {
        return Err(Error::Invalid("section"));
    };
    let code = match section.descriptor() {
        Value::U64(code) => u8::try_from(code)
            .ok()
            .filter(|code| (HEADER..=FOOTER).contains(code)),
        name => (HEADER..=FOOTER)
            .find(|code| name == Value::Symbol(SYMBOLIC_DESCRIPTORS[usize::from(code - HEADER)])),
    };
    Ok((code.ok_or(Error::Invalid("section"))?, section))
}

/// Returns the contents of a section, and fails unless they have the type that its descriptor
/// `code` requires. Not for an amqp-value section, which may have any type.
fn type_checked_contents(code: u8, section: Described<'_>) -> Result<Value<'_>, Error> {
    let (_, contents) = section.descriptor_and_value()?;
    let has_required_type = match code {
        HEADER | PROPERTIES | SEQUENCE => matches!(contents, Value::List(_)),
        DATA => matches!(contents, Value::Binary(_)),
        _ => matches!(contents, Value::Map(_)),
    };
    if !has_required_type {
        return Err(Error::Invalid("type of a section"));
    }
    Ok(contents)
}
