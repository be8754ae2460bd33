//! Batches that wait for the next log entry. Batches of consumers go before those of publishers,
//! which are throttled while dead letters pile up.
//!
//! The batches of one session stay in order, because their sequence numbers have no gaps. Commands
//! that take, remove or count ready messages (such as basic.get and purge) must take into account
//! everything that was published before them, so they wait behind the publishes. These publishes
//! are then no longer throttled. Nor are incoming dead letters, or the publishes that precede a
//! settlement of their session.

use std::collections::VecDeque;

use bytes::Bytes;
use warren_proto::record::{self, Command, SessionId};

use super::credit::{BUDGET_BYTES, BatchId, id_of};

/// How many publishes a throttled queue admits per millisecond. It cannot stop them: its dead
/// letters may wait for a queue that is down, and a client's settlements may be behind its
/// publishes on its socket.
const THROTTLED_PER_MS: u64 = 10;
/// So many batches of acknowledgements are worth an entry of their own. It is well below what a
/// session may have in flight, for one queue and for all.
const DEFERRED_BATCHES_MAX: usize = 16;

#[derive(Default)]
pub(super) struct PendingBatches {
    /// The batches that go first: settlements, starts and ends of consumers, system commands.
    urgent: VecDeque<Bytes>,
    /// Publishes, and what their sessions have sent after them.
    bulk: VecDeque<Bulk>,
    bytes: usize,
    discarded: Vec<BatchId>,
    /// How many more publishes were admitted while throttled than [`THROTTLED_PER_MS`] allows, and
    /// the time of that count.
    overdrawn: (u64, u64),
}

struct Bulk {
    batch: Bytes,
    session: SessionId,
    publishes: u32,
    /// Whether it passes the throttle. Then the earlier batches of its session do too.
    is_exempt: bool,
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
        let record::BatchSummary { session, publishes } = record::peek(&batch);
        if session == SessionId::SYSTEM && self.bytes > BUDGET_BYTES {
            self.discard_ended(&batch);
        }
        let reads_messages =
            publishes == 0 && !self.bulk.is_empty() && record::reads_ready_messages(&batch);
        if publishes > 0
            || reads_messages
            || self.has_bulk(session)
            || self.ends_session_in_bulk(session, &batch)
        {
            let is_exempt = reads_messages || !record::may_be_throttled(&batch);
            if is_exempt {
                self.bulk.iter_mut().for_each(|earlier| {
                    earlier.is_exempt |= reads_messages || earlier.session == session
                });
            }
            self.bulk.push_back(Bulk {
                batch,
                session,
                publishes,
                is_exempt,
            });
        } else {
            self.urgent.push_back(batch);
        }
    }

    /// Adds a system command that all waiting batches must follow.
    pub(super) fn push_first(&mut self, batch: Bytes) {
        self.bytes += batch.len();
        self.urgent.push_front(batch);
    }

    /// Whether the batch ends a session that still has batches in `bulk`. If the end came first,
    /// these batches would create the session again.
    fn ends_session_in_bulk(&self, session: SessionId, batch: &Bytes) -> bool {
        session == SessionId::SYSTEM && self.bulk.iter().any(|other| ends(batch, other.session))
    }

    /// Removes from `bulk` the batches of the sessions that `end` ends. Nothing of them is
    /// confirmed, and no node's budget counts them any more, so clients that come and go could
    /// otherwise fill a leader that cannot keep up.
    fn discard_ended(&mut self, end: &Bytes) {
        self.bulk.retain(|Bulk { batch, session, .. }| {
            let has_ended = *session != SessionId::SYSTEM && ends(end, *session);
            if has_ended {
                self.bytes -= batch.len();
                self.discarded.extend(id_of(batch));
            }
            !has_ended
        });
    }

    /// The batches that were discarded since the last call, because their sessions have ended.
    pub(super) fn take_discarded(&mut self) -> impl Iterator<Item = BatchId> + use<> {
        std::mem::take(&mut self.discarded).into_iter()
    }

    /// Whether a waiting command takes, removes or counts ready messages.
    pub(super) fn reads_ready_messages(&self) -> bool {
        let mut all = self
            .urgent
            .iter()
            .chain(self.bulk.iter().map(|bulk| &bulk.batch));
        all.any(|batch| record::reads_ready_messages(batch))
    }

    /// Whether a few acknowledgements wait, and nothing else.
    pub(super) fn has_only_acknowledgements(&self) -> bool {
        self.bulk.is_empty()
            && (1..=DEFERRED_BATCHES_MAX).contains(&self.urgent.len())
            && self
                .urgent
                .iter()
                .all(|batch| record::only_acknowledges(batch))
    }

    /// Whether a session has sent this batch again while it waits.
    pub(super) fn has_copy_of(&self, batch: &[u8]) -> bool {
        id_of(batch).is_some_and(|id| {
            self.bulk
                .iter()
                .any(|other| other.session == id.0 && id_of(&other.batch) == Some(id))
        })
    }

    fn has_bulk(&self, session: SessionId) -> bool {
        self.bulk.iter().any(|other| other.session == session)
    }

    /// Removes and returns the batches of consumers and system commands: at most `bytes_max` bytes,
    /// but at least one batch.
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

    /// Removes and returns the batches for the next entry: at most `bytes_max` bytes, but at least
    /// one batch unless all are throttled publishes. `throttled_ms` is the time if publishes are to
    /// be throttled.
    pub(super) fn take(&mut self, bytes_max: usize, throttled_ms: Option<u64>) -> Vec<Bytes> {
        let mut entry = self.take_urgent(bytes_max);
        let mut bytes: usize = entry.iter().map(Bytes::len).sum();
        let (overdrawn, since_ms) = self.overdrawn;
        let earned = |now_ms: u64| now_ms.abs_diff(since_ms).saturating_mul(THROTTLED_PER_MS);
        let mut overdrawn =
            throttled_ms.map_or(0, |now_ms| overdrawn.saturating_sub(earned(now_ms)));
        // How many batches at the front the throttle holds.
        let mut held = 0;
        while let Some(next) = self.bulk.get(held)
            && (bytes == 0 || bytes + next.batch.len() <= bytes_max)
        {
            if next.is_exempt || overdrawn < THROTTLED_PER_MS {
                overdrawn += if throttled_ms.is_some() && !next.is_exempt {
                    next.publishes.into()
                } else {
                    0
                };
                bytes += next.batch.len();
                self.bytes -= next.batch.len();
                entry.extend(self.bulk.remove(held).map(|taken| taken.batch));
            } else {
                held += 1;
            }
        }
        assert!(
            self.bytes == 0 || !self.is_empty(),
            "only waiting batches count as bytes"
        );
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
