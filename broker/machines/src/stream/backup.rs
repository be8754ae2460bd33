//! Reads a stream's backup snapshot: first its messages, one log entry at a time, and then its
//! producers' publishing ids and its stored offsets.

use std::task::{Poll, ready};

use bytes::Bytes;
use prost::Message as _;
use warren_proto::backup::Part;
use warren_proto::queue::{NamedNumber, Restore, SavedNames};
use warren_proto::record::MessageTimestamps;

use super::names::NumbersByName;
use super::{StreamIndex, StreamMachine};
use crate::backup::Position;
use crate::base::ClockLag;
use crate::base::backup::{BackupReader, EMPTY_PUBLISH_PAYLOAD, PartBuilder, ReadEntryFn};

/// The value of [`Position::index`] for the first backup record with publishing ids or stored
/// offsets. These records follow the messages, and are numbered from here on. Lower values are log
/// indexes.
const FIRST_NAME_RECORD_INDEX: u64 = 1 << 63;
/// The most publishing ids or stored offsets in one backup record.
const NAMES_PER_RECORD: usize = 1_000;

/// Reads a closed backup snapshot of a stream, part by part.
pub(super) struct StreamBackupReader {
    stream_index: StreamIndex,
    clock_lag: ClockLag,
    /// The backup records with the publishing ids and the stored offsets, which follow the
    /// messages.
    name_records: Vec<SavedNames>,
    /// What to copy next: a log index, or [`FIRST_NAME_RECORD_INDEX`] plus a position in
    /// `name_records`. `None` at the end.
    next_index: Option<u64>,
    /// The offset that the next message gets in the backup.
    next_offset: u64,
    part: PartBuilder,
}

impl StreamBackupReader {
    /// Returns a reader at the start of `snapshot`.
    pub(super) fn new(snapshot: &StreamMachine) -> Self {
        let mut name_records = Vec::new();
        for sequences in named_numbers(&snapshot.publishing_ids).chunks(NAMES_PER_RECORD) {
            name_records.push(SavedNames {
                sequences: sequences.to_vec(),
                offsets: Vec::new(),
            });
        }
        for offsets in named_numbers(&snapshot.stored_offsets).chunks(NAMES_PER_RECORD) {
            name_records.push(SavedNames {
                sequences: Vec::new(),
                offsets: offsets.to_vec(),
            });
        }

        let stream_index = snapshot.stream_index.clone();
        let first_offset = stream_index.first_offset();
        Self {
            next_index: stream_index
                .search_start_for_offset(first_offset)
                .map(|(index, _)| index),
            next_offset: first_offset,
            stream_index,
            clock_lag: snapshot.base.clock_lag,
            name_records,
            part: PartBuilder::default(),
        }
    }

    /// The value of `next_index` for the record at this position in `name_records`; `None` if there
    /// is no such record.
    fn name_record_index(&self, position: u64) -> Option<u64> {
        (position < self.name_records.len() as u64).then_some(FIRST_NAME_RECORD_INDEX + position)
    }

    /// Adds an encoded [`SavedNames`] to the backup part that is being filled, as a record without
    /// messages.
    fn add_name_record_to_part(&mut self, encoded: Vec<u8>) {
        self.part.bytes += encoded.len();
        let state = Restore {
            own: encoded.into(),
            messages: Some(0),
            ..Restore::default()
        };
        self.part.push(state, EMPTY_PUBLISH_PAYLOAD);
    }

    /// Adds the stream's messages in the log entry at `index` to the backup part that is being
    /// filled.
    fn add_entry_to_part(&mut self, index: u64, entry_time_ms: u64, payload: &Bytes) {
        let times = MessageTimestamps::from_entry(payload, entry_time_ms);
        for span in self.stream_index.message_spans(index, payload) {
            let is_lost = span.len == 0;
            if is_lost {
                continue;
            }

            let time_ms = times.timestamp_ms_at_offset(span.start_byte);
            let mut state = Restore {
                offset: self.next_offset,
                time_ms,
                ..Restore::default()
            };
            // `messages` and `age_start_ms` are only set if they differ from what their absence
            // means: one message, whose age counts from `time_ms`.
            if span.message_count != 1 {
                state.messages = Some(span.message_count);
            }
            let age_start_ms = self.clock_lag.age_counts_from_ms(time_ms);
            if age_start_ms > time_ms {
                state.age_start_ms = age_start_ms;
            }

            self.part.push(state, span.payload(payload));
            self.next_offset += u64::from(span.message_count);
        }
    }
}

/// All names with their numbers, the least recently written first.
fn named_numbers(names: &NumbersByName) -> Vec<NamedNumber> {
    names
        .iter()
        .map(|(name, number)| NamedNumber {
            name: name.into(),
            number,
        })
        .collect()
}

impl BackupReader for StreamBackupReader {
    fn seek(&mut self, to: Position) -> bool {
        let current = self.part.start_position;
        if (to.messages, to.index) > (current.messages, current.index) {
            self.next_index = Some(to.index);
            self.next_offset = self.stream_index.first_offset() + to.messages;
            self.part = PartBuilder::starting_at(to);
        }
        self.part.start_position == to
    }

    fn read_next_part(
        &mut self,
        part_bytes: usize,
        read_entry: &mut ReadEntryFn<'_>,
    ) -> Poll<Option<(Part, Option<Position>)>> {
        while self.part.bytes < part_bytes
            && let Some(index) = self.next_index
        {
            if let Some(position) = index.checked_sub(FIRST_NAME_RECORD_INDEX) {
                let Some(record) = self.name_records.get(position as usize) else {
                    return Poll::Ready(None);
                };
                self.add_name_record_to_part(record.encode_to_vec());
                self.next_index = self.name_record_index(position + 1);
                continue;
            }

            // A lost entry is skipped. A restored stream has no gaps, so the later messages get
            // lower offsets.
            if !self.stream_index.is_entry_lost(index) {
                let Some((time_ms, payload)) = ready!(read_entry(index)) else {
                    return Poll::Ready(None);
                };
                self.add_entry_to_part(index, time_ms, &payload);
            }
            self.next_index = self
                .stream_index
                .next_entry_with_messages(index)
                .or_else(|| self.name_record_index(0));
        }
        Poll::Ready(Some(self.part.finish(self.next_index)))
    }
}
