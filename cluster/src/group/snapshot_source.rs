//! Reads a stored snapshot for a transfer to another node, with its *live* entries: the log entries
//! whose payloads the state machine still needs. A *generation* is the number under which a
//! replica's log and snapshot are stored.
//!
//! The transfer runs on another thread while the replica goes on. So entries, the snapshot, or the
//! whole generation can be removed in the middle of it.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use warren_proto::transport::{BodyPosition, BodyReference};

use crate::GroupId;
use crate::log::bodies::StrippedEntry;
use crate::log::{LogStore, ReplicaState};
use crate::transport::{self, BoxError, SnapshotPart};

/// The target size of a snapshot part with live entries, in bytes.
const SNAPSHOT_PART_BYTES: usize = 512 << 10;

/// Why a snapshot cannot be sent although the store works.
#[derive(Debug, thiserror::Error)]
enum SourceError {
    #[error("the snapshot at {index} was replaced by a newer one")]
    SnapshotReplaced { index: u64 },
    #[error("this replica has since installed a snapshot from a peer, or was removed")]
    GenerationDropped,
    #[error("a wanted body is outside its entry")]
    BodyOutsideEntry,
}

/// Locates one stored snapshot, and reads it for a transfer to another node.
#[derive(Clone)]
pub(super) struct SnapshotSource {
    store: Arc<dyn LogStore>,
    group: GroupId,
    log_generation: u32,
    snapshot_index: u64,
    chunk_count: u32,
}

impl SnapshotSource {
    /// Locates the snapshot of the replica with this `state`.
    pub(super) fn new(store: Arc<dyn LogStore>, group: GroupId, state: &ReplicaState) -> Self {
        Self {
            store,
            group,
            log_generation: state.generation,
            snapshot_index: state.snapshot_index,
            chunk_count: state.snapshot_chunks,
        }
    }

    /// Returns the parts of the transfer, each of which is read when it is needed: the snapshot's
    /// chunks, then the entries with the `live` indexes.
    pub(super) fn into_parts(self, live: Vec<Range<u64>>) -> SnapshotParts {
        SnapshotParts {
            chunk_numbers: 0..self.chunk_count,
            live_indexes: live.into_iter().flatten(),
            is_finished: false,
            source: self,
        }
    }

    /// Reads the shared bodies that the receiver lacks. The body of an entry that was removed in
    /// the meantime is empty.
    pub(super) fn read_bodies(
        &self,
        requested_bodies: &[BodyPosition],
    ) -> Result<Vec<Bytes>, BoxError> {
        let mut bodies = Vec::new();
        // Each entry is read once, for all its bodies.
        for positions in requested_bodies.chunk_by(|one, other| one.index == other.index) {
            let index = positions[0].index;
            let entry = self.store.entry(self.group, self.log_generation, index)?;
            for position in positions {
                match &entry {
                    Some(entry) => bodies.push(copy_body(&entry.data, position)?),
                    None => bodies.push(Bytes::new()),
                }
            }
        }
        self.check_log_not_replaced()?;
        Ok(bodies)
    }

    /// Reads the chunk of the machine's state that has this `number`.
    fn read_chunk(&self, number: u32) -> Result<Bytes, BoxError> {
        let index = self.snapshot_index;
        match self
            .store
            .snapshot_chunk(self.group, self.log_generation, index, number)?
        {
            Some(chunk) => Ok(chunk),
            None => Err(SourceError::SnapshotReplaced { index }.into()),
        }
    }

    /// Reads entries for the next `indexes`, until they have about [`SNAPSHOT_PART_BYTES`].
    ///
    /// An entry that was removed in the meantime is skipped: the log after the snapshot frees it on
    /// the receiver too.
    fn read_entries(
        &self,
        indexes: &mut impl Iterator<Item = u64>,
    ) -> Result<Vec<transport::LogEntry>, BoxError> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        for index in indexes {
            if let Some(stripped) =
                self.store
                    .stripped_entry(self.group, self.log_generation, index)?
            {
                bytes += stripped.len();
                entries.push(encode_stripped_entry(stripped));
            }
            if bytes >= SNAPSHOT_PART_BYTES {
                break;
            }
        }
        Ok(entries)
    }

    /// Fails if the replica's log was replaced or deleted during the transfer. The entries that are
    /// missing for that reason would be mistaken for ones that are no longer needed.
    fn check_log_not_replaced(&self) -> Result<(), BoxError> {
        match self.store.replica_state(self.group)? {
            Some(state) if state.generation == self.log_generation && !state.removed => Ok(()),
            _ => Err(SourceError::GenerationDropped.into()),
        }
    }
}

/// An iterator over the parts of a snapshot that are yet to be sent.
pub(super) struct SnapshotParts {
    source: SnapshotSource,
    chunk_numbers: Range<u32>,
    live_indexes: std::iter::Flatten<std::vec::IntoIter<Range<u64>>>,
    /// All parts have been returned, and the final check was made.
    is_finished: bool,
}

impl SnapshotParts {
    /// Reads the next part. Returns `None` after the last one, if the generation still exists then.
    fn read_next(&mut self) -> Result<Option<SnapshotPart>, BoxError> {
        if let Some(number) = self.chunk_numbers.next() {
            let chunk = self.source.read_chunk(number)?;
            return Ok(Some(SnapshotPart::State(chunk)));
        }

        let entries = self.source.read_entries(&mut self.live_indexes)?;
        if !entries.is_empty() {
            return Ok(Some(SnapshotPart::Entries(entries)));
        }

        if !self.is_finished {
            self.is_finished = true;
            self.source.check_log_not_replaced()?;
        }
        Ok(None)
    }
}

impl Iterator for SnapshotParts {
    type Item = Result<SnapshotPart, BoxError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read_next().transpose()
    }
}

/// Copies the body at `position` out of an entry's `data`. A slice would keep the whole entry in
/// memory.
fn copy_body(data: &[u8], position: &BodyPosition) -> Result<Bytes, SourceError> {
    let start = position.offset as usize;
    let end = start + position.len as usize;
    let body = data.get(start..end).ok_or(SourceError::BodyOutsideEntry)?;
    Ok(Bytes::copy_from_slice(body))
}

/// Converts a stored entry, which has references in place of its shared message bodies, to the
/// message that a snapshot transfer sends.
fn encode_stripped_entry(stripped: StrippedEntry) -> transport::LogEntry {
    let references = stripped.references.iter().map(|reference| BodyReference {
        offset: reference.offset,
        key: reference.key.to_vec().into(),
    });
    transport::LogEntry {
        references: references.collect(),
        ..stripped.entry.into()
    }
}
