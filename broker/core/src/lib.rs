//! The broker's pure cores: the data model, routing, and the state machines of metadata and queues.
//!
//! Nothing here uses an actor, an async runtime, a socket, a store or a clock.
//!
//! There is no link-time optimization, so small functions that other crates call for each message are `#[inline]`.

pub mod amqp10;
pub mod auth;
pub mod backup;
mod condition;
pub mod erlang;
pub mod exchange;
pub mod message;
pub mod metadata;
pub mod model;
pub mod mqtt;
pub mod name;
pub mod output;
pub mod pattern;
pub mod queue;
pub mod queue_settings;
pub mod refusal;

/// The version of RabbitMQ that Warren is compatible with. Clients and scripts compare it to decide which features they
/// use.
pub const RABBITMQ_VERSION: &str = "4.3.6";
