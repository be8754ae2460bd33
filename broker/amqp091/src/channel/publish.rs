//! basic.publish, once the message is complete.

use bytes::{Bytes, BytesMut};
use warren_codec::amqp091::{Fault, ReplyCode, output};
use warren_core::message::MessageAttributes;
use warren_core::model::peek_properties;
use warren_proto::record::Format;

use super::client::Client;
use super::{Address, Channel, Message};
use warren_runtime::session::Refusal;
use warren_runtime::session::publish::{self, Targets};
use warren_runtime::session::replies::wants_reply;

/// A checked and routed message in an open transaction.
#[derive(Debug)]
pub(super) struct Routed {
    pub(super) message: Message,
    pub(super) attributes: MessageAttributes,
    pub(super) targets: Targets,
}

impl Channel {
    /// Checks, routes and sends a message, or adds it to the open transaction. Leaves the buffer in `message.parts` for
    /// reuse.
    pub(super) fn publish(&mut self, client: &mut Client, message: &mut Message) -> Result<(), Fault> {
        let summary = peek_properties(&message.properties)?;
        if wants_reply(&summary) {
            message.properties = self.with_own_reply_to(&message.properties)?;
        }
        let attributes = MessageAttributes::read(&message.properties, &summary).map_err(Refusal::from)?;
        let targets = client.session.route(&message.as_published(&attributes), &summary)?;
        if let Some(transaction) = &mut self.transaction {
            let routed = Routed { message: message.detach(), attributes: attributes.detach(), targets };
            return transaction.publish(client, routed);
        }
        self.send(client, message, &attributes, &targets);
        Ok(())
    }

    /// Sends a message to its queues, with a sequence number if confirms are on. Returns it to the client if it is
    /// mandatory and has no queue.
    pub(super) fn send(
        &mut self,
        client: &mut Client,
        message: &Message,
        attributes: &MessageAttributes,
        targets: &Targets,
    ) {
        let (queues, mandatory) = (targets.queue_count(), message.address.mandatory);
        let number = self.transaction.as_mut().map(|transaction| transaction.expect_answers(queues));
        let published = message.as_published(attributes);
        let sent = self.ledger.publish(&mut client.session, &published, targets, mandatory, number);
        self.has_deferred_publish |= sent.is_waiting;
        if mandatory && !sent.is_routed {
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
            client.session.output_mut(),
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
    fn as_published<'a>(&'a self, attributes: &'a MessageAttributes) -> publish::Message<'a> {
        publish::Message {
            format: Format::Amqp091,
            exchange: &self.address.exchange,
            routing_key: &self.address.routing_key,
            properties: &self.properties,
            attributes,
            body: &self.parts,
        }
    }

    fn whole_body(&self) -> Bytes {
        let mut body = BytesMut::with_capacity(self.parts.iter().map(Bytes::len).sum());
        self.parts.iter().for_each(|part| body.extend_from_slice(part));
        body.freeze()
    }

    /// Copies the message out of the read buffer. Slices would keep the whole buffer in memory as long as the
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
