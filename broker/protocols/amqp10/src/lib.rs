//! AMQP 1.0 as RabbitMQ 4 speaks it, as a translation between bytes and a session.
//!
//! ```text
//! Connection ── one Session of the broker
//!  └─ Channel ── an AMQP 1.0 session, with its windows and one Ledger
//!      ├─ incoming link: the client publishes, or asks the management node
//!      └─ outgoing link: a consumer, direct replies, or the management node's answers
//! ```
//!
//! Nothing here uses an actor, a socket or a clock.

use warren_session::session::{Name, Offer};

pub use self::connection::Connection;

mod channel;
pub mod codec;
mod connection;
mod management;

/// How a listener serves this protocol. It answers any first bytes, so it is the last of its port.
pub const OFFER: Offer = Offer {
    name: &Name {
        label: "amqp10",
        title: "AMQP 1-0",
        version: "{1, 0}",
    },
    prefixes: &[b""],
    start: |session| Box::new(Connection::new(session)),
};
