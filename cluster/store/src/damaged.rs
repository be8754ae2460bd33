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
//! Invariant: unless [`DamagedStore::may_have_lost_writes`], a read returns what was last synced,
//! or fails. A replica may keep its vote only because of that.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use bytes::Bytes;
use rocksdb::{ColumnFamily, DB};
use warren_cluster::GroupId;
use warren_cluster::log::bodies::StrippedEntry;
use warren_cluster::log::remains::DamagedEntry;
use warren_cluster::log::{Error, LogEntry, LogStore, ReplicaState, StoreIdentity, Write};

use super::blob_files::{BlobFiles, BlobLocation};
use super::disk::classify_write_error;
use super::open::{check_identity, classify_open_error, damage_error, unusable_error};
use super::read::{ReadMode, join_shared_bodies};
use super::recovery::{Completeness, Recovery, TablesSummary, UnreadablePolicy};
use super::scan::TableScan;
use super::view::{ManifestTrust, TablesView};
use super::{RocksStore, StoreSizes, keys, manifest};

/// Read access to what is left of a damaged store. Reads from damaged or missing files fail, as do
/// all writes.
pub struct DamagedStore {
    store: RocksStore,
    /// Whether synced writes may be missing, so that a read could return outdated data without an
    /// error.
    may_have_lost_writes: bool,
    unreadable_policy: UnreadablePolicy,
    /// An index of the SST tables that is built without RocksDB, when a record is first needed that
    /// RocksDB cannot supply.
    table_scan: OnceLock<TableScan>,
    /// The temporary directory with the database of `store`. It is deleted after the database is
    /// closed.
    _view: TablesView,
}

/// The SST tables of a damaged store, opened in a temporary directory, and the recovered writes
/// that they lack.
struct OpenedTables {
    db: DB,
    recovery: Recovery,
    view: TablesView,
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
    /// identity. [`Error::DamagedStore`] means that nothing at all can be read.
    pub fn open(
        path: &Path,
        identity: &StoreIdentity,
        unreadable_policy: UnreadablePolicy,
    ) -> Result<Self, Error> {
        let tables = OpenedTables::open_with_fallbacks(path, unreadable_policy)?;

        // Refuse another node's store or another format, but go on if the identity record is only
        // damaged.
        if let Ok(Some(stored)) = &tables.recovery.stored_identity
            && let Err(error) = check_identity(path, stored, identity)
            && !error.is_damage()
        {
            return Err(error);
        }
        tables
            .recovery
            .apply_surviving_writes(&tables.db)
            .map_err(|error| classify_open_error(path, &error))?;

        let OpenedTables { db, recovery, view } = tables;
        let store = RocksStore::new(path, db, StoreSizes::MAX);
        let may_lack_table = view.manifest_trust != ManifestTrust::Whole;
        let may_lack_write = matches!(recovery.completeness, Completeness::Incomplete(_));
        let may_have_lost_writes = may_lack_table || may_lack_write || !can_list_replicas(&store);
        Ok(Self {
            store,
            may_have_lost_writes,
            unreadable_policy,
            table_scan: OnceLock::new(),
            _view: view,
        })
    }

    /// Whether writes that were synced may be missing without a trace, as after damage to the
    /// write-ahead log.
    pub fn may_have_lost_writes(&self) -> bool {
        self.may_have_lost_writes
    }

    /// Finds the record with this key in a blob file, and returns the file's path and the record's
    /// location. `None` unless the record is intact and its payload consists of `pieces`.
    pub(super) fn find_identical_blob_record(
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
        Some((self.store.storage.blob_files.path(location.file), location))
    }

    /// Searches for an intact copy of an entry or a shared body. Tries the record's own key and the
    /// second copy of its location: first in RocksDB without its block checksums, and if that finds
    /// nothing, in a scan of the SST tables.
    fn rescue_record(&self, key: &[u8]) -> Option<RescuedRecord> {
        let lookups = [
            (self.store.entries_family(), key.to_vec()),
            (self.store.replicas_family(), keys::location_copy_key(key)),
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
        let Ok(Some(value)) = self.store.read_raw_value(family, key, ReadMode::Unverified) else {
            return None;
        };
        let payload = self.store.verified_payload(family, key, &value)?;
        Some(payload.into_owned())
    }

    /// The intact payload that a scan of the tables finds under `key`.
    fn read_from_scan(&self, family: &ColumnFamily, key: &[u8]) -> Option<Vec<u8>> {
        let scan = self
            .table_scan
            .get_or_init(|| TableScan::read(self.store.path()));
        let value = scan.read_value(key)?;
        let payload = self.store.verified_payload(family, key, &value)?;
        Some(payload.into_owned())
    }

    /// Turns an error into [`Error::DamagedStore`] if it shows damage, or if an operator has
    /// accepted the loss of what the device cannot read.
    fn classify_error(&self, error: Error) -> Error {
        if counts_as_damage(&error, self.unreadable_policy) {
            damage_error(self.store.path(), error)
        } else {
            error
        }
    }

    /// Returns the `result` of a normal read, unless that read has found damage. Then returns what
    /// `rescue` finds, or the damage error if it finds nothing.
    fn rescue_if_damaged<T>(
        &self,
        result: Result<T, Error>,
        rescue: impl FnOnce() -> Option<T>,
    ) -> Result<T, Error> {
        match result {
            Err(error) if counts_as_damage(&error, self.unreadable_policy) => {
                rescue().ok_or_else(|| self.classify_error(error))
            }
            result => result,
        }
    }

    /// Returns the `result` of a normal read of a record that may be absent. If that read has found
    /// damage, returns the record that `rescue` finds, or else the damage error: a rescue can never
    /// prove that a record is absent.
    fn rescue_optional_if_damaged<T>(
        &self,
        result: Result<Option<T>, Error>,
        rescue: impl FnOnce() -> Option<T>,
    ) -> Result<Option<T>, Error> {
        self.rescue_if_damaged(result, || rescue().map(Some))
    }

    /// Lists the groups that have a replica state in either column family, without RocksDB's
    /// checksums. Each family is read up to its first unreadable part. `None` if no group is found.
    fn list_groups_unverified(&self) -> Option<Vec<GroupId>> {
        let lists = [
            (self.store.entries_family(), keys::all_state_copy_keys()),
            (self.store.replicas_family(), keys::all_state_keys()),
        ];
        let mut groups = BTreeSet::new();
        for (family, bounds) in lists {
            // The groups that were found before an error count too. A garbled group id does no
            // harm: reading its state fails the checksum.
            let _ = self.store.collect_groups_with_state(
                family,
                bounds,
                ReadMode::Unverified,
                &mut groups,
            );
        }

        if groups.is_empty() {
            None
        } else {
            Some(groups.into_iter().collect())
        }
    }

    /// Reads a replica's state from a damaged block. The damage may hide a later state.
    fn read_state_unverified(&self, group: GroupId) -> Option<ReplicaState> {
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
        let entry = join_shared_bodies(group, stripped, |key| {
            let body = self.rescue_record(&keys::body_key(key));
            Ok(body.map(|body| body.payload))
        });
        entry.ok()
    }
}

impl OpenedTables {
    /// Opens the tables of the store in `path`, relying on its manifest as far as possible: first
    /// with all of RocksDB's checks, then tolerating missing tables, and last with a manifest that
    /// is rebuilt from the tables.
    fn open_with_fallbacks(path: &Path, unreadable: UnreadablePolicy) -> Result<Self, Error> {
        if let Err(error) = manifest::repair_current_file(path) {
            tracing::warn!(%error, "the name of the store's manifest cannot be restored");
        }
        if !manifest::is_truncated(path, unreadable)? {
            for trust in [ManifestTrust::Whole, ManifestTrust::Manifest] {
                match Self::open(path, trust, unreadable) {
                    Err(error) if counts_as_damage(&error, unreadable) => {
                        tracing::info!(
                            %error,
                            ?trust,
                            "the damaged store's tables cannot be opened in this way"
                        );
                    }
                    Ok(tables) if tables.may_have_outdated_manifest() => break,
                    result => return result,
                }
            }
        }
        Self::open(path, ManifestTrust::Tables, unreadable)
    }

    /// Opens the store's tables in a temporary directory, and finds the writes that they lack.
    /// `trust` says how far the store's manifest is relied on.
    fn open(
        path: &Path,
        trust: ManifestTrust,
        unreadable: UnreadablePolicy,
    ) -> Result<Self, Error> {
        let view =
            TablesView::new(path, trust).map_err(|error| classify_view_error(path, error))?;
        let mut tables = TablesSummary::read(path, view.path(), view.options(), unreadable)?;
        if trust == ManifestTrust::Tables {
            // The new manifest knows nothing of the store's write-ahead log.
            tables.first_live_wal_number = 0;
        }
        let db = view
            .open()
            .map_err(|error| classify_open_error(path, &error))?;
        let recovery = Recovery::analyze(&BlobFiles::new(path), tables, unreadable)?;
        Ok(Self { db, recovery, view })
    }

    /// Whether the store lacks writes, and has more SST tables than its manifest names. The
    /// manifest may then have lost its last records, and the missing writes may lie in those
    /// tables.
    fn may_have_outdated_manifest(&self) -> bool {
        if !matches!(self.recovery.completeness, Completeness::Incomplete(_)) {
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
fn classify_view_error(path: &Path, error: io::Error) -> Error {
    match error.downcast::<rocksdb::Error>() {
        Ok(error) => classify_open_error(path, &error),
        Err(error) if error.kind() == io::ErrorKind::StorageFull => {
            classify_write_error(path, error)
        }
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
        .collect_groups_with_state(
            family,
            keys::all_state_copy_keys(),
            ReadMode::Latest,
            &mut groups,
        )
        .is_ok()
}

impl LogStore for DamagedStore {
    fn groups(&self) -> Result<Vec<GroupId>, Error> {
        self.rescue_if_damaged(self.store.groups(), || self.list_groups_unverified())
    }

    fn replica_state(&self, group: GroupId) -> Result<Option<ReplicaState>, Error> {
        self.rescue_if_damaged(self.store.replica_state(group), || {
            match self.store.read_state_copy(group, ReadMode::Latest) {
                // The intact copy also proves that there is no state.
                Ok(copy) => Some(copy),
                // The state may be outdated. That is only harmless if the store may have lost
                // writes, because its replicas then do not vote until they have caught up.
                Err(_) if self.may_have_lost_writes => self.read_state_unverified(group).map(Some),
                Err(_) => None,
            }
        })
    }

    fn log_generations(&self, group: GroupId) -> Result<Vec<u32>, Error> {
        self.store
            .log_generations(group)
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
        self.rescue_optional_if_damaged(result, || self.rescue_entry(group, generation, index))
    }

    fn stripped_entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<StrippedEntry>, Error> {
        let result = self.store.stripped_entry(group, generation, index);
        self.rescue_optional_if_damaged(result, || {
            let record = self.rescue_record(&keys::entry_key(group, generation, index))?;
            keys::decode_entry_payload(index, &record.payload)
        })
    }

    fn stripped_entries(
        &self,
        group: GroupId,
        generation: u32,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<StrippedEntry>, Error> {
        self.store
            .stripped_entries(group, generation, range, bytes_max)
            .map_err(|error| self.classify_error(error))
    }

    fn read_damaged_entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<DamagedEntry>, Error> {
        let key = keys::entry_key(group, generation, index);
        self.store
            .read_remains(&key, index, self.unreadable_policy)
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
        self.rescue_optional_if_damaged(result, || {
            let family = self.store.replicas_family();
            let key = keys::chunk_key(group, generation, snapshot_index, number);
            let chunk = self
                .read_from_damaged_block(family, &key)
                .or_else(|| self.read_from_scan(family, &key))?;
            Some(chunk.into())
        })
    }

    fn write(&self, writes: &[Write], sync: bool) -> Result<(), Error> {
        self.store.write(writes, sync)
    }

    fn disk_usage_bytes(&self) -> Result<u64, Error> {
        self.store.disk_usage_bytes()
    }
}
