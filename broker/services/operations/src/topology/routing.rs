//! Predicts where a message would be routed. Nothing is published.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use warren_api::arguments::table_from_json;
use warren_api::{Access, Caller, Effect, Failure, Handlers, Hint, Operation, Row, Scope};
use warren_machines::metadata::{Queue, QueuePurpose, Unroutable};
use warren_model::exchange::{RoutingCost, RoutingInput};
use warren_model::types::Properties;

use crate::Broker;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<RouteMessage>(broker);
}

/// Lists the queues that a message would go to, without publishing it.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct RouteMessage {
    pub vhost: String,
    pub exchange: String,
    #[serde(default)]
    pub routing_key: String,
    #[serde(default)]
    pub headers: Map<String, Value>,
}

/// A queue that the message would go to.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RoutedQueue {
    /// Only for the tenant filter.
    #[serde(skip)]
    pub vhost: String,
    pub queue: String,
    pub through: RoutedThrough,
}

/// What the queue is for, if the broker keeps it for itself; empty for a client's queue.
#[derive(Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum RoutedThrough {
    /// It is a queue that a client has declared.
    #[default]
    #[serde(rename = "")]
    Nothing,
    /// It hands the message to the subscribers of a protocol such as MQTT.
    Subscribers,
    /// It holds the messages that an exchange delays.
    Delayed,
    /// It holds the recent messages of an exchange.
    History,
}

impl RoutedThrough {
    fn of(queue: &Queue) -> Self {
        match queue.purpose {
            QueuePurpose::Ordinary if queue.is_inbox() => Self::Subscribers,
            QueuePurpose::Ordinary | QueuePurpose::Ended => Self::Nothing,
            QueuePurpose::ProtocolStore => Self::Subscribers,
            QueuePurpose::DelayedMessages => Self::Delayed,
            QueuePurpose::RecentHistory => Self::History,
        }
    }
}

impl Row for RoutedQueue {
    fn name(&self) -> &str {
        &self.queue
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }
}

impl RouteMessage {
    fn failure_of(&self, error: &Unroutable) -> Failure {
        match error {
            Unroutable::NoExchange => Failure::invalid(format!(
                "exchange '{}' in vhost '{}' does not exist",
                self.exchange, self.vhost
            ))
            .with_hint(Hint::OtherVhost),
            Unroutable::TooMuchWork | Unroutable::ExchangeFailed => {
                Failure::invalid(error.to_string())
            }
        }
    }
}

impl Operation for RouteMessage {
    const NAME: &str = "route_message";
    const ACCESS: Access = Access::Management;
    type Reply = Vec<RoutedQueue>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let headers =
            table_from_json(&self.headers).map_err(|error| Failure::invalid(error.to_string()))?;
        let properties = Properties {
            headers: Some(headers.clone()),
            ..Properties::default()
        };
        let message = RoutingInput {
            routing_keys: &[self.routing_key.as_str()],
            headers: Some(&headers),
            properties: &properties.to_bytes(),
            random_number: rand::random(),
            cost: RoutingCost::default(),
            routing_node: broker.own_id(),
        };

        let catalog = broker.catalog();
        let queues = catalog
            .route(&self.vhost, &self.exchange, &message)
            .map_err(|error| self.failure_of(&error))?;
        let rows = queues.iter().map(|queue| RoutedQueue {
            vhost: self.vhost.clone(),
            queue: queue.name.to_string(),
            through: RoutedThrough::of(queue),
        });
        Ok(rows.collect())
    }
}
