//! Logs what a queue does with messages that its user may not expect. The queue's balance has the
//! counts.

use std::collections::BTreeMap;

use warren_machines::base::MessageMachine;
use warren_machines::metadata::{Purpose, Queue};
use warren_proto::record::Exit;

/// The shortest time between two equal warnings of one queue.
const INTERVAL_MS: u64 = 60_000;

/// What one leader has logged.
#[derive(Default)]
pub(super) struct Warnings {
    /// When each reason was last logged. `None` stands for dead letters that are kept.
    logged_ms: BTreeMap<Option<Exit>, u64>,
    /// The count for [`Exit::DeliveryLimit`] when this leader last looked.
    over_limit: Option<u64>,
}

impl Warnings {
    #[inline]
    pub(super) fn watch_delivery_limit(
        &mut self,
        queue: &Queue,
        machine: &dyn MessageMachine,
        now_ms: u64,
    ) {
        let count = machine.base().totals.gone[Exit::DeliveryLimit];
        if self
            .over_limit
            .replace(count)
            .is_some_and(|before| before < count)
        {
            self.gone(queue, Exit::DeliveryLimit, now_ms);
        }
    }

    pub(super) fn gone(&mut self, queue: &Queue, exit: Exit, now_ms: u64) {
        let why = match exit {
            Exit::DeliveryLimit => {
                "they have exceeded the delivery limit, and there is no dead-letter exchange"
            }
            Exit::Refused => "a queue that is full has refused these dead letters",
            Exit::NoRoute if queue.is_delay() => "their delay is over, and no binding matches",
            // What a store sends on often has no subscriber.
            Exit::NoRoute if queue.purpose != Purpose::Store => {
                "the exchange for these dead letters leads to no queue"
            }
            Exit::Cycle => "these dead letters would form a cycle",
            Exit::Lost => "these dead letters cannot be read",
            _ => return,
        };
        if self.is_due(Some(exit), now_ms) {
            tracing::warn!(queue = %queue.resource(), reason = %exit.name(), "messages are dropped: {why}");
        }
    }

    pub(super) fn stranded(&mut self, queue: &Queue, now_ms: u64) {
        if self.is_due(None, now_ms) {
            tracing::warn!(queue = %queue.resource(), "dead letters cannot be routed to any queue, and wait for a binding");
        }
    }

    fn is_due(&mut self, exit: Option<Exit>, now_ms: u64) -> bool {
        let is_due = self
            .logged_ms
            .get(&exit)
            .is_none_or(|at_ms| now_ms.abs_diff(*at_ms) >= INTERVAL_MS);
        self.logged_ms.extend(is_due.then_some((exit, now_ms)));
        is_due
    }
}
