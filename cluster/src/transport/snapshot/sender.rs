//! The sending end of a snapshot transfer. A task watches the stream, while a blocking thread reads
//! the snapshot's source and writes its parts to the stream.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};
use warren_proto::transport as wire;
use wire::{SnapshotEnd, snapshot_part, snapshot_request, snapshot_response};

use crate::NodeId;
use crate::transport::failure::RpcFailure;
use crate::transport::grpc::{STREAM_BUFFER_LEN, TransportState};
use crate::transport::handshake::{self, AuthenticatedPeer, Caller, HandshakeError, StreamPurpose};
use crate::transport::peer_link::PeerLink;
use crate::transport::{
    BoxError, OutgoingSnapshot, PAYLOAD_LEN_MAX, ReadBodies, SnapshotError, SnapshotPart,
};

/// The size limit for a snapshot's bytes in one gRPC message.
const FRAGMENT_LEN_MAX: usize = 1 << 20;

type DoneCallback = Box<dyn FnOnce(Result<(), SnapshotError>) + Send>;

/// Everything that is sent in one transfer.
struct SnapshotContent {
    header: wire::SnapshotHeader,
    parts: Box<dyn Iterator<Item = Result<SnapshotPart, BoxError>> + Send>,
    read_bodies: ReadBodies,
}

/// Reports a transfer's outcome exactly once, even if the task that holds it is dropped.
struct OutcomeReporter {
    /// `None` once the outcome was reported.
    callback: Option<DoneCallback>,
}

impl OutcomeReporter {
    fn report(mut self, outcome: Result<(), SnapshotError>) {
        if let Some(callback) = self.callback.take() {
            callback(outcome);
        }
    }
}

impl Drop for OutcomeReporter {
    fn drop(&mut self) {
        if let Some(callback) = self.callback.take() {
            callback(Err(SnapshotError::ShutDown));
        }
    }
}

/// A snapshot stream that has completed its handshake.
struct SnapshotStream {
    requests_tx: mpsc::Sender<wire::SnapshotRequest>,
    responses: Streaming<wire::SnapshotResponse>,
}

/// Spawns a task that waits for a transfer permit and then sends the snapshot. The outcome goes to
/// [`OutgoingSnapshot::on_finished`], at once if the peer is unknown or too many snapshots are
/// pending.
pub(in crate::transport) fn send(
    shared: &Arc<TransportState>,
    to: NodeId,
    snapshot: OutgoingSnapshot,
) {
    let group = snapshot.group;
    let source = SnapshotContent {
        header: wire::SnapshotHeader {
            group: group.get(),
            message: snapshot.message,
        },
        parts: snapshot.parts,
        read_bodies: snapshot.read_bodies,
    };
    let reporter = OutcomeReporter {
        callback: Some(snapshot.on_finished),
    };
    if shared.peer_link(to).is_none() {
        reporter.report(Err(SnapshotError::NoPeer));
        return;
    }

    let pending_max =
        shared.options.concurrent_snapshots_max + shared.options.snapshots_waiting_max;
    let pending_before = shared
        .outgoing_snapshot_count
        .fetch_add(1, Ordering::Relaxed);
    if pending_before >= pending_max {
        shared
            .outgoing_snapshot_count
            .fetch_sub(1, Ordering::Relaxed);
        reporter.report(Err(SnapshotError::Busy));
        return;
    }

    let task_shared = Arc::clone(shared);
    shared.runtime.spawn(async move {
        let outcome = transfer_snapshot(&task_shared, to, source).await;
        task_shared
            .outgoing_snapshot_count
            .fetch_sub(1, Ordering::Relaxed);
        if let Err(error) = &outcome {
            tracing::info!(group = group.get(), %error, "a snapshot was not installed");
        }
        reporter.report(outcome);
    });
}

/// Waits for a transfer permit, opens a stream to the peer, and sends the snapshot on it.
async fn transfer_snapshot(
    shared: &TransportState,
    to: NodeId,
    source: SnapshotContent,
) -> Result<(), SnapshotError> {
    let Ok(_permit) = shared.outgoing_snapshot_permits.acquire().await else {
        return Err(SnapshotError::ShutDown);
    };
    // The peer may have been removed during the wait.
    let Some(link) = shared.peer_link(to) else {
        return Err(SnapshotError::NoPeer);
    };
    let peer_name = &link.peer.name;

    let outcome =
        tokio::time::timeout(shared.handshake_timeout(), open_stream(shared, &link)).await;
    let stream = match outcome {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return Err(explain_handshake_error(peer_name, error)),
        Err(_elapsed) => {
            return Err(broken_stream_error(
                peer_name,
                "the handshake took too long",
            ));
        }
    };

    let stall_timeout = Duration::from_millis(shared.options.snapshot_stall_timeout_ms);
    send_until_installed(stream, source, peer_name, stall_timeout).await
}

/// Connects to the peer, opens a snapshot stream and performs the handshake on it.
async fn open_stream(
    shared: &TransportState,
    link: &PeerLink,
) -> Result<SnapshotStream, HandshakeError> {
    let mut client = shared.connect(link.endpoint()?).await?;

    let peer = &link.peer;
    let caller = Caller::for_node(
        &shared.identity,
        StreamPurpose::Snapshot,
        &peer.name,
        peer.node,
    );
    let (requests_tx, requests_rx) = mpsc::channel::<wire::SnapshotRequest>(STREAM_BUFFER_LEN);
    // Cannot fail or wait, because the channel is new.
    let _ = requests_tx.send(handshake::hello_request(&caller)).await;
    let requests = ReceiverStream::new(requests_rx);
    let mut responses = client.snapshot(requests).await?.into_inner();

    let admit = |callee: &AuthenticatedPeer| shared.check_callee_in_cluster(callee);
    handshake::run_as_caller(caller, &requests_tx, &mut responses, admit).await?;
    Ok(SnapshotStream {
        requests_tx,
        responses,
    })
}

/// Starts the thread that writes the snapshot, passes the peer's requests for bodies to it, and
/// waits until the peer has installed the snapshot or the transfer fails.
async fn send_until_installed(
    stream: SnapshotStream,
    source: SnapshotContent,
    peer_name: &str,
    stall_timeout: Duration,
) -> Result<(), SnapshotError> {
    let mut responses = stream.responses;
    let message_count = Arc::new(AtomicU64::new(0));
    let writer = StreamWriter {
        requests_tx: stream.requests_tx.clone(),
        message_count: Arc::clone(&message_count),
    };
    // This sender keeps the stream open until the writer's outcome is known here. Otherwise the
    // peer's complaint about the stream's early end could overtake the writer's error.
    let mut stream_guard = Some(stream.requests_tx);
    let (wanted_tx, wanted_rx) = mpsc::channel(1);
    let mut writer_task =
        tokio::task::spawn_blocking(move || writer.write_snapshot(source, wanted_rx));

    loop {
        let count_before = message_count.load(Ordering::Relaxed);
        tokio::select! {
            outcome = &mut writer_task, if stream_guard.is_some() => match outcome {
                Ok(Ok(())) => stream_guard = None,
                Ok(Err(error)) => return Err(error),
                Err(_) => return Err(SnapshotError::Source("it panicked".into())),
            },
            response = responses.message() => match parse_response(peer_name, response)? {
                ReceiverReply::Installed => return Ok(()),
                ReceiverReply::BodiesRequested(wanted) => {
                    if wanted_tx.try_send(wanted).is_err() {
                        return Err(broken_stream_error(peer_name, "it asked for bodies out of turn"));
                    }
                }
            },
            () = tokio::time::sleep(stall_timeout) => {
                if message_count.load(Ordering::Relaxed) == count_before {
                    let seconds = stall_timeout.as_secs();
                    return Err(SnapshotError::Stalled(peer_name.to_owned(), seconds));
                }
            }
        }
    }
}

/// What the receiver of a snapshot may say after the handshake.
enum ReceiverReply {
    /// The receiver has installed the snapshot.
    Installed,
    /// The receiver asks for these message bodies, which the snapshot's entries refer to and which
    /// it lacks.
    BodiesRequested(wire::WantedBodies),
}

/// Interprets what was read from the response stream. Anything but a [`ReceiverReply`] fails the
/// transfer.
fn parse_response(
    peer_name: &str,
    response: Result<Option<wire::SnapshotResponse>, Status>,
) -> Result<ReceiverReply, SnapshotError> {
    let response =
        response.map_err(|status| rpc_failure_to_snapshot_error(peer_name, status.into()))?;
    match response.and_then(|response| response.kind) {
        Some(snapshot_response::Kind::Installed(true)) => Ok(ReceiverReply::Installed),
        Some(snapshot_response::Kind::Wanted(wanted)) => Ok(ReceiverReply::BodiesRequested(wanted)),
        _ => Err(broken_stream_error(
            peer_name,
            "it ended before the snapshot was installed",
        )),
    }
}

/// Turns a failed handshake with the named peer into the transfer's error.
fn explain_handshake_error(peer_name: &str, error: HandshakeError) -> SnapshotError {
    let reason = match error {
        HandshakeError::Failed(failure) => {
            return rpc_failure_to_snapshot_error(peer_name, failure);
        }
        HandshakeError::Refused(refusal) => format!("it was refused itself: {refusal}"),
        HandshakeError::RemovedFromCluster(reason) => reason,
        HandshakeError::CalleeStopped { .. } => "it is stopped".to_owned(),
    };
    SnapshotError::Refused(peer_name.to_owned(), reason)
}

/// Turns a failed gRPC call to the named peer into the transfer's error, by its status code.
fn rpc_failure_to_snapshot_error(peer_name: &str, failure: RpcFailure) -> SnapshotError {
    match failure.code {
        Some(Code::ResourceExhausted) => SnapshotError::Busy,
        Some(Code::PermissionDenied | Code::FailedPrecondition | Code::InvalidArgument) => {
            SnapshotError::Refused(peer_name.to_owned(), failure.text)
        }
        _ => SnapshotError::Broken(peer_name.to_owned(), failure.text),
    }
}

fn broken_stream_error(peer_name: &str, reason: &str) -> SnapshotError {
    SnapshotError::Broken(peer_name.to_owned(), reason.to_owned())
}

/// Whether a snapshot stream still takes messages.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StreamState {
    Open,
    Closed,
}

/// Writes a snapshot to its stream, on a thread that may block.
struct StreamWriter {
    requests_tx: mpsc::Sender<wire::SnapshotRequest>,
    /// Counts the messages, so that the watching task can detect a stalled transfer.
    message_count: Arc<AtomicU64>,
}

impl StreamWriter {
    /// Writes the header, the parts and the end marker, and then the bodies that the peer wants.
    /// Returns `Ok` early if the stream closes, because [`send_until_installed`] reports that
    /// error.
    fn write_snapshot(
        &self,
        source: SnapshotContent,
        mut wanted_rx: mpsc::Receiver<wire::WantedBodies>,
    ) -> Result<(), SnapshotError> {
        if source.header.message.len() > FRAGMENT_LEN_MAX {
            return Err(SnapshotError::Source(
                "the message that announces it is too long".into(),
            ));
        }
        let state = self.write_message(snapshot_request::Kind::Header(source.header));
        if state == StreamState::Closed {
            return Ok(());
        }

        let mut totals = SnapshotEnd::default();
        for part in source.parts {
            let kind = match part.map_err(SnapshotError::Source)? {
                SnapshotPart::State(chunk) => {
                    totals.state_len += chunk.len() as u64;
                    snapshot_part::Kind::State(chunk)
                }
                SnapshotPart::Entries(entries) => {
                    totals.entry_count += entries.len() as u64;
                    snapshot_part::Kind::Entries(wire::SnapshotEntries { entries })
                }
            };
            let state = self.write_part(kind)?;
            if state == StreamState::Closed {
                return Ok(());
            }
        }
        self.write_message(snapshot_request::Kind::End(totals));

        // The channel closes when the transfer has ended.
        while let Some(wanted) = wanted_rx.blocking_recv() {
            let bodies = (source.read_bodies)(&wanted.bodies).map_err(SnapshotError::Source)?;
            self.write_part(snapshot_part::Kind::Bodies(wire::SnapshotBodies { bodies }))?;
        }
        Ok(())
    }

    /// Encodes a part and writes it in fragments. Fails if it exceeds [`PAYLOAD_LEN_MAX`].
    fn write_part(&self, kind: snapshot_part::Kind) -> Result<StreamState, SnapshotError> {
        let part = wire::SnapshotPart { kind: Some(kind) };
        if part.encoded_len() > PAYLOAD_LEN_MAX {
            return Err(SnapshotError::Source("a part is too long".into()));
        }

        let mut unsent = Bytes::from(part.encode_to_vec());
        while !unsent.is_empty() {
            let data = unsent.split_to(unsent.len().min(FRAGMENT_LEN_MAX));
            let fragment = wire::Fragment {
                data,
                rest: unsent.len() as u64,
            };
            let state = self.write_message(snapshot_request::Kind::Fragment(fragment));
            if state == StreamState::Closed {
                return Ok(StreamState::Closed);
            }
        }
        Ok(StreamState::Open)
    }

    /// Writes one gRPC message. Blocks while the stream's buffer is full.
    fn write_message(&self, kind: snapshot_request::Kind) -> StreamState {
        self.message_count.fetch_add(1, Ordering::Relaxed);
        let request = wire::SnapshotRequest { kind: Some(kind) };
        match self.requests_tx.blocking_send(request) {
            Ok(()) => StreamState::Open,
            Err(_) => StreamState::Closed,
        }
    }
}
