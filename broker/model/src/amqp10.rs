//! The data model of AMQP 1.0: its type system, its messages, and RabbitMQ's addresses and filters.
//!
//! The data model is here, and not in the protocol's codec, because queues and exchanges read
//! stored AMQP 1.0 messages. Nothing here knows about frames.

pub mod address;
pub mod convert;
pub mod filter;
pub mod message;
pub mod sections;
pub mod value;

pub use self::value::{Value, Writer};
