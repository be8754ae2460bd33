//! Runs the handshake over a gRPC stream, as the caller or the callee of `PeerLink`, `Snapshot` or
//! `Admin`.
//!
//! ```text
//!   caller                    callee
//!   Hello ──────────────────▶
//!         ◀────────────────── Hello
//!   Proof ──────────────────▶
//!         ◀────────────────── Proof
//!         ◀────────────────── Accepted
//!   Accepted ───────────────▶
//! ```
//!
//! The caller refuses with the message `Refused`, and the callee by ending the stream with a
//! status.

use tokio::sync::mpsc;
use tonic::{Code, Status, Streaming};
use warren_proto::transport as wire;
use wire::{CalleeHandshake, CallerHandshake, callee_handshake, caller_handshake};

use super::{
    ADMIN_TOOL_NODE_ID, AuthenticatedPeer, Callee, Caller, ProtocolViolation, Refusal,
    StreamPurpose, check_same_cluster_and_epoch,
};
use crate::transport::failure::RpcFailure;
use crate::transport::grpc::TransportState;
use crate::transport::listener::ConnectionState;

/// The other end's reason for a refusal is truncated to this many characters in the log.
const LOGGED_REASON_CHARS_MAX: usize = 300;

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

/// Implements [`CallerMessage`] for a request whose `kind` has a variant `Handshake`.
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

/// Implements [`CalleeMessage`] for a response whose `kind` has a variant `Handshake`.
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
    Failed(RpcFailure),
    /// A node of the cluster reports that this node was permanently removed, or left out of a
    /// forced recovery.
    RemovedFromCluster(String),
    /// The called node is stopped, and this was its last incarnation.
    CalleeStopped { incarnation: u64 },
}

impl HandshakeError {
    fn malformed(callee_name: &str, violation: ProtocolViolation) -> Self {
        Self::Refused(Refusal::malformed(callee_name, violation))
    }
}

impl From<RpcFailure> for HandshakeError {
    fn from(failure: RpcFailure) -> Self {
        Self::Failed(failure)
    }
}

impl From<Status> for HandshakeError {
    fn from(status: Status) -> Self {
        Self::Failed(RpcFailure::from(status))
    }
}

/// Why the handshake failed for the callee.
enum AcceptError {
    /// This node refuses the caller.
    Refused(Refusal),
    /// The caller refuses this node.
    RefusedByCaller { caller_name: String, reason: String },
    /// The caller has ended the stream.
    Disconnected,
}

impl AcceptError {
    fn unexpected_message(caller_name: &str) -> Self {
        Self::Refused(Refusal::malformed(
            caller_name,
            ProtocolViolation::UnexpectedMessage,
        ))
    }
}

impl From<Refusal> for AcceptError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

/// Runs the callee's side of the handshake. Returns the caller if it has authenticated and is
/// accepted. A refusal is logged and sent to the caller.
pub(in crate::transport) async fn run_as_callee<Request: CallerMessage, Response: CalleeMessage>(
    shared: &TransportState,
    purpose: StreamPurpose,
    connection: &ConnectionState,
    requests: &mut Streaming<Request>,
    responses: &mpsc::Sender<Result<Response, Status>>,
) -> Option<AuthenticatedPeer> {
    let handshake = authenticate_caller(shared, purpose, connection, requests, responses);
    let outcome = tokio::time::timeout(shared.handshake_timeout(), handshake).await;

    let status = match outcome {
        Ok(Ok(caller)) => return Some(caller),
        Ok(Err(AcceptError::Disconnected)) => return None,
        Ok(Err(AcceptError::RefusedByCaller {
            caller_name,
            reason,
        })) => {
            log_refusal_by_caller(shared, &caller_name, &reason);
            return None;
        }
        Ok(Err(AcceptError::Refused(refusal))) => report_refusal(shared, &refusal),
        Err(_elapsed) => Status::deadline_exceeded("the handshake took too long"),
    };
    // Fails only if the caller has disconnected.
    let _ = responses.send(Err(status)).await;
    None
}

/// Logs why this node refuses a caller, and returns the status that tells the caller. The caller
/// interprets the status code in [`classify_refusal`].
fn report_refusal(shared: &TransportState, refusal: &Refusal) -> Status {
    let text = format!("node {:?} refuses a peer: {refusal}", shared.identity.name);
    // It is normal that peers keep calling a stopped node, so that is not logged.
    if matches!(refusal, Refusal::CalleeStopped(_)) {
        return Status::not_found(text);
    }

    shared.log_handshake_refusal(text.clone());
    if matches!(
        refusal,
        Refusal::RemovedFromCluster(_) | Refusal::OlderRecoveryEpoch(_)
    ) {
        Status::failed_precondition(text)
    } else {
        Status::permission_denied(text)
    }
}

fn log_refusal_by_caller(shared: &TransportState, caller_name: &str, reason: &str) {
    let reason: String = reason.chars().take(LOGGED_REASON_CHARS_MAX).collect();
    let our_name = &shared.identity.name;
    shared.log_handshake_refusal(format!(
        "{caller_name:?} refuses node {our_name:?}: {reason:?}"
    ));
}

/// Exchanges hellos, proofs and acceptances with the caller, and returns who the caller is.
async fn authenticate_caller<Request: CallerMessage, Response: CalleeMessage>(
    shared: &TransportState,
    purpose: StreamPurpose,
    connection: &ConnectionState,
    requests: &mut Streaming<Request>,
    responses: &mpsc::Sender<Result<Response, Status>>,
) -> Result<AuthenticatedPeer, AcceptError> {
    let Some(caller_handshake::Kind::Hello(hello)) = receive_from_caller(requests).await? else {
        return Err(AcceptError::unexpected_message("the caller"));
    };
    let (callee, our_hello) = Callee::new(&shared.identity, purpose, hello, shared)?;
    send_to_caller(responses, callee_handshake::Kind::Hello(our_hello)).await?;

    let proof = match receive_from_caller(requests).await? {
        Some(caller_handshake::Kind::Proof(proof)) => proof,
        Some(caller_handshake::Kind::Refused(reason)) => {
            let caller_name = callee.caller_name().to_owned();
            return Err(AcceptError::RefusedByCaller {
                caller_name,
                reason,
            });
        }
        _ => return Err(AcceptError::unexpected_message(callee.caller_name())),
    };
    let decision = callee.verify_proof(&proof)?;
    // Send the proof first: the caller only trusts a refusal from an authenticated node.
    send_to_caller(responses, callee_handshake::Kind::Proof(decision.proof)).await?;

    let caller = decision.caller;
    if purpose == StreamPurpose::PeerLink {
        shared.inbox().peer_introduced(caller.introduction.clone());
    }
    admit_caller(shared, &caller, decision.deferred_refusal)?;
    // Lift the limits for unauthenticated connections first, because the caller may send a lot as
    // soon as it is accepted.
    connection.mark_authenticated();
    send_to_caller(responses, callee_handshake::Kind::Accepted(true)).await?;

    match receive_from_caller(requests).await? {
        Some(caller_handshake::Kind::Accepted(true)) => Ok(caller),
        Some(caller_handshake::Kind::Refused(reason)) => Err(AcceptError::RefusedByCaller {
            caller_name: caller.name,
            reason,
        }),
        _ => Err(AcceptError::unexpected_message(&caller.name)),
    }
}

/// Decides whether to accept a caller that has authenticated. `deferred_refusal` is what the check
/// of its hello has found.
fn admit_caller(
    shared: &TransportState,
    caller: &AuthenticatedPeer,
    deferred_refusal: Option<Refusal>,
) -> Result<(), Refusal> {
    let is_node = caller.node != ADMIN_TOOL_NODE_ID;
    if is_node && shared.options.is_node_stopped {
        return Err(Refusal::CalleeStopped(caller.name.clone()));
    }
    // This comes first, because a node of another cluster must not be told that it was removed.
    if shared
        .identity
        .membership
        .is_from_other_cluster(&caller.introduction)
    {
        return Err(Refusal::OtherClusterData(caller.name.clone()));
    }
    if let Some(refusal) = deferred_refusal {
        return Err(refusal);
    }
    if is_node {
        check_same_cluster_and_epoch(&shared.identity, caller)?;
    }
    Ok(())
}

async fn send_to_caller<Response: CalleeMessage>(
    responses: &mpsc::Sender<Result<Response, Status>>,
    kind: callee_handshake::Kind,
) -> Result<(), AcceptError> {
    let message = Response::from_handshake(CalleeHandshake { kind: Some(kind) });
    let outcome = responses.send(Ok(message)).await;
    outcome.map_err(|_| AcceptError::Disconnected)
}

/// Reads the caller's next message. Returns `Ok(None)` if that is not a handshake message.
async fn receive_from_caller<Request: CallerMessage>(
    requests: &mut Streaming<Request>,
) -> Result<Option<caller_handshake::Kind>, AcceptError> {
    let Ok(Some(request)) = requests.message().await else {
        return Err(AcceptError::Disconnected);
    };
    let handshake = request.into_handshake();
    Ok(handshake.and_then(|handshake| handshake.kind))
}

/// Builds the message with the caller's hello, which opens the stream.
pub(in crate::transport) fn hello_request<Request: CallerMessage>(caller: &Caller) -> Request {
    Request::from_handshake(CallerHandshake {
        kind: Some(caller_handshake::Kind::Hello(caller.hello())),
    })
}

/// Runs the caller's side of the handshake, after [`hello_request`] was sent, and returns who the
/// callee is. `admit` decides whether to accept the authenticated callee.
pub(in crate::transport) async fn run_as_caller<Request: CallerMessage, Response: CalleeMessage>(
    caller: Caller,
    requests: &mpsc::Sender<Request>,
    responses: &mut Streaming<Response>,
    admit: impl Fn(&AuthenticatedPeer) -> Result<(), Refusal>,
) -> Result<AuthenticatedPeer, HandshakeError> {
    let Some(callee_handshake::Kind::Hello(hello)) = receive_from_callee(responses).await? else {
        return Err(HandshakeError::malformed(
            "the node",
            ProtocolViolation::MissingHello,
        ));
    };
    let (caller, our_proof) = match caller.answer_hello(hello) {
        Ok(answer) => answer,
        Err(refusal) => return Err(refuse_callee(requests, responses, refusal).await),
    };
    send_to_callee(requests, caller_handshake::Kind::Proof(our_proof)).await;

    let Some(callee_handshake::Kind::Proof(proof)) = receive_from_callee(responses).await? else {
        return Err(HandshakeError::malformed(
            "the node",
            ProtocolViolation::MissingProof,
        ));
    };
    let callee = match caller.verify_proof(&proof) {
        Ok(callee) => callee,
        Err(refusal) => return Err(refuse_callee(requests, responses, refusal).await),
    };
    if let Err(refusal) = admit(&callee) {
        return Err(refuse_callee(requests, responses, refusal).await);
    }

    match receive_from_callee(responses).await {
        Ok(Some(callee_handshake::Kind::Accepted(true))) => {}
        Ok(_) => {
            return Err(HandshakeError::malformed(
                &callee.name,
                ProtocolViolation::MissingAcceptance,
            ));
        }
        Err(failure) => return Err(classify_refusal(&callee, failure)),
    }
    send_to_callee(requests, caller_handshake::Kind::Accepted(true)).await;
    Ok(callee)
}

/// Interprets the status with which a callee has ended the stream. The callee must have
/// authenticated, because only then can its status be trusted.
fn classify_refusal(callee: &AuthenticatedPeer, failure: RpcFailure) -> HandshakeError {
    match failure.code {
        Some(Code::FailedPrecondition) => HandshakeError::RemovedFromCluster(failure.text),
        Some(Code::NotFound) => HandshakeError::CalleeStopped {
            incarnation: callee.incarnation,
        },
        _ => HandshakeError::Failed(failure),
    }
}

/// Tells the callee why it is refused, and returns the refusal as the handshake's error.
async fn refuse_callee<Request: CallerMessage, Response: CalleeMessage>(
    requests: &mpsc::Sender<Request>,
    responses: &mut Streaming<Response>,
    refusal: Refusal,
) -> HandshakeError {
    let reason = refusal.to_string();
    send_to_callee(requests, caller_handshake::Kind::Refused(reason)).await;
    // Wait until the callee ends the stream, which shows that it has read why it was refused.
    while let Ok(Some(_)) = responses.message().await {}
    HandshakeError::Refused(refusal)
}

/// Sends a handshake message to the callee. Ignores a broken stream, because the next read reports
/// it.
async fn send_to_callee<Request: CallerMessage>(
    requests: &mpsc::Sender<Request>,
    kind: caller_handshake::Kind,
) {
    let message = Request::from_handshake(CallerHandshake { kind: Some(kind) });
    let _ = requests.send(message).await;
}

/// Reads the callee's next message. Returns `Ok(None)` if that is not a handshake message.
async fn receive_from_callee<Response: CalleeMessage>(
    responses: &mut Streaming<Response>,
) -> Result<Option<callee_handshake::Kind>, RpcFailure> {
    let Some(response) = responses.message().await? else {
        return Err(RpcFailure::detected_locally(
            "the stream ended within the handshake",
        ));
    };
    let handshake = response.into_handshake();
    Ok(handshake.and_then(|handshake| handshake.kind))
}
