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
enum PublishState {
    /// The publish still waits for the answers of this many queues.
    Waiting {
        pending_queue_count: u32,
        /// Whether a queue has confirmed the publish.
        is_stored: bool,
    },
    /// All queues have confirmed the publish, and the client was not told yet.
    Acked,
    /// The publish needs no further confirm: the client has one, or an individual one is about to
    /// be sent.
    Done,
}

/// Tracks the publishes of a channel in confirm mode until the client has been sent their acks or
/// nacks.
#[derive(Debug)]
pub(super) struct Confirms {
    /// The sequence number of `states[0]`.
    first_unconfirmed_tag: u64,
    states: VecDeque<PublishState>,
    /// Publish sequence numbers refused since the last [`Confirms::drain`], in no particular order.
    newly_refused: Vec<(u64, NackCause)>,
    /// Publish sequence numbers confirmed by all queues since the last [`Confirms::drain`], in no
    /// particular order.
    newly_acked: Vec<u64>,
}

impl Default for Confirms {
    fn default() -> Self {
        Self {
            first_unconfirmed_tag: 1,
            states: VecDeque::new(),
            newly_refused: Vec::new(),
            newly_acked: Vec::new(),
        }
    }
}

impl Confirms {
    /// Adds a publish that was routed to this number of queues, and returns its sequence number.
    /// Without any queue it is acknowledged at once.
    pub(super) fn add_publish(&mut self, pending_queue_count: u32) -> u64 {
        let tag = self.first_unconfirmed_tag + self.states.len() as u64;
        if pending_queue_count == 0 {
            self.states.push_back(PublishState::Acked);
            self.newly_acked.push(tag);
        } else {
            self.states.push_back(PublishState::Waiting {
                pending_queue_count,
                is_stored: false,
            });
        }
        tag
    }

    /// Adds a publish that is nacked at once, and returns its sequence number.
    pub(super) fn add_refused_publish(&mut self, cause: NackCause) -> u64 {
        let tag = self.add_publish(1);
        self.on_refused(tag, cause);
        tag
    }

    /// The number of publishes from the oldest unconfirmed one to the newest.
    pub(super) fn unconfirmed_count(&self) -> usize {
        self.states.len()
    }

    /// Records that one queue has confirmed the publish.
    pub(super) fn on_confirmed(&mut self, tag: u64) {
        if let Some(PublishState::Waiting { is_stored, .. }) = self.state_mut(tag) {
            *is_stored = true;
        }
        self.count_queue_answer(tag);
    }

    /// Records that one of the target queues has ended, and may not have received the publish.
    pub(super) fn on_queue_deleted(&mut self, tag: u64) {
        self.count_queue_answer(tag);
    }

    /// Counts one queue's answer for a publish. After the last one, the publish is acked if any
    /// queue has it, and nacked otherwise.
    fn count_queue_answer(&mut self, tag: u64) {
        let Some(slot) = self.state_mut(tag) else {
            return;
        };
        let PublishState::Waiting {
            pending_queue_count,
            is_stored,
        } = slot
        else {
            return;
        };
        *pending_queue_count -= 1;
        if *pending_queue_count > 0 {
            return;
        }
        if *is_stored {
            *slot = PublishState::Acked;
            self.newly_acked.push(tag);
        } else {
            *slot = PublishState::Done;
            self.newly_refused.push((tag, NackCause::Deleted));
        }
    }

    /// Records that one queue has refused the publish. The answers of the others no longer matter.
    pub(super) fn on_refused(&mut self, tag: u64, cause: NackCause) {
        if let Some(slot) = self.state_mut(tag)
            && matches!(slot, PublishState::Waiting { .. })
        {
            *slot = PublishState::Done;
            self.newly_refused.push((tag, cause));
        }
    }

    /// Publish sequence numbers confirmed by all queues since the last [`Confirms::drain`], in no
    /// particular order.
    pub(super) fn newly_acked(&self) -> &[u64] {
        &self.newly_acked
    }

    /// The lowest publish sequence number for which the client has no ack or nack yet.
    pub(super) fn first_unconfirmed_tag(&self) -> u64 {
        self.first_unconfirmed_tag
    }

    /// Whether [`Confirms::drain`] would return confirms.
    pub(super) fn has_confirms_to_send(&self) -> bool {
        !self.newly_acked.is_empty() || !self.newly_refused.is_empty()
    }

    /// Adds the confirms for everything answered since the last call to `out`. Nacks come first, so
    /// that an ack with `multiple` can cover their numbers.
    pub(super) fn drain(&mut self, out: &mut Vec<Confirm>) {
        self.newly_refused.sort_unstable_by_key(|(tag, _)| *tag);
        for (tag, cause) in self.newly_refused.drain(..) {
            out.push(Confirm::Nack { tag, cause });
        }

        // One ack covers all publishes before the oldest one that still waits.
        let mut last_acked = None;
        let mut acked_count = 0;
        while let Some(slot) = self.states.front()
            && !matches!(slot, PublishState::Waiting { .. })
        {
            if *slot == PublishState::Acked {
                last_acked = Some(self.first_unconfirmed_tag);
                acked_count += 1;
            }
            self.states.pop_front();
            self.first_unconfirmed_tag += 1;
        }
        if let Some(tag) = last_acked {
            let multiple = acked_count > 1;
            out.push(Confirm::Ack { tag, multiple });
        }

        // Each acked publish after the oldest one that still waits needs an ack of its own.
        let mut acked = std::mem::take(&mut self.newly_acked);
        acked.retain(|&tag| tag >= self.first_unconfirmed_tag);
        acked.sort_unstable();
        for tag in acked.drain(..) {
            if let Some(slot) = self.state_mut(tag) {
                assert_eq!(
                    *slot,
                    PublishState::Acked,
                    "a publish is confirmed once, and only after all its queues have answered"
                );
                *slot = PublishState::Done;
                out.push(Confirm::Ack {
                    tag,
                    multiple: false,
                });
            }
        }
        // The empty list keeps its capacity.
        self.newly_acked = acked;
    }

    /// The state of the publish with this sequence number; `None` if it is no longer tracked.
    fn state_mut(&mut self, tag: u64) -> Option<&mut PublishState> {
        let position = usize::try_from(tag.checked_sub(self.first_unconfirmed_tag)?).ok()?;
        self.states.get_mut(position)
    }
}

#[cfg(test)]
mod tests;
