//! Reads a message by itself, as a *slice* of its log entry, for readers that do not follow the
//! log's order: delayed messages that fall due, priorities, message groups and operators' moves.
//!
//! An entry can have a thousand messages. Reading all of it for each of them would be ruinous, and
//! so would a thousand slices for a reader that needs them all. Which reader it has, a replica only
//! learns by serving it. So it reads slices of an entry until they have cost as much as the whole
//! entry would, and then leaves that entry to [`super::read_ahead`]. As in the ski rental problem,
//! that costs at most twice the better choice.

use std::collections::{BTreeMap, VecDeque};
use std::task::Poll;

use bytes::Bytes;

use super::entry::{ENTRY_HEADER_LEN, INTERNAL_ENTRY_VERSION, decode_entry};
use crate::log::reader::{READ_AHEAD_GAP_ENTRIES_MAX, SlicesRead};
use crate::log::{EntrySlice, SliceId};

/// The most slices in one read. On a quick disk, so many take a few milliseconds.
pub const SLICES_PER_READ_MAX: usize = 256;

/// The system calls and the lookup for one slice take about as long as reading this many bytes of a
/// whole entry.
const SLICE_OVERHEAD_BYTES: usize = 32 << 10;

/// For how many entries the cost of their slices is remembered. The cache has room for about as
/// many whole entries, so a reader that alternates between more would gain nothing from them.
const RECENT_ENTRIES_MAX: usize = 8;

/// How a message can be read now.
#[derive(Debug, PartialEq, Eq)]
pub enum MessageRead {
    /// The message was read by itself. These are its bytes.
    Slice(Bytes),
    /// The message's entry is in memory, or its error is: `GroupCore::read_payload` returns either
    /// without waiting for the disk.
    FromEntry,
}

/// One replica's reads of slices: the wanted ones, the running read, and the latest result.
#[derive(Default)]
pub(super) struct SliceReads {
    /// The slices that somebody waits for, in the order of asking. They stay here during their read.
    awaited: VecDeque<SliceId>,
    /// The slices that will be needed next. They fill up the next read.
    upcoming: Vec<SliceId>,
    running_read: Option<SlicesRead>,
    /// What the latest read has returned. `None` if only the whole entry can give the message.
    latest_result: BTreeMap<SliceId, Option<Bytes>>,
    /// The size of the messages in `latest_result`.
    cached_bytes: usize,
    /// The entries that slices were last read from, the latest at the end.
    recent_entries: VecDeque<RecentEntry>,
}

/// An entry, and what its recent slices have cost.
struct RecentEntry {
    index: u64,
    len: usize,
    /// The size of the slices, with [`SLICE_OVERHEAD_BYTES`] for each.
    cost_bytes: usize,
}

impl RecentEntry {
    fn is_worth_reading_whole(&self) -> bool {
        self.cost_bytes >= self.len
    }
}

/// Names the `len` bytes at `offset` in the payload of the entry at `index`.
pub fn payload_slice(index: u64, offset: u32, len: u32) -> SliceId {
    SliceId {
        index,
        header_len: ENTRY_HEADER_LEN,
        start: ENTRY_HEADER_LEN + offset as usize,
        len: len as usize,
    }
}

impl SliceReads {
    /// The message that the latest read has returned for `id`, or `None` if it has to be taken from
    /// its whole entry. `Pending` if that read has not covered `id`.
    pub(super) fn latest(&self, id: SliceId) -> Poll<Option<Bytes>> {
        match self.latest_result.get(&id) {
            Some(message) => Poll::Ready(message.clone()),
            None => Poll::Pending,
        }
    }

    /// Whether the entry at `index` should be read whole: its slices have cost enough, or it closely
    /// follows such an entry that was read last, as it does for a sequential reader.
    pub(super) fn prefers_whole_entry(&self, index: u64) -> bool {
        if let Some(entry) = self
            .recent_entries
            .iter()
            .find(|entry| entry.index == index)
        {
            return entry.is_worth_reading_whole();
        }
        self.recent_entries.back().is_some_and(|latest| {
            let following = latest.index..=latest.index + READ_AHEAD_GAP_ENTRIES_MAX;
            latest.is_worth_reading_whole() && following.contains(&index)
        })
    }

    /// Counts a slice that the store has returned, and returns its message. `None` if the entry is a
    /// partial one, whose payload lies elsewhere in its data.
    pub(super) fn accept(&mut self, id: SliceId, slice: EntrySlice) -> Option<Bytes> {
        if decode_entry(&slice.header)?.version == INTERNAL_ENTRY_VERSION {
            return None;
        }

        let mut recent = self.recent_entries.iter();
        let position = recent.position(|entry| entry.index == id.index);
        let earlier = position.and_then(|position| self.recent_entries.remove(position));
        let earlier_cost_bytes = earlier.map_or(0, |entry| entry.cost_bytes);
        if self.recent_entries.len() == RECENT_ENTRIES_MAX {
            self.recent_entries.pop_front();
        }
        self.recent_entries.push_back(RecentEntry {
            index: id.index,
            len: slice.entry_len,
            cost_bytes: earlier_cost_bytes + id.len + SLICE_OVERHEAD_BYTES,
        });
        Some(slice.bytes)
    }

    /// Whether somebody waits for the reader threads to read this slice.
    pub(super) fn is_awaited(&self, id: SliceId) -> bool {
        self.awaited.contains(&id)
    }

    /// Requests a slice that is not awaited yet. The request is dropped if too many wait; the caller
    /// repeats it after the next read has finished.
    pub(super) fn request(&mut self, id: SliceId) {
        if self.awaited.len() < SLICES_PER_READ_MAX {
            self.awaited.push_back(id);
        }
    }

    /// Names the slices that whoever waits for `awaited` needs after it. Does nothing if `awaited` is
    /// not to be read as a slice, or if a read is running.
    pub(super) fn read_ahead(&mut self, awaited: SliceId, upcoming: impl Iterator<Item = SliceId>) {
        if self.running_read.is_none() && self.is_awaited(awaited) {
            self.upcoming = upcoming.take(SLICES_PER_READ_MAX).collect();
        }
    }

    /// Starts a read of the awaited slices and the upcoming ones, and returns it for the reader
    /// threads. It has at most `bytes_max`, unless its first slice is larger. Returns `None` if a
    /// read is running, or nobody waits.
    pub(super) fn start_next_read(&mut self, bytes_max: usize) -> Option<SlicesRead> {
        if self.running_read.is_some() || self.awaited.is_empty() {
            return None;
        }
        let upcoming = std::mem::take(&mut self.upcoming);

        let mut slices = Vec::new();
        let mut bytes = 0;
        for &id in self.awaited.iter().chain(&upcoming) {
            bytes += id.len;
            let is_full = bytes > bytes_max || slices.len() == SLICES_PER_READ_MAX;
            if is_full && !slices.is_empty() {
                break;
            }
            slices.push(id);
        }
        self.running_read = Some(SlicesRead::new(slices));
        self.running_read.clone()
    }

    /// Replaces the latest result with that of the running read, if that is done. Returns the
    /// number of slices that were read.
    pub(super) fn finish_running_read(&mut self) -> usize {
        let Some(read) = self
            .running_read
            .take_if(|read| read.result.get().is_some())
        else {
            return 0;
        };
        self.release_memory();

        let slices = read.result.get().cloned().unwrap_or_default();
        for (id, slice) in read.slices.into_iter().zip(slices) {
            let message = slice.and_then(|slice| self.accept(id, slice));
            self.cached_bytes += message.as_ref().map_or(0, Bytes::len);
            self.latest_result.insert(id, message);
        }
        self.awaited
            .retain(|id| !self.latest_result.contains_key(id));
        self.latest_result.len()
    }

    /// The size of the cached messages, in bytes.
    pub(super) fn cached_bytes(&self) -> usize {
        self.cached_bytes
    }

    /// Whether a read of slices is wanted or running.
    pub(super) fn is_reading(&self) -> bool {
        !self.awaited.is_empty()
    }

    /// Drops the latest result. The wanted and running reads go on.
    pub(super) fn release_memory(&mut self) {
        self.latest_result.clear();
        self.cached_bytes = 0;
    }
}

#[cfg(test)]
mod tests;
