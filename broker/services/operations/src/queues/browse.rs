//! Lets an operator browse a queue's messages. No message is removed, delivered or counted as
//! delivered.
//!
//! The queue's leader reads them from its log in small parts, and its node filters and counts them.
//! Only the results go over the network. Filtering runs on a blocking thread, because a forwarded
//! scan arrives on the metadata's thread.

use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD as BASE64, URL_SAFE_NO_PAD};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};
use sha2::{Digest as _, Sha256};
use tokio::sync::{Mutex, oneshot};
use warren_api::{
    BrowsedRow, Cause, DeadLetterGroup, DeadLettersRow, FirstDeath, MessageRow, Scan,
};
use warren_directory::contain::catch_panic;
use warren_directory::directory::Inbound;
use warren_machines::base::{BrowseFrom, BrowsedMessage, BrowsedPage, MessageState};
use warren_model::message::Message;
use warren_model::message::format::published_amqp10_sections;
use warren_model::message::marks::{MARKS_ANNOTATION, MARKS_HEADER};
use warren_model::types::{Properties, Table, Value};
use warren_proto::GroupId;
use warren_proto::MessageNumber;
use warren_proto::record::StoredMessage;
use warren_session::internal::ReceivedMessage;
use warren_session::session::{Reason, Refusal};

use crate::cluster::listings;
use crate::definitions::arguments::properties_to_json;
use crate::local::Question;
use crate::{Broker, Failure, Rows, json};

/// After this time a scan returns its results so far. The requesting node does not wait much
/// longer.
const SCAN_TIMEOUT: Duration = Duration::from_secs(1);
/// The memory limit for the message bodies, properties and dead-letter origins in a scan's result,
/// in bytes.
const SHOWN_BYTES_MAX: usize = 4 << 20;
const COUNT_MAX: u64 = 500;
/// The maximum number of search terms. Each takes a pass over every message.
const WORDS_MAX: usize = 100;
/// Maximum number of routing keys listed for a group of dead letters.
const KEYS_MAX: usize = 3;

/// The kind of result that a scan returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Projection {
    /// One page ([`BrowsedRow`]) of up to `count` messages, with bodies truncated to `body_max`
    /// bytes.
    Messages { count: u64, body_max: u64 },
    /// The dead letters, counted by origin (the queue, exchange and reason of their first
    /// dead-lettering), in one [`DeadLettersRow`].
    Origins,
}

/// A message's contents, independent of where it was read from.
pub struct Contents {
    pub exchange: String,
    pub routing_key: String,
    pub properties: Properties,
    pub body: Bytes,
    /// The message as its queue stores it: a publish payload.
    pub stored: Bytes,
}

impl Contents {
    /// Decodes a stored message; `None` if it is malformed.
    fn read(stored: &Bytes) -> Option<Self> {
        Self::with_properties(stored, |message| message.properties())
    }

    /// A message from a get or a delivery, with the headers that its queue adds for a consumer.
    pub fn of(received: &ReceivedMessage) -> Result<Self, Refusal> {
        let contents = Self::with_properties(&received.delivery.payload, |_| {
            received.content().decoded_properties()
        });
        contents.ok_or_else(|| Refusal::new(Reason::InternalError, "a message cannot be read"))
    }

    fn with_properties(
        stored: &Bytes,
        properties: impl Fn(&Message<'_>) -> Option<Properties>,
    ) -> Option<Self> {
        let message = Message::read(stored).ok()?;
        let names = [message.stored.exchange, message.stored.routing_key];
        let [exchange, routing_key] = names.map(|name| String::from_utf8_lossy(name).into_owned());
        let (properties, body) = (properties(&message)?, message.body(stored));
        Some(Self {
            exchange,
            routing_key,
            properties,
            body,
            stored: stored.clone(),
        })
    }

    /// The encoded sections before an AMQP 1.0 message's body. They have more than `properties`,
    /// such as the subject.
    fn sections(&self) -> &[u8] {
        match StoredMessage::decode(&self.stored) {
            Ok(stored) if published_amqp10_sections(&stored).is_some() => stored.properties,
            _ => &[],
        }
    }

    fn header(&self, name: &str) -> String {
        let headers = self.properties.headers.as_ref();
        let value = headers.and_then(|headers| headers.get(name)?.as_str());
        value.unwrap_or_default().to_owned()
    }

    /// Where the message was first dead-lettered; empty if it never was.
    pub fn origin(&self) -> FirstDeath {
        FirstDeath {
            reason: self.header("x-first-death-reason"),
            queue: self.header("x-first-death-queue"),
            exchange: self.header("x-first-death-exchange"),
        }
    }

    /// When the message was first dead-lettered, in seconds since 1970; 0 if it never was.
    fn died_at(&self, origin: &FirstDeath) -> u64 {
        let headers = self.properties.headers.as_ref();
        let deaths = headers.and_then(|headers| headers.get("x-death")?.as_array());
        let mut deaths = deaths
            .unwrap_or_default()
            .iter()
            .rev()
            .filter_map(Value::as_table);
        let is_it =
            |death: &&Table| death.get("queue").and_then(Value::as_str) == Some(&origin.queue);
        match deaths.find(is_it).and_then(|death| death.get("time")) {
            Some(Value::Timestamp(seconds)) => *seconds,
            _ => 0,
        }
    }

    /// The properties as JSON, without the headers that the queue adds on delivery.
    fn published_properties(&self) -> Map<String, Json> {
        let mut properties = properties_to_json(&self.properties);
        if let Some(Json::Object(headers)) = properties.get_mut("headers") {
            headers.retain(|name, _| {
                !matches!(
                    name.as_str(),
                    "x-delivery-count" | "x-acquired-count" | MARKS_HEADER | MARKS_ANNOTATION
                )
            });
            if headers.is_empty() {
                properties.remove("headers");
            }
        }
        properties
    }

    /// A hash of exchange, routing key, published properties and body.
    pub fn digest(&self) -> String {
        let properties = Json::Object(self.published_properties()).to_string();
        let digest = Sha256::new_with_prefix(format!(
            "{}\0{}\0{properties}\0",
            self.exchange, self.routing_key
        ));
        URL_SAFE_NO_PAD.encode(
            &digest
                .chain_update(self.sections())
                .chain_update(&self.body)
                .finalize()[..12],
        )
    }

    /// Whether the message matches the scan's filters. `words` are the scan's search terms, in
    /// lower case.
    pub fn is_meant(&self, scan: &Scan, words: &[String]) -> bool {
        if scan
            .origin
            .as_ref()
            .is_some_and(|origin| *origin != self.origin())
        {
            return false;
        }
        if words.is_empty() {
            return true;
        }
        let properties = Json::Object(properties_to_json(&self.properties)).to_string();
        let [sections, body] = [self.sections(), &self.body].map(String::from_utf8_lossy);
        let text = [
            &*self.exchange,
            &self.routing_key,
            &properties,
            &sections,
            &body,
        ]
        .join("\n")
        .to_lowercase();
        words.iter().all(|word| text.contains(word))
    }
}

/// The scan's search terms, in lower case.
pub fn words(scan: &Scan) -> Vec<String> {
    scan.search
        .split_whitespace()
        .map(str::to_lowercase)
        .collect()
}

/// Refuses a search with too many terms.
pub fn check_search(search: &str) -> Result<&str, Failure> {
    if search.split_whitespace().count() > WORDS_MAX {
        return Err(Failure::new(
            Cause::Invalid,
            format!("a search may have {WORDS_MAX} words"),
        ));
    }
    Ok(search)
}

fn row(message: &BrowsedMessage, contents: &Contents, body_max: usize) -> MessageRow {
    let body = &contents.body;
    let body_len = body.len() + message.truncated_bytes;
    let shown = &body[..body.len().min(body_max)];
    // A body that was truncated in the middle of a UTF-8 character still counts as text.
    let (payload, encoding) = match std::str::from_utf8(shown) {
        Ok(text) => (text.to_owned(), "string"),
        Err(error) if error.error_len().is_none() && shown.len() < body_len => (
            String::from_utf8_lossy(&shown[..error.valid_up_to()]).into_owned(),
            "string",
        ),
        Err(_) => (BASE64.encode(shown), "base64"),
    };
    let (state, consumer) = match &message.state {
        MessageState::Ready => ("ready", ""),
        MessageState::Unacked(tag) => ("unacked", tag.as_str()),
        MessageState::Delayed(_) => ("delayed", ""),
    };
    MessageRow {
        number: message.number.get(),
        digest: contents.digest(),
        state: state.to_owned(),
        consumer: consumer.to_owned(),
        deliveries: message.delivery_count.into(),
        published_at: message.published_at_ms,
        exchange: contents.exchange.to_owned(),
        routing_key: contents.routing_key.to_owned(),
        properties: properties_to_json(&contents.properties),
        amqp10: crate::queues::sections::to_json(&contents.stored, body_max),
        payload_bytes: body_len as u64,
        payload,
        payload_encoding: encoding.to_owned(),
    }
}

/// About how many bytes a JSON value takes, decoded or as text.
fn memory_of(value: &Json) -> usize {
    let inside = match value {
        Json::Array(items) => items.iter().map(memory_of).sum(),
        Json::Object(fields) => fields
            .iter()
            .map(|(name, value)| name.len() + memory_of(value))
            .sum(),
        simple => simple.to_string().len(),
    };
    size_of::<Json>() + inside
}

/// Accumulates the result of a scan.
enum Found {
    Messages {
        row: BrowsedRow,
        count: usize,
        body_max: usize,
        bytes: usize,
    },
    Origins {
        row: DeadLettersRow,
        bytes: usize,
    },
}

impl Found {
    fn new(projection: Projection) -> Self {
        match projection {
            Projection::Messages { count, body_max } => Self::Messages {
                row: BrowsedRow::default(),
                count: usize::try_from(count.min(COUNT_MAX)).unwrap_or(0),
                body_max: usize::try_from(body_max)
                    .unwrap_or(SHOWN_BYTES_MAX)
                    .min(SHOWN_BYTES_MAX),
                bytes: 0,
            },
            Projection::Origins => Self::Origins {
                row: DeadLettersRow::default(),
                bytes: 0,
            },
        }
    }

    fn add(&mut self, message: &BrowsedMessage, contents: &Contents) {
        match self {
            Self::Messages {
                row: found,
                body_max,
                bytes,
                ..
            } => {
                let shown = row(message, contents, *body_max);
                // A header value of one byte takes far more memory as JSON.
                let values = contents
                    .properties
                    .headers
                    .as_ref()
                    .map_or(0, Table::count_values);
                *bytes += shown.payload.len()
                    + contents.properties.to_bytes().len()
                    + values * size_of::<Json>();
                *bytes += shown.amqp10.as_ref().map_or(0, memory_of);
                // JSON escapes most control characters with six bytes.
                let is_escaped = |byte: &u8| byte.is_ascii_control() && !byte.is_ascii_whitespace();
                *bytes += 5 * shown.payload.bytes().filter(is_escaped).count();
                found.messages.push(shown);
            }
            Self::Origins { row, bytes } => {
                let origin = contents.origin();
                let time = contents.died_at(&origin);
                let known = row.groups.iter().position(|group| group.origin == origin);
                let place = known.unwrap_or_else(|| {
                    *bytes += origin.reason.len() + origin.queue.len() + origin.exchange.len();
                    row.groups.push(DeadLetterGroup {
                        origin,
                        oldest: time,
                        ..DeadLetterGroup::default()
                    });
                    row.groups.len() - 1
                });
                let group = &mut row.groups[place];
                group.count += 1;
                group.oldest = group.oldest.min(time);
                group.newest = group.newest.max(time);
                let key = &contents.routing_key;
                if group.routing_keys.len() < KEYS_MAX && !group.routing_keys.contains(key) {
                    group.routing_keys.push(key.to_owned());
                }
            }
        }
    }

    fn is_full(&self) -> bool {
        match self {
            Self::Messages {
                row, count, bytes, ..
            } => row.messages.len() >= *count || *bytes >= SHOWN_BYTES_MAX,
            Self::Origins { bytes, .. } => *bytes >= SHOWN_BYTES_MAX,
        }
    }

    fn into_row(self, scanned: u64, next: Option<u64>) -> String {
        match self {
            Self::Messages { row, .. } => json(&BrowsedRow {
                scanned,
                next,
                ..row
            }),
            Self::Origins { row, .. } => json(&DeadLettersRow {
                scanned,
                next,
                ..row
            }),
        }
    }
}

/// A scan in progress.
struct Scanner {
    scan: Scan,
    words: Vec<String>,
    found: Found,
    scanned: u64,
}

impl Scanner {
    /// Adds the matching messages of `part`. If the result fills up, returns the number of the
    /// first unscanned message.
    fn read(&mut self, part: &BrowsedPage) -> Option<MessageNumber> {
        for message in &part.messages {
            if self.found.is_full() {
                return Some(message.number);
            }
            self.scanned += 1;
            if !(1..self.scan.since).contains(&message.published_at_ms)
                && let Some(contents) = Contents::read(&message.payload)
                && contents.is_meant(&self.scan, &self.words)
            {
                self.found.add(message, &contents);
            }
        }
        None
    }
}

/// Runs the steps of a node's scans on a blocking thread, one at a time, so that they take at most
/// one core.
#[derive(Default)]
pub(crate) struct Worker(Arc<Mutex<()>>);

impl Worker {
    /// Returns `None` if `step` panics.
    async fn run<T: Send + 'static>(&self, step: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let turn = Arc::clone(&self.0).lock_owned().await;
        let running = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            catch_panic(step)
        });
        let done = running.await.ok()?;
        done.inspect_err(|panic| tracing::error!(%panic, "a scan of a queue has crashed"))
            .ok()
    }
}

/// Scans a queue's messages. Queries all nodes; only the node of the queue's leader returns a
/// row.
pub(crate) async fn browse(
    broker: &Broker,
    vhost: &str,
    queue: &str,
    scan: Scan,
    projection: Projection,
) -> Rows {
    let group = listings::queue(broker, vhost, queue, Cause::Invalid)?.group;
    let rows = broker
        .rows_of_all(Question::Browse {
            group,
            scan,
            projection,
        })
        .await;
    if rows.is_empty() {
        return Err(Failure::new(
            Cause::Temporary,
            "the queue's leader did not answer in time",
        ));
    }
    Ok(rows)
}

async fn part(
    broker: &Broker,
    group: GroupId,
    scan: &Scan,
    from: BrowseFrom,
) -> Option<BrowsedPage> {
    let (answer_tx, answer) = oneshot::channel();
    let mailbox = broker.directory.group_mailbox(group)?;
    mailbox.force_send(if scan.tail {
        Inbound::Tail {
            from: scan.from.unwrap_or(u64::MAX),
            answer: answer_tx,
        }
    } else {
        Inbound::Browse {
            from,
            answer: answer_tx,
        }
    });
    tokio::time::timeout(SCAN_TIMEOUT, answer).await.ok()?.ok()
}

/// Scans the queue's local replica. Returns one row if this node leads the queue, else none.
pub(crate) async fn browse_here(
    broker: &Broker,
    group: GroupId,
    scan: &Scan,
    projection: Projection,
) -> Vec<String> {
    let began = Instant::now();
    let mut from = match (scan.from, scan.last) {
        (Some(number), _) => BrowseFrom::Number(MessageNumber(number)),
        (None, Some(count)) => BrowseFrom::BeforeEnd(count),
        (None, None) => BrowseFrom::Number(MessageNumber::MIN),
    };
    let mut scanner = Scanner {
        scan: scan.clone(),
        words: words(scan),
        found: Found::new(projection),
        scanned: 0,
    };
    let next = loop {
        let part = match (self::part(broker, group, scan, from).await, from) {
            (Some(part), _) => part,
            // The leader has moved during the scan: return the results so far and the position
            // to continue from.
            (None, BrowseFrom::Number(next)) if scanner.scanned > 0 => break Some(next),
            (None, _) => return Vec::new(),
        };
        let next = part.next_page_start;
        let step = move || {
            let unscanned = scanner.read(&part);
            (scanner, unscanned)
        };
        let Some((advanced, unscanned)) = broker.scan_worker.run(step).await else {
            return Vec::new();
        };
        scanner = advanced;
        match (unscanned, next) {
            (None, Some(next)) if !scan.tail && began.elapsed() < SCAN_TIMEOUT => {
                from = BrowseFrom::Number(next)
            }
            _ => break unscanned.or(next),
        }
    };
    let Scanner { found, scanned, .. } = scanner;
    let row = broker
        .scan_worker
        .run(move || found.into_row(scanned, next.map(MessageNumber::get)))
        .await;
    row.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contents_of(
        (exchange, key): (&str, &str),
        properties: &Properties,
        body: &[u8],
    ) -> Contents {
        let (properties, body) = (properties.clone(), Bytes::copy_from_slice(body));
        Contents {
            exchange: exchange.into(),
            routing_key: key.into(),
            properties,
            body,
            stored: Bytes::new(),
        }
    }

    fn headers(fields: &[(&str, &str)]) -> Properties {
        let mut headers = Table::new();
        for (name, text) in fields {
            headers.insert(
                warren_model::types::ShortStr::truncated(name),
                Value::LongStr((*text).to_owned().into()),
            );
        }
        Properties {
            headers: Some(headers),
            ..Properties::default()
        }
    }

    #[test]
    fn search_covers_all_parts_of_a_message() {
        let properties = headers(&[("customer", "Müller"), ("x-first-death-queue", "orders")]);
        let contents = contents_of(("shop", "order.new"), &properties, b"{\"total\": 12}");
        for (search, is_found) in [
            ("", true),
            ("SHOP order", true),
            ("m\u{fc}ller total", true),
            ("customer 13", false),
        ] {
            let scan = Scan {
                search: search.to_owned(),
                ..Scan::default()
            };
            assert_eq!(
                contents.is_meant(&scan, &words(&scan)),
                is_found,
                "{search}"
            );
        }
        for (queue, is_found) in [("orders", true), ("others", false)] {
            let origin = FirstDeath {
                queue: queue.to_owned(),
                ..FirstDeath::default()
            };
            let scan = Scan {
                origin: Some(origin),
                ..Scan::default()
            };
            assert_eq!(contents.is_meant(&scan, &[]), is_found, "{queue}");
        }
    }

    #[test]
    fn large_headers_fill_an_answer() {
        let message = BrowsedMessage {
            number: MessageNumber(0),
            state: MessageState::Ready,
            delivery_count: 0,
            published_at_ms: 0,
            payload: bytes::Bytes::new(),
            truncated_bytes: 0,
        };
        let (count, body_max) = (COUNT_MAX, 0);
        for projection in [
            Projection::Messages { count, body_max },
            Projection::Origins,
        ] {
            let mut found = Found::new(projection);
            for number in 0..50 {
                let queue = format!("{number}{}", "x".repeat(100_000));
                let contents = contents_of(
                    ("e", "k"),
                    &headers(&[("x-first-death-queue", queue.as_str())]),
                    b"",
                );
                found.add(&message, &contents);
                assert!(number > 30 || !found.is_full(), "{projection:?}");
            }
            assert!(found.is_full(), "{projection:?}");
        }
        let body = vec![0; SHOWN_BYTES_MAX / 5];
        let contents = contents_of(("e", "k"), &Properties::default(), &body);
        let body_max = u64::MAX;
        let mut found = Found::new(Projection::Messages { count, body_max });
        found.add(&message, &contents);
        assert!(found.is_full(), "control characters count as escaped");
    }

    #[tokio::test]
    async fn scans_run_on_another_thread_and_may_panic() {
        let worker = Worker::default();
        assert!(worker.run::<()>(|| panic!("broken")).await.is_none());
        let thread = worker.run(|| std::thread::current().id()).await;
        assert_ne!(thread.expect("no panic"), std::thread::current().id());
    }

    #[test]
    fn the_words_of_a_search_are_bounded() {
        assert!(check_search(&"a ".repeat(WORDS_MAX)).is_ok());
        assert!(check_search(&"a ".repeat(WORDS_MAX + 1)).is_err());
    }

    #[test]
    fn a_digest_tells_messages_apart_but_not_their_deliveries() {
        let digest = |properties: &Properties, body: &[u8]| {
            let (exchange, routing_key) = ("e", "k");
            contents_of((exchange, routing_key), properties, body).digest()
        };
        let plain = digest(&Properties::default(), b"x");
        assert_eq!(plain, digest(&headers(&[("x-delivery-count", "1")]), b"x"));
        assert_ne!(plain, digest(&headers(&[("a", "1")]), b"x"));
        assert_ne!(plain, digest(&Properties::default(), b"y"));
    }
}
