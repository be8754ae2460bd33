//! Makes a repair ask its peers a second time before it gives anything up.
//!
//! Answers arrive one by one, and copies move meanwhile. A peer can answer that it lacks an entry,
//! and then get the entry from a node that leaves the group or loses its disk before it has
//! answered. The answers then show a loss, although the entry exists.
//!
//! So a loss that the answers show is at first only *suspected*, and the answers are discarded. The
//! repair acts when new answers show the same loss. Every peer has then lacked the entry both
//! before and after the moment at which the first answers were complete. It can have had the entry
//! at that moment only if it has lost it since. So all suspicions end when a peer may have
//! restarted, or the list of the nodes with a replica changes.

use std::collections::BTreeSet;

use super::Repair;
use crate::group::GroupCore;
use crate::machine::Machine;

/// Something that the peers' answers allow a repair to give up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Loss {
    /// The entry at this index, or a part of it.
    Entry(u64),
    /// The snapshot.
    Snapshot,
}

impl Repair {
    /// Whether an earlier round of answers has shown this `loss`, so that the repair may act on it.
    pub(super) fn has_suspected(&self, loss: Loss) -> bool {
        self.suspected_losses.contains(&loss)
    }
}

impl<M: Machine> GroupCore<M> {
    /// Records that the current answers show these `losses`, and makes the repair ask the peers
    /// again. Does nothing if there are no losses.
    pub(super) fn suspect_losses(&mut self, repair: &mut Repair, losses: BTreeSet<Loss>) {
        if losses.is_empty() {
            return;
        }
        repair.suspected_losses.extend(losses);
        repair.has_asked_peers = false;
        self.discard_repair_answers();
    }

    /// Makes a repair in progress wait for two more rounds of answers before it gives anything up.
    pub(in crate::group) fn forget_suspected_losses(&mut self) {
        if let Some(repair) = &mut self.repair {
            repair.suspected_losses.clear();
        }
    }

    /// The unreadable entries that the current answers allow the repair to give up, but that it has
    /// not suspected yet.
    pub(super) fn new_entry_losses(&self, repair: &Repair) -> BTreeSet<Loss> {
        let mut losses = BTreeSet::new();
        for (&index, &cause) in &repair.unreadable_entries {
            let loss = Loss::Entry(index);
            if !repair.has_suspected(loss) && self.would_give_up(repair, index, cause) {
                losses.insert(loss);
            }
        }
        losses
    }
}
