//! The storage for a node's Raft groups: log entries, replica states and state machine snapshots,
//! in one [`LogStore`].
//!
//! This module knows no Raft rules: the caller decides what to replace or remove. Entry payloads
//! are opaque to it.
//!
//! A *generation* is one copy of a group's log, with its snapshots: each snapshot received from a
//! leader starts a new one. A *chunk* is a part of a snapshot. A *shared body* is a large message
//! body that is stored once for all the entries that contain it, and an entry without those bodies
//! is *stripped*.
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

use self::bodies::{BodyKey, StrippedEntry};
use self::remains::DamagedEntry;
use crate::{GroupId, NodeId};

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
    fn from(entry: LogEntry) -> Self {
        Self {
            index: entry.index,
            term: entry.term,
            kind: entry.kind.into(),
            data: entry.data,
            references: Vec::new(),
        }
    }
}

/// Identifies a log entry within a node's store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryId {
    /// The group whose log has the entry.
    pub group: GroupId,
    /// Which copy of the group's log has the entry. Each snapshot received from a leader starts a
    /// new copy.
    pub log_generation: u32,
    /// The entry's position in the log.
    pub index: u64,
}

impl EntryId {
    /// The id of the entry at `index` in this generation of the group's log.
    pub fn new(group: GroupId, log_generation: u32, index: u64) -> Self {
        Self {
            group,
            log_generation,
            index,
        }
    }
}

/// Names a *slice*: a range of an entry's data that is read without the rest, such as one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SliceId {
    /// The entry's position in the log.
    pub index: u64,
    /// How many of the data's first bytes are read too, because they say how to interpret the rest.
    pub header_len: usize,
    /// Where the slice begins in the entry's data, in bytes.
    pub start: usize,
    /// The slice's length, in bytes.
    pub len: usize,
}

impl SliceId {
    /// The slice's bytes in the entry's data.
    pub fn range(&self) -> Range<usize> {
        self.start..self.start + self.len
    }
}

/// What a store has read for a [`SliceId`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntrySlice {
    /// The first [`SliceId::header_len`] bytes of the entry's data.
    pub header: Bytes,
    /// The slice's own bytes.
    pub bytes: Bytes,
    /// The length of the entry's whole data, in bytes.
    pub entry_len: usize,
}

impl LogEntry {
    /// Cuts a slice out of the entry. `None` if the entry is too short for it.
    pub fn slice(&self, id: SliceId) -> Option<EntrySlice> {
        Some(EntrySlice {
            header: self.data.slice_ref(self.data.get(..id.header_len)?),
            bytes: self.data.slice_ref(self.data.get(id.range())?),
            entry_len: self.data.len(),
        })
    }
}

/// Builds the protobuf message that names, for a peer, a byte range in the data of the entry at
/// `index`.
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
    /// First removes all stored entries from the first new index up to `previous_last_index`. This
    /// truncates a conflicting tail, even one that is longer than its replacement. Does nothing if
    /// `entries` is empty.
    Append {
        /// The group that the entries belong to.
        group: GroupId,
        /// Which copy of the group's log to append to. Each snapshot received from a leader starts
        /// a new copy.
        log_generation: u32,
        /// The entries to store.
        entries: Vec<LogEntry>,
        /// An upper bound for the indexes now stored in this generation; 0 if it is empty. Too high
        /// a value only costs time. With too low a value, an overwritten entry can reappear when
        /// its replacement is removed.
        previous_last_index: u64,
    },
    /// Stores an entry of an incoming snapshot or of a rebuild without its shared [`bodies`], which
    /// may be stored already or follow later. The entry reads as corrupt while one of its bodies is
    /// missing.
    AppendStripped {
        /// The group that the entry belongs to.
        group: GroupId,
        /// The copy of the group's log to write to. It must have no entry at the new entry's index.
        log_generation: u32,
        /// The entry, with references in place of its shared bodies.
        stripped: StrippedEntry,
    },
    /// Stores what is left of a damaged entry, so that a repair can use it. The entry reads as
    /// corrupt.
    DamagedEntry {
        /// The group that the entry belongs to.
        group: GroupId,
        /// The copy of the group's log to write to. It must have no entry at the damaged entry's
        /// index.
        log_generation: u32,
        /// The entry, and the ranges of its data that may be wrong.
        remains: DamagedEntry,
    },
    /// Stores a shared body that a stored entry refers to, unless the store has it intact.
    SharedBody {
        /// The group of the entry that refers to the body.
        group: GroupId,
        /// The key by which entries refer to the body.
        key: BodyKey,
        /// The bytes of the body.
        data: Bytes,
        /// The ranges of `data` that may be wrong. If there are any, the body is stored only so
        /// that a repair can use its intact parts, and it reads as corrupt.
        damaged_ranges: Vec<Range<usize>>,
    },
    /// Replaces the replica's state. The first such write makes the group known to
    /// [`LogStore::groups`].
    ReplicaState {
        /// The group whose replica state is replaced.
        group: GroupId,
        /// The whole new state.
        state: ReplicaState,
    },
    /// Removes entries. The ranges may include missing entries.
    RemoveEntries {
        /// The group that the entries belong to.
        group: GroupId,
        /// The generation that the entries belong to.
        log_generation: u32,
        /// The index ranges of the entries to remove. Each includes its start and excludes its end.
        ranges: Vec<Range<u64>>,
    },
    /// Stores or replaces one part of a state machine snapshot.
    SnapshotChunk {
        /// The group that the snapshot belongs to.
        group: GroupId,
        /// The generation that the snapshot belongs to.
        log_generation: u32,
        /// The index of the last entry that the snapshot covers.
        snapshot_index: u64,
        /// The chunk's position in the snapshot, counted from 0.
        number: u32,
        /// The chunk's bytes, opaque to the store.
        data: Bytes,
    },
    /// Removes every chunk of one state machine snapshot.
    RemoveSnapshot {
        /// The group that the snapshot belongs to.
        group: GroupId,
        /// The generation that the snapshot belongs to.
        log_generation: u32,
        /// The index of the last entry that the snapshot covers.
        snapshot_index: u64,
    },
    /// Removes one copy (generation) of a group's log, with its entries and snapshots. The
    /// generation's number may be used again.
    DropLogGeneration {
        /// The group that the generation belongs to.
        group: GroupId,
        /// The generation whose entries and snapshots are removed.
        log_generation: u32,
    },
    /// Removes all data of a group.
    DropGroup {
        /// The group whose data is removed.
        group: GroupId,
    },
}

/// The most entries in a range that the store deletes one by one. It removes a larger range with a
/// single range tombstone.
pub const POINT_DELETES_PER_RANGE_MAX: u64 = 1 << 16;

impl Write {
    /// The group whose data this write changes.
    pub fn group(&self) -> GroupId {
        match self {
            Self::Append { group, .. }
            | Self::AppendStripped { group, .. }
            | Self::DamagedEntry { group, .. }
            | Self::SharedBody { group, .. }
            | Self::ReplicaState { group, .. }
            | Self::RemoveEntries { group, .. }
            | Self::SnapshotChunk { group, .. }
            | Self::RemoveSnapshot { group, .. }
            | Self::DropLogGeneration { group, .. }
            | Self::DropGroup { group } => *group,
        }
    }

    /// The approximate number of bytes that this write puts on disk, if none of its [`bodies`] is
    /// stored yet.
    pub fn len(&self) -> usize {
        /// About what a record takes besides its data: key, header and checksum.
        const RECORD_OVERHEAD_BYTES: usize = 40;

        match self {
            Self::Append { entries, .. } => entries
                .iter()
                .map(|entry| RECORD_OVERHEAD_BYTES + entry.data.len())
                .sum(),
            Self::ReplicaState { state, .. } => {
                let members = state.voters.len() + state.learners.len();
                RECORD_OVERHEAD_BYTES + members * size_of::<NodeId>()
            }
            Self::RemoveEntries { ranges, .. } => {
                let mut bytes = 0;
                for range in ranges {
                    let entries = range.end.saturating_sub(range.start);
                    let tombstones = entries.min(POINT_DELETES_PER_RANGE_MAX);
                    bytes += RECORD_OVERHEAD_BYTES * tombstones as usize;
                }
                bytes
            }
            Self::DamagedEntry { remains, .. } => RECORD_OVERHEAD_BYTES + remains.entry.data.len(),
            Self::AppendStripped { stripped, .. } => RECORD_OVERHEAD_BYTES + stripped.len(),
            Self::SnapshotChunk { data, .. } | Self::SharedBody { data, .. } => {
                RECORD_OVERHEAD_BYTES + data.len()
            }
            Self::RemoveSnapshot { .. }
            | Self::DropLogGeneration { .. }
            | Self::DropGroup { .. } => RECORD_OVERHEAD_BYTES,
        }
    }

    /// Whether this write puts nothing on disk.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Stores the logs, replica states and snapshots of a node's Raft groups.
///
/// Each list of writes is atomic. Writes take effect in call order, and are visible to reads as
/// soon as the call returns. With `sync`, the write and all earlier ones are durable by then.
/// Without it, a crash may undo the write together with all later ones. The outcome of a failed
/// write is unknown: the caller must stop using the store and reopen it.
///
/// Reads may run on any thread at any time. A single read sees a concurrent write completely or not
/// at all; there is no isolation across calls. A group or generation that was never written reads
/// as empty. Index ranges include their start and exclude their end.
///
/// The default methods suit a store that has no disk and shares no bodies.
pub trait LogStore: Send + Sync + 'static {
    /// Lists every group that has a replica state, ascending.
    ///
    /// # Errors
    /// If the store is damaged, or the device fails.
    fn groups(&self) -> Result<Vec<GroupId>, Error>;

    /// Reads the group's latest replica state. `None` if no state was written, or the group was
    /// dropped.
    ///
    /// # Errors
    /// If the state or the store is damaged, or the device fails.
    fn replica_state(&self, group: GroupId) -> Result<Option<ReplicaState>, Error>;

    /// Lists the generations (copies of the group's log) that have an entry or a snapshot chunk,
    /// ascending.
    ///
    /// # Errors
    /// If the store is damaged, or the device fails.
    fn log_generations(&self, group: GroupId) -> Result<Vec<u32>, Error>;

    /// The index of the generation's last stored entry; `None` if it has no entry.
    ///
    /// # Errors
    /// If the store is damaged, or the device fails.
    fn last_index(&self, group: GroupId, generation: u32) -> Result<Option<u64>, Error>;

    /// Reads the stored entries in `range`, ascending. Missing entries are skipped.
    ///
    /// Stops before the entry that would bring the sum of the data over `bytes_max`, or earlier if
    /// its record on the disk would. Returns at least one entry if the range holds any.
    ///
    /// # Errors
    /// [`Error::CorruptEntry`] or [`Error::UnreadableEntry`] names the first entry that cannot be
    /// read. [`Error::DamagedStore`] if the store as a whole is damaged.
    fn entries(
        &self,
        group: GroupId,
        generation: u32,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, Error>;

    /// Reads the entry at `index`; `None` if it is not stored.
    ///
    /// # Errors
    /// [`Error::CorruptEntry`] if the entry or one of its bodies is corrupt,
    /// [`Error::UnreadableEntry`] if the device fails, and [`Error::DamagedStore`] if the store as
    /// a whole is damaged.
    fn entry(&self, group: GroupId, generation: u32, index: u64)
    -> Result<Option<LogEntry>, Error>;

    /// Reads the entry at `index` if that needs no wait for the disk. Otherwise returns `Pending`,
    /// and the caller must read it with [`LogStore::entry`] on a thread that may block.
    fn entry_from_memory(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Poll<Result<Option<LogEntry>, Error>> {
        Poll::Ready(self.entry(group, generation, index))
    }

    /// Reads a slice of an entry. The rest of the entry may be damaged.
    ///
    /// Returns `None` if the slice cannot be read by itself, for whatever reason. [`LogStore::entry`]
    /// then returns the entry, or says what is wrong with it.
    fn entry_slice(&self, group: GroupId, generation: u32, id: SliceId) -> Option<EntrySlice> {
        self.entry(group, generation, id.index).ok()??.slice(id)
    }

    /// Reads a slice of an entry if that needs no wait for the disk. Otherwise returns `Pending`, and
    /// the caller must read it with [`LogStore::entry_slice`] on a thread that may block.
    fn entry_slice_from_memory(
        &self,
        group: GroupId,
        generation: u32,
        id: SliceId,
    ) -> Poll<Option<EntrySlice>> {
        self.entry_from_memory(group, generation, id.index)
            .map(|entry| entry.ok()??.slice(id))
    }

    /// Reads the entry at `index` without its shared bodies; `None` if it is not stored.
    ///
    /// # Errors
    /// If the entry or the store is damaged, or the device fails. A damaged body is no error.
    fn stripped_entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<StrippedEntry>, Error> {
        Ok(self
            .entry(group, generation, index)?
            .map(StrippedEntry::from))
    }

    /// Reads the stored entries in `range` without their shared bodies, ascending. It stops as
    /// [`LogStore::entries`] does, but the bodies do not count for `bytes_max`.
    ///
    /// # Errors
    /// If one of the entries or the store is damaged, or the device fails.
    fn stripped_entries(
        &self,
        group: GroupId,
        generation: u32,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<StrippedEntry>, Error> {
        Ok(self
            .entries(group, generation, range, bytes_max)?
            .into_iter()
            .map(StrippedEntry::from)
            .collect())
    }

    /// Reads what is intact of a corrupt entry. Its [outline](remains::encode_entry_outline), the
    /// bytes around its message bodies, is restored from a spare copy. `None` if no part is known
    /// to be intact.
    ///
    /// # Errors
    /// Only if the device fails.
    fn read_damaged_entry(
        &self,
        _group: GroupId,
        _generation: u32,
        _index: u64,
    ) -> Result<Option<DamagedEntry>, Error> {
        Ok(None)
    }

    /// Whether the shared body with this key is stored, and no read has found it damaged. Never
    /// waits for the disk.
    fn has_shared_body(&self, _key: &BodyKey) -> bool {
        false
    }

    /// The size of the shared bodies in a generation's entries, in bytes. Never waits for the disk.
    fn shared_body_bytes(&self, _group: GroupId, _generation: u32) -> u64 {
        0
    }

    /// Reads one chunk of a state machine snapshot; `None` if it is not stored.
    ///
    /// # Errors
    /// If the chunk or the store is damaged, or the device fails.
    fn snapshot_chunk(
        &self,
        group: GroupId,
        generation: u32,
        snapshot_index: u64,
        number: u32,
    ) -> Result<Option<Bytes>, Error>;

    /// Carries out `writes` in order: all or nothing. An empty list with `sync` makes earlier
    /// writes durable.
    ///
    /// # Errors
    /// If the disk is full, the store is damaged, or the device fails. The outcome is then unknown,
    /// and the store must be opened again.
    fn write(&self, writes: &[Write], sync: bool) -> Result<(), Error>;

    /// The size in bytes that one call of [`LogStore::write`] should not exceed, unless a single
    /// request is larger.
    fn batch_bytes_max(&self) -> usize {
        usize::MAX
    }

    /// Whether background work lags so far behind that further large writes would stall all writes.
    /// Congestion ends without any action of the caller.
    fn is_congested(&self) -> bool {
        false
    }

    /// The store's size on disk in bytes, including removed data whose space is not reclaimed yet.
    ///
    /// # Errors
    /// [`Error::Io`] if the store's directory cannot be listed.
    fn disk_usage_bytes(&self) -> Result<u64, Error>;
}

/// The node that owns a store. Recorded when the store is created, and checked whenever it is
/// opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreIdentity {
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
    UnusableDirectory {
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
    NotAStore {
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
        found: StoreIdentity,
        /// The identity of the node that opens it.
        expected: StoreIdentity,
    },
    /// A required entry is missing.
    #[error("group {group}: entry {index} is missing from the log")]
    MissingEntry {
        /// The group whose log lacks the entry.
        group: GroupId,
        /// The index of the missing entry.
        index: u64,
    },
    /// The store has a format that this build does not read.
    #[error("the store in {path} has format {found}, and this build reads only format {supported}")]
    UnsupportedFormat {
        /// The store's data directory.
        path: PathBuf,
        /// The format recorded in the store.
        found: u32,
        /// The format that this build reads.
        supported: u32,
    },
    /// The database itself cannot be opened or read.
    #[error("the store in {path} is damaged: {reason}")]
    DamagedStore {
        /// The store's data directory.
        path: PathBuf,
        /// The storage engine's error.
        reason: String,
    },
    /// An entry is corrupt.
    #[error("entry {index} of group {group} is corrupt")]
    CorruptEntry {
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
    /// The device has failed to read an entry. That does not show that the entry is damaged, and
    /// may be temporary.
    #[error("entry {index} of group {group} cannot be read: {reason}")]
    UnreadableEntry {
        /// The group whose log has the entry.
        group: GroupId,
        /// The entry's index.
        index: u64,
        /// The operating system's error.
        reason: String,
    },
    /// A write has failed, or a read for which no other variant applies.
    #[error("the store failed: {0}")]
    Io(String),
}

impl Error {
    /// Whether stored data is corrupt or missing, so that opening the store again would not help.
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::MissingEntry { .. }
                | Self::DamagedStore { .. }
                | Self::CorruptEntry { .. }
                | Self::CorruptRecord { .. }
        )
    }

    /// The group whose running replica can repair this error by itself; `None` if the store as a
    /// whole has failed.
    pub fn group_that_can_repair(&self) -> Option<GroupId> {
        match self {
            Self::MissingEntry { group, .. }
            | Self::CorruptEntry { group, .. }
            | Self::CorruptRecord { group, .. }
            | Self::UnreadableEntry { group, .. } => Some(*group),
            _ => None,
        }
    }
}

#[cfg(test)]
mod samples;
