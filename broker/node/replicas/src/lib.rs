//! Runs a node's state machines: the actors of the metadata replica, the queues and the exchanges,
//! and the code that decides which queue replicas run on this node.

pub mod disk_watch;
pub mod node;
pub mod queue;
pub mod replicas;
