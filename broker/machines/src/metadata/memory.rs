//! Estimates of the memory that queues, exchanges, bindings and policies take on every node, in
//! bytes, without messages.
//!
//! Sessions compare the sums with a limit before they propose a declaration. The state machine
//! never refuses anything because of them, so builds with different estimates can be in one
//! cluster.

use warren_model::exchange::Kind;
use warren_model::types::Table;

use super::catalog::{Catalog, VhostContents};
use super::objects::{Exchange, Queue, predeclared_exchange_kind};

/// The memory of one idle queue, with its statistics and a replica that has no running actor. A
/// replica with an actor takes about 14 KiB more, but only while clients use the queue.
const QUEUE_BYTES: usize = 2 << 10;
/// The memory of one exchange, including its actor.
const EXCHANGE_BYTES: usize = 3 << 10;
/// The memory of one binding, including its entries in two indexes and in a matcher.
const BINDING_BYTES: usize = 1 << 10;
/// The memory of one policy: its text at the limits of `bounds.rs`, and its pattern, compiled
/// several times.
const POLICY_BYTES: usize = 64 << 10;
/// The factor by which the size of arguments is multiplied. Copies of them are in index keys, in
/// matchers, in the log's cache and in snapshots that are being written.
const ARGUMENT_COPY_COUNT: usize = 8;
/// The memory of one decoded argument value in a matcher.
const ARGUMENT_VALUE_BYTES: usize = 80;
/// The memory of one word of a topic pattern, which is a node of the topic trie.
const TOPIC_WORD_BYTES: usize = 1_280;
/// The number of a topic pattern's leading words that are not counted, because most patterns share
/// them with other patterns.
const SHARED_TOPIC_WORD_COUNT: usize = 3;

pub(super) fn queue_bytes(queue: &Queue) -> usize {
    QUEUE_BYTES + ARGUMENT_COPY_COUNT * queue.arguments.encoded_len()
}

/// The estimate for an exchange and its hidden queue. Predeclared exchanges count as 0.
pub(super) fn exchange_bytes(exchange: &Exchange) -> usize {
    if predeclared_exchange_kind(&exchange.name).is_some() {
        return 0;
    }
    let hidden_queue = if exchange.kind.stores_messages() {
        QUEUE_BYTES
    } else {
        0
    };
    EXCHANGE_BYTES + hidden_queue + ARGUMENT_COPY_COUNT * exchange.arguments.encoded_len()
}

pub(super) fn binding_bytes(source: &Exchange, routing_key: &str, arguments: &Table) -> usize {
    let words = match source.kind {
        // A delayed exchange may route by topic.
        Kind::Topic | Kind::Delayed => routing_key.split('.').skip(SHARED_TOPIC_WORD_COUNT).count(),
        _ => 0,
    };
    let encoded = routing_key.len() + arguments.to_bytes().len();
    BINDING_BYTES
        + words * TOPIC_WORD_BYTES
        + ARGUMENT_COPY_COUNT * encoded
        + ARGUMENT_VALUE_BYTES * arguments.count_values()
}

fn vhost_bytes(contents: &VhostContents) -> usize {
    contents.memory_bytes + contents.policies.len() * POLICY_BYTES
}

/// The estimated memory use of queues, exchanges, bindings and policies, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TopologyMemory {
    /// The memory use of the requested virtual host.
    pub vhost_bytes: usize,
    /// The memory use of all virtual hosts together.
    pub total_bytes: usize,
    /// The number of virtual hosts.
    pub vhost_count: usize,
}

impl TopologyMemory {
    /// Whether the virtual host may declare more, if all virtual hosts together may use `max`
    /// bytes. A virtual host that uses less than an equal share of `max` always may.
    pub fn has_room(&self, max: usize) -> bool {
        let equal_share = max / self.vhost_count.max(1);
        self.total_bytes < max || self.vhost_bytes < equal_share
    }
}

impl Catalog {
    /// The estimated memory use in `vhost` and in total. Predeclared exchanges do not count.
    pub fn topology_memory(&self, vhost: &str) -> TopologyMemory {
        TopologyMemory {
            vhost_bytes: self.vhosts.get(vhost).map_or(0, vhost_bytes),
            total_bytes: self.vhosts.values().map(vhost_bytes).sum(),
            vhost_count: self.vhosts.len(),
        }
    }
}
