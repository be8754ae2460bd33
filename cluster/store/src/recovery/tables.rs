//! Finds out which write RocksDB's SST tables end with in each column family, without reading the
//! write-ahead log. Each family stores the *mark* of its last write: a record with that write's
//! number.

use std::path::Path;

use rocksdb::{ColumnFamily, DB, Options};

use super::UnreadablePolicy;
use crate::mark::{Mark, StoreId};
use crate::open::{open_error, shows_damage};
use crate::options::families;
use crate::{Error, Sizes, entries_family, keys, replicas_family};

/// The write-ahead log directory that RocksDB is given when only the tables are to be read. RocksDB
/// cannot be told to skip the replay of the logs that it finds, so it gets a directory that always
/// exists and has none. If it finds one all the same, it refuses to open.
const DIRECTORY_WITHOUT_LOGS: &str = "/dev";

/// What RocksDB's manifest and tables say about a store, without its write-ahead log.
pub(crate) struct Tables {
    pub(super) replicas: LastWrite,
    pub(super) entries: LastWrite,
    /// The stored identity record (format, cluster name and node name), or why it cannot be read.
    pub(super) identity: Result<Option<Vec<u8>>, Error>,
    /// RocksDB ignores the files of the write-ahead log with lower numbers, and deletes them sooner
    /// or later.
    pub(crate) first_live_log: u64,
}

/// The last write that a column family has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LastWrite {
    None,
    Known(Mark),
    /// The column family's record of its last write lies in a damaged part of a table.
    Unknown,
}

/// The last write that each column family's tables have. The families are flushed separately, so
/// either can be ahead.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Flushed {
    pub(super) replicas: Mark,
    pub(super) entries: Mark,
}

impl Tables {
    /// The tables of a database that does not exist yet.
    pub(crate) const NONE: Self = Self {
        replicas: LastWrite::None,
        entries: LastWrite::None,
        identity: Ok(None),
        first_live_log: 0,
    };

    /// Reads the last writes and the identity from the tables in `directory`, and changes nothing.
    /// `directory` is the store's own or a temporary view of it; errors name the path `store`.
    pub(crate) fn read(
        store: &Path,
        directory: &Path,
        mut options: Options,
        unreadable: UnreadablePolicy,
    ) -> Result<Self, Error> {
        options.set_wal_dir(DIRECTORY_WITHOUT_LOGS);
        let fails_if_log_exists = true;
        let db = DB::open_cf_descriptors_read_only(
            &options,
            directory,
            families(Sizes::MAX),
            fails_if_log_exists,
        )
        .map_err(|error| open_error(store, &error))?;

        let first_live_log = db
            .property_int_value("rocksdb.min-log-number-to-keep")
            .map_err(|error| open_error(store, &error))?;
        Ok(Self {
            replicas: LastWrite::of_replicas(&db, unreadable)?,
            entries: LastWrite::of_entries(&db, unreadable)?,
            identity: read_twice(&db, replicas_family(&db), &keys::IDENTITY)
                .map_err(|error| open_error(store, &error)),
            first_live_log: first_live_log.expect("RocksDB has this property"),
        })
    }

    pub(super) fn store_id(&self) -> Option<StoreId> {
        let mark = self.replicas.mark().or_else(|| self.entries.mark())?;
        Some(mark.store_id)
    }

    /// Whether the last write in the tables is known for both column families.
    pub(super) fn are_known(&self) -> bool {
        self.replicas != LastWrite::Unknown && self.entries != LastWrite::Unknown
    }
}

impl LastWrite {
    pub(super) fn of_replicas(db: &DB, unreadable: UnreadablePolicy) -> Result<Self, Error> {
        Self::read(db, replicas_family(db), &keys::MARK, unreadable)
    }

    pub(super) fn of_entries(db: &DB, unreadable: UnreadablePolicy) -> Result<Self, Error> {
        Self::read(
            db,
            entries_family(db),
            &keys::second_copy(&keys::MARK),
            unreadable,
        )
    }

    /// Reads the last write of a column family from the mark that it stores under `key`.
    fn read(
        db: &DB,
        family: &ColumnFamily,
        key: &[u8],
        unreadable: UnreadablePolicy,
    ) -> Result<Self, Error> {
        match read_twice(db, family, key) {
            Ok(None) => Ok(Self::None),
            Ok(Some(value)) => Ok(Mark::decode(&value).map_or(Self::Unknown, Self::Known)),
            Err(error) if shows_damage(&error) || unreadable == UnreadablePolicy::TreatAsDamage => {
                Ok(Self::Unknown)
            }
            Err(error) => Err(Error::Io(error.to_string())),
        }
    }

    pub(super) fn mark(self) -> Option<Mark> {
        match self {
            Self::Known(mark) => Some(mark),
            Self::None | Self::Unknown => None,
        }
    }

    /// The mark of this write, or `assumed` if it is unknown.
    pub(super) fn mark_or(self, assumed: Mark) -> Mark {
        match self {
            Self::None => Mark::default(),
            Self::Known(mark) => mark,
            Self::Unknown => assumed,
        }
    }
}

impl Flushed {
    /// The last write that both families have.
    pub(super) fn in_both(&self) -> Mark {
        std::cmp::min_by_key(self.replicas, self.entries, |mark| mark.number)
    }

    /// The number of the last write that either family has.
    pub(super) fn in_either(&self) -> u64 {
        self.replicas.number.max(self.entries.number)
    }
}

/// Reads a value, and tries once more after an error: only a read that fails twice shows damage.
fn read_twice(
    db: &DB,
    family: &ColumnFamily,
    key: &[u8],
) -> Result<Option<Vec<u8>>, rocksdb::Error> {
    db.get_cf(family, key).or_else(|_| db.get_cf(family, key))
}
