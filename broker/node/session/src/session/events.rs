//! Turns what happens in the cluster into the flat list of [`Event`]s that a protocol gets.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use warren_directory::directory::{Deleted, Round, SessionEvent};
use warren_directory::metrics::METRICS;
use warren_machines::auth::{Denial, Principal};
use warren_machines::base::COPIES;
use warren_machines::client::{Accepted, ChannelId, QueueNotice, RequestKind};
use warren_machines::metadata::Outcome;
use warren_proto::queue::reply::Kind as Reply;
use warren_proto::record::{Delivery, Events, Outcome as Settlement, Stored};

use super::counts::LimitUsage;
use super::ledger::PublishOutcome;
use super::life::SHUTDOWN_TEXT;
use super::operation::Asked;
use super::publish::Message;
use super::{
    Answer, Asking, Operation, OutputBacklog, Parcel, Reason, Refusal, RenewalError, Session,
};
use crate::logins::LoginError;

/// What a session tells its protocol. An event for a channel that has closed meanwhile is ignored.
#[derive(Debug)]
pub enum Event {
    /// [`Session::log_in`] has succeeded. A protocol whose clients can be relayed offers at most
    /// these limits.
    LoggedIn { channel_max: u16, frame_max: u32 },
    /// [`Session::log_in`] has failed, and the session is [refused](super::End::Refuse).
    LoginRefused(Refusal),
    /// The result of [`Session::open`]. After a refusal the protocol closes the connection.
    Opened(Result<(), Refusal>),
    /// The result of [`Session::connect`]: the session's only channel. After a refusal the protocol
    /// closes the connection.
    Connected(Result<ChannelId, Refusal>),
    /// The result of [`Session::renew`]. After a refusal the protocol closes the connection.
    /// Otherwise it [checks](Session::check) its links again, including the consumers with link
    /// credit.
    Renewed(Result<(), RenewalError>),
    /// The protocol [reviews](Session::review) what it holds other than consumers, and ends what is
    /// refused.
    Review,
    /// The protocol repeats at once each publish and check that was refused as
    /// [`Reason::Undecided`].
    Decided,
    /// The result of the channel's [request](Session::request).
    Answered(ChannelId, Result<Answer, Refusal>),
    /// The turn ends, and the channel has confirms to [take](Session::take_confirms).
    ConfirmsDue(ChannelId),
    /// A mandatory message of the transaction that is being committed has no queue.
    Returned(ChannelId, Box<Message<'static>>),
    /// A message for the client.
    Deliver(ChannelId, Parcel),
    /// The consumer with this id and tag has ended, because of its queue, or with this error
    /// because of its user's permissions or because it has not settled a message in time. The
    /// client can still settle what it has.
    ConsumerEnded(ChannelId, u32, String, Option<Refusal>),
    /// A consumer with link credit has held the deliveries with these tags for too long, and their
    /// messages are requeued. It is paused until the client has settled them.
    TimedOut(ChannelId, Vec<u64>),
    /// The answer to this consumer's [grant](Session::grant), with about how many messages are
    /// ready.
    Granted(ChannelId, u32, u64),
    /// Whether this consumer with link credit is a quorum queue's single active consumer. A state
    /// may be repeated.
    Active(ChannelId, u32, bool),
    /// The answer to the [call](Session::call) with this number.
    Replied(ChannelId, u8, Box<Result<Reply, Refusal>>),
    /// A protocol's machine sends messages, which precede the answers that have come with them.
    Copies(Vec<Delivery>),
    /// The inbox has the messages at these positions for the client. The protocol must not keep the
    /// round.
    Round(Arc<Round>, Vec<u32>),
    /// A protocol's machine tells the session something that it has not asked for.
    Told(Bytes),
    /// The alarm that has [blocked](Session::block) the client is over.
    Unblocked,
    /// The protocol must send a heartbeat.
    HeartbeatDue,
    /// The client has missed its heartbeats. The protocol must end the connection.
    Silent,
    /// The queue with this group id, which the session has used, was deleted.
    QueueGone(u64),
    /// The protocol must [close](super::End::Fault) the connection with this error.
    Close(Refusal),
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
            Self::Answered(channel, _)
            | Self::ConfirmsDue(channel)
            | Self::Returned(channel, _)
            | Self::Deliver(channel, _)
            | Self::ConsumerEnded(channel, ..)
            | Self::TimedOut(channel, _)
            | Self::Granted(channel, ..)
            | Self::Replied(channel, ..)
            | Self::Active(channel, ..) => Some(channel),
            _ => None,
        }
    }
}

/// The result of the [`Effect`](super::Effect) with the same name.
#[derive(Debug)]
pub enum Completion {
    /// `None`: the metadata group did not answer in time.
    Submit(ChannelId, Option<Outcome>),
    EndExclusive,
    CountConnections(Option<ChannelId>, LimitUsage),
    LogIn(Result<Arc<Principal>, LoginError>),
    Renew(Result<Arc<Principal>, LoginError>),
    /// With the milliseconds after which a grant has to be asked for again.
    Ask(Box<Asking>, Result<(), Denial>, u64),
    CatchUp(ChannelId),
}

/// A queue's events whose deliveries are being passed on. They are accepted one at a time, because
/// each fills the output.
pub(super) struct Arrived {
    events: Events,
    deliveries: std::vec::IntoIter<Delivery>,
    backlog: OutputBacklog,
}

impl Session {
    /// Handles an event from the cluster. To be called through [`Drive::act`](super::Drive::act).
    pub fn on_event(&mut self, event: SessionEvent) {
        self.queues.silent_ticks = 0;
        match event {
            SessionEvent::Events(events) => self.on_queue_events(events),
            SessionEvent::Round(round, picks) => self.events.push_back(Event::Round(round, picks)),
            // Commands to the old leader, or its events, may have been lost.
            SessionEvent::Leader { group, .. } => {
                if let Some(client) = self.queues.known(group) {
                    client.rewind(self.now_ms);
                }
            }
            SessionEvent::QueueGone { group } => self.on_queue_gone(group),
            SessionEvent::QueueCrashed { group } => {
                if self.notify(|session, out| session.queues.crashed(group, out)) {
                    self.fail(Refusal::new(
                        Reason::InternalError,
                        self.crashed_text(group),
                    ));
                }
            }
            SessionEvent::Deleted(Deleted::User(name))
                if name == self.principal.name && self.principal.is_local() =>
            {
                self.permissions.review.is_revoked = true;
                self.fail(Refusal::new(
                    Reason::Forced,
                    format!("user '{name}' is deleted"),
                ));
            }
            SessionEvent::Deleted(Deleted::Vhost(name)) if name == self.vhost => {
                self.fail(Refusal::new(
                    Reason::Forced,
                    format!("vhost '{name}' is deleted"),
                ));
            }
            SessionEvent::Deleted(_) => {}
            SessionEvent::Close { reason } => self.fail(Refusal::new(Reason::Forced, reason)),
            SessionEvent::Shutdown => self.fail(Refusal::new(Reason::Shutdown, SHUTDOWN_TEXT)),
            // A direct reply is delivered at most once, and cannot be fetched from a log later.
            SessionEvent::Reply(_) if self.backlog().is_overflowing() => {}
            SessionEvent::Reply(reply) => self
                .events
                .push_back(Event::Deliver(reply.channel, Parcel::Reply(reply))),
            SessionEvent::ReplyQueueStatus {
                channel,
                queue,
                exists,
            } => self.on_requester(channel, &queue, exists),
        }
    }

    /// Handles the result of an effect. To be called through [`Drive::act`](super::Drive::act).
    pub fn complete(&mut self, completion: Completion) {
        match completion {
            Completion::Submit(channel, outcome) => {
                self.submitted = self.submitted.saturating_sub(1);
                self.resume(channel, |session, operation| {
                    session.on_outcome(channel, operation, outcome)
                });
            }
            Completion::EndExclusive => self.on_exclusive_deleted(),
            Completion::CountConnections(channel, others) => self.on_other_counts(channel, others),
            Completion::LogIn(result) => self.on_login_checked(result),
            Completion::Renew(result) => self.on_token_checked(result),
            Completion::Ask(asking, answer, ttl_ms) => self.on_asked(*asking, answer, ttl_ms),
            Completion::CatchUp(channel) => {
                self.resume(channel, |session, operation| {
                    session.on_caught_up(channel, operation)
                });
            }
        }
    }

    fn on_queue_events(&mut self, mut events: Events) {
        assert!(
            self.arrived.is_none(),
            "the protocol has not had the last events"
        );
        let Some(client) = self.queues.known(events.group) else {
            return;
        };
        if let Some(published_ms) = client.oldest_confirmed_ms(&events) {
            let waited_ms = self.now_ms.saturating_sub(published_ms);
            METRICS.confirm.observe(Duration::from_millis(waited_ms));
        }
        client.apply(&events, self.now_ms, &mut self.notices);
        if events
            .deliveries
            .first()
            .is_some_and(|delivery| delivery.consumer == COPIES)
        {
            self.events
                .push_back(Event::Copies(std::mem::take(&mut events.deliveries)));
        }
        for (_, reply) in &events.replies {
            if matches!(&reply.kind, Some(Reply::Cancelled(cancelled)) if cancelled.queue_ended) {
                self.stop_routing_to(events.group);
            }
        }
        self.notify(|_, _| {});
        self.arrived = Some(Arrived {
            deliveries: std::mem::take(&mut events.deliveries).into_iter(),
            events,
            backlog: self.backlog(),
        });
    }

    fn stop_routing_to(&mut self, group: u64) {
        let catalog = self.catalog();
        self.ended_queues
            .retain(|other| *other != group && catalog.has_queue(*other));
        self.ended_queues.push(group);
        self.routes.trim(0);
    }

    #[inline]
    pub(super) fn next_event(&mut self) -> Option<Event> {
        while self.events.is_empty() && self.arrived.is_some() {
            if let Some(event) = self.next_delivery() {
                return Some(event);
            }
        }
        self.events.pop_front()
    }

    /// Decides what becomes of the next delivery that has arrived. If the output has no room, it is
    /// fetched again later.
    fn next_delivery(&mut self) -> Option<Event> {
        let bytes = self.unread_bytes();
        let now_ms = self.now_ms;
        let arrived = self.arrived.as_mut()?;
        let Some(mut delivery) = arrived.deliveries.next() else {
            // Some replies, such as the one to a consumer's cancellation, come after the
            // deliveries.
            if let Some(client) = self.queues.known(arrived.events.group) {
                client.finish(&arrived.events, now_ms, &mut self.notices);
            }
            self.arrived = None;
            self.notify(|session, _| session.count_unread());
            return None;
        };
        delivery.redelivered |= Stored::peek_repeat(&delivery.payload);
        let events = &arrived.events;
        let group = arrived.events.group;
        if self.queues.skip(
            events,
            &delivery,
            OutputBacklog {
                bytes,
                ..arrived.backlog
            },
        ) {
            return None;
        }
        match self.queues.known(group)?.accept(events, &delivery, now_ms) {
            // If the consumer has ended, its queue takes the message back.
            Accepted::Deliver => {
                return Some(Event::Deliver(
                    self.consumers.get(&delivery.consumer)?.channel,
                    Parcel::Delivery(delivery),
                ));
            }
            Accepted::Got(channel, ready) => match self.operations.remove(&channel) {
                Some(Operation::Queue(queue, Asked::Get { no_ack, .. })) => {
                    if no_ack && !queue.is_transient() {
                        self.queues
                            .settle(Settlement::Ack, group, delivery.seq, 0, self.now_ms);
                    }
                    let got = Parcel::Got {
                        delivery,
                        ready,
                        group,
                        kind: queue.kind,
                        no_ack,
                    };
                    return Some(Event::Deliver(channel, got));
                }
                Some(Operation::CopyHistory(history)) => {
                    let progress = self.copy_history(channel, history, &delivery);
                    self.proceed(channel, progress);
                }
                other => {
                    self.operations
                        .extend(other.map(|operation| (channel, operation)));
                    self.give_back(group, &delivery);
                }
            },
            Accepted::Return => self.give_back(group, &delivery),
            Accepted::Drop => {}
        }
        None
    }

    /// Requeues a message that nobody waits for any more. That does not count as a failed delivery.
    pub(super) fn give_back(&mut self, group: u64, delivery: &Delivery) {
        self.queues.settle(
            Settlement::Release,
            group,
            delivery.seq,
            delivery.consumer,
            self.now_ms,
        );
    }

    fn on_queue_gone(&mut self, group: u64) {
        self.notify(|session, out| session.queues.remove(group, out));
        self.events.push_back(Event::QueueGone(group));
        for (id, _) in self.consumer_queues(Some(group)) {
            let ended = self.remove_consumer(id);
            self.events
                .extend(ended.map(|consumer| {
                    Event::ConsumerEnded(consumer.channel, id, consumer.tag, None)
                }));
        }
    }

    /// Handles the notices of queue clients that are waiting, and those that `act` adds.
    pub(super) fn notify<T>(
        &mut self,
        act: impl FnOnce(&mut Self, &mut Vec<QueueNotice>) -> T,
    ) -> T {
        let mut notices = std::mem::take(&mut self.notices);
        let result = act(self, &mut notices);
        for notice in notices.drain(..) {
            let event = self.on_notice(notice);
            self.events.extend(event);
        }
        self.notices = notices;
        result
    }

    fn on_notice(&mut self, notice: QueueNotice) -> Option<Event> {
        let channel_of = |id| self.consumers.get(&id).map(|consumer| consumer.channel);
        match notice {
            QueueNotice::Confirmed(channel, range) => {
                self.on_published(channel, range, PublishOutcome::Stored)
            }
            QueueNotice::Refused(channel, range, why) => {
                self.on_published(channel, range, PublishOutcome::Refused(why))
            }
            QueueNotice::Lost(channel, range) => {
                self.on_published(channel, range, PublishOutcome::Lost)
            }
            QueueNotice::Granted(id, ready) if self.consumers.get(&id)?.is_link => {
                return Some(Event::Granted(channel_of(id)?, id, ready));
            }
            QueueNotice::Granted(id, _) => {
                self.ledgers.get(channel_of(id)?)?.prefetch.on_applied(id)
            }
            QueueNotice::MoreWaits(id) => {
                self.ledgers.get(channel_of(id)?)?.prefetch.on_backlog(id)
            }
            QueueNotice::Active(id, is_active) => {
                return Some(Event::Active(channel_of(id)?, id, is_active));
            }
            QueueNotice::Overdue(id, seqs) => return self.time_out(id, &seqs),
            QueueNotice::ConsumerTimedOut(id) => {
                // The queue has only requeued the messages that have timed out, and a link can
                // settle no others.
                let is_link = self.consumers.get(&id)?.is_link;
                let consumer = if is_link {
                    self.stop_consumer(id, true)
                } else {
                    self.remove_consumer(id)
                }?;
                let text = format!(
                    "delivery acknowledgement on channel {} timed out. Timeout value used: {} ms. \
                     This timeout value can be configured, see consumers doc guide to learn more",
                    consumer.channel.number, consumer.timeout_ms
                );
                let refusal = Refusal::new(Reason::PreconditionFailed, text);
                return Some(Event::ConsumerEnded(
                    consumer.channel,
                    id,
                    consumer.tag,
                    Some(refusal),
                ));
            }
            QueueNotice::Forgotten => self.fail(Refusal::new(
                Reason::Forced,
                "the node was cut off from a queue's leader",
            )),
            QueueNotice::Told(notice) => return Some(Event::Told(notice)),
            QueueNotice::Reply(channel, RequestKind::Call(number), reply) => {
                return Some(Event::Replied(channel, number, Box::new(Ok(reply))));
            }
            QueueNotice::Reply(channel, asked, _)
            | QueueNotice::Ended(channel, asked)
            | QueueNotice::Crashed(channel, asked)
            | QueueNotice::TimedOut(channel, asked) => match asked {
                RequestKind::Use => {}
                RequestKind::Call(number) => {
                    let refusal = Refusal::new(
                        Reason::InternalError,
                        "a queue or the sessions' store has no available leader",
                    );
                    return Some(Event::Replied(channel, number, Box::new(Err(refusal))));
                }
                _ => self.resume(channel, |session, operation| {
                    session.on_queue_notice(channel, operation, &notice)
                }),
            },
        }
        None
    }
}
