//! Decides when a store writes and deletes shared bodies: large parts that the entries of several groups have in common.
//!
//! A store keeps such a body in a record of its own, and a [`Reference`] in each entry that holds it. It joins them on
//! every read, so nothing above the store sees anything but whole entries. A damaged body is damage of each holder.
//!
//! Invariants:
//! - After each atomic write, a body is stored if and only if an entry holds it. So no crash can part the two.
//! - A new holder only relies on a body that the store has just verified, and otherwise writes it again. So the repair
//!   of one holder repairs all of them. Only a rebuild relies on bodies that it has merely written.
//! - No decision needs a read from the disk, for which all groups' writes would wait.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes};
pub use warren_proto::machine::BodyName;

use super::{LogEntry, Write};
use crate::GroupId;

/// A shorter body stays in its entries, because reading a record of its own costs at least a block of the disk.
pub const BODY_LEN_MIN: usize = 4 << 10;

/// Finds the ranges of an entry's data that other entries may have too, ascending and without overlap.
pub type FindBodies = fn(GroupId, &LogEntry) -> Vec<(Range<usize>, BodyName)>;

/// An entry's group, generation and index.
pub type Holder = (GroupId, u32, u64);

/// A body's name, CRC-32 and length. The latter two keep bodies apart if a fault has given them the same name.
pub type BodyKey = [u8; size_of::<BodyName>() + 2 * size_of::<u32>()];

/// What a stored entry has in place of a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reference {
    /// Where the body starts in the entry's whole data, in bytes.
    pub offset: u32,
    /// The body's key.
    pub key: BodyKey,
}

/// A change to a store's records of bodies and holders. No record is put while it exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Stores a body.
    PutBody(BodyKey, Bytes),
    /// Deletes a body.
    DeleteBody(BodyKey),
    /// Records that an entry holds a body, for [`Holders::insert`] after a restart.
    PutHolder(Holder, BodyKey),
    /// Deletes that record.
    DeleteHolder(Holder, BodyKey),
}

/// What a store must write atomically with a list of writes.
#[derive(Debug, Default)]
pub struct Plan {
    /// The references of each appended entry, in the order of the writes.
    pub references: Vec<Vec<Reference>>,
    /// To be carried out in order.
    pub changes: Vec<Change>,
}

/// Which of a store's entries hold which bodies. Takes about 30 bytes for each reference, and 100 for each body.
#[derive(Debug, Default)]
pub struct Holders {
    /// By group and generation. None is empty.
    logs: BTreeMap<(GroupId, u32), Held>,
    /// The number of each stored body's holders.
    counts: BTreeMap<Arc<BodyKey>, usize>,
}

/// The indexes of one log's holders, each with a body.
type Held = BTreeSet<(u64, Arc<BodyKey>)>;

impl Holders {
    /// Adds a holder. Returns whether it is new.
    pub fn insert(&mut self, (group, generation, index): Holder, key: BodyKey) -> bool {
        let count = self.counts.entry(Arc::new(key));
        let is_new = self.logs.entry((group, generation)).or_default().insert((index, count.key().clone()));
        *count.or_default() += usize::from(is_new);
        is_new
    }

    /// Takes note of `writes`. Without `find`, new entries stay whole. `is_intact` verifies a stored body, and says no if
    /// it would have to wait for that.
    pub fn plan(&mut self, writes: &[Write], find: Option<FindBodies>, is_intact: impl Fn(&BodyKey) -> bool) -> Plan {
        let (mut plan, mut verified) = (Plan::default(), BTreeSet::new());
        for write in writes {
            self.release_removed(write, &mut plan.changes);
            let Write::Append { group, generation, entries, .. } = write else { continue };
            for entry in entries {
                let holder = (*group, *generation, entry.index);
                let references = find.map_or_else(Vec::new, |find| references(*group, entry, find));
                for reference @ &Reference { key, .. } in &references {
                    let is_stored = self.counts.contains_key(&key);
                    if verified.insert(key) && !(is_stored && is_intact(&key)) {
                        plan.changes.extend(is_stored.then_some(Change::DeleteBody(key)));
                        plan.changes.push(Change::PutBody(key, entry.data.slice(reference.range())));
                    }
                    plan.changes.extend(self.insert(holder, key).then_some(Change::PutHolder(holder, key)));
                }
                plan.references.push(references);
            }
        }
        // Bodies are freed last, because a later write of the list may have held them again.
        for at in 0..plan.changes.len() {
            if let Change::DeleteHolder(_, key) = plan.changes[at]
                && self.counts.get(&key) == Some(&0)
            {
                self.counts.remove(&key);
                plan.changes.push(Change::DeleteBody(key));
            }
        }
        plan
    }

    /// Forgets the holders that `write` removes or replaces.
    fn release_removed(&mut self, write: &Write, changes: &mut Vec<Change>) {
        match write {
            Write::Append { group, generation, entries, stored_last } => {
                if let (Some(first), Some(last)) = (entries.first(), entries.last()) {
                    self.release((*group, *generation), first.index..=last.index.max(*stored_last), changes);
                }
            }
            Write::Remove { group, generation, ranges } => {
                for range in ranges.iter().filter(|range| !range.is_empty()) {
                    self.release((*group, *generation), range.start..=range.end - 1, changes);
                }
            }
            Write::DropGeneration { group, generation } => self.release((*group, *generation), 0..=u64::MAX, changes),
            Write::DropGroup { group } => {
                while let Some((&log, _)) = self.logs.range((*group, 0)..=(*group, u32::MAX)).next() {
                    self.release(log, 0..=u64::MAX, changes);
                }
            }
            Write::State { .. } | Write::SnapshotChunk { .. } | Write::RemoveSnapshot { .. } => {}
        }
    }

    fn release(&mut self, log: (GroupId, u32), indexes: RangeInclusive<u64>, changes: &mut Vec<Change>) {
        let Some(held) = self.logs.get_mut(&log) else { return };
        let start = (*indexes.start(), Arc::new([0; size_of::<BodyKey>()]));
        while let Some((index, key)) = held.range(&start..).next().filter(|next| indexes.contains(&next.0)).cloned() {
            *self.counts.get_mut(&key).expect("a body with a holder is counted") -= 1;
            changes.push(Change::DeleteHolder((log.0, log.1, index), *key));
            held.remove(&(index, key));
        }
        if held.is_empty() {
            self.logs.remove(&log);
        }
    }
}

impl Reference {
    /// The body's place in the entry's whole data.
    pub fn range(&self) -> Range<usize> {
        let len = (&self.key[self.key.len() - size_of::<u32>()..]).get_u32();
        self.offset as usize..self.offset as usize + len as usize
    }
}

fn references(group: GroupId, entry: &LogEntry, find: FindBodies) -> Vec<Reference> {
    if !(BODY_LEN_MIN..=u32::MAX as usize).contains(&entry.data.len()) {
        return Vec::new();
    }
    let reference = |(range, name): (Range<usize>, BodyName)| {
        let mut key = [0; size_of::<BodyKey>()];
        let mut rest = &mut key[..];
        rest.put_slice(&name);
        rest.put_u32(crc32fast::hash(&entry.data[range.clone()]));
        rest.put_u32(range.len() as u32);
        Reference { offset: range.start as u32, key }
    };
    find(group, entry).into_iter().filter(|(range, _)| range.len() >= BODY_LEN_MIN).map(reference).collect()
}

/// The length of the bodies together, in bytes.
pub fn shared_len(references: &[Reference]) -> usize {
    references.iter().map(|reference| reference.range().len()).sum()
}

/// Appends an entry's `data` to `out`, without its bodies.
pub fn strip(data: &[u8], references: &[Reference], out: &mut Vec<u8>) {
    let mut start = 0;
    for body in references.iter().map(Reference::range) {
        out.put_slice(&data[start..body.start]);
        start = body.end;
    }
    out.put_slice(&data[start..]);
}

/// Undoes [`strip`]. `read` appends a body to its second argument, or nothing if the body is missing or corrupt. The
/// result is then `None`.
pub fn join<E>(
    mut stripped: &[u8],
    references: &[Reference],
    read: impl Fn(&BodyKey, &mut Vec<u8>) -> Result<(), E>,
) -> Result<Option<Bytes>, E> {
    let mut data = Vec::with_capacity(stripped.len() + shared_len(references));
    for reference in references {
        let body = reference.range();
        let Some(before) = body.start.checked_sub(data.len()).and_then(|len| stripped.split_off(..len)) else {
            return Ok(None);
        };
        data.put_slice(before);
        read(&reference.key, &mut data)?;
        if data.len() != body.end {
            return Ok(None);
        }
    }
    data.put_slice(stripped);
    Ok(Some(data.into()))
}
