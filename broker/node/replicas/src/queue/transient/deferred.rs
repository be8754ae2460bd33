//! Batches that a transient queue cannot apply yet: because it would have to page them out to a
//! disk that does not keep up, or because it is an inbox (the queue of a protocol's subscribers on
//! one node) whose connections do not keep up.
//!
//! A deferred batch is not confirmed and still counts against its connection's memory, so its
//! publisher slows down. The later batches of the same session wait behind it. Other sessions, such
//! as those of consumers, go on.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;

use crate::queue::credit::{BatchId, batch_id};

/// How often a queue checks whether it can page out again.
const RETRY_INTERVAL_MS: u64 = 10;
/// After this time without progress the oldest batch is applied anyway, so that other queues cannot
/// starve this one.
const DEFERRAL_TIMEOUT_MS: u64 = 1_000;

/// The deferred batches, in the order of their arrival.
#[derive(Default)]
pub(super) struct DeferredBatches {
    batches: VecDeque<Bytes>,
    /// The ids of those batches that belong to a session.
    batch_ids: BTreeSet<BatchId>,
    /// Since when the oldest batch has been at the front of the queue.
    oldest_waiting_since_ms: u64,
    /// When to check next whether the oldest batch can be applied.
    retry_at_ms: u64,
}

impl DeferredBatches {
    /// Keeps the batch for [`DeferredBatches::pop_if_ready`] if `must_wait` says so, or if it has
    /// to follow a deferred batch. Returns whether the batch is deferred; if not, the caller
    /// applies it.
    pub(super) fn defer_if_needed(
        &mut self,
        batch: &Bytes,
        must_wait: impl FnOnce(&[u8]) -> bool,
        now_ms: u64,
    ) -> bool {
        if !must_wait(batch) && !self.must_follow_deferred_batch(batch) {
            return false;
        }
        if self.batches.is_empty() {
            self.oldest_waiting_since_ms = now_ms;
            self.retry_at_ms = now_ms + RETRY_INTERVAL_MS;
        }

        // A session resends a batch that is not answered for a second. One copy is enough.
        let is_new = match batch_id(batch) {
            Some(id) => self.batch_ids.insert(id),
            None => true,
        };
        if is_new {
            self.batches.push_back(batch.clone());
        }
        true
    }

    /// Whether a deferred batch must be applied before this one.
    fn must_follow_deferred_batch(&self, batch: &[u8]) -> bool {
        if self.batches.is_empty() {
            return false;
        }
        // A batch of no session can end any session, so it waits for all.
        let Some(BatchId { session, .. }) = batch_id(batch) else {
            return true;
        };
        let id = |first_seq| BatchId { session, first_seq };
        self.batch_ids.range(id(0)..=id(u64::MAX)).next().is_some()
    }

    /// Removes and returns the oldest batch, if `must_wait` allows that or it has waited too long.
    pub(super) fn pop_if_ready(
        &mut self,
        must_wait: impl FnOnce(&[u8]) -> bool,
        now_ms: u64,
    ) -> Option<Bytes> {
        let bytes = self.batches.front()?;
        if must_wait(bytes) && now_ms < self.oldest_waiting_since_ms + DEFERRAL_TIMEOUT_MS {
            self.retry_at_ms = now_ms + RETRY_INTERVAL_MS;
            return None;
        }
        if let Some(id) = batch_id(bytes) {
            self.batch_ids.remove(&id);
        }
        self.oldest_waiting_since_ms = now_ms;
        let oldest = self.batches.pop_front();
        if self.batches.is_empty() {
            self.batches.shrink_to_fit();
        }
        oldest
    }

    /// When to call [`DeferredBatches::pop_if_ready`]. `None` if nothing is deferred.
    pub(super) fn next_retry_at_ms(&self) -> Option<u64> {
        (!self.batches.is_empty()).then_some(self.retry_at_ms)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use warren_proto::NodeId;
    use warren_proto::record::{BatchWriter, Command, Publish, SessionId, encode_system_batch};

    use super::super::{Entries, TransientMessagePool};
    use super::*;
    use warren_directory::budget::NodeMemory;

    const LONG: usize = 10_000;

    /// A batch of the session `id` with this sequence number, and a body of `len` bytes.
    fn batch(id: u64, seq: u64, len: usize) -> Bytes {
        let node = 1;
        let incarnation = 1;
        let mut writer = BatchWriter::new(
            SessionId {
                node: NodeId(node),
                incarnation,
                id,
            },
            seq,
        );
        writer.publish(&Publish {
            body: &[vec![0; len].into()],
            ..Publish::default()
        });
        writer.finish()
    }

    /// The entries of a queue that has filled its memory and the backlog of the paging thread.
    fn backlogged(pool: &Arc<TransientMessagePool>) -> Entries {
        let mut entries = Entries::new(pool.clone());
        for index in 0..12 {
            entries.insert(index, 0, &batch(9, index, (1 << 20) - LONG / 4));
        }
        entries
    }

    #[test]
    fn a_sessions_batches_wait_in_order_while_the_disk_does_not_keep_up() {
        let pool = Arc::new(TransientMessagePool::new(
            std::env::temp_dir(),
            NodeMemory::new(TransientMessagePool::MEMORY_BUDGET_BYTES_MAX),
        ));
        let resume = pool.files.pause();
        let entries = backlogged(&pool);
        let mut deferred = DeferredBatches::default();
        let other_queue = Entries::new(pool.clone());
        assert!(
            !deferred.defer_if_needed(
                &batch(1, 1, LONG),
                |bytes| other_queue.is_blocked_by_paging(bytes),
                0
            ),
            "it fits"
        );
        assert!(
            !deferred.defer_if_needed(
                &batch(1, 1, 0),
                |bytes| entries.is_blocked_by_paging(bytes),
                0
            ),
            "it is short"
        );

        let waiting = [
            batch(1, 2, LONG),
            batch(1, 3, 0),
            encode_system_batch(&Command::Tick),
        ];
        for bytes in waiting.iter().chain(&waiting[..2]) {
            assert!(deferred.defer_if_needed(
                bytes,
                |bytes| entries.is_blocked_by_paging(bytes),
                0
            ));
        }
        assert!(
            !deferred.defer_if_needed(
                &batch(2, 1, 0),
                |bytes| entries.is_blocked_by_paging(bytes),
                0
            ),
            "another session"
        );
        assert_eq!(
            deferred.pop_if_ready(
                |bytes| entries.is_blocked_by_paging(bytes),
                RETRY_INTERVAL_MS
            ),
            None
        );
        assert_eq!(deferred.next_retry_at_ms(), Some(2 * RETRY_INTERVAL_MS));

        drop(resume);
        pool.files.settle();
        let applied = std::iter::from_fn(|| {
            deferred.pop_if_ready(
                |bytes| entries.is_blocked_by_paging(bytes),
                2 * RETRY_INTERVAL_MS,
            )
        });
        assert_eq!(applied.collect::<Vec<_>>(), waiting);
        assert_eq!(deferred.next_retry_at_ms(), None);
    }

    #[test]
    fn a_lasting_backlog_does_not_starve_the_queue() {
        let pool = Arc::new(TransientMessagePool::new(
            std::env::temp_dir(),
            NodeMemory::new(TransientMessagePool::MEMORY_BUDGET_BYTES_MAX),
        ));
        let _resume = pool.files.pause();
        let entries = backlogged(&pool);
        let mut deferred = DeferredBatches::default();
        assert!((1..3).all(|seq| deferred.defer_if_needed(
            &batch(1, seq, LONG),
            |bytes| entries.is_blocked_by_paging(bytes),
            0
        )));
        assert_eq!(
            deferred.pop_if_ready(
                |bytes| entries.is_blocked_by_paging(bytes),
                DEFERRAL_TIMEOUT_MS
            ),
            Some(batch(1, 1, LONG))
        );
        assert_eq!(
            deferred.pop_if_ready(
                |bytes| entries.is_blocked_by_paging(bytes),
                DEFERRAL_TIMEOUT_MS
            ),
            None
        );
    }
}
