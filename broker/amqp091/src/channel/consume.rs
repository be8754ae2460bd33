//! basic.consume, basic.cancel, basic.get, deliveries to the client, and their settlement.

use warren_codec::amqp091::{Fault, Method, ReplyCode, ShortStr, Table, output};
use warren_proto::record::{Delivery, Outcome as Settlement};

use super::Channel;
use super::client::Client;
use super::waiting::Reply;
use warren_runtime::direct_reply::QUEUE;
use warren_runtime::session::{Got, Refusal, Tags, consume};

/// The arguments of basic.consume.
pub(super) struct Consume {
    pub(super) queue: ShortStr,
    pub(super) consumer_tag: ShortStr,
    pub(super) no_ack: bool,
    pub(super) exclusive: bool,
    pub(super) no_wait: bool,
    pub(super) arguments: Table,
}

impl Channel {
    pub(super) fn consume(&mut self, client: &mut Client, consume: Consume) -> Result<(), Fault> {
        if *consume.queue == *QUEUE {
            return self.consume_replies(client, &consume);
        }
        self.check_tag(&consume.consumer_tag)?;
        let queue = self.queue_name(&consume.queue)?;
        let tag = consumer_tag(client, &consume.consumer_tag);
        let wanted = consume::Consume {
            has_link_credit: false,
            no_ack: consume.no_ack,
            exclusive: consume.exclusive,
            prefetch: self.prefetch,
            is_mover: false,
            arguments: consume.arguments,
            expressions: bytes::Bytes::new(),
        };
        let consumer = client.session.check_consumer(self.id, &queue, wanted)?;
        let id = consumer.id;
        let allowance = match consumer.is_limited() {
            true => self.first_allowance(client, id, consumer.queue.group),
            false => None,
        };
        self.consumers.insert(tag.clone(), id);
        let progress = client.session.attach(self.id, &tag, consumer, allowance);
        let reply = Reply::with(Method::BasicConsumeOk { consumer_tag: tag }, consume.no_wait);
        self.proceed(client, progress, reply);
        Ok(())
    }

    /// Refuses (530, not-allowed) a consumer tag that is already in use on this channel.
    pub(super) fn check_tag(&self, tag: &ShortStr) -> Result<(), Fault> {
        if self.consumers.contains_key(tag) || self.consumes_replies_as(tag) {
            let text = format!("attempt to reuse consumer tag '{tag}'");
            return Err(Fault::new(ReplyCode::NotAllowed, text));
        }
        Ok(())
    }

    pub(super) fn cancel(&mut self, client: &mut Client, tag: &ShortStr, no_wait: bool) {
        if self.consumes_replies_as(tag) {
            self.replies = None;
        }
        let reply = Method::BasicCancelOk { consumer_tag: tag.detach() };
        if let Some(progress) = self.consumers.get(tag).and_then(|id| client.session.cancel(*id)) {
            self.proceed(client, progress, Reply::with(reply, no_wait));
        } else if !no_wait {
            client.reply(self.id.number, &reply);
        }
    }

    /// Frees an ended consumer's share of the channel-wide prefetch limit for the others.
    pub(super) fn release_allowance(&mut self, client: &mut Client, consumer: u32) {
        self.window.remove(consumer);
        self.schedule_rebalance(client);
    }

    /// Tells the client that the broker has ended a consumer. After a timeout, a client that cannot be told loses its
    /// channel.
    pub(crate) fn on_consumer_ended(
        &mut self,
        client: &mut Client,
        consumer: u32,
        tag: &str,
        timeout: Option<Refusal>,
    ) -> Result<(), Fault> {
        self.release_allowance(client, consumer);
        if self.consumers.remove(tag).is_none() {
            return Ok(());
        }
        if !client.capabilities.consumer_cancel_notify {
            return timeout.map_or(Ok(()), |refusal| Err(refusal.into()));
        }
        let cancel = Method::BasicCancel { consumer_tag: ShortStr::cut(tag), no_wait: true };
        client.reply(self.id.number, &cancel);
        Ok(())
    }

    pub(super) fn get(&mut self, client: &mut Client, queue: &str, no_ack: bool) -> Result<(), Fault> {
        let queue = self.queue_name(queue)?;
        let progress = client.session.get(self.id, &queue, no_ack)?;
        self.proceed(client, progress, Reply::ByAnswer);
        Ok(())
    }

    /// Sends a message to one of this channel's consumers.
    pub(crate) fn deliver(&mut self, client: &mut Client, delivery: &Delivery) {
        let needs_settlement = self.ledger.deliver(&mut client.session, delivery, |output, consumer, tag, content| {
            output::put_deliver(
                output,
                self.id.number,
                consumer.tag.as_bytes(),
                tag,
                delivery.redelivered,
                content.exchange,
                content.routing_key,
                &content.properties(),
                content.body(),
                client.frame_max,
            );
        });
        if needs_settlement && self.window.is_on() {
            self.window.delivered(delivery.consumer);
        }
    }

    /// Sends the message that a queue has returned for this channel's basic.get.
    pub(crate) fn got(&mut self, client: &mut Client, got: &Got) {
        let Some((tag, content)) = self.ledger.got(&mut client.session, got) else {
            return;
        };
        self.waiting = None;
        output::put_get_ok(
            client.session.output_mut(),
            self.id.number,
            tag,
            got.delivery.redelivered,
            content.exchange,
            content.routing_key,
            u32::try_from(got.ready).unwrap_or(u32::MAX),
            &content.properties(),
            content.body(),
            client.frame_max,
        );
    }

    pub(super) fn settle(
        &mut self,
        client: &mut Client,
        tag: u64,
        multiple: bool,
        outcome: Settlement,
    ) -> Result<(), Fault> {
        let tags = match (multiple, tag) {
            (false, _) => Tags::One(tag),
            (true, 0) => Tags::All,
            (true, _) => Tags::Through(tag),
        };
        match &mut self.transaction {
            Some(transaction) => {
                self.ledger.take(&mut client.session, tags, |tag, message| transaction.settle(outcome, tag, message))?
            }
            None => self.ledger.settle(&mut client.session, tags, outcome, |consumer| {
                if self.window.is_on() {
                    self.window.settled(consumer);
                }
            })?,
        }
        self.schedule_rebalance(client);
        Ok(())
    }

    /// basic.recover: returns all unsettled messages to their queues.
    pub(super) fn recover(&mut self, client: &mut Client) -> Result<(), Fault> {
        let settled = |consumer| self.window.settled(consumer);
        self.ledger.settle(&mut client.session, Tags::All, Settlement::Release, settled)?;
        self.schedule_rebalance(client);
        Ok(())
    }
}

/// The consumer tag that the client has chosen, or a generated one.
pub(super) fn consumer_tag(client: &mut Client, chosen: &ShortStr) -> ShortStr {
    if chosen.is_empty() { ShortStr::cut(&client.session.random_name("amq.ctag-")) } else { chosen.detach() }
}
