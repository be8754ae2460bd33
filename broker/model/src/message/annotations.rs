//! What the broker adds to a message, and the headers in which AMQP 0-9-1 clients, operators and
//! exchanges see it.
//!
//! [`Annotations`] are stored with the message. A [`DeliveryAnnotation`] comes from the queue that
//! delivers it. Both replace the publisher's headers of the same names.

use bytes::Bytes;
use warren_proto::queue::{Annotations, Death};

use super::DELAY;
use super::interceptors::{ROUTED_BY, TIMESTAMP};
use crate::amqp10::convert::add_modified;
use crate::types::{Table, Value};

const DEATHS: &str = "x-death";
const FIRST_DEATH: [&str; 3] = [
    "x-first-death-exchange",
    "x-first-death-queue",
    "x-first-death-reason",
];
const LAST_DEATH: [&str; 3] = [
    "x-last-death-exchange",
    "x-last-death-queue",
    "x-last-death-reason",
];

/// What a queue adds to one delivery.
#[derive(Clone, Copy, Debug)]
pub enum DeliveryAnnotation {
    /// How often a quorum queue has delivered the message before, and how many of those deliveries
    /// have failed.
    Counts { acquired: u32, failed: u32 },
    /// The message's offset in a stream.
    Offset(u64),
}

impl DeliveryAnnotation {
    pub(super) fn write_headers(self, headers: &mut Table) {
        match self {
            Self::Counts { acquired, failed } => {
                headers.remove("x-delivery-count");
                headers.insert("x-acquired-count", i64::from(acquired));
                if failed > 0 {
                    headers.insert("x-delivery-count", i64::from(failed));
                }
            }
            Self::Offset(offset) => {
                headers.remove("x-stream-offset");
                headers.insert("x-stream-offset", i64::try_from(offset).unwrap_or(i64::MAX));
            }
        }
    }
}

/// Writes the annotations into `headers`. The delay becomes negative, so that no exchange delays
/// the message again.
pub fn write_headers(annotations: &Annotations, headers: &mut Table) {
    let received = annotations
        .received_ms
        .map(|received_ms| received_ms.cast_signed().into());
    for (name, value, overwrites) in [
        (TIMESTAMP, received, annotations.overwrites_timestamp),
        (
            ROUTED_BY,
            annotations.routed_by.as_deref().map(text),
            annotations.overwrites_routed_by,
        ),
    ] {
        if let Some(value) = value.filter(|_| overwrites || !headers.contains(name)) {
            headers.remove(name);
            headers.insert(name, value);
        }
    }
    if !annotations.modified.is_empty() {
        add_modified(&annotations.modified, headers);
    }
    if let Some(delayed_ms) = annotations.delayed_ms {
        headers.insert(DELAY, delayed_ms.saturating_neg());
    }
    let deaths = &annotations.deaths;
    let Some(summary) = first_and_last_death(deaths) else {
        return;
    };
    headers.remove(DEATHS);
    headers.insert(
        DEATHS,
        Value::Array(deaths.iter().map(death_table).collect()),
    );
    for (name, value) in summary {
        headers.remove(name);
        headers.insert(name, text(value));
    }
}

/// The names and values of the annotations about the first and the last death; `None` without
/// deaths.
pub(crate) fn first_and_last_death(
    deaths: &[Death],
) -> Option<impl Iterator<Item = (&'static str, &str)>> {
    let last = deaths.first()?;
    let first = deaths.iter().find(|death| death.is_first).unwrap_or(last);
    let first = FIRST_DEATH
        .into_iter()
        .zip([&*first.exchange, &first.queue, &first.reason]);
    let last = LAST_DEATH
        .into_iter()
        .zip([&*last.last_exchange, &last.queue, &last.reason]);
    Some(first.chain(last))
}

fn death_table(death: &Death) -> Value {
    let mut table = Table::new();
    if let Some(expiration) = &death.expiration {
        table.insert("original-expiration", text(expiration));
    }
    table.insert("count", death.count);
    table.insert("reason", text(&death.reason));
    table.insert("queue", text(&death.queue));
    table.insert("time", Value::Timestamp(death.time_ms / 1_000));
    table.insert("exchange", text(&death.exchange));
    let keys = death.routing_keys.iter().map(|key| text(key)).collect();
    table.insert("routing-keys", Value::Array(keys));
    Value::Table(table)
}

/// The deaths in the headers of a dead letter that a client has published again. Skips malformed
/// entries.
pub fn deaths_in(headers: &Table) -> Vec<Death> {
    let field = |table: &Table, name| table.get(name)?.as_str().map(str::to_owned);
    let [_, first_queue, first_reason] = FIRST_DEATH.map(|name| field(headers, name));
    let death = |table: &Table| {
        let queue = field(table, "queue");
        let reason = field(table, "reason");
        let keys = table
            .get("routing-keys")
            .and_then(Value::as_array)
            .unwrap_or_default();
        let time_ms = match table.get("time") {
            Some(Value::Timestamp(seconds)) => seconds.saturating_mul(1_000),
            other => other?.as_i64()?.unsigned_abs().saturating_mul(1_000),
        };
        Some(Death {
            is_first: queue == first_queue && reason == first_reason,
            queue: queue?,
            reason: reason?,
            count: table.get("count")?.as_i64()?,
            time_ms,
            exchange: field(table, "exchange")?,
            routing_keys: keys
                .iter()
                .filter_map(Value::as_str)
                .map(str::to_owned)
                .collect(),
            expiration: field(table, "original-expiration"),
            last_time_ms: time_ms,
            last_exchange: field(table, "exchange")?,
            is_replayed: false,
        })
    };
    let tables = headers
        .get(DEATHS)
        .and_then(Value::as_array)
        .unwrap_or_default();
    tables
        .iter()
        .filter_map(Value::as_table)
        .filter_map(death)
        .collect()
}

fn text(text: &str) -> Value {
    Value::LongStr(Bytes::copy_from_slice(text.as_bytes()))
}
