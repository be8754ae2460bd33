//! Publishers and consumers that keep running through node failures and record their history.
//!
//! A publisher keeps a window of unconfirmed messages to one queue. On connection loss it fails
//! over to the next node and first resends its unconfirmed messages in order. It also resends
//! nacked messages. A consumer acks in batches, and fails over in the same way.

#![expect(clippy::print_stdout, reason = "a case says what its load did")]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use warren_perf::check::history::{
    AttemptId, CheckReport, DeliveryRecord, History, PublishAttempt, check_history,
};

use crate::amqp::fallible::{Connection, Delivery, End, Event, Tags};
use crate::amqp::wire::Properties;
use crate::cluster::{Cluster, NODES, PATIENCE, await_some, name, pause};

/// The maximum number of unconfirmed messages per publisher.
const WINDOW: usize = 64;
const PREFETCH: u16 = 100;
const ACK_EVERY: u64 = 20;
/// How long a handshake or a call may take before the next node is tried.
const CALL: Duration = Duration::from_secs(10);
/// How long a publisher waits for a confirm before it fails over. Longer than the broker may take
/// to nack a publish.
const SILENCE: Duration = Duration::from_secs(45);
/// Pause between a publisher's batches, so that the test exercises durability without saturating
/// the machine.
const TICK: Duration = Duration::from_millis(10);
const BATCH: usize = 8;

/// State shared by all publisher and consumer threads.
struct Shared {
    addresses: Vec<String>,
    /// The exchange that publishers use, with their queue's name as the key.
    exchange: String,
    publishing: AtomicBool,
    consuming: AtomicBool,
    /// The number of confirms that each publisher has received.
    confirmed: Vec<AtomicU64>,
    delivered: AtomicU64,
    notes: Mutex<Notes>,
}

/// Statistics for the test's output.
#[derive(Debug, Default, Clone)]
pub struct Notes {
    pub connections: u64,
    pub nacks: u64,
    /// Number of consumers cancelled by the broker.
    pub cancels: u64,
    /// The longest time a publisher that had sent something waited for a confirm.
    pub longest_wait: Duration,
    /// Counts of explicit closes by the broker, excluding lost connections.
    pub closes: BTreeMap<String, u64>,
}

impl Shared {
    fn note(&self, change: impl FnOnce(&mut Notes)) {
        change(&mut self.notes.lock().unwrap_or_else(PoisonError::into_inner));
    }

    fn ended(&self, end: &End) {
        if let End::Closed { code, text } = end {
            self.note(|notes| *notes.closes.entry(format!("{code} {text}")).or_default() += 1);
        }
    }

    /// Connects to the first available node, starting at `at`. Returns `None` once `wanted` is
    /// false.
    fn connect(&self, at: &mut usize, wanted: &AtomicBool) -> Option<Connection> {
        while wanted.load(Ordering::Relaxed) {
            match Connection::open(&self.addresses[*at % self.addresses.len()], CALL) {
                Ok(connection) => {
                    self.note(|notes| notes.connections += 1);
                    return Some(connection);
                }
                Err(end) => {
                    self.ended(&end);
                    *at += 1;
                    pause();
                }
            }
        }
        None
    }
}

/// The running publisher and consumer threads.
pub struct Load {
    shared: Arc<Shared>,
    publishers: Vec<JoinHandle<Vec<PublishAttempt>>>,
    consumers: Vec<JoinHandle<Vec<Vec<DeliveryRecord>>>>,
}

impl Load {
    /// Starts `each` publishers and as many consumers per queue, initially connected to different
    /// nodes.
    pub fn start(cluster: &Cluster, queues: &[&str], each: usize) -> Self {
        Self::start_at(cluster, &[0, 1, 2], queues, each)
    }

    /// Like [`Load::start`], but clients connect only to `nodes`.
    pub fn start_at(cluster: &Cluster, nodes: &[usize], queues: &[&str], each: usize) -> Self {
        Self::spawn(cluster, nodes, "", queues, each, true)
    }

    /// Starts one publisher to `exchange` for each key, and no consumers.
    pub fn publish_only(cluster: &Cluster, exchange: &str, keys: &[&str]) -> Self {
        Self::spawn(cluster, &[0, 1, 2], exchange, keys, 1, false)
    }

    fn spawn(
        cluster: &Cluster,
        nodes: &[usize],
        exchange: &str,
        queues: &[&str],
        each: usize,
        consumes: bool,
    ) -> Self {
        let count = queues.len() * each;
        let shared = Arc::new(Shared {
            addresses: nodes.iter().map(|node| cluster.address(*node)).collect(),
            exchange: exchange.to_owned(),
            publishing: AtomicBool::new(true),
            consuming: AtomicBool::new(consumes),
            confirmed: (0..count).map(|_| AtomicU64::new(0)).collect(),
            delivered: AtomicU64::new(0),
            notes: Mutex::default(),
        });
        let mut publishers = Vec::new();
        let mut consumers = Vec::new();
        for number in 0..count {
            let queue = queues[number % queues.len()].to_owned();
            let publisher = Publisher {
                shared: shared.clone(),
                id: number as u32,
                queue: queue.clone(),
                sendings: Vec::new(),
                again: VecDeque::new(),
                messages: 0,
            };
            publishers.push(std::thread::spawn(move || publisher.run()));
            let shared = shared.clone();
            consumers.push(std::thread::spawn(move || {
                consume(&shared, &queue, number + 1)
            }));
        }
        Self {
            shared,
            publishers,
            consumers,
        }
    }

    /// Waits until every publisher has received the given number of further confirms.
    #[track_caller]
    pub fn await_confirms(&self, more: u64, within: Duration) {
        let now = || -> Vec<u64> {
            self.shared
                .confirmed
                .iter()
                .map(|count| count.load(Ordering::Relaxed))
                .collect()
        };
        let goal: Vec<u64> = now().iter().map(|count| count + more).collect();
        await_some("every publisher goes on", within, || {
            let current = now();
            let reached = current
                .iter()
                .zip(&goal)
                .all(|(current, goal)| current >= goal);
            if reached {
                Ok(())
            } else {
                Err(format!(
                    "confirmed {current:?}, not yet {goal:?}; {:?}",
                    self.notes()
                ))
            }
        });
    }

    /// Waits for the given number of further deliveries.
    #[track_caller]
    pub fn await_deliveries(&self, more: u64, within: Duration) {
        let goal = self.shared.delivered.load(Ordering::Relaxed) + more;
        await_some("consumers go on", within, || {
            let current = self.shared.delivered.load(Ordering::Relaxed);
            if current >= goal {
                Ok(())
            } else {
                Err(format!("{current} of {goal} delivered; {:?}", self.notes()))
            }
        });
    }

    pub fn notes(&self) -> Notes {
        self.shared
            .notes
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Waits for outstanding confirms, lets the consumers drain the queues, and returns the
    /// recorded history.
    #[track_caller]
    pub fn finish(self, cluster: &Cluster, queues: &[&str], within: Duration) -> (History, Notes) {
        let deadline = Instant::now() + within;
        self.shared.publishing.store(false, Ordering::Relaxed);
        await_some("publishers are done", within, || {
            let busy = self
                .publishers
                .iter()
                .filter(|thread| !thread.is_finished())
                .count();
            if busy == 0 {
                Ok(())
            } else {
                Err(format!("{busy} are not; {:?}", self.notes()))
            }
        });
        let mut history = History::default();
        for (id, thread) in (0..).zip(self.publishers) {
            history
                .publish_attempts
                .insert(id, thread.join().expect("a publisher does not panic"));
        }
        for queue in queues {
            let left = deadline.saturating_duration_since(Instant::now());
            await_some(&format!("{queue} is empty"), left, || {
                let members = cluster.members().iter().copied();
                let node = members
                    .into_iter()
                    .find(|node| cluster.ctl(*node, &["ping"]).is_ok())
                    .unwrap_or(0);
                let row = cluster.queue(node, queue)?;
                let empty = row["state"] == "running" && row["messages"] == 0;
                if empty { Ok(()) } else { Err(row.to_string()) }
            });
        }
        self.shared.consuming.store(false, Ordering::Relaxed);
        for thread in self.consumers {
            history
                .deliveries
                .extend(thread.join().expect("a consumer does not panic"));
        }
        let notes = self
            .shared
            .notes
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        (history, notes)
    }

    /// Calls [`Load::finish`] and prints a summary; fails if a guarantee was violated or a consumer
    /// was cancelled.
    #[track_caller]
    pub fn conclude(self, what: &str, cluster: &Cluster, queues: &[&str]) {
        let (history, notes) = self.finish(cluster, queues, 2 * PATIENCE);
        println!("{what}: {notes:?}");
        assert_kept(what, &history);
        assert_eq!(
            notes.cancels, 0,
            "{what}: consumers were ended by the broker"
        );
    }
}

/// Prints the account of a history, and fails if a guarantee was violated.
#[track_caller]
pub fn assert_kept(what: &str, history: &History) -> CheckReport {
    let account = check_history(history);
    assert!(account.violations.is_empty(), "{what}:\n{account}");
    println!("{what}:\n{account}");
    account
}

/// Starts a cluster and declares the given (name, type) queues.
#[track_caller]
pub fn cluster_with(queues: &[(&str, &str)]) -> Cluster {
    let cluster = Cluster::start();
    declare(&cluster, queues);
    cluster
}

/// Declares the given (name, type) queues, going round-robin over the nodes.
#[track_caller]
pub fn declare(cluster: &Cluster, queues: &[(&str, &str)]) {
    for (node, (queue, kind)) in queues.iter().enumerate() {
        let mut connection = Connection::open(&cluster.address(node % NODES), PATIENCE)
            .expect("a whole cluster serves");
        connection
            .declare(queue, kind, PATIENCE)
            .expect("a whole cluster declares");
    }
}

/// Connects to a running node.
#[track_caller]
pub fn open(cluster: &Cluster, node: usize) -> Connection {
    Connection::open(&cluster.address(node), PATIENCE)
        .unwrap_or_else(|end| panic!("{} takes no client: {end}", name(node)))
}

/// Connects to a running node and enables publisher confirms.
#[track_caller]
pub fn publisher(cluster: &Cluster, node: usize) -> Connection {
    let mut connection = open(cluster, node);
    connection
        .confirm(PATIENCE)
        .expect("a channel takes confirm.select");
    connection
}

/// Publishes the bodies to a queue and waits for all confirms, even across leader changes.
#[track_caller]
pub fn publish(
    connection: &mut Connection,
    queue: &str,
    bodies: impl IntoIterator<Item = Vec<u8>>,
) {
    let before = connection.published();
    for body in bodies {
        connection
            .publish(queue, &body)
            .expect("the publisher's node lives");
    }
    await_confirms(connection, before);
}

/// Waits for the confirms of all publishes after the first `before`.
#[track_caller]
pub fn await_confirms(connection: &mut Connection, before: u64) {
    let mut open: BTreeSet<u64> = (before + 1..=connection.published()).collect();
    let deadline = Instant::now() + PATIENCE;
    while !open.is_empty() {
        let left = deadline.saturating_duration_since(Instant::now());
        match connection.next(left).expect("the publisher's node lives") {
            Some(Event::Confirmed(tags)) if tags.multiple => open = open.split_off(&(tags.tag + 1)),
            Some(Event::Confirmed(tags)) => drop(open.remove(&tags.tag)),
            other => panic!("{other:?} instead of a confirm, with {} open", open.len()),
        }
    }
}

/// Consumes exactly `total` messages, and asserts that there are no duplicates or extras. `number`
/// identifies a message.
#[track_caller]
pub fn take_each_once(
    connection: &mut Connection,
    queue: &str,
    total: u64,
    mut number: impl FnMut(&Delivery) -> u64,
) {
    connection
        .consume(queue, 500, PATIENCE)
        .expect("the queue is served");
    let mut seen: BTreeMap<u64, u32> = BTreeMap::new();
    let deadline = Instant::now() + PATIENCE;
    while (seen.len() as u64) < total {
        let event = connection.next(PATIENCE).expect("its node is not killed");
        let Some(Event::Delivered(delivery)) = event else {
            panic!(
                "{} of {total} messages of {queue}, then {event:?}",
                seen.len()
            )
        };
        *seen.entry(number(&delivery)).or_default() += 1;
        let tags = Tags {
            tag: delivery.tag,
            multiple: false,
        };
        connection.ack(tags).expect("its node is not killed");
        assert!(
            Instant::now() < deadline,
            "{} of {total} messages of {queue}",
            seen.len()
        );
    }
    assert_eq!(
        connection.next(Duration::from_millis(500)),
        Ok(None),
        "more than was published"
    );
    let twice: Vec<_> = seen.iter().filter(|(_, times)| **times > 1).collect();
    assert!(twice.is_empty(), "came more than once: {twice:?}");
}

/// Consumes and acks messages made by [`body`] until the node lists the queue as empty.
#[track_caller]
pub fn take_until_empty(
    cluster: &Cluster,
    node: usize,
    queue: &str,
    prefetch: u16,
) -> Vec<DeliveryRecord> {
    let mut connection = open(cluster, node);
    connection
        .consume(queue, prefetch, PATIENCE)
        .expect("the queue is served");
    let mut receipts = Vec::new();
    await_some(&format!("{queue} is empty"), PATIENCE, || {
        while let Some(event) = connection
            .next(Duration::from_millis(200))
            .expect("the consumer stays")
        {
            let Event::Delivered(delivery) = event else {
                panic!("to a consumer: {event:?}")
            };
            receipts.push(receipt(queue, &delivery));
            let tags = Tags {
                tag: delivery.tag,
                multiple: false,
            };
            connection.ack(tags).expect("the consumer stays");
        }
        let row = cluster.queue(node, queue)?;
        let empty = row["state"] == "running" && row["messages"] == 0;
        if empty { Ok(()) } else { Err(row.to_string()) }
    });
    receipts
}

struct Publisher {
    shared: Arc<Shared>,
    id: u32,
    queue: String,
    sendings: Vec<PublishAttempt>,
    /// Messages to send again before any new one.
    again: VecDeque<u64>,
    /// Number of distinct messages created so far.
    messages: u64,
}

impl Publisher {
    fn run(mut self) -> Vec<PublishAttempt> {
        let mut at = self.id as usize;
        // Keep retrying unconfirmed messages even after publishing has stopped.
        let always = AtomicBool::new(true);
        let shared = self.shared.clone();
        let wanted = |publisher: &Self| {
            shared.publishing.load(Ordering::Relaxed) || !publisher.again.is_empty()
        };
        for channel in 0.. {
            if !wanted(&self) {
                break;
            }
            let Some(connection) = shared.connect(&mut at, &always) else {
                break;
            };
            let mut open = BTreeMap::new();
            match self.publish(connection, channel, &mut open) {
                Ok(()) => break,
                Err(end) => {
                    shared.ended(&end);
                    at += 1;
                    let mut unconfirmed: Vec<u64> = open
                        .into_values()
                        .map(|sending: usize| self.sendings[sending].message_number)
                        .collect();
                    unconfirmed.extend(self.again.drain(..));
                    unconfirmed.sort_unstable();
                    self.again = unconfirmed.into();
                }
            }
        }
        self.sendings
    }

    /// Publishes on one connection until done or disconnected. `open` tracks the unconfirmed
    /// publishes.
    fn publish(
        &mut self,
        mut connection: Connection,
        channel: u32,
        open: &mut BTreeMap<u64, usize>,
    ) -> Result<(), End> {
        connection.confirm(CALL)?;
        let mut heard = Instant::now();
        loop {
            for _ in 0..BATCH {
                if open.len() >= WINDOW {
                    break;
                }
                let message_number = match self.again.pop_front() {
                    Some(message) => message,
                    None if self.shared.publishing.load(Ordering::Relaxed) => {
                        self.messages += 1;
                        self.messages
                    }
                    None => break,
                };
                if open.is_empty() {
                    heard = Instant::now();
                }
                let key = (self.id, self.sendings.len() as u64);
                self.sendings.push(PublishAttempt {
                    message_number,
                    channel,
                    confirmed: false,
                });
                // Record the publish first: it may arrive even if the write fails.
                open.insert(connection.published() + 1, self.sendings.len() - 1);
                let body = body(&self.queue, key);
                connection.publish_to(
                    &self.shared.exchange,
                    &self.queue,
                    &Properties::persistent(),
                    &body,
                )?;
            }
            if open.is_empty()
                && self.again.is_empty()
                && !self.shared.publishing.load(Ordering::Relaxed)
            {
                return connection.close(CALL);
            }
            let mut within = TICK;
            while let Some(event) = connection.next(within)? {
                within = Duration::ZERO;
                let (tags, confirmed) = match event {
                    Event::Confirmed(tags) => (tags, true),
                    Event::Nacked(tags) => (tags, false),
                    other => return Err(End::Lost(format!("to a publisher: {other:?}"))),
                };
                self.shared
                    .note(|notes| notes.longest_wait = notes.longest_wait.max(heard.elapsed()));
                heard = Instant::now();
                self.answered(open, tags, confirmed);
            }
            if !open.is_empty() && heard.elapsed() > SILENCE {
                self.shared
                    .note(|notes| notes.longest_wait = notes.longest_wait.max(heard.elapsed()));
                return Err(End::Late("a confirm"));
            }
        }
    }

    fn answered(&mut self, open: &mut BTreeMap<u64, usize>, tags: Tags, confirmed: bool) {
        let rest = open.split_off(&(tags.tag + 1));
        let mut taken = std::mem::replace(open, rest);
        if !tags.multiple {
            let one = taken.remove(&tags.tag);
            open.append(&mut taken);
            taken.extend(one.map(|sending| (tags.tag, sending)));
        }
        for sending in taken.into_values() {
            if confirmed {
                self.sendings[sending].confirmed = true;
                self.shared.confirmed[self.id as usize].fetch_add(1, Ordering::Relaxed);
            } else {
                self.shared.note(|notes| notes.nacks += 1);
                self.again.push_back(self.sendings[sending].message_number);
            }
        }
    }
}

fn consume(shared: &Shared, queue: &str, mut at: usize) -> Vec<Vec<DeliveryRecord>> {
    let mut all = Vec::new();
    while let Some(connection) = shared.connect(&mut at, &shared.consuming) {
        let mut receipts = Vec::new();
        let end = take(shared, connection, queue, &mut receipts);
        all.push(receipts);
        if let Err(end) = end {
            shared.ended(&end);
            at += 1;
        }
    }
    all
}

fn take(
    shared: &Shared,
    mut connection: Connection,
    queue: &str,
    receipts: &mut Vec<DeliveryRecord>,
) -> Result<(), End> {
    connection.consume(queue, PREFETCH, CALL)?;
    let mut unacked = 0;
    let mut last = 0;
    while shared.consuming.load(Ordering::Relaxed) {
        match connection.next(TICK)? {
            Some(Event::Delivered(delivery)) => {
                receipts.push(receipt(queue, &delivery));
                shared.delivered.fetch_add(1, Ordering::Relaxed);
                unacked += 1;
                last = delivery.tag;
                if unacked < ACK_EVERY {
                    continue;
                }
            }
            Some(Event::Cancelled(_)) => {
                shared.note(|notes| notes.cancels += 1);
                return Ok(());
            }
            Some(other) => return Err(End::Lost(format!("to a consumer: {other:?}"))),
            None if unacked == 0 => continue,
            None => {}
        }
        connection.ack(Tags {
            tag: last,
            multiple: true,
        })?;
        unacked = 0;
    }
    connection.close(CALL)
}

/// Builds a message body: its identity, followed by deterministic filler. Some bodies span several
/// frames.
pub fn body(queue: &str, (publisher, number): AttemptId) -> Vec<u8> {
    let length = match number % 400 {
        399 => 200_000,
        99 => 20_000,
        rest => 100 + rest as usize,
    };
    let mut body = format!("{queue} {publisher} {number} ").into_bytes();
    let fill = (b'a'..=b'z').cycle().skip(number as usize % 26);
    let missing = length.saturating_sub(body.len());
    body.extend(fill.take(missing));
    body
}

/// The record of a delivery. Panics if it is not, byte for byte, what was sent to that queue.
#[track_caller]
pub fn receipt(queue: &str, delivery: &Delivery) -> DeliveryRecord {
    let head = String::from_utf8_lossy(&delivery.body[..delivery.body.len().min(120)]).into_owned();
    let mut words = head.split(' ').skip(1);
    let mut number = || words.next().and_then(|word| word.parse::<u64>().ok());
    let key = number()
        .zip(number())
        .map(|(publisher, number)| (publisher as u32, number));
    let attempt_id = key.unwrap_or_else(|| panic!("a delivery that nobody sent: {head}"));
    assert!(
        delivery.body == body(queue, attempt_id),
        "a delivery that was changed on its way: {head}"
    );
    DeliveryRecord {
        attempt_id,
        redelivered: delivery.redelivered,
    }
}
