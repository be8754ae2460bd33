//! The rule for sharing the disk: which of the waiting requests form the next batch.
//!
//! A batch takes all of them, if they fit. Otherwise each group gets an equal share of its bytes,
//! so a group that has little queued never waits behind the megabytes of a busy one. While the
//! store is congested, busy groups get nothing. The order within a group is preserved.

use std::collections::VecDeque;

use rustc_hash::FxHashMap;

use super::{Request, Write};
use crate::GroupId;

/// A Raft group with no more than this many bytes waiting is never delayed, even while the store is
/// congested.
const NEVER_DELAYED_GROUP_BYTES_MAX: usize = 32 << 10;

/// The requests that wait for the disk, in the order of their submission.
#[derive(Default)]
pub struct Backlog {
    /// Each request, with its size in bytes.
    waiting_requests: VecDeque<(Request, usize)>,
    /// The sum of the sizes in `waiting`.
    bytes: usize,
}

impl Backlog {
    /// Adds a request behind all others.
    pub fn push(&mut self, request: Request) {
        let bytes = request.writes.iter().map(Write::len).sum();
        self.bytes += bytes;
        self.waiting_requests.push_back((request, bytes));
    }

    /// Whether no request waits.
    pub fn is_empty(&self) -> bool {
        self.waiting_requests.is_empty()
    }

    /// The size of all waiting requests.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether so many bytes wait that some request might have to be delayed if the store is
    /// congested.
    pub(super) fn may_be_delayed_by_congestion(&self) -> bool {
        self.bytes > NEVER_DELAYED_GROUP_BYTES_MAX
    }

    /// Removes and returns the requests of the next batch: about `bytes_max` bytes at most. If the
    /// store `is_congested`, busy groups are held back, so the batch can be empty although requests
    /// wait.
    pub fn take_batch(&mut self, bytes_max: usize, is_congested: bool) -> Vec<Request> {
        let mut batch = Vec::new();
        let all_fit = self.bytes <= bytes_max;
        let mut add_to_batch = |request, bytes| {
            self.bytes -= bytes;
            batch.push(request);
        };
        if is_congested {
            take_low_traffic_groups(&mut self.waiting_requests, add_to_batch);
        } else if all_fit {
            for (request, bytes) in self.waiting_requests.drain(..) {
                add_to_batch(request, bytes);
            }
        } else {
            take_fair_shares(&mut self.waiting_requests, bytes_max, add_to_batch);
        }

        if self.waiting_requests.is_empty() {
            assert_eq!(self.bytes, 0, "an empty backlog has no bytes");
        } else {
            assert!(
                is_congested || !batch.is_empty(),
                "only congestion holds back all requests"
            );
        }
        batch
    }
}

/// How many bytes a group has queued, and how many of them the batch has taken.
#[derive(Clone, Copy, Default)]
struct GroupLoad {
    waiting_bytes: usize,
    taken_bytes: usize,
}

/// Removes requests of about `bytes_max` bytes in total from `waiting`, with a fair share for each
/// group, and passes each to `add_to_batch`. The remaining requests come first in the next batch.
fn take_fair_shares(
    waiting: &mut VecDeque<(Request, usize)>,
    bytes_max: usize,
    mut add_to_batch: impl FnMut(Request, usize),
) {
    let mut loads = load_by_group(waiting);
    let demands = loads.values().map(|load| load.waiting_bytes);
    let share = fair_share(demands.clone().collect(), bytes_max);

    // A single request can be larger than its group's share. So the groups that exceed their share
    // also have a combined limit.
    let small_groups_bytes: usize = demands.filter(|bytes| *bytes <= share).sum();
    let mut left_for_large_groups = bytes_max.saturating_sub(small_groups_bytes).max(1);

    let mut postponed = VecDeque::new();
    for (request, bytes) in waiting.drain(..) {
        let load = loads.entry(request.group()).or_default();
        if load.waiting_bytes > share {
            // Once this holds, it does for all later requests of the group, which keeps their
            // order.
            if load.taken_bytes >= share || left_for_large_groups == 0 {
                postponed.push_back((request, bytes));
                continue;
            }
            load.taken_bytes += bytes.max(1);
            left_for_large_groups = left_for_large_groups.saturating_sub(bytes);
        }
        add_to_batch(request, bytes);
    }
    *waiting = postponed;
}

/// Removes from `waiting` the requests of the groups that have at most
/// [`NEVER_DELAYED_GROUP_BYTES_MAX`] queued, and passes each to `add_to_batch`.
fn take_low_traffic_groups(
    waiting: &mut VecDeque<(Request, usize)>,
    mut add_to_batch: impl FnMut(Request, usize),
) {
    let loads = load_by_group(waiting);
    for (request, bytes) in std::mem::take(waiting) {
        if loads[&request.group()].waiting_bytes <= NEVER_DELAYED_GROUP_BYTES_MAX {
            add_to_batch(request, bytes);
        } else {
            waiting.push_back((request, bytes));
        }
    }
}

/// Sums up the queued bytes of each group. The requests without a group count as one more group.
fn load_by_group(waiting: &VecDeque<(Request, usize)>) -> FxHashMap<Option<GroupId>, GroupLoad> {
    let mut loads: FxHashMap<Option<GroupId>, GroupLoad> = FxHashMap::default();
    for (request, bytes) in waiting {
        loads.entry(request.group()).or_default().waiting_bytes += bytes;
    }
    loads
}

/// The max-min fair share of `available` bytes: groups that demand less than an equal part leave
/// the rest to the others. `usize::MAX` if all `demands` can be met.
fn fair_share(mut demands: Vec<usize>, mut available: usize) -> usize {
    demands.sort_unstable();
    let mut groups_left = demands.len();
    for demand in demands {
        let equal_part = available / groups_left;
        if demand > equal_part {
            return equal_part.max(1);
        }
        available -= demand;
        groups_left -= 1;
    }
    usize::MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::LogEntry;

    fn request(group: GroupId, index: u64, len: usize) -> (Request, usize) {
        let entry = LogEntry {
            index,
            term: 1,
            kind: 0,
            data: vec![0; len].into(),
        };
        let append = Write::Append {
            group,
            log_generation: 0,
            entries: vec![entry],
            previous_last_index: 0,
        };
        let bytes = append.len();
        let request = Request {
            writes: vec![append],
            needs_sync: true,
            on_persisted: None,
        };
        (request, bytes)
    }

    fn index(request: &Request) -> (Option<u64>, u64) {
        let Some(Write::Append { entries, .. }) = request.writes.first() else {
            panic!("only appends are made here");
        };
        (request.group().map(GroupId::get), entries[0].index)
    }

    #[test]
    fn a_congested_store_gets_nothing_of_busy_groups() {
        let mut backlog = Backlog::default();
        for (request, _) in [
            request(GroupId(1), 1, 100_000),
            request(GroupId(1), 2, 10),
            request(GroupId(2), 1, 10),
        ] {
            backlog.push(request);
        }
        let mut next = |is_congested| -> Vec<_> {
            backlog
                .take_batch(usize::MAX, is_congested)
                .iter()
                .map(index)
                .collect()
        };
        assert_eq!(next(true), [(Some(2), 1)]);
        assert_eq!(next(true), []);
        assert_eq!(next(false), [(Some(1), 1), (Some(1), 2)]);
        assert_eq!(backlog.bytes(), 0);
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
        let mut waiting: VecDeque<_> = (1..=5)
            .map(|index| request(GroupId(1), index, 100_000))
            .collect();
        waiting.push_back(request(GroupId(2), 1, 10));
        let mut taken = Vec::new();
        take_fair_shares(&mut waiting, 10_000, |request, _| {
            taken.push(index(&request));
        });
        assert_eq!(taken, [(Some(1), 1), (Some(2), 1)]);
        assert_eq!(waiting.len(), 4);
    }

    #[test]
    fn a_batch_does_not_grow_with_the_number_of_groups() {
        let mut waiting: VecDeque<_> = (1..=100)
            .map(|group| request(GroupId(group), 1, 1_000))
            .collect();
        let mut count = 0;
        take_fair_shares(&mut waiting, 10_000, |_, _| count += 1);
        assert_eq!((count, waiting.len()), (10, 90));
        assert_eq!(index(&waiting[0].0), (Some(11), 1));
    }

    #[test]
    fn a_small_request_does_not_wait_behind_a_large_backlog() {
        let mut waiting: VecDeque<_> = (1..=100)
            .map(|index| request(GroupId(1), index, 1_000))
            .collect();
        waiting.push_back(request(GroupId(2), 1, 10));
        waiting.extend((101..=200).map(|index| request(GroupId(3), index, 1_000)));
        let mut taken = Vec::new();
        take_fair_shares(&mut waiting, 10_000, |request, _| {
            taken.push(index(&request));
        });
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
