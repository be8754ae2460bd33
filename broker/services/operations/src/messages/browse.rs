//! Lets an operator browse a queue's messages. No message is removed, delivered or counted as
//! delivered. The node of the queue's leader does the work: see [`scan`](super::scan).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Document, Effect, Failure, Handlers, Operation, Scope};

use super::contents::{FirstDeath, PayloadEncoding};
use super::holders;
use super::paging::{MessageSource, Pager, ScanProgress};
use super::properties::MessageProperties;
use super::scan::{Projection, Scan};
use super::sections::Amqp10Sections;
use crate::Broker;

/// The most messages in one page.
pub(super) const ROWS_MAX: u64 = 500;
const COUNT_DEFAULT: u64 = 50;
const BODY_MAX_DEFAULT: u64 = 64 << 10;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListMessages>(broker);
    handlers.add::<ListDeadLetters>(broker);
}

/// The messages that are to be scanned.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
pub struct MessageSelection {
    #[serde(flatten)]
    pub source: MessageSource,
    /// The number of the first message to scan; in a stream, its offset.
    pub from: Option<u64>,
    /// Starts this many messages before the end, unless `from` is set.
    pub last: Option<u64>,
    /// Skips messages published before this time, in milliseconds since 1970.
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
    /// Begins a page of the scan, if the caller may read the messages.
    async fn open<'a>(self, broker: &'a Broker, caller: &'a Caller) -> Result<Pager<'a>, Failure> {
        let origin = if self.reason.is_empty() {
            None
        } else {
            Some(FirstDeath {
                reason: self.reason,
                queue: self.died_in,
                exchange: self.exchange,
            })
        };
        let scan = Scan {
            from: self.from,
            last: self.last,
            since: self.since,
            tail: self.tail,
            search: self.search,
            origin,
            ..Scan::default()
        };
        Pager::open(broker, caller, self.source, scan).await
    }
}

/// Lists the messages of a queue, a delayed exchange or a virtual host, which stay as they are.
///
/// A page ends after about a second, even if it is empty, and has the cursor for the next one.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
pub struct ListMessages {
    #[serde(flatten)]
    pub selection: MessageSelection,
    /// The most messages to list: 50 by default, and at most 500.
    pub count: Option<u64>,
    /// The most bytes of each body that are shown: 64 KiB by default.
    pub body_max: Option<u64>,
}

/// One page of messages.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MessagePage {
    pub messages: Vec<MessageRow>,
    #[serde(flatten)]
    pub progress: ScanProgress,
}

impl Document for MessagePage {}

/// A message in a queue.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MessageRow {
    /// The queue that has the message, unless it is scheduled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue: Option<String>,
    /// The delayed exchange that keeps the message, if it is scheduled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delayed_exchange: Option<String>,
    /// The message's number in the queue; in a stream its offset.
    pub number: u64,
    /// A hash of exchange, routing key, published properties and body.
    pub digest: String,
    pub state: MessageRowState,
    /// The tag of the consumer that holds the message, if it is unacked.
    pub consumer: String,
    /// The name of the connection that holds an unacked message. It is absent if the broker itself
    /// holds the message, or the connection's node does not answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connection: Option<String>,
    /// When an unacked message was delivered, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delivered_at: Option<u64>,
    /// `move` or `discard`, if that happens to an unacked message when its consumer gives it back.
    /// `move` for a delayed message that waits for the target of such a move.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pending_action: Option<String>,
    /// The queue to which a pending move takes the message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pending_target: Option<String>,
    /// When the wait of a delayed or scheduled message ends, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due_at: Option<u64>,
    /// How often the message was delivered before.
    pub deliveries: u64,
    /// When the message was published, in milliseconds since 1970; 0 if the queue does not know.
    pub published_at: u64,
    /// Why the message was last dead-lettered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_death_reason: Option<String>,
    /// The queue that last dead-lettered the message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_death_queue: Option<String>,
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

/// What a message waits for: a consumer (`ready`), its acknowledgement (`unacked`), its retry
/// (`delayed`), or its due time in a delayed exchange (`scheduled`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum MessageRowState {
    #[default]
    Ready,
    Unacked,
    Delayed,
    Scheduled,
}

impl MessageRowState {
    /// The state's name in JSON and in filters.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Unacked => "unacked",
            Self::Delayed => "delayed",
            Self::Scheduled => "scheduled",
        }
    }
}

impl Operation for ListMessages {
    const NAME: &str = "list_messages";
    const ACCESS: Access = Access::Management;
    type Reply = MessagePage;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.selection.source.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<MessagePage, Failure> {
        let count = self.count.unwrap_or(COUNT_DEFAULT).min(ROWS_MAX);
        let body_max = self.body_max.unwrap_or(BODY_MAX_DEFAULT);
        let mut pager = self.selection.open(broker, caller).await?;

        let mut messages = Vec::new();
        loop {
            let projection = Projection::Messages {
                count: count.saturating_sub(messages.len() as u64),
                body_max,
            };
            let Some(mut step) = pager.next_step(&projection).await? else {
                break;
            };
            holders::name_connections(broker, &mut step).await;
            messages.append(&mut step.messages);
            if messages.len() as u64 >= count {
                break;
            }
        }
        Ok(MessagePage {
            messages,
            progress: pager.finish(),
        })
    }
}

/// Counts the dead letters in a queue by their reason and origin.
///
/// A page ends after about a second, and has the cursor for the next one.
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
    #[serde(flatten)]
    pub progress: ScanProgress,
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
        Scope::Vhost(&self.selection.source.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<DeadLetterPage, Failure> {
        let mut pager = self.selection.open(broker, caller).await?;
        let mut groups = Vec::new();
        while let Some(step) = pager.next_step(&Projection::Origins).await? {
            groups.extend(step.groups);
        }
        Ok(DeadLetterPage {
            groups,
            progress: pager.finish(),
        })
    }
}
