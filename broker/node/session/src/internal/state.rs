//! The state of an internal client. It implements `Protocol` without a wire format: it stores the
//! session's events until the owner takes them.
//!
//! The *owner* is the code that holds the internal client, such as a shovel. A *ledger* is a
//! channel's record of its unconfirmed publishes and unsettled deliveries. To *announce* a message
//! is to give its size before it is published, so that memory can be reserved. A *flush* sends the
//! waiting batches to the queues. A *bridge* is a shovel or a federation link.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use warren_directory::statistics::ClientGauges;
use warren_machines::auth::Principal;
use warren_machines::client::ChannelId;
use warren_machines::metadata::{Kind, Queue};
use warren_model::amqp10::message::IncomingMessage;
use warren_model::message::InvalidProperties;
use warren_model::message::format::MessageHead;
use warren_model::types::{Table, peek_properties};
use warren_proto::queue::LeaseHolder;
use warren_proto::record::{Delivery, Outcome as Settlement};

use super::{ForwardingOptions, OutgoingMessage, QueueFilter, ReceivedMessage, unavailable};
use crate::session::consume::ConsumeOptions;
use crate::session::describe::ProtocolDetails;
use crate::session::limits::{ADMISSION_POLL_INTERVAL_MS, LARGE_MESSAGE_BYTES};
use crate::session::publish::{Message, RouteTargets};
use crate::session::replies::{missing_reply_consumer_refusal, wants_direct_reply};
use crate::session::{
    Answer, CloseMode, Confirm, Deliverable, Event, NackCause, Protocol, ProtocolMemory,
    ProtocolName, Reason, Refusal, Request, Session, TagSelection, none_if_pending,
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
    response: Option<Result<Response, Refusal>>,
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
    tagged_deliveries: VecDeque<ReceivedMessage>,
    is_cancelling: bool,
    /// Whether the size of the next message was given, and the message waits for the node's memory
    /// limits to admit it.
    awaits_admission: bool,
    /// The bytes that were published since the batches were last sent to the queues.
    unflushed_bytes: usize,
    /// The last message, if it could not be sent at once. No other message may be published
    /// meanwhile.
    unsent_message: Option<UnsentMessage>,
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
enum UnsentMessage {
    /// A publish that waits for a permission check by the user's backend, or for the node's read
    /// lease on the metadata.
    Publish(Box<OutgoingMessage>),
    /// The message was refused after it had waited, and the caller has not taken the refusal yet.
    Refused(Refusal),
}

/// The result of a successful request.
pub enum Response {
    Answer(Answer),
    Message(Box<ReceivedMessage>),
}

impl Protocol for State {
    /// The label is that of AMQP 0-9-1, because RabbitMQ counts the HTTP API's messages under that
    /// protocol.
    fn name(&self) -> &'static ProtocolName {
        &ProtocolName {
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
            Event::VhostOpened(Ok(())) => match self.session.open_channel(1, true) {
                Ok(channel) => self.channel = Some(channel),
                Err(refusal) => self.fail(refusal),
            },
            Event::VhostOpened(Err(refusal)) => self.fail(refusal),
            Event::RequestAnswered(_, result) => self.response = Some(result.map(Response::Answer)),
            Event::ConfirmsDue(channel) => {
                let mut confirms = Vec::new();
                self.session.take_confirms(channel, &mut confirms);
                self.confirms.extend(confirms);
            }
            Event::Deliver(_, Deliverable::Delivery(delivery)) => {
                self.session
                    .adjust_queued_delivery_bytes(delivery.payload.len(), 0);
                self.deliveries.push_back(delivery);
                self.tag_deliveries_if_cancelling();
            }
            // Any other message is the answer to a get.
            Event::Deliver(_, parcel) => {
                let received = self.record_in_ledger(parcel);
                self.response = received.map(|received| Ok(Response::Message(Box::new(received))));
            }
            Event::ConsumerEnded(.., Some(refusal)) => self.fail(refusal),
            Event::ConsumerEnded(.., None) => {
                self.fail(Refusal::new(Reason::NotFound, "the queue was deleted"));
            }
            Event::RetryChecks => self.retry_unsent(),
            Event::CloseWithError(refusal) => self.fail(refusal),
            Event::Ended => {
                self.channel = None;
                self.awaits_admission = false;
                self.drop_deliveries();
                self.fail(unavailable("the cluster does not answer in time"));
            }
            // An internal client has no login, no socket, no link credit and no transactions.
            _ => {}
        }
    }

    fn run_deferred_work(&mut self) {
        self.unflushed_bytes = 0;
    }

    fn has_deferred_work(&self) -> bool {
        false
    }

    /// While a message waits for memory admission, the session has to poll, because no event
    /// reports freed memory or the end of an alarm.
    fn poll_interval_ms(&self) -> Option<u64> {
        self.awaits_admission.then_some(ADMISSION_POLL_INTERVAL_MS)
    }

    /// Reports a message that waits for memory admission as one byte of partial input, which keeps
    /// its memory reservation alive. The caller accounts for the message's real size.
    fn memory_usage(&self) -> ProtocolMemory {
        ProtocolMemory {
            partial_message_bytes: usize::from(self.awaits_admission),
            ..ProtocolMemory::default()
        }
    }

    fn listing_details(&self) -> ProtocolDetails {
        ProtocolDetails::default()
    }

    fn channel_gauges(&self, _: u16) -> ClientGauges {
        ClientGauges::default()
    }
}

impl State {
    /// Wraps a new session, which acts for `user` without a login.
    pub fn new(mut session: Session, user: Arc<Principal>) -> Self {
        session.log_in_internal_client(user);
        Self {
            session,
            channel: None,
            failure: None,
            is_closed: false,
            response: None,
            confirms: VecDeque::new(),
            forwarded_count: 0,
            consumer: None,
            deliveries: VecDeque::new(),
            tagged_deliveries: VecDeque::new(),
            is_cancelling: false,
            awaits_admission: false,
            unflushed_bytes: 0,
            unsent_message: None,
            unrouted_count: 0,
        }
    }

    /// Fails if the broker has ended the session, or has refused the last message after a wait.
    pub fn check_failure(&self) -> Result<(), Refusal> {
        if let Some(refusal) = &self.failure {
            return Err(refusal.clone());
        }
        if let Some(UnsentMessage::Refused(refusal)) = &self.unsent_message {
            return Err(refusal.clone());
        }
        Ok(())
    }

    /// The session's channel. Fails if the session has ended.
    fn channel(&self) -> Result<ChannelId, Refusal> {
        self.channel
            .ok_or_else(|| unavailable("the session has ended"))
    }

    /// Starts a request. [`State::take_response`] returns its result.
    pub fn start_request(&mut self, request: Request<'_>) -> Result<(), Refusal> {
        let channel = self.channel()?;
        self.session.start_request(channel, request);
        Ok(())
    }

    /// Takes the result of the last request, once it has arrived.
    pub fn take_response(&mut self) -> Option<Result<Response, Refusal>> {
        self.response.take()
    }

    /// Whether the size of the next message was given to [`State::announce_message_size`], and that
    /// message has not been published yet.
    pub(super) fn awaits_admission(&self) -> bool {
        self.awaits_admission
    }

    /// Records the size of the next message to publish. A large message has to wait at least until
    /// the session has run again, which decides whether the node admits it.
    pub(super) fn announce_message_size(&mut self, size: usize) {
        self.awaits_admission = true;
        self.session.record_body_size(size as u64);
        if size as u64 > LARGE_MESSAGE_BYTES {
            self.unflushed_bytes = UNFLUSHED_BYTES_MAX;
        }
    }

    /// Whether the last published message still waits for a check, or its refusal was not taken
    /// yet. No other message may be published meanwhile.
    pub fn has_unsent_message(&self) -> bool {
        self.unsent_message.is_some()
    }

    /// Whether flow control and the memory limits allow publishing the message given to
    /// [`State::announce_message_size`].
    pub(super) fn may_publish(&self) -> bool {
        self.session.wants_input()
            && !self.has_unsent_message()
            && self.unflushed_bytes < UNFLUSHED_BYTES_MAX
    }

    /// Publishes the message whose size was given to `State::announce_message_size`. If the message
    /// has to wait for the user's backend or the node's read lease, no other message may be
    /// published meanwhile, and [`State::check_failure`] reports a later refusal.
    ///
    /// # Panics
    ///
    /// If the previous message has not been sent yet.
    pub fn publish(&mut self, outgoing: &OutgoingMessage) -> Result<(), Refusal> {
        assert!(
            self.unsent_message.is_none(),
            "the owner has waited for room"
        );
        self.awaits_admission = false;
        self.route_and_send(outgoing)
    }

    /// Routes a message and sends it to its queues. If a check of its permissions or of the
    /// metadata is still pending, stores the message for a retry instead.
    fn route_and_send(&mut self, outgoing: &OutgoingMessage) -> Result<(), Refusal> {
        self.session.check_body_size(outgoing.body.len() as u64)?;
        let (head, body) = decode_head_and_body(outgoing)?;
        self.unflushed_bytes += head.properties.len() + body.len();

        // A message for one queue is routed by the queue's name, but stored with its own address.
        let forwarded = outgoing.forwarding.as_ref();
        let (exchange, routing_key) =
            match forwarded.and_then(|forwarded| forwarded.target_queue.as_ref()) {
                Some(queue) => ("", queue.as_str()),
                None => (outgoing.exchange.as_str(), outgoing.routing_key.as_str()),
            };
        let mut message = Message {
            exchange: exchange.into(),
            routing_key: routing_key.into(),
            head,
            body: std::slice::from_ref(&body).into(),
            is_mandatory: true,
            is_presettled: false,
        };
        let channel = self.channel()?;
        let Some(mut targets) = none_if_pending(self.session.route_for_channel(channel, &message))?
        else {
            self.unsent_message = Some(UnsentMessage::Publish(Box::new(outgoing.clone())));
            return Ok(());
        };
        message.exchange = outgoing.exchange.as_str().into();
        message.routing_key = outgoing.routing_key.as_str().into();

        if let Some(forwarded) = forwarded {
            self.forwarded_count += 1;
            self.restrict_targets(&forwarded.queue_filter, &mut targets);
        }
        let is_routed = self
            .session
            .send_routed_message(channel, &message, &targets, None);
        let is_retry = forwarded
            .is_some_and(|forwarded| matches!(forwarded.queue_filter, QueueFilter::Only(_)));
        if !is_routed && !is_retry {
            self.unrouted_count += 1;
        }
        Ok(())
    }

    /// Limits the targets of the latest forwarded message to `queues`. A queue that is left out
    /// because it is full is reported through `take_refused_publish`.
    fn restrict_targets(&mut self, queues: &QueueFilter, targets: &mut RouteTargets) {
        // From the first forwarded message on, the session records refusals instead of nacking.
        let misses = self.session.refused_publishes.get_or_insert_default();
        match queues {
            QueueFilter::All => {}
            QueueFilter::Except(full) => {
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
            QueueFilter::Only(group) => {
                targets.groups = [*group].into();
                targets.reply_requesters = Vec::new();
                targets.is_route_unknown = false;
                self.session.drop_deleted_queues(targets);
            }
        }
    }

    /// Tries again to send the stored message, now that its pending checks have finished.
    fn retry_unsent(&mut self) {
        let result = match self.unsent_message.take() {
            Some(UnsentMessage::Publish(outgoing)) => self.route_and_send(&outgoing),
            Some(UnsentMessage::Refused(refusal)) => Err(refusal),
            None => Ok(()),
        };
        if let Err(refusal) = result {
            self.unsent_message = Some(UnsentMessage::Refused(refusal));
        }
    }

    /// Returns true if an unroutable publish has not been reported yet, and counts that one as
    /// reported.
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
        match self.unsent_message.take() {
            None => Some(Ok(())),
            Some(UnsentMessage::Refused(refusal)) => Some(Err(refusal)),
            Some(waiting) => {
                self.unsent_message = Some(waiting);
                None
            }
        }
    }

    /// Takes the oldest report that a queue has refused a forwarded message: the message's sequence
    /// number, and the cause. Such a message is still acked once all its queues have answered, so
    /// these reports must be taken before confirms.
    pub fn take_refused_publish(&mut self) -> Option<(u64, NackCause)> {
        self.session.refused_publishes.as_mut()?.pop_front()
    }

    /// Takes the oldest confirm that has arrived.
    pub fn take_confirm(&mut self) -> Option<Confirm> {
        self.confirms.pop_front()
    }

    /// Starts the consumer, and returns its queue. `options` are its prefetch limit and its
    /// arguments; `lease_holder` is as in [`ConsumeOptions`].
    pub fn consume(
        &mut self,
        queue: &str,
        tag: &str,
        options: (u16, Table),
        lease_holder: Option<LeaseHolder>,
    ) -> Result<Arc<Queue>, Refusal> {
        let (prefetch, arguments) = options;
        let consume = ConsumeOptions {
            prefetch,
            arguments,
            lease_holder,
            ..ConsumeOptions::default()
        };
        let id = self.session.consume(self.channel()?, queue, tag, consume)?;

        let catalog = self.session.catalog();
        let source = catalog.require_queue(self.session.vhost(), queue)?;
        self.consumer = Some(StartedConsumer {
            id,
            queue_kind: source.kind,
        });
        self.is_cancelling = false;
        Ok(Arc::clone(source))
    }

    /// Ends the consumer. The deliveries that have arrived can still be taken and settled.
    pub fn cancel_consumer(&mut self) -> Result<(), Refusal> {
        self.is_cancelling = true;
        self.tag_deliveries_if_cancelling();
        // No consumer has the id 0, so without one the request succeeds at once.
        let id = self.consumer.map_or(0, |consumer| consumer.id);
        self.start_request(Request::CancelConsumer(id))
    }

    /// While the consumer is being cancelled, gives its waiting deliveries their delivery tags at
    /// once, because the session only records deliveries of a consumer that still exists.
    fn tag_deliveries_if_cancelling(&mut self) {
        if !self.is_cancelling {
            return;
        }
        while let Some(received) = self.tag_next_delivery() {
            self.tagged_deliveries.push_back(received);
        }
    }

    /// Takes the consumer's oldest delivery that has arrived.
    pub fn take_delivery(&mut self) -> Option<ReceivedMessage> {
        self.tagged_deliveries
            .pop_front()
            .or_else(|| self.tag_next_delivery())
    }

    /// Records the oldest waiting delivery as delivered, which assigns its delivery tag, and
    /// returns it. Skips deliveries that are unreadable or whose consumer has ended.
    fn tag_next_delivery(&mut self) -> Option<ReceivedMessage> {
        while let Some(delivery) = self.deliveries.pop_front() {
            self.session
                .adjust_queued_delivery_bytes(0, delivery.payload.len());
            if let Some(received) = self.record_in_ledger(Deliverable::Delivery(delivery)) {
                return Some(received);
            }
        }
        None
    }

    /// Records a message as delivered on the channel, which assigns its delivery tag. `None` if its
    /// consumer or the channel has ended, or the message is unreadable.
    fn record_in_ledger(&mut self, parcel: Deliverable) -> Option<ReceivedMessage> {
        let mut received = match &parcel {
            Deliverable::Delivery(delivery) => ReceivedMessage {
                delivery_tag: 0,
                message_count: 0,
                delivery: delivery.clone(),
                queue_kind: self.consumer?.queue_kind,
                marks: None,
            },
            Deliverable::GetOk {
                delivery,
                ready_count,
                kind,
                ..
            } => ReceivedMessage {
                delivery_tag: 0,
                message_count: *ready_count,
                delivery: delivery.clone(),
                queue_kind: *kind,
                marks: None,
            },
            Deliverable::DirectReply(_) => return None,
        };
        received.delivery_tag =
            self.session
                .deliver(self.channel?, parcel, |_, _, tag, content| {
                    received.marks = content.marks().cloned();
                    tag
                })?;
        Some(received)
    }

    /// Settles deliveries without waiting for their queue.
    pub fn settle(&mut self, tags: TagSelection, outcome: Settlement) -> Result<(), Refusal> {
        self.session.settle(self.channel()?, tags, outcome, None)
    }

    /// Ends the consumer, and requeues its messages with unchanged delivery counts.
    pub fn requeue_and_close_channel(&mut self) -> Result<(), Refusal> {
        self.drop_deliveries();
        self.session
            .close_channel(self.channel()?, Settlement::Release);
        Ok(())
    }

    /// Starts closing the session. The queues requeue its unsettled messages when they learn that
    /// it has ended.
    pub fn close(&mut self) {
        self.is_closed = true;
        self.session.begin_close(CloseMode::HangUp);
    }

    /// Closes the session, and keeps the error to report it to the caller. Does nothing if the
    /// session is closed already.
    fn fail(&mut self, refusal: Refusal) {
        if !self.is_closed {
            self.failure = Some(refusal);
            self.close();
        }
    }

    /// Discards the deliveries that the caller has not taken.
    fn drop_deliveries(&mut self) {
        let bytes = self
            .deliveries
            .iter()
            .map(|delivery| delivery.payload.len())
            .sum();
        self.session.adjust_queued_delivery_bytes(0, bytes);
        self.deliveries.clear();
        self.tagged_deliveries.clear();
    }
}

/// Decodes the head of a message to publish, and returns it with the body.
fn decode_head_and_body(outgoing: &OutgoingMessage) -> Result<(MessageHead, Bytes), Refusal> {
    let (mut head, body) = match &outgoing.properties {
        Some(properties) => {
            let summary = peek_properties(properties).map_err(InvalidProperties::from)?;
            if wants_direct_reply(&summary) {
                return Err(missing_reply_consumer_refusal());
            }
            let head = MessageHead::from_properties(properties.clone(), summary)?;
            (head, outgoing.body.clone())
        }
        None => {
            let amqp10 = IncomingMessage::read(&outgoing.body)
                .map_err(|error| Refusal::new(Reason::PreconditionFailed, error.to_string()))?;
            (amqp10.head, amqp10.body)
        }
    };
    if let Some(forwarded) = &outgoing.forwarding {
        apply_forwarding_options(&mut head, forwarded);
    }
    Ok((head, body))
}

/// Applies the options of a shovel or federation link to the head of the message that it forwards.
/// The message's user id is then not checked. If the message is for one named queue, its CC and BCC
/// headers are not used for routing.
fn apply_forwarding_options(head: &mut MessageHead, forwarded: &ForwardingOptions) {
    head.attributes.origin = forwarded.origin;
    head.attributes.is_possible_duplicate = forwarded.is_repeat;
    head.attributes
        .bridge_note
        .clone_from(&forwarded.bridge_note);
    head.user_id = None;
    if forwarded.target_queue.is_some() {
        head.attributes.carbon_copies = None;
    }
}

#[cfg(test)]
mod tests {
    use crate::session::lifecycle::SHUTDOWN_STAGE_TIMEOUT_MS;
    use crate::session::{
        BatchSender, Completion, DriveSession as _, Effect, Endpoints, Limits, SharedRegistries,
    };
    use rand::SeedableRng as _;
    use rand::rngs::StdRng;
    use warren_directory::budget::NodeMemory;
    use warren_directory::directory::{NotSent, SessionEvent};
    use warren_machines::auth::{
        BackendKind, DenialReason, ExternalAuthorization, PermissionSource,
    };
    use warren_machines::client::RequestKind;
    use warren_machines::metadata::{AddUser, Bootstrap, Change, MetadataMachine, RequestId, View};
    use warren_proto::machine::{Machine as _, Meta};
    use warren_proto::queue::Resync;
    use warren_proto::record::{Command, Events, SessionId};
    use warren_proto::{GroupId, NodeId};

    use super::*;

    const GROUP: GroupId = GroupId(7);

    struct Discard;

    impl BatchSender for Discard {
        fn send(&mut self, _: GroupId, _: bytes::Bytes) -> Result<(), NotSent> {
            Ok(())
        }

        fn resync(&mut self, _: GroupId, _: Resync) {}
    }

    fn open(limits: &Limits) -> State {
        open_as(limits, Principal::internal_user("u".into()))
    }

    fn answer(state: &mut State, answer: &Result<(), DenialReason>) {
        while let Some(Effect::CheckPermission(asking)) = state.session.take_effects().pop() {
            state.with_session(|session| {
                session.on_effect_completed(Completion::CheckPermission(
                    asking,
                    answer.clone(),
                    1_000,
                ))
            });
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
        let request = RequestId {
            node: NodeId(1),
            incarnation: 1,
            id: 1,
        };
        let meta = Meta {
            index: 1,
            term: 1,
            timestamp_ms: 1,
            version: 1,
        };
        let mut metadata = MetadataMachine::new();
        let view = View::new();
        metadata.apply(&meta, &bootstrap.encode(request), &mut Vec::new());
        view.publish(metadata.catalog().clone());
        let id = SessionId {
            node: NodeId(1),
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
            Session::new(
                limits,
                &SharedRegistries::default(),
                id,
                endpoints,
                view,
                rng,
                1,
            ),
            principal,
        );
        state.with_session(|session| session.open_vhost("v"));
        answer(&mut state, &Ok(()));
        assert!(matches!(state.take_response(), Some(Ok(_))));
        state.begin_turn(1);
        state
    }

    #[test]
    fn queues_are_told_of_the_end_once_they_have_applied_everything_or_time_is_up() {
        for is_applied in [true, false] {
            let mut state = open(&Limits::default());
            let channel = state.channel.expect("it is open");
            state
                .session
                .send_queue_request(GROUP, channel, RequestKind::Purge, &Command::Purge);
            state.close();
            state.end_turn(&mut Discard);
            assert!(!state.session.is_finished() && state.session.take_effects().is_empty());
            if is_applied {
                let events = Events {
                    group: GROUP,
                    last_applied_seq: 1,
                    ..Events::default()
                };
                state.with_session(|session| session.on_event(SessionEvent::QueueEvents(events)));
            } else {
                state.begin_turn(1 + SHUTDOWN_STAGE_TIMEOUT_MS);
            }
            state.end_turn(&mut Discard);
            assert!(state.session.is_finished());
            assert!(
                matches!(&state.session.take_effects()[..], [Effect::EndSession(groups, _)] if *groups == [GROUP])
            );
            let report = state
                .take_statistics_report()
                .expect("the last report is always due");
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
        let remote = ExternalAuthorization {
            backend,
            subject,
            password: None,
            allows_resources: false,
            allows_topics: false,
        };
        let user = Principal {
            rights: PermissionSource::Remote(remote),
            ..Principal::internal_user("u".into())
        };
        for given in [Ok(()), Err(DenialReason::Refused("no".into()))] {
            let mut state = open_as(&Limits::default(), user.clone());
            let message = OutgoingMessage {
                exchange: "amq.topic".into(),
                properties: Some("\0\0".into()),
                ..OutgoingMessage::default()
            };
            assert_eq!(
                (
                    state.publish(&message),
                    state.may_publish(),
                    state.take_send_result()
                ),
                (Ok(()), false, None)
            );
            answer(&mut state, &given);
            state.end_turn(&mut Discard);
            let signs = [
                state.may_publish(),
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
            ..Principal::internal_user("u".into())
        };
        let mut state = open_as(
            &Limits {
                wall_clock_ms: || 5,
                ..Limits::default()
            },
            user,
        );
        state.begin_turn(2);
        assert_eq!(
            state.check_failure().map_err(|refusal| refusal.reason),
            Err(Reason::Expired)
        );
    }

    #[test]
    fn a_large_message_waits_until_the_node_has_room() {
        let limits = Limits {
            in_flight_budget: NodeMemory::new(16 << 20),
            ..Limits::default()
        };
        let mut first = open(&limits);
        let mut second = open(&limits);
        for state in [&mut first, &mut second] {
            state.announce_message_size(9 << 20);
            assert!(!state.may_publish());
            state.end_turn(&mut Discard);
        }
        assert!(first.may_publish() && !second.may_publish());
        drop(first);
        second.begin_turn(second.next_tick_at_ms().expect("it checks again"));
        second.end_turn(&mut Discard);
        assert!(second.may_publish());
    }
}
