//! Copies what can be read out of a store that is being replaced. Each replica then
//! [repairs](super::repair) its gaps.
//!
//! A store that has forgotten writes can have later ones. A repair asks for a missing entry by its
//! index and term, so the copy keeps only a log whose terms it knows: see [`Fit`]. So that one lost
//! page cannot cost more than the writes on it, a replica stores the start of a term [many
//! times](repeats_terms).

use std::collections::BTreeSet;
use std::ops::Range;

use raft::eraftpb::EntryType;

use super::{members, terms};
use crate::log::bodies::{BodyKey, Stripped};
use crate::log::remains::Remains;
use crate::log::{Error, LogEntry, LogStore, ReplicaState, Write};
use crate::{GroupId, NodeId};

/// The size of the entries that are copied with one write.
const PART_BYTES: usize = 4 << 20;
/// If the end of a log cannot be read, the search for it ends after this many unreadable entries in
/// a row.
const UNREADABLE_MAX: u64 = 1_024;

/// So many appends in a row repeat the start of a term. With their states they fill several pages
/// of the write-ahead log.
const REPEATS: u64 = 64;

/// Whether a replica stores its state, which has the terms, with the append that has this number in
/// its term.
///
/// If a gap takes the start of a term, and fewer than [`REPEATS`] appends after it, the next append
/// has the terms. After a longer gap they come within as many appends again. A group's only replica
/// needs this too: a copy finds a replica by its state, and the gap may have taken the first one.
pub(super) fn repeats_terms(appends_in_term: u64) -> bool {
    appends_in_term <= REPEATS || appends_in_term.is_power_of_two()
}

/// Whether `node` is the only voter of the group, according to the stored log. `None` if the store
/// has no replica.
pub fn is_sole_voter(
    store: &dyn LogStore,
    group: GroupId,
    node: NodeId,
) -> Result<Option<bool>, Error> {
    let Some(state) = store.state(group)?.filter(|state| !state.removed) else {
        return Ok(None);
    };
    Ok(Some(stored_voters(store, group, &state)? == [node]))
}

/// The group's voters after the last stored entry of the replica with this state.
pub(super) fn stored_voters(
    store: &dyn LogStore,
    group: GroupId,
    state: &ReplicaState,
) -> Result<Vec<NodeId>, Error> {
    let mut voters = state.voters.clone();
    let mut next = state.snapshot_index + 1;
    loop {
        let entries = store.entries(group, state.generation, next..u64::MAX, PART_BYTES)?;
        let Some(last) = entries.last() else {
            return Ok(voters);
        };
        next = last.index + 1;
        let changed = entries
            .iter()
            .filter_map(|entry| members::voters_after(entry, state.recovery_epoch));
        voters = changed.last().unwrap_or(voters);
    }
}

/// How much of a store was copied.
#[derive(Clone, Copy, Debug, Default)]
pub struct Copied {
    /// Every record could be read.
    pub is_complete: bool,
    /// No replica is missing. Otherwise the node cannot tell a new group from one in which it has
    /// voted.
    pub has_all_replicas: bool,
    /// A log ends before entries that could be read, because their terms are unknown.
    pub has_cut_log: bool,
}

/// Whether an entry of a group is to be copied.
pub type Keeps<'a> = &'a dyn Fn(GroupId, &Stripped) -> bool;

/// Copies all replicas into the empty store `to`, and syncs it. A replica fetches the entries that
/// `keeps` refuses as it fetches damaged ones.
///
/// `has_forgotten` says that `from` may lack writes that it had synced. Its replicas then have no
/// vote until they have caught up: see [`super::log_loss`]. The same holds for a replica whose
/// state, or the end of whose log, is unreadable.
///
/// # Errors
/// Those that are no damage, such as an error of the device.
pub fn copy(
    from: &dyn LogStore,
    to: &dyn LogStore,
    has_forgotten: bool,
    keeps: Keeps<'_>,
) -> Result<Copied, Error> {
    let mut copy = Copy {
        from,
        to,
        keeps,
        is_complete: true,
        has_cut_log: false,
        damaged: BTreeSet::new(),
    };
    let groups = copy.readable(from.groups())?;
    let mut has_all_replicas = groups.is_some() && !has_forgotten;
    for group in groups.unwrap_or_default() {
        let Some(state) = copy.readable(from.state(group))?.flatten() else {
            tracing::error!(
                group,
                "the state of a replica cannot be read from the old store"
            );
            has_all_replicas = false;
            continue;
        };
        copy.replica(group, state, has_forgotten)?;
    }
    to.write(&[], true)?;
    Ok(Copied {
        is_complete: copy.is_complete,
        has_all_replicas,
        has_cut_log: copy.has_cut_log,
    })
}

/// How an entry from a store that has forgotten writes fits the terms in its replica's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fit {
    Fits,
    /// A forgotten write has replaced or removed the entry.
    Replaced,
    /// The write that began the entry's term is forgotten. So it is unknown which term the missing
    /// entries before this one have, and which of the stored ones were replaced. With a wrong term,
    /// a repair would give up an entry that its peers have. The log ends here, as an old copy
    /// would.
    UnknownTerm,
}

impl Fit {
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

struct Copy<'a> {
    from: &'a dyn LogStore,
    to: &'a dyn LogStore,
    keeps: Keeps<'a>,
    is_complete: bool,
    has_cut_log: bool,
    /// The shared bodies that could not be copied as a whole.
    damaged: BTreeSet<BodyKey>,
}

impl Copy<'_> {
    /// Turns damage into `None`.
    fn readable<T>(&mut self, read: Result<T, Error>) -> Result<Option<T>, Error> {
        self.is_complete &= read.is_ok();
        match read {
            Err(error) if error.is_damage() => Ok(None),
            read => read.map(Some),
        }
    }

    /// What is intact of a damaged entry. Another copy may be damaged too, in another place.
    fn remains(
        &mut self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<Remains>, Error> {
        Ok(self
            .readable(self.from.remains(group, generation, index))?
            .flatten())
    }

    /// Adds the writes for an entry. If it needs shared bodies that are not copied yet, carries
    /// them out with those.
    fn entry(
        &mut self,
        group: GroupId,
        generation: u32,
        stripped: Stripped,
        writes: &mut Vec<Write>,
    ) -> Result<(), Error> {
        let index = stripped.entry.index;
        let mut lacking = stripped.references.clone();
        lacking.retain(|reference| {
            !self.to.has_body(&reference.key) && !self.damaged.contains(&reference.key)
        });
        writes.push(Write::AppendStripped {
            group,
            generation,
            stripped,
        });
        if lacking.is_empty() {
            return Ok(());
        }
        let remains = match self.readable(self.from.entry(group, generation, index))? {
            Some(whole) => whole.map(|entry| Remains {
                entry,
                holes: Vec::new(),
            }),
            None => self.remains(group, generation, index)?,
        };
        for (reference, Remains { entry, holes }) in lacking
            .iter()
            .filter_map(|body| Some((body, remains.as_ref()?)))
        {
            let key = reference.key;
            let Range { start, end } = reference.range();
            let within = holes.iter().map(|hole| {
                hole.start.clamp(start, end) - start..hole.end.clamp(start, end) - start
            });
            let holes = Vec::from_iter(within.filter(|hole| !hole.is_empty()));
            self.damaged.extend(holes.first().map(|_| key));
            if holes.first() != Some(&(0..end - start)) {
                writes.push(Write::Body {
                    group,
                    key,
                    data: entry.data.slice(start..end),
                    holes,
                });
            }
        }
        self.to.write(&std::mem::take(writes), false)
    }

    fn replica(
        &mut self,
        group: GroupId,
        mut state: ReplicaState,
        has_forgotten: bool,
    ) -> Result<(), Error> {
        let generation = state.generation;
        let snapshot_index = state.snapshot_index;
        for number in 0..state.snapshot_chunks {
            let chunk =
                self.readable(
                    self.from
                        .snapshot_chunk(group, generation, snapshot_index, number),
                )?;
            if let Some(data) = chunk.flatten() {
                self.to.write(
                    &[Write::SnapshotChunk {
                        group,
                        generation,
                        snapshot_index,
                        number,
                        data,
                    }],
                    false,
                )?;
            }
        }
        let stored_last = self.readable(self.from.last_index(group, generation))?;
        // The log reaches this far even without the entries that do not fit.
        let mut last_fitting = state.commit.max(state.unverified_end.saturating_sub(1));
        let mut last = stored_last.flatten().unwrap_or(0).max(last_fitting);
        let mut has_misfits = false;
        // The only replica of a group never replaces an entry, and no peer compares its terms.
        let mut is_alone = state.voters.len() == 1 && state.learners.is_empty();
        let mut next = state.terms.first().map_or(1, |start| start.index);
        let mut knows_end = stored_last.is_some();
        let mut part_bytes = PART_BYTES;
        while next <= last + if knows_end { 0 } else { UNREADABLE_MAX } {
            let part = self.readable(self.from.stripped_entries(
                group,
                generation,
                next..u64::MAX,
                part_bytes,
            ))?;
            // Near damage, read one entry at a time, or each attempt would read up to the damage
            // again.
            part_bytes = if part.is_some() {
                PART_BYTES.min(2 * part_bytes + 1)
            } else {
                0
            };
            let is_rest = part.is_some();
            let entries: Option<Vec<Stripped>> = match part {
                Some(entries) => Some(entries),
                None => self
                    .readable(self.from.stripped_entry(group, generation, next))?
                    .map(Vec::from_iter),
            };
            if entries
                .as_ref()
                .is_some_and(|entries| entries.is_empty() && (is_rest || next > last))
            {
                knows_end |= next <= last + 1;
                break;
            }
            let mut appends = Vec::new();
            if entries.is_none() && next <= last {
                appends.extend(self.remains(group, generation, next)?.map(|remains| {
                    match remains.holes[..] {
                        [] => Write::Append {
                            group,
                            generation,
                            entries: vec![remains.entry],
                            stored_last: 0,
                        },
                        _ => Write::Remains {
                            group,
                            generation,
                            remains,
                        },
                    }
                }));
            }
            next += 1;
            let mut fit = Fit::Fits;
            for stripped in entries.unwrap_or_default() {
                let entry = &stripped.entry;
                next = entry.index + 1;
                last = last.max(entry.index);
                is_alone &=
                    entry.index <= snapshot_index || entry.kind == EntryType::EntryNormal as u8;
                if has_forgotten && !is_alone {
                    fit = Fit::of(entry, &state);
                }
                has_misfits |= fit != Fit::Fits;
                match fit {
                    Fit::Fits => last_fitting = last_fitting.max(entry.index),
                    Fit::Replaced => continue,
                    Fit::UnknownTerm => {
                        state.term = state.term.max(entry.term);
                        break;
                    }
                }

                // The write that recorded the start of a term can be among the forgotten ones.
                if state
                    .terms
                    .last()
                    .is_none_or(|start| start.term < entry.term)
                {
                    terms::end_with(&mut state.terms, entry.index, entry.term);
                    state.term = state.term.max(entry.term);
                }
                if (self.keeps)(group, &stripped) {
                    self.entry(group, generation, stripped, &mut appends)?;
                }
            }
            self.to.write(&appends, false)?;
            if fit == Fit::UnknownTerm {
                tracing::error!(
                    group,
                    after = last_fitting,
                    "the start of a term is lost, so the later entries stay in the old store. \
                     Their messages are lost unless another replica has them"
                );
                // This keeps the old store from being deleted.
                state.has_given_up = true;
                self.has_cut_log = true;
                break;
            }
        }
        if has_misfits {
            self.is_complete = false;
            // The remains of damaged entries may have been copied behind the end.
            let behind_end = last_fitting + 1..last + 1;
            self.to.write(
                &[Write::Remove {
                    group,
                    generation,
                    ranges: vec![behind_end],
                }],
                false,
            )?;
            last = last_fitting;
        }
        if last > 0 {
            state.unverified_start = 1;
            state.unverified_end = last + 1;
        }
        if has_forgotten || !knows_end {
            (state.may_have_lost_log, state.is_salvaged) = (true, !state.removed);
        }
        self.to.write(&[Write::State { group, state }], false)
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
