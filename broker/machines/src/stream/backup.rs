//! Reads a stream's backup snapshot: first its messages, one log entry at a time, and then its
//! producers' publishing ids and its stored offsets.

use std::task::{Poll, ready};

use bytes::Bytes;
use prost::Message as _;
use warren_proto::backup::Part;
use warren_proto::queue::{NamedNumber, Restore, SavedNames};
use warren_proto::record::MessageTimes;

use super::names::Names;
use super::{Stream, StreamMachine};
use crate::backup::Position;
use crate::base::ClockLag;
use crate::base::backup::{BackupReader, NO_MESSAGE, OpenPart, ReadEntry};

/// A [`Position::index`] from this value on is no log index. It counts the backup records with
/// publishing ids and stored offsets, which follow the messages.
const FIRST_NAMES_INDEX: u64 = 1 << 63;
/// The most publishing ids or stored offsets in one backup record.
const NAMES_PER_RECORD: usize = 1_000;

/// Reads a closed backup snapshot of a stream, part by part.
pub(super) struct StreamReader {
    stream: Stream,
    clock_lag: ClockLag,
    /// The backup records with the publishing ids and the stored offsets, which follow the
    /// messages.
    name_records: Vec<SavedNames>,
    /// What to copy next: a log index, or [`FIRST_NAMES_INDEX`] plus a position in `name_records`.
    /// `None` at the end.
    next_index: Option<u64>,
    /// The offset that the next message gets in the backup.
    next_offset: u64,
    part: OpenPart,
}

impl StreamReader {
    /// Returns a reader at the start of `snapshot`.
    pub(super) fn new(snapshot: &StreamMachine) -> Self {
        let mut name_records = Vec::new();
        for sequences in named_numbers(&snapshot.sequences).chunks(NAMES_PER_RECORD) {
            name_records.push(SavedNames {
                sequences: sequences.to_vec(),
                offsets: Vec::new(),
            });
        }
        for offsets in named_numbers(&snapshot.offsets).chunks(NAMES_PER_RECORD) {
            name_records.push(SavedNames {
                sequences: Vec::new(),
                offsets: offsets.to_vec(),
            });
        }

        let stream = snapshot.stream.clone();
        let first_offset = stream.first();
        Self {
            next_index: stream.entry_before(first_offset).map(|(index, _)| index),
            next_offset: first_offset,
            stream,
            clock_lag: snapshot.base.clock_lag,
            name_records,
            part: OpenPart::default(),
        }
    }

    /// The value of `next_index` for the record at this position in `name_records`; `None` if there
    /// is no such record.
    fn names_index(&self, position: u64) -> Option<u64> {
        (position < self.name_records.len() as u64).then_some(FIRST_NAMES_INDEX + position)
    }

    /// Adds an encoded [`SavedNames`] to the backup part that is being filled, as a record without
    /// messages.
    fn copy_names(&mut self, encoded: Vec<u8>) {
        self.part.bytes += encoded.len();
        let state = Restore {
            own: encoded.into(),
            messages: Some(0),
            ..Restore::default()
        };
        self.part.push(state, NO_MESSAGE);
    }

    /// Adds the stream's messages in the log entry at `index` to the backup part that is being
    /// filled.
    fn copy_entry(&mut self, index: u64, entry_time_ms: u64, payload: &Bytes) {
        let times = MessageTimes::of(payload, entry_time_ms);
        for span in self.stream.message_spans(index, payload) {
            let is_lost = span.len == 0;
            if is_lost {
                continue;
            }

            let time_ms = times.at(span.start);
            let mut state = Restore {
                offset: self.next_offset,
                time_ms,
                ..Restore::default()
            };
            // `messages` and `age_start_ms` are only set if they differ from what their absence
            // means: one message, whose age counts from `time_ms`.
            if span.messages != 1 {
                state.messages = Some(span.messages);
            }
            let age_start_ms = self.clock_lag.age_start_ms(time_ms);
            if age_start_ms > time_ms {
                state.age_start_ms = age_start_ms;
            }

            self.part.push(state, span.payload(payload));
            self.next_offset += u64::from(span.messages);
        }
    }
}

/// All names with their numbers, the least recently written first.
fn named_numbers(names: &Names) -> Vec<NamedNumber> {
    names
        .iter()
        .map(|(name, number)| NamedNumber {
            name: name.into(),
            number,
        })
        .collect()
}

impl BackupReader for StreamReader {
    fn seek(&mut self, to: Position) -> bool {
        let current = self.part.position;
        if (to.messages, to.index) > (current.messages, current.index) {
            self.next_index = Some(to.index);
            self.next_offset = self.stream.first() + to.messages;
            self.part = OpenPart::at(to);
        }
        self.part.position == to
    }

    fn take_part(
        &mut self,
        bytes: usize,
        read_entry: &mut ReadEntry<'_>,
    ) -> Poll<Option<(Part, Option<Position>)>> {
        while self.part.bytes < bytes
            && let Some(index) = self.next_index
        {
            if let Some(position) = index.checked_sub(FIRST_NAMES_INDEX) {
                let Some(record) = self.name_records.get(position as usize) else {
                    return Poll::Ready(None);
                };
                self.copy_names(record.encode_to_vec());
                self.next_index = self.names_index(position + 1);
                continue;
            }

            // A lost entry is skipped. A restored stream has no gaps, so the later messages get
            // lower offsets.
            if !self.stream.is_lost(index) {
                let Some((time_ms, payload)) = ready!(read_entry(index)) else {
                    return Poll::Ready(None);
                };
                self.copy_entry(index, time_ms, &payload);
            }
            self.next_index = self
                .stream
                .entry_after(index)
                .or_else(|| self.names_index(0));
        }
        Poll::Ready(Some(self.part.finish(self.next_index)))
    }
}
