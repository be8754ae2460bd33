//! What each node knows about itself: its status and its resource usage.

use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};
use warren_api::{Failure, Handlers, Query};
use warren_cluster::metrics::METRICS;
use warren_directory::clock;
use warren_directory::files::SocketLimits;
use warren_host::resources;
use warren_machines::metadata::GROUP_ID;
use warren_proto::{GroupId, NodeId};

use super::about::WARREN_VERSION;
use super::listeners::{ListenerRow, Suspension};
use super::memory::{self, MemoryPart};
use super::settings::SetTracing;
use crate::cluster::{replicas, sickness};
use crate::{Broker, peers};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add_query::<OwnFacts>(broker);
}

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
    pub listeners: Vec<ListenerRow>,
}

/// Asks a node for its status and its resource usage.
#[derive(Serialize, Deserialize)]
struct OwnFacts;

impl Query for OwnFacts {
    const NAME: &str = "node";
    type Row = NodeFacts;
    type Service = Broker;

    async fn answer(self, broker: &Broker) -> Vec<NodeFacts> {
        vec![own_facts(broker)]
    }
}

/// The status of each node that answers in time.
pub async fn node_facts(broker: &Broker) -> Vec<NodeFacts> {
    peers::ask_all(broker, &OwnFacts).await
}

/// The status of the node with this name; `None` if it does not answer in time.
pub(super) async fn facts_of(broker: &Broker, name: &str) -> Option<NodeFacts> {
    if name == broker.own_name() {
        return Some(own_facts(broker));
    }
    let answers = node_facts(broker).await;
    answers.into_iter().find(|facts| facts.name == name)
}

/// This node's status.
pub fn own_facts(broker: &Broker) -> NodeFacts {
    let own = broker.own_id();
    let (usage, disk_free_min) = broker.alarms.usage_and_disk_limit();
    let memory = usage
        .memory_used_bytes
        .or_else(resources::resident_bytes)
        .unwrap_or(0);
    let alarms = broker.alarms.nodes_with_alarms();
    let active = alarms.iter().find(|(node, _)| *node == own);
    let active = active.map(|(_, active)| *active).unwrap_or_default();
    let threads = resources::read_thread_counts();
    let (descriptors, descriptors_max) = resources::descriptor_count_and_limit();

    NodeFacts {
        name: broker.info.name.clone(),
        version: WARREN_VERSION.to_owned(),
        pid: u64::from(std::process::id()),
        uptime_ms: u64::try_from(broker.info.started.elapsed().as_millis()).unwrap_or(u64::MAX),
        has_started: broker.started.load(Ordering::Acquire),
        is_draining: broker.catalog().node(own).is_some_and(|node| node.draining),
        processors: processor_count(),
        run_queue: threads.run_queue_len,
        threads: threads.process_thread_count,
        threads_max: threads.system_threads_max,
        memory,
        memory_parts: memory::parts_of(memory),
        memory_max: usage.memory_limit_bytes.unwrap_or(0),
        memory_alarm: active.memory,
        disk_free: usage.disk_free_bytes.unwrap_or(0),
        disk_free_min,
        disk_alarm: active.disk,
        disk_sickness: sickness::describe_sickness(broker, own),
        sync_us: METRICS.log_sync_latency.moving_average().as_micros() as u64,
        commit_us: METRICS.commit_latency.moving_average().as_micros() as u64,
        // The count includes the descriptor that lists the others.
        descriptors: descriptors + 1,
        descriptors_max,
        connections: broker.registry.service_socket_count() as u64,
        connections_max: broker.info.environment.rabbit.connection_max,
        all_connections: broker.registry.len() as u64,
        all_connections_max: SocketLimits::of_process().clients as u64,
        channels: broker.counts.channel_count(),
        data_dir: broker.info.data_dir.clone(),
        listeners: broker.listeners.rows(),
    }
}

/// The number of processors that this process may use.
pub(super) fn processor_count() -> u64 {
    std::thread::available_parallelism().map_or(1, usize::from) as u64
}

/// The id of the member that has exactly this name.
pub(crate) fn member_id(broker: &Broker, name: &str) -> Result<NodeId, Failure> {
    let member = broker.nodes().into_iter().find(|(_, known)| known == name);
    member.map(|(id, _)| id).ok_or_else(Failure::not_found)
}

/// How many nodes a cluster has, and how many it is meant to have.
pub(super) struct ClusterSize {
    /// The nodes that have joined and started at least once. Those that are down count too, or no
    /// node could pass its startup probe while another is down.
    pub(super) joined: usize,
    pub(super) target: usize,
}

pub(super) fn cluster_size(broker: &Broker) -> ClusterSize {
    let catalog = broker.catalog();
    let started = catalog
        .nodes()
        .filter(|(_, node)| node.process.incarnation > 0);
    ClusterSize {
        joined: started.count(),
        target: broker.info.target_size.max(1),
    }
}

/// Whether every replica of the metadata and of the queues answers, and has its vote. A node whose
/// disk is sick may answer, but cannot be relied on to store a vote.
pub async fn can_all_replicas_vote(broker: &Broker) -> bool {
    let is_sick_peer = |node| node != broker.own_id() && broker.directory.is_disk_sick(node);
    if broker.catalog().nodes().any(|(node, _)| is_sick_peer(node)) {
        return false;
    }

    let mut found = replicas::replicas_of_all_queues(broker).await;
    found.extend(replicas::replicas_of(broker, vec![GROUP_ID]).await);
    let voter_count = |group: GroupId| {
        let replicas = found.get(&group).into_iter().flatten();
        replicas.filter(|replica| replica.has_vote()).count()
    };

    let catalog = broker.catalog();
    voter_count(GROUP_ID) >= catalog.nodes().count()
        && catalog
            .all_queues()
            .all(|queue| voter_count(queue.group) >= queue.replicas().len())
}

/// Whether the metadata have stopped advancing on this node, or it has let its clients go.
pub(super) fn is_metadata_stalled(broker: &Broker) -> bool {
    broker.metadata.is_stalled(clock::node_time_ms())
        || broker.listeners.is_suspended(Suspension::CutOff)
}

/// Whether this node's clock is far from those of most others.
pub fn is_clock_skewed(broker: &Broker) -> bool {
    broker.directory.is_clock_skewed(broker.own_id())
}

/// Starts or stops tracing of a virtual host on every running node.
pub async fn trace(broker: &Broker, vhost: &str, on: bool) {
    let vhost = vhost.to_owned();
    peers::ask_all(broker, &SetTracing { vhost, on }).await;
}
