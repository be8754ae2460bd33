//! Sends a queue's dead letters to its dead-letter exchange. Only the leader does this.
//!
//! ```text
//!   state machine: dead letter ──▶ annotations ──▶ routing ──▶ each target's lane ──▶ the target's leader
//!              ▲                                                        │
//!              └───────────── RemoveDeadLetters in the log ◀────────────┘  once all targets have answered
//! ```
//!
//! A *dead letter* here is a message that was dead-lettered, and that its queue keeps, under a
//! number, until it has been forwarded. Its *targets* are the queues that it is routed to, and each
//! target gets a *copy*. A *lane* holds the dead letters for one target. A *pass* is one bounded
//! round of this work.
//!
//! No timeout and no size limit drops a dead letter. One that is refused or has no route is tried
//! again if the queue's strategy is at-least-once, and otherwise leaves the queue with that reason.
//!
//! Messages of a delayed exchange take the same path when their delay has passed. They are dead
//! letters of the hidden queue that held them, but get no `x-death` entry, and are tried again if
//! they are refused.
//!
//! The messages that a protocol's store, such as the MQTT store, forwards take this path too,
//! through the exchange that they were published to.
//!
//! The target queues see an ordinary session. It ends when this replica stops leading. The next
//! leader sends all dead letters again that are still in the state machine; the targets detect
//! duplicates by their [`Origin`].

use std::sync::Arc;

use bytes::Bytes;
use rangemap::RangeSet;
use warren_cluster::GroupId;
use warren_directory::directory::{Directory, Inbound, SessionEvent};
use warren_directory::mailbox::{Mailbox, MailboxRef, Refused};
use warren_machines::base::{LogRef, MessageMachine};
use warren_machines::client::{ChannelId, NackCause, QueueNotice};
use warren_machines::metadata::arguments::DeadLetterStrategy;
use warren_machines::metadata::{Catalog, Purpose, Queue, ReadLease, View};
use warren_model::exchange::TURN_STEPS_MAX;
use warren_proto::record::{BatchWriter, Command, Exit, NumberRange, Origin, SessionId};
use warren_session::session::{CrashImpact, Leaders, OutputBacklog, Queues};

use self::lanes::{Answer, Lanes, LetterCopy};
pub use self::outgoing::Revived;
use self::routed::{Routed, Unrouted};
use self::warnings::Warnings;
use super::schedule::earliest;

mod lanes;
mod outgoing;
mod routed;
mod warnings;

/// One call of [`DeadLetterPublisher::work`] routes at most this many dead letters. It also sends
/// at most this many that were routed earlier and have waited for their target queues.
const LETTERS_PER_PASS: usize = 512;
/// How much work a queue may spend on its dead letters per millisecond on average, in routing
/// steps, which are an estimate of processor time. A limit for each call of `work` is not enough:
/// the other actors of the thread would wait for such a call before each of their messages.
const STEPS_PER_MS: u32 = 10_000;
/// The shortest time until dead letters that have found no target are routed again.
const REROUTE_MS: u64 = 1_000;
/// [`REROUTE_MS`] grows by one millisecond for every this many dead letters that have no target
/// queue.
const REROUTED_PER_MS: u64 = 10;
/// How often to check for lost batches while targets have not answered.
const TICK_MS: u64 = 300;
/// How soon to send a batch again after a mailbox or peer link was full.
const RESEND_MS: u64 = 10;
/// A placeholder: `QueueClient` expects a channel id, but dead letters are not published on a
/// channel.
const CHANNEL: ChannelId = ChannelId {
    number: 0,
    opening: 0,
};

/// Read access to the queue's state machine and messages.
pub(super) trait MessageSource {
    /// The queue's state machine.
    fn machine(&self) -> &dyn MessageMachine;

    /// The latest forced recovery that the machine has been through. The metadata may be ahead of
    /// that, or behind.
    fn recovery_epoch(&self) -> u64 {
        0
    }

    /// Reads a message's publish payload. `None` if it is lost or cannot be read.
    fn read(&mut self, at: LogRef) -> Option<Bytes>;

    /// Whether the message can be read without waiting for a disk. If not, starts to fetch it, and
    /// the queue resumes its work when the message has arrived.
    fn fetch(&mut self, _at: LogRef) -> bool {
        true
    }
}

/// Publishes a queue's dead letters to its dead-letter exchange. Runs on the leader.
pub(super) struct DeadLetterPublisher {
    queue: Arc<Queue>,
    directory: Arc<Directory>,
    view: View,
    session: Option<Box<PublisherSession>>,
    warnings: Warnings,
}

/// The session through which dead letters are sent. It exists from the first dead letter until this
/// replica stops leading.
struct PublisherSession {
    id: SessionId,
    /// The session's client state for each target queue.
    clients: Queues,
    /// Finds the leaders of the target queues, and sends to them.
    leaders: Leaders,
    lanes: Lanes,
    /// The dead letters from this number on were never routed.
    next_id: u64,
    metadata_barrier: MetadataBarrier,
    /// A dead letter that was sent to only some of its target queues, because the memory for
    /// unanswered copies ran out.
    partly_sent: Option<Routed>,
    stranded: Option<Stranded>,
    /// Whether the dead letters that wait for their targets are served before new ones. The two
    /// alternate, or slow targets would take all the memory that comes free.
    are_backlogs_first: bool,
    /// Why the last call of [`DeadLetterPublisher::work`] has left something undone.
    waits_for: Option<Wait>,
    /// The cost of recent dead letters in routing steps, as a leaky bucket that loses
    /// [`STEPS_PER_MS`]. No dead letter is started while it holds [`TURN_STEPS_MAX`].
    steps: u32,
    /// When `steps` was last reduced.
    steps_ms: u64,
    /// Whether a target has ended this session. A new session must then replace it.
    is_lost: bool,
}

/// Keeps a node whose metadata lag from routing dead letters with outdated bindings.
#[derive(Clone, Copy, Default)]
struct MetadataBarrier {
    /// The barrier covers the dead letters below this number. Later ones may need a new barrier.
    end_id: u64,
    /// Routing waits until the node's view has [reached](View::reached) this index.
    index: u64,
}

/// The dead letters that the queue keeps although routing has found no target queue for them.
struct Stranded {
    ids: RangeSet<u64>,
    /// How many dead letters have found no target since `since_ms`.
    count: u64,
    /// The version of the bindings with which these dead letters have found no target. `None` if
    /// routing them again may succeed with the same version.
    routing_version: Option<u64>,
    /// When the wait for the next attempt began.
    since_ms: u64,
}

/// What the dead letters that could not be sent yet wait for. If there are two reasons, the later
/// variant counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Wait {
    /// The disk, a repair of the log, or the metadata.
    Input,
    /// The next call of [`DeadLetterPublisher::work`], because this one has reached its limits.
    NextPass,
    /// Free memory: the copies that targets have not answered yet have used up the limit.
    Memory,
}

/// The inputs of one call of [`DeadLetterPublisher::work`].
struct Pass<'a> {
    queue: &'a Queue,
    source: &'a mut dyn MessageSource,
    /// The index of the metadata that this node has to reach before it routes: [`View::required`].
    required_index: u64,
    /// The index of the metadata that this node has reached.
    reached_index: u64,
    /// Whether this node may route by its copy of the metadata.
    has_read_lease: bool,
    /// Whether the dead letters would be lost unless they are routed now, so that even outdated
    /// bindings must do.
    is_last_chance: bool,
    catalog: Arc<Catalog>,
    warnings: &'a mut Warnings,
    now_ms: u64,
}

/// The mailbox of the dead-letter session. It forwards each event to the queue's mailbox, tagged
/// with the session's number. Each session counts its commands from 1, so without the tag a late
/// confirm for an earlier session would confirm other dead letters.
#[derive(Debug)]
struct SessionMailbox {
    session: u64,
    queue: MailboxRef<Inbound>,
}

impl Mailbox<SessionEvent> for SessionMailbox {
    fn offer(&self, event: SessionEvent) -> Result<(), Refused> {
        self.queue
            .offer(Inbound::DeadLetterEvent(self.session, Box::new(event)))
    }

    fn force_send(&self, event: SessionEvent) {
        self.queue
            .force_send(Inbound::DeadLetterEvent(self.session, Box::new(event)));
    }
}

impl DeadLetterPublisher {
    pub(super) fn new(queue: Arc<Queue>, directory: Arc<Directory>, view: View) -> Self {
        Self {
            queue,
            directory,
            view,
            session: None,
            warnings: Warnings::default(),
        }
    }

    /// Replaces the queue's metadata.
    pub(super) fn apply_settings(&mut self, queue: Arc<Queue>) {
        let has_changed = self.queue.settings != queue.settings;
        self.queue = queue;
        if has_changed {
            self.warn_if_at_most_once();
        }
    }

    /// Warns if the queue asks for at-least-once dead-lettering, but its other settings rule that
    /// out.
    pub(super) fn warn_if_at_most_once(&self) {
        let settings = &self.queue.settings;
        if settings.dead_letter_strategy == DeadLetterStrategy::AtLeastOnce
            && !settings.is_at_least_once()
        {
            tracing::warn!(
                queue = %self.queue.name,
                "at-least-once dead-lettering needs overflow reject-publish: dead letters go at \
                 most once"
            );
        }
    }

    /// Routes and sends a bounded number of the queue's dead letters. Returns the commands that
    /// remove the finished ones from the state machine.
    pub(super) fn work(&mut self, source: &mut impl MessageSource, now_ms: u64) -> Option<Bytes> {
        self.warnings
            .watch_delivery_limit(&self.queue, source.machine(), now_ms);
        if self.session.is_none() && source.machine().base().has_dead_letters() {
            self.session = self.open_session(now_ms);
        }
        let session = self.session.as_mut()?;

        let has_read_lease = self.view.lease().is_held();
        let required_index = self.view.required();
        let reached_index = self.view.reached();
        // Outdated bindings are better than none for dead letters that would end with their node.
        let is_last_chance = self.queue.is_transient()
            && self.directory.is_stopping()
            && self.view.lease().lost_for_ms() >= ReadLease::LENGTH_MS_MAX;
        session.work(&mut Pass {
            queue: &self.queue,
            source,
            required_index,
            reached_index,
            has_read_lease,
            is_last_chance,
            catalog: self.view.catalog(),
            warnings: &mut self.warnings,
            now_ms,
        });

        let finished = std::mem::take(&mut session.lanes.finished);
        if finished.is_empty() {
            return None;
        }
        Some(self.removal_commands(finished, now_ms))
    }

    /// Opens the session through which dead letters are published to their target queues. `None` if
    /// this queue has no mailbox for the targets' answers.
    fn open_session(&self, now_ms: u64) -> Option<Box<PublisherSession>> {
        let queue = self.directory.mailbox(self.queue.group)?;
        let id = self
            .directory
            .open_session_with(|session| Arc::new(SessionMailbox { session, queue }));
        Some(Box::new(PublisherSession {
            id,
            clients: Queues::new(id),
            leaders: Leaders::new(Arc::clone(&self.directory), self.view.clone(), id),
            lanes: Lanes::new(self.directory.bounds()),
            next_id: 0,
            metadata_barrier: MetadataBarrier::default(),
            partly_sent: None,
            stranded: None,
            are_backlogs_first: false,
            waits_for: None,
            steps: 0,
            steps_ms: now_ms,
            is_lost: false,
        }))
    }

    /// Builds a batch that removes the `finished` dead letters from the queue, with one command for
    /// each reason. Logs a warning for each reason that means that messages were dropped.
    fn removal_commands(&mut self, mut finished: Vec<(Exit, u64)>, now_ms: u64) -> Bytes {
        finished.sort_unstable();
        let mut batch = BatchWriter::new(SessionId::SYSTEM, 0);
        for letters in finished.chunk_by(|(one_exit, _), (other_exit, _)| one_exit == other_exit) {
            let (exit, _) = letters[0];
            let mut ranges = Vec::new();
            for &(_, id) in letters {
                NumberRange::push(&mut ranges, id);
            }
            batch.push(&Command::RemoveDeadLetters(exit, ranges));
            self.warnings.warn_if_dropped(&self.queue, exit, now_ms);
        }
        batch.finish()
    }

    /// Handles an event for the session with this number, from a target's leader or from the
    /// directory. Ignores events for earlier sessions.
    pub(super) fn on_event(&mut self, number: u64, event: SessionEvent, now_ms: u64) {
        let Some(session) = &mut self.session else {
            return;
        };
        if session.id.id != number {
            return;
        }

        let mut notices = Vec::new();
        match event {
            SessionEvent::Events(events) => {
                if let Some(client) = session.clients.existing_client(events.group) {
                    client.apply(&events, now_ms, &mut notices);
                    client.finish(&events, now_ms, &mut notices);
                }
                session.on_notices(events.group, notices, now_ms);
            }
            SessionEvent::Leader { group, leader } => {
                session.leaders.set_leader(group, leader);
                if let Some(client) = session.clients.existing_client(group) {
                    client.rewind(now_ms);
                }
            }
            SessionEvent::QueueGone { group } => session.on_target_deleted(group, now_ms),
            SessionEvent::QueueCrashed { group } => {
                let impact = session.clients.on_crashed(group, &mut notices);
                if impact == CrashImpact::SessionMustEnd {
                    session.is_lost = true;
                }
                session.on_notices(group, notices, now_ms);
            }
            // The dead-letter session belongs to no user, so it ignores deletions of users and
            // vhosts.
            SessionEvent::Deleted(_) => {}
            // The cluster has marked this node as down and ended its sessions.
            SessionEvent::Close { .. } | SessionEvent::Shutdown => session.is_lost = true,
            // Only sessions with channels get direct replies, or subscribe to an inbox.
            SessionEvent::Reply(_)
            | SessionEvent::ReplyQueueStatus { .. }
            | SessionEvent::Round(..) => {}
        }

        if session.is_lost {
            tracing::warn!(
                queue = %self.queue.name,
                "a target has crashed, or marked this node down: dead letters are sent again"
            );
            self.stop();
        }
    }

    /// Handles the timeouts and the pauses that are over. [`DeadLetterPublisher::work`] must
    /// follow.
    pub(super) fn tick(&mut self, now_ms: u64) {
        let Some(session) = &mut self.session else {
            return;
        };
        session.leaders.on_tick(now_ms);
        session.clients.tick(now_ms, u64::MAX, &mut Vec::new());
        if session.waits_for == Some(Wait::Memory) {
            session.give_up_overdue_copies(now_ms);
        }
        let has_answered_all = |group| session.clients.has_applied_all(group);
        session.lanes.resume(has_answered_all, now_ms);
        session.retry_stranded(&self.view, now_ms);
    }

    /// When to call [`DeadLetterPublisher::tick`] next.
    pub(super) fn next_tick_ms(&self, machine: &dyn MessageMachine, now_ms: u64) -> Option<u64> {
        // More messages may have been dead-lettered since the last call of `work`, or the queue may
        // have had to put that call off.
        let next_id = self.session.as_ref().map_or(0, |session| session.next_id);
        let has_new_letters = machine.base().dead_letters(next_id).next().is_some();
        let Some(session) = &self.session else {
            return has_new_letters.then_some(now_ms + TICK_MS);
        };

        let needs_tick =
            has_new_letters || session.clients.needs_tick() || session.waits_for.is_some();
        let needs_next_pass = session.waits_for == Some(Wait::NextPass);
        earliest([
            needs_tick.then_some(now_ms + TICK_MS),
            session.clients.has_unsent().then_some(now_ms + RESEND_MS),
            needs_next_pass.then(|| session.next_pass_ms().max(now_ms)),
            session.lanes.next_resume_ms(),
            session.stranded.as_ref().map(Stranded::retry_ms),
        ])
    }

    /// Ends the session through which dead letters are sent, if there is one, as when this replica
    /// stops leading. The next session sends the unfinished dead letters again.
    pub(super) fn stop(&mut self) {
        self.warnings = Warnings::default();
        let Some(session) = self.session.take() else {
            return;
        };
        self.directory.close_session(session.id);
        self.directory
            .end_session(session.lanes.targets(), session.id);
    }
}

impl Stranded {
    /// When to try to route these dead letters again.
    fn retry_ms(&self) -> u64 {
        self.since_ms + REROUTE_MS + self.count / REROUTED_PER_MS
    }
}

impl PublisherSession {
    /// Routes new dead letters, and sends those that wait for their targets, until a limit on
    /// count, work or memory is reached. Records what the rest wait for.
    fn work(&mut self, pass: &mut Pass<'_>) {
        let elapsed_ms = u32::try_from(pass.now_ms.abs_diff(self.steps_ms)).unwrap_or(u32::MAX);
        let drained_steps = elapsed_ms.saturating_mul(STEPS_PER_MS);
        self.steps = self.steps.saturating_sub(drained_steps);
        self.steps_ms = pass.now_ms;

        // A partly sent dead letter is in the backlogs, and is finished before another is begun.
        self.are_backlogs_first = !self.are_backlogs_first || self.partly_sent.is_some();
        let (backlog_result, routing_result);
        if self.are_backlogs_first {
            backlog_result = self.send_backlogs(pass);
            routing_result = self.route_new(pass);
        } else {
            routing_result = self.route_new(pass);
            backlog_result = self.send_backlogs(pass);
        }
        self.waits_for = Option::max(backlog_result.err(), routing_result.err());
        if !self.lanes.has_room() && self.lanes.next_copy().is_some() {
            self.waits_for = Some(Wait::Memory);
        }

        self.clients
            .flush(OutputBacklog::NONE, pass.now_ms, &mut self.leaders);
        let deleted_targets = self.leaders.end_turn();
        for group in deleted_targets {
            self.on_target_deleted(group, pass.now_ms);
            self.waits_for = Some(Wait::NextPass);
        }
    }

    /// Sends the dead letters that were routed earlier and have waited for their target queues, the
    /// oldest first. If it has to stop, the error says what the remaining ones wait for.
    fn send_backlogs(&mut self, pass: &mut Pass<'_>) -> Result<(), Wait> {
        for _ in 0..LETTERS_PER_PASS {
            let Some(copy) = self.lanes.next_copy() else {
                return Ok(());
            };
            match self.read_and_route(copy.id, pass)? {
                Some(routed) => self.send_copies(routed, pass),
                None => self.lanes.withdraw(copy),
            }
        }
        Err(Wait::NextPass)
    }

    /// Routes dead letters, queues each for its target queues, and sends the copies that need not
    /// wait. New dead letters go first, then those that have to be routed again. If it has to stop,
    /// the error says what the remaining ones wait for.
    fn route_new(&mut self, pass: &mut Pass<'_>) -> Result<(), Wait> {
        for _ in 0..LETTERS_PER_PASS {
            let base = pass.source.machine().base();
            let new_id = base.dead_letters(self.next_id).next().map(|(id, _)| id);
            let retried_id = self.lanes.to_reroute.first().map(|ids| ids.start);
            let Some(id) = new_id.or(retried_id) else {
                return Ok(());
            };

            self.wait_for_metadata(id, pass)?;
            let routed = self.read_and_route(id, pass)?;
            if new_id.is_some() {
                self.next_id = id + 1;
            } else {
                self.lanes.to_reroute.remove(id..id + 1);
            }

            let Some(routed) = routed else {
                self.lanes.finished.push((Exit::Lost, id));
                continue;
            };
            match &routed.targets {
                Ok(targets) => {
                    self.lanes.add(id, targets, routed.is_at_least_once);
                    self.send_copies(routed, pass);
                }
                Err(Unrouted::Leaves(exit)) => self.lanes.finished.push((*exit, id)),
                Err(cause) => self.strand(id, *cause, pass),
            }
        }
        Err(Wait::NextPass)
    }

    /// Fails with [`Wait::Input`] while this node's bindings may be too old for the dead letter
    /// `id`.
    fn wait_for_metadata(&mut self, id: u64, pass: &Pass<'_>) -> Result<(), Wait> {
        // All dead letters that exist now wait for the same metadata index. So they are routed
        // eventually, even if the node never catches up completely.
        let is_lagging = pass.reached_index < pass.required_index;
        if is_lagging && id >= self.metadata_barrier.end_id {
            let newest = pass.source.machine().base().dead_letters(id).next_back();
            let newest_id = newest.map_or(id, |(newest_id, _)| newest_id);
            self.metadata_barrier = MetadataBarrier {
                end_id: newest_id + 1,
                index: pass.required_index,
            };
        }

        let is_current = pass.has_read_lease && pass.reached_index >= self.metadata_barrier.index;
        if is_current || pass.is_last_chance {
            Ok(())
        } else {
            Err(Wait::Input)
        }
    }

    /// Reads and routes the dead letter `id`. Returns `None` if it is lost. The error says what to
    /// wait for if that cannot be done now.
    fn read_and_route(&mut self, id: u64, pass: &mut Pass<'_>) -> Result<Option<Routed>, Wait> {
        if !self.lanes.has_room() {
            return Err(Wait::Memory);
        }
        let partly_sent = self.partly_sent.take();
        if let Some(routed) = partly_sent
            && routed.origin.id == id
            && self.lanes.next_copy_of(id).is_some()
        {
            return Ok(Some(routed));
        }
        if self.steps >= TURN_STEPS_MAX {
            return Err(Wait::NextPass);
        }

        let Some((letter, _)) = pass.source.machine().base().dead_letter(id) else {
            return Ok(None);
        };
        let log_ref = letter.log_ref;
        let is_in_memory = pass.source.fetch(log_ref);
        if !is_in_memory {
            return Err(Wait::Input);
        }
        // If the log cannot be read, the replica repairs it, or tells the machine that the entry is
        // lost.
        let payload = pass.source.read(log_ref).ok_or(Wait::Input)?;

        let machine = pass.source.machine();
        let oldest = machine.base().dead_letters(0).next();
        let origin = Origin {
            group: pass.queue.source_number(pass.source.recovery_epoch()),
            id,
            floor: oldest.map_or(id, |(oldest_id, _)| oldest_id),
        };
        let node = self.id.node;
        let routed = Routed::new(pass.queue, machine, origin, &payload, &pass.catalog, node);
        let Some(mut routed) = routed else {
            return Ok(None);
        };

        self.steps = self.steps.saturating_add(routed.steps);
        let target_count = routed.targets.as_ref().map_or(0, Vec::len);
        let publish = routed.message.as_publish();
        routed.broadcast = self.clients.next_broadcast(&publish, target_count);
        if routed.closes_cycle {
            pass.warnings
                .warn_if_dropped(pass.queue, Exit::Cycle, pass.now_ms);
        }
        Ok(Some(routed))
    }

    /// Sends a copy of a dead letter to each target queue for which it is next in line, as far as
    /// the memory for unanswered copies allows.
    fn send_copies(&mut self, routed: Routed, pass: &Pass<'_>) {
        let mut publish = routed.message.as_publish();
        publish.origin = Some(routed.origin);
        while let Some(copy) = self.lanes.next_copy_of(routed.origin.id) {
            if !self.lanes.has_room() {
                self.partly_sent = Some(routed);
                return;
            }
            let LetterCopy { id, target } = copy;
            // By changing the bindings, an operator can redirect the dead letters that wait for a
            // full target.
            if routed.is_at_least_once && !routed.has_target(target) {
                self.lanes.withdraw(copy);
                continue;
            }

            let target_queue = pass.catalog.queue_by_group(target);
            publish.ttl_ms = match target_queue.map(|queue| queue.purpose) {
                Some(Purpose::Delays) => Some(routed.delay_ms.unwrap_or(0)),
                Some(Purpose::History) => None,
                _ => routed.ttl_ms,
            };
            let client = self.clients.client(target);
            client.publish_copy(&publish, routed.broadcast, Some((CHANNEL, id)), pass.now_ms);
            self.lanes
                .record_sent(copy, publish.payload_len(), pass.now_ms);
        }
    }

    /// Keeps a dead letter for which routing has found no target queue, so that it is routed again
    /// when that may succeed.
    fn strand(&mut self, id: u64, cause: Unrouted, pass: &mut Pass<'_>) {
        pass.warnings.warn_stranded(pass.queue, pass.now_ms);
        let stranded = self.stranded.get_or_insert_with(|| Stranded {
            ids: RangeSet::new(),
            count: 0,
            routing_version: Some(pass.catalog.routing_version()),
            since_ms: pass.now_ms,
        });
        stranded.ids.insert(id..id + 1);
        stranded.count += 1;

        // The machine's settings follow the metadata's a little later, and may name another
        // exchange then.
        let applied_version = pass.source.machine().base().config_version;
        let awaits_settings = pass
            .catalog
            .queue_by_group(pass.queue.group)
            .is_some_and(|queue| !queue.is_ended() && queue.configured > applied_version);
        if cause == Unrouted::AwaitsExchange || awaits_settings {
            stranded.routing_version = None;
        }
    }

    /// Schedules the dead letters without a target queue to be routed again, if their wait is over
    /// and routing may now succeed.
    fn retry_stranded(&mut self, view: &View, now_ms: u64) {
        let Some(stranded) = &mut self.stranded else {
            return;
        };
        if now_ms < stranded.retry_ms() {
            return;
        }

        if stranded.routing_version == Some(view.routing_version()) {
            // The bindings have not changed, so the wait starts again.
            stranded.since_ms = now_ms;
            stranded.count = 0;
        } else if let Some(stranded) = self.stranded.take() {
            self.lanes.to_reroute.extend(stranded.ids);
        }
    }

    /// Frees the memory of the copies whose targets have not answered in time. Those copies are
    /// sent again later.
    fn give_up_overdue_copies(&mut self, now_ms: u64) {
        for group in self.lanes.take_overdue_targets(now_ms) {
            let mut notices = Vec::new();
            let client = self.clients.client(group);
            client.discard_publishes(now_ms, &mut notices);
            self.on_notices(group, notices, now_ms);
        }
    }

    /// When the cost of earlier dead letters has drained enough to allow the next one.
    fn next_pass_ms(&self) -> u64 {
        let excess_steps = self.steps.saturating_sub(TURN_STEPS_MAX - 1);
        self.steps_ms + u64::from(excess_steps.div_ceil(STEPS_PER_MS))
    }

    /// Records the confirms and refusals that the target queue `group` has sent for its dead
    /// letters.
    fn on_notices(&mut self, group: GroupId, notices: Vec<QueueNotice>, now_ms: u64) {
        for notice in notices {
            let (ids, answer) = match notice {
                QueueNotice::Confirmed(_, ids) => (ids, Answer::Taken),
                QueueNotice::Refused(_, ids, NackCause::Full(_)) => (ids, Answer::Refused),
                QueueNotice::Refused(_, ids, _) | QueueNotice::Lost(_, ids) => {
                    (ids, Answer::Unknown)
                }
                // The target was told that this node's process had ended, and accepts nothing more
                // from this session.
                QueueNotice::Forgotten => {
                    self.is_lost = true;
                    continue;
                }
                // The other notices are about requests and consumers.
                _ => continue,
            };
            self.lanes.record_answer(group, ids, answer, now_ms);
        }
    }

    /// Forgets a target queue that was deleted. Its dead letters that no other target has answered
    /// are routed again.
    fn on_target_deleted(&mut self, group: GroupId, now_ms: u64) {
        self.leaders.forget(group);
        let mut notices = Vec::new();
        self.clients.remove(group, &mut notices);
        self.on_notices(group, notices, now_ms);
        self.lanes.remove(group);
    }
}

#[cfg(test)]
mod tests;
