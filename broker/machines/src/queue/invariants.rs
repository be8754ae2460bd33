//! What must hold after every entry, as far as it can be checked in constant time. The tests recount everything.
//!
//! A failed check stops the replica before the entry's effects are performed and before any freed entry is deleted.

use super::QueueMachine;

impl QueueMachine {
    pub(super) fn assert_invariants(&self) {
        let balance = self.balance();
        assert!(balance.adds_up(), "an entry neither loses nor duplicates a message: {balance:?}");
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
