//! Statistics of the whole cluster.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use warren_cluster::NodeId;
use warren_runtime::statistics::{LoginSource, Logins, RowKind, Spans};

use super::Admin;
use super::local::Question;

impl Admin {
    /// Resets the counters of login attempts on `node`.
    pub async fn reset_login_counts(&self, node: NodeId) {
        self.rows_of_all(Question::ForgetLogins { node }).await;
    }

    /// The rows of all nodes that answer in time, each with its node. [`RowKind`] specifies their type.
    pub async fn statistics<T: DeserializeOwned>(&self, kind: RowKind, spans: Spans) -> Vec<(NodeId, T)> {
        let mut answers = self.ask_all(Question::Statistics(kind, spans)).await;
        answers.sort_by_key(|(node, _)| *node);
        let mut all = Vec::with_capacity(answers.iter().map(|(_, rows)| rows.len()).sum());
        for (node, rows) in answers {
            // A node with another version may send different rows: skip those that cannot be parsed.
            all.extend(rows.iter().filter_map(|row| Some((node, serde_json::from_str(row).ok()?))));
        }
        all
    }
}

/// The row of the login attempts with a protocol, from one source or from all.
pub fn login_row(protocol: &str, source: Option<&LoginSource>, logins: Logins) -> Value {
    let mut row = json!(source.map(|source| json!({"remote_address": source.address, "username": source.user})));
    row["protocol"] = protocol.into();
    row["auth_attempts"] = (logins.failed + logins.succeeded).into();
    row["auth_attempts_failed"] = logins.failed.into();
    row["auth_attempts_succeeded"] = logins.succeeded.into();
    row
}
