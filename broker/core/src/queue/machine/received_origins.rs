//! Remembers which messages this queue has received from other queues, in order to drop duplicates. A queue sends a dead
//! letter again if its leader fails before it has recorded the delivery in its log, and a shovel does the same.

use std::collections::BTreeMap;

use warren_proto::record::Origin;

/// The number of source queues to remember. If there are more, the least recently active one is forgotten.
const SOURCES_MAX: usize = 1_024;
/// The number of ranges to remember for each source queue. A queue never has more dead letters in flight.
const RANGES_MAX: usize = 4_096;

/// The messages that were received from one queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
struct ReceivedFrom {
    /// Messages with lower numbers will not be sent again.
    floor: u64,
    /// The received numbers, as the first and the last of each range.
    ranges: BTreeMap<u64, u64>,
    /// The index of the log entry with the latest message from this source queue.
    index: u64,
}

#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(super) struct ReceivedOrigins {
    queues: BTreeMap<u64, ReceivedFrom>,
}

impl ReceivedOrigins {
    pub(super) fn contains(&self, origin: &Origin) -> bool {
        self.queues.get(&origin.group).is_some_and(|received| {
            let range = received.ranges.range(..=origin.id).next_back();
            origin.id < received.floor || range.is_some_and(|(_, last)| origin.id <= *last)
        })
    }

    pub(super) fn record(&mut self, origin: &Origin, index: u64) {
        let received = self.queues.entry(origin.group).or_default();
        received.index = index;
        received.floor = received.floor.max(origin.floor);
        match received.ranges.range_mut(..=origin.id).next_back() {
            Some((_, last)) if origin.id <= last.saturating_add(1) => *last = origin.id.max(*last),
            _ => drop(received.ranges.insert(origin.id, origin.id)),
        }
        while let Some((_, last)) = received.ranges.first_key_value()
            && (*last < received.floor || received.ranges.len() > RANGES_MAX)
        {
            received.ranges.pop_first();
        }
        if self.queues.len() > SOURCES_MAX {
            let quiet = self.queues.iter().min_by_key(|(group, received)| (received.index, **group));
            if let Some(group) = quiet.map(|(group, _)| *group) {
                self.queues.remove(&group);
            }
        }
    }

    pub(super) fn is_within_limits(&self) -> bool {
        self.queues.len() <= SOURCES_MAX && self.queues.values().all(|received| received.ranges.len() <= RANGES_MAX)
    }
}
