//! What a channel waits for. Frames that arrive meanwhile are held until the answer has come.

use warren_codec::amqp091::{Fault, Method, ShortStr};

use super::Channel;
use super::client::Client;
use warren_runtime::session::{Answer, Progress, Refusal};

/// What a channel waits for. A channel waits for at most one thing at a time.
#[derive(Debug)]
pub(crate) enum Waiting {
    /// The session's answer to a request.
    Session(Reply),
    /// basic.qos has lowered the channel-wide prefetch limit, and is answered once all queues have applied their lower
    /// allowances.
    Prefetch,
}

/// How to answer the client once a request is done.
#[derive(Debug)]
pub(crate) enum Reply {
    /// Send no reply, because the client has set no-wait.
    None,
    /// Reply with this method.
    Method(Method),
    /// Build the reply method from the session's [`Answer`] to the request.
    ByAnswer,
}

impl Reply {
    /// Builds the reply from the session's [`Answer`] to the request, or sends none if the client has set no-wait.
    pub(super) fn unless(no_wait: bool) -> Self {
        if no_wait { Self::None } else { Self::ByAnswer }
    }

    /// Replies with `method`, unless the client has set no-wait.
    pub(super) fn with(method: Method, no_wait: bool) -> Self {
        if no_wait { Self::None } else { Self::Method(method) }
    }
}

fn saturating_u32(count: u64) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

impl Channel {
    /// Answers the client if the request is done, otherwise makes the channel wait.
    pub(super) fn proceed(&mut self, client: &mut Client, progress: Progress, reply: Reply) {
        match client.session.wait_for(self.id, progress) {
            None => self.waiting = Some(Waiting::Session(reply)),
            Some(answer) => self.answer(client, answer, reply),
        }
    }

    fn answer(&mut self, client: &mut Client, answer: Answer, reply: Reply) {
        let by_answer = match answer {
            Answer::Queue { name, ready, consumers } => {
                let method = Method::QueueDeclareOk {
                    queue: ShortStr::cut(&name),
                    message_count: saturating_u32(ready),
                    consumer_count: saturating_u32(consumers),
                };
                self.last_queue = Some(name);
                Some(method)
            }
            Answer::Purged(messages) => Some(Method::QueuePurgeOk { message_count: saturating_u32(messages) }),
            Answer::Deleted(messages) => Some(Method::QueueDeleteOk { message_count: saturating_u32(messages) }),
            Answer::Empty(group, kind) => {
                self.ledger.got_nothing(&mut client.session, group, kind);
                Some(Method::BasicGetEmpty {})
            }
            Answer::Cancelled { consumer, tag } => {
                self.consumers.remove(&*tag);
                self.release_allowance(client, consumer);
                None
            }
            Answer::Attached | Answer::Changed => None,
        };
        let method = match reply {
            Reply::None => None,
            Reply::Method(method) => Some(method),
            Reply::ByAnswer => by_answer,
        };
        if let Some(method) = method {
            client.reply(self.id.number, &method);
        }
    }

    /// Handles the result of the request that the channel waits for.
    pub(crate) fn on_answer(&mut self, client: &mut Client, result: Result<Answer, Refusal>) -> Result<(), Fault> {
        if let Some(Waiting::Session(reply)) = self.waiting.take() {
            let answer = result.map_err(|refusal| Fault::from(refusal).of(self.method))?;
            self.answer(client, answer, reply);
        }
        Ok(())
    }
}
