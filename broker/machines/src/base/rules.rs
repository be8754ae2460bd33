//! The trait that each kind of state machine implements: a queue, a stream, or a protocol's store
//! such as MQTT's.
//!
//! A command that only one machine knows needs no method here: that machine matches it in its
//! [`Rules::apply_command`] or [`Rules::apply_system`], and leaves all others to the shared code.
//!
//! A *call* is a command whose request only one kind of machine understands. A *tick* is a command
//! that only advances the time. A *notice* is a message to a session that answers no command.

use std::any::Any;
use std::fmt::Debug;
use std::ops::Range;

use warren_proto::machine::Meta;
use warren_proto::queue;
use warren_proto::record::{Command, Outcome, SessionId, Speculation, Stored};

use super::backup::BackupReader;
use super::loss::LostData;
use super::snapshot::{self, Positions, Reader, Writer};
use super::{
    AnyMachine, Base, Config, ConsumerRow, Details, Effect, Listed, LogRef, Scan, Stats,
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
pub trait Rules: Any + Debug + Send + Sync {
    /// Creates a machine without messages on this base.
    fn from_base(base: Base) -> Self
    where
        Self: Sized;

    /// The state that all machines have.
    fn base(&self) -> &Base;

    /// Mutable access to the state that all machines have.
    fn base_mut(&mut self) -> &mut Base;

    // Entries and time.

    /// Begins to apply a log entry. Must call [`Base::open_entry`], and then handle the timers that
    /// are due at the entry's time, such as message expiry.
    fn open_entry(&mut self, entry: &LogEntry<'_>, out: &mut Vec<Effect>) {
        self.base_mut().open_entry(entry.meta);
    }

    /// Finishes the log entry at `index`, after all its commands are applied.
    fn close_entry(&mut self, index: u64, payload: &[u8]) {}

    /// When the machine next has something to do on its own, in milliseconds since 1970. The leader
    /// has to write an entry then, if necessary one that only holds [`Command::Tick`].
    fn next_deadline(&self) -> Option<u64> {
        None
    }

    /// Whether the Raft group's time may jump forward, to catch up with the cluster's time, without
    /// making anything expire too early.
    fn may_skip_time(&self) -> bool {
        self.next_deadline().is_none() && self.base().is_timeless()
    }

    /// What the leader may put into its next entry at the time `now_ms`. `reads_messages` returns
    /// whether one of the commands that wait to be proposed depends on the ready messages.
    fn next_entry(&self, now_ms: u64, reads_messages: &dyn Fn() -> bool) -> NextEntry {
        NextEntry::DEFAULT
    }

    // Commands.

    /// Accepts or refuses a message that a session has published.
    fn publish(&mut self, slot: u32, message: &Arrival<'_>, out: &mut Vec<Effect>) -> Verdict;

    /// Accepts or refuses a message from a backup.
    fn restore_message(&mut self, message: &Arrival<'_>, state: &queue::Restore) -> Verdict {
        Verdict::Refused
    }

    /// Applies and answers a [`Command::Call`]: a request that only this kind of machine
    /// understands. `slot` is `None` if the leader itself has sent the call, and not a session.
    ///
    /// # Errors
    ///
    /// If the request cannot be decoded, or its sender must not send it.
    fn call(
        &mut self,
        slot: Option<u32>,
        seq: u64,
        request: &[u8],
        message: Option<&Arrival<'_>>,
        out: &mut Vec<Effect>,
    ) -> Result<Verdict, Malformed>;

    /// Applies a session's command other than a publish, a restored message or a call. The default
    /// knows the commands that all machines share.
    ///
    /// # Errors
    ///
    /// If a session must not send this command. Nothing has changed then.
    fn apply_command(
        &mut self,
        slot: u32,
        seq: u64,
        command: Command<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<Verdict, Malformed>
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
        slot: u32,
        seq: u64,
        command: &Command<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), Malformed>;

    /// Applies a command of the leader. A machine handles its own commands, and passes the others
    /// to [`apply_shared_system_command`].
    ///
    /// # Errors
    ///
    /// If the machine does not know the command.
    fn apply_system(&mut self, command: Command<'_>, out: &mut Vec<Effect>) -> Result<(), Malformed>
    where
        Self: Sized,
    {
        apply_shared_system_command(self, command, out)
    }

    /// Does what the last command has made possible, such as deliveries. Runs after every command.
    fn after_command(&mut self, out: &mut Vec<Effect>) {
        self.base_mut().report_credits(0, false, out);
    }

    /// Adapts the machine to the new settings in `config`, just before they take effect. The base
    /// still has the old ones.
    fn reconfigure(&mut self, config: &Config) {}

    /// Forgets all messages, because the queue is deleted. Returns their number.
    fn clear(&mut self) -> u64;

    // Sessions and consumers.

    /// Prepares for a new consumer of a session. May change `attach` before the base stores it.
    fn prepare_consumer(&mut self, slot: u32, attach: &mut queue::Attach) {}

    /// Cancels the consumers in `consumer_slots`. `take_back` says which unsettled messages are
    /// taken back from their sessions.
    fn cancel_consumers(&mut self, consumer_slots: &[u32], take_back: TakeBack<'_>) {
        self.base_mut().consumers.cancel(consumer_slots);
    }

    /// Forgets a session that the base has just removed from `slot`.
    fn session_ended(&mut self, slot: u32, session: SessionId) {}

    /// Appends the notices that the session in `slot` gets with every answer to a batch or a resync
    /// request, such as a new leader's unanswered question which messages it holds.
    fn remind_session(&self, slot: u32, out: &mut Vec<Effect>) {}

    /// Sends again the notices that sessions have yet to act on, because the leader has changed or
    /// they may have been lost.
    fn repeat_notices(&self, cause: RepeatCause, out: &mut Vec<Effect>) {}

    /// Repeats the deliveries that the session in `slot` has missed and asks for in `request`.
    fn redeliver(&self, slot: u32, request: &queue::Resync, out: &mut Vec<Effect>) -> Redelivered {
        Redelivered::All
    }

    // The machine's messages.

    /// The counts and sizes of the machine's messages. The base fills in the other fields.
    fn contents(&self) -> Stats;

    /// How many messages wait for consumers, and whether the leader may report counts without
    /// writing a log entry.
    fn delivery_state(&self) -> DeliveryState {
        DeliveryState {
            backlog: 0,
            is_held_up: false,
            allows_reads: true,
        }
    }

    /// Whether the log entry at `index` holds a message that is still in the queue.
    fn holds(&self, index: u64) -> bool {
        self.base().live_entries.is_live(index)
    }

    /// The indexes of the log entries that hold a message of the queue, as ascending ranges.
    fn held_entries(&self) -> Vec<Range<u64>> {
        merge_ranges(self.base().live_entries.live())
    }

    // For operators.

    /// Lists at most `count` messages from the number `from` on, ascending.
    fn list(&self, from: u64, count: usize) -> Vec<Listed> {
        Vec::new()
    }

    /// Whether a consumer is active, and does not wait to become the single active one.
    fn is_consumer_active(&self, row: &ConsumerRow<'_>) -> bool {
        !row.is_standby
    }

    /// The range of numbers that the machine's messages may have.
    fn numbers(&self) -> Range<u64> {
        0..0
    }

    /// Computes the statistics that need a look at individual messages.
    fn scan_messages(&self, scan: Scan) -> Details {
        Details::default()
    }

    /// Approximate memory use in bytes, without the base. Cheap: does not iterate over the
    /// messages.
    fn own_memory(&self) -> usize;

    /// Answers an operator's question to this kind of machine. Question and answer are JSON.
    /// Returns `None` if the machine does not understand the question.
    fn query(&self, question: &str) -> Option<String> {
        None
    }

    // Lost log entries: see `loss.rs`.

    /// Removes the messages in a lost part of the log. The base removes the dead letters.
    fn remove_lost(&mut self, lost: LostData<'_>, out: &mut Vec<Effect>) {}

    /// Whether a message other than a dead letter is in these byte ranges of the log entry at
    /// `index`. May look at all messages.
    fn has_own_messages_in(&self, index: u64, holes: &[Range<usize>]) -> bool {
        false
    }

    /// Whether the log entry at `index` is already recorded as lost on all replicas, although the
    /// machine's index still lists it.
    fn is_lost(&self, index: u64) -> bool {
        false
    }

    // Snapshots and backups.

    /// Writes all state but the base to a snapshot.
    fn write_state(&self, out: &mut Writer, positions: &Positions);

    /// Reads what [`Rules::write_state`] has written into an empty machine, whose base already has
    /// its sessions and consumers. Must then call [`Base::finish_restore`].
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
    fn open_backup(&self, base: Base) -> AnyMachine;

    /// Completes a backup snapshot that [`Rules::open_backup`] has returned.
    fn close_backup(&self, snapshot: &mut AnyMachine) {}

    /// The number of messages in this machine, without the dead letters. Only called on the machine
    /// of a backup snapshot.
    fn backup_len(&self) -> u64 {
        self.contents().waiting()
    }

    /// Returns a reader of this machine's messages, from the start. Only called on the machine of a
    /// backup snapshot.
    fn read_backup(&self) -> Box<dyn BackupReader>;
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
    pub holes: Option<&'a [Range<usize>]>,
}

impl<'a> LogEntry<'a> {
    /// An entry of which no bytes are lost.
    #[inline]
    pub(crate) fn intact(meta: &'a Meta, payload: &'a [u8]) -> Self {
        Self {
            meta,
            payload,
            holes: None,
        }
    }
}

/// A message that arrives at the queue with the log entry that is being applied.
#[derive(Clone, Copy)]
pub struct Arrival<'a> {
    /// Where the publish payload is in the log.
    pub log_ref: LogRef,
    /// The encoded publish payload.
    pub payload: &'a [u8],
    /// The decoded fields of `payload`.
    pub stored: Stored<'a>,
    /// Set if the publisher allows the message to be delivered before its publish is committed.
    pub speculation: Option<Speculation>,
}

impl<'a> Arrival<'a> {
    /// Decodes the publish payload that begins at the byte `offset` of the log entry at `index`.
    #[inline]
    pub(crate) fn decode(
        index: u64,
        offset: u32,
        payload: &'a [u8],
        speculation: Option<Speculation>,
    ) -> Result<Self, Malformed> {
        let len = u32::try_from(payload.len()).map_err(|_| Malformed)?;
        let stored = Stored::decode(payload).map_err(|_| Malformed)?;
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
pub enum Verdict {
    /// The command is confirmed to its session. Its message may still be dropped as a duplicate.
    Accepted,
    /// The session is told that the command was refused; a publisher gets a nack.
    Refused,
}

/// A command cannot be decoded, or its sender must not send it. The rest of its batch is ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed command")]
pub struct Malformed;

/// What the leader may put into its next log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NextEntry {
    /// Which of the waiting commands may go into the entry.
    pub commands: AllowedCommands,
    /// The size limit for what the leader adds to the entry at once, in bytes.
    pub bytes_max: usize,
}

impl NextEntry {
    /// Allows all commands, with a low size limit. That suits a machine that has to read or keep a
    /// whole entry for a single message.
    pub const DEFAULT: Self = Self {
        commands: AllowedCommands::All,
        bytes_max: 128 << 10,
    };
}

/// Which commands a leader may propose. A machine can fall behind with its own work, such as
/// expiring messages. It then catches up in entries with a [`Command::Tick`], and the leader holds
/// commands back meanwhile.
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
pub enum TakeBack<'a> {
    /// The sessions keep their messages, and can still settle them.
    Nothing,
    /// The messages of the consumer in this slot are requeued.
    FromConsumer(u32),
    /// All messages of some sessions are settled, also those from a basic.get.
    FromSessions {
        /// The slots of the sessions, ascending.
        slots: &'a [u32],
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
pub enum Redelivered {
    /// All requested deliveries were repeated.
    All,
    /// Some requested deliveries were left out because of the request's size limit.
    Partial,
}

/// What a leader has to know about the messages that wait for consumers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveryState {
    /// How many messages wait for a consumer with credit.
    pub backlog: u64,
    /// Whether messages are ready, but none can be delivered because each waits for others of its
    /// message group to be settled.
    pub is_held_up: bool,
    /// Whether the leader may answer a request for counts without a log entry, because a command in
    /// the log would have the same result.
    pub allows_reads: bool,
}
