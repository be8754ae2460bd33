//! Caches the routes of a connection's recent publishes: from exchange and routing key to queues.
//!
//! The cache is cleared when the metadata's routing version changes. A message is not cached if its
//! route depends on more than its exchange and routing key, for example on headers.

use std::sync::Arc;

use rustc_hash::{FxHashMap, FxHashSet};
use warren_cluster::GroupId;
use warren_machines::metadata::Catalog;
use warren_model::name::ExchangeName;

use super::limits::ROUTE_CACHE_BYTES_MAX;

/// The estimated bytes of a cached route, in addition to its key and its queues' group ids.
const ENTRY_OVERHEAD_BYTES: usize = 96;
/// An exchange's routes are not cached if more exchange-to-exchange bindings and alternate
/// exchanges than this can be reached from it.
const SEARCH_STEPS_MAX: u32 = 10_000;

/// A connection's cache from exchange and routing key to target queues.
#[derive(Debug, Default)]
pub(crate) struct RouteCache {
    /// The metadata's routing version that the entries are valid for.
    routing_version: u64,
    /// The group ids of the target queues, by encoded exchange and routing key.
    entries: FxHashMap<Box<[u8]>, Arc<[GroupId]>>,
    /// The memory of `entries` and `uncacheable`.
    memory_bytes: usize,
    /// Buffer for the encoded key, to save allocations.
    key_buffer: Vec<u8>,
    /// The results of [`RouteCache::depends_on_more_than_key`] so far.
    is_uncacheable_by_exchange: FxHashMap<ExchangeName, bool>,
}

impl RouteCache {
    /// Clears the cache if it belongs to another routing version.
    pub(crate) fn clear_if_outdated(&mut self, version: u64) {
        if self.routing_version != version {
            self.routing_version = version;
            self.clear_if_larger_than(0);
        }
    }

    /// The group ids of the queues that a message with this exchange and routing key goes to, if
    /// cached.
    pub(crate) fn get(&mut self, exchange: &str, routing_key: &str) -> Option<Arc<[GroupId]>> {
        self.encode_key(exchange, routing_key);
        self.entries.get(&self.key_buffer[..]).cloned()
    }

    /// Clears the cache if it is larger than `bytes_max`. Returns its size in bytes after that.
    pub(crate) fn clear_if_larger_than(&mut self, bytes_max: usize) -> usize {
        if self.memory_bytes > bytes_max {
            self.entries = FxHashMap::default();
            self.memory_bytes = 0;
            self.is_uncacheable_by_exchange = FxHashMap::default();
        }
        self.memory_bytes
    }

    /// Caches a route.
    pub(crate) fn insert(&mut self, exchange: &str, routing_key: &str, groups: Arc<[GroupId]>) {
        self.clear_if_larger_than(ROUTE_CACHE_BYTES_MAX);
        self.encode_key(exchange, routing_key);
        self.memory_bytes += ENTRY_OVERHEAD_BYTES + self.key_buffer.len() + size_of_val(&*groups);
        self.entries
            .insert(self.key_buffer.clone().into_boxed_slice(), groups);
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
        if let Some(is_uncacheable) = self.is_uncacheable_by_exchange.get(exchange) {
            return *is_uncacheable;
        }

        let search = check_cacheability(catalog, vhost, exchange);
        *work += search.steps;

        self.clear_if_larger_than(ROUTE_CACHE_BYTES_MAX);
        self.memory_bytes += ENTRY_OVERHEAD_BYTES + exchange.len();
        self.is_uncacheable_by_exchange
            .insert(ExchangeName::from(exchange), search.is_uncacheable);
        search.is_uncacheable
    }

    /// Encodes an exchange and a routing key into `self.key_buffer`.
    fn encode_key(&mut self, exchange: &str, routing_key: &str) {
        self.key_buffer.clear();
        // The length prefix separates the exchange's name from the routing key. The name has at
        // most 255 bytes.
        self.key_buffer.push(exchange.len() as u8);
        self.key_buffer.extend_from_slice(exchange.as_bytes());
        self.key_buffer.extend_from_slice(routing_key.as_bytes());
    }
}

/// The result of [`check_cacheability`].
struct CacheabilityCheck {
    /// One of the exchanges routes by more than the routing key, or the search was given up.
    is_uncacheable: bool,
    /// How many bindings and alternate exchanges were followed.
    steps: u32,
}

/// Follows bindings and alternate exchanges from the exchange `first`, to find out whether its
/// routes can be cached.
fn check_cacheability(catalog: &Catalog, vhost: &str, first: &str) -> CacheabilityCheck {
    let uncacheable = |steps| CacheabilityCheck {
        is_uncacheable: true,
        steps,
    };

    let mut seen = FxHashSet::default();
    seen.insert(first);
    let mut pending = vec![first];
    let mut steps = 0;
    while let Some(name) = pending.pop() {
        let Some(exchange) = catalog.exchange(vhost, name) else {
            continue;
        };
        if exchange.uses_more_than_the_key() {
            return uncacheable(steps);
        }

        let bindings = catalog.exchange_bindings_from(vhost, name);
        let destinations = bindings.map(|binding| binding.destination.name());
        for next in destinations.chain(exchange.alternate_exchange.as_deref()) {
            steps += 1;
            if steps > SEARCH_STEPS_MAX {
                return uncacheable(steps);
            }
            if seen.insert(next) {
                pending.push(next);
            }
        }
    }
    CacheabilityCheck {
        is_uncacheable: false,
        steps,
    }
}
