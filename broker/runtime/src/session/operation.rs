//! Requests that wait for answers of queues or the metadata group.

use std::sync::Arc;

use warren_core::metadata::{self, Change, DeclareQueue, Kind, Outcome, Queue, Resource};
use warren_core::name::QueueName;
use warren_core::queue::client::{ChannelId, QueueNotice};
use warren_proto::queue::reply::Kind as Reply;

use super::history::History;
use super::{Effect, Event, Reason, Refusal, Session};

/// What a request waits for.
#[derive(Debug)]
pub enum Operation {
    /// Waits for the message and consumer counts of an existing queue. `declare` is set for a queue.declare that is not
    /// passive: the queue is declared again if it turns out to be deleted.
    Count { queue: QueueName, declare: Option<Box<DeclareQueue>> },
    /// Waits until the metadata group has added a queue.
    Declare,
    /// First step of queue.delete: waits until the queue has refused it or has shut down. After a shutdown, `Remove`
    /// removes the queue from the metadata.
    Delete { queue: Arc<Queue> },
    /// Waits until the metadata group has removed the queue, which had this many messages.
    Remove { messages: u64 },
    /// Waits until the queue has dropped its ready messages.
    Purge { queue: QueueName },
    /// Waits for one message.
    Get {
        queue: Arc<Queue>,
        no_ack: bool,
        /// The queue's [`PublishCounts`](super::catch_up::PublishCounts) value before the get was sent. `None` for the
        /// second attempt, whose answer "empty" is final.
        publish_count: Option<u64>,
    },
    /// Waits until the queue has started a consumer.
    Attach { consumer: u32, queue: Arc<Queue> },
    /// Waits until the queue has ended a consumer.
    Cancel { consumer: u32 },
    /// Waits until the metadata group has changed an exchange or a binding.
    Change,
    /// Waits until the metadata group has added a binding to an exchange with a history. `CopyHistory` follows.
    Bind(Box<History>),
    /// Copies the exchange's last messages to the new target.
    CopyHistory(Box<History>),
    /// Waits for the user's channel counts on the other nodes.
    OpenChannel,
    /// Waits until another node has said whether the requester with this reply-to name still exists.
    FindRequester { name: QueueName, until_ms: u64 },
}

/// Whether a request is done.
#[derive(Debug)]
pub enum Progress {
    Pending(Operation),
    Done(Answer),
}

/// The result of a successful request.
#[derive(Debug, PartialEq)]
pub enum Answer {
    /// The queue exists.
    Queue {
        name: QueueName,
        /// The number of messages that are ready for delivery.
        ready: u64,
        consumers: u64,
    },
    /// The queue has dropped this many messages.
    Purged(u64),
    /// The queue was deleted with this many messages, or did not exist.
    Deleted(u64),
    /// basic.get found no message. If there is one, it comes as a delivery and not as an answer. The group id and
    /// kind are the queue's.
    Empty(u64, Kind),
    /// The consumer has started.
    Attached,
    /// The consumer has ended.
    Cancelled { consumer: u32, tag: String },
    /// The exchange, binding or channel is as requested.
    Changed,
}

/// RabbitMQ's text for a queue whose process is gone.
fn has_crashed(queue: &Resource) -> String {
    format!("{queue} has crashed and failed to restart")
}

fn unavailable(text: &str) -> Refusal {
    Refusal::new(Reason::InternalError, text)
}

impl Session {
    /// The answer to a channel's request, if it is done. Otherwise [`Event::Answered`] or [`Event::Got`] follows, and the
    /// channel must make no other request until then.
    pub fn wait_for(&mut self, channel: ChannelId, progress: Progress) -> Option<Answer> {
        match progress {
            Progress::Done(answer) => Some(answer),
            Progress::Pending(operation) => {
                self.operations.insert(channel, operation);
                None
            }
        }
    }

    /// Continues the request that a channel waits for, if there is one.
    pub(super) fn resume(
        &mut self,
        channel: ChannelId,
        step: impl FnOnce(&mut Self, Operation) -> Result<Progress, Refusal>,
    ) {
        if let Some(operation) = self.operations.remove(&channel) {
            let progress = step(self, operation);
            self.proceed(channel, progress);
        }
    }

    pub(super) fn proceed(&mut self, channel: ChannelId, progress: Result<Progress, Refusal>) {
        let result = progress.map(|progress| self.wait_for(channel, progress)).transpose();
        self.events.extend(result.map(|result| Event::Answered(channel, result)));
    }

    /// The refusal for a queue that does not exist.
    pub(crate) fn no_queue(&self, queue: &str) -> Refusal {
        metadata::Refusal::NoQueue(Resource::queue(&self.vhost, queue)).into()
    }

    /// Continues an operation whose queue has answered, was deleted, or did not answer in time. Answers that do not
    /// belong to the operation leave it pending.
    pub(super) fn on_answer(
        &mut self,
        channel: ChannelId,
        operation: Operation,
        notice: &QueueNotice,
    ) -> Result<Progress, Refusal> {
        match notice {
            QueueNotice::Answer(_, _, reply) => self.on_reply(channel, operation, reply),
            QueueNotice::Ended(..) => self.on_queue_ended(channel, operation),
            QueueNotice::Crashed(..) => self.on_queue_crashed(channel, operation),
            QueueNotice::TimedOut(..) => self.on_timeout(channel, operation),
            _ => Ok(Progress::Pending(operation)),
        }
    }

    fn on_reply(&mut self, channel: ChannelId, operation: Operation, reply: &Reply) -> Result<Progress, Refusal> {
        let answer = match (operation, reply) {
            (Operation::Count { queue, .. }, Reply::Stats(stats)) => {
                Answer::Queue { name: queue, ready: stats.ready, consumers: stats.consumers }
            }
            (Operation::Delete { queue }, Reply::Deleted(deleted)) => {
                let remove = Operation::Remove { messages: deleted.count };
                return Ok(self.change(channel, Change::DeleteQueue { group: queue.group }, remove));
            }
            (Operation::Delete { queue }, Reply::DeleteRefused(refused)) => {
                let reason = if refused.in_use { "in use" } else { "not empty" };
                let text = format!("{} {reason}", queue.resource());
                return Err(Refusal::new(Reason::PreconditionFailed, text));
            }
            (Operation::Purge { .. }, Reply::Purged(purged)) => Answer::Purged(purged.count),
            (operation @ Operation::Get { publish_count: Some(_), .. }, Reply::GetEmpty(_)) => {
                self.effects.push(Effect::CatchUp(channel));
                return Ok(Progress::Pending(operation));
            }
            (Operation::Get { queue, .. }, Reply::GetEmpty(_)) => Answer::Empty(queue.group, queue.kind),
            (Operation::Attach { .. }, Reply::Attached(_)) => Answer::Attached,
            (Operation::Attach { consumer, queue }, answer) => {
                self.consumers.remove(&consumer);
                // A queue refuses a consumer only for exclusive use, or because the queue is ending.
                if let Reply::AttachRefused(refusal) = answer
                    && !refusal.exclusive
                {
                    return Err(self.no_queue(&queue.name));
                }
                let text = format!("{} in exclusive use", queue.resource());
                return Err(Refusal::new(Reason::Forbidden, text));
            }
            (Operation::Cancel { consumer }, _) => self.cancelled(consumer),
            (Operation::CopyHistory(history), reply) => {
                return Ok(self.history_answered(channel, history, Some(reply)));
            }
            // Ignore a late answer to an earlier operation of the channel.
            (operation, _) => return Ok(Progress::Pending(operation)),
        };
        Ok(Progress::Done(answer))
    }

    fn cancelled(&mut self, consumer: u32) -> Answer {
        let known = self.consumers.remove(&consumer);
        let tag = known.map(|known| known.tag).unwrap_or_default();
        Answer::Cancelled { consumer, tag }
    }

    /// Continues an operation whose queue was deleted before it could answer.
    fn on_queue_ended(&mut self, channel: ChannelId, operation: Operation) -> Result<Progress, Refusal> {
        let answer = match operation {
            // The queue was deleted after the declaration had found it, so it has to be created.
            Operation::Count { declare: Some(declare), .. } => return self.declare(channel, *declare, true),
            Operation::Count { queue, .. } | Operation::Purge { queue } => return Err(self.no_queue(&queue)),
            Operation::Get { queue, .. } => return Err(self.no_queue(&queue.name)),
            Operation::Attach { consumer, queue } => {
                self.consumers.remove(&consumer);
                return Err(self.no_queue(&queue.name));
            }
            Operation::Delete { .. } => Answer::Deleted(0),
            Operation::Cancel { consumer } => self.cancelled(consumer),
            Operation::CopyHistory(history) => return Ok(self.history_answered(channel, history, None)),
            other => return Ok(Progress::Pending(other)),
        };
        Ok(Progress::Done(answer))
    }

    /// Continues an operation whose queue has crashed and stays down until an operator resumes it. Deleting the queue
    /// still works.
    fn on_queue_crashed(&mut self, channel: ChannelId, operation: Operation) -> Result<Progress, Refusal> {
        let queue = match operation {
            Operation::Delete { queue } => {
                let remove = Operation::Remove { messages: 0 };
                return Ok(self.change(channel, Change::DeleteQueue { group: queue.group }, remove));
            }
            Operation::CopyHistory(history) => return Ok(self.history_answered(channel, history, None)),
            Operation::Cancel { consumer } => return Ok(Progress::Done(self.cancelled(consumer))),
            Operation::Attach { consumer, queue } => {
                self.consumers.remove(&consumer);
                queue.name.clone()
            }
            Operation::Get { queue, .. } => queue.name.clone(),
            Operation::Count { queue, .. } | Operation::Purge { queue } => queue,
            other => return Ok(Progress::Pending(other)),
        };
        Err(Refusal::new(Reason::NotFound, has_crashed(&Resource::queue(&self.vhost, &queue))))
    }

    /// Why the session cannot go on after this queue has crashed.
    pub(super) fn crashed_text(&self, group: u64) -> String {
        let queue = self.view.queue_by_group(group);
        queue.map_or_else(|| "a queue has crashed".to_owned(), |queue| has_crashed(&queue.resource()))
    }

    /// Continues or fails an operation whose queue did not answer in time, because it has no leader.
    fn on_timeout(&mut self, channel: ChannelId, operation: Operation) -> Result<Progress, Refusal> {
        let text = match operation {
            // The queue exists in the metadata, so the declaration succeeds. Only its counts are unknown.
            Operation::Count { queue: name, .. } => {
                let (ready, consumers) = (0, 0);
                return Ok(Progress::Done(Answer::Queue { name, ready, consumers }));
            }
            // The binding exists, so the bind succeeds even though part of the exchange's history was not copied.
            Operation::CopyHistory(history) => return Ok(self.history_answered(channel, history, None)),
            Operation::Get { .. } => "cannot get a message: the queue has no available leader",
            Operation::Purge { .. } => "cannot purge: the queue has no available leader",
            Operation::Delete { .. } => "cannot delete: the queue has no available leader",
            Operation::Attach { .. } => "cannot consume: the queue has no available leader",
            Operation::Cancel { .. } => "cannot cancel: the queue has no available leader",
            other => return Ok(Progress::Pending(other)),
        };
        Err(unavailable(text))
    }

    /// Continues an operation with the outcome of a metadata change. `None`: the metadata group did not answer in time.
    pub(super) fn on_outcome(
        &mut self,
        channel: ChannelId,
        operation: Operation,
        outcome: Option<Outcome>,
    ) -> Result<Progress, Refusal> {
        let queue = match outcome {
            None => return Err(unavailable("the cluster's metadata are not available at present")),
            Some(Outcome::Refused(refusal)) => return Err(refusal.into()),
            Some(Outcome::Done) => None,
            Some(Outcome::Queue(queue)) => Some(queue),
        };
        let answer = match (operation, queue) {
            (Operation::Declare, Some(queue)) => Answer::Queue { name: queue.name.clone(), ready: 0, consumers: 0 },
            (Operation::Remove { messages }, _) => Answer::Deleted(messages),
            (Operation::Change, _) => Answer::Changed,
            (Operation::Bind(history), _) => return Ok(self.continue_history(channel, history)),
            (operation, _) => return Ok(Progress::Pending(operation)),
        };
        Ok(Progress::Done(answer))
    }

    /// Continues a get that has found its queue empty, after all connections of this node have read what their clients
    /// had sent. If they have published to the queue meanwhile, it is asked once more. See
    /// [`catch_up`](super::catch_up).
    pub(super) fn on_caught_up(&mut self, channel: ChannelId, operation: Operation) -> Progress {
        match operation {
            Operation::Get { queue, no_ack, publish_count: Some(before) }
                if self.queues.publish_counts.count(queue.group) != before =>
            {
                Progress::Pending(self.ask_for_one(channel, queue, no_ack, None))
            }
            Operation::Get { queue, .. } => Progress::Done(Answer::Empty(queue.group, queue.kind)),
            operation => Progress::Pending(operation),
        }
    }
}
