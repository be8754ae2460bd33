//! The two streams of a peer link: the outgoing one, which this node keeps open, and the incoming
//! one from the peer.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::Stream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tonic::{Status, Streaming};
use warren_proto::transport as wire;
use wire::peer_link_request;

use super::Introduction;
use super::dictionary::Dictionary;
use super::executor::InlineExecutor;
use super::grpc::{Failure, IncomingStream, PeerLink, Shared};
use super::handshake::{
    self, Authenticated, Caller, HandshakeError, PeerRegistry as _, Purpose, Refusal,
};
use super::listener::Meter;
use super::send_queue::{Batch, Reassembler, StreamToken};
use crate::liveness::Event;

/// A peer link that was open for at least this long reconnects without backoff when it breaks.
const STEADY_MS: u64 = 500;

/// Keeps an outgoing stream open until the peer is removed.
pub(super) async fn keep(shared: Arc<Shared>, link: Arc<PeerLink>) {
    let mut gone = link.gone.subscribe();
    tokio::select! {
        () = keep_open(&shared, &link) => {}
        // Cannot fail, because `link` owns the sender.
        _ = gone.wait_for(|gone| *gone) => {}
    }
}

async fn keep_open(shared: &Arc<Shared>, link: &Arc<PeerLink>) {
    let node = link.peer.node;
    let mut backoff = Backoff::default();
    loop {
        match open(shared, link).await {
            Ok(opened) => {
                let at_ms = shared.clock.now_ms();
                hold(shared, link, opened).await;
                if shared.clock.now_ms().saturating_sub(at_ms) >= STEADY_MS {
                    backoff = Backoff::default();
                    continue;
                }
            }
            Err(HandshakeError::Refused(refusal)) => {
                shared.log_refusal(format!(
                    "node {:?} refuses a peer: {refusal}",
                    shared.identity.name
                ));
            }
            Err(HandshakeError::Forgotten(reason)) => {
                shared.log_refusal(reason.clone());
                shared.inbox().forgotten(reason);
            }
            Err(HandshakeError::Stopped(incarnation)) => {
                shared.step(Event::Ended { node, incarnation })
            }
            Err(HandshakeError::Failed(failure)) if failure.is_refusal() => {
                let name = &link.peer.name;
                let text = failure.text;
                shared.log_refusal(format!(
                    "node {:?} was refused by {name:?}: {text}",
                    shared.identity.name
                ));
            }
            Err(HandshakeError::Failed(failure)) if failure.is_tls_error() => {
                let name = &link.peer.name;
                let text = failure.text;
                shared.log_refusal(format!(
                    "node {:?} has no TLS connection to {name:?}: {text}",
                    shared.identity.name
                ));
            }
            Err(HandshakeError::Failed(failure)) => {
                tracing::debug!(peer = %link.peer.name, reason = %failure.text, "no peer link");
                if failure.io == Some(std::io::ErrorKind::ConnectionRefused) {
                    shared.step(Event::Refused { node });
                }
            }
        }
        let pause = backoff.next(
            shared.options.backoff_min_ms,
            shared.options.backoff_max_ms,
            rand::random(),
        );
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = link.reconnect_now.notified() => {}
        }
    }
}

struct Opened {
    proven: Authenticated,
    responses: Streaming<wire::PeerLinkResponse>,
    token_tx: oneshot::Sender<(StreamToken, Introduction)>,
}

async fn open(shared: &Arc<Shared>, link: &Arc<PeerLink>) -> Result<Opened, HandshakeError> {
    let limit = Duration::from_millis(shared.options.handshake_ms);
    let opening = async {
        // A socket belongs to the runtime that opens it.
        let endpoint = link
            .endpoint()?
            .executor(InlineExecutor(shared.senders.clone()));
        let owned = Arc::clone(shared);
        let connected = shared
            .senders
            .spawn(async move { timeout(limit, owned.connect(endpoint)).await });
        let mut client = connected
            .await
            .ok()
            .and_then(Result::ok)
            .ok_or_else(too_slow)??;
        let caller = Caller::node(
            &shared.identity,
            Purpose::PeerLink,
            &link.peer.name,
            link.peer.node,
        );
        let caller = caller.having_met(shared.latest_incarnation(link.peer.node));
        let (opening_tx, opening_rx) = mpsc::channel(2);
        let (token_tx, token_rx) = oneshot::channel();
        let _room = opening_tx
            .send(handshake::first_message::<wire::PeerLinkRequest>(&caller))
            .await;
        let requests = outgoing(Arc::clone(shared), Arc::clone(link), opening_rx, token_rx);
        let mut responses = client.peer_link(requests).await?.into_inner();
        let admit = |proven: &Authenticated| {
            // The callee checks the recovery epoch.
            shared.inbox().introduced(proven.introduction.clone());
            shared.check_callee(proven)?;
            let stale = shared.admit(proven.node, proven.incarnation);
            stale.map_err(|stale| Refusal::Stale(proven.name.clone(), stale))
        };
        let proven = handshake::call(caller, &opening_tx, &mut responses, admit).await?;
        Ok(Opened {
            proven,
            responses,
            token_tx,
        })
    };
    timeout(limit, opening)
        .await
        .map_err(|_elapsed| too_slow())?
}

fn too_slow() -> HandshakeError {
    HandshakeError::Failed(Failure {
        text: "the handshake took too long".to_owned(),
        code: None,
        io: None,
    })
}

/// Opens the send queue for the stream, and waits until the stream breaks.
async fn hold(shared: &Arc<Shared>, link: &PeerLink, opened: Opened) {
    let Opened {
        proven,
        mut responses,
        token_tx,
    } = opened;
    let node = proven.node;
    let incarnation = proven.incarnation;
    shared.step(Event::Opened { node, incarnation });
    let token = link.queue.open();
    let _gone = token_tx.send((token.clone(), proven.introduction));
    shared.inbox().peer_link_writable(node);
    tokio::select! {
        () = token.ended() => {}
        // The callee sends nothing after the handshake, so a message also counts as the end of the
        // stream.
        response = responses.message() => if let Err(status) = response {
            tracing::info!(peer = %link.peer.name, reason = status.message(), "the peer link broke");
        },
    }
    shared.step(Event::Closed { node, incarnation });
    if link.queue.end(&token) {
        shared.inbox().peer_link_reset(node);
    }
}

struct OutgoingStream {
    shared: Arc<Shared>,
    link: Arc<PeerLink>,
    opening_rx: mpsc::Receiver<wire::PeerLinkRequest>,
    token_rx: Option<oneshot::Receiver<(StreamToken, Introduction)>>,
    token: StreamToken,
    callee: Introduction,
    dictionary: Dictionary,
}

/// The caller's requests: first its handshake messages, then batches from the send queue. Ends when
/// the queue is reset.
fn outgoing(
    shared: Arc<Shared>,
    link: Arc<PeerLink>,
    opening_rx: mpsc::Receiver<wire::PeerLinkRequest>,
    token_rx: oneshot::Receiver<(StreamToken, Introduction)>,
) -> impl Stream<Item = wire::PeerLinkRequest> {
    let outgoing = OutgoingStream {
        shared,
        link,
        opening_rx,
        token_rx: Some(token_rx),
        token: StreamToken::default(),
        callee: Introduction::default(),
        dictionary: Dictionary::default(),
    };
    futures_util::stream::unfold(outgoing, |mut outgoing| async move {
        if outgoing.token_rx.is_some()
            && let Some(opening) = outgoing.opening_rx.recv().await
        {
            return Some((opening, outgoing));
        }
        if let Some(token_rx) = outgoing.token_rx.take() {
            (outgoing.token, outgoing.callee) = token_rx.await.ok()?;
        }
        let Batch {
            mut envelopes,
            writable,
        } = outgoing.link.queue.take(&outgoing.token).await?;
        if writable {
            outgoing
                .shared
                .inbox()
                .peer_link_writable(outgoing.link.peer.node);
        }
        yield_if_shared(&envelopes).await;
        outgoing.dictionary.compress(&mut envelopes);
        if outgoing
            .shared
            .identity
            .membership
            .is_foreign(&outgoing.callee)
        {
            return None;
        }
        let batch = peer_link_request::Kind::Envelopes(wire::Envelopes { envelopes });
        Some((wire::PeerLinkRequest { kind: Some(batch) }, outgoing))
    })
}

/// References take time to process but hardly any room in the socket, so without this a stream
/// could keep the thread from the other links and from the failure detector.
async fn yield_if_shared(batch: &[wire::Envelope]) {
    if batch.iter().any(|piece| piece.is_shared) {
        tokio::task::yield_now().await;
    }
}

/// Serves an incoming stream: authenticates the peer, then delivers its envelopes.
pub(super) async fn serve(
    shared: Arc<Shared>,
    meter: Arc<Meter>,
    mut requests: Streaming<wire::PeerLinkRequest>,
    responses: mpsc::Sender<Result<wire::PeerLinkResponse, Status>>,
) {
    let Some(proven) = handshake::accept(
        &shared,
        Purpose::PeerLink,
        &meter,
        &mut requests,
        &responses,
    )
    .await
    else {
        return;
    };
    let node = proven.node;
    let incarnation = proven.incarnation;
    let Some(link) = shared.peer_link(node) else {
        return;
    };
    if let Err(stale) = shared.admit(node, incarnation) {
        // A newer incarnation connected during this handshake.
        let _gone = responses
            .send(Err(Status::permission_denied(stale.to_string())))
            .await;
        return;
    }
    shared.step(Event::Opened { node, incarnation });
    let incoming_stream = IncomingStream::new(incarnation, meter);
    if link.register_incoming(incoming_stream.clone()) {
        shared.inbox().peer_link_reset(node);
    }
    link.reconnect_now.notify_one();
    let mut dictionary = Dictionary::default();
    let mut reassembler = Reassembler::default();
    let reason = loop {
        let request = tokio::select! {
            biased;
            () = incoming_stream.superseded() => break "a newer stream took its place",
            request = requests.message() => request,
        };
        match request {
            _ if shared.identity.membership.is_foreign(&proven.introduction) => {
                break "it is from another cluster";
            }
            Ok(Some(wire::PeerLinkRequest {
                kind: Some(peer_link_request::Kind::Envelopes(mut batch)),
            })) => {
                yield_if_shared(&batch.envelopes).await;
                if let Err(reason) = dictionary.expand(&mut batch.envelopes) {
                    break reason;
                }
                if let Err(reason) =
                    deliver(&shared, &link, &incoming_stream, &mut reassembler, batch)
                {
                    break reason;
                }
            }
            Ok(Some(_)) => break "it sent an unexpected message",
            Ok(None) | Err(_) => break "it ended",
        }
    };
    tracing::info!(peer = %link.peer.name, reason, "a peer's stream ended");
    shared.step(Event::Closed { node, incarnation });
    if link.remove_incoming(&incoming_stream) {
        shared.inbox().peer_link_reset(node);
    }
    link.reconnect_now.notify_one();
    // Tell the peer the reason, if it is still connected.
    let _gone = responses.try_send(Err(Status::aborted(reason)));
}

fn deliver(
    shared: &Shared,
    link: &PeerLink,
    incoming_stream: &IncomingStream,
    reassembler: &mut Reassembler,
    batch: wire::Envelopes,
) -> Result<(), &'static str> {
    if !link.is_current_incoming(incoming_stream) {
        return Err("a newer stream took its place");
    }
    for piece in batch.envelopes {
        let Some(envelope) = reassembler
            .join(piece)
            .map_err(|_| "a long payload arrived in inconsistent fragments")?
        else {
            continue;
        };
        // Count before delivering, so that the counters include every envelope that the inbox has
        // seen.
        link.received.fetch_add(1, Ordering::Relaxed);
        let len = envelope.payload.len() as u64;
        link.received_bytes.fetch_add(len, Ordering::Relaxed);
        shared.inbox().deliver(link.peer.node, envelope);
    }
    Ok(())
}

/// Exponential backoff with jitter.
#[derive(Debug, Default)]
struct Backoff {
    tries: u32,
}

impl Backoff {
    /// Returns a random delay between half of the current backoff and all of it.
    fn next(&mut self, min_ms: u64, max_ms: u64, random: u32) -> Duration {
        let due_ms = min_ms.saturating_mul(1 << self.tries.min(16)).min(max_ms);
        self.tries = self.tries.saturating_add(1);
        Duration::from_millis(due_ms / 2 + u64::from(random) % (due_ms / 2 + 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reconnect_backoff_doubles_up_to_its_maximum() {
        let mut backoff = Backoff::default();
        let longest: Vec<u128> = (0..7)
            .map(|_| backoff.next(20, 500, 0).as_millis())
            .collect();
        assert_eq!(longest, [10, 20, 40, 80, 160, 250, 250]);
        let mut backoff = Backoff { tries: 40 };
        for random in [0, 1, 250, 251, u32::MAX] {
            let pause = backoff.next(20, 500, random).as_millis();
            assert!((250..=500).contains(&pause), "{pause}");
        }
    }
}
