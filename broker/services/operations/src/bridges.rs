//! Shovels and federation links: their status, and restarts.
//!
//! The metadata say which bridges exist, and the nodes add what they know of those that they run.
//! So each bridge is listed exactly once, whatever the nodes answer.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::time::utc;
use warren_api::{Failure, Handlers, Query};
use warren_bridge::definition::{Bridge, BridgeKind, defined_bridges};
use warren_bridge::{Bridges, State, Status};
use warren_directory::clock;
use warren_machines::metadata::{Change, Parameter};

use crate::{Broker, peers};

pub mod federation;
pub mod shovels;

pub(crate) use shovels::check_not_internal;

pub(crate) fn register(handlers: &mut Handlers, broker: &Broker) {
    federation::register(handlers, broker);
    shovels::register(handlers, broker);
    handlers.add_query::<OwnBridges>(broker);
    handlers.add_query::<RestartBridge>(broker);
}

/// A bridge with its status.
pub struct Listed {
    pub bridge: Bridge,
    /// The name of the node that runs it; empty if none does.
    node: String,
    pub status: Status,
}

impl Listed {
    pub fn is_shovel(&self) -> bool {
        matches!(self.bridge.kind, BridgeKind::Shovel(_))
    }

    pub fn is_down(&self) -> bool {
        self.status.state == State::Failed
    }

    /// RabbitMQ's word for the state.
    pub fn state(&self) -> &'static str {
        if self.is_shovel() {
            shovels::ShovelState::of(self.status.state).name()
        } else {
            federation::FederationLinkState::of(self.status.state).name()
        }
    }

    fn is_in(&self, vhost: Option<&str>) -> bool {
        vhost.is_none_or(|vhost| vhost == self.bridge.vhost.as_str())
    }
}

/// What the HTTP API shows of both shovels and federation links. The counters start at 0 when the
/// bridge starts on a node.
#[derive(Serialize, JsonSchema)]
pub struct BridgeProgress {
    /// The node that runs the bridge; empty if none does.
    pub node: String,
    pub vhost: String,
    /// When the state last changed, in UTC, such as `2026-12-26 8:52:30`.
    pub timestamp: String,
    /// Messages that the destination has confirmed, including the unroutable ones.
    pub forwarded: u64,
    /// Messages that the destination's exchange has dropped.
    pub unroutable: u64,
    /// Messages that were taken from the source and are not confirmed yet.
    pub unconfirmed: u64,
    /// The age of the oldest unconfirmed message; 0 if there is none.
    pub oldest_unconfirmed_ms: u64,
    /// The number of ready messages in the source queue, if it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backlog: Option<u64>,
    pub reconnects: u64,
    /// Why the bridge is blocked or does not run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// A warning about a bridge that works.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

impl BridgeProgress {
    fn of(listed: &Listed) -> Self {
        let status = &listed.status;
        Self {
            node: listed.node.clone(),
            vhost: listed.bridge.vhost.to_string(),
            timestamp: timestamp(status.changed_at_ms),
            forwarded: status.forwarded,
            unroutable: status.unroutable,
            unconfirmed: status.unconfirmed,
            oldest_unconfirmed_ms: status.oldest_unconfirmed_ms,
            backlog: status.backlog,
            reconnects: status.reconnects,
            reason: non_empty(&status.reason),
            warning: non_empty(&status.warning),
        }
    }
}

/// The number of ready messages in a bridge's source queue, in a table of the command line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Backlog {
    #[default]
    #[serde(rename = "")]
    Unknown,
    #[serde(untagged)]
    Messages(u64),
}

impl From<Option<u64>> for Backlog {
    fn from(messages: Option<u64>) -> Self {
        messages.map_or(Self::Unknown, Self::Messages)
    }
}

/// A time as RabbitMQ writes it for bridges: in whole seconds, and with no leading zero in the hour.
fn timestamp(at_ms: u64) -> String {
    let whole_seconds = &utc(at_ms)[.."2026-12-26T08:52:30".len()];
    whole_seconds.replace("T0", "T").replace('T', " ")
}

fn non_empty(text: &str) -> Option<String> {
    if text.is_empty() {
        None
    } else {
        Some(text.to_owned())
    }
}

/// The runner of this node's bridges.
pub fn bridges(broker: &Broker) -> &Bridges {
    &broker.bridges
}

/// All bridges of the cluster.
pub async fn list_bridges(broker: &Broker) -> Vec<Listed> {
    let defined = defined_bridges(&broker.catalog());
    if defined.is_empty() {
        return Vec::new();
    }

    let mut reports = Vec::new();
    for (node, statuses) in peers::ask_each(broker, &OwnBridges).await {
        let name = broker.name_of(node);
        for status in statuses {
            let node = name.clone();
            reports.push(Report { node, status });
        }
    }
    join(defined, reports)
}

/// The bridges that this node runs, without asking other nodes.
pub fn list_own_bridges(broker: &Broker) -> Vec<Listed> {
    let mut reports = Vec::new();
    for status in broker.bridges.statuses() {
        let node = broker.own_name().to_owned();
        reports.push(Report { node, status });
    }
    if reports.is_empty() {
        return Vec::new();
    }

    let mut listed = join(defined_bridges(&broker.catalog()), reports);
    listed.retain(|listed| !listed.node.is_empty());
    listed
}

/// The status of a bridge, with the name of the node that has reported it.
#[derive(Default)]
struct Report {
    node: String,
    status: Status,
}

/// Gives each bridge the status that a node has reported for it.
fn join(bridges: Vec<Bridge>, mut reports: Vec<Report>) -> Vec<Listed> {
    // Two nodes report a bridge while it moves. The later entry wins: one that has not failed, then
    // the newer one.
    reports
        .sort_by_key(|Report { status, .. }| (status.state != State::Failed, status.changed_at_ms));
    let mut by_key = BTreeMap::new();
    for report in reports {
        by_key.insert(report.status.key.clone(), report);
    }

    let mut listed = Vec::new();
    for bridge in bridges {
        let Report { node, mut status } = by_key.remove(&bridge.key).unwrap_or_default();
        if let Some(reason) = &bridge.disabled_reason {
            status.state = State::Failed;
            status.reason.clone_from(reason);
        } else if node.is_empty() {
            status.reason = "no node runs it yet".to_owned();
        }
        if status.changed_at_ms == 0 {
            status.changed_at_ms = clock::wall_clock_ms();
        }
        listed.push(Listed {
            bridge,
            node,
            status,
        });
    }
    listed
}

/// Restarts a bridge, or starts it if it is stopped because it comes from a backup.
async fn restart(broker: &Broker, bridge: Bridge) -> Result<(), Failure> {
    let catalog = broker.catalog();
    if let Some(parameter) = catalog.parameter(&bridge.vhost, bridge.component(), &bridge.name)
        && parameter.is_stopped
    {
        let mut started = Parameter::clone(parameter);
        started.is_stopped = false;
        return broker.submit(Change::SetParameter(started)).await;
    }

    peers::ask_all(broker, &RestartBridge { key: bridge.key }).await;
    Ok(())
}

/// Asks a node for the status of each shovel and federation link that it runs.
#[derive(Serialize, Deserialize)]
struct OwnBridges;

impl Query for OwnBridges {
    const NAME: &str = "bridges";
    type Row = Status;
    type Service = Broker;

    async fn answer(self, broker: &Broker) -> Vec<Status> {
        broker.bridges.statuses()
    }
}

/// Tells a node to restart a shovel or a federation link, if it runs it.
#[derive(Serialize, Deserialize)]
struct RestartBridge {
    key: String,
}

impl Query for RestartBridge {
    const NAME: &str = "restart_bridge";
    type Row = ();
    type Service = Broker;

    async fn answer(self, broker: &Broker) -> Vec<()> {
        broker.bridges.restart(&self.key);
        Vec::new()
    }
}
