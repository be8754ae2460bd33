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

use super::credit::{BatchId, UNAPPLIED_BUDGET_BYTES, batch_id};

/// How many publishes a queue admits per millisecond while it is throttled because its dead letters
/// pile up. It cannot stop publishes entirely: its dead letters may wait for a queue that is down,
/// and a client's acknowledgements may be behind its publishes on its socket.
const THROTTLED_PUBLISHES_PER_MS: u64 = 10;
/// The most batches of acknowledgements that the leader holds back until the next publish. More are
/// worth an entry of their own. The limit is well below what a session may have in flight, both for
/// one queue and for all its queues together.
const DEFERRED_ACK_BATCHES_MAX: usize = 16;

/// The batches that a leader has accepted and not put into a log entry yet.
#[derive(Default)]
pub(super) struct PendingBatches {
    /// The batches that go first: settlements, starts and ends of consumers, system commands.
    urgent_batches: VecDeque<Bytes>,
    /// Publishes, and what their sessions have sent after them.
    bulk_batches: VecDeque<BulkBatch>,
    /// The size of all waiting batches.
    total_bytes: usize,
    /// The batches that were dropped because their sessions have ended, until the caller takes
    /// them.
    discarded_batch_ids: Vec<BatchId>,
    /// How many more publishes were admitted while throttled than [`THROTTLED_PUBLISHES_PER_MS`]
    /// allows.
    excess_publish_count: u64,
    /// When `excess_publish_count` was last updated.
    excess_updated_at_ms: u64,
}

/// A batch that has publishes, or has to wait behind some.
struct BulkBatch {
    batch: Bytes,
    session: SessionId,
    publish_count: u32,
    /// Whether the batch is exempt from the throttle on publishes. If so, the earlier batches of
    /// its session are exempt too.
    is_exempt_from_throttle: bool,
}

impl PendingBatches {
    pub(super) fn is_empty(&self) -> bool {
        self.urgent_batches.is_empty() && self.bulk_batches.is_empty()
    }

    /// The size of all waiting batches.
    pub(super) fn total_bytes(&self) -> usize {
        self.total_bytes
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Adds a batch. It overtakes the waiting publishes unless it depends on one of them.
    pub(super) fn push(&mut self, batch: Bytes) {
        self.total_bytes += batch.len();
        let record::BatchSummary {
            session,
            estimated_publish_count,
        } = record::peek_batch_summary(&batch);
        if session == SessionId::SYSTEM && self.total_bytes > UNAPPLIED_BUDGET_BYTES {
            self.discard_batches_of_ended_sessions(&batch);
        }

        let needs_all_publishes = estimated_publish_count == 0
            && !self.bulk_batches.is_empty()
            && record::reads_ready_messages(&batch);
        let is_bulk = estimated_publish_count > 0
            || needs_all_publishes
            || self.has_bulk_batch_from(session)
            || self.ends_session_in_bulk(session, &batch);
        if !is_bulk {
            self.urgent_batches.push_back(batch);
            return;
        }

        let is_exempt_from_throttle = needs_all_publishes || !record::may_be_throttled(&batch);
        if is_exempt_from_throttle {
            // The throttle must not hold the batches that this one waits for either.
            for earlier in &mut self.bulk_batches {
                if needs_all_publishes || earlier.session == session {
                    earlier.is_exempt_from_throttle = true;
                }
            }
        }
        self.bulk_batches.push_back(BulkBatch {
            batch,
            session,
            publish_count: estimated_publish_count,
            is_exempt_from_throttle,
        });
    }

    /// Adds a system command that all waiting batches must follow.
    pub(super) fn push_first(&mut self, batch: Bytes) {
        self.total_bytes += batch.len();
        self.urgent_batches.push_front(batch);
    }

    /// Whether a batch from `sender` ends a session that still has batches in `bulk`. If the end
    /// came first, these batches would create the session again.
    fn ends_session_in_bulk(&self, sender: SessionId, batch: &Bytes) -> bool {
        let mut waiting = self.bulk_batches.iter();
        sender == SessionId::SYSTEM && waiting.any(|other| ends_session(batch, other.session))
    }

    /// Removes from `bulk` the batches of the sessions that `system_batch` ends. None of their
    /// publishes is confirmed, and no node's memory budget counts them any more. Without this,
    /// clients that come and go could fill the memory of a leader that cannot keep up.
    fn discard_batches_of_ended_sessions(&mut self, system_batch: &Bytes) {
        self.bulk_batches
            .retain(|BulkBatch { batch, session, .. }| {
                if *session == SessionId::SYSTEM || !ends_session(system_batch, *session) {
                    return true;
                }
                self.total_bytes -= batch.len();
                if let Some(id) = batch_id(batch) {
                    self.discarded_batch_ids.push(id);
                }
                false
            });
    }

    /// The batches that were discarded since the last call, because their sessions have ended.
    pub(super) fn take_discarded(&mut self) -> impl Iterator<Item = BatchId> + use<> {
        std::mem::take(&mut self.discarded_batch_ids).into_iter()
    }

    /// Whether a waiting command takes, removes or counts ready messages.
    pub(super) fn reads_ready_messages(&self) -> bool {
        let bulk_batches = self.bulk_batches.iter().map(|bulk| &bulk.batch);
        let mut all_batches = self.urgent_batches.iter().chain(bulk_batches);
        all_batches.any(|batch| record::reads_ready_messages(batch))
    }

    /// Whether a few acknowledgements wait, and nothing else.
    pub(super) fn has_only_acknowledgements(&self) -> bool {
        let are_few = (1..=DEFERRED_ACK_BATCHES_MAX).contains(&self.urgent_batches.len());
        let mut urgent = self.urgent_batches.iter();
        self.bulk_batches.is_empty() && are_few && urgent.all(|batch| record::is_ack_only(batch))
    }

    /// Whether `batch` is a session's repeat of a batch that still waits in `bulk`.
    pub(super) fn has_copy_of(&self, batch: &[u8]) -> bool {
        let Some(id) = batch_id(batch) else {
            return false;
        };
        self.bulk_batches
            .iter()
            .any(|other| other.session == id.session && batch_id(&other.batch) == Some(id))
    }

    fn has_bulk_batch_from(&self, session: SessionId) -> bool {
        self.bulk_batches
            .iter()
            .any(|other| other.session == session)
    }

    /// Removes and returns the batches of consumers and system commands: at most `bytes_max` bytes,
    /// but at least one batch.
    pub(super) fn take_urgent(&mut self, bytes_max: usize) -> Vec<Bytes> {
        let mut entry = Vec::new();
        let mut bytes = 0;
        while let Some(batch) = self
            .urgent_batches
            .pop_front_if(|batch| fits_in_entry(batch, bytes, bytes_max))
        {
            bytes += batch.len();
            entry.push(batch);
        }
        self.total_bytes -= bytes;
        entry
    }

    /// Removes and returns the batches for the next entry: first the urgent ones and then the bulk,
    /// up to `bytes_max` bytes in all. The first batch of each kind may exceed that limit.
    /// Otherwise a large message would wait for as long as consumers keep settling.
    ///
    /// `throttled_at_ms` is the current time if publishes are to be throttled, or else `None`.
    /// The result is empty only if nothing waits but throttled publishes.
    pub(super) fn take_for_entry(
        &mut self,
        bytes_max: usize,
        throttled_at_ms: Option<u64>,
    ) -> Vec<Bytes> {
        let mut entry = self.take_urgent(bytes_max);
        self.update_excess_publishes(throttled_at_ms);
        if !self.urgent_batches.is_empty() {
            // The entry is full, and a publish must not pass an urgent batch of its own session.
            return entry;
        }
        let urgent_bytes: usize = entry.iter().map(Bytes::len).sum();
        let bulk_bytes_max = bytes_max.saturating_sub(urgent_bytes);
        let mut bulk_bytes = 0;

        // The throttle holds the batches before this position.
        let mut position = 0;
        while let Some(next) = self.bulk_batches.get(position)
            && fits_in_entry(&next.batch, bulk_bytes, bulk_bytes_max)
        {
            if !next.is_exempt_from_throttle
                && self.excess_publish_count >= THROTTLED_PUBLISHES_PER_MS
            {
                position += 1;
                continue;
            }
            let next = self
                .bulk_batches
                .remove(position)
                .expect("the batch was just seen");
            if throttled_at_ms.is_some() && !next.is_exempt_from_throttle {
                self.excess_publish_count += u64::from(next.publish_count);
            }
            bulk_bytes += next.batch.len();
            self.total_bytes -= next.batch.len();
            entry.push(next.batch);
        }

        assert!(
            self.total_bytes == 0 || !self.is_empty(),
            "only waiting batches count as bytes"
        );
        entry
    }

    /// Reduces the count of excess publishes by as many as the elapsed time allows. Clears the
    /// count if publishes are not throttled.
    fn update_excess_publishes(&mut self, throttled_ms: Option<u64>) {
        let Some(now_ms) = throttled_ms else {
            self.excess_publish_count = 0;
            self.excess_updated_at_ms = 0;
            return;
        };
        let elapsed_ms = now_ms.abs_diff(self.excess_updated_at_ms);
        let allowed = elapsed_ms.saturating_mul(THROTTLED_PUBLISHES_PER_MS);
        self.excess_publish_count = self.excess_publish_count.saturating_sub(allowed);
        self.excess_updated_at_ms = now_ms;
    }

    /// How many milliseconds to wait until the throttle admits more publishes. At least 1.
    pub(super) fn throttle_delay_ms(&self) -> u64 {
        (self.excess_publish_count / THROTTLED_PUBLISHES_PER_MS).max(1)
    }
}

/// Whether `batch` may follow batches of `taken_bytes` into an entry. The first batch always may.
fn fits_in_entry(batch: &Bytes, taken_bytes: usize, bytes_max: usize) -> bool {
    taken_bytes == 0 || taken_bytes + batch.len() <= bytes_max
}

/// Whether a batch of system commands ends the session.
fn ends_session(batch: &Bytes, session: SessionId) -> bool {
    let mut commands = record::decode_batches(batch)
        .flatten()
        .flat_map(|batch| batch.commands().flatten());
    commands.any(|command| match command {
        Command::SessionDown(ended, _) => ended == session,
        Command::NodeDown { node, incarnation } => {
            session.node == node && session.incarnation <= incarnation
        }
        _ => false,
    })
}

#[cfg(test)]
mod tests;
