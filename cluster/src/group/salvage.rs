//! Copies what can be read out of a store that is being replaced. Each replica then [repairs](super::repair) its gaps.

use std::collections::BTreeSet;
use std::ops::Range;

use super::{members, terms};
use crate::log::bodies::{BodyKey, Stripped};
use crate::log::remains::Remains;
use crate::log::{Error, LogStore, ReplicaState, Write};
use crate::{GroupId, NodeId};

/// The size of the entries that are copied with one write.
const PART_BYTES: usize = 4 << 20;
/// If the end of a log cannot be read, the search for it ends after this many unreadable entries in a row.
const UNREADABLE_MAX: u64 = 1_024;

/// Whether `node` is the only voter of the group, according to the stored log. `None` if the store has no replica.
pub fn is_sole_voter(store: &dyn LogStore, group: GroupId, node: NodeId) -> Result<Option<bool>, Error> {
    let Some(state) = store.state(group)?.filter(|state| !state.removed) else {
        return Ok(None);
    };
    let mut voters = state.voters;
    let mut next = state.snapshot_index + 1;
    loop {
        let entries = store.entries(group, state.generation, next..u64::MAX, PART_BYTES)?;
        let Some(last) = entries.last() else {
            return Ok(Some(voters == [node]));
        };
        next = last.index + 1;
        let changed = entries.iter().filter_map(|entry| members::voters_after(entry, state.recovery_epoch));
        voters = changed.last().unwrap_or(voters);
    }
}

/// How much of a store was copied.
#[derive(Clone, Copy, Debug, Default)]
pub struct Copied {
    /// Every record could be read.
    pub is_complete: bool,
    /// No replica is missing. Otherwise the node cannot tell a new group from one in which it has voted.
    pub has_all_replicas: bool,
}

/// Whether an entry of a group is to be copied.
pub type Keeps<'a> = &'a dyn Fn(GroupId, &Stripped) -> bool;

/// Copies all replicas into the empty store `to`, and syncs it. A replica fetches the entries that `keeps` refuses as it
/// fetches damaged ones.
///
/// `has_forgotten` says that `from` may lack writes that it had synced. Its replicas then have no vote until they have
/// caught up: see [`super::log_loss`]. The same holds for a replica whose state, or the end of whose log, is unreadable.
///
/// # Errors
/// Those that are no damage, such as an error of the device.
pub fn copy(from: &dyn LogStore, to: &dyn LogStore, has_forgotten: bool, keeps: Keeps<'_>) -> Result<Copied, Error> {
    let mut copy = Copy { from, to, keeps, is_complete: true, damaged: BTreeSet::new() };
    let groups = copy.readable(from.groups())?;
    let mut has_all_replicas = groups.is_some() && !has_forgotten;
    for group in groups.unwrap_or_default() {
        let Some(state) = copy.readable(from.state(group))?.flatten() else {
            tracing::error!(group, "the state of a replica cannot be read from the old store");
            has_all_replicas = false;
            continue;
        };
        copy.replica(group, state, has_forgotten)?;
    }
    to.write(&[], true)?;
    Ok(Copied { is_complete: copy.is_complete, has_all_replicas })
}

struct Copy<'a> {
    from: &'a dyn LogStore,
    to: &'a dyn LogStore,
    keeps: Keeps<'a>,
    is_complete: bool,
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
    fn remains(&mut self, group: GroupId, generation: u32, index: u64) -> Result<Option<Remains>, Error> {
        Ok(self.readable(self.from.remains(group, generation, index))?.flatten())
    }

    /// Adds the writes for an entry. If it needs shared bodies that are not copied yet, carries them out with those.
    fn entry(
        &mut self,
        group: GroupId,
        generation: u32,
        stripped: Stripped,
        writes: &mut Vec<Write>,
    ) -> Result<(), Error> {
        let (index, mut lacking) = (stripped.entry.index, stripped.references.clone());
        lacking.retain(|reference| !self.to.has_body(&reference.key) && !self.damaged.contains(&reference.key));
        writes.push(Write::AppendStripped { group, generation, stripped });
        if lacking.is_empty() {
            return Ok(());
        }
        let remains = match self.readable(self.from.entry(group, generation, index))? {
            Some(whole) => whole.map(|entry| Remains { entry, holes: Vec::new() }),
            None => self.remains(group, generation, index)?,
        };
        for (reference, Remains { entry, holes }) in lacking.iter().filter_map(|body| Some((body, remains.as_ref()?))) {
            let (key, Range { start, end }) = (reference.key, reference.range());
            let within =
                holes.iter().map(|hole| hole.start.clamp(start, end) - start..hole.end.clamp(start, end) - start);
            let holes = Vec::from_iter(within.filter(|hole| !hole.is_empty()));
            self.damaged.extend(holes.first().map(|_| key));
            if holes.first() != Some(&(0..end - start)) {
                writes.push(Write::Body { group, key, data: entry.data.slice(start..end), holes });
            }
        }
        self.to.write(&std::mem::take(writes), false)
    }

    fn replica(&mut self, group: GroupId, mut state: ReplicaState, has_forgotten: bool) -> Result<(), Error> {
        let (generation, snapshot_index) = (state.generation, state.snapshot_index);
        for number in 0..state.snapshot_chunks {
            let chunk = self.readable(self.from.snapshot_chunk(group, generation, snapshot_index, number))?;
            if let Some(data) = chunk.flatten() {
                self.to.write(&[Write::SnapshotChunk { group, generation, snapshot_index, number, data }], false)?;
            }
        }
        let stored_last = self.readable(self.from.last_index(group, generation))?;
        let mut last = stored_last.flatten().unwrap_or(0).max(state.commit).max(state.unverified_end.saturating_sub(1));
        let (mut next, mut knows_end) = (state.terms.first().map_or(1, |start| start.index), stored_last.is_some());
        let mut part_bytes = PART_BYTES;
        while next <= last + if knows_end { 0 } else { UNREADABLE_MAX } {
            let part = self.readable(self.from.stripped_entries(group, generation, next..u64::MAX, part_bytes))?;
            // Near damage, read one entry at a time, or each attempt would read up to the damage again.
            part_bytes = if part.is_some() { PART_BYTES.min(2 * part_bytes + 1) } else { 0 };
            let is_rest = part.is_some();
            let entries: Option<Vec<Stripped>> = match part {
                Some(entries) => Some(entries),
                None => self.readable(self.from.stripped_entry(group, generation, next))?.map(Vec::from_iter),
            };
            if entries.as_ref().is_some_and(|entries| entries.is_empty() && (is_rest || next > last)) {
                knows_end |= next <= last + 1;
                break;
            }
            let mut appends = Vec::new();
            if entries.is_none() && next <= last {
                appends.extend(self.remains(group, generation, next)?.map(|remains| match remains.holes[..] {
                    [] => Write::Append { group, generation, entries: vec![remains.entry], stored_last: 0 },
                    _ => Write::Remains { group, generation, remains },
                }));
            }
            next += 1;
            for stripped in entries.unwrap_or_default() {
                let entry = &stripped.entry;
                // The write that recorded the start of a term can be among the forgotten ones.
                if state.terms.last().is_none_or(|start| start.term < entry.term) {
                    terms::end_with(&mut state.terms, entry.index, entry.term);
                    state.term = state.term.max(entry.term);
                }
                (next, last) = (entry.index + 1, last.max(entry.index));
                if (self.keeps)(group, &stripped) {
                    self.entry(group, generation, stripped, &mut appends)?;
                }
            }
            self.to.write(&appends, false)?;
        }
        if last > 0 {
            (state.unverified_start, state.unverified_end) = (1, last + 1);
        }
        if has_forgotten || !knows_end {
            (state.may_have_lost_log, state.is_salvaged) = (true, !state.removed);
        }
        self.to.write(&[Write::State { group, state }], false)
    }
}
