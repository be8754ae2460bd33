//! Batches that wait for the next log entry. Batches of consumers go before those of publishers,
//! which are throttled while dead letters pile up.
//!
//! The batches of one session stay in order, because their sequence numbers have no gaps. Commands
//! that take, remove or count ready messages (such as basic.get and purge) must take into account
//! everything that was published before them, so they wait behind the publishes. These publishes
//! are then no longer throttled. Nor are incoming dead letters, or the publishes that precede a
//! settlement of their session.
//!
//! A *batch* is a run of commands from one session. A *settlement* is a consumer's ack, nack or
//! reject.

use std::collections::VecDeque;

use bytes::Bytes;
use warren_proto::record::{self, Command, SessionId};

use super::credit::{BUDGET_BYTES, BatchId, batch_id};

/// How many publishes a queue admits per millisecond while it is throttled because its dead letters
/// pile up. It cannot stop publishes entirely: its dead letters may wait for a queue that is down,
/// and a client's acknowledgements may be behind its publishes on its socket.
const THROTTLED_PER_MS: u64 = 10;
/// The most batches of acknowledgements that the leader holds back until the next publish. More are
/// worth an entry of their own. The limit is well below what a session may have in flight, both for
/// one queue and for all its queues together.
const DEFERRED_BATCHES_MAX: usize = 16;

/// The batches that a leader has accepted and not put into a log entry yet.
#[derive(Default)]
pub(super) struct PendingBatches {
    /// The batches that go first: settlements, starts and ends of consumers, system commands.
    urgent: VecDeque<Bytes>,
    /// Publishes, and what their sessions have sent after them.
    bulk: VecDeque<BulkBatch>,
    /// The size of all waiting batches.
    bytes: usize,
    /// The batches that were dropped because their sessions have ended, until the caller takes
    /// them.
    discarded: Vec<BatchId>,
    /// How many more publishes were admitted while throttled than [`THROTTLED_PER_MS`] allows.
    throttle_debt: u64,
    /// When `throttle_debt` was last updated.
    throttle_debt_ms: u64,
}

/// A batch that has publishes, or has to wait behind some.
struct BulkBatch {
    batch: Bytes,
    session: SessionId,
    publishes: u32,
    /// Whether the batch is exempt from the throttle on publishes. If so, the earlier batches of
    /// its session are exempt too.
    is_exempt: bool,
}

impl PendingBatches {
    pub(super) fn is_empty(&self) -> bool {
        self.urgent.is_empty() && self.bulk.is_empty()
    }

    /// The size of all waiting batches.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Adds a batch. It overtakes the waiting publishes unless it depends on one of them.
    pub(super) fn push(&mut self, batch: Bytes) {
        self.bytes += batch.len();
        let record::BatchSummary { session, publishes } = record::peek(&batch);
        if session == SessionId::SYSTEM && self.bytes > BUDGET_BYTES {
            self.discard_ended(&batch);
        }

        let needs_all_publishes =
            publishes == 0 && !self.bulk.is_empty() && record::reads_ready_messages(&batch);
        let is_bulk = publishes > 0
            || needs_all_publishes
            || self.has_bulk_from(session)
            || self.ends_session_in_bulk(session, &batch);
        if !is_bulk {
            self.urgent.push_back(batch);
            return;
        }

        let is_exempt = needs_all_publishes || !record::may_be_throttled(&batch);
        if is_exempt {
            // The throttle must not hold the batches that this one waits for either.
            for earlier in &mut self.bulk {
                if needs_all_publishes || earlier.session == session {
                    earlier.is_exempt = true;
                }
            }
        }
        self.bulk.push_back(BulkBatch {
            batch,
            session,
            publishes,
            is_exempt,
        });
    }

    /// Adds a system command that all waiting batches must follow.
    pub(super) fn push_first(&mut self, batch: Bytes) {
        self.bytes += batch.len();
        self.urgent.push_front(batch);
    }

    /// Whether a batch from `sender` ends a session that still has batches in `bulk`. If the end
    /// came first, these batches would create the session again.
    fn ends_session_in_bulk(&self, sender: SessionId, batch: &Bytes) -> bool {
        let mut waiting = self.bulk.iter();
        sender == SessionId::SYSTEM && waiting.any(|other| ends_session(batch, other.session))
    }

    /// Removes from `bulk` the batches of the sessions that `system_batch` ends. None of their
    /// publishes is confirmed, and no node's memory budget counts them any more. Without this,
    /// clients that come and go could fill the memory of a leader that cannot keep up.
    fn discard_ended(&mut self, system_batch: &Bytes) {
        self.bulk.retain(|BulkBatch { batch, session, .. }| {
            if *session == SessionId::SYSTEM || !ends_session(system_batch, *session) {
                return true;
            }
            self.bytes -= batch.len();
            if let Some(id) = batch_id(batch) {
                self.discarded.push(id);
            }
            false
        });
    }

    /// The batches that were discarded since the last call, because their sessions have ended.
    pub(super) fn take_discarded(&mut self) -> impl Iterator<Item = BatchId> + use<> {
        std::mem::take(&mut self.discarded).into_iter()
    }

    /// Whether a waiting command takes, removes or counts ready messages.
    pub(super) fn reads_ready_messages(&self) -> bool {
        let bulk_batches = self.bulk.iter().map(|bulk| &bulk.batch);
        let mut all_batches = self.urgent.iter().chain(bulk_batches);
        all_batches.any(|batch| record::reads_ready_messages(batch))
    }

    /// Whether a few acknowledgements wait, and nothing else.
    pub(super) fn has_only_acknowledgements(&self) -> bool {
        let are_few = (1..=DEFERRED_BATCHES_MAX).contains(&self.urgent.len());
        let mut urgent = self.urgent.iter();
        self.bulk.is_empty() && are_few && urgent.all(|batch| record::only_acknowledges(batch))
    }

    /// Whether `batch` is a session's repeat of a batch that still waits in `bulk`.
    pub(super) fn has_copy_of(&self, batch: &[u8]) -> bool {
        let Some(id) = batch_id(batch) else {
            return false;
        };
        self.bulk
            .iter()
            .any(|other| other.session == id.session && batch_id(&other.batch) == Some(id))
    }

    fn has_bulk_from(&self, session: SessionId) -> bool {
        self.bulk.iter().any(|other| other.session == session)
    }

    /// Removes and returns the batches of consumers and system commands: at most `bytes_max` bytes,
    /// but at least one batch.
    pub(super) fn take_urgent(&mut self, bytes_max: usize) -> Vec<Bytes> {
        let mut entry = Vec::new();
        let mut bytes = 0;
        while let Some(batch) = self
            .urgent
            .pop_front_if(|batch| fits(batch, bytes, bytes_max))
        {
            bytes += batch.len();
            entry.push(batch);
        }
        self.bytes -= bytes;
        entry
    }

    /// Removes and returns the batches for the next entry: at most `bytes_max` bytes, but at least
    /// one batch unless all are throttled publishes. `throttled_ms` is the current time if
    /// publishes are to be throttled, and otherwise `None`.
    pub(super) fn take(&mut self, bytes_max: usize, throttled_ms: Option<u64>) -> Vec<Bytes> {
        let mut entry = self.take_urgent(bytes_max);
        let mut bytes: usize = entry.iter().map(Bytes::len).sum();
        self.update_throttle_debt(throttled_ms);

        // The throttle holds the batches before this position.
        let mut position = 0;
        while let Some(next) = self.bulk.get(position)
            && fits(&next.batch, bytes, bytes_max)
        {
            if !next.is_exempt && self.throttle_debt >= THROTTLED_PER_MS {
                position += 1;
                continue;
            }
            let next = self.bulk.remove(position).expect("the batch was just seen");
            if throttled_ms.is_some() && !next.is_exempt {
                self.throttle_debt += u64::from(next.publishes);
            }
            bytes += next.batch.len();
            self.bytes -= next.batch.len();
            entry.push(next.batch);
        }

        assert!(
            self.bytes == 0 || !self.is_empty(),
            "only waiting batches count as bytes"
        );
        entry
    }

    /// Reduces the throttle's debt by the publishes that the elapsed time allows. Clears it if
    /// publishes are not throttled.
    fn update_throttle_debt(&mut self, throttled_ms: Option<u64>) {
        let Some(now_ms) = throttled_ms else {
            self.throttle_debt = 0;
            self.throttle_debt_ms = 0;
            return;
        };
        let elapsed_ms = now_ms.abs_diff(self.throttle_debt_ms);
        let allowed = elapsed_ms.saturating_mul(THROTTLED_PER_MS);
        self.throttle_debt = self.throttle_debt.saturating_sub(allowed);
        self.throttle_debt_ms = now_ms;
    }

    /// How many milliseconds to wait until the throttle admits more publishes. At least 1.
    pub(super) fn throttle_ms(&self) -> u64 {
        (self.throttle_debt / THROTTLED_PER_MS).max(1)
    }
}

/// Whether `batch` may join an entry that has `entry_bytes` so far. The first batch always may.
fn fits(batch: &Bytes, entry_bytes: usize, bytes_max: usize) -> bool {
    entry_bytes == 0 || entry_bytes + batch.len() <= bytes_max
}

/// Whether a batch of system commands ends the session.
fn ends_session(batch: &Bytes, session: SessionId) -> bool {
    let mut commands = record::batches(batch)
        .flatten()
        .flat_map(|batch| batch.commands().flatten());
    commands.any(|command| match command {
        Command::SessionDown(ended) => ended == session,
        Command::NodeDown { node, incarnation } => {
            session.node == node && session.incarnation <= incarnation
        }
        _ => false,
    })
}

#[cfg(test)]
mod tests;
