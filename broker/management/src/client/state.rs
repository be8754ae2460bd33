//! The core of the HTTP API's client: passes requests and events to a session, and keeps the results for the handler.
//!
//! Publishes and deliveries count against the node's memory limits like those of a connection.

use std::collections::VecDeque;

use bytes::Bytes;
use warren_core::message::{Invalid, MessageAttributes};
use warren_core::metadata::Outcome;
use warren_core::model::{Properties, peek_properties};
use warren_core::queue::client::{Accepted, ChannelId, QueueNotice};
use warren_proto::record::{Delivery, Events, Outcome as Settlement, Publish};
use warren_runtime::budget::HeldMemory;
use warren_runtime::directory::SessionEvent;
use warren_runtime::session::back_pressure::BackPressure;
use warren_runtime::session::content::Content;
use warren_runtime::session::counts::CountedConnection;
use warren_runtime::session::events::LINGER_MS;
use warren_runtime::session::leaders::Leaders;
use warren_runtime::session::limits::{ADMISSION_POLL_MS, CHANNEL_BYTES, LARGE_MESSAGE_BYTES};
use warren_runtime::session::publish::Message;
use warren_runtime::session::replies::{no_reply_consumer, wants_reply};
use warren_runtime::session::{
    Answer, BatchSender, Confirm, GetResult, Ledger, Operation, OutputBacklog, Progress, PublishOutcome, Reason,
    Refusal, Session, Tags,
};
use warren_runtime::statistics::{ChannelGauges, SessionReport, Traffic};

use super::{Received, check_encoded_len, unavailable};

/// The id of the single channel that an HTTP API session uses.
const CHANNEL: ChannelId = ChannelId { number: 1, opening: 1 };
/// After publishing this many bytes, the handler waits for a flush, because the memory limits count only flushed bytes.
const UNFLUSHED_BYTES_MAX: usize = 256 << 10;

pub(super) struct State {
    pub(super) session: Session,
    ledger: Ledger,
    phase: Phase,
    /// Why the broker has ended the session.
    failure: Option<Refusal>,
    /// Counts the session for connection and channel limits until it ends.
    counted: Option<CountedConnection>,
    /// The session operation, such as a get, that waits for an answer from a queue or from the metadata group.
    operation: Option<Operation>,
    reply: Option<Result<Reply, Refusal>>,
    /// Confirms that the handler has not taken: at most one for each publish that it still waits for.
    confirms: VecDeque<Confirm>,
    /// Deliveries that the handler has not taken. They are not in the ledger yet.
    deliveries: VecDeque<Delivery>,
    /// The body size of the next message to publish, while it waits for the node's memory limits to admit it.
    announced: Option<usize>,
    unflushed_bytes: usize,
    back_pressure: BackPressure,
    /// The memory held by deliveries that the HTTP handler has not taken yet.
    unread: HeldMemory,
    /// The size of the commands that queues have not applied.
    buffers: HeldMemory,
    /// The memory that this HTTP client holds for its channel, its consumer, unsettled deliveries and cached routes.
    declared: HeldMemory,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Open,
    /// The session is ending, and waits until the queues have applied its commands.
    Draining {
        until_ms: u64,
    },
    Over,
}

/// The result of a successful request.
pub(super) enum Reply {
    Answer(Answer),
    Message(Box<Received>),
}

/// Methods for the HTTP handler.
impl State {
    pub(super) fn new(mut session: Session, counted: CountedConnection) -> Self {
        let mut ledger = Ledger::new(CHANNEL);
        ledger.enable_confirms();
        session.tally.channels_opened += 1;
        Self {
            ledger,
            phase: Phase::Open,
            failure: None,
            counted: Some(counted),
            operation: None,
            reply: None,
            confirms: VecDeque::new(),
            deliveries: VecDeque::new(),
            announced: None,
            unflushed_bytes: 0,
            back_pressure: BackPressure::new(session.limits.in_flight.clone()),
            unread: HeldMemory::new(session.limits.unread.clone()),
            buffers: HeldMemory::new(session.limits.buffers.clone()),
            declared: HeldMemory::new(session.limits.declared.clone()),
            session,
        }
    }

    pub(super) fn check_failure(&self) -> Result<(), Refusal> {
        self.failure.clone().map_or(Ok(()), Err)
    }

    /// Starts a request. [`State::take_reply`] returns its result.
    pub(super) fn start(
        &mut self,
        request: impl FnOnce(&mut Session, ChannelId) -> Result<Progress, Refusal>,
    ) -> Result<(), Refusal> {
        let progress = request(&mut self.session, CHANNEL)?;
        self.proceed(progress);
        Ok(())
    }

    pub(super) fn take_reply(&mut self) -> Option<Result<Reply, Refusal>> {
        self.reply.take()
    }

    /// Records the size of the next message to publish. A large message may then have to wait for memory: see
    /// [`State::has_room`].
    pub(super) fn announce(&mut self, size: usize) {
        self.announced = Some(size);
        if size as u64 > LARGE_MESSAGE_BYTES {
            self.back_pressure.on_large_message(size, self.session.now_ms);
            self.count_memory();
        }
    }

    /// Whether flow control and the memory limits allow publishing the message given to [`State::announce`].
    pub(super) fn has_room(&self) -> bool {
        self.session.has_room()
            && self.unflushed_bytes < UNFLUSHED_BYTES_MAX
            && self.buffers.exceeded_limit().is_none()
            && !self.back_pressure.is_paused()
    }

    /// Publishes the message whose size was given to [`State::announce`]. Returns whether it was routed.
    pub(super) fn publish(
        &mut self,
        exchange: &str,
        routing_key: &str,
        properties: &Bytes,
        body: &Bytes,
    ) -> Result<bool, Refusal> {
        self.announced = None;
        check_encoded_len("properties", properties.len(), &self.session.limits)?;
        let summary = peek_properties(properties).map_err(Invalid::from)?;
        if wants_reply(&summary) {
            return Err(no_reply_consumer());
        }
        let attributes = MessageAttributes::read(properties, &summary)?;
        let message = Message {
            exchange,
            routing_key,
            properties,
            attributes: &attributes,
            body: std::slice::from_ref(body),
        };
        let targets = self.session.route(&message, &summary)?;
        self.unflushed_bytes += properties.len() + body.len();
        let sent = self.ledger.publish(&mut self.session, &message, &targets, true, None);
        Ok(sent.is_routed)
    }

    /// Writes the message whose size was given to [`State::announce`] straight into a queue.
    pub(super) fn put(&mut self, queue: &str, message: Publish<'_>) -> Result<(), Refusal> {
        self.announced = None;
        self.unflushed_bytes += message.payload_len();
        self.ledger.put(&mut self.session, queue, message)
    }

    pub(super) fn take_confirm(&mut self) -> Option<Confirm> {
        self.confirms.pop_front()
    }

    pub(super) fn take_delivery(&mut self) -> Option<Result<Received, Refusal>> {
        while let Some(delivery) = self.deliveries.pop_front() {
            self.unread.set(self.unread.bytes() - delivery.payload.len());
            let mut taken = None;
            let receipt = self.ledger.deliver(&mut self.session, &delivery, |_, tag, content| {
                taken = Some(received(tag, &delivery, content, 0));
            });
            if let Some(receipt) = receipt {
                self.session.delivered(receipt);
                return taken;
            }
        }
        None
    }

    pub(super) fn settle(&mut self, tags: Tags, outcome: Settlement) -> Result<(), Refusal> {
        self.ledger.settle(&mut self.session, tags, outcome, |_| {})
    }

    /// Ends the consumers, and requeues their messages with unchanged delivery counts.
    pub(super) fn requeue_all(&mut self) {
        let consumers: Vec<u32> = self.session.consumers.iter().map(|(id, _)| *id).collect();
        self.ledger.close(&mut self.session, consumers, Settlement::Release);
        self.drop_deliveries();
    }

    pub(super) fn is_drained(&self) -> bool {
        self.session.is_drained()
    }

    /// Starts closing the session. The queues requeue its unsettled messages when they learn that it has ended.
    pub(super) fn end(&mut self) {
        if self.phase != Phase::Open {
            return;
        }
        let now_ms = self.session.now_ms;
        self.phase = Phase::Draining {
            until_ms: now_ms + LINGER_MS,
        };
        self.counted = None;
        self.operation = None;
        self.announced = None;
        self.drop_deliveries();
        let ledger = std::mem::replace(&mut self.ledger, Ledger::new(CHANNEL));
        self.session.tally.end_channel(ledger.tally());
        self.session.consumers.clear();
        self.session.unsettled_bytes = 0;
    }

    pub(super) fn is_over(&self) -> bool {
        self.phase == Phase::Over
    }
}

/// Methods for the background task that passes events to the session and flushes it.
impl State {
    pub(super) fn on_event(&mut self, event: SessionEvent, leaders: &mut Leaders) {
        let mut notices = Vec::new();
        match event {
            SessionEvent::Events(events) => self.on_events(&events),
            SessionEvent::Leader { group, leader } => {
                leaders.moved(group, leader);
                self.session.on_leader(group);
            }
            SessionEvent::QueueGone { group } => {
                leaders.forget(group);
                self.session.queues.remove(group, &mut notices);
                if !self.session.remove_consumers_of(group).is_empty() {
                    self.fail(Refusal::new(Reason::NotFound, "the queue was deleted"));
                }
            }
            SessionEvent::QueueCrashed { group } => {
                let must_end = self.session.queues.crashed(group, &mut notices);
                if must_end {
                    self.fail(unavailable(self.session.crashed_text(group)));
                }
            }
            SessionEvent::Deleted(deleted) => {
                if let Some(text) = self.session.deleted_text(&deleted) {
                    self.fail(unavailable(text));
                }
            }
            SessionEvent::Close { reason } => self.fail(unavailable(reason)),
            // The HTTP API neither consumes direct replies nor checks whether a reply-to name is still in use.
            SessionEvent::Reply(_) | SessionEvent::ReplyQueueStatus { .. } => {}
        }
        self.dispatch(&mut notices);
    }

    /// The outcome of a metadata change. `None`: the metadata group did not answer in time.
    pub(super) fn on_outcome(&mut self, outcome: Option<Outcome>) {
        self.session.submitted = self.session.submitted.saturating_sub(1);
        self.resume(|session, operation| session.on_outcome(CHANNEL, operation, outcome));
    }

    pub(super) fn on_caught_up(&mut self) {
        self.resume(|session, operation| Ok(session.on_caught_up(CHANNEL, operation)));
    }

    pub(super) fn on_tick(&mut self) {
        let mut notices = Vec::new();
        self.session.on_tick(&mut notices);
        self.dispatch(&mut notices);
    }

    /// Collects confirms and sends batches to the queues. The caller then performs the session's effects.
    pub(super) fn flush(&mut self, sender: &mut impl BatchSender) {
        if self.ledger.has_confirms() {
            let mut confirms = Vec::new();
            self.ledger.take_confirms(&mut self.session, &mut confirms);
            self.confirms.extend(confirms);
        }
        let unwritten = self.unwritten();
        self.session.flush(unwritten, sender);
        self.unflushed_bytes = 0;
        self.count_memory();
        if let Phase::Draining { until_ms } = self.phase
            && (self.session.is_drained() || self.session.now_ms >= until_ms)
        {
            self.session.leave_queues();
            self.phase = Phase::Over;
        }
    }

    /// The counters since the last report, if a report is due.
    pub(super) fn take_report(&mut self) -> Option<SessionReport> {
        let session = &mut self.session;
        if !session.tally.pace.is_due(session.now_ms) && self.phase != Phase::Over {
            return None;
        }
        let who = (&session.user, &session.vhost);
        let report = session
            .tally
            .take_report(who, Traffic::default(), 0, |quota| match self.phase {
                Phase::Open => vec![self.ledger.report(quota, ChannelGauges::default())],
                Phase::Draining { .. } | Phase::Over => Vec::new(),
            });
        Some(report)
    }

    /// When [`State::on_tick`] has to be called next.
    pub(super) fn next_tick_ms(&self) -> Option<u64> {
        let own = match self.phase {
            // Poll while a publish waits for memory: no event reports freed memory or the end of an alarm.
            Phase::Open => self.announced.map(|_| self.session.now_ms + ADMISSION_POLL_MS),
            Phase::Draining { until_ms } => Some(until_ms),
            Phase::Over => None,
        };
        let report = self.session.tally.pace.next_check_ms();
        [own, report, self.session.next_tick_ms()].into_iter().flatten().min()
    }

    fn on_events(&mut self, events: &Events) {
        let mut notices = Vec::new();
        if !self.session.begin_events(events, &mut notices) {
            return;
        }
        self.dispatch(&mut notices);
        for delivery in &events.deliveries {
            let unwritten = self.unwritten();
            match self.session.accept(events, delivery, unwritten) {
                Accepted::Deliver if self.session.consumers.get(&delivery.consumer).is_some() => {
                    self.unread.set(unwritten.bytes + delivery.payload.len());
                    self.deliveries.push_back(delivery.clone());
                }
                Accepted::Got(_, ready) => self.got(events.group, delivery, ready),
                // Nothing to do: the queue itself requeues the messages of a consumer that has ended.
                Accepted::Deliver | Accepted::Drop | Accepted::Return => {}
            }
        }
        self.session.finish_events(events, &mut notices);
        self.dispatch(&mut notices);
    }

    fn got(&mut self, group: u64, delivery: &Delivery, ready: u64) {
        let Some(operation) = self.operation.take() else {
            return self.session.give_back(group, delivery);
        };
        match self.ledger.got(&mut self.session, operation, group, delivery) {
            GetResult::Message(tag, content) => {
                let message = received(tag, delivery, &content, ready);
                self.reply = Some(message.map(|message| Reply::Message(Box::new(message))));
            }
            GetResult::Other(progress) => self.proceed(progress),
        }
    }

    fn dispatch(&mut self, notices: &mut Vec<QueueNotice>) {
        for notice in notices.drain(..) {
            match notice {
                QueueNotice::Confirmed(_, range) => self.ledger.on_publish_outcome(range, PublishOutcome::Stored),
                QueueNotice::Refused(_, range) => self.ledger.on_publish_outcome(range, PublishOutcome::Refused),
                QueueNotice::Lost(_, range) => self.ledger.on_publish_outcome(range, PublishOutcome::Lost),
                QueueNotice::Answer(..)
                | QueueNotice::Ended(..)
                | QueueNotice::Crashed(..)
                | QueueNotice::TimedOut(..) => {
                    self.resume(|session, operation| session.on_notice(CHANNEL, operation, &notice));
                }
                QueueNotice::ConsumerTimedOut(id) => {
                    if let Some(consumer) = self.session.consumers.remove(&id) {
                        self.fail(warren_runtime::session::events::consumer_timed_out(&consumer));
                    }
                }
                QueueNotice::Forgotten => self.fail(warren_runtime::session::events::forgotten()),
                // Only consumers with a prefetch limit get these notices.
                QueueNotice::MoreWaits(_) | QueueNotice::ReaderLost(_) => {}
            }
        }
    }

    /// Continues the request in flight, if there is one.
    fn resume(&mut self, step: impl FnOnce(&mut Session, Operation) -> Result<Progress, Refusal>) {
        let Some(operation) = self.operation.take() else { return };
        match step(&mut self.session, operation) {
            Ok(progress) => self.proceed(progress),
            Err(refusal) => self.reply = Some(Err(refusal)),
        }
    }

    fn proceed(&mut self, progress: Progress) {
        match progress {
            Progress::Pending(operation) => self.operation = Some(operation),
            Progress::Done(answer) => {
                if let Answer::Empty(group, kind) = answer {
                    self.ledger.got_nothing(&mut self.session, group, kind);
                }
                self.reply = Some(Ok(Reply::Answer(answer)));
            }
        }
    }

    fn fail(&mut self, refusal: Refusal) {
        if self.phase == Phase::Open {
            self.failure = Some(refusal);
            self.end();
        }
    }

    fn drop_deliveries(&mut self) {
        self.deliveries.clear();
        self.unread.set(0);
    }

    fn unwritten(&self) -> OutputBacklog {
        OutputBacklog::new(self.unread.bytes(), &self.unread, &self.session.limits)
    }

    fn count_memory(&mut self) {
        let session = &mut self.session;
        let unapplied = session.queues.unapplied_bytes();
        self.back_pressure
            .update(unapplied, self.announced.unwrap_or(0), session.now_ms);
        self.buffers.set(unapplied);
        let opened = CHANNEL_BYTES + session.consumers.bytes() + session.unsettled_bytes + session.queues.own_bytes();
        let share = self.declared.share().unwrap_or(usize::MAX);
        self.declared
            .set(opened + session.trim_route_cache(share.saturating_sub(opened)));
    }
}

fn received(
    delivery_tag: u64,
    delivery: &Delivery,
    content: &Content<'_>,
    message_count: u64,
) -> Result<Received, Refusal> {
    let properties = Properties::decode(&Bytes::copy_from_slice(content.properties()));
    Ok(Received {
        delivery_tag,
        redelivered: delivery.redelivered,
        exchange: String::from_utf8_lossy(content.exchange).into_owned(),
        routing_key: String::from_utf8_lossy(content.routing_key).into_owned(),
        message_count,
        properties: properties.map_err(|error| unavailable(error.to_string()))?,
        body: content.body.clone(),
        stored: delivery.payload.clone(),
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rand::SeedableRng as _;
    use rand::rngs::StdRng;
    use warren_core::metadata::View;
    use warren_core::queue::client::RequestKind;
    use warren_proto::queue::Resync;
    use warren_proto::record::{Command, SessionId};
    use warren_runtime::budget::NodeMemory;
    use warren_runtime::directory::NotSent;
    use warren_runtime::session::counts::ConnectionCounts;
    use warren_runtime::session::{Effect, Limits};

    use super::*;

    const GROUP: u64 = 7;

    struct Discard;

    impl BatchSender for Discard {
        fn send(&mut self, _: u64, _: Bytes) -> Result<(), NotSent> {
            Ok(())
        }

        fn resync(&mut self, _: u64, _: Resync) {}
    }

    fn open(limits: &Limits) -> State {
        let id = SessionId {
            node: 1,
            incarnation: 1,
            id: 1,
        };
        let session = Session::new(Arc::new(limits.clone()), id, View::new(), StdRng::seed_from_u64(0), 1);
        let counts = Arc::new(ConnectionCounts::default());
        State::new(session, counts.add("v".into(), "u".into()))
    }

    #[test]
    fn queues_are_told_of_the_end_once_they_have_applied_everything_or_time_is_up() {
        for is_applied in [true, false] {
            let mut state = open(&Limits::default());
            state.session.ask(GROUP, CHANNEL, RequestKind::Purge, &Command::Purge);
            state.end();
            state.flush(&mut Discard);
            assert!(!state.is_over() && state.session.effects.is_empty());
            if is_applied {
                state.on_events(&Events {
                    group: GROUP,
                    applied: 1,
                    ..Events::default()
                });
            } else {
                state.session.begin_turn(1 + LINGER_MS);
            }
            state.flush(&mut Discard);
            assert!(state.is_over());
            assert!(matches!(&state.session.effects[..], [Effect::EndSession(groups)] if *groups == [GROUP]));
            let report = state.take_report().expect("the last report is always due");
            assert_eq!((report.channels_opened, report.channels_closed), (1, 1));
        }
    }

    #[test]
    fn a_large_message_waits_until_the_node_has_room() {
        let limits = Limits {
            in_flight: NodeMemory::new(16 << 20),
            ..Limits::default()
        };
        let (mut first, mut second) = (open(&limits), open(&limits));
        first.announce(9 << 20);
        second.announce(9 << 20);
        assert!(first.has_room() && !second.has_room());
        drop(first);
        let due_ms = second.next_tick_ms().expect("it checks again");
        second.session.begin_turn(due_ms);
        second.flush(&mut Discard);
        assert!(second.has_room());
    }
}
