//! What only MQTT asks of a session: its virtual host's store, its node's inbox, and requests to those.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use warren_directory::statistics::RoutingOutcome;
use warren_machines::metadata::{Change, DeclareQueue, Kind, NodeIncarnation, Placement, Queue, place_hidden_queue};
use warren_machines::queue::client::{ChannelId, RequestKind};
use warren_model::mqtt::user_digest;
use warren_model::name::ClientId;
use warren_model::types::Table;
use warren_proto::mqtt::{self, answer::Kind as Answer, request::Kind as Request};
use warren_proto::record::{Command, Delivery};

use super::ledger::Ledger;
use super::publish::Message;
use super::{Certificate, Event, Operation, Reason, Refusal, Session, Step};

/// A request to a queue, and the message that goes with it.
pub struct Order<'a> {
    /// The queue's group id.
    pub group: u64,
    pub request: Request,
    pub message: Option<&'a Message<'a>>,
}

/// How the protocol hears of an [`Order`]. `mqtt.proto` says which suits a request.
#[derive(Clone, Copy)]
pub enum Expect {
    /// It gets the channel's next sequence number, and a confirm.
    Confirm,
    /// [`Event::Replied`] follows with this number.
    Reply(u8),
    /// Nothing follows. Such an order is still possible at [`Event::Ended`].
    Nothing,
}

/// The deliveries that precede the answer to a lookup.
#[derive(Debug, Default)]
pub(super) struct Page {
    index: u64,
    payloads: Vec<Bytes>,
}

impl Page {
    /// A peer link may lose a part of a page, and a repeated lookup sends another one.
    pub(super) fn add(&mut self, delivery: &Delivery) {
        if delivery.delivery_id == 0 {
            *self = Self { index: delivery.seq, payloads: Vec::new() };
        }
        if (delivery.seq, delivery.delivery_id) == (self.index, self.payloads.len() as u64) {
            // A slice would keep its whole log entry in memory.
            self.payloads.push(Bytes::copy_from_slice(&delivery.payload));
        }
    }
}

impl Session {
    /// The client's verified certificate.
    pub fn certificate(&self) -> Option<&Certificate> {
        self.login.tls.as_ref()?.peer.as_ref()
    }

    /// Sets what `{client_id}` stands for in topic permissions. The client's deliveries have packet ids that follow from
    /// the numbers of their messages, so it gets none whose publish could still be lost.
    pub fn identify_client(&mut self, id: ClientId) {
        (self.permissions.client_id, self.queues.speculates) = (Some(id), false);
    }

    /// This node's inbox in the virtual host, once [`Request::DeclareInbox`](super::Request) has made it.
    pub fn inbox(&mut self) -> Option<Arc<Queue>> {
        let inbox = self.catalog().queue(&self.vhost, &self.inbox_name())?.clone();
        Some(inbox).filter(|inbox| inbox.exclusive_owner == Some(self.home().inbox_owner()))
    }

    fn inbox_name(&self) -> String {
        format!("amq.mqtt.inbox.{:016x}", self.id.node)
    }

    fn home(&self) -> NodeIncarnation {
        NodeIncarnation { node: self.id.node, incarnation: self.id.incarnation }
    }

    pub(super) fn declare_inbox(&mut self, channel: ChannelId) -> Step {
        let declare = DeclareQueue {
            vhost: self.vhost.clone(),
            name: self.inbox_name().into(),
            durable: false,
            auto_delete: false,
            exclusive_owner: Some(self.home().inbox_owner()),
            arguments: Table::new(),
            placement: Placement::Transient { home: self.home() },
        };
        self.change(channel, Change::DeclareQueue(declare), Operation::Change)
    }

    pub(super) fn declare_store(&mut self, channel: ChannelId) -> Step {
        let placement = place_hidden_queue(&self.catalog(), self.id.node, &self.limits.members, self.limits.group_size);
        self.change(channel, Change::DeclareStore { vhost: self.vhost.clone(), placement }, Operation::Change)
    }

    /// Checks the permissions for a message, and returns the group ids of those of its queues that refuse messages when
    /// they are full, ascending.
    pub fn limited_queues(&mut self, message: &Message<'_>) -> Result<Vec<u64>, Refusal> {
        let (groups, catalog) = (self.route(message)?.groups, self.catalog());
        let is_limited = |group: &u64| catalog.queue_by_group(*group).is_some_and(|it| it.settings.refuses_when_full());
        Ok(groups.iter().copied().filter(is_limited).collect())
    }

    /// Sends a request to a queue. The protocol has [checked](Session::check) the permissions for it.
    pub fn order(&mut self, channel: ChannelId, Order { group, mut request, message }: Order<'_>, expect: Expect) {
        if let Request::Connect(connect) = &mut request {
            connect.user = user_digest(&self.principal.name);
        }
        let mut payload = BytesMut::new();
        if let Some(message) = message {
            message.to_publish(&self.annotations(message)).encode(&mut payload);
        }
        let command = Command::Mqtt { offset: 0, payload: &payload, request };
        match (expect, self.ledgers.get(channel)) {
            (Expect::Nothing, _) => self.queues.client(group).tell(&command, payload.len(), None, self.now_ms),
            (_, None) => {}
            (Expect::Reply(number), _) => self.ask(group, channel, RequestKind::Mqtt(number), &command),
            (Expect::Confirm, Some(ledger)) => {
                let tag = ledger.confirms.as_mut().expect("the channel has confirms").publish(1);
                if let Some(message) = message {
                    let (size, routed) = (message.body_len(), RoutingOutcome::Routed(1));
                    ledger.tally.publish(&mut self.tally, &message.exchange, &[group].into(), size, routed, Some(tag));
                }
                ledger.tally.uncounted_confirms += usize::from(message.is_none());
                self.queues.client(group).tell(&command, payload.len(), Some((channel, tag)), self.now_ms);
            }
        }
    }

    /// Has the store with this group id retain a message, if the user may publish it. It is confirmed as a publish is, but
    /// neither routed nor counted.
    pub fn retain(&mut self, channel: ChannelId, message: &Message<'_>, store: u64) -> Result<(), Refusal> {
        self.check_target(&message.exchange, Some(&message.routing_key))?;
        let annotations = self.annotations(message);
        let Some(Ledger { confirms: Some(confirms), tally, .. }) = self.ledgers.get(channel) else { return Ok(()) };
        let confirm = (!message.is_settled).then(|| (channel, confirms.publish(1)));
        tally.uncounted_confirms += usize::from(confirm.is_some());
        self.queues.client(store).publish(&message.to_publish(&annotations), confirm, self.now_ms);
        Ok(())
    }

    /// Counts messages from the inbox or the store for the statistics: those sent without and with a packet id, and those
    /// acknowledged.
    pub fn count_deliveries(&mut self, channel: ChannelId, group: u64, [unnumbered, numbered, acked]: [u64; 3]) {
        if let Some(ledger) = self.ledgers.get(channel) {
            let counted = ledger.tally.queue(&mut self.tally, group, Kind::Classic);
            counted.deliver_no_ack += unnumbered;
            counted.deliver += numbered;
            counted.ack += acked;
        }
    }

    /// Makes the event for a queue's answer; `None`: the queue is gone or has not answered in time.
    pub(super) fn replied(&mut self, channel: ChannelId, number: u8, answer: Option<&mqtt::Answer>) -> Event {
        let result = match answer.and_then(|answer| answer.kind.clone()) {
            Some(Answer::Found(found)) => {
                let page = self.page.take().filter(|page| page.index == found.index).unwrap_or_default();
                let is_whole = page.payloads.len() == found.count as usize;
                Ok(if is_whole {
                    (Answer::Found(found), page.payloads)
                } else {
                    (mqtt::Status::Busy.into(), Vec::new())
                })
            }
            Some(answer) => Ok((answer, Vec::new())),
            None => Err(Refusal::new(Reason::InternalError, "a queue or the sessions' store has no available leader")),
        };
        Event::Replied(channel, number, Box::new(result))
    }
}
