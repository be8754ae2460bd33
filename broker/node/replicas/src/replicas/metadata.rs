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
//! The *catalog* is the metadata at one position of their log. A *rollout* is the work that newly
//! applied entries cause on this node. A *barrier* asks the other nodes to confirm that they have
//! applied an entry. A *read lease* is the time for which a node may route by its copy of the
//! metadata. An *incarnation* is one lifetime of a node's process; it has *joined* once the
//! metadata record it as alive.
//!
//! The replica has no actor and no clock: its shell, `replicas/actor.rs`, passes it the incoming
//! messages and the time, and carries out its rollouts.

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
use warren_directory::directory::{Deleted, Directory, Inbound, Replica, SessionEvent};
use warren_directory::events::{Author, Changes};
use warren_directory::metadata::{MetadataClient, Shared, Submit};
use warren_machines::metadata::reconciler::{Reconciler, Rules};
use warren_machines::metadata::{
    Bootstrap, Catalog, Change, Effect, Exchange, GROUP, MetadataMachine, NodeIncarnation, Outcome,
    Queue, Request,
};
use warren_proto::node::{Barrier, BarrierPassed, LeaseGrant, LeaseRequest};

use self::barriers::Deferral;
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
/// Ticks after which this node sends an unanswered change request to the leader again.
const REPEAT_TICKS: u32 = 5;
/// A request fails if neither it nor any other request of this node was answered for this many
/// ticks.
const REQUEST_TIMEOUT_TICKS: u32 = 100;
/// The interval in ticks at which the node resends "session ended" notices that queues have not
/// acknowledged.
const SESSION_ENDS_RETRY_TICKS: u64 = 10;
/// Ticks after which the metadata replica forgets a node's announcement that it is about to leave
/// the cluster ([`Inbound::NodeLeaving`]).
const LEAVING_TICKS: u32 = 50;
/// Ticks that a node without data waits before it bootstraps a cluster with others that have no
/// data either.
const BOOTSTRAP_AFTER_TICKS: u64 = 10;
/// The limit for this node's unanswered requests.
const OPEN_REQUESTS_MAX: usize = 65_536;
/// How many of this node's unanswered requests are sent to the leader at a time. The others wait,
/// because repeating all requests of a burst would keep the leader from finishing any.
const SENT_REQUESTS_MAX: usize = 256;
/// The size in bytes from which a log entry takes no further change. An entry can assign only a
/// limited number of ids to new objects, and a change has at least 16 bytes for each id that it
/// needs. So this size keeps the entry within that number.
const ENTRY_BYTES_MAX: usize = 16 * warren_machines::metadata::IDS_MAX as usize;
/// The number of uncommitted entries at which the leader stops proposing, and collects changes for
/// the next entry. Fewer entries are cheaper: for each one, every node copies the changed parts of
/// the catalog, and has to confirm that it has applied the entry.
const UNCOMMITTED_ENTRIES_MAX: u64 = 2;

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
    /// The nodes among `peers` that come from the configuration.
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
    /// What this node announces about itself when it starts.
    pub announce: Announcement,
    /// The rules by which the leader's reconciler places and moves queues.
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
    /// The node's id and its current incarnation.
    pub process: NodeIncarnation,
    pub name: String,
    /// The address at which the other nodes reach this one.
    pub address: String,
    /// The node's availability zone; empty if it has none.
    pub zone: String,
    /// The hosts and ports that the node advertises to clients. They are submitted separately, as a
    /// [`Change::Advertise`], once the cluster's format version supports that change.
    pub advertised: BTreeMap<String, (String, u16)>,
}

/// A forced recovery: the cluster continues with the surviving nodes and their data, and removes
/// all other nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovery {
    /// The nodes that stay in the cluster.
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

/// Events from other nodes for the metadata replica, apart from Raft messages.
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
    /// Another node asks to be told once this node has applied a metadata entry. The other node
    /// delays its answer to a client until then.
    BarrierAsked(NodeId, Barrier),
    /// The reply to this node's [`Barrier`] request: the other node has applied the requested log
    /// entry.
    BarrierPassed(NodeId, BarrierPassed),
    /// Another node asks to renew its read lease, which allows it to route by its copy of the
    /// metadata.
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

/// The work that newly applied metadata entries cause on this node. The caller first starts and
/// stops the exchanges' actors, and then sends each exchange its binding updates, both in order.
/// Once connections see the updates, the caller calls [`MetadataReplica::publish`].
#[must_use]
pub struct Rollout {
    /// The exchange actors to start and stop.
    pub exchanges: Vec<ExchangeStep>,
    /// Changes of bindings by exchange.
    pub updates: Updates,
    /// The new catalog and the replies to change requests, to pass to [`MetadataReplica::publish`].
    pub applied: Unpublished,
}

impl Rollout {
    fn empty() -> Self {
        Self {
            exchanges: Vec::new(),
            updates: Updates::new(),
            applied: Unpublished {
                catalog: Catalog::default(),
                index: 0,
                answers: Vec::new(),
            },
        }
    }
}

/// A [`Rollout`]'s new catalog and its replies to change requests. Both stay invisible until
/// [`MetadataReplica::publish`].
#[must_use]
pub struct Unpublished {
    catalog: Catalog,
    /// The index of the last log entry that `catalog` includes.
    index: u64,
    answers: Vec<Answer>,
}

impl Unpublished {
    /// The metadata after all of the newly applied entries.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }
}

/// The outcome of a change, ready to be sent to a requester on this node.
struct Answer {
    outcome_tx: oneshot::Sender<Outcome>,
    outcome: Outcome,
    /// Whether the change is an everyday one such as a declaration or a binding
    /// ([`Change::is_topology`]). A lagging node may confirm such a change before it has applied
    /// it, and make its own clients wait instead.
    is_topology: bool,
}

/// Changes of bindings, by the id of their source exchange.
pub type Updates = BTreeMap<u64, Vec<Update>>;

/// A metadata change that this node has requested and that has no outcome yet.
struct OpenRequest {
    command: Bytes,
    /// The requesters that wait for the outcome; empty if nobody waits for it.
    outcome_txs: Vec<oneshot::Sender<Outcome>>,
    is_topology: bool,
    author: Author,
    age_ticks: u32,
    /// The request's age in ticks when it was last sent to the leader.
    sent_at_age: Option<u32>,
}

impl OpenRequest {
    /// Notes that the request is sent now, and returns its command.
    fn mark_sent(&mut self) -> Bytes {
        self.sent_at_age = Some(self.age_ticks);
        self.command.clone()
    }

    /// Whether the request was sent so long ago that it counts as lost.
    fn needs_repeating(&self) -> bool {
        self.sent_at_age
            .is_some_and(|sent_at_age| self.age_ticks - sent_at_age >= REPEAT_TICKS)
    }
}

/// This node's replica of the metadata group.
pub struct MetadataReplica {
    setup: Setup,
    shell: GroupShell<MetadataMachine>,
    outputs: Vec<Output<Effect>>,
    /// The encoded changes that this replica, as the leader, has yet to propose.
    unproposed: Vec<Bytes>,
    role: Role,
    /// This node's requests without an outcome, by their ids.
    requests: BTreeMap<u64, OpenRequest>,
    /// For each change that several requesters can share, the id of the latest request for it. A
    /// tick removes the ids of requests that have ended.
    shared_requests: BTreeMap<Shared, u64>,
    /// For how many ticks this node has had open requests, and none of them was answered.
    unanswered_ticks: u32,
    barriers: barriers::Barriers,
    /// The request number of the next [`Barrier`] that this node sends.
    next_barrier: u64,
    leases: lease::Leases,
    /// The log index of the published catalog.
    published_index: u64,
    /// The applied entries' decisions about queues. [`MetadataReplica::publish`] returns them after
    /// it has published the catalog that contains them.
    decisions: Vec<Decision>,
    /// What the applied entries have changed, to be reported as events when they are published.
    changes: Changes,
    /// Queues that have had a forced recovery according to the applied entries.
    recovered_queues: Vec<GroupId>,
    /// Replies to requesters, which wait until every reachable node has applied what this one has
    /// published.
    answers: Vec<Answer>,
    /// Nodes that have entered or left maintenance mode according to the applied entries.
    drain_changes: Vec<NodeId>,
    /// The list of nodes has changed, and the peer links were not told yet.
    nodes_changed: bool,
    /// The latest state that the peer links have reported for each peer.
    peers: BTreeMap<NodeId, PeerState>,
    /// For each node that is alive according to the metadata and that this leader cannot reach: for
    /// how many ticks that has been so.
    unreachable_ticks: BTreeMap<NodeId, u32>,
    /// The unreachable nodes about which this leader is asking the other voters.
    suspects: BTreeMap<NodeId, suspects::Suspect>,
    isolation: isolation::Isolation,
    reconciler: Reconciler,
    /// Whether this incarnation is recorded as alive in the metadata.
    joined: bool,
    /// This incarnation's sessions with numbers below this one have ended, because the cluster
    /// marked the node as down while they were open.
    sessions_from: u64,
    /// The cluster membership that each peer last announced when its peer link connected.
    introductions: BTreeMap<NodeId, Introduction>,
    /// Whether the node has started with data but without a cluster id, and none of the peers that
    /// it had met before has told it a cluster id yet.
    awaits_first_peer: bool,
    /// Consecutive ticks in which this node had no data, and no other node listed it as a member.
    unlisted_ticks: u32,
    /// The membership conflict with the existing cluster that forces this node to stop, if any.
    conflict: Option<Conflict>,
    /// Nodes that are about to leave the cluster, with the ticks since the last
    /// [`Inbound::NodeLeaving`].
    leaving: BTreeMap<NodeId, u32>,
    /// The index of the metadata entry that declared the newest queue in this node's store, as of
    /// the node's start; 0 if the store held no queue.
    last_declaration: u64,
    ticks: u64,
    /// This node's clock when the replica was last driven.
    now_ms: u64,
}

impl MetadataReplica {
    /// Opens the metadata replica, and tells the peer links which cluster this node belongs to. The
    /// peer links must not connect before that. `now_ms` is this node's clock.
    /// [`MetadataReplica::begin`] must follow.
    ///
    /// # Errors
    ///
    /// Fails if the stored replica cannot be read, or needs a format that this build lacks.
    pub fn open(setup: Setup, now_ms: u64) -> Result<Self, Error> {
        let machine = MetadataMachine::new();
        let bootstrap_after_ticks = if setup.members == [setup.io.node] {
            setup.founds_alone_after_ticks
        } else {
            BOOTSTRAP_AFTER_TICKS
        };
        let options = Options {
            // A change is answered only when every reachable node has applied it, so followers must
            // not lag.
            eager_commit: true,
            // Each node updates its own exchanges, queues and published catalog.
            effects_everywhere: true,
            // Assume log loss: only the other members can tell whether the cluster existed before.
            may_have_lost_log: true,
            bootstrap_after_ticks,
            placement_epoch: setup.placement_epoch,
            recovery_epoch: setup.recovery_epoch,
            ..setup.options.clone()
        };
        let mut shell =
            GroupShell::open(setup.io.clone(), GROUP, &setup.members, machine, options)?;
        if setup.was_member {
            shell.core_mut().await_existing_group(setup.recovery_epoch);
        }
        check_agreed_version(&setup, shell.core())?;

        let mut replica = Self {
            leases: lease::Leases::new(setup.client.view().lease().now_ms()),
            last_declaration: stored_ids::last_declaration(&setup.io)?,
            reconciler: Reconciler::new(setup.reconciler),
            setup,
            shell,
            outputs: Vec::new(),
            unproposed: Vec::new(),
            role: Role::Follower,
            requests: BTreeMap::new(),
            shared_requests: BTreeMap::new(),
            unanswered_ticks: 0,
            barriers: barriers::Barriers::default(),
            next_barrier: 1,
            published_index: 0,
            decisions: Vec::new(),
            changes: Changes::default(),
            recovered_queues: Vec::new(),
            answers: Vec::new(),
            drain_changes: Vec::new(),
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

    /// Starts the opened replica, and announces this process to the cluster. Returns the work that
    /// the caller must do for the stored metadata, such as starting the exchanges' actors.
    pub fn begin(&mut self) -> Rollout {
        self.shell.detect_unreachable_members();
        self.shell.handle(self.setup.directory.sick_nodes_event());
        if self.shell.core().members() == [self.setup.directory.node()] {
            self.shell.handle(Event::Campaign);
        }
        self.announce();

        let mut rollout = Rollout::empty();
        self.on_snapshot_restored(&mut rollout);
        self.with_applied_catalog(rollout)
    }

    /// The catalog after the last applied entry. It can be ahead of the one that readers see.
    fn applied_catalog(&self) -> &Catalog {
        self.shell.core().machine().catalog()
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

    /// Whether metadata changes make progress: the replica knows a leader, this node holds its read
    /// lease, and its open requests have not gone unanswered for so long that they had to be
    /// repeated.
    pub fn is_advancing(&self) -> bool {
        let has_lease = self.setup.client.view().lease().is_held();
        self.shell.core().leader().is_some() && has_lease && self.unanswered_ticks < REPEAT_TICKS
    }

    /// Proposes pending metadata changes and applies committed entries. Returns the work that the
    /// applied entries cause, if any. The caller must carry out that work before it passes anything
    /// else to the replica.
    pub fn drive(&mut self, now_ms: u64) -> Result<Option<Rollout>, Error> {
        self.now_ms = now_ms;
        self.send_new_requests();
        if self.should_propose() {
            self.propose_entry(now_ms);
        }

        self.shell.poll(&mut self.outputs)?;
        if self.outputs.is_empty() && self.shell.core().status().applied <= self.published_index {
            return Ok(None);
        }
        let outputs = std::mem::take(&mut self.outputs);
        check_agreed_version(&self.setup, self.shell.core())?;
        Ok(self.handle_outputs(outputs))
    }

    /// Whether this replica leads, and should propose its collected changes now rather than wait
    /// for more.
    fn should_propose(&self) -> bool {
        // This counts the uncommitted entries and not the unapplied ones, because applying also
        // waits for this node's own disk.
        let status = self.shell.status();
        let has_room = status.last_index < status.commit + UNCOMMITTED_ENTRIES_MAX;
        let is_due = has_room || self.unproposed.len() >= SENT_REQUESTS_MAX;
        self.role == Role::Leader && !self.unproposed.is_empty() && is_due
    }

    /// Proposes one log entry with the oldest of the collected changes.
    fn propose_entry(&mut self, now_ms: u64) {
        // While a new queue could get the id of a stored one, propose an empty entry, which only
        // advances the log.
        let count = if self.may_reuse_id() {
            0
        } else {
            count_fitting_in_entry(&self.unproposed)
        };
        match self.shell.propose(&self.unproposed[..count], now_ms) {
            Ok(()) => {
                self.unproposed.drain(..count);
            }
            Err(error) => {
                // The changes can be dropped: the requesting nodes retry them.
                tracing::debug!(%error, "metadata changes not proposed");
                self.unproposed.clear();
            }
        }
    }

    /// Completes `rollout` with the last applied index, and the catalog at that index.
    fn with_applied_catalog(&self, mut rollout: Rollout) -> Rollout {
        rollout.applied.index = self.shell.core().status().applied;
        rollout.applied.catalog = self.applied_catalog().clone();
        rollout
    }

    /// Handles the Raft group's outputs. If they include a restored snapshot or an effect of an
    /// applied entry, returns the work that this causes for exchanges and queues.
    fn handle_outputs(&mut self, outputs: Vec<Output<Effect>>) -> Option<Rollout> {
        let mut rollout = Rollout::empty();
        let mut needs_rollout = false;
        for output in outputs {
            match output {
                Output::Role { role, .. } => self.on_role_changed(role),
                Output::Members => {}
                Output::Restored => {
                    needs_rollout = true;
                    self.on_snapshot_restored(&mut rollout);
                    self.check_own_incarnation();
                }
                Output::Machine(effect) => {
                    needs_rollout = true;
                    self.collect_for_events(&effect);
                    self.handle_effect(effect, &mut rollout);
                }
            }
        }
        if needs_rollout {
            return Some(self.with_applied_catalog(rollout));
        }

        // Entries without effects also advance the applied index, which barriers and grants of the
        // lease wait for.
        let applied_index = self.shell.core().status().applied;
        self.set_published_index(self.published_index.max(applied_index));
        None
    }

    /// Records that readers on this node see all metadata entries up to `index`. Then answers the
    /// other nodes' barriers, and accepts the grants of this node's read lease, that waited for
    /// those entries.
    fn set_published_index(&mut self, index: u64) {
        self.published_index = index;
        self.answer_barriers();
        self.update_lease();
    }

    /// Makes the catalog after newly applied entries visible to this node's readers. Returns those
    /// entries' decisions about queues, which the caller must apply to this node's queue replicas
    /// before [`MetadataReplica::finish_rollout`].
    pub fn publish(&mut self, applied: Unpublished) -> Vec<Decision> {
        let catalog = applied.catalog;
        self.use_version(catalog.version());
        self.advertise_addresses(catalog.version());

        let previous_catalog = self.setup.client.view().catalog();
        self.setup.client.view().publish(catalog);
        self.changes
            .report(self.setup.directory.events(), &previous_catalog);
        self.publish_membership();
        self.set_published_index(applied.index);

        let has_just_joined = self
            .decisions
            .iter()
            .any(|decision| matches!(decision, Decision::Joined));
        if has_just_joined {
            self.renew_lease();
        }
        if self.nodes_changed {
            self.nodes_changed = false;
            self.update_peers();
        }
        for group in std::mem::take(&mut self.recovered_queues) {
            // Close the queue's sessions: the forced recovery may have lost commands that the queue
            // had confirmed to them.
            let reason = "a queue went through a forced recovery";
            self.setup.directory.close_sessions_of_queue(group, reason);
        }

        self.answers = applied.answers;
        std::mem::take(&mut self.decisions)
    }

    /// Submits the addresses that this node advertises to clients. That happens once, when the node
    /// has joined and the cluster's `format_version` supports the change.
    fn advertise_addresses(&mut self, format_version: u16) {
        let announcement = &mut self.setup.announce;
        let is_supported = format_version >= warren_proto::version::STREAM_PROTOCOL;
        if self.joined && is_supported && !announcement.advertised.is_empty() {
            self.setup.client.submit_later(Change::Advertise {
                process: announcement.process,
                addresses: std::mem::take(&mut announcement.advertised),
            });
        }
    }

    /// Ends the work for newly applied entries, after the caller has applied their decisions to
    /// this node's queue replicas. Starts the barriers that hold back the replies to requesters
    /// until the other nodes have applied the entries too. [`MetadataReplica::drive`] must follow.
    pub fn finish_rollout(&mut self) {
        // Only now may the node count as up to date, because every local queue must know its latest
        // placement first. A leader with a stale placement would move its group back.
        if self.joined {
            self.setup.directory.caught_up();
        }
        for node in std::mem::take(&mut self.drain_changes) {
            self.setup
                .directory
                .running()
                .tell(|| Inbound::DrainChanged(node));
        }

        let (topology_answers, other_answers) = std::mem::take(&mut self.answers)
            .into_iter()
            .partition(|answer| answer.is_topology);
        self.start_barrier(topology_answers, Deferral::Allowed);
        self.start_barrier(other_answers, Deferral::Forbidden);
    }

    /// Collects an effect for the events that report metadata changes. A request's effects precede
    /// its answer, so the answer tells who the author of the collected effects is.
    fn collect_for_events(&mut self, effect: &Effect) {
        if let Effect::Answer { request, .. } = effect {
            let author = self.author_of(*request);
            self.changes.attribute(author);
        } else {
            self.changes.add(self.setup.directory.events(), effect);
        }
    }

    /// Who made `request`, for the events that report metadata changes. Returns `None` for other
    /// nodes' requests that this node applies before it has joined: it is only replaying those, so
    /// they cause no events.
    fn author_of(&self, request: Request) -> Option<Author> {
        if !self.is_own_request(request) {
            return self.joined.then_some(Author::OtherNode);
        }
        match self.requests.get(&request.id) {
            Some(open_request) => Some(open_request.author.clone()),
            None => Some(Author::Unknown),
        }
    }

    /// Whether this incarnation of this node made `request`.
    fn is_own_request(&self, request: Request) -> bool {
        let process = self.setup.announce.process;
        request.node == process.node && request.incarnation == process.incarnation
    }

    /// Stops retrying a request and returns it, if this incarnation made it and it is still open.
    fn take_open_request(&mut self, request: Request) -> Option<OpenRequest> {
        if !self.is_own_request(request) {
            return None;
        }
        self.unanswered_ticks = 0;
        self.requests.remove(&request.id)
    }

    /// Handles one effect of an applied entry. Work that must wait for the shell or for the
    /// catalog's publication is only recorded, in `rollout` or in this replica.
    fn handle_effect(&mut self, effect: Effect, rollout: &mut Rollout) {
        match effect {
            Effect::Answer { request, outcome } => {
                let Some(open_request) = self.take_open_request(request) else {
                    return;
                };
                let outcomes = std::iter::repeat_n(outcome, open_request.outcome_txs.len());
                for (outcome_tx, outcome) in open_request.outcome_txs.into_iter().zip(outcomes) {
                    rollout.applied.answers.push(Answer {
                        outcome_tx,
                        outcome,
                        is_topology: open_request.is_topology,
                    });
                }
            }
            Effect::OutcomeUnknown(request) => {
                // Dropping the open request tells the requester that the change may or may not have
                // taken effect.
                self.take_open_request(request);
            }
            Effect::ExchangeDeclared(exchange) => {
                rollout.exchanges.push(ExchangeStep::Begin(exchange));
            }
            Effect::ExchangeDeleted(exchange) => {
                rollout.exchanges.push(ExchangeStep::End(exchange.id));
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
                let published_queue = self.setup.client.view().queue_by_group(queue.group);
                if published_queue.is_some_and(|old| old.recovery_epoch() < queue.recovery_epoch())
                {
                    self.recovered_queues.push(queue.group);
                }
                self.decisions.push(Decision::Placed(queue));
            }
            Effect::QueueConfigured(queue) => self.decisions.push(Decision::Configured(queue)),
            Effect::QueueDeleted(queue) => self.decisions.push(Decision::Deleted(queue.group)),
            Effect::NodeDrains(node) => self.drain_changes.push(node),
            Effect::NodesChanged => self.nodes_changed = true,
            Effect::NodeUp(process) => self.on_node_up(process),
            Effect::NodeDown(process) => self.on_node_down(process),
            Effect::SettingChanged(_) | Effect::BindingsDropped(_) => {}
            Effect::VhostDeleted(name) => self.close_connections(&Deleted::Vhost(name)),
            Effect::UserDeleted(name) => self.close_connections(&Deleted::User(name)),
        }
    }

    /// Handles a node's process that the metadata now record as alive. All earlier processes
    /// (incarnations) of that node have then ended.
    fn on_node_up(&mut self, process: NodeIncarnation) {
        if process == self.setup.announce.process {
            self.mark_joined();
        }

        let sessions_from = self
            .applied_catalog()
            .nodes()
            .find(|(_, node)| node.process == process)
            .map_or(0, |(_, node)| node.sessions_from);
        self.setup
            .directory
            .marked_alive(process.node, process.incarnation, sessions_from);
        self.report_incarnation_ended(NodeIncarnation {
            node: process.node,
            incarnation: process.incarnation.saturating_sub(1),
        });
        self.suggest_feature_flags();
    }

    /// Handles a node's process that the metadata now record as down. If that is this very process,
    /// the node closes its clients' connections and rejoins.
    fn on_node_down(&mut self, process: NodeIncarnation) {
        if self.joined {
            let node = self.name_of(process.node);
            tracing::info!(node, "a node is marked down, and its clients are given up");
        }
        self.report_incarnation_ended(process);

        let this_process = self.setup.announce.process;
        if process.node == this_process.node && process.incarnation >= this_process.incarnation {
            self.rejoin();
        }
    }

    /// Tells all local connections that a user or vhost was deleted. The affected ones close.
    fn close_connections(&self, deleted: &Deleted) {
        let (sessions, _) = self.setup.directory.session_mailboxes();
        for session in sessions {
            // The mailbox bound can be ignored: only operators delete users and vhosts. Most
            // connections ignore the event.
            session.force_send(SessionEvent::Deleted(deleted.clone()));
        }
    }

    /// Closes all clients' connections and announces the node again, after the cluster has marked
    /// this incarnation as down and requeued its clients' messages.
    fn rejoin(&mut self) {
        tracing::warn!("the cluster marked this node down; its clients' sessions have ended");
        let (sessions, next_session) = self.setup.directory.session_mailboxes();
        // Commands of the closed sessions may still be in flight when this incarnation is marked
        // alive again. So the announcement says from which number on its sessions are valid.
        self.sessions_from = next_session;
        for session in sessions {
            // The mailbox bound can be ignored: this message ends the connection.
            let reason = "the node was cut off from its cluster".into();
            session.force_send(SessionEvent::Close { reason });
        }
        self.announce();
    }

    /// Asks the cluster to record this process of the node as alive.
    fn announce(&self) {
        let announcement = &self.setup.announce;
        self.setup.client.submit_later(Change::NodeUp {
            process: announcement.process,
            name: announcement.name.clone(),
            address: announcement.address.clone(),
            zone: announcement.zone.clone(),
            data_dir_id: self.setup.io.data_dir_id,
            version: self.setup.io.versions.supported(),
            sessions_from: self.sessions_from,
        });
    }

    /// Notes that this node has joined its cluster: the metadata record this process as alive. All
    /// earlier metadata changes have been applied here by then.
    fn mark_joined(&mut self) {
        if self.joined {
            return;
        }
        self.joined = true;
        // Wakes the local queue leaders, which have not acted on their placements until now.
        self.drain_changes.push(self.setup.directory.node());
        self.decisions.push(Decision::Joined);
    }

    /// Joins or rejoins the cluster according to this incarnation's status in an installed
    /// snapshot. The install has skipped the entries that would have reported that status.
    fn check_own_incarnation(&mut self) {
        let process = self.setup.announce.process;
        // As long as this incarnation is not in the metadata, the node repeats its announcement.
        let Some((_, record)) = self
            .applied_catalog()
            .nodes()
            .find(|(id, _)| *id == process.node)
        else {
            return;
        };
        if record.live && record.process.incarnation == process.incarnation {
            self.mark_joined();
        } else if record.process.incarnation >= process.incarnation {
            self.rejoin();
        }
    }

    /// Tells the directory and all running replicas that an incarnation of a node has ended.
    fn report_incarnation_ended(&self, process: NodeIncarnation) {
        let NodeIncarnation { node, incarnation } = process;
        let directory = &self.setup.directory;
        directory.marked_down(node, incarnation);
        directory
            .running()
            .tell(|| Inbound::IncarnationEnded { node, incarnation });
    }

    /// Handles the differences between the published catalog and the one that a snapshot has
    /// restored, as if they had come from log entries.
    fn on_snapshot_restored(&mut self, rollout: &mut Rollout) {
        let catalog = self.applied_catalog().clone();
        let mut effects = Vec::new();
        catalog.changes_since(&self.setup.client.view().catalog(), &mut effects);

        // Discard the work from earlier entries of this rollout: the differences to the published
        // catalog include it.
        rollout.exchanges = vec![ExchangeStep::Reset];
        rollout.updates.clear();
        self.decisions
            .retain(|decision| matches!(decision, Decision::Joined));

        for effect in effects {
            // The reset stops the actors of deleted exchanges too.
            if !matches!(effect, Effect::ExchangeDeleted(_)) {
                self.handle_effect(effect, rollout);
            }
        }

        let directory = &self.setup.directory;
        for (id, node) in catalog.nodes() {
            let incarnation = node.process.incarnation;
            if node.live {
                directory.marked_alive(id, incarnation, node.sessions_from);
            } else {
                directory.marked_down(id, incarnation);
            }
        }
    }

    /// Records the replica's new Raft role. Drops the unproposed changes if it does not lead, and
    /// takes up a leader's duties if it has just become the leader.
    fn on_role_changed(&mut self, role: Role) {
        let previous_role = std::mem::replace(&mut self.role, role);
        if role != Role::Leader {
            // The requesting nodes send their changes again, to the next leader.
            self.unproposed.clear();
        } else if previous_role != Role::Leader {
            self.on_became_leader();
        }
    }

    /// Takes up a new leader's duties: bootstraps a new cluster, completes a forced recovery, and
    /// begins to watch the other nodes.
    fn on_became_leader(&mut self) {
        tracing::info!("became metadata leader");
        if !self.applied_catalog().is_bootstrapped() {
            let bootstrap = self.setup.bootstrap.clone();
            self.setup.client.submit_later(Change::Bootstrap(bootstrap));
        }

        if let Some(recovery) = self.pending_recovery(self.applied_catalog()) {
            let names: Vec<String> = recovery
                .survivors
                .iter()
                .map(|node| self.name_of(*node))
                .collect();
            tracing::warn!(survivors = ?names, "forced recovery: removing the lost nodes");
            self.setup.client.submit_later(Change::ForceRecovery {
                survivors: recovery.survivors.clone(),
                until: recovery.until,
                cluster_id: recovery.cluster_id.clone(),
            });
        }

        // Look for unreachable nodes at once. If the previous leader's node has failed, its clients
        // hold their messages until this leader has marked that node as down.
        self.unreachable_ticks.clear();
        self.watch_nodes();
    }

    /// Sends the open requests to the leader that were never sent, but only those among the
    /// [`SENT_REQUESTS_MAX`] oldest.
    fn send_new_requests(&mut self) {
        if !self.requests.is_empty() && self.joined && !self.is_live(self.setup.io.node) {
            // A new client's transient queue would be refused if its declaration overtook the
            // announcement that this node is alive again.
            tracing::debug!("requests wait until this node is marked alive again");
            return;
        }

        let mut commands = Vec::new();
        for request in self.requests.values_mut().take(SENT_REQUESTS_MAX) {
            if request.sent_at_age.is_none() {
                commands.push(request.mark_sent());
            }
        }
        for command in commands {
            self.send_to_leader(command);
        }
    }

    /// Passes an encoded change to the leader, which may be this replica. If there is no leader, or
    /// the peer link refuses the change, a later tick sends it again.
    fn send_to_leader(&mut self, command: Bytes) {
        let Some(leader) = self.shell.core().leader() else {
            return;
        };
        let directory = &self.setup.directory;
        if leader == directory.node() {
            self.unproposed.push(command);
        } else {
            let _ = directory.post(leader, Port::METADATA, GROUP, command);
        }
    }

    /// Advances the timeouts by [`TICK_MS`] and retries unanswered requests.
    /// [`MetadataReplica::drive`] must follow.
    pub fn tick(&mut self) {
        self.publish_clock_voters();
        self.ticks += 1;
        if self.ticks.is_multiple_of(SESSION_ENDS_RETRY_TICKS) {
            self.setup.directory.retry_session_ends();
            self.transfer_leadership_if_unfit();
        }

        self.tick_requests();
        self.renew_lease();
        self.tick_barriers();
        self.watch_nodes();
        self.watch_isolation();
        self.reconcile();
        self.detect_removal();
        self.advance_log_past_stored_ids();
        self.shell.handle(Event::Tick);

        self.leaving.retain(|_, ticks| {
            *ticks += 1;
            *ticks < LEAVING_TICKS
        });
        self.reconfigure();
    }

    /// Ages this node's open requests by a tick, repeats the lost ones, and fails those that have
    /// timed out.
    fn tick_requests(&mut self) {
        if self.requests.is_empty() {
            self.unanswered_ticks = 0;
        } else {
            self.unanswered_ticks += 1;
        }

        let mut lost_commands = Vec::new();
        for request in self.requests.values_mut() {
            request.age_ticks += 1;
            if request.needs_repeating() {
                lost_commands.push(request.mark_sent());
            }
        }

        // A request that nobody waits for is repeated until it has been applied.
        self.requests.retain(|_, request| {
            let has_timed_out =
                request.age_ticks.min(self.unanswered_ticks) >= REQUEST_TIMEOUT_TICKS;
            request.outcome_txs.is_empty() || !has_timed_out
        });
        self.shared_requests
            .retain(|_, id| self.requests.contains_key(id));

        for command in lost_commands {
            self.send_to_leader(command);
        }
    }

    /// Handles one message from the group's mailbox, and ignores those that only concern queues.
    /// [`MetadataReplica::drive`] must follow.
    pub fn handle(&mut self, message: Inbound) {
        match message {
            Inbound::Group(event) => self.shell.handle(event),
            Inbound::Raft { bytes, .. } => self.shell.handle(Event::Message(bytes)),
            Inbound::PeerLinkReset(node) => self.shell.handle(Event::PeerLinkReset(node)),
            Inbound::DrainChanged(node) => self.update_sick_nodes(node),
            Inbound::NodeLeaving(node) => {
                self.leaving.insert(node, 0);
            }
            Inbound::Batch { bytes, .. } => {
                if self.role == Role::Leader {
                    self.unproposed.push(bytes);
                }
            }
            Inbound::Describe { answer, .. } => {
                // A failed send can be ignored: the requester has stopped waiting.
                let _ = answer.send(self.describe());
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

    /// This replica's state, as operators see it.
    fn describe(&self) -> Replica {
        let role = if self.role == Role::Leader {
            "leader"
        } else {
            "follower"
        };
        Replica {
            group: GROUP,
            node: self.setup.directory.node(),
            role: role.to_owned(),
            foreign_nodes: self.foreign_nodes(),
            ..Replica::default().in_group(&self.shell)
        }
    }

    /// Handles a change request from this node. [`MetadataReplica::drive`] must follow.
    pub fn submit(&mut self, message: Submit) {
        let id = message.request.id;
        // A request without a command only waits until all nodes route by the bindings that this
        // node has published.
        let Some(command) = message.command else {
            if let Some(outcome_tx) = message.answer {
                self.put_in_force(outcome_tx);
            }
            return;
        };

        // If an equal request is open already, wait for its outcome instead of making another.
        if let Some(key) = message.shared {
            if let Some(earlier_id) = self.shared_requests.get(&key)
                && let Some(earlier_request) = self.requests.get_mut(earlier_id)
            {
                earlier_request.outcome_txs.extend(message.answer);
                return;
            }
            self.shared_requests.insert(key, id);
        }
        if self.requests.len() >= OPEN_REQUESTS_MAX {
            // Dropping the reply channel fails the request.
            return;
        }

        let mut request = OpenRequest {
            command,
            outcome_txs: message.answer.into_iter().collect(),
            is_topology: message.is_topology,
            author: message.user.map_or(Author::Broker, Author::User),
            age_ticks: 0,
            sent_at_age: None,
        };
        // The node's own changes, such as marking another node as down, are sent at once, so that
        // they do not wait behind those of clients.
        if request.outcome_txs.is_empty() {
            let command = request.mark_sent();
            self.send_to_leader(command);
        }
        self.requests.insert(id, request);
    }

    /// Handles an event from another node. [`MetadataReplica::drive`] must follow.
    pub fn on_peer_event(&mut self, event: PeerEvent) {
        match event {
            PeerEvent::Peer { node, state } => self.on_peer_changed(node, state),
            PeerEvent::Introduced(other) => self.on_introduction(other),
            PeerEvent::BarrierAsked(node, barrier) => self.on_barrier_request(node, barrier),
            PeerEvent::LeaseAsked(node, request) => self.on_lease_request(node, request),
            PeerEvent::LeaseGranted(node, grant) => self.on_lease_grant(node, grant),
            PeerEvent::BarrierPassed(node, passed) => self.on_barrier_answer(node, passed),
        }
    }

    /// Whether the applied metadata record `node` as alive.
    fn is_live(&self, node: NodeId) -> bool {
        self.applied_catalog()
            .node(node)
            .is_some_and(|record| record.live)
    }

    /// Whether this node's peer link to `node` is up.
    fn is_reachable(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|state| state.is_up())
    }

    /// Records a peer's new state. Then checks again the barriers that wait for that peer, and
    /// whether the peer is suspected of being down.
    fn on_peer_changed(&mut self, node: NodeId, state: PeerState) {
        tracing::debug!(node = self.name_of(node), ?state, "peer");
        self.peers.insert(node, state);
        self.check_barriers();
        self.answer_barriers();
        self.update_suspect(node, state);
    }
}

/// How many of the first `commands` go into one log entry. An entry can assign only a limited
/// number of ids to new objects, and a change that consists of many smaller changes needs many ids.
fn count_fitting_in_entry(commands: &[Bytes]) -> usize {
    let mut entry_bytes = 0;
    for (count, command) in commands.iter().enumerate() {
        if entry_bytes >= ENTRY_BYTES_MAX {
            return count;
        }
        entry_bytes += command.len();
    }
    commands.len()
}

/// Checks that this build supports the agreed format version, which any leader may use from now on.
fn check_agreed_version(setup: &Setup, core: &GroupCore<MetadataMachine>) -> Result<(), Error> {
    let agreed_version = core.machine().catalog().version();
    group::check_version(
        GROUP,
        core.status().applied,
        agreed_version,
        &setup.io.versions,
    )
}
