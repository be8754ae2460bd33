//! Lists the subscriptions of the stream protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Effect, Failure, Handlers, Operation, Query, Row, Scope};
use warren_machines::metadata::Catalog;
use warren_machines::stream;
use warren_proto::GroupId;
use warren_stream::SubscriptionInfo;

use super::ask_own_leaders;
use super::connections::{
    StreamClient, StreamConnectionDetails, StreamSelection, clients_in_vhost,
};
use crate::clients::consumers::{ActivityStatus, ObjectInVhost};
use crate::clients::session_pid;
use crate::{Broker, protocols};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListStreamConsumers>(broker);
    handlers.add::<DescribeStreamConsumers>(broker);
    handlers.add_query::<NextOffsets>(broker);
}

/// Lists the stream protocol's subscriptions in a virtual host.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListStreamConsumers {
    pub vhost: String,
}

/// A subscription on the command line.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ListedStreamConsumer {
    /// The virtual host of the request. It is not sent back.
    #[serde(skip)]
    pub vhost: String,
    pub connection_pid: String,
    pub subscription_id: u8,
    pub stream: String,
    /// How many more chunks the node may deliver.
    pub credits: u32,
    pub messages_consumed: u64,
    #[serde(flatten)]
    pub state: SubscriptionState,
    pub node: String,
}

impl ListedStreamConsumer {
    /// The columns that an operator can choose, in the order in which they are offered.
    pub const COLUMNS: &[&str] = &[
        "connection_pid",
        "subscription_id",
        "stream",
        "messages_consumed",
        "offset",
        "offset_lag",
        "credits",
        "active",
        "activity_status",
        "properties",
        "node",
    ];
}

impl Row for ListedStreamConsumer {
    fn name(&self) -> &str {
        &self.stream
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }
}

impl Operation for ListStreamConsumers {
    const NAME: &str = "list_stream_consumers";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<ListedStreamConsumer>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let clients = clients_in_vhost(broker, &self.vhost).await?;
        let ends = StreamEnds::fetch(broker, &clients).await;

        let mut rows = Vec::new();
        for client in &clients {
            for subscription in &client.listing.subscriptions {
                let next_offset = ends.next_offset(&self.vhost, &subscription.stream);
                rows.push(ListedStreamConsumer {
                    vhost: self.vhost.clone(),
                    connection_pid: session_pid(broker, client.connection.session),
                    subscription_id: subscription.subscription_id,
                    stream: subscription.stream.clone(),
                    credits: subscription.credits,
                    messages_consumed: subscription.consumed,
                    state: SubscriptionState::new(subscription, next_offset),
                    node: client.connection.node.clone(),
                });
            }
        }
        Ok(rows)
    }
}

/// Lists subscriptions of the stream protocol. A user without the tag monitoring sees only their
/// own.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeStreamConsumers {
    #[serde(flatten)]
    pub selection: StreamSelection,
}

/// A subscription of the stream protocol.
#[derive(Serialize, JsonSchema)]
pub struct StreamConsumerRow {
    subscription_id: u8,
    stream: String,
    /// How many more chunks the node may deliver.
    credits: u32,
    /// How many messages the subscription was sent.
    consumed: u64,
    #[serde(flatten)]
    state: SubscriptionState,
    queue: ObjectInVhost,
    connection_details: StreamConnectionDetails,
}

impl Row for StreamConsumerRow {
    fn name(&self) -> &str {
        &self.stream
    }

    fn scope(&self) -> Scope<'_> {
        self.connection_details.owner_scope()
    }
}

impl Operation for DescribeStreamConsumers {
    const NAME: &str = "describe_stream_consumers";
    const ACCESS: Access = Access::Management;
    type Reply = Vec<StreamConsumerRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        self.selection.scope()
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Self::Reply, Failure> {
        let clients = self.selection.clients(broker, caller).await?;
        let ends = StreamEnds::fetch(broker, &clients).await;

        let mut rows = Vec::new();
        for client in &clients {
            let vhost = &client.connection.vhost;
            for subscription in &client.listing.subscriptions {
                let next_offset = ends.next_offset(vhost, &subscription.stream);
                rows.push(StreamConsumerRow {
                    subscription_id: subscription.subscription_id,
                    stream: subscription.stream.clone(),
                    credits: subscription.credits,
                    consumed: subscription.consumed,
                    state: SubscriptionState::new(subscription, next_offset),
                    queue: ObjectInVhost::new(&subscription.stream, vhost),
                    connection_details: StreamConnectionDetails::new(&client.connection),
                });
            }
        }
        Ok(rows)
    }
}

/// Where a subscription is in its stream, and whether it gets messages.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SubscriptionState {
    /// The offset of the last message that the subscription was sent.
    pub offset: u64,
    /// How many messages follow that one; null while the stream has no leader.
    pub offset_lag: Option<u64>,
    /// Only a member of a consumer group can be inactive.
    pub active: bool,
    pub activity_status: ActivityStatus,
    /// What the client has sent with Subscribe.
    pub properties: BTreeMap<String, String>,
}

impl SubscriptionState {
    /// `next_offset` is the end of the subscription's stream, if its leader has told it.
    fn new(subscription: &SubscriptionInfo, next_offset: Option<u64>) -> Self {
        let offset_lag = match next_offset {
            None => None,
            Some(_) if subscription.consumed == 0 => Some(0),
            Some(next_offset) => Some(next_offset.saturating_sub(subscription.offset + 1)),
        };
        let activity_status = if !subscription.is_single {
            ActivityStatus::Up
        } else if subscription.active {
            ActivityStatus::SingleActive
        } else {
            ActivityStatus::Waiting
        };
        Self {
            offset: subscription.offset,
            offset_lag,
            active: subscription.active,
            activity_status,
            properties: subscription.properties.clone(),
        }
    }
}

/// The offsets that the next messages of some streams will get.
struct StreamEnds {
    catalog: Arc<Catalog>,
    next_offsets: BTreeMap<GroupId, u64>,
}

impl StreamEnds {
    /// Asks the leaders of the streams to which the clients subscribe.
    async fn fetch(broker: &Broker, clients: &[StreamClient]) -> Self {
        let catalog = broker.catalog();
        let mut streams = BTreeSet::new();
        for client in clients {
            for subscription in &client.listing.subscriptions {
                if let Some(stream) = catalog.queue(&client.connection.vhost, &subscription.stream)
                {
                    streams.insert(stream.group);
                }
            }
        }

        let answers = protocols::ask_all(broker, &NextOffsets { streams }).await;
        Self {
            catalog,
            next_offsets: BTreeMap::from_iter(answers),
        }
    }

    fn next_offset(&self, vhost: &str, stream: &str) -> Option<u64> {
        let stream = self.catalog.queue(vhost, stream)?;
        self.next_offsets.get(&stream.group).copied()
    }
}

/// Asks for the next offset of each of these streams that the node leads.
#[derive(Serialize, Deserialize)]
struct NextOffsets {
    streams: BTreeSet<GroupId>,
}

impl Query for NextOffsets {
    const NAME: &str = "stream_next_offsets";
    type Row = (GroupId, u64);
    type Service = Broker;

    async fn answer(self, broker: &Broker) -> Vec<Self::Row> {
        ask_own_leaders(broker, self.streams, &stream::Query::Next).await
    }
}
