//! The *ready* messages of a queue, which are those that wait for delivery, sorted by priority and
//! then by message number.
//!
//! Each priority has a level, which numbers its messages from 1. A level stores its messages in two
//! parts, because most messages were never delivered and need less memory than requeued ones:
//!
//! ```text
//!   sparse: requeued messages, with delivery counts  <  dense: messages that were never delivered, without gaps
//! ```
//!
//! All numbers in the sparse part are lower than those in the dense part, since messages are taken
//! from the head. A message that expires in the middle of the dense part leaves a tombstone. If
//! most of the dense part is tombstones, its first messages move to the sparse part.
//!
//! The highest byte of a message number identifies the level; it is 0 for the default priority. So
//! a queue without priorities has a single level.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::mem::size_of;
use std::ops::Range;

use self::dense::DenseQueue;
use crate::base::LogRef;
use crate::base::block_map::BlockMap;
use crate::base::snapshot::{Error, Reader, ensure};

mod dense;
mod runs;

/// The position of the byte that identifies the level in a message number.
const PRIORITY_SHIFT: u32 = 56;

/// A message in the queue: where it is in the log, and how often it was delivered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) struct Message {
    pub(super) log_ref: LogRef,
    /// How often the message was delivered.
    pub(super) acquired: u32,
    /// How many deliveries of the message failed.
    pub(super) failed: u32,
}

impl Message {
    /// A message that was never delivered.
    pub(super) const fn new(log_ref: LogRef) -> Self {
        Self {
            log_ref,
            acquired: 0,
            failed: 0,
        }
    }
}

/// The ready messages of one priority.
#[derive(Clone, Debug)]
pub(super) struct Level {
    /// The *sparse* part: the messages with lower numbers than those in `dense`, by number. Most of
    /// them were requeued.
    sparse: BlockMap<Message>,
    /// The *dense* part: the newest messages, which were never delivered. Their numbers are
    /// consecutive, and end right before `next_seq`.
    dense: DenseQueue,
    /// The number that the next published message gets.
    next_seq: u64,
}

impl Level {
    const fn new(next_seq: u64) -> Self {
        Self {
            sparse: BlockMap::new(),
            dense: DenseQueue::new(),
            next_seq,
        }
    }

    /// Adds a published message at the end, and returns its number.
    #[inline]
    fn push(&mut self, log_ref: LogRef) -> u64 {
        let seq = self.next_seq;
        self.dense.push(seq, log_ref);
        self.next_seq += 1;
        seq
    }

    /// Removes the message with the lowest number, and returns it with that number.
    #[inline]
    fn pop(&mut self) -> Option<(u64, Message)> {
        if self.sparse.is_empty() {
            self.pop_dense()
        } else {
            self.sparse.pop_first()
        }
    }

    /// Removes the first message of the dense (never delivered) part, and returns it with its
    /// number.
    #[inline]
    fn pop_dense(&mut self) -> Option<(u64, Message)> {
        let seq = self.dense_first();
        let log_ref = self.dense.pop()?;
        Some((seq, Message::new(log_ref)))
    }

    /// Removes and returns the message with this number, from any position.
    fn remove(&mut self, seq: u64) -> Option<Message> {
        let Some(position) = self.dense_position(seq) else {
            return self.sparse.remove(seq);
        };
        let log_ref = self.dense.remove(position)?;
        self.compact();
        Some(Message::new(log_ref))
    }

    /// The message numbers that are not assigned yet, among the `len` numbers from the first never
    /// delivered message on.
    fn unused_within(&self, len: u32) -> Range<u64> {
        self.next_seq..self.dense_first() + u64::from(len)
    }

    /// Continues the numbering at `next_seq`. The dense part allows no gap in its numbers, so all
    /// its messages move to the sparse part first.
    fn skip_to(&mut self, next_seq: u64) {
        assert!(
            next_seq >= self.next_seq,
            "message numbers are never reused"
        );
        while let Some((seq, message)) = self.pop_dense() {
            self.sparse.insert(seq, message);
        }
        self.next_seq = next_seq;
    }

    /// Frees memory while the dense (never delivered) part is mostly tombstones of removed
    /// messages: moves its first messages to the sparse part, which needs no tombstones.
    fn compact(&mut self) {
        while self.dense.is_mostly_tombstones() {
            let Some((seq, message)) = self.pop_dense() else {
                return;
            };
            self.sparse.insert(seq, message);
        }
    }

    fn get(&self, seq: u64) -> Option<Message> {
        match self.dense_position(seq) {
            Some(position) => self.dense.get(position).map(Message::new),
            None => self.sparse.get(seq).copied(),
        }
    }

    /// The position that this message number would have in the dense (never delivered) part; `None`
    /// if the number is before that part.
    fn dense_position(&self, seq: u64) -> Option<usize> {
        usize::try_from(seq.checked_sub(self.dense_first())?).ok()
    }

    fn len(&self) -> usize {
        self.sparse.len() + self.dense.len()
    }

    /// The number that the next published message gets.
    pub(super) fn next_seq(&self) -> u64 {
        self.next_seq
    }

    /// The number of the first message in the dense (never delivered) part; if that part is empty,
    /// the next message's number.
    #[inline]
    pub(super) fn dense_first(&self) -> u64 {
        self.next_seq - self.dense.span() as u64
    }

    /// The dense (never delivered) part as run-length encoded chunks: consecutive messages and
    /// tombstones from number [`Level::dense_first`] on.
    pub(super) fn packed_dense(&self) -> impl Iterator<Item = Cow<'_, [u8]>> {
        self.dense.packed()
    }

    /// The sparse part (mostly requeued messages), ascending by number.
    pub(super) fn sparse(&self) -> impl Iterator<Item = (u64, &Message)> {
        self.sparse.iter()
    }

    /// The messages with this number or a higher one, ascending.
    fn messages_from(&self, from: u64) -> impl Iterator<Item = (u64, Message)> {
        let sparse = self
            .sparse
            .iter_from(from)
            .map(|(seq, message)| (seq, *message));

        let first = from.clamp(self.dense_first(), self.next_seq);
        let position = (first - self.dense_first()) as usize;
        let numbered = (first..).zip(self.dense.positions_from(position));
        // Tombstones have a number, but no message.
        let dense = numbered.filter_map(|(seq, log_ref)| Some((seq, Message::new(log_ref?))));
        sparse.chain(dense)
    }
}

/// All messages of a queue that wait for delivery.
#[derive(Clone, Debug)]
pub(super) struct Ready {
    /// The priority of messages without the priority property.
    default_priority: u8,
    /// The ready messages of the default priority.
    base: Level,
    /// The ready messages of each priority other than `default_priority`. A priority's entry stays
    /// when it is empty.
    others: BTreeMap<u8, Level>,
    len: usize,
    /// Total size of the messages' publish payloads, in bytes.
    bytes: u64,
}

impl Ready {
    pub(super) const fn new(default_priority: u8) -> Self {
        Self {
            default_priority,
            base: Level::new(1),
            others: BTreeMap::new(),
            len: 0,
            bytes: 0,
        }
    }

    /// The top byte that the numbers of this priority's messages have; the other bytes are 0. The
    /// XOR makes it 0 for the default priority.
    fn priority_byte(&self, priority: u8) -> u64 {
        u64::from(priority ^ self.default_priority) << PRIORITY_SHIFT
    }

    /// The priority of the message with this number.
    pub(super) fn priority(&self, seq: u64) -> u8 {
        (seq >> PRIORITY_SHIFT) as u8 ^ self.default_priority
    }

    /// The level to which this message number belongs; `None` if its priority was never used.
    fn level(&self, seq: u64) -> Option<&Level> {
        match self.priority(seq) {
            priority if priority == self.default_priority => Some(&self.base),
            priority => self.others.get(&priority),
        }
    }

    /// The level to which this message number belongs; `None` if its priority was never used.
    fn level_mut(&mut self, seq: u64) -> Option<&mut Level> {
        match self.priority(seq) {
            priority if priority == self.default_priority => Some(&mut self.base),
            priority => self.others.get_mut(&priority),
        }
    }

    /// Adds a published message after all others of its priority and returns its number. `None`
    /// means the default priority.
    #[inline]
    pub(super) fn push(&mut self, log_ref: LogRef, priority: Option<u8>) -> u64 {
        self.len += 1;
        self.bytes += u64::from(log_ref.len);
        match priority {
            Some(priority) if priority != self.default_priority => {
                let first = self.priority_byte(priority) + 1;
                self.others
                    .entry(priority)
                    .or_insert_with(|| Level::new(first))
                    .push(log_ref)
            }
            _ => self.base.push(log_ref),
        }
    }

    /// Gives a published message the next number of its priority, without making it ready. The
    /// caller can then add it with [`Ready::requeue`], with any delivery counts. The earlier
    /// messages of that priority move to the sparse part, which stores requeued messages.
    pub(super) fn reserve_number(&mut self, log_ref: LogRef, priority: Option<u8>) -> u64 {
        let seq = self.push(log_ref, priority);
        self.level_mut(seq)
            .expect("the message was added to a level")
            .skip_to(seq + 1);
        self.remove(seq);
        seq
    }

    /// Whether this message number is not assigned yet, and is among the `len` numbers from the
    /// first never delivered message of its priority on. [`Ready::skip_unused`] would skip such a
    /// number, now or later.
    pub(super) fn is_unused_within(&self, seq: u64, len: u32) -> bool {
        self.level(seq)
            .is_some_and(|level| level.unused_within(len).contains(&seq))
    }

    /// Skips the message numbers that a failed leader may have given to publishes that were lost
    /// with it, and returns them. For each priority, these are the unused ones among the `len`
    /// numbers from its first undelivered message on.
    pub(super) fn skip_unused(&mut self, len: u32) -> Vec<Range<u64>> {
        let mut skipped = Vec::new();
        for level in std::iter::once(&mut self.base).chain(self.others.values_mut()) {
            let unused = level.unused_within(len);
            if !unused.is_empty() {
                level.skip_to(unused.end);
                skipped.push(unused);
            }
        }
        skipped
    }

    /// Removes and returns the next message: the one with the lowest number in the highest
    /// priority.
    #[inline]
    pub(super) fn pop(&mut self) -> Option<(u64, Message)> {
        let (seq, message) = if self.others.is_empty() {
            self.base.pop()?
        } else {
            self.pop_highest()?
        };
        self.len -= 1;
        self.bytes -= u64::from(message.log_ref.len);
        Some((seq, message))
    }

    /// Removes and returns the next message of the highest priority other than the default one.
    pub(super) fn pop_non_default(&mut self) -> Option<(u64, Message)> {
        let (seq, message) = self.others.values_mut().rev().find_map(Level::pop)?;
        self.len -= 1;
        self.bytes -= u64::from(message.log_ref.len);
        Some((seq, message))
    }

    /// Moves all messages of the default priority to the sparse part, where they can be taken and
    /// requeued in any order.
    pub(super) fn make_sparse(&mut self) {
        self.base.skip_to(self.base.next_seq);
    }

    /// The lowest number in the sparse part of the default priority.
    pub(super) fn first_sparse(&self) -> Option<u64> {
        self.base.sparse().next().map(|(seq, _)| seq)
    }

    /// Takes the first message of the highest priority that has one. Does not update `len` and
    /// `bytes`.
    fn pop_highest(&mut self) -> Option<(u64, Message)> {
        let highest = self
            .others
            .iter_mut()
            .rev()
            .find(|(_, level)| level.len() > 0);
        match highest {
            Some((priority, level))
                if *priority > self.default_priority || self.base.len() == 0 =>
            {
                level.pop()
            }
            _ => self.base.pop(),
        }
    }

    /// Removes and returns the message with this number, from any position.
    pub(super) fn remove(&mut self, seq: u64) -> Option<Message> {
        let message = self.level_mut(seq)?.remove(seq)?;
        self.len -= 1;
        self.bytes -= u64::from(message.log_ref.len);
        Some(message)
    }

    /// Returns a message that was taken before to its original position.
    pub(super) fn requeue(&mut self, seq: u64, message: Message) {
        let level = self.level_mut(seq).expect("a message came from a level");
        assert!(seq < level.dense_first(), "message {seq} was never taken");
        let before = level.sparse.len();
        level.sparse.insert(seq, message);
        assert!(
            level.sparse.len() > before,
            "message {seq} was ready already"
        );
        self.len += 1;
        self.bytes += u64::from(message.log_ref.len);
    }

    /// Removes all messages. The numbering continues.
    pub(super) fn clear(&mut self) {
        self.len = 0;
        self.bytes = 0;
        for level in std::iter::once(&mut self.base).chain(self.others.values_mut()) {
            *level = Level::new(level.next_seq);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Total size of the messages' publish payloads, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn get(&self, seq: u64) -> Option<Message> {
        self.level(seq)?.get(seq)
    }

    pub(super) fn contains(&self, seq: u64) -> bool {
        self.get(seq).is_some()
    }

    /// Whether the message with this number could have been delivered: it was published, and is not
    /// in the dense (never delivered) part of its priority.
    pub(super) fn was_delivered(&self, seq: u64) -> bool {
        self.level(seq)
            .is_some_and(|level| seq < level.dense_first())
    }

    /// Whether this can be a message number: its highest byte names a priority level that this
    /// queue has, and the rest, which counts that level's messages from 1, is not 0.
    pub(super) fn is_valid_seq(&self, seq: u64) -> bool {
        seq & !(0xFF << PRIORITY_SHIFT) != 0 && self.level(seq).is_some()
    }

    /// All messages with their numbers: ascending within each priority, but the priorities are not
    /// in order.
    pub(super) fn messages(&self) -> impl Iterator<Item = (u64, LogRef)> {
        self.levels()
            .flat_map(|(_, level)| level.messages_from(0))
            .map(|(seq, message)| (seq, message.log_ref))
    }

    /// The log entries that hold the messages, as `(log index, number of messages)`. An index may
    /// repeat.
    pub(super) fn entries(&self) -> impl Iterator<Item = (u64, u32)> {
        let sparse = self
            .levels()
            .flat_map(|(_, level)| level.sparse())
            .map(|(_, message)| (message.log_ref.index, 1));
        sparse.chain(self.levels().flat_map(|(_, level)| level.dense.entries()))
    }

    /// The messages with this number or a higher one, ascending.
    pub(super) fn messages_from(&self, from: u64) -> impl Iterator<Item = (u64, Message)> {
        let mut levels: Vec<&Level> = self.levels().map(|(_, level)| level).collect();
        levels.sort_by_key(|level| level.next_seq);
        levels
            .into_iter()
            .flat_map(move |level| level.messages_from(from))
    }

    /// The number that the next published message with the default priority gets.
    pub(super) fn next_seq(&self) -> u64 {
        self.base.next_seq
    }

    /// The first message of each priority.
    pub(super) fn heads(&self) -> impl Iterator<Item = LogRef> {
        self.levels().filter_map(|(_, level)| {
            let sparse = level.sparse().next().map(|(_, message)| message.log_ref);
            sparse.or_else(|| level.dense.get(0))
        })
    }

    /// The messages whose log entries have this index or a higher one.
    pub(super) fn in_entries_from(&self, index: u64) -> impl Iterator<Item = LogRef> {
        self.levels().flat_map(move |(_, level)| {
            let sparse = level.sparse().map(|(_, message)| message.log_ref);
            let sparse = sparse.filter(move |log_ref| log_ref.index >= index);
            // The dense part is in log order, so the search ends at the first older message.
            let dense = level
                .dense
                .newest_first()
                .take_while(move |log_ref| log_ref.index >= index);
            sparse.chain(dense)
        })
    }

    /// Approximate memory use in bytes.
    pub(super) fn memory(&self) -> usize {
        self.levels()
            .map(|(_, level)| size_of::<Level>() + level.sparse.memory() + level.dense.memory())
            .sum()
    }

    /// The ready messages of each priority: the default priority first, then ascending.
    pub(super) fn levels(&self) -> impl Iterator<Item = (u8, &Level)> {
        let others = self
            .others
            .iter()
            .map(|(priority, level)| (*priority, level));
        std::iter::once((self.default_priority, &self.base)).chain(others)
    }

    /// Starts to restore the ready messages of one priority from a snapshot. `dense_first` is the
    /// number at which its dense part starts: the consecutively numbered messages that were never
    /// delivered.
    ///
    /// # Errors
    ///
    /// If this number does not belong to the priority, if the default priority does not come first,
    /// or if another priority exists already.
    pub(super) fn restore_level(&mut self, priority: u8, dense_first: u64) -> Result<(), Error> {
        const PART: &str = "numbers";
        // Half of a level's numbers must be left, so that they never run into the next level.
        let count_in_level = dense_first.saturating_sub(self.priority_byte(priority));
        ensure(
            (1..1 << (PRIORITY_SHIFT - 1)).contains(&count_in_level),
            PART,
        )?;

        let level = Level::new(dense_first);
        if priority == self.default_priority {
            self.base = level;
            ensure(self.is_empty(), PART)
        } else {
            let duplicate = self.others.insert(priority, level);
            ensure(duplicate.is_none(), PART)
        }
    }

    /// Reads the never delivered messages of one priority from a snapshot, as run-length encoded
    /// chunks up to the number `next_seq`.
    ///
    /// # Errors
    ///
    /// If the chunks do not fit together, or have too many tombstones.
    pub(super) fn restore_dense(
        &mut self,
        priority: u8,
        next_seq: u64,
        input: &mut Reader<'_>,
    ) -> Result<(), Error> {
        const PART: &str = "entry";
        let level = self.level_mut(self.priority_byte(priority));
        let level = level.ok_or(Error::Invalid(PART))?;

        let mut last_index = 0;
        let mut bytes = 0;
        while level.next_seq < next_seq {
            let packed = input.take().map_err(|_| Error::Invalid(PART))?;
            let chunk = level.dense.restore(level.next_seq, packed, &mut last_index);
            let chunk = chunk.ok_or(Error::Invalid(PART))?;
            level.next_seq += chunk.span as u64;
            bytes += chunk.bytes;
        }
        ensure(level.next_seq == next_seq, PART)?;
        ensure(!level.dense.is_mostly_tombstones(), PART)?;

        let len = level.dense.len();
        self.len += len;
        self.bytes += bytes;
        Ok(())
    }
}
