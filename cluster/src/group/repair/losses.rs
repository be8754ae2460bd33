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
//!
//! That list can be outdated too, and lack a node that has got a copy. So the answers count again
//! only after the group's owner has made sure that the list is current.

use std::collections::BTreeSet;

use super::Repair;
use crate::NodeId;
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

    /// Forgets all that was concluded from what the peers lack, because copies may have moved
    /// between them.
    fn forget_what_peers_lack(&mut self) {
        self.suspected_losses.clear();
        self.scan = None;
    }
}

impl<M: Machine> GroupCore<M> {
    /// Tells a repair in progress which nodes can have a replica of the group.
    ///
    /// Until this is called, the repair declares no entry lost, because the members that its log
    /// names may be outdated. While [`GroupCore::needs_current_replica_nodes`] is true, `holders`
    /// must come from a linearizable read that has begun since it became true.
    pub fn set_possible_replica_nodes(&mut self, holders: Vec<NodeId>) {
        let Some(repair) = &mut self.repair else {
            return;
        };
        if repair.possible_replica_nodes.as_ref() != Some(&holders) {
            repair.forget_what_peers_lack();
            repair.possible_replica_nodes = Some(holders);
        }

        if repair.needs_current_replica_nodes {
            repair.needs_current_replica_nodes = false;
            // A node that has come and gone before the read may have passed its copies on.
            repair.has_asked_peers = false;
            self.discard_repair_answers();
        }
    }

    /// Whether a repair suspects a loss, and waits for a call of
    /// [`GroupCore::set_possible_replica_nodes`] with a list that is certainly current.
    pub fn needs_current_replica_nodes(&self) -> bool {
        self.repair
            .as_ref()
            .is_some_and(|repair| repair.needs_current_replica_nodes)
    }

    /// Records that the current answers show these `losses`, and makes the repair ask the peers
    /// again. Does nothing if there are no losses.
    pub(super) fn suspect_losses(&mut self, repair: &mut Repair, losses: BTreeSet<Loss>) {
        if losses.is_empty() {
            return;
        }
        repair.suspected_losses.extend(losses);
        repair.needs_current_replica_nodes = true;
        repair.has_asked_peers = false;
        self.discard_repair_answers();
    }

    /// Handles a sign that `peer` may have restarted. If it can have a replica, a repair in
    /// progress needs two more rounds of answers before it gives anything up.
    pub(in crate::group) fn handle_possible_restart(&mut self, peer: NodeId) {
        let Some(repair) = &mut self.repair else {
            return;
        };
        let holders = repair.possible_replica_nodes.as_ref();
        if holders.is_none_or(|holders| holders.contains(&peer)) {
            repair.forget_what_peers_lack();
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
