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
use warren_proto::queue::Deleted;
use warren_proto::queue::reply::Kind as Reply;

use super::history::HistoryCopy;
use super::suspended::{METADATA_UNAVAILABLE_TEXT, SuspendedRequest};
use super::transaction::PendingCommit;
use super::{Answer, Effect, Event, Reason, Refusal, Session, precondition_failed};

/// What a request waits for.
#[derive(Debug)]
pub(super) enum PendingOperation {
    /// Waits for the user's backend to check a permission, or for the node's lease on the metadata.
    /// The request is then repeated.
    AwaitCheck(Box<SuspendedRequest>),
    /// Waits until all nodes know of the queue that the request has found, and then repeats the
    /// request.
    AwaitPropagation(Box<SuspendedRequest>),
    /// Waits for this queue's reply.
    AwaitQueueReply(Arc<Queue>, QueueRequest),
    /// Waits until a queue has ended the consumer with this id.
    CancelConsumer(u32),
    /// Waits until all queues have applied their lower shares of the channel's prefetch limit.
    LowerPrefetch,
    /// Waits until the queues have confirmed a transaction.
    Commit(PendingCommit),
    /// Waits until the metadata group has added a queue.
    DeclareQueue,
    /// Waits until the metadata group has removed the queue, which has given this reply.
    RemoveQueue(Deleted),
    /// Waits until the metadata group has applied a change whose answer has no data, such as to an
    /// exchange or a binding.
    ChangeMetadata,
    /// Waits until the metadata group has added a binding to an `x-recent-history` exchange.
    /// `CopyHistory` follows.
    BindWithHistory(Box<HistoryCopy>),
    /// Copies the last messages of an `x-recent-history` exchange to the destination of its new
    /// binding.
    CopyHistory(Box<HistoryCopy>),
    /// Waits for the user's channel counts on the other nodes.
    OpenChannel,
    /// Waits until another node has said whether the client with this direct reply-to name still
    /// consumes replies.
    FindRequester { name: QueueName, deadline_ms: u64 },
}

/// What a queue was asked to do.
#[derive(Debug)]
pub(super) enum QueueRequest {
    /// Report its message and consumer counts. If they are for a declaration, it is kept here, and
    /// is repeated if the queue turns out to be deleted.
    Count(Option<Box<DeclareQueue>>),
    /// Shut down, which the queue may refuse. [`PendingOperation::RemoveQueue`] then removes it
    /// from the metadata.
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
    Pending(PendingOperation),
    Done(Answer),
}

/// The result of one step of a request: it is refused, it waits, or it is done.
pub(super) type StepResult = Result<Progress, Refusal>;

/// The last step of a request whose answer has no data.
pub(super) const DONE: StepResult = Ok(Progress::Done(Answer::Done));

impl PendingOperation {
    /// Returns the step result that makes a request wait, with this operation as its state.
    pub(super) fn into_pending(self) -> StepResult {
        Ok(Progress::Pending(self))
    }
}

/// RabbitMQ's text for a queue whose process is gone.
fn crashed_queue_text(queue: &Resource) -> String {
    format!("{queue} has crashed and failed to restart")
}

/// Returns the refusal for a request whose queue has not answered in time. `action` is the verb
/// phrase for the error text, such as "purge" in "cannot purge".
fn refuse_without_leader(action: &str) -> StepResult {
    let text = format!("cannot {action}: the queue has no available leader");
    Err(Refusal::new(Reason::InternalError, text))
}

impl Session {
    /// If the channel has a pending operation, passes it to `next_step`, and then either keeps the
    /// channel waiting or answers its request, according to the result.
    pub(super) fn resume_operation(
        &mut self,
        channel: ChannelId,
        next_step: impl FnOnce(&mut Self, PendingOperation) -> StepResult,
    ) {
        if let Some(operation) = self.pending_operations.remove(&channel) {
            let step = next_step(self, operation);
            self.apply_step_result(channel, step);
        }
    }

    /// Acts on the result of a request's step: makes the channel wait, or answers it.
    pub(super) fn apply_step_result(&mut self, channel: ChannelId, step: StepResult) {
        let result = match step {
            Ok(Progress::Pending(operation)) => {
                self.pending_operations.insert(channel, operation);
                return;
            }
            Ok(Progress::Done(answer)) => Ok(answer),
            Err(refusal) => Err(refusal),
        };
        self.pending_events
            .push_back(Event::RequestAnswered(channel, result));
    }

    /// The refusal for a queue that does not exist.
    pub(crate) fn queue_not_found(&self, queue: &str) -> Refusal {
        metadata::Refusal::NoQueue(Resource::queue(&self.vhost, queue)).into()
    }

    /// The error with which the session ends because this queue has crashed.
    pub(super) fn crash_refusal(&self, group: GroupId) -> Refusal {
        let text = match self.metadata_view.queue_by_group(group) {
            Some(queue) => crashed_queue_text(&queue.resource()),
            None => "a queue has crashed".to_owned(),
        };
        Refusal::new(Reason::InternalError, text)
    }

    /// Answers a request with a queue's name and its counts of ready messages and consumers.
    pub(super) fn answer_with_queue(
        &self,
        queue: &Queue,
        ready_count: u64,
        consumer_count: u64,
    ) -> StepResult {
        Ok(Progress::Done(Answer::Queue {
            name: queue.name.clone(),
            ready_count,
            consumer_count,
            leader: self.queues.last_leader(queue.group),
        }))
    }

    /// Answers and counts a get that has found its queue empty.
    pub(super) fn answer_empty_get(
        &mut self,
        channel: ChannelId,
        group: GroupId,
        kind: Kind,
    ) -> StepResult {
        let ledger = self.ledgers.expect_mut(channel);
        ledger
            .statistics
            .queue_counts_mut(&mut self.statistics, group, kind)
            .get_empty += 1;
        Ok(Progress::Done(Answer::GetEmpty))
    }

    /// Continues an operation whose queue has replied, was deleted, has crashed, or did not reply
    /// in time.
    pub(super) fn on_queue_notice(
        &mut self,
        channel: ChannelId,
        operation: PendingOperation,
        notice: &QueueNotice,
    ) -> StepResult {
        let reply = match notice {
            QueueNotice::Reply(_, _, reply) => Some(reply),
            _ => None,
        };
        let has_timed_out = matches!(notice, QueueNotice::RequestTimedOut(..));

        match operation {
            PendingOperation::AwaitQueueReply(queue, request) => {
                // After a timeout the queue may still start the consumer, so it is kept.
                if let QueueRequest::Attach(consumer) = request
                    && !matches!(reply, Some(Reply::Attached(_)))
                    && !has_timed_out
                {
                    self.remove_consumer(consumer);
                }
                match reply {
                    Some(reply) => self.on_queue_reply(channel, queue, request, reply),
                    None => self.on_missing_queue_reply(channel, &queue, request, notice),
                }
            }
            PendingOperation::CancelConsumer(_) if has_timed_out => refuse_without_leader("cancel"),
            PendingOperation::CancelConsumer(consumer) => {
                self.remove_consumer(consumer);
                DONE
            }
            // The binding exists, so the bind succeeds even if part of the exchange's history was
            // not copied.
            PendingOperation::CopyHistory(history) => {
                self.on_history_reply(channel, history, reply)
            }
            other => other.into_pending(),
        }
    }

    /// Continues a request with its queue's reply.
    fn on_queue_reply(
        &mut self,
        channel: ChannelId,
        queue: Arc<Queue>,
        request: QueueRequest,
        reply: &Reply,
    ) -> StepResult {
        match (&request, reply) {
            (QueueRequest::Count(_), Reply::Stats(stats)) => {
                self.answer_with_queue(&queue, stats.ready, stats.consumers)
            }
            (QueueRequest::Delete { .. }, Reply::Deleted(deleted)) => {
                let change = Change::DeleteQueue { group: queue.group };
                self.propose_change(channel, change, PendingOperation::RemoveQueue(*deleted))
            }
            (QueueRequest::Delete { .. }, Reply::DeleteRefused(refused)) => {
                let state = if refused.in_use {
                    "in use"
                } else {
                    "not empty"
                };
                precondition_failed(format!("{} {state}", queue.resource()))
            }
            (QueueRequest::Purge, Reply::Purged(purged)) => {
                Ok(Progress::Done(Answer::Purged(purged.count)))
            }
            (QueueRequest::Get { publish_count, .. }, Reply::GetEmpty(_)) => {
                let is_first_attempt = publish_count.is_some();
                if is_first_attempt {
                    self.effects.push(Effect::AwaitSocketReads(channel));
                    PendingOperation::AwaitQueueReply(queue, request).into_pending()
                } else {
                    self.answer_empty_get(channel, queue.group, queue.kind)
                }
            }
            (QueueRequest::Attach(consumer), Reply::Attached(_)) => {
                self.record_consumer_start(*consumer);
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
                Err(self.queue_not_found(&queue.name))
            }
            (QueueRequest::Attach(_), _) => {
                let text = format!("{} in exclusive use", queue.resource());
                Err(Refusal::new(Reason::Forbidden, text))
            }
            // Ignore a late answer to an earlier operation of the channel.
            _ => PendingOperation::AwaitQueueReply(queue, request).into_pending(),
        }
    }

    /// Continues a request whose queue was deleted, has crashed, or did not reply in time.
    fn on_missing_queue_reply(
        &mut self,
        channel: ChannelId,
        queue: &Queue,
        request: QueueRequest,
        cause: &QueueNotice,
    ) -> StepResult {
        match (cause, request) {
            // The queue was deleted after the declaration had found it, so it has to be created.
            (QueueNotice::QueueDeleted(..), QueueRequest::Count(Some(declare))) => {
                self.declare_validated_queue(channel, *declare, true)
            }
            (QueueNotice::QueueDeleted(..), QueueRequest::Delete { .. }) => {
                Ok(Progress::Done(Answer::Deleted(Deleted::default())))
            }
            (QueueNotice::QueueDeleted(..), _) => Err(self.queue_not_found(&queue.name)),

            // A crashed queue stays down until an operator resumes it. Whether it is empty or
            // unused could only be decided from its log.
            (QueueNotice::QueueCrashed(..), QueueRequest::Delete { is_conditional }) => {
                if is_conditional {
                    return precondition_failed(format!(
                        "{} has crashed, and cannot tell whether it is empty or unused",
                        queue.resource()
                    ));
                }
                let change = Change::DiscardQueue { group: queue.group };
                self.propose_change(
                    channel,
                    change,
                    PendingOperation::RemoveQueue(Deleted::default()),
                )
            }
            (QueueNotice::QueueCrashed(..), _) => {
                let text = crashed_queue_text(&queue.resource());
                Err(Refusal::new(Reason::NotFound, text))
            }

            // The queue has no leader. It exists in the metadata, so a declaration succeeds. Only
            // its counts are unknown.
            (_, QueueRequest::Count(Some(_))) => self.answer_with_queue(queue, 0, 0),
            // A client that only asks for the counts may act on them: a shovel, for example, may
            // stop after as many messages as its queue has now. So such a client must not get
            // zeros.
            (_, QueueRequest::Count(None)) => refuse_without_leader("count messages"),
            (_, QueueRequest::Get { .. }) => refuse_without_leader("get a message"),
            (_, QueueRequest::Purge) => refuse_without_leader("purge"),
            (_, QueueRequest::Delete { .. }) => refuse_without_leader("delete"),
            (_, QueueRequest::Attach(_)) => refuse_without_leader("consume"),
        }
    }

    /// Continues an operation with the outcome of a metadata change. `None`: the metadata group did
    /// not answer in time.
    pub(super) fn on_metadata_outcome(
        &mut self,
        channel: ChannelId,
        operation: PendingOperation,
        outcome: Option<Outcome>,
    ) -> StepResult {
        let Some(outcome) = outcome else {
            return Err(Refusal::new(
                Reason::InternalError,
                METADATA_UNAVAILABLE_TEXT,
            ));
        };
        match (operation, outcome) {
            (_, Outcome::Refused(refusal)) => Err(refusal.into()),
            (PendingOperation::DeclareQueue, Outcome::Queue(queue)) => {
                self.answer_with_queue(&queue, 0, 0)
            }
            (PendingOperation::RemoveQueue(deleted), _) => {
                Ok(Progress::Done(Answer::Deleted(deleted)))
            }
            (PendingOperation::ChangeMetadata, _) => DONE,
            (PendingOperation::AwaitPropagation(retry), _) => self.retry_request(channel, *retry),
            (PendingOperation::BindWithHistory(history), _) => {
                self.continue_history_copy(channel, history)
            }
            (other, _) => other.into_pending(),
        }
    }

    /// Continues a get that has found its queue empty, after all connections of this node have read
    /// what their clients had sent. If they have published to the queue meanwhile, it is asked once
    /// more. See [`catch_up`](super::catch_up).
    pub(super) fn retry_empty_get(
        &mut self,
        channel: ChannelId,
        operation: PendingOperation,
    ) -> StepResult {
        let PendingOperation::AwaitQueueReply(
            queue,
            QueueRequest::Get {
                no_ack,
                publish_count,
            },
        ) = operation
        else {
            return operation.into_pending();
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
