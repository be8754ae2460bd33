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
    /// JSON.
    pub definition: String,
    pub priority: i64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct VhostLimitsRow {
    pub vhost: String,
    /// A JSON object; empty if the vhost has no limits.
    pub limits: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct UserLimitsRow {
    pub user: String,
    /// JSON.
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
    /// JSON.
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
