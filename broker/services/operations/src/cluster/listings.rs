//! Listings, built from the metadata and from the nodes' reports on their replicas.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde_json::{Value, json};
use warren_api::{Cause, Front, Request};
use warren_config::plugins::BUILT_IN;
use warren_directory::clock;
use warren_host::resources::{self, MemoryWatermark, resident_bytes};
use warren_machines::metadata::{Kind, Queue};
use warren_proto::{GroupId, NodeId};
use warren_session::session::Certificate;

use crate::cluster::flags;
use crate::cluster::members;
use crate::cluster::members::leader_of;
use crate::cluster::votes;
use crate::local::{Question, REPLICAS_PER_QUESTION, Replica};
use crate::node;
use crate::node::facts;
use crate::node::facts::NodeFacts;
use crate::{Broker, Failure, Rows, json};

/// The product name in status rows.
const PRODUCT: &str = "Warren";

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

/// The certificates that the node shows clients or other nodes. `expires_in` is in seconds, and
/// negative afterwards.
pub(crate) fn list_certificates(broker: &Broker) -> Vec<String> {
    let now_s = clock::wall_clock_ms().cast_signed() / 1_000;
    let rows = broker.certificates.iter().filter_map(|credentials| {
        let read = Certificate::parse(&credentials.certificate())?;
        let until = i64::try_from(read.valid_until).unwrap_or(i64::MAX);
        Some(json!({
            "file": credentials.cert_file().display().to_string(),
            "subject": read.subject,
            "validity": read.validity,
            "expires_in": until.saturating_sub(now_s),
        }))
    });
    rows.map(|row| json(&row)).collect()
}

fn alarm_lines(broker: &Broker) -> Vec<String> {
    let mut lines = Vec::new();
    for (node, active) in broker.alarms.nodes_with_alarms() {
        let name = broker.name_of(node);
        if active.memory {
            lines.push(format!("Memory alarm on node {name}"));
        }
        if active.disk {
            lines.push(format!("Free disk space alarm on node {name}"));
        }
    }
    lines
}

/// Sizes are in bytes, times in seconds.
pub(crate) fn status(broker: &Broker) -> Value {
    let catalog = broker.view.catalog();
    let (usage, disk_free_limit) = broker.alarms.usage_and_disk_limit();
    let memory_used = usage.memory_used_bytes.or_else(resident_bytes).unwrap_or(0);
    let own = catalog.node(broker.directory.node());
    let load = resources::read_thread_counts();
    let (is_running, (size, target)) = (
        broker.started.load(Ordering::Acquire),
        facts::size_and_target(broker),
    );
    json!({
        "node": broker.info.name,
        "product_name": PRODUCT,
        "product_version": env!("CARGO_PKG_VERSION"),
        "rabbitmq_version": warren_model::RABBITMQ_VERSION,
        "pid": std::process::id(),
        "os": resources::os_name(),
        "uptime": broker.info.started.elapsed().as_secs(),
        "is_running": is_running,
        "is_booting": !is_running,
        "is_under_maintenance": own.is_some_and(|node| node.draining),
        "erlang_version": "none",
        "net_ticktime": broker.info.silence_s,
        "tags": [],
        "zone": own.map(|node| &node.zone),
        "missing_nodes": target.saturating_sub(size),
        // In RabbitMQ these are Erlang processes.
        "processes": {"used": load.process_thread_count, "limit": load.system_threads_max},
        "run_queue": load.run_queue_len,
        "active_plugins": BUILT_IN.iter().map(|(name, _)| *name).collect::<Value>(),
        "enabled_plugin_file": "",
        "data_directory": broker.info.data_dir,
        "log_files": ["<stderr>"],
        "alarms": alarm_lines(broker, ),
        "listeners": broker.listeners.rows(),
        // RabbitMQ measures memory in three ways; here all three are the resident memory.
        "memory": {"total": {"erlang": memory_used, "rss": memory_used, "allocated": memory_used}, "strategy": "rss"},
        "memory_used": memory_used,
        "memory_parts": crate::node::facts::memory_parts(memory_used),
        "vm_memory_high_watermark_setting": match broker.alarms.memory_watermark() {
            MemoryWatermark::Part(thousandths) => json!({"relative": f64::from(thousandths) / 1_000.0}),
            MemoryWatermark::Bytes(bytes) => json!({"absolute": bytes}),
        },
        "vm_memory_calculation_strategy": "rss",
        "vm_memory_high_watermark_limit": usage.memory_limit_bytes.unwrap_or(0),
        "disk_free": usage.disk_free_bytes.unwrap_or(0),
        "disk_free_limit": disk_free_limit,
        // Connections of this node; queues and vhosts of the cluster.
        "totals": {
            "connection_count": broker.registry.len(),
            "queue_count": catalog.vhosts().map(|vhost| catalog.queue_count(&vhost.name)).sum::<usize>(),
            "virtual_host_count": catalog.vhosts().count(),
        },
    })
}

pub(crate) async fn cluster_status(broker: &Broker) -> Rows {
    let (quorum_loss, facts) = futures_util::future::join(
        votes::metadata_quorum_loss(broker),
        facts::node_facts(broker),
    )
    .await;
    let version = |facts: NodeFacts| {
        let version = json!({
            "product_name": PRODUCT,
            "product_version": facts.version,
            // Scripts look for this name.
            "rabbitmq_name": "RabbitMQ",
            "rabbitmq_version": warren_model::RABBITMQ_VERSION,
        });
        (facts.name, version)
    };
    let versions: BTreeMap<String, Value> = facts.into_iter().map(version).collect();
    let running: Vec<String> = broker.running();
    let mut members: Vec<String> = broker.nodes().into_values().collect();
    members.sort();
    let unheard: Vec<String> = members
        .iter()
        .filter(|name| !running.contains(name))
        .cloned()
        .collect();
    let (name, catalog) = (&broker.info.name, broker.view.catalog());
    let state = |draining| {
        if draining {
            "marked for maintenance"
        } else {
            "not under maintenance"
        }
    };
    let maintenance = catalog
        .nodes()
        .map(|(_, node)| (&node.name, state(node.draining)));
    Ok(vec![json(&json!({
        "node": name,
        "cluster_name": node::cluster_name(broker, ),
        // Every node keeps its data on disk.
        "disk_nodes": members,
        "running_nodes": running,
        "quorum_loss": quorum_loss,
        "alarms": alarm_lines(broker, ),
        "cluster_tags": node::cluster_tags(broker, ),
        "partitions": if unheard.is_empty() { json!({}) } else { json!({name: unheard}) },
        "maintenance_status": maintenance.collect::<BTreeMap<_, _>>(),
        "listeners": {name: broker.listeners.rows()},
        "versions": versions,
        "cpu_cores": {name: std::thread::available_parallelism().map_or(1, usize::from)},
        "feature_flags": flags::feature_flags(broker, ),
    }))])
}
