//! The actor that runs this node's metadata replica and the owner of its queue replicas. It
//! provides their mailbox, timer and clock, and the threads that queue and exchange actors run on.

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
    TICK_MS, Updates,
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

const MAILBOX: usize = 4_096;
const TICK: Duration = Duration::from_millis(TICK_MS);
/// An unreachable node counts as down after one minute: see [`Setup::down_after_ticks`].
const SILENT_TICKS: u32 = 600;
/// The interval between sweeps for exclusive queues that outlived their connections.
const SWEEP: Duration = Duration::from_secs(1);

/// The node's services and settings that the actor needs.
pub struct Environment {
    /// The published catalog.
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
    /// Those of `peers` that come from the configuration.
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
    pub announce: Announcement,
    pub reconciler: Rules,
    /// The resource alarms of all nodes.
    pub alarms: Arc<Alarms>,
    /// The entries of the metadata's log that an operator has ordered to skip.
    pub skipped_entries: Vec<u64>,
    /// Options of the queues' groups.
    pub queue_options: Options,
    pub dormancy: Dormancy,
    /// `None` if leaders do not follow their clients.
    pub affinity: Option<Affinity>,
    /// The thread of the sweep.
    pub sweep_arbiter: ArbiterHandle,
    /// Where transient queues keep their messages.
    pub transient_pool: Pool,
    pub kinds: Kinds,
    /// Becomes true once this incarnation is recorded as alive in the metadata.
    pub ready: watch::Sender<bool>,
    /// Whether this node is draining.
    pub drains: watch::Sender<bool>,
    /// See [`MetadataReplica::cut_off`].
    pub cut_off: watch::Sender<Option<CutOff>>,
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

    fn next(&self) -> &ArbiterHandle {
        &self.arbiters[self.next.fetch_add(1, Ordering::Relaxed) % self.arbiters.len()]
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
            .of(&queue)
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

/// The actor that runs this node's metadata replica and the owner of its queue replicas.
pub struct ReplicasActor {
    metadata: MetadataReplica,
    queues: Owner,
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
        let (sweep_tx, sweep_rx) = channel::channel(sweep_actor::MAILBOX);
        let sweep: MailboxRef<SweepEvent> = Arc::new(Addr::<SweepActor>::new(sweep_tx).recipient());
        let mut client = None;
        let address = Self::create(|ctx| {
            ctx.set_mailbox_capacity(MAILBOX);
            let handle = MetadataClient::new(
                env.view.clone(),
                env.announce.process,
                ctx.address().recipient(),
            );
            client = Some(handle.clone());
            let setup = Setup {
                client: handle.clone(),
                directory: env.directory.clone(),
                io: env.io.clone(),
                members: env.members,
                peers: env.peers,
                seeds: env.seeds,
                placement_epoch: env.placement_epoch,
                recovery_epoch: env.recovery_epoch,
                founds_alone_after_ticks: env
                    .founds_alone_after
                    .as_millis()
                    .div_ceil(TICK.as_millis()) as u64,
                was_member: env.was_member,
                membership: env.membership,
                recovery: env.recovery,
                bootstrap: env.bootstrap,
                announce: env.announce.clone(),
                reconciler: env.reconciler,
                alarms: env.alarms,
                down_after_ticks: SILENT_TICKS,
                options: Options {
                    skipped_entries: env.skipped_entries.clone(),
                    disk_space: env.queue_options.disk_space.clone(),
                    panics_on: env.queue_options.panics_on.clone(),
                    ..Options::default()
                },
            };
            let metadata = match MetadataReplica::open(setup, own_ms()) {
                Ok(replica) => replica,
                Err(error) => fatal::stop_group(&error),
            };
            let node_incarnation = env.announce.process;
            let starter = Starter {
                threads: Threads::new(env.arbiters.clone()),
                client: handle.clone(),
                directory: env.directory.clone(),
                panics_on: env.queue_options.panics_on.clone(),
                transient_pool: Arc::new(env.transient_pool),
                kinds: env.kinds.clone(),
            };
            let queues = Arc::new(environment::Environment {
                directory: env.directory.clone(),
                metadata: handle.clone(),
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
            let sweeper = SweepActor::new(Sweep::new(queues.clone(), Pace::default()));
            env.sweep_arbiter
                .spawn_fn(move || drop(Context::with_receiver(sweep_rx).run(sweeper)));
            let notices = Arc::new(ctx.address().recipient());
            Self {
                metadata,
                queues: Owner::new(queues, notices, &env.skipped_entries),
                exchanges: FxHashMap::default(),
                threads: Threads::new(env.arbiters),
                orphans: Orphans::new(node_incarnation),
                client: handle,
                directory: env.directory,
                ready: env.ready,
                drains: env.drains,
                cut_off: env.cut_off,
            }
        });
        let client = client.expect("the actor's constructor has run");
        (address, client, sweep)
    }

    fn drive(&mut self, ctx: &mut Context<Self>) {
        let rollout = match contain(|| self.metadata.drive(own_ms())) {
            Ok(Ok(rollout)) => rollout,
            Ok(Err(error)) => fatal::stop_group(&error),
            Err(panic) => fatal::broken_metadata(self.metadata.core().status().applied, &panic),
        };
        match rollout {
            Some(rollout) => self.carry_out(rollout, ctx),
            // Only now is the catalog published that includes the joining.
            None if self.metadata.has_joined() && !*self.ready.borrow() => {
                self.client.note_advance(own_ms());
                self.ready.send_replace(true);
            }
            None => {}
        }
    }

    /// Stops the node if it has a membership conflict with the existing cluster, and restarts it if
    /// its incarnation is too low.
    fn check(&self) {
        if let Some(conflict) = self.metadata.conflict() {
            fatal::membership_conflict(conflict);
        }
        if let Some(incarnation) = self.metadata.later_incarnation() {
            fatal::start_after(incarnation);
        }
    }

    /// Performs the effects of applied entries in order: updates the exchanges, publishes the
    /// catalog, then updates the queues. The actor handles no other message meanwhile.
    fn carry_out(&mut self, rollout: Rollout, ctx: &mut Context<Self>) {
        let Rollout {
            exchanges,
            updates,
            applied,
        } = rollout;
        for step in exchanges {
            match step {
                ExchangeStep::Reset => self.exchanges.clear(),
                ExchangeStep::Begin(exchange) => self.start_exchange(exchange),
                ExchangeStep::End(id) => drop(self.exchanges.remove(&id)),
            }
        }
        let updates = self.send(updates, applied.catalog());
        ctx.wait(
            join_all(updates)
                .into_actor(self)
                .map(move |_, actor, ctx| {
                    let decisions = actor.metadata.publish(applied);
                    actor.queues.reconcile(decisions);
                    actor.metadata.finish_rollout();
                    actor.check();
                    if actor.metadata.is_forgotten() {
                        fatal::forgotten(
                            "the metadata say that the node was removed from its cluster",
                        );
                    }
                    let drains = actor.metadata.drains();
                    actor
                        .drains
                        .send_if_modified(|known| std::mem::replace(known, drains) != drains);
                    actor.drive(ctx);
                }),
        );
    }

    fn start_exchange(&mut self, exchange: Arc<Exchange>) {
        let id = exchange.id;
        let actor = ExchangeActor::start(self.threads.next(), exchange);
        self.exchanges.insert(id, actor);
    }

    /// Sends each exchange its binding changes in order. The futures complete once connections can
    /// see the changes.
    fn send(&self, updates: Updates, catalog: &Catalog) -> Vec<impl Future<Output = ()> + use<>> {
        let catalog = Arc::new(catalog.clone());
        let known = updates
            .into_iter()
            .filter_map(|(id, updates)| Some((self.exchanges.get(&id)?.clone(), updates)));
        known
            .map(|(actor, updates)| ExchangeActor::apply(actor, updates, Arc::clone(&catalog)))
            .collect()
    }
}

impl Actor for ReplicasActor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        self.directory
            .register(GROUP, Arc::new(ctx.address().recipient()));
        ctx.run_interval(TICK, |actor, ctx| {
            actor.metadata.tick();
            let cut_off = actor.metadata.cut_off();
            actor
                .cut_off
                .send_if_modified(|known| std::mem::replace(known, cut_off) != cut_off);
            actor
                .client
                .set_leads(actor.metadata.core().leader() == Some(actor.directory.node()));
            if actor.metadata.advances() {
                actor.client.note_advance(own_ms());
            }
            actor.check();
            actor.drive(ctx);
        });
        ctx.run_interval(SWEEP, |actor, _| {
            let catalog = actor.client.view().catalog();
            let lives = |session| actor.directory.has_session(session);
            let end = |session| actor.client.ask(Change::SessionEnded { session });
            actor.orphans.sweep(&catalog, lives, end);
        });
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
        self.check();
        self.drive(ctx);
    }
}

impl Handler<OwnerEvent> for ReplicasActor {
    type Result = ();

    fn handle(&mut self, notice: OwnerEvent, _: &mut Self::Context) {
        self.queues.notice(notice);
    }
}
