//! Finds the [journals](crate::journal) in a blob file or in the ring, also behind damage.
//!
//! A journal is a record with synced copies of recent writes. The ring is the file that holds the
//! journals of writes without blob records.

use std::borrow::Cow;

use bytes::Buf as _;

use super::logged::LoggedWrite;
use crate::blob_files::{self, RECORD_HEADER_LEN};
use crate::keys;
use crate::write_stamp::{StoreId, WriteStamp};

/// A journal record (a synced copy of consecutive writes) that recovery has found intact, or could
/// correct.
pub(super) struct FoundJournal {
    /// Consecutive writes, and at least one. Only the last can have records in a blob file.
    pub(super) writes: Vec<LoggedWrite>,
    /// Whether a blob record of the journal's last write is unreadable, so that the sync of that
    /// write may not have completed. Only meaningful for a journal in a blob file.
    pub(super) has_unreadable_blob_record: bool,
}

/// A record of a blob file or of the ring, as it was written.
struct Record<'a> {
    key: Vec<u8>,
    value: Cow<'a, [u8]>,
}

impl FoundJournal {
    /// The stamp of the journal's last write, which is the write whose sync wrote the journal.
    pub(super) fn last_write_stamp(&self) -> WriteStamp {
        self.writes.last().expect("a journal has a write").stamp
    }
}

impl Record<'_> {
    fn len(&self) -> usize {
        RECORD_HEADER_LEN + self.key.len() + self.value.len()
    }
}

/// Finds the readable journals in `file` from the offset `start` on, skipping damaged parts.
pub(super) fn find_journals(
    file: &[u8],
    mut start: usize,
    store_id: &StoreId,
) -> Vec<FoundJournal> {
    let mut found = Vec::new();
    let mut has_skipped = false;
    while start < file.len() {
        let readable = read_record_at(file, start);
        let Some(record) = readable else {
            has_skipped = true;
            start = next_journal_offset(file, start + 1, store_id);
            continue;
        };

        if record.key == store_id
            && let Some(writes) =
                decode_writes(blob_files::payload_of_verified_value(&record.value))
        {
            // The skipped damage may belong to an earlier write, so check the last write's own
            // records.
            let last_write = writes.last().expect("a journal has a write");
            let records_start = last_write.stamp.blob_offset as usize;
            let has_unreadable_blob_record =
                has_skipped && !are_records_readable(file, records_start, start);
            found.push(FoundJournal {
                writes,
                has_unreadable_blob_record,
            });
            has_skipped = false;
        }
        start += record.len();
    }
    found
}

/// The store's id, if `ring` begins with a readable journal.
pub(super) fn store_id_in(ring: &[u8]) -> Option<StoreId> {
    read_record_at(ring, 0)?.key.try_into().ok()
}

/// Decodes the `payload` of a journal. `None` unless it has one or more writes, with the numbers
/// that it announces.
fn decode_writes(mut payload: &[u8]) -> Option<Vec<LoggedWrite>> {
    let first_number = payload.try_get_u64_le().ok()?;
    let mut writes = Vec::new();
    for number in first_number.. {
        let len = payload.try_get_u32_le().ok()?;
        let write = LoggedWrite::decode(payload.split_off(..len as usize)?)?;
        if write.stamp.number != number {
            return None;
        }
        writes.push(write);
        if payload.is_empty() {
            break;
        }
    }
    Some(writes)
}

/// The offset of the first journal record's header from `start` on, or else the end of `file`. Only
/// journal records are searched for, by the store's id: a client's message could imitate any other
/// record.
fn next_journal_offset(file: &[u8], start: usize, store_id: &StoreId) -> usize {
    let mut heads = file[start..].windows(RECORD_HEADER_LEN + store_id.len());
    let distance =
        heads.position(|head| usize::from(head[0]) == store_id.len() && head.ends_with(store_id));
    distance.map_or(file.len(), |distance| start + distance)
}

/// Whether readable records fill `file` from `start` to `end`.
fn are_records_readable(file: &[u8], mut start: usize, end: usize) -> bool {
    while start < end {
        let Some(record) = read_record_at(file, start) else {
            return false;
        };
        start += record.len();
    }
    start == end
}

/// Reads the record at `start`; `None` if it is beyond correction. Small damage to its value is
/// corrected from the parity, and one flipped bit in its header or key is found with the checksum.
fn read_record_at(file: &[u8], start: usize) -> Option<Record<'_>> {
    let (&header, after_header) = file.get(start..)?.split_first_chunk()?;
    if let Some((key, value)) = blob_files::split_record(header, after_header) {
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
    record_with_corrected_header(header, after_header)
}

/// The key for which `value` is intact, if it differs from `key` in one bit.
fn corrected_key(key: &[u8], value: &[u8]) -> Option<Vec<u8>> {
    for bit in 0..8 * key.len() {
        let mut candidate = key.to_vec();
        flip_bit(&mut candidate, bit);
        if keys::decode_record(&candidate, value).is_some() {
            return Some(candidate);
        }
    }
    None
}

/// The intact record at the start of `after_header`, if its header differs from `header` in one
/// bit.
fn record_with_corrected_header(
    header: [u8; RECORD_HEADER_LEN],
    after_header: &[u8],
) -> Option<Record<'_>> {
    for bit in 0..8 * RECORD_HEADER_LEN {
        let mut candidate = header;
        flip_bit(&mut candidate, bit);
        if let Some((key, value)) = blob_files::split_record(candidate, after_header)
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

fn flip_bit(bytes: &mut [u8], bit: usize) {
    bytes[bit / 8] ^= 1 << (bit % 8);
}
