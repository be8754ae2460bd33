//! The handle through which a node's threads read its copy of the metadata, without asking other
//! nodes.
//!
//! The metadata's replica publishes a [`Catalog`] after each apply. A [`View`] gives readers the
//! latest one, and tells them whether it is recent enough to be used.
//!
//! A node that makes a change normally confirms it to the client only when all reachable nodes have
//! applied it. It does not wait for a *lagging* node. The lagging node instead makes its own
//! clients wait until it has caught up. If it is too far behind, it abandons that wait, and serves
//! them from its stale catalog.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwap;
use warren_proto::{GroupId, NodeId};

use super::catalog::Catalog;
use super::lease::ReadLease;
use super::objects::{Exchange, Queue, User, Vhost};
use super::permission::Permission;

/// A handle to the latest published [`Catalog`]. Clones see the same catalog; any thread may read
/// at any time.
#[derive(Clone, Default)]
pub struct View {
    catalog: Arc<ArcSwap<Catalog>>,
    lag: Arc<ApplyLag>,
    read_lease: Arc<ReadLease>,
}

/// What this node knows about nodes that are slow to apply changes, itself included. It is not
/// replicated.
#[derive(Default)]
struct ApplyLag {
    /// The log index up to which other nodes have confirmed changes to their clients without
    /// waiting for this node to apply them.
    required_index: AtomicU64,
    /// The log index that the published catalog has reached.
    applied_index: AtomicU64,
    /// The log index up to which this node's clients no longer wait for the catalog, because the
    /// node is too far behind.
    wait_abandoned_index: AtomicU64,
    /// The other nodes that are lagging.
    lagging_peers: ArcSwap<Vec<NodeId>>,
}

impl View {
    /// A view of empty metadata.
    pub fn new() -> Self {
        Self::default()
    }

    /// A view of empty metadata for a node of a cluster, which does not hold its read lease yet.
    /// `now_ms` is a monotonic clock that goes on while the process is frozen.
    pub fn with_clock(now_ms: fn() -> u64) -> Self {
        Self {
            read_lease: Arc::new(ReadLease::new(now_ms)),
            ..Self::default()
        }
    }

    /// The current catalog, for several reads that must be consistent.
    #[inline]
    pub fn catalog(&self) -> Arc<Catalog> {
        self.catalog.load_full()
    }

    /// Replaces the catalog. Only the code that runs the metadata machine calls this.
    pub fn publish(&self, catalog: Catalog) {
        self.catalog.store(Arc::new(catalog));
    }

    /// The log index that [`View::applied_index`] must reach before a request that arrives now may
    /// use the catalog. Other nodes have confirmed changes up to this index to their clients,
    /// without waiting for this node to apply them.
    #[inline]
    pub fn required_index(&self) -> u64 {
        self.lag.required_index.load(Ordering::Acquire)
    }

    /// The log index that the catalog has reached. Call this before reading the catalog.
    #[inline]
    pub fn applied_index(&self) -> u64 {
        self.lag.applied_index.load(Ordering::Acquire)
    }

    /// The log index that counts as applied for clients' requests, which wait until it is at least
    /// [`View::required_index`]. It is the catalog's applied index, or a later one if this node has
    /// [abandoned the wait](View::abandon_catch_up_wait) for that. Messages that are already
    /// confirmed wait for [`View::applied_index`] instead, without a time limit.
    #[inline]
    pub fn serving_index(&self) -> u64 {
        self.applied_index()
            .max(self.lag.wait_abandoned_index.load(Ordering::Acquire))
    }

    /// Whether this node has stopped waiting to catch up, and serves clients from a catalog that
    /// lacks changes which other nodes have already confirmed. Call this before reading the
    /// catalog.
    #[inline]
    pub fn is_serving_stale_catalog(&self) -> bool {
        self.lag.wait_abandoned_index.load(Ordering::Acquire) > self.applied_index()
    }

    /// This node's read lease: the time for which it may route by its own copy of the metadata.
    #[inline]
    pub fn read_lease(&self) -> &ReadLease {
        &self.read_lease
    }

    /// Lets clients proceed without the changes up to the current [required
    /// index](View::required_index), because this node is too far behind.
    pub fn abandon_catch_up_wait(&self) {
        self.lag
            .wait_abandoned_index
            .store(self.required_index(), Ordering::Release);
    }

    /// Sets [`View::required_index`] and [`View::applied_index`].
    pub fn set_log_indexes(&self, required: u64, reached: u64) {
        self.lag.applied_index.store(reached, Ordering::Release);
        self.lag.required_index.store(required, Ordering::Release);
    }

    /// The other nodes that were slow to apply this node's latest change, or have reported a hung
    /// or very slow disk since.
    pub fn lagging_peers(&self) -> Arc<Vec<NodeId>> {
        self.lag.lagging_peers.load_full()
    }

    /// Adds `peer` to the [lagging peers](View::lagging_peers), or removes it from them.
    pub fn set_peer_lagging(&self, peer: NodeId, is_lagging: bool) {
        let current = self.lagging_peers();
        if current.contains(&peer) == is_lagging {
            return;
        }

        let mut peers = current.to_vec();
        if is_lagging {
            peers.push(peer);
        } else {
            peers.retain(|other| *other != peer);
        }
        self.lag.lagging_peers.store(Arc::new(peers));
    }

    /// Whether the latest catalog has this vhost.
    pub fn vhost_exists(&self, vhost: &str) -> bool {
        self.catalog.load().vhost(vhost).is_some()
    }

    /// Looks up a vhost in the latest catalog.
    pub fn vhost(&self, vhost: &str) -> Option<Arc<Vhost>> {
        self.catalog.load().vhost(vhost).cloned()
    }

    /// Looks up a user in the latest catalog.
    pub fn user(&self, name: &str) -> Option<Arc<User>> {
        self.catalog.load().user(name).cloned()
    }

    /// The permissions of `user` in `vhost`. With `None` the user may not even connect to it.
    pub fn permission(&self, user: &str, vhost: &str) -> Option<Arc<Permission>> {
        self.catalog.load().permission(user, vhost).cloned()
    }

    /// Looks up an exchange in the latest catalog.
    pub fn exchange(&self, vhost: &str, name: &str) -> Option<Arc<Exchange>> {
        self.catalog.load().exchange(vhost, name).cloned()
    }

    /// Looks up a queue by its name in the latest catalog. Hidden queues are not found.
    pub fn queue(&self, vhost: &str, name: &str) -> Option<Arc<Queue>> {
        self.catalog.load().queue(vhost, name).cloned()
    }

    /// Looks up a queue by its group id in the latest catalog. This also finds hidden queues, and
    /// deleted ones that still forward dead-lettered messages.
    pub fn queue_by_group(&self, group: GroupId) -> Option<Arc<Queue>> {
        self.catalog.load().queue_by_group(group).cloned()
    }

    /// A number that increases whenever a route may have changed. A cached route is valid as long
    /// as this version stays the same.
    #[inline]
    pub fn routing_version(&self) -> u64 {
        self.catalog.load().routing_version()
    }
}
