//! Warns when a queue drops messages or cannot route its dead letters, which its user may not
//! expect. The exact counts are in the queue's balance, which accounts for how each message has
//! left.

use std::collections::BTreeMap;

use warren_machines::base::MessageMachine;
use warren_machines::metadata::{Queue, QueuePurpose};
use warren_proto::record::RemovalReason;

/// The shortest time between two equal warnings of one queue.
const WARNING_INTERVAL_MS: u64 = 60_000;

/// What a warning is about.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum WarningKind {
    /// Dead letters have no target, and are kept.
    Unroutable,
    /// Messages are dropped for this reason.
    Dropped(RemovalReason),
}

/// The warnings that one leader has logged, so that it does not repeat them too often.
#[derive(Default)]
pub(super) struct DeadLetterWarnings {
    /// When each topic was last logged.
    last_logged_at_ms: BTreeMap<WarningKind, u64>,
    /// The machine's count for [`RemovalReason::DeliveryLimit`] when this leader last read it.
    delivery_limit_drop_count: Option<u64>,
}

impl DeadLetterWarnings {
    /// Warns if the machine has dropped messages for their delivery limit since the last call.
    #[inline]
    pub(super) fn warn_of_delivery_limit_drops(
        &mut self,
        queue: &Queue,
        machine: &dyn MessageMachine,
        now_ms: u64,
    ) {
        let drops = machine.base().totals.removed[RemovalReason::DeliveryLimit];
        let previous_drops = self.delivery_limit_drop_count.replace(drops);
        if previous_drops.is_some_and(|previous| previous < drops) {
            self.warn_if_dropped(queue, RemovalReason::DeliveryLimit, now_ms);
        }
    }

    /// Warns that messages have left the queue with the reason `removal_reason`, if that means that
    /// they are dropped unexpectedly.
    pub(super) fn warn_if_dropped(
        &mut self,
        queue: &Queue,
        removal_reason: RemovalReason,
        now_ms: u64,
    ) {
        let why = match removal_reason {
            RemovalReason::DeliveryLimit => {
                "they have exceeded the delivery limit, and there is no dead-letter exchange"
            }
            RemovalReason::Refused => "a queue that is full has refused these dead letters",
            RemovalReason::NoRoute if queue.is_delay_queue() => {
                "their delay is over, and no binding matches"
            }
            // A message that a protocol's store forwards often has no subscriber, which is no
            // reason for a warning.
            RemovalReason::NoRoute if queue.purpose != QueuePurpose::ProtocolStore => {
                "the exchange for these dead letters leads to no queue"
            }
            RemovalReason::Cycle => "these dead letters would form a cycle",
            RemovalReason::Lost => "these dead letters cannot be read",
            _ => return,
        };
        if self.was_logged_recently(WarningKind::Dropped(removal_reason), now_ms) {
            return;
        }
        self.last_logged_at_ms
            .insert(WarningKind::Dropped(removal_reason), now_ms);
        tracing::warn!(
            queue = %queue.resource(),
            reason = %removal_reason.name(),
            "messages are dropped: {why}"
        );
    }

    /// Warns that the queue keeps dead letters because they have no target.
    pub(super) fn warn_unroutable(&mut self, queue: &Queue, now_ms: u64) {
        if self.was_logged_recently(WarningKind::Unroutable, now_ms) {
            return;
        }
        self.last_logged_at_ms
            .insert(WarningKind::Unroutable, now_ms);
        tracing::warn!(
            queue = %queue.resource(),
            "dead letters cannot be routed to any queue, and wait for a binding"
        );
    }

    fn was_logged_recently(&self, topic: WarningKind, now_ms: u64) -> bool {
        let logged_ms = self.last_logged_at_ms.get(&topic);
        logged_ms.is_some_and(|at_ms| now_ms.abs_diff(*at_ms) < WARNING_INTERVAL_MS)
    }
}
