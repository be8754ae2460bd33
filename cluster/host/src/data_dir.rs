//! The small files next to the log in a node's data directory. Each is replaced atomically, and
//! synced before it is used.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The log's directory within the data directory.
pub const LOG: &str = "log";
/// The file with the latest incarnation.
pub const INCARNATION: &str = "incarnation";
/// The file with the data directory's id, which is the first incarnation that used it.
pub const DIRECTORY: &str = "directory";

/// The file with the cluster's reply to this node's join request.
pub const JOINED: &str = "joined";
/// The file with the number of nodes in the cluster. It shows that the directory has had a store
/// with data.
pub const CLUSTER_SIZE: &str = "cluster-size";
/// The file with the cluster's format version. A build that does not support it touches nothing in
/// the directory.
pub const FORMAT: &str = "format";
/// The file that reserves space, to be freed when the disk is full.
pub const RESERVE: &str = "reserve";
/// The file with the latest correction of the cluster's time.
pub const CLOCK: &str = "clock";
/// The file with the latest forced recovery that was ordered on this node.
pub const RECOVERED: &str = "recovered";

/// The file that says what damage the node has found in its log. The next start replaces the log.
pub const DAMAGE: &str = "damage";
/// The same for a log that has turned out to lack what it once had.
pub const OUTDATED: &str = "outdated";
/// The file with which an operator orders the same. It may name a log in [`SET_ASIDE`] that is to
/// be put back.
pub const REBUILD: &str = "rebuild";
/// The directory with the logs that were replaced.
pub const SET_ASIDE: &str = "set-aside";
/// The file with the times of the latest replacements, in milliseconds since 1970.
pub const REPLACED: &str = "replaced";

/// Returns an incarnation greater than all earlier ones, after syncing it to disk.
///
/// It is at least the wall-clock time, so that incarnations keep increasing after a node has lost
/// its disk. If a wrong clock prevents that, the node learns of the higher one from its cluster,
/// stores it, and starts again.
pub fn next_incarnation(path: &Path) -> anyhow::Result<u64> {
    let next = stored_number(path)?.saturating_add(1).max(crate::wall_ms());
    store_number(path, next)?;
    Ok(next)
}

/// The data directory's id, which is the first incarnation that used it; 0 if its file is missing.
///
/// A directory with an empty log counts as new, whatever other files it has.
pub fn first_incarnation(path: &Path, is_empty: bool, incarnation: u64) -> anyhow::Result<u64> {
    if !is_empty {
        return stored_number(path);
    }
    store_number(path, incarnation)?;
    Ok(incarnation)
}

/// Reads a number from a file; 0 if the file does not exist.
pub fn stored_number(path: &Path) -> anyhow::Result<u64> {
    match std::fs::read_to_string(path) {
        Ok(text) => text
            .trim()
            .parse::<u64>()
            .with_context(|| format!("{} does not hold a number: {text:?}", path.display())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(0),
        Err(error) => Err(error).with_context(|| format!("{} cannot be read", path.display())),
    }
}

/// Whether a file that should hold a number holds something else.
///
/// # Errors
/// If the file cannot be read, which says nothing about its content.
pub fn is_garbled(path: &Path) -> anyhow::Result<bool> {
    let Err(error) = stored_number(path) else {
        return Ok(false);
    };
    match error.downcast_ref::<std::io::Error>() {
        Some(cause) if cause.kind() != std::io::ErrorKind::InvalidData => Err(error),
        _ => Ok(true),
    }
}

pub fn store_number(path: &Path, number: u64) -> anyhow::Result<()> {
    store_text(path, &number.to_string())
}

/// Reads a file written by [`store_json`]; `None` if it does not exist. `what` names the expected
/// content in errors.
pub fn stored_json<T: DeserializeOwned>(path: &Path, what: &str) -> anyhow::Result<Option<T>> {
    match std::fs::read_to_string(path) {
        Ok(text) => serde_json::from_str(&text)
            .map(Some)
            .with_context(|| format!("{} does not hold {what}", path.display())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("{} cannot be read", path.display())),
    }
}

pub fn store_json(path: &Path, value: &impl Serialize) -> anyhow::Result<()> {
    let text = serde_json::to_string_pretty(value)
        .with_context(|| format!("{} cannot hold it", path.display()))?;
    store_text(path, &text)
}

/// Replaces the file atomically and durably.
pub fn store_text(path: &Path, text: &str) -> anyhow::Result<()> {
    let new: PathBuf = path.with_extension("new");
    let written = std::fs::write(&new, text).and_then(|()| std::fs::File::open(&new)?.sync_all());
    written.with_context(|| format!("{} cannot be written", path.display()))?;
    rename(&new, path)
}

/// Moves a file or a directory, durably.
pub fn rename(from: &Path, to: &Path) -> anyhow::Result<()> {
    let moved = std::fs::rename(from, to).and_then(|()| sync_parent(to));
    moved.with_context(|| format!("{} cannot be written", to.display()))
}

/// Removes a file or a directory durably, if it exists.
pub fn remove(path: &Path) -> anyhow::Result<()> {
    let removed = match path.is_dir() {
        true => std::fs::remove_dir_all(path),
        false => std::fs::remove_file(path),
    };
    match removed.and_then(|()| sync_parent(path)) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("{} cannot be removed", path.display())),
    }
}

fn sync_parent(path: &Path) -> std::io::Result<()> {
    path.parent()
        .map_or(Ok(()), |parent| std::fs::File::open(parent)?.sync_all())
}

#[cfg(test)]
mod tests {
    use super::is_garbled;

    #[test]
    fn a_file_that_cannot_be_read_is_not_garbled() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        assert!(is_garbled(dir.path()).is_err());
        let file = dir.path().join("number");
        assert!(!is_garbled(&file)?);
        for (content, expected) in [
            (&b"17"[..], false),
            (b"", true),
            (b"1x", true),
            (b"\xff", true),
        ] {
            std::fs::write(&file, content)?;
            assert_eq!(is_garbled(&file)?, expected, "{content:?}");
        }
        Ok(())
    }
}
