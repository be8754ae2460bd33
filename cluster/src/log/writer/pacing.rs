//! Slows down the busy groups while they delay the writes of quiet ones.
//!
//! A fair share of each batch is not enough if busy groups saturate the disk or the processors: a quiet group's request
//! then waits for a long write, and at every thread and link on its way. So while more than one in fifty writes of
//! quiet groups is late, the writer halves its batches, pauses the busy groups after each large one, and lengthens the
//! pauses until fewer writes are late. A write is late if it takes longer than a full batch should. The pauses reach the
//! publishers as later confirms, which takes load off the whole node.
//!
//! Without writes of quiet groups, or while they are on time, there are no pauses. Nor are there any while the quiet
//! groups cause much of the load themselves, as the hundreds of queues behind a fanout exchange can.

use std::time::{Duration, Instant};

use rustc_hash::FxHashMap;

use super::sharing::LIGHT_BYTES_MAX;
use crate::GroupId;

/// A group is quiet if it has submitted at most [`QUIET_BYTES_MAX`] in the current and the previous window, and no
/// request of more than [`LIGHT_BYTES_MAX`].
const WINDOW: Duration = Duration::from_secs(1);
const QUIET_BYTES_MAX: usize = 256 << 10;
/// Pausing the busy groups only helps if they submit at least this many times the bytes of the quiet ones.
const BUSY_FACTOR_MIN: usize = 8;
/// Only a batch of at least this size is followed by a pause.
const LARGE_BATCH_BYTES: usize = 256 << 10;
/// How much each write that is on time shortens the pauses, and each late one lengthens them, in percent of a batch's
/// duration. They balance if one write in fifty is late.
const ON_TIME_STEP: u32 = 1;
const LATE_STEP: u32 = 49;
/// The longest pause, in percent of the batch's duration. So the busy groups keep a fifth of the writer's time.
const PAUSE_PERCENT_MAX: u32 = 400;
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// The bytes that were submitted recently.
#[derive(Debug, Default)]
pub(super) struct Activity {
    window_start: Option<Instant>,
    current: Submitted,
    previous: Submitted,
}

/// The bytes that were submitted in one window.
#[derive(Debug, Default)]
struct Submitted {
    by_group: FxHashMap<GroupId, usize>,
    /// The totals of the requests whose groups were quiet at the time, and of the others.
    quiet: usize,
    busy: usize,
}

impl Activity {
    /// Records a request, and returns whether its group is quiet.
    pub(super) fn record(&mut self, group: GroupId, bytes: usize, now: Instant) -> bool {
        let age = now.saturating_duration_since(*self.window_start.get_or_insert(now));
        if age >= WINDOW {
            self.window_start = Some(now);
            self.previous = std::mem::take(&mut self.current);
            if age >= 2 * WINDOW {
                self.previous = Submitted::default();
            }
        }
        let current = self.current.by_group.entry(group).or_default();
        *current += if bytes > LIGHT_BYTES_MAX {
            QUIET_BYTES_MAX + 1
        } else {
            bytes
        };
        let is_quiet = *current + self.previous.by_group.get(&group).unwrap_or(&0) <= QUIET_BYTES_MAX;
        match is_quiet {
            true => self.current.quiet += bytes,
            false => self.current.busy += bytes,
        }
        is_quiet
    }

    /// Whether the busy groups cause nearly all of the load, so that pausing them would help the quiet ones.
    pub(super) fn is_mostly_busy(&self) -> bool {
        self.current.busy + self.previous.busy > BUSY_FACTOR_MIN * (self.current.quiet + self.previous.quiet)
    }
}

/// Decides how long the busy groups pause.
#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// The length of a pause, in percent of the duration of the batch before it.
    pause_percent: u32,
    pause_end: Option<Instant>,
    last_quiet_write: Option<Instant>,
    last_large_batch: Option<Instant>,
}

impl Pacing {
    /// Records that a quiet group's request was persisted.
    pub(super) fn quiet_write(&mut self, is_late: bool, now: Instant) {
        self.last_quiet_write = Some(now);
        self.pause_percent = match is_late {
            // Without large batches the disk itself is slow, and pauses would not help.
            _ if !is_recent(self.last_large_batch, now) => 0,
            true => (self.pause_percent + LATE_STEP).min(PAUSE_PERCENT_MAX),
            false => self.pause_percent.saturating_sub(ON_TIME_STEP),
        };
    }

    /// Records a batch that was open to all groups.
    pub(super) fn batch_written(&mut self, bytes: usize, took: Duration, now: Instant) {
        if bytes < LARGE_BATCH_BYTES {
            return;
        }
        self.last_large_batch = Some(now);
        if !is_recent(self.last_quiet_write, now) {
            self.pause_percent = 0;
        }
        self.pause_end = Some(now + (took * self.pause_percent / 100).min(PAUSE_MAX));
    }

    /// Whether large batches are followed by pauses at present.
    pub(super) fn is_active(&self) -> bool {
        self.pause_percent > 0
    }

    /// How much longer the busy groups have to pause. `None` if they may write.
    pub(super) fn pause_left(&self, now: Instant) -> Option<Duration> {
        self.pause_end?
            .checked_duration_since(now)
            .filter(|left| !left.is_zero())
    }
}

fn is_recent(time: Option<Instant>, now: Instant) -> bool {
    time.is_some_and(|time| now.saturating_duration_since(time) < WINDOW)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BATCH: Duration = Duration::from_millis(10);

    /// The pause that follows a large batch at `now`.
    fn pause(pacing: &mut Pacing, now: Instant) -> Option<Duration> {
        pacing.batch_written(LARGE_BATCH_BYTES, BATCH, now);
        pacing.pause_left(now)
    }

    #[test]
    fn a_group_is_quiet_again_two_windows_after_its_last_large_request() {
        let (mut activity, start) = (Activity::default(), Instant::now());
        assert!(!activity.record(1, LIGHT_BYTES_MAX + 1, start));
        assert!(activity.record(2, 100, start));
        assert!(!activity.record(1, 100, start + WINDOW));
        assert!(activity.record(1, 100, start + 2 * WINDOW));
    }

    #[test]
    fn many_quiet_groups_together_are_not_mostly_busy() {
        let (mut activity, now) = (Activity::default(), Instant::now());
        activity.record(0, 8 << 20, now);
        activity.record(1, LIGHT_BYTES_MAX, now);
        assert!(activity.is_mostly_busy());
        (2..100).for_each(|group| assert!(activity.record(group, LIGHT_BYTES_MAX, now)));
        assert!(!activity.is_mostly_busy());
    }

    #[test]
    fn pauses_grow_while_quiet_writes_are_late_and_end_when_they_are_on_time() {
        let (mut pacing, now) = (Pacing::default(), Instant::now());
        assert_eq!(pause(&mut pacing, now), None);
        (0..100).for_each(|_| pacing.quiet_write(true, now));
        assert_eq!(pause(&mut pacing, now), Some(4 * BATCH));
        assert_eq!(pacing.pause_left(now + 4 * BATCH), None);
        (0..1_000).for_each(|number| pacing.quiet_write(number % 100 == 0, now));
        assert_eq!(pause(&mut pacing, now), None);
    }

    #[test]
    fn pauses_end_when_no_quiet_group_writes() {
        let (mut pacing, now) = (Pacing::default(), Instant::now());
        pause(&mut pacing, now);
        pacing.quiet_write(true, now);
        assert!(pause(&mut pacing, now).is_some());
        assert_eq!(pause(&mut pacing, now + WINDOW), None);
    }

    #[test]
    fn a_slow_disk_alone_causes_no_pause() {
        let (mut pacing, now) = (Pacing::default(), Instant::now());
        (0..100).for_each(|_| pacing.quiet_write(true, now));
        assert_eq!(pause(&mut pacing, now), None);
    }
}
