//! The receipts of a client that resumes its deliveries with its next connection, and takes each in two steps.
//!
//! Such a client forgets a delivery at the second step, and would take a redelivery for a new message. So the first step
//! settles the message and leaves its number as a *receipt*, at once. Until the client has completed the second step, each of
//! its connections repeats that. It also does for a message that was sent and is then dropped, or the client would take the
//! next one with the same short id for a repeat.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use warren_proto::queue::{self, Unreleased};
use warren_proto::record::Outcome;

use super::QueueMachine;

/// The numbers of the messages that are not unacked, and that the client may remember.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Receipts {
    received: BTreeSet<u64>,
    /// Those that came back from a consumer, and were not delivered again.
    pub(super) returned: BTreeSet<u64>,
}

impl QueueMachine {
    pub(super) fn unreleased(&self) -> Unreleased {
        let Some(Receipts { received, returned }) = self.receipts.as_deref() else { return Unreleased::default() };
        let dropped = returned.iter().filter(|seq| !self.ready.contains(**seq) && !self.delayed.contains(**seq));
        Unreleased { received: received.iter().copied().collect(), dropped: dropped.copied().collect() }
    }

    pub(super) fn record_receipts(&mut self, slot: u32, receipts: &queue::Receipts) {
        for &seq in &receipts.received {
            if self.unacked.get(seq).is_some_and(|unacked| unacked.session == slot) {
                self.settle_matching(seq, seq, |_| true, Outcome::Ack);
                self.receipts.get_or_insert_default().received.insert(seq);
            }
        }
        if let Some(Receipts { received, returned }) = self.receipts.as_deref_mut() {
            receipts.completed.iter().for_each(|seq| _ = received.remove(seq) || returned.remove(seq));
        }
    }
}
