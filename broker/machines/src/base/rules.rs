//! The trait that each kind of state machine implements: a queue, a stream, or a protocol's store
//! such as MQTT's.
//!
//! A command that only one machine knows needs no method here: that machine matches it in its
//! [`MachineRules::apply_command`] or [`MachineRules::apply_system_command`], and leaves all others
//! to the shared code.
//!
//! A *call* is a command whose request only one kind of machine understands. A *tick* is a command
//! that only advances the time. A *notice* is a message to a session that answers no command.

use std::any::Any;
use std::fmt::Debug;
use std::ops::Range;

use warren_proto::MessageNumber;
use warren_proto::machine::Meta;
use warren_proto::queue;
use warren_proto::record::{Command, Outcome, SessionId, Speculation, StoredMessage};

use super::backup::BackupReader;
use super::loss::LostData;
use super::snapshot::{self, Reader, SlotPositions, Writer};
use super::{
    AnyMachine, Base, Config, ConsumerRow, ConsumerSlot, Effect, ListedMessage, LogRef,
    QueueProgress, ScanDepth, ScannedStats, SessionSlot, SilentWorker, Stats,
    apply_shared_system_command, commands, merge_ranges,
};

/// The behaviour that differs between the kinds of queue state machine.
/// [`MessageMachine`](super::MessageMachine) calls these methods, and does everything that all
/// machines have in common.
///
/// The defaults suit a machine that delivers no message to a consumer itself, and counts its
/// messages in [`Base::live_entries`]. Every method that changes the machine must be deterministic.
///
/// A `slot` is a session's slot in the [`Base`], `seq` is the sequence number of its command, and
/// the effects for the leader are appended to `out`.
#[allow(unused_variables, reason = "the defaults ignore what the others need")]
pub trait MachineRules: Any + Debug + Send + Sync {
    /// Creates a machine without messages on this base.
    fn from_base(base: Base) -> Self
    where
        Self: Sized;

    /// The state that all machines have.
    fn base(&self) -> &Base;

    /// Mutable access to the state that all machines have.
    fn base_mut(&mut self) -> &mut Base;

    // Entries and time.

    /// Begins to apply a log entry. Must call [`Base::begin_entry`], and then handle the timers
    /// that are due at the entry's time, such as message expiry.
    fn begin_entry(&mut self, entry: &LogEntry<'_>, out: &mut Vec<Effect>) {
        self.base_mut().begin_entry(entry.meta);
    }

    /// Finishes the log entry at `index`, after all its commands are applied.
    fn finish_entry(&mut self, index: u64, payload: &[u8]) {}

    /// When the machine next has something to do on its own, in milliseconds since 1970. The leader
    /// has to write an entry then, if necessary one that only holds [`Command::Tick`].
    fn next_deadline_ms(&self) -> Option<u64> {
        None
    }

    /// Whether the Raft group's time may jump forward, to catch up with the cluster's time, without
    /// making anything expire too early.
    fn may_time_jump_forward(&self) -> bool {
        self.next_deadline_ms().is_none() && self.base().has_no_time_dependent_state()
    }

    /// Which commands, and how many bytes, the leader may put into its next log entry at the time
    /// `now_ms`. `reads_messages` returns whether any command that waits to be proposed depends on
    /// the ready messages.
    fn next_entry_limits(&self, now_ms: u64, reads_messages: &dyn Fn() -> bool) -> NextEntryLimits {
        NextEntryLimits::DEFAULT
    }

    // Commands.

    /// Accepts or refuses a message that a session has published.
    fn publish(
        &mut self,
        slot: SessionSlot,
        message: &ArrivingMessage<'_>,
        out: &mut Vec<Effect>,
    ) -> CommandVerdict;

    /// Accepts or refuses a message from a backup.
    fn restore_message(
        &mut self,
        message: &ArrivingMessage<'_>,
        state: &queue::Restore,
    ) -> CommandVerdict {
        CommandVerdict::Refused
    }

    /// Applies and answers a [`Command::Call`]: a request that only this kind of machine
    /// understands. `slot` is `None` if the leader itself has sent the call, and not a session.
    ///
    /// # Errors
    ///
    /// If the request cannot be decoded, or its sender must not send it.
    fn apply_call(
        &mut self,
        slot: Option<SessionSlot>,
        seq: u64,
        request: &[u8],
        message: Option<&ArrivingMessage<'_>>,
        out: &mut Vec<Effect>,
    ) -> Result<CommandVerdict, MalformedCommand>;

    /// Applies a session's command other than a publish, a restored message or a call. The default
    /// knows the commands that all machines share.
    ///
    /// # Errors
    ///
    /// If a session must not send this command. Nothing has changed then.
    fn apply_command(
        &mut self,
        slot: SessionSlot,
        seq: u64,
        command: Command<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<CommandVerdict, MalformedCommand>
    where
        Self: Sized,
    {
        commands::apply_shared_command(self, slot, seq, command, out)
    }

    /// Repeats the reply to a command that a session has resent although it was applied already. A
    /// machine answers its calls and its own commands, and passes the others to
    /// [`repeat_shared_reply`](super::repeat_shared_reply).
    ///
    /// # Errors
    ///
    /// If the command cannot be decoded, or a session must not send it.
    fn repeat_reply(
        &self,
        slot: SessionSlot,
        seq: u64,
        command: &Command<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), MalformedCommand>;

    /// Applies a command of the leader. A machine handles its own commands, and passes the others
    /// to [`apply_shared_system_command`].
    ///
    /// # Errors
    ///
    /// If the machine does not know the command.
    fn apply_system_command(
        &mut self,
        command: Command<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), MalformedCommand>
    where
        Self: Sized,
    {
        apply_shared_system_command(self, command, out)
    }

    /// Runs after every command, and does the work that the command has made possible, such as
    /// delivering messages.
    fn after_command(&mut self, out: &mut Vec<Effect>) {
        self.base_mut().send_credit_notices(0, false, out);
    }

    /// Adapts the machine to the new settings in `config`, just before they take effect. The base
    /// still has the old ones.
    fn prepare_for_new_config(&mut self, config: &Config) {}

    /// Drops all messages, because the queue is deleted. Returns their number.
    fn clear_messages(&mut self) -> u64;

    // Sessions and consumers.

    /// Prepares for a new consumer of a session. May change `attach` before the base stores it.
    fn prepare_consumer(&mut self, slot: SessionSlot, attach: &mut queue::Attach) {}

    /// Cancels the consumers in `consumer_slots`. `take_back` says which unsettled messages are
    /// taken back from their sessions.
    fn cancel_consumers(
        &mut self,
        consumer_slots: &[ConsumerSlot],
        take_back: ReclaimedMessages<'_>,
    ) {
        self.base_mut().consumers.cancel(consumer_slots);
    }

    /// Notes that the client of the session in `slot` has crashed. The session still has its
    /// consumers and messages, and is removed next.
    fn on_session_crashed(&mut self, slot: SessionSlot) {}

    /// Drops the machine's own state for a session that the base has just removed from `slot`.
    fn on_session_ended(&mut self, slot: SessionSlot, session: SessionId) {}

    /// Appends the notices that the session in `slot` must get again with every answer to a batch
    /// or a resync request. An example is a new leader's request to report uncommitted deliveries,
    /// until the session has answered it.
    fn repeat_session_notices(&self, slot: SessionSlot, out: &mut Vec<Effect>) {}

    /// Sends again the notices that sessions have yet to act on, because the leader has changed or
    /// they may have been lost.
    fn repeat_notices(&self, cause: RepeatCause, out: &mut Vec<Effect>) {}

    /// Repeats the deliveries that the session in `slot` has missed and asks for in `request`.
    fn repeat_missed_deliveries(
        &self,
        slot: SessionSlot,
        request: &queue::Resync,
        out: &mut Vec<Effect>,
    ) -> ResyncCoverage {
        ResyncCoverage::All
    }

    // The machine's messages.

    /// The counts and sizes of the machine's messages. The base fills in the other fields.
    fn message_stats(&self) -> Stats;

    /// How many messages wait for consumers, and whether the leader may report counts without
    /// writing a log entry.
    fn delivery_state(&self) -> DeliveryState {
        DeliveryState {
            backlog_len: 0,
            is_blocked_by_groups: false,
            may_answer_without_log: true,
        }
    }

    /// Whether the log entry at `index` holds a message that is still in the queue.
    fn has_messages_in_entry(&self, index: u64) -> bool {
        self.base().live_entries.is_live(index)
    }

    /// The indexes of the log entries that hold a message of the queue, as ascending ranges.
    fn entries_with_messages(&self) -> Vec<Range<u64>> {
        merge_ranges(self.base().live_entries.index_ranges())
    }

    // For operators.

    /// Lists at most `count` messages from the number `from` on, ascending. Leaves out those that
    /// have arrived after the log entry at `last_index`.
    fn list_messages_from(
        &self,
        from: MessageNumber,
        last_index: u64,
        count: usize,
    ) -> Vec<ListedMessage> {
        Vec::new()
    }

    /// Whether a consumer is active, and does not wait to become the single active one.
    fn is_consumer_active(&self, row: &ConsumerRow<'_>) -> bool {
        !row.is_standby
    }

    /// The range of numbers that the machine's messages may have.
    fn message_number_range(&self) -> Range<MessageNumber> {
        MessageNumber::MIN..MessageNumber::MIN
    }

    /// Computes the statistics that need a look at individual messages.
    fn scan_messages(&self, scan: ScanDepth) -> ScannedStats {
        ScannedStats::default()
    }

    /// How the machine's messages get on, in the machine's time. Does not iterate over all messages.
    fn progress(&self) -> QueueProgress {
        QueueProgress::default()
    }

    /// At most `count` workers that may hang, the longest silence first, in the machine's time.
    fn silent_workers(&self, count: usize) -> Vec<SilentWorker> {
        Vec::new()
    }

    /// The index of the log entry with the oldest ready message.
    fn oldest_ready_index(&self) -> Option<u64> {
        None
    }

    /// Approximate memory use in bytes, without the base. Cheap: does not iterate over the
    /// messages.
    fn memory_bytes_without_base(&self) -> usize;

    /// Answers an operator's question to this kind of machine. Question and answer are JSON.
    /// Returns `None` if the machine does not understand the question.
    fn answer_operator_query(&self, question: &str) -> Option<String> {
        None
    }

    // Lost log entries: see `loss.rs`.

    /// Removes the messages in a lost part of the log. The base removes the dead letters.
    fn remove_lost_data(&mut self, lost: LostData<'_>, out: &mut Vec<Effect>) {}

    /// Whether a message other than a dead letter is in these byte ranges of the log entry at
    /// `index`. May look at all messages.
    fn has_own_messages_in_holes(&self, index: u64, holes: &[Range<usize>]) -> bool {
        false
    }

    /// Whether the log entry at `index` is already recorded as lost on all replicas, although the
    /// machine's index still lists it.
    fn is_entry_marked_lost(&self, index: u64) -> bool {
        false
    }

    // Snapshots and backups.

    /// Writes all state but the base to a snapshot.
    fn write_state(&self, out: &mut Writer, positions: &SlotPositions);

    /// Reads what [`MachineRules::write_state`] has written into an empty machine, whose base
    /// already has its sessions and consumers. Must then call [`Base::finish_restore`].
    ///
    /// # Errors
    ///
    /// If the snapshot does not decode, or contradicts itself.
    fn read_state(&mut self, input: &mut Reader<'_>) -> Result<(), snapshot::Error>;

    /// The approximate size of the machine's state in a snapshot, without its messages, in bytes.
    fn snapshot_bytes(&self) -> u64 {
        0
    }

    /// Opens a backup snapshot: returns a machine on `base` with a copy of the messages.
    fn open_backup_snapshot(&self, base: Base) -> AnyMachine;

    /// Completes a backup snapshot that [`MachineRules::open_backup_snapshot`] has returned.
    fn close_backup_snapshot(&self, snapshot: &mut AnyMachine) {}

    /// The number of messages in this machine, without the dead letters. Only called on the machine
    /// of a backup snapshot.
    fn backup_message_count(&self) -> u64 {
        self.message_stats().ready_and_delayed_count()
    }

    /// Returns a reader of this machine's messages, from the start. Only called on the machine of a
    /// backup snapshot.
    fn backup_snapshot_reader(&self) -> Box<dyn BackupReader>;
}

/// The log entry that a machine begins to apply.
#[derive(Clone, Copy)]
pub struct LogEntry<'a> {
    /// The entry's index, term, time and format version.
    pub meta: &'a Meta,
    /// The entry's encoded command batches, as far as they are known. Empty if parts of the entry
    /// are lost.
    pub payload: &'a [u8],
    /// The byte ranges of the entry that no replica has; `None` if the entry is intact.
    pub lost_byte_ranges: Option<&'a [Range<usize>]>,
}

impl<'a> LogEntry<'a> {
    /// An entry of which no bytes are lost.
    #[inline]
    pub(crate) fn intact(meta: &'a Meta, payload: &'a [u8]) -> Self {
        Self {
            meta,
            payload,
            lost_byte_ranges: None,
        }
    }
}

/// A message that arrives at the queue with the log entry that is being applied.
#[derive(Clone, Copy)]
pub struct ArrivingMessage<'a> {
    /// Where the publish payload is in the log.
    pub log_ref: LogRef,
    /// The encoded publish payload.
    pub payload: &'a [u8],
    /// The decoded fields of `payload`.
    pub stored: StoredMessage<'a>,
    /// Set if the publisher allows the message to be delivered before its publish is committed.
    pub speculation: Option<Speculation>,
}

impl<'a> ArrivingMessage<'a> {
    /// Decodes the publish payload that begins at the byte `offset` of the log entry at `index`.
    #[inline]
    pub(crate) fn decode(
        index: u64,
        offset: u32,
        payload: &'a [u8],
        speculation: Option<Speculation>,
    ) -> Result<Self, MalformedCommand> {
        let len = u32::try_from(payload.len()).map_err(|_| MalformedCommand)?;
        let stored = StoredMessage::decode(payload).map_err(|_| MalformedCommand)?;
        Ok(Self {
            log_ref: LogRef { index, offset, len },
            payload,
            stored,
            speculation,
        })
    }
}

/// A machine's decision on a well-formed command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandVerdict {
    /// The command is confirmed to its session. Its message may still be dropped as a duplicate.
    Accepted,
    /// The session is told that the command was refused; a publisher gets a nack.
    Refused,
}

/// The error for a command that cannot be decoded, or that its sender must not send. The rest of
/// its batch is ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed command")]
pub struct MalformedCommand;

/// What the leader may put into its next log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NextEntryLimits {
    /// Which of the waiting commands may go into the entry.
    pub allowed_commands: AllowedCommands,
    /// The size limit for what the leader adds to the entry at once, in bytes.
    pub bytes_max: usize,
}

impl NextEntryLimits {
    /// Allows all commands, with a low size limit. That suits a machine that has to read or keep a
    /// whole entry for a single message.
    pub const DEFAULT: Self = Self {
        allowed_commands: AllowedCommands::All,
        bytes_max: 128 << 10,
    };
}

/// Which commands a leader may propose. A machine can fall behind with its own work, such as
/// expiring messages. The leader then holds commands back, and proposes entries with only a
/// [`Command::Tick`] until that work is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AllowedCommands {
    /// All commands may be proposed, because the machine is not behind with its own work.
    All,
    /// Only a `Tick` and `Call` commands. Publishes wait, and so do the commands that their
    /// sessions have sent after them.
    TickAndCalls,
    /// Only a `Tick` command; all commands of sessions wait.
    OnlyTick,
}

/// The unsettled messages that a machine takes back when it cancels consumers.
#[derive(Clone, Copy)]
pub enum ReclaimedMessages<'a> {
    /// The sessions keep their messages, and can still settle them.
    Nothing,
    /// The messages of the consumer in this slot are requeued.
    FromConsumer(ConsumerSlot),
    /// All messages of some sessions are settled, also those from a basic.get.
    FromSessions {
        /// The slots of the sessions, ascending.
        slots: &'a [SessionSlot],
        /// How the messages are settled.
        outcome: Outcome,
    },
}

/// Why a leader sends its pending notices to sessions again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepeatCause {
    /// The replica has just become the leader.
    NewLeader,
    /// The connection to another node may have lost notices.
    PossibleLoss,
}

/// Whether the leader has repeated all the deliveries that a session has asked for again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResyncCoverage {
    /// All requested deliveries were repeated.
    All,
    /// Some requested deliveries were left out because of the request's size limit.
    Partial,
}

/// What a leader has to know about the messages that wait for consumers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveryState {
    /// How many messages wait for a consumer with credit.
    pub backlog_len: u64,
    /// Whether messages are ready, but none can be delivered because each waits for others of its
    /// message group to be settled.
    pub is_blocked_by_groups: bool,
    /// Whether the leader may answer a request for counts without a log entry, because a command in
    /// the log would have the same result.
    pub may_answer_without_log: bool,
}
