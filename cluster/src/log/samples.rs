//! Entries and writes for tests.

use super::*;

/// A deterministic test entry.
pub(crate) fn entry(index: u64, term: u64, len: usize) -> LogEntry {
    let seed = index.wrapping_mul(31).wrapping_add(term);
    let data = (0..len as u64)
        .map(|at| (seed + at) as u8)
        .collect::<Vec<_>>();
    LogEntry {
        index,
        term,
        kind: (term % 3) as u8,
        data: data.into(),
    }
}

/// Test entries of one term.
pub(crate) fn entries(range: Range<u64>, term: u64) -> Vec<LogEntry> {
    range.map(|index| entry(index, term, 20)).collect()
}

/// An append of [`entries`] to generation 1.
pub(crate) fn append(
    group: GroupId,
    range: Range<u64>,
    term: u64,
    previous_last_index: u64,
) -> Write {
    Write::Append {
        group,
        log_generation: 1,
        entries: entries(range, term),
        previous_last_index,
    }
}

/// A test state with the given commit index.
pub(crate) fn state(commit: u64) -> ReplicaState {
    ReplicaState {
        term: 7,
        vote: 2,
        commit,
        voters: vec![1, 2, 3],
        generation: 1,
        ..ReplicaState::default()
    }
}
