//! What a channel waits for. Frames that arrive meanwhile are held until the answer has come.

use warren_codec::amqp091::{Fault, Method, ShortStr};
use warren_core::metadata::Outcome;
use warren_core::name::QueueName;
use warren_core::queue::client::{QueueNotice, RequestKind};

use super::Channel;
use super::client::Client;
use crate::session::{Answer, Operation, Progress, Refusal};

/// What a channel waits for. A channel waits for at most one thing at a time.
#[derive(Debug)]
pub(crate) enum Waiting {
    /// The answer of a queue or of the metadata group to a request.
    Session(Operation, Reply),
    /// basic.qos has lowered the channel-wide prefetch limit, and is answered once all queues have applied their lower
    /// allowances.
    Prefetch,
    /// Another node has to say whether a requester of direct replies still exists.
    PseudoQueue { queue: QueueName, no_wait: bool },
    /// channel.open waits for the user's channel counts from the other nodes, to enforce the user's channel limit.
    ChannelCount,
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
        match progress {
            Progress::Pending(operation) => self.waiting = Some(Waiting::Session(operation, reply)),
            Progress::Done(answer) => self.answer(client, answer, reply),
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
            Answer::Purged(messages) => Some(Method::QueuePurgeOk {
                message_count: saturating_u32(messages),
            }),
            Answer::Deleted(messages) => Some(Method::QueueDeleteOk {
                message_count: saturating_u32(messages),
            }),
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

    /// Takes the operation that the channel waits for. `None` if it waits for something else or nothing.
    pub(super) fn take_operation(&mut self) -> Option<(Operation, Reply)> {
        match self.waiting.take() {
            Some(Waiting::Session(operation, reply)) => Some((operation, reply)),
            waiting => {
                self.waiting = waiting;
                None
            }
        }
    }

    /// A queue has answered a request of this channel, was deleted, or did not answer in time.
    pub(crate) fn on_answer(&mut self, client: &mut Client, notice: &QueueNotice) -> Result<(), Fault> {
        let (QueueNotice::Answer(_, asked, _)
        | QueueNotice::Ended(_, asked)
        | QueueNotice::Crashed(_, asked)
        | QueueNotice::TimedOut(_, asked)) = notice
        else {
            return Ok(());
        };
        match asked {
            RequestKind::Use => return Ok(()),
            RequestKind::Allow(consumer) => {
                self.on_allowance_applied(client, *consumer);
                return Ok(());
            }
            RequestKind::Attach(_)
            | RequestKind::Cancel(_)
            | RequestKind::Get
            | RequestKind::Purge
            | RequestKind::Stat
            | RequestKind::Delete => {}
        }
        let Some((operation, reply)) = self.take_operation() else {
            return Ok(());
        };
        let progress = client.session.on_notice(self.id, operation, notice);
        self.proceed(client, progress.map_err(|refusal| self.fault(refusal))?, reply);
        Ok(())
    }

    /// The outcome of a metadata change that this channel has proposed. `None`: the metadata group did not answer in
    /// time.
    pub(crate) fn on_outcome(&mut self, client: &mut Client, outcome: Option<Outcome>) -> Result<(), Fault> {
        let Some((operation, reply)) = self.take_operation() else {
            return Ok(());
        };
        let progress = client.session.on_outcome(self.id, operation, outcome);
        self.proceed(client, progress.map_err(|refusal| self.fault(refusal))?, reply);
        Ok(())
    }

    /// Continues a waiting basic.get once all connections of this node have read what their clients had sent. See
    /// [`crate::session::catch_up`].
    pub(crate) fn on_caught_up(&mut self, client: &mut Client) {
        if let Some((operation, reply)) = self.take_operation() {
            let progress = client.session.on_caught_up(self.id, operation);
            self.proceed(client, progress, reply);
        }
    }

    /// Converts the session's refusal to a protocol error that names the method for which the channel was waiting.
    fn fault(&self, refusal: Refusal) -> Fault {
        Fault::from(refusal).of(self.method)
    }
}
