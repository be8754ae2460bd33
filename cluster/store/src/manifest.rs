//! Finds a manifest that has lost its end.
//!
//! RocksDB takes that for a write that a power cut has torn, and deletes the files that the lost records had added. So a
//! file of ours says how long the manifest was when it was last known to be synced. If that file is old or invalid, the
//! check is only weaker.

use std::fs;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::Error;
use super::journal::read_for_check;

/// The file's name in the store's directory. It holds the manifest's name and length, twice.
const FILE: &str = "LENGTH-SYNCED";
/// A manifest or a write-ahead log consists of blocks of this size, which hold records: `crc:u32 len:u16 type:u8 data`.
pub(super) const BLOCK: usize = 32 << 10;
const HEADER_LEN: usize = 7;

fn current(directory: &Path) -> Option<String> {
    Some(fs::read_to_string(directory.join("CURRENT")).ok()?.trim().to_owned())
}

/// Records the manifest's present length, if that has changed.
pub(super) fn record(directory: &Path) -> Option<()> {
    let name = current(directory)?;
    let manifest = fs::File::open(directory.join(&name)).ok()?;
    let len = manifest.metadata().ok()?.len();
    let text = format!("{name} {len}\n").repeat(2);
    if fs::read_to_string(directory.join(FILE)).is_ok_and(|known| known == text) {
        return Some(());
    }
    manifest.sync_data().ok()?;
    // A record that is being written, or that has not fitted on the disk, may never be completed.
    let mut last_block = vec![0; len as usize % BLOCK];
    manifest.read_exact_at(&mut last_block, len - len % BLOCK as u64).ok()?;
    (!last_block.is_empty() && intact_len(&last_block) == last_block.len())
        .then(|| fs::write(directory.join(FILE), text).ok())?
}

/// Whether the manifest's intact records end before the recorded length.
pub(super) fn is_cut(directory: &Path) -> Result<bool, Error> {
    let read = |name: &str| read_for_check(&directory.join(name));
    let text = String::from_utf8(read(FILE)?).unwrap_or_default();
    let line = text.trim().split_once('\n').filter(|(one, other)| one == other);
    let Some((name, len)) = line.and_then(|(line, _)| line.split_once(' ')) else { return Ok(false) };
    Ok(read("CURRENT")?.trim_ascii() == name.as_bytes() && intact_len(&read(name)?) < len.parse().unwrap_or(0))
}

/// The length of the intact records with which a manifest begins.
fn intact_len(file: &[u8]) -> usize {
    let is_intact = |record: &Range<usize>| file[record.start..].starts_with(&checksum(&file[record.clone()]));
    std::iter::successors(Some(0), |end| Some(record_after(file, *end).filter(is_intact)?.end)).last().unwrap_or(0)
}

/// The place of the record that follows the one that ends at `end`, if it is whole.
pub(super) fn record_after(file: &[u8], end: usize) -> Option<Range<usize>> {
    let start = if BLOCK - end % BLOCK < HEADER_LEN { end.next_multiple_of(BLOCK) } else { end };
    let &[.., low, high, 1..=u8::MAX] = file.get(start..start + HEADER_LEN)? else { return None };
    let end = start + HEADER_LEN + usize::from(u16::from_le_bytes([low, high]));
    (end <= file.len().min((start + 1).next_multiple_of(BLOCK))).then_some(start..end)
}

/// The checksum with which an intact `record` begins.
pub(super) fn checksum(record: &[u8]) -> [u8; 4] {
    crc32c::crc32c(&record[HEADER_LEN - 1..]).rotate_right(15).wrapping_add(0xa282_ead8).to_le_bytes()
}

/// Writes RocksDB's file `CURRENT` anew if it names no manifest. It holds nothing but that name.
pub(super) fn restore_current(directory: &Path) -> Option<()> {
    let names = fs::read_dir(directory).ok()?.filter_map(|file| file.ok()?.file_name().into_string().ok());
    let lines = names.filter_map(|name| Some((name.strip_prefix("MANIFEST-")?.parse::<u64>().ok()?, name + "\n")));
    let lines: Vec<_> = lines.collect();
    match fs::read(directory.join("CURRENT")) {
        Ok(current) if lines.iter().any(|(_, line)| line.as_bytes() == current) => None,
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => None,
        _ => fs::write(directory.join("CURRENT"), &lines.iter().max()?.1).ok(),
    }
}
