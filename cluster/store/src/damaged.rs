//! Reads what is left in a store that RocksDB no longer accepts.
//!
//! RocksDB refuses a whole block of a table for one flipped bit. Each record has a checksum of its own, so the block's
//! other records are read without RocksDB's check. Such a read proves only what it finds, never that a record is absent.
//! For the same reason, a [scan](super::scan) can supply the records of files that RocksDB cannot open.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::OnceLock;

use bytes::Bytes;
use rocksdb::{ColumnFamily, DB, DBRecoveryMode, ReadOptions};
use warren_cluster::GroupId;
use warren_cluster::log::{Error, Identity, LogEntry, LogStore, ReplicaState, Write};

use super::scan::Scan;
use super::view::View;
use super::{
    ENTRIES_BUFFER, RocksStore, families, keys, manifest, open_error, read_only_options, synced, unusable, unverified,
};

/// A damaged store. Reads from damaged or missing files fail, as do all writes.
pub struct DamagedStore {
    store: RocksStore,
    has_forgotten: bool,
    skips_unreadable: bool,
    scan: OnceLock<Scan>,
    _view: Option<View>,
}

impl DamagedStore {
    /// Opens the store in `path`. With `skips_unreadable`, what the device cannot read counts as damaged.
    ///
    /// # Errors
    /// As for [`RocksStore::open`]. After [`Error::Damaged`], nothing can be read.
    pub fn open(path: &Path, identity: &Identity, skips_unreadable: bool) -> Result<Self, Error> {
        let open = |view: Option<View>| {
            let mut options = read_only_options();
            if view.is_some() {
                options.set_wal_recovery_mode(DBRecoveryMode::SkipAnyCorruptedRecord);
                options.set_paranoid_checks(false);
            }
            let files = view.as_ref().map_or(path, |view| &view.0);
            let db = DB::open_cf_descriptors_read_only(&options, files, families(ENTRIES_BUFFER), false);
            Ok((db.map_err(|error| open_error(path, &error))?, view))
        };
        let is_damage = |error: &Error| error.is_damage() || skips_unreadable;
        let failed = |error: io::Error| match error.downcast::<rocksdb::Error>() {
            Ok(error) => open_error(path, &error),
            Err(error) => unusable(path, &error),
        };
        let open_with_new_manifest = || open(Some(View::with_new_manifest(path).map_err(failed)?));
        manifest::restore_current(path);
        let (db, view) = match synced::check_logs(path).and_then(|()| open(None)) {
            _ if manifest::is_cut(path).or_else(|error| is_damage(&error).then_some(true).ok_or(error))? => {
                open_with_new_manifest()?
            }
            Ok(opened) if opened.0.latest_sequence_number() >= synced::sequence(path) => opened,
            Err(error) if !is_damage(&error) => return Err(error),
            _ => match open(Some(View::whole(path).map_err(failed)?)) {
                Err(error) if is_damage(&error) => open_with_new_manifest()?,
                opened => opened?,
            },
        };
        let store = RocksStore::new(path.to_path_buf(), db, ENTRIES_BUFFER, None);
        // If neither list of the replicas is intact, some may be missing from both.
        let list_copies =
            || store.read_groups(store.entries(), keys::copies(), ReadOptions::default(), &mut BTreeSet::new());
        let has_forgotten = view.is_some() || (store.groups().is_err() && list_copies().is_err());
        match store.check_identity(identity) {
            Err(error @ (Error::WrongIdentity { .. } | Error::OlderFormat { .. } | Error::NewerFormat { .. })) => {
                Err(error)
            }
            _ => Ok(Self { store, has_forgotten, skips_unreadable, scan: OnceLock::new(), _view: view }),
        }
    }

    /// Whether writes that were synced may be missing without a trace, as after damage to the write-ahead log.
    pub fn has_forgotten(&self) -> bool {
        self.has_forgotten
    }

    fn scanned(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.scan.get_or_init(|| Scan::of(&self.store.path)).value(key)
    }

    fn scanned_payload(&self, family: &ColumnFamily, key: &[u8]) -> Option<Vec<u8>> {
        Some(self.store.payload(family, key, &self.scanned(key)?)?.into_owned())
    }

    /// If `read` has found damage, returns what `otherwise` finds.
    fn rescue<T>(&self, read: Result<T, Error>, otherwise: impl FnOnce(&Error) -> Option<T>) -> Result<T, Error> {
        read.or_else(|error| match error.is_damage() || self.skips_unreadable {
            true => otherwise(&error)
                .ok_or_else(|| Error::Damaged { path: self.store.path.clone(), reason: error.to_string() }),
            false => Err(error),
        })
    }
}

impl LogStore for DamagedStore {
    fn groups(&self) -> Result<Vec<GroupId>, Error> {
        let store = &self.store;
        self.rescue(store.groups(), |_| {
            let mut groups = BTreeSet::new();
            // The groups before an error count too. The state of a garbled id fails its checksum.
            let _ = store.read_groups(store.entries(), keys::copies(), unverified(), &mut groups);
            let _ = store.read_groups(store.replicas(), keys::states(), unverified(), &mut groups);
            (!groups.is_empty()).then(|| groups.into_iter().collect())
        })
    }

    fn state(&self, group: GroupId) -> Result<Option<ReplicaState>, Error> {
        let read = |is_copy, options| self.store.read_state(group, is_copy, &options);
        self.rescue(self.store.state(group), |_| {
            read(true, ReadOptions::default()).ok().or_else(|| {
                // The damage may hide a later state.
                [false, true]
                    .into_iter()
                    .find_map(|is_copy| read(is_copy, unverified()).ok()?)
                    .filter(|_| self.has_forgotten)
                    .map(Some)
            })
        })
    }

    fn generations(&self, group: GroupId) -> Result<Vec<u32>, Error> {
        self.rescue(self.store.generations(group), |_| None)
    }

    fn last_index(&self, group: GroupId, generation: u32) -> Result<Option<u64>, Error> {
        self.rescue(self.store.last_index(group, generation), |_| None)
    }

    fn entries(
        &self,
        group: GroupId,
        generation: u32,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, Error> {
        self.rescue(LogStore::entries(&self.store, group, generation, range, bytes_max), |_| None)
    }

    fn entry(&self, group: GroupId, generation: u32, index: u64) -> Result<Option<LogEntry>, Error> {
        self.rescue(self.store.entry(group, generation, index), |_| {
            let body = |key: &[u8], out: &mut Vec<u8>| {
                let len = out.len();
                if self.store.read_body(key, &unverified(), out).is_err() || out.len() == len {
                    out.extend(self.scanned_payload(self.store.entries(), key).unwrap_or_default());
                }
                Ok(())
            };
            let read = self.store.read_entry(group, generation, index, &unverified(), &body);
            let key = keys::entry(group, generation, index);
            read.ok()
                .flatten()
                .or_else(|| self.store.decode(group, index, &key, &self.scanned(&key)?, &body).ok())
                .map(Some)
        })
    }

    fn snapshot_chunk(
        &self,
        group: GroupId,
        generation: u32,
        snapshot_index: u64,
        number: u32,
    ) -> Result<Option<Bytes>, Error> {
        self.rescue(self.store.snapshot_chunk(group, generation, snapshot_index, number), |error| {
            let key = keys::chunk(group, generation, snapshot_index, number);
            let read = self.store.read_record(self.store.replicas(), &key, &unverified(), || error.clone());
            read.ok().flatten().or_else(|| self.scanned_payload(self.store.replicas(), &key).map(Bytes::from)).map(Some)
        })
    }

    fn write(&self, writes: &[Write], sync: bool) -> Result<(), Error> {
        self.store.write(writes, sync)
    }

    fn disk_usage(&self) -> Result<u64, Error> {
        self.store.disk_usage()
    }
}
