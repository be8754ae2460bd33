//! Publishes one message in a session of the caller's user.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use warren_api::{
    Access, Caller, Cause, Details, Document, Effect, Failure, Handlers, Operation, Scope,
};
use warren_session::internal::OutgoingMessage;
use warren_session::session::{Confirm, Reason, Refusal};

use super::properties::{self, MessageProperties};
use super::sections;
use crate::Broker;
use crate::user_sessions::{self, check_encoded_len, failure_with_reply_code, short};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<PublishMessage>(broker);
}

/// Publishes a message, and waits for its confirm.
#[derive(Deserialize, JsonSchema)]
pub struct PublishMessage {
    pub vhost: String,
    pub exchange: String,
    pub routing_key: String,
    /// The properties of an AMQP 0-9-1 message. Required unless `amqp10` is given.
    #[serde(default)]
    #[schemars(with = "MessageProperties", extend("x-required-unless" = "amqp10"))]
    pub properties: Map<String, Value>,
    /// Publishes an AMQP 1.0 message with these sections: `header`, `message_annotations`,
    /// `properties` and `application_properties`. Its `body` is `data` or `amqp-value`.
    pub amqp10: Option<Map<String, Value>>,
    /// The message's body.
    // The type is a list, so that the form leaves a wrong value to the handler, which has
    // RabbitMQ's text for it.
    #[schemars(extend("type" = ["string"]))]
    pub payload: Value,
    /// How `payload` is written.
    #[schemars(extend("enum" = ["string", "base64"]))]
    pub payload_encoding: String,
}

/// The outcome of publishing a message.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PublishedMessage {
    /// Whether the message has reached a queue.
    pub routed: bool,
}

impl Document for PublishedMessage {}

impl Operation for PublishMessage {
    const NAME: &str = "publish_message";
    const ACCESS: Access = Access::Management;
    type Reply = PublishedMessage;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with("exchange", &self.exchange)
            .with("routing_key", &self.routing_key);
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<PublishedMessage, Failure> {
        let catalog = broker.catalog();
        if catalog.vhost(&self.vhost).is_none() {
            return Err(Failure::missing("vhost_not_found"));
        }
        if catalog.exchange(&self.vhost, &self.exchange).is_none() {
            return Err(Failure::missing("exchange_not_found"));
        }

        let vhost = self.vhost.clone();
        let message = self.into_message()?;
        let outcome = publish(broker, caller, &vhost, &message).await;
        match outcome.map_err(failure_with_reply_code)? {
            Outcome::Confirmed { routed } => {
                broker.caches.invalidate();
                Ok(PublishedMessage { routed })
            }
            Outcome::Nacked if broker.has_majority() => {
                let text = "a queue refused the message";
                let refusal = Refusal::new(Reason::PreconditionFailed, text);
                Err(failure_with_reply_code(refusal))
            }
            Outcome::Nacked => {
                let text = "the message was not confirmed";
                Err(Failure::new(Cause::Unavailable, text))
            }
        }
    }
}

impl PublishMessage {
    fn into_message(self) -> Result<OutgoingMessage, Failure> {
        let payload = decode_payload(self.payload, &self.payload_encoding)?;
        let (properties, body) = match self.amqp10 {
            None => {
                let properties = properties::read(&self.properties)?;
                (Some(properties.to_bytes()), payload)
            }
            Some(given) if self.properties.is_empty() => {
                let message = sections::encode(given, &payload).map_err(Failure::invalid)?;
                (None, message)
            }
            Some(_) => {
                let text = "a message has either properties or amqp10";
                return Err(Failure::invalid(text));
            }
        };

        Ok(OutgoingMessage {
            exchange: short(&self.exchange).map_err(failure_with_reply_code)?,
            routing_key: short(&self.routing_key).map_err(failure_with_reply_code)?,
            properties,
            body,
            forwarding: None,
        })
    }
}

fn decode_payload(payload: Value, encoding: &str) -> Result<Bytes, Failure> {
    let Value::String(payload) = payload else {
        return Err(Failure::invalid("payload_not_string"));
    };
    match encoding {
        "string" => Ok(payload.into()),
        "base64" => match BASE64.decode(payload) {
            Ok(decoded) => Ok(decoded.into()),
            Err(_) => Err(Failure::invalid("payload is not base64")),
        },
        other => Err(Failure::invalid(format!("unsupported_encoding {other}"))),
    }
}

enum Outcome {
    Confirmed { routed: bool },
    Nacked,
}

async fn publish(
    broker: &Broker,
    caller: &Caller,
    vhost: &str,
    message: &OutgoingMessage,
) -> Result<Outcome, Refusal> {
    let mut client = user_sessions::open(broker, caller, vhost).await?;
    if let Some(properties) = &message.properties
        && let Ok(sessions) = broker.user_sessions()
    {
        check_encoded_len("properties", properties.len(), sessions.limits())?;
    }

    let routed = client.publish(message).await?;
    if let Confirm::Nack { .. } = client.next_confirm().await? {
        return Ok(Outcome::Nacked);
    }
    client.close().await?;
    Ok(Outcome::Confirmed { routed })
}
