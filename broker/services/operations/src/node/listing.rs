//! The cluster's nodes, as the HTTP API shows them.

use futures_util::future::join;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Document, Effect, Failure, Handlers, Operation, Row, Scope};
use warren_config::plugins::BUILT_IN;
use warren_directory::statistics::{Churn, Host, Reading, RowKind, SampleRanges, StatisticsTotals};
use warren_model::RABBITMQ_VERSION;

use super::about::{self, Capability};
use super::facts::{self, NodeFacts};
use super::listeners::{WebContext, web_contexts};
use super::memory::{self, MemoryInBytes};
use crate::Broker;
use crate::statistics::{self, SampleParameters, ShownReading};

/// The applications that every node lists besides the built-in plugins, with their descriptions.
const APPLICATIONS: [(&str, &str); 2] = [("rabbit", "RabbitMQ"), ("warren", "Warren")];
const AUTH_MECHANISMS: [&str; 4] = ["PLAIN", "AMQPLAIN", "EXTERNAL", "ANONYMOUS"];

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListNodes>(broker);
    handlers.add::<ShowNode>(broker);
}

/// Lists the cluster's nodes, with their resource usage.
#[derive(Deserialize, JsonSchema)]
pub struct ListNodes {
    #[serde(flatten)]
    pub samples: SampleParameters,
}

impl Operation for ListNodes {
    const NAME: &str = "list_nodes";
    const ACCESS: Access = Access::Monitoring;
    type Reply = Vec<NodeRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Vec<NodeRow>, Failure> {
        let members = ask_members(broker, self.samples.ranges()?).await;
        Ok(members.into_iter().map(NodeRow::of).collect())
    }
}

/// Shows one node, with its resource usage.
#[derive(Deserialize, JsonSchema)]
pub struct ShowNode {
    pub node: String,
    /// Also show what the node uses memory for.
    #[serde(default)]
    pub memory: bool,
    #[serde(flatten)]
    pub samples: SampleParameters,
}

impl Operation for ShowNode {
    const NAME: &str = "show_node";
    const ACCESS: Access = Access::Monitoring;
    type Reply = Option<NodeRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Option<NodeRow>, Failure> {
        let members = ask_members(broker, self.samples.ranges()?).await;
        let Some(member) = members.into_iter().find(|member| member.name == self.node) else {
            return Ok(None);
        };

        let memory = self
            .memory
            .then(|| MemoryInBytes::of(member.facts.as_ref()));
        Ok(Some(NodeRow {
            memory,
            ..NodeRow::of(member)
        }))
    }
}

/// A node. One that does not answer has only `name`, `type`, `running` and `being_drained`.
#[derive(Serialize, JsonSchema)]
pub struct NodeRow {
    pub name: String,
    /// Always `disc`.
    #[serde(rename = "type")]
    pub kind: &'static str,
    /// Whether the node has answered in time.
    pub running: bool,
    pub being_drained: bool,
    #[serde(flatten)]
    pub details: Option<RunningNode>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<MemoryInBytes>,
}

impl Document for NodeRow {}

impl Row for NodeRow {
    fn name(&self) -> &str {
        &self.name
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }
}

impl NodeRow {
    fn of(member: Member) -> Self {
        Self {
            name: member.name,
            kind: "disc",
            running: member.facts.is_some(),
            being_drained: member.facts.as_ref().is_some_and(|facts| facts.is_draining),
            details: member
                .facts
                .map(|facts| RunningNode::of(facts, member.totals)),
            memory: None,
        }
    }
}

/// What a node that answers tells about itself. Sizes are in bytes.
#[derive(Serialize, JsonSchema)]
pub struct RunningNode {
    pub os_pid: String,
    /// In milliseconds.
    pub uptime: u64,
    pub rates_mode: &'static str,
    pub processors: u64,
    /// The threads that wait for a processor.
    pub run_queue: u64,
    /// The resident memory above which the node blocks publishers.
    pub mem_limit: u64,
    pub mem_alarm: bool,
    pub mem_calculation_strategy: &'static str,
    /// The free disk space below which the node blocks publishers.
    pub disk_free_limit: u64,
    pub disk_free_alarm: bool,
    /// What is wrong with the disk, if it hangs or is far slower than those of a majority.
    pub disk_sickness: Option<String>,
    /// The moving average of the time of a synced write to the log.
    pub log_sync_ms: f64,
    /// The moving average of the time that the node's leaders wait for a majority.
    pub commit_ms: f64,
    /// The maximum number of file descriptors.
    pub fd_total: u64,
    /// The maximum number of connections of all protocols.
    pub sockets_total: u64,
    /// The maximum number of threads on the machine.
    pub proc_total: u64,
    /// Always empty.
    pub partitions: Vec<String>,
    /// Always empty.
    pub cluster_links: Vec<String>,
    /// Always 60.
    pub net_ticktime: u64,
    pub enabled_plugins: Vec<String>,
    pub applications: Vec<NodeApplication>,
    pub exchange_types: Vec<Capability>,
    pub auth_mechanisms: Vec<Capability>,
    pub contexts: Vec<WebContext>,
    pub log_files: Vec<&'static str>,
    /// The data directory.
    pub db_dir: String,
    /// Always empty.
    pub config_files: Vec<String>,
    /// The version of RabbitMQ that the node is compatible with.
    pub rabbitmq_version: &'static str,
    pub erlang_version: &'static str,
    pub erlang_full_version: &'static str,
    pub crypto_lib_version: &'static str,
    /// RabbitMQ does not have this field.
    pub warren_version: String,
    /// The connections on the AMQP ports. RabbitMQ does not have this field.
    pub amqp_connections: u64,
    /// The limit of `amqp_connections`. RabbitMQ does not have this field.
    pub amqp_connections_max: u64,
    #[serde(flatten)]
    pub usage: ShownReading<'static, Host>,
    #[serde(flatten)]
    pub churn: ShownReading<'static, Churn>,
}

impl RunningNode {
    fn of(facts: NodeFacts, totals: StatisticsTotals) -> Self {
        // The facts are newer than the latest sample.
        let usage = Reading {
            now: Host {
                mem_used: facts.memory,
                disk_free: facts.disk_free,
                fd_used: facts.descriptors,
                sockets_used: facts.all_connections,
                proc_used: facts.threads,
            },
            ..totals.host
        };

        let mut applications = Vec::new();
        for (name, description) in APPLICATIONS.into_iter().chain(BUILT_IN) {
            applications.push(NodeApplication {
                name,
                description,
                version: RABBITMQ_VERSION,
            });
        }

        Self {
            os_pid: facts.pid.to_string(),
            uptime: facts.uptime_ms,
            rates_mode: about::RATES_MODE,
            processors: facts.processors,
            run_queue: facts.run_queue,
            mem_limit: facts.memory_max,
            mem_alarm: facts.memory_alarm,
            mem_calculation_strategy: memory::STRATEGY,
            disk_free_limit: facts.disk_free_min,
            disk_free_alarm: facts.disk_alarm,
            disk_sickness: facts.disk_sickness,
            log_sync_ms: facts.sync_us as f64 / 1_000.0,
            commit_ms: facts.commit_us as f64 / 1_000.0,
            fd_total: facts.descriptors_max,
            sockets_total: facts.all_connections_max,
            proc_total: facts.threads_max,
            partitions: Vec::new(),
            cluster_links: Vec::new(),
            net_ticktime: 60,
            enabled_plugins: about::plugin_names(),
            applications,
            exchange_types: about::exchange_types(),
            auth_mechanisms: AUTH_MECHANISMS.map(Capability::named).into(),
            contexts: web_contexts(&facts.listeners),
            log_files: vec![about::LOG_FILE],
            db_dir: facts.data_dir,
            config_files: Vec::new(),
            rabbitmq_version: RABBITMQ_VERSION,
            erlang_version: about::ERLANG_VERSION,
            erlang_full_version: about::ERLANG_FULL_VERSION,
            crypto_lib_version: about::CRYPTO_LIBRARY,
            warren_version: facts.version,
            amqp_connections: facts.connections,
            amqp_connections_max: facts.connections_max,
            usage: usage.into(),
            churn: totals.churn.into(),
        }
    }
}

/// A built-in feature, shown as one of RabbitMQ's Erlang applications.
#[derive(Serialize, JsonSchema)]
pub struct NodeApplication {
    pub name: &'static str,
    pub description: &'static str,
    pub version: &'static str,
}

/// A member of the cluster, with what it has answered.
struct Member {
    name: String,
    /// `None` if the node has not answered in time.
    facts: Option<NodeFacts>,
    totals: StatisticsTotals,
}

/// Asks all members for their status and their statistics. The result is sorted by name.
async fn ask_members(broker: &Broker, ranges: SampleRanges) -> Vec<Member> {
    let asking_totals = statistics::statistics::<StatisticsTotals>(broker, RowKind::Node, ranges);
    let (all_facts, all_totals) = join(facts::node_facts(broker), asking_totals).await;

    let mut members = Vec::new();
    for (id, name) in broker.nodes() {
        let facts = all_facts.iter().find(|facts| facts.name == name);
        let totals = all_totals.iter().find(|(node, _)| *node == id);
        members.push(Member {
            name,
            facts: facts.cloned(),
            totals: totals.map(|(_, totals)| totals.clone()).unwrap_or_default(),
        });
    }
    members.sort_by(|one, other| one.name.cmp(&other.name));
    members
}
