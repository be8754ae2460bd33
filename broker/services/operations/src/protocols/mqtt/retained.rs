//! Lists, reads and deletes retained MQTT messages.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{
    Access, Caller, Cause, Details, Document, Effect, Failure, Handlers, Operation, Query, Scope,
};
use warren_machines::auth::PermissionCheck;
use warren_machines::metadata;
use warren_mqtt::store::{StorePage, StoreQuery};
use warren_mqtt::wire::request;
use warren_proto::GroupId;

use super::{settings, store};
use crate::Broker;
use crate::messages::browse::MessageRow;
use crate::messages::scan;
use crate::protocols;
use crate::topology::Deleted;

/// A retained payload is truncated to this size.
const PAYLOAD_BYTES_MAX: u64 = 1 << 20;
/// The most attempts to read a retained message. An attempt fails if the message is replaced
/// between its lookup and its read.
const READ_ATTEMPTS_MAX: usize = 5;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListRetainedMessages>(broker);
    handlers.add::<GetRetainedMessage>(broker);
    handlers.add::<DeleteRetainedMessage>(broker);
    handlers.add_query::<ReadRetained>(broker);
}

/// Lists one page of a virtual host's retained messages, without their payloads.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListRetainedMessages {
    pub vhost: String,
    /// Only topics that begin with this.
    #[serde(default)]
    pub prefix: String,
    /// The routing key at which the page begins.
    #[serde(default)]
    pub from: String,
    /// The most messages on the page, up to 1000.
    #[serde(default = "store::default_count")]
    pub count: usize,
}

/// Retained messages in the order of their routing keys.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RetainedMessagePage {
    pub items: Vec<RetainedMessageRow>,
    /// The `from` of the next page; null on the last page.
    pub next: Option<String>,
    /// The number of all retained messages in the virtual host.
    pub total: usize,
}

impl Document for RetainedMessagePage {}

#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RetainedMessageRow {
    pub topic: String,
    pub routing_key: String,
    /// The message's stored size, with its topic and properties.
    pub bytes: u32,
    /// Milliseconds since 1970; null if the message never expires.
    pub expires_at: Option<u64>,
}

impl RetainedMessageRow {
    /// The columns that an operator can choose, in the order in which they are offered.
    pub const COLUMNS: &[&str] = &["topic", "routing_key", "bytes", "expires_at"];
}

impl Operation for ListRetainedMessages {
    const NAME: &str = "list_retained_messages";
    const ACCESS: Access = Access::Management;
    type Reply = RetainedMessagePage;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<RetainedMessagePage, Failure> {
        let query = StoreQuery {
            is_for_retained: true,
            prefix: routing_key(broker, &self.prefix)?,
            from: self.from,
            count: self.count,
        };
        let page = store::fetch_page(broker, &self.vhost, query).await?;

        let topics = settings(broker).topics;
        let mut items = Vec::new();
        for retained in &page.retained {
            let mut topic = String::new();
            topics.write_topic(&retained.key, &mut topic);
            items.push(RetainedMessageRow {
                topic,
                routing_key: retained.key.to_string(),
                bytes: retained.len,
                expires_at: retained.expires_ms,
            });
        }
        Ok(RetainedMessagePage {
            items,
            next: page.next,
            total: page.retained_len,
        })
    }
}

/// Shows a topic's retained message. A user needs the permission to read the topic.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct GetRetainedMessage {
    pub vhost: String,
    pub topic: String,
}

/// A retained message, with at most 1 MiB of its payload.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct RetainedMessage(pub MessageRow);

impl Document for RetainedMessage {}

impl Operation for GetRetainedMessage {
    const NAME: &str = "get_retained_message";
    const ACCESS: Access = Access::Management;
    type Reply = RetainedMessage;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<RetainedMessage, Failure> {
        let key = routing_key(broker, &self.topic)?;
        check_topic_access(broker, caller, &self.vhost, &key, metadata::Access::Read).await?;
        let Some(group) = store::group_of(broker, &self.vhost)? else {
            return Err(no_retained_message(&self.topic));
        };

        let mut answers = protocols::ask_all(broker, &ReadRetained { group, key }).await;
        let found = answers.pop().ok_or_else(store::no_leader)?;
        let message = found.ok_or_else(|| no_retained_message(&self.topic))?;
        Ok(RetainedMessage(message))
    }
}

/// Deletes a topic's retained message. A user needs the permission to publish to the topic.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DeleteRetainedMessage {
    pub vhost: String,
    pub topic: String,
}

impl Operation for DeleteRetainedMessage {
    const NAME: &str = "delete_retained_message";
    const ACCESS: Access = Access::Management;
    type Reply = Deleted;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("topic", &self.topic))
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Deleted, Failure> {
        let key = routing_key(broker, &self.topic)?;
        check_topic_access(broker, caller, &self.vhost, &key, metadata::Access::Write).await?;

        let deletion = request::Kind::DeleteRetained(key);
        let missing = no_retained_message(&self.topic);
        store::delete(broker, &self.vhost, deletion, missing).await?;
        Ok(Deleted {
            messages_removed: Some(1),
        })
    }
}

fn routing_key(broker: &Broker, topic: &str) -> Result<String, Failure> {
    let key = settings(broker).topics.to_routing_key(topic);
    key.ok_or_else(|| Failure::invalid("the topic is too long"))
}

/// Checks that the caller has this access to MQTT's exchange, and to the topic with this routing
/// key.
async fn check_topic_access(
    broker: &Broker,
    caller: &Caller,
    vhost: &str,
    routing_key: &str,
    access: metadata::Access,
) -> Result<(), Failure> {
    let exchange = settings(broker).exchange.as_str();
    let permissions = [
        PermissionCheck::Exchange(access, exchange),
        PermissionCheck::Topic(access, exchange, routing_key),
    ];
    broker
        .authority
        .check_permissions(caller, vhost, &permissions)
        .await
}

fn no_retained_message(topic: &str) -> Failure {
    let text = format!("topic '{topic}' has no retained message");
    Failure::new(Cause::NotFound, text)
}

/// Asks for the retained message with this routing key. Only the node that leads the store answers
/// with a row, which is null if there is no such message.
#[derive(Serialize, Deserialize)]
struct ReadRetained {
    group: GroupId,
    key: String,
}

impl Query for ReadRetained {
    const NAME: &str = "mqtt_retained_here";
    type Row = Option<MessageRow>;
    type Service = Broker;

    async fn answer(self, broker: &Broker) -> Vec<Option<MessageRow>> {
        for _ in 0..READ_ATTEMPTS_MAX {
            match self.attempt(broker).await {
                Attempt::Found(message) => return vec![Some(*message)],
                Attempt::Absent => return vec![None],
                Attempt::NotLeader => break,
                Attempt::Replaced => {}
            }
        }
        Vec::new()
    }
}

/// The outcome of one attempt to read a retained message.
enum Attempt {
    Found(Box<MessageRow>),
    Absent,
    /// The message was replaced between its lookup and its read.
    Replaced,
    NotLeader,
}

impl ReadRetained {
    async fn attempt(&self, broker: &Broker) -> Attempt {
        let lookup = StoreQuery {
            is_for_retained: true,
            from: self.key.clone(),
            count: 1,
            ..StoreQuery::default()
        };
        let page = protocols::query_here::<StorePage>(broker, self.group, &lookup).await;
        let Some(page) = page else {
            return Attempt::NotLeader;
        };
        let number = match page.retained.first() {
            Some(found) if *found.key == *self.key => found.number.get(),
            _ => return Attempt::Absent,
        };

        let reading = scan::first_message_here(broker, self.group, number, PAYLOAD_BYTES_MAX);
        let Some(page) = reading.await else {
            return Attempt::NotLeader;
        };
        match page.messages.into_iter().next() {
            Some(message) if message.number == number => Attempt::Found(Box::new(message)),
            _ => Attempt::Replaced,
        }
    }
}
