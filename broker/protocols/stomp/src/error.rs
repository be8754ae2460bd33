//! The errors that are reported in ERROR frames. Their `message` headers are the same as in
//! RabbitMQ, because clients match on them.

use std::borrow::Cow;

use warren_codec::amqp091::{self, ReplyCode};
use warren_session::session::Refusal;

/// An error that is reported to the client in an ERROR frame.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct StompError {
    /// The ERROR's header `message`: a short summary.
    pub(crate) message: Cow<'static, str>,
    /// The ERROR's body: the details.
    pub(crate) details: String,
    /// The id of the subscription that has ended, if the error is about one.
    pub(crate) subscription_id: Option<String>,
    pub(crate) severity: Severity,
}

/// What a [`StompError`] means for the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Severity {
    /// Only one frame is refused, and the connection stays open.
    FrameRefused,
    /// The connection is closed because of an error.
    Fatal,
    /// The connection is closed because the input cannot be split into frames.
    Undecodable,
    /// The connection is closed for an ordinary reason, such as a shutdown or the deletion of a
    /// subscription's queue. The log has no warning for it.
    ClosedByBroker,
}

impl StompError {
    /// Creates the error for a mistake in one frame, after which the connection stays open. The
    /// standard would close the connection, but the Spring framework sends the frames of all its
    /// users on a single one.
    pub(crate) fn non_closing(message: &'static str, text: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            details: text.into(),
            subscription_id: None,
            severity: Severity::FrameRefused,
        }
    }

    /// An error that closes the connection.
    pub(crate) fn closing(message: &'static str, text: impl Into<String>) -> Self {
        Self {
            severity: Severity::Fatal,
            ..Self::non_closing(message, text)
        }
    }

    /// Refuses a frame because of its header `name`. `expected` completes "the header must be".
    pub(crate) fn invalid_header(name: &str, expected: &str) -> Self {
        Self::non_closing(
            "Invalid header",
            format!("the header '{name:.100}' must be {expected}"),
        )
    }

    /// Refuses a frame with this `command` because it lacks the header `name`.
    pub(crate) fn missing_header(message: &'static str, command: &str, name: &str) -> Self {
        Self::non_closing(message, format!("{command} must have the header '{name}'"))
    }
}

/// A refusal by the session closes the connection. The ERROR has the name of the reply code, and
/// the reply text, that an AMQP 0-9-1 client would get.
impl From<Refusal> for StompError {
    fn from(refusal: Refusal) -> Self {
        let error = amqp091::Exception::from(refusal);
        let severity = if error.code == ReplyCode::ConnectionForced {
            Severity::ClosedByBroker
        } else {
            Severity::Fatal
        };
        Self {
            message: error.code.name().to_lowercase().into(),
            details: error.to_string(),
            subscription_id: None,
            severity,
        }
    }
}

/// Parses the value of the optional header `name`. `expected` describes valid values in the error.
pub(crate) fn parse_header<T: std::str::FromStr>(
    name: &str,
    value: Option<&str>,
    expected: &str,
) -> Result<Option<T>, StompError> {
    let Some(value) = value else {
        return Ok(None);
    };
    match value.parse() {
        Ok(value) => Ok(Some(value)),
        Err(_) => Err(StompError::invalid_header(name, expected)),
    }
}

/// Parses the value of the optional boolean header `name`. Case is ignored, because Python's
/// clients write `True`.
pub(crate) fn parse_bool_header(
    name: &str,
    value: Option<&str>,
) -> Result<Option<bool>, StompError> {
    let lowercase = value.map(str::to_lowercase);
    parse_header(name, lowercase.as_deref(), "true or false")
}
