//! The memory that a node holds for its clients, and its limit.
//!
//! Each connection has limits of its own, but many connections together could still fill the node.
//! Above the node's limit, those that hold more than an equal part of it are slowed down or closed;
//! the others notice nothing.
//!
//! Memory that cannot be reclaimed, such as deliveries in the output, is rationed earlier: see
//! [`HeldMemory::fair_share_bytes`].

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use prometheus::IntGauge;

use crate::metrics::METRICS;

/// Connections that hold fewer bytes than this are not counted when the node's limit is divided
/// into shares.
const LARGE_HOLDER_BYTES_MIN: usize = 64 << 10;

/// The kinds of memory that a node limits. Each has a [`NodeMemory`] of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Budget {
    /// Input from clients, whether complete messages or parts, that queues have not applied yet.
    Input,
    /// Publishes on their way to queues. [`Budget::Input`] counts the same bytes.
    InFlight,
    /// Output that clients have not read yet.
    Output,
    /// Channels, consumers, unsettled deliveries and cached routes.
    Channels,
    /// Memory that only makes deliveries faster: the copies of their indexes that leaders need to
    /// deliver messages before the commit, and the large sub-entries that streams have
    /// decompressed.
    PreviewMachines,
    /// The messages that transient queues have not paged out.
    TransientQueues,
}

impl Budget {
    /// How many bytes of this budget the process uses.
    pub fn used_bytes(self) -> u64 {
        METRICS
            .budget_used_bytes
            .with_label_values(&[self.metric_label()])
            .get() as u64
    }

    /// The size of this budget in bytes; 0 until the node has set it.
    pub fn limit_bytes(self) -> u64 {
        METRICS
            .budget_limit_bytes
            .with_label_values(&[self.metric_label()])
            .get() as u64
    }

    /// The budget's label in metrics.
    fn metric_label(self) -> &'static str {
        match self {
            Self::Input => "input",
            Self::InFlight => "in_flight",
            Self::Output => "output",
            Self::Channels => "channels",
            Self::PreviewMachines => "previews",
            Self::TransientQueues => "transient",
        }
    }
}

/// The memory that all connections of a node hold together. Clones share the same count.
#[derive(Clone, Debug)]
pub struct NodeMemory(Arc<SharedBudget>);

#[derive(Debug)]
struct SharedBudget {
    /// The limit, in bytes.
    limit_bytes: usize,
    /// The bytes that all connections hold together.
    held_bytes: IntGauge,
    /// The number of connections that hold at least [`LARGE_HOLDER_BYTES_MIN`].
    large_holder_count: AtomicUsize,
}

impl NodeMemory {
    /// Creates an empty count with a limit of `max` bytes.
    pub fn new(max: usize) -> Self {
        Self::with_gauge(
            IntGauge::new("held", "bytes").expect("the name is valid"),
            max,
        )
    }

    /// Creates the counter for one of this process's memory budgets, with a limit of `max` bytes.
    /// Operators see its usage and limit in the metrics.
    pub fn for_budget(budget: Budget, max: usize) -> Self {
        let limit = METRICS
            .budget_limit_bytes
            .with_label_values(&[budget.metric_label()]);
        limit.set(i64::try_from(max).unwrap_or(i64::MAX));
        Self::with_gauge(
            METRICS
                .budget_used_bytes
                .with_label_values(&[budget.metric_label()]),
            max,
        )
    }

    /// How many bytes are held.
    pub fn used_bytes(&self) -> usize {
        self.0.held_bytes()
    }

    /// The limit, in bytes.
    pub fn limit_bytes(&self) -> usize {
        self.0.limit_bytes
    }

    /// Reserves `bytes` until the result is dropped. Returns `None` if they would exceed the limit.
    pub fn try_reserve(&self, bytes: usize) -> Option<HeldMemory> {
        let mut held = HeldMemory::new(self.clone());
        held.set(bytes);
        if held.is_node_above_limit_times(1) {
            return None;
        }
        Some(held)
    }

    /// Creates a count with a limit of `max` bytes, which keeps its total in the gauge `held`.
    fn with_gauge(held_bytes: IntGauge, limit_bytes: usize) -> Self {
        let large_holder_count = AtomicUsize::new(0);
        Self(Arc::new(SharedBudget {
            limit_bytes,
            held_bytes,
            large_holder_count,
        }))
    }
}

impl SharedBudget {
    fn held_bytes(&self) -> usize {
        self.held_bytes.get() as usize
    }

    /// The number of connections among which the limit is divided; at least 1.
    fn share_count(&self) -> usize {
        self.large_holder_count.load(Ordering::Relaxed).max(1)
    }
}

/// What one connection holds of a [`NodeMemory`] budget. Dropping it gives everything back.
#[derive(Debug)]
pub struct HeldMemory {
    node_memory: NodeMemory,
    bytes: usize,
}

impl HeldMemory {
    /// Starts counting one connection's use of the budget `node`, at 0 bytes.
    pub fn new(node_memory: NodeMemory) -> Self {
        Self {
            node_memory,
            bytes: 0,
        }
    }

    /// Sets the number of bytes that the connection holds, and updates the node's total.
    pub fn set(&mut self, bytes: usize) {
        if bytes == self.bytes {
            return;
        }
        let NodeMemory(node) = &self.node_memory;
        node.held_bytes.add(bytes as i64 - self.bytes as i64);

        let was_counted = self.bytes >= LARGE_HOLDER_BYTES_MIN;
        let is_counted = bytes >= LARGE_HOLDER_BYTES_MIN;
        if is_counted && !was_counted {
            node.large_holder_count.fetch_add(1, Ordering::Relaxed);
        } else if was_counted && !is_counted {
            node.large_holder_count.fetch_sub(1, Ordering::Relaxed);
        }
        self.bytes = bytes;
    }

    /// What the connection holds, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// How many bytes a connection may hold; `None` as long as less than half of the node's limit
    /// is used.
    ///
    /// Only an eighth of the limit is divided among the connections, because each keeps the larger
    /// share that it got when there were fewer of them. That way, the shares of hundreds of
    /// connections that arrive one after the other still fit into the second half of the limit.
    pub fn fair_share_bytes(&self) -> Option<usize> {
        let NodeMemory(node) = &self.node_memory;
        if node.held_bytes() <= node.limit_bytes / 2 {
            return None;
        }
        let share = node.limit_bytes / 8 / node.share_count();
        Some(share.max(LARGE_HOLDER_BYTES_MIN))
    }

    /// Whether all connections together hold more than `times` the node's limit.
    pub fn is_node_above_limit_times(&self, times: usize) -> bool {
        let NodeMemory(node) = &self.node_memory;
        node.held_bytes() > node.limit_bytes.saturating_mul(times)
    }

    /// Whether all connections together hold more than a quarter of the node's limit.
    pub fn is_node_above_quarter_limit(&self) -> bool {
        let NodeMemory(node) = &self.node_memory;
        node.held_bytes() > node.limit_bytes / 4
    }

    /// The node's limit, if it is exceeded and this connection holds more than an equal part of it.
    pub fn exceeded_limit(&self) -> Option<usize> {
        let NodeMemory(node) = &self.node_memory;
        let equal_part = (node.limit_bytes / node.share_count()).max(LARGE_HOLDER_BYTES_MIN);
        let is_exceeded = node.held_bytes() > node.limit_bytes && self.bytes > equal_part;
        is_exceeded.then_some(node.limit_bytes)
    }
}

impl Drop for HeldMemory {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn above_the_limit_only_those_with_the_most_are_concerned() {
        let node = NodeMemory::new(10 << 20);
        let mut all: Vec<HeldMemory> = (0..4).map(|_| HeldMemory::new(node.clone())).collect();
        let exceeded = |all: &[HeldMemory]| -> Vec<bool> {
            all.iter()
                .map(|one| one.exceeded_limit().is_some())
                .collect()
        };
        for (one, bytes) in all.iter_mut().zip([1 << 10, 2 << 20, 4 << 20, 3 << 20]) {
            one.set(bytes);
        }
        assert_eq!(
            exceeded(&all),
            [false; 4],
            "10 MiB are allowed, and 1 KiB does not count"
        );
        all[3].set(5 << 20);
        assert_eq!(exceeded(&all), [false, false, true, true]);
        drop(all.pop());
        assert_eq!(exceeded(&all), [false; 3]);
        all.clear();
        assert_eq!(node.0.held_bytes(), 0);
        assert_eq!(node.0.large_holder_count.load(Ordering::Relaxed), 0);
    }
}
