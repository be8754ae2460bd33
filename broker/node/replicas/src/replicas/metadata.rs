//! This node's replica of the metadata: applies what the group agreed on, publishes it for readers,
//! and says which exchanges and queues this node should have.
//!
//! ```text
//! MetadataClient ─Submit─▶ MetadataReplica ─▶ leader's log ─▶ apply ─▶ Rollout: exchanges, then the catalog, then queues
//!                                                                      ─▶ the other nodes' barriers ─▶ answer
//! ```
//!
//! A change is answered only when it holds on every reachable node: see `metadata/barriers.rs`. A
//! request is repeated until it has been applied, so it may be logged twice; the machine skips
//! duplicates.
//!
//! No actor and no clock: its shell, `replicas/actor.rs`, feeds it what arrives, tells it the time
//! and carries out its rollouts.

use std::collections::BTreeMap;
use std::sync::Arc;

use actix::Message;
use bytes::Bytes;
use tokio::sync::oneshot;
use warren_cluster::group::shell::{GroupShell, Io, Output};
use warren_cluster::group::{self, Error, Event, GroupCore, Options, Role};
use warren_cluster::transport::{Introduction, Membership, Peer, PeerState, Port};
use warren_cluster::{GroupId, NodeId};
use warren_directory::alarms::Alarms;
use warren_directory::directory::{Deleted, Directory, Inbound, SessionEvent};
use warren_directory::events::{Author, Changes};
use warren_directory::metadata::{MetadataClient, Shared, Submit};
use warren_machines::metadata::reconciler::{Reconciler, Rules};
use warren_machines::metadata::{
    Bootstrap, Catalog, Change, Effect, Exchange, GROUP, MetadataMachine, NodeIncarnation, Outcome,
    Queue, Request,
};
use warren_proto::node::{Barrier, BarrierPassed, LeaseGrant, LeaseRequest};

use super::exchange::Update;

mod barriers;
mod isolation;
mod lease;
mod membership;
mod nodes;
mod stored_ids;
mod suspects;

pub use isolation::CutOff;
pub use membership::Conflict;

/// The interval at which the shell calls [`MetadataReplica::tick`].
pub const TICK_MS: u64 = 100;
/// Ticks after which an unanswered request is sent again.
const REPEAT_TICKS: u32 = 5;
/// A request fails if neither it nor any other request of this node was answered for this many
/// ticks.
const WAIT_TICKS: u32 = 100;
/// The interval in ticks at which the node resends "session ended" notices that queues have not
/// acknowledged.
const ENDS_TICKS: u64 = 10;
/// Ticks after which [`Inbound::NodeLeaving`] expires.
const LEAVING_TICKS: u32 = 50;
/// Ticks that a node without data waits before it bootstraps a cluster with others that have no
/// data either.
const FOUNDS_AFTER_TICKS: u64 = 10;
/// The limit for this node's unanswered requests.
const WAITING_MAX: usize = 65_536;
/// How many of them are sent to the leader at a time. The others wait their turn, because repeating
/// all requests of a burst would keep the leader from finishing any.
const SENT_MAX: usize = 256;
/// An entry gets no further change once it has this size. No change needs an id for fewer than 16
/// bytes.
const ENTRY_BYTES_MAX: usize = 16 * warren_machines::metadata::IDS_MAX as usize;
/// While so many entries are uncommitted, the leader collects changes for the next one. Each entry
/// costs every node a copy of the paths that it changes in the catalog, and a barrier.
const ENTRIES_AT_ONCE: u64 = 2;

/// The node's services and settings that the replica needs.
pub struct Setup {
    /// The handle through which this replica submits changes to itself.
    pub client: MetadataClient,
    /// Locates actors, sessions and leaders.
    pub directory: Arc<Directory>,
    /// The store, the log writer and the peer links.
    pub io: Io,
    /// The first voters of the metadata group; none if this node joined the cluster later.
    pub members: Vec<NodeId>,
    /// Other nodes that this one knows from its configuration or from joining, not from the
    /// metadata.
    pub peers: Vec<Peer>,
    /// Those of `peers` that come from the configuration.
    pub seeds: Vec<NodeId>,
    /// The epoch of the command that added this node; `u64::MAX` for one of the cluster's first
    /// nodes.
    pub placement_epoch: u64,
    /// The recovery epoch to store if the replica is new.
    pub recovery_epoch: u64,
    /// Ticks that a node without data waits before it bootstraps a cluster alone. Longer than the
    /// pause between two attempts of other nodes to reach this one, so that an existing cluster
    /// finds it first.
    pub founds_alone_after_ticks: u64,
    /// Whether the node knows that its cluster exists, even if it has no data. It then never
    /// bootstraps one.
    pub was_member: bool,
    /// The cluster membership that this node announces to its peers when a peer link connects.
    pub membership: Membership,
    /// The latest forced recovery that an operator ordered on this node, if there was one.
    pub recovery: Option<Recovery>,
    /// What the first leader puts into the metadata of a new cluster.
    pub bootstrap: Bootstrap,
    pub announce: Announcement,
    pub reconciler: Rules,
    /// The resource alarms of all nodes.
    pub alarms: Arc<Alarms>,
    /// Ticks after which an unreachable node counts as down, and its sessions' messages go back to
    /// their queues.
    pub down_after_ticks: u32,
    /// Options of the metadata's Raft group, such as its limits.
    pub options: Options,
}

/// What a node says about itself when it starts.
#[derive(Clone, Debug)]
pub struct Announcement {
    pub process: NodeIncarnation,
    pub name: String,
    pub address: String,
    /// Empty if the node names none.
    pub zone: String,
    /// See [`Change::Advertise`]. It is sent apart from the rest, and only once the cluster's
    /// formats have it.
    pub advertised: BTreeMap<String, (String, u16)>,
}

/// A forced recovery: the cluster continues with the surviving nodes and their data, and removes
/// all other nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovery {
    pub survivors: Vec<NodeId>,
    /// The abandoned nodes' data directories with ids up to and including this one are banned from
    /// the cluster.
    pub until: u64,
    /// The cluster id after the recovery. Once the metadata have it, the recovery is done.
    pub cluster_id: String,
}

/// What the metadata decided about a queue, as far as it concerns this node's replicas.
#[derive(Clone, Debug)]
pub enum Decision {
    /// The queue is new, or its replicas or its preferred leader have changed.
    Placed(Arc<Queue>),
    /// The queue's settings have changed.
    Configured(Arc<Queue>),
    /// The queue was deleted.
    Deleted(GroupId),
    /// This incarnation has joined its cluster and applied all earlier metadata changes.
    Joined,
}

/// Events from other nodes, apart from Raft messages.
#[derive(Message, Clone, Debug)]
#[rtype(result = "()")]
pub enum PeerEvent {
    /// The peer links report a peer's state.
    Peer {
        /// The node whose state is reported.
        node: NodeId,
        /// The peer's current state.
        state: PeerState,
    },
    /// The introduction that a peer sends when its peer link connects. It describes the cluster
    /// that the peer belongs to.
    Introduced(Introduction),
    /// Another node asks to be told once this one has applied an entry. It delays its answer to a
    /// client until then.
    BarrierAsked(NodeId, Barrier),
    /// The reply to this node's [`Barrier`] request: the other node has applied the requested log
    /// entry.
    BarrierPassed(NodeId, BarrierPassed),
    /// Another node renews its read lease.
    LeaseAsked(NodeId, LeaseRequest),
    /// The reply to this node's [`LeaseRequest`].
    LeaseGranted(NodeId, LeaseGrant),
}

/// What to do with an exchange's actor.
#[derive(Clone, Debug)]
pub enum ExchangeStep {
    /// Stop the actors of all exchanges: a snapshot replaced the whole state.
    Reset,
    /// Start this exchange's actor, without bindings.
    Begin(Arc<Exchange>),
    /// Stop the actor of the exchange with this id.
    End(u64),
}

/// The work that results from applied entries. The shell first starts and stops exchanges, then
/// sends each its updates, both in order. Once readers see the updates, it calls
/// [`MetadataReplica::publish`].
#[must_use]
pub struct Rollout {
    /// The exchange actors to start and stop.
    pub exchanges: Vec<ExchangeStep>,
    /// Changes of bindings by exchange.
    pub updates: Updates,
    /// The new catalog and the replies to change requests, to pass to [`MetadataReplica::publish`].
    pub applied: Unpublished,
}

/// A [`Rollout`]'s new catalog and its replies to change requests. Both stay invisible until
/// [`MetadataReplica::publish`].
#[must_use]
pub struct Unpublished {
    catalog: Catalog,
    index: u64,
    answers: Answers,
}

impl Unpublished {
    /// The catalog after all of the rollout's updates.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }
}

/// Outcomes of changes, each with the sender on which its requester is answered, and
/// [`Change::is_topology`].
type Answers = Vec<(oneshot::Sender<Outcome>, Outcome, bool)>;

/// Changes of bindings by exchange.
pub type Updates = BTreeMap<u64, Vec<Update>>;

/// A metadata change that this node has requested and that has no outcome yet.
struct Waiter {
    command: Bytes,
    /// Empty if nobody waits for the outcome.
    answers: Vec<oneshot::Sender<Outcome>>,
    is_topology: bool,
    author: Author,
    age: u32,
    /// The request's age when it was last sent to the leader.
    sent_at: Option<u32>,
}

impl Waiter {
    /// Notes that the request is sent now, and returns its command.
    fn send(&mut self) -> Bytes {
        self.sent_at = Some(self.age);
        self.command.clone()
    }
}

/// This node's replica of the metadata group.
pub struct MetadataReplica {
    setup: Setup,
    shell: GroupShell<MetadataMachine>,
    outputs: Vec<Output<Effect>>,
    pending: Vec<Bytes>,
    role: Role,
    requests: BTreeMap<u64, Waiter>,
    /// The latest request for each shared change. Those that have ended are removed at a tick.
    shared: BTreeMap<Shared, u64>,
    /// For how many ticks requests have waited without an answer to any.
    unanswered_ticks: u32,
    barriers: barriers::Barriers,
    next_barrier: u64,
    leases: lease::Leases,
    /// The log index of the published catalog.
    published: u64,
    /// The applied entries' decisions about queues. [`MetadataReplica::publish`] returns them after
    /// it has published the catalog that contains them.
    decisions: Vec<Decision>,
    /// What the applied entries have changed, for its events.
    changes: Changes,
    /// Queues that have had a forced recovery according to the applied entries.
    recovered_queues: Vec<GroupId>,
    /// Replies to requesters, which wait until every reachable node has applied what this one has
    /// published.
    answers: Answers,
    /// Nodes that have begun or stopped to drain according to the applied entries.
    drains: Vec<NodeId>,
    /// The list of nodes has changed, and the peer links were not told yet.
    nodes_changed: bool,
    peers: BTreeMap<NodeId, PeerState>,
    /// For how many ticks this leader has not heard the nodes that are alive according to the
    /// metadata.
    unreachable_ticks: BTreeMap<NodeId, u32>,
    suspects: BTreeMap<NodeId, suspects::Suspect>,
    isolation: isolation::Isolation,
    reconciler: Reconciler,
    /// Whether this incarnation is recorded as alive in the metadata.
    joined: bool,
    /// This incarnation's sessions with lower numbers have ended: the node was marked down while
    /// they were open.
    sessions_from: u64,
    /// The cluster membership that each peer last announced when its peer link connected.
    introductions: BTreeMap<NodeId, Introduction>,
    /// The node has started with data but without a cluster id, and no peer that it had met before
    /// has named one yet.
    awaits_first_peer: bool,
    /// Consecutive ticks in which this node had no data, and no other node listed it as a member.
    unlisted_ticks: u32,
    /// The membership conflict with the existing cluster that forces this node to stop, if any.
    conflict: Option<Conflict>,
    /// Nodes that are about to leave the cluster, with the ticks since the last
    /// [`Inbound::NodeLeaving`].
    leaving: BTreeMap<NodeId, u32>,
    /// See [`stored_ids::last_declaration`], as of the start.
    last_declaration: u64,
    ticks: u64,
    /// This node's clock when the replica was last driven.
    now_ms: u64,
}

impl MetadataReplica {
    /// Opens the replica, and tells the peer links its cluster: they must not open earlier.
    /// [`MetadataReplica::begin`] must follow. `now_ms` is this node's clock.
    pub fn open(setup: Setup, now_ms: u64) -> Result<Self, Error> {
        let machine = MetadataMachine::new();
        let options = Options {
            // A change is answered only when every reachable node has applied it, so followers must
            // not lag.
            eager_commit: true,
            // Each node updates its own exchanges, queues and published catalog.
            effects_everywhere: true,
            // Assume log loss: only the other members can tell whether the cluster existed before.
            may_have_lost_log: true,
            bootstrap_after_ticks: match setup.members == [setup.io.node] {
                true => setup.founds_alone_after_ticks,
                false => FOUNDS_AFTER_TICKS,
            },
            placement_epoch: setup.placement_epoch,
            recovery_epoch: setup.recovery_epoch,
            ..setup.options.clone()
        };
        let mut shell =
            GroupShell::open(setup.io.clone(), GROUP, &setup.members, machine, options)?;
        if setup.was_member {
            shell.core_mut().await_existing_group(setup.recovery_epoch);
        }
        check_agreed(&setup, shell.core())?;
        let mut replica = Self {
            leases: lease::Leases::new(setup.client.view().lease().now_ms()),
            last_declaration: stored_ids::last_declaration(&setup.io)?,
            reconciler: Reconciler::new(setup.reconciler),
            setup,
            shell,
            outputs: Vec::new(),
            pending: Vec::new(),
            role: Role::Follower,
            requests: BTreeMap::new(),
            shared: BTreeMap::new(),
            unanswered_ticks: 0,
            barriers: barriers::Barriers::default(),
            next_barrier: 1,
            published: 0,
            decisions: Vec::new(),
            changes: Changes::default(),
            recovered_queues: Vec::new(),
            answers: Vec::new(),
            drains: Vec::new(),
            nodes_changed: true,
            peers: BTreeMap::new(),
            unreachable_ticks: BTreeMap::new(),
            suspects: BTreeMap::new(),
            isolation: isolation::Isolation::default(),
            joined: false,
            sessions_from: 0,
            introductions: BTreeMap::new(),
            awaits_first_peer: false,
            unlisted_ticks: 0,
            conflict: None,
            leaving: BTreeMap::new(),
            ticks: 0,
            now_ms,
        };
        replica.awaits_first_peer =
            !replica.has_no_data() && !replica.core().first_peers().is_empty();
        replica.publish_membership();
        Ok(replica)
    }

    /// Announces this incarnation to the cluster. Returns the work that the shell must do for the
    /// stored metadata, such as starting the exchanges' actors.
    pub fn begin(&mut self) -> Rollout {
        self.shell.detect_unreachable_members();
        self.shell.handle(self.setup.directory.sick_nodes_event());
        if self.shell.core().members() == [self.setup.directory.node()] {
            self.shell.handle(Event::Campaign);
        }
        self.announce();
        let mut rollout = self.rollout();
        self.restored(&mut rollout);
        self.finish(rollout)
    }

    /// Read access to the Raft group.
    pub fn core(&self) -> &GroupCore<MetadataMachine> {
        self.shell.core()
    }

    /// Whether this incarnation is recorded as alive in the metadata, which proves that it has
    /// reached a majority.
    pub fn has_joined(&self) -> bool {
        self.joined
    }

    /// Whether the replica has a leader and its lease, and has not had to repeat requests without
    /// getting any answer.
    pub fn advances(&self) -> bool {
        let has_lease = self.setup.client.view().lease().is_held();
        self.shell.core().leader().is_some() && has_lease && self.unanswered_ticks < REPEAT_TICKS
    }

    /// Proposes pending changes and applies committed entries. The caller must carry out the
    /// returned rollout before it passes anything else to the replica.
    pub fn drive(&mut self, now_ms: u64) -> Result<Option<Rollout>, Error> {
        self.now_ms = now_ms;
        self.send_requests();
        // Not what is unapplied: that also waits for this node's own disk.
        let status = self.shell.status();
        let is_due =
            status.last_index < status.commit + ENTRIES_AT_ONCE || self.pending.len() >= SENT_MAX;
        if self.role == Role::Leader && !self.pending.is_empty() && is_due {
            // One entry has a limited number of ids, and a change takes many if it is made of many.
            let mut bytes = 0;
            let fits = |command: &&Bytes| {
                bytes += command.len();
                bytes - command.len() < ENTRY_BYTES_MAX
            };
            let len = if self.may_reuse_id() {
                0
            } else {
                self.pending.iter().take_while(fits).count()
            };
            match self.shell.propose(&self.pending[..len], now_ms) {
                Ok(()) => drop(self.pending.drain(..len)),
                // The pending changes can be dropped: the requesting nodes retry them.
                Err(error) => {
                    tracing::debug!(%error, "metadata changes not proposed");
                    self.pending.clear();
                }
            }
        }
        self.shell.poll(&mut self.outputs)?;
        if self.outputs.is_empty() && self.shell.core().status().applied <= self.published {
            return Ok(None);
        }
        let outputs = std::mem::take(&mut self.outputs);
        check_agreed(&self.setup, self.shell.core())?;
        Ok(self.perform(outputs))
    }

    fn rollout(&self) -> Rollout {
        Rollout {
            exchanges: Vec::new(),
            updates: Updates::new(),
            applied: Unpublished {
                catalog: Catalog::default(),
                index: 0,
                answers: Vec::new(),
            },
        }
    }

    /// Adds the last applied index, and the catalog at that index, to `rollout`: the work that
    /// results from newly applied entries.
    fn finish(&self, mut rollout: Rollout) -> Rollout {
        rollout.applied.index = self.shell.core().status().applied;
        rollout.applied.catalog = self.shell.core().machine().catalog().clone();
        rollout
    }

    fn perform(&mut self, outputs: Vec<Output<Effect>>) -> Option<Rollout> {
        let mut rollout = self.rollout();
        let mut applied = false;
        for output in outputs {
            match output {
                Output::Role { role, .. } => self.entered(role),
                Output::Members => {}
                Output::Restored => {
                    applied = true;
                    self.restored(&mut rollout);
                    self.find_own_incarnation();
                }
                Output::Machine(effect) => {
                    applied = true;
                    self.collect_for_events(&effect);
                    self.effect(effect, &mut rollout);
                }
            }
        }
        if applied {
            return Some(self.finish(rollout));
        }
        // Entries without effects also advance the applied index, which barriers and grants of the
        // lease wait for.
        self.reach(self.published.max(self.shell.core().status().applied));
        None
    }

    /// Records that readers see all entries up to this index.
    fn reach(&mut self, index: u64) {
        self.published = index;
        self.answer_barriers();
        self.update_lease();
    }

    /// Publishes the catalog of a rollout. Returns the decisions about queues, which the owner of
    /// this node's replicas must apply before [`MetadataReplica::finish_rollout`].
    pub fn publish(&mut self, applied: Unpublished) -> Vec<Decision> {
        let Unpublished {
            catalog,
            index,
            answers,
        } = applied;
        self.use_version(catalog.version());
        let Announcement {
            process,
            advertised,
            ..
        } = &mut self.setup.announce;
        if self.joined
            && !advertised.is_empty()
            && catalog.version() >= warren_proto::version::STREAM_PROTOCOL
        {
            self.setup.client.submit_later(Change::Advertise {
                process: *process,
                addresses: std::mem::take(advertised),
            });
        }
        let before = self.setup.client.view().catalog();
        self.setup.client.view().publish(catalog);
        self.changes.report(self.setup.directory.events(), &before);
        self.publish_membership();
        self.reach(index);
        if self
            .decisions
            .iter()
            .any(|decision| matches!(decision, Decision::Joined))
        {
            self.renew_lease();
        }
        if std::mem::take(&mut self.nodes_changed) {
            self.update_peers();
        }
        for group in std::mem::take(&mut self.recovered_queues) {
            // Close the queue's sessions: the forced recovery may have lost commands that the queue
            // had confirmed to them.
            let reason = "a queue went through a forced recovery";
            self.setup.directory.close_sessions_of_queue(group, reason);
        }
        self.answers = answers;
        std::mem::take(&mut self.decisions)
    }

    /// Ends a rollout after the owner has applied its decisions. [`MetadataReplica::drive`] must
    /// follow.
    pub fn finish_rollout(&mut self) {
        // Every local queue must know its latest placement first: a leader with a stale one would
        // move its group back.
        if self.joined {
            self.setup.directory.caught_up();
        }
        for drained in std::mem::take(&mut self.drains) {
            self.setup
                .directory
                .running()
                .tell(|| Inbound::DrainChanged(drained));
        }
        let (topology, others) = std::mem::take(&mut self.answers)
            .into_iter()
            .partition(|(.., is_topology)| *is_topology);
        self.wait_for_peers(topology, true);
        self.wait_for_peers(others, false);
    }

    /// A request's effects precede its answer.
    fn collect_for_events(&mut self, effect: &Effect) {
        let Effect::Answer { request, .. } = effect else {
            return self.changes.add(self.setup.directory.events(), effect);
        };
        self.changes.attribute(match self.is_own(*request) {
            true => Some(
                self.requests
                    .get(&request.id)
                    .map_or(Author::Unknown, |waiter| waiter.author.clone()),
            ),
            false => self.joined.then_some(Author::OtherNode),
        });
    }

    fn is_own(
        &self,
        Request {
            node, incarnation, ..
        }: Request,
    ) -> bool {
        NodeIncarnation { node, incarnation } == self.setup.announce.process
    }

    /// Stops retrying a request and returns its waiter, if this incarnation made the request.
    fn take_waiter(&mut self, request: Request) -> Option<Waiter> {
        if !self.is_own(request) {
            return None;
        }
        self.unanswered_ticks = 0;
        self.requests.remove(&request.id)
    }

    fn effect(&mut self, effect: Effect, rollout: &mut Rollout) {
        match effect {
            Effect::Answer { request, outcome } => {
                if let Some(Waiter {
                    answers,
                    is_topology,
                    ..
                }) = self.take_waiter(request)
                {
                    let outcomes = std::iter::repeat_n(outcome, answers.len());
                    let answers = answers.into_iter().zip(outcomes);
                    rollout
                        .applied
                        .answers
                        .extend(answers.map(|(answer, outcome)| (answer, outcome, is_topology)));
                }
            }
            // Dropping the waiter tells the requester that the change may or may not have taken
            // effect.
            Effect::OutcomeUnknown(request) => drop(self.take_waiter(request)),
            Effect::ExchangeDeclared(exchange) => {
                rollout.exchanges.push(ExchangeStep::Begin(exchange))
            }
            Effect::ExchangeDeleted(exchange) => {
                rollout.exchanges.push(ExchangeStep::End(exchange.id))
            }
            Effect::Bound { exchange, binding } => {
                let updates = rollout.updates.entry(exchange.id).or_default();
                updates.push(Update::Bound(binding));
            }
            Effect::Unbound { exchange, binding } => {
                let updates = rollout.updates.entry(exchange.id).or_default();
                updates.push(Update::Unbound(binding));
            }
            Effect::QueueDeclared(queue) | Effect::QueuePlaced(queue) => {
                let known = self.setup.client.view().queue_by_group(queue.group);
                if known.is_some_and(|known| known.recovery_epoch() < queue.recovery_epoch()) {
                    self.recovered_queues.push(queue.group);
                }
                self.decisions.push(Decision::Placed(queue));
            }
            Effect::QueueConfigured(queue) => self.decisions.push(Decision::Configured(queue)),
            Effect::QueueDeleted(queue) => self.decisions.push(Decision::Deleted(queue.group)),
            Effect::NodeDrains(node) => self.drains.push(node),
            Effect::NodesChanged => self.nodes_changed = true,
            Effect::NodeUp(node_incarnation) => {
                if node_incarnation == self.setup.announce.process {
                    self.mark_joined();
                }
                let known = self.shell.core().machine().catalog();
                let known = known
                    .nodes()
                    .find(|(_, node)| node.process == node_incarnation);
                let from = known.map_or(0, |(_, node)| node.sessions_from);
                self.setup.directory.marked_alive(
                    node_incarnation.node,
                    node_incarnation.incarnation,
                    from,
                );
                self.incarnation_ended(NodeIncarnation {
                    node: node_incarnation.node,
                    incarnation: node_incarnation.incarnation.saturating_sub(1),
                });
                self.suggest_switch();
            }
            Effect::NodeDown(node_incarnation) => {
                if self.joined {
                    let node = self.name_of(node_incarnation.node);
                    tracing::info!(node, "a node is marked down, and its clients are given up");
                }
                self.incarnation_ended(node_incarnation);
                if node_incarnation.node == self.setup.announce.process.node
                    && node_incarnation.incarnation >= self.setup.announce.process.incarnation
                {
                    self.rejoin();
                }
            }
            Effect::SettingChanged(_) | Effect::BindingsDropped(_) => {}
            Effect::VhostDeleted(name) => self.close_connections(&Deleted::Vhost(name)),
            Effect::UserDeleted(name) => self.close_connections(&Deleted::User(name)),
        }
    }

    /// Tells all local connections that a user or vhost was deleted. The affected ones close.
    fn close_connections(&self, deleted: &Deleted) {
        for session in self.setup.directory.session_mailboxes().0 {
            // The mailbox bound can be ignored: only operators delete users and vhosts. Most
            // connections ignore the event.
            session.force_send(SessionEvent::Deleted(deleted.clone()));
        }
    }

    /// The cluster marked this incarnation as down and requeued its clients' messages. Closes their
    /// connections and announces the node again.
    fn rejoin(&mut self) {
        tracing::warn!("the cluster marked this node down; its clients' sessions have ended");
        let (sessions, next) = self.setup.directory.session_mailboxes();
        // Commands of the closed sessions may still be in flight when this incarnation is marked
        // alive again. So the announcement says from which number on its sessions are valid.
        self.sessions_from = next;
        for session in sessions {
            // The mailbox bound can be ignored: this message ends the connection.
            let reason = "the node was cut off from its cluster".into();
            session.force_send(SessionEvent::Close { reason });
        }
        self.announce();
    }

    fn announce(&self) {
        let Announcement {
            process,
            name,
            address,
            zone,
            ..
        } = self.setup.announce.clone();
        self.setup.client.submit_later(Change::NodeUp {
            process,
            name,
            address,
            zone,
            data_dir_id: self.setup.io.data_dir_id,
            version: self.setup.io.versions.supported(),
            sessions_from: self.sessions_from,
        });
    }

    /// Called once this incarnation is recorded as alive in the metadata. All earlier changes have
    /// been applied here by then.
    fn mark_joined(&mut self) {
        if std::mem::replace(&mut self.joined, true) {
            return;
        }
        // Wakes the local queue leaders, which have not acted on their placements until now.
        self.drains.push(self.setup.directory.node());
        self.decisions.push(Decision::Joined);
    }

    /// Looks up this incarnation's status after a snapshot install, which skips the entries that
    /// would have reported it.
    fn find_own_incarnation(&mut self) {
        let own = self.setup.announce.process;
        let catalog = self.shell.core().machine().catalog();
        let known = catalog.nodes().find(|(id, _)| *id == own.node);
        let known = known.map(|(_, node)| (node.process.incarnation, node.live));
        match known {
            Some((incarnation, true)) if incarnation == own.incarnation => self.mark_joined(),
            Some((incarnation, _)) if incarnation >= own.incarnation => self.rejoin(),
            // This incarnation is not in the metadata yet. The node repeats its announcement until
            // it is answered.
            Some(_) | None => {}
        }
    }

    fn incarnation_ended(&self, node_incarnation: NodeIncarnation) {
        self.setup
            .directory
            .marked_down(node_incarnation.node, node_incarnation.incarnation);
        let NodeIncarnation { node, incarnation } = node_incarnation;
        self.setup
            .directory
            .running()
            .tell(|| Inbound::IncarnationEnded { node, incarnation });
    }

    /// After a snapshot install, handles the differences between the published and the restored
    /// catalog as if they had come from log entries.
    fn restored(&mut self, rollout: &mut Rollout) {
        let catalog = self.shell.core().machine().catalog().clone();
        let mut effects = Vec::new();
        catalog.changes_since(&self.setup.client.view().catalog(), &mut effects);
        // Discard the work from earlier entries of this rollout: the differences to the published
        // catalog include it.
        rollout.exchanges = vec![ExchangeStep::Reset];
        rollout.updates.clear();
        self.decisions
            .retain(|decision| matches!(decision, Decision::Joined));
        for effect in effects {
            if !matches!(effect, Effect::ExchangeDeleted(_)) {
                self.effect(effect, rollout);
            }
        }
        for (id, node) in catalog.nodes() {
            let directory = &self.setup.directory;
            let incarnation = node.process.incarnation;
            if node.live {
                directory.marked_alive(id, incarnation, node.sessions_from);
            } else {
                directory.marked_down(id, incarnation);
            }
        }
    }

    fn entered(&mut self, role: Role) {
        let was = std::mem::replace(&mut self.role, role);
        if role != Role::Leader {
            // The requesting nodes send them to the next leader.
            self.pending.clear();
        }
        if role != Role::Leader || was == Role::Leader {
            return;
        }
        tracing::info!("became metadata leader");
        if !self.shell.core().machine().catalog().is_bootstrapped() {
            self.setup
                .client
                .submit_later(Change::Bootstrap(self.setup.bootstrap.clone()));
        }
        if let Some(recovery) = self.pending_recovery(self.shell.core().machine().catalog()) {
            let Recovery {
                survivors,
                until,
                cluster_id,
            } = recovery.clone();
            let names = Vec::from_iter(survivors.iter().map(|node| self.name_of(*node)));
            tracing::warn!(survivors = ?names, "forced recovery: removing the lost nodes");
            self.setup.client.submit_later(Change::ForceRecovery {
                survivors,
                until,
                cluster_id,
            });
        }
        // The previous leader's clients hold their messages until this one has marked its node
        // down.
        self.unreachable_ticks.clear();
        self.watch_nodes();
    }

    /// Sends the requests whose turn has come.
    fn send_requests(&mut self) {
        if !self.requests.is_empty() && self.joined && !self.is_live(self.setup.io.node) {
            // A new client's transient queue would be refused if it overtook the announcement.
            return tracing::debug!("requests wait until this node is marked alive again");
        }
        let first = self.requests.values_mut().take(SENT_MAX);
        let due = first
            .filter(|waiter| waiter.sent_at.is_none())
            .map(Waiter::send);
        for command in due.collect::<Vec<_>>() {
            self.forward(command);
        }
    }

    fn forward(&mut self, command: Bytes) {
        match self.shell.core().leader() {
            Some(leader) if leader == self.setup.directory.node() => self.pending.push(command),
            Some(leader) => {
                // If the peer link refuses the command, a later tick sends it again.
                let _ = self
                    .setup
                    .directory
                    .post(leader, Port::METADATA, GROUP, command);
            }
            None => {}
        }
    }

    /// Advances the timeouts by 100 ms and retries unanswered requests. [`MetadataReplica::drive`]
    /// must follow.
    pub fn tick(&mut self) {
        self.publish_clock_voters();
        self.ticks += 1;
        if self.ticks.is_multiple_of(ENDS_TICKS) {
            self.setup.directory.retry_session_ends();
            self.transfer_leadership();
        }
        let mut again = Vec::new();
        self.unanswered_ticks = match self.requests.is_empty() {
            true => 0,
            false => self.unanswered_ticks + 1,
        };
        self.requests.retain(|_, waiter| {
            waiter.age += 1;
            if waiter
                .sent_at
                .is_some_and(|at| waiter.age - at >= REPEAT_TICKS)
            {
                again.push(waiter.send());
            }
            waiter.answers.is_empty() || waiter.age.min(self.unanswered_ticks) < WAIT_TICKS
        });
        self.shared.retain(|_, id| self.requests.contains_key(id));
        for command in again {
            self.forward(command);
        }
        self.renew_lease();
        self.tick_barriers();
        self.watch_nodes();
        self.watch_isolation();
        self.reconcile();
        self.detect_removal();
        self.pass_stored_ids();
        self.shell.handle(Event::Tick);
        self.leaving.retain(|_, ticks| {
            *ticks += 1;
            *ticks < LEAVING_TICKS
        });
        self.reconfigure();
    }

    /// Handles one message. [`MetadataReplica::drive`] must follow.
    pub fn handle(&mut self, message: Inbound) {
        match message {
            Inbound::Group(event) => self.shell.handle(event),
            Inbound::Raft { bytes, .. } => self.shell.handle(Event::Message(bytes)),
            Inbound::PeerLinkReset(node) => self.shell.handle(Event::PeerLinkReset(node)),
            Inbound::DrainChanged(node) => self.follow_sickness(node),
            Inbound::NodeLeaving(node) => drop(self.leaving.insert(node, 0)),
            Inbound::Batch { bytes, .. } => {
                if self.role == Role::Leader {
                    self.pending.push(bytes);
                }
            }
            Inbound::Describe { answer, .. } => {
                let description = warren_directory::directory::Replica {
                    group: GROUP,
                    node: self.setup.directory.node(),
                    role: if self.role == Role::Leader {
                        "leader"
                    } else {
                        "follower"
                    }
                    .to_owned(),
                    foreign_nodes: self.foreign_nodes(),
                    ..warren_directory::directory::Replica::default().in_group(&self.shell)
                };
                let _ = answer.send(description);
            }
            Inbound::Stop { .. }
            | Inbound::Browse { .. }
            | Inbound::Tail { .. }
            | Inbound::DeadLetterEvent(..)
            | Inbound::WatchDemand(_)
            | Inbound::Query { .. }
            | Inbound::Backup { .. }
            | Inbound::Resync(_)
            | Inbound::IncarnationEnded { .. }
            | Inbound::PeerLinkWritable(_)
            | Inbound::LeaderQuery { .. }
            | Inbound::Compare(..)
            | Inbound::Configured(_)
            | Inbound::Placed(_)
            | Inbound::ReplicaQuery(_)
            | Inbound::ReplicaStatus { .. }
            | Inbound::Restart(_)
            | Inbound::Resume
            | Inbound::Retire(_) => {}
        }
    }

    /// Handles a change request from this node. [`MetadataReplica::drive`] must follow.
    pub fn submit(&mut self, message: Submit) {
        let Submit {
            request: Request { id, .. },
            command,
            answer,
            is_topology,
            shared,
            user,
        } = message;
        let Some(command) = command else {
            return answer
                .into_iter()
                .for_each(|answer| self.put_in_force(answer));
        };
        if let Some(first) = shared
            .as_ref()
            .and_then(|key| self.requests.get_mut(self.shared.get(key)?))
        {
            return first.answers.extend(answer);
        }
        self.shared.extend(shared.map(|key| (key, id)));
        if self.requests.len() >= WAITING_MAX {
            // Dropping the reply channel fails the request.
            return;
        }
        let answers = Vec::from_iter(answer);
        let author = user.map_or(Author::Broker, Author::User);
        let mut waiter = Waiter {
            command,
            answers,
            is_topology,
            author,
            age: 0,
            sent_at: None,
        };
        // The node's own changes, such as the end of another node, do not wait behind those of
        // clients.
        if waiter.answers.is_empty() {
            self.forward(waiter.send());
        }
        self.requests.insert(id, waiter);
    }

    /// Handles an event from another node. [`MetadataReplica::drive`] must follow.
    pub fn on_peer_event(&mut self, event: PeerEvent) {
        match event {
            PeerEvent::Peer { node, state } => self.peer_changed(node, state),
            PeerEvent::Introduced(other) => self.introduced(other),
            PeerEvent::BarrierAsked(node, barrier) => self.barrier_asked(node, barrier),
            PeerEvent::LeaseAsked(node, request) => self.lease_asked(node, request),
            PeerEvent::LeaseGranted(node, grant) => self.lease_granted(node, grant),
            PeerEvent::BarrierPassed(node, passed) => self.barrier_answered(node, passed),
        }
    }

    fn is_live(&self, node: NodeId) -> bool {
        self.shell
            .core()
            .machine()
            .catalog()
            .node(node)
            .is_some_and(|node| node.live)
    }

    fn hears(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|state| state.is_up())
    }

    fn peer_changed(&mut self, node: NodeId, state: PeerState) {
        tracing::debug!(node = self.name_of(node), ?state, "peer");
        self.peers.insert(node, state);
        self.check_barriers();
        self.answer_barriers();
        self.update_suspect(node, state);
    }
}

/// Checks that this build supports the agreed format version, which any leader may use from now on.
fn check_agreed(setup: &Setup, core: &GroupCore<MetadataMachine>) -> Result<(), Error> {
    let agreed = core.machine().catalog().version();
    group::check_version(GROUP, core.status().applied, agreed, &setup.io.versions)
}
