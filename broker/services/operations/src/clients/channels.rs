//! Lists the channels of connections. AMQP 1.0 sessions are no channels: see [`super::sessions`].

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::time::utc;
use warren_api::{
    Access, Caller, Columns, Document, Effect, Failure, Handlers, Listing, Operation, Row,
    RowSource, Scope,
};
use warren_directory::statistics::{Item, Messages, Reading, RowKind, SampleRanges};
use warren_session::session::describe::{ChannelInfo, ConnectionInfo};

use super::connections::ConnectionDetails;
use super::consumers::{ConsumerList, ObjectInVhost};
use super::{
    DOWN, channel_name, channel_pid, connections, listing_scope, may_see, named_connection,
    not_owner, owner_scope, reachable_connections, session_pid, sorted_connections,
};
use crate::Broker;
use crate::statistics::{self, SampleParameters, ShownReading};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListChannels>(broker);
    handlers.add::<DescribeChannels>(broker);
    handlers.add::<DescribeChannel>(broker);
}

/// Lists the channels of all nodes that answer.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListChannels {}

impl Operation for ListChannels {
    const NAME: &str = "list_channels";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<ListedChannel>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let mut rows = Vec::new();
        for connection in reachable_connections(broker, true).await {
            let session = connection.session;
            for channel in &connection.channels {
                rows.push(ListedChannel {
                    fields: ChannelFields::new(&connection, channel),
                    pid: channel_pid(&connection.node, session.id, channel.number.into()),
                    connection: session_pid(broker, session),
                });
            }
            tokio::task::consume_budget().await;
        }
        Ok(rows)
    }
}

/// Lists channels. A user without the tag monitoring sees only their own.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeChannels {
    /// Only those in this virtual host.
    pub vhost: Option<String>,
    /// Only those of the connection with this name.
    pub connection: Option<String>,
    #[serde(flatten)]
    pub samples: SampleParameters,
}

impl Operation for DescribeChannels {
    const NAME: &str = "describe_channels";
    const ACCESS: Access = Access::ManagementOrGlobalMonitoring;
    type Reply = Listing<ChannelList>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        listing_scope(self.vhost.as_deref())
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Self::Reply, Failure> {
        let ranges = self.samples.ranges()?;
        let connections = match &self.connection {
            Some(name) => vec![named_connection(broker, caller, name, true, ranges).await?],
            None => sorted_connections(broker, self.vhost.as_deref(), true, ranges).await,
        };
        Ok(Listing::new(ChannelList::new(connections)))
    }
}

/// Shows one channel, with its consumers and what it has published and received. Another user's
/// needs the tag monitoring.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeChannel {
    /// The channel's name.
    pub channel: String,
    #[serde(flatten)]
    pub samples: SampleParameters,
}

impl Operation for DescribeChannel {
    const NAME: &str = "describe_channel";
    const ACCESS: Access = Access::Management;
    type Reply = ChannelDescription;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Self::Reply, Failure> {
        let ranges = self.samples.ranges()?;
        let all = connections(broker, true, ranges).await;
        let (connection, channel) =
            find_channel(all, &self.channel).ok_or_else(Failure::not_found)?;
        if !may_see(broker, caller, &connection) {
            return Err(not_owner());
        }

        Ok(ChannelDescription {
            row: ChannelRow::new(&connection, &channel),
            counts: ChannelCounts::fetch(broker, &connection, channel.number).await,
            consumer_details: ConsumerList::of_channel(broker, connection, channel.number, ranges)
                .await,
        })
    }
}

/// The channel with this name, and its connection.
fn find_channel(
    connections: Vec<ConnectionInfo>,
    name: &str,
) -> Option<(ConnectionInfo, ChannelInfo)> {
    for connection in connections {
        let mut channels = connection.channels.iter();
        let found =
            channels.find(|channel| channel_name(&connection, channel.number.into()) == name);
        if let Some(channel) = found.cloned() {
            return Some((connection, channel));
        }
    }
    None
}

/// The source of [`ChannelRow`]s, which are sorted by virtual host and name.
pub struct ChannelList {
    connections: Vec<ConnectionInfo>,
    entries: Vec<ChannelEntry>,
}

struct ChannelEntry {
    name: String,
    connection_index: usize,
    /// The channel's position among those of its connection.
    channel_index: usize,
}

impl ChannelList {
    fn new(connections: Vec<ConnectionInfo>) -> Self {
        let mut entries = Vec::new();
        for (connection_index, connection) in connections.iter().enumerate() {
            for (channel_index, channel) in connection.channels.iter().enumerate() {
                entries.push(ChannelEntry {
                    name: channel_name(connection, channel.number.into()),
                    connection_index,
                    channel_index,
                });
            }
        }

        let vhost = |entry: &ChannelEntry| &connections[entry.connection_index].vhost;
        entries.sort_by(|one, other| (vhost(one), &one.name).cmp(&(vhost(other), &other.name)));
        Self {
            connections,
            entries,
        }
    }
}

impl RowSource for ChannelList {
    type Row<'a> = ChannelRow;

    fn row_count(&self) -> usize {
        self.entries.len()
    }

    fn name(&self, index: usize) -> &str {
        &self.entries[index].name
    }

    fn scope(&self, index: usize) -> Scope<'_> {
        owner_scope(&self.connections[self.entries[index].connection_index])
    }

    fn row(&self, index: usize, _: &Columns) -> ChannelRow {
        let entry = &self.entries[index];
        let connection = &self.connections[entry.connection_index];
        ChannelRow::new(connection, &connection.channels[entry.channel_index])
    }
}

/// A channel in the HTTP API.
#[derive(Serialize, JsonSchema)]
pub struct ChannelRow {
    #[serde(flatten)]
    fields: ChannelFields,
    connection_details: ConnectionDetails,
    message_stats: ShownReading<'static, Messages>,
    /// When the channel became idle, in UTC. Absent while it is busy.
    #[serde(skip_serializing_if = "Option::is_none")]
    idle_since: Option<String>,
}

impl ChannelRow {
    fn new(connection: &ConnectionInfo, channel: &ChannelInfo) -> Self {
        Self {
            fields: ChannelFields::new(connection, channel),
            connection_details: ConnectionDetails::new(connection),
            message_stats: channel.messages.clone().into(),
            idle_since: channel.idle_since_ms.map(utc),
        }
    }
}

/// A channel with its consumers, and with its messages by exchange and by queue.
#[derive(Serialize, JsonSchema)]
pub struct ChannelDescription {
    #[serde(flatten)]
    row: ChannelRow,
    #[serde(flatten)]
    counts: ChannelCounts,
    pub consumer_details: ConsumerList,
}

impl Document for ChannelDescription {}

/// A channel's messages by exchange and by queue. These counters have no history, so their rates
/// are 0.
#[derive(Default, Serialize, JsonSchema)]
struct ChannelCounts {
    publishes: Vec<ChannelPublishes>,
    deliveries: Vec<ChannelDeliveries>,
}

/// What a channel has published to one exchange.
#[derive(Serialize, JsonSchema)]
struct ChannelPublishes {
    exchange: ObjectInVhost,
    stats: ShownReading<'static, Messages>,
}

/// What a channel has received from one queue.
#[derive(Serialize, JsonSchema)]
struct ChannelDeliveries {
    queue: ObjectInVhost,
    stats: ShownReading<'static, Messages>,
}

impl ChannelCounts {
    async fn fetch(broker: &Broker, connection: &ConnectionInfo, number: u16) -> Self {
        let kind = RowKind::Channel {
            session: connection.session.id,
            number,
        };
        let answers = statistics::statistics(broker, kind, SampleRanges::default()).await;
        let mut by_item = BTreeMap::<Item, Messages>::new();
        for (node, (item, messages)) in answers {
            // Another node may have a session with the same id.
            if node == connection.session.node {
                by_item.insert(item, messages);
            }
        }

        let catalog = broker.catalog();
        let mut counts = Self::default();
        for (item, messages) in by_item {
            let stats = Reading::from_values(messages).into();
            if let Item::Exchange(name) = item {
                let exchange = ObjectInVhost::new(&name, &connection.vhost);
                counts.publishes.push(ChannelPublishes { exchange, stats });
            } else if let Item::Queue(group) = item
                && let Some(queue) = catalog.queue_by_group(group)
                && queue.is_listed()
            {
                let queue = ObjectInVhost::new(&queue.name, &connection.vhost);
                counts.deliveries.push(ChannelDeliveries { queue, stats });
            }
        }
        counts
    }
}

/// A channel on the command line.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ListedChannel {
    #[serde(flatten)]
    pub fields: ChannelFields,
    pub pid: String,
    /// The pid of the channel's connection.
    pub connection: String,
}

impl ListedChannel {
    /// The columns that an operator can choose, in the order in which they are offered.
    pub const COLUMNS: &[&str] = &[
        "pid",
        "connection",
        "name",
        "number",
        "user",
        "realm",
        "vhost",
        "transactional",
        "confirm",
        "consumer_count",
        "messages_unacknowledged",
        "messages_uncommitted",
        "acks_uncommitted",
        "messages_unconfirmed",
        "prefetch_count",
        "global_prefetch_count",
    ];
}

impl Row for ListedChannel {
    fn name(&self) -> &str {
        &self.fields.name
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.fields.vhost)
    }
}

/// What both the command line and the HTTP API show of a channel.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ChannelFields {
    /// The connection's name, followed by the channel's number in parentheses.
    pub name: String,
    pub number: u16,
    pub node: String,
    pub vhost: String,
    pub user: String,
    /// The login backend within which the user's name is unique.
    pub realm: String,
    /// The same as `user`.
    pub user_who_performed_action: String,
    pub state: ChannelState,
    /// Whether the channel is in confirm mode.
    pub confirm: bool,
    pub transactional: bool,
    pub consumer_count: u64,
    /// The prefetch limit of each consumer that starts from now on; 0: none.
    pub prefetch_count: u64,
    /// The prefetch limit of all consumers together; 0: none.
    pub global_prefetch_count: u64,
    /// Deliveries that the client has not settled.
    pub messages_unacknowledged: u64,
    /// Published messages that the node has not confirmed.
    pub messages_unconfirmed: u64,
    /// Messages in the open transaction.
    pub messages_uncommitted: u64,
    /// Acknowledgements in the open transaction.
    pub acks_uncommitted: u64,
}

/// A channel is `down` while its node does not answer.
#[derive(Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ChannelState {
    #[default]
    Running,
    Down,
}

impl ChannelFields {
    fn new(connection: &ConnectionInfo, channel: &ChannelInfo) -> Self {
        let state = if connection.state == DOWN {
            ChannelState::Down
        } else {
            ChannelState::Running
        };
        let gauges = &channel.gauges;
        Self {
            name: channel_name(connection, channel.number.into()),
            number: channel.number,
            node: connection.node.clone(),
            vhost: connection.vhost.to_string(),
            user: connection.user.to_string(),
            realm: connection.realm.name().to_owned(),
            user_who_performed_action: connection.user.to_string(),
            state,
            confirm: channel.confirm,
            transactional: channel.transactional,
            consumer_count: gauges.consumers,
            prefetch_count: gauges.prefetch_count,
            global_prefetch_count: gauges.global_prefetch_count,
            messages_unacknowledged: gauges.messages_unacknowledged,
            messages_unconfirmed: gauges.messages_unconfirmed,
            messages_uncommitted: gauges.messages_uncommitted,
            acks_uncommitted: gauges.acks_uncommitted,
        }
    }
}
