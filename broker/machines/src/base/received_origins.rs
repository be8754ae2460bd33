//! Remembers which messages this queue has received from other queues, in order to drop duplicates.
//! A queue sends a dead letter again if its leader fails before it has recorded the delivery in its
//! log, and a shovel does the same.

use std::collections::BTreeMap;

use warren_proto::record::Origin;

use super::Bounds;

/// The number of source queues to remember. If there are more, the less recently active half is
/// forgotten.
const SOURCES_MAX: usize = 16_384;
/// How many ranges of received message numbers are remembered for each source queue. That covers
/// the dead letters in flight, and those whose removal the source has not committed yet. A source
/// resends older ones only if it has kept them for another target queue.
const RANGES_MAX: usize = 2 * Bounds::DEFAULT.window as usize;

/// The messages that were received from one queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
struct ReceivedFrom {
    /// The source queue will not resend messages with lower numbers.
    floor: u64,
    /// The received numbers, as the first and the last of each range.
    ranges: BTreeMap<u64, u64>,
    /// Ranges below this number were forgotten, because there were too many.
    remembered_from: u64,
    /// The index of the log entry with the latest message from this source queue.
    index: u64,
}

impl ReceivedFrom {
    /// Whether the message with this number was received. Numbers below `floor` count as received.
    fn contains(&self, id: u64) -> bool {
        let range = self.ranges.range(..=id).next_back();
        id < self.floor || range.is_some_and(|(_, last)| id <= *last)
    }

    /// Records a message number as received: extends the range that ends right before it, or starts
    /// a new range.
    fn insert(&mut self, id: u64) {
        if let Some((_, last)) = self.ranges.range_mut(..=id).next_back()
            && id <= last.saturating_add(1)
        {
            *last = id.max(*last);
        } else {
            self.ranges.insert(id, id);
        }
    }

    /// Forgets the ranges below the floor, and the lowest ones if there are too many.
    fn forget_old_ranges(&mut self) {
        while let Some((_, &last)) = self.ranges.first_key_value()
            && (last < self.floor || self.ranges.len() > RANGES_MAX)
        {
            self.remembered_from = self.remembered_from.max(last.saturating_add(1));
            self.ranges.pop_first();
        }
    }
}

/// The messages that this queue has received from other queues.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct ReceivedOrigins {
    /// What was received from each source queue, by [`Origin::group`].
    queues: BTreeMap<u64, ReceivedFrom>,
}

impl ReceivedOrigins {
    /// Whether the message with this origin is known to have been received before.
    pub(crate) fn contains(&self, origin: &Origin) -> bool {
        let source = self.queues.get(&origin.group);
        source.is_some_and(|source| source.contains(origin.id))
    }

    /// Whether the dead letter with this origin may have been received before, because its number
    /// is among those that this queue has forgotten.
    pub(crate) fn may_have_forgotten(&self, origin: &Origin) -> bool {
        if !origin.is_dead_letter() {
            return false;
        }
        let source = self.queues.get(&origin.group);
        source.is_some_and(|source| origin.id < source.remembered_from)
    }

    /// Records that the message with this origin was received in the log entry at `index`. Does
    /// nothing for a message without an origin.
    #[inline]
    pub(crate) fn record(&mut self, origin: Option<Origin>, index: u64) {
        let Some(origin) = origin else { return };
        let source = self.queues.entry(origin.group).or_default();
        source.index = index;
        source.floor = source.floor.max(origin.floor);
        source.insert(origin.id);
        source.forget_old_ranges();

        if self.queues.len() > SOURCES_MAX {
            self.forget_older_half();
        }
    }

    /// Forgets the half of the source queues that have sent nothing for longest.
    fn forget_older_half(&mut self) {
        let mut by_age: Vec<_> = self
            .queues
            .iter()
            .map(|(group, source)| (source.index, *group))
            .collect();
        let (_, &mut median, _) = by_age.select_nth_unstable(SOURCES_MAX / 2);
        self.queues
            .retain(|group, source| (source.index, *group) >= median);
    }

    /// Whether the numbers of source queues and of ranges are within their bounds, for checking a
    /// snapshot.
    pub(crate) fn is_within_limits(&self) -> bool {
        let mut sources = self.queues.values();
        sources.len() <= SOURCES_MAX && sources.all(|source| source.ranges.len() <= RANGES_MAX)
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
