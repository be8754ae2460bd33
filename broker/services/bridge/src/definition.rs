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

/// The components of runtime parameters that define bridges.
pub const SHOVEL: &str = "shovel";
pub const UPSTREAM: &str = "federation-upstream";
pub const UPSTREAM_SET: &str = "federation-upstream-set";

/// A shovel, or a federation link between one local exchange or queue and one upstream.
#[derive(Clone, Debug, PartialEq)]
pub struct Bridge {
    /// Identifies the bridge in the cluster, across edits and restarts.
    pub key: String,
    pub vhost: VhostName,
    /// The name of the shovel's or the upstream's parameter.
    pub name: String,
    /// See [`Parameter::user`].
    pub user: Option<Owner>,
    /// Why the bridge does not run at all.
    pub halt: Option<String>,
    /// See [`Parameter::substitute`].
    pub(crate) substitute: Option<Box<(String, String)>>,
    pub job: Job,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Job {
    Shovel(Box<Shovel>),
    Link(Box<Link>),
}

/// The settings that shovels and upstreams have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flow {
    /// Only for validation: every `ack-mode` works as `on-confirm`.
    pub is_no_ack: bool,
    /// 0: no limit.
    pub prefetch: u16,
    /// The pause after a failure; 0: no further attempt.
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
        let restored = || "it was restored from a backup, and waits to be restarted".to_owned();
        Self {
            key,
            vhost: parameter.vhost.clone(),
            name: parameter.name.clone(),
            user: parameter.user.clone(),
            halt: match faults {
                [] => parameter.is_stopped.then(restored),
                _ => Some(format!("its definition is invalid: {}", faults.join("; "))),
            },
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

    /// Whether it may take its messages from another broker.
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
    // Until a vhost has moved here, its bridges run on the broker that it comes from.
    for vhost in catalog
        .vhosts()
        .filter(|vhost| catalog.stage(&vhost.name).has_moved())
    {
        for parameter in catalog.parameters_of(&vhost.name, SHOVEL) {
            let mut fields = Fields::of(parameter);
            let job = Job::Shovel(Box::new(Shovel::read(&mut fields)));
            bridges.push(Bridge::new(parameter, &fields.finish(), job));
        }
        link::add_links(catalog, &vhost.name, &mut bridges);
    }
    bridges
}

/// The faults of a parameter, a line for each; `None` if its component is not one of this module's.
pub fn faults(parameter: &Parameter) -> Option<Vec<String>> {
    let mut fields = Fields::of(parameter);
    match parameter.component.as_str() {
        SHOVEL => drop(Shovel::read(&mut fields)),
        UPSTREAM => drop(Upstream::read(&mut fields, &parameter.vhost)),
        UPSTREAM_SET => return Some(link::set_faults(parameter)),
        _ => return None,
    }
    Some(fields.finish())
}

/// The URIs of each end that a parameter names, with the permission that the end needs, if that is
/// known in advance.
pub(crate) fn ends(parameter: &Parameter) -> Vec<(Vec<Uri>, Option<Question>)> {
    let mut fields = Fields::of(parameter);
    match parameter.component.as_str() {
        SHOVEL => {
            let Shovel {
                source,
                destination,
                ..
            } = Shovel::read(&mut fields);
            let queue = source
                .queue
                .as_deref()
                .map(|name| Question::Queue(Access::Read, name.to_owned()));
            let read = queue.or_else(|| {
                Some(Question::Exchange(
                    Access::Read,
                    source.exchange.as_deref()?.to_owned(),
                ))
            });
            let exchange = destination
                .exchange
                .as_deref()
                .filter(|name| !name.is_empty())
                .unwrap_or("amq.default");
            // Without an address each message has its own exchange, which is checked when it is
            // published.
            let is_addressed = destination.queue.is_some() || destination.exchange.is_some();
            let write =
                is_addressed.then(|| Question::Exchange(Access::Write, exchange.to_owned()));
            vec![(source.uris, read), (destination.uris, write)]
        }
        UPSTREAM => vec![(Upstream::read(&mut fields, &parameter.vhost).uris, None)],
        _ => Vec::new(),
    }
}

/// A parameter's value without the secrets in its URIs.
pub fn without_secrets(mut value: Value) -> Value {
    fn hide(uri: &mut Value) {
        match uri {
            Value::String(text) => *text = warren_codec::uri::without_secrets(text),
            Value::Array(uris) => uris.iter_mut().for_each(hide),
            _ => {}
        }
    }
    for key in ["uri", "src-uri", "dest-uri"] {
        value.get_mut(key).into_iter().for_each(hide);
    }
    value
}

#[cfg(test)]
mod tests;
