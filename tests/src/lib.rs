//! The harness for tests against real processes: a raw AMQP client, a wrapper of it that tolerates broker crashes, and
//! clusters.

pub mod amqp;
pub mod brokers;
pub mod client;
pub mod cluster;
pub mod program;
pub mod script;
