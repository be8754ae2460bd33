//! Makes a repair ask its peers a second time before it gives anything up.
//!
//! Answers arrive one by one, and copies move meanwhile. A peer can answer that it lacks an entry,
//! and then get the entry from a node that leaves the group or loses its disk before it has
//! answered. The answers then show a loss, although the entry exists.
//!
//! So the first answers that show a loss are discarded, and the loss is only *suspected*. The
//! repair acts when new answers show the same loss. Every peer has then lacked the entry both
//! before and after the moment at which the first answers were complete.

use std::collections::BTreeSet;

use super::Repair;
use crate::group::GroupCore;
use crate::machine::Machine;

/// Something that the peers' answers allow a repair to give up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Loss {
    /// The entry at this index, of which no replica has a copy, or which was not committed.
    Entry(u64),
    /// The snapshot, of which no replica has a usable copy.
    Snapshot,
}

impl<M: Machine> GroupCore<M> {
    /// Discards the peers' answers if they show a loss that was not suspected yet, so that the
    /// peers are asked again. A repair must call this before it gives anything up.
    pub(super) fn ask_again_about_new_losses(&mut self, repair: &mut Repair) {
        let losses = self.losses_shown_by_answers(repair);
        if losses.is_subset(&repair.suspected_losses) {
            return;
        }

        repair.suspected_losses.extend(losses);
        repair.has_asked_peers = false;
        self.discard_repair_answers();
    }

    fn losses_shown_by_answers(&self, repair: &Repair) -> BTreeSet<Loss> {
        let mut losses = BTreeSet::new();
        if repair.is_snapshot_damaged && self.must_rebuild_machine(repair) {
            losses.insert(Loss::Snapshot);
        }
        for &index in repair.unreadable_entries.keys() {
            if self.is_absent_from_all_peers(repair, index) || self.is_proven_uncommitted(index) {
                losses.insert(Loss::Entry(index));
            }
        }
        losses
    }
}
