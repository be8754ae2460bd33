//! How long this node's queues keep their snapshots for a backup.
//!
//! A queue's *snapshot* is the set of its messages that belong to the backup. The snapshots are
//! kept for the time of a *lease*, which each step of the backup renews. There is one lease per
//! backup for the whole node, so that a renewal wakes no idle queue.

use std::collections::BTreeMap;

use parking_lot::{Mutex, MutexGuard};
use warren_machines::backup::{RENEW_INTERVAL_MS, SNAPSHOT_IDLE_TIMEOUT_MS};

use super::Directory;

/// The grace period at the end of a backup's lease. It begins only when this node notices that a
/// renewal is overdue, and restarts whenever another node goes up or down or reconnects. The reason
/// is that this node may have missed renewals: it may have been frozen or cut off, or its clock may
/// have jumped.
const GRACE_PERIOD_MS: u64 = 2 * RENEW_INTERVAL_MS;
/// Maximum number of backup leases that a node keeps. A backup whose lease was evicted gets a new
/// one, if a queue still has its snapshot.
const LEASES_MAX: usize = 256;

/// The time for which this node's queues keep the snapshots of one backup.
#[derive(Clone, Copy)]
struct BackupLease {
    expires_at_ms: u64,
    /// How many times other nodes had gone up or down, or had reconnected, when the grace period
    /// began; `None` before it has begun.
    peer_changes_at_grace_start: Option<u64>,
}

impl BackupLease {
    fn new(now_ms: u64) -> Self {
        Self {
            expires_at_ms: now_ms + SNAPSHOT_IDLE_TIMEOUT_MS - GRACE_PERIOD_MS,
            peer_changes_at_grace_start: None,
        }
    }
}

/// The leases of the backups that this node knows, by the backups' ids.
#[derive(Default)]
pub(super) struct BackupLeases(Mutex<BTreeMap<u64, BackupLease>>);

impl BackupLeases {
    /// Locks the leases. If there is no room for one more, evicts the one that expires first.
    fn lock_and_make_room(&self) -> MutexGuard<'_, BTreeMap<u64, BackupLease>> {
        let mut leases = self.0.lock();
        if leases.len() >= LEASES_MAX
            && let Some((&oldest_id, _)) =
                leases.iter().min_by_key(|(_, lease)| lease.expires_at_ms)
        {
            leases.remove(&oldest_id);
        }
        leases
    }

    /// Returns when the lease of the backup `id` ends, or `None` if it has ended. An overdue lease
    /// gets a grace period, and another one whenever the count of `peer_changes` has changed.
    fn expiry_with_grace(&self, id: u64, peer_changes: u64, now_ms: u64) -> Option<u64> {
        let mut leases = self.lock_and_make_room();
        let lease = leases.entry(id).or_insert_with(|| BackupLease::new(now_ms));
        // The clock may have been set back.
        lease.expires_at_ms = lease.expires_at_ms.min(now_ms + SNAPSHOT_IDLE_TIMEOUT_MS);

        let is_overdue = now_ms >= lease.expires_at_ms;
        if is_overdue && lease.peer_changes_at_grace_start != Some(peer_changes) {
            *lease = BackupLease {
                expires_at_ms: now_ms + GRACE_PERIOD_MS,
                peer_changes_at_grace_start: Some(peer_changes),
            };
        }
        (now_ms < lease.expires_at_ms).then_some(lease.expires_at_ms)
    }
}

impl Directory {
    /// Extends the time for which this node's queues keep their snapshots for the backup `id`. Must
    /// be called for each step of a backup that reaches this node.
    pub fn renew_backup_lease(&self, id: u64, now_ms: u64) {
        self.backup_leases
            .lock_and_make_room()
            .insert(id, BackupLease::new(now_ms));
    }

    /// Checks whether the backup `id` is still running, so that queues must keep their snapshots
    /// for it. Returns the time at which to check again, or `None` if the backup is abandoned. A
    /// backup that this node does not know gets a new lease.
    pub fn next_backup_lease_check(&self, id: u64, now_ms: u64) -> Option<u64> {
        self.backup_leases
            .expiry_with_grace(id, self.running_actors.peer_changes().count, now_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_ends_only_after_a_grace_without_changes() {
        let leases = BackupLeases::default();
        let thawed_ms = 10 * SNAPSHOT_IDLE_TIMEOUT_MS;
        assert_eq!(
            leases.expiry_with_grace(1, 0, 0),
            Some(SNAPSHOT_IDLE_TIMEOUT_MS - GRACE_PERIOD_MS)
        );
        assert_eq!(
            leases.expiry_with_grace(1, 0, thawed_ms),
            Some(thawed_ms + GRACE_PERIOD_MS)
        );
        assert_eq!(
            leases.expiry_with_grace(1, 0, thawed_ms + GRACE_PERIOD_MS),
            None
        );
        assert_eq!(
            leases.expiry_with_grace(1, 1, thawed_ms + GRACE_PERIOD_MS),
            Some(thawed_ms + 2 * GRACE_PERIOD_MS)
        );
    }

    #[test]
    fn the_oldest_leases_are_forgotten() {
        let leases = BackupLeases::default();
        let count = 2 * LEASES_MAX as u64;
        for id in 0..count {
            leases.expiry_with_grace(id, 0, id);
        }
        assert!(
            leases
                .lock_and_make_room()
                .keys()
                .copied()
                .eq(count + 1 - LEASES_MAX as u64..count)
        );
    }
}
