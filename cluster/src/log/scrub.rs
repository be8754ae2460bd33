//! Reads a whole store in small steps, so that damage is found before the data is needed.
//!
//! Every read verifies its checksum. The store may change between steps: records that are gone are
//! skipped.

use std::collections::VecDeque;
use std::ops::Range;

use super::{Error, LogStore};
use crate::GroupId;

/// What one read counts as at least: a block of the disk.
const READ_BYTES_MIN: usize = 4 << 10;

/// One pass over a store.
#[derive(Debug)]
pub struct Scrub {
    groups: VecDeque<GroupId>,
    /// What is left to read of the first group; `None` until its state has been read.
    unread: Option<Unread>,
}

#[derive(Debug)]
struct Unread {
    generation: u32,
    snapshot_index: u64,
    chunks: Range<u32>,
    entries: Range<u64>,
}

impl Scrub {
    /// Begins a pass over the groups that the store has now.
    pub fn new(store: &dyn LogStore) -> Result<Self, Error> {
        let groups = store.groups()?.into();
        Ok(Self {
            groups,
            unread: None,
        })
    }

    /// Reads about `bytes_max` bytes. Returns whether more is left. After an error, the next step
    /// goes on behind it.
    pub fn step(&mut self, store: &dyn LogStore, bytes_max: usize) -> Result<bool, Error> {
        let mut bytes = 0;
        while bytes < bytes_max
            && let Some(&group) = self.groups.front()
        {
            let read = self
                .read(store, group, bytes_max - bytes)
                .inspect_err(|error| self.skip(error));
            bytes += read?.max(READ_BYTES_MIN);
        }
        Ok(!self.groups.is_empty())
    }

    fn skip(&mut self, error: &Error) {
        match (&mut self.unread, error) {
            (Some(unread), Error::Corrupt { index, .. } | Error::Unreadable { index, .. }) => {
                unread.entries.start = unread.entries.start.max(*index) + 1;
            }
            (Some(unread), _) if !unread.chunks.is_empty() => unread.chunks = 0..0,
            _ => {
                self.unread = None;
                self.groups.pop_front();
            }
        }
    }

    /// Reads the group's next records, and returns their size.
    fn read(
        &mut self,
        store: &dyn LogStore,
        group: GroupId,
        bytes_max: usize,
    ) -> Result<usize, Error> {
        let Some(unread) = &mut self.unread else {
            let state = store.state(group)?.unwrap_or_default();
            let last_index = store.last_index(group, state.generation)?.unwrap_or(0);
            self.unread = Some(Unread {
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
            None => {
                self.unread = None;
                self.groups.pop_front();
            }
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
        corrupt.into_iter().for_each(|record| store.corrupt(record));
        let mut scrub = Scrub::new(&store)?;
        while scrub.step(&store, 50)? {}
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
