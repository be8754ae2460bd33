//! The command line's listings of queues.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;
use tokio::time::{Duration, Instant};
use warren_api::{
    Access, Arguments, Caller, Columns, Effect, Failure, Handlers, Listing, Operation, Row,
    RowSource, Scope,
};
use warren_cluster::NodeId;
use warren_directory::statistics::SampleRanges;
use warren_machines::metadata::Queue;

use super::columns::{CellReader, QueueCell, QueueColumn};
use super::status::{Nodes, QueueStatus};
use crate::cluster::partitions::{self, Partitions};
use crate::cluster::polling::POLL_INTERVAL;
use crate::cluster::replicas::{self, ReplicasByGroup, replicas_of};
use crate::peers::NODES_TIMEOUT;
use crate::statistics::{self, Reported};
use crate::{Broker, clients, node};

/// The column that a queue without a leader has in any case, so that the tool can warn of it.
const COUNTS_FROM: &str = "counts_from";

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListQueues>(broker);
    handlers.add::<ListUnresponsiveQueues>(broker);
}

/// Lists the queues of a virtual host as rabbitmqctl does.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
pub struct ListQueues {
    pub vhost: String,
    /// The names of the columns, in the order of the rows' fields. An unknown column, which a newer
    /// tool may ask for, is empty.
    #[serde(default)]
    pub columns: Vec<String>,
    /// Only the queues that have a leader.
    #[serde(default)]
    pub online: bool,
    /// Only the queues that have no leader.
    #[serde(default)]
    pub offline: bool,
    /// Only the queues whose leader is on this node.
    #[serde(default)]
    pub local: bool,
}

/// The requested columns of one queue, by their names.
pub struct QueueCells<'a>(Vec<(&'a str, QueueCell<'a>)>);

impl Serialize for QueueCells<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, cell)| (name, cell)))
    }
}

impl JsonSchema for QueueCells<'_> {
    fn schema_name() -> Cow<'static, str> {
        "QueueCells".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        BTreeMap::<String, QueueCell<'_>>::json_schema(generator)
    }
}

/// A column that the tool has asked for.
struct RequestedColumn {
    name: String,
    /// `None` if this node does not know the name.
    column: Option<QueueColumn>,
}

/// The columns with these names, each of them once.
fn requested_columns(names: &[String]) -> Vec<RequestedColumn> {
    let mut requested: Vec<RequestedColumn> = Vec::new();
    for name in names {
        if requested.iter().all(|earlier| earlier.name != *name) {
            requested.push(RequestedColumn {
                name: name.clone(),
                column: QueueColumn::from_name(name),
            });
        }
    }
    requested
}

/// The data of the reply to [`ListQueues`].
pub struct ListedQueues {
    broker: Broker,
    queues: Vec<Arc<Queue>>,
    replicas: ReplicasByGroup,
    /// Empty unless a column needs the leaders' statistics.
    reported: Reported,
    nodes: Nodes,
    columns: Vec<RequestedColumn>,
    /// Whether the rows of queues without a leader get the column [`COUNTS_FROM`] in addition.
    adds_counts_from: bool,
}

impl RowSource for ListedQueues {
    type Row<'a> = QueueCells<'a>;

    fn row_count(&self) -> usize {
        self.queues.len()
    }

    fn name(&self, index: usize) -> &str {
        &self.queues[index].name
    }

    fn scope(&self, index: usize) -> Scope<'_> {
        Scope::Vhost(&self.queues[index].vhost)
    }

    fn row(&self, index: usize, _: &Columns) -> QueueCells<'_> {
        let queue = &self.queues[index];
        let reader = CellReader {
            broker: &self.broker,
            nodes: &self.nodes,
            status: QueueStatus::new(queue, &self.replicas, self.reported.get(&queue.group)),
        };

        let mut cells = Vec::with_capacity(self.columns.len() + 1);
        for requested in &self.columns {
            let cell = requested.column.and_then(|column| reader.cell(column));
            cells.push((requested.name.as_str(), cell.unwrap_or(QueueCell::MISSING)));
        }
        if self.adds_counts_from && reader.status.leader.is_none() {
            let counts_from = reader.status.counts_from();
            cells.push((COUNTS_FROM, QueueCell::CountsFrom(counts_from)));
        }
        QueueCells(cells)
    }
}

impl ListQueues {
    /// Whether the flags select queues by their leaders. Every queue is either online or offline,
    /// so these two flags together select all.
    fn selects_by_leader(&self) -> bool {
        self.local || self.online != self.offline
    }

    /// Whether the flags select a queue with this leader, given that they select by leaders at all.
    fn selects(&self, leader: Option<NodeId>, own_node: NodeId) -> bool {
        if self.local {
            leader == Some(own_node)
        } else {
            leader.is_some() == self.online
        }
    }
}

impl Operation for ListQueues {
    const NAME: &str = "list_queues";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Listing<ListedQueues>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let catalog = broker.catalog();
        // A node that waits for its cluster may not have applied the declarations that it has
        // stored.
        if catalog.queue_count(&self.vhost) == 0 && !broker.directory.is_metadata_caught_up() {
            node::check_started(broker)?;
        }

        let columns = requested_columns(&self.columns);
        let known: Vec<QueueColumn> = columns.iter().filter_map(|named| named.column).collect();
        let needs_replicas = known.iter().any(|column| column.needs_replicas());
        let needs_scan = known.iter().any(|column| column.needs_scan());
        let (replicas, partitions) = if needs_replicas || self.selects_by_leader() {
            join(
                replicas::replicas(broker, Vec::new(), needs_scan),
                partitions::partitions(broker),
            )
            .await
        } else {
            (ReplicasByGroup::new(), Partitions::default())
        };

        let mut reported = Reported::default();
        if known.iter().any(|column| column.needs_statistics()) {
            reported = statistics::queue_metrics(broker, Vec::new(), SampleRanges::default()).await;
            // If no replica has answered, the report is that of a former leader.
            reported.retain(|group, _| replicas.contains_key(group));
        }

        let mut nodes = Nodes::new(broker, &partitions);
        for (node, removed) in catalog.removed_nodes() {
            nodes.names.insert(node, removed.name.clone());
        }

        let mut queues: Vec<Arc<Queue>> = catalog.queues(&self.vhost).cloned().collect();
        if self.selects_by_leader() {
            queues.retain(|queue| {
                let status = QueueStatus::new(queue, &replicas, None);
                self.selects(status.leader, broker.own_id())
            });
        }
        Ok(Listing::new(ListedQueues {
            broker: broker.clone(),
            queues,
            replicas,
            reported,
            nodes,
            columns,
            adds_counts_from: needs_replicas && !known.contains(&QueueColumn::CountsFrom),
        }))
    }
}

/// Lists the queues for which no leader answers within a timeout.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListUnresponsiveQueues {
    pub vhost: String,
    /// How long to wait for the leaders, in milliseconds.
    pub queue_timeout: u64,
    /// Only the queues that have a replica on this node.
    #[serde(default)]
    pub local: bool,
}

/// A queue whose leader does not answer.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UnresponsiveQueueRow {
    pub name: String,
    pub durable: bool,
    pub auto_delete: bool,
    #[schemars(with = "Vec<(String, String, Value)>")]
    pub arguments: Arguments,
    /// Stands in for the pid of RabbitMQ's queue process.
    pub pid: String,
    #[serde(skip)]
    vhost: String,
}

impl Row for UnresponsiveQueueRow {
    fn name(&self) -> &str {
        &self.name
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }
}

impl Operation for ListUnresponsiveQueues {
    const NAME: &str = "list_unresponsive_queues";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<UnresponsiveQueueRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let catalog = broker.catalog();
        let mut unresponsive: Vec<&Arc<Queue>> = catalog.queues(&self.vhost).collect();
        if self.local {
            unresponsive.retain(|queue| queue.nodes().contains(&broker.own_id()));
        }

        let timeout = Duration::from_millis(self.queue_timeout).max(NODES_TIMEOUT);
        let deadline = Instant::now() + timeout;
        while !unresponsive.is_empty() {
            let groups = unresponsive.iter().map(|queue| queue.group).collect();
            let replicas = replicas_of(broker, groups).await;
            unresponsive.retain(|queue| QueueStatus::new(queue, &replicas, None).leader.is_none());
            if Instant::now() >= deadline {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        let rows = unresponsive.iter().map(|queue| UnresponsiveQueueRow {
            name: queue.name.to_string(),
            durable: queue.durable,
            auto_delete: queue.auto_delete,
            arguments: Arguments::from(&queue.arguments.decode()),
            pid: clients::pid("", queue.group.get()),
            vhost: queue.vhost.to_string(),
        });
        Ok(rows.collect())
    }
}
