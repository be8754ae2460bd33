//! A transient queue: the same state machine as for a durable queue, but without a log, in the
//! memory of one node.
//!
//! Each mailbox message takes the place of a log entry. The entry is kept as long as any of its
//! messages is in the queue: in memory, or paged out to a file if memory is short.
//!
//! It uses no actor and no clock: its shell, `transient/actor.rs`, passes in messages and the time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use warren_cluster::machine::Meta;
use warren_cluster::{GroupId, NodeId};
use warren_directory::contain::Panic;
use warren_directory::directory::{Details, Directory, Inbound, Replica};
use warren_directory::metadata::MetadataClient;
use warren_directory::metrics::METRICS;
use warren_directory::statistics::{QueueReport, Reporter};
use warren_machines::base::{AnyMachine, Effect, LogRef, MessageMachine};
use warren_machines::metadata::{Change, Queue};
use warren_model::message::timestamp;
use warren_proto::node::{SessionCheck, node_message::Kind};
use warren_proto::record::{self, Command, SessionId, batches, split_batches, system};

use self::deferred::Deferred;
use self::entries::{Entries, payload_at};
pub use self::pool::Pool;
use super::dead_letters::{DeadLetterPublisher, MessageSource};
use super::demand::DemandWatchers;
use super::ending::Ending;
use super::outbox::Outbox;
use super::pending::PendingBatches;
use super::readers::StreamLog;
use super::report::{HeadTimestamp, describe, report};
use super::schedule::Deadline;
use super::tail::Tail;
use super::utilisation::Utilisation;
use super::{MachineKind, browse};

pub mod actor;
mod deferred;
mod entries;
mod paging;
mod pool;

/// The Raft term in events to sessions. Always the same, because a transient queue has no
/// elections.
const TERM: u64 = 1;

/// What passes the messages of an inbox on to the sessions of its node.
pub trait FanOut {
    /// Whether publishes have to wait. [`Inbound::PeerLinkWritable`] for this node follows when
    /// that may have changed.
    fn is_busy(&self) -> bool;

    /// Performs an effect of this entry. Returns what is left of it for the outbox.
    fn perform(&mut self, effect: Effect, entry: &Bytes, now_ms: u64) -> Option<Effect>;

    /// Works until this turn has cost enough.
    fn work(&mut self);

    /// Ends the turn. Returns answers for the outbox.
    fn flush(&mut self, now_ms: u64) -> Vec<Effect>;

    /// When [`FanOut::work`] and [`FanOut::flush`] have to be called even if nothing happens.
    fn next_check_ms(&self) -> Option<u64>;
}

/// A queue on one node, without a Raft log.
pub struct TransientQueue {
    queue: Arc<Queue>,
    directory: Arc<Directory>,
    metadata: MetadataClient,
    machine: AnyMachine,
    index: u64,
    time_ms: u64,
    entries: Entries,
    deferred: Deferred,
    /// The batches that wait because dead letters pile up.
    throttled: PendingBatches,
    inbox: Option<Box<dyn FanOut>>,
    effects: Vec<Effect>,
    freed: Vec<u64>,
    outbox: Outbox,
    dead_letters: DeadLetterPublisher,
    utilisation: Utilisation,
    reporter: Reporter,
    head_timestamp: HeadTimestamp,
    tail: Tail,
    demand: DemandWatchers,
    ending: Ending,
}

impl TransientQueue {
    /// An empty queue.
    pub fn new(
        queue: Arc<Queue>,
        kind: MachineKind,
        directory: Arc<Directory>,
        metadata: MetadataClient,
        pool: Arc<Pool>,
        now_ms: u64,
    ) -> Self {
        let machine = kind.new_machine(&queue, &directory);
        let outbox = Outbox::new(queue.group, directory.clone());
        let dead_letters =
            DeadLetterPublisher::new(queue.clone(), directory.clone(), metadata.view().clone());
        let reporter = Reporter::new(directory.statistics().clone());
        directory.statistics().queue_created(&queue);
        Self {
            inbox: kind
                .fan_out
                .map(|new| new(queue.clone(), directory.clone(), metadata.clone())),
            queue,
            directory,
            metadata,
            machine,
            index: 0,
            time_ms: 0,
            entries: Entries::new(pool),
            deferred: Deferred::default(),
            throttled: PendingBatches::default(),
            effects: Vec::new(),
            freed: Vec::new(),
            outbox,
            dead_letters,
            utilisation: Utilisation::begin(now_ms),
            reporter,
            head_timestamp: HeadTimestamp::default(),
            tail: Tail::default(),
            demand: DemandWatchers::default(),
            ending: Ending::default(),
        }
    }

    /// To be called once, before the first message: applies settings that have changed since the
    /// declaration.
    pub fn begin(&mut self, now_ms: u64) {
        if let Some(queue) = self.metadata.view().queue_by_group(self.group()) {
            self.apply_settings(queue, now_ms);
        }
        self.flush(now_ms);
    }

    /// Handles a mailbox message. After [`Inbound::Stop`], the queue must be dropped.
    pub fn handle(&mut self, message: Inbound, now_ms: u64) {
        match message {
            Inbound::Batch { from, bytes, .. } => {
                if batches(&bytes).any(|batch| batch.is_err()) {
                    tracing::warn!(queue = %self.queue.name, from = self.directory.name_of(from), "a node sent a malformed batch");
                    return;
                }
                split_batches(bytes).for_each(|batch| self.accept(batch, now_ms));
            }
            Inbound::Resync(request) => {
                self.outbox.on_resync(&request);
                let mut effects = Vec::new();
                self.machine.resync(&request, &mut effects);
                for effect in effects {
                    let entries = &self.entries;
                    self.outbox
                        .add_redelivery(effect, TERM, |at| entries.poll(at));
                }
            }
            Inbound::IncarnationEnded { node, incarnation } => {
                let knows =
                    |session: SessionId| session.node == node && session.incarnation <= incarnation;
                if self.machine.base().sessions().any(knows) {
                    self.apply(system(&Command::NodeDown { node, incarnation }), now_ms);
                }
            }
            Inbound::PeerLinkReset(node) => {
                self.outbox.on_peer_link_reset(node);
                self.check_sessions(node);
            }
            Inbound::PeerLinkWritable(node) => {
                self.outbox.on_peer_link_writable(node);
                self.apply_deferred(now_ms);
            }
            Inbound::Configured(queue) => self.apply_settings(queue, now_ms),
            Inbound::Browse { from, answer } => {
                let mut memory = Memory(&*self.machine, &self.entries);
                drop(answer.send(browse::listed(&mut memory, from)));
                self.entries.end_turn();
                return;
            }
            Inbound::DeadLetterEvent(session, event) => {
                self.dead_letters.on_event(session, *event, now_ms)
            }
            Inbound::WatchDemand(watcher) => self.demand.add(watcher),
            Inbound::Tail { from, answer } => drop(answer.send(self.tail.read(from, now_ms))),
            Inbound::Describe { in_detail, answer } => {
                drop(answer.send(self.describe(in_detail, now_ms)))
            }
            Inbound::Stop { .. } => {
                self.dead_letters.stop();
                self.reporter.hurry();
                self.report(now_ms);
                self.directory.statistics().queue_deleted(&self.queue);
                return;
            }
            Inbound::Query { question, answer } => drop(
                self.machine
                    .query(&question)
                    .map(|found| answer.send(found)),
            ),
            // These messages only concern replicated queues.
            Inbound::Group(_)
            | Inbound::Raft { .. }
            | Inbound::LeaderQuery { .. }
            | Inbound::Compare(..)
            | Inbound::Placed(_)
            | Inbound::ReplicaQuery(_)
            | Inbound::ReplicaStatus { .. }
            | Inbound::DrainChanged(_)
            | Inbound::NodeLeaving(_)
            | Inbound::Restart(_)
            | Inbound::Resume
            | Inbound::Backup { .. }
            | Inbound::Retire(_) => {}
        }
        self.flush(now_ms);
    }

    /// When to call [`Self::wake`]: the state machine's next deadline, and the time of the next
    /// check for other work.
    pub fn next_wake(&self, now_ms: u64) -> (Option<Deadline>, Option<u64>) {
        let due = self.machine.next_deadline().map(|deadline_ms| Deadline {
            deadline_ms,
            at_ms: deadline_ms,
        });
        let resumes = self.outbox.is_pausing().then_some(now_ms);
        let checks = [
            resumes,
            self.entries.next_poll_ms(now_ms),
            self.deferred.next_retry_ms(),
            (!self.throttled.is_empty()).then(|| now_ms + self.throttled.throttle_ms()),
            self.ending.next_check_ms(),
            self.dead_letters.next_tick_ms(&*self.machine, now_ms),
            self.reporter.next_check_ms(),
            self.inbox.as_ref().and_then(|inbox| inbox.next_check_ms()),
        ];
        (due, checks.into_iter().flatten().min())
    }

    /// Does the work that waited for the timer. `is_due` says that the state machine's deadline has
    /// passed.
    pub fn wake(&mut self, is_due: bool, now_ms: u64) {
        self.outbox.end_pause();
        self.entries.wake();
        self.apply_deferred(now_ms);
        if is_due {
            self.apply(system(&Command::Tick), now_ms);
        }
        self.dead_letters.tick(now_ms);
        self.flush(now_ms);
    }

    /// Requests the queue's deletion after a panic, because there is no log to rebuild it from.
    pub fn crashed(&self, panic: &Panic) {
        tracing::error!(queue = %self.queue.resource(), %panic, "a transient queue has crashed and is deleted");
        self.metadata.submit_later(Change::DiscardQueue {
            group: self.queue.group,
        });
    }

    /// Read access to the state machine.
    pub fn machine(&self) -> &dyn MessageMachine {
        &*self.machine
    }

    fn group(&self) -> GroupId {
        self.queue.group
    }

    /// Applies a batch, unless it has to wait for the throttle or for the disk.
    fn accept(&mut self, bytes: Bytes, now_ms: u64) {
        if self.throttled.is_empty() && !self.machine.base().throttles_publishes() {
            self.apply_or_defer(bytes, now_ms);
        } else if !self.throttled.has_copy_of(&bytes) {
            self.throttled.push(bytes);
            self.apply_throttled(now_ms);
        }
    }

    fn apply_throttled(&mut self, now_ms: u64) {
        // One batch at a time, because each can make the dead letters too many.
        while let Some(bytes) = self
            .throttled
            .take(
                0,
                self.machine.base().throttles_publishes().then_some(now_ms),
            )
            .pop()
        {
            self.apply_or_defer(bytes, now_ms);
        }
        METRICS
            .throttled_proposals
            .inc_by((!self.throttled.is_empty()).into());
        METRICS
            .discarded_batches
            .inc_by(self.throttled.take_discarded().count() as u64);
    }

    fn apply_or_defer(&mut self, bytes: Bytes, now_ms: u64) {
        if !self.deferred.defer(
            &bytes,
            |bytes| must_wait(&self.entries, &self.inbox, bytes),
            now_ms,
        ) {
            self.apply_batch(bytes, now_ms);
        }
    }

    fn apply_deferred(&mut self, now_ms: u64) {
        self.inbox.iter_mut().for_each(|inbox| inbox.work());
        while let Some(bytes) = self
            .deferred
            .pop(|bytes| must_wait(&self.entries, &self.inbox, bytes), now_ms)
        {
            self.apply_batch(bytes, now_ms);
        }
    }

    fn apply_batch(&mut self, bytes: Bytes, now_ms: u64) {
        // Drop a late batch from an ended process: it would create a session that nobody ends.
        if self.directory.has_ended(record::peek(&bytes).session) {
            return;
        }
        self.tail.sample(&bytes, now_ms);
        self.apply(bytes, now_ms);
    }

    fn apply(&mut self, bytes: Bytes, now_ms: u64) {
        self.index += 1;
        self.time_ms = self.time_ms.max(now_ms);
        let meta = Meta {
            index: self.index,
            term: TERM,
            time_ms: self.time_ms,
            version: warren_cluster::version::LATEST,
        };
        self.machine.apply(&meta, &bytes, &mut self.effects);
        if self.machine.is_live(self.index) {
            self.entries.insert(self.index, self.time_ms, &bytes);
        }
        self.send(&bytes, now_ms);
        self.utilisation
            .note(self.machine.backlog() > 0, self.time_ms);
        self.machine.take_freed(&mut self.freed);
    }

    /// Passes the machine's effects to the outbox, or to the inbox. `entry` was just applied.
    fn send(&mut self, entry: &Bytes, now_ms: u64) {
        for effect in self.effects.drain(..) {
            let effect = match &mut self.inbox {
                Some(inbox) => inbox.perform(effect, entry, now_ms),
                None => Some(effect),
            };
            let Some(effect) = effect else { continue };
            self.outbox
                .add(effect, TERM, |at| match at.index == self.index {
                    true => Poll::Ready(Some(payload_at(entry, at))),
                    false => self.entries.poll(at),
                });
        }
        self.inbox.iter_mut().for_each(|inbox| inbox.work());
    }

    fn flush(&mut self, now_ms: u64) {
        if !self.throttled.is_empty() {
            self.apply_throttled(now_ms);
        }
        let mut source = Memory(&*self.machine, &self.entries);
        let delivered = self.dead_letters.work(&mut source, now_ms);
        delivered
            .into_iter()
            .for_each(|command| self.apply(command, now_ms));
        if self.outbox.can_send_deferred() {
            let entries = &self.entries;
            self.outbox.send_deferred(|at| entries.poll(at));
        }
        loop {
            for answer in self.inbox.iter_mut().flat_map(|inbox| inbox.flush(now_ms)) {
                self.outbox.add(answer, TERM, |_| None);
            }
            self.demand.tell(|| self.machine.demand());
            let gone = self.outbox.flush();
            if gone.is_empty() {
                break;
            }
            for session in gone {
                self.apply(system(&Command::SessionDown(session)), now_ms);
            }
        }
        let is_announced = self.outbox.has_announced_end();
        if let Some(end) = self.ending.advance(
            (&self.queue, &*self.machine),
            is_announced,
            &self.metadata,
            now_ms,
        ) {
            self.accept(end, now_ms);
            return self.flush(now_ms);
        }
        self.report(now_ms);
        // A basic.get without acknowledgement removes its message before that is fetched.
        if !self.outbox.has_unread_get() {
            self.freed
                .drain(..)
                .for_each(|index| self.entries.remove(index));
        }
        self.entries.end_turn();
    }

    fn report(&mut self, now_ms: u64) {
        self.reporter.note(&self.queue, now_ms, || {
            let head = self.machine.approximate_head();
            let mut replica = QueueReport {
                utilisation: self.utilisation.share(now_ms),
                head_timestamp: self
                    .head_timestamp
                    .refresh(head, |at| self.entries.try_payload(at)),
                ..QueueReport::default()
            };
            replica.messages.deliver = self.outbox.stream_deliveries;
            replica.gauges.memory = size_of::<Self>() as u64 + self.entries.memory() as u64;
            report(&*self.machine, replica)
        });
    }

    /// Applies the current settings from the metadata.
    fn apply_settings(&mut self, queue: Arc<Queue>, now_ms: u64) {
        let version = queue.configured;
        if version < self.queue.configured || self.queue.is_ended() {
            return;
        }
        self.queue = queue;
        self.dead_letters.apply_settings(self.queue.clone());
        if self.queue.is_ended() {
            self.reporter.hurry();
        } else if version > self.machine.base().config_version {
            let configure = super::config(&self.queue).to_proto(version);
            self.apply(system(&Command::Configure(configure)), now_ms);
        }
    }

    fn check_sessions(&mut self, node: NodeId) {
        let mut asked: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for session in self
            .machine
            .base()
            .sessions()
            .filter(|session| session.node == node)
        {
            asked
                .entry(session.incarnation)
                .or_default()
                .push(session.id);
        }
        for (incarnation, ids) in asked {
            let check = SessionCheck {
                group: self.group(),
                incarnation,
                ids,
            };
            self.directory.tell(node, Kind::SessionCheck(check));
        }
    }

    fn details(&self, now_ms: u64) -> Details {
        let details = self.machine.details(0);
        let payload = details.head.and_then(|at| self.entries.try_payload(at));
        let stored_ms = details.head.and_then(|at| self.entries.time_ms(at.index));
        Details {
            head_age_ms: stored_ms.map(|stored_ms| now_ms.saturating_sub(stored_ms)),
            head_timestamp: payload.as_ref().and_then(timestamp),
            cached: details.cached,
            memory: (self.machine.memory() + size_of::<Self>()) as u64
                + self.entries.memory() as u64,
        }
    }

    fn describe(&self, in_detail: bool, now_ms: u64) -> Replica {
        Replica {
            group: self.group(),
            node: self.directory.node(),
            role: "leader".to_owned(),
            details: in_detail.then(|| self.details(now_ms)),
            ..describe(&*self.machine, self.utilisation.share(now_ms))
        }
    }
}

/// Whether a batch has to be deferred.
fn must_wait(entries: &Entries, inbox: &Option<Box<dyn FanOut>>, batch: &[u8]) -> bool {
    match inbox {
        Some(inbox) => inbox.is_busy() && record::peek(batch).publishes > 0,
        None => entries.must_wait(batch),
    }
}

/// Read access to the queue's messages, for its dead letters.
struct Memory<'a>(&'a dyn MessageMachine, &'a Entries);

impl MessageSource for Memory<'_> {
    fn machine(&self) -> &dyn MessageMachine {
        self.0
    }

    fn read(&mut self, at: LogRef) -> Option<Bytes> {
        self.1.payload(at)
    }

    fn fetch(&mut self, at: LogRef) -> bool {
        self.1.poll(at).is_ready()
    }
}

impl StreamLog for Memory<'_> {
    fn machine(&self) -> &dyn MessageMachine {
        self.0
    }

    /// Returns an entry's time and payload. The time is always 0: transient queues do not record
    /// it.
    fn entry(&mut self, index: u64) -> Option<(u64, Bytes)> {
        Some((0, self.1.entry(index)?))
    }
}
