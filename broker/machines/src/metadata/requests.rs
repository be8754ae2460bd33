//! Deduplication of requests.
//!
//! Requesters retry unanswered requests, so a command may be in the log twice, the second time long
//! after other changes have built on the first. Each incarnation (one lifetime of a node's process)
//! numbers its requests from 1. So it is enough to remember a watermark up to which all requests
//! were applied, and the applied numbers above it.
//!
//! A requester misses the first reply if its node skips that entry by installing a snapshot. So the
//! latest refusals are remembered as well, and a retry gets the same one.

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use warren_proto::NodeId;

use super::refusal::{Reason, Refusal};

/// How many applied request numbers above a gap are remembered. If there are more, the requests in
/// the gap are skipped and never performed.
const AHEAD_MAX: usize = 1 << 16;
/// How many refusals are remembered for each node.
pub(super) const REFUSED_MAX: usize = 256;
/// How many characters of a refusal's text are remembered. The text can quote a client's arguments.
const TEXT_LEN_MAX: usize = 512;

/// Identifies a request. Every node applies the command, but only this incarnation of this node
/// waits for the reply.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Request {
    /// The node that has made the request. The requests of node 0 are not deduplicated.
    pub node: NodeId,
    /// The incarnation of `node` that has made the request.
    pub incarnation: u64,
    /// The request's number. Each incarnation counts from 1.
    pub id: u64,
}

/// Whether a request is in the log for the first time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Occurrence {
    First,
    /// The request must not be performed: it was applied before, or has come too late.
    Duplicate,
}

/// What became of a duplicate request when it was first applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FirstOutcome {
    Performed,
    Refused(Refusal),
    /// The outcome is no longer remembered, or the request was skipped.
    Unknown,
}

/// The requests that were applied, by node. Only a node's latest incarnation that made a request is
/// tracked; requests of its older incarnations are ignored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Requests {
    pub(super) nodes: OrdMap<NodeId, AppliedRequests>,
}

/// Which requests of one incarnation were applied, and which of those were refused.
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
    /// Records that the request is in the log. Requests of node 0 are never recorded, and always
    /// count as new.
    pub(super) fn record(&mut self, request: Request) -> Occurrence {
        if request.node == 0 {
            return Occurrence::First;
        }

        let applied = self.nodes.entry(request.node).or_default();
        if request.incarnation < applied.incarnation {
            return Occurrence::Duplicate;
        }
        if request.incarnation > applied.incarnation {
            *applied = AppliedRequests {
                incarnation: request.incarnation,
                ..AppliedRequests::default()
            };
        }
        applied.record(request.id)
    }

    /// Remembers the refusal of a request that [`Requests::record`] has just recorded.
    pub(super) fn record_refusal(&mut self, request: Request, refusal: &Refusal) {
        let Some(applied) = self.nodes.get_mut(&request.node) else {
            return;
        };
        let text = refusal.to_string().chars().take(TEXT_LEN_MAX).collect();
        applied.refused.insert(request.id, (refusal.reason(), text));

        if applied.refused.len() > REFUSED_MAX {
            let oldest = *applied
                .refused
                .keys()
                .next()
                .expect("the map is over its limit");
            applied.refused.remove(&oldest);
            applied.unknown_through = applied.unknown_through.max(oldest);
        }
    }

    /// Looks up whether a duplicate request was performed or refused the first time.
    pub(super) fn first_outcome(&self, request: Request) -> FirstOutcome {
        let Some(applied) = self.nodes.get(&request.node) else {
            return FirstOutcome::Unknown;
        };
        if applied.incarnation != request.incarnation {
            return FirstOutcome::Unknown;
        }

        if let Some((reason, text)) = applied.refused.get(&request.id).cloned() {
            FirstOutcome::Refused(Refusal::Repeated { reason, text })
        } else if request.id > applied.unknown_through {
            FirstOutcome::Performed
        } else {
            FirstOutcome::Unknown
        }
    }

    /// Drops all that is remembered about a node's requests.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }
}

impl AppliedRequests {
    /// Records the request number `id`, and raises the watermark as far as there is no gap.
    fn record(&mut self, id: u64) -> Occurrence {
        if id <= self.floor || self.ahead.contains(&id) {
            return Occurrence::Duplicate;
        }
        self.ahead.insert(id);

        if self.ahead.len() > AHEAD_MAX {
            // Give up on the requests in the first gap.
            let after_gap = self.ahead.get_min().expect("the set is over its limit");
            self.floor = after_gap - 1;
            self.unknown_through = self.unknown_through.max(self.floor);
        }

        while self.ahead.contains(&(self.floor + 1)) {
            self.floor += 1;
            self.ahead.remove(&self.floor);
        }
        Occurrence::First
    }
}
