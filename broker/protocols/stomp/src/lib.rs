//! STOMP 1.0, 1.1 and 1.2, with RabbitMQ's destinations and headers.
//!
//! A STOMP connection uses one channel of a session, the broker's protocol-independent state for a
//! client. Its messages are stored in the same format as those of AMQP 0-9-1. So the protocol has
//! no state in the cluster, and no storage format of its own. [`Connection`] translates between
//! bytes and the session, and uses no actor, socket or clock. The modules `options` and `listing`
//! have the configuration and the command for operators.

use std::sync::Arc;

use warren_config::Config;
use warren_machines::auth::Mechanism;
use warren_protocol::{Descriptor, Ports};
use warren_session::session::{Limits, Name, Offer};

pub use self::connection::Connection;

pub mod codec;
mod connection;
mod destination;
mod fault;
mod listing;
mod message;
mod options;
mod queue;
pub mod settings;

/// Registers STOMP with the broker: its listeners, its configuration section and its command.
pub const DESCRIPTOR: Descriptor = Descriptor {
    ports: Some(Ports {
        section: (options::SECTION, || Box::<options::Stomp>::default()),
        names: &NAMES,
        limits: adapt_limits,
    }),
    commands: listing::commands,
    verbs: listing::VERBS,
    ..Descriptor::of(OFFER)
};

/// The protocol's names by version, the oldest first.
const NAMES: [Name; 3] = [
    Name {
        label: "stomp10",
        title: "STOMP 1.0",
        version: "{'STOMP',{1,0}}",
    },
    Name {
        label: "stomp11",
        title: "STOMP 1.1",
        version: "{'STOMP',{1,1}}",
    },
    Name {
        label: "stomp12",
        title: "STOMP 1.2",
        version: "{'STOMP',{1,2}}",
    },
];

/// Tells a listener the protocol's name, and how to start a STOMP connection for an accepted
/// client.
pub const OFFER: Offer = Offer {
    name: &NAMES[2],
    prefixes: &[],
    start: |session| Box::new(Connection::new(session)),
};

/// Adapts AMQP's session limits to STOMP, and returns the maximum number of STOMP connections.
fn adapt_limits(config: &Config, limits: &mut Limits) -> usize {
    let options: &options::Stomp = config.protocols.get();
    limits.protocol = Some(Arc::new(options.protocol.clone()));
    limits.handshake_timeout_ms = options.login_timeout_ms;
    limits.mechanisms = Mechanism::ALL.to_vec();
    limits.anonymous = options.anonymous_credentials(config);
    options.connections_max
}
