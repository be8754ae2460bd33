//! Starts and ends consumers, and gets single messages. Requests are checked here before the queue is asked.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use warren_core::amqp10::filter;
use warren_core::metadata::{Access, Kind, Queue};
use warren_core::model::Table;
use warren_core::queue::client::{ChannelId, RequestKind};
use warren_proto::queue;
use warren_proto::record::Command;

use super::limits::CONSUMER_BYTES;
use super::stream::StreamOptions;
use super::topology::check_arguments;
use super::{Consumer, Event, Operation, Progress, Reason, Refusal, Session};

/// A client's request for a new consumer.
pub struct Consume {
    pub no_ack: bool,
    /// An exclusive consumer is refused if the queue has other consumers. Once it has started, others are refused.
    pub exclusive: bool,
    /// Maximum number of unacknowledged messages; 0: no limit.
    pub prefetch: u16,
    /// The consumer gets only what [`Session::grant`] allows, so nothing at first. Its `prefetch` must be 0.
    pub has_link_credit: bool,
    /// See [`queue::Attach::is_mover`].
    pub is_mover: bool,
    pub arguments: Table,
    /// See [`queue::Attach::expressions`].
    pub expressions: Bytes,
}

/// A consumer that passed the checks, for [`Session::attach`].
pub struct NewConsumer {
    /// Consumer id, which the session assigns.
    pub id: u32,
    pub queue: Arc<Queue>,
    /// Set for the consumer of a bridge.
    pub(crate) owner: Option<queue::BridgeOwner>,
    consume: Consume,
    stream: StreamOptions,
    priority: i64,
    timeout_ms: u64,
}

impl NewConsumer {
    /// Whether the channel-wide prefetch limit (basic.qos with `global`) applies to this consumer.
    pub fn is_limited(&self) -> bool {
        !self.consume.no_ack && self.queue.kind != Kind::Stream
    }
}

impl Session {
    /// Checks the channel's number of consumers, the user's permission and the consumer's arguments, and assigns its id.
    pub fn check_consumer(
        &mut self,
        channel: ChannelId,
        queue: &str,
        consume: Consume,
    ) -> Result<NewConsumer, Refusal> {
        let max = self.limits.consumers_max;
        if max > 0 && self.consumers.count_on(channel) >= max {
            let text = format!("reached maximum ({max}) of consumers per channel");
            return Err(Refusal::new(Reason::NotAllowed, text));
        }
        self.allow(Access::Read, "queue", queue)?;
        let queue = self.readable(queue)?;
        check_arguments(&consume.arguments)?;
        let stream = StreamOptions::of(&queue, &consume)?;
        let priority = match consume.arguments.get("x-priority") {
            None => 0,
            Some(value) => value.as_i64().ok_or_else(|| {
                let text = format!(
                    "invalid arg 'x-priority' for {}: \"expected integer, got {}\"",
                    queue.resource(),
                    value.type_name()
                );
                Refusal::new(Reason::PreconditionFailed, text)
            })?,
        };
        let timeout_ms = self.consumer_timeout_ms(&queue, &consume)?;
        let id = self.next_consumer;
        self.next_consumer = self.next_consumer.wrapping_add(1).max(1);
        Ok(NewConsumer { id, queue, owner: None, consume, stream, priority, timeout_ms })
    }

    /// Asks the queue to start the consumer. `allowance` is its share of the channel-wide limit, if there is one.
    pub fn attach(&mut self, channel: ChannelId, tag: &str, consumer: NewConsumer, allowance: Option<u32>) -> Progress {
        let NewConsumer { id, queue, owner, consume, stream, priority, timeout_ms } = consumer;
        let attach = queue::Attach {
            consumer: id,
            channel: u32::from(channel.number),
            tag: tag.to_owned(),
            no_ack: consume.no_ack,
            // Streams ignore `exclusive`, as in RabbitMQ: their consumers do not compete for messages.
            exclusive: consume.exclusive && queue.kind != Kind::Stream,
            prefetch: u32::from(consume.prefetch),
            priority,
            arguments: consume.arguments.to_bytes(),
            timeout_ms,
            from: stream.from,
            filter: stream.filter,
            match_unfiltered: stream.match_unfiltered,
            expressions: consume.expressions,
            allowance,
            upto: consume.has_link_credit.then_some(0),
            is_mover: consume.is_mover,
            owner,
            speculates: self.queues.speculates,
            ..queue::Attach::default()
        };
        // The tag, arguments and filters count twice per replica: in its state machine and in its log.
        let stored = tag.len() + attach.arguments.len() + attach.expressions.len();
        let parsed = attach.expressions.len() * filter::MEMORY_PER_BYTE;
        let bytes = CONSUMER_BYTES + 2 * self.limits.group_size * stored + parsed;
        let own = (consume.no_ack, consume.has_link_credit, consume.prefetch, timeout_ms);
        self.consumers.insert(id, Consumer::new(channel, tag.to_owned(), &queue, own, bytes));
        self.ask(queue.group, channel, RequestKind::Attach(id), &Command::Attach(attach));
        Progress::Pending(Operation::Attach { consumer: id, queue })
    }

    /// Ends a consumer, whose messages the client may still settle. `None` if there is no such consumer.
    pub fn cancel(&mut self, consumer: u32) -> Option<Progress> {
        let &Consumer { channel, group, .. } = self.consumer(consumer)?;
        self.ask_to_cancel(channel, group, consumer, false);
        Some(Progress::Pending(Operation::Cancel { consumer }))
    }

    /// Ends a consumer whose user may no longer read from its queue, or whose stream has lost its data.
    pub(super) fn end_consumer(&mut self, id: u32) {
        // Leave a consumer that its channel is starting or cancelling. A starting one has just been checked.
        let operation = self.consumer(id).and_then(|known| self.operations.get(&known.channel));
        if !matches!(operation, Some(Operation::Attach { consumer, .. } | Operation::Cancel { consumer }) if *consumer == id)
            && let Some(consumer) = self.consumers.remove(&id)
        {
            self.cancel_removed(id, &consumer);
            self.events.push_back(Event::ConsumerEnded(id, consumer, None));
        }
    }

    /// Cancels a consumer that the session has removed. The queue requeues all that a link holds.
    pub(super) fn cancel_removed(&mut self, id: u32, consumer: &Consumer) {
        self.ack_unwritten(id, consumer);
        // The reply goes to no channel, because the consumer's may wait for another request by then.
        self.ask_to_cancel(ChannelId::default(), consumer.group, id, consumer.is_link);
    }

    /// Sets a consumer's share of its channel's prefetch limit; `None`: no limit. [`Event::Allowed`] follows.
    pub fn set_allowance(&mut self, consumer: u32, allowance: Option<u32>) {
        if let Some(&Consumer { channel, group, .. }) = self.consumer(consumer) {
            let allow = Command::Allow(queue::Allow { consumer, allowance });
            self.ask(group, channel, RequestKind::Allow(consumer), &allow);
        }
    }

    /// Replaces a consumer's link credit: it may get its deliveries up to number `upto`, counted from 1. If that lowers
    /// the credit, deliveries that are on their way still arrive.
    ///
    /// With `drain` or `echo`, [`Event::Granted`] follows those deliveries, unless the consumer ends or gets another grant
    /// first. A drain is answered once the credit is used or nothing is ready, and leaves no credit.
    pub fn grant(&mut self, consumer: u32, upto: u64, drain: bool, echo: bool) {
        if let Some(&Consumer { group, .. }) = self.consumer(consumer)
            && let Some(queue) = self.queues.known(group)
        {
            queue.grant(consumer, upto, drain, echo, self.now_ms);
        }
    }

    /// Whether the queue with this group id has applied everything that the session has sent it.
    pub fn has_applied_all(&self, group: u64) -> bool {
        self.queues.has_applied_all(group)
    }

    /// Has a queue confirm the settlements so far like a publish, with the sequence number that `number` returns. Does
    /// nothing if the queue has ended.
    pub fn confirm_settled(&mut self, channel: ChannelId, group: u64, number: impl FnOnce() -> u64) {
        if let Some(queue) = self.queues.known(group) {
            queue.confirm_settled((channel, number()), self.now_ms);
        }
    }

    /// Tells a queue that a consumer has ended. With `requeue`, messages that the session has not received yet return
    /// to the queue.
    pub(crate) fn ask_to_cancel(&mut self, channel: ChannelId, group: u64, consumer: u32, requeue: bool) {
        let cancel = Command::Cancel(queue::Cancel { consumer, requeue });
        self.ask(group, channel, RequestKind::Cancel(consumer), &cancel);
    }

    /// Gets one message, if there is one.
    pub fn get(&mut self, channel: ChannelId, queue: &str, no_ack: bool) -> Result<Progress, Refusal> {
        self.allow(Access::Read, "queue", queue)?;
        let queue = self.readable(queue)?;
        refuse_stream("basic.get", &queue)?;
        if queue.kind == Kind::Quorum && queue.settings.single_active_consumer {
            let text = format!(
                "cannot obtain access to locked {}. basic.get operations are not supported by <<\"quorum\">> queues with \
                 single active consumer",
                queue.resource()
            );
            return Err(Refusal::new(Reason::Locked, text));
        }
        let publish_count = Some(self.queues.publish_counts.count(queue.group));
        Ok(Progress::Pending(self.ask_for_one(channel, queue, no_ack, publish_count)))
    }

    pub(super) fn ask_for_one(
        &mut self,
        channel: ChannelId,
        queue: Arc<Queue>,
        no_ack: bool,
        publish_count: Option<u64>,
    ) -> Operation {
        let is_acked_by_session = no_ack && !queue.is_transient();
        let get = queue::Get { no_ack: no_ack && !is_acked_by_session, peek_position: 0, is_acked_by_session };
        self.read(&queue, channel, Some(get));
        Operation::Get { queue, no_ack, publish_count }
    }

    /// The queue, unless it does not exist or is exclusive to another session.
    fn readable(&mut self, name: &str) -> Result<Arc<Queue>, Refusal> {
        let catalog = self.catalog();
        let queue = catalog.expect_queue(&self.vhost, name)?;
        queue.check_access(self.id)?;
        Ok(Arc::clone(queue))
    }

    /// How long a message may stay unacknowledged at the new consumer; 0: no limit, as always in classic queues.
    fn consumer_timeout_ms(&self, queue: &Queue, consume: &Consume) -> Result<u64, Refusal> {
        const KEY: &str = "x-consumer-timeout";
        let refuse = |text: String| Err(Refusal::new(Reason::PreconditionFailed, text));
        let own = consume.arguments.get(KEY);
        if queue.kind != Kind::Quorum {
            return match own {
                None => Ok(0),
                Some(_) => refuse(format!(
                    "invalid arg '{KEY}' for {} of queue type {}",
                    queue.resource(),
                    queue.kind.module()
                )),
            };
        }
        // A mover holds messages for as long as the operator's pace requires.
        if consume.no_ack || consume.is_mover {
            return Ok(0);
        }
        let Some(own) = own else {
            let of_queue = queue.settings.consumer_timeout_ms;
            return Ok(of_queue.unwrap_or_else(|| self.limits.consumer_timeout_ms.load(Ordering::Relaxed)));
        };
        let invalid = |term: String| refuse(format!("invalid arg '{KEY}' for {}: {term}", queue.resource()));
        match own.as_i64().map(u64::try_from) {
            None => invalid(format!("\"expected integer, got {}\"", own.type_name())),
            Some(Err(_)) => invalid(format!("{{value_negative,{}}}", own.as_i64().unwrap_or_default())),
            Some(Ok(timeout_ms)) => Ok(timeout_ms),
        }
    }
}

/// Refuses a request that streams do not support. `request` is its name in RabbitMQ's error text.
pub(super) fn refuse_stream(request: &str, queue: &Queue) -> Result<(), Refusal> {
    if queue.kind != Kind::Stream {
        return Ok(());
    }
    let text = format!("{request} not supported by stream queues {}", queue.resource());
    Err(Refusal::new(Reason::NotSupported, text))
}
