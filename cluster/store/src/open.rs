//! Opens a store.
//!
//! ```text
//! lock the directory ─▶ check what it holds ─▶ check the identity and the writes    nothing is changed up to here
//!                    ─▶ prepare the write-ahead log ─▶ open RocksDB ─▶ replay
//!                    ─▶ load what is kept in memory ─▶ sync a first write
//! ```
//!
//! A store that is refused stays as it was, so another build, or a rebuild, finds all that was
//! there. [Recovery](crate::recovery) says why no synced write is lost.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::Path;

use bytes::{Buf as _, BufMut as _};
use rocksdb::{DB, ErrorKind, Options};
use warren_cluster::GroupId;
use warren_cluster::log::{Error, Identity};
use warren_host::files::supports_direct_io;

use super::disk::write_error;
use super::files::{self, Files, Place};
use super::journal::{self, Journal};
use super::known::KnownGroups;
use super::manifest::{self, CURRENT};
use super::mark::Mark;
use super::places::Key;
use super::recovery::{LOG_SUFFIX, Recovery, State, Tables, Unreadable};
use super::view::TABLE_SUFFIX;
use super::{FORMAT, RING_PART, RocksStore, Sizes, database_options, families, keys, lock};

impl RocksStore {
    pub(super) fn open_without_upkeep(
        path: &Path,
        identity: &Identity,
        sizes: Sizes,
    ) -> Result<Self, Error> {
        let directory = lock_directory(path)?;
        let files = Files::new(path);
        let recovery = check(&files, identity)?;
        recovery
            .prepare(&files)
            .map_err(|error| write_error(path, error))?;

        let options = database_options(supports_direct_io(path), true);
        let db = DB::open_cf_descriptors(&options, path, families(sizes))
            .map_err(|error| open_error(path, &error))?;
        let mut store = Self::new(path, db, sizes);
        store._directory = Some(directory);

        let last = store.replay(&recovery)?;
        drop(recovery);
        store.load()?;
        store.begin_writing(last, identity)?;
        manifest::record(path);
        Ok(store)
    }

    /// Gives RocksDB the writes that it lacks, and checks the result. Returns the last write,
    /// unless the store is new.
    fn replay(&self, recovery: &Recovery) -> Result<Option<Mark>, Error> {
        let db = &self.disk.db;
        recovery
            .replay(db)
            .map_err(|error| write_error(self.path(), io::Error::other(error)))?;
        if !recovery.is_reached_by(db)? {
            return Err(damaged(
                self.path(),
                "a part of its write-ahead log or a table is missing",
            ));
        }

        match recovery.state {
            State::Complete { last } => Ok(Some(last)),
            State::New if self.holds_nothing()? => Ok(None),
            State::New => Err(foreign(self.path(), "a database without Warren's mark")),
            State::Incomplete(_) => unreachable!("an incomplete store is refused"),
        }
    }

    fn holds_nothing(&self) -> Result<bool, Error> {
        for family in [self.replicas(), self.entries()] {
            let mut rows = self.disk.db.raw_iterator_cf(family);
            rows.seek_to_first();
            rows.status().map_err(|error| self.read_error(&error))?;
            if rows.valid() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads what the store keeps in memory: the holders of shared bodies, the places of records,
    /// and the highest group.
    fn load(&self) -> Result<(), Error> {
        self.read_list(self.entries(), keys::holders(), |key, _| {
            let (holder, body) = keys::split_holder(key)?;
            lock(&self.holders).insert(holder, body);
            Some(())
        })?;
        self.read_list(self.replicas(), keys::places(), |key, place| {
            let key = Key::decode(&key[1..])?;
            let place = Place::decode(place)?;
            self.disk.places().insert(key, place);
            Some(())
        })?;
        for (file, len) in self
            .disk
            .files
            .list()
            .map_err(|error| write_error(self.path(), error))?
        {
            self.disk.places().complete(file, len);
        }

        // Damage is reported to whoever needs the damaged record.
        let group_max = self.group_max().unwrap_or(GroupId::MAX);
        *lock(&self.known) = KnownGroups::up_to(group_max);
        Ok(())
    }

    /// Makes the write after `last`. It syncs the write-ahead log, and with that all that was
    /// replayed.
    fn begin_writing(&self, last: Option<Mark>, identity: &Identity) -> Result<(), Error> {
        let file_max = self
            .disk
            .places()
            .files
            .keys()
            .next_back()
            .copied()
            .unwrap_or(0);
        let journal = Journal::open(
            &self.disk.files,
            last,
            file_max,
            self.disk.file_len / RING_PART,
        )
        .map_err(|error| write_error(self.path(), error))?;
        *lock(&self.disk.journal) = Some(journal);

        self.disk.commit(true, |commit| {
            let record = keys::encode_record(&keys::IDENTITY, &[&encode_identity(identity)]);
            commit.batch.put_cf(self.replicas(), keys::IDENTITY, record);
            Ok(())
        })
    }
}

/// Fails unless the store is new, or is this node's and has all that it has synced.
fn check(files: &Files, identity: &Identity) -> Result<Recovery, Error> {
    let path = &files.directory;
    let has_database = check_directory(path)?;
    if manifest::is_cut(path, Unreadable::Fails)? {
        return Err(damaged(path, "its manifest has lost its last records"));
    }

    let has_families = has_database && has_both_families(path)?;
    let mut tables = Tables::NONE;
    if has_families {
        tables = Tables::read(
            path,
            path,
            database_options(false, false),
            Unreadable::Fails,
        )?;
    }
    let recovery = Recovery::of(files, tables, Unreadable::Fails)?;

    // The writes of another format may only seem to be incomplete, so the identity comes first.
    let stored_identity = recovery.identity.clone()?;
    if let Some(stored) = &stored_identity {
        check_identity(path, stored, identity)?;
    }
    match recovery.state {
        State::New => Ok(recovery),
        State::Incomplete(loss) => Err(damaged(path, loss)),
        State::Complete { .. } if stored_identity.is_none() => {
            Err(damaged(path, "its identity is missing"))
        }
        State::Complete { .. } if !has_families => {
            Err(damaged(path, "its manifest lacks a column family"))
        }
        State::Complete { .. } if !recovery.can_replay_in_place() => Err(damaged(
            path,
            "its write-ahead log is incomplete, and a table is corrupt",
        )),
        State::Complete { .. } => Ok(recovery),
    }
}

/// Fails unless `stored`, the value with the identity of the store in `path`, names this format and
/// `expected`.
pub(super) fn check_identity(path: &Path, stored: &[u8], expected: &Identity) -> Result<(), Error> {
    let corrupt = || damaged(path, "its identity is corrupt");
    let mut record = keys::decode_record(&keys::IDENTITY, stored).ok_or_else(corrupt)?;

    // In every format, the identity begins with the format's number.
    let format = record.try_get_u32_le().map_err(|_| corrupt())?;
    if format != FORMAT {
        return Err(Error::Format {
            path: path.into(),
            found: format,
            supported: FORMAT,
        });
    }

    let cluster = take_name(&mut record).ok_or_else(corrupt)?;
    let node = take_name(&mut record).ok_or_else(corrupt)?;
    let found = Identity { cluster, node };
    if found != *expected {
        return Err(Error::WrongIdentity {
            path: path.into(),
            found,
            expected: expected.clone(),
        });
    }
    Ok(())
}

pub(super) fn encode_identity(identity: &Identity) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_u32_le(FORMAT);
    for name in [&identity.cluster, &identity.node] {
        out.put_u32_le(name.len() as u32);
        out.put_slice(name.as_bytes());
    }
    out
}

fn take_name(rest: &mut &[u8]) -> Option<String> {
    let len = rest.try_get_u32_le().ok()?;
    let name = rest.split_off(..len as usize)?;
    String::from_utf8(name.to_vec()).ok()
}

/// Creates the directory if necessary. RocksDB's own lock would come too late: the checks before it
/// must not see another process change the files.
fn lock_directory(path: &Path) -> Result<File, Error> {
    fs::create_dir_all(path).map_err(|error| unusable(path, &error))?;
    let directory = File::open(path).map_err(|error| unusable(path, &error))?;
    match directory.try_lock() {
        Err(TryLockError::WouldBlock) => Err(Error::Locked { path: path.into() }),
        // Not every file system can lock a directory.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(directory),
    }
}

/// Checks the directory's contents. Returns whether it holds a database.
fn check_directory(path: &Path) -> Result<bool, Error> {
    let names = file_names(path).map_err(|error| unusable(path, &error))?;
    let has_current = names.iter().any(|name| name == CURRENT);
    if let Some(name) = names.iter().find(|name| holds_data(name)) {
        if !has_current {
            return Err(damaged(
                path,
                format!("it holds {name} but no file {CURRENT}"),
            ));
        }
        return Ok(true);
    }

    if let Some(name) = names.iter().find(|name| !is_harmless(name)) {
        return Err(foreign(path, format!("it holds {name}")));
    }
    if has_current {
        // RocksDB refuses a database without a write-ahead log, so it begins anew.
        fs::remove_file(path.join(CURRENT)).map_err(|error| unusable(path, &error))?;
    }
    Ok(false)
}

fn file_names(directory: &Path) -> io::Result<Vec<String>> {
    fs::read_dir(directory)?
        .map(|file| Ok(file?.file_name().to_string_lossy().into_owned()))
        .collect()
}

fn holds_data(name: &str) -> bool {
    [
        TABLE_SUFFIX,
        LOG_SUFFIX,
        files::SUFFIX,
        journal::SYNCED,
        journal::RING,
    ]
    .iter()
    .any(|end| name.ends_with(end))
}

/// Whether a file is left from an interrupted first open, or is the file system's own `lost+found`.
fn is_harmless(name: &str) -> bool {
    [CURRENT, "LOCK", "LOG", "IDENTITY", "lost+found"].contains(&name)
        || ["LOG.old.", manifest::PREFIX, "OPTIONS-"]
            .iter()
            .any(|prefix| name.starts_with(prefix))
        || name.ends_with(".dbtmp")
}

/// Fails if the database has another family than the store's two.
fn has_both_families(path: &Path) -> Result<bool, Error> {
    let families =
        DB::list_cf(&Options::default(), path).map_err(|error| open_error(path, &error))?;
    match families
        .iter()
        .find(|family| ![keys::REPLICAS, keys::ENTRIES].contains(&family.as_str()))
    {
        Some(family) => Err(foreign(path, format!("a database with a family {family}"))),
        None => Ok(families.len() == 2),
    }
}

pub(super) fn damaged(path: &Path, reason: impl std::fmt::Display) -> Error {
    Error::Damaged {
        path: path.into(),
        reason: reason.to_string(),
    }
}

fn foreign(path: &Path, reason: impl Into<String>) -> Error {
    Error::Foreign {
        path: path.into(),
        reason: reason.into(),
    }
}

pub(super) fn unusable(path: &Path, error: &io::Error) -> Error {
    Error::Unusable {
        path: path.into(),
        reason: error.to_string(),
    }
}

/// Whether a failed read shows that a file is corrupt or gone. An error of the device says nothing
/// about the data, even where RocksDB reports it as corruption.
pub(super) fn shows_damage(error: &rocksdb::Error) -> bool {
    let text = error.as_ref();
    text.contains("No such file")
        || (error.kind() == ErrorKind::Corruption && !text.contains("IO error"))
}

/// What it means that RocksDB does not open the store in `path`.
pub(super) fn open_error(path: &Path, error: &rocksdb::Error) -> Error {
    let path = path.to_path_buf();
    let reason = error.to_string();
    let says = |texts: &[&str]| texts.iter().any(|text| reason.contains(text));
    if says(&["No space left"]) {
        Error::NoSpace { path, reason }
    } else if says(&["While lock file", "lock hold by current process"]) {
        Error::Locked { path }
    } else if says(&[
        "Permission denied",
        "Read-only file system",
        "Operation not permitted",
    ]) {
        Error::Unusable { path, reason }
    } else if says(&["IO error"]) && !shows_damage(error) {
        Error::Io(reason)
    } else {
        Error::Damaged { path, reason }
    }
}
