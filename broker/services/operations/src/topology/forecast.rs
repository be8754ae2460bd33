//! Predicts the effect of publishing a message. Nothing is changed.

use serde_json::json;
use warren_api::Request;
use warren_machines::metadata::{Queue, QueuePurpose, Unroutable};
use warren_model::exchange::{RoutingCost, RoutingInput};
use warren_model::types::Properties;

use crate::definitions::arguments::table_from_json;
use crate::{Broker, Failure, Rows, json};

/// A row for each queue that a message with this routing key and these headers would go to.
pub(crate) fn route(broker: &Broker, request: &Request) -> Rows {
    let (vhost, exchange, wrong) = (
        request.name("vhost"),
        request.name("exchange"),
        Failure::invalid,
    );
    let keys = [request.text("routing_key")?];
    let headers =
        table_from_json(&request.object("headers")?).map_err(|error| wrong(error.to_string()))?;
    let properties = Properties {
        headers: Some(headers.clone()),
        ..Properties::default()
    };
    let arrival = RoutingInput {
        routing_keys: &keys,
        headers: Some(&headers),
        properties: &properties.to_bytes(),
        random_number: rand::random(),
        cost: RoutingCost::default(),
        routing_node: broker.directory.node(),
    };
    let catalog = broker.view.catalog();
    let queues = catalog
        .route(vhost, exchange, &arrival)
        .map_err(|error| match error {
            Unroutable::NoExchange => wrong(format!(
                "exchange '{exchange}' in vhost '{vhost}' does not exist"
            )),
            Unroutable::TooMuchWork | Unroutable::ExchangeFailed => wrong(error.to_string()),
        })?;
    // An exchange may keep the message in its hidden queue, or hand it to a protocol's.
    let through = |queue: &Queue| match queue.purpose {
        QueuePurpose::Ordinary if queue.is_inbox() => "subscribers",
        QueuePurpose::ProtocolStore => "subscribers",
        QueuePurpose::Ordinary | QueuePurpose::Ended => "",
        QueuePurpose::DelayedMessages => "delayed",
        QueuePurpose::RecentHistory => "history",
    };
    Ok(queues
        .iter()
        .map(|queue| json(&json!({"queue": queue.name.as_str(), "through": through(queue)})))
        .collect())
}
