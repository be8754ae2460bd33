//! basic.consume, basic.cancel, deliveries to the client, and their settlement.

use warren_codec::amqp091::{Exception, Method, ReplyCode, ShortStr, output};
use warren_directory::direct_reply::{REPLY_TO_QUEUE, Registration};
use warren_proto::record::Outcome;
use warren_session::session::consume::ConsumeOptions;
use warren_session::session::{Deliverable, Refusal, Request, TagSelection};

use super::Channel;
use super::client::ConnectionContext;
use super::waiting::{PendingReply, saturating_u32};

/// The channel's consumer of `amq.rabbitmq.reply-to`, which gets replies directly, without a queue.
/// See [`warren_directory::direct_reply`].
#[derive(Debug)]
pub(super) struct DirectReplyConsumer {
    tag: ShortStr,
    /// Routes replies to this channel until it is dropped.
    registration: Registration,
    /// The reply-to name that replaces `amq.rabbitmq.reply-to` in requests.
    pub(super) reply_to_name: String,
}

impl Channel {
    /// Starts a consumer with the tag that the client has chosen, or with a generated one.
    pub(super) fn start_consumer(
        &mut self,
        client: &mut ConnectionContext,
        queue: &str,
        tag: &ShortStr,
        consume: ConsumeOptions,
        no_wait: bool,
    ) -> Result<(), Exception> {
        if self.consumer_ids_by_tag.contains_key(tag) || self.is_reply_consumer(tag) {
            let text = format!("attempt to reuse consumer tag '{tag}'");
            return Err(Exception::new(ReplyCode::NotAllowed, text));
        }
        let tag = if tag.is_empty() {
            ShortStr::truncated(&client.session.random_name("amq.ctag-"))
        } else {
            tag.detach()
        };
        if queue == REPLY_TO_QUEUE {
            return self.start_reply_consumer(client, tag, &consume, no_wait);
        }

        let queue = self.resolve_queue_name(queue)?;
        let id = client.session.consume(self.id, &queue, &tag, consume)?;
        let consume_ok = Method::BasicConsumeOk {
            consumer_tag: tag.clone(),
        };
        self.consumer_ids_by_tag.insert(tag, id);
        self.pending_reply = Some(PendingReply::method_unless_no_wait(no_wait, consume_ok));
        Ok(())
    }

    fn is_reply_consumer(&self, tag: &ShortStr) -> bool {
        self.reply_consumer
            .as_ref()
            .is_some_and(|replies| replies.tag == *tag)
    }

    /// Starts the channel's consumer of direct replies. It has no queue, so the client is answered
    /// at once.
    fn start_reply_consumer(
        &mut self,
        client: &mut ConnectionContext,
        tag: ShortStr,
        consume: &ConsumeOptions,
        no_wait: bool,
    ) -> Result<(), Exception> {
        if !consume.no_ack {
            return Err(Exception::new(
                ReplyCode::PreconditionFailed,
                "reply consumer cannot acknowledge",
            ));
        }
        if self.reply_consumer.is_some() {
            return Err(Exception::new(
                ReplyCode::PreconditionFailed,
                "reply consumer already set",
            ));
        }

        let registration = client.session.consume_direct_replies(self.id);
        self.reply_consumer = Some(DirectReplyConsumer {
            tag: tag.clone(),
            reply_to_name: registration.token.to_reply_name(),
            registration,
        });
        if !no_wait {
            let consume_ok = Method::BasicConsumeOk { consumer_tag: tag };
            client.send_method(self.id.number, &consume_ok);
        }
        Ok(())
    }

    /// Handles basic.cancel: asks the session to end the consumer with this tag.
    pub(super) fn cancel_consumer(
        &mut self,
        client: &mut ConnectionContext,
        tag: &ShortStr,
        no_wait: bool,
    ) {
        if self.is_reply_consumer(tag) {
            self.reply_consumer = None;
        }

        // An unknown tag is no error, and no consumer has the id 0.
        let id = self.consumer_ids_by_tag.get(tag).copied().unwrap_or(0);
        let reply = PendingReply::CancelOk {
            consumer_tag: tag.detach(),
            no_wait,
        };
        self.start_request(client, Request::CancelConsumer(id), reply);
    }

    /// Tells the client with basic.cancel that the broker has ended a consumer. If the client does
    /// not support that method, and the consumer has ended with an `error` such as a timeout, the
    /// error is returned as an exception instead.
    pub(crate) fn on_consumer_ended(
        &mut self,
        client: &mut ConnectionContext,
        tag: &str,
        error: Option<Refusal>,
    ) -> Result<(), Exception> {
        if self.consumer_ids_by_tag.remove(tag).is_none() {
            return Ok(());
        }
        if !client.capabilities.consumer_cancel_notify {
            return match error {
                Some(refusal) => Err(refusal.into()),
                None => Ok(()),
            };
        }
        // basic.cancel has no room for a reason.
        if let Some(refusal) = error {
            let reason = format!("consumer '{tag}': {}", refusal.text);
            client
                .session
                .log_channel_error("consumer cancelled", self.id.number, reason);
        }
        let cancel = Method::BasicCancel {
            consumer_tag: ShortStr::truncated(tag),
            no_wait: true,
        };
        client.send_method(self.id.number, &cancel);
        Ok(())
    }

    /// Sends a message to a consumer, or as the answer to basic.get. Drops a direct reply for a
    /// cancelled consumer.
    pub(super) fn deliver(&mut self, client: &mut ConnectionContext, parcel: Deliverable) {
        // Set for the answer to basic.get: the number of messages that remain in the queue.
        let mut message_count = None;
        // Set for a direct reply.
        let mut reply_consumer = None;
        match &parcel {
            Deliverable::Delivery(_) => {}
            Deliverable::GetOk { ready_count, .. } => {
                message_count = Some(saturating_u32(*ready_count))
            }
            Deliverable::DirectReply(accepted) => match &self.reply_consumer {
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
                    Some(replies) => (
                        replies.tag.as_bytes(),
                        &[][..],
                        replies.reply_to_name.as_bytes(),
                    ),
                    None => (consumer.as_bytes(), content.exchange, content.routing_key),
                };
                let is_redelivered = content.attempt.is_redelivered;
                let properties = content.encoded_properties();
                let body = content.body();
                if let Some(message_count) = message_count {
                    self.pending_reply = None;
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
        client: &mut ConnectionContext,
        tag: u64,
        multiple: bool,
        outcome: Outcome,
    ) -> Result<(), Exception> {
        let tags = match (multiple, tag) {
            (false, _) => TagSelection::One(tag),
            (true, 0) => TagSelection::All,
            (true, _) => TagSelection::UpTo(tag),
        };
        Ok(client.session.settle(self.id, tags, outcome, None)?)
    }
}
