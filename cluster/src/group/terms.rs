//! The terms of a log's entries, kept apart from the entries as the index at which each term
//! starts.
//!
//! So a replica knows which entry it lacks when it cannot read one: index and term identify an
//! entry in all logs of a group. The list is right for the uncompacted part of the log and for live
//! entries.

use std::ops::Range;

use raft::eraftpb::Message;
use warren_proto::transport::{LogPosition, LogSummary};

use crate::log::ReplicaState;

/// The term and the index of a log's last entry. Of two logs, the one with the greater end is more
/// up to date (section 5.4.1 of the Raft paper).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LogEnd {
    // The derived order compares the term first.
    pub(super) term: u64,
    pub(super) index: u64,
}

impl LogEnd {
    /// The end of a log that has these `terms`, and whose last entry is at `index`.
    pub(super) fn new(terms: &[LogPosition], index: u64) -> Self {
        let term = term_at(terms, index);
        Self { term, index }
    }

    /// The end of the log that a peer has described in `summary`.
    pub(super) fn of_summary(summary: &LogSummary) -> Self {
        Self::new(&summary.terms, summary.last_index)
    }

    /// The end of the log of the candidate that has sent `vote_request`.
    pub(super) fn of_candidate(vote_request: &Message) -> Self {
        Self {
            term: vote_request.log_term,
            index: vote_request.index,
        }
    }

    /// The end of the log that an earlier replica on this node had acknowledged, as `state` records
    /// it. Both numbers are 0 if there was no such replica.
    pub(super) fn acked_by_earlier_replica(state: &ReplicaState) -> Self {
        Self {
            term: state.promised_term,
            index: state.promised_index,
        }
    }
}

/// The term of the entry at `index`; 0 before the first known term.
pub(super) fn term_at(terms: &[LogPosition], index: u64) -> u64 {
    let begun_count = terms.partition_point(|start| start.index <= index);
    terms[..begun_count].last().map_or(0, |start| start.term)
}

/// Records that the log now ends with an entry of `term` at `index`. Returns false if that entry
/// only continues the last term, so that the list stays as it is.
pub(super) fn record_last_entry(terms: &mut Vec<LogPosition>, index: u64, term: u64) -> bool {
    if let Some(last_start) = terms.last()
        && last_start.index <= index
        && last_start.term == term
    {
        return false;
    }

    terms.retain(|start| start.index < index);
    if term_at(terms, index) != term {
        terms.push(LogPosition { index, term });
    }
    true
}

/// Drops the terms that end before `compacted_index`, unless they have an entry that the state
/// machine still needs. `live` has the indexes of those entries, and must be ascending.
pub(super) fn prune_compacted_terms(
    terms: &mut Vec<LogPosition>,
    compacted_index: u64,
    live: &[Range<u64>],
) {
    let mut needed_terms = Vec::with_capacity(terms.len());
    for (position, start) in terms.iter().enumerate() {
        let is_needed = match terms.get(position + 1) {
            Some(next) => next.index > compacted_index || overlaps(live, start.index..next.index),
            None => true,
        };
        if is_needed {
            needed_terms.push(*start);
        }
    }
    *terms = needed_terms;
}

/// Whether one of the ascending `ranges` has an index in common with `indexes`.
fn overlaps(ranges: &[Range<u64>], indexes: Range<u64>) -> bool {
    let earlier_count = ranges.partition_point(|range| range.end <= indexes.start);
    let next_range = ranges.get(earlier_count);
    next_range.is_some_and(|range| range.start < indexes.end)
}
