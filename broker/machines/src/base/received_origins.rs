//! Remembers which messages this queue has received from other queues, in order to drop duplicates.
//! A queue sends a dead letter again if its leader fails before it has recorded the delivery in its
//! log, and a shovel does the same.

use std::collections::BTreeMap;

use warren_proto::record::Origin;

use super::Bounds;

/// The number of source queues to remember. If there are more, the less recently active half is
/// forgotten.
const SOURCES_MAX: usize = 16_384;
/// The number of ranges to remember for each source queue: for the dead letters in flight, and for
/// those whose removal is not committed. A source repeats more only if it has kept them for another
/// target.
const RANGES_MAX: usize = 2 * Bounds::DEFAULT.window as usize;

/// The messages that were received from one queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
struct ReceivedFrom {
    /// Messages with lower numbers will not be sent again.
    floor: u64,
    /// The received numbers, as the first and the last of each range.
    ranges: BTreeMap<u64, u64>,
    /// Ranges below this number were forgotten, because there were too many.
    remembered_from: u64,
    /// The index of the log entry with the latest message from this source queue.
    index: u64,
}

#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct ReceivedOrigins {
    queues: BTreeMap<u64, ReceivedFrom>,
}

impl ReceivedOrigins {
    pub(crate) fn contains(&self, origin: &Origin) -> bool {
        self.queues.get(&origin.group).is_some_and(|received| {
            let range = received.ranges.range(..=origin.id).next_back();
            origin.id < received.floor || range.is_some_and(|(_, last)| origin.id <= *last)
        })
    }

    /// Whether this is a dead letter that may have been received before, although it is not
    /// remembered.
    pub(crate) fn may_have_forgotten(&self, origin: &Origin) -> bool {
        origin.is_dead_letter()
            && self
                .queues
                .get(&origin.group)
                .is_some_and(|received| origin.id < received.remembered_from)
    }

    #[inline]
    pub(crate) fn record(&mut self, origin: Option<Origin>, index: u64) {
        let Some(origin) = origin else { return };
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
            received.remembered_from = received.remembered_from.max(last.saturating_add(1));
            received.ranges.pop_first();
        }
        if self.queues.len() > SOURCES_MAX {
            let mut by_age: Vec<_> = self
                .queues
                .iter()
                .map(|(group, received)| (received.index, *group))
                .collect();
            let median = *by_age.select_nth_unstable(SOURCES_MAX / 2).1;
            self.queues
                .retain(|group, received| (received.index, *group) >= median);
        }
    }

    pub(crate) fn is_within_limits(&self) -> bool {
        self.queues.len() <= SOURCES_MAX
            && self
                .queues
                .values()
                .all(|received| received.ranges.len() <= RANGES_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn beyond_its_bounds_it_takes_no_new_message_for_a_duplicate() {
        let (mut received, origin) = (ReceivedOrigins::default(), |group, id| Origin {
            group,
            id,
            floor: 1,
        });
        (1..=RANGES_MAX as u64 + 1).for_each(|nth| received.record(Some(origin(0, 2 * nth)), 1));
        let verdict = |id| {
            (
                received.contains(&origin(0, id)),
                received.may_have_forgotten(&origin(0, id)),
            )
        };
        assert_eq!(
            [2, 3, 4].map(verdict),
            [(false, true), (false, false), (true, false)]
        );
        let last = SOURCES_MAX as u64;
        (1..=last).for_each(|group| received.record(Some(origin(group, 1)), group));
        assert!(received.is_within_limits() && !received.contains(&origin(1, 1)));
        assert!((last / 2..=last).all(|group| received.contains(&origin(group, 1))));
    }
}
