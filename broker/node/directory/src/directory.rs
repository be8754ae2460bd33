//! The *directory* says where everything is: it has the mailboxes of this node's actors and
//! sessions, and knows which node leads each queue.
//!
//! Sessions consult it when they first use a queue and when a leader changes, not for each message:
//! they cache the [`Leader`] and are notified of every change. Only direct replies, which have no
//! queue, are looked up one by one.
//!
//! This file records where things are, notifies sessions of changes, and forwards messages. Every
//! update may arrive twice. The crate `warren-replicas` decides which replicas are on this node.
//! Two protocols between nodes build on the directory: `directory/session_ends.rs` ends sessions,
//! and `directory/replies.rs` forwards direct replies.
//!
//! A *session* is the broker's state for one client, whatever its protocol. It *watches* a queue if
//! it has subscribed to the queue's leader changes. A *group* is a queue or the metadata,
//! identified by the id of its Raft group. An *incarnation* is one lifetime of a node's process. A
//! *peer link* is the connection to another node. A *dormant* replica is an idle one without a
//! running actor. A node is *sick* if its disk hangs or is far slower than the majority's.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use actix::prelude::*;
use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::{Mutex, RwLock};
use prost::Message as _;
use rustc_hash::{FxHashMap, FxHashSet};
use warren_cluster::disk_health::Sickness;
use warren_cluster::liveness::PeerState;
use warren_cluster::transport::{Envelope, Port, Transport};
use warren_cluster::{GroupId, NodeId};
use warren_machines::base::Bounds;
use warren_machines::client::ChannelId;
use warren_machines::metadata::{NodeIncarnation, View};
use warren_model::name::{UserName, VhostName};
use warren_proto::node::{
    LeaderAnnouncement, LeaderQuery, NodeMessage, ReplicaCrashed, SessionGone, node_message::Kind,
};
use warren_proto::queue;
use warren_proto::record::{Events, SessionId};

use crate::budget::NodeMemory;
use crate::direct_reply::{AcceptedReply, Registry};
use crate::events;
use crate::mailbox::{Mailbox, MailboxRef, Refused};
use crate::metrics::METRICS;
use crate::statistics::Statistics;

mod backups;
mod clocks;
mod description;
mod inbound;
mod replies;
mod round;
mod running;
mod session_ends;
mod sick_nodes;

use backups::BackupLeases;
pub use description::{Consumer, Crash, Details, Replica};
use inbound::Bounded;
pub use inbound::{Inbound, MailboxPermit};
pub use round::Round;
pub use running::{PeerChanges, Running};
use session_ends::PendingEnds;

/// How many queues may have one session's commands in flight at a time. On each thread, what
/// another client sends waits behind all of those queues, for about a tenth of a second. With
/// fewer, a fanout would be limited by the disks and not by the processors.
pub const FANOUT_WIDTH: usize = 256;

/// Events for a connection's actor that do not come from its socket.
#[derive(Message, Debug)]
#[rtype(result = "()")]
pub enum SessionEvent {
    /// Confirms, answers and deliveries from a queue's leader.
    Events(Events),
    /// A batch of messages from the node's MQTT inbox, and the positions of those that match the
    /// session's subscriptions.
    Round(Arc<Round>, Vec<u32>),
    /// The leader of a queue that the session uses has changed, or what was sent to that leader may
    /// have been lost.
    Leader {
        /// The queue's group.
        group: GroupId,
        /// The queue's current leader.
        leader: Leader,
    },
    /// Most replicas of a queue that the session uses have crashed, and stay down.
    QueueCrashed {
        /// The queue's group.
        group: GroupId,
    },
    /// A queue that the session uses was deleted.
    QueueGone {
        /// The queue's group.
        group: GroupId,
    },
    /// A user or a vhost was deleted: its connections must be closed.
    Deleted(Deleted),
    /// A direct reply for one of the connection's channels.
    Reply(Box<AcceptedReply>),
    /// Another node's answer to a channel's query whether a direct reply-to requester exists.
    ReplyQueueStatus {
        /// The channel that asked.
        channel: ChannelId,
        /// The requester's generated reply-to name.
        queue: String,
        /// Whether the requester still consumes replies.
        exists: bool,
    },
    /// The broker or an operator closes the connection, through no fault of the client.
    Close {
        /// The reason, as text for the client.
        reason: String,
    },
    /// The node closes the connection because it stops or drains.
    Shutdown,
}

/// A deleted object whose connections must be closed.
#[derive(Clone, Debug)]
pub enum Deleted {
    /// The user that a client logged in as.
    User(UserName),
    /// The vhost that a client is connected to.
    Vhost(VhostName),
}

/// Where a queue's commands go.
#[derive(Clone, Debug, Default)]
pub enum Leader {
    /// No leader is known at the moment.
    #[default]
    Unknown,
    /// The leader is on this node and has this mailbox.
    Local(MailboxRef<Inbound>),
    /// The leader is on the given other node.
    Remote(NodeId),
}

/// Why a batch was not sent. Nothing is lost: the session still has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotSent {
    /// Back-pressure: try again in a moment.
    #[error("the mailbox or the peer link is full")]
    Full,
    /// No leader is known: wait for [`SessionEvent::Leader`].
    #[error("the queue has no known leader")]
    NoLeader,
}

/// This node's lookup table of local mailboxes and queue leaders.
pub struct Directory {
    node: NodeId,
    incarnation: u64,
    view: View,
    transport: Arc<dyn Transport>,
    next_session: AtomicU64,
    groups: Mutex<FxHashMap<GroupId, GroupRecord>>,
    running: Running,
    backups: BackupLeases,
    /// Whether this node's view of the metadata has everything that was committed before this
    /// process started.
    up_to_date: AtomicBool,
    stopping: AtomicBool,
    sessions: Mutex<FxHashMap<u64, MailboxRef<SessionEvent>>>,
    /// The "session ended" notices for this node's sessions that queues have not acknowledged yet.
    pending_ends: PendingEnds,
    /// Which other nodes are down, and which of their incarnations and sessions have ended.
    liveness: RwLock<FxHashMap<NodeId, NodeLiveness>>,
    /// The nodes whose disks hang, or are far slower than the majority's.
    sick: RwLock<BTreeMap<NodeId, Sickness>>,
    /// What this node has concluded about the clocks of the cluster's nodes.
    clocks: clocks::Clocks,
    replies: Arc<Registry>,
    statistics: Arc<Statistics>,
    events: events::Events,
    previews: NodeMemory,
    bounds: Bounds,
}

/// Whether another node is down, and up to which number its incarnations (process lifetimes) and
/// sessions have ended.
#[derive(Clone, Copy, Debug, Default)]
struct NodeLiveness {
    /// The node's incarnations (process lifetimes) up to this one were replaced by a restart. That
    /// is the only proof of their end that needs no majority.
    replaced_up_to: u64,
    /// According to the failure detector's latest report, the node cannot be reached.
    is_down: bool,
    /// The node's incarnations (process lifetimes) up to this one are marked down in the metadata.
    /// One that was only partitioned may return.
    marked_down_up_to: u64,
    last_marked_alive: AliveMark,
}

impl NodeLiveness {
    /// The node's latest incarnation that counts as ended.
    fn ended_up_to(&self) -> u64 {
        self.replaced_up_to.max(self.marked_down_up_to)
    }
}

/// The metadata's record that an incarnation (a process lifetime) of a node is alive. Later records
/// compare as greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct AliveMark {
    incarnation: u64,
    /// The incarnation's sessions with lower numbers have ended.
    sessions_from: u64,
}

/// A leader's (recovery epoch, term). Of two leaders, the one with the greater tuple is the current
/// one. The term alone is not enough, because replicas that a forced recovery abandoned may have
/// higher terms.
pub type LeaderEpoch = (u64, u64);

/// What this node knows about one Raft group or transient queue.
#[derive(Default)]
struct GroupRecord {
    /// The mailbox of the group's actor on this node, if it has one.
    mailbox: Option<MailboxRef<Inbound>>,
    leader: Option<NodeId>,
    /// The latest epoch that is known to have had a leader.
    leader_epoch: LeaderEpoch,
    /// The sessions of this node that are told when the leader changes.
    watchers: FxHashSet<SessionId>,
    /// The nodes that have reported a crashed replica since this node last asked who leads the
    /// group.
    crashed: BTreeSet<NodeId>,
}

impl Directory {
    /// Creates an empty directory for this process of the node.
    pub fn new(
        node_incarnation: NodeIncarnation,
        view: View,
        transport: Arc<dyn Transport>,
    ) -> Self {
        Self {
            node: node_incarnation.node,
            incarnation: node_incarnation.incarnation,
            events: events::Events::new(view.clone(), events::Settings::default()),
            view,
            transport,
            next_session: AtomicU64::new(1),
            groups: Mutex::default(),
            running: Running::default(),
            backups: BackupLeases::default(),
            up_to_date: AtomicBool::new(false),
            stopping: AtomicBool::new(false),
            sessions: Mutex::default(),
            pending_ends: PendingEnds::default(),
            liveness: RwLock::default(),
            sick: RwLock::default(),
            clocks: clocks::Clocks::new(node_incarnation.node),
            replies: Arc::default(),
            statistics: Arc::default(),
            previews: NodeMemory::new(usize::MAX),
            bounds: Bounds::DEFAULT,
        }
    }

    /// A node's name, for the log; its id if the metadata do not know it.
    pub fn name_of(&self, node: NodeId) -> String {
        self.view
            .catalog()
            .node(node)
            .map_or_else(|| node.to_string(), |known| known.name.clone())
    }

    /// Sets the memory budget for previews: the copies of their state machines that this node's
    /// leaders keep to deliver messages before the commit. By default there is no limit.
    pub fn with_previews(self, previews: NodeMemory) -> Self {
        Self { previews, ..self }
    }

    /// Replaces the bounds of this node's queues. All nodes must have the same.
    pub fn with_bounds(self, bounds: Bounds) -> Self {
        Self { bounds, ..self }
    }

    /// The bounds that apply to all queues of this node.
    pub fn bounds(&self) -> Bounds {
        self.bounds
    }

    /// The memory budget for previews: the copies of their state machines that this node's leaders
    /// keep to deliver messages before the commit.
    pub fn previews(&self) -> &NodeMemory {
        &self.previews
    }

    /// The statistics that this node's sessions and queues report to.
    pub fn statistics(&self) -> &Arc<Statistics> {
        &self.statistics
    }

    /// This node's id.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// This node's current incarnation: the number of its process, which grows with each restart.
    pub fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// Registers a connection and assigns its session id.
    pub fn open_session(&self, mailbox: impl Mailbox<SessionEvent> + 'static) -> SessionId {
        self.open_session_with(|_| Arc::new(mailbox))
    }

    /// Assigns a session id to a connection, and registers the mailbox that `make_mailbox` builds
    /// for the session's number.
    pub fn open_session_with(
        &self,
        make_mailbox: impl FnOnce(u64) -> MailboxRef<SessionEvent>,
    ) -> SessionId {
        let mut sessions = self.sessions.lock();
        let id = self.next_session.fetch_add(1, Ordering::Relaxed);
        let replaced = sessions.insert(id, make_mailbox(id));
        assert!(replaced.is_none(), "session number {id} is used twice");
        SessionId {
            node: self.node,
            incarnation: self.incarnation,
            id,
        }
    }

    /// Forgets a connection. Events for it are answered with [`SessionGone`] from now on.
    pub fn close_session(&self, session: SessionId) {
        self.sessions.lock().remove(&session.id);
    }

    /// Whether the session belongs to this process, and is still open.
    pub fn has_session(&self, session: SessionId) -> bool {
        self.session_mailbox(session).is_some()
    }

    /// The mailbox of a session of this node, while it is open.
    pub fn session_mailbox(&self, session: SessionId) -> Option<MailboxRef<SessionEvent>> {
        if !self.is_local_session(session) {
            return None;
        }
        self.sessions.lock().get(&session.id).cloned()
    }

    /// Whether `session` was opened by this process of this node. It may have ended since.
    fn is_local_session(&self, session: SessionId) -> bool {
        session.node == self.node && session.incarnation == self.incarnation
    }

    /// Records the failure detector's latest report on a node. If the node is down, forgets that it
    /// leads any replicated queue. If the node has restarted since the report before, returns the
    /// incarnation up to which all its processes have ended.
    pub fn update_peer_state(&self, node: NodeId, state: PeerState) -> Option<u64> {
        let replaced_up_to = state.incarnation().saturating_sub(1);
        let mut nodes = self.liveness.write();
        let liveness = nodes.entry(node).or_default();
        liveness.is_down = !state.is_up();
        let previous = std::mem::replace(&mut liveness.replaced_up_to, replaced_up_to);
        // Released first, to avoid a deadlock: `leader_is` takes this lock while it holds that of
        // the groups.
        drop(nodes);

        if !state.is_up() {
            self.clear_leaderships_of(node);
        }
        // A previous value of 0 means that no incarnation of the node was known.
        let has_restarted = previous > 0 && previous < replaced_up_to;
        has_restarted.then_some(replaced_up_to)
    }

    /// Whether the failure detector's latest report says that `node` cannot be reached.
    fn is_down(&self, node: NodeId) -> bool {
        self.liveness
            .read()
            .get(&node)
            .is_some_and(|liveness| liveness.is_down)
    }

    /// Records that the metadata mark all incarnations of `node` up to `incarnation` as down.
    pub fn marked_down(&self, node: NodeId, incarnation: u64) {
        let mut nodes = self.liveness.write();
        let liveness = nodes.entry(node).or_default();
        liveness.marked_down_up_to = liveness.marked_down_up_to.max(incarnation);
    }

    /// Records that the metadata mark an incarnation of `node` as alive, perhaps again. Its
    /// sessions with numbers below `sessions_from` have ended.
    pub fn marked_alive(&self, node: NodeId, incarnation: u64, sessions_from: u64) {
        let mut nodes = self.liveness.write();
        let liveness = nodes.entry(node).or_default();
        let predecessor = incarnation.saturating_sub(1);
        liveness.marked_down_up_to = liveness.marked_down_up_to.min(predecessor);

        let mark = AliveMark {
            incarnation,
            sessions_from,
        };
        liveness.last_marked_alive = liveness.last_marked_alive.max(mark);
    }

    /// Each node's latest incarnation (process lifetime) that counts as ended.
    pub fn ended_incarnations(&self) -> Vec<(NodeId, u64)> {
        let nodes = self.liveness.read();
        nodes
            .iter()
            .map(|(node, liveness)| (*node, liveness.ended_up_to()))
            .collect()
    }

    /// Sets whether and where this node publishes events. By default it publishes none.
    pub fn with_events(self, settings: events::Settings) -> Self {
        Self {
            events: events::Events::new(self.view.clone(), settings),
            ..self
        }
    }

    /// Where this node reports events, for the console and the event exchange.
    pub fn events(&self) -> &events::Events {
        &self.events
    }

    /// Whether the session counts as ended because its node went down. No state must be created for
    /// such a session, because nothing would clean it up.
    pub fn has_ended(&self, session: SessionId) -> bool {
        let nodes = self.liveness.read();
        let Some(liveness) = nodes.get(&session.node) else {
            return false;
        };
        let mark = liveness.last_marked_alive;
        let predates_rejoin =
            session.incarnation == mark.incarnation && session.id < mark.sessions_from;
        session.incarnation <= liveness.ended_up_to() || predates_rejoin
    }

    /// The mailboxes of all open sessions, and the next session number, which is greater than the
    /// numbers of all those sessions.
    pub fn session_mailboxes(&self) -> (Vec<MailboxRef<SessionEvent>>, u64) {
        let sessions = self.sessions.lock();
        let mailboxes = sessions.values().cloned().collect();
        (mailboxes, self.next_session.load(Ordering::Relaxed))
    }

    /// Subscribes the session to the queue's leader changes. Returns the current leader.
    pub fn watch(&self, group: GroupId, session: SessionId) -> Leader {
        let mut groups = self.groups.lock();
        let record = self.record_of(&mut groups, group);
        record.watchers.insert(session);
        let leader = self.resolve_leader(record);
        let must_ask = record.leader.is_none();
        drop(groups);

        if must_ask {
            self.ask(group, false);
        }
        leader
    }

    /// Unsubscribes the session from the queue's leader changes.
    pub fn unwatch(&self, group: GroupId, session: SessionId) {
        // Pending "session ended" notices need the record, to be sent to each new leader.
        let has_pending_ends = self.pending_ends.has_any(group);
        if let Some(entry) = self.groups.lock().get_mut(&group) {
            entry.watchers.remove(&session);
        }
        if !has_pending_ends {
            self.remove_record_if_unused(group);
        }
    }

    /// Whether this node leads the queue, as far as it knows. If it has a replica and knows of no
    /// leader, it asks for one, because a dormant queue would elect none.
    pub fn leads(&self, group: GroupId) -> bool {
        let Some(leader) = self.groups.lock().get(&group).map(|entry| entry.leader) else {
            return false;
        };
        if leader.is_none() {
            self.ask(group, true);
        }
        leader == Some(self.node)
    }

    /// The home node of a transient queue, which acts as its leader. `None` for any other group.
    fn home_node(&self, group: GroupId) -> Option<NodeId> {
        self.view
            .queue_by_group(group)?
            .home()
            .map(|home| home.node)
    }

    /// The record of `group` in `groups`, which is created if it is missing. The record of a
    /// transient queue gets its home node as the leader.
    fn record_of<'a>(
        &self,
        groups: &'a mut FxHashMap<GroupId, GroupRecord>,
        group: GroupId,
    ) -> &'a mut GroupRecord {
        let record = groups.entry(group).or_default();
        if record.leader.is_none() {
            record.leader = self.home_node(group);
        }
        record
    }

    /// Where commands for the group of `record` must go.
    fn resolve_leader(&self, record: &GroupRecord) -> Leader {
        match (record.leader, &record.mailbox) {
            (Some(node), Some(mailbox)) if node == self.node => Leader::Local(mailbox.clone()),
            (Some(node), _) if node != self.node => Leader::Remote(node),
            _ => Leader::Unknown,
        }
    }

    /// Asks the queue's replicas who leads; the answer comes as [`SessionEvent::Leader`].
    /// `can_wait` is passed on as [`LeaderQuery::can_wait`].
    pub fn ask(&self, group: GroupId, can_wait: bool) {
        let Some(queue) = self.view.queue_by_group(group) else {
            return;
        };
        if let Some(entry) = self.groups.lock().get_mut(&group) {
            // Forget the known crashes: replicas that are still down will report theirs again.
            entry.crashed.clear();
        }
        for replica in queue.replicas() {
            if *replica == self.node {
                let query = Inbound::LeaderQuery {
                    from: self.node,
                    can_wait,
                };
                self.deliver(group, query);
            } else {
                self.tell(*replica, Kind::LeaderQuery(LeaderQuery { group, can_wait }));
            }
        }
    }

    /// Sends one batch of a session's commands to the queue's leader. If the leader is unknown,
    /// asks the replicas who leads, and returns an error.
    pub fn send(&self, group: GroupId, leader: &Leader, batch: Bytes) -> Result<(), NotSent> {
        match leader {
            Leader::Unknown => {
                self.ask(group, false);
                Err(NotSent::NoLeader)
            }
            Leader::Local(mailbox) => match mailbox.offer(Inbound::batch(self.node, batch)) {
                Ok(()) => Ok(()),
                Err(Refused::Full) => {
                    METRICS.mailbox_full.inc();
                    Err(NotSent::Full)
                }
                Err(Refused::Closed) => Err(NotSent::NoLeader),
            },
            Leader::Remote(node) => self
                .post(*node, Port::QUEUE, group, batch)
                .map_err(|_| NotSent::Full),
        }
    }

    /// Asks the queue's leader to resend a session's unsettled deliveries.
    pub fn resync(&self, group: GroupId, leader: &Leader, request: queue::Resync) {
        // If the request is lost, the session's retry timer repeats it.
        match leader {
            Leader::Unknown => {}
            Leader::Local(mailbox) => {
                let _ = mailbox.offer(Inbound::Resync(request));
            }
            Leader::Remote(node) => {
                let _ = self.post(*node, Port::RESYNC, group, request.encode_to_vec().into());
            }
        }
    }

    /// Removes the directory's record of the group if no session watches the group and it has no
    /// local actor.
    fn remove_record_if_unused(&self, group: GroupId) {
        if let Entry::Occupied(entry) = self.groups.lock().entry(group)
            && entry.get().watchers.is_empty()
            && entry.get().mailbox.is_none()
        {
            entry.remove();
        }
    }

    /// Records the mailbox of the group's actor, which runs on this node or is about to.
    pub fn register(&self, group: GroupId, mailbox: MailboxRef<Inbound>) {
        self.running.enter(group, mailbox.clone());
        self.register_dormant(group, mailbox);
    }

    /// Records the mailbox of the group's replica on this node, without counting its actor as
    /// running. The mailbox starts the actor when that is needed.
    pub fn register_dormant(&self, group: GroupId, mailbox: MailboxRef<Inbound>) {
        let mut groups = self.groups.lock();
        let record = self.record_of(&mut groups, group);
        record.mailbox = Some(Arc::new(Bounded::new(mailbox)));
        self.notify_leader(group, record);
    }

    /// The mailbox of the group's actor on this node, if it has one.
    pub fn mailbox(&self, group: GroupId) -> Option<MailboxRef<Inbound>> {
        self.groups.lock().get(&group)?.mailbox.clone()
    }

    /// The set of this node's running queue and metadata actors, which are told when another node's
    /// state changes.
    pub fn running(&self) -> &Running {
        &self.running
    }

    /// Sends a message to the group's actor on this node. Drops it if there is no actor or its
    /// mailbox is full.
    pub fn deliver(&self, group: GroupId, message: Inbound) {
        let Some(mailbox) = self.mailbox(group) else {
            return;
        };
        let result = mailbox.offer(message);
        if result == Err(Refused::Full) {
            METRICS.mailbox_full.inc();
            tracing::debug!(group, "a full mailbox dropped a message");
        }
    }

    /// Delivers a message that must not be lost, even to a full mailbox. The actor's own activity
    /// must bound the number of such messages.
    pub fn deliver_always(&self, group: GroupId, message: Inbound) {
        if let Some(mailbox) = self.mailbox(group) {
            mailbox.force_send(message);
        }
    }

    /// Records the group's leader for an epoch, and tells the sessions that watch the group.
    ///
    /// A `leader` of `None` is ignored, and so is its epoch: a replica that campaigns and is then
    /// removed has an epoch that its group may never reach.
    pub fn leader_is(&self, group: GroupId, leader_epoch: LeaderEpoch, leader: Option<NodeId>) {
        let Some(leader) = leader else {
            return;
        };
        let mut groups = self.groups.lock();
        let Some(entry) = groups.get_mut(&group) else {
            return;
        };
        // A leader that is elected again is announced again: it may have dropped deliveries in
        // between.
        let is_known = leader_epoch == entry.leader_epoch && entry.leader == Some(leader);
        if is_known || leader_epoch < entry.leader_epoch {
            return;
        }
        entry.leader_epoch = leader_epoch;

        if self.is_down(leader) && self.home_node(group).is_none() {
            // The leader is not recorded. No further report would come if its node stayed away, so
            // the sessions must go on asking who leads.
            tracing::debug!(group, "a leader is reported whose node is down");
            if entry.leader.is_some() {
                self.clear_leader(group, entry);
            }
            return;
        }

        entry.leader = Some(leader);
        entry.crashed.clear();
        self.notify_leader(group, entry);
        drop(groups);
        self.resend_session_ends(group);
    }

    /// Records that the group's replica on `node` has crashed and stays down. If a majority of the
    /// replicas have crashed, notifies the sessions that watch the queue.
    pub fn replica_crashed(&self, node: NodeId, group: GroupId) {
        let Some(queue) = self.view.queue_by_group(group) else {
            return;
        };
        let mut groups = self.groups.lock();
        let Some(entry) = groups.get_mut(&group) else {
            return;
        };
        entry.crashed.insert(node);
        if entry.leader == Some(node) {
            // Clearing the leader makes the sessions ask who leads now, and every replica answers
            // that query.
            self.clear_leader(group, entry);
        }

        if 2 * entry.crashed.len() > queue.replicas().len() {
            // The mailbox bound can be ignored: replicas only report a crash when it happens and
            // when they are asked.
            self.force_send_to_watchers(&entry.watchers, || SessionEvent::QueueCrashed { group });
        }
    }

    /// Tells the node `to`, or all nodes, that this node's replica of the group has crashed and
    /// stays down, or that it has restarted after such a crash (`is_over`).
    pub fn announce_crash(&self, group: GroupId, is_over: bool, to: Option<NodeId>) {
        let nodes = match to {
            Some(node) => vec![node],
            None => self.peers().into_iter().chain([self.node]).collect(),
        };
        for node in nodes {
            if node != self.node {
                self.tell(
                    node,
                    Kind::ReplicaCrashed(ReplicaCrashed { group, is_over }),
                );
            } else if !is_over {
                self.replica_crashed(node, group);
            }
        }
    }

    /// Forgets that `node` leads any replicated queue, because it is unreachable or its disk is too
    /// slow. The sessions that use those queues then ask for the next leader.
    fn clear_leaderships_of(&self, node: NodeId) {
        let mut groups = self.groups.lock();
        for (group, entry) in groups.iter_mut() {
            if entry.leader == Some(node) && self.home_node(*group).is_none() {
                self.clear_leader(*group, entry);
            }
        }
    }

    /// Tells the sessions of the queues that `node` leads to resend their batches, because messages
    /// on the connection to that node may have been lost.
    pub fn peer_link_reset(&self, node: NodeId) {
        self.pending_ends.reset_backoff();
        let groups = self.groups.lock();
        for (group, entry) in groups.iter() {
            if entry.leader == Some(node) {
                self.notify_leader(*group, entry);
            }
        }
    }

    /// Forgets a queue that was deleted on all nodes, and tells the sessions that watch it. Returns
    /// the mailbox of its actor, if this node has one.
    pub fn queue_gone(&self, group: GroupId) -> Option<MailboxRef<Inbound>> {
        self.queue_ended(group);
        self.running.leave(group);
        self.groups.lock().remove(&group)?.mailbox
    }

    /// Tells the sessions that watch a queue that it was deleted. The metadata that sessions see
    /// must already show the deletion.
    pub fn queue_ended(&self, group: GroupId) {
        let watchers = self
            .groups
            .lock()
            .get_mut(&group)
            .map(|entry| std::mem::take(&mut entry.watchers));
        if let Some(watchers) = watchers {
            self.force_send_to_watchers(&watchers, || SessionEvent::QueueGone { group });
        }
    }

    /// Unregisters the group's actor because this node's replica is removed, while the queue
    /// continues on other nodes. Returns the actor's mailbox.
    pub fn replica_removed(&self, group: GroupId) -> Option<MailboxRef<Inbound>> {
        self.running.leave(group);

        let mut groups = self.groups.lock();
        let entry = groups.get_mut(&group)?;
        let mailbox = entry.mailbox.take();
        if entry.leader == Some(self.node) {
            self.clear_leader(group, entry);
        }
        drop(groups);

        self.remove_record_if_unused(group);
        mailbox
    }

    /// Handles a node's report that it has no replica of the group. If that node was recorded as
    /// the leader, asks the other nodes who leads.
    pub fn no_replica(&self, node: NodeId, group: GroupId) {
        let mut groups = self.groups.lock();
        let Some(entry) = groups.get_mut(&group) else {
            return;
        };
        if entry.leader != Some(node) || self.home_node(group).is_some() {
            return;
        }
        self.clear_leader(group, entry);
        drop(groups);

        self.ask(group, false);
    }

    /// Records that this node's view of the metadata has everything that was committed before this
    /// process started.
    pub fn caught_up(&self) {
        self.up_to_date.store(true, Ordering::Release);
    }

    /// Whether this node's view of the metadata is recent enough to act on its queue placements.
    pub fn is_up_to_date(&self) -> bool {
        self.up_to_date.load(Ordering::Acquire)
    }

    /// Records that the node is shutting down, and only waits until its transient queues have
    /// forwarded their dead-lettered messages.
    pub fn set_stopping(&self) {
        self.stopping.store(true, Ordering::Release);
    }

    /// Whether the node is shutting down, and only waits until its transient queues have forwarded
    /// their dead-lettered messages.
    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// Forgets who leads the group, and tells the watching sessions that its leader is unknown.
    fn clear_leader(&self, group: GroupId, record: &mut GroupRecord) {
        record.leader = None;
        self.notify_leader(group, record);
    }

    /// Tells the watching sessions who leads the group.
    fn notify_leader(&self, group: GroupId, record: &GroupRecord) {
        let leader = self.resolve_leader(record);
        // The mailbox bound can be ignored: one message per change of a queue that the session
        // uses.
        self.force_send_to_watchers(&record.watchers, || SessionEvent::Leader {
            group,
            leader: leader.clone(),
        });
    }

    /// Sends an event to each of `watchers` that is still open, even if its mailbox is full.
    fn force_send_to_watchers(
        &self,
        watchers: &FxHashSet<SessionId>,
        make_event: impl Fn() -> SessionEvent,
    ) {
        let sessions = self.sessions.lock();
        for watcher in watchers {
            if let Some(mailbox) = sessions.get(&watcher.id) {
                mailbox.force_send(make_event());
            }
        }
    }

    /// Delivers a queue's events to a local session. Returns whether the session exists.
    pub fn session_events(&self, session: u64, events: Events) -> bool {
        let Some(mailbox) = self.sessions.lock().get(&session).cloned() else {
            return false;
        };
        // The mailbox bound can be ignored: deliveries are limited by the consumers' credit, other
        // events by the session's window of unapplied commands.
        mailbox.force_send(SessionEvent::Events(events));
        true
    }

    /// Wraps a queue's events for a session on another node.
    pub fn envelope(session: SessionId, events: &Events) -> Envelope {
        let mut bytes = BytesMut::new();
        bytes.put_u64_le(session.incarnation);
        events.encode(&mut bytes);
        Envelope {
            port: Port::SESSION,
            to: session.id,
            payload: bytes.freeze(),
        }
    }

    /// Queues an envelope for sending on the connection to `node`. Returns the envelope if that
    /// connection's buffer is full.
    pub fn post_envelope(&self, node: NodeId, envelope: Envelope) -> Result<(), Envelope> {
        self.transport
            .send(node, envelope)
            .map_err(|error| error.into_envelope())
    }

    /// Builds an envelope and queues it with [`Directory::post_envelope`].
    pub fn post(&self, node: NodeId, port: Port, to: u64, payload: Bytes) -> Result<(), Envelope> {
        self.post_envelope(node, Envelope { port, to, payload })
    }

    /// Sends a best-effort message to another node. Returns whether the connection to that node
    /// accepted it.
    pub fn tell(&self, node: NodeId, kind: Kind) -> bool {
        let payload = NodeMessage { kind: Some(kind) }.encode_to_vec().into();
        let is_taken = self.post(node, Port::NODE, 0, payload).is_ok();
        if !is_taken {
            tracing::debug!(
                node,
                "a node message was dropped: the peer link is full or down"
            );
        }
        is_taken
    }

    /// Tells `node` that this node leads the group. Returns whether the peer link accepted the
    /// message.
    pub fn tell_leader(&self, node: NodeId, group: GroupId, leader_epoch: LeaderEpoch) -> bool {
        self.tell(node, leader_is(group, leader_epoch, self.node))
    }

    /// Tells the node `to` that a session does not exist.
    pub fn session_gone(&self, group: GroupId, session: SessionId, to: NodeId) {
        let gone = SessionGone {
            group,
            node: session.node,
            incarnation: session.incarnation,
            id: session.id,
        };
        self.tell(to, Kind::SessionGone(gone));
    }

    /// The other nodes that have sent something recently, followed by this node.
    pub fn reachable(&self) -> Vec<NodeId> {
        self.transport
            .peers()
            .into_iter()
            .filter(|(_, state)| matches!(state, PeerState::Up { .. }))
            .map(|(node, _)| node)
            .chain([self.node])
            .collect()
    }

    /// The other nodes that have connected and authenticated since this process started.
    pub fn peers(&self) -> Vec<NodeId> {
        self.transport
            .peers()
            .into_iter()
            .map(|(node, _)| node)
            .collect()
    }
}

/// The message that announces a group's leader to another node.
pub fn leader_is(group: GroupId, leader_epoch: LeaderEpoch, leader: NodeId) -> Kind {
    let (recovery_epoch, term) = leader_epoch;
    Kind::LeaderAnnouncement(LeaderAnnouncement {
        group,
        term,
        leader,
        recovery_epoch,
    })
}

#[cfg(test)]
mod tests;
