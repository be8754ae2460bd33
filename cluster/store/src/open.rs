//! Opens a store.
//!
//! ```text
//! lock the directory ─▶ check what it holds ─▶ check the identity and the writes
//!   (nothing is changed up to here)
//! ─▶ prepare the write-ahead log ─▶ open RocksDB ─▶ replay
//! ─▶ load what is kept in memory ─▶ sync a first write
//! ```
//!
//! If a check fails, the store's files stay as they were, so another build, or a rebuild, finds all
//! that was there. [Recovery](crate::recovery) says why no synced write is lost.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::Path;

use bytes::{Buf as _, BufMut as _};
use rocksdb::{DB, ErrorKind, Options};
use warren_cluster::GroupId;
use warren_cluster::log::{Error, StoreIdentity};
use warren_host::files::supports_direct_io;

use super::blob_files::{self, BlobFiles, BlobLocation};
use super::blob_index::BlobKey;
use super::disk::classify_write_error;
use super::journal::{self, Journal};
use super::known_groups::KnownGroups;
use super::manifest::{self, CURRENT_FILE};
use super::recovery::{Completeness, LOG_SUFFIX, Recovery, TablesSummary, UnreadablePolicy};
use super::view::TABLE_SUFFIX;
use super::write_stamp::WriteStamp;
use super::{RocksStore, STORE_FORMAT_VERSION, StoreSizes, keys, options};

/// The ring file, in which small writes are synced, is this many times shorter than a blob file. A
/// longer ring fills less often, but the sync of the write-ahead log that follows then has more to
/// write.
const BLOB_FILE_TO_RING_LEN_RATIO: u64 = 8;

/// The acceptable contents of the directory in which a store is opened.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DirectoryContent {
    /// Nothing, or only what an interrupted first open has left.
    NoDatabase,
    Database,
}

impl RocksStore {
    /// Opens or creates the store in `path`, and recovers it. Does not start the background thread
    /// that reclaims disk space.
    pub(super) fn open_without_upkeep(
        path: &Path,
        identity: &StoreIdentity,
        sizes: StoreSizes,
    ) -> Result<Self, Error> {
        let directory_lock = lock_directory(path)?;
        let files = BlobFiles::new(path);
        let recovery = plan_recovery(&files, identity)?;
        recovery
            .prepare_files_for_open(&files)
            .map_err(|error| classify_write_error(path, error))?;

        let db_options = options::for_writing(supports_direct_io(path));
        let db = DB::open_cf_descriptors(&db_options, path, options::family_descriptors(sizes))
            .map_err(|error| classify_open_error(path, &error))?;
        let mut store = Self::new(path, db, sizes);
        store._directory_lock = Some(directory_lock);

        let last_write = store.replay_recovered_writes(&recovery)?;
        // The copies of the replayed writes take much memory.
        drop(recovery);

        store.load_body_holders()?;
        store.load_blob_index()?;
        store.load_known_groups();
        store.open_journal_and_store_identity(last_write, identity)?;
        manifest::record_synced_len(path);
        Ok(store)
    }

    /// Replays the recovered writes that RocksDB lacks, and checks the result. Returns the stamp of
    /// the last write; `None` if the store is new.
    fn replay_recovered_writes(&self, recovery: &Recovery) -> Result<Option<WriteStamp>, Error> {
        let db = &self.storage.db;
        recovery
            .replay(db)
            .map_err(|error| classify_write_error(self.path(), io::Error::other(error)))?;
        if !recovery.has_expected_last_write(db)? {
            return Err(damage_error(
                self.path(),
                "a part of its write-ahead log or a table is missing",
            ));
        }

        match recovery.completeness {
            Completeness::Complete { last_write } => Ok(Some(last_write)),
            Completeness::New if self.is_database_empty()? => Ok(None),
            Completeness::New => Err(foreign_error(
                self.path(),
                "a database without Warren's mark",
            )),
            Completeness::Incomplete(_) => unreachable!("an incomplete store is refused"),
        }
    }

    fn is_database_empty(&self) -> Result<bool, Error> {
        for family in [self.replicas_family(), self.entries_family()] {
            let mut rows = self.storage.db.raw_iterator_cf(family);
            rows.seek_to_first();
            rows.status()
                .map_err(|error| self.classify_read_error(&error))?;
            if rows.valid() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads into memory which entries refer to which shared bodies.
    fn load_body_holders(&self) -> Result<(), Error> {
        self.visit_records(
            self.entries_family(),
            keys::all_holder_keys(),
            |key, _| keys::decode_holder_key(key),
            |(holder, body)| {
                self.body_holders.lock().insert(holder, body);
            },
        )
    }

    /// Reads into memory the location of each record in a blob file, and the length of each file.
    fn load_blob_index(&self) -> Result<(), Error> {
        let parse = |key: &[u8], payload: &[u8]| {
            let blob_key = BlobKey::decode(&key[keys::TAG_LEN..])?;
            let location = BlobLocation::decode(payload)?;
            Some((blob_key, location))
        };
        self.visit_records(
            self.replicas_family(),
            keys::all_location_copy_keys(),
            parse,
            |(key, location)| self.storage.blob_index().insert(key, location),
        )?;

        // The writer never appends to a file of an earlier process.
        let file_lens = self
            .storage
            .blob_files
            .list_file_lens()
            .map_err(|error| classify_write_error(self.path(), error))?;
        for (file, len) in file_lens {
            self.storage.blob_index().mark_file_complete(file, len);
        }
        Ok(())
    }

    /// Notes the highest stored group id, so that a lookup of a newer group needs no read.
    fn load_known_groups(&self) {
        // After an error, any group may be stored. The damage is reported later, to whoever reads
        // the damaged record.
        let highest_group = self.highest_stored_group_id().unwrap_or(GroupId::MAX);
        *self.known_groups.lock() = KnownGroups::up_to(highest_group);
    }

    /// Opens the journal, and stores the identity in the write after `last_write`. That write syncs
    /// the write-ahead log, and with it all that was replayed.
    fn open_journal_and_store_identity(
        &self,
        last_write: Option<WriteStamp>,
        identity: &StoreIdentity,
    ) -> Result<(), Error> {
        let highest_file = self
            .storage
            .blob_index()
            .usage_by_file()
            .keys()
            .next_back()
            .copied();
        let ring_len = self.storage.full_blob_file_len / BLOB_FILE_TO_RING_LEN_RATIO;
        let journal = Journal::open(
            &self.storage.blob_files,
            last_write,
            highest_file.unwrap_or(0),
            ring_len,
        )
        .map_err(|error| classify_write_error(self.path(), error))?;
        let previous = self.storage.journal.lock().replace(journal);
        assert!(previous.is_none(), "a store has only one journal");

        self.storage.commit(true, |commit| {
            let record = keys::encode_record(&keys::IDENTITY_KEY, &[&encode_identity(identity)]);
            commit
                .batch
                .put_cf(self.replicas_family(), keys::IDENTITY_KEY, record);
            Ok(())
        })
    }
}

/// Analyzes the store's files without changing its data, and returns what must be recovered. Fails
/// unless the store is new, or belongs to this node and has all its synced writes.
fn plan_recovery(files: &BlobFiles, identity: &StoreIdentity) -> Result<Recovery, Error> {
    let path = &files.directory;
    let content = prepare_directory(path)?;
    if manifest::is_truncated(path, UnreadablePolicy::Fail)? {
        return Err(damage_error(path, "its manifest has lost its last records"));
    }

    let has_families = content == DirectoryContent::Database && has_both_families(path)?;
    let tables = if has_families {
        TablesSummary::read(
            path,
            path,
            options::for_inspection(),
            UnreadablePolicy::Fail,
        )?
    } else {
        TablesSummary::NO_DATABASE
    };
    let recovery = Recovery::analyze(files, tables, UnreadablePolicy::Fail)?;

    // Check the identity first: a store of another format may look incomplete only because this
    // build cannot decode its writes.
    let stored_identity = recovery.stored_identity.clone()?;
    if let Some(stored) = &stored_identity {
        check_identity(path, stored, identity)?;
    }
    match recovery.completeness {
        Completeness::New => Ok(recovery),
        Completeness::Incomplete(loss) => Err(damage_error(path, loss)),
        Completeness::Complete { .. } if stored_identity.is_none() => {
            Err(damage_error(path, "its identity is missing"))
        }
        Completeness::Complete { .. } if !has_families => {
            Err(damage_error(path, "its manifest lacks a column family"))
        }
        Completeness::Complete { .. } if !recovery.can_replay_into_existing_db() => {
            Err(damage_error(
                path,
                "its write-ahead log is incomplete, and a table is corrupt",
            ))
        }
        Completeness::Complete { .. } => Ok(recovery),
    }
}

/// Checks `stored`, the identity record of the store in `path`. Fails unless the record is intact,
/// and names this build's format and the node `expected`.
pub(super) fn check_identity(
    path: &Path,
    stored: &[u8],
    expected: &StoreIdentity,
) -> Result<(), Error> {
    let corrupt = || damage_error(path, "its identity is corrupt");
    let mut record = keys::decode_record(&keys::IDENTITY_KEY, stored).ok_or_else(corrupt)?;

    // In every format, the identity begins with the format's number.
    let format = record.try_get_u32_le().map_err(|_| corrupt())?;
    if format != STORE_FORMAT_VERSION {
        return Err(Error::UnsupportedFormat {
            path: path.into(),
            found: format,
            supported: STORE_FORMAT_VERSION,
        });
    }

    let cluster = take_name(&mut record).ok_or_else(corrupt)?;
    let node = take_name(&mut record).ok_or_else(corrupt)?;
    let found = StoreIdentity { cluster, node };
    if found != *expected {
        return Err(Error::WrongIdentity {
            path: path.into(),
            found,
            expected: expected.clone(),
        });
    }
    Ok(())
}

/// Encodes the payload of the identity record: `format:u32 (len:u32 name){2}`, with the cluster's
/// name and then the node's.
pub(super) fn encode_identity(identity: &StoreIdentity) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_u32_le(STORE_FORMAT_VERSION);
    for name in [&identity.cluster, &identity.node] {
        out.put_u32_le(name.len() as u32);
        out.put_slice(name.as_bytes());
    }
    out
}

/// Takes a UTF-8 string with a length prefix from the front of `input`.
fn take_name(input: &mut &[u8]) -> Option<String> {
    let len = input.try_get_u32_le().ok()?;
    let name = input.split_off(..len as usize)?;
    String::from_utf8(name.to_vec()).ok()
}

/// Creates the directory if necessary, and locks it for as long as the returned file is open.
/// RocksDB's own lock would come too late: no other process may change the files during the checks
/// that precede RocksDB's open.
fn lock_directory(path: &Path) -> Result<File, Error> {
    fs::create_dir_all(path).map_err(|error| unusable_error(path, &error))?;
    let directory = File::open(path).map_err(|error| unusable_error(path, &error))?;
    match directory.try_lock() {
        Err(TryLockError::WouldBlock) => Err(Error::Locked { path: path.into() }),
        // Not every file system can lock a directory.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(directory),
    }
}

/// Tells from the names of the files whether the directory holds a database. Fails if the files are
/// not those of a store. Removes a `CURRENT_FILE` file that an interrupted first open has left.
fn prepare_directory(path: &Path) -> Result<DirectoryContent, Error> {
    let names = file_names(path).map_err(|error| unusable_error(path, &error))?;
    let has_current = names.iter().any(|name| name == CURRENT_FILE);
    if let Some(name) = names.iter().find(|name| is_data_file(name)) {
        if !has_current {
            return Err(damage_error(
                path,
                format!("it holds {name} but no file {CURRENT_FILE}"),
            ));
        }
        return Ok(DirectoryContent::Database);
    }

    if let Some(name) = names.iter().find(|name| !is_ignorable_file(name)) {
        return Err(foreign_error(path, format!("it holds {name}")));
    }
    if has_current {
        // RocksDB refuses a database without a write-ahead log. Without `CURRENT_FILE`, it creates
        // a new database instead.
        fs::remove_file(path.join(CURRENT_FILE)).map_err(|error| unusable_error(path, &error))?;
    }
    Ok(DirectoryContent::NoDatabase)
}

fn file_names(directory: &Path) -> io::Result<Vec<String>> {
    fs::read_dir(directory)?
        .map(|file| Ok(file?.file_name().to_string_lossy().into_owned()))
        .collect()
}

/// Whether a file with this name shows that the store has been written to.
fn is_data_file(name: &str) -> bool {
    let endings = [
        TABLE_SUFFIX,
        LOG_SUFFIX,
        blob_files::BLOB_FILE_SUFFIX,
        journal::LAST_SYNCED_WRITE_FILE,
        journal::RING_FILE,
    ];
    endings.iter().any(|ending| name.ends_with(ending))
}

/// Whether a file is left from an interrupted first open, or is the file system's own `lost+found`.
fn is_ignorable_file(name: &str) -> bool {
    let names = [CURRENT_FILE, "LOCK", "LOG", "IDENTITY", "lost+found"];
    let prefixes = ["LOG.old.", manifest::MANIFEST_FILE_PREFIX, "OPTIONS-"];
    let has_known_prefix = prefixes.iter().any(|prefix| name.starts_with(prefix));
    names.contains(&name) || has_known_prefix || name.ends_with(".dbtmp")
}

/// Whether the database has both of the store's column families. Fails if it has any other.
fn has_both_families(path: &Path) -> Result<bool, Error> {
    let expected = [keys::REPLICAS_FAMILY, keys::ENTRIES_FAMILY];
    let families = DB::list_cf(&Options::default(), path)
        .map_err(|error| classify_open_error(path, &error))?;
    for family in &families {
        if !expected.contains(&family.as_str()) {
            return Err(foreign_error(
                path,
                format!("a database with a family {family}"),
            ));
        }
    }
    Ok(families.len() == expected.len())
}

pub(super) fn damage_error(path: &Path, reason: impl std::fmt::Display) -> Error {
    Error::DamagedStore {
        path: path.into(),
        reason: reason.to_string(),
    }
}

fn foreign_error(path: &Path, reason: impl Into<String>) -> Error {
    Error::NotAStore {
        path: path.into(),
        reason: reason.into(),
    }
}

pub(super) fn unusable_error(path: &Path, error: &io::Error) -> Error {
    Error::UnusableDirectory {
        path: path.into(),
        reason: error.to_string(),
    }
}

/// Whether RocksDB's error shows that a file is corrupt or gone. An error of the device says
/// nothing about the data, even where RocksDB reports it as corruption.
pub(super) fn indicates_damage(error: &rocksdb::Error) -> bool {
    // RocksDB passes the operating system's error on only as text.
    let text = error.as_ref();
    let is_file_missing = text.contains("No such file");
    let is_corrupt = error.kind() == ErrorKind::Corruption && !text.contains("IO error");
    is_file_missing || is_corrupt
}

/// Classifies the error with which RocksDB has refused to open the store in `path`. An error that
/// is not recognized counts as damage.
pub(super) fn classify_open_error(path: &Path, error: &rocksdb::Error) -> Error {
    const LOCKED_ERROR_TEXTS: &[&str] = &["While lock file", "lock hold by current process"];
    const PERMISSION_ERROR_TEXTS: &[&str] = &[
        "Permission denied",
        "Read-only file system",
        "Operation not permitted",
    ];

    // RocksDB passes the operating system's error on only as text.
    let path = path.to_path_buf();
    let reason = error.to_string();
    let mentions_any = |texts: &[&str]| texts.iter().any(|text| reason.contains(text));
    if reason.contains("No space left") {
        Error::NoSpace { path, reason }
    } else if mentions_any(LOCKED_ERROR_TEXTS) {
        Error::Locked { path }
    } else if mentions_any(PERMISSION_ERROR_TEXTS) {
        Error::UnusableDirectory { path, reason }
    } else if reason.contains("IO error") && !indicates_damage(error) {
        Error::Io(reason)
    } else {
        Error::DamagedStore { path, reason }
    }
}
