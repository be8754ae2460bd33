//! The format of the data of a normal log entry.
//!
//! ```text
//! data = version:u16 time_ms:u64 payload      little-endian
//! ```
//!
//! The payload is for the machine, unless the version is [`INTERNAL_ENTRY_VERSION`]. An entry
//! without any data is *empty*: a new leader appends one, for example.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use raft::eraftpb::EntryType;

use super::repair::EntryContent;
use crate::log::LogEntry;

/// The length of an entry's header in bytes: its version and its time.
pub(super) const ENTRY_HEADER_LEN: usize = 10;

/// The version that marks the group's internal entries, which are not applied to the machine. The
/// first byte of their payload says which kind they are.
pub(super) const INTERNAL_ENTRY_VERSION: u16 = 0;

/// The payload of a log entry with its timestamp, as `GroupCore::read_payload` reads it back from
/// the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryPayload {
    /// The entry's timestamp, which the machine got as [`crate::machine::Meta::timestamp_ms`].
    pub time_ms: u64,
    /// The bytes that were proposed.
    pub data: Bytes,
    /// The ranges of `data` that are lost on every replica. Empty if the entry is intact.
    pub lost_ranges: Vec<Range<usize>>,
}

/// The data of a normal entry, split into the fields of its header and its payload.
pub(super) struct EntryData<'a> {
    pub(super) version: u16,
    pub(super) time_ms: u64,
    pub(super) payload: &'a [u8],
}

/// Encodes the data of a normal entry whose payload is the concatenation of `parts`.
pub(super) fn encode_entry(version: u16, time_ms: u64, parts: &[Bytes]) -> Vec<u8> {
    let payload_len: usize = parts.iter().map(Bytes::len).sum();
    let mut data = Vec::with_capacity(ENTRY_HEADER_LEN + payload_len);
    data.put_u16_le(version);
    data.put_u64_le(time_ms);
    for part in parts {
        data.extend_from_slice(part);
    }
    data
}

/// Decodes the data of a normal entry. Returns `None` for an empty entry.
pub(super) fn decode_entry(data: &[u8]) -> Option<EntryData<'_>> {
    let (mut header, payload) = data.split_at_checked(ENTRY_HEADER_LEN)?;
    let version = header.get_u16_le();
    let time_ms = header.get_u64_le();
    Some(EntryData {
        version,
        time_ms,
        payload,
    })
}

/// Whether `entry` is a normal entry, rather than a membership change.
pub(super) fn is_normal(entry: &LogEntry) -> bool {
    entry.kind == EntryType::EntryNormal as u8
}

/// Returns the part of an entry's data that the machine applies, which is always its end. Returns
/// `None` for an empty entry, an internal entry or a membership change.
pub fn machine_payload(entry: &LogEntry) -> Option<&[u8]> {
    let content = EntryContent::decode(&entry.data)?;
    let is_for_machine = is_normal(entry) && content.version != INTERNAL_ENTRY_VERSION;
    is_for_machine.then_some(content.payload)
}
