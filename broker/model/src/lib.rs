//! The broker's data model: messages and their formats, names, and routing.
//!
//! Nothing here uses an actor, an async runtime, a socket, a store or a clock.
//!
//! The `dev` profile has no link-time optimization, so small functions that other crates call for
//! each message are `#[inline]`.

#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod amqp10;
mod condition;
pub mod erlang;
pub mod exchange;
pub mod message;
pub mod mqtt;
pub mod name;
pub mod output;
pub mod pattern;
pub mod queue_type;
pub mod refusal;
pub mod selection;
pub mod types;

/// The version of RabbitMQ that Warren is compatible with. Clients and scripts compare it to decide
/// which features they use.
pub const RABBITMQ_VERSION: &str = "4.3.6";
