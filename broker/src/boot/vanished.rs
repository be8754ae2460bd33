//! Detects a store that has vanished, such as on a volume that was not mounted.
//!
//! A new node has no store either. The file [`CLUSTER_SIZE_FILE`] beside the store tells the two
//! cases apart: only a node that has been a member of a cluster has it.

use std::path::Path;
use std::{fs, io};

use anyhow::Context as _;
use warren_cluster::log;
use warren_host::data_dir::{
    CLUSTER_SIZE_FILE, DIRECTORY_ID_FILE, FORCED_RECOVERY_FILE, FORMAT_VERSION_FILE,
    INITIAL_DEFINITIONS_FILE, JOIN_REPLY_FILE, LOG_DAMAGE_FILE, LOG_DIR, REBUILD_ORDER_FILE,
    load_number, remove_durably,
};

use super::rebuild::NEW_STORE_DIR;

/// What the data directory says about the node's cluster before this start.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FormerCluster {
    /// The node is new, or was the only node of its cluster.
    NoOtherNodes,
    /// The cluster had other nodes. Without data, this node must catch up from them, and must not
    /// bootstrap another cluster.
    HadOtherNodes,
}

/// Checks whether the store in the data directory `dir` has vanished, and if so prepares the
/// directory for a start without it.
///
/// # Errors
/// [`log::Error::UnusableDirectory`] if the store of a cluster of one has vanished, and no operator
/// has accepted that.
pub(super) fn handle_vanished_store(dir: &Path) -> anyhow::Result<FormerCluster> {
    let log = dir.join(LOG_DIR);
    let rebuild_marker = dir.join(REBUILD_ORDER_FILE);
    // An unreadable file counts as a cluster of one, for which the operator decides.
    let cluster_size = load_number(&dir.join(CLUSTER_SIZE_FILE)).unwrap_or(1);
    let former_cluster = if cluster_size > 1 {
        FormerCluster::HadOtherNodes
    } else {
        FormerCluster::NoOtherNodes
    };

    // The store is also missing while a rebuild replaces it.
    let is_being_replaced = dir.join(LOG_DAMAGE_FILE).exists() || dir.join(NEW_STORE_DIR).exists();
    let restores_set_aside_store =
        fs::read_to_string(&rebuild_marker).is_ok_and(|name| !name.trim().is_empty());
    let is_new_node = cluster_size == 0;
    if is_new_node || is_being_replaced || restores_set_aside_store || !is_store_dir_empty(&log) {
        return Ok(former_cluster);
    }

    if former_cluster == FormerCluster::HadOtherNodes {
        tracing::error!(
            path = %log.display(),
            "the store has vanished; the node catches up from the others"
        );
        // Create the store's directory, so that the node sends no join request. Joining would fail,
        // because the data directory is not empty.
        fs::create_dir_all(&log).context("the new store cannot be made")?;
    } else if rebuild_marker.exists() {
        // The operator has accepted the loss, so the node starts as a new one.
        for name in [
            JOIN_REPLY_FILE,
            DIRECTORY_ID_FILE,
            CLUSTER_SIZE_FILE,
            FORMAT_VERSION_FILE,
            INITIAL_DEFINITIONS_FILE,
        ] {
            remove_durably(&dir.join(name))?;
        }
    } else {
        let reason = format!(
            "its store {} has vanished, and no other node has its data. Put it back, or create the \
             file {} to go on without any messages and definitions",
            log.display(),
            rebuild_marker.display()
        );
        let path = dir.to_owned();
        return Err(log::Error::UnusableDirectory { path, reason }.into());
    }

    // There is nothing to rebuild, and a forced recovery concerned the store that is gone.
    remove_durably(&dir.join(FORCED_RECOVERY_FILE))?;
    remove_durably(&rebuild_marker)?;
    Ok(former_cluster)
}

/// Whether the store's directory is missing or empty. The file system's `lost+found` does not
/// count.
pub(super) fn is_store_dir_empty(log: &Path) -> bool {
    match fs::read_dir(log) {
        Ok(mut files) => files.all(|file| file.is_ok_and(|file| file.file_name() == "lost+found")),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}
