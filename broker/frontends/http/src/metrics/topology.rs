//! The metrics of virtual hosts and exchanges. They come from the metadata, so they are the same on
//! all nodes, and a scrape must ask for their families by name.

use std::sync::Arc;

use warren_machines::metadata::Exchange;

use super::Scrape;
use super::text::labels;

impl<'a> Scrape<'a> {
    pub(super) fn write_topology(&mut self) {
        if self.wanted.has_any_family(&["vhost_status"]) {
            let help = "1: the virtual host is there";
            self.text.metric("rabbitmq_cluster_vhost_status", help);
            for vhost in self.catalog.vhosts() {
                if self.wanted.has_vhost(&vhost.name) {
                    self.text.series(&labels(&[("vhost", &vhost.name)]), 1);
                }
            }
        }

        if self.wanted.has_any_family(&["exchange_bindings"]) {
            let help = "Bindings from the exchange";
            self.text.metric("rabbitmq_cluster_exchange_bindings", help);
            for exchange in self.selected_exchanges() {
                let count = self
                    .catalog
                    .bindings_from(&exchange.vhost, &exchange.name)
                    .count();
                self.text.series(&exchange_labels(exchange), count as u64);
            }
        }

        if self.wanted.has_any_family(&["exchange_names"]) {
            let help = "1: the exchange is there";
            self.text.metric("rabbitmq_cluster_exchange_name", help);
            for exchange in self.selected_exchanges() {
                self.text.series(&exchange_labels(exchange), 1);
            }
        }
    }

    /// The exchanges of the selected virtual hosts.
    pub(super) fn selected_exchanges(&self) -> Vec<&'a Arc<Exchange>> {
        let catalog = self.catalog;
        catalog
            .vhosts()
            .filter(|vhost| self.wanted.has_vhost(&vhost.name))
            .flat_map(|vhost| catalog.exchanges(&vhost.name))
            .collect()
    }
}

fn exchange_labels(exchange: &Exchange) -> String {
    labels(&[
        ("vhost", &exchange.vhost),
        ("exchange", &exchange.name),
        ("type", exchange.kind.name()),
    ])
}
