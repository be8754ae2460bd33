//! Builds the message that is sent for a dead letter: its new routing keys, and its deaths. Also
//! undoes that, for a replay. The publisher's properties and body stay as they are.
//!
//! As in RabbitMQ 4, a message has one death for each queue and reason, the latest first. If it is
//! dead-lettered again for the same reason in the same queue, that death moves to the front and its
//! count increases.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message as _;
use warren_machines::base::{DeadLetter, Reason, Route};
use warren_model::exchange::delay_of;
use warren_model::message::{Message, annotations, bridge_note, expiration_ms};
use warren_model::types::{ShortStr, Table, Value};
use warren_proto::queue::Death;
use warren_proto::record::{Publish, Stored, put_short_string, short_strings};
use warren_session::session::deferred::OwnedPublish;

/// This many bytes of a message's properties and routing keys count as one step of work.
/// Annotations are encoded more compactly, so each of their bytes counts as one.
const BYTES_PER_STEP: usize = 4;
/// The steps for each additional routing key, which is copied several times.
const STEPS_PER_KEY: usize = 16;

/// The message to send for a dead letter.
#[derive(Debug)]
pub(super) struct OutgoingMessage<'a> {
    /// The stored message, with its new annotations.
    pub(super) message: Message<'a>,
    /// All routing keys. Consumers see only the first.
    pub(super) routing_keys: Vec<String>,
    /// The keys that a bridge has given the message. They are used if those from its source queue
    /// lead nowhere.
    pub(super) fallback_keys: Option<Vec<String>>,
    /// The number of the message's own routing keys, even if `x-dead-letter-routing-key` replaces
    /// them.
    keys_len: usize,
    /// The headers that the message had in the queue.
    headers: Table,
    /// The message's TTL in the target queue.
    pub(super) ttl_ms: Option<u64>,
}

impl<'a> OutgoingMessage<'a> {
    /// Builds the message for a dead letter. Returns `None` if the payload is not a valid message.
    pub(super) fn from_dead_letter(
        queue: &str,
        (dead, route): (&DeadLetter, &Route),
        payload: &'a Bytes,
    ) -> Option<Self> {
        let mut message = Message::read(payload).ok()?;
        let properties = message.properties().unwrap_or_default();
        let headers = properties.headers.unwrap_or_default();
        let note = bridge_note(&Stored::decode(payload).ok()?).unwrap_or_default();
        let mut exchange = text(message.stored.exchange);
        let mut keys = Keys::of(&message.stored, &headers);
        let mut fallback_keys = None;
        if !note.routing_keys.is_empty() {
            fallback_keys = Some(keys.all).filter(|_| route.routing_key.is_none());
            exchange = note.exchange;
            keys = Keys {
                all: note.routing_keys.clone(),
                visible: note.routing_keys,
            };
        }
        let mut deaths = if note.keeps_deaths {
            annotations::deaths_in(&headers)
        } else {
            earlier_deaths(&message, &headers)
        };
        let is_same = |death: &Death| death.queue == queue && death.reason == dead.reason.name();
        let mut death = match deaths.iter().position(is_same) {
            Some(at) => deaths.remove(at),
            None => Death {
                queue: queue.to_owned(),
                reason: dead.reason.name().to_owned(),
                time_ms: dead.time_ms,
                exchange: exchange.clone(),
                routing_keys: keys.visible,
                expiration: properties.expiration.map(|text| text.to_string()),
                ..Death::default()
            },
        };
        death.count = death.count.saturating_add(1);
        death.is_replayed = false;
        death.is_first |= !deaths.iter().any(|other| other.is_first);
        death.last_time_ms = dead.time_ms;
        death.last_exchange = exchange;
        deaths.insert(0, death);
        message.annotations.deaths = deaths;
        message.annotations.is_expiration_removed = true;
        message.annotations.failed = message.annotations.failed.saturating_add(dead.failed);
        if let Some(modified) = &dead.modified {
            modified.add_to(&mut message.annotations);
        }
        Some(Self {
            message,
            keys_len: keys.all.len(),
            fallback_keys,
            routing_keys: match &route.routing_key {
                Some(key) => vec![key.to_string()],
                None => keys.all,
            },
            headers,
            ttl_ms: None,
        })
    }

    /// Builds the outgoing copy of a hidden queue's message: the published message. One whose delay
    /// has passed is annotated so that it is not delayed again. Returns `None` if the payload is
    /// not a valid message.
    pub(super) fn as_published(payload: &'a Bytes, was_delayed: bool) -> Option<Self> {
        let mut message = Message::read(payload).ok()?;
        let properties = message.properties().unwrap_or_default();
        let headers = properties.headers.unwrap_or_default();
        let routing_keys = Keys::of(&message.stored, &headers).all;
        message.annotations.delayed_ms =
            was_delayed.then(|| delay_of(&headers).unwrap_or_default().max(0));
        Some(Self {
            message,
            keys_len: routing_keys.len(),
            fallback_keys: None,
            routing_keys,
            headers,
            ttl_ms: properties
                .expiration
                .and_then(|text| expiration_ms(&text).ok()),
        })
    }

    /// The headers to route by, which include the new annotations.
    pub(super) fn headers(&self) -> Table {
        let mut headers = self.headers.clone();
        annotations::write_headers(&self.message.annotations, &mut headers);
        headers
    }

    /// The message as its targets store it. `payload` is the one that it was built from.
    pub(super) fn to_publish(&self, exchange: &[u8], payload: &Bytes) -> OwnedPublish {
        let stored = self.message.stored;
        let mut further = Vec::new();
        for key in &self.routing_keys[1..] {
            put_short_string(&mut further, key.as_bytes());
        }
        OwnedPublish::of(&Publish {
            is_moved: false,
            bcc: &further,
            annotations: &self.message.annotations.encode_to_vec(),
            exchange,
            routing_key: self.routing_keys[0].as_bytes(),
            ..stored.with_body(&[payload.slice_ref(stored.body)])
        })
    }

    /// The cost of building this message, in the steps that routing counts.
    pub(super) fn steps(&self) -> u32 {
        let stored = &self.message.stored;
        let bytes = stored.properties.len() + stored.bcc.len();
        let annotations = stored
            .annotations
            .len()
            .max(self.message.annotations.modified.len());
        let steps = bytes / BYTES_PER_STEP + annotations + STEPS_PER_KEY * (self.keys_len - 1);
        u32::try_from(steps).unwrap_or(u32::MAX)
    }

    /// Whether sending the message to this queue would close a cycle: it was dead-lettered there
    /// before, and since then no consumer has rejected it and no operator has replayed it.
    pub(super) fn is_cycle(&self, queue: &str) -> bool {
        self.automatic_deaths().any(|death| death.queue == queue)
    }

    /// Whether it was dead-lettered anywhere before this time, and was neither rejected nor
    /// replayed since.
    pub(super) fn has_died_before(&self) -> bool {
        self.automatic_deaths()
            .enumerate()
            .any(|(nth, death)| nth > 0 || death.count > 1)
    }

    fn automatic_deaths(&self) -> impl Iterator<Item = &Death> {
        let deaths = self.message.annotations.deaths.iter();
        deaths.take_while(|death| death.reason != Reason::Rejected.name() && !death.is_replayed)
    }
}

/// A stored message as it was first published, except that it keeps its deaths. They are marked as
/// replayed, so that the message may pass through the same queues again.
pub struct Revived(OwnedPublish);

impl Revived {
    /// Prepares the message in a publish payload for the queue `target`. It gets its expiration
    /// back only for the queue in which it first died: another queue might drop it for good.
    /// Returns `None` if the payload is not a message.
    pub fn new(payload: &Bytes, target: &str) -> Option<Self> {
        let mut message = Message::read(payload).ok()?;
        let mut stored = message.stored;
        let mut deaths =
            earlier_deaths(&message, &message.properties()?.headers.unwrap_or_default());
        for death in &mut deaths {
            death.is_replayed = true;
        }
        message.annotations.failed = 0;
        let mut bcc = stored.bcc.to_vec();
        let (exchange, key);
        if let Some(first) = deaths.iter().find(|death| death.is_first) {
            let mut keys = first.routing_keys.iter().map(String::as_str);
            exchange = ShortStr::cut(&first.exchange);
            key = ShortStr::cut(keys.next().unwrap_or_default());
            stored.exchange = exchange.as_bytes();
            stored.routing_key = key.as_bytes();
            let known: BTreeSet<&[u8]> = short_strings(stored.bcc).collect();
            for key in keys.filter(|key| !known.contains(key.as_bytes())) {
                put_short_string(&mut bcc, key.as_bytes());
            }
            if first.queue == target
                && let Some(Ok(ttl_ms)) = first.expiration.as_deref().map(expiration_ms)
            {
                stored.ttl_ms = Some(ttl_ms);
                message.annotations.is_expiration_removed = false;
            }
        }
        if !deaths.is_empty() {
            message.annotations.deaths = deaths;
        }
        Some(Self(OwnedPublish::of(&Publish {
            is_moved: true,
            bcc: &bcc,
            annotations: &message.annotations.encode_to_vec(),
            ..stored.with_body(&[payload.slice_ref(stored.body)])
        })))
    }

    pub fn as_publish(&self) -> Publish<'_> {
        self.0.as_publish()
    }
}

/// The deaths that a message has had so far. It has none if a client or an exchange's history has
/// sent it to this queue, whatever its headers say. A dead letter that a client has published again
/// keeps them only through a delayed exchange.
fn earlier_deaths(message: &Message<'_>, headers: &Table) -> Vec<Death> {
    match (message.stored.origin, &message.annotations.deaths[..]) {
        (None, _) => Vec::new(),
        (Some(_), []) => annotations::deaths_in(headers),
        (Some(_), deaths) => deaths.to_vec(),
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// A message's routing key and the additional keys from its CC and BCC headers.
struct Keys {
    all: Vec<String>,
    /// The routing keys without those from the BCC header.
    visible: Vec<String>,
}

impl Keys {
    fn of(stored: &Stored<'_>, headers: &Table) -> Self {
        let cc = headers
            .get("CC")
            .and_then(Value::as_array)
            .unwrap_or_default();
        let cc = || cc.iter().filter_map(Value::as_str);
        let others = short_strings(stored.bcc).map(text);
        let key = || std::iter::once(text(stored.routing_key));
        if stored.origin.is_some() {
            // A dead letter stores all its additional routing keys in `bcc`. Its CC header may be
            // left over from an earlier publish.
            let cc: BTreeSet<&str> = cc().collect();
            let all: Vec<String> = key().chain(others).collect();
            let visible = all[1..]
                .iter()
                .filter(|key| cc.contains(key.as_str()))
                .cloned();
            let visible = key().chain(visible).collect();
            Self { all, visible }
        } else {
            let visible: Vec<String> = key().chain(cc().map(str::to_owned)).collect();
            let all = visible.iter().cloned().chain(others).collect();
            Self { all, visible }
        }
    }
}

#[cfg(test)]
mod tests;
