//! Remembers which dead letters this queue has received from other queues, in order to drop duplicates. A queue sends a
//! dead letter again if its leader fails before it has recorded the delivery in its log.

use std::collections::{BTreeMap, BTreeSet};

use warren_proto::record::Origin;

/// The number of source queues to remember. If there are more, the least recently active one is forgotten.
pub(super) const SOURCES_MAX: usize = 1_024;
/// The number of dead letters to remember for each source queue. A queue never has more in flight.
pub(super) const NUMBERS_MAX: usize = 4_096;

/// The dead letters that were received from one queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ReceivedFrom {
    /// Dead letters with lower numbers will not be sent again.
    pub(super) floor: u64,
    /// The numbers of the received dead letters, from `floor` on.
    pub(super) numbers: BTreeSet<u64>,
    /// The index of the log entry with the latest dead letter from this source queue.
    pub(super) index: u64,
}

#[derive(Clone, Debug)]
pub(super) struct ReceivedDeadLetters {
    queues: BTreeMap<u64, ReceivedFrom>,
}

impl ReceivedDeadLetters {
    pub(super) const fn new() -> Self {
        Self {
            queues: BTreeMap::new(),
        }
    }

    pub(super) fn contains(&self, origin: &Origin) -> bool {
        self.queues
            .get(&origin.group)
            .is_some_and(|received| origin.id < received.floor || received.numbers.contains(&origin.id))
    }

    pub(super) fn record(&mut self, origin: &Origin, index: u64) {
        let received = self.queues.entry(origin.group).or_default();
        received.index = index;
        if origin.floor > received.floor {
            received.floor = origin.floor;
            received.numbers = received.numbers.split_off(&origin.floor);
        }
        received.numbers.insert(origin.id);
        if received.numbers.len() > NUMBERS_MAX {
            received.numbers.pop_first();
        }
        if self.queues.len() > SOURCES_MAX {
            let quiet = self
                .queues
                .iter()
                .min_by_key(|(group, received)| (received.index, **group));
            if let Some(group) = quiet.map(|(group, _)| *group) {
                self.queues.remove(&group);
            }
        }
    }

    pub(super) fn len(&self) -> usize {
        self.queues.len()
    }

    /// All source queues, ascending by group.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &ReceivedFrom)> {
        self.queues.iter().map(|(group, received)| (*group, received))
    }

    pub(super) fn restore(&mut self, group: u64, received: ReceivedFrom) {
        self.queues.insert(group, received);
    }
}
