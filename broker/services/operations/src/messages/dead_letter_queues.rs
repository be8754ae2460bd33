//! Finds the queues that dead letters go to, from the settings of the queues and the bindings.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Effect, Failure, Handlers, Operation, Row, Scope};
use warren_directory::statistics::SampleRanges;
use warren_machines::metadata::{Catalog, Destination, Queue};
use warren_model::exchange::{RoutingCost, RoutingInput};
use warren_model::name::QueueName;
use warren_proto::NodeId;

use crate::{Broker, statistics};

/// How many source queues are named for a dead-letter queue.
const SOURCES_MAX: usize = 4;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListDeadLetterQueues>(broker);
}

/// Lists the queues that dead letters go to.
#[derive(Deserialize, JsonSchema)]
pub struct ListDeadLetterQueues {}

/// A queue to which other queues send their dead letters.
#[derive(Serialize, JsonSchema)]
pub struct DeadLetterQueueRow {
    pub vhost: String,
    pub name: String,
    /// The number of messages in the queue; null if no replica reports it.
    pub messages: Option<u64>,
    /// The first few queues, by name, whose dead letters come here.
    pub sources: Vec<String>,
    /// The number of queues whose dead letters come here.
    pub source_count: usize,
}

impl Row for DeadLetterQueueRow {
    fn name(&self) -> &str {
        &self.name
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }
}

impl Operation for ListDeadLetterQueues {
    const NAME: &str = "list_dead_letter_queues";
    const ACCESS: Access = Access::Management;
    type Reply = Vec<DeadLetterQueueRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::VisibleVhosts
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Self::Reply, Failure> {
        let catalog = broker.catalog();
        let mut targets = Vec::new();
        for vhost in catalog.vhosts() {
            if !caller.may_see_vhost(&vhost.name, &catalog) {
                continue;
            }
            for (name, sources) in sources_by_target(&catalog, &vhost.name).await {
                if let Some(queue) = catalog.queue(&vhost.name, &name) {
                    targets.push((queue, sources));
                }
            }
        }
        if targets.is_empty() {
            return Ok(Vec::new());
        }

        let queues: Vec<&Arc<Queue>> = targets.iter().map(|(queue, _)| *queue).collect();
        let reported = statistics::leaders_of(broker, SampleRanges::default(), &queues).await;
        let mut rows = Vec::with_capacity(targets.len());
        for (queue, sources) in targets {
            let metrics = reported.get(&queue.group);
            rows.push(DeadLetterQueueRow {
                vhost: queue.vhost.to_string(),
                name: queue.name.to_string(),
                messages: metrics.map(|(_, metrics)| metrics.lengths.now.messages),
                sources: sources.names.into_iter().map(str::to_owned).collect(),
                source_count: sources.count,
            });
        }
        Ok(rows)
    }
}

/// The queues that send their dead letters to the same place.
#[derive(Default)]
struct Sources<'a> {
    count: usize,
    /// The first [`SOURCES_MAX`] names in sorted order.
    names: Vec<&'a str>,
}

impl<'a> Sources<'a> {
    /// Adds `count` source queues. `names` holds those of their names that sort first.
    fn add(&mut self, count: usize, names: &[&'a str]) {
        self.count += count;
        self.names.extend_from_slice(names);
        self.names.sort_unstable();
        self.names.truncate(SOURCES_MAX);
    }
}

/// Where a queue publishes its dead letters.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DeadLetterRoute<'a> {
    exchange: &'a str,
    /// `None` if the messages keep their own routing keys.
    routing_key: Option<&'a str>,
}

/// The dead-letter queues of a virtual host, each with its source queues.
async fn sources_by_target<'a>(
    catalog: &'a Catalog,
    vhost: &'a str,
) -> BTreeMap<QueueName, Sources<'a>> {
    // Many queues share a route, which is then followed only once.
    let mut by_route: BTreeMap<DeadLetterRoute<'_>, Sources<'_>> = BTreeMap::new();
    for queue in catalog.queues(vhost) {
        let Some(exchange) = queue.settings.dead_letter_exchange.as_deref() else {
            continue;
        };
        let route = DeadLetterRoute {
            exchange,
            routing_key: queue.settings.dead_letter_routing_key.as_deref(),
        };
        let sources = by_route.entry(route).or_default();
        sources.add(1, &[queue.name.as_str()]);
    }

    let mut by_target: BTreeMap<QueueName, Sources<'_>> = BTreeMap::new();
    for (route, sources) in by_route {
        let targets = match route.routing_key {
            Some(key) => routed_queues(catalog, vhost, route.exchange, key),
            None => bound_queues(catalog, vhost, route.exchange),
        };
        for target in targets {
            let all = by_target.entry(target).or_default();
            all.add(sources.count, &sources.names);
        }
        tokio::task::yield_now().await;
    }
    by_target
}

/// The queues to which `exchange` routes a message with this routing key.
fn routed_queues(catalog: &Catalog, vhost: &str, exchange: &str, key: &str) -> BTreeSet<QueueName> {
    let message = RoutingInput {
        routing_keys: &[key],
        headers: None,
        properties: &Bytes::new(),
        random_number: 0,
        cost: RoutingCost::default(),
        routing_node: NodeId::NONE,
    };
    let routed = catalog.route(vhost, exchange, &message).unwrap_or_default();
    let listed = routed.iter().filter(|queue| queue.is_listed());
    listed.map(|queue| queue.name.clone()).collect()
}

/// The queues that are bound to `exchange`, with any routing key.
fn bound_queues(catalog: &Catalog, vhost: &str, exchange: &str) -> BTreeSet<QueueName> {
    let mut names = BTreeSet::new();
    for binding in catalog.bindings_from(vhost, exchange) {
        if let Destination::Queue(name) = &binding.destination
            && let Some(queue) = catalog.queue(vhost, name)
            && queue.is_listed()
        {
            names.insert(name.clone());
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_sources_are_counted_but_few_are_kept() {
        let mut sources = Sources::default();
        sources.add(1_000, &["b", "d", "e", "f"]);
        sources.add(2, &["a", "c"]);
        assert_eq!(sources.count, 1_002);
        assert_eq!(sources.names, ["a", "b", "c", "d"]);
    }
}
