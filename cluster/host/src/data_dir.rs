//! The small files next to the log in a node's data directory. Each is replaced atomically, and
//! synced before it is used.
//!
//! The *log* is the node's store: the directory with its RocksDB. An *incarnation* is a number that
//! identifies one run of the node's process, and grows with each start.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

use anyhow::Context as _;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The log's directory within the data directory.
pub const LOG_DIR: &str = "log";
/// The file with the latest incarnation: a number that grows with each start of the node.
pub const INCARNATION_FILE: &str = "incarnation";
/// The file with the data directory's id, which is the incarnation number of the first process that
/// used the directory.
pub const DIRECTORY_ID_FILE: &str = "directory";

/// The file with the cluster's reply to this node's join request.
pub const JOIN_REPLY_FILE: &str = "joined";
/// The file with the number of nodes in the cluster. It shows that the directory has had a store
/// with data.
pub const CLUSTER_SIZE_FILE: &str = "cluster-size";
/// The file with the cluster's format version. A build that does not support it touches nothing in
/// the directory.
pub const FORMAT_VERSION_FILE: &str = "format";
/// The file with a fingerprint of the definitions that a lone node got from its configuration. It
/// shows whether anybody has changed them.
pub const INITIAL_DEFINITIONS_FILE: &str = "initial-definitions";
/// The file that reserves space, to be freed when the disk is full.
pub const DISK_RESERVE_FILE: &str = "reserve";
/// The file that records the latest jump of the cluster time, on which the nodes' clocks agree.
pub const CLOCK_JUMP_FILE: &str = "clock";
/// The file with the latest forced recovery (after quorum loss) that an operator has ordered on
/// this node.
pub const FORCED_RECOVERY_FILE: &str = "recovered";

/// The file that says what damage the node has found in its log. The next start replaces the log.
pub const LOG_DAMAGE_FILE: &str = "damage";
/// The file that says that the log has lost data that it once had. The next start replaces the log.
pub const LOG_OUTDATED_FILE: &str = "outdated";
/// The file with which an operator orders the next start to replace the log. It may name a log in
/// [`REPLACED_LOGS_DIR`] that is to be put back.
pub const REBUILD_ORDER_FILE: &str = "rebuild";
/// The directory with the logs that were replaced.
pub const REPLACED_LOGS_DIR: &str = "set-aside";
/// The file with the times at which the log was last replaced, in milliseconds since 1970.
pub const LOG_REPLACEMENT_TIMES_FILE: &str = "replaced";

/// Chooses the incarnation number of a starting process: one greater than that in the file at
/// `path`, or more. Stores it durably in that file, and returns it.
///
/// The incarnation is at least the wall-clock time, so that incarnations keep increasing after a
/// node has lost its disk. If a wrong clock prevents that, the node learns its earlier, higher
/// incarnation from its cluster, stores that, and starts again.
///
/// # Errors
/// Fails if the file cannot be read or written, or does not hold a number.
pub fn store_next_incarnation(path: &Path) -> anyhow::Result<u64> {
    let previous_incarnation = load_number(path)?;
    let incarnation = previous_incarnation
        .saturating_add(1)
        .max(crate::wall_clock_ms());
    store_number(path, incarnation)?;
    Ok(incarnation)
}

/// Returns the data directory's id, which is the first incarnation that used it, from the file at
/// `path`; 0 if that file is missing.
///
/// A directory with an empty log counts as new, whatever other files it has. Then `incarnation` is
/// stored as its id, and returned.
///
/// # Errors
/// Fails if the file cannot be read or written, or does not hold a number.
pub fn load_or_store_directory_id(
    path: &Path,
    is_log_empty: bool,
    incarnation: u64,
) -> anyhow::Result<u64> {
    if !is_log_empty {
        return load_number(path);
    }
    store_number(path, incarnation)?;
    Ok(incarnation)
}

/// Reads a number from a file; 0 if the file does not exist.
///
/// # Errors
/// Fails if the file cannot be read, or does not hold a number.
pub fn load_number(path: &Path) -> anyhow::Result<u64> {
    let Some(text) = read_if_exists(path)? else {
        return Ok(0);
    };
    text.trim()
        .parse()
        .with_context(|| format!("{} does not hold a number: {text:?}", path.display()))
}

/// Whether a file that should hold a number holds something else. A missing file is not garbled.
///
/// # Errors
/// Fails if the file cannot be read, which says nothing about its content.
pub fn is_number_file_corrupt(path: &Path) -> anyhow::Result<bool> {
    let Err(error) = load_number(path) else {
        return Ok(false);
    };
    // `InvalidData` means that the file was read, but is not UTF-8.
    match error.downcast_ref::<io::Error>() {
        Some(cause) if cause.kind() != ErrorKind::InvalidData => Err(error),
        _ => Ok(true),
    }
}

/// Replaces the file with one that holds `number` in decimal, atomically and durably.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn store_number(path: &Path, number: u64) -> anyhow::Result<()> {
    store_text(path, &number.to_string())
}

/// Reads a file written by [`store_json`]; `None` if it does not exist. `description` names the
/// expected content in errors.
///
/// # Errors
/// Fails if the file cannot be read, or does not hold a `T`.
pub fn load_json<T: DeserializeOwned>(path: &Path, description: &str) -> anyhow::Result<Option<T>> {
    let Some(text) = read_if_exists(path)? else {
        return Ok(None);
    };
    let value = serde_json::from_str(&text)
        .with_context(|| format!("{} does not hold {description}", path.display()))?;
    Ok(Some(value))
}

/// Replaces the file with one that holds `value` as JSON, atomically and durably.
///
/// # Errors
/// Fails if the value cannot be serialized, or the file cannot be written.
pub fn store_json(path: &Path, value: &impl Serialize) -> anyhow::Result<()> {
    let text = serde_json::to_string_pretty(value)
        .with_context(|| format!("{} cannot hold it", path.display()))?;
    store_text(path, &text)
}

/// Replaces the file with one that holds `text`, atomically and durably.
///
/// # Errors
/// Fails if the file cannot be written. It then has either its old content or the new one.
pub fn store_text(path: &Path, text: &str) -> anyhow::Result<()> {
    let error_context = || format!("{} cannot be written", path.display());
    let temporary_path = path.with_extension("new");
    fs::write(&temporary_path, text).with_context(error_context)?;
    sync_path(&temporary_path).with_context(error_context)?;
    rename_durably(&temporary_path, path)
}

/// Moves a file or a directory, durably.
///
/// # Errors
/// Fails if the move fails, or the target's directory cannot be synced.
pub fn rename_durably(from: &Path, to: &Path) -> anyhow::Result<()> {
    let error_context = || format!("{} cannot be written", to.display());
    fs::rename(from, to).with_context(error_context)?;
    sync_parent(to).with_context(error_context)
}

/// Removes a file or a directory durably, if it exists.
///
/// # Errors
/// Fails if the removal fails, or the parent directory cannot be synced.
pub fn remove_durably(path: &Path) -> anyhow::Result<()> {
    match remove_and_sync(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        outcome => outcome.with_context(|| format!("{} cannot be removed", path.display())),
    }
}

fn remove_and_sync(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        fs::remove_dir_all(path)?;
    } else {
        fs::remove_file(path)?;
    }
    sync_parent(path)
}

/// Reads a text file; `None` if it does not exist.
fn read_if_exists(path: &Path) -> anyhow::Result<Option<String>> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("{} cannot be read", path.display())),
    }
}

/// Syncs the directory that contains `path`, which makes a rename or a removal in it durable.
fn sync_parent(path: &Path) -> io::Result<()> {
    match path.parent() {
        Some(parent) => sync_path(parent),
        None => Ok(()),
    }
}

/// Syncs a file or a directory to the disk.
fn sync_path(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::is_number_file_corrupt;

    #[test]
    fn a_file_that_cannot_be_read_is_not_garbled() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        assert!(is_number_file_corrupt(dir.path()).is_err());
        let file = dir.path().join("number");
        assert!(!is_number_file_corrupt(&file)?);
        for (content, expected) in [
            (&b"17"[..], false),
            (b"", true),
            (b"1x", true),
            (b"\xff", true),
        ] {
            std::fs::write(&file, content)?;
            assert_eq!(is_number_file_corrupt(&file)?, expected, "{content:?}");
        }
        Ok(())
    }
}
