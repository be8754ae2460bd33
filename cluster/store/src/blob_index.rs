//! The in-memory index of the blob files: which record lies where, and how much of each file is
//! still needed. With it, neither a removal nor the choice of a file to free needs a read.
//!
//! The index takes about 70 bytes for each record, and is read from RocksDB at a start.
//!
//! Invariants:
//! - A file's `live_bytes` is the sum of the sizes of the indexed records in it.
//! - A file leaves the index only when it is complete and no indexed record lies in it.
//! - Only an indexed record can be marked as damaged.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use warren_cluster::log::bodies::BodyKey;

use super::blob_files::{BlobLocation, RECORD_HEADER_LEN};
use super::keys::{self, EntryKey};

/// The key of a record that can lie in a blob file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum BlobKey {
    Entry(EntryKey),
    /// Boxed, so that the far more numerous entries' keys stay small.
    Body(Box<BodyKey>),
}

/// How much of a blob file is needed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FileUsage {
    /// The file's length once it is complete; `None` while the writer appends to it.
    pub(super) final_len: Option<u64>,
    /// The size of the records that are not removed.
    pub(super) live_bytes: u64,
    /// Whether a read has corrected a record of the file from its parity, so that garbage
    /// collection should rewrite the file.
    pub(super) has_corrections: bool,
}

/// The locations of all records in blob files, and how many bytes of each file are still needed.
#[derive(Default)]
pub(super) struct BlobIndex {
    locations: BTreeMap<BlobKey, BlobLocation>,
    /// The length and the live bytes of each blob file, by its number.
    usage_by_file: BTreeMap<u32, FileUsage>,
    /// The stored bodies that a read has failed on.
    damaged_records: BTreeSet<BlobKey>,
    /// Whether a file has become deletable since [`BlobIndex::take_deletable_files`] was last
    /// called.
    has_deletable_file: bool,
}

impl BlobKey {
    pub(super) fn body(key: &BodyKey) -> Self {
        Self::Body(Box::new(*key))
    }

    /// The record's key in RocksDB, which is also its key in the blob file.
    pub(super) fn encode(&self) -> Vec<u8> {
        match self {
            Self::Entry(key) => key.to_vec(),
            Self::Body(key) => keys::body_key(key),
        }
    }

    /// Parses an encoded key; `None` if its length is neither that of an entry's nor of a body's.
    pub(super) fn decode(key: &[u8]) -> Option<Self> {
        if key.len() == keys::BODY_KEY_LEN {
            Some(Self::body(key.last_chunk()?))
        } else {
            key.try_into().ok().map(Self::Entry)
        }
    }

    /// The bytes that this key's record takes in its file: header, key and value.
    fn record_len(&self, location: BlobLocation) -> u64 {
        let key_len = match self {
            Self::Entry(_) => keys::ENTRY_KEY_LEN,
            Self::Body(_) => keys::BODY_KEY_LEN,
        };
        (RECORD_HEADER_LEN + key_len) as u64 + u64::from(location.len)
    }
}

impl FileUsage {
    /// Whether the file is complete and has no live record.
    fn is_deletable(&self) -> bool {
        self.live_bytes == 0 && self.final_len.is_some()
    }
}

impl BlobIndex {
    pub(super) fn get(&self, key: &BlobKey) -> Option<BlobLocation> {
        self.locations.get(key).copied()
    }

    /// The length and the live bytes of each blob file, by its number.
    pub(super) fn usage_by_file(&self) -> &BTreeMap<u32, FileUsage> {
        &self.usage_by_file
    }

    /// The records from `start` on, in the order of their keys.
    pub(super) fn records_from(
        &self,
        start: Bound<BlobKey>,
    ) -> impl Iterator<Item = (&BlobKey, &BlobLocation)> {
        self.locations.range((start, Bound::Unbounded))
    }

    /// Adds a record, or moves it to a new location.
    pub(super) fn insert(&mut self, key: BlobKey, location: BlobLocation) {
        let usage = self.usage_by_file.entry(location.file).or_default();
        usage.live_bytes += key.record_len(location);

        if let Some(old_location) = self.locations.insert(key.clone(), location) {
            self.count_as_garbage(&key, old_location);
        }
    }

    /// Removes up to `count_max` records from `first` to `last`, both included, and returns their
    /// keys.
    pub(super) fn remove_range(
        &mut self,
        first: &BlobKey,
        last: &BlobKey,
        count_max: usize,
    ) -> Vec<BlobKey> {
        let removed: Vec<_> = self
            .locations
            .extract_if(first..=last, |_, _| true)
            .take(count_max)
            .collect();
        for (key, location) in &removed {
            self.damaged_records.remove(key);
            self.count_as_garbage(key, *location);
        }
        removed.into_iter().map(|(key, _)| key).collect()
    }

    /// Subtracts a removed or moved record from the live bytes of its file.
    fn count_as_garbage(&mut self, key: &BlobKey, location: BlobLocation) {
        let usage = self
            .usage_by_file
            .get_mut(&location.file)
            .expect("a file with a record has a usage");
        let record_len = key.record_len(location);
        assert!(
            usage.live_bytes >= record_len,
            "a file's live bytes include each of its records"
        );
        usage.live_bytes -= record_len;

        if usage.is_deletable() {
            self.has_deletable_file = true;
        }
    }

    /// Records that nothing more is appended to `file`, which has `len` bytes.
    pub(super) fn mark_file_complete(&mut self, file: u32, len: u64) {
        let usage = self.usage_by_file.entry(file).or_default();
        assert!(
            usage.final_len.is_none(),
            "blob file {file} is completed only once"
        );
        usage.final_len = Some(len);

        if usage.is_deletable() {
            self.has_deletable_file = true;
        }
    }

    /// Whether [`BlobIndex::take_deletable_files`] has new files to return.
    pub(super) fn has_deletable_file(&self) -> bool {
        self.has_deletable_file
    }

    /// Removes from the index the complete files that have no live record, and returns their
    /// numbers. The caller deletes the files.
    pub(super) fn take_deletable_files(&mut self) -> Vec<u32> {
        self.has_deletable_file = false;
        self.usage_by_file
            .extract_if(.., |_, usage| usage.is_deletable())
            .map(|(file, _)| file)
            .collect()
    }

    /// Records that a read has corrected a record of `file`, unless the file is gone by now.
    pub(super) fn note_correction(&mut self, file: u32) {
        if let Some(usage) = self.usage_by_file.get_mut(&file) {
            usage.has_corrections = true;
        }
    }

    /// Whether the record is stored, and not marked as damaged.
    pub(super) fn has_intact_record(&self, key: &BlobKey) -> bool {
        self.locations.contains_key(key) && !self.damaged_records.contains(key)
    }

    /// Marks a record as damaged until it is removed. Does nothing if it is not stored.
    pub(super) fn mark_damaged(&mut self, key: BlobKey) {
        if self.locations.contains_key(&key) {
            self.damaged_records.insert(key);
        }
    }
}
