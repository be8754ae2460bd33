//! The failure detector: tracks which peers are up, unreachable or dead. Pure: timestamped events
//! go in, state changes come out.
//!
//! An *incarnation* is one lifetime of a node's process. Invariants:
//! - An incarnation is declared `Dead` when a newer one has authenticated, when its own process
//!   reports that it has ended, or when it has no stream and its address refuses a connection.
//! - No state is final, because a firewall or a proxy refuses connections too. A peer is up as soon
//!   as it is heard again, and whoever has acted on an earlier state must then serve it again.
//! - A pause of this process (a suspended machine, a long stall) does not make peers unreachable.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use crate::NodeId;

/// The state of a peer's latest incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerState {
    /// The peer has sent something recently.
    Up {
        /// The incarnation that is up.
        incarnation: u64,
    },
    /// No bytes for [`Options::unreachable_after_ms`], or no stream for
    /// [`Options::disconnected_after_ms`]. The peer may still be running.
    Unreachable {
        /// The incarnation that is unreachable.
        incarnation: u64,
    },
    /// The incarnation has probably ended, so nobody should wait for it.
    Dead {
        /// The incarnation that ended.
        incarnation: u64,
    },
}

impl PeerState {
    /// The incarnation that this state refers to.
    pub fn incarnation(self) -> u64 {
        match self {
            Self::Up { incarnation }
            | Self::Unreachable { incarnation }
            | Self::Dead { incarnation } => incarnation,
        }
    }

    /// Whether the peer is up.
    pub fn is_up(self) -> bool {
        matches!(self, Self::Up { .. })
    }
}

/// The failure detector's timeouts.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// A peer counts as unreachable when nothing was received from it for this long.
    pub unreachable_after_ms: u64,
    /// A peer counts as unreachable when it had no open stream for this long.
    pub disconnected_after_ms: u64,
    /// If two ticks are more than this many milliseconds apart, this process itself was paused, and
    /// that time does not count against the peers.
    pub local_pause_threshold_ms: u64,
}

/// An observation by the transport.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A stream to or from the peer was opened, and the peer has authenticated.
    StreamOpened {
        /// The peer at the other end of the stream.
        node: NodeId,
        /// The peer's incarnation on that stream.
        incarnation: u64,
    },
    /// A stream that was `StreamOpened` ended.
    StreamClosed {
        /// The peer at the other end of the stream.
        node: NodeId,
        /// The peer's incarnation on that stream.
        incarnation: u64,
    },
    /// The peer's host refused a connection.
    ConnectionRefused {
        /// The peer whose host refused the connection.
        node: NodeId,
    },
    /// The process of a stopped node reports that the node's last incarnation has ended.
    IncarnationEnded {
        /// The peer that has stopped.
        node: NodeId,
        /// The incarnation that has ended. Earlier ones have ended as well.
        incarnation: u64,
    },
    /// Bytes were received on one of the peer's streams.
    BytesReceived {
        /// The peer that sent the bytes.
        node: NodeId,
        /// The peer's incarnation on that stream.
        incarnation: u64,
        /// When the last bytes were received.
        received_at_ms: u64,
    },
    /// Time has passed, so the peers' timeouts must be checked.
    Tick,
}

/// A change in a peer's liveness, as reported by the failure detector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The peer has a new state.
    PeerStateChanged(NodeId, PeerState),
    /// The peer has restarted. Envelopes queued for the old incarnation must not reach the new one.
    PeerRestarted(NodeId),
}

/// The error for a peer that connects with an older incarnation (process lifetime) than one already
/// seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("incarnation {claimed} of that node has ended: incarnation {seen} was seen")]
pub struct StaleIncarnation {
    /// The incarnation in the handshake.
    pub claimed: u64,
    /// The latest known incarnation.
    pub seen: u64,
}

/// The states of all peers that have authenticated since this process started.
#[derive(Debug)]
pub struct FailureDetector {
    options: Options,
    peers: BTreeMap<NodeId, Peer>,
    /// The time of the latest [`Event::Tick`]; `None` before the first.
    last_tick_at_ms: Option<u64>,
}

/// What the failure detector knows of a peer's latest incarnation.
#[derive(Debug)]
struct Peer {
    state: PeerState,
    /// When bytes were last received. Capped at the time of the event that reported them.
    last_received_at_ms: u64,
    /// The number of open streams of the current incarnation.
    open_stream_count: u32,
    /// When `open_stream_count` last dropped to 0. Meaningless while a stream is open.
    disconnected_at_ms: u64,
}

impl FailureDetector {
    /// Creates a failure detector that knows no peers.
    pub fn new(options: Options) -> Self {
        Self {
            options,
            peers: BTreeMap::new(),
            last_tick_at_ms: None,
        }
    }

    /// Checks whether this incarnation of a peer may open a stream.
    ///
    /// # Errors
    /// Fails if a newer incarnation of the peer has been seen.
    pub fn check_incarnation_current(
        &self,
        node: NodeId,
        incarnation: u64,
    ) -> Result<(), StaleIncarnation> {
        match self.state(node) {
            Some(state) if incarnation < state.incarnation() => Err(StaleIncarnation {
                claimed: incarnation,
                seen: state.incarnation(),
            }),
            _ => Ok(()),
        }
    }

    /// The peer's state, or `None` if it has never authenticated.
    pub fn state(&self, node: NodeId) -> Option<PeerState> {
        self.peers.get(&node).map(|peer| peer.state)
    }

    /// Removes the peer and returns its last state.
    pub fn remove_peer(&mut self, node: NodeId) -> Option<PeerState> {
        self.peers.remove(&node).map(|peer| peer.state)
    }

    /// The states of all peers that have authenticated, ordered by node id.
    pub fn states(&self) -> impl Iterator<Item = (NodeId, PeerState)> + '_ {
        self.peers.iter().map(|(node, peer)| (*node, peer.state))
    }

    /// Handles one event, and appends its effects to `effects`. `now_ms` must be monotonic. Events
    /// of an outdated incarnation are ignored.
    pub fn handle_event(&mut self, now_ms: u64, event: Event, effects: &mut Vec<Effect>) {
        match event {
            Event::StreamOpened { node, incarnation } => {
                self.on_stream_opened(now_ms, node, incarnation, effects);
            }
            Event::StreamClosed { node, incarnation } => {
                if let Some(peer) = self.peer_in_incarnation(node, incarnation) {
                    peer.open_stream_count = peer.open_stream_count.saturating_sub(1);
                    peer.disconnected_at_ms = now_ms;
                }
            }
            Event::ConnectionRefused { node } => {
                if let Some(peer) = self.peers.get_mut(&node)
                    && peer.open_stream_count == 0
                {
                    peer.declare_dead(node, effects);
                }
            }
            Event::IncarnationEnded { node, incarnation } => {
                if let Some(peer) = self.peers.get_mut(&node)
                    && peer.state.incarnation() <= incarnation
                {
                    peer.declare_dead(node, effects);
                }
            }
            Event::BytesReceived {
                node,
                incarnation,
                received_at_ms,
            } => {
                if let Some(peer) = self.peer_in_incarnation(node, incarnation)
                    && received_at_ms > peer.last_received_at_ms
                {
                    peer.last_received_at_ms = received_at_ms.min(now_ms);
                }
            }
            Event::Tick => self.check_timeouts(now_ms, effects),
        }
    }

    /// Marks the peer as up. If its incarnation is new, the previous one is declared dead first.
    fn on_stream_opened(
        &mut self,
        now_ms: u64,
        node: NodeId,
        incarnation: u64,
        effects: &mut Vec<Effect>,
    ) {
        if self.state(node) == Some(PeerState::Dead { incarnation }) {
            self.mark_other_dead_peers_unreachable(node, effects);
        }

        let up_state = PeerState::Up { incarnation };
        let Some(peer) = self.peers.get_mut(&node) else {
            self.peers.insert(node, Peer::new(incarnation, now_ms));
            effects.push(Effect::PeerStateChanged(node, up_state));
            return;
        };
        match incarnation.cmp(&peer.state.incarnation()) {
            Ordering::Less => {}
            Ordering::Equal => {
                peer.open_stream_count = peer.open_stream_count.saturating_add(1);
                peer.last_received_at_ms = now_ms;
                peer.set_state(node, up_state, effects);
            }
            Ordering::Greater => {
                peer.declare_dead(node, effects);
                *peer = Peer::new(incarnation, now_ms);
                effects.push(Effect::PeerRestarted(node));
                effects.push(Effect::PeerStateChanged(node, up_state));
            }
        }
    }

    /// Changes all other peers that count as dead to unreachable, because `returned_node` has
    /// turned out to be wrongly declared dead.
    ///
    /// The refused connections came from the network then, so the other dead peers are probably
    /// about to reconnect as well. One that has really ended is dead again after its next refusal.
    fn mark_other_dead_peers_unreachable(
        &mut self,
        returned_node: NodeId,
        effects: &mut Vec<Effect>,
    ) {
        for (&node, peer) in &mut self.peers {
            if node != returned_node
                && let PeerState::Dead { incarnation } = peer.state
            {
                peer.set_state(node, PeerState::Unreachable { incarnation }, effects);
            }
        }
    }

    /// Makes peers unreachable that have been silent or disconnected for too long, and marks
    /// unreachable ones as up if they send again.
    fn check_timeouts(&mut self, now_ms: u64, effects: &mut Vec<Effect>) {
        let elapsed_ms = now_ms.saturating_sub(self.last_tick_at_ms.unwrap_or(now_ms));
        self.last_tick_at_ms = Some(now_ms);
        let paused_ms = if elapsed_ms > self.options.local_pause_threshold_ms {
            elapsed_ms
        } else {
            0
        };

        for (&node, peer) in &mut self.peers {
            // A pause of this process does not count against the peer.
            peer.last_received_at_ms = peer
                .last_received_at_ms
                .saturating_add(paused_ms)
                .min(now_ms);
            peer.disconnected_at_ms = peer
                .disconnected_at_ms
                .saturating_add(paused_ms)
                .min(now_ms);

            let silence_ms = now_ms.saturating_sub(peer.last_received_at_ms);
            let is_silent = silence_ms > self.options.unreachable_after_ms;
            let has_stream = peer.open_stream_count > 0;
            let is_disconnected = !has_stream
                && now_ms.saturating_sub(peer.disconnected_at_ms)
                    > self.options.disconnected_after_ms;

            match peer.state {
                PeerState::Up { incarnation } if is_silent || is_disconnected => {
                    peer.set_state(node, PeerState::Unreachable { incarnation }, effects);
                }
                PeerState::Unreachable { incarnation } if has_stream && !is_silent => {
                    peer.set_state(node, PeerState::Up { incarnation }, effects);
                }
                PeerState::Up { .. } | PeerState::Unreachable { .. } | PeerState::Dead { .. } => {}
            }
        }
    }

    /// Returns the peer if `incarnation` is its latest one.
    fn peer_in_incarnation(&mut self, node: NodeId, incarnation: u64) -> Option<&mut Peer> {
        self.peers
            .get_mut(&node)
            .filter(|peer| peer.state.incarnation() == incarnation)
    }
}

impl Peer {
    /// Creates the record of an incarnation that has just opened its first stream.
    fn new(incarnation: u64, now_ms: u64) -> Self {
        Self {
            state: PeerState::Up { incarnation },
            last_received_at_ms: now_ms,
            open_stream_count: 1,
            disconnected_at_ms: now_ms,
        }
    }

    fn declare_dead(&mut self, node: NodeId, effects: &mut Vec<Effect>) {
        let incarnation = self.state.incarnation();
        self.set_state(node, PeerState::Dead { incarnation }, effects);
    }

    /// Sets the state of the latest incarnation, and reports it if it has changed.
    fn set_state(&mut self, node: NodeId, state: PeerState, effects: &mut Vec<Effect>) {
        assert_eq!(
            state.incarnation(),
            self.state.incarnation(),
            "a verdict is about the latest incarnation"
        );
        if self.state != state {
            self.state = state;
            effects.push(Effect::PeerStateChanged(node, state));
        }
    }
}

#[cfg(test)]
mod tests;
