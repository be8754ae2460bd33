//! Listings of queues.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join;
use serde_json::Value;
use warren_admin_api::{Arguments, QueueRow, UnresponsiveRow, Which};
use warren_core::metadata::Queue;

use super::listings::name_of;
use super::local::{Replica, session_pid};
use super::members::leader_of;
use super::{Inner, NODES_TIMEOUT, Partitions, Rows, Votes, json};

/// The row of a queue whose contents are unknown. Its figures are blank, because 0 would read as an empty queue.
fn without_counts(row: &QueueRow) -> Value {
    let mut row = serde_json::json!(row);
    let fields = row.as_object_mut().into_iter().flat_map(|fields| fields.values_mut());
    fields.filter(|value| value.is_number()).for_each(|value| *value = "".into());
    row
}

impl Inner {
    pub(super) async fn list_queues(&self, vhost: &str, columns: Vec<String>, only: Option<Which>) -> Rows {
        let catalog = self.view.catalog();
        let queues: Vec<_> = catalog.queues(vhost).cloned().collect();
        let asks_leaders = only.is_some() || QueueRow::asks_leaders(&columns);
        let (replicas, partitions) = if asks_leaders {
            join(self.ask_replicas(Vec::new(), QueueRow::asks_in_detail(&columns)), self.partitions()).await
        } else {
            (BTreeMap::new(), Partitions::default())
        };
        let own = self.directory.node();
        let with_mirrors = columns.iter().any(|column| column.ends_with("_pids"));
        let rows = queues.iter().filter_map(|queue| {
            let found = replicas.get(&queue.group).map_or(&[][..], Vec::as_slice);
            let leader = leader_of(found);
            let is_wanted = match only {
                None => true,
                Some(Which::Online) => leader.is_some(),
                Some(Which::Offline) => leader.is_none(),
                Some(Which::Local) => leader.is_some_and(|leader| leader.node == own),
            };
            let row = || {
                let row = self.queue_row(queue, found, &partitions);
                let row = if with_mirrors { row.with_mirrors() } else { row };
                match asks_leaders && leader.is_none() && Replica::best_informed(found).is_none() {
                    true => json(&without_counts(&row)),
                    false => json(&row),
                }
            };
            is_wanted.then(row)
        });
        Ok(rows.collect())
    }

    pub(super) fn queue_row(&self, queue: &Queue, replicas: &[Replica], partitions: &Partitions) -> QueueRow {
        let leader = leader_of(replicas);
        let nodes: Vec<u64> = match queue.home() {
            Some(process) => vec![process.node],
            None => queue.replicas().to_vec(),
        };
        let names = |nodes: &mut dyn Iterator<Item = u64>| -> Vec<String> {
            let mut names: Vec<String> = nodes.map(|node| self.name_of(node)).collect();
            names.sort();
            names
        };
        let crashed = || replicas.iter().filter_map(|replica| replica.crash.as_ref());
        let online: Vec<u64> = replicas.iter().map(|replica| replica.node).collect();
        let state = match leader {
            None if 2 * crashed().count() > nodes.len() => "crashed",
            // An idle queue's leader does not step down on quorum loss.
            _ if !online.is_empty() && !Votes::count(&nodes, &online, replicas).is_majority() => "minority",
            Some(leader) if !partitions.cut_off_from(leader.node).is_empty() => "partitioned",
            Some(_) => "running",
            None => "down",
        };
        let leader_name = leader.map(|leader| self.name_of(leader.node)).unwrap_or_default();
        let row = QueueRow {
            name: queue.name.to_string(),
            durable: queue.durable,
            auto_delete: queue.auto_delete,
            exclusive: queue.exclusive_owner.is_some(),
            arguments: Arguments::from(&queue.arguments.unpack()),
            r#type: queue.kind.name().to_owned(),
            policy: name_of(&queue.policies.user),
            operator_policy: name_of(&queue.policies.operator),
            effective_policy_definition: queue.policies.definition(),
            pid: session_pid(&leader_name, queue.group),
            owner_pid: queue
                .exclusive_owner
                .map(|owner| session_pid(&self.name_of(owner.node), owner.id))
                .unwrap_or_default(),
            state: state.to_owned(),
            crash_reason: crashed().next().map(ToString::to_string).unwrap_or_default(),
            leader: leader_name,
            members: names(&mut nodes.iter().copied()),
            online: names(&mut online.into_iter()),
            ..QueueRow::default()
        };
        match leader.or_else(|| Replica::best_informed(replicas)) {
            Some(replica) => self.with_figures(row, replica, queue.is_transient()),
            None => row,
        }
    }

    /// Fills in the columns that come from the leader, or from the replica that stands in for it.
    fn with_figures(&self, row: QueueRow, leader: &Replica, is_transient: bool) -> QueueRow {
        let messages = leader.ready + leader.unacked + leader.resting + leader.dead;
        let of_durable = |figure: u64| if is_transient { 0 } else { figure };
        let exclusive = leader.consumers.iter().find(|consumer| consumer.exclusive);
        let exclusive_pid = exclusive.map(|consumer| {
            let (node, _, id) = consumer.session;
            format!("<{}.{id}.{}>", self.name_of(node), consumer.channel)
        });
        let detail = leader.detail.clone().unwrap_or_default();
        let cached = |read: fn((u64, u64, u64)) -> u64| figure(detail.cached.map(read));
        let utilisation = leader.consumer_utilisation();
        QueueRow {
            exclusive_consumer_pid: exclusive_pid.unwrap_or_default(),
            exclusive_consumer_tag: exclusive.map(|consumer| consumer.tag.clone()).unwrap_or_default(),
            messages_ready: leader.ready,
            messages_unacknowledged: leader.unacked,
            messages_delayed: leader.resting,
            messages_dlx: leader.dead,
            messages,
            messages_persistent: of_durable(messages),
            messages_ram: cached(|(ready, unacked, _)| ready + unacked),
            messages_ready_ram: cached(|(ready, _, _)| ready),
            messages_unacknowledged_ram: cached(|(_, unacked, _)| unacked),
            message_bytes: leader.bytes,
            message_bytes_ready: leader.bytes - leader.unacked_bytes.min(leader.bytes),
            message_bytes_unacknowledged: leader.unacked_bytes,
            message_bytes_persistent: of_durable(leader.bytes),
            message_bytes_ram: cached(|(_, _, bytes)| bytes),
            head_message_timestamp: figure(detail.head_timestamp),
            disk_reads: leader.reads,
            disk_writes: of_durable(leader.published),
            consumers: leader.consumer_count,
            consumer_utilisation: utilisation,
            consumer_capacity: utilisation,
            memory: detail.memory,
            ..row
        }
    }

    /// Lists the queues for which no leader answers within the timeout.
    pub(super) async fn list_unresponsive(&self, vhost: &str, timeout_ms: u64, local: bool) -> Rows {
        let catalog = self.view.catalog();
        let own = self.directory.node();
        let is_here = |queue: &Queue| match queue.home() {
            Some(process) => process.node == own,
            None => queue.replicas().contains(&own),
        };
        let queues = catalog.queues(vhost).filter(|queue| !local || is_here(queue));
        let mut silent: Vec<_> = queues.cloned().collect();
        let until = tokio::time::Instant::now() + Duration::from_millis(timeout_ms).max(NODES_TIMEOUT);
        while !silent.is_empty() {
            let replicas = self.replicas_of(silent.iter().map(|queue| queue.group).collect()).await;
            silent.retain(|queue| {
                let found = replicas.get(&queue.group).map_or(&[][..], Vec::as_slice);
                leader_of(found).is_none()
            });
            if tokio::time::Instant::now() >= until {
                break;
            }
            tokio::time::sleep(super::members::POLL_INTERVAL).await;
        }
        let rows = silent.iter().map(|queue| UnresponsiveRow {
            name: queue.name.to_string(),
            durable: queue.durable,
            auto_delete: queue.auto_delete,
            arguments: Arguments::from(&queue.arguments.unpack()),
            pid: session_pid("", queue.group),
        });
        Ok(rows.map(|row| json(&row)).collect())
    }
}

/// A missing value is an empty string, as in rabbitmqctl.
fn figure(value: Option<u64>) -> Value {
    value.map_or_else(|| Value::from(""), Value::from)
}
