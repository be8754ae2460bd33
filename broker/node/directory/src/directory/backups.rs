//! How long this node's queues keep their snapshots for a backup.
//!
//! A queue's *snapshot* is the set of its messages that belong to the backup. The snapshots are
//! kept for the time of a *lease*, which each step of the backup renews. There is one lease per
//! backup for the whole node, so that a renewal wakes no idle queue.

use std::collections::BTreeMap;

use parking_lot::{Mutex, MutexGuard};
use warren_machines::backup::{IDLE_TIMEOUT_MS, RENEW_MS};

use super::Directory;

/// The grace period at the end of a backup's lease. It begins only when the node notices that a
/// renewal is overdue, and begins again when another node goes up or down or reconnects. That is
/// because this node may have been frozen or cut off, or its clock may have jumped.
const GRACE_MS: u64 = 2 * RENEW_MS;
/// Maximum number of backup leases that a node remembers. A backup whose lease is forgotten gets a
/// new one, if a queue still has its snapshot.
const LEASES_MAX: usize = 256;

/// The time for which this node's queues keep the snapshots of one backup.
#[derive(Clone, Copy)]
struct BackupLease {
    until_ms: u64,
    /// The number of changes of other nodes' states that were counted when the grace period began;
    /// `None` before it has begun.
    grace_began_at_change: Option<u64>,
}

impl BackupLease {
    fn new(now_ms: u64) -> Self {
        Self {
            until_ms: now_ms + IDLE_TIMEOUT_MS - GRACE_MS,
            grace_began_at_change: None,
        }
    }
}

/// The leases of the backups that this node knows, by the backups' ids.
#[derive(Default)]
pub(super) struct BackupLeases(Mutex<BTreeMap<u64, BackupLease>>);

impl BackupLeases {
    /// Locks the leases. If there is no room for one more, forgets the one that ends first.
    fn lock_with_room(&self) -> MutexGuard<'_, BTreeMap<u64, BackupLease>> {
        let mut leases = self.0.lock();
        if leases.len() >= LEASES_MAX
            && let Some((&oldest_id, _)) = leases.iter().min_by_key(|(_, lease)| lease.until_ms)
        {
            leases.remove(&oldest_id);
        }
        leases
    }

    /// Returns when the lease of the backup `id` ends, or `None` if it has ended. An overdue lease
    /// gets a grace period, and another one whenever the count of `peer_changes` has changed.
    fn check(&self, id: u64, peer_changes: u64, now_ms: u64) -> Option<u64> {
        let mut leases = self.lock_with_room();
        let lease = leases.entry(id).or_insert_with(|| BackupLease::new(now_ms));
        // The clock may have been set back.
        lease.until_ms = lease.until_ms.min(now_ms + IDLE_TIMEOUT_MS);

        let is_overdue = now_ms >= lease.until_ms;
        if is_overdue && lease.grace_began_at_change != Some(peer_changes) {
            *lease = BackupLease {
                until_ms: now_ms + GRACE_MS,
                grace_began_at_change: Some(peer_changes),
            };
        }
        (now_ms < lease.until_ms).then_some(lease.until_ms)
    }
}

impl Directory {
    /// Extends the time for which this node's queues keep their snapshots for the backup `id`. Must
    /// be called for each step of a backup that reaches this node.
    pub fn renew_backup(&self, id: u64, now_ms: u64) {
        self.backups
            .lock_with_room()
            .insert(id, BackupLease::new(now_ms));
    }

    /// Checks whether the backup `id` is still running, so that queues must keep their snapshots
    /// for it. Returns the time at which to check again, or `None` if the backup is abandoned. A
    /// backup that this node does not know gets a new lease.
    pub fn check_backup(&self, id: u64, now_ms: u64) -> Option<u64> {
        self.backups.check(id, self.running.changes().count, now_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_ends_only_after_a_grace_without_changes() {
        let leases = BackupLeases::default();
        let thawed_ms = 10 * IDLE_TIMEOUT_MS;
        assert_eq!(leases.check(1, 0, 0), Some(IDLE_TIMEOUT_MS - GRACE_MS));
        assert_eq!(leases.check(1, 0, thawed_ms), Some(thawed_ms + GRACE_MS));
        assert_eq!(leases.check(1, 0, thawed_ms + GRACE_MS), None);
        assert_eq!(
            leases.check(1, 1, thawed_ms + GRACE_MS),
            Some(thawed_ms + 2 * GRACE_MS)
        );
    }

    #[test]
    fn the_oldest_leases_are_forgotten() {
        let leases = BackupLeases::default();
        let count = 2 * LEASES_MAX as u64;
        for id in 0..count {
            leases.check(id, 0, id);
        }
        assert!(
            leases
                .lock_with_room()
                .keys()
                .copied()
                .eq(count + 1 - LEASES_MAX as u64..count)
        );
    }
}
