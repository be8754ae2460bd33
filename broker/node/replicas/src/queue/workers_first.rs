//! Keeps a flood of publishes from slowing down the workers that have to work it off.
//!
//! A log entry is the publishers' turn: the leader encodes, sends and applies it without a break,
//! and a worker's acknowledgement waits meanwhile. A worker with a small prefetch limit is idle for
//! that time. So the leader proposes short entries while workers are busy with a backlog. It has
//! only a few entries in flight, so that also leaves processor time to the workers.
//!
//! Publishers keep their full rate if the queue has no consumers, slow ones, or ones that keep up.

use warren_machines::client::BATCH_BYTES_MAX;

/// The size of a short entry: three full batches. Beside a flood, a worker with a prefetch limit of
/// 1 then keeps about two thirds of its rate. With four batches it keeps less, and two batches slow
/// the publishers further without helping the worker.
const SHORT_ENTRY_BYTES_MAX: usize = 3 * BATCH_BYTES_MAX;
/// Each settlement makes the workers count as busy for this much longer, which is about the time
/// between two entries. So the fewer settlements there are, the fewer entries are short.
const BUSY_PER_SETTLEMENT_MS: u64 = 2;
/// The longest pause in the settlements through which quick workers still count as busy. If every
/// pause ended the short entries, the next long entry would cause another pause, and so on.
const BUSY_PAUSE_MS_MAX: u64 = 20;
/// Consumers that keep up leave at most this many messages ready: the 8 MiB that can be committed
/// at once, in messages of 1 KiB.
const KEEPING_UP_BACKLOG_MAX: u64 = 8_192;

/// What a leader knows about how busy its queue's workers are.
#[derive(Default)]
pub(super) struct WorkerActivity {
    /// When the latest settlement (ack, nack or reject) joined an entry, on this node's clock.
    last_settled_at_ms: u64,
    /// For how long after that settlement the workers count as busy.
    busy_for_ms: u64,
}

impl WorkerActivity {
    pub(super) fn record_settlement(&mut self, now_ms: u64) {
        let busy_for_ms = self.remaining_busy_ms(now_ms) + BUSY_PER_SETTLEMENT_MS;
        self.busy_for_ms = busy_for_ms.min(BUSY_PAUSE_MS_MAX);
        self.last_settled_at_ms = now_ms;
    }

    fn remaining_busy_ms(&self, now_ms: u64) -> u64 {
        let elapsed_ms = now_ms.abs_diff(self.last_settled_at_ms);
        self.busy_for_ms.saturating_sub(elapsed_ms)
    }

    /// The most bytes that the next entry may have, in a queue that has `backlog_len` ready
    /// messages and usually allows `usual_bytes_max`.
    pub(super) fn entry_bytes_max(
        &self,
        usual_bytes_max: usize,
        backlog_len: u64,
        now_ms: u64,
    ) -> usize {
        let are_workers_busy = self.remaining_busy_ms(now_ms) > 0;
        if are_workers_busy && backlog_len > KEEPING_UP_BACKLOG_MAX {
            usual_bytes_max.min(SHORT_ENTRY_BYTES_MAX)
        } else {
            usual_bytes_max
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const USUAL: usize = 1 << 20;
    const SHORT: usize = 192 << 10;
    const DEEP_BACKLOG: u64 = 1_000_000;

    #[test]
    fn entries_are_short_only_while_workers_are_busy_with_a_backlog() {
        let mut workers = WorkerActivity::default();
        assert_eq!(workers.entry_bytes_max(USUAL, DEEP_BACKLOG, 0), USUAL);

        workers.record_settlement(100);
        assert_eq!(workers.entry_bytes_max(USUAL, DEEP_BACKLOG, 101), SHORT);
        // The consumers keep up.
        assert_eq!(workers.entry_bytes_max(USUAL, 1_000, 101), USUAL);
        // The workers are slow, or gone.
        assert_eq!(workers.entry_bytes_max(USUAL, DEEP_BACKLOG, 102), USUAL);
    }

    #[test]
    fn entries_stay_short_through_a_pause_of_quick_workers() {
        let mut workers = WorkerActivity::default();
        for now_ms in 0..=1_000 {
            workers.record_settlement(now_ms);
        }
        assert_eq!(workers.entry_bytes_max(USUAL, DEEP_BACKLOG, 1_019), SHORT);
        assert_eq!(workers.entry_bytes_max(USUAL, DEEP_BACKLOG, 1_020), USUAL);
    }

    #[test]
    fn slow_workers_do_not_keep_entries_short() {
        let mut workers = WorkerActivity::default();
        for now_ms in (0..=1_000).step_by(5) {
            workers.record_settlement(now_ms);
        }
        assert_eq!(workers.entry_bytes_max(USUAL, DEEP_BACKLOG, 1_002), USUAL);
    }

    #[test]
    fn a_queue_with_shorter_entries_keeps_them() {
        let mut workers = WorkerActivity::default();
        workers.record_settlement(100);
        assert_eq!(workers.entry_bytes_max(1_024, DEEP_BACKLOG, 100), 1_024);
    }
}
