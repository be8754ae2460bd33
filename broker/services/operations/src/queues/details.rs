//! One queue in the HTTP API, with its consumers and what a scan of its messages tells.

use std::sync::Arc;

use futures_util::future::join;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Map, Value};
use warren_api::{Access, Caller, Columns, Document, Effect, Failure, Handlers, Operation, Scope};
use warren_directory::directory::ReplicaDetails;
use warren_directory::statistics::QueueMetrics;
use warren_machines::metadata::Queue;
use warren_proto::NodeId;

use super::overview::{StatisticsParameters, uncounted};
use super::row::{Extent, MissingNames, QueueRow, QueueStatistics, RowBuilder, features};
use super::status::{Nodes, QueueStatus};
use crate::clients::connections::ConnectionDetails;
use crate::clients::consumers::ConsumerList;
use crate::clients::{self, ConnectionsBySession};
use crate::cluster::replicas::{self, ReplicasByGroup, leader_of};
use crate::{Broker, statistics};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<DescribeQueue>(broker);
}

/// Shows one queue, with its consumers. It fails if counts are asked for, and no replica can tell
/// them.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeQueue {
    pub vhost: String,
    pub queue: String,
    #[serde(flatten)]
    pub statistics: StatisticsParameters,
}

/// A queue with its consumers.
#[derive(Serialize, JsonSchema)]
pub struct QueueDescription {
    #[serde(flatten)]
    #[schemars(with = "ScannedRow<'static>")]
    row: ScannedQueue,
    /// The queue's flags, and its settings that are not the defaults. A lifted default is null.
    features: Map<String, Value>,
    /// Always empty.
    incoming: [(); 0],
    /// Always empty.
    deliveries: [(); 0],
    /// The connection that owns an exclusive queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    owner_pid_details: Option<ConnectionDetails>,
    pub consumer_details: ConsumerList,
}

impl Document for QueueDescription {}

impl Operation for DescribeQueue {
    const NAME: &str = "describe_queue";
    const ACCESS: Access = Access::Management;
    type Reply = QueueDescription;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<QueueDescription, Failure> {
        let queue = broker.view.queue(&self.vhost, &self.queue);
        let queue = queue.ok_or_else(Failure::not_found)?;
        let ranges = self.statistics.samples.ranges()?;
        let extent = self.statistics.extent();

        let (replicas, mut reported) = join(
            replicas::replicas(broker, vec![queue.group], true),
            statistics::queue_metrics(broker, vec![queue.group], ranges),
        )
        .await;
        // If no replica has answered, the report is that of a former leader.
        if replicas.is_empty() {
            reported.clear();
        }
        let reported = reported.remove(&queue.group);
        let status = QueueStatus::new(&queue, &replicas, reported.as_ref());
        if status.metrics.is_none() && extent != Extent::Identity {
            return Err(uncounted(&queue));
        }
        let nodes = Nodes::query(broker).await;

        // Listing the connections wakes each of them, and autoscalers poll this operation.
        let connections = if queue.exclusive_owner.is_some() || !status.consumers().is_empty() {
            clients::connections_by_session(broker).await
        } else {
            ConnectionsBySession::new()
        };
        let owner = queue
            .exclusive_owner
            .and_then(|session| connections.get(&session));

        let replicas = Arc::new(replicas);
        Ok(QueueDescription {
            features: features(&queue),
            incoming: [],
            deliveries: [],
            owner_pid_details: owner.map(ConnectionDetails::new),
            consumer_details: ConsumerList::new(broker, &[&queue], replicas.clone(), connections),
            row: ScannedQueue {
                queue,
                replicas,
                reported,
                builder: RowBuilder {
                    nodes,
                    extent,
                    missing_names: MissingNames::Null,
                },
            },
        })
    }
}

/// The data that a [`ScannedRow`] borrows. It is serialized as that row.
struct ScannedQueue {
    queue: Arc<Queue>,
    replicas: Arc<ReplicasByGroup>,
    reported: Option<(NodeId, QueueMetrics)>,
    builder: RowBuilder,
}

impl Serialize for ScannedQueue {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let status = QueueStatus::new(&self.queue, &self.replicas, self.reported.as_ref());
        let mut row = self.builder.row(&status, &Columns::ALL);

        let mut scan = MessageScan::default();
        if let Some(details) = leader_of(status.replicas).and_then(|leader| leader.details) {
            scan = MessageScan::new(&details);
            if let Some(statistics) = &mut row.statistics {
                scan.move_into(statistics);
            }
        }
        ScannedRow { row, scan }.serialize(serializer)
    }
}

#[derive(Serialize, JsonSchema)]
struct ScannedRow<'a> {
    #[serde(flatten)]
    row: QueueRow<'a>,
    #[serde(flatten)]
    scan: MessageScan,
}

/// What the leader's scan of its messages tells. A stream has no counts of messages in memory.
#[derive(Default, Serialize, JsonSchema)]
struct MessageScan {
    #[serde(skip_serializing_if = "Option::is_none")]
    messages_ram: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    messages_ready_ram: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    messages_unacknowledged_ram: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    message_bytes_ram: Option<u64>,
    /// The property `timestamp` of the oldest message, in seconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    head_message_timestamp: Option<u64>,
    /// How long the oldest message has been in the queue, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    head_message_age_ms: Option<u64>,
    /// The approximate memory of the leader's replica, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    memory: Option<u64>,
}

impl MessageScan {
    fn new(details: &ReplicaDetails) -> Self {
        let cached = details.cached;
        Self {
            messages_ram: cached.map(|cached| cached.ready + cached.unacked),
            messages_ready_ram: cached.map(|cached| cached.ready),
            messages_unacknowledged_ram: cached.map(|cached| cached.unacked),
            message_bytes_ram: cached.map(|cached| cached.bytes),
            head_message_timestamp: details.head_timestamp,
            head_message_age_ms: details.head_age_ms,
            memory: Some(details.memory),
        }
    }

    /// Replaces the estimates in `statistics`, so that no field occurs twice.
    fn move_into(&mut self, statistics: &mut QueueStatistics<'_>) {
        if let Some(messages) = self.messages_ram.take() {
            statistics.messages_ram = messages;
        }
        if let Some(bytes) = self.message_bytes_ram.take() {
            statistics.message_bytes_ram = bytes;
        }
        if let Some(memory) = self.memory.take() {
            statistics.memory = memory;
        }
        // The leader's last report may still have the timestamp of a message that has left.
        statistics.head_message_timestamp = self.head_message_timestamp.take();
    }
}
