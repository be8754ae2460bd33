//! Direct reply-to on a channel: consumes replies, and writes the channel's reply-to name into requests. See
//! [`crate::direct_reply`].

use bytes::Bytes;
use warren_codec::amqp091::{Fault, Method, ReplyCode, ShortStr, output};
use warren_core::model::with_reply_to;
use warren_core::name::QueueName;

use super::Channel;
use super::client::Client;
use super::consume::{Consume, consumer_tag};
use super::waiting::{Reply, Waiting};
use crate::direct_reply::{AcceptedReply, QUEUE, Registration, Token, is_reply_name};
use crate::session::replies::{Requester, no_reply_consumer};
use crate::session::{Answer, Effect, Progress};

/// The channel's consumer of direct replies.
#[derive(Debug)]
pub(super) struct Replies {
    pub(super) tag: ShortStr,
    registration: Registration,
    /// The reply-to name that replaces `amq.rabbitmq.reply-to` in requests.
    name: String,
}

fn precondition(text: &str) -> Fault {
    Fault::new(ReplyCode::PreconditionFailed, text)
}

/// Whether this name belongs to direct reply-to and not to a real queue.
pub(super) fn is_pseudo_queue(name: &str) -> bool {
    name == QUEUE || is_reply_name(name)
}

impl Channel {
    /// basic.consume from `amq.rabbitmq.reply-to`. Needs no permission: the client only reads what is sent to itself.
    pub(super) fn consume_replies(&mut self, client: &mut Client, consume: &Consume) -> Result<(), Fault> {
        self.check_tag(&consume.consumer_tag)?;
        if !consume.no_ack {
            return Err(precondition("reply consumer cannot acknowledge"));
        }
        if self.replies.is_some() {
            return Err(precondition("reply consumer already set"));
        }
        let tag = consumer_tag(client, &consume.consumer_tag);
        let session = &mut client.session;
        let token = Token {
            session: session.id,
            channel: self.id.number,
            secret: session.random_bytes(),
        };
        self.replies = Some(Replies {
            tag: tag.clone(),
            registration: session.replies.register(token, session.vhost.clone(), self.id),
            name: token.name(),
        });
        if !consume.no_wait {
            client.reply(self.id.number, &Method::BasicConsumeOk { consumer_tag: tag });
        }
        Ok(())
    }

    /// Whether the consumer of direct replies has this consumer tag.
    pub(super) fn consumes_replies_as(&self, tag: &ShortStr) -> bool {
        self.replies.as_ref().is_some_and(|replies| replies.tag == *tag)
    }

    /// The properties of a request, with `reply_to` replaced by this channel's reply-to name.
    pub(super) fn with_own_reply_to(&self, properties: &Bytes) -> Result<Bytes, Fault> {
        let replies = self.replies.as_ref().ok_or_else(no_reply_consumer)?;
        Ok(with_reply_to(properties, &replies.name)?)
    }

    /// Sends a reply to the client, unless it has cancelled its consumer.
    pub(crate) fn deliver_reply(&mut self, client: &mut Client, accepted: AcceptedReply) {
        let AcceptedReply { reply, guard, .. } = accepted;
        let Some(replies) = &self.replies else { return };
        if replies.registration.token != reply.token {
            return;
        }
        output::put_deliver(
            &mut client.output,
            self.id.number,
            replies.tag.as_bytes(),
            self.ledger.next_tag(),
            false,
            b"",
            replies.name.as_bytes(),
            &reply.properties,
            reply.body,
            client.frame_max,
        );
        client.track_reply(guard);
    }

    /// queue.declare, passive or not, of `amq.rabbitmq.reply-to` or a generated reply-to name. Repliers use it to find
    /// out whether the requester is still there: succeeds if so, otherwise fails with 404.
    pub(super) fn declare_pseudo_queue(
        &mut self,
        client: &mut Client,
        name: QueueName,
        no_wait: bool,
    ) -> Result<(), Fault> {
        let requester = match Token::parse(&name) {
            None if &*name == QUEUE => Requester::Here,
            None => Requester::Gone,
            Some(token) => {
                let requester = client.session.find_requester(&token);
                if requester == Requester::Elsewhere {
                    client.session.effects.push(Effect::AskReply(self.id, token));
                }
                requester
            }
        };
        match requester {
            Requester::Here => self.answer_pseudo_queue(client, name, no_wait),
            Requester::Gone => return Err(client.session.no_queue(&name).into()),
            Requester::Elsewhere => self.waiting = Some(Waiting::PseudoQueue { queue: name, no_wait }),
        }
        Ok(())
    }

    fn answer_pseudo_queue(&mut self, client: &mut Client, name: QueueName, no_wait: bool) {
        let answer = Answer::Queue {
            name,
            ready: 0,
            consumers: 1,
        };
        self.proceed(client, Progress::Done(answer), Reply::unless(no_wait));
    }

    /// Answers the waiting queue.declare once the requester's node has reported whether the requester still exists.
    /// After a timeout, `exists` is false.
    pub(crate) fn on_pseudo_queue_found(&mut self, client: &mut Client, name: &str, exists: bool) -> Result<(), Fault> {
        match self.waiting.take() {
            Some(Waiting::PseudoQueue { queue, no_wait }) if *queue == *name => {
                if !exists {
                    return Err(Fault::from(client.session.no_queue(&queue)).of(self.method));
                }
                self.answer_pseudo_queue(client, queue, no_wait);
            }
            waiting => self.waiting = waiting,
        }
        Ok(())
    }
}
