//! Error conditions (sections 2.8.15 to 2.8.18).

use warren_model::amqp10::value;
use warren_model::refusal::{Reason, Refusal};
use warren_model::types::short_str::cut_to;

use super::performative::{Error, Symbol};

pub const DECODE_ERROR: &str = "amqp:decode-error";
pub const FRAME_SIZE_TOO_SMALL: &str = "amqp:frame-size-too-small";
pub const ILLEGAL_STATE: &str = "amqp:illegal-state";
pub const INTERNAL_ERROR: &str = "amqp:internal-error";
pub const INVALID_FIELD: &str = "amqp:invalid-field";
pub const NOT_ALLOWED: &str = "amqp:not-allowed";
pub const NOT_FOUND: &str = "amqp:not-found";
pub const NOT_IMPLEMENTED: &str = "amqp:not-implemented";
pub const PRECONDITION_FAILED: &str = "amqp:precondition-failed";
pub const RESOURCE_DELETED: &str = "amqp:resource-deleted";
pub const RESOURCE_LIMIT_EXCEEDED: &str = "amqp:resource-limit-exceeded";
pub const RESOURCE_LOCKED: &str = "amqp:resource-locked";
pub const UNAUTHORIZED_ACCESS: &str = "amqp:unauthorized-access";
pub const FRAMING_ERROR: &str = "amqp:connection:framing-error";
pub const HANDLE_IN_USE: &str = "amqp:session:handle-in-use";
pub const UNATTACHED_HANDLE: &str = "amqp:session:unattached-handle";
pub const WINDOW_VIOLATION: &str = "amqp:session:window-violation";
pub const MESSAGE_SIZE_EXCEEDED: &str = "amqp:link:message-size-exceeded";
pub const TRANSFER_LIMIT_EXCEEDED: &str = "amqp:link:transfer-limit-exceeded";

/// With a description of this length, an error fits into the smallest frame.
const TEXT_LEN_MAX: usize = 380;

/// Why a delivery is rejected, or a link, session or connection ends.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{condition}: {text}")]
pub struct Fault {
    pub condition: &'static str,
    pub text: String,
}

impl Fault {
    pub fn new(condition: &'static str, text: impl AsRef<str>) -> Self {
        let text = cut_to(text.as_ref(), TEXT_LEN_MAX).to_owned();
        Self { condition, text }
    }

    /// The fault as a performative carries it.
    pub fn error(&self) -> Error<'_> {
        Error {
            condition: Symbol(self.condition),
            description: Some(&self.text),
            ..Error::default()
        }
    }
}

impl From<value::Error> for Fault {
    fn from(error: value::Error) -> Self {
        Self::new(DECODE_ERROR, error.to_string())
    }
}

impl From<Refusal> for Fault {
    fn from(Refusal { reason, text }: Refusal) -> Self {
        let condition = match reason {
            Reason::AccessRefused | Reason::Forbidden | Reason::Expired => UNAUTHORIZED_ACCESS,
            Reason::NotFound => NOT_FOUND,
            Reason::Locked => RESOURCE_LOCKED,
            Reason::PreconditionFailed | Reason::Conflict | Reason::LimitReached => {
                PRECONDITION_FAILED
            }
            Reason::NoVhost | Reason::NoVhostAccess | Reason::ClientLimit => NOT_ALLOWED,
            Reason::NotSupported => NOT_IMPLEMENTED,
            Reason::Exhausted => RESOURCE_LIMIT_EXCEEDED,
            Reason::InternalError | Reason::Undecided => INTERNAL_ERROR,
            // RabbitMQ's clients reconnect if they see this text.
            Reason::Forced | Reason::Shutdown => {
                return Self::new(INTERNAL_ERROR, format!("Connection forced: \"{text}\""));
            }
        };
        Self::new(condition, text)
    }
}
