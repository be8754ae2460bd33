//! The interface through which a replica or a transient queue uses its machine, whatever its kind.
//!
//! A *protocol's store* is a hidden queue with its own state machine, such as the one that keeps
//! MQTT sessions. A log entry is *live* while it holds a message that is still needed.

use std::any::Any;
use std::mem::size_of;
use std::ops::Range;

use bytes::Bytes;
use warren_proto::machine::{Machine, Meta, RestoreError, VersionAndTime};
use warren_proto::queue;
use warren_proto::record::{SessionId, decode_batches};

use super::{
    Base, Config, Effect, LogEntry, LogRef, MachineRules, MessageBalance, RepeatCause, ScanDepth,
    ScannedStats, Stats, commands, entries, loss, merge_ranges, sessions, snapshot,
};

/// While message groups block all ready messages, up to this many of them are not subtracted from
/// the consumers' spare capacity. So the queue keeps asking for more messages, because ones with
/// other keys could go to the idle consumers.
const BLOCKED_MESSAGES_IGNORED_MAX: u64 = 1_000;
/// The approximate size of a de-duplication key in a snapshot, in bytes.
const SNAPSHOT_BYTES_PER_KEY: u64 = 24;

/// A boxed state machine of any kind: that of a queue, of a stream, or of a protocol's store such
/// as MQTT's.
pub type AnyMachine = Box<dyn MessageMachine>;

/// A complete queue state machine: the [`MachineRules`] of its kind together with the code that all
/// kinds share. Every type that implements `MachineRules` and `Clone` implements this trait.
pub trait MessageMachine: MachineRules {
    /// Creates an empty machine with the settings from the queue's declaration.
    fn new(config: Config) -> Self
    where
        Self: Sized,
    {
        Self::from_base(Base::new(config))
    }

    /// Restores the state that [`MessageMachine::snapshot`] has encoded. Log entries that
    /// [`MessageMachine::take_freed_entries`] had not returned yet are not part of a snapshot.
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
    fn restore_as_same_kind(&self, chunks: &[Bytes]) -> Result<AnyMachine, RestoreError>;

    /// Clones the machine into a box.
    fn clone_boxed(&self) -> AnyMachine;

    /// Encodes the whole state, in chunks of at most 1 MiB.
    fn snapshot(&self) -> Vec<Bytes> {
        snapshot::encode_machine(self)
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
    fn apply_damaged_entry(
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
    fn answer_without_log(
        &self,
        session: SessionId,
        read: &queue::Read,
        time_ms: u64,
    ) -> Option<queue::Stats> {
        let base = self.base();
        let state = self.delivery_state();
        if base.is_deleted || base.salvage_start_index.is_some() || !state.may_answer_without_log {
            return None;
        }

        let lacks_earlier_commands = base.last_applied_seq(session) < read.after;
        if lacks_earlier_commands {
            return None;
        }
        let deadline = self.next_deadline_ms();
        let has_due_work = deadline.is_some_and(|due_ms| due_ms <= time_ms + 1);
        let would_take_message = read.is_get && state.backlog_len > 0;
        if has_due_work || would_take_message {
            return None;
        }
        Some(commands::ready_and_consumer_counts(self))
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
    fn answer_resync(&self, request: &queue::Resync, out: &mut Vec<Effect>) {
        sessions::answer_resync(self, request, out);
    }

    /// Appends the effects that a replica has to carry out when it becomes the leader, even if the
    /// previous leader has already done so.
    fn push_new_leader_effects(&self, out: &mut Vec<Effect>) {
        if self.base().is_deleted {
            out.push(Effect::QueueDeleted);
        }
        self.repeat_notices(RepeatCause::NewLeader, out);
    }

    /// How many messages wait for a consumer with credit.
    #[inline]
    fn backlog_len(&self) -> u64 {
        self.delivery_state().backlog_len
    }

    /// How many more messages the consumers could take at once, after subtracting the messages that
    /// already wait for them. The consumers of a paused queue can take none.
    fn spare_consumer_capacity(&self) -> u64 {
        if self.base().config.is_paused {
            return 0;
        }
        let state = self.delivery_state();
        let held_up = if state.is_blocked_by_groups {
            BLOCKED_MESSAGES_IGNORED_MAX
        } else {
            0
        };
        let available = state.backlog_len.saturating_sub(held_up);
        self.base()
            .consumers
            .remaining_capacity()
            .saturating_sub(available)
    }

    /// Where the oldest message is in the log, approximately. Does not iterate over the messages.
    fn approximate_oldest_message(&self) -> Option<LogRef> {
        self.scan_messages(ScanDepth::HeadsOnly).oldest_message
    }

    /// The statistics that need a pass over the messages. `first_cached_index` is the index of the
    /// first log entry that is in memory.
    fn scanned_stats(&self, first_cached_index: u64) -> ScannedStats {
        self.scan_messages(ScanDepth::All { first_cached_index })
    }

    /// Whether the log entry at `index` holds a message that is still in the queue, or in a backup
    /// snapshot.
    #[inline]
    fn is_entry_live(&self, index: u64) -> bool {
        self.has_messages_in_entry(index) || self.base().is_in_backup(index)
    }

    /// The indexes of the log entries that hold a message of the queue or of a backup snapshot,
    /// ascending.
    fn live_entry_ranges(&self) -> Vec<Range<u64>> {
        let mut ranges = self.entries_with_messages();
        for snapshot in self.base().backup_snapshots.values() {
            ranges.extend(snapshot.machine.entries_with_messages());
        }
        ranges.sort_by_key(|range| range.start);
        merge_ranges(ranges.into_iter())
    }

    /// Appends the indexes of the log entries whose last message was removed since the previous
    /// call, each once.
    #[inline]
    fn take_freed_entries(&mut self, out: &mut Vec<u64>) {
        self.base_mut().take_freed_entries(out);
    }

    /// Whether the queue or a backup snapshot has a message in the byte ranges `holes` of the log
    /// entry at `index`. Looks at all messages.
    fn has_messages_in_holes(&self, index: u64, holes: &[Range<usize>]) -> bool {
        loss::has_messages_in_holes(self, index, holes)
    }

    /// The current counts of messages, consumers and sessions, and the event totals.
    fn stats(&self) -> Stats {
        let base = self.base();
        Stats {
            dead_letter_count: base.dead_letter_count(),
            dead_letter_bytes: base.dead_letters.payload_bytes(),
            consumer_count: base.consumers.visible_count() as u64,
            session_count: base.session_slots.len() as u64,
            is_deleted: base.is_deleted,
            totals: base.totals,
            ..self.message_stats()
        }
    }

    /// Accounts for every message that the queue has ever taken in: how many are waiting,
    /// unsettled, dead-lettered or removed.
    fn message_balance(&self) -> MessageBalance {
        let base = self.base();
        let contents = self.message_stats();
        MessageBalance {
            taken_in: base
                .totals
                .published
                .saturating_add(base.totals.dropped_or_dead_on_arrival),
            waiting: contents.ready_and_delayed_count(),
            unsettled: contents.unacked_count,
            on_its_way: base.dead_letter_count(),
            gone: base.totals.removed,
        }
    }

    /// The approximate size of the messages in the log plus that of a snapshot, in bytes.
    fn log_bytes(&self) -> u64 {
        let base = self.base();
        let key_bytes = base.deduplication_caches.key_count() as u64 * SNAPSHOT_BYTES_PER_KEY;
        self.stats().log_bytes()
            + base.dead_letters.payload_bytes()
            + key_bytes
            + self.snapshot_bytes()
    }

    /// Approximate memory use in bytes. Cheap: does not iterate over the messages.
    fn memory_bytes(&self) -> usize {
        size_of::<Base>() + self.base().memory_bytes() + self.memory_bytes_without_base()
    }
}

impl<M: MachineRules + Clone> MessageMachine for M {
    fn restore(config: Config, chunks: &[Bytes]) -> Result<Self, RestoreError> {
        snapshot::decode_machine(config, chunks)
    }

    fn restore_as_same_kind(&self, chunks: &[Bytes]) -> Result<AnyMachine, RestoreError> {
        let machine = Self::restore(self.base().declared_config.clone(), chunks)?;
        Ok(Box::new(machine))
    }

    fn clone_boxed(&self) -> AnyMachine {
        Box::new(self.clone())
    }

    fn apply(&mut self, meta: &Meta, payload: &[u8], out: &mut Vec<Effect>) {
        self.begin_entry(&LogEntry::intact(meta, payload), out);
        entries::apply_batches(self, meta.index, decode_batches(payload), out);
        entries::finish_and_check_entry(self, meta.index, payload);
    }

    fn apply_damaged_entry(
        &mut self,
        meta: &Meta,
        payload: &[u8],
        holes: &[Range<usize>],
        out: &mut Vec<Effect>,
    ) {
        loss::apply_damaged_entry(self, meta, payload, holes, out);
    }
}

impl dyn MessageMachine {
    /// Downcasts the machine to its concrete type, for the code that has created it.
    ///
    /// # Panics
    ///
    /// If the machine is not an `M`.
    #[inline]
    pub fn expect_kind<M: MachineRules>(&self) -> &M {
        (self as &dyn Any)
            .downcast_ref()
            .expect("a machine is only asked by its own code")
    }

    /// Downcasts the machine to its concrete type, mutably.
    ///
    /// # Panics
    ///
    /// If the machine is not an `M`.
    pub fn expect_kind_mut<M: MachineRules>(&mut self) -> &mut M {
        (self as &mut dyn Any)
            .downcast_mut()
            .expect("a machine is only asked by its own code")
    }
}

impl Clone for AnyMachine {
    fn clone(&self) -> Self {
        self.clone_boxed()
    }
}

impl Machine for AnyMachine {
    type Effect = Effect;

    #[inline]
    fn apply(&mut self, meta: &Meta, payload: &[u8], out: &mut Vec<Effect>) {
        (**self).apply(meta, payload, out);
    }

    fn apply_lost_entry(&mut self, index: u64) {
        self.base_mut().record_lost_entry_and_salvage(index);
    }

    fn apply_damaged_entry(
        &mut self,
        meta: &Meta,
        payload: &[u8],
        holes: &[Range<usize>],
        out: &mut Vec<Effect>,
    ) {
        (**self).apply_damaged_entry(meta, payload, holes, out);
    }

    fn snapshot(&self) -> Vec<Bytes> {
        (**self).snapshot()
    }

    fn restore(&mut self, chunks: &[Bytes]) -> Result<(), RestoreError> {
        *self = self.restore_as_same_kind(chunks)?;
        Ok(())
    }

    #[inline]
    fn version_and_time(&self) -> VersionAndTime {
        self.base().stamp()
    }

    #[inline]
    fn is_live(&self, index: u64) -> bool {
        (**self).is_entry_live(index)
    }

    fn has_recorded_loss_of(&self, index: u64) -> bool {
        (**self).is_entry_marked_lost(index)
    }

    fn live_index_ranges(&self) -> Vec<Range<u64>> {
        (**self).live_entry_ranges()
    }

    fn live_bytes(&self) -> u64 {
        self.log_bytes()
    }

    #[inline]
    fn take_freed_indexes(&mut self, out: &mut Vec<u64>) {
        (**self).take_freed_entries(out);
    }

    fn take_snapshot_request(&mut self) -> bool {
        self.base_mut().take_snapshot_request()
    }
}
