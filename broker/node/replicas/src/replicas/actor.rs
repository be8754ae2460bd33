//! The actor that runs this node's metadata replica, and the [`Owner`] that starts and ends its
//! queue replicas. It provides their mailbox, timer and clock, and the threads that queue and
//! exchange actors run on.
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
use warren_cluster::group::shell::Io;
use warren_cluster::transport::{Membership, Peer};
use warren_directory::alarms::Alarms;
use warren_directory::clock::own_ms;
use warren_directory::contain::contain;
use warren_directory::directory::{Directory, Inbound};
use warren_directory::fatal;
use warren_directory::mailbox::MailboxRef;
use warren_directory::metadata::{MetadataClient, Submit};
use warren_machines::metadata::reconciler::Rules;
use warren_machines::metadata::{Bootstrap, Catalog, Change, Exchange, GROUP, Queue, View};

use super::exchange::ExchangeActor;
use super::metadata::{
    Announcement, CutOff, ExchangeStep, MetadataReplica, PeerEvent, Recovery, Rollout, Setup,
    TICK_MS, Unpublished, Updates,
};
use super::owner::{Owner, OwnerEvent};
use super::sweep::actor::{self as sweep_actor, SweepActor};
use super::sweep::{Pace, Sweep};
use crate::queue::actor::QueueActor;
use crate::queue::environment::{self, Dormancy, Start};
use crate::queue::handle::SweepEvent;
use crate::queue::supervisor::SupervisedReplica;
use crate::queue::transient::actor::TransientActor;
use crate::queue::transient::{Pool, TransientQueue};
use crate::queue::{Affinity, Kinds};
use crate::replicas::orphans::Orphans;

const MAILBOX_CAPACITY: usize = 4_096;
const TICK: Duration = Duration::from_millis(TICK_MS);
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
    pub io: Io,
    /// The first voters of the metadata group; none if this node joined the cluster later.
    pub members: Vec<NodeId>,
    /// Other nodes that this node knows from its configuration or from joining, not from the
    /// metadata.
    pub peers: Vec<Peer>,
    /// The nodes among `peers` that come from the configuration.
    pub seeds: Vec<NodeId>,
    /// The placement epoch that added this node to the metadata group; `u64::MAX` for a founding
    /// node.
    pub placement_epoch: u64,
    /// The recovery epoch to store if the metadata replica is new.
    pub recovery_epoch: u64,
    /// How long a node without data waits for an existing cluster to find it before it bootstraps
    /// one alone.
    pub founds_alone_after: Duration,
    /// Whether the node knows that its cluster exists, even if it has no data.
    pub was_member: bool,
    /// The cluster membership that this node announces to its peers when a peer link connects.
    pub membership: Membership,
    /// The latest forced recovery that an operator ordered on this node, if any.
    pub recovery: Option<Recovery>,
    /// The threads on which the actors of queues and exchanges run.
    pub arbiters: Vec<ArbiterHandle>,
    /// The initial metadata of a new cluster.
    pub bootstrap: Bootstrap,
    /// What this node announces about itself when it starts.
    pub announce: Announcement,
    /// The rules by which the leader's reconciler places and moves queues.
    pub reconciler: Rules,
    /// The resource alarms of all nodes.
    pub alarms: Arc<Alarms>,
    /// The entries of the metadata's log that an operator has ordered to skip.
    pub skipped_entries: Vec<u64>,
    /// Options of the queues' groups.
    pub queue_options: Options,
    /// When idle replicas give up their actors.
    pub dormancy: Dormancy,
    /// When a queue's leader moves to the node of its clients; `None` if leaders do not.
    pub affinity: Option<Affinity>,
    /// The thread of the sweep, the background task that looks after dormant replicas.
    pub sweep_arbiter: ArbiterHandle,
    /// Where transient queues keep their messages.
    pub transient_pool: Pool,
    /// The kinds of queues that this node can run.
    pub kinds: Kinds,
    /// Becomes true once this incarnation is recorded as alive in the metadata.
    pub ready: watch::Sender<bool>,
    /// Publishes whether this node is draining, that is, in maintenance mode.
    pub drains: watch::Sender<bool>,
    /// Why the node must close its clients' connections and accept no new ones, if it must.
    pub cut_off: watch::Sender<Option<CutOff>>,
}

impl Environment {
    /// The setup of the metadata replica, which submits its own changes through `client`.
    fn metadata_setup(&self, client: MetadataClient) -> Setup {
        let founds_alone_after_ticks = self
            .founds_alone_after
            .as_millis()
            .div_ceil(TICK.as_millis()) as u64;
        Setup {
            client,
            directory: self.directory.clone(),
            io: self.io.clone(),
            members: self.members.clone(),
            peers: self.peers.clone(),
            seeds: self.seeds.clone(),
            placement_epoch: self.placement_epoch,
            recovery_epoch: self.recovery_epoch,
            founds_alone_after_ticks,
            was_member: self.was_member,
            membership: self.membership.clone(),
            recovery: self.recovery.clone(),
            bootstrap: self.bootstrap.clone(),
            announce: self.announce.clone(),
            reconciler: self.reconciler,
            alarms: self.alarms.clone(),
            down_after_ticks: DOWN_AFTER_TICKS,
            options: Options {
                skipped_entries: self.skipped_entries.clone(),
                disk_space: self.queue_options.disk_space.clone(),
                panics_on: self.queue_options.panics_on.clone(),
                ..Options::default()
            },
        }
    }
}

/// Assigns actors to this node's threads, round-robin.
struct Threads {
    arbiters: Vec<ArbiterHandle>,
    next: AtomicUsize,
}

impl Threads {
    fn new(arbiters: Vec<ArbiterHandle>) -> Self {
        Self {
            arbiters,
            next: AtomicUsize::new(1),
        }
    }

    /// The thread for the next actor.
    fn next(&self) -> &ArbiterHandle {
        let count = self.next.fetch_add(1, Ordering::Relaxed);
        &self.arbiters[count % self.arbiters.len()]
    }
}

/// Starts queues' actors on this node's threads.
struct Starter {
    threads: Threads,
    client: MetadataClient,
    directory: Arc<Directory>,
    panics_on: Option<bytes::Bytes>,
    transient_pool: Arc<Pool>,
    kinds: Kinds,
}

impl Start for Starter {
    fn transient(&self, queue: Arc<Queue>, register: &mut dyn FnMut(MailboxRef<Inbound>)) {
        let directory = self.directory.clone();
        let client = self.client.clone();
        let pool = self.transient_pool.clone();
        let kind = self
            .kinds
            .for_queue(&queue)
            .expect("only a node's own protocols declare its inboxes");
        let open =
            move |queue, now_ms| TransientQueue::new(queue, kind, directory, client, pool, now_ms);
        let register = |actor: Addr<TransientActor>| register(Arc::new(actor.recipient()));
        TransientActor::start(
            self.threads.next(),
            queue,
            open,
            self.panics_on.clone(),
            register,
        );
    }

    fn replica(&self, replica: SupervisedReplica) -> MailboxRef<Inbound> {
        QueueActor::start(self.threads.next(), replica)
    }
}

/// The actor that runs this node's metadata replica, and starts and ends its queue replicas as the
/// metadata say.
pub struct ReplicasActor {
    metadata: MetadataReplica,
    queues: Owner,
    /// The exchanges' actors, by the exchanges' ids. An actor stops when its address is dropped.
    exchanges: FxHashMap<u64, Addr<ExchangeActor>>,
    threads: Threads,
    orphans: Orphans,
    client: MetadataClient,
    directory: Arc<Directory>,
    ready: watch::Sender<bool>,
    drains: watch::Sender<bool>,
    cut_off: watch::Sender<Option<CutOff>>,
}

impl ReplicasActor {
    /// Opens the metadata replica and starts the actor on the caller's arbiter. Returns the actor's
    /// address, a client for submitting metadata changes, and the sweep's mailbox.
    pub fn start_here(env: Environment) -> (Addr<Self>, MetadataClient, MailboxRef<SweepEvent>) {
        let (sweep_tx, sweep_rx) = channel::channel(sweep_actor::MAILBOX_CAPACITY);
        let sweep: MailboxRef<SweepEvent> = Arc::new(Addr::<SweepActor>::new(sweep_tx).recipient());

        let mut ctx = Context::new();
        ctx.set_mailbox_capacity(MAILBOX_CAPACITY);
        let process = env.announce.process;
        let client = MetadataClient::new(env.view.clone(), process, ctx.address().recipient());
        let metadata = match MetadataReplica::open(env.metadata_setup(client.clone()), own_ms()) {
            Ok(replica) => replica,
            Err(error) => fatal::stop_group(&error),
        };

        let starter = Starter {
            threads: Threads::new(env.arbiters.clone()),
            client: client.clone(),
            directory: env.directory.clone(),
            panics_on: env.queue_options.panics_on.clone(),
            transient_pool: Arc::new(env.transient_pool),
            kinds: env.kinds.clone(),
        };
        let queue_environment = Arc::new(environment::Environment {
            directory: env.directory.clone(),
            metadata: client.clone(),
            io: env.io,
            options: env.queue_options,
            kinds: env.kinds,
            dormancy: env.dormancy,
            affinity: env.affinity,
            reads_head_messages: true,
            start: Box::new(starter),
            sweep: sweep.clone(),
            awake: AtomicUsize::new(0),
        });

        let sweeper = SweepActor::new(Sweep::new(queue_environment.clone(), Pace::default()));
        env.sweep_arbiter.spawn_fn(move || {
            Context::with_receiver(sweep_rx).run(sweeper);
        });

        let notices = Arc::new(ctx.address().recipient());
        let actor = Self {
            metadata,
            queues: Owner::new(queue_environment, notices, &env.skipped_entries),
            exchanges: FxHashMap::default(),
            threads: Threads::new(env.arbiters),
            orphans: Orphans::new(process),
            client: client.clone(),
            directory: env.directory,
            ready: env.ready,
            drains: env.drains,
            cut_off: env.cut_off,
        };
        (ctx.run(actor), client, sweep)
    }

    /// Lets the metadata replica propose and apply entries, and carries out the changes of
    /// exchanges and queues that result. Marks the node as ready once it has joined its cluster.
    /// Stops the node if the replica fails or panics.
    fn drive(&mut self, ctx: &mut Context<Self>) {
        let rollout = match contain(|| self.metadata.drive(own_ms())) {
            Ok(Ok(rollout)) => rollout,
            Ok(Err(error)) => fatal::stop_group(&error),
            Err(panic) => fatal::broken_metadata(self.metadata.core().status().applied, &panic),
        };
        if let Some(rollout) = rollout {
            self.carry_out(rollout, ctx);
        } else if self.metadata.has_joined() && !*self.ready.borrow() {
            // The node becomes ready only when no rollout is pending, because only then does the
            // published catalog show that it has joined.
            self.client.note_advance(own_ms());
            self.ready.send_replace(true);
        }
    }

    /// Stops the node if it has a membership conflict with the existing cluster. Restarts the node
    /// if the cluster remembers a higher incarnation number than that of this process.
    fn check_membership(&self) {
        if let Some(conflict) = self.metadata.conflict() {
            fatal::membership_conflict(conflict);
        }
        if let Some(incarnation) = self.metadata.later_incarnation() {
            fatal::start_after(incarnation);
        }
    }

    /// Carries out what newly applied metadata entries require, in order: updates the exchanges,
    /// publishes the catalog, then updates the queues. The actor handles no other message
    /// meanwhile.
    fn carry_out(&mut self, rollout: Rollout, ctx: &mut Context<Self>) {
        for step in rollout.exchanges {
            match step {
                ExchangeStep::Reset => self.exchanges.clear(),
                ExchangeStep::Begin(exchange) => self.start_exchange(exchange),
                ExchangeStep::End(id) => {
                    self.exchanges.remove(&id);
                }
            }
        }

        let applied = rollout.applied;
        let exchange_updates = self.update_exchanges(rollout.updates, applied.catalog());
        let completion = join_all(exchange_updates)
            .into_actor(self)
            .map(move |_, actor, ctx| actor.complete_rollout(applied, ctx));
        ctx.wait(completion);
    }

    /// Publishes the new catalog and updates the queue replicas. Called once the exchanges have
    /// their new bindings. Stops the node if the catalog says that the node was removed from its
    /// cluster.
    fn complete_rollout(&mut self, applied: Unpublished, ctx: &mut Context<Self>) {
        let decisions = self.metadata.publish(applied);
        self.queues.reconcile(decisions);
        self.metadata.finish_rollout();

        self.check_membership();
        if self.metadata.is_forgotten() {
            fatal::forgotten("the metadata say that the node was removed from its cluster");
        }
        send_if_changed(&self.drains, self.metadata.is_draining());
        self.drive(ctx);
    }

    fn start_exchange(&mut self, exchange: Arc<Exchange>) {
        let id = exchange.id;
        let actor = ExchangeActor::start(self.threads.next(), exchange);
        self.exchanges.insert(id, actor);
    }

    /// Returns a future for each exchange in `updates` that still exists. Each future sends its
    /// exchange the binding changes in order, and completes once connections can see them.
    fn update_exchanges(
        &self,
        updates: Updates,
        catalog: &Catalog,
    ) -> Vec<impl Future<Output = ()> + use<>> {
        let catalog = Arc::new(catalog.clone());
        let mut futures = Vec::new();
        for (id, updates) in updates {
            if let Some(actor) = self.exchanges.get(&id) {
                futures.push(ExchangeActor::apply(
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

        send_if_changed(&self.cut_off, self.metadata.cut_off());
        let leads = self.metadata.core().leader() == Some(self.directory.node());
        self.client.set_leads(leads);
        if self.metadata.is_advancing() {
            self.client.note_advance(own_ms());
        }

        self.check_membership();
        self.drive(ctx);
    }

    /// Requests the deletion of the exclusive queues whose connections on this node have closed.
    fn delete_orphans(&mut self) {
        let catalog = self.client.view().catalog();
        let is_open = |session| self.directory.has_session(session);
        let submit_end = |session| self.client.ask(Change::SessionEnded { session });
        self.orphans.sweep(&catalog, is_open, submit_end);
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
            .register(GROUP, Arc::new(ctx.address().recipient()));
        ctx.run_interval(TICK, Self::tick);
        ctx.run_interval(ORPHAN_SEARCH_INTERVAL, |actor, _| actor.delete_orphans());

        let rollout = self.metadata.begin();
        self.carry_out(rollout, ctx);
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
        self.drive(ctx);
    }
}

impl Handler<Submit> for ReplicasActor {
    type Result = ();

    fn handle(&mut self, message: Submit, ctx: &mut Self::Context) {
        self.metadata.submit(message);
        self.drive(ctx);
    }
}

impl Handler<PeerEvent> for ReplicasActor {
    type Result = ();

    fn handle(&mut self, message: PeerEvent, ctx: &mut Self::Context) {
        self.metadata.on_peer_event(message);
        self.check_membership();
        self.drive(ctx);
    }
}

impl Handler<OwnerEvent> for ReplicasActor {
    type Result = ();

    fn handle(&mut self, notice: OwnerEvent, _: &mut Self::Context) {
        self.queues.notice(notice);
    }
}
