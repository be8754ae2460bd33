//! basic.consume, basic.cancel, deliveries to the client, and their settlement.

use warren_codec::amqp091::{Fault, Method, ReplyCode, ShortStr, output};
use warren_directory::direct_reply::{QUEUE, Registration};
use warren_proto::record::Outcome;
use warren_session::session::consume::Consume;
use warren_session::session::{Parcel, Refusal, Request, Tags};

use super::Channel;
use super::client::Client;
use super::waiting::{Reply, saturating_u32};

/// The channel's consumer of `amq.rabbitmq.reply-to`, which gets replies directly, without a queue.
/// See [`warren_directory::direct_reply`].
#[derive(Debug)]
pub(super) struct ReplyConsumer {
    tag: ShortStr,
    /// Routes replies to this channel until it is dropped.
    registration: Registration,
    /// The reply-to name that replaces `amq.rabbitmq.reply-to` in requests.
    pub(super) name: String,
}

impl Channel {
    /// Starts a consumer with the tag that the client has chosen, or with a generated one.
    pub(super) fn consume(
        &mut self,
        client: &mut Client,
        queue: &str,
        tag: &ShortStr,
        consume: Consume,
        no_wait: bool,
    ) -> Result<(), Fault> {
        if self.consumers.contains_key(tag) || self.is_reply_consumer(tag) {
            let text = format!("attempt to reuse consumer tag '{tag}'");
            return Err(Fault::new(ReplyCode::NotAllowed, text));
        }
        let tag = if tag.is_empty() {
            ShortStr::cut(&client.session.random_name("amq.ctag-"))
        } else {
            tag.detach()
        };
        if queue == QUEUE {
            return self.consume_replies(client, tag, &consume, no_wait);
        }

        let queue = self.queue_name(queue)?;
        let id = client.session.consume(self.id, &queue, &tag, consume)?;
        let consume_ok = Method::BasicConsumeOk {
            consumer_tag: tag.clone(),
        };
        self.consumers.insert(tag, id);
        self.waiting = Some(Reply::method_unless(no_wait, consume_ok));
        Ok(())
    }

    fn is_reply_consumer(&self, tag: &ShortStr) -> bool {
        self.reply_consumer
            .as_ref()
            .is_some_and(|replies| replies.tag == *tag)
    }

    /// Starts the channel's consumer of direct replies. It has no queue, so the client is answered
    /// at once.
    fn consume_replies(
        &mut self,
        client: &mut Client,
        tag: ShortStr,
        consume: &Consume,
        no_wait: bool,
    ) -> Result<(), Fault> {
        if !consume.no_ack {
            return Err(Fault::new(
                ReplyCode::PreconditionFailed,
                "reply consumer cannot acknowledge",
            ));
        }
        if self.reply_consumer.is_some() {
            return Err(Fault::new(
                ReplyCode::PreconditionFailed,
                "reply consumer already set",
            ));
        }

        let registration = client.session.consume_replies(self.id);
        self.reply_consumer = Some(ReplyConsumer {
            tag: tag.clone(),
            name: registration.token.name(),
            registration,
        });
        if !no_wait {
            let consume_ok = Method::BasicConsumeOk { consumer_tag: tag };
            client.reply(self.id.number, &consume_ok);
        }
        Ok(())
    }

    /// Handles basic.cancel: asks the session to end the consumer with this tag.
    pub(super) fn cancel(&mut self, client: &mut Client, tag: &ShortStr, no_wait: bool) {
        if self.is_reply_consumer(tag) {
            self.reply_consumer = None;
        }

        // An unknown tag is no error, and no consumer has the id 0.
        let id = self.consumers.get(tag).copied().unwrap_or(0);
        let reply = Reply::Cancelled {
            consumer_tag: tag.detach(),
            no_wait,
        };
        self.ask(client, Request::Cancel(id), reply);
    }

    /// Tells the client with basic.cancel that the broker has ended a consumer. If the client does
    /// not support that method, and the consumer has ended with an `error` such as a timeout, the
    /// error is returned as a fault instead.
    pub(crate) fn on_consumer_ended(
        &mut self,
        client: &mut Client,
        tag: &str,
        error: Option<Refusal>,
    ) -> Result<(), Fault> {
        if self.consumers.remove(tag).is_none() {
            return Ok(());
        }
        if !client.capabilities.consumer_cancel_notify {
            return match error {
                Some(refusal) => Err(refusal.into()),
                None => Ok(()),
            };
        }
        let cancel = Method::BasicCancel {
            consumer_tag: ShortStr::cut(tag),
            no_wait: true,
        };
        client.reply(self.id.number, &cancel);
        Ok(())
    }

    /// Sends a message to a consumer, or as the answer to basic.get. Drops a direct reply for a
    /// cancelled consumer.
    pub(super) fn deliver(&mut self, client: &mut Client, parcel: Parcel) {
        // Set for the answer to basic.get: the number of messages that remain in the queue.
        let mut message_count = None;
        // Set for a direct reply.
        let mut reply_consumer = None;
        match &parcel {
            Parcel::Delivery(_) => {}
            Parcel::Got { ready, .. } => message_count = Some(saturating_u32(*ready)),
            Parcel::Reply(accepted) => match &self.reply_consumer {
                Some(replies) if replies.registration.token == accepted.reply.token => {
                    reply_consumer = Some(replies);
                }
                _ => return,
            },
        }

        let number = self.id.number;
        let frame_max = client.frame_max;
        client
            .session
            .deliver(self.id, parcel, |out, consumer, tag, content| {
                let (consumer, exchange, key) = match reply_consumer {
                    Some(replies) => (replies.tag.as_bytes(), &[][..], replies.name.as_bytes()),
                    None => (consumer.as_bytes(), content.exchange, content.routing_key),
                };
                let is_redelivered = content.attempt.is_redelivered;
                let properties = content.properties();
                let body = content.body();
                if let Some(message_count) = message_count {
                    self.waiting = None;
                    output::put_get_ok(
                        out,
                        number,
                        tag,
                        is_redelivered,
                        exchange,
                        key,
                        message_count,
                        &properties,
                        body,
                        frame_max,
                    );
                } else {
                    output::put_deliver(
                        out,
                        number,
                        consumer,
                        tag,
                        is_redelivered,
                        exchange,
                        key,
                        &properties,
                        body,
                        frame_max,
                    );
                }
            });
    }

    /// Settles the delivery with this tag or, with `multiple`, all deliveries up to it. The tag 0
    /// with `multiple` stands for all unsettled deliveries.
    pub(super) fn settle(
        &self,
        client: &mut Client,
        tag: u64,
        multiple: bool,
        outcome: Outcome,
    ) -> Result<(), Fault> {
        let tags = match (multiple, tag) {
            (false, _) => Tags::One(tag),
            (true, 0) => Tags::All,
            (true, _) => Tags::Through(tag),
        };
        Ok(client.session.settle(self.id, tags, outcome, None)?)
    }
}
