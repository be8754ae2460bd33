//! The state machine of a stream. It appends published messages, and keeps them until retention
//! removes them.
//!
//! No message is ready or unacked. The base knows the consumers, but the leader reads the messages
//! for them, and only the sessions know their positions. Beside the index of its messages it keeps
//! what the stream protocol needs: the highest publishing id of each named producer, stored
//! offsets, and consumer groups. Retention leaves all three alone.

mod backup;
mod calls;
mod groups;
mod index;
mod names;
#[cfg(test)]
mod tests;

use std::ops::Range;

use prost::Message as _;
use warren_model::message::{bridge_note, bundle, format};
use warren_proto::machine::Meta;
use warren_proto::queue::{self, Restore, SavedNames, StreamRequest, reply::Kind as ReplyKind};
use warren_proto::record::{Command, Exit};
use warren_proto::version;

use self::backup::StreamReader;
pub use self::calls::{Groups, Page, Query};
use self::groups::{Group, group_of};
pub use self::index::{Span, Stream};
use self::names::Names;
use crate::base::backup::BackupReader;
use crate::base::snapshot::{Error, Positions, Reader, Writer, ensure};
use crate::base::{AnyMachine, Arrival, Base, ConsumerRow, Effect, Leaving, Rules, Stats, joined};

/// The state of one stream.
#[derive(Clone, Debug)]
pub struct StreamMachine {
    base: Base,
    pub stream: Stream,
    /// The highest publishing id of each named producer.
    sequences: Names,
    offsets: Names,
    groups: groups::Groups,
}

impl Rules for StreamMachine {
    fn on(base: Base) -> Self {
        let (stream, sequences, offsets, groups) = Default::default();
        Self {
            base,
            stream,
            sequences,
            offsets,
            groups,
        }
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
        let Self { base, stream, .. } = self;
        let dropped = stream.close(payload, base);
        base.totals.expired += dropped.expired;
        base.totals.overflowed += dropped.over_limit;
        base.exits()
            .remove(Leaving::Untracked(dropped.expired), Exit::Expired);
        base.exits()
            .remove(Leaving::Untracked(dropped.over_limit), Exit::MaxLen);
        base.live_entries.free(stream.take_freed());
    }

    fn next_deadline(&self) -> Option<u64> {
        self.stream
            .first_due(&self.base)
            .into_iter()
            .chain(self.base.recent_keys.next_end_ms())
            .min()
    }

    /// A stream is never empty, and its readers look for messages by their timestamps. So it
    /// catches up at once, and its retention leaves the jump out. That needs the lag in the log.
    fn may_skip_time(&self) -> bool {
        let keeps_ages = self.stream.is_empty() || self.base.stamp().version >= version::CLOCK_LAG;
        keeps_ages && self.base.recent_keys.is_empty()
    }

    fn publish(
        &mut self,
        _: u32,
        Arrival {
            log_ref, stored, ..
        }: &Arrival<'_>,
        _: &mut Vec<Effect>,
    ) -> bool {
        if self.base.is_new(stored, log_ref.index) {
            self.stream.append(*log_ref, 1, 0);
            self.base.totals.published += 1;
            let is_migrated =
                !stored.is_moved && bridge_note(stored).is_some_and(|note| note.is_migrated);
            self.base.totals.migrated += u64::from(is_migrated);
        }
        true
    }

    /// Duplicates are confirmed as new messages are. The ids ascend, so they are the bundle's first
    /// entries.
    fn append(
        &mut self,
        Arrival {
            log_ref,
            payload,
            stored,
            ..
        }: &Arrival<'_>,
        append: &queue::Append,
    ) -> bool {
        if !format::is_bundle(payload) {
            return false;
        }
        self.base.require_version(version::STREAM_PROTOCOL);
        let mut duplicates = 0;
        if let Some(last) = append
            .ids
            .last()
            .map(|last| last.first.saturating_add(last.len.saturating_sub(1).into()))
        {
            let highest = self.sequences.get(&append.producer);
            let ids = append
                .ids
                .iter()
                .flat_map(|range| (0..range.len).map(|nth| range.first.saturating_add(nth.into())));
            let known = ids
                .zip(bundle::entries(stored))
                .take_while(|(id, _)| Some(*id) <= highest);
            duplicates = known.fold(0, |sum: u32, (_, entry)| sum.saturating_add(entry.messages));
            self.sequences.set(
                &append.producer,
                last.max(highest.unwrap_or(0)),
                (self.base.config.bounds.names_max, append.names_bytes),
            );
        }
        if let Some(messages @ 1..) = append.messages.checked_sub(duplicates) {
            self.stream.append(*log_ref, messages, duplicates);
            self.base.totals.published += u64::from(messages);
        }
        true
    }

    /// Refuses a message that cannot keep its offset.
    fn restore_message(&mut self, message: &Arrival<'_>, state: &Restore) -> bool {
        if state.messages.is_some() {
            self.base.require_version(version::STREAM_PROTOCOL);
        }
        if state.count() == 0 {
            let Ok(saved) = SavedNames::decode(&*state.own) else {
                return false;
            };
            for (names, saved) in [
                (&mut self.sequences, saved.sequences),
                (&mut self.offsets, saved.offsets),
            ] {
                saved.iter().for_each(|one| {
                    names.set(
                        &one.name,
                        one.number,
                        (self.base.config.bounds.names_max, u64::MAX),
                    )
                });
            }
            return true;
        }
        let time_ms = state.time_ms.min(self.base.now_ms);
        if state.age_start_ms > 0 && self.base.stamp().version >= version::CLOCK_LAG {
            self.base
                .clock_lag
                .restore(time_ms, state.age_start_ms.min(self.base.now_ms));
        }
        let is_next =
            self.stream
                .append_restored(message.log_ref, state.count(), state.offset, time_ms);
        self.base.totals.published += u64::from(is_next) * u64::from(state.count());
        is_next
    }

    fn call(
        &mut self,
        (slot, seq): (Option<u32>, u64),
        request: &[u8],
        _: Option<&Arrival<'_>>,
        out: &mut Vec<Effect>,
    ) -> Option<bool> {
        let StreamRequest { kind, names_bytes } = StreamRequest::decode(request).ok()?;
        let slot = slot?;
        let request = kind?;
        self.base.require_version(version::STREAM_PROTOCOL);
        self.perform(slot, &request, names_bytes, out);
        self.answer(slot, seq, &request, out);
        Some(true)
    }

    fn answer_call(&self, slot: u32, seq: u64, request: &[u8], out: &mut Vec<Effect>) -> bool {
        let request = StreamRequest::decode(request)
            .ok()
            .and_then(|request| request.kind);
        request
            .map(|request| self.answer(slot, seq, &request, out))
            .is_some()
    }

    fn after_command(&mut self, out: &mut Vec<Effect>) {
        self.base.report_credits(0, false, out);
        self.groups.take_turns(out);
    }

    fn apply_system(&mut self, command: Command<'_>, _: &mut Vec<Effect>) -> bool {
        let Command::MessagesLost(lost) = command else {
            return false;
        };
        let added = self.stream.set_missing(lost.index, lost.messages);
        self.base
            .exits()
            .remove(Leaving::Untracked(added), Exit::Lost);
        self.base.losses.messages += added;
        true
    }

    fn clear(&mut self) -> u64 {
        let count = self.stream.len();
        self.stream.clear();
        (self.sequences, self.offsets, self.groups) = Default::default();
        count
    }

    /// The start position is resolved to an offset here, once, so that a repeated request gets the
    /// same offset.
    fn admit(&mut self, slot: u32, attach: &mut queue::Attach) {
        attach.from = Some(match attach.chunk_bytes {
            0 => self.stream.resolve(attach.from.as_ref(), self.base.now_ms),
            _ => self.start_of_chunks(attach.from.as_ref()),
        });
        if let Some(member) = &attach.member {
            self.base.require_version(version::STREAM_PROTOCOL);
            self.groups
                .join((self.base.session(slot), attach.consumer), member);
        }
    }

    fn dismiss(&mut self, consumers: &[u32]) {
        for consumer in consumers.iter().map(|slot| self.base.consumers.get(*slot)) {
            if let Some(member) = &consumer.attach.member {
                self.groups.leave(
                    (
                        self.base.session(consumer.session),
                        consumer.attach.consumer,
                    ),
                    &member.group,
                );
            }
        }
    }

    fn repeat_notices(&self, out: &mut Vec<Effect>) {
        out.extend(self.groups.by_name.values().filter_map(Group::notice));
    }

    /// A session that may have missed something is told again of its members' turns.
    fn redeliver(&self, slot: u32, request: &queue::Resync, out: &mut Vec<Effect>) -> bool {
        for asked in request.consumers.iter().filter(|asked| !asked.credit_only) {
            let member = (self.base.session(slot), asked.consumer);
            let group = group_of(&self.base, member).and_then(|name| self.groups.by_name.get(name));
            out.extend(
                group
                    .filter(|group| group.active == Some(member))
                    .and_then(Group::notice),
            );
        }
        false
    }

    fn greet(&self, out: &mut Vec<Effect>) {
        self.repeat_notices(out);
        for row in self.base.consumers() {
            let kind = Some(ReplyKind::ReaderUnknown(queue::ReaderUnknown {
                consumer: row.attach.consumer,
            }));
            out.push(Effect::Reply {
                session: row.session,
                seq: 0,
                reply: queue::Reply { kind },
            });
        }
    }

    fn contents(&self) -> Stats {
        let offsets = Some((self.stream.first(), self.stream.next()));
        Stats {
            ready: self.stream.len(),
            ready_bytes: self.stream.bytes(),
            offsets,
            ..Stats::default()
        }
    }

    fn holds(&self, index: u64) -> bool {
        self.stream.is_live(index)
    }

    fn held(&self) -> Vec<Range<u64>> {
        joined(self.stream.live())
    }

    fn is_consumer_active(&self, row: &ConsumerRow<'_>) -> bool {
        let group = row
            .attach
            .member
            .as_ref()
            .and_then(|member| self.groups.by_name.get(&member.group));
        group.is_none_or(|group| group.active == Some((row.session, row.attach.consumer)))
    }

    fn numbers(&self) -> Range<u64> {
        self.stream.first()..self.stream.next()
    }

    fn own_memory(&self) -> usize {
        self.stream.memory() + self.sequences.memory() + self.offsets.memory()
    }

    fn query(&self, question: &str) -> Option<String> {
        self.answer_query(&serde_json::from_str(question).ok()?)
            .ok()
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
        if self.base.stamp().version >= version::STREAM_PROTOCOL {
            self.stream.write_bundles(out);
            self.sequences.write(out);
            self.offsets.write(out);
            out.put(&self.groups);
        }
    }

    fn read_state(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.stream = input.take()?;
        if self.base.stamp().version >= version::STREAM_PROTOCOL {
            self.stream.read_bundles(input)?;
            (self.sequences, self.offsets, self.groups) =
                (Names::read(input)?, Names::read(input)?, input.take()?);
        }
        ensure(self.groups.is_valid(&self.base), "consumer groups")?;
        ensure(
            self.stream.is_valid() && !self.base.has_dead_letters(),
            "stream",
        )
    }

    fn snapshot_bytes(&self) -> u64 {
        (self.sequences.memory() + self.offsets.memory()) as u64
    }

    fn open_backup(&self, base: Base) -> AnyMachine {
        Box::new(Self::on(base))
    }

    /// Messages leave a stream only by retention, so its present messages are the backup snapshot.
    fn close_backup(&self, snapshot: &mut AnyMachine) {
        let snapshot = snapshot.expect_mut::<Self>();
        snapshot.base.require_version(self.base.stamp().version);
        snapshot.stream = self.stream.clone();
        snapshot.sequences = self.sequences.clone();
        snapshot.offsets = self.offsets.clone();
    }

    fn read_backup(&self) -> Box<dyn BackupReader> {
        Box::new(StreamReader::new(self))
    }
}
