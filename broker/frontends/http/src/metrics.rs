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
use std::rc::Rc;

use warren_directory::statistics::{SampleRanges, Statistics};
use warren_machines::metadata::Catalog;
use warren_operations::cluster::redundancy;
use warren_operations::node::facts;

use self::families::{NODE, Node, Table};
use self::selection::Endpoint;
pub(super) use self::selection::{ScrapeKey, Selection};
use self::text::{Number, Text};
use super::Api;
use super::body::ChunkSink;
use super::cache::UNCACHED_QUEUES_MAX;
use super::response::{Handled, Response};

mod bridges;
mod clients;
mod families;
#[cfg(feature = "mqtt")]
mod mqtt;
mod node;
mod queues;
mod selection;
mod text;
mod topology;

/// Renders the selected metrics. Per-object scrapes of many queues are cached and rendered one at a
/// time.
pub(super) async fn write(api: Rc<Api>, wanted: Selection, outlet: ChunkSink) -> Handled {
    let queues = api.broker.own_statistics().queue_totals().gauges.queues;
    if !wanted.per_object || queues <= UNCACHED_QUEUES_MAX as u64 {
        return render(api, wanted, outlet).await;
    }

    let key = wanted.key();
    let in_turn = async {
        let _turn = api.caches.scraping.lock().await;
        Box::pin(render(api.clone(), wanted, outlet.clone())).await
    };
    api.caches.scrapes.get(key, &outlet, in_turn).await
}

async fn render(api: Rc<Api>, mut wanted: Selection, outlet: ChunkSink) -> Handled {
    let broker = &api.broker;
    let catalog = broker.catalog();
    wanted.find_queues(&catalog).await?;

    let statistics = broker.own_statistics();
    let node = Node {
        broker: broker.clone(),
        sums: statistics.node_totals(SampleRanges::default()),
        queues: statistics.queue_totals(),
        facts: facts::own_facts(broker),
        redundancy: redundancy::redundancy(broker),
    };
    let mut scrape = Scrape {
        node: &node,
        catalog: &catalog,
        statistics,
        wanted: &wanted,
        text: Text::new(wanted.endpoint.prefix(), outlet),
    };

    scrape.write_identity();
    scrape.write_each(NODE, &[(String::new(), &node)]).await;
    match wanted.endpoint {
        Endpoint::Detailed => scrape.write_topology(),
        Endpoint::MemoryBreakdown => scrape.write_memory(),
        Endpoint::Aggregated | Endpoint::PerObject => {
            scrape.write_ungrouped().await;
            scrape.write_bridges().await;
        }
    }
    scrape.write_queues().await;
    scrape.write_exchanges().await;
    scrape.write_routes().await;
    scrape.write_connections().await;
    scrape.write_channels().await;
    scrape.write_logins().await;
    Ok(Response::text(scrape.text.end()))
}

/// An object, after the formatted labels of its series.
type Labelled<T> = (String, T);

/// A scrape in progress. The modules of this one add the methods for each kind of object.
struct Scrape<'a> {
    node: &'a Node,
    catalog: &'a Catalog,
    statistics: &'a Statistics,
    wanted: &'a Selection,
    text: Text,
}

impl Scrape<'_> {
    /// Writes the selected metrics of a table, with a series for each object.
    async fn write_each<T>(&mut self, table: Table<T>, objects: &[Labelled<impl Borrow<T>>]) {
        for metric in self.wanted.metrics_of(table) {
            self.text.metric(metric.name, metric.help);
            for (labels, object) in objects {
                let value = (metric.read)(object.borrow());
                self.text.series_of("", labels, value);
                self.text.pass_on().await;
            }
        }
    }

    /// Like [`Self::write_each`], but an aggregated scrape gets only the series of `sum`.
    async fn write_each_or_sum<T>(&mut self, table: Table<T>, objects: &[Labelled<T>], sum: T) {
        if self.wanted.per_object {
            self.write_each(table, objects).await;
        } else {
            self.write_each(table, &[(String::new(), sum)]).await;
        }
    }

    /// Like [`Self::write_each`], but an aggregated scrape gets one series, which `combine` makes of
    /// the objects' values.
    async fn write_each_or_combined<T>(
        &mut self,
        table: Table<T>,
        objects: &[Labelled<T>],
        combine: fn(u64, u64) -> u64,
    ) {
        if self.wanted.per_object {
            return self.write_each(table, objects).await;
        }

        for metric in self.wanted.metrics_of(table) {
            let mut combined = 0;
            for (_, object) in objects {
                if let Number::Integer(value) = (metric.read)(object) {
                    combined = combine(combined, value);
                }
            }
            self.text.metric(metric.name, metric.help);
            self.text.series("", combined);
        }
    }
}
