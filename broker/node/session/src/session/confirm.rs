//! Publisher confirms of one channel: collects the answers of queues and packs them into as few
//! acks and nacks as possible.
//!
//! Each publish gets the next sequence number and waits for every queue that it was routed to. It
//! is acked once all queues have confirmed it, and nacked as soon as one has refused it. Queues
//! that end before they answer do not count, unless the publish had no other queue: then no queue
//! has the message, and it is nacked. An ack with `multiple` covers all numbers below the lowest
//! that still waits. Refused numbers in that range were nacked before.

use std::collections::VecDeque;

use super::NackCause;

/// A confirm to send to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Confirm {
    /// All target queues have the message, or it was unroutable.
    Ack {
        /// The publish's sequence number.
        tag: u64,
        /// Whether it acknowledges all lower numbers too.
        multiple: bool,
    },
    /// The message may be missing in one of its queues.
    Nack {
        /// The publish's sequence number.
        tag: u64,
        cause: NackCause,
    },
}

/// The state of one publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Slot {
    /// The publish still waits for the answers of this many queues.
    Waiting {
        queues: u32,
        /// Whether a queue has confirmed the publish.
        is_held: bool,
    },
    /// All queues have confirmed the publish, and the client was not told yet.
    Acked,
    /// The publish needs no further confirm: the client has one, or an individual one is about to
    /// be sent.
    Done,
}

/// The publishes of a channel in confirm mode that the client was not told about.
#[derive(Debug)]
pub(super) struct Confirms {
    /// The sequence number of `slots[0]`.
    lowest: u64,
    slots: VecDeque<Slot>,
    /// Publish sequence numbers refused since the last [`Confirms::drain`], in no particular order.
    refused: Vec<(u64, NackCause)>,
    /// Publish sequence numbers confirmed by all queues since the last [`Confirms::drain`], in no
    /// particular order.
    acked: Vec<u64>,
}

impl Default for Confirms {
    fn default() -> Self {
        Self {
            lowest: 1,
            slots: VecDeque::new(),
            refused: Vec::new(),
            acked: Vec::new(),
        }
    }
}

impl Confirms {
    /// Adds a publish that was routed to this number of queues, and returns its sequence number.
    /// Without any queue it is acknowledged at once.
    pub(super) fn publish(&mut self, queues: u32) -> u64 {
        let tag = self.lowest + self.slots.len() as u64;
        if queues == 0 {
            self.slots.push_back(Slot::Acked);
            self.acked.push(tag);
        } else {
            self.slots.push_back(Slot::Waiting {
                queues,
                is_held: false,
            });
        }
        tag
    }

    /// Adds a publish that is nacked at once, and returns its sequence number.
    pub(super) fn publish_refused(&mut self, cause: NackCause) -> u64 {
        let tag = self.publish(1);
        self.on_refused(tag, cause);
        tag
    }

    /// Number of publishes that the client was not told about.
    pub(super) fn unfinished_len(&self) -> usize {
        self.slots.len()
    }

    /// Records that one queue has confirmed the publish.
    pub(super) fn on_confirmed(&mut self, tag: u64) {
        if let Some(Slot::Waiting { is_held, .. }) = self.slot_mut(tag) {
            *is_held = true;
        }
        self.count_answer(tag);
    }

    /// Records that one of the target queues has ended, and may not have received the publish.
    pub(super) fn on_lost(&mut self, tag: u64) {
        self.count_answer(tag);
    }

    /// Counts one queue's answer for a publish. After the last one, the publish is acked if any
    /// queue has it, and nacked otherwise.
    fn count_answer(&mut self, tag: u64) {
        let Some(slot) = self.slot_mut(tag) else {
            return;
        };
        let Slot::Waiting { queues, is_held } = slot else {
            return;
        };
        *queues -= 1;
        if *queues > 0 {
            return;
        }
        if *is_held {
            *slot = Slot::Acked;
            self.acked.push(tag);
        } else {
            *slot = Slot::Done;
            self.refused.push((tag, NackCause::Deleted));
        }
    }

    /// Records that one queue has refused the publish. The answers of the others no longer matter.
    pub(super) fn on_refused(&mut self, tag: u64, cause: NackCause) {
        if let Some(slot) = self.slot_mut(tag)
            && matches!(slot, Slot::Waiting { .. })
        {
            *slot = Slot::Done;
            self.refused.push((tag, cause));
        }
    }

    /// Publish sequence numbers confirmed by all queues since the last [`Confirms::drain`], in no
    /// particular order.
    pub(super) fn acked(&self) -> &[u64] {
        &self.acked
    }

    /// The lowest publish sequence number for which the client has no ack or nack yet.
    pub(super) fn lowest(&self) -> u64 {
        self.lowest
    }

    /// Whether [`Confirms::drain`] would return confirms.
    pub(super) fn is_ready(&self) -> bool {
        !self.acked.is_empty() || !self.refused.is_empty()
    }

    /// Adds the confirms for everything answered since the last call to `out`. Nacks come first, so
    /// that an ack with `multiple` can cover their numbers.
    pub(super) fn drain(&mut self, out: &mut Vec<Confirm>) {
        self.refused.sort_unstable_by_key(|(tag, _)| *tag);
        for (tag, cause) in self.refused.drain(..) {
            out.push(Confirm::Nack { tag, cause });
        }

        // One ack covers all publishes before the oldest one that still waits.
        let mut last_acked = None;
        let mut acked_count = 0;
        while let Some(slot) = self.slots.front()
            && !matches!(slot, Slot::Waiting { .. })
        {
            if *slot == Slot::Acked {
                last_acked = Some(self.lowest);
                acked_count += 1;
            }
            self.slots.pop_front();
            self.lowest += 1;
        }
        if let Some(tag) = last_acked {
            let multiple = acked_count > 1;
            out.push(Confirm::Ack { tag, multiple });
        }

        // Each acked publish after the oldest one that still waits needs an ack of its own.
        let mut acked = std::mem::take(&mut self.acked);
        acked.retain(|&tag| tag >= self.lowest);
        acked.sort_unstable();
        for tag in acked.drain(..) {
            if let Some(slot) = self.slot_mut(tag) {
                assert_eq!(
                    *slot,
                    Slot::Acked,
                    "a publish is confirmed once, and only after all its queues have answered"
                );
                *slot = Slot::Done;
                out.push(Confirm::Ack {
                    tag,
                    multiple: false,
                });
            }
        }
        // The empty list keeps its capacity.
        self.acked = acked;
    }

    /// The slot of the publish with this sequence number, unless it was removed.
    fn slot_mut(&mut self, tag: u64) -> Option<&mut Slot> {
        let position = usize::try_from(tag.checked_sub(self.lowest)?).ok()?;
        self.slots.get_mut(position)
    }
}

#[cfg(test)]
mod tests;
