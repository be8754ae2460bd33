//! Statistics of the whole cluster.

use rustc_hash::FxHashMap;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use warren_cluster::{GroupId, NodeId};
use warren_directory::statistics::{LoginSource, Logins, QueueMetrics, RowKind, SampleRanges};

use super::Admin;
use super::local::Question;

/// The statistics of each queue, with the node of its leader or its stand-in.
pub type Reported = FxHashMap<GroupId, (NodeId, QueueMetrics)>;

impl Admin {
    /// The best statistics that any node has of these queues. An empty `groups` selects all queues.
    pub async fn queue_metrics(&self, groups: Vec<GroupId>, spans: SampleRanges) -> Reported {
        let mut best = Reported::default();
        let rank = |metrics: &QueueMetrics| metrics.stand_in_at.unwrap_or(u64::MAX);
        for (node, metrics) in self
            .statistics::<QueueMetrics>(RowKind::Queues(groups), spans)
            .await
        {
            if best
                .get(&metrics.group)
                .is_none_or(|(_, known)| rank(known) < rank(&metrics))
            {
                best.insert(metrics.group, (node, metrics));
            }
        }
        best
    }

    /// Finds out which queues without a leader this node stands in for. Nodes that hear each other
    /// choose alike.
    pub(super) async fn choose_stand_ins(&self) {
        let groups = self.own_statistics().leaderless_queues();
        if !groups.is_empty() {
            for (group, (node, _)) in self.queue_metrics(groups, SampleRanges::default()).await {
                self.own_statistics()
                    .set_stand_in(group, node == self.directory.node());
            }
        }
    }

    /// The number of queues of whose nodes this one reaches none.
    pub fn unreachable_queues(&self) -> usize {
        let (running, catalog) = (self.running_ids(), self.catalog());
        if running.len() == self.nodes().len() {
            return 0;
        }
        let listed = catalog.all_queues().filter(|queue| queue.is_listed());
        listed
            .filter(|queue| !queue.nodes().iter().any(|node| running.contains(node)))
            .count()
    }

    /// Resets the counters of login attempts on `node`.
    pub async fn reset_login_counts(&self, node: NodeId) {
        self.rows_of_all(Question::ForgetLogins { node }).await;
    }

    /// The rows of all nodes that answer in time, each with its node. [`RowKind`] specifies their
    /// type.
    pub async fn statistics<T: DeserializeOwned>(
        &self,
        kind: RowKind,
        spans: SampleRanges,
    ) -> Vec<(NodeId, T)> {
        let mut answers = self.ask_all(Question::Statistics(kind, spans)).await;
        answers.sort_by_key(|(node, _)| *node);
        let mut all = Vec::with_capacity(answers.iter().map(|(_, rows)| rows.len()).sum());
        for (node, rows) in answers {
            // A node with another version may send different rows: skip those that cannot be
            // parsed.
            all.extend(
                rows.iter()
                    .filter_map(|row| Some((node, serde_json::from_str(row).ok()?))),
            );
        }
        all
    }
}

/// The row of the login attempts with a protocol, from one source or from all.
pub fn login_row(protocol: &str, source: Option<&LoginSource>, logins: Logins) -> Value {
    let mut row = json!(
        source.map(|source| json!({"remote_address": source.address, "username": source.user}))
    );
    row["protocol"] = protocol.into();
    row["auth_attempts"] = (logins.failed + logins.succeeded).into();
    row["auth_attempts_failed"] = logins.failed.into();
    row["auth_attempts_succeeded"] = logins.succeeded.into();
    row
}
