//! The internal client as a protocol without bytes: keeps the session's events until the owner
//! takes them.

use std::collections::VecDeque;
use std::sync::Arc;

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

use super::{Outgoing, Queues, Received, unavailable};
use crate::session::consume::Consume;
use crate::session::deferred::OwnedPublish;
use crate::session::describe::Details;
use crate::session::limits::{ADMISSION_POLL_MS, LARGE_MESSAGE_BYTES};
use crate::session::publish::Message;
use crate::session::replies::{no_reply_consumer, wants_reply};
use crate::session::{
    Answer, Buffered, Confirm, End, Event, NackCause, Name, Parcel, Protocol, Reason, Refusal,
    Request, Session, Tags, decided,
};

/// After publishing this many bytes, the owner waits for a flush, because the memory limits count
/// only flushed bytes.
const UNFLUSHED_BYTES_MAX: usize = 256 << 10;

/// A [`Client`](super::Client) without its IO.
pub struct State {
    pub(super) session: Session,
    /// The session's only channel, while it is open.
    channel: Option<ChannelId>,
    /// Why the broker has ended the session.
    failure: Option<Refusal>,
    /// The owner has ended the session.
    is_closed: bool,
    reply: Option<Result<Reply, Refusal>>,
    /// Confirms that the owner has not taken: at most one for each publish that it still waits for.
    confirms: VecDeque<Confirm>,
    /// The number of publishes so far, if they are forwarded ones.
    forwarded: u64,
    /// The consumer's id and the kind of its queue, if there is one.
    consumer: Option<(u32, Kind)>,
    /// Deliveries that the owner has not taken. They are not in the ledger yet.
    deliveries: VecDeque<Delivery>,
    /// Untaken deliveries that are in the ledger, because their consumer is cancelled. They precede
    /// `deliveries`.
    recorded: VecDeque<Received>,
    is_cancelling: bool,
    /// The next message to publish waits for the node's memory limits to admit it.
    is_announced: bool,
    unflushed_bytes: usize,
    /// The last message, if it was not sent at once. No other can follow it.
    unsent: Option<Unsent>,
    /// The number of unroutable publishes that the owner has not taken.
    unrouted: u64,
}

enum Unsent {
    /// These two wait for the user's backend.
    Publish(Box<Outgoing>),
    Put(String, OwnedPublish),
    Refused(Refusal),
}

/// The result of a successful request.
pub enum Reply {
    Answer(Answer),
    Message(Box<Received>),
}

impl Protocol for State {
    /// RabbitMQ counts the HTTP API's messages as AMQP 0-9-1's.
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
            Event::Opened(result) => match result.and_then(|()| self.session.open_channel(1, true))
            {
                Ok(channel) => self.channel = Some(channel),
                Err(refusal) => self.fail(refusal),
            },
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
            Event::Deliver(_, got) => {
                self.reply = self
                    .record(got)
                    .map(|got| Ok(Reply::Message(Box::new(got))))
            }
            Event::ConsumerEnded(.., error) => {
                self.fail(
                    error
                        .unwrap_or_else(|| Refusal::new(Reason::NotFound, "the queue was deleted")),
                );
            }
            Event::Decided => {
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
            Event::Close(refusal) => self.fail(refusal),
            Event::Ended => {
                self.channel = None;
                self.is_announced = false;
                self.drop_deliveries();
                self.fail(unavailable("the cluster does not answer in time"));
            }
            // It has no login, no socket, no link credit and no transactions.
            _ => {}
        }
    }

    fn finish_work(&mut self) {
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
        Buffered {
            unfinished: self.is_announced.into(),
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
    pub fn new(mut session: Session, user: Arc<Principal>) -> Self {
        session.act_for(user);
        Self {
            session,
            channel: None,
            failure: None,
            is_closed: false,
            reply: None,
            confirms: VecDeque::new(),
            forwarded: 0,
            consumer: None,
            deliveries: VecDeque::new(),
            recorded: VecDeque::new(),
            is_cancelling: false,
            is_announced: false,
            unflushed_bytes: 0,
            unsent: None,
            unrouted: 0,
        }
    }

    pub fn check_failure(&self) -> Result<(), Refusal> {
        match (&self.failure, &self.unsent) {
            (Some(refusal), _) | (_, Some(Unsent::Refused(refusal))) => Err(refusal.clone()),
            _ => Ok(()),
        }
    }

    fn channel(&self) -> Result<ChannelId, Refusal> {
        self.channel
            .ok_or_else(|| unavailable("the session has ended"))
    }

    /// Starts a request. [`State::take_reply`] returns its result.
    pub fn start(&mut self, request: Request<'_>) -> Result<(), Refusal> {
        self.channel()
            .map(|channel| self.session.request(channel, request))
    }

    pub fn take_reply(&mut self) -> Option<Result<Reply, Refusal>> {
        self.reply.take()
    }

    /// Records the size of the next message to publish, and returns true, unless that was done. A
    /// large one waits for a turn, which decides whether it has room.
    pub(super) fn announce(&mut self, size: usize) -> bool {
        if std::mem::replace(&mut self.is_announced, true) {
            return false;
        }
        self.session.expect_body(size as u64);
        if size as u64 > LARGE_MESSAGE_BYTES {
            self.unflushed_bytes = UNFLUSHED_BYTES_MAX;
        }
        true
    }

    /// Whether the last message still waits, so that no other may be published.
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

    /// Publishes the message whose size was given to [`State::announce`]. If it is undecided,
    /// there is no room meanwhile, and [`State::check_failure`] reports a refusal.
    pub fn publish(&mut self, outgoing: &Outgoing) -> Result<(), Refusal> {
        assert!(self.unsent.is_none(), "the owner has waited for room");
        self.is_announced = false;
        self.send(outgoing)
    }

    fn send(&mut self, outgoing: &Outgoing) -> Result<(), Refusal> {
        self.session.check_body_size(outgoing.body.len() as u64)?;
        let (mut head, body) = match &outgoing.properties {
            Some(properties) => {
                let summary = peek_properties(properties).map_err(Invalid::from)?;
                if wants_reply(&summary) {
                    return Err(no_reply_consumer());
                }
                (
                    Head::of_properties(properties.clone(), summary)?,
                    outgoing.body.clone(),
                )
            }
            None => {
                let read = Incoming::read(&outgoing.body);
                let read = read
                    .map_err(|error| Refusal::new(Reason::PreconditionFailed, error.to_string()))?;
                (read.head, read.body)
            }
        };
        let mut address = (outgoing.exchange.as_str(), outgoing.routing_key.as_str());
        if let Some(forwarded) = &outgoing.forwarded {
            head.attributes.origin = forwarded.origin;
            head.attributes.is_repeat = forwarded.is_repeat;
            head.attributes.note.clone_from(&forwarded.note);
            head.user_id = None;
            if let Some(queue) = &forwarded.queue {
                address = ("", queue.as_str());
                head.attributes.copies = None;
            }
        }
        self.unflushed_bytes += head.properties.len() + body.len();
        let exchange = address.0.into();
        let routing_key = address.1.into();
        let body = std::slice::from_ref(&body).into();
        let mut message = Message {
            exchange,
            routing_key,
            head,
            body,
            is_mandatory: true,
            is_settled: false,
        };
        let Some(mut targets) = decided(self.session.route_on(self.channel()?, &message))? else {
            self.unsent = Some(Unsent::Publish(Box::new(outgoing.clone())));
            return Ok(());
        };
        if let Some(forwarded) = &outgoing.forwarded {
            self.forwarded += 1;
            let misses = self.session.misses.get_or_insert_default();
            match &forwarded.queues {
                Queues::All => {}
                Queues::Except(full) => {
                    let (missed, others): (Vec<u64>, _) = targets
                        .groups
                        .iter()
                        .partition(|group| full.contains(group));
                    misses.extend(
                        missed
                            .into_iter()
                            .map(|group| (self.forwarded, NackCause::Full(group))),
                    );
                    targets.groups = others.into();
                }
                Queues::Only(group) => {
                    targets.groups = [*group].into();
                    targets.requesters = Vec::new();
                    targets.is_unknown = false;
                    self.session.drop_deleted(&mut targets);
                }
            }
        }
        message.exchange = outgoing.exchange.as_str().into();
        message.routing_key = outgoing.routing_key.as_str().into();
        let is_routed = self.session.send(self.channel()?, &message, &targets, None);
        let is_retry = outgoing
            .forwarded
            .as_ref()
            .is_some_and(|it| matches!(it.queues, Queues::Only(_)));
        self.unrouted += u64::from(!is_routed && !is_retry);
        Ok(())
    }

    /// Whether a publish had no queue. Each is reported once.
    pub fn take_unrouted(&mut self) -> bool {
        self.unrouted
            .checked_sub(1)
            .map(|rest| self.unrouted = rest)
            .is_some()
    }

    /// What has become of the last message; `None` while it is undecided.
    pub(super) fn take_sent(&mut self) -> Option<Result<(), Refusal>> {
        match self
            .unsent
            .take_if(|unsent| matches!(unsent, Unsent::Refused(_)))
        {
            Some(Unsent::Refused(refusal)) => Some(Err(refusal)),
            _ => self.unsent.is_none().then_some(Ok(())),
        }
    }

    /// Writes the message whose size was given to [`State::announce`] straight into a queue.
    pub(super) fn put(&mut self, queue: &str, message: Publish<'_>) -> Result<(), Refusal> {
        self.is_announced = false;
        self.unflushed_bytes += message.payload_len();
        if decided(self.session.put(self.channel()?, queue, message))?.is_none() {
            self.unsent = Some(Unsent::Put(queue.to_owned(), OwnedPublish::of(&message)));
        }
        Ok(())
    }

    /// The sequence number of a forwarded message that one of its queues has not taken. Such a
    /// message is still confirmed once all its queues have answered, so misses must be taken before
    /// confirms.
    pub fn take_miss(&mut self) -> Option<(u64, NackCause)> {
        self.session.misses.as_mut()?.pop_front()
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
        holder: Option<LeaseHolder>,
    ) -> Result<Arc<Queue>, Refusal> {
        let consume = Consume {
            prefetch: options.0,
            is_mover,
            arguments: options.1,
            holder,
            ..Consume::default()
        };
        let id = self.session.consume(self.channel()?, queue, tag, consume)?;
        let queue = Arc::clone(
            self.session
                .catalog()
                .expect_queue(self.session.vhost(), queue)?,
        );
        self.consumer = Some((id, queue.kind));
        self.is_cancelling = false;
        Ok(queue)
    }

    /// Ends the consumer. The deliveries that have arrived can still be taken and settled.
    pub fn cancel(&mut self) -> Result<(), Refusal> {
        self.is_cancelling = true;
        self.record_if_cancelling();
        self.start(Request::Cancel(self.consumer.map_or(0, |(id, _)| id)))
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
            let delivery = self.deliveries.pop_front()?;
            self.session.count_untaken(0, delivery.payload.len());
            if let Some(received) = self.record(Parcel::Delivery(delivery)) {
                return Some(received);
            }
        }
    }

    fn record(&mut self, parcel: Parcel) -> Option<Received> {
        let (delivery, message_count, kind) = match &parcel {
            Parcel::Delivery(delivery) => (delivery.clone(), 0, self.consumer?.1),
            Parcel::Got {
                delivery,
                ready,
                kind,
                ..
            } => (delivery.clone(), *ready, *kind),
            Parcel::Reply(_) => return None,
        };
        let delivery_tag = self
            .session
            .deliver(self.channel?, parcel, |_, _, tag, _| tag)?;
        Some(Received {
            delivery_tag,
            message_count,
            delivery,
            kind,
        })
    }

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

    fn fail(&mut self, refusal: Refusal) {
        if !self.is_closed {
            self.failure = Some(refusal);
            self.close();
        }
    }

    fn drop_deliveries(&mut self) {
        self.session.count_untaken(
            0,
            self.deliveries
                .drain(..)
                .map(|delivery| delivery.payload.len())
                .sum(),
        );
        self.recorded.clear();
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
                .ask(GROUP, channel, RequestKind::Purge, &Command::Purge);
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
                (state.publish(&message), state.has_room(), state.take_sent()),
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
