//! Turns what happens in the cluster into the flat list of [`Event`]s that a protocol gets.
//!
//! The *protocol* is the code that translates between the client's wire protocol and the session. A
//! *turn* is one pass in which a session handles what is waiting for it, such as the bytes of one
//! socket read. A *queue client* is the session's state for one queue: it batches commands, and
//! tracks their answers. Its *notices* report confirms, replies and timeouts. A protocol's
//! *machine* is a state machine that it keeps in the cluster, such as the MQTT store. A *group id*
//! identifies a queue in the cluster.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use warren_cluster::GroupId;
use warren_directory::directory::{DeletedObject, InboxBatch, SessionEvent};
use warren_directory::metrics::METRICS;
use warren_machines::auth::{DenialReason, Principal};
use warren_machines::base::PROTOCOL_DELIVERY_CONSUMER;
use warren_machines::client::{ChannelId, DeliveryAction, QueueNotice, RequestKind};
use warren_machines::metadata::Outcome;
use warren_proto::queue::reply::Kind as Reply;
use warren_proto::record::{Delivery, Events, Outcome as Settlement, StoredMessage};

use super::consume::UnsettledPolicy;
use super::counts::LimitUsage;
use super::ledger::PublishOutcome;
use super::lifecycle::SHUTDOWN_TEXT;
use super::operation::QueueRequest;
use super::publish::Message;
use super::{
    Answer, BackendCheck, CrashImpact, Deliverable, NO_CONSUMER, OutputBacklog, PendingOperation,
    Reason, Refusal, RenewalError, Session,
};
use crate::logins::LoginError;

/// What a session tells its protocol. An event for a channel that has closed meanwhile is ignored.
#[derive(Debug)]
pub enum Event {
    /// [`Session::log_in`] has succeeded. The fields are the highest limits that the protocol may
    /// offer, if its clients can be relayed to another broker during a migration.
    LoggedIn { channel_max: u16, frame_max: u32 },
    /// [`Session::log_in`] has failed, and the session is [refused](super::CloseMode::Refuse).
    LoginRefused(Refusal),
    /// The result of [`Session::open_vhost`]. After a refusal the protocol closes the connection.
    VhostOpened(Result<(), Refusal>),
    /// The result of [`Session::connect`]: the session's only channel. After a refusal the protocol
    /// closes the connection.
    Connected(Result<ChannelId, Refusal>),
    /// The result of [`Session::renew_token`]. After a refusal the protocol closes the connection.
    /// Otherwise it [checks](Session::check_permission) its links again, including the consumers
    /// with link credit.
    TokenRenewed(Result<(), RenewalError>),
    /// The user's permissions may have changed. The protocol [checks
    /// again](Session::recheck_permission) what it keeps for the client apart from consumers, such
    /// as subscriptions, and ends what is refused.
    RecheckPermissions,
    /// The pending checks, which waited for the user's backend or the node's read lease, have
    /// finished. The protocol must at once repeat each publish and check that was refused as
    /// [`Reason::AuthorizationPending`].
    RetryChecks,
    /// The result of the channel's [request](Session::start_request).
    RequestAnswered(ChannelId, Result<Answer, Refusal>),
    /// The channel has publisher confirms for the protocol to [take](Session::take_confirms). This
    /// is reported at the end of a turn.
    ConfirmsDue(ChannelId),
    /// A mandatory message of the transaction that is being committed has no queue.
    Returned(ChannelId, Box<Message<'static>>),
    /// A message for the client.
    Deliver(ChannelId, Deliverable),
    /// The consumer with this id and tag has ended. Without a refusal, its queue was deleted. With
    /// a refusal, its user has lost the permission, or the consumer has not settled a message in
    /// time. The client can still settle the deliveries that it has.
    ConsumerEnded(ChannelId, u32, String, Option<Refusal>),
    /// A consumer with link credit has held the deliveries with these tags for too long, and their
    /// messages are requeued. The consumer is paused until the client has settled those deliveries.
    DeliveriesTimedOut(ChannelId, Vec<u64>),
    /// The queue's answer to the [new link credit](Session::set_link_credit) of the consumer with
    /// this id. The last field is the approximate number of messages that are ready in the queue.
    CreditApplied(ChannelId, u32, u64),
    /// Whether this consumer with link credit is a quorum queue's single active consumer. A state
    /// may be repeated.
    ActiveStateChanged(ChannelId, u32, bool),
    /// The reply to the protocol's [call](Session::call_machine) to a state machine or stream. The
    /// number is the one that the protocol gave to that call.
    CallReplied(ChannelId, u8, Box<Result<Reply, Refusal>>),
    /// Messages that a protocol's own state machine, such as the MQTT store, has sent. This event
    /// precedes the replies that have arrived together with the messages.
    MachineDeliveries(Vec<Delivery>),
    /// A batch of messages from the node's MQTT inbox, with the positions of those that are for
    /// this client. The protocol must not keep the batch.
    InboxBatch(Arc<InboxBatch>, Vec<u32>),
    /// A notice that a protocol's own state machine, such as the MQTT store, has sent unasked. Only
    /// the protocol can decode it.
    MachineNotice(Bytes),
    /// The alarm that has [blocked](Session::block_for_alarm) the client is over.
    Unblocked,
    /// The protocol must send a heartbeat.
    HeartbeatDue,
    /// The client has missed its heartbeats. The protocol must end the connection.
    HeartbeatTimeout,
    /// The queue with this group id, which the session has used, was deleted.
    QueueDeleted(GroupId),
    /// The protocol must [close](super::CloseMode::WithError) the connection with this error.
    CloseWithError(Refusal),
    /// The session is ending, and has dropped all channels.
    Ended,
    /// The protocol answers the client's close now.
    CloseAnswerDue,
}

impl Event {
    /// The channel that the event is for; `None`: the connection.
    #[inline]
    pub fn channel(&self) -> Option<ChannelId> {
        match *self {
            Self::RequestAnswered(channel, _)
            | Self::ConfirmsDue(channel)
            | Self::Returned(channel, _)
            | Self::Deliver(channel, _)
            | Self::ConsumerEnded(channel, ..)
            | Self::DeliveriesTimedOut(channel, _)
            | Self::CreditApplied(channel, ..)
            | Self::CallReplied(channel, ..)
            | Self::ActiveStateChanged(channel, ..) => Some(channel),
            _ => None,
        }
    }
}

/// The result of the [`Effect`](super::Effect) with the same name.
#[derive(Debug)]
pub enum Completion {
    /// The outcome of a metadata change; `None` if the metadata group did not answer in time.
    ProposeChange(ChannelId, Option<Outcome>),
    DeleteExclusiveQueues,
    CountConnections(Option<ChannelId>, LimitUsage),
    LogIn(Result<Arc<Principal>, LoginError>),
    RenewToken(Result<Arc<Principal>, LoginError>),
    /// The permission check, the backend's answer, and the milliseconds for which an allowed
    /// permission may be cached.
    CheckPermission(Box<BackendCheck>, Result<(), DenialReason>, u64),
    AwaitSocketReads(ChannelId),
}

/// A batch of events from a queue, whose deliveries are being passed to the protocol. They are
/// passed one at a time, because each adds to the output, which may become full.
pub(super) struct QueueEventBatch {
    events: Events,
    deliveries: std::vec::IntoIter<Delivery>,
    backlog: OutputBacklog,
}

impl Session {
    /// Handles an event from the cluster. To be called through
    /// [`DriveSession::with_session`](super::DriveSession::with_session).
    pub fn on_event(&mut self, event: SessionEvent) {
        self.queues.ticks_since_last_event = 0;
        match event {
            SessionEvent::QueueEvents(events) => self.on_queue_events(events),
            SessionEvent::InboxBatch(round, picks) => self
                .pending_events
                .push_back(Event::InboxBatch(round, picks)),
            // Commands to the old leader, or its events, may have been lost.
            SessionEvent::LeaderChanged { group, .. } => {
                if let Some(client) = self.queues.existing_client(group) {
                    client.on_leader_changed(self.now_ms);
                }
            }
            SessionEvent::QueueDeleted { group } => self.on_queue_deleted(group),
            SessionEvent::QueueCrashed { group } => {
                let impact = self.collect_and_handle_notices(|session, notices| {
                    session.queues.on_crashed(group, notices)
                });
                if impact == CrashImpact::SessionMustEnd {
                    self.close_with_error(self.crash_refusal(group));
                }
            }
            SessionEvent::UserOrVhostDeleted(DeletedObject::User(name))
                if name == self.principal.name && self.principal.is_internal_user() =>
            {
                self.permissions.review.is_login_revoked = true;
                let text = format!("user '{name}' is deleted");
                self.close_with_error(Refusal::new(Reason::Forced, text));
            }
            SessionEvent::UserOrVhostDeleted(DeletedObject::Vhost(name)) if name == self.vhost => {
                let text = format!("vhost '{name}' is deleted");
                self.close_with_error(Refusal::new(Reason::Forced, text));
            }
            SessionEvent::UserOrVhostDeleted(_) => {}
            SessionEvent::Close { reason } => {
                self.close_with_error(Refusal::new(Reason::Forced, reason))
            }
            SessionEvent::Shutdown => {
                self.close_with_error(Refusal::new(Reason::Shutdown, SHUTDOWN_TEXT))
            }
            // A direct reply is delivered at most once, and cannot be fetched from a log later.
            SessionEvent::DirectReply(_) if self.output_backlog().is_overflowing() => {}
            SessionEvent::DirectReply(reply) => {
                let channel = reply.channel;
                self.pending_events
                    .push_back(Event::Deliver(channel, Deliverable::DirectReply(reply)));
            }
            SessionEvent::ReplyQueueStatus {
                channel,
                queue,
                exists,
            } => self.on_requester_status(channel, &queue, exists),
        }
    }

    /// Handles the result of an effect. To be called through
    /// [`DriveSession::with_session`](super::DriveSession::with_session).
    pub fn on_effect_completed(&mut self, completion: Completion) {
        match completion {
            Completion::ProposeChange(channel, outcome) => {
                self.on_removal_outcome(channel, outcome.as_ref());
                self.pending_proposal_count = self.pending_proposal_count.saturating_sub(1);
                self.resume_operation(channel, |session, operation| {
                    session.on_metadata_outcome(channel, operation, outcome)
                });
            }
            Completion::DeleteExclusiveQueues => self.finish_shutdown(),
            Completion::CountConnections(channel, others) => self.on_remote_counts(channel, others),
            Completion::LogIn(result) => self.on_login_checked(result),
            Completion::RenewToken(result) => self.on_token_checked(result),
            Completion::CheckPermission(asking, answer, ttl_ms) => {
                self.on_backend_answer(*asking, answer, ttl_ms);
            }
            Completion::AwaitSocketReads(channel) => {
                self.resume_operation(channel, |session, operation| {
                    session.retry_empty_get(channel, operation)
                });
            }
        }
    }

    /// Handles a batch of events from a queue's leader. Confirms and replies are handled at once.
    /// Deliveries are kept in `arrived`, and handled one by one as the protocol takes its events.
    fn on_queue_events(&mut self, mut events: Events) {
        assert!(
            self.current_event_batch.is_none(),
            "the protocol has not had the last events"
        );
        let Some(client) = self.queues.existing_client(events.group) else {
            return;
        };
        if let Some(published_ms) = client.oldest_confirmed_published_at_ms(&events) {
            let waited_ms = self.now_ms.saturating_sub(published_ms);
            METRICS
                .confirm_latency
                .observe(Duration::from_millis(waited_ms));
        }
        client.handle_events_before_deliveries(&events, self.now_ms, &mut self.queue_notices);

        let are_copies = events
            .deliveries
            .first()
            .is_some_and(|delivery| delivery.consumer == PROTOCOL_DELIVERY_CONSUMER);
        if are_copies {
            let copies = std::mem::take(&mut events.deliveries);
            self.pending_events
                .push_back(Event::MachineDeliveries(copies));
        }
        for (_, reply) in &events.replies {
            if let Some(Reply::Cancelled(cancelled)) = &reply.kind
                && cancelled.queue_ended
            {
                self.stop_routing_to(events.group);
            }
        }
        self.handle_queue_notices();

        self.current_event_batch = Some(QueueEventBatch {
            deliveries: std::mem::take(&mut events.deliveries).into_iter(),
            events,
            backlog: self.output_backlog(),
        });
    }

    /// Stops routing messages to a queue that was deleted, but may still be in this node's
    /// metadata.
    fn stop_routing_to(&mut self, group: GroupId) {
        let catalog = self.catalog();
        self.deleted_queues
            .retain(|other| *other != group && catalog.has_queue(*other));
        self.deleted_queues.push(group);
        self.route_cache.clear_if_larger_than(0);
    }

    /// Takes the next event for the protocol. The deliveries that have arrived come last.
    #[inline]
    pub(super) fn next_event(&mut self) -> Option<Event> {
        while self.pending_events.is_empty() && self.current_event_batch.is_some() {
            if let Some(event) = self.next_delivery() {
                return Some(event);
            }
        }
        self.pending_events.pop_front()
    }

    /// Handles the next delivery that has arrived, and returns its event if the client is to get
    /// it. If the output has no room, the delivery is skipped, and fetched again later.
    fn next_delivery(&mut self) -> Option<Event> {
        let unread_bytes = self.unread_bytes();
        let arrived = self.current_event_batch.as_mut()?;
        let Some(mut delivery) = arrived.deliveries.next() else {
            self.finish_event_batch();
            return None;
        };
        if StoredMessage::peek_is_possible_duplicate(&delivery.payload) {
            delivery.redelivered = true;
        }

        let events = &arrived.events;
        let group = events.group;
        let backlog = OutputBacklog {
            unwritten_bytes: unread_bytes,
            ..arrived.backlog
        };
        let is_skipped = self.queues.skip_if_full(events, &delivery, backlog);
        if is_skipped {
            return None;
        }

        let client = self.queues.existing_client(group)?;
        match client.accept_delivery(events, &delivery, self.now_ms) {
            DeliveryAction::Deliver => {
                // If the consumer has ended, its queue takes the message back.
                let consumer = self.consumers.get(&delivery.consumer)?;
                Some(Event::Deliver(
                    consumer.channel,
                    Deliverable::Delivery(delivery),
                ))
            }
            DeliveryAction::AnswerGet(channel, ready) => {
                self.on_get_answer(channel, group, delivery, ready)
            }
            DeliveryAction::Requeue => {
                self.requeue_unclaimed(group, &delivery);
                None
            }
            DeliveryAction::Drop => None,
        }
    }

    /// Ends the handling of a queue's events after their last delivery. Some replies, such as the
    /// one to a consumer's cancellation, must come after the deliveries.
    fn finish_event_batch(&mut self) {
        if let Some(arrived) = self.current_event_batch.take()
            && let Some(client) = self.queues.existing_client(arrived.events.group)
        {
            client.handle_events_after_deliveries(
                &arrived.events,
                self.now_ms,
                &mut self.queue_notices,
            );
        }
        self.enforce_output_budget();
        self.handle_queue_notices();
    }

    /// Passes a message that answers a get to the request that waits on the channel. `ready` is the
    /// number of messages left in the queue. Returns the event that delivers the message if the
    /// client has asked for it. A message that nobody waits for is requeued.
    fn on_get_answer(
        &mut self,
        channel: ChannelId,
        group: GroupId,
        delivery: Delivery,
        ready_count: u64,
    ) -> Option<Event> {
        match self.pending_operations.remove(&channel) {
            Some(PendingOperation::AwaitQueueReply(queue, QueueRequest::Get { no_ack, .. })) => {
                if no_ack && !queue.is_transient() {
                    self.queues.settle(
                        Settlement::Ack,
                        group,
                        delivery.number,
                        NO_CONSUMER,
                        self.now_ms,
                    );
                }
                let parcel = Deliverable::GetOk {
                    delivery,
                    ready_count,
                    group,
                    kind: queue.kind,
                    no_ack,
                };
                return Some(Event::Deliver(channel, parcel));
            }
            Some(PendingOperation::CopyHistory(history)) => {
                let step = self.on_history_message(channel, history, &delivery);
                self.apply_step_result(channel, step);
            }
            Some(unrelated) => {
                self.pending_operations.insert(channel, unrelated);
                self.requeue_unclaimed(group, &delivery);
            }
            None => self.requeue_unclaimed(group, &delivery),
        }
        None
    }

    /// Requeues a message that nobody waits for any more. That does not count as a failed delivery.
    pub(super) fn requeue_unclaimed(&mut self, group: GroupId, delivery: &Delivery) {
        let Delivery {
            number, consumer, ..
        } = *delivery;
        self.queues
            .settle(Settlement::Release, group, number, consumer, self.now_ms);
    }

    /// Fails the publishes and requests that wait for a deleted queue, and ends the session's
    /// consumers on it.
    fn on_queue_deleted(&mut self, group: GroupId) {
        self.collect_and_handle_notices(|session, notices| session.queues.remove(group, notices));
        self.pending_events.push_back(Event::QueueDeleted(group));
        for (id, _) in self.consumer_queues(Some(group)) {
            if let Some(consumer) = self.remove_consumer(id) {
                let event = Event::ConsumerEnded(consumer.channel, id, consumer.tag, None);
                self.pending_events.push_back(event);
            }
        }
    }

    /// Handles the confirms, replies and timeouts that the per-queue clients have reported so far.
    fn handle_queue_notices(&mut self) {
        self.collect_and_handle_notices(|_, _| {});
    }

    /// Runs `act`, which may add notices (confirms, replies, timeouts) of the per-queue clients to
    /// the list that it gets. Then handles all notices in that list.
    pub(super) fn collect_and_handle_notices<T>(
        &mut self,
        act: impl FnOnce(&mut Self, &mut Vec<QueueNotice>) -> T,
    ) -> T {
        let mut notices = std::mem::take(&mut self.queue_notices);
        let result = act(self, &mut notices);
        for notice in notices.drain(..) {
            if let Some(event) = self.on_notice(notice) {
                self.pending_events.push_back(event);
            }
        }
        self.queue_notices = notices;
        result
    }

    /// Handles one notice about a queue, such as a confirm, a reply or a timeout. Returns the event
    /// for the protocol if there is one. Notices for consumers and channels that have ended are
    /// ignored.
    fn on_notice(&mut self, notice: QueueNotice) -> Option<Event> {
        match notice {
            QueueNotice::Confirmed(channel, range) => {
                self.on_publish_outcome(channel, range, PublishOutcome::Stored);
                None
            }
            QueueNotice::Refused(channel, range, cause) => {
                self.on_publish_outcome(channel, range, PublishOutcome::Refused(cause));
                None
            }
            QueueNotice::LostWithQueue(channel, range) => {
                self.on_publish_outcome(channel, range, PublishOutcome::QueueDeleted);
                None
            }
            QueueNotice::GrantAnswered(id, ready) => {
                let consumer = self.consumers.get(&id)?;
                if consumer.has_link_credit {
                    return Some(Event::CreditApplied(consumer.channel, id, ready));
                }
                self.ledgers
                    .get_mut(consumer.channel)?
                    .shared_prefetch
                    .on_allowance_applied(id);
                None
            }
            QueueNotice::BacklogWaiting(id) => {
                let consumer = self.consumers.get(&id)?;
                self.ledgers
                    .get_mut(consumer.channel)?
                    .shared_prefetch
                    .on_backlog(id);
                None
            }
            QueueNotice::SingleActiveState(id, is_active) => {
                let consumer = self.consumers.get(&id)?;
                Some(Event::ActiveStateChanged(consumer.channel, id, is_active))
            }
            QueueNotice::AckOverdue(id, numbers) => self.time_out_deliveries(id, &numbers),
            QueueNotice::ConsumerTimedOut(id) => self.on_consumer_timed_out(id),
            QueueNotice::SessionLost => {
                let text = "the node was cut off from a queue's leader";
                self.close_with_error(Refusal::new(Reason::Forced, text));
                None
            }
            QueueNotice::Unsolicited(notice) => Some(Event::MachineNotice(notice)),
            QueueNotice::Reply(channel, RequestKind::Call(number), reply) => {
                Some(Event::CallReplied(channel, number, Box::new(Ok(reply))))
            }
            QueueNotice::Reply(channel, kind, _)
            | QueueNotice::QueueDeleted(channel, kind)
            | QueueNotice::QueueCrashed(channel, kind)
            | QueueNotice::RequestTimedOut(channel, kind) => match kind {
                // Nobody waits for a command that only restarts the queue's expiry.
                RequestKind::RecordUse => None,
                RequestKind::Call(number) => {
                    let text = "a queue or the sessions' store has no available leader";
                    let refusal = Refusal::new(Reason::InternalError, text);
                    Some(Event::CallReplied(channel, number, Box::new(Err(refusal))))
                }
                _ => {
                    self.on_removal_notice(channel, kind, &notice);
                    self.resume_operation(channel, |session, operation| {
                        session.on_queue_notice(channel, operation, &notice)
                    });
                    None
                }
            },
        }
    }

    /// Ends a consumer that its queue has cancelled because it held a message for too long.
    fn on_consumer_timed_out(&mut self, id: u32) -> Option<Event> {
        let consumer = if self.consumers.get(&id)?.has_link_credit {
            // The queue has only requeued the messages that have timed out. An ended link cannot
            // settle its other messages, so they are requeued too.
            self.stop_consumer(id, UnsettledPolicy::Requeue)?
        } else {
            self.remove_consumer(id)?
        };
        let text = format!(
            "delivery acknowledgement on channel {} timed out. Timeout value used: {} ms. This \
             timeout value can be configured, see consumers doc guide to learn more",
            consumer.channel.number, consumer.ack_timeout_ms
        );
        let refusal = Refusal::new(Reason::PreconditionFailed, text);
        Some(Event::ConsumerEnded(
            consumer.channel,
            id,
            consumer.tag,
            Some(refusal),
        ))
    }
}
