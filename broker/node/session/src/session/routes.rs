//! Caches the routes of a connection's recent publishes: from exchange and routing key to queues.
//!
//! The cache is cleared when the metadata's routing version changes. A message is not cached if its
//! route depends on more than its exchange and routing key, for example on headers.

use std::sync::Arc;

use rustc_hash::{FxHashMap, FxHashSet};
use warren_machines::metadata::Catalog;
use warren_model::name::ExchangeName;

use super::limits::ROUTE_CACHE_BYTES_MAX;

/// The memory of an entry in addition to its key and its group ids.
const ENTRY_BYTES: usize = 96;
/// An exchange's routes are not cached if more exchange-to-exchange bindings and alternate
/// exchanges than this can be reached from it.
const SEARCH_STEPS_MAX: u32 = 10_000;

/// A connection's cache from exchange and routing key to target queues.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    /// The metadata's routing version that the entries are valid for.
    version: u64,
    /// Group ids by encoded exchange and routing key.
    entries: FxHashMap<Box<[u8]>, Arc<[u64]>>,
    /// The memory of `entries` and `uncacheable`.
    bytes: usize,
    /// Buffer for the encoded key, to save allocations.
    key: Vec<u8>,
    /// The results of [`Routes::depends_on_more_than_key`] so far.
    uncacheable: FxHashMap<ExchangeName, bool>,
}

impl Routes {
    /// Clears the cache if it belongs to another routing version.
    pub(crate) fn validate(&mut self, version: u64) {
        if self.version != version {
            self.version = version;
            self.trim(0);
        }
    }

    /// The group ids of the queues that a message with this exchange and routing key goes to, if
    /// cached.
    pub(crate) fn get(&mut self, exchange: &str, routing_key: &str) -> Option<Arc<[u64]>> {
        self.set_key(exchange, routing_key);
        self.entries.get(&self.key[..]).cloned()
    }

    /// Clears the cache if it is larger than `bytes_max`. Returns its size.
    pub(crate) fn trim(&mut self, bytes_max: usize) -> usize {
        if self.bytes > bytes_max {
            self.entries = FxHashMap::default();
            self.bytes = 0;
            self.uncacheable = FxHashMap::default();
        }
        self.bytes
    }

    /// Caches a route.
    pub(crate) fn insert(&mut self, exchange: &str, routing_key: &str, groups: Arc<[u64]>) {
        self.trim(ROUTE_CACHE_BYTES_MAX);
        self.set_key(exchange, routing_key);
        self.bytes += ENTRY_BYTES + self.key.len() + size_of_val(&*groups);
        self.entries
            .insert(self.key.clone().into_boxed_slice(), groups);
    }

    /// Whether the route of a message published to `exchange` may depend on more than its routing
    /// key. That is the case if the exchange, or one that it routes to, routes by headers, by
    /// properties, at random or with a delay. Adds the steps of its search to `work`.
    pub(crate) fn depends_on_more_than_key(
        &mut self,
        catalog: &Catalog,
        vhost: &str,
        exchange: &str,
        work: &mut u32,
    ) -> bool {
        if exchange.is_empty() {
            return false;
        }
        if let Some(known) = self.uncacheable.get(exchange) {
            return *known;
        }
        let (is_uncacheable, steps) = search_uncacheable(catalog, vhost, exchange);
        *work += steps;
        self.trim(ROUTE_CACHE_BYTES_MAX);
        self.bytes += ENTRY_BYTES + exchange.len();
        self.uncacheable
            .insert(ExchangeName::from(exchange), is_uncacheable);
        is_uncacheable
    }

    fn set_key(&mut self, exchange: &str, routing_key: &str) {
        self.key.clear();
        // The length prefix separates the exchange's name from the routing key. The name has at
        // most 255 bytes.
        self.key.push(exchange.len() as u8);
        self.key.extend_from_slice(exchange.as_bytes());
        self.key.extend_from_slice(routing_key.as_bytes());
    }
}

/// Follows bindings and alternate exchanges from the exchange `first`. Returns whether one of the
/// exchanges routes by more than the routing key or the search was given up, and the number of
/// steps.
fn search_uncacheable(catalog: &Catalog, vhost: &str, first: &str) -> (bool, u32) {
    let mut seen = FxHashSet::default();
    seen.insert(first);
    let mut pending = vec![first];
    let mut steps = 0;
    while let Some(name) = pending.pop() {
        let Some(exchange) = catalog.exchange(vhost, name) else {
            continue;
        };
        if exchange.uses_more_than_the_key() {
            return (true, steps);
        }
        let bindings = catalog.exchange_bindings_from(vhost, name);
        let destinations = bindings.map(|binding| binding.destination.name());
        for next in destinations.chain(exchange.alternate.as_deref()) {
            steps += 1;
            if steps > SEARCH_STEPS_MAX {
                return (true, steps);
            }
            if seen.insert(next) {
                pending.push(next);
            }
        }
    }
    (false, steps)
}
