//! The leader's steps from a queue's deletion to its removal.
//!
//! A deletion begins either in the queue's log or in the metadata, and the leader repeats it in the
//! other one. The queue has then *ended*: clients no longer see it, but its Raft group stays until
//! the target queues have all its dead-lettered messages.

use bytes::Bytes;
use warren_directory::metadata::MetadataClient;
use warren_machines::base::MessageMachine;
use warren_machines::metadata::{Change, Queue};
use warren_proto::record::{Command, encode_system_batch};

/// How long to wait before a step of the deletion is first repeated. The wait doubles with each
/// repeat. Repeats are needed because a request to the metadata group is dropped if that group has
/// no majority for long.
const RETRY_DELAY_MS_MIN: u64 = 10_000;
/// The longest wait before a step is repeated.
const RETRY_DELAY_MS_MAX: u64 = 160_000;
/// How long a deletion waits for the queue's last replies to be sent to their sessions. Replies for
/// a node that is down may never be sent.
const LAST_REPLIES_TIMEOUT_MS: u64 = 1_000;

/// A step of a queue's deletion.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DeletionStep {
    /// The deletion has begun in the metadata, and the state machine has to be told.
    DeleteInMachine,
    /// The state machine has ended, and its last replies have to reach the sessions.
    SendReplies,
    /// The metadata have to hide the queue and free its name. The queue stays to forward its
    /// dead-lettered messages.
    ReleaseName,
    /// No dead letters are left, so the metadata can remove the queue and its group.
    RemoveFromMetadata,
}

/// A step of the deletion that the leader has taken, and whose result it has not seen yet.
#[derive(Clone, Copy)]
struct StepAttempt {
    step: DeletionStep,
    started_at_ms: u64,
    /// How long to wait for the result.
    timeout_ms: u64,
}

/// The progress of a queue's deletion, as its leader drives it.
#[derive(Default)]
pub(super) struct DeletionProgress {
    attempt: Option<StepAttempt>,
}

impl DeletionProgress {
    /// Takes the next step of the deletion, if one is due. If that step is a command for the state
    /// machine, returns it for the caller to apply.
    ///
    /// `has_sent_replies` says that the machine has ended, and that its last replies were sent.
    #[inline]
    pub(super) fn advance(
        &mut self,
        queue: &Queue,
        machine: &dyn MessageMachine,
        has_sent_replies: bool,
        metadata: &MetadataClient,
        now_ms: u64,
    ) -> Option<Bytes> {
        let Some(step) = self.needed_step(queue, machine, has_sent_replies, now_ms) else {
            self.attempt = None;
            return None;
        };

        let timeout_ms = match self.attempt {
            Some(attempt) if attempt.step == step => {
                if now_ms.abs_diff(attempt.started_at_ms) < attempt.timeout_ms {
                    return None;
                }
                RETRY_DELAY_MS_MAX.min(2 * attempt.timeout_ms)
            }
            _ if step == DeletionStep::SendReplies => LAST_REPLIES_TIMEOUT_MS,
            _ => RETRY_DELAY_MS_MIN,
        };
        self.attempt = Some(StepAttempt {
            step,
            started_at_ms: now_ms,
            timeout_ms,
        });

        let metadata = metadata.on_behalf_of(&machine.base().deleted_by);
        match step {
            DeletionStep::DeleteInMachine => {
                return Some(encode_system_batch(&Command::Delete(Default::default())));
            }
            DeletionStep::SendReplies => {
                tracing::debug!(queue = %queue.name, "a deletion waits for the last replies");
            }
            DeletionStep::ReleaseName => metadata.submit_queue_deletion(queue.group),
            DeletionStep::RemoveFromMetadata => {
                metadata.submit_without_reply(Change::DiscardQueue { group: queue.group })
            }
        }
        None
    }

    /// The step that the deletion is at. `None` if the queue is not being deleted, or if it only
    /// waits for the targets of its dead letters.
    #[inline]
    fn needed_step(
        &self,
        queue: &Queue,
        machine: &dyn MessageMachine,
        has_sent_replies: bool,
        now_ms: u64,
    ) -> Option<DeletionStep> {
        let base = machine.base();
        let has_ended_in_metadata = queue.is_ended();
        if !base.is_deleted {
            return has_ended_in_metadata.then_some(DeletionStep::DeleteInMachine);
        }

        let may_wait_for_replies = self.attempt.is_none_or(|attempt| {
            attempt.step == DeletionStep::SendReplies
                && now_ms.abs_diff(attempt.started_at_ms) < LAST_REPLIES_TIMEOUT_MS
        });
        if !has_ended_in_metadata && !has_sent_replies && may_wait_for_replies {
            Some(DeletionStep::SendReplies)
        } else if !base.has_dead_letters() {
            Some(DeletionStep::RemoveFromMetadata)
        } else if !has_ended_in_metadata {
            Some(DeletionStep::ReleaseName)
        } else {
            None
        }
    }

    /// When to call [`DeletionProgress::advance`] even if nothing happens.
    pub(super) fn next_check_at_ms(&self) -> Option<u64> {
        let attempt = self.attempt?;
        Some(attempt.started_at_ms + attempt.timeout_ms)
    }
}
