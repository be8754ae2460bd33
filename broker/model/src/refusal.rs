//! Why the broker refuses a client's request. Each protocol translates the reason into its own
//! error codes.

use serde::{Deserialize, Serialize};

use crate::message;

/// The category of a refusal. Each protocol maps it to its own error code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reason {
    /// The user lacks the permission.
    AccessRefused,
    /// The request is forbidden for every user, whatever the permissions.
    Forbidden,
    /// The request names an object that does not exist.
    NotFound,
    /// The resource belongs to another session.
    Locked,
    /// The request conflicts with the current state, or is invalid in itself.
    PreconditionFailed,
    /// A declaration's arguments do not suit the existing object, or its type.
    Conflict,
    /// The limit on queues, exchanges or virtual hosts is reached.
    LimitReached,
    /// The virtual host does not exist.
    NoVhost,
    /// The user may not use the virtual host.
    NoVhostAccess,
    /// The limit on connections, channels, consumers or client properties is reached.
    ClientLimit,
    /// The broker, or this type of queue, has no such feature.
    NotSupported,
    /// The client holds more of the node's memory than it may.
    Exhausted,
    /// The broker or an operator ends the session, through no fault of the client.
    Forced,
    /// The user's token is no longer valid.
    Expired,
    /// The user's authorization backend must be asked first. The client never sees this refusal:
    /// its request is repeated when the backend has answered.
    AuthorizationPending,
    /// The cluster cannot perform the request at present.
    InternalError,
    /// The node ends the session because it is stopping, or is being drained for maintenance.
    Shutdown,
}

/// A refused request. It has changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Refusal {
    /// The kind of error, which decides the protocol's error code.
    pub reason: Reason,
    /// The explanation, in RabbitMQ's wording because clients match on it.
    pub text: String,
}

impl Refusal {
    /// Creates a refusal with the explanation that the client will see.
    pub fn new(reason: Reason, text: impl Into<String>) -> Self {
        let text = text.into();
        Self { reason, text }
    }
}

impl From<message::InvalidProperties> for Refusal {
    fn from(invalid: message::InvalidProperties) -> Self {
        Self::new(Reason::PreconditionFailed, invalid.text)
    }
}
