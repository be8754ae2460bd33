//! Transfers snapshots between nodes. Each transfer has its own connection, and sends one part at a
//! time, in fragments of about 1 MiB. Entries come without their shared bodies, and the receiver
//! then asks for those that it lacks.
//!
//! Sources and sinks run on threads that may block. A buffer of two messages connects each of them
//! to its stream.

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

use super::grpc::{Failure, PeerLink, Shared};
use super::handshake::{self, Authenticated, Caller, HandshakeError, Purpose};
use super::listener::Meter;
use super::send_queue::total_len;
use super::{
    BoxError, Inbox, OutgoingSnapshot, PAYLOAD_LEN_MAX, ReadBodies, SnapshotError, SnapshotOffer,
    SnapshotPart,
};
use crate::NodeId;

/// The most bytes of a snapshot in one gRPC message.
const FRAGMENT_LEN: usize = 1 << 20;

type DoneCallback = Box<dyn FnOnce(Result<(), SnapshotError>) + Send>;
type Responses = mpsc::Sender<Result<wire::SnapshotResponse, Status>>;

struct Source {
    header: wire::SnapshotHeader,
    chunks: Box<dyn Iterator<Item = Result<SnapshotPart, BoxError>> + Send>,
    bodies: ReadBodies,
}

/// Reports the outcome exactly once, even if the task that holds it is dropped.
struct Done(Option<DoneCallback>);

impl Done {
    fn report(mut self, outcome: Result<(), SnapshotError>) {
        if let Some(done) = self.0.take() {
            done(outcome);
        }
    }
}

impl Drop for Done {
    fn drop(&mut self) {
        if let Some(done) = self.0.take() {
            done(Err(SnapshotError::ShutDown));
        }
    }
}

/// Spawns a task that waits for a transfer permit and then sends the snapshot.
pub(super) fn send(shared: &Arc<Shared>, to: NodeId, snapshot: OutgoingSnapshot) {
    let OutgoingSnapshot {
        group,
        message,
        chunks,
        bodies,
        done,
    } = snapshot;
    let done = Done(Some(done));
    if shared.peer_link(to).is_none() {
        return done.report(Err(SnapshotError::NoPeer));
    }
    let bound = shared.options.snapshots_max + shared.options.snapshots_waiting_max;
    if shared.snapshots_waiting.fetch_add(1, Ordering::Relaxed) >= bound {
        shared.snapshots_waiting.fetch_sub(1, Ordering::Relaxed);
        return done.report(Err(SnapshotError::Busy));
    }
    let owned = Arc::clone(shared);
    shared.runtime.spawn(async move {
        let source = Source {
            header: wire::SnapshotHeader { group, message },
            chunks,
            bodies,
        };
        let outcome = match (owned.snapshots_out.acquire().await, owned.peer_link(to)) {
            (Ok(_permit), Some(link)) => transfer(&owned, &link, source).await,
            (Err(_), _) => Err(SnapshotError::ShutDown),
            (Ok(_), None) => Err(SnapshotError::NoPeer),
        };
        owned.snapshots_waiting.fetch_sub(1, Ordering::Relaxed);
        if let Err(error) = &outcome {
            tracing::info!(group, %error, "a snapshot was not installed");
        }
        done.report(outcome);
    });
}

async fn transfer(
    shared: &Arc<Shared>,
    link: &PeerLink,
    source: Source,
) -> Result<(), SnapshotError> {
    let name = link.peer.name.clone();
    let limit = Duration::from_millis(shared.options.handshake_ms);
    let (requests_tx, requests_rx) = mpsc::channel(2);
    let opening = async {
        let mut client = shared.connect(link.endpoint()?).await?;
        let caller = Caller::node(
            &shared.identity,
            Purpose::Snapshot,
            &link.peer.name,
            link.peer.node,
        );
        let _room = requests_tx
            .send(handshake::first_message::<wire::SnapshotRequest>(&caller))
            .await;
        let mut responses = client
            .snapshot(ReceiverStream::new(requests_rx))
            .await?
            .into_inner();
        let admit = |proven: &Authenticated| shared.check_callee(proven);
        handshake::call(caller, &requests_tx, &mut responses, admit).await?;
        Ok::<_, HandshakeError>(responses)
    };
    let mut responses = match tokio::time::timeout(limit, opening).await {
        Ok(Ok(responses)) => responses,
        Ok(Err(HandshakeError::Refused(refusal))) => {
            return Err(SnapshotError::Refused(
                name,
                format!("it was refused itself: {refusal}"),
            ));
        }
        Ok(Err(HandshakeError::Forgotten(reason))) => {
            return Err(SnapshotError::Refused(name, reason));
        }
        Ok(Err(HandshakeError::Stopped(_))) => {
            return Err(SnapshotError::Refused(name, "it is stopped".to_owned()));
        }
        Ok(Err(HandshakeError::Failed(failure))) => return Err(failed(name, failure)),
        Err(_elapsed) => {
            return Err(SnapshotError::Broken(
                name,
                "the handshake took too long".to_owned(),
            ));
        }
    };
    let moved = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&moved);
    // The stream stays open until the source's outcome is known here, or the peer's complaint could
    // overtake it.
    let mut open = Some(requests_tx.clone());
    let (wanted_tx, wanted_rx) = mpsc::channel(1);
    let mut source =
        tokio::task::spawn_blocking(move || feed(source, wanted_rx, &requests_tx, &counter));
    let stall = Duration::from_millis(shared.options.snapshot_stall_ms);
    loop {
        let before = moved.load(Ordering::Relaxed);
        tokio::select! {
            outcome = &mut source, if open.is_some() => match outcome {
                Ok(Ok(())) => open = None,
                Ok(Err(error)) => return Err(error),
                Err(_) => return Err(SnapshotError::Source("it panicked".into())),
            },
            response = responses.message() => match response.map(|response| response?.kind) {
                Ok(Some(snapshot_response::Kind::Installed(true))) => return Ok(()),
                Ok(Some(snapshot_response::Kind::Wanted(wanted))) => {
                    if wanted_tx.try_send(wanted).is_err() {
                        return Err(SnapshotError::Broken(name, "it asked for bodies out of turn".to_owned()));
                    }
                }
                Ok(_) => return Err(SnapshotError::Broken(name, "it ended before the snapshot was installed".to_owned())),
                Err(status) => return Err(failed(name, Failure::from(status))),
            },
            () = tokio::time::sleep(stall) => {
                if moved.load(Ordering::Relaxed) == before {
                    return Err(SnapshotError::Stalled(name, stall.as_secs()));
                }
            }
        }
    }
}

fn failed(name: String, failure: Failure) -> SnapshotError {
    match failure.code {
        Some(Code::ResourceExhausted) => SnapshotError::Busy,
        Some(Code::PermissionDenied | Code::FailedPrecondition | Code::InvalidArgument) => {
            SnapshotError::Refused(name, failure.text)
        }
        _ => SnapshotError::Broken(name, failure.text),
    }
}

/// Encodes and sends the parts, and then the wanted bodies, on a thread that may block. Returns
/// `Ok` early if the stream has closed, because `transfer` reports that error.
fn feed(
    Source {
        header,
        chunks,
        bodies,
    }: Source,
    mut wanted: mpsc::Receiver<wire::WantedBodies>,
    requests: &mpsc::Sender<wire::SnapshotRequest>,
    moved: &AtomicU64,
) -> Result<(), SnapshotError> {
    let push = |kind| {
        moved.fetch_add(1, Ordering::Relaxed);
        requests
            .blocking_send(wire::SnapshotRequest { kind: Some(kind) })
            .is_ok()
    };
    if header.message.len() > FRAGMENT_LEN {
        return Err(SnapshotError::Source(
            "the message that announces it is too long".into(),
        ));
    }
    if !push(snapshot_request::Kind::Header(header)) {
        return Ok(());
    }
    let push_part = |kind| {
        let part = wire::SnapshotPart { kind: Some(kind) };
        if part.encoded_len() > PAYLOAD_LEN_MAX {
            return Err(SnapshotError::Source("a part is too long".into()));
        }
        let mut encoded = Bytes::from(part.encode_to_vec());
        let mut is_open = true;
        while is_open && !encoded.is_empty() {
            let data = encoded.split_to(encoded.len().min(FRAGMENT_LEN));
            is_open = push(snapshot_request::Kind::Fragment(wire::Fragment {
                data,
                rest: encoded.len() as u64,
            }));
        }
        Ok(is_open)
    };
    let mut end = SnapshotEnd::default();
    for part in chunks {
        let kind = match part.map_err(SnapshotError::Source)? {
            SnapshotPart::State(chunk) => {
                end.state_len += chunk.len() as u64;
                snapshot_part::Kind::State(chunk)
            }
            SnapshotPart::Entries(entries) => {
                end.entry_count += entries.len() as u64;
                snapshot_part::Kind::Entries(wire::SnapshotEntries { entries })
            }
        };
        if !push_part(kind)? {
            return Ok(());
        }
    }
    push(snapshot_request::Kind::End(end));
    while let Some(wanted) = wanted.blocking_recv() {
        let bodies = bodies(&wanted.bodies).map_err(SnapshotError::Source)?;
        push_part(snapshot_part::Kind::Bodies(wire::SnapshotBodies { bodies }))?;
    }
    Ok(())
}

/// Serves an incoming snapshot: authenticates the peer, then passes the parts to the inbox's sink.
pub(super) async fn serve(
    shared: Arc<Shared>,
    meter: Arc<Meter>,
    mut requests: Streaming<wire::SnapshotRequest>,
    responses: Responses,
) {
    let Some(proven) = handshake::accept(
        &shared,
        Purpose::Snapshot,
        &meter,
        &mut requests,
        &responses,
    )
    .await
    else {
        return;
    };
    let installed = match Arc::clone(&shared.snapshots_in).try_acquire_owned() {
        Ok(_permit) => receive(&shared, proven.node, &mut requests, responses.clone()).await,
        Err(_) => Err(Status::resource_exhausted(
            "too many snapshots are under way",
        )),
    };
    if let Err(status) = &installed {
        tracing::info!(peer = %proven.name, reason = status.message(), "a snapshot was not installed");
    }
    let response = installed.map(|()| wire::SnapshotResponse {
        kind: Some(snapshot_response::Kind::Installed(true)),
    });
    // Fails only if the peer has disconnected.
    let _gone = responses.send(response).await;
}

/// The input for the thread that runs the sink.
enum Step {
    Part(Bytes),
    End(SnapshotEnd),
}

async fn receive(
    shared: &Arc<Shared>,
    from: NodeId,
    requests: &mut Streaming<wire::SnapshotRequest>,
    responses: Responses,
) -> Result<(), Status> {
    let stall = Duration::from_millis(shared.options.snapshot_stall_ms);
    let Some(snapshot_request::Kind::Header(header)) = next(requests, stall).await? else {
        return Err(Status::invalid_argument(
            "a snapshot begins with its header",
        ));
    };
    let offer = SnapshotOffer {
        group: header.group,
        message: header.message,
    };
    let inbox = Arc::clone(shared.inbox());
    let (steps_tx, steps_rx) = mpsc::channel(2);
    let sink = tokio::task::spawn_blocking(move || {
        drain(inbox.as_ref(), from, offer, steps_rx, &responses)
    });
    let passed = tokio::select! {
        passed = pass(requests, &steps_tx, stall) => passed,
        () = steps_tx.closed() => Ok(()),
    };
    // Close the channel to the sink's thread. If the sink still waits for something, that thread
    // drops it unfinished.
    drop(steps_tx);
    let sunk = sink
        .await
        .map_err(|_| Status::failed_precondition("its sink panicked"))?;
    match (sunk, passed) {
        (Ok(true), _) => Ok(()),
        (Err(error), _) => Err(Status::failed_precondition(error.to_string())),
        (Ok(false), Err(status)) => Err(status),
        (Ok(false), Ok(())) => Err(Status::aborted("it ended early")),
    }
}

async fn pass(
    requests: &mut Streaming<wire::SnapshotRequest>,
    steps: &mpsc::Sender<Step>,
    stall: Duration,
) -> Result<(), Status> {
    let mut begun: Option<(Vec<u8>, u64)> = None;
    loop {
        let fragment = match next(requests, stall).await? {
            Some(snapshot_request::Kind::Fragment(fragment)) => fragment,
            Some(snapshot_request::Kind::End(end)) if begun.is_none() => {
                let _gone = steps.send(Step::End(end)).await;
                continue;
            }
            Some(_) => return Err(Status::invalid_argument("it sent an unexpected message")),
            None => return Err(Status::aborted("it ended early")),
        };
        let wire::Fragment { data, rest } = fragment;
        let invalid_fragment =
            || Status::invalid_argument("a part arrived in inconsistent fragments");
        let part = match begun.take() {
            None if rest == 0 => data,
            None => {
                let mut part =
                    Vec::with_capacity(total_len(data.len(), rest).ok_or_else(invalid_fragment)?);
                part.extend_from_slice(&data);
                begun = Some((part, rest));
                continue;
            }
            Some((mut part, due)) => {
                if data.is_empty() || due.checked_sub(data.len() as u64) != Some(rest) {
                    return Err(invalid_fragment());
                }
                part.extend_from_slice(&data);
                if rest > 0 {
                    begun = Some((part, rest));
                    continue;
                }
                Bytes::from(part)
            }
        };
        if steps.send(Step::Part(part)).await.is_err() {
            // The sink has failed, and its thread returns the error.
            return Ok(());
        }
    }
}

async fn next(
    requests: &mut Streaming<wire::SnapshotRequest>,
    stall: Duration,
) -> Result<Option<snapshot_request::Kind>, Status> {
    match tokio::time::timeout(stall, requests.message()).await {
        Ok(request) => Ok(request?.and_then(|request| request.kind)),
        Err(_elapsed) => Err(Status::deadline_exceeded("timed out waiting for data")),
    }
}

/// Passes the received parts to the inbox's sink, on a thread that may block. Returns `Ok(false)`
/// if the transfer ended early and the sink was dropped.
fn drain(
    inbox: &dyn Inbox,
    from: NodeId,
    offer: SnapshotOffer,
    mut steps: mpsc::Receiver<Step>,
    responses: &Responses,
) -> Result<bool, BoxError> {
    let mut sink = inbox.snapshot_begin(from, offer)?;
    let mut seen = SnapshotEnd::default();
    let mut has_ended = false;
    while let Some(step) = steps.blocking_recv() {
        match step {
            Step::Part(encoded) => match (wire::SnapshotPart::decode(encoded)?.kind, has_ended) {
                (Some(snapshot_part::Kind::State(chunk)), false) => {
                    seen.state_len += chunk.len() as u64;
                    sink.state(chunk)?;
                }
                (Some(snapshot_part::Kind::Entries(batch)), false) => {
                    seen.entry_count += batch.entries.len() as u64;
                    sink.entries(batch.entries)?;
                }
                (Some(snapshot_part::Kind::Bodies(batch)), true) => sink.bodies(batch.bodies)?,
                _ => return Err("a part of an unexpected kind".into()),
            },
            Step::End(end) if end == seen && !has_ended => has_ended = true,
            Step::End(_) => return Err("its end marker does not match the received data".into()),
        }
        if has_ended {
            let bodies = sink.wanted();
            if bodies.is_empty() {
                return sink.finish(seen).map(|()| true);
            }
            let kind = Some(snapshot_response::Kind::Wanted(wire::WantedBodies {
                bodies,
            }));
            // Fails only if the peer has disconnected, which also ends the steps.
            let _gone = responses.blocking_send(Ok(wire::SnapshotResponse { kind }));
        }
    }
    Ok(false)
}
