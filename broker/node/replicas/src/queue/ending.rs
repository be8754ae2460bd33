//! The leader's steps from a queue's deletion to its removal.
//!
//! A deletion begins in the queue's log or in the metadata, and the leader carries it to the other
//! one. Clients see no queue from then on, but its group stays until the targets have all its dead
//! letters.

use bytes::Bytes;
use warren_directory::metadata::MetadataClient;
use warren_machines::base::MessageMachine;
use warren_machines::metadata::{Change, Queue};
use warren_proto::record::{Command, system};

/// A step is repeated after this time, and then after twice as long up to the second value. The
/// metadata give a change up if they have no majority for long.
const REPEAT_MS: (u64, u64) = (10_000, 160_000);
/// How long the last replies may hold up the deletion. Those for a node that is down may never be
/// sent.
const REPLIES_MS: u64 = 1_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    EndMachine,
    SendReplies,
    ReleaseName,
    Remove,
}

/// The step that is on its way, when it was taken, and how long to wait for it.
#[derive(Default)]
pub(super) struct Ending(Option<(Step, u64, u64)>);

impl Ending {
    /// Takes the next step, if one is due. Returns it if it is a command for the machine.
    /// `is_announced` says that the machine has ended, and that its last replies were sent.
    #[inline]
    pub(super) fn advance(
        &mut self,
        (queue, machine): (&Queue, &dyn MessageMachine),
        is_announced: bool,
        metadata: &MetadataClient,
        now_ms: u64,
    ) -> Option<Bytes> {
        let last = self.0.take();
        let awaits_replies = !is_announced
            && last.is_none_or(|(step, at_ms, _)| {
                step == Step::SendReplies && now_ms.abs_diff(at_ms) < REPLIES_MS
            });
        let step = match (queue.is_ended(), machine.base().has_dead_letters()) {
            (false, _) if !machine.base().ended => return None,
            (false, _) if awaits_replies => Step::SendReplies,
            (true, _) if !machine.base().ended => Step::EndMachine,
            (_, false) => Step::Remove,
            (false, true) => Step::ReleaseName,
            (true, true) => return None,
        };
        self.0 = last.filter(|(taken, ..)| *taken == step);
        let wait_ms = match self.0 {
            Some((_, at_ms, wait_ms)) if now_ms.abs_diff(at_ms) < wait_ms => return None,
            Some((.., wait_ms)) => REPEAT_MS.1.min(2 * wait_ms),
            None if step == Step::SendReplies => REPLIES_MS,
            None => REPEAT_MS.0,
        };
        self.0 = Some((step, now_ms, wait_ms));
        let metadata = metadata.on_behalf_of(&machine.base().ended_by);
        match step {
            Step::EndMachine => return Some(system(&Command::Delete(Default::default()))),
            Step::SendReplies => {
                tracing::debug!(queue = %queue.name, "a deletion waits for the last replies")
            }
            Step::ReleaseName => metadata.remove_queue(queue.group),
            Step::Remove => metadata.submit_later(Change::DiscardQueue { group: queue.group }),
        }
        None
    }

    /// When to call [`Ending::advance`] even if nothing happens.
    pub(super) fn next_check_ms(&self) -> Option<u64> {
        self.0.map(|(_, at_ms, wait_ms)| at_ms + wait_ms)
    }
}
