//! Renews this node's [read lease](warren_machines::metadata::ReadLease) on the metadata, and
//! grants those of other nodes.
//!
//! A read lease is the time for which a node may route by its copy of the metadata. A *barrier*
//! holds back the answer to a change until the other nodes have applied it (`barriers.rs`).
//!
//! A node holds its lease while a majority of the voters has granted it. A barrier that ends
//! without this node needs a majority too, so one voter is in both majorities. The barrier waits
//! until that voter's last grant has expired, and the voter's next grant only counts once this node
//! has published the change. No verdict of the failure detector is trusted, because a firewall can
//! make a node look dead.

use std::collections::BTreeMap;

use warren_cluster::NodeId;
use warren_machines::metadata::ReadLease;
use warren_proto::node::{LeaseGrant, LeaseRequest, OpenGrant, node_message::Kind};

use super::MetadataReplica;

/// The shortest length of a read lease. After a node is killed, metadata changes wait this long for
/// its lease to expire. A lease of this length is renewed every second tick, and outlasts one lost
/// renewal.
const LEASE_DURATION_MS_MIN: u64 = 500;
/// While renewals arrive in time, each tick shortens the lease by its length divided by this
/// number. So it shrinks from the longest length to the shortest in 4 s.
const LEASE_DECAY_DIVISOR: u64 = 32;

/// The grants of read leases that this node has received and given. All times are on the lease's
/// clock.
pub(super) struct ReadLeaseGrants {
    /// The length of lease that this node asks for. It doubles whenever a renewal is late, as on a
    /// long link or under load.
    requested_duration_ms: u64,
    /// Until when each voter has granted this node's lease.
    received_grant_deadlines_ms: BTreeMap<NodeId, u64>,
    /// The received grants that do not count yet, because they require a metadata entry that this
    /// node has not published.
    pending_grants: Vec<(NodeId, LeaseGrant)>,
    /// Until when this node has granted each other node's lease.
    given_grant_deadlines_ms: BTreeMap<NodeId, u64>,
    /// When the last read lease expires that this node may have granted before it restarted.
    inherited_grant_deadline_ms: u64,
}

impl ReadLeaseGrants {
    pub(super) fn new(now_ms: u64) -> Self {
        Self {
            requested_duration_ms: LEASE_DURATION_MS_MIN,
            received_grant_deadlines_ms: BTreeMap::new(),
            pending_grants: Vec::new(),
            given_grant_deadlines_ms: BTreeMap::new(),
            inherited_grant_deadline_ms: now_ms + ReadLease::DURATION_MS_MAX,
        }
    }

    /// The grants that this node has given, or may have given before it restarted, and that have
    /// not ended at `now_ms`.
    pub(super) fn unexpired_grants(&self, now_ms: u64) -> Vec<OpenGrant> {
        let inherited = (&OpenGrant::ANY_NODE, &self.inherited_grant_deadline_ms);
        let mut grants = Vec::new();
        for (&node, until_ms) in self.given_grant_deadlines_ms.iter().chain([inherited]) {
            if let Some(left_ms) = until_ms.checked_sub(now_ms) {
                grants.push(OpenGrant {
                    node: node.get(),
                    left_ms,
                });
            }
        }
        grants
    }

    /// Accepts the pending lease grants whose required metadata entry this node has now published,
    /// and drops the expired ones.
    fn accept_pending_grants(&mut self, published_index: u64, now_ms: u64) {
        for (voter, grant) in &self.pending_grants {
            if grant.index <= published_index {
                let until_ms = self.received_grant_deadlines_ms.entry(*voter).or_default();
                *until_ms = grant.until_ms.max(*until_ms);
            }
        }
        self.pending_grants
            .retain(|(_, grant)| grant.index > published_index && grant.until_ms > now_ms);
    }

    /// Until when a majority of `voters` has granted the read lease of `this_node`. If `this_node`
    /// is a voter itself, its own grant counts as never expiring.
    fn majority_grant_deadline_ms(&self, voters: &[NodeId], this_node: NodeId) -> u64 {
        let mut ends_ms = Vec::with_capacity(voters.len());
        for voter in voters {
            if *voter == this_node {
                ends_ms.push(u64::MAX);
            } else {
                ends_ms.push(
                    self.received_grant_deadlines_ms
                        .get(voter)
                        .copied()
                        .unwrap_or(0),
                );
            }
        }
        // With the latest end first, a majority lasts until the one in the middle.
        ends_ms.sort_unstable_by(|one, other| other.cmp(one));
        ends_ms.get(ends_ms.len() / 2).copied().unwrap_or(0)
    }
}

impl MetadataReplica {
    /// The current time on the clock that read leases are measured by.
    pub(super) fn lease_clock_ms(&self) -> u64 {
        self.setup.client.view().read_lease().now_ms()
    }

    /// Grants a live node the read lease that it asks for. The grant names the latest metadata
    /// entry that this node knows of, and only counts once the other node has published that entry.
    pub(super) fn on_lease_request(&mut self, node: NodeId, request: LeaseRequest) {
        // Grant nothing before joining. Only then is this node sure to have all the changes that
        // its earlier incarnations have confirmed to other nodes.
        if !self.has_joined || !self.is_live(node) || request.length_ms > ReadLease::DURATION_MS_MAX
        {
            return;
        }

        let end_ms = self.lease_clock_ms() + request.length_ms;
        let given_until_ms = self
            .leases
            .given_grant_deadlines_ms
            .entry(node)
            .or_default();
        *given_until_ms = end_ms.max(*given_until_ms);

        let grant = LeaseGrant {
            until_ms: request.until_ms,
            index: self
                .published_index
                .max(self.barriers.highest_requested_index),
        };
        self.setup
            .directory
            .send_node_message(node, Kind::LeaseGrant(grant));
    }

    /// Handles a voter's grant of this node's read lease.
    pub(super) fn on_lease_grant(&mut self, voter: NodeId, grant: LeaseGrant) {
        if grant.until_ms > self.lease_clock_ms() + ReadLease::DURATION_MS_MAX {
            // An earlier incarnation asked for this grant, and its clock was ahead.
            return;
        }
        self.leases.pending_grants.push((voter, grant));
        self.update_lease_deadline();
    }

    /// Adapts the length of this node's read lease, and asks the voters to renew it once a quarter
    /// of it has passed. Called at each tick.
    pub(super) fn renew_lease(&mut self) {
        if !self.has_joined {
            return;
        }
        let now_ms = self.lease_clock_ms();
        let length_ms = self.leases.requested_duration_ms;
        let held_until_ms = self.update_lease_deadline();
        let left_ms = held_until_ms.saturating_sub(now_ms);

        let is_renewal_late = left_ms < length_ms / 2;
        let next_length_ms = if is_renewal_late {
            2 * length_ms
        } else {
            length_ms - length_ms / LEASE_DECAY_DIVISOR
        };
        self.leases.requested_duration_ms =
            next_length_ms.clamp(LEASE_DURATION_MS_MIN, ReadLease::DURATION_MS_MAX);

        let is_renewal_due = left_ms <= length_ms - length_ms / 4;
        if !is_renewal_due {
            return;
        }
        let request = LeaseRequest {
            length_ms: self.leases.requested_duration_ms,
            until_ms: now_ms + self.leases.requested_duration_ms,
        };
        for &voter in self.shell.core().voters() {
            if self.is_reachable(voter) {
                self.setup
                    .directory
                    .send_node_message(voter, Kind::LeaseRequest(request));
            }
        }
    }

    /// Sets this node's read lease to end when the grants of a majority do, and returns that time.
    /// A node that is not recorded as alive has no lease.
    pub(super) fn update_lease_deadline(&mut self) -> u64 {
        // Leave the lease untouched before joining, so that the time of the start does not count as
        // time in which clients have waited for a lost lease.
        if !self.has_joined {
            return 0;
        }
        let now_ms = self.lease_clock_ms();
        self.leases
            .accept_pending_grants(self.published_index, now_ms);

        let this_node = self.setup.io.node;
        let until_ms = if self.is_live(this_node) {
            self.leases
                .majority_grant_deadline_ms(self.shell.core().voters(), this_node)
        } else {
            0
        };
        self.setup.client.view().read_lease().hold_until(until_ms);
        until_ms
    }
}
