//! Stores that lose synced writes from their middle, as when a page of the write-ahead log is
//! damaged and no journal has it.
//!
//! The node goes on with a copy that has the writes before and behind the gap. All other faults are
//! random, and a gap comes only while the other nodes have everything. So no message may be lost,
//! and no two replicas may apply different entries.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use warren_cluster::log::{LogStore as _, ReplicaState, Write};
use warren_cluster::{GroupId, NodeId};

use super::{Summary, World};
use crate::checker::Violation;
use crate::disk::Store;
use crate::mutation::Mutation;
use crate::options::{Faults, Options};
use crate::random::Random;

/// The seeds of these runs.
pub(crate) const SEEDS: Range<u64> = 900_000_000_000..910_000_000_000;

/// The most appends that lie on one page. A gap that takes no more must cost no other write.
const PAGE_APPENDS: usize = 60;
/// The most writes that a gap takes: a few, about a page, or several pages.
const GAP_LENS_MAX: [u64; 4] = [8, 60, 600, 600];

pub(super) fn run(
    seed: u64,
    mutation: Option<Mutation>,
    verbose: bool,
) -> Result<Summary, Violation> {
    let mut options = Options::draw(seed, None);
    options.faults = Faults {
        gaps: 40,
        // Elections begin terms, and replace entries.
        kills: options.faults.kills + 10,
        partitions: options.faults.partitions + 10,
        // These faults replace a store, and the new one has no history.
        lost_disks: 0,
        rots: 0,
        old_copies: 0,
        holes: 0,
        restores: 0,
        ..options.faults
    };
    options.forgets = false;
    options.recovers = false;
    options.shrinks = false;
    options.loses_node = false;
    options.foreign_seed = None;

    let mut world = World::with_options(options, seed, mutation, verbose);
    world.say(|| format!("{:#?}", world.options));
    for node in world.nodes.values() {
        node.store.keep_history();
    }
    world.run()
}

impl World {
    /// Kills the node, and starts it with a copy of its store that lacks a few consecutive writes.
    pub(crate) fn make_gap(&mut self, id: NodeId) {
        if self.nodes[&id].store.history().is_empty() || !self.is_whole() || !self.is_spread(2) {
            return;
        }
        self.crash(id, true);

        let whole = Arc::clone(&self.nodes[&id].store);
        let mut history = whole.history();
        let is_from_first_release = self.faults.below(3) == 0;
        if is_from_first_release || self.mutation == Some(Mutation::NeverRepeatsTerms) {
            remove_repeated_terms(&mut history);
        }
        let gap = draw_gap(&history, &mut self.faults);
        self.say(|| format!("node {id} loses the writes {gap:?} of {}", history.len()));
        // One write of the store can have many appends, even of one group.
        let lost_appends = history
            .drain(gap)
            .flatten()
            .filter(|write| matches!(write, Write::Append { .. }))
            .count();
        self.nodes.get_mut(&id).expect("a node").store =
            Store::with_writes(self.mutation, &history);
        let copied = self.copy_store(id, true, &[]);
        self.checker.forget_removals(id);
        self.summary.gaps += 1;

        if copied.has_truncated_log && lost_appends <= PAGE_APPENDS && !is_from_first_release {
            self.checker.fail(format!(
                "one page of node {id} has cost the entries behind it"
            ));
        }
        let copy = Arc::clone(&self.nodes[&id].store);
        for group in copy.groups().expect("a healthy store") {
            if let Some(index) = first_mismatch(&whole, &copy, group) {
                self.checker.fail(format!(
                    "the copy of group {group} on node {id} has a wrong term at {index}"
                ));
            }
        }
    }
}

/// Checks Raft's log matching: if the copy ends with an entry of the whole log, both have the same
/// terms up to there.
fn first_mismatch(whole: &Store, copy: &Store, group: GroupId) -> Option<u64> {
    let whole_state = whole.replica_state(group).expect("a healthy store")?;
    let copied_state = copy.replica_state(group).expect("a healthy store")?;
    let last = copy.intact_entries(group).pop()?;
    // Nobody compares the terms of a group's only replica.
    let is_alone = copied_state.voters.len() == 1;
    if is_alone || term_at(&whole_state, last.index) != last.term {
        return None;
    }
    let first = whole_state
        .compacted_index
        .max(copied_state.compacted_index)
        + 1;
    (first..=last.index)
        .find(|index| term_at(&whole_state, *index) != term_at(&copied_state, *index))
}

fn term_at(state: &ReplicaState, index: u64) -> u64 {
    let start = state.terms.iter().rfind(|start| start.index <= index);
    start.map_or(0, |start| start.term)
}

/// Removes the states that only repeat the terms before an append. Release 0.1.0 does not write
/// those.
fn remove_repeated_terms(history: &mut [Vec<Write>]) {
    let mut last_states: BTreeMap<GroupId, ReplicaState> = BTreeMap::new();
    for batch in history {
        let mut writes = std::mem::take(batch).into_iter().peekable();
        while let Some(write) = writes.next() {
            if let Write::ReplicaState { group, state } = &write {
                let without_commit = ReplicaState {
                    commit: 0,
                    ..state.clone()
                };
                let is_repeat =
                    last_states.insert(*group, without_commit.clone()) == Some(without_commit);
                let precedes_messages = matches!(
                    writes.peek(),
                    Some(Write::Append { entries, .. }) if entries.iter().all(|entry| entry.kind == 0)
                );
                if is_repeat && precedes_messages {
                    continue;
                }
            }
            batch.push(write);
        }
    }
}

/// Most gaps take one of the last two starts of a term in some group.
fn draw_gap(history: &[Vec<Write>], random: &mut Random) -> Range<usize> {
    let mut lost = random.below(history.len() as u64) as usize;
    let term_starts = term_starts(history);
    if !term_starts.is_empty() && random.below(4) > 0 {
        let starts = random.pick(&term_starts);
        lost = *random.pick(&starts[starts.len().saturating_sub(2)..]);
    }

    let len_max = *random.pick(&GAP_LENS_MAX);
    let len = random.from(1, len_max) as usize;
    let start = lost.saturating_sub(random.below(len.min(4) as u64) as usize);
    start..history.len().min(start + len)
}

/// For each group: the numbers of the writes that have begun a term in its log.
fn term_starts(history: &[Vec<Write>]) -> Vec<Vec<usize>> {
    let mut last_terms = BTreeMap::new();
    let mut starts: BTreeMap<GroupId, Vec<usize>> = BTreeMap::new();
    for (number, batch) in history.iter().enumerate() {
        for write in batch {
            let Write::ReplicaState { group, state } = write else {
                continue;
            };
            let Some(last) = state.terms.last() else {
                continue;
            };
            if last_terms.insert(*group, last.term) != Some(last.term) {
                starts.entry(*group).or_default().push(number);
            }
        }
    }
    starts.into_values().collect()
}
