//! Deduplication of requests.
//!
//! Requesters retry unanswered requests, so a command may be in the log twice, the second time long
//! after other changes have built on the first. Each incarnation numbers its requests from 1, so it
//! is enough to remember a watermark up to which all were applied, and the applied numbers above
//! it.
//!
//! A requester misses the first reply if its node skips that entry by installing a snapshot. So the
//! latest refusals are remembered as well, and a retry gets the same one.

use imbl::{OrdMap, OrdSet};
use warren_proto::NodeId;

use super::change::Request;
use super::refusal::{Reason, Refusal};

/// How many applied request numbers above a gap are remembered. If there are more, the requests in
/// the gap are skipped and never performed.
const AHEAD_MAX: usize = 1 << 16;
/// How many refusals are remembered for each node.
pub(super) const REFUSED_MAX: usize = 256;
/// How many characters of a refusal's text are remembered. The text can quote a client's arguments.
const TEXT_LEN_MAX: usize = 512;

/// The requests that were applied, by node. Only a node's latest incarnation that made a request is
/// tracked; requests of its older incarnations are ignored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Requests {
    pub(super) nodes: OrdMap<NodeId, AppliedRequests>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct AppliedRequests {
    pub(super) incarnation: u64,
    /// The watermark: all requests with numbers up to and including this one have been applied.
    pub(super) floor: u64,
    /// The numbers of requests that were applied after a gap, all greater than `floor + 1`.
    pub(super) ahead: OrdSet<u64>,
    /// The reason and the text of the latest refusals, by request number.
    pub(super) refused: OrdMap<u64, (Reason, String)>,
    /// Requests up to this number may have been refused or skipped although they are not in
    /// `refused`.
    pub(super) unknown_through: u64,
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

    /// Remembers the refusal of a request that [`Requests::first_time`] has just recorded.
    pub(super) fn refuse(&mut self, request: Request, refusal: &Refusal) {
        let Some(applied) = self.nodes.get_mut(&request.node) else {
            return;
        };
        let text = refusal.to_string().chars().take(TEXT_LEN_MAX).collect();
        applied.refused.insert(request.id, (refusal.reason(), text));
        if applied.refused.len() > REFUSED_MAX {
            let oldest = applied.refused.keys().next().copied().unwrap_or(request.id);
            applied.refused.remove(&oldest);
            applied.unknown_through = applied.unknown_through.max(oldest);
        }
    }

    /// Whether a duplicate request was performed or refused the first time; `None` if that is no
    /// longer known.
    pub(super) fn first_outcome(&self, request: Request) -> Option<Result<(), Refusal>> {
        let applied = self.nodes.get(&request.node);
        let applied = applied.filter(|applied| applied.incarnation == request.incarnation)?;
        match applied.refused.get(&request.id).cloned() {
            Some((reason, text)) => Some(Err(Refusal::Repeated { reason, text })),
            None => (request.id > applied.unknown_through).then_some(Ok(())),
        }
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
            self.unknown_through = self.unknown_through.max(self.floor);
        }
        while self.ahead.remove(&(self.floor + 1)).is_some() {
            self.floor += 1;
        }
        true
    }
}
