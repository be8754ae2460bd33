//! Flow control between a queue's leader and its sessions. A session's *credit* is how many bytes
//! of commands it may have sent that are not applied yet. All credit comes from one budget for the
//! batches that the leader has accepted and not applied.
//!
//! The sessions that keep the queue busy get equal shares of the budget, and learn their share with
//! every answer. So the leader accepts all that arrives, and a publisher that is too fast waits at
//! its own socket.
//!
//! A session that gets no answer for a while sends its batches again. The leader ignores such a
//! copy while the original is not applied.

use std::collections::VecDeque;
use std::collections::hash_map::Entry;

use bytes::Bytes;
use rustc_hash::FxHashMap;
use warren_machines::client::BATCH_BYTES_MAX;
use warren_proto::record::{self, SessionId};

/// The total size of the batches that a leader may have accepted and not applied. It is twice the
/// limit for uncommitted entries, so that while those are written, as much again is ready to be
/// proposed.
pub(super) const UNAPPLIED_BUDGET_BYTES: usize = 16 << 20;
/// The smallest credit that a session gets: enough to send one batch while another is being
/// written.
const SESSION_CREDIT_BYTES_MIN: usize = 2 * BATCH_BYTES_MAX;

/// Identifies a batch. A batch that is sent again has the same id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BatchId {
    pub(super) session: SessionId,
    /// The sequence number of the batch's first command.
    pub(super) first_seq: u64,
}

/// The batches that a leader has accepted and not applied yet.
#[derive(Default)]
pub(super) struct CreditTracker {
    unapplied_by_session: FxHashMap<SessionId, UnappliedBatches>,
    /// The batches that are in the log, each with the index of its entry, in order.
    proposed_batches: VecDeque<(u64, BatchId)>,
    /// How many sessions have at least a full batch unapplied. The others need no share of the
    /// budget.
    busy_session_count: usize,
    /// The size of all unapplied batches.
    unapplied_bytes: usize,
}

/// The unapplied batches of one session.
#[derive(Default)]
struct UnappliedBatches {
    /// Ordered by sequence number.
    batches: VecDeque<UnappliedBatch>,
    /// The size of all these batches.
    total_bytes: usize,
}

struct UnappliedBatch {
    first_seq: u64,
    bytes: usize,
}

impl UnappliedBatches {
    /// The position of the batch that starts at `first_seq`, or else the position to insert it at.
    fn find_batch(&self, first_seq: u64) -> Result<usize, usize> {
        self.batches
            .binary_search_by_key(&first_seq, |batch| batch.first_seq)
    }
}

impl CreditTracker {
    /// How many bytes each session may have unapplied.
    pub(super) fn credit_bytes_per_session(&self) -> u32 {
        let share = UNAPPLIED_BUDGET_BYTES / self.busy_session_count.max(1);
        share.max(SESSION_CREDIT_BYTES_MIN) as u32
    }

    /// The size of the unapplied batches.
    pub(super) fn used_bytes(&self) -> usize {
        self.unapplied_bytes
    }

    /// Records a batch that has arrived, and returns whether to propose it. `last_seq` returns the
    /// sequence number of a session's last applied command.
    ///
    /// Only a copy of a batch that is not applied yet is refused. A copy of an applied batch is
    /// accepted: its answer may have been lost, and only applying the copy repeats that answer.
    pub(super) fn accept_unless_duplicate(
        &mut self,
        batch: &[u8],
        last_seq: impl FnOnce(SessionId) -> u64,
    ) -> bool {
        let Some(BatchId { session, first_seq }) = batch_id(batch) else {
            return true;
        };
        self.update_session(session, |unapplied| {
            let Err(position) = unapplied.find_batch(first_seq) else {
                return false;
            };

            let fills_gap = position < unapplied.batches.len() && first_seq > last_seq(session);
            if fills_gap {
                // The machine ignores the later batches that reach it before this one, so their
                // copies are needed.
                for later in unapplied.batches.drain(position..) {
                    unapplied.total_bytes -= later.bytes;
                }
            }

            let bytes = batch.len();
            let accepted = UnappliedBatch { first_seq, bytes };
            unapplied.batches.insert(position, accepted);
            unapplied.total_bytes += bytes;
            true
        })
    }

    /// Records that `batches` were proposed as the entry at `index`.
    pub(super) fn record_proposed(&mut self, batches: &[Bytes], index: u64) {
        assert!(
            self.proposed_batches
                .back()
                .is_none_or(|(last, _)| *last <= index),
            "a leader's entries ascend"
        );
        for batch in batches {
            if let Some(id) = batch_id(batch) {
                self.proposed_batches.push_back((index, id));
            }
        }
    }

    /// Records that the entries up to `applied_index` are applied, which frees their credit.
    pub(super) fn record_applied(&mut self, applied_index: u64) {
        while let Some(&(index, id)) = self.proposed_batches.front()
            && index <= applied_index
        {
            self.proposed_batches.pop_front();
            self.remove_batch(id);
        }
    }

    /// Removes a batch that is applied, or never will be.
    pub(super) fn remove_batch(&mut self, id: BatchId) {
        self.update_session(id.session, |unapplied| {
            if let Ok(position) = unapplied.find_batch(id.first_seq)
                && let Some(removed) = unapplied.batches.remove(position)
            {
                unapplied.total_bytes -= removed.bytes;
            }
        });
    }

    /// Frees memory that is only needed while the queue is active.
    pub(super) fn release_memory(&mut self) {
        self.unapplied_by_session.shrink_to_fit();
        self.proposed_batches.shrink_to_fit();
    }

    /// Lets `update` change a session's unapplied batches, and then brings the totals up to date.
    fn update_session<T>(
        &mut self,
        session: SessionId,
        update: impl FnOnce(&mut UnappliedBatches) -> T,
    ) -> T {
        let mut entry = match self.unapplied_by_session.entry(session) {
            Entry::Occupied(entry) => entry,
            Entry::Vacant(entry) => entry.insert_entry(UnappliedBatches::default()),
        };
        let unapplied = entry.get_mut();
        let bytes_before = unapplied.total_bytes;
        let result = update(unapplied);
        let bytes_after = unapplied.total_bytes;

        self.unapplied_bytes = self.unapplied_bytes + bytes_after - bytes_before;
        if bytes_after >= BATCH_BYTES_MAX {
            self.busy_session_count += 1;
        }
        if bytes_before >= BATCH_BYTES_MAX {
            self.busy_session_count -= 1;
        }

        if unapplied.batches.is_empty() {
            assert_eq!(bytes_after, 0, "a session without batches uses no credit");
            entry.remove();
        }
        result
    }
}

/// The id of the first batch in `bytes`. `None` if it is malformed or belongs to no session.
pub(super) fn batch_id(bytes: &[u8]) -> Option<BatchId> {
    let batch = record::decode_batches(bytes).next()?.ok()?;
    if batch.session == SessionId::SYSTEM {
        return None;
    }
    Some(BatchId {
        session: batch.session,
        first_seq: batch.first_seq,
    })
}

#[cfg(test)]
mod tests {
    use warren_proto::NodeId;
    use warren_proto::record::{BatchWriter, Publish};

    use super::*;

    fn batch(id: u64, first_seq: u64, len: usize) -> Bytes {
        let session = SessionId {
            node: NodeId(1),
            incarnation: 1,
            id,
        };
        let mut batch = BatchWriter::new(session, first_seq);
        batch.publish(&Publish {
            body: &[Bytes::from(vec![0; len])],
            ..Publish::default()
        });
        batch.finish()
    }

    #[test]
    fn busy_sessions_share_the_budget_and_quiet_ones_take_none_of_it() {
        let mut credit = CreditTracker::default();
        let busy: Vec<Bytes> = (0..16).map(|id| batch(id, 1, BATCH_BYTES_MAX)).collect();
        let quiet: Vec<Bytes> = (16..1_000).map(|id| batch(id, 1, 100)).collect();
        assert!(
            busy.iter()
                .chain(&quiet)
                .all(|batch| credit.accept_unless_duplicate(batch, |_| 0))
        );
        assert_eq!(credit.credit_bytes_per_session(), 1 << 20);
        credit.record_proposed(&busy[..8], 1);
        credit.record_proposed(&busy[8..], 2);
        credit.record_proposed(&quiet, 2);
        credit.record_applied(1);
        assert_eq!(credit.credit_bytes_per_session(), 2 << 20);
        credit.record_applied(2);
        assert_eq!(
            (
                credit.used_bytes(),
                credit.busy_session_count,
                credit.unapplied_by_session.len()
            ),
            (0, 0, 0)
        );
    }

    #[test]
    fn a_copy_is_ignored_until_the_first_is_applied() {
        let mut credit = CreditTracker::default();
        let first = batch(1, 1, 10);
        assert!(
            credit.accept_unless_duplicate(&first, |_| 0)
                && !credit.accept_unless_duplicate(&first, |_| 0)
        );
        credit.record_proposed(std::slice::from_ref(&first), 7);
        credit.record_applied(6);
        assert!(!credit.accept_unless_duplicate(&first, |_| 0));
        credit.record_applied(7);
        assert!(credit.accept_unless_duplicate(&first, |_| 0));
    }

    #[test]
    fn copies_of_the_batches_behind_a_gap_are_accepted() {
        let mut credit = CreditTracker::default();
        let [second, third] = [2, 3].map(|seq| batch(1, seq, 10));
        assert!(
            credit.accept_unless_duplicate(&third, |_| 0)
                && credit.accept_unless_duplicate(&second, |_| 0)
        );
        assert!(
            !credit.accept_unless_duplicate(&second, |_| 0)
                && credit.accept_unless_duplicate(&third, |_| 0)
        );
    }

    #[test]
    fn a_copy_of_an_applied_batch_fills_no_gap() {
        let mut credit = CreditTracker::default();
        let [second, third] = [2, 3].map(|seq| batch(1, seq, 10));
        assert!(
            credit.accept_unless_duplicate(&third, |_| 2)
                && credit.accept_unless_duplicate(&second, |_| 2)
        );
        assert!(!credit.accept_unless_duplicate(&third, |_| 2));
    }
}
