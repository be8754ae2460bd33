//! Mailbox messages that a transient queue defers while it cannot page out, because the disk does not keep up.
//!
//! A deferred batch is not confirmed and still counts against its connection's memory, so its publisher slows down.

use std::collections::VecDeque;

use rustc_hash::FxHashSet;

use super::entries::Entries;
use crate::directory::Inbound;
use crate::queue::pending::{BatchId, id_of};

/// How often a queue checks whether it can page out again.
const RETRY_MS: u64 = 10;

/// The deferred messages, in the order of their arrival.
#[derive(Default)]
pub(super) struct Deferred {
    messages: VecDeque<Inbound>,
    /// The ids of the batches in `messages`.
    batches: FxHashSet<BatchId>,
    retry_ms: u64,
}

impl Deferred {
    /// Returns `message` if the queue can handle it now. Otherwise keeps it for [`Deferred::pop`].
    pub(super) fn admit(&mut self, message: Inbound, entries: &Entries, now_ms: u64) -> Option<Inbound> {
        if self.messages.is_empty() {
            if !must_wait(&message, entries) {
                return Some(message);
            }
            self.retry_ms = now_ms + RETRY_MS;
        } else if !concerns_sessions(&message) {
            return Some(message);
        }
        // A session resends a batch that is not answered for a second. One copy is enough.
        if batch_id(&message).is_none_or(|id| self.batches.insert(id)) {
            self.messages.push_back(message);
        }
        None
    }

    /// Returns the oldest message if the queue can handle it now.
    pub(super) fn pop(&mut self, entries: &Entries, now_ms: u64) -> Option<Inbound> {
        if must_wait(self.messages.front()?, entries) {
            self.retry_ms = now_ms + RETRY_MS;
            return None;
        }
        let message = self.messages.pop_front()?;
        if self.messages.is_empty() {
            // Also frees the collections' memory.
            *self = Self::default();
        } else if let Some(id) = batch_id(&message) {
            self.batches.remove(&id);
        }
        Some(message)
    }

    /// When to call [`Deferred::pop`]. `None` if nothing is deferred.
    pub(super) fn next_retry_ms(&self) -> Option<u64> {
        (!self.messages.is_empty()).then_some(self.retry_ms)
    }
}

fn must_wait(message: &Inbound, entries: &Entries) -> bool {
    matches!(message, Inbound::Batch { bytes, .. } if entries.must_wait(bytes.len()))
}

/// Whether the message's effect depends on the batches before it, so that it must not overtake them.
fn concerns_sessions(message: &Inbound) -> bool {
    matches!(
        message,
        Inbound::Batch { .. } | Inbound::Resync(_) | Inbound::IncarnationEnded { .. } | Inbound::LinkReset(_)
    )
}

fn batch_id(message: &Inbound) -> Option<BatchId> {
    let Inbound::Batch { bytes, .. } = message else {
        return None;
    };
    id_of(bytes)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use warren_proto::record::{BatchWriter, Command, SessionId};

    use super::super::PagingFiles;
    use super::*;

    const SESSION: SessionId = SessionId {
        node: 1,
        incarnation: 1,
        id: 1,
    };

    /// A batch with this sequence number, padded to at least `len` bytes.
    fn batch(seq: u64, len: usize) -> Inbound {
        let mut writer = BatchWriter::new(SESSION, seq);
        writer.push(&Command::Tick);
        while writer.len() < len {
            writer.push(&Command::Tick);
        }
        Inbound::batch(1, writer.finish())
    }

    #[test]
    fn batches_wait_in_order_while_the_disk_does_not_keep_up() {
        let files = Arc::new(PagingFiles::new(std::env::temp_dir()));
        let (mut entries, mut deferred) = (Entries::new(files.clone()), Deferred::default());
        let resume = files.pause();
        for index in 0..12 {
            entries.insert(index, vec![0; 1 << 20].into());
        }
        let other_queue = Entries::new(files.clone());
        assert!(deferred.admit(batch(1, 10_000), &other_queue, 0).is_some(), "it fits");
        assert!(deferred.admit(batch(1, 0), &entries, 0).is_some(), "it is short");

        for message in [batch(2, 10_000), batch(3, 0), batch(2, 10_000), Inbound::LinkReset(2)] {
            assert!(deferred.admit(message, &entries, 0).is_none());
        }
        assert!(deferred.admit(Inbound::Stop { delete: true }, &entries, 0).is_some());
        assert!(deferred.pop(&entries, RETRY_MS).is_none());
        assert_eq!(deferred.next_retry_ms(), Some(2 * RETRY_MS));

        drop(resume);
        files.settle();
        let handled = std::iter::from_fn(|| deferred.pop(&entries, 2 * RETRY_MS));
        let ids: Vec<_> = handled.map(|message| batch_id(&message)).collect();
        assert_eq!(ids, [Some((SESSION, 2)), Some((SESSION, 3)), None]);
        assert_eq!(deferred.next_retry_ms(), None);
    }
}
