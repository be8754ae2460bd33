//! The objects of the metadata: plain data, shared by reference and never changed in place.
//!
//! The types that derive `Serialize` are stored as they are, so the names of their fields and
//! variants are part of the format: see `codec.rs`.
//!
//! A *command id* is derived from a command's position in the metadata's log, so later commands
//! have greater ids. Placement epochs and recovery epochs are such ids. An *incarnation* is one
//! lifetime of a node's process. A *move* changes the set of nodes that have a queue's replicas. A
//! *forced recovery* lets a Raft group that has lost its quorum go on with its surviving replicas.
//!
//! Clients cannot see *hidden* queues, whose kinds `QueuePurpose` lists. Among them are *stores*,
//! in which a protocol keeps a vhost's state, and *ended* queues, which were deleted but may still
//! have dead-lettered messages to forward. An *inbox* is the transient queue through which one
//! node's clean MQTT sessions get their messages.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use arc_swap::ArcSwap;
use serde::{Deserialize, Serialize};
use warren_model::exchange::{self, Matcher, Target};
use warren_model::message::deduplication::KeyCacheSettings;
use warren_model::name::{ExchangeName, QueueName, RoutingKey, UserName, VhostName};
use warren_model::types::table::EncodedTable;
use warren_proto::record::{MessageOrigin, SessionId};
use warren_proto::{GroupId, NodeId};

use super::arguments::{self, Arguments, DeadLetterStrategy, Kind, LeaderLocator, Overflow};
use super::limits::Limits;
use super::migration::Migration;
use super::policy::EffectivePolicies;
use super::refusal::Refusal;
use super::resource::Resource;
use crate::auth::PasswordHash;

/// The number of the pseudo-session that owns a node's inboxes as its exclusive queues. Real
/// sessions are numbered from 1.
pub(super) const INBOX_OWNER_SESSION_NUMBER: u64 = 0;

/// The one predeclared exchange to which clients cannot publish.
pub(super) const TRACE_EXCHANGE: &str = "amq.rabbitmq.trace";

/// The names and types of the exchanges that every vhost has.
pub(super) const PREDECLARED_EXCHANGES: [(&str, exchange::Kind); 7] = [
    ("", exchange::Kind::Direct),
    ("amq.direct", exchange::Kind::Direct),
    ("amq.fanout", exchange::Kind::Fanout),
    ("amq.headers", exchange::Kind::Headers),
    ("amq.match", exchange::Kind::Headers),
    (TRACE_EXCHANGE, exchange::Kind::Topic),
    ("amq.topic", exchange::Kind::Topic),
];

/// The type of the predeclared exchange `name`; `None` if `name` is not one of the exchanges that
/// every vhost has.
pub fn predeclared_exchange_kind(name: &str) -> Option<exchange::Kind> {
    let (_, kind) = PREDECLARED_EXCHANGES
        .iter()
        .find(|(other, _)| *other == name)?;
    Some(*kind)
}

/// The limit on the total size of the messages that a recent-history exchange keeps. Every newly
/// bound destination gets a copy of those messages.
const HISTORY_BYTES_MAX: u64 = 64 << 20;

/// Identifies one lifetime (incarnation) of a node's process. A node's incarnation numbers increase
/// and are never reused.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct NodeIncarnation {
    /// The node's id, which is the same in all its incarnations.
    pub node: NodeId,
    /// The number of this lifetime of the node's process.
    pub incarnation: u64,
}

impl NodeIncarnation {
    /// The pseudo-session that owns this incarnation's inboxes. No connection has its number, so
    /// the inboxes are locked for all clients.
    pub fn inbox_owner(self) -> SessionId {
        self.session_id(INBOX_OWNER_SESSION_NUMBER)
    }

    /// The id of this incarnation's session with the number `id`.
    pub(super) fn session_id(self, id: u64) -> SessionId {
        SessionId {
            node: self.node,
            incarnation: self.incarnation,
            id,
        }
    }
}

/// Where a queue's state lives.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Placement {
    /// The queue is replicated by its own Raft group.
    Replicated {
        /// The nodes that the queue is placed on; not empty. During a move, both the old and the
        /// target nodes.
        replicas: Vec<NodeId>,
        /// The replica that should lead when it can, 0 for any.
        leader: NodeId,
        /// The target replicas of a move in progress. If it is empty, the target is `replicas`.
        wanted: Vec<NodeId>,
        /// The id of the command that last changed the target replicas; 0: unchanged since the
        /// declaration.
        placement_epoch: u64,
        /// The Raft group's initial voters, as of the declaration or the latest forced recovery.
        /// Unused while `placement_epoch` is 0, because `replicas` are the initial voters then.
        founders: Vec<NodeId>,
        /// The epoch of the latest forced recovery, whose survivors became the group's initial
        /// voters (`founders`); 0: there was none.
        recovery_epoch: u64,
        /// What operators have asked for this queue's placement.
        wish: PlacementConstraints,
    },
    /// The queue lives in the memory of one node, and ends with that node's incarnation.
    Transient {
        /// The incarnation that hosts the queue.
        home: NodeIncarnation,
    },
}

impl Placement {
    /// The placement of a new replicated queue on `replicas`, with `leader` as its preferred leader
    /// (0: any).
    pub fn replicated(replicas: Vec<NodeId>, leader: NodeId) -> Self {
        Self::Replicated {
            replicas,
            leader,
            wanted: Vec::new(),
            placement_epoch: 0,
            founders: Vec::new(),
            recovery_epoch: 0,
            wish: PlacementConstraints::default(),
        }
    }

    /// Whether this is a replicated placement with at least one replica.
    pub(super) fn has_replicas(&self) -> bool {
        matches!(self, Self::Replicated { replicas, .. } if !replicas.is_empty())
    }
}

/// What operators have asked for one queue's placement. The [reconciler](super::reconciler)
/// respects these constraints when it moves replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PlacementConstraints {
    /// The number of replicas that the queue should have; `None`: the number in the queue's
    /// declaration, or else the configured default.
    pub size: Option<u32>,
    /// The nodes that must not get a replica.
    pub excluded: Vec<NodeId>,
    /// Whether the queue's replicas and leader stay where they are when the cluster is rebalanced
    /// onto a new node.
    pub is_pinned: bool,
}

/// What a queue is used for. With any purpose but `Ordinary` it is a hidden queue, which cannot be
/// looked up by name or used by clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum QueuePurpose {
    /// An ordinary queue, which clients can use.
    #[default]
    Ordinary,
    /// Holds the messages that the delayed exchange of the same name has not routed yet.
    DelayedMessages,
    /// Holds the latest messages of the recent-history exchange of the same name.
    RecentHistory,
    /// Holds what a protocol keeps for its vhost, such as MQTT sessions. The queue's name selects
    /// its state machine.
    ProtocolStore,
    /// The queue was deleted, and only stays until its dead-lettered messages have reached their
    /// target queues. Another queue may have its name by now.
    Ended,
}

/// An operator's order that a queue delivers nothing until it is resumed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pause {
    /// The user who has paused the queue.
    pub by: UserName,
    /// When the queue was paused, in milliseconds since 1970.
    pub since_ms: u64,
}

/// A queue as declared. Its messages and consumers are kept by the queue's state machine.
#[derive(Clone, Debug)]
pub struct Queue {
    /// The queue's unique id, which is also the id of its Raft group if it is replicated. Never
    /// reused: a redeclared queue gets a new id.
    pub group: GroupId,
    /// The vhost that contains the queue.
    pub vhost: VhostName,
    /// The queue's name. Only the queues of clients have unique names within their vhost.
    pub name: QueueName,
    /// The queue's type: classic, quorum or stream.
    pub kind: Kind,
    /// Whether the queue is durable. Always false for an exclusive queue, whatever the client
    /// declared.
    pub durable: bool,
    /// The durable flag as the client sent it, which AMQP 1.0's management node reports.
    pub declared_durable: bool,
    /// Whether the queue is deleted when its last consumer has gone.
    pub auto_delete: bool,
    /// For an exclusive queue, the only connection that may use it. The queue is deleted when that
    /// connection ends.
    pub exclusive_owner: Option<SessionId>,
    /// The declaration's arguments, as the client sent them.
    pub arguments: EncodedTable,
    /// The user policy and the operator policy that apply to the queue.
    pub policies: EffectivePolicies,
    /// The effective settings, merged from `arguments` and `policies`. The queue's own state
    /// machine may not have applied them yet.
    pub settings: Arguments,
    /// Set while the queue's deliveries are paused. The queue's own state machine learns of that
    /// together with `settings`.
    pub pause: Option<Box<Pause>>,
    /// The id of the command that last changed `settings` or `pause`; 0: they follow from
    /// `arguments` alone.
    pub settings_epoch: u64,
    /// Whether `settings` have ever had a dead-letter exchange, or an operator has ever moved
    /// messages out of the queue.
    pub may_have_dead_letters: bool,
    /// The nodes on which the queue lives.
    pub placement: Placement,
    /// Whether the queue is an ordinary one, or which kind of hidden queue it is.
    pub purpose: QueuePurpose,
    /// Entries of the queue's log that its replicas must not apply, because they crash on them.
    /// Ascending.
    pub skipped_entries: Vec<u64>,
}

impl Queue {
    /// Builds the hidden queue in which a delayed exchange or a recent-history exchange keeps its
    /// messages.
    ///
    /// A delayed exchange's queue dead-letters due messages, at least once, through the exchange's
    /// own bindings. A recent-history exchange's queue has a length limit and drops its oldest
    /// messages.
    pub(super) fn for_exchange(exchange: &Exchange, placement: Placement) -> Self {
        let group = exchange.id;
        let vhost = exchange.vhost.clone();
        let name = &exchange.name;

        if exchange.kind == exchange::Kind::RecentHistory {
            let settings = Arguments {
                len_max: Some(exchange::recent_history_len(&exchange.arguments.decode())),
                bytes_max: Some(HISTORY_BYTES_MAX),
                ..Arguments::default()
            };
            return Self::new_hidden(
                GroupId(group),
                vhost,
                name,
                QueuePurpose::RecentHistory,
                settings,
                placement,
            );
        }

        let settings = Arguments {
            dead_letter_exchange: Some(exchange.name.clone()),
            dead_letter_strategy: DeadLetterStrategy::AtLeastOnce,
            overflow: Overflow::RejectPublish,
            ..Arguments::default()
        };
        Self {
            kind: Kind::Quorum,
            ..Self::new_hidden(
                GroupId(group),
                vhost,
                name,
                QueuePurpose::DelayedMessages,
                settings,
                placement,
            )
        }
    }

    /// Builds the hidden queue in which a protocol keeps a vhost's state, such as MQTT sessions.
    /// `policies` are the vhost's policies as JSON.
    pub(super) fn for_protocol_store(
        group: GroupId,
        vhost: VhostName,
        name: &str,
        placement: Placement,
        policies: Box<str>,
    ) -> Self {
        let settings = Arguments {
            policies,
            dead_letter_strategy: DeadLetterStrategy::AtLeastOnce,
            overflow: Overflow::RejectPublish,
            ..Arguments::default()
        };
        Self::new_hidden(
            group,
            vhost,
            name,
            QueuePurpose::ProtocolStore,
            settings,
            placement,
        )
    }

    /// A durable classic queue that has `settings`, but no arguments or policies.
    fn new_hidden(
        group: GroupId,
        vhost: VhostName,
        name: &str,
        purpose: QueuePurpose,
        settings: Arguments,
        placement: Placement,
    ) -> Self {
        Self {
            group,
            vhost,
            name: name.into(),
            kind: Kind::Classic,
            durable: true,
            declared_durable: true,
            auto_delete: false,
            exclusive_owner: None,
            arguments: EncodedTable::default(),
            policies: EffectivePolicies::default(),
            pause: None,
            settings_epoch: 0,
            may_have_dead_letters: settings.dead_letter_exchange.is_some(),
            settings,
            placement,
            purpose,
            skipped_entries: Vec::new(),
        }
    }

    /// Whether this is the hidden queue of a delayed exchange.
    #[inline]
    pub fn is_delay_queue(&self) -> bool {
        self.purpose == QueuePurpose::DelayedMessages
    }

    /// Whether this is the hidden queue of a recent-history exchange.
    #[inline]
    pub fn is_history_queue(&self) -> bool {
        self.purpose == QueuePurpose::RecentHistory
    }

    /// Whether this is an inbox: a protocol's queue that passes its messages on to a node's
    /// sessions. An inbox's name selects its state machine.
    pub fn is_inbox(&self) -> bool {
        self.exclusive_owner
            .is_some_and(|owner| owner.id == INBOX_OWNER_SESSION_NUMBER)
    }

    /// Whether the queue was deleted, and only stays to forward its dead-lettered messages.
    #[inline]
    pub fn is_ended(&self) -> bool {
        self.purpose == QueuePurpose::Ended
    }

    /// Whether clients cannot see the queue: it keeps an exchange's messages or a protocol's state,
    /// or it was deleted and only forwards its dead-lettered messages.
    #[inline]
    pub fn is_hidden(&self) -> bool {
        self.purpose != QueuePurpose::Ordinary
    }

    /// Whether the queue is in operators' lists and counts of queues: it is neither hidden nor an
    /// inbox.
    #[inline]
    pub fn is_listed(&self) -> bool {
        !self.is_hidden() && !self.is_inbox()
    }

    /// Whether the queue counts as local for a client that is connected to `node`: that node hosts
    /// the transient queue, is the preferred leader, or has a replica of a queue without a
    /// preferred leader.
    pub fn is_local_to(&self, node: NodeId) -> bool {
        match &self.placement {
            Placement::Transient { home } => home.node == node,
            Placement::Replicated {
                leader, replicas, ..
            } => *leader == node || (*leader == NodeId::NONE && replicas.contains(&node)),
        }
    }

    /// The nodes on which the queue is to have replicas once a move in progress is done; empty for
    /// a transient queue.
    pub fn target_replicas(&self) -> &[NodeId] {
        match &self.placement {
            Placement::Replicated { wanted, .. } if !wanted.is_empty() => wanted,
            Placement::Replicated { replicas, .. } => replicas,
            Placement::Transient { .. } => &[],
        }
    }

    /// What operators have asked for the queue's placement; nothing for a transient queue.
    pub fn placement_constraints(&self) -> &PlacementConstraints {
        static NO_CONSTRAINTS: PlacementConstraints = PlacementConstraints {
            size: None,
            excluded: Vec::new(),
            is_pinned: false,
        };
        match &self.placement {
            Placement::Replicated { wish, .. } => wish,
            Placement::Transient { .. } => &NO_CONSTRAINTS,
        }
    }

    /// Whether an operator has chosen the queue's nodes, or the queue asks for a leader on its
    /// client's node.
    pub fn is_pinned(&self) -> bool {
        self.placement_constraints().is_pinned
            || self.settings.leader_locator == Some(LeaderLocator::ClientLocal)
    }

    /// The id of the command that last changed the target replicas; 0: unchanged since the
    /// declaration.
    pub fn placement_epoch(&self) -> u64 {
        match &self.placement {
            Placement::Replicated {
                placement_epoch, ..
            } => *placement_epoch,
            Placement::Transient { .. } => 0,
        }
    }

    /// The node that should become the first leader of the queue's new Raft group: the preferred
    /// leader, or else the first replica.
    pub fn initial_leader(&self) -> Option<NodeId> {
        match self.preferred_leader() {
            NodeId::NONE => self.replicas().first().copied(),
            leader => Some(leader),
        }
    }

    /// Whether any `count` of the queue's replicas are certain to be a quorum of its Raft group.
    /// This is false once the placement has ever changed, because added replicas are listed at
    /// once, while they may still be learners.
    pub fn is_guaranteed_quorum(&self, count: usize) -> bool {
        self.placement_epoch() == 0 && 2 * count > self.replicas().len()
    }

    /// The epoch that identifies the move of the queue's replicas that is in progress; `None` if
    /// the queue is not moving.
    pub fn move_epoch(&self) -> Option<u64> {
        match &self.placement {
            Placement::Replicated {
                wanted,
                placement_epoch,
                ..
            } if !wanted.is_empty() => Some(*placement_epoch),
            Placement::Replicated { .. } | Placement::Transient { .. } => None,
        }
    }

    /// The Raft group's initial voters, as of the declaration or the latest forced recovery. Empty
    /// for a transient queue, and for one that has lost all its replicas.
    pub fn initial_voters(&self) -> &[NodeId] {
        match &self.placement {
            Placement::Replicated {
                replicas,
                placement_epoch: 0,
                ..
            } => replicas,
            Placement::Replicated { founders, .. } => founders,
            Placement::Transient { .. } => &[],
        }
    }

    /// The epoch of the latest forced recovery; 0: there was none.
    pub fn recovery_epoch(&self) -> u64 {
        match &self.placement {
            Placement::Replicated { recovery_epoch, .. } => *recovery_epoch,
            Placement::Transient { .. } => 0,
        }
    }

    /// The sender id under which other queues deduplicate the messages that this queue forwards to
    /// them. The id changes with the [`numbering_epoch`](warren_proto::record::numbering_epoch),
    /// because a queue that has lost part of its log reuses the numbers of its messages and dead
    /// letters.
    pub fn forwarding_sender_id(&self, numbering_epoch: u64) -> u64 {
        let flag_bits = MessageOrigin::FORWARDED_FLAG
            | MessageOrigin::FROM_HIDDEN_QUEUE_FLAG
            | MessageOrigin::AT_LEAST_ONCE_FLAG;
        let number = (self.group.get() ^ numbering_epoch.rotate_left(32)) & !flag_bits;
        if self.purpose == QueuePurpose::ProtocolStore {
            number | MessageOrigin::FROM_HIDDEN_QUEUE_FLAG
        } else {
            number
        }
    }

    /// Whether all replicas, and so all of the queue's messages, were lost permanently.
    pub fn is_lost(&self) -> bool {
        self.recovery_epoch() > 0 && self.initial_voters().is_empty()
    }

    /// The replica that should lead when it can, 0 for any.
    pub fn preferred_leader(&self) -> NodeId {
        match &self.placement {
            Placement::Replicated { leader, .. } => *leader,
            Placement::Transient { .. } => NodeId::NONE,
        }
    }

    /// The nodes that may hold a replica; empty for a transient queue.
    pub fn replicas(&self) -> &[NodeId] {
        match &self.placement {
            Placement::Replicated { replicas, .. } => replicas,
            Placement::Transient { .. } => &[],
        }
    }

    /// The nodes that hold the queue's replicas, or the one node that hosts a transient queue.
    pub fn nodes(&self) -> &[NodeId] {
        match &self.placement {
            Placement::Replicated { replicas, .. } => replicas,
            Placement::Transient { home } => std::slice::from_ref(&home.node),
        }
    }

    /// The incarnation that hosts a transient queue; `None` for a replicated queue.
    pub fn transient_host(&self) -> Option<NodeIncarnation> {
        match self.placement {
            Placement::Replicated { .. } => None,
            Placement::Transient { home } => Some(home),
        }
    }

    /// Whether the queue lives on a single node without a log, instead of being replicated.
    #[inline]
    pub fn is_transient(&self) -> bool {
        self.transient_host().is_some()
    }

    /// Checks that `session` may use the queue.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::ExclusiveQueueLocked`] (405) if the queue is exclusive to another
    /// session.
    pub fn check_exclusive_access(&self, session: SessionId) -> Result<(), Refusal> {
        match self.exclusive_owner {
            Some(owner) if owner != session => Err(Refusal::ExclusiveQueueLocked(self.resource())),
            _ => Ok(()),
        }
    }

    /// The queue's name and vhost, as replies and errors print them.
    pub fn resource(&self) -> Resource {
        Resource::queue(&self.vhost, &self.name)
    }
}

/// An exchange as declared, with the routes that this node's exchange actor has published for it.
#[derive(Clone)]
pub struct Exchange {
    /// The exchange's unique id. Never reused: a redeclared exchange gets a new one.
    pub id: u64,
    /// The vhost that contains the exchange.
    pub vhost: VhostName,
    /// The exchange's name; empty for the default exchange.
    pub name: ExchangeName,
    /// The exchange's type, such as direct or topic.
    pub kind: exchange::Kind,
    /// Whether the exchange survives a restart of the whole cluster.
    pub durable: bool,
    /// Whether the exchange is deleted when the last binding from it is removed.
    pub auto_delete: bool,
    /// Whether the exchange accepts messages only from other exchanges, not from clients.
    pub internal: bool,
    /// The declaration's arguments, as the client sent them.
    pub arguments: EncodedTable,
    /// The user policy and the operator policy that apply to the exchange.
    pub policies: EffectivePolicies,
    /// The alternate exchange for unroutable messages, set by an argument or a policy.
    pub alternate_exchange: Option<ExchangeName>,
    /// How the exchange's queues remember de-duplication keys; `None` unless the exchange
    /// de-duplicates.
    pub deduplication_cache: Option<Box<KeyCacheSettings>>,
    /// The matcher for the current bindings. Updated copies of this exchange share it.
    pub(super) routes: Arc<ArcSwap<Matcher>>,
}

impl Exchange {
    /// A copy of the exchange with its policies replaced by `policies`.
    pub(super) fn with_policies(&self, policies: EffectivePolicies) -> Self {
        let from_arguments = arguments::alternate_exchange(&self.arguments.decode());
        Self {
            alternate_exchange: from_arguments.or_else(|| policies.alternate_exchange()),
            policies,
            ..self.clone()
        }
    }

    /// The exchange type by whose rules messages are matched. It differs from `kind` only for a
    /// delayed exchange, which names that type in an argument.
    pub fn routing_kind(&self) -> exchange::Kind {
        if self.kind == exchange::Kind::Delayed {
            self.kind.routing_kind(&self.arguments.decode())
        } else {
            self.kind
        }
    }

    /// The current routes. They may become stale while the caller holds them, but stay consistent.
    #[inline]
    pub fn routes(&self) -> Arc<Matcher> {
        self.routes.load_full()
    }

    /// Calls `read` with the current routes. Unlike [`Exchange::routes`], this does not touch their
    /// reference count.
    pub(super) fn with_routes<T>(&self, read: impl FnOnce(&Matcher) -> T) -> T {
        read(&self.routes.load())
    }

    /// Replaces the routes by which this node routes messages through the exchange. Only the
    /// exchange's actor on this node may call this.
    pub fn publish_routes(&self, matcher: Arc<Matcher>) {
        self.routes.store(matcher);
    }

    /// The group of the exchange's hidden queue, if its type has one.
    pub fn hidden_queue_group(&self) -> Option<GroupId> {
        self.kind.stores_messages().then_some(GroupId(self.id))
    }

    /// The group of a delayed exchange's hidden queue.
    pub fn delay_queue_group(&self) -> Option<GroupId> {
        (self.kind == exchange::Kind::Delayed).then_some(GroupId(self.id))
    }

    /// The group of a recent-history exchange's hidden queue.
    #[inline]
    pub fn history_queue_group(&self) -> Option<GroupId> {
        (self.kind == exchange::Kind::RecentHistory).then_some(GroupId(self.id))
    }

    /// Whether two messages with the same routing key may be routed differently: to other targets,
    /// or with other de-duplication keys. A route through such an exchange cannot be cached by its
    /// key.
    #[inline]
    pub fn uses_more_than_the_key(&self) -> bool {
        self.kind.stores_messages()
            || self.deduplication_cache.is_some()
            || self.with_routes(Matcher::depends_on_more_than_routing_key)
    }

    /// The exchange's name and vhost, as replies and errors print them.
    pub fn resource(&self) -> Resource {
        Resource::exchange(&self.vhost, &self.name)
    }
}

impl fmt::Debug for Exchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Exchange")
            .field("id", &self.id)
            .field("name", &self.resource().to_string())
            .field("kind", &self.kind)
            .finish_non_exhaustive()
    }
}

/// The receiving end of a binding, by name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Destination {
    /// A queue in the binding's vhost.
    Queue(QueueName),
    /// An exchange in the binding's vhost, which routes the message further.
    Exchange(ExchangeName),
}

impl Destination {
    /// The name of the queue or exchange.
    pub fn name(&self) -> &str {
        match self {
            Self::Queue(name) => name,
            Self::Exchange(name) => name,
        }
    }

    /// `queue` or `exchange`, as listings spell it.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Queue(_) => "queue",
            Self::Exchange(_) => "exchange",
        }
    }
}

/// A binding. It is identified by its source, destination, routing key and arguments.
#[derive(Clone, Debug)]
pub struct Binding {
    /// The vhost of both the source and the destination.
    pub vhost: VhostName,
    /// The exchange whose messages the binding routes.
    pub source: ExchangeName,
    /// The queue or exchange that gets the matching messages.
    pub destination: Destination,
    /// The destination in the form that routing uses: a queue's group id or an exchange's name.
    pub target: Target,
    /// The binding key, which the source interprets according to its type.
    pub routing_key: RoutingKey,
    /// The binding's arguments, such as the headers that a headers exchange matches.
    pub arguments: EncodedTable,
    /// The binding's position in the order of creation, if its source is a consistent hash
    /// exchange: later bindings have greater numbers. 0 for other sources.
    pub creation_order: u64,
    /// The binding's estimated memory use in bytes: see `memory.rs`.
    pub(super) memory_bytes: usize,
}

impl Binding {
    /// The binding's sort key among the bindings of an exchange of type `kind`.
    ///
    /// As in RabbitMQ, a modulus hash exchange orders its targets by name, exchanges first, and a
    /// consistent hash exchange by the time of their bindings.
    pub fn sort_key(&self, kind: exchange::Kind) -> exchange::BindingRank {
        if kind != exchange::Kind::ModulusHash {
            return exchange::BindingRank(self.creation_order, None);
        }

        let exchanges_first = match self.target {
            Target::Exchange(_) => 0,
            Target::Queue(_) => 1,
        };
        exchange::BindingRank(exchanges_first, Some(self.destination.name().into()))
    }
}

/// A vhost's own attributes. The catalog lists its contents.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vhost {
    /// The vhost's name, such as `/`.
    pub name: VhostName,
    /// Free text for operators.
    pub description: String,
    /// Labels for operators.
    pub tags: Vec<String>,
    /// The type of durable, non-exclusive queues that are declared without one; empty: classic.
    pub default_queue_type: String,
    /// Whether the vhost is protected from deletion.
    pub is_protected: bool,
    /// The limits on the vhost's connections and queues.
    pub limits: Limits,
    /// The record of the vhost's migration from another broker, running or finished; `None` if it
    /// never had one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<Box<Migration>>,
}

/// A user account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The name with which the user logs in.
    pub name: UserName,
    /// The user's password hash; `None` disables password login.
    #[serde(with = "super::codec::password")]
    pub password: Option<PasswordHash>,
    /// The user's tags, such as `administrator`, `monitoring` or `impersonator`. They grant rights
    /// beyond the per-vhost permissions.
    pub tags: Vec<String>,
    /// The limits on the user's connections and channels.
    pub limits: Limits,
    /// The id of the change that set the password. Console tokens are bound to it, so an old token
    /// stays invalid even if an import brings its password hash back.
    pub password_epoch: u64,
    /// The user's console tokens that were revoked before they expired.
    pub revoked_tokens: RevokedTokens,
}

/// The ids of revoked web console tokens. Only the 256 highest ids are stored; once the set is
/// full, all lower ids count as revoked too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevokedTokens(pub(super) BTreeSet<u64>);

impl RevokedTokens {
    const LEN_MAX: usize = 256;

    /// Every token with an id below this one is revoked.
    pub fn revoked_below(&self) -> u64 {
        if self.0.len() < Self::LEN_MAX {
            return 0;
        }
        self.0.first().copied().unwrap_or(0)
    }

    /// Whether the token with this id is revoked.
    pub fn contains(&self, token: u64) -> bool {
        token < self.revoked_below() || self.0.contains(&token)
    }

    /// Revokes a token. If the set is full, its lowest id is dropped; that id stays revoked,
    /// because it is below the floor.
    pub(super) fn insert(&mut self, token: u64) {
        self.0.insert(token);
        if self.0.len() > Self::LEN_MAX {
            self.0.pop_first();
        }
    }
}

impl User {
    /// The hash to compare `password` with. `None` if the user has no password or `password` is
    /// empty.
    pub fn hash_to_verify(&self, password: &[u8]) -> Option<&PasswordHash> {
        if password.is_empty() {
            return None;
        }
        self.password.as_ref()
    }

    /// Whether `password` is this user's. This can block for long, because some hash algorithms are
    /// slow on purpose.
    pub fn verify_password(&self, password: &[u8]) -> bool {
        self.hash_to_verify(password)
            .is_some_and(|hash| hash.verify(password))
    }

    /// Whether the user has this tag, such as `administrator`.
    pub fn has_tag(&self, tag: &str) -> bool {
        self.tags.iter().any(|candidate| candidate == tag)
    }
}

/// A node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// The node's latest incarnation.
    pub process: NodeIncarnation,
    /// Whether the node's latest incarnation is considered alive.
    pub live: bool,
    /// The id of the earliest command since which, as far as this incarnation can prove, the
    /// cluster has been up without a full restart. A non-durable exchange is deleted once its id is
    /// below the `since` of every live node.
    pub since: u64,
    /// The node's name, which is unique in the cluster.
    pub name: String,
    /// The address at which other nodes reach this one.
    pub address: String,
    /// The node's failure domain: the nodes of one zone may fail together. Empty: the node has
    /// named no zone, and is assumed to fail alone.
    pub zone: String,
    /// Whether the reconciler has yet to give the node its fair share of the replicas and leaders.
    /// That is so after the node has joined an existing cluster, or after its replicas were
    /// replaced while it was down.
    pub awaits_share: bool,
    /// Whether leaders and clients should move to other nodes.
    pub draining: bool,
    /// The id of the node's data directory, which is the number of the first incarnation that used
    /// the directory; 0: unknown.
    pub data_dir_id: u64,
    /// Raft groups with ids below this one were created before the node's data directory. If the
    /// node has no data for such a group, it may have lost that group's log. 0 for the first data
    /// directory of one of the cluster's initial nodes.
    pub first_group: GroupId,
    /// The id of the command that added the node; 0 for one of the cluster's initial nodes.
    pub joined: u64,
    /// The highest format version that the node supports.
    pub version: u16,
    /// All sessions of this incarnation with numbers below this one have ended, because the node
    /// was marked down while they were open.
    pub sessions_from: u64,
    /// The host and port at which clients reach this incarnation, by the name of the listener. Only
    /// listeners whose protocol tells clients where to connect have an entry.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub advertised: BTreeMap<String, (String, u16)>,
}

impl Node {
    /// Whether the node has ever come up. A node that has only joined has the incarnation 0.
    pub(super) fn has_started(&self) -> bool {
        self.process.incarnation > 0
    }
}

/// The record of a node that was permanently removed from the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedNode {
    /// The name that the node had.
    pub name: String,
    /// The node's data directories with ids up to this one are banned. The node may rejoin with a
    /// newer directory.
    pub until: u64,
    /// The id of the command that removed the node.
    pub at: u64,
}

/// The details of a client connection that another node needs to publish the event
/// `connection.closed` if the connection's own node dies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrackedConnection {
    /// The connection's name in listings and events.
    pub name: String,
    /// The user who has logged in on the connection.
    pub user: UserName,
    /// The vhost that the connection has opened.
    pub vhost: VhostName,
    /// The client properties by which applications recognize the client.
    pub properties: Vec<(String, String)>,
}
