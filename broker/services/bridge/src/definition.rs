//! Derives the cluster's bridges from the runtime parameters and policies in the metadata. Keys,
//! defaults and error texts are those of RabbitMQ's shovel and federation plugins.

use std::fmt::Write as _;

use serde_json::Value;
use sha2::{Digest as _, Sha256};
use warren_codec::uri::Uri;
use warren_machines::auth::{BridgeOwner, PermissionCheck};
use warren_machines::metadata::{Access, Catalog, Parameter};
use warren_model::name::VhostName;

use self::fields::FieldReader;
pub use self::link::{Link, LinkKind, Upstream};
pub use self::shovel::{DeleteAfter, Shovel, ShovelEndpoint};

mod fields;
mod link;
mod shovel;

/// The component of the runtime parameters that define shovels.
pub const SHOVEL_COMPONENT: &str = "shovel";
/// The component of the runtime parameters that define federation upstreams.
pub const UPSTREAM_COMPONENT: &str = "federation-upstream";
/// The component of the runtime parameters that define sets of federation upstreams.
pub const UPSTREAM_SET_COMPONENT: &str = "federation-upstream-set";

/// A shovel, or a federation link between one local exchange or queue and one upstream.
#[derive(Clone, Debug, PartialEq)]
pub struct Bridge {
    /// Identifies the bridge in the cluster, across edits and restarts.
    pub key: String,
    pub vhost: VhostName,
    /// The name of the shovel's or the upstream's parameter.
    pub name: String,
    /// The user whose permissions limit the bridge; `None` for an administrator's bridge.
    pub owner: Option<BridgeOwner>,
    /// Why the bridge does not run at all; `None` if it may run.
    pub disabled_reason: Option<String>,
    /// Set if a shovel from an exchange was not permitted to declare its own queue under the usual
    /// name. It holds that name, and the name of the server-named queue that the shovel uses
    /// instead. A copy of [`Parameter::substitute`].
    pub(crate) substitute_queue: Option<Box<(String, String)>>,
    pub kind: BridgeKind,
}

/// The kind of a bridge, with the settings of that kind.
#[derive(Clone, Debug, PartialEq)]
pub enum BridgeKind {
    Shovel(Box<Shovel>),
    Link(Box<Link>),
}

/// The settings that shovels and upstreams have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlowSettings {
    /// Whether `ack-mode` is `no-ack`. That only matters for validation: every `ack-mode` works as
    /// `on-confirm`.
    pub is_no_ack: bool,
    /// The prefetch limit of the bridge's consumer; 0: no limit.
    pub prefetch: u16,
    /// The pause before a reconnect after a failure; 0: the bridge does not reconnect.
    pub reconnect_delay_ms: u64,
}

impl Bridge {
    fn new(parameter: &Parameter, errors: &[String], kind: BridgeKind) -> Self {
        let mut key = format!(
            "{} {:?} {:?}",
            parameter.component, &*parameter.vhost, parameter.name
        );
        if let BridgeKind::Link(link) = &kind {
            // Writing to a String cannot fail.
            let _ = write!(
                key,
                " {:?} {:?} {:?}",
                link.kind, &*link.local_name, &*link.upstream_name
            );
        }

        let disabled_reason = if !errors.is_empty() {
            Some(format!("its definition is invalid: {}", errors.join("; ")))
        } else if parameter.is_stopped {
            Some("it was restored from a backup, and waits to be restarted".to_owned())
        } else {
            None
        };
        Self {
            key,
            vhost: parameter.vhost.clone(),
            name: parameter.name.clone(),
            owner: parameter.user.clone(),
            disabled_reason,
            substitute_queue: parameter.substitute.clone(),
            kind,
        }
    }

    /// The component of the parameter that [`Bridge::name`] names.
    pub fn component(&self) -> &'static str {
        match self.kind {
            BridgeKind::Shovel(_) => SHOVEL_COMPONENT,
            BridgeKind::Link(_) => UPSTREAM_COMPONENT,
        }
    }

    /// Whether the bridge may take its messages from another broker.
    pub(crate) fn has_remote_source(&self) -> bool {
        let uris = match &self.kind {
            BridgeKind::Shovel(shovel) => &shovel.source.uris,
            BridgeKind::Link(link) => &link.upstream.uris,
        };
        uris.iter().any(|uri| !uri.host.is_empty())
    }

    /// The name under which other brokers list the bridge's connections.
    pub fn connection_name(&self) -> String {
        match &self.kind {
            BridgeKind::Shovel(_) => format!("Shovel {}", self.name),
            BridgeKind::Link(link) => format!(
                "Federation link (upstream: {}, policy: {})",
                self.name, link.policy_name
            ),
        }
    }

    /// A short id for operators: the first eight hexadecimal digits of the hash of the bridge's
    /// key.
    pub fn short_id(&self) -> String {
        let digest = Sha256::digest(&self.key);
        format!(
            "{:08x}",
            u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]])
        )
    }

    pub(crate) fn flow_settings(&self) -> FlowSettings {
        match &self.kind {
            BridgeKind::Shovel(shovel) => shovel.flow,
            BridgeKind::Link(link) => link.upstream.flow,
        }
    }
}

/// All bridges of the cluster, by vhost, shovels first.
pub fn defined_bridges(catalog: &Catalog) -> Vec<Bridge> {
    let mut bridges = Vec::new();
    // Until a vhost's migration to this cluster is committed, its bridges run on the broker that it
    // comes from.
    for vhost in catalog.vhosts() {
        if !catalog.migration_stage(&vhost.name).is_switch_committed() {
            continue;
        }
        for parameter in catalog.component_parameters(&vhost.name, SHOVEL_COMPONENT) {
            let mut fields = FieldReader::from_parameter(parameter);
            let job = BridgeKind::Shovel(Box::new(Shovel::read(&mut fields)));
            bridges.push(Bridge::new(parameter, &fields.into_errors(), job));
        }
        link::add_vhost_links(catalog, &vhost.name, &mut bridges);
    }
    bridges
}

/// Validates the parameter of a shovel, an upstream or an upstream set, and returns a line for each
/// error. `None` for a parameter of any other component.
pub fn validation_errors(parameter: &Parameter) -> Option<Vec<String>> {
    let mut fields = FieldReader::from_parameter(parameter);
    match parameter.component.as_str() {
        SHOVEL_COMPONENT => {
            Shovel::read(&mut fields);
        }
        UPSTREAM_COMPONENT => {
            Upstream::read(&mut fields, &parameter.vhost);
        }
        UPSTREAM_SET_COMPONENT => return Some(link::upstream_set_errors(parameter)),
        _ => return None,
    }
    Some(fields.into_errors())
}

/// The URIs of a bridge's source, destination or upstream, and the permission that the bridge needs
/// there.
pub(crate) struct EndpointAccess {
    pub(crate) uris: Vec<Uri>,
    /// The permission that the endpoint needs, if that is known in advance.
    pub(crate) required_permission: Option<PermissionCheck>,
}

/// The endpoints that a parameter names: a shovel's source and destination, or an upstream.
pub(crate) fn endpoints_of(parameter: &Parameter) -> Vec<EndpointAccess> {
    let mut fields = FieldReader::from_parameter(parameter);
    match parameter.component.as_str() {
        SHOVEL_COMPONENT => {
            let shovel = Shovel::read(&mut fields);
            let source = EndpointAccess {
                required_permission: read_permission(&shovel.source),
                uris: shovel.source.uris,
            };
            let destination = EndpointAccess {
                required_permission: write_permission(&shovel.destination),
                uris: shovel.destination.uris,
            };
            vec![source, destination]
        }
        UPSTREAM_COMPONENT => {
            let uris = Upstream::read(&mut fields, &parameter.vhost).uris;
            vec![EndpointAccess {
                uris,
                required_permission: None,
            }]
        }
        _ => Vec::new(),
    }
}

/// The permission that a shovel needs for its source queue or exchange.
fn read_permission(source: &ShovelEndpoint) -> Option<PermissionCheck> {
    if let Some(queue) = source.queue.as_deref() {
        return Some(PermissionCheck::Queue(Access::Read, queue.to_owned()));
    }
    let exchange = source.exchange.as_deref()?;
    Some(PermissionCheck::Exchange(Access::Read, exchange.to_owned()))
}

/// The permission that a shovel needs for its destination. `None` if the destination names no queue
/// or exchange: each message then has its own exchange, which is checked when it is published.
fn write_permission(destination: &ShovelEndpoint) -> Option<PermissionCheck> {
    if destination.queue.is_none() && destination.exchange.is_none() {
        return None;
    }
    let exchange = match destination.exchange.as_deref() {
        None | Some("") => "amq.default",
        Some(name) => name,
    };
    Some(PermissionCheck::Exchange(
        Access::Write,
        exchange.to_owned(),
    ))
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
