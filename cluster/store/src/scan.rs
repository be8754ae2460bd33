//! Finds records in tables without RocksDB, which refuses a whole file if its footer or index is damaged.
//!
//! Removed records are found too, so a scan only supplies a record that is known to be needed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use super::keys;

/// In a table, each key ends with a sequence number and a type.
const KEY_SUFFIX_LEN: usize = 8;
/// A block of a table ends with a `u32` for each this many records, their count, a type and a checksum.
const RESTART_INTERVAL: usize = 16;
const BLOCK_TRAILER_LEN: usize = 9;

/// The file and the place of each value that is intact or can be corrected, by its key.
pub(super) struct Scan(BTreeMap<Vec<u8>, (Arc<Path>, Range<usize>)>);

impl Scan {
    /// Reads all tables of the store, the newest last.
    pub(super) fn of(directory: &Path) -> Self {
        let files = fs::read_dir(directory).into_iter().flatten().flatten().map(|file| Arc::<Path>::from(file.path()));
        let mut places = BTreeMap::new();
        let tables = files.filter(|path| path.extension().is_some_and(|ending| ending == "sst"));
        for path in tables.collect::<BTreeSet<_>>() {
            let bytes = fs::read(&path).unwrap_or_default();
            for (key, place) in table_records(&bytes) {
                let value = &bytes[place.clone()];
                if keys::decode_record(&key, value).is_some() || keys::corrected(&key, value).is_some() {
                    places.insert(key, (path.clone(), place));
                }
            }
        }
        Self(places)
    }

    pub(super) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let (path, place) = self.0.get(key)?;
        let mut value = vec![0; place.len()];
        File::open(path).and_then(|file| file.read_exact_at(&mut value, place.start as u64)).ok()?;
        Some(value)
    }
}

/// The records of a table, up to the first that makes no sense. Each has three varints: how much of its key it shares
/// with the previous one, and the lengths of the rest of the key and of the value, which follow.
fn table_records(file: &[u8]) -> Vec<(Vec<u8>, Range<usize>)> {
    let (mut rest, mut key, mut in_block) = (file, Vec::new(), 0_usize);
    let next = || {
        if rest.starts_with(&[0; 4]) {
            rest = rest.get(4 * std::mem::take(&mut in_block).div_ceil(RESTART_INTERVAL) + BLOCK_TRAILER_LEN..)?;
        }
        let mut len = || prost::decode_length_delimiter(&mut rest).ok();
        let (shared_len, key_len, value_len) = (len()?, len()?, len()?);
        key = [key.get(..shared_len)?, rest.split_off(..key_len)?].concat();
        rest.split_off(..value_len)?;
        in_block += 1;
        let end = file.len() - rest.len();
        Some((key[..key.len().checked_sub(KEY_SUFFIX_LEN)?].to_vec(), end - value_len..end))
    };
    std::iter::from_fn(next).collect()
}
