//! Requests that wait for answers of queues or the metadata group.
//!
//! An *operation* is the state of such a waiting request, and a channel has at most one. A *step*
//! runs the request until it has to wait, is answered or is refused. The *metadata group* is the
//! Raft group that stores exchanges, queues and bindings.

use std::sync::Arc;

use warren_cluster::GroupId;
use warren_machines::client::{ChannelId, QueueNotice};
use warren_machines::metadata::{self, Change, DeclareQueue, Kind, Outcome, Queue, Resource};
use warren_model::name::QueueName;
use warren_proto::queue::reply::Kind as Reply;

use super::history::History;
use super::transaction::Commit;
use super::undecided::{METADATA_UNAVAILABLE, Retry};
use super::{Answer, Effect, Event, Reason, Refusal, Session, precondition};

/// What a request waits for.
#[derive(Debug)]
pub(super) enum Operation {
    /// Waits for the user's backend to check a permission, or for the node's lease on the metadata.
    /// The request is then repeated.
    Permission(Box<Retry>),
    /// Waits until all nodes know of the queue that the request has found, and then repeats the
    /// request.
    InForce(Box<Retry>),
    /// Waits for this queue's reply.
    Queue(Arc<Queue>, QueueRequest),
    /// Waits until a queue has ended the consumer with this id.
    Cancel(u32),
    /// Waits until all queues have applied their lower shares of the channel's prefetch limit.
    Prefetch,
    /// Waits until the queues have confirmed a transaction.
    Commit(Commit),
    /// Waits until the metadata group has added a queue.
    Declare,
    /// Waits until the metadata group has removed the queue, which had this many messages.
    Remove { messages: u64 },
    /// Waits until the metadata group has applied a change whose answer has no data, such as to an
    /// exchange or a binding.
    Change,
    /// Waits until the metadata group has added a binding to an `x-recent-history` exchange.
    /// `CopyHistory` follows.
    Bind(Box<History>),
    /// Copies the last messages of an `x-recent-history` exchange to the destination of its new
    /// binding.
    CopyHistory(Box<History>),
    /// Waits for the user's channel counts on the other nodes.
    OpenChannel,
    /// Waits until another node has said whether the client with this direct reply-to name still
    /// consumes replies.
    FindRequester { name: QueueName, until_ms: u64 },
}

/// What a queue was asked to do.
#[derive(Debug)]
pub(super) enum QueueRequest {
    /// Report its message and consumer counts. If they are for a declaration, it is kept here, and
    /// is repeated if the queue turns out to be deleted.
    Count(Option<Box<DeclareQueue>>),
    /// Shut down, which the queue may refuse. [`Operation::Remove`] then removes it from the
    /// metadata.
    Delete { is_conditional: bool },
    /// Drop its ready messages.
    Purge,
    /// Send one message.
    Get {
        no_ack: bool,
        /// The queue's [`PublishCounts`](super::catch_up::PublishCounts) value before the get was
        /// sent; `None` for the second attempt, whose answer "empty" is final.
        publish_count: Option<u64>,
    },
    /// Start the consumer with this id.
    Attach(u32),
}

/// Whether a request is done.
#[derive(Debug)]
pub(super) enum Progress {
    Pending(Operation),
    Done(Answer),
}

/// The result of one step of a request: it is refused, it waits, or it is done.
pub(super) type Step = Result<Progress, Refusal>;

/// The last step of a request whose answer has no data.
pub(super) const DONE: Step = Ok(Progress::Done(Answer::Done));

impl Operation {
    /// Returns the step result that makes a request wait, with this operation as its state.
    pub(super) fn wait(self) -> Step {
        Ok(Progress::Pending(self))
    }
}

/// RabbitMQ's text for a queue whose process is gone.
fn crashed_queue_text(queue: &Resource) -> String {
    format!("{queue} has crashed and failed to restart")
}

/// Refuses a request whose queue has not answered in time. `action` completes "cannot ...".
fn no_leader(action: &str) -> Step {
    let text = format!("cannot {action}: the queue has no available leader");
    Err(Refusal::new(Reason::InternalError, text))
}

impl Session {
    /// Continues the request that a channel waits for, if there is one, with `next_step`.
    pub(super) fn resume(
        &mut self,
        channel: ChannelId,
        next_step: impl FnOnce(&mut Self, Operation) -> Step,
    ) {
        if let Some(operation) = self.operations.remove(&channel) {
            let step = next_step(self, operation);
            self.proceed(channel, step);
        }
    }

    /// Acts on the result of a request's step: makes the channel wait, or answers it.
    pub(super) fn proceed(&mut self, channel: ChannelId, step: Step) {
        let result = match step {
            Ok(Progress::Pending(operation)) => {
                self.operations.insert(channel, operation);
                return;
            }
            Ok(Progress::Done(answer)) => Ok(answer),
            Err(refusal) => Err(refusal),
        };
        self.events.push_back(Event::Answered(channel, result));
    }

    /// The refusal for a queue that does not exist.
    pub(crate) fn no_queue(&self, queue: &str) -> Refusal {
        metadata::Refusal::NoQueue(Resource::queue(&self.vhost, queue)).into()
    }

    /// The error with which the session ends because this queue has crashed.
    pub(super) fn crash_refusal(&self, group: GroupId) -> Refusal {
        let text = match self.view.queue_by_group(group) {
            Some(queue) => crashed_queue_text(&queue.resource()),
            None => "a queue has crashed".to_owned(),
        };
        Refusal::new(Reason::InternalError, text)
    }

    /// Answers a request with a queue's name and its counts of ready messages and consumers.
    pub(super) fn answer_with_queue(&self, queue: &Queue, ready: u64, consumers: u64) -> Step {
        Ok(Progress::Done(Answer::Queue {
            name: queue.name.clone(),
            ready,
            consumers,
            leader: self.queues.leader(queue.group),
        }))
    }

    /// Answers and counts a get that has found its queue empty.
    pub(super) fn answer_empty_get(
        &mut self,
        channel: ChannelId,
        group: GroupId,
        kind: Kind,
    ) -> Step {
        let ledger = self.ledgers.expect_mut(channel);
        ledger.tally.queue(&mut self.tally, group, kind).get_empty += 1;
        Ok(Progress::Done(Answer::Empty))
    }

    /// Continues an operation whose queue has replied, was deleted, has crashed, or did not reply
    /// in time.
    pub(super) fn on_queue_notice(
        &mut self,
        channel: ChannelId,
        operation: Operation,
        notice: &QueueNotice,
    ) -> Step {
        let reply = match notice {
            QueueNotice::Reply(_, _, reply) => Some(reply),
            _ => None,
        };
        let has_timed_out = matches!(notice, QueueNotice::TimedOut(..));

        match operation {
            Operation::Queue(queue, request) => {
                // After a timeout the queue may still start the consumer, so it is kept.
                if let QueueRequest::Attach(consumer) = request
                    && !matches!(reply, Some(Reply::Attached(_)))
                    && !has_timed_out
                {
                    self.remove_consumer(consumer);
                }
                match reply {
                    Some(reply) => self.on_reply(channel, queue, request, reply),
                    None => self.on_no_reply(channel, &queue, request, notice),
                }
            }
            Operation::Cancel(_) if has_timed_out => no_leader("cancel"),
            Operation::Cancel(consumer) => {
                self.remove_consumer(consumer);
                DONE
            }
            // The binding exists, so the bind succeeds even if part of the exchange's history was
            // not copied.
            Operation::CopyHistory(history) => self.on_history_reply(channel, history, reply),
            other => other.wait(),
        }
    }

    /// Continues a request with its queue's reply.
    fn on_reply(
        &mut self,
        channel: ChannelId,
        queue: Arc<Queue>,
        request: QueueRequest,
        reply: &Reply,
    ) -> Step {
        match (&request, reply) {
            (QueueRequest::Count(_), Reply::Stats(stats)) => {
                self.answer_with_queue(&queue, stats.ready, stats.consumers)
            }
            (QueueRequest::Delete { .. }, Reply::Deleted(deleted)) => {
                let change = Change::DeleteQueue { group: queue.group };
                let messages = deleted.count;
                self.propose(channel, change, Operation::Remove { messages })
            }
            (QueueRequest::Delete { .. }, Reply::DeleteRefused(refused)) => {
                let state = if refused.in_use {
                    "in use"
                } else {
                    "not empty"
                };
                precondition(format!("{} {state}", queue.resource()))
            }
            (QueueRequest::Purge, Reply::Purged(purged)) => {
                Ok(Progress::Done(Answer::Purged(purged.count)))
            }
            (QueueRequest::Get { publish_count, .. }, Reply::GetEmpty(_)) => {
                let is_first_attempt = publish_count.is_some();
                if is_first_attempt {
                    self.effects.push(Effect::CatchUp(channel));
                    Operation::Queue(queue, request).wait()
                } else {
                    self.answer_empty_get(channel, queue.group, queue.kind)
                }
            }
            (QueueRequest::Attach(consumer), Reply::Attached(_)) => {
                self.note_consumer_start(*consumer);
                DONE
            }
            (QueueRequest::Attach(_), Reply::Cancelled(_)) => {
                let text = format!(
                    "the node was cut off from the leader of {}",
                    queue.resource()
                );
                Err(Refusal::new(Reason::Forced, text))
            }
            // A queue refuses a consumer only for exclusive use, or because the queue is ending.
            (QueueRequest::Attach(_), Reply::AttachRefused(refused)) if !refused.exclusive => {
                Err(self.no_queue(&queue.name))
            }
            (QueueRequest::Attach(_), _) => {
                let text = format!("{} in exclusive use", queue.resource());
                Err(Refusal::new(Reason::Forbidden, text))
            }
            // Ignore a late answer to an earlier operation of the channel.
            _ => Operation::Queue(queue, request).wait(),
        }
    }

    /// Continues a request whose queue was deleted, has crashed, or did not reply in time.
    fn on_no_reply(
        &mut self,
        channel: ChannelId,
        queue: &Queue,
        request: QueueRequest,
        cause: &QueueNotice,
    ) -> Step {
        match (cause, request) {
            // The queue was deleted after the declaration had found it, so it has to be created.
            (QueueNotice::Ended(..), QueueRequest::Count(Some(declare))) => {
                self.declare_named_queue(channel, *declare, true)
            }
            (QueueNotice::Ended(..), QueueRequest::Delete { .. }) => {
                Ok(Progress::Done(Answer::Deleted(0)))
            }
            (QueueNotice::Ended(..), _) => Err(self.no_queue(&queue.name)),

            // A crashed queue stays down until an operator resumes it. Whether it is empty or
            // unused could only be decided from its log.
            (QueueNotice::Crashed(..), QueueRequest::Delete { is_conditional }) => {
                if is_conditional {
                    return precondition(format!(
                        "{} has crashed, and cannot tell whether it is empty or unused",
                        queue.resource()
                    ));
                }
                let change = Change::DiscardQueue { group: queue.group };
                self.propose(channel, change, Operation::Remove { messages: 0 })
            }
            (QueueNotice::Crashed(..), _) => {
                let text = crashed_queue_text(&queue.resource());
                Err(Refusal::new(Reason::NotFound, text))
            }

            // The queue has no leader. It exists in the metadata, so a declaration succeeds. Only
            // its counts are unknown.
            (_, QueueRequest::Count(Some(_))) => self.answer_with_queue(queue, 0, 0),
            // A client that only asks for the counts may act on them: a shovel, for example, may
            // stop after as many messages as its queue has now. So such a client must not get
            // zeros.
            (_, QueueRequest::Count(None)) => no_leader("count messages"),
            (_, QueueRequest::Get { .. }) => no_leader("get a message"),
            (_, QueueRequest::Purge) => no_leader("purge"),
            (_, QueueRequest::Delete { .. }) => no_leader("delete"),
            (_, QueueRequest::Attach(_)) => no_leader("consume"),
        }
    }

    /// Continues an operation with the outcome of a metadata change. `None`: the metadata group did
    /// not answer in time.
    pub(super) fn on_outcome(
        &mut self,
        channel: ChannelId,
        operation: Operation,
        outcome: Option<Outcome>,
    ) -> Step {
        let Some(outcome) = outcome else {
            return Err(Refusal::new(Reason::InternalError, METADATA_UNAVAILABLE));
        };
        match (operation, outcome) {
            (_, Outcome::Refused(refusal)) => Err(refusal.into()),
            (Operation::Declare, Outcome::Queue(queue)) => self.answer_with_queue(&queue, 0, 0),
            (Operation::Remove { messages }, _) => Ok(Progress::Done(Answer::Deleted(messages))),
            (Operation::Change, _) => DONE,
            (Operation::InForce(retry), _) => self.repeat_request(channel, *retry),
            (Operation::Bind(history), _) => self.continue_history(channel, history),
            (other, _) => other.wait(),
        }
    }

    /// Continues a get that has found its queue empty, after all connections of this node have read
    /// what their clients had sent. If they have published to the queue meanwhile, it is asked once
    /// more. See [`catch_up`](super::catch_up).
    pub(super) fn on_caught_up(&mut self, channel: ChannelId, operation: Operation) -> Step {
        let Operation::Queue(
            queue,
            QueueRequest::Get {
                no_ack,
                publish_count,
            },
        ) = operation
        else {
            return operation.wait();
        };
        let has_new_publishes = publish_count
            .is_some_and(|before| self.queues.publish_counts.count(queue.group) != before);
        if has_new_publishes {
            self.send_get(channel, queue, no_ack, None)
        } else {
            self.answer_empty_get(channel, queue.group, queue.kind)
        }
    }
}
