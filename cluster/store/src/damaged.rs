//! Reads what is left in a store that a start refuses, or in which a read has found damage.
//!
//! RocksDB gets only the tables, in a [view](super::view). [Recovery](super::recovery) then adds
//! every write that is left in the write-ahead log or in a journal, also behind a gap. So damage in
//! one kind of file never hides another.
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
use super::files::{Files, Place};
use super::open::{check_identity, damaged, open_error, unusable};
use super::read::{Mode, join};
use super::recovery::{Recovery, State, Tables, Unreadable};
use super::scan::Scan;
use super::view::{Trust, View};
use super::{RocksStore, Sizes, keys, manifest};

/// A damaged store. Reads from damaged or missing files fail, as do all writes.
pub struct DamagedStore {
    store: RocksStore,
    has_forgotten: bool,
    unreadable: Unreadable,
    scan: OnceLock<Scan>,
    /// Where `store` has its database. It is deleted after that is closed.
    _view: View,
}

/// The tables of a store, open in a view, and the writes that they lack.
struct Opened {
    db: DB,
    recovery: Recovery,
    view: View,
}

/// An intact entry or body.
struct Rescued {
    /// What RocksDB has, or has had, under its key: the payload itself, or its place.
    stored: Vec<u8>,
    payload: Bytes,
}

impl DamagedStore {
    /// Opens the store in `path`. With `skips_unreadable`, what the device cannot read counts as
    /// damaged.
    ///
    /// # Errors
    /// As for [`RocksStore::open`]. After [`Error::Damaged`], nothing can be read.
    pub fn open(path: &Path, identity: &Identity, skips_unreadable: bool) -> Result<Self, Error> {
        let unreadable = if skips_unreadable {
            Unreadable::IsDamaged
        } else {
            Unreadable::Fails
        };
        let opened = Opened::with_most_trust(path, unreadable)?;

        // A damaged identity is no reason to give the rest up.
        if let Ok(Some(stored)) = &opened.recovery.identity
            && let Err(error) = check_identity(path, stored, identity)
            && !error.is_damage()
        {
            return Err(error);
        }
        opened
            .recovery
            .salvage_into(&opened.db)
            .map_err(|error| open_error(path, &error))?;

        let Opened { db, recovery, view } = opened;
        let store = RocksStore::new(path, db, Sizes::MAX);
        let has_forgotten = view.trust != Trust::Whole
            || matches!(recovery.state, State::Incomplete(_))
            || !can_list_replicas(&store);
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

    /// The file and the place of the record with this key, if it is intact and its payload consists
    /// of `pieces`.
    pub(super) fn find_record(&self, key: &[u8], pieces: &[&[u8]]) -> Option<(PathBuf, Place)> {
        let rescued = self.entry_or_body(key)?;
        let place = Place::decode(&rescued.stored)?;
        let mut rest = &rescued.payload[..];
        for piece in pieces {
            rest = rest.strip_prefix(*piece)?;
        }
        rest.is_empty()
            .then(|| (self.store.disk.files.path(place.file), place))
    }

    /// Looks for an entry or a body under its key, and under that of the second copy of its place.
    fn entry_or_body(&self, key: &[u8]) -> Option<Rescued> {
        let copies = [
            (self.store.entries(), key.to_vec()),
            (self.store.replicas(), keys::place(key)),
        ];
        let mut candidates: Vec<_> = copies
            .iter()
            .filter_map(|(family, key)| self.unverified(family, key))
            .collect();
        if candidates.is_empty() {
            // A scan also finds replaced values, so it is only asked if RocksDB has none.
            candidates = copies
                .iter()
                .filter_map(|(family, key)| self.scanned(family, key))
                .collect();
        }

        for stored in candidates {
            if let Ok(Some(payload)) = self.store.follow(key, &stored, Mode::Latest) {
                return Some(Rescued { stored, payload });
            }
        }
        None
    }

    /// The intact payload that RocksDB finds under `key` if it does not check its blocks.
    fn unverified(&self, family: &ColumnFamily, key: &[u8]) -> Option<Vec<u8>> {
        let Ok(Some(value)) = self.store.value(family, key, Mode::Unverified) else {
            return None;
        };
        let payload = self.store.payload(family, key, &value)?;
        Some(payload.into_owned())
    }

    /// The intact payload that a scan of the tables finds under `key`.
    fn scanned(&self, family: &ColumnFamily, key: &[u8]) -> Option<Vec<u8>> {
        let scan = self.scan.get_or_init(|| Scan::of(self.store.path()));
        let value = scan.value(key)?;
        let payload = self.store.payload(family, key, &value)?;
        Some(payload.into_owned())
    }

    /// Reports an error of the device as damage, if an operator has given up what cannot be read.
    fn judge(&self, error: Error) -> Error {
        if counts_as_damage(&error, self.unreadable) {
            damaged(self.store.path(), error)
        } else {
            error
        }
    }

    /// Returns what `otherwise` finds, if `read` has found damage.
    fn rescue<T>(
        &self,
        read: Result<T, Error>,
        otherwise: impl FnOnce() -> Option<T>,
    ) -> Result<T, Error> {
        match read {
            Err(error) if counts_as_damage(&error, self.unreadable) => {
                otherwise().ok_or_else(|| self.judge(error))
            }
            read => read,
        }
    }

    /// The groups that either list of the replicas has before its first unreadable part. `None` if
    /// there are none.
    fn unverified_groups(&self) -> Option<Vec<GroupId>> {
        let store = &self.store;
        let mut groups = BTreeSet::new();
        // The groups before an error count too. The state of a garbled id fails its checksum.
        let _ = store.read_groups(
            store.entries(),
            keys::copies(),
            Mode::Unverified,
            &mut groups,
        );
        let _ = store.read_groups(
            store.replicas(),
            keys::states(),
            Mode::Unverified,
            &mut groups,
        );
        if groups.is_empty() {
            None
        } else {
            Some(groups.into_iter().collect())
        }
    }

    /// A state of the replica from a damaged block. The damage may hide a later one.
    fn unverified_state(&self, group: GroupId) -> Option<ReplicaState> {
        if let Ok(Some(state)) = self.store.read_state(group, Mode::Unverified) {
            return Some(state);
        }
        self.store.read_state_copy(group, Mode::Unverified).ok()?
    }

    fn rescued_entry(&self, group: GroupId, generation: u32, index: u64) -> Option<LogEntry> {
        let Ok(Some(stripped)) = self.stripped_entry(group, generation, index) else {
            return None;
        };
        let entry = join(group, stripped, |key| {
            let body = self.entry_or_body(&keys::body(key));
            Ok(body.map(|body| body.payload))
        });
        entry.ok()
    }
}

impl Opened {
    /// Opens the tables of the store in `path` with the first kind of view that RocksDB accepts.
    fn with_most_trust(path: &Path, unreadable: Unreadable) -> Result<Self, Error> {
        if let Err(error) = manifest::restore_current(path) {
            tracing::warn!(%error, "the name of the store's manifest cannot be restored");
        }
        if !manifest::is_cut(path, unreadable)? {
            for trust in [Trust::Whole, Trust::Manifest] {
                match Self::open(path, trust, unreadable) {
                    Err(error) if counts_as_damage(&error, unreadable) => {
                        tracing::info!(%error, ?trust, "the damaged store's tables cannot be opened in this way");
                    }
                    Ok(opened) if opened.may_have_old_manifest() => break,
                    opened => return opened,
                }
            }
        }
        Self::open(path, Trust::Tables, unreadable)
    }

    fn open(path: &Path, trust: Trust, unreadable: Unreadable) -> Result<Self, Error> {
        let view = View::new(path, trust).map_err(|error| view_error(path, error))?;
        let mut tables = Tables::read(path, view.path(), view.options(), unreadable)?;
        if trust == Trust::Tables {
            // The new manifest knows nothing of the store's write-ahead log.
            tables.first_live_log = 0;
        }
        let db = view.open().map_err(|error| open_error(path, &error))?;
        let recovery = Recovery::of(&Files::new(path), tables, unreadable)?;
        Ok(Self { db, recovery, view })
    }

    /// Whether writes are missing that may lie in tables which the manifest does not name. A
    /// manifest can lose its last records before their length is recorded.
    fn may_have_old_manifest(&self) -> bool {
        matches!(self.recovery.state, State::Incomplete(_))
            && self
                .db
                .live_files()
                .is_ok_and(|named| named.len() < self.view.table_count)
    }
}

fn counts_as_damage(error: &Error, unreadable: Unreadable) -> bool {
    error.is_damage() || unreadable == Unreadable::IsDamaged
}

/// What it means that no view of the store in `path` can be made.
fn view_error(path: &Path, error: io::Error) -> Error {
    match error.downcast::<rocksdb::Error>() {
        Ok(error) => open_error(path, &error),
        Err(error) if error.kind() == io::ErrorKind::StorageFull => write_error(path, error),
        Err(error) => unusable(path, &error),
    }
}

/// Whether one of the two lists of the replicas is intact. Otherwise a replica may be missing from
/// both.
fn can_list_replicas(store: &RocksStore) -> bool {
    store.groups().is_ok()
        || store
            .read_groups(
                store.entries(),
                keys::copies(),
                Mode::Latest,
                &mut BTreeSet::new(),
            )
            .is_ok()
}

impl LogStore for DamagedStore {
    fn groups(&self) -> Result<Vec<GroupId>, Error> {
        self.rescue(self.store.groups(), || self.unverified_groups())
    }

    fn state(&self, group: GroupId) -> Result<Option<ReplicaState>, Error> {
        self.rescue(self.store.state(group), || {
            match self.store.read_state_copy(group, Mode::Latest) {
                Ok(copy) => Some(copy),
                // An old state only does no harm if the replica loses its vote anyway.
                Err(_) if self.has_forgotten => self.unverified_state(group).map(Some),
                Err(_) => None,
            }
        })
    }

    fn generations(&self, group: GroupId) -> Result<Vec<u32>, Error> {
        self.store
            .generations(group)
            .map_err(|error| self.judge(error))
    }

    fn last_index(&self, group: GroupId, generation: u32) -> Result<Option<u64>, Error> {
        self.store
            .last_index(group, generation)
            .map_err(|error| self.judge(error))
    }

    fn entries(
        &self,
        group: GroupId,
        generation: u32,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, Error> {
        LogStore::entries(&self.store, group, generation, range, bytes_max)
            .map_err(|error| self.judge(error))
    }

    fn entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<LogEntry>, Error> {
        let read = self.store.entry(group, generation, index);
        self.rescue(read, || {
            self.rescued_entry(group, generation, index).map(Some)
        })
    }

    fn stripped_entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<Stripped>, Error> {
        self.rescue(self.store.stripped_entry(group, generation, index), || {
            let rescued = self.entry_or_body(&keys::entry(group, generation, index))?;
            keys::split_entry(index, &rescued.payload).map(Some)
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
            .map_err(|error| self.judge(error))
    }

    fn remains(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<Remains>, Error> {
        let key = keys::entry(group, generation, index);
        let skips_unreadable = self.unreadable == Unreadable::IsDamaged;
        self.store
            .read_remains(&key, index, skips_unreadable)
            .map_err(|error| self.judge(error))
    }

    fn snapshot_chunk(
        &self,
        group: GroupId,
        generation: u32,
        snapshot_index: u64,
        number: u32,
    ) -> Result<Option<Bytes>, Error> {
        self.rescue(
            self.store
                .snapshot_chunk(group, generation, snapshot_index, number),
            || {
                let family = self.store.replicas();
                let key = keys::chunk(group, generation, snapshot_index, number);
                let chunk = self
                    .unverified(family, &key)
                    .or_else(|| self.scanned(family, &key))?;
                Some(Some(chunk.into()))
            },
        )
    }

    fn write(&self, writes: &[Write], sync: bool) -> Result<(), Error> {
        self.store.write(writes, sync)
    }

    fn disk_usage(&self) -> Result<u64, Error> {
        self.store.disk_usage()
    }
}
