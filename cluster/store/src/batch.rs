//! Turns a list of writes into one batch for RocksDB.

use std::ops::Range;
use std::sync::PoisonError;

use prost::Message as _;
use rocksdb::WriteBatch;
use warren_cluster::GroupId;
use warren_cluster::log::bodies::{BodyKey, Change, Holders, Plan};
use warren_cluster::log::{LogStore as _, REMOVED_SINGLY_MAX, Write};

use super::{RocksStore, from_memory, keys};

/// The most that a record takes in a batch besides its key and its value: a tag, its family and two lengths.
const FRAMING_LEN: usize = 8;
const BATCH_HEADER_LEN: usize = 12;

/// What a store keeps from one write to the next.
#[derive(Default)]
pub(super) struct Batching {
    pub(super) holders: Holders,
    /// The buffer in which each value gets its checksum and parity. RocksDB's binding only takes a value in one piece.
    value: Vec<u8>,
}

/// The entries that a batch removes. The upkeep thread is notified only after the write, or it could compact before the
/// tombstones exist.
#[derive(Default)]
pub(super) struct Removals {
    pub(super) has_single_deletes: bool,
    /// The key ranges that the batch's range tombstones cover.
    pub(super) ranges: Vec<Range<Vec<u8>>>,
}

impl RocksStore {
    /// Each batch relies on the bodies of those before it, so it must be written before the next one is made.
    pub(super) fn batch(&self, writes: &[Write], removals: &mut Removals) -> WriteBatch {
        let (entries_family, replicas_family) = (self.entries(), self.replicas());
        let Batching { holders, value } = &mut *self.batching.lock().unwrap_or_else(PoisonError::into_inner);
        let plan = holders.plan(writes, self.find_bodies, |key| self.trusts_bodies || self.is_in_memory(key));
        let mut batch = WriteBatch::with_capacity_bytes(capacity(writes, &plan));
        for change in &plan.changes {
            let (key, payload) = match change {
                Change::PutBody(key, body) => (keys::body(key), Some(&body[..])),
                Change::PutHolder(holder, key) => (keys::holder(*holder, key), Some(&[][..])),
                Change::DeleteBody(key) => (keys::body(key), None),
                Change::DeleteHolder(holder, key) => (keys::holder(*holder, key), None),
            };
            match payload {
                Some(payload) => batch.put_cf(entries_family, &key, keys::encode_record_into(&key, payload, value)),
                None => batch.single_delete_cf(entries_family, key),
            }
            removals.has_single_deletes |= payload.is_none();
        }
        let mut references = plan.references.iter();
        for write in writes {
            match write {
                Write::Append { group, generation, entries, stored_last } => {
                    let Some(first) = entries.first() else { continue };
                    // A single delete cancels only one put, so a key must be deleted before it is written again.
                    self.remove(&mut batch, removals, *group, *generation, first.index..stored_last.saturating_add(1));
                    for ((entry, index), references) in entries.iter().zip(first.index..).zip(&mut references) {
                        assert_eq!(entry.index, index, "entries of group {group} ascend without gaps");
                        let key = keys::entry(*group, *generation, index);
                        keys::encode_entry(&key, entry, references, value);
                        batch.put_cf(entries_family, key, &value);
                    }
                }
                Write::State { group, state } => {
                    // No other node can tell how this one has voted, so the state goes into two files.
                    let (key, state) = (keys::state(*group), state.encode_to_vec());
                    batch.put_cf(replicas_family, key, keys::encode_record_into(&key, &state, value));
                    let key = keys::copy(&key);
                    batch.put_cf(entries_family, &key, keys::encode_record_into(&key, &state, value));
                }
                Write::Remove { group, generation, ranges } => {
                    for range in ranges {
                        self.remove(&mut batch, removals, *group, *generation, range.clone());
                    }
                }
                Write::SnapshotChunk { group, generation, snapshot_index, number, data } => {
                    let key = keys::chunk(*group, *generation, *snapshot_index, *number);
                    batch.put_cf(replicas_family, &key, keys::encode_record_into(&key, data, value));
                }
                Write::RemoveSnapshot { group, generation, snapshot_index } => {
                    let chunks = keys::snapshot_chunks(*group, *generation, *snapshot_index);
                    batch.delete_range_cf(replicas_family, chunks.start, chunks.end);
                }
                Write::DropGeneration { group, generation } => {
                    let entries = keys::generation_entries(*group, *generation);
                    let chunks = keys::generation_chunks(*group, *generation);
                    self.remove_all(&mut batch, removals, entries);
                    batch.delete_range_cf(replicas_family, chunks.start, chunks.end);
                }
                Write::DropGroup { group } => {
                    let entries = keys::group_entries(*group);
                    let chunks = keys::group_chunks(*group);
                    self.remove_all(&mut batch, removals, entries);
                    batch.delete_range_cf(replicas_family, chunks.start, chunks.end);
                    batch.delete_cf(replicas_family, keys::state(*group));
                    batch.delete_cf(entries_family, keys::copy(&keys::state(*group)));
                }
            }
        }
        value.clear();
        value.shrink_to(self.batch_bytes_max());
        batch
    }

    /// Whether RocksDB has an intact copy of a body in memory.
    fn is_in_memory(&self, key: &BodyKey) -> bool {
        let key = keys::body(key);
        let value = self.db.get_pinned_cf_opt(self.entries(), &key, &from_memory()).ok().flatten();
        value.is_some_and(|value| keys::decode_record(&key, &value).is_some())
    }

    fn remove(
        &self,
        batch: &mut WriteBatch,
        removals: &mut Removals,
        group: GroupId,
        generation: u32,
        range: Range<u64>,
    ) {
        if range.is_empty() {
            return;
        }
        let key = |index| keys::entry(group, generation, index);
        if range.end - range.start > REMOVED_SINGLY_MAX {
            self.remove_all(batch, removals, key(range.start).to_vec()..key(range.end).to_vec());
        } else {
            for index in range {
                batch.single_delete_cf(self.entries(), key(index));
            }
            removals.has_single_deletes = true;
        }
    }

    /// Removes entries with a range tombstone. Only for wide ranges: each tombstone slows down all reads, and frees no
    /// disk space, until upkeep has compacted it away.
    fn remove_all(&self, batch: &mut WriteBatch, removals: &mut Removals, bounds: Range<Vec<u8>>) {
        batch.delete_range_cf(self.entries(), &bounds.start, &bounds.end);
        removals.ranges.push(bounds);
    }
}

/// An upper bound for a batch's size in bytes. A batch that outgrows its capacity is copied to a buffer of twice the size.
pub(super) fn capacity(writes: &[Write], plan: &Plan) -> usize {
    let record = |len| FRAMING_LEN + keys::HOLDER_KEY_LEN + keys::value_len(len);
    let entry_key = FRAMING_LEN + keys::ENTRY_KEY_LEN;
    let mut references = plan.references.iter();
    let writes = writes.iter().map(|write| match write {
        Write::Append { entries, stored_last, .. } => {
            let replaced = entries.first().map_or(0, |first| stored_last.saturating_add(1).saturating_sub(first.index));
            let values = entries.iter().zip(&mut references).map(|(entry, of_it)| keys::entry_value_len(entry, of_it));
            values.sum::<usize>() + entry_key * (entries.len() + replaced.min(REMOVED_SINGLY_MAX) as usize)
        }
        Write::State { state, .. } => 2 * record(state.encoded_len()),
        _ => record(write.len()),
    });
    let changes = plan.changes.iter().map(|change| match change {
        Change::PutBody(_, body) => record(body.len()),
        _ => record(0),
    });
    BATCH_HEADER_LEN + writes.chain(changes).sum::<usize>()
}
