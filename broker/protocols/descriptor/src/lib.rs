//! What a protocol adds to Warren. Its crate exports one [`Descriptor`], and
//! `broker/src/protocols.rs` lists them.

use warren_admin::protocols::Verb;
use warren_config::Config;
use warren_config::protocols::Section;
use warren_ctl::command::Command;
use warren_management::protocols::Extension;
use warren_replicas::queue::MachineKind;
use warren_session::session::{Limits, Name, Offer};

/// One protocol.
pub struct Descriptor {
    /// How a listener serves its clients.
    pub offer: Offer,
    /// `None` if it shares AMQP's ports, and has no section of the configuration.
    pub ports: Option<Ports>,
    /// The state machines of its stores and inboxes.
    pub machines: &'static [MachineKind],
    /// For the command line.
    pub commands: fn() -> Vec<Command>,
    /// What a node does for those commands and for its routes.
    pub verbs: &'static [Verb],
    /// Its routes of the HTTP API, and its metrics.
    pub http: Option<Extension>,
}

/// What a protocol with ports of its own has to say. Its connections get their own threads,
/// admission and limit.
pub struct Ports {
    /// The name of its section, and that with its defaults. The section names the listeners.
    pub section: (&'static str, fn() -> Box<dyn Section>),
    /// Its names in metrics.
    pub names: &'static [Name],
    /// Changes AMQP's limits into its own. Returns the most connections; 0: as many as there are
    /// sockets left.
    pub limits: fn(&Config, &mut Limits) -> usize,
}

impl Descriptor {
    /// A protocol that is nothing but a translation on AMQP's ports.
    pub const fn of(offer: Offer) -> Self {
        Self {
            offer,
            ports: None,
            machines: &[],
            commands: Vec::new,
            verbs: &[],
            http: None,
        }
    }
}
