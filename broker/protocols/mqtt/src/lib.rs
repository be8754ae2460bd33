//! MQTT 3.1, 3.1.1 and 5, as a translation between bytes and a session.
//!
//! ```text
//!                  ┌── CONNECT, wills, retained messages, QoS 2 ──▶ the virtual host's store
//!   client ──▶ Connection ── PUBLISH ──▶ topic exchange ──┬──▶ each node's inbox ──▶ clean sessions
//!                                                         └──▶ a queue for each persistent session and each share
//! ```
//!
//! The store is `core/src/queue/machine/store.rs`, and the inbox `runtime/src/queue/transient/inbox.rs`. Nothing here uses
//! an actor, a socket or a clock.

use warren_session::session::{Name, Offer};

pub use self::connection::Connection;

pub mod codec;
mod connection;

/// The protocol's names by version, the oldest first.
pub const NAMES: [Name; 3] = [
    Name { label: "mqtt310", title: "MQTT 3-1", version: "{'MQTT',{3,1,0}}" },
    Name { label: "mqtt311", title: "MQTT 3-1-1", version: "{'MQTT',{3,1,1}}" },
    Name { label: "mqtt50", title: "MQTT 5-0", version: "{'MQTT',{5,0}}" },
];

/// How a listener serves this protocol.
pub const OFFER: Offer = Offer { name: &NAMES[1], prefixes: &[], start: |session| Box::new(Connection::new(session)) };
