//! STOMP 1.0, 1.1 and 1.2, with RabbitMQ's destinations and headers.
//!
//! A STOMP connection uses one channel of a session, the broker's protocol-independent state for a
//! client. Its messages are stored in the same format as those of AMQP 0-9-1. So the protocol has
//! no state in the cluster, and no storage format of its own. [`Connection`] translates between
//! bytes and the session, and uses no actor, socket or clock. The module `options` has the
//! configuration.

use std::sync::Arc;

use warren_config::Config;
use warren_machines::auth::SaslMechanism;
use warren_protocol::{DedicatedPorts, ProtocolDescriptor};
use warren_session::session::{Limits, ListenerOffer, ProtocolName};

pub use self::connection::{Connection, session_name};

pub mod codec;
mod connection;
mod destination;
mod error;
mod message;
mod options;
mod queue;
pub mod settings;

/// Registers STOMP with the broker: its listeners and its configuration section.
pub const DESCRIPTOR: ProtocolDescriptor = ProtocolDescriptor {
    dedicated_ports: Some(DedicatedPorts {
        config_section: (options::SECTION, || Box::<options::Stomp>::default()),
        version_names: &PROTOCOL_NAMES,
        configure_limits,
    }),
    ..ProtocolDescriptor::on_amqp_ports(LISTENER_OFFER)
};

/// The protocol's names by version, the oldest first.
const PROTOCOL_NAMES: [ProtocolName; 3] = [
    ProtocolName {
        label: "stomp10",
        title: "STOMP 1.0",
        version: "{'STOMP',{1,0}}",
    },
    ProtocolName {
        label: "stomp11",
        title: "STOMP 1.1",
        version: "{'STOMP',{1,1}}",
    },
    ProtocolName {
        label: "stomp12",
        title: "STOMP 1.2",
        version: "{'STOMP',{1,2}}",
    },
];

/// Tells a listener the protocol's name, and how to start a STOMP connection for an accepted
/// client.
pub const LISTENER_OFFER: ListenerOffer = ListenerOffer {
    name: &PROTOCOL_NAMES[2],
    header_prefixes: &[],
    create: |session| Box::new(Connection::new(session)),
};

/// Adapts AMQP's session limits to STOMP, and returns the maximum number of STOMP connections.
fn configure_limits(config: &Config, limits: &mut Limits) -> usize {
    let options: &options::Stomp = config.protocols.get();
    limits.protocol_config = Some(Arc::new(options.protocol.clone()));
    limits.handshake_timeout_ms = options.login_timeout_ms;
    limits.sasl_mechanisms = SaslMechanism::ALL.to_vec();
    limits.anonymous_login = options.anonymous_credentials(config);
    options.connections_max
}
