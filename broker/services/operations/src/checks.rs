//! Health checks that need more than the node's status, and the lookup of a node by its name.

use std::sync::Arc;

use warren_api::{Cause, MemberRow, Request, naming};
use warren_machines::metadata::{Kind, Queue};

use super::members::{leader_of, pattern};
use super::{Admin, Failure, Rows, json};

/// Maximum number of queues that a failed check lists by name.
const NAMED_MAX: usize = 20;

impl Admin {
    /// Finds a cluster member by name; [`naming`] has the matching rules. The address is empty for
    /// this node.
    pub(super) fn find_node(&self, wanted: &str) -> Result<MemberRow, Failure> {
        let mut others = MemberRow::all(&self.view.catalog());
        others.retain(|member| member.name != self.info.name);
        naming::find_member(wanted, &self.info.name, &others).ok_or_else(|| {
            let all: Vec<String> = self.nodes().into_values().collect();
            Failure::new(
                Cause::Unavailable,
                format!(
                    "{wanted} is not a node of the cluster of {}",
                    all.join(", ")
                ),
            )
        })
    }

    /// Fails if a queue would lose its quorum without this node.
    pub(super) async fn check_quorum(&self) -> Rows {
        self.fail_if_any(
            &self.critical_queues().await,
            "is critical:",
            "queue(s) would lose their quorum without it",
        )
    }

    /// Fails if a quorum queue with a matching name has no leader.
    pub(super) async fn check_leaders(&self, request: &Request) -> Rows {
        let pattern = pattern(request.name("pattern"))?;
        let catalog = self.view.catalog();
        let chosen = catalog.all_queues().filter(|queue| {
            queue.kind == Kind::Quorum
                && request.selects("vhost", &queue.vhost)
                && pattern.matches(&queue.name)
        });
        let replicas = self.replicas_of(Vec::new()).await;
        let leaderless = chosen.filter(|queue| {
            let found = replicas.get(&queue.group).map_or(&[][..], Vec::as_slice);
            leader_of(found).is_none()
        });
        self.fail_if_any(
            &leaderless.cloned().collect::<Vec<_>>(),
            "reported",
            "quorum queue(s) without an elected leader",
        )
    }

    /// Fails if a replica on this node is still catching up.
    pub(super) async fn check_synced(&self) -> Rows {
        let own = self.directory.node();
        let replicas = self.replicas_of(Vec::new()).await;
        let catalog = self.view.catalog();
        let late = catalog.all_queues().filter(|queue| {
            let found = replicas.get(&queue.group).map_or(&[][..], Vec::as_slice);
            let learns = leader_of(found).is_some_and(|leader| leader.learners.contains(&own));
            learns
                || found
                    .iter()
                    .any(|replica| replica.node == own && replica.may_have_lost_log)
        });
        self.fail_if_any(
            &late.cloned().collect::<Vec<_>>(),
            "reported",
            "queue(s) whose replica on this node is still catching up",
        )
    }

    fn fail_if_any(&self, queues: &[Arc<Queue>], verb: &str, what: &str) -> Rows {
        let named = |queue: &Arc<Queue>| format!("{} in vhost '{}'", queue.name, queue.vhost);
        let some: Vec<String> = queues.iter().take(NAMED_MAX).map(named).collect();
        let text = format!(
            "Node {} {verb} {} {what}: {}",
            self.info.name,
            queues.len(),
            some.join(", ")
        );
        if queues.is_empty() {
            Ok(Vec::new())
        } else {
            Err(Failure::new(Cause::Unavailable, text))
        }
    }
}

/// The threads of this process.
pub(super) fn list_threads() -> Vec<String> {
    warren_host::process::cpu_usage_by_thread()
        .iter()
        .map(json)
        .collect()
}
