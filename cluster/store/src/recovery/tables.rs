//! Finds out which write RocksDB's SST tables end with in each column family, without reading the
//! write-ahead log. Each family stores the *write stamp* of its last write: a record with that
//! write's number.

use std::path::Path;

use rocksdb::{ColumnFamily, DB, Options};

use super::UnreadablePolicy;
use crate::open::{classify_open_error, indicates_damage};
use crate::options::family_descriptors;
use crate::write_stamp::{StoreId, WriteStamp};
use crate::{Error, StoreSizes, entries_family, keys, replicas_family};

/// The write-ahead log directory that RocksDB is given when only the tables are to be read. RocksDB
/// cannot be told to skip the replay of the logs that it finds, so it gets a directory that always
/// exists and has none. If it finds one all the same, it refuses to open.
const DIRECTORY_WITHOUT_WAL_FILES: &str = "/dev";

/// What RocksDB's manifest and tables say about a store, without its write-ahead log.
pub(crate) struct TablesSummary {
    pub(super) last_replicas_write: LastWrite,
    pub(super) last_entries_write: LastWrite,
    /// The stored identity record (format, cluster name and node name), or why it cannot be read.
    pub(super) stored_identity: Result<Option<Vec<u8>>, Error>,
    /// RocksDB ignores the files of the write-ahead log with lower numbers, and deletes them sooner
    /// or later.
    pub(crate) first_live_wal_number: u64,
}

/// The last write that a column family has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LastWrite {
    None,
    Known(WriteStamp),
    /// The column family's record of its last write lies in a damaged part of a table.
    Unknown,
}

/// The last write that each column family's tables have. The families are flushed separately, so
/// either can be ahead.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LastFlushedWrites {
    pub(super) replicas_family: WriteStamp,
    pub(super) entries_family: WriteStamp,
}

impl TablesSummary {
    /// The tables of a database that does not exist yet.
    pub(crate) const NO_DATABASE: Self = Self {
        last_replicas_write: LastWrite::None,
        last_entries_write: LastWrite::None,
        stored_identity: Ok(None),
        first_live_wal_number: 0,
    };

    /// Reads the last writes and the identity from the tables in `directory`, and changes nothing.
    /// `directory` is the store's own or a temporary view of it; errors name the path `store`.
    pub(crate) fn read(
        store: &Path,
        directory: &Path,
        mut options: Options,
        unreadable: UnreadablePolicy,
    ) -> Result<Self, Error> {
        options.set_wal_dir(DIRECTORY_WITHOUT_WAL_FILES);
        let fails_if_log_exists = true;
        let db = DB::open_cf_descriptors_read_only(
            &options,
            directory,
            family_descriptors(StoreSizes::MAX),
            fails_if_log_exists,
        )
        .map_err(|error| classify_open_error(store, &error))?;

        let first_live_log = db
            .property_int_value("rocksdb.min-log-number-to-keep")
            .map_err(|error| classify_open_error(store, &error))?;
        Ok(Self {
            last_replicas_write: LastWrite::of_replicas_family(&db, unreadable)?,
            last_entries_write: LastWrite::of_entries_family(&db, unreadable)?,
            stored_identity: read_with_one_retry(&db, replicas_family(&db), &keys::IDENTITY_KEY)
                .map_err(|error| classify_open_error(store, &error)),
            first_live_wal_number: first_live_log.expect("RocksDB has this property"),
        })
    }

    pub(super) fn store_id(&self) -> Option<StoreId> {
        let mark = self
            .last_replicas_write
            .stamp()
            .or_else(|| self.last_entries_write.stamp())?;
        Some(mark.store_id)
    }

    /// Whether the last write in the tables is known for both column families.
    pub(super) fn are_last_writes_known(&self) -> bool {
        self.last_replicas_write != LastWrite::Unknown
            && self.last_entries_write != LastWrite::Unknown
    }
}

impl LastWrite {
    pub(super) fn of_replicas_family(db: &DB, unreadable: UnreadablePolicy) -> Result<Self, Error> {
        Self::read(db, replicas_family(db), &keys::WRITE_STAMP_KEY, unreadable)
    }

    pub(super) fn of_entries_family(db: &DB, unreadable: UnreadablePolicy) -> Result<Self, Error> {
        Self::read(
            db,
            entries_family(db),
            &keys::second_copy_key(&keys::WRITE_STAMP_KEY),
            unreadable,
        )
    }

    /// Reads the last write of a column family from the stamp that it stores under `key`.
    fn read(
        db: &DB,
        family: &ColumnFamily,
        key: &[u8],
        unreadable: UnreadablePolicy,
    ) -> Result<Self, Error> {
        match read_with_one_retry(db, family, key) {
            Ok(None) => Ok(Self::None),
            Ok(Some(value)) => Ok(WriteStamp::decode(&value).map_or(Self::Unknown, Self::Known)),
            Err(error)
                if indicates_damage(&error) || unreadable == UnreadablePolicy::TreatAsDamage =>
            {
                Ok(Self::Unknown)
            }
            Err(error) => Err(Error::Io(error.to_string())),
        }
    }

    pub(super) fn stamp(self) -> Option<WriteStamp> {
        match self {
            Self::Known(mark) => Some(mark),
            Self::None | Self::Unknown => None,
        }
    }

    /// The stamp of this write, or `assumed` if it is unknown.
    pub(super) fn stamp_or(self, assumed: WriteStamp) -> WriteStamp {
        match self {
            Self::None => WriteStamp::default(),
            Self::Known(mark) => mark,
            Self::Unknown => assumed,
        }
    }
}

impl LastFlushedWrites {
    /// The last write that both families have.
    pub(super) fn last_in_both_families(&self) -> WriteStamp {
        std::cmp::min_by_key(self.replicas_family, self.entries_family, |mark| {
            mark.number
        })
    }

    /// The number of the last write that either family has.
    pub(super) fn last_number_in_either_family(&self) -> u64 {
        self.replicas_family.number.max(self.entries_family.number)
    }
}

/// Reads a value, and tries once more after an error: only a read that fails twice shows damage.
fn read_with_one_retry(
    db: &DB,
    family: &ColumnFamily,
    key: &[u8],
) -> Result<Option<Vec<u8>>, rocksdb::Error> {
    db.get_cf(family, key).or_else(|_| db.get_cf(family, key))
}
