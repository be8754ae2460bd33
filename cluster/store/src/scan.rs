//! Finds records in SST tables without RocksDB, which refuses a whole file if its footer or index
//! is damaged.
//!
//! Removed records are found too, so a scan only supplies a record that is known to be needed.
//!
//! ```text
//! table  = block* index footer
//! block  = record* restart:u32* count:u32 kind:u8 crc:u32            the first restart is 0
//! record = shared_len:varint unshared_len:varint value_len:varint unshared_key_bytes value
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
/// A block has one restart point for each this many records.
const RESTART_INTERVAL: usize = 16;
const RESTART_POINT_LEN: usize = 4;
/// The length of what follows a block's restart points: their count, a kind and a checksum.
const BLOCK_TRAILER_LEN: usize = 9;

/// An index of the keys in a damaged store's SST tables, built by parsing the files without
/// RocksDB.
pub(super) struct TableScan {
    /// For each key, where its newest value lies that is intact or can be corrected.
    locations: BTreeMap<Vec<u8>, ValueLocation>,
}

struct ValueLocation {
    table_path: Arc<Path>,
    range: Range<usize>,
}

/// Iterates over the keys of a table, each with the range of its value in the file. Ends at the
/// first record that is malformed.
struct TableRecords<'a> {
    table_bytes: &'a [u8],
    unread_bytes: &'a [u8],
    /// The previous record's key, with its suffix. A key is stored without the prefix that it
    /// shares with the previous one.
    previous_key: Vec<u8>,
    /// The number of records that were read from the present block.
    block_record_count: usize,
}

impl TableScan {
    /// Reads all tables of the store in `directory`. One that cannot be read supplies nothing.
    pub(super) fn read(directory: &Path) -> Self {
        let mut locations = BTreeMap::new();
        for path in tables_oldest_first(directory) {
            let Ok(bytes) = fs::read(&path) else { continue };
            let table = Arc::<Path>::from(path);
            for (key, range) in TableRecords::new(&bytes) {
                if keys::is_intact_or_correctable(&key, &bytes[range.clone()]) {
                    let table_path = table.clone();
                    locations.insert(key, ValueLocation { table_path, range });
                }
            }
        }
        Self { locations }
    }

    /// Reads the value that the scan has found for `key`; `None` if there is none, or the read
    /// fails.
    pub(super) fn read_value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let location = self.locations.get(key)?;
        let mut value = vec![0; location.range.len()];
        let table = File::open(&location.table_path).ok()?;
        table
            .read_exact_at(&mut value, location.range.start as u64)
            .ok()?;
        Some(value)
    }
}

/// The paths of the tables in `directory`. RocksDB numbers them in the order of their creation.
fn tables_oldest_first(directory: &Path) -> BTreeSet<PathBuf> {
    let Ok(files) = fs::read_dir(directory) else {
        return BTreeSet::new();
    };
    let tables = files
        .flatten()
        .filter(|file| file.file_name().to_string_lossy().ends_with(TABLE_SUFFIX));
    tables.map(|file| file.path()).collect()
}

impl<'a> TableRecords<'a> {
    fn new(table_bytes: &'a [u8]) -> Self {
        Self {
            table_bytes,
            unread_bytes: table_bytes,
            previous_key: Vec::new(),
            block_record_count: 0,
        }
    }

    fn take_varint(&mut self) -> Option<usize> {
        prost::decode_length_delimiter(&mut self.unread_bytes).ok()
    }

    fn take_bytes(&mut self, len: usize) -> Option<&'a [u8]> {
        self.unread_bytes.split_off(..len)
    }
}

impl Iterator for TableRecords<'_> {
    type Item = (Vec<u8>, Range<usize>);

    fn next(&mut self) -> Option<Self::Item> {
        // A block's records end at its first restart point, which is four zero bytes. No record
        // begins with those, because no key is empty.
        let is_end_of_block = self.unread_bytes.starts_with(&[0; RESTART_POINT_LEN]);
        if is_end_of_block {
            let restarts = self.block_record_count.div_ceil(RESTART_INTERVAL);
            self.take_bytes(restarts * RESTART_POINT_LEN + BLOCK_TRAILER_LEN)?;
            self.block_record_count = 0;
        }

        let shared_len = self.take_varint()?;
        let unshared_len = self.take_varint()?;
        let value_len = self.take_varint()?;

        let unshared = self.take_bytes(unshared_len)?;
        let shared = self.previous_key.get(..shared_len)?;
        let key_with_suffix = [shared, unshared].concat();
        let key_len = key_with_suffix.len().checked_sub(KEY_SUFFIX_LEN)?;
        let key = key_with_suffix[..key_len].to_vec();

        let value_start = self.table_bytes.len() - self.unread_bytes.len();
        self.take_bytes(value_len)?;

        self.previous_key = key_with_suffix;
        self.block_record_count += 1;
        Some((key, value_start..value_start + value_len))
    }
}
