//! Copies the replicas that no other node has out of a store that is being replaced.
//!
//! All other replicas are restored by their leaders: see [`super::log_loss`].

use super::{Error, members};
use crate::log::{self, LogStore, ReplicaState, Write};
use crate::{GroupId, NodeId};

/// The size of the entries that are copied with one write.
const PART_BYTES: usize = 4 << 20;

/// Whether `node` is the only voter of the group, according to the stored log. `None` if the store has no replica.
pub fn is_sole_voter(store: &dyn LogStore, group: GroupId, node: NodeId) -> Result<Option<bool>, log::Error> {
    let Some(state) = store.state(group)?.filter(|state| !state.removed) else {
        return Ok(None);
    };
    let mut voters = state.voters;
    let mut next = state.snapshot_index + 1;
    loop {
        let entries = store.entries(group, state.generation, next..u64::MAX, PART_BYTES)?;
        let Some(last) = entries.last() else {
            return Ok(Some(voters == [node]));
        };
        next = last.index + 1;
        let changed = entries.iter().filter_map(|entry| members::voters_after(entry, state.recovery_epoch));
        voters = changed.last().unwrap_or(voters);
    }
}

/// Copies the group's replica. After an error, `to` has entries but no state of the group; the caller must drop them.
///
/// With `may_have_lost_log`, the copy has no vote: `from` may be older than a change that gave the group more voters.
/// See [`super::GroupCore::resume_alone`].
pub fn copy(from: &dyn LogStore, to: &dyn LogStore, group: GroupId, may_have_lost_log: bool) -> Result<(), Error> {
    let Some(state) = from.state(group)? else { return Ok(()) };
    let (generation, snapshot_index) = (state.generation, state.snapshot_index);
    for number in 0..state.snapshot_chunks {
        let missing = Error::SnapshotMissing { group, index: snapshot_index, chunk: number };
        let data = from.snapshot_chunk(group, generation, snapshot_index, number)?;
        let chunk = Write::SnapshotChunk { group, generation, snapshot_index, number, data: data.ok_or(missing)? };
        to.write(&[chunk], false)?;
    }
    let mut next = 1;
    loop {
        let mut appends = Vec::new();
        for entry in from.entries(group, generation, next..u64::MAX, PART_BYTES)? {
            // Only the compacted part of a log has gaps.
            let expected = next.max(state.compacted_index + 1);
            if entry.index > expected {
                return Err(log::Error::Missing { group, index: expected }.into());
            }
            next = entry.index + 1;
            appends.push(Write::Append { group, generation, entries: vec![entry], stored_last: 0 });
        }
        if appends.is_empty() {
            break;
        }
        to.write(&appends, false)?;
    }
    let state = ReplicaState { may_have_lost_log, ..state };
    Ok(to.write(&[Write::State { group, state }], false)?)
}
