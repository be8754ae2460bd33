//! The message path of a node: listeners, connections, sessions, and the actors around `warren_core`'s state machines.
//!
//! This crate knows nothing of raft-rs, RocksDB or tonic: groups, logs and peer links are `warren_cluster`'s. Nor does
//! it know a client protocol, the configuration file, the HTTP API or operators' commands, which have their own crates.

pub mod alarms;
pub mod budget;
pub mod clock;
pub mod connection;
pub mod contain;
pub mod copies;
pub mod direct_reply;
pub mod directory;
mod fairness;
pub mod fatal;
pub mod files;
pub mod internal;
pub mod listener;
pub mod logins;
pub mod mailbox;
pub mod metadata;
pub mod metrics;
pub mod node;
pub mod passwords;
pub mod proxy;
pub mod queue;
pub mod replicas;
pub mod reset;
pub mod session;
pub mod stage;
pub mod statistics;

pub use warren_core::RABBITMQ_VERSION;
