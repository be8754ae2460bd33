//! Tells without a read that the store has nothing of a group, so that opening a new replica waits
//! for no disk.
//!
//! New groups have higher ids than older ones. For any other id the answer is "perhaps".

use std::collections::BTreeSet;

use bytes::Buf as _;
use warren_cluster::GroupId;
use warren_cluster::log::{Error, Write};

use super::{RocksStore, keys};

pub(super) struct KnownGroups {
    /// No record had a higher group id when the store was opened.
    opened_max: GroupId,
    written: BTreeSet<GroupId>,
}

impl KnownGroups {
    pub(super) fn up_to(opened_max: GroupId) -> Self {
        Self {
            opened_max,
            written: BTreeSet::new(),
        }
    }

    /// To be called before the writes can be read.
    pub(super) fn note(&mut self, writes: &[Write]) {
        for write in writes {
            match write {
                Write::DropGroup { group } => self.written.remove(group),
                _ => self.written.insert(write.group()),
            };
        }
    }

    pub(super) fn lacks(&self, group: GroupId) -> bool {
        group > self.opened_max && !self.written.contains(&group)
    }
}

impl RocksStore {
    /// The highest group id in any key.
    pub(super) fn group_max(&self) -> Result<GroupId, Error> {
        let entries = Vec::new()..keys::copy(&[]);
        let chunks = keys::group_chunks(0).start..keys::group_chunks(GroupId::MAX).end;
        let kinds = [
            (self.entries(), entries, 0),
            (self.replicas(), keys::states(), 1),
            (self.replicas(), chunks, 1),
        ];
        kinds
            .into_iter()
            .try_fold(0, |max, (family, bounds, tag_len)| {
                let last = self.key(family, &bounds, |rows| rows.seek_to_last())?;
                Ok(last
                    .map_or(0, |key| {
                        (&key[tag_len..]).try_get_u64().unwrap_or(GroupId::MAX)
                    })
                    .max(max))
            })
    }
}
