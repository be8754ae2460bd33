//! Reads a whole store in small steps, so that damage is found before the data is needed.
//!
//! Every read verifies its checksum. The store may change between steps: records that are gone are
//! skipped.

use std::collections::VecDeque;
use std::ops::Range;

use super::{Error, LogStore};
use crate::GroupId;

/// Each read counts as at least this many bytes: a block of the disk.
const READ_BYTES_MIN: usize = 4 << 10;

/// One pass over a store, which reads every record in order to find damage.
#[derive(Debug)]
pub struct Scrub {
    /// The groups that are not finished. The first one is being read.
    groups: VecDeque<GroupId>,
    /// What is left to read of the group at the front of `groups`; `None` until its replica state
    /// has been read.
    unread: Option<UnreadRecords>,
}

/// How far a [`Scrub`] is after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScrubProgress {
    /// More records are left for another step.
    Unfinished,
    /// The pass has read the whole store.
    Finished,
}

/// The records of one replica that a pass has not read yet.
#[derive(Debug)]
struct UnreadRecords {
    generation: u32,
    snapshot_index: u64,
    /// The numbers of the snapshot's chunks, which are read before the entries.
    chunks: Range<u32>,
    entries: Range<u64>,
}

impl Scrub {
    /// Begins a pass over the groups that the store has now.
    ///
    /// # Errors
    /// If the store cannot list its groups.
    pub fn new(store: &dyn LogStore) -> Result<Self, Error> {
        let groups = store.groups()?.into();
        Ok(Self {
            groups,
            unread: None,
        })
    }

    /// Reads the next records, about `bytes_max` bytes of them.
    ///
    /// # Errors
    /// The error of the first record that cannot be read. The next step goes on behind that record.
    pub fn step(&mut self, store: &dyn LogStore, bytes_max: usize) -> Result<ScrubProgress, Error> {
        let mut bytes = 0;
        while let Some(&group) = self.groups.front() {
            if bytes >= bytes_max {
                return Ok(ScrubProgress::Unfinished);
            }
            match self.read_next(store, group, bytes_max - bytes) {
                Ok(read_bytes) => bytes += read_bytes.max(READ_BYTES_MIN),
                Err(error) => {
                    self.skip_after(&error);
                    return Err(error);
                }
            }
        }
        Ok(ScrubProgress::Finished)
    }

    /// Skips what has caused `error`: the entry that it names, or else the rest of the snapshot, or
    /// else the rest of the group.
    fn skip_after(&mut self, error: &Error) {
        match (&mut self.unread, error) {
            (Some(unread), Error::Corrupt { index, .. } | Error::Unreadable { index, .. }) => {
                unread.entries.start = unread.entries.start.max(*index) + 1;
            }
            (Some(unread), _) if !unread.chunks.is_empty() => unread.chunks = 0..0,
            _ => self.finish_group(),
        }
    }

    fn finish_group(&mut self) {
        self.unread = None;
        self.groups.pop_front();
    }

    /// Reads the group's state, its next chunk or its next entries, and returns their size.
    fn read_next(
        &mut self,
        store: &dyn LogStore,
        group: GroupId,
        bytes_max: usize,
    ) -> Result<usize, Error> {
        let Some(unread) = &mut self.unread else {
            let state = store.state(group)?.unwrap_or_default();
            let last_index = store.last_index(group, state.generation)?.unwrap_or(0);
            self.unread = Some(UnreadRecords {
                generation: state.generation,
                snapshot_index: state.snapshot_index,
                chunks: 0..state.snapshot_chunks,
                entries: 1..last_index + 1,
            });
            return Ok(0);
        };

        if !unread.chunks.is_empty() {
            let chunk = store.snapshot_chunk(
                group,
                unread.generation,
                unread.snapshot_index,
                unread.chunks.start,
            )?;
            unread.chunks.start += 1;
            return Ok(chunk.map_or(0, |chunk| chunk.len()));
        }

        let entries = store.entries(group, unread.generation, unread.entries.clone(), bytes_max)?;
        match entries.last() {
            Some(last) => unread.entries.start = last.index + 1,
            None => self.finish_group(),
        }
        Ok(entries.iter().map(|entry| entry.data.len()).sum())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::super::memory::{MemoryStore, Record};
    use super::super::suite::append;
    use super::super::{ReplicaState, Write};
    use super::*;

    fn whole_pass(corrupt: Option<Record>) -> Result<(), Error> {
        let store = MemoryStore::new();
        for group in [1, 2] {
            let state = ReplicaState {
                generation: 1,
                snapshot_index: 5,
                snapshot_chunks: 1,
                ..ReplicaState::default()
            };
            let chunk = Write::SnapshotChunk {
                group,
                generation: 1,
                snapshot_index: 5,
                number: 0,
                data: Bytes::from_static(b"state"),
            };
            store.write(
                &[
                    Write::State { group, state },
                    chunk,
                    append(group, 1..21, 1, 0),
                ],
                true,
            )?;
        }
        if let Some(record) = corrupt {
            store.corrupt(record);
        }
        let mut scrub = Scrub::new(&store)?;
        while scrub.step(&store, 50)? == ScrubProgress::Unfinished {}
        Ok(())
    }

    #[test]
    fn a_pass_finds_any_corrupt_record() {
        assert_eq!(whole_pass(None), Ok(()));
        for record in [
            Record::State(2),
            Record::Chunk(2, 1, 5, 0),
            Record::Entry(1, 1, 1),
            Record::Entry(2, 1, 20),
        ] {
            let found = whole_pass(Some(record));
            assert!(found.is_err_and(|error| error.is_damage()), "{record:?}");
        }
    }
}
