//! The local, read-only copy of the metadata, which lets a node answer reads without asking other
//! nodes.
//!
//! A [`Catalog`] is the machine's whole state at one log position. It consists of persistent maps
//! and is cheap to clone, so one is published after each apply. Readers get it through a [`View`].

use std::net::IpAddr;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwap;
use imbl::{OrdMap, OrdSet};
use rustc_hash::{FxHashMap, FxHashSet};
use warren_model::exchange::{Matcher, RoutingInput, Target};
use warren_model::name::{ExchangeName, QueueName, RoutingKey, UserName, VhostName};
use warren_model::types::{Table, Value};
use warren_proto::queue::DeduplicationKey;
use warren_proto::record::SessionId;
use warren_proto::{GroupId, NodeId, version};

use super::arguments::Kind;
use super::filters::Filters;
use super::layouts::{Layout, Load};
use super::lease::Lease;
use super::objects::{
    Binding, Destination, Exchange, Forgotten, Node, NodeIncarnation, Queue, Resource,
    RevokedTokens, User, Vhost,
};
use super::permission::{Permission, TopicPermissions};
use super::policy::{EffectivePolicies, Policy};
use super::refusal::Refusal;
use super::requests::Requests;
use super::{BridgeLease, Effect, Parameter, TrackedConnection};
use crate::auth::LoginAttempt;

/// Why a message cannot be routed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unroutable {
    /// There is no exchange of that name.
    #[error("no exchange")]
    NoExchange,
    /// Routing the message exceeded the cost limit: see [`Work`](warren_model::exchange::Work).
    #[error("too many routing keys and patterns to compare")]
    TooMuchWork,
    /// The message has reached an exchange whose matcher is [`Matcher::Failed`].
    #[error("an exchange on its route has crashed on this node")]
    ExchangeFailed,
}

/// Routing searches its visited exchanges linearly while there are fewer than this, then uses a
/// hash set.
const FEW_EXCHANGES: usize = 16;

/// A handle to the latest published [`Catalog`]. Clones see the same catalog; any thread may read
/// at any time.
#[derive(Clone, Default)]
pub struct View {
    catalog: Arc<ArcSwap<Catalog>>,
    lag: Arc<Lag>,
    lease: Arc<Lease>,
}

/// What this node knows about nodes that are slow to apply changes, itself included. It is not
/// replicated.
#[derive(Default)]
struct Lag {
    required: AtomicU64,
    reached: AtomicU64,
    /// The log index up to which clients no longer wait, because this node is too far behind.
    given_up: AtomicU64,
    peers: ArcSwap<Vec<NodeId>>,
}

impl View {
    /// A view of empty metadata.
    pub fn new() -> Self {
        Self::default()
    }

    /// Like [`View::new`], for a node of a cluster. `now_ms` is a monotonic clock that goes on
    /// while the process is frozen.
    pub fn with_clock(now_ms: fn() -> u64) -> Self {
        Self {
            lease: Arc::new(Lease::new(now_ms)),
            ..Self::default()
        }
    }

    /// The current catalog, for several reads that must be consistent.
    #[inline]
    pub fn catalog(&self) -> Arc<Catalog> {
        self.catalog.load_full()
    }

    /// Replaces the catalog. Only the code that runs the metadata machine calls this.
    pub fn publish(&self, catalog: Catalog) {
        self.catalog.store(Arc::new(catalog));
    }

    /// The log index that [`View::reached`] must reach before a request that arrives now may use
    /// the catalog. Other nodes have answered changes up to it without waiting for this one.
    #[inline]
    pub fn required(&self) -> u64 {
        self.lag.required.load(Ordering::Acquire)
    }

    /// The log index that the catalog has reached. Must be read before the catalog.
    #[inline]
    pub fn reached(&self) -> u64 {
        self.lag.reached.load(Ordering::Acquire)
    }

    /// Like [`View::reached`], for clients. Unlike a message that is confirmed already, they do not
    /// wait without end.
    #[inline]
    pub fn served(&self) -> u64 {
        self.reached()
            .max(self.lag.given_up.load(Ordering::Acquire))
    }

    /// Whether clients are served without changes that other nodes have answered. Must be read
    /// before the catalog.
    #[inline]
    pub fn has_given_up(&self) -> bool {
        self.lag.given_up.load(Ordering::Acquire) > self.reached()
    }

    #[inline]
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Lets clients go on without the changes that are required now.
    pub fn give_up(&self) {
        self.lag.given_up.store(self.required(), Ordering::Release);
    }

    /// Sets [`View::required`] and [`View::reached`].
    pub fn set_progress(&self, required: u64, reached: u64) {
        self.lag.reached.store(reached, Ordering::Release);
        self.lag.required.store(required, Ordering::Release);
    }

    /// The other nodes that were slow to apply this node's latest change, or have reported a sick
    /// disk since.
    pub fn lagging_peers(&self) -> Arc<Vec<NodeId>> {
        self.lag.peers.load_full()
    }

    pub fn set_lagging(&self, peer: NodeId, lags: bool) {
        let known = self.lagging_peers();
        if known.contains(&peer) != lags {
            let others = known.iter().copied().filter(|other| *other != peer);
            self.lag
                .peers
                .store(Arc::new(others.chain(lags.then_some(peer)).collect()));
        }
    }

    pub fn vhost_exists(&self, vhost: &str) -> bool {
        self.catalog.load().vhost(vhost).is_some()
    }

    pub fn vhost(&self, vhost: &str) -> Option<Arc<Vhost>> {
        self.catalog.load().vhost(vhost).cloned()
    }

    pub fn user(&self, name: &str) -> Option<Arc<User>> {
        self.catalog.load().user(name).cloned()
    }

    /// The permissions of `user` in `vhost`. With `None` the user may not even connect to it.
    pub fn permission(&self, user: &str, vhost: &str) -> Option<Arc<Permission>> {
        self.catalog.load().permission(user, vhost).cloned()
    }

    pub fn exchange(&self, vhost: &str, name: &str) -> Option<Arc<Exchange>> {
        self.catalog.load().exchange(vhost, name).cloned()
    }

    pub fn queue(&self, vhost: &str, name: &str) -> Option<Arc<Queue>> {
        self.catalog.load().queue(vhost, name).cloned()
    }

    pub fn queue_by_group(&self, group: GroupId) -> Option<Arc<Queue>> {
        self.catalog.load().queue_by_group(group).cloned()
    }

    /// Increases whenever a route may have changed. A cached route is valid as long as this version
    /// stays the same.
    #[inline]
    pub fn routing_version(&self) -> u64 {
        self.catalog.load().routing_version()
    }
}

/// The metadata at one log position. A clone shares everything.
#[derive(Clone, Default)]
pub struct Catalog {
    /// The cluster's id; empty until the cluster has been bootstrapped.
    pub(super) cluster_id: String,
    pub(super) token_key: String,
    /// The revoked console tokens of users from other backends, by bucket.
    pub(super) revoked_tokens: OrdMap<u8, Arc<RevokedTokens>>,
    pub(super) routing_version: u64,
    /// The agreed format version; 0 in an empty catalog.
    pub(super) version: u16,
    pub(super) requests: Requests,
    pub(super) nodes: OrdMap<NodeId, Arc<Node>>,
    /// Nodes that were removed for good; others may have joined under their names.
    pub(super) forgotten: OrdMap<NodeId, Arc<Forgotten>>,
    pub(super) users: OrdMap<UserName, Arc<User>>,
    pub(super) permissions: OrdMap<(UserName, VhostName), Arc<Permission>>,
    /// Topic permissions by user and vhost. Every entry has a permission for at least one exchange.
    pub(super) topics: OrdMap<(UserName, VhostName), Arc<TopicPermissions>>,
    /// The runtime parameters, by vhost, component and name; global parameters have neither vhost
    /// nor component.
    pub(super) parameters: OrdMap<(VhostName, String, String), Arc<Parameter>>,
    pub(super) bridge_leases: OrdMap<u64, BridgeLease>,
    pub(super) connections: OrdMap<SessionId, Arc<TrackedConnection>>,
    pub(super) vhosts: OrdMap<VhostName, VhostContents>,
    pub(super) groups: OrdMap<GroupId, Arc<Queue>>,
    /// How many of them are streams.
    pub(super) streams: usize,
    /// The filters of each inbox and store.
    pub(super) filters: OrdMap<GroupId, Filters>,
    /// Exclusive queues by owner.
    pub(super) exclusive: OrdSet<(SessionId, GroupId)>,
    /// Transient queues by the node incarnation that hosts them.
    pub(super) transient: OrdSet<(NodeIncarnation, GroupId)>,
    /// The number of replicas and preferred leaders on each node. Nodes with none have no entry.
    pub(super) load: OrdMap<NodeId, Load>,
    /// The replicated queues by their layout. No set is empty.
    pub(super) layouts: OrdMap<Layout, OrdSet<GroupId>>,
    /// The non-durable exchanges, by vhost and name.
    pub(super) transient_exchanges: OrdSet<(VhostName, ExchangeName)>,
}

/// What one vhost holds.
#[derive(Clone, Default)]
pub(super) struct VhostContents {
    pub(super) vhost: Arc<Vhost>,
    /// The vhost's policies, keyed by (is an operator policy, name).
    pub(super) policies: OrdMap<(bool, String), Arc<Policy>>,
    pub(super) exchanges: OrdMap<ExchangeName, Arc<Exchange>>,
    pub(super) queues: OrdMap<QueueName, Arc<Queue>>,
    /// Those of `queues` that are [inboxes](Queue::is_inbox).
    pub(super) inboxes: OrdSet<QueueName>,
    /// The groups of the protocols' stores that clients have needed.
    pub(super) stores: OrdMap<QueueName, GroupId>,
    /// The groups of the [ended](Queue::is_ended) queues.
    pub(super) ended: OrdSet<GroupId>,
    pub(super) bindings: OrdMap<BindingKey, Arc<Binding>>,
    /// The vhost's bindings, indexed by destination.
    pub(super) incoming: OrdMap<(Destination, BindingKey), Arc<Binding>>,
    /// The estimated memory of the vhost's queues, exchanges and bindings, see `memory.rs`.
    pub(super) memory: usize,
}

/// The identity of a binding. Sorts by source first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BindingKey {
    source: ExchangeName,
    /// The binding's destination. `None` sorts first, and so starts a range scan over one source's
    /// bindings.
    destination: Option<Destination>,
    routing_key: RoutingKey,
    /// The arguments' encoded fields in the order of their names.
    arguments: Vec<u8>,
}

impl BindingKey {
    pub(super) fn new(
        source: &ExchangeName,
        destination: &Destination,
        routing_key: &RoutingKey,
        arguments: &Table,
    ) -> Self {
        let arguments = if arguments.is_empty() {
            Vec::new()
        } else {
            canonical(arguments)
        };
        Self {
            source: source.clone(),
            destination: Some(destination.clone()),
            routing_key: routing_key.clone(),
            arguments,
        }
    }

    pub(super) fn of(binding: &Binding) -> Self {
        Self::new(
            &binding.source,
            &binding.destination,
            &binding.routing_key,
            &binding.arguments.unpack(),
        )
    }

    fn first(source: ExchangeName) -> Self {
        Self {
            source,
            destination: None,
            routing_key: RoutingKey::default(),
            arguments: Vec::new(),
        }
    }
}

/// Encodes a table with its fields sorted by name, so that equal tables give the same bytes.
fn canonical(table: &Table) -> Vec<u8> {
    fn sorted(table: &Table) -> Table {
        let mut fields: Vec<_> = table
            .iter()
            .map(|(name, value)| (name.clone(), sorted_value(value)))
            .collect();
        fields.sort_by(|one, other| one.0.cmp(&other.0));
        Table(fields)
    }
    fn sorted_value(value: &Value) -> Value {
        if let Value::Table(table) = value {
            return Value::Table(sorted(table));
        }
        if let Value::Array(values) = value {
            return Value::Array(values.iter().map(sorted_value).collect());
        }
        value.clone()
    }
    sorted(table).to_bytes().to_vec()
}

impl VhostContents {
    /// The number of [listed](Queue::is_listed) queues.
    pub(super) fn queue_count(&self) -> usize {
        self.queues.len() - self.inboxes.len()
    }

    pub(super) fn policies_of_queue(&self, kind: Kind, name: &str) -> EffectivePolicies {
        EffectivePolicies::for_queue(self.policies.values(), kind, name)
    }

    pub(super) fn policies_of_exchange(&self, name: &str) -> EffectivePolicies {
        EffectivePolicies::for_exchange(self.policies.values(), name)
    }

    /// The bindings with this source.
    pub(super) fn outgoing<'a>(
        &'a self,
        source: &ExchangeName,
    ) -> impl Iterator<Item = &'a Arc<Binding>> + use<'a> {
        let first = BindingKey::first(source.clone());
        let source = source.clone();
        self.bindings
            .range(first..)
            .map(|(_, binding)| binding)
            .take_while(move |binding| binding.source == source)
    }

    /// The bindings with this destination.
    pub(super) fn incoming<'a>(
        &'a self,
        destination: &Destination,
    ) -> impl Iterator<Item = &'a Arc<Binding>> + use<'a> {
        let first = (
            destination.clone(),
            BindingKey::first(ExchangeName::default()),
        );
        let destination = destination.clone();
        self.incoming
            .range((Bound::Included(first), Bound::Unbounded))
            .map(|(_, binding)| binding)
            .take_while(move |binding| binding.destination == destination)
    }
}

impl Catalog {
    /// Appends the effects that lead from `old` to this catalog. Used after a snapshot install and,
    /// with an empty `old`, at startup.
    ///
    /// Every exchange is deleted, declared and bound again, because a restored catalog's exchanges
    /// have no routes yet.
    pub fn changes_since(&self, old: &Self, out: &mut Vec<Effect>) {
        super::snapshot::difference(old, self, out);
    }

    /// Whether the cluster has been bootstrapped.
    pub fn is_bootstrapped(&self) -> bool {
        !self.cluster_id.is_empty()
    }

    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// The secret key that signs the console's tokens; empty until the cluster has been
    /// bootstrapped.
    pub fn token_key(&self) -> &str {
        &self.token_key
    }

    /// See [`super::Change::RevokeExternalToken`].
    pub fn revoked_tokens(&self, bucket: u8) -> Arc<RevokedTokens> {
        self.revoked_tokens
            .get(&bucket)
            .cloned()
            .unwrap_or_default()
    }

    #[inline]
    pub fn routing_version(&self) -> u64 {
        self.routing_version
    }

    /// The format version that the cluster uses.
    pub fn version(&self) -> u16 {
        self.version.max(version::FIRST)
    }

    /// The names of the nodes that do not support a format version, or that are down and may return
    /// with an older build.
    pub fn nodes_behind(&self, version: u16) -> Vec<&str> {
        let behind = self
            .nodes
            .values()
            .filter(|node| !node.live || node.version < version);
        behind.map(|node| node.name.as_str()).collect()
    }

    pub fn vhost(&self, name: &str) -> Option<&Arc<Vhost>> {
        self.vhosts.get(name).map(|space| &space.vhost)
    }

    /// Prepares the password check for a client at `peer` that logs in as `user`.
    pub fn login_attempt(&self, peer: IpAddr, user: &str, password: &[u8]) -> LoginAttempt {
        let known = self.user(user);
        LoginAttempt {
            peer,
            user: user.to_owned(),
            hash: known.and_then(|known| known.hash_for(password)).cloned(),
            password: password.to_vec(),
        }
    }

    pub fn user(&self, name: &str) -> Option<&Arc<User>> {
        self.users.get(name)
    }

    pub fn permission(&self, user: &str, vhost: &str) -> Option<&Arc<Permission>> {
        self.permissions
            .get(&(UserName::from(user), VhostName::from(vhost)))
    }

    /// The topic permissions of `user` in `vhost`; `None` means no restrictions.
    pub fn topic_permissions(&self, user: &str, vhost: &str) -> Option<&Arc<TopicPermissions>> {
        if self.topics.is_empty() {
            return None;
        }
        self.topics
            .get(&(UserName::from(user), VhostName::from(vhost)))
    }

    pub fn exchange(&self, vhost: &str, name: &str) -> Option<&Arc<Exchange>> {
        self.vhosts.get(vhost)?.exchanges.get(name)
    }

    pub fn queue(&self, vhost: &str, name: &str) -> Option<&Arc<Queue>> {
        self.vhosts.get(vhost)?.queues.get(name)
    }

    pub fn queue_by_group(&self, group: GroupId) -> Option<&Arc<Queue>> {
        self.groups.get(&group)
    }

    /// The greatest id of a group, or 0. Queues that are declared later get greater ids.
    pub fn last_group(&self) -> GroupId {
        self.groups.keys().next_back().copied().unwrap_or(0)
    }

    /// Whether a queue has this group, and was not deleted.
    pub fn has_queue(&self, group: GroupId) -> bool {
        self.groups
            .get(&group)
            .is_some_and(|queue| !queue.is_ended())
    }

    /// The deleted queues of a vhost that may still hold dead letters, oldest first.
    pub fn ended_queues(&self, vhost: &str) -> impl Iterator<Item = &Arc<Queue>> {
        self.vhosts
            .get(vhost)
            .into_iter()
            .flat_map(|space| &space.ended)
            .filter_map(|group| self.groups.get(group))
    }

    /// A protocol's store, once a client has needed it.
    pub fn store(&self, vhost: &str, name: &str) -> Option<&Arc<Queue>> {
        self.groups.get(self.vhosts.get(vhost)?.stores.get(name)?)
    }

    pub fn stores(&self, vhost: &str) -> impl Iterator<Item = &Arc<Queue>> {
        let stores = self
            .vhosts
            .get(vhost)
            .into_iter()
            .flat_map(|space| space.stores.values());
        stores.filter_map(|group| self.groups.get(group))
    }

    /// Returns the queue, or a not-found refusal (404) for the client.
    pub fn expect_queue(&self, vhost: &str, name: &str) -> Result<&Arc<Queue>, Refusal> {
        self.queue(vhost, name)
            .ok_or_else(|| Refusal::NoQueue(Resource::queue(vhost, name)))
    }

    /// Returns the exchange, or a not-found refusal (404) for the client.
    pub fn expect_exchange(&self, vhost: &str, name: &str) -> Result<&Arc<Exchange>, Refusal> {
        self.exchange(vhost, name)
            .ok_or_else(|| Refusal::NoExchange(Resource::exchange(vhost, name)))
    }

    /// The distinct queues that a message is routed to, using all its routing keys (its own, CC and
    /// BCC).
    ///
    /// If a delayed exchange delays the message, its hidden queue ([`Queue::is_delay`]) replaces
    /// all its targets. A recent-history exchange's hidden queue ([`Queue::is_history`]) gets the
    /// message in addition to the targets.
    ///
    /// Exchange-to-exchange bindings are followed, visiting each exchange once. If none of an
    /// exchange's bindings matches, its alternate exchange is used, provided that it exists. The
    /// queues are sorted by group.
    pub fn route(
        &self,
        vhost: &str,
        exchange: &str,
        arrival: &RoutingInput<'_>,
    ) -> Result<Vec<Arc<Queue>>, Unroutable> {
        self.route_with_keys(vhost, exchange, arrival, &mut Vec::new())
    }

    /// Like [`Catalog::route`]. Also adds to `keys` the queues that the message reaches through a
    /// de-duplicating exchange, each with the key for the first such exchange on its way. A queue
    /// that is reached in several ways may be added several times.
    pub fn route_with_keys<'a>(
        &'a self,
        vhost: &str,
        exchange: &str,
        arrival: &RoutingInput<'_>,
        keys: &mut Vec<(GroupId, DeduplicationKey)>,
    ) -> Result<Vec<Arc<Queue>>, Unroutable> {
        let space = self.vhosts.get(vhost).ok_or(Unroutable::NoExchange)?;
        if exchange.is_empty() {
            arrival.work.take(arrival.routing_keys.len());
            let named = arrival
                .routing_keys
                .iter()
                .filter_map(|key| space.queues.get(*key));
            // An inbox would give the message to the subscribers of its first key, past their
            // exchange's permissions.
            let mut queues: Vec<_> = named.filter(|queue| !queue.is_inbox()).cloned().collect();
            if queues.len() > 1 {
                queues.sort_unstable_by_key(|queue| queue.group);
                queues.dedup_by_key(|queue| queue.group);
            }
            return Ok(queues);
        }
        let first = space
            .exchanges
            .get(exchange)
            .ok_or(Unroutable::NoExchange)?;
        let mut groups: Vec<GroupId> = Vec::new();
        let mut found: Vec<Target> = Vec::new();
        let mut visited: Vec<&Arc<Exchange>> = vec![first];
        let mut many: FxHashSet<u64> = FxHashSet::default();
        let mut follow = |name: &str, visited: &mut Vec<&'a Arc<Exchange>>| {
            arrival.work.take(1);
            let Some(exchange) = space.exchanges.get(name) else {
                return;
            };
            if visited.len() == FEW_EXCHANGES {
                many.extend(visited.iter().map(|seen| seen.id));
            }
            let is_known = match visited.len() < FEW_EXCHANGES {
                true => visited.iter().any(|seen| seen.id == exchange.id),
                false => !many.insert(exchange.id),
            };
            if !is_known {
                visited.push(exchange);
            }
        };
        let mut next = 0;
        // The keys with which the message reaches exchanges, by their positions in `visited`.
        let mut passed: FxHashMap<usize, DeduplicationKey> = FxHashMap::default();
        while let Some(exchange) = visited.get(next).copied() {
            let cache = exchange
                .key_cache
                .as_ref()
                .filter(|_| self.version() >= version::MESSAGE_GROUPS);
            let key = passed
                .get(&next)
                .copied()
                .or_else(|| cache?.key(exchange.id, arrival.headers?));
            let known_exchanges = visited.len();
            let known_groups = groups.len();
            next += 1;
            found.clear();
            exchange.with_routes(|matcher| {
                if matches!(matcher, Matcher::Failed) {
                    return Err(Unroutable::ExchangeFailed);
                }
                match exchange.delay_group() {
                    Some(group) if arrival.delay_ms().is_some() => found.push(Target::Queue(group)),
                    _ => {
                        matcher.matches(arrival, &mut found);
                        found.extend(
                            self.filters_on(space, &exchange.name)
                                .map(|(store, _)| Target::Queue(store)),
                        );
                        self.narrow_to_filters(arrival, &mut found);
                        if matches!(matcher, Matcher::LocalRandom(_)) {
                            self.choose_local(arrival, &mut found);
                        }
                    }
                }
                Ok(())
            })?;
            groups.extend(
                exchange
                    .history_group()
                    .filter(|_| !arrival.is_not_stored()),
            );
            if found.is_empty()
                && let Some(alternate) = &exchange.alternate
            {
                follow(alternate, &mut visited);
            }
            for target in &found {
                match target {
                    Target::Queue(group) => groups.push(*group),
                    Target::Exchange(name) => follow(name, &mut visited),
                }
            }
            if let Some(key) = key {
                passed.extend((known_exchanges..visited.len()).map(|at| (at, key)));
                keys.extend(groups[known_groups..].iter().map(|group| (*group, key)));
            }
            if arrival.work.is_too_much() {
                return Err(Unroutable::TooMuchWork);
            }
        }
        groups.sort_unstable();
        groups.dedup();
        Ok(groups
            .iter()
            .filter_map(|group| self.groups.get(group))
            .filter(|queue| !queue.is_ended())
            .cloned()
            .collect())
    }

    pub fn filters(&self, group: GroupId) -> Option<&Filters> {
        self.filters.get(&group)
    }

    /// The filters that the protocols' stores have on an exchange, in place of bindings.
    pub fn stored_filters<'a>(
        &'a self,
        vhost: &str,
        exchange: &'a str,
    ) -> impl Iterator<Item = &'a Filters> {
        let space = self.vhosts.get(vhost).into_iter();
        space
            .flat_map(move |space| self.filters_on(space, exchange))
            .map(|(_, filters)| filters)
    }

    fn filters_on<'a>(
        &'a self,
        space: &'a VhostContents,
        exchange: &'a str,
    ) -> impl Iterator<Item = (GroupId, &'a Filters)> {
        let all = space
            .stores
            .values()
            .filter_map(|store| Some((*store, self.filters.get(store)?)));
        all.filter(move |(_, filters)| filters.exchange.as_deref() == Some(exchange))
    }

    /// Removes the inboxes and stores in which nobody subscribes to the message.
    fn narrow_to_filters(&self, arrival: &RoutingInput<'_>, targets: &mut Vec<Target>) {
        if self.filters.is_empty() {
            return;
        }
        // Many bindings may lead to one inbox, whose filters are searched once.
        targets.sort_unstable();
        targets.dedup();
        let matches = |filters: &Filters| filters.matches(arrival.routing_keys[0], &arrival.work);
        targets.retain(|target| match target {
            Target::Queue(group) => self.filters.get(group).is_none_or(matches),
            Target::Exchange(_) => true,
        });
    }

    /// Keeps one random queue among those that are local to the routing node, if there are any.
    fn choose_local(&self, arrival: &RoutingInput<'_>, targets: &mut Vec<Target>) {
        let is_local = |target: &Target| match target {
            Target::Queue(group) => self
                .groups
                .get(group)
                .is_some_and(|queue| queue.is_local(arrival.node)),
            Target::Exchange(_) => false,
        };
        targets.retain(is_local);
        if targets.len() > 1 {
            let chosen = arrival.draw % targets.len() as u64;
            *targets = targets.drain(..).skip(chosen as usize).take(1).collect();
        }
    }

    pub fn vhosts(&self) -> impl Iterator<Item = &Arc<Vhost>> {
        self.vhosts.values().map(|space| &space.vhost)
    }

    pub fn users(&self) -> impl ExactSizeIterator<Item = &Arc<User>> {
        self.users.values()
    }

    /// All permissions, sorted by user and then by vhost.
    pub fn permissions(&self) -> impl Iterator<Item = (&UserName, &VhostName, &Arc<Permission>)> {
        self.permissions
            .iter()
            .map(|((user, vhost), permission)| (user, vhost, permission))
    }

    /// All topic permissions, sorted by user and then by vhost.
    pub fn all_topic_permissions(
        &self,
    ) -> impl Iterator<Item = (&UserName, &VhostName, &Arc<TopicPermissions>)> {
        self.topics
            .iter()
            .map(|((user, vhost), permissions)| (user, vhost, permissions))
    }

    /// The value of a global runtime parameter.
    pub fn global_parameter(&self, name: &str) -> Option<serde_json::Value> {
        serde_json::from_str(&self.parameter("", "", name)?.value).ok()
    }

    pub fn parameter(&self, vhost: &str, component: &str, name: &str) -> Option<&Arc<Parameter>> {
        self.parameters
            .get(&(vhost.into(), component.into(), name.into()))
    }

    /// A vhost's runtime parameters of one component, sorted by name.
    pub fn parameters_of<'a>(
        &'a self,
        vhost: &'a str,
        component: &'a str,
    ) -> impl Iterator<Item = &'a Arc<Parameter>> {
        let first = (VhostName::from(vhost), component.to_owned(), String::new());
        let all = self
            .parameters
            .range(first..)
            .map(|(_, parameter)| parameter);
        all.take_while(move |parameter| {
            *parameter.vhost == *vhost && parameter.component == component
        })
    }

    /// The cluster name, if an operator has set one.
    pub fn cluster_name(&self) -> Option<String> {
        let name = self.global_parameter("cluster_name")?;
        name.as_str().map(str::to_owned)
    }

    /// All runtime parameters, sorted by vhost, component and name. Global ones have an empty vhost
    /// and component.
    pub fn parameters(&self) -> impl Iterator<Item = (&VhostName, &str, &str, &str)> {
        self.parameters
            .iter()
            .map(|((vhost, component, name), set)| {
                (vhost, component.as_str(), name.as_str(), set.value.as_str())
            })
    }

    /// A vhost's user policies or operator policies, sorted by name.
    pub fn policies(&self, vhost: &str, operator: bool) -> impl Iterator<Item = &Arc<Policy>> {
        let space = self.vhosts.get(vhost).into_iter();
        space
            .flat_map(|space| space.policies.values())
            .filter(move |policy| policy.set.operator == operator)
    }

    /// The policies that apply to a queue with this type and name, whether or not the queue exists.
    pub fn policies_of_queue(&self, vhost: &str, kind: Kind, name: &str) -> EffectivePolicies {
        let space = self.vhosts.get(vhost);
        space.map_or_else(EffectivePolicies::default, |space| {
            space.policies_of_queue(kind, name)
        })
    }

    /// Nodes that were removed for good; others may have joined under their names.
    pub fn forgotten(&self) -> impl Iterator<Item = (NodeId, &Arc<Forgotten>)> {
        self.forgotten
            .iter()
            .map(|(id, forgotten)| (*id, forgotten))
    }

    /// Whether the node with that data directory was removed for good.
    pub fn is_forgotten(&self, node: NodeId, data_dir_id: u64) -> bool {
        let forgotten = self.forgotten.get(&node);
        forgotten.is_some_and(|forgotten| data_dir_id <= forgotten.until)
    }

    /// Whether the node was forgotten and has not rejoined.
    pub fn is_gone(&self, node: NodeId) -> bool {
        self.forgotten.contains_key(&node) && !self.nodes.contains_key(&node)
    }

    /// Whether a joining node is already a member, for example one that lost its disk.
    pub fn is_rejoining(&self, node: NodeId, name: &str, data_dir_id: u64) -> bool {
        let known = self.nodes.get(&node).filter(|known| known.name == name);
        let was_here =
            |known: &Arc<Node>| known.data_dir_id == data_dir_id || known.process.incarnation > 0;
        known.is_some_and(was_here) && !self.is_forgotten(node, data_dir_id)
    }

    pub fn node(&self, node: NodeId) -> Option<&Arc<Node>> {
        self.nodes.get(&node)
    }

    /// The id of the latest command that added or removed a node; 0: there was none.
    pub fn membership_epoch(&self) -> u64 {
        let joined = self.nodes.values().map(|node| node.joined);
        let forgotten = self.forgotten.values().map(|forgotten| forgotten.at);
        joined.chain(forgotten).max().unwrap_or(0)
    }

    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, &Arc<Node>)> {
        self.nodes.iter().map(|(id, node)| (*id, node))
    }

    /// All exchanges of a vhost, sorted by name, including the default exchange. Empty if the vhost
    /// does not exist.
    pub fn exchanges(&self, vhost: &str) -> impl Iterator<Item = &Arc<Exchange>> {
        self.vhosts
            .get(vhost)
            .into_iter()
            .flat_map(|space| space.exchanges.values())
    }

    /// The [listed](Queue::is_listed) queues of a vhost, sorted by name.
    pub fn queues(&self, vhost: &str) -> impl Iterator<Item = &Arc<Queue>> {
        self.vhosts
            .get(vhost)
            .into_iter()
            .flat_map(|space| space.queues.values())
            .filter(|queue| queue.is_listed())
    }

    /// The number of listed queues in a vhost, in constant time.
    pub fn queue_count(&self, vhost: &str) -> usize {
        self.vhosts.get(vhost).map_or(0, VhostContents::queue_count)
    }

    /// The number of exchanges in a vhost, in constant time.
    pub fn exchange_count(&self, vhost: &str) -> usize {
        self.vhosts
            .get(vhost)
            .map_or(0, |space| space.exchanges.len())
    }

    /// All queues of the cluster, sorted by group id.
    pub fn all_queues(&self) -> impl Iterator<Item = &Arc<Queue>> {
        self.groups.values()
    }

    /// All bindings of a vhost, sorted by source. Excludes the default exchange's implicit binding
    /// to every queue.
    pub fn bindings(&self, vhost: &str) -> impl Iterator<Item = &Arc<Binding>> {
        self.vhosts
            .get(vhost)
            .into_iter()
            .flat_map(|space| space.bindings.values())
    }

    /// The bindings whose source is this exchange.
    pub fn bindings_from(&self, vhost: &str, source: &str) -> impl Iterator<Item = &Arc<Binding>> {
        let source = ExchangeName::from(source);
        self.vhosts
            .get(vhost)
            .into_iter()
            .flat_map(move |space| space.outgoing(&source))
    }

    /// The bindings from this exchange to other exchanges. Its bindings to queues, which sort
    /// first, are not visited.
    pub fn exchange_bindings_from(
        &self,
        vhost: &str,
        source: &str,
    ) -> impl Iterator<Item = &Arc<Binding>> {
        let first = BindingKey {
            destination: Some(Destination::Exchange(ExchangeName::default())),
            ..BindingKey::first(ExchangeName::from(source))
        };
        self.vhosts
            .get(vhost)
            .into_iter()
            .flat_map(move |space| space.bindings.range(first.clone()..))
            .map(|(_, binding)| binding)
            .take_while(move |binding| binding.source.as_str() == source)
    }

    /// The bindings whose destination is this queue or exchange.
    pub fn bindings_to(
        &self,
        vhost: &str,
        destination: &Destination,
    ) -> impl Iterator<Item = &Arc<Binding>> {
        self.vhosts
            .get(vhost)
            .into_iter()
            .flat_map(move |space| space.incoming(destination))
    }

    /// The sessions of this incarnation that own exclusive queues, each once, in order. An inbox
    /// has no session.
    pub fn exclusive_owners(
        &self,
        node_incarnation: NodeIncarnation,
    ) -> impl Iterator<Item = SessionId> {
        let first = SessionId {
            node: node_incarnation.node,
            incarnation: node_incarnation.incarnation,
            id: 1,
        };
        let mut last = None;
        self.exclusive
            .range((first, 0)..)
            .map(|(owner, _)| *owner)
            .take_while(move |owner| {
                (owner.node, owner.incarnation)
                    == (node_incarnation.node, node_incarnation.incarnation)
            })
            .filter(move |owner| last.replace(*owner) != Some(*owner))
    }

    /// The exclusive queues of a session.
    pub fn exclusive_queues(&self, session: SessionId) -> impl Iterator<Item = &Arc<Queue>> {
        let first = (session, GroupId::MIN);
        let groups = self
            .exclusive
            .range(first..)
            .take_while(move |(owner, _)| *owner == session);
        groups.filter_map(|(_, group)| self.groups.get(group))
    }
}
