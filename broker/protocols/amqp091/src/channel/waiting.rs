//! A channel's pending request to the session, and the reply that the client gets when it is
//! answered. The channel buffers the frames that arrive meanwhile.

use warren_codec::amqp091::{Exception, Method, ShortStr};
use warren_session::session::{Answer, Refusal, Request};

use super::Channel;
use super::client::ConnectionContext;

/// How to answer the client once a request is done.
#[derive(Debug)]
pub(crate) enum PendingReply {
    /// Send no reply, because the client has set no-wait.
    None,
    /// Reply with this method.
    Method(Method),
    /// Build the reply method from the session's [`Answer`] to the request.
    FromAnswer,
    /// Remove the consumer with this tag, and reply with basic.cancel-ok unless the client has set
    /// no-wait.
    CancelOk {
        consumer_tag: ShortStr,
        no_wait: bool,
    },
}

impl PendingReply {
    /// Builds the reply from the session's [`Answer`] to the request, or sends none if the client
    /// has set no-wait.
    pub(super) fn from_answer_unless_no_wait(no_wait: bool) -> Self {
        if no_wait {
            Self::None
        } else {
            Self::FromAnswer
        }
    }

    /// Replies with `method`, unless the client has set no-wait.
    pub(super) fn method_unless_no_wait(no_wait: bool, method: Method) -> Self {
        if no_wait {
            Self::None
        } else {
            Self::Method(method)
        }
    }
}

pub(super) fn saturating_u32(count: u64) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

impl Channel {
    /// Makes a request to the session, and marks the channel as waiting for the answer. `reply`
    /// says what the client is sent then.
    pub(super) fn start_request(
        &mut self,
        client: &mut ConnectionContext,
        request: Request<'_>,
        reply: PendingReply,
    ) {
        client.session.start_request(self.id, request);
        self.pending_reply = Some(reply);
    }

    /// Handles the session's answer to the request that the channel waits for: sends the client its
    /// reply method, or returns a refusal as an exception.
    pub(super) fn on_answer(
        &mut self,
        client: &mut ConnectionContext,
        result: Result<Answer, Refusal>,
    ) -> Result<(), Exception> {
        let Some(reply) = self.pending_reply.take() else {
            return Ok(());
        };
        let answer = result
            .map_err(|refusal| Exception::from(refusal).caused_by_method(self.current_method_id))?;

        // A declared queue is remembered even if the client gets no reply.
        if let Answer::Queue { name, .. } = &answer {
            self.last_declared_queue = Some(name.clone());
        }

        let method = match reply {
            PendingReply::None => None,
            PendingReply::Method(method) => Some(method),
            PendingReply::FromAnswer => answer_to_method(&answer),
            PendingReply::CancelOk {
                consumer_tag,
                no_wait,
            } => {
                self.consumer_ids_by_tag.remove(&consumer_tag);
                (!no_wait).then_some(Method::BasicCancelOk { consumer_tag })
            }
        };
        if let Some(method) = method {
            client.send_method(self.id.number, &method);
        }
        Ok(())
    }
}

/// Converts the session's answer to the reply method for the client. `None` for `Answer::Done`,
/// which has no data to report.
fn answer_to_method(answer: &Answer) -> Option<Method> {
    match answer {
        Answer::Queue {
            name,
            ready_count,
            consumer_count,
            ..
        } => Some(Method::QueueDeclareOk {
            queue: ShortStr::truncated(name),
            message_count: saturating_u32(*ready_count),
            consumer_count: saturating_u32(*consumer_count),
        }),
        Answer::Purged(count) => Some(Method::QueuePurgeOk {
            message_count: saturating_u32(count.unwrap_or(0)),
        }),
        Answer::Deleted(deleted) => Some(Method::QueueDeleteOk {
            message_count: saturating_u32(deleted.count),
        }),
        Answer::GetEmpty => Some(Method::BasicGetEmpty {}),
        Answer::Done => None,
    }
}
