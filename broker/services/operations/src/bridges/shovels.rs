//! Shovels: their status, their definitions, restarts and deletion.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use warren_api::{
    Access, Caller, Cause, Details, Document, Effect, Failure, Handlers, Operation, Row, Scope,
};
use warren_bridge::State;
use warren_bridge::definition::{
    Bridge, BridgeKind, DeleteAfter, SHOVEL_COMPONENT, ShovelEndpoint, defined_bridges,
    without_secrets,
};
use warren_machines::metadata::Change;

use super::{Backlog, BridgeProgress, Listed, list_bridges, non_empty};
use crate::Broker;

const NO_SHOVEL: &str =
    "Shovel with the given name was not found on the target node and/or virtual host";
/// RabbitMQ's type of a shovel that a parameter defines.
const DYNAMIC: &str = "dynamic";

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<DescribeShovels>(broker);
    handlers.add::<ShovelStatus>(broker);
    handlers.add::<ShowShovel>(broker);
    handlers.add::<RestartShovel>(broker);
    handlers.add::<DeleteShovel>(broker);
    handlers.add::<DeleteShovelIfExists>(broker);
}

/// Lists the shovels with their status.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeShovels {
    /// Only those of this virtual host.
    pub vhost: Option<String>,
}

impl Operation for DescribeShovels {
    const NAME: &str = "describe_shovels";
    const ACCESS: Access = Access::PolicymakerOrMonitoring;
    type Reply = Vec<ShovelRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::one_or_visible(self.vhost.as_deref())
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Vec<ShovelRow>, Failure> {
        Ok(shovel_rows(broker, self.vhost.as_deref()).await)
    }
}

async fn shovel_rows(broker: &Broker, vhost: Option<&str>) -> Vec<ShovelRow> {
    let all = list_bridges(broker).await;
    let selected = all.iter().filter(|listed| listed.is_in(vhost));
    selected.filter_map(ShovelRow::of).collect()
}

/// A shovel with its status. Its URIs have no secrets.
#[derive(Serialize, JsonSchema)]
pub struct ShovelRow {
    pub name: String,
    /// Always `dynamic`.
    #[serde(rename = "type")]
    pub kind: &'static str,
    pub state: ShovelState,
    /// `blocked` while the state is, and otherwise `running`.
    pub blocked_status: ShovelState,
    /// The same as `unconfirmed`.
    pub pending: u64,
    pub remaining: RemainingMessages,
    /// The same as `remaining`.
    pub remaining_unacked: RemainingMessages,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub src_uri: Option<String>,
    pub src_protocol: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub src_queue: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub src_exchange: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub src_exchange_key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dest_uri: Option<String>,
    pub dest_protocol: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dest_queue: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dest_exchange: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dest_exchange_key: Option<String>,
    #[serde(flatten)]
    pub progress: BridgeProgress,
}

impl Row for ShovelRow {
    fn name(&self) -> &str {
        &self.name
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.progress.vhost)
    }
}

impl ShovelRow {
    /// Returns `None` for a federation link.
    pub fn of(listed: &Listed) -> Option<Self> {
        let BridgeKind::Shovel(shovel) = &listed.bridge.kind else {
            return None;
        };
        let status = &listed.status;
        let source = &shovel.source;
        let destination = &shovel.destination;

        let remaining = match (status.remaining, &shovel.delete_after) {
            (Some(count), _) | (None, &DeleteAfter::Count(count)) => {
                RemainingMessages::Count(count)
            }
            (None, DeleteAfter::Never | DeleteAfter::QueueLength) => RemainingMessages::Unlimited,
        };
        let blocked_status = if status.state == State::Blocked {
            ShovelState::Blocked
        } else {
            ShovelState::Running
        };

        Some(Self {
            name: listed.bridge.name.clone(),
            kind: DYNAMIC,
            state: ShovelState::of(status.state),
            blocked_status,
            pending: status.unconfirmed,
            remaining,
            remaining_unacked: remaining,
            src_uri: shown_uri(&status.source_uri, source),
            src_protocol: source.protocol,
            src_queue: source.queue.as_deref().map(str::to_owned),
            src_exchange: source.exchange.as_deref().map(str::to_owned),
            src_exchange_key: source.routing_key.as_deref().map(str::to_owned),
            dest_uri: shown_uri(&status.destination_uri, destination),
            dest_protocol: destination.protocol,
            dest_queue: destination.queue.as_deref().map(str::to_owned),
            dest_exchange: destination.exchange.as_deref().map(str::to_owned),
            dest_exchange_key: destination.routing_key.as_deref().map(str::to_owned),
            progress: BridgeProgress::of(listed),
        })
    }
}

/// The URI that was last connected, or else the endpoint's first one.
fn shown_uri(connected: &str, endpoint: &ShovelEndpoint) -> Option<String> {
    non_empty(connected).or_else(|| endpoint.uris.first().map(|uri| uri.redacted.clone()))
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ShovelState {
    #[default]
    Starting,
    Running,
    /// The destination holds the shovel back.
    Blocked,
    /// The shovel has failed, or is disabled.
    Terminated,
}

impl ShovelState {
    pub const ALL: [Self; 4] = [
        Self::Starting,
        Self::Running,
        Self::Blocked,
        Self::Terminated,
    ];

    pub fn of(state: State) -> Self {
        match state {
            State::Starting => Self::Starting,
            State::Running => Self::Running,
            State::Blocked => Self::Blocked,
            State::Failed => Self::Terminated,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Blocked => "blocked",
            Self::Terminated => "terminated",
        }
    }
}

/// How many messages a shovel still has to move before it deletes itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum RemainingMessages {
    #[default]
    Unlimited,
    #[serde(untagged)]
    Count(u64),
}

/// Lists the shovels with their status, in the columns of the command line.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ShovelStatus {
    /// Only those of this virtual host.
    pub vhost: Option<String>,
}

/// A [`ShovelRow`] for the command line. A field that does not apply is empty.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ShovelStatusRow {
    pub name: String,
    pub vhost: String,
    #[serde(rename = "type")]
    pub kind: String,
    pub state: ShovelState,
    pub source: String,
    pub destination: String,
    pub source_protocol: String,
    pub destination_protocol: String,
    pub last_changed: String,
    pub termination_reason: String,
    pub source_queue: String,
    pub source_exchange: String,
    pub source_exchange_key: String,
    pub destination_queue: String,
    pub destination_exchange: String,
    pub destination_exchange_key: String,
    pub remaining: RemainingMessages,
    pub remaining_unacked: RemainingMessages,
    pub pending: u64,
    pub forwarded: u64,
    pub unroutable: u64,
    pub backlog: Backlog,
    pub warning: String,
    pub node: String,
}

impl Row for ShovelStatusRow {
    fn name(&self) -> &str {
        &self.name
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }
}

impl From<ShovelRow> for ShovelStatusRow {
    fn from(row: ShovelRow) -> Self {
        let progress = row.progress;
        Self {
            name: row.name,
            vhost: progress.vhost,
            kind: row.kind.to_owned(),
            state: row.state,
            source: row.src_uri.unwrap_or_default(),
            destination: row.dest_uri.unwrap_or_default(),
            source_protocol: row.src_protocol.to_owned(),
            destination_protocol: row.dest_protocol.to_owned(),
            last_changed: progress.timestamp,
            termination_reason: progress.reason.unwrap_or_default(),
            source_queue: row.src_queue.unwrap_or_default(),
            source_exchange: row.src_exchange.unwrap_or_default(),
            source_exchange_key: row.src_exchange_key.unwrap_or_default(),
            destination_queue: row.dest_queue.unwrap_or_default(),
            destination_exchange: row.dest_exchange.unwrap_or_default(),
            destination_exchange_key: row.dest_exchange_key.unwrap_or_default(),
            remaining: row.remaining,
            remaining_unacked: row.remaining_unacked,
            pending: row.pending,
            forwarded: progress.forwarded,
            unroutable: progress.unroutable,
            backlog: progress.backlog.into(),
            warning: progress.warning.unwrap_or_default(),
            node: progress.node,
        }
    }
}

impl Operation for ShovelStatus {
    const NAME: &str = "shovel_status";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<ShovelStatusRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::one_or_visible(self.vhost.as_deref())
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let rows = shovel_rows(broker, self.vhost.as_deref()).await;
        Ok(rows.into_iter().map(ShovelStatusRow::from).collect())
    }
}

/// Shows a shovel's definition, without the secrets in its URIs.
#[derive(Deserialize, JsonSchema)]
pub struct ShowShovel {
    pub vhost: String,
    pub shovel: String,
}

/// The parameter that defines a shovel.
#[derive(Serialize, JsonSchema)]
pub struct ShovelDefinition {
    pub value: Value,
    pub vhost: String,
    /// Always `shovel`.
    pub component: &'static str,
    pub name: String,
}

impl Document for ShovelDefinition {}

impl Operation for ShowShovel {
    const NAME: &str = "show_shovel";
    const ACCESS: Access = Access::PolicymakerOrMonitoring;
    type Reply = Option<ShovelDefinition>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let Some(value) = parameter_value(broker, &self.vhost, &self.shovel) else {
            return Ok(None);
        };
        Ok(Some(ShovelDefinition {
            value: without_secrets(value),
            vhost: self.vhost,
            component: SHOVEL_COMPONENT,
            name: self.shovel,
        }))
    }
}

/// Restarts a shovel, or starts one that comes from a backup.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct RestartShovel {
    pub vhost: String,
    pub shovel: String,
}

impl Operation for RestartShovel {
    const NAME: &str = "restart_shovel";
    const ACCESS: Access = Access::Policymaker;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("shovel", &self.shovel))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let shovel = known_shovel(broker, &self.vhost, &self.shovel)?;
        super::restart(broker, shovel).await
    }
}

/// Deletes a shovel.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DeleteShovel {
    pub vhost: String,
    pub shovel: String,
    /// Deletes the shovel even if it is marked as internal.
    #[serde(default)]
    pub force: bool,
}

impl Operation for DeleteShovel {
    const NAME: &str = "delete_shovel";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with("shovel", &self.shovel)
            .with("force", self.force);
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        if !self.force {
            check_not_internal(broker, &self.vhost, &self.shovel)?;
        }
        delete(broker, &self.vhost, &self.shovel).await
    }
}

/// Deletes a shovel, unless it is marked as internal. It is no error if it does not exist.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DeleteShovelIfExists {
    pub vhost: String,
    pub shovel: String,
}

impl Operation for DeleteShovelIfExists {
    const NAME: &str = "delete_shovel_if_exists";
    const ACCESS: Access = Access::Policymaker;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("shovel", &self.shovel))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        if parameter_value(broker, &self.vhost, &self.shovel).is_none() {
            return Ok(());
        }
        check_not_internal(broker, &self.vhost, &self.shovel)?;
        delete(broker, &self.vhost, &self.shovel).await
    }
}

async fn delete(broker: &Broker, vhost: &str, name: &str) -> Result<(), Failure> {
    let shovel = known_shovel(broker, vhost, name)?;
    let change = Change::ClearParameter {
        vhost: shovel.vhost,
        component: SHOVEL_COMPONENT.to_owned(),
        name: shovel.name,
    };
    broker.submit(change).await
}

/// Refuses the deletion of a shovel that is marked as internal.
pub(crate) fn check_not_internal(broker: &Broker, vhost: &str, name: &str) -> Result<(), Failure> {
    let value = parameter_value(broker, vhost, name).unwrap_or_default();
    if value.get("internal") == Some(&Value::Bool(true)) {
        let text = format!("shovel '{name}' is internal: only delete_shovel --force deletes it");
        return Err(Failure::refused(text));
    }
    Ok(())
}

fn known_shovel(broker: &Broker, vhost: &str, name: &str) -> Result<Bridge, Failure> {
    for bridge in defined_bridges(&broker.catalog()) {
        if bridge.component() == SHOVEL_COMPONENT
            && bridge.vhost.as_str() == vhost
            && bridge.name == name
        {
            return Ok(bridge);
        }
    }
    Err(Failure::new(Cause::NotFound, NO_SHOVEL))
}

/// The value of the parameter that defines a shovel, with its secrets.
fn parameter_value(broker: &Broker, vhost: &str, name: &str) -> Option<Value> {
    let catalog = broker.catalog();
    let parameter = catalog.parameter(vhost, SHOVEL_COMPONENT, name)?;
    Some(serde_json::from_str(&parameter.value).unwrap_or_default())
}
