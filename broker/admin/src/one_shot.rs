//! A short-lived session that sends a single command to a queue on behalf of an operator.

use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use bytes::Bytes;
use tokio::sync::oneshot;
use warren_proto::queue::reply::Kind as Reply;
use warren_proto::record::{BatchWriter, Command, Delivery, SessionId};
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
    let (answer_tx, answer) = oneshot::channel();
    let question = Question {
        directory,
        group,
        command: batch,
        answer: Some(answer_tx),
        asked: None,
    };
    let _address = question.start();
    answer.await.ok()
}

struct Question {
    directory: Arc<Directory>,
    group: u64,
    command: BatchWriter,
    answer: Option<oneshot::Sender<(Reply, Option<Delivery>)>>,
    asked: Option<(SessionId, Bytes, Leader)>,
}

impl Question {
    fn send(&self) {
        if let Some((_, batch, leader)) = &self.asked {
            // Ignore a failed send: the command is resent every `RESEND_INTERVAL`.
            let _ = self.directory.send(self.group, leader, batch.clone());
        }
    }
}

impl Actor for Question {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        let session = self.directory.open_session(ctx.address().recipient());
        let leader = self.directory.watch(self.group, session);
        let batch = self.command.clone().with_session(session).finish();
        self.asked = Some((session, batch, leader));
        self.send();
        ctx.run_interval(RESEND_INTERVAL, |question, _| question.send());
        ctx.run_later(REPLY_TIMEOUT, |_, ctx| ctx.stop());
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
                let reply = events.replies.into_iter().find_map(|(_, reply)| reply.kind);
                if let Some(reply) = reply
                    && let Some(answer) = self.answer.take()
                {
                    // A send error is ignored: the caller may have stopped waiting.
                    let _ = answer.send((reply, events.deliveries.into_iter().next()));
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
