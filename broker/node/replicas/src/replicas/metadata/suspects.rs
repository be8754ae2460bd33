//! Decides when another node's clients are given up.
//!
//! That requeues their messages, closes their connections and deletes their transient queues, which
//! cannot be undone. So no node relies on its own failure detector, for it may be the one that is
//! cut off: a majority must not hear the suspect.

use std::collections::BTreeSet;

use warren_cluster::NodeId;
use warren_cluster::group::{Event, Role};
use warren_cluster::transport::PeerState;
use warren_machines::metadata::{Change, NodeIncarnation};
use warren_proto::node::{Barrier, node_message::Kind};

use super::MetadataReplica;

/// The interval in ticks at which the leader asks about a suspect again, until it is heard or
/// marked down.
const ASK_AGAIN_TICKS: u32 = 10;
/// A leader hands the metadata over if the others hear a node for this long that it does not. That
/// node learns of changes only from the leader, and is not ready after 5 s without them.
const DISPUTE_TICKS: u32 = 3 * ASK_AGAIN_TICKS;
/// An unreachable node's inboxes are deleted after five seconds, because every publish to them
/// waits, and their bindings can be wide.
pub(super) const INBOX_TICKS: u32 = 50;

/// A node that the leader does not hear.
pub(super) struct Suspect {
    process: NodeIncarnation,
    /// The number of the [`Barrier`] that asks the other voters.
    request: u64,
    /// The voters that do not hear the node.
    witnesses: BTreeSet<NodeId>,
    /// For how many ticks the witnesses have been no majority.
    ticks: u32,
}

impl MetadataReplica {
    /// Suspects each live node that this leader does not hear. That includes nodes that it has
    /// never reached.
    pub(super) fn watch_nodes(&mut self) {
        if self.role != Role::Leader {
            self.suspects.clear();
            return self.unreachable_ticks.clear();
        }
        let catalog = self.setup.client.view().catalog();
        let own = self.setup.io.node;
        let absent = Vec::from_iter(
            catalog
                .nodes()
                .filter(|(id, known)| known.live && *id != own && !self.hears(*id)),
        );
        self.unreachable_ticks
            .retain(|node, _| absent.iter().any(|(id, _)| id == node));
        self.suspects
            .retain(|node, _| absent.iter().any(|(id, _)| id == node));
        for (id, known) in absent {
            let ticks = *self
                .unreachable_ticks
                .entry(id)
                .and_modify(|ticks| *ticks += 1)
                .or_default();
            if let Some(suspect) = self.suspects.get_mut(&id) {
                suspect.ticks += 1;
                if suspect.ticks % DISPUTE_TICKS == 0 {
                    self.leave_to_others(id);
                }
            }
            if ticks.is_multiple_of(ASK_AGAIN_TICKS) {
                self.suspect(known.process);
            }
        }
    }

    /// Transfers the leadership to a voter that seems to hear the suspect.
    fn leave_to_others(&mut self, suspect: NodeId) {
        let core = self.shell.core();
        let witnesses = &self.suspects[&suspect].witnesses;
        let may_lead = |voter: &NodeId| {
            !witnesses.contains(voter) && self.hears(*voter) && core.has_caught_up(*voter)
        };
        if let Some(successor) = core.members().iter().copied().find(may_lead) {
            tracing::warn!(
                node = self.name_of(suspect),
                "other nodes hear a node that this one does not; one takes over"
            );
            self.shell.handle(Event::TransferLeader(successor));
        }
    }

    /// Replaces the suspicion of a node with what follows from its new state.
    pub(super) fn update_suspect(&mut self, node: NodeId, state: PeerState) {
        // An incarnation that has a successor needs no witnesses.
        if let Some(Suspect { process, .. }) = self.suspects.remove(&node)
            && process.incarnation < state.incarnation()
        {
            self.setup.client.submit_later(Change::NodeDown { process });
        }
        match state {
            PeerState::Dead { incarnation } => self.suspect(NodeIncarnation { node, incarnation }),
            PeerState::Up { .. } => drop(self.unreachable_ticks.remove(&node)),
            PeerState::Unreachable { .. } => {}
        }
    }

    /// Asks the other voters to answer as soon as they do not hear the node either, if this replica
    /// leads.
    fn suspect(&mut self, process: NodeIncarnation) {
        if self.role != Role::Leader {
            return;
        }
        if self
            .suspects
            .get(&process.node)
            .is_none_or(|known| known.process != process)
        {
            let suspect = Suspect {
                process,
                request: self.next_barrier,
                witnesses: BTreeSet::new(),
                ticks: 0,
            };
            self.suspects.insert(process.node, suspect);
            self.next_barrier += 1;
        }
        let request = self.suspects[&process.node].request;
        for voter in self.shell.core().members().to_vec() {
            if voter == self.setup.directory.node() {
                self.add_witness(voter, request);
            } else if self.hears(voter) {
                let question = Barrier {
                    request,
                    suspect: process.node,
                    ..Barrier::default()
                };
                self.setup.directory.tell(voter, Kind::Barrier(question));
            }
        }
    }

    /// Counts a voter's answer. Once a majority has answered, the suspect is marked down if it is
    /// dead, or has been unreachable for [`super::Setup::down_after_ticks`]. Otherwise a later
    /// verdict needs new witnesses.
    pub(super) fn add_witness(&mut self, voter: NodeId, request: u64) {
        let Some(suspect) = self
            .suspects
            .values_mut()
            .find(|suspect| suspect.request == request)
        else {
            return;
        };
        suspect.witnesses.insert(voter);
        if 2 * suspect.witnesses.len() <= self.shell.core().members().len() {
            return;
        }
        let process = suspect.process;
        let client = &self.setup.client;
        self.suspects.remove(&process.node);
        let ticks = self
            .unreachable_ticks
            .get(&process.node)
            .copied()
            .unwrap_or(0);
        let is_dead = |state: &PeerState| matches!(*state, PeerState::Dead { incarnation } if incarnation >= process.incarnation);
        if self.peers.get(&process.node).is_some_and(is_dead)
            || ticks >= self.setup.down_after_ticks
        {
            client.submit_later(Change::NodeDown { process });
        } else if ticks >= INBOX_TICKS {
            let catalog = client.view().catalog();
            catalog
                .exclusive_queues(process.inbox_owner())
                .for_each(|inbox| client.remove_queue(inbox.group));
        }
    }
}
