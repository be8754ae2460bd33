//! `reset`: a node leaves its cluster and deletes its data.
//!
//! ```text
//! a cluster of one:  write DATA_DIR/reset ─▶ delete the log and the other files ─▶ delete DATA_DIR/reset
//! with other nodes:  the node starts again as a member, without clients (Stage::Leaves)
//!                    ─▶ another node moves its replicas away and removes it from the cluster
//!                    ─▶ write DATA_DIR/reset, and so on
//! ```
//!
//! If the process ends in between, the next start finds DATA_DIR/reset and deletes the rest.
//!
//! A node is *unjoined* while it has no data and is not a member of a cluster yet.

use std::path::Path;

use anyhow::Context as _;
use parking_lot::Mutex;
use warren_host::data_dir::{
    CLOCK_JUMP_FILE, CLUSTER_SIZE_FILE, DIRECTORY_ID_FILE, FORCED_RECOVERY_FILE,
    FORMAT_VERSION_FILE, INITIAL_DEFINITIONS_FILE, JOIN_REPLY_FILE, LOG_DAMAGE_FILE, LOG_DIR,
    LOG_OUTDATED_FILE, LOG_REPLACEMENT_TIMES_FILE, REBUILD_ORDER_FILE, REPLACED_LOGS_DIR,
    remove_durably, store_number,
};

use crate::stage::Stage;

/// The name of the marker file for a pending reset.
const RESET_MARKER_FILE: &str = "reset";
/// The name of the marker file that exists from a reset, or from a failed peer discovery, until the
/// node is in a cluster.
pub const UNJOINED_MARKER_FILE: &str = "blank";

/// The directory of the audit trail. A reset deletes it, so that the node does not take one
/// cluster's trail to another.
pub const AUDIT_DIR: &str = "audit";

/// Deletes a node's data. Keeps its incarnation number, because the node's next process must have a
/// greater one.
pub fn delete_node_data(data_dir: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(data_dir)
        .with_context(|| format!("{} cannot be made", data_dir.display()))?;
    write_reset_marker(data_dir)?;
    finish_pending_reset(data_dir)
}

/// Makes the next start delete the node's data.
pub fn write_reset_marker(data_dir: &Path) -> anyhow::Result<()> {
    // Serializes writes of the marker: two threads may learn at the same time that the node has
    // left its cluster.
    static MARKER_LOCK: Mutex<()> = Mutex::new(());
    let _guard = MARKER_LOCK.lock();
    let path = data_dir.join(RESET_MARKER_FILE);
    if path.exists() {
        return Ok(());
    }
    store_number(&path, 1)
}

/// Completes a reset that this process or an earlier one has begun. To be called before the
/// directory is used.
pub fn finish_pending_reset(data_dir: &Path) -> anyhow::Result<()> {
    if !data_dir.join(RESET_MARKER_FILE).exists() {
        return Ok(());
    }
    mark_unjoined(data_dir)?;
    // The marker is deleted last, so that the next start completes an interrupted reset.
    for name in [
        LOG_DIR,
        CLUSTER_SIZE_FILE,
        FORMAT_VERSION_FILE,
        INITIAL_DEFINITIONS_FILE,
        JOIN_REPLY_FILE,
        FORCED_RECOVERY_FILE,
        DIRECTORY_ID_FILE,
        LOG_DAMAGE_FILE,
        LOG_OUTDATED_FILE,
        REBUILD_ORDER_FILE,
        REPLACED_LOGS_DIR,
        LOG_REPLACEMENT_TIMES_FILE,
        CLOCK_JUMP_FILE,
        AUDIT_DIR,
        RESET_MARKER_FILE,
    ] {
        remove_durably(&data_dir.join(name))?;
    }
    Ok(())
}

/// Records that the node has no data, and looks for a cluster.
pub fn mark_unjoined(data_dir: &Path) -> anyhow::Result<()> {
    store_number(&data_dir.join(UNJOINED_MARKER_FILE), 1)
}

/// Whether the node is new or was reset, and is not a member of a cluster yet. If the nodes in its
/// `cluster.seeds` have a cluster, it joins that one, like a RabbitMQ node with peer discovery.
pub fn is_unjoined(data_dir: &Path) -> bool {
    data_dir.join(UNJOINED_MARKER_FILE).exists()
}

/// Records that the node is a member of a cluster, by removing the marker file of an unjoined node.
pub fn mark_joined(data_dir: &Path) {
    // Errors are ignored: usually there is no marker file, and a leftover one has no effect on a
    // node that has data.
    let _ = std::fs::remove_file(data_dir.join(UNJOINED_MARKER_FILE));
}

/// Restarts a new or reset node without its data, so that it joins a cluster that it has found only
/// after startup. Returns only if the restart fails.
pub(crate) fn reset_and_restart(data_dir: &Path) -> anyhow::Error {
    match write_reset_marker(data_dir) {
        Ok(()) => Stage::Serves.restart_into().into(),
        Err(error) => error,
    }
}

/// Called after the cluster has removed this node: restarts the process with the node stopped and
/// its data deleted. Returns only if the restart fails.
pub(crate) fn reset_and_restart_stopped(data_dir: &Path) -> anyhow::Error {
    // This process still has the data files open, so it only writes the reset marker. The restarted
    // process deletes them.
    match write_reset_marker(data_dir) {
        Ok(()) => Stage::Stopped { failed: None }.restart_into().into(),
        Err(error) => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use warren_host::data_dir::INCARNATION_FILE;

    #[test]
    fn a_reset_goes_on_where_it_was_interrupted() {
        let path = std::env::temp_dir().join(format!("warren-reset.{}", std::process::id()));
        // Remove the files that an earlier test run may have left.
        let _ = std::fs::remove_dir_all(&path);
        let fill = || {
            std::fs::create_dir_all(path.join(LOG_DIR).join("deep"))
                .expect("a temporary directory can be made");
            for name in [
                INCARNATION_FILE,
                DIRECTORY_ID_FILE,
                JOIN_REPLY_FILE,
                FORCED_RECOVERY_FILE,
                "foreign",
            ] {
                std::fs::write(path.join(name), "7").expect("it can be written");
            }
        };
        let left = || {
            let names = std::fs::read_dir(&path).expect("it is there");
            let mut names: Vec<String> = names
                .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
                .collect();
            names.sort();
            names
        };
        fill();
        finish_pending_reset(&path).expect("there is nothing to do");
        assert!(path.join(LOG_DIR).exists());
        write_reset_marker(&path).expect("it can be written");
        // Simulate a process that ended in the middle of the reset.
        std::fs::remove_file(path.join(JOIN_REPLY_FILE)).expect("it is there");
        finish_pending_reset(&path).expect("it goes on");
        assert_eq!(left(), [UNJOINED_MARKER_FILE, "foreign", INCARNATION_FILE]);
        assert!(is_unjoined(&path));
        mark_joined(&path);
        assert!(!is_unjoined(&path));
        fill();
        delete_node_data(&path).expect("it can be removed");
        assert_eq!(left(), [UNJOINED_MARKER_FILE, "foreign", INCARNATION_FILE]);
        std::fs::remove_dir_all(path).expect("it is there");
    }
}
