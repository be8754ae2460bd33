//! The actor of a transient queue: the same state machine as for a durable queue, but without a log, in the memory of
//! one node.
//!
//! Each mailbox message takes the place of a log entry. It is kept while the queue holds a message from it, in memory or,
//! if there are many, in a file.

use std::collections::BTreeMap;
use std::sync::Arc;

use actix::prelude::*;
use bytes::Bytes;
use warren_cluster::machine::Meta;
use warren_cluster::{GroupId, NodeId};
use warren_proto::node::{SessionCheck, node_message::Kind};
use warren_proto::record::{self, Command, SessionId, batches, system};

use self::entries::{Entries, payload_at};
pub use self::paging::PagingFiles;
use super::browse::browse;
use super::dead_letters::{DeadLetterPublisher, MessageSource};
use super::machine::{Effect, LogRef, QueueMachine};
use super::outbox::Outbox;
use super::readers::StreamLog;
use super::report::{ReplicaStats, report};
use super::tail::Tail;
use super::timer::{Deadline, HasTimer, QueueTimer};
use super::utilisation::Utilisation;
use crate::clock::now_ms;
use crate::contain::contain;
use crate::directory::{Description, Details, Directory, Inbound, SessionEvent};
use crate::mailbox::{Post, start_registered};
use crate::message::timestamp;
use crate::metadata::Queue;
use crate::metadata::client::MetadataClient;
use crate::statistics::Reporter;

mod entries;
mod paging;

/// The capacity of the mailbox, in messages.
const MAILBOX: usize = 1_024;
/// The Raft term in events to sessions. Always the same, because a transient queue has no elections.
const TERM: u64 = 1;

/// The actor that runs a transient queue on one node, without a Raft log.
pub struct TransientActor {
    queue: Arc<Queue>,
    directory: Arc<Directory>,
    metadata: MetadataClient,
    machine: QueueMachine,
    index: u64,
    time_ms: u64,
    entries: Entries,
    effects: Vec<Effect>,
    freed: Vec<u64>,
    outbox: Outbox,
    dead_letters: DeadLetterPublisher,
    /// The mailbox for events to the session through which the queue sends its dead letters.
    dead_letter_events: Post<SessionEvent>,
    timer: QueueTimer,
    utilisation: Utilisation,
    reporter: Reporter,
    tail: Tail,
}

impl TransientActor {
    /// Starts the actor of an empty queue on `arbiter`. `register` receives its address before it starts.
    pub fn start(
        arbiter: &ArbiterHandle,
        queue: Arc<Queue>,
        directory: Arc<Directory>,
        metadata: MetadataClient,
        files: Arc<PagingFiles>,
        register: impl FnOnce(Addr<Self>),
    ) {
        start_registered(arbiter, MAILBOX, register, move |ctx| {
            let machine = QueueMachine::new(super::declared(&queue));
            let outbox = Outbox::new(queue.group, directory.clone());
            let dead_letters = DeadLetterPublisher::new(queue.clone(), directory.clone(), metadata.view().clone());
            let reporter = Reporter::new(directory.statistics().clone());
            reporter.created(&queue);
            Self {
                queue,
                directory,
                metadata,
                machine,
                index: 0,
                time_ms: 0,
                entries: Entries::new(files),
                effects: Vec::new(),
                freed: Vec::new(),
                outbox,
                dead_letters,
                dead_letter_events: Arc::new(ctx.address().recipient()),
                timer: QueueTimer::default(),
                utilisation: Utilisation::begin(now_ms()),
                reporter,
                tail: Tail::default(),
            }
        });
    }

    fn group(&self) -> GroupId {
        self.queue.group
    }

    fn apply(&mut self, bytes: Bytes) {
        self.index += 1;
        self.time_ms = self.time_ms.max(now_ms());
        let meta = Meta {
            index: self.index,
            term: TERM,
            time_ms: self.time_ms,
            version: warren_cluster::version::LATEST,
        };
        self.machine.apply(&meta, &bytes, &mut self.effects);
        if self.machine.is_live(self.index) {
            self.entries.insert(self.index, bytes.clone());
        }
        self.send(Some((self.index, bytes)));
        self.utilisation.note(self.machine.has_waiting_messages(), self.time_ms);
        self.freed.clear();
        self.machine.take_freed(&mut self.freed);
        for index in &self.freed {
            self.entries.remove(*index);
        }
    }

    /// Passes the machine's effects to the outbox. `current` is the entry that was just applied.
    fn send(&mut self, current: Option<(u64, Bytes)>) {
        for effect in self.effects.drain(..) {
            let entries = &self.entries;
            self.outbox.add(effect, TERM, |at| match &current {
                Some((index, bytes)) if *index == at.index => Some(payload_at(bytes, at)),
                _ => entries.payload(at),
            });
        }
    }

    fn flush(&mut self, ctx: &mut Context<Self>) {
        let mut source = Memory(&self.machine, &self.entries);
        let delivered = self.dead_letters.work(&mut source, now_ms(), &self.dead_letter_events);
        delivered.into_iter().for_each(|command| self.apply(command));
        if self.outbox.can_send_deferred() {
            let entries = &self.entries;
            self.outbox.send_deferred(|at| entries.payload(at));
        }
        loop {
            let gone = self.outbox.flush();
            if gone.is_empty() {
                break;
            }
            for session in gone {
                self.apply(system(&Command::SessionDown(session)));
            }
        }
        if self.outbox.take_queue_ended() {
            self.metadata.remove_queue(self.queue.group);
        }
        let due = self.machine.next_deadline().map(|deadline_ms| Deadline {
            deadline_ms,
            at_ms: deadline_ms,
        });
        let now = now_ms();
        self.reporter.note(&self.queue, now, || {
            let replica = ReplicaStats {
                stream_deliveries: self.outbox.stream_deliveries(),
                memory: size_of::<Self>() as u64 + self.entries.memory() as u64,
                utilisation: self.utilisation.share(now),
                disk_reads: 0,
                raft: None,
            };
            report(&self.machine, replica)
        });
        self.entries.end_round();
        let resumes = self.outbox.is_pausing().then_some(now);
        let looks = [
            resumes,
            self.dead_letters.next_tick_ms(now),
            self.reporter.next_check_ms(),
        ];
        let tick = looks.into_iter().flatten().min();
        self.timer.arm(ctx, due, tick, |actor, ctx| {
            actor.contained(ctx, |actor, ctx| {
                actor.outbox.end_pause();
                if actor.timer.needs_entry(now_ms()) {
                    actor.apply(system(&Command::Tick));
                }
                actor.dead_letters.tick(now_ms());
                actor.flush(ctx);
            });
        });
    }

    /// Applies the current settings from the metadata.
    fn apply_settings(&mut self, queue: Arc<Queue>) {
        let version = queue.configured;
        if version < self.queue.configured {
            return;
        }
        self.queue = queue;
        self.dead_letters.apply_settings(self.queue.clone());
        if version > self.machine.config_version() {
            let configure = super::config(&self.queue).to_proto(version);
            self.apply(system(&Command::Configure(configure)));
        }
    }

    fn check_sessions(&mut self, node: NodeId) {
        let mut asked: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for session in self.machine.sessions().filter(|session| session.node == node) {
            asked.entry(session.incarnation).or_default().push(session.id);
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

    fn details(&self) -> Details {
        let details = self.machine.details(0);
        let payload = details.head.and_then(|at| self.entries.payload(at));
        Details {
            head_timestamp: payload.as_ref().and_then(timestamp),
            cached: details.cached,
            memory: details.memory + size_of::<Self>() as u64 + self.entries.memory() as u64,
        }
    }

    fn describe(&self, in_detail: bool) -> Description {
        Description {
            group: self.group(),
            node: self.directory.node(),
            role: "leader",
            leader: Some(self.directory.node()),
            raft: None,
            stats: self.machine.stats(),
            consumers: self.machine.consumers().map(Into::into).collect(),
            utilisation: self.utilisation.share(now_ms()),
            details: in_detail.then(|| self.details()),
            ..Description::default()
        }
    }
}

/// Read access to the queue's messages, for its dead letters.
struct Memory<'a>(&'a QueueMachine, &'a Entries);

impl MessageSource for Memory<'_> {
    fn machine(&self) -> &QueueMachine {
        self.0
    }

    fn read(&mut self, at: LogRef) -> Option<Bytes> {
        self.1.payload(at)
    }
}

impl StreamLog for Memory<'_> {
    fn machine(&self) -> &QueueMachine {
        self.0
    }

    /// Without a time, which is not kept.
    fn entry(&mut self, index: u64) -> Option<(u64, Bytes)> {
        Some((0, self.1.entry(index)?))
    }
}

impl HasTimer for TransientActor {
    fn queue_timer(&mut self) -> &mut QueueTimer {
        &mut self.timer
    }
}

impl Actor for TransientActor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        if let Some(queue) = self.metadata.view().queue_by_group(self.group()) {
            self.apply_settings(queue);
        }
        // Starts the timer, for example for the queue's expiry.
        self.flush(ctx);
    }
}

impl Handler<Inbound> for TransientActor {
    type Result = ();

    fn handle(&mut self, message: Inbound, ctx: &mut Self::Context) {
        self.contained(ctx, |actor, ctx| actor.inbound(message, ctx));
    }
}

impl TransientActor {
    /// Calls `act`. If it panics, the queue is deleted, because there is no log to rebuild it from.
    fn contained(&mut self, ctx: &mut Context<Self>, act: impl FnOnce(&mut Self, &mut Context<Self>)) {
        if let Err(panic) = contain(|| act(self, ctx)) {
            tracing::error!(queue = %self.queue.resource(), %panic, "a transient queue has crashed and is deleted");
            self.metadata.remove_queue(self.queue.group);
            ctx.stop();
        }
    }

    fn inbound(&mut self, message: Inbound, ctx: &mut Context<Self>) {
        match message {
            Inbound::Batch { from, bytes, .. } => {
                if batches(&bytes).any(|batch| batch.is_err()) {
                    tracing::warn!(queue = %self.queue.name, from, "a node sent a malformed batch");
                    return;
                }
                // A late batch from an ended process would create a session that nobody ends.
                if self.directory.has_ended(record::peek(&bytes).0) {
                    return;
                }
                self.tail.sample(&bytes, now_ms);
                // A batch from another node is a slice of the link's buffer. It is copied, because otherwise a single
                // message could keep the whole buffer in memory.
                let own = from == self.directory.node();
                self.apply(if own { bytes } else { Bytes::copy_from_slice(&bytes) });
            }
            Inbound::Resync(request) => {
                self.outbox.on_resync(request.session());
                let mut effects = Vec::new();
                self.machine.resync(&request, &mut effects);
                for effect in effects {
                    let entries = &self.entries;
                    self.outbox.add_redelivery(effect, TERM, |at| entries.payload(at));
                }
            }
            Inbound::RunEnded { node, incarnation } => {
                let knows = |session: SessionId| session.node == node && session.incarnation <= incarnation;
                if self.machine.sessions().any(knows) {
                    self.apply(system(&Command::NodeDown { node, incarnation }));
                }
            }
            Inbound::LinkReset(node) => {
                self.outbox.on_link_reset(node);
                self.check_sessions(node);
            }
            Inbound::LinkWritable(node) => self.outbox.on_link_writable(node),
            Inbound::Configured(queue) => self.apply_settings(queue),
            Inbound::Browse { from, answer } => {
                let mut memory = Memory(&self.machine, &self.entries);
                drop(answer.send(browse(&mut memory, from)));
                self.entries.end_round();
                return;
            }
            Inbound::Tail { from, answer } => drop(answer.send(self.tail.read(from, now_ms()))),
            Inbound::Describe { in_detail, answer } => drop(answer.send(self.describe(in_detail))),
            Inbound::Stop { .. } => {
                self.dead_letters.stop();
                self.reporter.deleted(&self.queue);
                ctx.stop();
                return;
            }
            // These are only for replicated queues.
            Inbound::Group(_)
            | Inbound::Raft { .. }
            | Inbound::LeaderQuery(_)
            | Inbound::Placed(_)
            | Inbound::ReplicaQuery(_)
            | Inbound::ReplicaIs { .. }
            | Inbound::Drains(_)
            | Inbound::Leaves(_)
            | Inbound::Restart(_)
            | Inbound::Resume
            | Inbound::Retire(_) => {}
        }
        self.flush(ctx);
    }
}

impl Handler<SessionEvent> for TransientActor {
    type Result = ();

    /// An event for the session through which the queue sends its dead letters.
    fn handle(&mut self, event: SessionEvent, ctx: &mut Self::Context) {
        self.contained(ctx, |actor, ctx| {
            actor.dead_letters.on_event(event, now_ms());
            actor.flush(ctx);
        });
    }
}
