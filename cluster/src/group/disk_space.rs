//! The free space of a node's disk, as all its groups share it.
//!
//! Two things take space only to save work, and must not cause a disk alarm:
//!
//! - [Spare entries](super::spare) let a member catch up from the log. Those of all groups together
//!   have a share of the space above the alarm's limit. The share shrinks to nothing as the disk
//!   approaches that limit.
//! - A replica keeps its old log while it [stages](super::staging) a snapshot. If the two do not
//!   fit, it [discards](super::discard) the old log.
//!
//! The store looks at the same measurements, and frees its garbage sooner when the alarm is near.
//!
//! This module measures nothing itself: the node reports its free space with
//! [`DiskSpace::record_measurement`].
//!
//! A group's *claim* is the size of its spare entries, as it has reported them. A *transfer* is an
//! incoming snapshot.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::GroupId;
use crate::metrics::METRICS;

/// The log entries that are only kept for lagging members may take the free space above the disk
/// alarm's limit, divided by this number. So when they have to go, twice their size is still free,
/// which covers the writes that arrive until the store has freed them.
const SPARE_SHARE_DIVISOR: u64 = 2;

/// A snapshot fits beside the old log if it needs at most the space above the alarm's limit,
/// divided by this number. A node receives two snapshots at a time.
const SNAPSHOT_SHARE_DIVISOR: u64 = 2;

/// After one measurement of the disk, at most this many groups are asked to remove the entries that
/// they keep for lagging members. Each may be dormant and have to be woken, and the node's
/// background work on dormant replicas has the same limit for woken ones.
const ASKED_GROUPS_MAX: usize = 256;

/// A measurement of the disk, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FreeSpace {
    /// What can be written before the disk alarm is raised.
    pub above_alarm: u64,
    /// What can be written before the store lacks the room to go on working.
    pub usable: u64,
}

impl FreeSpace {
    /// What can be written without raising the alarm and without filling the disk.
    fn safe_bytes(self) -> u64 {
        self.above_alarm.min(self.usable)
    }
}

/// The disk space that one group takes for spare entries: those that it only keeps so that other
/// members can catch up from the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SpareClaim {
    /// The estimated size of the spare entries.
    pub(super) bytes: u64,
    /// A reachable member is catching up with the entries, so they are removed after those of other
    /// groups.
    pub(super) is_in_use: bool,
}

/// The answer to a snapshot transfer that wants to write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    /// The transfer may write now.
    Granted,
    /// The write would raise the alarm, and the store may be about to free space.
    Wait,
    /// The write would fill the disk.
    Refused,
}

/// What the groups of one node know about its disk.
#[derive(Debug)]
pub struct DiskSpace {
    state: Mutex<State>,
    /// Wakes the paused transfers after each measurement.
    has_changed: Condvar,
    /// How many times in a row snapshot transfers wait for free space, before they write anyway and
    /// so raise the disk alarm.
    pauses_max: u32,
}

#[derive(Debug)]
struct State {
    /// The last measurement, less what transfers have written since.
    free: FreeSpace,
    /// The groups that have spare entries.
    claims: BTreeMap<GroupId, SpareClaim>,
    /// The sum of the sizes in `claims`.
    spare_bytes: u64,
    /// How often transfers have paused since a write last fitted above the alarm's limit.
    pauses: u32,
}

impl Default for DiskSpace {
    /// Transfers never wait, and the disk counts as unlimited until it is measured.
    fn default() -> Self {
        Self::with_patience(Duration::ZERO)
    }
}

impl DiskSpace {
    /// How often a node measures a disk that is short of space. The store deletes its empty files
    /// at the same interval.
    pub const INTERVAL: Duration = Duration::from_millis(100);

    /// Creates the free-space tracker of a disk, which counts as unlimited until it is measured. A
    /// snapshot transfer that lacks space waits for up to `patience`, which is how long the store
    /// can take to free what was removed.
    pub fn with_patience(patience: Duration) -> Self {
        let state = State {
            free: FreeSpace {
                above_alarm: u64::MAX,
                usable: u64::MAX,
            },
            claims: BTreeMap::new(),
            spare_bytes: 0,
            pauses: 0,
        };
        let pauses_max = patience.div_duration_f32(Self::INTERVAL) as u32;
        Self {
            state: Mutex::new(state),
            has_changed: Condvar::new(),
            pauses_max,
        }
    }

    /// Records a measurement of the disk's free space. Returns the groups that must get
    /// [`Event::RemoveSpareEntries`](super::Event::RemoveSpareEntries), so that the entries that
    /// are only kept for lagging members fit into their share of that space.
    ///
    /// The sizes that these groups have reported are forgotten, and each group reports again what
    /// it still keeps. So a group that cannot answer is not asked again in place of the others.
    pub fn record_measurement(&self, free: FreeSpace) -> Vec<GroupId> {
        let mut state = self.state.lock();
        state.free = free;
        self.has_changed.notify_all();
        METRICS.spare_bytes.set(state.spare_bytes.cast_signed());

        let share_bytes = free.above_alarm / SPARE_SHARE_DIVISOR;
        if state.spare_bytes <= share_bytes {
            return Vec::new();
        }

        // The largest claims go first, and those that are in use go last.
        let mut claims: Vec<(GroupId, SpareClaim)> = state
            .claims
            .iter()
            .map(|(group, claim)| (*group, *claim))
            .collect();
        claims.sort_by_key(|(_, claim)| (claim.is_in_use, Reverse(claim.bytes)));

        let mut asked_groups = Vec::new();
        for (group, _) in claims {
            if state.spare_bytes <= share_bytes || asked_groups.len() == ASKED_GROUPS_MAX {
                break;
            }
            state.set_claim(group, SpareClaim::default());
            asked_groups.push(group);
        }
        asked_groups
    }

    /// Whether the disk has room for `bytes` of optional data. Together with the log entries that
    /// are only kept for lagging members, such data may take half of the free space above the disk
    /// alarm's limit.
    pub fn can_spare(&self, bytes: u64) -> bool {
        let state = self.state.lock();
        state.spare_bytes.saturating_add(bytes) <= state.free.above_alarm / SPARE_SHARE_DIVISOR
    }

    /// How many bytes can be written before the disk alarm is raised, as of the last measurement.
    pub fn above_alarm_bytes(&self) -> u64 {
        self.state.lock().free.above_alarm
    }

    /// Forgets the spare entries of a replica that is deleted.
    pub fn forget(&self, group: GroupId) {
        self.claim(group, SpareClaim::default());
    }

    /// Records how much space `group` takes for entries that it only keeps for lagging members,
    /// replacing its last report.
    pub(super) fn claim(&self, group: GroupId, claim: SpareClaim) {
        self.state.lock().set_claim(group, claim);
    }

    /// Whether this many bytes of a snapshot can be written while the old log stays.
    pub(super) fn fits_beside_log(&self, bytes: u64) -> bool {
        bytes <= self.above_alarm_bytes() / SNAPSHOT_SHARE_DIVISOR
    }

    /// The most bytes that a transfer could write now, even if that raises the alarm.
    pub(super) fn usable_bytes(&self) -> u64 {
        self.state.lock().free.usable
    }

    /// Decides whether a transfer may write `bytes`, and counts them as used if it may. Only a
    /// transfer that `can_wait` is told to wait for space.
    pub(super) fn admit(&self, bytes: u64, can_wait: bool) -> Admission {
        let mut state = self.state.lock();
        if bytes <= state.free.safe_bytes() {
            state.pauses = 0;
        } else if can_wait && state.pauses < self.pauses_max {
            state.pauses += 1;
            return Admission::Wait;
        } else if bytes > state.free.usable {
            return Admission::Refused;
        }

        state.free.above_alarm = state.free.above_alarm.saturating_sub(bytes);
        state.free.usable -= bytes;
        Admission::Granted
    }

    /// Blocks until `bytes` fit above the alarm's limit, for at most [`DiskSpace::INTERVAL`].
    pub(super) fn wait_for_space(&self, bytes: u64) {
        let mut state = self.state.lock();
        let is_short = |state: &mut State| state.free.safe_bytes() < bytes;
        self.has_changed
            .wait_while_for(&mut state, is_short, Self::INTERVAL);
    }
}

impl State {
    /// Replaces the size that `group` has reported for its removable (spare) entries, and keeps the
    /// sum for all groups up to date.
    fn set_claim(&mut self, group: GroupId, claim: SpareClaim) {
        if let Some(old_claim) = self.claims.remove(&group) {
            self.spare_bytes -= old_claim.bytes;
        }
        if claim.bytes > 0 {
            self.claims.insert(group, claim);
            self.spare_bytes += claim.bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn free(above_alarm: u64) -> FreeSpace {
        FreeSpace {
            above_alarm,
            usable: above_alarm + 50,
        }
    }

    #[test]
    fn the_largest_claims_give_way_first_and_those_in_use_last() {
        let space = DiskSpace::default();
        space.claim(
            1,
            SpareClaim {
                bytes: 10,
                is_in_use: false,
            },
        );
        space.claim(
            2,
            SpareClaim {
                bytes: 30,
                is_in_use: false,
            },
        );
        space.claim(
            3,
            SpareClaim {
                bytes: 60,
                is_in_use: true,
            },
        );
        assert_eq!(space.record_measurement(free(200)), [0; 0]);
        assert!(!space.can_spare(1));
        assert_eq!(space.record_measurement(free(198)), [2]);
        assert!(space.can_spare(29));
        assert_eq!(space.record_measurement(free(0)), [1, 3]);
        assert_eq!(
            space.record_measurement(free(0)),
            [0; 0],
            "no group has renewed its claim"
        );
    }

    #[test]
    fn many_groups_are_asked_in_several_steps() {
        let space = DiskSpace::default();
        for group in 0..=ASKED_GROUPS_MAX as u64 {
            space.claim(
                group,
                SpareClaim {
                    bytes: 1,
                    is_in_use: false,
                },
            );
        }
        assert_eq!(space.record_measurement(free(0)).len(), ASKED_GROUPS_MAX);
        assert_eq!(space.record_measurement(free(0)).len(), 1);
    }

    #[test]
    fn a_transfer_waits_before_it_raises_the_alarm_and_never_fills_the_disk() {
        let space = DiskSpace::with_patience(2 * DiskSpace::INTERVAL);
        space.record_measurement(free(40));
        let answers = [40, 30, 30, 30, 30].map(|bytes| space.admit(bytes, true));
        assert_eq!(
            answers,
            [
                Admission::Granted,
                Admission::Wait,
                Admission::Wait,
                Admission::Granted,
                Admission::Refused
            ]
        );

        space.record_measurement(free(40));
        let answers = [40, 30].map(|bytes| space.admit(bytes, true));
        assert_eq!(
            answers,
            [Admission::Granted, Admission::Wait],
            "a new shortage is waited for again"
        );
        assert_eq!(space.admit(30, false), Admission::Granted);
    }
}
