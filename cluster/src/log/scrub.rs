//! Reads a whole store in small steps, so that damage is found before the data is needed.
//!
//! Every read verifies its checksum. The store may change between steps: records that are gone are
//! skipped.

use std::collections::VecDeque;
use std::ops::Range;

use super::{Error, LogStore};
use crate::GroupId;

/// Each read counts as at least this many bytes: a block of the disk.
const BYTES_CHARGED_PER_READ_MIN: usize = 4 << 10;

/// One pass over a store, which reads every record in order to find damage.
#[derive(Debug)]
pub struct Scrub {
    /// The groups that are not finished. The first one is being read.
    remaining_groups: VecDeque<GroupId>,
    /// What is left to read of the group at the front of `groups`; `None` until its replica state
    /// has been read.
    unread_records: Option<UnreadRecords>,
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
    log_generation: u32,
    snapshot_index: u64,
    /// The numbers of the snapshot's chunks, which are read before the entries.
    chunk_numbers: Range<u32>,
    entry_indexes: Range<u64>,
}

impl Scrub {
    /// Begins a pass over the groups that the store has now.
    ///
    /// # Errors
    /// If the store cannot list its groups.
    pub fn new(store: &dyn LogStore) -> Result<Self, Error> {
        let remaining_groups = store.groups()?.into();
        Ok(Self {
            remaining_groups,
            unread_records: None,
        })
    }

    /// Reads the next records, about `bytes_max` bytes of them.
    ///
    /// # Errors
    /// The error of the first record that cannot be read. The next step goes on behind that record.
    pub fn step(&mut self, store: &dyn LogStore, bytes_max: usize) -> Result<ScrubProgress, Error> {
        let mut bytes = 0;
        while let Some(&group) = self.remaining_groups.front() {
            if bytes >= bytes_max {
                return Ok(ScrubProgress::Unfinished);
            }
            match self.read_next(store, group, bytes_max - bytes) {
                Ok(read_bytes) => bytes += read_bytes.max(BYTES_CHARGED_PER_READ_MIN),
                Err(error) => {
                    self.skip_failed_record(&error);
                    return Err(error);
                }
            }
        }
        Ok(ScrubProgress::Finished)
    }

    /// Skips what has caused `error`: the entry that it names, or else the rest of the snapshot, or
    /// else the rest of the group.
    fn skip_failed_record(&mut self, error: &Error) {
        match (&mut self.unread_records, error) {
            (
                Some(unread),
                Error::CorruptEntry { index, .. } | Error::UnreadableEntry { index, .. },
            ) => {
                unread.entry_indexes.start = unread.entry_indexes.start.max(*index) + 1;
            }
            (Some(unread), _) if !unread.chunk_numbers.is_empty() => unread.chunk_numbers = 0..0,
            _ => self.finish_group(),
        }
    }

    fn finish_group(&mut self) {
        self.unread_records = None;
        self.remaining_groups.pop_front();
    }

    /// Reads the group's state, its next chunk or its next entries, and returns their size.
    fn read_next(
        &mut self,
        store: &dyn LogStore,
        group: GroupId,
        bytes_max: usize,
    ) -> Result<usize, Error> {
        let Some(unread) = &mut self.unread_records else {
            let state = store.replica_state(group)?.unwrap_or_default();
            let last_index = store.last_index(group, state.generation)?.unwrap_or(0);
            self.unread_records = Some(UnreadRecords {
                log_generation: state.generation,
                snapshot_index: state.snapshot_index,
                chunk_numbers: 0..state.snapshot_chunks,
                entry_indexes: 1..last_index + 1,
            });
            return Ok(0);
        };

        if !unread.chunk_numbers.is_empty() {
            let chunk = store.snapshot_chunk(
                group,
                unread.log_generation,
                unread.snapshot_index,
                unread.chunk_numbers.start,
            )?;
            unread.chunk_numbers.start += 1;
            return Ok(chunk.map_or(0, |chunk| chunk.len()));
        }

        let entries = store.entries(
            group,
            unread.log_generation,
            unread.entry_indexes.clone(),
            bytes_max,
        )?;
        match entries.last() {
            Some(last) => unread.entry_indexes.start = last.index + 1,
            None => self.finish_group(),
        }
        Ok(entries.iter().map(|entry| entry.data.len()).sum())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::super::memory::{MemoryStore, RecordId};
    use super::super::samples::append;
    use super::super::{ReplicaState, Write};
    use super::*;

    fn whole_pass(corrupt: Option<RecordId>) -> Result<(), Error> {
        let store = MemoryStore::new();
        for group in [1, 2] {
            let state = ReplicaState {
                generation: 1,
                snapshot_index: 5,
                snapshot_chunks: 1,
                ..ReplicaState::default()
            };
            let chunk = Write::SnapshotChunk {
                group: GroupId(group),
                log_generation: 1,
                snapshot_index: 5,
                number: 0,
                data: Bytes::from_static(b"state"),
            };
            store.write(
                &[
                    Write::ReplicaState {
                        group: GroupId(group),
                        state,
                    },
                    chunk,
                    append(GroupId(group), 1..21, 1, 0),
                ],
                true,
            )?;
        }
        if let Some(record) = corrupt {
            store.corrupt_record(record);
        }
        let mut scrub = Scrub::new(&store)?;
        while scrub.step(&store, 50)? == ScrubProgress::Unfinished {}
        Ok(())
    }

    #[test]
    fn a_pass_finds_any_corrupt_record() {
        assert_eq!(whole_pass(None), Ok(()));
        for record in [
            RecordId::State(GroupId(2)),
            RecordId::Chunk(GroupId(2), 1, 5, 0),
            RecordId::Entry(GroupId(1), 1, 1),
            RecordId::Entry(GroupId(2), 1, 20),
        ] {
            let found = whole_pass(Some(record));
            assert!(found.is_err_and(|error| error.is_damage()), "{record:?}");
        }
    }
}
