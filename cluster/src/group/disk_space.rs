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
//! Each group reports its *usage*: the size of its spare entries. A *transfer* is an incoming
//! snapshot.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::GroupId;
use crate::metrics::METRICS;

/// Limits the disk space for log entries that are only kept for lagging members: the free space
/// until the disk alarm, divided by this number. So twice their size is still free when their
/// removal begins, which covers the writes that arrive until the store has freed them.
const SPARE_ENTRIES_SPACE_DIVISOR: u64 = 2;

/// A snapshot fits beside the old log if it needs at most the space above the alarm's limit,
/// divided by this number. A node receives two snapshots at a time.
const SNAPSHOT_SPACE_DIVISOR: u64 = 2;

/// After one measurement of the disk, at most this many groups are asked to remove the entries that
/// they keep for lagging members. The limit exists because each request may wake a dormant replica.
/// It equals the node's limit for waking replicas in the background.
const REMOVAL_REQUESTS_PER_MEASUREMENT_MAX: usize = 256;

/// A measurement of the disk, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FreeSpace {
    /// What can be written before the disk alarm is raised.
    pub until_alarm_bytes: u64,
    /// What can be written before the store lacks the room to go on working.
    pub usable_bytes: u64,
}

impl FreeSpace {
    /// What can be written without raising the alarm and without filling the disk.
    fn safely_writable_bytes(self) -> u64 {
        self.until_alarm_bytes.min(self.usable_bytes)
    }
}

/// The disk space that one group takes for spare entries: those that it only keeps so that other
/// members can catch up from the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SpareEntriesUsage {
    /// The estimated size of the spare entries.
    pub(super) bytes: u64,
    /// A reachable member is catching up with the entries, so they are removed after those of other
    /// groups.
    pub(super) is_member_catching_up: bool,
}

/// Whether an incoming snapshot transfer may write its next data to the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteAdmission {
    /// The transfer may write now.
    Granted,
    /// The write would raise the alarm, and the store may be about to free space.
    Wait,
    /// The write would fill the disk.
    Refused,
}

/// Tracks the free space of a node's disk, and decides how much of it incoming snapshots and the
/// log entries for lagging members may take. All groups of the node share it.
#[derive(Debug)]
pub struct DiskSpace {
    state: Mutex<SpaceAccounting>,
    /// Wakes the paused transfers after each measurement.
    new_measurement: Condvar,
    /// How many times in a row snapshot transfers wait for free space, before they write anyway and
    /// so raise the disk alarm.
    transfer_pauses_max: u32,
}

#[derive(Debug)]
struct SpaceAccounting {
    /// The last measurement, less what transfers have written since.
    free_space: FreeSpace,
    /// The groups that have spare entries.
    spare_usage_by_group: BTreeMap<GroupId, SpareEntriesUsage>,
    /// The sum of the sizes in `claims`.
    total_spare_bytes: u64,
    /// How often transfers have paused since a write last fitted above the alarm's limit.
    transfer_pause_count: u32,
}

impl Default for DiskSpace {
    /// Transfers never wait, and the disk counts as unlimited until it is measured.
    fn default() -> Self {
        Self::with_space_wait_timeout(Duration::ZERO)
    }
}

impl DiskSpace {
    /// How often a node measures a disk that is short of space. The store deletes its empty files
    /// at the same interval.
    pub const MEASUREMENT_INTERVAL: Duration = Duration::from_millis(100);

    /// Creates the free-space tracker of a disk, which counts as unlimited until it is measured. A
    /// snapshot transfer that lacks space waits for up to `wait_timeout`, which is how long the
    /// store can take to free what was removed.
    pub fn with_space_wait_timeout(wait_timeout: Duration) -> Self {
        let state = SpaceAccounting {
            free_space: FreeSpace {
                until_alarm_bytes: u64::MAX,
                usable_bytes: u64::MAX,
            },
            spare_usage_by_group: BTreeMap::new(),
            total_spare_bytes: 0,
            transfer_pause_count: 0,
        };
        let transfer_pauses_max = wait_timeout.div_duration_f32(Self::MEASUREMENT_INTERVAL) as u32;
        Self {
            state: Mutex::new(state),
            new_measurement: Condvar::new(),
            transfer_pauses_max,
        }
    }

    /// Records a measurement of the disk's free space. Returns the groups that must get
    /// [`Event::RemoveSpareEntries`](super::Event::RemoveSpareEntries), so that the entries that
    /// are only kept for lagging members fit into their share of that space.
    ///
    /// The sizes that the returned groups have reported are reset to 0, until each group reports
    /// what it still keeps. So the next call asks other groups, even if these never answer.
    pub fn record_measurement(&self, free: FreeSpace) -> Vec<GroupId> {
        let mut state = self.state.lock();
        state.free_space = free;
        self.new_measurement.notify_all();
        METRICS
            .spare_entry_bytes
            .set(state.total_spare_bytes.cast_signed());

        let share_bytes = free.until_alarm_bytes / SPARE_ENTRIES_SPACE_DIVISOR;
        if state.total_spare_bytes <= share_bytes {
            return Vec::new();
        }

        // Ask the groups with the most spare bytes first, and those with a member that is catching
        // up last.
        let mut claims: Vec<(GroupId, SpareEntriesUsage)> = state
            .spare_usage_by_group
            .iter()
            .map(|(group, claim)| (*group, *claim))
            .collect();
        claims.sort_by_key(|(_, claim)| (claim.is_member_catching_up, Reverse(claim.bytes)));

        let mut asked_groups = Vec::new();
        for (group, _) in claims {
            if state.total_spare_bytes <= share_bytes
                || asked_groups.len() == REMOVAL_REQUESTS_PER_MEASUREMENT_MAX
            {
                break;
            }
            state.set_spare_usage(group, SpareEntriesUsage::default());
            asked_groups.push(group);
        }
        asked_groups
    }

    /// Whether the disk has room for `bytes` of optional data. Together with the log entries that
    /// are only kept for lagging members, such data may take half of the free space above the disk
    /// alarm's limit.
    pub fn has_room_for_optional_data(&self, bytes: u64) -> bool {
        let state = self.state.lock();
        state.total_spare_bytes.saturating_add(bytes)
            <= state.free_space.until_alarm_bytes / SPARE_ENTRIES_SPACE_DIVISOR
    }

    /// How many bytes can be written before the disk alarm is raised, as of the last measurement.
    pub fn bytes_until_alarm(&self) -> u64 {
        self.state.lock().free_space.until_alarm_bytes
    }

    /// Stops counting the disk space of the spare entries of `group`, whose replica is deleted.
    pub fn remove_group(&self, group: GroupId) {
        self.report_spare_usage(group, SpareEntriesUsage::default());
    }

    /// Records how much space `group` takes for entries that it only keeps for lagging members,
    /// replacing its last report.
    pub(super) fn report_spare_usage(&self, group: GroupId, claim: SpareEntriesUsage) {
        self.state.lock().set_spare_usage(group, claim);
    }

    /// Whether this many bytes of a snapshot can be written while the old log stays.
    pub(super) fn fits_beside_log(&self, bytes: u64) -> bool {
        bytes <= self.bytes_until_alarm() / SNAPSHOT_SPACE_DIVISOR
    }

    /// The most bytes that a transfer could write now, even if that raises the alarm.
    pub(super) fn usable_bytes(&self) -> u64 {
        self.state.lock().free_space.usable_bytes
    }

    /// Decides whether a transfer may write `bytes`, and counts them as used if it may. Only a
    /// transfer that `can_wait` is told to wait for space.
    pub(super) fn admit_write(&self, bytes: u64, can_wait: bool) -> WriteAdmission {
        let mut state = self.state.lock();
        if bytes <= state.free_space.safely_writable_bytes() {
            state.transfer_pause_count = 0;
        } else if can_wait && state.transfer_pause_count < self.transfer_pauses_max {
            state.transfer_pause_count += 1;
            return WriteAdmission::Wait;
        } else if bytes > state.free_space.usable_bytes {
            return WriteAdmission::Refused;
        }

        state.free_space.until_alarm_bytes =
            state.free_space.until_alarm_bytes.saturating_sub(bytes);
        state.free_space.usable_bytes -= bytes;
        WriteAdmission::Granted
    }

    /// Blocks until `bytes` fit above the alarm's limit, for at most
    /// [`DiskSpace::MEASUREMENT_INTERVAL`].
    pub(super) fn wait_for_space(&self, bytes: u64) {
        let mut state = self.state.lock();
        let is_short =
            |state: &mut SpaceAccounting| state.free_space.safely_writable_bytes() < bytes;
        self.new_measurement
            .wait_while_for(&mut state, is_short, Self::MEASUREMENT_INTERVAL);
    }
}

impl SpaceAccounting {
    /// Replaces the size that `group` has reported for its removable (spare) entries, and keeps the
    /// sum for all groups up to date.
    fn set_spare_usage(&mut self, group: GroupId, claim: SpareEntriesUsage) {
        if let Some(old_claim) = self.spare_usage_by_group.remove(&group) {
            self.total_spare_bytes -= old_claim.bytes;
        }
        if claim.bytes > 0 {
            self.spare_usage_by_group.insert(group, claim);
            self.total_spare_bytes += claim.bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn free(until_alarm_bytes: u64) -> FreeSpace {
        FreeSpace {
            until_alarm_bytes,
            usable_bytes: until_alarm_bytes + 50,
        }
    }

    #[test]
    fn the_largest_claims_give_way_first_and_those_in_use_last() {
        let space = DiskSpace::default();
        space.report_spare_usage(
            GroupId(1),
            SpareEntriesUsage {
                bytes: 10,
                is_member_catching_up: false,
            },
        );
        space.report_spare_usage(
            GroupId(2),
            SpareEntriesUsage {
                bytes: 30,
                is_member_catching_up: false,
            },
        );
        space.report_spare_usage(
            GroupId(3),
            SpareEntriesUsage {
                bytes: 60,
                is_member_catching_up: true,
            },
        );
        assert_eq!(space.record_measurement(free(200)), []);
        assert!(!space.has_room_for_optional_data(1));
        assert_eq!(space.record_measurement(free(198)), [GroupId(2)]);
        assert!(space.has_room_for_optional_data(29));
        assert_eq!(space.record_measurement(free(0)), [1, 3].map(GroupId));
        assert_eq!(
            space.record_measurement(free(0)),
            [],
            "no group has renewed its claim"
        );
    }

    #[test]
    fn many_groups_are_asked_in_several_steps() {
        let space = DiskSpace::default();
        for group in 0..=REMOVAL_REQUESTS_PER_MEASUREMENT_MAX as u64 {
            space.report_spare_usage(
                GroupId(group),
                SpareEntriesUsage {
                    bytes: 1,
                    is_member_catching_up: false,
                },
            );
        }
        assert_eq!(
            space.record_measurement(free(0)).len(),
            REMOVAL_REQUESTS_PER_MEASUREMENT_MAX
        );
        assert_eq!(space.record_measurement(free(0)).len(), 1);
    }

    #[test]
    fn a_transfer_waits_before_it_raises_the_alarm_and_never_fills_the_disk() {
        let space = DiskSpace::with_space_wait_timeout(2 * DiskSpace::MEASUREMENT_INTERVAL);
        space.record_measurement(free(40));
        let answers = [40, 30, 30, 30, 30].map(|bytes| space.admit_write(bytes, true));
        assert_eq!(
            answers,
            [
                WriteAdmission::Granted,
                WriteAdmission::Wait,
                WriteAdmission::Wait,
                WriteAdmission::Granted,
                WriteAdmission::Refused
            ]
        );

        space.record_measurement(free(40));
        let answers = [40, 30].map(|bytes| space.admit_write(bytes, true));
        assert_eq!(
            answers,
            [WriteAdmission::Granted, WriteAdmission::Wait],
            "a new shortage is waited for again"
        );
        assert_eq!(space.admit_write(30, false), WriteAdmission::Granted);
    }
}
