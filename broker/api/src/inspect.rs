//! The rows of diagnostic requests that RabbitMQ's tools do not have. The console uses them too.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The severity of a [`FindingRow`].
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    schemars::JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Messages are stuck until somebody intervenes.
    Problem,
    /// Messages move slower than they could, publishers are held back, or a setting may not do what
    /// the operator has intended.
    Warning,
    #[default]
    Info,
}

/// One result of a queue's diagnosis, or one thing that setting a policy has done.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct FindingRow {
    pub severity: Severity,
    pub finding: String,
    /// What the operator can do about the finding; may be empty.
    pub advice: String,
}

impl crate::Row for FindingRow {
    fn name(&self) -> &str {
        &self.finding
    }

    fn scope(&self) -> crate::Scope<'_> {
        crate::Scope::Cluster
    }
}

/// One message group of a queue.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MessageGroupRow {
    /// Empty for the messages without a key.
    pub key: String,
    /// Set in a last row that stands for no message group. Its `ready` counts the waiting messages
    /// that arrived before the queue's key was set or changed.
    pub is_key_unknown: bool,
    pub ready: u64,
    /// Delivered, or waiting for a delayed retry. `None` if the key is unknown.
    pub unsettled: Option<u64>,
    /// The age of its oldest message, in seconds. `None` if the key is unknown.
    pub oldest_age_s: Option<u64>,
    /// The tag of the consumer that holds its oldest unacknowledged message, `basic.get`, or
    /// nothing.
    pub consumer: String,
}

/// One effective setting of a queue, and its source.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SettingRow {
    /// The setting's policy key.
    pub name: String,
    pub value: Value,
    /// `argument`, `policy`, `operator policy` or `default`.
    pub source: String,
    /// The policy's name, if the source is a policy.
    pub policy: String,
    /// The values for this queue setting that lost to `value`, such as a policy's that a queue
    /// argument overrides.
    pub overruled: Vec<OverruledRow>,
}

/// A value that another source overrides.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct OverruledRow {
    pub source: String,
    pub policy: String,
    pub value: Value,
}
