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
//! A node is *blank* while it has no data and is not a member of a cluster yet.

use std::path::Path;

use anyhow::Context as _;
use parking_lot::Mutex;
use warren_host::data_dir::{
    CLOCK, CLUSTER_SIZE, DAMAGE, DIRECTORY, FORMAT, JOINED, LOG, OUTDATED, REBUILD, RECOVERED,
    REPLACED, SET_ASIDE, remove, store_number,
};

use crate::stage::Stage;

/// The name of the marker file for a pending reset.
const MARK: &str = "reset";
/// The name of the marker file that exists from a reset, or from a failed peer discovery, until the
/// node is in a cluster.
pub const BLANK: &str = "blank";

/// Deletes a node's data. Keeps its incarnation number, because the node's next process must have a
/// greater one.
pub fn empty(data_dir: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(data_dir)
        .with_context(|| format!("{} cannot be made", data_dir.display()))?;
    mark(data_dir)?;
    finish(data_dir)
}

/// Makes the next start delete the node's data.
pub fn mark(data_dir: &Path) -> anyhow::Result<()> {
    // Serializes writes of the marker: two threads may learn at the same time that the node has
    // left its cluster.
    static MARKING: Mutex<()> = Mutex::new(());
    let _guard = MARKING.lock();
    let path = data_dir.join(MARK);
    if path.exists() {
        return Ok(());
    }
    store_number(&path, 1)
}

/// Completes a reset that this process or an earlier one has begun. To be called before the
/// directory is used.
pub fn finish(data_dir: &Path) -> anyhow::Result<()> {
    if !data_dir.join(MARK).exists() {
        return Ok(());
    }
    mark_blank(data_dir)?;
    // The marker is deleted last, so that the next start completes an interrupted reset.
    for name in [
        LOG,
        CLUSTER_SIZE,
        FORMAT,
        JOINED,
        RECOVERED,
        DIRECTORY,
        DAMAGE,
        OUTDATED,
        REBUILD,
        SET_ASIDE,
        REPLACED,
        CLOCK,
        MARK,
    ] {
        remove(&data_dir.join(name))?;
    }
    Ok(())
}

/// Records that the node has no data, and looks for a cluster.
pub fn mark_blank(data_dir: &Path) -> anyhow::Result<()> {
    store_number(&data_dir.join(BLANK), 1)
}

/// Whether the node is new or was reset, and is not a member of a cluster yet. If the nodes in its
/// `cluster.seeds` have a cluster, it joins that one, like a RabbitMQ node with peer discovery.
pub fn is_blank(data_dir: &Path) -> bool {
    data_dir.join(BLANK).exists()
}

/// Records that the node is a member of a cluster, by removing the marker file of a blank node.
pub fn mark_joined(data_dir: &Path) {
    // Errors are ignored: usually there is no marker file, and a leftover one has no effect on a
    // node that has data.
    let _ = std::fs::remove_file(data_dir.join(BLANK));
}

/// Restarts a new or reset node without its data, so that it joins a cluster that it has found only
/// after startup. Returns only if the restart fails.
pub(crate) fn try_again(data_dir: &Path) -> anyhow::Error {
    match mark(data_dir) {
        Ok(()) => Stage::Serves.enter().into(),
        Err(error) => error,
    }
}

/// Called after the cluster has removed this node: restarts the process with the node stopped and
/// its data deleted. Returns only if the restart fails.
pub(crate) fn after_leaving(data_dir: &Path) -> anyhow::Error {
    // This process still has the data files open, so it only writes the reset marker. The restarted
    // process deletes them.
    match mark(data_dir) {
        Ok(()) => Stage::Stopped { failed: None }.enter().into(),
        Err(error) => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use warren_host::data_dir::INCARNATION;

    #[test]
    fn a_reset_goes_on_where_it_was_interrupted() {
        let path = std::env::temp_dir().join(format!("warren-reset.{}", std::process::id()));
        // Remove the files that an earlier test run may have left.
        let _ = std::fs::remove_dir_all(&path);
        let fill = || {
            std::fs::create_dir_all(path.join(LOG).join("deep"))
                .expect("a temporary directory can be made");
            for name in [INCARNATION, DIRECTORY, JOINED, RECOVERED, "foreign"] {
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
        finish(&path).expect("there is nothing to do");
        assert!(path.join(LOG).exists());
        mark(&path).expect("it can be written");
        // Simulate a process that ended in the middle of the reset.
        std::fs::remove_file(path.join(JOINED)).expect("it is there");
        finish(&path).expect("it goes on");
        assert_eq!(left(), [BLANK, "foreign", INCARNATION]);
        assert!(is_blank(&path));
        mark_joined(&path);
        assert!(!is_blank(&path));
        fill();
        empty(&path).expect("it can be removed");
        assert_eq!(left(), [BLANK, "foreign", INCARNATION]);
        std::fs::remove_dir_all(path).expect("it is there");
    }
}
