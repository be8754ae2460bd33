//! Decides when a store writes and deletes shared bodies: large message bodies that the log entries
//! of several Raft groups have in common.
//!
//! A store keeps such a body in a record of its own, and a [`Reference`] in each entry that
//! contains it. Those entries are the body's *holders*. The store puts the bodies back when it
//! reads an entry; only a snapshot transfers entries and bodies separately. If a body is damaged,
//! so is each of its holders.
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
use super::{EntryId, LogEntry, Write};
use crate::GroupId;

/// The least length of a shared body, in bytes. A shorter one stays in its entries, because reading
/// a record of its own costs at least a block of the disk.
pub const BODY_LEN_MIN: usize = 4 << 10;

/// A function that passes the ranges of the message *bodies* in an entry's data to its callback,
/// ascending and without overlap. Bodies are the ranges that are not needed to parse the rest. A
/// body comes with a name if other entries may contain it too.
pub type FindBodies = fn(GroupId, &LogEntry, &mut dyn FnMut(Range<usize>, Option<BodyName>));

/// Identifies a shared body: its name, its CRC-32 and its length. The latter two keep bodies apart
/// if a fault has given them the same name.
pub type BodyKey = [u8; size_of::<BodyName>() + 2 * size_of::<u32>()];

/// What a stored entry has in place of a shared body: the body's position and key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reference {
    /// Where the body starts in the entry's whole data, in bytes.
    pub offset: u32,
    /// The key under which the body is stored.
    pub key: BodyKey,
}

/// An entry without its shared bodies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stripped {
    /// The entry, with the data around the bodies.
    pub entry: LogEntry,
    /// The references to the bodies, by ascending offset.
    pub references: Vec<Reference>,
}

/// A change to a store's records of shared bodies, and of the entries that refer to them (their
/// holders). No record is put while it exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Stores a body, with its damaged ranges, or [holes](Write::Body::holes).
    PutBody(BodyKey, Bytes, Vec<Range<usize>>),
    /// Deletes a body.
    DeleteBody(BodyKey),
    /// Records that an entry refers to a shared body. After a restart, these records are passed to
    /// [`Holders::insert`].
    PutHolder(EntryId, BodyKey),
    /// Deletes the record that an entry refers to a shared body.
    DeleteHolder(EntryId, BodyKey),
}

/// What a store must write atomically with a list of writes, so that their bodies are shared.
#[derive(Debug, Default)]
pub struct Plan {
    /// The references of each entry of a [`Write::Append`], in the order of the writes.
    pub references: Vec<Vec<Reference>>,
    /// The changes to the records of shared bodies and of the references to them, to be carried out
    /// in order.
    pub changes: Vec<Change>,
}

/// Tracks which of a store's entries refer to which shared bodies. This takes about 30 bytes for
/// each reference, and 100 for each body.
#[derive(Debug, Default)]
pub struct Holders {
    /// The references in each log, by its group and generation. Logs without any are left out.
    logs: BTreeMap<(GroupId, u32), LogReferences>,
    /// The number of entries that refer to each body. It is 0 only while a plan is being made.
    holder_counts: BTreeMap<Arc<BodyKey>, usize>,
}

/// The references to shared bodies in the entries of one log.
#[derive(Debug, Default)]
struct LogReferences {
    /// Each reference: the index of its entry, and the key of its body.
    references: BTreeSet<(u64, Arc<BodyKey>)>,
    /// The sum of the lengths of the bodies, once for each reference.
    body_bytes: u64,
}

/// Makes the [`Plan`] for one list of writes, and updates the [`Holders`] accordingly.
struct Planner<'a, HasBody> {
    holders: &'a mut Holders,
    /// Tells whether the store had a body intact before these writes.
    has_body: HasBody,
    /// The bodies that the writes planned so far have contained. Each is stored at most once.
    offered_bodies: BTreeSet<BodyKey>,
    plan: Plan,
}

impl Holders {
    /// Records that the entry `holder` refers to the body `key`. As with a set's `insert`, returns
    /// whether that is new.
    pub fn insert(&mut self, holder: EntryId, key: BodyKey) -> bool {
        let count_entry = self.holder_counts.entry(Arc::new(key));
        // All references to a body share one allocation of its key.
        let shared_key = count_entry.key().clone();
        let holder_count = count_entry.or_default();

        let log = self
            .logs
            .entry((holder.group, holder.generation))
            .or_default();
        let is_new = log.references.insert((holder.index, shared_key));
        if is_new {
            log.body_bytes += body_len(&key) as u64;
            *holder_count += 1;
        }
        is_new
    }

    /// The size of the shared bodies in a generation's entries, in bytes. A body counts once for
    /// each entry that holds it.
    pub fn shared_bytes(&self, group: GroupId, generation: u32) -> u64 {
        self.logs
            .get(&(group, generation))
            .map_or(0, |log| log.body_bytes)
    }

    /// Updates the reference counts of the shared bodies for `writes`, and returns the changes that
    /// the store must write atomically with them.
    ///
    /// Without `find`, new entries stay whole. `has_body` tells whether the store has a body
    /// intact.
    pub fn plan(
        &mut self,
        writes: &[Write],
        find: Option<FindBodies>,
        has_body: impl Fn(&BodyKey) -> bool,
    ) -> Plan {
        let mut planner = Planner {
            holders: self,
            has_body,
            offered_bodies: BTreeSet::new(),
            plan: Plan::default(),
        };
        for write in writes {
            planner.release_removed_entries(write);
            planner.add_entries_and_bodies(write, find);
        }
        // Bodies are freed last, because a later write of the list may have held them again.
        planner.delete_unreferenced_bodies();
        planner.plan
    }
}

impl<HasBody: Fn(&BodyKey) -> bool> Planner<'_, HasBody> {
    /// Plans to store the shared bodies that `write` contains, and the references from its entries
    /// to them.
    fn add_entries_and_bodies(&mut self, write: &Write, find: Option<FindBodies>) {
        match write {
            Write::Append {
                group,
                generation,
                entries,
                ..
            } => {
                for entry in entries {
                    let references = match find {
                        Some(find) => find_references(*group, entry, find),
                        None => Vec::new(),
                    };
                    let holder = EntryId::new(*group, *generation, entry.index);
                    for reference in &references {
                        self.offer_body(reference.key, entry.data.slice(reference.range()), &[]);
                        self.add_holder(holder, reference.key);
                    }
                    self.plan.references.push(references);
                }
            }
            Write::AppendStripped {
                group,
                generation,
                stripped,
            } => {
                let holder = EntryId::new(*group, *generation, stripped.entry.index);
                for reference in &stripped.references {
                    self.add_holder(holder, reference.key);
                }
            }
            // A body that no entry refers to is ignored, because nothing would ever delete it.
            Write::Body {
                key, data, holes, ..
            } if self.holders.holder_counts.contains_key(key) => {
                self.offer_body(*key, data.clone(), holes);
            }
            _ => {}
        }
    }

    /// Plans to store a body, unless the store has it intact or an earlier write of the same list
    /// has contained it.
    fn offer_body(&mut self, key: BodyKey, data: Bytes, holes: &[Range<usize>]) {
        let is_first_offer = self.offered_bodies.insert(key);
        if !is_first_offer {
            return;
        }

        let may_be_stored = self.holders.holder_counts.contains_key(&key);
        if may_be_stored {
            if (self.has_body)(&key) {
                return;
            }
            // The body is missing or damaged, and no record may be put while it exists.
            self.plan.changes.push(Change::DeleteBody(key));
        }
        self.plan
            .changes
            .push(Change::PutBody(key, data, holes.to_vec()));
    }

    fn add_holder(&mut self, holder: EntryId, key: BodyKey) {
        let is_new = self.holders.insert(holder, key);
        if is_new {
            self.plan.changes.push(Change::PutHolder(holder, key));
        }
    }

    /// Drops the references to shared bodies from the entries that `write` removes or replaces.
    fn release_removed_entries(&mut self, write: &Write) {
        match write {
            Write::Append {
                group,
                generation,
                entries,
                stored_last,
            } => {
                if let (Some(first), Some(last)) = (entries.first(), entries.last()) {
                    let last_replaced = last.index.max(*stored_last);
                    self.release_entries(*group, *generation, first.index..=last_replaced);
                }
            }
            Write::Remove {
                group,
                generation,
                ranges,
            } => {
                for range in ranges.iter().filter(|range| !range.is_empty()) {
                    self.release_entries(*group, *generation, range.start..=range.end - 1);
                }
            }
            Write::DropGeneration { group, generation } => {
                self.release_entries(*group, *generation, 0..=u64::MAX);
            }
            Write::DropGroup { group } => {
                let logs = self.holders.logs.range((*group, 0)..=(*group, u32::MAX));
                let generations: Vec<u32> = logs.map(|(&(_, generation), _)| generation).collect();
                for generation in generations {
                    self.release_entries(*group, generation, 0..=u64::MAX);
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

    /// Drops the references to shared bodies from the entries at `indexes`. The bodies stay for
    /// now, even if no reference is left.
    fn release_entries(&mut self, group: GroupId, generation: u32, indexes: RangeInclusive<u64>) {
        let Holders {
            logs,
            holder_counts,
        } = &mut *self.holders;
        let Some(log) = logs.get_mut(&(group, generation)) else {
            return;
        };

        let lowest_reference = (*indexes.start(), Arc::new([0; size_of::<BodyKey>()]));
        while let Some((index, key)) = log.references.range(&lowest_reference..).next().cloned()
            && indexes.contains(&index)
        {
            let holder_count = holder_counts
                .get_mut(&key)
                .expect("a body with a holder is counted");
            assert!(
                *holder_count > 0,
                "a body's count includes each of its holders"
            );
            *holder_count -= 1;

            let holder = EntryId::new(group, generation, index);
            self.plan.changes.push(Change::DeleteHolder(holder, *key));
            log.body_bytes -= body_len(&key) as u64;
            log.references.remove(&(index, key));
        }

        if log.references.is_empty() {
            assert_eq!(
                log.body_bytes, 0,
                "a log without references shares no bytes"
            );
            logs.remove(&(group, generation));
        }
    }

    /// Plans to delete each shared body whose last reference the plan deletes.
    fn delete_unreferenced_bodies(&mut self) {
        let changes = &mut self.plan.changes;
        let holder_counts = &mut self.holders.holder_counts;
        // By position, because the loop adds to the list.
        for position in 0..changes.len() {
            if let Change::DeleteHolder(_, key) = changes[position]
                && holder_counts.get(&key) == Some(&0)
            {
                holder_counts.remove(&key);
                changes.push(Change::DeleteBody(key));
            }
        }
    }
}

impl Reference {
    /// The byte range that the body takes in the entry's whole data.
    pub fn range(&self) -> Range<usize> {
        let start = self.offset as usize;
        start..start + body_len(&self.key)
    }

    /// Whether `body` has the checksum and the length that this reference's key states.
    pub fn names(&self, body: &[u8]) -> bool {
        let name = &self.key[..size_of::<BodyName>()];
        body_key(name, body) == self.key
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

    /// Puts the shared bodies back into the entry. `None` if the references do not fit its data.
    ///
    /// `read_body` appends a body to its second argument, or nothing if the body is missing or
    /// corrupt. Zeros then take the body's place, and the result lists that range as damaged.
    ///
    /// # Errors
    /// The first error of `read_body`.
    pub fn join<E>(
        self,
        mut read_body: impl FnMut(&BodyKey, &mut Vec<u8>) -> Result<(), E>,
    ) -> Result<Option<Remains>, E> {
        let Self { entry, references } = self;
        let mut holes = Vec::new();
        if references.is_empty() {
            return Ok(Some(Remains { entry, holes }));
        }

        let mut uncopied = &entry.data[..];
        let mut data = Vec::with_capacity(uncopied.len() + shared_len(&references));
        for reference in references {
            let body = reference.range();
            let Some(gap_len) = body.start.checked_sub(data.len()) else {
                return Ok(None);
            };
            let Some(before_body) = uncopied.split_off(..gap_len) else {
                return Ok(None);
            };
            data.put_slice(before_body);

            read_body(&reference.key, &mut data)?;
            if data.len() != body.end {
                data.resize(body.end, 0);
                holes.push(body);
            }
        }
        data.put_slice(uncopied);

        let entry = LogEntry {
            data: data.into(),
            ..entry
        };
        Ok(Some(Remains { entry, holes }))
    }
}

/// Builds the key of the body with this name and these bytes.
fn body_key(name: &[u8], body: &[u8]) -> BodyKey {
    let mut key = [0; size_of::<BodyKey>()];
    let mut out = &mut key[..];
    out.put_slice(name);
    out.put_u32(crc32fast::hash(body));
    out.put_u32(body.len() as u32);
    key
}

/// Extracts the body's length from the last four bytes of its key.
fn body_len(key: &BodyKey) -> usize {
    let mut len_field = &key[key.len() - size_of::<u32>()..];
    len_field.get_u32() as usize
}

/// Makes a reference for each body of `entry` that has a name and is long enough to be shared.
fn find_references(group: GroupId, entry: &LogEntry, find: FindBodies) -> Vec<Reference> {
    let mut references = Vec::new();
    // A reference has only 32 bits for its offset.
    if entry.data.len() < BODY_LEN_MIN || entry.data.len() > u32::MAX as usize {
        return references;
    }

    find(group, entry, &mut |range, name| {
        if let Some(name) = name
            && range.len() >= BODY_LEN_MIN
        {
            references.push(Reference {
                offset: range.start as u32,
                key: body_key(&name, &entry.data[range]),
            });
        }
    });
    references
}

/// The total length of the bodies that `references` refer to, in bytes.
pub fn shared_len(references: &[Reference]) -> usize {
    references
        .iter()
        .map(|reference| reference.range().len())
        .sum()
}

/// Cuts the shared bodies out of an entry's `data`, and returns the pieces before, between and
/// after them.
///
/// # Panics
/// If the `references` overlap, or reach beyond `data`.
pub fn strip<'a>(data: &'a [u8], references: &[Reference]) -> Vec<&'a [u8]> {
    let mut pieces = Vec::with_capacity(references.len() + 1);
    let mut piece_start = 0;
    for reference in references {
        let body = reference.range();
        pieces.push(&data[piece_start..body.start]);
        piece_start = body.end;
    }
    pieces.push(&data[piece_start..]);
    pieces
}
