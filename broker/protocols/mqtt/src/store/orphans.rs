//! Finds the queues whose connections have ended between declaring and holding them.
//!
//! A connection announces a queue's name before it declares the queue, and holds the queue before
//! it binds it. So an announced queue with neither a holder nor a binding has got no message. To
//! delete it too early only makes its connection declare another one.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Store;
use crate::wire::Checked;

/// Further announcements wait. From half as many on, the leader makes room by checking the oldest
/// ones early.
const ANNOUNCED_MAX: usize = 16_384;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Announced {
    /// By the announcement's number: when the queue has to be checked, and its name.
    queues: BTreeMap<u64, (u64, String)>,
    last: u64,
}

impl Store {
    /// How long the leader waits for an announced queue: the default time after which a connection
    /// gives up on a request.
    pub const GRACE_MS: u64 = 30_000;

    /// The announcements that the leader has yet to check, the oldest first: the number, when it is
    /// due, and the name.
    pub fn announced(&self) -> impl DoubleEndedIterator<Item = (u64, u64, &str)> {
        let early = self.announced.last.saturating_sub(ANNOUNCED_MAX as u64 / 2);
        let queues = self.announced.queues.iter();
        queues.map(move |(number, (due_ms, name))| {
            (
                *number,
                if *number <= early { 0 } else { *due_ms },
                name.as_str(),
            )
        })
    }

    /// Returns false if there is no room.
    pub(super) fn announce(&mut self, name: &str, now_ms: u64) -> bool {
        let Announced { queues, last } = &mut self.announced;
        let has_room = queues.len() < ANNOUNCED_MAX;
        if has_room {
            *last += 1;
            queues.insert(*last, (now_ms.saturating_add(Self::GRACE_MS), name.into()));
        }
        has_room
    }

    pub(super) fn give_up_orphans(&mut self, Checked { last, unbound }: &Checked) {
        self.announced.queues = self.announced.queues.split_off(&last.saturating_add(1));
        self.pending_deletions.extend(
            unbound
                .iter()
                .filter(|group| !self.holders.contains_key(group)),
        );
    }
}
