//! Which records lie in which blob file, so that neither a removal nor the choice of a file to free
//! needs a read.
//!
//! This takes about 70 bytes for each record, and is read from RocksDB at a start.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use warren_cluster::log::bodies::BodyKey;

use super::files::{HEADER_LEN, Place};
use super::keys::{self, EntryKey};

/// The key of a record that can lie in a blob file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Key {
    Entry(EntryKey),
    Body(Box<BodyKey>),
}

impl Key {
    pub(super) fn encode(&self) -> Vec<u8> {
        match self {
            Self::Entry(key) => key.to_vec(),
            Self::Body(key) => keys::body(key),
        }
    }

    pub(super) fn decode(key: &[u8]) -> Option<Self> {
        match key.len() {
            keys::BODY_KEY_LEN => Some(Self::Body(Box::new(*key.last_chunk()?))),
            _ => key.try_into().ok().map(Self::Entry),
        }
    }

    fn record_len(&self, place: Place) -> u64 {
        let key_len = if matches!(self, Self::Entry(_)) {
            keys::ENTRY_KEY_LEN
        } else {
            keys::BODY_KEY_LEN
        };
        (HEADER_LEN + key_len) as u64 + u64::from(place.len)
    }
}

/// How much of a blob file is needed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    /// `None` while the writer appends to the file.
    pub(super) len: Option<u64>,
    /// The size of the records that are not removed.
    pub(super) live: u64,
    /// A read has corrected one of them from its parity, so the file is to be written anew.
    pub(super) has_corrections: bool,
}

#[derive(Default)]
pub(super) struct Places {
    records: BTreeMap<Key, Place>,
    pub(super) files: BTreeMap<u32, Usage>,
    /// The stored bodies that a read has failed on.
    damaged: BTreeSet<Key>,
    /// Whether a complete file has lost its last record since upkeep has looked.
    pub(super) has_empty_file: bool,
}

impl Places {
    pub(super) fn get(&self, key: &Key) -> Option<Place> {
        self.records.get(key).copied()
    }

    /// Adds a record, or moves it.
    pub(super) fn insert(&mut self, key: Key, place: Place) {
        self.files.entry(place.file).or_default().live += key.record_len(place);
        if let Some(old) = self.records.insert(key.clone(), place) {
            self.release(&key, old);
        }
    }

    /// Removes up to `count` records of a range, and returns their keys.
    pub(super) fn remove(&mut self, first: &Key, last: &Key, count: usize) -> Vec<Key> {
        let removed: Vec<_> = self
            .records
            .extract_if(first..=last, |_, _| true)
            .take(count)
            .collect();
        for (key, place) in &removed {
            self.damaged.remove(key);
            self.release(key, *place);
        }
        removed.into_iter().map(|(key, _)| key).collect()
    }

    fn release(&mut self, key: &Key, place: Place) {
        let usage = self
            .files
            .get_mut(&place.file)
            .expect("a file with a record has a usage");
        usage.live -= key.record_len(place);
        self.has_empty_file |= usage.live == 0 && usage.len.is_some();
    }

    /// Records that a file has its final length.
    pub(super) fn complete(&mut self, file: u32, len: u64) {
        let usage = self.files.entry(file).or_default();
        usage.len = Some(len);
        self.has_empty_file |= usage.live == 0;
    }

    pub(super) fn has_intact(&self, key: &Key) -> bool {
        self.records.contains_key(key) && !self.damaged.contains(key)
    }

    pub(super) fn note_damage(&mut self, key: Key) {
        self.damaged
            .extend(self.records.contains_key(&key).then_some(key));
    }

    /// The records from `start` on, in the order of their keys.
    pub(super) fn from(&self, start: Bound<Key>) -> impl Iterator<Item = (&Key, &Place)> {
        self.records.range((start, Bound::Unbounded))
    }
}
