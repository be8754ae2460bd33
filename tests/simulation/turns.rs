//! Bounds how long a key with a ready message waits for its turn, as one consumer sees it.
//!
//! A message is ready from its confirm until its first delivery. During that time no other key may
//! get more deliveries than the message's own, but for one. The consumer sees only its own
//! deliveries, so all others that the queue has counted meanwhile are taken for turns of the key
//! that waits.

use std::collections::BTreeMap;

/// A queue sends at most one delivery for each key before the commit that counts it, and the
/// workload has no more keys than this.
const UNCOUNTED_DELIVERIES_MAX: u64 = 9;

/// A delivery to the consumer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Turn {
    pub(crate) key: u64,
    pub(crate) received_ms: u64,
    /// How many deliveries the queue had committed when the consumer received this one.
    pub(crate) committed_deliveries: u64,
}

/// The deliveries to one consumer, in their order.
#[derive(Default)]
pub(crate) struct Turns(Vec<Turn>);

impl Turns {
    pub(crate) fn record(&mut self, turn: Turn) {
        self.0.push(turn);
    }

    /// Checks the first delivery of a message that was confirmed at `confirmed_ms`, before that
    /// delivery is recorded.
    pub(crate) fn check_wait(
        &self,
        turn: Turn,
        confirmed_ms: u64,
        prefetch: u16,
    ) -> Result<(), String> {
        // The queue has made a delivery after the confirm if it needed credit that the consumer
        // gave later. Without a prefetch limit, nothing shows that.
        let start = self
            .0
            .partition_point(|earlier| earlier.received_ms <= confirmed_ms);
        let Some(window) = self.0.get(start + usize::from(prefetch)..) else {
            return Ok(());
        };
        if prefetch == 0 || window.is_empty() {
            return Ok(());
        }

        let mut counts_by_key: BTreeMap<u64, u64> = BTreeMap::new();
        for other in window.iter().filter(|other| other.key != turn.key) {
            *counts_by_key.entry(other.key).or_default() += 1;
        }
        let all = turn.committed_deliveries + UNCOUNTED_DELIVERIES_MAX;
        let own_turns_max = all
            .saturating_sub(self.0[start].committed_deliveries)
            .saturating_sub(counts_by_key.values().sum());
        match counts_by_key
            .iter()
            .find(|(_, count)| **count > own_turns_max + 1)
        {
            Some((other, count)) => Err(format!(
                "key {other} had {count} turns while key {} waited and had at most {own_turns_max}",
                turn.key
            )),
            None => Ok(()),
        }
    }
}
