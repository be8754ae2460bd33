//! The wire formats of the protocols that clients speak, for the broker and for its own clients.

pub mod amqp091;
pub mod amqp10;
pub mod mqtt;
pub mod uri;
