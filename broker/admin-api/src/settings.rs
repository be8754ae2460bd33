//! Rows of policies, limits, topic permissions, parameters and imports.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PolicyRow {
    pub vhost: String,
    pub name: String,
    pub pattern: String,
    #[serde(rename = "apply-to")]
    pub apply_to: String,
    /// The policy's settings, as JSON.
    pub definition: String,
    pub priority: i64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct VhostLimitsRow {
    pub vhost: String,
    /// The vhost's limits, as a JSON object; empty if it has none.
    pub limits: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct UserLimitsRow {
    pub user: String,
    /// The user's limits, as JSON.
    pub limits: String,
}

/// One user's topic permissions for one exchange.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TopicPermissionRow {
    pub user: String,
    pub vhost: String,
    pub exchange: String,
    pub write: String,
    pub read: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ParameterRow {
    pub component: String,
    pub name: String,
    /// The parameter's value, as JSON.
    pub value: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImportedRow {
    /// The number of changes submitted.
    pub changed: u64,
    /// Notes about entries that were skipped or have no effect.
    pub notes: Vec<String>,
}
