//! The wire format of AMQP 0-9-1. It is a crate of its own, because bridges speak it to other
//! brokers.

pub mod amqp091;
pub mod uri;
