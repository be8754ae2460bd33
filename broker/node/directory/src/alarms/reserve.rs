//! A file that takes disk space, so that the node can free some when its disk is full.
//!
//! A full store (the node's database) has to write before it can delete: it recovers its log,
//! flushes its memory and compacts its files. The node deletes the file, the *reserve*, when almost
//! no space is left, also at its start, and creates it again once there is enough. While the
//! reserve is missing, its size is subtracted from the free space, so that deleting it does not end
//! the disk alarm.

use std::fs::{self, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use warren_host::data_dir::DISK_RESERVE_FILE;
use warren_host::resources;
use warren_host::resources::free_disk_bytes;

/// The reserve's maximum size: about the most data that the store holds in memory, which it must
/// write out during recovery.
const RESERVE_BYTES_MAX: u64 = 128 << 20;
/// On small disks, the reserve is 1/16 of the file system.
const RESERVE_DISK_DIVISOR: u64 = 16;
/// The least free space with which a node starts: twice the size of the store's journal file, to
/// hold that file and the small files of a start. The limit is low because only a running node can
/// free the log entries that it has kept for other replicas.
const FREE_BYTES_TO_START_MIN: u64 = 2 << 20;
/// The least disk space that must stay free for the store when a Raft snapshot is received: enough
/// for a blob file and a memtable's flush.
const STORE_HEADROOM_BYTES_MIN: u64 = 16 << 20;
/// After the node has failed on a full disk, its next start waits until the free space has grown by
/// this many bytes, or has reached [`RESTART_FREE_BYTES_MAX`].
const RESTART_EXTRA_FREE_BYTES: u64 = 16 << 20;
/// The free space that is always enough to start again after a failure on a full disk.
const RESTART_FREE_BYTES_MAX: u64 = 256 << 20;
/// The interval for polling the free space.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A file that reserves disk space and is deleted when the disk is almost full.
#[derive(Debug)]
pub struct DiskReserve {
    data_dir: PathBuf,
    file: PathBuf,
    /// The file's size when it exists; 0 if the file system cannot hold a reserve.
    bytes: u64,
}

/// What has to be done with the file that reserves disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReserveAction {
    Delete,
    Create,
}

/// Whether to create or delete a reserve of size `bytes` when the disk has `free` bytes left.
fn next_reserve_action(exists: bool, bytes: u64, free: u64) -> Option<ReserveAction> {
    if exists {
        (free < bytes / 2).then_some(ReserveAction::Delete)
    } else {
        (bytes > 0 && free >= 2 * bytes).then_some(ReserveAction::Create)
    }
}

impl DiskReserve {
    /// Describes the reserve file of `data_dir`. The directory must exist.
    pub fn for_data_dir(data_dir: &Path) -> Self {
        // An in-memory file system gets no reserve, because the file would use up memory.
        let bytes = match resources::total_disk_bytes(data_dir) {
            Some(bytes) if !resources::is_on_tmpfs(data_dir) => {
                (bytes / RESERVE_DISK_DIVISOR).min(RESERVE_BYTES_MAX)
            }
            _ => 0,
        };
        Self {
            data_dir: data_dir.to_path_buf(),
            file: data_dir.join(DISK_RESERVE_FILE),
            bytes,
        }
    }

    /// The free bytes of the file system. If the reserve file is missing, its size is subtracted.
    pub(super) fn free_bytes(&self) -> Option<u64> {
        let missing = if self.file.exists() { 0 } else { self.bytes };
        Some(free_disk_bytes(&self.data_dir)?.saturating_sub(missing))
    }

    /// The free bytes that a Raft snapshot from another node may take. Enough is left for the store
    /// to go on working, and for an existing reserve file to stay.
    pub(super) fn bytes_usable_for_snapshot(&self) -> Option<u64> {
        let working_bytes = (self.bytes / 2).max(STORE_HEADROOM_BYTES_MIN);
        Some(free_disk_bytes(&self.data_dir)?.saturating_sub(working_bytes))
    }

    /// Deletes the reserve file if almost no space is left, or creates it again once there is
    /// enough.
    pub(super) async fn create_or_delete_file(&mut self) {
        let Some(free) = free_disk_bytes(&self.data_dir) else {
            return;
        };
        let Some(step) = next_reserve_action(self.file.exists(), self.bytes, free) else {
            return;
        };

        let file = self.file.clone();
        let bytes = self.bytes;
        // On a busy disk, creating or deleting the file can block for a while.
        let task = tokio::task::spawn_blocking(move || match step {
            ReserveAction::Delete => fs::remove_file(&file),
            ReserveAction::Create => create_reserve_file(&file, bytes),
        });
        let Ok(result) = task.await else {
            return;
        };

        match (step, result) {
            (ReserveAction::Delete, Ok(())) => {
                tracing::warn!(free, "the disk is almost full: its reserve is used now");
            }
            (ReserveAction::Delete, Err(error)) => {
                tracing::warn!(%error, "the reserve of a full disk cannot be deleted");
            }
            (ReserveAction::Create, Ok(())) => {}
            (ReserveAction::Create, Err(error)) => {
                tracing::info!(
                    %error,
                    "the data directory cannot hold a reserve for the time when its disk is full"
                );
                self.bytes = 0;
            }
        }
    }

    /// Waits until there is enough disk space for the node to start, and deletes the reserve if
    /// space is short. `free_at_failure` is the free space, in bytes, at which the node last failed
    /// for lack of it.
    pub async fn wait_for_space_to_start(&self, free_at_failure: Option<u64>) {
        let needed = match free_at_failure {
            Some(free) => (free + RESTART_EXTRA_FREE_BYTES).min(RESTART_FREE_BYTES_MAX),
            None => FREE_BYTES_TO_START_MIN,
        };
        let mut has_logged = false;
        loop {
            let Some(free) = free_disk_bytes(&self.data_dir) else {
                return;
            };
            let is_short = free < needed.max(self.bytes / 2);
            if is_short && self.file.exists() {
                let deletion = fs::remove_file(&self.file);
                if deletion.is_ok() {
                    tracing::warn!(
                        free,
                        "the disk is almost full: the node starts with the reserve"
                    );
                    continue;
                }
            }
            if free >= needed {
                return;
            }

            if !has_logged {
                has_logged = true;
                tracing::error!(
                    data_dir = %self.data_dir.display(),
                    free,
                    needed,
                    "the disk is full: the node starts when there is space"
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Creates the file at `path` and allocates `bytes` of disk space for it. Leaves no file behind if
/// the allocation fails.
fn create_reserve_file(path: &Path, bytes: u64) -> io::Result<()> {
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .open(path)?;
    let Err(error) = warren_host::files::preallocate(&file, bytes) else {
        return Ok(());
    };

    fs::remove_file(path)?;
    if error.kind() == io::ErrorKind::StorageFull {
        // Another writer has used the free space meanwhile. This is no error: the next adjustment
        // tries again to create the reserve.
        return Ok(());
    }
    Err(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_is_deleted_late_and_made_early() {
        const MIB: u64 = 1 << 20;
        for (exists, free, expected) in [
            (true, 1_000 * MIB, None),
            (true, 64 * MIB, None),
            (true, 63 * MIB, Some(ReserveAction::Delete)),
            // Deleting the reserve does not free enough space to trigger its re-creation.
            (false, 191 * MIB, None),
            (false, 255 * MIB, None),
            (false, 256 * MIB, Some(ReserveAction::Create)),
            // Creating the reserve leaves enough free space not to trigger its deletion.
            (true, 128 * MIB, None),
        ] {
            assert_eq!(
                next_reserve_action(exists, 128 * MIB, free),
                expected,
                "{exists} {free}"
            );
        }
        assert_eq!(next_reserve_action(false, 0, u64::MAX), None);
    }

    #[tokio::test]
    async fn a_missing_reserve_does_not_count_as_free_space() {
        let data_dir = std::env::temp_dir().join(format!("warren-reserve-{}", std::process::id()));
        fs::create_dir_all(&data_dir).expect("the directory can be made");
        let mut reserve = DiskReserve {
            data_dir: data_dir.clone(),
            file: data_dir.join(DISK_RESERVE_FILE),
            bytes: 1 << 20,
        };
        reserve.create_or_delete_file().await;
        // File systems that cannot set space aside have no reserve.
        assert!(reserve.file.exists() || reserve.bytes == 0);
        if reserve.bytes > 0 {
            assert_eq!(
                fs::metadata(&reserve.file).expect("it exists").len(),
                1 << 20
            );
            reserve.bytes = u64::MAX / 4;
            assert!(reserve.free_bytes() > Some(0));
            reserve.create_or_delete_file().await;
            assert!(!reserve.file.exists());
            assert_eq!(reserve.free_bytes(), Some(0));
        }
        // The disk has free space, so this call does not wait.
        reserve.wait_for_space_to_start(None).await;
        fs::remove_dir_all(data_dir).expect("it exists");
    }
}
