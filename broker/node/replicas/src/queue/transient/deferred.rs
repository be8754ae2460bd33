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
const RETRY_MS: u64 = 10;
/// After this time without progress the oldest batch is applied anyway, so that other queues cannot
/// starve this one.
const WAIT_MAX_MS: u64 = 1_000;

/// The deferred batches, in the order of their arrival.
#[derive(Default)]
pub(super) struct DeferredBatches {
    batches: VecDeque<Bytes>,
    /// The ids of those batches that belong to a session.
    ids: BTreeSet<BatchId>,
    /// Since when the oldest batch is first in line.
    since_ms: u64,
    /// When to check next whether the oldest batch can be applied.
    retry_ms: u64,
}

impl DeferredBatches {
    /// Keeps the batch for [`DeferredBatches::pop`] if `must_wait` says so, or if it has to follow
    /// a deferred batch. Returns whether the batch is deferred; if not, the caller applies it.
    pub(super) fn defer(
        &mut self,
        batch: &Bytes,
        must_wait: impl FnOnce(&[u8]) -> bool,
        now_ms: u64,
    ) -> bool {
        if !must_wait(batch) && !self.has_batch_before(batch) {
            return false;
        }
        if self.batches.is_empty() {
            self.since_ms = now_ms;
            self.retry_ms = now_ms + RETRY_MS;
        }

        // A session resends a batch that is not answered for a second. One copy is enough.
        let is_new = match batch_id(batch) {
            Some(id) => self.ids.insert(id),
            None => true,
        };
        if is_new {
            self.batches.push_back(batch.clone());
        }
        true
    }

    /// Whether a deferred batch must be applied before this one.
    fn has_batch_before(&self, batch: &[u8]) -> bool {
        if self.batches.is_empty() {
            return false;
        }
        // A batch of no session can end any session, so it waits for all.
        let Some(BatchId { session, .. }) = batch_id(batch) else {
            return true;
        };
        let id = |first_seq| BatchId { session, first_seq };
        self.ids.range(id(0)..=id(u64::MAX)).next().is_some()
    }

    /// Removes and returns the oldest batch, if `must_wait` allows that or it has waited too long.
    pub(super) fn pop(
        &mut self,
        must_wait: impl FnOnce(&[u8]) -> bool,
        now_ms: u64,
    ) -> Option<Bytes> {
        let bytes = self.batches.front()?;
        if must_wait(bytes) && now_ms < self.since_ms + WAIT_MAX_MS {
            self.retry_ms = now_ms + RETRY_MS;
            return None;
        }
        if let Some(id) = batch_id(bytes) {
            self.ids.remove(&id);
        }
        self.since_ms = now_ms;
        let oldest = self.batches.pop_front();
        if self.batches.is_empty() {
            self.batches.shrink_to_fit();
        }
        oldest
    }

    /// When to call [`DeferredBatches::pop`]. `None` if nothing is deferred.
    pub(super) fn next_retry_ms(&self) -> Option<u64> {
        (!self.batches.is_empty()).then_some(self.retry_ms)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use warren_proto::record::{BatchWriter, Command, Publish, SessionId, system};

    use super::super::{Entries, Pool};
    use super::*;
    use warren_directory::budget::NodeMemory;

    const LONG: usize = 10_000;

    /// A batch of the session `id` with this sequence number, and a body of `len` bytes.
    fn batch(id: u64, seq: u64, len: usize) -> Bytes {
        let node = 1;
        let incarnation = 1;
        let mut writer = BatchWriter::new(
            SessionId {
                node,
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
    fn backlogged(pool: &Arc<Pool>) -> Entries {
        let mut entries = Entries::new(pool.clone());
        for index in 0..12 {
            entries.insert(index, 0, &batch(9, index, (1 << 20) - LONG / 4));
        }
        entries
    }

    #[test]
    fn a_sessions_batches_wait_in_order_while_the_disk_does_not_keep_up() {
        let pool = Arc::new(Pool::new(
            std::env::temp_dir(),
            NodeMemory::new(Pool::BUDGET_MAX),
        ));
        let resume = pool.files.pause();
        let entries = backlogged(&pool);
        let mut deferred = DeferredBatches::default();
        let other_queue = Entries::new(pool.clone());
        assert!(
            !deferred.defer(&batch(1, 1, LONG), |bytes| other_queue.must_wait(bytes), 0),
            "it fits"
        );
        assert!(
            !deferred.defer(&batch(1, 1, 0), |bytes| entries.must_wait(bytes), 0),
            "it is short"
        );

        let waiting = [batch(1, 2, LONG), batch(1, 3, 0), system(&Command::Tick)];
        for bytes in waiting.iter().chain(&waiting[..2]) {
            assert!(deferred.defer(bytes, |bytes| entries.must_wait(bytes), 0));
        }
        assert!(
            !deferred.defer(&batch(2, 1, 0), |bytes| entries.must_wait(bytes), 0),
            "another session"
        );
        assert_eq!(
            deferred.pop(|bytes| entries.must_wait(bytes), RETRY_MS),
            None
        );
        assert_eq!(deferred.next_retry_ms(), Some(2 * RETRY_MS));

        drop(resume);
        pool.files.settle();
        let applied =
            std::iter::from_fn(|| deferred.pop(|bytes| entries.must_wait(bytes), 2 * RETRY_MS));
        assert_eq!(applied.collect::<Vec<_>>(), waiting);
        assert_eq!(deferred.next_retry_ms(), None);
    }

    #[test]
    fn a_lasting_backlog_does_not_starve_the_queue() {
        let pool = Arc::new(Pool::new(
            std::env::temp_dir(),
            NodeMemory::new(Pool::BUDGET_MAX),
        ));
        let _resume = pool.files.pause();
        let entries = backlogged(&pool);
        let mut deferred = DeferredBatches::default();
        assert!((1..3).all(|seq| deferred.defer(
            &batch(1, seq, LONG),
            |bytes| entries.must_wait(bytes),
            0
        )));
        assert_eq!(
            deferred.pop(|bytes| entries.must_wait(bytes), WAIT_MAX_MS),
            Some(batch(1, 1, LONG))
        );
        assert_eq!(
            deferred.pop(|bytes| entries.must_wait(bytes), WAIT_MAX_MS),
            None
        );
    }
}
