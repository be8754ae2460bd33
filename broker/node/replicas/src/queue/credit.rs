//! A leader's credit to its sessions: one budget for the batches that it has accepted and not
//! applied yet.
//!
//! The sessions that keep the queue busy get equal parts of the budget, and hear of their part with
//! every answer. So the leader accepts all that arrives, and a publisher that is too fast waits at
//! its own socket.
//!
//! A session that hears nothing for a while sends its batches again. The leader ignores a copy
//! while it has the first.

use std::collections::VecDeque;
use std::collections::hash_map::Entry;

use bytes::Bytes;
use rustc_hash::FxHashMap;
use warren_machines::client::BATCH_BYTES_MAX;
use warren_proto::record::{self, SessionId};

/// Twice what a leader keeps uncommitted: one half is being written, and the other is ready to
/// follow.
pub(super) const BUDGET_BYTES: usize = 16 << 20;
/// The least credit: one batch can be on its way while another is being written.
const CREDIT_BYTES_MIN: usize = 2 * BATCH_BYTES_MAX;

/// A batch's session and the sequence number of its first command.
pub(super) type BatchId = (SessionId, u64);

/// The batches that a leader has accepted and not applied yet.
#[derive(Default)]
pub(super) struct Credit {
    sessions: FxHashMap<SessionId, Unapplied>,
    /// The batches that are in the log, each with the index of its entry, in order.
    proposed: VecDeque<(u64, BatchId)>,
    /// How many sessions have at least a full batch unapplied. The others need no part of the
    /// budget.
    busy: usize,
    bytes: usize,
}

#[derive(Default)]
struct Unapplied {
    /// The first sequence number and the size of each batch, ascending.
    batches: VecDeque<(u64, usize)>,
    bytes: usize,
}

impl Credit {
    /// How many bytes each session may have unapplied.
    pub(super) fn per_session(&self) -> u32 {
        (BUDGET_BYTES / self.busy.max(1)).max(CREDIT_BYTES_MIN) as u32
    }

    /// The size of the unapplied batches.
    pub(super) fn used_bytes(&self) -> usize {
        self.bytes
    }

    /// Records a batch that has arrived. Returns false if it is a copy of one that is not applied
    /// yet. A copy of an applied batch is accepted: its answer may have been lost, and only
    /// applying the copy repeats that. `last_seq` is
    /// [`QueueMachine::last_seq`](warren_machines::base::Base::last_seq).
    pub(super) fn accept(&mut self, batch: &[u8], last_seq: impl FnOnce(SessionId) -> u64) -> bool {
        let Some(id) = id_of(batch) else { return true };
        self.change(id, |unapplied, found| {
            let Err(at) = found else { return false };
            if at < unapplied.batches.len() && id.1 > last_seq(id.0) {
                // This batch fills a gap. The machine ignores the later batches that reach it
                // first, so their copies are needed.
                unapplied.bytes -= unapplied
                    .batches
                    .drain(at..)
                    .map(|(_, len)| len)
                    .sum::<usize>();
            }
            unapplied.batches.insert(at, (id.1, batch.len()));
            unapplied.bytes += batch.len();
            true
        })
    }

    /// Records that the batches were proposed as the entry at `index`.
    pub(super) fn proposed(&mut self, entry: &[Bytes], index: u64) {
        assert!(
            self.proposed.back().is_none_or(|(last, _)| *last <= index),
            "a leader's entries ascend"
        );
        let ids = entry.iter().filter_map(|batch| id_of(batch));
        self.proposed.extend(ids.map(|id| (index, id)));
    }

    /// Records that the entries up to `index` are applied.
    pub(super) fn applied(&mut self, index: u64) {
        while let Some(&(_, id)) = self.proposed.front().filter(|(of, _)| *of <= index) {
            self.proposed.pop_front();
            self.remove(id);
        }
    }

    /// Removes a batch that is applied, or never will be.
    pub(super) fn remove(&mut self, id: BatchId) {
        self.change(id, |unapplied, found| {
            let removed = found.ok().and_then(|at| unapplied.batches.remove(at));
            unapplied.bytes -= removed.map_or(0, |(_, len)| len);
        });
    }

    /// Frees memory that is only needed while the queue is active.
    pub(super) fn release_memory(&mut self) {
        self.sessions.shrink_to_fit();
        self.proposed.shrink_to_fit();
    }

    /// Calls `change` with a session's batches and the place of this batch among them, and updates
    /// the totals.
    fn change<T>(
        &mut self,
        id: BatchId,
        change: impl FnOnce(&mut Unapplied, Result<usize, usize>) -> T,
    ) -> T {
        let (session, first_seq) = id;
        let mut entry = match self.sessions.entry(session) {
            Entry::Occupied(entry) => entry,
            Entry::Vacant(entry) => entry.insert_entry(Unapplied::default()),
        };
        let unapplied = entry.get_mut();
        let before = unapplied.bytes;
        let found = unapplied
            .batches
            .binary_search_by_key(&first_seq, |(seq, _)| *seq);
        let result = change(unapplied, found);
        let after = unapplied.bytes;
        self.bytes = self.bytes + after - before;
        self.busy = self.busy + usize::from(after >= BATCH_BYTES_MAX)
            - usize::from(before >= BATCH_BYTES_MAX);
        if unapplied.batches.is_empty() {
            assert_eq!(after, 0, "a session without batches uses no credit");
            entry.remove();
        }
        result
    }
}

/// The id of the first batch in `bytes`. `None` if it is malformed or belongs to no session.
pub(super) fn id_of(bytes: &[u8]) -> Option<BatchId> {
    let batch = record::batches(bytes).next()?.ok()?;
    (batch.session != SessionId::SYSTEM).then_some((batch.session, batch.first_seq))
}

#[cfg(test)]
mod tests {
    use warren_proto::record::{BatchWriter, Publish};

    use super::*;

    fn batch(id: u64, first_seq: u64, len: usize) -> Bytes {
        let session = SessionId {
            node: 1,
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
        let mut credit = Credit::default();
        let busy: Vec<Bytes> = (0..16).map(|id| batch(id, 1, BATCH_BYTES_MAX)).collect();
        let quiet: Vec<Bytes> = (16..1_000).map(|id| batch(id, 1, 100)).collect();
        assert!(
            busy.iter()
                .chain(&quiet)
                .all(|batch| credit.accept(batch, |_| 0))
        );
        assert_eq!(credit.per_session(), 1 << 20);
        credit.proposed(&busy[..8], 1);
        credit.proposed(&busy[8..], 2);
        credit.proposed(&quiet, 2);
        credit.applied(1);
        assert_eq!(credit.per_session(), 2 << 20);
        credit.applied(2);
        assert_eq!(
            (credit.used_bytes(), credit.busy, credit.sessions.len()),
            (0, 0, 0)
        );
    }

    #[test]
    fn a_copy_is_ignored_until_the_first_is_applied() {
        let mut credit = Credit::default();
        let first = batch(1, 1, 10);
        assert!(credit.accept(&first, |_| 0) && !credit.accept(&first, |_| 0));
        credit.proposed(std::slice::from_ref(&first), 7);
        credit.applied(6);
        assert!(!credit.accept(&first, |_| 0));
        credit.applied(7);
        assert!(credit.accept(&first, |_| 0));
    }

    #[test]
    fn copies_of_the_batches_behind_a_gap_are_accepted() {
        let mut credit = Credit::default();
        let [second, third] = [2, 3].map(|seq| batch(1, seq, 10));
        assert!(credit.accept(&third, |_| 0) && credit.accept(&second, |_| 0));
        assert!(!credit.accept(&second, |_| 0) && credit.accept(&third, |_| 0));
    }

    #[test]
    fn a_copy_of_an_applied_batch_fills_no_gap() {
        let mut credit = Credit::default();
        let [second, third] = [2, 3].map(|seq| batch(1, seq, 10));
        assert!(credit.accept(&third, |_| 2) && credit.accept(&second, |_| 2));
        assert!(!credit.accept(&third, |_| 2));
    }
}
