//! Shows a ready message to an operator. The message stays in its queue, and no delivery is
//! counted.

use serde_json::{Map, Value, json};
use warren_api::Cause;
use warren_directory::one_shot::ask_queue_with_delivery;
use warren_machines::metadata::Kind;
use warren_model::message::Message;
use warren_proto::queue::{self, reply::Kind as Reply};
use warren_proto::record::{Command, Delivery};

use crate::definitions::arguments::properties_to_json;
use crate::{Broker, Failure, Rows, json};

/// Bytes of the body that are shown.
const SHOWN: usize = 64;

pub(crate) async fn peek(broker: &Broker, vhost: &str, name: &str, position: u32) -> Rows {
    let refused = |text: &str| Failure::new(Cause::Refused, text);
    let queue = broker.view.queue(vhost, name);
    let missing = || {
        refused(&format!(
            "Target queue was not found in virtual host '{vhost}'"
        ))
    };
    let queue = queue.ok_or_else(missing)?;
    if queue.kind == Kind::Stream {
        return Err(refused("Cannot peek into a stream"));
    }
    let get = Command::Get(queue::Get {
        no_ack: true,
        peek_position: position,
        is_acked_by_session: false,
    });
    match ask_queue_with_delivery(broker.directory.clone(), queue.group, &get)
        .await
        .map_err(crate::queues::removal::unanswered)?
    {
        (Reply::GetOk(_), Some(delivery)) => {
            let message = Message::read(&delivery.payload)
                .map_err(|_| refused("the message cannot be read"))?;
            Ok(vec![json(&fields(&message, &delivery))])
        }
        (Reply::GetEmpty(_), _) => Err(refused(
            "Target queue does not have a message at that position",
        )),
        _ => Err(Failure::unavailable()),
    }
}

/// The message's fields, with the names that rabbitmq-queues prints.
fn fields(message: &Message<'_>, delivery: &Delivery) -> Map<String, Value> {
    let text = |bytes: &[u8]| json!(String::from_utf8_lossy(bytes));
    let mut fields = properties_to_json(&message.properties().unwrap_or_default());
    if let Some(Value::Object(headers)) = fields.remove("headers") {
        fields.extend(
            headers
                .into_iter()
                .map(|(name, value)| (format!("header.{name}"), value)),
        );
    }
    fields.extend(
        crate::queues::sections::to_json(&delivery.payload, SHOWN)
            .map(|sections| ("amqp10".to_owned(), sections)),
    );
    let body = message.body(&delivery.payload);
    let shown = body.get(..SHOWN).unwrap_or(&body);
    fields.extend([
        (
            "header.x-delivery-count".to_owned(),
            json!(delivery.failed_delivery_count),
        ),
        ("exchange".to_owned(), text(message.stored.exchange)),
        (
            "routing_keys".to_owned(),
            json!([text(message.stored.routing_key)]),
        ),
        (format!("payload (max {SHOWN} bytes)"), text(shown)),
    ]);
    fields
}
