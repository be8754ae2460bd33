//! Damaged log entries: which of their bytes are intact, and how the damage is confined to the
//! message bodies that it has hit.
//!
//! ```text
//! outline = (len:varint byte*len body_len:varint)*
//! ```
//!
//! An entry's *outline* is its data without its message [bodies](FindBodies). A store keeps spare
//! copies of it, because one damaged header would hide all that follows. No search for the next
//! header is safe: a body can look like one. A *hole* is a byte range of the data that may be
//! wrong.

use std::ops::Range;

use prost::encoding::{decode_varint, encode_varint};

use super::LogEntry;
use super::bodies::FindBodies;
use crate::GroupId;

/// A damaged log entry, with the byte ranges of its data that may be wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedEntry {
    /// The entry. Its data has the original length, with arbitrary bytes in the damaged ranges.
    pub entry: LogEntry,
    /// The ranges of the entry's data that may be wrong. [`DamagedEntry::restore_from_outline`]
    /// shrinks them to the message bodies that they overlap.
    pub damaged_ranges: Vec<Range<usize>>,
}

/// Encodes the outline of an entry: its data without the bodies that `find` reports, but with their
/// lengths. Without `find`, all its data counts as one body.
pub fn encode_entry_outline(group: GroupId, entry: &LogEntry, find: Option<FindBodies>) -> Vec<u8> {
    let mut outline = Vec::new();
    let mut previous_end = 0;
    let mut add_body = |body: Range<usize>, _name| {
        let before_body = &entry.data[previous_end..body.start];
        encode_varint(before_body.len() as u64, &mut outline);
        outline.extend_from_slice(before_body);
        encode_varint(body.len() as u64, &mut outline);
        previous_end = body.end;
    };

    let len = entry.data.len();
    match find {
        Some(find) => find(group, entry, &mut add_body),
        None => add_body(0..len, None),
    }
    // An empty body at the end adds what follows the last real one.
    add_body(len..len, None);
    outline
}

impl DamagedEntry {
    /// The entry, if no range of its data is damaged.
    pub fn into_intact_entry(self) -> Option<LogEntry> {
        self.damaged_ranges.is_empty().then_some(self.entry)
    }

    /// Overwrites the bytes around the message bodies from a spare copy, the entry's
    /// [`encode_entry_outline`], and shrinks each damaged range to the bodies in it. `None` if the
    /// outline does not fit the entry.
    pub fn restore_from_outline(mut self, mut outline: &[u8]) -> Option<Self> {
        let mut data = self.entry.data.to_vec();
        let mut bodies = Vec::new();
        let mut offset = 0_usize;
        while !outline.is_empty() {
            let before_body_len = decode_varint(&mut outline).ok()? as usize;
            let before_body = outline.split_off(..before_body_len)?;
            let body_len = decode_varint(&mut outline).ok()? as usize;

            let body_start = offset.checked_add(before_body_len)?;
            let body_end = body_start.checked_add(body_len)?;
            data.get_mut(offset..body_start)?
                .copy_from_slice(before_body);
            if body_len > 0 {
                bodies.push(body_start..body_end);
            }
            offset = body_end;
        }
        if offset != data.len() {
            return None;
        }

        self.entry.data = data.into();
        self.damaged_ranges = self
            .damaged_ranges
            .iter()
            .filter_map(|hole| shrink_to_bodies(hole, &bodies))
            .collect();
        Some(self)
    }

    /// Fills the damaged ranges from another copy of the same entry. Only ranges that are damaged
    /// in both copies remain holes. A copy with another length is ignored.
    pub fn merge(mut self, other: Self) -> Self {
        let len = self.entry.data.len();
        if other.entry.data.len() != len {
            return self;
        }

        let mut data = self.entry.data.to_vec();
        let mut common_holes = Vec::new();
        for hole in &self.damaged_ranges {
            let hole = hole.start.min(len)..hole.end.min(len);
            data[hole.clone()].copy_from_slice(&other.entry.data[hole.clone()]);

            for other_hole in &other.damaged_ranges {
                let overlap = hole.start.max(other_hole.start)..hole.end.min(other_hole.end);
                if !overlap.is_empty() {
                    common_holes.push(overlap);
                }
            }
        }
        self.entry.data = data.into();
        self.damaged_ranges = common_holes;
        self
    }
}

/// The part of `hole` from the first to the last of the ascending `bodies` that it overlaps; `None`
/// if it overlaps none.
fn shrink_to_bodies(hole: &Range<usize>, bodies: &[Range<usize>]) -> Option<Range<usize>> {
    let bodies_before = bodies.partition_point(|body| body.end <= hole.start);
    let later_bodies = &bodies[bodies_before..];
    let overlap_count = later_bodies.partition_point(|body| body.start < hole.end);
    let overlapping = &later_bodies[..overlap_count];

    let start = overlapping.first()?.start.max(hole.start);
    let end = overlapping.last()?.end.min(hole.end);
    Some(start..end)
}
