//! The health checks of the HTTP API. A check that fails is no failed operation: its reply says why.

use schemars::JsonSchema;
use serde::Serialize;
use warren_api::{Document, Handlers};

use super::certificates::CertificateRow;
use super::facts;
use crate::Broker;

pub mod alarms;
pub mod data;
pub mod service;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    alarms::register(handlers, broker);
    data::register(handlers, broker);
    service::register(handlers, broker);
}

/// The result of a health check. Besides the status, each check has only the fields that concern it.
#[derive(Default, Serialize, JsonSchema)]
pub struct HealthReport {
    /// A check that has failed has the HTTP status 503.
    pub status: HealthStatus,
    /// Why the check has failed, or why it has passed without looking.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The alarms in effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub alarms: Option<Vec<alarms::ActiveAlarm>>,
    /// The number of connections on the node's AMQP ports.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections: Option<u64>,
    /// The number of nodes that this one reaches, itself included.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub online: Option<usize>,
    /// The number of nodes that have joined the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size: Option<usize>,
    /// The number of nodes that the cluster is meant to have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<usize>,
    /// The port that was asked for, if the node listens on it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// What was asked for, and has no listener.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missing: Option<service::MissingListeners>,
    /// The ports on which the node listens.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ports: Option<Vec<u16>>,
    /// The protocols for which the node listens.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocols: Option<Vec<String>>,
    /// The queues that have failed the check.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queues: Option<Vec<data::UnhealthyQueue>>,
    /// The certificates that have expired, or will soon.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expired: Option<Vec<CertificateRow>>,
}

impl Document for HealthReport {}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum HealthStatus {
    #[default]
    Ok,
    Failed,
}

impl HealthReport {
    fn ok() -> Self {
        Self::default()
    }

    fn failed(reason: impl Into<String>) -> Self {
        Self {
            status: HealthStatus::Failed,
            reason: Some(reason.into()),
            ..Self::default()
        }
    }

    pub fn has_failed(&self) -> bool {
        self.status == HealthStatus::Failed
    }
}

/// Fails while nothing can be declared through this node: it has no majority, or is stuck in an
/// entry of the metadata's log.
fn check_metadata(broker: &Broker) -> HealthReport {
    if facts::is_metadata_stalled(broker) {
        return HealthReport::failed("The metadata do not advance on this node");
    }
    HealthReport::ok()
}
