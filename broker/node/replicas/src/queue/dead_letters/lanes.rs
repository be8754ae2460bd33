//! Decides which dead letter goes to which target next, and when a dead letter may leave its queue.
//!
//! Each target has a *lane*: the numbers of the dead letters that it has yet to get, and a window
//! for those that it has not answered. So a target that is slow, full or down holds up only its own
//! lane, and what waits takes no body's memory.
//!
//! Invariant: a dead letter is done only when each of its targets has taken it, has refused it for
//! good, or is deleted.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rangemap::RangeSet;
use warren_cluster::GroupId;
use warren_machines::base::Bounds;
use warren_proto::record::{Exit, NumberRange};

/// The shortest and the longest pause of a lane whose target takes nothing.
const PAUSE_MS: (u64, u64) = (10, 1_000);
/// How long a target that does not answer may keep the memory that other targets wait for, at
/// first.
pub(super) const PATIENCE_MS: u64 = 1_000;

/// What has become of a dead letter's copy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Answer {
    Taken,
    /// The target is at its length limit.
    Refused,
    /// The target may or may not have it.
    Unknown,
}

#[derive(Default)]
pub(super) struct Lanes {
    bounds: Bounds,
    lanes: BTreeMap<GroupId, Lane>,
    letters: BTreeMap<u64, Letter>,
    /// The lanes that may send, each after its first dead letter.
    due: BTreeSet<(u64, GroupId)>,
    /// The paused lanes, each after the end of its pause.
    paused: BTreeSet<(u64, GroupId)>,
    /// The size of all unanswered copies.
    bytes: usize,
    /// The dead letters that may leave the queue.
    pub(super) done: Vec<(Exit, u64)>,
    /// The dead letters that have to be routed again.
    pub(super) unrouted: RangeSet<u64>,
}

/// A dead letter that is in at least one lane.
struct Letter {
    lanes: u32,
    /// What follows from the answers so far.
    exit: Option<Exit>,
    is_at_least_once: bool,
    /// Whether its bindings have changed, so that it may have other targets.
    is_misrouted: bool,
}

#[derive(Default)]
struct Lane {
    backlog: RangeSet<u64>,
    /// The sizes of the unanswered copies, and their sum.
    sent: VecDeque<usize>,
    bytes: usize,
    /// The limit for `sent`. It starts again at 1 after a pause, and grows with each copy that is
    /// taken.
    window: u32,
    is_paused: bool,
    pause_ms: u64,
    /// Since when the lane has waited for an answer, and how long it may: see [`PATIENCE_MS`].
    since_ms: u64,
    patience_ms: u64,
}

impl Lane {
    fn next(&self, bounds: Bounds) -> Option<u64> {
        let has_room =
            self.sent.len() < self.window as usize && self.bytes < bounds.window_bytes as usize;
        self.backlog
            .first()
            .filter(|_| has_room && !self.is_paused)
            .map(|first| first.start)
    }

    /// Returns the end of the pause.
    fn pause(&mut self, now_ms: u64) -> u64 {
        self.is_paused = true;
        self.pause_ms = (2 * self.pause_ms).clamp(PAUSE_MS.0, PAUSE_MS.1);
        now_ms + self.pause_ms
    }
}

impl Lanes {
    pub(super) fn new(bounds: Bounds) -> Self {
        Self {
            bounds,
            ..Self::default()
        }
    }

    /// Puts a dead letter into the lanes of its targets, of which there is at least one.
    pub(super) fn add(&mut self, id: u64, targets: &[GroupId], is_at_least_once: bool) {
        let letter = Letter {
            lanes: targets.len() as u32,
            exit: None,
            is_at_least_once,
            is_misrouted: false,
        };
        assert!(
            self.letters.insert(id, letter).is_none(),
            "a dead letter is routed again only after it has left all lanes"
        );
        for group in targets {
            self.change(*group, |lane| lane.backlog.insert(id..id + 1));
        }
    }

    /// Whether the unanswered copies leave memory for another one.
    pub(super) fn has_room(&self) -> bool {
        self.bytes < 2 * self.bounds.window_bytes as usize
    }

    /// The oldest dead letter from this number on that a lane may send, and that lane's target.
    pub(super) fn next(&self, from: u64) -> Option<(u64, GroupId)> {
        self.due.range((from, 0)..).next().copied()
    }

    pub(super) fn sent(&mut self, (id, group): (u64, GroupId), len: usize, now_ms: u64) {
        self.bytes += len;
        self.change(group, |lane| {
            if lane.sent.is_empty() {
                lane.since_ms = now_ms;
            }
            lane.backlog.remove(id..id + 1);
            lane.sent.push_back(len);
            lane.bytes += len;
        });
    }

    /// Takes a dead letter out of a lane unsent. It is routed again once it has left its other
    /// lanes.
    pub(super) fn withdraw(&mut self, (id, group): (u64, GroupId)) {
        self.change(group, |lane| lane.backlog.remove(id..id + 1));
        self.letters
            .entry(id)
            .and_modify(|letter| letter.is_misrouted = true);
        self.leave_lane(id, None);
    }

    pub(super) fn answered(
        &mut self,
        group: GroupId,
        ids: NumberRange,
        answer: Answer,
        now_ms: u64,
    ) {
        let mut again = Vec::new();
        for id in ids.numbers() {
            match answer {
                Answer::Taken => self.leave_lane(id, Some(Exit::DeadLettered)),
                Answer::Refused if !self.letters[&id].is_at_least_once => {
                    self.leave_lane(id, Some(Exit::Refused))
                }
                Answer::Refused | Answer::Unknown => again.push(id..id + 1),
            }
        }
        let window_max = self.bounds.window;
        let (bytes, pause_ends_ms) = self.change(group, |lane| {
            let bytes: usize = lane.sent.drain(..ids.len as usize).sum();
            lane.bytes -= bytes;
            if answer != Answer::Unknown {
                lane.patience_ms =
                    2 * now_ms.abs_diff(std::mem::replace(&mut lane.since_ms, now_ms));
            }
            if again.is_empty() {
                lane.window = window_max.min(lane.window + ids.len);
                lane.pause_ms = 0;
                return (bytes, None);
            }
            lane.backlog.extend(again);
            (bytes, (!lane.is_paused).then(|| lane.pause(now_ms)))
        });
        self.bytes -= bytes;
        self.paused
            .extend(pause_ends_ms.map(|ends_ms| (ends_ms, group)));
    }

    /// Ends the pauses that are over, for the targets that have answered everything.
    pub(super) fn resume(&mut self, has_answered: impl Fn(GroupId) -> bool, now_ms: u64) {
        for (_, group) in
            Vec::from_iter(self.paused.extract_if(..=(now_ms, GroupId::MAX), |_| true))
        {
            if has_answered(group) {
                self.change(group, |lane| (lane.is_paused, lane.window) = (false, 1));
            } else {
                let ends_ms = self.change(group, |lane| lane.pause(now_ms));
                self.paused.insert((ends_ms, group));
            }
        }
    }

    /// When to call [`Lanes::resume`].
    pub(super) fn next_resume_ms(&self) -> Option<u64> {
        self.paused.first().map(|(ends_ms, _)| *ends_ms)
    }

    /// The targets whose unanswered copies should be given up, and sent again when they answer.
    /// Each gets twice as long the next time, so that a slow one makes progress.
    pub(super) fn take_silent(&mut self, now_ms: u64) -> Vec<GroupId> {
        let waiting = self
            .lanes
            .iter_mut()
            .filter(|(_, lane)| !lane.sent.is_empty());
        let silent = waiting.filter_map(|(group, lane)| {
            let patience_ms = lane.patience_ms.max(PATIENCE_MS);
            (now_ms.abs_diff(lane.since_ms) >= patience_ms).then(|| {
                lane.patience_ms = 2 * patience_ms;
                *group
            })
        });
        silent.collect()
    }

    /// Removes the lane of a deleted target, all of whose copies were [answered](Lanes::answered).
    pub(super) fn remove(&mut self, group: GroupId) {
        let backlog = self.change(group, |lane| std::mem::take(&mut lane.backlog));
        assert!(
            self.lanes
                .remove(&group)
                .is_some_and(|lane| lane.sent.is_empty()),
            "no copy is forgotten"
        );
        self.paused.retain(|(_, other)| *other != group);
        backlog
            .into_iter()
            .flatten()
            .for_each(|id| self.leave_lane(id, None));
    }

    /// All targets so far that still exist.
    pub(super) fn targets(&self) -> impl Iterator<Item = GroupId> {
        self.lanes.keys().copied()
    }

    fn leave_lane(&mut self, id: u64, exit: Option<Exit>) {
        let letter = self
            .letters
            .get_mut(&id)
            .expect("a dead letter in a lane has a record");
        letter.lanes -= 1;
        if letter.exit != Some(Exit::Refused) {
            letter.exit = exit.or(letter.exit);
        }
        if letter.lanes == 0 {
            match letter.exit.filter(|_| !letter.is_misrouted) {
                Some(exit) => self.done.push((exit, id)),
                None => self.unrouted.insert(id..id + 1),
            }
            self.letters.remove(&id);
        }
    }

    /// Changes a lane, and keeps `due` in step.
    fn change<T>(&mut self, group: GroupId, change: impl FnOnce(&mut Lane) -> T) -> T {
        let lane = self.lanes.entry(group).or_insert_with(|| Lane {
            window: self.bounds.window,
            ..Lane::default()
        });
        let before = lane.next(self.bounds);
        let result = change(lane);
        let after = lane.next(self.bounds);
        if before != after {
            before.map(|id| self.due.remove(&(id, group)));
            self.due.extend(after.map(|id| (id, group)));
        }
        result
    }
}
