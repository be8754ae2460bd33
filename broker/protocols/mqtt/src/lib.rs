//! MQTT 3.1, 3.1.1 and 5.
//!
//! ```text
//!                  ┌── CONNECT, wills, retained messages, QoS 2 ──┐
//!   client ──▶ Connection ── PUBLISH ──▶ topic exchange ──┬───────┴──▶ the virtual host's store ──▶ persistent sessions
//!                                                         ├──▶ each node's inbox ──▶ clean sessions
//!                                                         └──▶ a queue for each shared subscription
//! ```
//!
//! [`Connection`] translates between a client's bytes and its broker session. The [`store`] is a
//! replicated, hidden queue with a virtual host's MQTT sessions, wills and retained messages. An
//! `inbox` is a transient queue through which one node's clean sessions get their messages. None of
//! the three uses an actor, a socket or a clock. [`options`] is the configuration, and
//! [`ClientColumns`] and the store's pages are what operators see.

use std::sync::{Arc, LazyLock};

use warren_config::Config;
use warren_machines::auth::SaslMechanism;
use warren_protocol::{DedicatedPorts, ProtocolDescriptor};
use warren_replicas::queue::MachineKind;
use warren_session::session::{Limits, ListenerOffer, ProtocolName};

pub use self::connection::Connection;
pub use self::listing::ClientColumns;

pub mod codec;
mod connection;
mod inbox;
mod listing;
mod metrics;
pub mod names;
pub mod options;
pub mod settings;
pub mod store;
pub mod wire;

/// Registers MQTT with the broker: its listeners, configuration section and state machines.
pub const DESCRIPTOR: ProtocolDescriptor = ProtocolDescriptor {
    listener_offer: LISTENER_OFFER,
    dedicated_ports: Some(DedicatedPorts {
        config_section: (options::SECTION, || Box::<options::Mqtt>::default()),
        version_names: &PROTOCOL_NAMES,
        configure_limits,
    }),
    machine_kinds: MACHINE_KINDS,
};

/// The kinds of state machines that MQTT adds: the store and the inbox.
pub const MACHINE_KINDS: &[MachineKind] = &[store::MACHINE_KIND, inbox::MACHINE_KIND];

/// The protocol's names by version, the oldest first.
pub const PROTOCOL_NAMES: [ProtocolName; 3] = [
    ProtocolName {
        label: "mqtt310",
        title: "MQTT 3-1",
        version: "{'MQTT',{3,1,0}}",
    },
    ProtocolName {
        label: "mqtt311",
        title: "MQTT 3-1-1",
        version: "{'MQTT',{3,1,1}}",
    },
    ProtocolName {
        label: "mqtt50",
        title: "MQTT 5-0",
        version: "{'MQTT',{5,0}}",
    },
];

/// Tells a listener the protocol's name, and how to start an MQTT connection for an accepted
/// client.
pub const LISTENER_OFFER: ListenerOffer = ListenerOffer {
    name: &PROTOCOL_NAMES[1],
    header_prefixes: &[],
    create: |session| Box::new(Connection::new(session)),
};

/// Sets the session limits that follow from MQTT's options. Returns the most MQTT connections that
/// this node accepts.
fn configure_limits(config: &Config, limits: &mut Limits) -> usize {
    let options: &options::Mqtt = config.protocols.get();
    // Registers the counters, so that they are exported before they first count.
    LazyLock::force(&metrics::METRICS);
    limits.protocol_config = Some(Arc::new(options.settings(&config.limits)));
    limits.handshake_timeout_ms = options.login_timeout_ms;
    limits.sasl_mechanisms = SaslMechanism::ALL.to_vec();
    limits.anonymous_login = if options.allow_anonymous {
        config.users.anonymous()
    } else {
        None
    };
    options.connections_max
}
