//! Listings, built from the metadata and from the nodes' reports on their replicas.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use warren_admin_api::{
    Arguments, BindingRow, CertificateRow, ClusterStatusRow, ConsumerRow, ExchangeRow, Memory, MemoryTotal,
    PermissionRow, Processes, ReplicaRow, StatusRow, Totals, UserRow, Version, VhostMetadata, VhostRow, status,
};
use warren_config::plugins::BUILT_IN;
use warren_core::metadata::{Access, Kind, Policy, Queue};
use warren_core::model::Table;
use warren_host::resources::Watermark;
use warren_host::resources::{self, resident_bytes};
use warren_runtime::clock;
use warren_runtime::session::Certificate;

use super::local::{Question, Replica};
use super::{Failure, Inner, Rows, json};

/// The product name in status rows.
const PRODUCT: &str = "Warren";

/// The policy's name; empty if there is no policy.
pub(super) fn name_of(policy: &Option<Arc<Policy>>) -> String {
    policy.as_ref().map(|policy| policy.set.name.clone()).unwrap_or_default()
}

impl Inner {
    pub(super) fn queue(&self, vhost: &str, name: &str, code: u8) -> Result<Arc<Queue>, Failure> {
        let missing = || Failure::new(code, format!("queue '{name}' in vhost '{vhost}' does not exist"));
        self.view.queue(vhost, name).ok_or_else(missing)
    }

    /// The replicas that the nodes report for these groups, by group. An empty list means all queues.
    pub(super) async fn replicas_of(&self, groups: Vec<u64>) -> BTreeMap<u64, Vec<Replica>> {
        self.ask_replicas(groups, false).await
    }

    /// Like `replicas_of`. With `in_detail`, includes the statistics that require a scan of the queue's messages.
    pub(super) async fn ask_replicas(&self, groups: Vec<u64>, in_detail: bool) -> BTreeMap<u64, Vec<Replica>> {
        let question = Question::Replicas { groups, in_detail };
        let mut found: BTreeMap<u64, Vec<Replica>> = BTreeMap::new();
        for row in self.rows_of_all(question).await {
            if let Ok(replica) = warren_admin_api::json::read::<Replica>(&row) {
                found.entry(replica.group).or_default().push(replica);
            }
        }
        found
    }

    fn queue_for_status(&self, vhost: &str, name: &str) -> Result<Arc<Queue>, Failure> {
        let missing = || format!("queue '{name}' was not found in virtual host '{vhost}'");
        self.view.queue(vhost, name).ok_or_else(|| Failure::new(status::DATA, missing()))
    }

    /// A replica whose node does not answer has no numbers.
    pub(super) async fn stream_status(&self, vhost: &str, name: &str) -> Rows {
        let queue = self.queue_for_status(vhost, name)?;
        if queue.kind != Kind::Stream {
            return Err(Failure::new(status::DATA, format!("{} is not a stream", queue.resource())));
        }
        let replicas = self.replicas_of(vec![queue.group]).await.remove(&queue.group).unwrap_or_default();
        let rows = queue.replicas().iter().map(|&node| {
            let found = replicas.iter().find(|replica| replica.node == node);
            let is_leader = found.is_some_and(|replica| replica.role == "leader");
            let (first, next) = found.and_then(|replica| replica.offsets).unzip();
            // A message gets its offset only when it is committed.
            let last = next.map(|next| next.cast_signed() - 1);
            serde_json::json!({
                "role": if is_leader { "writer" } else { "replica" },
                "node": self.name_of(node),
                "epoch": found.and_then(|replica| replica.term),
                "offset": last,
                "committed_offset": last,
                "committed_chunk_id": last,
                "first_offset": first,
                "readers": found.map(|replica| if is_leader { replica.consumer_count } else { 0 }),
                "segments": found.map(|_| 1),
            })
        });
        Ok(rows.map(|row| json(&row)).collect())
    }

    pub(super) async fn quorum_status(&self, vhost: &str, name: &str) -> Rows {
        let queue = self.queue_for_status(vhost, name)?;
        let nodes: Vec<u64> = match queue.home() {
            Some(process) => vec![process.node],
            None => queue.replicas().to_vec(),
        };
        Ok(self.replica_rows(queue.group, nodes).await)
    }

    /// A status row for each of `nodes`, on which the group's replicas are placed.
    pub(super) async fn replica_rows(&self, group: u64, nodes: Vec<u64>) -> Vec<String> {
        let replicas = self.replicas_of(vec![group]).await.remove(&group).unwrap_or_default();
        let leader = replicas.iter().filter(|replica| replica.role == "leader").max_by_key(|replica| replica.term);
        // Without a leader, only the placement is known, not the actual membership.
        let membership = |node| {
            let may_have_lost_log = replicas.iter().any(|replica| replica.node == node && replica.may_have_lost_log);
            match leader {
                Some(leader) if leader.learners.contains(&node) => "promotable",
                Some(leader) if !leader.voters.is_empty() && !leader.voters.contains(&node) => "non_voter",
                // A replica that may have lost its log has no vote until it has caught up.
                _ if may_have_lost_log => "promotable",
                _ => "voter",
            }
        };
        let agreed = self.view.catalog().version();
        let rows = nodes.into_iter().map(|node| {
            let found = replicas.iter().find(|replica| replica.node == node);
            let of = |read: fn(&Replica) -> Option<u64>| found.and_then(read);
            ReplicaRow {
                node: self.name_of(node),
                state: match found {
                    None => "noproc".to_owned(),
                    Some(Replica { crash: Some(crash), .. }) => format!("crashed: {crash}"),
                    Some(replica) => replica.role.clone(),
                },
                membership: membership(node).to_owned(),
                last_log: of(|replica| replica.last_index),
                last_written: of(|replica| replica.last_index),
                last_applied: of(|replica| replica.applied),
                commit: of(|replica| replica.commit),
                snapshot: of(|replica| replica.snapshot_index).map(|index| match index {
                    0 => -1,
                    index => i64::try_from(index).unwrap_or(i64::MAX),
                }),
                term: of(|replica| replica.term),
                version: found.map(|_| u64::from(agreed)),
            }
        });
        rows.map(|row| json(&row)).collect()
    }

    pub(super) async fn list_consumers(&self, vhost: &str) -> Rows {
        let catalog = self.view.catalog();
        let replicas = self.replicas_of(Vec::new()).await;
        let mut rows = Vec::new();
        for queue in catalog.queues(vhost) {
            let found = replicas.get(&queue.group).into_iter().flatten();
            let Some(leader) = found.filter(|replica| replica.role == "leader").max_by_key(|replica| replica.term)
            else {
                continue;
            };
            for consumer in &leader.consumers {
                let arguments = Table::decode(&Bytes::from(consumer.arguments.clone())).unwrap_or_default();
                let (node, _, id) = consumer.session;
                rows.push(json(&ConsumerRow {
                    queue_name: queue.name.to_string(),
                    channel_pid: format!("<{}.{id}.{}>", self.name_of(node), consumer.channel),
                    consumer_tag: consumer.tag.clone(),
                    ack_required: !consumer.no_ack,
                    prefetch_count: u64::from(consumer.prefetch),
                    active: !consumer.waits,
                    activity_status: if consumer.waits { "waiting" } else { "up" }.to_owned(),
                    arguments: Arguments::from(&arguments),
                }));
            }
        }
        Ok(rows)
    }

    pub(super) async fn list_exchanges(&self, vhost: &str, columns: &[String]) -> Vec<String> {
        let catalog = self.view.catalog();
        let delayed: Vec<u64> = catalog.exchanges(vhost).filter_map(|exchange| exchange.delay_group()).collect();
        let replicas = if delayed.is_empty() || !columns.iter().any(|column| column == "messages_delayed") {
            BTreeMap::new()
        } else {
            self.replicas_of(delayed).await
        };
        let held = |group| {
            let found = replicas.get(&group).into_iter().flatten();
            let leader = found.filter(|replica| replica.role == "leader").max_by_key(|replica| replica.term);
            leader.map_or(0, |leader| leader.ready + leader.dead)
        };
        let rows = catalog.exchanges(vhost).map(|exchange| ExchangeRow {
            name: exchange.name.to_string(),
            r#type: exchange.kind.name().to_owned(),
            durable: exchange.durable,
            auto_delete: exchange.auto_delete,
            internal: exchange.internal,
            arguments: Arguments::from(&exchange.arguments.unpack()),
            policy: name_of(&exchange.policies.user),
            messages_delayed: exchange.delay_group().map(held),
        });
        rows.map(|row| json(&row)).collect()
    }

    pub(super) fn list_bindings(&self, vhost: &str) -> Vec<String> {
        let catalog = self.view.catalog();
        let implied = catalog.queues(vhost).map(|queue| BindingRow {
            source_kind: "exchange".to_owned(),
            destination_name: queue.name.to_string(),
            destination_kind: "queue".to_owned(),
            routing_key: queue.name.to_string(),
            ..BindingRow::default()
        });
        let declared = catalog.bindings(vhost).map(|binding| BindingRow {
            source_name: binding.source.to_string(),
            source_kind: "exchange".to_owned(),
            destination_name: binding.destination.name().to_owned(),
            destination_kind: binding.destination.kind().to_owned(),
            routing_key: binding.routing_key.to_string(),
            arguments: Arguments::from(&binding.arguments.unpack()),
        });
        implied.chain(declared).map(|row| json(&row)).collect()
    }

    pub(super) fn list_certificates(&self) -> Vec<String> {
        let now_s = clock::wall_ms().cast_signed() / 1_000;
        let rows = self.certificates.iter().filter_map(|credentials| {
            let read = Certificate::parse(&credentials.certificate())?;
            let until = i64::try_from(read.valid_until).unwrap_or(i64::MAX);
            Some(CertificateRow {
                file: credentials.cert_file().display().to_string(),
                subject: read.subject,
                validity: read.validity,
                expires_in: until.saturating_sub(now_s),
            })
        });
        rows.map(|row| json(&row)).collect()
    }

    pub(super) fn list_users(&self) -> Vec<String> {
        let catalog = self.view.catalog();
        catalog.users().map(|user| json(&UserRow { user: user.name.to_string(), tags: user.tags.clone() })).collect()
    }

    pub(super) fn list_vhosts(&self) -> Vec<String> {
        let catalog = self.view.catalog();
        let running = self.running();
        let runs = |node: &u64| (self.name_of(*node), "running".to_owned());
        let cluster_state: Vec<(String, String)> = running.iter().map(runs).collect();
        let rows = catalog.vhosts().map(|vhost| {
            let default_queue_type = match vhost.default_queue_type.as_str() {
                "" => self.info.default_queue_type.name(),
                named => named,
            };
            let metadata = VhostMetadata {
                description: vhost.description.clone(),
                tags: vhost.tags.clone(),
                default_queue_type: default_queue_type.to_owned(),
            };
            VhostRow {
                name: vhost.name.to_string(),
                description: metadata.description.clone(),
                tags: metadata.tags.clone(),
                default_queue_type: metadata.default_queue_type.clone(),
                protected_from_deletion: vhost.is_protected,
                tracing: self.info.traces.contains(&vhost.name),
                cluster_state: cluster_state.clone(),
                metadata,
            }
        });
        rows.map(|row| json(&row)).collect()
    }

    /// Lists the permissions whose user and vhost pass the filter `wanted`.
    pub(super) fn list_permissions(&self, wanted: impl Fn(&str, &str) -> bool) -> Vec<String> {
        let catalog = self.view.catalog();
        let rows = catalog.permissions().filter(|(user, vhost, _)| wanted(user, vhost));
        let rows = rows.map(|(user, vhost, permission)| PermissionRow {
            user: user.to_string(),
            vhost: vhost.to_string(),
            configure: permission.text(Access::Configure).to_owned(),
            write: permission.text(Access::Write).to_owned(),
            read: permission.text(Access::Read).to_owned(),
        });
        rows.map(|row| json(&row)).collect()
    }

    fn alarm_lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (node, active) in self.alarms.nodes() {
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

    pub(super) fn status(&self) -> Rows {
        let catalog = self.view.catalog();
        let (usage, disk_free_limit) = self.alarms.usage();
        let memory_used = usage.memory.or_else(resident_bytes).unwrap_or(0);
        let running = self.running();
        let away = self.names().into_iter().filter(|(node, _)| !running.contains(node));
        let own = catalog.node(self.directory.node());
        let load = resources::load();
        let is_running = self.started.load(Ordering::Acquire);
        Ok(vec![json(&StatusRow {
            node: self.info.name.clone(),
            product_name: PRODUCT.to_owned(),
            product_version: env!("CARGO_PKG_VERSION").to_owned(),
            rabbitmq_version: warren_core::RABBITMQ_VERSION.to_owned(),
            pid: u64::from(std::process::id()),
            os: resources::system(),
            is_running,
            is_booting: !is_running,
            is_under_maintenance: own.is_some_and(|node| node.draining),
            erlang_version: "none".to_owned(),
            net_ticktime: self.info.silence_s,
            tags: Vec::new(),
            away: away.map(|(_, name)| name).collect(),
            processes: Processes { used: load.threads, limit: load.threads_max },
            run_queue: load.run_queue,
            active_plugins: BUILT_IN.iter().map(|(name, _)| (*name).to_owned()).collect(),
            enabled_plugin_file: String::new(),
            log_files: vec!["<stderr>".to_owned()],
            memory: Memory {
                total: MemoryTotal { erlang: memory_used, rss: memory_used, allocated: memory_used },
                strategy: "rss".to_owned(),
            },
            uptime: self.info.started.elapsed().as_secs(),
            data_directory: self.info.data_dir.clone(),
            listeners: self.listeners(),
            alarms: self.alarm_lines(),
            memory_used,
            memory_parts: super::api::memory_parts(memory_used),
            vm_memory_calculation_strategy: "rss".to_owned(),
            vm_memory_high_watermark_setting: match self.alarms.memory_watermark() {
                Watermark::Part(thousandths) => serde_json::json!({"relative": f64::from(thousandths) / 1_000.0}),
                Watermark::Bytes(bytes) => serde_json::json!({"absolute": bytes}),
            },
            vm_memory_high_watermark_limit: usage.memory_max.unwrap_or(0),
            disk_free: usage.disk_free.unwrap_or(0),
            disk_free_limit,
            totals: Totals {
                connection_count: self.registry.len() as u64,
                queue_count: catalog.all_queues().filter(|queue| !queue.is_hidden()).count() as u64,
                virtual_host_count: catalog.vhosts().count() as u64,
            },
        })])
    }

    fn maintenance(&self) -> BTreeMap<String, String> {
        let catalog = self.view.catalog();
        let text = |draining| {
            if draining { "marked for maintenance" } else { "not under maintenance" }
        };
        let row =
            |(id, node): (u64, &Arc<warren_core::metadata::Node>)| (self.name_of(id), text(node.draining).to_owned());
        catalog.nodes().map(row).collect()
    }

    pub(super) async fn cluster_status(&self) -> Rows {
        let quorum_loss = self.metadata_quorum_loss().await;
        let running: Vec<String> = self.running().into_iter().map(|node| self.name_of(node)).collect();
        let mut members: Vec<String> = self.names().into_values().collect();
        members.sort();
        let unheard: Vec<String> = members.iter().filter(|name| !running.contains(name)).cloned().collect();
        let name = self.info.name.clone();
        let version = Version {
            product_name: PRODUCT.to_owned(),
            product_version: env!("CARGO_PKG_VERSION").to_owned(),
            rabbitmq_name: "RabbitMQ".to_owned(),
            rabbitmq_version: warren_core::RABBITMQ_VERSION.to_owned(),
        };
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Ok(vec![json(&ClusterStatusRow {
            node: name.clone(),
            cluster_name: self.cluster_name(),
            cluster_tags: self.cluster_tags(),
            disk_nodes: members,
            running_nodes: running,
            maintenance_status: self.maintenance(),
            quorum_loss,
            alarms: self.alarm_lines(),
            partitions: if unheard.is_empty() { BTreeMap::new() } else { BTreeMap::from([(name.clone(), unheard)]) },
            listeners: BTreeMap::from([(name.clone(), self.listeners())]),
            versions: BTreeMap::from([(name.clone(), version)]),
            cpu_cores: BTreeMap::from([(name, cores as u64)]),
            feature_flags: self.feature_flags(),
        })])
    }
}
