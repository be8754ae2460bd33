//! Statistics that need a pass over the queue's messages, so they are only computed when an operator asks for them.

use std::mem::size_of;

use super::consumers::Consumer;
use super::{LogRef, QueueMachine, Session, Unacked};

/// Approximate overhead of an entry in a BTreeMap, in bytes.
pub(super) const TREE_ENTRY: usize = 16;

/// Statistics that need a pass over the queue's messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Details {
    /// Where the oldest ready or unacked message is in the log; `None` for a stream.
    pub head: Option<LogRef>,
    /// Messages whose log entries are in memory; `None` for a stream.
    pub cached: Option<Cached>,
    /// Approximate size of the machine, in bytes.
    pub memory: u64,
}

/// Messages whose log entries are in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Cached {
    /// The number of ready messages whose log entries are in memory.
    pub ready: u64,
    /// The number of unacked messages whose log entries are in memory.
    pub unacked: u64,
    /// Total size of the cached messages' publish payloads, in bytes.
    pub bytes: u64,
}

impl QueueMachine {
    /// Whether any messages are ready, which means that no consumer has credit. Always false for a stream.
    #[inline]
    pub fn has_waiting_messages(&self) -> bool {
        self.stream.is_none() && !self.ready.is_empty()
    }

    /// Computes the statistics. `cached_from` is the index of the first log entry that is in memory.
    pub fn details(&self, cached_from: u64) -> Details {
        let is_stream = self.stream.is_some();
        Details {
            head: self.head(),
            cached: (!is_stream).then(|| self.cached(cached_from)),
            memory: self.memory() as u64,
        }
    }

    /// Approximates the oldest message: the oldest among the first ready message of each priority and the unacked
    /// message with the lowest number. Unlike [`Details::head`], it needs no pass over the unacked messages, so it can
    /// miss an older unacked message of another priority.
    pub fn approximate_head(&self) -> Option<LogRef> {
        let unacked = self.stored_unacked().next().map(|(_, unacked)| unacked.log_ref);
        self.ready.heads().chain(unacked).min_by_key(|log_ref| (log_ref.index, log_ref.offset))
    }

    fn head(&self) -> Option<LogRef> {
        let unacked = self.stored_unacked().map(|(_, unacked)| unacked.log_ref);
        let ready = self.ready.heads();
        ready.chain(unacked).min_by_key(|log_ref| (log_ref.index, log_ref.offset))
    }

    fn cached(&self, from: u64) -> Cached {
        let mut cached = Cached::default();
        for log_ref in self.ready.since(from) {
            cached.ready += 1;
            cached.bytes += u64::from(log_ref.len);
        }
        for (_, unacked) in self.stored_unacked().filter(|(_, unacked)| unacked.log_ref.index >= from) {
            cached.unacked += 1;
            cached.bytes += u64::from(unacked.log_ref.len);
        }
        cached
    }

    /// Approximate memory use in bytes. Cheap: does not iterate over the messages.
    pub fn memory(&self) -> usize {
        size_of::<Self>()
            + self.ready.memory()
            + self.unacked.memory()
            + self.delayed.len() * (2 * size_of::<Unacked>() + TREE_ENTRY)
            + self.live_entries.memory()
            + self.attribute_index.memory()
            + self.dead_letters.modified_bytes()
            + self.dead_letters.len() * (size_of::<super::DeadLetter>() + TREE_ENTRY)
            + self.session_slots.len() * (size_of::<Session>() + 2 * TREE_ENTRY)
            + self.consumers.len() * size_of::<Consumer>()
            + self.stream.as_ref().map_or(0, |stream| stream.memory())
    }
}
