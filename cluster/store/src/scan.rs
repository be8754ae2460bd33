//! Finds records in tables without RocksDB, which refuses a whole file if its footer or index is
//! damaged.
//!
//! Removed records are found too, so a scan only supplies a record that is known to be needed.
//!
//! ```text
//! table  = block* index footer
//! block  = record* restart:u32* count:u32 kind:u8 crc:u32            the first restart is 0
//! record = shared_len:varint rest_len:varint value_len:varint rest_of_key value
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::keys;
use super::view::TABLE_SUFFIX;

/// In a table, each key ends with a sequence number and a type.
const KEY_SUFFIX_LEN: usize = 8;
/// A block has a restart for each this many records.
const RESTART_INTERVAL: usize = 16;
const RESTART_LEN: usize = 4;
/// What follows a block's restarts.
const BLOCK_TRAILER_LEN: usize = 9;

/// Where the newest value of each key lies that is intact or can be corrected.
pub(super) struct Scan(BTreeMap<Vec<u8>, Location>);

struct Location {
    table: Arc<Path>,
    value: Range<usize>,
}

/// The keys of a table, each with the place of its value, up to the first record that makes no
/// sense.
struct Records<'a> {
    table: &'a [u8],
    rest: &'a [u8],
    /// The last key, with its suffix.
    key: Vec<u8>,
    /// The number of records that were read from the present block.
    in_block: usize,
}

impl Scan {
    /// Reads all tables of the store. One that cannot be read supplies nothing.
    pub(super) fn of(directory: &Path) -> Self {
        let mut locations = BTreeMap::new();
        for path in tables_oldest_first(directory) {
            let Ok(bytes) = fs::read(&path) else { continue };
            let table = Arc::<Path>::from(path);
            for (key, value) in (Records {
                table: &bytes,
                rest: &bytes,
                key: Vec::new(),
                in_block: 0,
            }) {
                if keys::is_intact_or_correctable(&key, &bytes[value.clone()]) {
                    locations.insert(
                        key,
                        Location {
                            table: table.clone(),
                            value,
                        },
                    );
                }
            }
        }
        Self(locations)
    }

    pub(super) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let location = self.0.get(key)?;
        let mut value = vec![0; location.value.len()];
        let table = File::open(&location.table).ok()?;
        table
            .read_exact_at(&mut value, location.value.start as u64)
            .ok()?;
        Some(value)
    }
}

fn tables_oldest_first(directory: &Path) -> BTreeSet<PathBuf> {
    let Ok(files) = fs::read_dir(directory) else {
        return BTreeSet::new();
    };
    let tables = files
        .flatten()
        .filter(|file| file.file_name().to_string_lossy().ends_with(TABLE_SUFFIX));
    tables.map(|file| file.path()).collect()
}

impl Records<'_> {
    fn take_len(&mut self) -> Option<usize> {
        prost::decode_length_delimiter(&mut self.rest).ok()
    }
}

impl Iterator for Records<'_> {
    type Item = (Vec<u8>, Range<usize>);

    fn next(&mut self) -> Option<Self::Item> {
        // No record begins as the first restart does, because no key is empty.
        if self.rest.starts_with(&[0; RESTART_LEN]) {
            let restarts = self.in_block.div_ceil(RESTART_INTERVAL);
            self.rest
                .split_off(..restarts * RESTART_LEN + BLOCK_TRAILER_LEN)?;
            self.in_block = 0;
        }

        let shared_len = self.take_len()?;
        let rest_len = self.take_len()?;
        let value_len = self.take_len()?;
        self.key = [
            self.key.get(..shared_len)?,
            self.rest.split_off(..rest_len)?,
        ]
        .concat();
        let value_start = self.table.len() - self.rest.len();
        self.rest.split_off(..value_len)?;
        self.in_block += 1;

        let key_len = self.key.len().checked_sub(KEY_SUFFIX_LEN)?;
        Some((
            self.key[..key_len].to_vec(),
            value_start..value_start + value_len,
        ))
    }
}
