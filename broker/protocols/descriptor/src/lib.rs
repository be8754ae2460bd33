//! The interface through which a client protocol plugs into the broker. Each protocol's crate
//! exports one [`ProtocolDescriptor`], and `broker/src/protocols.rs` lists the descriptors.
//!
//! A protocol knows no service and no front. Its operations, routes and commands are in those
//! crates, behind a cargo feature with the protocol's name.

use warren_config::Config;
use warren_config::protocols::Section;
use warren_replicas::queue::MachineKind;
use warren_session::session::{Limits, ListenerOffer, ProtocolName};

/// Everything that one client protocol adds to the broker.
pub struct ProtocolDescriptor {
    /// Tells a listener how to recognize the protocol's clients, and how to start their
    /// connections.
    pub listener_offer: ListenerOffer,
    /// The protocol's own ports. `None` if it shares AMQP's ports, and so has no section in the
    /// configuration.
    pub dedicated_ports: Option<DedicatedPorts>,
    /// The replicated state machines that the protocol needs beside queues and streams.
    pub machine_kinds: &'static [MachineKind],
}

/// The configuration of a protocol that listens on ports of its own. The connections of such a
/// protocol have their own threads, admission control and limit.
pub struct DedicatedPorts {
    /// The name of the protocol's section in the configuration, and a function that builds the
    /// section with its defaults. The section defines the listeners.
    pub config_section: (&'static str, fn() -> Box<dyn Section>),
    /// The names under which the protocol's versions appear in metrics.
    pub version_names: &'static [ProtocolName],
    /// Adapts AMQP's session limits to the protocol. Returns the maximum number of connections; 0
    /// means as many as there are sockets left.
    pub configure_limits: fn(&Config, &mut Limits) -> usize,
}

impl ProtocolDescriptor {
    /// Describes a protocol that is served on AMQP's ports and adds nothing else: no options and
    /// no machines.
    pub const fn on_amqp_ports(listener_offer: ListenerOffer) -> Self {
        Self {
            listener_offer,
            dedicated_ports: None,
            machine_kinds: &[],
        }
    }
}
