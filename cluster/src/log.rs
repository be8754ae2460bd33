//! The storage for a node's groups: log entries, replica states and machine snapshots, in one
//! [`LogStore`].
//!
//! This module knows no Raft rules: the caller decides what to replace or remove. Entry payloads
//! are opaque to it.
//!
//! Invariants:
//! - A read returns an entry, a state or a chunk exactly as it was written, or fails with an error
//!   that names it.
//! - A synced write survives a crash, and with it every write before it.
//! - After a crash the store reflects a prefix of its writes, and never a partial write.

use std::ops::Range;
use std::path::PathBuf;
use std::task::Poll;

use bytes::Bytes;
pub use warren_proto::transport::ReplicaState;
use warren_proto::transport::{self as wire, BodyPosition};

use self::bodies::{BodyKey, Stripped};
use self::remains::Remains;
use crate::GroupId;

pub mod bodies;
pub mod memory;
pub mod reader;
pub mod remains;
pub mod scrub;
pub mod writer;

/// One entry of a group's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// The entry's position in the log, counted from 1.
    pub index: u64,
    /// The term in which the entry was proposed.
    pub term: u64,
    /// The caller's entry type; opaque here.
    pub kind: u8,
    /// The caller's payload; opaque here.
    pub data: Bytes,
}

impl From<LogEntry> for wire::LogEntry {
    fn from(
        LogEntry {
            index,
            term,
            kind,
            data,
        }: LogEntry,
    ) -> Self {
        Self {
            index,
            term,
            kind: kind.into(),
            data,
            references: Vec::new(),
        }
    }
}

/// Names a range of the data of the entry at `index` to a peer.
pub(crate) fn body_position(index: u64, range: Range<usize>) -> BodyPosition {
    BodyPosition {
        index,
        offset: range.start as u32,
        len: range.len() as u32,
    }
}

/// One change to the store. A list of them is carried out in order.
#[derive(Clone, Debug, PartialEq)]
pub enum Write {
    /// Stores entries, which ascend without gaps.
    ///
    /// First removes all stored entries from the first new index up to `stored_last`. This
    /// truncates a conflicting tail, even one that is longer than its replacement. Does nothing if
    /// `entries` is empty.
    Append {
        /// The group that the entries belong to.
        group: GroupId,
        /// Which copy of the group's log to append to. Each snapshot received from a leader starts
        /// a new copy.
        generation: u32,
        /// The entries to store.
        entries: Vec<LogEntry>,
        /// An upper bound for the indexes now stored in this generation; 0 if it is empty. Too high
        /// a value only costs time. With too low a value, an overwritten entry can reappear when
        /// its replacement is removed.
        stored_last: u64,
    },
    /// Stores an entry of an incoming snapshot or of a rebuild, which holds its [`bodies`] whether
    /// they are stored or not. It reads as corrupt while one is missing.
    AppendStripped {
        /// The group that the entry belongs to.
        group: GroupId,
        /// The generation, which must have no entry at this index.
        generation: u32,
        /// The entry.
        stripped: Stripped,
    },
    /// Stores what is left of an entry, for a repair. It reads as corrupt.
    Remains {
        /// The group that the entry belongs to.
        group: GroupId,
        /// The generation, which must have no entry at this index.
        generation: u32,
        /// The entry.
        remains: Remains,
    },
    /// Stores a body that an entry holds, unless the store has it.
    Body {
        /// The group of that entry.
        group: GroupId,
        /// The body's key.
        key: BodyKey,
        /// The bytes that the key names.
        data: Bytes,
        /// The ranges of `data` that may be wrong. With any, the body is stored for a repair, and
        /// reads as corrupt.
        holes: Vec<Range<usize>>,
    },
    /// Replaces the replica's state. The first one makes the group known to [`LogStore::groups`].
    State {
        /// The group whose replica state is replaced.
        group: GroupId,
        /// The whole new state.
        state: ReplicaState,
    },
    /// Removes entries. The ranges may include missing entries.
    Remove {
        /// The group that the entries belong to.
        group: GroupId,
        /// The generation that the entries belong to.
        generation: u32,
        /// The index ranges of the entries to remove. Each includes its start and excludes its end.
        ranges: Vec<Range<u64>>,
    },
    /// Stores or replaces one part of a machine snapshot.
    SnapshotChunk {
        /// The group that the snapshot belongs to.
        group: GroupId,
        /// The generation that the snapshot belongs to.
        generation: u32,
        /// The index of the last entry that the snapshot covers.
        snapshot_index: u64,
        /// The chunk's position in the snapshot, counted from 0.
        number: u32,
        /// The chunk's bytes, opaque to the store.
        data: Bytes,
    },
    /// Removes every chunk of one machine snapshot.
    RemoveSnapshot {
        /// The group that the snapshot belongs to.
        group: GroupId,
        /// The generation that the snapshot belongs to.
        generation: u32,
        /// The index of the last entry that the snapshot covers.
        snapshot_index: u64,
    },
    /// Removes a generation's entries and snapshots. Its number may be used again.
    DropGeneration {
        /// The group that the generation belongs to.
        group: GroupId,
        /// The generation whose entries and snapshots are removed.
        generation: u32,
    },
    /// Removes all data of a group.
    DropGroup {
        /// The group whose data is removed.
        group: GroupId,
    },
}

/// A range with more entries than this is removed with a range tombstone, others entry by entry.
pub const REMOVED_SINGLY_MAX: u64 = 1 << 16;

impl Write {
    /// The group whose data this write changes.
    pub fn group(&self) -> GroupId {
        match self {
            Self::Append { group, .. }
            | Self::AppendStripped { group, .. }
            | Self::Remains { group, .. }
            | Self::Body { group, .. }
            | Self::State { group, .. }
            | Self::Remove { group, .. }
            | Self::SnapshotChunk { group, .. }
            | Self::RemoveSnapshot { group, .. }
            | Self::DropGeneration { group, .. }
            | Self::DropGroup { group } => *group,
        }
    }

    /// The approximate number of bytes that this write puts on disk, if none of its [`bodies`] is
    /// stored yet.
    pub fn len(&self) -> usize {
        const RECORD: usize = 40;
        match self {
            Self::Append { entries, .. } => {
                entries.iter().map(|entry| RECORD + entry.data.len()).sum()
            }
            Self::State { state, .. } => RECORD + 8 * (state.voters.len() + state.learners.len()),
            Self::Remove { ranges, .. } => {
                let entries = |range: &Range<u64>| {
                    range
                        .end
                        .saturating_sub(range.start)
                        .min(REMOVED_SINGLY_MAX)
                };
                ranges
                    .iter()
                    .map(|range| RECORD * entries(range) as usize)
                    .sum()
            }
            Self::Remains { remains, .. } => RECORD + remains.entry.data.len(),
            Self::AppendStripped { stripped, .. } => RECORD + stripped.len(),
            Self::SnapshotChunk { data, .. } | Self::Body { data, .. } => RECORD + data.len(),
            Self::RemoveSnapshot { .. } | Self::DropGeneration { .. } | Self::DropGroup { .. } => {
                RECORD
            }
        }
    }

    /// Whether this write puts nothing on disk.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Stores the data of a node's groups.
///
/// Each list of writes is atomic. Writes take effect in call order, and are visible to reads as
/// soon as the call returns. With `sync`, the write and all earlier ones are durable by then.
/// Without it, a crash may undo the write together with all later ones. The outcome of a failed
/// write is unknown: the caller must stop using the store and reopen it.
///
/// Reads may run on any thread at any time. A single read sees a concurrent write completely or not
/// at all; there is no isolation across calls. A group or generation that was never written reads
/// as empty. Index ranges include their start and exclude their end.
pub trait LogStore: Send + Sync + 'static {
    /// Every group with a state, ascending.
    fn groups(&self) -> Result<Vec<GroupId>, Error>;

    /// The group's latest replica state. `None` if no state was written, or the group was dropped.
    fn state(&self, group: GroupId) -> Result<Option<ReplicaState>, Error>;

    /// Every generation of the group that an entry or a chunk is stored under, ascending.
    fn generations(&self, group: GroupId) -> Result<Vec<u32>, Error>;

    /// The index of the last stored entry.
    fn last_index(&self, group: GroupId, generation: u32) -> Result<Option<u64>, Error>;

    /// The stored entries in `range`, ascending. Missing entries are skipped.
    ///
    /// Stops before the entry that would bring the sum of the data over `bytes_max`, or earlier if
    /// its record on the disk would. Returns at least one entry if the range holds any.
    fn entries(
        &self,
        group: GroupId,
        generation: u32,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, Error>;

    /// Reads the entry at `index`; `None` if it is not stored.
    fn entry(&self, group: GroupId, generation: u32, index: u64)
    -> Result<Option<LogEntry>, Error>;

    /// Like [`LogStore::entry`], but pending if that might wait for a disk. The default suits a
    /// store without one.
    fn entry_from_memory(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Poll<Result<Option<LogEntry>, Error>> {
        Poll::Ready(self.entry(group, generation, index))
    }

    /// Like [`LogStore::entry`], without reading the shared bodies. The defaults of this and the
    /// next four methods suit a store that shares none.
    fn stripped_entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<Stripped>, Error> {
        Ok(self.entry(group, generation, index)?.map(Stripped::from))
    }

    /// Like [`LogStore::entries`], without reading the shared bodies or counting them.
    fn stripped_entries(
        &self,
        group: GroupId,
        generation: u32,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<Stripped>, Error> {
        Ok(self
            .entries(group, generation, range, bytes_max)?
            .into_iter()
            .map(Stripped::from)
            .collect())
    }

    /// What is intact of a corrupt entry, with its [outline](remains::outline); `None` if nothing
    /// is known to be. Fails only with an error of the device.
    fn remains(
        &self,
        _group: GroupId,
        _generation: u32,
        _index: u64,
    ) -> Result<Option<Remains>, Error> {
        Ok(None)
    }

    /// Whether this body is stored, and no read has found it damaged. Never waits for the disk.
    fn has_body(&self, _key: &BodyKey) -> bool {
        false
    }

    /// The size of the shared bodies in a generation's entries, in bytes. Never waits for the disk.
    fn shared_bytes(&self, _group: GroupId, _generation: u32) -> u64 {
        0
    }

    /// Reads one chunk of a machine snapshot.
    fn snapshot_chunk(
        &self,
        group: GroupId,
        generation: u32,
        snapshot_index: u64,
        number: u32,
    ) -> Result<Option<Bytes>, Error>;

    /// Carries out `writes` in order: all or nothing. An empty list with `sync` makes earlier
    /// writes durable.
    fn write(&self, writes: &[Write], sync: bool) -> Result<(), Error>;

    /// The size in bytes that one call of [`LogStore::write`] should not exceed, unless a single
    /// request is larger.
    fn batch_bytes_max(&self) -> usize {
        usize::MAX
    }

    /// Whether background work lags so far behind that further large writes would stall all writes.
    /// Ends by itself.
    fn is_congested(&self) -> bool {
        false
    }

    /// The store's size on disk in bytes, including removed data whose space is not reclaimed yet.
    fn disk_usage(&self) -> Result<u64, Error>;
}

/// The node that owns a store. Recorded when the store is created, and checked whenever it is
/// opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster's name.
    pub cluster: String,
    /// The node's name within the cluster.
    pub node: String,
}

/// Why a store cannot be opened, read or written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The directory cannot be made, listed or written to.
    #[error("the data directory {path} cannot be used: {reason}")]
    Unusable {
        /// The store's data directory.
        path: PathBuf,
        /// The operating system's error.
        reason: String,
    },
    /// The file system is full. The store can be opened again when there is space.
    #[error("no space is left for the data directory {path}: {reason}")]
    NoSpace {
        /// The data directory.
        path: PathBuf,
        /// The operating system's error.
        reason: String,
    },
    /// The store is already open, in another process or in this one.
    #[error("the data directory {path} is in use by another process")]
    Locked {
        /// The store's data directory.
        path: PathBuf,
    },
    /// The directory holds something other than a store.
    #[error("the data directory {path} does not hold a Warren store: {reason}")]
    Foreign {
        /// The store's data directory.
        path: PathBuf,
        /// What the directory holds instead of a store.
        reason: String,
    },
    /// The store belongs to another cluster or node.
    #[error(
        "the data directory {path} belongs to node {:?} of cluster {:?}, not to node {:?} of \
         cluster {:?}",
        found.node, found.cluster, expected.node, expected.cluster
    )]
    WrongIdentity {
        /// The store's data directory.
        path: PathBuf,
        /// The identity recorded in the store.
        found: Identity,
        /// The identity of the node that opens it.
        expected: Identity,
    },
    /// A required entry is missing.
    #[error("group {group}: entry {index} is missing from the log")]
    Missing {
        /// The group whose log lacks the entry.
        group: GroupId,
        /// The index of the missing entry.
        index: u64,
    },
    /// The store has a format that this build does not read.
    #[error("the store in {path} has format {found}, and this build reads only format {supported}")]
    Format {
        /// The store's data directory.
        path: PathBuf,
        /// The format recorded in the store.
        found: u32,
        /// The format that this build reads.
        supported: u32,
    },
    /// The database itself cannot be opened or read.
    #[error("the store in {path} is damaged: {reason}")]
    Damaged {
        /// The store's data directory.
        path: PathBuf,
        /// The storage engine's error.
        reason: String,
    },
    /// An entry is corrupt.
    #[error("entry {index} of group {group} is corrupt")]
    Corrupt {
        /// The group whose log has the corrupt entry.
        group: GroupId,
        /// The entry's index.
        index: u64,
    },
    /// A replica's state or a chunk of its snapshot is corrupt.
    #[error("the {what} of group {group} is corrupt")]
    CorruptRecord {
        /// The group that the corrupt record belongs to.
        group: GroupId,
        /// Names the corrupt record, for the error message.
        what: String,
    },
    /// The device has failed to read an entry. That says nothing about the entry, and may pass.
    #[error("entry {index} of group {group} cannot be read: {reason}")]
    Unreadable {
        /// The group whose log has the entry.
        group: GroupId,
        /// The entry's index.
        index: u64,
        /// The operating system's error.
        reason: String,
    },
    /// Other reading, or writing, failed.
    #[error("the store failed: {0}")]
    Io(String),
}

impl Error {
    /// Whether stored data is corrupt or missing, so that opening the store again would not help.
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::Missing { .. }
                | Self::Damaged { .. }
                | Self::Corrupt { .. }
                | Self::CorruptRecord { .. }
        )
    }

    /// The group whose running replica can repair this by itself; `None` if the store as a whole
    /// has failed.
    pub fn repairable_by(&self) -> Option<GroupId> {
        match self {
            Self::Missing { group, .. }
            | Self::Corrupt { group, .. }
            | Self::CorruptRecord { group, .. }
            | Self::Unreadable { group, .. } => Some(*group),
            _ => None,
        }
    }
}

#[cfg(test)]
mod suite;
