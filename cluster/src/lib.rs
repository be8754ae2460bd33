//! Replicated groups: Raft, the log, and the peer links.
//!
//! This crate knows nothing of AMQP, queues or exchanges: a group replicates opaque bytes into a
//! [`machine::Machine`], and envelopes carry opaque bytes to mailboxes.

#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod admission;
pub mod disk_health;
pub mod group;
pub mod inline;
pub mod liveness;
pub mod log;
pub mod metrics;
pub mod offline;
pub mod tls;
pub mod transport;
pub mod version;

pub use warren_proto::{GroupId, NodeId, machine};
