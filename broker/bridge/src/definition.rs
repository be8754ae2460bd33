//! Which bridges exist, by the runtime parameters and policies in the metadata. Keys, defaults and error texts are
//! those of RabbitMQ's shovel and federation plugins.

use std::fmt::Write as _;

use serde_json::Value;
use sha2::{Digest as _, Sha256};
use warren_codec::uri::Uri;
use warren_core::metadata::{Access, Catalog, Parameter, User};
use warren_core::name::{UserName, VhostName};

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

/// The keys of a URI's query that name files of the node.
const FILE_OPTIONS: [&str; 3] = ["cacertfile", "certfile", "keyfile"];

/// A shovel, or a federation link between one local exchange or queue and one upstream.
#[derive(Clone, Debug, PartialEq)]
pub struct Bridge {
    /// Identifies the bridge in the cluster, across edits and restarts.
    pub key: String,
    pub vhost: VhostName,
    /// The name of the shovel's or the upstream's parameter.
    pub name: String,
    /// See [`Parameter::user`].
    pub user: Option<UserName>,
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
        let mut key = format!("{} {:?} {:?}", parameter.component, &*parameter.vhost, parameter.name);
        if let Job::Link(link) = &job {
            // Writing to a String cannot fail.
            let _ = write!(key, " {:?} {:?} {:?}", link.kind, &*link.local, &*link.remote);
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

    /// Whether it is a shovel that a migration runs.
    pub fn is_mover(&self) -> bool {
        self.key.starts_with(crate::migration::MOVER)
    }

    /// The name under which other brokers list the bridge's connections.
    pub fn connection_name(&self) -> String {
        match &self.job {
            Job::Shovel(_) => format!("Shovel {}", self.name),
            Job::Link(link) => format!("Federation link (upstream: {}, policy: {})", self.name, link.policy),
        }
    }

    /// A short form of the key: eight hexadecimal digits.
    pub fn id(&self) -> String {
        let digest = Sha256::digest(&self.key);
        format!("{:08x}", u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]))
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
    for vhost in catalog.vhosts().filter(|vhost| catalog.stage(&vhost.name).has_moved()) {
        let movers = crate::migration::movers(catalog, &vhost.name);
        for parameter in catalog.parameters_of(&vhost.name, SHOVEL).map(|set| &**set).chain(&movers) {
            let mut fields = Fields::of(parameter);
            let job = Job::Shovel(Box::new(Shovel::read(&mut fields)));
            bridges.push(Bridge::new(parameter, &fields.finish(), job));
        }
        link::add_links(catalog, &vhost.name, &mut bridges);
    }
    bridges
}

/// The faults of a parameter, a line for each; `None` if its component is not one of this module's. `setter` is the user
/// who sets it, or `None` for an operator with the cluster's secret.
pub fn faults(catalog: &Catalog, parameter: &Parameter, setter: Option<&User>) -> Option<Vec<String>> {
    let mut fields = Fields::of(parameter);
    let check = |uris: &[Uri], needs: Option<(Access, String)>| -> Vec<String> {
        uris.iter().filter_map(|uri| check_uri(catalog, uri, setter?, &needs).err()).collect()
    };
    let refused: Vec<String> = match parameter.component.as_str() {
        SHOVEL => {
            let shovel = Shovel::read(&mut fields);
            let source = shovel.source.queue.as_deref().or(shovel.source.exchange.as_deref());
            let exchange = shovel.destination.exchange.as_deref().filter(|name| !name.is_empty());
            // Without an address each message has its own exchange, which is checked when it is published.
            let is_addressed = shovel.destination.queue.is_some() || shovel.destination.exchange.is_some();
            let destination = is_addressed.then_some(exchange.unwrap_or("amq.default"));
            let mut refused: Vec<String> =
                check(&shovel.source.uris, source.map(|name| (Access::Read, name.to_owned())));
            refused.extend(check(&shovel.destination.uris, destination.map(|name| (Access::Write, name.to_owned()))));
            refused
        }
        UPSTREAM => check(&Upstream::read(&mut fields, &parameter.vhost).uris, None),
        UPSTREAM_SET => return Some(link::set_faults(parameter)),
        _ => return None,
    };
    Some([fields.finish(), refused].concat())
}

/// Checks that `setter` may use a URI, and that the user of a local one has the permission that it `needs`.
fn check_uri(catalog: &Catalog, uri: &Uri, setter: &User, needs: &Option<(Access, String)>) -> Result<(), String> {
    if !setter.has_tag("administrator")
        && let Some(key) = FILE_OPTIONS.into_iter().find(|key| uri.option(key).is_some())
    {
        return Err(format!("only an administrator may set {key} in \"{}\"", uri.shown));
    }
    if !uri.host.is_empty() {
        return Ok(());
    }
    let vhost = &uri.vhost;
    let user = if uri.has_user { &uri.user } else { setter.name.as_str() };
    // The permissions of a user in the URI are not disclosed to somebody who may not know the password.
    let needs = needs.as_ref().filter(|_| !uri.has_user);
    match (catalog.permission(user, vhost), needs) {
        (None, _) => Err(format!("user \"{user}\" may not connect to vhost \"{vhost}\"")),
        (Some(permission), Some((access, name))) if !permission.allows(*access, name) => {
            Err(format!("{access} access to '{name}' in vhost '{vhost}' refused for user '{user}'"))
        }
        _ => Ok(()),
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
