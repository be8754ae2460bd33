//! Statistics of the whole cluster.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use warren_cluster::NodeId;
use warren_runtime::statistics::StatsQuery;

use super::local::Question;
use super::{Admin, Inner};

impl Admin {
    /// Each node's answer to `ask`, in rows of the type that [`RowKind`](warren_runtime::statistics::RowKind)
    /// specifies. A node that does not answer in time is left out.
    pub async fn statistics<T: DeserializeOwned>(&self, ask: StatsQuery) -> BTreeMap<NodeId, Vec<T>> {
        self.inner.statistics(ask).await
    }

    /// Resets the counters of login attempts on `node`.
    pub async fn reset_login_counts(&self, node: NodeId) {
        self.inner.rows_of_all(Question::ForgetLogins { node }).await;
    }
}

impl Inner {
    pub(super) async fn statistics<T: DeserializeOwned>(&self, ask: StatsQuery) -> BTreeMap<NodeId, Vec<T>> {
        let answers = self.ask_all(Question::Statistics(ask)).await;
        // A node with another version may send different rows: skip those that cannot be parsed.
        let read = |rows: Vec<String>| rows.iter().filter_map(|row| warren_admin_api::json::read(row).ok()).collect();
        answers.into_iter().map(|(node, rows)| (node, read(rows))).collect()
    }
}
