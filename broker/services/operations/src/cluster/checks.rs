//! Health checks that need more than the node's status, and the lookup of a node by its name.

use std::sync::Arc;

use warren_api::{Cause, MemberRow, Request, naming};
use warren_machines::metadata::{Kind, Queue};

use crate::cluster::listings;
use crate::cluster::members;
use crate::cluster::members::{leader_of, pattern};
use crate::{Broker, Failure, Rows, json};

/// Maximum number of queues that a failed check lists by name.
const NAMED_MAX: usize = 20;

/// Finds a cluster member by name; [`naming`] has the matching rules. The address is empty for
/// this node.
pub(crate) fn find_node(broker: &Broker, wanted: &str) -> Result<MemberRow, Failure> {
    let mut others = MemberRow::all(&broker.view.catalog());
    others.retain(|member| member.name != broker.info.name);
    naming::find_member(wanted, &broker.info.name, &others).ok_or_else(|| {
        let all: Vec<String> = broker.nodes().into_values().collect();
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
pub(crate) async fn check_quorum(broker: &Broker) -> Rows {
    fail_if_any(
        broker,
        &members::critical_queues(broker).await,
        "is critical:",
        "queue(s) would lose their quorum without it",
    )
}

/// Fails if a quorum queue with a matching name has no leader.
pub(crate) async fn check_leaders(broker: &Broker, request: &Request) -> Rows {
    let pattern = pattern(request.name("pattern"))?;
    let catalog = broker.view.catalog();
    let chosen = catalog.all_queues().filter(|queue| {
        queue.kind == Kind::Quorum
            && request.selects("vhost", &queue.vhost)
            && pattern.matches(&queue.name)
    });
    let replicas = listings::replicas_of(broker, Vec::new()).await;
    let leaderless = chosen.filter(|queue| {
        let found = replicas.get(&queue.group).map_or(&[][..], Vec::as_slice);
        leader_of(found).is_none()
    });
    fail_if_any(
        broker,
        &leaderless.cloned().collect::<Vec<_>>(),
        "reported",
        "quorum queue(s) without an elected leader",
    )
}

/// Fails if a replica on this node is still catching up.
pub(crate) async fn check_synced(broker: &Broker) -> Rows {
    let own = broker.directory.node();
    let replicas = listings::replicas_of(broker, Vec::new()).await;
    let catalog = broker.view.catalog();
    let late = catalog.all_queues().filter(|queue| {
        let found = replicas.get(&queue.group).map_or(&[][..], Vec::as_slice);
        let learns = leader_of(found).is_some_and(|leader| leader.learners.contains(&own));
        learns
            || found
                .iter()
                .any(|replica| replica.node == own && replica.may_have_lost_log)
    });
    fail_if_any(
        broker,
        &late.cloned().collect::<Vec<_>>(),
        "reported",
        "queue(s) whose replica on this node is still catching up",
    )
}

fn fail_if_any(broker: &Broker, queues: &[Arc<Queue>], verb: &str, what: &str) -> Rows {
    let named = |queue: &Arc<Queue>| format!("{} in vhost '{}'", queue.name, queue.vhost);
    let some: Vec<String> = queues.iter().take(NAMED_MAX).map(named).collect();
    let text = format!(
        "Node {} {verb} {} {what}: {}",
        broker.info.name,
        queues.len(),
        some.join(", ")
    );
    if queues.is_empty() {
        Ok(Vec::new())
    } else {
        Err(Failure::new(Cause::Unavailable, text))
    }
}

/// The threads of this process.
pub(crate) fn list_threads() -> Vec<String> {
    warren_host::process::cpu_usage_by_thread()
        .iter()
        .map(json)
        .collect()
}
