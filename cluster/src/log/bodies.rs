//! Decides when a store writes and deletes shared bodies: large parts that the entries of several
//! groups have in common.
//!
//! A store keeps such a body in a record of its own, and a [`Reference`] in each entry that holds
//! it. It joins them when it reads an entry, and only a snapshot transfers them apart. A damaged
//! body is damage of each holder.
//!
//! Invariants:
//! - After each atomic write, a body is stored if and only if an entry holds it. So no crash can
//!   part the two. Only the entries of a snapshot that is still being staged, and those that await
//!   a repair, can lack their bodies.
//! - A new holder writes a body again if a read has found it damaged. So the repair of one holder
//!   repairs all of them.
//! - No decision needs a read from the disk, for which all groups' writes would wait.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes};
pub use warren_proto::machine::BodyName;

use super::remains::Remains;
use super::{LogEntry, Write};
use crate::GroupId;

/// A shorter body stays in its entries, because reading a record of its own costs at least a block
/// of the disk.
pub const BODY_LEN_MIN: usize = 4 << 10;

/// Reports the *bodies* in an entry's data, ascending and without overlap: the ranges that are not
/// needed to make sense of the rest. A body has a name if other entries may have it too.
pub type FindBodies = fn(GroupId, &LogEntry, &mut dyn FnMut(Range<usize>, Option<BodyName>));

/// An entry's group, generation and index.
pub type Holder = (GroupId, u32, u64);

/// A body's name, CRC-32 and length. The latter two keep bodies apart if a fault has given them the
/// same name.
pub type BodyKey = [u8; size_of::<BodyName>() + 2 * size_of::<u32>()];

/// What a stored entry has in place of a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reference {
    /// Where the body starts in the entry's whole data, in bytes.
    pub offset: u32,
    /// The body's key.
    pub key: BodyKey,
}

/// An entry without its shared bodies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stripped {
    /// The entry, with the data around the bodies.
    pub entry: LogEntry,
    /// The bodies, ascending.
    pub references: Vec<Reference>,
}

/// A change to a store's records of bodies and holders. No record is put while it exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Stores a body, with its [holes](Write::Body::holes).
    PutBody(BodyKey, Bytes, Vec<Range<usize>>),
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
    /// The references of each entry of a [`Write::Append`], in the order of the writes.
    pub references: Vec<Vec<Reference>>,
    /// To be carried out in order.
    pub changes: Vec<Change>,
}

/// Which of a store's entries hold which bodies. Takes about 30 bytes for each reference, and 100
/// for each body.
#[derive(Debug, Default)]
pub struct Holders {
    /// By group and generation. None is empty.
    logs: BTreeMap<(GroupId, u32), Held>,
    /// The number of each stored body's holders.
    counts: BTreeMap<Arc<BodyKey>, usize>,
}

/// One log's holders.
#[derive(Debug, Default)]
struct Held {
    /// Their indexes, each with a body.
    bodies: BTreeSet<(u64, Arc<BodyKey>)>,
    /// The sum of those bodies' lengths.
    bytes: u64,
}

impl Holders {
    /// Adds a holder. Returns whether it is new.
    pub fn insert(&mut self, (group, generation, index): Holder, key: BodyKey) -> bool {
        let count = self.counts.entry(Arc::new(key));
        let held = self.logs.entry((group, generation)).or_default();
        let is_new = held.bodies.insert((index, count.key().clone()));
        held.bytes += if is_new { body_len(&key) as u64 } else { 0 };
        *count.or_default() += usize::from(is_new);
        is_new
    }

    /// See [`super::LogStore::shared_bytes`].
    pub fn shared_bytes(&self, group: GroupId, generation: u32) -> u64 {
        self.logs
            .get(&(group, generation))
            .map_or(0, |held| held.bytes)
    }

    /// Takes note of `writes`. Without `find`, new entries stay whole. `has_body` is
    /// [`super::LogStore::has_body`].
    pub fn plan(
        &mut self,
        writes: &[Write],
        find: Option<FindBodies>,
        has_body: impl Fn(&BodyKey) -> bool,
    ) -> Plan {
        let mut plan = Plan::default();
        let mut supplied = BTreeSet::new();
        let mut supply = |key: BodyKey, (data, holes), is_held: bool, changes: &mut Vec<Change>| {
            if supplied.insert(key) && !(is_held && has_body(&key)) {
                changes.extend(is_held.then_some(Change::DeleteBody(key)));
                changes.push(Change::PutBody(key, data, holes));
            }
        };
        for write in writes {
            self.release_removed(write, &mut plan.changes);
            let changes = &mut plan.changes;
            match write {
                Write::Append {
                    group,
                    generation,
                    entries,
                    ..
                } => {
                    for entry in entries {
                        let holder = (*group, *generation, entry.index);
                        let references =
                            find.map_or_else(Vec::new, |find| references(*group, entry, find));
                        for reference @ &Reference { key, .. } in &references {
                            let body = (entry.data.slice(reference.range()), Vec::new());
                            supply(key, body, self.counts.contains_key(&key), changes);
                            changes.extend(
                                self.insert(holder, key)
                                    .then_some(Change::PutHolder(holder, key)),
                            );
                        }
                        plan.references.push(references);
                    }
                }
                Write::AppendStripped {
                    group,
                    generation,
                    stripped,
                } => {
                    let holder = (*group, *generation, stripped.entry.index);
                    for &Reference { key, .. } in &stripped.references {
                        changes.extend(
                            self.insert(holder, key)
                                .then_some(Change::PutHolder(holder, key)),
                        );
                    }
                }
                Write::Body {
                    key, data, holes, ..
                } if self.counts.contains_key(key) => {
                    supply(*key, (data.clone(), holes.clone()), true, changes)
                }
                _ => {}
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
            Write::Append {
                group,
                generation,
                entries,
                stored_last,
            } => {
                if let (Some(first), Some(last)) = (entries.first(), entries.last()) {
                    self.release(
                        (*group, *generation),
                        first.index..=last.index.max(*stored_last),
                        changes,
                    );
                }
            }
            Write::Remove {
                group,
                generation,
                ranges,
            } => {
                for range in ranges.iter().filter(|range| !range.is_empty()) {
                    self.release((*group, *generation), range.start..=range.end - 1, changes);
                }
            }
            Write::DropGeneration { group, generation } => {
                self.release((*group, *generation), 0..=u64::MAX, changes)
            }
            Write::DropGroup { group } => {
                while let Some((&log, _)) = self.logs.range((*group, 0)..=(*group, u32::MAX)).next()
                {
                    self.release(log, 0..=u64::MAX, changes);
                }
            }
            Write::AppendStripped { .. }
            | Write::Remains { .. }
            | Write::Body { .. }
            | Write::State { .. }
            | Write::SnapshotChunk { .. }
            | Write::RemoveSnapshot { .. } => {}
        }
    }

    fn release(
        &mut self,
        log: (GroupId, u32),
        indexes: RangeInclusive<u64>,
        changes: &mut Vec<Change>,
    ) {
        let Some(held) = self.logs.get_mut(&log) else {
            return;
        };
        let start = (*indexes.start(), Arc::new([0; size_of::<BodyKey>()]));
        let is_released = |(index, _): &&(u64, _)| indexes.contains(index);
        while let Some((index, key)) = held
            .bodies
            .range(&start..)
            .next()
            .filter(is_released)
            .cloned()
        {
            *self
                .counts
                .get_mut(&key)
                .expect("a body with a holder is counted") -= 1;
            changes.push(Change::DeleteHolder((log.0, log.1, index), *key));
            held.bytes -= body_len(&key) as u64;
            held.bodies.remove(&(index, key));
        }
        if held.bodies.is_empty() {
            self.logs.remove(&log);
        }
    }
}

impl Reference {
    /// The body's place in the entry's whole data.
    pub fn range(&self) -> Range<usize> {
        self.offset as usize..self.offset as usize + body_len(&self.key)
    }

    /// Whether `body` has the checksum and the length that the key says.
    pub fn names(&self, body: &[u8]) -> bool {
        key(&self.key[..size_of::<BodyName>()], body) == self.key
    }
}

impl From<LogEntry> for Stripped {
    fn from(entry: LogEntry) -> Self {
        Self {
            entry,
            references: Vec::new(),
        }
    }
}

impl Stripped {
    /// The length of the entry's data with its bodies, in bytes.
    pub fn whole_len(&self) -> usize {
        self.entry.data.len() + shared_len(&self.references)
    }

    /// The approximate size of the entry with its references, in bytes.
    #[expect(clippy::len_without_is_empty, reason = "an entry is no collection")]
    pub fn len(&self) -> usize {
        self.entry.data.len() + size_of_val(&self.references[..])
    }

    /// Puts the bodies back. `read` appends a body to its second argument, or nothing if it is
    /// missing or corrupt: zeros then take its place, as a hole. `None` if the references do not
    /// fit the data.
    pub fn join<E>(
        self,
        mut read: impl FnMut(&BodyKey, &mut Vec<u8>) -> Result<(), E>,
    ) -> Result<Option<Remains>, E> {
        let Self { entry, references } = self;
        if references.is_empty() {
            return Ok(Some(Remains {
                entry,
                holes: Vec::new(),
            }));
        }
        let mut rest = &entry.data[..];
        let mut holes = Vec::new();
        let mut data = Vec::with_capacity(rest.len() + shared_len(&references));
        for reference in references {
            let body = reference.range();
            let Some(before) = body
                .start
                .checked_sub(data.len())
                .and_then(|len| rest.split_off(..len))
            else {
                return Ok(None);
            };
            data.put_slice(before);
            read(&reference.key, &mut data)?;
            if data.len() != body.end {
                data.resize(body.end, 0);
                holes.push(body);
            }
        }
        data.put_slice(rest);
        Ok(Some(Remains {
            entry: LogEntry {
                data: data.into(),
                ..entry
            },
            holes,
        }))
    }
}

fn key(name: &[u8], body: &[u8]) -> BodyKey {
    let mut key = [0; size_of::<BodyKey>()];
    let mut rest = &mut key[..];
    rest.put_slice(name);
    rest.put_u32(crc32fast::hash(body));
    rest.put_u32(body.len() as u32);
    key
}

fn body_len(key: &BodyKey) -> usize {
    (&key[key.len() - size_of::<u32>()..]).get_u32() as usize
}

fn references(group: GroupId, entry: &LogEntry, find: FindBodies) -> Vec<Reference> {
    let mut references = Vec::new();
    if (BODY_LEN_MIN..=u32::MAX as usize).contains(&entry.data.len()) {
        find(group, entry, &mut |range, name| {
            let name = name.filter(|_| range.len() >= BODY_LEN_MIN);
            references.extend(name.map(|name| Reference {
                offset: range.start as u32,
                key: key(&name, &entry.data[range]),
            }));
        });
    }
    references
}

/// The length of the bodies together, in bytes.
pub fn shared_len(references: &[Reference]) -> usize {
    references
        .iter()
        .map(|reference| reference.range().len())
        .sum()
}

/// The pieces of an entry's `data` before, between and after its bodies.
pub fn strip<'a>(data: &'a [u8], references: &[Reference]) -> Vec<&'a [u8]> {
    let mut start = 0;
    let bodies = references
        .iter()
        .map(Reference::range)
        .chain(std::iter::once(data.len()..data.len()));
    bodies
        .map(|body| &data[std::mem::replace(&mut start, body.end)..body.start])
        .collect()
}
