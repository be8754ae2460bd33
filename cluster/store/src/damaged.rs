//! Reads what is left in a store that is too damaged to be opened normally, or in which a read has
//! found damage.
//!
//! RocksDB opens only the SST tables, in a temporary directory: a [view](super::view).
//! [Recovery](super::recovery) then adds every write that is left in the write-ahead log or in a
//! journal, also behind a gap. So damage in one kind of file never hides another kind.
//!
//! RocksDB refuses a whole block of a table for one flipped bit. Each record has a checksum of its
//! own, so the block's other records are read without RocksDB's check. Such a read proves only what
//! it finds, never that a record is absent. For the same reason, a [scan](super::scan) can supply
//! the records of files that RocksDB cannot open.
//!
//! Invariant: unless [`DamagedStore::has_forgotten`], a read returns what was last synced, or
//! fails. A replica may keep its vote only because of that.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use bytes::Bytes;
use rocksdb::{ColumnFamily, DB};
use warren_cluster::GroupId;
use warren_cluster::log::bodies::Stripped;
use warren_cluster::log::remains::Remains;
use warren_cluster::log::{Error, Identity, LogEntry, LogStore, ReplicaState, Write};

use super::disk::write_error;
use super::files::{BlobFiles, BlobLocation};
use super::open::{check_identity, damage_error, open_error, unusable_error};
use super::read::{ReadMode, join_bodies};
use super::recovery::{Recovery, State, Tables, UnreadablePolicy};
use super::scan::TableScan;
use super::view::{Trust, View};
use super::{RocksStore, Sizes, keys, manifest};

/// Read access to what is left of a damaged store. Reads from damaged or missing files fail, as do
/// all writes.
pub struct DamagedStore {
    store: RocksStore,
    /// Whether synced writes may be missing without a trace.
    has_forgotten: bool,
    unreadable: UnreadablePolicy,
    /// An index of the SST tables that is built without RocksDB, when a record is first needed that
    /// RocksDB cannot supply.
    scan: OnceLock<TableScan>,
    /// The temporary directory with the database of `store`. It is deleted after the database is
    /// closed.
    _view: View,
}

/// The SST tables of a damaged store, opened in a temporary directory, and the recovered writes
/// that they lack.
struct OpenedTables {
    db: DB,
    recovery: Recovery,
    view: View,
}

/// An intact entry or body that was found although a normal read of it may fail.
struct RescuedRecord {
    /// What RocksDB has, or has had, under the record's key.
    payload_or_location: Vec<u8>,
    payload: Bytes,
}

impl DamagedStore {
    /// Opens the damaged store in `path` for reading. `unreadable` says whether data that the
    /// device cannot read causes an error, or counts as lost.
    ///
    /// # Errors
    /// The errors of [`RocksStore::open`], such as an unusable directory or another node's
    /// identity. [`Error::Damaged`] means that nothing at all can be read.
    pub fn open(
        path: &Path,
        identity: &Identity,
        unreadable: UnreadablePolicy,
    ) -> Result<Self, Error> {
        let tables = OpenedTables::with_most_trust(path, unreadable)?;

        // A damaged identity is no reason to give the rest up.
        if let Ok(Some(stored)) = &tables.recovery.identity
            && let Err(error) = check_identity(path, stored, identity)
            && !error.is_damage()
        {
            return Err(error);
        }
        tables
            .recovery
            .salvage_into(&tables.db)
            .map_err(|error| open_error(path, &error))?;

        let OpenedTables { db, recovery, view } = tables;
        let store = RocksStore::new(path, db, Sizes::MAX);
        let may_lack_table = view.trust != Trust::Whole;
        let may_lack_write = matches!(recovery.state, State::Incomplete(_));
        let has_forgotten = may_lack_table || may_lack_write || !can_list_replicas(&store);
        Ok(Self {
            store,
            has_forgotten,
            unreadable,
            scan: OnceLock::new(),
            _view: view,
        })
    }

    /// Whether writes that were synced may be missing without a trace, as after damage to the
    /// write-ahead log.
    pub fn has_forgotten(&self) -> bool {
        self.has_forgotten
    }

    /// Finds the record with this key in a blob file, and returns the file's path and the record's
    /// location. `None` unless the record is intact and its payload consists of `pieces`.
    pub(super) fn find_record(
        &self,
        key: &[u8],
        pieces: &[&[u8]],
    ) -> Option<(PathBuf, BlobLocation)> {
        let record = self.rescue_record(key)?;
        let location = BlobLocation::decode(&record.payload_or_location)?;

        let mut unmatched = &record.payload[..];
        for piece in pieces {
            unmatched = unmatched.strip_prefix(*piece)?;
        }
        if !unmatched.is_empty() {
            return None;
        }
        Some((self.store.disk.files.path(location.file), location))
    }

    /// Looks for an intact entry or body in every way: under its key and by the second copy of its
    /// location, in damaged blocks and in tables that RocksDB cannot open.
    fn rescue_record(&self, key: &[u8]) -> Option<RescuedRecord> {
        let lookups = [
            (self.store.entries_family(), key.to_vec()),
            (self.store.replicas_family(), keys::location_copy(key)),
        ];
        let mut candidates: Vec<_> = lookups
            .iter()
            .filter_map(|(family, key)| self.read_from_damaged_block(family, key))
            .collect();
        if candidates.is_empty() {
            // A scan also finds replaced values, so it is only asked if RocksDB has none.
            candidates = lookups
                .iter()
                .filter_map(|(family, key)| self.read_from_scan(family, key))
                .collect();
        }

        for payload_or_location in candidates {
            if let Ok(Some(payload)) =
                self.store
                    .load_payload(key, &payload_or_location, ReadMode::Latest)
            {
                return Some(RescuedRecord {
                    payload_or_location,
                    payload,
                });
            }
        }
        None
    }

    /// The intact payload that RocksDB finds under `key` if it does not verify its blocks.
    fn read_from_damaged_block(&self, family: &ColumnFamily, key: &[u8]) -> Option<Vec<u8>> {
        let Ok(Some(value)) = self.store.read_value(family, key, ReadMode::Unverified) else {
            return None;
        };
        let payload = self.store.verified_payload(family, key, &value)?;
        Some(payload.into_owned())
    }

    /// The intact payload that a scan of the tables finds under `key`.
    fn read_from_scan(&self, family: &ColumnFamily, key: &[u8]) -> Option<Vec<u8>> {
        let scan = self.scan.get_or_init(|| TableScan::read(self.store.path()));
        let value = scan.value(key)?;
        let payload = self.store.verified_payload(family, key, &value)?;
        Some(payload.into_owned())
    }

    /// Turns an error into [`Error::Damaged`] if it shows damage, or if an operator has accepted
    /// the loss of what the device cannot read.
    fn classify_error(&self, error: Error) -> Error {
        if counts_as_damage(&error, self.unreadable) {
            damage_error(self.store.path(), error)
        } else {
            error
        }
    }

    /// Returns the `result` of a normal read, unless that read has found damage. Then returns what
    /// `rescue` finds, or the damage error if it finds nothing.
    fn or_rescue<T>(
        &self,
        result: Result<T, Error>,
        rescue: impl FnOnce() -> Option<T>,
    ) -> Result<T, Error> {
        match result {
            Err(error) if counts_as_damage(&error, self.unreadable) => {
                rescue().ok_or_else(|| self.classify_error(error))
            }
            result => result,
        }
    }

    /// Returns the `result` of a normal read of a record that may be absent. If that read has found
    /// damage, returns the record that `rescue` finds, or else the damage error: a rescue can never
    /// prove that a record is absent.
    fn or_rescue_present<T>(
        &self,
        result: Result<Option<T>, Error>,
        rescue: impl FnOnce() -> Option<T>,
    ) -> Result<Option<T>, Error> {
        self.or_rescue(result, || rescue().map(Some))
    }

    /// Lists the groups that have a replica state in either column family, without RocksDB's
    /// checksums. Each family is read up to its first unreadable part. `None` if no group is found.
    fn unverified_groups(&self) -> Option<Vec<GroupId>> {
        let lists = [
            (self.store.entries_family(), keys::state_copies()),
            (self.store.replicas_family(), keys::states()),
        ];
        let mut groups = BTreeSet::new();
        for (family, bounds) in lists {
            // The groups that were found before an error count too. A garbled group id does no
            // harm: reading its state fails the checksum.
            let _ = self
                .store
                .read_groups(family, bounds, ReadMode::Unverified, &mut groups);
        }

        if groups.is_empty() {
            None
        } else {
            Some(groups.into_iter().collect())
        }
    }

    /// Reads a replica's state from a damaged block. The damage may hide a later state.
    fn unverified_state(&self, group: GroupId) -> Option<ReplicaState> {
        if let Ok(Some(state)) = self.store.read_state(group, ReadMode::Unverified) {
            return Some(state);
        }
        self.store
            .read_state_copy(group, ReadMode::Unverified)
            .ok()?
    }

    /// Puts an entry together from its record and its bodies, wherever those are still intact.
    fn rescue_entry(&self, group: GroupId, generation: u32, index: u64) -> Option<LogEntry> {
        let Ok(Some(stripped)) = self.stripped_entry(group, generation, index) else {
            return None;
        };
        let entry = join_bodies(group, stripped, |key| {
            let body = self.rescue_record(&keys::body(key));
            Ok(body.map(|body| body.payload))
        });
        entry.ok()
    }
}

impl OpenedTables {
    /// Opens the tables of the store in `path`, relying on its manifest as far as possible: first
    /// with all of RocksDB's checks, then tolerating missing tables, and last with a manifest that
    /// is rebuilt from the tables.
    fn with_most_trust(path: &Path, unreadable: UnreadablePolicy) -> Result<Self, Error> {
        if let Err(error) = manifest::restore_current(path) {
            tracing::warn!(%error, "the name of the store's manifest cannot be restored");
        }
        if !manifest::is_truncated(path, unreadable)? {
            for trust in [Trust::Whole, Trust::Manifest] {
                match Self::open(path, trust, unreadable) {
                    Err(error) if counts_as_damage(&error, unreadable) => {
                        tracing::info!(
                            %error,
                            ?trust,
                            "the damaged store's tables cannot be opened in this way"
                        );
                    }
                    Ok(tables) if tables.may_have_old_manifest() => break,
                    result => return result,
                }
            }
        }
        Self::open(path, Trust::Tables, unreadable)
    }

    /// Opens the store's tables in a temporary directory, and finds the writes that they lack.
    /// `trust` says how far the store's manifest is relied on.
    fn open(path: &Path, trust: Trust, unreadable: UnreadablePolicy) -> Result<Self, Error> {
        let view = View::new(path, trust).map_err(|error| view_error(path, error))?;
        let mut tables = Tables::read(path, view.path(), view.options(), unreadable)?;
        if trust == Trust::Tables {
            // The new manifest knows nothing of the store's write-ahead log.
            tables.first_live_log = 0;
        }
        let db = view.open().map_err(|error| open_error(path, &error))?;
        let recovery = Recovery::analyze(&BlobFiles::new(path), tables, unreadable)?;
        Ok(Self { db, recovery, view })
    }

    /// Whether writes are missing that may lie in tables which the manifest does not name. A
    /// manifest can lose its last records before their length is recorded.
    fn may_have_old_manifest(&self) -> bool {
        if !matches!(self.recovery.state, State::Incomplete(_)) {
            return false;
        }
        self.db
            .live_files()
            .is_ok_and(|tables_in_manifest| tables_in_manifest.len() < self.view.table_count)
    }
}

/// Whether `error` counts as damage: it shows corrupt or missing data, or an operator has accepted
/// the loss of whatever cannot be read.
fn counts_as_damage(error: &Error, unreadable: UnreadablePolicy) -> bool {
    error.is_damage() || unreadable == UnreadablePolicy::TreatAsDamage
}

/// Classifies the failure to create a view of the store in `path`.
fn view_error(path: &Path, error: io::Error) -> Error {
    match error.downcast::<rocksdb::Error>() {
        Ok(error) => open_error(path, &error),
        Err(error) if error.kind() == io::ErrorKind::StorageFull => write_error(path, error),
        Err(error) => unusable_error(path, &error),
    }
}

/// Whether at least one column family can list all its replica states. Otherwise a replica may be
/// missing from both lists.
fn can_list_replicas(store: &RocksStore) -> bool {
    if store.groups().is_ok() {
        return true;
    }
    let family = store.entries_family();
    let mut groups = BTreeSet::new();
    store
        .read_groups(family, keys::state_copies(), ReadMode::Latest, &mut groups)
        .is_ok()
}

impl LogStore for DamagedStore {
    fn groups(&self) -> Result<Vec<GroupId>, Error> {
        self.or_rescue(self.store.groups(), || self.unverified_groups())
    }

    fn state(&self, group: GroupId) -> Result<Option<ReplicaState>, Error> {
        self.or_rescue(self.store.state(group), || {
            match self.store.read_state_copy(group, ReadMode::Latest) {
                // The intact copy also proves that there is no state.
                Ok(copy) => Some(copy),
                // The state may be outdated. That is only harmless if the store may have lost
                // writes, because its replicas then do not vote until they have caught up.
                Err(_) if self.has_forgotten => self.unverified_state(group).map(Some),
                Err(_) => None,
            }
        })
    }

    fn generations(&self, group: GroupId) -> Result<Vec<u32>, Error> {
        self.store
            .generations(group)
            .map_err(|error| self.classify_error(error))
    }

    fn last_index(&self, group: GroupId, generation: u32) -> Result<Option<u64>, Error> {
        self.store
            .last_index(group, generation)
            .map_err(|error| self.classify_error(error))
    }

    fn entries(
        &self,
        group: GroupId,
        generation: u32,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, Error> {
        self.store
            .entries(group, generation, range, bytes_max)
            .map_err(|error| self.classify_error(error))
    }

    fn entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<LogEntry>, Error> {
        let result = self.store.entry(group, generation, index);
        self.or_rescue_present(result, || self.rescue_entry(group, generation, index))
    }

    fn stripped_entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<Stripped>, Error> {
        let result = self.store.stripped_entry(group, generation, index);
        self.or_rescue_present(result, || {
            let record = self.rescue_record(&keys::entry(group, generation, index))?;
            keys::split_entry(index, &record.payload)
        })
    }

    fn stripped_entries(
        &self,
        group: GroupId,
        generation: u32,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<Stripped>, Error> {
        self.store
            .stripped_entries(group, generation, range, bytes_max)
            .map_err(|error| self.classify_error(error))
    }

    fn remains(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<Remains>, Error> {
        let key = keys::entry(group, generation, index);
        self.store
            .read_remains(&key, index, self.unreadable)
            .map_err(|error| self.classify_error(error))
    }

    fn snapshot_chunk(
        &self,
        group: GroupId,
        generation: u32,
        snapshot_index: u64,
        number: u32,
    ) -> Result<Option<Bytes>, Error> {
        let result = self
            .store
            .snapshot_chunk(group, generation, snapshot_index, number);
        self.or_rescue_present(result, || {
            let family = self.store.replicas_family();
            let key = keys::chunk(group, generation, snapshot_index, number);
            let chunk = self
                .read_from_damaged_block(family, &key)
                .or_else(|| self.read_from_scan(family, &key))?;
            Some(chunk.into())
        })
    }

    fn write(&self, writes: &[Write], sync: bool) -> Result<(), Error> {
        self.store.write(writes, sync)
    }

    fn disk_usage(&self) -> Result<u64, Error> {
        self.store.disk_usage()
    }
}
