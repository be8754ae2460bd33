//! Links on which the client receives: their credit, transfers, and the client's dispositions.
//!
//! ```text
//! flow ─▶ Session::grant ─▶ queue ─▶ Event::Deliver ─▶ waits while the client's window is closed ─▶ transfers
//!                                 └▶ Event::Granted ─▶ waits for those transfers ─▶ flow that answers drain or echo
//! ```
//!
//! The queue enforces a link's credit. Deliveries that it has made before it heard of a lower one
//! are still sent, as the standard allows (section 2.6.10).

use std::collections::VecDeque;

use bytes::Bytes;
use warren_directory::direct_reply::{AcceptedReply, Registration};
use warren_machines::metadata::Kind;
use warren_model::amqp10::{Value, Writer};
use warren_model::name::QueueName;
use warren_model::output::{Output, SHARE_MIN};
use warren_proto::record::{Delivery, Outcome};
use warren_session::session::describe::LinkInfo;
use warren_session::session::{Modification, Parcel, Session, Tags};

use super::attach::Role;
use super::incoming::check_size;
use super::window::{Windows, ahead};
use super::{BYTES_PER_STEP, Channel, Client};
use crate::codec::fault::{INVALID_FIELD, PRECONDITION_FAILED, RESOURCE_LIMIT_EXCEEDED};
use crate::codec::performative::{Attach, Disposition, Flow, Modified, SETTLED, State, Transfer};
use crate::codec::{Fault, frame};

/// Where a link's messages come from.
pub(super) enum Feed {
    /// `filter` is the encoded map of the filters in force, or empty.
    Queue {
        consumer: u32,
        name: QueueName,
        kind: Kind,
        filter: Bytes,
    },
    Replies(Registration),
    Management,
}

impl Feed {
    pub(super) fn consumer(&self) -> Option<u32> {
        if let Self::Queue { consumer, .. } = self {
            Some(*consumer)
        } else {
            None
        }
    }
}

pub(super) struct OutgoingLink {
    handle: u32,
    pub(super) feed: Feed,
    pub(super) is_settled: bool,
    size_max: Option<u64>,
    delivery_count: u32,
    credit: u32,
    /// How many of the queue's deliveries were passed on. Unlike `delivery_count`, a drain does not
    /// advance it.
    taken: u64,
    /// How many of the link's messages wait for the client's window.
    unsent: u32,
    /// The client's last flow, until it is in force. It waits while `answer` is owed.
    next: Option<Credit>,
    answer: Option<OwedFlow>,
    has_had_flow: bool,
    /// For a queue with a single active consumer: whether this is the one, and what the client was
    /// told.
    is_active: Option<bool>,
    told_active: Option<bool>,
}

/// The link's fields of a flow from the client.
#[derive(Clone, Copy)]
struct Credit {
    delivery_count: u32,
    credit: Option<u32>,
    drain: bool,
    echo: bool,
}

/// The answer to a flow with drain or echo.
#[derive(Clone, Copy)]
struct OwedFlow {
    drain: bool,
    /// The queue's number of ready messages, once it has answered.
    available: Option<u32>,
}

/// A message that waits for the client's window.
pub(super) enum Unsent {
    Delivery(Delivery),
    Reply(Box<AcceptedReply>),
    /// An answer of the management node.
    Answer(Bytes),
    /// What remains of a message whose first transfers were sent, and the size of the buffer that
    /// it keeps.
    Rest(Bytes, usize),
}

impl Unsent {
    fn bytes(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Delivery(delivery) => delivery.payload.len(),
                Self::Reply(accepted) => accepted.guard.bytes(),
                Self::Answer(bytes) => bytes.len(),
                Self::Rest(_, kept) => *kept,
            }
    }
}

/// Whether transfers begin a delivery, or continue one from an [`Unsent::Rest`].
#[derive(Clone, Copy)]
enum Part {
    First { tag: u64 },
    Later { kept: usize },
}

/// What a channel sends. A delivery's id is its delivery tag in the session less one, cut to 32
/// bits.
#[derive(Default)]
pub(super) struct Transfers {
    /// Messages and their links' handles. They count as output that the client has not read.
    unsent: VecDeque<(u32, Unsent)>,
    last_tag: u64,
}

impl Transfers {
    /// Drops the waiting messages of the links that `is_dropped` selects by their handles.
    pub(super) fn discard(&mut self, session: &mut Session, is_dropped: impl Fn(u32) -> bool) {
        session.add_work(self.unsent.len());
        let dropped = self.unsent.iter().filter(|(handle, _)| is_dropped(*handle));
        session.count_untaken(
            0,
            dropped.map(|(_, message)| message.bytes()).sum::<usize>(),
        );
        self.unsent.retain(|(handle, _)| !is_dropped(*handle));
    }
}

impl OutgoingLink {
    pub(super) fn new(attach: &Attach<'_>, feed: Feed) -> Self {
        Self {
            handle: attach.handle,
            is_settled: attach.snd_settle_mode == Some(SETTLED) || feed.consumer().is_none(),
            feed,
            size_max: attach.max_message_size.filter(|max| *max > 0),
            delivery_count: 0,
            credit: 0,
            taken: 0,
            unsent: 0,
            next: None,
            answer: None,
            has_had_flow: false,
            is_active: None,
            told_active: None,
        }
    }

    pub(super) fn on_flow(&mut self, client: &mut Client, windows: &Windows, flow: &Flow<'_>) {
        self.has_had_flow = true;
        self.next = Some(Credit {
            delivery_count: flow.delivery_count.unwrap_or(0),
            credit: flow.link_credit,
            drain: flow.drain,
            echo: flow.echo || self.next.is_some_and(|replaced| replaced.echo),
        });
        self.advance(client, windows);
    }

    pub(super) fn on_granted(&mut self, ready: u64) {
        if let Some(answer) = &mut self.answer {
            answer.available = Some(ready.try_into().unwrap_or(u32::MAX));
        }
    }

    pub(super) fn on_active(&mut self, is_active: bool) {
        self.is_active = Some(is_active);
    }

    /// Sends the flows that are due, which never overtake the link's transfers, and puts the
    /// client's last flow in force.
    fn advance(&mut self, client: &mut Client, windows: &Windows) {
        loop {
            if let Some(answer) = self.answer {
                if answer.available.is_none() || self.unsent > 0 {
                    return;
                }
                self.answer = None;
                if answer.drain {
                    self.delivery_count = self
                        .delivery_count
                        .wrapping_add(std::mem::take(&mut self.credit));
                }
                self.send_flow(client, windows, answer);
            }
            let Some(next) = self.next.take() else { break };
            self.grant(&mut client.session, next);
        }
        if self.is_active != self.told_active && self.has_had_flow && self.unsent == 0 {
            let drain = false;
            let available = None;
            self.send_flow(client, windows, OwedFlow { drain, available });
        }
    }

    fn grant(&mut self, session: &mut Session, flow: Credit) {
        if let Some(credit) = flow.credit {
            let left = i64::from(credit) - ahead(self.delivery_count, flow.delivery_count);
            self.credit = left.clamp(0, u32::MAX.into()) as u32;
        }
        let drain = flow.drain;
        let consumer = self.feed.consumer();
        if let Some(consumer) = consumer {
            session.grant(
                consumer,
                self.taken + u64::from(self.credit),
                drain,
                flow.echo,
            );
        }
        let available = consumer.is_none().then_some(0);
        self.answer = (drain || flow.echo).then_some(OwedFlow { drain, available });
    }

    fn send_flow(&mut self, client: &mut Client, windows: &Windows, answer: OwedFlow) {
        let properties = Writer::collect(|out| {
            if std::mem::replace(&mut self.told_active, self.is_active) != self.is_active {
                out.map(|map| map.symbol_key("rabbitmq:active").put(self.is_active));
            }
        });
        let flow = Flow {
            handle: Some(self.handle),
            delivery_count: Some(self.delivery_count),
            link_credit: Some(self.credit),
            available: answer.available,
            drain: answer.drain,
            properties: Value::from_trusted(&properties),
            ..Flow::default()
        };
        windows.send_flow(client, flow);
    }

    fn has_credit(&self) -> bool {
        self.credit > self.unsent
    }

    /// Writes as many transfers of a message as the window allows, and returns what remains.
    fn write(
        &mut self,
        output: &mut Output,
        (windows, frame_max): (&mut Windows, u32),
        part: Part,
        mut head: &[u8],
        mut rest: Bytes,
    ) -> Result<Option<Unsent>, Fault> {
        let mut id = if let Part::First { tag } = part {
            Some(delivery_id(tag))
        } else {
            None
        };
        if id.is_some() {
            check_size(head.len() + rest.len(), self.size_max.unwrap_or(u64::MAX))?;
            self.delivery_count = self.delivery_count.wrapping_add(1);
            self.credit = self.credit.saturating_sub(1);
        }
        let room = frame_max as usize - frame::TRANSFER_OVERHEAD;
        while windows.may_send() {
            windows.on_sent();
            let tag = id.map(u32::to_be_bytes);
            let transfer = Transfer {
                handle: self.handle,
                delivery_id: id.take(),
                delivery_tag: tag.as_ref().map(|tag| &tag[..]),
                message_format: Some(0),
                settled: Some(self.is_settled),
                more: head.len() + rest.len() > room,
                ..Transfer::default()
            };
            let first;
            (first, head) = head.split_at(room.min(head.len()));
            let second = rest.split_to(rest.len().min(room - first.len()));
            frame::put_transfer(output, windows.channel, &transfer, first, second);
            if !transfer.more {
                return Ok(None);
            }
        }
        Ok(Some(match part {
            Part::First { .. } => {
                Unsent::Rest([head, &rest].concat().into(), head.len() + rest.len())
            }
            Part::Later { kept } => Unsent::Rest(rest, kept),
        }))
    }

    pub(super) fn describe(&self) -> LinkInfo {
        let (queue, filter) = match &self.feed {
            Feed::Queue { name, filter, .. } => (Some(name.clone()), filter.clone()),
            Feed::Replies(registration) => (Some(registration.token.name().into()), Bytes::new()),
            Feed::Management => (None, Bytes::new()),
        };
        LinkInfo {
            handle: self.handle,
            is_settled: Some(self.is_settled),
            max_message_size: self.size_max,
            delivery_count: self.delivery_count,
            credit: self.credit,
            queue,
            filter,
            consumer: self.feed.consumer(),
            ..LinkInfo::default()
        }
    }
}

fn delivery_id(tag: u64) -> u32 {
    tag.wrapping_sub(1) as u32
}

impl Channel {
    /// Sends a message as far as the client's window allows. The rest waits.
    pub(super) fn send(
        &mut self,
        client: &mut Client,
        handle: u32,
        message: Unsent,
    ) -> Result<(), Fault> {
        if let Some(rest) = self.write(client, handle, message)? {
            self.transfers.unsent.push_back((handle, rest));
        }
        Ok(())
    }

    /// Sends waiting messages until none is left or the window is closed again.
    pub(super) fn send_unsent(&mut self, client: &mut Client) -> Result<(), Fault> {
        while self.windows.may_send()
            && let Some((handle, message)) = self.transfers.unsent.pop_front()
        {
            client.session.add_work(1);
            client.session.count_untaken(0, message.bytes());
            if let Some(rest) = self.write(client, handle, message)? {
                self.transfers.unsent.push_front((handle, rest));
            }
            self.update_link(client, handle, |link| link.unsent -= 1);
        }
        if self.transfers.unsent.is_empty() {
            self.transfers.unsent = VecDeque::new();
        }
        Ok(())
    }

    /// Returns what the window has no room for, and counts that as waiting.
    fn write(
        &mut self,
        client: &mut Client,
        handle: u32,
        message: Unsent,
    ) -> Result<Option<Unsent>, Fault> {
        let Some(Role::Outgoing(link)) = self.links.get_mut(&handle).map(|link| &mut link.role)
        else {
            return Ok(None);
        };
        let session = &mut client.session;
        let head = &mut client.head;
        let is_open = self.windows.may_send();
        let frames = (&mut self.windows, client.frame_max);
        let rest = match message {
            // A slice would keep all the deliveries that have arrived with this one, and those are
            // not counted.
            Unsent::Delivery(mut delivery) if !is_open => {
                delivery.payload = Bytes::copy_from_slice(&delivery.payload);
                Ok(Some(Unsent::Delivery(delivery)))
            }
            _ if !is_open => Ok(Some(message)),
            Unsent::Delivery(delivery) => {
                link.taken += 1;
                let written = session.deliver(
                    self.id,
                    Parcel::Delivery(delivery),
                    |output, _, tag, content| {
                        self.transfers.last_tag = tag;
                        let rest = content.sections(head);
                        link.write(output, frames, Part::First { tag }, head, rest)
                    },
                );
                written.unwrap_or(Ok(None))
            }
            Unsent::Reply(accepted) => {
                let written = session.deliver(
                    self.id,
                    Parcel::Reply(accepted),
                    |output, _, tag, content| {
                        let rest = content.sections(head);
                        link.write(output, frames, Part::First { tag }, head, rest)
                    },
                );
                written.unwrap_or(Ok(None))
            }
            Unsent::Answer(answer) => {
                let tag = session.next_tag(self.id);
                link.write(
                    session.output_mut(),
                    frames,
                    Part::First { tag },
                    &[],
                    answer,
                )
            }
            Unsent::Rest(rest, kept) => link.write(
                session.output_mut(),
                frames,
                Part::Later { kept },
                &[],
                rest,
            ),
        };
        match head.len() > SHARE_MIN {
            true => drop(std::mem::take(head)),
            false => head.clear(),
        }
        if let Ok(Some(rest)) = &rest {
            link.unsent += 1;
            session.count_untaken(rest.bytes(), 0);
        }
        rest
    }

    /// Changes a consumer's link, and sends the flows that are then due.
    pub(super) fn update(
        &mut self,
        client: &mut Client,
        consumer: u32,
        change: impl FnOnce(&mut OutgoingLink),
    ) {
        if let Some(&handle) = self.consumers.get(&consumer) {
            self.update_link(client, handle, change);
        }
    }

    fn update_link(
        &mut self,
        client: &mut Client,
        handle: u32,
        change: impl FnOnce(&mut OutgoingLink),
    ) {
        if let Some(Role::Outgoing(link)) = self.links.get_mut(&handle).map(|link| &mut link.role) {
            change(link);
            link.advance(client, &self.windows);
        }
    }

    /// The outgoing link with credit that `is_wanted` selects by its name and feed.
    fn find_with_credit(&self, is_wanted: impl Fn(&str, &Feed) -> bool) -> Option<&OutgoingLink> {
        self.links.values().find_map(|link| match &link.role {
            Role::Outgoing(outgoing)
                if outgoing.has_credit() && is_wanted(&link.name, &outgoing.feed) =>
            {
                Some(outgoing)
            }
            _ => None,
        })
    }

    /// Sends a direct reply. Without credit, it is dropped.
    pub(super) fn on_reply(
        &mut self,
        client: &mut Client,
        accepted: Box<AcceptedReply>,
    ) -> Result<(), Fault> {
        match self.find_with_credit(
            |_, feed| matches!(feed, Feed::Replies(own) if own.token == accepted.reply.token),
        ) {
            Some(link) => self.send(client, link.handle, Unsent::Reply(accepted)),
            None => Ok(()),
        }
    }

    /// The handle of the link for the answer to a request on this link to the management node.
    pub(super) fn pair_of(&self, client: &mut Client, handle: u32) -> Result<u32, Fault> {
        let own = &self.links[&handle].name;
        client
            .session
            .add_work(self.links.len() * own.len() / BYTES_PER_STEP);
        if !self.windows.may_send() && client.session.is_untaken_full() {
            return Err(Fault::new(
                RESOURCE_LIMIT_EXCEEDED,
                "too much waits for the client's incoming window",
            ));
        }
        let pair =
            self.find_with_credit(|name, feed| matches!(feed, Feed::Management) && name == own);
        let missing = || {
            Fault::new(
                PRECONDITION_FAILED,
                format!("link pair '{own}' has no credit for an answer"),
            )
        };
        pair.map(|link| link.handle).ok_or_else(missing)
    }

    /// Tells the client that deliveries were unsettled for too long, and have returned to their
    /// queue.
    pub(super) fn on_timed_out(&self, client: &mut Client, tags: Vec<u64>) {
        for tag in tags {
            let disposition = Disposition {
                first: delivery_id(tag),
                state: Some(State::RELEASED),
                ..Disposition::default()
            };
            client.send(self.windows.channel, &disposition);
        }
    }

    pub(super) fn on_disposition(
        &mut self,
        client: &mut Client,
        disposition: &Disposition<'_>,
    ) -> Result<(), Fault> {
        let &Disposition {
            is_receiver,
            first,
            last,
            settled,
            state,
        } = disposition;
        // The broker settles the client's transfers itself.
        let Some(state) = state
            .or_else(|| settled.then_some(State::RELEASED))
            .filter(|_| is_receiver)
        else {
            return Ok(());
        };
        let further = ahead(last.unwrap_or(first), first);
        if further < 0 {
            return Err(Fault::new(
                INVALID_FIELD,
                format!("a disposition's last is before its first ({first})"),
            ));
        }
        let last_tag = self.transfers.last_tag;
        let tag =
            |offset| last_tag.saturating_add_signed(ahead(first, delivery_id(last_tag)) + offset);
        let tags = Tags::Range(tag(0), tag(further));
        let mut settle = |outcome| client.session.settle(self.id, tags, outcome, None);
        match state {
            State::Accepted(_) => settle(Outcome::Ack)?,
            State::Rejected(_) => settle(Outcome::Discard)?,
            State::Released(_) => settle(Outcome::Release)?,
            State::Modified(modified) => self.modify(&mut client.session, tags, &modified)?,
            State::Unknown => {
                return Err(Fault::new(
                    INVALID_FIELD,
                    "a disposition's state is not an outcome",
                ));
            }
        }
        if !settled {
            let is_receiver = false;
            let settled = true;
            client.send(
                self.windows.channel,
                &Disposition {
                    is_receiver,
                    settled,
                    ..*disposition
                },
            );
        }
        Ok(())
    }

    fn modify(
        &mut self,
        session: &mut Session,
        tags: Tags,
        modified: &Modified<'_>,
    ) -> Result<(), Fault> {
        let map = modified.message_annotations;
        let mut keys = map.pairs().map(|(key, _)| key.as_str().unwrap_or_default());
        if let Some(key) = keys.find(|key| !key.starts_with("x-")) {
            return Err(Fault::new(
                INVALID_FIELD,
                format!("message annotation '{key}' does not start with 'x-'"),
            ));
        }
        let annotations = map
            .pairs()
            .next()
            .map(|_| Writer::collect(|out| out.put(map)));
        let modification = Modification {
            annotations: annotations.as_deref().unwrap_or_default(),
            delivery_time_ms: match map.get("x-opt-delivery-time") {
                Some(Value::Timestamp(time_ms)) => time_ms.try_into().ok(),
                other => other.and_then(|time_ms| time_ms.as_integer()?.try_into().ok()),
            },
        };
        let outcome = Outcome::modified(modified.delivery_failed, modified.undeliverable_here);
        Ok(session.settle(self.id, tags, outcome, Some(modification))?)
    }
}
