//! Finds the [journals](crate::journal) in a blob file or in the ring, also behind damage.
//!
//! A journal is a record with synced copies of recent writes. The ring is the file that holds the
//! journals of writes without blob records.

use std::borrow::Cow;

use bytes::Buf as _;

use super::logged::LoggedWrite;
use crate::files::{self, HEADER_LEN};
use crate::keys;
use crate::mark::{Mark, StoreId};

/// A journal record (a synced copy of consecutive writes) that recovery has found intact, or could
/// correct.
pub(super) struct FoundJournal {
    /// Consecutive writes, and at least one. Only the last can have records in a blob file.
    pub(super) writes: Vec<LoggedWrite>,
    /// Whether a blob record of the journal's last write is unreadable, so that the sync of that
    /// write may not have completed. Only meaningful for a journal in a blob file.
    pub(super) lacks_records: bool,
}

/// A record of a blob file or of the ring, as it was written.
struct Record<'a> {
    key: Vec<u8>,
    value: Cow<'a, [u8]>,
}

impl FoundJournal {
    /// The mark of the journal's last write, which is the write whose sync wrote the journal.
    pub(super) fn last(&self) -> Mark {
        self.writes.last().expect("a journal has a write").mark
    }
}

impl Record<'_> {
    fn len(&self) -> usize {
        HEADER_LEN + self.key.len() + self.value.len()
    }
}

/// Finds the readable journals in `file` from the offset `start` on, skipping damaged parts.
pub(super) fn find(file: &[u8], mut start: usize, store_id: &StoreId) -> Vec<FoundJournal> {
    let mut found = Vec::new();
    let mut has_skipped = false;
    while start < file.len() {
        let readable = record_at(file, start);
        let Some(record) = readable else {
            has_skipped = true;
            start = next_journal(file, start + 1, store_id);
            continue;
        };

        if record.key == store_id
            && let Some(writes) = decode_writes(files::payload(&record.value))
        {
            // What was skipped may also belong to an earlier write.
            let last_write = writes.last().expect("a journal has a write");
            let records_start = last_write.mark.offset as usize;
            let lacks_records = has_skipped && !are_readable(file, records_start, start);
            found.push(FoundJournal {
                writes,
                lacks_records,
            });
            has_skipped = false;
        }
        start += record.len();
    }
    found
}

/// The store's id, if `ring` begins with a readable journal.
pub(super) fn store_id_in(ring: &[u8]) -> Option<StoreId> {
    record_at(ring, 0)?.key.try_into().ok()
}

/// Decodes the `payload` of a journal. `None` unless it has one or more writes, with the numbers
/// that it announces.
fn decode_writes(mut payload: &[u8]) -> Option<Vec<LoggedWrite>> {
    let first_number = payload.try_get_u64_le().ok()?;
    let mut writes = Vec::new();
    for number in first_number.. {
        let len = payload.try_get_u32_le().ok()?;
        let write = LoggedWrite::decode(payload.split_off(..len as usize)?)?;
        if write.mark.number != number {
            return None;
        }
        writes.push(write);
        if payload.is_empty() {
            break;
        }
    }
    Some(writes)
}

/// The offset of the next header of a journal from `start` on, or else the end of `file`.
/// Other records are not searched for: a client's message could look like one.
fn next_journal(file: &[u8], start: usize, store_id: &StoreId) -> usize {
    let mut heads = file[start..].windows(HEADER_LEN + store_id.len());
    let distance =
        heads.position(|head| usize::from(head[0]) == store_id.len() && head.ends_with(store_id));
    distance.map_or(file.len(), |distance| start + distance)
}

/// Whether readable records fill `file` from `start` to `end`.
fn are_readable(file: &[u8], mut start: usize, end: usize) -> bool {
    while start < end {
        let Some(record) = record_at(file, start) else {
            return false;
        };
        start += record.len();
    }
    start == end
}

/// Reads the record at `start`; `None` if it is beyond correction. Small damage to its value is
/// corrected from the parity, and one flipped bit in its header or key is found with the checksum.
fn record_at(file: &[u8], start: usize) -> Option<Record<'_>> {
    let (&header, after_header) = file.get(start..)?.split_first_chunk()?;
    if let Some((key, value)) = files::split_record(header, after_header) {
        if keys::decode_record(key, value).is_some() {
            return Some(Record {
                key: key.to_vec(),
                value: Cow::Borrowed(value),
            });
        }
        if let Some(corrected) = keys::correct_record(key, value) {
            return Some(Record {
                key: key.to_vec(),
                value: Cow::Owned(corrected),
            });
        }
        if let Some(key) = corrected_key(key, value) {
            return Some(Record {
                key,
                value: Cow::Borrowed(value),
            });
        }
    }
    with_corrected_header(header, after_header)
}

/// The key for which `value` is intact, if it differs from `key` in one bit.
fn corrected_key(key: &[u8], value: &[u8]) -> Option<Vec<u8>> {
    for bit in 0..8 * key.len() {
        let mut candidate = key.to_vec();
        flip(&mut candidate, bit);
        if keys::decode_record(&candidate, value).is_some() {
            return Some(candidate);
        }
    }
    None
}

/// The intact record at the start of `after_header`, if its header differs from `header` in one
/// bit.
fn with_corrected_header(header: [u8; HEADER_LEN], after_header: &[u8]) -> Option<Record<'_>> {
    for bit in 0..8 * HEADER_LEN {
        let mut candidate = header;
        flip(&mut candidate, bit);
        if let Some((key, value)) = files::split_record(candidate, after_header)
            && keys::decode_record(key, value).is_some()
        {
            return Some(Record {
                key: key.to_vec(),
                value: Cow::Borrowed(value),
            });
        }
    }
    None
}

fn flip(bytes: &mut [u8], bit: usize) {
    bytes[bit / 8] ^= 1 << (bit % 8);
}
