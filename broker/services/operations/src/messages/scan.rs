//! Scans a queue's messages on the node of its leader.
//!
//! A scan consists of *steps*, each of which is one query and takes about a second at most. In a
//! step the leader reads the messages from its log in small *parts*, and its node filters and counts
//! them. Only the results go over the network. Filtering runs on a blocking thread, because another
//! node's query arrives on the metadata's thread.
//!
//! No node keeps anything between two steps, so a scan outlasts a change of the leader.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, oneshot};
use tokio::time::{Instant, sleep_until, timeout};
use warren_api::{Cause, EncodedAnswer, Failure, Handlers, encode_query, json};
use warren_directory::contain::catch_panic;
use warren_directory::directory::Inbound;
use warren_machines::base::{BrowseFrom, BrowseRange, BrowsedPage};
use warren_machines::metadata::Queue;
use warren_proto::record::SessionId;
use warren_proto::{GroupId, MessageNumber};

use self::scanner::Scanner;
use super::browse::{DeadLetterGroup, MessagePage, MessageRow};
use super::contents::FirstDeath;
use super::count::CountRow;
use super::selection::Hit;
use crate::Broker;
use crate::peers::{self, NODES_TIMEOUT};

mod rows;
mod scanner;

/// After this time a step returns its results so far. It waits no longer for one part.
pub(super) const STEP_DURATION_MAX: Duration = Duration::from_secs(1);
/// The memory limit for the message bodies, properties and names in a step's result, in bytes.
pub(super) const SHOWN_BYTES_MAX: usize = 4 << 20;
/// A scan pauses for this many times as long as it works. So it takes at most a third of a core,
/// and slows down when the queue or the disk is busy.
const PAUSE_PER_WORK: u32 = 2;
/// The factor in place of [`PAUSE_PER_WORK`] while the queue serves clients. The queue reads a part
/// in its own turns, so its clients lose an eighth of their time.
const PAUSE_PER_WORK_BESIDE_CLIENTS: u32 = 7;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    let broker = broker.clone();
    let worker = Worker::default();
    handlers.add_encoded_query(Browse::NAME, move |query: Browse| {
        Box::pin(query.answer(broker.clone(), worker.clone()))
    });
}

/// Asks a node for one step of a scan. The answer is one [`Step`] if the node leads the queue.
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
    pub(super) wants_whole_words: bool,
    pub(super) origin: Option<FirstDeath>,
    /// An SQL condition. A node of 0.1.0 would ignore it.
    pub(super) filter: Option<String>,
    /// The index of the last log entry whose messages are scanned; `None` in a scan's first step.
    pub(super) last_index: Option<u64>,
}

/// The kind of result that a step returns. A node of 0.1.0 knows only the first two.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Projection {
    /// Up to `count` [`Step::messages`], with bodies truncated to `body_max` bytes.
    Messages { count: u64, body_max: u64 },
    /// [`Step::groups`].
    Origins,
    /// Up to `count` [`Step::hits`].
    Hits { count: usize, wants_digests: bool },
    /// [`Step::counts`]: one for each value of the field `group_by`, or else one in all.
    Counts { group_by: Option<String> },
}

/// The result of one step. Its [`Projection`] says which of the lists is used.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Step {
    pub(super) messages: Vec<MessageRow>,
    /// The sessions that hold the unacked ones among `messages`, by their positions in that list.
    pub(super) holders: Vec<(usize, SessionId)>,
    pub(super) groups: Vec<DeadLetterGroup>,
    pub(super) hits: Vec<Hit>,
    pub(super) counts: Vec<CountRow>,
    /// About how many bytes these lists take, decoded or as JSON.
    pub(super) bytes: usize,
    pub(super) scanned: u64,
    /// The first message that is not scanned yet; `None` at the end of the scan.
    pub(super) next: Option<u64>,
    /// [`Scan::last_index`] for the following steps; `None` from a node of 0.1.0.
    pub(super) last_index: Option<u64>,
    /// The term of the machine from which all parts were read.
    pub(super) term: u64,
    /// The number of the queue's messages when the step began; `None` from a node of 0.1.0.
    pub(super) queue_len: Option<u64>,
    /// Why the filter cannot be used. The rest of the result is then incomplete.
    refusal: Option<String>,
}

/// Has the queue's leader do one step of a scan. Fails with [`Cause::Temporary`] if no leader
/// answers, and with [`Cause::NotFound`] if the queue has been deleted.
pub(super) async fn ask_leader(
    broker: &Broker,
    queue: &Queue,
    scan: Scan,
    projection: Projection,
) -> Result<Step, Failure> {
    let query = Browse {
        group: queue.group,
        scan,
        projection,
    };
    let patience = STEP_DURATION_MAX + NODES_TIMEOUT;
    let row = peers::ask_for_one_row(broker, &query.encode(), patience).await;
    let Some(mut step) = row.and_then(|row| json::read::<Step>(&row).ok()) else {
        return Err(unanswered(broker, queue));
    };
    if let Some(refusal) = step.refusal {
        return Err(Failure::invalid(refusal));
    }

    let name = queue.name.to_string();
    let (queue_name, delayed_exchange) = if queue.is_delay_queue() {
        (None, Some(name))
    } else {
        (Some(name), None)
    };
    for row in &mut step.messages {
        row.queue.clone_from(&queue_name);
        row.delayed_exchange.clone_from(&delayed_exchange);
    }
    for row in &mut step.counts {
        row.queue.clone_from(&queue_name);
        row.delayed_exchange.clone_from(&delayed_exchange);
    }
    Ok(step)
}

fn unanswered(broker: &Broker, queue: &Queue) -> Failure {
    let current = broker.view.queue_by_group(queue.group);
    if current.is_none_or(|current| current.is_ended()) {
        let text = format!("'{}' has been deleted", queue.name);
        return Failure::new(Cause::NotFound, text);
    }
    let text = "the queue's leader did not answer in time";
    Failure::new(Cause::Temporary, text)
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

    /// Scans the queue's local replica, and returns the [`Step`] as JSON. Returns `None` unless
    /// this node leads the queue.
    async fn scan_replica(&self, broker: &Broker, worker: &Worker) -> Option<String> {
        let mut pace = Pace::begin(Instant::now());
        let mut range = self.scan.first_range();
        let mut part = self.read_part(broker, range).await?;
        let at_start = part.queue;
        range.last_index = self.scan.last_index.unwrap_or(at_start.applied_index);

        let queue = broker.view.queue_by_group(self.group)?;
        let mut scanner = match Scanner::new(queue, &self.scan, &self.projection) {
            Ok(scanner) => scanner,
            Err(error) => {
                return Some(json::write(&Step {
                    refusal: Some(error.to_string()),
                    ..Step::default()
                }));
            }
        };

        loop {
            let is_queue_in_use = part.queue.applied_index > at_start.applied_index;
            let pause_per_work = if is_queue_in_use {
                PAUSE_PER_WORK_BESIDE_CLIENTS
            } else {
                PAUSE_PER_WORK
            };

            scanner = worker.run(move || scanner.scan_part(&part)).await?;
            let resume_at = pace.finish_work(Instant::now(), pause_per_work);
            if resume_at > Instant::now() {
                sleep_until(resume_at).await;
            }

            let Some(next) = scanner.resumes_at() else {
                break;
            };
            if self.scan.tail || !pace.begin_work(Instant::now()) {
                break;
            }
            range.from = BrowseFrom::Number(next);
            match self.read_part(broker, range).await {
                Some(next_part) if next_part.queue.term == at_start.term => part = next_part,
                // The leader has changed during the step, so the results so far are returned.
                _ => break,
            }
        }

        let step = Step {
            last_index: Some(range.last_index),
            term: at_start.term,
            queue_len: Some(at_start.message_count),
            ..scanner.into_step()
        };
        worker.run(move || json::write(&step)).await
    }

    async fn read_part(&self, broker: &Broker, range: BrowseRange) -> Option<BrowsedPage> {
        let mailbox = broker.directory.group_mailbox(self.group)?;
        let (answer, answer_rx) = oneshot::channel();
        let request = if self.scan.tail {
            let from = self.scan.from.unwrap_or(u64::MAX);
            Inbound::Tail { from, answer }
        } else {
            Inbound::Browse { range, answer }
        };
        // The mailbox bound can be ignored: a scan waits for each part before it asks for the next.
        mailbox.force_send(request);
        timeout(STEP_DURATION_MAX, answer_rx).await.ok()?.ok()
    }
}

impl Scan {
    /// The messages from which a step's first part is read.
    fn first_range(&self) -> BrowseRange {
        let from = match (self.from, self.last) {
            (Some(number), _) => BrowseFrom::Number(MessageNumber(number)),
            (None, Some(count)) => BrowseFrom::BeforeEnd(count),
            (None, None) => BrowseFrom::Number(MessageNumber::MIN),
        };
        BrowseRange {
            from,
            last_index: self.last_index.unwrap_or(u64::MAX),
        }
    }
}

/// Decides when a step works and when it pauses. It keeps totals, because a part often takes less
/// than a timer's resolution: a pause that has lasted too long shortens the next ones.
struct Pace {
    began_at: Instant,
    work_began_at: Instant,
    /// How long the parts so far should take with their pauses. The waits for the queue and the disk
    /// count as work.
    planned: Duration,
}

impl Pace {
    /// Begins a step, and the work on its first part.
    fn begin(now: Instant) -> Self {
        Self {
            began_at: now,
            work_began_at: now,
            planned: Duration::ZERO,
        }
    }

    /// Ends the work on a part. Returns when the pause after it ends, which may be in the past.
    fn finish_work(&mut self, now: Instant, pause_per_work: u32) -> Instant {
        self.planned += (now - self.work_began_at) * (1 + pause_per_work);
        self.began_at + self.planned.min(STEP_DURATION_MAX)
    }

    /// Begins the work on another part. Returns whether the step has time left for it.
    fn begin_work(&mut self, now: Instant) -> bool {
        self.work_began_at = now;
        now - self.began_at < STEP_DURATION_MAX
    }
}

/// Runs the filtering of a node's scans on a blocking thread, one at a time, so that they take at most
/// one core.
#[derive(Clone, Default)]
struct Worker(Arc<Mutex<()>>);

impl Worker {
    /// Returns `None` if `work` panics.
    async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let turn = Arc::clone(&self.0).lock_owned().await;
        let running = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            catch_panic(work)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_works_for_a_third_of_its_time() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut pace = Pace::begin(start);
        assert_eq!(pace.finish_work(at(10), 2), at(30));

        // This pause has lasted 50 ms too long, so the next part needs none.
        assert!(pace.begin_work(at(80)));
        assert_eq!(pace.finish_work(at(90), 2), at(60));

        assert!(pace.begin_work(at(90)));
        assert_eq!(pace.finish_work(at(900), 2), at(1_000));
        assert!(!pace.begin_work(at(1_000)));
    }

    #[test]
    fn the_first_release_s_queries_and_answers_are_understood() {
        let query = r#"{"group": 7, "scan": {"from": 3, "search": "a"}, "projection": "origins"}"#;
        let query: Browse = json::read(query).expect("a query");
        assert_eq!(query.scan.first_range().last_index, u64::MAX);

        let answer =
            r#"{"messages": [{"number": 3, "state": "unacked"}], "scanned": 1, "next": 4}"#;
        let step: Step = json::read(answer).expect("an answer");
        assert_eq!(step.messages[0].number, 3);
        assert_eq!(step.next, Some(4));
        assert_eq!(step.last_index, None);
    }

    #[tokio::test]
    async fn scans_run_on_another_thread_and_may_panic() {
        let worker = Worker::default();
        assert!(worker.run::<()>(|| panic!("broken")).await.is_none());
        let thread = worker.run(|| std::thread::current().id()).await;
        assert_ne!(thread.expect("no panic"), std::thread::current().id());
    }
}
