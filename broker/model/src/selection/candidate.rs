//! Reads the fields of one message for a filter. Each part of the message is decoded when a field
//! first needs it, and at most once.

use std::cell::OnceCell;

use bytes::{Bytes, BytesMut};
use warren_proto::queue::Death;

use super::fields::{Attribute, Field, Property, Step};
use super::json;
use crate::amqp10::convert::uuid_to_urn;
use crate::amqp10::sections::{Sections, VALUE};
use crate::amqp10::{self, filter};
use crate::condition::Scalar;
use crate::message::Message;
use crate::message::annotations::parse_x_death_header;
use crate::message::format::published_amqp10_sections;
use crate::message::group_key::GroupBy;
use crate::types::{Properties, ShortStr, Table, Value, term};

/// A message that a filter may select.
pub struct Candidate<'a> {
    facts: QueueFacts<'a>,
    /// The message as its queue stores it: a publish payload.
    payload: &'a Bytes,
    /// Holds `None` if the payload is malformed. The message then has only its `facts`.
    message: OnceCell<Option<Message<'a>>>,
    properties: OnceCell<Option<Properties>>,
    plain_body: OnceCell<Bytes>,
    /// The deaths in the header `x-death`.
    published_deaths: OnceCell<Vec<Death>>,
}

/// What a queue knows of one of its messages. Times are in milliseconds since 1970.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueueFacts<'a> {
    /// The current time.
    pub now_ms: u64,
    /// The queue's name; `None` if a delayed exchange keeps the message.
    pub queue: Option<&'a str>,
    /// How the queue forms message groups, if it does.
    pub group_by: Option<&'a GroupBy>,
    /// The message's number in the queue.
    pub number: u64,
    /// `ready`, `unacked`, `delayed` or `scheduled`.
    pub state: &'a str,
    /// How often the message was delivered before.
    pub delivery_count: u32,
    /// When the message has reached the queue.
    pub published_at_ms: Option<u64>,
    /// When the wait of a delayed or scheduled message ends.
    pub due_at_ms: Option<u64>,
    /// The tag of the consumer that holds the message; empty for a `basic.get`.
    pub consumer: Option<&'a str>,
    /// When that consumer has got the message.
    pub delivered_at_ms: Option<u64>,
    /// `move` or `discard`, if that happens to the message when its consumer gives it back.
    pub pending_action: Option<&'a str>,
}

impl<'a> Candidate<'a> {
    /// Decodes nothing yet. `payload` is the message's publish payload.
    #[inline]
    pub fn new(facts: QueueFacts<'a>, payload: &'a Bytes) -> Self {
        Self {
            facts,
            payload,
            message: OnceCell::new(),
            properties: OnceCell::new(),
            plain_body: OnceCell::new(),
            published_deaths: OnceCell::new(),
        }
    }

    /// What the queue knows of the message.
    #[inline]
    pub fn facts(&self) -> &QueueFacts<'a> {
        &self.facts
    }

    /// The latest time that the message was dead-lettered, if it ever was.
    pub fn last_death(&self) -> Option<&Death> {
        self.deaths().first()
    }

    pub(super) fn payload_len(&self) -> usize {
        self.payload.len()
    }

    /// The value of a field; `None` if the message does not have it.
    pub(super) fn value_of(&self, field: &Field) -> Option<Scalar<'_>> {
        match field {
            Field::Now => Some(integer(self.facts.now_ms)),
            Field::Attribute(attribute) => self.attribute(*attribute),
            Field::Property(property) => read_property(self.properties()?, *property),
            Field::Amqp10Property(property) => from_amqp10(self.sections()?.property(*property)),
            Field::Header { path, dotted_name } => {
                let value = self.header(path);
                value.or_else(|| from_header(self.headers()?.get(dotted_name.as_deref()?)?))
            }
            Field::Body(path) => self.value_in_body(path),
        }
    }

    fn attribute(&self, attribute: Attribute) -> Option<Scalar<'_>> {
        let facts = &self.facts;
        let now_ms = facts.now_ms;
        Some(match attribute {
            Attribute::RoutingKey => Scalar::Text(self.message()?.stored.routing_key.into()),
            Attribute::Exchange => Scalar::Text(self.message()?.stored.exchange.into()),
            Attribute::Queue => text(facts.queue?),
            Attribute::Number => integer(facts.number),
            Attribute::State => text(facts.state),
            Attribute::Age => seconds_between(facts.published_at_ms?, now_ms),
            Attribute::PublishedAt => integer(facts.published_at_ms?),
            Attribute::Deliveries => integer(facts.delivery_count),
            Attribute::BodyLen => integer(self.plain_body()?.len() as u64),
            Attribute::GroupKey => {
                let key = facts.group_by?.group_key_of(self.payload);
                Scalar::Text(key.into_string().into_bytes().into())
            }
            Attribute::Consumer => text(facts.consumer?),
            Attribute::HeldFor => seconds_between(facts.delivered_at_ms?, now_ms),
            Attribute::PendingAction => text(facts.pending_action?),
            Attribute::DueAt => integer(facts.due_at_ms?),
            Attribute::DueIn => seconds_between(now_ms, facts.due_at_ms?),
            Attribute::LastDeathReason => text(&self.last_death()?.reason),
            Attribute::LastDeathQueue => text(&self.last_death()?.queue),
            Attribute::FirstDeathReason => text(&self.first_death()?.reason),
            Attribute::FirstDeathQueue => text(&self.first_death()?.queue),
            Attribute::FirstDeathExchange => text(&self.first_death()?.exchange),
        })
    }

    /// The value in the headers at the end of `path`.
    fn header(&self, path: &[Step]) -> Option<Scalar<'_>> {
        // The conversion to headers leaves out a UUID, and makes a large unsigned long negative.
        if let Some(sections) = self.sections()
            && let Some(value) = find_in_amqp10(sections.application_properties, path)
            && matches!(value, amqp10::Value::Uuid(_) | amqp10::Value::U64(_))
        {
            return from_amqp10(value);
        }

        let [Step::Key(name), steps @ ..] = path else {
            return None;
        };
        let mut value = self.headers()?.get(name)?;
        for step in steps {
            value = match step {
                Step::Key(key) => value.as_table()?.get(key)?,
                Step::Index(index) => value.as_array()?.get(*index)?,
            };
        }
        from_header(value)
    }

    /// The value in the body at the end of `path`. The body is JSON, or a value of AMQP 1.0.
    fn value_in_body(&self, path: &[Step]) -> Option<Scalar<'_>> {
        let sections = self.sections();
        let value = sections.and_then(|sections| sections.body.section_contents(VALUE).next());
        let bytes = match value {
            None => self.plain_body()?,
            Some(amqp10::Value::String(text)) => text.as_bytes(),
            Some(amqp10::Value::Binary(bytes)) => bytes,
            Some(other) => return from_amqp10(find_in_amqp10(other, path)?),
        };
        if path.is_empty() {
            Some(Scalar::Text(bytes.into()))
        } else {
            json::find(bytes, path)
        }
    }

    /// The message's deaths, the latest first. If the broker has recorded none, they are those of
    /// a dead letter that a client has published again.
    fn deaths(&self) -> &[Death] {
        if let Some(message) = self.message()
            && !message.annotations.deaths.is_empty()
        {
            return &message.annotations.deaths;
        }
        self.published_deaths
            .get_or_init(|| self.headers().map(parse_x_death_header).unwrap_or_default())
    }

    fn first_death(&self) -> Option<&Death> {
        let deaths = self.deaths();
        let marked = deaths.iter().find(|death| death.is_first);
        marked.or_else(|| deaths.last())
    }

    fn message(&self) -> Option<&Message<'a>> {
        let payload = self.payload;
        self.message
            .get_or_init(|| Message::read(payload).ok())
            .as_ref()
    }

    /// The message's sections, if it was published with AMQP 1.0.
    fn sections(&self) -> Option<Sections<'a>> {
        published_amqp10_sections(&self.message()?.stored)
    }

    fn properties(&self) -> Option<&Properties> {
        self.properties
            .get_or_init(|| self.message()?.properties())
            .as_ref()
    }

    fn headers(&self) -> Option<&Table> {
        self.properties()?.headers.as_ref()
    }

    fn plain_body(&self) -> Option<&[u8]> {
        let message = self.message()?;
        let body = self.plain_body.get_or_init(|| message.body(self.payload));
        Some(body)
    }
}

fn read_property(properties: &Properties, property: Property) -> Option<Scalar<'_>> {
    let string = match property {
        Property::Priority => return properties.priority.map(integer),
        Property::DeliveryMode => return properties.delivery_mode.map(integer),
        Property::Timestamp => return properties.timestamp.map(integer),
        Property::MessageId => &properties.message_id,
        Property::CorrelationId => &properties.correlation_id,
        Property::Type => &properties.kind,
        Property::AppId => &properties.app_id,
        Property::UserId => &properties.user_id,
        Property::ReplyTo => &properties.reply_to,
        Property::ContentType => &properties.content_type,
        Property::ContentEncoding => &properties.content_encoding,
        Property::Expiration => &properties.expiration,
        Property::ClusterId => &properties.cluster_id,
    };
    string.as_ref().map(ShortStr::as_str).map(text)
}

/// Converts a header's value. A table or an array becomes a text, so that it does not count as
/// missing, and LIKE can search it.
fn from_header(value: &Value) -> Option<Scalar<'_>> {
    match value {
        Value::Void => None,
        Value::Bool(truth) => Some(Scalar::Bool(*truth)),
        Value::LongStr(bytes) | Value::ByteArray(bytes) => Some(Scalar::Text(bytes[..].into())),
        Value::Timestamp(seconds) => Some(integer(*seconds)),
        Value::F32(number) => Scalar::from_finite_float((*number).into()),
        Value::F64(number) => Scalar::from_finite_float(*number),
        Value::Decimal { scale, value } => {
            Scalar::from_finite_float(f64::from(*value) / 10_f64.powi((*scale).into()))
        }
        Value::Array(_) | Value::Table(_) => {
            let written = term::format_as_erlang(value);
            Some(Scalar::Text(written.into_bytes().into()))
        }
        _ => value.as_i64().map(integer),
    }
}

fn find_in_amqp10<'a>(mut value: amqp10::Value<'a>, path: &[Step]) -> Option<amqp10::Value<'a>> {
    for step in path {
        value = match (step, value) {
            (Step::Key(key), _) => value.get(key)?,
            (Step::Index(index), amqp10::Value::List(items) | amqp10::Value::Array(items)) => {
                items.iter().nth(*index)?
            }
            (Step::Index(_), _) => return None,
        };
    }
    Some(value)
}

/// Converts a value of AMQP 1.0. A compound value becomes its encoding, in which LIKE can find the
/// texts that it contains.
fn from_amqp10(value: amqp10::Value<'_>) -> Option<Scalar<'_>> {
    let bytes = match value {
        amqp10::Value::Uuid(uuid) => uuid_to_urn(uuid).trim_start_matches("urn:uuid:").into(),
        amqp10::Value::List(_) | amqp10::Value::Array(_) | amqp10::Value::Map(_) => {
            let mut encoded = BytesMut::new();
            value.encode(&mut encoded);
            Vec::from(encoded)
        }
        _ => return filter::to_scalar(value),
    };
    Some(Scalar::Text(bytes.into()))
}

fn text(text: &str) -> Scalar<'_> {
    Scalar::Text(text.as_bytes().into())
}

fn integer<'a>(number: impl Into<i128>) -> Scalar<'a> {
    Scalar::Integer(number.into())
}

/// The whole seconds from one time to another; 0 if the second is not later.
fn seconds_between<'a>(from_ms: u64, to_ms: u64) -> Scalar<'a> {
    integer(to_ms.saturating_sub(from_ms) / 1_000)
}
