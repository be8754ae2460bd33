//! Builds a running node from its open data directory: starts the peer links, the log writer, the
//! threads and the replicas, and connects them. Also turns the configuration into their options.
//!
//! A *peer link* is the connection to another node. A *founder* is a node that bootstrapped the
//! cluster. An *incarnation* is one run of a node's process. A replica without an actor is
//! *dormant*, and the *sweep* is the background work on such replicas.

use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use tokio::sync::watch;
use warren_api::Handlers;
use warren_cluster::group::shell::NodeIo;
use warren_cluster::group::staging::SnapshotStager;
use warren_cluster::group::{DiskSpace, Event, Options, SharedCacheBudget};
use warren_cluster::inline::{self, ThreadKind};
use warren_cluster::log::reader::Reader;
use warren_cluster::log::writer::Writer;
use warren_cluster::transport::{self, GrpcTransport, Peer, Transport};
use warren_cluster::{NodeId, disk_health};
use warren_config::Config;
use warren_config::listeners::Listener;
use warren_directory::alarms::{AlarmLimits, Alarms, report_disk_space_forever};
use warren_directory::budget::{Budget, NodeMemory};
use warren_directory::directory::{Directory, Inbound};
use warren_directory::metadata::MetadataClient;
use warren_directory::stage::Stage;
use warren_directory::{clock, events, fatal, statistics};
use warren_machines::auth::PasswordHash;
use warren_machines::metadata::arguments::LeaderLocator;
use warren_machines::metadata::{AddUser, Bootstrap, NodeIncarnation, View};
use warren_migration::Migrations;
use warren_model::name::node_id_from_name;
use warren_operations::definitions::{DefaultAccount, initial};
use warren_operations::{Broker, Parts};
use warren_proto::node::{ClockQuery, node_message::Kind};
use warren_replicas::disk_watch::DiskWatch;
use warren_replicas::node::{CompletionForwarder, NodeInbox, find_shared_parts};
use warren_replicas::queue::LeaderAffinity;
use warren_replicas::queue::environment::DormancyPolicy;
use warren_replicas::queue::transient::TransientMessagePool;
use warren_replicas::replicas::actor::{Environment, ReplicasActor};
use warren_replicas::replicas::metadata::{CutOffReason, NodeAnnouncement, PeerEvent};
use warren_session::session::counts::ConnectionCounts;

use super::Certificates;
use super::corrections::ClockFile;
use super::data::OpenDataDir;
use super::rebuild::StoreMaintenance;
use crate::joining;
use crate::process::test_only_env_var;
use warren_operations::events::{audit_trail, has_operator_changed_anything, publisher};

/// How long a leaving node tries to reach its cluster.
const LEAVE_CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the first import of definitions waits for the cluster to reach its target size. The
/// wait is limited because the missing nodes may in turn be waiting for this one to be ready.
const TARGET_SIZE_TIMEOUT: Duration = Duration::from_secs(300);
const TARGET_SIZE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often the statistics take a sample. Rates are computed from one sample to the next.
const STATISTICS_SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// A write to the log that has run for this many milliseconds causes a warning, even if the other
/// nodes' disks are as slow.
const STUCK_WRITE_THRESHOLD_MS: u64 = 5_000;
/// The limit for the messages that wait to be published to the event exchange. It has room for the
/// events of 100,000 clients that connect at once.
const EVENT_BACKLOG_BYTES_MAX: usize = 256 << 20;
/// Extra delay before a lone node bootstraps a cluster, so that a retrying peer finds it first.
const LONE_BOOTSTRAP_EXTRA_DELAY: Duration = Duration::from_millis(500);

/// A node whose peer links, log writer and replicas are running. It may not be a member of its
/// cluster yet.
pub(super) struct Node {
    peer_links: transport::TransportHandle,
    log_writer: Arc<Writer>,
    /// Stores corrections of the cluster's time for the next start.
    clock_file: ClockFile,
    /// The threads of the workers, of the work on dormant replicas, and of the disk health check.
    /// They are held for the node's lifetime.
    _threads: Vec<Arbiter>,
    /// Becomes true once the cluster's metadata have marked this process as alive.
    ready_rx: watch::Receiver<bool>,
    /// The worker threads, on which queues and connections run.
    pub(super) worker_threads: Vec<ArbiterHandle>,
    pub(super) directory: Arc<Directory>,
    pub(super) metadata: MetadataClient,
    pub(super) alarms: Arc<Alarms>,
    pub(super) connection_counts: Arc<ConnectionCounts>,
    pub(super) broker: Broker,
    pub(super) migrations: Arc<Migrations>,
    /// The configured nodes that belong to the cluster, even if the metadata do not list them yet.
    pub(super) configured_members: Vec<NodeId>,
    /// Whether this process bootstraps a cluster of one.
    bootstraps_alone: bool,
    /// Whether an operator has drained the node, so that it must not serve clients.
    pub(super) draining_rx: watch::Receiver<bool>,
    /// Why the node is cut off from its cluster and must disconnect its clients; `None` if it is
    /// not.
    pub(super) cut_off_rx: watch::Receiver<Option<CutOffReason>>,
}

/// How a node's wait to become a member of its cluster has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum JoinOutcome {
    /// The cluster's metadata have marked this process as alive.
    Member,
    /// The node has stopped before it became a member.
    NodeStopped,
}

/// The peers that this node knows of before it has received the metadata.
struct InitialPeers {
    /// The nodes that bootstrapped the cluster, including this one; empty if this node joined
    /// later.
    bootstrap_nodes: Vec<NodeId>,
    peers: Vec<Peer>,
    /// The number of the placement decision that added this node to the metadata's Raft group.
    /// `u64::MAX` for a node that bootstrapped the cluster, and for a node whose data directory is
    /// not the one that joined.
    placement_epoch: u64,
    /// The epoch of the cluster's latest forced recovery when this node joined; 0 if there was
    /// none.
    recovery_epoch: u64,
}

impl InitialPeers {
    /// Collects the peers from the configured seeds and from the answer to the join request.
    fn new(config: &Config, data: &OpenDataDir) -> Self {
        let own_name = &config.node.name;
        // A cluster of one has no peers, whatever its list says. Nodes that join it become peers.
        let is_lone_founder = data.join_record.is_none()
            && data.has_cluster_id
            && data.stored_members == [node_id_from_name(own_name)];
        let mut peers = Vec::new();
        for seed in &config.cluster.seeds {
            if seed.name != *own_name && !is_lone_founder {
                peers.push(Peer {
                    node: node_id_from_name(&seed.name),
                    name: seed.name.clone(),
                    address: seed.address.to_string(),
                });
            }
        }

        let Some(joined) = &data.join_record else {
            let mut bootstrap_nodes: Vec<NodeId> = peers.iter().map(|peer| peer.node).collect();
            bootstrap_nodes.push(node_id_from_name(own_name));
            bootstrap_nodes.sort_unstable();
            return Self {
                bootstrap_nodes,
                peers,
                placement_epoch: u64::MAX,
                recovery_epoch: 0,
            };
        };

        // A node that joined later gets the membership from the metadata. The join reply only adds
        // peers to connect to.
        let mut more_peers = joined.peers(own_name);
        more_peers.retain(|peer| !peers.iter().any(|seed| seed.node == peer.node));
        peers.extend(more_peers);

        let placement_epoch = if joined.data_dir_id == data.data_dir_id {
            joined.answer.placement_epoch
        } else {
            u64::MAX
        };
        Self {
            bootstrap_nodes: Vec::new(),
            peers,
            placement_epoch,
            recovery_epoch: joined.answer.recovery_epoch,
        }
    }

    /// The peers to which the node connects at its start. After a forced recovery these are only
    /// the survivors, although the metadata may still list the lost nodes.
    fn peers_to_connect(&self, data: &OpenDataDir) -> Vec<Peer> {
        let mut peers = self.peers.clone();
        if let Some(recovery) = &data.forced_recovery {
            peers.retain(|peer| recovery.survivors.contains(&peer.node));
        }
        peers
    }
}

/// This node, and those of its seeds that belong to its cluster. A list may name other nodes too:
/// those that are yet to join, and those that were added after this node had run alone.
fn configured_members(config: &Config, data: &OpenDataDir) -> Vec<NodeId> {
    let mut members = vec![node_id_from_name(&config.node.name)];
    for seed in &config.cluster.seeds {
        let node = node_id_from_name(&seed.name);
        let is_member = if !data.stored_members.is_empty() {
            data.stored_members.contains(&node)
        } else if let Some(joined) = &data.join_record {
            let mut rows = joined.answer.members.iter();
            rows.any(|member| member.name == seed.name)
        } else {
            // The node has no data yet, and bootstraps a cluster with all its seeds.
            true
        };
        if is_member && !members.contains(&node) {
            members.push(node);
        }
    }
    members.sort_unstable();
    members
}

/// The threads on which a node's actors run.
struct ActorThreads {
    /// All threads: first the workers, then the thread for the work on dormant replicas.
    arbiters: Vec<Arbiter>,
    /// The threads for queues and connections.
    workers: Vec<ArbiterHandle>,
    /// The thread for the background work on dormant replicas, which have no actor of their own.
    sweep_thread: ArbiterHandle,
}

impl ActorThreads {
    fn start(worker_count: usize) -> Self {
        let arbiters: Vec<Arbiter> = (0..=worker_count).map(|_| Arbiter::new()).collect();
        let mut workers: Vec<ArbiterHandle> = arbiters.iter().map(Arbiter::handle).collect();
        let sweep_thread = workers.remove(worker_count);
        for worker in &workers {
            // Lets each worker run the work that its actors defer until they have handled their
            // current event.
            worker.spawn(inline::run_deferred_jobs_forever(ThreadKind::Worker));
        }
        Self {
            arbiters,
            workers,
            sweep_thread,
        }
    }
}

impl Node {
    /// Starts the connections to other nodes, the log writer, the threads and the replicas.
    pub(super) fn start(
        config: &Config,
        certificates: &Certificates,
        data: OpenDataDir,
    ) -> anyhow::Result<Self> {
        let name = config.node.name.clone();
        let node = node_id_from_name(&name);
        let node_incarnation = NodeIncarnation {
            node,
            incarnation: data.incarnation,
        };

        // Bind the cluster port. It is opened at the end, when all receivers of its messages run.
        let initial_peers = InitialPeers::new(config, &data);
        let configured_members = configured_members(config, &data);
        let had_cluster = data.has_cluster_id || data.join_record.is_some();
        let bootstraps_alone =
            initial_peers.bootstrap_nodes == [node] && data.data_dir_id == data.incarnation;
        let identity = transport_identity(config, &data);
        let versions = identity.versions.clone();
        let membership = identity.membership.clone();
        let options = transport_options(config, certificates);
        // How long a lone node waits for peers before it bootstraps a cluster. No cluster can know
        // a node that has no secret, or a cookie that this process has just made.
        let is_unknown = config.cluster.secret.is_empty() || config.rabbitmq.found.has_new_cookie;
        let bootstrap_alone_after = if is_unknown {
            Duration::ZERO
        } else {
            Duration::from_millis(options.reconnects_within_ms()) + LONE_BOOTSTRAP_EXTRA_DELAY
        };
        let listen_address = config.cluster.listen.resolve()?;
        let first_peers = initial_peers.peers_to_connect(&data);
        let peer_links = GrpcTransport::bind(identity, listen_address, first_peers, options)?;
        let transport = peer_links.transport();

        let view = View::with_clock(warren_directory::clock::node_time_ms);
        let (clock_file, clock_memory) = ClockFile::open(&config.node.data_dir);
        actix::spawn(clock_file.clone().update_periodically());
        let directory = Arc::new(
            Directory::new(node_incarnation, view.clone(), transport.clone())
                .with_clock(clock::CLUSTER_TIME_OFFSET.clone(), clock_memory)
                .with_preview_memory(preview_machine_budget(config))
                .with_event_settings(event_settings(config)),
        );

        // Start the threads: those that write and read the log, and those of the actors.
        let log_writer = Arc::new(Writer::start(data.store.clone(), |error| {
            fatal::stop_for_log_error(&error)
        })?);
        let worker_count = worker_count(config);
        let events = Arc::new(CompletionForwarder::new(directory.clone()));
        // Twice the workers, so that the disk has work while half of the threads wait for a
        // processor.
        let reader_count = 2 * worker_count;
        let reader = Reader::start(data.store.clone(), reader_count, events.clone())?;
        let mut threads = ActorThreads::start(worker_count);

        let disk_space = data.disk_space.clone();
        let alarms = start_alarms(config, node, &directory, &disk_space);

        // Start the actor that owns this node's replicas, beginning with that of the metadata.
        let (cut_off_tx, cut_off_rx) = watch::channel(None);
        let (ready_tx, ready_rx) = watch::channel(false);
        let (drains_tx, draining_rx) = watch::channel(false);
        let io = NodeIo {
            node,
            incarnation: data.incarnation,
            data_dir_id: data.data_dir_id,
            versions,
            clock_offset: clock::CLUSTER_TIME_OFFSET.clone(),
            store: data.store.clone(),
            reader: Arc::new(reader),
            writer: log_writer.clone(),
            transport: transport.clone(),
            events,
        };
        let seeds = &config.cluster.seeds;
        let (replicas, metadata, sweep) = ReplicasActor::start_on_current_arbiter(Environment {
            view: view.clone(),
            directory: directory.clone(),
            io: io.clone(),
            initial_voters: initial_peers.bootstrap_nodes,
            known_peers: initial_peers.peers,
            seeds: seeds
                .iter()
                .map(|seed| node_id_from_name(&seed.name))
                .collect(),
            placement_epoch: initial_peers.placement_epoch,
            recovery_epoch: initial_peers.recovery_epoch,
            bootstrap_alone_after,
            was_cluster_member: data.was_cluster_member,
            membership,
            forced_recovery: data.forced_recovery,
            arbiters: threads.workers.clone(),
            bootstrap: initial_metadata(config),
            announcement: node_announcement(config, node_incarnation),
            reconciler_rules: config.cluster.reconciler(),
            alarms: alarms.clone(),
            skipped_entries: config.cluster.skip_metadata_entries.clone(),
            queue_options: Options {
                disk_space: disk_space.clone(),
                ..queue_options(config)
            },
            dormancy: DormancyPolicy {
                awake_count_threshold: config.limits.idle_replicas_max,
                ..DormancyPolicy::default()
            },
            affinity: leader_affinity(config),
            sweep_arbiter: threads.sweep_thread,
            transient_pool: transient_pool(config),
            machine_kinds: crate::protocols::machine_kinds(),
            ready_tx,
            draining_tx: drains_tx,
            cut_off_tx,
        });

        // Start the periodic tasks.
        statistics::start_sampling(
            directory.statistics().clone(),
            alarms.clone(),
            view.clone(),
            STATISTICS_SAMPLE_INTERVAL,
        );
        actix::spawn(query_clocks(directory.clone(), transport.clone()));
        let disk_watch = Arc::new(DiskWatch::new(
            directory.clone(),
            view.clone(),
            log_writer.clone(),
        ));
        let disk_thread = Arbiter::new();
        disk_thread.spawn(watch_disk(disk_watch.clone(), log_writer.clone()));
        threads.arbiters.push(disk_thread);

        // Start what serves operators and maintains the store.
        let connection_counts = Arc::new(ConnectionCounts::default());
        let parts = Parts {
            configured_members: configured_members.clone(),
            had_cluster,
            machine_kinds: crate::protocols::machine_kinds(),
            directory: directory.clone(),
            metadata: metadata.clone(),
            transport,
            alarms: alarms.clone(),
            counts: connection_counts.clone(),
            certificates: certificates.all_credentials(),
            logins: Arc::clone(&certificates.logins),
            io,
        };
        let broker = Broker::new(config, parts);
        let migrations =
            Migrations::new(config, broker.clone(), directory.clone(), metadata.clone());
        let migrations = Arc::new(migrations);
        let mut handlers = Handlers::new(broker.authority.clone(), audit_trail(&broker));
        warren_operations::register(&mut handlers, &broker);
        warren_migration::register(&mut handlers, &migrations);
        broker.install_handlers(handlers);
        let maintenance = StoreMaintenance {
            data_dir: config.node.data_dir.clone(),
            node,
            store: data.store.clone(),
            disk_space: disk_space.clone(),
            view,
            directory: directory.clone(),
            broker: broker.clone(),
        };
        actix::spawn(maintenance.run(ready_rx.clone()));

        // Open the cluster port to peers and operators.
        let inbox = NodeInbox {
            directory: directory.clone(),
            metadata: Arc::new(replicas.recipient::<PeerEvent>()),
            sweep,
            admin_handler: Arc::new(broker.clone()),
            alarms: alarms.clone(),
            snapshot_stager: SnapshotStager::new(
                data.store,
                log_writer.clone(),
                disk_space,
                data.incarnation,
            ),
            disk_watch,
        };
        let peer_links = peer_links.open(Arc::new(inbox), Arc::new(broker.clone()));
        tracing::info!(
            node = name,
            incarnation = data.incarnation,
            cluster = %config.cluster.listen,
            "waiting to join the cluster"
        );

        Ok(Self {
            peer_links,
            log_writer,
            _threads: threads.arbiters,
            ready_rx,
            worker_threads: threads.workers,
            directory,
            metadata,
            alarms,
            connection_counts,
            broker,
            migrations,
            configured_members,
            bootstraps_alone,
            draining_rx,
            cut_off_rx,
            clock_file,
        })
    }

    /// Waits until the cluster's metadata have marked this process as alive, or the node stops.
    async fn await_membership(&self) -> JoinOutcome {
        let mut ready = self.ready_rx.clone();
        match ready.wait_for(|is_ready| *is_ready).await {
            Ok(_) => JoinOutcome::Member,
            Err(_closed) => JoinOutcome::NodeStopped,
        }
    }

    /// Leaves the cluster. Returns the [`Stage`] in which the process restarts, if it does.
    pub(super) async fn leave(
        &self,
        config: &Config,
        certificates: &Certificates,
    ) -> Option<Stage> {
        let membership = tokio::time::timeout(LEAVE_CONNECT_TIMEOUT, self.await_membership()).await;
        let result = match membership {
            Ok(JoinOutcome::Member) => {
                let catalog = self.metadata.view().catalog();
                joining::leave_cluster(config, certificates.cluster_tls.as_ref(), &catalog).await
            }
            Ok(JoinOutcome::NodeStopped) => return None,
            Err(_elapsed) => Err(anyhow::anyhow!(
                "the node cannot leave its cluster while the others are down: start them, or use \
                 force_reset"
            )),
        };
        Some(Stage::Stopped {
            failed: result.err().map(|error| format!("{error:#}")),
        })
    }

    /// Waits until the node is a member of its cluster, then imports the configured definitions and
    /// declares the event exchange.
    pub(super) async fn join_and_import_definitions(
        &self,
        config: &Config,
    ) -> anyhow::Result<JoinOutcome> {
        if self.await_membership().await == JoinOutcome::NodeStopped {
            return Ok(JoinOutcome::NodeStopped);
        }

        let data_dir = &config.node.data_dir;
        if self.bootstraps_alone {
            initial::remember(data_dir, &self.broker.catalog())?;
        }

        if let Some(path) = &config.definitions.path {
            self.await_target_cluster_size(config.cluster.target_size)
                .await;
            let was_unused = self.broker.nodes().len() == 1
                && initial::are_unchanged(data_dir, &self.broker.catalog());
            let default_account = DefaultAccount {
                user: config.users.default_user.clone(),
                vhost: config.users.default_vhost.clone(),
            };
            warren_operations::definitions::import_file(
                &self.broker,
                path,
                &default_account,
                config.definitions.skip_if_unchanged,
            )
            .await?;
            if was_unused && !has_operator_changed_anything(&self.broker) {
                initial::remember(data_dir, &self.broker.catalog())?;
            }
        } else {
            self.report_rejected_default_password(config);
        }

        let has_configured_vhost = !config.events.vhost.is_empty();
        publisher::declare_event_exchange(&self.broker, has_configured_vhost).await;
        if config.events.enabled
            && self.metadata.view().catalog().format_version()
                < warren_proto::version::EVENT_EXCHANGE
        {
            tracing::warn!(
                "the event exchange is created after `warrenctl enable_feature_flag all`"
            );
        }
        Ok(JoinOutcome::Member)
    }

    /// Logs an error if the default user has no password because the configured one breaks the
    /// password rules.
    fn report_rejected_default_password(&self, config: &Config) {
        let users = &config.users;
        let Err(reason) = users.password_rules.check(users.default_pass.reveal()) else {
            return;
        };
        let default_user = self.metadata.view().user(&users.default_user);
        if default_user.is_some_and(|user| user.password.is_none()) {
            tracing::error!(
                "the default user cannot log in until `warrenctl change_password` is run: {reason}"
            );
        }
    }

    /// Before the first import of definitions, waits until the cluster has `target_size` nodes, so
    /// that the queues get all their replicas. Gives up after [`TARGET_SIZE_TIMEOUT`].
    async fn await_target_cluster_size(&self, target_size: usize) {
        let must_wait = || {
            let catalog = self.metadata.view().catalog();
            // Before the first import, no user has a password.
            catalog.nodes().count() < target_size
                && catalog.users().all(|user| user.password.is_none())
        };
        if must_wait() {
            tracing::warn!(
                target_size,
                "waiting for more nodes before the definitions are imported"
            );
        }
        let deadline = tokio::time::Instant::now() + TARGET_SIZE_TIMEOUT;
        while must_wait() && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(TARGET_SIZE_POLL_INTERVAL).await;
        }
    }

    /// Saves what the node knows about its clock, and shuts down the connections to other nodes and
    /// the log writer.
    pub(super) async fn stop(self) -> anyhow::Result<()> {
        let Self {
            peer_links,
            log_writer,
            clock_file,
            ..
        } = self;
        clock_file.rewrite_if_changed().await;
        // Shut down the peer links first: anything that arrives after the log writer has stopped
        // would be lost.
        tokio::task::spawn_blocking(move || {
            peer_links.shutdown();
            log_writer.stop();
        })
        .await?;
        Ok(())
    }
}

/// Builds the identity that this node presents to its peers. It includes the node's advertised
/// address, unless that is a wildcard.
fn transport_identity(config: &Config, data: &OpenDataDir) -> transport::NodeIdentity {
    let mut identity =
        crate::cluster_port::node_identity(config, data.incarnation, data.data_dir_id);
    let address = config.cluster.advertised_address(&config.node.name);
    if !address.is_unspecified() {
        identity.address = address.to_string();
    }
    identity
}

fn transport_options(config: &Config, certificates: &Certificates) -> transport::Options {
    transport::Options {
        unreachable_after_ms: config.cluster.silence_ms,
        tls: certificates.cluster_tls.clone(),
        send_queue_bytes_max: peer_link_queue_bytes(config),
        find_shared_parts,
        worker_count: worker_count(config),
        ..transport::Options::default()
    }
}

/// The number of worker threads. The configured value 0 means one for each processor, as far as a
/// node can use them.
pub(super) fn worker_count(config: &Config) -> usize {
    /// A node's log writer is saturated by about eight workers. Twice as many leave room for TLS and
    /// for costly routing. More would only take memory, as in a pod that sees all cores of its host.
    const DEFAULT_WORKERS_MAX: usize = 16;

    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    match config.runtime.workers {
        0 => processors.min(DEFAULT_WORKERS_MAX),
        workers => workers,
    }
}

/// Creates the node's memory and disk alarms. Also starts the task that, when disk space is short,
/// asks Raft groups to remove the log entries which they only keep for lagging replicas.
fn start_alarms(
    config: &Config,
    node: NodeId,
    directory: &Arc<Directory>,
    disk_space: &Arc<DiskSpace>,
) -> Arc<Alarms> {
    let bounds = AlarmLimits {
        memory_watermark: config.limits.memory_high_watermark,
        disk_free_bytes_min: config.limits.disk_free_limit,
        data_dir: config.node.data_dir.clone(),
    };
    let alarms = Arc::new(Alarms::new(node, bounds));

    let directory = directory.clone();
    // The mailbox bound can be ignored: a group is not asked again before it has handled the
    // request.
    let remove_spare_entries = move |group| {
        directory.force_send_to_group(group, Inbound::Group(Event::RemoveSpareEntries))
    };
    actix::spawn(report_disk_space_forever(
        alarms.clone(),
        disk_space.clone(),
        remove_spare_entries,
    ));
    alarms
}

/// Builds what this process registers in the cluster's metadata when it starts: its incarnation,
/// name, zone and addresses.
fn node_announcement(config: &Config, process: NodeIncarnation) -> NodeAnnouncement {
    let name = &config.node.name;
    let listeners = config.listeners();
    NodeAnnouncement {
        process,
        name: name.clone(),
        address: config.cluster.advertised_address(name).to_string(),
        zone: config.node.zone.clone(),
        advertised_addresses: listeners
            .iter()
            .filter_map(Listener::advertisement)
            .collect(),
    }
}

/// Periodically passes the log writer's timings to the [`DiskWatch`], and warns of a write that
/// does not end. The writer itself could only warn after the write.
async fn watch_disk(watch: Arc<DiskWatch>, writer: Arc<Writer>) {
    let mut was_stuck = false;
    loop {
        tokio::time::sleep(Duration::from_millis(disk_health::TICK_INTERVAL_MS)).await;
        let sample = writer.take_latency_sample();
        watch.tick(sample);

        let is_stuck = sample.running_write_age_ms >= Some(STUCK_WRITE_THRESHOLD_MS);
        if is_stuck && !was_stuck {
            tracing::warn!(
                ms = sample.running_write_age_ms,
                "the disk is slow: a write to the log has not ended"
            );
        }
        was_stuck = is_stuck;
    }
}

/// Periodically asks the reachable nodes for their time. [`NodeInbox`] compares the answers with
/// this node's clock.
async fn query_clocks(directory: Arc<Directory>, transport: Arc<dyn Transport>) {
    loop {
        tokio::time::sleep(Duration::from_millis(clock::QUERY_INTERVAL_MS)).await;
        for (peer, state) in transport.peer_states() {
            if state.is_up() {
                let asked_ms = clock::node_time_ms();
                directory.send_node_message(peer, Kind::ClockQuery(ClockQuery { asked_ms }));
            }
        }
    }
}

/// The metadata with which a new cluster begins. If definitions will be imported, the default user
/// cannot log in, and the import replaces it.
fn initial_metadata(config: &Config) -> Bootstrap {
    let users = &config.users;
    let imports_definitions = config.definitions.path.is_some();
    let mut defaults = warren_operations::Rules::of(config).defaults(&users.default_vhost);
    let mut default_user = AddUser {
        name: users.default_user.as_str().into(),
        password: None,
        tags: Vec::new(),
    };

    if imports_definitions {
        // The import adds these users, unless it deletes the vhost.
        defaults.users.clear();
    } else {
        default_user.tags = users.default_tags.clone();
        let password = users.default_pass.reveal();
        if users.password_rules.check(password).is_ok() {
            let salt = rand::random();
            let hash = PasswordHash::new(users.password_hashing, salt, password.as_bytes());
            default_user.password = Some(hash);
        }
    }

    Bootstrap {
        version: crate::cluster_port::supported_versions().newest_supported(),
        defaults,
        cluster_id: format!("{:032x}", rand::random::<u128>()),
        token_key: format!("{:032x}", rand::random::<u128>()),
        vhost: users.default_vhost.as_str().into(),
        permissions: Some(users.default_permissions()),
        user: default_user,
    }
}

/// The settings with which queue leaders move to their clients' node; `None` if the operator wants
/// leaders spread evenly or not moved at all.
fn leader_affinity(config: &Config) -> Option<LeaderAffinity> {
    let is_client_local = config.cluster.queue_leader_locator == LeaderLocator::ClientLocal;
    if is_client_local && config.cluster.reconciler().is_enabled {
        Some(LeaderAffinity::default())
    } else {
        None
    }
}

/// The size limit for the send queue of each connection to another node: a tenth of the memory
/// watermark, but no more than the default and no less than half of it.
fn peer_link_queue_bytes(config: &Config) -> usize {
    let default = transport::Options::default().send_queue_bytes_max;
    let tenth = config.limits.node_bytes_max() / 10;
    tenth.clamp(default / 2, default)
}

/// The memory budget for previews: the copies of their state machines to which leaders apply
/// commands before the commit. It is a quarter of the memory watermark, which a node at its default
/// watermark can still spare.
fn preview_machine_budget(config: &Config) -> NodeMemory {
    let quarter = config.limits.node_bytes_max() / 4;
    NodeMemory::for_budget(Budget::PreviewMachines, quarter)
}

/// The settings of the event exchange. Events that wait to be published may take 1/32 of the memory
/// watermark, up to [`EVENT_BACKLOG_BYTES_MAX`].
fn event_settings(config: &Config) -> events::Settings {
    let vhost = if config.events.vhost.is_empty() {
        &config.users.default_vhost
    } else {
        &config.events.vhost
    };
    let backlog_bytes_max = EVENT_BACKLOG_BYTES_MAX.min(config.limits.node_bytes_max() / 32);
    events::Settings {
        is_enabled: config.events.enabled,
        vhost: vhost.as_str().into(),
        backlog_bytes_max,
    }
}

/// Creates the pool that all transient queues share. They keep at most an eighth of the memory
/// watermark in memory, so that they page out long before an alarm.
fn transient_pool(config: &Config) -> TransientMessagePool {
    let eighth = config.limits.node_bytes_max() / 8;
    TransientMessagePool::new(
        config.node.data_dir.clone(),
        NodeMemory::for_budget(
            Budget::TransientQueues,
            eighth.min(TransientMessagePool::MEMORY_BUDGET_BYTES_MAX),
        ),
    )
}

/// Options of the Raft groups of queues. With the environment variable `WARREN_TEST_PANICS_ON`,
/// tests make queues and the metadata crash on log entries that contain its value.
fn queue_options(config: &Config) -> Options {
    let defaults = Options::default();
    // A lagging follower holds the appends in flight in memory. Each queue's appends are limited to
    // 1/32 of the memory watermark, and the caches of all queues shrink when they have that much
    // together.
    let share = config.limits.node_bytes_max() / 32;
    let appends = share as u64 / defaults.append_bytes_max;
    Options {
        appends_in_flight_max: appends.clamp(8, defaults.appends_in_flight_max as u64) as usize,
        cache_bytes_max: usize::try_from(config.limits.queue_cached_bytes_max)
            .unwrap_or(usize::MAX),
        cache_budget: Arc::new(SharedCacheBudget::with_limit(share)),
        injected_panic_pattern: test_only_env_var("WARREN_TEST_PANICS_ON").map(Into::into),
        ..defaults
    }
}
