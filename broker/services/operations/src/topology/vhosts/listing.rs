//! Lists virtual hosts.

use std::collections::BTreeMap;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize, Serializer};
use warren_api::{
    Access, Caller, Columns, Document, Effect, Failure, Handlers, Listing, Operation, Row,
    RowSource, Scope,
};
use warren_directory::statistics::{Messages, StatisticsTotals, Traffic};
use warren_machines::metadata::Vhost;

use crate::Broker;
use crate::statistics::{self, QueueTotals, SampleParameters, ShownReading};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListVhosts>(broker);
    handlers.add::<DescribeVhosts>(broker);
    handlers.add::<DescribeVhost>(broker);
}

/// Whether a node serves a virtual host. Every running node serves all of them.
#[derive(Clone, Copy, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum VhostState {
    Running,
    /// The node that answers cannot reach this one.
    NodeDown,
}

/// Repeats attributes of a virtual host, as RabbitMQ does.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
pub struct VhostMetadata {
    pub description: String,
    pub tags: Vec<String>,
    pub default_queue_type: String,
    /// Only there if it is true.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub protected_from_deletion: bool,
}

impl VhostMetadata {
    fn of(broker: &Broker, vhost: &Vhost) -> Self {
        let default_queue_type = if vhost.default_queue_type.is_empty() {
            broker.default_queue_type()
        } else {
            &vhost.default_queue_type
        };
        Self {
            description: vhost.description.clone(),
            tags: vhost.tags.clone(),
            default_queue_type: default_queue_type.to_owned(),
            protected_from_deletion: vhost.is_protected,
        }
    }
}

/// Lists the virtual hosts as rabbitmqctl does.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListVhosts {}

#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ListedVhost {
    pub name: String,
    pub description: String,
    pub tags: Vec<String>,
    /// The virtual host's own default, or else the node's.
    pub default_queue_type: String,
    pub protected_from_deletion: bool,
    /// Whether the node that answers traces the virtual host's messages.
    pub tracing: bool,
    /// The running nodes.
    pub cluster_state: Vec<(String, VhostState)>,
    pub metadata: VhostMetadata,
}

impl Row for ListedVhost {
    fn name(&self) -> &str {
        &self.name
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.name)
    }
}

impl Operation for ListVhosts {
    const NAME: &str = "list_vhosts";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<ListedVhost>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::VisibleVhosts
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let mut cluster_state = Vec::new();
        for node in broker.running() {
            cluster_state.push((node, VhostState::Running));
        }

        let mut rows = Vec::new();
        for vhost in broker.catalog().vhosts() {
            let metadata = VhostMetadata {
                // rabbitmqctl shows the protection only in its own column.
                protected_from_deletion: false,
                ..VhostMetadata::of(broker, vhost)
            };
            rows.push(ListedVhost {
                name: vhost.name.to_string(),
                description: vhost.description.clone(),
                tags: vhost.tags.clone(),
                default_queue_type: metadata.default_queue_type.clone(),
                protected_from_deletion: vhost.is_protected,
                tracing: broker.info.traces.is_traced(&vhost.name),
                cluster_state: cluster_state.clone(),
                metadata,
            });
        }
        Ok(rows)
    }
}

/// A virtual host with its statistics.
#[derive(Serialize, JsonSchema)]
pub struct VhostRow {
    pub description: String,
    pub tags: Vec<String>,
    /// The type of queues that are declared without one: the virtual host's own default, or else
    /// the node's.
    pub default_queue_type: String,
    pub name: String,
    pub protected_from_deletion: bool,
    pub metadata: VhostMetadata,
    /// Whether the node that answers traces the virtual host's messages.
    pub tracing: bool,
    /// The state on each node, by the node's name.
    #[serde(serialize_with = "as_object")]
    #[schemars(with = "BTreeMap<String, VhostState>")]
    pub cluster_state: Vec<(String, VhostState)>,
    #[serde(flatten)]
    pub queue_totals: QueueTotals,
    #[serde(flatten)]
    pub traffic: ShownReading<'static, Traffic>,
    pub message_stats: ShownReading<'static, Messages>,
    /// The number of client connections. RabbitMQ does not have this field.
    pub connections: u64,
}

impl Document for VhostRow {}

/// Writes pairs as an object, in their order.
fn as_object<S: Serializer>(
    states: &[(String, VhostState)],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map(states.iter().map(|(node, state)| (node, state)))
}

/// Virtual hosts, with what their rows need to know of the cluster.
pub struct Vhosts {
    broker: Broker,
    vhosts: Vec<Arc<Vhost>>,
    totals: BTreeMap<String, StatisticsTotals>,
    cluster_state: Vec<(String, VhostState)>,
}

impl Vhosts {
    async fn query(
        broker: &Broker,
        vhosts: Vec<Arc<Vhost>>,
        samples: &SampleParameters,
    ) -> Result<Self, Failure> {
        let totals = statistics::vhost_metrics(broker, samples.ranges()?).await;

        let running = broker.running_ids();
        let mut cluster_state = Vec::new();
        for (node, name) in broker.nodes() {
            let state = if running.contains(&node) {
                VhostState::Running
            } else {
                VhostState::NodeDown
            };
            cluster_state.push((name, state));
        }

        Ok(Self {
            broker: broker.clone(),
            vhosts,
            totals,
            cluster_state,
        })
    }
}

impl RowSource for Vhosts {
    type Row<'a> = VhostRow;

    fn row_count(&self) -> usize {
        self.vhosts.len()
    }

    fn name(&self, index: usize) -> &str {
        &self.vhosts[index].name
    }

    fn scope(&self, index: usize) -> Scope<'_> {
        Scope::Vhost(&self.vhosts[index].name)
    }

    fn row(&self, index: usize, _: &Columns) -> VhostRow {
        let vhost = &self.vhosts[index];
        let metadata = VhostMetadata::of(&self.broker, vhost);
        let totals = self.totals.get(vhost.name.as_str());
        let totals = totals.cloned().unwrap_or_default();
        let queue_count = self.broker.catalog().queue_count(&vhost.name);

        VhostRow {
            description: vhost.description.clone(),
            tags: vhost.tags.clone(),
            default_queue_type: metadata.default_queue_type.clone(),
            name: vhost.name.to_string(),
            protected_from_deletion: vhost.is_protected,
            metadata,
            tracing: self.broker.info.traces.is_traced(&vhost.name),
            cluster_state: self.cluster_state.clone(),
            queue_totals: QueueTotals::of(&self.broker, &totals, queue_count),
            traffic: totals.traffic.into(),
            message_stats: totals.messages.into(),
            connections: totals.clients.connections,
        }
    }
}

/// Lists the virtual hosts with their statistics.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeVhosts {
    #[serde(flatten)]
    pub samples: SampleParameters,
}

impl Operation for DescribeVhosts {
    const NAME: &str = "describe_vhosts";
    const ACCESS: Access = Access::ManagementOrGlobalMonitoring;
    type Reply = Listing<Vhosts>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::VisibleVhosts
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let all = broker.catalog().vhosts().cloned().collect();
        let vhosts = Vhosts::query(broker, all, &self.samples).await?;
        Ok(Listing::new(vhosts))
    }
}

/// Describes one virtual host with its statistics.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeVhost {
    pub vhost: String,
    #[serde(flatten)]
    pub samples: SampleParameters,
}

impl Operation for DescribeVhost {
    const NAME: &str = "describe_vhost";
    const ACCESS: Access = Access::Administrator;
    type Reply = Option<VhostRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let Some(vhost) = broker.view.vhost(&self.vhost) else {
            return Ok(None);
        };
        let vhosts = Vhosts::query(broker, vec![vhost], &self.samples).await?;
        Ok(Some(vhosts.row(0, &Columns::ALL)))
    }
}
