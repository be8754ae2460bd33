//! Renews this node's [read lease](warren_machines::metadata::ReadLease) on the metadata, and
//! grants those of other nodes.
//!
//! A node holds its lease while a majority of the voters has granted it. A barrier that leaves a
//! node out is passed by a majority too. So one voter is in both: the barrier waits until that
//! voter's last grant has ended, and its next grant demands the change. No verdict of the failure
//! detector is trusted, because a firewall can make a node look dead.

use std::collections::BTreeMap;

use warren_cluster::NodeId;
use warren_machines::metadata::ReadLease;
use warren_proto::node::{LeaseGrant, LeaseRequest, OpenGrant, node_message::Kind};

use super::MetadataReplica;

/// Changes wait this long for a node that is killed. It is renewed every second tick, and outlasts
/// one lost renewal.
const LENGTH_MS_MIN: u64 = 500;
/// While renewals are in time, each tick shortens the lease by this fraction: from the longest to
/// the shortest in 4 s.
const DECAY: u64 = 32;

/// All times are on the lease's clock.
pub(super) struct Leases {
    /// What this node asks for. It doubles whenever a renewal is late, as on a long link or under
    /// load.
    length_ms: u64,
    /// Until when each voter has granted this node's lease.
    held: BTreeMap<NodeId, u64>,
    /// The grants that demand a change which this node has not published yet.
    pending: Vec<(NodeId, LeaseGrant)>,
    /// Until when this node has granted each other node's lease.
    given: BTreeMap<NodeId, u64>,
    /// Until when an earlier incarnation of this node may have granted any lease.
    inherited_ms: u64,
}

impl Leases {
    pub(super) fn new(now_ms: u64) -> Self {
        let (held, pending, given) = Default::default();
        Self {
            length_ms: LENGTH_MS_MIN,
            held,
            pending,
            given,
            inherited_ms: now_ms + ReadLease::LENGTH_MS_MAX,
        }
    }

    /// This node's grants that have not ended.
    pub(super) fn open_grants(&self, now_ms: u64) -> Vec<OpenGrant> {
        let all = self
            .given
            .iter()
            .chain([(&OpenGrant::ANY_NODE, &self.inherited_ms)]);
        all.filter_map(|(&node, until_ms)| {
            Some(OpenGrant {
                node,
                left_ms: until_ms.checked_sub(now_ms)?,
            })
        })
        .collect()
    }
}

impl MetadataReplica {
    pub(super) fn lease_clock_ms(&self) -> u64 {
        self.setup.client.view().lease().now_ms()
    }

    /// A node that has joined has all the changes whose barriers its earlier incarnations have
    /// passed.
    pub(super) fn lease_asked(
        &mut self,
        node: NodeId,
        LeaseRequest {
            length_ms,
            until_ms,
        }: LeaseRequest,
    ) {
        if self.joined && self.is_live(node) && length_ms <= ReadLease::LENGTH_MS_MAX {
            let end_ms = self.lease_clock_ms() + length_ms;
            let given = self.leases.given.entry(node).or_default();
            *given = end_ms.max(*given);
            let index = self.published.max(self.barriers.asked);
            self.setup
                .directory
                .tell(node, Kind::LeaseGrant(LeaseGrant { until_ms, index }));
        }
    }

    pub(super) fn lease_granted(&mut self, node: NodeId, grant: LeaseGrant) {
        // A later end was asked for by an earlier incarnation, whose clock was ahead.
        if grant.until_ms <= self.lease_clock_ms() + ReadLease::LENGTH_MS_MAX {
            self.leases.pending.push((node, grant));
            self.update_lease();
        }
    }

    /// Asks the voters again once a quarter of the lease has passed. Called at each tick.
    pub(super) fn renew_lease(&mut self) {
        if !self.joined {
            return;
        }
        let now_ms = self.lease_clock_ms();
        let length_ms = self.leases.length_ms;
        let left_ms = self.update_lease().saturating_sub(now_ms);
        let next_ms = if left_ms < length_ms / 2 {
            2 * length_ms
        } else {
            length_ms - length_ms / DECAY
        };
        self.leases.length_ms = next_ms.clamp(LENGTH_MS_MIN, ReadLease::LENGTH_MS_MAX);
        if left_ms <= length_ms - length_ms / 4 {
            let request = LeaseRequest {
                length_ms: self.leases.length_ms,
                until_ms: now_ms + self.leases.length_ms,
            };
            for voter in self
                .shell
                .core()
                .members()
                .iter()
                .filter(|voter| self.hears(**voter))
            {
                self.setup
                    .directory
                    .tell(*voter, Kind::LeaseRequest(request));
            }
        }
    }

    /// Sets the lease to the time until which a majority has granted it, and returns that time.
    pub(super) fn update_lease(&mut self) -> u64 {
        // The time until a node has joined does not count as time for which its clients have
        // waited.
        if !self.joined {
            return 0;
        }
        let own = self.setup.io.node;
        let now_ms = self.lease_clock_ms();
        let Leases { held, pending, .. } = &mut self.leases;
        pending.retain(|(voter, grant)| {
            if grant.index <= self.published {
                let held = held.entry(*voter).or_default();
                *held = grant.until_ms.max(*held);
            }
            grant.index > self.published && grant.until_ms > now_ms
        });
        let end = |voter| {
            if voter == own {
                u64::MAX
            } else {
                held.get(&voter).copied().unwrap_or(0)
            }
        };
        let mut ends = Vec::from_iter(self.shell.core().members().iter().copied().map(end));
        ends.sort_unstable_by(|one, other| other.cmp(one));
        let until_ms = ends
            .get(ends.len() / 2)
            .copied()
            .filter(|_| self.is_live(own))
            .unwrap_or(0);
        self.setup.client.view().lease().hold_until(until_ms);
        until_ms
    }
}
