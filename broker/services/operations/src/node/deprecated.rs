//! RabbitMQ's deprecated features, and whether a node permits them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Effect, Failure, Handlers, Operation, Row, Scope};

use crate::Broker;

/// Each feature with its deprecation phase in RabbitMQ 4.3.
const FEATURES: [(&str, DeprecationPhase); 6] = [
    ("amqp_address_v1", DeprecationPhase::DeniedByDefault),
    ("classic_queue_mirroring", DeprecationPhase::Removed),
    ("global_qos", DeprecationPhase::DeniedByDefault),
    (
        "management_metrics_collection",
        DeprecationPhase::PermittedByDefault,
    ),
    ("ram_node_type", DeprecationPhase::Removed),
    (
        "transient_nonexcl_queues",
        DeprecationPhase::DeniedByDefault,
    ),
];

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListDeprecatedFeatures>(broker);
    handlers.add::<ListUsedDeprecatedFeatures>(broker);
}

/// Which of RabbitMQ's deprecated features a node permits.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PermittedFeatures {
    pub amqp_address_v1: bool,
    pub global_qos: bool,
    pub management_metrics_collection: bool,
    pub transient_nonexcl_queues: bool,
}

impl PermittedFeatures {
    /// Whether the feature with this name is permitted. An unknown one is not.
    pub fn permits(&self, feature: &str) -> bool {
        match feature {
            "amqp_address_v1" => self.amqp_address_v1,
            "global_qos" => self.global_qos,
            "management_metrics_collection" => self.management_metrics_collection,
            "transient_nonexcl_queues" => self.transient_nonexcl_queues,
            _ => false,
        }
    }

    /// All deprecated features, each with its state on such a node.
    pub fn rows(&self) -> Vec<DeprecatedFeature> {
        let mut rows = Vec::new();
        for (name, deprecation_phase) in FEATURES {
            let state = if self.permits(name) {
                DeprecatedFeatureState::Permitted
            } else {
                DeprecatedFeatureState::Denied
            };
            rows.push(DeprecatedFeature {
                name,
                deprecation_phase,
                state,
                desc: "",
                doc_url: "",
                provided_by: "rabbit",
            });
        }
        rows
    }
}

#[derive(Serialize, JsonSchema)]
pub struct DeprecatedFeature {
    pub name: &'static str,
    pub deprecation_phase: DeprecationPhase,
    pub state: DeprecatedFeatureState,
    /// Always empty.
    pub desc: &'static str,
    /// Always empty.
    pub doc_url: &'static str,
    pub provided_by: &'static str,
}

impl Row for DeprecatedFeature {
    fn name(&self) -> &str {
        self.name
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }
}

/// How far RabbitMQ has come in removing a feature.
#[derive(Clone, Copy, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DeprecationPhase {
    PermittedByDefault,
    DeniedByDefault,
    Removed,
}

#[derive(Clone, Copy, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DeprecatedFeatureState {
    Permitted,
    Denied,
}

/// Lists RabbitMQ's deprecated features, and whether this node permits them.
#[derive(Deserialize, JsonSchema)]
pub struct ListDeprecatedFeatures {}

impl Operation for ListDeprecatedFeatures {
    const NAME: &str = "list_deprecated_features";
    const ACCESS: Access = Access::Management;
    type Reply = Vec<DeprecatedFeature>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let settings = &broker.info.environment.rabbit;
        Ok(settings.permit_deprecated_features.rows())
    }
}

/// Lists the deprecated features in use. The list is always empty, and exists for monitors.
#[derive(Deserialize, JsonSchema)]
pub struct ListUsedDeprecatedFeatures {}

impl Operation for ListUsedDeprecatedFeatures {
    const NAME: &str = "list_used_deprecated_features";
    const ACCESS: Access = Access::Management;
    type Reply = Vec<DeprecatedFeature>;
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
