//! The fields that an operator's filter can name, and the constants that suit each of them.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;

use crate::amqp10::sections::Property as Amqp10Property;
use crate::condition::sql::{
    Vocabulary, take_bracketed_name, take_delimited, take_identifier, take_prefix, take_while,
};
use crate::condition::{Dialect, Scalar};

/// As milliseconds since 1970, this is in 1973. A smaller time was meant as seconds.
const TIME_MS_MIN: i128 = 100_000_000_000;

const STATES: &[&str] = &["ready", "unacked", "delayed", "scheduled"];
const DEATH_REASONS: &[&str] = &["rejected", "expired", "maxlen", "delivery_limit"];
const PENDING_ACTIONS: &[&str] = &["move", "discard"];

/// The names of what the broker knows of a message.
const ATTRIBUTES: [(&str, Attribute); 21] = [
    ("routing_key", Attribute::RoutingKey),
    ("exchange", Attribute::Exchange),
    ("queue", Attribute::Queue),
    ("number", Attribute::Number),
    ("state", Attribute::State),
    ("age", Attribute::Age),
    ("published_at", Attribute::PublishedAt),
    ("deliveries", Attribute::Deliveries),
    ("delivery_count", Attribute::Deliveries),
    ("payload_bytes", Attribute::BodyLen),
    ("group_key", Attribute::GroupKey),
    ("consumer", Attribute::Consumer),
    ("held_for", Attribute::HeldFor),
    ("pending_action", Attribute::PendingAction),
    ("due_at", Attribute::DueAt),
    ("due_in", Attribute::DueIn),
    ("last_death_reason", Attribute::LastDeathReason),
    ("last_death_queue", Attribute::LastDeathQueue),
    ("first_death_reason", Attribute::FirstDeathReason),
    ("first_death_queue", Attribute::FirstDeathQueue),
    ("first_death_exchange", Attribute::FirstDeathExchange),
];

/// The names of the properties that messages of all protocols are converted to.
const PROPERTIES: [(&str, Property); 13] = [
    ("message_id", Property::MessageId),
    ("correlation_id", Property::CorrelationId),
    ("type", Property::Type),
    ("app_id", Property::AppId),
    ("user_id", Property::UserId),
    ("reply_to", Property::ReplyTo),
    ("content_type", Property::ContentType),
    ("content_encoding", Property::ContentEncoding),
    ("priority", Property::Priority),
    ("delivery_mode", Property::DeliveryMode),
    ("timestamp", Property::Timestamp),
    ("expiration", Property::Expiration),
    ("cluster_id", Property::ClusterId),
];

/// What a filter can read.
#[derive(Debug)]
pub(super) enum Field {
    /// The current time in milliseconds since 1970.
    Now,
    Attribute(Attribute),
    Property(Property),
    /// A property that only messages of AMQP 1.0 have, such as the subject.
    Amqp10Property(Amqp10Property),
    Header {
        /// The header's name, and the steps into its value. It is not empty.
        path: Vec<Step>,
        /// The keys of a longer `path` with dots between them, because a header's name may have
        /// dots.
        dotted_name: Option<String>,
    },
    /// A value within the body, or the whole body if there are no steps.
    Body(Vec<Step>),
}

/// A step from a compound value to one of its parts.
#[derive(Debug)]
pub(super) enum Step {
    Key(String),
    /// A position in a list, counted from 0.
    Index(usize),
}

/// Something that the broker knows of a message. The guide describes each.
#[derive(Clone, Copy, Debug)]
pub(super) enum Attribute {
    RoutingKey,
    Exchange,
    Queue,
    Number,
    State,
    Age,
    PublishedAt,
    Deliveries,
    BodyLen,
    GroupKey,
    Consumer,
    HeldFor,
    PendingAction,
    DueAt,
    DueIn,
    LastDeathReason,
    LastDeathQueue,
    FirstDeathReason,
    FirstDeathQueue,
    FirstDeathExchange,
}

/// A field of [`Properties`](crate::types::Properties), other than the headers.
#[derive(Clone, Copy, Debug)]
pub(super) enum Property {
    MessageId,
    CorrelationId,
    Type,
    AppId,
    UserId,
    ReplyTo,
    ContentType,
    ContentEncoding,
    Priority,
    DeliveryMode,
    Timestamp,
    Expiration,
    ClusterId,
}

impl Vocabulary for Field {
    const DIALECT: Dialect = Dialect::Operator;
    const NOW: Self = Self::Now;

    fn take_name(input: &mut &str) -> Result<Self, String> {
        // AMQP 1.0's filters name an application property like this.
        if input.starts_with('[') {
            let name = take_bracketed_name(input).ok_or("the closing ] is missing")?;
            return Ok(Self::header(vec![Step::Key(name)]));
        }

        let word = take_identifier(input).unwrap_or_default();
        let name = word.to_ascii_lowercase();
        let path = take_path(input)?;
        let field = match (name.as_str(), path.as_slice()) {
            ("body", _) => Some(Self::Body(path)),
            ("headers" | "application_properties", [Step::Key(_), ..]) => Some(Self::header(path)),
            ("properties", [Step::Key(name)]) => Self::property(name),
            (name, []) => Self::attribute(name).or_else(|| Self::property(name)),
            _ => None,
        };
        field.ok_or_else(describe_known_fields)
    }

    fn adapt_constant(&self, constant: &mut Scalar<'static>) -> Result<(), String> {
        match self {
            Self::Now | Self::Attribute(Attribute::PublishedAt | Attribute::DueAt) => {
                *constant = Scalar::Integer(read_time_ms(constant)?);
                Ok(())
            }
            Self::Attribute(Attribute::Age | Attribute::HeldFor | Attribute::DueIn) => {
                check_is_number(constant, "a number of seconds")
            }
            Self::Attribute(Attribute::Number | Attribute::Deliveries | Attribute::BodyLen)
            | Self::Property(Property::Priority | Property::DeliveryMode | Property::Timestamp) => {
                check_is_number(constant, "a number")
            }
            Self::Attribute(Attribute::State) => check_is_one_of(constant, STATES),
            Self::Attribute(Attribute::PendingAction) => check_is_one_of(constant, PENDING_ACTIONS),
            Self::Attribute(Attribute::LastDeathReason | Attribute::FirstDeathReason) => {
                check_is_one_of(constant, DEATH_REASONS)
            }
            _ => Ok(()),
        }
    }
}

impl Field {
    fn header(path: Vec<Step>) -> Self {
        let keys: Option<Vec<&str>> = path.iter().map(Step::as_key).collect();
        let dotted_name = keys
            .filter(|keys| keys.len() > 1)
            .map(|keys| keys.join("."));
        Self::Header { path, dotted_name }
    }

    fn attribute(name: &str) -> Option<Self> {
        let (_, attribute) = ATTRIBUTES.iter().find(|(known, _)| *known == name)?;
        Some(Self::Attribute(*attribute))
    }

    fn property(name: &str) -> Option<Self> {
        if let Some((_, property)) = PROPERTIES.iter().find(|(known, _)| *known == name) {
            return Some(Self::Property(*property));
        }
        let (property, _) = Amqp10Property::ALL
            .into_iter()
            .find(|(_, known)| *known == name)?;
        Some(Self::Amqp10Property(property))
    }
}

impl Step {
    fn as_key(&self) -> Option<&str> {
        match self {
            Self::Key(key) => Some(key),
            Self::Index(_) => None,
        }
    }
}

/// Takes any number of steps of the forms `.key`, `['key']` and `[0]`.
fn take_path(input: &mut &str) -> Result<Vec<Step>, String> {
    let mut path = Vec::new();
    loop {
        if take_prefix(input, ".") {
            let key = take_while(input, is_key_character).ok_or("a name must follow the dot")?;
            path.push(Step::Key(key.to_owned()));
        } else if take_prefix(input, "[") {
            let step = take_step_in_brackets(input);
            path.push(step.ok_or("brackets hold a position or a name, as in [0] or ['a b']")?);
        } else {
            return Ok(path);
        }
    }
}

/// Whether a key without quotes may have this character. A dash is one, so that `headers.x-delay`
/// is a name and no subtraction.
fn is_key_character(character: char) -> bool {
    character.is_alphanumeric() || matches!(character, '_' | '-' | '$' | '@')
}

/// Takes a quoted key or an index, and the closing bracket.
fn take_step_in_brackets(input: &mut &str) -> Option<Step> {
    let step = match input.chars().next()? {
        quote @ ('\'' | '"') => Step::Key(take_delimited(input, quote, quote)?),
        _ => {
            // The index is bounded, because an AMQP 1.0 array can have billions of empty elements.
            let digits = take_while(input, |digit| digit.is_ascii_digit())?;
            Step::Index(digits.parse::<u16>().ok()?.into())
        }
    };
    take_prefix(input, "]").then_some(step)
}

/// The explanation for a name that is no field.
fn describe_known_fields() -> String {
    let mut names = vec!["body", "body.NAME", "headers.NAME"];
    names.extend(ATTRIBUTES.map(|(name, _)| name));
    names.extend(PROPERTIES.map(|(name, _)| name));
    for (_, name) in Amqp10Property::ALL {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    format!(
        "this is no field, and a text needs quotes. The fields are: {}",
        names.join(", ")
    )
}

fn check_is_number(constant: &Scalar<'_>, wanted: &str) -> Result<(), String> {
    let value = match constant {
        Scalar::Text(text) => Scalar::spelled_by(text),
        other => Some(other.clone()),
    };
    if matches!(value, Some(Scalar::Integer(_) | Scalar::Float(_))) {
        Ok(())
    } else {
        Err(format!("expected {wanted}"))
    }
}

fn check_is_one_of(constant: &Scalar<'_>, values: &[&str]) -> Result<(), String> {
    if let Scalar::Text(text) = constant
        && values.iter().any(|value| value.as_bytes() == &**text)
    {
        return Ok(());
    }
    Err(format!("expected one of '{}'", values.join("', '")))
}

/// Reads a constant as a time in milliseconds since 1970.
fn read_time_ms(constant: &Scalar<'_>) -> Result<i128, &'static str> {
    let time_ms = match constant {
        Scalar::Integer(time_ms @ (0 | TIME_MS_MIN..)) => Some(*time_ms),
        Scalar::Text(text) => parse_time(text).map(|time| time.as_millisecond().into()),
        Scalar::Integer(_) | Scalar::Float(_) | Scalar::Bool(_) => None,
    };
    time_ms.ok_or("expected a time such as '2027-01-31 14:00', or milliseconds since 1970")
}

/// Parses a date, with or without a time of day. It is in UTC unless it has an offset.
fn parse_time(text: &[u8]) -> Option<Timestamp> {
    let text = str::from_utf8(text).ok()?;
    if let Ok(time) = text.parse::<Timestamp>() {
        return Some(time);
    }
    let time: DateTime = text.parse().ok()?;
    Offset::UTC.to_timestamp(time).ok()
}
