//! A shovel's position in its source stream. A *landmark* is a message's offset and hash, by which
//! the shovel recognizes the stream. The *pump* is the part that moves the messages.
//!
//! A stream that is deleted and declared again counts its offsets from 0. A local stream then has
//! another group id, but AMQP does not tell one remote stream from another of the same name. So the
//! cursor remembers two messages of a remote stream as [`Landmarks`], and reads them again before
//! it trusts an offset:
//!
//! 1. A short-lived consumer reads the stream's first message. That reveals a new stream which is
//!    still shorter than the old one. RabbitMQ would deliver nothing at the old offset until the
//!    new stream has grown that far.
//! 2. The next consumer starts at the message where the shovel has stopped. That reveals a new
//!    stream which begins like the old one. This consumer stays, so the source cancels it if the
//!    stream is deleted later.
//!
//! If either message differs, the cursor goes back to offset 0. It never moves past a message that
//! the pump has not taken.

use std::collections::VecDeque;

use warren_machines::metadata::{Checkpoint, Landmark, Landmarks};

use super::{Memory, STREAM_OFFSET, offset_of};
use crate::port::{Consumer, Message, Result};

/// Decides where each consumer of a stream starts, and which of its deliveries are forwarded.
pub(super) struct Cursor {
    is_remote: bool,
    phase: Phase,
    /// The offset and hash of the stream's first message, when the shovel last read it.
    first: Option<Landmark>,
    /// Whether the stream's first message has yet to be read and compared since the last connect.
    is_first_unchecked: bool,
    /// The delivery tag and the position of each delivery, from the oldest one that the destination
    /// has not confirmed.
    unfinished: VecDeque<(u64, Position)>,
    /// The position after the last delivery. `None` while the shovel's arguments say where to
    /// start.
    next: Option<Position>,
    /// Set when the cursor goes back to offset 0. The pump clears it.
    pub(super) has_rewound: bool,
}

/// An offset from which reading a stream can continue.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
    offset: u64,
    /// In a remote stream: the offset and hash of the message at `offset` or of the one before it,
    /// if either is known.
    landmark: Option<Landmark>,
}

/// What the pump does with a delivery.
pub(super) enum Verdict {
    /// Acknowledge it without forwarding it. An acknowledgement removes nothing from a stream.
    Skip,
    /// Forward it, and pass its position to [`Cursor::advance`], if it has one.
    Forward(Option<Position>),
}

/// What the present consumer of the stream is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The consumer reads the stream's first message, to compare it with the remembered one.
    AwaitsFirst,
    /// The consumer has to deliver this message first, or else the stream counts as a new one.
    AwaitsLandmark(Landmark),
    /// The consumer's deliveries are forwarded.
    Reading,
    /// The consumer reads at the wrong place, and has to be replaced.
    Misplaced,
}

impl Cursor {
    pub(super) fn new(memory: &Memory, is_remote: bool) -> Self {
        let Landmarks { first, latest } = memory.checkpoint.landmarks;
        let uses_first = is_remote && !memory.skips_first_landmark;
        Self {
            is_remote,
            phase: Phase::Reading,
            first: if uses_first { first } else { None },
            is_first_unchecked: uses_first,
            unfinished: VecDeque::new(),
            next: memory.checkpoint.offset.map(|offset| Position {
                offset,
                landmark: latest,
            }),
            has_rewound: false,
        }
    }

    /// Sets the offset at which a new consumer of the stream starts. The source must have confirmed
    /// the end of the previous consumer.
    pub(super) fn place(&mut self, consumer: &mut Consumer) {
        if self.must_check_first() {
            self.phase = Phase::AwaitsFirst;
            consumer.arguments.insert(STREAM_OFFSET, "first");
            consumer.prefetch = 1;
            return;
        }

        self.phase = Phase::Reading;
        let Some(next) = self.next else { return };
        let mut start = next.offset;
        if let Some(landmark) = next.landmark {
            self.phase = Phase::AwaitsLandmark(landmark);
            start = landmark.offset;
        }
        consumer
            .arguments
            .insert(STREAM_OFFSET, start.cast_signed());
    }

    /// Whether the pump must cancel its consumer and start another one.
    pub(super) fn needs_new_consumer(&self) -> bool {
        match self.phase {
            Phase::Misplaced => true,
            Phase::Reading => self.must_check_first(),
            Phase::AwaitsFirst | Phase::AwaitsLandmark(_) => false,
        }
    }

    /// Whether the stream's first message has to be checked now. A new shovel first waits for a
    /// delivery. Otherwise the end of the stream, where it may have to start, would move on during
    /// the check.
    fn must_check_first(&self) -> bool {
        let has_read_before = self.next.is_some() || self.first.is_some();
        self.is_first_unchecked && has_read_before
    }

    /// Whether nothing that the present consumer gets is forwarded.
    pub(super) fn skips_deliveries(&self) -> bool {
        matches!(self.phase, Phase::AwaitsFirst | Phase::Misplaced)
    }

    /// The offset of the remembered message that the source has been asked to deliver again, if it
    /// has not done so yet.
    pub(super) fn awaited_offset(&self) -> Option<u64> {
        match self.phase {
            Phase::AwaitsLandmark(landmark) => Some(landmark.offset),
            Phase::AwaitsFirst | Phase::Reading | Phase::Misplaced => None,
        }
    }

    /// Decides whether a delivery from the stream is forwarded or skipped, and goes back to offset
    /// 0 if it shows that the stream is a new one. Must be called before the bridge edits the
    /// message.
    ///
    /// # Errors
    /// If the message's properties cannot be decoded.
    pub(super) fn examine(&mut self, message: &Message) -> Result<Verdict> {
        let Some(offset) = offset_of(message)? else {
            // The source is no stream after all, so a skipped message would be lost.
            return Ok(Verdict::Forward(None));
        };
        if !self.is_remote {
            return Ok(Verdict::Forward(Some(Position {
                offset,
                landmark: None,
            })));
        }

        let found = Landmark {
            offset,
            fingerprint: message.fingerprint()?,
        };
        let was_taken = self.next.is_some_and(|next| offset < next.offset);
        match self.phase {
            Phase::AwaitsFirst => self.check_first(found),
            Phase::AwaitsLandmark(expected) if found == expected => self.phase = Phase::Reading,
            // Another message has come than the remembered one. If the stream is the same, and the
            // retention has removed that message, reading from offset 0 begins at the first unread
            // message, so nothing is repeated.
            Phase::AwaitsLandmark(_) => self.rewind(),
            // Without a landmark, an offset that goes back is the only sign of a new stream.
            Phase::Reading if was_taken => self.rewind(),
            Phase::Reading | Phase::Misplaced => {}
        }

        if self.phase != Phase::Reading || was_taken {
            return Ok(Verdict::Skip);
        }
        Ok(Verdict::Forward(Some(Position {
            offset,
            landmark: Some(found),
        })))
    }

    /// Compares the stream's first message with the remembered one, and rewinds if it shows that
    /// the stream is a new one.
    fn check_first(&mut self, found: Landmark) {
        // Other offsets prove nothing: the retention moves the first one, and each of RabbitMQ's
        // replicas has its own.
        let is_new_stream = self.first.is_some_and(|known| {
            let is_comparable = found.offset == known.offset || found.offset == 0;
            is_comparable && found != known
        });
        if is_new_stream {
            self.rewind();
        }

        self.first = Some(found);
        self.is_first_unchecked = false;
        self.phase = Phase::Misplaced;
    }

    /// Goes back to offset 0, which needs a new consumer.
    fn rewind(&mut self) {
        self.has_rewound = true;
        self.unfinished.clear();
        self.next = Some(Position {
            offset: 0,
            landmark: None,
        });
        self.phase = Phase::Misplaced;
    }

    /// Moves past the delivery with this tag, which the pump has taken.
    pub(super) fn advance(&mut self, tag: u64, position: Position) {
        self.unfinished.push_back((tag, position));
        self.next = Some(Position {
            offset: position.offset + 1,
            ..position
        });
    }

    /// Records that the destination has all deliveries with a lower tag.
    pub(super) fn finish_before(&mut self, tag: u64) {
        let finished = self
            .unfinished
            .partition_point(|(unfinished_tag, _)| *unfinished_tag < tag);
        self.unfinished.drain(..finished);
    }

    /// Whether the checkpoint has to be updated at once, because it lacks the offset at which the
    /// shovel has started, or the first message by which the stream is recognized.
    pub(super) fn has_news_for(&self, checkpoint: &Checkpoint) -> bool {
        let lacks_start = checkpoint.offset.is_none() && self.next.is_some();
        lacks_start || checkpoint.landmarks.first != self.first
    }

    /// Writes into the checkpoint where the shovel has to resume: at the oldest unconfirmed
    /// delivery, or else after the last one.
    pub(super) fn save(&self, checkpoint: &mut Checkpoint) {
        let oldest_unfinished = self.unfinished.front().map(|(_, position)| *position);
        let position = oldest_unfinished.or(self.next);
        checkpoint.offset = position.map(|position| position.offset);
        checkpoint.landmarks = Landmarks {
            first: self.first,
            latest: position.and_then(|position| position.landmark),
        };
    }
}

#[cfg(test)]
mod tests;
