//! Checks that nodes are not short of memory or disk space.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Effect, Failure, Handlers, Operation, Scope};

use super::{HealthReport, check_metadata};
use crate::Broker;
use crate::node::facts::{self, NodeFacts};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<CheckAlarms>(broker);
    handlers.add::<CheckLocalAlarms>(broker);
    handlers.add::<CheckNode>(broker);
}

#[derive(Serialize, JsonSchema)]
pub struct ActiveAlarm {
    pub node: String,
    pub resource: AlarmResource,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum AlarmResource {
    Memory,
    Disk,
}

/// Checks that no node is short of memory or disk space.
#[derive(Deserialize, JsonSchema)]
pub struct CheckAlarms {}

impl Operation for CheckAlarms {
    const NAME: &str = "health_check_alarms";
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
        let metadata = check_metadata(broker);
        if metadata.has_failed() {
            return Ok(metadata);
        }
        let nodes = facts::node_facts(broker).await;
        Ok(report_alarms(&nodes, "in the cluster"))
    }
}

/// Checks that this node is not short of memory or disk space.
#[derive(Deserialize, JsonSchema)]
pub struct CheckLocalAlarms {}

impl Operation for CheckLocalAlarms {
    const NAME: &str = "health_check_local_alarms";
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
        Ok(check_alarms_of(broker, broker.own_name()).await)
    }
}

/// Checks that a node runs and has no alarm. It exists for tools made for older versions.
#[derive(Deserialize, JsonSchema)]
pub struct CheckNode {
    /// By default, the node that answers.
    pub node: Option<String>,
}

impl Operation for CheckNode {
    const NAME: &str = "health_check_node";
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
        let name = self.node.as_deref().unwrap_or_else(|| broker.own_name());
        let id = facts::member_id(broker, name)?;
        if !broker.running_ids().contains(&id) {
            return Ok(HealthReport::failed("The node does not run"));
        }
        Ok(check_alarms_of(broker, name).await)
    }
}

async fn check_alarms_of(broker: &Broker, node: &str) -> HealthReport {
    let metadata = check_metadata(broker);
    if metadata.has_failed() {
        return metadata;
    }
    match facts::facts_of(broker, node).await {
        Some(facts) => report_alarms(&[facts], "on the node"),
        None => HealthReport::failed("The node does not answer"),
    }
}

/// Fails if one of the nodes has an alarm. `place` completes the reason.
fn report_alarms(nodes: &[NodeFacts], place: &str) -> HealthReport {
    let mut alarms = Vec::new();
    for facts in nodes {
        if facts.memory_alarm {
            alarms.push(ActiveAlarm {
                node: facts.name.clone(),
                resource: AlarmResource::Memory,
            });
        }
        if facts.disk_alarm {
            alarms.push(ActiveAlarm {
                node: facts.name.clone(),
                resource: AlarmResource::Disk,
            });
        }
    }

    if alarms.is_empty() {
        return HealthReport::ok();
    }
    HealthReport {
        alarms: Some(alarms),
        ..HealthReport::failed(format!("There are alarms in effect {place}"))
    }
}
