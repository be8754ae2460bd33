//! Tells from a virtual host's topology which of its queues get dead letters.

use std::collections::BTreeSet;

use warren_machines::metadata::{Catalog, Destination, Queue};
use warren_model::exchange;

/// Where the queues of one virtual host send their dead letters.
pub(in crate::queues) struct DeadLetterTargets<'a> {
    catalog: &'a Catalog,
    /// The names of the dead-letter exchanges.
    exchanges: BTreeSet<&'a str>,
    /// Each dead-letter exchange with a dead-letter routing key; `None` if messages keep their own.
    routes: BTreeSet<(&'a str, Option<&'a str>)>,
}

impl<'a> DeadLetterTargets<'a> {
    pub(in crate::queues) fn new(catalog: &'a Catalog, vhost: &'a str) -> Self {
        let mut exchanges = BTreeSet::new();
        let mut routes = BTreeSet::new();
        for queue in catalog.queues(vhost) {
            let settings = &queue.settings;
            if let Some(exchange) = settings.dead_letter_exchange.as_deref() {
                exchanges.insert(exchange);
                routes.insert((exchange, settings.dead_letter_routing_key.as_deref()));
            }
        }
        Self {
            catalog,
            exchanges,
            routes,
        }
    }

    /// Whether a dead-letter exchange leads to this queue. The keys are compared only for a direct
    /// exchange, and bindings between exchanges are not followed.
    pub(in crate::queues) fn contains(&self, queue: &Queue) -> bool {
        if self.routes.is_empty() {
            return false;
        }
        if self.routes.contains(&("", Some(queue.name.as_str()))) {
            return true;
        }

        let destination = Destination::Queue(queue.name.clone());
        let mut bindings = self.catalog.bindings_to(&queue.vhost, &destination);
        bindings.any(|binding| {
            let source = binding.source.as_str();
            if source.is_empty() || !self.exchanges.contains(source) {
                return false;
            }
            let exchange = self.catalog.exchange(&queue.vhost, source);
            let is_direct = exchange.is_some_and(|found| found.kind == exchange::Kind::Direct);
            !is_direct
                || self.routes.contains(&(source, None))
                || self
                    .routes
                    .contains(&(source, Some(binding.routing_key.as_str())))
        })
    }
}
