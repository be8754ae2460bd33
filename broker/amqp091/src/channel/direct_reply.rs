//! Direct reply-to on a channel: consumes replies, and writes the channel's reply-to name into requests. See
//! [`warren_runtime::direct_reply`].

use bytes::Bytes;
use warren_codec::amqp091::{Fault, Method, ReplyCode, ShortStr, output};
use warren_core::message::Message;
use warren_core::model::with_reply_to;

use super::Channel;
use super::client::Client;
use super::consume::{Consume, consumer_tag};
use warren_runtime::direct_reply::{AcceptedReply, QUEUE, Registration, is_reply_name};
use warren_runtime::session::replies::no_reply_consumer;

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
    /// basic.consume from `amq.rabbitmq.reply-to`.
    pub(super) fn consume_replies(&mut self, client: &mut Client, consume: &Consume) -> Result<(), Fault> {
        self.check_tag(&consume.consumer_tag)?;
        if !consume.no_ack {
            return Err(precondition("reply consumer cannot acknowledge"));
        }
        if self.replies.is_some() {
            return Err(precondition("reply consumer already set"));
        }
        let tag = consumer_tag(client, &consume.consumer_tag);
        let registration = client.session.consume_replies(self.id);
        self.replies = Some(Replies { tag: tag.clone(), name: registration.token.name(), registration });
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
        let Ok(mut message) = Message::read(&reply.payload) else {
            return;
        };
        message.sent_ms = client.session.sent_ms();
        output::put_deliver(
            client.session.output_mut(),
            self.id.number,
            replies.tag.as_bytes(),
            self.ledger.next_tag(),
            false,
            b"",
            replies.name.as_bytes(),
            &message.encoded_properties(None),
            message.body(&reply.payload),
            client.frame_max,
        );
        client.session.track_reply(guard);
    }
}
