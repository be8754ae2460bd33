//! The metrics of this node's clients: their connections, channels and logins, and what they have
//! published through exchanges.

use warren_directory::statistics::{
    HTTP_PROTOCOL_LABEL, Item, ItemizedCounts, Logins, Messages, SampleRanges,
};
use warren_operations::clients::{channel_pid, pid};

use super::families::{
    CHANNEL_EXCHANGES, CHANNEL_QUEUES, CHANNELS, CONNECTIONS, EXCHANGES, LOGIN_SOURCES, LOGINS,
    PUBLISHED, QUEUE_EXCHANGES,
};
use super::text::labels;
use super::{Labelled, Scrape};

/// An [`Item`] with the name of its queue.
enum NamedItem<'a> {
    Exchange(&'a str),
    Queue(&'a str),
    Route { exchange: &'a str, queue: &'a str },
}

/// The message counters of channels, by what they have counted.
#[derive(Default)]
struct ChannelItems {
    exchanges: Vec<Labelled<Messages>>,
    queues: Vec<Labelled<Messages>>,
    routes: Vec<Labelled<Messages>>,
}

impl ChannelItems {
    fn add(&mut self, channel: &str, vhost: &str, item: &NamedItem<'_>, counted: Messages) {
        match *item {
            NamedItem::Exchange(exchange) => {
                let labels = labels(&[
                    ("channel", channel),
                    ("vhost", vhost),
                    ("exchange", exchange),
                ]);
                self.exchanges.push((labels, counted));
            }
            NamedItem::Queue(queue) => {
                let labels = labels(&[("channel", channel), ("vhost", vhost), ("queue", queue)]);
                self.queues.push((labels, counted));
            }
            NamedItem::Route { exchange, queue } => {
                let labels = labels(&[
                    ("channel", channel),
                    ("queue_vhost", vhost),
                    ("queue", queue),
                    ("exchange_vhost", vhost),
                    ("exchange", exchange),
                ]);
                self.routes.push((labels, counted));
            }
        }
    }
}

impl Scrape<'_> {
    pub(super) async fn write_exchanges(&mut self) {
        let mut exchanges = Vec::new();
        if self.wanted.needs_objects_of(EXCHANGES) {
            let counted = self
                .statistics
                .exchange_metrics(None, None, SampleRanges::default());
            for exchange in self.selected_exchanges() {
                let key = (exchange.vhost.clone(), exchange.name.clone());
                let messages = counted.get(&key).map(|reading| reading.now);
                let labels = labels(&[("vhost", &exchange.vhost), ("exchange", &exchange.name)]);
                exchanges.push((labels, messages.unwrap_or_default()));
            }
        }

        let sum = self.node.sums.messages.now.into();
        self.write_each_or_sum(EXCHANGES, &exchanges, sum).await;
    }

    /// Writes the metrics for each pair of an exchange and a queue that it has routed to.
    pub(super) async fn write_routes(&mut self) {
        let mut routes = Vec::new();
        if self.wanted.needs_objects_of(QUEUE_EXCHANGES) {
            for (vhost, items) in self.statistics.route_counts() {
                for (item, counted) in self.selected_items(&vhost, &items) {
                    if let NamedItem::Route { exchange, queue } = item {
                        let labels =
                            labels(&[("vhost", &vhost), ("queue", queue), ("exchange", exchange)]);
                        routes.push((labels, counted));
                    }
                }
            }
        }

        let sum = self.node.queues.messages;
        self.write_each_or_sum(QUEUE_EXCHANGES, &routes, sum).await;
    }

    pub(super) async fn write_connections(&mut self) {
        let mut connections = Vec::new();
        if self.wanted.needs_objects_of(CONNECTIONS) {
            for (session, metrics) in self.statistics.connection_metrics() {
                let connection = pid(&self.node.facts.name, session);
                connections.push((labels(&[("channel", &connection)]), metrics));
            }
        }

        let sum = (self.node.sums.traffic.now, self.node.sums.clients);
        self.write_each_or_sum(CONNECTIONS, &connections, sum).await;
    }

    /// Writes the metrics of channels, and their counters for each exchange and queue.
    pub(super) async fn write_channels(&mut self) {
        let needs_items = [CHANNEL_EXCHANGES, CHANNEL_QUEUES, PUBLISHED]
            .iter()
            .any(|table| self.wanted.needs_objects_of(table));

        let mut channels = Vec::new();
        let mut items = ChannelItems::default();
        if needs_items || self.wanted.needs_objects_of(CHANNELS) {
            for open in self.statistics.open_channels(needs_items) {
                let channel = channel_pid(&self.node.facts.name, open.session, open.number.into());
                channels.push((labels(&[("channel", &channel)]), open.gauges));

                let counts = open.items.unwrap_or_default();
                for (item, counted) in self.selected_items(&open.vhost, &counts) {
                    items.add(&channel, &open.vhost, &item, counted);
                }
            }
        }

        let sums = &self.node.sums;
        let routed = self.node.queues.messages;
        self.write_each_or_sum(CHANNELS, &channels, sums.clients)
            .await;
        self.write_each_or_sum(CHANNEL_EXCHANGES, &items.exchanges, sums.messages.now)
            .await;
        self.write_each_or_sum(CHANNEL_QUEUES, &items.queues, sums.messages.now)
            .await;
        self.write_each_or_sum(PUBLISHED, &items.routes, routed)
            .await;
    }

    /// Those of a virtual host's `items` that are selected, and whose exchanges and queues exist.
    fn selected_items<'a>(
        &'a self,
        vhost: &str,
        items: &'a ItemizedCounts,
    ) -> Vec<(NamedItem<'a>, Messages)> {
        let mut selected = Vec::new();
        if !self.wanted.has_vhost(vhost) {
            return selected;
        }
        for (item, counted) in items.iter() {
            if item.is_visible(vhost, self.catalog)
                && let Some(named) = self.name_item(item)
            {
                selected.push((named, *counted));
            }
        }
        selected
    }

    /// Returns `None` if the item's queue is gone, or is not selected.
    fn name_item<'a>(&'a self, item: &'a Item) -> Option<NamedItem<'a>> {
        let queue_name = |group| {
            let queue = self.catalog.queue_by_group(group)?;
            self.wanted.has_queue(queue).then_some(queue.name.as_str())
        };
        Some(match item {
            Item::Exchange(exchange) => NamedItem::Exchange(exchange.as_str()),
            Item::Queue(group) => NamedItem::Queue(queue_name(*group)?),
            Item::Route(exchange, group) => NamedItem::Route {
                exchange: exchange.as_str(),
                queue: queue_name(*group)?,
            },
        })
    }

    pub(super) async fn write_logins(&mut self) {
        let sources = self.statistics.login_counts();
        let served = self.statistics.protocol_totals();
        let protocols = served.iter().map(|(protocol, _)| *protocol);

        let mut by_protocol = Vec::new();
        for protocol in protocols.chain([HTTP_PROTOCOL_LABEL]) {
            let sum = Logins::sum_for_protocol(protocol, &sources);
            by_protocol.push((labels(&[("protocol", protocol)]), sum));
        }
        self.write_each(LOGINS, &by_protocol).await;

        if !self.wanted.needs_objects_of(LOGIN_SOURCES) {
            return;
        }
        let mut by_source = Vec::new();
        for (source, logins) in sources {
            let labels = labels(&[
                ("protocol", &source.protocol),
                ("remote_address", &source.address),
                ("username", &source.user),
            ]);
            by_source.push((labels, logins));
        }
        self.write_each(LOGIN_SOURCES, &by_source).await;
    }
}
