//! The cluster's members, the replicas on them, and its redundancy.

use warren_api::Handlers;

use crate::Broker;

pub mod adoption;
pub mod checks;
pub mod copies;
pub mod crashed;
pub mod flags;
pub mod forced_recovery;
pub mod joining;
pub mod leaders;
pub mod leaving;
pub mod lookup;
pub mod maintenance;
pub mod members;
pub mod moves;
pub mod node_loss;
pub mod partitions;
pub(crate) mod polling;
pub mod redundancy;
pub mod replicas;
pub mod sickness;
pub mod status;
pub mod votes;

pub(crate) fn register(handlers: &mut Handlers, broker: &Broker) {
    adoption::register(handlers, broker);
    checks::register(handlers, broker);
    copies::register(handlers, broker);
    crashed::register(handlers, broker);
    flags::register(handlers, broker);
    forced_recovery::register(handlers, broker);
    joining::register(handlers, broker);
    leaders::register(handlers, broker);
    leaving::register(handlers, broker);
    lookup::register(handlers, broker);
    maintenance::register(handlers, broker);
    members::register(handlers, broker);
    node_loss::register(handlers, broker);
    partitions::register(handlers, broker);
    redundancy::register(handlers, broker);
    replicas::register(handlers, broker);
    status::register(handlers, broker);
}
