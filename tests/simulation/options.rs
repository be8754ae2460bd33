//! The parameters of a run, drawn from its seed.

use warren_cluster::NodeId;
use warren_machines::base::InternalLimits;
use warren_machines::metadata::reconciler::ReconcilerOptions;
use warren_replicas::queue::LeaderAffinity;
use warren_replicas::queue::environment::DormancyPolicy;
use warren_replicas::replicas::sweep::SweepLimits;

use super::features::QueuePlan;
use super::mutation::Mutation;
use super::random::Random;
use super::routing::Subscriber;

/// One queue of the workload.
#[derive(Clone, Debug)]
pub(crate) struct QueueOptions {
    /// Whether the queue's `x-queue-type` is quorum.
    pub(crate) quorum: bool,
    /// The queue is occasionally deleted and redeclared, so its messages are exempt from the loss
    /// check.
    pub(crate) deleted: bool,
    pub(crate) letters: Option<Letters>,
}

/// Dead-letter settings for a queue with its own dead-letter queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Letters {
    /// The queue's `x-message-ttl`; 0 means that messages do not expire.
    pub(crate) ttl_ms: u64,
    /// Whether the queue's `x-dead-letter-strategy` is at-least-once.
    pub(crate) at_least_once: bool,
    /// `x-max-length`, beyond which publishes are refused; 0: none.
    pub(crate) length_max: u64,
}

impl Letters {
    fn draw(random: &mut Random, quorum: bool) -> Self {
        Self {
            ttl_ms: *random.pick(&[0, 30, 300, 3_000]),
            at_least_once: quorum && random.below(3) > 0,
            length_max: *random.pick(&[0, 0, 10, 100]),
        }
    }
}

/// Percentages of each kind of settlement; the remaining deliveries are acked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mix {
    /// basic.nack with requeue.
    pub(crate) requeue: u64,
    /// basic.reject with requeue.
    pub(crate) reject: u64,
    /// basic.reject without requeue.
    pub(crate) discard: u64,
}

/// Fault rates by kind: approximate count per simulated minute, or probability per envelope (in
/// 10,000).
#[derive(Clone, Debug, Default)]
pub(crate) struct Faults {
    pub(crate) kills: u64,
    pub(crate) power_cuts: u64,
    pub(crate) freezes: u64,
    pub(crate) breaks: u64,
    pub(crate) partitions: u64,
    pub(crate) one_way: u64,
    pub(crate) slow_disks: u64,
    pub(crate) failed_writes: u64,
    pub(crate) clock_jumps: u64,
    pub(crate) connection_deaths: u64,
    /// Changes of a queue's replicas or leader.
    pub(crate) moves: u64,
    pub(crate) lost_disks: u64,
    /// Corruptions of a stored record.
    pub(crate) rots: u64,
    /// A node's disk is copied, or the node returns with that copy.
    pub(crate) old_copies: u64,
    /// An entry vanishes from the middle of a log.
    pub(crate) holes: u64,
    /// Devices fail to read for a while.
    pub(crate) read_errors: u64,
    /// All nodes start from stores that may have forgotten.
    pub(crate) restores: u64,
    /// Synced writes vanish from the middle of a store.
    pub(crate) gaps: u64,
    pub(crate) lost: u64,
    pub(crate) doubled: u64,
    pub(crate) late: u64,
    pub(crate) broken_snapshots: u64,
}

/// The parameters of a simulation run, drawn from its seed.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) nodes: u64,
    pub(crate) queues: Vec<QueueOptions>,
    /// Every message goes to a stream as well.
    pub(crate) stream: bool,
    /// The subscribers of the routing workload; empty in runs without it.
    pub(crate) subscribers: Vec<Subscriber>,
    /// Whether the subscribers change their bindings.
    pub(crate) rebinds: bool,
    /// Whether some quorum queues give the consumers of an unreachable node up by themselves.
    pub(crate) disconnected_timeouts: bool,
    /// The queues of the feature workload, which runs alone.
    pub(crate) features: Vec<QueuePlan>,
    pub(crate) publishers: u64,
    pub(crate) consumers: u64,
    pub(crate) getters: u64,
    /// AMQP 1.0 clients work beside the others: a publisher, and a consumer for each queue and the
    /// stream.
    pub(crate) amqp10: bool,
    /// The same for STOMP.
    pub(crate) stomp: bool,
    /// Clients of the stream protocol use the stream too.
    pub(crate) stream_protocol: bool,
    /// Whether the clients come from outside the user table.
    pub(crate) logins: bool,
    /// Whether MQTT devices work beside the other clients.
    pub(crate) devices: bool,
    /// The total number of messages per publisher.
    pub(crate) messages: u64,
    pub(crate) body_max: u64,
    /// Maximum number of unconfirmed messages per publisher.
    pub(crate) window: u64,
    /// Messages published at once.
    pub(crate) burst: u64,
    pub(crate) prefetch: Vec<u16>,
    pub(crate) mix: Mix,
    /// Simulated time with faults, in milliseconds.
    pub(crate) faulty_ms: u64,
    pub(crate) faults: Faults,
    /// Nothing fails: only leaders and replicas move, and nodes restart in order.
    pub(crate) is_ordinary: bool,
    pub(crate) bounds: InternalLimits,
    /// Mailbox capacity.
    pub(crate) mailbox: usize,
    /// Peer link capacity, in envelopes.
    pub(crate) link: usize,
    /// Log growth in bytes that triggers a queue snapshot.
    pub(crate) snapshot_log_bytes: u64,
    /// How long a queue keeps the log of messages that are gone.
    pub(crate) reclaim_after_ms: u64,
    pub(crate) dormancy: DormancyPolicy,
    pub(crate) affinity: Option<LeaderAffinity>,
    pub(crate) sweep_pace: SweepLimits,
    pub(crate) cache_bytes: usize,
    /// State machines panic on entries that contain these bytes.
    pub(crate) panics_on: Option<bytes::Bytes>,
    /// Minimum and maximum latency between nodes, in microseconds.
    pub(crate) latency_us: (u64, u64),
    /// Whether envelopes can overtake those of another `Flow` (ordering class), as small ones do on
    /// a real peer link.
    pub(crate) overtakes: bool,
    /// Minimum and maximum latency of a synced write, in microseconds.
    pub(crate) disk_us: (u64, u64),
    /// Whether entries that a replica has not cached are fetched, which takes as long as a write.
    pub(crate) delays_reads: bool,
    /// Maximum clock skew of the nodes.
    pub(crate) skew_ms: u64,
    /// Whether the nodes compare their clocks. Otherwise each takes its own for the agreed time.
    pub(crate) compares_clocks: bool,
    /// How long a node waits before it asks a connected peer for its time again. With 0, it asks at
    /// every tick.
    pub(crate) clock_query_interval_ms: u64,
    /// Ticks after which an unreachable node is considered down.
    pub(crate) down_after_ticks: u32,
    pub(crate) reconciler: ReconcilerOptions,
    /// The nodes take turns in so many zones; 0: they name none.
    pub(crate) zones: u64,
    /// Most partitions are made by a firewall that resets and refuses connections.
    pub(crate) rejects: bool,
    /// An additional node joins during the fault phase.
    pub(crate) joins: bool,
    /// One node bootstraps the cluster, and all others join it.
    pub(crate) founds_alone: bool,
    /// Nodes are forgotten during the fault phase, and rejoin.
    pub(crate) forgets: bool,
    /// The cluster permanently loses its quorum once, and is force-recovered from one or two
    /// survivors.
    pub(crate) recovers: bool,
    /// Queues occasionally lose their quorum and are force-shrunk to one replica.
    pub(crate) shrinks: bool,
    /// A node once starts with the store of its namesake in another cluster, which is simulated
    /// from this seed.
    pub(crate) foreign_seed: Option<u64>,
    /// Approximate number of replica panics per simulated minute.
    pub(crate) panics: u64,
    /// When the faults end, one node goes down permanently and some of the others restart.
    pub(crate) loses_node: bool,
    /// Quick workers with a small prefetch limit meet a slow disk, and leaders fail right after an
    /// early delivery.
    pub(crate) workers: bool,
    /// A one-way block keeps all nodes from hearing one, which still hears most of them.
    pub(crate) mutes: bool,
    /// Records rot on all nodes at once, and no disk is lost.
    pub(crate) rots_everywhere: bool,
    /// Whether some messages of the routing workload are large enough for the stores to share.
    pub(crate) broadcasts: bool,
    /// The size limit for one write to a disk.
    pub(crate) batch_bytes_max: usize,
    /// The size limit for one append to a follower.
    pub(crate) append_bytes_max: u64,
}

impl Options {
    pub(crate) fn draw(seed: u64, mutation: Option<Mutation>) -> Self {
        let random = &mut Random::new(seed, 1);
        // Most runs enable only some kinds of fault, because one kind can mask bugs that another
        // exposes.
        let some = |random: &mut Random, odds: u64, most: u64| {
            if random.below(100) < odds {
                random.from(1, most)
            } else {
                0
            }
        };
        let faults = Faults {
            kills: some(random, 60, 30),
            power_cuts: some(random, 60, 30),
            freezes: some(random, 30, 12),
            breaks: some(random, 50, 60),
            partitions: some(random, 50, 20),
            one_way: some(random, 40, 20),
            slow_disks: some(random, 30, 20),
            failed_writes: some(random, 20, 10),
            clock_jumps: some(random, 30, 30),
            connection_deaths: some(random, 60, 60),
            moves: 0,
            // A separate random stream, so that older seeds still give the same runs.
            lost_disks: some(&mut Random::new(seed, 6), 20, 12),
            rots: 0,
            old_copies: 0,
            holes: 0,
            read_errors: 0,
            restores: 0,
            gaps: 0,
            lost: some(random, 40, 400),
            doubled: some(random, 40, 400),
            late: some(random, 40, 400),
            broken_snapshots: some(random, 30, 5_000),
        };
        let mut queues: Vec<QueueOptions> = (0..random.from(1, 3))
            .map(|_| QueueOptions {
                quorum: random.below(2) == 0,
                deleted: random.below(6) == 0,
                letters: None,
            })
            .collect();
        let apart = &mut Random::new(seed, 7);
        for queue in queues.iter_mut().filter(|queue| !queue.deleted) {
            if apart.below(3) == 0 {
                queue.letters = Some(Letters::draw(apart, queue.quorum));
            }
        }
        let sleeping = &mut Random::new(seed, 40_000);
        let keeping = &mut Random::new(seed, 36_000);
        let mut options = Self {
            reconciler: ReconcilerOptions {
                is_enabled: mutation.is_none() && keeping.below(4) > 0,
                default_group_size: 3,
                group_size_min: 1,
                concurrent_moves_max: *keeping.pick(&[1, 2, 8]),
                node_uptime_ms_min: *keeping.pick(&[0, 500, 5_000]),
                replace_after_downtime_ms: *keeping.pick(&[0, 1_000, 1_800_000]),
            },
            zones: *keeping.pick(&[0, 0, 2, 3]),
            nodes: if random.below(4) == 0 { 5 } else { 3 },
            queues,
            // Use a separate generator, so that older seeds without a stream queue still give the
            // same runs.
            stream: Random::new(seed, 9).below(3) == 0,
            publishers: random.from(1, 3),
            consumers: random.from(1, 4),
            getters: some(random, 30, 1),
            messages: random.from(30, 500),
            body_max: *random.pick(&[0, 16, 300, 300, 2_000, 9_000]),
            window: *random.pick(&[1, 10, 50, 500]),
            burst: random.from(1, 20),
            prefetch: (0..3)
                .map(|_| *random.pick(&[0, 1, 2, 10, 50, 500]))
                .collect(),
            mix: Mix {
                requeue: some(random, 50, 30),
                reject: some(random, 30, 10),
                discard: some(random, 40, 20),
            },
            faulty_ms: random.from(3_000, 30_000),
            faults,
            mailbox: *random.pick(&[3, 16, 128, 1_024, 1_024, 1_024]),
            link: *random.pick(&[8, 64, 65_536, 65_536]),
            snapshot_log_bytes: *random.pick(&[100, 400, 2_000, 10_000, 100_000]),
            cache_bytes: *random.pick(&[0, 500, 4_000, 1 << 20]),
            panics_on: None,
            reclaim_after_ms: *Random::new(seed, 19).pick(&[300, 2_000, 5_000]),
            affinity: (mutation.is_none() && Random::new(seed, 77).below(3) == 0).then_some(
                LeaderAffinity {
                    observation_period_ms: 100,
                    batch_count_min: 3,
                },
            ),
            dormancy: DormancyPolicy {
                awake_count_threshold: *sleeping.pick(if mutation == Some(Mutation::HidesLoss) {
                    &[0]
                } else {
                    &[0, 0, 0, 1, 128]
                }),
                long_idle_timeout_ms: *sleeping.pick(&[2_000, 30_000]),
                short_idle_timeout_ms: *sleeping.pick(&[5, 50, 300, 1_000]),
            },
            sweep_pace: match sleeping.below(2) {
                0 => SweepLimits::default(),
                _ => SweepLimits {
                    step_interval_ms: *sleeping.pick(&[10, 100]),
                    visits_per_step: 2,
                    opens_per_step: 1,
                    digests_per_step: 1,
                    wake_ups_per_step: 1,
                    busy_replicas_max: 1,
                },
            },
            latency_us: *random.pick(&[(50, 200), (50, 2_000), (500, 20_000)]),
            overtakes: mutation.is_none() && Random::new(seed, 41).below(2) == 0,
            disk_us: *random.pick(&[(50, 300), (50, 300), (100, 10_000)]),
            skew_ms: *random.pick(&[0, 5, 500, 60_000]),
            down_after_ticks: *random.pick(&[600, 600, 15]),
            loses_node: random.below(6) == 0,
            delays_reads: false,
            rejects: false,
            workers: false,
            mutes: false,
            rots_everywhere: false,
            broadcasts: false,
            amqp10: false,
            logins: (crate::logins::FIRST_SEED..crate::devices::FIRST_SEED).contains(&seed),
            devices: (crate::devices::FIRST_SEED..crate::client::stomp::FIRST_SEED).contains(&seed),
            stomp: (crate::client::stomp::FIRST_SEED..crate::client::stream::FIRST_SEED)
                .contains(&seed),
            stream_protocol: seed >= crate::client::stream::FIRST_SEED,
            compares_clocks: false,
            clock_query_interval_ms: 0,
            batch_bytes_max: usize::MAX,
            append_bytes_max: 20_000,
            joins: false,
            founds_alone: false,
            forgets: false,
            recovers: false,
            shrinks: false,
            foreign_seed: None,
            panics: 0,
            subscribers: Vec::new(),
            rebinds: true,
            disconnected_timeouts: true,
            features: Vec::new(),
            bounds: InternalLimits::DEFAULT,
            is_ordinary: false,
        };
        // A separate random stream, so that older seeds still give the same runs.
        options.faults.moves = some(&mut Random::new(seed, 8), 50, 40);
        options.faults.rots = some(&mut Random::new(seed, 15), 20, 20);
        options.panics = some(&mut Random::new(seed, 17), 5, 30);
        options.joins = Random::new(seed, 9).below(5) == 0;
        options.founds_alone = Random::new(seed, 10).below(8) == 0;
        options.forgets = Random::new(seed, 11).below(5) == 0;
        options.recovers = Random::new(seed, 12).below(6) == 0;
        options.shrinks = Random::new(seed, 13).below(6) == 0;
        let routing = &mut Random::new(seed, 50_974);
        let is_drawn = routing.below(6) == 0;
        if mutation.map_or(is_drawn, Mutation::needs_routing) {
            options.subscribers = Subscriber::draw_all(routing);
        }
        // An old copy is only safe to start among members that have not changed since.
        let is_changing =
            options.joins || options.founds_alone || options.forgets || options.recovers;
        let is_static =
            !is_changing && !options.shrinks && !options.loses_node && options.faults.moves == 0;
        if is_static && mutation.is_none() {
            let random = &mut Random::new(seed, 20);
            options.faults.old_copies = some(random, 60, 60);
            options.faults.holes = some(random, 40, 20);
        }

        let is_drawn = |stream| Random::new(seed, stream).below(4) == 0;
        let is_foreign = mutation.map_or_else(
            || is_drawn(48),
            |mutation| mutation == Mutation::ForgetsCluster,
        );
        options.foreign_seed = (is_static && is_foreign).then_some(seed);
        options.amqp10 = mutation.is_none() && is_drawn(36);
        options.rejects =
            mutation.map_or_else(|| is_drawn(48), |mutation| mutation == Mutation::StaysDead);

        let delays_reads = is_drawn(80) || is_drawn(81);
        options.delays_reads =
            mutation.map_or(delays_reads, |mutation| mutation == Mutation::LosesReads);
        let broadcasts = is_drawn(90) && (is_drawn(91) || !options.subscribers.is_empty());
        if mutation.map_or(broadcasts, Mutation::needs_broadcasts) {
            options.broadcasts = true;
            options
                .subscribers
                .extend([Subscriber::to_everything(), Subscriber::to_everything()]);
            options.faults.rots += 20;
        }
        options.mutes = mutation.is_none() && is_drawn(82);
        if options.rejects {
            options.faults.partitions += 10;
        }
        if mutation.is_none() && is_drawn(22) {
            options.batch_bytes_max = 8 << 10;
        }
        if mutation.map_or_else(|| is_drawn(21), Mutation::needs_workers) {
            options.workers = true;
            options.getters = 1;
            options.messages = 500;
            options.prefetch = vec![1, 1, 3];
            options.disk_us = (5_000, 30_000);
            (options.window, options.body_max) = (500, options.body_max.min(300));
            if mutation.map_or_else(
                || is_drawn(64) || is_drawn(65),
                |mutation| mutation == Mutation::HidesResend,
            ) {
                // The workers keep up, so classic queues deliver what is not committed.
                options.window = 4;
                options.burst = 2;
                options.prefetch = vec![1, 3, 10];
            }
        }
        if mutation.map_or_else(|| is_drawn(60), |mutation| mutation == Mutation::BlamesData)
            && !options.recovers
        {
            options.faults.read_errors = 10;
        }
        let needs_damage = |mutation| {
            matches!(
                mutation,
                Mutation::DeniesCopies | Mutation::HidesLongerLog | Mutation::TrustsAbsentCopies
            )
        };
        if is_static && mutation.map_or_else(|| is_drawn(61) || is_drawn(62), needs_damage) {
            let faults = &mut options.faults;
            faults.lost_disks = 0;
            faults.old_copies = 0;
            faults.holes = 0;
            options.rots_everywhere = true;
            (faults.rots, faults.restores) = if is_drawn(63) { (0, 30) } else { (200, 0) };
        }
        match mutation {
            Some(Mutation::KeepsOldCopy) if is_static => options.faults.old_copies = 60,
            Some(Mutation::FillsHoles) if is_static => options.faults.holes = 60,
            // These mutations have no effect without the matching fault.
            Some(Mutation::HidesLoss) => {
                options.nodes = 3;
                options.recovers = false;
                options.shrinks = false;
                options.faults.lost_disks = 200;
            }
            Some(Mutation::FoundsAnew) => {
                (options.founds_alone, options.faults.lost_disks) = (true, 100)
            }

            Some(Mutation::DropsLiveEntry) => {
                options.consumers = 0;
                options.snapshot_log_bytes = 400;
                options.faults.moves = 60;
            }
            Some(Mutation::ForgetsLeased) => options.mix.requeue = 0,

            Some(Mutation::ClosesEarly) => {
                let letters = Some(Letters {
                    ttl_ms: 200,
                    at_least_once: true,
                    length_max: 0,
                });
                options.queues.fill(QueueOptions {
                    quorum: true,
                    deleted: false,
                    letters,
                });
                options.consumers = 0;
                options.messages = 500;
                options.prefetch = vec![1];
                options.publishers = 1;
                options.window = 10;
                options.burst = 2;
                options.stream = false;
            }
            Some(Mutation::SkipsCorrupt) => options.faults.rots = 200,
            _ => {}
        }
        if options.stomp {
            // STOMP has no headers for these arguments, and cannot address a queue and the stream
            // with one message.
            options
                .queues
                .iter_mut()
                .for_each(|queue| queue.letters = None);
            options.disconnected_timeouts = false;
            options.stream = false;
        }
        if options.stream_protocol {
            // A forced recovery would excuse lost sequences and offsets.
            options.stream = true;
            options.recovers = false;
            options.shrinks = false;
        }
        if options.devices {
            options.make_room_for_devices(&mut Random::new(seed, 1884));
        }
        if options.shrinks {
            // With five nodes, the metadata group keeps its quorum when two are lost.
            options.nodes = 5;
        }
        if options.forgets || options.recovers || options.shrinks {
            // Give slow operations time to finish before the faults heal.
            options.faulty_ms = options.faulty_ms.max(15_000);
        }
        options
    }

    pub(crate) fn zone_of(&self, node: NodeId) -> Option<String> {
        Some(format!("zone-{}", node.get().checked_rem(self.zones)?))
    }

    /// Leaves most of the run's work to the devices.
    fn make_room_for_devices(&mut self, random: &mut Random) {
        self.queues.truncate(1);
        self.publishers = 1;
        self.consumers = 1;
        self.messages = 30;
        self.faulty_ms = self.faulty_ms.min(20_000);
        (
            self.getters,
            self.stream,
            self.amqp10,
            self.broadcasts,
            self.subscribers,
        ) = Default::default();
        // All groups tick at the same instant, so a peer link needs room for a heartbeat of each.
        self.link = self.link.max(64);
        if random.below(3) > 0 {
            // Delays and expiry can only be checked as closely as the clocks agree.
            self.skew_ms = self.skew_ms.min(5);
            self.faults.clock_jumps = 0;
        }
    }
}
