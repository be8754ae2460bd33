//! Sends a queue's dead letters to its dead-letter exchange. Only the leader does this.
//!
//! ```text
//!   state machine: dead letter ──▶ annotations ──▶ routing ──▶ QueueClient of each target ──▶ the target's leader
//!              ▲                                                        │
//!              └──────────── DeadLettersDelivered in the log ◀──────────┘  once all targets have answered
//! ```
//!
//! A dead letter that is refused or times out is sent again only with the strategy at-least-once.
//!
//! Messages of a delayed exchange take the same path when their delay has passed: they are dead letters of the hidden
//! queue that held them, without a death, and always delivered at least once.
//!
//! So do the wills and the publishes with QoS 2 of an MQTT store, through the exchange that they were published to.
//!
//! Each target gets a copy of the message. The copies of a large dead letter are sent a few at a time, as the targets
//! apply earlier ones. The dead letter stays in the state machine at least until its last copy is sent.
//!
//! The target queues see an ordinary session. It ends when this replica stops leading. The next leader sends all dead
//! letters again that are still in the state machine; the targets detect duplicates by their [`Origin`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use warren_cluster::GroupId;
use warren_core::exchange::{RoutingInput, TURN_STEPS_MAX, Work};
use warren_core::metadata::arguments::{DeadLetterStrategy, Overflow};
use warren_core::metadata::{Purpose, Queue, Unroutable, View};
use warren_core::queue::client::{ChannelId, QueueNotice};
use warren_core::queue::machine::{DeadLetter, LogRef, QueueMachine};
use warren_proto::record::{Command, NumberRange, Origin, SessionId, system};

use self::outgoing::OutgoingMessage;
pub use self::outgoing::Revived;
use crate::directory::{Directory, SessionEvent};
use crate::mailbox::MailboxRef;
use crate::session::deferred::OwnedPublish;
use crate::session::leaders::Leaders;
use crate::session::{OutputBacklog, Queues};

mod outgoing;

/// The limits for unconfirmed dead letters, in number and in bytes. The number also limits how many are processed in
/// one call of [`DeadLetterPublisher::work`].
const DEAD_LETTERS_MAX: u64 = 256;
const BYTES_MAX: usize = 4 << 20;
/// The limit for unapplied bytes while a dead letter's copies are sent to its targets. A new dead letter is only
/// started below the lower [`BYTES_MAX`], so a small one goes to all its targets at once.
const FANOUT_BYTES_MAX: usize = 2 * BYTES_MAX;
/// The average limit for the cost of a queue's dead letters, in routing steps, which are only an estimate. A limit
/// for each turn is not enough: other actors of the thread would wait for such a turn before each message.
const STEPS_PER_MS: u32 = 10_000;
/// How long to wait before sending a dead letter again that a target has refused, or that had no target.
const REDELIVERY_MS: u64 = 1_000;
/// The shortest time between two log lines about dead-letter cycles.
const CYCLE_LOG_MS: u64 = 60_000;
/// How often to check for timeouts while targets have not answered.
const TICK_MS: u64 = 300;
/// How soon to send a batch again after a mailbox or peer link was full.
const RESEND_MS: u64 = 10;
/// How long to wait for a target's confirm before the dead letter counts as refused, and how long targets that do not
/// answer can delay a dead letter's copies for its other targets.
const TIMEOUT_MS: u64 = 30_000;
/// A placeholder: `QueueClient` expects a channel id, but dead letters are not published on a channel.
const CHANNEL: ChannelId = ChannelId { number: 0, opening: 0 };

/// Read access to the queue's state machine and messages.
pub(super) trait MessageSource {
    fn machine(&self) -> &QueueMachine;

    /// The latest forced recovery that the machine has been through. The metadata may be ahead of that, or behind.
    fn recovery_epoch(&self) -> u64 {
        0
    }

    /// Reads a publish payload.
    fn read(&mut self, at: LogRef) -> Option<Bytes>;

    /// Whether the message can be read without waiting for a disk. If not, it is fetched, and the queue works
    /// again when it is there.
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
}

/// The session through which dead letters are sent. It exists from the first dead letter until this replica stops
/// leading.
struct PublisherSession {
    id: SessionId,
    clients: Queues,
    leaders: Leaders,
    /// All queues that were targets of this session.
    targets: BTreeSet<GroupId>,
    /// The number of the next dead letter to process.
    next_id: u64,
    /// On a node that lags: dead letters below this number are routed once the view has [reached](View::reached) that
    /// index, and whether the next one waits for it.
    required: (u64, u64),
    awaits_metadata: bool,
    /// The dead letter that was not yet sent to all its targets. No other one is started meanwhile.
    fanout: Option<DeadLetterFanout>,
    /// The size of the dead-letter copies that were published since the last flush. [`Queues::unapplied_bytes`] does
    /// not include them yet.
    copied_bytes: usize,
    /// The targets that have not confirmed yet, by dead letter.
    undelivered: BTreeMap<u64, BTreeSet<GroupId>>,
    /// Whether the last call of [`DeadLetterPublisher::work`] stopped before all dead letters were processed.
    has_more: bool,
    /// The cost of recent dead letters in routing steps, as a leaky bucket that loses [`STEPS_PER_MS`]. No dead letter
    /// is started while it holds [`TURN_STEPS_MAX`].
    steps: u32,
    /// When `steps` was last reduced.
    steps_ms: u64,
    /// Whether a dead letter that is refused or times out is sent again.
    at_least_once: bool,
    /// Dead letters to send again, from `repeat_ms` on.
    to_repeat: BTreeSet<u64>,
    repeat_ms: u64,
    /// For an MQTT store: the targets that have not taken each of the dead letters that are sent again. The others do not
    /// get them again, and they hold up no other client's messages.
    missed: Option<BTreeMap<u64, BTreeSet<GroupId>>>,
    /// Dead letters whose time to be sent again has come. They go before new ones, as room allows.
    due: BTreeSet<u64>,
    /// When a dead-letter cycle was last logged.
    cycle_logged_ms: u64,
    /// Dead letters that the state machine can remove.
    delivered: Vec<u64>,
    notices: Vec<QueueNotice>,
    /// Whether this session was ended because this node was marked down. A new session must then replace it.
    is_lost: bool,
}

/// A routed dead letter, and the targets that have no copy of it yet.
struct DeadLetterFanout {
    origin: Origin,
    message: OwnedPublish,
    /// The message's number as a broadcast, if its targets share it.
    broadcast: Option<u64>,
    /// Each remaining target, with the message's TTL there.
    targets: VecDeque<(GroupId, Option<u64>)>,
    /// Whether the state machine keeps the dead letter until its targets have answered.
    is_kept: bool,
    /// Since when the copy for the next target has waited for the unapplied bytes to fall below [`FANOUT_BYTES_MAX`].
    waiting_since_ms: u64,
}

/// The copies of dead letters that were on their way at some moment.
#[derive(Default)]
pub(super) struct InFlight {
    session: SessionId,
    /// Each target, with the sequence number of the last copy for it.
    targets: Vec<(GroupId, u64)>,
}

impl DeadLetterPublisher {
    pub(super) fn new(queue: Arc<Queue>, directory: Arc<Directory>, view: View) -> Self {
        let publisher = Self { queue, directory, view, session: None };
        publisher.warn_if_at_most_once();
        publisher
    }

    /// Changes the settings for dead letters that were not sent yet.
    pub(super) fn apply_settings(&mut self, queue: Arc<Queue>) {
        let has_changed = self.queue.settings != queue.settings;
        self.queue = queue;
        if has_changed {
            self.warn_if_at_most_once();
        }
    }

    fn warn_if_at_most_once(&self) {
        let strategy = self.queue.settings.dead_letter_strategy;
        if strategy == DeadLetterStrategy::AtLeastOnce && !self.is_at_least_once() {
            tracing::warn!(
                queue = %self.queue.name,
                "at-least-once dead-lettering needs overflow reject-publish: dead letters go at most once"
            );
        }
    }

    /// Whether a dead letter is kept until all targets have confirmed it. This also requires the overflow mode
    /// reject-publish, as in RabbitMQ: a queue that drops messages cannot guarantee it.
    fn is_at_least_once(&self) -> bool {
        let settings = &self.queue.settings;
        settings.dead_letter_strategy == DeadLetterStrategy::AtLeastOnce && settings.overflow == Overflow::RejectPublish
    }

    /// Sends dead letters, within the limits. Returns the command that removes the delivered ones from the state
    /// machine.
    pub(super) fn work(
        &mut self,
        source: &mut impl MessageSource,
        now_ms: u64,
        mailbox: &MailboxRef<SessionEvent>,
    ) -> Option<Bytes> {
        if self.session.is_none() {
            if !source.machine().has_dead_letters() {
                return None;
            }
            let id = self.directory.open_session(Arc::clone(mailbox));
            self.session = Some(Box::new(PublisherSession {
                id,
                clients: Queues::new(id),
                leaders: Leaders::new(Arc::clone(&self.directory), self.view.clone(), id),
                targets: BTreeSet::new(),
                next_id: 0,
                required: (0, 0),
                awaits_metadata: false,
                fanout: None,
                copied_bytes: 0,
                undelivered: BTreeMap::new(),
                has_more: false,
                steps: 0,
                steps_ms: now_ms,
                at_least_once: false,
                to_repeat: BTreeSet::new(),
                repeat_ms: 0,
                missed: (self.queue.purpose == Purpose::Store).then(BTreeMap::new),
                due: BTreeSet::new(),
                cycle_logged_ms: 0,
                delivered: Vec::new(),
                notices: Vec::new(),
                is_lost: false,
            }));
        }
        let first = |source: &dyn MessageSource, id| {
            source.machine().dead_letters(id).next().map(|(id, dead_letter)| (id, dead_letter.clone()))
        };
        let floor = first(source, 0).map_or(0, |(id, _)| id);
        self.session.as_mut()?.leak_steps(now_ms);
        let mut looked_at = 0;
        loop {
            let session = self.session.as_mut()?;
            session.send_copies(now_ms);
            if session.next_repeat_ms().is_some_and(|at_ms| now_ms >= at_ms) {
                session.due = std::mem::take(&mut session.to_repeat);
            }
            session.awaits_metadata = false;
            session.has_more = looked_at == DEAD_LETTERS_MAX || session.steps >= TURN_STEPS_MAX;
            if session.has_more || !session.has_room() {
                break;
            }
            let due = session.due.first().copied();
            let next = first(source, due.unwrap_or(session.next_id)).filter(|(id, _)| due.is_none_or(|due| due == *id));
            match &next {
                Some((_, dead_letter)) if !source.fetch(dead_letter.log_ref) => break,
                _ if due.is_some() => _ = session.due.pop_first(),
                &Some((id, _)) => {
                    if id >= session.required.0 && self.view.reached() < self.view.required() {
                        let last = source.machine().dead_letters(id).last().map_or(id, |(last, _)| last);
                        session.required = (last + 1, self.view.required());
                    }
                    session.awaits_metadata = self.view.reached() < session.required.1;
                    if session.awaits_metadata {
                        break;
                    }
                    session.next_id = id + 1;
                }
                None => break,
            }
            looked_at += 1;
            if let Some((id, dead_letter)) = next {
                let payload = source.read(dead_letter.log_ref);
                // The replica may have to step down for a repair, and no later dead letter should pass this one.
                looked_at = if payload.is_some() { looked_at } else { DEAD_LETTERS_MAX };
                let origin = Origin { group: self.queue.source_number(source.recovery_epoch()), id, floor };
                self.route(origin, &dead_letter, (payload, source.machine()), now_ms);
            }
        }
        let was_full = !self.session.as_ref()?.has_room();
        self.flush(now_ms);
        let session = self.session.as_mut()?;
        // The flush subtracts what the targets have applied, which may have made room for more dead letters. Ask for
        // another call then, because no further event may come to trigger one.
        session.has_more |= was_full && session.has_room();
        if session.delivered.is_empty() {
            return None;
        }
        let mut ranges = Vec::new();
        session.delivered.sort_unstable();
        session.delivered.dedup();
        session.delivered.drain(..).for_each(|id| NumberRange::push(&mut ranges, id));
        Some(system(&Command::DeadLettersDelivered(ranges)))
    }

    /// Routes a dead letter. If it has targets, stores it in the session's `fanout`, from which its copies are sent.
    fn route(
        &mut self,
        origin @ Origin { id, .. }: Origin,
        dead_letter: &DeadLetter,
        (payload, machine): (Option<Bytes>, &QueueMachine),
        now_ms: u64,
    ) {
        let at_least_once = self.is_at_least_once();
        let queue = Arc::clone(&self.queue);
        let Some(session) = &mut self.session else { return };
        // A policy has removed the dead-letter exchange in the meantime, so the dead letter is not sent.
        if queue.settings.dead_letter_exchange.is_none() && !queue.is_hidden() {
            return session.delivered.push(id);
        }
        let outgoing = payload.as_ref().and_then(|payload| match queue.is_hidden() {
            true => OutgoingMessage::as_published(payload, queue.is_delay()),
            false => OutgoingMessage::from_dead_letter(&queue, dead_letter, payload),
        });
        let (Some(payload), Some(mut outgoing)) = (&payload, outgoing) else {
            tracing::error!(queue = %queue.name, id, "a dead letter cannot be read");
            return session.delivered.push(id);
        };
        let published_to = String::from_utf8_lossy(outgoing.message.stored.exchange);
        let exchange = queue.settings.dead_letter_exchange.as_deref().unwrap_or(&published_to);
        let keys: Vec<&str> = outgoing.routing_keys.iter().map(String::as_str).collect();
        let catalog = self.view.catalog();
        let mut arrival = RoutingInput {
            routing_keys: &keys,
            headers: Some(&outgoing.headers),
            properties: &outgoing.message.published(payload),
            draw: pseudo_random(queue.group, id),
            work: Work::default(),
            node: self.directory.node(),
        };
        let mut found = catalog.route(&queue.vhost, exchange, &arrival);
        let fallback = outgoing.fallback_keys.take().filter(|_| found.as_ref().is_ok_and(Vec::is_empty));
        let fallback_keys: Vec<&str> = fallback.iter().flatten().map(String::as_str).collect();
        if fallback.is_some() {
            arrival.routing_keys = &fallback_keys;
            found = catalog.route(&queue.vhost, exchange, &arrival);
        }
        let mut targets = match found {
            Ok(targets) => targets,
            Err(Unroutable::NoExchange) => Vec::new(),
            Err(Unroutable::ExchangeFailed) if at_least_once => {
                session.steps += arrival.work.steps();
                session.to_repeat.insert(id);
                session.repeat_ms = now_ms + REDELIVERY_MS;
                return;
            }
            Err(error @ (Unroutable::TooMuchWork | Unroutable::ExchangeFailed)) => {
                tracing::warn!(queue = %queue.name, id, %error, "a dead letter cannot be routed");
                Vec::new()
            }
        };
        session.steps += outgoing.steps() + arrival.work.steps();
        if let Some(missed) = session.missed.as_mut().and_then(|missed| missed.remove(&id)) {
            targets.retain(|target| missed.contains(&target.group));
        }
        let routed = targets.len();
        let is_cycle = |target: &Queue| !queue.is_hidden() && outgoing.is_cycle(&target.name);
        targets.retain(|target| !is_cycle(target));
        if targets.len() < routed {
            if now_ms >= session.cycle_logged_ms + CYCLE_LOG_MS {
                session.cycle_logged_ms = now_ms;
                tracing::warn!(queue = %queue.name, "dead letters that would form a cycle are dropped");
            }
        } else if targets.is_empty() && at_least_once && !queue.is_hidden() {
            session.to_repeat.insert(id);
            session.repeat_ms = now_ms + REDELIVERY_MS;
            return;
        }
        if targets.is_empty() {
            return session.delivered.push(id);
        }
        session.at_least_once = at_least_once;
        // A transient queue has no next leader.
        let is_kept = at_least_once || (!queue.is_transient() && machine.has_room_for_dead_letters());
        if is_kept {
            let groups = targets.iter().map(|target| target.group).collect();
            session.undelivered.insert(id, groups);
        }
        let ttl_ms = |target: &Queue| match target.purpose {
            Purpose::Clients | Purpose::Store => outgoing.ttl_ms,
            Purpose::Delays => arrival.delay_ms().or(outgoing.ttl_ms),
            Purpose::History => None,
        };
        let targets: VecDeque<_> = targets.iter().map(|target| (target.group, ttl_ms(target))).collect();
        // A delayed message keeps the exchange that it was published to.
        let exchange = match queue.is_delay() {
            true => outgoing.message.stored.exchange,
            false => exchange.as_bytes(),
        };
        outgoing.routing_keys = fallback.unwrap_or(outgoing.routing_keys);
        let message = outgoing.to_publish(exchange, payload);
        session.fanout = Some(DeadLetterFanout {
            origin,
            broadcast: session.clients.next_broadcast(&message.as_publish(), targets.len()),
            message,
            targets,
            is_kept,
            waiting_since_ms: now_ms,
        });
    }

    fn flush(&mut self, now_ms: u64) {
        let Some(session) = &mut self.session else { return };
        session.clients.flush(OutputBacklog::NONE, now_ms, &mut session.leaders);
        session.copied_bytes = 0;
        for group in session.leaders.end_turn() {
            session.target_deleted(group);
        }
    }

    /// Handles an event for the session: from a target's leader or from the directory.
    pub(super) fn on_event(&mut self, event: SessionEvent, now_ms: u64) {
        let Some(session) = &mut self.session else { return };
        match event {
            SessionEvent::Events(events) => {
                let mut notices = std::mem::take(&mut session.notices);
                if let Some(client) = session.clients.known(events.group) {
                    client.apply(&events, now_ms, &mut notices);
                    client.finish(&events, now_ms, &mut notices);
                }
                session.handle_notices(&mut notices, Some(events.group), now_ms);
                session.notices = notices;
            }
            SessionEvent::Leader { group, leader } => {
                session.leaders.moved(group, leader);
                if let Some(client) = session.clients.known(group) {
                    client.rewind(now_ms);
                }
            }
            SessionEvent::QueueGone { group } => session.target_deleted(group),
            SessionEvent::QueueCrashed { group } => {
                let mut notices = std::mem::take(&mut session.notices);
                session.is_lost |= session.clients.crashed(group, &mut notices);
                session.handle_notices(&mut notices, Some(group), now_ms);
                session.notices = notices;
            }
            // The dead-letter session belongs to no user, so it ignores deletions of users and vhosts.
            SessionEvent::Deleted(_) => {}
            // The cluster has marked this node as down and ended its sessions.
            SessionEvent::Close { .. } => session.is_lost = true,
            // Only sessions with channels get direct replies, or subscribe to an inbox.
            SessionEvent::Reply(_) | SessionEvent::ReplyQueueStatus { .. } | SessionEvent::Round(..) => {}
        }
        self.replace_lost_session();
    }

    /// If a target has ended the session, starts a new one, which sends all remaining dead letters again.
    fn replace_lost_session(&mut self) {
        if self.session.as_ref().is_some_and(|session| session.is_lost) {
            tracing::warn!(queue = %self.queue.name, "a target has crashed, or marked this node down: dead letters are sent again");
            self.stop();
        }
    }

    /// The copies that their targets have not applied yet.
    pub(super) fn in_flight(&mut self) -> InFlight {
        let Some(session) = &mut self.session else {
            return InFlight::default();
        };
        let targets = session.targets.iter().filter_map(|group| {
            let client = session.clients.known(*group)?;
            Some((*group, client.applied() + client.unapplied_commands()))
        });
        InFlight { targets: targets.collect(), session: session.id }
    }

    /// Whether all these copies were applied, or never will be.
    pub(super) fn have_arrived(&mut self, copies: &mut InFlight) -> bool {
        let Some(session) = self.session.as_mut().filter(|session| session.id == copies.session) else {
            return true;
        };
        copies.targets.retain(|(group, last)| {
            let client = session.clients.known(*group);
            client.is_some_and(|client| client.applied() < *last && !client.is_all_applied())
        });
        copies.targets.is_empty()
    }

    /// Handles timeouts.
    pub(super) fn tick(&mut self, now_ms: u64) {
        let Some(session) = &mut self.session else { return };
        session.leaders.on_tick(now_ms);
        let mut notices = std::mem::take(&mut session.notices);
        session.clients.tick(now_ms, TIMEOUT_MS, &mut notices);
        // Targets that have lost their quorum must not block a dead letter's copies for its other targets. So drop the
        // unapplied copies, which frees the byte budget. At-least-once dead letters are sent again later.
        if let Some(fanout) = &mut session.fanout
            && now_ms >= fanout.waiting_since_ms + TIMEOUT_MS
        {
            fanout.waiting_since_ms = now_ms;
            tracing::warn!(queue = %self.queue.name, "targets do not answer: their copies of dead letters are dropped");
            for group in &session.targets {
                if let Some(client) = session.clients.known(*group) {
                    client.discard_publishes(now_ms, &mut notices);
                }
            }
        }
        session.handle_notices(&mut notices, None, now_ms);
        session.notices = notices;
        self.replace_lost_session();
    }

    /// When to call [`DeadLetterPublisher::tick`] next.
    pub(super) fn next_tick_ms(&self, now_ms: u64) -> Option<u64> {
        let session = self.session.as_ref()?;
        let to_repeat = session.next_repeat_ms();
        let clients = if session.clients.has_unsent() {
            Some(now_ms + RESEND_MS)
        } else {
            (session.clients.needs_tick() || session.awaits_metadata).then_some(now_ms + TICK_MS)
        };
        let behind = session.has_more.then(|| session.resume_ms().max(now_ms));
        to_repeat.into_iter().chain(clients).chain(behind).min()
    }

    /// Ends the session, because this replica stops leading.
    pub(super) fn stop(&mut self) {
        let Some(session) = self.session.take() else { return };
        self.directory.close_session(session.id);
        for group in session.targets {
            self.directory.end_session_in(group, session.id);
        }
    }
}

/// A number for exchanges that choose a target at random. It depends only on the dead letter, so that a repeated one
/// goes to the same target, which then detects the duplicate.
fn pseudo_random(group: GroupId, id: u64) -> u64 {
    let mixed = (id ^ group.rotate_left(32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed ^ (mixed >> 32)).wrapping_mul(0xd6e8_feb8_6659_fd93) >> 16
}

impl PublisherSession {
    fn leak_steps(&mut self, now_ms: u64) {
        let passed_ms = u32::try_from(now_ms.abs_diff(self.steps_ms)).unwrap_or(u32::MAX);
        self.steps = self.steps.saturating_sub(passed_ms.saturating_mul(STEPS_PER_MS));
        self.steps_ms = now_ms;
    }

    /// When the cost of earlier dead letters allows the next one.
    fn resume_ms(&self) -> u64 {
        let excess = (self.steps + 1).saturating_sub(TURN_STEPS_MAX);
        self.steps_ms + u64::from(excess.div_ceil(STEPS_PER_MS))
    }

    /// Whether the byte and count limits allow sending the current dead letter's next copy or, if there is no current
    /// one, starting the next dead letter.
    fn has_room(&self) -> bool {
        let bytes = self.clients.unapplied_bytes() + self.copied_bytes;
        if self.fanout.is_some() {
            return bytes < FANOUT_BYTES_MAX;
        }
        let refused = if self.missed.is_some() { 0 } else { self.to_repeat.len() };
        let waiting = (self.undelivered.len() + refused) as u64;
        // Resending a dead letter does not increase the number of unconfirmed ones, so the count limit does not apply.
        bytes < BYTES_MAX && (!self.due.is_empty() || waiting.max(self.clients.unapplied_commands()) < DEAD_LETTERS_MAX)
    }

    /// Publishes the current dead letter to its remaining targets, until [`FANOUT_BYTES_MAX`] is reached.
    fn send_copies(&mut self, now_ms: u64) {
        while self.has_room()
            && let Some(fanout) = &mut self.fanout
            && let Some((group, ttl_ms)) = fanout.targets.pop_front()
        {
            let (id, is_kept) = (fanout.origin.id, fanout.is_kept);
            fanout.waiting_since_ms = now_ms;
            let mut publish = fanout.message.as_publish();
            publish.origin = Some(fanout.origin);
            publish.ttl_ms = ttl_ms;
            let confirm = is_kept.then_some((CHANNEL, id));
            self.targets.insert(group);
            self.clients.client(group).publish_copy(&publish, fanout.broadcast, confirm, now_ms);
            self.copied_bytes += publish.payload_len();
            if fanout.targets.is_empty() {
                self.fanout = None;
                if !is_kept {
                    self.delivered.push(id);
                } else if self.to_repeat.contains(&id) {
                    // A target refused this dead letter before its last copy was sent. Start the retry delay only now,
                    // so that other dead letters are sent in between.
                    self.repeat_ms = now_ms + REDELIVERY_MS;
                }
            }
        }
    }

    /// When the dead letters in `to_repeat` become due. `None` while there are none, or earlier ones are being sent.
    fn next_repeat_ms(&self) -> Option<u64> {
        (!self.to_repeat.is_empty() && self.due.is_empty() && self.fanout.is_none()).then_some(self.repeat_ms)
    }

    fn handle_notices(&mut self, notices: &mut Vec<QueueNotice>, group: Option<GroupId>, now_ms: u64) {
        for notice in notices.drain(..) {
            match notice {
                QueueNotice::Confirmed(_, range) | QueueNotice::Lost(_, range) => {
                    range.numbers().for_each(|id| self.on_answered(id, group))
                }
                QueueNotice::Refused(_, range, _) if !self.at_least_once => {
                    range.numbers().for_each(|id| self.on_answered(id, group))
                }
                QueueNotice::Refused(_, range, _) => {
                    for id in range.numbers() {
                        if let Some(targets) = self.undelivered.remove(&id) {
                            self.missed.as_mut().map(|missed| missed.insert(id, targets));
                            self.to_repeat.insert(id);
                            self.repeat_ms = now_ms + REDELIVERY_MS;
                        }
                    }
                }
                // The target was told that this node's process had ended, and accepts nothing more from this session.
                QueueNotice::Forgotten => self.is_lost = true,
                QueueNotice::Reply(..)
                | QueueNotice::Ended(..)
                | QueueNotice::Crashed(..)
                | QueueNotice::Overdue(..)
                | QueueNotice::TimedOut(..)
                | QueueNotice::ConsumerTimedOut(_)
                | QueueNotice::Granted(..)
                | QueueNotice::Active(..)
                | QueueNotice::Ousted
                | QueueNotice::MoreWaits(_) => {}
            }
        }
    }

    /// Stops waiting for a target, or after a timeout, for all of them.
    fn on_answered(&mut self, id: u64, group: Option<GroupId>) {
        let Some(targets) = self.undelivered.get_mut(&id) else {
            return;
        };
        match group {
            Some(group) => _ = targets.remove(&group),
            None => targets.clear(),
        }
        if targets.is_empty() {
            self.undelivered.remove(&id);
            self.delivered.push(id);
        }
    }

    /// Removes a deleted target. Everything that was sent to it counts as delivered.
    fn target_deleted(&mut self, group: GroupId) {
        self.leaders.forget(group);
        self.targets.remove(&group);
        let mut notices = std::mem::take(&mut self.notices);
        self.clients.remove(group, &mut notices);
        self.handle_notices(&mut notices, Some(group), 0);
        self.notices = notices;
    }
}

#[cfg(test)]
mod tests;
