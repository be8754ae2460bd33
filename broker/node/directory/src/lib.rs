//! What all actors of a node share: each other's mailboxes, who leads which queue, the metadata,
//! the clock, budgets, alarms, events and statistics.
//!
//! The crates of a node know nothing of raft-rs, RocksDB or tonic: Raft groups, logs and the
//! connections between nodes belong to `warren_cluster`. Nor do they know a client protocol, the
//! configuration file, the HTTP API or operators' commands.

pub mod alarms;
pub mod budget;
pub mod client_text;
pub mod clock;
pub mod contain;
pub mod copies;
pub mod direct_reply;
pub mod directory;
pub mod events;
pub mod fairness;
pub mod fatal;
pub mod files;
pub mod log_limit;
pub mod mailbox;
pub mod metadata;
pub mod metrics;
pub mod one_shot;
pub mod reset;
pub mod stage;
pub mod statistics;
