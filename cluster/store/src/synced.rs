//! The number of the last synced write, in a file of its own.
//!
//! RocksDB cannot tell a write-ahead log that was cut or deleted from one whose last write never happened. This number
//! can: a store that recovers fewer writes has lost some that it had acknowledged.
//!
//! The file itself is never synced. After a power cut it can be old or invalid, which only weakens the check.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// The file's name in the store's directory. It holds the number and its complement, little-endian.
pub(super) const FILE: &str = "SYNCED";

/// The open file.
#[derive(Debug)]
pub(super) struct Synced(File);

impl Synced {
    /// Opens or creates the file in `directory`.
    pub(super) fn open(directory: &Path) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        options.write(true).create(true);
        options.open(directory.join(FILE)).map(Self)
    }

    /// Records that all writes up to `sequence` are on the disk.
    pub(super) fn record(&self, sequence: u64) -> io::Result<()> {
        let both = [sequence.to_le_bytes(), (!sequence).to_le_bytes()];
        self.0.write_all_at(both.as_flattened(), 0)
    }
}

/// RocksDB's sequence number of the last synced write of the store in `directory`; 0 if it is not known.
pub(super) fn sequence(directory: &Path) -> u64 {
    let bytes = std::fs::read(directory.join(FILE)).unwrap_or_default();
    let read = |at| bytes.as_chunks().0.get(at).copied().map(u64::from_le_bytes);
    read(0).filter(|sequence| read(1) == Some(!sequence)).unwrap_or(0)
}
