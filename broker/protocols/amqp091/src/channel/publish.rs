//! basic.publish, once the message is complete.

use bytes::Bytes;
use warren_codec::amqp091::{Fault, ReplyCode, output};
use warren_model::message::format::Head;
use warren_model::types::{peek_properties, with_reply_to};
use warren_session::session::publish::Message;
use warren_session::session::replies::{no_reply_consumer, wants_reply};
use warren_session::session::{Refusal, decided};

use super::client::Client;
use super::{Address, Channel};

impl Channel {
    /// Publishes a message. One that asks for a direct reply gets this channel's reply-to name.
    pub(super) fn on_message(
        &self,
        client: &mut Client,
        address: &Address,
        mut properties: Bytes,
        body: &[Bytes],
    ) -> Result<(), Fault> {
        let summary = peek_properties(&properties)?;
        if wants_reply(&summary) {
            properties = with_reply_to(&properties, &self.replies.as_ref().ok_or_else(no_reply_consumer)?.name)?;
        }
        let message = Message {
            exchange: address.exchange.as_str().into(),
            routing_key: address.routing_key.as_str().into(),
            head: Head::of_properties(properties, summary).map_err(Refusal::from)?,
            body: body.into(),
            is_mandatory: address.mandatory,
            is_settled: false,
        };
        self.publish(client, &message)
    }

    #[inline]
    pub(crate) fn publish(&self, client: &mut Client, message: &Message<'_>) -> Result<(), Fault> {
        match decided(client.session.publish(self.id, message, None)) {
            Ok(Some(false)) if message.is_mandatory => self.return_to_publisher(client, message),
            Ok(Some(_)) => {}
            Ok(None) => client.undecided = Some((self.id.number, Box::new(message.to_static()))),
            Err(refusal) => return Err(Fault::from(refusal).of(self.method)),
        }
        Ok(())
    }

    /// basic.return, for a mandatory message that was not routed to any queue.
    pub(super) fn return_to_publisher(&self, client: &mut Client, message: &Message<'_>) {
        let body = if let [whole] = &*message.body { whole.clone() } else { message.body.concat().into() };
        output::put_return(
            client.session.output_mut(),
            self.id.number,
            ReplyCode::NoRoute.code(),
            ReplyCode::NoRoute.name().as_bytes(),
            message.exchange.as_bytes(),
            message.routing_key.as_bytes(),
            &message.head.properties,
            body,
            client.frame_max,
        );
    }
}
