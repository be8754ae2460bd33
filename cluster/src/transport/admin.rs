//! Admin calls: the requests that the operator's command-line tool sends to a node. A *call* is one
//! JSON document, and its answer is a series of JSON documents, the *rows*. *Binary items*, which
//! are byte strings of any size, may follow the call, and may be among the rows.
//!
//! The tool authenticates with the cluster secret like a node, and uses the node id 0. The
//! documents are opaque to this layer.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use warren_proto::transport as wire;
use wire::{admin_request, admin_response};

use super::failure::RpcFailure;
use super::grpc::{self, MESSAGE_LEN_MAX, STREAM_BUFFER_LEN, TransportState};
use super::handshake::{self, Caller, HandshakeError, StreamPurpose};
use super::listener::ConnectionState;
use super::{PAYLOAD_LEN_MAX, Secret};
use crate::tls::Credentials;

/// The size limit in bytes for one JSON document, be it an operator's request or a row of its
/// answer. It leaves room for the gRPC message's framing.
const DOCUMENT_LEN_MAX: usize = MESSAGE_LEN_MAX - 1_024;
/// How many rows are buffered until the tool reads them.
const BUFFERED_ROWS_MAX: usize = 64;
/// Binary data in an operator's request or its answer is sent in pieces of this size, so that
/// [`BUFFERED_ROWS_MAX`] buffered pieces take 4 MiB.
const BINARY_PIECE_BYTES: usize = 64 << 10;
/// How long a node waits for a tool to close the stream after its answer.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a tool waits to connect to a node and complete the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

// Exit statuses of sysexits.h.
const EX_UNAVAILABLE: u32 = 69;
const EX_SOFTWARE: u32 = 70;
const EX_TEMPFAIL: u32 = 75;
const EX_NOPERM: u32 = 77;

/// The node's end of an admin call's response stream.
type AdminResponseSender = mpsc::Sender<Result<wire::AdminResponse, Status>>;

/// Handles the requests (admin calls) that the operator's tool sends to this node.
pub trait AdminHandler: Send + Sync + 'static {
    /// Starts to handle `call`, a JSON document. Must return at once, because it runs on the
    /// transport's own thread. The answer may follow from any thread.
    fn handle_call(&self, call: String, answer: AdminAnswer);
}

/// The handle through which a node answers one request from the operator's tool. If it is dropped
/// without `finish` or `fail`, the request ends with an error.
#[derive(Debug)]
pub struct AdminAnswer {
    peer: SocketAddr,
    /// Sends the answer's JSON rows and pieces of binary data towards the operator's tool.
    items_tx: mpsc::Sender<admin_response::Kind>,
    /// Receives the pieces of the binary data that the operator's tool sends after its request.
    pieces_rx: mpsc::Receiver<wire::AdminData>,
    outcome_tx: oneshot::Sender<Result<(), AdminError>>,
}

/// Why a request from the operator's tool has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct AdminError {
    /// The tool's exit status, from sysexits.h.
    pub status: u32,
    /// The error message for the operator.
    pub text: String,
    /// The number of an advice that the tool may add to the message; 0: none.
    pub hint: u32,
    /// Whether the stream broke before the answer ended. If so, the node has not refused the call,
    /// and may have executed it.
    pub is_stream_broken: bool,
}

impl AdminError {
    /// Creates the error for a call that was refused, with the tool's exit status and message.
    pub fn new(status: impl Into<u32>, text: impl Into<String>) -> Self {
        Self {
            status: status.into(),
            text: text.into(),
            hint: 0,
            is_stream_broken: false,
        }
    }

    /// Creates the error for an answer whose stream broke.
    fn broken_stream(cause: &str) -> Self {
        Self {
            is_stream_broken: true,
            ..Self::new(EX_UNAVAILABLE, format!("the node's answer broke: {cause}"))
        }
    }
}

/// Why a row cannot be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdminRowError {
    /// The operator's tool has disconnected.
    #[error("the operator has disconnected")]
    Disconnected,
    /// The row is larger than about 4 MiB.
    #[error("a row is too long")]
    TooLong,
}

impl AdminAnswer {
    /// The address from which the call has come.
    pub fn peer(&self) -> SocketAddr {
        self.peer
    }

    /// Sends a row, a JSON document. Waits while the tool reads slowly.
    ///
    /// # Errors
    /// Fails if the row is too long or the tool has disconnected.
    pub async fn send_row(&self, row: String) -> Result<(), AdminRowError> {
        if row.len() > DOCUMENT_LEN_MAX {
            return Err(AdminRowError::TooLong);
        }
        self.send_item(admin_response::Kind::Row(row)).await
    }

    /// Sends a row, a JSON document, and blocks the thread while the tool reads slowly.
    ///
    /// # Errors
    /// Fails if the row is too long or the tool has disconnected.
    ///
    /// # Panics
    /// Panics if it is called from async code.
    pub fn blocking_send_row(&self, row: String) -> Result<(), AdminRowError> {
        if row.len() > DOCUMENT_LEN_MAX {
            return Err(AdminRowError::TooLong);
        }
        let outcome = self.items_tx.blocking_send(admin_response::Kind::Row(row));
        outcome.map_err(|_| AdminRowError::Disconnected)
    }

    /// Sends a binary item. Waits while the tool reads slowly.
    ///
    /// # Errors
    /// Fails if the tool has disconnected.
    pub async fn send_data(&self, data: Bytes) -> Result<(), AdminRowError> {
        for piece in split_into_pieces(data) {
            self.send_item(admin_response::Kind::Data(piece)).await?;
        }
        Ok(())
    }

    async fn send_item(&self, item: admin_response::Kind) -> Result<(), AdminRowError> {
        let outcome = self.items_tx.send(item).await;
        outcome.map_err(|_| AdminRowError::Disconnected)
    }

    /// Receives the tool's next binary item. Returns `None` if the tool has disconnected, or the
    /// item is too long.
    pub async fn receive_data(&mut self) -> Option<Bytes> {
        let mut data = Vec::new();
        while data.len() <= PAYLOAD_LEN_MAX {
            let piece = self.pieces_rx.recv().await?;
            data.extend_from_slice(&piece.bytes);
            if piece.is_last {
                return Some(data.into());
            }
        }
        None
    }

    /// Completes the answer after the last row. Never blocks.
    pub fn finish(self) {
        // Fails only if the tool has disconnected.
        let _ = self.outcome_tx.send(Ok(()));
    }

    /// Ends the call with an error. Never blocks.
    pub fn fail(self, error: AdminError) {
        // Fails only if the tool has disconnected.
        let _ = self.outcome_tx.send(Err(error));
    }
}

/// Splits a binary item into pieces of at most [`BINARY_PIECE_BYTES`] bytes. An empty item has one
/// piece.
fn split_into_pieces(data: Bytes) -> impl Iterator<Item = wire::AdminData> {
    let piece_count = data.len().div_ceil(BINARY_PIECE_BYTES).max(1);
    (0..piece_count).map(move |index| {
        let start = index * BINARY_PIECE_BYTES;
        let end = data.len().min(start + BINARY_PIECE_BYTES);
        wire::AdminData {
            bytes: data.slice(start..end),
            is_last: index + 1 == piece_count,
        }
    })
}

/// Serves an admin call: authenticates the tool, then passes the call to the handler.
pub(super) async fn serve(
    shared: Arc<TransportState>,
    connection: Arc<ConnectionState>,
    mut requests: Streaming<wire::AdminRequest>,
    responses: AdminResponseSender,
) {
    let purpose = StreamPurpose::Admin;
    let caller =
        handshake::run_as_callee(&shared, purpose, &connection, &mut requests, &responses).await;
    if caller.is_none() {
        return;
    }
    let Some(call) = receive_call(&shared, &mut requests).await else {
        let status = Status::invalid_argument("no call came");
        let _ = responses.send(Err(status)).await;
        return;
    };

    // Hold the permit until the tool has received the whole answer, because a stopping node waits
    // for these permits to let admin calls finish.
    let Ok(_permit) = Arc::clone(&shared.admin_call_permits).try_acquire_owned() else {
        let error = AdminError::new(EX_TEMPFAIL, "too many operator's calls are under way");
        let _ = responses.send(Ok(final_response(Err(error)))).await;
        return;
    };

    let (pieces_tx, pieces_rx) = mpsc::channel(1);
    let outcome = tokio::select! {
        outcome = run_handler(&shared, connection.peer, call, pieces_rx, &responses) => outcome,
        never = forward_pieces(&mut requests, pieces_tx) => match never {},
    };
    if responses.send(Ok(final_response(outcome))).await.is_err() {
        return;
    }
    // The tool closes the stream once it has read the whole answer.
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, responses.closed()).await;
}

/// Reads the call that follows the handshake. Returns `None` if it does not come in time, or
/// something else comes.
async fn receive_call(
    shared: &TransportState,
    requests: &mut Streaming<wire::AdminRequest>,
) -> Option<String> {
    let outcome = tokio::time::timeout(shared.handshake_timeout(), requests.message()).await;
    let Ok(Ok(Some(request))) = outcome else {
        return None;
    };
    match request.kind {
        Some(admin_request::Kind::Call(call)) => Some(call),
        _ => None,
    }
}

/// Builds the response that ends an answer.
fn final_response(outcome: Result<(), AdminError>) -> wire::AdminResponse {
    let kind = match outcome {
        Ok(()) => admin_response::Kind::Done(true),
        Err(AdminError {
            status, text, hint, ..
        }) => admin_response::Kind::Error(wire::AdminError { status, text, hint }),
    };
    wire::AdminResponse { kind: Some(kind) }
}

/// Forwards the pieces of binary items from the tool to the handler, until the tool sends no more
/// or the handler takes no more. Never returns, so that only the answer ends the call.
async fn forward_pieces(
    requests: &mut Streaming<wire::AdminRequest>,
    pieces_tx: mpsc::Sender<wire::AdminData>,
) -> Infallible {
    while let Ok(Some(request)) = requests.message().await {
        let Some(admin_request::Kind::Data(piece)) = request.kind else {
            break;
        };
        if pieces_tx.send(piece).await.is_err() {
            break;
        }
    }

    // Closing the channel tells the handler that no more pieces come.
    drop(pieces_tx);
    std::future::pending().await
}

/// Passes the call to the handler, forwards its rows and binary items to the tool, and returns the
/// handler's outcome. Returns `Ok` early if the tool disconnects.
async fn run_handler(
    shared: &TransportState,
    peer: SocketAddr,
    call: String,
    pieces_rx: mpsc::Receiver<wire::AdminData>,
    responses: &AdminResponseSender,
) -> Result<(), AdminError> {
    let (items_tx, mut items_rx) = mpsc::channel(BUFFERED_ROWS_MAX);
    let (outcome_tx, outcome_rx) = oneshot::channel();
    let answer = AdminAnswer {
        peer,
        items_tx,
        pieces_rx,
        outcome_tx,
    };
    shared.admin_handler().handle_call(call, answer);

    loop {
        let item = tokio::select! {
            item = items_rx.recv() => item,
            () = responses.closed() => return Ok(()),
        };
        let Some(item) = item else { break };
        let response = wire::AdminResponse { kind: Some(item) };
        if responses.send(Ok(response)).await.is_err() {
            return Ok(());
        }
    }

    match outcome_rx.await {
        Ok(outcome) => outcome,
        Err(_) => Err(AdminError::new(EX_SOFTWARE, "the node gave up on the call")),
    }
}

/// The operator's tool's end of a request to a node. The tool reads the answer's JSON rows and
/// binary data from it.
#[derive(Debug)]
pub struct AdminRows {
    responses: Streaming<wire::AdminResponse>,
    requests: mpsc::Sender<wire::AdminRequest>,
    /// Whether the answer is complete or has failed.
    has_ended: bool,
}

/// A part of an answer.
#[derive(Debug)]
pub enum AdminItem {
    /// A JSON document.
    Row(String),
    /// A binary item.
    Data(Bytes),
}

impl AdminRows {
    /// Sends a binary item after the call. If the node does not take it, the answer says why.
    pub async fn send_data(&mut self, data: Bytes) {
        for piece in split_into_pieces(data) {
            let kind = Some(admin_request::Kind::Data(piece));
            let _ = self.requests.send(wire::AdminRequest { kind }).await;
        }
    }

    /// Returns the next row, or `None` once the answer is complete. No rows follow an error. Skips
    /// binary items.
    pub async fn next(&mut self) -> Option<Result<String, AdminError>> {
        loop {
            match self.next_item().await? {
                Ok(AdminItem::Row(row)) => return Some(Ok(row)),
                Ok(AdminItem::Data(_)) => {}
                Err(error) => return Some(Err(error)),
            }
        }
    }

    /// Returns the next row or binary item, or `None` once the answer is complete. Nothing follows
    /// an error.
    pub async fn next_item(&mut self) -> Option<Result<AdminItem, AdminError>> {
        if self.has_ended {
            return None;
        }
        let outcome = self.read_item().await;
        if !matches!(outcome, Ok(Some(_))) {
            self.has_ended = true;
        }
        outcome.transpose()
    }

    /// Reads responses until they make a row or a whole binary item. Returns `Ok(None)` if the
    /// answer is complete.
    async fn read_item(&mut self) -> Result<Option<AdminItem>, AdminError> {
        let mut data = Vec::new();
        loop {
            let response = match self.responses.message().await {
                Ok(response) => response,
                Err(status) => return Err(AdminError::broken_stream(status.message())),
            };
            match response.and_then(|response| response.kind) {
                Some(admin_response::Kind::Data(piece)) if data.len() <= PAYLOAD_LEN_MAX => {
                    data.extend_from_slice(&piece.bytes);
                    if piece.is_last {
                        return Ok(Some(AdminItem::Data(data.into())));
                    }
                }
                Some(admin_response::Kind::Row(row)) => return Ok(Some(AdminItem::Row(row))),
                Some(admin_response::Kind::Done(_)) => return Ok(None),
                Some(admin_response::Kind::Error(error)) => {
                    return Err(AdminError {
                        hint: error.hint,
                        ..AdminError::new(error.status, error.text)
                    });
                }
                _ => return Err(AdminError::broken_stream("it ended early")),
            }
        }
    }

    /// Reads the whole answer and returns its rows.
    ///
    /// # Errors
    /// Fails if the node ends the call with an error, or the stream breaks.
    pub async fn collect(mut self) -> Result<Vec<String>, AdminError> {
        let mut rows = Vec::new();
        while let Some(row) = self.next().await {
            rows.push(row?);
        }
        Ok(rows)
    }
}

/// Calls a node as an operator's tool. `address` is the `host:port` that the node's peers connect
/// to. `tls` is required if the cluster's peer links use TLS.
///
/// # Errors
/// Fails if the call is too long, the node cannot be reached in time, or one end refuses the other
/// in the handshake. An error of the call itself comes with the rows.
pub async fn admin_call(
    address: &str,
    cluster: &str,
    secret: Secret,
    tls: Option<Credentials>,
    call: String,
) -> Result<AdminRows, AdminError> {
    if call.len() > DOCUMENT_LEN_MAX {
        return Err(AdminError::new(EX_SOFTWARE, "the call is too long"));
    }

    let caller = Caller::for_admin_tool(cluster, secret);
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, send_call(address, caller, tls, call)).await {
        Ok(Ok(rows)) => Ok(rows),
        Ok(Err(error)) => Err(explain_handshake_error(address, error)),
        Err(_elapsed) => Err(AdminError::new(
            EX_UNAVAILABLE,
            format!("the node at {address} does not answer"),
        )),
    }
}

/// Connects to the node, performs the handshake and sends the call.
async fn send_call(
    address: &str,
    caller: Caller,
    tls: Option<Credentials>,
    call: String,
) -> Result<AdminRows, HandshakeError> {
    let endpoint = grpc::build_endpoint(address).map_err(RpcFailure::from)?;
    let channel = match tls {
        None => endpoint.connect().await,
        Some(tls) => super::tls::connect(&endpoint, tls).await,
    };
    let mut client = grpc::build_client(channel.map_err(RpcFailure::from)?);

    let (requests_tx, requests_rx) = mpsc::channel::<wire::AdminRequest>(STREAM_BUFFER_LEN);
    // Cannot fail or wait, because the channel is new.
    let _ = requests_tx.send(handshake::hello_request(&caller)).await;
    let requests = ReceiverStream::new(requests_rx);
    let mut responses = client.admin(requests).await?.into_inner();
    handshake::run_as_caller(caller, &requests_tx, &mut responses, |_callee| Ok(())).await?;

    // If the stream has broken, reading the answer reports that.
    let kind = Some(admin_request::Kind::Call(call));
    let _ = requests_tx.send(wire::AdminRequest { kind }).await;
    Ok(AdminRows {
        responses,
        requests: requests_tx,
        has_ended: false,
    })
}

/// Turns a failed handshake with the node at `address` into an exit status and a message.
fn explain_handshake_error(address: &str, error: HandshakeError) -> AdminError {
    match error {
        HandshakeError::Refused(refusal) => AdminError::new(EX_NOPERM, refusal.to_string()),
        HandshakeError::RemovedFromCluster(reason) => AdminError::new(EX_NOPERM, reason),
        HandshakeError::CalleeStopped { .. } => {
            AdminError::new(EX_UNAVAILABLE, "the node is stopped")
        }
        HandshakeError::Failed(failure) if failure.is_refusal() => {
            AdminError::new(EX_NOPERM, failure.text)
        }
        HandshakeError::Failed(failure) => AdminError::new(
            EX_UNAVAILABLE,
            format!("cannot reach a node at {address}: {}", failure.text),
        ),
    }
}
