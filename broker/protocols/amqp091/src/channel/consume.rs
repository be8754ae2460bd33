//! basic.consume, basic.cancel, deliveries to the client, and their settlement.

use warren_codec::amqp091::{Fault, Method, ReplyCode, ShortStr, output};
use warren_directory::direct_reply::{QUEUE, Registration};
use warren_proto::record::Outcome;
use warren_session::session::consume::Consume;
use warren_session::session::{Parcel, Refusal, Request, Tags};

use super::Channel;
use super::client::Client;
use super::waiting::{Reply, saturating_u32};

/// The channel's consumer of direct replies. See [`warren_directory::direct_reply`].
#[derive(Debug)]
pub(super) struct Replies {
    tag: ShortStr,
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
        if self.consumers.contains_key(tag)
            || self
                .replies
                .as_ref()
                .is_some_and(|replies| replies.tag == *tag)
        {
            return Err(Fault::new(
                ReplyCode::NotAllowed,
                format!("attempt to reuse consumer tag '{tag}'"),
            ));
        }
        let tag = if tag.is_empty() {
            ShortStr::cut(&client.session.random_name("amq.ctag-"))
        } else {
            tag.detach()
        };
        let reply = Method::BasicConsumeOk {
            consumer_tag: tag.clone(),
        };
        if queue != QUEUE {
            let id = client
                .session
                .consume(self.id, &self.queue_name(queue)?, &tag, consume)?;
            self.consumers.insert(tag, id);
            self.waiting = Some(Reply::with(reply, no_wait));
            return Ok(());
        }
        if !consume.no_ack {
            return Err(Fault::new(
                ReplyCode::PreconditionFailed,
                "reply consumer cannot acknowledge",
            ));
        }
        if self.replies.is_some() {
            return Err(Fault::new(
                ReplyCode::PreconditionFailed,
                "reply consumer already set",
            ));
        }
        let registration = client.session.consume_replies(self.id);
        self.replies = Some(Replies {
            tag,
            name: registration.token.name(),
            registration,
        });
        if !no_wait {
            client.reply(self.id.number, &reply);
        }
        Ok(())
    }

    pub(super) fn cancel(&mut self, client: &mut Client, tag: &ShortStr, no_wait: bool) {
        self.replies.take_if(|replies| replies.tag == *tag);
        // An unknown tag is no error, and no consumer has the id 0.
        let id = self.consumers.get(tag).copied().unwrap_or(0);
        self.ask(
            client,
            Request::Cancel(id),
            Reply::Cancelled {
                consumer_tag: tag.detach(),
                no_wait,
            },
        );
    }

    /// Tells the client that the broker has ended a consumer. After a timeout, a client that cannot
    /// be told loses its channel.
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
            return error.map_or(Ok(()), |refusal| Err(refusal.into()));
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
        let (ready, replies) = match (&parcel, &self.replies) {
            (Parcel::Delivery(_), _) => (None, None),
            (Parcel::Got { ready, .. }, _) => (Some(saturating_u32(*ready)), None),
            (Parcel::Reply(it), Some(replies)) if replies.registration.token == it.reply.token => {
                (None, Some(replies))
            }
            (Parcel::Reply(_), _) => return,
        };
        let number = self.id.number;
        let frame_max = client.frame_max;
        client
            .session
            .deliver(self.id, parcel, |out, consumer, tag, content| {
                let (consumer, exchange, key) = match replies {
                    Some(replies) => (replies.tag.as_bytes(), &[][..], replies.name.as_bytes()),
                    None => (consumer.as_bytes(), content.exchange, content.routing_key),
                };
                let again = content.attempt.is_redelivered;
                let properties = content.properties();
                let body = content.body();
                if let Some(ready) = ready {
                    self.waiting = None;
                    output::put_get_ok(
                        out,
                        number,
                        tag,
                        again,
                        exchange,
                        key,
                        ready,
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
                        again,
                        exchange,
                        key,
                        &properties,
                        body,
                        frame_max,
                    );
                }
            });
    }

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
