//! The cluster id, which records the forced recoveries in the cluster's history.
//!
//! An id is `ID` at first, and `ID.COUNT.SURVIVORS` after a forced recovery.

/// The position of the lowest bit of the forced recovery count within an epoch of the metadata
/// group. Ordinary membership changes use the bits below it.
const COUNT_BIT: u32 = 56;

/// The epoch of the metadata group's forced recovery number `count`.
pub fn nth_recovery_epoch(count: u64) -> u64 {
    count << COUNT_BIT
}

/// The epoch of the latest forced recovery in the cluster id's history; 0: there was none.
pub fn recovery_epoch_of(cluster_id: &str) -> u64 {
    nth_recovery_epoch(recovery_count(cluster_id))
}

/// The cluster id and the epoch after a forced recovery. `survivors` is a number that identifies
/// the set of survivors, so every survivor computes the same id, and another set gets another one.
pub fn recovered_cluster_id(cluster_id: &str, survivors: u64) -> (String, u64) {
    let original_id = cluster_id.split('.').next().unwrap_or_default();
    let count = recovery_count(cluster_id) + 1;
    let new_id = format!("{original_id}.{count}.{survivors:016x}");
    (new_id, nth_recovery_epoch(count))
}

/// The number of forced recoveries in the cluster id's history.
fn recovery_count(cluster_id: &str) -> u64 {
    match cluster_id.split('.').nth(1) {
        Some(count) => count.parse().unwrap_or(0),
        None => 0,
    }
}
