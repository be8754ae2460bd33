//! The [`LogStore`] on RocksDB. No other crate uses RocksDB, and only the program uses this crate,
//! so the others are compiled while RocksDB is.
//!
//! Entries are written once and removed once, usually soon after, so they have their own column
//! family. A single delete and its put cancel out in the first flush or compaction that sees both.
//! For a large entry or a shared body, RocksDB only has its place in one of the store's own blob
//! `files`, so those bytes are written once.

use std::collections::BTreeSet;
use std::fs::File;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;

use bytes::Bytes;
use prost::Message;
use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamily, ColumnFamilyDescriptor, DB, DBCompressionType,
    DBRawIterator, DBRecoveryMode, LogLevel, Options,
};
use warren_cluster::GroupId;
#[cfg(test)]
use warren_cluster::log::bodies;
use warren_cluster::log::bodies::{BodyKey, FindBodies, Holders, Stripped};
use warren_cluster::log::remains::Remains;
use warren_cluster::log::{Error, Identity, LogEntry, LogStore, ReplicaState, Write};

use self::batch::{Batch, Removals, Source};
pub use self::damaged::DamagedStore;
use self::disk::Disk;
use self::known::KnownGroups;
use self::open::shows_damage;
use self::places::Key;
use self::read::{Mode, join};
pub use self::upkeep::PERIOD as UPKEEP_PERIOD;
use self::upkeep::Upkeep;

mod batch;
mod damaged;
mod disk;
mod files;
mod framing;
mod journal;
mod keys;
mod known;
mod manifest;
mod mark;
mod open;
mod parity;
mod places;
mod read;
mod recovery;
mod scan;
mod upkeep;
mod view;

/// The layout of keys and records. Every open records it, so a build with another one may only
/// record that once its cluster has switched to a new [format version](warren_cluster::version).
const FORMAT: u32 = 22;

const MIB: usize = 1 << 20;
/// The highest number of memtables of a family. Beyond it, writes wait for the only flush thread.
const BUFFERS: i32 = 6;
/// With this many memtables waiting for a flush, the store is congested. With one more, RocksDB
/// slows down all writes.
const BUFFERS_CONGESTED: u64 = BUFFERS as u64 - 2;
const REPLICAS_BUFFER: usize = 4 * MIB;
const BLOCK_CACHE: usize = 16 * MIB;
const BLOCK: usize = 16 << 10;
/// The size limit for the write-ahead log. It is larger than the memtables, so that flushes are
/// triggered by full memtables and not by this limit.
const WAL_BYTES_MAX: u64 = 2 * Sizes::MAX.memtable as u64;
/// The size of the first level of tables, and of the input of one compaction below it. So a
/// compaction needs at most about twice this much room, whatever the size of the store.
const COMPACTION_BYTES: u64 = 32 * MIB as u64;
/// The room that RocksDB needs beside its data while it takes them in, unless they are less.
pub const WORKING_BYTES: u64 = 2 * COMPACTION_BYTES;
const TABLE_BYTES: u64 = COMPACTION_BYTES / 8;
/// The size of one write of a flush. A sync of the write-ahead log is several disk requests in a
/// row, and each may wait for such a write. Smaller writes would waste the IOPS of cloud volumes.
const WRITE_BYTES_MAX: u64 = 256 << 10;
/// The journal's ring is this many times shorter than a blob file. At its end, one sync has that
/// much more to write.
const RING_PART: u64 = 8;
const OPEN_FILES_MAX: i32 = 512;

/// In bytes.
#[derive(Clone, Copy)]
struct Sizes {
    /// Of a memtable for entries.
    memtable: usize,
    /// Of a blob file, and so of one step of upkeep. Kept small also because a file system with
    /// online discard blocks all syncs while it discards a deleted file's blocks.
    file: u64,
}

impl Sizes {
    const MAX: Self = Self {
        memtable: 8 * MIB,
        file: 8 * MIB as u64,
    };
}

/// A store in a directory of its own.
pub struct RocksStore {
    /// The thread that reclaims disk space. It stops before the database is closed.
    upkeep: Upkeep,
    disk: Arc<Disk>,
    find_bodies: Option<FindBodies>,
    holders: Mutex<Holders>,
    source: Mutex<Source>,
    known: Mutex<KnownGroups>,
    memtable_bytes: usize,
    /// The directory, while it is locked.
    _directory: Option<File>,
}

impl RocksStore {
    /// Opens the store in `path`. Creates the directory and the store if they do not exist.
    ///
    /// # Errors
    /// Each names the directory and says what is wrong with it: [`Error::Unusable`],
    /// [`Error::Locked`], [`Error::Foreign`], [`Error::WrongIdentity`], [`Error::Format`],
    /// [`Error::Damaged`].
    pub fn open(path: impl AsRef<Path>, identity: &Identity) -> Result<Self, Error> {
        Self::open_with_memory(path, identity, u64::MAX)
    }

    /// Like [`RocksStore::open`], for a node that may use `node_memory` bytes. Below 768 MiB its
    /// memtables are smaller, so more entries are flushed before they are removed.
    pub fn open_with_memory(
        path: impl AsRef<Path>,
        identity: &Identity,
        node_memory: u64,
    ) -> Result<Self, Error> {
        let memtable =
            (node_memory / 96).clamp(2 * MIB as u64, Sizes::MAX.memtable as u64) as usize;
        let mut store = Self::open_without_upkeep(
            path.as_ref(),
            identity,
            Sizes {
                memtable,
                ..Sizes::MAX
            },
        )?;
        store.upkeep.start()?;
        Ok(store)
    }

    /// Makes the store keep the [bodies](warren_cluster::log::bodies) that `find` finds in new
    /// entries once.
    pub fn sharing(mut self, find: FindBodies) -> Self {
        self.find_bodies = Some(find);
        self
    }

    /// Makes the store free its garbage sooner when `disk_space` says that the disk alarm is near.
    pub fn watching(self, disk_space: Arc<warren_cluster::group::DiskSpace>) -> Self {
        self.upkeep.watch(disk_space);
        self
    }

    /// For a new store into which `old` is copied. While `old` is open, a record that lies in one
    /// of its blob files is not written again: both stores get a hard link to that file. So the
    /// copy needs little room.
    pub fn share_files_of(&self, old: &Arc<DamagedStore>) {
        lock(&self.source).store = Arc::downgrade(old);
    }

    fn new(path: &Path, db: DB, sizes: Sizes) -> Self {
        let disk = Arc::new(Disk::new(path, db, sizes.file));
        Self {
            upkeep: Upkeep::new(disk.clone()),
            disk,
            find_bodies: None,
            holders: Mutex::default(),
            source: Mutex::default(),
            known: Mutex::new(KnownGroups::up_to(GroupId::MAX)),
            memtable_bytes: sizes.memtable,
            _directory: None,
        }
    }

    fn path(&self) -> &Path {
        &self.disk.files.directory
    }

    fn entries(&self) -> &ColumnFamily {
        entries(&self.disk.db)
    }

    fn replicas(&self) -> &ColumnFamily {
        replicas(&self.disk.db)
    }

    fn read_error(&self, error: &rocksdb::Error) -> Error {
        match shows_damage(error) {
            true => Error::Damaged {
                path: self.path().into(),
                reason: error.to_string(),
            },
            false => Error::Io(error.to_string()),
        }
    }

    fn rows(
        &self,
        family: &ColumnFamily,
        bounds: Range<Vec<u8>>,
        mode: Mode<'_>,
    ) -> DBRawIterator<'_> {
        let mut options = mode.options();
        options.set_iterate_range(bounds);
        // A scan through a backlog must not evict the blocks that point reads need.
        options.fill_cache(false);
        self.disk.db.raw_iterator_cf_opt(family, options)
    }

    /// The key that `seek` finds within `bounds`.
    fn key(
        &self,
        family: &ColumnFamily,
        bounds: &Range<Vec<u8>>,
        seek: fn(&mut DBRawIterator<'_>),
    ) -> Result<Option<Vec<u8>>, Error> {
        self.twice(|mode| {
            let mut rows = self.rows(family, bounds.clone(), mode);
            seek(&mut rows);
            rows.status().map_err(|error| self.read_error(&error))?;
            Ok(rows.key().map(<[u8]>::to_vec))
        })
    }

    fn read_groups(
        &self,
        family: &ColumnFamily,
        bounds: Range<Vec<u8>>,
        mode: Mode<'_>,
        groups: &mut BTreeSet<GroupId>,
    ) -> Result<(), Error> {
        let mut rows = self.rows(family, bounds, mode);
        rows.seek_to_first();
        while let Some(key) = rows.key() {
            groups.extend(keys::state_group(key));
            rows.next();
        }
        rows.status().map_err(|error| self.read_error(&error))
    }

    /// Passes each key and payload within `bounds` to `take`, perhaps twice. It returns `None` if
    /// they make no sense.
    fn read_list(
        &self,
        family: &ColumnFamily,
        bounds: Range<Vec<u8>>,
        take: impl Fn(&[u8], &[u8]) -> Option<()>,
    ) -> Result<(), Error> {
        let damaged = || Error::Damaged {
            path: self.path().into(),
            reason: "a reference to a body is corrupt".into(),
        };
        self.twice(|mode| {
            let mut rows = self.rows(family, bounds.clone(), mode);
            rows.seek_to_first();
            while let Some((key, value)) = rows.item() {
                self.payload(family, key, value)
                    .and_then(|payload| take(key, &payload))
                    .ok_or_else(damaged)?;
                rows.next();
            }
            rows.status().map_err(|error| self.read_error(&error))
        })
    }

    /// Reads a state or a chunk. `corrupt` is the error for a wrong checksum.
    fn read_record(
        &self,
        family: &ColumnFamily,
        key: &[u8],
        mode: Mode<'_>,
        corrupt: impl Fn() -> Error,
    ) -> Result<Option<Bytes>, Error> {
        let value = self.disk.db.get_pinned_cf_opt(family, key, &mode.options());
        let value = value.map_err(|error| self.read_error(&error))?;
        value
            .map(|value| {
                Ok(self
                    .payload(family, key, &value)
                    .ok_or_else(corrupt)?
                    .into_owned()
                    .into())
            })
            .transpose()
    }

    fn read_state(&self, group: GroupId, mode: Mode<'_>) -> Result<Option<ReplicaState>, Error> {
        self.read_state_at(self.replicas(), &keys::state(group), group, mode)
    }

    /// Reads the second copy of a replica's state, which lies in the other family.
    fn read_state_copy(
        &self,
        group: GroupId,
        mode: Mode<'_>,
    ) -> Result<Option<ReplicaState>, Error> {
        self.read_state_at(
            self.entries(),
            &keys::copy(&keys::state(group)),
            group,
            mode,
        )
    }

    fn read_state_at(
        &self,
        family: &ColumnFamily,
        key: &[u8],
        group: GroupId,
        mode: Mode<'_>,
    ) -> Result<Option<ReplicaState>, Error> {
        let corrupt = || Error::CorruptRecord {
            group,
            what: "replica state".to_owned(),
        };
        let record = self.read_record(family, key, mode, corrupt)?;
        record
            .map(|record| ReplicaState::decode(record).map_err(|_| corrupt()))
            .transpose()
    }
}

impl LogStore for RocksStore {
    fn groups(&self) -> Result<Vec<GroupId>, Error> {
        let mut groups = BTreeSet::new();
        self.read_groups(self.replicas(), keys::states(), Mode::Latest, &mut groups)?;
        Ok(groups.into_iter().collect())
    }

    fn state(&self, group: GroupId) -> Result<Option<ReplicaState>, Error> {
        if lock(&self.known).lacks(group) {
            return Ok(None);
        }
        self.twice(|mode| self.read_state(group, mode))
    }

    fn generations(&self, group: GroupId) -> Result<Vec<u32>, Error> {
        if lock(&self.known).lacks(group) {
            return Ok(Vec::new());
        }
        let mut found = BTreeSet::new();
        let families = [
            (self.entries(), keys::group_entries(group)),
            (self.replicas(), keys::group_chunks(group)),
        ];
        for (family, mut range) in families {
            // Read the first key of each generation, then skip to the next generation.
            while let Some(key) = self.key(family, &range, |rows| rows.seek_to_first())?
                && let Some(generation) = keys::generation(&key)
            {
                found.insert(generation);
                let of_it = match key.len() {
                    keys::ENTRY_KEY_LEN => keys::generation_entries(group, generation),
                    _ => keys::generation_chunks(group, generation),
                };
                range = of_it.end..range.end;
            }
        }
        Ok(found.into_iter().collect())
    }

    fn last_index(&self, group: GroupId, generation: u32) -> Result<Option<u64>, Error> {
        if lock(&self.known).lacks(group) {
            return Ok(None);
        }
        let key = self.key(
            self.entries(),
            &keys::generation_entries(group, generation),
            |rows| rows.seek_to_last(),
        )?;
        Ok(key.as_deref().and_then(keys::entry_index))
    }

    fn entries(
        &self,
        group: GroupId,
        generation: u32,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, Error> {
        let join =
            |stripped, mode: Mode<'_>| join(group, stripped, |key| self.read_body(key, mode));
        self.read_range(
            (group, generation, range),
            (bytes_max, Stripped::whole_len),
            join,
        )
    }

    fn stripped_entries(
        &self,
        group: GroupId,
        generation: u32,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<Stripped>, Error> {
        self.read_range(
            (group, generation, range),
            (bytes_max, Stripped::len),
            |stripped, _| Ok(stripped),
        )
    }

    fn entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<LogEntry>, Error> {
        self.twice(|mode| self.read_entry((group, generation, index), mode))
    }

    fn entry_from_memory(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Poll<Result<Option<LogEntry>, Error>> {
        match self.read_entry((group, generation, index), Mode::FromMemory) {
            Ok(Some(entry)) => Poll::Ready(Ok(Some(entry))),
            // Only a full read can tell that an entry is missing or damaged.
            Ok(None) | Err(_) => Poll::Pending,
        }
    }

    fn stripped_entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<Stripped>, Error> {
        self.twice(|mode| self.read_stripped((group, generation, index), mode))
    }

    fn remains(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<Remains>, Error> {
        self.read_remains(&keys::entry(group, generation, index), index, false)
    }

    fn has_body(&self, key: &BodyKey) -> bool {
        self.disk.places().has_intact(&Key::Body(Box::new(*key)))
    }

    fn shared_bytes(&self, group: GroupId, generation: u32) -> u64 {
        lock(&self.holders).shared_bytes(group, generation)
    }

    fn snapshot_chunk(
        &self,
        group: GroupId,
        generation: u32,
        snapshot_index: u64,
        number: u32,
    ) -> Result<Option<Bytes>, Error> {
        let key = keys::chunk(group, generation, snapshot_index, number);
        let corrupt = || Error::CorruptRecord {
            group,
            what: format!("chunk {number} of the snapshot at {snapshot_index}"),
        };
        self.twice(|mode| self.read_record(self.replicas(), &key, mode, corrupt))
    }

    fn write(&self, writes: &[Write], sync: bool) -> Result<(), Error> {
        if sync && lock(&self.source).has_links() {
            self.disk
                .between_commits(|_| self.disk.files.sync_directory())?;
        }
        let mut removals = Removals::default();
        lock(&self.known).note(writes);
        self.disk.commit(sync, |commit| {
            Batch {
                store: self,
                commit,
                removals: &mut removals,
            }
            .fill(writes)
        })?;
        self.upkeep
            .wrote(writes.iter().map(Write::len).sum(), removals);
        Ok(())
    }

    fn batch_bytes_max(&self) -> usize {
        // RocksDB puts a whole batch into one memtable, even beyond its size limit.
        self.memtable_bytes
    }

    fn is_congested(&self) -> bool {
        self.upkeep.is_behind()
            || number(
                &self.disk.db,
                self.entries(),
                "rocksdb.num-immutable-mem-table",
            ) >= BUFFERS_CONGESTED
    }

    fn disk_usage(&self) -> Result<u64, Error> {
        use std::os::unix::fs::MetadataExt;

        let io_error = |error: std::io::Error| {
            Error::Io(format!("cannot list {}: {error}", self.path().display()))
        };
        let mut bytes = 0;
        for file in std::fs::read_dir(self.path()).map_err(io_error)? {
            // The file may have been deleted since it was listed.
            if let Ok(metadata) = file.map_err(io_error)?.metadata() {
                bytes += metadata.blocks() * 512;
            }
        }
        Ok(bytes)
    }
}

fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

fn entries(db: &DB) -> &ColumnFamily {
    db.cf_handle(keys::ENTRIES)
        .expect("the store is opened with this family")
}

fn replicas(db: &DB) -> &ColumnFamily {
    db.cf_handle(keys::REPLICAS)
        .expect("the store is opened with this family")
}

/// Reads an integer property; 0 if it is not available.
fn number(db: &DB, family: &ColumnFamily, property: &str) -> u64 {
    db.property_int_value_cf(family, property)
        .ok()
        .flatten()
        .unwrap_or(0)
}

/// With `verifies_logs`, each file of the write-ahead log describes the one before it, and there
/// must be such a file.
fn database_options(is_direct: bool, verifies_logs: bool) -> Options {
    let mut options = Options::default()
        .get_options_from_string(format!("track_and_verify_wals={verifies_logs}"))
        .expect("RocksDB has this option");
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    // Recovery has checked the log and cut it. Should RocksDB find a fault all the same, it must
    // not go on behind it.
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    options.set_max_total_wal_size(WAL_BYTES_MAX);
    options.set_max_open_files(OPEN_FILES_MAX);
    options.set_max_background_jobs(2);
    // Sync files incrementally, or a large flush would delay the next sync of the write-ahead log.
    options.set_bytes_per_sync(MIB as u64);
    options.set_writable_file_max_buffer_size(WRITE_BYTES_MAX);
    // Flushed data is read much later or never. In the page cache it would displace other data, and
    // touching a page for the first time is expensive on a virtual machine.
    options.set_use_direct_io_for_flush_and_compaction(is_direct);
    // Backlogs are read sequentially, so let the operating system read ahead.
    options.set_advise_random_on_open(false);
    options.set_allow_concurrent_memtable_write(false);
    options.set_enable_write_thread_adaptive_yield(false);
    options.set_log_level(LogLevel::Warn);
    options.set_stats_dump_period_sec(0);
    options.set_max_log_file_size(4 * MIB);
    options.set_keep_log_file_num(4);
    options
}

fn families(sizes: Sizes) -> [ColumnFamilyDescriptor; 2] {
    let cache = Cache::new_lru_cache(BLOCK_CACHE);
    [
        ColumnFamilyDescriptor::new(
            keys::REPLICAS,
            family_options(&cache, sizes.memtable.min(REPLICAS_BUFFER)),
        ),
        ColumnFamilyDescriptor::new(keys::ENTRIES, family_options(&cache, sizes.memtable)),
    ]
}

fn table_options(cache: &Cache) -> BlockBasedOptions {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_block_size(BLOCK);
    // Without a filter, looking for a new group's state would read the block after all states,
    // which holds a whole snapshot chunk and is too large for the cache.
    table.set_bloom_filter(10.0, false);
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    table.set_format_version(6);
    table
}

fn family_options(cache: &Cache, memtable_bytes: usize) -> Options {
    let mut options = Options::default();
    options.set_block_based_table_factory(&table_options(cache));
    options.set_compression_type(DBCompressionType::None);
    options.set_write_buffer_size(memtable_bytes);
    options.set_max_write_buffer_number(BUFFERS);
    options.set_max_bytes_for_level_base(COMPACTION_BYTES);
    options.set_max_compaction_bytes(COMPACTION_BYTES);
    options.set_target_file_size_base(TABLE_BYTES);
    // Compact files with many tombstones at once, to reclaim the space of the removed records.
    options.add_compact_on_deletion_collector_factory(1024, 256, 0.25);
    options
}

#[cfg(test)]
#[path = "../../src/log/suite.rs"]
mod suite;
#[cfg(test)]
mod tests;
