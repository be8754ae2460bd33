//! Finds orphaned queues: a connection has declared one for a shared subscription, and has ended
//! before the store recorded a *hold*, which says that an MQTT session uses the queue.
//!
//! A connection *announces* a queue's name to the store before it declares the queue, and gets its
//! hold before it binds the queue. So an announced queue with neither a hold nor a binding has got
//! no message. Deleting such a queue too early only makes its connection declare another one.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use warren_proto::GroupId;

use super::Store;
use crate::wire::Checked;

/// The most announced queues that may wait for the leader's orphan check. Beyond it an announcement
/// is answered with `Busy`. When half as many wait, the leader checks the oldest ones early to make
/// room.
const ANNOUNCED_QUEUES_MAX: usize = 16_384;

/// The queues that connections have announced before declaring them, and that the leader has yet to
/// check for being orphaned.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct AnnouncedQueues {
    /// By the announcement's number: when the queue has to be checked, and its name.
    queues: BTreeMap<u64, (u64, String)>,
    /// The number of the latest announcement.
    last_number: u64,
}

/// A connection's notice that it is about to declare a queue.
pub(super) struct Announcement<'a> {
    pub(super) number: u64,
    /// When the leader has to check the queue, in the store's time; 0: at once.
    pub(super) check_at_ms: u64,
    pub(super) queue: &'a str,
}

impl Store {
    /// How long the leader waits before it checks whether an announced queue is orphaned. This is
    /// the default time after which a connection gives up on a request.
    pub const ORPHAN_CHECK_DELAY_MS: u64 = 30_000;

    /// The announced queues that the leader has yet to check for being orphaned, the oldest first.
    pub(super) fn announcements(&self) -> impl Iterator<Item = Announcement<'_>> {
        let last_urgent = self
            .announced_queues
            .last_number
            .saturating_sub(ANNOUNCED_QUEUES_MAX as u64 / 2);
        self.announced_queues
            .queues
            .iter()
            .map(move |(&number, (due_ms, queue))| Announcement {
                number,
                check_at_ms: if number <= last_urgent { 0 } else { *due_ms },
                queue,
            })
    }

    /// Whether the latest unchecked announcement is for the queue with this name.
    pub(super) fn is_last_announced(&self, name: &str) -> bool {
        let last = self.announced_queues.queues.values().next_back();
        last.is_some_and(|(_, queue)| queue == name)
    }

    pub(super) fn has_room_for_announcement(&self) -> bool {
        self.announced_queues.queues.len() < ANNOUNCED_QUEUES_MAX
    }

    /// Records that a connection is about to declare the queue with this name.
    pub(super) fn record_announcement(&mut self, name: &str, now_ms: u64) {
        let due_ms = now_ms.saturating_add(Self::ORPHAN_CHECK_DELAY_MS);
        self.announced_queues.last_number += 1;
        self.announced_queues
            .queues
            .insert(self.announced_queues.last_number, (due_ms, name.into()));
    }

    /// Removes the announcements that the leader has checked, and marks the orphans among their
    /// queues as pending deletion: those that have no binding, and that no MQTT session uses.
    pub(super) fn schedule_orphan_deletion(&mut self, checked: &Checked) {
        let first_unchecked = checked.last.saturating_add(1);
        self.announced_queues.queues = self.announced_queues.queues.split_off(&first_unchecked);
        for group in GroupId::from_numbers(&checked.unbound) {
            if !self.hold_counts.contains_key(&group) {
                self.pending_deletions.insert(group);
            }
        }
    }
}
