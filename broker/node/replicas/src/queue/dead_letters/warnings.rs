//! Warns when a queue drops messages or cannot route its dead letters, which its user may not
//! expect. The exact counts are in the queue's balance, which accounts for how each message has
//! left.

use std::collections::BTreeMap;

use warren_machines::base::MessageMachine;
use warren_machines::metadata::{Purpose, Queue};
use warren_proto::record::Exit;

/// The shortest time between two equal warnings of one queue.
const INTERVAL_MS: u64 = 60_000;

/// What a warning is about.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Topic {
    /// Dead letters have no target, and are kept.
    Stranded,
    /// Messages are dropped for this reason.
    Dropped(Exit),
}

/// The warnings that one leader has logged, so that it does not repeat them too often.
#[derive(Default)]
pub(super) struct Warnings {
    /// When each topic was last logged.
    logged_ms: BTreeMap<Topic, u64>,
    /// The machine's count for [`Exit::DeliveryLimit`] when this leader last read it.
    delivery_limit_drops: Option<u64>,
}

impl Warnings {
    /// Warns if the machine has dropped messages for their delivery limit since the last call.
    #[inline]
    pub(super) fn watch_delivery_limit(
        &mut self,
        queue: &Queue,
        machine: &dyn MessageMachine,
        now_ms: u64,
    ) {
        let drops = machine.base().totals.gone[Exit::DeliveryLimit];
        let previous_drops = self.delivery_limit_drops.replace(drops);
        if previous_drops.is_some_and(|previous| previous < drops) {
            self.warn_if_dropped(queue, Exit::DeliveryLimit, now_ms);
        }
    }

    /// Warns that messages have left the queue with the reason `exit`, if that means that they are
    /// dropped unexpectedly.
    pub(super) fn warn_if_dropped(&mut self, queue: &Queue, exit: Exit, now_ms: u64) {
        let why = match exit {
            Exit::DeliveryLimit => {
                "they have exceeded the delivery limit, and there is no dead-letter exchange"
            }
            Exit::Refused => "a queue that is full has refused these dead letters",
            Exit::NoRoute if queue.is_delay() => "their delay is over, and no binding matches",
            // A message that a protocol's store forwards often has no subscriber, which is no
            // reason for a warning.
            Exit::NoRoute if queue.purpose != Purpose::Store => {
                "the exchange for these dead letters leads to no queue"
            }
            Exit::Cycle => "these dead letters would form a cycle",
            Exit::Lost => "these dead letters cannot be read",
            _ => return,
        };
        if self.was_logged_recently(Topic::Dropped(exit), now_ms) {
            return;
        }
        self.logged_ms.insert(Topic::Dropped(exit), now_ms);
        tracing::warn!(
            queue = %queue.resource(),
            reason = %exit.name(),
            "messages are dropped: {why}"
        );
    }

    /// Warns that the queue keeps dead letters because they have no target.
    pub(super) fn warn_stranded(&mut self, queue: &Queue, now_ms: u64) {
        if self.was_logged_recently(Topic::Stranded, now_ms) {
            return;
        }
        self.logged_ms.insert(Topic::Stranded, now_ms);
        tracing::warn!(
            queue = %queue.resource(),
            "dead letters cannot be routed to any queue, and wait for a binding"
        );
    }

    fn was_logged_recently(&self, topic: Topic, now_ms: u64) -> bool {
        let logged_ms = self.logged_ms.get(&topic);
        logged_ms.is_some_and(|at_ms| now_ms.abs_diff(*at_ms) < INTERVAL_MS)
    }
}
