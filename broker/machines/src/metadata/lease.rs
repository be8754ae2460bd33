//! A node's read lease on the metadata. While a node holds it, no other node answers a change
//! without telling this one.
//!
//! A node without the lease may lack a binding that a client was told of, so it must not confirm
//! what it routes.

use std::sync::atomic::{AtomicU64, Ordering};

/// Only the node's metadata replica changes it. The default is held for ever, and all its routes
/// are in force.
pub struct Lease {
    now_ms: fn() -> u64,
    until_ms: AtomicU64,
    /// When the replica noticed that the lease had ended; `u64::MAX` before that.
    lost_ms: AtomicU64,
    /// See [`Lease::is_in_force`].
    routing_version: AtomicU64,
}

impl Default for Lease {
    fn default() -> Self {
        Self {
            until_ms: u64::MAX.into(),
            routing_version: u64::MAX.into(),
            ..Self::new(|| 0)
        }
    }
}

impl Lease {
    /// No lease is granted for longer. It is the same on all nodes, because a node forgets its
    /// grants when it restarts.
    pub const LENGTH_MS_MAX: u64 = 2_000;

    /// A lease that is not held yet.
    pub(super) fn new(now_ms: fn() -> u64) -> Self {
        Self {
            now_ms,
            until_ms: 0.into(),
            lost_ms: u64::MAX.into(),
            routing_version: 0.into(),
        }
    }

    /// Must be read before the catalog.
    #[inline]
    pub fn is_held(&self) -> bool {
        self.now_ms() < self.until_ms.load(Ordering::Acquire)
    }

    /// For how long the node has tried to get the lease back. The time in which it was frozen
    /// before does not count.
    pub fn lost_for_ms(&self) -> u64 {
        self.now_ms()
            .saturating_sub(self.lost_ms.load(Ordering::Acquire))
    }

    /// Whether every node that holds a lease is known to route by this routing version, or by a
    /// later one.
    pub fn is_in_force(&self, routing_version: u64) -> bool {
        routing_version <= self.routing_version.load(Ordering::Acquire)
    }

    /// Records that a barrier for this routing version has ended.
    pub fn put_in_force(&self, routing_version: u64) {
        self.routing_version
            .fetch_max(routing_version, Ordering::Release);
    }

    /// The clock of [`Lease::hold_until`].
    pub fn now_ms(&self) -> u64 {
        (self.now_ms)()
    }

    /// A time in the past ends the lease.
    pub fn hold_until(&self, until_ms: u64) {
        let now_ms = self.now_ms();
        let lost_ms = if now_ms < until_ms {
            u64::MAX
        } else {
            self.lost_ms.load(Ordering::Acquire).min(now_ms)
        };
        self.lost_ms.store(lost_ms, Ordering::Release);
        self.until_ms.store(until_ms, Ordering::Release);
    }
}
