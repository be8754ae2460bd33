//! A peer link: both directions between this node and one peer.
//!
//! Each direction is a gRPC stream of its own. This node keeps the [`outgoing`] stream open, and
//! the peer opens the [`incoming`] one. This file has the state that their tasks share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tonic::transport::Endpoint;
use warren_proto::transport as wire;

use super::failure::RpcFailure;
use super::listener::ConnectionState;
use super::send_queue::SendQueue;
use super::{Options, Peer, PeerLinkStats, grpc};
use crate::liveness::Event;

pub(super) mod incoming;
pub(super) mod outgoing;

/// The state of both directions between this node and a peer.
pub(super) struct PeerLink {
    pub(super) peer: Peer,
    /// The envelopes that wait for the outgoing stream.
    pub(super) queue: SendQueue,
    /// Cuts the backoff short, so that the outgoing stream reconnects at once.
    reconnect_now: Notify,
    /// Becomes true when the peer is removed from the set of peers, or replaced.
    is_closed: watch::Sender<bool>,
    /// The stream whose envelopes are delivered, if one is open.
    incoming_stream: Mutex<Option<IncomingStream>>,
    /// The peer's incarnation on its latest incoming stream; 0 if there was none yet.
    incoming_incarnation: AtomicU64,
    received_envelopes: AtomicU64,
    received_bytes: AtomicU64,
}

/// A handle to an incoming stream from a peer. A newer stream supersedes it.
#[derive(Clone)]
struct IncomingStream {
    incarnation: u64,
    connection: Arc<ConnectionState>,
    /// Tells the stream's task to end. Clones share it, so it also identifies the stream.
    superseded_signal: Arc<Notify>,
}

/// Whether envelopes may be missing between a new incoming stream and the one before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StreamContinuity {
    /// The stream is the first of its incarnation, and no other stream was open.
    FirstStream,
    /// The stream supersedes an open one, or its incarnation had an earlier one. Envelopes that the
    /// peer sent while that stream was breaking may be lost.
    PossibleLoss,
}

impl IncomingStream {
    fn new(incarnation: u64, connection: Arc<ConnectionState>) -> Self {
        Self {
            incarnation,
            connection,
            superseded_signal: Arc::new(Notify::new()),
        }
    }

    fn is_same_stream(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.superseded_signal, &other.superseded_signal)
    }
}

impl PeerLink {
    /// Creates a peer link that has no streams yet.
    pub(super) fn new(peer: Peer, options: &Options) -> Arc<Self> {
        let queue = SendQueue::new(
            options.send_queue_bytes_max,
            options.send_queue_len_max,
            options.find_shared_parts,
        );
        Arc::new(Self {
            peer,
            queue,
            reconnect_now: Notify::new(),
            is_closed: watch::Sender::new(false),
            incoming_stream: Mutex::default(),
            incoming_incarnation: AtomicU64::new(0),
            received_envelopes: AtomicU64::new(0),
            received_bytes: AtomicU64::new(0),
        })
    }

    /// Builds the gRPC endpoint for the peer's address.
    pub(super) fn endpoint(&self) -> Result<Endpoint, RpcFailure> {
        grpc::build_endpoint(&self.peer.address).map_err(RpcFailure::from)
    }

    /// Ends both streams and drops the queued envelopes. The outgoing stream then reconnects.
    pub(super) fn reset(&self) {
        self.replace_incoming(None);
        self.queue.reset();
    }

    /// Ends both streams for good, and drops the queued envelopes.
    pub(super) fn close(&self) {
        self.is_closed.send_replace(true);
        self.reset();
    }

    /// Returns the traffic counters of both directions.
    pub(super) fn stats(&self) -> PeerLinkStats {
        let counters = self.queue.counters();
        PeerLinkStats {
            node: self.peer.node,
            is_open: counters.is_open,
            queued_envelopes: counters.queued_envelopes,
            queued_bytes: counters.queued_bytes,
            sent_envelopes: counters.sent_envelopes,
            sent_bytes: counters.sent_bytes,
            refused_envelopes: counters.refused_envelopes,
            received_envelopes: self.received_envelopes.load(Ordering::Relaxed),
            received_bytes: self.received_bytes.load(Ordering::Relaxed),
            reset_count: counters.reset_count,
        }
    }

    /// Builds the event that tells the failure detector when the peer last sent bytes. Returns
    /// `None` if no incoming stream is open.
    pub(super) fn last_received_event(&self) -> Option<Event> {
        let current = self.incoming_stream.lock();
        let stream = current.as_ref()?;
        Some(Event::BytesReceived {
            node: self.peer.node,
            incarnation: stream.incarnation,
            received_at_ms: stream.connection.last_received_at_ms(),
        })
    }

    /// Makes `stream` the current incoming stream, and ends the one that it supersedes.
    fn register_incoming(&self, stream: IncomingStream) -> StreamContinuity {
        let incarnation = stream.incarnation;
        let superseded_stream = self.replace_incoming(Some(stream));
        let previous_incarnation = self
            .incoming_incarnation
            .swap(incarnation, Ordering::Relaxed);

        if previous_incarnation == incarnation || superseded_stream.is_some() {
            StreamContinuity::PossibleLoss
        } else {
            StreamContinuity::FirstStream
        }
    }

    /// Replaces the current incoming stream. Tells the old one to end, and returns it.
    fn replace_incoming(&self, new_stream: Option<IncomingStream>) -> Option<IncomingStream> {
        let old_stream = std::mem::replace(&mut *self.incoming_stream.lock(), new_stream);
        if let Some(old_stream) = &old_stream {
            old_stream.superseded_signal.notify_one();
        }
        old_stream
    }

    fn is_current_incoming(&self, stream: &IncomingStream) -> bool {
        let current = self.incoming_stream.lock();
        current
            .as_ref()
            .is_some_and(|current| current.is_same_stream(stream))
    }

    /// Removes and returns the incoming stream. Returns `None` if it was superseded already.
    fn remove_incoming(&self, stream: &IncomingStream) -> Option<IncomingStream> {
        let mut current = self.incoming_stream.lock();
        if !current.as_ref()?.is_same_stream(stream) {
            return None;
        }
        current.take()
    }
}

/// Yields to other tasks if `batch` has payload fragments that are deduplicated through the
/// stream's dictionary.
///
/// References to such fragments take time to process but hardly any room in the socket. Without
/// yielding, one stream could starve the other peer links and the failure detector.
async fn yield_if_deduplicated(batch: &[wire::Envelope]) {
    if batch.iter().any(|fragment| fragment.is_shared) {
        tokio::task::yield_now().await;
    }
}
