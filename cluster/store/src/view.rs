//! A *view* is a temporary directory in which RocksDB opens the SST tables of a damaged store. The
//! store itself is not changed.
//!
//! A view has no write-ahead log, so no damage there can keep RocksDB from opening the tables.

use std::path::{Path, PathBuf};
use std::{fs, io};

use rocksdb::{Cache, DB, Options};

use super::keys;
use super::manifest::{self, CURRENT_FILE};
use super::options::{self, BLOCK_CACHE_BYTES, family_options};

pub(super) const TABLE_SUFFIX: &str = ".sst";
/// The memtable size of a view. It is far more than a write-ahead log and the journals hold, so a
/// view never flushes, and needs no disk space for that.
const MEMTABLE_BYTES: usize = 1 << 30;

/// A temporary directory with links to a store's tables, and a manifest of its own. It is deleted
/// on drop.
pub(super) struct TablesView {
    path: PathBuf,
    pub(super) manifest_trust: ManifestTrust,
    /// The number of tables in the store's directory.
    pub(super) table_count: usize,
}

/// How far the temporary view of a damaged store relies on that store's RocksDB manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ManifestTrust {
    /// The manifest is intact, and each table that it names can be opened. So no flushed write is
    /// missing without a trace.
    Whole,
    /// The manifest is intact, but tables may be missing or cannot be opened.
    Manifest,
    /// The manifest is not used. RocksDB makes a new one from the tables that it can open.
    Tables,
}

impl TablesView {
    /// Creates a view of the store in the directory `store`, beside that directory.
    pub(super) fn new(store: &Path, manifest_trust: ManifestTrust) -> io::Result<Self> {
        let path = store.with_extension("view");
        // A process that was killed may have left one.
        let _ = fs::remove_dir_all(&path);
        fs::create_dir(&path)?;
        let mut view = Self {
            path,
            manifest_trust,
            table_count: 0,
        };

        for file in fs::read_dir(std::path::absolute(store)?)? {
            let file = file?;
            let name = file.file_name().to_string_lossy().into_owned();
            let belongs_to_manifest =
                name == CURRENT_FILE || name.starts_with(manifest::MANIFEST_FILE_PREFIX);
            if name.ends_with(TABLE_SUFFIX) {
                std::os::unix::fs::symlink(file.path(), view.path.join(name))?;
                view.table_count += 1;
            } else if belongs_to_manifest && manifest_trust != ManifestTrust::Tables {
                fs::copy(file.path(), view.path.join(name))?;
            }
        }

        if manifest_trust == ManifestTrust::Tables {
            if view.table_count > 0 {
                DB::repair(&view.options(), &view.path).map_err(io::Error::other)?;
            }
            // This creates a family that has no table.
            view.open().map_err(io::Error::other)?;
        }
        Ok(view)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// The database options for the view, with which RocksDB neither flushes nor compacts.
    pub(super) fn options(&self) -> Options {
        let mut options = options::for_inspection()
            .get_options_from_string("avoid_flush_during_shutdown=true;allow_fallocate=false")
            .expect("RocksDB has these options");
        options.set_disable_auto_compactions(true);
        options.set_paranoid_checks(self.manifest_trust == ManifestTrust::Whole);
        options
    }

    /// Opens the view as a writable database, so that recovered writes can be added to its
    /// memtables.
    pub(super) fn open(&self) -> Result<DB, rocksdb::Error> {
        let mut family = family_options(&Cache::new_lru_cache(BLOCK_CACHE_BYTES), MEMTABLE_BYTES);
        family.set_disable_auto_compactions(true);
        let families =
            [keys::REPLICAS_FAMILY, keys::ENTRIES_FAMILY].map(|name| (name, family.clone()));
        DB::open_cf_with_opts(&self.options(), &self.path, families)
    }
}

impl Drop for TablesView {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.path);
    }
}
