//! Where everything is: the mailboxes of this node's actors and sessions, and which node leads each
//! queue.
//!
//! Sessions consult it when they first use a queue and when a leader changes, not for each message:
//! they cache the [`Leader`] and are notified of every change. Only direct replies, which have no
//! queue, are looked up one by one.
//!
//! This file records where things are, notifies sessions of changes, and forwards messages. Every
//! update may arrive twice. [`replicas`](warren_replicas::replicas) decides which replicas are on
//! this node. Two protocols between nodes build on it: `directory/session_ends.rs` ends sessions,
//! and `directory/replies.rs` forwards direct replies.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use actix::prelude::*;
use bytes::{BufMut, Bytes, BytesMut};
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

/// How many queues may work for one session at a time. What another client sends waits behind all
/// of them on each thread, for about a tenth of a second. With fewer, a fanout would wait for the
/// disks and not for the processors.
pub const FANOUT_WIDTH: usize = 256;

/// Events for a connection's actor that do not come from its socket.
#[derive(Message, Debug)]
#[rtype(result = "()")]
pub enum SessionEvent {
    /// Confirms, answers and deliveries from a queue's leader.
    Events(Events),
    /// An inbox's messages, and the positions of those that match the session's subscriptions.
    Round(Arc<Round>, Vec<u32>),
    /// The leader of a watched queue changed, or what was sent to it may have been lost.
    Leader {
        /// The queue's group.
        group: GroupId,
        /// The queue's current leader.
        leader: Leader,
    },
    /// Most replicas of a watched queue have crashed, and stay down.
    QueueCrashed {
        /// The queue's group.
        group: GroupId,
    },
    /// A watched queue was deleted.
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
    groups: Mutex<FxHashMap<GroupId, Group>>,
    running: Running,
    backups: BackupLeases,
    /// Whether this node's view of the metadata has everything that was committed before this
    /// incarnation started.
    up_to_date: AtomicBool,
    stopping: AtomicBool,
    sessions: Mutex<FxHashMap<u64, MailboxRef<SessionEvent>>>,
    /// The "session ended" notices for this node's sessions that queues have not acknowledged yet.
    pending_ends: PendingEnds,
    /// Incarnations of other nodes that have ended.
    ended: RwLock<FxHashMap<NodeId, Ended>>,
    /// The nodes whose disks hang, or are far slower than the majority's.
    sick: RwLock<BTreeMap<NodeId, Sickness>>,
    clocks: clocks::Clocks,
    replies: Arc<Registry>,
    statistics: Arc<Statistics>,
    events: events::Events,
    previews: NodeMemory,
    bounds: Bounds,
}

/// Watermarks for a node's ended incarnations.
#[derive(Clone, Copy, Debug, Default)]
struct Ended {
    /// Incarnations up to this one have a successor. That is the only proof of their end that needs
    /// no majority.
    replaced: u64,
    /// According to the failure detector's latest report, the node cannot be reached.
    is_down: bool,
    /// Incarnations up to this one are marked down in the metadata. One that was only partitioned
    /// may return.
    concluded: u64,
    /// The latest incarnation that was marked alive, and a session number: that incarnation's
    /// sessions with lower numbers have ended.
    returned: (u64, u64),
}

/// A leader's (recovery epoch, term). Of two leaders, the one with the greater tuple is the current
/// one. The term alone is not enough, because replicas that a forced recovery abandoned may have
/// higher terms.
pub type LeaderEpoch = (u64, u64);

#[derive(Default)]
struct Group {
    mailbox: Option<MailboxRef<Inbound>>,
    leader: Option<NodeId>,
    /// The latest epoch that is known to have had a leader.
    leader_epoch: LeaderEpoch,
    watchers: FxHashSet<SessionId>,
    /// The nodes that have reported a crashed replica since this node last asked who leads the
    /// group.
    crashed: BTreeSet<NodeId>,
}

impl Directory {
    /// An empty directory for an incarnation of this node.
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
            ended: RwLock::default(),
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

    /// Sets the budget for the previews of all leaders on this node. By default there is no limit.
    pub fn with_previews(self, previews: NodeMemory) -> Self {
        Self { previews, ..self }
    }

    /// Replaces the bounds of this node's queues. All nodes must have the same.
    pub fn with_bounds(self, bounds: Bounds) -> Self {
        Self { bounds, ..self }
    }

    pub fn bounds(&self) -> Bounds {
        self.bounds
    }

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

    /// This node's current incarnation.
    pub fn incarnation(&self) -> u64 {
        self.incarnation
    }

    fn groups(&self) -> MutexGuard<'_, FxHashMap<GroupId, Group>> {
        self.groups.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn sessions(&self) -> MutexGuard<'_, FxHashMap<u64, MailboxRef<SessionEvent>>> {
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a connection and assigns its session id.
    pub fn open_session(&self, mailbox: impl Mailbox<SessionEvent> + 'static) -> SessionId {
        self.open_session_with(|_| Arc::new(mailbox))
    }

    /// Like [`Directory::open_session`], for a mailbox that depends on the session's number.
    pub fn open_session_with(
        &self,
        mailbox: impl FnOnce(u64) -> MailboxRef<SessionEvent>,
    ) -> SessionId {
        let mut sessions = self.sessions();
        let id = self.next_session.fetch_add(1, Ordering::Relaxed);
        sessions.insert(id, mailbox(id));
        SessionId {
            node: self.node,
            incarnation: self.incarnation,
            id,
        }
    }

    /// Forgets a connection. Events for it are answered with [`SessionGone`] from now on.
    pub fn close_session(&self, session: SessionId) {
        self.sessions().remove(&session.id);
    }

    /// Whether the session is open in this incarnation of this node.
    pub fn has_session(&self, session: SessionId) -> bool {
        self.session_mailbox(session).is_some()
    }

    /// The mailbox of a session of this node, while it is open.
    pub fn session_mailbox(&self, session: SessionId) -> Option<MailboxRef<SessionEvent>> {
        let is_local = (session.node, session.incarnation) == (self.node, self.incarnation);
        self.sessions()
            .get(&session.id)
            .filter(|_| is_local)
            .cloned()
    }

    /// Records the failure detector's latest report on a node. If it has restarted since the report
    /// before, returns the incarnation up to which all have ended.
    pub fn peer_is(&self, node: NodeId, state: PeerState) -> Option<u64> {
        let mut nodes = self.ended.write().unwrap_or_else(PoisonError::into_inner);
        let ended = nodes.entry(node).or_default();
        let replaced = state.incarnation().saturating_sub(1);
        ended.is_down = !state.is_up();
        let before = std::mem::replace(&mut ended.replaced, replaced);
        // `leader_is` takes this lock while it holds that of the groups.
        drop(nodes);
        if !state.is_up() {
            self.node_down(node);
        }
        (1..replaced).contains(&before).then_some(replaced)
    }

    fn is_down(&self, node: NodeId) -> bool {
        self.ended
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .get(&node)
            .is_some_and(|ended| ended.is_down)
    }

    /// Records that the metadata mark the node's incarnations up to this one as down.
    pub fn marked_down(&self, node: NodeId, incarnation: u64) {
        let mut ended = self.ended.write().unwrap_or_else(PoisonError::into_inner);
        let ended = ended.entry(node).or_default();
        ended.concluded = ended.concluded.max(incarnation);
    }

    /// Records that the metadata mark this incarnation as alive, perhaps again. Its sessions below
    /// `from` have ended.
    pub fn marked_alive(&self, node: NodeId, incarnation: u64, from: u64) {
        let mut ended = self.ended.write().unwrap_or_else(PoisonError::into_inner);
        let ended = ended.entry(node).or_default();
        ended.concluded = ended.concluded.min(incarnation.saturating_sub(1));
        ended.returned = ended.returned.max((incarnation, from));
    }

    /// Each node's latest incarnation that counts as ended.
    pub fn ended_incarnations(&self) -> Vec<(NodeId, u64)> {
        let ended = self.ended.read().unwrap_or_else(PoisonError::into_inner);
        let latest =
            |(node, ended): (&NodeId, &Ended)| (*node, ended.replaced.max(ended.concluded));
        ended.iter().map(latest).collect()
    }

    /// The same directory, whose events go where these settings say.
    pub fn with_events(self, settings: events::Settings) -> Self {
        Self {
            events: events::Events::new(self.view.clone(), settings),
            ..self
        }
    }

    pub fn events(&self) -> &events::Events {
        &self.events
    }

    /// Whether the session counts as ended because its node went down. Nothing would clean up state
    /// that is created for it now.
    pub fn has_ended(&self, session: SessionId) -> bool {
        let ended = self.ended.read().unwrap_or_else(PoisonError::into_inner);
        ended.get(&session.node).is_some_and(|ended| {
            let (returned, from) = ended.returned;
            session.incarnation <= ended.replaced.max(ended.concluded)
                || session.incarnation == returned && session.id < from
        })
    }

    /// The mailboxes of all open sessions, and the next session number, which is greater than all
    /// of theirs.
    pub fn session_mailboxes(&self) -> (Vec<MailboxRef<SessionEvent>>, u64) {
        let sessions = self.sessions();
        let mailboxes = sessions.values().cloned().collect();
        (mailboxes, self.next_session.load(Ordering::Relaxed))
    }

    /// Subscribes the session to the queue's leader changes. Returns the current leader.
    pub fn watch(&self, group: GroupId, session: SessionId) -> Leader {
        let (leader, ask) = {
            let mut groups = self.groups();
            let entry = groups.entry(group).or_default();
            if entry.leader.is_none() {
                entry.leader = self.home(group);
            }
            entry.watchers.insert(session);
            (self.resolve_leader(entry), entry.leader.is_none())
        };
        if ask {
            self.ask(group, false);
        }
        leader
    }

    /// Cancels a [`Directory::watch`].
    pub fn unwatch(&self, group: GroupId, session: SessionId) {
        let ends = self.pending_ends.has_any(group);
        if let Some(entry) = self.groups().get_mut(&group) {
            entry.watchers.remove(&session);
        }
        if !ends {
            self.forget(group);
        }
    }

    /// Whether this node leads the queue, as far as it knows. If it has a replica and knows of no
    /// leader, it asks for one, because a dormant queue would elect none.
    pub fn leads(&self, group: GroupId) -> bool {
        let leader = self.groups().get(&group).map(|entry| entry.leader);
        if leader == Some(None) {
            self.ask(group, true);
        }
        leader == Some(Some(self.node))
    }

    /// The home node of a transient queue, which acts as its leader.
    fn home(&self, group: GroupId) -> Option<NodeId> {
        self.view
            .queue_by_group(group)?
            .home()
            .map(|home| home.node)
    }

    fn resolve_leader(&self, group: &Group) -> Leader {
        match (group.leader, &group.mailbox) {
            (Some(node), Some(mailbox)) if node == self.node => Leader::Local(mailbox.clone()),
            (Some(node), _) if node != self.node => Leader::Remote(node),
            _ => Leader::Unknown,
        }
    }

    /// Asks the replicas who leads; the answer comes as [`SessionEvent::Leader`]. See
    /// [`LeaderQuery::can_wait`].
    pub fn ask(&self, group: GroupId, can_wait: bool) {
        let Some(queue) = self.view.queue_by_group(group) else {
            return;
        };
        if let Some(entry) = self.groups().get_mut(&group) {
            // Forget the known crashes: replicas that are still down will report theirs again.
            entry.crashed.clear();
        }
        for replica in queue.replicas() {
            if *replica == self.node {
                self.deliver(
                    group,
                    Inbound::LeaderQuery {
                        from: self.node,
                        can_wait,
                    },
                );
            } else {
                self.tell(*replica, Kind::LeaderQuery(LeaderQuery { group, can_wait }));
            }
        }
    }

    /// Sends one batch of a session's commands.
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
        match leader {
            Leader::Unknown => {}
            // If the request is lost, the session's retry timer repeats it.
            Leader::Local(mailbox) => drop(mailbox.offer(Inbound::Resync(request))),
            Leader::Remote(node) => {
                drop(self.post(*node, Port::RESYNC, group, request.encode_to_vec().into()))
            }
        }
    }

    /// Removes the directory's record of the group if no session watches the group and it has no
    /// local actor.
    fn forget(&self, group: GroupId) {
        if let Entry::Occupied(entry) = self.groups().entry(group)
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

    /// The same for a mailbox that starts its actor when that is needed.
    pub fn register_dormant(&self, group: GroupId, mailbox: MailboxRef<Inbound>) {
        let mut groups = self.groups();
        let entry = groups.entry(group).or_default();
        entry.mailbox = Some(Arc::new(Bounded::new(mailbox)));
        if entry.leader.is_none() {
            entry.leader = self.home(group);
        }
        self.notify(group, entry);
    }

    /// The group's actor on this node.
    pub fn mailbox(&self, group: GroupId) -> Option<MailboxRef<Inbound>> {
        self.groups().get(&group)?.mailbox.clone()
    }

    /// The actors that are told when another node changes.
    pub fn running(&self) -> &Running {
        &self.running
    }

    /// Sends a message to the group's actor on this node. Drops it if there is no actor or its
    /// mailbox is full.
    pub fn deliver(&self, group: GroupId, message: Inbound) {
        if let Some(mailbox) = self.mailbox(group)
            && matches!(mailbox.offer(message), Err(Refused::Full))
        {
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

    /// Records the group's leader for an epoch. `None` says nothing: a replica that campaigns and
    /// is then removed has an epoch that its group may never reach.
    pub fn leader_is(&self, group: GroupId, leader_epoch: LeaderEpoch, leader: Option<NodeId>) {
        let mut groups = self.groups();
        let Some(entry) = groups.get_mut(&group).filter(|_| leader.is_some()) else {
            return;
        };
        // A leader that is elected again is announced again: it may have dropped deliveries in
        // between.
        if leader_epoch < entry.leader_epoch
            || (leader_epoch, leader) == (entry.leader_epoch, entry.leader)
        {
            return;
        }
        entry.leader_epoch = leader_epoch;
        if leader.is_some_and(|node| self.is_down(node)) && self.home(group).is_none() {
            // No further report would come if that node stayed away, so the sessions must go on
            // asking who leads.
            tracing::debug!(group, "a leader is reported whose node is down");
            if entry.leader.take().is_some() {
                self.notify(group, entry);
            }
        } else {
            entry.leader = leader;
            entry.crashed.clear();
            self.notify(group, entry);
            drop(groups);
            self.repeat_ends(group);
        }
    }

    /// Records that the group's replica on `node` has crashed and stays down. If a majority of the
    /// replicas have crashed, notifies the sessions that watch the queue.
    pub fn replica_crashed(&self, node: NodeId, group: GroupId) {
        let Some(queue) = self.view.queue_by_group(group) else {
            return;
        };
        let mut groups = self.groups();
        let Some(entry) = groups.get_mut(&group) else {
            return;
        };
        entry.crashed.insert(node);
        if entry.leader == Some(node) {
            // Clearing the leader makes the sessions ask who leads now, and every replica answers
            // that query.
            entry.leader = None;
            self.notify(group, entry);
        }
        if 2 * entry.crashed.len() <= queue.replicas().len() {
            return;
        }
        let sessions = self.sessions();
        for watcher in &entry.watchers {
            if let Some(mailbox) = sessions.get(&watcher.id) {
                // The mailbox bound can be ignored: replicas only report a crash when it happens
                // and when they are asked.
                mailbox.force_send(SessionEvent::QueueCrashed { group });
            }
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

    /// Clears the leader of the groups that an unreachable or sick node led. Their sessions ask for
    /// the next leader.
    fn node_down(&self, node: NodeId) {
        let mut groups = self.groups();
        for (group, entry) in groups.iter_mut() {
            if entry.leader == Some(node) && self.home(*group).is_none() {
                entry.leader = None;
                self.notify(*group, entry);
            }
        }
    }

    /// Tells the sessions of the queues that `node` leads to resend, because messages on its peer
    /// link may have been lost.
    pub fn peer_link_reset(&self, node: NodeId) {
        self.pending_ends.hurry();
        let groups = self.groups();
        for (group, entry) in groups.iter() {
            if entry.leader == Some(node) {
                self.notify(*group, entry);
            }
        }
    }

    /// The queue was deleted on all nodes. Returns the mailbox of its actor, if this node has one.
    pub fn queue_gone(&self, group: GroupId) -> Option<MailboxRef<Inbound>> {
        self.queue_ended(group);
        self.running.leave(group);
        self.groups().remove(&group)?.mailbox
    }

    /// Tells the sessions that watch a queue that it was deleted. The published catalog must say so
    /// already.
    pub fn queue_ended(&self, group: GroupId) {
        let watchers = self
            .groups()
            .get_mut(&group)
            .map(|entry| std::mem::take(&mut entry.watchers));
        let sessions = self.sessions();
        for mailbox in watchers
            .iter()
            .flatten()
            .filter_map(|watcher| sessions.get(&watcher.id))
        {
            mailbox.force_send(SessionEvent::QueueGone { group });
        }
    }

    /// Unregisters the group's actor because this node's replica is removed, while the queue
    /// continues on other nodes. Returns the actor's mailbox.
    pub fn replica_removed(&self, group: GroupId) -> Option<MailboxRef<Inbound>> {
        self.running.leave(group);
        let mailbox = {
            let mut groups = self.groups();
            let entry = groups.get_mut(&group)?;
            let mailbox = entry.mailbox.take();
            if entry.leader == Some(self.node) {
                entry.leader = None;
                self.notify(group, entry);
            }
            mailbox
        };
        self.forget(group);
        mailbox
    }

    /// Handles a node's report that it has no replica of the group. If that node was recorded as
    /// the leader, asks the other nodes who leads.
    pub fn no_replica(&self, node: NodeId, group: GroupId) {
        {
            let mut groups = self.groups();
            let Some(entry) = groups
                .get_mut(&group)
                .filter(|entry| entry.leader == Some(node))
            else {
                return;
            };
            if self.home(group).is_some() {
                return;
            }
            entry.leader = None;
            self.notify(group, entry);
        }
        self.ask(group, false);
    }

    /// Records that this node's view of the metadata has everything that was committed before this
    /// incarnation started.
    pub fn caught_up(&self) {
        self.up_to_date.store(true, Ordering::Release);
    }

    /// Whether this node's view of the metadata is recent enough to act on its queue placements.
    pub fn is_up_to_date(&self) -> bool {
        self.up_to_date.load(Ordering::Acquire)
    }

    /// Records that this incarnation ends as soon as its transient queues have handed their dead
    /// letters on.
    pub fn set_stopping(&self) {
        self.stopping.store(true, Ordering::Release);
    }

    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// Tells the watching sessions who leads the group. The mailbox bound can be ignored: one
    /// message per change of a queue that the session uses.
    fn notify(&self, group: GroupId, entry: &Group) {
        let leader = self.resolve_leader(entry);
        let sessions = self.sessions();
        for watcher in &entry.watchers {
            if let Some(mailbox) = sessions.get(&watcher.id) {
                mailbox.force_send(SessionEvent::Leader {
                    group,
                    leader: leader.clone(),
                });
            }
        }
    }

    /// Delivers a queue's events to a local session. Returns whether the session exists.
    pub fn session_events(&self, session: u64, events: Events) -> bool {
        let mailbox = self.sessions().get(&session).cloned();
        match mailbox {
            // The mailbox bound can be ignored: deliveries are limited by the consumers' credit,
            // other events by the session's window of unapplied commands.
            Some(mailbox) => {
                mailbox.force_send(SessionEvent::Events(events));
                true
            }
            None => false,
        }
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

    /// Queues an envelope on the peer link to `node`. Returns the envelope if the peer link is
    /// full.
    pub fn post_envelope(&self, node: NodeId, envelope: Envelope) -> Result<(), Envelope> {
        self.transport
            .send(node, envelope)
            .map_err(|error| error.into_envelope())
    }

    /// Builds an envelope and queues it with [`Directory::post_envelope`].
    pub fn post(&self, node: NodeId, port: Port, to: u64, payload: Bytes) -> Result<(), Envelope> {
        self.post_envelope(node, Envelope { port, to, payload })
    }

    /// Sends a best-effort message to a node. Returns whether the peer link accepted it.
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

    /// This node, and those that have sent something recently.
    pub fn reachable(&self) -> Vec<NodeId> {
        let peers = self.transport.peers().into_iter();
        let up = peers.filter(|(_, state)| matches!(state, PeerState::Up { .. }));
        up.map(|(node, _)| node).chain([self.node]).collect()
    }

    /// The nodes that have authenticated to this incarnation.
    pub fn peers(&self) -> Vec<NodeId> {
        self.transport
            .peers()
            .into_iter()
            .map(|(node, _)| node)
            .collect()
    }
}

/// The message that announces a group's leader to another node.
pub fn leader_is(group: GroupId, (recovery_epoch, term): LeaderEpoch, leader: NodeId) -> Kind {
    Kind::LeaderAnnouncement(LeaderAnnouncement {
        group,
        term,
        leader,
        recovery_epoch,
    })
}

#[cfg(test)]
mod tests;
