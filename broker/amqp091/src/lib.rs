//! AMQP 0-9-1 with RabbitMQ's extensions, as a translation between bytes and a session.
//!
//! Nothing here uses an actor, a socket or a clock.

use warren_codec::amqp091::frame::PROTOCOL_HEADER;
use warren_runtime::session::{Name, Offer};

pub use self::connection::Connection;

mod channel;
mod connection;

/// How a listener serves this protocol. Old clients send the second header.
pub const OFFER: Offer = Offer {
    name: &Name {
        label: "amqp091",
        title: "AMQP 0-9-1",
        version: "{0,9,1}",
    },
    headers: &[&PROTOCOL_HEADER, b"AMQP\x01\x01\x00\x09"],
    start: |session| Box::new(Connection::new(session)),
};
