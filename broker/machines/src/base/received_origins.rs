//! Remembers which messages this queue has received from other queues, in order to drop duplicates.
//! A queue sends a dead letter again if its leader fails before it has recorded the delivery in its
//! log, and a shovel does the same.

use std::collections::BTreeMap;

use warren_proto::record::MessageOrigin;

use super::InternalLimits;

/// The most source queues whose received message numbers are kept. Beyond that, the less recently
/// active half of them is evicted.
const SOURCE_QUEUES_MAX: usize = 16_384;
/// How many ranges of received message numbers are remembered for each source queue. That covers
/// the dead letters in flight, and those whose removal the source has not committed yet. A source
/// resends older ones only if it has kept them for another target queue.
const RANGES_PER_SOURCE_MAX: usize =
    2 * InternalLimits::DEFAULT.dead_letters_in_flight_max as usize;

/// The messages that were received from one queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
struct ReceivedFromSource {
    /// The source queue will not resend messages with lower numbers.
    lowest_resendable_id: u64,
    /// The received message numbers: maps the first number of each range to its last.
    received_id_ranges: BTreeMap<u64, u64>,
    /// Ranges below this message number were evicted, so it is no longer recorded which of those
    /// messages were received.
    evicted_below_id: u64,
    /// The index of the log entry with the latest message from this source queue.
    last_log_index: u64,
}

impl ReceivedFromSource {
    /// Whether the message with this number was received. Numbers below `lowest_resendable_id`
    /// count as received.
    fn contains(&self, id: u64) -> bool {
        let range = self.received_id_ranges.range(..=id).next_back();
        id < self.lowest_resendable_id || range.is_some_and(|(_, last)| id <= *last)
    }

    /// Records a message number as received: extends the range that ends right before it, or starts
    /// a new range.
    fn insert(&mut self, id: u64) {
        if let Some((_, last)) = self.received_id_ranges.range_mut(..=id).next_back()
            && id <= last.saturating_add(1)
        {
            *last = id.max(*last);
        } else {
            self.received_id_ranges.insert(id, id);
        }
    }

    /// Evicts the ranges that the source will not resend, and the lowest ranges while there are too
    /// many.
    fn evict_old_ranges(&mut self) {
        while let Some((_, &last)) = self.received_id_ranges.first_key_value()
            && (last < self.lowest_resendable_id
                || self.received_id_ranges.len() > RANGES_PER_SOURCE_MAX)
        {
            self.evicted_below_id = self.evicted_below_id.max(last.saturating_add(1));
            self.received_id_ranges.pop_first();
        }
    }
}

/// The messages that this queue has received from other queues.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct ReceivedOrigins {
    /// What was received from each source queue, by [`MessageOrigin::source_group`].
    by_source_queue: BTreeMap<u64, ReceivedFromSource>,
}

impl ReceivedOrigins {
    /// Whether the message with this origin is known to have been received before.
    pub(crate) fn contains(&self, origin: &MessageOrigin) -> bool {
        let source = self.by_source_queue.get(&origin.source_group);
        source.is_some_and(|source| source.contains(origin.message_number))
    }

    /// Whether the dead letter with this origin may have been received before although it is not
    /// recorded, because the records around its number were evicted.
    pub(crate) fn may_have_evicted(&self, origin: &MessageOrigin) -> bool {
        if !origin.is_dead_letter() && !origin.is_move() {
            return false;
        }
        let source = self.by_source_queue.get(&origin.source_group);
        source.is_some_and(|source| origin.message_number < source.evicted_below_id)
    }

    /// Records that the message with this origin was received in the log entry at `index`. Does
    /// nothing for a message without an origin.
    #[inline]
    pub(crate) fn record(&mut self, origin: Option<MessageOrigin>, index: u64) {
        let Some(origin) = origin else { return };
        let source = self.by_source_queue.entry(origin.source_group).or_default();
        source.last_log_index = index;
        source.lowest_resendable_id = source.lowest_resendable_id.max(origin.resend_low_watermark);
        source.insert(origin.message_number);
        source.evict_old_ranges();

        if self.by_source_queue.len() > SOURCE_QUEUES_MAX {
            self.evict_older_half_of_sources();
        }
    }

    /// Whether this queue has refused the message that an operator moves with this origin.
    pub(crate) fn has_refused_move(&self, origin: MessageOrigin) -> bool {
        self.contains(&as_refused(origin))
    }

    /// Records that this queue has refused a moved message in the log entry at `index`.
    pub(crate) fn record_refused_move(&mut self, origin: MessageOrigin, index: u64) {
        self.record(Some(as_refused(origin)), index);
    }

    /// Evicts the half of the source queues that have sent nothing for longest.
    fn evict_older_half_of_sources(&mut self) {
        let mut by_age: Vec<_> = self
            .by_source_queue
            .iter()
            .map(|(group, source)| (source.last_log_index, *group))
            .collect();
        let (_, &mut median, _) = by_age.select_nth_unstable(SOURCE_QUEUES_MAX / 2);
        self.by_source_queue
            .retain(|group, source| (source.last_log_index, *group) >= median);
    }

    /// Whether the numbers of source queues and of ranges are within their bounds, for checking a
    /// snapshot.
    pub(crate) fn is_within_limits(&self) -> bool {
        let mut sources = self.by_source_queue.values();
        sources.len() <= SOURCE_QUEUES_MAX
            && sources.all(|source| source.received_id_ranges.len() <= RANGES_PER_SOURCE_MAX)
    }
}

/// Refused moves are recorded as if they came from a source of their own. No real source has its
/// flags, because a protocol's store moves nothing.
fn as_refused(origin: MessageOrigin) -> MessageOrigin {
    MessageOrigin {
        source_group: origin.source_group | MessageOrigin::FROM_HIDDEN_QUEUE_FLAG,
        ..origin
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn beyond_its_bounds_it_takes_no_new_message_for_a_duplicate() {
        let (mut received, origin) = (
            ReceivedOrigins::default(),
            |source_group, message_number| MessageOrigin {
                source_group,
                message_number,
                resend_low_watermark: 1,
            },
        );
        (1..=RANGES_PER_SOURCE_MAX as u64 + 1)
            .for_each(|nth| received.record(Some(origin(0, 2 * nth)), 1));
        let verdict = |id| {
            (
                received.contains(&origin(0, id)),
                received.may_have_evicted(&origin(0, id)),
            )
        };
        assert_eq!(
            [2, 3, 4].map(verdict),
            [(false, true), (false, false), (true, false)]
        );
        let last = SOURCE_QUEUES_MAX as u64;
        (1..=last).for_each(|group| received.record(Some(origin(group, 1)), group));
        assert!(received.is_within_limits() && !received.contains(&origin(1, 1)));
        assert!((last / 2..=last).all(|group| received.contains(&origin(group, 1))));
    }
}
