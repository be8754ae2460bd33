//! Why the broker refuses a client's request. Each protocol translates the reason into its own error codes.

pub use crate::metadata::Reason;
use crate::{message, metadata};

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
    pub fn new(reason: Reason, text: impl Into<String>) -> Self {
        let text = text.into();
        Self { reason, text }
    }
}

impl From<metadata::Refusal> for Refusal {
    fn from(refusal: metadata::Refusal) -> Self {
        Self::new(refusal.reason(), refusal.to_string())
    }
}

impl From<message::Invalid> for Refusal {
    fn from(invalid: message::Invalid) -> Self {
        Self::new(Reason::PreconditionFailed, invalid.text)
    }
}
