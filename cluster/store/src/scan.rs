//! Finds records in blob files and tables without RocksDB, which refuses a whole file if its footer or index is damaged.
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
    /// Reads all files of the store, the newest last.
    pub(super) fn of(directory: &Path) -> Self {
        let files = fs::read_dir(directory).into_iter().flatten().flatten().map(|file| Arc::<Path>::from(file.path()));
        let mut places = BTreeMap::new();
        for path in files.collect::<BTreeSet<_>>() {
            let records = match path.extension().and_then(|ending| ending.to_str()) {
                Some("blob") => blob_records,
                Some("sst") => table_records,
                _ => continue,
            };
            let bytes = fs::read(&path).unwrap_or_default();
            for (key, place) in records(&bytes) {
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

/// The entries and bodies of a blob file. Each is `key_len:u64 value_len:u64`, 16 more bytes, the key and the value.
fn blob_records(file: &[u8]) -> Vec<(Vec<u8>, Range<usize>)> {
    let record = |at: usize| {
        let is_next = |len: &usize| file[at..].starts_with(&(*len as u64).to_le_bytes());
        let key_len = [keys::ENTRY_KEY_LEN, keys::BODY_KEY_LEN].into_iter().find(is_next)?;
        let (len, rest) = file[at + size_of::<u64>()..].split_first_chunk()?;
        let (key, rest) = rest.get(16..)?.split_at_checked(key_len)?;
        let value = rest.get(..usize::try_from(u64::from_le_bytes(*len)).ok()?)?;
        let start = file.len() - rest.len();
        Some((key.to_vec(), start..start + value.len()))
    };
    // A damaged value is passed over too: the body of a message could look like a record.
    let next = |from| (from..file.len()).find_map(record);
    std::iter::successors(next(0), |(_, place)| next(place.end)).collect()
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
