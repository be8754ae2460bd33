//! A simulated node: the state that survives a crash, and one incarnation of the production code.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::sync::oneshot;
use warren_cluster::group::SharedClockOffset;
use warren_cluster::group::shell::NodeIo;
use warren_cluster::group::staging::SnapshotStager;
use warren_cluster::group::{DiskSpace, Error, Options as GroupOptions};
use warren_cluster::liveness::{self, FailureDetector};
use warren_cluster::transport::{Peer, PeerState, Transport};
use warren_cluster::version::{self, FormatVersions};
use warren_cluster::{GroupId, NodeId};
use warren_directory::alarms::{AlarmLimits, Alarms, MemoryWatermark};
use warren_directory::clock;
use warren_directory::directory::{Directory, Inbound, SessionEvent};
use warren_directory::mailbox::Mailbox as _;
use warren_directory::metadata::MetadataClient;
use warren_machines::auth::{BackendKind, HashAlgorithm, PasswordHash};
use warren_machines::client::ChannelId;
use warren_machines::metadata::{
    AddUser, Bootstrap, Catalog, Change, GROUP_ID, NodeIncarnation, Outcome, View,
    recovery_epoch_of,
};
use warren_proto::group::Correction;
use warren_proto::node::{AdminForward, AdminRows};
use warren_proto::record::SessionId;
use warren_replicas::disk_watch::DiskWatch;
use warren_replicas::node::{CompletionForwarder, ForwardedAdminHandler, NodeInbox};
use warren_replicas::queue::environment::Environment;
use warren_replicas::queue::replica::QueueReplica;
use warren_replicas::queue::supervisor::{ActorFlow, SupervisedReplica};
use warren_replicas::queue::transient::TransientQueue;
use warren_replicas::queue::{MachineKinds, WakeSchedule};
use warren_replicas::replicas::exchange::ExchangeRoutes;
use warren_replicas::replicas::manager::ReplicaManager;
use warren_replicas::replicas::metadata::{
    BindingUpdates, ExchangeActorAction, ForcedRecovery, MetadataReplica, NodeAnnouncement,
    PeerEvent, QueueDecision, Rollout, Setup,
};
use warren_replicas::replicas::sweep::Sweep;
use warren_session::internal::State;
use warren_session::logins::LoginBackends;
use warren_session::session::counts::LimitUsage;
use warren_session::session::{
    self, Completion, DriveSession as _, Effect, Endpoints, LeaderCache, Limits, Phase, Protocol,
    SharedRegistries,
};

use super::boxes::{Boxes, Letter, Target};
use super::client::Speaks;
use super::disk::{Disk, Store};
use super::logins::{Backends, WALL_MS};
use super::mutation::{Mutation, SingleFailures};
use super::options::Options;
use super::random::Random;
use super::wire::Net;
use super::world::sickness::Illness;

mod connection;
mod queues;

/// Milliseconds since 1970 when the simulation begins.
pub(crate) const EPOCH_MS: u64 = 1_700_000_000_000;
/// How long a session waits for a queue's answer: usually, and for half of the connections of named
/// producers.
const TIMEOUT_MS: u64 = 10_000;
const SHORT_TIMEOUT_MS: u64 = 500;

/// The timer state that a queue's actor keeps in production.
#[derive(Default)]
struct Alarm {
    /// When the timer fires, in simulated time.
    armed_us: Option<u64>,
    schedule: WakeSchedule,
}

/// The node state that survives a crash.
pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) store: Arc<Store>,
    pub(crate) incarnation: u64,
    /// The first incarnation that used the current disk.
    pub(crate) data_dir_id: u64,
    pub(crate) process: Option<NodeProcess>,
    /// Offset of the node's wall clock from simulated time.
    pub(crate) skew_ms: i64,
    /// The correction of the time that the node has stored.
    pub(crate) correction: Correction,
    /// The node is frozen until this time.
    pub(crate) frozen_until_us: u64,
    /// The node does not start before this time.
    pub(crate) down_until_us: u64,
    /// The node has replaced its damaged store itself, so it knows that its cluster exists.
    pub(crate) was_member: bool,
    /// The entries of the metadata's log that an operator has told the node to skip.
    pub(crate) skipped_entries: Vec<u64>,
    /// The node's disk is slow until this time.
    pub(crate) slow_until_us: u64,
    /// The latest ailment of the node's disk.
    pub(crate) illness: Option<Illness>,
    /// Whether the node's host is up, even if its process is not running.
    pub(crate) host_up: bool,
    /// Whether a start of the process is pending.
    pub(crate) starting: bool,
    /// The node joins an existing cluster instead of bootstrapping one.
    pub(crate) is_late: bool,
    /// The reply to this node's successful join request, including the id of the data directory
    /// that joined.
    pub(crate) joined: Option<Joined>,
    /// Whether the node waits for the reply to a join request.
    pub(crate) asks_to_join: bool,
    /// The forced recovery that an operator recorded on this node.
    pub(crate) recovery: Option<ForcedRecovery>,
    /// An operator keeps the node stopped.
    pub(crate) held: bool,
    /// Whether the cluster may legitimately reject this node as a non-member.
    pub(crate) may_be_expelled: bool,
}

/// A query for the time of a peer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockQuery {
    pub(crate) peer_incarnation: u64,
    pub(crate) asked_at_us: u64,
}

/// The reply to a successful join.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Joined {
    pub(crate) data_dir_id: u64,
    pub(crate) placement_epoch: u64,
    pub(crate) recovery_epoch: u64,
}

impl Node {
    pub(crate) fn wall_ms(&self, now_us: u64) -> u64 {
        (EPOCH_MS + now_us / 1_000).saturating_add_signed(self.skew_ms)
    }
}

/// Discards forwarded operator requests and their replies, which are not simulated.
struct NoOperators;

impl ForwardedAdminHandler for NoOperators {
    fn on_query(&self, _: NodeId, _: AdminForward) {}

    fn on_answer(&self, _: NodeId, _: AdminRows) {}
}

/// The server side of a client connection: the state that its actor keeps in production.
pub(crate) struct Session {
    pub(crate) core: Box<dyn Protocol>,
    leaders: LeaderCache,
    metadata: MetadataClient,
    directory: Arc<Directory>,
    input: BytesMut,
    /// How many of its bytes the session has not been told of. On a node that lags, they wait for
    /// later metadata.
    unread: usize,
    outcomes: Vec<(Option<ChannelId>, oneshot::Receiver<Outcome>)>,
    /// The client's index and connection number; `None` once the socket is closed.
    pub(crate) client: Option<(usize, u64)>,
    pub(crate) timer_us: Option<u64>,
    begun_us: u64,
    /// Unless its client is a local user.
    backends: Option<Backends>,
    /// Set if the connection has that injected bug.
    single_failures: Option<SingleFailures>,
    mutation: Option<Mutation>,
}

/// The output of one turn of a session.
#[derive(Default)]
pub(crate) struct Turned {
    /// When the session's timer fires, if the turn has set it.
    pub(crate) timer_us: Option<u64>,
    pub(crate) output: BytesMut,
    pub(crate) hung_up: bool,
    pub(crate) over: bool,
    /// The client has lost the permission for a queue.
    pub(crate) is_revoked: bool,
}

/// One incarnation of a node.
pub(crate) struct NodeProcess {
    /// The incarnation's number, unique among all nodes.
    pub(crate) number: u64,
    pub(crate) incarnation: u64,
    pub(crate) boxes: Arc<Boxes>,
    pub(crate) disk: Arc<Disk>,
    pub(crate) disk_space: Arc<DiskSpace>,
    pub(crate) net: Arc<Net>,
    pub(crate) inbox: Arc<NodeInbox>,
    pub(crate) liveness: FailureDetector,
    pub(crate) metadata: MetadataReplica,
    owner: ReplicaManager,
    pub(crate) sweep: Sweep,
    /// When the sweep's timer fires, in simulated time.
    sweep_us: Option<u64>,
    /// The replicas that have an actor.
    pub(crate) queues: BTreeMap<GroupId, SupervisedReplica>,
    /// The dormant ones as they would wake, for the checks.
    pub(crate) dormant: BTreeMap<GroupId, QueueReplica>,
    pub(crate) transients: BTreeMap<GroupId, TransientQueue>,
    /// Each exchange's routing state, by exchange id.
    exchanges: BTreeMap<u64, ExchangeRoutes>,
    mutation: Option<Mutation>,
    /// If clients come from outside the user table: when the faults of their backends end.
    logins_faulty_ms: Option<u64>,
    protocol_settings: Arc<dyn std::any::Any + Send + Sync>,
    pub(crate) sessions: BTreeMap<u64, Session>,
    /// Queues whose next Raft tick is scheduled.
    pub(crate) ticking: std::collections::BTreeSet<GroupId>,
    /// For each peer that is up, when this process has last asked it for its time.
    pub(crate) clock_queries: BTreeMap<NodeId, ClockQuery>,
    /// If the disk is slow, the write in progress cannot end before this time.
    pub(crate) slow_write_until_us: u64,
    alarms: BTreeMap<GroupId, Alarm>,
    pub(crate) directory: Arc<Directory>,
    pub(crate) client: MetadataClient,
    members: Vec<NodeId>,
    view: View,
    io: NodeIo,
}

fn bootstrap(process: u64) -> Bootstrap {
    Bootstrap {
        version: version::OLDEST_SUPPORTED,
        cluster_id: format!("simulation-{process}"),
        token_key: "key".into(),
        defaults: Default::default(),
        vhost: "/".into(),
        permissions: None,
        user: AddUser {
            name: "guest".into(),
            password: Some(PasswordHash::new(HashAlgorithm::Sha256, [1; 16], b"guest")),
            tags: vec!["administrator".into()],
        },
    }
}

impl NodeProcess {
    /// Starts a process on what `node` has stored.
    pub(crate) fn start(
        node: &Node,
        number: u64,
        known: &[NodeId],
        members: &[NodeId],
        options: &Options,
        mutation: Option<Mutation>,
        wall_ms: u64,
    ) -> Result<Self, Error> {
        let id = node.id;
        let incarnation = node.incarnation;
        let view = View::with_clock(|| WALL_MS.get());
        let own = NodeIncarnation {
            node: id,
            incarnation,
        };
        let boxes = Boxes::new(options.mailbox);
        node.store
            .delays_reads
            .store(options.delays_reads, std::sync::atomic::Ordering::Relaxed);
        let disk = Disk::new(node.store.clone(), options.batch_bytes_max);
        // Ignore the lost nodes until their removal is committed.
        let recovery = node.recovery.as_ref();
        let is_left =
            |other: &NodeId| recovery.is_none_or(|recovery| recovery.survivors.contains(other));
        let peer = |other: &NodeId| Peer {
            node: *other,
            name: format!("node-{other}"),
            address: format!("node-{other}:1"),
        };
        let known_peers: Vec<Peer> = known
            .iter()
            .filter(|other| **other != id)
            .map(peer)
            .collect();
        let first: Vec<Peer> = known_peers
            .iter()
            .filter(|peer| is_left(&peer.node))
            .cloned()
            .collect();
        let net = Net::new(options.link, id, node.data_dir_id, &first);
        let transport: Arc<dyn Transport> = net.clone();
        let clock_offset = if options.compares_clocks && mutation != Some(Mutation::TrustsOwnClock)
        {
            SharedClockOffset::disputed()
        } else {
            SharedClockOffset::default()
        };
        let memory = clock::SavedClockState {
            correction: node.correction,
            wall_clock_jump: None,
        };
        let directory =
            Directory::new(own, view.clone(), transport.clone()).with_queue_bounds(options.bounds);
        let directory = Arc::new(directory.with_clock(clock_offset.clone(), memory));
        let io = NodeIo {
            node: id,
            incarnation,
            data_dir_id: node.data_dir_id,
            // Support the next version, so that the cluster raises its format version while faults
            // happen.
            versions: FormatVersions::new(version::NEXT_FOR_UPGRADE_TESTS),
            clock_offset,
            store: node.store.clone(),
            reader: disk.clone(),
            writer: disk.clone(),
            transport,
            events: Arc::new(CompletionForwarder::new(directory.clone())),
        };
        let slot = boxes.slot(Target::Metadata);
        let client = MetadataClient::new(view.clone(), own, slot.clone());
        let group = GroupOptions {
            cache_bytes_max: options.cache_bytes,
            snapshot_threshold_bytes: options.snapshot_log_bytes,
            reclaim_delay_ms: options.reclaim_after_ms,
            append_bytes_max: options.append_bytes_max,
            appends_in_flight_max: 8,
            uncommitted_bytes_max: 200_000,
            injected_panic_pattern: options.panics_on.clone(),
            ..GroupOptions::default()
        };
        let disk_space = group.disk_space.clone();
        // Alarms are not simulated. A run with finite disks fails where one would be raised.
        let bounds = AlarmLimits {
            memory_watermark: MemoryWatermark::Part(1_000),
            disk_free_bytes_min: 0,
            data_dir: std::path::PathBuf::new(),
        };
        let alarms = Arc::new(Alarms::new(id, bounds));
        let setup = Setup {
            client: client.clone(),
            directory: directory.clone(),
            io: io.clone(),
            initial_voters: members.to_vec(),
            known_peers,
            seeds: members.to_vec(),
            was_cluster_member: node.was_member,
            placement_epoch: match node.joined {
                Some(joined) if joined.data_dir_id == node.data_dir_id => joined.placement_epoch,
                _ => u64::MAX,
            },
            recovery_epoch: node.joined.map_or(0, |joined| joined.recovery_epoch),
            bootstrap_alone_after_ticks: 10,
            membership: net.membership.clone(),
            forced_recovery: node.recovery.clone().map(|recovery| ForcedRecovery {
                last_banned_data_dir_id: incarnation,
                ..recovery
            }),
            bootstrap: bootstrap(number),
            announcement: NodeAnnouncement {
                process: own,
                name: format!("node-{id}"),
                address: format!("node-{id}:1"),
                zone: options
                    .zone_of(id)
                    .filter(|_| mutation != Some(Mutation::HidesZones))
                    .unwrap_or_default(),
                advertised_addresses: Default::default(),
            },
            reconciler_rules: options.reconciler,
            alarms: alarms.clone(),
            down_after_ticks: options.down_after_ticks,
            options: GroupOptions {
                skipped_entry_indexes: node.skipped_entries.clone(),
                ..group.clone()
            },
        };
        let metadata = MetadataReplica::open(setup, wall_ms)?;
        assert_eq!(
            net.membership.view().cluster_id,
            metadata.core().cluster_id(),
            "peer links may open from here on"
        );
        let inbox = Arc::new(NodeInbox {
            directory: directory.clone(),
            metadata: Arc::new(slot.clone()),
            sweep: Arc::new(boxes.slot(Target::Sweep)),
            admin_handler: Arc::new(NoOperators),
            alarms,
            snapshot_stager: SnapshotStager::new(
                node.store.clone(),
                disk.clone(),
                disk_space.clone(),
                incarnation,
            ),
            disk_watch: Arc::new(DiskWatch::new(
                directory.clone(),
                view.clone(),
                disk.clone(),
            )),
        });
        directory.register_actor(GROUP_ID, Arc::new(slot.clone()));
        let environment = Arc::new(Environment {
            directory: directory.clone(),
            metadata: client.clone(),
            io: io.clone(),
            options: group,
            machine_kinds: MachineKinds(warren_mqtt::MACHINE_KINDS.into()),
            dormancy: options.dormancy,
            leader_affinity: options.affinity,
            reads_head_messages: false,
            actor_starter: Box::new(queues::Starter(boxes.clone())),
            sweep_mailbox: Arc::new(boxes.slot(Target::Sweep)),
            awake_count: Default::default(),
        });
        let mut process = Self {
            number,
            incarnation,
            boxes,
            disk,
            disk_space,
            net,
            inbox,
            liveness: FailureDetector::new(liveness::Options {
                unreachable_after_ms: 1_000,
                disconnected_after_ms: 1_000,
                local_pause_threshold_ms: 500,
            }),
            metadata,
            sweep: Sweep::new(environment.clone(), options.sweep_pace),
            sweep_us: None,
            owner: ReplicaManager::new(environment, Arc::new(slot), &node.skipped_entries),
            dormant: BTreeMap::new(),
            queues: BTreeMap::new(),
            transients: BTreeMap::new(),
            exchanges: BTreeMap::new(),
            mutation,
            logins_faulty_ms: options.logins.then_some(options.faulty_ms),
            protocol_settings: protocol_settings(options),
            sessions: BTreeMap::new(),
            ticking: std::collections::BTreeSet::new(),
            clock_queries: BTreeMap::new(),
            slow_write_until_us: 0,
            alarms: BTreeMap::new(),
            directory,
            client,
            members: members.to_vec(),
            view,
            io,
        };
        let rollout = process.metadata.start();
        process.carry_out(rollout, wall_ms)?;
        Ok(process)
    }

    pub(crate) fn shared_clock(&self) -> &SharedClockOffset {
        &self.io.clock_offset
    }

    pub(crate) fn accepts_clients(&self) -> bool {
        self.is_ready() && self.metadata.cut_off_reason().is_none()
    }

    /// Whether the node has joined its cluster.
    pub(crate) fn is_ready(&self) -> bool {
        self.metadata.has_joined()
    }

    /// Performs the metadata replica's output until none is left.
    fn carry_out(&mut self, rollout: Rollout, wall_ms: u64) -> Result<(), Error> {
        let mut next = Some(rollout);
        while let Some(rollout) = next {
            self.update_exchanges(rollout.exchange_actions, rollout.binding_updates);
            let mut decisions = self.metadata.publish_catalog(rollout.unpublished);
            if self.mutation == Some(Mutation::JoinsEarly) {
                // Joining also deletes the stored groups that the catalog lacks, which would be
                // another bug.
                let is_known = |group: &GroupId| {
                    *group == GROUP_ID || self.view.queue_by_group(*group).is_some()
                };
                let stored = self.io.stored_groups().unwrap_or_default();
                decisions.extend(
                    (stored.len() > 1 && stored.iter().all(is_known))
                        .then_some(QueueDecision::Joined),
                );
            }
            self.owner.apply_decisions(decisions);
            self.metadata.finish_rollout();
            next = self.metadata.drive(wall_ms)?;
        }
        Ok(())
    }

    /// Does the work of the exchanges' actors. It needs no mailboxes, because the metadata's actor
    /// waits for them.
    fn update_exchanges(&mut self, steps: Vec<ExchangeActorAction>, updates: BindingUpdates) {
        for step in steps {
            match step {
                ExchangeActorAction::StopAll => self.exchanges.clear(),
                ExchangeActorAction::Start(exchange) => drop(
                    self.exchanges
                        .insert(exchange.id, ExchangeRoutes::new(exchange)),
                ),
                ExchangeActorAction::Stop(id) => drop(self.exchanges.remove(&id)),
            }
        }
        for (id, updates) in updates {
            let Some(routes) = self.exchanges.get_mut(&id) else {
                continue;
            };
            for update in updates {
                if !self
                    .mutation
                    .is_some_and(|mutation| mutation.drops_update(&update))
                {
                    routes.update(&update).expect("no matcher panics");
                }
            }
        }
    }

    fn drive(&mut self, wall_ms: u64) -> Result<(), Error> {
        match self.metadata.drive(wall_ms)? {
            Some(rollout) => self.carry_out(rollout, wall_ms),
            None => Ok(()),
        }
    }

    /// Whether a client's session is open in this incarnation of the node.
    pub(crate) fn has_session(&self, session: SessionId) -> bool {
        self.directory.has_session(session)
    }

    /// The queue groups that have a replica on this node, according to its own catalog.
    pub(crate) fn groups(&self) -> Vec<GroupId> {
        let catalog = self.view.catalog();
        let here = catalog
            .queues("/")
            .filter(|queue| queue.replicas().contains(&self.io.node));
        here.map(|queue| queue.group).collect()
    }

    /// Groups that are still stored here although their queues were deleted or moved away.
    pub(crate) fn left_over(&self) -> Vec<GroupId> {
        let catalog = self.metadata.core().machine().catalog();
        let mut groups = self.io.store.groups().expect("a healthy store");
        let own = self.io.node;
        groups.retain(|group| match catalog.queue_by_group(*group) {
            Some(queue) if !queue.replicas().contains(&own) => {
                // The node may not have found a damaged record yet.
                !matches!(self.io.store.replica_state(*group), Ok(Some(state)) if state.removed)
            }
            Some(_) => false,
            None => *group != GROUP_ID && !self.is_kept_for_adoption(*group),
        });
        groups
    }

    /// Whether the replica comes from a store that has lost writes, and has not run since. The
    /// guide on recovery says that such a node "can also name a queue that was deleted on purpose".
    fn is_kept_for_adoption(&self, group: GroupId) -> bool {
        matches!(self.io.store.replica_state(group), Ok(Some(state)) if state.is_salvaged)
    }

    /// Whether this node has applied all metadata changes that were committed before it started.
    pub(crate) fn is_up_to_date(&self) -> bool {
        self.directory.is_metadata_caught_up()
    }

    /// The reply to a join request of `node`; `None` if this node does not know it as a member. The
    /// reply has the placement epoch at which `node` was added, or `u64::MAX` if it was a member
    /// already: as a founder, or with another data directory.
    pub(crate) fn has_joined(&self, node: NodeId, data_dir_id: u64) -> Option<Joined> {
        let catalog = self.view.catalog();
        let known = catalog.node(node)?;
        if self.metadata.core().recovery_epoch() > recovery_epoch_of(catalog.cluster_id()) {
            // Do not answer yet: a forced recovery is about to change the membership.
            return None;
        }
        let placement_epoch = match known.data_dir_id == data_dir_id {
            true if known.joined > 0 => known.joined,
            true => u64::MAX,
            false
                if known.process.incarnation > 0
                    && !catalog.is_data_dir_banned(node, data_dir_id) =>
            {
                u64::MAX
            }
            false => return None,
        };
        Some(Joined {
            data_dir_id,
            placement_epoch,
            recovery_epoch: self.metadata.core().recovery_epoch(),
        })
    }

    /// The metadata's applied index, and the catalog at that index.
    pub(crate) fn applied(&self) -> (u64, &Catalog) {
        let core = self.metadata.core();
        (core.status().applied_index, core.machine().catalog())
    }

    /// What this node knows of the cluster.
    pub(crate) fn catalog(&self) -> Arc<Catalog> {
        self.view.catalog()
    }

    /// Submits an operator's metadata change, which is retried until it is applied.
    pub(crate) fn ask(&self, change: Change) {
        self.client.submit_without_reply(change);
    }

    /// Whether `node` is one of only two voters of the metadata group, which then has no quorum
    /// without it.
    pub(crate) fn is_needed(&self, node: NodeId) -> bool {
        let core = self.metadata.core();
        core.is_intact_in_two_voter_group() && core.voters().contains(&node)
    }

    /// Requests that a new node be added to the cluster.
    pub(crate) fn ask_to_join(&self, node: NodeId, data_dir_id: u64) {
        self.client.submit_without_reply(Change::JoinNode {
            node,
            name: format!("node-{node}"),
            address: format!("node-{node}:1"),
            data_dir_id,
        });
    }

    /// Requests a move of one replicated queue, if there is any, and returns its group id.
    pub(crate) fn place_any_queue(
        &self,
        drawn: u64,
        replicas: Vec<NodeId>,
        leader: NodeId,
    ) -> Option<GroupId> {
        let catalog = self.view.catalog();
        let groups: Vec<GroupId> = catalog
            .all_queues()
            .filter(|queue| !queue.is_transient())
            .map(|queue| queue.group)
            .collect();
        let group = *groups.get(drawn as usize % groups.len().max(1))?;
        self.client
            .submit_without_reply(Change::pin_queue(group, replicas, leader));
        Some(group)
    }

    /// Passes one mailbox item to the metadata's replica or to a queue.
    pub(crate) fn letter(
        &mut self,
        target: Target,
        letter: Letter,
        wall_ms: u64,
    ) -> Result<(), Error> {
        match (target, letter) {
            (Target::Metadata, Letter::Inbound(message)) => self.metadata.handle(message),
            (Target::Metadata, Letter::Submit(mut message)) => {
                message.is_topology_change &= self.mutation != Some(Mutation::NeverDefers);
                if let Some(mutation) = self.mutation {
                    mutation.spoil_change(&mut message.command, message.request);
                }
                self.metadata.submit(message);
            }
            (Target::Metadata, Letter::PeerEvent(mut event)) => {
                match (self.mutation, &mut event) {
                    (Some(Mutation::HidesGrants), PeerEvent::BarrierPassed(_, passed)) => {
                        passed.grants.clear()
                    }
                    (Some(Mutation::NeverForwards), PeerEvent::BarrierRequested(_, barrier)) => {
                        barrier.detour = None
                    }
                    (
                        Some(Mutation::TrustsOwnVerdict),
                        &mut PeerEvent::StateChanged {
                            node,
                            state: PeerState::Dead { incarnation },
                        },
                    ) => {
                        self.directory
                            .running_actors()
                            .broadcast(|| Inbound::IncarnationEnded { node, incarnation });
                    }
                    _ => {}
                }
                self.metadata.on_peer_event(event);
            }
            (Target::Metadata, Letter::OwnerEvent(notice)) => self.owner.on_notice(notice),
            (Target::Sweep, Letter::Sweep(event)) => {
                self.tell_sweep(event, wall_ms);
                return Ok(());
            }
            (Target::Queue(_), Letter::Begin(queue)) => {
                self.begin_transient(queue, wall_ms);
                return Ok(());
            }
            (Target::Queue(group), Letter::Wake(replica)) => {
                self.dormant.remove(&group);
                self.alarms.remove(&group);
                assert!(
                    self.queues.insert(group, *replica).is_none(),
                    "a replica has one actor"
                );
                return self
                    .queues
                    .get_mut(&group)
                    .map_or(Ok(()), |replica| replica.start(wall_ms));
            }
            (Target::Queue(group), Letter::Inbound(mut message)) => {
                if self.mutation == Some(Mutation::FollowsSickLeader)
                    && matches!(message, Inbound::DrainChanged(_))
                {
                    // A message without an effect, because the replica's handle has counted one.
                    message = Inbound::ResumeAfterCrash;
                }
                if self.mutation == Some(Mutation::IgnoresPause)
                    && let Inbound::SettingsChanged(queue) = &mut message
                {
                    Arc::make_mut(queue).pause = None;
                }
                let ends = matches!(message, Inbound::Stop { .. } | Inbound::Retire(_));
                if let Some(replica) = self.queues.get_mut(&group) {
                    let mutation = self.mutation.filter(|bug| bug.forges_after(&message));
                    replica.handle(message, wall_ms)?;
                    if let Some(command) = mutation
                        .and_then(|bug| bug.forged_command(replica.replica()?.core().machine()))
                    {
                        replica.handle(Inbound::batch(self.io.node, command), wall_ms)?;
                    }
                } else if let Some(queue) = self.transients.get_mut(&group) {
                    let own = (self.io.node, self.incarnation);
                    match self.mutation {
                        Some(mutation) => mutation.spoil_transient(queue, message, own, wall_ms),
                        None => queue.handle(message, wall_ms),
                    }
                }
                if ends {
                    self.queues.remove(&group);
                    self.transients.remove(&group);
                    self.boxes.close(target);
                }
                return Ok(());
            }

            _ => return Ok(()),
        }
        self.drive(wall_ms)
    }

    /// Arms the queues' timers. Returns the deadline and group of each new one.
    pub(crate) fn alarms(&mut self, wall_ms: u64, now_us: u64) -> Vec<(u64, GroupId)> {
        let Self {
            queues,
            transients,
            alarms,
            ..
        } = self;
        let mut rings = Vec::new();
        let replicas = queues
            .iter_mut()
            .map(|(group, replica)| (group, replica.next_wake(wall_ms)));
        let transients = transients
            .iter()
            .map(|(group, queue)| (group, Some(queue.next_wake(wall_ms))));
        for (group, wake) in replicas.chain(transients) {
            let Some(wake) = wake else {
                alarms.remove(group);
                continue;
            };
            let alarm = alarms.entry(*group).or_default();
            let Some(due_ms) = alarm.schedule.update(wake) else {
                continue;
            };
            let due_us = now_us + 1_000 * due_ms.saturating_sub(wall_ms).max(1);
            // If the queue already has a timer that fires earlier, this deadline is armed only
            // after that timer fires.
            if alarm
                .armed_us
                .is_none_or(|armed_us| armed_us <= now_us || due_us < armed_us)
            {
                alarm.armed_us = Some(due_us);
                rings.push((due_us, *group));
            }
        }
        rings
    }

    /// A queue's timer has run out.
    pub(crate) fn ring(&mut self, group: GroupId, wall_ms: u64, now_us: u64) -> Result<(), Error> {
        let runs = self.queues.contains_key(&group) || self.transients.contains_key(&group);
        let Some(alarm) = self.alarms.get_mut(&group).filter(|_| runs) else {
            return Ok(());
        };
        if alarm.armed_us != Some(now_us) {
            // The timer was replaced by another.
            return Ok(());
        }
        alarm.armed_us = None;
        let is_due = alarm.schedule.request_entry_if_due(wall_ms);
        if let Some(replica) = self.queues.get_mut(&group) {
            replica.on_timer(is_due, wall_ms)?;
            if replica.become_dormant_if_idle(wall_ms)? == ActorFlow::Stop {
                self.queues.remove(&group);
                self.peek(wall_ms);
            }
        } else if let Some(queue) = self.transients.get_mut(&group) {
            queue.on_timer(is_due, wall_ms);
        }
        Ok(())
    }

    /// Ticks the disk's watch and the metadata replica; called every 100 ms.
    pub(crate) fn tick_metadata(&mut self, wall_ms: u64) -> Result<(), Error> {
        self.inbox.disk_watch.tick(Mutation::spoil_sample(
            self.mutation,
            self.disk.take_sample(),
        ));

        let was_cut_off = self.metadata.cut_off_reason().is_some();
        self.metadata.tick();
        let keeps_clients = matches!(
            self.mutation,
            Some(Mutation::KeepsClients | Mutation::KeepsStuckClients)
        );
        if let Some(cause) = self.metadata.cut_off_reason()
            && !was_cut_off
            && !keeps_clients
        {
            for (key, _) in self
                .sessions
                .iter()
                .filter(|(_, session)| session.client.is_some())
            {
                self.boxes
                    .slot(Target::Session(*key))
                    .force_send(SessionEvent::Close {
                        reason: cause.close_text().into(),
                    });
            }
        }
        self.drive(wall_ms)
    }

    /// A client's socket was accepted.
    pub(crate) fn accept(
        &mut self,
        key: u64,
        client: (usize, u64),
        speaks: Speaks,
        is_producer: bool,
        now_us: u64,
    ) {
        let offer = match speaks {
            Speaks::Amqp091 => warren_amqp091::LISTENER_OFFER,
            Speaks::Amqp10 => warren_amqp10::LISTENER_OFFER,
            Speaks::Stomp => warren_stomp::LISTENER_OFFER,
            Speaks::Stream => warren_stream::LISTENER_OFFER,
        };
        // Most partitions end before the usual timeout, so a producer's publishes would hardly ever
        // fail.
        let timeout_ms = if is_producer && key.is_multiple_of(2) {
            SHORT_TIMEOUT_MS
        } else {
            TIMEOUT_MS
        };
        self.open_session_with_timeout(key, Some(client), offer.create, timeout_ms, now_us);
        if speaks == Speaks::Stream
            && self.mutation == Some(Mutation::FailsSingleIds)
            && let Some(session) = self.sessions.get_mut(&key)
        {
            session.single_failures = Some(SingleFailures::default());
        }
    }

    /// Acts as the owner of an internal session, unless that has ended. A turn must follow if
    /// anything has changed.
    pub(crate) fn internal(
        &mut self,
        key: u64,
        now_us: u64,
        act: impl FnOnce(&mut State),
    ) -> Option<()> {
        let session = self.sessions.get_mut(&key)?;
        session
            .core
            .begin_turn((now_us - session.begun_us) / 1_000 + 1);
        act((&mut *session.core as &mut dyn std::any::Any).downcast_mut()?);
        session.core.with_session(session::Session::end_turn);
        Some(())
    }

    pub(crate) fn open_session(
        &mut self,
        key: u64,
        client: Option<(usize, u64)>,
        start: fn(session::Session) -> Box<dyn Protocol>,
        now_us: u64,
    ) {
        self.open_session_with_timeout(key, client, start, TIMEOUT_MS, now_us);
    }

    fn open_session_with_timeout(
        &mut self,
        key: u64,
        client: Option<(usize, u64)>,
        start: fn(session::Session) -> Box<dyn Protocol>,
        publish_timeout_ms: u64,
        now_us: u64,
    ) {
        let id = self
            .directory
            .open_session(self.boxes.slot(Target::Session(key)));
        let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let endpoints = Endpoints {
            peer: address(40_000),
            local: address(5672),
            connected_at_ms: 0,
        };
        let backends = self
            .logins_faulty_ms
            .map(|ms| Backends::new(Random::new(now_us, key), ms, self.mutation));
        let first = if backends.is_some() {
            BackendKind::Http
        } else {
            BackendKind::Internal
        };
        let limits = Limits {
            login_backends: Arc::new(LoginBackends {
                chain: vec![first.into()],
                ..LoginBackends::default()
            }),
            wall_clock_ms: || WALL_MS.get(),
            cluster_time_ms: || WALL_MS.get(),
            elapsed_cluster_time_ms: |since_ms| WALL_MS.get().saturating_sub(since_ms),
            unapplied_bytes_max: 100_000,
            unapplied_commands_max: 1_000,
            // Give every third connection a tiny limit for unread output, so that it skips
            // deliveries as if its client read slowly.
            unread_bytes_max: if key.is_multiple_of(3) {
                500
            } else {
                usize::MAX
            },
            publish_timeout_ms,
            configured_nodes: self.members.clone(),
            protocol_config: Some(Arc::clone(&self.protocol_settings)),
            ..Limits::default()
        };
        let neighbours = SharedRegistries {
            direct_reply_registry: self.directory.reply_registry().clone(),
            ..SharedRegistries::default()
        };
        let view = self.view.clone();
        let rng = StdRng::seed_from_u64(key);
        let core = start(session::Session::new(
            Arc::new(limits),
            &neighbours,
            id,
            endpoints,
            view,
            rng,
            1,
        ));
        let session = Session {
            leaders: LeaderCache::new(self.directory.clone(), self.view.clone(), id),
            core,
            metadata: self.client.clone(),
            directory: self.directory.clone(),
            input: BytesMut::new(),
            unread: 0,
            outcomes: Vec::new(),
            client,
            timer_us: None,
            begun_us: now_us,
            backends,
            single_failures: None,
            mutation: self.mutation,
        };
        self.sessions.insert(key, session);
    }

    /// Stands in for the connection's socket and mailbox: passes on `input`, and ends the turn.
    pub(crate) fn turn(&mut self, key: u64, input: Turn, now_us: u64) -> Turned {
        match self.mutation {
            Some(Mutation::ServesOutdated) => self.view.set_log_indexes(0, 0),
            Some(Mutation::AnswersExisting) => {
                self.view.read_lease().record_version_propagated(u64::MAX)
            }
            Some(Mutation::KeepsLease) => self.view.read_lease().hold_until(u64::MAX),
            _ => {}
        }
        let Self {
            sessions,
            directory,
            boxes,
            ..
        } = self;
        let Some(session) = sessions.get_mut(&key) else {
            return Turned::default();
        };
        let now_ms = (now_us - session.begun_us) / 1_000 + 1;
        session.core.begin_turn(now_ms);
        match input {
            Turn::Bytes(bytes) => {
                session.input.extend_from_slice(&bytes);
                session.unread += bytes.len();
            }
            Turn::Lost => {
                session.client = None;
                session
                    .core
                    .with_session(session::Session::on_connection_lost);
            }
            Turn::Tick => {
                session.timer_us = None;
                session.leaders.on_tick(now_ms);
                session.core.with_session(session::Session::on_tick);
            }
            Turn::Event(mut event) => {
                if let (Some(Mutation::IgnoresTakeover), SessionEvent::QueueEvents(events)) =
                    (self.mutation, &mut event)
                {
                    events.replies.retain(|(seq, _)| *seq > 0);
                }
                session.leaders.update_from_event(&event);
                session.core.with_session(|session| session.on_event(event));
            }
            Turn::Look => {}
        }
        let mut turned = Turned::default();
        // Whether reading from the socket was paused when the turn began.
        let mut stalled = !session.core.session().wants_input();
        if let Some(backends) = &mut session.backends {
            turned.is_revoked = backends.answer(&mut *session.core);
        }
        loop {
            session.outcomes_to_core();
            let waiting = session.input.len();
            if session.core.has_unfinished_work() {
                session
                    .core
                    .process_input(&mut session.input, std::mem::take(&mut session.unread));
            } else if session.core.session().wants_input() && waiting > 0 {
                session.unread = 0;
                session.core.process_input(&mut session.input, waiting);
            }
            let moved = session.input.len() < waiting;
            let gone = session.end_turn(&mut turned.output);
            // Input that was paused by back-pressure from the queues may be read now.
            let reads = session.core.session().wants_input() && !session.input.is_empty();
            if gone.is_empty()
                && !session.core.has_unfinished_work()
                && !(reads && (moved || std::mem::take(&mut stalled)))
            {
                break;
            }
            for group in gone {
                session
                    .core
                    .with_session(|session| session.on_event(SessionEvent::QueueDeleted { group }));
            }
        }
        if let Some(bug) = &mut session.single_failures {
            bug.spoil(&mut turned.output);
        }
        turned.hung_up = session.core.session().phase() == Phase::Disconnected;
        turned.over = session.core.session().is_finished();
        session.core.session_mut().update_read_pause();
        let due = session.core.next_tick_at_ms();
        let due_us = due.map(|due| (session.begun_us + due * 1_000).max(now_us + 1_000));
        let answer_us = session
            .backends
            .as_mut()
            .and_then(|backends| Some(backends.check(&*session.core)? * 1_000));
        // Like the real shells, it keeps a timer that fires earlier. Otherwise a busy session would
        // never tick.
        let wanted_us = due_us.into_iter().chain(answer_us).min();
        turned.timer_us = wanted_us.filter(|wanted_us| {
            session
                .timer_us
                .is_none_or(|armed_us| *wanted_us < armed_us)
        });
        session.timer_us = turned.timer_us.or(session.timer_us);
        if turned.over {
            directory.close_session(session.core.session().id());
            boxes.close(Target::Session(key));
            sessions.remove(&key);
        }
        turned
    }

    /// Sessions that wait for the metadata to change.
    pub(crate) fn waiting_sessions(&self) -> Vec<u64> {
        let waits = |session: &Session| !session.outcomes.is_empty();
        self.sessions
            .iter()
            .filter(|(_, session)| waits(session))
            .map(|(key, _)| *key)
            .collect()
    }
}

/// The input that starts a turn of a connection's actor.
pub(crate) enum Turn {
    Bytes(Bytes),
    Lost,
    Tick,
    Event(SessionEvent),
    /// Check whether something that the connection waits for has arrived.
    Look,
}

/// The settings of the one protocol that the run has beside AMQP.
fn protocol_settings(options: &Options) -> Arc<dyn std::any::Any + Send + Sync> {
    if options.stomp {
        Arc::new(warren_stomp::settings::Settings::default())
    } else if options.stream_protocol {
        Arc::new(warren_stream::settings::Settings::default())
    } else {
        // No run reaches this limit, but it is so low that a store often rewrites its messages.
        Arc::new(warren_mqtt::settings::Settings {
            retained_bytes_max: 1 << 20,
            ..Default::default()
        })
    }
}
