//! Decides when the metadata's leader marks another node as down.
//!
//! That requeues the messages of the node's clients, closes their connections and deletes their
//! transient queues, which cannot be undone. So no node relies on its own failure detector, because
//! it may itself be the one that is cut off. A node that the leader cannot reach is only a
//! *suspect*. A voter that cannot reach the suspect either is a *witness*, and the leader acts only
//! on a majority of witnesses.

use std::collections::BTreeSet;

use warren_cluster::NodeId;
use warren_cluster::group::{Event, Role};
use warren_cluster::transport::PeerState;
use warren_machines::metadata::{Change, NodeIncarnation};
use warren_proto::node::{Barrier, node_message::Kind};

use super::MetadataReplica;

/// The interval in ticks at which the leader asks the voters again whether they can reach a node
/// that it cannot reach. It asks until that node is reachable or marked as down.
const WITNESS_QUERY_INTERVAL_TICKS: u32 = 10;
/// Ticks after which a leader transfers its leadership if it cannot reach a node that the others
/// reach. That node learns of metadata changes only from the leader, and stops being ready for
/// clients after 5 s without them.
const LEADER_TRANSFER_AFTER_TICKS: u32 = 3 * WITNESS_QUERY_INTERVAL_TICKS;
/// Ticks (five seconds) after which an unreachable node's inboxes are deleted. An inbox is the
/// transient queue of a protocol's subscribers on one node. It cannot stay long, because every
/// publish to it waits, and its bindings can match many messages.
pub(super) const DELETE_INBOXES_AFTER_TICKS: u32 = 50;

/// A node that the metadata's leader cannot reach, and about which it is asking the other voters.
pub(super) struct Suspect {
    process: NodeIncarnation,
    /// The number of the [`Barrier`] request by which the leader asks the other voters whether they
    /// can reach the node.
    barrier_number: u64,
    /// The voters that have confirmed that they cannot reach the node.
    witnesses: BTreeSet<NodeId>,
    /// For how many ticks the leader has asked without a majority confirming that the node is
    /// unreachable.
    unconfirmed_ticks: u32,
}

impl MetadataReplica {
    /// On the leader, tracks each node that the metadata record as alive but that is unreachable,
    /// including nodes that this leader has never reached. Regularly asks the other voters whether
    /// they can reach such a node. Called at each tick.
    pub(super) fn track_unreachable_nodes(&mut self) {
        if self.role != Role::Leader {
            self.suspects.clear();
            self.unreachable_ticks.clear();
            return;
        }

        let catalog = self.setup.client.view().catalog();
        let this_node = self.setup.io.node;
        let unreachable_nodes: Vec<_> = catalog
            .nodes()
            .filter(|(id, record)| record.live && *id != this_node && !self.is_reachable(*id))
            .collect();
        let is_unreachable = |node: &NodeId| unreachable_nodes.iter().any(|(id, _)| id == node);
        self.unreachable_ticks
            .retain(|node, _| is_unreachable(node));
        self.suspects.retain(|node, _| is_unreachable(node));

        for (node, record) in unreachable_nodes {
            let ticks = self
                .unreachable_ticks
                .get(&node)
                .map_or(0, |ticks| ticks + 1);
            self.unreachable_ticks.insert(node, ticks);

            if let Some(suspect) = self.suspects.get_mut(&node) {
                suspect.unconfirmed_ticks += 1;
                if suspect
                    .unconfirmed_ticks
                    .is_multiple_of(LEADER_TRANSFER_AFTER_TICKS)
                {
                    self.transfer_leadership_for_suspect(node);
                }
            }
            if ticks.is_multiple_of(WITNESS_QUERY_INTERVAL_TICKS) {
                self.ask_for_witnesses(record.process);
            }
        }
    }

    /// Transfers the leadership to a caught-up voter that has not reported `suspect` as
    /// unreachable, and so probably reaches it. Does nothing if there is no such voter.
    fn transfer_leadership_for_suspect(&mut self, suspect: NodeId) {
        let core = self.shell.core();
        let witnesses = &self.suspects[&suspect].witnesses;
        let may_lead = |voter: &NodeId| {
            !witnesses.contains(voter) && self.is_reachable(*voter) && core.has_caught_up(*voter)
        };
        if let Some(successor) = core.voters().iter().copied().find(may_lead) {
            tracing::warn!(
                node = self.node_name(suspect),
                "other nodes hear a node that this one does not; one takes over"
            );
            self.shell.handle(Event::TransferLeader(successor));
        }
    }

    /// Handles the change of the peer link to `node` to `state`: ends the running inquiry whether
    /// `node` is down, and begins a new one if the node looks dead.
    pub(super) fn update_suspect(&mut self, node: NodeId, state: PeerState) {
        let previous_suspect = self.suspects.remove(&node);
        // If the node has restarted, its previous process is certainly down, and no voter needs to
        // confirm that.
        if let Some(Suspect { process, .. }) = previous_suspect
            && process.incarnation < state.incarnation()
        {
            self.setup
                .client
                .submit_without_reply(Change::NodeDown { process });
        }

        match state {
            PeerState::Dead { incarnation } => {
                self.ask_for_witnesses(NodeIncarnation { node, incarnation });
            }
            PeerState::Up { .. } => {
                self.unreachable_ticks.remove(&node);
            }
            PeerState::Unreachable { .. } => {}
        }
    }

    /// Begins or repeats the inquiry whether `process` is down: asks the other voters to answer as
    /// soon as they cannot reach it either. Does nothing unless this replica leads.
    fn ask_for_witnesses(&mut self, process: NodeIncarnation) {
        if self.role != Role::Leader {
            return;
        }
        let is_new_suspect = self
            .suspects
            .get(&process.node)
            .is_none_or(|suspect| suspect.process != process);
        if is_new_suspect {
            let suspect = Suspect {
                process,
                barrier_number: self.next_barrier_number,
                witnesses: BTreeSet::new(),
                unconfirmed_ticks: 0,
            };
            self.suspects.insert(process.node, suspect);
            self.next_barrier_number += 1;
        }

        let request = self.suspects[&process.node].barrier_number;
        for voter in self.shell.core().voters().to_vec() {
            if voter == self.setup.directory.node() {
                self.add_witness(voter, request);
            } else if self.is_reachable(voter) {
                let question = Barrier {
                    request,
                    suspect: process.node.get(),
                    ..Barrier::default()
                };
                self.setup
                    .directory
                    .send_node_message(voter, Kind::Barrier(question));
            }
        }
    }

    /// Counts the answer of `voter` that it cannot reach the node that the inquiry `request` is
    /// about. Once a majority has said so, the leader acts on that and ends the inquiry. A later
    /// inquiry needs new answers.
    pub(super) fn add_witness(&mut self, voter: NodeId, request: u64) {
        let Some(suspect) = self
            .suspects
            .values_mut()
            .find(|suspect| suspect.barrier_number == request)
        else {
            return;
        };
        suspect.witnesses.insert(voter);

        let has_majority = 2 * suspect.witnesses.len() > self.shell.core().voters().len();
        if has_majority {
            let process = suspect.process;
            self.suspects.remove(&process.node);
            self.act_on_confirmed_suspect(process);
        }
    }

    /// Marks a process that a majority cannot reach as down, if it is dead or has been unreachable
    /// for [`super::Setup::down_after_ticks`]. Before that, only its inboxes (its subscribers'
    /// transient queues) are deleted, after [`DELETE_INBOXES_AFTER_TICKS`].
    fn act_on_confirmed_suspect(&self, process: NodeIncarnation) {
        let client = &self.setup.client;
        let unreachable_ticks = self
            .unreachable_ticks
            .get(&process.node)
            .copied()
            .unwrap_or(0);
        let is_dead = matches!(
            self.peer_states.get(&process.node),
            Some(PeerState::Dead { incarnation }) if *incarnation >= process.incarnation
        );

        if is_dead || unreachable_ticks >= self.setup.down_after_ticks {
            client.submit_without_reply(Change::NodeDown { process });
        } else if unreachable_ticks >= DELETE_INBOXES_AFTER_TICKS {
            let catalog = client.view().catalog();
            for inbox in catalog.exclusive_queues(process.inbox_owner()) {
                client.submit_queue_deletion(inbox.group);
            }
        }
    }
}
