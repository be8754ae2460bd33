//! Sends a queue's dead letters to its dead-letter exchange. Only the leader does this.
//!
//! ```text
//!   state machine: dead letter ──▶ annotations ──▶ routing ──▶ each target's lane ──▶ the target's leader
//!              ▲                                                        │
//!              └───────────── RemoveDeadLetters in the log ◀────────────┘  once all targets have answered
//! ```
//!
//! No time-out and no bound ends a dead letter. One that is refused or has no route is tried again
//! with the strategy at-least-once, and otherwise leaves the queue with that reason.
//!
//! Messages of a delayed exchange take the same path when their delay has passed: they are dead
//! letters of the hidden queue that held them, without a death, and are tried again if they are
//! refused.
//!
//! So do the messages that a protocol's store sends on, through the exchange that they were
//! published to.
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

use self::lanes::{Answer, Lanes};
pub use self::outgoing::Revived;
use self::routed::{NoTarget, Routed};
use self::warnings::Warnings;

mod lanes;
mod outgoing;
mod routed;
mod warnings;

/// One call of [`DeadLetterPublisher::work`] routes this many dead letters, and sends as many that
/// have waited in lanes.
const TURN_MAX: usize = 512;
/// The average limit for the cost of a queue's dead letters, in routing steps, which are only an
/// estimate. A limit for each turn is not enough: other actors of the thread would wait for such a
/// turn before each message.
const STEPS_PER_MS: u32 = 10_000;
/// The shortest time until dead letters that have found no target are routed again.
const REROUTE_MS: u64 = 1_000;
/// For every so many of these dead letters, that time is a millisecond longer.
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
    fn machine(&self) -> &dyn MessageMachine;

    /// The latest forced recovery that the machine has been through. The metadata may be ahead of
    /// that, or behind.
    fn recovery_epoch(&self) -> u64 {
        0
    }

    /// Reads a publish payload.
    fn read(&mut self, at: LogRef) -> Option<Bytes>;

    /// Whether the message can be read without waiting for a disk. If not, it is fetched, and the
    /// queue works again when it is there.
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
    clients: Queues,
    leaders: Leaders,
    lanes: Lanes,
    /// The dead letters from this number on were never routed.
    next_id: u64,
    /// On a node that lags: dead letters below this number are routed once the view has
    /// [reached](View::reached) that index.
    required: (u64, u64),
    /// A dead letter whose copies have used up the memory before all its targets had one.
    current: Option<Routed>,
    stranded: Option<Stranded>,
    /// Backlogs and new dead letters take turns to go first, or slow targets would take all the
    /// memory that comes free.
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

/// The dead letters that are kept although they have found no target.
struct Stranded {
    ids: RangeSet<u64>,
    count: u64,
    /// The routing version that has failed them. `None`: they may succeed with the same one.
    version: Option<u64>,
    since_ms: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Wait {
    /// The disk, a repair of the log, or the metadata.
    Input,
    /// The next turn.
    Turn,
    /// The memory that unanswered copies take.
    Memory,
}

/// What one call of [`DeadLetterPublisher::work`] works with.
struct Turn<'a> {
    queue: &'a Queue,
    source: &'a mut dyn MessageSource,
    /// [`View::required`], and what the catalog has reached.
    progress: (u64, u64),
    has_lease: bool,
    is_last_chance: bool,
    catalog: Arc<Catalog>,
    warnings: &'a mut Warnings,
    now_ms: u64,
}

/// Passes a session's events to its queue with the session's number. Each session counts its
/// commands from 1, so a late confirm for an earlier one would otherwise confirm other dead
/// letters.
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

    /// Sends dead letters, within the limits. Returns the commands that remove those that are done
    /// from the state machine.
    pub(super) fn work(&mut self, source: &mut impl MessageSource, now_ms: u64) -> Option<Bytes> {
        self.warnings
            .watch_delivery_limit(&self.queue, source.machine(), now_ms);
        if self.session.is_none() && source.machine().base().has_dead_letters() {
            let queue = self.directory.mailbox(self.queue.group)?;
            let id = self
                .directory
                .open_session_with(|session| Arc::new(SessionMailbox { session, queue }));
            self.session = Some(Box::new(PublisherSession {
                id,
                clients: Queues::new(id),
                leaders: Leaders::new(Arc::clone(&self.directory), self.view.clone(), id),
                lanes: Lanes::new(self.directory.bounds()),
                next_id: 0,
                required: (0, 0),
                current: None,
                stranded: None,
                are_backlogs_first: false,
                waits_for: None,
                steps: 0,
                steps_ms: now_ms,
                is_lost: false,
            }));
        }
        let session = self.session.as_mut()?;
        let has_lease = self.view.lease().is_held();
        let progress = (self.view.required(), self.view.reached());
        // Outdated bindings are better than none for dead letters that would end with their node.
        let is_last_chance = self.queue.is_transient()
            && self.directory.is_stopping()
            && self.view.lease().lost_for_ms() >= ReadLease::LENGTH_MS_MAX;
        let queue = &*self.queue;
        let catalog = self.view.catalog();
        let warnings = &mut self.warnings;
        session.work(&mut Turn {
            queue,
            source,
            progress,
            has_lease,
            is_last_chance,
            catalog,
            warnings,
            now_ms,
        });
        let mut done =
            Some(std::mem::take(&mut session.lanes.done)).filter(|done| !done.is_empty())?;
        done.sort_unstable();
        let mut batch = BatchWriter::new(SessionId::SYSTEM, 0);
        for same in done.chunk_by(|one, other| one.0 == other.0) {
            let exit = same[0].0;
            let mut ranges = Vec::new();
            same.iter()
                .for_each(|(_, id)| NumberRange::push(&mut ranges, *id));
            batch.push(&Command::RemoveDeadLetters(exit, ranges));
            self.warnings.gone(&self.queue, exit, now_ms);
        }
        Some(batch.finish())
    }

    /// Handles an event for the session with this number: from a target's leader or from the
    /// directory.
    pub(super) fn on_event(&mut self, number: u64, event: SessionEvent, now_ms: u64) {
        let Some(session) = self
            .session
            .as_mut()
            .filter(|session| session.id.id == number)
        else {
            return;
        };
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
            SessionEvent::QueueGone { group } => session.target_deleted(group, now_ms),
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
            tracing::warn!(queue = %self.queue.name, "a target has crashed, or marked this node down: dead letters are sent again");
            self.stop();
        }
    }

    /// Does what has waited for time to pass. [`DeadLetterPublisher::work`] must follow.
    pub(super) fn tick(&mut self, now_ms: u64) {
        let Some(session) = &mut self.session else {
            return;
        };
        session.leaders.on_tick(now_ms);
        session.clients.tick(now_ms, u64::MAX, &mut Vec::new());
        if session.waits_for == Some(Wait::Memory) {
            for group in session.lanes.take_silent(now_ms) {
                let mut notices = Vec::new();
                session
                    .clients
                    .client(group)
                    .discard_publishes(now_ms, &mut notices);
                session.on_notices(group, notices, now_ms);
            }
        }
        session
            .lanes
            .resume(|group| session.clients.has_applied_all(group), now_ms);
        if let Some(stranded) = session
            .stranded
            .take_if(|stranded| stranded.due_ms() <= now_ms)
        {
            match stranded.version == Some(self.view.routing_version()) {
                true => {
                    session.stranded = Some(Stranded {
                        since_ms: now_ms,
                        count: 0,
                        ..stranded
                    })
                }
                false => session.lanes.unrouted.extend(stranded.ids),
            }
        }
    }

    /// When to call [`DeadLetterPublisher::tick`] next.
    pub(super) fn next_tick_ms(&self, machine: &dyn MessageMachine, now_ms: u64) -> Option<u64> {
        // Messages may have died since the last call of `work`, or the queue may have had to put
        // that call off.
        let unseen = |first| {
            machine
                .base()
                .dead_letters(first)
                .next()
                .map(|_| now_ms + TICK_MS)
        };
        let Some(session) = &self.session else {
            return unseen(0);
        };
        let times = [
            unseen(session.next_id),
            session.clients.has_unsent().then_some(now_ms + RESEND_MS),
            (session.clients.needs_tick() || session.waits_for.is_some())
                .then_some(now_ms + TICK_MS),
            (session.waits_for == Some(Wait::Turn)).then(|| session.resume_ms().max(now_ms)),
            session.lanes.next_resume_ms(),
            session.stranded.as_ref().map(Stranded::due_ms),
        ];
        times.into_iter().flatten().min()
    }

    /// Ends the session, because this replica stops leading.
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
    fn due_ms(&self) -> u64 {
        self.since_ms + REROUTE_MS + self.count / REROUTED_PER_MS
    }
}

impl PublisherSession {
    fn work(&mut self, turn: &mut Turn<'_>) {
        let passed_ms = u32::try_from(turn.now_ms.abs_diff(self.steps_ms)).unwrap_or(u32::MAX);
        self.steps = self
            .steps
            .saturating_sub(passed_ms.saturating_mul(STEPS_PER_MS));
        self.steps_ms = turn.now_ms;
        self.are_backlogs_first = !self.are_backlogs_first || self.current.is_some();
        self.waits_for = match self.are_backlogs_first {
            true => self
                .send_backlogs(turn)
                .err()
                .max(self.route_new(turn).err()),
            false => self
                .route_new(turn)
                .err()
                .max(self.send_backlogs(turn).err()),
        };
        if !self.lanes.has_room() && self.lanes.next(0).is_some() {
            self.waits_for = Some(Wait::Memory);
        }
        self.clients
            .flush(OutputBacklog::NONE, turn.now_ms, &mut self.leaders);
        for group in self.leaders.end_turn() {
            self.target_deleted(group, turn.now_ms);
            self.waits_for = Some(Wait::Turn);
        }
    }

    /// Sends the dead letters that have waited in lanes, the oldest first.
    fn send_backlogs(&mut self, turn: &mut Turn<'_>) -> Result<(), Wait> {
        for _ in 0..TURN_MAX {
            let Some(copy @ (id, _)) = self.lanes.next(0) else {
                return Ok(());
            };
            match self.prepare(id, turn)? {
                Some(routed) => self.send_copies(routed, turn),
                None => self.lanes.withdraw(copy),
            }
        }
        Err(Wait::Turn)
    }

    /// Puts dead letters into their lanes, and sends the copies that need not wait there.
    fn route_new(&mut self, turn: &mut Turn<'_>) -> Result<(), Wait> {
        for _ in 0..TURN_MAX {
            let new = turn
                .source
                .machine()
                .base()
                .dead_letters(self.next_id)
                .next()
                .map(|(id, _)| id);
            let Some(id) = new.or_else(|| Some(self.lanes.unrouted.first()?.start)) else {
                return Ok(());
            };
            let (required, reached) = turn.progress;
            if id >= self.required.0 && reached < required {
                let last = turn
                    .source
                    .machine()
                    .base()
                    .dead_letters(id)
                    .next_back()
                    .map_or(id, |(last, _)| last);
                self.required = (last + 1, required);
            }
            if (reached < self.required.1 || !turn.has_lease) && !turn.is_last_chance {
                return Err(Wait::Input);
            }
            let routed = self.prepare(id, turn)?;
            match new {
                Some(_) => self.next_id = id + 1,
                None => self.lanes.unrouted.remove(id..id + 1),
            }
            let Some(routed) = routed else {
                self.lanes.done.push((Exit::Lost, id));
                continue;
            };
            match &routed.targets {
                Ok(targets) => {
                    self.lanes.add(id, targets, routed.is_at_least_once);
                    self.send_copies(routed, turn);
                }
                Err(NoTarget::Leaves(exit)) => self.lanes.done.push((*exit, id)),
                Err(cause) => self.strand(id, *cause, turn),
            }
        }
        Err(Wait::Turn)
    }

    /// Reads and routes a dead letter. `None` if it is lost.
    fn prepare(&mut self, id: u64, turn: &mut Turn<'_>) -> Result<Option<Routed>, Wait> {
        if !self.lanes.has_room() {
            return Err(Wait::Memory);
        }
        if let Some(current) = self.current.take().filter(|current| {
            current.origin.id == id && self.lanes.next(id).is_some_and(|(next, _)| next == id)
        }) {
            return Ok(Some(current));
        }
        if self.steps >= TURN_STEPS_MAX {
            return Err(Wait::Turn);
        }
        let Some(at) = turn
            .source
            .machine()
            .base()
            .dead_letter(id)
            .map(|(letter, _)| letter.log_ref)
        else {
            return Ok(None);
        };
        // If the log cannot be read, the replica repairs it, or tells the machine that the entry is
        // lost.
        let payload = turn
            .source
            .fetch(at)
            .then(|| turn.source.read(at))
            .flatten()
            .ok_or(Wait::Input)?;
        let machine = turn.source.machine();
        let floor = machine
            .base()
            .dead_letters(0)
            .next()
            .map_or(id, |(first, _)| first);
        let origin = Origin {
            group: turn.queue.source_number(turn.source.recovery_epoch()),
            id,
            floor,
        };
        let Some(mut routed) = Routed::new(
            (turn.queue, machine),
            origin,
            &payload,
            &turn.catalog,
            self.id.node,
        ) else {
            return Ok(None);
        };
        self.steps = self.steps.saturating_add(routed.steps);
        routed.broadcast = self.clients.next_broadcast(
            &routed.message.as_publish(),
            routed.targets.as_ref().map_or(0, Vec::len),
        );
        if routed.closes_cycle {
            turn.warnings.gone(turn.queue, Exit::Cycle, turn.now_ms);
        }
        Ok(Some(routed))
    }

    /// Sends a dead letter through the lanes in which it is next, as far as the memory allows.
    fn send_copies(&mut self, routed: Routed, turn: &Turn<'_>) {
        let mut publish = routed.message.as_publish();
        publish.origin = Some(routed.origin);
        while let Some(copy @ (id, group)) = self
            .lanes
            .next(routed.origin.id)
            .filter(|(id, _)| *id == routed.origin.id)
        {
            if !self.lanes.has_room() {
                self.current = Some(routed);
                return;
            }
            // An operator can lead what waits for a full target elsewhere, by changing the
            // bindings.
            if routed.is_at_least_once
                && !routed
                    .targets
                    .as_ref()
                    .is_ok_and(|targets| targets.binary_search(&group).is_ok())
            {
                self.lanes.withdraw(copy);
                continue;
            }
            publish.ttl_ms = match turn
                .catalog
                .queue_by_group(group)
                .map(|target| target.purpose)
            {
                Some(Purpose::Delays) => routed.delay_ms.or(Some(0)),
                Some(Purpose::History) => None,
                _ => routed.ttl_ms,
            };
            self.clients.client(group).publish_copy(
                &publish,
                routed.broadcast,
                Some((CHANNEL, id)),
                turn.now_ms,
            );
            self.lanes.sent(copy, publish.payload_len(), turn.now_ms);
        }
    }

    /// Keeps a dead letter that has no target, until it may have one.
    fn strand(&mut self, id: u64, cause: NoTarget, turn: &mut Turn<'_>) {
        turn.warnings.stranded(turn.queue, turn.now_ms);
        let version = Some(turn.catalog.routing_version());
        let stranded = self.stranded.get_or_insert_with(|| Stranded {
            ids: RangeSet::new(),
            count: 0,
            version,
            since_ms: turn.now_ms,
        });
        stranded.ids.insert(id..id + 1);
        stranded.count += 1;
        // The machine's settings follow the metadata's a little later.
        let is_behind = turn
            .catalog
            .queue_by_group(turn.queue.group)
            .is_some_and(|queue| {
                !queue.is_ended() && queue.configured > turn.source.machine().base().config_version
            });
        stranded
            .version
            .take_if(|_| cause == NoTarget::Unknown || is_behind);
    }

    /// When the cost of earlier dead letters allows the next one.
    fn resume_ms(&self) -> u64 {
        let excess = self.steps.saturating_sub(TURN_STEPS_MAX - 1);
        self.steps_ms + u64::from(excess.div_ceil(STEPS_PER_MS))
    }

    fn on_notices(&mut self, group: GroupId, notices: Vec<QueueNotice>, now_ms: u64) {
        for notice in notices {
            match notice {
                QueueNotice::Confirmed(_, ids) => {
                    self.lanes.answered(group, ids, Answer::Taken, now_ms)
                }
                QueueNotice::Refused(_, ids, NackCause::Full(_)) => {
                    self.lanes.answered(group, ids, Answer::Refused, now_ms)
                }
                QueueNotice::Refused(_, ids, _) | QueueNotice::Lost(_, ids) => {
                    self.lanes.answered(group, ids, Answer::Unknown, now_ms)
                }
                // The target was told that this node's process had ended, and accepts nothing more
                // from this session.
                QueueNotice::Forgotten => self.is_lost = true,
                // The others are about requests and consumers.
                _ => {}
            }
        }
    }

    /// Removes a deleted target. The dead letters that no other target has answered are routed
    /// again.
    fn target_deleted(&mut self, group: GroupId, now_ms: u64) {
        self.leaders.forget(group);
        let mut notices = Vec::new();
        self.clients.remove(group, &mut notices);
        self.on_notices(group, notices, now_ms);
        self.lanes.remove(group);
    }
}

#[cfg(test)]
mod tests;
