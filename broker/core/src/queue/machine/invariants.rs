//! What must hold after every entry, as far as it can be checked in constant time. The tests recount everything.
//!
//! A failed check stops the replica before the entry's effects are performed and before any freed entry is deleted.

use super::{QueueMachine, Totals};

impl QueueMachine {
    /// The messages that were published, less those that are in the queue or have left it for a counted reason.
    pub(super) fn balance(&self) -> u64 {
        let stats = self.stats();
        let Totals { published, acked, discarded, over_delivery_limit, purged, expired, overflowed, .. } = self.totals;
        [stats.ready, stats.unacked, stats.delayed, acked, discarded, over_delivery_limit, purged, expired, overflowed]
            .into_iter()
            .fold(published, u64::wrapping_sub)
    }

    /// `balance` is [`QueueMachine::balance`] before the entry.
    pub(super) fn assert_invariants(&self, balance: u64) {
        assert!(self.ended || self.balance() == balance, "an entry neither loses nor duplicates a message");
        // Unacked messages may be orphans, which are in no entry.
        let stored = self.ready.len() + self.delayed.len() + self.dead_letters.len();
        assert!(stored == 0 || self.live_entries.len() > 0, "a message keeps its entry in the log");
        assert!(self.live_entries.len() <= stored + self.unacked.len(), "each live entry holds a message");
        assert!(!self.unacked.is_empty() || self.unacked_bytes == 0, "only unacked messages count as unacked bytes");
        if self.ready.is_empty() {
            assert_eq!(self.ready.bytes(), 0, "only ready messages count as ready bytes");
            assert_eq!(self.attribute_index.ready_size(), 0, "only ready messages count towards a length limit");
            assert_eq!(self.attribute_index.next_expiry(), None, "only ready messages expire");
        }
    }
}
