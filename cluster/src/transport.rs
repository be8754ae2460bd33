//! The network layer between nodes. It carries envelopes, snapshots, and the requests of the
//! operator's tool.
//!
//! A *peer link* is the connection to one other node. An *envelope* is a message of opaque bytes
//! for one mailbox on that node. The *inbox* is the callback that gets what arrives. An
//! *incarnation* is one lifetime of a node's process. A *shared body* is a large message body that
//! a node stores once for all groups.
//!
//! This layer only knows node ids and mailbox numbers; an envelope's payload is opaque to it.
//! Invariants:
//! - Nothing from a peer is delivered until the peer has authenticated with the cluster secret.
//! - The envelopes of one [`OrderedFlow`] arrive in the order they were sent. If one is lost, each
//!   end that is still running gets an [`Inbox::peer_link_reset`].
//! - Nothing more is delivered from an incarnation that is `Dead`.
//! - Everything is bounded: send queues, input from unauthenticated connections, snapshots in
//!   flight.

mod admin;
mod dictionary;
mod executor;
mod failure;
mod grpc;
mod handshake;
mod listener;
mod membership;
mod peer_link;
mod reassembly;
mod send_queue;
mod sightings;
mod snapshot;
mod tls;

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::ops::Range;

use bytes::Bytes;
pub use warren_proto::transport::{BodyPosition, LogEntry, SnapshotEnd};

pub use self::admin::{
    AdminAnswer, AdminError, AdminHandler, AdminItem, AdminRowError, AdminRows, admin_call,
};
pub use self::grpc::{BoundTransport, GrpcTransport, TransportHandle};
pub use self::membership::{
    ClusterRelation, Listing, MembershipView, PeerIntroduction, SharedMembershipView,
};
pub use self::send_queue::OrderedFlow;
pub use crate::liveness::PeerState;
use crate::tls::Credentials;
use crate::version::FormatVersions;
use crate::{GroupId, NodeId};

/// The size limit for an envelope's payload and for a snapshot part, in bytes. It fits the largest
/// message that a client may publish (512 MiB) plus overhead.
pub const PAYLOAD_LEN_MAX: usize = 600 << 20;

/// This node's identity, as used in the handshake.
#[derive(Clone, Debug)]
pub struct NodeIdentity {
    /// The cluster's name, which is the same on all its nodes.
    pub cluster: String,
    /// This node's name, unique in the cluster.
    pub name: String,
    /// This node's id, unique in the cluster. Never 0.
    pub node: NodeId,
    /// This node's incarnation, which grows with every start.
    pub incarnation: u64,
    /// Identifies this node's data directory: the first incarnation that used it. 0 if unknown.
    pub data_dir_id: u64,
    /// Where peers reach this node, as `host:port`; empty if not known.
    pub address: String,
    /// This node's view of the cluster, which it sends in every handshake.
    pub membership: SharedMembershipView,
    /// The format version that this node supports, and the one that the cluster has agreed on. A
    /// peer that does not support the agreed version is refused.
    pub versions: FormatVersions,
    /// The shared secret with which the cluster's nodes authenticate.
    pub secret: Secret,
    /// Reads this node's clock, in milliseconds since 1970.
    pub now_ms: fn() -> u64,
    /// Reads this node's offset to the time that most nodes agree on, and the latest forward jump
    /// of that time. The node sends both in every handshake.
    pub read_clock_offset: fn() -> warren_proto::group::ClockOpinion,
}

/// The secret with which the nodes of a cluster authenticate. It is never logged or sent.
///
/// An attacker who has recorded a handshake can brute-force the secret offline, so it must be long
/// and random (32 random bytes), not a password.
#[derive(Clone)]
pub struct Secret {
    own: Bytes,
    /// Another secret with which callers may authenticate, while the cluster changes its secret.
    also_accepted: Option<Bytes>,
}

impl Secret {
    /// Uses `bytes` as the cluster secret, unchanged.
    pub fn new(bytes: impl Into<Bytes>) -> Self {
        Self {
            own: bytes.into(),
            also_accepted: None,
        }
    }

    /// Lets callers also authenticate with `bytes`. This end never calls with it.
    pub fn also_accepting(mut self, bytes: impl Into<Bytes>) -> Self {
        self.also_accepted = Some(bytes.into());
        self
    }

    /// Each secret with which a caller may authenticate.
    pub(crate) fn accepted(&self) -> impl Iterator<Item = Self> {
        let all = std::iter::once(&self.own).chain(&self.also_accepted);
        all.cloned().map(Self::new)
    }

    /// Returns the secret's bytes, which must not be logged or sent.
    pub(crate) fn expose(&self) -> &[u8] {
        &self.own
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Secret")
    }
}

/// Another node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The peer's node id.
    pub node: NodeId,
    /// The peer's node name.
    pub name: String,
    /// The peer's address as `host:port`; the host is looked up again at each connect.
    pub address: String,
}

/// Which kind of mailbox on the receiving node an envelope is for. The wire format calls this
/// number the *port*, although it has nothing to do with a TCP port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MailboxKind(pub u32);

impl MailboxKind {
    /// A Raft message for a group's replica.
    pub const RAFT: Self = Self(1);
    /// A batch of a client session's commands for a queue's leader.
    pub const QUEUE: Self = Self(2);
    /// A queue's events, such as deliveries and confirms, for a client's session.
    pub const SESSION: Self = Self(3);
    /// A session's request to a queue's leader to repeat deliveries that were lost or skipped.
    pub const RESYNC: Self = Self(4);
    /// A change of metadata, or its outcome.
    pub const METADATA: Self = Self(5);
    /// A message for the node as a whole.
    pub const NODE: Self = Self(6);
}

/// Opaque bytes for one mailbox of another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// The kind of mailbox.
    pub port: MailboxKind,
    /// The id of the destination mailbox within `port`.
    pub to: u64,
    /// The bytes for the mailbox, at most [`PAYLOAD_LEN_MAX`]. A received payload has a buffer of
    /// its own.
    pub payload: Bytes,
}

/// A function that finds the byte ranges of an envelope's payload that probably occur in other
/// envelopes too, such as the body of a message for several queues. It returns them in ascending
/// order. A peer link sends such a range only once. A wrong answer only costs time: payloads always
/// arrive as they were sent.
///
/// For a session's envelope it returns all delivered messages. Of those, the peer link takes the ones
/// that it has carried lately.
pub type FindSharedParts = fn(&Envelope) -> Vec<Range<usize>>;

/// Receives incoming envelopes and events about peers.
///
/// All methods except [`Inbox::begin_incoming_snapshot`] and [`Inbox::peer_link_writable`] are
/// called on the transport's thread, one at a time. That thread tracks the liveness of all peers,
/// so no method but `begin_incoming_snapshot` may block.
pub trait Inbox: Send + Sync + 'static {
    /// Delivers an envelope from an authenticated peer. The inbox drops envelopes that it cannot
    /// accept.
    fn deliver(&self, from: NodeId, envelope: Envelope);

    /// Reports that a peer's state has changed. The first call follows the peer's first handshake.
    /// A restart is reported as `Dead` for the old incarnation, then `peer_link_reset`, then `Up`.
    fn peer_changed(&self, node: NodeId, state: PeerState);

    /// Reports that envelopes to or from `node` may have been lost.
    ///
    /// Envelopes that [`Transport::send`] accepts after this call arrive in order, or else this
    /// method is called again on both nodes. Each node gets a call when its end of the stream
    /// closes. The receiver gets one more when the next stream opens, because the sender may have
    /// noticed the break later.
    fn peer_link_reset(&self, node: NodeId);

    /// Reports that the peer link to the given node has opened, or has room again after a send was
    /// refused as full.
    fn peer_link_writable(&self, _node: NodeId) {}

    /// Reports that, according to an authenticated peer, the cluster has permanently removed this
    /// node.
    fn removed_from_cluster(&self, _reason: String) {}

    /// Reports that another node, not necessarily a known peer, has authenticated on a peer link
    /// and sent its view of the cluster. Called for every incoming and outgoing peer link stream.
    fn peer_introduced(&self, _peer: PeerIntroduction) {}

    /// Returns the sink for a snapshot that a peer offers. This method and those of the sink run on
    /// a thread that may block.
    ///
    /// # Errors
    /// Fails if this node does not take the snapshot. The sender is told the reason.
    fn begin_incoming_snapshot(
        &self,
        from: NodeId,
        offer: SnapshotOffer,
    ) -> Result<Box<dyn SnapshotSink>, SnapshotRefused>;
}

/// Sends envelopes and snapshots to other nodes. No method blocks.
pub trait Transport: Send + Sync {
    /// Queues the envelope for the given node. While the peer link is down, the send queue's limits
    /// are much lower.
    ///
    /// # Errors
    /// Returns the envelope if the send queue is full, the payload is too long, or the node is not
    /// a peer.
    fn send(&self, to: NodeId, envelope: Envelope) -> Result<(), SendError>;

    /// Returns the state of each peer that has authenticated since this node started, ordered by
    /// id.
    fn peer_states(&self) -> Vec<(NodeId, PeerState)>;

    /// Replaces the set of peers. Peer links to unchanged peers stay open; all others are closed.
    fn set_peers(&self, _peers: Vec<Peer>) {}

    /// Replaces the set of permanently removed nodes. Each node id maps to the highest data
    /// directory id that the removal applies to. If such a node connects with that id or a lower
    /// one, it is told that it was removed.
    fn set_removed_nodes(&self, _forgotten: BTreeMap<NodeId, u64>) {}

    /// Starts to send a snapshot; its outcome goes to [`OutgoingSnapshot::on_finished`].
    fn send_snapshot(&self, to: NodeId, snapshot: OutgoingSnapshot);
}

/// Why an envelope was refused. Returns the envelope to the caller.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    /// The send queue is full, possibly because the peer link is down.
    /// [`Inbox::peer_link_writable`] signals when to retry.
    #[error("the peer link's send queue is full")]
    Full(Envelope),
    /// The payload is longer than [`PAYLOAD_LEN_MAX`], so a retry cannot succeed.
    #[error("an envelope's payload is longer than {PAYLOAD_LEN_MAX} bytes")]
    TooLong(Envelope),
    /// The destination is not a configured node, or is this node itself.
    #[error("no such peer")]
    NoPeer(Envelope),
}

impl SendError {
    /// Returns the refused envelope.
    pub fn into_envelope(self) -> Envelope {
        match self {
            Self::Full(envelope) | Self::TooLong(envelope) | Self::NoPeer(envelope) => envelope,
        }
    }
}

/// Any failure of a snapshot's source or sink.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// One piece of a snapshot. Parts arrive as they were sent, in order.
#[derive(Clone, Debug, PartialEq)]
pub enum SnapshotPart {
    /// A chunk of the machine's state.
    State(Bytes),
    /// Log entries that are still needed in addition to the state.
    Entries(Vec<LogEntry>),
}

/// The header of an incoming snapshot, which precedes its parts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotOffer {
    /// The group that the snapshot belongs to.
    pub group: GroupId,
    /// The Raft message that announces the snapshot, opaque to the transport.
    pub message: Bytes,
}

/// A snapshot to send. Its parts are produced one at a time, as fast as the peer reads them, on a
/// thread that may block.
pub struct OutgoingSnapshot {
    /// The group that the snapshot belongs to.
    pub group: GroupId,
    /// The Raft message that announces the snapshot, opaque to the transport.
    pub message: Bytes,
    /// The parts in order; an error aborts the transfer.
    pub parts: Box<dyn Iterator<Item = Result<SnapshotPart, BoxError>> + Send>,
    /// Reads the message bodies that the entries only refer to, when the receiver asks for them
    /// with [`SnapshotSink::next_missing_bodies`]. Runs on the thread that produces the parts.
    pub read_bodies: ReadBodies,
    /// Receives the transfer's outcome. Called once, on any thread, and must not block. `Ok` means
    /// that the peer's sink has finished.
    pub on_finished: Box<dyn FnOnce(Result<(), SnapshotError>) + Send>,
}

/// A function that reads the message bodies that a snapshot's receiver has asked for. It gets their
/// positions in the log entries, and returns the bodies in that order.
pub type ReadBodies = Box<dyn Fn(&[BodyPosition]) -> Result<Vec<Bytes>, BoxError> + Send>;

/// Receives an incoming snapshot. All methods may block.
///
/// If a sink is dropped before `finish`, the transfer was aborted, and the sink discards its staged
/// data.
pub trait SnapshotSink: Send {
    /// Receives the next chunk of the machine's state.
    ///
    /// # Errors
    /// Fails if the chunk cannot be stored, which aborts the transfer.
    fn receive_state_chunk(&mut self, chunk: Bytes) -> Result<(), BoxError>;

    /// Receives the next log entries that accompany the snapshot.
    ///
    /// # Errors
    /// Fails if the entries are invalid or cannot be stored, which aborts the transfer.
    fn receive_entries(&mut self, entries: Vec<LogEntry>) -> Result<(), BoxError>;

    /// Returns the positions of the next message bodies that the received entries refer to and this
    /// node lacks, or none once it has them all. Called after the last entries, and after each call
    /// of [`SnapshotSink::receive_bodies`].
    fn next_missing_bodies(&mut self) -> Vec<BodyPosition>;

    /// Receives the bodies that the last call of [`SnapshotSink::next_missing_bodies`] asked for. A
    /// body is empty if the sender has removed its entry meanwhile.
    ///
    /// # Errors
    /// Fails if the bodies are invalid or cannot be stored, which aborts the transfer.
    fn receive_bodies(&mut self, bodies: Vec<Bytes>) -> Result<(), BoxError>;

    /// Completes the snapshot, after all parts have arrived and matched the totals in `end`. If
    /// this returns `Ok`, the transfer is acknowledged to the sender.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be installed. The sender is told the reason.
    fn finish(self: Box<Self>, end: SnapshotEnd) -> Result<(), BoxError>;
}

/// Why an inbox refuses a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SnapshotRefused(pub String);

/// Why a snapshot was not installed.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The sender or the receiver has too many transfers pending. Retry later.
    #[error("too many snapshots are under way")]
    Busy,
    /// No such node is configured.
    #[error("no such peer")]
    NoPeer,
    /// The peer could not be reached, or the stream broke. Retry later; the peer may have installed
    /// the snapshot. Holds the peer's name and the reason.
    #[error("the stream to node {0} broke: {1}")]
    Broken(String, String),
    /// The transfer made no progress. Holds the peer's name and the time waited, in seconds.
    #[error("node {0} took nothing for {1} s")]
    Stalled(String, u64),
    /// The peer refused the snapshot or failed to store it. Holds the peer's name and the reason.
    #[error("node {0} refused it: {1}")]
    Refused(String, String),
    /// The sender failed to read the snapshot's parts.
    #[error("its source failed: {0}")]
    Source(BoxError),
    /// The transport has been shut down.
    #[error("this node is shutting down")]
    ShutDown,
}

/// Limits and timeouts. The defaults suit a local network.
#[derive(Clone, Debug)]
pub struct Options {
    /// A peer counts as unreachable when nothing was received from it for this long.
    pub unreachable_after_ms: u64,
    /// The heartbeat interval of an idle peer link. Must be well below `unreachable_after_ms` of
    /// every peer.
    pub heartbeat_interval_ms: u64,
    /// The size limit for a peer link's send queue, in bytes.
    pub send_queue_bytes_max: usize,
    /// The maximum number of envelopes in a peer link's send queue.
    pub send_queue_len_max: usize,
    /// Finds the parts of a payload that probably recur in other envelopes, and so need to cross a
    /// peer link only once. Called for each long envelope, on the thread that sends it.
    pub find_shared_parts: FindSharedParts,
    /// How many threads of the node send envelopes. The number of threads that write them follows
    /// from this. At least 1.
    pub worker_count: usize,
    /// The initial reconnect delay. It doubles up to `reconnect_delay_max_ms`.
    pub reconnect_delay_min_ms: u64,
    /// The maximum reconnect delay.
    pub reconnect_delay_max_ms: u64,
    /// The handshake timeout.
    pub handshake_timeout_ms: u64,
    /// The maximum number of concurrent outgoing snapshot transfers.
    pub concurrent_snapshots_max: usize,
    /// The maximum number of queued outgoing snapshots.
    pub snapshots_waiting_max: usize,
    /// A snapshot transfer is aborted when it makes no progress for this long.
    pub snapshot_stall_timeout_ms: u64,
    /// The maximum number of requests from the operator's tool that are handled at a time.
    pub admin_calls_max: usize,
    /// Whether the node is stopped, so that this process only answers operators. Peers that
    /// connect are then told that the node's last incarnation has ended.
    pub is_node_stopped: bool,
    /// The credentials for mutual TLS with peers. `None` disables TLS.
    pub tls: Option<Credentials>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            unreachable_after_ms: 1_000,
            heartbeat_interval_ms: 100,
            send_queue_bytes_max: 64 << 20,
            send_queue_len_max: 65_536,
            find_shared_parts: |_| Vec::new(),
            worker_count: 1,
            reconnect_delay_min_ms: 20,
            reconnect_delay_max_ms: 500,
            handshake_timeout_ms: 5_000,
            concurrent_snapshots_max: 2,
            snapshots_waiting_max: 256,
            snapshot_stall_timeout_ms: 60_000,
            admin_calls_max: 16,
            is_node_stopped: false,
            tls: None,
        }
    }
}

impl Options {
    /// The longest time, in milliseconds, until this node tries to reconnect to a peer that is
    /// reachable again. It can take longer if the connection was lost during a handshake.
    pub fn reconnects_within_ms(&self) -> u64 {
        // `unreachable_after_ms` is also the connect timeout.
        self.unreachable_after_ms
            .saturating_add(self.reconnect_delay_max_ms)
    }
}

/// Traffic counters for the peer link to and from one peer, since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerLinkStats {
    /// The peer at the other end of the peer link.
    pub node: NodeId,
    /// Whether the outgoing stream is open.
    pub is_open: bool,
    /// Envelopes in the send queue.
    pub queued_envelopes: u64,
    /// Payload bytes in the send queue.
    pub queued_bytes: u64,
    /// Envelopes taken from the send queue and passed to the outgoing stream.
    pub sent_envelopes: u64,
    /// Payload bytes taken from the send queue and passed to the outgoing stream.
    pub sent_bytes: u64,
    /// Envelopes refused because the queue was full.
    pub refused_envelopes: u64,
    /// Envelopes delivered from the peer.
    pub received_envelopes: u64,
    /// Bytes of payload delivered from the peer.
    pub received_bytes: u64,
    /// The number of peer link resets, each of which may have lost envelopes.
    pub reset_count: u64,
}

/// Why the transport does not start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The address is in use, or is not a local one.
    #[error("cannot listen for other nodes on {address}: {source}")]
    Listen {
        /// The address that the transport could not listen on.
        address: SocketAddr,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The named node has the id 0, but node ids begin with 1.
    #[error("node {0:?} has the id 0")]
    ZeroNodeId(String),
    /// The two named nodes share an id or a name.
    #[error("nodes {0:?} and {1:?} share an id or a name")]
    DuplicateNode(String, String),
    /// A peer's address is not `host:port`. Holds the peer's name and the address.
    #[error("the address of node {0:?} is not host:port: {1:?}")]
    InvalidAddress(String, String),
    /// The secret is empty.
    #[error("the cluster secret is empty")]
    NoSecret,
    /// The transport's thread or runtime could not be created.
    #[error("cannot start the transport's thread: {0}")]
    Thread(std::io::Error),
}

#[cfg(test)]
mod tests;
