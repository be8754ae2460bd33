//! A publisher's window of unconfirmed messages.

use std::collections::VecDeque;

/// Stands in the window in place of the timestamp of a message that was confirmed while an earlier
/// one is still unconfirmed.
const SETTLED: u64 = 0;

/// The timestamps of sent messages, starting at the oldest unconfirmed one. Tags count from 1, as
/// on a channel.
#[derive(Debug)]
pub(super) struct Window {
    max: usize,
    /// The tag of `stamps[0]`.
    first: u64,
    stamps: VecDeque<u64>,
    /// The number of sent messages that the server has not confirmed yet.
    unconfirmed: usize,
}

/// The server confirmed a tag that was never used.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct UnknownTag;

impl Window {
    pub(super) fn new(max: u32) -> Self {
        Self {
            max: max as usize,
            first: 1,
            stamps: VecDeque::new(),
            unconfirmed: 0,
        }
    }

    /// How many messages may be sent now. A message that is never confirmed eventually blocks the
    /// publisher, even if all later ones are confirmed.
    pub(super) fn room(&self) -> usize {
        let bound = self.max.saturating_mul(16).saturating_add(1024);
        (self.max - self.unconfirmed.min(self.max)).min(bound.saturating_sub(self.stamps.len()))
    }

    pub(super) fn unconfirmed(&self) -> usize {
        self.unconfirmed
    }

    /// Records `count` messages sent at the time `stamp`.
    pub(super) fn sent(&mut self, count: usize, stamp: u64) {
        self.stamps.extend(std::iter::repeat_n(stamp.max(1), count));
        self.unconfirmed += count;
    }

    /// Handles an ack or nack. Calls `each` with the timestamp of every message it newly covers,
    /// and returns their count.
    pub(super) fn settle(
        &mut self,
        tag: u64,
        multiple: bool,
        mut each: impl FnMut(u64),
    ) -> Result<u64, UnknownTag> {
        let end = self.first + self.stamps.len() as u64;
        // Tag 0 with `multiple` covers all messages.
        let tag = if tag == 0 && multiple { end - 1 } else { tag };
        if tag == 0 || tag >= end {
            return Err(UnknownTag);
        }
        let before = self.unconfirmed;
        let index_of = |tag: u64| tag.saturating_sub(self.first) as usize;
        let covered = index_of(if multiple { 0 } else { tag })..index_of(tag + 1);
        for stamp in self
            .stamps
            .range_mut(covered)
            .filter(|stamp| **stamp != SETTLED)
        {
            each(std::mem::replace(stamp, SETTLED));
            self.unconfirmed -= 1;
        }
        while self.stamps.front() == Some(&SETTLED) {
            self.stamps.pop_front();
            self.first += 1;
        }
        Ok((before - self.unconfirmed) as u64)
    }
}
