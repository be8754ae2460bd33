//! Listings, built from the metadata and from the nodes' reports on their replicas.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Value, json};
use warren_api::{Cause, Front, Request};
use warren_machines::metadata::{Kind, Queue};
use warren_proto::{GroupId, NodeId};

use crate::cluster::members;
use crate::cluster::members::leader_of;
use crate::local::{Question, REPLICAS_PER_QUESTION, Replica};
use crate::{Broker, Failure, Rows, json};

pub(crate) fn queue(
    broker: &Broker,
    vhost: &str,
    name: &str,
    cause: Cause,
) -> Result<Arc<Queue>, Failure> {
    let missing = || {
        Failure::new(
            cause,
            format!("queue '{name}' in vhost '{vhost}' does not exist"),
        )
    };
    broker.view.queue(vhost, name).ok_or_else(missing)
}

/// The replicas that the nodes report for these groups, by group. An empty list means all
/// queues.
pub(crate) async fn replicas_of(
    broker: &Broker,
    groups: Vec<GroupId>,
) -> BTreeMap<GroupId, Vec<Replica>> {
    self::replicas(broker, groups, false).await
}

/// Like `replicas_of`. With `in_detail`, includes the statistics that require a scan of the
/// queue's messages.
pub async fn replicas(
    broker: &Broker,
    groups: Vec<GroupId>,
    in_detail: bool,
) -> BTreeMap<GroupId, Vec<Replica>> {
    let groups = if groups.is_empty() {
        broker
            .view
            .catalog()
            .all_queues()
            .map(|queue| queue.group)
            .collect()
    } else {
        groups
    };
    let mut found: BTreeMap<GroupId, Vec<Replica>> = BTreeMap::new();
    for part in groups.chunks(REPLICAS_PER_QUESTION) {
        let rows = broker
            .rows_of_all(Question::Replicas {
                groups: part.to_vec(),
                in_detail,
            })
            .await;
        for replica in rows
            .iter()
            .filter_map(|row| warren_api::json::read::<Replica>(row).ok())
        {
            // A vector would reserve room for four replicas, which adds up over thousands of
            // queues.
            let replicas = found.entry(replica.group).or_default();
            replicas.reserve_exact(1);
            replicas.push(replica);
        }
    }
    found
}

pub(crate) fn queue_for_status(
    broker: &Broker,
    vhost: &str,
    name: &str,
) -> Result<Arc<Queue>, Failure> {
    let missing = || format!("queue '{name}' was not found in virtual host '{vhost}'");
    members::hidden_named(broker, vhost, name)
        .or_else(|| broker.view.queue(vhost, name))
        .ok_or_else(|| Failure::invalid(missing()))
}

/// A replica whose node does not answer has no numbers.
pub(crate) async fn stream_status(broker: &Broker, vhost: &str, name: &str) -> Rows {
    let queue = queue_for_status(broker, vhost, name)?;
    if queue.kind != Kind::Stream {
        return Err(Failure::invalid(format!(
            "{} is not a stream",
            queue.resource()
        )));
    }
    let replicas = replicas_of(broker, vec![queue.group])
        .await
        .remove(&queue.group)
        .unwrap_or_default();
    let rows = queue.replicas().iter().map(|&node| {
        let found = replicas.iter().find(|replica| replica.node == node);
        let is_leader = found.is_some_and(|replica| replica.role == "leader");
        let (first, next) = found.and_then(|replica| replica.offsets).unzip();
        // A message gets its offset only when it is committed.
        let last = next.map(|next| next.cast_signed() - 1);
        json!({
            "role": if is_leader { "writer" } else { "replica" },
            "node": broker.name_of(node),
            "epoch": found.and_then(|replica| replica.term),
            "offset": last,
            "committed_offset": last,
            "committed_chunk_id": last,
            "first_offset": first,
            "readers": found.map(|replica| if is_leader { replica.gauges.consumers } else { 0 }),
            "segments": found.map(|_| 1),
        })
    });
    Ok(rows.map(|row| json(&row)).collect())
}

pub(crate) async fn quorum_status(broker: &Broker, request: &Request) -> Rows {
    let queue = queue_for_status(broker, request.name("vhost"), request.name("queue"))?;
    replica_rows(broker, queue.group, queue.nodes().to_vec(), request).await
}

/// A status row for each of `nodes`, on which the group's replicas are placed, with
/// rabbitmq-queues' headings. A replica whose node does not answer has no numbers: the HTTP API
/// has empty strings in their place.
pub(crate) async fn replica_rows(
    broker: &Broker,
    group: GroupId,
    nodes: Vec<NodeId>,
    request: &Request,
) -> Rows {
    let replicas = replicas_of(broker, vec![group])
        .await
        .remove(&group)
        .unwrap_or_default();
    let leader = leader_of(&replicas);
    // Without a leader, only the placement is known, not the actual membership.
    let membership = |node| {
        let may_have_lost_log = replicas
            .iter()
            .any(|replica| replica.node == node && replica.may_have_lost_log);
        match leader {
            Some(leader) if leader.learners.contains(&node) => "promotable",
            Some(leader) if !leader.voters.is_empty() && !leader.voters.contains(&node) => {
                "non_voter"
            }
            // A replica that may have lost its log has no vote until it has caught up.
            _ if may_have_lost_log => "promotable",
            _ => "voter",
        }
    };
    let agreed = broker.view.catalog().format_version();
    let rows = nodes.into_iter().map(|node| {
        let found = replicas.iter().find(|replica| replica.node == node);
        let unknown = || {
            if request.front == Front::Http {
                "".into()
            } else {
                Value::Null
            }
        };
        let of = |read: &dyn Fn(&Replica) -> Option<u64>| {
            found.and_then(read).map_or_else(unknown, Value::from)
        };
        let snapshot = of(&|replica| replica.snapshot_index);
        json!({
            "Node Name": broker.name_of(node),
            "Raft State": match found {
                None => "noproc".to_owned(),
                Some(Replica { crash: Some(crash), .. }) => format!("crashed: {crash}"),
                Some(replica) => replica.role.clone(),
            },
            "Membership": membership(node),
            "Last Log Index": of(&|replica| replica.last_index),
            "Last Written": of(&|replica| replica.last_index),
            "Last Applied": of(&|replica| replica.applied),
            "Commit Index": of(&|replica| replica.commit),
            "Snapshot Index": if snapshot == 0 { json!(-1) } else { snapshot },
            "Term": of(&|replica| replica.term),
            "Machine Version": of(&|_| Some(agreed.into())),
        })
    });
    Ok(rows.map(|row| json(&row)).collect())
}
