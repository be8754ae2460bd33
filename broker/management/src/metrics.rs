//! Metrics of this node for Prometheus. Most names are RabbitMQ's, so that its dashboards and alert rules work.
//! Those of Warren's own waits and budgets begin with `warren_`.
//!
//! | path | content |
//! |---|---|
//! | `/metrics` | aggregated series, or per-object series if `prometheus.return_per_object_metrics` is set |
//! | `/metrics/per-object` | a series for each queue, exchange, connection and channel |
//! | `/metrics/detailed?family=F&vhost=V&queue=REGEX` | per-object series that match the filters, with another prefix |
//!
//! A node reports only the queues that it leads and the connections that it serves; cluster totals are the sum over all
//! nodes. Only `queue_info` also lists followers. A scrape queries neither queues nor other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{SystemTime, UNIX_EPOCH};

use regex::bytes::{RegexSet, RegexSetBuilder};
use warren_admin::local::session_pid;
use warren_cluster::GroupId;
use warren_core::RABBITMQ_VERSION;
use warren_core::metadata::{Catalog, Kind, Placement};
use warren_runtime::statistics::{
    ExchangeMessages, HTTP, Item, Messages, ProtocolTotals, Published, QueueReport, SIZES, Spans, Statistics, Totals,
};

use self::families::{
    CHANNEL_EXCHANGES, CHANNEL_QUEUES, CHANNELS, CONNECTIONS, DEAD_LETTERED, DELIVERED, EXCHANGES, Family, NODE, Node,
    PUBLISHED, QUEUE_EXCHANGES, QUEUES, RAFT, Raft,
};
use self::text::{Number, Text, Type, labels};
use super::answer::{Answer, Answered};
use super::body::ChunkSink;
use super::cache::UNCACHED_QUEUES_MAX;
use super::{Api, list};

mod bridges;
mod families;
mod text;

/// The `le` labels for the buckets of [`SIZES`], and `+Inf`. Dashboards compare them as text.
const SIZE_TEXTS: [&str; SIZES.len() + 1] =
    ["100.0", "1000.0", "10000.0", "100000.0", "1e+06", "1e+07", "5e+07", "1e+08", "+Inf"];
/// RabbitMQ's names for queue types and dead-letter strategies, indexed like the arrays in the statistics.
const QUEUE_TYPES: [&str; 3] = ["rabbit_classic_queue", "rabbit_quorum_queue", "rabbit_stream_queue"];
const STRATEGIES: [&str; 3] = ["disabled", "at_most_once", "at_least_once"];
/// Requesting any of these families also returns `queue_info`.
const WITH_INFO: [&str; 3] = ["queue_coarse_metrics", "queue_consumer_count", "queue_metrics"];
/// Erlang's code for a distribution link that is up.
const LINK_IS_UP: u64 = 3;
/// The maximum number of parameters of a scrape. They stay in memory until the client has read the response.
const PARAMETERS_MAX: usize = 1_000;
/// The maximum length of the regular expression in the parameter `queue`, in bytes.
const FILTER_LEN_MAX: usize = 1_024;
/// The memory limit for the compiled regular expression of the parameter `queue`, and for the cache of its matcher.
const FILTER_BYTES_MAX: usize = 256 << 10;

/// The endpoint and the parameters of a scrape.
pub(super) type ScrapeKey = (&'static str, Vec<(String, String)>);

/// The metrics that a scrape's path and parameters select.
pub(super) struct Selection {
    parameters: Vec<(String, String)>,
    endpoint: &'static str,
    pub(super) per_object: bool,
    /// The requested metric families; `None` selects all families of the endpoint.
    families: Option<Vec<String>>,
    /// An empty list selects all virtual hosts.
    vhosts: Vec<String>,
    /// The queues that match the parameter `queue`, set by [`Self::find_queues`]. `None` selects all.
    queues: Option<BTreeSet<GroupId>>,
}

impl Selection {
    pub(super) fn read(path: &str, parameters: &[(String, String)], per_object: bool) -> Result<Self, Answer> {
        let (endpoint, per_object) = match path.trim_end_matches('/') {
            "" if per_object => ("per-object", true),
            "" => ("aggregated", false),
            "/per-object" => ("per-object", true),
            "/detailed" => ("detailed", true),
            "/memory-breakdown" => ("memory-breakdown", false),
            _ => return Err(Answer::not_found()),
        };
        if parameters.len() > PARAMETERS_MAX {
            let text = format!("a scrape may have {PARAMETERS_MAX} parameters");
            return Err(Answer::bad_request(text));
        }
        let all = |name: &str| -> Vec<String> {
            let named = parameters.iter().filter(|(given, _)| given == name);
            named.map(|(_, value)| value.clone()).collect()
        };
        Ok(Self {
            parameters: parameters.to_vec(),
            endpoint,
            per_object,
            families: match endpoint {
                "detailed" => Some(all("family")),
                "memory-breakdown" => Some(vec!["node_coarse_metrics".to_owned()]),
                _ => None,
            },
            vhosts: all("vhost"),
            queues: None,
        })
    }

    async fn find_queues(&mut self, catalog: &Catalog) -> Result<(), Answer> {
        let given = self.parameters.iter().find(|(name, _)| name == "queue");
        let Some((_, text)) = given.filter(|_| self.per_object) else {
            return Ok(());
        };
        let filter = queue_filter(text)?;
        let queues: Vec<_> = catalog.all_queues().filter(|queue| self.has_vhost(&queue.vhost)).collect();
        let found = list::matching("queue", queues, |queue| Some(filter.is_match(queue.name.as_bytes()))).await?;
        self.queues = Some(found.iter().map(|queue| queue.group).collect());
        Ok(())
    }

    fn has_queue(&self, group: GroupId) -> bool {
        self.queues.as_ref().is_none_or(|queues| queues.contains(&group))
    }

    fn is_detailed(&self) -> bool {
        self.endpoint == "detailed"
    }

    fn has(&self, family: &str) -> bool {
        let named = |families: &Vec<String>| families.iter().any(|named| named == family);
        self.families.as_ref().is_none_or(named)
    }

    fn has_any<T>(&self, families: &[Family<T>]) -> bool {
        families.iter().any(|family| self.has(family.name))
    }

    /// The name of a queue, if it exists and matches the `queue` parameter.
    fn queue_name<'a>(&self, catalog: &'a Catalog, group: GroupId) -> Option<&'a str> {
        let name = catalog.queue_by_group(group)?.name.as_str();
        self.has_queue(group).then_some(name)
    }

    fn has_vhost(&self, vhost: &str) -> bool {
        self.vhosts.is_empty() || self.vhosts.iter().any(|wanted| wanted == vhost)
    }
}

/// Compiles the parameter `queue`, which anybody can send. Like RabbitMQ, it matches bytes.
fn queue_filter(text: &str) -> Result<RegexSet, Answer> {
    if text.len() > FILTER_LEN_MAX {
        return Err(Answer::bad_request(format!("queue may have {FILTER_LEN_MAX} bytes")));
    }
    // The size limit does not bound the time for case folding, which takes milliseconds for each large Unicode class.
    if enables_unicode(text) {
        return Err(Answer::bad_request("queue may not have the flag u"));
    }
    // Use a `RegexSet`, which has no capture groups. A `Regex` would need memory for each group in each state while it
    // matches.
    RegexSetBuilder::new([text])
        .unicode(false)
        .size_limit(FILTER_BYTES_MAX)
        .dfa_size_limit(FILTER_BYTES_MAX)
        .build()
        .map_err(|error| Answer::bad_request(format!("queue is no regular expression: {error}")))
}

/// Whether a regular expression sets the flag `u`, as `(?iu)` does. After the flag `x`, white space may precede the `?`.
fn enables_unicode(text: &str) -> bool {
    text.match_indices('?').any(|(at, _)| {
        let flags = text[at + 1..].split([':', ')', '-']).next().unwrap_or_default();
        text[..at].ends_with(|before: char| before == '(' || before.is_whitespace())
            && flags.contains('u')
            && flags.chars().all(|flag| "imsxuRU".contains(flag))
    })
}

/// Renders the selected metrics. Per-object scrapes of many queues are cached and rendered one at a time.
pub(super) async fn write(api: Rc<Api>, wanted: Selection, outlet: ChunkSink) -> Answered {
    let queues = api.admin.own_statistics().totals().queues.gauges.queues;
    if !wanted.per_object || queues <= UNCACHED_QUEUES_MAX as u64 {
        return render(api, wanted, outlet).await;
    }
    let key = (wanted.endpoint, wanted.parameters.clone());
    let in_turn = async {
        let _turn = api.scraping.lock().await;
        Box::pin(render(api.clone(), wanted, outlet.clone())).await
    };
    api.scrapes.get(key, &outlet, in_turn).await
}

async fn render(api: Rc<Api>, mut wanted: Selection, outlet: ChunkSink) -> Answered {
    wanted.find_queues(&api.admin.catalog()).await?;
    let prefix = if wanted.is_detailed() { "rabbitmq_detailed_" } else { "rabbitmq_" };
    let text = Text::new(prefix, outlet);
    let metadata = api.admin.own_metadata_replica().await;
    let scrape = Scrape {
        statistics: api.admin.own_statistics().clone(),
        metadata: metadata.map(|replica| Raft::of_replica(&replica)),
        api,
        wanted,
        text,
    };
    Ok(Answer::text(scrape.run().await))
}

struct Scrape {
    api: Rc<Api>,
    statistics: std::sync::Arc<Statistics>,
    /// The Raft status of the metadata group.
    metadata: Option<Raft>,
    wanted: Selection,
    text: Text,
}

/// A queue with the labels of its series.
struct Queue {
    group: GroupId,
    labels: String,
    info: String,
    report: QueueReport,
    raft: Option<Raft>,
}

impl Scrape {
    async fn run(mut self) -> Vec<u8> {
        let node = Node { facts: self.api.admin.own_facts(), totals: self.statistics.totals() };
        self.identity();
        if self.wanted.families.is_none() {
            self.ungrouped_metrics(&node);
            self.waits().await;
            self.bridges().await;
        }
        if self.wanted.endpoint == "memory-breakdown" {
            for part in &node.facts.memory_parts {
                // RabbitMQ names its categories differently here.
                let name = match part.name.as_str() {
                    "connection_readers" => "client_connection_reader",
                    "connection_writers" => "client_connection_writer",
                    "connection_channels" => "client_connection_channel",
                    "msg_index" => "message_index",
                    name => name,
                };
                self.text.metric(&format!("memory_{name}_bytes"), Type::Gauge, "A part of the resident memory");
                self.text.series("", Number::Integer(part.bytes));
            }
        }
        self.put(NODE, std::iter::once(("", &node)), None).await;
        self.queues(&node.totals).await;
        self.exchanges(&node.totals).await;
        self.clients(&node.totals).await;
        Box::pin(self.items(&node.totals)).await;
        self.logins();
        self.metadata();
        self.text.end()
    }

    /// Writes the selected `families`: a series per object, or only `sum` if it is given and the scrape is aggregated.
    async fn put<'a, T: 'a>(
        &mut self,
        families: &[Family<T>],
        objects: impl Iterator<Item = (&'a str, &'a T)> + Clone,
        sum: Option<&T>,
    ) {
        let sum = sum.filter(|_| !self.wanted.per_object);
        for family in families.iter().filter(|family| self.wanted.has(family.name)) {
            // Avoid duplicates: `queue_metrics` includes all metrics of `queue_consumer_count`.
            if family.name == "queue_consumer_count" && self.wanted.has("queue_metrics") {
                continue;
            }
            for metric in family.metrics {
                if sum.is_some() && !metric.has_sum() {
                    continue;
                }
                self.text.metric(metric.name, metric.of, metric.help);
                if let Some(sum) = sum {
                    self.text.series("", metric.read(sum));
                    continue;
                }
                for (labels, object) in objects.clone() {
                    self.text.series(labels, metric.read(object));
                    self.text.pass_on().await;
                }
            }
        }
    }

    /// Writes `identity_info` and `build_info`. Every dashboard joins on them, so each must appear exactly once.
    fn identity(&mut self) {
        let admin = &self.api.admin;
        let identity = labels([
            ("rabbitmq_node", admin.own_name()),
            ("rabbitmq_cluster", &admin.cluster_name()),
            ("rabbitmq_cluster_permanent_id", admin.catalog().cluster_id()),
            ("rabbitmq_endpoint", self.wanted.endpoint),
        ]);
        let build = labels([
            ("rabbitmq_version", RABBITMQ_VERSION),
            ("prometheus_plugin_version", RABBITMQ_VERSION),
            ("prometheus_client_version", env!("CARGO_PKG_VERSION")),
            ("erlang_version", super::cluster::ERLANG_VERSION),
            ("product_name", "RabbitMQ"),
            ("product_version", RABBITMQ_VERSION),
        ]);
        let text = &mut self.text;
        text.metric_with("rabbitmq_", "identity_info", Type::Untyped, "The node and its cluster");
        text.series(&identity, Number::Integer(1));
        text.metric_with("rabbitmq_", "build_info", Type::Untyped, "The version");
        text.series(&build, Number::Integer(1));
    }

    /// Writes the node metrics that belong to no family.
    fn ungrouped_metrics(&mut self, node: &Node) {
        let Node { facts, totals } = node;
        let (peers, running) = (self.api.admin.nodes(), self.api.admin.running());
        let text = &mut self.text;
        for (name, help, value) in [
            ("connections", "Clients that have logged in", totals.connections),
            ("channels", "Open channels", totals.channels),
            ("consumers", "Consumers of the node's clients", totals.gauges.consumers),
            ("queues", "Queues that the node leads", totals.queues.gauges.queues),
        ] {
            text.metric(name, Type::Gauge, help);
            text.series("", Number::Integer(value));
        }
        // Untyped, because promtool rejects a gauge whose name ends in `_count`.
        let help = "Nodes of the cluster that this one does not hear";
        text.metric("unreachable_cluster_peers_count", Type::Untyped, help);
        let unreachable = peers.len().saturating_sub(running.len());
        text.series("", Number::Integer(unreachable as u64));
        for (name, help, is_on) in [
            ("alarms_memory_used_watermark", "Whether the node is short of memory", facts.memory_alarm),
            ("alarms_free_disk_space_watermark", "Whether the node is short of disk space", facts.disk_alarm),
            // This metric exists only because an alert rule reads it.
            ("alarms_file_descriptor_limit", "Always 0: there is no such alarm", false),
        ] {
            text.metric(name, Type::Untyped, help);
            text.series("", Number::Integer(is_on.into()));
        }
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let started = now.as_secs_f64() - std::time::Duration::from_millis(facts.uptime_ms).as_secs_f64();
        text.metric_with("", "process_start_time_seconds", Type::Gauge, "When the node started, since 1970");
        text.series("", Number::Float(started.round()));
        let help = "3 for each node that this one hears";
        text.metric_with("", "erlang_vm_dist_node_state", Type::Gauge, help);
        for peer in running.iter().filter(|peer| **peer != facts.name) {
            text.series(&labels([("peer", peer)]), Number::Integer(LINK_IS_UP));
        }
        messages(text, totals, &self.statistics.protocols());
    }

    /// Writes the metrics whose names begin with `warren_`.
    async fn waits(&mut self) {
        self.text.append(&warren_runtime::metrics::text());
        let admin = &self.api.admin;
        for (name, help, value) in [
            (
                "queues_without_majority",
                "Replicated queues of whose nodes this one reaches no majority",
                admin.queues_without_majority() as u64,
            ),
            (
                "clock_skewed",
                "Whether this node's clock is 10 s or more off from most others",
                admin.is_clock_skewed().into(),
            ),
        ] {
            self.text.metric_with("warren_", name, Type::Gauge, help);
            self.text.series("", Number::Integer(value));
        }
        let mut reports = self.statistics.queue_reports();
        reports.retain(|(queue, report)| {
            report.raft.is_some() && self.wanted.has_vhost(&queue.vhost) && self.wanted.has_queue(queue.group)
        });
        for (name, help, read) in [
            (
                "queue_unapplied_bytes",
                "Commands that a leader has accepted and not applied; without labels, the most of any queue",
                (|report| report.unapplied_bytes) as fn(&QueueReport) -> u64,
            ),
            (
                "queue_replica_lag_entries",
                "Log entries that the slowest replica lacks; without labels, the most of any queue",
                |report| report.replica_lag,
            ),
        ] {
            self.text.metric_with("warren_", name, Type::Gauge, help);
            if !self.wanted.per_object {
                let most = reports.iter().map(|(_, report)| read(report)).max();
                self.text.series("", Number::Integer(most.unwrap_or(0)));
                continue;
            }
            for (queue, report) in &reports {
                let labels = labels([("vhost", queue.vhost.as_str()), ("queue", queue.name.as_str())]);
                self.text.series(&labels, Number::Integer(read(report)));
                self.text.pass_on().await;
            }
        }
    }

    async fn queues(&mut self, totals: &Totals) {
        let wanted = &self.wanted;
        let is_asked = wanted.has_any(QUEUES) || wanted.has_any(RAFT);
        let mut queues = Vec::new();
        let is_wanted =
            |queue: &warren_core::metadata::Queue| wanted.has_vhost(&queue.vhost) && wanted.has_queue(queue.group);
        if wanted.per_object && is_asked {
            let reports = self.statistics.queue_reports().into_iter();
            queues.extend(reports.filter(|(queue, _)| is_wanted(queue)).map(|(queue, report)| {
                let (vhost, name) = (queue.vhost.as_str(), queue.name.as_str());
                Queue {
                    labels: labels([("vhost", vhost), ("queue", name)]),
                    info: info_labels(&queue, "leader"),
                    group: queue.group,
                    raft: report.raft.as_ref().map(Raft::of_status),
                    report,
                }
            }));
        }
        if wanted.per_object && WITH_INFO.iter().any(|family| wanted.has(family)) {
            self.text.metric("queue_info", Type::Gauge, "The queue's type and this node's part in it");
            for queue in &queues {
                self.text.series(&queue.info, Number::Integer(1));
                self.text.pass_on().await;
            }
            let led: BTreeSet<GroupId> = queues.iter().map(|queue| queue.group).collect();
            let (catalog, nodes) = (self.api.admin.catalog(), self.api.admin.nodes());
            let own_name = self.api.admin.own_name();
            let own = nodes.iter().find(|(_, name)| name.as_str() == own_name);
            for queue in catalog.all_queues() {
                if let Placement::Replicated { replicas, .. } = &queue.placement
                    && own.is_some_and(|(node, _)| replicas.contains(node))
                    && !led.contains(&queue.group)
                    && !queue.is_hidden()
                    && is_wanted(queue)
                {
                    self.text.series(&info_labels(queue, "follower"), Number::Integer(1));
                    self.text.pass_on().await;
                }
            }
        }
        let sum = Some(&totals.queues);
        let each = queues.iter().map(|queue| (queue.labels.as_str(), &queue.report));
        self.put(QUEUES, each, sum).await;
        self.head_timestamps(&queues).await;
        let metadata = self.metadata.take();
        let metadata = metadata.iter().map(|raft| ("ra_system=\"coordination\"", raft));
        let each = queues.iter().filter_map(|queue| Some((queue.labels.as_str(), queue.raft.as_ref()?)));
        self.put(RAFT, metadata.chain(each), None).await
    }

    /// Writes a series for each queue whose head message has a timestamp. Reporting 0 for the other queues would fire
    /// alerts on message age.
    async fn head_timestamps(&mut self, queues: &[Queue]) {
        if !self.wanted.per_object || !self.wanted.has("queue_metrics") {
            return;
        }
        let help = "Timestamp property of the oldest message";
        self.text.metric("queue_head_message_timestamp", Type::Gauge, help);
        for queue in queues {
            if let Some(timestamp) = queue.report.head_timestamp {
                self.text.series(&queue.labels, Number::Integer(timestamp));
                self.text.pass_on().await;
            }
        }
    }

    async fn exchanges(&mut self, totals: &Totals) {
        let published = &totals.tally.published;
        let sum = ExchangeMessages {
            publish_in: published.received,
            publish_out: published.routed,
            confirm: published.confirmed,
            return_unroutable: published.returned,
            drop_unroutable: published.dropped,
        };
        let mut exchanges = Vec::new();
        if self.wanted.per_object && self.wanted.has_any(EXCHANGES) {
            let counted = self.statistics.exchanges(None, None, Spans::default()).into_iter();
            let counted: BTreeMap<_, _> = counted.map(|row| ((row.vhost, row.name), row.messages.now)).collect();
            let catalog = self.api.admin.catalog();
            let all = catalog.vhosts().filter(|vhost| self.wanted.has_vhost(&vhost.name));
            exchanges.extend(all.flat_map(|vhost| catalog.exchanges(&vhost.name)).map(|exchange| {
                let (vhost, name) = (exchange.vhost.to_string(), exchange.name.to_string());
                let labels = labels([("vhost", &vhost), ("exchange", &name)]);
                (labels, counted.get(&(vhost, name)).copied().unwrap_or_default())
            }));
        }
        let each = exchanges.iter().map(|(labels, messages)| (labels.as_str(), messages));
        self.put(EXCHANGES, each, Some(&sum)).await
    }

    async fn clients(&mut self, totals: &Totals) {
        let (mut connections, mut channels) = (Vec::new(), Vec::new());
        if self.wanted.per_object && (self.wanted.has_any(CONNECTIONS) || self.wanted.has_any(CHANNELS)) {
            let node = self.api.admin.own_name();
            for connection in self.statistics.connection_states() {
                let pid = session_pid(node, connection.session);
                let count = connection.channels.len() as u64;
                connections.push((labels([("channel", &pid)]), (connection.traffic, count, connection.send_pend)));
                channels.extend(connection.channels.into_iter().map(|(number, gauges)| {
                    let pid = format!("<{node}.{}.{number}>", connection.session);
                    (labels([("channel", &pid)]), gauges)
                }));
            }
        }
        let sum = (totals.traffic, totals.channels, totals.send_pend);
        let each = connections.iter().map(|(labels, connection)| (labels.as_str(), connection));
        self.put(CONNECTIONS, each, Some(&sum)).await;
        let sum = totals.gauges;
        let each = channels.iter().map(|(labels, channel)| (labels.as_str(), channel));
        self.put(CHANNELS, each, Some(&sum)).await
    }

    /// Writes the families that are itemized by channel, exchange and queue.
    async fn items(&mut self, totals: &Totals) {
        let (of_channels, of_queues) = (totals.tally.messages(), totals.queues.messages);
        let [exchanges, queues, published] = self.channel_series();
        let routes = self.route_series();
        for (families, series, sum) in [
            (CHANNEL_EXCHANGES, exchanges, &of_channels),
            (CHANNEL_QUEUES, queues, &of_channels),
            (PUBLISHED, published, &of_queues),
            (QUEUE_EXCHANGES, routes, &of_queues),
        ] {
            let each = series.iter().map(|(labels, messages)| (labels.as_str(), messages));
            self.put(families, each, Some(sum)).await;
        }
    }

    /// The labels and counters of [`CHANNEL_EXCHANGES`], [`CHANNEL_QUEUES`] and [`PUBLISHED`].
    fn channel_series(&self) -> [Vec<(String, Messages)>; 3] {
        let wanted = &self.wanted;
        let (mut exchanges, mut queues, mut published) = (Vec::new(), Vec::new(), Vec::new());
        let is_asked = wanted.has_any(CHANNEL_EXCHANGES) || wanted.has_any(CHANNEL_QUEUES) || wanted.has_any(PUBLISHED);
        if !wanted.per_object || !is_asked {
            return [exchanges, queues, published];
        }
        let (catalog, node) = (self.api.admin.catalog(), self.api.admin.own_name());
        for (session, number, vhost, items) in self.statistics.channel_items() {
            let pid = format!("<{node}.{session}.{number}>");
            let (channel, vhost) = (("channel", pid.as_str()), vhost.as_str());
            if !wanted.has_vhost(vhost) {
                continue;
            }
            for (item, counted) in items.iter().filter(|(item, _)| item.is_visible(vhost, &catalog)) {
                match item {
                    Item::Exchange(name) => {
                        exchanges.push((labels([channel, ("vhost", vhost), ("exchange", name.as_str())]), *counted));
                    }
                    Item::Queue(group) => {
                        if let Some(queue) = wanted.queue_name(&catalog, *group) {
                            queues.push((labels([channel, ("vhost", vhost), ("queue", queue)]), *counted));
                        }
                    }
                    Item::Route(name, group) => {
                        if let Some(queue) = wanted.queue_name(&catalog, *group) {
                            let pairs = [
                                channel,
                                ("queue_vhost", vhost),
                                ("queue", queue),
                                ("exchange_vhost", vhost),
                                ("exchange", name.as_str()),
                            ];
                            published.push((labels(pairs), *counted));
                        }
                    }
                }
            }
        }
        [exchanges, queues, published]
    }

    /// The labels and counters of [`QUEUE_EXCHANGES`].
    fn route_series(&self) -> Vec<(String, Messages)> {
        let mut series = Vec::new();
        if !self.wanted.per_object || !self.wanted.has_any(QUEUE_EXCHANGES) {
            return series;
        }
        let catalog = self.api.admin.catalog();
        for (vhost, items) in self.statistics.routes() {
            for (item, counted) in items.iter() {
                if let Item::Route(name, group) = item
                    && self.wanted.has_vhost(&vhost)
                    && item.is_visible(&vhost, &catalog)
                    && let Some(queue) = self.wanted.queue_name(&catalog, *group)
                {
                    let pairs = [("vhost", vhost.as_str()), ("queue", queue), ("exchange", name.as_str())];
                    series.push((labels(pairs), *counted));
                }
            }
        }
        series
    }

    fn logins(&mut self) {
        let rows = self.statistics.logins();
        let of = |protocol: &str| {
            let rows = rows.iter().filter(|row| row.protocol == protocol);
            let (failed, succeeded) =
                rows.fold((0, 0), |(failed, succeeded), row| (failed + row.failed, succeeded + row.succeeded));
            (labels([("protocol", protocol)]), failed, succeeded)
        };
        let mut put = |name: &str, rows: &[(String, u64, u64)]| {
            for (kind, help, read) in [
                ("", "Attempts to log in", (|failed, succeeded| failed + succeeded) as fn(u64, u64) -> u64),
                ("_succeeded", "Those that succeeded", |_, succeeded| succeeded),
                ("_failed", "Those that failed", |failed, _| failed),
            ] {
                self.text.metric(&format!("{name}{kind}_total"), Type::Counter, help);
                for (labels, failed, succeeded) in rows {
                    self.text.series(labels, Number::Integer(read(*failed, *succeeded)));
                }
            }
        };
        if self.wanted.has("auth_attempt_metrics") {
            let served = self.statistics.protocols().into_iter().map(|(label, _)| label);
            put("auth_attempts", &served.chain([HTTP]).map(of).collect::<Vec<_>>());
        }
        if self.wanted.per_object && self.wanted.has("auth_attempt_detailed_metrics") {
            let row = |row: &warren_runtime::statistics::LoginRow| {
                let labels =
                    labels([("protocol", &row.protocol), ("remote_address", &row.address), ("username", &row.user)]);
                (labels, row.failed, row.succeeded)
            };
            put("auth_attempts_detailed", &rows.iter().map(row).collect::<Vec<_>>());
        }
    }

    /// Writes the cluster-wide metrics, which are the same on all nodes. Their families must be requested by name.
    fn metadata(&mut self) {
        if !self.wanted.is_detailed() {
            return;
        }
        let catalog: std::sync::Arc<Catalog> = self.api.admin.catalog();
        let vhosts: Vec<_> = catalog.vhosts().filter(|vhost| self.wanted.has_vhost(&vhost.name)).collect();
        let (wanted, text) = (&self.wanted, &mut self.text);
        if wanted.has("vhost_status") {
            text.metric_with("rabbitmq_cluster_", "vhost_status", Type::Gauge, "1: the virtual host is there");
            for vhost in &vhosts {
                text.series(&labels([("vhost", &vhost.name)]), Number::Integer(1));
            }
        }
        for (family, name, help) in [
            ("exchange_bindings", "exchange_bindings", "Bindings from the exchange"),
            ("exchange_names", "exchange_name", "1: the exchange is there"),
        ] {
            if !wanted.has(family) {
                continue;
            }
            text.metric_with("rabbitmq_cluster_", name, Type::Gauge, help);
            for exchange in vhosts.iter().flat_map(|vhost| catalog.exchanges(&vhost.name)) {
                let (vhost, exchange, kind) = (&exchange.vhost, &exchange.name, exchange.kind.name());
                let value = match family {
                    "exchange_bindings" => catalog.bindings_from(vhost, exchange).count() as u64,
                    _ => 1,
                };
                let labels = labels([("vhost", vhost), ("exchange", exchange), ("type", kind)]);
                text.series(&labels, Number::Integer(value));
            }
        }
    }
}

/// Writes the message counters by protocol, queue type and message size.
fn messages(text: &mut Text, totals: &Totals, protocols: &[(&str, ProtocolTotals)]) {
    let mut put = |name: &str, kind, help, read: &dyn Fn(&ProtocolTotals) -> u64| {
        text.metric(name, kind, help);
        for (protocol, totals) in protocols {
            text.series(&labels([("protocol", protocol)]), Number::Integer(read(totals)));
        }
    };
    let mut published = |name: &str, help, read: fn(&Published) -> u64| {
        let name = format!("global_messages_{name}_total");
        put(&name, Type::Counter, help, &|of| read(&of.tally.published));
    };
    published("received", "Messages from publishers", |of| of.received);
    published("received_confirm", "Those on channels in confirm mode", |of| of.received_confirm);
    published("confirmed", "Messages confirmed to publishers", |of| of.confirmed);
    published("routed", "Messages that went to a queue, for each queue", |of| of.routed);
    published("unroutable_dropped", "Messages that no queue wanted", |of| of.dropped);
    published("unroutable_returned", "Those that went back to their publishers", |of| of.returned);
    put("global_publishers", Type::Gauge, "Channels that have published", &|of| of.gauges.publishers);
    put("global_consumers", Type::Gauge, "Consumers", &|of| of.gauges.consumers);
    for metric in DELIVERED {
        text.metric(metric.name, metric.of, metric.help);
        for (protocol, totals) in protocols {
            for (kind, of) in QUEUE_TYPES.iter().zip(&totals.tally.delivered) {
                text.series(&labels([("protocol", protocol), ("queue_type", kind)]), metric.read(of));
            }
        }
    }
    for metric in DEAD_LETTERED {
        text.metric(metric.name, metric.of, metric.help);
        for (kind, by_strategy) in QUEUE_TYPES.iter().zip(&totals.dead_lettered) {
            for (strategy, of) in STRATEGIES.iter().zip(by_strategy) {
                let labels = labels([("queue_type", kind), ("dead_letter_strategy", strategy)]);
                text.series(&labels, metric.read(of));
            }
        }
    }
    text.metric("message_size_bytes", Type::Histogram, "Payload of messages from publishers");
    for (protocol, totals) in protocols {
        let mut count = 0;
        for (bound, within) in SIZE_TEXTS.iter().zip(totals.sizes.counts) {
            count += within;
            text.series_of("_bucket", &labels([("protocol", protocol), ("le", bound)]), Number::Integer(count));
        }
        let labels = labels([("protocol", protocol)]);
        text.series_of("_count", &labels, Number::Integer(count));
        text.series_of("_sum", &labels, Number::Integer(totals.sizes.sum));
    }
}

/// The labels of `queue_info`.
fn info_labels(queue: &warren_core::metadata::Queue, membership: &str) -> String {
    let kind = match queue.kind {
        Kind::Classic => QUEUE_TYPES[0],
        Kind::Quorum => QUEUE_TYPES[1],
        Kind::Stream => QUEUE_TYPES[2],
    };
    labels([
        ("vhost", queue.vhost.as_str()),
        ("queue", queue.name.as_str()),
        ("queue_type", kind),
        ("membership", membership),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parameters_of_a_scrape_are_bounded() {
        let is_accepted = |name: &str, value: &str, count: usize| {
            let parameters = vec![(name.to_owned(), value.to_owned()); count];
            Selection::read("/detailed", &parameters, false).is_ok()
        };
        assert!(queue_filter(r"^(orders|mail)\.\w{1,100}$").is_ok());
        assert!(queue_filter(&"a".repeat(FILTER_LEN_MAX + 1)).is_err());
        assert!(queue_filter("[ab]{50000}").is_err());
        assert!(is_accepted("vhost", "v", PARAMETERS_MAX));
        assert!(!is_accepted("vhost", "v", PARAMETERS_MAX + 1));
    }

    #[test]
    fn a_queue_filter_cannot_enable_unicode() {
        for text in ["(?iu)a", "(?u-s:a)", "(?x)( #\n?u)a"] {
            assert!(queue_filter(text).is_err(), "{text}");
        }
        for text in ["(?i)users", "(?-u)a", "(?:u)", "(a?u)", "(?P<u>a)"] {
            assert!(queue_filter(text).is_ok(), "{text}");
        }
    }
}
