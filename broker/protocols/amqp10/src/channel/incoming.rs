//! Links on which the client sends: assembles its transfers, publishes the messages, and tells it
//! their outcomes.

use std::borrow::Cow;
use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use warren_machines::client::ChannelId;
use warren_model::amqp10::message::{Incoming, Malformed, Property};
use warren_model::amqp10::{Value, Writer, address};
use warren_model::types::short_str::LEN_MAX;
use warren_session::session::describe::LinkInfo;
use warren_session::session::outflow::Outflow;
use warren_session::session::publish::Message;
use warren_session::session::{Answer, Confirm, NackCause, Need, Refusal, Session, decided};

use super::attach::Role;
use super::window::{Windows, ahead};
use super::{Channel, Client, Failure, REQUEST_STEPS, Step, Waiting, queue_deleted, unattached};
use crate::codec::Fault;
use crate::codec::fault::{
    DECODE_ERROR, INVALID_FIELD, MESSAGE_SIZE_EXCEEDED, NOT_FOUND, NOT_IMPLEMENTED,
    PRECONDITION_FAILED, RESOURCE_LIMIT_EXCEEDED, TRANSFER_LIMIT_EXCEEDED, UNAUTHORIZED_ACCESS,
};
use crate::codec::performative::{
    Attach, Disposition, Error, Flow, Rejected, SETTLED, State, Transfer, UNSETTLED,
};
use crate::management;

/// The most credit that a link gets. It gets less if its queues have no room: see [`Outflow`].
pub(super) const CREDIT: u32 = 4_096;
/// The most credit before the size of a link's messages is known. RabbitMQ gives as much, so
/// clients may rely on it.
const FIRST_CREDIT: u32 = 170;
/// The longest delivery tag (section 2.8.7).
const TAG_LEN_MAX: usize = 32;

/// Where a link's messages go.
pub(super) enum To {
    /// `queue` is the group id of the queue that the address has named.
    Exchange {
        exchange: String,
        key: String,
        queue: Option<u64>,
    },
    /// To an exchange, with each message's subject as its routing key.
    Subject {
        exchange: String,
    },
    /// To the address in each message's `to`.
    Anonymous,
    Management,
}

impl To {
    /// Refuses unless the user can publish with this exchange and routing key.
    pub(super) fn exchange(
        session: &mut Session,
        exchange: &str,
        key: &str,
    ) -> Result<Self, Refusal> {
        session.check(Need::Publish(exchange, Some(key)))?;
        let queue = session
            .catalog()
            .queue(session.vhost(), key)
            .filter(|_| exchange.is_empty())
            .map(|it| it.group);
        Ok(Self::Exchange {
            exchange: exchange.to_owned(),
            key: key.to_owned(),
            queue,
        })
    }

    fn queue(&self) -> Option<u64> {
        if let Self::Exchange { queue, .. } = self {
            *queue
        } else {
            None
        }
    }

    /// Repeats the checks of the attach.
    pub(super) fn check(&self, session: &mut Session) -> Result<(), Refusal> {
        match self {
            Self::Exchange { exchange, key, .. } => {
                session.check(Need::Publish(exchange, Some(key)))
            }
            Self::Subject { exchange } => session.check(Need::Publish(exchange, None)),
            Self::Anonymous | Self::Management => Ok(()),
        }
    }
}

pub(super) struct IncomingLink {
    handle: u32,
    pub(super) to: To,
    /// Whether all deliveries are settled by the client, or none; `None`: mixed.
    is_settled: Option<bool>,
    delivery_count: u32,
    credit: u32,
    /// The credit after the last grant.
    granted: u32,
    outflow: Outflow,
    unconfirmed: u32,
    /// Whether a queue has got a message of this link.
    has_routed: bool,
    /// A delivery of which more transfers are to come.
    unfinished: Option<(Delivery, BytesMut)>,
    /// The size of the last message that came in several transfers.
    last_size: Option<u64>,
    /// For the anonymous terminus: the tag of the last delivery, so that a detach can name its
    /// cause.
    tag: Vec<u8>,
}

#[derive(Clone, Copy)]
pub(super) struct Delivery {
    id: u32,
    is_settled: bool,
}

/// The channel's publishes in the order in which the session numbers them.
#[derive(Default)]
pub(super) struct Unconfirmed {
    /// The number of the publish before the first of `deliveries`.
    before: u64,
    /// The handle and delivery-id of each; `None` if the client is not waiting for an outcome.
    deliveries: VecDeque<Option<(u32, u32)>>,
    /// A reusable buffer.
    confirms: Vec<Confirm>,
}

impl Unconfirmed {
    fn take(&mut self, number: u64) -> Option<(u32, u32)> {
        let at = number.checked_sub(self.before + 1)?;
        self.deliveries.get_mut(at as usize)?.take()
    }

    fn trim(&mut self) {
        while self.deliveries.front().is_some_and(Option::is_none) {
            self.deliveries.pop_front();
            self.before += 1;
        }
    }

    pub(super) fn discard(&mut self, session: &mut Session, handle: u32) {
        session.add_work(self.deliveries.len());
        for delivery in &mut self.deliveries {
            delivery.take_if(|(of, _)| *of == handle);
        }
    }
}

impl IncomingLink {
    pub(super) fn new(attach: &Attach<'_>, to: To) -> Self {
        let outflow = Outflow::new(to.queue());
        Self {
            handle: attach.handle,
            to,
            is_settled: match attach.snd_settle_mode {
                Some(UNSETTLED) => Some(false),
                Some(SETTLED) => Some(true),
                _ => None,
            },
            delivery_count: attach.initial_delivery_count.unwrap_or(0),
            credit: 0,
            granted: 0,
            outflow,
            unconfirmed: 0,
            has_routed: false,
            unfinished: None,
            last_size: None,
            tag: Vec::new(),
        }
    }

    pub(super) fn queue(&self) -> Option<u64> {
        self.to.queue()
    }

    /// Grants credit if half of the last grant is used, and the queues have room for twice what is
    /// left. Waits for the end of a delivery, because clients disagree on whether an unfinished one
    /// counts.
    pub(super) fn renew_credit(&mut self, client: &mut Client, windows: &mut Windows) {
        if self.credit > self.granted / 2 || self.unfinished.is_some() {
            return;
        }
        let room = self.outflow.room(&client.session).min(CREDIT as usize) as u32;
        let credit = match self.to {
            To::Management => CREDIT,
            _ if self.granted == 0 => room.min(FIRST_CREDIT),
            _ => room,
        };
        if credit < (2 * self.credit).max(1) {
            windows.short_of_credit.insert(self.handle);
            return;
        }
        (self.credit, self.granted) = (credit, credit);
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
        // A sender may give up credit by advancing its count.
        if let Some(count) = flow.delivery_count
            && let Ok(unused) = u32::try_from(ahead(count, self.delivery_count))
        {
            self.delivery_count = count;
            self.credit = self.credit.saturating_sub(unused);
            self.renew_credit(client, windows);
        }
        if flow.echo {
            self.send_flow(client, windows);
        }
    }

    pub(super) fn take_unfinished(&mut self, client: &mut Client) -> Option<(Delivery, BytesMut)> {
        let unfinished = self.unfinished.take()?;
        client.buffered.unfinished -= unfinished.1.len();
        Some(unfinished)
    }

    fn begin_delivery(&mut self, transfer: &Transfer<'_>) -> Result<Delivery, Failure> {
        self.tag.clear();
        let (Some(id), Some(tag)) = (transfer.delivery_id, transfer.delivery_tag) else {
            return Failure::link(
                INVALID_FIELD,
                "the first transfer of a delivery needs delivery-id and delivery-tag",
            );
        };
        if matches!(self.to, To::Anonymous) && tag.len() <= TAG_LEN_MAX {
            self.tag.extend_from_slice(tag);
        }
        if let Some(format @ 1..) = transfer.message_format {
            return Failure::link(
                NOT_IMPLEMENTED,
                format!("message-format {format} not supported"),
            );
        }
        // A sender may count on RabbitMQ's credit, which ignores sizes. The connection's limits
        // then hold it back.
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

    /// Returns the message if this transfer completes it.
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
        if let Some(id) = transfer.delivery_id.filter(|id| *id != delivery.id) {
            let text = format!(
                "delivery-id {id} in a transfer that continues delivery {}",
                delivery.id
            );
            return Failure::link(INVALID_FIELD, text);
        }
        if transfer.aborted {
            return Ok(None);
        }
        delivery.is_settled |= transfer.settled == Some(true);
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
                // No frame says how large the message will be.
                client
                    .session
                    .announce(self.last_size.unwrap_or(size_max))?;
            }
            bytes.extend_from_slice(&payload);
            client.buffered.unfinished += size;
            self.unfinished = Some((delivery, bytes));
            return Ok(None);
        }
        if self.is_settled == Some(!delivery.is_settled) && !matches!(self.to, To::Management) {
            let text = format!(
                "settled = {} contradicts the link's snd-settle-mode",
                delivery.is_settled
            );
            return Failure::link(INVALID_FIELD, text);
        }
        if bytes.is_empty() {
            return Ok(Some((delivery, payload)));
        }
        self.last_size = Some(size as u64);
        bytes.extend_from_slice(&payload);
        Ok(Some((delivery, bytes.freeze())))
    }

    /// Routes and sends a message. Returns whether a queue or a requester gets it.
    fn publish(
        &mut self,
        session: &mut Session,
        id: ChannelId,
        incoming: Incoming<'_>,
        is_settled: bool,
    ) -> Result<bool, Failure> {
        let (exchange, routing_key) = match &self.to {
            To::Exchange { exchange, key, .. } => (Cow::from(exchange), Cow::from(key)),
            To::Subject { exchange } => {
                match incoming
                    .sections
                    .property(Property::Subject)
                    .as_str()
                    .unwrap_or_default()
                {
                    subject if subject.len() <= LEN_MAX => {
                        (Cow::from(exchange), Cow::from(subject))
                    }
                    _ => {
                        return Failure::link(
                            PRECONDITION_FAILED,
                            format!("the subject has over {LEN_MAX} bytes"),
                        );
                    }
                }
            }
            _ => match incoming
                .sections
                .property(Property::To)
                .as_str()
                .map(|to| (to, address::target(to)))
            {
                Some((_, Some(target))) => target,
                Some((to, None)) => {
                    return Failure::link(
                        PRECONDITION_FAILED,
                        format!("bad 'to' address string: {to}"),
                    );
                }
                None => {
                    return Failure::link(
                        PRECONDITION_FAILED,
                        "anonymous terminus requires 'to' address to be set",
                    );
                }
            },
        };
        let head = incoming.head;
        let body = std::slice::from_ref(&incoming.body).into();
        let message = Message {
            exchange,
            routing_key,
            head,
            body,
            is_mandatory: !is_settled,
            is_settled,
        };
        Ok(session.publish(id, &message, Some(&mut self.outflow))?)
    }

    fn on_message(
        &mut self,
        client: &mut Client,
        id: ChannelId,
        unconfirmed: &mut Unconfirmed,
        (delivery, payload): &(Delivery, Bytes),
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
        if let Value::Binary(user) = incoming.sections.property(Property::UserId)
            && let Err(refusal) = client
                .session
                .check(Need::UserId(&String::from_utf8_lossy(user)))
        {
            return Failure::link(UNAUTHORIZED_ACCESS, refusal.text);
        }
        let is_routed = match self.publish(&mut client.session, id, incoming, delivery.is_settled) {
            Ok(is_routed) => is_routed,
            Err(Failure::Link(fault))
                if fault.condition == NOT_FOUND && !matches!(self.to, To::Anonymous) =>
            {
                delivery.settle(client, channel, State::RELEASED);
                return Err(Failure::Link(fault));
            }
            Err(Failure::Link(fault))
                if !delivery.is_settled && fault.condition != UNAUTHORIZED_ACCESS =>
            {
                let error = Some(fault.error());
                delivery.settle(client, channel, State::Rejected(Rejected { error }));
                return Ok(());
            }
            Err(failure) => return Err(failure),
        };
        if !delivery.is_settled {
            unconfirmed
                .deliveries
                .push_back(is_routed.then_some((self.handle, delivery.id)));
            self.unconfirmed += u32::from(is_routed);
        }
        match is_routed {
            true => self.has_routed = true,
            // The metadata can show the deletion before the session's event tells of it.
            false if self.has_routed && self.queue().is_some() => {
                return Err(Failure::Link(queue_deleted()));
            }
            false => delivery.settle(client, channel, State::RELEASED),
        }
        Ok(())
    }

    pub(super) fn describe(&self, client: &Client) -> LinkInfo {
        LinkInfo {
            handle: self.handle,
            is_settled: self.is_settled,
            max_message_size: Some(client.session.limits().message_size_max),
            delivery_count: self.delivery_count,
            credit: self.credit,
            unconfirmed: self.unconfirmed,
            ..LinkInfo::default()
        }
    }
}

impl Delivery {
    fn settle(self, client: &mut Client, channel: u16, state: State<'_>) {
        if !self.is_settled {
            settle(client, channel, (self.id, self.id), state);
        }
    }
}

fn settle(client: &mut Client, channel: u16, (first, last): (u32, u32), state: State<'_>) {
    let disposition = Disposition {
        is_receiver: true,
        first,
        last: (last != first).then_some(last),
        settled: true,
        state: Some(state),
    };
    client.send(channel, &disposition);
}

fn settle_refused(client: &mut Client, channel: u16, id: u32, cause: NackCause) {
    let (group, condition, what, reason) = match cause {
        NackCause::Full(group) => (
            group,
            RESOURCE_LIMIT_EXCEEDED,
            "exceeded maximum length",
            "maxlen",
        ),
        NackCause::Unavailable(group) => {
            (group, PRECONDITION_FAILED, "is unavailable", "unavailable")
        }
        NackCause::Deleted => return settle(client, channel, (id, id), State::RELEASED),
    };
    let queue = client
        .session
        .catalog()
        .queue_by_group(group)
        .map(|it| it.name.clone())
        .unwrap_or_default();
    let fault = Fault::new(condition, format!("queue '{queue}' {what}"));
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
    settle(
        client,
        channel,
        (id, id),
        State::Rejected(Rejected { error }),
    );
}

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

    /// Handles a link's next message, if `assemble` returns one.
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
            Ok(Some((delivery, request))) if matches!(link.to, To::Management) => {
                delivery.settle(client, self.windows.channel, State::ACCEPTED);
                link.renew_credit(client, &mut self.windows);
                return self.on_request(client, handle, &request);
            }
            Ok(Some(message)) => link
                .on_message(client, self.id, &mut self.unconfirmed, &message)
                .inspect_err(|failure| {
                    if let Failure::Undecided = failure {
                        self.waiting = Some(Waiting::Undecided(
                            Step::Publish(handle, message.0),
                            message.1,
                        ));
                    }
                }),
            other => other.map(drop),
        };
        match result {
            Ok(()) => link.renew_credit(client, &mut self.windows),
            Err(Failure::Link(fault)) => {
                let info = Writer::collect(|out| {
                    if !link.tag.is_empty() {
                        out.map(|map| map.symbol_key("delivery-tag").put(Value::Binary(&link.tag)));
                    }
                });
                self.detach_with(client, handle, &fault, Value::from_trusted(&info));
            }
            Err(Failure::Channel(fault)) => return Err(fault),
            Err(Failure::Undecided) => {}
        }
        Ok(())
    }

    pub(super) fn on_request(
        &mut self,
        client: &mut Client,
        handle: u32,
        payload: &Bytes,
    ) -> Result<(), Fault> {
        // Arguments are as large at most as in AMQP 0-9-1, where they are in one frame.
        check_size(payload.len(), client.session.limits().frame_max.into())?;
        client.session.add_work(REQUEST_STEPS);
        let pair = self.pair_of(client, handle)?;
        let mut request = management::Call::default();
        let Some(started) =
            decided(request.start(&mut client.session, self.id, payload)).transpose()
        else {
            self.waiting = Some(Waiting::Undecided(Step::Request(handle), payload.clone()));
            return Ok(());
        };
        let waiting = Waiting::Management(request, pair);
        if started != Ok(true) {
            return self.on_answer(client, waiting, started.map(|_| Answer::Done));
        }
        self.waiting = Some(waiting);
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

    /// Settles the deliveries that their queues have answered. Accepted ones with consecutive ids
    /// share a disposition.
    pub(super) fn send_outcomes(&mut self, client: &mut Client) {
        let channel = self.windows.channel;
        let unconfirmed = &mut self.unconfirmed;
        let mut confirms = std::mem::take(&mut unconfirmed.confirms);
        client.session.take_confirms(self.id, &mut confirms);
        let mut accepted: Option<(u32, u32)> = None;
        for confirm in confirms.drain(..) {
            let (numbers, cause) = match confirm {
                Confirm::Ack {
                    tag,
                    multiple: true,
                } => (unconfirmed.before + 1..=tag, None),
                Confirm::Ack { tag, .. } => (tag..=tag, None),
                Confirm::Nack { tag, cause } => (tag..=tag, Some(cause)),
            };
            for (handle, id) in numbers.filter_map(|number| unconfirmed.take(number)) {
                match (cause, &mut accepted) {
                    (Some(cause), _) => settle_refused(client, channel, id, cause),
                    (None, Some((_, last))) if last.checked_add(1) == Some(id) => *last = id,
                    (None, _) => {
                        if let Some(range) = accepted.replace((id, id)) {
                            settle(client, channel, range, State::ACCEPTED);
                        }
                    }
                }
                if let Some(Role::Incoming(link)) =
                    self.links.get_mut(&handle).map(|link| &mut link.role)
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
