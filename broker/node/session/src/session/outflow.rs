//! How many messages a publisher with credit may send.
//!
//! At its limits on unapplied commands, a whole connection is no longer read. So a publisher's
//! queue may only fill half of the room that the session's other queues leave, and a queue that
//! takes nothing stops only its own publishers. Credit counts messages, so this relies on the next
//! messages being no larger than the last ones.

use super::Session;
use super::publish::Targets;

/// What a publisher has sent lately.
#[derive(Debug, Default)]
pub struct Outflow {
    /// The group id of its queue with the most unapplied bytes.
    slowest: Option<u64>,
    /// The largest size of a message, and the highest number of queues for one. Both decay with
    /// each grant.
    size: usize,
    copies: usize,
}

impl Outflow {
    /// `queue` is the group id of the publisher's queue, if that is known before the first message.
    pub fn new(queue: Option<u64>) -> Self {
        Self {
            slowest: queue,
            ..Self::default()
        }
    }

    /// Records that a message of `size` bytes was sent.
    #[inline]
    pub(super) fn sent(&mut self, session: &Session, targets: &Targets, size: usize) {
        self.size = self.size.max(size);
        self.copies = self.copies.max(targets.groups.len());
        if *targets.groups != *self.slowest.as_slice() {
            let groups = targets.groups.iter().copied().chain(self.slowest);
            self.slowest = groups.max_by_key(|group| session.queues.unapplied_in(*group));
        }
    }

    /// Records that the publisher has got new credit.
    pub fn granted(&mut self) {
        self.size = self.size.div_ceil(2);
        self.copies = self.copies.div_ceil(2);
    }

    /// The number of further messages that have room. At least 1 once the queue has applied
    /// everything.
    pub fn room(&self, session: &Session) -> usize {
        let queues = &session.queues;
        let limits = &session.limits;
        let (bytes, commands) = self
            .slowest
            .map_or((0, 0), |group| queues.unapplied_in(group));
        let room = |max: usize, all: usize, own: usize, each: usize| {
            let share = max.saturating_sub(all.saturating_sub(own)) / 2;
            share
                .saturating_sub(own)
                .div_ceil(each * self.copies.max(1))
        };
        let by_bytes = room(
            limits.unapplied_bytes_max,
            queues.unapplied_bytes(),
            bytes,
            self.size.max(1),
        );
        let by_commands = room(
            limits.unapplied_commands_max as usize,
            queues.unapplied_commands() as usize,
            commands as usize,
            1,
        );
        by_bytes.min(by_commands).max((commands == 0).into())
    }
}
