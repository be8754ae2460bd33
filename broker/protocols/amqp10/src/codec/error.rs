//! Error conditions (sections 2.8.15 to 2.8.18).

use warren_model::amqp10::value;
use warren_model::refusal::{Reason, Refusal};
use warren_model::types::short_str::truncate_at_char_boundary;

use super::performative::{Error, Symbol};

/// Data could not be decoded.
pub const DECODE_ERROR: &str = "amqp:decode-error";
/// The peer's maximum frame size is too small.
pub const FRAME_SIZE_TOO_SMALL: &str = "amqp:frame-size-too-small";
/// The peer has sent a frame that is not allowed in the current state.
pub const ILLEGAL_STATE: &str = "amqp:illegal-state";
/// The broker has failed, or an operator has closed the connection.
pub const INTERNAL_ERROR: &str = "amqp:internal-error";
/// A field of a frame has an invalid value.
pub const INVALID_FIELD: &str = "amqp:invalid-field";
/// The peer has used a frame in a way that is not allowed, such as to open a vhost to which it has
/// no access.
pub const NOT_ALLOWED: &str = "amqp:not-allowed";
/// The queue or exchange does not exist.
pub const NOT_FOUND: &str = "amqp:not-found";
/// The peer has asked for a feature that the broker lacks.
pub const NOT_IMPLEMENTED: &str = "amqp:not-implemented";
/// A condition of the request does not hold.
pub const PRECONDITION_FAILED: &str = "amqp:precondition-failed";
/// The queue that a link uses was deleted.
pub const RESOURCE_DELETED: &str = "amqp:resource-deleted";
/// The peer has exceeded a limit.
pub const RESOURCE_LIMIT_EXCEEDED: &str = "amqp:resource-limit-exceeded";
/// Another client has exclusive use of the queue.
pub const RESOURCE_LOCKED: &str = "amqp:resource-locked";
/// The user lacks a permission.
pub const UNAUTHORIZED_ACCESS: &str = "amqp:unauthorized-access";
/// The bytes are not a valid frame, or the frame exceeds a negotiated limit.
pub const FRAMING_ERROR: &str = "amqp:connection:framing-error";
/// An attach has the handle of a link that exists.
pub const HANDLE_IN_USE: &str = "amqp:session:handle-in-use";
/// A frame has a handle that no attached link has.
pub const UNATTACHED_HANDLE: &str = "amqp:session:unattached-handle";
/// The peer has sent more transfers than the window allows.
pub const WINDOW_VIOLATION: &str = "amqp:session:window-violation";
/// A message is larger than the link allows.
pub const MESSAGE_SIZE_EXCEEDED: &str = "amqp:link:message-size-exceeded";
/// The peer has sent more messages than the link's credit allows.
pub const TRANSFER_LIMIT_EXCEEDED: &str = "amqp:link:transfer-limit-exceeded";

/// The maximum length of an error's description in bytes. With it, the error fits into the smallest
/// frame size that a peer may set.
const DESCRIPTION_LEN_MAX: usize = 380;

/// Why a delivery is rejected, or a link, session or connection ends.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{condition}: {text}")]
pub struct AmqpError {
    /// The error condition: one of this module's constants.
    pub condition: &'static str,
    /// The description for the client.
    pub text: String,
}

impl AmqpError {
    /// Creates an error. A `text` that would not fit into the smallest frame is cut.
    pub fn new(condition: &'static str, text: impl AsRef<str>) -> Self {
        let text = truncate_at_char_boundary(text.as_ref(), DESCRIPTION_LEN_MAX).to_owned();
        Self { condition, text }
    }

    /// Builds the `error` field of a performative such as detach, end or close.
    pub fn to_error_field(&self) -> Error<'_> {
        Error {
            condition: Symbol(self.condition),
            description: Some(&self.text),
            ..Error::default()
        }
    }
}

impl From<value::Error> for AmqpError {
    fn from(error: value::Error) -> Self {
        Self::new(DECODE_ERROR, error.to_string())
    }
}

impl From<Refusal> for AmqpError {
    fn from(refusal: Refusal) -> Self {
        let Refusal { reason, text } = refusal;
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
            Reason::InternalError | Reason::AuthorizationPending => INTERNAL_ERROR,
            // RabbitMQ's clients reconnect if they see this text.
            Reason::Forced | Reason::Shutdown => {
                return Self::new(INTERNAL_ERROR, format!("Connection forced: \"{text}\""));
            }
        };
        Self::new(condition, text)
    }
}
