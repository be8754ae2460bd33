//! The internal client as a protocol without bytes: keeps the session's events until the owner
//! takes them.
//!
//! The *owner* is the code that holds the internal client, such as a shovel. A *ledger* is a
//! channel's record of its unconfirmed publishes and unsettled deliveries. To *announce* a message
//! is to give its size before it is published, so that memory can be reserved. A *flush* sends the
//! waiting batches to the queues. A *miss* is a queue's refusal of a message that a shovel or
//! federation link (a *bridge*) has forwarded.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use warren_directory::statistics::ClientGauges;
use warren_machines::auth::Principal;
use warren_machines::client::ChannelId;
use warren_machines::metadata::{Kind, Queue};
use warren_model::amqp10::message::Incoming;
use warren_model::message::Invalid;
use warren_model::message::format::Head;
use warren_model::types::{Table, peek_properties};
use warren_proto::queue::LeaseHolder;
use warren_proto::record::{Delivery, Outcome as Settlement, Publish};

use super::{Forwarded, Outgoing, Queues, Received, unavailable};
use crate::session::consume::Consume;
use crate::session::deferred::OwnedPublish;
use crate::session::describe::Details;
use crate::session::limits::{ADMISSION_POLL_MS, LARGE_MESSAGE_BYTES};
use crate::session::publish::{Message, Targets};
use crate::session::replies::{no_reply_consumer, wants_reply};
use crate::session::{
    Answer, Buffered, Confirm, End, Event, NackCause, Name, Parcel, Protocol, Reason, Refusal,
    Request, Session, Tags, decided,
};

/// After publishing this many bytes, an internal client waits until its batches were sent to the
/// queues, because the memory limits count only sent bytes.
const UNFLUSHED_BYTES_MAX: usize = 256 << 10;

/// The state of an internal [`Client`](super::Client), without its IO: the session, and the results
/// that the caller has not taken yet.
pub struct State {
    pub(super) session: Session,
    /// The session's only channel, while it is open.
    channel: Option<ChannelId>,
    /// Why the broker has ended the session.
    failure: Option<Refusal>,
    /// Whether the session was closed, by the client's user or after a failure.
    is_closed: bool,
    /// The result of the last request, until the caller takes it.
    reply: Option<Result<Reply, Refusal>>,
    /// Confirms that the caller has not taken: at most one for each publish that it still waits
    /// for.
    confirms: VecDeque<Confirm>,
    /// The number of forwarded messages so far, which is the sequence number of the last one.
    forwarded_count: u64,
    consumer: Option<StartedConsumer>,
    /// Deliveries that the caller has not taken. They have no delivery tag yet, and do not count as
    /// unsettled.
    deliveries: VecDeque<Delivery>,
    /// Deliveries that the caller has not taken, but that already have a delivery tag, because
    /// their consumer is cancelled. They precede `deliveries`.
    recorded: VecDeque<Received>,
    is_cancelling: bool,
    /// Whether the size of the next message was given, and the message waits for the node's memory
    /// limits to admit it.
    is_announced: bool,
    /// The bytes that were published since the batches were last sent to the queues.
    unflushed_bytes: usize,
    /// The last message, if it could not be sent at once. No other message may be published
    /// meanwhile.
    unsent: Option<Unsent>,
    /// The number of unroutable publishes that were not yet reported to the caller.
    unrouted_count: u64,
}

/// The session's only consumer.
#[derive(Clone, Copy)]
struct StartedConsumer {
    id: u32,
    queue_kind: Kind,
}

/// A message that could not be sent at once.
enum Unsent {
    /// A publish that waits for the user's backend or the node's lease.
    Publish(Box<Outgoing>),
    /// A write into the queue with this name that waits for the user's backend.
    Put(String, OwnedPublish),
    /// The message was refused after its wait, and the caller has not been told.
    Refused(Refusal),
}

/// The result of a successful request.
pub enum Reply {
    Answer(Answer),
    Message(Box<Received>),
}

impl Protocol for State {
    /// The label is that of AMQP 0-9-1, because RabbitMQ counts the HTTP API's messages under that
    /// protocol.
    fn name(&self) -> &'static Name {
        &Name {
            label: "amqp091",
            title: "Direct 0-9-1",
            version: "{'Direct',{0,9,1}}",
        }
    }

    fn session(&self) -> &Session {
        &self.session
    }

    fn session_mut(&mut self) -> &mut Session {
        &mut self.session
    }

    fn on_input(&mut self, _: &mut bytes::BytesMut) {}

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Opened(Ok(())) => match self.session.open_channel(1, true) {
                Ok(channel) => self.channel = Some(channel),
                Err(refusal) => self.fail(refusal),
            },
            Event::Opened(Err(refusal)) => self.fail(refusal),
            Event::Answered(_, result) => self.reply = Some(result.map(Reply::Answer)),
            Event::ConfirmsDue(channel) => {
                let mut confirms = Vec::new();
                self.session.take_confirms(channel, &mut confirms);
                self.confirms.extend(confirms);
            }
            Event::Deliver(_, Parcel::Delivery(delivery)) => {
                self.session.count_untaken(delivery.payload.len(), 0);
                self.deliveries.push_back(delivery);
                self.record_if_cancelling();
            }
            // Any other message is the answer to a get.
            Event::Deliver(_, parcel) => {
                let received = self.record_in_ledger(parcel);
                self.reply = received.map(|received| Ok(Reply::Message(Box::new(received))));
            }
            Event::ConsumerEnded(.., Some(refusal)) => self.fail(refusal),
            Event::ConsumerEnded(.., None) => {
                self.fail(Refusal::new(Reason::NotFound, "the queue was deleted"));
            }
            Event::Decided => self.retry_unsent(),
            Event::Close(refusal) => self.fail(refusal),
            Event::Ended => {
                self.channel = None;
                self.is_announced = false;
                self.drop_deliveries();
                self.fail(unavailable("the cluster does not answer in time"));
            }
            // An internal client has no login, no socket, no link credit and no transactions.
            _ => {}
        }
    }

    fn finish_work(&mut self) {
        self.unflushed_bytes = 0;
    }

    fn has_work(&self) -> bool {
        false
    }

    /// While a message waits for room, the session polls, because no event reports freed memory or
    /// the end of an alarm.
    fn poll_ms(&self) -> Option<u64> {
        self.is_announced.then_some(ADMISSION_POLL_MS)
    }

    /// A message that waits for room counts as one byte of unfinished input, which keeps its memory
    /// reservation alive. The caller accounts for the message's real bytes.
    fn buffered(&self) -> Buffered {
        Buffered {
            unfinished: usize::from(self.is_announced),
            ..Buffered::default()
        }
    }

    fn details(&self) -> Details {
        Details::default()
    }

    fn gauges(&self, _: u16) -> ClientGauges {
        ClientGauges::default()
    }
}

impl State {
    /// Wraps a new session, which acts for `user` without a login.
    pub fn new(mut session: Session, user: Arc<Principal>) -> Self {
        session.act_for(user);
        Self {
            session,
            channel: None,
            failure: None,
            is_closed: false,
            reply: None,
            confirms: VecDeque::new(),
            forwarded_count: 0,
            consumer: None,
            deliveries: VecDeque::new(),
            recorded: VecDeque::new(),
            is_cancelling: false,
            is_announced: false,
            unflushed_bytes: 0,
            unsent: None,
            unrouted_count: 0,
        }
    }

    /// Fails if the broker has ended the session, or has refused the last message after a wait.
    pub fn check_failure(&self) -> Result<(), Refusal> {
        if let Some(refusal) = &self.failure {
            return Err(refusal.clone());
        }
        if let Some(Unsent::Refused(refusal)) = &self.unsent {
            return Err(refusal.clone());
        }
        Ok(())
    }

    /// The session's channel. Fails if the session has ended.
    fn channel(&self) -> Result<ChannelId, Refusal> {
        self.channel
            .ok_or_else(|| unavailable("the session has ended"))
    }

    /// Starts a request. [`State::take_reply`] returns its result.
    pub fn start(&mut self, request: Request<'_>) -> Result<(), Refusal> {
        let channel = self.channel()?;
        self.session.request(channel, request);
        Ok(())
    }

    /// Takes the result of the last request, once it has arrived.
    pub fn take_reply(&mut self) -> Option<Result<Reply, Refusal>> {
        self.reply.take()
    }

    /// Whether the size of the next message was given to [`State::announce`].
    pub(super) fn is_announced(&self) -> bool {
        self.is_announced
    }

    /// Records the size of the next message to publish. A large message has to wait at least until
    /// the session has run again, which decides whether the node admits it.
    pub(super) fn announce(&mut self, size: usize) {
        self.is_announced = true;
        self.session.expect_body(size as u64);
        if size as u64 > LARGE_MESSAGE_BYTES {
            self.unflushed_bytes = UNFLUSHED_BYTES_MAX;
        }
    }

    /// Whether the last published message still waits for a check, or its refusal was not taken
    /// yet. No other message may be published meanwhile.
    pub fn has_undecided(&self) -> bool {
        self.unsent.is_some()
    }

    /// Whether flow control and the memory limits allow publishing the message given to
    /// [`State::announce`].
    pub(super) fn has_room(&self) -> bool {
        self.session.wants_input()
            && !self.has_undecided()
            && self.unflushed_bytes < UNFLUSHED_BYTES_MAX
    }

    /// Publishes the message whose size was given to `State::announce`. If it has to wait for the
    /// user's backend or the node's lease, there is no room meanwhile, and
    /// [`State::check_failure`] reports a later refusal.
    ///
    /// # Panics
    ///
    /// If the last message still waits.
    pub fn publish(&mut self, outgoing: &Outgoing) -> Result<(), Refusal> {
        assert!(self.unsent.is_none(), "the owner has waited for room");
        self.is_announced = false;
        self.send(outgoing)
    }

    /// Routes and sends a message, or keeps it in `unsent` if its checks are undecided.
    fn send(&mut self, outgoing: &Outgoing) -> Result<(), Refusal> {
        self.session.check_body_size(outgoing.body.len() as u64)?;
        let (head, body) = read_content(outgoing)?;
        self.unflushed_bytes += head.properties.len() + body.len();

        // A message for one queue is routed by the queue's name, but stored with its own address.
        let forwarded = outgoing.forwarded.as_ref();
        let (exchange, routing_key) = match forwarded.and_then(|forwarded| forwarded.queue.as_ref())
        {
            Some(queue) => ("", queue.as_str()),
            None => (outgoing.exchange.as_str(), outgoing.routing_key.as_str()),
        };
        let mut message = Message {
            exchange: exchange.into(),
            routing_key: routing_key.into(),
            head,
            body: std::slice::from_ref(&body).into(),
            is_mandatory: true,
            is_settled: false,
        };
        let channel = self.channel()?;
        let Some(mut targets) = decided(self.session.route_for_channel(channel, &message))? else {
            self.unsent = Some(Unsent::Publish(Box::new(outgoing.clone())));
            return Ok(());
        };
        message.exchange = outgoing.exchange.as_str().into();
        message.routing_key = outgoing.routing_key.as_str().into();

        if let Some(forwarded) = forwarded {
            self.forwarded_count += 1;
            self.restrict_targets(&forwarded.queues, &mut targets);
        }
        let is_routed = self.session.send_routed(channel, &message, &targets, None);
        let is_retry =
            forwarded.is_some_and(|forwarded| matches!(forwarded.queues, Queues::Only(_)));
        if !is_routed && !is_retry {
            self.unrouted_count += 1;
        }
        Ok(())
    }

    /// Limits the targets of the latest forwarded message to `queues`. A queue that is left out
    /// because it is full is reported through `take_miss`.
    fn restrict_targets(&mut self, queues: &Queues, targets: &mut Targets) {
        // From the first forwarded message on, the session records refusals instead of nacking.
        let misses = self.session.misses.get_or_insert_default();
        match queues {
            Queues::All => {}
            Queues::Except(full) => {
                let mut remaining = Vec::new();
                for &group in targets.groups.iter() {
                    if full.contains(&group) {
                        misses.push_back((self.forwarded_count, NackCause::Full(group)));
                    } else {
                        remaining.push(group);
                    }
                }
                targets.groups = remaining.into();
            }
            Queues::Only(group) => {
                targets.groups = [*group].into();
                targets.requesters = Vec::new();
                targets.is_unknown = false;
                self.session.drop_deleted_queues(targets);
            }
        }
    }

    /// Tries again to send the message that has waited, now that its checks are decided.
    fn retry_unsent(&mut self) {
        let result = match self.unsent.take() {
            Some(Unsent::Publish(outgoing)) => self.send(&outgoing),
            Some(Unsent::Put(queue, message)) => self.put(&queue, message.as_publish()),
            Some(Unsent::Refused(refusal)) => Err(refusal),
            None => Ok(()),
        };
        if let Err(refusal) = result {
            self.unsent = Some(Unsent::Refused(refusal));
        }
    }

    /// Whether a publish had no queue. Each such publish is reported once.
    pub fn take_unrouted(&mut self) -> bool {
        if self.unrouted_count == 0 {
            return false;
        }
        self.unrouted_count -= 1;
        true
    }

    /// Whether the last message was sent or refused; `None` while it still waits. A refusal is
    /// reported once.
    pub(super) fn take_send_result(&mut self) -> Option<Result<(), Refusal>> {
        match self.unsent.take() {
            None => Some(Ok(())),
            Some(Unsent::Refused(refusal)) => Some(Err(refusal)),
            Some(waiting) => {
                self.unsent = Some(waiting);
                None
            }
        }
    }

    /// Writes the message whose size was given to [`State::announce`] straight into a queue.
    pub(super) fn put(&mut self, queue: &str, message: Publish<'_>) -> Result<(), Refusal> {
        self.is_announced = false;
        self.unflushed_bytes += message.payload_len();
        let result = self.session.put(self.channel()?, queue, message);
        if decided(result)?.is_none() {
            self.unsent = Some(Unsent::Put(queue.to_owned(), OwnedPublish::of(&message)));
        }
        Ok(())
    }

    /// Takes the oldest report that a queue has refused a forwarded message: the message's sequence
    /// number, and the cause. Such a message is still acked once all its queues have answered, so
    /// these reports must be taken before confirms.
    pub fn take_miss(&mut self) -> Option<(u64, NackCause)> {
        self.session.misses.as_mut()?.pop_front()
    }

    /// Takes the oldest confirm that has arrived.
    pub fn take_confirm(&mut self) -> Option<Confirm> {
        self.confirms.pop_front()
    }

    /// Starts the consumer, and returns its queue. `options` are its prefetch limit and its
    /// arguments; `is_mover` and `holder` are as in [`Consume`].
    pub fn consume(
        &mut self,
        queue: &str,
        tag: &str,
        options: (u16, Table),
        is_mover: bool,
        holder: Option<LeaseHolder>,
    ) -> Result<Arc<Queue>, Refusal> {
        let (prefetch, arguments) = options;
        let consume = Consume {
            prefetch,
            is_mover,
            arguments,
            holder,
            ..Consume::default()
        };
        let id = self.session.consume(self.channel()?, queue, tag, consume)?;

        let catalog = self.session.catalog();
        let source = catalog.expect_queue(self.session.vhost(), queue)?;
        self.consumer = Some(StartedConsumer {
            id,
            queue_kind: source.kind,
        });
        self.is_cancelling = false;
        Ok(Arc::clone(source))
    }

    /// Ends the consumer. The deliveries that have arrived can still be taken and settled.
    pub fn cancel(&mut self) -> Result<(), Refusal> {
        self.is_cancelling = true;
        self.record_if_cancelling();
        // No consumer has the id 0, so without one the request succeeds at once.
        let id = self.consumer.map_or(0, |consumer| consumer.id);
        self.start(Request::Cancel(id))
    }

    /// While the consumer is being cancelled, gives its waiting deliveries their delivery tags at
    /// once, because the session only records deliveries of a consumer that still exists.
    fn record_if_cancelling(&mut self) {
        if !self.is_cancelling {
            return;
        }
        while let Some(received) = self.record_next() {
            self.recorded.push_back(received);
        }
    }

    /// Takes the consumer's oldest delivery that has arrived.
    pub fn take_delivery(&mut self) -> Option<Received> {
        self.recorded.pop_front().or_else(|| self.record_next())
    }

    /// Records the oldest waiting delivery as delivered, which assigns its delivery tag, and
    /// returns it. Skips deliveries that are unreadable or whose consumer has ended.
    fn record_next(&mut self) -> Option<Received> {
        while let Some(delivery) = self.deliveries.pop_front() {
            self.session.count_untaken(0, delivery.payload.len());
            if let Some(received) = self.record_in_ledger(Parcel::Delivery(delivery)) {
                return Some(received);
            }
        }
        None
    }

    /// Records a message as delivered on the channel, which assigns its delivery tag. `None` if its
    /// consumer or the channel has ended, or the message is unreadable.
    fn record_in_ledger(&mut self, parcel: Parcel) -> Option<Received> {
        let mut received = match &parcel {
            Parcel::Delivery(delivery) => Received {
                delivery_tag: 0,
                message_count: 0,
                delivery: delivery.clone(),
                kind: self.consumer?.queue_kind,
            },
            Parcel::Got {
                delivery,
                ready,
                kind,
                ..
            } => Received {
                delivery_tag: 0,
                message_count: *ready,
                delivery: delivery.clone(),
                kind: *kind,
            },
            Parcel::Reply(_) => return None,
        };
        received.delivery_tag = self
            .session
            .deliver(self.channel?, parcel, |_, _, tag, _| tag)?;
        Some(received)
    }

    /// Settles deliveries without waiting for their queue.
    pub fn settle(&mut self, tags: Tags, outcome: Settlement) -> Result<(), Refusal> {
        self.session.settle(self.channel()?, tags, outcome, None)
    }

    /// Ends the consumer, and requeues its messages with unchanged delivery counts.
    pub fn requeue_all(&mut self) -> Result<(), Refusal> {
        self.drop_deliveries();
        self.session
            .close_channel(self.channel()?, Settlement::Release);
        Ok(())
    }

    /// Starts closing the session. The queues requeue its unsettled messages when they learn that
    /// it has ended.
    pub fn close(&mut self) {
        self.is_closed = true;
        self.session.end(End::HangUp);
    }

    /// Closes the session, and keeps the error to report it to the caller. Does nothing if the
    /// session is closed already.
    fn fail(&mut self, refusal: Refusal) {
        if !self.is_closed {
            self.failure = Some(refusal);
            self.close();
        }
    }

    /// Forgets the deliveries that the caller has not taken.
    fn drop_deliveries(&mut self) {
        let bytes = self
            .deliveries
            .iter()
            .map(|delivery| delivery.payload.len())
            .sum();
        self.session.count_untaken(0, bytes);
        self.deliveries.clear();
        self.recorded.clear();
    }
}

/// Decodes the head of a message to publish, and returns it with the body.
fn read_content(outgoing: &Outgoing) -> Result<(Head, Bytes), Refusal> {
    let (mut head, body) = match &outgoing.properties {
        Some(properties) => {
            let summary = peek_properties(properties).map_err(Invalid::from)?;
            if wants_reply(&summary) {
                return Err(no_reply_consumer());
            }
            let head = Head::from_properties(properties.clone(), summary)?;
            (head, outgoing.body.clone())
        }
        None => {
            let amqp10 = Incoming::read(&outgoing.body)
                .map_err(|error| Refusal::new(Reason::PreconditionFailed, error.to_string()))?;
            (amqp10.head, amqp10.body)
        }
    };
    if let Some(forwarded) = &outgoing.forwarded {
        mark_forwarded(&mut head, forwarded);
    }
    Ok((head, body))
}

/// Copies what a shovel or federation link says of a forwarded message into the message's head. Its
/// user id is no longer checked, and a message for one queue is not routed by its headers CC and
/// BCC.
fn mark_forwarded(head: &mut Head, forwarded: &Forwarded) {
    head.attributes.origin = forwarded.origin;
    head.attributes.is_repeat = forwarded.is_repeat;
    head.attributes.note.clone_from(&forwarded.note);
    head.user_id = None;
    if forwarded.queue.is_some() {
        head.attributes.copies = None;
    }
}

#[cfg(test)]
mod tests {
    use crate::session::life::LINGER_MS;
    use crate::session::{
        BatchSender, Completion, Drive as _, Effect, Endpoints, Limits, Neighbours,
    };
    use rand::SeedableRng as _;
    use rand::rngs::StdRng;
    use warren_directory::budget::NodeMemory;
    use warren_directory::directory::{NotSent, SessionEvent};
    use warren_machines::auth::{BackendKind, Denial, Remote, Rights};
    use warren_machines::client::RequestKind;
    use warren_machines::metadata::{AddUser, Bootstrap, Change, MetadataMachine, Request, View};
    use warren_proto::machine::{Machine as _, Meta};
    use warren_proto::queue::Resync;
    use warren_proto::record::{Command, Events, SessionId};

    use super::*;

    const GROUP: u64 = 7;

    struct Discard;

    impl BatchSender for Discard {
        fn send(&mut self, _: u64, _: bytes::Bytes) -> Result<(), NotSent> {
            Ok(())
        }

        fn resync(&mut self, _: u64, _: Resync) {}
    }

    fn open(limits: &Limits) -> State {
        open_as(limits, Principal::local("u".into()))
    }

    fn answer(state: &mut State, answer: &Result<(), Denial>) {
        while let Some(Effect::Ask(asking)) = state.session.take_effects().pop() {
            state.act(|session| session.complete(Completion::Ask(asking, answer.clone(), 1_000)));
        }
    }

    fn open_as(limits: &Limits, user: Principal) -> State {
        let principal = Arc::new(user);
        let user = AddUser {
            name: "u".into(),
            password: None,
            tags: Vec::new(),
        };
        let bootstrap = Change::Bootstrap(Bootstrap {
            version: 1,
            cluster_id: "c".into(),
            token_key: "key".into(),
            defaults: Default::default(),
            vhost: "v".into(),
            permissions: None,
            user,
        });
        let request = Request {
            node: 1,
            incarnation: 1,
            id: 1,
        };
        let meta = Meta {
            index: 1,
            term: 1,
            time_ms: 1,
            version: 1,
        };
        let mut metadata = MetadataMachine::new();
        let view = View::new();
        metadata.apply(&meta, &bootstrap.encode(request), &mut Vec::new());
        view.publish(metadata.catalog().clone());
        let id = SessionId {
            node: 1,
            incarnation: 1,
            id: 1,
        };
        let address = ([127, 0, 0, 1], 0).into();
        let endpoints = Endpoints {
            peer: address,
            local: address,
            connected_at_ms: 0,
        };
        let limits = Arc::new(limits.clone());
        let rng = StdRng::seed_from_u64(0);
        let mut state = State::new(
            Session::new(limits, &Neighbours::default(), id, endpoints, view, rng, 1),
            principal,
        );
        state.act(|session| session.open("v"));
        answer(&mut state, &Ok(()));
        assert!(matches!(state.take_reply(), Some(Ok(_))));
        state.begin(1);
        state
    }

    #[test]
    fn queues_are_told_of_the_end_once_they_have_applied_everything_or_time_is_up() {
        for is_applied in [true, false] {
            let mut state = open(&Limits::default());
            let channel = state.channel.expect("it is open");
            state
                .session
                .ask_queue(GROUP, channel, RequestKind::Purge, &Command::Purge);
            state.close();
            state.end_turn(&mut Discard);
            assert!(!state.session.is_over() && state.session.take_effects().is_empty());
            if is_applied {
                let events = Events {
                    group: GROUP,
                    applied: 1,
                    ..Events::default()
                };
                state.act(|session| session.on_event(SessionEvent::Events(events)));
            } else {
                state.begin(1 + LINGER_MS);
            }
            state.end_turn(&mut Discard);
            assert!(state.session.is_over());
            assert!(
                matches!(&state.session.take_effects()[..], [Effect::EndSession(groups)] if *groups == [GROUP])
            );
            let report = state.take_report().expect("the last report is always due");
            assert_eq!(
                (report.churn.channel_created, report.churn.channel_closed),
                (1, 1)
            );
        }
    }

    #[test]
    fn no_message_follows_one_that_waits_for_the_backend_or_is_refused_by_it() {
        let backend = BackendKind::Http;
        let subject = String::new();
        let remote = Remote {
            backend,
            subject,
            password: None,
            allows_resources: false,
            allows_topics: false,
        };
        let user = Principal {
            rights: Rights::Remote(remote),
            ..Principal::local("u".into())
        };
        for given in [Ok(()), Err(Denial::Refused("no".into()))] {
            let mut state = open_as(&Limits::default(), user.clone());
            let message = Outgoing {
                exchange: "amq.topic".into(),
                properties: Some("\0\0".into()),
                ..Outgoing::default()
            };
            assert_eq!(
                (
                    state.publish(&message),
                    state.has_room(),
                    state.take_send_result()
                ),
                (Ok(()), false, None)
            );
            answer(&mut state, &given);
            state.end_turn(&mut Discard);
            let signs = [
                state.has_room(),
                state.check_failure().is_ok(),
                state.take_unrouted(),
                state.take_confirm().is_some(),
            ];
            assert_eq!(signs, [given.is_ok(); 4]);
        }
    }

    #[test]
    fn it_ends_when_its_login_expires() {
        let user = Principal {
            expires_ms: Some(5),
            ..Principal::local("u".into())
        };
        let mut state = open_as(
            &Limits {
                wall_ms: || 5,
                ..Limits::default()
            },
            user,
        );
        state.begin(2);
        assert_eq!(
            state.check_failure().map_err(|refusal| refusal.reason),
            Err(Reason::Expired)
        );
    }

    #[test]
    fn a_large_message_waits_until_the_node_has_room() {
        let limits = Limits {
            in_flight: NodeMemory::new(16 << 20),
            ..Limits::default()
        };
        let mut first = open(&limits);
        let mut second = open(&limits);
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
