//! Shows a ready message to an operator. The message stays in its queue, and no delivery is
//! counted.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use warren_api::{Access, Caller, Document, Effect, Failure, Handlers, Operation, Scope};
use warren_directory::one_shot::ask_queue_with_delivery;
use warren_machines::metadata::Kind;
use warren_model::message::Message;
use warren_proto::queue::{self, reply::Kind as Reply};
use warren_proto::record::{Command, Delivery};

use super::properties::MessageProperties;
use super::sections::Amqp10Sections;
use crate::Broker;
use crate::queues::removal::unanswered;

/// How many bytes of the body are shown.
const SHOWN_LEN: usize = 64;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<Peek>(broker);
}

/// Shows a ready message of a queue, which stays where it is.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Peek {
    pub vhost: String,
    pub queue: String,
    /// The message's position among the ready messages, counted from 1.
    pub position: u32,
}

/// A message as the keys and values that `rabbitmq-queues peek` prints: its properties, a key
/// `header.NAME` for each header, its exchange and routing key, and the start of its body.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct PeekedMessage(pub Map<String, Value>);

impl Document for PeekedMessage {}

impl Operation for Peek {
    const NAME: &str = "peek";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = PeekedMessage;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<PeekedMessage, Failure> {
        let vhost = &self.vhost;
        let Some(queue) = broker.view.queue(vhost, &self.queue) else {
            let text = format!("Target queue was not found in virtual host '{vhost}'");
            return Err(Failure::refused(text));
        };
        if queue.kind == Kind::Stream {
            return Err(Failure::refused("Cannot peek into a stream"));
        }
        // Position 0 would be an ordinary get, which removes the message.
        if self.position == 0 {
            return Err(no_such_position());
        }

        let get = Command::Get(queue::Get {
            no_ack: true,
            peek_position: self.position,
            is_acked_by_session: false,
        });
        let reply = ask_queue_with_delivery(broker.directory.clone(), queue.group, &get).await;
        match reply.map_err(unanswered)? {
            (Reply::GetOk(_), Some(delivery)) => PeekedMessage::of(&delivery),
            (Reply::GetEmpty(_), _) => Err(no_such_position()),
            _ => Err(Failure::unavailable()),
        }
    }
}

fn no_such_position() -> Failure {
    Failure::refused("Target queue does not have a message at that position")
}

impl PeekedMessage {
    fn of(delivery: &Delivery) -> Result<Self, Failure> {
        let stored = &delivery.payload;
        let message =
            Message::read(stored).map_err(|_| Failure::refused("the message cannot be read"))?;
        let mut properties = MessageProperties::from(&message.properties().unwrap_or_default());
        let headers = properties.headers.take().unwrap_or_default();

        let mut peeked = match serde_json::to_value(properties) {
            Ok(Value::Object(properties)) => Self(properties),
            _ => Self::default(),
        };
        for (name, value) in headers {
            peeked.set(&format!("header.{name}"), value);
        }
        if let Some(sections) = Amqp10Sections::decode(stored, SHOWN_LEN) {
            peeked.set("amqp10", serde_json::to_value(sections).ok());
        }
        peeked.set("header.x-delivery-count", delivery.failed_delivery_count);
        peeked.set("exchange", String::from_utf8_lossy(message.stored.exchange));
        let routing_key = String::from_utf8_lossy(message.stored.routing_key);
        peeked.set("routing_keys", vec![routing_key]);

        let body = message.body(stored);
        let shown = String::from_utf8_lossy(body.get(..SHOWN_LEN).unwrap_or(&body));
        peeked.set(&format!("payload (max {SHOWN_LEN} bytes)"), shown);
        Ok(peeked)
    }

    fn set(&mut self, key: &str, value: impl Into<Value>) {
        self.0.insert(key.to_owned(), value.into());
    }
}
