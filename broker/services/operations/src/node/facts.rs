//! Queries for the HTTP API beyond the requests of [`protocol`](warren_api). They return the
//! same data as structs instead of text.

use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};
use warren_api::{Listener, MemoryPart};
use warren_cluster::metrics::METRICS;
use warren_directory::budget::Budget;
use warren_directory::files::SocketLimits;
use warren_host::resources;
use warren_machines::metadata::GROUP_ID;

use crate::Broker;
use crate::cluster::listings;
use crate::cluster::sickness;
use crate::local;
use crate::local::{Question, Replica};
use crate::node::listeners::Suspension;

/// A node's status and resource usage. Sizes are in bytes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeFacts {
    pub name: String,
    /// Warren's version.
    pub version: String,
    pub pid: u64,
    pub uptime_ms: u64,
    /// Whether the node has begun to accept clients.
    pub has_started: bool,
    pub is_draining: bool,
    pub processors: u64,
    pub run_queue: u64,
    pub threads: u64,
    pub threads_max: u64,
    pub memory: u64,
    pub memory_parts: Vec<MemoryPart>,
    pub memory_max: u64,
    pub memory_alarm: bool,
    pub disk_free: u64,
    pub disk_free_min: u64,
    pub disk_alarm: bool,
    /// What is wrong with the disk, as a sentence, if it hangs or is far slower than those of a
    /// majority.
    pub disk_sickness: Option<String>,
    /// The moving average of the time of a synced write to the log.
    pub sync_us: u64,
    /// The moving average of the time that this node's leaders wait for a majority.
    pub commit_us: u64,
    pub descriptors: u64,
    pub descriptors_max: u64,
    /// The connections on the ports of AMQP, and their limit.
    pub connections: u64,
    pub connections_max: u64,
    /// The connections of all protocols, and the limit that the file descriptors set.
    pub all_connections: u64,
    pub all_connections_max: u64,
    pub channels: u64,
    pub data_dir: String,
    pub listeners: Vec<Listener>,
}

/// This node's status.
pub fn own_facts(broker: &Broker) -> NodeFacts {
    let own = broker.directory.node();
    let (usage, disk_free_min) = broker.alarms.usage_and_disk_limit();
    let nodes = broker.alarms.nodes_with_alarms();
    let active = nodes.iter().find(|(node, _)| *node == own);
    let active = active.map(|(_, active)| *active).unwrap_or_default();
    let (load, (descriptors, descriptors_max)) = (
        resources::read_thread_counts(),
        resources::descriptor_count_and_limit(),
    );
    let catalog = broker.view.catalog();
    let connections_max = &broker.info.environment["rabbit"]["connection_max"];
    let memory = usage
        .memory_used_bytes
        .or_else(resources::resident_bytes)
        .unwrap_or(0);
    NodeFacts {
        name: broker.info.name.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        pid: u64::from(std::process::id()),
        uptime_ms: u64::try_from(broker.info.started.elapsed().as_millis()).unwrap_or(u64::MAX),
        has_started: broker.started.load(Ordering::Acquire),
        is_draining: catalog.node(own).is_some_and(|node| node.draining),
        processors: std::thread::available_parallelism().map_or(1, usize::from) as u64,
        run_queue: load.run_queue_len,
        threads: load.process_thread_count,
        threads_max: load.system_threads_max,
        memory,
        memory_parts: memory_parts(memory),
        memory_max: usage.memory_limit_bytes.unwrap_or(0),
        memory_alarm: active.memory,
        disk_free: usage.disk_free_bytes.unwrap_or(0),
        disk_free_min,
        disk_alarm: active.disk,
        disk_sickness: sickness::describe_sickness(broker, own),
        sync_us: METRICS.log_sync_latency.moving_average().as_micros() as u64,
        commit_us: METRICS.commit_latency.moving_average().as_micros() as u64,
        // `fd_used` includes the descriptor that lists the others.
        descriptors: descriptors + 1,
        descriptors_max,
        connections: broker.registry.service_socket_count() as u64,
        connections_max: connections_max.as_u64().unwrap_or(0),
        all_connections: broker.registry.len() as u64,
        all_connections_max: SocketLimits::of_process().clients as u64,
        channels: broker.counts.channel_count(),
        data_dir: broker.info.data_dir.clone(),
        listeners: broker.listeners.rows(),
    }
}

/// Whether every replica of the metadata and of the queues answers, and has its vote.
pub async fn can_all_replicas_vote(broker: &Broker) -> bool {
    let mut found = listings::replicas_of(broker, Vec::new()).await;
    found.extend(listings::replicas_of(broker, vec![GROUP_ID]).await);
    let catalog = broker.catalog();
    let queues = catalog
        .all_queues()
        .map(|queue| (queue.group, queue.replicas().len()));
    queues
        .chain([(GROUP_ID, catalog.nodes().count())])
        .all(|(group, count)| {
            let replicas = found.get(&group).into_iter().flatten();
            replicas
                .filter(|replica| !replica.may_have_lost_log)
                .count()
                >= count
        })
}

/// Whether the metadata have stopped advancing on this node, or it has let its clients go.
pub fn is_metadata_stalled(broker: &Broker) -> bool {
    broker
        .metadata
        .is_stalled(warren_directory::clock::node_time_ms())
        || broker.listeners.is_suspended(Suspension::CutOff)
}

/// How many nodes have joined the cluster and started at least once, and how many it is meant
/// to have. Nodes that are down count, or none could pass its startup probe while another is
/// down.
pub fn size_and_target(broker: &Broker) -> (usize, usize) {
    let started = broker
        .catalog()
        .nodes()
        .filter(|(_, known)| known.process.incarnation > 0)
        .count();
    (started, broker.info.target_size.max(1))
}

/// Whether this node's clock is far from those of most others.
pub fn is_clock_skewed(broker: &Broker) -> bool {
    broker.directory.is_clock_skewed(broker.directory.node())
}

/// This node's replica of the metadata.
pub async fn own_metadata_replica(broker: &Broker) -> Option<Replica> {
    local::own_replicas(broker, &[GROUP_ID], false).await.pop()
}

/// The status of each node that answers in time.
pub async fn node_facts(broker: &Broker) -> Vec<NodeFacts> {
    broker.read_all(Question::Node).await
}

/// Starts or stops tracing of a virtual host on every running node.
pub async fn trace(broker: &Broker, vhost: &str, on: bool) {
    let vhost = vhost.to_owned();
    broker.rows_of_all(Question::Trace { vhost, on }).await;
}

/// Divides the resident memory into what is used of the node's budgets, and the rest.
pub(crate) fn memory_parts(resident: u64) -> Vec<MemoryPart> {
    let part = |name: &str, bytes, budget| MemoryPart {
        name: name.to_owned(),
        bytes,
        budget,
    };
    let budgets = [
        ("connection_readers", Budget::Input),
        ("connection_writers", Budget::Output),
        ("connection_channels", Budget::Channels),
        ("msg_index", Budget::PreviewMachines),
    ];
    let mut parts = Vec::from(
        budgets.map(|(name, budget)| part(name, budget.used_bytes(), Some(budget.limit_bytes()))),
    );
    let rest = resident.saturating_sub(parts.iter().map(|part| part.bytes).sum());
    parts.push(part("other_system", rest, None));
    parts
}
