//! The reply to an import of definitions.

use serde::{Deserialize, Serialize};

/// The result of an import of definitions.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImportedRow {
    /// The number of changes submitted.
    pub changed: u64,
    /// Notes about entries that were skipped or have no effect.
    pub notes: Vec<String>,
}
