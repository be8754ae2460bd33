//! Routing: finds the queues that get a message, by following the catalog's exchanges.
//!
//! This runs for every message whose route is not cached. Each exchange's matcher compares the
//! message with that exchange's bindings; this module walks from one exchange to the next.
//!
//! A queue's *group* is its unique id. A *store* is the hidden queue in which a protocol keeps a
//! vhost's state, such as MQTT sessions. An *inbox* is the transient queue through which one node's
//! clean MQTT sessions get their messages. Both have *filters*: the topic patterns that their
//! sessions subscribe to.

use std::sync::Arc;

use rustc_hash::{FxHashMap, FxHashSet};
use warren_model::exchange::{Matcher, RoutingInput, Target};
use warren_model::message::marks::Scope;
use warren_proto::queue::DeduplicationKey;
use warren_proto::{GroupId, version};

use super::catalog::{Catalog, VhostContents};
use super::cluster_id::original_cluster_id;
use super::filters::TopicFilters;
use super::objects::{Exchange, Queue};

/// Why a message cannot be routed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unroutable {
    /// There is no exchange of that name.
    #[error("no exchange")]
    NoExchange,
    /// Routing the message exceeded the cost limit: see
    /// [`RoutingCost`](warren_model::exchange::RoutingCost).
    #[error("too many routing keys and patterns to compare")]
    TooMuchWork,
    /// The message has reached an exchange whose matcher is [`Matcher::Failed`].
    #[error("an exchange on its route has crashed on this node")]
    ExchangeFailed,
}

/// Routing searches its visited exchanges linearly while there are fewer than this, then uses a
/// hash set.
const LINEAR_SEARCH_EXCHANGES_MAX: usize = 16;

impl Catalog {
    /// The distinct queues that a message is routed to, sorted by group. All its routing keys are
    /// used: its own, CC and BCC.
    ///
    /// If a delayed exchange delays the message, its hidden queue ([`Queue::is_delay_queue`])
    /// replaces all its targets. A recent-history exchange's hidden queue
    /// ([`Queue::is_history_queue`]) gets the message in addition to the targets.
    ///
    /// Exchange-to-exchange bindings are followed, visiting each exchange once. If none of an
    /// exchange's bindings matches, its alternate exchange is used, provided that it exists.
    ///
    /// # Errors
    ///
    /// Fails if the vhost or the exchange does not exist, if routing exceeds its cost limit, or if
    /// an exchange on the route has crashed. A message that matches nothing is no error.
    pub fn route(
        &self,
        vhost: &str,
        exchange: &str,
        message: &RoutingInput<'_>,
    ) -> Result<Vec<Arc<Queue>>, Unroutable> {
        self.route_with_deduplication_keys(vhost, exchange, message, &mut Vec::new())
    }

    /// Routes a message as [`Catalog::route`] does, and also collects its de-duplication keys.
    ///
    /// Each queue that the message reaches through a de-duplicating exchange is added to `keys`,
    /// with the key for the first such exchange on its way. A queue that is reached in several ways
    /// may be added several times.
    ///
    /// # Errors
    ///
    /// Fails if the vhost or the exchange does not exist, if routing exceeds its cost limit, or if
    /// an exchange on the route has crashed.
    pub fn route_with_deduplication_keys(
        &self,
        vhost: &str,
        exchange: &str,
        message: &RoutingInput<'_>,
        keys: &mut Vec<(GroupId, DeduplicationKey)>,
    ) -> Result<Vec<Arc<Queue>>, Unroutable> {
        let contents = self.vhosts.get(vhost).ok_or(Unroutable::NoExchange)?;
        if exchange.is_empty() {
            return Ok(route_by_queue_name(contents, message));
        }
        let first = contents
            .exchanges
            .get(exchange)
            .ok_or(Unroutable::NoExchange)?;

        let mut groups = self.walk_exchanges(contents, first, message, keys)?;
        groups.sort_unstable();
        groups.dedup();

        let queues = groups
            .iter()
            .filter_map(|group| self.queues_by_group.get(group));
        Ok(queues.filter(|queue| !queue.is_ended()).cloned().collect())
    }

    /// Visits the exchanges that the message reaches from `first`, breadth first. Returns the
    /// groups of the queues that it reaches, with duplicates, and adds de-duplication keys to
    /// `keys`.
    fn walk_exchanges(
        &self,
        contents: &VhostContents,
        first: &Exchange,
        message: &RoutingInput<'_>,
        keys: &mut Vec<(GroupId, DeduplicationKey)>,
    ) -> Result<Vec<GroupId>, Unroutable> {
        let mut groups = Vec::new();
        let mut reached = ReachedExchanges::new(contents, first);
        // The de-duplication key that the message brings along to each exchange from an earlier
        // one, by the exchange's position in `reached`.
        let mut inherited_keys: FxHashMap<usize, DeduplicationKey> = FxHashMap::default();
        let mut targets = Vec::new();

        let mut position = 0;
        while let Some(&exchange) = reached.exchanges_in_order.get(position) {
            let key = match inherited_keys.get(&position) {
                Some(key) => Some(*key),
                None => self.deduplication_key(exchange, message),
            };
            let exchanges_before = reached.exchanges_in_order.len();
            let groups_before = groups.len();

            targets.clear();
            exchange.with_routes(|matcher| {
                self.find_targets(contents, exchange, matcher, message, &mut targets)
            })?;

            if let Some(history) = exchange.history_queue_group()
                && !message.is_excluded_from_history()
            {
                groups.push(history);
            }
            if targets.is_empty()
                && let Some(alternate) = &exchange.alternate_exchange
            {
                reached.add(alternate, message);
            }
            for target in &targets {
                match target {
                    Target::Queue(group) => groups.push(*group),
                    Target::Exchange(name) => reached.add(name, message),
                }
            }

            // Pass the de-duplication key on to the exchanges and queues that this exchange has
            // added.
            if let Some(key) = key {
                let new_positions = exchanges_before..reached.exchanges_in_order.len();
                inherited_keys.extend(new_positions.map(|position| (position, key)));
                keys.extend(groups[groups_before..].iter().map(|group| (*group, key)));
            }
            if message.cost.is_over_limit() {
                return Err(Unroutable::TooMuchWork);
            }
            position += 1;
        }
        Ok(groups)
    }

    /// The key by which `exchange` de-duplicates the message; `None` if the exchange does not
    /// de-duplicate, or the message has no such key.
    fn deduplication_key(
        &self,
        exchange: &Exchange,
        message: &RoutingInput<'_>,
    ) -> Option<DeduplicationKey> {
        let cache = exchange.deduplication_cache.as_ref()?;
        if self.format_version() < version::MESSAGE_GROUPS {
            return None;
        }
        let cluster_id = original_cluster_id(self.cluster_id());
        let scope = Scope::of_exchange(cluster_id, &exchange.vhost, &exchange.name);
        cache.key_from_headers(exchange.id, Some(scope), message.headers?)
    }

    /// Fills the empty `targets` with the queues and exchanges to which one exchange passes the
    /// message. `matcher` has that exchange's routes.
    fn find_targets(
        &self,
        contents: &VhostContents,
        exchange: &Exchange,
        matcher: &Matcher,
        message: &RoutingInput<'_>,
        targets: &mut Vec<Target>,
    ) -> Result<(), Unroutable> {
        if matches!(matcher, Matcher::Failed) {
            return Err(Unroutable::ExchangeFailed);
        }
        if let Some(group) = exchange.delay_queue_group()
            && message.delay_ms().is_some()
        {
            targets.push(Target::Queue(group));
            return Ok(());
        }

        matcher.append_matching_targets(message, targets);
        // A store has no bindings. It is a candidate if it has filters on this exchange.
        for (store, _) in self.stores_filtering_exchange(contents, &exchange.name) {
            targets.push(Target::Queue(store));
        }
        self.drop_unsubscribed_targets(message, targets);
        if matches!(matcher, Matcher::LocalRandom(_)) {
            self.retain_one_local_queue(message, targets);
        }
        Ok(())
    }

    /// The topic patterns by which the vhost's protocol stores subscribe to `exchange`, one set for
    /// each store. Stores have these filters in place of bindings.
    pub fn protocol_store_filters<'a>(
        &'a self,
        vhost: &str,
        exchange: &'a str,
    ) -> impl Iterator<Item = &'a TopicFilters> {
        self.vhosts
            .get(vhost)
            .into_iter()
            .flat_map(move |contents| self.stores_filtering_exchange(contents, exchange))
            .map(|(_, filters)| filters)
    }

    /// The groups of a vhost's stores that have filters on `exchange`, each with those filters.
    fn stores_filtering_exchange<'a>(
        &'a self,
        contents: &'a VhostContents,
        exchange: &'a str,
    ) -> impl Iterator<Item = (GroupId, &'a TopicFilters)> {
        contents
            .protocol_stores
            .values()
            .filter_map(|store| Some((*store, self.topic_filters.get(store)?)))
            .filter(move |(_, filters)| filters.exchange.as_deref() == Some(exchange))
    }

    /// Removes from `targets` the inboxes and stores in which nobody subscribes to the message.
    fn drop_unsubscribed_targets(&self, message: &RoutingInput<'_>, targets: &mut Vec<Target>) {
        if self.topic_filters.is_empty() {
            return;
        }

        // Many bindings may lead to one inbox, whose filters should be searched only once.
        targets.sort_unstable();
        targets.dedup();

        let matches =
            |filters: &TopicFilters| filters.matches(message.routing_keys[0], &message.cost);
        targets.retain(|target| match target {
            Target::Queue(group) => self.topic_filters.get(group).is_none_or(matches),
            Target::Exchange(_) => true,
        });
    }

    /// Reduces `targets` to one random queue among those that are local to the routing node, or to
    /// nothing if none is local.
    fn retain_one_local_queue(&self, message: &RoutingInput<'_>, targets: &mut Vec<Target>) {
        targets.retain(|target| match target {
            Target::Queue(group) => self
                .queues_by_group
                .get(group)
                .is_some_and(|queue| queue.is_local_to(message.routing_node)),
            Target::Exchange(_) => false,
        });

        if targets.len() > 1 {
            let chosen = message.random_number % targets.len() as u64;
            targets.swap(0, chosen as usize);
            targets.truncate(1);
        }
    }
}

/// Routes through the default exchange, for which each routing key is the name of a queue.
fn route_by_queue_name(contents: &VhostContents, message: &RoutingInput<'_>) -> Vec<Arc<Queue>> {
    message.cost.charge_steps(message.routing_keys.len());

    // Inboxes are left out. One would give the message to the subscribers of its first key,
    // bypassing the permissions on their exchange.
    let mut queues: Vec<_> = message
        .routing_keys
        .iter()
        .filter_map(|key| contents.queues.get(*key))
        .filter(|queue| !queue.is_inbox())
        .cloned()
        .collect();
    if queues.len() > 1 {
        queues.sort_unstable_by_key(|queue| queue.group);
        queues.dedup_by_key(|queue| queue.group);
    }
    queues
}

/// The exchanges that a message has reached so far, each once.
struct ReachedExchanges<'a> {
    contents: &'a VhostContents,
    exchanges_in_order: Vec<&'a Exchange>,
    /// The ids of the exchanges in `exchanges_in_order`. The set is only filled once there are
    /// [`LINEAR_SEARCH_EXCHANGES_MAX`].
    exchange_ids: FxHashSet<u64>,
}

impl<'a> ReachedExchanges<'a> {
    fn new(contents: &'a VhostContents, first: &'a Exchange) -> Self {
        Self {
            contents,
            exchanges_in_order: vec![first],
            exchange_ids: FxHashSet::default(),
        }
    }

    /// Appends the exchange `name`, unless it does not exist or the message has reached it before.
    fn add(&mut self, name: &str, message: &RoutingInput<'_>) {
        message.cost.charge_steps(1);
        let Some(exchange) = self.contents.exchanges.get(name) else {
            return;
        };

        if self.exchanges_in_order.len() == LINEAR_SEARCH_EXCHANGES_MAX {
            self.exchange_ids
                .extend(self.exchanges_in_order.iter().map(|other| other.id));
        }
        let is_new = if self.exchanges_in_order.len() < LINEAR_SEARCH_EXCHANGES_MAX {
            self.exchanges_in_order
                .iter()
                .all(|other| other.id != exchange.id)
        } else {
            self.exchange_ids.insert(exchange.id)
        };
        if is_new {
            self.exchanges_in_order.push(exchange);
        }
    }
}
