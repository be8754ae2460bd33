//! A short-lived session that sends a few commands to a queue on behalf of an operator, a shovel or
//! a federation link. Unlike the internal client of the session crate, it has no user, counts
//! against no limit, and can reach exclusive queues and those that clients cannot see.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::{interval, timeout};
use warren_cluster::GroupId;
use warren_proto::queue::reply::Kind as Reply;
use warren_proto::record::{BatchWriter, Command, Delivery, Events, SessionId};

use crate::directory::{Directory, Leader, SessionEvent};

/// The interval at which the command is resent to the queue until a reply arrives.
const RESEND_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for the queue's reply to the command.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a queue has not replied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoReply {
    /// The queue was deleted.
    Deleted,
    /// Most of the queue's replicas have crashed, and stay down.
    Crashed,
    /// The queue has no leader that reaches a majority, or it takes this node for down, or this
    /// node stops.
    Unavailable,
}

/// Sends a command to the queue's leader on any node, and returns its reply.
pub async fn ask_queue(
    directory: Arc<Directory>,
    group: GroupId,
    command: &Command<'_>,
) -> Result<Reply, NoReply> {
    ask_queue_within(directory, group, command, REPLY_TIMEOUT).await
}

/// Like [`ask_queue`], for a command whose reply may take as long as `time_limit`.
pub async fn ask_queue_within(
    directory: Arc<Directory>,
    group: GroupId,
    command: &Command<'_>,
    time_limit: Duration,
) -> Result<Reply, NoReply> {
    let (reply, _) = send_command(directory, group, command, time_limit).await?;
    Ok(reply)
}

/// Sends a command to the queue's leader on any node. Returns its reply, and the message that came
/// with the reply, if one did.
pub async fn ask_queue_with_delivery(
    directory: Arc<Directory>,
    group: GroupId,
    command: &Command<'_>,
) -> Result<(Reply, Option<Delivery>), NoReply> {
    send_command(directory, group, command, REPLY_TIMEOUT).await
}

async fn send_command(
    directory: Arc<Directory>,
    group: GroupId,
    command: &Command<'_>,
    time_limit: Duration,
) -> Result<(Reply, Option<Delivery>), NoReply> {
    let mut batch = BatchWriter::new(SessionId::SYSTEM, 1);
    batch.push(command);
    let has_reply = |events: &Events| events.replies.iter().any(|(_, reply)| reply.kind.is_some());
    let events = run_session(directory, group, vec![batch], has_reply, time_limit).await?;

    let reply = events
        .replies
        .into_iter()
        .find_map(|(_, reply)| reply.kind)
        .ok_or(NoReply::Unavailable)?;
    Ok((reply, events.deliveries.into_iter().next()))
}

/// Sends batches of commands, numbered from 1, to the queue's leader, and waits until they are
/// applied. Returns whether the queue has accepted all commands.
pub async fn apply_batches(
    directory: Arc<Directory>,
    group: GroupId,
    batches: Vec<BatchWriter>,
    timeout: Duration,
) -> Result<bool, NoReply> {
    let last_seq = batches.last().map_or(0, |batch| batch.next_seq() - 1);
    let is_applied = move |events: &Events| {
        events.last_applied_seq >= last_seq || !events.refused_publishes.is_empty()
    };
    let events = run_session(directory, group, batches, is_applied, timeout).await?;
    Ok(events.refused_publishes.is_empty())
}

/// Opens a session, sends its `batches` to the queue, and ends the session again. Returns the first
/// events of the queue that satisfy `is_answer` within `time_limit`.
async fn run_session(
    directory: Arc<Directory>,
    group: GroupId,
    batches: Vec<BatchWriter>,
    is_answer: impl Fn(&Events) -> bool + 'static,
    time_limit: Duration,
) -> Result<Events, NoReply> {
    // The task ends the session even if the caller has stopped waiting.
    let task = actix::spawn(async move {
        let (events_tx, mut events_rx) = mpsc::unbounded_channel();
        let session = directory.open_session(events_tx);
        let leader = directory.watch_leader(group, session);
        let batches: Vec<Bytes> = batches
            .into_iter()
            .map(|batch| batch.with_session(session).finish())
            .collect();

        let answer = send_until_answered(
            &directory,
            group,
            leader,
            &batches,
            &mut events_rx,
            is_answer,
        );
        let result = timeout(time_limit, answer).await;

        directory.end_session_in_queue(group, session);
        directory.close_session(session);
        result.unwrap_or(Err(NoReply::Unavailable))
    });
    task.await.unwrap_or(Err(NoReply::Unavailable))
}

/// Whether the queue has ended the session because this node was marked down. That notice comes as
/// a reply, but answers no command: a command may or may not have taken effect.
pub fn is_session_lost(events: &Events) -> bool {
    let mut replies = events.replies.iter();
    replies.any(|(_, reply)| matches!(reply.kind, Some(Reply::Forgotten(_))))
}

/// Sends `batches` to the queue's leader, and again at each [`RESEND_INTERVAL`] and each change of
/// the leader, until the session gets events that satisfy `is_answer`.
async fn send_until_answered(
    directory: &Directory,
    group: GroupId,
    mut leader: Leader,
    batches: &[Bytes],
    events_rx: &mut mpsc::UnboundedReceiver<SessionEvent>,
    is_answer: impl Fn(&Events) -> bool,
) -> Result<Events, NoReply> {
    let mut resend = interval(RESEND_INTERVAL);
    loop {
        tokio::select! {
            _ = resend.tick() => resend.reset(),
            event = events_rx.recv() => match event.ok_or(NoReply::Unavailable)? {
                SessionEvent::QueueEvents(events) if is_session_lost(&events) => {
                    return Err(NoReply::Unavailable);
                }
                SessionEvent::QueueEvents(events) if is_answer(&events) => return Ok(events),
                SessionEvent::LeaderChanged { leader: new_leader, .. } => leader = new_leader,
                SessionEvent::QueueDeleted { .. } => return Err(NoReply::Deleted),
                SessionEvent::QueueCrashed { .. } => return Err(NoReply::Crashed),
                SessionEvent::Close { .. } | SessionEvent::Shutdown => {
                    return Err(NoReply::Unavailable);
                }
                // This session belongs to no user or vhost, and has no channels for direct replies.
                _ => continue,
            },
        }

        for batch in batches {
            let result = directory.send_batch(group, &leader, batch.clone());
            if result.is_err() {
                // All batches are sent again after `RESEND_INTERVAL`.
                break;
            }
        }
    }
}
