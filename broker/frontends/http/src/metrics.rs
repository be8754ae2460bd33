//! Metrics of this node for Prometheus. Most names are RabbitMQ's, so that its dashboards and alert
//! rules work. Those of Warren's own waits and budgets begin with `warren_`.
//!
//! | path | content |
//! |---|---|
//! | `/metrics` | aggregated series, or per-object series if `prometheus.return_per_object_metrics` is set |
//! | `/metrics/per-object` | a series for each queue, exchange, connection and channel |
//! | `/metrics/detailed?family=F&vhost=V&queue=REGEX` | per-object series that match the filters, with another prefix |
//!
//! A node reports only the queues that it leads or stands in for, and the connections that it
//! serves; cluster totals are the sum over all nodes. Only `queue_info` also lists followers. A
//! scrape queries no other node, and no queue but the protocols' stores.

use std::borrow::Borrow;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use regex::bytes::{RegexSet, RegexSetBuilder};
use warren_bridge::definition::BridgeKind;
use warren_cluster::GroupId;
use warren_directory::statistics::{
    HTTP_PROTOCOL_LABEL, Item, ItemizedCounts, LoginSource, Logins, Messages, QueueReport,
    SIZE_BUCKET_BOUNDS, SampleRanges, Statistics,
};
use warren_machines::base::MessageBalance;
use warren_machines::metadata::{Catalog, Exchange, Queue, QueuePurpose};
use warren_model::RABBITMQ_VERSION;
use warren_model::name::node_id_from_name;
use warren_operations::bridges::Listed;
use warren_operations::clients::{channel_pid, pid};
use warren_proto::record::RemovalReason;

use self::families::*;
use self::text::{Number, Text, labels};
use super::body::ChunkSink;
use super::cache::UNCACHED_QUEUES_MAX;
use super::protocols::VhostMetric;
use super::response::{Handled, Response};
use super::{Api, list};
use warren_operations::cluster::redundancy;
use warren_operations::node::facts;

mod families;
mod text;

/// The `le` labels for the buckets of [`SIZE_BUCKET_BOUNDS`], and `+Inf`. Dashboards compare them
/// as text.
const SIZE_TEXTS: [&str; SIZE_BUCKET_BOUNDS.len() + 1] = [
    "100.0", "1000.0", "10000.0", "100000.0", "1e+06", "1e+07", "5e+07", "1e+08", "+Inf",
];
/// RabbitMQ's names for queue types and dead-letter strategies, indexed like the arrays in the
/// statistics.
const QUEUE_TYPES: [&str; 3] = [
    "rabbit_classic_queue",
    "rabbit_quorum_queue",
    "rabbit_stream_queue",
];
const STRATEGIES: [&str; 3] = ["disabled", "at_most_once", "at_least_once"];
/// Requesting any of these families also returns `queue_info`.
const WITH_INFO: [&str; 3] = [
    "queue_coarse_metrics",
    "queue_consumer_count",
    "queue_metrics",
];
/// Erlang's code for a distribution link that is up.
const LINK_IS_UP: u64 = 3;
/// The maximum number of parameters of a scrape. They stay in memory until the client has read the
/// response.
const PARAMETERS_MAX: usize = 1_000;
/// The maximum length of the regular expression in the parameter `queue`, in bytes.
const FILTER_LEN_MAX: usize = 1_024;
/// The memory limit for the compiled regular expression of the parameter `queue`, and for the cache
/// of its matcher.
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
    /// The queues that match the parameter `queue`, set by [`Self::find_queues`]. `None` selects
    /// all.
    queues: Option<BTreeSet<GroupId>>,
}

impl Selection {
    pub(super) fn read(
        path: &str,
        parameters: &[(String, String)],
        per_object: bool,
    ) -> Result<Self, Response> {
        let (endpoint, per_object) = match path.trim_end_matches('/') {
            "" if per_object => ("per-object", true),
            "" => ("aggregated", false),
            "/per-object" => ("per-object", true),
            "/detailed" => ("detailed", true),
            "/memory-breakdown" => ("memory-breakdown", false),
            _ => return Err(Response::not_found()),
        };
        if parameters.len() > PARAMETERS_MAX {
            let text = format!("a scrape may have {PARAMETERS_MAX} parameters");
            return Err(Response::bad_request(text));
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

    async fn find_queues(&mut self, catalog: &Catalog) -> Result<(), Response> {
        let given = self.parameters.iter().find(|(name, _)| name == "queue");
        let Some((_, text)) = given.filter(|_| self.per_object) else {
            return Ok(());
        };
        let filter = queue_filter(text)?;
        let queues: Vec<_> = catalog
            .all_queues()
            .filter(|queue| self.has_vhost(&queue.vhost))
            .collect();
        let found = list::matching("queue", queues, |queue| {
            Some(filter.is_match(queue.name.as_bytes()))
        })
        .await?;
        self.queues = Some(found.iter().map(|queue| queue.group).collect());
        Ok(())
    }

    fn has_queue(&self, queue: &Queue) -> bool {
        self.has_vhost(&queue.vhost)
            && self
                .queues
                .as_ref()
                .is_none_or(|queues| queues.contains(&queue.group))
    }

    /// Whether the metrics that belong to these families are selected.
    fn has(&self, families: &[&str]) -> bool {
        self.families
            .as_ref()
            .is_none_or(|named| named.iter().any(|named| families.contains(&named.as_str())))
    }

    /// Whether a metric of the table is selected, with a series for each object.
    fn has_each<T>(&self, table: Table<T>) -> bool {
        self.per_object && table.iter().any(|(families, _)| self.has(families))
    }

    fn has_vhost(&self, vhost: &str) -> bool {
        self.vhosts.is_empty() || self.vhosts.iter().any(|wanted| wanted == vhost)
    }
}

/// Compiles the parameter `queue`, which anybody can send. Like RabbitMQ, it matches bytes.
fn queue_filter(text: &str) -> Result<RegexSet, Response> {
    if text.len() > FILTER_LEN_MAX {
        return Err(Response::bad_request(format!(
            "queue may have {FILTER_LEN_MAX} bytes"
        )));
    }
    // The size limit does not bound the time for case folding, which takes milliseconds for each
    // large Unicode class.
    if enables_unicode(text) {
        return Err(Response::bad_request("queue may not have the flag u"));
    }
    // Use a `RegexSet`, which has no capture groups. A `Regex` would need memory for each group in
    // each state while it matches.
    RegexSetBuilder::new([text])
        .unicode(false)
        .size_limit(FILTER_BYTES_MAX)
        .dfa_size_limit(FILTER_BYTES_MAX)
        .build()
        .map_err(|error| Response::bad_request(format!("queue is no regular expression: {error}")))
}

/// Whether a regular expression sets the flag `u`, as `(?iu)` does. After the flag `x`, white space
/// may precede the `?`.
fn enables_unicode(text: &str) -> bool {
    text.match_indices('?').any(|(at, _)| {
        let flags = text[at + 1..]
            .split([':', ')', '-'])
            .next()
            .unwrap_or_default();
        text[..at].ends_with(|before: char| before == '(' || before.is_whitespace())
            && flags.contains('u')
            && flags.chars().all(|flag| "imsxuRU".contains(flag))
    })
}

/// Renders the selected metrics. Per-object scrapes of many queues are cached and rendered one at a
/// time.
pub(super) async fn write(api: Rc<Api>, wanted: Selection, outlet: ChunkSink) -> Handled {
    let queues = api.broker.own_statistics().queue_totals().gauges.queues;
    if !wanted.per_object || queues <= UNCACHED_QUEUES_MAX as u64 {
        return render(api, wanted, outlet).await;
    }
    let key = (wanted.endpoint, wanted.parameters.clone());
    let in_turn = async {
        let _turn = api.caches.scraping.lock().await;
        Box::pin(render(api.clone(), wanted, outlet.clone())).await
    };
    api.caches.scrapes.get(key, &outlet, in_turn).await
}

async fn render(api: Rc<Api>, mut wanted: Selection, outlet: ChunkSink) -> Handled {
    let (broker, catalog, statistics) = (
        &api.broker,
        api.broker.catalog(),
        api.broker.own_statistics(),
    );
    wanted.find_queues(&catalog).await?;
    let (sums, queues) = (
        statistics.node_totals(SampleRanges::default()),
        statistics.queue_totals(),
    );
    let node = Node {
        broker: broker.clone(),
        facts: facts::own_facts(broker),
        redundancy: redundancy::redundancy(broker),
        sums,
        queues,
    };
    let is_detailed = wanted.endpoint == "detailed";
    let text = Text::new(
        if is_detailed {
            "rabbitmq_detailed_"
        } else {
            "rabbitmq_"
        },
        outlet,
    );
    let mut scrape = Scrape {
        node: &node,
        catalog: &catalog,
        statistics,
        wanted: &wanted,
        text,
    };
    scrape.identity();
    scrape.put(NODE, &[(String::new(), &node)]).await;
    match wanted.endpoint {
        "detailed" => scrape.metadata(),
        "memory-breakdown" => scrape.memory(),
        _ => {
            scrape.ungrouped().await;
            scrape.bridges().await;
        }
    }
    scrape.queues().await;
    scrape.exchanges().await;
    scrape.clients().await;
    scrape.logins().await;
    Ok(Response::text(scrape.text.end()))
}

/// Objects, each with the labels of its series.
type Labelled<T> = [(String, T)];

/// The labels for an item's exchange and queue, and its counters.
type NamedItem<'a> = (
    Option<(&'a str, &'a str)>,
    Option<(&'a str, &'a str)>,
    Messages,
);

struct Scrape<'a> {
    node: &'a Node,
    catalog: &'a Catalog,
    statistics: &'a Statistics,
    wanted: &'a Selection,
    text: Text,
}

impl Scrape<'_> {
    /// Writes the selected metrics of a table, with a series for each object.
    async fn put<T>(&mut self, table: Table<T>, objects: &Labelled<impl Borrow<T>>) {
        for (_, metrics) in table
            .iter()
            .filter(|(families, _)| self.wanted.has(families))
        {
            for metric in *metrics {
                self.text.metric(metric.name, metric.help);
                for (labels, object) in objects {
                    self.text
                        .series_of("", labels, (metric.read)(object.borrow()));
                    self.text.pass_on().await;
                }
            }
        }
    }

    /// Like [`Self::put`], but an aggregated scrape gets only the `sum`.
    async fn put_or_sum<T>(&mut self, table: Table<T>, objects: &Labelled<T>, sum: T) {
        let sum = [(String::new(), sum)];
        self.put(
            table,
            if self.wanted.per_object {
                objects
            } else {
                &sum
            },
        )
        .await;
    }

    /// Like [`Self::put`], but an aggregated scrape gets one series, which `combine` makes of the
    /// objects' values.
    async fn put_or_combine<T>(
        &mut self,
        table: Table<T>,
        objects: &Labelled<T>,
        combine: fn(u64, u64) -> u64,
    ) {
        if self.wanted.per_object {
            return self.put(table, objects).await;
        }
        for metric in table
            .iter()
            .filter(|(families, _)| self.wanted.has(families))
            .flat_map(|(_, metrics)| *metrics)
        {
            let combined = objects
                .iter()
                .fold(0, |all, (_, object)| match (metric.read)(object) {
                    Number::Integer(value) => combine(all, value),
                    Number::Float(_) | Number::Missing => all,
                });
            self.text.metric(metric.name, metric.help);
            self.text.series("", combined);
        }
    }

    /// Writes the metrics that protocols add. They belong to no family.
    async fn of_protocols(&mut self) {
        for protocol in super::protocols::all()
            .iter()
            .filter(|_| self.wanted.has(&[]))
        {
            for VhostMetric {
                name,
                help,
                values,
                combine,
            } in (protocol.metrics)(&self.node.broker).await
            {
                self.text.metric(name, help);
                if self.wanted.per_object {
                    for (vhost, value) in values.iter() {
                        self.text.series(&labels(&[("vhost", vhost)]), *value)
                    }
                } else {
                    self.text
                        .series("", values.iter().map(|(_, value)| *value).fold(0, combine));
                }
            }
        }
    }

    /// Writes `identity_info` and `build_info`. Every dashboard joins on them, so each must appear
    /// exactly once.
    fn identity(&mut self) {
        let broker = &self.node.broker;
        let identity = labels(&[
            ("rabbitmq_node", broker.own_name()),
            (
                "rabbitmq_cluster",
                &warren_operations::node::cluster_name(broker),
            ),
            (
                "rabbitmq_cluster_permanent_id",
                broker.catalog().cluster_id(),
            ),
            ("rabbitmq_endpoint", self.wanted.endpoint),
        ]);
        let build = labels(&[
            ("rabbitmq_version", RABBITMQ_VERSION),
            ("prometheus_plugin_version", RABBITMQ_VERSION),
            ("prometheus_client_version", env!("CARGO_PKG_VERSION")),
            (
                "erlang_version",
                warren_operations::node::about::ERLANG_VERSION,
            ),
            ("product_name", "RabbitMQ"),
            ("product_version", RABBITMQ_VERSION),
        ]);
        self.text
            .metric("rabbitmq_identity_info", "The node and its cluster");
        self.text.series(&identity, 1);
        self.text.metric("rabbitmq_build_info", "The version");
        self.text.series(&build, 1);
    }

    fn memory(&mut self) {
        for part in &self.node.facts.memory_parts {
            // RabbitMQ names its categories differently here.
            let name = match part.name.as_str() {
                "connection_readers" => "client_connection_reader",
                "connection_writers" => "client_connection_writer",
                "connection_channels" => "client_connection_channel",
                "msg_index" => "message_index",
                name => name,
            };
            self.text.metric(
                &format!("memory_{name}_bytes"),
                "A part of the resident memory",
            );
            self.text.series("", part.bytes);
        }
    }

    /// Writes the metrics of no family: waits, peers, and the message counters by protocol, queue
    /// type and size.
    async fn ungrouped(&mut self) {
        self.text
            .append(&warren_directory::metrics::prometheus_text());
        self.text.metric(
            "erlang_vm_dist_node_state",
            "3 for each node that this one hears",
        );
        for peer in self
            .node
            .broker
            .running()
            .iter()
            .filter(|peer| **peer != self.node.facts.name)
        {
            self.text.series(&labels(&[("peer", peer)]), LINK_IS_UP);
        }
        let (mut protocols, mut delivered, mut dead_lettered) =
            (Vec::new(), Vec::new(), Vec::new());
        self.text
            .metric("message_size_bytes", "Payload of messages from publishers");
        for (protocol, totals) in self.statistics.protocol_totals() {
            let (protocol, mut count) = (("protocol", protocol), 0);
            for (bound, within) in SIZE_TEXTS.iter().zip(totals.counters.size_histogram) {
                count += within;
                self.text
                    .series_of("_bucket", &labels(&[protocol, ("le", bound)]), count.into());
            }
            self.text
                .series_of("_count", &labels(&[protocol]), count.into());
            self.text.series_of(
                "_sum",
                &labels(&[protocol]),
                totals.counters.body_bytes.into(),
            );
            protocols.push((labels(&[protocol]), totals));
            let kinds = QUEUE_TYPES
                .iter()
                .map(|kind| labels(&[protocol, ("queue_type", kind)]));
            delivered.extend(kinds.zip(totals.counters.by_queue_kind));
        }
        for (kind, by_strategy) in QUEUE_TYPES.iter().zip(self.statistics.dead_lettered()) {
            let labels =
                |strategy| labels(&[("queue_type", kind), ("dead_letter_strategy", strategy)]);
            dead_lettered.extend(STRATEGIES.into_iter().map(labels).zip(by_strategy));
        }
        self.of_protocols().await;
        self.put(PROTOCOLS, &protocols).await;
        self.put(DELIVERED, &delivered).await;
        self.put(DEAD_LETTERED, &dead_lettered).await;
    }

    /// Writes the metrics of the shovels and federation links that this node runs.
    async fn bridges(&mut self) {
        let mut listed = warren_operations::bridges::list_own_bridges(&self.node.broker);
        for (name, is_shovel, states) in [
            (
                "shovel_dynamic",
                true,
                "starting running blocked terminated",
            ),
            ("federation_links", false, "starting running error"),
        ] {
            self.text
                .metric(name, "How many of them the node runs, by their state");
            for state in states.split(' ') {
                let matching = listed
                    .iter()
                    .filter(|one| one.is_shovel() == is_shovel && one.state() == state);
                self.text
                    .series(&labels(&[("status", state)]), matching.count() as u64);
            }
        }
        listed.retain(|one| !self.wanted.per_object || self.wanted.has_vhost(&one.bridge.vhost));
        let labelled = |Listed { bridge, status, .. }| {
            let (vhost, name) = (("vhost", bridge.vhost.as_str()), &bridge.name);
            let labels = match &bridge.kind {
                BridgeKind::Shovel(_) => labels(&[vhost, ("shovel", name)]),
                BridgeKind::Link(link) => labels(&[
                    vhost,
                    ("upstream", name),
                    ("federated", &link.local_name),
                    ("id", &bridge.short_id()),
                ]),
            };
            (labels, status)
        };
        let bridges: Vec<_> = listed.into_iter().map(labelled).collect();
        self.put_or_combine(BRIDGES, &bridges, u64::saturating_add)
            .await;
        self.put_or_combine(BRIDGE_AGES, &bridges, u64::max).await;
    }

    async fn queues(&mut self) {
        let wanted = self.wanted;
        let is_asked = wanted.has(&[])
            || wanted.has_each(QUEUES)
            || wanted.has_each(RAFT)
            || wanted.has_each(BALANCES);
        let mut reports = if is_asked {
            self.statistics.queue_reports()
        } else {
            Vec::new()
        };
        reports.retain(|(queue, _)| wanted.has_queue(queue));
        self.balances(&reports).await;
        reports.retain(|(queue, _)| queue.is_listed());
        if wanted.per_object && wanted.has(&WITH_INFO) {
            self.queue_info(
                reports
                    .iter()
                    .filter(|(_, report)| report.is_from_leader())
                    .map(|(queue, _)| queue.group)
                    .collect(),
            )
            .await;
        }
        let labelled = |(queue, report): (Arc<Queue>, _)| {
            if wanted.per_object {
                (
                    labels(&[("vhost", &queue.vhost), ("queue", &queue.name)]),
                    report,
                )
            } else {
                (String::new(), report)
            }
        };
        let queues: Vec<_> = reports.into_iter().map(labelled).collect();
        self.put_or_combine(QUEUE_WAITS, &queues, u64::max).await;
        self.put_or_sum(QUEUES, &queues, self.node.queues).await;
        let metadata =
            warren_operations::cluster::replicas::own_metadata_replica(&self.node.broker)
                .await
                .and_then(|replica| replica.raft);
        let mut groups =
            Vec::from_iter(metadata.map(|raft| (labels(&[("ra_system", "coordination")]), raft)));
        if wanted.per_object {
            self.put(EACH_QUEUE, &queues).await;
            groups.extend(
                queues
                    .into_iter()
                    .filter_map(|(labels, report)| Some((labels, report.raft_status?))),
            );
        }
        self.put(RAFT, &groups).await;
    }

    /// Writes the balances, with those of delayed exchanges and ended queues.
    async fn balances(&mut self, reports: &[(Arc<Queue>, QueueReport)]) {
        if !self.wanted.has(&["queue_balance"]) {
            return;
        }
        let per_object = self.wanted.per_object;
        let labels_of = |queue: &Queue| {
            let (vhost, name) = (("vhost", queue.vhost.as_str()), queue.name.as_str());
            match queue.purpose {
                _ if !per_object => String::new(),
                QueuePurpose::DelayedMessages => labels(&[vhost, ("exchange", name)]),
                QueuePurpose::Ended => {
                    labels(&[vhost, ("queue", name), ("ended", &queue.group.to_string())])
                }
                _ => labels(&[vhost, ("queue", name)]),
            }
        };
        let balances: Vec<_> = reports
            .iter()
            .map(|(queue, report)| (labels_of(queue), report.balance))
            .collect();
        let turnover = self.statistics.message_turnover();
        self.put_or_combine(BALANCES, &balances, u64::saturating_add)
            .await;
        self.put_or_sum(
            TAKEN_IN,
            &balances,
            MessageBalance {
                taken_in: turnover.accepted_count,
                ..MessageBalance::default()
            },
        )
        .await;
        self.text.metric(
            "warren_queue_messages_gone_total",
            "Messages that have left the queue, by reason",
        );
        for (exit, sum) in RemovalReason::ALL
            .into_iter()
            .zip(turnover.removed_by_reason)
        {
            let reason = labels(&[("reason", exit.name())]);
            if !per_object {
                self.text.series(&reason, sum);
            }
            // Most queues never see most reasons.
            for (labels, balance) in balances
                .iter()
                .filter(|(_, balance)| per_object && balance.gone[exit] > 0)
            {
                self.text
                    .series(&format!("{labels},{reason}"), balance.gone[exit]);
                self.text.pass_on().await;
            }
        }
    }

    /// Writes a series for each queue that is `led` by this node, or has a follower on it.
    async fn queue_info(&mut self, led: BTreeSet<GroupId>) {
        self.text
            .metric("queue_info", "The queue's type and this node's part in it");
        let own = node_id_from_name(&self.node.facts.name);
        for queue in self
            .catalog
            .all_queues()
            .filter(|queue| queue.is_listed() && self.wanted.has_queue(queue))
        {
            let membership = match led.contains(&queue.group) {
                true => ("membership", "leader"),
                false if queue.replicas().contains(&own) => ("membership", "follower"),
                false => continue,
            };
            let kind = ("queue_type", QUEUE_TYPES[queue.kind as usize]);
            self.text.series(
                &labels(&[
                    ("vhost", &queue.vhost),
                    ("queue", &queue.name),
                    kind,
                    membership,
                ]),
                1,
            );
            self.text.pass_on().await;
        }
    }

    async fn exchanges(&mut self) {
        let mut exchanges = Vec::new();
        if self.wanted.has_each(EXCHANGES) {
            let counted = self
                .statistics
                .exchange_metrics(None, None, SampleRanges::default());
            let vhosts = self
                .catalog
                .vhosts()
                .filter(|vhost| self.wanted.has_vhost(&vhost.name));
            for exchange in vhosts.flat_map(|vhost| self.catalog.exchanges(&vhost.name)) {
                let (vhost, name) = (&exchange.vhost, &exchange.name);
                let messages = counted
                    .get(&(vhost.clone(), name.clone()))
                    .map(|messages| messages.now);
                exchanges.push((
                    labels(&[("vhost", vhost), ("exchange", name)]),
                    messages.unwrap_or_default(),
                ));
            }
        }
        self.put_or_sum(EXCHANGES, &exchanges, self.node.sums.messages.now.into())
            .await;
        let mut routes = Vec::new();
        if self.wanted.has_each(QUEUE_EXCHANGES) {
            for (vhost, items) in self.statistics.route_counts() {
                routes.extend(self.named(&vhost, &items).filter_map(
                    |(exchange, queue, counted)| {
                        Some((labels(&[("vhost", &vhost), queue?, exchange?]), counted))
                    },
                ));
            }
        }
        self.put_or_sum(QUEUE_EXCHANGES, &routes, self.node.queues.messages)
            .await;
    }

    /// Writes the metrics of connections and channels, and those that are itemized by channel,
    /// exchange and queue.
    async fn clients(&mut self) {
        let (wanted, node, sums) = (self.wanted, &self.node.facts.name, &self.node.sums);
        let mut connections = Vec::new();
        if wanted.has_each(CONNECTIONS) {
            let labelled =
                |(session, metrics)| (labels(&[("channel", &pid(node, session))]), metrics);
            connections.extend(
                self.statistics
                    .connection_metrics()
                    .into_iter()
                    .map(labelled),
            );
        }
        self.put_or_sum(CONNECTIONS, &connections, (sums.traffic.now, sums.clients))
            .await;
        let with_items = [CHANNEL_EXCHANGES, CHANNEL_QUEUES, PUBLISHED]
            .iter()
            .any(|table| wanted.has_each(table));
        let open = (with_items || wanted.has_each(CHANNELS))
            .then(|| self.statistics.open_channels(with_items));
        let (mut channels, mut exchanges, mut queues, mut routes) =
            (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for row in open.unwrap_or_default() {
            let vhost = row.vhost;
            let channel = (
                "channel",
                &*channel_pid(node, row.session, row.number.into()),
            );
            channels.push((labels(&[channel]), row.gauges));
            for (exchange, queue, counted) in self.named(&vhost, &row.items.unwrap_or_default()) {
                match (exchange, queue) {
                    (Some(exchange), Some(queue)) => {
                        let pairs = [
                            channel,
                            ("queue_vhost", &vhost),
                            queue,
                            ("exchange_vhost", &vhost),
                            exchange,
                        ];
                        routes.push((labels(&pairs), counted));
                    }
                    (Some(exchange), None) => {
                        exchanges.push((labels(&[channel, ("vhost", &vhost), exchange]), counted))
                    }
                    (None, Some(queue)) => {
                        queues.push((labels(&[channel, ("vhost", &vhost), queue]), counted))
                    }
                    (None, None) => {}
                }
            }
        }
        self.put_or_sum(CHANNELS, &channels, sums.clients).await;
        self.put_or_sum(CHANNEL_EXCHANGES, &exchanges, sums.messages.now)
            .await;
        self.put_or_sum(CHANNEL_QUEUES, &queues, sums.messages.now)
            .await;
        self.put_or_sum(PUBLISHED, &routes, self.node.queues.messages)
            .await;
    }

    /// The selected ones of a vhost's `items`, whose exchanges and queues still exist.
    fn named<'a>(
        &'a self,
        vhost: &'a str,
        items: &'a ItemizedCounts,
    ) -> impl Iterator<Item = NamedItem<'a>> {
        let queue = |group: &GroupId| {
            let queue = self
                .catalog
                .queue_by_group(*group)
                .filter(|queue| self.wanted.has_queue(queue))?;
            Some(("queue", queue.name.as_str()))
        };
        let has_vhost = self.wanted.has_vhost(vhost);
        let visible = items
            .iter()
            .filter(move |(item, _)| has_vhost && item.is_visible(vhost, self.catalog));
        visible.filter_map(move |(item, counted)| match item {
            Item::Exchange(name) => Some((Some(("exchange", name.as_str())), None, *counted)),
            Item::Route(name, group) => Some((
                Some(("exchange", name.as_str())),
                Some(queue(group)?),
                *counted,
            )),
            Item::Queue(group) => Some((None, Some(queue(group)?), *counted)),
        })
    }

    async fn logins(&mut self) {
        let sources = self.statistics.login_counts();
        let protocols = self
            .statistics
            .protocol_totals()
            .into_iter()
            .map(|(label, _)| label)
            .chain([HTTP_PROTOCOL_LABEL]);
        let sum = |protocol| {
            (
                labels(&[("protocol", protocol)]),
                Logins::sum_for_protocol(protocol, &sources),
            )
        };
        self.put(LOGINS, &Vec::from_iter(protocols.map(sum))).await;
        if self.wanted.has_each(LOGIN_SOURCES) {
            let labelled = sources.iter().map(
                |(
                    LoginSource {
                        protocol,
                        address,
                        user,
                    },
                    logins,
                )| {
                    (
                        labels(&[
                            ("protocol", protocol),
                            ("remote_address", address),
                            ("username", user),
                        ]),
                        *logins,
                    )
                },
            );
            self.put(LOGIN_SOURCES, &Vec::from_iter(labelled)).await;
        }
    }

    /// Writes the cluster-wide metrics, which are the same on all nodes. Their families must be
    /// requested by name.
    fn metadata(&mut self) {
        let (catalog, wanted, text) = (self.catalog, self.wanted, &mut self.text);
        let vhosts = || {
            catalog
                .vhosts()
                .filter(|vhost| wanted.has_vhost(&vhost.name))
        };
        if wanted.has(&["vhost_status"]) {
            text.metric(
                "rabbitmq_cluster_vhost_status",
                "1: the virtual host is there",
            );
            vhosts().for_each(|vhost| text.series(&labels(&[("vhost", &vhost.name)]), 1));
        }
        let mut put = |name, help, read: &dyn Fn(&Exchange) -> usize| {
            text.metric(name, help);
            for one in vhosts().flat_map(|vhost| catalog.exchanges(&vhost.name)) {
                let labels = labels(&[
                    ("vhost", &one.vhost),
                    ("exchange", &one.name),
                    ("type", one.kind.name()),
                ]);
                text.series(&labels, read(one) as u64);
            }
        };
        if wanted.has(&["exchange_bindings"]) {
            let count = |exchange: &Exchange| {
                catalog
                    .bindings_from(&exchange.vhost, &exchange.name)
                    .count()
            };
            put(
                "rabbitmq_cluster_exchange_bindings",
                "Bindings from the exchange",
                &count,
            );
        }
        if wanted.has(&["exchange_names"]) {
            put(
                "rabbitmq_cluster_exchange_name",
                "1: the exchange is there",
                &|_| 1,
            );
        }
    }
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
