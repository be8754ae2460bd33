//! AMQP 0-9-1 with RabbitMQ's extensions, as a translation between bytes and a session.
//!
//! A *session* is the broker's protocol-independent state for one client. Nothing here uses an
//! actor, a socket or a clock.

use warren_session::session::{ListenerOffer, ProtocolName};

pub use self::connection::Connection;

mod channel;
mod connection;

/// The protocol header that old clients send.
const LEGACY_PROTOCOL_HEADER: [u8; 8] = *b"AMQP\x01\x01\x00\x09";

/// Tells a listener how to recognize and start AMQP 0-9-1 connections. Clients of other revisions
/// of 0-9 match too, and are told the supported version.
pub const LISTENER_OFFER: ListenerOffer = ListenerOffer {
    name: &ProtocolName {
        label: "amqp091",
        title: "AMQP 0-9-1",
        version: "{0,9,1}",
    },
    header_prefixes: &[b"AMQP\x00\x00\x09", &LEGACY_PROTOCOL_HEADER],
    create: |session| Box::new(Connection::new(session)),
};
