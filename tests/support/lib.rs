//! The harness for tests against real processes: AMQP, MQTT and STOMP clients, clusters, and a load
//! that accounts for every message.

pub mod amqp;
pub mod amqp10;
pub mod brokers;
pub mod certificates;
pub mod cluster;
pub mod load;
pub mod mqtt;
pub mod program;
pub mod script;
pub mod stomp;
pub mod stream;
pub mod tokens;
pub mod warnings;
