//! Computes how many messages a publisher with credit, such as an AMQP 1.0 link, may send.
//!
//! The node stops reading a whole connection when its queues have too many commands that they have
//! not applied yet. To avoid that, one publisher's queue may only use half of the limit that the
//! session's other queues leave free. So a stalled queue stops only its own publishers. Credit
//! counts messages and not bytes, so this assumes that the next messages are no larger than the
//! last ones.

use warren_cluster::GroupId;

use super::Session;
use super::publish::RouteTargets;
use super::queues::UnappliedCommands;

/// Estimates of what a publisher with credit has sent lately, from which its next credit is
/// computed.
#[derive(Debug, Default)]
pub struct CreditEstimator {
    /// The group id of the publisher's target queue that has the most bytes still to apply.
    slowest_queue: Option<GroupId>,
    /// The size in bytes of the publisher's largest recent message. It is halved with each grant of
    /// credit.
    largest_message_bytes: usize,
    /// The highest number of queues that one recent message went to. It is halved with each grant
    /// of credit.
    largest_fanout: usize,
}

impl CreditEstimator {
    /// Starts with no messages sent. `queue` is the group id of the publisher's queue, if that is
    /// known before the first message.
    pub fn new(queue: Option<GroupId>) -> Self {
        Self {
            slowest_queue: queue,
            ..Self::default()
        }
    }

    /// Records that a message of `size` bytes was sent.
    #[inline]
    pub(super) fn on_message_sent(
        &mut self,
        session: &Session,
        targets: &RouteTargets,
        size: usize,
    ) {
        self.largest_message_bytes = self.largest_message_bytes.max(size);
        self.largest_fanout = self.largest_fanout.max(targets.groups.len());

        let has_same_single_queue = *targets.groups == *self.slowest_queue.as_slice();
        if !has_same_single_queue {
            let candidates = targets.groups.iter().copied().chain(self.slowest_queue);
            self.slowest_queue =
                candidates.max_by_key(|group| session.queues.unapplied_in_queue(*group));
        }
    }

    /// Records that the publisher has got new credit: halves the estimates, so that old messages
    /// count less.
    pub fn on_credit_granted(&mut self) {
        self.largest_message_bytes = self.largest_message_bytes.div_ceil(2);
        self.largest_fanout = self.largest_fanout.div_ceil(2);
    }

    /// How many more messages the publisher may send within its share of the session's limits on
    /// unapplied commands. At least 1 once its queue has applied everything.
    pub fn available_credit(&self, session: &Session) -> usize {
        let queues = &session.queues;
        let limits = &session.limits;
        let in_queue = match self.slowest_queue {
            Some(group) => queues.unapplied_in_queue(group),
            None => UnappliedCommands::default(),
        };

        let free_bytes = remaining_queue_share(
            limits.unapplied_bytes_max,
            queues.unapplied_bytes(),
            in_queue.bytes,
        );
        let free_commands = remaining_queue_share(
            limits.unapplied_commands_max as usize,
            queues.unapplied_commands() as usize,
            in_queue.count as usize,
        );
        let copies = self.largest_fanout.max(1);
        let by_bytes = free_bytes.div_ceil(self.largest_message_bytes.max(1) * copies);
        let by_commands = free_commands.div_ceil(copies);

        let room = by_bytes.min(by_commands);
        if in_queue.count == 0 {
            room.max(1)
        } else {
            room
        }
    }
}

/// How much of a session's limit one queue may still use: half of what the other queues leave, less
/// what it uses already. `used_by_all` includes `used_by_queue`.
fn remaining_queue_share(limit: usize, used_by_all: usize, used_by_queue: usize) -> usize {
    let used_by_others = used_by_all.saturating_sub(used_by_queue);
    let share = limit.saturating_sub(used_by_others) / 2;
    share.saturating_sub(used_by_queue)
}
