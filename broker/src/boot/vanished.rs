//! Tells a store that has vanished from that of a new node, by a file beside the store.

use std::path::Path;
use std::{fs, io};

use anyhow::Context as _;
use warren_cluster::log;
use warren_host::data_dir::{
    CLUSTER_SIZE, DAMAGE, DIRECTORY, FORMAT, JOINED, LOG, REBUILD, RECOVERED, remove, stored_number,
};

use super::rebuild::NEW_LOG;

/// Prepares the start of a node whose store may have vanished. Returns whether its cluster had
/// other nodes: without data, it must then catch up from them, and not bootstrap another cluster.
///
/// # Errors
/// [`log::Error::Unusable`] if the store of a cluster of one has vanished, and no operator has
/// accepted that.
pub(super) fn check(dir: &Path) -> anyhow::Result<bool> {
    let log = dir.join(LOG);
    let order = dir.join(REBUILD);
    // If the file cannot be read, the operator decides.
    let size = stored_number(&dir.join(CLUSTER_SIZE)).unwrap_or(1);
    // The store is also missing while a rebuild replaces it.
    let is_replaced = dir.join(DAMAGE).exists() || dir.join(NEW_LOG).exists();
    let is_put_back = fs::read_to_string(&order).is_ok_and(|name| !name.trim().is_empty());
    if size == 0 || is_replaced || is_put_back || !is_empty(&log) {
        return Ok(size > 1);
    }
    if size > 1 {
        tracing::error!(path = %log.display(), "the store has vanished; the node catches up from the others");
        // A node with this directory does not ask to join, which it could not with the files that
        // it keeps.
        fs::create_dir_all(&log).context("the new store cannot be made")?;
    } else if order.exists() {
        [JOINED, DIRECTORY, CLUSTER_SIZE, FORMAT]
            .iter()
            .try_for_each(|name| remove(&dir.join(name)))?;
    } else {
        let reason = format!(
            "its store {} has vanished, and no other node has its data. Put it back, or create the \
             file {} to go on without any messages and definitions",
            log.display(),
            order.display()
        );
        return Err(log::Error::Unusable {
            path: dir.to_owned(),
            reason,
        }
        .into());
    }
    // There is nothing to rebuild, and a forced recovery concerned the store that is gone.
    [RECOVERED, REBUILD]
        .iter()
        .try_for_each(|name| remove(&dir.join(name)))?;
    Ok(size > 1)
}

/// Whether the store's directory is missing or empty.
pub(super) fn is_empty(log: &Path) -> bool {
    match fs::read_dir(log) {
        Ok(mut files) => files.all(|file| file.is_ok_and(|file| file.file_name() == "lost+found")),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}
