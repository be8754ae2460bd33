//! The incoming stream of a peer link: authenticates the peer, reassembles its envelopes and
//! delivers them to the inbox. Runs on the transport's own thread.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::mpsc;
use tonic::{Status, Streaming};
use warren_proto::transport as wire;
use wire::peer_link_request;

use super::{IncomingStream, PeerLink, StreamContinuity, yield_if_deduplicated};
use crate::liveness::Event;
use crate::transport::PeerIntroduction;
use crate::transport::dictionary::{Dictionary, ExpandError};
use crate::transport::grpc::TransportState;
use crate::transport::handshake::{self, PeerRegistry as _, StreamPurpose};
use crate::transport::listener::ConnectionState;
use crate::transport::reassembly::{InvalidFragment, Reassembler};

/// Why an incoming stream has ended. The text is logged and sent to the peer.
#[derive(Debug, thiserror::Error)]
enum EndReason {
    #[error("a newer stream took its place")]
    Superseded,
    #[error("it is from another cluster")]
    ForeignCluster,
    #[error("it sent an unexpected message")]
    UnexpectedMessage,
    #[error("it ended")]
    Disconnected,
    #[error(transparent)]
    Dictionary(#[from] ExpandError),
    #[error(transparent)]
    Fragment(#[from] InvalidFragment),
}

/// Serves an incoming stream: authenticates the peer, then delivers its envelopes.
pub(in crate::transport) async fn serve(
    shared: Arc<TransportState>,
    connection: Arc<ConnectionState>,
    mut requests: Streaming<wire::PeerLinkRequest>,
    responses: mpsc::Sender<Result<wire::PeerLinkResponse, Status>>,
) {
    let purpose = StreamPurpose::PeerLink;
    let handshake =
        handshake::run_as_callee(&shared, purpose, &connection, &mut requests, &responses);
    let Some(caller) = handshake.await else {
        return;
    };
    let node = caller.node;
    let incarnation = caller.incarnation;
    let Some(link) = shared.peer_link(node) else {
        return;
    };
    if let Err(stale) = shared.check_incarnation_current(node, incarnation) {
        // A newer incarnation connected during this handshake.
        let status = Status::permission_denied(stale.to_string());
        let _ = responses.send(Err(status)).await;
        return;
    }

    shared.update_liveness(Event::StreamOpened { node, incarnation });
    let stream = IncomingStream::new(incarnation, connection);
    let continuity = link.register_incoming(stream.clone());
    if continuity == StreamContinuity::PossibleLoss {
        shared.inbox().peer_link_reset(node);
    }
    // The peer is reachable, so the outgoing stream need not wait for its backoff.
    link.reconnect_now.notify_one();

    let reason = receive_batches(&shared, &link, &stream, &caller.introduction, &mut requests)
        .await
        .to_string();

    tracing::info!(peer = %link.peer.name, reason = reason.as_str(), "a peer's stream ended");
    shared.update_liveness(Event::StreamClosed { node, incarnation });
    let was_current = link.remove_incoming(&stream).is_some();
    if was_current {
        shared.inbox().peer_link_reset(node);
    }
    // If the peer's process has ended, a refused connection shows that at once.
    link.reconnect_now.notify_one();
    // Tell the peer the reason, if it is still connected.
    let _ = responses.try_send(Err(Status::aborted(reason)));
}

/// Reads batches and delivers their envelopes until the stream must end. Returns why it must.
async fn receive_batches(
    shared: &TransportState,
    link: &PeerLink,
    stream: &IncomingStream,
    caller: &PeerIntroduction,
    requests: &mut Streaming<wire::PeerLinkRequest>,
) -> EndReason {
    let mut dictionary = Dictionary::default();
    let mut reassembler = Reassembler::default();
    loop {
        let request = tokio::select! {
            biased;
            () = stream.superseded_signal.notified() => return EndReason::Superseded,
            request = requests.message() => request,
        };
        // This node may have learned which cluster it belongs to only after the handshake.
        if shared.identity.membership.is_from_other_cluster(caller) {
            return EndReason::ForeignCluster;
        }
        let Ok(Some(request)) = request else {
            return EndReason::Disconnected;
        };
        let Some(peer_link_request::Kind::Envelopes(mut batch)) = request.kind else {
            return EndReason::UnexpectedMessage;
        };

        yield_if_deduplicated(&batch.envelopes).await;
        if let Err(error) = dictionary.expand(&mut batch.envelopes) {
            return error.into();
        }
        if !link.is_current_incoming(stream) {
            return EndReason::Superseded;
        }
        if let Err(error) = deliver_batch(shared, link, &mut reassembler, batch) {
            return error.into();
        }
    }
}

/// Passes the batch's fragments to the reassembler, and each complete envelope to the inbox.
fn deliver_batch(
    shared: &TransportState,
    link: &PeerLink,
    reassembler: &mut Reassembler,
    batch: wire::Envelopes,
) -> Result<(), InvalidFragment> {
    for fragment in batch.envelopes {
        let Some(envelope) = reassembler.push(fragment)? else {
            continue;
        };

        // Count before delivering, so that the counters include every envelope that the inbox has
        // seen.
        let payload_len = envelope.payload.len() as u64;
        link.received_envelopes.fetch_add(1, Ordering::Relaxed);
        link.received_bytes
            .fetch_add(payload_len, Ordering::Relaxed);
        shared.inbox().deliver(link.peer.node, envelope);
    }
    Ok(())
}
