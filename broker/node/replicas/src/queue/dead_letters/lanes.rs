//! Decides which dead letter goes to which target next, and when a dead letter may leave its queue.
//!
//! A *dead letter* is a dead-lettered message that its queue keeps until it has been forwarded, and
//! its *targets* are the queues that it is routed to. Each target has a *lane*: the numbers of the
//! dead letters that it has yet to get, and a window for the copies that it has not answered. So a
//! target that is slow, full or down holds up only its own lane, and waiting dead letters keep no
//! message bodies in memory.
//!
//! Invariant: a dead letter is done only when each of its targets has taken it, has refused it for
//! good, or is deleted.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rangemap::RangeSet;
use warren_cluster::GroupId;
use warren_machines::base::Bounds;
use warren_proto::record::{Exit, NumberRange};

/// The first pause before dead letters are resent to a target queue that has not accepted them.
/// Each further pause is twice as long.
const PAUSE_MIN_MS: u64 = 10;
/// The longest pause before dead letters are resent to a target queue that has not accepted them.
const PAUSE_MAX_MS: u64 = 1_000;
/// The shortest time that a target queue gets to answer its copies of dead letters, while other
/// targets wait for the memory that those copies take.
pub(super) const ANSWER_TIMEOUT_MS: u64 = 1_000;

/// What has become of a dead letter's copy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Answer {
    /// The target has confirmed the copy.
    Taken,
    /// The target is at its length limit.
    Refused,
    /// The target may or may not have the copy.
    Unknown,
}

/// The copy of one dead letter for one target. Ordered by the dead letter's number first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LetterCopy {
    /// The number of the dead letter.
    pub(super) id: u64,
    pub(super) target: GroupId,
}

/// The send queues of one queue's dead letters: one lane for each target queue.
#[derive(Default)]
pub(super) struct Lanes {
    bounds: Bounds,
    lanes: BTreeMap<GroupId, Lane>,
    /// The dead letters that are in a lane, by their numbers.
    letters: BTreeMap<u64, Letter>,
    /// The next copy to send, for each lane that is neither paused nor at the limit of its window.
    sendable: BTreeSet<LetterCopy>,
    /// The end of the pause and the target of each paused lane.
    paused: BTreeSet<(u64, GroupId)>,
    /// The size of all unanswered copies.
    unanswered_bytes: usize,
    /// The dead letters that may leave the queue: the reason and the number of each.
    pub(super) finished: Vec<(Exit, u64)>,
    /// The dead letters that have to be routed again.
    pub(super) to_reroute: RangeSet<u64>,
}

/// A dead letter that at least one target queue has yet to get or to answer.
struct Letter {
    /// The number of lanes that still have the dead letter.
    lane_count: u32,
    /// The reason with which the dead letter leaves its queue, according to the answers so far.
    exit: Option<Exit>,
    is_at_least_once: bool,
    /// Whether the bindings have changed since the dead letter was routed, so that it may have
    /// other targets now.
    is_misrouted: bool,
}

/// The dead letters that wait for one target queue, and the flow control for sending them.
#[derive(Default)]
struct Lane {
    /// The numbers of the dead letters that have yet to be sent.
    backlog: RangeSet<u64>,
    /// The sizes of the unanswered copies, the oldest first.
    unanswered: VecDeque<usize>,
    /// The sum of `unanswered`.
    unanswered_bytes: usize,
    /// The most copies that may be unanswered. It starts again at 1 after a pause, and grows with
    /// each copy that is taken.
    window: u32,
    is_paused: bool,
    /// The length of the last pause. 0 once the target takes copies again.
    pause_ms: u64,
    /// Since when the lane has waited for an answer.
    waiting_since_ms: u64,
    /// How long the lane may wait for an answer, if that is more than [`ANSWER_TIMEOUT_MS`].
    answer_timeout_ms: u64,
}

impl Lane {
    /// The number of the dead letter that the lane may send now.
    fn next_sendable(&self, bounds: Bounds) -> Option<u64> {
        let is_window_full = self.unanswered.len() >= self.window as usize
            || self.unanswered_bytes >= bounds.window_bytes as usize;
        if self.is_paused || is_window_full {
            return None;
        }
        self.backlog.first().map(|ids| ids.start)
    }

    /// Pauses the lane for twice as long as last time, within the limits. Returns when the pause
    /// ends.
    fn pause(&mut self, now_ms: u64) -> u64 {
        self.is_paused = true;
        self.pause_ms = (2 * self.pause_ms).clamp(PAUSE_MIN_MS, PAUSE_MAX_MS);
        now_ms + self.pause_ms
    }

    /// Removes the `count` oldest unanswered copies, and returns their size.
    fn remove_answered(&mut self, count: u32) -> usize {
        let bytes = self.unanswered.drain(..count as usize).sum();
        self.unanswered_bytes -= bytes;
        bytes
    }
}

impl Lanes {
    pub(super) fn new(bounds: Bounds) -> Self {
        Self {
            bounds,
            ..Self::default()
        }
    }

    /// Queues the dead letter `id` for each of its target queues, of which there must be at least
    /// one.
    pub(super) fn add(&mut self, id: u64, targets: &[GroupId], is_at_least_once: bool) {
        assert!(!targets.is_empty(), "a dead letter in lanes has a target");
        let letter = Letter {
            lane_count: targets.len() as u32,
            exit: None,
            is_at_least_once,
            is_misrouted: false,
        };
        let previous = self.letters.insert(id, letter);
        assert!(
            previous.is_none(),
            "a dead letter is routed again only after it has left all lanes"
        );
        for target in targets {
            self.update_lane(*target, |lane| lane.backlog.insert(id..id + 1));
        }
    }

    /// Whether the copies that targets have not answered yet leave enough memory to send another
    /// one.
    pub(super) fn has_room(&self) -> bool {
        self.unanswered_bytes < 2 * self.bounds.window_bytes as usize
    }

    /// The oldest dead letter that may be sent to one of its target queues now, with that target.
    pub(super) fn next_copy(&self) -> Option<LetterCopy> {
        self.sendable.first().copied()
    }

    /// A target queue to which the dead letter `id` may be sent now, as the copy for that target.
    pub(super) fn next_copy_of(&self, id: u64) -> Option<LetterCopy> {
        let first_possible = LetterCopy { id, target: 0 };
        let copy = *self.sendable.range(first_possible..).next()?;
        (copy.id == id).then_some(copy)
    }

    /// Records that a copy of `len` bytes was sent, and now waits for an answer.
    pub(super) fn record_sent(&mut self, copy: LetterCopy, len: usize, now_ms: u64) {
        self.unanswered_bytes += len;
        self.update_lane(copy.target, |lane| {
            if lane.unanswered.is_empty() {
                lane.waiting_since_ms = now_ms;
            }
            lane.backlog.remove(copy.id..copy.id + 1);
            lane.unanswered.push_back(len);
            lane.unanswered_bytes += len;
        });
    }

    /// Cancels the unsent copy of a dead letter for one target queue. The dead letter is routed
    /// again once its other targets are done with it.
    pub(super) fn withdraw(&mut self, copy: LetterCopy) {
        let LetterCopy { id, target } = copy;
        self.update_lane(target, |lane| lane.backlog.remove(id..id + 1));
        if let Some(letter) = self.letters.get_mut(&id) {
            letter.is_misrouted = true;
        }
        self.leave_lane(id, None);
    }

    /// Records the answer of `target` for its oldest unanswered copies, those of the dead letters
    /// `ids`. If any of them has to be sent again, the lane pauses first.
    pub(super) fn record_answer(
        &mut self,
        target: GroupId,
        ids: NumberRange,
        answer: Answer,
        now_ms: u64,
    ) {
        let mut to_resend = Vec::new();
        for id in ids.numbers() {
            match answer {
                Answer::Taken => self.leave_lane(id, Some(Exit::DeadLettered)),
                Answer::Refused if !self.letters[&id].is_at_least_once => {
                    self.leave_lane(id, Some(Exit::Refused));
                }
                Answer::Refused | Answer::Unknown => to_resend.push(id..id + 1),
            }
        }

        let window_max = self.bounds.window;
        let mut pause_end_ms = None;
        let answered_bytes = self.update_lane(target, |lane| {
            if answer != Answer::Unknown {
                // The next answer may take twice as long as this one.
                lane.answer_timeout_ms = 2 * now_ms.abs_diff(lane.waiting_since_ms);
                lane.waiting_since_ms = now_ms;
            }
            if to_resend.is_empty() {
                lane.window = window_max.min(lane.window + ids.len);
                lane.pause_ms = 0;
            } else {
                lane.backlog.extend(to_resend);
                if !lane.is_paused {
                    pause_end_ms = Some(lane.pause(now_ms));
                }
            }
            lane.remove_answered(ids.len)
        });

        self.unanswered_bytes -= answered_bytes;
        if let Some(end_ms) = pause_end_ms {
            self.paused.insert((end_ms, target));
        }
    }

    /// Resumes sending to the target queues whose pause is over. If a target has not answered
    /// everything yet, it gets another pause instead.
    pub(super) fn resume(&mut self, has_answered_all: impl Fn(GroupId) -> bool, now_ms: u64) {
        while let Some(&(end_ms, target)) = self.paused.first()
            && end_ms <= now_ms
        {
            self.paused.pop_first();
            if has_answered_all(target) {
                self.update_lane(target, |lane| {
                    lane.is_paused = false;
                    lane.window = 1;
                });
            } else {
                let next_end_ms = self.update_lane(target, |lane| lane.pause(now_ms));
                self.paused.insert((next_end_ms, target));
            }
        }
    }

    /// When to call [`Lanes::resume`].
    pub(super) fn next_resume_ms(&self) -> Option<u64> {
        self.paused.first().map(|(end_ms, _)| *end_ms)
    }

    /// Returns the target queues that have not answered in time. The caller should drop the copies
    /// that were sent to them, which are sent again when the target answers. Each such target gets
    /// twice as long the next time, so that a slow one makes progress.
    pub(super) fn take_overdue_targets(&mut self, now_ms: u64) -> Vec<GroupId> {
        let mut overdue = Vec::new();
        for (target, lane) in &mut self.lanes {
            let timeout_ms = lane.answer_timeout_ms.max(ANSWER_TIMEOUT_MS);
            let waited_ms = now_ms.abs_diff(lane.waiting_since_ms);
            if !lane.unanswered.is_empty() && waited_ms >= timeout_ms {
                lane.answer_timeout_ms = 2 * timeout_ms;
                overdue.push(*target);
            }
        }
        overdue
    }

    /// Removes the lane of a deleted target. [`Lanes::record_answer`] must have been called for all
    /// copies that were sent to it.
    pub(super) fn remove(&mut self, target: GroupId) {
        let backlog = self.update_lane(target, |lane| std::mem::take(&mut lane.backlog));
        let removed = self.lanes.remove(&target);
        assert!(
            removed.is_some_and(|lane| lane.unanswered.is_empty()),
            "no copy is forgotten"
        );
        self.paused.retain(|(_, other)| *other != target);
        for id in backlog.into_iter().flatten() {
            self.leave_lane(id, None);
        }
    }

    /// The targets that dead letters were routed to, without the deleted ones.
    pub(super) fn targets(&self) -> impl Iterator<Item = GroupId> {
        self.lanes.keys().copied()
    }

    /// Records that one target queue is done with the dead letter `id`. `exit` is the outcome, or
    /// `None` if that target has given no answer. After its last target, the dead letter is
    /// finished or has to be routed again.
    fn leave_lane(&mut self, id: u64, exit: Option<Exit>) {
        let letter = self.letters.get_mut(&id);
        let letter = letter.expect("a dead letter in a lane has a record");
        letter.lane_count -= 1;
        // One target's refusal outweighs the confirms of the others.
        if exit.is_some() && letter.exit != Some(Exit::Refused) {
            letter.exit = exit;
        }
        if letter.lane_count > 0 {
            return;
        }

        match letter.exit {
            Some(exit) if !letter.is_misrouted => self.finished.push((exit, id)),
            _ => self.to_reroute.insert(id..id + 1),
        }
        self.letters.remove(&id);
    }

    /// Lets `update` change the lane of `target`, which is created if necessary, and then brings
    /// `sendable` up to date.
    fn update_lane<T>(&mut self, target: GroupId, update: impl FnOnce(&mut Lane) -> T) -> T {
        let lane = self.lanes.entry(target).or_insert_with(|| Lane {
            window: self.bounds.window,
            ..Lane::default()
        });
        let next_before = lane.next_sendable(self.bounds);
        let result = update(lane);
        let next_after = lane.next_sendable(self.bounds);

        if next_before != next_after {
            if let Some(id) = next_before {
                self.sendable.remove(&LetterCopy { id, target });
            }
            if let Some(id) = next_after {
                self.sendable.insert(LetterCopy { id, target });
            }
        }
        result
    }
}
