//! The outgoing stream of a peer link: connects to the peer, authenticates, drains the send queue,
//! and reconnects with a backoff whenever the stream breaks.

use std::sync::Arc;
use std::time::Duration;

use futures_util::Stream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tonic::Streaming;
use tonic::transport::Channel;
use warren_proto::Backoff;
use warren_proto::transport as wire;
use wire::peer_link_request;
use wire::transport_client::TransportClient;

use super::{PeerLink, yield_if_deduplicated};
use crate::liveness::Event;
use crate::transport::PeerIntroduction;
use crate::transport::dictionary::Dictionary;
use crate::transport::executor::InlineExecutor;
use crate::transport::failure::RpcFailure;
use crate::transport::grpc::{STREAM_BUFFER_LEN, TransportState};
use crate::transport::handshake::{
    self, AuthenticatedPeer, Caller, HandshakeError, PeerRegistry as _, Refusal, StreamPurpose,
};
use crate::transport::send_queue::StreamToken;

/// A stream that was open for at least this long reconnects without backoff when it breaks.
const STREAM_STABLE_AFTER_MS: u64 = 500;

/// An outgoing stream that has completed its handshake, and sends no envelopes yet.
struct AuthenticatedStream {
    callee: AuthenticatedPeer,
    responses: Streaming<wire::PeerLinkResponse>,
    /// Tells the stream's [`RequestSource`] to begin draining the send queue.
    start_tx: oneshot::Sender<SendQueueAccess>,
}

/// What a stream's [`RequestSource`] gets after the handshake: the token that lets it drain the
/// send queue, and the peer's view of the cluster.
struct SendQueueAccess {
    token: StreamToken,
    callee: PeerIntroduction,
}

/// Keeps an outgoing stream open until the peer link is closed.
pub(in crate::transport) async fn keep_stream_open(
    shared: Arc<TransportState>,
    link: Arc<PeerLink>,
) {
    let mut is_closed_rx = link.is_closed.subscribe();
    tokio::select! {
        () = reconnect_forever(&shared, &link) => {}
        // Cannot fail, because `link` owns the sender.
        _ = is_closed_rx.wait_for(|is_closed| *is_closed) => {}
    }
}

/// Opens a stream, sends on it until it breaks, and begins again after a backoff.
async fn reconnect_forever(shared: &Arc<TransportState>, link: &Arc<PeerLink>) {
    let mut backoff = ReconnectBackoff::default();
    loop {
        let outcome = timeout(shared.handshake_timeout(), open_stream(shared, link))
            .await
            .unwrap_or_else(|_elapsed| Err(handshake_timed_out()));
        match outcome {
            Ok(stream) => {
                let opened_ms = shared.clock.now_ms();
                send_until_broken(shared, link, stream).await;
                let lifetime_ms = shared.clock.now_ms().saturating_sub(opened_ms);
                if lifetime_ms >= STREAM_STABLE_AFTER_MS {
                    backoff = ReconnectBackoff::default();
                    continue;
                }
            }
            Err(error) => report_failed_handshake(shared, link, error),
        }

        let delay = backoff.next_delay(
            shared.options.reconnect_delay_min_ms,
            shared.options.reconnect_delay_max_ms,
            rand::random(),
        );
        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            () = link.reconnect_now.notified() => {}
        }
    }
}

/// Logs why a stream could not be opened, and tells the inbox or the failure detector if the
/// reason concerns them.
fn report_failed_handshake(shared: &TransportState, link: &PeerLink, error: HandshakeError) {
    let node = link.peer.node;
    let peer_name = &link.peer.name;
    let our_name = &shared.identity.name;
    match error {
        HandshakeError::Refused(refusal) => {
            shared.log_handshake_refusal(format!("node {our_name:?} refuses a peer: {refusal}"));
        }
        HandshakeError::RemovedFromCluster(reason) => {
            shared.log_handshake_refusal(reason.clone());
            shared.inbox().removed_from_cluster(reason);
        }
        HandshakeError::CalleeStopped { incarnation } => {
            shared.update_liveness(Event::IncarnationEnded { node, incarnation });
        }
        HandshakeError::Failed(failure) if failure.is_refusal() => {
            shared.log_handshake_refusal(format!(
                "node {our_name:?} was refused by {peer_name:?}: {}",
                failure.text
            ));
        }
        HandshakeError::Failed(failure) if failure.is_tls_error() => {
            shared.log_handshake_refusal(format!(
                "node {our_name:?} has no TLS connection to {peer_name:?}: {}",
                failure.text
            ));
        }
        HandshakeError::Failed(failure) => {
            tracing::debug!(peer = %peer_name, reason = %failure.text, "no peer link");
            if failure.is_connection_refused() {
                shared.update_liveness(Event::ConnectionRefused { node });
            }
        }
    }
}

/// Connects to the peer, opens a stream and performs the handshake on it.
async fn open_stream(
    shared: &Arc<TransportState>,
    link: &Arc<PeerLink>,
) -> Result<AuthenticatedStream, HandshakeError> {
    let mut client = connect_on_send_runtime(shared, link).await?;

    let peer = &link.peer;
    let caller = Caller::for_node(
        &shared.identity,
        StreamPurpose::PeerLink,
        &peer.name,
        peer.node,
    )
    .with_callee_incarnation(shared.latest_incarnation(peer.node));
    let (handshake_tx, handshake_rx) = mpsc::channel(STREAM_BUFFER_LEN);
    let (start_tx, start_rx) = oneshot::channel();
    // Cannot fail or wait, because the channel is new.
    let _ = handshake_tx.send(handshake::hello_request(&caller)).await;

    let source = RequestSource {
        shared: Arc::clone(shared),
        link: Arc::clone(link),
        handshake_rx,
        start_rx: Some(start_rx),
        token: StreamToken::default(),
        callee: PeerIntroduction::default(),
        dictionary: Dictionary::default(),
    };
    let mut responses = client.peer_link(source.into_stream()).await?.into_inner();

    let admit = |callee: &AuthenticatedPeer| admit_callee(shared, callee);
    let callee = handshake::run_as_caller(caller, &handshake_tx, &mut responses, admit).await?;
    Ok(AuthenticatedStream {
        callee,
        responses,
        start_tx,
    })
}

/// Connects to the peer from a task of the runtime for outgoing streams, because a socket belongs
/// to the runtime that opens it.
async fn connect_on_send_runtime(
    shared: &Arc<TransportState>,
    link: &PeerLink,
) -> Result<TransportClient<Channel>, HandshakeError> {
    let executor = InlineExecutor::new(shared.send_runtime.clone());
    let endpoint = link.endpoint()?.executor(executor);
    let task_shared = Arc::clone(shared);
    let task = shared.send_runtime.spawn(async move {
        let time_limit = task_shared.handshake_timeout();
        timeout(time_limit, task_shared.connect(endpoint)).await
    });

    // A task that was cancelled counts as one that has timed out.
    let Ok(Ok(outcome)) = task.await else {
        return Err(handshake_timed_out());
    };
    outcome.map_err(HandshakeError::Failed)
}

/// Passes the cluster view of the authenticated peer (`callee`) to the inbox, and decides whether
/// to accept that peer. Recovery epochs are not compared here, because the peer does that.
fn admit_callee(shared: &TransportState, callee: &AuthenticatedPeer) -> Result<(), Refusal> {
    shared.inbox().peer_introduced(callee.introduction.clone());
    shared.check_callee_in_cluster(callee)?;
    shared
        .check_incarnation_current(callee.node, callee.incarnation)
        .map_err(|stale| Refusal::StaleIncarnation(callee.name.clone(), stale))
}

fn handshake_timed_out() -> HandshakeError {
    HandshakeError::Failed(RpcFailure::detected_locally("the handshake took too long"))
}

/// Lets the stream drain the send queue, and waits until the stream breaks or the queue is reset.
async fn send_until_broken(
    shared: &TransportState,
    link: &PeerLink,
    mut stream: AuthenticatedStream,
) {
    let node = stream.callee.node;
    let incarnation = stream.callee.incarnation;
    shared.update_liveness(Event::StreamOpened { node, incarnation });

    let token = link.queue.open();
    // Fails only if the stream has broken already, which the wait below detects.
    let _ = stream.start_tx.send(SendQueueAccess {
        token: token.clone(),
        callee: stream.callee.introduction,
    });
    shared.inbox().peer_link_writable(node);

    tokio::select! {
        () = token.wait_for_reset() => {}
        // The callee sends nothing after the handshake, so a message also counts as the end of the
        // stream.
        response = stream.responses.message() => {
            if let Err(status) = response {
                let reason = status.message();
                tracing::info!(peer = %link.peer.name, reason, "the peer link broke");
            }
        }
    }

    shared.update_liveness(Event::StreamClosed { node, incarnation });
    // If the token is stale, whoever has reset the queue has also told the inbox.
    if link.queue.is_token_valid(&token) {
        link.queue.reset();
        shared.inbox().peer_link_reset(node);
    }
}

/// Produces the requests of one outgoing stream: first the caller's handshake messages, then
/// batches from the send queue.
struct RequestSource {
    shared: Arc<TransportState>,
    link: Arc<PeerLink>,
    /// The handshake messages. The channel closes when the handshake has ended.
    handshake_rx: mpsc::Receiver<wire::PeerLinkRequest>,
    /// `None` once the handshake has ended. Until then, `token` and `callee` are placeholders.
    start_rx: Option<oneshot::Receiver<SendQueueAccess>>,
    token: StreamToken,
    callee: PeerIntroduction,
    dictionary: Dictionary,
}

impl RequestSource {
    fn into_stream(self) -> impl Stream<Item = wire::PeerLinkRequest> {
        futures_util::stream::unfold(self, |mut source| async move {
            let request = source.next_request().await?;
            Some((request, source))
        })
    }

    /// Waits for the next request. Returns `None`, which ends the stream, if the handshake has
    /// failed, the send queue was reset, or the callee turns out to be of another cluster.
    async fn next_request(&mut self) -> Option<wire::PeerLinkRequest> {
        if self.start_rx.is_some() {
            let handshake_message = self.handshake_rx.recv().await;
            if handshake_message.is_some() {
                return handshake_message;
            }
        }
        if let Some(start_rx) = self.start_rx.take() {
            let start = start_rx.await.ok()?;
            self.token = start.token;
            self.callee = start.callee;
        }

        let batch = self.link.queue.next_batch(&self.token).await?;
        if batch.is_writable_again {
            self.shared.inbox().peer_link_writable(self.link.peer.node);
        }

        let mut envelopes = batch.envelopes;
        yield_if_deduplicated(&envelopes).await;
        self.dictionary.compress(&mut envelopes);
        if self
            .shared
            .identity
            .membership
            .is_from_other_cluster(&self.callee)
        {
            return None;
        }
        let kind = peer_link_request::Kind::Envelopes(wire::Envelopes { envelopes });
        Some(wire::PeerLinkRequest { kind: Some(kind) })
    }
}

/// Exponential backoff with jitter.
#[derive(Debug, Default)]
struct ReconnectBackoff {
    failed_attempt_count: u32,
}

impl ReconnectBackoff {
    /// Counts a failed try, and returns the delay before the next one: a random time between half
    /// of the current backoff and all of it. The backoff doubles from `min_ms` up to `max_ms`.
    fn next_delay(&mut self, min_ms: u64, max_ms: u64, random: u32) -> Duration {
        let backoff_ms = Backoff {
            first: min_ms,
            max: max_ms,
        }
        .nth_delay(self.failed_attempt_count);
        self.failed_attempt_count = self.failed_attempt_count.saturating_add(1);

        let half_ms = backoff_ms / 2;
        let jitter_ms = u64::from(random) % (half_ms + 1);
        Duration::from_millis(half_ms + jitter_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reconnect_backoff_doubles_up_to_its_maximum() {
        let mut backoff = ReconnectBackoff::default();
        let longest: Vec<u128> = (0..7)
            .map(|_| backoff.next_delay(20, 500, 0).as_millis())
            .collect();
        assert_eq!(longest, [10, 20, 40, 80, 160, 250, 250]);
        let mut backoff = ReconnectBackoff {
            failed_attempt_count: 40,
        };
        for random in [0, 1, 250, 251, u32::MAX] {
            let pause = backoff.next_delay(20, 500, random).as_millis();
            assert!((250..=500).contains(&pause), "{pause}");
        }
    }
}
