//! The set of running actors, which are told at once when another node (a *peer*) goes up or down,
//! or its connection is reset. A *dormant* replica, an idle one without an actor, is not among
//! them: it finds out from [`PeerChanges`] what it has missed.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use warren_cluster::{GroupId, NodeId};

use super::Inbound;
use crate::mailbox::MailboxRef;

/// Counts the changes of other nodes' states. A change is a node going up or down, or its
/// connection being reset. Changes are numbered from 1.
#[derive(Clone, Debug, Default)]
pub struct PeerChanges {
    /// The number of changes so far.
    pub count: u64,
    /// The number of each peer's latest change.
    latest_by_peer: Vec<(NodeId, u64)>,
}

impl PeerChanges {
    /// Whether `peer` has had a change whose number is greater than `count`.
    pub fn has_changed_since(&self, peer: NodeId, count: u64) -> bool {
        self.latest_by_peer
            .iter()
            .any(|(node, number)| *node == peer && *number > count)
    }
}

/// The mailboxes of the actors that run on this node, and a count of the changes of other nodes
/// that those actors were told of.
#[derive(Default)]
pub struct RunningActors(Mutex<State>);

#[derive(Default)]
struct State {
    mailboxes: BTreeMap<GroupId, MailboxRef<Inbound>>,
    peer_changes: PeerChanges,
}

impl RunningActors {
    /// Adds the actor of `group` to those that are told when another node changes. This must happen
    /// before the actor first reads the other nodes' states, or it could miss a change.
    pub fn register(&self, group: GroupId, mailbox: MailboxRef<Inbound>) {
        self.0.lock().mailboxes.insert(group, mailbox);
    }

    /// Stops telling the actor of `group` when another node changes. Returns the number of changes
    /// that the actor was told of, or is about to be.
    pub fn unregister(&self, group: GroupId) -> u64 {
        let mut state = self.0.lock();
        state.mailboxes.remove(&group);
        state.peer_changes.count
    }

    /// Whether the actor of `group` runs on this node.
    pub fn contains(&self, group: GroupId) -> bool {
        self.0.lock().mailboxes.contains_key(&group)
    }

    /// A copy of the record of the other nodes' changes so far.
    pub fn peer_changes(&self) -> PeerChanges {
        self.0.lock().peer_changes.clone()
    }

    /// Sends a message to each running actor, even if its mailbox is full. That is safe for
    /// messages that follow from a change of a node, because those are rare.
    pub fn broadcast(&self, make_message: impl Fn() -> Inbound) {
        self.send_to_all(None, make_message);
    }

    /// Counts that `peer` has changed its state or that its link was reset, and sends a message to
    /// each running actor, even if its mailbox is full.
    pub fn broadcast_peer_change(&self, peer: NodeId, make_message: impl Fn() -> Inbound) {
        self.send_to_all(Some(peer), make_message);
    }

    /// Sends a message to each running actor. A change of `changed_peer` is counted under the lock
    /// that selects the actors, so that each actor either gets the message or finds the change when
    /// it wakes.
    fn send_to_all(&self, changed_peer: Option<NodeId>, make_message: impl Fn() -> Inbound) {
        let mut state = self.0.lock();
        if let Some(peer) = changed_peer {
            let changes = &mut state.peer_changes;
            changes.count += 1;
            changes.latest_by_peer.retain(|(node, _)| *node != peer);
            changes.latest_by_peer.push((peer, changes.count));
        }
        let mailboxes: Vec<_> = state.mailboxes.values().cloned().collect();
        drop(state);

        for mailbox in &mailboxes {
            mailbox.force_send(make_message());
        }
    }
}
