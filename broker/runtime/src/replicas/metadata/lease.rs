//! Renews this node's [read lease](warren_core::metadata::Lease) on the metadata, and grants those of other nodes.
//!
//! A node holds its lease while a majority of the voters has granted it. A barrier that leaves a node out is relayed by a
//! majority too. So one voter is in both: it waits for that node until its grant has ended, and its next grant demands
//! the change.

use std::collections::BTreeMap;

use warren_cluster::NodeId;
use warren_proto::node::{LeaseGrant, LeaseRequest, node_message::Kind};

use super::MetadataReplica;

/// All times are on the lease's clock.
#[derive(Default)]
pub(super) struct Leases {
    /// Until when each voter has granted this node's lease.
    held: BTreeMap<NodeId, u64>,
    given: BTreeMap<NodeId, Given>,
    /// What an earlier incarnation of this node may have given to any node. `None` until this one has joined.
    inherited: Option<Given>,
}

#[derive(Clone, Copy)]
struct Given {
    until_ms: u64,
    /// The highest log index of a barrier that has ended without the node.
    skipped: u64,
}

impl Leases {
    fn given(&mut self, node: NodeId) -> Option<&mut Given> {
        Some(self.given.entry(node).or_insert(self.inherited?))
    }

    pub(super) fn skip(&mut self, node: NodeId, index: u64) {
        if let Some(given) = self.given(node) {
            given.skipped = given.skipped.max(index);
        }
    }
}

impl MetadataReplica {
    /// A lease outlasts any delay that does not make a node unreachable.
    fn lease_ms(&self) -> u64 {
        2 * self.setup.silence_ms
    }

    fn lease_clock_ms(&self) -> u64 {
        self.setup.client.view().lease().now_ms()
    }

    /// Called when this incarnation has published all changes before its announcement.
    pub(super) fn begin_leases(&mut self) {
        let until_ms = self.lease_clock_ms() + self.lease_ms();
        self.leases.inherited = Some(Given { until_ms, skipped: self.published.max(self.barriers.asked) });
        self.renew_lease();
    }

    /// Whether that node may rely on a grant of this one.
    pub(super) fn has_granted(&self, node: NodeId) -> bool {
        let given = self.leases.given.get(&node).copied().or(self.leases.inherited);
        given.is_none_or(|given| self.lease_clock_ms() <= given.until_ms)
    }

    pub(super) fn lease_asked(&mut self, node: NodeId, LeaseRequest { length_ms, until_ms }: LeaseRequest) {
        let now_ms = self.lease_clock_ms();
        if self.is_live(node)
            && let Some(given) = self.leases.given(node)
        {
            given.until_ms = given.until_ms.max(now_ms.saturating_add(length_ms));
            self.setup.directory.tell(node, Kind::LeaseGrant(LeaseGrant { until_ms, index: given.skipped }));
        }
    }

    pub(super) fn lease_granted(&mut self, node: NodeId, LeaseGrant { until_ms, index }: LeaseGrant) {
        // A later end was asked for by an earlier incarnation, whose clock was ahead.
        if index <= self.published && until_ms <= self.lease_clock_ms() + self.lease_ms() {
            let held = self.leases.held.entry(node).or_default();
            *held = until_ms.max(*held);
            self.update_lease();
        }
    }

    /// Asks the voters again once a quarter of the lease has passed. Called at each tick.
    pub(super) fn renew_lease(&mut self) {
        let length_ms = self.lease_ms();
        let until_ms = self.lease_clock_ms() + length_ms;
        if self.leases.inherited.is_some() && self.update_lease() <= until_ms - length_ms / 4 {
            for voter in self.shell.core().members().iter().filter(|voter| self.hears(**voter)) {
                self.setup.directory.tell(*voter, Kind::LeaseRequest(LeaseRequest { length_ms, until_ms }));
            }
        }
    }

    /// Sets the lease to the time until which a majority has granted it, and returns that time.
    fn update_lease(&self) -> u64 {
        let own = self.setup.io.node;
        let end = |voter| if voter == own { u64::MAX } else { self.leases.held.get(&voter).copied().unwrap_or(0) };
        let mut ends = Vec::from_iter(self.shell.core().members().iter().copied().map(end));
        ends.sort_unstable_by(|one, other| other.cmp(one));
        // Barriers ignore a node that is marked down.
        let until_ms = ends.get(ends.len() / 2).copied().filter(|_| self.joined && self.is_live(own)).unwrap_or(0);
        self.setup.client.view().lease().hold_until(until_ms);
        until_ms
    }
}
