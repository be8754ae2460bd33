//! The AMQP 0-9-1 wire format, with RabbitMQ's extensions: bytes to values and back.
//!
//! Pure functions over buffers; no IO, no clock, and no knowledge of what a queue or an exchange
//! is.
//!
//! ```text
//! socket bytes -> frame::decode -> Frame { kind, channel, payload }
//!                                    | Kind::Method -> method::Method::decode
//!                                    | Kind::Header -> content::Header::decode -> model::peek_properties
//!                                    | Kind::Body   -> the payload is part of the message's body
//! Method, Deliver ... -> Output -> slices for one vectored write
//! ```
//!
//! Invariants:
//! - Nothing here panics on bytes from a peer, and every length is checked against the available
//!   input before use.
//! - Decoding never copies: strings, long strings and bodies are slices of the read buffer and keep
//!   it alive. Code that stores one for longer than its message must call `detach`.
//! - The broker relays unchanged data byte for byte: [`content::Header`] keeps properties
//!   undecoded.

pub mod content;
pub mod frame;
pub mod method;
pub mod output;
pub mod reply_code;
mod wire;

pub use content::{Header, put_content};
pub use frame::Frame;
pub use method::{Method, put_method};
pub use reply_code::{Exception, ReplyCode};

// Methods and content headers carry these types of the data model.
use warren_model::refusal::{Reason, Refusal};
pub use warren_model::types::{Properties, ShortStr, Table, Value};

/// The only place that maps the session's refusals to AMQP reply codes.
impl From<Refusal> for Exception {
    fn from(refusal: Refusal) -> Self {
        let code = match refusal.reason {
            Reason::AccessRefused | Reason::Forbidden => ReplyCode::AccessRefused,
            Reason::NotFound => ReplyCode::NotFound,
            Reason::Locked => ReplyCode::ResourceLocked,
            Reason::PreconditionFailed | Reason::Conflict | Reason::LimitReached => {
                ReplyCode::PreconditionFailed
            }
            Reason::NoVhost | Reason::NoVhostAccess | Reason::ClientLimit => ReplyCode::NotAllowed,
            Reason::NotSupported => ReplyCode::NotImplemented,
            Reason::Exhausted => ReplyCode::ResourceError,
            Reason::Forced | Reason::Shutdown | Reason::Expired => ReplyCode::ConnectionForced,
            Reason::InternalError | Reason::AuthorizationPending => ReplyCode::InternalError,
        };
        Self::new(code, refusal.text)
    }
}

#[cfg(test)]
mod tests;
