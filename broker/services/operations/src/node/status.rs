//! The status of this node and of its cluster.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use serde_json::{Value, json};
use warren_config::plugins::BUILT_IN;
use warren_directory::clock;
use warren_host::resources::{self, MemoryWatermark, resident_bytes};
use warren_session::session::Certificate;

use crate::cluster::{flags, votes};
use crate::node::facts::{self, NodeFacts};
use crate::{Broker, Rows, json, node};

/// The product name in status rows.
const PRODUCT: &str = "Warren";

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
