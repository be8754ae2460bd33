//! Checks that clients can use this node.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Effect, Failure, Handlers, Operation, Scope};

use super::{HealthReport, check_metadata};
use crate::node::certificates;
use crate::node::facts::{self, NodeFacts};
use crate::{Broker, user_sessions};

const NO_LISTENER: &str = "No active listener";

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<CheckInService>(broker);
    handlers.add::<CheckReady>(broker);
    handlers.add::<CheckConnectionLimit>(broker);
    handlers.add::<CheckClusterSize>(broker);
    handlers.add::<CheckPortListener>(broker);
    handlers.add::<CheckProtocolListeners>(broker);
    handlers.add::<CheckCertificates>(broker);
    handlers.add::<CheckAliveness>(broker);
}

/// Checks that the node has started and is not drained.
#[derive(Deserialize, JsonSchema)]
pub struct CheckInService {}

impl Operation for CheckInService {
    const NAME: &str = "health_check_in_service";
    const ACCESS: Access = Access::Anybody;
    type Reply = HealthReport;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<HealthReport, Failure> {
        Ok(check_in_service(broker, &facts::own_facts(broker)))
    }
}

fn check_in_service(broker: &Broker, facts: &NodeFacts) -> HealthReport {
    if !facts.has_started || facts.is_draining {
        return HealthReport::failed("The node is starting or drained");
    }
    check_metadata(broker)
}

/// Checks that new clients can connect to the node, and should.
#[derive(Deserialize, JsonSchema)]
pub struct CheckReady {}

impl Operation for CheckReady {
    const NAME: &str = "health_check_ready";
    const ACCESS: Access = Access::Anybody;
    type Reply = HealthReport;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<HealthReport, Failure> {
        if broker.listeners.for_clients().is_empty() {
            return Ok(HealthReport::failed("The node does not listen for clients"));
        }

        // A node with a sick disk may still serve its clients, but new ones are better off elsewhere.
        let facts = facts::own_facts(broker);
        if let Some(sickness) = &facts.disk_sickness {
            return Ok(HealthReport::failed(sickness));
        }

        let in_service = check_in_service(broker, &facts);
        if in_service.has_failed() {
            return Ok(in_service);
        }
        Ok(check_connection_limit(&facts))
    }
}

/// Checks that the node takes more connections.
#[derive(Deserialize, JsonSchema)]
pub struct CheckConnectionLimit {}

impl Operation for CheckConnectionLimit {
    const NAME: &str = "health_check_connection_limit";
    const ACCESS: Access = Access::Anybody;
    type Reply = HealthReport;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<HealthReport, Failure> {
        Ok(check_connection_limit(&facts::own_facts(broker)))
    }
}

fn check_connection_limit(facts: &NodeFacts) -> HealthReport {
    if facts.connections < facts.connections_max {
        return HealthReport::ok();
    }
    HealthReport {
        connections: Some(facts.connections),
        ..HealthReport::failed("The node has reached its limit of connections")
    }
}

/// Checks that as many nodes have joined as the cluster is meant to have.
#[derive(Deserialize, JsonSchema)]
pub struct CheckClusterSize {}

impl Operation for CheckClusterSize {
    const NAME: &str = "health_check_cluster_size";
    const ACCESS: Access = Access::Anybody;
    type Reply = HealthReport;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<HealthReport, Failure> {
        let size = facts::cluster_size(broker);
        if size.joined >= size.target {
            return Ok(HealthReport::ok());
        }
        Ok(HealthReport {
            online: Some(broker.running_ids().len()),
            size: Some(size.joined),
            target: Some(size.target),
            ..HealthReport::failed("Not all nodes have joined the cluster")
        })
    }
}

/// The port or the protocols for which a node has no listener.
#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
pub enum MissingListeners {
    Port(u16),
    Protocols(Vec<String>),
}

/// Checks that the node listens on a port.
#[derive(Deserialize, JsonSchema)]
pub struct CheckPortListener {
    /// A number from 0 to 65535.
    pub port: String,
}

impl Operation for CheckPortListener {
    const NAME: &str = "health_check_port_listener";
    const ACCESS: Access = Access::Management;
    type Reply = HealthReport;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<HealthReport, Failure> {
        let Ok(port) = self.port.parse() else {
            return Err(Failure::invalid("Invalid port"));
        };

        let listeners = broker.listeners.rows();
        let ports: Vec<u16> = listeners.iter().map(|listener| listener.port).collect();
        if ports.contains(&port) {
            return Ok(HealthReport {
                port: Some(port),
                ..HealthReport::ok()
            });
        }
        Ok(HealthReport {
            missing: Some(MissingListeners::Port(port)),
            ports: Some(ports),
            ..HealthReport::failed(NO_LISTENER)
        })
    }
}

/// Checks that the node listens for some protocols.
#[derive(Deserialize, JsonSchema)]
pub struct CheckProtocolListeners {
    /// Names such as `amqp` and `mqtt`, separated by commas.
    pub protocols: String,
}

impl Operation for CheckProtocolListeners {
    const NAME: &str = "health_check_protocol_listeners";
    const ACCESS: Access = Access::Management;
    type Reply = HealthReport;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<HealthReport, Failure> {
        let listeners = broker.listeners.rows().into_iter();
        let active: Vec<String> = listeners.map(|listener| listener.protocol).collect();

        let mut missing = Vec::new();
        for wanted in self.protocols.split(',').map(str::trim) {
            let lowercase = wanted.to_lowercase();
            if !active
                .iter()
                .any(|name| name == listed_name(broker, &lowercase))
            {
                missing.push(wanted.to_owned());
            }
        }

        if missing.is_empty() {
            return Ok(HealthReport {
                protocols: Some(active),
                ..HealthReport::ok()
            });
        }
        Ok(HealthReport {
            missing: Some(MissingListeners::Protocols(missing)),
            protocols: Some(active),
            ..HealthReport::failed(NO_LISTENER)
        })
    }
}

/// The name that listings have for a protocol, given one of RabbitMQ's aliases.
fn listed_name<'a>(broker: &Broker, alias: &'a str) -> &'a str {
    match alias {
        "amqp0.8" | "amqp0.9" => "amqp",
        other => broker
            .listeners
            .kind(other)
            .map_or(other, |listener| listener.name()),
    }
}

/// Checks that none of the node's certificates expires soon.
#[derive(Deserialize, JsonSchema)]
pub struct CheckCertificates {
    /// How many of `unit` to look ahead.
    pub within: String,
    /// `days`, `weeks`, `months` or `years`.
    pub unit: String,
}

impl Operation for CheckCertificates {
    const NAME: &str = "health_check_certificates";
    const ACCESS: Access = Access::Management;
    type Reply = HealthReport;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<HealthReport, Failure> {
        let Ok(within) = self.within.parse() else {
            return Err(Failure::invalid("Invalid expiration value."));
        };

        let all = certificates::own_certificates(broker);
        let expiring = certificates::expiring(all, within, &self.unit)?;
        if expiring.is_empty() {
            return Ok(HealthReport::ok());
        }
        Ok(HealthReport {
            expired: Some(expiring),
            ..HealthReport::failed("Certificates expiring")
        })
    }
}

/// Checks that the user can open a channel in a virtual host.
#[derive(Deserialize, JsonSchema)]
pub struct CheckAliveness {
    pub vhost: String,
}

impl Operation for CheckAliveness {
    const NAME: &str = "health_check_aliveness";
    const ACCESS: Access = Access::Management;
    type Reply = HealthReport;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<HealthReport, Failure> {
        let opening = user_sessions::open(broker, caller, &self.vhost);
        let session = opening.await.map_err(user_sessions::failure_of)?;
        session.close().await.map_err(user_sessions::failure_of)?;
        Ok(check_metadata(broker))
    }
}
