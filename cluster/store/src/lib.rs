//! The [`LogStore`] on RocksDB. No other crate uses RocksDB, and only the broker's executable uses
//! this crate, so the other crates can be compiled in parallel with RocksDB.
//!
//! Log entries are written once and removed once, usually soon after, so they have their own column
//! family. A single delete and its put cancel out in the first flush or compaction that sees both.
//! For a large entry or a shared body, RocksDB only has its location in one of the store's own blob
//! files, so those bytes are written once.
//!
//! A *group* is a Raft group. A *shared body* is a large message body that is stored once for all
//! the entries that contain it, which are its *holders*. *Upkeep* is the background thread that
//! reclaims disk space.
//!
//! | to change | see |
//! |---|---|
//! | a format | `keys` and `parity` for RocksDB's values, `files` for the blob files |
//! | a write | `batch` fills a commit, `disk` carries it out, `journal` makes it durable |
//! | a read | `read`; `slices` for a message by itself, and `remains` for a corrupt entry |
//! | a start | `open` and `recovery`; `damaged` for a store that a start refuses |
//! | how space comes back | `upkeep`, which finds the garbage in the `blob_index` |
//!
//! Each of these modules begins with its invariants.

#![warn(missing_docs, clippy::missing_errors_doc)]

use std::collections::BTreeSet;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::{ColumnFamily, DB};
use warren_cluster::GroupId;
use warren_cluster::group::DiskSpace;
use warren_cluster::log::bodies::{BodyKey, BodyReferenceTracker, FindBodies, StrippedEntry};
use warren_cluster::log::remains::DamagedEntry;
use warren_cluster::log::{
    EntrySlice, Error, LogEntry, LogStore, ReplicaState, SliceId, StoreIdentity, Write,
};

use self::batch::{RebuildSource, WrittenTombstones};
use self::blob_index::BlobKey;
pub use self::damaged::DamagedStore;
use self::disk::Storage;
use self::known_groups::KnownGroups;
use self::open::indicates_damage;
pub use self::options::COMPACTION_HEADROOM_BYTES;
use self::options::{CONGESTED_MEMTABLE_COUNT, StoreSizes};
use self::read::{RangeEnd, ReadMode, SizeLimit, join_shared_bodies};
pub use self::recovery::UnreadablePolicy;
pub use self::upkeep::BUSY_SWEEP_INTERVAL as UPKEEP_PERIOD;
use self::upkeep::Upkeep;

mod batch;
mod blob_files;
mod blob_index;
mod damaged;
mod disk;
mod framing;
mod journal;
mod keys;
mod known_groups;
mod manifest;
mod open;
mod options;
mod parity;
mod read;
mod recovery;
mod remains;
mod scan;
mod slices;
mod upkeep;
mod view;
mod write_stamp;

/// The version number of the layout of keys and records. Opening a store writes this number into
/// it, so a build with another layout may only write its own number once its cluster has switched
/// to a new [format version](warren_cluster::version).
const STORE_FORMAT_VERSION: u32 = 22;

/// Stores the logs of all Raft groups of a node, in RocksDB and blob files in a directory of their
/// own.
pub struct RocksStore {
    /// The thread that reclaims disk space. It stops before the database is closed.
    upkeep: Upkeep,
    storage: Arc<Storage>,
    /// Finds the message bodies in new entries that other entries may share. If this is `None`,
    /// entries are stored whole.
    find_bodies: Option<FindBodies>,
    /// Which log entries refer to which shared bodies.
    body_holders: Mutex<BodyReferenceTracker>,
    /// During a rebuild: the damaged store that is being copied into this one.
    rebuild_source: Mutex<RebuildSource>,
    /// Tells without a read that the store has no record of a group.
    known_groups: Mutex<KnownGroups>,
    /// The size limit of one of RocksDB's memtables.
    memtable_bytes: usize,
    /// The open directory, whose lock keeps other processes out. It is closed after the database.
    _directory_lock: Option<File>,
}

impl RocksStore {
    /// Opens the store in `path`. Creates the directory and the store if they do not exist.
    ///
    /// # Errors
    /// [`Error::UnusableDirectory`], [`Error::NoSpace`], [`Error::Locked`], [`Error::NotAStore`],
    /// [`Error::WrongIdentity`], [`Error::UnsupportedFormat`] and [`Error::DamagedStore`] name the
    /// directory and say what is wrong with it. [`Error::Io`] if the device fails.
    pub fn open(path: impl AsRef<Path>, identity: &StoreIdentity) -> Result<Self, Error> {
        Self::open_with_memory_limit(path, identity, u64::MAX)
    }

    /// Opens or creates the store in `path`, for a node that may use `node_memory` bytes. Below
    /// 768 MiB its memtables are smaller, so more entries are flushed before they are removed.
    ///
    /// # Errors
    /// The errors of [`RocksStore::open`]: the directory is unusable, in use, damaged or not this
    /// node's.
    pub fn open_with_memory_limit(
        path: impl AsRef<Path>,
        identity: &StoreIdentity,
        node_memory: u64,
    ) -> Result<Self, Error> {
        let sizes = StoreSizes::for_memory(node_memory);
        let mut store = Self::open_without_upkeep(path.as_ref(), identity, sizes)?;
        store.upkeep.start()?;
        Ok(store)
    }

    /// Turns on [shared bodies](warren_cluster::log::bodies): a body that `find` reports in several
    /// new entries is stored only once.
    pub fn with_body_sharing(mut self, find: FindBodies) -> Self {
        self.find_bodies = Some(find);
        self
    }

    /// Makes the store free its garbage sooner when `disk_space` says that the disk alarm is near.
    pub fn with_disk_space_monitor(self, disk_space: Arc<DiskSpace>) -> Self {
        self.upkeep.set_disk_space_monitor(disk_space);
        self
    }

    /// Lets this new store reuse the blob files of `old`, which is about to be copied into it.
    ///
    /// While `old` is open, a record that lies in one of its blob files is not written again: this
    /// store gets a hard link to that file. So the copy needs little room.
    pub fn reuse_blob_files_of(&self, old: &Arc<DamagedStore>) {
        self.rebuild_source.lock().damaged_store = Arc::downgrade(old);
    }

    /// Wraps an open database. The returned store can be read, but has not loaded its in-memory
    /// indexes, and refuses writes.
    fn new(path: &Path, db: DB, sizes: StoreSizes) -> Self {
        let storage = Arc::new(Storage::new(path, db, sizes.blob_file_bytes));
        Self {
            upkeep: Upkeep::new(storage.clone()),
            storage,
            find_bodies: None,
            body_holders: Mutex::default(),
            rebuild_source: Mutex::default(),
            known_groups: Mutex::new(KnownGroups::up_to(GroupId::MAX)),
            memtable_bytes: sizes.memtable_bytes,
            _directory_lock: None,
        }
    }

    fn path(&self) -> &Path {
        &self.storage.blob_files.directory
    }

    fn entries_family(&self) -> &ColumnFamily {
        entries_family(&self.storage.db)
    }

    fn replicas_family(&self) -> &ColumnFamily {
        replicas_family(&self.storage.db)
    }
}

impl LogStore for RocksStore {
    fn groups(&self) -> Result<Vec<GroupId>, Error> {
        let mut groups = BTreeSet::new();
        self.collect_groups_with_state(
            self.replicas_family(),
            keys::all_state_keys(),
            ReadMode::Latest,
            &mut groups,
        )?;
        Ok(groups.into_iter().collect())
    }

    fn replica_state(&self, group: GroupId) -> Result<Option<ReplicaState>, Error> {
        if self.known_groups.lock().is_certainly_absent(group) {
            return Ok(None);
        }
        self.read_confirming_damage(|mode| self.read_state(group, mode))
    }

    fn log_generations(&self, group: GroupId) -> Result<Vec<u32>, Error> {
        if self.known_groups.lock().is_certainly_absent(group) {
            return Ok(Vec::new());
        }

        let mut generations = BTreeSet::new();
        let key_ranges = [
            (self.entries_family(), keys::group_entry_keys(group)),
            (self.replicas_family(), keys::group_chunk_keys(group)),
        ];
        for (family, mut unread) in key_ranges {
            // Read the first key of each generation, then skip to the next generation.
            while let Some(key) = self.find_first_or_last_key(family, &unread, RangeEnd::First)?
                && let Some(generation) = keys::log_generation_in_key(&key)
            {
                generations.insert(generation);
                let generation_keys = if key.len() == keys::ENTRY_KEY_LEN {
                    keys::generation_entry_keys(group, generation)
                } else {
                    keys::generation_chunk_keys(group, generation)
                };
                unread.start = generation_keys.end;
            }
        }
        Ok(generations.into_iter().collect())
    }

    fn last_index(&self, group: GroupId, generation: u32) -> Result<Option<u64>, Error> {
        if self.known_groups.lock().is_certainly_absent(group) {
            return Ok(None);
        }
        let bounds = keys::generation_entry_keys(group, generation);
        let last_key =
            self.find_first_or_last_key(self.entries_family(), &bounds, RangeEnd::Last)?;
        Ok(last_key.as_deref().and_then(keys::index_in_entry_key))
    }

    fn entries(
        &self,
        group: GroupId,
        generation: u32,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, Error> {
        let limit = SizeLimit {
            bytes_max,
            measure_entry: StrippedEntry::len_with_bodies,
        };
        self.read_entry_range(group, generation, range, limit, |stripped, mode| {
            join_shared_bodies(group, stripped, |key| self.read_body(key, mode))
        })
    }

    fn stripped_entries(
        &self,
        group: GroupId,
        generation: u32,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<StrippedEntry>, Error> {
        let limit = SizeLimit {
            bytes_max,
            measure_entry: StrippedEntry::len,
        };
        self.read_entry_range(group, generation, range, limit, |stripped, _| Ok(stripped))
    }

    fn entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<LogEntry>, Error> {
        self.read_confirming_damage(|mode| self.read_entry(group, generation, index, mode))
    }

    fn entry_from_memory(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Poll<Result<Option<LogEntry>, Error>> {
        match self.read_entry(group, generation, index, ReadMode::FromMemory) {
            Ok(Some(entry)) => Poll::Ready(Ok(Some(entry))),
            // Only a full read can tell that an entry is missing or damaged.
            Ok(None) | Err(_) => Poll::Pending,
        }
    }

    fn entry_slice(&self, group: GroupId, generation: u32, id: SliceId) -> Option<EntrySlice> {
        let key = keys::entry_key(group, generation, id.index);
        self.read_slice(&key, id, ReadMode::Latest)
    }

    fn entry_slice_from_memory(
        &self,
        group: GroupId,
        generation: u32,
        id: SliceId,
    ) -> Poll<Option<EntrySlice>> {
        let key = keys::entry_key(group, generation, id.index);
        match self.read_slice(&key, id, ReadMode::FromMemory) {
            Some(slice) => Poll::Ready(Some(slice)),
            None => Poll::Pending,
        }
    }

    fn stripped_entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<StrippedEntry>, Error> {
        self.read_confirming_damage(|mode| self.read_stripped_entry(group, generation, index, mode))
    }

    fn read_damaged_entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<DamagedEntry>, Error> {
        let key = keys::entry_key(group, generation, index);
        self.read_remains(&key, index, UnreadablePolicy::Fail)
    }

    fn has_shared_body(&self, key: &BodyKey) -> bool {
        self.storage
            .blob_index()
            .has_intact_record(&BlobKey::body(key))
    }

    fn shared_body_bytes(&self, group: GroupId, generation: u32) -> u64 {
        self.body_holders
            .lock()
            .shared_body_bytes(group, generation)
    }

    fn snapshot_chunk(
        &self,
        group: GroupId,
        generation: u32,
        snapshot_index: u64,
        number: u32,
    ) -> Result<Option<Bytes>, Error> {
        let key = keys::chunk_key(group, generation, snapshot_index, number);
        let corrupt = || Error::CorruptRecord {
            group,
            what: format!("chunk {number} of the snapshot at {snapshot_index}"),
        };
        self.read_confirming_damage(|mode| {
            self.read_record(self.replicas_family(), &key, mode, corrupt)
        })
    }

    fn write(&self, writes: &[Write], sync: bool) -> Result<(), Error> {
        if sync && self.rebuild_source.lock().has_linked_files() {
            // Earlier writes refer to blob files that were hard-linked from the damaged store, so
            // those links must be durable too.
            self.storage
                .run_between_commits(|_| self.storage.blob_files.sync_directory())?;
        }

        self.known_groups.lock().note_writes(writes);
        let mut tombstones = WrittenTombstones::default();
        self.storage.commit(sync, |commit| {
            tombstones = batch::fill_commit(self, commit, writes)?;
            Ok(())
        })?;

        let bytes = writes.iter().map(Write::len).sum();
        self.upkeep.note_write(bytes, tombstones);
        Ok(())
    }

    fn batch_bytes_max(&self) -> usize {
        // RocksDB puts a whole batch into one memtable, even beyond its size limit.
        self.memtable_bytes
    }

    fn is_congested(&self) -> bool {
        if self.upkeep.is_behind() {
            return true;
        }
        let unflushed_memtables = int_property(
            &self.storage.db,
            self.entries_family(),
            "rocksdb.num-immutable-mem-table",
        );
        unflushed_memtables >= CONGESTED_MEMTABLE_COUNT
    }

    fn disk_usage_bytes(&self) -> Result<u64, Error> {
        /// The unit of `st_blocks`, whatever the file system's block size.
        const STAT_BLOCK_BYTES: u64 = 512;

        let io_error = |error: std::io::Error| {
            Error::Io(format!("cannot list {}: {error}", self.path().display()))
        };
        let mut bytes = 0;
        for file in std::fs::read_dir(self.path()).map_err(io_error)? {
            // The file may have been deleted since it was listed.
            if let Ok(metadata) = file.map_err(io_error)?.metadata() {
                bytes += metadata.blocks() * STAT_BLOCK_BYTES;
            }
        }
        Ok(bytes)
    }
}

/// The column family with the log entries, the shared bodies, and the records of which entry refers
/// to which body.
fn entries_family(db: &DB) -> &ColumnFamily {
    db.cf_handle(keys::ENTRIES_FAMILY)
        .expect("the store is opened with this family")
}

/// The column family with the replica states, the snapshot chunks and the store's own records.
fn replicas_family(db: &DB) -> &ColumnFamily {
    db.cf_handle(keys::REPLICAS_FAMILY)
        .expect("the store is opened with this family")
}

/// Reads one of RocksDB's integer properties of a column family; 0 if it is not available.
fn int_property(db: &DB, family: &ColumnFamily, property: &str) -> u64 {
    match db.property_int_value_cf(family, property) {
        Ok(Some(value)) => value,
        Ok(None) | Err(_) => 0,
    }
}

#[cfg(test)]
mod suite;
#[cfg(test)]
mod tests;
