//! The session's side of early deliveries: see `queue/handover.rs`.
//!
//! The session sends a receipt for each early delivery that it accepts. Receipts are commands, so
//! they reach every later leader once, and before the settlement of the message. They wait for the
//! session's next command, and cost no message of their own.

use warren_proto::queue;
use warren_proto::record::{Command, Delivery, Events};

use super::{BATCH_BYTES_MAX, QueueClient};

/// The size limit for an encoded receipt.
const RECEIPT_BYTES_MAX: usize = 48;

impl QueueClient {
    /// Whether the session may accept an early delivery. Not from a leader that it has fenced off;
    /// and not for a consumer whose messages it has given back, because the receipt would come too
    /// late for that.
    pub(super) fn accepts_early(&self, events: &Events, delivery: &Delivery) -> bool {
        let consumer = self.consumers.get(&delivery.consumer);
        (events.recovery_epoch, events.term) >= self.fence
            && !consumer.is_some_and(|consumer| consumer.is_requeuing)
    }

    /// Records an early delivery that the session has accepted.
    pub(super) fn add_receipt(&mut self, delivery: &Delivery, is_settled: bool, now_ms: u64) {
        if let Some(last) = self.receipts.last_mut()
            && delivery.consumer > 0
            && (last.consumer, last.acquired) == (delivery.consumer, delivery.acquired)
            && last.delivery + u64::from(last.len) == delivery.delivery_id
            && last.message + u64::from(last.len) == delivery.seq
        {
            last.len += 1;
            return;
        }
        if self.receipts.len() >= BATCH_BYTES_MAX / RECEIPT_BYTES_MAX {
            self.write_receipts(now_ms);
        }
        self.receipts.push(queue::EarlyReceipt {
            consumer: delivery.consumer,
            delivery: delivery.delivery_id.max(delivery.get_seq),
            message: delivery.seq,
            len: 1,
            acquired: delivery.acquired,
            is_settled,
        });
    }

    #[inline]
    pub(super) fn write_receipts(&mut self, now_ms: u64) {
        if !self.receipts.is_empty() {
            let receipts = std::mem::take(&mut self.receipts);
            let size = receipts.len() * RECEIPT_BYTES_MAX;
            self.push_command(now_ms, size, |batch| {
                batch.push(&Command::EarlyReceipts(queue::EarlyReceipts { receipts }))
            });
        }
    }

    /// Answers the handover that began in `term`, unless the session has done so already.
    pub(super) fn fence(&mut self, events: &Events, term: u64, now_ms: u64) {
        self.fence = self.fence.max((events.recovery_epoch, events.term));
        let handover = (events.recovery_epoch, term);
        if std::mem::replace(&mut self.fenced, handover) != handover {
            self.push_command(now_ms, 0, |batch| {
                batch.push(&Command::Fenced(queue::Fenced { term }))
            });
        }
    }
}
