//! An AMQP 0-9-1 broker whose durable queues are Raft groups.
//!
//! This crate knows nothing of raft-rs, RocksDB or tonic: groups, logs and links are `warren_cluster`'s.

pub mod admin;
pub mod alarms;
pub mod amqp;
pub mod auth;
pub mod boot;
pub mod channel;
mod clock;
pub mod config;
pub mod connection;
pub mod contain;
pub mod ctl;
pub mod data_dir;
pub mod direct_reply;
pub mod directory;
pub mod exchange;
pub mod fatal;
pub mod files;
pub mod joining;
pub mod json;
pub mod listener;
pub mod log_level;
pub mod log_line;
pub mod mailbox;
pub mod management;
pub mod message;
pub mod metadata;
pub mod model;
pub mod name;
pub mod node;
pub mod pattern;
pub mod perf;
pub mod process;
pub mod queue;
pub mod queue_settings;
pub mod recovery;
pub mod renewal;
pub mod replicas;
pub mod reset;
pub mod session;
pub mod stage;
pub mod statistics;
pub mod stopped;
#[cfg(test)]
mod tidy;

/// The version of RabbitMQ that Warren is compatible with. Clients and scripts compare it to decide which features they
/// use.
pub const RABBITMQ_VERSION: &str = "4.3.6";
