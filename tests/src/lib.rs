//! Shared test support: a raw AMQP client, a client that tolerates broker crashes, and clusters of real processes.

pub mod amqp;
pub mod client;
pub mod cluster;
