//! Decides when a node is marked down in the metadata.
//!
//! That closes the node's connections and deletes its transient queues, which cannot be undone. So the leader does not
//! rely on its own failure detector, for it may be the one that is cut off: a majority must not hear the node.

use std::collections::BTreeSet;

use warren_cluster::NodeId;
use warren_cluster::group::Role;
use warren_cluster::transport::PeerState;
use warren_core::metadata::{Change, NodeIncarnation};
use warren_proto::node::{Barrier, node_message::Kind};

use super::MetadataReplica;

/// The interval in ticks at which the leader asks about a suspect again, until it is heard or marked down.
const ASK_AGAIN_TICKS: u32 = 10;

/// An unreachable node's MQTT inboxes are deleted after five seconds, because every publish to them waits, and their
/// bindings can be wide. If the node returns, it closes their subscribers. A leader that is cut off has stepped down by then.
const INBOX_TICKS: u32 = 50;

/// An incarnation that the leader wants to mark down.
pub(super) struct Suspect {
    process: NodeIncarnation,
    /// The number of the [`Barrier`] that asks the other voters.
    request: u64,
    /// The voters that do not hear the node.
    witnesses: BTreeSet<NodeId>,
}

impl MetadataReplica {
    /// Suspects each live node that is dead, or has been unreachable for [`super::Setup::down_after_ticks`]. That
    /// includes nodes that this node has never reached.
    pub(super) fn watch_nodes(&mut self) {
        let catalog = self.setup.client.view().catalog();
        let own = self.setup.directory.node();
        let mut absent = std::mem::take(&mut self.unreachable_ticks);
        absent.retain(|id, _| catalog.nodes().any(|(node, known)| node == *id && known.live));
        for (id, known) in catalog.nodes().filter(|(id, known)| known.live && *id != own) {
            let node_incarnation = known.process;
            let ended = match self.peers.get(&id) {
                Some(PeerState::Up { .. }) => {
                    absent.remove(&id);
                    continue;
                }
                Some(PeerState::Dead { incarnation }) => *incarnation >= node_incarnation.incarnation,
                Some(PeerState::Unreachable { .. }) | None => false,
            };
            let ticks = absent.entry(id).or_default();
            *ticks = ticks.saturating_add(1);
            if self.role == Role::Leader
                && ticks.checked_sub(INBOX_TICKS).is_some_and(|since| since % ASK_AGAIN_TICKS == 0)
            {
                let inboxes = catalog.exclusive_queues(node_incarnation.inbox_owner());
                inboxes.for_each(|inbox| self.setup.client.remove_queue(inbox.group));
            }
            let since = if ended {
                ticks.saturating_sub(1)
            } else if *ticks >= self.setup.down_after_ticks {
                *ticks - self.setup.down_after_ticks
            } else {
                continue;
            };
            if since % ASK_AGAIN_TICKS == 0 {
                self.suspect(node_incarnation);
            }
        }
        self.unreachable_ticks = absent;
    }

    /// Replaces the suspicion of a node with what follows from its new state.
    pub(super) fn update_suspect(&mut self, node: NodeId, state: PeerState) {
        // An incarnation that has a successor needs no witnesses.
        if let Some(Suspect { process, .. }) = self.suspects.remove(&node)
            && process.incarnation < state.incarnation()
        {
            self.setup.client.submit_later(Change::NodeDown { process });
        }
        if let PeerState::Dead { incarnation } = state {
            self.suspect(NodeIncarnation { node, incarnation });
        }
    }

    /// Asks the other voters to answer as soon as they do not hear the node either, if this replica leads.
    fn suspect(&mut self, process: NodeIncarnation) {
        if self.role != Role::Leader {
            return;
        }
        if self.suspects.get(&process.node).is_none_or(|known| known.process != process) {
            self.suspects
                .insert(process.node, Suspect { process, request: self.next_barrier, witnesses: BTreeSet::new() });
            self.next_barrier += 1;
        }
        let request = self.suspects[&process.node].request;
        for voter in self.shell.core().members().to_vec() {
            if voter == self.setup.directory.node() {
                self.add_witness(voter, request);
            } else if self.hears(voter) {
                let question = Barrier { request, suspect: process.node, ..Barrier::default() };
                self.setup.directory.tell(voter, Kind::Barrier(question));
            }
        }
    }

    /// Counts a voter's answer, and marks the suspect down once a majority has answered.
    pub(super) fn add_witness(&mut self, voter: NodeId, request: u64) {
        let Some(suspect) = self.suspects.values_mut().find(|suspect| suspect.request == request) else { return };
        suspect.witnesses.insert(voter);
        if 2 * suspect.witnesses.len() > self.shell.core().members().len() {
            let process = suspect.process;
            self.suspects.remove(&process.node);
            self.setup.client.submit_later(Change::NodeDown { process });
        }
    }
}
