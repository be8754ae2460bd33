//! Subscriptions: their credit, their deliveries, and their part in consumer groups with a single
//! active consumer. A *chunk* is the consecutive messages of one Deliver frame, and the unit of
//! credit.
//!
//! An ordinary subscription is one consumer of the session, called its *reader*. A subscription in
//! a consumer group, called a *member*, has one consumer that reads nothing and only keeps it in
//! the group. A *turn* is a period in which the member is the group's active one. During its turn,
//! the member has a second, hidden consumer as its reader:
//!
//! ```text
//!   the turn begins ──▶ ConsumerUpdate(active) ──▶ the client responds ──▶ the reader starts
//!   the turn is over ──▶ the reader ends, ConsumerUpdate(inactive) ──▶ the client responds
//!                    ──▶ the turn is released
//! ```

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use warren_machines::metadata::{Access, Queue};
use warren_model::output::{Output, Sink as _};
use warren_model::types::Table;
use warren_proto::GroupId;
use warren_proto::queue::stream_request::Kind;
use warren_proto::queue::{Member, StreamFrom, Turn, stream_from::At};
use warren_proto::record::StreamChunkHeader;
use warren_session::session::consume::{ConsumeOptions, StreamOptions};
use warren_session::session::{Deliverable, ExpectedResult, Reason, Refusal};

use super::listed::SubscriptionInfo;
use super::query::ProbeOutcome;
use super::{AwaitedAnswer, Connection, NotPerformed, REFERENCE_LEN_MAX};
use crate::arguments::properties_table;
use crate::codec::{FrameWriter, RequestId, ResponseCode, Subscribe, key, map_value};

/// The size limit for a chunk's entries, unless the frame size limit is lower. It is as much as a
/// stream's leader appends to its log at once.
const CHUNK_BYTES_MAX: u32 = 128 << 10;
/// The maximum length of the fields that precede the entries in a Deliver frame.
const DELIVER_HEAD_LEN_MAX: u32 = 65;
/// A client that does not respond to ConsumerUpdate for this long is disconnected, as in RabbitMQ.
const CONSUMER_UPDATE_TIMEOUT_MS: u64 = 60_000;
/// The estimated memory of a subscription, without its properties.
const SUBSCRIPTION_MEMORY_BYTES: usize = 512;
/// The estimated memory of one copy of a property, without its key and value.
const PROPERTY_OVERHEAD_BYTES: usize = 64;
/// The estimate of a subscription's memory counts its properties this many times.
const PROPERTY_COPY_COUNT: usize = 3;

pub(super) struct Subscription {
    pub(super) stream: Arc<Queue>,
    /// The options for starting the consumer that reads the subscription's chunks.
    reader_options: StreamOptions,
    /// `None` while the subscription is an inactive member of a consumer group.
    reader: Option<ChunkReader>,
    /// Set if the subscription is a member of a consumer group.
    membership: Option<ConsumerGroupMembership>,
    pub(super) info: SubscriptionInfo,
    /// The subscription's estimated memory.
    memory_bytes: usize,
}

/// The consumer that reads a subscription's chunks.
#[derive(Clone, Copy)]
struct ChunkReader {
    consumer: u32,
    delivered_chunk_count: u64,
}

/// A subscription's membership in a consumer group.
#[derive(Default)]
struct ConsumerGroupMembership {
    /// The consumer that represents the subscription in the group. It reads nothing.
    consumer: u32,
    /// Whether the member's consumer has started, and the client has got the response to its
    /// Subscribe.
    is_started: bool,
    /// The stream's latest notice about this member's turn as the active consumer: the turn's
    /// number, and whether it is over.
    latest_turn: Turn,
    /// The number of the turn for which the client was last told to be active.
    activated_turn_number: u64,
    /// The number of the last turn that the member has given back to the stream, so that another
    /// member can become active.
    released_turn_number: u64,
    pending_update: Option<PendingConsumerUpdate>,
}

/// A ConsumerUpdate to which the client has not responded yet.
#[derive(Clone, Copy)]
struct PendingConsumerUpdate {
    correlation_id: u32,
    /// Whether the update tells the subscription to become active, or else to step down.
    is_active: bool,
    deadline_ms: u64,
}

/// The next action that makes a client's state (active or inactive) match what the stream has
/// decided for its member of a consumer group.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ActivationStep {
    /// Tell the client that it is active.
    Activate,
    /// Stop reading, and tell the client that it is inactive.
    Deactivate,
    /// Tell the stream that the client has stepped down.
    Release,
}

impl ChunkReader {
    fn new(consumer: u32) -> Self {
        Self {
            consumer,
            delivered_chunk_count: 0,
        }
    }
}

impl ConsumerGroupMembership {
    /// Decides what to do so that the client's state, `is_client_active`, matches the member's
    /// latest turn. Returns `None` if it matches already, or if the response to Subscribe or to a
    /// ConsumerUpdate is still outstanding.
    fn next_activation_step(&self, is_client_active: bool) -> Option<ActivationStep> {
        if !self.is_started || self.pending_update.is_some() {
            return None;
        }

        let is_new_turn = self.latest_turn.number != self.activated_turn_number;
        if is_client_active {
            (self.latest_turn.is_over || is_new_turn).then_some(ActivationStep::Deactivate)
        } else if self.latest_turn.is_over {
            (self.latest_turn.number != self.released_turn_number)
                .then_some(ActivationStep::Release)
        } else {
            is_new_turn.then_some(ActivationStep::Activate)
        }
    }
}

impl Subscription {
    /// The subscription's estimated memory.
    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    fn pending_update(&self) -> Option<PendingConsumerUpdate> {
        self.membership.as_ref()?.pending_update
    }

    /// The subscription's consumers: its reader, and the one that holds its membership.
    fn consumers(&self) -> impl Iterator<Item = u32> + use<> {
        let reader = self.reader.map(|reader| reader.consumer);
        let member = self
            .membership
            .as_ref()
            .map(|membership| membership.consumer);
        reader.into_iter().chain(member)
    }
}

/// Estimates the memory of a subscription with these properties.
fn estimate_subscription_bytes(properties: &[(&str, &str)]) -> usize {
    let properties_bytes: usize = properties
        .iter()
        .map(|(key, value)| PROPERTY_OVERHEAD_BYTES + key.len() + value.len())
        .sum();
    SUBSCRIPTION_MEMORY_BYTES + PROPERTY_COPY_COUNT * properties_bytes
}

fn to_stream_start(start: At) -> StreamFrom {
    StreamFrom {
        at: Some(start),
        not_before_ms: 0,
    }
}

impl Connection {
    /// Handles Subscribe: starts the subscription's consumer. The response is sent later, when that
    /// consumer has started.
    pub(super) fn subscribe(
        &mut self,
        request_id: RequestId,
        request: &Subscribe<'_>,
    ) -> Result<(), NotPerformed> {
        let id = request.id;
        let properties = &request.properties;
        let stream = self.find_stream(Access::Read, request.stream)?;
        if self.subscriptions.contains_key(&id) {
            return Err(ResponseCode::SubscriptionInUse.into());
        }

        let consumer_group_member = self.requested_membership(properties, &stream)?;
        let is_member = consumer_group_member.is_some();
        let reader_options = self.reader_options(request);
        let first_options = StreamOptions {
            consumer_group_member,
            ..reader_options.clone()
        };
        let arguments = Some(properties_table(properties));
        let consumer = self.start_consumer(id, &stream, first_options, arguments)?;

        let info = SubscriptionInfo {
            subscription_id: id,
            consumer,
            stream: stream.name.to_string(),
            credits: request.credit.into(),
            active: !is_member,
            is_single: is_member,
            properties: properties
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect(),
            ..SubscriptionInfo::default()
        };
        let mut subscription = Subscription {
            stream,
            reader_options,
            reader: None,
            membership: None,
            info,
            memory_bytes: estimate_subscription_bytes(properties),
        };
        if is_member {
            subscription.membership = Some(ConsumerGroupMembership {
                consumer,
                ..ConsumerGroupMembership::default()
            });
        } else {
            subscription.reader = Some(ChunkReader::new(consumer));
        }

        self.subscriptions.insert(id, subscription);
        self.awaited_answer = Some(AwaitedAnswer::ConsumerStart(Some(request_id), id));
        Ok(())
    }

    /// The consumer group that a subscription with these properties joins, if any. Fails if the
    /// property `name` is too long, or is missing although the subscription asks to join a group.
    fn requested_membership(
        &mut self,
        properties: &[(&str, &str)],
        stream: &Queue,
    ) -> Result<Option<Member>, ResponseCode> {
        let name = map_value(properties, "name").unwrap_or_default();
        let joins_group = map_value(properties, "single-active-consumer") == Some("true");
        if name.len() > REFERENCE_LEN_MAX || (joins_group && name.is_empty()) {
            return Err(ResponseCode::PreconditionFailed);
        }
        if !joins_group {
            return Ok(None);
        }

        let super_stream = map_value(properties, "super-stream");
        Ok(Some(Member {
            group: name.into(),
            partition: self.partition_index(super_stream, stream),
        }))
    }

    /// Builds the options for the consumers that read a subscription's chunks: where they start,
    /// how they filter, and the size limit for a chunk.
    fn reader_options(&self, request: &Subscribe<'_>) -> StreamOptions {
        let filter = request
            .properties
            .iter()
            .filter(|(key, _)| key.starts_with("filter."))
            .map(|(_, value)| (*value).to_owned());
        let room_in_frame = if self.frame_max == 0 {
            CHUNK_BYTES_MAX
        } else {
            self.frame_max.saturating_sub(DELIVER_HEAD_LEN_MAX)
        };
        StreamOptions {
            start: Some(to_stream_start(request.start)),
            filter_values: filter.collect(),
            match_unfiltered: map_value(&request.properties, "match-unfiltered") == Some("true"),
            chunk_bytes_max: room_in_frame.clamp(1, CHUNK_BYTES_MAX),
            consumer_group_member: None,
        }
    }

    /// The position of a stream among the partitions of a super stream, if it is one of them.
    fn partition_index(&mut self, super_stream: Option<&str>, stream: &Queue) -> Option<u32> {
        let catalog = self.session.catalog();
        let partitions = super_stream
            .and_then(|name| {
                catalog
                    .super_stream_partitions(self.session.vhost(), name)
                    .ok()
            })
            .unwrap_or_default();
        self.session.add_work_steps(partitions.len());

        let index = partitions
            .iter()
            .position(|(queue, _)| queue.group == stream.group)?;
        Some(index as u32)
    }

    /// Asks the session to start a consumer without credit for the subscription with this id, and
    /// returns the consumer's id. Without `arguments`, the consumer is hidden from operators.
    pub(super) fn start_consumer(
        &mut self,
        id: u8,
        stream: &Queue,
        options: StreamOptions,
        arguments: Option<Table>,
    ) -> Result<u32, Refusal> {
        let consume = ConsumeOptions {
            no_ack: true,
            has_link_credit: true,
            is_mover: arguments.is_none(),
            arguments: arguments.unwrap_or_default(),
            chunk_options: Some(Box::new(options)),
            ..ConsumeOptions::default()
        };
        let tag = format!("stream.subid-{id}");
        self.session
            .consume(self.channel, &stream.name, &tag, consume)
    }

    /// Handles the result `code` of starting a consumer for the subscription `id`. On success the
    /// consumer gets its credit; on failure the subscription ends. `request_id` is that of the
    /// Subscribe to respond to. It is `None` if the consumer was started because a group's member
    /// has become active.
    pub(super) fn on_consumer_started(
        &mut self,
        request_id: Option<RequestId>,
        id: u8,
        code: ResponseCode,
    ) {
        if let Some(request_id) = request_id {
            self.respond_with_code(request_id, code);
        }
        let Some(subscription) = self.subscriptions.get_mut(&id) else {
            return;
        };

        if code == ResponseCode::Ok {
            if let Some(membership) = &mut subscription.membership {
                membership.is_started = true;
            }
            self.pass_credit_to_reader(id);
            self.advance_activation(id);
        } else if request_id.is_some() {
            self.end_subscription(id);
        } else {
            // No request is waiting for a response, so a MetadataUpdate has to tell the client of
            // the failure.
            let group = subscription.stream.group;
            self.end_publishers_and_subscriptions(group);
        }
    }

    pub(super) fn unsubscribe(
        &mut self,
        request_id: RequestId,
        id: u8,
    ) -> Result<(), NotPerformed> {
        self.end_subscription(id)
            .ok_or(ResponseCode::SubscriptionDoesNotExist)?;
        self.respond_with_code(request_id, ResponseCode::Ok);
        Ok(())
    }

    /// Removes a subscription and ends its consumers. Returns its stream, or `None` if there is no
    /// subscription with this id.
    fn end_subscription(&mut self, id: u8) -> Option<Arc<Queue>> {
        let subscription = self.subscriptions.remove(&id)?;
        for consumer in subscription.consumers() {
            self.session.detach_consumer(self.channel, consumer);
        }
        Some(subscription.stream)
    }

    /// Ends the subscriptions of the stream with this group id. Returns the stream if it had any.
    pub(super) fn end_subscriptions(&mut self, group: GroupId) -> Option<Arc<Queue>> {
        let ids: Vec<u8> = self
            .subscriptions
            .iter()
            .filter(|(_, subscription)| subscription.stream.group == group)
            .map(|(id, _)| *id)
            .collect();

        let mut stream = None;
        for id in ids {
            stream = self.end_subscription(id);
        }
        stream
    }

    /// Handles a consumer that the stream or the session has ended. If it was the probe that looks
    /// up the offset for a time, that query fails. If it belonged to a subscription, all publishers
    /// and subscriptions of this connection on that stream are ended.
    pub(super) fn on_consumer_ended(&mut self, consumer: u32) {
        self.end_probe(
            consumer,
            ProbeOutcome::Failed(ResponseCode::StreamNotAvailable),
        );

        let subscription = self
            .subscriptions
            .values()
            .find(|subscription| subscription.consumers().any(|other| other == consumer));
        if let Some(subscription) = subscription {
            let group = subscription.stream.group;
            self.end_publishers_and_subscriptions(group);
        }
    }

    /// Handles Credit: the subscription `id` may get `credit` more chunks. An inactive subscription
    /// keeps the credit for later, although its client gets a refusal.
    pub(super) fn add_credit(&mut self, id: u8, credit: u16) {
        let Some(Subscription { info, .. }) = self.subscriptions.get_mut(&id) else {
            self.refuse_credit(id, ResponseCode::SubscriptionDoesNotExist);
            return;
        };

        info.credits = info.credits.saturating_add(credit.into());
        if info.active {
            self.pass_credit_to_reader(id);
        } else {
            self.refuse_credit(id, ResponseCode::PreconditionFailed);
        }
    }

    /// Sends the response to Credit, which only exists for errors.
    fn refuse_credit(&mut self, id: u8, code: ResponseCode) {
        self.begin_frame(key::CREDIT | key::RESPONSE_BIT)
            .put_u16(code as u16)
            .put_u8(id);
    }

    /// Passes a subscription's current credit on to the consumer that reads its chunks, if there is
    /// one.
    fn pass_credit_to_reader(&mut self, id: u8) {
        if let Some(subscription) = self.subscriptions.get(&id)
            && let Some(reader) = subscription.reader
        {
            let last_chunk = reader.delivered_chunk_count + u64::from(subscription.info.credits);
            self.session
                .set_link_credit(reader.consumer, last_chunk, false, false);
        }
    }

    /// Sends a chunk to the client as Deliver. If the chunk is for the probe, the consumer that
    /// looks up the offset for a time, it answers that query instead.
    pub(super) fn deliver_chunk(&mut self, parcel: Deliverable) {
        let Deliverable::Delivery(chunk) = parcel else {
            return;
        };
        let subscription = self.subscriptions.values_mut().find(|subscription| {
            subscription
                .reader
                .is_some_and(|reader| reader.consumer == chunk.consumer)
        });
        let Some(Subscription {
            reader: Some(reader),
            info,
            ..
        }) = subscription
        else {
            self.end_probe(chunk.consumer, ProbeOutcome::Found(chunk.number.get()));
            return;
        };

        let version = self.deliver_version;
        self.session
            .deliver_chunk(self.channel, &chunk, |out, head, entries| {
                reader.delivered_chunk_count += 1;
                info.credits = info.credits.saturating_sub(1);
                info.consumed += u64::from(head.message_count);
                info.offset = head.end_offset() - 1;
                put_deliver(out, info.subscription_id, version, head, entries);
            });
    }

    /// Handles a stream's notice that a subscription has become the active one of its consumer
    /// group, or must step down. `notice` is an encoded [`Turn`]. A notice that is not newer than
    /// the subscription's last one is ignored.
    pub(super) fn on_active_consumer_notice(&mut self, notice: &[u8]) {
        let Ok(turn) = Turn::decode(notice) else {
            return;
        };
        let member = self
            .subscriptions
            .iter_mut()
            .find_map(|(id, subscription)| {
                let membership = subscription.membership.as_mut()?;
                (membership.consumer == turn.consumer).then_some((*id, membership))
            });
        let Some((id, membership)) = member else {
            return;
        };

        // Of two notices for the same turn, the one that ends it is the newer.
        let previous = membership.latest_turn;
        if (turn.number, turn.is_over) > (previous.number, previous.is_over) {
            membership.latest_turn = turn;
            self.advance_activation(id);
        }
    }

    /// Takes the next step to activate or deactivate the subscription `id`, as its consumer group
    /// requires: sends the client a ConsumerUpdate, or tells the stream that the client has stepped
    /// down. Does nothing if the subscription is in no group, or no step is due.
    fn advance_activation(&mut self, id: u8) {
        // A reader that is still starting must not be ended, because the channel waits for it.
        if matches!(self.awaited_answer, Some(AwaitedAnswer::ConsumerStart(_, starting_id)) if starting_id == id)
        {
            return;
        }
        let Some(subscription) = self.subscriptions.get_mut(&id) else {
            return;
        };
        let Some(membership) = &mut subscription.membership else {
            return;
        };
        let Some(step) = membership.next_activation_step(subscription.info.active) else {
            return;
        };

        if step == ActivationStep::Release {
            membership.released_turn_number = membership.latest_turn.number;
            let release = Kind::Release(membership.latest_turn);
            let group = subscription.stream.group;
            self.call_stream(group, release, ExpectedResult::Nothing);
            return;
        }

        // The subscription reads nothing until the client has responded to the update.
        if let Some(reader) = subscription.reader.take() {
            self.session.detach_consumer(self.channel, reader.consumer);
        }
        subscription.info.active = false;

        let is_active = step == ActivationStep::Activate;
        if is_active {
            membership.activated_turn_number = membership.latest_turn.number;
        }
        let correlation_id = self.last_correlation_id.wrapping_add(1);
        self.last_correlation_id = correlation_id;
        membership.pending_update = Some(PendingConsumerUpdate {
            correlation_id,
            is_active,
            deadline_ms: self.session.now_ms() + CONSUMER_UPDATE_TIMEOUT_MS,
        });
        self.begin_frame(key::CONSUMER_UPDATE)
            .put_u32(correlation_id)
            .put_u8(id)
            .put_u8(is_active.into());
    }

    /// Handles the client's response to a ConsumerUpdate. A subscription that has become active
    /// begins to read at `start`. Without one, it begins at the start that its Subscribe has given.
    pub(super) fn on_consumer_update_response(&mut self, correlation: u32, start: Option<At>) {
        let updated = self
            .subscriptions
            .iter_mut()
            .find_map(|(id, subscription)| {
                let update = subscription.pending_update()?;
                (update.correlation_id == correlation).then_some((*id, subscription, update))
            });
        let Some((id, subscription, update)) = updated else {
            return;
        };
        let membership = subscription
            .membership
            .as_mut()
            .expect("only a member gets updates");
        membership.pending_update = None;
        subscription.info.active = update.is_active;

        if !update.is_active || membership.latest_turn.is_over {
            self.advance_activation(id);
            return;
        }

        let stream = Arc::clone(&subscription.stream);
        let mut options = subscription.reader_options.clone();
        if let Some(start) = start {
            options.start = Some(to_stream_start(start));
        }
        let started = self.start_consumer(id, &stream, options, None);
        if let Ok(consumer) = started
            && let Some(subscription) = self.subscriptions.get_mut(&id)
        {
            subscription.reader = Some(ChunkReader::new(consumer));
            self.awaited_answer = Some(AwaitedAnswer::ConsumerStart(None, id));
        } else {
            self.end_publishers_and_subscriptions(stream.group);
        }
    }

    /// The earliest time by which the client must have responded to a ConsumerUpdate.
    pub(super) fn next_consumer_update_deadline_ms(&self) -> Option<u64> {
        let updates = self
            .subscriptions
            .values()
            .filter_map(Subscription::pending_update);
        updates.map(|update| update.deadline_ms).min()
    }

    /// Disconnects a client that has not responded to a ConsumerUpdate in time, because it keeps
    /// its whole consumer group waiting.
    pub(super) fn disconnect_if_update_overdue(&mut self) {
        let Some(deadline_ms) = self.next_consumer_update_deadline_ms() else {
            return;
        };
        if deadline_ms <= self.session.now_ms() {
            let text = format!(
                "the client has not responded to ConsumerUpdate within {} s",
                CONSUMER_UPDATE_TIMEOUT_MS / 1_000
            );
            self.close_without_close_frame(&Refusal::new(Reason::PreconditionFailed, text));
        }
    }
}

/// Puts a Deliver frame of this version into the output.
fn put_deliver(
    out: &mut Output,
    subscription_id: u8,
    version: u16,
    head: StreamChunkHeader,
    entries: Bytes,
) {
    const CHUNK_MAGIC_AND_TYPE: u16 = 0x5000;
    const CHUNK_EPOCH: u64 = 1;

    let mut frame = FrameWriter::new(out.buffer(), key::DELIVER, version);
    frame.trailing_payload_bytes = entries.len();
    frame.put_u8(subscription_id);
    if version > 1 {
        frame.put_u64(head.latest_publish_offset);
    }
    frame
        .put_u16(CHUNK_MAGIC_AND_TYPE)
        .put_u16(head.entry_count)
        .put_u32(head.message_count)
        .put_u64(head.first_timestamp_ms)
        .put_u64(CHUNK_EPOCH)
        .put_u64(head.first_offset)
        .put_u32(crc32fast::hash(&entries))
        .put_u32(entries.len() as u32);
    // These eight bytes say that there is neither a trailer nor a Bloom filter.
    frame.put_u64(0);

    // Dropping the writer fills in the frame's size.
    drop(frame);
    out.append_shared(entries);
}
