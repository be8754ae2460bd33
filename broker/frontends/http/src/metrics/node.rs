//! The metrics of the node as a whole: its identity, its memory, its peers and its message counters.

use std::collections::BTreeMap;

use warren_directory::statistics::{ProtocolTotals, SIZE_BUCKET_BOUNDS};
use warren_model::RABBITMQ_VERSION;
use warren_operations::node::about::{ERLANG_VERSION, cluster_name};
use warren_operations::node::certificates::own_certificates;

use super::Scrape;
use super::families::{DEAD_LETTERED, DELIVERED, PROTOCOLS};
use super::queues::QUEUE_TYPES;
use super::text::{Number, labels};

/// The `le` labels for the buckets of [`SIZE_BUCKET_BOUNDS`], and `+Inf`. Dashboards compare them
/// as text.
const SIZE_LABELS: [&str; SIZE_BUCKET_BOUNDS.len() + 1] = [
    "100.0", "1000.0", "10000.0", "100000.0", "1e+06", "1e+07", "5e+07", "1e+08", "+Inf",
];
/// RabbitMQ's names for dead-letter strategies, indexed like the arrays in the statistics.
const STRATEGIES: [&str; 3] = ["disabled", "at_most_once", "at_least_once"];
/// Erlang's code for a distribution link that is up.
const LINK_IS_UP: u64 = 3;

impl Scrape<'_> {
    /// Writes `identity_info` and `build_info`. Every dashboard joins on them, so each must appear
    /// exactly once.
    pub(super) fn write_identity(&mut self) {
        let broker = &self.node.broker;
        let identity = labels(&[
            ("rabbitmq_node", broker.own_name()),
            ("rabbitmq_cluster", &cluster_name(broker)),
            ("rabbitmq_cluster_permanent_id", self.catalog.cluster_id()),
            ("rabbitmq_endpoint", self.wanted.endpoint.name()),
        ]);
        self.text
            .metric("rabbitmq_identity_info", "The node and its cluster");
        self.text.series(&identity, 1);

        let build = labels(&[
            ("rabbitmq_version", RABBITMQ_VERSION),
            ("prometheus_plugin_version", RABBITMQ_VERSION),
            ("prometheus_client_version", env!("CARGO_PKG_VERSION")),
            ("erlang_version", ERLANG_VERSION),
            ("product_name", "RabbitMQ"),
            ("product_version", RABBITMQ_VERSION),
        ]);
        self.text.metric("rabbitmq_build_info", "The version");
        self.text.series(&build, 1);
    }

    pub(super) fn write_memory(&mut self) {
        for part in &self.node.facts.memory_parts {
            // RabbitMQ's metrics name the categories differently than its HTTP API.
            let category = match part.name.as_str() {
                "connection_readers" => "client_connection_reader",
                "connection_writers" => "client_connection_writer",
                "connection_channels" => "client_connection_channel",
                "msg_index" => "message_index",
                other => other,
            };
            let name = format!("memory_{category}_bytes");
            self.text.metric(&name, "A part of the resident memory");
            self.text.series("", part.bytes);
        }
    }

    /// Writes the metrics of no family: waits, peers, and the message counters by protocol, queue
    /// type and size.
    pub(super) async fn write_ungrouped(&mut self) {
        self.text
            .append(&warren_directory::metrics::prometheus_text());
        self.write_peers();
        self.write_certificates();

        let protocols = self.statistics.protocol_totals();
        self.write_message_sizes(&protocols);
        #[cfg(feature = "mqtt")]
        self.write_mqtt_stores().await;
        self.write_message_counters(&protocols).await;
        self.write_dead_letters().await;
    }

    fn write_certificates(&mut self) {
        let mut seconds_by_file = BTreeMap::new();
        for certificate in own_certificates(&self.node.broker) {
            seconds_by_file.insert(certificate.file, certificate.expires_in);
        }

        let help = "Time until a certificate that the node presents expires; negative afterwards";
        self.text.metric("warren_certificate_expiry_seconds", help);
        for (file, seconds) in seconds_by_file {
            let value = Number::Float(seconds as f64);
            self.text.series_of("", &labels(&[("file", &file)]), value);
        }
    }

    fn write_peers(&mut self) {
        let help = "3 for each node that this one hears";
        self.text.metric("erlang_vm_dist_node_state", help);
        for peer in self.node.broker.running() {
            if peer != self.node.facts.name {
                self.text.series(&labels(&[("peer", &peer)]), LINK_IS_UP);
            }
        }
    }

    fn write_message_sizes(&mut self, protocols: &[(&str, ProtocolTotals)]) {
        let help = "Payload of messages from publishers";
        self.text.metric("message_size_bytes", help);
        for (protocol, totals) in protocols {
            // Prometheus' buckets are cumulative.
            let mut count = 0;
            for (bound, in_bucket) in SIZE_LABELS.iter().zip(totals.counters.size_histogram) {
                count += in_bucket;
                let bucket = labels(&[("protocol", protocol), ("le", bound)]);
                self.text.series_of("_bucket", &bucket, count.into());
            }

            let whole = labels(&[("protocol", protocol)]);
            self.text.series_of("_count", &whole, count.into());
            self.text
                .series_of("_sum", &whole, totals.counters.body_bytes.into());
        }
    }

    #[cfg(feature = "mqtt")]
    async fn write_mqtt_stores(&mut self) {
        let stores = warren_operations::protocols::mqtt::store::own_totals(&self.node.broker).await;
        for metric in super::mqtt::METRICS {
            self.text.metric(metric.name, metric.help);
            if self.wanted.per_object {
                for store in &stores {
                    let labels = labels(&[("vhost", &store.vhost)]);
                    self.text.series(&labels, (metric.read)(store));
                }
            } else {
                let combined = stores.iter().map(metric.read).fold(0, metric.combine);
                self.text.series("", combined);
            }
        }
    }

    async fn write_message_counters(&mut self, protocols: &[(&str, ProtocolTotals)]) {
        let mut by_protocol = Vec::new();
        let mut by_queue_type = Vec::new();
        for (protocol, totals) in protocols {
            by_protocol.push((labels(&[("protocol", protocol)]), *totals));
            for (kind, delivered) in QUEUE_TYPES.iter().zip(totals.counters.by_queue_kind) {
                let labels = labels(&[("protocol", protocol), ("queue_type", kind)]);
                by_queue_type.push((labels, delivered));
            }
        }
        self.write_each(PROTOCOLS, &by_protocol).await;
        self.write_each(DELIVERED, &by_queue_type).await;
    }

    async fn write_dead_letters(&mut self) {
        let mut counters = Vec::new();
        for (kind, by_strategy) in QUEUE_TYPES.iter().zip(self.statistics.dead_lettered()) {
            for (strategy, counted) in STRATEGIES.iter().zip(by_strategy) {
                let labels = labels(&[("queue_type", kind), ("dead_letter_strategy", strategy)]);
                counters.push((labels, counted));
            }
        }
        self.write_each(DEAD_LETTERED, &counters).await;
    }
}
