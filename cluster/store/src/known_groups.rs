//! Tells without a read that the store has no record of a Raft group, so that opening a new replica
//! does not wait for the disk.
//!
//! New groups have higher ids than older ones. So a group is certainly absent if its id is above
//! all that were stored at the start, and it has not been written since. Any other group may be
//! stored.

use std::collections::BTreeSet;

use bytes::Buf as _;
use warren_cluster::GroupId;
use warren_cluster::log::{Error, Write};

use super::read::RangeEnd;
use super::{RocksStore, keys};

/// A superset of the groups of which the store has a record.
pub(super) struct KnownGroups {
    /// No record had a higher group id when the store was opened.
    highest_id_at_open: GroupId,
    /// The groups that were written to since the store was opened, and not dropped afterwards.
    written_since_open: BTreeSet<GroupId>,
}

impl KnownGroups {
    /// Assumes that the store may have any group up to `highest_id_at_open`, and none above it.
    pub(super) fn up_to(highest_id_at_open: GroupId) -> Self {
        Self {
            highest_id_at_open,
            written_since_open: BTreeSet::new(),
        }
    }

    /// Adds the groups that `writes` write to, and removes those that they drop. This must be
    /// called before the writes can be read.
    pub(super) fn note_writes(&mut self, writes: &[Write]) {
        for write in writes {
            if let Write::DropGroup { group } = write {
                self.written_since_open.remove(group);
            } else {
                self.written_since_open.insert(write.group());
            }
        }
    }

    /// Whether the store is known to have no record of `group`.
    pub(super) fn is_certainly_absent(&self, group: GroupId) -> bool {
        group > self.highest_id_at_open && !self.written_since_open.contains(&group)
    }
}

impl RocksStore {
    /// The highest group id in the key of any entry, state or chunk; 0 if there is none.
    pub(super) fn highest_stored_group_id(&self) -> Result<GroupId, Error> {
        // Each kind of key, with the offset of the group id in it.
        let key_kinds = [
            (self.entries_family(), keys::all_entry_keys(), 0),
            (
                self.replicas_family(),
                keys::all_state_keys(),
                keys::TAG_LEN,
            ),
            (
                self.replicas_family(),
                keys::all_chunk_keys(),
                keys::TAG_LEN,
            ),
        ];

        let mut highest = 0;
        for (family, bounds, group_offset) in key_kinds {
            if let Some(key) = self.find_first_or_last_key(family, &bounds, RangeEnd::Last)? {
                // A malformed key could belong to any group.
                let group = (&key[group_offset..])
                    .try_get_u64()
                    .unwrap_or(GroupId::MAX.get());
                highest = highest.max(group);
            }
        }
        Ok(GroupId(highest))
    }
}
