//! The status of a node and of its cluster, for the command line.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use futures_util::future::join;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use warren_api::{Access, Caller, Document, Effect, Failure, Handlers, Operation, Scope};
use warren_config::Config;
use warren_host::resources::{self, MemoryWatermark};
use warren_model::RABBITMQ_VERSION;

use super::about::{self, WARREN_VERSION};
use super::facts;
use super::listeners::ListenerRow;
use super::memory::{self, MemoryPart};
use crate::Broker;
use crate::cluster::flags::{self, FeatureFlag};
use crate::cluster::votes;

const PRODUCT_NAME: &str = "Warren";

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ShowStatus>(broker);
    handlers.add::<ShowClusterStatus>(broker);
}

/// Shows the status of the node that is called. It asks no other node.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ShowStatus {}

/// A node's status. Sizes are in bytes.
///
/// A stopped node sends only the fields of [`StoppedStatus`], so it neither runs nor boots.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NodeStatus {
    pub node: String,
    pub product_name: String,
    /// Warren's version.
    pub product_version: String,
    /// The version of RabbitMQ that the node is compatible with.
    pub rabbitmq_version: String,
    pub pid: u32,
    pub os: String,
    /// In seconds.
    pub uptime: u64,
    /// Whether the node has begun to accept clients.
    pub is_running: bool,
    pub is_booting: bool,
    pub is_under_maintenance: bool,
    /// Always `none`.
    pub erlang_version: String,
    /// How many seconds another node may be silent before it counts as down.
    pub net_ticktime: u64,
    /// Always empty.
    pub tags: Vec<String>,
    /// Null until the node's metadata list it as a member.
    pub zone: Option<String>,
    /// How many more nodes must join for the cluster to reach its target size.
    pub missing_nodes: usize,
    /// The node's threads. In RabbitMQ these are Erlang processes.
    pub processes: ThreadUsage,
    /// The threads that wait for a processor.
    pub run_queue: u64,
    pub active_plugins: Vec<String>,
    /// Always empty.
    pub enabled_plugin_file: String,
    pub data_directory: String,
    pub log_files: Vec<String>,
    /// A sentence for each alarm on any node.
    pub alarms: Vec<String>,
    pub listeners: Vec<ListenerRow>,
    pub memory: StatusMemory,
    /// The resident memory.
    pub memory_used: u64,
    pub memory_parts: Vec<MemoryPart>,
    pub vm_memory_high_watermark_setting: WatermarkSetting,
    pub vm_memory_calculation_strategy: String,
    pub vm_memory_high_watermark_limit: u64,
    pub disk_free: u64,
    pub disk_free_limit: u64,
    pub totals: StatusTotals,
}

impl Document for NodeStatus {}

/// The fields of [`NodeStatus`] that a stopped node knows.
#[derive(Serialize)]
pub struct StoppedStatus {
    node: String,
    rabbitmq_version: &'static str,
    pid: u32,
    data_directory: String,
}

impl StoppedStatus {
    pub fn of(config: &Config) -> Self {
        Self {
            node: config.node.name.clone(),
            rabbitmq_version: RABBITMQ_VERSION,
            pid: std::process::id(),
            data_directory: config.node.data_dir.display().to_string(),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ThreadUsage {
    pub used: u64,
    /// The limit of the whole machine.
    pub limit: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct StatusMemory {
    pub total: StatusMemoryTotal,
    pub strategy: String,
}

/// RabbitMQ measures memory in three ways. Here all three are the resident memory.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct StatusMemoryTotal {
    pub erlang: u64,
    pub rss: u64,
    pub allocated: u64,
}

/// The memory use above which a node blocks publishers.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum WatermarkSetting {
    /// A fraction of the machine's memory.
    Relative(f64),
    /// A number of bytes.
    Absolute(u64),
}

impl Default for WatermarkSetting {
    fn default() -> Self {
        Self::Relative(0.0)
    }
}

impl From<MemoryWatermark> for WatermarkSetting {
    fn from(watermark: MemoryWatermark) -> Self {
        match watermark {
            MemoryWatermark::Part(thousandths) => Self::Relative(f64::from(thousandths) / 1_000.0),
            MemoryWatermark::Bytes(bytes) => Self::Absolute(bytes),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct StatusTotals {
    /// The connections of this node.
    pub connection_count: usize,
    /// The queues of the whole cluster.
    pub queue_count: usize,
    pub virtual_host_count: usize,
}

impl Operation for ShowStatus {
    const NAME: &str = "status";
    const ACCESS: Access = Access::ClusterSecret;
    const WAITS_FOR_METADATA: bool = false;
    type Reply = NodeStatus;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<NodeStatus, Failure> {
        Ok(node_status(broker))
    }
}

fn node_status(broker: &Broker) -> NodeStatus {
    let catalog = broker.catalog();
    let member = catalog.node(broker.own_id());
    let (usage, disk_free_limit) = broker.alarms.usage_and_disk_limit();
    let memory_used = usage
        .memory_used_bytes
        .or_else(resources::resident_bytes)
        .unwrap_or(0);
    let threads = resources::read_thread_counts();
    let has_started = broker.started.load(Ordering::Acquire);
    let size = facts::cluster_size(broker);
    let queue_counts = catalog
        .vhosts()
        .map(|vhost| catalog.queue_count(&vhost.name));

    NodeStatus {
        node: broker.own_name().to_owned(),
        product_name: PRODUCT_NAME.to_owned(),
        product_version: WARREN_VERSION.to_owned(),
        rabbitmq_version: RABBITMQ_VERSION.to_owned(),
        pid: std::process::id(),
        os: resources::os_name(),
        uptime: broker.info.started.elapsed().as_secs(),
        is_running: has_started,
        is_booting: !has_started,
        is_under_maintenance: member.is_some_and(|node| node.draining),
        erlang_version: "none".to_owned(),
        net_ticktime: broker.info.silence_s,
        tags: Vec::new(),
        zone: member.map(|node| node.zone.clone()),
        missing_nodes: size.target.saturating_sub(size.joined),
        processes: ThreadUsage {
            used: threads.process_thread_count,
            limit: threads.system_threads_max,
        },
        run_queue: threads.run_queue_len,
        active_plugins: about::plugin_names(),
        enabled_plugin_file: String::new(),
        data_directory: broker.info.data_dir.clone(),
        log_files: vec![about::LOG_FILE.to_owned()],
        alarms: alarm_lines(broker),
        listeners: broker.listeners.rows(),
        memory: StatusMemory {
            total: StatusMemoryTotal {
                erlang: memory_used,
                rss: memory_used,
                allocated: memory_used,
            },
            strategy: memory::STRATEGY.to_owned(),
        },
        memory_used,
        memory_parts: memory::parts_of(memory_used),
        vm_memory_high_watermark_setting: broker.alarms.memory_watermark().into(),
        vm_memory_calculation_strategy: memory::STRATEGY.to_owned(),
        vm_memory_high_watermark_limit: usage.memory_limit_bytes.unwrap_or(0),
        disk_free: usage.disk_free_bytes.unwrap_or(0),
        disk_free_limit,
        totals: StatusTotals {
            connection_count: broker.registry.len(),
            queue_count: queue_counts.sum(),
            virtual_host_count: catalog.vhosts().count(),
        },
    }
}

/// Shows the cluster's nodes, and which of them run.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ShowClusterStatus {}

/// The cluster as one node sees it. The keys of all maps are the names of nodes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ClusterStatus {
    /// The node that answers.
    pub node: String,
    pub cluster_name: String,
    /// All members, because every node keeps its data on disk.
    pub disk_nodes: Vec<String>,
    pub running_nodes: Vec<String>,
    /// Why the metadata have no majority, and how to go on. Null if they have one.
    pub quorum_loss: Option<String>,
    /// A sentence for each alarm on any node.
    pub alarms: Vec<String>,
    /// The global parameter `cluster_tags`. As in rabbitmqctl, an empty list if there are no tags.
    pub cluster_tags: Value,
    /// The nodes that the answering node does not hear, if there are any.
    pub partitions: BTreeMap<String, Vec<String>>,
    pub maintenance_status: BTreeMap<String, MaintenanceStatus>,
    /// Only those of the answering node.
    pub listeners: BTreeMap<String, Vec<ListenerRow>>,
    /// Those of the nodes that answer in time.
    pub versions: BTreeMap<String, NodeVersions>,
    /// Only those of the answering node.
    pub cpu_cores: BTreeMap<String, u64>,
    pub feature_flags: Vec<FeatureFlag>,
}

impl Document for ClusterStatus {}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum MaintenanceStatus {
    #[serde(rename = "marked for maintenance")]
    Draining,
    #[serde(rename = "not under maintenance")]
    Serving,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NodeVersions {
    pub product_name: String,
    /// Warren's version.
    pub product_version: String,
    /// Always `RabbitMQ`: scripts look for this name.
    pub rabbitmq_name: String,
    /// The version of RabbitMQ that the node is compatible with.
    pub rabbitmq_version: String,
}

impl Operation for ShowClusterStatus {
    const NAME: &str = "cluster_status";
    const ACCESS: Access = Access::ClusterSecret;
    const WAITS_FOR_METADATA: bool = false;
    type Reply = ClusterStatus;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<ClusterStatus, Failure> {
        Ok(cluster_status(broker).await)
    }
}

async fn cluster_status(broker: &Broker) -> ClusterStatus {
    let (quorum_loss, answers) = join(
        votes::metadata_quorum_loss(broker),
        facts::node_facts(broker),
    )
    .await;
    let mut versions = BTreeMap::new();
    for facts in answers {
        let of_node = NodeVersions {
            product_name: PRODUCT_NAME.to_owned(),
            product_version: facts.version,
            rabbitmq_name: "RabbitMQ".to_owned(),
            rabbitmq_version: RABBITMQ_VERSION.to_owned(),
        };
        versions.insert(facts.name, of_node);
    }

    let own_name = broker.own_name();
    let running_nodes = broker.running();
    let mut members: Vec<String> = broker.nodes().into_values().collect();
    members.sort();
    let mut unreachable = members.clone();
    unreachable.retain(|name| !running_nodes.contains(name));
    let mut partitions = BTreeMap::new();
    if !unreachable.is_empty() {
        partitions.insert(own_name.to_owned(), unreachable);
    }

    let mut maintenance_status = BTreeMap::new();
    for (_, node) in broker.catalog().nodes() {
        let status = if node.draining {
            MaintenanceStatus::Draining
        } else {
            MaintenanceStatus::Serving
        };
        maintenance_status.insert(node.name.clone(), status);
    }

    let tags = about::cluster_tags(broker);
    let cluster_tags = if tags.is_empty() {
        Value::Array(Vec::new())
    } else {
        Value::Object(tags)
    };

    ClusterStatus {
        node: own_name.to_owned(),
        cluster_name: about::cluster_name(broker),
        disk_nodes: members,
        running_nodes,
        quorum_loss,
        alarms: alarm_lines(broker),
        cluster_tags,
        partitions,
        maintenance_status,
        listeners: BTreeMap::from([(own_name.to_owned(), broker.listeners.rows())]),
        versions,
        cpu_cores: BTreeMap::from([(own_name.to_owned(), facts::processor_count())]),
        feature_flags: flags::feature_flags(broker),
    }
}

/// A sentence for each alarm on any node.
fn alarm_lines(broker: &Broker) -> Vec<String> {
    let mut lines = Vec::new();
    for (node, active) in broker.alarms.nodes_with_alarms() {
        let name = broker.name_of(node);
        if active.memory {
            lines.push(format!("Memory alarm on node {name}"));
        }
        if active.disk {
            lines.push(format!("Free disk space alarm on node {name}"));
        }
    }
    lines
}
