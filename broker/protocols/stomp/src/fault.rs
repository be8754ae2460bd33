//! What an ERROR frame says. The messages are RabbitMQ's, because clients match on them.

use std::borrow::Cow;

use warren_codec::amqp091;
use warren_session::session::Refusal;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Fault {
    /// The header `message`.
    pub(crate) message: Cow<'static, str>,
    /// The body.
    pub(crate) text: String,
    /// The id of the subscription that has ended.
    pub(crate) subscription: Option<String>,
    pub(crate) closes: bool,
}

impl Fault {
    /// A mistake in one frame. The standard would close the connection, but Spring sends for all
    /// its users on one.
    pub(crate) fn of_frame(message: &'static str, text: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            text: text.into(),
            subscription: None,
            closes: false,
        }
    }

    pub(crate) fn closing(message: &'static str, text: impl Into<String>) -> Self {
        Self {
            closes: true,
            ..Self::of_frame(message, text)
        }
    }

    pub(crate) fn invalid_header(name: &str, expected: &str) -> Self {
        Self::of_frame(
            "Invalid header",
            format!("the header '{name:.100}' must be {expected}"),
        )
    }

    pub(crate) fn missing(message: &'static str, command: &str, name: &str) -> Self {
        Self::of_frame(message, format!("{command} must have the header '{name}'"))
    }
}

/// What would close an AMQP channel closes the connection, with the name of AMQP's code and its
/// reply text.
impl From<Refusal> for Fault {
    fn from(refusal: Refusal) -> Self {
        let fault = amqp091::Fault::from(refusal);
        Self {
            message: fault.code.name().to_lowercase().into(),
            ..Self::closing("", fault.to_string())
        }
    }
}

/// Reads a header that may be absent.
pub(crate) fn parsed<T: std::str::FromStr>(
    name: &str,
    value: Option<&str>,
    expected: &str,
) -> Result<Option<T>, Fault> {
    value
        .map(|value| {
            value
                .parse()
                .map_err(|_| Fault::invalid_header(name, expected))
        })
        .transpose()
}

/// Reads a boolean header that may be absent. Python's clients write `True`.
pub(crate) fn flag(name: &str, value: Option<&str>) -> Result<Option<bool>, Fault> {
    parsed(
        name,
        value.map(str::to_lowercase).as_deref(),
        "true or false",
    )
}
