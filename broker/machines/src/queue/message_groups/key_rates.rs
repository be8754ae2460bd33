//! Limits the rate of each key's deliveries, if the queue has `x-message-group-rate`.
//! `queue/rate_limit.rs` explains how deliveries are counted.
//!
//! A count belongs to a key and not to a message group, so it outlives the key's last message. It
//! ends when it is as good as a new one. The message groups of a key that is at its limit are not
//! eligible. The messages without a key have no count.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use warren_proto::MessageNumber;

use super::MessageGroups;
use crate::base::snapshot::{Error, Reader, Writer, ensure_valid};
use crate::base::{BTREE_ENTRY_OVERHEAD_BYTES, Rate};
use crate::queue::rate_limit::RateCount;

/// The counts of the keys that have had a delivery recently.
#[derive(Clone, Debug, Default)]
pub(in crate::queue) struct KeyCounts {
    by_key: BTreeMap<Arc<str>, KeyCount>,
    /// `(due_at_ms, key)` of each count.
    by_due_time: BTreeSet<(u64, Arc<str>)>,
    /// The total length of the keys, in bytes.
    key_bytes: usize,
}

/// How far one key has used its rate. The order of the fields is part of the snapshot's format.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct KeyCount {
    count: RateCount,
    /// Whether the key may not deliver. This is stored and not computed from the time, because the
    /// rings have to change with it.
    is_at_limit: bool,
    /// When the key may deliver again if it is at its limit, and otherwise when the count ends. In
    /// milliseconds since 1970.
    due_at_ms: u64,
}

impl KeyCount {
    /// The state of a key with this `count` at `now_ms`; `None` if the count has ended.
    fn at(count: RateCount, rate: Rate, now_ms: u64) -> Option<Self> {
        let next_delivery_at_ms = count.next_delivery_at_ms(rate);
        let is_at_limit = next_delivery_at_ms > now_ms;
        let due_at_ms = if is_at_limit {
            next_delivery_at_ms
        } else {
            count.rested_at_ms()
        };
        (due_at_ms > now_ms).then_some(Self {
            count,
            is_at_limit,
            due_at_ms,
        })
    }
}

impl KeyCounts {
    /// The number of keys that have a count.
    pub(in crate::queue) fn len(&self) -> usize {
        self.by_key.len()
    }

    /// When the next key may deliver again or loses its count, in milliseconds since 1970.
    pub(in crate::queue) fn next_due_at_ms(&self) -> Option<u64> {
        self.by_due_time.first().map(|(due_at_ms, _)| *due_at_ms)
    }

    /// The approximate size of the counts in a snapshot, in bytes.
    pub(in crate::queue) fn snapshot_bytes(&self) -> usize {
        self.key_bytes + self.len() * size_of::<KeyCount>()
    }

    /// Approximate memory use in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        const KEY_ALLOCATION_BYTES: usize = 24;
        const BYTES_PER_KEY: usize = size_of::<(Arc<str>, KeyCount)>()
            + size_of::<(u64, Arc<str>)>()
            + 2 * BTREE_ENTRY_OVERHEAD_BYTES
            + KEY_ALLOCATION_BYTES;
        self.key_bytes + self.len() * BYTES_PER_KEY
    }

    /// Whether the rate forbids a delivery with this key.
    #[inline]
    pub(super) fn is_at_limit(&self, key: &str) -> bool {
        self.by_key.get(key).is_some_and(|state| state.is_at_limit)
    }

    /// The count of this key, which is a new one if the key has none.
    fn count_of(&self, key: &str) -> RateCount {
        self.by_key
            .get(key)
            .map_or_else(RateCount::default, |state| state.count)
    }

    /// Replaces the state of a key, or removes it if `state` is `None`.
    fn set(&mut self, key: Arc<str>, state: Option<KeyCount>) {
        if let Some((old_key, old)) = self.by_key.remove_entry(&key) {
            self.key_bytes -= key.len();
            self.by_due_time.remove(&(old.due_at_ms, old_key));
        }
        if let Some(state) = state {
            self.key_bytes += key.len();
            self.by_due_time.insert((state.due_at_ms, Arc::clone(&key)));
            self.by_key.insert(key, state);
        }
    }

    pub(super) fn write_snapshot(&self, out: &mut Writer) {
        out.put_list(self.by_key.iter().map(|(key, state)| (&**key, state)));
    }

    /// Reads what [`KeyCounts::write_snapshot`] has written for a queue with this `rate`.
    pub(super) fn read_snapshot(rate: Option<Rate>, input: &mut Reader<'_>) -> Result<Self, Error> {
        let mut counts = Self::default();
        let mut last_key = "";
        while let Some((key, state)) = input.take_list_item::<(&str, KeyCount)>()? {
            ensure_valid(rate.is_some() && key > last_key, "rates of keys")?;
            counts.set(key.into(), Some(state));
            last_key = key;
        }
        Ok(counts)
    }
}

impl MessageGroups {
    /// The counts of the keys that have had a delivery recently.
    pub(in crate::queue) fn key_counts(&self) -> &KeyCounts {
        &self.key_counts
    }

    /// Counts the delivery of the message with this number against the rate of its key.
    pub(in crate::queue) fn count_delivery_for_key(&mut self, number: MessageNumber, now_ms: u64) {
        let Some(rate) = self.settings.rate else {
            return;
        };
        let Some(group) = self.group_of(number).filter(|group| !group.key.is_empty()) else {
            return;
        };
        let mut count = self.key_counts.count_of(&group.key);
        count.add_delivery(rate, now_ms);
        self.set_key_count(Arc::from(&*group.key), KeyCount::at(count, rate, now_ms));
    }

    /// Lets the keys whose time has come deliver again, and removes the counts that have ended.
    /// Handles at most `keys_max` keys, those that have been due for longest.
    pub(in crate::queue) fn update_due_key_counts(&mut self, now_ms: u64, keys_max: usize) {
        let Some(rate) = self.settings.rate else {
            return;
        };
        for _ in 0..keys_max {
            let key = match self.key_counts.by_due_time.first() {
                Some((due_at_ms, key)) if *due_at_ms <= now_ms => Arc::clone(key),
                _ => return,
            };
            let count = self.key_counts.count_of(&key);
            self.set_key_count(key, KeyCount::at(count, rate, now_ms));
        }
    }

    /// Adapts all counts to `new_rate`, or removes them if that is `None`. Must precede the change
    /// of the settings.
    pub(in crate::queue) fn adapt_key_counts(&mut self, new_rate: Option<Rate>, now_ms: u64) {
        if new_rate == self.settings.rate {
            return;
        }
        let keys: Vec<Arc<str>> = self.key_counts.by_key.keys().cloned().collect();
        for key in keys {
            let mut count = self.key_counts.count_of(&key);
            let mut state = None;
            if let Some(rate) = new_rate {
                count.adapt_to(rate, now_ms);
                state = KeyCount::at(count, rate, now_ms);
            }
            self.set_key_count(key, state);
        }
    }

    /// Whether a message group would be eligible if its key were not at its rate limit. Looks at
    /// all message groups.
    pub(in crate::queue) fn has_group_waiting_for_rate(&self) -> bool {
        self.groups.iter().any(|(_, group)| {
            group.ready_count > 0
                && self.is_below_concurrency_limit(group)
                && self.key_counts.is_at_limit(&group.key)
        })
    }

    /// Replaces or removes the count of a key, and updates its message groups' places in the rings.
    fn set_key_count(&mut self, key: Arc<str>, state: Option<KeyCount>) {
        // These groups have different key generations, and so different rings. So the order of
        // their slots decides nothing.
        let old_ranks: Vec<_> = self
            .slots_with_key(&key)
            .map(|slot| (slot, self.rank_if_eligible(slot)))
            .collect();
        self.key_counts.set(key, state);
        for (slot, old_rank) in old_ranks {
            self.update_ring(slot, old_rank);
        }
    }
}
