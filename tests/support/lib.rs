//! The harness for tests against real processes: a raw AMQP client, a wrapper of it that tolerates broker crashes, clusters,
//! and a load that checks what it gets back.

pub mod amqp;
pub mod brokers;
pub mod client;
pub mod cluster;
pub mod load;
pub mod program;
pub mod script;
