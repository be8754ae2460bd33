//! basic.publish, once the message is complete.

use bytes::{Bytes, BytesMut};

use super::client::Client;
use super::{Address, Channel, Message};
use crate::amqp::{Fault, ReplyCode, output};
use crate::direct_reply::QUEUE;
use crate::message::Facts;
use crate::model::glance;
use crate::session::Refusal;
use crate::session::publish::{self, Targets};
use crate::statistics::RoutingOutcome;

/// A checked and routed message in an open transaction.
#[derive(Debug)]
pub(super) struct Routed {
    pub(super) message: Message,
    pub(super) facts: Facts,
    pub(super) targets: Targets,
}

impl Channel {
    /// Checks, routes and sends a message, or adds it to the open transaction. Leaves the buffer in `message.parts` for
    /// reuse.
    pub(super) fn publish(&mut self, client: &mut Client, message: &mut Message) -> Result<(), Fault> {
        let glance = glance(&message.properties)?;
        if glance
            .reply_to
            .as_ref()
            .is_some_and(|reply_to| reply_to.as_bytes() == QUEUE.as_bytes())
        {
            message.properties = self.with_own_reply_to(&message.properties)?;
        }
        let facts = Facts::read(&message.properties, &glance).map_err(Refusal::from)?;
        let targets = client.session.route(&message.as_published(&facts), &glance)?;
        if let Some(transaction) = &mut self.transaction {
            let routed = Routed {
                message: message.detach(),
                facts,
                targets,
            };
            return transaction.publish(client, routed);
        }
        self.send(client, message, &facts, &targets);
        Ok(())
    }

    /// Sends a message to its queues, with a sequence number if confirms are on. Returns it to the client if it is
    /// mandatory and has no queue.
    pub(super) fn send(&mut self, client: &mut Client, message: &Message, facts: &Facts, targets: &Targets) {
        let queues = u32::try_from(targets.groups.len()).unwrap_or(u32::MAX);
        let confirm = match &mut self.transaction {
            Some(transaction) => Some(transaction.expect_answers(queues)),
            None => self.confirms.as_mut().map(|confirms| confirms.publish(queues)),
        };
        let sent = client
            .session
            .send(self.id, &message.as_published(facts), targets, confirm);
        self.is_fanning_out |= sent.is_waiting;
        let fate = match sent.is_routed {
            true => RoutingOutcome::Routed(targets.groups.len()),
            false if message.address.mandatory => RoutingOutcome::Returned,
            false => RoutingOutcome::Dropped,
        };
        let size = message.parts.iter().map(Bytes::len).sum();
        let confirm_number = confirm.filter(|_| self.transaction.is_none());
        let exchange = &message.address.exchange;
        self.tally.publish(
            &mut client.session.tally,
            exchange,
            &targets.groups,
            size,
            fate,
            confirm_number,
        );
        if fate == RoutingOutcome::Returned {
            self.return_to_publisher(client, message);
        }
        if queues == 0 {
            self.schedule_confirms(client);
        }
    }

    /// basic.return, for a mandatory message that was not routed to any queue.
    fn return_to_publisher(&self, client: &mut Client, message: &Message) {
        let body = match message.parts.as_slice() {
            [whole] => whole.clone(),
            _ => message.whole_body(),
        };
        output::put_return(
            &mut client.output,
            self.id.number,
            ReplyCode::NoRoute.code(),
            ReplyCode::NoRoute.name().as_bytes(),
            message.address.exchange.as_bytes(),
            message.address.routing_key.as_bytes(),
            &message.properties,
            body,
            client.frame_max,
        );
    }
}

impl Message {
    fn as_published<'a>(&'a self, facts: &'a Facts) -> publish::Message<'a> {
        publish::Message {
            exchange: &self.address.exchange,
            routing_key: &self.address.routing_key,
            properties: &self.properties,
            facts,
            body: &self.parts,
        }
    }

    fn whole_body(&self) -> Bytes {
        let mut body = BytesMut::with_capacity(self.parts.iter().map(Bytes::len).sum());
        self.parts.iter().for_each(|part| body.extend_from_slice(part));
        body.freeze()
    }

    /// A copy in memory of its own. Slices of the read buffer would keep the whole buffer in memory as long as the
    /// transaction is open.
    fn detach(&self) -> Self {
        let body = self.whole_body();
        Self {
            address: Address {
                exchange: self.address.exchange.detach(),
                routing_key: self.address.routing_key.detach(),
                mandatory: self.address.mandatory,
            },
            properties: Bytes::copy_from_slice(&self.properties),
            parts: if body.is_empty() { Vec::new() } else { vec![body] },
        }
    }
}
