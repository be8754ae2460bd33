//! What is left of a damaged entry, and the outline that confines the damage to the bodies that it
//! has hit.
//!
//! ```text
//! outline = (len:varint byte*len body_len:varint)*
//! ```
//!
//! An entry's *outline* is its data without its [bodies](FindBodies). A store keeps spare copies of
//! it, because one damaged header would hide all that follows. No search for the next header is
//! safe: a body can look like one.

use std::ops::Range;

use prost::encoding::{decode_varint, encode_varint};

use super::LogEntry;
use super::bodies::FindBodies;
use crate::GroupId;

/// A damaged entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remains {
    /// The entry, with its whole length.
    pub entry: LogEntry,
    /// The ranges of its data that may be wrong. After [`Remains::restore`], only the bodies in
    /// them.
    pub holes: Vec<Range<usize>>,
}

/// The outline of an entry, for which the bytes of its bodies do not matter. Without `find`, all
/// its data is one body.
pub fn outline(group: GroupId, entry: &LogEntry, find: Option<FindBodies>) -> Vec<u8> {
    let mut outline = Vec::new();
    let mut done = 0;
    let len = entry.data.len();
    let mut add = |body: Range<usize>, _| {
        encode_varint((body.start - done) as u64, &mut outline);
        outline.extend_from_slice(&entry.data[done..body.start]);
        encode_varint(body.len() as u64, &mut outline);
        done = body.end;
    };
    match find {
        Some(find) => find(group, entry, &mut add),
        None => add(0..len, None),
    }
    add(len..len, None);
    outline
}

impl Remains {
    /// The entry, if it has no holes.
    pub fn whole(self) -> Option<LogEntry> {
        self.holes.is_empty().then_some(self.entry)
    }

    /// Puts the entry's [`outline`] back, and shrinks each hole to the bodies in it. `None` if the
    /// outline does not fit.
    pub fn restore(mut self, mut outline: &[u8]) -> Option<Self> {
        let mut data = self.entry.data.to_vec();
        let mut bodies = Vec::new();
        let mut done = 0_usize;
        while !outline.is_empty() {
            let len = decode_varint(&mut outline).ok()? as usize;
            data.get_mut(done..)?
                .get_mut(..len)?
                .copy_from_slice(outline.split_off(..len)?);
            let start = done + len;
            done = start.checked_add(decode_varint(&mut outline).ok()? as usize)?;
            bodies.extend((start < done).then_some(start..done));
        }
        let shrunk = self.holes.iter().filter_map(|hole| {
            let hit = &bodies[bodies.partition_point(|body| body.end <= hole.start)..];
            let hit = &hit[..hit.partition_point(|body| body.start < hole.end)];
            Some(hit.first()?.start.max(hole.start)..hit.last()?.end.min(hole.end))
        });
        self.holes = shrunk.collect();
        self.entry.data = data.into();
        (done == self.entry.data.len()).then_some(self)
    }

    /// Fills the holes from another copy of the same entry, as far as that is intact.
    pub fn merge(mut self, other: Self) -> Self {
        let len = self.entry.data.len();
        if other.entry.data.len() == len {
            let mut data = self.entry.data.to_vec();
            let mut holes = Vec::new();
            for hole in self
                .holes
                .iter()
                .map(|hole| hole.start.min(len)..hole.end.min(len))
            {
                data[hole.clone()].copy_from_slice(&other.entry.data[hole.clone()]);
                let overlaps = other
                    .holes
                    .iter()
                    .map(|theirs| hole.start.max(theirs.start)..hole.end.min(theirs.end));
                holes.extend(overlaps.filter(|overlap| !overlap.is_empty()));
            }
            self.entry.data = data.into();
            self.holes = holes;
        }
        self
    }
}
