//! basic.consume, basic.cancel, basic.get, deliveries to the client, and their settlement.

use warren_proto::record::{Delivery, Outcome as Settlement};

use super::Channel;
use super::client::Client;
use super::unacked::UnackedMessage;
use super::waiting::{Reply, Waiting};
use crate::amqp::{Fault, Method, ReplyCode, ShortStr, Table, output};
use crate::direct_reply::QUEUE;
use crate::session::content::Content;
use crate::session::{Consumer, Operation, Progress, consume};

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
        let max = client.session.limits.consumers_max;
        if max > 0 && self.consumers.len() >= max {
            let text = format!("reached maximum ({max}) of consumers per channel");
            return Err(Fault::new(ReplyCode::NotAllowed, text));
        }
        let queue = self.queue_name(&consume.queue)?;
        let tag = consumer_tag(client, &consume.consumer_tag);
        let wanted = consume::Consume {
            no_ack: consume.no_ack,
            exclusive: consume.exclusive,
            prefetch: self.prefetch,
            arguments: consume.arguments,
        };
        let consumer = client.session.check_consumer(&queue, wanted)?;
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
        // The channel may be starting or cancelling this consumer. When it starts, permissions have just been checked.
        if self.waiting.is_some() {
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
        let text = format!(
            "delivery acknowledgement on channel {} timed out. Timeout value used: {} ms. \
             This timeout value can be configured, see consumers doc guide to learn more",
            self.id.number, consumer.timeout_ms
        );
        Err(Fault::new(ReplyCode::PreconditionFailed, text))
    }

    pub(super) fn get(&mut self, client: &mut Client, queue: &str, no_ack: bool) -> Result<(), Fault> {
        let queue = self.queue_name(queue)?;
        let progress = client.session.get(self.id, &queue, no_ack)?;
        self.proceed(client, progress, Reply::ByAnswer);
        Ok(())
    }

    /// Sends a message to one of this channel's consumers.
    pub(crate) fn deliver(&mut self, client: &mut Client, delivery: &Delivery) {
        let Some(consumer) = client.session.consumers.get(&delivery.consumer) else {
            return;
        };
        let group = consumer.group;
        let Some(content) = Content::of(delivery, consumer.kind) else {
            client
                .session
                .settle(Settlement::Discard, group, delivery.seq, delivery.consumer);
            return;
        };
        self.last_tag += 1;
        output::put_deliver(
            &mut client.output,
            self.id.number,
            consumer.tag.as_bytes(),
            self.last_tag,
            delivery.redelivered,
            content.exchange,
            content.routing_key,
            content.properties(),
            content.body.clone(),
            client.frame_max,
        );
        let no_ack = consumer.no_ack;
        let kind = consumer.kind;
        self.tally
            .deliver(&mut client.session.tally, group, kind, no_ack, delivery.redelivered);
        if !no_ack {
            let message = UnackedMessage {
                group,
                seq: delivery.seq,
                consumer: delivery.consumer,
                kind,
            };
            self.unacked.push(self.last_tag, message);
            if self.window.is_on() {
                self.window.delivered(delivery.consumer);
            }
        }
        let len = u32::try_from(delivery.payload.len()).unwrap_or(u32::MAX);
        client.track_delivery(delivery.consumer, group, no_ack.then_some(delivery.seq), len);
        if client.session.is_traced {
            client
                .session
                .trace_delivery(self.id.number, group, &delivery.payload, delivery.redelivered);
        }
    }

    /// Sends the message that a queue has returned for this channel's basic.get. `ready` is the number of ready
    /// messages left in the queue.
    pub(crate) fn got(&mut self, client: &mut Client, group: u64, delivery: &Delivery, ready: u64) {
        let (queue, no_ack) = match self.waiting.take() {
            Some(Waiting::Session(Operation::Get { queue, no_ack, .. }, _)) => (queue, no_ack),
            Some(Waiting::Session(Operation::CopyHistory(history), reply)) => {
                let progress = client.session.copy_history(self.id, history, delivery);
                return self.proceed(client, progress, reply);
            }
            waiting => {
                self.waiting = waiting;
                client.session.settle(Settlement::Release, group, delivery.seq, 0);
                return;
            }
        };
        let Some(content) = Content::of(delivery, queue.kind) else {
            client.session.settle(Settlement::Discard, group, delivery.seq, 0);
            return client.reply(self.id.number, &Method::BasicGetEmpty {});
        };
        self.last_tag += 1;
        output::put_get_ok(
            &mut client.output,
            self.id.number,
            self.last_tag,
            delivery.redelivered,
            content.exchange,
            content.routing_key,
            u32::try_from(ready).unwrap_or(u32::MAX),
            content.properties(),
            content.body.clone(),
            client.frame_max,
        );
        self.tally.got(
            &mut client.session.tally,
            group,
            queue.kind,
            no_ack,
            delivery.redelivered,
        );
        if !no_ack {
            let message = UnackedMessage {
                group,
                seq: delivery.seq,
                consumer: 0,
                kind: queue.kind,
            };
            self.unacked.push(self.last_tag, message);
        }
        if client.session.is_traced {
            client
                .session
                .trace_delivery(self.id.number, group, &delivery.payload, delivery.redelivered);
        }
    }

    pub(super) fn settle(
        &mut self,
        client: &mut Client,
        tag: u64,
        multiple: bool,
        outcome: Settlement,
    ) -> Result<(), Fault> {
        let mut settle_one = |tag, message: UnackedMessage| match &mut self.transaction {
            Some(transaction) => transaction.settle(outcome, tag, message),
            None => {
                if outcome == Settlement::Ack {
                    self.tally.ack(&mut client.session.tally, message.group, message.kind);
                }
                client
                    .session
                    .settle(outcome, message.group, message.seq, message.consumer);
                if self.window.is_on() {
                    self.window.settled(message.consumer);
                }
            }
        };
        let known = if !multiple {
            match self.unacked.take(tag) {
                Some(message) => {
                    settle_one(tag, message);
                    true
                }
                None => false,
            }
        } else if tag == 0 {
            self.unacked.take_all(settle_one);
            true
        } else {
            self.unacked.take_through(tag, settle_one)
        };
        if known {
            self.schedule_rebalance(client);
            Ok(())
        } else {
            Err(Fault::new(
                ReplyCode::PreconditionFailed,
                format!("unknown delivery tag {tag}"),
            ))
        }
    }

    /// basic.recover: returns all unsettled messages to their queues.
    pub(super) fn recover(&mut self, client: &mut Client) {
        self.unacked.take_all(|_, message| {
            client
                .session
                .settle(Settlement::Release, message.group, message.seq, message.consumer);
            self.window.settled(message.consumer);
        });
        self.schedule_rebalance(client);
    }

    /// Ends the consumers, given as (consumer id, group id). Messages that the client was not sent return to their queues.
    pub(super) fn cancel_all(&self, client: &mut Client, consumers: &[(u32, u64)]) {
        for &(consumer, group) in consumers {
            client.session.ask_to_cancel(self.id, group, consumer, true);
        }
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
