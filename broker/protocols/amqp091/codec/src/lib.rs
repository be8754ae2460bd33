//! The wire format of AMQP 0-9-1. It is a crate of its own, because shovels and federation links
//! use it as clients of other brokers.

pub mod amqp091;
pub mod uri;
