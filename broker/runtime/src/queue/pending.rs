//! Batches that wait for the next log entry. Batches of consumers go before those of publishers, which are
//! throttled while dead letters pile up.
//!
//! The batches of one session stay in order, because their sequence numbers have no gaps. Commands that take, remove or
//! count ready messages (such as basic.get and purge) must take into account everything that was published before them,
//! so they wait behind the publishes. These publishes are then no longer throttled.

use std::collections::VecDeque;

use bytes::Bytes;
use warren_proto::record::{self, Command, SessionId};

use super::credit::{BUDGET_BYTES, BatchId, id_of};

/// How many publishes a throttled queue admits per millisecond. It cannot stop them, because its dead letters may wait
/// for a queue that is down.
const THROTTLED_PER_MS: u64 = 10;

#[derive(Default)]
pub(super) struct PendingBatches {
    /// The batches that go first: settlements, starts and ends of consumers, system commands.
    urgent: VecDeque<Bytes>,
    /// The batches that can be throttled: publishes, and what their sessions have sent after them.
    bulk: VecDeque<Bytes>,
    /// How many batches at the front of `bulk` are not throttled, because a command behind them reads ready messages.
    unthrottled: usize,
    /// The session and the number of publishes of each batch in `bulk`.
    bulk_of: VecDeque<(SessionId, u32)>,
    bytes: usize,
    discarded: Vec<BatchId>,
    /// How many more publishes were admitted while throttled than [`THROTTLED_PER_MS`] allows, and the time of that count.
    overdrawn: (u64, u64),
}

impl PendingBatches {
    pub(super) fn is_empty(&self) -> bool {
        self.urgent.is_empty() && self.bulk.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    pub(super) fn push(&mut self, batch: Bytes) {
        self.bytes += batch.len();
        let (session, publishes) = record::peek(&batch);
        if session == SessionId::SYSTEM && self.bytes > BUDGET_BYTES {
            self.discard_ended(&batch);
        }
        let reads_messages = publishes == 0 && !self.bulk.is_empty() && record::reads_ready_messages(&batch);
        if publishes > 0 || reads_messages || self.has_bulk(session) || self.ends_session_in_bulk(session, &batch) {
            self.bulk.push_back(batch);
            self.bulk_of.push_back((session, publishes));
            if reads_messages {
                self.unthrottled = self.bulk.len();
            }
        } else {
            self.urgent.push_back(batch);
        }
    }

    /// Whether the batch ends a session that still has batches in `bulk`. If the end came first, these batches would
    /// create the session again.
    fn ends_session_in_bulk(&self, session: SessionId, batch: &Bytes) -> bool {
        session == SessionId::SYSTEM && self.bulk_of.iter().any(|(other, _)| ends(batch, *other))
    }

    /// Removes from `bulk` the batches of the sessions that `end` ends. Nothing of them is confirmed, and no node's
    /// budget counts them any more, so clients that come and go could otherwise fill a leader that cannot keep up.
    fn discard_ended(&mut self, end: &Bytes) {
        let all = std::mem::take(&mut self.bulk).into_iter().zip(std::mem::take(&mut self.bulk_of));
        let unthrottled = self.unthrottled;
        for (at, (batch, of)) in all.enumerate() {
            if of.0 != SessionId::SYSTEM && ends(end, of.0) {
                self.bytes -= batch.len();
                self.unthrottled -= usize::from(at < unthrottled);
                self.discarded.extend(id_of(&batch));
            } else {
                self.bulk.push_back(batch);
                self.bulk_of.push_back(of);
            }
        }
    }

    /// The batches that were discarded since the last call, because their sessions have ended.
    pub(super) fn take_discarded(&mut self) -> impl Iterator<Item = BatchId> + use<> {
        std::mem::take(&mut self.discarded).into_iter()
    }

    /// Whether a waiting command takes, removes or counts ready messages.
    pub(super) fn reads_ready_messages(&self) -> bool {
        let mut all = self.urgent.iter().chain(&self.bulk);
        all.any(|batch| record::reads_ready_messages(batch))
    }

    fn has_bulk(&self, session: SessionId) -> bool {
        self.bulk_of.iter().any(|(other, _)| *other == session)
    }

    /// Removes and returns the batches of consumers and system commands: at most `bytes_max` bytes, but at least one
    /// batch.
    pub(super) fn take_urgent(&mut self, bytes_max: usize) -> Vec<Bytes> {
        let mut entry = Vec::new();
        let mut bytes = 0;
        while let Some(batch) = self.urgent.front()
            && (bytes == 0 || bytes + batch.len() <= bytes_max)
        {
            bytes += batch.len();
            entry.extend(self.urgent.pop_front());
        }
        self.bytes -= bytes;
        entry
    }

    /// Removes and returns the batches for the next entry: at most `bytes_max` bytes, but at least one batch unless all
    /// are throttled publishes. `throttled_ms` is the time if publishes are to be throttled.
    pub(super) fn take(&mut self, bytes_max: usize, throttled_ms: Option<u64>) -> Vec<Bytes> {
        let mut entry = self.take_urgent(bytes_max);
        let mut bytes: usize = entry.iter().map(Bytes::len).sum();
        let (overdrawn, since_ms) = self.overdrawn;
        let earned = |now_ms: u64| now_ms.abs_diff(since_ms).saturating_mul(THROTTLED_PER_MS);
        let mut overdrawn = throttled_ms.map_or(0, |now_ms| overdrawn.saturating_sub(earned(now_ms)));
        while let (Some(batch), Some((_, publishes))) = (self.bulk.front(), self.bulk_of.front()) {
            let is_throttled = throttled_ms.is_some() && self.unthrottled == 0;
            if (bytes > 0 && bytes + batch.len() > bytes_max) || (is_throttled && overdrawn >= THROTTLED_PER_MS) {
                break;
            }
            overdrawn += if is_throttled { u64::from(*publishes) } else { 0 };
            self.unthrottled = self.unthrottled.saturating_sub(1);
            bytes += batch.len();
            self.bytes -= batch.len();
            entry.extend(self.bulk.pop_front());
            self.bulk_of.pop_front();
        }
        assert_eq!(self.bulk.len(), self.bulk_of.len(), "each waiting batch has its session");
        assert!(self.bytes == 0 || !self.is_empty(), "only waiting batches count as bytes");
        self.overdrawn = (overdrawn, throttled_ms.unwrap_or(0));
        entry
    }

    /// Milliseconds until throttled publishes may go.
    pub(super) fn throttle_ms(&self) -> u64 {
        (self.overdrawn.0 / THROTTLED_PER_MS).max(1)
    }
}

/// Whether a batch of system commands ends the session.
fn ends(batch: &Bytes, session: SessionId) -> bool {
    let mut commands = record::batches(batch).flatten().flat_map(|batch| batch.commands().flatten());
    commands.any(|command| match command {
        Command::SessionDown(ended) => ended == session,
        Command::NodeDown { node, incarnation } => session.node == node && session.incarnation <= incarnation,
        _ => false,
    })
}

#[cfg(test)]
mod tests;
