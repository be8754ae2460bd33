//! Salvage: copies what can be read out of a damaged or outdated store into a new one. Each replica
//! then repairs its gaps from its peers.
//!
//! A store has *forgotten* writes if it lacks some that it had synced. The *remains* of a damaged
//! entry are its intact parts. A *shared body* is a large message body that the store keeps once
//! for all groups.
//!
//! A store that has forgotten writes can have later ones. A repair asks for a missing entry by its
//! index and term, so the copy keeps only a log whose terms it knows: see `Fit`. So that one lost
//! page cannot cost more than the writes on it, a replica stores the start of a term many
//! times: see `must_repeat_terms`.

use std::collections::BTreeSet;
use std::ops::Range;

use super::{entry, members, terms};
use crate::log::bodies::{BodyKey, Reference, Stripped};
use crate::log::remains::Remains;
use crate::log::{Error, LogEntry, LogStore, ReplicaState, Write};
use crate::{GroupId, NodeId};

/// The size of the entries that are read, and copied, at a time.
const BATCH_BYTES: usize = 4 << 20;

/// If the end of a log cannot be read, the search for it ends after this many unreadable entries in
/// a row.
const UNREADABLE_MAX: u64 = 1_024;

/// After a term starts, this many appends in a row also store the replica state, which records
/// where the term starts. Together they fill several pages of the write-ahead log, so one lost page
/// does not lose that record.
const TERM_REPEATS: u64 = 64;

/// Whether a replica must store its state, which lists the starts of the terms, together with the
/// append that has the number `appends_in_term` in its term.
///
/// A damaged store may lose a run of writes that includes the start of a term. If fewer than
/// [`TERM_REPEATS`] appends after that start are lost, the next append has the terms. After a
/// longer gap they come within as many appends again. A group's only replica needs this too:
/// salvaging finds a replica by its state, and the gap may have taken the first write of that
/// state.
pub(super) fn must_repeat_terms(appends_in_term: u64) -> bool {
    appends_in_term <= TERM_REPEATS || appends_in_term.is_power_of_two()
}

/// Whether `node` is the only voter of the group, according to the stored log. `None` if the store
/// has no replica.
///
/// # Errors
/// Fails if the replica's state, or the entries after its snapshot, cannot be read.
pub fn is_sole_voter(
    store: &dyn LogStore,
    group: GroupId,
    node: NodeId,
) -> Result<Option<bool>, Error> {
    let Some(state) = store.state(group)?.filter(|state| !state.removed) else {
        return Ok(None);
    };
    let voters = stored_voters(store, group, &state)?;
    Ok(Some(voters == [node]))
}

/// Reads the group's voters as of the last stored entry of the replica with this `state`.
pub(super) fn stored_voters(
    store: &dyn LogStore,
    group: GroupId,
    state: &ReplicaState,
) -> Result<Vec<NodeId>, Error> {
    let mut voters = state.voters.clone();
    let mut next_index = state.snapshot_index + 1;
    loop {
        let entries = store.entries(group, state.generation, next_index..u64::MAX, BATCH_BYTES)?;
        if entries.is_empty() {
            return Ok(voters);
        }
        for entry in &entries {
            if let Some(new_voters) = members::voters_after(entry, state.recovery_epoch) {
                voters = new_voters;
            }
            next_index = entry.index + 1;
        }
    }
}

/// How much of a store was copied.
#[derive(Clone, Copy, Debug, Default)]
pub struct Copied {
    /// Every record could be read.
    pub is_complete: bool,
    /// Whether every replica of the old store was copied. If not, the node cannot tell a new group
    /// from one in which it has voted.
    pub has_all_replicas: bool,
    /// Whether some copied log ends before entries that could be read, because their terms are
    /// unknown.
    pub has_cut_log: bool,
}

/// A filter that decides whether [`copy`] copies an entry of a group.
pub type Keeps<'a> = &'a dyn Fn(GroupId, &Stripped) -> bool;

/// Copies all replicas from the store `from` into the empty store `to`, and syncs it. The entries
/// that the filter `keeps` rejects are left out, and their replica later fetches them from its
/// peers, as it does damaged ones.
///
/// `has_forgotten` says that `from` may lack writes that it had synced. Its replicas then have no
/// vote until they have caught up: see `group/log_loss.rs`. The same holds for a replica whose
/// state, or the end of whose log, is unreadable.
///
/// # Errors
/// Fails if `to` cannot be written, or if a read fails for another reason than damage, such as an
/// error of the device.
pub fn copy(
    from: &dyn LogStore,
    to: &dyn LogStore,
    has_forgotten: bool,
    keeps: Keeps<'_>,
) -> Result<Copied, Error> {
    let mut copier = StoreCopier {
        from,
        to,
        keeps,
        has_forgotten,
        is_complete: true,
        has_cut_log: false,
        damaged_bodies: BTreeSet::new(),
    };

    let groups = copier.tolerate_damage(from.groups())?;
    let mut has_all_replicas = groups.is_some() && !has_forgotten;
    for group in groups.unwrap_or_default() {
        let Some(state) = copier.tolerate_damage(from.state(group))?.flatten() else {
            tracing::error!(
                group,
                "the state of a replica cannot be read from the old store"
            );
            has_all_replicas = false;
            continue;
        };
        copier.copy_replica(group, state)?;
    }

    to.write(&[], true)?;
    Ok(Copied {
        is_complete: copier.is_complete,
        has_all_replicas,
        has_cut_log: copier.has_cut_log,
    })
}

/// Whether an entry from a store that has lost synced writes belongs to the log, judged by the
/// terms that its replica's state records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fit {
    /// The entry belongs to the log.
    Fits,
    /// A write that the store has lost had replaced or removed the entry.
    Replaced,
    /// The store has lost the write that began the entry's term. So it is unknown which term the
    /// missing entries before this one have, and which of the stored ones were replaced. With a
    /// wrong term, a repair would give up an entry that its peers have. The copied log ends here,
    /// as that of an old backup would.
    UnknownTerm,
}

impl Fit {
    /// Compares the term of `entry` with the terms in `state`. A committed entry always fits.
    fn of(entry: &LogEntry, state: &ReplicaState) -> Self {
        let last_known_term = state.terms.last().map_or(0, |start| start.term);
        if entry.index > state.commit + 1 && entry.term > last_known_term {
            Self::UnknownTerm
        } else if entry.index > state.commit && entry.term < terms::at(&state.terms, entry.index) {
            Self::Replaced
        } else {
            Self::Fits
        }
    }
}

/// Copies the replicas of one store, and records what it could not read.
struct StoreCopier<'a> {
    from: &'a dyn LogStore,
    to: &'a dyn LogStore,
    keeps: Keeps<'a>,
    /// The old store may lack writes that it had synced.
    has_forgotten: bool,
    /// Every record so far could be read.
    is_complete: bool,
    /// Some log was cut before an entry whose term is unknown.
    has_cut_log: bool,
    /// The shared bodies that could not be copied as a whole.
    damaged_bodies: BTreeSet<BodyKey>,
}

/// The progress of the copy of one replica's log.
struct LogScan {
    group: GroupId,
    /// The state that the copy will have.
    state: ReplicaState,
    /// The index of the next entry to read.
    next_index: u64,
    /// The highest index that the old log is known to reach.
    last_index: u64,
    /// The index at which the log ends if the entries that do not [fit](Fit) the recorded terms are
    /// left out.
    last_fitting_index: u64,
    /// Whether the old log is known to end at `last_index`.
    knows_end: bool,
    /// Whether some entry was left out because it does not [fit](Fit) the terms in the replica's
    /// state.
    has_misfits: bool,
    /// Whether this is the only replica of its group, as far as the log has been read.
    is_only_replica: bool,
    /// The size limit for the next read.
    batch_bytes: usize,
}

/// The result of reading the next entries of a log in the old store.
enum Batch {
    /// The next stored entries. Empty if the next index has no entry, but later ones may have.
    Entries(Vec<Stripped>),
    /// The entry at the next index is damaged.
    Damaged,
    /// The log has no further entries.
    End,
}

impl LogScan {
    /// Whether there may be entries at or after `next_index`.
    fn has_more(&self) -> bool {
        let search_margin = if self.knows_end { 0 } else { UNREADABLE_MAX };
        self.next_index <= self.last_index + search_margin
    }

    /// Moves past `entry`, decides whether it belongs to the log, and learns its term if it does.
    /// `has_forgotten` says that the old store may lack writes.
    fn accept(&mut self, entry: &LogEntry, has_forgotten: bool) -> Fit {
        self.next_index = entry.index + 1;
        self.last_index = self.last_index.max(entry.index);
        if entry.index > self.state.snapshot_index && !entry::is_normal(entry) {
            self.is_only_replica = false;
        }

        // The only replica of a group never replaces an entry, and no peer compares its terms.
        let fit = if has_forgotten && !self.is_only_replica {
            Fit::of(entry, &self.state)
        } else {
            Fit::Fits
        };
        match fit {
            Fit::Fits => {
                self.last_fitting_index = self.last_fitting_index.max(entry.index);
                self.learn_term(entry);
            }
            Fit::Replaced => self.has_misfits = true,
            Fit::UnknownTerm => {
                self.has_misfits = true;
                self.state.term = self.state.term.max(entry.term);
            }
        }
        fit
    }

    /// Records that a term starts with `entry`, if the state does not know that term. The write
    /// that recorded the start of a term can be among the forgotten ones.
    fn learn_term(&mut self, entry: &LogEntry) {
        let state = &mut self.state;
        if state
            .terms
            .last()
            .is_none_or(|start| start.term < entry.term)
        {
            terms::end_with(&mut state.terms, entry.index, entry.term);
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

        let mut scan = self.start_scan(group, state)?;
        self.copy_log(&mut scan)?;
        if scan.has_misfits {
            self.is_complete = false;
            // The remains of damaged entries may have been copied behind the end.
            let behind_end = scan.last_fitting_index + 1..scan.last_index + 1;
            let removal = Write::Remove {
                group,
                generation: scan.state.generation,
                ranges: vec![behind_end],
            };
            self.to.write(&[removal], false)?;
            scan.last_index = scan.last_fitting_index;
        }

        let mut state = scan.state;
        if scan.last_index > 0 {
            state.unverified_start = 1;
            state.unverified_end = scan.last_index + 1;
        }
        if self.has_forgotten || !scan.knows_end {
            state.may_have_lost_log = true;
            state.is_salvaged = !state.removed;
        }
        self.to.write(&[Write::State { group, state }], false)
    }

    /// Copies those chunks of a replica's snapshot that can be read.
    fn copy_snapshot(&mut self, group: GroupId, state: &ReplicaState) -> Result<(), Error> {
        let generation = state.generation;
        let snapshot_index = state.snapshot_index;
        for number in 0..state.snapshot_chunks {
            let read = self
                .from
                .snapshot_chunk(group, generation, snapshot_index, number);
            if let Some(data) = self.tolerate_damage(read)?.flatten() {
                let write = Write::SnapshotChunk {
                    group,
                    generation,
                    snapshot_index,
                    number,
                    data,
                };
                self.to.write(&[write], false)?;
            }
        }
        Ok(())
    }

    /// Finds out where the log of the replica with this `state` begins and, if possible, ends.
    fn start_scan(&mut self, group: GroupId, state: ReplicaState) -> Result<LogScan, Error> {
        let stored_end = self.tolerate_damage(self.from.last_index(group, state.generation))?;
        let stored_last_index = stored_end.flatten().unwrap_or(0);
        let last_fitting_index = state.commit.max(state.unverified_end.saturating_sub(1));
        Ok(LogScan {
            group,
            next_index: state.terms.first().map_or(1, |start| start.index),
            last_index: stored_last_index.max(last_fitting_index),
            last_fitting_index,
            knows_end: stored_end.is_some(),
            has_misfits: false,
            is_only_replica: state.voters.len() == 1 && state.learners.is_empty(),
            batch_bytes: BATCH_BYTES,
            state,
        })
    }

    /// Copies a log's entries, and the intact parts of the damaged ones, until the log ends or an
    /// entry has an unknown term.
    fn copy_log(&mut self, scan: &mut LogScan) -> Result<(), Error> {
        while scan.has_more() {
            let mut writes = Vec::new();
            let entries = match self.read_batch(scan)? {
                Batch::Entries(entries) => entries,
                Batch::Damaged => {
                    if scan.next_index <= scan.last_index {
                        self.copy_remains(scan, &mut writes)?;
                    }
                    Vec::new()
                }
                Batch::End => {
                    // After unreadable entries beyond `last_index`, the true end is still unknown.
                    if scan.next_index <= scan.last_index + 1 {
                        scan.knows_end = true;
                    }
                    return Ok(());
                }
            };

            // Without any entry, the scan goes on at the next index.
            scan.next_index += 1;
            for stripped in entries {
                match scan.accept(&stripped.entry, self.has_forgotten) {
                    Fit::Fits if (self.keeps)(scan.group, &stripped) => {
                        self.copy_entry(scan.group, scan.state.generation, stripped, &mut writes)?;
                    }
                    Fit::Fits | Fit::Replaced => {}
                    Fit::UnknownTerm => {
                        self.to.write(&writes, false)?;
                        self.record_cut_log(scan);
                        return Ok(());
                    }
                }
            }
            self.to.write(&writes, false)?;
        }
        Ok(())
    }

    /// Reads the entries from `scan.next_index` on: many at once if that works, or else only that
    /// one.
    fn read_batch(&mut self, scan: &mut LogScan) -> Result<Batch, Error> {
        let group = scan.group;
        let generation = scan.state.generation;
        let indexes = scan.next_index..u64::MAX;
        let read = self
            .from
            .stripped_entries(group, generation, indexes, scan.batch_bytes);
        if let Some(entries) = self.tolerate_damage(read)? {
            scan.batch_bytes = BATCH_BYTES.min(2 * scan.batch_bytes + 1);
            if entries.is_empty() {
                return Ok(Batch::End);
            }
            return Ok(Batch::Entries(entries));
        }

        // Near damage, read one entry at a time, or each attempt would read up to the damage again.
        scan.batch_bytes = 0;
        let read = self.from.stripped_entry(group, generation, scan.next_index);
        let Some(stored_entry) = self.tolerate_damage(read)? else {
            return Ok(Batch::Damaged);
        };
        Ok(match stored_entry {
            Some(stripped) => Batch::Entries(vec![stripped]),
            None if scan.next_index > scan.last_index => Batch::End,
            None => Batch::Entries(Vec::new()),
        })
    }

    /// Records that the copied log ends before entries that the old store still has.
    fn record_cut_log(&mut self, scan: &mut LogScan) {
        tracing::error!(
            group = scan.group,
            after = scan.last_fitting_index,
            "the start of a term is lost, so the later entries stay in the old store. \
             Their messages are lost unless another replica has them"
        );
        // This keeps the old store from being deleted.
        scan.state.has_given_up = true;
        self.has_cut_log = true;
    }

    /// Reads what is intact of a damaged entry in the old store.
    fn read_remains(
        &mut self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<Remains>, Error> {
        let read = self.from.remains(group, generation, index);
        Ok(self.tolerate_damage(read)?.flatten())
    }

    /// Adds the write that keeps what is intact of the damaged entry at `scan.next_index`. Another
    /// replica's copy may be damaged too, in another place.
    fn copy_remains(&mut self, scan: &LogScan, writes: &mut Vec<Write>) -> Result<(), Error> {
        let group = scan.group;
        let generation = scan.state.generation;
        let Some(remains) = self.read_remains(group, generation, scan.next_index)? else {
            return Ok(());
        };

        if remains.holes.is_empty() {
            writes.push(Write::Append {
                group,
                generation,
                entries: vec![remains.entry],
                stored_last: 0,
            });
        } else {
            writes.push(Write::Remains {
                group,
                generation,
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
        generation: u32,
        stripped: Stripped,
        writes: &mut Vec<Write>,
    ) -> Result<(), Error> {
        let index = stripped.entry.index;
        let mut lacking_bodies = stripped.references.clone();
        lacking_bodies.retain(|reference| {
            !self.to.has_body(&reference.key) && !self.damaged_bodies.contains(&reference.key)
        });
        writes.push(Write::AppendStripped {
            group,
            generation,
            stripped,
        });
        if lacking_bodies.is_empty() {
            return Ok(());
        }

        let remains = match self.tolerate_damage(self.from.entry(group, generation, index))? {
            Some(whole_entry) => whole_entry.map(|entry| Remains {
                entry,
                holes: Vec::new(),
            }),
            None => self.read_remains(group, generation, index)?,
        };
        if let Some(remains) = remains {
            for reference in &lacking_bodies {
                self.copy_body(group, reference, &remains, writes);
            }
        }
        self.to.write(&std::mem::take(writes), false)
    }

    /// Adds the write that copies one shared message body, unless all of it is damaged. `remains`
    /// is what could be read of an entry that has the body, and `reference` says where in that
    /// entry it is.
    fn copy_body(
        &mut self,
        group: GroupId,
        reference: &Reference,
        remains: &Remains,
        writes: &mut Vec<Write>,
    ) {
        // The body's holes count from its own start.
        let Range { start, end } = reference.range();
        let holes: Vec<Range<usize>> = remains
            .holes
            .iter()
            .map(|hole| hole.start.clamp(start, end) - start..hole.end.clamp(start, end) - start)
            .filter(|hole| !hole.is_empty())
            .collect();
        if !holes.is_empty() {
            self.damaged_bodies.insert(reference.key);
        }

        let whole_body = 0..end - start;
        if holes.first() != Some(&whole_body) {
            writes.push(Write::Body {
                group,
                key: reference.key,
                data: remains.entry.data.slice(start..end),
                holes,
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
            voters: voters.to_vec(),
            commit: 2,
            terms,
            ..ReplicaState::default()
        };
        let mut writes = vec![Write::State { group: 1, state }];
        for &(index, term) in entries {
            let entries = vec![LogEntry {
                index,
                term,
                kind: 0,
                data: bytes::Bytes::new(),
            }];
            writes.push(Write::Append {
                group: 1,
                generation: 0,
                entries,
                stored_last: 0,
            });
        }
        old.write(&writes, true).expect("memory works");

        let new = MemoryStore::new();
        copy(&old, &new, true, &|_, _| true).expect("memory works");
        let state = new
            .state(1)
            .expect("memory works")
            .expect("the state is copied");
        assert!(state.may_have_lost_log);
        let entries = new
            .entries(1, 0, 0..u64::MAX, usize::MAX)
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
            copied(&[1, 2, 3], &[(1, 1), (4, 2)], &entries),
            (entries.to_vec(), 6)
        );

        let after_the_commit = [(1, 1), (2, 1), (3, 2), (5, 2)];
        assert_eq!(
            copied(&[1, 2, 3], &[(1, 1)], &after_the_commit),
            (after_the_commit.to_vec(), 5)
        );
    }

    #[test]
    fn a_log_ends_before_a_term_whose_start_is_forgotten_unless_it_has_no_peers() {
        let entries = [(1, 1), (2, 1), (3, 1), (5, 2), (6, 2)];
        assert_eq!(
            copied(&[1, 2, 3], &[(1, 1)], &entries),
            (entries[..3].to_vec(), 3)
        );
        assert_eq!(copied(&[1], &[(1, 1)], &entries), (entries.to_vec(), 6));
    }

    #[test]
    fn entries_that_a_forgotten_write_has_replaced_are_left_out() {
        let entries = [(1, 1), (2, 1), (3, 1), (4, 2), (5, 1), (6, 1)];
        assert_eq!(
            copied(&[1, 2, 3], &[(1, 1), (3, 2)], &entries),
            (vec![(1, 1), (2, 1), (4, 2)], 4)
        );
    }
}
