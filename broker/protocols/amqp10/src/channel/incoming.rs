//! Links on which the client sends: assembles the transfer frames into messages, publishes the
//! messages, and tells the client their outcomes.
//!
//! A *delivery* here is one message from the client, as in AMQP 1.0. A *grant* is a flow frame that
//! gives the link new credit. The *anonymous terminus* is a target without an address, for which
//! each message names its own destination.

use std::borrow::Cow;
use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use warren_machines::client::ChannelId;
use warren_model::amqp10::message::{IncomingMessage, MalformedMessage, Property};
use warren_model::amqp10::{Value, Writer, address};
use warren_model::types::short_str::LEN_MAX;
use warren_proto::GroupId;
use warren_session::session::describe::LinkInfo;
use warren_session::session::outflow::CreditEstimator;
use warren_session::session::publish::Message;
use warren_session::session::{
    Answer, Confirm, NackCause, Refusal, RequiredPermission, Session, none_if_pending,
};

use super::attach::Role;
use super::window::{SessionWindows, serial_difference};
use super::{
    Channel, ConnectionContext, LinkStepError, Progress, SuspendedStep, WORK_STEPS_PER_REQUEST,
    WaitReason, queue_deleted_error, unattached_handle_error,
};
use crate::codec::AmqpError;
use crate::codec::error::{
    DECODE_ERROR, INVALID_FIELD, MESSAGE_SIZE_EXCEEDED, NOT_FOUND, NOT_IMPLEMENTED,
    PRECONDITION_FAILED, RESOURCE_LIMIT_EXCEEDED, TRANSFER_LIMIT_EXCEEDED, UNAUTHORIZED_ACCESS,
};
use crate::codec::performative::{
    Attach, Disposition, Error, Flow, Rejected, SND_SETTLE_MODE_SETTLED, SND_SETTLE_MODE_UNSETTLED,
    State, Transfer,
};
use crate::management;

/// The maximum credit that a link gets. It gets less if its queues have little room: see
/// [`CreditEstimator`].
pub(super) const LINK_CREDIT_MAX: u32 = 4_096;
/// The maximum credit of a link's first grant, when the size of its messages is still unknown.
/// RabbitMQ grants the same amount, so clients may rely on it.
const INITIAL_LINK_CREDIT_MAX: u32 = 170;
/// The longest delivery tag (section 2.8.7).
const DELIVERY_TAG_LEN_MAX: usize = 32;

/// Where an incoming link's messages go.
pub(super) enum PublishTarget {
    /// To an exchange, with a fixed routing key.
    Exchange {
        exchange: String,
        key: String,
        /// The queue that the address has named, if the exchange is the default one.
        queue: Option<GroupId>,
    },
    /// To an exchange, with each message's subject as its routing key.
    ExchangeBySubject { exchange: String },
    /// To the address in each message's `to`.
    Anonymous,
    /// To the management node, as requests.
    Management,
}

impl PublishTarget {
    /// Creates the target for this exchange and routing key. Fails unless the user may publish
    /// there.
    pub(super) fn authorized_exchange(
        session: &mut Session,
        exchange: &str,
        key: &str,
    ) -> Result<Self, Refusal> {
        session.check_permission(RequiredPermission::Publish(exchange, Some(key)))?;
        let queue = if exchange.is_empty() {
            let catalog = session.catalog();
            catalog.queue(session.vhost(), key).map(|queue| queue.group)
        } else {
            None
        };
        Ok(Self::Exchange {
            exchange: exchange.to_owned(),
            key: key.to_owned(),
            queue,
        })
    }

    fn queue(&self) -> Option<GroupId> {
        if let Self::Exchange { queue, .. } = self {
            *queue
        } else {
            None
        }
    }

    /// Checks again that the user may publish to this target, as at the attach.
    pub(super) fn recheck_permission(&self, session: &mut Session) -> Result<(), Refusal> {
        match self {
            Self::Exchange { exchange, key, .. } => {
                session.check_permission(RequiredPermission::Publish(exchange, Some(key)))
            }
            Self::ExchangeBySubject { exchange } => {
                session.check_permission(RequiredPermission::Publish(exchange, None))
            }
            Self::Anonymous | Self::Management => Ok(()),
        }
    }
}

/// A link on which the client sends.
pub(super) struct IncomingLink {
    handle: u32,
    pub(super) target: PublishTarget,
    settle_mode: SenderSettleMode,
    /// The serial number that counts the client's deliveries on this link.
    delivery_count: u32,
    /// How many more deliveries the client may send.
    credit: u32,
    /// The credit right after the last grant; 0 before the first one.
    last_granted_credit: u32,
    /// Tracks how much room the link's queues have.
    credit_estimator: CreditEstimator,
    /// The number of the link's deliveries that wait for their queues' confirms.
    unconfirmed_count: u32,
    /// Whether any message of this link has been routed to a queue.
    has_routed_message: bool,
    /// A delivery of which more transfers are to come, and its bytes so far.
    partial_delivery: Option<(IncomingDelivery, BytesMut)>,
    /// The size of the last message that came in several transfers.
    last_multi_transfer_bytes: Option<u64>,
    /// The delivery tag of the last delivery, so that a detach can name the message that caused it.
    /// Only kept on a link without a target address (the anonymous terminus).
    last_delivery_tag: Vec<u8>,
}

/// Whether the client settles its deliveries when it sends them: the attach's `snd_settle_mode`.
#[derive(Clone, Copy)]
enum SenderSettleMode {
    Unsettled,
    Settled,
    /// Each delivery decides for itself.
    Mixed,
}

impl SenderSettleMode {
    fn allows(self, delivery: IncomingDelivery) -> bool {
        match self {
            Self::Unsettled => !delivery.is_settled,
            Self::Settled => delivery.is_settled,
            Self::Mixed => true,
        }
    }
}

/// One message from the client, as its transfers identify it.
#[derive(Clone, Copy)]
pub(super) struct IncomingDelivery {
    id: u32,
    /// The client has settled the delivery, and so waits for no outcome.
    is_settled: bool,
}

/// A delivery whose outcome the client waits for.
#[derive(Clone, Copy)]
struct UnsettledDelivery {
    /// The handle of its link.
    handle: u32,
    id: u32,
}

/// Consecutive delivery ids, including both ends.
#[derive(Clone, Copy)]
struct DeliveryRange {
    first: u32,
    last: u32,
}

impl DeliveryRange {
    fn single(id: u32) -> Self {
        Self {
            first: id,
            last: id,
        }
    }
}

/// Maps the sequence numbers of a channel's publishes, which the session confirms, to the client's
/// deliveries.
#[derive(Default)]
pub(super) struct UnconfirmedDeliveries {
    /// The number of publishes that were removed from the front of `deliveries`.
    removed_count: u64,
    /// One item for each later publish; `None` if the client is not waiting for an outcome.
    deliveries: VecDeque<Option<UnsettledDelivery>>,
    /// A reusable buffer for the session's confirms.
    confirms_buffer: Vec<Confirm>,
}

impl UnconfirmedDeliveries {
    /// The sequence number of the first publish in `deliveries`. Numbers begin at 1.
    fn first_sequence_number(&self) -> u64 {
        self.removed_count + 1
    }

    /// Removes and returns the delivery of the publish with this sequence number.
    fn take(&mut self, number: u64) -> Option<UnsettledDelivery> {
        let position = number.checked_sub(self.first_sequence_number())?;
        self.deliveries.get_mut(position as usize)?.take()
    }

    /// Removes the publishes at the front of `deliveries` for whose outcomes the client does not
    /// wait.
    fn trim_settled_front(&mut self) {
        while self.deliveries.front().is_some_and(Option::is_none) {
            self.deliveries.pop_front();
            self.removed_count += 1;
        }
    }

    /// Stops tracking the deliveries of the link with this handle, so that the client is sent no
    /// outcome for them.
    pub(super) fn discard_for_link(&mut self, session: &mut Session, handle: u32) {
        session.add_work_steps(self.deliveries.len());
        for slot in &mut self.deliveries {
            if slot.is_some_and(|delivery| delivery.handle == handle) {
                *slot = None;
            }
        }
    }
}

impl IncomingLink {
    pub(super) fn new(attach: &Attach<'_>, target: PublishTarget) -> Self {
        let credit_estimator = CreditEstimator::new(target.queue());
        Self {
            handle: attach.handle,
            target,
            settle_mode: match attach.snd_settle_mode {
                Some(SND_SETTLE_MODE_UNSETTLED) => SenderSettleMode::Unsettled,
                Some(SND_SETTLE_MODE_SETTLED) => SenderSettleMode::Settled,
                _ => SenderSettleMode::Mixed,
            },
            delivery_count: attach.initial_delivery_count.unwrap_or(0),
            credit: 0,
            last_granted_credit: 0,
            credit_estimator,
            unconfirmed_count: 0,
            has_routed_message: false,
            partial_delivery: None,
            last_multi_transfer_bytes: None,
            last_delivery_tag: Vec::new(),
        }
    }

    /// The queue that the link's address names, if it names one.
    pub(super) fn target_queue(&self) -> Option<GroupId> {
        self.target.queue()
    }

    /// Grants the client new link credit, once half of the last grant is used and the link's queues
    /// have room for twice the remaining credit. If they lack that room, the link is noted for a
    /// retry. No credit is granted in the middle of a delivery, because clients disagree on whether
    /// an unfinished delivery counts.
    pub(super) fn renew_credit(
        &mut self,
        client: &mut ConnectionContext,
        windows: &mut SessionWindows,
    ) {
        if self.credit > self.last_granted_credit / 2 || self.partial_delivery.is_some() {
            return;
        }
        let room = self
            .credit_estimator
            .available_credit(&client.session)
            .min(LINK_CREDIT_MAX as usize) as u32;
        let credit = match self.target {
            PublishTarget::Management => LINK_CREDIT_MAX,
            _ if self.last_granted_credit == 0 => room.min(INITIAL_LINK_CREDIT_MAX),
            _ => room,
        };
        if credit < (2 * self.credit).max(1) {
            windows.links_awaiting_credit.insert(self.handle);
            return;
        }

        self.credit = credit;
        self.last_granted_credit = credit;
        self.credit_estimator.on_credit_granted();
        self.send_flow(client, windows);
    }

    fn send_flow(&self, client: &mut ConnectionContext, windows: &SessionWindows) {
        let flow = Flow {
            handle: Some(self.handle),
            delivery_count: Some(self.delivery_count),
            link_credit: Some(self.credit),
            ..Flow::default()
        };
        windows.send_flow(client, flow);
    }

    pub(super) fn on_flow(
        &mut self,
        client: &mut ConnectionContext,
        windows: &mut SessionWindows,
        flow: &Flow<'_>,
    ) {
        // A sender may give up credit by advancing its delivery-count.
        if let Some(count) = flow.delivery_count
            && let Ok(unused) = u32::try_from(serial_difference(count, self.delivery_count))
        {
            self.delivery_count = count;
            self.credit = self.credit.saturating_sub(unused);
            self.renew_credit(client, windows);
        }
        if flow.echo {
            self.send_flow(client, windows);
        }
    }

    /// Removes the unfinished delivery, and subtracts its bytes from the connection's budget.
    pub(super) fn take_partial_delivery(
        &mut self,
        client: &mut ConnectionContext,
    ) -> Option<(IncomingDelivery, BytesMut)> {
        let (delivery, bytes) = self.partial_delivery.take()?;
        client.memory_usage.partial_message_bytes -= bytes.len();
        Some((delivery, bytes))
    }

    /// Checks the first transfer of a delivery, and charges the link's credit for it.
    fn begin_delivery(
        &mut self,
        transfer: &Transfer<'_>,
    ) -> Result<IncomingDelivery, LinkStepError> {
        self.last_delivery_tag.clear();
        let (Some(id), Some(tag)) = (transfer.delivery_id, transfer.delivery_tag) else {
            return LinkStepError::detach_link(
                INVALID_FIELD,
                "the first transfer of a delivery needs delivery-id and delivery-tag",
            );
        };
        if matches!(self.target, PublishTarget::Anonymous) && tag.len() <= DELIVERY_TAG_LEN_MAX {
            self.last_delivery_tag.extend_from_slice(tag);
        }
        if let Some(format) = transfer.message_format
            && format != 0
        {
            return LinkStepError::detach_link(
                NOT_IMPLEMENTED,
                format!("message-format {format} not supported"),
            );
        }

        // A sender may expect as much credit as RabbitMQ grants, which ignores message sizes. So
        // transfers without credit are tolerated until `LINK_CREDIT_MAX` messages are unconfirmed.
        // The connection's own limits slow the sender down meanwhile.
        if self.credit == 0 && self.unconfirmed_count >= LINK_CREDIT_MAX {
            return LinkStepError::detach_link(
                TRANSFER_LIMIT_EXCEEDED,
                "a transfer without link credit",
            );
        }
        self.credit = self.credit.saturating_sub(1);
        self.delivery_count = self.delivery_count.wrapping_add(1);
        Ok(IncomingDelivery {
            id,
            is_settled: false,
        })
    }

    /// Adds a transfer to its delivery. Returns the delivery and its message if they are complete.
    fn append_transfer(
        &mut self,
        client: &mut ConnectionContext,
        transfer: &Transfer<'_>,
        payload: Bytes,
    ) -> Result<Option<(IncomingDelivery, Bytes)>, LinkStepError> {
        let (mut delivery, mut bytes) = match self.take_partial_delivery(client) {
            Some(unfinished) => unfinished,
            None => (self.begin_delivery(transfer)?, BytesMut::new()),
        };
        if let Some(id) = transfer.delivery_id
            && id != delivery.id
        {
            let text = format!(
                "delivery-id {id} in a transfer that continues delivery {}",
                delivery.id
            );
            return LinkStepError::detach_link(INVALID_FIELD, text);
        }
        if transfer.aborted {
            return Ok(None);
        }
        if transfer.settled == Some(true) {
            delivery.is_settled = true;
        }

        let size = bytes.len() + payload.len();
        let limits = client.session.limits();
        let size_max = limits.message_size_max;
        let unfinished_max = limits.partial_message_bytes_max;
        check_message_size(size, size_max).map_err(LinkStepError::EndChannel)?;
        if transfer.more {
            if client.memory_usage.partial_message_bytes + size > unfinished_max {
                let text = format!("unfinished messages hold more than {unfinished_max} bytes");
                return LinkStepError::detach_link(RESOURCE_LIMIT_EXCEEDED, text);
            }
            if bytes.is_empty() {
                // No frame says how large the message will be, so the session is told an estimate.
                let expected_size = self.last_multi_transfer_bytes.unwrap_or(size_max);
                client.session.announce_message_size(expected_size)?;
            }
            bytes.extend_from_slice(&payload);
            client.memory_usage.partial_message_bytes += size;
            self.partial_delivery = Some((delivery, bytes));
            return Ok(None);
        }

        let is_request = matches!(self.target, PublishTarget::Management);
        if !self.settle_mode.allows(delivery) && !is_request {
            let text = format!(
                "settled = {} contradicts the link's snd-settle-mode",
                delivery.is_settled
            );
            return LinkStepError::detach_link(INVALID_FIELD, text);
        }
        // A message in a single transfer is not copied.
        if bytes.is_empty() {
            return Ok(Some((delivery, payload)));
        }
        self.last_multi_transfer_bytes = Some(size as u64);
        bytes.extend_from_slice(&payload);
        Ok(Some((delivery, bytes.freeze())))
    }

    /// Determines a message's exchange and routing key, and publishes it through the session.
    /// Returns whether it was routed, to a queue or as a direct reply.
    fn publish(
        &mut self,
        session: &mut Session,
        id: ChannelId,
        incoming: IncomingMessage<'_>,
        is_presettled: bool,
    ) -> Result<bool, LinkStepError> {
        let (exchange, routing_key) = match &self.target {
            PublishTarget::Exchange { exchange, key, .. } => (Cow::from(exchange), Cow::from(key)),
            PublishTarget::ExchangeBySubject { exchange } => {
                let subject = incoming.sections.property(Property::Subject);
                let subject = subject.as_str().unwrap_or_default();
                if subject.len() > LEN_MAX {
                    let text = format!("the subject has over {LEN_MAX} bytes");
                    return LinkStepError::detach_link(PRECONDITION_FAILED, text);
                }
                (Cow::from(exchange), Cow::from(subject))
            }
            PublishTarget::Anonymous | PublishTarget::Management => {
                let Some(to) = incoming.sections.property(Property::To).as_str() else {
                    let text = "anonymous terminus requires 'to' address to be set";
                    return LinkStepError::detach_link(PRECONDITION_FAILED, text);
                };
                let Some(exchange_and_key) = address::parse_target(to) else {
                    let text = format!("bad 'to' address string: {to}");
                    return LinkStepError::detach_link(PRECONDITION_FAILED, text);
                };
                exchange_and_key
            }
        };

        let message = Message {
            exchange,
            routing_key,
            head: incoming.head,
            body: std::slice::from_ref(&incoming.body).into(),
            is_mandatory: !is_presettled,
            is_presettled,
        };
        Ok(session.publish(id, &message, Some(&mut self.credit_estimator))?)
    }

    /// Decodes and publishes a complete message. If it is routed to a queue, the client is told the
    /// outcome when that queue has confirmed. An unroutable message is settled at once, as
    /// `released`.
    fn on_message_complete(
        &mut self,
        client: &mut ConnectionContext,
        id: ChannelId,
        unconfirmed: &mut UnconfirmedDeliveries,
        delivery: IncomingDelivery,
        payload: &Bytes,
    ) -> Result<(), LinkStepError> {
        let channel = id.number;
        let incoming = match IncomingMessage::read(payload) {
            Ok(incoming) => incoming,
            Err(error @ MalformedMessage::Decode(_)) => {
                return LinkStepError::detach_link(DECODE_ERROR, error.to_string());
            }
            Err(
                error
                @ (MalformedMessage::InvalidUserId | MalformedMessage::InvalidCcAnnotation(_)),
            ) => {
                delivery.settle(client, channel, State::RELEASED);
                return LinkStepError::detach_link(INVALID_FIELD, error.to_string());
            }
        };
        if let Value::Binary(user) = incoming.sections.property(Property::UserId) {
            let user = String::from_utf8_lossy(user);
            if let Err(refusal) = client
                .session
                .check_permission(RequiredPermission::UserId(&user))
            {
                return LinkStepError::detach_link(UNAUTHORIZED_ACCESS, refusal.text);
            }
        }

        let is_routed = match self.publish(&mut client.session, id, incoming, delivery.is_settled) {
            Ok(is_routed) => is_routed,
            Err(LinkStepError::DetachLink(fault)) => {
                return self.on_publish_refused(client, channel, delivery, fault);
            }
            Err(failure) => return Err(failure),
        };

        // The session gives every unsettled publish a sequence number, even an unroutable one, so
        // each needs a slot in `unconfirmed`.
        if !delivery.is_settled {
            let mut awaited = None;
            if is_routed {
                awaited = Some(UnsettledDelivery {
                    handle: self.handle,
                    id: delivery.id,
                });
                self.unconfirmed_count += 1;
            }
            unconfirmed.deliveries.push_back(awaited);
        }

        if is_routed {
            self.has_routed_message = true;
        } else if self.has_routed_message && self.target_queue().is_some() {
            // The link's queue was deleted. Routing can notice that before `Event::QueueDeleted`
            // arrives.
            return Err(LinkStepError::DetachLink(queue_deleted_error()));
        } else {
            delivery.settle(client, channel, State::RELEASED);
        }
        Ok(())
    }

    /// Handles a publish that the session has refused. Where possible, only the delivery is
    /// rejected. The whole link fails if its target is gone, if the user lacks a permission, or if
    /// the delivery is pre-settled, so that the client would not see a rejection.
    fn on_publish_refused(
        &self,
        client: &mut ConnectionContext,
        channel: u16,
        delivery: IncomingDelivery,
        fault: AmqpError,
    ) -> Result<(), LinkStepError> {
        let has_fixed_target = !matches!(self.target, PublishTarget::Anonymous);
        if fault.condition == NOT_FOUND && has_fixed_target {
            delivery.settle(client, channel, State::RELEASED);
            return Err(LinkStepError::DetachLink(fault));
        }
        if delivery.is_settled || fault.condition == UNAUTHORIZED_ACCESS {
            return Err(LinkStepError::DetachLink(fault));
        }

        let error = Some(fault.to_error_field());
        delivery.settle(client, channel, State::Rejected(Rejected { error }));
        Ok(())
    }

    /// The link's state, for listings.
    pub(super) fn describe(&self, client: &ConnectionContext) -> LinkInfo {
        LinkInfo {
            handle: self.handle,
            is_settled: match self.settle_mode {
                SenderSettleMode::Unsettled => Some(false),
                SenderSettleMode::Settled => Some(true),
                SenderSettleMode::Mixed => None,
            },
            max_message_size: Some(client.session.limits().message_size_max),
            delivery_count: self.delivery_count,
            credit: self.credit,
            unconfirmed_count: self.unconfirmed_count,
            ..LinkInfo::default()
        }
    }
}

impl IncomingDelivery {
    /// Tells the client the delivery's outcome, unless it has settled the delivery itself.
    fn settle(self, client: &mut ConnectionContext, channel: u16, state: State<'_>) {
        if !self.is_settled {
            send_disposition(client, channel, DeliveryRange::single(self.id), state);
        }
    }
}

/// Sends the disposition that settles a range of the client's deliveries with this outcome.
fn send_disposition(
    client: &mut ConnectionContext,
    channel: u16,
    range: DeliveryRange,
    state: State<'_>,
) {
    let disposition = Disposition {
        is_receiver: true,
        first: range.first,
        last: (range.last != range.first).then_some(range.last),
        settled: true,
        state: Some(state),
    };
    client.send_performative(channel, &disposition);
}

/// Tells the client that a queue has refused its delivery `id`. The outcome is `released` if the
/// queue was deleted. Otherwise it is `rejected`, with the queue's name and the reason.
fn send_refusal_disposition(
    client: &mut ConnectionContext,
    channel: u16,
    id: u32,
    cause: NackCause,
) {
    let range = DeliveryRange::single(id);
    let (NackCause::Full(group) | NackCause::Unavailable(group)) = cause else {
        return send_disposition(client, channel, range, State::RELEASED);
    };
    let queue = client
        .session
        .catalog()
        .queue_by_group(group)
        .map(|queue| queue.name.clone())
        .unwrap_or_default();

    let (fault, reason) = if matches!(cause, NackCause::Full(_)) {
        let text = format!("queue '{queue}' exceeded maximum length");
        (AmqpError::new(RESOURCE_LIMIT_EXCEEDED, text), "maxlen")
    } else {
        let text = format!("queue '{queue}' is unavailable");
        (AmqpError::new(PRECONDITION_FAILED, text), "unavailable")
    };
    let info = Writer::write_to_new_buffer(|out| {
        out.map(|map| {
            map.put_symbol_key("queue").put(&*queue);
            map.put_symbol_key("reason").put(Value::Symbol(reason));
        });
    });
    let info = Value::from_trusted(&info);
    let error = Some(Error {
        info,
        ..fault.to_error_field()
    });
    send_disposition(client, channel, range, State::Rejected(Rejected { error }));
}

/// Fails if a message of `size` bytes is larger than `max`.
pub(super) fn check_message_size(size: usize, max: u64) -> Result<(), AmqpError> {
    if size as u64 <= max {
        return Ok(());
    }
    let text = format!("message size ({size} bytes) > maximum message size ({max} bytes)");
    Err(AmqpError::new(MESSAGE_SIZE_EXCEEDED, text))
}

impl Channel {
    pub(super) fn on_transfer(
        &mut self,
        client: &mut ConnectionContext,
        transfer: &Transfer<'_>,
        payload: Bytes,
    ) -> Result<(), AmqpError> {
        self.windows.on_transfer(client, payload.len())?;
        self.process_incoming_delivery(client, transfer.handle, |link, client| {
            link.append_transfer(client, transfer, payload)
        })
    }

    /// Calls `assemble` on the incoming link with this handle. If that yields a complete message,
    /// the message is published, or executed as a request if the link goes to the management node.
    /// A failure that concerns only the link detaches the link. A returned error ends the channel.
    pub(super) fn process_incoming_delivery(
        &mut self,
        client: &mut ConnectionContext,
        handle: u32,
        assemble: impl FnOnce(
            &mut IncomingLink,
            &mut ConnectionContext,
        ) -> Result<Option<(IncomingDelivery, Bytes)>, LinkStepError>,
    ) -> Result<(), AmqpError> {
        let link = match self.links.get_mut(&handle).map(|link| &mut link.role) {
            Some(Role::Incoming(link)) => link,
            Some(Role::Detached) => return Ok(()),
            Some(Role::Outgoing(_)) | None => return Err(unattached_handle_error(handle)),
        };

        let result = match assemble(link, client) {
            Ok(Some((delivery, request))) if matches!(link.target, PublishTarget::Management) => {
                delivery.settle(client, self.windows.channel, State::ACCEPTED);
                link.renew_credit(client, &mut self.windows);
                return self.on_management_request(client, handle, &request);
            }
            Ok(Some((delivery, message))) => {
                let unconfirmed = &mut self.unconfirmed_deliveries;
                let result =
                    link.on_message_complete(client, self.id, unconfirmed, delivery, &message);
                if matches!(result, Err(LinkStepError::CheckPending)) {
                    let step = SuspendedStep::Publish { handle, delivery };
                    self.wait_reason = Some(WaitReason::PendingCheck(step, message));
                }
                result
            }
            Ok(None) => Ok(()),
            Err(failure) => Err(failure),
        };

        match result {
            Ok(()) => link.renew_credit(client, &mut self.windows),
            Err(LinkStepError::DetachLink(fault)) => {
                let tag = &link.last_delivery_tag;
                let info = Writer::write_to_new_buffer(|out| {
                    if !tag.is_empty() {
                        out.map(|map| map.put_symbol_key("delivery-tag").put(Value::Binary(tag)));
                    }
                });
                self.detach_with_info(client, handle, &fault, Value::from_trusted(&info));
            }
            Err(LinkStepError::EndChannel(fault)) => return Err(fault),
            Err(LinkStepError::CheckPending) => {}
        }
        Ok(())
    }

    /// Starts a request to the management node, which has arrived on the link with this handle. An
    /// error ends the channel.
    pub(super) fn on_management_request(
        &mut self,
        client: &mut ConnectionContext,
        handle: u32,
        payload: &Bytes,
    ) -> Result<(), AmqpError> {
        // Limit a request to the size of one frame, so that its arguments are no larger than they
        // can be in AMQP 0-9-1.
        check_message_size(payload.len(), client.session.limits().frame_max.into())?;
        client.session.add_work_steps(WORK_STEPS_PER_REQUEST);
        let reply_handle = self.find_reply_link(client, handle)?;

        let mut call = management::PendingRequest::default();
        let progress = none_if_pending(call.start(&mut client.session, self.id, payload));
        let waiting = WaitReason::Management { call, reply_handle };
        match progress {
            Ok(None) => {
                let step = SuspendedStep::ManagementRequest { handle };
                self.wait_reason = Some(WaitReason::PendingCheck(step, payload.clone()));
            }
            Ok(Some(Progress::AwaitsAnswer)) => self.wait_reason = Some(waiting),
            Ok(Some(Progress::Done)) => self.on_answer(client, waiting, Ok(Answer::Done))?,
            Err(refusal) => self.on_answer(client, waiting, Err(refusal))?,
        }
        Ok(())
    }

    /// Grants credit to the links that have waited for room in their queues.
    pub(super) fn renew_waiting_link_credits(&mut self, client: &mut ConnectionContext) {
        for handle in std::mem::take(&mut self.windows.links_awaiting_credit) {
            if let Some(Role::Incoming(link)) =
                self.links.get_mut(&handle).map(|link| &mut link.role)
            {
                link.renew_credit(client, &mut self.windows);
            }
        }
    }

    /// Sends dispositions for the client's deliveries that their queues have confirmed or refused.
    /// Accepted deliveries with consecutive ids share one disposition.
    pub(super) fn send_due_dispositions(&mut self, client: &mut ConnectionContext) {
        let channel = self.windows.channel;
        let unconfirmed = &mut self.unconfirmed_deliveries;
        let mut confirms = std::mem::take(&mut unconfirmed.confirms_buffer);
        client.session.take_confirms(self.id, &mut confirms);

        // The accepted deliveries whose disposition is not sent yet, because it may still grow.
        let mut accepted: Option<DeliveryRange> = None;
        for confirm in confirms.drain(..) {
            let (numbers, nack_cause) = match confirm {
                Confirm::Ack {
                    tag,
                    multiple: true,
                } => (unconfirmed.first_sequence_number()..=tag, None),
                Confirm::Ack { tag, .. } => (tag..=tag, None),
                Confirm::Nack { tag, cause } => (tag..=tag, Some(cause)),
            };
            for number in numbers {
                let Some(UnsettledDelivery { handle, id }) = unconfirmed.take(number) else {
                    continue;
                };
                if let Some(cause) = nack_cause {
                    send_refusal_disposition(client, channel, id, cause);
                } else if let Some(range) = &mut accepted
                    && range.last.checked_add(1) == Some(id)
                {
                    range.last = id;
                } else {
                    if let Some(range) = accepted {
                        send_disposition(client, channel, range, State::ACCEPTED);
                    }
                    accepted = Some(DeliveryRange::single(id));
                }

                if let Some(link) = self.links.get_mut(&handle)
                    && let Role::Incoming(link) = &mut link.role
                {
                    link.unconfirmed_count -= 1;
                }
            }
        }

        if let Some(range) = accepted {
            send_disposition(client, channel, range, State::ACCEPTED);
        }
        unconfirmed.confirms_buffer = confirms;
        unconfirmed.trim_settled_front();
    }
}
