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
use warren_model::amqp10::message::{Incoming, Malformed, Property};
use warren_model::amqp10::{Value, Writer, address};
use warren_model::types::short_str::LEN_MAX;
use warren_proto::GroupId;
use warren_session::session::describe::LinkInfo;
use warren_session::session::outflow::Outflow;
use warren_session::session::publish::Message;
use warren_session::session::{Answer, Confirm, NackCause, Need, Refusal, Session, decided};

use super::attach::Role;
use super::window::{Windows, serial_difference};
use super::{
    Channel, Client, Failure, Progress, REQUEST_STEPS, UndecidedStep, Waiting, queue_deleted,
    unattached,
};
use crate::codec::Fault;
use crate::codec::fault::{
    DECODE_ERROR, INVALID_FIELD, MESSAGE_SIZE_EXCEEDED, NOT_FOUND, NOT_IMPLEMENTED,
    PRECONDITION_FAILED, RESOURCE_LIMIT_EXCEEDED, TRANSFER_LIMIT_EXCEEDED, UNAUTHORIZED_ACCESS,
};
use crate::codec::performative::{
    Attach, Disposition, Error, Flow, Rejected, SETTLED, State, Transfer, UNSETTLED,
};
use crate::management;

/// The maximum credit that a link gets. It gets less if its queues have little room: see
/// [`Outflow`].
pub(super) const CREDIT: u32 = 4_096;
/// The maximum credit of a link's first grant, when the size of its messages is still unknown.
/// RabbitMQ grants the same amount, so clients may rely on it.
const FIRST_CREDIT: u32 = 170;
/// The longest delivery tag (section 2.8.7).
const TAG_LEN_MAX: usize = 32;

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
    Subject { exchange: String },
    /// To the address in each message's `to`.
    Anonymous,
    /// To the management node, as requests.
    Management,
}

impl PublishTarget {
    /// Creates the target for this exchange and routing key. Fails unless the user may publish
    /// there.
    pub(super) fn exchange(
        session: &mut Session,
        exchange: &str,
        key: &str,
    ) -> Result<Self, Refusal> {
        session.check(Need::Publish(exchange, Some(key)))?;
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
    pub(super) fn check_access(&self, session: &mut Session) -> Result<(), Refusal> {
        match self {
            Self::Exchange { exchange, key, .. } => {
                session.check(Need::Publish(exchange, Some(key)))
            }
            Self::Subject { exchange } => session.check(Need::Publish(exchange, None)),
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
    last_grant: u32,
    /// Tracks how much room the link's queues have.
    outflow: Outflow,
    /// The number of the link's deliveries that wait for their queues' confirms.
    unconfirmed: u32,
    /// Whether any message of this link has been routed to a queue.
    has_routed: bool,
    /// A delivery of which more transfers are to come, and its bytes so far.
    unfinished: Option<(Delivery, BytesMut)>,
    /// The size of the last message that came in several transfers.
    last_size: Option<u64>,
    /// The delivery tag of the last delivery, so that a detach can name the message that caused it.
    /// Only kept on a link without a target address (the anonymous terminus).
    last_tag: Vec<u8>,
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
    fn allows(self, delivery: Delivery) -> bool {
        match self {
            Self::Unsettled => !delivery.is_settled,
            Self::Settled => delivery.is_settled,
            Self::Mixed => true,
        }
    }
}

/// One message from the client, as its transfers identify it.
#[derive(Clone, Copy)]
pub(super) struct Delivery {
    id: u32,
    /// The client has settled the delivery, and so waits for no outcome.
    is_settled: bool,
}

/// A delivery whose outcome the client waits for.
#[derive(Clone, Copy)]
struct AwaitedDelivery {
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
pub(super) struct Unconfirmed {
    /// The number of publishes that were removed from the front of `deliveries`.
    trimmed: u64,
    /// One item for each later publish; `None` if the client is not waiting for an outcome.
    deliveries: VecDeque<Option<AwaitedDelivery>>,
    /// A reusable buffer for the session's confirms.
    confirms: Vec<Confirm>,
}

impl Unconfirmed {
    /// The sequence number of the first publish in `deliveries`. Numbers begin at 1.
    fn first_number(&self) -> u64 {
        self.trimmed + 1
    }

    /// Removes and returns the delivery of the publish with this sequence number.
    fn take(&mut self, number: u64) -> Option<AwaitedDelivery> {
        let position = number.checked_sub(self.first_number())?;
        self.deliveries.get_mut(position as usize)?.take()
    }

    /// Removes the publishes at the front of `deliveries` for whose outcomes the client does not
    /// wait.
    fn trim(&mut self) {
        while self.deliveries.front().is_some_and(Option::is_none) {
            self.deliveries.pop_front();
            self.trimmed += 1;
        }
    }

    /// Forgets the deliveries of the link with this handle, so that they get no outcome.
    pub(super) fn discard(&mut self, session: &mut Session, handle: u32) {
        session.add_work(self.deliveries.len());
        for slot in &mut self.deliveries {
            if slot.is_some_and(|delivery| delivery.handle == handle) {
                *slot = None;
            }
        }
    }
}

impl IncomingLink {
    pub(super) fn new(attach: &Attach<'_>, target: PublishTarget) -> Self {
        let outflow = Outflow::new(target.queue());
        Self {
            handle: attach.handle,
            target,
            settle_mode: match attach.snd_settle_mode {
                Some(UNSETTLED) => SenderSettleMode::Unsettled,
                Some(SETTLED) => SenderSettleMode::Settled,
                _ => SenderSettleMode::Mixed,
            },
            delivery_count: attach.initial_delivery_count.unwrap_or(0),
            credit: 0,
            last_grant: 0,
            outflow,
            unconfirmed: 0,
            has_routed: false,
            unfinished: None,
            last_size: None,
            last_tag: Vec::new(),
        }
    }

    /// The queue that the link's address names, if it names one.
    pub(super) fn queue(&self) -> Option<GroupId> {
        self.target.queue()
    }

    /// Grants the client new link credit, once half of the last grant is used and the link's queues
    /// have room for twice the remaining credit. If they lack that room, the link is noted for a
    /// retry. No credit is granted in the middle of a delivery, because clients disagree on whether
    /// an unfinished delivery counts.
    pub(super) fn renew_credit(&mut self, client: &mut Client, windows: &mut Windows) {
        if self.credit > self.last_grant / 2 || self.unfinished.is_some() {
            return;
        }
        let room = self.outflow.room(&client.session).min(CREDIT as usize) as u32;
        let credit = match self.target {
            PublishTarget::Management => CREDIT,
            _ if self.last_grant == 0 => room.min(FIRST_CREDIT),
            _ => room,
        };
        if credit < (2 * self.credit).max(1) {
            windows.short_of_credit.insert(self.handle);
            return;
        }

        self.credit = credit;
        self.last_grant = credit;
        self.outflow.on_granted();
        self.send_flow(client, windows);
    }

    fn send_flow(&self, client: &mut Client, windows: &Windows) {
        let flow = Flow {
            handle: Some(self.handle),
            delivery_count: Some(self.delivery_count),
            link_credit: Some(self.credit),
            ..Flow::default()
        };
        windows.send_flow(client, flow);
    }

    pub(super) fn on_flow(&mut self, client: &mut Client, windows: &mut Windows, flow: &Flow<'_>) {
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
    pub(super) fn take_unfinished(&mut self, client: &mut Client) -> Option<(Delivery, BytesMut)> {
        let (delivery, bytes) = self.unfinished.take()?;
        client.buffered.unfinished -= bytes.len();
        Some((delivery, bytes))
    }

    /// Checks the first transfer of a delivery, and charges the link's credit for it.
    fn begin_delivery(&mut self, transfer: &Transfer<'_>) -> Result<Delivery, Failure> {
        self.last_tag.clear();
        let (Some(id), Some(tag)) = (transfer.delivery_id, transfer.delivery_tag) else {
            return Failure::link(
                INVALID_FIELD,
                "the first transfer of a delivery needs delivery-id and delivery-tag",
            );
        };
        if matches!(self.target, PublishTarget::Anonymous) && tag.len() <= TAG_LEN_MAX {
            self.last_tag.extend_from_slice(tag);
        }
        if let Some(format) = transfer.message_format
            && format != 0
        {
            return Failure::link(
                NOT_IMPLEMENTED,
                format!("message-format {format} not supported"),
            );
        }

        // A sender may expect as much credit as RabbitMQ grants, which ignores message sizes. So
        // transfers without credit are tolerated until `CREDIT` messages are unconfirmed. The
        // connection's own limits slow the sender down meanwhile.
        if self.credit == 0 && self.unconfirmed >= CREDIT {
            return Failure::link(TRANSFER_LIMIT_EXCEEDED, "a transfer without link credit");
        }
        self.credit = self.credit.saturating_sub(1);
        self.delivery_count = self.delivery_count.wrapping_add(1);
        Ok(Delivery {
            id,
            is_settled: false,
        })
    }

    /// Adds a transfer to its delivery. Returns the delivery and its message if they are complete.
    fn assemble(
        &mut self,
        client: &mut Client,
        transfer: &Transfer<'_>,
        payload: Bytes,
    ) -> Result<Option<(Delivery, Bytes)>, Failure> {
        let (mut delivery, mut bytes) = match self.take_unfinished(client) {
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
            return Failure::link(INVALID_FIELD, text);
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
        let unfinished_max = limits.unfinished_bytes_max;
        check_size(size, size_max).map_err(Failure::Channel)?;
        if transfer.more {
            if client.buffered.unfinished + size > unfinished_max {
                let text = format!("unfinished messages hold more than {unfinished_max} bytes");
                return Failure::link(RESOURCE_LIMIT_EXCEEDED, text);
            }
            if bytes.is_empty() {
                // No frame says how large the message will be, so the session is told an estimate.
                let expected_size = self.last_size.unwrap_or(size_max);
                client.session.announce(expected_size)?;
            }
            bytes.extend_from_slice(&payload);
            client.buffered.unfinished += size;
            self.unfinished = Some((delivery, bytes));
            return Ok(None);
        }

        let is_request = matches!(self.target, PublishTarget::Management);
        if !self.settle_mode.allows(delivery) && !is_request {
            let text = format!(
                "settled = {} contradicts the link's snd-settle-mode",
                delivery.is_settled
            );
            return Failure::link(INVALID_FIELD, text);
        }
        // A message in a single transfer is not copied.
        if bytes.is_empty() {
            return Ok(Some((delivery, payload)));
        }
        self.last_size = Some(size as u64);
        bytes.extend_from_slice(&payload);
        Ok(Some((delivery, bytes.freeze())))
    }

    /// Determines a message's exchange and routing key, and publishes it through the session.
    /// Returns whether it was routed, to a queue or as a direct reply.
    fn publish(
        &mut self,
        session: &mut Session,
        id: ChannelId,
        incoming: Incoming<'_>,
        is_settled: bool,
    ) -> Result<bool, Failure> {
        let (exchange, routing_key) = match &self.target {
            PublishTarget::Exchange { exchange, key, .. } => (Cow::from(exchange), Cow::from(key)),
            PublishTarget::Subject { exchange } => {
                let subject = incoming.sections.property(Property::Subject);
                let subject = subject.as_str().unwrap_or_default();
                if subject.len() > LEN_MAX {
                    let text = format!("the subject has over {LEN_MAX} bytes");
                    return Failure::link(PRECONDITION_FAILED, text);
                }
                (Cow::from(exchange), Cow::from(subject))
            }
            PublishTarget::Anonymous | PublishTarget::Management => {
                let Some(to) = incoming.sections.property(Property::To).as_str() else {
                    let text = "anonymous terminus requires 'to' address to be set";
                    return Failure::link(PRECONDITION_FAILED, text);
                };
                let Some(exchange_and_key) = address::target(to) else {
                    let text = format!("bad 'to' address string: {to}");
                    return Failure::link(PRECONDITION_FAILED, text);
                };
                exchange_and_key
            }
        };

        let message = Message {
            exchange,
            routing_key,
            head: incoming.head,
            body: std::slice::from_ref(&incoming.body).into(),
            is_mandatory: !is_settled,
            is_settled,
        };
        Ok(session.publish(id, &message, Some(&mut self.outflow))?)
    }

    /// Decodes and publishes a complete message. If it is routed to a queue, the client is told the
    /// outcome when that queue has confirmed. An unroutable message is settled at once, as
    /// `released`.
    fn on_message(
        &mut self,
        client: &mut Client,
        id: ChannelId,
        unconfirmed: &mut Unconfirmed,
        delivery: Delivery,
        payload: &Bytes,
    ) -> Result<(), Failure> {
        let channel = id.number;
        let incoming = match Incoming::read(payload) {
            Ok(incoming) => incoming,
            Err(error @ Malformed::Decode(_)) => {
                return Failure::link(DECODE_ERROR, error.to_string());
            }
            Err(error @ (Malformed::UserId | Malformed::CarbonCopies(_))) => {
                delivery.settle(client, channel, State::RELEASED);
                return Failure::link(INVALID_FIELD, error.to_string());
            }
        };
        if let Value::Binary(user) = incoming.sections.property(Property::UserId) {
            let user = String::from_utf8_lossy(user);
            if let Err(refusal) = client.session.check(Need::UserId(&user)) {
                return Failure::link(UNAUTHORIZED_ACCESS, refusal.text);
            }
        }

        let is_routed = match self.publish(&mut client.session, id, incoming, delivery.is_settled) {
            Ok(is_routed) => is_routed,
            Err(Failure::Link(fault)) => return self.on_refused(client, channel, delivery, fault),
            Err(failure) => return Err(failure),
        };

        // The session gives every unsettled publish a sequence number, even an unroutable one, so
        // each needs a slot in `unconfirmed`.
        if !delivery.is_settled {
            let mut awaited = None;
            if is_routed {
                awaited = Some(AwaitedDelivery {
                    handle: self.handle,
                    id: delivery.id,
                });
                self.unconfirmed += 1;
            }
            unconfirmed.deliveries.push_back(awaited);
        }

        if is_routed {
            self.has_routed = true;
        } else if self.has_routed && self.queue().is_some() {
            // The link's queue was deleted. Routing can notice that before `Event::QueueGone`
            // arrives.
            return Err(Failure::Link(queue_deleted()));
        } else {
            delivery.settle(client, channel, State::RELEASED);
        }
        Ok(())
    }

    /// Handles a publish that the session has refused. Where possible, only the delivery is
    /// rejected. The whole link fails if its target is gone, if the user lacks a permission, or if
    /// the delivery is pre-settled, so that the client would not see a rejection.
    fn on_refused(
        &self,
        client: &mut Client,
        channel: u16,
        delivery: Delivery,
        fault: Fault,
    ) -> Result<(), Failure> {
        let has_fixed_target = !matches!(self.target, PublishTarget::Anonymous);
        if fault.condition == NOT_FOUND && has_fixed_target {
            delivery.settle(client, channel, State::RELEASED);
            return Err(Failure::Link(fault));
        }
        if delivery.is_settled || fault.condition == UNAUTHORIZED_ACCESS {
            return Err(Failure::Link(fault));
        }

        let error = Some(fault.error());
        delivery.settle(client, channel, State::Rejected(Rejected { error }));
        Ok(())
    }

    /// The link's state, for listings.
    pub(super) fn describe(&self, client: &Client) -> LinkInfo {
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
            unconfirmed: self.unconfirmed,
            ..LinkInfo::default()
        }
    }
}

impl Delivery {
    /// Tells the client the delivery's outcome, unless it has settled the delivery itself.
    fn settle(self, client: &mut Client, channel: u16, state: State<'_>) {
        if !self.is_settled {
            settle(client, channel, DeliveryRange::single(self.id), state);
        }
    }
}

/// Sends the disposition that settles a range of the client's deliveries with this outcome.
fn settle(client: &mut Client, channel: u16, range: DeliveryRange, state: State<'_>) {
    let disposition = Disposition {
        is_receiver: true,
        first: range.first,
        last: (range.last != range.first).then_some(range.last),
        settled: true,
        state: Some(state),
    };
    client.send(channel, &disposition);
}

/// Tells the client that a queue has refused its delivery `id`. The outcome is `released` if the
/// queue was deleted. Otherwise it is `rejected`, with the queue's name and the reason.
fn settle_refused(client: &mut Client, channel: u16, id: u32, cause: NackCause) {
    let range = DeliveryRange::single(id);
    let (NackCause::Full(group) | NackCause::Unavailable(group)) = cause else {
        return settle(client, channel, range, State::RELEASED);
    };
    let queue = client
        .session
        .catalog()
        .queue_by_group(group)
        .map(|queue| queue.name.clone())
        .unwrap_or_default();

    let (fault, reason) = if matches!(cause, NackCause::Full(_)) {
        let text = format!("queue '{queue}' exceeded maximum length");
        (Fault::new(RESOURCE_LIMIT_EXCEEDED, text), "maxlen")
    } else {
        let text = format!("queue '{queue}' is unavailable");
        (Fault::new(PRECONDITION_FAILED, text), "unavailable")
    };
    let info = Writer::collect(|out| {
        out.map(|map| {
            map.symbol_key("queue").put(&*queue);
            map.symbol_key("reason").put(Value::Symbol(reason));
        });
    });
    let info = Value::from_trusted(&info);
    let error = Some(Error {
        info,
        ..fault.error()
    });
    settle(client, channel, range, State::Rejected(Rejected { error }));
}

/// Fails if a message of `size` bytes is larger than `max`.
pub(super) fn check_size(size: usize, max: u64) -> Result<(), Fault> {
    if size as u64 <= max {
        return Ok(());
    }
    let text = format!("message size ({size} bytes) > maximum message size ({max} bytes)");
    Err(Fault::new(MESSAGE_SIZE_EXCEEDED, text))
}

impl Channel {
    pub(super) fn on_transfer(
        &mut self,
        client: &mut Client,
        transfer: &Transfer<'_>,
        payload: Bytes,
    ) -> Result<(), Fault> {
        self.windows.on_transfer(client, payload.len())?;
        self.receive(client, transfer.handle, |link, client| {
            link.assemble(client, transfer, payload)
        })
    }

    /// Calls `assemble` on the incoming link with this handle. If that yields a complete message,
    /// the message is published, or executed as a request if the link goes to the management node.
    /// A failure that concerns only the link detaches the link. A returned error ends the channel.
    pub(super) fn receive(
        &mut self,
        client: &mut Client,
        handle: u32,
        assemble: impl FnOnce(
            &mut IncomingLink,
            &mut Client,
        ) -> Result<Option<(Delivery, Bytes)>, Failure>,
    ) -> Result<(), Fault> {
        let link = match self.links.get_mut(&handle).map(|link| &mut link.role) {
            Some(Role::Incoming(link)) => link,
            Some(Role::Detached) => return Ok(()),
            Some(Role::Outgoing(_)) | None => return Err(unattached(handle)),
        };

        let result = match assemble(link, client) {
            Ok(Some((delivery, request))) if matches!(link.target, PublishTarget::Management) => {
                delivery.settle(client, self.windows.channel, State::ACCEPTED);
                link.renew_credit(client, &mut self.windows);
                return self.on_request(client, handle, &request);
            }
            Ok(Some((delivery, message))) => {
                let unconfirmed = &mut self.unconfirmed;
                let result = link.on_message(client, self.id, unconfirmed, delivery, &message);
                if matches!(result, Err(Failure::Undecided)) {
                    let step = UndecidedStep::Publish { handle, delivery };
                    self.waiting = Some(Waiting::Undecided(step, message));
                }
                result
            }
            Ok(None) => Ok(()),
            Err(failure) => Err(failure),
        };

        match result {
            Ok(()) => link.renew_credit(client, &mut self.windows),
            Err(Failure::Link(fault)) => {
                let tag = &link.last_tag;
                let info = Writer::collect(|out| {
                    if !tag.is_empty() {
                        out.map(|map| map.symbol_key("delivery-tag").put(Value::Binary(tag)));
                    }
                });
                self.detach_with_info(client, handle, &fault, Value::from_trusted(&info));
            }
            Err(Failure::Channel(fault)) => return Err(fault),
            Err(Failure::Undecided) => {}
        }
        Ok(())
    }

    /// Starts a request to the management node, which has arrived on the link with this handle. An
    /// error ends the channel.
    pub(super) fn on_request(
        &mut self,
        client: &mut Client,
        handle: u32,
        payload: &Bytes,
    ) -> Result<(), Fault> {
        // Limit a request to the size of one frame, so that its arguments are no larger than they
        // can be in AMQP 0-9-1.
        check_size(payload.len(), client.session.limits().frame_max.into())?;
        client.session.add_work(REQUEST_STEPS);
        let reply_handle = self.find_reply_link(client, handle)?;

        let mut call = management::Call::default();
        let progress = decided(call.start(&mut client.session, self.id, payload));
        let waiting = Waiting::Management { call, reply_handle };
        match progress {
            Ok(None) => {
                let step = UndecidedStep::Request { handle };
                self.waiting = Some(Waiting::Undecided(step, payload.clone()));
            }
            Ok(Some(Progress::AwaitsAnswer)) => self.waiting = Some(waiting),
            Ok(Some(Progress::Done)) => self.on_answer(client, waiting, Ok(Answer::Done))?,
            Err(refusal) => self.on_answer(client, waiting, Err(refusal))?,
        }
        Ok(())
    }

    /// Grants credit to the links that have waited for room in their queues.
    pub(super) fn renew_credits(&mut self, client: &mut Client) {
        for handle in std::mem::take(&mut self.windows.short_of_credit) {
            if let Some(Role::Incoming(link)) =
                self.links.get_mut(&handle).map(|link| &mut link.role)
            {
                link.renew_credit(client, &mut self.windows);
            }
        }
    }

    /// Sends dispositions for the client's deliveries that their queues have confirmed or refused.
    /// Accepted deliveries with consecutive ids share one disposition.
    pub(super) fn send_outcomes(&mut self, client: &mut Client) {
        let channel = self.windows.channel;
        let unconfirmed = &mut self.unconfirmed;
        let mut confirms = std::mem::take(&mut unconfirmed.confirms);
        client.session.take_confirms(self.id, &mut confirms);

        // The accepted deliveries whose disposition is not sent yet, because it may still grow.
        let mut accepted: Option<DeliveryRange> = None;
        for confirm in confirms.drain(..) {
            let (numbers, nack_cause) = match confirm {
                Confirm::Ack {
                    tag,
                    multiple: true,
                } => (unconfirmed.first_number()..=tag, None),
                Confirm::Ack { tag, .. } => (tag..=tag, None),
                Confirm::Nack { tag, cause } => (tag..=tag, Some(cause)),
            };
            for number in numbers {
                let Some(AwaitedDelivery { handle, id }) = unconfirmed.take(number) else {
                    continue;
                };
                if let Some(cause) = nack_cause {
                    settle_refused(client, channel, id, cause);
                } else if let Some(range) = &mut accepted
                    && range.last.checked_add(1) == Some(id)
                {
                    range.last = id;
                } else {
                    if let Some(range) = accepted {
                        settle(client, channel, range, State::ACCEPTED);
                    }
                    accepted = Some(DeliveryRange::single(id));
                }

                if let Some(link) = self.links.get_mut(&handle)
                    && let Role::Incoming(link) = &mut link.role
                {
                    link.unconfirmed -= 1;
                }
            }
        }

        if let Some(range) = accepted {
            settle(client, channel, range, State::ACCEPTED);
        }
        unconfirmed.confirms = confirms;
        unconfirmed.trim();
    }
}
