//! The operations of a node, by area. Each is a struct that implements
//! [`Operation`](warren_api::Operation), in one file with its reply and its handler.
//!
//! [`Broker`] holds the node's parts. [`peers`] asks the other nodes for what only they know, and
//! [`user_sessions`] acts as a client would.

use warren_api::Handlers;

pub mod accounts;
pub mod actions;
pub mod backup;
pub mod bridges;
mod broker;
pub mod cache;
pub mod clients;
pub mod cluster;
pub mod cluster_port;
pub mod definitions;
pub mod events;
pub mod findings;
pub mod messages;
pub mod node;
pub mod outage;
pub mod peers;
pub mod protocols;
pub mod queues;
pub mod rules;
pub mod search;
pub mod statistics;
pub mod topology;
pub mod user_sessions;

pub use broker::{Broker, Order, Parts};
pub use rules::Rules;

/// Adds all operations and queries of this crate.
pub fn register(handlers: &mut Handlers, broker: &Broker) {
    accounts::register(handlers, broker);
    actions::register(handlers, broker);
    backup::register(handlers, broker);
    bridges::register(handlers, broker);
    clients::register(handlers, broker);
    cluster::register(handlers, broker);
    definitions::register(handlers, broker);
    events::register(handlers, broker);
    messages::register(handlers, broker);
    node::register(handlers, broker);
    protocols::register(handlers, broker);
    queues::register(handlers, broker);
    search::register(handlers, broker);
    statistics::register(handlers, broker);
    topology::register(handlers, broker);
}
