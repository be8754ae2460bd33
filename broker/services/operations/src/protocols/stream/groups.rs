//! The consumer groups of streams. In each group, a single active consumer gets the messages.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{
    Access, Caller, Cause, Details, Effect, Failure, Handlers, Operation, Query, Row, Scope,
};
use warren_machines::stream::{self, ConsumerGroupsByName};
use warren_proto::GroupId;
use warren_proto::queue::stream_request;

use super::connections::{StreamClient, clients_in_vhost};
use super::{ask_own_leaders, known_stream, no_leader, propose, required};
use crate::clients::DOWN;
use crate::{Broker, protocols};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListStreamConsumerGroups>(broker);
    handlers.add::<ListStreamGroupConsumers>(broker);
    handlers.add::<ActivateStreamConsumer>(broker);
    handlers.add_query::<ConsumerGroups>(broker);
}

/// Lists the consumer groups of a virtual host's streams.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListStreamConsumerGroups {
    pub vhost: String,
}

#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ConsumerGroupRow {
    /// The virtual host of the request. It is not sent back.
    #[serde(skip)]
    pub vhost: String,
    pub stream: String,
    /// The group's name.
    pub reference: String,
    /// The stream's position among the partitions of a super stream, or -1.
    pub partition_index: i64,
    /// The number of the group's members.
    pub consumers: usize,
}

impl ConsumerGroupRow {
    /// The columns that an operator can choose, in the order in which they are offered.
    pub const COLUMNS: &[&str] = &["stream", "reference", "partition_index", "consumers"];
}

impl Row for ConsumerGroupRow {
    fn name(&self) -> &str {
        &self.reference
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }
}

impl Operation for ListStreamConsumerGroups {
    const NAME: &str = "list_stream_consumer_groups";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<ConsumerGroupRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let clients = clients_in_vhost(broker, &self.vhost).await?;
        let catalog = broker.catalog();
        let mut stream_names = BTreeMap::new();
        for client in &clients {
            for subscription in &client.listing.subscriptions {
                if subscription.is_single
                    && let Some(stream) = catalog.queue(&self.vhost, &subscription.stream)
                {
                    stream_names.insert(stream.group, &stream.name);
                }
            }
        }

        let query = ConsumerGroups {
            streams: stream_names.keys().copied().collect(),
        };
        let mut answers = BTreeMap::from_iter(protocols::ask_all(broker, &query).await);

        let mut rows = Vec::new();
        for (stream, stream_name) in stream_names {
            for (reference, group) in answers.remove(&stream).unwrap_or_default() {
                rows.push(ConsumerGroupRow {
                    vhost: self.vhost.clone(),
                    stream: stream_name.to_string(),
                    reference,
                    partition_index: group.partition.map_or(-1, i64::from),
                    consumers: group.members.len(),
                });
            }
        }
        Ok(rows)
    }
}

/// Lists the members of a consumer group, in the order in which they have joined.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListStreamGroupConsumers {
    pub vhost: String,
    /// The request fails without it.
    pub stream: Option<String>,
    /// The group's name. The request fails without it.
    pub reference: Option<String>,
}

#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct GroupMemberRow {
    /// The virtual host of the request. It is not sent back.
    #[serde(skip)]
    pub vhost: String,
    /// Null if the member's connection is not known.
    pub subscription_id: Option<u8>,
    /// Null if the member's connection is not known.
    pub connection_name: Option<String>,
    /// `active` or `waiting`, followed by `(connected)` or `(disconnected)`.
    pub state: String,
}

impl GroupMemberRow {
    /// The columns that an operator can choose, in the order in which they are offered.
    pub const COLUMNS: &[&str] = &["subscription_id", "connection_name", "state"];

    /// `consumer` is the id that the client's session has for the member.
    fn new(vhost: &str, client: Option<&StreamClient>, consumer: u32, is_active: bool) -> Self {
        let subscription = client.and_then(|client| {
            let mut subscriptions = client.listing.subscriptions.iter();
            subscriptions.find(|subscription| subscription.consumer == consumer)
        });
        let activity = if is_active { "active" } else { "waiting" };
        let connectivity = match client {
            Some(client) if client.connection.state != DOWN => "connected",
            _ => "disconnected",
        };
        Self {
            vhost: vhost.to_owned(),
            subscription_id: subscription.map(|subscription| subscription.subscription_id),
            connection_name: client.map(|client| client.connection.name.clone()),
            state: format!("{activity} ({connectivity})"),
        }
    }
}

impl Row for GroupMemberRow {
    fn name(&self) -> &str {
        self.connection_name.as_deref().unwrap_or_default()
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }
}

impl Operation for ListStreamGroupConsumers {
    const NAME: &str = "list_stream_group_consumers";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<GroupMemberRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let stream_name = required("stream", self.stream.as_deref())?;
        let stream = known_stream(broker, &self.vhost, stream_name)?;
        let reference = required("reference", self.reference.as_deref())?;

        let query = ConsumerGroups {
            streams: [stream.group].into(),
        };
        let Some((_, groups)) = protocols::ask_all(broker, &query).await.pop() else {
            return Err(no_leader(&stream));
        };
        let Some(group) = groups.get(reference) else {
            return Err(no_consumer_group(stream_name, reference));
        };

        let mut clients = BTreeMap::new();
        for client in clients_in_vhost(broker, &self.vhost).await? {
            clients.insert(client.connection.session, client);
        }

        let mut rows = Vec::new();
        for member in &group.members {
            let (session, consumer) = *member;
            let client = clients.get(&session);
            let is_active = group.active == Some(*member);
            rows.push(GroupMemberRow::new(
                &self.vhost,
                client,
                consumer,
                is_active,
            ));
        }
        Ok(rows)
    }
}

/// Tells a consumer group's active member again that it is active.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ActivateStreamConsumer {
    pub vhost: String,
    /// The request fails without it.
    pub stream: Option<String>,
    /// The group's name. The request fails without it.
    pub reference: Option<String>,
}

impl Operation for ActivateStreamConsumer {
    const NAME: &str = "activate_stream_consumer";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with_optional("stream", self.stream.as_ref())
            .with_optional("reference", self.reference.as_ref());
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let reference = required("reference", self.reference.as_deref())?;
        let stream = required("stream", self.stream.as_deref())?;

        let command = stream_request::Kind::Activate(reference.into());
        let answer = propose(broker, &self.vhost, stream, command).await?;
        if answer.value.is_none() {
            return Err(no_consumer_group(stream, reference));
        }
        Ok(())
    }
}

fn no_consumer_group(stream: &str, reference: &str) -> Failure {
    let text = format!("stream '{stream}' has no consumer group '{reference}'");
    Failure::new(Cause::NotFound, text)
}

/// Asks for the consumer groups of each of these streams that the node leads.
#[derive(Serialize, Deserialize)]
struct ConsumerGroups {
    streams: BTreeSet<GroupId>,
}

impl Query for ConsumerGroups {
    const NAME: &str = "stream_consumer_groups";
    type Row = (GroupId, ConsumerGroupsByName);
    type Service = Broker;

    async fn answer(self, broker: &Broker) -> Vec<Self::Row> {
        ask_own_leaders(broker, self.streams, &stream::Query::Groups).await
    }
}
