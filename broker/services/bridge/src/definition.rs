//! Which bridges exist, by the runtime parameters and policies in the metadata. Keys, defaults and
//! error texts are those of RabbitMQ's shovel and federation plugins.

use std::fmt::Write as _;

use serde_json::Value;
use sha2::{Digest as _, Sha256};
use warren_codec::uri::Uri;
use warren_machines::auth::{Owner, Question};
use warren_machines::metadata::{Access, Catalog, Parameter};
use warren_model::name::VhostName;

use self::fields::Fields;
pub use self::link::{Kind, Link, Upstream};
pub use self::shovel::{Address, DeleteAfter, Shovel};

mod fields;
mod link;
mod shovel;

/// The component of the runtime parameters that define shovels.
pub const SHOVEL: &str = "shovel";
/// The component of the runtime parameters that define federation upstreams.
pub const UPSTREAM: &str = "federation-upstream";
/// The component of the runtime parameters that define sets of federation upstreams.
pub const UPSTREAM_SET: &str = "federation-upstream-set";

/// A shovel, or a federation link between one local exchange or queue and one upstream.
#[derive(Clone, Debug, PartialEq)]
pub struct Bridge {
    /// Identifies the bridge in the cluster, across edits and restarts.
    pub key: String,
    pub vhost: VhostName,
    /// The name of the shovel's or the upstream's parameter.
    pub name: String,
    /// The user whose permissions limit the bridge; `None` for an administrator's bridge.
    pub user: Option<Owner>,
    /// Why the bridge does not run at all; `None` if it may run.
    pub halt: Option<String>,
    /// For a shovel from an exchange that may not declare its own queue by name: that name, and the
    /// server-named queue that it uses instead. A copy of [`Parameter::substitute`].
    pub(crate) substitute: Option<Box<(String, String)>>,
    pub job: Job,
}

/// The kind of a bridge, with the settings of that kind.
#[derive(Clone, Debug, PartialEq)]
pub enum Job {
    Shovel(Box<Shovel>),
    Link(Box<Link>),
}

/// The settings that shovels and upstreams have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flow {
    /// Whether `ack-mode` is `no-ack`. That only matters for validation: every `ack-mode` works as
    /// `on-confirm`.
    pub is_no_ack: bool,
    /// The prefetch limit of the bridge's consumer; 0: no limit.
    pub prefetch: u16,
    /// The pause before a reconnect after a failure; 0: the bridge does not reconnect.
    pub reconnect_delay_ms: u64,
}

impl Bridge {
    fn new(parameter: &Parameter, faults: &[String], job: Job) -> Self {
        let mut key = format!(
            "{} {:?} {:?}",
            parameter.component, &*parameter.vhost, parameter.name
        );
        if let Job::Link(link) = &job {
            // Writing to a String cannot fail.
            let _ = write!(
                key,
                " {:?} {:?} {:?}",
                link.kind, &*link.local, &*link.remote
            );
        }

        let halt = if !faults.is_empty() {
            Some(format!("its definition is invalid: {}", faults.join("; ")))
        } else if parameter.is_stopped {
            Some("it was restored from a backup, and waits to be restarted".to_owned())
        } else {
            None
        };
        Self {
            key,
            vhost: parameter.vhost.clone(),
            name: parameter.name.clone(),
            user: parameter.user.clone(),
            halt,
            substitute: parameter.substitute.clone(),
            job,
        }
    }

    /// The component of the parameter that [`Bridge::name`] names.
    pub fn component(&self) -> &'static str {
        match self.job {
            Job::Shovel(_) => SHOVEL,
            Job::Link(_) => UPSTREAM,
        }
    }

    /// Whether the bridge may take its messages from another broker.
    pub(crate) fn has_remote_source(&self) -> bool {
        let uris = match &self.job {
            Job::Shovel(shovel) => &shovel.source.uris,
            Job::Link(link) => &link.upstream.uris,
        };
        uris.iter().any(|uri| !uri.host.is_empty())
    }

    /// The name under which other brokers list the bridge's connections.
    pub fn connection_name(&self) -> String {
        match &self.job {
            Job::Shovel(_) => format!("Shovel {}", self.name),
            Job::Link(link) => format!(
                "Federation link (upstream: {}, policy: {})",
                self.name, link.policy
            ),
        }
    }

    /// A short form of the key: eight hexadecimal digits.
    pub fn id(&self) -> String {
        let digest = Sha256::digest(&self.key);
        format!(
            "{:08x}",
            u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]])
        )
    }

    pub(crate) fn flow(&self) -> Flow {
        match &self.job {
            Job::Shovel(shovel) => shovel.flow,
            Job::Link(link) => link.upstream.flow,
        }
    }
}

/// All bridges of the cluster, by vhost, shovels first.
pub fn bridges(catalog: &Catalog) -> Vec<Bridge> {
    let mut bridges = Vec::new();
    // Until a vhost's migration to this cluster is committed, its bridges run on the broker that it
    // comes from.
    for vhost in catalog.vhosts() {
        if !catalog.stage(&vhost.name).has_moved() {
            continue;
        }
        for parameter in catalog.parameters_of(&vhost.name, SHOVEL) {
            let mut fields = Fields::from_parameter(parameter);
            let job = Job::Shovel(Box::new(Shovel::read(&mut fields)));
            bridges.push(Bridge::new(parameter, &fields.finish(), job));
        }
        link::add_links(catalog, &vhost.name, &mut bridges);
    }
    bridges
}

/// Validates the parameter of a shovel, an upstream or an upstream set, and returns a line for each
/// fault. `None` for a parameter of any other component.
pub fn faults(parameter: &Parameter) -> Option<Vec<String>> {
    let mut fields = Fields::from_parameter(parameter);
    match parameter.component.as_str() {
        SHOVEL => {
            Shovel::read(&mut fields);
        }
        UPSTREAM => {
            Upstream::read(&mut fields, &parameter.vhost);
        }
        UPSTREAM_SET => return Some(link::set_faults(parameter)),
        _ => return None,
    }
    Some(fields.finish())
}

/// The URIs of a bridge's source, destination or upstream, and the permission that the bridge needs
/// there.
pub(crate) struct EndAccess {
    pub(crate) uris: Vec<Uri>,
    /// The permission that the end needs, if that is known in advance.
    pub(crate) permission: Option<Question>,
}

/// The ends that a parameter names: a shovel's source and destination, or an upstream.
pub(crate) fn ends(parameter: &Parameter) -> Vec<EndAccess> {
    let mut fields = Fields::from_parameter(parameter);
    match parameter.component.as_str() {
        SHOVEL => {
            let shovel = Shovel::read(&mut fields);
            let source = EndAccess {
                permission: read_permission(&shovel.source),
                uris: shovel.source.uris,
            };
            let destination = EndAccess {
                permission: write_permission(&shovel.destination),
                uris: shovel.destination.uris,
            };
            vec![source, destination]
        }
        UPSTREAM => {
            let uris = Upstream::read(&mut fields, &parameter.vhost).uris;
            vec![EndAccess {
                uris,
                permission: None,
            }]
        }
        _ => Vec::new(),
    }
}

/// The permission that a shovel needs for its source queue or exchange.
fn read_permission(source: &Address) -> Option<Question> {
    if let Some(queue) = source.queue.as_deref() {
        return Some(Question::Queue(Access::Read, queue.to_owned()));
    }
    let exchange = source.exchange.as_deref()?;
    Some(Question::Exchange(Access::Read, exchange.to_owned()))
}

/// The permission that a shovel needs for its destination. `None` if the destination names no queue
/// or exchange: each message then has its own exchange, which is checked when it is published.
fn write_permission(destination: &Address) -> Option<Question> {
    if destination.queue.is_none() && destination.exchange.is_none() {
        return None;
    }
    let exchange = match destination.exchange.as_deref() {
        None | Some("") => "amq.default",
        Some(name) => name,
    };
    Some(Question::Exchange(Access::Write, exchange.to_owned()))
}

/// A parameter's value without the secrets in its URIs.
pub fn without_secrets(mut value: Value) -> Value {
    for key in ["uri", "src-uri", "dest-uri"] {
        if let Some(uris) = value.get_mut(key) {
            remove_secrets(uris);
        }
    }
    value
}

/// Removes the secrets from a URI, or from each URI of a list.
fn remove_secrets(value: &mut Value) {
    match value {
        Value::String(text) => *text = warren_codec::uri::without_secrets(text),
        Value::Array(uris) => {
            for uri in uris {
                remove_secrets(uri);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests;
