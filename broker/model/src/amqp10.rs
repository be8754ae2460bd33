//! The data model of AMQP 1.0: its type system, its messages, and RabbitMQ's addresses and filters.
//!
//! It is here and not in the codec because queues and exchanges read stored messages of this
//! protocol. Nothing here knows a frame.

pub mod address;
pub mod convert;
pub mod filter;
pub mod message;
pub mod sections;
pub mod value;

pub use self::value::{Value, Writer};
