//! The state machines that Raft groups replicate, and the client through which a session talks to a
//! queue's machine. A *session* is a client's life in the broker, whatever its protocol.
//!
//! Nothing here uses an actor, an async runtime, a socket, a store or a clock.
//!
//! The development build has no link-time optimization, so small functions that other crates call
//! for each message are `#[inline]`.

#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod auth;
pub mod backup;
pub mod base;
pub mod client;
pub mod metadata;
pub mod queue;
pub mod queue_settings;
pub mod script;
pub mod stream;
