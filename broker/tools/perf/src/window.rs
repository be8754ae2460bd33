//! A publisher's window of unconfirmed messages.

use std::collections::VecDeque;

/// The value that replaces a message's timestamp in the window once the message is confirmed, while
/// an earlier one is still unconfirmed.
const SETTLED_MARKER: u64 = 0;

/// Tracks a publisher's unconfirmed messages, and limits their number. It holds the timestamps of
/// the sent messages, from the oldest unconfirmed one on. Messages are identified by tags that
/// count from 1, like the confirms on an AMQP channel.
#[derive(Debug)]
pub(super) struct ConfirmWindow {
    unconfirmed_max: usize,
    /// The tag of `publish_timestamps[0]`.
    first_tag: u64,
    publish_timestamps: VecDeque<u64>,
    /// The number of sent messages that the server has not confirmed yet.
    unconfirmed_count: usize,
}

/// The server confirmed a tag that was never used.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct UnknownTag;

impl ConfirmWindow {
    pub(super) fn new(max: u32) -> Self {
        Self {
            unconfirmed_max: max as usize,
            first_tag: 1,
            publish_timestamps: VecDeque::new(),
            unconfirmed_count: 0,
        }
    }

    /// How many messages may be sent now. A message that is never confirmed eventually blocks the
    /// publisher, even if all later ones are confirmed.
    pub(super) fn free_capacity(&self) -> usize {
        let room_for_unconfirmed = self.unconfirmed_max.saturating_sub(self.unconfirmed_count);

        // Confirmed messages keep their slots while an earlier one is unconfirmed.
        let slots_max = self.unconfirmed_max.saturating_mul(16).saturating_add(1024);
        let free_slots = slots_max.saturating_sub(self.publish_timestamps.len());
        room_for_unconfirmed.min(free_slots)
    }

    pub(super) fn unconfirmed_count(&self) -> usize {
        self.unconfirmed_count
    }

    /// Records `count` messages sent at the time `stamp`.
    pub(super) fn on_sent(&mut self, count: usize, stamp: u64) {
        // A timestamp of 0 would be mistaken for `SETTLED_MARKER`.
        self.publish_timestamps
            .extend(std::iter::repeat_n(stamp.max(1), count));
        self.unconfirmed_count += count;
    }

    /// Handles an ack or nack for `tag`, which with `multiple` covers all earlier tags too. Calls
    /// `on_settled` with the timestamp of each covered message that was still unconfirmed, and
    /// returns the number of those messages.
    pub(super) fn settle(
        &mut self,
        tag: u64,
        multiple: bool,
        mut on_settled: impl FnMut(u64),
    ) -> Result<u64, UnknownTag> {
        let last_tag = self.first_tag + self.publish_timestamps.len() as u64 - 1;
        // Tag 0 with `multiple` covers all messages.
        let tag = if tag == 0 && multiple { last_tag } else { tag };
        if tag == 0 || tag > last_tag {
            return Err(UnknownTag);
        }

        // For a tag that has left the window already, this range is empty.
        let index_of = |tag: u64| tag.saturating_sub(self.first_tag) as usize;
        let start = if multiple { 0 } else { index_of(tag) };
        let end = index_of(tag + 1);

        let mut settled_count = 0;
        for stamp in self.publish_timestamps.range_mut(start..end) {
            if *stamp != SETTLED_MARKER {
                on_settled(*stamp);
                *stamp = SETTLED_MARKER;
                self.unconfirmed_count -= 1;
                settled_count += 1;
            }
        }

        while self.publish_timestamps.front() == Some(&SETTLED_MARKER) {
            self.publish_timestamps.pop_front();
            self.first_tag += 1;
        }
        Ok(settled_count)
    }
}
