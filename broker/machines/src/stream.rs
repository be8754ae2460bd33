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
use warren_model::message::{bundle, format, read_bridge_note};
use warren_proto::MessageNumber;
use warren_proto::queue::{self, Restore, SavedNames, StreamRequest, reply::Kind as ReplyKind};
use warren_proto::record::{Command, RemovalReason, StoredMessage};
use warren_proto::version;

use self::backup::StreamBackupReader;
pub use self::calls::{ConsumerGroupsByName, NamesPage, Query};
use self::groups::{ConsumerGroups, consumer_group_name};
pub use self::index::{PublishSpan, StreamIndex};
use self::names::{NameLimits, NumbersByName};
use crate::base::backup::BackupReader;
use crate::base::commands::apply_shared_command;
use crate::base::snapshot::{Error, Reader, SlotPositions, Writer, ensure_valid};
use crate::base::{
    AnyMachine, ArrivingMessage, Base, CommandVerdict, ConsumerRow, ConsumerSlot, Effect, LogEntry,
    LostData, MachineRules, MalformedCommand, MessagesToRemove, ReclaimedMessages, RepeatCause,
    ResyncCoverage, SessionSlot, Stats, apply_shared_system_command, merge_ranges,
    repeat_shared_reply,
};

/// The state machine of one stream.
#[derive(Clone, Debug)]
pub struct StreamMachine {
    base: Base,
    /// The index of the stream's messages.
    pub stream_index: StreamIndex,
    /// The highest publishing id of each named producer.
    publishing_ids: NumbersByName,
    /// The offsets that readers have stored, by the readers' names.
    stored_offsets: NumbersByName,
    consumer_groups: ConsumerGroups,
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
        bundle: &ArrivingMessage<'_>,
        append: &queue::Append,
    ) -> Result<(), MalformedCommand> {
        if !format::is_bundle(bundle.payload) {
            return Err(MalformedCommand);
        }
        self.base.raise_format_version(version::STREAM_PROTOCOL);

        // Only a named producer sends publishing ids.
        let mut duplicates = 0;
        if let Some(last_range) = append.ids.last() {
            let mut highest_id = last_range
                .first
                .saturating_add(last_range.len.saturating_sub(1).into());
            if let Some(known_id) = self.publishing_ids.get(&append.producer) {
                duplicates = count_duplicates(&bundle.stored, append, known_id);
                highest_id = highest_id.max(known_id);
            }
            let limits = self.name_limits(append.names_bytes);
            self.publishing_ids
                .set(&append.producer, highest_id, limits);
        }

        let new_messages = append.messages.saturating_sub(duplicates);
        if new_messages > 0 {
            self.stream_index
                .append(bundle.log_ref, new_messages, duplicates);
            self.base.totals.published += u64::from(new_messages);
        }
        Ok(())
    }

    /// The size limits for the map of named producers and for that of stored offsets. `bytes_max`
    /// is the memory that the current command allows such a map.
    fn name_limits(&self, bytes_max: u64) -> NameLimits {
        NameLimits {
            len_max: self.base.config.internal_limits.stream_names_max,
            bytes_max,
        }
    }

    /// Restores producers' publishing ids and stored offsets from an encoded [`SavedNames`].
    fn restore_ids_and_offsets(&mut self, encoded: &[u8]) -> CommandVerdict {
        let Ok(saved) = SavedNames::decode(encoded) else {
            return CommandVerdict::Refused;
        };
        let limits = self.name_limits(u64::MAX);
        for sequence in &saved.sequences {
            self.publishing_ids
                .set(&sequence.name, sequence.number, limits);
        }
        for offset in &saved.offsets {
            self.stored_offsets.set(&offset.name, offset.number, limits);
        }
        CommandVerdict::Accepted
    }
}

/// The number of duplicates in a bundle (a batch from the stream protocol): the messages whose
/// publishing ids are at most `known_id`. The ids ascend, so these are the bundle's first messages.
fn count_duplicates(stored: &StoredMessage<'_>, append: &queue::Append, known_id: u64) -> u32 {
    let ids = append
        .ids
        .iter()
        .flat_map(|range| (0..range.len).map(|nth| range.first.saturating_add(nth.into())));
    let mut duplicates: u32 = 0;
    for (id, entry) in ids.zip(bundle::entries(stored)) {
        if id > known_id {
            break;
        }
        duplicates = duplicates.saturating_add(entry.message_count);
    }
    duplicates
}

impl MachineRules for StreamMachine {
    fn from_base(base: Base) -> Self {
        Self {
            base,
            stream_index: StreamIndex::default(),
            publishing_ids: NumbersByName::default(),
            stored_offsets: NumbersByName::default(),
            consumer_groups: ConsumerGroups::default(),
        }
    }

    fn base(&self) -> &Base {
        &self.base
    }

    fn base_mut(&mut self) -> &mut Base {
        &mut self.base
    }

    fn begin_entry(&mut self, entry: &LogEntry<'_>, _: &mut Vec<Effect>) {
        if let Some(holes) = entry.lost_byte_ranges {
            self.stream_index
                .mark_byte_ranges_lost(entry.meta.index, holes);
        }
        self.base.begin_entry(entry.meta);
        self.stream_index.begin_entry(entry.meta.index);
    }

    /// Adds the entry's messages to the index, and applies the retention limits.
    fn finish_entry(&mut self, _: u64, payload: &[u8]) {
        let Self {
            base, stream_index, ..
        } = self;
        let dropped = stream_index.finish_entry(payload, base);
        base.totals.expired += dropped.expired_count;
        base.totals.over_length_limit += dropped.over_size_limit_count;

        let mut exits = base.remover();
        exits.remove(
            MessagesToRemove::Untracked(dropped.expired_count),
            RemovalReason::Expired,
        );
        exits.remove(
            MessagesToRemove::Untracked(dropped.over_size_limit_count),
            RemovalReason::MaxLen,
        );
        base.live_entries
            .mark_entries_freed(stream_index.take_freed_entries());
    }

    fn next_deadline_ms(&self) -> Option<u64> {
        let deadlines = [
            self.stream_index.oldest_chunk_expires_at_ms(&self.base),
            self.base.deduplication_caches.next_cache_empty_at_ms(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Allows the group's time to jump forward even if the stream has messages: a stream may never
    /// become empty, and its readers look for messages by their timestamps. Retention does not
    /// count the jump as age. That works only in format versions whose log records the clock lag.
    fn may_time_jump_forward(&self) -> bool {
        let keeps_ages =
            self.stream_index.is_empty() || self.base.stamp().version >= version::CLOCK_LAG;
        keeps_ages && self.base.deduplication_caches.is_empty()
    }

    fn publish(
        &mut self,
        _: SessionSlot,
        message: &ArrivingMessage<'_>,
        _: &mut Vec<Effect>,
    ) -> CommandVerdict {
        let stored = &message.stored;
        let is_new = self
            .base
            .record_origin_if_new(stored, message.log_ref.index);
        if is_new {
            self.stream_index.append(message.log_ref, 1, 0);
            self.base.totals.published += 1;
            if !stored.is_moved && read_bridge_note(stored).is_some_and(|note| note.is_migrated) {
                self.base.totals.migrated += 1;
            }
        }
        CommandVerdict::Accepted
    }

    /// Appends a message from a backup, and refuses it if it cannot keep its offset. Also restores
    /// producers' publishing ids and stored offsets.
    fn restore_message(
        &mut self,
        message: &ArrivingMessage<'_>,
        state: &Restore,
    ) -> CommandVerdict {
        if state.messages.is_some() {
            self.base.raise_format_version(version::STREAM_PROTOCOL);
        }
        // A backup record without messages holds producers' publishing ids or stored offsets.
        if state.message_count() == 0 {
            return self.restore_ids_and_offsets(&state.own);
        }

        let time_ms = state.time_ms.min(self.base.now_ms);
        if state.age_start_ms > 0 && self.base.stamp().version >= version::CLOCK_LAG {
            let age_start_ms = state.age_start_ms.min(self.base.now_ms);
            self.base
                .clock_lag
                .widen_for_restored_message(time_ms, age_start_ms);
        }
        let verdict = self.stream_index.append_restored(
            message.log_ref,
            state.message_count(),
            state.offset,
            time_ms,
        );
        if verdict == CommandVerdict::Accepted {
            self.base.totals.published += u64::from(state.message_count());
        }
        verdict
    }

    fn apply_call(
        &mut self,
        slot: Option<SessionSlot>,
        seq: u64,
        request: &[u8],
        _: Option<&ArrivingMessage<'_>>,
        out: &mut Vec<Effect>,
    ) -> Result<CommandVerdict, MalformedCommand> {
        let request = StreamRequest::decode(request).map_err(|_| MalformedCommand)?;
        let slot = slot.ok_or(MalformedCommand)?;
        let kind = request.kind.ok_or(MalformedCommand)?;

        self.base.raise_format_version(version::STREAM_PROTOCOL);
        self.apply_request(slot, &kind, request.names_bytes, out);
        self.answer_request(slot, seq, &kind, out);
        Ok(CommandVerdict::Accepted)
    }

    fn apply_command(
        &mut self,
        slot: SessionSlot,
        seq: u64,
        command: Command<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<CommandVerdict, MalformedCommand> {
        match command {
            Command::Append {
                offset,
                payload,
                append,
            } if !self.base.is_deleted => {
                let index = self.base.live_entries.current_index();
                let bundle = ArrivingMessage::decode(index, offset, payload, None)?;
                self.append_bundle(&bundle, &append)?;
                Ok(CommandVerdict::Accepted)
            }
            command => apply_shared_command(self, slot, seq, command, out),
        }
    }

    fn repeat_reply(
        &self,
        slot: SessionSlot,
        seq: u64,
        command: &Command<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), MalformedCommand> {
        let Command::Call { request, .. } = command else {
            return repeat_shared_reply(self, slot, seq, command, out);
        };
        let request = StreamRequest::decode(*request).map_err(|_| MalformedCommand)?;
        let kind = request.kind.ok_or(MalformedCommand)?;
        self.answer_request(slot, seq, &kind, out);
        Ok(())
    }

    fn apply_system_command(
        &mut self,
        command: Command<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), MalformedCommand> {
        let Command::MessagesLost(lost) = command else {
            return apply_shared_system_command(self, command, out);
        };
        let newly_lost = self.stream_index.set_lost_count(lost.index, lost.messages);
        self.base
            .remover()
            .remove(MessagesToRemove::Untracked(newly_lost), RemovalReason::Lost);
        self.base.losses.messages += newly_lost;
        Ok(())
    }

    fn after_command(&mut self, out: &mut Vec<Effect>) {
        self.base.send_credit_notices(0, false, out);
        self.consumer_groups.update_active_consumers(out);
    }

    fn clear_messages(&mut self) -> u64 {
        let count = self.stream_index.len();
        self.stream_index.clear();
        self.publishing_ids = NumbersByName::default();
        self.stored_offsets = NumbersByName::default();
        self.consumer_groups = ConsumerGroups::default();
        count
    }

    /// Resolves the start position to an offset once, so that a repeated request gets the same
    /// offset. Adds the consumer to its consumer group, if it names one.
    fn prepare_consumer(&mut self, slot: SessionSlot, attach: &mut queue::Attach) {
        let start = if attach.chunk_bytes == 0 {
            self.stream_index
                .resolve_start_position(attach.from.as_ref(), self.base.now_ms)
        } else {
            self.resolve_start_for_chunk_reader(attach.from.as_ref())
        };
        attach.from = Some(start);

        if let Some(member) = &attach.member {
            self.base.raise_format_version(version::STREAM_PROTOCOL);
            let id = (self.base.session_id(slot), attach.consumer);
            self.consumer_groups.join(id, member);
        }
    }

    fn cancel_consumers(&mut self, consumer_slots: &[ConsumerSlot], _: ReclaimedMessages<'_>) {
        for &slot in consumer_slots {
            let consumer = self.base.consumers.get(slot);
            if let Some(member) = &consumer.attach.member {
                let id = (
                    self.base.session_id(consumer.session_slot),
                    consumer.attach.consumer,
                );
                self.consumer_groups.leave(id, &member.group);
            }
        }
        self.base.consumers.cancel(consumer_slots);
    }

    fn repeat_notices(&self, cause: RepeatCause, out: &mut Vec<Effect>) {
        for group in self.consumer_groups.by_name.values() {
            group.notify_active_consumer(out);
        }

        // Only the sessions know their consumers' positions, so a new leader has to ask for them.
        if cause == RepeatCause::NewLeader {
            for row in self.base.consumer_rows() {
                let consumer = row.attach.consumer;
                let notice = ReplyKind::ReaderUnknown(queue::ReaderUnknown { consumer });
                out.push(Effect::notice(row.session, notice));
            }
        }
    }

    /// Tells the session again which of its consumers are the active members of their consumer
    /// groups. The messages are repeated by the leader's stream readers, outside the machine.
    fn repeat_missed_deliveries(
        &self,
        slot: SessionSlot,
        request: &queue::Resync,
        out: &mut Vec<Effect>,
    ) -> ResyncCoverage {
        for requested in &request.consumers {
            if requested.credit_only {
                continue;
            }
            let id = (self.base.session_id(slot), requested.consumer);
            if let Some(name) = consumer_group_name(&self.base, id)
                && let Some(group) = self.consumer_groups.by_name.get(name)
                && group.active == Some(id)
            {
                group.notify_active_consumer(out);
            }
        }
        ResyncCoverage::All
    }

    fn message_stats(&self) -> Stats {
        Stats {
            ready_count: self.stream_index.len(),
            ready_bytes: self.stream_index.payload_bytes(),
            first_and_next_offset: Some((
                self.stream_index.first_offset(),
                self.stream_index.next_offset(),
            )),
            ..Stats::default()
        }
    }

    fn has_messages_in_entry(&self, index: u64) -> bool {
        self.stream_index.is_entry_live(index)
    }

    fn entries_with_messages(&self) -> Vec<Range<u64>> {
        merge_ranges(self.stream_index.live_entry_ranges())
    }

    fn is_consumer_active(&self, row: &ConsumerRow<'_>) -> bool {
        let Some(member) = &row.attach.member else {
            return true;
        };
        let group = self.consumer_groups.by_name.get(&member.group);
        group.is_none_or(|group| group.active == Some((row.session, row.attach.consumer)))
    }

    fn message_number_range(&self) -> Range<MessageNumber> {
        MessageNumber(self.stream_index.first_offset())
            ..MessageNumber(self.stream_index.next_offset())
    }

    fn memory_bytes_without_base(&self) -> usize {
        self.stream_index.memory_bytes()
            + self.publishing_ids.memory_bytes()
            + self.stored_offsets.memory_bytes()
    }

    /// Answers an operator's query. `question` is a [`Query`] as JSON.
    fn answer_operator_query(&self, question: &str) -> Option<String> {
        let query = serde_json::from_str(question).ok()?;
        self.answer_query(&query).ok()
    }

    /// Only marks the lost data, because the index does not know how many messages it held. The
    /// leader counts them, and reports them with [`Command::MessagesLost`].
    fn remove_lost_data(&mut self, lost: LostData<'_>, _: &mut Vec<Effect>) {
        match lost {
            LostData::ByteRanges { index, holes } => {
                self.stream_index.mark_byte_ranges_lost(index, holes)
            }
            LostData::Entries(_) => {
                for index in self.entries_with_messages().into_iter().flatten() {
                    if lost.affects_entry(index) {
                        self.stream_index.mark_entry_lost(index);
                    }
                }
            }
        }
    }

    fn has_own_messages_in_holes(&self, index: u64, holes: &[Range<usize>]) -> bool {
        self.stream_index.is_entry_live(index)
            && !self.stream_index.are_byte_ranges_marked_lost(index, holes)
    }

    fn is_entry_marked_lost(&self, index: u64) -> bool {
        self.stream_index.is_entry_lost(index)
    }

    fn write_state(&self, out: &mut Writer, _: &SlotPositions) {
        out.put(&self.stream_index);
        if self.base.stamp().version >= version::STREAM_PROTOCOL {
            self.stream_index.write_bundle_fields(out);
            self.publishing_ids.write_snapshot(out);
            self.stored_offsets.write_snapshot(out);
            out.put(&self.consumer_groups);
        }
    }

    fn read_state(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.stream_index = input.take()?;
        if self.base.stamp().version >= version::STREAM_PROTOCOL {
            self.stream_index.read_bundle_fields(input)?;
            self.publishing_ids = NumbersByName::read_snapshot(input)?;
            self.stored_offsets = NumbersByName::read_snapshot(input)?;
            self.consumer_groups = input.take()?;
        }
        ensure_valid(self.consumer_groups.is_valid(&self.base), "consumer groups")?;
        ensure_valid(
            self.stream_index.is_valid() && !self.base.has_dead_letters(),
            "stream",
        )?;

        // The stream's index knows its entries, so the base counts none.
        self.base.finish_restore(input, std::iter::empty())
    }

    fn snapshot_bytes(&self) -> u64 {
        (self.publishing_ids.memory_bytes() + self.stored_offsets.memory_bytes()) as u64
    }

    /// Returns an empty backup snapshot. A stream fills it only in `close_backup_snapshot`.
    fn open_backup_snapshot(&self, base: Base) -> AnyMachine {
        Box::new(Self::from_base(base))
    }

    /// Copies the stream's index, publishing ids and stored offsets into the backup snapshot.
    /// Messages leave a stream only by retention, so a copy at this point is enough.
    fn close_backup_snapshot(&self, snapshot: &mut AnyMachine) {
        let snapshot = snapshot.expect_kind_mut::<Self>();
        snapshot
            .base
            .raise_format_version(self.base.stamp().version);
        snapshot.stream_index = self.stream_index.clone();
        snapshot.publishing_ids = self.publishing_ids.clone();
        snapshot.stored_offsets = self.stored_offsets.clone();
    }

    fn backup_snapshot_reader(&self) -> Box<dyn BackupReader> {
        Box::new(StreamBackupReader::new(self))
    }
}
