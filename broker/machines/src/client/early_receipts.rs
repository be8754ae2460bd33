//! The session's side of *early deliveries*, which a leader sends before they are committed. In a
//! *handover*, the next leader finds out who holds them: see `queue/handover.rs`.
//!
//! The session sends a receipt for each early delivery that it accepts. Receipts are commands, so
//! they reach every later leader once, and before the settlement of the message. They wait for the
//! session's next command, and cost no message of their own.

use warren_proto::queue;
use warren_proto::record::{Command, Delivery, Events};

use super::{BATCH_BYTES_MAX, LeaderTerm, QueueClient};

/// The size limit for an encoded receipt.
const RECEIPT_BYTES_MAX: usize = 48;

impl QueueClient {
    /// Whether the session may accept an uncommitted delivery from the leader that sent `events`.
    /// It may not if a later leader has announced itself, or the consumer's messages are being
    /// requeued.
    pub(super) fn may_accept_early_delivery(&self, events: &Events, delivery: &Delivery) -> bool {
        let is_fenced_off = LeaderTerm::from_events(events) < self.latest_handover_leader;
        // The receipt would reach the queue after the command that requeues the consumer's
        // messages.
        let is_requeuing = self
            .consumers
            .get(&delivery.consumer)
            .is_some_and(|consumer| consumer.is_requeuing);
        !is_fenced_off && !is_requeuing
    }

    /// Records a receipt, which tells the queue that the session has accepted this uncommitted
    /// delivery. `is_settled` says that the client will not settle the message, as after a
    /// basic.get with `no_ack`.
    pub(super) fn add_receipt(&mut self, delivery: &Delivery, is_settled: bool, now_ms: u64) {
        if let Some(last) = self.unwritten_receipts.last_mut()
            && continues_receipt(last, delivery)
        {
            last.len += 1;
            return;
        }

        // All pending receipts become one command, which must fit into a batch.
        if self.unwritten_receipts.len() >= BATCH_BYTES_MAX / RECEIPT_BYTES_MAX {
            self.write_receipts(now_ms);
        }
        self.unwritten_receipts.push(queue::EarlyReceipt {
            consumer: delivery.consumer,
            // A consumer's delivery has a `delivery_id`, and the answer to a basic.get a
            // `get_seq_or_previous_offset`.
            delivery: delivery
                .delivery_id
                .max(delivery.get_seq_or_previous_offset),
            message: delivery.number.get(),
            len: 1,
            acquired: delivery.earlier_delivery_count,
            is_settled,
        });
    }

    /// Adds the pending receipts for uncommitted deliveries to the current batch, as one command.
    #[inline]
    pub(super) fn write_receipts(&mut self, now_ms: u64) {
        if self.unwritten_receipts.is_empty() {
            return;
        }
        // The list must be empty before `push_command`, which calls this function again.
        let receipts = std::mem::take(&mut self.unwritten_receipts);
        let size = receipts.len() * RECEIPT_BYTES_MAX;
        let command = Command::EarlyReceipts(queue::EarlyReceipts { receipts });
        self.push_command(now_ms, size, |batch| batch.push(&command));
    }

    /// Handles a new leader's request to report all uncommitted deliveries (a *handover*), which
    /// began in `term`. From now on, the session refuses uncommitted deliveries from earlier
    /// leaders. It answers each handover once, with a `Fenced` command that follows all its pending
    /// receipts.
    pub(super) fn on_handover(&mut self, events: &Events, term: u64, now_ms: u64) {
        self.latest_handover_leader = self
            .latest_handover_leader
            .max(LeaderTerm::from_events(events));

        let handover = LeaderTerm {
            recovery_epoch: events.recovery_epoch,
            term,
        };
        if self.answered_handover != handover {
            self.answered_handover = handover;
            let answer = Command::Fenced(queue::Fenced { term });
            self.push_command(now_ms, 0, |batch| batch.push(&answer));
        }
    }
}

/// Whether `delivery` directly follows the consecutive deliveries to one consumer that `receipt`
/// covers, so that the receipt can be extended.
fn continues_receipt(receipt: &queue::EarlyReceipt, delivery: &Delivery) -> bool {
    let len = u64::from(receipt.len);
    let is_for_consumer = delivery.consumer > 0;
    is_for_consumer
        && receipt.consumer == delivery.consumer
        && receipt.acquired == delivery.earlier_delivery_count
        && receipt.delivery + len == delivery.delivery_id
        && receipt.message + len == delivery.number.get()
}
