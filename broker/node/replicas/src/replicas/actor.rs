//! The actor that runs this node's metadata replica, and the [`ReplicaManager`] that starts and
//! ends its queue replicas. It provides their mailbox, timer and clock, and the threads that queue
//! and exchange actors run on.
//!
//! A *rollout* is the work that newly applied metadata entries cause on this node: update the
//! exchanges, publish the new catalog (the metadata as readers see them), then start and end queue
//! replicas.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use actix::dev::channel;
use actix::prelude::*;
use futures_util::future::join_all;
use rustc_hash::FxHashMap;
use tokio::sync::watch;
use warren_cluster::NodeId;
use warren_cluster::group::Options;
use warren_cluster::group::shell::NodeIo;
use warren_cluster::transport::{Peer, SharedMembershipView};
use warren_directory::alarms::Alarms;
use warren_directory::clock::node_time_ms;
use warren_directory::contain::catch_panic;
use warren_directory::directory::{Directory, Inbound};
use warren_directory::fatal;
use warren_directory::mailbox::MailboxRef;
use warren_directory::metadata::{MetadataClient, SubmitChange};
use warren_machines::metadata::reconciler::ReconcilerOptions;
use warren_machines::metadata::{Bootstrap, Catalog, Change, Exchange, GROUP_ID, Queue, View};

use super::exchange::ExchangeActor;
use super::manager::{ReplicaManager, ReplicaManagerEvent};
use super::metadata::{
    BindingUpdates, CutOffReason, ExchangeActorAction, ForcedRecovery, MetadataReplica,
    NodeAnnouncement, PeerEvent, Rollout, Setup, TICK_INTERVAL_MS, UnpublishedCatalog,
};
use super::sweep::actor::{self as sweep_actor, SweepActor};
use super::sweep::{Sweep, SweepLimits};
use crate::queue::actor::QueueActor;
use crate::queue::environment::{self, DormancyPolicy, StartQueueActor};
use crate::queue::handle::SweepEvent;
use crate::queue::supervisor::SupervisedReplica;
use crate::queue::transient::actor::TransientActor;
use crate::queue::transient::{TransientMessagePool, TransientQueue};
use crate::queue::{LeaderAffinity, MachineKinds};
use crate::replicas::orphans::OrphanedQueues;

const MAILBOX_CAPACITY: usize = 4_096;
const TICK_INTERVAL: Duration = Duration::from_millis(TICK_INTERVAL_MS);
/// An unreachable node counts as down after one minute: see [`Setup::down_after_ticks`].
const DOWN_AFTER_TICKS: u32 = 600;
/// The interval between searches for exclusive queues that outlived their connections.
const ORPHAN_SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// The node's services and settings that the actor needs.
pub struct Environment {
    /// The catalog: this node's published copy of the metadata.
    pub view: View,
    /// Locates actors, sessions and leaders.
    pub directory: Arc<Directory>,
    /// The store, the log writer and the peer links, for all groups.
    pub io: NodeIo,
    /// The first voters of the metadata group; none if this node joined the cluster later.
    pub initial_voters: Vec<NodeId>,
    /// Other nodes that this node knows from its configuration or from joining, not from the
    /// metadata.
    pub known_peers: Vec<Peer>,
    /// The nodes among `known_peers` that come from the configuration.
    pub seeds: Vec<NodeId>,
    /// The placement epoch that added this node to the metadata group; `u64::MAX` for a founding
    /// node.
    pub placement_epoch: u64,
    /// The recovery epoch to store if the metadata replica is new.
    pub recovery_epoch: u64,
    /// How long a node without data waits for an existing cluster to find it before it bootstraps
    /// one alone.
    pub bootstrap_alone_after: Duration,
    /// Whether the node knows that its cluster exists, even if it has no data.
    pub was_cluster_member: bool,
    /// The cluster membership that this node announces to its peers when a peer link connects.
    pub membership: SharedMembershipView,
    /// The latest forced recovery that an operator ordered on this node, if any.
    pub forced_recovery: Option<ForcedRecovery>,
    /// The threads on which the actors of queues and exchanges run.
    pub arbiters: Vec<ArbiterHandle>,
    /// The initial metadata of a new cluster.
    pub bootstrap: Bootstrap,
    /// What this node announces about itself when it starts.
    pub announcement: NodeAnnouncement,
    /// The rules by which the leader's reconciler places and moves queues.
    pub reconciler_rules: ReconcilerOptions,
    /// The resource alarms of all nodes.
    pub alarms: Arc<Alarms>,
    /// The indexes of the metadata log entries that an operator has ordered this node to skip.
    pub skipped_entries: Vec<u64>,
    /// Options of the queues' Raft groups.
    pub queue_options: Options,
    /// When idle replicas give up their actors.
    pub dormancy: DormancyPolicy,
    /// The rule for moving a queue's leader to the node of its clients; `None` if leaders never
    /// move for that reason.
    pub affinity: Option<LeaderAffinity>,
    /// The thread of the sweep, the background task that looks after dormant replicas.
    pub sweep_arbiter: ArbiterHandle,
    /// Where transient queues keep their messages.
    pub transient_pool: TransientMessagePool,
    /// The kinds of queues that this node can run.
    pub machine_kinds: MachineKinds,
    /// Becomes true once this incarnation is recorded as alive in the metadata.
    pub ready_tx: watch::Sender<bool>,
    /// Publishes whether this node is draining, that is, in maintenance mode.
    pub draining_tx: watch::Sender<bool>,
    /// Publishes why the node must close its clients' connections and accept no new ones; `None`
    /// while it may serve clients.
    pub cut_off_tx: watch::Sender<Option<CutOffReason>>,
}

impl Environment {
    /// The setup of the metadata replica, which submits its own changes through `client`.
    fn metadata_setup(&self, client: MetadataClient) -> Setup {
        let bootstrap_alone_after_ticks = self
            .bootstrap_alone_after
            .as_millis()
            .div_ceil(TICK_INTERVAL.as_millis()) as u64;
        Setup {
            client,
            directory: self.directory.clone(),
            io: self.io.clone(),
            initial_voters: self.initial_voters.clone(),
            known_peers: self.known_peers.clone(),
            seeds: self.seeds.clone(),
            placement_epoch: self.placement_epoch,
            recovery_epoch: self.recovery_epoch,
            bootstrap_alone_after_ticks,
            was_cluster_member: self.was_cluster_member,
            membership: self.membership.clone(),
            forced_recovery: self.forced_recovery.clone(),
            bootstrap: self.bootstrap.clone(),
            announcement: self.announcement.clone(),
            reconciler_rules: self.reconciler_rules,
            alarms: self.alarms.clone(),
            down_after_ticks: DOWN_AFTER_TICKS,
            options: Options {
                skipped_entry_indexes: self.skipped_entries.clone(),
                disk_space: self.queue_options.disk_space.clone(),
                injected_panic_pattern: self.queue_options.injected_panic_pattern.clone(),
                ..Options::default()
            },
        }
    }
}

/// Assigns actors to this node's threads, round-robin.
struct RoundRobinThreads {
    arbiters: Vec<ArbiterHandle>,
    next_index: AtomicUsize,
}

impl RoundRobinThreads {
    fn new(arbiters: Vec<ArbiterHandle>) -> Self {
        Self {
            arbiters,
            next_index: AtomicUsize::new(1),
        }
    }

    /// The thread for the next actor.
    fn next_arbiter(&self) -> &ArbiterHandle {
        let count = self.next_index.fetch_add(1, Ordering::Relaxed);
        &self.arbiters[count % self.arbiters.len()]
    }
}

/// Starts queues' actors on this node's threads.
struct QueueActorStarter {
    threads: RoundRobinThreads,
    client: MetadataClient,
    directory: Arc<Directory>,
    panics_on: Option<bytes::Bytes>,
    transient_pool: Arc<TransientMessagePool>,
    machine_kinds: MachineKinds,
}

impl StartQueueActor for QueueActorStarter {
    fn start_transient(&self, queue: Arc<Queue>, register: &mut dyn FnMut(MailboxRef<Inbound>)) {
        let directory = self.directory.clone();
        let client = self.client.clone();
        let pool = self.transient_pool.clone();
        let kind = self
            .machine_kinds
            .for_queue(&queue)
            .expect("only a node's own protocols declare its inboxes");
        let open =
            move |queue, now_ms| TransientQueue::new(queue, kind, directory, client, pool, now_ms);
        let register = |actor: Addr<TransientActor>| register(Arc::new(actor.recipient()));
        TransientActor::start(
            self.threads.next_arbiter(),
            queue,
            open,
            self.panics_on.clone(),
            register,
        );
    }

    fn start_replica(&self, replica: SupervisedReplica) -> MailboxRef<Inbound> {
        QueueActor::start(self.threads.next_arbiter(), replica)
    }
}

/// The actor that runs this node's metadata replica, and starts and ends its queue replicas as the
/// metadata say.
pub struct ReplicasActor {
    metadata: MetadataReplica,
    replica_manager: ReplicaManager,
    /// The exchanges' actors, by the exchanges' ids. An actor stops when its address is dropped.
    exchanges: FxHashMap<u64, Addr<ExchangeActor>>,
    threads: RoundRobinThreads,
    orphaned_queues: OrphanedQueues,
    client: MetadataClient,
    directory: Arc<Directory>,
    ready_tx: watch::Sender<bool>,
    draining_tx: watch::Sender<bool>,
    cut_off_tx: watch::Sender<Option<CutOffReason>>,
}

impl ReplicasActor {
    /// Opens the metadata replica and starts the actor on the caller's arbiter. Returns the actor's
    /// address, a client for submitting metadata changes, and the sweep's mailbox.
    pub fn start_on_current_arbiter(
        env: Environment,
    ) -> (Addr<Self>, MetadataClient, MailboxRef<SweepEvent>) {
        let (sweep_tx, sweep_rx) = channel::channel(sweep_actor::MAILBOX_CAPACITY);
        let sweep: MailboxRef<SweepEvent> = Arc::new(Addr::<SweepActor>::new(sweep_tx).recipient());

        let mut ctx = Context::new();
        ctx.set_mailbox_capacity(MAILBOX_CAPACITY);
        let process = env.announcement.process;
        let client = MetadataClient::new(env.view.clone(), process, ctx.address().recipient());
        let metadata =
            match MetadataReplica::open(env.metadata_setup(client.clone()), node_time_ms()) {
                Ok(replica) => replica,
                Err(error) => fatal::stop_for_group_error(&error),
            };

        let starter = QueueActorStarter {
            threads: RoundRobinThreads::new(env.arbiters.clone()),
            client: client.clone(),
            directory: env.directory.clone(),
            panics_on: env.queue_options.injected_panic_pattern.clone(),
            transient_pool: Arc::new(env.transient_pool),
            machine_kinds: env.machine_kinds.clone(),
        };
        let queue_environment = Arc::new(environment::Environment {
            directory: env.directory.clone(),
            metadata: client.clone(),
            io: env.io,
            options: env.queue_options,
            machine_kinds: env.machine_kinds,
            dormancy: env.dormancy,
            leader_affinity: env.affinity,
            reads_head_messages: true,
            actor_starter: Box::new(starter),
            sweep_mailbox: sweep.clone(),
            awake_count: AtomicUsize::new(0),
        });

        let sweeper = SweepActor::new(Sweep::new(
            queue_environment.clone(),
            SweepLimits::default(),
        ));
        env.sweep_arbiter.spawn_fn(move || {
            Context::with_receiver(sweep_rx).run(sweeper);
        });

        let notices = Arc::new(ctx.address().recipient());
        let actor = Self {
            metadata,
            replica_manager: ReplicaManager::new(queue_environment, notices, &env.skipped_entries),
            exchanges: FxHashMap::default(),
            threads: RoundRobinThreads::new(env.arbiters),
            orphaned_queues: OrphanedQueues::new(process),
            client: client.clone(),
            directory: env.directory,
            ready_tx: env.ready_tx,
            draining_tx: env.draining_tx,
            cut_off_tx: env.cut_off_tx,
        };
        (ctx.run(actor), client, sweep)
    }

    /// Lets the metadata replica propose and apply entries, and carries out the changes of
    /// exchanges and queues that result. Marks the node as ready once it has joined its cluster.
    /// Stops the node if the replica fails or panics.
    fn drive_metadata(&mut self, ctx: &mut Context<Self>) {
        let rollout = match catch_panic(|| self.metadata.drive(node_time_ms())) {
            Ok(Ok(rollout)) => rollout,
            Ok(Err(error)) => fatal::stop_for_group_error(&error),
            Err(panic) => {
                fatal::stop_for_metadata_panic(self.metadata.core().status().applied_index, &panic)
            }
        };
        if let Some(rollout) = rollout {
            self.perform_rollout(rollout, ctx);
        } else if self.metadata.has_joined() && !*self.ready_tx.borrow() {
            // The node becomes ready only when no rollout is pending, because only then does the
            // published catalog show that it has joined.
            self.client.record_progress(node_time_ms());
            self.ready_tx.send_replace(true);
        }
    }

    /// Stops the node if it has a membership conflict with the existing cluster. Restarts the node
    /// if the cluster remembers a higher incarnation number than that of this process.
    fn stop_on_membership_conflict(&self) {
        if let Some(conflict) = self.metadata.membership_conflict() {
            fatal::stop_for_membership_conflict(conflict);
        }
        if let Some(incarnation) = self.metadata.later_incarnation() {
            fatal::restart_above_incarnation(incarnation);
        }
    }

    /// Carries out what newly applied metadata entries require, in order: updates the exchanges,
    /// publishes the catalog, then updates the queues. The actor handles no other message
    /// meanwhile.
    fn perform_rollout(&mut self, rollout: Rollout, ctx: &mut Context<Self>) {
        for step in rollout.exchange_actions {
            match step {
                ExchangeActorAction::StopAll => self.exchanges.clear(),
                ExchangeActorAction::Start(exchange) => self.start_exchange(exchange),
                ExchangeActorAction::Stop(id) => {
                    self.exchanges.remove(&id);
                }
            }
        }

        let applied = rollout.unpublished;
        let exchange_updates = self.update_exchanges(rollout.binding_updates, applied.catalog());
        let completion = join_all(exchange_updates)
            .into_actor(self)
            .map(move |_, actor, ctx| actor.complete_rollout(applied, ctx));
        ctx.wait(completion);
    }

    /// Publishes the new catalog and updates the queue replicas. Called once the exchanges have
    /// their new bindings. Stops the node if the catalog says that the node was removed from its
    /// cluster.
    fn complete_rollout(&mut self, applied: UnpublishedCatalog, ctx: &mut Context<Self>) {
        let decisions = self.metadata.publish_catalog(applied);
        self.replica_manager.apply_decisions(decisions);
        self.metadata.finish_rollout();

        self.stop_on_membership_conflict();
        if self.metadata.is_removed_from_cluster() {
            fatal::stop_for_node_removal(
                "the metadata say that the node was removed from its cluster",
            );
        }
        send_if_changed(&self.draining_tx, self.metadata.is_draining());
        self.drive_metadata(ctx);
    }

    fn start_exchange(&mut self, exchange: Arc<Exchange>) {
        let id = exchange.id;
        let actor = ExchangeActor::start(self.threads.next_arbiter(), exchange);
        self.exchanges.insert(id, actor);
    }

    /// Returns a future for each exchange in `updates` that still exists. Each future sends its
    /// exchange the binding changes in order, and completes once connections can see them.
    fn update_exchanges(
        &self,
        updates: BindingUpdates,
        catalog: &Catalog,
    ) -> Vec<impl Future<Output = ()> + use<>> {
        let catalog = Arc::new(catalog.clone());
        let mut futures = Vec::new();
        for (id, updates) in updates {
            if let Some(actor) = self.exchanges.get(&id) {
                futures.push(ExchangeActor::apply_updates(
                    actor.clone(),
                    updates,
                    Arc::clone(&catalog),
                ));
            }
        }
        futures
    }

    /// Advances the metadata replica's timeouts. Also tells the rest of the node whether it is cut
    /// off, whether it leads the metadata, and whether metadata changes make progress.
    fn tick(&mut self, ctx: &mut Context<Self>) {
        self.metadata.tick();

        send_if_changed(&self.cut_off_tx, self.metadata.cut_off_reason());
        let leads = self.metadata.core().leader() == Some(self.directory.node());
        self.client.set_is_leader(leads);
        if self.metadata.is_making_progress() {
            self.client.record_progress(node_time_ms());
        }

        self.stop_on_membership_conflict();
        self.drive_metadata(ctx);
    }

    /// Requests the deletion of the exclusive queues whose connections on this node have closed.
    fn delete_orphaned_queues(&mut self) {
        let catalog = self.client.view().catalog();
        let is_open = |session| self.directory.has_session(session);
        let submit_end = |session| {
            self.client
                .submit_with_receiver(Change::SessionEnded { session })
        };
        self.orphaned_queues
            .request_deletions(&catalog, is_open, submit_end);
    }
}

/// Sets the value of a watch channel, and wakes its receivers only if the value has changed.
fn send_if_changed<T: Copy + PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|current| {
        let has_changed = *current != value;
        *current = value;
        has_changed
    });
}

impl Actor for ReplicasActor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        self.directory
            .register_actor(GROUP_ID, Arc::new(ctx.address().recipient()));
        ctx.run_interval(TICK_INTERVAL, Self::tick);
        ctx.run_interval(ORPHAN_SEARCH_INTERVAL, |actor, _| {
            actor.delete_orphaned_queues()
        });

        let rollout = self.metadata.start();
        self.perform_rollout(rollout, ctx);
    }
}

impl Handler<Inbound> for ReplicasActor {
    type Result = ();

    fn handle(&mut self, message: Inbound, ctx: &mut Self::Context) {
        if let Inbound::Stop { .. } = message {
            ctx.stop();
            return;
        }
        self.metadata.handle(message);
        self.drive_metadata(ctx);
    }
}

impl Handler<SubmitChange> for ReplicasActor {
    type Result = ();

    fn handle(&mut self, message: SubmitChange, ctx: &mut Self::Context) {
        self.metadata.submit(message);
        self.drive_metadata(ctx);
    }
}

impl Handler<PeerEvent> for ReplicasActor {
    type Result = ();

    fn handle(&mut self, message: PeerEvent, ctx: &mut Self::Context) {
        self.metadata.on_peer_event(message);
        self.stop_on_membership_conflict();
        self.drive_metadata(ctx);
    }
}

impl Handler<ReplicaManagerEvent> for ReplicasActor {
    type Result = ();

    fn handle(&mut self, notice: ReplicaManagerEvent, _: &mut Self::Context) {
        self.replica_manager.on_notice(notice);
    }
}
