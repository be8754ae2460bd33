//! What the cluster calls itself: its name, its tags, its versions and its features.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use warren_api::{
    Access, Caller, Details, Document, Effect, Failure, Handlers, Operation, Row, Scope, json,
};
use warren_config::plugins::BUILT_IN;
use warren_machines::metadata::{Change, Parameter};
use warren_model::RABBITMQ_VERSION;
use warren_model::exchange;

use crate::Broker;

pub(super) const WARREN_VERSION: &str = env!("CARGO_PKG_VERSION");
/// A placeholder, because clients parse Erlang's major version.
pub const ERLANG_VERSION: &str = "27";
pub(super) const ERLANG_FULL_VERSION: &str = concat!(
    "Warren ",
    env!("CARGO_PKG_VERSION"),
    ", which needs no Erlang"
);
pub(super) const CRYPTO_LIBRARY: &str = "OpenSSL";
/// RabbitMQ's name for keeping the rates of objects, but not those between two objects.
pub(super) const RATES_MODE: &str = "basic";
pub(super) const LOG_FILE: &str = "<stderr>";

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ShowClusterName>(broker);
    handlers.add::<SetClusterName>(broker);
    handlers.add::<ShowVersion>(broker);
    handlers.add::<ShowAbout>(broker);
    handlers.add::<ListExtensions>(broker);
}

/// Shows the cluster's name.
#[derive(Deserialize, JsonSchema)]
pub struct ShowClusterName {}

#[derive(Serialize, JsonSchema)]
pub struct ClusterName {
    pub name: String,
}

impl Document for ClusterName {}

impl Operation for ShowClusterName {
    const NAME: &str = "show_cluster_name";
    const ACCESS: Access = Access::Management;
    type Reply = ClusterName;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<ClusterName, Failure> {
        let name = cluster_name(broker);
        Ok(ClusterName { name })
    }
}

/// Names the cluster for its clients and operators.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct SetClusterName {
    pub name: String,
}

impl Operation for SetClusterName {
    const NAME: &str = "set_cluster_name";
    const ACCESS: Access = Access::Administrator;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("name", &self.name))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let parameter = Parameter {
            name: "cluster_name".to_owned(),
            value: json::write(&self.name),
            ..Parameter::default()
        };
        broker.submit(Change::SetParameter(parameter)).await
    }
}

/// Shows the version of RabbitMQ that the node is compatible with.
#[derive(Deserialize, JsonSchema)]
pub struct ShowVersion {}

/// A version of RabbitMQ.
#[derive(Serialize, JsonSchema)]
pub struct CompatibleVersion(pub &'static str);

impl Document for CompatibleVersion {}

impl Operation for ShowVersion {
    const NAME: &str = "show_version";
    const ACCESS: Access = Access::Anybody;
    type Reply = CompatibleVersion;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, _: &Broker, _: &Caller) -> Result<CompatibleVersion, Failure> {
        Ok(CompatibleVersion(RABBITMQ_VERSION))
    }
}

/// Shows the cluster's name, and Warren's version on this node. It asks no other node.
#[derive(Deserialize, JsonSchema)]
pub struct ShowAbout {}

#[derive(Serialize, JsonSchema)]
pub struct About {
    pub cluster_name: String,
    /// Warren's version.
    pub version: &'static str,
}

impl Document for About {}

impl Operation for ShowAbout {
    const NAME: &str = "show_about";
    const ACCESS: Access = Access::Management;
    type Reply = About;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<About, Failure> {
        Ok(About {
            cluster_name: cluster_name(broker),
            version: WARREN_VERSION,
        })
    }
}

/// Lists the extensions of RabbitMQ's console. The list is always empty.
#[derive(Deserialize, JsonSchema)]
pub struct ListExtensions {}

#[derive(Serialize, JsonSchema)]
pub struct ConsoleExtension {
    /// The name of the extension's script.
    pub javascript: String,
}

impl Row for ConsoleExtension {
    fn name(&self) -> &str {
        &self.javascript
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }
}

impl Operation for ListExtensions {
    const NAME: &str = "list_extensions";
    const ACCESS: Access = Access::Management;
    type Reply = Vec<ConsoleExtension>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, _: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        Ok(Vec::new())
    }
}

/// An exchange type or a login mechanism that a node supports.
#[derive(Serialize, JsonSchema)]
pub struct Capability {
    pub name: &'static str,
    /// Always empty.
    pub description: &'static str,
    /// Always true.
    pub enabled: bool,
}

impl Capability {
    pub(super) fn named(name: &'static str) -> Self {
        Self {
            name,
            description: "",
            enabled: true,
        }
    }
}

/// The exchange types that clients can declare.
pub(super) fn exchange_types() -> Vec<Capability> {
    exchange::Kind::ALL
        .into_iter()
        .filter(|kind| *kind != exchange::Kind::FederationUpstream)
        .map(|kind| Capability::named(kind.name()))
        .collect()
}

/// RabbitMQ's plugins whose features are built in.
pub(super) fn plugin_names() -> Vec<String> {
    BUILT_IN
        .iter()
        .map(|(name, _)| (*name).to_owned())
        .collect()
}

/// The name that was set with `set_cluster_name`, or else the configured one.
pub fn cluster_name(broker: &Broker) -> String {
    let set_name = broker.catalog().cluster_name();
    set_name.unwrap_or_else(|| broker.info.cluster.clone())
}

/// The global parameter `cluster_tags`; empty unless that is an object.
pub(super) fn cluster_tags(broker: &Broker) -> Map<String, Value> {
    match broker.catalog().global_parameter("cluster_tags") {
        Some(Value::Object(tags)) => tags,
        _ => Map::new(),
    }
}
