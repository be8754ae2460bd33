//! Reads a stream's backup snapshot: its messages, an entry at a time, and then what it knows by
//! name.

use std::task::{Poll, ready};

use prost::Message as _;
use warren_proto::backup::Part;
use warren_proto::queue::{NamedNumber, Restore, SavedNames};
use warren_proto::record::MessageTimes;

use super::names::Names;
use super::{Stream, StreamMachine};
use crate::backup::Position;
use crate::base::ClockLag;
use crate::base::backup::{BackupReader, NO_MESSAGE, OpenPart, ReadEntry};

/// A [`Position::index`] from here on is no log index, but counts the records with names.
const NAMES: u64 = 1 << 63;
/// The most names in one record.
const NAMES_MAX: usize = 1_000;

pub(super) struct StreamReader {
    stream: Stream,
    clock_lag: ClockLag,
    names: Vec<SavedNames>,
    /// What to copy next, and the offset of its first message.
    index: Option<u64>,
    offset: u64,
    part: OpenPart,
}

impl StreamReader {
    pub(super) fn new(snapshot: &StreamMachine) -> Self {
        let records = |names: &Names| {
            let all = Vec::from_iter(names.iter().map(|(name, number)| NamedNumber {
                name: name.into(),
                number,
            }));
            Vec::from_iter(all.chunks(NAMES_MAX).map(<[_]>::to_vec))
        };
        let sequences = records(&snapshot.sequences)
            .into_iter()
            .map(|sequences| SavedNames {
                sequences,
                offsets: Vec::new(),
            });
        let offsets = records(&snapshot.offsets)
            .into_iter()
            .map(|offsets| SavedNames {
                sequences: Vec::new(),
                offsets,
            });
        let stream = snapshot.stream.clone();
        let offset = snapshot.stream.first();
        let index = stream.entry_before(offset).map(|(index, _)| index);
        Self {
            stream,
            clock_lag: snapshot.base.clock_lag,
            names: sequences.chain(offsets).collect(),
            index,
            offset,
            part: OpenPart::default(),
        }
    }

    /// The index for the record with names at this position, if there is one.
    fn names_at(&self, at: u64) -> Option<u64> {
        (at < self.names.len() as u64).then_some(NAMES + at)
    }
}

impl BackupReader for StreamReader {
    fn seek(&mut self, to: Position) -> bool {
        if (to.messages, to.index) > (self.part.position.messages, self.part.position.index) {
            self.index = Some(to.index);
            self.offset = self.stream.first() + to.messages;
            self.part = OpenPart::at(to);
        }
        self.part.position == to
    }

    fn take_part(
        &mut self,
        bytes: usize,
        entry: &mut ReadEntry<'_>,
    ) -> Poll<Option<(Part, Option<Position>)>> {
        while self.part.bytes < bytes
            && let Some(index) = self.index
        {
            if let Some(at) = index.checked_sub(NAMES) {
                let Some(own) = self.names.get(at as usize).map(SavedNames::encode_to_vec) else {
                    return Poll::Ready(None);
                };
                self.part.bytes += own.len();
                self.part.push(
                    Restore {
                        own: own.into(),
                        messages: Some(0),
                        ..Restore::default()
                    },
                    NO_MESSAGE,
                );
                self.index = self.names_at(at + 1);
                continue;
            }
            // A restored stream has no gaps, so the offsets behind a lost entry move up.
            let read = if self.stream.is_lost(index) {
                Some(Default::default())
            } else {
                ready!(entry(index))
            };
            let Some((time_ms, payload)) = read else {
                return Poll::Ready(None);
            };
            let times = MessageTimes::of(&payload, time_ms);
            for span in self
                .stream
                .message_spans(index, &payload)
                .into_iter()
                .filter(|span| span.len > 0)
            {
                let time_ms = times.at(span.start);
                let messages = Some(span.messages).filter(|messages| *messages != 1);
                let mut state = Restore {
                    offset: self.offset,
                    time_ms,
                    messages,
                    ..Restore::default()
                };
                let age_start_ms = self.clock_lag.age_start_ms(time_ms);
                if age_start_ms > time_ms {
                    state.age_start_ms = age_start_ms;
                }
                self.part.push(state, span.payload(&payload));
                self.offset += u64::from(span.messages);
            }
            self.index = self.stream.entry_after(index).or_else(|| self.names_at(0));
        }
        Poll::Ready(Some(self.part.finish(self.index)))
    }
}
