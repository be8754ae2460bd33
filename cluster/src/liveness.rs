//! The failure detector: tracks which peers are up, unreachable or dead. Pure: timestamped events
//! go in, state changes come out.
//!
//! An *incarnation* is one lifetime of a node's process. Invariants:
//! - An incarnation is declared `Dead` when a newer one has authenticated, when its own process
//!   reports that it has ended, or when it has no stream and its address refuses a connection.
//! - No state is final, because a firewall or a proxy refuses connections too. A peer is up as soon
//!   as it is heard again, and whoever has acted on an earlier state must then serve it again.
//! - A pause of this process (a suspended machine, a long stall) does not make peers unreachable.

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
    /// Two ticks further apart than this mean that this process itself was paused.
    pub own_pause_ms: u64,
}

/// An observation by the transport.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A stream to or from the peer was opened, and the peer has authenticated.
    Opened {
        /// The peer at the other end of the stream.
        node: NodeId,
        /// The peer's incarnation on that stream.
        incarnation: u64,
    },
    /// A stream that was `Opened` ended.
    Closed {
        /// The peer at the other end of the stream.
        node: NodeId,
        /// The peer's incarnation on that stream.
        incarnation: u64,
    },
    /// The peer's host refused a connection.
    Refused {
        /// The peer whose host refused the connection.
        node: NodeId,
    },
    /// The process of a stopped node reports that the node's last incarnation has ended.
    Ended {
        /// The peer that has stopped.
        node: NodeId,
        /// The incarnation that has ended. Earlier ones have ended as well.
        incarnation: u64,
    },
    /// Bytes were received on one of the peer's streams.
    Heard {
        /// The peer that sent the bytes.
        node: NodeId,
        /// The peer's incarnation on that stream.
        incarnation: u64,
        /// When the last bytes were received.
        at_ms: u64,
    },
    /// Time has passed, so the peers' timeouts must be checked.
    Tick,
}

/// A change in a peer's liveness, as reported by the failure detector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The peer has a new state.
    Changed(NodeId, PeerState),
    /// The peer has restarted. Envelopes queued for the old incarnation must not reach the new one.
    Replaced(NodeId),
}

/// An incarnation that is older than one already seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("incarnation {claimed} of that node has ended: incarnation {seen} was seen")]
pub struct Stale {
    /// The incarnation in the handshake.
    pub claimed: u64,
    /// The latest known incarnation.
    pub seen: u64,
}

/// The states of all peers that have authenticated since this process started.
#[derive(Debug)]
pub struct Liveness {
    options: Options,
    peers: BTreeMap<NodeId, Peer>,
    ticked_ms: Option<u64>,
}

#[derive(Debug)]
struct Peer {
    state: PeerState,
    /// When bytes were last received. Capped at the time of the event that reported them.
    heard_ms: u64,
    /// The number of open streams of the current incarnation.
    streams: u32,
    /// When the number of open `streams` last dropped to 0. Meaningless while a stream is open.
    broken_ms: u64,
}

impl Liveness {
    /// Starts with no known peers.
    pub fn new(options: Options) -> Self {
        Self {
            options,
            peers: BTreeMap::new(),
            ticked_ms: None,
        }
    }

    /// Refuses an incarnation older than the latest one seen.
    pub fn admit(&self, node: NodeId, incarnation: u64) -> Result<(), Stale> {
        match self.state(node) {
            Some(state) if incarnation < state.incarnation() => Err(Stale {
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
    pub fn forget(&mut self, node: NodeId) -> Option<PeerState> {
        self.peers.remove(&node).map(|peer| peer.state)
    }

    /// The states of all peers that have authenticated, ordered by node id.
    pub fn states(&self) -> impl Iterator<Item = (NodeId, PeerState)> + '_ {
        self.peers.iter().map(|(node, peer)| (*node, peer.state))
    }

    /// Handles one event. `now_ms` must be monotonic. Events of an outdated incarnation are
    /// ignored.
    pub fn step(&mut self, now_ms: u64, event: Event, out: &mut Vec<Effect>) {
        match event {
            Event::Opened { node, incarnation } => self.opened(now_ms, node, incarnation, out),
            Event::Closed { node, incarnation } => {
                if let Some(peer) = self.current(node, incarnation) {
                    peer.streams = peer.streams.saturating_sub(1);
                    peer.broken_ms = now_ms;
                }
            }
            Event::Refused { node } => {
                if let Some(peer) = self.peers.get_mut(&node)
                    && peer.streams == 0
                {
                    peer.change(
                        node,
                        PeerState::Dead {
                            incarnation: peer.state.incarnation(),
                        },
                        out,
                    );
                }
            }
            Event::Ended { node, incarnation } => {
                if let Some(peer) = self.peers.get_mut(&node)
                    && peer.state.incarnation() <= incarnation
                {
                    let incarnation = peer.state.incarnation();
                    peer.change(node, PeerState::Dead { incarnation }, out);
                }
            }
            Event::Heard {
                node,
                incarnation,
                at_ms,
            } => {
                if let Some(peer) = self.current(node, incarnation)
                    && at_ms > peer.heard_ms
                {
                    peer.heard_ms = at_ms.min(now_ms);
                }
            }
            Event::Tick => self.tick(now_ms, out),
        }
    }

    fn opened(&mut self, now_ms: u64, node: NodeId, incarnation: u64, out: &mut Vec<Effect>) {
        if self.state(node) == Some(PeerState::Dead { incarnation }) {
            // The refusals came from the network, so the other dead peers are probably about to
            // reconnect as well. One that has really ended is dead again after its next refusal.
            for (other, peer) in self.peers.iter_mut().filter(|(other, _)| **other != node) {
                if let PeerState::Dead { incarnation } = peer.state {
                    peer.change(*other, PeerState::Unreachable { incarnation }, out);
                }
            }
        }
        let up = PeerState::Up { incarnation };
        let opened = Peer {
            state: up,
            heard_ms: now_ms,
            streams: 1,
            broken_ms: now_ms,
        };
        let Some(peer) = self.peers.get_mut(&node) else {
            self.peers.insert(node, opened);
            out.push(Effect::Changed(node, up));
            return;
        };
        let before = peer.state.incarnation();
        if incarnation < before {
            return;
        }
        if incarnation > before {
            peer.change(
                node,
                PeerState::Dead {
                    incarnation: before,
                },
                out,
            );
            *peer = opened;
            out.push(Effect::Replaced(node));
            out.push(Effect::Changed(node, up));
            return;
        }
        peer.streams = peer.streams.saturating_add(1);
        peer.heard_ms = now_ms;
        peer.change(node, up, out);
    }

    fn tick(&mut self, now_ms: u64, out: &mut Vec<Effect>) {
        let passed_ms = now_ms.saturating_sub(self.ticked_ms.unwrap_or(now_ms));
        self.ticked_ms = Some(now_ms);
        let paused_ms = if passed_ms > self.options.own_pause_ms {
            passed_ms
        } else {
            0
        };
        for (node, peer) in &mut self.peers {
            peer.heard_ms = peer.heard_ms.saturating_add(paused_ms).min(now_ms);
            peer.broken_ms = peer.broken_ms.saturating_add(paused_ms).min(now_ms);
            let incarnation = peer.state.incarnation();
            let is_unheard =
                now_ms.saturating_sub(peer.heard_ms) > self.options.unreachable_after_ms;
            let is_disconnected = peer.streams == 0
                && now_ms.saturating_sub(peer.broken_ms) > self.options.disconnected_after_ms;
            match peer.state {
                PeerState::Up { .. } if is_unheard || is_disconnected => {
                    peer.change(*node, PeerState::Unreachable { incarnation }, out);
                }
                PeerState::Unreachable { .. } if !is_unheard && peer.streams > 0 => {
                    peer.change(*node, PeerState::Up { incarnation }, out);
                }
                PeerState::Up { .. } | PeerState::Unreachable { .. } | PeerState::Dead { .. } => {}
            }
        }
    }

    fn current(&mut self, node: NodeId, incarnation: u64) -> Option<&mut Peer> {
        self.peers
            .get_mut(&node)
            .filter(|peer| peer.state.incarnation() == incarnation)
    }
}

impl Peer {
    fn change(&mut self, node: NodeId, state: PeerState, out: &mut Vec<Effect>) {
        assert_eq!(
            state.incarnation(),
            self.state.incarnation(),
            "a verdict is about the latest incarnation"
        );
        if self.state != state {
            self.state = state;
            out.push(Effect::Changed(node, state));
        }
    }
}

#[cfg(test)]
mod tests;
