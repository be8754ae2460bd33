//! Builds the message that is sent for a dead letter: its new routing keys, and its *deaths*, which
//! are the entries of its `x-death` header. Also undoes that when an operator moves the message.
//! The publisher's properties and body stay as they are.
//!
//! As in RabbitMQ 4, a message has one death for each queue and reason, the latest first. If it is
//! dead-lettered again for the same reason in the same queue, that death moves to the front and its
//! count increases.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message as _;
use warren_machines::base::{DeadLetter, DeadLetterReason, DeadLetterRoute};
use warren_model::exchange::delay_header_ms;
use warren_model::message::{Message, annotations, parse_expiration_ms, read_bridge_note};
use warren_model::types::{Table, Value};
use warren_proto::queue::Death;
use warren_proto::record::{Publish, StoredMessage, decode_short_strings, put_short_string};
use warren_session::session::deferred::OwnedPublish;

/// This many bytes of a message's properties and routing keys count as one step in the estimate of
/// routing work. Annotations are encoded more compactly, so each of their bytes counts as one step.
const BYTES_PER_ROUTING_STEP: usize = 4;
/// The estimated work, in routing steps, for each additional routing key, which is copied several
/// times.
const ROUTING_STEPS_PER_KEY: usize = 16;

/// The message to send for a dead letter.
#[derive(Debug)]
pub(super) struct OutgoingMessage<'a> {
    /// The stored message, with its new annotations.
    pub(super) message: Message<'a>,
    /// All routing keys. Consumers see only the first.
    pub(super) routing_keys: Vec<String>,
    /// The routing keys that a bridge (a shovel or a federation link) has given the message. They
    /// are used if the keys that the message had in its source queue lead nowhere.
    pub(super) fallback_routing_keys: Option<Vec<String>>,
    /// The number of the message's own routing keys, even if `x-dead-letter-routing-key` replaces
    /// them.
    original_key_count: usize,
    /// For a moved dead letter, the exchange that it had before it died.
    former_exchange: Option<String>,
    /// The headers that the message had in the queue.
    headers: Table,
    /// The message's TTL in the target queue.
    pub(super) ttl_ms: Option<u64>,
}

impl<'a> OutgoingMessage<'a> {
    /// Builds the message to send for a message that was dead-lettered in `queue`, and adds that
    /// event to its `x-death` history. `route` has the dead-letter routing key, if there is one.
    /// Returns `None` if the payload is not a valid message.
    pub(super) fn from_dead_letter(
        queue: &str,
        letter: &DeadLetter,
        route: &DeadLetterRoute,
        payload: &'a Bytes,
    ) -> Option<Self> {
        let mut message = Message::read(payload).ok()?;
        let properties = message.properties().unwrap_or_default();
        let headers = properties.headers.unwrap_or_default();
        let note = read_bridge_note(&StoredMessage::decode(payload).ok()?).unwrap_or_default();

        // For a message that came through a bridge, `x-death` records the exchange and the routing
        // keys that it had in its source queue.
        let mut exchange = lossy_string(message.stored.exchange);
        let mut keys = RoutingKeys::read(&message.stored, &headers);
        let mut fallback_routing_keys = None;
        if !note.routing_keys.is_empty() {
            if route.routing_key.is_none() {
                fallback_routing_keys = Some(keys.all);
            }
            exchange = note.exchange;
            keys = RoutingKeys {
                all: note.routing_keys.clone(),
                without_bcc: note.routing_keys,
            };
        }

        let mut deaths = if note.keeps_deaths {
            annotations::parse_x_death_header(&headers)
        } else {
            earlier_deaths(&message, &headers)
        };
        let is_same = |death: &Death| death.queue == queue && death.reason == letter.reason.name();
        let mut death = match deaths.iter().position(is_same) {
            Some(position) => deaths.remove(position),
            None => Death {
                queue: queue.to_owned(),
                reason: letter.reason.name().to_owned(),
                time_ms: letter.dead_lettered_at_ms,
                exchange: exchange.clone(),
                routing_keys: keys.without_bcc,
                expiration: properties.expiration.map(|text| text.to_string()),
                ..Death::default()
            },
        };
        death.count = death.count.saturating_add(1);
        death.is_replayed = false;
        if !deaths.iter().any(|other| other.is_first) {
            death.is_first = true;
        }
        death.last_time_ms = letter.dead_lettered_at_ms;
        death.last_exchange = exchange;
        deaths.insert(0, death);

        message.annotations.deaths = deaths;
        message.annotations.is_expiration_removed = true;
        message.annotations.failed = message
            .annotations
            .failed
            .saturating_add(letter.failed_count);
        if let Some(modified) = &letter.consumer_annotations {
            modified.merge_into(&mut message.annotations);
        }
        Some(Self {
            message,
            original_key_count: keys.all.len(),
            fallback_routing_keys,
            routing_keys: match &route.routing_key {
                Some(key) => vec![key.to_string()],
                None => keys.all,
            },
            former_exchange: None,
            headers,
            ttl_ms: None,
        })
    }

    /// Builds the message that a hidden queue, such as that of a delayed exchange, forwards: the
    /// message as it was published. If it `was_delayed`, it is annotated so that it is not delayed
    /// again. Returns `None` if the payload is not a valid message.
    pub(super) fn from_forwarded(payload: &'a Bytes, was_delayed: bool) -> Option<Self> {
        let mut message = Message::read(payload).ok()?;
        let properties = message.properties().unwrap_or_default();
        let headers = properties.headers.unwrap_or_default();
        let routing_keys = RoutingKeys::read(&message.stored, &headers).all;
        message.annotations.delayed_ms =
            was_delayed.then(|| delay_header_ms(&headers).unwrap_or_default().max(0));
        Some(Self {
            message,
            original_key_count: routing_keys.len(),
            fallback_routing_keys: None,
            routing_keys,
            former_exchange: None,
            headers,
            ttl_ms: properties
                .expiration
                .and_then(|text| parse_expiration_ms(&text).ok()),
        })
    }

    /// Builds the message that an operator moves to the queue `target`. `was_scheduled` says whether
    /// it comes from a delayed exchange. Returns `None` if the payload is not a valid message.
    ///
    /// It keeps its `x-death` entries. Those are marked as replayed, so that the message may pass
    /// through the same queues again. It gets back the routing keys that it had in `target` if it
    /// has died there, and else those of its first publish. It gets its expiration back only in a
    /// queue in which it has died with it: another queue might drop it for good.
    pub(super) fn from_moved(
        letter: &DeadLetter,
        payload: &'a Bytes,
        target: &str,
        was_scheduled: bool,
    ) -> Option<Self> {
        let mut outgoing = Self::from_forwarded(payload, was_scheduled)?;
        let mut deaths = earlier_deaths(&outgoing.message, &outgoing.headers);
        for death in &mut deaths {
            death.is_replayed = true;
        }

        let annotations = &mut outgoing.message.annotations;
        if let Some(death) = death_to_undo(&deaths, target) {
            if !death.routing_keys.is_empty() {
                // A death does not record the keys from BCC.
                let mut additional = outgoing.routing_keys.split_off(1);
                let recorded = BTreeSet::from_iter(&death.routing_keys);
                additional.retain(|key| !recorded.contains(key));
                outgoing.routing_keys = [death.routing_keys.clone(), additional].concat();
            }
            if death.queue == target
                && let Some(expiration) = &death.expiration
                && let Ok(ttl_ms) = parse_expiration_ms(expiration)
            {
                outgoing.ttl_ms = Some(ttl_ms);
                annotations.is_expiration_removed = false;
            }
            outgoing.former_exchange = Some(death.exchange.clone());
        }

        annotations.deaths = deaths;
        annotations.failed = 0;
        annotations.note = None;
        if let Some(modified) = &letter.consumer_annotations {
            modified.merge_into(annotations);
        }
        Some(outgoing)
    }

    /// The exchange that a moved message is shown with.
    pub(super) fn exchange_before_deaths(&self) -> String {
        let former = self.former_exchange.clone();
        former.unwrap_or_else(|| lossy_string(self.message.stored.exchange))
    }

    /// The headers to route by, which include the new annotations.
    pub(super) fn routing_headers(&self) -> Table {
        let mut headers = self.headers.clone();
        annotations::write_headers(&self.message.annotations, &mut headers);
        headers
    }

    /// Encodes the message as its targets store it. `payload` must be the publish payload that this
    /// message was built from, whose body is shared.
    pub(super) fn to_publish(&self, exchange: &[u8], payload: &Bytes) -> OwnedPublish {
        let stored = self.message.stored;
        let mut additional_keys = Vec::new();
        for key in &self.routing_keys[1..] {
            put_short_string(&mut additional_keys, key.as_bytes());
        }
        OwnedPublish::from_publish(&Publish {
            is_moved: false,
            bcc: &additional_keys,
            annotations: &self.message.annotations.encode_to_vec(),
            exchange,
            routing_key: self.routing_keys[0].as_bytes(),
            ..stored.with_body(&[payload.slice_ref(stored.body)])
        })
    }

    /// The cost of building this message, in the steps that routing counts.
    pub(super) fn cost_in_routing_steps(&self) -> u32 {
        let stored = &self.message.stored;
        let bytes = stored.properties.len() + stored.bcc.len();
        let modified = &self.message.annotations.modified;
        let annotation_bytes = stored.annotations.len().max(modified.len());
        let additional_keys = self.original_key_count - 1;
        let steps = bytes / BYTES_PER_ROUTING_STEP
            + annotation_bytes
            + ROUTING_STEPS_PER_KEY * additional_keys;
        u32::try_from(steps).unwrap_or(u32::MAX)
    }

    /// Whether sending the message to this queue would close a cycle: it was dead-lettered there
    /// before, and since then no consumer has rejected it and no operator has replayed it.
    pub(super) fn would_cycle_through(&self, queue: &str) -> bool {
        self.deaths_since_reject_or_replay()
            .any(|death| death.queue == queue)
    }

    /// Whether the message was dead-lettered anywhere before this time, and was neither rejected
    /// nor replayed since.
    pub(super) fn was_dead_lettered_before(&self) -> bool {
        let mut deaths = self.deaths_since_reject_or_replay();
        let Some(latest) = deaths.next() else {
            return false;
        };
        latest.count > 1 || deaths.next().is_some()
    }

    /// The entries of the message's `x-death` history since a consumer last rejected it or an
    /// operator replayed it, the latest first.
    fn deaths_since_reject_or_replay(&self) -> impl Iterator<Item = &Death> {
        let deaths = self.message.annotations.deaths.iter();
        deaths.take_while(|death| {
            death.reason != DeadLetterReason::Rejected.name() && !death.is_replayed
        })
    }
}

/// The death whose exchange and routing keys a message gets back when it is moved to `target`.
fn death_to_undo<'a>(deaths: &'a [Death], target: &str) -> Option<&'a Death> {
    let in_target = deaths.iter().find(|death| death.queue == target);
    in_target.or_else(|| deaths.iter().find(|death| death.is_first))
}

/// The `x-death` entries that a message has collected so far. It has none if a client or an
/// exchange's history has sent it to this queue, whatever its headers say. So a dead letter that a
/// client publishes again keeps its entries only if it passes through a delayed exchange.
fn earlier_deaths(message: &Message<'_>, headers: &Table) -> Vec<Death> {
    if message.stored.origin.is_none() {
        Vec::new()
    } else if message.annotations.deaths.is_empty() {
        annotations::parse_x_death_header(headers)
    } else {
        message.annotations.deaths.clone()
    }
}

fn lossy_string(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// A message's routing key and the additional keys from its CC and BCC headers.
struct RoutingKeys {
    /// All keys, the message's own routing key first.
    all: Vec<String>,
    /// The routing keys without those from the BCC header.
    without_bcc: Vec<String>,
}

impl RoutingKeys {
    /// Collects the keys of a stored message that has these headers.
    fn read(stored: &StoredMessage<'_>, headers: &Table) -> Self {
        let cc_header = headers.get("CC").and_then(Value::as_array);
        let cc_keys = cc_header
            .unwrap_or_default()
            .iter()
            .filter_map(Value::as_str);
        let bcc_keys = decode_short_strings(stored.bcc).map(lossy_string);
        let mut without_bcc = vec![lossy_string(stored.routing_key)];

        if stored.origin.is_none() {
            without_bcc.extend(cc_keys.map(str::to_owned));
            let all = without_bcc.iter().cloned().chain(bcc_keys).collect();
            return Self { all, without_bcc };
        }

        // A dead letter stores all its additional routing keys in `bcc`. Its CC header may be left
        // over from an earlier publish.
        let cc_keys: BTreeSet<&str> = cc_keys.collect();
        let mut all = without_bcc.clone();
        for key in bcc_keys {
            if cc_keys.contains(key.as_str()) {
                without_bcc.push(key.clone());
            }
            all.push(key);
        }
        Self { all, without_bcc }
    }
}

#[cfg(test)]
mod tests;
