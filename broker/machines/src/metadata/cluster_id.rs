//! The cluster id, which records the forced recoveries in the cluster's history.
//!
//! An id is `ID` at first, and `ID.COUNT.SURVIVORS` after a forced recovery.

/// An epoch of the metadata's Raft group stores the number of forced recoveries in the bits from
/// this one upwards. Ordinary membership changes use the lower bits.
const RECOVERY_COUNT_SHIFT: u32 = 56;

/// The epoch that the metadata's Raft group has after its `count`-th forced recovery.
pub fn nth_recovery_epoch(count: u64) -> u64 {
    count << RECOVERY_COUNT_SHIFT
}

/// The epoch of the latest forced recovery in the cluster id's history; 0: there was none.
pub fn recovery_epoch_of(cluster_id: &str) -> u64 {
    nth_recovery_epoch(recovery_count(cluster_id))
}

/// The cluster id and the epoch after a forced recovery. `survivor_set_id` identifies the set of
/// surviving nodes, so all of them compute the same cluster id, and a different set computes a
/// different one.
pub fn recovered_cluster_id(cluster_id: &str, survivor_set_id: u64) -> (String, u64) {
    let original_id = original_cluster_id(cluster_id);
    let count = recovery_count(cluster_id) + 1;
    let new_id = format!("{original_id}.{count}.{survivor_set_id:016x}");
    (new_id, nth_recovery_epoch(count))
}

/// The id that the cluster had before any forced recovery.
pub(super) fn original_cluster_id(cluster_id: &str) -> &str {
    cluster_id.split('.').next().unwrap_or_default()
}

/// The number of forced recoveries in the cluster id's history.
fn recovery_count(cluster_id: &str) -> u64 {
    match cluster_id.split('.').nth(1) {
        Some(count) => count.parse().unwrap_or(0),
        None => 0,
    }
}
