//! A channel's message counts, itemized by exchange and queue.
//!
//! A channel collects [`ItemizedCounts`] between reports, and the node adds them to its own. Both
//! are bounded: beyond the limit, new combinations are not itemized. Totals are counted elsewhere
//! and are always complete.
//!
//! An *item* is an exchange, a queue, or a *route*: a pair of an exchange and a queue that it has
//! routed to.

use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};
use warren_cluster::GroupId;
use warren_machines::metadata::Catalog;
use warren_model::name::ExchangeName;

use super::metrics::{Messages, MetricGroup as _};

/// Counts the entries of several [`ItemizedCounts`], to keep their total within the limit `MAX`.
#[derive(Debug, Default)]
pub(super) struct ItemQuota<const MAX: usize> {
    used_count: usize,
}

/// Limits the per-exchange and per-queue counters of one connection between two reports.
pub(super) type SessionQuota = ItemQuota<4_096>;
/// Limits the per-exchange and per-queue counters of a node.
pub(super) type NodeQuota = ItemQuota<100_000>;

impl<const MAX: usize> ItemQuota<MAX> {
    /// Subtracts the entries of `items` from the count, so that other entries can be added. The
    /// caller then drops `items`.
    pub(super) fn release(&mut self, items: &ItemizedCounts) {
        self.used_count = self.used_count.saturating_sub(items.counters.len());
    }
}

/// The exchange, route or queue that a set of message counters belongs to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Item {
    /// Publishes to an exchange, and their outcomes.
    Exchange(ExchangeName),
    /// Publishes to an exchange that were routed to a queue.
    Route(ExchangeName, GroupId),
    /// Deliveries, gets and acks of a queue.
    Queue(GroupId),
}

impl Item {
    /// Whether the exchange and queue that this item names exist, and the queue is shown in
    /// listings.
    pub fn is_visible(&self, vhost: &str, catalog: &Catalog) -> bool {
        let has_exchange = |name: &str| name.is_empty() || catalog.exchange(vhost, name).is_some();
        let has_queue = |group| {
            catalog
                .queue_by_group(group)
                .is_some_and(|queue| queue.is_listed())
        };
        match self {
            Self::Exchange(name) => has_exchange(name.as_str()),
            Self::Route(name, group) => has_queue(*group) && has_exchange(name.as_str()),
            Self::Queue(group) => has_queue(*group),
        }
    }
}

/// Message counters by exchange, route and queue, without history.
#[derive(Clone, Debug, Default)]
pub struct ItemizedCounts {
    counters: FxHashMap<Item, Messages>,
}

impl ItemizedCounts {
    /// Each exchange, route and queue with its counters, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = (&Item, &Messages)> {
        self.counters.iter()
    }

    /// Adds to the message counters of an exchange, route or queue. One that has no counters yet is
    /// skipped if `MAX` others are tracked already.
    pub(super) fn add_counts<const MAX: usize>(
        &mut self,
        item: &Item,
        counts: &Messages,
        quota: &mut ItemQuota<MAX>,
    ) {
        if let Some(sum) = self.counters.get_mut(item) {
            sum.add(counts);
        } else if quota.used_count < MAX && *counts != Messages::default() {
            quota.used_count += 1;
            self.counters.insert(item.clone(), *counts);
        }
    }

    /// Adds the [`Item::Route`] entries of `other`.
    pub(super) fn add_route_counts<const MAX: usize>(
        &mut self,
        other: &Self,
        quota: &mut ItemQuota<MAX>,
    ) {
        for (item, counts) in other.iter() {
            if matches!(item, Item::Route(..)) {
                self.add_counts(item, counts, quota);
            }
        }
    }

    /// Drops the entries of deleted exchanges and of deleted or hidden queues.
    pub(super) fn prune(&mut self, vhost: &str, catalog: &Catalog, quota: &mut NodeQuota) {
        quota.release(self);
        self.counters
            .retain(|item, _| item.is_visible(vhost, catalog));
        self.counters.shrink_to(2 * self.counters.len());
        quota.used_count += self.counters.len();
    }
}
