//! The command line's listings of queues.

use std::time::Duration;

use futures_util::future::join;
use serde_json::{Value, json};
use warren_api::{Arguments, Request};
use warren_cluster::NodeId;

use crate::clients;
use crate::clients::pid;
use crate::cluster::listings;
use crate::cluster::members::counted_by;
use crate::cluster::partitions;
use crate::node;
use crate::queues::row::{DETAIL_FIELDS, Extent, Nodes, QueueRow};
use crate::{Broker, NODES_TIMEOUT, Rows};

/// Columns that come from the metadata. For the others the leaders must be asked.
const METADATA_COLUMNS: &str = "name durable auto_delete exclusive arguments type policy operator_policy \
    effective_policy_definition owner_pid members delivery_limit";

fn asks_leaders(columns: &[String]) -> bool {
    !columns
        .iter()
        .all(|column| METADATA_COLUMNS.split(' ').any(|known| known == column))
}

/// Whether the queues' leaders have to scan their messages for these columns.
fn asks_in_detail(columns: &[String]) -> bool {
    columns
        .iter()
        .any(|column| DETAIL_FIELDS.iter().any(|(name, _)| name == column))
}

pub(crate) async fn list_queues(broker: &Broker, request: &Request) -> Rows {
    let (catalog, vhost, columns) = (
        broker.view.catalog(),
        request.name("vhost"),
        &request.names("columns"),
    );
    // A node that waits for its cluster may not have applied the declarations that it has
    // stored.
    if catalog.queue_count(vhost) == 0 && !broker.directory.is_metadata_caught_up() {
        node::check_started(broker)?;
    }
    let [local, online, offline] = ["local", "online", "offline"].map(|flag| request.is_set(flag));
    let (replicas, partitions) = if local || online != offline || asks_leaders(columns) {
        join(
            listings::replicas(broker, Vec::new(), asks_in_detail(columns)),
            partitions::partitions(broker),
        )
        .await
    } else {
        Default::default()
    };
    let mut nodes = Nodes::new(broker, &partitions);
    nodes.names.extend(
        catalog
            .removed_nodes()
            .map(|(node, gone)| (node, gone.name.clone())),
    );
    let rows = catalog
        .queues(vhost)
        .map(|queue| QueueRow::new(queue, &replicas, None));
    let rows = rows.filter(|row| {
        if local {
            return row.leader == Some(broker.directory.node());
        }
        // Every queue either has a leader or is offline, so both flags together select all.
        online == offline || online == row.leader.is_some()
    });
    let rows = rows.map(|row| {
        // Here a replica is online only if it has answered.
        nodes.running = row.replicas.iter().map(|replica| replica.node).collect();
        let shared = row.to_json(&nodes, Extent::Everything, false, &|name| {
            columns.iter().any(|one| one == name)
        });
        let shared: Value = warren_api::json::read(&shared).unwrap_or_default();
        // A missing value is an empty string, as in rabbitmqctl. 0 would read as an empty
        // queue.
        let value = |column| {
            queue_column(broker, &row, &nodes, &shared, column).unwrap_or_else(|| "".into())
        };
        let mut listed: Value = columns
            .iter()
            .map(|column| (column, value(column)))
            .collect();
        if row.leader.is_none() && asks_leaders(columns) {
            listed["counts_from"] = row.counts_from().into();
        }
        listed.to_string()
    });
    Ok(rows.collect())
}

/// A column that only the command line has, or shows in its own way; else the field of the
/// `shared` row.
fn queue_column(
    broker: &Broker,
    row: &QueueRow<'_>,
    nodes: &Nodes,
    shared: &Value,
    column: &str,
) -> Option<Value> {
    let queue = row.queue;
    let informed = counted_by(row.replicas);
    let exclusive = || {
        informed?
            .consumers
            .iter()
            .find(|consumer| consumer.exclusive)
    };
    // Scripts that monitor mirrored queues get the followers as mirrors.
    let mirrors = |members: &[NodeId]| {
        let followers =
            nodes.sorted_names(members.iter().filter(|node| Some(**node) != row.leader));
        followers.iter().map(|node| format!("<{node}>")).collect()
    };
    Some(match column {
        "arguments" => json!(Arguments::from(&queue.arguments.decode())),
        "pid" => pid(
            &row.leader.map(|node| nodes.name(node)).unwrap_or_default(),
            queue.group.get(),
        )
        .into(),
        "owner_pid" => clients::session_pid(broker, queue.exclusive_owner?).into(),
        "exclusive_consumer_pid" => clients::consumer_pid(broker, exclusive()?).into(),
        "exclusive_consumer_tag" => exclusive()?.tag.as_str().into(),
        "disk_reads" => informed?.reads.into(),
        "disk_writes" => (informed?.published * u64::from(!queue.is_transient())).into(),
        "crash_reason" => row
            .replicas
            .iter()
            .find_map(|replica| replica.crash.as_ref())?
            .to_string()
            .into(),
        "online" => json!(nodes.sorted_names(&nodes.running)),
        "mirror_pids" | "slave_pids" => mirrors(queue.nodes()),
        "synchronised_mirror_pids" | "synchronised_slave_pids" => mirrors(&nodes.running),
        _ => match DETAIL_FIELDS.iter().find(|(name, _)| *name == column) {
            Some(_) if informed.is_none() && column != "memory" => Value::Null,
            Some((_, read)) => read(&informed?.details?)?.into(),
            None => shared.get(column)?.clone(),
        },
    })
}

/// Lists the queues for which no leader answers within the timeout.
pub(crate) async fn list_unresponsive(
    broker: &Broker,
    vhost: &str,
    timeout_ms: u64,
    local: bool,
) -> Rows {
    let (catalog, own) = (broker.view.catalog(), broker.directory.node());
    let mut silent: Vec<_> = catalog
        .queues(vhost)
        .filter(|queue| !local || queue.nodes().contains(&own))
        .collect();
    let until = tokio::time::Instant::now() + Duration::from_millis(timeout_ms).max(NODES_TIMEOUT);
    while !silent.is_empty() {
        let replicas =
            listings::replicas_of(broker, silent.iter().map(|queue| queue.group).collect()).await;
        silent.retain(|queue| QueueRow::new(queue, &replicas, None).leader.is_none());
        if tokio::time::Instant::now() >= until {
            break;
        }
        tokio::time::sleep(crate::cluster::members::POLL_INTERVAL).await;
    }
    let rows = silent.iter().map(|queue| {
        json!({
            "name": queue.name,
            "durable": queue.durable,
            "auto_delete": queue.auto_delete,
            "arguments": Arguments::from(&queue.arguments.decode()),
            "pid": pid("", queue.group.get()),
        })
    });
    Ok(rows.map(|row| row.to_string()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaders_are_asked_only_for_the_columns_that_need_them() {
        let asks = |names: [&str; 2], ask: fn(&[String]) -> bool| ask(&names.map(str::to_owned));
        assert!(asks(["name", "messages"], asks_leaders));
        assert!(asks(["name", "leader"], asks_leaders));
        assert!(!asks(["name", "policy"], asks_leaders));
        assert!(asks(["name", "memory"], asks_in_detail));
        assert!(!asks(["name", "messages"], asks_in_detail));
    }
}
