//! Deduplication of requests.
//!
//! Requesters retry unanswered requests, so a command may be in the log twice, the second time long after other changes
//! have built on the first. Each incarnation numbers its requests from 1, so it is enough to remember a watermark up to
//! which all were applied, and the applied numbers above it.

use imbl::{OrdMap, OrdSet};
use warren_cluster::NodeId;

use super::change::Request;

/// How many numbers above a gap are remembered. Beyond that, the missing requests count as applied.
const AHEAD_MAX: usize = 1 << 16;

/// The applied requests of each node's latest incarnation that made any. Requests of older incarnations are ignored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Requests {
    pub(super) nodes: OrdMap<NodeId, AppliedRequests>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct AppliedRequests {
    pub(super) incarnation: u64,
    /// Every number up to this one has been applied.
    pub(super) floor: u64,
    /// The other applied numbers, all greater than `floor + 1`.
    pub(super) ahead: OrdSet<u64>,
}

impl Requests {
    /// Records the request and returns whether it is new. Requests of node 0 are never recorded.
    pub(super) fn first_time(&mut self, request: Request) -> bool {
        if request.node == 0 {
            return true;
        }
        let applied = self.nodes.entry(request.node).or_default();
        if request.incarnation < applied.incarnation {
            return false;
        }
        if request.incarnation > applied.incarnation {
            *applied = AppliedRequests {
                incarnation: request.incarnation,
                ..AppliedRequests::default()
            };
        }
        applied.first_time(request.id)
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }
}

impl AppliedRequests {
    fn first_time(&mut self, id: u64) -> bool {
        if id <= self.floor || self.ahead.insert(id).is_some() {
            return false;
        }
        if self.ahead.len() > AHEAD_MAX {
            self.floor = self.ahead.get_min().map_or(self.floor, |first| first - 1);
        }
        while self.ahead.remove(&(self.floor + 1)).is_some() {
            self.floor += 1;
        }
        true
    }
}
