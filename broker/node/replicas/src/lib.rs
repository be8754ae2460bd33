//! The actors around the state machines, and their owner, which decides what runs on this node.

pub mod disk_watch;
pub mod node;
pub mod queue;
pub mod replicas;
