//! Lets an operator browse a queue's messages. No message is removed, delivered or counted as
//! delivered. The node of the queue's leader does the work: see [`scan`](super::scan).

use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Cause, Document, Effect, Failure, Handlers, Operation, Scope};
use warren_proto::record::SessionId;

use super::contents::{FirstDeath, PayloadEncoding, check_search};
use super::properties::MessageProperties;
use super::scan::{self, Projection, Scan};
use super::sections::Amqp10Sections;
use super::{check_read_permission, known_queue};
use crate::{Broker, user_sessions};

const COUNT_DEFAULT: u64 = 50;
const BODY_MAX_DEFAULT: u64 = 64 << 10;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListMessages>(broker);
    handlers.add::<ListDeadLetters>(broker);
}

/// The messages of a queue that are to be scanned.
#[derive(Deserialize, JsonSchema)]
pub struct MessageSelection {
    pub vhost: String,
    pub queue: String,
    /// The number of the first message to scan; in a stream, its offset.
    pub from: Option<u64>,
    /// Starts this many messages before the end, unless `from` is set.
    pub last: Option<u64>,
    /// Skips messages published before this time, in milliseconds since 1970. Transient queues
    /// record no times and ignore it.
    #[serde(default)]
    pub since: u64,
    /// Reads samples of the arriving messages instead of the stored messages. `from` is then a
    /// sample number; without it, the reply only says which number comes next.
    #[serde(default)]
    pub tail: bool,
    /// Case-insensitive search terms. Each must occur in the exchange, routing key, properties,
    /// headers or body.
    #[serde(default)]
    pub search: String,
    /// Only the messages that were first dead-lettered for this reason, by the queue `died_in`,
    /// after they were published to `exchange`.
    #[serde(default)]
    pub reason: String,
    /// With `reason`: the queue that first dead-lettered the messages.
    #[serde(default)]
    pub died_in: String,
    /// With `reason`: the exchange that the messages were published to.
    #[serde(default)]
    pub exchange: String,
}

impl MessageSelection {
    /// Has the queue's leader scan the messages, if the caller may read them.
    async fn scan<Page: DeserializeOwned>(
        self,
        broker: &Broker,
        caller: &Caller,
        projection: Projection,
    ) -> Result<Page, Failure> {
        let queue = known_queue(broker, &self.vhost, &self.queue)?;
        check_read_permission(broker, caller, &self.vhost, &self.queue).await?;
        queue
            .check_exclusive_access(SessionId::SYSTEM)
            .map_err(|refusal| user_sessions::failure_of(refusal.into()))?;
        check_search(&self.search)?;

        let page = scan::ask_leader(broker, queue.group, self.into_scan(), projection).await;
        let text = "the queue's leader did not answer in time";
        page.ok_or_else(|| Failure::new(Cause::Temporary, text))
    }

    fn into_scan(self) -> Scan {
        let origin = if self.reason.is_empty() {
            None
        } else {
            Some(FirstDeath {
                reason: self.reason,
                queue: self.died_in,
                exchange: self.exchange,
            })
        };
        Scan {
            from: self.from,
            last: self.last,
            since: self.since,
            tail: self.tail,
            search: self.search,
            origin,
        }
    }
}

/// Lists messages of a queue, which stay as they are.
///
/// A scan stops after a second, and returns the position to continue from.
#[derive(Deserialize, JsonSchema)]
pub struct ListMessages {
    #[serde(flatten)]
    pub selection: MessageSelection,
    /// The most messages to list: 50 by default, and at most 500.
    pub count: Option<u64>,
    /// The most bytes of each body that are shown: 64 KiB by default.
    pub body_max: Option<u64>,
}

/// One page of a queue's messages.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MessagePage {
    pub messages: Vec<MessageRow>,
    /// The number of messages scanned.
    pub scanned: u64,
    /// The position to continue from; null at the end of the queue.
    pub next: Option<u64>,
}

impl Document for MessagePage {}

/// A message in a queue.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MessageRow {
    /// The message's number in the queue; in a stream its offset.
    pub number: u64,
    /// A hash of exchange, routing key, published properties and body.
    pub digest: String,
    pub state: MessageRowState,
    /// The tag of the consumer that holds the message, if it is unacked.
    pub consumer: String,
    /// How often the message was delivered before.
    pub deliveries: u64,
    /// When the message was published, in milliseconds since 1970; 0 if the queue does not know.
    pub published_at: u64,
    pub exchange: String,
    pub routing_key: String,
    pub properties: MessageProperties,
    /// The sections of an AMQP 1.0 message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub amqp10: Option<Amqp10Sections>,
    /// The length of the whole body.
    pub payload_bytes: u64,
    /// The body, truncated to the requested length.
    pub payload: String,
    /// `base64` if the body is not UTF-8.
    pub payload_encoding: PayloadEncoding,
}

/// Whether a message waits for a consumer, for its acknowledgement, or for its due time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum MessageRowState {
    #[default]
    Ready,
    Unacked,
    Delayed,
}

impl Operation for ListMessages {
    const NAME: &str = "list_messages";
    const ACCESS: Access = Access::Management;
    type Reply = MessagePage;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.selection.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<MessagePage, Failure> {
        let projection = Projection::Messages {
            count: self.count.unwrap_or(COUNT_DEFAULT),
            body_max: self.body_max.unwrap_or(BODY_MAX_DEFAULT),
        };
        self.selection.scan(broker, caller, projection).await
    }
}

/// Counts the dead letters in a queue by their reason and origin.
///
/// A scan stops after a second, and returns the position to continue from.
#[derive(Deserialize, JsonSchema)]
pub struct ListDeadLetters {
    #[serde(flatten)]
    pub selection: MessageSelection,
}

/// One page of a queue's messages, grouped by origin.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DeadLetterPage {
    pub groups: Vec<DeadLetterGroup>,
    /// The number of messages scanned.
    pub scanned: u64,
    /// The position to continue from; null at the end of the queue.
    pub next: Option<u64>,
}

impl Document for DeadLetterPage {}

/// Dead letters with the same origin.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DeadLetterGroup {
    pub origin: FirstDeath,
    pub count: u64,
    /// The earliest time at which one of them was first dead-lettered, in seconds since 1970.
    pub oldest: u64,
    /// The latest time at which one of them was first dead-lettered, in seconds since 1970.
    pub newest: u64,
    /// The first few distinct routing keys.
    pub routing_keys: Vec<String>,
}

impl Operation for ListDeadLetters {
    const NAME: &str = "list_dead_letters";
    const ACCESS: Access = Access::Management;
    type Reply = DeadLetterPage;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.selection.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<DeadLetterPage, Failure> {
        let projection = Projection::Origins;
        self.selection.scan(broker, caller, projection).await
    }
}
