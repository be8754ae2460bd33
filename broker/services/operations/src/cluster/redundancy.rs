//! What keeps the cluster from surviving the loss of a node or a zone, as this node sees it. The
//! log, the console, the metrics and `warrenctl redundancy_status` all show these findings.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{
    Access, Caller, Cause, Details, Document, Effect, Failure, Handlers, Operation, Scope,
};
use warren_machines::metadata::reconciler::PAUSE_PARAMETER;
use warren_machines::metadata::{Change, Parameter};
use warren_proto::NodeId;

pub use self::findings::{Finding, Findings, Kind, redundancy};
pub(crate) use self::warnings::Warnings;
use super::replicas::replicas_of_all_queues;
use crate::{Broker, node};

mod findings;
mod warnings;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<RedundancyStatus>(broker);
    handlers.add::<CheckRedundancy>(broker);
    handlers.add::<PauseReconciliation>(broker);
    handlers.add::<ResumeReconciliation>(broker);
}

/// The names of the nodes, sorted and separated by commas.
pub(crate) fn names_of(broker: &Broker, nodes: impl IntoIterator<Item = NodeId>) -> String {
    let names: BTreeSet<String> = nodes.into_iter().map(|node| broker.name_of(node)).collect();
    Vec::from_iter(names).join(", ")
}

/// Shows each node's zone and share, and what the cluster's redundancy lacks.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct RedundancyStatus {}

#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RedundancyReport {
    /// Sorted by name.
    pub nodes: Vec<NodeShare>,
    /// The most urgent first.
    pub findings: Vec<Finding>,
}

impl Document for RedundancyReport {}

/// A node's share of the queues.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NodeShare {
    pub name: String,
    /// Empty if the node has no zone.
    pub zone: String,
    /// Whether the node that answers reaches this one.
    pub running: bool,
    /// The number of queues that are to have a replica on the node.
    pub replicas: usize,
    /// The number of queues that prefer the node as their leader.
    pub leaders: usize,
}

impl Operation for RedundancyStatus {
    const NAME: &str = "redundancy_status";
    const ACCESS: Access = Access::Monitoring;
    const WAITS_FOR_METADATA: bool = false;
    type Reply = RedundancyReport;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<RedundancyReport, Failure> {
        let catalog = broker.catalog();
        let running = broker.running_ids();

        let mut nodes = Vec::new();
        for (node, name) in broker.nodes() {
            let load = catalog.node_load(node);
            nodes.push(NodeShare {
                name,
                zone: catalog.zone(node).unwrap_or_default().to_owned(),
                running: running.contains(&node),
                replicas: load.replica_count,
                leaders: load.leader_count,
            });
        }
        nodes.sort_by(|one, other| one.name.cmp(&other.name));

        let findings = redundancy(broker).into_list();
        Ok(RedundancyReport { nodes, findings })
    }
}

/// Fails while there is any finding, or a replica that is not opened, restored or repaired yet.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct CheckRedundancy {}

impl Operation for CheckRedundancy {
    const NAME: &str = "check_redundancy";
    const ACCESS: Access = Access::ClusterSecret;
    const WAITS_FOR_METADATA: bool = false;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        node::check_started(broker)?;

        let findings = redundancy(broker).into_list();
        if !findings.is_empty() {
            let texts: Vec<String> = findings.into_iter().map(|finding| finding.text).collect();
            return Err(Failure::new(Cause::Unavailable, texts.join("\n")));
        }

        let replicas = replicas_of_all_queues(broker).await;
        let nodes_of_unready: Vec<NodeId> = replicas
            .values()
            .flatten()
            .filter(|replica| !replica.is_intact())
            .map(|replica| replica.node)
            .collect();
        if nodes_of_unready.is_empty() {
            return Ok(());
        }

        let count = nodes_of_unready.len();
        let nodes = names_of(broker, BTreeSet::from_iter(nodes_of_unready));
        let text = format!("Replicas yet to be opened, restored or repaired: {count}, on {nodes}");
        Err(Failure::new(Cause::Unavailable, text))
    }
}

/// Keeps the cluster from adding and moving replicas by itself. Moves that have begun go on.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct PauseReconciliation {}

impl Operation for PauseReconciliation {
    const NAME: &str = "pause_reconciliation";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new())
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        set_paused(broker, true).await
    }
}

/// Lets the cluster add and move replicas by itself again.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ResumeReconciliation {}

impl Operation for ResumeReconciliation {
    const NAME: &str = "resume_reconciliation";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new())
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        set_paused(broker, false).await
    }
}

async fn set_paused(broker: &Broker, is_paused: bool) -> Result<(), Failure> {
    let parameter = Parameter {
        name: PAUSE_PARAMETER.to_owned(),
        value: is_paused.to_string(),
        ..Parameter::default()
    };
    broker.submit(Change::SetParameter(parameter)).await
}
