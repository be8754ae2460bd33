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

use warren_proto::MessageNumber;

use self::dense::DenseQueue;
use crate::base::LogRef;
use crate::base::block_map::BlockMap;
use crate::base::snapshot::{Error, Reader, ensure_valid};

mod dense;
mod runs;

/// The position of the byte that identifies the level in a message number.
const PRIORITY_SHIFT: u32 = 56;

/// The lowest number above all numbers of the level that `number` belongs to; `None` if there is
/// none.
pub(super) fn first_number_after_level(number: MessageNumber) -> Option<MessageNumber> {
    let last_of_level = number.get() | ((1 << PRIORITY_SHIFT) - 1);
    last_of_level.checked_add(1).map(MessageNumber)
}

/// A message in the queue: where it is in the log, and how often it was delivered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) struct QueuedMessage {
    pub(super) log_ref: LogRef,
    /// How often the message was delivered.
    pub(super) acquired_count: u32,
    /// How many deliveries of the message failed.
    pub(super) failed_count: u32,
}

impl QueuedMessage {
    /// A message that was never delivered.
    pub(super) const fn new(log_ref: LogRef) -> Self {
        Self {
            log_ref,
            acquired_count: 0,
            failed_count: 0,
        }
    }
}

/// The ready messages of one priority.
#[derive(Clone, Debug)]
pub(super) struct PriorityLevel {
    /// The *sparse* part: the messages with lower numbers than those in `dense`, by number. Most of
    /// them were requeued.
    sparse: BlockMap<MessageNumber, QueuedMessage>,
    /// The *dense* part: the newest messages, which were never delivered. Their numbers are
    /// consecutive, and end right before `next_number`.
    dense: DenseQueue,
    /// The number that the next published message gets.
    next_number: MessageNumber,
}

impl PriorityLevel {
    const fn new(next_number: MessageNumber) -> Self {
        Self {
            sparse: BlockMap::new(),
            dense: DenseQueue::new(),
            next_number,
        }
    }

    /// Adds a published message at the end, and returns its number.
    #[inline]
    fn push(&mut self, log_ref: LogRef) -> MessageNumber {
        let number = self.next_number;
        self.dense.push(number, log_ref);
        self.next_number = number.next();
        number
    }

    /// Removes the message with the lowest number, and returns it with that number.
    #[inline]
    fn pop(&mut self) -> Option<(MessageNumber, QueuedMessage)> {
        if self.sparse.is_empty() {
            self.pop_dense()
        } else {
            self.sparse.pop_first()
        }
    }

    /// Removes the first message of the dense (never delivered) part, and returns it with its
    /// number.
    #[inline]
    fn pop_dense(&mut self) -> Option<(MessageNumber, QueuedMessage)> {
        let number = self.first_dense_number();
        let log_ref = self.dense.pop()?;
        Some((number, QueuedMessage::new(log_ref)))
    }

    /// Removes and returns the message with this number, from any position.
    fn remove(&mut self, number: MessageNumber) -> Option<QueuedMessage> {
        let Some(position) = self.dense_position(number) else {
            return self.sparse.remove(number);
        };
        let log_ref = self.dense.remove(position)?;
        self.compact_tombstones();
        Some(QueuedMessage::new(log_ref))
    }

    /// Of the `len` message numbers that start at the first never delivered message, the range of
    /// those that no message has got yet.
    fn unassigned_seqs_within(&self, len: u32) -> Range<MessageNumber> {
        self.next_number..self.first_dense_number().plus(u64::from(len))
    }

    /// Continues the numbering at `next_number`. The dense part allows no gap in its numbers, so
    /// all its messages move to the sparse part first.
    fn skip_to_number(&mut self, next_number: MessageNumber) {
        assert!(
            next_number >= self.next_number,
            "message numbers are never reused"
        );
        while let Some((number, message)) = self.pop_dense() {
            self.sparse.insert(number, message);
        }
        self.next_number = next_number;
    }

    /// Frees memory while the dense (never delivered) part is mostly tombstones of removed
    /// messages: moves its first messages to the sparse part, which needs no tombstones.
    fn compact_tombstones(&mut self) {
        while self.dense.is_mostly_tombstones() {
            let Some((number, message)) = self.pop_dense() else {
                return;
            };
            self.sparse.insert(number, message);
        }
    }

    fn get(&self, number: MessageNumber) -> Option<QueuedMessage> {
        match self.dense_position(number) {
            Some(position) => self.dense.get(position).map(QueuedMessage::new),
            None => self.sparse.get(number).copied(),
        }
    }

    /// The position that this message number would have in the dense (never delivered) part; `None`
    /// if the number is before that part.
    fn dense_position(&self, number: MessageNumber) -> Option<usize> {
        usize::try_from(number.distance_from(self.first_dense_number())?).ok()
    }

    fn len(&self) -> usize {
        self.sparse.len() + self.dense.len()
    }

    /// The number that the next published message gets.
    pub(super) fn next_number(&self) -> MessageNumber {
        self.next_number
    }

    /// The number of the first message in the dense (never delivered) part; if that part is empty,
    /// the next message's number.
    #[inline]
    pub(super) fn first_dense_number(&self) -> MessageNumber {
        self.next_number.minus(self.dense.position_count() as u64)
    }

    /// The dense (never delivered) part as run-length encoded chunks: consecutive messages and
    /// tombstones from number [`PriorityLevel::first_dense_number`] on.
    pub(super) fn packed_dense_chunks(&self) -> impl Iterator<Item = Cow<'_, [u8]>> {
        self.dense.packed_chunks()
    }

    /// The sparse part (mostly requeued messages), ascending by number.
    pub(super) fn sparse_messages(&self) -> impl Iterator<Item = (MessageNumber, &QueuedMessage)> {
        self.sparse.iter()
    }

    /// The messages with this number or a higher one, ascending.
    fn messages_from(
        &self,
        from: MessageNumber,
    ) -> impl Iterator<Item = (MessageNumber, QueuedMessage)> {
        let sparse = self
            .sparse
            .iter_from(from)
            .map(|(number, message)| (number, *message));

        let first = from.clamp(self.first_dense_number(), self.next_number);
        let position = (first.get() - self.first_dense_number().get()) as usize;
        let numbered = (first.get()..)
            .map(MessageNumber)
            .zip(self.dense.log_refs_from(position));
        // Tombstones have a number, but no message.
        let dense =
            numbered.filter_map(|(number, log_ref)| Some((number, QueuedMessage::new(log_ref?))));
        sparse.chain(dense)
    }
}

/// All messages of a queue that wait for delivery.
#[derive(Clone, Debug)]
pub(super) struct ReadyMessages {
    /// The priority of messages without the priority property.
    default_priority: u8,
    /// The ready messages of the default priority.
    default_level: PriorityLevel,
    /// The ready messages of each priority other than `default_priority`. A priority's entry stays
    /// when it is empty.
    other_levels: BTreeMap<u8, PriorityLevel>,
    len: usize,
    /// Total size of the messages' publish payloads, in bytes.
    payload_bytes: u64,
}

impl ReadyMessages {
    pub(super) const fn new(default_priority: u8) -> Self {
        Self {
            default_priority,
            default_level: PriorityLevel::new(MessageNumber(1)),
            other_levels: BTreeMap::new(),
            len: 0,
            payload_bytes: 0,
        }
    }

    /// The prefix of all message numbers of this priority: a number in which only the top byte can
    /// be set. That byte is the priority XOR the default priority, so the prefix is 0 for the
    /// default priority.
    fn number_prefix(&self, priority: u8) -> u64 {
        u64::from(priority ^ self.default_priority) << PRIORITY_SHIFT
    }

    /// A number below those of all messages of this priority, and above those of the level before.
    pub(super) fn lowest_number_of(&self, priority: u8) -> MessageNumber {
        MessageNumber(self.number_prefix(priority))
    }

    /// The priority of the message with this number.
    pub(super) fn priority_of(&self, number: MessageNumber) -> u8 {
        (number.get() >> PRIORITY_SHIFT) as u8 ^ self.default_priority
    }

    /// The level to which this message number belongs; `None` if its priority was never used.
    fn level_of(&self, number: MessageNumber) -> Option<&PriorityLevel> {
        match self.priority_of(number) {
            priority if priority == self.default_priority => Some(&self.default_level),
            priority => self.other_levels.get(&priority),
        }
    }

    /// The level to which this message number belongs; `None` if its priority was never used.
    fn level_of_mut(&mut self, number: MessageNumber) -> Option<&mut PriorityLevel> {
        match self.priority_of(number) {
            priority if priority == self.default_priority => Some(&mut self.default_level),
            priority => self.other_levels.get_mut(&priority),
        }
    }

    /// Adds a published message after all others of its priority and returns its number. `None`
    /// means the default priority.
    #[inline]
    pub(super) fn push(&mut self, log_ref: LogRef, priority: Option<u8>) -> MessageNumber {
        self.len += 1;
        self.payload_bytes += u64::from(log_ref.len);
        match priority {
            Some(priority) if priority != self.default_priority => {
                let first = MessageNumber(self.number_prefix(priority) + 1);
                self.other_levels
                    .entry(priority)
                    .or_insert_with(|| PriorityLevel::new(first))
                    .push(log_ref)
            }
            _ => self.default_level.push(log_ref),
        }
    }

    /// Gives a published message the next number of its priority, without making it ready. The
    /// caller can then add it with [`ReadyMessages::requeue`], with any delivery counts. The
    /// earlier messages of that priority move to the sparse part, which stores requeued messages.
    pub(super) fn reserve_number(
        &mut self,
        log_ref: LogRef,
        priority: Option<u8>,
    ) -> MessageNumber {
        let number = self.push(log_ref, priority);
        self.level_of_mut(number)
            .expect("the message was added to a level")
            .skip_to_number(number.next());
        self.remove(number);
        number
    }

    /// Whether no message has this number yet, and it is among the `len` numbers that start at the
    /// first never delivered message of its priority. [`ReadyMessages::skip_unassigned_seqs`] would
    /// skip such a number, now or later.
    pub(super) fn is_seq_unassigned_within(&self, number: MessageNumber, len: u32) -> bool {
        self.level_of(number)
            .is_some_and(|level| level.unassigned_seqs_within(len).contains(&number))
    }

    /// Skips the message numbers that a failed leader may have given to publishes that were lost
    /// with it, and returns them. For each priority, these are the unused ones among the `len`
    /// numbers from its first undelivered message on.
    pub(super) fn skip_unassigned_seqs(&mut self, len: u32) -> Vec<Range<MessageNumber>> {
        let mut skipped = Vec::new();
        for level in std::iter::once(&mut self.default_level).chain(self.other_levels.values_mut())
        {
            let unused = level.unassigned_seqs_within(len);
            if !unused.is_empty() {
                level.skip_to_number(unused.end);
                skipped.push(unused);
            }
        }
        skipped
    }

    /// Removes and returns the next message: the one with the lowest number in the highest
    /// priority.
    #[inline]
    pub(super) fn pop(&mut self) -> Option<(MessageNumber, QueuedMessage)> {
        let (number, message) = if self.other_levels.is_empty() {
            self.default_level.pop()?
        } else {
            self.pop_highest_priority()?
        };
        self.len -= 1;
        self.payload_bytes -= u64::from(message.log_ref.len);
        Some((number, message))
    }

    /// Removes and returns the next message of the highest priority other than the default one.
    pub(super) fn pop_non_default_priority(&mut self) -> Option<(MessageNumber, QueuedMessage)> {
        let (number, message) = self
            .other_levels
            .values_mut()
            .rev()
            .find_map(PriorityLevel::pop)?;
        self.len -= 1;
        self.payload_bytes -= u64::from(message.log_ref.len);
        Some((number, message))
    }

    /// Moves all messages of the default priority to the sparse part, where they can be taken and
    /// requeued in any order.
    pub(super) fn make_default_level_sparse(&mut self) {
        self.default_level
            .skip_to_number(self.default_level.next_number);
    }

    /// The lowest number in the sparse part of the default priority.
    pub(super) fn first_sparse_number(&self) -> Option<MessageNumber> {
        self.default_level
            .sparse_messages()
            .next()
            .map(|(number, _)| number)
    }

    /// Takes the first message of the highest priority that has one. Does not update `len` and
    /// `bytes`.
    fn pop_highest_priority(&mut self) -> Option<(MessageNumber, QueuedMessage)> {
        let highest = self
            .other_levels
            .iter_mut()
            .rev()
            .find(|(_, level)| level.len() > 0);
        match highest {
            Some((priority, level))
                if *priority > self.default_priority || self.default_level.len() == 0 =>
            {
                level.pop()
            }
            _ => self.default_level.pop(),
        }
    }

    /// Removes and returns the message with this number, from any position.
    pub(super) fn remove(&mut self, number: MessageNumber) -> Option<QueuedMessage> {
        let message = self.level_of_mut(number)?.remove(number)?;
        self.len -= 1;
        self.payload_bytes -= u64::from(message.log_ref.len);
        Some(message)
    }

    /// Returns a message that was taken before to its original position.
    pub(super) fn requeue(&mut self, number: MessageNumber, message: QueuedMessage) {
        let level = self
            .level_of_mut(number)
            .expect("a message came from a level");
        assert!(
            number < level.first_dense_number(),
            "message {number} was never taken"
        );
        let before = level.sparse.len();
        level.sparse.insert(number, message);
        assert!(
            level.sparse.len() > before,
            "message {number} was ready already"
        );
        self.len += 1;
        self.payload_bytes += u64::from(message.log_ref.len);
    }

    /// Returns a message that was taken or removed before to its original position, even if that is
    /// among the messages that were never delivered.
    pub(super) fn put_back(&mut self, number: MessageNumber, message: QueuedMessage) {
        let level = self
            .level_of_mut(number)
            .expect("a message came from a level");
        let Some(position) = level.dense_position(number) else {
            self.requeue(number, message);
            return;
        };
        level.dense.replace_tombstone(position, message.log_ref);
        self.len += 1;
        self.payload_bytes += u64::from(message.log_ref.len);
    }

    /// Removes all messages. The numbering continues.
    pub(super) fn clear(&mut self) {
        self.len = 0;
        self.payload_bytes = 0;
        for level in std::iter::once(&mut self.default_level).chain(self.other_levels.values_mut())
        {
            *level = PriorityLevel::new(level.next_number);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Total size of the messages' publish payloads, in bytes.
    pub(super) fn payload_bytes(&self) -> u64 {
        self.payload_bytes
    }

    pub(super) fn get(&self, number: MessageNumber) -> Option<QueuedMessage> {
        self.level_of(number)?.get(number)
    }

    pub(super) fn contains(&self, number: MessageNumber) -> bool {
        self.get(number).is_some()
    }

    /// Whether the message with this number could have been delivered: it was published, and is not
    /// in the dense (never delivered) part of its priority.
    pub(super) fn may_have_been_delivered(&self, number: MessageNumber) -> bool {
        self.level_of(number)
            .is_some_and(|level| number < level.first_dense_number())
    }

    /// Whether this can be a message number: its highest byte names a priority level that this
    /// queue has, and the rest, which counts that level's messages from 1, is not 0.
    pub(super) fn is_valid_number(&self, number: MessageNumber) -> bool {
        number.get() & !(0xFF << PRIORITY_SHIFT) != 0 && self.level_of(number).is_some()
    }

    /// All messages with their numbers: ascending within each priority, but the priorities are not
    /// in order.
    pub(super) fn log_refs(&self) -> impl Iterator<Item = (MessageNumber, LogRef)> {
        self.levels()
            .flat_map(|(_, level)| level.messages_from(MessageNumber::MIN))
            .map(|(number, message)| (number, message.log_ref))
    }

    /// The log entries that hold the messages, as `(log index, number of log_refs)`. An index may
    /// repeat.
    pub(super) fn message_counts_by_entry(&self) -> impl Iterator<Item = (u64, u32)> {
        let sparse = self
            .levels()
            .flat_map(|(_, level)| level.sparse_messages())
            .map(|(_, message)| (message.log_ref.index, 1));
        sparse.chain(
            self.levels()
                .flat_map(|(_, level)| level.dense.message_counts_by_entry()),
        )
    }

    /// The messages with this number or a higher one, ascending.
    pub(super) fn messages_from(
        &self,
        from: MessageNumber,
    ) -> impl Iterator<Item = (MessageNumber, QueuedMessage)> {
        let mut levels: Vec<&PriorityLevel> = self.levels().map(|(_, level)| level).collect();
        levels.sort_by_key(|level| level.next_number);
        levels
            .into_iter()
            .flat_map(move |level| level.messages_from(from))
    }

    /// The number that the next published message with the default priority gets.
    pub(super) fn next_number(&self) -> MessageNumber {
        self.default_level.next_number
    }

    /// The first message of each priority.
    pub(super) fn first_of_each_priority(&self) -> impl Iterator<Item = LogRef> {
        self.levels().filter_map(|(_, level)| {
            let sparse = level
                .sparse_messages()
                .next()
                .map(|(_, message)| message.log_ref);
            sparse.or_else(|| level.dense.get(0))
        })
    }

    /// The messages whose log entries have this index or a higher one.
    pub(super) fn log_refs_from_index(&self, index: u64) -> impl Iterator<Item = LogRef> {
        self.levels().flat_map(move |(_, level)| {
            let sparse = level.sparse_messages().map(|(_, message)| message.log_ref);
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
    pub(super) fn memory_bytes(&self) -> usize {
        self.levels()
            .map(|(_, level)| {
                size_of::<PriorityLevel>()
                    + level.sparse.memory_bytes()
                    + level.dense.memory_bytes()
            })
            .sum()
    }

    /// The ready messages of each priority: the default priority first, then ascending.
    pub(super) fn levels(&self) -> impl Iterator<Item = (u8, &PriorityLevel)> {
        let others = self
            .other_levels
            .iter()
            .map(|(priority, level)| (*priority, level));
        std::iter::once((self.default_priority, &self.default_level)).chain(others)
    }

    /// Starts to restore the ready messages of one priority from a snapshot. `dense_first` is the
    /// number at which its dense part starts: the consecutively numbered messages that were never
    /// delivered.
    ///
    /// # Errors
    ///
    /// If this number does not belong to the priority, if the default priority does not come first,
    /// or if another priority exists already.
    pub(super) fn restore_level(
        &mut self,
        priority: u8,
        dense_first: MessageNumber,
    ) -> Result<(), Error> {
        const SNAPSHOT_PART: &str = "numbers";
        // Half of a level's numbers must be left, so that they never run into the next level.
        let count_in_level = dense_first
            .get()
            .saturating_sub(self.number_prefix(priority));
        ensure_valid(
            (1..1 << (PRIORITY_SHIFT - 1)).contains(&count_in_level),
            SNAPSHOT_PART,
        )?;

        let level = PriorityLevel::new(dense_first);
        if priority == self.default_priority {
            self.default_level = level;
            ensure_valid(self.is_empty(), SNAPSHOT_PART)
        } else {
            let duplicate = self.other_levels.insert(priority, level);
            ensure_valid(duplicate.is_none(), SNAPSHOT_PART)
        }
    }

    /// Reads the never delivered messages of one priority from a snapshot, as run-length encoded
    /// chunks up to `next_number`.
    ///
    /// # Errors
    ///
    /// If the chunks do not fit together, or have too many tombstones.
    pub(super) fn restore_dense(
        &mut self,
        priority: u8,
        next_number: MessageNumber,
        input: &mut Reader<'_>,
    ) -> Result<(), Error> {
        const SNAPSHOT_PART: &str = "entry";
        let level = self.level_of_mut(MessageNumber(self.number_prefix(priority)));
        let level = level.ok_or(Error::Invalid(SNAPSHOT_PART))?;

        let mut last_index = 0;
        let mut bytes = 0;
        while level.next_number < next_number {
            let packed = input.take().map_err(|_| Error::Invalid(SNAPSHOT_PART))?;
            let chunk = level
                .dense
                .restore_chunk(level.next_number, packed, &mut last_index);
            let chunk = chunk.ok_or(Error::Invalid(SNAPSHOT_PART))?;
            level.next_number = level.next_number.plus(chunk.position_count as u64);
            bytes += chunk.payload_bytes;
        }
        ensure_valid(level.next_number == next_number, SNAPSHOT_PART)?;
        ensure_valid(!level.dense.is_mostly_tombstones(), SNAPSHOT_PART)?;

        let len = level.dense.len();
        self.len += len;
        self.payload_bytes += bytes;
        Ok(())
    }
}
