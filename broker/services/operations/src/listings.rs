//! Listings, built from the metadata and from the nodes' reports on their replicas.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde_json::{Value, json};
use warren_api::topology::{BINDINGS, Bound, EXCHANGES, ListedExchange, ListedVhost, VHOSTS};
use warren_api::{Cause, Front, Request};
use warren_config::plugins::BUILT_IN;
use warren_directory::clock;
use warren_host::resources::{self, MemoryWatermark, resident_bytes};
use warren_machines::metadata::{Kind, Queue, Vhost};
use warren_proto::{GroupId, NodeId};
use warren_session::session::Certificate;

use super::api::NodeFacts;
use super::local::{Question, REPLICAS_PER_QUESTION, Replica};
use super::members::{counted_by, leader_of};
use super::{Admin, Failure, Rows, json};

/// The product name in status rows.
const PRODUCT: &str = "Warren";

impl Admin {
    pub(super) fn queue(
        &self,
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
        self.view.queue(vhost, name).ok_or_else(missing)
    }

    /// The replicas that the nodes report for these groups, by group. An empty list means all
    /// queues.
    pub(super) async fn replicas_of(
        &self,
        groups: Vec<GroupId>,
    ) -> BTreeMap<GroupId, Vec<Replica>> {
        self.replicas(groups, false).await
    }

    /// Like `replicas_of`. With `in_detail`, includes the statistics that require a scan of the
    /// queue's messages.
    pub async fn replicas(
        &self,
        groups: Vec<GroupId>,
        in_detail: bool,
    ) -> BTreeMap<GroupId, Vec<Replica>> {
        let groups = if groups.is_empty() {
            self.view
                .catalog()
                .all_queues()
                .map(|queue| queue.group)
                .collect()
        } else {
            groups
        };
        let mut found: BTreeMap<GroupId, Vec<Replica>> = BTreeMap::new();
        for part in groups.chunks(REPLICAS_PER_QUESTION) {
            let rows = self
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

    pub(super) fn queue_for_status(&self, vhost: &str, name: &str) -> Result<Arc<Queue>, Failure> {
        let missing = || format!("queue '{name}' was not found in virtual host '{vhost}'");
        self.hidden_named(vhost, name)
            .or_else(|| self.view.queue(vhost, name))
            .ok_or_else(|| Failure::invalid(missing()))
    }

    /// A replica whose node does not answer has no numbers.
    pub(super) async fn stream_status(&self, vhost: &str, name: &str) -> Rows {
        let queue = self.queue_for_status(vhost, name)?;
        if queue.kind != Kind::Stream {
            return Err(Failure::invalid(format!(
                "{} is not a stream",
                queue.resource()
            )));
        }
        let replicas = self
            .replicas_of(vec![queue.group])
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
                "node": self.name_of(node),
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

    pub(super) async fn quorum_status(&self, request: &Request) -> Rows {
        let queue = self.queue_for_status(request.name("vhost"), request.name("queue"))?;
        self.replica_rows(queue.group, queue.nodes().to_vec(), request)
            .await
    }

    /// A status row for each of `nodes`, on which the group's replicas are placed, with
    /// rabbitmq-queues' headings. A replica whose node does not answer has no numbers: the HTTP API
    /// has empty strings in their place.
    pub(super) async fn replica_rows(
        &self,
        group: GroupId,
        nodes: Vec<NodeId>,
        request: &Request,
    ) -> Rows {
        let replicas = self
            .replicas_of(vec![group])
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
        let agreed = self.view.catalog().format_version();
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
                "Node Name": self.name_of(node),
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

    /// Only the column `messages_delayed` needs a query to other nodes.
    pub(super) async fn list_exchanges(&self, request: &Request) -> Rows {
        let (vhost, catalog) = (request.name("vhost"), self.view.catalog());
        let delayed: Vec<GroupId> = catalog
            .exchanges(vhost)
            .filter_map(|exchange| exchange.delay_queue_group())
            .collect();
        let asks = !delayed.is_empty()
            && request
                .names("columns")
                .iter()
                .any(|column| column == "messages_delayed");
        let replicas = if asks {
            self.replicas_of(delayed).await
        } else {
            BTreeMap::new()
        };
        let held = |group| Some(counted_by(replicas.get(&group)?)?.lengths.messages);
        let all = catalog.exchanges(vhost).cloned();
        let listed = all.map(|exchange| ListedExchange {
            messages_delayed: exchange.delay_queue_group().and_then(held),
            exchange,
        });
        Ok(listed
            .map(|exchange| json(&request.front.row(EXCHANGES, &exchange)))
            .collect())
    }

    pub(super) fn list_bindings(&self, vhost: &str) -> Vec<String> {
        Bound::all(&self.view.catalog(), vhost)
            .iter()
            .map(|bound| json(&Front::Tool.row(BINDINGS, bound)))
            .collect()
    }

    pub(super) fn list_vhosts(&self) -> Vec<String> {
        self.view
            .catalog()
            .vhosts()
            .map(|vhost| json(&Front::Tool.row(VHOSTS, &self.listed_vhost(vhost))))
            .collect()
    }

    pub fn listed_vhost(&self, vhost: &Arc<Vhost>) -> ListedVhost {
        let own_type = Some(vhost.default_queue_type.as_str()).filter(|name| !name.is_empty());
        ListedVhost {
            vhost: vhost.clone(),
            default_queue_type: own_type
                .unwrap_or_else(|| self.info.default_queue_type.name())
                .to_owned(),
            is_traced: self.info.traces.is_traced(&vhost.name),
            nodes: self.nodes().into_values().collect(),
            running: self.running(),
        }
    }

    /// The certificates that the node shows clients or other nodes. `expires_in` is in seconds, and
    /// negative afterwards.
    pub(super) fn list_certificates(&self) -> Vec<String> {
        let now_s = clock::wall_clock_ms().cast_signed() / 1_000;
        let rows = self.certificates.iter().filter_map(|credentials| {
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

    fn alarm_lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (node, active) in self.alarms.nodes_with_alarms() {
            let name = self.name_of(node);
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
    pub(super) fn status(&self) -> Value {
        let catalog = self.view.catalog();
        let (usage, disk_free_limit) = self.alarms.usage_and_disk_limit();
        let memory_used = usage.memory_used_bytes.or_else(resident_bytes).unwrap_or(0);
        let own = catalog.node(self.directory.node());
        let load = resources::read_thread_counts();
        let (is_running, (size, target)) =
            (self.started.load(Ordering::Acquire), self.size_and_target());
        json!({
            "node": self.info.name,
            "product_name": PRODUCT,
            "product_version": env!("CARGO_PKG_VERSION"),
            "rabbitmq_version": warren_model::RABBITMQ_VERSION,
            "pid": std::process::id(),
            "os": resources::os_name(),
            "uptime": self.info.started.elapsed().as_secs(),
            "is_running": is_running,
            "is_booting": !is_running,
            "is_under_maintenance": own.is_some_and(|node| node.draining),
            "erlang_version": "none",
            "net_ticktime": self.info.silence_s,
            "tags": [],
            "zone": own.map(|node| &node.zone),
            "missing_nodes": target.saturating_sub(size),
            // In RabbitMQ these are Erlang processes.
            "processes": {"used": load.process_thread_count, "limit": load.system_threads_max},
            "run_queue": load.run_queue_len,
            "active_plugins": BUILT_IN.iter().map(|(name, _)| *name).collect::<Value>(),
            "enabled_plugin_file": "",
            "data_directory": self.info.data_dir,
            "log_files": ["<stderr>"],
            "alarms": self.alarm_lines(),
            "listeners": self.listeners.rows(),
            // RabbitMQ measures memory in three ways; here all three are the resident memory.
            "memory": {"total": {"erlang": memory_used, "rss": memory_used, "allocated": memory_used}, "strategy": "rss"},
            "memory_used": memory_used,
            "memory_parts": super::api::memory_parts(memory_used),
            "vm_memory_high_watermark_setting": match self.alarms.memory_watermark() {
                MemoryWatermark::Part(thousandths) => json!({"relative": f64::from(thousandths) / 1_000.0}),
                MemoryWatermark::Bytes(bytes) => json!({"absolute": bytes}),
            },
            "vm_memory_calculation_strategy": "rss",
            "vm_memory_high_watermark_limit": usage.memory_limit_bytes.unwrap_or(0),
            "disk_free": usage.disk_free_bytes.unwrap_or(0),
            "disk_free_limit": disk_free_limit,
            // Connections of this node; queues and vhosts of the cluster.
            "totals": {
                "connection_count": self.registry.len(),
                "queue_count": catalog.vhosts().map(|vhost| catalog.queue_count(&vhost.name)).sum::<usize>(),
                "virtual_host_count": catalog.vhosts().count(),
            },
        })
    }

    pub(super) async fn cluster_status(&self) -> Rows {
        let (quorum_loss, facts) =
            futures_util::future::join(self.metadata_quorum_loss(), self.node_facts()).await;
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
        let running: Vec<String> = self.running();
        let mut members: Vec<String> = self.nodes().into_values().collect();
        members.sort();
        let unheard: Vec<String> = members
            .iter()
            .filter(|name| !running.contains(name))
            .cloned()
            .collect();
        let (name, catalog) = (&self.info.name, self.view.catalog());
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
            "cluster_name": self.cluster_name(),
            // Every node keeps its data on disk.
            "disk_nodes": members,
            "running_nodes": running,
            "quorum_loss": quorum_loss,
            "alarms": self.alarm_lines(),
            "cluster_tags": self.cluster_tags(),
            "partitions": if unheard.is_empty() { json!({}) } else { json!({name: unheard}) },
            "maintenance_status": maintenance.collect::<BTreeMap<_, _>>(),
            "listeners": {name: self.listeners.rows()},
            "versions": versions,
            "cpu_cores": {name: std::thread::available_parallelism().map_or(1, usize::from)},
            "feature_flags": self.feature_flags(),
        }))])
    }
}
