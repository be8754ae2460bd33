//! The state machine of a stream. It appends published messages, and keeps them until retention
//! removes them.
//!
//! No message is ready or unacked. The base knows the consumers, but the leader reads the messages
//! for them, and only the sessions know their positions. Beside the index of its messages, the
//! machine keeps what the stream protocol needs: the highest publishing id of each named producer,
//! stored offsets, and consumer groups. Retention does not remove any of these three.
//!
//! A *bundle* is the messages that a stream protocol publisher sends together. They stay one
//! publish payload, and take an offset each.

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
use warren_proto::queue::{self, Restore, SavedNames, StreamRequest, reply::Kind as ReplyKind};
use warren_proto::record::{Command, Exit, Stored};
use warren_proto::version;

use self::backup::StreamReader;
pub use self::calls::{Groups, Page, Query};
use self::groups::{ConsumerGroups, group_name};
pub use self::index::{Span, Stream};
use self::names::{NameLimits, Names};
use crate::base::backup::BackupReader;
use crate::base::commands::apply_shared_command;
use crate::base::snapshot::{Error, Positions, Reader, Writer, ensure};
use crate::base::{
    AnyMachine, Arrival, Base, ConsumerRow, Effect, Leaving, LogEntry, LostData, Malformed,
    Redelivered, RepeatCause, Rules, Stats, TakeBack, Verdict, apply_shared_system_command,
    merge_ranges, repeat_shared_reply,
};

/// The state machine of one stream.
#[derive(Clone, Debug)]
pub struct StreamMachine {
    base: Base,
    /// The index of the stream's messages.
    pub stream: Stream,
    /// The highest publishing id of each named producer.
    sequences: Names,
    /// The offsets that readers have stored, by the readers' names.
    offsets: Names,
    groups: ConsumerGroups,
}

impl StreamMachine {
    /// Appends the messages of a bundle (a batch from the stream protocol), except those that its
    /// producer has published before. The duplicates are confirmed like new messages.
    ///
    /// # Errors
    ///
    /// If the publish payload is not a bundle.
    fn append_bundle(
        &mut self,
        bundle: &Arrival<'_>,
        append: &queue::Append,
    ) -> Result<(), Malformed> {
        if !format::is_bundle(bundle.payload) {
            return Err(Malformed);
        }
        self.base.require_version(version::STREAM_PROTOCOL);

        // Only a named producer sends publishing ids.
        let mut duplicates = 0;
        if let Some(last_range) = append.ids.last() {
            let mut highest_id = last_range
                .first
                .saturating_add(last_range.len.saturating_sub(1).into());
            if let Some(known_id) = self.sequences.get(&append.producer) {
                duplicates = count_duplicates(&bundle.stored, append, known_id);
                highest_id = highest_id.max(known_id);
            }
            let limits = self.name_limits(append.names_bytes);
            self.sequences.set(&append.producer, highest_id, limits);
        }

        let new_messages = append.messages.saturating_sub(duplicates);
        if new_messages > 0 {
            self.stream.append(bundle.log_ref, new_messages, duplicates);
            self.base.totals.published += u64::from(new_messages);
        }
        Ok(())
    }

    /// The size limits for the map of named producers and for that of stored offsets. `bytes_max`
    /// is the memory that the current command allows such a map.
    fn name_limits(&self, bytes_max: u64) -> NameLimits {
        NameLimits {
            len_max: self.base.config.bounds.names_max,
            bytes_max,
        }
    }

    /// Restores producers' publishing ids and stored offsets from an encoded [`SavedNames`].
    fn restore_names(&mut self, encoded: &[u8]) -> Verdict {
        let Ok(saved) = SavedNames::decode(encoded) else {
            return Verdict::Refused;
        };
        let limits = self.name_limits(u64::MAX);
        for sequence in &saved.sequences {
            self.sequences.set(&sequence.name, sequence.number, limits);
        }
        for offset in &saved.offsets {
            self.offsets.set(&offset.name, offset.number, limits);
        }
        Verdict::Accepted
    }
}

/// The number of duplicates in a bundle (a batch from the stream protocol): the messages whose
/// publishing ids are at most `known_id`. The ids ascend, so these are the bundle's first messages.
fn count_duplicates(stored: &Stored<'_>, append: &queue::Append, known_id: u64) -> u32 {
    let ids = append
        .ids
        .iter()
        .flat_map(|range| (0..range.len).map(|nth| range.first.saturating_add(nth.into())));
    let mut duplicates: u32 = 0;
    for (id, entry) in ids.zip(bundle::entries(stored)) {
        if id > known_id {
            break;
        }
        duplicates = duplicates.saturating_add(entry.messages);
    }
    duplicates
}

impl Rules for StreamMachine {
    fn from_base(base: Base) -> Self {
        Self {
            base,
            stream: Stream::default(),
            sequences: Names::default(),
            offsets: Names::default(),
            groups: ConsumerGroups::default(),
        }
    }

    fn base(&self) -> &Base {
        &self.base
    }

    fn base_mut(&mut self) -> &mut Base {
        &mut self.base
    }

    fn open_entry(&mut self, entry: &LogEntry<'_>, _: &mut Vec<Effect>) {
        if let Some(holes) = entry.holes {
            self.stream.mark_holes(entry.meta.index, holes);
        }
        self.base.open_entry(entry.meta);
        self.stream.open_entry(entry.meta.index);
    }

    /// Adds the entry's messages to the index, and applies the retention limits.
    fn close_entry(&mut self, _: u64, payload: &[u8]) {
        let Self { base, stream, .. } = self;
        let dropped = stream.close_entry(payload, base);
        base.totals.expired += dropped.expired;
        base.totals.overflowed += dropped.over_limit;

        let mut exits = base.exits();
        exits.remove(Leaving::Untracked(dropped.expired), Exit::Expired);
        exits.remove(Leaving::Untracked(dropped.over_limit), Exit::MaxLen);
        base.live_entries.free(stream.take_freed());
    }

    fn next_deadline(&self) -> Option<u64> {
        let deadlines = [
            self.stream.next_expiry_ms(&self.base),
            self.base.recent_keys.next_end_ms(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Allows the group's time to jump forward even if the stream has messages: a stream may never
    /// become empty, and its readers look for messages by their timestamps. Retention does not
    /// count the jump as age. That works only in format versions whose log records the clock lag.
    fn may_skip_time(&self) -> bool {
        let keeps_ages = self.stream.is_empty() || self.base.stamp().version >= version::CLOCK_LAG;
        keeps_ages && self.base.recent_keys.is_empty()
    }

    fn publish(&mut self, _: u32, message: &Arrival<'_>, _: &mut Vec<Effect>) -> Verdict {
        let stored = &message.stored;
        let is_new = self.base.record_if_new(stored, message.log_ref.index);
        if is_new {
            self.stream.append(message.log_ref, 1, 0);
            self.base.totals.published += 1;
            if !stored.is_moved && bridge_note(stored).is_some_and(|note| note.is_migrated) {
                self.base.totals.migrated += 1;
            }
        }
        Verdict::Accepted
    }

    /// Appends a message from a backup, and refuses it if it cannot keep its offset. Also restores
    /// producers' publishing ids and stored offsets.
    fn restore_message(&mut self, message: &Arrival<'_>, state: &Restore) -> Verdict {
        if state.messages.is_some() {
            self.base.require_version(version::STREAM_PROTOCOL);
        }
        // A backup record without messages holds producers' publishing ids or stored offsets.
        if state.count() == 0 {
            return self.restore_names(&state.own);
        }

        let time_ms = state.time_ms.min(self.base.now_ms);
        if state.age_start_ms > 0 && self.base.stamp().version >= version::CLOCK_LAG {
            let age_start_ms = state.age_start_ms.min(self.base.now_ms);
            self.base.clock_lag.restore(time_ms, age_start_ms);
        }
        let verdict =
            self.stream
                .append_restored(message.log_ref, state.count(), state.offset, time_ms);
        if verdict == Verdict::Accepted {
            self.base.totals.published += u64::from(state.count());
        }
        verdict
    }

    fn call(
        &mut self,
        slot: Option<u32>,
        seq: u64,
        request: &[u8],
        _: Option<&Arrival<'_>>,
        out: &mut Vec<Effect>,
    ) -> Result<Verdict, Malformed> {
        let request = StreamRequest::decode(request).map_err(|_| Malformed)?;
        let slot = slot.ok_or(Malformed)?;
        let kind = request.kind.ok_or(Malformed)?;

        self.base.require_version(version::STREAM_PROTOCOL);
        self.apply_request(slot, &kind, request.names_bytes, out);
        self.answer_request(slot, seq, &kind, out);
        Ok(Verdict::Accepted)
    }

    fn apply_command(
        &mut self,
        slot: u32,
        seq: u64,
        command: Command<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<Verdict, Malformed> {
        match command {
            Command::Append {
                offset,
                payload,
                append,
            } if !self.base.ended => {
                let index = self.base.live_entries.open_index();
                let bundle = Arrival::decode(index, offset, payload, None)?;
                self.append_bundle(&bundle, &append)?;
                Ok(Verdict::Accepted)
            }
            command => apply_shared_command(self, slot, seq, command, out),
        }
    }

    fn repeat_reply(
        &self,
        slot: u32,
        seq: u64,
        command: &Command<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), Malformed> {
        let Command::Call { request, .. } = command else {
            return repeat_shared_reply(self, slot, seq, command, out);
        };
        let request = StreamRequest::decode(*request).map_err(|_| Malformed)?;
        let kind = request.kind.ok_or(Malformed)?;
        self.answer_request(slot, seq, &kind, out);
        Ok(())
    }

    fn apply_system(
        &mut self,
        command: Command<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), Malformed> {
        let Command::MessagesLost(lost) = command else {
            return apply_shared_system_command(self, command, out);
        };
        let newly_lost = self.stream.set_missing(lost.index, lost.messages);
        self.base
            .exits()
            .remove(Leaving::Untracked(newly_lost), Exit::Lost);
        self.base.losses.messages += newly_lost;
        Ok(())
    }

    fn after_command(&mut self, out: &mut Vec<Effect>) {
        self.base.report_credits(0, false, out);
        self.groups.update_turns(out);
    }

    fn clear(&mut self) -> u64 {
        let count = self.stream.len();
        self.stream.clear();
        self.sequences = Names::default();
        self.offsets = Names::default();
        self.groups = ConsumerGroups::default();
        count
    }

    /// Resolves the start position to an offset once, so that a repeated request gets the same
    /// offset. Adds the consumer to its consumer group, if it names one.
    fn prepare_consumer(&mut self, slot: u32, attach: &mut queue::Attach) {
        let start = if attach.chunk_bytes == 0 {
            self.stream.resolve(attach.from.as_ref(), self.base.now_ms)
        } else {
            self.resolve_for_chunk_reader(attach.from.as_ref())
        };
        attach.from = Some(start);

        if let Some(member) = &attach.member {
            self.base.require_version(version::STREAM_PROTOCOL);
            let id = (self.base.session(slot), attach.consumer);
            self.groups.join(id, member);
        }
    }

    fn cancel_consumers(&mut self, consumer_slots: &[u32], _: TakeBack<'_>) {
        for &slot in consumer_slots {
            let consumer = self.base.consumers.get(slot);
            if let Some(member) = &consumer.attach.member {
                let id = (
                    self.base.session(consumer.session),
                    consumer.attach.consumer,
                );
                self.groups.leave(id, &member.group);
            }
        }
        self.base.consumers.cancel(consumer_slots);
    }

    fn repeat_notices(&self, cause: RepeatCause, out: &mut Vec<Effect>) {
        for group in self.groups.by_name.values() {
            group.notify_active(out);
        }

        // Only the sessions know their consumers' positions, so a new leader has to ask for them.
        if cause == RepeatCause::NewLeader {
            for row in self.base.consumers() {
                let consumer = row.attach.consumer;
                let notice = ReplyKind::ReaderUnknown(queue::ReaderUnknown { consumer });
                out.push(Effect::notice(row.session, notice));
            }
        }
    }

    /// Tells the session again which of its consumers are the active members of their consumer
    /// groups. The messages are repeated by the leader's stream readers, outside the machine.
    fn redeliver(&self, slot: u32, request: &queue::Resync, out: &mut Vec<Effect>) -> Redelivered {
        for requested in &request.consumers {
            if requested.credit_only {
                continue;
            }
            let id = (self.base.session(slot), requested.consumer);
            if let Some(name) = group_name(&self.base, id)
                && let Some(group) = self.groups.by_name.get(name)
                && group.active == Some(id)
            {
                group.notify_active(out);
            }
        }
        Redelivered::All
    }

    fn contents(&self) -> Stats {
        Stats {
            ready: self.stream.len(),
            ready_bytes: self.stream.bytes(),
            offsets: Some((self.stream.first(), self.stream.next())),
            ..Stats::default()
        }
    }

    fn holds(&self, index: u64) -> bool {
        self.stream.is_live(index)
    }

    fn held_entries(&self) -> Vec<Range<u64>> {
        merge_ranges(self.stream.live())
    }

    fn is_consumer_active(&self, row: &ConsumerRow<'_>) -> bool {
        let Some(member) = &row.attach.member else {
            return true;
        };
        let group = self.groups.by_name.get(&member.group);
        group.is_none_or(|group| group.active == Some((row.session, row.attach.consumer)))
    }

    fn numbers(&self) -> Range<u64> {
        self.stream.first()..self.stream.next()
    }

    fn own_memory(&self) -> usize {
        self.stream.memory() + self.sequences.memory() + self.offsets.memory()
    }

    /// Answers an operator's query. `question` is a [`Query`] as JSON.
    fn query(&self, question: &str) -> Option<String> {
        let query = serde_json::from_str(question).ok()?;
        self.answer_query(&query).ok()
    }

    /// Only marks the lost data, because the index does not know how many messages it held. The
    /// leader counts them, and reports them with [`Command::MessagesLost`].
    fn remove_lost(&mut self, lost: LostData<'_>, _: &mut Vec<Effect>) {
        match lost {
            LostData::Parts { index, holes } => self.stream.mark_holes(index, holes),
            LostData::Entries(_) => {
                for index in self.held_entries().into_iter().flatten() {
                    if lost.affects_entry(index) {
                        self.stream.mark_lost(index);
                    }
                }
            }
        }
    }

    fn has_own_messages_in(&self, index: u64, holes: &[Range<usize>]) -> bool {
        self.stream.is_live(index) && !self.stream.knows_holes(index, holes)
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
            self.sequences = Names::read(input)?;
            self.offsets = Names::read(input)?;
            self.groups = input.take()?;
        }
        ensure(self.groups.is_valid(&self.base), "consumer groups")?;
        ensure(
            self.stream.is_valid() && !self.base.has_dead_letters(),
            "stream",
        )?;

        // The stream's index knows its entries, so the base counts none.
        self.base.finish_restore(input, std::iter::empty())
    }

    fn snapshot_bytes(&self) -> u64 {
        (self.sequences.memory() + self.offsets.memory()) as u64
    }

    /// Returns an empty backup snapshot. A stream fills it only in `close_backup`.
    fn open_backup(&self, base: Base) -> AnyMachine {
        Box::new(Self::from_base(base))
    }

    /// Copies the stream's index, publishing ids and stored offsets into the backup snapshot.
    /// Messages leave a stream only by retention, so a copy at this point is enough.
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
