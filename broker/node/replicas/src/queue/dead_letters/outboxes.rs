//! Decides which dead letter goes to which target next, and when a dead letter may leave its queue.
//!
//! A *dead letter* is a dead-lettered message that its queue keeps until it has been forwarded, and
//! its *targets* are the queues that it is routed to. Each target has an *outbox*: the numbers of
//! the dead letters that it has yet to get, and a window that limits the copies that it has not
//! answered. So a target that is slow, full or down holds up only its own outbox, and waiting dead
//! letters keep no message bodies in memory.
//!
//! Invariant: a dead letter is done only when each of its targets has taken it, has refused it for
//! good, or is deleted.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rangemap::RangeSet;
use warren_cluster::GroupId;
use warren_machines::base::InternalLimits;
use warren_proto::Backoff;
use warren_proto::record::{NumberRange, RemovalReason};

/// The pause before dead letters are resent to a target queue that has not accepted them.
const RESEND_BACKOFF_MS: Backoff = Backoff {
    first: 10,
    max: 1_000,
};
/// The shortest time that a target queue gets to answer its copies of dead letters, while other
/// targets wait for the memory that those copies take.
pub(super) const ANSWER_TIMEOUT_MS_MIN: u64 = 1_000;

/// What has become of a dead letter's copy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TargetAnswer {
    /// The target has confirmed the copy.
    Confirmed,
    /// The target is at its length limit.
    Refused,
    /// The target may or may not have the copy.
    Unknown,
}

/// The copy of one dead letter for one target. Ordered by the dead letter's number first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DeadLetterCopy {
    /// The number of the dead letter.
    pub(super) id: u64,
    pub(super) target: GroupId,
}

/// The outboxes of one queue's dead letters, one for each target queue.
#[derive(Default)]
pub(super) struct TargetOutboxes {
    bounds: InternalLimits,
    outboxes: BTreeMap<GroupId, TargetOutbox>,
    /// The dead letters that are in at least one outbox, by their numbers.
    pending_letters: BTreeMap<u64, PendingDeadLetter>,
    /// The next copy to send, for each outbox that is neither paused nor at the limit of its
    /// window.
    sendable_copies: BTreeSet<DeadLetterCopy>,
    /// For each paused outbox: when its pause ends, and its target. The earliest end comes first.
    pause_deadlines: BTreeSet<(u64, GroupId)>,
    /// The size of all unanswered copies.
    unanswered_bytes: usize,
    /// The dead letters that may leave the queue: the reason and the number of each.
    pub(super) finished_letters: Vec<(RemovalReason, u64)>,
    /// The dead letters that have to be routed again.
    pub(super) ids_to_reroute: RangeSet<u64>,
}

/// A dead letter that at least one target queue has yet to get or to answer.
struct PendingDeadLetter {
    /// The number of outboxes that still have the dead letter.
    outbox_count: u32,
    /// The reason with which the dead letter will be removed from its queue, according to the
    /// answers so far; `None` if no target has answered.
    removal_reason: Option<RemovalReason>,
    is_at_least_once: bool,
    /// Whether the bindings have changed since the dead letter was routed, so that it may have
    /// other targets now.
    needs_rerouting: bool,
}

/// The dead letters that wait for one target queue, and the flow control for sending them.
#[derive(Default)]
struct TargetOutbox {
    /// The numbers of the dead letters that have yet to be sent.
    unsent_ids: RangeSet<u64>,
    /// The sizes of the unanswered copies, the oldest first.
    unanswered_copy_sizes: VecDeque<usize>,
    /// The sum of `unanswered_copy_sizes`.
    unanswered_bytes: usize,
    /// The send window: the most copies that may be unanswered. It starts again at 1 after a pause,
    /// and grows by one with each copy that need not be sent again.
    unanswered_copies_max: u32,
    is_paused: bool,
    /// The length of the last pause. 0 once the target takes copies again.
    backoff_ms: u64,
    /// Since when the outbox has waited for its target's next answer.
    waiting_since_ms: u64,
    /// How long the outbox may wait for an answer, if that is more than [`ANSWER_TIMEOUT_MS_MIN`].
    answer_timeout_ms: u64,
}

impl TargetOutbox {
    /// The number of the dead letter to send next; `None` if the outbox is empty or paused, or its
    /// window is full.
    fn next_sendable_id(&self, bounds: InternalLimits) -> Option<u64> {
        let is_window_full = self.unanswered_copy_sizes.len()
            >= self.unanswered_copies_max as usize
            || self.unanswered_bytes >= bounds.dead_letter_bytes_in_flight_max as usize;
        if self.is_paused || is_window_full {
            return None;
        }
        self.unsent_ids.first().map(|ids| ids.start)
    }

    /// Pauses the outbox for twice as long as last time, within the limits. Returns when the pause
    /// ends.
    fn pause(&mut self, now_ms: u64) -> u64 {
        self.is_paused = true;
        self.backoff_ms = RESEND_BACKOFF_MS.delay_after(self.backoff_ms);
        now_ms + self.backoff_ms
    }

    /// Removes the `count` oldest unanswered copies, and returns their size.
    fn remove_answered(&mut self, count: u32) -> usize {
        let bytes = self.unanswered_copy_sizes.drain(..count as usize).sum();
        self.unanswered_bytes -= bytes;
        bytes
    }
}

impl TargetOutboxes {
    pub(super) fn new(bounds: InternalLimits) -> Self {
        Self {
            bounds,
            ..Self::default()
        }
    }

    /// Queues the dead letter `id` for each of its target queues, of which there must be at least
    /// one.
    pub(super) fn add_dead_letter(&mut self, id: u64, targets: &[GroupId], is_at_least_once: bool) {
        assert!(!targets.is_empty(), "a dead letter in lanes has a target");
        let letter = PendingDeadLetter {
            outbox_count: targets.len() as u32,
            removal_reason: None,
            is_at_least_once,
            needs_rerouting: false,
        };
        let previous = self.pending_letters.insert(id, letter);
        assert!(
            previous.is_none(),
            "a dead letter is routed again only after it has left all lanes"
        );
        for target in targets {
            self.update_outbox(*target, |outbox| outbox.unsent_ids.insert(id..id + 1));
        }
    }

    /// Whether the copies that targets have not answered yet leave enough memory to send another
    /// one.
    pub(super) fn has_memory_for_copy(&self) -> bool {
        self.unanswered_bytes < 2 * self.bounds.dead_letter_bytes_in_flight_max as usize
    }

    /// The oldest dead letter that may be sent to one of its target queues now, with that target.
    pub(super) fn next_sendable_copy(&self) -> Option<DeadLetterCopy> {
        self.sendable_copies.first().copied()
    }

    /// A target queue to which the dead letter `id` may be sent now, as the copy for that target.
    pub(super) fn next_sendable_copy_of(&self, id: u64) -> Option<DeadLetterCopy> {
        let first_possible = DeadLetterCopy {
            id,
            target: GroupId::NONE,
        };
        let copy = *self.sendable_copies.range(first_possible..).next()?;
        (copy.id == id).then_some(copy)
    }

    /// Records that a copy of `len` bytes was sent, and now waits for an answer.
    pub(super) fn record_sent(&mut self, copy: DeadLetterCopy, len: usize, now_ms: u64) {
        self.unanswered_bytes += len;
        self.update_outbox(copy.target, |outbox| {
            if outbox.unanswered_copy_sizes.is_empty() {
                outbox.waiting_since_ms = now_ms;
            }
            outbox.unsent_ids.remove(copy.id..copy.id + 1);
            outbox.unanswered_copy_sizes.push_back(len);
            outbox.unanswered_bytes += len;
        });
    }

    /// Cancels the unsent copy of a dead letter for one target queue. The dead letter is routed
    /// again once its other targets are done with it.
    pub(super) fn cancel_unsent_copy(&mut self, copy: DeadLetterCopy) {
        let DeadLetterCopy { id, target } = copy;
        self.update_outbox(target, |outbox| outbox.unsent_ids.remove(id..id + 1));
        if let Some(letter) = self.pending_letters.get_mut(&id) {
            letter.needs_rerouting = true;
        }
        self.record_target_done(id, None);
    }

    /// Records the answer of `target` for its oldest unanswered copies, those of the dead letters
    /// `ids`. If any of them has to be sent again, the target's outbox pauses first.
    pub(super) fn record_answer(
        &mut self,
        target: GroupId,
        ids: NumberRange,
        answer: TargetAnswer,
        now_ms: u64,
    ) {
        let mut to_resend = Vec::new();
        for id in ids.numbers() {
            match answer {
                TargetAnswer::Confirmed => {
                    self.record_target_done(id, Some(RemovalReason::DeadLettered))
                }
                TargetAnswer::Refused if !self.pending_letters[&id].is_at_least_once => {
                    self.record_target_done(id, Some(RemovalReason::Refused));
                }
                TargetAnswer::Refused | TargetAnswer::Unknown => to_resend.push(id..id + 1),
            }
        }

        let window_max = self.bounds.dead_letters_in_flight_max;
        let mut pause_end_ms = None;
        let answered_bytes = self.update_outbox(target, |outbox| {
            if answer != TargetAnswer::Unknown {
                // The next answer may take twice as long as this one.
                outbox.answer_timeout_ms = 2 * now_ms.abs_diff(outbox.waiting_since_ms);
                outbox.waiting_since_ms = now_ms;
            }
            if to_resend.is_empty() {
                outbox.unanswered_copies_max =
                    window_max.min(outbox.unanswered_copies_max + ids.len);
                outbox.backoff_ms = 0;
            } else {
                outbox.unsent_ids.extend(to_resend);
                if !outbox.is_paused {
                    pause_end_ms = Some(outbox.pause(now_ms));
                }
            }
            outbox.remove_answered(ids.len)
        });

        self.unanswered_bytes -= answered_bytes;
        if let Some(end_ms) = pause_end_ms {
            self.pause_deadlines.insert((end_ms, target));
        }
    }

    /// Resumes sending to the target queues whose pause is over. If a target has not answered
    /// everything yet, it gets another pause instead.
    pub(super) fn resume_paused_targets(
        &mut self,
        has_answered_all: impl Fn(GroupId) -> bool,
        now_ms: u64,
    ) {
        while let Some(&(end_ms, target)) = self.pause_deadlines.first()
            && end_ms <= now_ms
        {
            self.pause_deadlines.pop_first();
            if has_answered_all(target) {
                self.update_outbox(target, |outbox| {
                    outbox.is_paused = false;
                    outbox.unanswered_copies_max = 1;
                });
            } else {
                let next_end_ms = self.update_outbox(target, |outbox| outbox.pause(now_ms));
                self.pause_deadlines.insert((next_end_ms, target));
            }
        }
    }

    /// When to call [`TargetOutboxes::resume_paused_targets`].
    pub(super) fn next_resume_at_ms(&self) -> Option<u64> {
        self.pause_deadlines.first().map(|(end_ms, _)| *end_ms)
    }

    /// Returns the target queues that have not answered in time. The caller should drop the copies
    /// that were sent to them, which are sent again when the target answers. Each such target gets
    /// twice as long the next time, so that a slow one makes progress.
    pub(super) fn take_overdue_targets(&mut self, now_ms: u64) -> Vec<GroupId> {
        let mut overdue = Vec::new();
        for (target, outbox) in &mut self.outboxes {
            let timeout_ms = outbox.answer_timeout_ms.max(ANSWER_TIMEOUT_MS_MIN);
            let waited_ms = now_ms.abs_diff(outbox.waiting_since_ms);
            if !outbox.unanswered_copy_sizes.is_empty() && waited_ms >= timeout_ms {
                outbox.answer_timeout_ms = 2 * timeout_ms;
                overdue.push(*target);
            }
        }
        overdue
    }

    /// Removes the outbox of a deleted target. [`TargetOutboxes::record_answer`] must have been
    /// called for all copies that were sent to it.
    pub(super) fn remove_target(&mut self, target: GroupId) {
        let backlog = self.update_outbox(target, |outbox| std::mem::take(&mut outbox.unsent_ids));
        let removed = self.outboxes.remove(&target);
        assert!(
            removed.is_some_and(|outbox| outbox.unanswered_copy_sizes.is_empty()),
            "no copy is forgotten"
        );
        self.pause_deadlines.retain(|(_, other)| *other != target);
        for id in backlog.into_iter().flatten() {
            self.record_target_done(id, None);
        }
    }

    /// The targets that dead letters were routed to, without the deleted ones.
    pub(super) fn targets(&self) -> impl Iterator<Item = GroupId> {
        self.outboxes.keys().copied()
    }

    /// Records that one target queue is done with the dead letter `id`. `removal_reason` is the
    /// outcome, or `None` if that target has given no answer. After its last target, the dead
    /// letter is finished or has to be routed again.
    fn record_target_done(&mut self, id: u64, removal_reason: Option<RemovalReason>) {
        let letter = self.pending_letters.get_mut(&id);
        let letter = letter.expect("a dead letter in a lane has a record");
        letter.outbox_count -= 1;
        // One target's refusal outweighs the confirms of the others.
        if removal_reason.is_some() && letter.removal_reason != Some(RemovalReason::Refused) {
            letter.removal_reason = removal_reason;
        }
        if letter.outbox_count > 0 {
            return;
        }

        match letter.removal_reason {
            Some(exit) if !letter.needs_rerouting => self.finished_letters.push((exit, id)),
            _ => self.ids_to_reroute.insert(id..id + 1),
        }
        self.pending_letters.remove(&id);
    }

    /// Lets `update` change the outbox of `target`, which is created if necessary, and then brings
    /// `sendable_copies` up to date.
    fn update_outbox<T>(
        &mut self,
        target: GroupId,
        update: impl FnOnce(&mut TargetOutbox) -> T,
    ) -> T {
        let outbox = self.outboxes.entry(target).or_insert_with(|| TargetOutbox {
            unanswered_copies_max: self.bounds.dead_letters_in_flight_max,
            ..TargetOutbox::default()
        });
        let next_before = outbox.next_sendable_id(self.bounds);
        let result = update(outbox);
        let next_after = outbox.next_sendable_id(self.bounds);

        if next_before != next_after {
            if let Some(id) = next_before {
                self.sendable_copies.remove(&DeadLetterCopy { id, target });
            }
            if let Some(id) = next_after {
                self.sendable_copies.insert(DeadLetterCopy { id, target });
            }
        }
        result
    }
}
