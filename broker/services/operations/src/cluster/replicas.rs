//! Asks the nodes to describe the replicas that they run.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use warren_api::{Handlers, Query};
use warren_directory::directory::{Inbound, Replica};
use warren_machines::metadata::GROUP_ID;
use warren_proto::{GroupId, NodeId};

use crate::Broker;
use crate::peers::{self, NODES_TIMEOUT};

/// How many groups one query asks about. A node describes that many well within its time limit, and
/// its answer delays little else on the peer link.
pub(crate) const GROUPS_PER_QUERY: usize = 1_024;

/// The replicas that the nodes have described. A group of which no replica has answered is absent.
pub type ReplicasByGroup = BTreeMap<GroupId, Vec<Replica>>;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add_query::<DescribeReplicas>(broker);
}

/// Asks a node about those of these groups that it has a running replica of.
#[derive(Serialize, Deserialize)]
struct DescribeReplicas {
    groups: Vec<GroupId>,
    /// Whether to include the statistics that require a scan of the queue's messages.
    #[serde(default)]
    in_detail: bool,
}

impl Query for DescribeReplicas {
    const NAME: &str = "replicas";
    type Row = Replica;
    type Service = Broker;

    async fn answer(self, broker: &Broker) -> Vec<Replica> {
        own_replicas(broker, &self.groups, self.in_detail).await
    }
}

/// The replicas of these groups on all nodes. An empty list stands for all queues. With
/// `in_detail`, they include the statistics that require a scan of the queue's messages.
pub async fn replicas(
    broker: &Broker,
    mut groups: Vec<GroupId>,
    in_detail: bool,
) -> ReplicasByGroup {
    if groups.is_empty() {
        groups.extend(broker.catalog().all_queues().map(|queue| queue.group));
    }

    let mut by_group = ReplicasByGroup::new();
    for part in groups.chunks(GROUPS_PER_QUERY) {
        let query = DescribeReplicas {
            groups: part.to_vec(),
            in_detail,
        };
        for replica in peers::ask_all(broker, &query).await {
            // A vector would reserve room for four replicas, which adds up over thousands of
            // queues.
            let of_group = by_group.entry(replica.group).or_default();
            of_group.reserve_exact(1);
            of_group.push(replica);
        }
    }
    by_group
}

/// The replicas of these groups on all nodes, without details. An empty list stands for all queues.
pub async fn replicas_of(broker: &Broker, groups: Vec<GroupId>) -> ReplicasByGroup {
    replicas(broker, groups, false).await
}

/// The replicas of all queues on all nodes.
pub async fn replicas_of_all_queues(broker: &Broker) -> ReplicasByGroup {
    replicas_of(broker, Vec::new()).await
}

/// The replicas of one group on all nodes.
pub async fn replicas_of_group(broker: &Broker, group: GroupId) -> Vec<Replica> {
    let mut by_group = replicas_of(broker, vec![group]).await;
    by_group.remove(&group).unwrap_or_default()
}

/// This node's replicas of these groups. A replica that does not answer in time is left out.
pub(crate) async fn own_replicas(
    broker: &Broker,
    groups: &[GroupId],
    in_detail: bool,
) -> Vec<Replica> {
    let mut replicas = Vec::new();
    for part in groups.chunks(GROUPS_PER_QUERY) {
        let answers: Vec<_> = part
            .iter()
            .filter_map(|group| ask_for_description(broker, *group, in_detail))
            .collect();

        let deadline = Instant::now() + NODES_TIMEOUT / 2;
        for answer in answers {
            if let Ok(Ok(replica)) = timeout_at(deadline, answer).await {
                replicas.push(replica);
            }
        }
    }
    replicas
}

/// This node's replica of the metadata, however long it takes to answer.
pub async fn own_metadata_replica(broker: &Broker) -> Option<Replica> {
    ask_for_description(broker, GROUP_ID, false)?.await.ok()
}

/// Returns `None` if this node runs no replica of the group.
fn ask_for_description(
    broker: &Broker,
    group: GroupId,
    in_detail: bool,
) -> Option<oneshot::Receiver<Replica>> {
    let mailbox = broker.directory.group_mailbox(group)?;
    let (answer_tx, answer_rx) = oneshot::channel();
    // The mailbox's bound can be ignored: each operation sends one message to a group, and few
    // operations run concurrently.
    mailbox.force_send(Inbound::Describe {
        in_detail,
        answer: answer_tx,
    });
    Some(answer_rx)
}

/// The leader among a group's replicas. If several claim to lead, it is the one in the latest term.
pub fn leader_of(replicas: &[Replica]) -> Option<&Replica> {
    let leaders = replicas.iter().filter(|replica| replica.role == "leader");
    leaders.max_by_key(|replica| replica.term)
}

/// The leader of a group, if it has answered.
pub fn leader_of_group(replicas: &ReplicasByGroup, group: GroupId) -> Option<&Replica> {
    leader_of(replicas.get(&group)?)
}

/// The replica whose counts are shown: the leader, or the one that stands in for it.
pub(crate) fn counted_by(replicas: &[Replica]) -> Option<&Replica> {
    leader_of(replicas).or_else(|| Replica::with_latest_counts(replicas))
}

/// The replica on `node`, if it has answered.
pub(super) fn replica_on(replicas: &[Replica], node: NodeId) -> Option<&Replica> {
    replicas.iter().find(|replica| replica.node == node)
}
