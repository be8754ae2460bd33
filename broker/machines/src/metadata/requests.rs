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

/// How many request numbers above the watermark are remembered as applied. If there are more, the
/// watermark moves past the first missing numbers, and those requests are never performed.
const APPLIED_AFTER_GAP_MAX: usize = 1 << 16;
/// How many refusals are remembered for each node.
pub(super) const REFUSALS_PER_NODE_MAX: usize = 256;
/// How many characters of a refusal's text are remembered. The text can quote a client's arguments.
const REFUSAL_CHARS_MAX: usize = 512;

/// Identifies a request. Every node applies the command, but only this incarnation of this node
/// waits for the reply.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct RequestId {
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

/// Whether a duplicate request was performed or refused when it was first applied.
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
pub(super) struct RequestHistory {
    pub(super) by_node: OrdMap<NodeId, AppliedRequests>,
}

/// Which requests of one incarnation were applied, and which of those were refused.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct AppliedRequests {
    pub(super) incarnation: u64,
    /// The watermark: all requests with numbers up to and including this one have been applied.
    pub(super) applied_through: u64,
    /// The numbers of requests that were applied after a gap, all greater than
    /// `applied_through + 1`.
    pub(super) applied_after_gap: OrdSet<u64>,
    /// The reason and the text of the latest refusals, by request number.
    pub(super) refusals: OrdMap<u64, (Reason, String)>,
    /// The outcome of a request up to this number is unknown unless it is among the remembered
    /// refusals: the request may have been performed, refused or skipped.
    pub(super) outcome_unknown_through: u64,
}

impl RequestHistory {
    /// Records that the request is in the log. Requests of node 0 are never recorded, and always
    /// count as new.
    pub(super) fn record(&mut self, request: RequestId) -> Occurrence {
        if request.node == NodeId::NONE {
            return Occurrence::First;
        }

        let applied = self.by_node.entry(request.node).or_default();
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

    /// Remembers the refusal of a request that [`RequestHistory::record`] has just recorded.
    pub(super) fn record_refusal(&mut self, request: RequestId, refusal: &Refusal) {
        let Some(applied) = self.by_node.get_mut(&request.node) else {
            return;
        };
        let text = refusal
            .to_string()
            .chars()
            .take(REFUSAL_CHARS_MAX)
            .collect();
        applied
            .refusals
            .insert(request.id, (refusal.reason(), text));

        if applied.refusals.len() > REFUSALS_PER_NODE_MAX {
            let oldest = *applied
                .refusals
                .keys()
                .next()
                .expect("the map is over its limit");
            applied.refusals.remove(&oldest);
            applied.outcome_unknown_through = applied.outcome_unknown_through.max(oldest);
        }
    }

    /// Looks up whether a duplicate request was performed or refused the first time.
    pub(super) fn first_outcome(&self, request: RequestId) -> FirstOutcome {
        let Some(applied) = self.by_node.get(&request.node) else {
            return FirstOutcome::Unknown;
        };
        if applied.incarnation != request.incarnation {
            return FirstOutcome::Unknown;
        }

        if let Some((reason, text)) = applied.refusals.get(&request.id).cloned() {
            FirstOutcome::Refused(Refusal::Repeated { reason, text })
        } else if request.id > applied.outcome_unknown_through {
            FirstOutcome::Performed
        } else {
            FirstOutcome::Unknown
        }
    }

    /// Drops all that is remembered about a node's requests.
    pub(super) fn remove_node(&mut self, node: NodeId) {
        self.by_node.remove(&node);
    }
}

impl AppliedRequests {
    /// Records the request number `id`, and raises the watermark as far as there is no gap.
    fn record(&mut self, id: u64) -> Occurrence {
        if id <= self.applied_through || self.applied_after_gap.contains(&id) {
            return Occurrence::Duplicate;
        }
        self.applied_after_gap.insert(id);

        if self.applied_after_gap.len() > APPLIED_AFTER_GAP_MAX {
            // Give up on the requests in the first gap.
            let after_gap = self
                .applied_after_gap
                .get_min()
                .expect("the set is over its limit");
            self.applied_through = after_gap - 1;
            self.outcome_unknown_through = self.outcome_unknown_through.max(self.applied_through);
        }

        while self.applied_after_gap.contains(&(self.applied_through + 1)) {
            self.applied_through += 1;
            self.applied_after_gap.remove(&self.applied_through);
        }
        Occurrence::First
    }
}
