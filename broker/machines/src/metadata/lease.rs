//! A node's read lease on the metadata. While a node holds its lease, no other node confirms a
//! metadata change to a client without first telling this node of it.
//!
//! A node without the lease may lack a binding whose creation was already confirmed to a client. So
//! it must not send publisher confirms for the messages that it routes.
//!
//! A *barrier* is a node's wait until the other nodes have a change. The *routing version* grows
//! with each change that may affect routes. It has *propagated* once every node that holds a lease
//! is known to route by that version or a later one.

use std::sync::atomic::{AtomicU64, Ordering};

/// The value of [`ReadLease::lost_at_ms`] until the replica notices that the lease has ended.
const NOT_LOST: u64 = u64::MAX;

/// The time for which this node may route by its copy of the metadata. Only the node's metadata
/// replica changes the lease. The default lease never ends, and treats every routing version as
/// known to all nodes.
pub struct ReadLease {
    now_ms: fn() -> u64,
    /// When the lease ends, on the clock `now_ms`.
    expires_at_ms: AtomicU64,
    /// When the replica noticed that the lease had ended, or [`NOT_LOST`].
    lost_at_ms: AtomicU64,
    /// The latest routing version by which every node that holds a lease is known to route.
    propagated_routing_version: AtomicU64,
}

impl Default for ReadLease {
    fn default() -> Self {
        Self {
            expires_at_ms: u64::MAX.into(),
            propagated_routing_version: u64::MAX.into(),
            ..Self::new(|| 0)
        }
    }
}

impl ReadLease {
    /// The longest time for which a lease is granted. It must be the same on all nodes, because a
    /// node that restarts no longer knows which leases it has granted.
    pub const DURATION_MS_MAX: u64 = 2_000;

    /// A lease that is not held yet.
    pub(super) fn new(now_ms: fn() -> u64) -> Self {
        Self {
            now_ms,
            expires_at_ms: 0.into(),
            lost_at_ms: NOT_LOST.into(),
            propagated_routing_version: 0.into(),
        }
    }

    /// Whether the node holds the lease now. Call this before reading the catalog that is to rely
    /// on it.
    #[inline]
    pub fn is_held(&self) -> bool {
        self.now_ms() < self.expires_at_ms.load(Ordering::Acquire)
    }

    /// For how long the node has been trying to get the lease back; 0 if it has not noticed a loss.
    /// The time counts from when the node noticed the loss, so it leaves out any time for which the
    /// process was frozen before that.
    pub fn ms_since_loss(&self) -> u64 {
        self.now_ms()
            .saturating_sub(self.lost_at_ms.load(Ordering::Acquire))
    }

    /// Whether every node that holds a lease is known to route by this routing version, or by a
    /// later one.
    pub fn is_version_propagated(&self, routing_version: u64) -> bool {
        routing_version <= self.propagated_routing_version.load(Ordering::Acquire)
    }

    /// Records that every node that holds a lease is now known to route by this routing version, or
    /// by a later one. Called when the barrier that waited for those nodes has ended.
    pub fn record_version_propagated(&self, routing_version: u64) {
        self.propagated_routing_version
            .fetch_max(routing_version, Ordering::Release);
    }

    /// The current time on the monotonic clock that [`ReadLease::hold_until`] refers to.
    pub fn now_ms(&self) -> u64 {
        (self.now_ms)()
    }

    /// Sets the time at which the lease ends. A time in the past ends it at once.
    pub fn hold_until(&self, until_ms: u64) {
        let now_ms = self.now_ms();
        let lost_ms = if now_ms < until_ms {
            NOT_LOST
        } else {
            self.lost_at_ms.load(Ordering::Acquire).min(now_ms)
        };
        self.lost_at_ms.store(lost_ms, Ordering::Release);
        self.expires_at_ms.store(until_ms, Ordering::Release);
    }
}
