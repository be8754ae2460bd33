//! Batches that wait for the next log entry. Batches of consumers go before those of publishers, which can be
//! throttled.
//!
//! The batches of one session stay in order, because their sequence numbers have no gaps. Commands that take, remove or
//! count ready messages (such as basic.get and purge) must take into account everything that was published before them,
//! so they wait behind the publishes. These publishes are then no longer throttled.

use std::collections::VecDeque;

use bytes::Bytes;
use warren_proto::record::{self, Command, SessionId};

use throttle::PublishThrottle;

mod throttle;

pub(super) use throttle::Demand;

/// Resends of batches above this size are detected and dropped. Such a batch can take so long to commit that its
/// session sends it again. Logging the copy would delay the next batch, which would then be sent again too.
const LARGE_BYTES: usize = 512 << 10;

/// A batch's session and the sequence number of its first command.
pub(super) type BatchId = (SessionId, u64);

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
    /// The batches of an entry that Raft did not accept. They go first.
    rejected: Vec<Bytes>,
    /// Large batches, for detecting resends: waiting ones (`None`), and recently proposed ones with their log index.
    large: Vec<(Option<u64>, BatchId)>,
    throttle: PublishThrottle,
}

impl PendingBatches {
    pub(super) fn is_empty(&self) -> bool {
        self.urgent.is_empty() && self.bulk.is_empty() && self.rejected.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    pub(super) fn push(&mut self, batch: Bytes) {
        self.bytes += batch.len();
        if !self.large.is_empty()
            && let Some((session, first_seq)) = id_of(&batch)
        {
            // This batch may fill a sequence gap. The machine ignores higher-numbered batches that reach it first, so
            // their resends must not be dropped as duplicates.
            self.large
                .retain(|(_, (other, seq))| *other != session || *seq <= first_seq);
        }
        self.large.extend(id_if_large(&batch).map(|id| (None, id)));
        let (session, publishes) = record::peek(&batch);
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
        if session != SessionId::SYSTEM || self.bulk.is_empty() {
            return false;
        }
        let commands = || {
            record::batches(batch)
                .flatten()
                .flat_map(|batch| batch.commands().flatten())
        };
        self.bulk_of.iter().any(|(other, _)| {
            commands().any(|command| match command {
                Command::SessionDown(ended) => ended == *other,
                Command::NodeDown { node, incarnation } => other.node == node && other.incarnation <= incarnation,
                _ => false,
            })
        })
    }

    /// Whether a waiting command takes, removes or counts ready messages.
    pub(super) fn reads_ready_messages(&self) -> bool {
        let mut all = self.urgent.iter().chain(&self.bulk).chain(&self.rejected);
        all.any(|batch| record::reads_ready_messages(batch))
    }

    fn has_bulk(&self, session: SessionId) -> bool {
        self.bulk_of.iter().any(|(other, _)| *other == session)
    }

    /// Removes and returns the batches for the next entry: at most `bytes_max` bytes, but at least one batch if any is
    /// not throttled.
    ///
    /// Returns nothing, although batches wait, if all of them are throttled publishes. Call it again after
    /// [`PendingBatches::throttle_ms`].
    pub(super) fn take(&mut self, bytes_max: usize, demand: Demand) -> Vec<Bytes> {
        self.throttle.update(demand);
        if !self.rejected.is_empty() {
            let entry = std::mem::take(&mut self.rejected);
            self.bytes -= entry.iter().map(Bytes::len).sum::<usize>();
            return entry;
        }
        let mut entry = Vec::new();
        let mut bytes = 0;
        while let Some(batch) = self.urgent.front()
            && (bytes == 0 || bytes + batch.len() <= bytes_max)
        {
            bytes += batch.len();
            entry.extend(self.urgent.pop_front());
        }
        while let (Some(batch), Some((_, publishes))) = (self.bulk.front(), self.bulk_of.front()) {
            let len = batch.len();
            let fits = bytes == 0 || bytes + len <= bytes_max;
            if !fits || !(self.throttle.allows(*publishes) || self.unthrottled > 0) {
                break;
            }
            self.unthrottled = self.unthrottled.saturating_sub(1);
            bytes += len;
            entry.extend(self.bulk.pop_front());
            self.bulk_of.pop_front();
        }
        self.bytes -= bytes;
        entry
    }

    /// Milliseconds until throttled publishes may go even if consumers settle nothing.
    pub(super) fn throttle_ms(&self) -> u64 {
        self.throttle.throttle_ms()
    }

    /// Undoes the last [`PendingBatches::take`].
    pub(super) fn put_back(&mut self, entry: Vec<Bytes>) {
        self.bytes += entry.iter().map(Bytes::len).sum::<usize>();
        self.rejected = entry;
    }

    /// Records that the batches were proposed as the entry at `index`.
    pub(super) fn proposed(&mut self, entry: &[Bytes], index: u64) {
        for id in entry.iter().filter_map(|batch| id_if_large(batch)) {
            if let Some((proposed, _)) = self.large.iter_mut().find(|(_, other)| *other == id) {
                *proposed = Some(index);
            }
        }
    }

    /// Whether the batch is a resend of a large batch that is still pending, or was proposed in an entry after index
    /// `applied`.
    pub(super) fn is_large_duplicate(&mut self, batch: &[u8], applied: u64) -> bool {
        let Some(id) = id_if_large(batch) else { return false };
        self.large
            .retain(|(index, _)| index.is_none_or(|index| index > applied));
        self.large.iter().any(|(_, other)| *other == id)
    }
}

fn id_if_large(bytes: &[u8]) -> Option<BatchId> {
    if bytes.len() <= LARGE_BYTES {
        return None;
    }
    id_of(bytes)
}

/// The id of the first batch in `bytes`. `None` if it is malformed or belongs to no session.
pub(super) fn id_of(bytes: &[u8]) -> Option<BatchId> {
    let batch = record::batches(bytes).next()?.ok()?;
    (batch.session != SessionId::SYSTEM).then_some((batch.session, batch.first_seq))
}

#[cfg(test)]
mod tests;
