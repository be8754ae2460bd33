//! The state machine of a stream. It appends published messages, and keeps them until retention removes them.
//!
//! No message is ready or unacked. The base knows the consumers, but the leader reads the messages for them, and only the
//! sessions know their positions.

mod index;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::task::{Poll, ready};

use warren_model::message::bridge_note;
use warren_proto::backup::Part;
use warren_proto::machine::Meta;
use warren_proto::queue::{self, Restore, reply::Kind as ReplyKind};
use warren_proto::record::{Command, Exit, MessageTimes};

pub use self::index::Stream;
use crate::backup::Position;
use crate::base::backup::{BackupReader, OpenPart, ReadEntry, span};
use crate::base::snapshot::{Error, Positions, Reader, Writer, ensure};
use crate::base::{AnyMachine, Arrival, Base, Effect, Leaving, Rules, Stats, joined};

/// The state of one stream.
#[derive(Clone, Debug)]
pub struct StreamMachine {
    base: Base,
    pub stream: Stream,
}

impl Rules for StreamMachine {
    fn on(base: Base) -> Self {
        Self { base, stream: Stream::default() }
    }

    fn base(&self) -> &Base {
        &self.base
    }

    fn base_mut(&mut self) -> &mut Base {
        &mut self.base
    }

    fn open_entry(&mut self, meta: &Meta, _: &[u8], _: &mut Vec<Effect>) {
        self.base.open_entry(meta);
        self.stream.open(meta.index);
    }

    fn close_entry(&mut self, _: u64, payload: &[u8]) {
        let Self { base, stream } = self;
        let dropped = stream.close(payload, &base.config, base.now_ms);
        base.totals.expired += dropped.expired;
        base.totals.overflowed += dropped.over_limit;
        base.exits().remove(Leaving::Untracked(dropped.expired), Exit::Expired);
        base.exits().remove(Leaving::Untracked(dropped.over_limit), Exit::MaxLen);
        base.live_entries.free(stream.take_freed());
    }

    fn next_deadline(&self) -> Option<u64> {
        self.stream.first_due(&self.base.config).into_iter().chain(self.base.recent_keys.next_end_ms()).min()
    }

    fn publish(&mut self, _: u32, Arrival { log_ref, stored, .. }: &Arrival<'_>, _: &mut Vec<Effect>) -> bool {
        if self.base.is_new(stored, log_ref.index) {
            self.stream.append(*log_ref);
            self.base.totals.published += 1;
            let is_migrated = !stored.is_moved && bridge_note(stored).is_some_and(|note| note.is_migrated);
            self.base.totals.migrated += u64::from(is_migrated);
        }
        true
    }

    /// Refuses a message that cannot keep its offset.
    fn restore_message(&mut self, message: &Arrival<'_>, state: &Restore) -> bool {
        let is_next = self.stream.append_restored(message.log_ref, state.offset, state.time_ms.min(self.base.now_ms));
        self.base.totals.published += u64::from(is_next);
        is_next
    }

    fn apply_system(&mut self, command: Command<'_>, _: &mut Vec<Effect>) -> bool {
        let Command::MessagesLost(lost) = command else { return false };
        let added = self.stream.set_missing(lost.index, lost.messages);
        self.base.exits().remove(Leaving::Untracked(added), Exit::Lost);
        self.base.losses.messages += added;
        true
    }

    fn clear(&mut self) -> u64 {
        let count = self.stream.len();
        self.stream.clear();
        count
    }

    /// The start position is resolved to an offset here, once, so that a repeated request gets the same offset.
    fn admit(&mut self, _: u32, attach: &mut queue::Attach) {
        attach.from = Some(self.stream.resolve(attach.from.as_ref(), self.base.now_ms));
    }

    fn greet(&self, out: &mut Vec<Effect>) {
        for row in self.base.consumers() {
            let kind = Some(ReplyKind::ReaderUnknown(queue::ReaderUnknown { consumer: row.attach.consumer }));
            out.push(Effect::Reply { session: row.session, seq: 0, reply: queue::Reply { kind } });
        }
    }

    fn contents(&self) -> Stats {
        let offsets = Some((self.stream.first(), self.stream.next()));
        Stats { ready: self.stream.len(), ready_bytes: self.stream.bytes(), offsets, ..Stats::default() }
    }

    fn holds(&self, index: u64) -> bool {
        self.stream.is_live(index)
    }

    fn held(&self) -> Vec<Range<u64>> {
        joined(self.stream.live())
    }

    fn numbers(&self) -> Range<u64> {
        self.stream.first()..self.stream.next()
    }

    fn own_memory(&self) -> usize {
        self.stream.memory()
    }

    fn has_own_messages_in(&self, index: u64, holes: &[Range<usize>]) -> bool {
        self.stream.is_live(index) && !self.stream.knows_holes(index, holes)
    }

    fn mark_holes(&mut self, index: u64, holes: &[Range<usize>]) {
        self.stream.mark_holes(index, holes);
    }

    fn mark_lost(&mut self, index: u64) -> bool {
        self.stream.mark_lost(index)
    }

    fn is_lost(&self, index: u64) -> bool {
        self.stream.is_lost(index)
    }

    fn write_state(&self, out: &mut Writer, _: &Positions) {
        out.put(&self.stream);
    }

    fn read_state(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.stream = input.take()?;
        ensure(self.stream.is_valid() && !self.base.has_dead_letters(), "stream")
    }

    fn open_backup(&self, base: Base) -> AnyMachine {
        Box::new(Self::on(base))
    }

    /// Messages leave a stream only by retention, so its present messages are the backup snapshot.
    fn close_backup(&self, snapshot: &mut AnyMachine) {
        snapshot.expect_mut::<Self>().stream = self.stream.clone();
    }

    fn read_backup(&self) -> Box<dyn BackupReader> {
        let (stream, offset) = (self.stream.clone(), self.stream.first());
        let index = stream.entry_before(offset).map(|(index, _)| index);
        Box::new(StreamReader { stream, index, offset, part: OpenPart::default() })
    }
}

/// Reads a stream's backup snapshot, an entry at a time.
struct StreamReader {
    stream: Stream,
    /// The next log entry to copy, and the offset of its first message.
    index: Option<u64>,
    offset: u64,
    part: OpenPart,
}

impl BackupReader for StreamReader {
    fn seek(&mut self, to: Position) -> bool {
        if to.messages > self.part.position.messages {
            (self.index, self.offset, self.part) =
                (Some(to.index), self.stream.first() + to.messages, OpenPart::at(to));
        }
        self.part.position == to
    }

    fn take_part(&mut self, bytes: usize, entry: &mut ReadEntry<'_>) -> Poll<Option<(Part, Option<Position>)>> {
        while self.part.bytes < bytes
            && let Some(index) = self.index
        {
            // A restored stream has no gaps, so the offsets behind a lost entry move up.
            let read = if self.stream.is_lost(index) { Some(Default::default()) } else { ready!(entry(index)) };
            let Some((time_ms, payload)) = read else { return Poll::Ready(None) };
            let times = MessageTimes::of(&payload, time_ms);
            for (start, len) in self.stream.message_spans(index, &payload).into_iter().filter(|(_, len)| *len > 0) {
                let Some(message) = span(&payload, start, len) else { return Poll::Ready(None) };
                self.part
                    .push(Restore { offset: self.offset, time_ms: times.at(start), ..Restore::default() }, message);
                self.offset += 1;
            }
            self.index = self.stream.entry_after(index);
        }
        Poll::Ready(Some(self.part.finish(self.index)))
    }
}
