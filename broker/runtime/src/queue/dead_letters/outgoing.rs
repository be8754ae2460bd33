//! Builds the message that is sent for a dead letter: its new routing keys, and the `x-death` headers.
//! Also undoes that, for a replay.
//!
//! As in RabbitMQ 4, `x-death` has one table for each queue and reason, the latest first. If a message is dead-lettered
//! again for the same reason in the same queue, the table moves to the front and its count increases. An `x-death`
//! header that a client has written is discarded.

use std::collections::BTreeSet;

use bytes::Bytes;
use warren_core::exchange::{DELAY, delay_of};
use warren_core::message::expiration_ms;
use warren_core::metadata::Queue;
use warren_core::model::{Properties, ShortStr, Table, Value, with_expiration, with_headers};
use warren_core::queue::machine::{DeadLetter, Reason};
use warren_proto::record::{Publish, Stored, put_short_string, short_strings};

const DEATHS: &str = "x-death";
/// This many bytes of a message's properties and routing keys count as one step of work.
const BYTES_PER_STEP: usize = 4;
/// The steps for each additional routing key, which is copied several times.
const STEPS_PER_KEY: usize = 16;

/// The message to send for a dead letter.
#[derive(Debug)]
pub(super) struct OutgoingMessage<'a> {
    pub(super) stored: Stored<'a>,
    /// All routing keys. Consumers see only the first.
    pub(super) routing_keys: Vec<String>,
    /// The number of the message's own routing keys, even if `x-dead-letter-routing-key` replaces them.
    keys_len: usize,
    pub(super) headers: Table,
    pub(super) properties: Bytes,
    /// The message's TTL in the target queue.
    pub(super) ttl_ms: Option<u64>,
}

impl<'a> OutgoingMessage<'a> {
    /// Builds the message for a dead letter. Returns `None` if the payload is not a valid message.
    pub(super) fn from_dead_letter(queue: &Queue, dead: &DeadLetter, payload: &'a Bytes) -> Option<Self> {
        let stored = Stored::decode(payload).ok()?;
        let old = payload.slice_ref(stored.properties);
        let properties = Properties::decode(&old).ok()?;
        let mut headers = properties.headers.unwrap_or_default();
        let keys = Keys::of(&stored, &headers);
        let mut deaths = take_deaths(&mut headers, stored.origin.is_some());
        let death = Death {
            queue: &queue.name,
            reason: dead.reason,
            time_s: dead.time_ms / 1_000,
            exchange: &text(stored.exchange),
            routing_keys: &keys.visible,
            expiration: properties.expiration.as_ref(),
        };
        death.add_to(&mut deaths);
        headers.insert(DEATHS, Value::Array(deaths.into_iter().map(Value::Table).collect()));
        death.write_summary(&mut headers);
        let new = with_headers(&old, Some(&headers), false).ok()?;
        let keys_len = keys.all.len();
        let routing_keys = match &queue.settings.dead_letter_routing_key {
            Some(key) => vec![key.to_string()],
            None => keys.all,
        };
        Some(Self {
            stored,
            routing_keys,
            keys_len,
            headers,
            properties: new,
            ttl_ms: None,
        })
    }

    /// Builds the outgoing copy of a delayed message whose delay has passed. It equals the published message, except
    /// that the `x-delay` header becomes negative, so that it is not delayed again. Returns `None` if the payload is
    /// not a valid message.
    pub(super) fn from_delayed(payload: &'a Bytes) -> Option<Self> {
        let stored = Stored::decode(payload).ok()?;
        let old = payload.slice_ref(stored.properties);
        let properties = Properties::decode(&old).ok()?;
        let mut headers = properties.headers.unwrap_or_default();
        let routing_keys = Keys::of(&stored, &headers).all;
        let delay = delay_of(&headers).unwrap_or_default();
        headers.insert(DELAY, Value::I64(delay.checked_neg().unwrap_or_default().min(0)));
        let new = with_headers(&old, Some(&headers), true).ok()?;
        let ttl_ms = properties.expiration.and_then(|text| expiration_ms(&text).ok());
        Some(Self {
            stored,
            keys_len: routing_keys.len(),
            routing_keys,
            headers,
            properties: new,
            ttl_ms,
        })
    }

    /// The cost of building this message, in the steps that routing counts.
    pub(super) fn steps(&self) -> u32 {
        let bytes = self.stored.properties.len() + self.stored.bcc.len();
        let steps = bytes / BYTES_PER_STEP + STEPS_PER_KEY * (self.keys_len - 1);
        u32::try_from(steps).unwrap_or(u32::MAX)
    }

    /// Whether sending the message to this queue would close a cycle: it was dead-lettered there before, and no
    /// consumer has rejected it since.
    pub(super) fn is_cycle(&self, queue: &str, reason: Reason) -> bool {
        if reason == Reason::Rejected {
            return false;
        }
        let deaths = self.headers.get(DEATHS).and_then(Value::as_array).unwrap_or_default();
        for death in deaths.iter().filter_map(Value::as_table) {
            if field(death, "reason") == Reason::Rejected.name() {
                return false;
            }
            if field(death, "queue") == queue {
                return true;
            }
        }
        false
    }
}

/// A stored message as it was first published, except that it keeps its `x-death` headers.
pub struct Revived<'a> {
    stored: Stored<'a>,
    /// The exchange and the first routing key before the message's first death, if it had one.
    route: Option<(ShortStr, ShortStr)>,
    /// The other routing keys, as in [`Stored::bcc`].
    bcc: Vec<u8>,
    properties: Bytes,
    body: [Bytes; 1],
}

impl<'a> Revived<'a> {
    /// Prepares the message in a publish payload for the queue `target`. It gets its expiration back only for the queue
    /// in which it first died: another queue might drop it for good. Returns `None` if the payload is not a message.
    pub fn new(payload: &'a Bytes, target: &str) -> Option<Self> {
        let stored = Stored::decode(payload).ok()?;
        let mut revived = Self {
            route: None,
            bcc: stored.bcc.to_vec(),
            properties: payload.slice_ref(stored.properties),
            body: [payload.slice_ref(stored.body)],
            stored,
        };
        let headers = Properties::decode(&revived.properties).ok()?.headers;
        let headers = headers.filter(|_| revived.stored.origin.is_some()).unwrap_or_default();
        let deaths = headers.get(DEATHS).and_then(Value::as_array).unwrap_or_default();
        let first = deaths.iter().filter_map(Value::as_table).find(|death| {
            field(death, "queue") == field(&headers, "x-first-death-queue")
                && field(death, "reason") == field(&headers, "x-first-death-reason")
        });
        let Some(first) = first else { return Some(revived) };
        let keys = first.get("routing-keys").and_then(Value::as_array).unwrap_or_default();
        let mut keys = keys.iter().filter_map(Value::as_str);
        let key = ShortStr::cut(keys.next().unwrap_or_default());
        revived.route = Some((ShortStr::cut(field(first, "exchange")), key));
        let known: BTreeSet<&[u8]> = short_strings(revived.stored.bcc).collect();
        for key in keys.filter(|key| !known.contains(key.as_bytes())) {
            put_short_string(&mut revived.bcc, key.as_bytes());
        }
        let expiration = ShortStr::cut(field(first, "original-expiration"));
        if field(first, "queue") == target
            && let Ok(ttl_ms) = expiration_ms(&expiration)
        {
            revived.stored.ttl_ms = Some(ttl_ms);
            revived.properties = with_expiration(&revived.properties, &expiration).ok()?;
        }
        Some(revived)
    }

    pub fn as_publish(&self) -> Publish<'_> {
        let (exchange, routing_key) = match &self.route {
            Some((exchange, key)) => (exchange.as_bytes(), key.as_bytes()),
            None => (self.stored.exchange, self.stored.routing_key),
        };
        Publish {
            persistent: self.stored.persistent,
            priority: self.stored.priority,
            ttl_ms: self.stored.ttl_ms,
            origin: self.stored.origin,
            is_moved: true,
            bcc: &self.bcc,
            exchange,
            routing_key,
            properties: &self.properties,
            body: &self.body,
        }
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn field<'a>(death: &'a Table, name: &str) -> &'a str {
    death.get(name).and_then(Value::as_str).unwrap_or_default()
}

fn long_str(text: &str) -> Value {
    Value::LongStr(Bytes::copy_from_slice(text.as_bytes()))
}

/// A message's routing key and the additional keys from its CC and BCC headers.
struct Keys {
    all: Vec<String>,
    /// The routing keys without those from the BCC header.
    visible: Vec<String>,
}

impl Keys {
    fn of(stored: &Stored<'_>, headers: &Table) -> Self {
        let cc = headers.get("CC").and_then(Value::as_array).unwrap_or_default();
        let cc = || cc.iter().filter_map(Value::as_str);
        let others = short_strings(stored.bcc).map(text);
        let key = || std::iter::once(text(stored.routing_key));
        if stored.origin.is_some() {
            // A dead letter stores all its additional routing keys in `bcc`. Its CC header may be left over from an
            // earlier publish.
            let cc: BTreeSet<&str> = cc().collect();
            let all: Vec<String> = key().chain(others).collect();
            let visible = all[1..].iter().filter(|key| cc.contains(key.as_str())).cloned();
            let visible = key().chain(visible).collect();
            Self { all, visible }
        } else {
            let visible: Vec<String> = key().chain(cc().map(str::to_owned)).collect();
            let all = visible.iter().cloned().chain(others).collect();
            Self { all, visible }
        }
    }
}

/// Removes and returns the `x-death` tables, if a queue has written them.
fn take_deaths(headers: &mut Table, is_dead_letter: bool) -> Vec<Table> {
    let deaths = headers.remove(DEATHS);
    if !is_dead_letter {
        for what in ["reason", "queue", "exchange"] {
            headers.remove(&format!("x-first-death-{what}"));
            headers.remove(&format!("x-last-death-{what}"));
        }
        return Vec::new();
    }
    let deaths = deaths.as_ref().and_then(Value::as_array).unwrap_or_default();
    deaths.iter().filter_map(Value::as_table).cloned().collect()
}

struct Death<'a> {
    queue: &'a str,
    reason: Reason,
    time_s: u64,
    exchange: &'a str,
    routing_keys: &'a [String],
    expiration: Option<&'a ShortStr>,
}

impl Death<'_> {
    fn add_to(&self, deaths: &mut Vec<Table>) {
        let reason = self.reason.name();
        let same = |death: &Table| field(death, "queue") == self.queue && field(death, "reason") == reason;
        let death = match deaths.iter().position(same) {
            Some(at) => {
                let mut death = deaths.remove(at);
                let count = death.get("count").and_then(Value::as_i64).unwrap_or(0);
                death.insert("count", Value::I64(count.saturating_add(1)));
                death
            }
            None => self.table(reason),
        };
        deaths.insert(0, death);
    }

    /// Sets the `x-first-death-*` and `x-last-death-*` headers.
    fn write_summary(&self, headers: &mut Table) {
        let parts = [
            ("exchange", self.exchange),
            ("queue", self.queue),
            ("reason", self.reason.name()),
        ];
        for which in ["first", "last"] {
            for (what, value) in parts {
                let name = ShortStr::cut(&format!("x-{which}-death-{what}"));
                if which == "last" || !headers.contains(&name) {
                    headers.insert(name, long_str(value));
                }
            }
        }
    }

    fn table(&self, reason: &str) -> Table {
        let mut death = Table::new();
        if let Some(expiration) = self.expiration {
            death.insert("original-expiration", long_str(expiration));
        }
        death.insert("count", Value::I64(1));
        death.insert("reason", long_str(reason));
        death.insert("queue", long_str(self.queue));
        death.insert("time", Value::Timestamp(self.time_s));
        death.insert("exchange", long_str(self.exchange));
        let keys = self.routing_keys.iter().map(|key| long_str(key)).collect();
        death.insert("routing-keys", Value::Array(keys));
        death
    }
}

#[cfg(test)]
mod tests;
