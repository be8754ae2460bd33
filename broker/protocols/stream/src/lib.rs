//! RabbitMQ's stream protocol.
//!
//! ```text
//!   Publish ──▶ Connection ── bundles ──▶ the stream's leader, on any node ── chunks ──▶ Connection ──▶ Deliver
//! ```
//!
//! A *bundle* is a batch of one publisher's messages that are appended together. A *chunk* is the
//! consecutive messages of one Deliver frame.
//!
//! The streams are the same ones that the other protocols use. Each stream's replicated state
//! machine keeps the producers' highest publishing ids, the stored offsets and the consumer groups.
//! [`Connection`] translates between bytes and a session, the broker's protocol-independent state
//! for a client. It uses no actor, socket or clock. [`options`] is the configuration, and
//! [`ConnectionListing`] is what operators see.

use std::sync::Arc;

use warren_config::Config;
use warren_protocol::{DedicatedPorts, ProtocolDescriptor};
use warren_session::session::{Limits, ListenerOffer, ProtocolName};

pub use self::connection::Connection;
pub use self::connection::listed::{ConnectionListing, PublisherInfo, SubscriptionInfo};

pub mod arguments;
pub mod client;
pub mod codec;
mod connection;
pub mod options;
pub mod settings;

/// Registers the stream protocol with the broker: its listeners and its configuration section.
pub const DESCRIPTOR: ProtocolDescriptor = ProtocolDescriptor {
    dedicated_ports: Some(DedicatedPorts {
        config_section: (options::SECTION, || Box::<options::Stream>::default()),
        version_names: &[PROTOCOL_NAME],
        configure_limits,
    }),
    ..ProtocolDescriptor::on_amqp_ports(LISTENER_OFFER)
};

/// The protocol's name in metrics and listings.
pub const PROTOCOL_NAME: ProtocolName = ProtocolName {
    label: "stream",
    title: "stream",
    version: "stream",
};

/// Tells a listener the protocol's name, and how to start a stream connection for an accepted
/// client.
pub const LISTENER_OFFER: ListenerOffer = ListenerOffer {
    name: &PROTOCOL_NAME,
    header_prefixes: &[],
    create: |session| Box::new(Connection::new(session)),
};

/// Adds the protocol's settings to the session limits, and returns the maximum number of stream
/// connections.
fn configure_limits(config: &Config, limits: &mut Limits) -> usize {
    let options: &options::Stream = config.protocols.get();
    limits.protocol_config = Some(Arc::new(options.settings(config)));
    options.connections_max
}
