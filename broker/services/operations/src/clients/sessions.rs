//! The rows of AMQP 1.0 sessions and links, with the fields of RabbitMQ's HTTP API. Windows and ids
//! count transfer frames.

use serde_json::{Value as Json, json};
use warren_model::amqp10::Value;
use warren_session::session::describe::{ConnectionInfo, LinkInfo};

use crate::messages::sections::show;

/// A filter with more values is shown without them. As JSON, they take many times the memory that
/// the client pays for.
const FILTER_VALUES_MAX: usize = 64;

pub(crate) fn sessions(connection: &ConnectionInfo) -> impl Iterator<Item = String> {
    connection.channels.iter().filter_map(|channel| {
        let session = channel.amqp10.as_ref()?;
        let row = json!({
            "connection": connection.name,
            "channel_number": channel.number,
            "handle_max": session.handle_max,
            "next_incoming_id": session.next_incoming_id,
            "incoming_window": session.incoming_window,
            "next_outgoing_id": session.next_outgoing_id,
            "remote_incoming_window": session.remote_incoming_window,
            "remote_outgoing_window": session.remote_outgoing_window,
            "outgoing_unsettled_deliveries": channel.gauges.messages_unacknowledged,
            "incoming_links": session.incoming_links.iter().map(incoming).collect::<Json>(),
            "outgoing_links": session.outgoing_links.iter().map(outgoing).collect::<Json>(),
        });
        Some(row.to_string())
    })
}

pub(crate) fn links(connection: &ConnectionInfo) -> Vec<String> {
    let mut rows = Vec::new();
    for channel in &connection.channels {
        let Some(session) = &channel.amqp10 else {
            continue;
        };
        for (direction, links) in [
            ("incoming", &session.incoming_links),
            ("outgoing", &session.outgoing_links),
        ] {
            for link in links {
                let row = json!({
                    "connection": connection.name,
                    "channel_number": channel.number,
                    "handle": link.handle,
                    "link_name": link.name,
                    "direction": direction,
                    "address": link.address.as_deref().unwrap_or_default(),
                    "delivery_count": link.delivery_count,
                    "credit": link.credit,
                });
                rows.push(row.to_string());
            }
        }
    }
    rows
}

fn incoming(link: &LinkInfo) -> Json {
    json!({
        "handle": link.handle,
        "link_name": link.name,
        "snd_settle_mode": match link.is_settled {
            Some(true) => "settled",
            Some(false) => "unsettled",
            None => "mixed",
        },
        "target_address": link.address,
        "max_message_size": link.max_message_size,
        "delivery_count": link.delivery_count,
        "credit": link.credit,
        "unconfirmed_messages": link.unconfirmed_count,
    })
}

fn outgoing(link: &LinkInfo) -> Json {
    json!({
        "handle": link.handle,
        "link_name": link.name,
        "source_address": link.address,
        "queue_name": link.queue.as_ref().map_or("", |queue| queue.as_str()),
        "send_settled": link.is_settled == Some(true),
        "max_message_size": link.max_message_size.map_or_else(|| json!("unlimited"), Json::from),
        "filter": Value::from_trusted(&link.filter).map_entries().take(FILTER_VALUES_MAX).filter_map(filter).collect::<Json>(),
        "delivery_count": link.delivery_count,
        "credit": link.credit,
        "consumer_timeout": link.has_timed_out,
    })
}

fn filter((name, filter): (Value<'_>, Value<'_>)) -> Option<Json> {
    let Value::Described(described) = filter else {
        return None;
    };
    let entry = |(key, value)| json!({"key": show(key), "value": show(value)});
    let value = match described.value() {
        _ if filter.validate_and_count_elements().ok()? > FILTER_VALUES_MAX => "...".into(),
        map @ Value::Map(_) => map.map_entries().map(entry).collect(),
        other => show(other),
    };
    Some(json!({"name": name.as_str(), "descriptor": show(described.descriptor()), "value": value}))
}
