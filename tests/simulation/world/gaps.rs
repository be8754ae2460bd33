//! Stores that lose synced writes from their middle, as when a page of the write-ahead log is damaged and no journal has it.
//!
//! The node goes on with a copy that has the writes before and behind the gap. All other faults are random, and a gap comes
//! only while the other nodes have everything. So no message may be lost, and no two replicas may apply different entries.

use std::ops::Range;
use std::sync::Arc;

use warren_cluster::NodeId;
use warren_cluster::log::Write;

use super::{Summary, World};
use crate::checker::Violation;
use crate::mutation::Mutation;
use crate::options::{Faults, Options};
use crate::random::Random;

/// The seeds of these runs.
pub(crate) const SEEDS: Range<u64> = 900_000_000_000..910_000_000_000;

/// How many writes lie on one page, at most.
const GAP_LEN_MAX: u64 = 8;

pub(super) fn run(seed: u64, mutation: Option<Mutation>, verbose: bool) -> Result<Summary, Violation> {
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

        let store = Arc::clone(&self.nodes[&id].store);
        let history = store.history();
        let gap = draw_gap(&history, &mut self.faults);
        self.say(|| format!("node {id} loses the writes {gap:?} of {}: {:?}", history.len(), &history[gap.clone()]));
        self.nodes.get_mut(&id).expect("a node").store = store.without_writes(gap);
        self.copy_store(id, true, &[]);
        self.checker.forget_removals(id);
        self.summary.gaps += 1;
    }
}

/// Most gaps take one of the latest replica states, because no later write makes up for those.
fn draw_gap(history: &[Vec<Write>], random: &mut Random) -> Range<usize> {
    let has_state = |number: &usize| history[*number].iter().any(|write| matches!(write, Write::State { .. }));
    let latest_states: Vec<usize> = (0..history.len()).rev().filter(has_state).take(6).collect();
    let mut lost = random.below(history.len() as u64) as usize;
    if !latest_states.is_empty() && random.below(4) > 0 {
        lost = *random.pick(&latest_states);
    }

    let len = random.from(1, GAP_LEN_MAX);
    let start = lost.saturating_sub(random.below(len) as usize);
    start..history.len().min(start + len as usize)
}
