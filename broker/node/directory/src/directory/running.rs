//! The actors that are told at once when another node changes. A dormant replica is not among them:
//! it finds out from [`PeerChanges`] what it has missed.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use warren_cluster::{GroupId, NodeId};

use super::Inbound;
use crate::mailbox::MailboxRef;

/// Counts the changes of peers' states and the resets of their links.
#[derive(Clone, Debug, Default)]
pub struct PeerChanges {
    /// The number of changes so far.
    pub count: u64,
    /// The number of each peer's latest change.
    latest: Vec<(NodeId, u64)>,
}

impl PeerChanges {
    /// Whether the peer has changed after the first `count` changes.
    pub fn has_changed(&self, peer: NodeId, count: u64) -> bool {
        self.latest
            .iter()
            .any(|(node, number)| *node == peer && *number > count)
    }
}

/// The mailboxes of the actors that run, by their groups.
#[derive(Default)]
pub struct Running(Mutex<(BTreeMap<GroupId, MailboxRef<Inbound>>, PeerChanges)>);

impl Running {
    fn lock(&self) -> MutexGuard<'_, (BTreeMap<GroupId, MailboxRef<Inbound>>, PeerChanges)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Must precede the actor's first look at the other nodes.
    pub fn enter(&self, group: GroupId, mailbox: MailboxRef<Inbound>) {
        self.lock().0.insert(group, mailbox);
    }

    /// Returns the number of changes of which the actor was told, or is about to be.
    pub fn leave(&self, group: GroupId) -> u64 {
        let mut state = self.lock();
        state.0.remove(&group);
        state.1.count
    }

    pub fn changes(&self) -> PeerChanges {
        self.lock().1.clone()
    }

    /// Sends a message to each actor, even if its mailbox is full. That is safe for what follows
    /// from a change of a node.
    pub fn tell(&self, message: impl Fn() -> Inbound) {
        self.tell_change(None, message);
    }

    /// The same, if `peer` has changed its state or its link was reset.
    pub fn tell_change(&self, peer: Option<NodeId>, message: impl Fn() -> Inbound) {
        let mut state = self.lock();
        let (mailboxes, changes) = &mut *state;
        if let Some(peer) = peer {
            changes.count += 1;
            changes.latest.retain(|(node, _)| *node != peer);
            changes.latest.push((peer, changes.count));
        }
        let mailboxes = Vec::from_iter(mailboxes.values().cloned());
        drop(state);
        mailboxes
            .iter()
            .for_each(|mailbox| mailbox.force_send(message()));
    }
}
