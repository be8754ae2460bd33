//! Simulated peer links: what each incarnation sends, and the envelopes in flight.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};

use warren_cluster::NodeId;
use warren_cluster::transport::{
    Envelope, OutgoingSnapshot, Peer, PeerIntroduction, PeerState, SendError, SharedMembershipView,
    Transport,
};

#[derive(Default)]
struct State {
    out: Vec<(NodeId, Envelope)>,
    snapshots: Vec<(NodeId, OutgoingSnapshot)>,
    peers: BTreeMap<NodeId, PeerState>,
    /// Number of queued and in-flight envelopes, per peer.
    lens: BTreeMap<NodeId, usize>,
    /// Peer links that have refused an envelope since they last had room.
    refusing: BTreeSet<NodeId>,
    /// The peers that the node has registered with its transport.
    told: BTreeSet<NodeId>,
    /// Added and removed peers.
    changes: (Vec<NodeId>, Vec<NodeId>),
    /// Permanently removed nodes, each with the highest data directory id that the removal applies
    /// to.
    forgotten: BTreeMap<NodeId, u64>,
}

/// One incarnation's end of all its peer links.
pub(crate) struct Net {
    len_max: usize,
    own: NodeId,
    data_dir_id: u64,
    /// The cluster membership that the node advertises to its peers.
    pub(crate) membership: SharedMembershipView,
    state: Mutex<State>,
}

impl Net {
    pub(crate) fn new(len_max: usize, own: NodeId, data_dir_id: u64, peers: &[Peer]) -> Arc<Self> {
        let told = peers.iter().map(|peer| peer.node).collect();
        let state = State {
            told,
            ..State::default()
        };
        Arc::new(Self {
            len_max,
            own,
            data_dir_id,
            membership: SharedMembershipView::default(),
            state: Mutex::new(state),
        })
    }

    pub(crate) fn is_peer(&self, node: NodeId) -> bool {
        self.state.lock().expect("one thread").told.contains(&node)
    }

    pub(crate) fn peer_ids(&self) -> Vec<NodeId> {
        self.state
            .lock()
            .expect("one thread")
            .told
            .iter()
            .copied()
            .collect()
    }

    pub(crate) fn is_forgotten(&self, node: NodeId, data_dir_id: u64) -> bool {
        let state = self.state.lock().expect("one thread");
        state
            .forgotten
            .get(&node)
            .is_some_and(|until| data_dir_id <= *until)
    }

    /// Takes the added and removed peers.
    pub(crate) fn take_changes(&self) -> (Vec<NodeId>, Vec<NodeId>) {
        std::mem::take(&mut self.state.lock().expect("one thread").changes)
    }

    /// This node's handshake message for `node`.
    pub(crate) fn says_to(&self, node: NodeId) -> PeerIntroduction {
        let standing = self.membership.view();
        let is_of_one = !standing.cluster_id.is_empty();
        PeerIntroduction {
            node: self.own,
            name: format!("node-{}", self.own),
            address: format!("node-{}:1", self.own),
            data_dir_id: self.data_dir_id,
            cluster_id: standing.cluster_id.clone(),
            recovery_epoch: is_of_one.then_some(standing.recovery_epoch),
            our_listing: standing.listing_of(node),
            sent_at_ms: 0,
            clock_offset_report: Default::default(),
            our_last_seen_incarnation: 0,
        }
    }

    /// Removes a peer.
    pub(crate) fn drop_peer(&self, node: NodeId) {
        self.reset(node);
        self.state.lock().expect("one thread").peers.remove(&node);
    }

    pub(crate) fn take_out(&self) -> Vec<(NodeId, Envelope)> {
        std::mem::take(&mut self.state.lock().expect("one thread").out)
    }

    pub(crate) fn take_snapshots(&self) -> Vec<(NodeId, OutgoingSnapshot)> {
        std::mem::take(&mut self.state.lock().expect("one thread").snapshots)
    }

    pub(crate) fn set_peer(&self, node: NodeId, state: PeerState) {
        self.state
            .lock()
            .expect("one thread")
            .peers
            .insert(node, state);
    }

    /// Records that an envelope has left the peer link. Returns true if refused senders can now
    /// retry.
    pub(crate) fn left(&self, to: NodeId) -> bool {
        let mut state = self.state.lock().expect("one thread");
        let len = state.lens.entry(to).or_default();
        *len = len.saturating_sub(1);
        *len < self.len_max / 2 + 1 && state.refusing.remove(&to)
    }

    /// Drops the envelopes queued for the peer link.
    pub(crate) fn reset(&self, to: NodeId) {
        let mut state = self.state.lock().expect("one thread");
        state.out.retain(|(other, _)| *other != to);
        state.lens.insert(to, 0);
    }
}

impl Transport for Net {
    fn send(&self, to: NodeId, envelope: Envelope) -> Result<(), SendError> {
        let mut state = self.state.lock().expect("one thread");
        if !state.told.contains(&to) {
            return Err(SendError::NoPeer(envelope));
        }
        let len = state.lens.entry(to).or_default();
        if *len >= self.len_max {
            state.refusing.insert(to);
            return Err(SendError::Full(envelope));
        }
        *len += 1;
        state.out.push((to, envelope));
        Ok(())
    }

    fn peer_states(&self) -> Vec<(NodeId, PeerState)> {
        let state = self.state.lock().expect("one thread");
        state
            .peers
            .iter()
            .map(|(node, state)| (*node, *state))
            .collect()
    }

    fn set_peers(&self, peers: Vec<Peer>) {
        let mut state = self.state.lock().expect("one thread");
        let now: BTreeSet<NodeId> = peers
            .iter()
            .map(|peer| peer.node)
            .filter(|node| *node != self.own)
            .collect();
        let before = std::mem::replace(&mut state.told, now.clone());
        state.changes.0.extend(now.difference(&before));
        state.changes.1.extend(before.difference(&now));
    }

    fn set_removed_nodes(&self, forgotten: BTreeMap<NodeId, u64>) {
        self.state.lock().expect("one thread").forgotten = forgotten;
    }

    fn send_snapshot(&self, to: NodeId, snapshot: OutgoingSnapshot) {
        self.state
            .lock()
            .expect("one thread")
            .snapshots
            .push((to, snapshot));
    }
}

/// A one-way peer link between two nodes. Each end has its own view of which stream is open.
#[derive(Default)]
pub(crate) struct PeerLink {
    /// The stream that the sender holds open; 0: none.
    pub(crate) sender: u64,
    /// The stream that the receiver reads from; 0: none.
    pub(crate) receiver: u64,
    /// The number of the stream most recently opened on this peer link.
    pub(crate) newest: u64,
    /// The sender's and the receiver's incarnations when the newest stream was opened.
    pub(crate) runs: (u64, u64),
    /// The newest stream was broken; its ends may not have noticed.
    pub(crate) broken: bool,
    /// Envelopes that were queued while no stream was open.
    pub(crate) waiting: VecDeque<Envelope>,
    /// Envelopes in flight, each with its earliest arrival time and its stream.
    pub(crate) flying: VecDeque<(u64, u64, Envelope)>,
    /// The peer link is partitioned: nothing gets through, and neither end is notified.
    pub(crate) blocked: bool,
    /// A firewall refuses the sender's connections, as the host of a dead process would.
    pub(crate) refuses: bool,
    /// When the receiver last heard from the sender.
    pub(crate) heard_us: u64,
    /// When the sender last got a response from the receiver.
    pub(crate) answered_us: u64,
}
