//! AMQP 1.0 as RabbitMQ 4 speaks it, as a translation between bytes and a session.
//!
//! ```text
//! Connection ── one Session of the broker
//!  └─ Channel ── an AMQP 1.0 session, with its windows and one Ledger
//!      ├─ incoming link: the client publishes, or asks the management node
//!      └─ outgoing link: a consumer, direct replies, or the management node's answers
//! ```
//!
//! The `Session` is the broker's protocol-independent state for one client. A ledger records a
//! channel's unconfirmed publishes and unsettled deliveries. The management node is the address
//! `/management`, through which clients declare queues, exchanges and bindings.
//!
//! Nothing here uses an actor, a socket or a clock.

use warren_session::session::{ListenerOffer, ProtocolName};

pub use self::connection::Connection;

mod channel;
pub mod codec;
mod connection;
mod management;

/// Tells a listener how to recognize and start AMQP 1.0 connections. The empty prefix matches any
/// first bytes, so this protocol must be the last one that a port tries.
pub const LISTENER_OFFER: ListenerOffer = ListenerOffer {
    name: &ProtocolName {
        label: "amqp10",
        title: "AMQP 1-0",
        version: "{1, 0}",
    },
    header_prefixes: &[b""],
    create: |session| Box::new(Connection::new(session)),
};
