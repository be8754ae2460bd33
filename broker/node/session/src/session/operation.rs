//! Requests that wait for answers of queues or the metadata group.

use std::sync::Arc;

use warren_machines::client::{ChannelId, QueueNotice};
use warren_machines::metadata::{self, Change, DeclareQueue, Kind, Outcome, Queue, Resource};
use warren_model::name::QueueName;
use warren_proto::queue::reply::Kind as Reply;

use super::history::History;
use super::transaction::Commit;
use super::undecided::Retry;
use super::{Answer, Effect, Event, Reason, Refusal, Session, precondition};

/// What a request waits for.
#[derive(Debug)]
pub(super) enum Operation {
    /// Waits for the user's backend.
    Permission(Box<Retry>),
    /// Waits until all nodes know of the queue that the request has found, and then repeats the
    /// request.
    InForce(Box<Retry>),
    /// Waits for this queue's reply.
    Queue(Arc<Queue>, Asked),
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
    /// Waits until the metadata group has changed an exchange or a binding.
    Change,
    /// Waits until the metadata group has added a binding to an exchange with a history.
    /// `CopyHistory` follows.
    Bind(Box<History>),
    /// Copies the exchange's last messages to the new target.
    CopyHistory(Box<History>),
    /// Waits for the user's channel counts on the other nodes.
    OpenChannel,
    /// Waits until another node has said whether the requester with this reply-to name still
    /// exists.
    FindRequester { name: QueueName, until_ms: u64 },
}

/// What a queue was asked for.
#[derive(Debug)]
pub(super) enum Asked {
    /// Its message and consumer counts. A declaration that has asked is repeated if the queue turns
    /// out to be deleted.
    Count(Option<Box<DeclareQueue>>),
    /// To shut down, which it may refuse. [`Operation::Remove`] then removes it from the metadata.
    Delete { is_conditional: bool },
    /// To drop its ready messages.
    Purge,
    /// One message. `publish_count` is its [`PublishCounts`](super::catch_up::PublishCounts) value
    /// before the get was sent; `None` for the second attempt, whose answer "empty" is final.
    Get {
        no_ack: bool,
        publish_count: Option<u64>,
    },
    /// To start the consumer with this id.
    Attach(u32),
}

/// Whether a request is done.
#[derive(Debug)]
pub(super) enum Progress {
    Pending(Operation),
    Done(Answer),
}

/// Where a request stands after one of its steps.
pub(super) type Step = Result<Progress, Refusal>;

pub(super) const DONE: Step = Ok(Progress::Done(Answer::Done));

impl Operation {
    pub(super) fn wait(self) -> Step {
        Ok(Progress::Pending(self))
    }
}

/// RabbitMQ's text for a queue whose process is gone.
fn has_crashed(queue: &Resource) -> String {
    format!("{queue} has crashed and failed to restart")
}

fn no_leader(request: &str) -> Step {
    Err(Refusal::new(
        Reason::InternalError,
        format!("cannot {request}: the queue has no available leader"),
    ))
}

impl Session {
    /// Continues the request that a channel waits for, if there is one.
    pub(super) fn resume(
        &mut self,
        channel: ChannelId,
        step: impl FnOnce(&mut Self, Operation) -> Step,
    ) {
        if let Some(operation) = self.operations.remove(&channel) {
            let step = step(self, operation);
            self.proceed(channel, step);
        }
    }

    /// Makes the channel wait, or answers it.
    pub(super) fn proceed(&mut self, channel: ChannelId, step: Step) {
        match step {
            Ok(Progress::Pending(operation)) => drop(self.operations.insert(channel, operation)),
            Ok(Progress::Done(answer)) => {
                self.events.push_back(Event::Answered(channel, Ok(answer)))
            }
            Err(refusal) => self
                .events
                .push_back(Event::Answered(channel, Err(refusal))),
        }
    }

    /// The refusal for a queue that does not exist.
    pub(crate) fn no_queue(&self, queue: &str) -> Refusal {
        metadata::Refusal::NoQueue(Resource::queue(&self.vhost, queue)).into()
    }

    /// Why the session cannot go on after this queue has crashed.
    pub(super) fn crashed_text(&self, group: u64) -> String {
        let queue = self.view.queue_by_group(group);
        queue.map_or_else(
            || "a queue has crashed".to_owned(),
            |queue| has_crashed(&queue.resource()),
        )
    }

    pub(super) fn queue_found(&self, queue: &Queue, ready: u64, consumers: u64) -> Step {
        let name = queue.name.clone();
        let leader = self.queues.leader(queue.group);
        Ok(Progress::Done(Answer::Queue {
            name,
            ready,
            consumers,
            leader,
        }))
    }

    /// Answers and counts a get that has found its queue empty.
    pub(super) fn got_nothing(&mut self, channel: ChannelId, group: u64, kind: Kind) -> Step {
        self.ledgers
            .requesting(channel)
            .tally
            .queue(&mut self.tally, group, kind)
            .get_empty += 1;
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
        let reply = if let QueueNotice::Reply(_, _, reply) = notice {
            Some(reply)
        } else {
            None
        };
        match operation {
            Operation::Queue(queue, asked) => {
                if let Asked::Attach(consumer) = asked
                    && !matches!(
                        notice,
                        QueueNotice::Reply(_, _, Reply::Attached(_)) | QueueNotice::TimedOut(..)
                    )
                {
                    self.remove_consumer(consumer);
                }
                match reply {
                    Some(reply) => self.on_reply(channel, queue, asked, reply),
                    None => self.on_no_reply(channel, &queue, asked, notice),
                }
            }
            Operation::Cancel(_) if matches!(notice, QueueNotice::TimedOut(..)) => {
                no_leader("cancel")
            }
            Operation::Cancel(consumer) => {
                self.remove_consumer(consumer);
                DONE
            }
            // The binding exists, so the bind succeeds even if part of the exchange's history was
            // not copied.
            Operation::CopyHistory(history) => self.history_answered(channel, history, reply),
            other => other.wait(),
        }
    }

    fn on_reply(
        &mut self,
        channel: ChannelId,
        queue: Arc<Queue>,
        asked: Asked,
        reply: &Reply,
    ) -> Step {
        match (&asked, reply) {
            (Asked::Count(_), Reply::Stats(stats)) => {
                self.queue_found(&queue, stats.ready, stats.consumers)
            }
            (Asked::Delete { .. }, Reply::Deleted(deleted)) => self.change(
                channel,
                Change::DeleteQueue { group: queue.group },
                Operation::Remove {
                    messages: deleted.count,
                },
            ),
            (Asked::Delete { .. }, Reply::DeleteRefused(refused)) => precondition(format!(
                "{} {}",
                queue.resource(),
                if refused.in_use {
                    "in use"
                } else {
                    "not empty"
                }
            )),
            (Asked::Purge, Reply::Purged(purged)) => {
                Ok(Progress::Done(Answer::Purged(purged.count)))
            }
            (
                Asked::Get {
                    publish_count: Some(_),
                    ..
                },
                Reply::GetEmpty(_),
            ) => {
                self.effects.push(Effect::CatchUp(channel));
                Operation::Queue(queue, asked).wait()
            }
            (Asked::Get { .. }, Reply::GetEmpty(_)) => {
                self.got_nothing(channel, queue.group, queue.kind)
            }
            (Asked::Attach(consumer), Reply::Attached(_)) => {
                self.note_consumer_start(*consumer);
                DONE
            }
            (Asked::Attach(_), Reply::Cancelled(_)) => Err(Refusal::new(
                Reason::Forced,
                format!(
                    "the node was cut off from the leader of {}",
                    queue.resource()
                ),
            )),
            // A queue refuses a consumer only for exclusive use, or because the queue is ending.
            (Asked::Attach(_), Reply::AttachRefused(refused)) if !refused.exclusive => {
                Err(self.no_queue(&queue.name))
            }
            (Asked::Attach(_), _) => Err(Refusal::new(
                Reason::Forbidden,
                format!("{} in exclusive use", queue.resource()),
            )),
            // Ignore a late answer to an earlier operation of the channel.
            _ => Operation::Queue(queue, asked).wait(),
        }
    }

    fn on_no_reply(
        &mut self,
        channel: ChannelId,
        queue: &Queue,
        asked: Asked,
        cause: &QueueNotice,
    ) -> Step {
        match (cause, asked) {
            // The queue was deleted after the declaration had found it, so it has to be created.
            (QueueNotice::Ended(..), Asked::Count(Some(declare))) => {
                self.declare(channel, *declare, true)
            }
            (QueueNotice::Ended(..), Asked::Delete { .. }) => {
                Ok(Progress::Done(Answer::Deleted(0)))
            }
            (QueueNotice::Ended(..), _) => Err(self.no_queue(&queue.name)),
            // A crashed queue stays down until an operator resumes it. Only its log could decide a
            // condition.
            (
                QueueNotice::Crashed(..),
                Asked::Delete {
                    is_conditional: false,
                },
            ) => self.change(
                channel,
                Change::DiscardQueue { group: queue.group },
                Operation::Remove { messages: 0 },
            ),
            (
                QueueNotice::Crashed(..),
                Asked::Delete {
                    is_conditional: true,
                },
            ) => precondition(format!(
                "{} has crashed, and cannot tell whether it is empty or unused",
                queue.resource()
            )),
            (QueueNotice::Crashed(..), _) => Err(Refusal::new(
                Reason::NotFound,
                has_crashed(&queue.resource()),
            )),
            // The queue has no leader. It exists in the metadata, so a declaration succeeds. Only
            // its counts are unknown.
            (_, Asked::Count(Some(_))) => self.queue_found(queue, 0, 0),
            // Whoever only asks for the counts may act on them, as a shovel does that ends with its
            // queue's backlog.
            (_, Asked::Count(None)) => no_leader("count messages"),
            (_, Asked::Get { .. }) => no_leader("get a message"),
            (_, Asked::Purge) => no_leader("purge"),
            (_, Asked::Delete { .. }) => no_leader("delete"),
            (_, Asked::Attach(_)) => no_leader("consume"),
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
        match (operation, outcome) {
            (_, None) => Err(Refusal::new(
                Reason::InternalError,
                "the cluster's metadata are not available at present",
            )),
            (_, Some(Outcome::Refused(refusal))) => Err(refusal.into()),
            (Operation::Declare, Some(Outcome::Queue(queue))) => self.queue_found(&queue, 0, 0),
            (Operation::Remove { messages }, _) => Ok(Progress::Done(Answer::Deleted(messages))),
            (Operation::Change, _) => DONE,
            (Operation::InForce(retry), _) => self.repeat(channel, *retry),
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
            Asked::Get {
                no_ack,
                publish_count,
            },
        ) = operation
        else {
            return operation.wait();
        };
        match publish_count
            .is_some_and(|before| self.queues.publish_counts.count(queue.group) != before)
        {
            true => self.ask_for_one(channel, queue, no_ack, None),
            false => self.got_nothing(channel, queue.group, queue.kind),
        }
    }
}
