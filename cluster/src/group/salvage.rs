//! Salvage: copies what can be read out of a damaged or outdated store into a new one. Each replica
//! then repairs its gaps from its peers.
//!
//! A store has *lost writes* if it lacks some that it had synced. The *remains* of a damaged
//! entry are its intact parts. A *shared body* is a large message body that the store keeps once
//! for all groups.
//!
//! A store that has lost writes can still have later ones. A repair asks for a missing entry by its
//! index and term, so the copy keeps only a log whose terms it knows: see `TermCheck`. A replica
//! stores the start of a term many times: see `must_store_term_starts_again`. A gap costs the
//! entries behind it only if it takes all those writes.

use std::collections::BTreeSet;
use std::ops::Range;

use super::{entry, members, terms};
use crate::log::bodies::{BodyKey, SharedBodyRef, StrippedEntry};
use crate::log::remains::DamagedEntry;
use crate::log::{Error, LogEntry, LogStore, ReplicaState, Write};
use crate::{GroupId, NodeId};

/// The size of the entries that are read, and copied, at a time.
const COPY_BATCH_BYTES: usize = 4 << 20;

/// If the end of a log cannot be read, the search for it ends after this many unreadable entries in
/// a row.
const CONSECUTIVE_UNREADABLE_ENTRIES_MAX: u64 = 1_024;

/// After a term starts, this many appends in a row also store the replica state, which records
/// where the term starts. Together they fill several pages of the write-ahead log, so one lost page
/// does not lose that record.
const TERM_START_REPEAT_COUNT: u64 = 64;

/// Whether a replica must store its state, which lists the starts of the terms, together with the
/// append that has the number `appends_in_term` in its term.
///
/// A damaged store may lose consecutive writes, among them the one that records the start of a
/// term. So that record is repeated with each of the first [`TERM_START_REPEAT_COUNT`] appends, and
/// then whenever the append's number is a power of two. A group's only replica needs this too:
/// salvaging finds a replica by its state, and the first write of that state may be among the lost
/// ones.
pub(super) fn must_store_term_starts_again(appends_in_term: u64) -> bool {
    appends_in_term <= TERM_START_REPEAT_COUNT || appends_in_term.is_power_of_two()
}

/// What a store says about the voters of a group, as seen from one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoredVoters {
    /// The node is the only voter.
    OnlyThisNode,
    /// The node is not the only voter, or is no voter.
    Other,
    /// The store has no replica of the group.
    NoReplica,
}

/// Finds out whether `node` is the only voter of the group, according to the stored log.
///
/// # Errors
/// Fails if the replica's state, or the entries after its snapshot, cannot be read.
pub fn classify_voters(
    store: &dyn LogStore,
    group: GroupId,
    node: NodeId,
) -> Result<StoredVoters, Error> {
    let Some(state) = store.replica_state(group)?.filter(|state| !state.removed) else {
        return Ok(StoredVoters::NoReplica);
    };
    let voters = stored_voters(store, group, &state)?;
    Ok(if voters == [node] {
        StoredVoters::OnlyThisNode
    } else {
        StoredVoters::Other
    })
}

/// Reads the group's voters as of the last stored entry of the replica with this `state`.
pub(super) fn stored_voters(
    store: &dyn LogStore,
    group: GroupId,
    state: &ReplicaState,
) -> Result<Vec<NodeId>, Error> {
    let mut voters = NodeId::from_numbers(&state.voters);
    let mut next_index = state.snapshot_index + 1;
    loop {
        let entries = store.entries(
            group,
            state.generation,
            next_index..u64::MAX,
            COPY_BATCH_BYTES,
        )?;
        if entries.is_empty() {
            return Ok(voters);
        }
        for entry in &entries {
            if let Some(new_voters) = members::voters_after_entry(entry, state.recovery_epoch) {
                voters = new_voters;
            }
            next_index = entry.index + 1;
        }
    }
}

/// How much of a store was copied.
#[derive(Clone, Copy, Debug, Default)]
pub struct CopyOutcome {
    /// Every record could be read.
    pub is_complete: bool,
    /// Whether every replica of the old store was copied. If not, the node cannot tell a new group
    /// from one in which it has voted.
    pub has_all_replicas: bool,
    /// Whether some copied log ends before entries that could be read, because their terms are
    /// unknown.
    pub has_truncated_log: bool,
}

/// A filter that decides whether [`copy_store`] copies an entry of a group.
pub type EntryFilter<'a> = &'a dyn Fn(GroupId, &StrippedEntry) -> bool;

/// Copies all replicas from the store `old_store` into the empty store `new_store`, and syncs it.
/// The entries that `entry_filter` rejects are left out, and their replica later fetches them from
/// its peers, as it does damaged ones.
///
/// `may_have_lost_writes` says that `old_store` may lack writes that it had synced. Its replicas
/// then have no vote until they have caught up: see `group/log_loss.rs`. The same holds for a
/// replica whose state, or the end of whose log, is unreadable.
///
/// # Errors
/// Fails if `new_store` cannot be written, or if a read fails for another reason than damage, such
/// as an error of the device.
pub fn copy_store(
    old_store: &dyn LogStore,
    new_store: &dyn LogStore,
    may_have_lost_writes: bool,
    entry_filter: EntryFilter<'_>,
) -> Result<CopyOutcome, Error> {
    let mut copier = StoreCopier {
        old_store,
        new_store,
        entry_filter,
        may_have_lost_writes,
        is_complete: true,
        has_truncated_log: false,
        damaged_bodies: BTreeSet::new(),
    };

    let groups = copier.tolerate_damage(old_store.groups())?;
    let mut has_all_replicas = groups.is_some() && !may_have_lost_writes;
    for group in groups.unwrap_or_default() {
        let Some(state) = copier
            .tolerate_damage(old_store.replica_state(group))?
            .flatten()
        else {
            tracing::error!(
                group = group.get(),
                "the state of a replica cannot be read from the old store"
            );
            has_all_replicas = false;
            continue;
        };
        copier.copy_replica(group, state)?;
    }

    new_store.write(&[], true)?;
    Ok(CopyOutcome {
        is_complete: copier.is_complete,
        has_all_replicas,
        has_truncated_log: copier.has_truncated_log,
    })
}

/// Whether an entry from a store that has lost synced writes belongs to the log, judged by the
/// terms that its replica's state records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TermCheck {
    /// The entry belongs to the log.
    BelongsToLog,
    /// A write that the store has lost had replaced or removed the entry.
    Replaced,
    /// The store has lost the write that began the entry's term. So it is unknown which term the
    /// missing entries before this one have, and which of the stored ones were replaced. With a
    /// wrong term, a repair would give up an entry that its peers have. The copied log ends here,
    /// as that of an old backup would.
    UnknownTerm,
}

impl TermCheck {
    /// Compares the term of `entry` with the terms in `state`. A committed entry always fits.
    fn of(entry: &LogEntry, state: &ReplicaState) -> Self {
        let last_known_term = state.terms.last().map_or(0, |start| start.term);
        if entry.index > state.commit + 1 && entry.term > last_known_term {
            Self::UnknownTerm
        } else if entry.index > state.commit
            && entry.term < terms::term_at(&state.terms, entry.index)
        {
            Self::Replaced
        } else {
            Self::BelongsToLog
        }
    }
}

/// Copies the replicas of one store, and records what it could not read.
struct StoreCopier<'a> {
    old_store: &'a dyn LogStore,
    new_store: &'a dyn LogStore,
    entry_filter: EntryFilter<'a>,
    /// The old store may lack writes that it had synced.
    may_have_lost_writes: bool,
    /// Every record so far could be read.
    is_complete: bool,
    /// Some log was cut before an entry whose term is unknown.
    has_truncated_log: bool,
    /// The shared bodies that could not be copied as a whole.
    damaged_bodies: BTreeSet<BodyKey>,
}

/// The progress of the copy of one replica's log.
struct LogCopyProgress {
    group: GroupId,
    /// The state that the copy will have.
    state: ReplicaState,
    /// The index of the next entry to read.
    next_index: u64,
    /// The highest index that the old log is known to reach.
    last_index: u64,
    /// The index at which the log ends if the entries that contradict the recorded terms are left
    /// out.
    last_accepted_index: u64,
    /// Whether the old log is known to end at `last_index`.
    is_log_end_known: bool,
    /// Whether some entry was left out because it contradicts the terms in the replica's state.
    has_rejected_entries: bool,
    /// Whether this is the only replica of its group, as far as the log has been read.
    is_only_replica: bool,
    /// The size limit for the next read.
    batch_bytes: usize,
}

/// The result of reading the next entries of a log in the old store.
enum BatchRead {
    /// The next stored entries. Empty if the next index has no entry, but later ones may have.
    Entries(Vec<StrippedEntry>),
    /// The entry at the next index is damaged.
    Damaged,
    /// The log has no further entries.
    End,
}

impl LogCopyProgress {
    /// Whether there may be entries at or after `next_index`.
    fn has_more(&self) -> bool {
        let search_margin = if self.is_log_end_known {
            0
        } else {
            CONSECUTIVE_UNREADABLE_ENTRIES_MAX
        };
        self.next_index <= self.last_index + search_margin
    }

    /// Moves past `entry`, decides whether it belongs to the log, and learns its term if it does.
    /// `may_have_lost_writes` says that the old store may lack writes that it had synced.
    fn check_and_advance(&mut self, entry: &LogEntry, may_have_lost_writes: bool) -> TermCheck {
        self.next_index = entry.index + 1;
        self.last_index = self.last_index.max(entry.index);
        if entry.index > self.state.snapshot_index && !entry::is_normal(entry) {
            self.is_only_replica = false;
        }

        // The only replica of a group never replaces an entry, and no peer compares its terms.
        let fit = if may_have_lost_writes && !self.is_only_replica {
            TermCheck::of(entry, &self.state)
        } else {
            TermCheck::BelongsToLog
        };
        match fit {
            TermCheck::BelongsToLog => {
                self.last_accepted_index = self.last_accepted_index.max(entry.index);
                self.learn_term(entry);
            }
            TermCheck::Replaced => self.has_rejected_entries = true,
            TermCheck::UnknownTerm => {
                self.has_rejected_entries = true;
                self.state.term = self.state.term.max(entry.term);
            }
        }
        fit
    }

    /// Records that a term starts with `entry`, if the state does not know that term. The write
    /// that recorded the start of a term can be among the lost ones.
    fn learn_term(&mut self, entry: &LogEntry) {
        let state = &mut self.state;
        if state
            .terms
            .last()
            .is_none_or(|start| start.term < entry.term)
        {
            terms::record_last_entry(&mut state.terms, entry.index, entry.term);
            state.term = state.term.max(entry.term);
        }
    }
}

impl StoreCopier<'_> {
    /// Turns a `read` that has failed because of damage into `None`, and notes that the copy is
    /// incomplete. Other errors are passed on.
    fn tolerate_damage<T>(&mut self, read: Result<T, Error>) -> Result<Option<T>, Error> {
        match read {
            Ok(value) => Ok(Some(value)),
            Err(error) if error.is_damage() => {
                self.is_complete = false;
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Copies one replica: its snapshot, its log, and last its state. The new state makes the
    /// replica verify its whole log when it is opened.
    fn copy_replica(&mut self, group: GroupId, state: ReplicaState) -> Result<(), Error> {
        self.copy_snapshot(group, &state)?;

        let mut scan = self.start_log_copy(group, state)?;
        self.copy_log(&mut scan)?;
        if scan.has_rejected_entries {
            self.is_complete = false;
            // The remains of damaged entries may have been copied behind the end.
            let behind_end = scan.last_accepted_index + 1..scan.last_index + 1;
            let removal = Write::RemoveEntries {
                group,
                log_generation: scan.state.generation,
                ranges: vec![behind_end],
            };
            self.new_store.write(&[removal], false)?;
            scan.last_index = scan.last_accepted_index;
        }

        let mut state = scan.state;
        if scan.last_index > 0 {
            state.unverified_start = 1;
            state.unverified_end = scan.last_index + 1;
        }
        if self.may_have_lost_writes || !scan.is_log_end_known {
            state.may_have_lost_log = true;
            state.is_salvaged = !state.removed;
        }
        self.new_store
            .write(&[Write::ReplicaState { group, state }], false)
    }

    /// Copies those chunks of a replica's snapshot that can be read.
    fn copy_snapshot(&mut self, group: GroupId, state: &ReplicaState) -> Result<(), Error> {
        let log_generation = state.generation;
        let snapshot_index = state.snapshot_index;
        for number in 0..state.snapshot_chunks {
            let read = self
                .old_store
                .snapshot_chunk(group, log_generation, snapshot_index, number);
            if let Some(data) = self.tolerate_damage(read)?.flatten() {
                let write = Write::SnapshotChunk {
                    group,
                    log_generation,
                    snapshot_index,
                    number,
                    data,
                };
                self.new_store.write(&[write], false)?;
            }
        }
        Ok(())
    }

    /// Finds out where the log of the replica with this `state` begins and, if possible, ends.
    fn start_log_copy(
        &mut self,
        group: GroupId,
        state: ReplicaState,
    ) -> Result<LogCopyProgress, Error> {
        let stored_end =
            self.tolerate_damage(self.old_store.last_index(group, state.generation))?;
        let stored_last_index = stored_end.flatten().unwrap_or(0);
        let last_accepted_index = state.commit.max(state.unverified_end.saturating_sub(1));
        Ok(LogCopyProgress {
            group,
            next_index: state.terms.first().map_or(1, |start| start.index),
            last_index: stored_last_index.max(last_accepted_index),
            last_accepted_index,
            is_log_end_known: stored_end.is_some(),
            has_rejected_entries: false,
            is_only_replica: state.voters.len() == 1 && state.learners.is_empty(),
            batch_bytes: COPY_BATCH_BYTES,
            state,
        })
    }

    /// Copies a log's entries, and the intact parts of the damaged ones, until the log ends or an
    /// entry has an unknown term.
    fn copy_log(&mut self, scan: &mut LogCopyProgress) -> Result<(), Error> {
        while scan.has_more() {
            let mut writes = Vec::new();
            let entries = match self.read_batch(scan)? {
                BatchRead::Entries(entries) => entries,
                BatchRead::Damaged => {
                    if scan.next_index <= scan.last_index {
                        self.copy_intact_parts(scan, &mut writes)?;
                    }
                    Vec::new()
                }
                BatchRead::End => {
                    // After unreadable entries beyond `last_index`, the true end is still unknown.
                    if scan.next_index <= scan.last_index + 1 {
                        scan.is_log_end_known = true;
                    }
                    return Ok(());
                }
            };

            // Without any entry, the scan goes on at the next index.
            scan.next_index += 1;
            for stripped in entries {
                match scan.check_and_advance(&stripped.entry, self.may_have_lost_writes) {
                    TermCheck::BelongsToLog if (self.entry_filter)(scan.group, &stripped) => {
                        self.copy_entry(scan.group, scan.state.generation, stripped, &mut writes)?;
                    }
                    TermCheck::BelongsToLog | TermCheck::Replaced => {}
                    TermCheck::UnknownTerm => {
                        self.new_store.write(&writes, false)?;
                        self.record_truncated_log(scan);
                        return Ok(());
                    }
                }
            }
            self.new_store.write(&writes, false)?;
        }
        Ok(())
    }

    /// Reads the entries from `scan.next_index` on: many at once if that works, or else only that
    /// one.
    fn read_batch(&mut self, scan: &mut LogCopyProgress) -> Result<BatchRead, Error> {
        let group = scan.group;
        let generation = scan.state.generation;
        let indexes = scan.next_index..u64::MAX;
        let read = self
            .old_store
            .stripped_entries(group, generation, indexes, scan.batch_bytes);
        if let Some(entries) = self.tolerate_damage(read)? {
            scan.batch_bytes = COPY_BATCH_BYTES.min(2 * scan.batch_bytes + 1);
            if entries.is_empty() {
                return Ok(BatchRead::End);
            }
            return Ok(BatchRead::Entries(entries));
        }

        // Near damage, read one entry at a time, or each attempt would read up to the damage again.
        scan.batch_bytes = 0;
        let read = self
            .old_store
            .stripped_entry(group, generation, scan.next_index);
        let Some(stored_entry) = self.tolerate_damage(read)? else {
            return Ok(BatchRead::Damaged);
        };
        Ok(match stored_entry {
            Some(stripped) => BatchRead::Entries(vec![stripped]),
            None if scan.next_index > scan.last_index => BatchRead::End,
            None => BatchRead::Entries(Vec::new()),
        })
    }

    /// Records that the copied log ends before entries that the old store still has.
    fn record_truncated_log(&mut self, scan: &mut LogCopyProgress) {
        tracing::error!(
            group = scan.group.get(),
            after = scan.last_accepted_index,
            "the start of a term is lost, so the later entries stay in the old store. \
             Their messages are lost unless another replica has them"
        );
        // This keeps the old store from being deleted.
        scan.state.has_given_up = true;
        self.has_truncated_log = true;
    }

    /// Reads what is intact of a damaged entry in the old store.
    fn read_intact_parts(
        &mut self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<DamagedEntry>, Error> {
        let read = self.old_store.read_damaged_entry(group, generation, index);
        Ok(self.tolerate_damage(read)?.flatten())
    }

    /// Adds the write that keeps what is intact of the damaged entry at `scan.next_index`. Another
    /// replica's copy may be damaged too, in another place.
    fn copy_intact_parts(
        &mut self,
        scan: &LogCopyProgress,
        writes: &mut Vec<Write>,
    ) -> Result<(), Error> {
        let group = scan.group;
        let log_generation = scan.state.generation;
        let Some(remains) = self.read_intact_parts(group, log_generation, scan.next_index)? else {
            return Ok(());
        };

        if remains.damaged_ranges.is_empty() {
            writes.push(Write::Append {
                group,
                log_generation,
                entries: vec![remains.entry],
                previous_last_index: 0,
            });
        } else {
            writes.push(Write::DamagedEntry {
                group,
                log_generation,
                remains,
            });
        }
        Ok(())
    }

    /// Adds the write for an entry to `writes`. If the entry has shared bodies that are not copied
    /// yet, adds those too and carries out all `writes` at once, so that later entries find the
    /// bodies in the new store.
    fn copy_entry(
        &mut self,
        group: GroupId,
        log_generation: u32,
        stripped: StrippedEntry,
        writes: &mut Vec<Write>,
    ) -> Result<(), Error> {
        let index = stripped.entry.index;
        let mut lacking_bodies = stripped.references.clone();
        lacking_bodies.retain(|reference| {
            !self.new_store.has_shared_body(&reference.key)
                && !self.damaged_bodies.contains(&reference.key)
        });
        writes.push(Write::AppendStripped {
            group,
            log_generation,
            stripped,
        });
        if lacking_bodies.is_empty() {
            return Ok(());
        }

        let remains =
            match self.tolerate_damage(self.old_store.entry(group, log_generation, index))? {
                Some(whole_entry) => whole_entry.map(|entry| DamagedEntry {
                    entry,
                    damaged_ranges: Vec::new(),
                }),
                None => self.read_intact_parts(group, log_generation, index)?,
            };
        if let Some(remains) = remains {
            for reference in &lacking_bodies {
                self.copy_body(group, reference, &remains, writes);
            }
        }
        self.new_store.write(&std::mem::take(writes), false)
    }

    /// Adds the write that copies one shared message body, unless all of it is damaged. `remains`
    /// is what could be read of an entry that has the body, and `reference` says where in that
    /// entry it is.
    fn copy_body(
        &mut self,
        group: GroupId,
        reference: &SharedBodyRef,
        remains: &DamagedEntry,
        writes: &mut Vec<Write>,
    ) {
        // The body's holes count from its own start.
        let Range { start, end } = reference.range();
        let damaged_ranges: Vec<Range<usize>> = remains
            .damaged_ranges
            .iter()
            .map(|hole| hole.start.clamp(start, end) - start..hole.end.clamp(start, end) - start)
            .filter(|hole| !hole.is_empty())
            .collect();
        if !damaged_ranges.is_empty() {
            self.damaged_bodies.insert(reference.key);
        }

        let whole_body = 0..end - start;
        if damaged_ranges.first() != Some(&whole_body) {
            writes.push(Write::SharedBody {
                group,
                key: reference.key,
                data: remains.entry.data.slice(start..end),
                damaged_ranges,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use warren_proto::transport::LogPosition;

    use super::*;
    use crate::log::memory::MemoryStore;

    /// The entries that a copy has, as index and term, and the end of its log. The old store has
    /// `entries`, has committed entry 2, and knows of the terms that begin at `starts`.
    fn copied(
        voters: &[NodeId],
        starts: &[(u64, u64)],
        entries: &[(u64, u64)],
    ) -> (Vec<(u64, u64)>, u64) {
        let old = MemoryStore::new();
        let terms = starts
            .iter()
            .map(|&(index, term)| LogPosition { index, term })
            .collect();
        let state = ReplicaState {
            voters: NodeId::to_numbers(voters),
            commit: 2,
            terms,
            ..ReplicaState::default()
        };
        let mut writes = vec![Write::ReplicaState {
            group: GroupId(1),
            state,
        }];
        for &(index, term) in entries {
            let entries = vec![LogEntry {
                index,
                term,
                kind: 0,
                data: bytes::Bytes::new(),
            }];
            writes.push(Write::Append {
                group: GroupId(1),
                log_generation: 0,
                entries,
                previous_last_index: 0,
            });
        }
        old.write(&writes, true).expect("memory works");

        let new = MemoryStore::new();
        copy_store(&old, &new, true, &|_, _| true).expect("memory works");
        let state = new
            .replica_state(GroupId(1))
            .expect("memory works")
            .expect("the state is copied");
        assert!(state.may_have_lost_log);
        let entries = new
            .entries(GroupId(1), 0, 0..u64::MAX, usize::MAX)
            .expect("memory works");
        (
            entries
                .iter()
                .map(|entry| (entry.index, entry.term))
                .collect(),
            state.unverified_end - 1,
        )
    }

    #[test]
    fn entries_behind_a_gap_are_kept_if_their_terms_are_known() {
        let entries = [(1, 1), (2, 1), (5, 2), (6, 2)];
        assert_eq!(
            copied(&[1, 2, 3].map(NodeId), &[(1, 1), (4, 2)], &entries),
            (entries.to_vec(), 6)
        );

        let after_the_commit = [(1, 1), (2, 1), (3, 2), (5, 2)];
        assert_eq!(
            copied(&[1, 2, 3].map(NodeId), &[(1, 1)], &after_the_commit),
            (after_the_commit.to_vec(), 5)
        );
    }

    #[test]
    fn a_log_ends_before_a_term_whose_start_is_forgotten_unless_it_has_no_peers() {
        let entries = [(1, 1), (2, 1), (3, 1), (5, 2), (6, 2)];
        assert_eq!(
            copied(&[1, 2, 3].map(NodeId), &[(1, 1)], &entries),
            (entries[..3].to_vec(), 3)
        );
        assert_eq!(
            copied(&[NodeId(1)], &[(1, 1)], &entries),
            (entries.to_vec(), 6)
        );
    }

    #[test]
    fn entries_that_a_forgotten_write_has_replaced_are_left_out() {
        let entries = [(1, 1), (2, 1), (3, 1), (4, 2), (5, 1), (6, 1)];
        assert_eq!(
            copied(&[1, 2, 3].map(NodeId), &[(1, 1), (3, 2)], &entries),
            (vec![(1, 1), (2, 1), (4, 2)], 4)
        );
    }
}
