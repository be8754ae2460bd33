//! A temporary directory in which RocksDB opens the files of a store that it refuses. The store itself is not changed.

use std::path::{Path, PathBuf};
use std::{fs, io};

use rocksdb::DB;

use super::manifest::{self, BLOCK};
use super::{database_options, files, keys};

/// The directory, which is deleted on drop. It has links to the store's files, and copies of its write-ahead logs.
pub(super) struct View(pub(super) PathBuf);

impl View {
    /// A view of all files. `mend_log` may change the copies of the write-ahead logs.
    pub(super) fn whole(store: &Path, mend_log: fn(&mut [u8])) -> io::Result<Self> {
        let view = Self::linking(store, |name| !name.ends_with(".log") && !name.ends_with(files::SUFFIX))?;
        view.copy_logs(store, "", mend_log).map(|()| view)
    }

    /// A view with a new manifest, which RocksDB makes from the tables.
    pub(super) fn with_new_manifest(store: &Path) -> io::Result<Self> {
        let view = Self::linking(store, |name| name.ends_with(".sst"))?;
        let mut options = database_options(false, false);
        options.set_disable_auto_compactions(true);
        if fs::read_dir(&view.0)?.next().is_some() {
            DB::repair(&options, &view.0).map_err(io::Error::other)?;
        }
        // This creates a family that has no table yet.
        let families = [keys::REPLICAS, keys::ENTRIES].map(|name| (name, options.clone()));
        DB::open_cf_with_opts(&options, &view.0, families).map_err(io::Error::other)?;
        // RocksDB replays only logs whose numbers are higher than those in the new manifest.
        view.copy_logs(store, "10", accept_records).map(|()| view)
    }

    fn linking(store: &Path, is_linked: fn(&str) -> bool) -> io::Result<Self> {
        let path = store.with_extension("view");
        // A process that was killed may have left one.
        drop(Self(path.clone()));
        fs::create_dir(&path)?;
        let view = Self(path);
        for file in fs::read_dir(std::path::absolute(store)?)? {
            let file = file?;
            if is_linked(&file.file_name().to_string_lossy()) {
                std::os::unix::fs::symlink(file.path(), view.0.join(file.file_name()))?;
            }
        }
        Ok(view)
    }

    fn copy_logs(&self, store: &Path, prefix: &str, mend_log: fn(&mut [u8])) -> io::Result<()> {
        for file in fs::read_dir(store)? {
            let name = file?.file_name().to_string_lossy().into_owned();
            if name.ends_with(".log") {
                let (from, to) = (std::path::absolute(store.join(&name))?, self.0.join(format!("{prefix}{name}")));
                match fs::read(&from) {
                    Ok(mut log) => {
                        mend_log(&mut log);
                        fs::write(to, log)?;
                    }
                    // RocksDB reads as far as the device lets it.
                    Err(_) => std::os::unix::fs::symlink(from, to)?,
                }
            }
        }
        Ok(())
    }
}

impl Drop for View {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Gives the damaged records of a write-ahead log the checksums that RocksDB expects. It would drop the whole write and
/// the rest of the block, whereas the values' own checksums cost only the damaged value. Records after the last intact
/// one stay as they are: a power cut may have torn them.
pub(super) fn accept_records(log: &mut [u8]) {
    let (mut end, mut damaged) = (0, Vec::new());
    while end < log.len() {
        let Some(record) = manifest::record_after(log, end) else {
            end = (end + 1).next_multiple_of(BLOCK);
            continue;
        };
        let masked = manifest::checksum(&log[record.clone()]);
        damaged.push((record.start, masked));
        if log[record.start..].starts_with(&masked) {
            damaged.drain(..).for_each(|(at, masked)| log[at..at + masked.len()].copy_from_slice(&masked));
        }
        end = record.end;
    }
}
