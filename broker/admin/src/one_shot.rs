//! A short-lived session that sends a few commands to a queue on behalf of an operator.

use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use bytes::Bytes;
use tokio::sync::oneshot;
use warren_proto::queue::reply::Kind as Reply;
use warren_proto::record::{BatchWriter, Command, Delivery, Events, SessionId};
use warren_runtime::directory::{Directory, Leader, SessionEvent};

/// The interval at which the operator's command is resent to the queue until a reply arrives.
const RESEND_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for the queue's reply to the operator's command.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends a command to the queue's leader on any node. Returns `None` on timeout, or if the queue is deleted meanwhile.
pub(super) async fn ask_queue(directory: Arc<Directory>, group: u64, command: &Command<'_>) -> Option<Reply> {
    let (reply, _) = ask_for_message(directory, group, command).await?;
    Some(reply)
}

/// Like [`ask_queue`], for a command whose reply may come with a message.
pub(super) async fn ask_for_message(
    directory: Arc<Directory>,
    group: u64,
    command: &Command<'_>,
) -> Option<(Reply, Option<Delivery>)> {
    let mut batch = BatchWriter::new(SessionId::SYSTEM, 1);
    batch.push(command);
    let has_reply = |events: &Events, _| events.replies.iter().any(|(_, reply)| reply.kind.is_some());
    let events = ask(directory, group, vec![batch], has_reply, REPLY_TIMEOUT).await?;
    let reply = events.replies.into_iter().find_map(|(_, reply)| reply.kind)?;
    Some((reply, events.deliveries.into_iter().next()))
}

/// Sends batches whose commands are numbered from 1, and waits until they are applied. Returns whether the queue has
/// accepted all; `None` on timeout, or if the queue is deleted meanwhile.
pub(super) async fn apply(
    directory: Arc<Directory>,
    group: u64,
    batches: Vec<BatchWriter>,
    timeout: Duration,
) -> Option<bool> {
    let is_applied = |events: &Events, last_seq| events.applied >= last_seq || !events.refused.is_empty();
    let events = ask(directory, group, batches, is_applied, timeout).await?;
    Some(events.refused.is_empty())
}

async fn ask(
    directory: Arc<Directory>,
    group: u64,
    batches: Vec<BatchWriter>,
    is_answer: fn(&Events, u64) -> bool,
    timeout: Duration,
) -> Option<Events> {
    let (answer_tx, answer) = oneshot::channel();
    let question = Question {
        directory,
        group,
        last_seq: batches.last()?.next_seq() - 1,
        batches,
        is_answer,
        timeout,
        answer: Some(answer_tx),
        asked: None,
    };
    let _address = question.start();
    answer.await.ok()
}

struct Question {
    directory: Arc<Directory>,
    group: u64,
    batches: Vec<BatchWriter>,
    /// The sequence number of the last command.
    last_seq: u64,
    /// Whether these events answer the commands up to this sequence number.
    is_answer: fn(&Events, u64) -> bool,
    timeout: Duration,
    answer: Option<oneshot::Sender<Events>>,
    asked: Option<(SessionId, Vec<Bytes>, Leader)>,
}

impl Question {
    fn send(&self) {
        if let Some((_, batches, leader)) = &self.asked {
            // Ignore a failed send: the commands are resent every `RESEND_INTERVAL`.
            let send = |batch: &Bytes| self.directory.send(self.group, leader, batch.clone());
            let _ = batches.iter().try_for_each(send);
        }
    }
}

impl Actor for Question {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        let session = self.directory.open_session(ctx.address().recipient());
        let leader = self.directory.watch(self.group, session);
        let batches = self.batches.drain(..).map(|batch| batch.with_session(session).finish());
        self.asked = Some((session, batches.collect(), leader));
        self.send();
        ctx.run_interval(RESEND_INTERVAL, |question, _| question.send());
        ctx.run_later(self.timeout, |_, ctx| ctx.stop());
    }

    fn stopped(&mut self, _: &mut Self::Context) {
        if let Some((session, _, _)) = self.asked.take() {
            self.directory.end_session_in(self.group, session);
            self.directory.close_session(session);
        }
    }
}

impl Handler<SessionEvent> for Question {
    type Result = ();

    fn handle(&mut self, event: SessionEvent, ctx: &mut Self::Context) {
        match event {
            SessionEvent::Events(events) => {
                if (self.is_answer)(&events, self.last_seq)
                    && let Some(answer) = self.answer.take()
                {
                    // A send error is ignored: the caller may have stopped waiting.
                    let _ = answer.send(events);
                    ctx.stop();
                }
            }
            SessionEvent::Leader { leader, .. } => {
                if let Some((_, _, known)) = &mut self.asked {
                    *known = leader;
                }
                self.send();
            }
            // Deleting a user or vhost does not affect this session, which belongs to neither.
            SessionEvent::Deleted(_) => {}
            SessionEvent::QueueGone { .. } | SessionEvent::QueueCrashed { .. } | SessionEvent::Close { .. } => {
                ctx.stop()
            }
            // Direct reply-to events are ignored: this session has no channels.
            SessionEvent::Reply(_) | SessionEvent::ReplyQueueStatus { .. } => {}
        }
    }
}
