//! The receiving end of a snapshot transfer. A task reassembles the parts from the stream, and a
//! blocking thread passes them to the *sink*, which stores the snapshot. The node's `Inbox`
//! provides that sink.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use tokio::sync::mpsc;
use tonic::{Status, Streaming};
use warren_proto::GroupId;
use warren_proto::transport as wire;
use wire::{SnapshotEnd, snapshot_part, snapshot_request, snapshot_response};

use crate::NodeId;
use crate::transport::grpc::{STREAM_BUFFER_LEN, TransportState};
use crate::transport::handshake::{self, StreamPurpose};
use crate::transport::listener::ConnectionState;
use crate::transport::reassembly::{InvalidFragment, PartialPayload};
use crate::transport::{BoxError, Inbox, SnapshotOffer};

/// The receiver's end of a snapshot's response stream.
type SnapshotResponseSender = mpsc::Sender<Result<wire::SnapshotResponse, Status>>;

/// What the task that reads a snapshot's stream passes to the thread that stores the snapshot.
enum SinkInput {
    /// A whole part, still encoded.
    Part(Bytes),
    /// The marker that follows the state and the entries, with their totals.
    End(SnapshotEnd),
}

/// How the thread that stores an incoming snapshot has ended, unless it has failed.
enum SinkOutcome {
    /// The sink has the whole snapshot, and has finished.
    Installed,
    /// The input ended early, and the sink was dropped.
    Aborted,
}

/// Serves an incoming snapshot: authenticates the peer, then passes the parts to the inbox's sink.
pub(in crate::transport) async fn serve(
    shared: Arc<TransportState>,
    connection: Arc<ConnectionState>,
    mut requests: Streaming<wire::SnapshotRequest>,
    responses: SnapshotResponseSender,
) {
    let purpose = StreamPurpose::Snapshot;
    let handshake =
        handshake::run_as_callee(&shared, purpose, &connection, &mut requests, &responses);
    let Some(caller) = handshake.await else {
        return;
    };

    let outcome = receive_snapshot(&shared, caller.node, &mut requests, responses.clone()).await;
    let response = match outcome {
        Ok(()) => Ok(wire::SnapshotResponse {
            kind: Some(snapshot_response::Kind::Installed(true)),
        }),
        Err(status) => {
            let reason = status.message();
            tracing::info!(peer = %caller.name, reason, "a snapshot was not installed");
            Err(status)
        }
    };
    // Fails only if the peer has disconnected.
    let _ = responses.send(response).await;
}

/// Receives a snapshot from an authenticated peer. Returns `Ok` once it is installed, and
/// otherwise the status that tells the peer why it is not.
async fn receive_snapshot(
    shared: &TransportState,
    from: NodeId,
    requests: &mut Streaming<wire::SnapshotRequest>,
    responses: SnapshotResponseSender,
) -> Result<(), Status> {
    let Ok(_permit) = shared.incoming_snapshot_permits.try_acquire() else {
        return Err(Status::resource_exhausted(
            "too many snapshots are under way",
        ));
    };

    let stall_timeout = Duration::from_millis(shared.options.snapshot_stall_timeout_ms);
    let first_request = next_request(requests, stall_timeout).await?;
    let Some(snapshot_request::Kind::Header(header)) = first_request else {
        return Err(Status::invalid_argument(
            "a snapshot begins with its header",
        ));
    };
    let offer = SnapshotOffer {
        group: GroupId(header.group),
        message: header.message,
    };

    let inbox = Arc::clone(shared.inbox());
    let (input_tx, input_rx) = mpsc::channel(STREAM_BUFFER_LEN);
    let sink_task = tokio::task::spawn_blocking(move || {
        run_sink(inbox.as_ref(), from, offer, input_rx, &responses)
    });
    let stream_outcome = tokio::select! {
        outcome = forward_parts(requests, &input_tx, stall_timeout) => outcome,
        () = input_tx.closed() => Ok(()),
    };

    // Close the channel to the sink's thread. If the sink still waits for something, that thread
    // drops it unfinished.
    drop(input_tx);
    match sink_task.await {
        Ok(Ok(SinkOutcome::Installed)) => Ok(()),
        Ok(Ok(SinkOutcome::Aborted)) => {
            stream_outcome?;
            Err(Status::aborted("it ended early"))
        }
        Ok(Err(error)) => Err(Status::failed_precondition(error.to_string())),
        Err(_) => Err(Status::failed_precondition("its sink panicked")),
    }
}

/// Reassembles the parts from the stream, and forwards them and the end marker to the sink's
/// thread. Returns `Ok` once that thread takes no more parts, and an error if the stream fails.
async fn forward_parts(
    requests: &mut Streaming<wire::SnapshotRequest>,
    input_tx: &mpsc::Sender<SinkInput>,
    stall_timeout: Duration,
) -> Result<(), Status> {
    let mut partial = None;
    loop {
        match next_request(requests, stall_timeout).await? {
            Some(snapshot_request::Kind::Fragment(fragment)) => {
                let part = add_fragment(&mut partial, fragment).map_err(|InvalidFragment| {
                    Status::invalid_argument("a part arrived in inconsistent fragments")
                })?;
                let Some(part) = part else { continue };
                if input_tx.send(SinkInput::Part(part)).await.is_err() {
                    // The sink has failed, and its thread returns the error.
                    return Ok(());
                }
            }
            Some(snapshot_request::Kind::End(totals)) if partial.is_none() => {
                // Parts with shared bodies may still follow.
                let _ = input_tx.send(SinkInput::End(totals)).await;
            }
            Some(_) => return Err(Status::invalid_argument("it sent an unexpected message")),
            None => return Err(Status::aborted("it ended early")),
        }
    }
}

/// Adds a fragment to the incomplete part in `partial`, or begins a part with it. Returns the
/// encoded part once it is complete.
fn add_fragment(
    partial: &mut Option<PartialPayload>,
    fragment: wire::Fragment,
) -> Result<Option<Bytes>, InvalidFragment> {
    let Some(mut part) = partial.take() else {
        if fragment.rest == 0 {
            return Ok(Some(fragment.data));
        }
        *partial = Some(PartialPayload::from_first_fragment(
            &fragment.data,
            fragment.rest,
        )?);
        return Ok(None);
    };

    part.append(&fragment.data, fragment.rest)?;
    if part.is_complete() {
        return Ok(Some(part.into_bytes()));
    }
    *partial = Some(part);
    Ok(None)
}

/// Reads the next request. Returns `Ok(None)` if the stream has ended or the request is empty, and
/// an error if nothing arrives within `stall_timeout`.
async fn next_request(
    requests: &mut Streaming<wire::SnapshotRequest>,
    stall_timeout: Duration,
) -> Result<Option<snapshot_request::Kind>, Status> {
    match tokio::time::timeout(stall_timeout, requests.message()).await {
        Ok(request) => Ok(request?.and_then(|request| request.kind)),
        Err(_elapsed) => Err(Status::deadline_exceeded("timed out waiting for data")),
    }
}

/// Stores an incoming snapshot: gets a sink from the inbox, and passes the received parts to it.
/// Then asks the peer for the message bodies that the sink still lacks. Runs on a thread that may
/// block.
fn run_sink(
    inbox: &dyn Inbox,
    from: NodeId,
    offer: SnapshotOffer,
    mut input_rx: mpsc::Receiver<SinkInput>,
    responses: &SnapshotResponseSender,
) -> Result<SinkOutcome, BoxError> {
    let mut sink = inbox.begin_incoming_snapshot(from, offer)?;
    let mut totals = SnapshotEnd::default();
    // State and entries come before the end marker, and bodies after it.
    let mut has_end_marker = false;

    while let Some(input) = input_rx.blocking_recv() {
        match input {
            SinkInput::Part(encoded) => match wire::SnapshotPart::decode(encoded)?.kind {
                Some(snapshot_part::Kind::State(chunk)) if !has_end_marker => {
                    totals.state_len += chunk.len() as u64;
                    sink.receive_state_chunk(chunk)?;
                }
                Some(snapshot_part::Kind::Entries(batch)) if !has_end_marker => {
                    totals.entry_count += batch.entries.len() as u64;
                    sink.receive_entries(batch.entries)?;
                }
                Some(snapshot_part::Kind::Bodies(batch)) if has_end_marker => {
                    sink.receive_bodies(batch.bodies)?;
                }
                _ => return Err("a part of an unexpected kind".into()),
            },
            SinkInput::End(sender_totals) => {
                if has_end_marker || sender_totals != totals {
                    return Err("its end marker does not match the received data".into());
                }
                has_end_marker = true;
            }
        }
        if !has_end_marker {
            continue;
        }

        let bodies = sink.next_missing_bodies();
        if bodies.is_empty() {
            sink.finish(totals)?;
            return Ok(SinkOutcome::Installed);
        }
        let kind = snapshot_response::Kind::Wanted(wire::WantedBodies { bodies });
        // Fails only if the peer has disconnected, which also ends the input.
        let _ = responses.blocking_send(Ok(wire::SnapshotResponse { kind: Some(kind) }));
    }
    Ok(SinkOutcome::Aborted)
}
