//! Lists consumers. The leader of each queue knows them.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;
use warren_api::{
    Access, Arguments, Caller, Columns, Effect, Failure, Handlers, Listing, Operation, Row,
    RowSource, Scope, arguments,
};
use warren_directory::directory::Consumer;
use warren_directory::statistics::SampleRanges;
use warren_machines::metadata::Queue;
use warren_model::types::{self, Table};
use warren_session::session::describe::ConnectionInfo;

use super::{ConnectionsBySession, channel_name, connections_by_session, consumer_pid};
use crate::Broker;
use crate::cluster::replicas::{ReplicasByGroup, leader_of, replicas_of};
use crate::statistics::{self, SampleParameters};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListConsumers>(broker);
    handlers.add::<DescribeConsumers>(broker);
}

/// Lists the consumers of a virtual host's queues.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListConsumers {
    pub vhost: String,
}

impl Operation for ListConsumers {
    const NAME: &str = "list_consumers";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<ListedConsumer>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let catalog = broker.catalog();
        let replicas = replicas_of(broker, Vec::new()).await;

        let mut rows = Vec::new();
        for queue in catalog.queues(&self.vhost) {
            for consumer in consumers_of(queue, &replicas) {
                rows.push(ListedConsumer {
                    fields: ConsumerFields::new(queue, consumer),
                    vhost: self.vhost.clone(),
                    queue_name: queue.name.to_string(),
                    channel_pid: consumer_pid(broker, consumer),
                    arguments: Arguments::from(&arguments_of(consumer)),
                });
            }
        }
        Ok(rows)
    }
}

/// Lists consumers.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeConsumers {
    /// Only those in this virtual host.
    pub vhost: Option<String>,
    #[serde(flatten)]
    pub samples: SampleParameters,
}

impl Operation for DescribeConsumers {
    const NAME: &str = "describe_consumers";
    const ACCESS: Access = Access::Management;
    type Reply = Listing<ConsumerList>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::one_or_visible(self.vhost.as_deref())
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Self::Reply, Failure> {
        let ranges = self.samples.ranges()?;
        let catalog = broker.catalog();

        // The queues of other tenants are not even asked.
        let mut queues = Vec::new();
        for vhost in catalog.vhosts() {
            let name = vhost.name.as_str();
            let is_selected = self.vhost.as_ref().is_none_or(|wanted| wanted == name);
            if is_selected && caller.may_see_vhost(name, &catalog) {
                queues.extend(catalog.queues(name));
            }
        }

        let connections = connections_by_session(broker).await;
        let replicas = consumed_replicas(broker, &queues, ranges).await;
        let consumers = ConsumerList::new(broker, &queues, replicas, connections);
        Ok(Listing::new(consumers))
    }
}

/// Asks the replicas of all `queues` that may have consumers, however many those are.
async fn consumed_replicas(
    broker: &Broker,
    queues: &[&Arc<Queue>],
    ranges: SampleRanges,
) -> Arc<ReplicasByGroup> {
    let leaders = statistics::leaders_of(broker, ranges, queues).await;
    let mut groups = Vec::new();
    for queue in queues {
        let reported = leaders.get(&queue.group);
        if reported.is_none_or(|(_, metrics)| metrics.gauges.consumers > 0) {
            groups.push(queue.group);
        }
    }
    statistics::query_replicas(broker, groups).await
}

/// The consumers of a queue; none if its leader is not among the `replicas`.
fn consumers_of<'a>(queue: &Queue, replicas: &'a ReplicasByGroup) -> &'a [Consumer] {
    let leader = replicas
        .get(&queue.group)
        .and_then(|of_queue| leader_of(of_queue));
    leader.map_or(&[], |leader| &leader.consumers)
}

fn arguments_of(consumer: &Consumer) -> Table {
    Table::decode(&Bytes::from(consumer.arguments.clone())).unwrap_or_default()
}

/// The source of [`ConsumerRow`]s. As a field of a document, it is the array of those rows.
///
/// It builds one row at a time, because decoded arguments take far more memory than encoded ones.
#[derive(Default)]
pub struct ConsumerList {
    entries: Vec<ConsumerEntry>,
    replicas: Arc<ReplicasByGroup>,
    connections: ConnectionsBySession,
    /// This node's consumer timeout.
    node_timeout_ms: u64,
}

struct ConsumerEntry {
    queue: Arc<Queue>,
    /// The consumer's position among those of its queue.
    position: usize,
}

impl ConsumerList {
    /// The consumers of those `queues` whose leaders are among the `replicas`.
    pub fn new(
        broker: &Broker,
        queues: &[&Arc<Queue>],
        replicas: Arc<ReplicasByGroup>,
        connections: ConnectionsBySession,
    ) -> Self {
        let mut entries = Vec::new();
        for queue in queues {
            for position in 0..consumers_of(queue, &replicas).len() {
                let queue = Arc::clone(queue);
                entries.push(ConsumerEntry { queue, position });
            }
        }
        Self {
            entries,
            replicas,
            connections,
            node_timeout_ms: broker.consumer_timeout_ms().load(Ordering::Relaxed),
        }
    }

    /// The consumers on the connection's channel with this number.
    pub(super) async fn of_channel(
        broker: &Broker,
        connection: ConnectionInfo,
        number: u16,
        ranges: SampleRanges,
    ) -> Self {
        let catalog = broker.catalog();
        let queues: Vec<_> = catalog.queues(&connection.vhost).collect();
        let replicas = consumed_replicas(broker, &queues, ranges).await;

        let session = connection.session;
        let mut list = Self::new(broker, &queues, replicas, [(session, connection)].into());
        list.entries.retain(|entry| {
            let consumer = entry.consumer(&list.replicas);
            consumer.session == session && consumer.channel == u32::from(number)
        });
        list
    }
}

impl ConsumerEntry {
    fn consumer<'a>(&self, replicas: &'a ReplicasByGroup) -> &'a Consumer {
        &consumers_of(&self.queue, replicas)[self.position]
    }
}

impl RowSource for ConsumerList {
    type Row<'a> = ConsumerRow;

    fn row_count(&self) -> usize {
        self.entries.len()
    }

    fn name(&self, index: usize) -> &str {
        &self.entries[index].consumer(&self.replicas).tag
    }

    fn scope(&self, index: usize) -> Scope<'_> {
        Scope::Vhost(&self.entries[index].queue.vhost)
    }

    fn row(&self, index: usize, _: &Columns) -> ConsumerRow {
        let entry = &self.entries[index];
        let consumer = entry.consumer(&self.replicas);
        let connection = self.connections.get(&consumer.session);
        ConsumerRow::new(&entry.queue, consumer, connection, self.node_timeout_ms)
    }
}

impl Serialize for ConsumerList {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let rows = (0..self.row_count()).map(|index| self.row(index, &Columns::ALL));
        serializer.collect_seq(rows)
    }
}

impl JsonSchema for ConsumerList {
    fn schema_name() -> Cow<'static, str> {
        "ConsumerList".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        Vec::<ConsumerRow>::json_schema(generator)
    }
}

/// A consumer in the HTTP API.
#[derive(Serialize, JsonSchema)]
pub struct ConsumerRow {
    #[serde(flatten)]
    fields: ConsumerFields,
    /// How long the consumer may leave a delivery unsettled, in milliseconds; 0: no limit.
    consumer_timeout: u64,
    #[schemars(with = "serde_json::Map<String, Value>")]
    arguments: Value,
    queue: ObjectInVhost,
    channel_details: ConsumerChannel,
}

impl ConsumerRow {
    /// `node_timeout_ms` applies unless the consumer or its queue has a timeout of its own.
    pub fn new(
        queue: &Queue,
        consumer: &Consumer,
        connection: Option<&ConnectionInfo>,
        node_timeout_ms: u64,
    ) -> Self {
        let arguments = arguments_of(consumer);
        let own_timeout_ms = match arguments.get("x-consumer-timeout") {
            Some(types::Value::I64(timeout_ms)) => u64::try_from(*timeout_ms).ok(),
            Some(types::Value::I32(timeout_ms)) => u64::try_from(*timeout_ms).ok(),
            _ => None,
        };
        let consumer_timeout = own_timeout_ms
            .or(queue.settings.consumer_timeout_ms)
            .unwrap_or(node_timeout_ms);

        Self {
            fields: ConsumerFields::new(queue, consumer),
            consumer_timeout,
            arguments: arguments::to_json(&arguments),
            queue: ObjectInVhost::new(&queue.name, &queue.vhost),
            channel_details: ConsumerChannel::new(consumer, connection),
        }
    }
}

/// Names a queue or an exchange.
#[derive(Serialize, JsonSchema)]
pub(crate) struct ObjectInVhost {
    name: String,
    vhost: String,
}

impl ObjectInVhost {
    pub(crate) fn new(name: &str, vhost: &str) -> Self {
        Self {
            name: name.to_owned(),
            vhost: vhost.to_owned(),
        }
    }
}

/// A consumer's channel. It is an empty object if the consumer's connection is not known.
#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
enum ConsumerChannel {
    Known {
        /// Empty if the protocol has no channels.
        name: String,
        /// 0 if the protocol has no channels.
        number: u32,
        connection_name: String,
        node: String,
        /// The client's IP address.
        peer_host: String,
        peer_port: u16,
        user: String,
    },
    Unknown {},
}

impl ConsumerChannel {
    fn new(consumer: &Consumer, connection: Option<&ConnectionInfo>) -> Self {
        let Some(connection) = connection else {
            return Self::Unknown {};
        };
        let (name, number) = if connection.device.is_some() {
            (String::new(), 0)
        } else {
            (channel_name(connection, consumer.channel), consumer.channel)
        };
        Self::Known {
            name,
            number,
            connection_name: connection.name.clone(),
            node: connection.node.clone(),
            peer_host: connection.peer.ip().to_string(),
            peer_port: connection.peer.port(),
            user: connection.user.to_string(),
        }
    }
}

/// A consumer on the command line.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ListedConsumer {
    #[serde(flatten)]
    pub fields: ConsumerFields,
    /// The virtual host of the request. It is not sent back.
    #[serde(skip)]
    pub vhost: String,
    pub queue_name: String,
    pub channel_pid: String,
    #[schemars(with = "Vec<(String, String, Value)>")]
    pub arguments: Arguments,
}

impl ListedConsumer {
    /// The columns that an operator can choose, in the order in which they are offered.
    pub const COLUMNS: &[&str] = &[
        "queue_name",
        "channel_pid",
        "consumer_tag",
        "ack_required",
        "prefetch_count",
        "active",
        "activity_status",
        "arguments",
    ];
}

impl Row for ListedConsumer {
    fn name(&self) -> &str {
        &self.fields.consumer_tag
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }
}

/// What both the command line and the HTTP API show of a consumer.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ConsumerFields {
    pub consumer_tag: String,
    /// Whether the consumer gets messages.
    pub active: bool,
    pub activity_status: ActivityStatus,
    pub ack_required: bool,
    pub exclusive: bool,
    /// The most deliveries that may be unsettled; 0: no limit.
    pub prefetch_count: u32,
    /// Deliveries that the consumer has not settled. RabbitMQ does not have this field.
    pub messages_unacknowledged: u64,
}

/// Among consumers of which only one gets messages, that one is `single_active`, and the others are
/// `waiting`. Any other consumer is `up`.
#[derive(Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ActivityStatus {
    #[default]
    Up,
    SingleActive,
    Waiting,
}

impl ConsumerFields {
    fn new(queue: &Queue, consumer: &Consumer) -> Self {
        let activity_status = if consumer.waits {
            ActivityStatus::Waiting
        } else if queue.settings.single_active_consumer || consumer.is_member {
            ActivityStatus::SingleActive
        } else {
            ActivityStatus::Up
        };
        Self {
            consumer_tag: consumer.tag.clone(),
            active: !consumer.waits,
            activity_status,
            ack_required: !consumer.no_ack,
            exclusive: consumer.exclusive,
            prefetch_count: consumer.prefetch,
            messages_unacknowledged: consumer.unsettled,
        }
    }
}
