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
use warren_cluster::group::shell::{GroupShell, NodeIo, ShellOutput};
use warren_cluster::group::{self, Error, Event, GroupCore, Options, Role};
use warren_cluster::transport::{
    MailboxKind, Peer, PeerIntroduction, PeerState, SharedMembershipView,
};
use warren_cluster::{GroupId, NodeId};
use warren_directory::alarms::Alarms;
use warren_directory::directory::{DeletedObject, Directory, Inbound, Replica, SessionEvent};
use warren_directory::events::{Author, ChangeCollector};
use warren_directory::metadata::{CoalescingKey, MetadataClient, SubmitChange};
use warren_machines::metadata::reconciler::{Reconciler, ReconcilerOptions};
use warren_machines::metadata::{
    Bootstrap, Catalog, Change, Effect, Exchange, GROUP_ID, MetadataMachine, NodeIncarnation,
    Outcome, Queue, RequestId,
};
use warren_proto::node::{Barrier, BarrierPassed, LeaseGrant, LeaseRequest};

use self::barriers::BarrierDeferral;
use super::exchange::BindingUpdate;

mod barriers;
mod isolation;
mod lease;
mod membership;
mod nodes;
mod stored_ids;
mod suspects;

pub use isolation::CutOffReason;
pub use membership::MembershipConflict;

/// The interval at which the shell calls [`MetadataReplica::tick`].
pub const TICK_INTERVAL_MS: u64 = 100;
/// Ticks after which this node sends an unanswered change request to the leader again.
const RESEND_AFTER_TICKS: u32 = 5;
/// A request fails if neither it nor any other request of this node was answered for this many
/// ticks.
const REQUEST_TIMEOUT_TICKS: u32 = 100;
/// The interval in ticks at which the node resends "session ended" notices that queues have not
/// acknowledged.
const SESSION_ENDS_RETRY_TICKS: u64 = 10;
/// Ticks after which the metadata replica discards a node's announcement that it is about to leave
/// the cluster ([`Inbound::NodeLeaving`]).
const LEAVE_NOTICE_EXPIRY_TICKS: u32 = 50;
/// Ticks that a node without data waits before it bootstraps a cluster with others that have no
/// data either.
const BOOTSTRAP_AFTER_TICKS: u64 = 10;
/// The limit for this node's unanswered requests.
const OPEN_REQUESTS_MAX: usize = 65_536;
/// How many of this node's unanswered requests are sent to the leader at a time. The others wait,
/// because repeating all requests of a burst would keep the leader from finishing any.
const SENT_REQUESTS_MAX: usize = 256;
/// Once a log entry has this many bytes, no further change is added to it. An entry can assign at
/// most `COMMAND_IDS_PER_ENTRY_MAX` ids to new objects, and a change has at least 16 bytes for each
/// id that it needs, so an entry of this size stays within that limit.
const ENTRY_BYTES_MAX: usize = 16 * warren_machines::metadata::COMMAND_IDS_PER_ENTRY_MAX as usize;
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
    pub io: NodeIo,
    /// The first voters of the metadata group; none if this node joined the cluster later.
    pub initial_voters: Vec<NodeId>,
    /// Other nodes that this one knows from its configuration or from joining, not from the
    /// metadata.
    pub known_peers: Vec<Peer>,
    /// The nodes among `peers` that come from the configuration.
    pub seeds: Vec<NodeId>,
    /// The placement epoch (the number of the membership decision) that added this node to the
    /// metadata group; `u64::MAX` for one of the cluster's first nodes.
    pub placement_epoch: u64,
    /// The recovery epoch to store if the replica is new.
    pub recovery_epoch: u64,
    /// Ticks that a node without data waits before it bootstraps a cluster alone. Longer than the
    /// pause between two attempts of other nodes to reach this one, so that an existing cluster
    /// finds it first.
    pub bootstrap_alone_after_ticks: u64,
    /// Whether the node knows that its cluster exists, even if it has no data. It then never
    /// bootstraps one.
    pub was_cluster_member: bool,
    /// The cluster membership that this node announces to its peers when a peer link connects.
    pub membership: SharedMembershipView,
    /// The latest forced recovery that an operator ordered on this node, if there was one.
    pub forced_recovery: Option<ForcedRecovery>,
    /// What the first leader puts into the metadata of a new cluster.
    pub bootstrap: Bootstrap,
    /// What this node announces about itself when it starts.
    pub announcement: NodeAnnouncement,
    /// The rules by which the leader's reconciler places and moves queues.
    pub reconciler_rules: ReconcilerOptions,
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
pub struct NodeAnnouncement {
    /// The node's id and its current incarnation.
    pub process: NodeIncarnation,
    pub name: String,
    /// The address at which the other nodes reach this one.
    pub address: String,
    /// The node's availability zone; empty if it has none.
    pub zone: String,
    /// The hosts and ports that the node advertises to clients. They are submitted separately, as a
    /// [`Change::Advertise`], once the cluster's format version supports that change.
    pub advertised_addresses: BTreeMap<String, (String, u16)>,
}

/// A forced recovery: the cluster continues with the surviving nodes and their data, and removes
/// all other nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForcedRecovery {
    /// The nodes that stay in the cluster.
    pub survivors: Vec<NodeId>,
    /// The highest banned data directory id: an abandoned node is refused unless it comes back with
    /// a data directory that has a higher id.
    pub last_banned_data_dir_id: u64,
    /// The cluster id after the recovery. Once the metadata have it, the recovery is done.
    pub cluster_id: String,
}

/// What the metadata decided about a queue, as far as it concerns this node's replicas.
#[derive(Clone, Debug)]
pub enum QueueDecision {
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
    StateChanged {
        /// The node whose state is reported.
        node: NodeId,
        /// The peer's current state.
        state: PeerState,
    },
    /// The introduction that a peer sends when its peer link connects. It describes the cluster
    /// that the peer belongs to.
    Introduced(PeerIntroduction),
    /// Another node asks to be told once this node has applied a metadata entry. The other node
    /// delays its answer to a client until then.
    BarrierRequested(NodeId, Barrier),
    /// The reply to this node's [`Barrier`] request: the other node has applied the requested log
    /// entry.
    BarrierPassed(NodeId, BarrierPassed),
    /// Another node asks to renew its read lease, which allows it to route by its copy of the
    /// metadata.
    LeaseRequested(NodeId, LeaseRequest),
    /// The reply to this node's [`LeaseRequest`].
    LeaseGranted(NodeId, LeaseGrant),
}

/// What to do with an exchange's actor.
#[derive(Clone, Debug)]
pub enum ExchangeActorAction {
    /// Stop the actors of all exchanges: a snapshot replaced the whole state.
    StopAll,
    /// Start this exchange's actor, without bindings.
    Start(Arc<Exchange>),
    /// Stop the actor of the exchange with this id.
    Stop(u64),
}

/// The work that newly applied metadata entries cause on this node. The caller first starts and
/// stops the exchanges' actors, and then sends each exchange its binding updates, both in order.
/// Once connections see the updates, the caller calls [`MetadataReplica::publish_catalog`].
#[must_use]
pub struct Rollout {
    /// The exchange actors to start and stop.
    pub exchange_actions: Vec<ExchangeActorAction>,
    /// Changes of bindings by exchange.
    pub binding_updates: BindingUpdates,
    /// The new catalog and the replies to change requests, to pass to
    /// [`MetadataReplica::publish_catalog`].
    pub unpublished: UnpublishedCatalog,
}

impl Rollout {
    fn empty() -> Self {
        Self {
            exchange_actions: Vec::new(),
            binding_updates: BindingUpdates::new(),
            unpublished: UnpublishedCatalog {
                catalog: Catalog::default(),
                applied_index: 0,
                answers: Vec::new(),
            },
        }
    }
}

/// A [`Rollout`]'s new catalog and its replies to change requests. Both stay invisible until
/// [`MetadataReplica::publish_catalog`].
#[must_use]
pub struct UnpublishedCatalog {
    catalog: Catalog,
    /// The index of the last log entry that `catalog` includes.
    applied_index: u64,
    answers: Vec<PendingAnswer>,
}

impl UnpublishedCatalog {
    /// The metadata after all of the newly applied entries.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }
}

/// The outcome of a change, ready to be sent to a requester on this node.
struct PendingAnswer {
    outcome_tx: oneshot::Sender<Outcome>,
    outcome: Outcome,
    /// Whether the change is an everyday one such as a declaration or a binding
    /// ([`Change::is_topology_change`]). A lagging node may confirm such a change before it has
    /// applied it, and make its own clients wait instead.
    is_topology: bool,
}

/// Changes of bindings, by the id of their source exchange.
pub type BindingUpdates = BTreeMap<u64, Vec<BindingUpdate>>;

/// A metadata change that this node has requested and that has no outcome yet.
struct OpenRequest {
    command: Bytes,
    /// The requesters that wait for the outcome; empty if nobody waits for it.
    outcome_txs: Vec<oneshot::Sender<Outcome>>,
    is_topology: bool,
    author: Author,
    age_ticks: u32,
    /// The request's age in ticks when it was last sent to the leader.
    last_sent_at_age_ticks: Option<u32>,
}

impl OpenRequest {
    /// Notes that the request is sent now, and returns its command.
    fn mark_sent(&mut self) -> Bytes {
        self.last_sent_at_age_ticks = Some(self.age_ticks);
        self.command.clone()
    }

    /// Whether the request was sent so long ago that it counts as lost.
    fn needs_resend(&self) -> bool {
        self.last_sent_at_age_ticks
            .is_some_and(|sent_at_age| self.age_ticks - sent_at_age >= RESEND_AFTER_TICKS)
    }
}

/// This node's replica of the metadata group.
pub struct MetadataReplica {
    setup: Setup,
    shell: GroupShell<MetadataMachine>,
    outputs: Vec<ShellOutput<Effect>>,
    /// The encoded changes that this replica, as the leader, has yet to propose.
    unproposed_changes: Vec<Bytes>,
    role: Role,
    /// This node's requests without an outcome, by their ids.
    open_requests: BTreeMap<u64, OpenRequest>,
    /// For each change that several requesters can share, the id of the latest request for it. A
    /// tick removes the ids of requests that have ended.
    shared_request_ids: BTreeMap<CoalescingKey, u64>,
    /// For how many ticks this node has had open requests, and none of them was answered.
    unanswered_ticks: u32,
    barriers: barriers::Barriers,
    /// The request number of the next [`Barrier`] that this node sends.
    next_barrier_number: u64,
    leases: lease::ReadLeaseGrants,
    /// The log index of the published catalog.
    published_index: u64,
    /// The applied entries' decisions about queues. [`MetadataReplica::publish_catalog`] returns
    /// them after it has published the catalog that contains them.
    queue_decisions: Vec<QueueDecision>,
    /// What the applied entries have changed, to be reported as events when they are published.
    unreported_changes: ChangeCollector,
    /// Queues that have had a forced recovery according to the applied entries.
    recovered_queues: Vec<GroupId>,
    /// Replies to requesters, which wait until every reachable node has applied what this one has
    /// published.
    answers_awaiting_barrier: Vec<PendingAnswer>,
    /// Nodes that have entered or left maintenance mode according to the applied entries.
    drain_changed_nodes: Vec<NodeId>,
    /// The list of nodes has changed, and the peer links were not told yet.
    needs_peer_update: bool,
    /// The latest state that the peer links have reported for each peer.
    peer_states: BTreeMap<NodeId, PeerState>,
    /// For each node that is alive according to the metadata and that this leader cannot reach: for
    /// how many ticks that has been so.
    unreachable_ticks: BTreeMap<NodeId, u32>,
    /// The unreachable nodes about which this leader is asking the other voters.
    suspects: BTreeMap<NodeId, suspects::Suspect>,
    isolation: isolation::Isolation,
    reconciler: Reconciler,
    /// See [`MetadataReplica::has_joined`].
    has_joined: bool,
    /// This incarnation's sessions with numbers below this one have ended, because the cluster
    /// marked the node as down while they were open.
    first_valid_session: u64,
    /// The cluster membership that each peer last announced when its peer link connected.
    introductions: BTreeMap<NodeId, PeerIntroduction>,
    /// Whether the node has started with data but without a cluster id, and still waits to learn
    /// the id from a peer that it had met before the restart.
    awaits_first_peer: bool,
    /// Consecutive ticks in which this node had no data, and no other node listed it as a member.
    unlisted_ticks: u32,
    /// The membership conflict with the existing cluster that forces this node to stop, if any.
    conflict: Option<MembershipConflict>,
    /// Nodes that are about to leave the cluster, with the ticks since the last
    /// [`Inbound::NodeLeaving`].
    leaving_nodes: BTreeMap<NodeId, u32>,
    /// The index of the metadata entry that declared the newest queue in this node's store, as of
    /// the node's start; 0 if the store held no queue.
    last_declaration_index: u64,
    tick_count: u64,
    /// This node's clock when the replica was last driven.
    now_ms: u64,
}

impl MetadataReplica {
    /// Opens the metadata replica, and tells the peer links which cluster this node belongs to. The
    /// peer links must not connect before that. `now_ms` is this node's clock.
    /// [`MetadataReplica::start`] must follow.
    ///
    /// # Errors
    ///
    /// Fails if the stored replica cannot be read, or needs a format that this build lacks.
    pub fn open(setup: Setup, now_ms: u64) -> Result<Self, Error> {
        let machine = MetadataMachine::new();
        let bootstrap_delay_ticks = if setup.initial_voters == [setup.io.node] {
            setup.bootstrap_alone_after_ticks
        } else {
            BOOTSTRAP_AFTER_TICKS
        };
        let options = Options {
            // A change is answered only when every reachable node has applied it, so followers must
            // not lag.
            broadcasts_commit_eagerly: true,
            // Each node updates its own exchanges, queues and published catalog.
            emits_effects_on_followers: true,
            // Assume log loss: only the other members can tell whether the cluster existed before.
            may_have_lost_log: true,
            bootstrap_delay_ticks,
            placement_epoch: setup.placement_epoch,
            recovery_epoch: setup.recovery_epoch,
            ..setup.options.clone()
        };
        let mut shell = GroupShell::open(
            setup.io.clone(),
            GROUP_ID,
            &setup.initial_voters,
            machine,
            options,
        )?;
        if setup.was_cluster_member {
            shell.core_mut().await_existing_group(setup.recovery_epoch);
        }
        ensure_format_version_supported(&setup, shell.core())?;

        let mut replica = Self {
            leases: lease::ReadLeaseGrants::new(setup.client.view().read_lease().now_ms()),
            last_declaration_index: stored_ids::last_declaration_index(&setup.io)?,
            reconciler: Reconciler::new(setup.reconciler_rules),
            setup,
            shell,
            outputs: Vec::new(),
            unproposed_changes: Vec::new(),
            role: Role::Follower,
            open_requests: BTreeMap::new(),
            shared_request_ids: BTreeMap::new(),
            unanswered_ticks: 0,
            barriers: barriers::Barriers::default(),
            next_barrier_number: 1,
            published_index: 0,
            queue_decisions: Vec::new(),
            unreported_changes: ChangeCollector::default(),
            recovered_queues: Vec::new(),
            answers_awaiting_barrier: Vec::new(),
            drain_changed_nodes: Vec::new(),
            needs_peer_update: true,
            peer_states: BTreeMap::new(),
            unreachable_ticks: BTreeMap::new(),
            suspects: BTreeMap::new(),
            isolation: isolation::Isolation::default(),
            has_joined: false,
            first_valid_session: 0,
            introductions: BTreeMap::new(),
            awaits_first_peer: false,
            unlisted_ticks: 0,
            conflict: None,
            leaving_nodes: BTreeMap::new(),
            tick_count: 0,
            now_ms,
        };
        replica.awaits_first_peer =
            !replica.has_no_data() && !replica.core().peers_met_before_cluster_id().is_empty();
        replica.publish_membership();
        Ok(replica)
    }

    /// Starts the opened replica, and announces this process to the cluster. Returns the work that
    /// the caller must do for the stored metadata, such as starting the exchanges' actors.
    pub fn start(&mut self) -> Rollout {
        self.shell.detect_unreachable_members();
        self.shell.handle(self.setup.directory.sick_nodes_event());
        if self.shell.core().voters() == [self.setup.directory.node()] {
            self.shell.handle(Event::Campaign);
        }
        self.announce_node_up();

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

    /// Whether this incarnation is recorded as alive in the metadata of a bootstrapped cluster,
    /// which proves that it has reached a majority.
    pub fn has_joined(&self) -> bool {
        self.has_joined
    }

    /// Whether metadata changes make progress: the replica knows a leader, this node holds its read
    /// lease, and its open requests have not gone unanswered for so long that they had to be
    /// repeated.
    pub fn is_making_progress(&self) -> bool {
        let has_lease = self.setup.client.view().read_lease().is_held();
        self.shell.core().leader().is_some()
            && has_lease
            && self.unanswered_ticks < RESEND_AFTER_TICKS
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
        if self.outputs.is_empty()
            && self.shell.core().status().applied_index <= self.published_index
        {
            return Ok(None);
        }
        let outputs = std::mem::take(&mut self.outputs);
        ensure_format_version_supported(&self.setup, self.shell.core())?;
        Ok(self.handle_raft_outputs(outputs))
    }

    /// Whether this replica leads, and should propose its collected changes now rather than wait
    /// for more.
    fn should_propose(&self) -> bool {
        // This counts the uncommitted entries and not the unapplied ones, because applying also
        // waits for this node's own disk.
        let status = self.shell.status();
        let has_room = status.last_index < status.commit_index + UNCOMMITTED_ENTRIES_MAX;
        let is_due = has_room || self.unproposed_changes.len() >= SENT_REQUESTS_MAX;
        self.role == Role::Leader && !self.unproposed_changes.is_empty() && is_due
    }

    /// Proposes one log entry with the oldest of the collected changes.
    fn propose_entry(&mut self, now_ms: u64) {
        // While a new queue could get the id of a stored one, propose an empty entry, which only
        // advances the log.
        let count = if self.could_reuse_stored_queue_id() {
            0
        } else {
            count_fitting_in_entry(&self.unproposed_changes)
        };
        match self
            .shell
            .propose(&self.unproposed_changes[..count], now_ms)
        {
            Ok(()) => {
                self.unproposed_changes.drain(..count);
            }
            Err(error) => {
                // The changes can be dropped: the requesting nodes retry them.
                tracing::debug!(%error, "metadata changes not proposed");
                self.unproposed_changes.clear();
            }
        }
    }

    /// Completes `rollout` with the last applied index, and the catalog at that index.
    fn with_applied_catalog(&self, mut rollout: Rollout) -> Rollout {
        rollout.unpublished.applied_index = self.shell.core().status().applied_index;
        rollout.unpublished.catalog = self.applied_catalog().clone();
        rollout
    }

    /// Handles the Raft group's outputs. If they include a restored snapshot or an effect of an
    /// applied entry, returns the work that this causes for exchanges and queues.
    fn handle_raft_outputs(&mut self, outputs: Vec<ShellOutput<Effect>>) -> Option<Rollout> {
        let mut rollout = Rollout::empty();
        let mut needs_rollout = false;
        for output in outputs {
            match output {
                ShellOutput::RoleChanged { role, .. } => self.on_role_changed(role),
                ShellOutput::MembersChanged => {}
                ShellOutput::SnapshotRestored => {
                    needs_rollout = true;
                    self.on_snapshot_restored(&mut rollout);
                    self.rejoin_if_down_in_snapshot();
                }
                ShellOutput::Machine(effect) => {
                    needs_rollout = true;
                    self.collect_change_event(&effect);
                    self.handle_effect(effect, &mut rollout);
                }
            }
        }
        if needs_rollout {
            self.join_if_ready();
            return Some(self.with_applied_catalog(rollout));
        }

        // Entries without effects also advance the applied index, which barriers and grants of the
        // lease wait for.
        let applied_index = self.shell.core().status().applied_index;
        self.set_published_index(self.published_index.max(applied_index));
        None
    }

    /// Records that readers on this node see all metadata entries up to `index`. Then answers the
    /// other nodes' barriers, and accepts the grants of this node's read lease, that waited for
    /// those entries.
    fn set_published_index(&mut self, index: u64) {
        self.published_index = index;
        self.answer_remote_barriers();
        self.update_lease_deadline();
    }

    /// Makes the catalog after newly applied entries visible to this node's readers. Returns those
    /// entries' decisions about queues, which the caller must apply to this node's queue replicas
    /// before [`MetadataReplica::finish_rollout`].
    pub fn publish_catalog(&mut self, applied: UnpublishedCatalog) -> Vec<QueueDecision> {
        let catalog = applied.catalog;
        self.raise_format_version(catalog.format_version());
        self.advertise_addresses(catalog.format_version());

        let previous_catalog = self.setup.client.view().catalog();
        self.setup.client.view().publish(catalog);
        self.unreported_changes
            .publish_events(self.setup.directory.events(), &previous_catalog);
        self.publish_membership();
        self.set_published_index(applied.applied_index);

        let has_just_joined = self
            .queue_decisions
            .iter()
            .any(|decision| matches!(decision, QueueDecision::Joined));
        if has_just_joined {
            self.renew_lease();
        }
        if self.needs_peer_update {
            self.needs_peer_update = false;
            self.update_transport_peers();
        }
        for group in std::mem::take(&mut self.recovered_queues) {
            // Close the queue's sessions: the forced recovery may have lost commands that the queue
            // had confirmed to them.
            let reason = "a queue went through a forced recovery";
            self.setup.directory.close_sessions_of_queue(group, reason);
        }

        self.answers_awaiting_barrier = applied.answers;
        std::mem::take(&mut self.queue_decisions)
    }

    /// Submits the addresses that this node advertises to clients. That happens once, when the node
    /// has joined and the cluster's `format_version` supports the change.
    fn advertise_addresses(&mut self, format_version: u16) {
        let announcement = &mut self.setup.announcement;
        let is_supported = format_version >= warren_proto::version::STREAM_PROTOCOL;
        if self.has_joined && is_supported && !announcement.advertised_addresses.is_empty() {
            self.setup.client.submit_without_reply(Change::Advertise {
                process: announcement.process,
                addresses: std::mem::take(&mut announcement.advertised_addresses),
            });
        }
    }

    /// Ends the work for newly applied entries, after the caller has applied their decisions to
    /// this node's queue replicas. Starts the barriers that hold back the replies to requesters
    /// until the other nodes have applied the entries too. [`MetadataReplica::drive`] must follow.
    pub fn finish_rollout(&mut self) {
        // Only now may the node count as up to date, because every local queue must know its latest
        // placement first. A leader with a stale placement would move its group back.
        if self.has_joined {
            self.setup.directory.set_metadata_caught_up();
        }
        for node in std::mem::take(&mut self.drain_changed_nodes) {
            self.setup
                .directory
                .running_actors()
                .broadcast(|| Inbound::DrainChanged(node));
        }

        let (topology_answers, other_answers) = std::mem::take(&mut self.answers_awaiting_barrier)
            .into_iter()
            .partition(|answer| answer.is_topology);
        self.start_barrier(topology_answers, BarrierDeferral::Allowed);
        self.start_barrier(other_answers, BarrierDeferral::Forbidden);
    }

    /// Records an effect, to be published later as an event that reports a metadata change. A
    /// request's effects precede its `Effect::Reply`, so the answer tells which user caused the
    /// effects recorded since the previous answer.
    fn collect_change_event(&mut self, effect: &Effect) {
        if let Effect::Reply { request, .. } = effect {
            let author = self.author_of(*request);
            self.unreported_changes.assign_author(author);
        } else {
            self.unreported_changes
                .add_effect(self.setup.directory.events(), effect);
        }
    }

    /// Who made `request`, for the events that report metadata changes. Returns `None` for other
    /// nodes' requests that this node applies before it has joined: it is only replaying those, so
    /// they cause no events.
    fn author_of(&self, request: RequestId) -> Option<Author> {
        if !self.is_own_request(request) {
            return self.has_joined.then_some(Author::OtherNode);
        }
        match self.open_requests.get(&request.id) {
            Some(open_request) => Some(open_request.author.clone()),
            None => Some(Author::Unknown),
        }
    }

    /// Whether this incarnation of this node made `request`.
    fn is_own_request(&self, request: RequestId) -> bool {
        let process = self.setup.announcement.process;
        request.node == process.node && request.incarnation == process.incarnation
    }

    /// Stops retrying a request and returns it, if this incarnation made it and it is still open.
    fn take_open_request(&mut self, request: RequestId) -> Option<OpenRequest> {
        if !self.is_own_request(request) {
            return None;
        }
        self.unanswered_ticks = 0;
        self.open_requests.remove(&request.id)
    }

    /// Handles one effect of an applied entry. Work that must wait for the shell or for the
    /// catalog's publication is only recorded, in `rollout` or in this replica.
    fn handle_effect(&mut self, effect: Effect, rollout: &mut Rollout) {
        match effect {
            Effect::Reply { request, outcome } => {
                let Some(open_request) = self.take_open_request(request) else {
                    return;
                };
                let outcomes = std::iter::repeat_n(outcome, open_request.outcome_txs.len());
                for (outcome_tx, outcome) in open_request.outcome_txs.into_iter().zip(outcomes) {
                    rollout.unpublished.answers.push(PendingAnswer {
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
                rollout
                    .exchange_actions
                    .push(ExchangeActorAction::Start(exchange));
            }
            Effect::ExchangeDeleted(exchange) => {
                rollout
                    .exchange_actions
                    .push(ExchangeActorAction::Stop(exchange.id));
            }
            Effect::Bound { exchange, binding } => {
                let updates = rollout.binding_updates.entry(exchange.id).or_default();
                updates.push(BindingUpdate::Bound(binding));
            }
            Effect::Unbound { exchange, binding } => {
                let updates = rollout.binding_updates.entry(exchange.id).or_default();
                updates.push(BindingUpdate::Unbound(binding));
            }
            Effect::QueueDeclared(queue) | Effect::QueuePlacementChanged(queue) => {
                let published_queue = self.setup.client.view().queue_by_group(queue.group);
                if published_queue.is_some_and(|old| old.recovery_epoch() < queue.recovery_epoch())
                {
                    self.recovered_queues.push(queue.group);
                }
                self.queue_decisions.push(QueueDecision::Placed(queue));
            }
            Effect::QueueReconfigured(queue) => {
                self.queue_decisions.push(QueueDecision::Configured(queue))
            }
            Effect::QueueDeleted(queue) => self
                .queue_decisions
                .push(QueueDecision::Deleted(queue.group)),
            Effect::NodeDrainingChanged(node) => self.drain_changed_nodes.push(node),
            Effect::NodesChanged => self.needs_peer_update = true,
            Effect::NodeUp(process) => self.on_node_up(process),
            Effect::NodeDown(process) => self.on_node_down(process),
            Effect::SettingChanged(_) | Effect::BindingsDeletedWithSource(_) => {}
            Effect::VhostDeleted(name) => {
                self.notify_sessions_of_deletion(&DeletedObject::Vhost(name))
            }
            Effect::UserDeleted(name) => {
                self.notify_sessions_of_deletion(&DeletedObject::User(name))
            }
        }
    }

    /// Handles a node's process that the metadata now record as alive. All earlier processes
    /// (incarnations) of that node have then ended.
    fn on_node_up(&mut self, process: NodeIncarnation) {
        let sessions_from = self
            .applied_catalog()
            .nodes()
            .find(|(_, node)| node.process == process)
            .map_or(0, |(_, node)| node.sessions_from);
        self.setup
            .directory
            .on_node_marked_alive(process.node, process.incarnation, sessions_from);
        self.report_incarnation_ended(NodeIncarnation {
            node: process.node,
            incarnation: process.incarnation.saturating_sub(1),
        });
        self.suggest_feature_flags();
    }

    /// Handles a node's process that the metadata now record as down. If that is this very process,
    /// the node closes its clients' connections and rejoins.
    fn on_node_down(&mut self, process: NodeIncarnation) {
        if self.has_joined {
            let node = self.node_name(process.node);
            tracing::info!(node, "a node is marked down, and its clients are given up");
        }
        self.report_incarnation_ended(process);

        let this_process = self.setup.announcement.process;
        if process.node == this_process.node && process.incarnation >= this_process.incarnation {
            self.rejoin();
        }
    }

    /// Tells all local connections that a user or vhost was deleted. The affected ones close.
    fn notify_sessions_of_deletion(&self, deleted: &DeletedObject) {
        let (sessions, _) = self.setup.directory.session_mailboxes();
        for session in sessions {
            // The mailbox bound can be ignored: only operators delete users and vhosts. Most
            // connections ignore the event.
            session.force_send(SessionEvent::UserOrVhostDeleted(deleted.clone()));
        }
    }

    /// Closes all clients' connections and announces the node again, after the cluster has marked
    /// this incarnation as down and requeued its clients' messages.
    fn rejoin(&mut self) {
        tracing::warn!("the cluster marked this node down; its clients' sessions have ended");
        let (sessions, next_session) = self.setup.directory.session_mailboxes();
        // Commands of the closed sessions may still be in flight when this incarnation is marked
        // alive again. So the announcement says from which number on its sessions are valid.
        self.first_valid_session = next_session;
        for session in sessions {
            // The mailbox bound can be ignored: this message ends the connection.
            let reason = "the node was cut off from its cluster".into();
            session.force_send(SessionEvent::Close { reason });
        }
        self.announce_node_up();
    }

    /// Asks the cluster to record this process of the node as alive.
    fn announce_node_up(&self) {
        let announcement = &self.setup.announcement;
        self.setup.client.submit_without_reply(Change::NodeUp {
            process: announcement.process,
            name: announcement.name.clone(),
            address: announcement.address.clone(),
            zone: announcement.zone.clone(),
            data_dir_id: self.setup.io.data_dir_id,
            version: self.setup.io.versions.newest_supported(),
            sessions_from: self.first_valid_session,
        });
    }

    /// Notes that this node has joined its cluster, once the metadata record this process as alive.
    /// All earlier metadata changes have been applied here by then.
    ///
    /// In a new cluster that record can precede the bootstrap, which adds the first user and vhost.
    /// The node waits for the bootstrap too, because it would refuse every login until then.
    fn join_if_ready(&mut self) {
        if self.has_joined {
            return;
        }
        let catalog = self.applied_catalog();
        let process = self.setup.announcement.process;
        let is_recorded_alive = catalog
            .nodes()
            .any(|(_, node)| node.live && node.process == process);
        if !is_recorded_alive || !catalog.is_bootstrapped() {
            return;
        }

        self.has_joined = true;
        // Report a drain change of this node. That wakes the local queue leaders, which have not
        // acted on their placements until now.
        self.drain_changed_nodes.push(self.setup.directory.node());
        self.queue_decisions.push(QueueDecision::Joined);
        self.suggest_feature_flags();
    }

    /// Rejoins the cluster if an installed snapshot has this incarnation as down. The install has
    /// skipped the entry that would have reported that.
    fn rejoin_if_down_in_snapshot(&mut self) {
        let process = self.setup.announcement.process;
        // As long as this incarnation is not in the metadata, the node repeats its announcement.
        let Some((_, record)) = self
            .applied_catalog()
            .nodes()
            .find(|(id, _)| *id == process.node)
        else {
            return;
        };
        let is_alive = record.live && record.process == process;
        if !is_alive && record.process.incarnation >= process.incarnation {
            self.rejoin();
        }
    }

    /// Tells the directory and all running replicas that an incarnation of a node has ended.
    fn report_incarnation_ended(&self, process: NodeIncarnation) {
        let NodeIncarnation { node, incarnation } = process;
        let directory = &self.setup.directory;
        directory.on_node_marked_down(node, incarnation);
        directory
            .running_actors()
            .broadcast(|| Inbound::IncarnationEnded { node, incarnation });
    }

    /// Handles the differences between the published catalog and the one that a snapshot has
    /// restored, as if they had come from log entries.
    fn on_snapshot_restored(&mut self, rollout: &mut Rollout) {
        let catalog = self.applied_catalog().clone();
        let mut effects = Vec::new();
        catalog.append_effects_since(&self.setup.client.view().catalog(), &mut effects);

        // Discard the work from earlier entries of this rollout: the differences to the published
        // catalog include it.
        rollout.exchange_actions = vec![ExchangeActorAction::StopAll];
        rollout.binding_updates.clear();
        self.queue_decisions
            .retain(|decision| matches!(decision, QueueDecision::Joined));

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
                directory.on_node_marked_alive(id, incarnation, node.sessions_from);
            } else {
                directory.on_node_marked_down(id, incarnation);
            }
        }
    }

    /// Records the replica's new Raft role. Drops the unproposed changes if it does not lead, and
    /// takes up a leader's duties if it has just become the leader.
    fn on_role_changed(&mut self, role: Role) {
        let previous_role = std::mem::replace(&mut self.role, role);
        if role != Role::Leader {
            // The requesting nodes send their changes again, to the next leader.
            self.unproposed_changes.clear();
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
            self.setup
                .client
                .submit_without_reply(Change::Bootstrap(bootstrap));
        }

        if let Some(recovery) = self.pending_recovery(self.applied_catalog()) {
            let names: Vec<String> = recovery
                .survivors
                .iter()
                .map(|node| self.node_name(*node))
                .collect();
            tracing::warn!(survivors = ?names, "forced recovery: removing the lost nodes");
            self.setup
                .client
                .submit_without_reply(Change::ForceRecovery {
                    survivors: recovery.survivors.clone(),
                    until: recovery.last_banned_data_dir_id,
                    cluster_id: recovery.cluster_id.clone(),
                });
        }

        // Look for unreachable nodes at once. If the previous leader's node has failed, its clients
        // hold their messages until this leader has marked that node as down.
        self.unreachable_ticks.clear();
        self.track_unreachable_nodes();
    }

    /// Sends the leader those of the [`SENT_REQUESTS_MAX`] oldest open requests that have not been
    /// sent yet.
    fn send_new_requests(&mut self) {
        if !self.open_requests.is_empty() && self.has_joined && !self.is_live(self.setup.io.node) {
            // A new client's transient queue would be refused if its declaration overtook the
            // announcement that this node is alive again.
            tracing::debug!("requests wait until this node is marked alive again");
            return;
        }

        let mut commands = Vec::new();
        for request in self.open_requests.values_mut().take(SENT_REQUESTS_MAX) {
            if request.last_sent_at_age_ticks.is_none() {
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
            self.unproposed_changes.push(command);
        } else {
            let _ = directory.send_to_port(leader, MailboxKind::METADATA, GROUP_ID.get(), command);
        }
    }

    /// Advances the timeouts by [`TICK_INTERVAL_MS`] and retries unanswered requests.
    /// [`MetadataReplica::drive`] must follow.
    pub fn tick(&mut self) {
        self.publish_clock_voters();
        self.tick_count += 1;
        if self.tick_count.is_multiple_of(SESSION_ENDS_RETRY_TICKS) {
            self.setup.directory.retry_session_ends();
            self.transfer_leadership_if_unfit();
        }

        self.tick_requests();
        self.renew_lease();
        self.tick_barriers();
        self.track_unreachable_nodes();
        self.tick_isolation();
        self.run_reconciler();
        self.detect_removal_before_join();
        self.advance_log_past_stored_ids();
        self.shell.handle(Event::Tick);

        self.leaving_nodes.retain(|_, ticks| {
            *ticks += 1;
            *ticks < LEAVE_NOTICE_EXPIRY_TICKS
        });
        self.reconfigure_voters();
    }

    /// Ages this node's open requests by a tick, repeats the lost ones, and fails those that have
    /// timed out.
    fn tick_requests(&mut self) {
        if self.open_requests.is_empty() {
            self.unanswered_ticks = 0;
        } else {
            self.unanswered_ticks += 1;
        }

        let mut lost_commands = Vec::new();
        for request in self.open_requests.values_mut() {
            request.age_ticks += 1;
            if request.needs_resend() {
                lost_commands.push(request.mark_sent());
            }
        }

        // A request that nobody waits for is repeated until it has been applied.
        self.open_requests.retain(|_, request| {
            let has_timed_out =
                request.age_ticks.min(self.unanswered_ticks) >= REQUEST_TIMEOUT_TICKS;
            request.outcome_txs.is_empty() || !has_timed_out
        });
        self.shared_request_ids
            .retain(|_, id| self.open_requests.contains_key(id));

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
                self.leaving_nodes.insert(node, 0);
            }
            Inbound::Batch { bytes, .. } => {
                if self.role == Role::Leader {
                    self.unproposed_changes.push(bytes);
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
            | Inbound::CompareDigest(..)
            | Inbound::SettingsChanged(_)
            | Inbound::PlacementChanged(_)
            | Inbound::ReplicaQuery(_)
            | Inbound::ReplicaStatus { .. }
            | Inbound::Restart(_)
            | Inbound::ResumeAfterCrash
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
            group: GROUP_ID,
            node: self.setup.directory.node(),
            role: role.to_owned(),
            foreign_nodes: self.nodes_of_other_cluster(),
            ..Replica::default().with_group_state(&self.shell)
        }
    }

    /// Handles a change request from this node. [`MetadataReplica::drive`] must follow.
    pub fn submit(&mut self, message: SubmitChange) {
        let id = message.request.id;
        // A request without a command only waits until all nodes route by the bindings that this
        // node has published.
        let Some(command) = message.command else {
            if let Some(outcome_tx) = message.outcome_tx {
                self.await_bindings_on_all_nodes(outcome_tx);
            }
            return;
        };

        // If an equal request is open already, wait for its outcome instead of making another.
        if let Some(key) = message.coalescing_key {
            if let Some(earlier_id) = self.shared_request_ids.get(&key)
                && let Some(earlier_request) = self.open_requests.get_mut(earlier_id)
            {
                earlier_request.outcome_txs.extend(message.outcome_tx);
                return;
            }
            self.shared_request_ids.insert(key, id);
        }
        if self.open_requests.len() >= OPEN_REQUESTS_MAX {
            // Dropping the reply channel fails the request.
            return;
        }

        let mut request = OpenRequest {
            command,
            outcome_txs: message.outcome_tx.into_iter().collect(),
            is_topology: message.is_topology_change,
            author: message.user.map_or(Author::Broker, Author::User),
            age_ticks: 0,
            last_sent_at_age_ticks: None,
        };
        // The node's own changes, such as marking another node as down, are sent at once, so that
        // they do not wait behind those of clients.
        if request.outcome_txs.is_empty() {
            let command = request.mark_sent();
            self.send_to_leader(command);
        }
        self.open_requests.insert(id, request);
    }

    /// Handles an event from another node. [`MetadataReplica::drive`] must follow.
    pub fn on_peer_event(&mut self, event: PeerEvent) {
        match event {
            PeerEvent::StateChanged { node, state } => self.on_peer_changed(node, state),
            PeerEvent::Introduced(other) => self.on_introduction(other),
            PeerEvent::BarrierRequested(node, barrier) => self.on_barrier_request(node, barrier),
            PeerEvent::LeaseRequested(node, request) => self.on_lease_request(node, request),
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
        self.peer_states
            .get(&node)
            .is_some_and(|state| state.is_up())
    }

    /// Records a peer's new state. Then checks again the barriers that wait for that peer, and
    /// whether the peer is suspected of being down.
    fn on_peer_changed(&mut self, node: NodeId, state: PeerState) {
        tracing::debug!(node = self.node_name(node), ?state, "peer");
        self.peer_states.insert(node, state);
        self.finish_ready_barriers();
        self.answer_remote_barriers();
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

/// Fails unless this build supports the cluster's current format version, in which any leader may
/// write from now on.
fn ensure_format_version_supported(
    setup: &Setup,
    core: &GroupCore<MetadataMachine>,
) -> Result<(), Error> {
    let agreed_version = core.machine().catalog().format_version();
    group::check_version_supported(
        GROUP_ID,
        core.status().applied_index,
        agreed_version,
        &setup.io.versions,
    )
}
