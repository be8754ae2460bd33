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
//! the three uses an actor, a socket or a clock. `options`, `commands`, `verbs`, `routes` and
//! `metrics` serve operators.

use std::sync::{Arc, LazyLock};

use warren_config::Config;
use warren_machines::auth::Mechanism;
use warren_management::protocols::Extension;
use warren_protocol::{Descriptor, Ports};
use warren_replicas::queue::MachineKind;
use warren_session::session::{Limits, Name, Offer};

pub use self::connection::Connection;

pub mod codec;
mod commands;
mod connection;
mod inbox;
mod metrics;
pub mod names;
mod options;
mod routes;
pub mod settings;
pub mod store;
mod verbs;
pub mod wire;

/// All that MQTT adds to Warren.
pub const DESCRIPTOR: Descriptor = Descriptor {
    offer: OFFER,
    ports: Some(Ports {
        section: (options::SECTION, || Box::<options::Mqtt>::default()),
        names: &NAMES,
        limits: configure_limits,
    }),
    machines: MACHINES,
    commands: commands::commands,
    verbs: verbs::VERBS,
    http: Some(Extension {
        routes: routes::ROUTES,
        metrics: |admin| Box::pin(metrics::store_metrics(admin)),
    }),
};

/// The kinds of state machines that MQTT adds: the store and the inbox.
pub const MACHINES: &[MachineKind] = &[store::KIND, inbox::KIND];

/// The protocol's names by version, the oldest first.
pub const NAMES: [Name; 3] = [
    Name {
        label: "mqtt310",
        title: "MQTT 3-1",
        version: "{'MQTT',{3,1,0}}",
    },
    Name {
        label: "mqtt311",
        title: "MQTT 3-1-1",
        version: "{'MQTT',{3,1,1}}",
    },
    Name {
        label: "mqtt50",
        title: "MQTT 5-0",
        version: "{'MQTT',{5,0}}",
    },
];

/// How a listener serves this protocol.
pub const OFFER: Offer = Offer {
    name: &NAMES[1],
    prefixes: &[],
    start: |session| Box::new(Connection::new(session)),
};

/// Sets the session limits that follow from MQTT's options. Returns the most MQTT connections that
/// this node accepts.
fn configure_limits(config: &Config, limits: &mut Limits) -> usize {
    let options: &options::Mqtt = config.protocols.get();
    // Registers the counters, so that they are exported before they first count.
    LazyLock::force(&metrics::METRICS);
    limits.protocol = Some(Arc::new(options.settings(&config.limits)));
    limits.handshake_timeout_ms = options.login_timeout_ms;
    limits.mechanisms = Mechanism::ALL.to_vec();
    limits.anonymous = if options.allow_anonymous {
        config.users.anonymous()
    } else {
        None
    };
    options.connections_max
}
