//! Detects that RocksDB's manifest has lost its last records.
//!
//! RocksDB takes such a loss for a write that a power cut has torn, and deletes the files that the
//! lost records had added. So a file of ours says how long the manifest was when it was last known
//! to be synced. If that file is old or invalid, the check is only weaker.

use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::{fs, io};

use super::Error;
use super::framing::{BLOCK_LEN, intact_prefix_len};
use super::recovery::UnreadablePolicy;

/// The name of the file in which the store records how long RocksDB's manifest was at its last
/// sync. It holds a line with the manifest's name and length, twice.
const SYNCED_LENGTH_FILE: &str = "LENGTH-SYNCED";
/// The name of RocksDB's file with the manifest's name.
pub(super) const CURRENT_FILE: &str = "CURRENT";
/// The name of a manifest is this and a number.
pub(super) const MANIFEST_FILE_PREFIX: &str = "MANIFEST-";

/// Syncs the manifest and records its length, if that has changed. A failure is only logged.
pub(super) fn record_synced_len(directory: &Path) {
    if let Err(error) = try_record_synced_len(directory) {
        tracing::debug!(%error, "the manifest's length is not recorded");
    }
}

fn try_record_synced_len(directory: &Path) -> io::Result<()> {
    let current = fs::read_to_string(directory.join(CURRENT_FILE))?;
    let name = current.trim();
    let manifest = fs::File::open(directory.join(name))?;
    let len = manifest.metadata()?.len();
    let text = format!("{name} {len}\n").repeat(2);
    if fs::read_to_string(directory.join(SYNCED_LENGTH_FILE)).is_ok_and(|known| known == text) {
        return Ok(());
    }
    manifest.sync_data()?;

    // Record the length only if the manifest ends with a whole record. One that is being written,
    // or that has not fitted on the disk, may never be completed.
    let mut last_block = vec![0; len as usize % BLOCK_LEN];
    let last_block_start = len - last_block.len() as u64;
    manifest.read_exact_at(&mut last_block, last_block_start)?;
    if last_block.is_empty() || intact_prefix_len(&last_block) < last_block.len() {
        return Ok(());
    }
    fs::write(directory.join(SYNCED_LENGTH_FILE), text)
}

/// Whether RocksDB's manifest has lost synced records: its intact records end before the length
/// that was recorded for it.
pub(super) fn is_truncated(directory: &Path, unreadable: UnreadablePolicy) -> Result<bool, Error> {
    let recorded = unreadable.read_file(&directory.join(SYNCED_LENGTH_FILE))?;
    let Some((name, synced_len)) = decode_name_and_length(&recorded) else {
        return Ok(false);
    };
    let current = unreadable.read_file(&directory.join(CURRENT_FILE))?;
    // RocksDB may have begun another manifest since.
    if current.trim_ascii() != name.as_bytes() {
        return Ok(false);
    }
    let manifest = unreadable.read_file(&directory.join(name))?;
    Ok(intact_prefix_len(&manifest) < synced_len)
}

/// The manifest's name and length in the `content` of [`SYNCED_LENGTH_FILE`], if its two lines
/// agree.
fn decode_name_and_length(content: &[u8]) -> Option<(&str, usize)> {
    let (line, copy) = str::from_utf8(content).ok()?.trim().split_once('\n')?;
    if line != copy {
        return None;
    }
    let (name, len) = line.split_once(' ')?;
    Some((name, len.parse().ok()?))
}

/// Repairs the file [`CURRENT_FILE`]: unless it names an existing manifest, it gets the name of the
/// latest one.
pub(super) fn repair_current_file(directory: &Path) -> io::Result<()> {
    let mut manifests = Vec::new();
    for file in fs::read_dir(directory)? {
        let name = file?.file_name().to_string_lossy().into_owned();
        if let Some(Ok(number)) = name
            .strip_prefix(MANIFEST_FILE_PREFIX)
            .map(str::parse::<u64>)
        {
            manifests.push((number, name + "\n"));
        }
    }

    let current = match fs::read(directory.join(CURRENT_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        current => current?,
    };
    if manifests.iter().any(|(_, line)| line.as_bytes() == current) {
        return Ok(());
    }
    match manifests.iter().max() {
        Some((_, line)) => fs::write(directory.join(CURRENT_FILE), line),
        None => Ok(()),
    }
}
