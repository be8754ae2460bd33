//! Runs the handshake over a gRPC stream, as the caller or the callee of `PeerLink`, `Snapshot` or
//! `Admin`.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tonic::{Code, Status, Streaming};
use warren_proto::transport as wire;
use wire::{CalleeHandshake, CallerHandshake, callee_handshake, caller_handshake};

use super::super::grpc::{Failure, Shared};
use super::super::listener::Meter;
use super::{Authenticated, Callee, Caller, HandshakeDecision, Purpose, Refusal, check_relation};

/// The other end's reason for a refusal is truncated to this many characters in the log.
const REASON_LEN_MAX: usize = 300;

/// A request type that can carry the caller's handshake messages.
pub(in crate::transport) trait CallerMessage: Send + 'static {
    fn from_handshake(handshake: CallerHandshake) -> Self;
    fn into_handshake(self) -> Option<CallerHandshake>;
}

/// A response type that can carry the callee's handshake messages.
pub(in crate::transport) trait CalleeMessage: Send + 'static {
    fn from_handshake(handshake: CalleeHandshake) -> Self;
    fn into_handshake(self) -> Option<CalleeHandshake>;
}

macro_rules! impl_caller_message {
    ($request:ident, $kind:ident) => {
        impl CallerMessage for wire::$request {
            fn from_handshake(handshake: CallerHandshake) -> Self {
                Self {
                    kind: Some(wire::$kind::Kind::Handshake(handshake)),
                }
            }

            fn into_handshake(self) -> Option<CallerHandshake> {
                match self.kind {
                    Some(wire::$kind::Kind::Handshake(handshake)) => Some(handshake),
                    _ => None,
                }
            }
        }
    };
}

macro_rules! impl_callee_message {
    ($response:ident, $kind:ident) => {
        impl CalleeMessage for wire::$response {
            fn from_handshake(handshake: CalleeHandshake) -> Self {
                Self {
                    kind: Some(wire::$kind::Kind::Handshake(handshake)),
                }
            }

            fn into_handshake(self) -> Option<CalleeHandshake> {
                match self.kind {
                    Some(wire::$kind::Kind::Handshake(handshake)) => Some(handshake),
                    _ => None,
                }
            }
        }
    };
}

impl_caller_message!(PeerLinkRequest, peer_link_request);
impl_caller_message!(SnapshotRequest, snapshot_request);
impl_caller_message!(AdminRequest, admin_request);
impl_callee_message!(SnapshotResponse, snapshot_response);
impl_callee_message!(AdminResponse, admin_response);

impl CalleeMessage for wire::PeerLinkResponse {
    fn from_handshake(handshake: CalleeHandshake) -> Self {
        Self {
            handshake: Some(handshake),
        }
    }

    fn into_handshake(self) -> Option<CalleeHandshake> {
        self.handshake
    }
}

/// Why the handshake failed for the caller.
#[derive(Debug)]
pub(in crate::transport) enum HandshakeError {
    /// This end refuses the other.
    Refused(Refusal),
    /// The other end refused, or could not be reached.
    Failed(Failure),
    /// A node of the cluster reports that this node was permanently removed, or left out of a
    /// forced recovery.
    Forgotten(String),
    /// The called node is stopped. Holds its last incarnation.
    Stopped(u64),
}

impl From<Failure> for HandshakeError {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

impl From<Status> for HandshakeError {
    fn from(status: Status) -> Self {
        Self::Failed(Failure::from(status))
    }
}

/// Runs the callee's side of the handshake. Returns the caller if it has authenticated and is
/// accepted. A refusal is logged and sent to the caller.
pub(in crate::transport) async fn accept<Q: CallerMessage, A: CalleeMessage>(
    shared: &Arc<Shared>,
    purpose: Purpose,
    meter: &Meter,
    requests: &mut Streaming<Q>,
    responses: &mpsc::Sender<Result<A, Status>>,
) -> Option<Authenticated> {
    let limit = Duration::from_millis(shared.options.handshake_ms);
    let received = tokio::time::timeout(
        limit,
        authenticate_caller(shared, purpose, meter, requests, responses),
    )
    .await;
    match received {
        Ok(Some(Ok(proven))) => Some(proven),
        Ok(Some(Err(refusal))) => {
            let text = format!("node {:?} refuses a peer: {refusal}", shared.identity.name);
            if !matches!(refusal, Refusal::Stopped(_)) {
                shared.log_refusal(text.clone());
            }
            // Sending this status fails only if the caller has disconnected.
            let status = match refusal {
                Refusal::Forgotten(_) | Refusal::Behind(_) => Status::failed_precondition(text),
                Refusal::Stopped(_) => Status::not_found(text),
                _ => Status::permission_denied(text),
            };
            let _gone = responses.send(Err(status)).await;
            None
        }
        Ok(None) => None,
        Err(_elapsed) => {
            let _gone = responses
                .send(Err(Status::deadline_exceeded(
                    "the handshake took too long",
                )))
                .await;
            None
        }
    }
}

/// Exchanges hellos and proofs with the caller. Returns `None` if the caller has disconnected or
/// refuses this node.
async fn authenticate_caller<Q: CallerMessage, A: CalleeMessage>(
    shared: &Arc<Shared>,
    purpose: Purpose,
    meter: &Meter,
    requests: &mut Streaming<Q>,
    responses: &mpsc::Sender<Result<A, Status>>,
) -> Option<Result<Authenticated, Refusal>> {
    let malformed = |name: &str| {
        Some(Err(Refusal::Malformed(
            name.to_owned(),
            "unexpected handshake message",
        )))
    };
    let Some(caller_handshake::Kind::Hello(hello)) = next(requests).await? else {
        return malformed("the caller");
    };
    let (callee, answer) = match Callee::new(&shared.identity, purpose, hello, shared.as_ref()) {
        Ok(both) => both,
        Err(refusal) => return Some(Err(refusal)),
    };
    send(responses, callee_handshake::Kind::Hello(answer)).await?;
    match next(requests).await? {
        Some(caller_handshake::Kind::Proof(proof)) => {
            let HandshakeDecision {
                proven,
                refused,
                proof,
            } = match callee.proof(&proof) {
                Ok(decision) => decision,
                Err(refusal) => return Some(Err(refusal)),
            };
            // Send the proof first: the caller only trusts a refusal from an authenticated node.
            send(responses, callee_handshake::Kind::Proof(proof)).await?;
            if purpose == Purpose::PeerLink {
                shared.inbox().introduced(proven.introduction.clone());
            }
            let is_node = proven.node != 0;
            let decision = match refused {
                _ if is_node && shared.options.is_stopped => {
                    Err(Refusal::Stopped(proven.name.clone()))
                }
                _ if shared.identity.membership.is_foreign(&proven.introduction) => {
                    Err(Refusal::Foreign(proven.name.clone()))
                }
                Some(refusal) => Err(refusal),
                None if is_node => check_relation(&shared.identity, &proven),
                None => Ok(()),
            };
            if let Err(refusal) = decision {
                return Some(Err(refusal));
            }
            // Lift the limits for unauthenticated connections first, because the caller may send a
            // lot as soon as it is accepted.
            meter.prove();
            send(responses, callee_handshake::Kind::Accepted(true)).await?;
            match next(requests).await? {
                Some(caller_handshake::Kind::Accepted(true)) => Some(Ok(proven)),
                Some(caller_handshake::Kind::Refused(reason)) => {
                    refused_by(shared, &proven.name, &reason)
                }
                _ => malformed(&proven.name),
            }
        }
        Some(caller_handshake::Kind::Refused(reason)) => {
            refused_by(shared, callee.caller(), &reason)
        }
        Some(caller_handshake::Kind::Hello(_) | caller_handshake::Kind::Accepted(_)) | None => {
            malformed(callee.caller())
        }
    }
}

/// Logs that the caller has refused this node.
fn refused_by(
    shared: &Shared,
    caller: &str,
    reason: &str,
) -> Option<Result<Authenticated, Refusal>> {
    let reason: String = reason.chars().take(REASON_LEN_MAX).collect();
    let own = &shared.identity.name;
    shared.log_refusal(format!("{caller:?} refuses node {own:?}: {reason:?}"));
    None
}

/// Sends a handshake message to the caller. Returns `None` if the caller has disconnected.
async fn send<A: CalleeMessage>(
    responses: &mpsc::Sender<Result<A, Status>>,
    kind: callee_handshake::Kind,
) -> Option<()> {
    let message = A::from_handshake(CalleeHandshake { kind: Some(kind) });
    responses.send(Ok(message)).await.ok()
}

/// Reads the caller's next handshake message. `None`: the stream has ended. `Some(None)`: another
/// kind of message.
async fn next<Q: CallerMessage>(
    requests: &mut Streaming<Q>,
) -> Option<Option<caller_handshake::Kind>> {
    let request = requests.message().await.ok()??;
    Some(
        request
            .into_handshake()
            .and_then(|handshake| handshake.kind),
    )
}

/// Builds the message with the caller's hello, which opens the stream.
pub(in crate::transport) fn first_message<Q: CallerMessage>(caller: &Caller) -> Q {
    Q::from_handshake(CallerHandshake {
        kind: Some(caller_handshake::Kind::Hello(caller.hello())),
    })
}

/// Runs the caller's side of the handshake, after [`first_message`] was sent. `admit` decides
/// whether to accept the authenticated callee.
pub(in crate::transport) async fn call<Q: CallerMessage, A: CalleeMessage>(
    caller: Caller,
    requests: &mpsc::Sender<Q>,
    responses: &mut Streaming<A>,
    admit: impl Fn(&Authenticated) -> Result<(), Refusal>,
) -> Result<Authenticated, HandshakeError> {
    let malformed =
        |name: &str, reason| HandshakeError::Refused(Refusal::Malformed(name.to_owned(), reason));
    let Some(callee_handshake::Kind::Hello(theirs)) = next_response(responses).await? else {
        return Err(malformed("the node", "it did not answer the hello"));
    };
    let (caller, proof) = match caller.answer(theirs) {
        Ok(both) => both,
        Err(refusal) => return Err(refuse(requests, responses, refusal).await),
    };
    let proof = caller_handshake::Kind::Proof(proof);
    let _gone = requests
        .send(Q::from_handshake(CallerHandshake { kind: Some(proof) }))
        .await;
    let Some(callee_handshake::Kind::Proof(proof)) = next_response(responses).await? else {
        return Err(malformed("the node", "it did not authenticate"));
    };
    let decision = caller.proof(&proof);
    let proven = match decision.and_then(|proven| admit(&proven).map(|()| proven)) {
        Ok(proven) => proven,
        Err(refusal) => return Err(refuse(requests, responses, refusal).await),
    };
    let accepted = next_response(responses)
        .await
        .map_err(|unopened| match unopened {
            // The callee has authenticated, so its status can be trusted.
            HandshakeError::Failed(failure) if failure.code == Some(Code::FailedPrecondition) => {
                HandshakeError::Forgotten(failure.text)
            }
            HandshakeError::Failed(failure) if failure.code == Some(Code::NotFound) => {
                HandshakeError::Stopped(proven.incarnation)
            }
            other => other,
        });
    match accepted? {
        Some(callee_handshake::Kind::Accepted(true)) => {
            let accepted = caller_handshake::Kind::Accepted(true);
            let message = CallerHandshake {
                kind: Some(accepted),
            };
            let _gone = requests.send(Q::from_handshake(message)).await;
            Ok(proven)
        }
        _ => Err(malformed(&proven.name, "it did not accept the proof")),
    }
}

/// Tells the callee why it is refused.
async fn refuse<Q: CallerMessage, A: CalleeMessage>(
    requests: &mpsc::Sender<Q>,
    responses: &mut Streaming<A>,
    refusal: Refusal,
) -> HandshakeError {
    let refused = CallerHandshake {
        kind: Some(caller_handshake::Kind::Refused(refusal.to_string())),
    };
    let _gone = requests.send(Q::from_handshake(refused)).await;
    // Wait until the callee ends the stream, which shows that it has read why it was refused.
    while let Ok(Some(_)) = responses.message().await {}
    HandshakeError::Refused(refusal)
}

async fn next_response<A: CalleeMessage>(
    responses: &mut Streaming<A>,
) -> Result<Option<callee_handshake::Kind>, HandshakeError> {
    match responses.message().await? {
        Some(response) => Ok(response
            .into_handshake()
            .and_then(|handshake| handshake.kind)),
        None => Err(HandshakeError::Failed(Failure {
            text: "the stream ended within the handshake".to_owned(),
            code: None,
            io: None,
        })),
    }
}
