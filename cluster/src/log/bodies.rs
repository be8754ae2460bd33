//! Decides when a store writes and deletes shared bodies: large message bodies that the log entries
//! of several Raft groups have in common.
//!
//! A store keeps such a body in a record of its own, and a [`SharedBodyRef`] in each entry that
//! contains it. Those entries are the body's *holders*. The store puts the bodies back when it
//! reads an entry; only a snapshot transfers entries and bodies separately. If a body is damaged,
//! so is each of its holders.
//!
//! Invariants:
//! - After each atomic write, a body is stored if and only if an entry refers to it. So no crash
//!   can leave one without the other. Only the entries of a snapshot that is still being staged,
//!   and those that await a repair, can lack their bodies.
//! - A new holder writes a body again if a read has found it damaged. So the repair of one holder
//!   repairs all of them.
//! - No decision needs a read from the disk, for which all groups' writes would wait.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes};
pub use warren_proto::machine::SharedBodyName;

use super::remains::DamagedEntry;
use super::{EntryId, LogEntry, Write};
use crate::GroupId;

/// The least length of a shared body, in bytes. A shorter one stays in its entries, because reading
/// a record of its own costs at least a block of the disk.
pub const SHARED_BODY_BYTES_MIN: usize = 4 << 10;

/// A function that passes the ranges of the message *bodies* in an entry's data to its callback,
/// ascending and without overlap. Bodies are the ranges that are not needed to parse the rest. A
/// body comes with a name if other entries may contain it too.
pub type FindBodies = fn(GroupId, &LogEntry, &mut dyn FnMut(Range<usize>, Option<SharedBodyName>));

/// Identifies a message body that several log entries share: its name, its CRC-32 and its length.
/// The checksum and the length tell two bodies apart if they wrongly have the same name.
pub type BodyKey = [u8; size_of::<SharedBodyName>() + 2 * size_of::<u32>()];

/// What a stored entry has in place of a shared body: the body's position and key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SharedBodyRef {
    /// Where the body starts in the entry's whole data, in bytes.
    pub offset: u32,
    /// The key under which the body is stored.
    pub key: BodyKey,
}

/// An entry without its shared bodies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StrippedEntry {
    /// The entry, with the data around the bodies.
    pub entry: LogEntry,
    /// The references to the bodies, by ascending offset.
    pub references: Vec<SharedBodyRef>,
}

/// A change to a store's records of shared message bodies, or of the entries' references to them. A
/// record that exists is always deleted before it is put again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BodyRecordChange {
    /// Stores a body, with its damaged ranges, or [holes](Write::SharedBody::damaged_ranges).
    PutBody(BodyKey, Bytes, Vec<Range<usize>>),
    /// Deletes a body.
    DeleteBody(BodyKey),
    /// Records that an entry refers to a shared body. After a restart, these records are passed to
    /// [`BodyReferenceTracker::insert`].
    PutReference(EntryId, BodyKey),
    /// Deletes the record that an entry refers to a shared body.
    DeleteReference(EntryId, BodyKey),
}

/// The extra changes that a store must write atomically with a list of writes, so that it stores
/// each shared message body only once.
#[derive(Debug, Default)]
pub struct BodySharingPlan {
    /// The references of each entry of a [`Write::Append`], in the order of the writes.
    pub references_per_entry: Vec<Vec<SharedBodyRef>>,
    /// The changes to the records of shared bodies and of the references to them, to be carried out
    /// in order.
    pub changes: Vec<BodyRecordChange>,
}

/// Tracks which of a store's entries refer to which shared bodies. This takes about 30 bytes for
/// each reference, and 100 for each body.
#[derive(Debug, Default)]
pub struct BodyReferenceTracker {
    /// The references in each log, by its group and generation. Logs without any are left out.
    references_by_log: BTreeMap<(GroupId, u32), LogReferences>,
    /// The number of entries that refer to each body. It is 0 only while a plan is being made.
    reference_counts: BTreeMap<Arc<BodyKey>, usize>,
}

/// The references to shared bodies in the entries of one log.
#[derive(Debug, Default)]
struct LogReferences {
    /// Each reference: the index of its entry, and the key of its body.
    references: BTreeSet<(u64, Arc<BodyKey>)>,
    /// The sum of the lengths of the bodies, once for each reference.
    body_bytes: u64,
}

/// Makes the [`BodySharingPlan`] for one list of writes, and updates the [`BodyReferenceTracker`]
/// accordingly.
struct BodySharingPlanner<'a, HasBody> {
    tracker: &'a mut BodyReferenceTracker,
    /// Tells whether the store had a body intact before these writes.
    has_body: HasBody,
    /// The bodies that the writes planned so far have contained. Each is stored at most once.
    seen_bodies: BTreeSet<BodyKey>,
    plan: BodySharingPlan,
}

impl BodyReferenceTracker {
    /// Records that the entry `holder` refers to the body `key`. As with a set's `insert`, returns
    /// whether that is new.
    pub fn insert(&mut self, holder: EntryId, key: BodyKey) -> bool {
        let count_entry = self.reference_counts.entry(Arc::new(key));
        // All references to a body share one allocation of its key.
        let shared_key = count_entry.key().clone();
        let holder_count = count_entry.or_default();

        let log = self
            .references_by_log
            .entry((holder.group, holder.log_generation))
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
    pub fn shared_body_bytes(&self, group: GroupId, generation: u32) -> u64 {
        self.references_by_log
            .get(&(group, generation))
            .map_or(0, |log| log.body_bytes)
    }

    /// Updates the reference counts of the shared bodies for `writes`, and returns the changes that
    /// the store must write atomically with them.
    ///
    /// Without `find`, new entries stay whole. `has_body` tells whether the store has a body
    /// intact.
    pub fn plan_writes(
        &mut self,
        writes: &[Write],
        find: Option<FindBodies>,
        has_body: impl Fn(&BodyKey) -> bool,
    ) -> BodySharingPlan {
        let mut planner = BodySharingPlanner {
            tracker: self,
            has_body,
            seen_bodies: BTreeSet::new(),
            plan: BodySharingPlan::default(),
        };
        for write in writes {
            planner.release_removed_entries(write);
            planner.add_entries_and_bodies(write, find);
        }
        // Bodies are freed last, because a later write of the list may refer to them again.
        planner.delete_unreferenced_bodies();
        planner.plan
    }
}

impl<HasBody: Fn(&BodyKey) -> bool> BodySharingPlanner<'_, HasBody> {
    /// Plans to store the shared bodies that `write` contains, and the references from its entries
    /// to them.
    fn add_entries_and_bodies(&mut self, write: &Write, find: Option<FindBodies>) {
        match write {
            Write::Append {
                group,
                log_generation,
                entries,
                ..
            } => {
                for entry in entries {
                    let references = match find {
                        Some(find) => find_references(*group, entry, find),
                        None => Vec::new(),
                    };
                    let holder = EntryId::new(*group, *log_generation, entry.index);
                    for reference in &references {
                        self.store_body_if_missing(
                            reference.key,
                            entry.data.slice(reference.range()),
                            &[],
                        );
                        self.add_reference(holder, reference.key);
                    }
                    self.plan.references_per_entry.push(references);
                }
            }
            Write::AppendStripped {
                group,
                log_generation,
                stripped,
            } => {
                let holder = EntryId::new(*group, *log_generation, stripped.entry.index);
                for reference in &stripped.references {
                    self.add_reference(holder, reference.key);
                }
            }
            // A body that no entry refers to is ignored, because nothing would ever delete it.
            Write::SharedBody {
                key,
                data,
                damaged_ranges,
                ..
            } if self.tracker.reference_counts.contains_key(key) => {
                self.store_body_if_missing(*key, data.clone(), damaged_ranges);
            }
            _ => {}
        }
    }

    /// Plans to store a body, unless the store has it intact or an earlier write of the same list
    /// has contained it.
    fn store_body_if_missing(&mut self, key: BodyKey, data: Bytes, holes: &[Range<usize>]) {
        let is_first_offer = self.seen_bodies.insert(key);
        if !is_first_offer {
            return;
        }

        let may_be_stored = self.tracker.reference_counts.contains_key(&key);
        if may_be_stored {
            if (self.has_body)(&key) {
                return;
            }
            // The body is missing or damaged, and no record may be put while it exists.
            self.plan.changes.push(BodyRecordChange::DeleteBody(key));
        }
        self.plan
            .changes
            .push(BodyRecordChange::PutBody(key, data, holes.to_vec()));
    }

    fn add_reference(&mut self, holder: EntryId, key: BodyKey) {
        let is_new = self.tracker.insert(holder, key);
        if is_new {
            self.plan
                .changes
                .push(BodyRecordChange::PutReference(holder, key));
        }
    }

    /// Drops the references to shared bodies from the entries that `write` removes or replaces.
    fn release_removed_entries(&mut self, write: &Write) {
        match write {
            Write::Append {
                group,
                log_generation,
                entries,
                previous_last_index,
            } => {
                if let (Some(first), Some(last)) = (entries.first(), entries.last()) {
                    let last_replaced = last.index.max(*previous_last_index);
                    self.release_entry_references(
                        *group,
                        *log_generation,
                        first.index..=last_replaced,
                    );
                }
            }
            Write::RemoveEntries {
                group,
                log_generation,
                ranges,
            } => {
                for range in ranges.iter().filter(|range| !range.is_empty()) {
                    self.release_entry_references(
                        *group,
                        *log_generation,
                        range.start..=range.end - 1,
                    );
                }
            }
            Write::DropLogGeneration {
                group,
                log_generation,
            } => {
                self.release_entry_references(*group, *log_generation, 0..=u64::MAX);
            }
            Write::DropGroup { group } => {
                let logs = self
                    .tracker
                    .references_by_log
                    .range((*group, 0)..=(*group, u32::MAX));
                let generations: Vec<u32> = logs.map(|(&(_, generation), _)| generation).collect();
                for generation in generations {
                    self.release_entry_references(*group, generation, 0..=u64::MAX);
                }
            }
            Write::AppendStripped { .. }
            | Write::DamagedEntry { .. }
            | Write::SharedBody { .. }
            | Write::ReplicaState { .. }
            | Write::SnapshotChunk { .. }
            | Write::RemoveSnapshot { .. } => {}
        }
    }

    /// Drops the references to shared bodies from the entries at `indexes`. The bodies stay for
    /// now, even if no reference is left.
    fn release_entry_references(
        &mut self,
        group: GroupId,
        generation: u32,
        indexes: RangeInclusive<u64>,
    ) {
        let BodyReferenceTracker {
            references_by_log,
            reference_counts,
        } = &mut *self.tracker;
        let Some(log) = references_by_log.get_mut(&(group, generation)) else {
            return;
        };

        let lowest_reference = (*indexes.start(), Arc::new([0; size_of::<BodyKey>()]));
        while let Some((index, key)) = log.references.range(&lowest_reference..).next().cloned()
            && indexes.contains(&index)
        {
            let holder_count = reference_counts
                .get_mut(&key)
                .expect("a body with a holder is counted");
            assert!(
                *holder_count > 0,
                "a body's count includes each of its holders"
            );
            *holder_count -= 1;

            let holder = EntryId::new(group, generation, index);
            self.plan
                .changes
                .push(BodyRecordChange::DeleteReference(holder, *key));
            log.body_bytes -= body_len(&key) as u64;
            log.references.remove(&(index, key));
        }

        if log.references.is_empty() {
            assert_eq!(
                log.body_bytes, 0,
                "a log without references shares no bytes"
            );
            references_by_log.remove(&(group, generation));
        }
    }

    /// Plans to delete each shared body whose last reference the plan deletes.
    fn delete_unreferenced_bodies(&mut self) {
        let changes = &mut self.plan.changes;
        let holder_counts = &mut self.tracker.reference_counts;
        // By position, because the loop adds to the list.
        for position in 0..changes.len() {
            if let BodyRecordChange::DeleteReference(_, key) = changes[position]
                && holder_counts.get(&key) == Some(&0)
            {
                holder_counts.remove(&key);
                changes.push(BodyRecordChange::DeleteBody(key));
            }
        }
    }
}

impl SharedBodyRef {
    /// The byte range that the body takes in the entry's whole data.
    pub fn range(&self) -> Range<usize> {
        let start = self.offset as usize;
        start..start + body_len(&self.key)
    }

    /// Whether `body` has the checksum and the length that this reference's key states.
    pub fn matches_body(&self, body: &[u8]) -> bool {
        let name = &self.key[..size_of::<SharedBodyName>()];
        body_key(name, body) == self.key
    }
}

impl From<LogEntry> for StrippedEntry {
    fn from(entry: LogEntry) -> Self {
        Self {
            entry,
            references: Vec::new(),
        }
    }
}

impl StrippedEntry {
    /// The length of the entry's data with its bodies, in bytes.
    pub fn len_with_bodies(&self) -> usize {
        self.entry.data.len() + total_body_bytes(&self.references)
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
    pub fn join_with_bodies<E>(
        self,
        mut read_body: impl FnMut(&BodyKey, &mut Vec<u8>) -> Result<(), E>,
    ) -> Result<Option<DamagedEntry>, E> {
        let Self { entry, references } = self;
        let mut damaged_ranges = Vec::new();
        if references.is_empty() {
            return Ok(Some(DamagedEntry {
                entry,
                damaged_ranges,
            }));
        }

        let mut uncopied = &entry.data[..];
        let mut data = Vec::with_capacity(uncopied.len() + total_body_bytes(&references));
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
                damaged_ranges.push(body);
            }
        }
        data.put_slice(uncopied);

        let entry = LogEntry {
            data: data.into(),
            ..entry
        };
        Ok(Some(DamagedEntry {
            entry,
            damaged_ranges,
        }))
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
fn find_references(group: GroupId, entry: &LogEntry, find: FindBodies) -> Vec<SharedBodyRef> {
    let mut references = Vec::new();
    // A reference has only 32 bits for its offset.
    if entry.data.len() < SHARED_BODY_BYTES_MIN || entry.data.len() > u32::MAX as usize {
        return references;
    }

    find(group, entry, &mut |range, name| {
        if let Some(name) = name
            && range.len() >= SHARED_BODY_BYTES_MIN
        {
            references.push(SharedBodyRef {
                offset: range.start as u32,
                key: body_key(&name, &entry.data[range]),
            });
        }
    });
    references
}

/// The total length of the bodies that `references` refer to, in bytes.
pub fn total_body_bytes(references: &[SharedBodyRef]) -> usize {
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
pub fn strip_bodies<'a>(data: &'a [u8], references: &[SharedBodyRef]) -> Vec<&'a [u8]> {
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
