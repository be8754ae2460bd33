//! Scans a queue's messages on the node of its leader.
//!
//! The leader reads them from its log in small parts, and its node filters and counts them. Only the
//! results go over the network. Filtering runs on a blocking thread, because another node's query
//! arrives on the metadata's thread.

use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::{Mutex, oneshot};
use tokio::time::timeout;
use warren_api::{EncodedAnswer, Handlers, encode_query, json};
use warren_directory::contain::catch_panic;
use warren_directory::directory::Inbound;
use warren_machines::base::{BrowseFrom, BrowsedMessage, BrowsedPage, MessageState};
use warren_model::types::Table;
use warren_proto::{GroupId, MessageNumber};

use super::browse::{DeadLetterGroup, DeadLetterPage, MessagePage, MessageRow, MessageRowState};
use super::contents::{Contents, Filter, FirstDeath, PayloadEncoding};
use super::properties::MessageProperties;
use super::sections::Amqp10Sections;
use crate::Broker;
use crate::peers::{self, Patience};

/// After this time a scan returns its results so far. The requesting node does not wait much
/// longer.
const SCAN_TIMEOUT: Duration = Duration::from_secs(1);
/// The memory limit for the message bodies, properties and dead-letter origins in a scan's result,
/// in bytes.
const SHOWN_BYTES_MAX: usize = 4 << 20;
/// The maximum number of messages in a scan's result.
const COUNT_MAX: u64 = 500;
/// The maximum number of routing keys listed for a group of dead letters.
const KEYS_MAX: usize = 3;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    let broker = broker.clone();
    let worker = Worker::default();
    handlers.add_encoded_query(Browse::NAME, move |query: Browse| {
        Box::pin(query.answer(broker.clone(), worker.clone()))
    });
}

/// Asks a node to scan a queue's messages. The answer has one row if the node leads the queue.
#[derive(Serialize, Deserialize)]
struct Browse {
    group: GroupId,
    scan: Scan,
    projection: Projection,
}

/// The messages to scan. [`MessageSelection`](super::browse::MessageSelection) describes the
/// fields.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Scan {
    pub(super) from: Option<u64>,
    pub(super) last: Option<u64>,
    pub(super) since: u64,
    pub(super) tail: bool,
    pub(super) search: String,
    pub(super) origin: Option<FirstDeath>,
}

/// The kind of result that a scan returns.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Projection {
    /// A [`MessagePage`] of up to `count` messages, with bodies truncated to `body_max` bytes.
    Messages { count: u64, body_max: u64 },
    /// A [`DeadLetterPage`].
    Origins,
}

/// Has the queue's leader scan its messages. `Page` is the type that `projection` names. Returns
/// `None` if no leader answers in time.
pub(super) async fn ask_leader<Page: DeserializeOwned>(
    broker: &Broker,
    group: GroupId,
    scan: Scan,
    projection: Projection,
) -> Option<Page> {
    let query = Browse {
        group,
        scan,
        projection,
    };
    let answers = peers::ask_encoded(broker, query.encode(), Patience::Usual).await;
    let mut rows = answers.into_iter().flat_map(|(_, rows)| rows);
    rows.find_map(|row| json::read(&row).ok())
}

/// A page with the queue's first message from `number` on, and at most `body_max` bytes of its
/// body. Returns `None` unless this node leads the queue.
pub async fn first_message_here(
    broker: &Broker,
    group: GroupId,
    number: u64,
    body_max: u64,
) -> Option<MessagePage> {
    let query = Browse {
        group,
        scan: Scan {
            from: Some(number),
            ..Scan::default()
        },
        projection: Projection::Messages { count: 1, body_max },
    };
    let answer = peers::answer_here(broker, &query.encode()).await?;
    json::read(answer.rows.first()?).ok()
}

impl Browse {
    const NAME: &str = "browse";

    fn encode(&self) -> String {
        encode_query(Self::NAME, self)
    }

    async fn answer(self, broker: Broker, worker: Worker) -> EncodedAnswer {
        let row = self.scan_replica(&broker, &worker).await;
        EncodedAnswer {
            rows: Vec::from_iter(row),
            ..EncodedAnswer::default()
        }
    }

    /// Scans the queue's local replica, and returns the page as JSON. Returns `None` unless this
    /// node leads the queue.
    async fn scan_replica(&self, broker: &Broker, worker: &Worker) -> Option<String> {
        let began = Instant::now();
        let mut scanner = Scanner::new(&self.scan, self.projection);
        let mut from = match (self.scan.from, self.scan.last) {
            (Some(number), _) => BrowseFrom::Number(MessageNumber(number)),
            (None, Some(count)) => BrowseFrom::BeforeEnd(count),
            (None, None) => BrowseFrom::Number(MessageNumber::MIN),
        };

        loop {
            let Some(part) = self.read_part(broker, from).await else {
                if scanner.scanned == 0 {
                    return None;
                }
                // The leader has moved during the scan, so the results so far are returned.
                break;
            };
            scanner = worker.run(move || scanner.scan_part(&part)).await?;

            let Some(next) = scanner.next else {
                break;
            };
            if self.scan.tail || scanner.found.is_full() || began.elapsed() >= SCAN_TIMEOUT {
                break;
            }
            from = BrowseFrom::Number(next);
        }
        worker.run(move || scanner.into_json()).await
    }

    async fn read_part(&self, broker: &Broker, from: BrowseFrom) -> Option<BrowsedPage> {
        let mailbox = broker.directory.group_mailbox(self.group)?;
        let (answer, answer_rx) = oneshot::channel();
        let request = if self.scan.tail {
            let from = self.scan.from.unwrap_or(u64::MAX);
            Inbound::Tail { from, answer }
        } else {
            Inbound::Browse { from, answer }
        };
        // The mailbox bound can be ignored: a scan waits for each part before it asks for the next.
        mailbox.force_send(request);
        timeout(SCAN_TIMEOUT, answer_rx).await.ok()?.ok()
    }
}

/// Runs the steps of a node's scans on a blocking thread, one at a time, so that they take at most
/// one core.
#[derive(Clone, Default)]
struct Worker(Arc<Mutex<()>>);

impl Worker {
    /// Returns `None` if `step` panics.
    async fn run<T: Send + 'static>(&self, step: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let turn = Arc::clone(&self.0).lock_owned().await;
        let running = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            catch_panic(step)
        });
        match running.await.ok()? {
            Ok(result) => Some(result),
            Err(panic) => {
                tracing::error!(%panic, "a scan of a queue has crashed");
                None
            }
        }
    }
}

/// A scan in progress.
struct Scanner {
    filter: Filter,
    since_ms: u64,
    found: Found,
    scanned: u64,
    /// The first message that is not scanned yet; `None` at the end of the queue.
    next: Option<MessageNumber>,
}

impl Scanner {
    fn new(scan: &Scan, projection: Projection) -> Self {
        Self {
            filter: Filter::new(&scan.search, scan.origin.clone()),
            since_ms: scan.since,
            found: Found::new(projection),
            scanned: 0,
            next: None,
        }
    }

    /// Adds the matching messages of `part`, until the result is full.
    fn scan_part(mut self, part: &BrowsedPage) -> Self {
        self.next = part.next_page_start;
        for message in &part.messages {
            if self.found.is_full() {
                self.next = Some(message.number);
                break;
            }
            self.scanned += 1;

            let has_time = message.published_at_ms != 0;
            if has_time && message.published_at_ms < self.since_ms {
                continue;
            }
            if let Some(contents) = Contents::read(&message.payload)
                && self.filter.matches(&contents)
            {
                self.found.add(message, &contents);
            }
        }
        self
    }

    fn into_json(self) -> String {
        let scanned = self.scanned;
        let next = self.next.map(MessageNumber::get);
        match self.found {
            Found::Messages(found) => json::write(&MessagePage {
                messages: found.rows,
                scanned,
                next,
            }),
            Found::Origins(found) => json::write(&DeadLetterPage {
                groups: found.groups,
                scanned,
                next,
            }),
        }
    }
}

/// The result of a scan so far.
enum Found {
    Messages(FoundMessages),
    Origins(FoundOrigins),
}

impl Found {
    fn new(projection: Projection) -> Self {
        match projection {
            Projection::Messages { count, body_max } => Self::Messages(FoundMessages {
                rows: Vec::new(),
                count_max: count.min(COUNT_MAX) as usize,
                body_max: body_max.min(SHOWN_BYTES_MAX as u64) as usize,
                bytes: 0,
            }),
            Projection::Origins => Self::Origins(FoundOrigins::default()),
        }
    }

    fn add(&mut self, message: &BrowsedMessage, contents: &Contents) {
        match self {
            Self::Messages(found) => found.add(message, contents),
            Self::Origins(found) => found.add(contents),
        }
    }

    fn is_full(&self) -> bool {
        match self {
            Self::Messages(found) => {
                found.rows.len() >= found.count_max || found.bytes >= SHOWN_BYTES_MAX
            }
            Self::Origins(found) => found.bytes >= SHOWN_BYTES_MAX,
        }
    }
}

struct FoundMessages {
    rows: Vec<MessageRow>,
    count_max: usize,
    body_max: usize,
    /// About how many bytes the rows take, decoded or as JSON.
    bytes: usize,
}

impl FoundMessages {
    fn add(&mut self, message: &BrowsedMessage, contents: &Contents) {
        let row = message_row(message, contents, self.body_max);

        // JSON escapes most control characters with six bytes.
        let is_escaped = |byte: &u8| byte.is_ascii_control() && !byte.is_ascii_whitespace();
        self.bytes += row.payload.len() + 5 * row.payload.bytes().filter(is_escaped).count();

        // A header value of one byte takes far more memory as JSON.
        let headers = contents.properties.headers.as_ref();
        let header_values = headers.map_or(0, Table::count_values);
        self.bytes += contents.properties.to_bytes().len() + header_values * size_of::<Value>();

        self.bytes += row.amqp10.as_ref().map_or(0, Amqp10Sections::memory_bytes);
        self.rows.push(row);
    }
}

fn message_row(message: &BrowsedMessage, contents: &Contents, body_max: usize) -> MessageRow {
    let body = &contents.body;
    let body_len = body.len() + message.truncated_bytes;
    let shown = &body[..body.len().min(body_max)];
    let (payload, payload_encoding) = match str::from_utf8(shown) {
        Ok(text) => (text.to_owned(), PayloadEncoding::String),
        // A body that was truncated in the middle of a UTF-8 character still counts as text.
        Err(error) if error.error_len().is_none() && shown.len() < body_len => {
            let text = String::from_utf8_lossy(&shown[..error.valid_up_to()]);
            (text.into_owned(), PayloadEncoding::String)
        }
        Err(_) => (BASE64.encode(shown), PayloadEncoding::Base64),
    };
    let (state, consumer) = match &message.state {
        MessageState::Ready => (MessageRowState::Ready, ""),
        MessageState::Unacked(tag) => (MessageRowState::Unacked, tag.as_str()),
        MessageState::Delayed(_) => (MessageRowState::Delayed, ""),
    };

    MessageRow {
        number: message.number.get(),
        digest: contents.digest(),
        state,
        consumer: consumer.to_owned(),
        deliveries: message.delivery_count.into(),
        published_at: message.published_at_ms,
        exchange: contents.exchange.clone(),
        routing_key: contents.routing_key.clone(),
        properties: MessageProperties::from(&contents.properties),
        amqp10: Amqp10Sections::decode(&contents.stored, body_max),
        payload_bytes: body_len as u64,
        payload,
        payload_encoding,
    }
}

#[derive(Default)]
struct FoundOrigins {
    groups: Vec<DeadLetterGroup>,
    /// The total length of the names in the groups' origins.
    bytes: usize,
}

impl FoundOrigins {
    fn add(&mut self, contents: &Contents) {
        let origin = contents.origin();
        let died_at = contents.died_at(&origin.queue).unwrap_or(0);

        let known = self.groups.iter().position(|group| group.origin == origin);
        let group = match known {
            Some(index) => &mut self.groups[index],
            None => {
                self.bytes += origin.reason.len() + origin.queue.len() + origin.exchange.len();
                self.groups.push_mut(DeadLetterGroup {
                    origin,
                    oldest: died_at,
                    ..DeadLetterGroup::default()
                })
            }
        };

        group.count += 1;
        group.oldest = group.oldest.min(died_at);
        group.newest = group.newest.max(died_at);
        let key = &contents.routing_key;
        if group.routing_keys.len() < KEYS_MAX && !group.routing_keys.contains(key) {
            group.routing_keys.push(key.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn ready_message() -> BrowsedMessage {
        BrowsedMessage {
            number: MessageNumber(0),
            state: MessageState::Ready,
            delivery_count: 0,
            published_at_ms: 0,
            payload: Bytes::new(),
            truncated_bytes: 0,
        }
    }

    #[test]
    fn large_headers_fill_an_answer() {
        let without_bodies = Projection::Messages {
            count: COUNT_MAX,
            body_max: 0,
        };
        for projection in [without_bodies, Projection::Origins] {
            let mut found = Found::new(projection);
            for number in 0..50 {
                let queue = format!("{number}{}", "x".repeat(100_000));
                let contents = Contents::with_headers(&[("x-first-death-queue", &queue)]);
                found.add(&ready_message(), &contents);
                assert!(number > 30 || !found.is_full(), "{projection:?}");
            }
            assert!(found.is_full(), "{projection:?}");
        }
    }

    #[test]
    fn control_characters_count_with_their_escaped_length() {
        let contents = Contents {
            body: vec![0; SHOWN_BYTES_MAX / 5].into(),
            ..Contents::with_headers(&[])
        };
        let mut found = Found::new(Projection::Messages {
            count: COUNT_MAX,
            body_max: u64::MAX,
        });
        found.add(&ready_message(), &contents);
        assert!(found.is_full());
    }

    #[tokio::test]
    async fn scans_run_on_another_thread_and_may_panic() {
        let worker = Worker::default();
        assert!(worker.run::<()>(|| panic!("broken")).await.is_none());
        let thread = worker.run(|| std::thread::current().id()).await;
        assert_ne!(thread.expect("no panic"), std::thread::current().id());
    }
}
