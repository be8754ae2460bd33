//! The interface through which a replica or a transient queue uses its machine, whatever its kind.
//!
//! A *protocol's store* is a hidden queue with its own state machine, such as the one that keeps
//! MQTT sessions. A log entry is *live* while it holds a message that is still needed.

use std::any::Any;
use std::mem::size_of;
use std::ops::Range;

use bytes::Bytes;
use warren_proto::machine::{Machine, Meta, RestoreError, Stamp};
use warren_proto::queue;
use warren_proto::record::{SessionId, batches};

use super::{
    Balance, Base, Config, Details, Effect, LogEntry, LogRef, RepeatCause, Rules, Scan, Stats,
    commands, entries, loss, merge_ranges, sessions, snapshot,
};

/// How many messages may be blocked by their message groups before they reduce the consumers'
/// demand that the queue reports. Below this number, the queue still asks for messages, because
/// ones with other keys could go to the idle consumers.
const HELD_UP_MAX: u64 = 1_000;
/// The approximate size of a de-duplication key in a snapshot, in bytes.
const KEY_SNAPSHOT_BYTES: u64 = 24;

/// A boxed state machine of any kind: that of a queue, of a stream, or of a protocol's store such
/// as MQTT's.
pub type AnyMachine = Box<dyn MessageMachine>;

/// A complete queue state machine: the [`Rules`] of its kind together with the code that all kinds
/// share. Every type that implements `Rules` and `Clone` implements this trait.
pub trait MessageMachine: Rules {
    /// Creates an empty machine with the settings from the queue's declaration.
    fn new(config: Config) -> Self
    where
        Self: Sized,
    {
        Self::from_base(Base::new(config))
    }

    /// Restores the state that [`MessageMachine::snapshot`] has encoded. Log entries that
    /// [`MessageMachine::take_freed`] had not returned yet are not part of a snapshot.
    ///
    /// # Errors
    ///
    /// If the snapshot is damaged, or has a format version that this build cannot read.
    fn restore(config: Config, chunks: &[Bytes]) -> Result<Self, RestoreError>
    where
        Self: Sized;

    /// Restores a snapshot into a new machine of the same kind and declaration as this one.
    ///
    /// # Errors
    ///
    /// If the snapshot is damaged, or has a format version that this build cannot read.
    fn restored(&self, chunks: &[Bytes]) -> Result<AnyMachine, RestoreError>;

    /// Clones the machine into a box.
    fn boxed(&self) -> AnyMachine;

    /// Encodes the whole state, in chunks of at most 1 MiB.
    fn snapshot(&self) -> Vec<Bytes> {
        snapshot::write(self)
    }

    /// Applies one log entry and appends to `out` what the leader has to do. Must be called once
    /// for each index, in ascending order from 1.
    ///
    /// Accepts any bytes. If a batch cannot be decoded, the machine ignores the rest of the entry,
    /// so that all replicas do the same.
    fn apply(&mut self, meta: &Meta, payload: &[u8], out: &mut Vec<Effect>);

    /// Applies the intact parts of a log entry whose byte ranges in `holes` are lost. From then on
    /// the machine *salvages* the log, and ignores most commands other than publishes: see
    /// [`loss`].
    fn apply_partial(
        &mut self,
        meta: &Meta,
        payload: &[u8],
        holes: &[Range<usize>],
        out: &mut Vec<Effect>,
    );

    /// Answers a session's request for counts, or its basic.get on an empty queue, without writing
    /// a log entry. `time_ms` is the Raft group's time. Returns `None` if the request has to go
    /// through the log as a command, because it would change the queue or could get another answer
    /// there.
    fn read(&self, session: SessionId, read: &queue::Read, time_ms: u64) -> Option<queue::Stats> {
        let base = self.base();
        let state = self.delivery_state();
        if base.ended || base.salvage_since.is_some() || !state.allows_reads {
            return None;
        }

        let lacks_earlier_commands = base.last_seq(session) < read.after;
        if lacks_earlier_commands {
            return None;
        }
        let deadline = self.next_deadline();
        let has_due_work = deadline.is_some_and(|due_ms| due_ms <= time_ms + 1);
        let would_take_message = read.is_get && state.backlog > 0;
        if has_due_work || would_take_message {
            return None;
        }
        Some(commands::counts(self))
    }

    /// Repeats what a session may have missed: the unacked deliveries of each named consumer from
    /// the given delivery number on, in order, and the replies to all its unacked basic.gets. Also
    /// repeats the answers to credit updates, and the notice that more messages are ready than a
    /// consumer's share of the channel's prefetch limit lets through. Ends with a `Resynced` reply
    /// if the request has a number.
    ///
    /// Each named consumer that does not exist here is reported as timed out. The session ignores
    /// this for consumers that it has cancelled itself or that are still starting. If the session
    /// itself is unknown here, this applies to all its consumers: the queue was told that the
    /// session had ended, or a forced recovery has lost it. A session that was ended with its node
    /// is told to close instead.
    fn resync(&self, request: &queue::Resync, out: &mut Vec<Effect>) {
        sessions::resync(self, request, out);
    }

    /// Appends the effects that a replica has to carry out when it becomes the leader, even if the
    /// previous leader has already done so.
    fn entered_leader(&self, out: &mut Vec<Effect>) {
        if self.base().ended {
            out.push(Effect::QueueEnded);
        }
        self.repeat_notices(RepeatCause::NewLeader, out);
    }

    /// How many messages wait for a consumer with credit.
    #[inline]
    fn backlog(&self) -> u64 {
        self.delivery_state().backlog
    }

    /// How many messages the consumers could take at once, beyond those that already wait.
    fn demand(&self) -> u64 {
        let state = self.delivery_state();
        let held_up = if state.is_held_up { HELD_UP_MAX } else { 0 };
        let available = state.backlog.saturating_sub(held_up);
        self.base().consumers.demand().saturating_sub(available)
    }

    /// Where the oldest message is in the log, approximately. Does not iterate over the messages.
    fn approximate_head(&self) -> Option<LogRef> {
        self.scan_messages(Scan::Heads).head
    }

    /// The statistics that need a pass over the messages. `cached_from` is the index of the first
    /// log entry that is in memory.
    fn details(&self, cached_from: u64) -> Details {
        self.scan_messages(Scan::All { cached_from })
    }

    /// Whether the log entry at `index` holds a message that is still in the queue, or in a backup
    /// snapshot.
    #[inline]
    fn is_live(&self, index: u64) -> bool {
        self.holds(index) || self.base().is_in_backup(index)
    }

    /// The indexes of the log entries that hold a message of the queue or of a backup snapshot,
    /// ascending.
    fn live(&self) -> Vec<Range<u64>> {
        let mut ranges = self.held_entries();
        for snapshot in self.base().backups.values() {
            ranges.extend(snapshot.queue.held_entries());
        }
        ranges.sort_by_key(|range| range.start);
        merge_ranges(ranges.into_iter())
    }

    /// Appends the indexes of the log entries whose last message was removed since the previous
    /// call, each once.
    #[inline]
    fn take_freed(&mut self, out: &mut Vec<u64>) {
        self.base_mut().take_freed(out);
    }

    /// Whether the queue or a backup snapshot has a message in the byte ranges `holes` of the log
    /// entry at `index`. Looks at all messages.
    fn has_messages_in(&self, index: u64, holes: &[Range<usize>]) -> bool {
        loss::has_messages_in(self, index, holes)
    }

    /// The current counts of messages, consumers and sessions, and the event totals.
    fn stats(&self) -> Stats {
        let base = self.base();
        Stats {
            dead_letters: base.dead_letters_len(),
            dead_letter_bytes: base.dead_letters.bytes(),
            consumers: base.consumers.len() as u64,
            sessions: base.session_slots.len() as u64,
            ended: base.ended,
            totals: base.totals,
            ..self.contents()
        }
    }

    /// The counts that show where every message that the queue has ever taken in is now: waiting,
    /// unsettled, dead-lettered or gone.
    fn balance(&self) -> Balance {
        let base = self.base();
        let contents = self.contents();
        Balance {
            taken_in: base.totals.published.saturating_add(base.totals.diverted),
            waiting: contents.waiting(),
            unsettled: contents.unacked,
            on_its_way: base.dead_letters_len(),
            gone: base.totals.gone,
        }
    }

    /// The approximate size of the messages in the log plus that of a snapshot, in bytes.
    fn log_bytes(&self) -> u64 {
        let base = self.base();
        let key_bytes = base.recent_keys.len() as u64 * KEY_SNAPSHOT_BYTES;
        self.stats().log_bytes() + base.dead_letters.bytes() + key_bytes + self.snapshot_bytes()
    }

    /// Approximate memory use in bytes. Cheap: does not iterate over the messages.
    fn memory(&self) -> usize {
        size_of::<Base>() + self.base().memory() + self.own_memory()
    }
}

impl<M: Rules + Clone> MessageMachine for M {
    fn restore(config: Config, chunks: &[Bytes]) -> Result<Self, RestoreError> {
        snapshot::read(config, chunks)
    }

    fn restored(&self, chunks: &[Bytes]) -> Result<AnyMachine, RestoreError> {
        let machine = Self::restore(self.base().declared.clone(), chunks)?;
        Ok(Box::new(machine))
    }

    fn boxed(&self) -> AnyMachine {
        Box::new(self.clone())
    }

    fn apply(&mut self, meta: &Meta, payload: &[u8], out: &mut Vec<Effect>) {
        self.open_entry(&LogEntry::intact(meta, payload), out);
        entries::apply_batches(self, meta.index, batches(payload), out);
        entries::close(self, meta.index, payload);
    }

    fn apply_partial(
        &mut self,
        meta: &Meta,
        payload: &[u8],
        holes: &[Range<usize>],
        out: &mut Vec<Effect>,
    ) {
        loss::apply_partial(self, meta, payload, holes, out);
    }
}

impl dyn MessageMachine {
    /// Downcasts the machine to its concrete type, for the code that has created it.
    ///
    /// # Panics
    ///
    /// If the machine is not an `M`.
    #[inline]
    pub fn expect<M: Rules>(&self) -> &M {
        (self as &dyn Any)
            .downcast_ref()
            .expect("a machine is only asked by its own code")
    }

    /// Downcasts the machine to its concrete type, mutably.
    ///
    /// # Panics
    ///
    /// If the machine is not an `M`.
    pub fn expect_mut<M: Rules>(&mut self) -> &mut M {
        (self as &mut dyn Any)
            .downcast_mut()
            .expect("a machine is only asked by its own code")
    }
}

impl Clone for AnyMachine {
    fn clone(&self) -> Self {
        self.boxed()
    }
}

impl Machine for AnyMachine {
    type Effect = Effect;

    #[inline]
    fn apply(&mut self, meta: &Meta, payload: &[u8], out: &mut Vec<Effect>) {
        (**self).apply(meta, payload, out);
    }

    fn apply_lost(&mut self, index: u64) {
        self.base_mut().apply_lost(index);
    }

    fn apply_partial(
        &mut self,
        meta: &Meta,
        payload: &[u8],
        holes: &[Range<usize>],
        out: &mut Vec<Effect>,
    ) {
        (**self).apply_partial(meta, payload, holes, out);
    }

    fn snapshot(&self) -> Vec<Bytes> {
        (**self).snapshot()
    }

    fn restore(&mut self, chunks: &[Bytes]) -> Result<(), RestoreError> {
        *self = self.restored(chunks)?;
        Ok(())
    }

    #[inline]
    fn stamp(&self) -> Stamp {
        self.base().stamp()
    }

    #[inline]
    fn is_live(&self, index: u64) -> bool {
        (**self).is_live(index)
    }

    fn live(&self) -> Vec<Range<u64>> {
        (**self).live()
    }

    fn live_bytes(&self) -> u64 {
        self.log_bytes()
    }

    #[inline]
    fn take_freed(&mut self, out: &mut Vec<u64>) {
        (**self).take_freed(out);
    }
}
