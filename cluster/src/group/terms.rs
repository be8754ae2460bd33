//! The terms of a log's entries, kept apart from the entries as the index at which each term
//! starts.
//!
//! So a replica knows which entry it lacks when it cannot read one: index and term identify an
//! entry in all logs of a group. The list is right for the uncompacted part of the log and for live
//! entries.

use std::ops::Range;

use warren_proto::transport::LogPosition;

/// The term of the entry at `index`; 0 before the first known one.
pub(super) fn at(terms: &[LogPosition], index: u64) -> u64 {
    terms[..terms.partition_point(|start| start.index <= index)]
        .last()
        .map_or(0, |start| start.term)
}

/// Records that the log now ends with the entry at `index`. Returns whether the list has changed.
pub(super) fn end_with(terms: &mut Vec<LogPosition>, index: u64, term: u64) -> bool {
    if terms
        .last()
        .is_some_and(|last| last.index <= index && last.term == term)
    {
        return false;
    }
    terms.retain(|start| start.index < index);
    if at(terms, index) != term {
        terms.push(LogPosition { index, term });
    }
    true
}

/// Forgets the terms that end before `compacted` and have no entry in `live`, which must be
/// ascending.
pub(super) fn prune(terms: &mut Vec<LogPosition>, compacted: u64, live: &[Range<u64>]) {
    let ends: Vec<u64> = terms.iter().skip(1).map(|next| next.index).collect();
    let mut ends = ends.into_iter();
    terms.retain(|start| {
        let first_live = live.get(live.partition_point(|range| range.end <= start.index));
        ends.next()
            .is_none_or(|end| end > compacted || first_live.is_some_and(|range| range.start < end))
    });
}
