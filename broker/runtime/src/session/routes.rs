//! Caches the routes of a connection's recent publishes: from exchange and routing key to queues.
//!
//! The cache is cleared when the metadata's routing version changes. A message is not cached if its route depends on
//! more than its exchange and routing key, for example on headers.

use std::sync::Arc;

use rustc_hash::{FxHashMap, FxHashSet};
use warren_core::metadata::{Catalog, Destination};
use warren_core::name::ExchangeName;

use super::limits::ROUTE_CACHE_BYTES_MAX;

/// The memory of an entry in addition to its key and its group ids.
const ENTRY_BYTES: usize = 96;

/// A connection's cache from exchange and routing key to target queues.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    /// The metadata's routing version that the entries are valid for.
    version: u64,
    /// Group ids by encoded exchange and routing key.
    entries: FxHashMap<Box<[u8]>, Arc<[u64]>>,
    /// The memory of `entries`.
    bytes: usize,
    /// Buffer for the encoded key, to save allocations.
    key: Vec<u8>,
    /// Exchanges whose routes cannot be cached; `None`: not computed yet.
    uncacheable: Option<FxHashSet<ExchangeName>>,
}

impl Routes {
    /// Clears the cache if it belongs to another routing version.
    pub(crate) fn validate(&mut self, version: u64) {
        if self.version != version {
            self.version = version;
            self.trim(0);
            self.uncacheable = None;
        }
    }

    /// The group ids of the queues that a message with this exchange and routing key goes to, if cached.
    pub(crate) fn get(&mut self, exchange: &str, routing_key: &str) -> Option<Arc<[u64]>> {
        self.set_key(exchange, routing_key);
        self.entries.get(&self.key[..]).cloned()
    }

    /// Clears the cache if it is larger than `bytes_max`. Returns its size.
    pub(crate) fn trim(&mut self, bytes_max: usize) -> usize {
        if self.bytes > bytes_max {
            (self.entries, self.bytes) = (FxHashMap::default(), 0);
        }
        self.bytes
    }

    /// Caches a route.
    pub(crate) fn insert(&mut self, exchange: &str, routing_key: &str, groups: Arc<[u64]>) {
        self.trim(ROUTE_CACHE_BYTES_MAX);
        self.set_key(exchange, routing_key);
        self.bytes += ENTRY_BYTES + self.key.len() + size_of_val(&*groups);
        self.entries.insert(self.key.clone().into_boxed_slice(), groups);
    }

    /// Whether the route of a message published to `exchange` may depend on more than its routing key. That is the case
    /// if the exchange, or one that it routes to, routes by headers, by properties, at random or with a delay.
    pub(crate) fn depends_on_more_than_key(&mut self, catalog: &Catalog, vhost: &str, exchange: &str) -> bool {
        if exchange.is_empty() {
            return false;
        }
        self.uncacheable
            .get_or_insert_with(|| uncacheable_exchanges(catalog, vhost))
            .contains(exchange)
    }

    fn set_key(&mut self, exchange: &str, routing_key: &str) {
        self.key.clear();
        // The length separates the two names. An exchange's name has at most 255 bytes.
        self.key.push(exchange.len() as u8);
        self.key.extend_from_slice(exchange.as_bytes());
        self.key.extend_from_slice(routing_key.as_bytes());
    }
}

/// The exchanges that route by more than the routing key, and all exchanges that lead to one of them through bindings
/// or as alternate exchange.
fn uncacheable_exchanges(catalog: &Catalog, vhost: &str) -> FxHashSet<ExchangeName> {
    let mut uncacheable = FxHashSet::default();
    let mut found: Vec<ExchangeName> = catalog
        .exchanges(vhost)
        .filter(|exchange| exchange.uses_more_than_the_key())
        .map(|exchange| exchange.name.clone())
        .collect();
    while let Some(name) = found.pop() {
        let destination = Destination::Exchange(name.clone());
        let sources = catalog.bindings_to(vhost, &destination).map(|binding| &binding.source);
        found.extend(sources.filter(|source| !uncacheable.contains(*source)).cloned());
        let diverting = catalog
            .exchanges(vhost)
            .filter(|exchange| exchange.alternate.as_ref() == Some(&name));
        found.extend(
            diverting
                .map(|exchange| &exchange.name)
                .filter(|source| !uncacheable.contains(*source))
                .cloned(),
        );
        uncacheable.insert(name);
    }
    uncacheable
}
