//! The operator's calls: one JSON document in, rows of JSON out. Binary items of any size may
//! follow the call, and may be among the rows.
//!
//! The tool authenticates with the cluster secret like a node, and uses the node id 0. The
//! documents are opaque to this layer.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use warren_proto::transport as wire;
use wire::{admin_request, admin_response};

use super::grpc::{Failure, MESSAGE_LEN_MAX, Shared, client, endpoint};
use super::handshake::{self, Caller, HandshakeError, Purpose};
use super::listener::Meter;
use super::{PAYLOAD_LEN_MAX, Secret};
use crate::tls::Credentials;

/// The size limit for one row or call, in bytes.
const DOCUMENT_LEN_MAX: usize = MESSAGE_LEN_MAX - 1_024;
/// How many rows are buffered until the tool reads them.
const ROWS_MAX: usize = 64;
/// Binary items are sent in pieces of this size, so that [`ROWS_MAX`] of them take 4 MiB.
const PIECE_LEN: usize = 64 << 10;
/// How long to wait until a tool closes the stream after its answer.
const HANG_UP: Duration = Duration::from_secs(1);
/// How long a node may take to answer the tool's handshake.
const HANDSHAKE: Duration = Duration::from_secs(5);

// Exit statuses of sysexits.h.
const EX_UNAVAILABLE: u32 = 69;
const EX_SOFTWARE: u32 = 70;
const EX_TEMPFAIL: u32 = 75;
const EX_NOPERM: u32 = 77;

/// Handles admin calls.
pub trait AdminHandler: Send + Sync + 'static {
    /// Takes a call and returns at once; the answer may follow from any thread.
    /// Called on the transport's own thread.
    fn call(&self, call: String, answer: AdminAnswer);
}

/// The answer to one call. If it is dropped without `finish` or `fail`, the call ends with an
/// error.
#[derive(Debug)]
pub struct AdminAnswer {
    rows: mpsc::Sender<admin_response::Kind>,
    pieces: mpsc::Receiver<wire::AdminData>,
    end: oneshot::Sender<Option<AdminError>>,
}

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct AdminError {
    /// The tool's exit status, from sysexits.h.
    pub status: u32,
    /// The error message for the operator.
    pub text: String,
    /// The node has not refused: it went away before its answer ended.
    pub is_broken: bool,
}

impl AdminError {
    /// A refusal.
    pub fn new(status: impl Into<u32>, text: impl Into<String>) -> Self {
        Self {
            status: status.into(),
            text: text.into(),
            is_broken: false,
        }
    }

    fn broken(cause: &str) -> Self {
        Self {
            is_broken: true,
            ..Self::new(EX_UNAVAILABLE, format!("the node's answer broke: {cause}"))
        }
    }
}

/// Why a row cannot be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdminRowError {
    /// The operator's tool has disconnected.
    #[error("the operator has disconnected")]
    Gone,
    /// The row is larger than about 4 MiB.
    #[error("a row is too long")]
    TooLong,
}

impl AdminAnswer {
    /// Sends a row, a JSON document. Waits while the tool reads slowly.
    pub async fn row(&self, row: String) -> Result<(), AdminRowError> {
        if row.len() > DOCUMENT_LEN_MAX {
            return Err(AdminRowError::TooLong);
        }
        let row = admin_response::Kind::Row(row);
        self.rows.send(row).await.map_err(|_| AdminRowError::Gone)
    }

    /// The blocking variant of [`Self::row`]. Must not be called from async code.
    pub fn blocking_row(&self, row: String) -> Result<(), AdminRowError> {
        if row.len() > DOCUMENT_LEN_MAX {
            return Err(AdminRowError::TooLong);
        }
        let row = admin_response::Kind::Row(row);
        self.rows
            .blocking_send(row)
            .map_err(|_| AdminRowError::Gone)
    }

    /// Sends a binary item. Waits while the tool reads slowly.
    pub async fn send_data(&self, data: Bytes) -> Result<(), AdminRowError> {
        for piece in pieces(data) {
            let piece = admin_response::Kind::Data(piece);
            self.rows
                .send(piece)
                .await
                .map_err(|_| AdminRowError::Gone)?;
        }
        Ok(())
    }

    /// Receives the tool's next binary item; `None` if the tool has disconnected, or the item is
    /// too long.
    pub async fn receive_data(&mut self) -> Option<Bytes> {
        let mut data = Vec::new();
        while data.len() <= PAYLOAD_LEN_MAX {
            let piece = self.pieces.recv().await?;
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
        let _gone = self.end.send(None);
    }

    /// Ends the call with an error. `status` is an exit status from sysexits.h. Never blocks.
    pub fn fail(self, status: u32, text: impl Into<String>) {
        let _gone = self.end.send(Some(AdminError::new(status, text)));
    }
}

fn pieces(data: Bytes) -> impl Iterator<Item = wire::AdminData> {
    let count = data.len().div_ceil(PIECE_LEN).max(1);
    (1..=count).map(move |number| wire::AdminData {
        bytes: data.slice((number - 1) * PIECE_LEN..data.len().min(number * PIECE_LEN)),
        is_last: number == count,
    })
}

/// Serves an admin call: authenticates the tool, then passes the call to the handler.
pub(super) async fn serve(
    shared: Arc<Shared>,
    meter: Arc<Meter>,
    mut requests: Streaming<wire::AdminRequest>,
    responses: mpsc::Sender<Result<wire::AdminResponse, Status>>,
) {
    if handshake::accept(&shared, Purpose::Admin, &meter, &mut requests, &responses)
        .await
        .is_none()
    {
        return;
    }
    let limit = Duration::from_millis(shared.options.handshake_ms);
    let call = match tokio::time::timeout(limit, requests.message()).await {
        Ok(Ok(Some(wire::AdminRequest {
            kind: Some(admin_request::Kind::Call(call)),
        }))) => call,
        _ => {
            let _gone = responses
                .send(Err(Status::invalid_argument("no call came")))
                .await;
            return;
        }
    };
    // Hold the permit until the tool has received the whole answer, because a stopping node waits
    // for these permits to let admin calls finish.
    let permit = Arc::clone(&shared.admin_calls).try_acquire_owned();
    let error = match &permit {
        Ok(_) => {
            let (pieces_tx, pieces) = mpsc::channel(1);
            tokio::select! {
                error = answer(&shared, call, pieces, &responses) => error,
                never = pass_pieces(&mut requests, pieces_tx) => match never {},
            }
        }
        Err(_) => Some(AdminError::new(
            EX_TEMPFAIL,
            "too many operator's calls are under way",
        )),
    };
    let last = match error {
        Some(AdminError { status, text, .. }) => {
            admin_response::Kind::Error(wire::AdminError { status, text })
        }
        None => admin_response::Kind::Done(true),
    };
    if responses
        .send(Ok(wire::AdminResponse { kind: Some(last) }))
        .await
        .is_ok()
        && permit.is_ok()
    {
        // The tool closes the stream once it has read the whole answer.
        let _late = tokio::time::timeout(HANG_UP, responses.closed()).await;
    }
}

/// Passes on the pieces that follow the call, until either side has no use for more.
async fn pass_pieces(
    requests: &mut Streaming<wire::AdminRequest>,
    pieces_tx: mpsc::Sender<wire::AdminData>,
) -> Infallible {
    while let Ok(Some(request)) = requests.message().await
        && let Some(admin_request::Kind::Data(piece)) = request.kind
        && pieces_tx.send(piece).await.is_ok()
    {}
    drop(pieces_tx);
    std::future::pending().await
}

async fn answer(
    shared: &Shared,
    call: String,
    pieces: mpsc::Receiver<wire::AdminData>,
    responses: &mpsc::Sender<Result<wire::AdminResponse, Status>>,
) -> Option<AdminError> {
    let (rows_tx, mut rows_rx) = mpsc::channel(ROWS_MAX);
    let (end_tx, end_rx) = oneshot::channel();
    shared.admin().call(
        call,
        AdminAnswer {
            rows: rows_tx,
            pieces,
            end: end_tx,
        },
    );
    loop {
        let row = tokio::select! {
            row = rows_rx.recv() => row,
            () = responses.closed() => return None,
        };
        let Some(row) = row else { break };
        let row = wire::AdminResponse { kind: Some(row) };
        if responses.send(Ok(row)).await.is_err() {
            return None;
        }
    }
    match end_rx.await {
        Ok(end) => end,
        Err(_) => Some(AdminError::new(EX_SOFTWARE, "the node gave up on the call")),
    }
}

/// The stream of rows that answers a call.
#[derive(Debug)]
pub struct AdminRows {
    responses: Streaming<wire::AdminResponse>,
    requests: mpsc::Sender<wire::AdminRequest>,
    ended: bool,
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
        for piece in pieces(data) {
            let kind = Some(admin_request::Kind::Data(piece));
            let _gone = self.requests.send(wire::AdminRequest { kind }).await;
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

    /// Like [`AdminRows::next`], with the binary items.
    pub async fn next_item(&mut self) -> Option<Result<AdminItem, AdminError>> {
        if self.ended {
            return None;
        }
        let mut data = Vec::new();
        let mut response = self.responses.message().await;
        while let Ok(Some(wire::AdminResponse {
            kind: Some(admin_response::Kind::Data(piece)),
        })) = &response
            && data.len() <= PAYLOAD_LEN_MAX
        {
            data.extend_from_slice(&piece.bytes);
            if piece.is_last {
                return Some(Ok(AdminItem::Data(data.into())));
            }
            response = self.responses.message().await;
        }
        let error = match response {
            Ok(Some(wire::AdminResponse {
                kind: Some(admin_response::Kind::Row(row)),
            })) => {
                return Some(Ok(AdminItem::Row(row)));
            }
            Ok(Some(wire::AdminResponse {
                kind: Some(admin_response::Kind::Done(_)),
            })) => None,
            Ok(Some(wire::AdminResponse {
                kind: Some(admin_response::Kind::Error(error)),
            })) => Some(AdminError::new(error.status, error.text)),
            Ok(_) => Some(AdminError::broken("it ended early")),
            Err(status) => Some(AdminError::broken(status.message())),
        };
        self.ended = true;
        error.map(Err)
    }

    /// Reads the whole answer and returns its rows.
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
    let opening = async {
        let endpoint = endpoint(address).map_err(Failure::from)?;
        let channel = match tls {
            None => endpoint.connect().await,
            Some(tls) => super::tls::connect(&endpoint, tls).await,
        };
        let mut client = client(channel.map_err(Failure::from)?);
        let caller = Caller::tool(cluster, secret);
        let (requests_tx, requests_rx) = mpsc::channel(2);
        let _room = requests_tx
            .send(handshake::first_message::<wire::AdminRequest>(&caller))
            .await;
        let mut responses = client
            .admin(ReceiverStream::new(requests_rx))
            .await?
            .into_inner();
        handshake::call(caller, &requests_tx, &mut responses, |_| Ok(())).await?;
        let call = wire::AdminRequest {
            kind: Some(admin_request::Kind::Call(call)),
        };
        let _gone = requests_tx.send(call).await;
        Ok::<_, HandshakeError>(AdminRows {
            responses,
            requests: requests_tx,
            ended: false,
        })
    };
    match tokio::time::timeout(HANDSHAKE, opening).await {
        Ok(Ok(rows)) => Ok(rows),
        Ok(Err(HandshakeError::Refused(refusal))) => {
            Err(AdminError::new(EX_NOPERM, refusal.to_string()))
        }
        Ok(Err(HandshakeError::Forgotten(reason))) => Err(AdminError::new(EX_NOPERM, reason)),
        Ok(Err(HandshakeError::Stopped(_))) => {
            Err(AdminError::new(EX_UNAVAILABLE, "the node is stopped"))
        }
        Ok(Err(HandshakeError::Failed(failure))) if failure.is_refusal() => {
            Err(AdminError::new(EX_NOPERM, failure.text))
        }
        Ok(Err(HandshakeError::Failed(failure))) => Err(AdminError::new(
            EX_UNAVAILABLE,
            format!("cannot reach a node at {address}: {}", failure.text),
        )),
        Err(_elapsed) => Err(AdminError::new(
            EX_UNAVAILABLE,
            format!("the node at {address} does not answer"),
        )),
    }
}
