//! A channel's message counts, itemized by exchange and queue.
//!
//! A channel collects [`Deltas`] between reports, and the node adds them to its [`Items`]. Both are bounded: beyond the
//! limit, new combinations are not itemized. Totals are counted elsewhere and are always complete.

use std::sync::Arc;

use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};
use warren_cluster::GroupId;
use warren_core::metadata::Catalog;
use warren_core::name::ExchangeName;

use super::figures::{Figures as _, Messages};

/// The number of entries in all [`Items`] that share the limit `MAX`.
#[derive(Debug, Default)]
pub struct Quota<const MAX: usize>(usize);

/// Limits the per-exchange and per-queue counters of one connection between two reports.
pub type SessionQuota = Quota<4_096>;
/// Limits the per-exchange and per-queue counters of a node.
pub(super) type NodeQuota = Quota<100_000>;

impl<const MAX: usize> Quota<MAX> {
    /// Returns the entries of `items` to the quota. The caller then drops `items`.
    pub(super) fn release(&mut self, items: &Items) {
        self.0 = self.0.saturating_sub(items.0.len());
    }
}

/// The exchange, route or queue that a set of message counters belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Item {
    /// Publishes to an exchange, and their outcomes.
    Exchange(ExchangeName),
    /// Publishes to an exchange that were routed to a queue.
    Route(ExchangeName, GroupId),
    /// Deliveries, gets and acks of a queue.
    Queue(GroupId),
}

impl Item {
    /// Whether the exchange and queue that this item names exist, and the queue is not hidden.
    pub fn is_visible(&self, vhost: &str, catalog: &Catalog) -> bool {
        let has_exchange = |name: &str| name.is_empty() || catalog.exchange(vhost, name).is_some();
        let has_queue = |group| catalog.queue_by_group(group).is_some_and(|queue| !queue.is_hidden());
        match self {
            Self::Exchange(name) => has_exchange(name.as_str()),
            Self::Route(name, group) => has_queue(*group) && has_exchange(name.as_str()),
            Self::Queue(group) => has_queue(*group),
        }
    }
}

/// Message counters by exchange, route and queue, without history.
#[derive(Clone, Debug, Default)]
pub struct Items(FxHashMap<Item, Messages>);

impl Items {
    pub fn iter(&self) -> impl Iterator<Item = (&Item, &Messages)> {
        self.0.iter()
    }

    /// Adds to the message counters of an exchange, route or queue. One that has no counters yet is skipped if `MAX`
    /// others are tracked already.
    pub(super) fn count<const MAX: usize>(&mut self, item: &Item, counted: &Messages, quota: &mut Quota<MAX>) {
        if let Some(known) = self.0.get_mut(item) {
            known.add(counted);
        } else if quota.0 < MAX && *counted != Messages::default() {
            quota.0 += 1;
            self.0.insert(item.clone(), *counted);
        }
    }

    /// Adds the [`Item::Route`] entries of `other`.
    pub(super) fn count_routes<const MAX: usize>(&mut self, other: &Self, quota: &mut Quota<MAX>) {
        for (item, counted) in other.iter().filter(|(item, _)| matches!(item, Item::Route(..))) {
            self.count(item, counted, quota);
        }
    }

    /// Drops the entries of deleted exchanges and of deleted or hidden queues.
    pub(super) fn prune(&mut self, vhost: &str, catalog: &Catalog, quota: &mut NodeQuota) {
        quota.release(self);
        self.0.retain(|item, _| item.is_visible(vhost, catalog));
        self.0.shrink_to(2 * self.0.len());
        quota.0 += self.0.len();
    }

    pub(super) fn row(&self) -> ItemsRow {
        let mut row = ItemsRow::default();
        for (item, counted) in self.iter() {
            match item {
                Item::Exchange(name) => row.publishes.push((String::from(name), *counted)),
                Item::Queue(group) => row.deliveries.push((*group, *counted)),
                Item::Route(..) => {}
            }
        }
        row
    }
}

/// One channel's counts by exchange and by queue, unordered.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ItemsRow {
    pub publishes: Vec<(String, Messages)>,
    pub deliveries: Vec<(GroupId, Messages)>,
}

/// A channel's counts since its last report. The most recently used exchange, targets and queue are counted outside
/// `items`, so that the usual message needs no lookup.
#[derive(Clone, Debug, Default)]
pub(super) struct Deltas {
    items: Items,
    exchange: ExchangeName,
    of_exchange: Messages,
    targets: Arc<[GroupId]>,
    /// Publishes to `exchange` that were routed to `targets`.
    of_targets: u64,
    queue: GroupId,
    of_queue: Messages,
}

impl Deltas {
    /// Counts a publish and returns the counters of its exchange.
    #[inline]
    pub(super) fn publish(
        &mut self,
        exchange: &ExchangeName,
        targets: &Arc<[GroupId]>,
        quota: &mut SessionQuota,
    ) -> &mut Messages {
        if self.exchange != *exchange {
            self.flush_exchange(quota);
            self.exchange = exchange.clone();
        }
        if !Arc::ptr_eq(&self.targets, targets) {
            if self.targets != *targets {
                self.flush_targets(quota);
            }
            self.targets = Arc::clone(targets);
        }
        self.of_targets += 1;
        self.of_exchange.publish += 1;
        &mut self.of_exchange
    }

    pub(super) fn confirm(&mut self, exchange: &ExchangeName, confirm: u64, quota: &mut SessionQuota) {
        if self.exchange == *exchange {
            self.of_exchange.confirm += confirm;
        } else {
            let counted = Messages { confirm, ..Messages::default() };
            self.items.count(&Item::Exchange(exchange.clone()), &counted, quota);
        }
    }

    /// The counters of a queue.
    #[inline]
    pub(super) fn queue(&mut self, group: GroupId, quota: &mut SessionQuota) -> &mut Messages {
        if self.queue != group {
            self.flush_queue(quota);
            self.queue = group;
        }
        &mut self.of_queue
    }

    /// Removes and returns all counts.
    pub(super) fn take(&mut self, quota: &mut SessionQuota) -> Items {
        self.flush_queue(quota);
        self.flush_exchange(quota);
        std::mem::take(&mut self.items)
    }

    fn flush_exchange(&mut self, quota: &mut SessionQuota) {
        let counted = std::mem::take(&mut self.of_exchange);
        self.items.count(&Item::Exchange(self.exchange.clone()), &counted, quota);
        self.flush_targets(quota);
    }

    fn flush_targets(&mut self, quota: &mut SessionQuota) {
        let publish = std::mem::take(&mut self.of_targets);
        if publish == 0 {
            return;
        }
        let counted = Messages { publish, ..Messages::default() };
        for group in self.targets.iter() {
            self.items.count(&Item::Route(self.exchange.clone(), *group), &counted, quota);
        }
    }

    fn flush_queue(&mut self, quota: &mut SessionQuota) {
        let counted = std::mem::take(&mut self.of_queue);
        self.items.count(&Item::Queue(self.queue), &counted, quota);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn combinations_are_counted_separately_up_to_the_quota() {
        let (mut deltas, mut quota) = (Deltas::default(), SessionQuota::default());
        let targets: Arc<[GroupId]> = Arc::new([1, 2]);
        for exchange in ["a", "b", "a"] {
            deltas.publish(&exchange.into(), &targets, &mut quota);
        }
        deltas.confirm(&"b".into(), 1, &mut quota);
        for group in 1..5_000 {
            deltas.queue(group, &mut quota).ack += 1;
        }
        let items = deltas.take(&mut quota).0;
        assert_eq!(items.len(), 4_096);
        assert_eq!(items[&Item::Route("a".into(), 2)].publish, 2);
        assert_eq!(items[&Item::Route("b".into(), 1)].publish, 1);
        assert_eq!(items[&Item::Exchange("b".into())].confirm, 1);
        assert_eq!(items[&Item::Queue(1)].ack, 1);
    }
}
