//! A file that takes disk space, so that the node can free some when its disk is full.
//!
//! A full store has to write before it can delete: it recovers its log, flushes its memory and
//! compacts its files. The node deletes the reserve when almost no space is left, also at its
//! start, and makes it again once there is enough. While the reserve is missing, its size is
//! subtracted from the free space, so that deleting it does not end the disk alarm.

use std::fs::{self, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use warren_host::data_dir::RESERVE;
use warren_host::resources;
use warren_host::resources::free_bytes;

/// The reserve's maximum size: about the most data that the store holds in memory, which it must
/// write out during recovery.
const BYTES_MAX: u64 = 128 << 20;
/// On small disks, the reserve is 1/16 of the file system.
const PART: u64 = 16;
/// A node does not start with less free space than this: twice the store's journal ring, for that
/// and for the small files of a start. Only a node that runs can free what it has kept for others.
const START_BYTES_MIN: u64 = 2 << 20;
/// A snapshot leaves at least this much of the disk to the store: a blob file, and a memtable's
/// flush.
const WORKING_BYTES_MIN: u64 = 16 << 20;
/// After the node has failed on a full disk, its next start waits until the free space has grown by
/// this many bytes, or has reached [`ENOUGH_BYTES`].
const RETRY_BYTES: u64 = 16 << 20;
const ENOUGH_BYTES: u64 = 256 << 20;
/// The interval for polling the free space.
const PAUSE: Duration = Duration::from_secs(1);

/// A file that reserves disk space and is deleted when the disk is almost full.
#[derive(Debug)]
pub struct Reserve {
    data_dir: PathBuf,
    file: PathBuf,
    /// The file's size when it exists; 0 if the file system cannot hold a reserve.
    bytes: u64,
}

/// What has to be done about the reserve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Delete,
    Make,
}

/// Whether to create or delete a reserve of size `bytes` when the disk has `free` bytes left.
fn step(exists: bool, bytes: u64, free: u64) -> Option<Step> {
    if exists {
        (free < bytes / 2).then_some(Step::Delete)
    } else {
        (bytes > 0 && free >= 2 * bytes).then_some(Step::Make)
    }
}

impl Reserve {
    /// Describes the reserve file of `data_dir`. The directory must exist.
    pub fn of(data_dir: &Path) -> Self {
        // An in-memory file system gets no reserve, because the file would use up memory.
        let bytes = match resources::disk_bytes(data_dir) {
            Some(bytes) if !resources::is_in_memory(data_dir) => (bytes / PART).min(BYTES_MAX),
            _ => 0,
        };
        Self {
            data_dir: data_dir.to_path_buf(),
            file: data_dir.join(RESERVE),
            bytes,
        }
    }

    /// Free bytes of the file system, without those that the reserve needs.
    pub(super) fn free_bytes(&self) -> Option<u64> {
        let missing = if self.file.exists() { 0 } else { self.bytes };
        Some(free_bytes(&self.data_dir)?.saturating_sub(missing))
    }

    /// What a snapshot may take, so that the store goes on working, and the reserve stays if it
    /// exists.
    pub(super) fn usable_bytes(&self) -> Option<u64> {
        let working_bytes = (self.bytes / 2).max(WORKING_BYTES_MIN);
        Some(free_bytes(&self.data_dir)?.saturating_sub(working_bytes))
    }

    /// Deletes the reserve if almost no space is left, or makes it again.
    pub(super) async fn adjust(&mut self) {
        let Some(free) = free_bytes(&self.data_dir) else {
            return;
        };
        let Some(step) = step(self.file.exists(), self.bytes, free) else {
            return;
        };
        let file = self.file.clone();
        let bytes = self.bytes;
        // On a busy disk, creating or deleting the file can block for a while.
        let done = tokio::task::spawn_blocking(move || match step {
            Step::Delete => delete(&file),
            Step::Make => make(&file, bytes),
        });
        match done.await {
            Ok(Ok(())) if step == Step::Delete => {
                tracing::warn!(free, "the disk is almost full: its reserve is used now")
            }
            Ok(Err(error)) if step == Step::Make => {
                tracing::info!(%error, "the data directory cannot hold a reserve for the time when its disk is full");
                self.bytes = 0;
            }
            Ok(Err(error)) => {
                tracing::warn!(%error, "the reserve of a full disk cannot be deleted")
            }
            Ok(Ok(())) | Err(_) => {}
        }
    }

    /// Waits until there is enough space for the node to start. `failed_with`: the free space when
    /// the node last failed for lack of it.
    pub async fn await_space(&self, failed_with: Option<u64>) {
        let needed = failed_with.map_or(START_BYTES_MIN, |free| {
            (free + RETRY_BYTES).min(ENOUGH_BYTES)
        });
        let mut is_waiting = false;
        loop {
            let Some(free) = free_bytes(&self.data_dir) else {
                return;
            };
            if free < needed.max(self.bytes / 2) && self.file.exists() && delete(&self.file).is_ok()
            {
                tracing::warn!(
                    free,
                    "the disk is almost full: the node starts with the reserve"
                );
                continue;
            }
            if free >= needed {
                return;
            }
            if !is_waiting {
                is_waiting = true;
                let data_dir = self.data_dir.display();
                tracing::error!(%data_dir, free, needed, "the disk is full: the node starts when there is space");
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

fn delete(file: &Path) -> io::Result<()> {
    fs::remove_file(file)
}

fn make(path: &Path, bytes: u64) -> io::Result<()> {
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .open(path)?;
    match warren_host::files::allocate(&file, bytes) {
        Ok(()) => Ok(()),
        Err(error) => {
            fs::remove_file(path)?;
            // Another writer has used the free space meanwhile. This is no error: the next
            // adjustment tries again to create the reserve.
            if error.kind() == io::ErrorKind::StorageFull {
                Ok(())
            } else {
                Err(error)
            }
        }
    }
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
            (true, 63 * MIB, Some(Step::Delete)),
            // Deleting the reserve does not free enough space to trigger its re-creation.
            (false, 191 * MIB, None),
            (false, 255 * MIB, None),
            (false, 256 * MIB, Some(Step::Make)),
            // Creating the reserve leaves enough free space not to trigger its deletion.
            (true, 128 * MIB, None),
        ] {
            assert_eq!(step(exists, 128 * MIB, free), expected, "{exists} {free}");
        }
        assert_eq!(step(false, 0, u64::MAX), None);
    }

    #[tokio::test]
    async fn a_missing_reserve_does_not_count_as_free_space() {
        let data_dir = std::env::temp_dir().join(format!("warren-reserve-{}", std::process::id()));
        fs::create_dir_all(&data_dir).expect("the directory can be made");
        let mut reserve = Reserve {
            data_dir: data_dir.clone(),
            file: data_dir.join(RESERVE),
            bytes: 1 << 20,
        };
        reserve.adjust().await;
        // File systems that cannot set space aside have no reserve.
        assert!(reserve.file.exists() || reserve.bytes == 0);
        if reserve.bytes > 0 {
            assert_eq!(
                fs::metadata(&reserve.file).expect("it exists").len(),
                1 << 20
            );
            reserve.bytes = u64::MAX / 4;
            assert!(reserve.free_bytes() > Some(0));
            reserve.adjust().await;
            assert!(!reserve.file.exists());
            assert_eq!(reserve.free_bytes(), Some(0));
        }
        // The disk has free space, so this call does not wait.
        reserve.await_space(None).await;
        fs::remove_dir_all(data_dir).expect("it exists");
    }
}
