//! Links on which the client receives: their credit, transfers, and the client's dispositions.
//!
//! ```text
//! flow ─▶ Session::grant ─▶ queue ─▶ Event::Deliver ─▶ waits while the client's window is closed ─▶ transfers
//!                                 └▶ Event::Granted ─▶ waits for those transfers ─▶ flow that answers drain or echo
//! ```
//!
//! The queue enforces a link's credit. If the client lowers the credit, the deliveries that the
//! queue made before it learned of that are still sent, as the standard allows (section 2.6.10).
//!
//! A client's flow is *applied* once its credit has been set on the link and passed on to the
//! queue. The *client's window* is the number of transfer frames that the client still accepts on
//! the channel.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use warren_directory::direct_reply::{AcceptedReply, Registration};
use warren_machines::metadata::Kind;
use warren_model::amqp10::{Value, Writer};
use warren_model::name::QueueName;
use warren_model::output::{Output, ZERO_COPY_BYTES_MIN};
use warren_proto::record::{Delivery, Outcome};
use warren_session::session::describe::LinkInfo;
use warren_session::session::{Deliverable, ModifiedOutcome, Session, TagSelection};

use super::attach::Role;
use super::incoming::check_message_size;
use super::window::{SessionWindows, serial_difference};
use super::{BYTES_PER_WORK_STEP, Channel, ConnectionContext};
use crate::codec::error::{INVALID_FIELD, PRECONDITION_FAILED, RESOURCE_LIMIT_EXCEEDED};
use crate::codec::performative::{
    Attach, Disposition, Flow, Modified, SND_SETTLE_MODE_SETTLED, State, Transfer,
};
use crate::codec::{AmqpError, frame};

/// Where a link's messages come from.
pub(super) enum MessageSource {
    /// A consumer on a queue.
    Queue {
        consumer: u32,
        name: QueueName,
        kind: Kind,
        /// The encoded map of the filters that are applied, or empty.
        filter: Bytes,
    },
    /// Direct reply-to: replies that go straight to this link, without a queue, as long as the
    /// registration exists.
    DirectReplies(Registration),
    /// The answers of the management node.
    Management,
}

impl MessageSource {
    /// The id of the link's consumer, if its messages come from a queue.
    pub(super) fn consumer(&self) -> Option<u32> {
        if let Self::Queue { consumer, .. } = self {
            Some(*consumer)
        } else {
            None
        }
    }
}

/// A link on which the client receives.
pub(super) struct OutgoingLink {
    handle: u32,
    pub(super) message_source: MessageSource,
    /// The broker settles the deliveries when it sends them.
    pub(super) sends_presettled: bool,
    /// The size in bytes of the largest message that the client accepts.
    message_size_max: Option<u64>,
    /// The link's delivery-count: a serial number that advances with each delivery, and by the
    /// unused credit at a drain.
    delivery_count: u32,
    /// How many more deliveries the client accepts.
    credit: u32,
    /// How many of the queue's deliveries were sent to the client. Unlike `delivery_count`, a drain
    /// does not advance it.
    queue_deliveries_sent: u64,
    /// How many of the link's messages wait for the client's window.
    unsent_count: u32,
    /// The client's latest flow, if it is not applied yet. It waits while there is a
    /// `pending_answer`.
    pending_flow: Option<ClientFlow>,
    /// The answer that the last applied flow has asked for with drain or echo, until it is sent.
    pending_answer: Option<FlowAnswer>,
    has_received_flow: bool,
    /// Whether this link is its queue's single active consumer. `None` unless the queue is a quorum
    /// queue with a single active consumer, and until the queue has reported the state.
    is_active_consumer: Option<bool>,
    /// The value of `is_active` that the client was last told.
    last_reported_active_state: Option<bool>,
}

/// The link's fields of a flow from the client.
#[derive(Clone, Copy)]
struct ClientFlow {
    delivery_count: u32,
    credit: Option<u32>,
    drain: bool,
    echo: bool,
}

/// The answer to a flow with drain or echo.
#[derive(Clone, Copy, Default)]
struct FlowAnswer {
    drain: bool,
    /// The queue's number of ready messages, once it has answered.
    available_count: Option<u32>,
}

/// A message that waits for the client's window.
pub(super) enum UnsentMessage {
    /// A message from a queue.
    Delivery(Delivery),
    /// A direct reply.
    DirectReply(Box<AcceptedReply>),
    /// An answer of the management node.
    ManagementResponse(Bytes),
    /// What remains of a message whose first transfers were sent.
    Remainder {
        bytes: Bytes,
        /// The size of the buffer that `bytes` keep in memory.
        buffer_len: usize,
    },
}

impl UnsentMessage {
    /// The memory that the message takes up.
    fn memory_bytes(&self) -> usize {
        let content_len = match self {
            Self::Delivery(delivery) => delivery.payload.len(),
            Self::DirectReply(accepted) => accepted.unread_guard.bytes(),
            Self::ManagementResponse(bytes) => bytes.len(),
            Self::Remainder { buffer_len, .. } => *buffer_len,
        };
        size_of::<Self>() + content_len
    }
}

/// Whether transfers begin a delivery, or continue one from an [`UnsentMessage::Remainder`].
#[derive(Clone, Copy)]
enum DeliveryPart {
    First { tag: u64 },
    Later { buffer_len: usize },
}

/// What limits the transfers of a channel.
struct TransferLimits<'a> {
    windows: &'a mut SessionWindows,
    /// The maximum size of a frame in bytes.
    frame_max: u32,
}

/// The state of the transfers that a channel sends.
#[derive(Default)]
pub(super) struct OutgoingTransfers {
    /// Messages that wait for the client's window, with their links' handles. They count as output
    /// that the client has not read.
    unsent_messages: VecDeque<(u32, UnsentMessage)>,
    /// The session's 64-bit delivery tag of the last message from a queue. A 32-bit delivery id
    /// from the client is converted to the nearest tag that matches it.
    last_delivery_tag: u64,
}

impl OutgoingTransfers {
    /// Drops the waiting messages of the links that `is_dropped` selects by their handles.
    pub(super) fn discard_for_links(
        &mut self,
        session: &mut Session,
        is_dropped: impl Fn(u32) -> bool,
    ) {
        session.add_work_steps(self.unsent_messages.len());
        let dropped = self
            .unsent_messages
            .iter()
            .filter(|(handle, _)| is_dropped(*handle));
        let dropped_bytes: usize = dropped.map(|(_, message)| message.memory_bytes()).sum();
        session.adjust_queued_delivery_bytes(0, dropped_bytes);
        self.unsent_messages
            .retain(|(handle, _)| !is_dropped(*handle));
    }
}

impl OutgoingLink {
    pub(super) fn new(attach: &Attach<'_>, message_source: MessageSource) -> Self {
        Self {
            handle: attach.handle,
            sends_presettled: attach.snd_settle_mode == Some(SND_SETTLE_MODE_SETTLED)
                || message_source.consumer().is_none(),
            message_source,
            message_size_max: attach.max_message_size.filter(|max| *max > 0),
            delivery_count: 0,
            credit: 0,
            queue_deliveries_sent: 0,
            unsent_count: 0,
            pending_flow: None,
            pending_answer: None,
            has_received_flow: false,
            is_active_consumer: None,
            last_reported_active_state: None,
        }
    }

    /// Handles a flow from the client. If an earlier flow is not applied yet, the new one replaces
    /// it, but inherits its request for an echo.
    pub(super) fn on_flow(
        &mut self,
        client: &mut ConnectionContext,
        windows: &SessionWindows,
        flow: &Flow<'_>,
    ) {
        self.has_received_flow = true;
        self.pending_flow = Some(ClientFlow {
            delivery_count: flow.delivery_count.unwrap_or(0),
            credit: flow.link_credit,
            drain: flow.drain,
            echo: flow.echo || self.pending_flow.is_some_and(|replaced| replaced.echo),
        });
        self.process_flows(client, windows);
    }

    /// Notes that the queue has answered a drain or an echo, with its number of ready messages.
    pub(super) fn on_credit_applied(&mut self, ready: u64) {
        if let Some(answer) = &mut self.pending_answer {
            answer.available_count = Some(ready.try_into().unwrap_or(u32::MAX));
        }
    }

    /// Notes whether the link has become the queue's single active consumer.
    pub(super) fn on_active_state_changed(&mut self, is_active: bool) {
        self.is_active_consumer = Some(is_active);
    }

    /// Sends the answer to a drain or echo once it is due, and then applies the client's latest
    /// flow. Also reports a change of the single active consumer. These flows wait until all of the
    /// link's messages are sent, so that they never overtake a transfer.
    fn process_flows(&mut self, client: &mut ConnectionContext, windows: &SessionWindows) {
        loop {
            if let Some(answer) = self.pending_answer {
                let has_queue_answered = answer.available_count.is_some();
                if !has_queue_answered || self.unsent_count > 0 {
                    return;
                }
                self.pending_answer = None;
                // A drain uses up the credit that is left.
                if answer.drain {
                    self.delivery_count = self.delivery_count.wrapping_add(self.credit);
                    self.credit = 0;
                }
                self.send_flow(client, windows, answer);
            }

            let Some(flow) = self.pending_flow.take() else {
                break;
            };
            self.apply_flow(&mut client.session, flow);
        }

        let has_activity_changed = self.is_active_consumer != self.last_reported_active_state;
        if has_activity_changed && self.has_received_flow && self.unsent_count == 0 {
            self.send_flow(client, windows, FlowAnswer::default());
        }
    }

    /// Applies the client's flow to the link, and passes the new credit on to the link's queue.
    fn apply_flow(&mut self, session: &mut Session, flow: ClientFlow) {
        if let Some(credit) = flow.credit {
            // Deliveries that the client had not seen yet have used a part of its credit.
            let in_transit = serial_difference(self.delivery_count, flow.delivery_count);
            let remaining = i64::from(credit) - in_transit;
            self.credit = remaining.clamp(0, u32::MAX.into()) as u32;
        }

        let available_count = if let Some(consumer) = self.message_source.consumer() {
            let last_allowed = self.queue_deliveries_sent + u64::from(self.credit);
            session.set_link_credit(consumer, last_allowed, flow.drain, flow.echo);
            None
        } else {
            // Without a queue, there is no answer to wait for.
            Some(0)
        };

        let needs_answer = flow.drain || flow.echo;
        self.pending_answer = needs_answer.then_some(FlowAnswer {
            drain: flow.drain,
            available_count,
        });
    }

    /// Sends a flow with the link's state. It also tells of a change of the single active consumer.
    fn send_flow(
        &mut self,
        client: &mut ConnectionContext,
        windows: &SessionWindows,
        answer: FlowAnswer,
    ) {
        let has_activity_changed = self.is_active_consumer != self.last_reported_active_state;
        self.last_reported_active_state = self.is_active_consumer;
        let properties = Writer::write_to_new_buffer(|out| {
            if has_activity_changed {
                out.map(|map| {
                    map.put_symbol_key("rabbitmq:active")
                        .put(self.is_active_consumer)
                });
            }
        });

        let flow = Flow {
            handle: Some(self.handle),
            delivery_count: Some(self.delivery_count),
            link_credit: Some(self.credit),
            available: answer.available_count,
            drain: answer.drain,
            properties: Value::from_trusted(&properties),
            ..Flow::default()
        };
        windows.send_flow(client, flow);
    }

    /// Whether the link has credit for one more message, beyond those that already wait to be sent.
    fn has_credit(&self) -> bool {
        self.credit > self.unsent_count
    }

    /// Writes as many transfers of a message as the window allows, and returns what remains. The
    /// message's bytes are `head`, which is copied, and then `tail`, which may be shared.
    fn write_transfers(
        &mut self,
        output: &mut Output,
        limits: TransferLimits<'_>,
        part: DeliveryPart,
        mut head: &[u8],
        mut tail: Bytes,
    ) -> Result<Option<UnsentMessage>, AmqpError> {
        let TransferLimits { windows, frame_max } = limits;

        // Only the first transfer of a delivery has its id and tag.
        let mut id_to_send = None;
        if let DeliveryPart::First { tag } = part {
            check_message_size(
                head.len() + tail.len(),
                self.message_size_max.unwrap_or(u64::MAX),
            )?;
            id_to_send = Some(tag_to_delivery_id(tag));
            self.delivery_count = self.delivery_count.wrapping_add(1);
            self.credit = self.credit.saturating_sub(1);
        }

        let payload_max = frame_max as usize - frame::TRANSFER_OVERHEAD;
        while windows.may_send_transfer() {
            windows.on_transfer_sent();
            let id = id_to_send.take();
            let tag = id.map(u32::to_be_bytes);
            let transfer = Transfer {
                handle: self.handle,
                delivery_id: id,
                delivery_tag: tag.as_ref().map(|tag| &tag[..]),
                message_format: Some(0),
                settled: Some(self.sends_presettled),
                more: head.len() + tail.len() > payload_max,
                ..Transfer::default()
            };

            let head_part = &head[..head.len().min(payload_max)];
            head = &head[head_part.len()..];
            let tail_part = tail.split_to(tail.len().min(payload_max - head_part.len()));
            frame::put_transfer(output, windows.channel, &transfer, head_part, tail_part);
            if !transfer.more {
                return Ok(None);
            }
        }

        let remainder = match part {
            // The copy frees the buffers that `head` and `tail` belong to.
            DeliveryPart::First { .. } => UnsentMessage::Remainder {
                bytes: [head, &tail].concat().into(),
                buffer_len: head.len() + tail.len(),
            },
            DeliveryPart::Later { buffer_len } => UnsentMessage::Remainder {
                bytes: tail,
                buffer_len,
            },
        };
        Ok(Some(remainder))
    }

    pub(super) fn describe(&self) -> LinkInfo {
        let (queue, filter) = match &self.message_source {
            MessageSource::Queue { name, filter, .. } => (Some(name.clone()), filter.clone()),
            MessageSource::DirectReplies(registration) => (
                Some(registration.token.to_reply_name().into()),
                Bytes::new(),
            ),
            MessageSource::Management => (None, Bytes::new()),
        };
        LinkInfo {
            handle: self.handle,
            is_settled: Some(self.sends_presettled),
            max_message_size: self.message_size_max,
            delivery_count: self.delivery_count,
            credit: self.credit,
            queue,
            filter,
            consumer: self.message_source.consumer(),
            ..LinkInfo::default()
        }
    }
}

/// Converts the session's delivery tag to an AMQP 1.0 delivery id: the tag minus one, truncated to
/// 32 bits.
fn tag_to_delivery_id(tag: u64) -> u32 {
    tag.wrapping_sub(1) as u32
}

impl Channel {
    /// Sends a message as far as the client's window allows. The rest waits.
    pub(super) fn send_message(
        &mut self,
        client: &mut ConnectionContext,
        handle: u32,
        message: UnsentMessage,
    ) -> Result<(), AmqpError> {
        if let Some(unsent) = self.write_message(client, handle, message)? {
            self.outgoing_transfers
                .unsent_messages
                .push_back((handle, unsent));
        }
        Ok(())
    }

    /// Sends waiting messages until none is left or the window is closed again.
    pub(super) fn send_waiting_messages(
        &mut self,
        client: &mut ConnectionContext,
    ) -> Result<(), AmqpError> {
        while self.windows.may_send_transfer() {
            let Some((handle, message)) = self.outgoing_transfers.unsent_messages.pop_front()
            else {
                break;
            };
            client.session.add_work_steps(1);
            client
                .session
                .adjust_queued_delivery_bytes(0, message.memory_bytes());
            if let Some(unsent) = self.write_message(client, handle, message)? {
                self.outgoing_transfers
                    .unsent_messages
                    .push_front((handle, unsent));
            }
            self.update_link(client, handle, |link| link.unsent_count -= 1);
        }
        if self.outgoing_transfers.unsent_messages.is_empty() {
            self.outgoing_transfers.unsent_messages = VecDeque::new();
        }
        Ok(())
    }

    /// Writes a message to the link with this handle. Returns what the window has no room for, and
    /// counts that as waiting. A message for a link that is detached is dropped.
    fn write_message(
        &mut self,
        client: &mut ConnectionContext,
        handle: u32,
        message: UnsentMessage,
    ) -> Result<Option<UnsentMessage>, AmqpError> {
        let Some(Role::Outgoing(link)) = self.links.get_mut(&handle).map(|link| &mut link.role)
        else {
            return Ok(None);
        };
        let session = &mut client.session;
        let head = &mut client.sections_buffer;
        let is_window_open = self.windows.may_send_transfer();
        let limits = TransferLimits {
            windows: &mut self.windows,
            frame_max: client.frame_max,
        };

        let result = match message {
            // Copy the payload of a delivery that has to wait. A slice would keep the buffer of all
            // deliveries that arrived with it, and that memory is not counted.
            UnsentMessage::Delivery(mut delivery) if !is_window_open => {
                delivery.payload = Bytes::copy_from_slice(&delivery.payload);
                Ok(Some(UnsentMessage::Delivery(delivery)))
            }
            _ if !is_window_open => Ok(Some(message)),
            UnsentMessage::Delivery(delivery) => {
                link.queue_deliveries_sent += 1;
                let parcel = Deliverable::Delivery(delivery);
                let written = session.deliver(self.id, parcel, |output, _, tag, content| {
                    self.outgoing_transfers.last_delivery_tag = tag;
                    let tail = content.encode_sections(head);
                    link.write_transfers(output, limits, DeliveryPart::First { tag }, head, tail)
                });
                written.unwrap_or(Ok(None))
            }
            UnsentMessage::DirectReply(accepted) => {
                let parcel = Deliverable::DirectReply(accepted);
                let written = session.deliver(self.id, parcel, |output, _, tag, content| {
                    let tail = content.encode_sections(head);
                    link.write_transfers(output, limits, DeliveryPart::First { tag }, head, tail)
                });
                written.unwrap_or(Ok(None))
            }
            UnsentMessage::ManagementResponse(answer) => {
                let tag = session.next_delivery_tag(self.id);
                let part = DeliveryPart::First { tag };
                link.write_transfers(session.output_mut(), limits, part, &[], answer)
            }
            UnsentMessage::Remainder { bytes, buffer_len } => {
                let part = DeliveryPart::Later { buffer_len };
                link.write_transfers(session.output_mut(), limits, part, &[], bytes)
            }
        };

        // The buffer is reused for the next message, unless it has grown large.
        if head.len() > ZERO_COPY_BYTES_MIN {
            *head = BytesMut::new();
        } else {
            head.clear();
        }
        if let Ok(Some(unsent)) = &result {
            link.unsent_count += 1;
            session.adjust_queued_delivery_bytes(unsent.memory_bytes(), 0);
        }
        result
    }

    /// Applies `change` to the outgoing link of this consumer, and sends the flows that are then
    /// due.
    pub(super) fn update_consumer_link(
        &mut self,
        client: &mut ConnectionContext,
        consumer: u32,
        change: impl FnOnce(&mut OutgoingLink),
    ) {
        if let Some(&handle) = self.link_handles_by_consumer.get(&consumer) {
            self.update_link(client, handle, change);
        }
    }

    /// Applies `change` to the outgoing link with this handle, and sends the flows that are then
    /// due.
    fn update_link(
        &mut self,
        client: &mut ConnectionContext,
        handle: u32,
        change: impl FnOnce(&mut OutgoingLink),
    ) {
        if let Some(Role::Outgoing(link)) = self.links.get_mut(&handle).map(|link| &mut link.role) {
            change(link);
            link.process_flows(client, &self.windows);
        }
    }

    /// Finds an outgoing link that has credit, and that `is_wanted` accepts by its name and the
    /// source of its messages.
    fn find_link_with_credit(
        &self,
        is_wanted: impl Fn(&str, &MessageSource) -> bool,
    ) -> Option<&OutgoingLink> {
        self.links.values().find_map(|link| match &link.role {
            Role::Outgoing(outgoing)
                if outgoing.has_credit() && is_wanted(&link.name, &outgoing.message_source) =>
            {
                Some(outgoing)
            }
            _ => None,
        })
    }

    /// Sends a direct reply on the link that it is addressed to. The reply is dropped if that link
    /// has no credit or is gone.
    pub(super) fn on_direct_reply(
        &mut self,
        client: &mut ConnectionContext,
        accepted: Box<AcceptedReply>,
    ) -> Result<(), AmqpError> {
        let is_addressee = |_name: &str, feed: &MessageSource| match feed {
            MessageSource::DirectReplies(registration) => {
                registration.token == accepted.reply.token
            }
            _ => false,
        };
        let Some(link) = self.find_link_with_credit(is_addressee) else {
            return Ok(());
        };
        self.send_message(client, link.handle, UnsentMessage::DirectReply(accepted))
    }

    /// Finds the link for the answer to a management request that has arrived on the link `handle`.
    /// It is the outgoing link with the same name. Returns its handle, or fails if it has no credit
    /// or too much output waits for the client.
    pub(super) fn find_reply_link(
        &self,
        client: &mut ConnectionContext,
        handle: u32,
    ) -> Result<u32, AmqpError> {
        let pair_name = &self.links[&handle].name;
        let compared_bytes = self.links.len() * pair_name.len();
        client
            .session
            .add_work_steps(compared_bytes / BYTES_PER_WORK_STEP);

        if !self.windows.may_send_transfer() && client.session.is_delivery_queue_full() {
            let text = "too much waits for the client's incoming window";
            return Err(AmqpError::new(RESOURCE_LIMIT_EXCEEDED, text));
        }
        let is_partner = |name: &str, feed: &MessageSource| {
            matches!(feed, MessageSource::Management) && name == pair_name
        };
        let Some(link) = self.find_link_with_credit(is_partner) else {
            let text = format!("link pair '{pair_name}' has no credit for an answer");
            return Err(AmqpError::new(PRECONDITION_FAILED, text));
        };
        Ok(link.handle)
    }

    /// Tells the client that deliveries were unsettled for too long, and have returned to their
    /// queue.
    pub(super) fn on_deliveries_timed_out(&self, client: &mut ConnectionContext, tags: Vec<u64>) {
        for tag in tags {
            let disposition = Disposition {
                first: tag_to_delivery_id(tag),
                state: Some(State::RELEASED),
                ..Disposition::default()
            };
            client.send_performative(self.windows.channel, &disposition);
        }
    }

    /// Settles a range of deliveries with the outcome that the client has given them.
    pub(super) fn on_disposition(
        &mut self,
        client: &mut ConnectionContext,
        disposition: &Disposition<'_>,
    ) -> Result<(), AmqpError> {
        // The broker settles the client's transfers itself.
        if !disposition.is_receiver {
            return Ok(());
        }
        let state = match disposition.state {
            Some(state) => state,
            // A delivery that is settled without an outcome gets `released`, the default outcome
            // that the broker's attach has announced.
            None if disposition.settled => State::RELEASED,
            None => return Ok(()),
        };

        let tags = self.delivery_tags(disposition)?;
        let session = &mut client.session;
        match state {
            State::Accepted(_) => session.settle(self.id, tags, Outcome::Ack, None)?,
            State::Rejected(_) => session.settle(self.id, tags, Outcome::Discard, None)?,
            State::Released(_) => session.settle(self.id, tags, Outcome::Release, None)?,
            State::Modified(modified) => self.settle_modified(session, tags, &modified)?,
            State::Unknown => {
                let text = "a disposition's state is not an outcome";
                return Err(AmqpError::new(INVALID_FIELD, text));
            }
        }

        // A client that has not settled yet waits for the broker to do so.
        if !disposition.settled {
            let answer = Disposition {
                is_receiver: false,
                settled: true,
                ..*disposition
            };
            client.send_performative(self.windows.channel, &answer);
        }
        Ok(())
    }

    /// Converts a disposition's range of 32-bit delivery ids to the session's delivery tags.
    fn delivery_tags(&self, disposition: &Disposition<'_>) -> Result<TagSelection, AmqpError> {
        let first = disposition.first;
        let span = serial_difference(disposition.last.unwrap_or(first), first);
        if span < 0 {
            let text = format!("a disposition's last is before its first ({first})");
            return Err(AmqpError::new(INVALID_FIELD, text));
        }

        let latest_tag = self.outgoing_transfers.last_delivery_tag;
        let first_offset = serial_difference(first, tag_to_delivery_id(latest_tag));
        Ok(TagSelection::Range(
            latest_tag.saturating_add_signed(first_offset),
            latest_tag.saturating_add_signed(first_offset + span),
        ))
    }

    /// Settles deliveries with the outcome `modified`, which can add annotations to their messages
    /// and delay their redelivery.
    fn settle_modified(
        &mut self,
        session: &mut Session,
        tags: TagSelection,
        modified: &Modified<'_>,
    ) -> Result<(), AmqpError> {
        let map = modified.message_annotations;
        let mut keys = map
            .map_entries()
            .map(|(key, _)| key.as_str().unwrap_or_default());
        if let Some(key) = keys.find(|key| !key.starts_with("x-")) {
            return Err(AmqpError::new(
                INVALID_FIELD,
                format!("message annotation '{key}' does not start with 'x-'"),
            ));
        }

        let has_annotations = map.map_entries().next().is_some();
        let annotations = if has_annotations {
            Writer::write_to_new_buffer(|out| out.put(map))
        } else {
            BytesMut::new()
        };
        let delivery_time_ms = match map.get("x-opt-delivery-time") {
            Some(Value::Timestamp(time_ms)) => time_ms.try_into().ok(),
            Some(other) => other.as_integer().and_then(|ms| ms.try_into().ok()),
            None => None,
        };
        let modification = ModifiedOutcome {
            annotations: &annotations,
            delivery_time_ms,
        };
        let outcome =
            Outcome::from_modified_flags(modified.delivery_failed, modified.undeliverable_here);
        Ok(session.settle(self.id, tags, outcome, Some(modification))?)
    }
}
