//! The internal client as a protocol without bytes: keeps the session's events until the owner takes them.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::session::consume::Consume;
use crate::session::describe::Details;
use crate::session::limits::{ADMISSION_POLL_MS, LARGE_MESSAGE_BYTES};
use crate::session::publish::Message;
use crate::session::replies::{no_reply_consumer, wants_reply};
use crate::session::{
    Answer, Buffered, Confirm, Event, Ledger, NackCause, Name, Progress, Protocol, PublishOutcome, Reason, Refusal,
    Session, Tags,
};
use bytes::Bytes;
use warren_core::amqp10::message::Incoming;
use warren_core::message::{Invalid, MessageAttributes};
use warren_core::metadata::Queue;
use warren_core::model::{Table, peek_properties};
use warren_core::name::UserName;
use warren_core::queue::client::ChannelId;
use warren_proto::queue::BridgeOwner;
use warren_proto::record::{self, Delivery, Outcome as Settlement, Publish};

use super::{Outgoing, Queues, Received, unavailable};

/// After publishing this many bytes, the owner waits for a flush, because the memory limits count only flushed bytes.
const UNFLUSHED_BYTES_MAX: usize = 256 << 10;

/// A [`Client`](super::Client) without its IO.
pub struct State {
    pub(super) session: Session,
    /// The session's only channel, while it is open.
    ledger: Option<Ledger>,
    /// Why the broker has ended the session.
    failure: Option<Refusal>,
    /// The owner has ended the session.
    is_closed: bool,
    reply: Option<Result<Reply, Refusal>>,
    /// Confirms that the owner has not taken: at most one for each publish that it still waits for.
    confirms: VecDeque<Confirm>,
    /// The number of publishes so far, if they are forwarded ones.
    forwarded: u64,
    /// See [`State::take_miss`].
    misses: VecDeque<(u64, NackCause)>,
    /// The consumer's id, if there is one.
    consumer: Option<u32>,
    /// Deliveries that the owner has not taken, and their size. They are not in the ledger yet.
    deliveries: VecDeque<Delivery>,
    untaken_bytes: usize,
    /// Untaken deliveries that are in the ledger, because their consumer is cancelled. They precede `deliveries`.
    recorded: VecDeque<Received>,
    is_cancelling: bool,
    /// The next message to publish waits for the node's memory limits to admit it.
    is_announced: bool,
    unflushed_bytes: usize,
}

/// The result of a successful request.
pub enum Reply {
    Answer(Answer),
    Message(Box<Received>),
}

impl Protocol for State {
    /// RabbitMQ counts the HTTP API's messages as AMQP 0-9-1's.
    fn name(&self) -> &'static Name {
        &Name { label: "amqp091", title: "Direct 0-9-1", version: "{'Direct',{0,9,1}}" }
    }

    fn session(&self) -> &Session {
        &self.session
    }

    fn session_mut(&mut self) -> &mut Session {
        &mut self.session
    }

    fn on_input(&mut self, _: &mut bytes::BytesMut) {}

    fn on_event(&mut self, event: Event) {
        match (event, &mut self.ledger) {
            (Event::Opened(result), _) => match result.and_then(|()| self.session.open_channel(1)) {
                Ok((mut ledger, progress)) => {
                    ledger.enable_confirms();
                    let answer = self.session.wait_for(ledger.channel(), progress);
                    self.ledger = Some(ledger);
                    self.reply = answer.map(|answer| Ok(Reply::Answer(answer)));
                }
                Err(refusal) => self.fail(refusal),
            },
            (Event::Answered(_, result), _) => self.on_answer(result),
            (Event::Published(_, range, PublishOutcome::Refused(cause)), Some(ledger)) if self.forwarded > 0 => {
                self.misses.extend(range.numbers().map(|number| (number, cause)));
                ledger.on_publish_outcome(range, PublishOutcome::Stored);
            }
            (Event::Published(_, range, outcome), Some(ledger)) => ledger.on_publish_outcome(range, outcome),
            (Event::Deliver(_, delivery), _) => {
                self.set_untaken(self.untaken_bytes + delivery.payload.len());
                self.deliveries.push_back(delivery);
                self.record_if_cancelling();
            }
            (Event::Got(_, got), Some(ledger)) => {
                if let Some((delivery_tag, _)) = ledger.got(&mut self.session, &got) {
                    self.reply = Some(Ok(Reply::Message(Box::new(Received {
                        delivery_tag,
                        message_count: got.ready,
                        delivery: got.delivery,
                        kind: got.kind,
                    }))));
                }
            }
            (Event::ConsumerEnded(_, _, timeout), _) => {
                self.fail(timeout.unwrap_or_else(|| Refusal::new(Reason::NotFound, "the queue was deleted")));
            }
            (Event::Close(refusal), _) => self.fail(refusal),
            (Event::Ended, ledger) => {
                if let Some(ledger) = ledger.take() {
                    self.session.drop_channel(ledger);
                }
                self.is_announced = false;
                self.drop_deliveries();
                self.fail(unavailable("the cluster does not answer in time"));
            }
            // It has no login, no socket, no channel-wide prefetch limit and no direct replies.
            _ => {}
        }
    }

    fn finish_work(&mut self) {
        if let Some(ledger) = self.ledger.as_mut().filter(|ledger| ledger.has_confirms()) {
            let mut confirms = Vec::new();
            ledger.take_confirms(&mut self.session, &mut confirms);
            self.confirms.extend(confirms);
        }
        self.unflushed_bytes = 0;
    }

    fn has_work(&self) -> bool {
        false
    }

    /// No event reports freed memory or the end of an alarm.
    fn poll_ms(&self) -> Option<u64> {
        self.is_announced.then_some(ADMISSION_POLL_MS)
    }

    /// An announced message has begun. The owner counts its bytes.
    fn buffered(&self) -> Buffered {
        Buffered { unfinished: self.is_announced.into(), ..Buffered::default() }
    }

    fn details(&self) -> Details {
        Details::default()
    }

    fn report(&mut self) {
        if let Some(ledger) = &mut self.ledger {
            ledger.report(&mut self.session, ledger.gauges(0));
        }
    }
}

impl State {
    pub fn new(mut session: Session, user: Option<UserName>) -> Self {
        session.act_for(user);
        Self {
            session,
            ledger: None,
            failure: None,
            is_closed: false,
            reply: None,
            confirms: VecDeque::new(),
            forwarded: 0,
            misses: VecDeque::new(),
            consumer: None,
            deliveries: VecDeque::new(),
            untaken_bytes: 0,
            recorded: VecDeque::new(),
            is_cancelling: false,
            is_announced: false,
            unflushed_bytes: 0,
        }
    }

    pub fn check_failure(&self) -> Result<(), Refusal> {
        self.failure.clone().map_or(Ok(()), Err)
    }

    fn channel(&mut self) -> Result<(&mut Ledger, &mut Session), Refusal> {
        let ledger = self.ledger.as_mut().ok_or_else(|| unavailable("the session has ended"))?;
        Ok((ledger, &mut self.session))
    }

    /// Starts a request. [`State::take_reply`] returns its result.
    pub fn start(
        &mut self,
        request: impl FnOnce(&mut Session, ChannelId) -> Result<Progress, Refusal>,
    ) -> Result<(), Refusal> {
        let (ledger, session) = self.channel()?;
        let progress = request(session, ledger.channel())?;
        if let Some(answer) = session.wait_for(ledger.channel(), progress) {
            self.on_answer(Ok(answer));
        }
        Ok(())
    }

    fn on_answer(&mut self, result: Result<Answer, Refusal>) {
        if let (Ok(Answer::Empty(group, kind)), Some(ledger)) = (&result, &mut self.ledger) {
            ledger.got_nothing(&mut self.session, *group, *kind);
        }
        self.reply = Some(result.map(Reply::Answer));
    }

    pub fn take_reply(&mut self) -> Option<Result<Reply, Refusal>> {
        self.reply.take()
    }

    /// Records the size of the next message to publish, and returns true, unless that was done. A large one waits for a
    /// turn, which decides whether it has room.
    pub(super) fn announce(&mut self, size: usize) -> bool {
        if std::mem::replace(&mut self.is_announced, true) {
            return false;
        }
        self.session.announce(size as u64);
        if size as u64 > LARGE_MESSAGE_BYTES {
            self.unflushed_bytes = UNFLUSHED_BYTES_MAX;
        }
        true
    }

    /// Whether flow control and the memory limits allow publishing the message given to [`State::announce`].
    pub(super) fn has_room(&self) -> bool {
        self.session.wants_input() && self.unflushed_bytes < UNFLUSHED_BYTES_MAX
    }

    /// Publishes the message whose size was given to [`State::announce`]. Returns whether it was routed.
    pub fn publish(&mut self, outgoing: &Outgoing) -> Result<bool, Refusal> {
        self.is_announced = false;
        self.session.check_body_size(outgoing.body.len() as u64)?;
        let (format, properties, body, mut attributes, mut summary) = match &outgoing.properties {
            Some(properties) => {
                let summary = peek_properties(properties).map_err(Invalid::from)?;
                if wants_reply(&summary) {
                    return Err(no_reply_consumer());
                }
                let (attributes, body) = (MessageAttributes::read(properties, &summary)?, outgoing.body.clone());
                (record::Format::Amqp091, properties.clone(), body, attributes, summary)
            }
            None => {
                let read = Incoming::read(&outgoing.body);
                let read = read.map_err(|error| Refusal::new(Reason::PreconditionFailed, error.to_string()))?;
                (record::Format::Amqp10, read.properties, read.body, read.attributes, read.summary)
            }
        };
        let mut address = (outgoing.exchange.as_str(), outgoing.routing_key.as_str());
        if let Some(forwarded) = &outgoing.forwarded {
            (attributes.origin, attributes.is_repeat) = (forwarded.origin, forwarded.is_repeat);
            attributes.note.clone_from(&forwarded.note);
            summary.user_id = None;
            if let Some(queue) = &forwarded.queue {
                (address, attributes.copies) = (("", queue.as_str()), None);
            }
        }
        self.unflushed_bytes += properties.len() + body.len();
        let mut message = Message {
            format,
            exchange: address.0,
            routing_key: address.1,
            properties: &properties,
            attributes: &attributes,
            body: &[body],
        };
        let mut targets = self.session.route(&message, &summary)?;
        if let Some(forwarded) = &outgoing.forwarded {
            self.forwarded += 1;
            match &forwarded.queues {
                Queues::All => {}
                Queues::Except(full) => {
                    let (missed, others): (Vec<u64>, _) = targets.groups.iter().partition(|group| full.contains(group));
                    self.misses.extend(missed.into_iter().map(|group| (self.forwarded, NackCause::Full(group))));
                    targets.groups = others.into();
                }
                Queues::Only(group) => {
                    (targets.groups, targets.requesters) = ([*group].into(), Vec::new());
                    self.session.drop_deleted(&mut targets);
                }
            }
        }
        (message.exchange, message.routing_key) = (&outgoing.exchange, &outgoing.routing_key);
        let (ledger, session) = self.channel()?;
        Ok(ledger.publish(session, &message, &targets, true, None).is_routed)
    }

    /// Writes the message whose size was given to [`State::announce`] straight into a queue.
    pub(super) fn put(&mut self, queue: &str, message: Publish<'_>) -> Result<(), Refusal> {
        self.is_announced = false;
        self.unflushed_bytes += message.payload_len();
        let (ledger, session) = self.channel()?;
        ledger.put(session, queue, message)
    }

    /// The sequence number of a forwarded message that one of its queues has not taken. Such a message is still confirmed
    /// once all its queues have answered, so misses must be taken before confirms.
    pub fn take_miss(&mut self) -> Option<(u64, NackCause)> {
        self.misses.pop_front()
    }

    pub fn take_confirm(&mut self) -> Option<Confirm> {
        self.confirms.pop_front()
    }

    /// Starts the consumer, and returns its queue.
    pub fn consume(
        &mut self,
        queue: &str,
        tag: &str,
        options: (u16, Table),
        is_mover: bool,
        owner: Option<BridgeOwner>,
    ) -> Result<Arc<Queue>, Refusal> {
        let consume = Consume {
            has_link_credit: false,
            no_ack: false,
            exclusive: false,
            prefetch: options.0,
            is_mover,
            arguments: options.1,
            expressions: Bytes::new(),
        };
        let channel = self.channel()?.0.channel();
        let mut consumer = self.session.check_consumer(channel, queue, consume)?;
        consumer.owner = owner;
        (self.consumer, self.is_cancelling) = (Some(consumer.id), false);
        let queue = Arc::clone(&consumer.queue);
        self.start(|session, channel| Ok(session.attach(channel, tag, consumer, None))).map(|()| queue)
    }

    /// Ends the consumer. The deliveries that have arrived can still be taken and settled.
    pub fn cancel(&mut self) -> Result<(), Refusal> {
        self.is_cancelling = true;
        self.record_if_cancelling();
        let consumer = self.consumer.unwrap_or_default();
        self.start(|session, _| Ok(session.cancel(consumer).unwrap_or(Progress::Done(Answer::Changed))))
    }

    /// The ledger only takes the deliveries of a consumer that exists.
    fn record_if_cancelling(&mut self) {
        while self.is_cancelling
            && let Some(received) = self.record_next()
        {
            self.recorded.push_back(received);
        }
    }

    pub fn take_delivery(&mut self) -> Option<Received> {
        self.recorded.pop_front().or_else(|| self.record_next())
    }

    fn record_next(&mut self) -> Option<Received> {
        loop {
            let (delivery, mut recorded) = (self.deliveries.pop_front()?, None);
            self.set_untaken(self.untaken_bytes - delivery.payload.len());
            let ledger = self.ledger.as_mut()?;
            ledger.deliver(&mut self.session, &delivery, |_, consumer, tag, _| recorded = Some((tag, consumer.kind)));
            if let Some((delivery_tag, kind)) = recorded {
                return Some(Received { delivery_tag, message_count: 0, delivery, kind });
            }
        }
    }

    pub fn settle(&mut self, tags: Tags, outcome: Settlement) -> Result<(), Refusal> {
        let (ledger, session) = self.channel()?;
        ledger.settle(session, tags, outcome, |_| {})
    }

    /// Ends the consumer, and requeues its messages with unchanged delivery counts.
    pub fn requeue_all(&mut self) -> Result<(), Refusal> {
        self.drop_deliveries();
        let consumer = self.consumer.take();
        let (ledger, session) = self.channel()?;
        ledger.close(session, consumer, Settlement::Release);
        Ok(())
    }

    /// Starts closing the session. The queues requeue its unsettled messages when they learn that it has ended.
    pub fn close(&mut self) {
        self.is_closed = true;
        self.session.hang_up();
    }

    fn fail(&mut self, refusal: Refusal) {
        if !self.is_closed {
            self.failure = Some(refusal);
            self.close();
        }
    }

    fn set_untaken(&mut self, bytes: usize) {
        self.untaken_bytes = bytes;
        self.session.set_untaken(bytes);
    }

    fn drop_deliveries(&mut self) {
        self.deliveries.clear();
        self.recorded.clear();
        self.set_untaken(0);
    }
}

#[cfg(test)]
mod tests {
    use crate::budget::NodeMemory;
    use crate::directory::{NotSent, SessionEvent};
    use crate::session::life::LINGER_MS;
    use crate::session::{BatchSender, Drive as _, Effect, Endpoints, Limits, Neighbours};
    use rand::SeedableRng as _;
    use rand::rngs::StdRng;
    use warren_core::metadata::{AddUser, Bootstrap, Change, MetadataMachine, Request, View};
    use warren_core::queue::client::RequestKind;
    use warren_proto::machine::{Machine as _, Meta};
    use warren_proto::queue::Resync;
    use warren_proto::record::{Command, Events, SessionId};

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
        let user = AddUser { name: "u".into(), password: None, tags: Vec::new() };
        let bootstrap = Change::Bootstrap(Bootstrap {
            cluster_id: "c".into(),
            token_key: "key".into(),
            defaults: Default::default(),
            vhost: "v".into(),
            permissions: None,
            user,
        });
        let request = Request { node: 1, incarnation: 1, id: 1 };
        let meta = Meta { index: 1, term: 1, time_ms: 1, version: 1 };
        let (mut metadata, view) = (MetadataMachine::new(), View::new());
        metadata.apply(&meta, &bootstrap.encode(request), &mut Vec::new());
        view.publish(metadata.catalog().clone());
        let id = SessionId { node: 1, incarnation: 1, id: 1 };
        let address = ([127, 0, 0, 1], 0).into();
        let endpoints = Endpoints { peer: address, local: address, connected_at_ms: 0 };
        let (limits, rng) = (Arc::new(limits.clone()), StdRng::seed_from_u64(0));
        let mut state =
            State::new(Session::new(limits, &Neighbours::default(), id, endpoints, view, rng, 1), Some("u".into()));
        state.act(|session| session.open("v"));
        assert!(matches!(state.take_reply(), Some(Ok(_))));
        state
    }

    #[test]
    fn queues_are_told_of_the_end_once_they_have_applied_everything_or_time_is_up() {
        for is_applied in [true, false] {
            let mut state = open(&Limits::default());
            let channel = state.ledger.as_ref().expect("it is open").channel();
            state.session.ask(GROUP, channel, RequestKind::Purge, &Command::Purge);
            state.close();
            state.end_turn(&mut Discard);
            assert!(!state.session.is_over() && state.session.take_effects().is_empty());
            if is_applied {
                let events = Events { group: GROUP, applied: 1, ..Events::default() };
                state.act(|session| session.on_event(SessionEvent::Events(events)));
            } else {
                state.begin(1 + LINGER_MS);
            }
            state.end_turn(&mut Discard);
            assert!(state.session.is_over());
            assert!(matches!(&state.session.take_effects()[..], [Effect::EndSession(groups)] if *groups == [GROUP]));
            let report = state.take_report().expect("the last report is always due");
            assert_eq!((report.churn.channel_created, report.churn.channel_closed), (1, 1));
        }
    }

    #[test]
    fn a_large_message_waits_until_the_node_has_room() {
        let limits = Limits { in_flight: NodeMemory::new(16 << 20), ..Limits::default() };
        let (mut first, mut second) = (open(&limits), open(&limits));
        for state in [&mut first, &mut second] {
            state.announce(9 << 20);
            assert!(!state.has_room());
            state.end_turn(&mut Discard);
        }
        assert!(first.has_room() && !second.has_room());
        drop(first);
        second.begin(second.next_tick_ms().expect("it checks again"));
        second.end_turn(&mut Discard);
        assert!(second.has_room());
    }
}
