//! The HTTP API's client as a protocol without bytes: keeps the session's events until the handler takes them.

use std::collections::VecDeque;

use bytes::Bytes;
use warren_core::amqp10::message::Incoming;
use warren_core::message::{Invalid, MessageAttributes};
use warren_core::model::{PropertySummary, peek_properties};
use warren_core::name::UserName;
use warren_core::queue::client::ChannelId;
use warren_proto::record::{self, Delivery, Outcome as Settlement, Publish};
use warren_runtime::session::content::Content;
use warren_runtime::session::describe::Details;
use warren_runtime::session::limits::{ADMISSION_POLL_MS, LARGE_MESSAGE_BYTES};
use warren_runtime::session::publish::Message;
use warren_runtime::session::replies::{no_reply_consumer, wants_reply};
use warren_runtime::session::{
    Answer, Buffered, Confirm, Event, Ledger, Name, Progress, Protocol, Reason, Refusal, Session, Tags,
};
use warren_runtime::statistics::{ChannelGauges, ChannelReport, SessionQuota};

use super::{Received, check_encoded_len, unavailable};

/// After publishing this many bytes, the handler waits for a flush, because the memory limits count only flushed bytes.
const UNFLUSHED_BYTES_MAX: usize = 256 << 10;

pub(super) struct State {
    pub(super) session: Session,
    /// The session's only channel, while it is open.
    ledger: Option<Ledger>,
    /// Why the broker has ended the session.
    failure: Option<Refusal>,
    /// The handler has ended the session.
    is_closed: bool,
    reply: Option<Result<Reply, Refusal>>,
    /// Confirms that the handler has not taken: at most one for each publish that it still waits for.
    confirms: VecDeque<Confirm>,
    /// The consumer's id, if there is one.
    pub(super) consumer: Option<u32>,
    /// Deliveries that the handler has not taken, and their size. They are not in the ledger yet.
    deliveries: VecDeque<Delivery>,
    untaken_bytes: usize,
    /// The next message to publish waits for the node's memory limits to admit it.
    is_announced: bool,
    unflushed_bytes: usize,
}

/// The result of a successful request.
pub(super) enum Reply {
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
            (Event::Published(_, range, outcome), Some(ledger)) => ledger.on_publish_outcome(range, outcome),
            (Event::Deliver(_, delivery), _) => {
                self.set_untaken(self.untaken_bytes + delivery.payload.len());
                self.deliveries.push_back(delivery);
            }
            (Event::Got(_, got), Some(ledger)) => {
                if let Some((tag, content)) = ledger.got(&mut self.session, &got) {
                    let message = received(tag, &got.delivery, &content, got.ready);
                    self.reply = Some(message.map(|message| Reply::Message(Box::new(message))));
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
            // It has no login, no socket, no prefetch limit and no direct replies.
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

    /// An announced message has begun. Its bytes are counted by the HTTP server.
    fn buffered(&self) -> Buffered {
        Buffered {
            unfinished: self.is_announced.into(),
            ..Buffered::default()
        }
    }

    fn details(&self) -> Details {
        Details::default()
    }

    fn report(&mut self, quota: &mut SessionQuota) -> Vec<ChannelReport> {
        let ledger = self.ledger.iter_mut();
        ledger
            .map(|ledger| ledger.report(quota, ChannelGauges::default()))
            .collect()
    }
}

impl State {
    pub(super) fn new(mut session: Session, user: UserName) -> Self {
        session.act_for(user);
        Self {
            session,
            ledger: None,
            failure: None,
            is_closed: false,
            reply: None,
            confirms: VecDeque::new(),
            consumer: None,
            deliveries: VecDeque::new(),
            untaken_bytes: 0,
            is_announced: false,
            unflushed_bytes: 0,
        }
    }

    pub(super) fn check_failure(&self) -> Result<(), Refusal> {
        self.failure.clone().map_or(Ok(()), Err)
    }

    fn channel(&mut self) -> Result<(&mut Ledger, &mut Session), Refusal> {
        let ledger = self
            .ledger
            .as_mut()
            .ok_or_else(|| unavailable("the session has ended"))?;
        Ok((ledger, &mut self.session))
    }

    /// Starts a request. [`State::take_reply`] returns its result.
    pub(super) fn start(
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

    pub(super) fn take_reply(&mut self) -> Option<Result<Reply, Refusal>> {
        self.reply.take()
    }

    /// Records the size of the next message to publish. A large one waits for a turn, which decides whether it has room.
    pub(super) fn announce(&mut self, size: usize) {
        self.is_announced = true;
        self.session.announce(size as u64);
        if size as u64 > LARGE_MESSAGE_BYTES {
            self.unflushed_bytes = UNFLUSHED_BYTES_MAX;
        }
    }

    /// Whether flow control and the memory limits allow publishing the message given to [`State::announce`].
    pub(super) fn has_room(&self) -> bool {
        self.session.wants_input() && self.unflushed_bytes < UNFLUSHED_BYTES_MAX
    }

    /// Publishes the message whose size was given to [`State::announce`]. Returns whether it was routed.
    pub(super) fn publish(
        &mut self,
        exchange: &str,
        routing_key: &str,
        properties: &Bytes,
        body: &Bytes,
    ) -> Result<bool, Refusal> {
        self.is_announced = false;
        check_encoded_len("properties", properties.len(), self.session.limits())?;
        let summary = peek_properties(properties).map_err(Invalid::from)?;
        if wants_reply(&summary) {
            return Err(no_reply_consumer());
        }
        let attributes = MessageAttributes::read(properties, &summary)?;
        let message = Message {
            protocol: record::Protocol::Amqp091,
            exchange,
            routing_key,
            properties,
            attributes: &attributes,
            body: std::slice::from_ref(body),
        };
        self.send(&message, &summary)
    }

    /// Like [`State::publish`], for an encoded AMQP 1.0 message.
    pub(super) fn publish_sections(
        &mut self,
        exchange: &str,
        routing_key: &str,
        sections: &Bytes,
    ) -> Result<bool, Refusal> {
        self.is_announced = false;
        let incoming =
            Incoming::read(sections).map_err(|error| Refusal::new(Reason::PreconditionFailed, error.to_string()))?;
        let message = Message {
            protocol: record::Protocol::Amqp10,
            exchange,
            routing_key,
            properties: &incoming.properties,
            attributes: &incoming.attributes,
            body: &[incoming.body],
        };
        self.send(&message, &incoming.summary)
    }

    fn send(&mut self, message: &Message<'_>, summary: &PropertySummary) -> Result<bool, Refusal> {
        let targets = self.session.route(message, summary)?;
        self.unflushed_bytes += message.properties.len() + message.body.iter().map(Bytes::len).sum::<usize>();
        let (ledger, session) = self.channel()?;
        Ok(ledger.publish(session, message, &targets, true, None).is_routed)
    }

    /// Writes the message whose size was given to [`State::announce`] straight into a queue.
    pub(super) fn put(&mut self, queue: &str, message: Publish<'_>) -> Result<(), Refusal> {
        self.is_announced = false;
        self.unflushed_bytes += message.payload_len();
        let (ledger, session) = self.channel()?;
        ledger.put(session, queue, message)
    }

    pub(super) fn take_confirm(&mut self) -> Option<Confirm> {
        self.confirms.pop_front()
    }

    pub(super) fn take_delivery(&mut self) -> Option<Result<Received, Refusal>> {
        let mut taken = None;
        while taken.is_none() {
            let delivery = self.deliveries.pop_front()?;
            self.set_untaken(self.untaken_bytes - delivery.payload.len());
            self.ledger
                .as_mut()?
                .deliver(&mut self.session, &delivery, |_, _, tag, content| {
                    taken = Some(received(tag, &delivery, content, 0));
                });
        }
        taken
    }

    pub(super) fn settle(&mut self, tags: Tags, outcome: Settlement) -> Result<(), Refusal> {
        let (ledger, session) = self.channel()?;
        ledger.settle(session, tags, outcome, |_| {})
    }

    /// Ends the consumer, and requeues its messages with unchanged delivery counts.
    pub(super) fn requeue_all(&mut self) -> Result<(), Refusal> {
        self.drop_deliveries();
        let consumer = self.consumer.take();
        let (ledger, session) = self.channel()?;
        ledger.close(session, consumer, Settlement::Release);
        Ok(())
    }

    /// Starts closing the session. The queues requeue its unsettled messages when they learn that it has ended.
    pub(super) fn close(&mut self) {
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
        self.set_untaken(0);
    }
}

fn received(
    delivery_tag: u64,
    delivery: &Delivery,
    content: &Content<'_>,
    message_count: u64,
) -> Result<Received, Refusal> {
    let properties = content.decoded_properties();
    Ok(Received {
        delivery_tag,
        redelivered: delivery.redelivered,
        exchange: String::from_utf8_lossy(content.exchange).into_owned(),
        routing_key: String::from_utf8_lossy(content.routing_key).into_owned(),
        message_count,
        properties: properties.ok_or_else(|| unavailable("a message cannot be read"))?,
        body: content.body(),
        stored: delivery.payload.clone(),
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rand::SeedableRng as _;
    use rand::rngs::StdRng;
    use warren_core::metadata::{AddUser, Bootstrap, Change, MetadataMachine, Request, View};
    use warren_core::queue::client::RequestKind;
    use warren_proto::machine::{Machine as _, Meta};
    use warren_proto::queue::Resync;
    use warren_proto::record::{Command, Events, SessionId};
    use warren_runtime::budget::NodeMemory;
    use warren_runtime::directory::{NotSent, SessionEvent};
    use warren_runtime::session::life::LINGER_MS;
    use warren_runtime::session::{BatchSender, Drive as _, Effect, Limits, Neighbours, Origin};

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
        let user = AddUser {
            name: "u".into(),
            password: None,
            tags: Vec::new(),
        };
        let bootstrap = Change::Bootstrap(Bootstrap {
            cluster_id: "c".into(),
            token_key: "key".into(),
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
        let (mut metadata, view) = (MetadataMachine::new(), View::new());
        metadata.apply(&meta, &bootstrap.encode(request), &mut Vec::new());
        view.publish(metadata.catalog().clone());
        let id = SessionId {
            node: 1,
            incarnation: 1,
            id: 1,
        };
        let address = ([127, 0, 0, 1], 0).into();
        let origin = Origin {
            peer: address,
            local: address,
            connected_at_ms: 0,
        };
        let (limits, rng) = (Arc::new(limits.clone()), StdRng::seed_from_u64(0));
        let mut state = State::new(
            Session::new(limits, &Neighbours::default(), id, origin, view, rng, 1),
            "u".into(),
        );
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
            assert!(matches!(&state.session.take_effects()[..], [Effect::EndSession(groups)] if *groups == [GROUP]));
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
