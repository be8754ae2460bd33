//! Starts and ends consumers, and gets single messages. Requests are checked here before the queue
//! is asked.
//!
//! A *group id* identifies a queue in the cluster. To *settle* a delivery is to ack, nack or reject
//! it. *Link credit* is AMQP 1.0's flow control, by which a client says how many deliveries it
//! wants. An *allowance* is a limit that the session sets on a consumer's unsettled messages, such
//! as its share of a channel-wide prefetch limit. A *mover* is a consumer that moves messages for
//! an operator.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use warren_cluster::GroupId;
use warren_machines::auth::PermissionCheck;
use warren_machines::base::UNWRITTEN_BYTES_MAX;
use warren_machines::client::{ChannelId, RequestKind};
use warren_machines::metadata::{Access, Kind, Queue};
use warren_model::amqp10::filter;
use warren_model::types::Table;
use warren_proto::queue;
use warren_proto::record::{Command, Outcome};

use super::activity::ConsumerEventInfo;
use super::io::OutgoingDelivery;
use super::limits::CONSUMER_MEMORY_BYTES;
use super::operation::QueueRequest;
pub use super::stream::StreamOptions;
use super::suspended::{SuspendedRequest, none_if_pending};
use super::topology::check_argument_count;
use super::{
    DONE, Event, PendingOperation, Reason, Refusal, Session, StepResult, precondition_failed,
};

/// A consumer without a prefetch limit reports its progress to its queue each time this many more
/// deliveries were written to the socket.
const DELIVERIES_PER_WRITE_REPORT: u64 = 500;

/// The settings with which a client starts a consumer.
#[derive(Debug, Default)]
pub struct ConsumeOptions {
    pub no_ack: bool,
    /// An exclusive consumer is refused if the queue has other consumers. Once it has started,
    /// others are refused.
    pub exclusive: bool,
    /// Maximum number of unacknowledged messages; 0: no limit.
    pub prefetch: u16,
    /// Whether the consumer has link credit, as in AMQP 1.0. It then gets only what
    /// [`Session::set_link_credit`] allows, so nothing at first, and its `prefetch` must be 0.
    pub has_link_credit: bool,
    /// The consumer moves messages for an operator, and is not counted or listed: see
    /// [`queue::Attach::is_mover`].
    pub is_mover: bool,
    pub arguments: Table,
    /// The encoded filter expressions of an AMQP 1.0 link: see [`queue::Attach::expressions`].
    pub filter_expressions: Bytes,
    /// Set for the consumer of a shovel or federation link: identifies the holder of the lease to
    /// run it.
    pub lease_holder: Option<queue::LeaseHolder>,
    /// Set for a consumer of a stream that gets [chunks](Session::deliver_chunk). Its `arguments`
    /// are then only shown in listings.
    pub chunk_options: Option<Box<StreamOptions>>,
}

/// What becomes of the unsettled deliveries of a consumer that the session ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum UnsettledPolicy {
    /// The client can still settle them, unless the consumer has link credit.
    Keep,
    /// The queue takes them back.
    Requeue,
}

/// One consumer of a session.
#[derive(Debug)]
pub(super) struct Consumer {
    pub(super) channel: ChannelId,
    /// The consumer tag.
    pub(super) tag: String,
    /// Group id of its queue.
    pub(super) group: GroupId,
    pub(super) queue_kind: Kind,
    /// A message counts as acknowledged as soon as it is written to the client's socket.
    pub(super) no_ack: bool,
    /// Whether the consumer has link credit, as in AMQP 1.0. Its client can then settle nothing
    /// once the consumer has ended.
    pub(super) has_link_credit: bool,
    /// Maximum number of unacknowledged messages; 0: no limit.
    prefetch: u16,
    /// How long a message may stay unacknowledged before the queue cancels the consumer; 0: no
    /// limit.
    pub(super) ack_timeout_ms: u64,
    /// Number of messages sent to the client.
    sent_count: u64,
    /// The value of `sent` that was last reported to the queue.
    reported_sent_count: u64,
    /// The size of the largest message sent to the client.
    largest_message_bytes: u64,
    /// Number of deliveries that have timed out and that the client has not settled. They pause the
    /// consumer.
    pub(super) timed_out_count: usize,
    /// The consumer's estimated memory, in bytes.
    memory_bytes: usize,
    /// The consumer's properties for the events `consumer.created` and `consumer.deleted`; `None`
    /// if no events are published for it.
    pub(super) event_info: Option<Box<ConsumerEventInfo>>,
}

impl Consumer {
    /// Whether the channel-wide prefetch limit (basic.qos with `global`) applies to this consumer.
    pub(super) fn uses_channel_prefetch(&self) -> bool {
        !self.no_ack && self.queue_kind != Kind::Stream
    }

    /// Whether the queue must be told now how many deliveries were written. The queue counts each
    /// unreported delivery towards [`UNWRITTEN_BYTES_MAX`] with the size of the largest one.
    fn is_write_report_due(&self) -> bool {
        let unreported = self.sent_count - self.reported_sent_count;
        let is_unlimited = self.no_ack || self.prefetch == 0;
        let has_many_unreported = is_unlimited && unreported >= DELIVERIES_PER_WRITE_REPORT;
        has_many_unreported || unreported * self.largest_message_bytes >= UNWRITTEN_BYTES_MAX / 4
    }
}

impl Session {
    /// Checks the channel's number of consumers, the user's permission and the consumer's
    /// arguments, and asks the queue to start the consumer. Returns the consumer's id. The channel
    /// then waits as after a [request](Session::start_request).
    pub fn consume(
        &mut self,
        channel: ChannelId,
        queue: &str,
        tag: &str,
        consume: ConsumeOptions,
    ) -> Result<u32, Refusal> {
        let max = self.limits.consumers_per_channel_max;
        let Some(ledger) = self.ledgers.get_mut(channel) else {
            return precondition_failed("the channel is closed");
        };
        if max > 0 && ledger.consumers.len() >= max {
            let text = format!("reached maximum ({max}) of consumers per channel");
            return Err(Refusal::new(Reason::ClientLimit, text));
        }

        let id = self.next_consumer_id;
        let group = self
            .catalog()
            .queue(&self.vhost, queue)
            .map(|queue| queue.group);
        let progress = self.attach_consumer(channel, id, queue, group, tag, consume)?;
        // Ids wrap around, and skip 0, which stands for a get.
        self.next_consumer_id = id.wrapping_add(1).max(1);
        self.apply_step_result(channel, Ok(progress));
        Ok(id)
    }

    /// Asks the queue with this name to start the consumer `id`.
    ///
    /// `expected_group` is the group id that the queue had when the protocol chose the consumer's
    /// settings. A queue that was declared anew since then counts as missing.
    pub(super) fn attach_consumer(
        &mut self,
        channel: ChannelId,
        id: u32,
        name: &str,
        expected_group: Option<GroupId>,
        tag: &str,
        consume: ConsumeOptions,
    ) -> StepResult {
        let Some(queue) = none_if_pending(self.readable_queue(name))? else {
            check_argument_count(&consume.arguments)?;
            let retry = SuspendedRequest::Consume {
                id,
                queue: name.into(),
                group: expected_group,
                tag: tag.into(),
                consume,
            };
            return retry.into_pending();
        };
        if expected_group != Some(queue.group) {
            return Err(self.queue_not_found(name));
        }

        let mut attach = self.build_attach_command(channel, id, &queue, tag, &consume)?;
        let consumer = self.new_consumer(channel, &queue, &consume, &attach);

        let ledger = self.ledgers.expect_mut(channel);
        ledger.consumers.insert(id);
        if consumer.uses_channel_prefetch() && ledger.shared_prefetch.limit() > 0 {
            attach.allowance = Some(ledger.shared_prefetch.add_consumer(id, queue.group));
        }
        self.memory.consumer_bytes += consumer.memory_bytes;
        self.consumers.insert(id, consumer);

        let command = Command::Attach(attach);
        self.send_queue_request(queue.group, channel, RequestKind::Attach(id), &command);
        PendingOperation::AwaitQueueReply(queue, QueueRequest::Attach(id)).into_pending()
    }

    /// Checks a new consumer's arguments, and makes the command that starts it in its queue.
    fn build_attach_command(
        &self,
        channel: ChannelId,
        id: u32,
        queue: &Queue,
        tag: &str,
        consume: &ConsumeOptions,
    ) -> Result<queue::Attach, Refusal> {
        check_argument_count(&consume.arguments)?;
        let stream = StreamOptions::for_consumer(queue, consume)?;
        let priority = integer_argument(queue, consume, "x-priority")?.unwrap_or(0);
        let timeout_ms = self.consumer_timeout_ms(queue, consume)?;

        Ok(queue::Attach {
            consumer: id,
            channel: u32::from(channel.number),
            tag: tag.to_owned(),
            no_ack: consume.no_ack,
            // Streams ignore `exclusive`, as in RabbitMQ: their consumers do not compete for
            // messages.
            exclusive: consume.exclusive && queue.kind != Kind::Stream,
            prefetch: u32::from(consume.prefetch),
            priority,
            arguments: consume.arguments.to_bytes(),
            timeout_ms,
            from: stream.start,
            filter: stream.filter_values,
            match_unfiltered: stream.match_unfiltered,
            chunk_bytes: stream.chunk_bytes_max,
            member: stream.consumer_group_member,
            expressions: consume.filter_expressions.clone(),
            upto: consume.has_link_credit.then_some(0),
            is_mover: consume.is_mover,
            holder: consume.lease_holder,
            speculates: self.queues.allows_speculation,
            ..queue::Attach::default()
        })
    }

    /// Builds the session's record of the consumer that the command `attach` starts, with an
    /// estimate of its memory.
    fn new_consumer(
        &self,
        channel: ChannelId,
        queue: &Queue,
        consume: &ConsumeOptions,
        attach: &queue::Attach,
    ) -> Consumer {
        // The tag, arguments and filters count twice per replica: in its state machine and in its
        // log.
        let filter_bytes: usize = attach.filter.iter().map(String::len).sum();
        let stored_bytes =
            attach.tag.len() + filter_bytes + attach.arguments.len() + attach.expressions.len();
        let parsed_bytes = attach.expressions.len() * filter::PARSED_BYTES_PER_ENCODED_BYTE;
        let memory_bytes = CONSUMER_MEMORY_BYTES
            + 2 * self.limits.default_replica_count * stored_bytes
            + parsed_bytes;

        let event_info = if self.is_recording_activity() && !consume.is_mover {
            Some(Box::new(ConsumerEventInfo {
                channel: channel.number,
                tag: attach.tag.clone(),
                queue: queue.name.clone(),
                no_ack: consume.no_ack,
                exclusive: attach.exclusive,
                prefetch: consume.prefetch,
                arguments: Some((&consume.arguments).into()),
            }))
        } else {
            None
        };
        Consumer {
            channel,
            tag: attach.tag.clone(),
            group: queue.group,
            queue_kind: queue.kind,
            no_ack: consume.no_ack,
            has_link_credit: consume.has_link_credit,
            prefetch: consume.prefetch,
            ack_timeout_ms: attach.timeout_ms,
            sent_count: 0,
            reported_sent_count: 0,
            largest_message_bytes: 0,
            timed_out_count: 0,
            memory_bytes,
            event_info,
        }
    }

    /// Maps the ids of consumers to the group ids of their queues: for the consumers of
    /// `only_group`, or for all.
    pub(super) fn consumer_queues(&self, only_group: Option<GroupId>) -> BTreeMap<u32, GroupId> {
        self.consumers
            .iter()
            .filter(|(_, consumer)| only_group.is_none_or(|group| consumer.group == group))
            .map(|(id, consumer)| (*id, consumer.group))
            .collect()
    }

    /// Removes a consumer from the session without telling its queue, and frees its share of the
    /// channel's prefetch limit.
    pub(super) fn remove_consumer(&mut self, id: u32) -> Option<Consumer> {
        let mut consumer = self.consumers.remove(&id)?;
        self.record_consumer_end(&mut consumer);
        self.memory.consumer_bytes -= consumer.memory_bytes;
        let ledger = self.ledgers.get_mut(consumer.channel)?;
        ledger.consumers.remove(&id);
        ledger.shared_prefetch.remove_consumer(id);
        Some(consumer)
    }

    /// Asks a consumer's queue to end it. The client may still settle its messages.
    pub(super) fn cancel_consumer(&mut self, consumer: u32) -> StepResult {
        let Some(&Consumer { channel, group, .. }) = self.consumers.get(&consumer) else {
            return DONE;
        };
        let cancel = Command::Cancel(queue::Cancel {
            consumer,
            requeue: false,
        });
        self.send_queue_request(group, channel, RequestKind::Cancel(consumer), &cancel);
        PendingOperation::CancelConsumer(consumer).into_pending()
    }

    /// Ends a consumer whose user may no longer read from its queue. If it is still starting, its
    /// request is answered with the refusal.
    pub(super) fn revoke_consumer(
        &mut self,
        id: u32,
        refusal: Refusal,
        unsettled: UnsettledPolicy,
    ) {
        let Some(consumer) = self.consumers.get(&id) else {
            return;
        };
        let is_starting = match self.pending_operations.get(&consumer.channel) {
            // The client is ending the consumer already.
            Some(PendingOperation::CancelConsumer(cancelled)) if *cancelled == id => return,
            Some(PendingOperation::AwaitQueueReply(_, QueueRequest::Attach(starting))) => {
                *starting == id
            }
            _ => false,
        };

        let unsettled = if is_starting {
            UnsettledPolicy::Requeue
        } else {
            unsettled
        };
        let Some(consumer) = self.stop_consumer(id, unsettled) else {
            return;
        };
        if is_starting {
            self.resume_operation(consumer.channel, |_, _| Err(refusal));
        } else {
            let event = Event::ConsumerEnded(consumer.channel, id, consumer.tag, Some(refusal));
            self.pending_events.push_back(event);
        }
    }

    /// Removes a consumer and tells its queue, without waiting for the reply.
    pub(super) fn stop_consumer(
        &mut self,
        id: u32,
        unsettled: UnsettledPolicy,
    ) -> Option<Consumer> {
        let consumer = self.remove_consumer(id)?;
        self.ack_unwritten_deliveries(id, &consumer);
        let cancel = Command::Cancel(queue::Cancel {
            consumer: id,
            requeue: unsettled == UnsettledPolicy::Requeue || consumer.has_link_credit,
        });
        if let Some(queue) = self.queues.existing_client(consumer.group) {
            // The reply goes to no channel, because by then the consumer's channel may wait for
            // another request.
            let no_channel = ChannelId::default();
            queue.push_request(no_channel, RequestKind::Cancel(id), &cancel, self.now_ms);
        }
        Some(consumer)
    }

    /// Sets how many unsettled messages a consumer may hold, within its own prefetch limit; `None`:
    /// no further limit.
    pub(super) fn set_allowance(&mut self, id: u32, allowance: Option<u32>) {
        if let Some(consumer) = self.consumers.get(&id)
            && let Some(queue) = self.queues.existing_client(consumer.group)
        {
            queue.set_allowance(id, allowance, self.now_ms);
        }
    }

    /// Replaces a consumer's link credit. `upto` is the number of the last delivery that the
    /// consumer may get, counted from 1. If that lowers the credit, deliveries that are already in
    /// flight still arrive.
    ///
    /// With `drain` or `echo`, [`Event::CreditApplied`] follows those deliveries, unless the
    /// consumer ends or gets new credit again first. A drain is answered once the credit is used up
    /// or the queue has no ready message, and leaves no credit.
    pub fn set_link_credit(&mut self, id: u32, upto: u64, drain: bool, echo: bool) {
        if let Some(consumer) = self.consumers.get(&id)
            && let Some(queue) = self.queues.existing_client(consumer.group)
        {
            queue.set_link_credit(id, upto, drain, echo, self.now_ms);
        }
    }

    /// Records that a delivery was written to the client: settles it if it needs no ack, and lets
    /// its queue send more.
    pub(super) fn on_delivery_written(&mut self, sent: OutgoingDelivery) {
        let id = sent.consumer;
        if let Some(message) = sent.auto_ack_seq {
            self.queues
                .settle(Outcome::Ack, sent.group, message, id, self.now_ms);
        }

        let Some(consumer) = self.consumers.get_mut(&id) else {
            return;
        };
        consumer.sent_count += 1;
        consumer.largest_message_bytes = consumer
            .largest_message_bytes
            .max(u64::from(sent.payload_bytes));

        let must_report = consumer.queue_kind == Kind::Stream || consumer.is_write_report_due();
        if must_report && let Some(queue) = self.queues.existing_client(sent.group) {
            consumer.reported_sent_count = consumer.sent_count;
            match consumer.queue_kind {
                Kind::Stream => queue.record_stream_socket_write(id),
                Kind::Classic | Kind::Quorum => {
                    queue.report_socket_writes(id, consumer.sent_count, self.now_ms);
                }
            }
        }
    }

    /// Checks a client's basic.get, and asks the queue with this name for one message.
    pub(super) fn get_message(
        &mut self,
        channel: ChannelId,
        name: &str,
        no_ack: bool,
    ) -> StepResult {
        let Some(queue) = none_if_pending(self.readable_queue(name))? else {
            let queue = name.into();
            return SuspendedRequest::Get { queue, no_ack }.into_pending();
        };
        refuse_if_stream("basic.get", &queue)?;
        if queue.kind == Kind::Quorum && queue.settings.single_active_consumer {
            let text = format!(
                "cannot obtain access to locked {}. basic.get operations are not supported by \
                 <<\"quorum\">> queues with single active consumer",
                queue.resource()
            );
            return Err(Refusal::new(Reason::Locked, text));
        }

        let publish_count = self.queues.publish_counts.count(queue.group);
        self.send_get(channel, queue, no_ack, Some(publish_count))
    }

    /// Asks a queue for one message. `publish_count` is the node's publish counter for that queue
    /// before the get. It is `None` for the second attempt, whose empty answer is final: see
    /// [`QueueRequest::Get`].
    pub(super) fn send_get(
        &mut self,
        channel: ChannelId,
        queue: Arc<Queue>,
        no_ack: bool,
        publish_count: Option<u64>,
    ) -> StepResult {
        // A durable queue keeps even a no-ack message until the session has received it.
        let is_acked_by_session = no_ack && !queue.is_transient();
        let get = queue::Get {
            no_ack: no_ack && !is_acked_by_session,
            peek_position: 0,
            is_acked_by_session,
        };
        self.read_queue(&queue, channel, Some(get));

        let request = QueueRequest::Get {
            no_ack,
            publish_count,
        };
        PendingOperation::AwaitQueueReply(queue, request).into_pending()
    }

    /// The queue with this name. Refuses if the user may not read from it, or if it does not exist
    /// or is exclusive to another session.
    pub(super) fn readable_queue(&mut self, name: &str) -> Result<Arc<Queue>, Refusal> {
        self.authorize(PermissionCheck::Queue(Access::Read, name))?;
        let catalog = self.catalog();
        let queue = catalog.require_queue(&self.vhost, name)?;
        queue.check_exclusive_access(self.id)?;
        Ok(Arc::clone(queue))
    }

    /// How long a message may stay unacknowledged at the new consumer; 0: no limit, as always in
    /// classic queues.
    fn consumer_timeout_ms(&self, queue: &Queue, consume: &ConsumeOptions) -> Result<u64, Refusal> {
        const KEY: &str = "x-consumer-timeout";
        if queue.kind != Kind::Quorum && consume.arguments.contains(KEY) {
            return refuse_unsupported_argument(KEY, queue);
        }
        // A consumer that moves messages for an operator holds them for as long as the operator's
        // pace requires.
        if queue.kind != Kind::Quorum || consume.no_ack || consume.is_mover {
            return Ok(0);
        }

        let node_timeout_ms = self.limits.consumer_timeout_ms.load(Ordering::Relaxed);
        match integer_argument(queue, consume, KEY)? {
            None => Ok(queue
                .settings
                .consumer_timeout_ms
                .unwrap_or(node_timeout_ms)),
            Some(timeout_ms @ 0..) => Ok(timeout_ms.unsigned_abs()),
            Some(negative) => precondition_failed(format!(
                "invalid arg '{KEY}' for {}: {{value_negative,{negative}}}",
                queue.resource()
            )),
        }
    }
}

/// The consumer's argument `key`, if it has one. Refuses a value that is not an integer.
fn integer_argument(
    queue: &Queue,
    consume: &ConsumeOptions,
    key: &str,
) -> Result<Option<i64>, Refusal> {
    let Some(value) = consume.arguments.get(key) else {
        return Ok(None);
    };
    match value.as_i64() {
        Some(number) => Ok(Some(number)),
        None => precondition_failed(format!(
            "invalid arg '{key}' for {}: \"expected integer, got {}\"",
            queue.resource(),
            value.type_name()
        )),
    }
}

/// Refuses a consumer's argument that the queue's type does not know.
pub(super) fn refuse_unsupported_argument<T>(key: &str, queue: &Queue) -> Result<T, Refusal> {
    precondition_failed(format!(
        "invalid arg '{key}' for {} of queue type {}",
        queue.resource(),
        queue.kind.erlang_module_name()
    ))
}

/// Refuses a request that streams do not support. `request` is its name in RabbitMQ's error text.
pub(super) fn refuse_if_stream(request: &str, queue: &Queue) -> Result<(), Refusal> {
    if queue.kind != Kind::Stream {
        return Ok(());
    }
    let text = format!(
        "{request} not supported by stream queues {}",
        queue.resource()
    );
    Err(Refusal::new(Reason::NotSupported, text))
}
