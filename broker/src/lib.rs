//! How a node starts, joins its cluster, recovers and stops. This crate puts the others together.
//!
//! Code that runs for each message belongs in the crates of `node/`.

pub mod boot;
pub mod cluster_port;
pub mod joining;
pub mod manuals;
pub mod process;
pub mod protocols;
pub mod recovery;
pub mod renewal;
pub mod startup;
mod stopped;
#[cfg(test)]
mod tidy;
