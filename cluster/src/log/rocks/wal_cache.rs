//! Removes the synced part of the write-ahead log from the page cache.
//!
//! The log is only read after a restart, and RocksDB cannot write it with direct IO. Left alone, it keeps taking new
//! pages, and touching a page for the first time is expensive on a virtual machine. This way it reuses the same few.

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, fadvise};

/// The pages are dropped whenever this many bytes have been written.
const DROP_AFTER_BYTES: usize = 2 << 20;

/// Tracks the file that RocksDB is appending to.
#[derive(Debug, Default)]
pub(super) struct WalCache {
    /// The bytes written since pages were last dropped.
    written: usize,
    /// The file whose pages were last dropped, and its length at that time.
    current: Option<(PathBuf, u64)>,
}

impl WalCache {
    /// Records a write to the store in `directory`. After a sync, drops the pages if enough have been written.
    pub(super) fn wrote(&mut self, directory: &Path, bytes: usize, is_synced: bool) -> io::Result<()> {
        self.written += bytes;
        if !is_synced || self.written < DROP_AFTER_BYTES {
            return Ok(());
        }
        self.written = 0;
        // Listing the directory is slow if it has many blob files, so only do it once the known file has stopped growing.
        let has_grown = |(path, len): &(PathBuf, u64)| path.metadata().is_ok_and(|now| now.len() > *len);
        let path = match self.current.take().filter(has_grown) {
            Some((path, _)) => path,
            None => newest_wal(directory)?,
        };
        let file = File::open(&path)?;
        let len = file.metadata()?.len();
        // The kernel keeps the last page if the range covers only a part of it. The next write needs that page.
        if let Some(but_last_byte) = NonZeroU64::new(len.saturating_sub(1)) {
            fadvise(&file, 0, Some(but_last_byte), Advice::DontNeed)?;
        }
        self.current = Some((path, len));
        Ok(())
    }
}

/// The file `NUMBER.log` with the highest number.
fn newest_wal(directory: &Path) -> io::Result<PathBuf> {
    let numbered = directory.read_dir()?.flatten().filter_map(|entry| {
        let number: u64 = entry.file_name().to_str()?.strip_suffix(".log")?.parse().ok()?;
        Some((number, entry.path()))
    });
    let newest = numbered.max().map(|(_, path)| path);
    newest.ok_or_else(|| io::ErrorKind::NotFound.into())
}

#[cfg(test)]
mod tests {
    use super::super::tests::Directory;
    use super::*;

    #[test]
    fn it_follows_the_newest_file_and_waits_for_a_sync() {
        let (directory, mut cache) = (Directory::new(), WalCache::default());
        let mut dropped_after = |name, len, is_synced| {
            directory.file(name, &vec![0; len]);
            let wrote = cache.wrote(&directory.0, DROP_AFTER_BYTES, is_synced);
            wrote.expect("a readable directory");
            cache.current.clone()
        };
        let file = |name, len| Some((directory.0.join(name), len));
        directory.file("1000001.blob", b"");
        assert_eq!(dropped_after("999999.log", 10, false), None);
        assert_eq!(dropped_after("999999.log", 20, true), file("999999.log", 20));
        assert_eq!(dropped_after("999999.log", 30, true), file("999999.log", 30));
        assert_eq!(dropped_after("1000000.log", 5, true), file("1000000.log", 5));
    }
}
