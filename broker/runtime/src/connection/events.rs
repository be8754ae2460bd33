//! Events that do not come from the socket: answers and deliveries of queues, new leaders, deleted queues, and outcomes
//! of metadata changes.

use warren_codec::amqp091::ReplyCode;
use warren_core::metadata::Outcome;
use warren_core::queue::client::{Accepted, ChannelId, QueueNotice};
use warren_proto::record::{Delivery, Events, NumberRange};

use super::Connection;
use crate::direct_reply::AcceptedReply;
use crate::session::PublishOutcome;

impl Connection {
    /// Confirms, answers and deliveries from a queue's leader.
    pub fn on_events(&mut self, events: &Events) {
        if !self.client.session.begin_events(events, &mut self.notices) {
            return;
        }
        let mut notices = std::mem::take(&mut self.notices);
        self.dispatch(&mut notices);
        let mut unwritten = self.unwritten();
        for delivery in &events.deliveries {
            unwritten.bytes = self.client.output.len();
            match self.client.session.accept(events, delivery, unwritten) {
                Accepted::Drop | Accepted::Return => {}
                Accepted::Deliver => self.deliver(delivery),
                Accepted::Got(id, ready) => {
                    if let Some(channel) = self.channels.get_mut(&id.number).filter(|channel| channel.id() == id) {
                        channel.got(&mut self.client, events.group, delivery, ready);
                        self.resumable.push(id.number);
                    } else {
                        self.client.session.give_back(events.group, delivery);
                    }
                }
            }
        }
        self.client.session.finish_events(events, &mut notices);
        self.dispatch(&mut notices);
        self.count_unread();
        self.notices = notices;
    }

    fn deliver(&mut self, delivery: &Delivery) {
        // If the channel has closed, cancelling the consumer returns the message to the queue.
        let Some(consumer) = self.client.session.consumers.get(&delivery.consumer) else {
            return;
        };
        let id = consumer.channel;
        if let Some(channel) = self.channels.get_mut(&id.number).filter(|channel| channel.id() == id) {
            channel.deliver(&mut self.client, delivery);
        }
    }

    /// Resends the commands that a queue has not applied, because it has a new leader or messages to or from its leader
    /// may have been lost.
    pub fn on_leader(&mut self, group: u64) {
        self.client.session.on_leader(group);
    }

    /// A queue was deleted.
    pub fn on_queue_gone(&mut self, group: u64) {
        let mut notices = std::mem::take(&mut self.notices);
        self.client.session.queues.remove(group, &mut notices);
        self.dispatch(&mut notices);
        self.notices = notices;
        for (id, consumer) in self.client.session.remove_consumers_of(group) {
            if let Some(channel) = self.channels.get_mut(&consumer.channel.number) {
                channel.consumer_ended(&mut self.client, id, &consumer.tag);
            }
        }
    }

    /// Most replicas of a queue have crashed, and stay down.
    pub fn on_queue_crashed(&mut self, group: u64) {
        let mut notices = std::mem::take(&mut self.notices);
        let must_end = self.client.session.queues.crashed(group, &mut notices);
        self.dispatch(&mut notices);
        self.notices = notices;
        if must_end {
            let text = self.client.session.crashed_text(group);
            self.on_close(ReplyCode::InternalError, &text);
        }
    }

    /// A queue has ended a consumer because a message stayed unacknowledged for too long.
    pub(super) fn on_consumer_timed_out(&mut self, id: u32) {
        let Some(consumer) = self.client.session.consumers.remove(&id) else {
            return;
        };
        let number = consumer.channel.number;
        let channel = self.channels.get_mut(&number);
        let Some(channel) = channel.filter(|channel| channel.id() == consumer.channel) else {
            return;
        };
        if let Err(fault) = channel.consumer_timed_out(&mut self.client, id, &consumer) {
            self.fault(number, fault);
        }
    }

    /// Ends a consumer and tells the client.
    pub(super) fn end_consumer(&mut self, id: u32) {
        let Some(of) = self.client.session.consumers.get(&id).map(|consumer| consumer.channel) else {
            return;
        };
        if let Some(channel) = self.channels.get_mut(&of.number).filter(|channel| channel.id() == of) {
            channel.end_consumer(&mut self.client, id);
        }
    }

    /// The outcome of a metadata change that [`Effect::Submit`](super::Effect::Submit) has proposed. `None`: the
    /// metadata group did not answer in time.
    pub fn on_outcome(&mut self, id: ChannelId, outcome: Option<Outcome>) {
        self.client.session.submitted = self.client.session.submitted.saturating_sub(1);
        let Some(channel) = self.channels.get_mut(&id.number).filter(|channel| channel.id() == id) else {
            return;
        };
        let result = channel.on_outcome(&mut self.client, outcome);
        self.resumable.push(id.number);
        if let Err(fault) = result {
            self.fault(id.number, fault);
        }
    }

    /// Continues a channel's basic.get once all connections of the node have read their input, as
    /// [`Effect::CatchUp`](super::Effect::CatchUp) has asked for.
    pub fn on_caught_up(&mut self, id: ChannelId) {
        if let Some(channel) = self.channels.get_mut(&id.number).filter(|channel| channel.id() == id) {
            channel.on_caught_up(&mut self.client);
            self.resumable.push(id.number);
        }
    }

    /// A direct reply for one of the channels.
    pub fn on_reply(&mut self, accepted: AcceptedReply) {
        // Drop the reply if the node is over its memory limit and the client's output is full. Direct replies are
        // delivered at most once, and cannot be fetched from a log later.
        if self.unread.is_node_above(1) && self.client.output.len() >= self.unread_max() {
            return;
        }
        let id = accepted.channel;
        if let Some(channel) = self.channels.get_mut(&id.number).filter(|channel| channel.id() == id) {
            channel.deliver_reply(&mut self.client, accepted);
        }
    }

    /// The answer to [`Effect::AskReply`](super::Effect::AskReply): whether the requester with the generated name
    /// `queue` still exists.
    pub fn on_reply_queue(&mut self, id: ChannelId, queue: &str, exists: bool) {
        let Some(channel) = self.channels.get_mut(&id.number).filter(|channel| channel.id() == id) else {
            return;
        };
        let result = channel.on_pseudo_queue_found(&mut self.client, queue, exists);
        self.resumable.push(id.number);
        if let Err(fault) = result {
            self.fault(id.number, fault);
        }
    }

    fn on_publish_outcome(&mut self, id: ChannelId, range: NumberRange, outcome: PublishOutcome) {
        if let Some(channel) = self.channels.get_mut(&id.number).filter(|channel| channel.id() == id) {
            channel.on_publish_outcome(&mut self.client, range, outcome);
            self.resume_after_commit(id.number);
        }
    }

    pub(super) fn dispatch(&mut self, notices: &mut Vec<QueueNotice>) {
        for notice in notices.drain(..) {
            let (id, notice) = match notice {
                QueueNotice::Confirmed(id, range) => {
                    self.on_publish_outcome(id, range, PublishOutcome::Stored);
                    continue;
                }
                QueueNotice::Refused(id, range) => {
                    self.on_publish_outcome(id, range, PublishOutcome::Refused);
                    continue;
                }
                QueueNotice::Lost(id, range) => {
                    self.on_publish_outcome(id, range, PublishOutcome::Lost);
                    continue;
                }
                QueueNotice::ConsumerTimedOut(consumer) => {
                    self.on_consumer_timed_out(consumer);
                    continue;
                }
                QueueNotice::ReaderLost(consumer) => {
                    self.end_consumer(consumer);
                    continue;
                }
                QueueNotice::MoreWaits(consumer) => {
                    let of = self
                        .client
                        .session
                        .consumers
                        .get(&consumer)
                        .map(|consumer| consumer.channel);
                    if let Some(id) = of
                        && let Some(channel) = self.channels.get_mut(&id.number).filter(|channel| channel.id() == id)
                    {
                        channel.on_backlog(&mut self.client, consumer);
                    }
                    continue;
                }
                QueueNotice::Forgotten => {
                    self.fault(0, crate::session::events::forgotten().into());
                    continue;
                }
                QueueNotice::Answer(id, ..)
                | QueueNotice::Ended(id, _)
                | QueueNotice::Crashed(id, _)
                | QueueNotice::TimedOut(id, _) => (id, notice),
            };
            let Some(channel) = self.channels.get_mut(&id.number).filter(|channel| channel.id() == id) else {
                continue;
            };
            let result = channel.on_answer(&mut self.client, &notice);
            self.resumable.push(id.number);
            if let Err(fault) = result {
                self.fault(id.number, fault);
            }
        }
    }
}
