//! What makes a machine a queue, a stream or a protocol's store.

use std::any::Any;
use std::fmt::Debug;
use std::ops::Range;

use bytes::Bytes;
use warren_proto::machine::Meta;
use warren_proto::queue;
use warren_proto::record::{
    Command, NumberRange, Outcome, SessionId, Speculation, Stored, is_in_hole,
};

use super::backup::BackupReader;
use super::snapshot::{self, Positions, Reader, Writer};
use super::{
    AnyMachine, Base, Config, ConsumerRow, Details, Effect, Listed, LogRef, Stats, joined,
};

/// A message in the entry that is being applied.
#[derive(Clone, Copy)]
pub struct Arrival<'a> {
    pub log_ref: LogRef,
    /// The publish payload, and its fields.
    pub payload: &'a [u8],
    pub stored: Stored<'a>,
    pub speculation: Option<Speculation>,
}

/// Who holds unsettled messages.
#[derive(Clone, Copy)]
pub enum Holder<'a> {
    /// The sessions in these slots, ascending.
    Sessions(&'a [u32]),
    /// The consumer in this slot.
    Consumer(u32),
}

/// The rules of one machine. [`MessageMachine`](super::MessageMachine) calls them, and does all
/// that they have in common.
///
/// The defaults suit a machine that hands no message over to a consumer, and counts its messages in
/// [`Base::live_entries`]. What changes the machine must be deterministic.
#[allow(unused_variables, reason = "the defaults ignore what the others need")]
pub trait Rules: Any + Debug + Send + Sync {
    /// An empty machine.
    fn on(base: Base) -> Self
    where
        Self: Sized;

    fn base(&self) -> &Base;

    fn base_mut(&mut self) -> &mut Base;

    // Entries and time.

    /// Calls [`Base::open_entry`], and does what is due at the entry's time.
    fn open_entry(&mut self, meta: &Meta, payload: &[u8], out: &mut Vec<Effect>) {
        self.base_mut().open_entry(meta);
    }

    /// Follows the entry's commands.
    fn close_entry(&mut self, index: u64, payload: &[u8]) {}

    /// When the machine next has something to do on its own, in milliseconds since 1970. The leader
    /// has to write an entry then, if necessary one that only holds [`Command::Tick`].
    fn next_deadline(&self) -> Option<u64> {
        None
    }

    /// Whether the group's time may jump forward without bringing anything about before its real
    /// time.
    fn may_skip_time(&self) -> bool {
        self.next_deadline().is_none() && self.base().is_timeless()
    }

    /// Does what is due, and was left for the next entry.
    fn catch_up(&mut self) {}

    /// Whether the leader has to write ticks before any command. `reads_messages`: a waiting one
    /// needs the ready messages.
    fn needs_ticks_first(&self, now_ms: u64, reads_messages: &dyn Fn() -> bool) -> bool {
        false
    }

    /// Whether those ticks hold back only publishes, and what their sessions have sent after them.
    fn passes_calls_with_ticks(&self) -> bool {
        false
    }

    /// The size limit for what a leader adds to an entry at once. It is low if reading or keeping a
    /// single message takes the whole entry.
    fn entry_bytes_max(&self) -> usize {
        128 << 10
    }

    // Commands.

    /// Takes a session's message in. Returns false to refuse it.
    fn publish(&mut self, slot: u32, message: &Arrival<'_>, out: &mut Vec<Effect>) -> bool;

    /// Takes a message from a backup in. Returns false to refuse it.
    fn restore_message(&mut self, message: &Arrival<'_>, state: &queue::Restore) -> bool {
        false
    }

    /// Takes a session's bundle in. Returns false if it is malformed, or the machine has no use for
    /// bundles.
    fn append(&mut self, bundle: &Arrival<'_>, append: &queue::Append) -> bool {
        false
    }

    /// Applies and answers a [`Command::Call`]. `slot` is `None` for one of the leader. Returns
    /// `None` if the request is malformed, and false to refuse it as a publish is refused.
    fn call(
        &mut self,
        (slot, seq): (Option<u32>, u64),
        request: &[u8],
        message: Option<&Arrival<'_>>,
        out: &mut Vec<Effect>,
    ) -> Option<bool> {
        None
    }

    /// Answers a call that was applied before. Returns false if the request is malformed.
    fn answer_call(&self, slot: u32, seq: u64, request: &[u8], out: &mut Vec<Effect>) -> bool {
        false
    }

    /// Applies a session's command that the base does not know. Returns false if a session must not
    /// send it.
    fn apply_command(
        &mut self,
        slot: u32,
        seq: u64,
        command: Command<'_>,
        out: &mut Vec<Effect>,
    ) -> bool {
        self.base()
            .answer_without_messages(slot, seq, &command, out)
    }

    /// Answers such a command that was applied before.
    fn repeat_reply(
        &self,
        slot: u32,
        seq: u64,
        command: &Command<'_>,
        out: &mut Vec<Effect>,
    ) -> bool {
        self.base().answer_without_messages(slot, seq, command, out)
    }

    /// Applies a system command that the base does not know. Returns false if the machine does not
    /// either.
    fn apply_system(&mut self, command: Command<'_>, out: &mut Vec<Effect>) -> bool {
        false
    }

    /// Follows every command.
    fn after_command(&mut self, out: &mut Vec<Effect>) {
        self.base_mut().report_credits(0, false, out);
    }

    /// Follows the removal of the dead letters with these numbers.
    fn dead_letters_removed(&mut self, numbers: &[NumberRange]) {}

    /// Whether a count that is read without an entry is what a command would find.
    fn may_be_read(&self) -> bool {
        true
    }

    /// Precedes a change of the settings.
    fn reconfigure(&mut self, config: &Config) {}

    /// Forgets all messages, because the queue is deleted. Returns their number.
    fn clear(&mut self) -> u64;

    // Sessions and consumers.

    /// Notes that a client has used the queue.
    fn record_use(&mut self) {}

    /// Precedes the start of a consumer of the session in this slot.
    fn admit(&mut self, slot: u32, attach: &mut queue::Attach) {}

    /// Precedes the end of the consumers in these slots.
    fn dismiss(&mut self, consumers: &[u32]) {}

    /// Settles all messages of a holder.
    fn release(&mut self, holder: Holder<'_>, outcome: Outcome) {}

    /// Follows the end of the session that was in this slot.
    fn session_ended(&mut self, slot: u32, session: SessionId) {}

    /// Adds what a session is told with every answer.
    fn remind(&self, slot: u32, out: &mut Vec<Effect>) {}

    /// Repeats the notices that sessions have yet to act on, because a peer link may have lost
    /// them.
    fn repeat_notices(&self, out: &mut Vec<Effect>) {}

    /// Adds what a new leader tells sessions.
    fn greet(&self, out: &mut Vec<Effect>) {
        self.repeat_notices(out);
    }

    /// Repeats the deliveries that a resync asks for. Returns whether some were left out because of
    /// its size limit.
    fn redeliver(&self, slot: u32, request: &queue::Resync, out: &mut Vec<Effect>) -> bool {
        false
    }

    // What the machine holds.

    /// The counts and sizes of its messages. The base adds the other fields.
    fn contents(&self) -> Stats;

    /// How many messages wait for a consumer with credit.
    fn backlog(&self) -> u64 {
        0
    }

    /// Whether messages are ready, and their message groups hold them all up.
    fn is_held_up(&self) -> bool {
        false
    }

    /// The place of each message that [`Base::live_entries`] counts, other than the dead letters.
    fn log_refs(&self) -> Box<dyn Iterator<Item = LogRef> + '_> {
        Box::new(std::iter::empty())
    }

    /// The log index of each of those, or of several in a row with their number.
    fn entries(&self) -> Box<dyn Iterator<Item = (u64, u32)> + '_> {
        Box::new(self.log_refs().map(|log_ref| (log_ref.index, 1)))
    }

    /// Whether the log entry at `index` holds a message that is still in the queue.
    fn holds(&self, index: u64) -> bool {
        self.base().live_entries.is_live(index)
    }

    /// The indexes of those entries, ascending.
    fn held(&self) -> Vec<Range<u64>> {
        joined(self.base().live_entries.live())
    }

    // For operators.

    /// At most `count` messages from the number `from` on, ascending.
    fn list(&self, from: u64, count: usize) -> Vec<Listed> {
        Vec::new()
    }

    /// False for a consumer that waits until it is the single active one.
    fn is_consumer_active(&self, row: &ConsumerRow<'_>) -> bool {
        !row.is_standby
    }

    /// The numbers that messages may have.
    fn numbers(&self) -> Range<u64> {
        0..0
    }

    /// The publish payload of the message with this number, with what consumers have added to it.
    fn annotated(&self, number: u64, payload: Bytes) -> Bytes {
        payload
    }

    /// Approximately the oldest message, without a pass over the messages.
    fn approximate_head(&self) -> Option<LogRef> {
        None
    }

    /// `cached_from` is the index of the first log entry that is in memory.
    fn details(&self, cached_from: u64) -> Details {
        Details::default()
    }

    /// Approximate memory use in bytes, without the base. Cheap: does not iterate over the
    /// messages.
    fn own_memory(&self) -> usize;

    /// Answers a question that an operator's verb asks of this kind of machine. Both are JSON.
    fn query(&self, question: &str) -> Option<String> {
        None
    }

    // Loss: see `loss.rs`.

    /// Removes the lost messages other than dead letters.
    fn remove_lost(&mut self, is_lost: &dyn Fn(LogRef) -> bool, out: &mut Vec<Effect>) {}

    /// Precedes the end of a salvage.
    fn end_salvage(&mut self, out: &mut Vec<Effect>) {}

    /// Whether it has a message in these `holes` of the entry at `index`. Looks at all messages.
    fn has_own_messages_in(&self, index: u64, holes: &[Range<usize>]) -> bool {
        self.log_refs()
            .any(|at| at.index == index && is_in_hole(holes, at.range()))
    }

    /// For a machine that does not know its messages' places: records that no replica has these
    /// parts of an entry.
    fn mark_holes(&mut self, index: u64, holes: &[Range<usize>]) {}

    /// The same for a whole entry. Returns false if that was known.
    fn mark_lost(&mut self, index: u64) -> bool {
        true
    }

    /// Whether the machine keeps the entry at `index` in its index, and knows that no replica has
    /// it.
    fn is_lost(&self, index: u64) -> bool {
        false
    }

    // Snapshots and backups.

    /// Writes all state but the base.
    fn write_state(&self, out: &mut Writer, positions: &Positions);

    /// Reads that into an empty machine, whose base has its sessions and consumers.
    fn read_state(&mut self, input: &mut Reader<'_>) -> Result<(), snapshot::Error>;

    /// Checks the rules that involve the consumers' credit, which is restored last.
    fn check_restored(&self) -> Result<(), snapshot::Error> {
        Ok(())
    }

    /// About what the state adds to a snapshot, other than for its messages.
    fn snapshot_bytes(&self) -> u64 {
        0
    }

    /// A copy of the messages on this base, for a backup.
    fn open_backup(&self, base: Base) -> AnyMachine;

    /// Completes such a copy.
    fn close_backup(&self, snapshot: &mut AnyMachine) {}

    /// Of such a copy: how many messages it has other than dead letters.
    fn backup_len(&self) -> u64 {
        let contents = self.contents();
        contents.ready + contents.delayed
    }

    /// Of such a copy: a reader at its start.
    fn read_backup(&self) -> Box<dyn BackupReader>;
}
