//! A channel's pending request to the session, and the reply that the client gets when it is
//! answered. The channel buffers the frames that arrive meanwhile.

use warren_codec::amqp091::{Fault, Method, ShortStr};
use warren_session::session::{Answer, Refusal, Request};

use super::Channel;
use super::client::Client;

/// How to answer the client once a request is done.
#[derive(Debug)]
pub(crate) enum Reply {
    /// Send no reply, because the client has set no-wait.
    None,
    /// Reply with this method.
    Method(Method),
    /// Build the reply method from the session's [`Answer`] to the request.
    ByAnswer,
    /// Forget the consumer with this tag, and reply with basic.cancel-ok unless the client has set
    /// no-wait.
    Cancelled {
        consumer_tag: ShortStr,
        no_wait: bool,
    },
}

impl Reply {
    /// Builds the reply from the session's [`Answer`] to the request, or sends none if the client
    /// has set no-wait.
    pub(super) fn by_answer_unless(no_wait: bool) -> Self {
        if no_wait { Self::None } else { Self::ByAnswer }
    }

    /// Replies with `method`, unless the client has set no-wait.
    pub(super) fn method_unless(no_wait: bool, method: Method) -> Self {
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
    pub(super) fn ask(&mut self, client: &mut Client, request: Request<'_>, reply: Reply) {
        client.session.request(self.id, request);
        self.waiting = Some(reply);
    }

    /// Handles the session's answer to the request that the channel waits for: sends the client its
    /// reply method, or returns a refusal as a fault.
    pub(super) fn on_answer(
        &mut self,
        client: &mut Client,
        result: Result<Answer, Refusal>,
    ) -> Result<(), Fault> {
        let Some(reply) = self.waiting.take() else {
            return Ok(());
        };
        let answer = result.map_err(|refusal| Fault::from(refusal).of(self.method_id))?;

        // A declared queue is remembered even if the client gets no reply.
        if let Answer::Queue { name, .. } = &answer {
            self.last_queue = Some(name.clone());
        }

        let method = match reply {
            Reply::None => None,
            Reply::Method(method) => Some(method),
            Reply::ByAnswer => reply_method(&answer),
            Reply::Cancelled {
                consumer_tag,
                no_wait,
            } => {
                self.consumers.remove(&consumer_tag);
                (!no_wait).then_some(Method::BasicCancelOk { consumer_tag })
            }
        };
        if let Some(method) = method {
            client.reply(self.id.number, &method);
        }
        Ok(())
    }
}

/// Converts the session's answer to the reply method for the client. `None` for `Answer::Done`,
/// which has no data to report.
fn reply_method(answer: &Answer) -> Option<Method> {
    match answer {
        Answer::Queue {
            name,
            ready,
            consumers,
            ..
        } => Some(Method::QueueDeclareOk {
            queue: ShortStr::cut(name),
            message_count: saturating_u32(*ready),
            consumer_count: saturating_u32(*consumers),
        }),
        Answer::Purged(messages) => Some(Method::QueuePurgeOk {
            message_count: saturating_u32(*messages),
        }),
        Answer::Deleted(messages) => Some(Method::QueueDeleteOk {
            message_count: saturating_u32(*messages),
        }),
        Answer::Empty => Some(Method::BasicGetEmpty {}),
        Answer::Done => None,
    }
}
