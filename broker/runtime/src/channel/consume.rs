//! basic.consume, basic.cancel, basic.get, deliveries to the client, and their settlement.

use warren_codec::amqp091::{Fault, Method, ReplyCode, ShortStr, Table, output};
use warren_proto::record::{Delivery, Outcome as Settlement};

use super::Channel;
use super::client::Client;
use super::waiting::{Reply, Waiting};
use crate::direct_reply::QUEUE;
use crate::session::{Consumer, GetResult, Operation, Progress, Tags, consume};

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
            no_ack: consume.no_ack,
            exclusive: consume.exclusive,
            prefetch: self.prefetch,
            is_mover: false,
            arguments: consume.arguments,
        };
        let consumer = client.session.check_consumer(self.id, &queue, wanted)?;
        let id = consumer.id;
        let allowance = match consumer.is_limited() {
            true => self.first_allowance(client, id, consumer.queue.group),
            false => None,
        };
        self.consumers.insert(tag.clone(), id);
        let operation = client.session.attach(self.id, &tag, consumer, self.prefetch, allowance);
        let reply = Reply::with(Method::BasicConsumeOk { consumer_tag: tag }, consume.no_wait);
        self.proceed(client, Progress::Pending(operation), reply);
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
        let known = self.consumers.get(tag).copied();
        let group = known
            .and_then(|id| client.session.consumers.get(&id))
            .map(|consumer| consumer.group);
        let reply = Method::BasicCancelOk {
            consumer_tag: tag.detach(),
        };
        if let (Some(id), Some(group)) = (known, group) {
            let progress = client.session.cancel(self.id, group, id);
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

    /// Tells the client that the broker has ended a consumer, because its queue was deleted or no longer delivers to
    /// it.
    pub(crate) fn consumer_ended(&mut self, client: &mut Client, consumer: u32, tag: &str) {
        self.release_allowance(client, consumer);
        if self.consumers.remove(tag).is_some() && client.capabilities.consumer_cancel_notify {
            let cancel = Method::BasicCancel {
                consumer_tag: ShortStr::cut(tag),
                no_wait: true,
            };
            client.reply(self.id.number, &cancel);
        }
    }

    /// Ends a consumer whose user has lost the permission to read from its queue, or whose stream has lost its data.
    /// The client can still settle the messages that it has.
    pub(crate) fn end_consumer(&mut self, client: &mut Client, id: u32) {
        // Skip a consumer that its channel is starting or cancelling. The permissions of a starting
        // consumer have just been checked.
        if let Some(Waiting::Session(Operation::Attach { consumer, .. } | Operation::Cancel { consumer }, _)) =
            &self.waiting
            && *consumer == id
        {
            return;
        }
        let Some(consumer) = client.session.consumers.remove(&id) else {
            return;
        };
        client.session.ask_to_cancel(self.id, consumer.group, id, false);
        self.consumer_ended(client, id, &consumer.tag);
    }

    /// The queue has ended this consumer because a message stayed unacknowledged for too long. A client that does not
    /// support consumer cancel notifications loses its channel.
    pub(crate) fn consumer_timed_out(
        &mut self,
        client: &mut Client,
        id: u32,
        consumer: &Consumer,
    ) -> Result<(), Fault> {
        if client.capabilities.consumer_cancel_notify {
            self.consumer_ended(client, id, &consumer.tag);
            return Ok(());
        }
        self.consumers.remove(&*consumer.tag);
        Err(crate::session::events::consumer_timed_out(consumer).into())
    }

    pub(super) fn get(&mut self, client: &mut Client, queue: &str, no_ack: bool) -> Result<(), Fault> {
        let queue = self.queue_name(queue)?;
        let progress = client.session.get(self.id, &queue, no_ack)?;
        self.proceed(client, progress, Reply::ByAnswer);
        Ok(())
    }

    /// Sends a message to one of this channel's consumers.
    pub(crate) fn deliver(&mut self, client: &mut Client, delivery: &Delivery) {
        let receipt = self
            .ledger
            .deliver(&mut client.session, delivery, |consumer, tag, content| {
                output::put_deliver(
                    &mut client.output,
                    self.id.number,
                    consumer.tag.as_bytes(),
                    tag,
                    delivery.redelivered,
                    content.exchange,
                    content.routing_key,
                    content.properties(),
                    content.body.clone(),
                    client.frame_max,
                );
            });
        let Some(receipt) = receipt else { return };
        if receipt.needs_settlement() && self.window.is_on() {
            self.window.delivered(delivery.consumer);
        }
        client.track_delivery(receipt);
    }

    /// Sends the message that a queue has returned for this channel's basic.get. `ready` is the number of ready
    /// messages left in the queue.
    pub(crate) fn got(&mut self, client: &mut Client, group: u64, delivery: &Delivery, ready: u64) {
        let Some((operation, reply)) = self.take_operation() else {
            return client.session.give_back(group, delivery);
        };
        let (tag, content) = match self.ledger.got(&mut client.session, operation, group, delivery) {
            GetResult::Message(tag, content) => (tag, content),
            GetResult::Other(progress) => return self.proceed(client, progress, reply),
        };
        output::put_get_ok(
            &mut client.output,
            self.id.number,
            tag,
            delivery.redelivered,
            content.exchange,
            content.routing_key,
            u32::try_from(ready).unwrap_or(u32::MAX),
            content.properties(),
            content.body.clone(),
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
            Some(transaction) => self.ledger.take(&mut client.session, tags, |tag, message| {
                transaction.settle(outcome, tag, message)
            })?,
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
        self.ledger
            .settle(&mut client.session, Tags::All, Settlement::Release, settled)?;
        self.schedule_rebalance(client);
        Ok(())
    }
}

/// The consumer tag that the client has chosen, or a generated one.
pub(super) fn consumer_tag(client: &mut Client, chosen: &ShortStr) -> ShortStr {
    if chosen.is_empty() {
        ShortStr::cut(&client.session.random_name("amq.ctag-"))
    } else {
        chosen.detach()
    }
}
