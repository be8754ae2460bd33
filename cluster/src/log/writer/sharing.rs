//! Which requests a batch takes when more are waiting than it can hold: an equal share of bytes for each group.
//!
//! A busy group can have many megabytes queued. A group that has queued less than its share still gets all its requests
//! into the next batch. The order within a group is preserved.

use std::collections::VecDeque;

use rustc_hash::FxHashMap;

use super::Request;
use crate::GroupId;

/// A group with no more than this many bytes waiting is never held back.
pub(super) const LIGHT_BYTES_MAX: usize = 32 << 10;

/// How many bytes a group has queued, and how many of them the batch has taken.
#[derive(Clone, Copy, Default)]
struct Group {
    waiting: usize,
    taken: usize,
}

/// Removes requests of about `bytes_max` bytes in total from `waiting`, and passes each to `take`. The remaining
/// requests come first in the next batch.
pub(super) fn take_fair_shares(
    waiting: &mut VecDeque<(Request, usize)>,
    bytes_max: usize,
    mut take: impl FnMut(Request, usize),
) {
    let mut groups = by_group(waiting);
    let wanted = || groups.values().map(|group| group.waiting);
    let share = fair_share(wanted().collect(), bytes_max);
    // A single request can be larger than its group's share. So the groups that exceed their share also have a combined
    // limit.
    let small = wanted().filter(|bytes| *bytes <= share).sum::<usize>();
    let mut left_for_large = bytes_max.saturating_sub(small).max(1);
    let mut left = VecDeque::new();
    for (request, bytes) in waiting.drain(..) {
        let group = groups.entry(request.group()).or_default();
        let is_large = group.waiting > share;
        if is_large && (group.taken >= share || left_for_large == 0) {
            left.push_back((request, bytes));
            continue;
        }
        if is_large {
            group.taken += bytes.max(1);
            left_for_large = left_for_large.saturating_sub(bytes);
        }
        take(request, bytes);
    }
    *waiting = left;
}

/// Moves the requests of groups that have at most [`LIGHT_BYTES_MAX`] waiting from `waiting` to `take`.
pub(super) fn take_light_groups(waiting: &mut VecDeque<(Request, usize)>, mut take: impl FnMut(Request, usize)) {
    let groups = by_group(waiting);
    for (request, bytes) in std::mem::take(waiting) {
        if groups[&request.group()].waiting <= LIGHT_BYTES_MAX {
            take(request, bytes);
        } else {
            waiting.push_back((request, bytes));
        }
    }
}

fn by_group(waiting: &VecDeque<(Request, usize)>) -> FxHashMap<Option<GroupId>, Group> {
    let mut groups: FxHashMap<Option<GroupId>, Group> = FxHashMap::default();
    for (request, bytes) in waiting {
        groups.entry(request.group()).or_default().waiting += bytes;
    }
    groups
}

/// The max-min fair share of `available`: groups that want less than an equal part leave the rest to the others.
fn fair_share(mut wanted: Vec<usize>, mut available: usize) -> usize {
    wanted.sort_unstable();
    let count = wanted.len();
    for (before, bytes) in wanted.into_iter().enumerate() {
        let equal_part = available / (count - before);
        if bytes > equal_part {
            return equal_part.max(1);
        }
        available -= bytes;
    }
    usize::MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::{LogEntry, Write};

    fn request(group: GroupId, index: u64, len: usize) -> (Request, usize) {
        let entry = LogEntry {
            index,
            term: 1,
            kind: 0,
            data: vec![0; len].into(),
        };
        let append = Write::Append {
            group,
            generation: 0,
            entries: vec![entry],
            stored_last: 0,
        };
        let bytes = append.len();
        let request = Request {
            writes: vec![append],
            sync: true,
            done: None,
        };
        (request, bytes)
    }

    fn index(request: &Request) -> (Option<GroupId>, u64) {
        let Some(Write::Append { entries, .. }) = request.writes.first() else {
            panic!("only appends are made here");
        };
        (request.group(), entries[0].index)
    }

    #[test]
    fn shares_are_max_min_fair() {
        for (wanted, available, expected) in [
            (vec![], 10, usize::MAX),
            (vec![1, 2, 3], 6, usize::MAX),
            (vec![100, 1, 1], 12, 10),
            (vec![100, 100, 2], 12, 5),
            (vec![7, 7, 7], 2, 1),
        ] {
            assert_eq!(
                fair_share(wanted.clone(), available),
                expected,
                "{wanted:?} {available}"
            );
        }
    }

    #[test]
    fn a_small_request_does_not_wait_behind_requests_that_are_larger_than_a_batch() {
        let mut waiting: VecDeque<_> = (1..=5).map(|index| request(1, index, 100_000)).collect();
        waiting.push_back(request(2, 1, 10));
        let mut taken = Vec::new();
        take_fair_shares(&mut waiting, 10_000, |request, _| taken.push(index(&request)));
        assert_eq!(taken, [(Some(1), 1), (Some(2), 1)]);
        assert_eq!(waiting.len(), 4);
    }

    #[test]
    fn a_batch_does_not_grow_with_the_number_of_groups() {
        let mut waiting: VecDeque<_> = (1..=100).map(|group| request(group, 1, 1_000)).collect();
        let mut count = 0;
        take_fair_shares(&mut waiting, 10_000, |_, _| count += 1);
        assert_eq!((count, waiting.len()), (10, 90));
        assert_eq!(index(&waiting[0].0), (Some(11), 1));
    }

    #[test]
    fn a_small_request_does_not_wait_behind_a_large_backlog() {
        let mut waiting: VecDeque<_> = (1..=100).map(|index| request(1, index, 1_000)).collect();
        waiting.push_back(request(2, 1, 10));
        waiting.extend((101..=200).map(|index| request(3, index, 1_000)));
        let mut taken = Vec::new();
        take_fair_shares(&mut waiting, 10_000, |request, _| taken.push(index(&request)));
        let of = |group| -> Vec<u64> {
            let own = taken.iter().filter(|(of, _)| *of == Some(group));
            own.map(|(_, index)| *index).collect()
        };
        assert_eq!(
            (of(1), of(2), of(3)),
            ((1..=5).collect(), vec![1], (101..=105).collect())
        );
        let left: Vec<_> = waiting.iter().map(|(request, _)| index(request)).collect();
        let expected = (6..=100).map(|index| (Some(1), index));
        assert_eq!(
            left,
            expected
                .chain((106..=200).map(|index| (Some(3), index)))
                .collect::<Vec<_>>()
        );
    }
}
