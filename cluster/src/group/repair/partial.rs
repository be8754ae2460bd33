//! A *partial entry*: the internal entry that replaces a damaged one of which some parts are lost
//! in every copy. The lost byte ranges are its *holes*.
//!
//! ```text
//! payload = 03 version:u16 count:u32 (start:u32 end:u32)*count original      little-endian
//! ```
//!
//! `original` is the state machine's payload, whose message bodies may be wrong within the listed
//! holes. Replicas that apply a partial entry must all have the same one, so only one of them
//! builds it. A replica that had already applied the undamaged entry only reads messages from the
//! partial one.

use std::ops::Range;

use bytes::{Buf as _, BufMut as _};

use crate::group::entry::{INTERNAL_ENTRY_VERSION, decode_entry, machine_payload};
use crate::log::LogEntry;
use crate::log::remains::DamagedEntry;

/// The first byte of the payload of a partial entry.
const PARTIAL_ENTRY_TAG: u8 = 3;

/// The decoded data of a normal log entry, as the state machine gets it. For a partial entry, which
/// replaces a damaged one, these are the version and the payload of the damaged entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::group) struct EntryContent<'a> {
    pub(in crate::group) version: u16,
    pub(in crate::group) time_ms: u64,
    pub(in crate::group) payload: &'a [u8],
    /// The byte ranges of `payload` in which message bodies are lost. Empty for an intact entry.
    pub(in crate::group) lost_ranges: Vec<Range<usize>>,
}

impl<'a> EntryContent<'a> {
    /// Decodes the data of a normal entry, whole or partial. Returns `None` for an empty entry.
    pub(in crate::group) fn decode(data: &'a [u8]) -> Option<Self> {
        let entry = decode_entry(data)?;
        if entry.version == INTERNAL_ENTRY_VERSION
            && let Some(fields) = entry.payload.strip_prefix(&[PARTIAL_ENTRY_TAG])
            && let Some(content) = Self::decode_partial(entry.time_ms, fields)
        {
            return Some(content);
        }
        Some(Self {
            version: entry.version,
            time_ms: entry.time_ms,
            payload: entry.payload,
            lost_ranges: Vec::new(),
        })
    }

    /// Whether this entry takes the place of one that was lost before it was applied.
    pub(in crate::group) fn stands_for_lost_entry(&self) -> bool {
        self.version == INTERNAL_ENTRY_VERSION && self.payload == super::LOST_ENTRY_PAYLOAD
    }

    /// Decodes the `fields` after the tag of a partial entry. Returns `None` if they are cut short.
    fn decode_partial(time_ms: u64, mut fields: &'a [u8]) -> Option<Self> {
        let version = fields.try_get_u16_le().ok()?;
        let hole_count = fields.try_get_u32_le().ok()?;
        let mut lost_ranges = Vec::new();
        for _ in 0..hole_count {
            let start = fields.try_get_u32_le().ok()? as usize;
            let end = fields.try_get_u32_le().ok()? as usize;
            lost_ranges.push(start..end);
        }
        Some(Self {
            version,
            time_ms,
            payload: fields,
            lost_ranges,
        })
    }
}

/// Whether `entry` is a partial entry, which lists lost ranges of its payload.
pub(super) fn is_partial(entry: &LogEntry) -> bool {
    EntryContent::decode(&entry.data).is_some_and(|content| !content.lost_ranges.is_empty())
}

/// Whether a repair has given up all or a part of the entry whose place `entry` takes.
pub(super) fn has_lost_content(entry: &LogEntry) -> bool {
    EntryContent::decode(&entry.data)
        .is_some_and(|content| content.stands_for_lost_entry() || !content.lost_ranges.is_empty())
}

/// Builds the entry that replaces a damaged one: it has the intact parts (`remains`), and lists the
/// lost byte ranges. The damaged entry may be such a partial entry itself.
///
/// Returns `None` if the entry is not for the machine, or if the damage is not all in its payload.
pub(super) fn build_partial_entry(remains: &DamagedEntry) -> Option<LogEntry> {
    let entry = &remains.entry;
    machine_payload(entry)?;
    let content = EntryContent::decode(&entry.data)?;

    // The holes of the remains count from the start of the data, and those of a partial entry from
    // the start of the payload.
    let payload_offset = entry.data.len() - content.payload.len();
    let mut holes = content.lost_ranges;
    for hole in &remains.damaged_ranges {
        let start = hole.start.checked_sub(payload_offset)?;
        let end = hole.end.checked_sub(payload_offset)?;
        holes.push(start..end);
    }

    let mut data = Vec::new();
    data.put_u16_le(INTERNAL_ENTRY_VERSION);
    data.put_u64_le(content.time_ms);
    data.put_u8(PARTIAL_ENTRY_TAG);
    data.put_u16_le(content.version);
    data.put_u32_le(holes.len() as u32);
    for hole in holes {
        data.put_u32_le(hole.start as u32);
        data.put_u32_le(hole.end as u32);
    }
    data.put_slice(content.payload);
    Some(LogEntry {
        data: data.into(),
        ..*entry
    })
}
