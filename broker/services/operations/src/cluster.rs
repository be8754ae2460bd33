//! The cluster's members, the replicas on them, and its redundancy.

pub mod adoption;
pub mod checks;
pub mod copies;
pub mod crashed;
pub mod flags;
pub mod leaving;
pub mod listings;
pub mod members;
pub mod nodes;
pub mod partitions;
pub mod redundancy;
pub mod shrink;
pub mod sickness;
pub mod votes;

pub(crate) fn register(_handlers: &mut warren_api::Handlers, _broker: &crate::Broker) {}
