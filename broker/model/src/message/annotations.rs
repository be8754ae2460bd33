//! What the broker adds to a message, and the headers in which AMQP 0-9-1 clients, operators and
//! exchanges see it.
//!
//! [`Annotations`] are stored with the message. A [`DeliveryAnnotation`] comes from the queue that
//! delivers the message. Both replace the publisher's headers of the same names.
//!
//! A message's *deaths* are the times that it was dead-lettered, as in RabbitMQ's `x-death` header.

use bytes::Bytes;
use warren_proto::queue::{Annotations, Death};

use super::DELAY_HEADER;
use super::interceptors::{ARRIVAL_TIME_HEADER, ROUTED_BY_HEADER};
use crate::amqp10::convert::add_modified_annotations_as_headers;
use crate::types::{Table, Value};

/// The header that lists a message's deaths: the times it was dead-lettered.
const X_DEATH_HEADER: &str = "x-death";
/// The headers with the exchange, the queue and the reason of a message's first death.
const FIRST_DEATH_HEADERS: [&str; 3] = [
    "x-first-death-exchange",
    "x-first-death-queue",
    "x-first-death-reason",
];
/// The headers with the exchange, the queue and the reason of a message's latest death.
const LAST_DEATH_HEADERS: [&str; 3] = [
    "x-last-death-exchange",
    "x-last-death-queue",
    "x-last-death-reason",
];

/// What a queue adds to one delivery.
#[derive(Clone, Copy, Debug)]
pub enum DeliveryAnnotation {
    /// A quorum queue's counts of the message's earlier deliveries.
    DeliveryCounts {
        /// How often the queue has delivered the message before.
        acquired_count: u32,
        /// How many of the earlier deliveries have failed.
        failed_count: u32,
    },
    /// The message's offset in a stream.
    StreamOffset(u64),
}

impl DeliveryAnnotation {
    /// Writes the annotation into `headers`, replacing the publisher's values.
    pub(super) fn write_headers(self, headers: &mut Table) {
        match self {
            Self::DeliveryCounts {
                acquired_count,
                failed_count,
            } => {
                headers.remove("x-delivery-count");
                headers.insert("x-acquired-count", i64::from(acquired_count));
                if failed_count > 0 {
                    headers.insert("x-delivery-count", i64::from(failed_count));
                }
            }
            Self::StreamOffset(offset) => {
                let offset = i64::try_from(offset).unwrap_or(i64::MAX);
                replace_header(headers, "x-stream-offset", offset.into());
            }
        }
    }
}

/// Writes a message's stored annotations into `headers`. If the message was delayed, its `x-delay`
/// header is written as a negative number, so that no exchange delays the message again.
pub fn write_headers(annotations: &Annotations, headers: &mut Table) {
    if let Some(received_ms) = annotations.received_ms
        && (annotations.overwrites_timestamp || !headers.contains(ARRIVAL_TIME_HEADER))
    {
        replace_header(
            headers,
            ARRIVAL_TIME_HEADER,
            received_ms.cast_signed().into(),
        );
    }
    if let Some(node) = &annotations.routed_by
        && (annotations.overwrites_routed_by || !headers.contains(ROUTED_BY_HEADER))
    {
        replace_header(headers, ROUTED_BY_HEADER, long_str(node));
    }
    if !annotations.modified.is_empty() {
        add_modified_annotations_as_headers(&annotations.modified, headers);
    }
    if let Some(delayed_ms) = annotations.delayed_ms {
        headers.insert(DELAY_HEADER, delayed_ms.saturating_neg());
    }

    if let Some(summary) = first_and_last_death_headers(&annotations.deaths) {
        let deaths = annotations.deaths.iter().map(death_to_table).collect();
        replace_header(headers, X_DEATH_HEADER, Value::Array(deaths));
        for (name, text) in summary {
            replace_header(headers, name, long_str(text));
        }
    }
}

/// Removes all headers called `name`, since a publisher may have sent several, and appends one.
fn replace_header(headers: &mut Table, name: &'static str, value: Value) {
    headers.remove(name);
    headers.insert(name, value);
}

/// The names and values of the `x-first-death-*` and `x-last-death-*` headers; `None` if the
/// message was never dead-lettered.
pub(crate) fn first_and_last_death_headers(
    deaths: &[Death],
) -> Option<impl Iterator<Item = (&'static str, &str)>> {
    // The latest death stands first in the list.
    let last = deaths.first()?;
    let first = deaths.iter().find(|death| death.is_first).unwrap_or(last);

    let first_values = [&*first.exchange, &first.queue, &first.reason];
    let last_values = [&*last.last_exchange, &last.queue, &last.reason];
    let first_headers = FIRST_DEATH_HEADERS.into_iter().zip(first_values);
    let last_headers = LAST_DEATH_HEADERS.into_iter().zip(last_values);
    Some(first_headers.chain(last_headers))
}

/// Converts the record of a dead-lettering to an element of the header `x-death`.
fn death_to_table(death: &Death) -> Value {
    let mut table = Table::new();
    if let Some(expiration) = &death.expiration {
        table.insert("original-expiration", long_str(expiration));
    }
    table.insert("count", death.count);
    table.insert("reason", long_str(&death.reason));
    table.insert("queue", long_str(&death.queue));
    table.insert("time", Value::Timestamp(death.time_ms / 1_000));
    table.insert("exchange", long_str(&death.exchange));
    let keys = death.routing_keys.iter().map(|key| long_str(key)).collect();
    table.insert("routing-keys", Value::Array(keys));
    Value::Table(table)
}

/// Reads the dead-lettering history from the `x-death` header of a message that a client has
/// published again. Skips malformed entries.
pub fn parse_x_death_header(headers: &Table) -> Vec<Death> {
    let [_, first_queue, first_reason] = FIRST_DEATH_HEADERS.map(|name| get_str(headers, name));

    let mut deaths = Vec::new();
    for element in get_array(headers, X_DEATH_HEADER) {
        let Some(mut death) = element.as_table().and_then(death_from_table) else {
            continue;
        };
        death.is_first = first_queue == Some(&death.queue) && first_reason == Some(&death.reason);
        deaths.push(death);
    }
    deaths
}

/// Reads an element of the header `x-death`, which does not say whether it is the first death.
/// Returns `None` if a required field is missing or has the wrong type.
fn death_from_table(table: &Table) -> Option<Death> {
    let seconds = match table.get("time")? {
        Value::Timestamp(seconds) => *seconds,
        other => other.as_i64()?.unsigned_abs(),
    };
    let time_ms = seconds.saturating_mul(1_000);
    let exchange = get_str(table, "exchange")?;
    let routing_keys = get_array(table, "routing-keys")
        .iter()
        .filter_map(Value::as_str);

    Some(Death {
        is_first: false,
        queue: get_str(table, "queue")?.to_owned(),
        reason: get_str(table, "reason")?.to_owned(),
        count: table.get("count")?.as_i64()?,
        time_ms,
        exchange: exchange.to_owned(),
        routing_keys: routing_keys.map(str::to_owned).collect(),
        expiration: get_str(table, "original-expiration").map(str::to_owned),
        last_time_ms: time_ms,
        last_exchange: exchange.to_owned(),
        is_replayed: false,
    })
}

fn get_str<'a>(table: &'a Table, name: &str) -> Option<&'a str> {
    table.get(name)?.as_str()
}

/// The elements of the array `name`; none if the field is missing or has another type.
fn get_array<'a>(table: &'a Table, name: &str) -> &'a [Value] {
    table
        .get(name)
        .and_then(Value::as_array)
        .unwrap_or_default()
}

/// Copies `text` into a field value.
fn long_str(text: &str) -> Value {
    Value::LongStr(Bytes::copy_from_slice(text.as_bytes()))
}
