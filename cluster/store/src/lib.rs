//! The [`LogStore`] on RocksDB. No other crate uses RocksDB, and only the program uses this crate, so the others are
//! compiled while RocksDB is.
//!
//! Entries are written once and removed once, usually soon after, so they have their own column family. A single delete
//! and its put cancel out in the first flush or compaction that sees both. Larger entries are flushed to blob files,
//! which ordinary compactions do not rewrite. A blob file is deleted when it has no live entries left. If a few
//! long-lived entries keep files alive, `upkeep` runs blob garbage collection.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::Poll;

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamily, ColumnFamilyDescriptor, DB, DBCompressionType, DBRawIterator,
    DBRecoveryMode, ErrorKind, LogLevel, Options, ReadOptions, ReadTier, Snapshot, WriteBatch, WriteOptions,
};
use rustix::fs::OFlags;
use warren_cluster::GroupId;
use warren_cluster::log::bodies::{self, FindBodies, Holders};
use warren_cluster::log::{Error, Identity, LogEntry, LogStore, ReplicaState, Write};
use warren_cluster::metrics::METRICS;

use self::batch::{Batching, Removals};
pub use self::damaged::DamagedStore;
use self::known::KnownGroups;
use self::synced::Synced;
use self::upkeep::Upkeep;

mod batch;
mod damaged;
mod keys;
mod known;
mod manifest;
mod parity;
mod scan;
mod synced;
mod upkeep;
mod view;

/// The version of the on-disk format. It is raised when older builds could no longer read what this build writes.
pub const FORMAT_VERSION: u32 = 16;
/// The oldest format that this build reads. Unreleased builds wrote the earlier ones, which have other encodings.
const FORMAT_VERSION_MIN: u32 = 16;

const MIB: usize = 1 << 20;
/// The size of a memtable for entries.
const ENTRIES_BUFFER: usize = 16 * MIB;
/// The number of memtables that are flushed together. Entries that are removed before the flush are written only once,
/// to the write-ahead log. With large messages, about 30 MiB are written between an entry's insertion and its removal.
const ENTRIES_BUFFERS_FLUSHED: i32 = 3;
/// The highest number of memtables. Beyond it, writes wait for a flush.
const ENTRIES_BUFFERS: i32 = 8;
/// With this many memtables waiting for a flush, the store is congested. With one more, RocksDB slows down all writes.
const ENTRIES_BUFFERS_CONGESTED: u64 = ENTRIES_BUFFERS as u64 - 2;
const REPLICAS_BUFFER: usize = 4 * MIB;
/// The number of memtables for the replicas' column family. There is only one flush thread, so they may have to wait
/// for a flush of entries; with too few of them, writes would stall.
const REPLICAS_BUFFERS: i32 = 5;
const BLOCK_CACHE: usize = 16 * MIB;
const BLOCK: usize = 16 << 10;
/// Values of this size and more are flushed to blob files.
const BLOB_MIN: u64 = 512;
/// The size of a blob file. Kept small, because a file system with online discard blocks all syncs while it discards a
/// deleted file's blocks.
const BLOB_FILE: u64 = 6 * MIB as u64;
/// The size limit for the write-ahead log. It is larger than the memtables, so that flushes are triggered by full
/// memtables and not by this limit.
const WAL_BYTES_MAX: u64 = 128 * MIB as u64;
/// The size of one write of a flush. A sync of the write-ahead log is several disk requests in a row, and each may wait
/// for such a write. Smaller writes would waste the IOPS of cloud volumes.
const WRITE_BYTES_MAX: u64 = 256 << 10;
const OPEN_FILES_MAX: i32 = 512;
/// An alignment that is sufficient for direct IO on every file system.
const DIRECT_BLOCK: usize = 4 << 10;
/// What RocksDB says if one value in a blob file is damaged, rather than the file.
const BLOB_RECORD_ERRORS: [&str; 3] = ["Blob CRC mismatch", "decoding blob record", "mismatch when reading blob"];

/// A store in a directory of its own.
pub struct RocksStore {
    path: PathBuf,
    db: Arc<DB>,
    find_bodies: Option<FindBodies>,
    trusts_bodies: bool,
    batching: Mutex<Batching>,
    known: Mutex<KnownGroups>,
    memtable_bytes: usize,
    /// The error of the first failed write. The log's contents are unknown from then on.
    failed: OnceLock<Error>,
    /// Locked for the whole of a write, so that it never records another thread's unsynced write. `None` in a store
    /// that is only read.
    writing: Mutex<Option<Synced>>,
    /// The thread that reclaims disk space. It holds a reference to the database, so it stops before the database is
    /// closed.
    upkeep: Upkeep,
}

/// Appends the body with this key to the buffer, or nothing if it is missing or corrupt.
type ReadBody<'a> = &'a dyn Fn(&[u8], &mut Vec<u8>) -> Result<(), Error>;

impl RocksStore {
    /// Opens the store in `path`. Creates the directory and the store if they do not exist.
    ///
    /// # Errors
    /// Each names the directory and says what is wrong with it: [`Error::Unusable`], [`Error::Locked`],
    /// [`Error::Foreign`], [`Error::WrongIdentity`], [`Error::OlderFormat`], [`Error::NewerFormat`],
    /// [`Error::Damaged`].
    pub fn open(path: impl AsRef<Path>, identity: &Identity) -> Result<Self, Error> {
        Self::open_with_memory(path, identity, u64::MAX)
    }

    /// Like [`RocksStore::open`], for a node that may use `node_memory` bytes. Below 1.5 GiB its memtables are smaller, so
    /// more entries are flushed before they are removed.
    pub fn open_with_memory(path: impl AsRef<Path>, identity: &Identity, node_memory: u64) -> Result<Self, Error> {
        let memtable_bytes = (node_memory / 96).clamp(2 * MIB as u64, ENTRIES_BUFFER as u64) as usize;
        let path = path.as_ref().to_path_buf();
        let exists = prepare_directory(&path)?;
        if manifest::is_cut(&path)? {
            return Err(Error::Damaged { path, reason: "its manifest has lost its last records".to_owned() });
        }
        if exists {
            refuse_other_families(&path)?;
            synced::check_logs(&path)?;
        }
        let options = database_options(supports_direct_io(&path));
        let db = DB::open_cf_descriptors(&options, &path, families(memtable_bytes));
        let db = db.map_err(|error| open_error(&path, &error))?;
        let synced = Synced::open(&path).map_err(|error| unusable(&path, &error))?;
        let (recovered, acknowledged) = (db.latest_sequence_number(), synced::sequence(&path));
        if recovered < acknowledged {
            let reason =
                format!("its write-ahead log ends with write {recovered}, but write {acknowledged} was synced");
            return Err(Error::Damaged { path, reason });
        }
        let mut store = Self::new(path, db, memtable_bytes, Some(synced));
        store.check_identity(identity)?;
        let holders = store.twice(|options| store.read_holders(options))?;
        store.batching.get_mut().unwrap_or_else(PoisonError::into_inner).holders = holders;
        // Damage is reported to whoever needs the damaged record.
        *store.known() = KnownGroups::up_to(store.group_max().unwrap_or(GroupId::MAX));
        manifest::record(&store.path);
        store.upkeep.start()?;
        Ok(store)
    }

    /// Makes the store keep the [`bodies`] that `find` finds in new entries once.
    pub fn sharing(mut self, find: FindBodies) -> Self {
        self.find_bodies = Some(find);
        self
    }

    /// For a new store into which another is copied, group by group. It has just written all its bodies, so a further
    /// holder does not write a flushed one again.
    pub fn trusting_bodies(mut self) -> Self {
        self.trusts_bodies = true;
        self
    }

    fn new(path: PathBuf, db: DB, memtable_bytes: usize, synced: Option<Synced>) -> Self {
        let db = Arc::new(db);
        Self {
            path,
            upkeep: Upkeep::new(db.clone()),
            find_bodies: None,
            trusts_bodies: false,
            batching: Mutex::default(),
            known: Mutex::new(KnownGroups::up_to(GroupId::MAX)),
            db,
            memtable_bytes,
            failed: OnceLock::new(),
            writing: Mutex::new(synced),
        }
    }

    /// Checks the stored identity, or records it if the store is empty.
    fn check_identity(&self, identity: &Identity) -> Result<(), Error> {
        let path = || self.path.clone();
        let value = self.db.get_cf(self.replicas(), keys::IDENTITY).map_err(|error| self.read_error(&error))?;
        let Some(value) = value else {
            if !self.holds_nothing()? {
                return Err(Error::Foreign { path: path(), reason: "a database without Warren's mark".into() });
            }
            let mut batch = WriteBatch::default();
            let record = keys::encode_record(&keys::IDENTITY, &encode_identity(identity));
            batch.put_cf(self.replicas(), keys::IDENTITY, record);
            return self.db.write_opt(batch, &synced()).map_err(|error| open_error(&self.path, &error));
        };
        let damaged = || Error::Damaged { path: path(), reason: "its identity is corrupt".into() };
        let mut record = keys::decode_record(&keys::IDENTITY, &value).ok_or_else(damaged)?;
        // Every format version starts the identity record with the version number.
        let version = record.try_get_u32_le().map_err(|_| damaged())?;
        if version < FORMAT_VERSION_MIN {
            return Err(Error::OlderFormat { path: path(), found: version });
        }
        if version > FORMAT_VERSION {
            return Err(Error::NewerFormat { path: path(), found: version, supported: FORMAT_VERSION });
        }
        let found = decode_identity(record).ok_or_else(damaged)?;
        if found != *identity {
            return Err(Error::WrongIdentity { path: path(), found, expected: identity.clone() });
        }
        Ok(())
    }

    fn holds_nothing(&self) -> Result<bool, Error> {
        for family in [self.replicas(), self.entries()] {
            let mut rows = self.db.raw_iterator_cf(family);
            rows.seek_to_first();
            rows.status().map_err(|error| self.read_error(&error))?;
            if rows.valid() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn known(&self) -> MutexGuard<'_, KnownGroups> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn entries(&self) -> &ColumnFamily {
        self.db.cf_handle(keys::ENTRIES).expect("the store is opened with this family")
    }

    fn replicas(&self) -> &ColumnFamily {
        self.db.cf_handle(keys::REPLICAS).expect("the store is opened with this family")
    }

    fn damaged(&self, error: &rocksdb::Error) -> Error {
        Error::Damaged { path: self.path.clone(), reason: error.to_string() }
    }

    fn read_error(&self, error: &rocksdb::Error) -> Error {
        match shows_damage(error) {
            true => self.damaged(error),
            false => Error::Io(error.to_string()),
        }
    }

    /// Reads, and reads a second time if that finds damage. If a blob's checksum has failed, the second read leaves the
    /// check to the entry's own checksum, which names the entry and does not stop at its neighbours.
    fn twice<T>(&self, mut read: impl FnMut(ReadOptions) -> Result<T, Error>) -> Result<T, Error> {
        read(ReadOptions::default()).or_else(|error| match &error {
            Error::Damaged { reason, .. } if BLOB_RECORD_ERRORS.iter().any(|text| reason.contains(text)) => {
                read(unverified())
            }
            _ if error.is_damage() => read(ReadOptions::default()),
            _ => Err(error),
        })
    }

    /// Like [`RocksStore::twice`], for entries. One that is removed during the read can seem to have lost a body, so
    /// corruption only counts if a snapshot has it too. Other reads do without one, because it takes RocksDB's mutex.
    fn with_bodies<T>(&self, read: impl Fn(ReadOptions, ReadBody<'_>) -> Result<T, Error>) -> Result<T, Error> {
        let read_in = |snapshot: Option<&Snapshot<'_>>| {
            let within = |mut options: ReadOptions| {
                if let Some(snapshot) = snapshot {
                    options.set_snapshot(snapshot);
                }
                options
            };
            let body = |key: &[u8], out: &mut Vec<u8>| self.twice(|options| self.read_body(key, &within(options), out));
            self.twice(|options| read(within(options), &body))
        };
        match read_in(None) {
            Err(Error::Corrupt { .. }) => read_in(Some(&self.db.snapshot())),
            read => read,
        }
    }

    fn rows(&self, family: &ColumnFamily, bounds: Range<Vec<u8>>, mut options: ReadOptions) -> DBRawIterator<'_> {
        options.set_iterate_range(bounds);
        // A scan through a backlog must not evict the blocks that point reads need.
        options.fill_cache(false);
        self.db.raw_iterator_cf_opt(family, options)
    }

    /// The key that `seek` finds within `bounds`.
    fn key(
        &self,
        family: &ColumnFamily,
        bounds: &Range<Vec<u8>>,
        seek: fn(&mut DBRawIterator<'_>),
    ) -> Result<Option<Vec<u8>>, Error> {
        self.twice(|options| {
            let mut rows = self.rows(family, bounds.clone(), options);
            seek(&mut rows);
            rows.status().map_err(|error| self.read_error(&error))?;
            Ok(rows.key().map(<[u8]>::to_vec))
        })
    }

    fn read_groups(
        &self,
        family: &ColumnFamily,
        bounds: Range<Vec<u8>>,
        options: ReadOptions,
        groups: &mut BTreeSet<GroupId>,
    ) -> Result<(), Error> {
        let mut rows = self.rows(family, bounds, options);
        rows.seek_to_first();
        while let Some(key) = rows.key() {
            groups.extend(keys::state_group(key));
            rows.next();
        }
        rows.status().map_err(|error| self.read_error(&error))
    }

    fn read_holders(&self, options: ReadOptions) -> Result<Holders, Error> {
        let damaged = || Error::Damaged { path: self.path.clone(), reason: "a reference to a body is corrupt".into() };
        let (mut rows, mut holders) = (self.rows(self.entries(), keys::holders(), options), Holders::default());
        rows.seek_to_first();
        while let Some((key, value)) = rows.item() {
            self.payload(self.entries(), key, value).ok_or_else(damaged)?;
            let (holder, body) = keys::split_holder(key).ok_or_else(damaged)?;
            holders.insert(holder, body);
            rows.next();
        }
        rows.status().map_err(|error| self.read_error(&error))?;
        Ok(holders)
    }

    /// See [`ReadBody`].
    fn read_body(&self, key: &[u8], options: &ReadOptions, out: &mut Vec<u8>) -> Result<(), Error> {
        let value = self.db.get_pinned_cf_opt(self.entries(), key, options).map_err(|error| self.read_error(&error))?;
        out.put_slice(&value.as_ref().and_then(|value| self.payload(self.entries(), key, value)).unwrap_or_default());
        Ok(())
    }

    /// Reads a state or a chunk. `corrupt` is the error for a wrong checksum.
    fn read_record(
        &self,
        family: &ColumnFamily,
        key: &[u8],
        options: &ReadOptions,
        corrupt: impl Fn() -> Error,
    ) -> Result<Option<Bytes>, Error> {
        let value = self.db.get_pinned_cf_opt(family, key, options).map_err(|error| self.read_error(&error))?;
        value.map(|value| Ok(self.payload(family, key, &value).ok_or_else(corrupt)?.into_owned().into())).transpose()
    }

    /// Checks a value and returns its payload. An entry or a body that its parity corrects is also written anew.
    fn payload<'a>(&self, family: &ColumnFamily, key: &[u8], value: &'a [u8]) -> Option<Cow<'a, [u8]>> {
        if let Some(payload) = keys::decode_record(key, value) {
            return Some(Cow::Borrowed(payload));
        }
        let corrected = keys::corrected(key, value)?;
        let payload = Cow::Owned(keys::decode_record(key, &corrected)?.to_vec());
        tracing::warn!(path = %self.path.display(), "a damaged record is corrected from its parity: check the disk");
        METRICS.corrections.inc();
        let mut writing = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        let stored = self.db.get_pinned_cf_opt(family, key, &unverified()).ok().flatten();
        if matches!(key.len(), keys::ENTRY_KEY_LEN | keys::BODY_KEY_LEN) && stored.as_deref() == Some(value) {
            let mut batch = WriteBatch::default();
            batch.single_delete_cf(family, key);
            batch.put_cf(family, key, corrected);
            // If this fails, the next read corrects the value again.
            let _ = self.db.write(batch);
            let _ = writing.as_mut().map(Synced::wrote);
        }
        Some(payload)
    }

    fn decode(
        &self,
        group: GroupId,
        index: u64,
        key: &[u8],
        value: &[u8],
        body: ReadBody<'_>,
    ) -> Result<LogEntry, Error> {
        let corrupt = || Error::Corrupt { group, index };
        let payload = self.payload(self.entries(), key, value).ok_or_else(corrupt)?;
        let (term, kind, references, stripped) = keys::split_entry(&payload).ok_or_else(corrupt)?;
        let data = bodies::join(stripped, &references, |key, out| body(&keys::body(key), out));
        let data = data.map_err(|error| entry_error(group, index, error))?.ok_or_else(corrupt)?;
        Ok(LogEntry { index, term, kind, data })
    }

    fn read_state(&self, group: GroupId, is_copy: bool, options: &ReadOptions) -> Result<Option<ReplicaState>, Error> {
        let corrupt = || Error::CorruptRecord { group, what: "replica state".to_owned() };
        let record = match is_copy {
            true => self.read_record(self.entries(), &keys::copy(&keys::state(group)), options, corrupt)?,
            false => self.read_record(self.replicas(), &keys::state(group), options, corrupt)?,
        };
        record.map(|record| ReplicaState::decode(record).map_err(|_| corrupt())).transpose()
    }

    fn read_entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
        options: &ReadOptions,
        body: ReadBody<'_>,
    ) -> Result<Option<LogEntry>, Error> {
        let key = keys::entry(group, generation, index);
        let value = self.db.get_pinned_cf_opt(self.entries(), key, options);
        let value = value.map_err(|error| entry_error(group, index, self.read_error(&error)))?;
        value.map(|value| self.decode(group, index, &key, &value, body)).transpose()
    }
}

impl LogStore for RocksStore {
    fn groups(&self) -> Result<Vec<GroupId>, Error> {
        let mut groups = BTreeSet::new();
        self.read_groups(self.replicas(), keys::states(), ReadOptions::default(), &mut groups)?;
        Ok(groups.into_iter().collect())
    }

    fn state(&self, group: GroupId) -> Result<Option<ReplicaState>, Error> {
        if self.known().lacks(group) {
            return Ok(None);
        }
        self.twice(|options| self.read_state(group, false, &options))
    }

    fn generations(&self, group: GroupId) -> Result<Vec<u32>, Error> {
        if self.known().lacks(group) {
            return Ok(Vec::new());
        }
        let mut found = BTreeSet::new();
        let families = [(self.entries(), keys::group_entries(group)), (self.replicas(), keys::group_chunks(group))];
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
        if self.known().lacks(group) {
            return Ok(None);
        }
        let key = self.key(self.entries(), &keys::generation_entries(group, generation), |rows| rows.seek_to_last())?;
        Ok(key.as_deref().and_then(keys::entry_index))
    }

    fn entries(
        &self,
        group: GroupId,
        generation: u32,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, Error> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let bound = |index| keys::entry(group, generation, index).to_vec();
        self.with_bodies(|options, body| {
            let mut rows = self.rows(self.entries(), bound(range.start)..bound(range.end), options);
            let (mut found, mut bytes) = (Vec::new(), 0);
            rows.seek_to_first();
            while let Some((key, value)) = rows.item() {
                bytes += keys::entry_data_len(value);
                if bytes > bytes_max && !found.is_empty() {
                    break;
                }
                let index = keys::entry_index(key).unwrap_or_default();
                found.push(self.decode(group, index, key, value, body)?);
                rows.next();
            }
            let next = found.last().map_or(range.start, |last| last.index + 1);
            rows.status().map_err(|error| entry_error(group, next, self.read_error(&error)))?;
            Ok(found)
        })
    }

    fn entry(&self, group: GroupId, generation: u32, index: u64) -> Result<Option<LogEntry>, Error> {
        self.with_bodies(|options, body| self.read_entry(group, generation, index, &options, body))
    }

    fn entry_from_memory(&self, group: GroupId, generation: u32, index: u64) -> Poll<Result<Option<LogEntry>, Error>> {
        let options = from_memory();
        match self.read_entry(group, generation, index, &options, &|key, out| self.read_body(key, &options, out)) {
            Ok(Some(entry)) => Poll::Ready(Ok(Some(entry))),
            // Only a full read can tell that an entry is missing or damaged.
            Ok(None) | Err(_) => Poll::Pending,
        }
    }

    fn snapshot_chunk(
        &self,
        group: GroupId,
        generation: u32,
        snapshot_index: u64,
        number: u32,
    ) -> Result<Option<Bytes>, Error> {
        let key = keys::chunk(group, generation, snapshot_index, number);
        let corrupt =
            || Error::CorruptRecord { group, what: format!("chunk {number} of the snapshot at {snapshot_index}") };
        self.twice(|options| self.read_record(self.replicas(), &key, &options, corrupt))
    }

    fn write(&self, writes: &[Write], sync: bool) -> Result<(), Error> {
        if let Some(error) = self.failed.get() {
            return Err(error.clone());
        }
        let mut writing = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        let result = if writes.is_empty() {
            if sync { self.db.flush_wal(true) } else { Ok(()) }
        } else {
            let options = if sync { synced() } else { WriteOptions::default() };
            let mut removals = Removals::default();
            self.known().note(writes);
            let batch = self.batch(writes, &mut removals);
            self.upkeep.wrote(batch.size_in_bytes());
            let written = self.db.write_opt(batch, &options);
            if removals.has_single_deletes {
                self.upkeep.removed();
            }
            for bounds in removals.ranges {
                self.upkeep.removed_all(bounds);
            }
            written
        };
        result.map_err(|error| {
            let error = match shows_damage(&error) {
                // After a compaction has met a wrong checksum, RocksDB refuses all writes with that error.
                true => self.damaged(&error),
                false => no_space(&self.path, &error).unwrap_or_else(|| Error::Io(error.to_string())),
            };
            self.failed.get_or_init(|| error).clone()
        })?;
        if let Some(synced) = &mut *writing {
            let noted = if writes.is_empty() { Ok(()) } else { synced.wrote() };
            let recorded = if sync { synced.record(self.db.latest_sequence_number()) } else { Ok(()) };
            if let Err(error) = noted.and(recorded) {
                // Not fatal: the write has succeeded.
                tracing::debug!(%error, "the last synced write is not recorded");
            }
        }
        Ok(())
    }

    fn batch_bytes_max(&self) -> usize {
        // RocksDB puts a whole batch into one memtable, even beyond its size limit.
        self.memtable_bytes / 2
    }

    fn is_congested(&self) -> bool {
        number(&self.db, self.entries(), "rocksdb.num-immutable-mem-table") >= ENTRIES_BUFFERS_CONGESTED
    }

    fn disk_usage(&self) -> Result<u64, Error> {
        use std::os::unix::fs::MetadataExt;

        let io_error = |error: std::io::Error| Error::Io(format!("cannot list {}: {error}", self.path.display()));
        let mut bytes = 0;
        for file in std::fs::read_dir(&self.path).map_err(io_error)? {
            // RocksDB may have deleted the file since it was listed.
            if let Ok(metadata) = file.map_err(io_error)?.metadata() {
                bytes += metadata.blocks() * 512;
            }
        }
        Ok(bytes)
    }
}

fn entries(db: &DB) -> &ColumnFamily {
    db.cf_handle(keys::ENTRIES).expect("the store is opened with this family")
}

fn replicas(db: &DB) -> &ColumnFamily {
    db.cf_handle(keys::REPLICAS).expect("the store is opened with this family")
}

/// Reads an integer property; 0 if it is not available.
fn number(db: &DB, family: &ColumnFamily, property: &str) -> u64 {
    db.property_int_value_cf(family, property).ok().flatten().unwrap_or(0)
}

fn encode_identity(identity: &Identity) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_u32_le(FORMAT_VERSION);
    for name in [&identity.cluster, &identity.node] {
        out.put_u32_le(name.len() as u32);
        out.put_slice(name.as_bytes());
    }
    out
}

fn decode_identity(mut rest: &[u8]) -> Option<Identity> {
    let mut name = || {
        let len = rest.try_get_u32_le().ok()?;
        let (name, left) = rest.split_at_checked(len as usize)?;
        rest = left;
        String::from_utf8(name.to_vec()).ok()
    };
    Some(Identity { cluster: name()?, node: name()? })
}

/// Creates the directory if necessary and checks its contents. Returns whether it holds a database.
fn prepare_directory(path: &Path) -> Result<bool, Error> {
    let unusable = |error| unusable(path, &error);
    std::fs::create_dir_all(path).map_err(unusable)?;
    let mut names = Vec::new();
    for file in std::fs::read_dir(path).map_err(unusable)? {
        names.push(file.map_err(unusable)?.file_name().to_string_lossy().into_owned());
    }
    if names.iter().any(|name| name == "CURRENT") {
        return Ok(true);
    }
    for name in names {
        // Leftovers of an interrupted first open, and the file system's own `lost+found`.
        let harmless = ["LOCK", "LOG", "IDENTITY", "lost+found"].contains(&name.as_str())
            || ["LOG.old.", "MANIFEST-", "OPTIONS-"].iter().any(|prefix| name.starts_with(prefix))
            || name.ends_with(".dbtmp");
        if [".sst", ".log", ".blob", synced::FILE].iter().any(|suffix| name.ends_with(suffix)) {
            let reason = format!("it holds {name} but no file CURRENT");
            return Err(Error::Damaged { path: path.into(), reason });
        }
        if !harmless {
            return Err(Error::Foreign { path: path.into(), reason: format!("it holds {name}") });
        }
    }
    Ok(false)
}

fn refuse_other_families(path: &Path) -> Result<(), Error> {
    let families = DB::list_cf(&Options::default(), path).map_err(|error| open_error(path, &error))?;
    match families.iter().find(|family| ![keys::REPLICAS, keys::ENTRIES].contains(&family.as_str())) {
        Some(family) => Err(Error::Foreign { path: path.into(), reason: format!("a database with a family {family}") }),
        None => Ok(()),
    }
}

fn unusable(path: &Path, error: &std::io::Error) -> Error {
    Error::Unusable { path: path.into(), reason: error.to_string() }
}

/// Whether a failed read shows that a file is corrupt or gone. An error of the device says nothing about the data, even
/// where RocksDB reports it as corruption.
fn shows_damage(error: &rocksdb::Error) -> bool {
    let says = |text| error.as_ref().contains(text);
    says("No such file") || (error.kind() == ErrorKind::Corruption && !says("IO error"))
}

/// Makes an error of the device name the entry that was being read.
fn entry_error(group: GroupId, index: u64, error: Error) -> Error {
    match error {
        Error::Io(reason) => Error::Unreadable { group, index, reason },
        damage => damage,
    }
}

/// Options for a read that fails if it needs the disk.
fn from_memory() -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_read_tier(ReadTier::BlockCache);
    options
}

/// Options for a read in which RocksDB checks nothing, and so must cache nothing.
fn unverified() -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_verify_checksums(false);
    options.fill_cache(false);
    options
}

fn no_space(path: &Path, error: &rocksdb::Error) -> Option<Error> {
    let reason = error.to_string();
    reason.contains("No space left").then(|| Error::NoSpace { path: path.to_path_buf(), reason })
}

fn open_error(path: &Path, error: &rocksdb::Error) -> Error {
    if let Some(error) = no_space(path, error) {
        return error;
    }
    let path = path.to_path_buf();
    let reason = error.to_string();
    let says = |texts: &[&str]| texts.iter().any(|text| reason.contains(text));
    if says(&["While lock file", "lock hold by current process"]) {
        Error::Locked { path }
    } else if says(&["Permission denied", "Read-only file system", "Operation not permitted"]) {
        Error::Unusable { path, reason }
    } else if says(&["IO error"]) && !shows_damage(error) {
        Error::Io(reason)
    } else {
        Error::Damaged { path, reason }
    }
}

fn synced() -> WriteOptions {
    let mut options = WriteOptions::default();
    options.set_sync(true);
    options
}

/// Whether the file system supports direct IO. Network and FUSE file systems may not.
fn supports_direct_io(path: &Path) -> bool {
    let block = vec![0; 2 * DIRECT_BLOCK];
    let begin = block.as_ptr().align_offset(DIRECT_BLOCK);
    let flags = (OFlags::TMPFILE | OFlags::DIRECT).bits().cast_signed();
    let written = block.get(begin..begin + DIRECT_BLOCK).map(|block| {
        let file = OpenOptions::new().write(true).mode(0o600).custom_flags(flags).open(path);
        file.and_then(|mut file| file.write_all(block))
    });
    matches!(written, Some(Ok(())))
}

fn database_options(is_direct: bool) -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    // Tolerate a torn tail, which a power cut can leave. Corruption before the tail is an error, because the records
    // after it were acknowledged. This rules out recycling WAL files, which have old records after the tail.
    options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    options.set_max_total_wal_size(WAL_BYTES_MAX);
    options.set_max_open_files(OPEN_FILES_MAX);
    options.set_max_background_jobs(2);
    // Sync files incrementally, or a large flush would delay the next sync of the write-ahead log.
    options.set_bytes_per_sync(MIB as u64);
    options.set_writable_file_max_buffer_size(WRITE_BYTES_MAX);
    // Flushed data is read much later or never. In the page cache it would displace other data, and touching a page for
    // the first time is expensive on a virtual machine.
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

fn read_only_options() -> Options {
    let mut options = database_options(false);
    // Without this, RocksDB crashes on a manifest that tracks write-ahead logs, as those of older formats do.
    options.set_track_and_verify_wals_in_manifest(true);
    options
}

fn families(memtable_bytes: usize) -> [ColumnFamilyDescriptor; 2] {
    let cache = Cache::new_lru_cache(BLOCK_CACHE);
    [
        ColumnFamilyDescriptor::new(keys::REPLICAS, replicas_options(&cache)),
        ColumnFamilyDescriptor::new(keys::ENTRIES, entries_options(&cache, memtable_bytes)),
    ]
}

fn table_options(cache: &Cache) -> BlockBasedOptions {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_block_size(BLOCK);
    // Without a filter, looking for a new group's state would read the block after all states, which holds a whole
    // snapshot chunk and is too large for the cache.
    table.set_bloom_filter(10.0, false);
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    table.set_format_version(6);
    table
}

fn entries_options(cache: &Cache, memtable_bytes: usize) -> Options {
    let mut options = Options::default();
    options.set_block_based_table_factory(&table_options(cache));
    options.set_compression_type(DBCompressionType::None);
    options.set_write_buffer_size(memtable_bytes);
    options.set_max_write_buffer_number(ENTRIES_BUFFERS);
    options.set_min_write_buffer_number_to_merge(ENTRIES_BUFFERS_FLUSHED);
    options.set_enable_blob_files(true);
    options.set_min_blob_size(BLOB_MIN);
    options.set_blob_file_size(BLOB_FILE);
    // Upkeep enables garbage collection only while the rewriting pays off. It then covers all blob files.
    options.set_enable_blob_gc(false);
    options.set_blob_gc_age_cutoff(1.0);
    options.set_max_bytes_for_level_base(64 * MIB as u64);
    options.set_target_file_size_base(32 * MIB as u64);
    // Compact files with many tombstones at once, to reclaim the space of the removed entries.
    options.add_compact_on_deletion_collector_factory(1024, 256, 0.25);
    options
}

fn replicas_options(cache: &Cache) -> Options {
    let mut options = Options::default();
    options.set_block_based_table_factory(&table_options(cache));
    options.set_compression_type(DBCompressionType::None);
    options.set_write_buffer_size(REPLICAS_BUFFER);
    options.set_max_write_buffer_number(REPLICAS_BUFFERS);
    options
}

#[cfg(test)]
#[path = "../../src/log/suite.rs"]
mod suite;
#[cfg(test)]
mod tests;
