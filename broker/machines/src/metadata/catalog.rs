//! The catalog: the metadata at one log position, with its indexes and lookups.
//!
//! A [`Catalog`] is the machine's whole state. It consists of persistent maps and is cheap to
//! clone, so one is published after each apply. Only `edit.rs` and the modules above it change it.
//!
//! A queue's *group* is its unique id, which is also that of its Raft group if it is replicated. A
//! *command id* is derived from a command's position in the log, so later commands have greater
//! ids. An *incarnation* is one lifetime of a node's process.
//!
//! Clients cannot see *hidden* queues. These are the queues in which exchanges keep messages;
//! *stores*, in which a protocol keeps a vhost's state, such as MQTT sessions; and *ended* queues,
//! which were deleted but may still have dead-lettered messages to forward. An *inbox* is the
//! transient queue through which one node's clean MQTT sessions get their messages.
//!
//! A *bridge* is a shovel or a federation link. A *migration* moves a vhost in from another broker.

use std::net::IpAddr;
use std::ops::Bound;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use warren_model::name::{ExchangeName, QueueName, RoutingKey, UserName, VhostName};
use warren_model::types::{Table, Value};
use warren_proto::record::SessionId;
use warren_proto::{GroupId, NodeId, version};

use super::arguments::Kind;
use super::bridge_leases::BridgeLease;
use super::filters::TopicFilters;
use super::layouts::{Layout, NodeLoad};
use super::migration::{Migration, Stage};
use super::objects::{
    Binding, Destination, Exchange, INBOX_OWNER_SESSION_NUMBER, Node, NodeIncarnation, Queue,
    RemovedNode, RevokedTokens, TrackedConnection, User, Vhost,
};
use super::parameter::{Parameter, ParameterKey};
use super::permission::{Permission, TopicPermissions};
use super::policy::{EffectivePolicies, Policy, PolicyKey};
use super::refusal::Refusal;
use super::requests::RequestHistory;
use super::resource::Resource;
use crate::auth::LoginAttempt;

/// The metadata at one log position. Cloning is cheap, because a clone shares all maps.
#[derive(Clone, Default)]
pub struct Catalog {
    /// The cluster's id; empty until the cluster has been bootstrapped.
    pub(super) cluster_id: String,
    /// The secret key that signs the web console's sign-in tokens.
    pub(super) token_signing_key: String,
    /// The revoked web console tokens of users from external authentication backends. The key is
    /// the bucket to which the user's name hashes.
    pub(super) revoked_external_tokens: OrdMap<u8, Arc<RevokedTokens>>,
    /// The id of the latest command that may have changed a route.
    pub(super) routing_version: u64,
    /// The format version that the cluster uses; 0 in an empty catalog.
    pub(super) format_version: u16,
    /// Which requests of each node were applied, so that a retried request is not performed twice.
    pub(super) applied_requests: RequestHistory,
    pub(super) nodes: OrdMap<NodeId, Arc<Node>>,
    /// The nodes that were permanently removed from the cluster. New nodes may have joined under
    /// their names.
    pub(super) removed_nodes: OrdMap<NodeId, Arc<RemovedNode>>,
    pub(super) users: OrdMap<UserName, Arc<User>>,
    pub(super) permissions: OrdMap<(UserName, VhostName), Arc<Permission>>,
    /// Topic permissions by user and vhost. Every entry has a permission for at least one exchange.
    pub(super) topic_permissions: OrdMap<(UserName, VhostName), Arc<TopicPermissions>>,
    /// The runtime parameters, by vhost, component and name; global parameters have neither vhost
    /// nor component.
    pub(super) parameters: OrdMap<ParameterKey, Arc<Parameter>>,
    /// Which node may run each shovel or federation link, by the id of that shovel or link.
    pub(super) bridge_leases: OrdMap<u64, BridgeLease>,
    /// The client connections whose `connection.closed` event another node must publish if their
    /// own node dies.
    pub(super) tracked_connections: OrdMap<SessionId, Arc<TrackedConnection>>,
    pub(super) vhosts: OrdMap<VhostName, VhostContents>,
    /// All queues of the cluster by group id, including hidden queues and deleted ones that still
    /// forward dead-lettered messages.
    pub(super) queues_by_group: OrdMap<GroupId, Arc<Queue>>,
    /// The number of streams in `groups`.
    pub(super) stream_count: usize,
    /// The topic patterns that the sessions of each inbox and protocol store subscribe to, by that
    /// queue's group id.
    pub(super) topic_filters: OrdMap<GroupId, TopicFilters>,
    /// The exclusive queues, as pairs of the owning session and the queue's group id.
    pub(super) exclusive_queues: OrdSet<(SessionId, GroupId)>,
    /// Transient queues by the node incarnation that hosts them.
    pub(super) transient_queues: OrdSet<(NodeIncarnation, GroupId)>,
    /// The number of replicas and preferred leaders on each node. Nodes with none have no entry.
    pub(super) load_by_node: OrdMap<NodeId, NodeLoad>,
    /// The replicated queues, grouped so that those with equal placement and placement settings (a
    /// layout) are in one set. No set is empty.
    pub(super) queues_by_layout: OrdMap<Layout, OrdSet<GroupId>>,
    /// The non-durable exchanges, by vhost and name.
    pub(super) transient_exchanges: OrdSet<(VhostName, ExchangeName)>,
}

/// What one vhost holds.
#[derive(Clone, Default)]
pub(super) struct VhostContents {
    pub(super) vhost: Arc<Vhost>,
    /// The vhost's user policies and operator policies.
    pub(super) policies: OrdMap<PolicyKey, Arc<Policy>>,
    pub(super) exchanges: OrdMap<ExchangeName, Arc<Exchange>>,
    /// The vhost's queues that are not hidden.
    pub(super) queues: OrdMap<QueueName, Arc<Queue>>,
    /// The names in `queues` that belong to [inboxes](Queue::is_inbox).
    pub(super) inbox_names: OrdSet<QueueName>,
    /// The group ids of the hidden queues in which protocols keep their state (stores), by name. A
    /// store exists once a client has needed it.
    pub(super) protocol_stores: OrdMap<QueueName, GroupId>,
    /// The group ids of the [ended](Queue::is_ended) queues: deleted ones that may still have
    /// dead-lettered messages to forward.
    pub(super) ended_queues: OrdSet<GroupId>,
    /// The vhost's bindings, sorted by source.
    pub(super) bindings_by_source: OrdMap<BindingIdentity, Arc<Binding>>,
    /// The vhost's bindings, indexed by destination.
    pub(super) bindings_by_destination: OrdMap<(Destination, BindingIdentity), Arc<Binding>>,
    /// The estimated memory of the vhost's queues, exchanges and bindings, see `memory.rs`.
    pub(super) memory_bytes: usize,
}

/// The identity of a binding, which is its key in the catalog's maps (not AMQP's binding key).
/// Sorts by source exchange first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BindingIdentity {
    source: ExchangeName,
    /// The binding's destination. `None` sorts first, and so starts a range scan over one source's
    /// bindings.
    destination: Option<Destination>,
    routing_key: RoutingKey,
    /// The arguments' encoded fields in the order of their names.
    arguments: Vec<u8>,
}

impl BindingIdentity {
    pub(super) fn new(
        source: &ExchangeName,
        destination: &Destination,
        routing_key: &RoutingKey,
        arguments: &Table,
    ) -> Self {
        let arguments = if arguments.is_empty() {
            Vec::new()
        } else {
            sorted_table(arguments).to_bytes().to_vec()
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
            &binding.arguments.decode(),
        )
    }

    /// A key that sorts before all bindings from `source`, to start a range scan.
    fn lowest_for_source(source: ExchangeName) -> Self {
        Self {
            source,
            destination: None,
            routing_key: RoutingKey::default(),
            arguments: Vec::new(),
        }
    }
}

/// A copy of `table` with its fields sorted by name, at every depth, so that equal tables encode to
/// the same bytes.
fn sorted_table(table: &Table) -> Table {
    let mut fields: Vec<_> = table
        .iter()
        .map(|(name, value)| (name.clone(), sorted_value(value)))
        .collect();
    fields.sort_by(|(name, _), (other_name, _)| name.cmp(other_name));
    Table(fields)
}

/// A copy of `value` in which all tables are sorted by name. Arrays keep their order.
fn sorted_value(value: &Value) -> Value {
    match value {
        Value::Table(table) => Value::Table(sorted_table(table)),
        Value::Array(values) => Value::Array(values.iter().map(sorted_value).collect()),
        _ => value.clone(),
    }
}

impl VhostContents {
    /// An empty vhost, without even the predeclared exchanges.
    pub(super) fn new(vhost: Arc<Vhost>) -> Self {
        Self {
            vhost,
            ..Self::default()
        }
    }

    /// The number of queues that operators see [listed](Queue::is_listed), which excludes hidden
    /// queues and inboxes.
    pub(super) fn queue_count(&self) -> usize {
        self.queues.len() - self.inbox_names.len()
    }

    pub(super) fn policies_of_queue(&self, kind: Kind, name: &str) -> EffectivePolicies {
        EffectivePolicies::for_queue(self.policies.values(), kind, name)
    }

    pub(super) fn policies_of_exchange(&self, name: &str) -> EffectivePolicies {
        EffectivePolicies::for_exchange(self.policies.values(), name)
    }

    /// Adds a binding to the index by source and to the index by destination.
    pub(super) fn insert_binding(&mut self, binding: Arc<Binding>) {
        let key = BindingIdentity::of(&binding);
        self.bindings_by_destination
            .insert((binding.destination.clone(), key.clone()), binding.clone());
        self.memory_bytes += binding.memory_bytes;
        self.bindings_by_source.insert(key, binding);
    }

    /// Removes a binding from the index by source and from the index by destination, if it is
    /// there.
    pub(super) fn remove_binding(&mut self, binding: &Binding) {
        let key = BindingIdentity::of(binding);
        if let Some(removed) = self.bindings_by_source.remove(&key) {
            self.memory_bytes -= removed.memory_bytes;
        }
        self.bindings_by_destination
            .remove(&(binding.destination.clone(), key));
    }

    /// The bindings with this source.
    pub(super) fn bindings_from<'a>(
        &'a self,
        source: &ExchangeName,
    ) -> impl Iterator<Item = &'a Arc<Binding>> + use<'a> {
        let first = BindingIdentity::lowest_for_source(source.clone());
        let source = source.clone();
        self.bindings_by_source
            .range(first..)
            .map(|(_, binding)| binding)
            .take_while(move |binding| binding.source == source)
    }

    /// The bindings with this destination.
    pub(super) fn bindings_to<'a>(
        &'a self,
        destination: &Destination,
    ) -> impl Iterator<Item = &'a Arc<Binding>> + use<'a> {
        let first = (
            destination.clone(),
            BindingIdentity::lowest_for_source(ExchangeName::default()),
        );
        let destination = destination.clone();
        self.bindings_by_destination
            .range((Bound::Included(first), Bound::Unbounded))
            .map(|(_, binding)| binding)
            .take_while(move |binding| binding.destination == destination)
    }
}

impl Catalog {
    /// Whether the cluster has been bootstrapped.
    pub fn is_bootstrapped(&self) -> bool {
        !self.cluster_id.is_empty()
    }

    /// The cluster's id; empty until the cluster has been bootstrapped. A forced recovery changes
    /// it.
    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// The secret key that signs the console's tokens; empty until the cluster has been
    /// bootstrapped.
    pub fn token_signing_key(&self) -> &str {
        &self.token_signing_key
    }

    /// The revoked web console tokens of the users from external authentication backends whose
    /// names hash to `bucket`.
    pub fn revoked_external_tokens(&self, bucket: u8) -> Arc<RevokedTokens> {
        self.revoked_external_tokens
            .get(&bucket)
            .cloned()
            .unwrap_or_default()
    }

    /// A number that increases whenever a route may have changed. A cached route is valid as long
    /// as this version stays the same.
    #[inline]
    pub fn routing_version(&self) -> u64 {
        self.routing_version
    }

    /// The format version that the cluster uses.
    pub fn format_version(&self) -> u16 {
        self.format_version.max(version::OLDEST_SUPPORTED)
    }

    /// The names of the nodes that prevent a switch to the format `version`: those that do not
    /// support it, and those that are down and so may return with an older build.
    pub fn nodes_blocking_version(&self, version: u16) -> Vec<&str> {
        self.nodes
            .values()
            .filter(|node| !node.live || node.version < version)
            .map(|node| node.name.as_str())
            .collect()
    }

    /// Looks up a vhost by its name.
    pub fn vhost(&self, name: &str) -> Option<&Arc<Vhost>> {
        self.vhosts.get(name).map(|contents| &contents.vhost)
    }

    /// The contents of a vhost, or the refusal for a vhost that does not exist.
    pub(super) fn require_vhost_contents(&self, vhost: &str) -> Result<&VhostContents, Refusal> {
        self.vhosts
            .get(vhost)
            .ok_or_else(|| Refusal::NoVhost(vhost.into()))
    }

    /// The record of the vhost's migration from another broker, running or finished; `None` if the
    /// vhost never had one.
    pub fn migration(&self, vhost: &str) -> Option<&Migration> {
        self.vhost(vhost)?.migration.as_deref()
    }

    /// The vhosts that have a migration record, each with that record.
    pub fn migrations(&self) -> impl Iterator<Item = (&VhostName, &Migration)> {
        self.vhosts()
            .filter_map(|vhost| Some((&vhost.name, vhost.migration.as_deref()?)))
    }

    /// The stage of the vhost's migration; [`Stage::Done`] if it never had one.
    pub fn migration_stage(&self, vhost: &str) -> Stage {
        self.migration(vhost)
            .map_or(Stage::Done, |migration| migration.stage)
    }

    /// Prepares the password check for a client at `client_address` that logs in as `user`.
    pub fn login_attempt(
        &self,
        client_address: IpAddr,
        user: &str,
        password: &[u8],
    ) -> LoginAttempt {
        let account = self.user(user);
        LoginAttempt {
            client_address,
            user: user.to_owned(),
            password_hash: account
                .and_then(|account| account.hash_to_verify(password))
                .cloned(),
            password: password.to_vec(),
        }
    }

    /// Looks up a user in the user table.
    pub fn user(&self, name: &str) -> Option<&Arc<User>> {
        self.users.get(name)
    }

    /// The permissions of `user` in `vhost`. With `None` the user may not even connect to it.
    pub fn permission(&self, user: &str, vhost: &str) -> Option<&Arc<Permission>> {
        self.permissions
            .get(&(UserName::from(user), VhostName::from(vhost)))
    }

    /// The topic permissions of `user` in `vhost`; `None` means no restrictions.
    pub fn topic_permissions(&self, user: &str, vhost: &str) -> Option<&Arc<TopicPermissions>> {
        if self.topic_permissions.is_empty() {
            return None;
        }
        self.topic_permissions
            .get(&(UserName::from(user), VhostName::from(vhost)))
    }

    /// Looks up an exchange by its name. The default exchange has the empty name.
    pub fn exchange(&self, vhost: &str, name: &str) -> Option<&Arc<Exchange>> {
        self.vhosts.get(vhost)?.exchanges.get(name)
    }

    /// Looks up a queue by its name. Hidden queues are not found.
    pub fn queue(&self, vhost: &str, name: &str) -> Option<&Arc<Queue>> {
        self.vhosts.get(vhost)?.queues.get(name)
    }

    /// Looks up a queue by its group id. Unlike the lookup by name, this also finds hidden queues,
    /// and deleted ones that still forward dead-lettered messages.
    pub fn queue_by_group(&self, group: GroupId) -> Option<&Arc<Queue>> {
        self.queues_by_group.get(&group)
    }

    /// The greatest group id of any queue, or 0. Queues that are declared later get greater ids.
    pub fn highest_group_id(&self) -> GroupId {
        self.queues_by_group
            .keys()
            .next_back()
            .copied()
            .unwrap_or(GroupId::NONE)
    }

    /// Whether a queue with this group id exists. A deleted queue that only stays to forward its
    /// dead-lettered messages does not count.
    pub fn has_queue(&self, group: GroupId) -> bool {
        self.queues_by_group
            .get(&group)
            .is_some_and(|queue| !queue.is_ended())
    }

    /// The deleted queues of a vhost that may still have dead-lettered messages to forward, oldest
    /// first.
    pub fn ended_queues(&self, vhost: &str) -> impl Iterator<Item = &Arc<Queue>> {
        self.vhosts
            .get(vhost)
            .into_iter()
            .flat_map(|contents| &contents.ended_queues)
            .filter_map(|group| self.queues_by_group.get(group))
    }

    /// Looks up by name the hidden queue in which a protocol keeps the vhost's state, such as MQTT
    /// sessions. Such a store exists once a client has needed it.
    pub fn protocol_store(&self, vhost: &str, name: &str) -> Option<&Arc<Queue>> {
        let group = self.vhosts.get(vhost)?.protocol_stores.get(name)?;
        self.queues_by_group.get(group)
    }

    /// The hidden queues in which protocols keep this vhost's state, such as MQTT sessions, sorted
    /// by name.
    pub fn protocol_stores(&self, vhost: &str) -> impl Iterator<Item = &Arc<Queue>> {
        self.vhosts
            .get(vhost)
            .into_iter()
            .flat_map(|contents| contents.protocol_stores.values())
            .filter_map(|group| self.queues_by_group.get(group))
    }

    /// Looks up a queue that a client has named.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::NoQueue`] (404) if the queue does not exist.
    pub fn require_queue(&self, vhost: &str, name: &str) -> Result<&Arc<Queue>, Refusal> {
        self.queue(vhost, name)
            .ok_or_else(|| Refusal::NoQueue(Resource::queue(vhost, name)))
    }

    /// Looks up an exchange that a client has named.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::NoExchange`] (404) if the exchange does not exist.
    pub fn require_exchange(&self, vhost: &str, name: &str) -> Result<&Arc<Exchange>, Refusal> {
        self.exchange(vhost, name)
            .ok_or_else(|| Refusal::NoExchange(Resource::exchange(vhost, name)))
    }

    /// The topic patterns that the sessions of the inbox or store `group` subscribe to; `None` if
    /// that queue has never set any.
    pub fn topic_filters(&self, group: GroupId) -> Option<&TopicFilters> {
        self.topic_filters.get(&group)
    }

    /// All vhosts, sorted by name.
    pub fn vhosts(&self) -> impl Iterator<Item = &Arc<Vhost>> {
        self.vhosts.values().map(|contents| &contents.vhost)
    }

    /// All users of the user table, sorted by name.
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
        self.topic_permissions
            .iter()
            .map(|((user, vhost), permissions)| (user, vhost, permissions))
    }

    /// The value of a global runtime parameter; `None` if it is not set, or is not valid JSON.
    pub fn global_parameter(&self, name: &str) -> Option<serde_json::Value> {
        serde_json::from_str(&self.parameter("", "", name)?.value).ok()
    }

    /// Looks up a runtime parameter. A global one has an empty vhost and component.
    pub fn parameter(&self, vhost: &str, component: &str, name: &str) -> Option<&Arc<Parameter>> {
        self.parameters
            .get(&(vhost.into(), component.into(), name.into()))
    }

    /// A vhost's runtime parameters of one component, sorted by name.
    pub fn component_parameters<'a>(
        &'a self,
        vhost: &'a str,
        component: &'a str,
    ) -> impl Iterator<Item = &'a Arc<Parameter>> {
        let first = (VhostName::from(vhost), component.to_owned(), String::new());
        self.parameters
            .range(first..)
            .map(|(_, parameter)| parameter)
            .take_while(move |parameter| {
                *parameter.vhost == *vhost && parameter.component == component
            })
    }

    /// The cluster name, if an operator has set one.
    pub fn cluster_name(&self) -> Option<String> {
        let name = self.global_parameter("cluster_name")?;
        name.as_str().map(str::to_owned)
    }

    /// All runtime parameters, as vhost, component, name and JSON value, and sorted in that order.
    /// Global ones have an empty vhost and component.
    pub fn parameters(&self) -> impl Iterator<Item = (&VhostName, &str, &str, &str)> {
        self.parameters
            .iter()
            .map(|((vhost, component, name), set)| {
                (vhost, component.as_str(), name.as_str(), set.value.as_str())
            })
    }

    /// A vhost's operator policies if `operator` is true, or else its user policies, sorted by
    /// name.
    pub fn policies(&self, vhost: &str, operator: bool) -> impl Iterator<Item = &Arc<Policy>> {
        self.vhosts
            .get(vhost)
            .into_iter()
            .flat_map(|contents| contents.policies.values())
            .filter(move |policy| policy.submitted.operator == operator)
    }

    /// The policies that apply to a queue with this type and name, whether or not the queue exists.
    pub fn policies_of_queue(&self, vhost: &str, kind: Kind, name: &str) -> EffectivePolicies {
        match self.vhosts.get(vhost) {
            Some(contents) => contents.policies_of_queue(kind, name),
            None => EffectivePolicies::default(),
        }
    }

    /// The nodes that were permanently removed from the cluster. New nodes may have joined under
    /// their names.
    pub fn removed_nodes(&self) -> impl Iterator<Item = (NodeId, &Arc<RemovedNode>)> {
        self.removed_nodes
            .iter()
            .map(|(id, forgotten)| (*id, forgotten))
    }

    /// Whether `node` was removed from the cluster for good, and that removal has banned its data
    /// directory `data_dir_id`.
    pub fn is_data_dir_banned(&self, node: NodeId, data_dir_id: u64) -> bool {
        let forgotten = self.removed_nodes.get(&node);
        forgotten.is_some_and(|forgotten| data_dir_id <= forgotten.until)
    }

    /// Whether the node was removed from the cluster and has not joined again with a new data
    /// directory.
    pub fn is_node_removed(&self, node: NodeId) -> bool {
        self.removed_nodes.contains_key(&node) && !self.nodes.contains_key(&node)
    }

    /// Whether the node that asks to join is already a member under this name, for example one that
    /// has lost its disk. False if its data directory is banned.
    pub fn is_rejoining(&self, node: NodeId, name: &str, data_dir_id: u64) -> bool {
        let Some(member) = self.nodes.get(&node) else {
            return false;
        };
        let was_here_before = member.data_dir_id == data_dir_id || member.has_started();
        member.name == name && was_here_before && !self.is_data_dir_banned(node, data_dir_id)
    }

    /// Looks up a member of the cluster, whether it is up or down.
    pub fn node(&self, node: NodeId) -> Option<&Arc<Node>> {
        self.nodes.get(&node)
    }

    /// The id of the latest command that added or removed a node; 0: there was none.
    pub fn membership_epoch(&self) -> u64 {
        let joined = self.nodes.values().map(|node| node.joined);
        let forgotten = self.removed_nodes.values().map(|forgotten| forgotten.at);
        joined.chain(forgotten).max().unwrap_or(0)
    }

    /// All members of the cluster, up or down, sorted by id.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, &Arc<Node>)> {
        self.nodes.iter().map(|(id, node)| (*id, node))
    }

    /// All exchanges of a vhost, sorted by name, including the default exchange. Empty if the vhost
    /// does not exist.
    pub fn exchanges(&self, vhost: &str) -> impl Iterator<Item = &Arc<Exchange>> {
        self.vhosts
            .get(vhost)
            .into_iter()
            .flat_map(|contents| contents.exchanges.values())
    }

    /// The [listed](Queue::is_listed) queues of a vhost, sorted by name.
    pub fn queues(&self, vhost: &str) -> impl Iterator<Item = &Arc<Queue>> {
        self.vhosts
            .get(vhost)
            .into_iter()
            .flat_map(|contents| contents.queues.values())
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
            .map_or(0, |contents| contents.exchanges.len())
    }

    /// All queues of the cluster, sorted by group id.
    pub fn all_queues(&self) -> impl Iterator<Item = &Arc<Queue>> {
        self.queues_by_group.values()
    }

    /// All bindings of a vhost, sorted by source. Excludes the default exchange's implicit binding
    /// to every queue.
    pub fn bindings(&self, vhost: &str) -> impl Iterator<Item = &Arc<Binding>> {
        self.vhosts
            .get(vhost)
            .into_iter()
            .flat_map(|contents| contents.bindings_by_source.values())
    }

    /// The bindings whose source is this exchange.
    pub fn bindings_from(&self, vhost: &str, source: &str) -> impl Iterator<Item = &Arc<Binding>> {
        let source = ExchangeName::from(source);
        self.vhosts
            .get(vhost)
            .into_iter()
            .flat_map(move |contents| contents.bindings_from(&source))
    }

    /// The bindings from this exchange to other exchanges. Its bindings to queues, which sort
    /// first, are not visited.
    pub fn exchange_bindings_from(
        &self,
        vhost: &str,
        source: &str,
    ) -> impl Iterator<Item = &Arc<Binding>> {
        let first = BindingIdentity {
            destination: Some(Destination::Exchange(ExchangeName::default())),
            ..BindingIdentity::lowest_for_source(ExchangeName::from(source))
        };
        self.vhosts
            .get(vhost)
            .into_iter()
            .flat_map(move |contents| contents.bindings_by_source.range(first.clone()..))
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
            .flat_map(move |contents| contents.bindings_to(destination))
    }

    /// The sessions of the node incarnation `process` that own exclusive queues, each once, in
    /// ascending order. The pseudo-session that owns the node's inboxes is left out.
    pub fn exclusive_queue_owners(
        &self,
        process: NodeIncarnation,
    ) -> impl Iterator<Item = SessionId> {
        let last_key = (process.session_id(u64::MAX), GroupId::MAX);
        let next_owner = move |previous: &SessionId| {
            let after_previous = Bound::Excluded((*previous, GroupId::MAX));
            let mut later = self
                .exclusive_queues
                .range((after_previous, Bound::Included(last_key)));
            later.next().map(|(owner, _)| *owner)
        };
        let first_owner = next_owner(&process.session_id(INBOX_OWNER_SESSION_NUMBER));
        std::iter::successors(first_owner, next_owner)
    }

    /// The exclusive queues of a session.
    pub fn exclusive_queues(&self, session: SessionId) -> impl Iterator<Item = &Arc<Queue>> {
        let first = (session, GroupId::MIN);
        self.exclusive_queues
            .range(first..)
            .take_while(move |(owner, _)| *owner == session)
            .filter_map(|(_, group)| self.queues_by_group.get(group))
    }

    /// The number of streams in all vhosts.
    pub fn stream_count(&self) -> usize {
        self.stream_count
    }

    /// The leases that say which node runs each bridge (a shovel or a federation link), each with
    /// the id of its bridge.
    pub fn bridge_leases(&self) -> impl Iterator<Item = (u64, BridgeLease)> {
        self.bridge_leases
            .iter()
            .map(|(bridge, lease)| (*bridge, *lease))
    }

    /// How many replicas and preferred leaders are placed on the node.
    pub fn node_load(&self, node: NodeId) -> NodeLoad {
        self.load_by_node.get(&node).copied().unwrap_or_default()
    }

    /// Groups the replicated queues by layout (equal placement and placement settings), and yields
    /// each group's oldest queue with the number of its queues. Hidden queues are included. Queues
    /// that have lost all replicas are not.
    pub fn queue_per_layout(&self) -> impl Iterator<Item = (&Arc<Queue>, usize)> {
        self.queues_by_layout.values().filter_map(|groups| {
            let oldest = self.queues_by_group.get(groups.get_min()?)?;
            Some((oldest, groups.len()))
        })
    }

    /// Adds a queue to `groups`, or replaces it there, and updates the placement indexes.
    pub(super) fn index_queue(&mut self, queue: Arc<Queue>) {
        self.unindex_queue(queue.group);

        if let Some(layout) = Layout::of(&queue) {
            self.add_load(&layout.target_replicas, layout.preferred_leader);
            self.queues_by_layout
                .entry(layout)
                .or_default()
                .insert(queue.group);
        }
        if queue.kind == Kind::Stream {
            self.stream_count += 1;
        }
        self.queues_by_group.insert(queue.group, queue);
    }

    /// Removes a queue from `groups` and from the placement indexes, if it is there.
    pub(super) fn unindex_queue(&mut self, group: GroupId) {
        let Some(queue) = self.queues_by_group.remove(&group) else {
            return;
        };
        if queue.kind == Kind::Stream {
            self.stream_count -= 1;
        }
        let Some(layout) = Layout::of(&queue) else {
            return;
        };

        self.subtract_load(&layout.target_replicas, layout.preferred_leader);

        let same_layout = &mut self.queues_by_layout[&layout];
        let removed = same_layout.remove(&group);
        assert!(
            removed.is_some(),
            "`put_group` indexes each replicated queue by its layout"
        );
        if same_layout.is_empty() {
            self.queues_by_layout.remove(&layout);
        }
    }

    /// Adds one queue to the nodes' load counts: a replica for each of `replicas`, and a preferred
    /// leadership for `leader`.
    pub(super) fn add_load(&mut self, replicas: &[NodeId], leader: NodeId) {
        for node in replicas {
            self.load_by_node.entry(*node).or_default().replica_count += 1;
        }
        self.load_by_node.entry(leader).or_default().leader_count += 1;
    }

    /// Undoes [`Catalog::add_load`], and drops the entries of nodes that are left without load.
    fn subtract_load(&mut self, replicas: &[NodeId], leader: NodeId) {
        for node in replicas {
            self.load_by_node[node].replica_count -= 1;
        }
        self.load_by_node[&leader].leader_count -= 1;

        for node in replicas.iter().chain([&leader]) {
            if self.node_load(*node) == NodeLoad::default() {
                self.load_by_node.remove(node);
            }
        }
    }
}
