//! How long this node's queues keep a backup's snapshots. The lease is the node's, so that a
//! renewal wakes no queue.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use warren_machines::backup::{IDLE_TIMEOUT_MS, RENEW_MS};

use super::Directory;

/// The last part of a lease. It begins only when the node notices that a renewal is overdue, and
/// again when a peer changes: the node itself may have been frozen or cut off, or its clock may
/// have jumped.
const GRACE_MS: u64 = 2 * RENEW_MS;
/// A backup that is forgotten gets a new lease, if a queue still has its snapshot.
const LEASES_MAX: usize = 256;

#[derive(Clone, Copy)]
struct Lease {
    until_ms: u64,
    /// During and after the grace: the number of the peers' changes at its start.
    overdue_at: Option<u64>,
}

impl Lease {
    fn new(now_ms: u64) -> Self {
        Self {
            until_ms: now_ms + IDLE_TIMEOUT_MS - GRACE_MS,
            overdue_at: None,
        }
    }
}

/// The leases, by the backups' ids.
#[derive(Default)]
pub(super) struct BackupLeases(Mutex<BTreeMap<u64, Lease>>);

impl BackupLeases {
    /// Leaves room for one more.
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Lease>> {
        let mut leases = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if leases.len() >= LEASES_MAX {
            let oldest = leases
                .iter()
                .min_by_key(|(_, lease)| lease.until_ms)
                .map(|(id, _)| *id);
            leases.retain(|id, _| Some(*id) != oldest);
        }
        leases
    }

    fn check(&self, id: u64, changes: u64, now_ms: u64) -> Option<u64> {
        let mut leases = self.lock();
        let lease = leases.entry(id).or_insert_with(|| Lease::new(now_ms));
        // The clock may have been set back.
        lease.until_ms = lease.until_ms.min(now_ms + IDLE_TIMEOUT_MS);
        if now_ms >= lease.until_ms && lease.overdue_at != Some(changes) {
            *lease = Lease {
                until_ms: now_ms + GRACE_MS,
                overdue_at: Some(changes),
            };
        }
        (now_ms < lease.until_ms).then_some(lease.until_ms)
    }
}

impl Directory {
    /// Must be called for each step of a backup that reaches this node.
    pub fn renew_backup(&self, id: u64, now_ms: u64) {
        self.backups.lock().insert(id, Lease::new(now_ms));
    }

    /// When to ask again whether the backup goes on; `None` if it is abandoned. An unknown backup
    /// gets a whole lease.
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
        (0..count).for_each(|id| _ = leases.check(id, 0, id));
        assert!(
            leases
                .lock()
                .keys()
                .copied()
                .eq(count + 1 - LEASES_MAX as u64..count)
        );
    }
}
