//! Sends a queue's dead letters to its dead-letter exchange. Only the leader does this.
//!
//! ```text
//!   state machine: dead letter ──▶ annotations ──▶ routing ──▶ a target's outbox ───▶ the target's leader
//!              ▲                                                        │
//!              └───────────── RemoveDeadLetters in the log ◀────────────┘  once all targets have answered
//! ```
//!
//! A *dead letter* here is a message that was dead-lettered, and that its queue keeps, under a
//! number, until it has been forwarded. Its *targets* are the queues that it is routed to, and each
//! target gets a *copy*. An *outbox* holds the dead letters for one target. A *pass* is one bounded
//! run of this work.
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
//! So do the messages that an operator moves, straight to the queue that the operator has named.
//!
//! The target queues see an ordinary session. It ends when this replica stops leading. The next
//! leader sends all dead letters again that are still in the state machine; the targets detect
//! duplicates by their [`MessageOrigin`].

use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use rangemap::RangeSet;
use warren_cluster::GroupId;
use warren_cluster::group::SLICES_PER_READ_MAX;
use warren_directory::directory::{Directory, Inbound, SessionEvent};
use warren_directory::mailbox::{Mailbox, MailboxRef, Refused};
use warren_machines::base::{LogRef, MessageMachine};
use warren_machines::client::{ChannelId, NackCause, QueueNotice};
use warren_machines::metadata::arguments::DeadLetterStrategy;
use warren_machines::metadata::{Catalog, Queue, QueuePurpose, ReadLease, View};
use warren_model::exchange::STEPS_BEFORE_YIELD_MAX;
use warren_proto::record::{
    BatchWriter, Command, MessageOrigin, NumberRange, RemovalReason, SessionEnd, SessionId,
    numbering_epoch,
};
use warren_session::session::{CrashImpact, LeaderCache, OutputBacklog, QueueClients};

use self::outboxes::{DeadLetterCopy, TargetAnswer, TargetOutboxes};
use self::routed::{NoTargetOutcome, RoutedDeadLetter};
use self::warnings::DeadLetterWarnings;
use super::schedule::earliest;

mod outboxes;
mod outgoing;
mod routed;
mod warnings;

/// One call of [`DeadLetterPublisher::publish_dead_letters`] routes at most this many dead letters.
/// It also sends at most this many that were routed earlier and have waited for their target
/// queues.
const DEAD_LETTERS_PER_PASS: usize = 512;
/// The average rate at which a queue may spend processor time on its dead letters, in routing steps
/// (an estimate of that time) per millisecond. A limit per pass alone would not do: the thread's
/// other actors would wait for a whole pass before each of their messages.
const ROUTING_STEPS_PER_MS: u32 = 10_000;
/// The shortest time until dead letters that have found no target are routed again.
const REROUTE_DELAY_MS_MIN: u64 = 1_000;
/// [`REROUTE_DELAY_MS_MIN`] grows by one millisecond for every this many dead letters that have no
/// target queue.
const REROUTED_LETTERS_PER_MS: u64 = 10;
/// How often to check for lost batches while targets have not answered.
const TICK_INTERVAL_MS: u64 = 300;
/// How soon to send a batch again after a mailbox or peer link was full.
const RESEND_DELAY_MS: u64 = 10;
/// A placeholder: `QueueClient` expects a channel id, but dead letters are not published on a
/// channel.
const PLACEHOLDER_CHANNEL: ChannelId = ChannelId {
    number: 0,
    open_serial: 0,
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

    /// Reads a message's publish payload; `None` if it is lost or cannot be read. `Pending` while it
    /// is fetched from the disk: the queue resumes its work when the message has arrived.
    fn poll_message(&mut self, at: LogRef) -> Poll<Option<Bytes>>;

    /// Names a pending message and then those that are needed after it, so that they can be fetched
    /// together.
    fn read_ahead(&mut self, _messages: &[LogRef]) {}
}

/// Publishes a queue's dead letters to its dead-letter exchange. Runs on the leader.
pub(super) struct DeadLetterPublisher {
    queue: Arc<Queue>,
    directory: Arc<Directory>,
    view: View,
    session: Option<Box<PublisherSession>>,
    warnings: DeadLetterWarnings,
}

/// The session through which dead letters are sent. It exists from the first dead letter until this
/// replica stops leading.
struct PublisherSession {
    id: SessionId,
    /// The session's client state for each target queue.
    target_clients: QueueClients,
    /// Finds the leaders of the target queues, and sends to them.
    target_leaders: LeaderCache,
    outboxes: TargetOutboxes,
    /// The lowest number of a dead letter that this session has never routed.
    first_unrouted_id: u64,
    metadata_barrier: MetadataBarrier,
    /// A dead letter that was sent to only some of its target queues, because the memory for
    /// unanswered copies ran out.
    partly_sent_letter: Option<RoutedDeadLetter>,
    unroutable_letters: Option<UnroutableLetters>,
    /// Whether the current pass sends the dead letters that already wait for their targets before
    /// it routes new ones. The order alternates between passes, because slow targets would
    /// otherwise take all the memory that comes free.
    sends_backlogs_first: bool,
    /// What the dead letters wait for that the last pass could not send; `None` if it left none.
    wait_reason: Option<WaitReason>,
    /// The cost of recent dead letters in routing steps, as a leaky bucket that loses
    /// [`ROUTING_STEPS_PER_MS`]. No dead letter is started while it holds
    /// [`STEPS_BEFORE_YIELD_MAX`].
    recent_routing_steps: u32,
    /// When `recent_routing_steps` was last reduced.
    steps_drained_at_ms: u64,
    /// Whether a target has ended this session. A new session must then replace it.
    has_ended: bool,
}

/// Keeps a node whose metadata lag from routing dead letters with outdated bindings.
#[derive(Clone, Copy, Default)]
struct MetadataBarrier {
    /// The barrier covers the dead letters below this number. Later ones may need a new barrier.
    covered_ids_end: u64,
    /// Routing waits until the node's view has [reached](View::applied_index) this index.
    required_index: u64,
}

/// The dead letters that the queue keeps although routing has found no target queue for them.
struct UnroutableLetters {
    ids: RangeSet<u64>,
    /// How many dead letters have found no target since `waiting_since_ms`.
    letter_count: u64,
    /// The version of the bindings with which these dead letters have found no target. `None` if
    /// routing them again may succeed with the same version.
    routing_version: Option<u64>,
    /// When the wait for the next attempt began.
    waiting_since_ms: u64,
}

/// What the dead letters that could not be sent yet wait for. If two reasons apply, the one that is
/// declared later is recorded.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum WaitReason {
    /// The disk, a repair of the log, or the metadata.
    DiskOrMetadata,
    /// The next call of [`DeadLetterPublisher::publish_dead_letters`], because this one has reached
    /// its limits.
    NextPass,
    /// Free memory: the copies that targets have not answered yet have used up the limit.
    Memory,
}

/// The inputs of one call of [`DeadLetterPublisher::publish_dead_letters`].
struct PassContext<'a> {
    queue: &'a Queue,
    source: &'a mut dyn MessageSource,
    /// The index of the metadata that this node has to reach before it routes:
    /// [`View::required_index`].
    required_index: u64,
    /// The index of the metadata that this node has reached.
    reached_index: u64,
    /// Whether this node may route by its copy of the metadata.
    has_read_lease: bool,
    /// Whether to route even by outdated bindings. That is so for a transient queue on a stopping
    /// node, whose dead letters would otherwise be lost.
    may_use_stale_bindings: bool,
    catalog: Arc<Catalog>,
    warnings: &'a mut DeadLetterWarnings,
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
    fn try_deliver(&self, event: SessionEvent) -> Result<(), Refused> {
        self.queue
            .try_deliver(Inbound::DeadLetterEvent(self.session, Box::new(event)))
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
            warnings: DeadLetterWarnings::default(),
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
            && !settings.dead_letters_at_least_once()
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
    pub(super) fn publish_dead_letters(
        &mut self,
        source: &mut impl MessageSource,
        now_ms: u64,
    ) -> Option<Bytes> {
        self.warnings
            .warn_of_delivery_limit_drops(&self.queue, source.machine(), now_ms);
        if self.session.is_none() && source.machine().base().has_dead_letters() {
            self.session = self.open_session(now_ms);
        }
        let session = self.session.as_mut()?;

        let has_read_lease = self.view.read_lease().is_held();
        let required_index = self.view.required_index();
        let reached_index = self.view.applied_index();
        // Outdated bindings are better than none for dead letters that would end with their node.
        let may_use_stale_bindings = self.queue.is_transient()
            && self.directory.is_stopping()
            && self.view.read_lease().ms_since_loss() >= ReadLease::DURATION_MS_MAX;
        session.run_pass(&mut PassContext {
            queue: &self.queue,
            source,
            required_index,
            reached_index,
            has_read_lease,
            may_use_stale_bindings,
            catalog: self.view.catalog(),
            warnings: &mut self.warnings,
            now_ms,
        });

        let finished = std::mem::take(&mut session.outboxes.finished_letters);
        if finished.is_empty() {
            return None;
        }
        Some(self.removal_commands(finished, source.machine(), now_ms))
    }

    /// Opens the session through which dead letters are published to their target queues. `None` if
    /// this queue has no mailbox for the targets' answers.
    fn open_session(&self, now_ms: u64) -> Option<Box<PublisherSession>> {
        let queue = self.directory.group_mailbox(self.queue.group)?;
        let id = self
            .directory
            .open_session_with(|session| Arc::new(SessionMailbox { session, queue }));
        Some(Box::new(PublisherSession {
            id,
            target_clients: QueueClients::new(id),
            target_leaders: LeaderCache::new(Arc::clone(&self.directory), self.view.clone(), id),
            outboxes: TargetOutboxes::new(self.directory.queue_bounds()),
            first_unrouted_id: 0,
            metadata_barrier: MetadataBarrier::default(),
            partly_sent_letter: None,
            unroutable_letters: None,
            sends_backlogs_first: false,
            wait_reason: None,
            recent_routing_steps: 0,
            steps_drained_at_ms: now_ms,
            has_ended: false,
        }))
    }

    /// Builds a batch that removes the `finished` dead letters from the queue, with one command for
    /// each reason. Logs a warning for each reason that means that messages were dropped.
    fn removal_commands(
        &mut self,
        mut finished: Vec<(RemovalReason, u64)>,
        machine: &dyn MessageMachine,
        now_ms: u64,
    ) -> Bytes {
        finished.sort_unstable();
        let mut batch = BatchWriter::new(SessionId::SYSTEM, 0);
        for letters in finished.chunk_by(|(one_exit, _), (other_exit, _)| one_exit == other_exit) {
            let (exit, _) = letters[0];
            let mut ranges = Vec::new();
            for &(_, id) in letters {
                NumberRange::append_number(&mut ranges, id);
            }
            batch.push(&Command::RemoveDeadLetters(exit, ranges));

            // A move that fails drops nothing, unless its queue was deleted meanwhile.
            let is_move = |id| {
                let letter = machine.base().dead_letter(id);
                letter.is_some_and(|(letter, _)| letter.operators_move.is_some())
            };
            if machine.base().is_deleted || letters.iter().any(|&(_, id)| !is_move(id)) {
                self.warnings.warn_if_dropped(&self.queue, exit, now_ms);
            }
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
            SessionEvent::QueueEvents(events) => {
                if let Some(client) = session.target_clients.existing_client(events.group) {
                    client.handle_events_before_deliveries(&events, now_ms, &mut notices);
                    client.handle_events_after_deliveries(&events, now_ms, &mut notices);
                }
                session.on_notices(events.group, notices, now_ms);
            }
            SessionEvent::LeaderChanged { group, leader } => {
                session.target_leaders.set_leader(group, leader);
                if let Some(client) = session.target_clients.existing_client(group) {
                    client.schedule_resend_and_resync(now_ms);
                }
            }
            SessionEvent::QueueDeleted { group } => session.on_target_deleted(group, now_ms),
            SessionEvent::QueueCrashed { group } => {
                let impact = session.target_clients.on_crashed(group, &mut notices);
                if impact == CrashImpact::SessionMustEnd {
                    session.has_ended = true;
                }
                session.on_notices(group, notices, now_ms);
            }
            // The dead-letter session belongs to no user, so it ignores deletions of users and
            // vhosts.
            SessionEvent::UserOrVhostDeleted(_) => {}
            // The cluster has marked this node as down and ended its sessions.
            SessionEvent::Close { .. } | SessionEvent::Shutdown => session.has_ended = true,
            // Only sessions with channels get direct replies, or subscribe to an inbox.
            SessionEvent::DirectReply(_)
            | SessionEvent::ReplyQueueStatus { .. }
            | SessionEvent::InboxBatch(..) => {}
        }

        if session.has_ended {
            tracing::warn!(
                queue = %self.queue.name,
                "a target has crashed, or marked this node down: dead letters are sent again"
            );
            self.end_session();
        }
    }

    /// Handles the timeouts and the pauses that are over.
    /// [`DeadLetterPublisher::publish_dead_letters`] must follow.
    pub(super) fn tick(&mut self, now_ms: u64) {
        let Some(session) = &mut self.session else {
            return;
        };
        session.target_leaders.on_tick(now_ms);
        session
            .target_clients
            .tick(now_ms, u64::MAX, &mut Vec::new());
        if session.wait_reason == Some(WaitReason::Memory) {
            session.discard_overdue_copies(now_ms);
        }
        let has_answered_all = |group| session.target_clients.has_applied_all(group);
        session
            .outboxes
            .resume_paused_targets(has_answered_all, now_ms);
        session.retry_unroutable(&self.view, now_ms);
    }

    /// When to call [`DeadLetterPublisher::tick`] next.
    pub(super) fn next_tick_at_ms(&self, machine: &dyn MessageMachine, now_ms: u64) -> Option<u64> {
        // More messages may have been dead-lettered since the last call of `work`, or the queue may
        // have had to put that call off.
        let next_id = self
            .session
            .as_ref()
            .map_or(0, |session| session.first_unrouted_id);
        let has_new_letters = machine.base().dead_letters_from(next_id).next().is_some();
        let Some(session) = &self.session else {
            return has_new_letters.then_some(now_ms + TICK_INTERVAL_MS);
        };

        let needs_tick =
            has_new_letters || session.target_clients.needs_tick() || session.wait_reason.is_some();
        let needs_next_pass = session.wait_reason == Some(WaitReason::NextPass);
        earliest([
            needs_tick.then_some(now_ms + TICK_INTERVAL_MS),
            session
                .target_clients
                .needs_send_retry()
                .then_some(now_ms + RESEND_DELAY_MS),
            needs_next_pass.then(|| session.next_pass_at_ms().max(now_ms)),
            session.outboxes.next_resume_at_ms(),
            session
                .unroutable_letters
                .as_ref()
                .map(UnroutableLetters::retry_at_ms),
        ])
    }

    /// Ends the session through which dead letters are sent, if there is one, as when this replica
    /// stops leading. The next session sends the unfinished dead letters again.
    pub(super) fn end_session(&mut self) {
        self.warnings = DeadLetterWarnings::default();
        let Some(session) = self.session.take() else {
            return;
        };
        self.directory.close_session(session.id);
        self.directory
            .end_session(session.outboxes.targets(), session.id, SessionEnd::Closed);
    }
}

impl UnroutableLetters {
    /// When to try to route these dead letters again.
    fn retry_at_ms(&self) -> u64 {
        self.waiting_since_ms + REROUTE_DELAY_MS_MIN + self.letter_count / REROUTED_LETTERS_PER_MS
    }
}

impl PublisherSession {
    /// Routes new dead letters, and sends those that wait for their targets, until a limit on
    /// count, work or memory is reached. Records what the rest wait for.
    fn run_pass(&mut self, pass: &mut PassContext<'_>) {
        let elapsed_ms =
            u32::try_from(pass.now_ms.abs_diff(self.steps_drained_at_ms)).unwrap_or(u32::MAX);
        let drained_steps = elapsed_ms.saturating_mul(ROUTING_STEPS_PER_MS);
        self.recent_routing_steps = self.recent_routing_steps.saturating_sub(drained_steps);
        self.steps_drained_at_ms = pass.now_ms;

        // A partly sent dead letter is in the backlogs, and is finished before another is begun.
        self.sends_backlogs_first = !self.sends_backlogs_first || self.partly_sent_letter.is_some();
        let (backlog_result, routing_result);
        if self.sends_backlogs_first {
            backlog_result = self.send_backlogs(pass);
            routing_result = self.route_pending_letters(pass);
        } else {
            routing_result = self.route_pending_letters(pass);
            backlog_result = self.send_backlogs(pass);
        }
        self.wait_reason = Option::max(backlog_result.err(), routing_result.err());
        if !self.outboxes.has_memory_for_copy() && self.outboxes.next_sendable_copy().is_some() {
            self.wait_reason = Some(WaitReason::Memory);
        }

        self.target_clients.flush(
            OutputBacklog::UNLIMITED,
            pass.now_ms,
            &mut self.target_leaders,
        );
        let deleted_targets = self.target_leaders.take_deleted_queues();
        for group in deleted_targets {
            self.on_target_deleted(group, pass.now_ms);
            self.wait_reason = Some(WaitReason::NextPass);
        }
    }

    /// Sends the dead letters that were routed earlier and have waited for their target queues, the
    /// oldest first. If it has to stop, the error says what the remaining ones wait for.
    fn send_backlogs(&mut self, pass: &mut PassContext<'_>) -> Result<(), WaitReason> {
        for _ in 0..DEAD_LETTERS_PER_PASS {
            let Some(copy) = self.outboxes.next_sendable_copy() else {
                return Ok(());
            };
            match self.read_and_route(copy.id, pass)? {
                Some(routed) => self.send_copies(routed, pass),
                None => self.outboxes.cancel_unsent_copy(copy),
            }
        }
        Err(WaitReason::NextPass)
    }

    /// Routes dead letters, queues each for its target queues, and sends the copies that need not
    /// wait. New dead letters go first, then those that have to be routed again. If it has to stop,
    /// the error says what the remaining ones wait for.
    fn route_pending_letters(&mut self, pass: &mut PassContext<'_>) -> Result<(), WaitReason> {
        for _ in 0..DEAD_LETTERS_PER_PASS {
            let base = pass.source.machine().base();
            let new_id = base
                .dead_letters_from(self.first_unrouted_id)
                .next()
                .map(|(id, _)| id);
            let retried_id = self.outboxes.ids_to_reroute.first().map(|ids| ids.start);
            let Some(id) = new_id.or(retried_id) else {
                return Ok(());
            };

            self.ensure_metadata_current(id, pass)?;
            let routed = self.read_and_route(id, pass)?;
            if new_id.is_some() {
                self.first_unrouted_id = id + 1;
            } else {
                self.outboxes.ids_to_reroute.remove(id..id + 1);
            }

            let Some(routed) = routed else {
                self.outboxes
                    .finished_letters
                    .push((RemovalReason::Lost, id));
                continue;
            };
            match &routed.targets {
                Ok(targets) => {
                    self.outboxes
                        .add_dead_letter(id, targets, routed.is_at_least_once);
                    self.send_copies(routed, pass);
                }
                Err(NoTargetOutcome::Removed(exit)) => {
                    self.outboxes.finished_letters.push((*exit, id))
                }
                Err(cause) => self.keep_unroutable(id, *cause, pass),
            }
        }
        Err(WaitReason::NextPass)
    }

    /// Fails with [`WaitReason::DiskOrMetadata`] while this node's bindings may be too old for the
    /// dead letter `id`.
    fn ensure_metadata_current(
        &mut self,
        id: u64,
        pass: &PassContext<'_>,
    ) -> Result<(), WaitReason> {
        // All dead letters that exist now wait for the same metadata index. So they are routed
        // eventually, even if the node never catches up completely.
        let is_lagging = pass.reached_index < pass.required_index;
        if is_lagging && id >= self.metadata_barrier.covered_ids_end {
            let newest = pass
                .source
                .machine()
                .base()
                .dead_letters_from(id)
                .next_back();
            let newest_id = newest.map_or(id, |(newest_id, _)| newest_id);
            self.metadata_barrier = MetadataBarrier {
                covered_ids_end: newest_id + 1,
                required_index: pass.required_index,
            };
        }

        let is_current =
            pass.has_read_lease && pass.reached_index >= self.metadata_barrier.required_index;
        if is_current || pass.may_use_stale_bindings {
            Ok(())
        } else {
            Err(WaitReason::DiskOrMetadata)
        }
    }

    /// Reads and routes the dead letter `id`. Returns `None` if it is lost. The error says what to
    /// wait for if that cannot be done now.
    fn read_and_route(
        &mut self,
        message_number: u64,
        pass: &mut PassContext<'_>,
    ) -> Result<Option<RoutedDeadLetter>, WaitReason> {
        if !self.outboxes.has_memory_for_copy() {
            return Err(WaitReason::Memory);
        }
        let partly_sent = self.partly_sent_letter.take();
        if let Some(routed) = partly_sent
            && routed.origin.message_number == message_number
            && self
                .outboxes
                .next_sendable_copy_of(message_number)
                .is_some()
        {
            return Ok(Some(routed));
        }
        if self.recent_routing_steps >= STEPS_BEFORE_YIELD_MAX {
            return Err(WaitReason::NextPass);
        }

        let Some((letter, _)) = pass.source.machine().base().dead_letter(message_number) else {
            return Ok(None);
        };
        let payload = match pass.source.poll_message(letter.log_ref) {
            Poll::Ready(Some(payload)) => payload,
            // The replica repairs its log, or tells the machine that the entry is lost.
            Poll::Ready(None) => return Err(WaitReason::DiskOrMetadata),
            Poll::Pending => {
                let letters = pass
                    .source
                    .machine()
                    .base()
                    .dead_letters_from(message_number);
                let upcoming: Vec<LogRef> = letters
                    .take(SLICES_PER_READ_MAX)
                    .map(|(_, letter)| letter.log_ref)
                    .collect();
                pass.source.read_ahead(&upcoming);
                return Err(WaitReason::DiskOrMetadata);
            }
        };

        let machine = pass.source.machine();
        let oldest = machine.base().dead_letters_from(0).next();
        let epoch = numbering_epoch(pass.source.recovery_epoch(), machine.base().numbering_id);
        let origin = MessageOrigin {
            source_group: pass.queue.forwarding_sender_id(epoch),
            message_number,
            resend_low_watermark: oldest.map_or(message_number, |(oldest_id, _)| oldest_id),
        };
        let node = self.id.node;
        let routed =
            RoutedDeadLetter::new(pass.queue, machine, origin, &payload, &pass.catalog, node);
        let Some(mut routed) = routed else {
            return Ok(None);
        };

        self.recent_routing_steps = self
            .recent_routing_steps
            .saturating_add(routed.routing_steps);
        let target_count = routed.targets.as_ref().map_or(0, Vec::len);
        let publish = routed.message.as_publish();
        routed.broadcast_number = self
            .target_clients
            .next_broadcast_number(&publish, target_count);
        if routed.has_skipped_cyclic_target {
            pass.warnings
                .warn_if_dropped(pass.queue, RemovalReason::Cycle, pass.now_ms);
        }
        Ok(Some(routed))
    }

    /// Sends a copy of a dead letter to each target queue for which it is next in line, as far as
    /// the memory for unanswered copies allows.
    fn send_copies(&mut self, routed: RoutedDeadLetter, pass: &PassContext<'_>) {
        let mut publish = routed.message.as_publish();
        publish.origin = Some(routed.origin);
        publish.is_moved = routed.origin.is_move();
        while let Some(copy) = self
            .outboxes
            .next_sendable_copy_of(routed.origin.message_number)
        {
            if !self.outboxes.has_memory_for_copy() {
                self.partly_sent_letter = Some(routed);
                return;
            }
            let DeadLetterCopy { id, target } = copy;
            // By changing the bindings, an operator can redirect the dead letters that wait for a
            // full target.
            if routed.is_at_least_once && !routed.has_target(target) {
                self.outboxes.cancel_unsent_copy(copy);
                continue;
            }

            let target_queue = pass.catalog.queue_by_group(target);
            publish.ttl_ms = match target_queue.map(|queue| queue.purpose) {
                Some(QueuePurpose::DelayedMessages) => Some(routed.delay_ms.unwrap_or(0)),
                Some(QueuePurpose::RecentHistory) => None,
                _ => routed.ttl_ms,
            };
            let client = self.target_clients.client(target);
            client.publish_with_broadcast(
                &publish,
                routed.broadcast_number,
                Some((PLACEHOLDER_CHANNEL, id)),
                pass.now_ms,
            );
            self.outboxes
                .record_sent(copy, publish.payload_len(), pass.now_ms);
        }
    }

    /// Keeps a dead letter for which routing has found no target queue, so that it is routed again
    /// when that may succeed.
    fn keep_unroutable(&mut self, id: u64, cause: NoTargetOutcome, pass: &mut PassContext<'_>) {
        pass.warnings.warn_unroutable(pass.queue, pass.now_ms);
        let stranded = self
            .unroutable_letters
            .get_or_insert_with(|| UnroutableLetters {
                ids: RangeSet::new(),
                letter_count: 0,
                routing_version: Some(pass.catalog.routing_version()),
                waiting_since_ms: pass.now_ms,
            });
        stranded.ids.insert(id..id + 1);
        stranded.letter_count += 1;

        // The machine's settings follow the metadata's a little later, and may name another
        // exchange then.
        let applied_version = pass.source.machine().base().config_version;
        let awaits_settings = pass
            .catalog
            .queue_by_group(pass.queue.group)
            .is_some_and(|queue| !queue.is_ended() && queue.settings_epoch > applied_version);
        if cause == NoTargetOutcome::AwaitsExchange || awaits_settings {
            stranded.routing_version = None;
        }
    }

    /// Schedules the dead letters without a target queue to be routed again, if their wait is over
    /// and routing may now succeed.
    fn retry_unroutable(&mut self, view: &View, now_ms: u64) {
        let Some(stranded) = &mut self.unroutable_letters else {
            return;
        };
        if now_ms < stranded.retry_at_ms() {
            return;
        }

        if stranded.routing_version == Some(view.routing_version()) {
            // The bindings have not changed, so the wait starts again.
            stranded.waiting_since_ms = now_ms;
            stranded.letter_count = 0;
        } else if let Some(stranded) = self.unroutable_letters.take() {
            self.outboxes.ids_to_reroute.extend(stranded.ids);
        }
    }

    /// Frees the memory of the copies whose targets have not answered in time. Those copies are
    /// sent again later.
    fn discard_overdue_copies(&mut self, now_ms: u64) {
        for group in self.outboxes.take_overdue_targets(now_ms) {
            let mut notices = Vec::new();
            let client = self.target_clients.client(group);
            client.discard_unapplied_publishes(now_ms, &mut notices);
            self.on_notices(group, notices, now_ms);
        }
    }

    /// When the cost of earlier dead letters has drained enough to allow the next one.
    fn next_pass_at_ms(&self) -> u64 {
        let excess_steps = self
            .recent_routing_steps
            .saturating_sub(STEPS_BEFORE_YIELD_MAX - 1);
        self.steps_drained_at_ms + u64::from(excess_steps.div_ceil(ROUTING_STEPS_PER_MS))
    }

    /// Records the confirms and refusals that the target queue `group` has sent for its dead
    /// letters.
    fn on_notices(&mut self, group: GroupId, notices: Vec<QueueNotice>, now_ms: u64) {
        for notice in notices {
            let (ids, answer) = match notice {
                QueueNotice::Confirmed(_, ids) => (ids, TargetAnswer::Confirmed),
                QueueNotice::Refused(_, ids, NackCause::Full(_)) => (ids, TargetAnswer::Refused),
                QueueNotice::Refused(_, ids, _) | QueueNotice::LostWithQueue(_, ids) => {
                    (ids, TargetAnswer::Unknown)
                }
                // The target was told that this node's process had ended, and accepts nothing more
                // from this session.
                QueueNotice::SessionLost => {
                    self.has_ended = true;
                    continue;
                }
                // The other notices are about requests and consumers.
                _ => continue,
            };
            self.outboxes.record_answer(group, ids, answer, now_ms);
        }
    }

    /// Removes the state for a target queue that was deleted. Its dead letters that no other target
    /// has answered are routed again.
    fn on_target_deleted(&mut self, group: GroupId, now_ms: u64) {
        self.target_leaders.remove_queue(group);
        let mut notices = Vec::new();
        self.target_clients.remove(group, &mut notices);
        self.on_notices(group, notices, now_ms);
        self.outboxes.remove_target(group);
    }
}

#[cfg(test)]
mod tests;
