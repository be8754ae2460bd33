//! A shovel's position in its source stream. A *landmark* is a message's offset and hash, by which
//! the shovel recognizes the stream. The *forwarder* is the part that moves the messages.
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
//! the forwarder has not taken.

use std::collections::VecDeque;

use warren_machines::metadata::{Landmark, Landmarks, ShovelCheckpoint};

use super::{ResumeState, STREAM_OFFSET, stream_offset_of};
use crate::port::{ConsumerSettings, Message, Result};

/// Decides where each consumer of a stream starts, and which of its deliveries are forwarded.
pub(super) struct Cursor {
    is_remote: bool,
    phase: ConsumerPhase,
    /// The offset and hash of the stream's first message, when the shovel last read it.
    first_landmark: Option<Landmark>,
    /// Whether the stream's first message has yet to be read and compared since the last connect.
    is_first_message_unchecked: bool,
    /// The delivery tag and the position of each delivery, from the oldest one that the destination
    /// has not confirmed.
    unconfirmed_positions: VecDeque<(u64, Position)>,
    /// The position after the last delivery. `None` while the shovel's arguments say where to
    /// start.
    next_position: Option<Position>,
    /// Set when the cursor goes back to offset 0. The forwarder clears it.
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

/// What the forwarder does with a delivery.
pub(super) enum DeliveryAction {
    /// Acknowledge the delivery without forwarding it. An acknowledgement removes nothing from a
    /// stream.
    Skip,
    /// Forward the delivery. If it has a position in the stream, pass that to [`Cursor::advance`].
    Forward(Option<Position>),
}

/// What the present consumer of the stream is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ConsumerPhase {
    /// The consumer reads the stream's first message, to compare it with the remembered one.
    AwaitsFirstMessage,
    /// The consumer has to deliver this message first, or else the stream counts as a new one.
    AwaitsLandmark(Landmark),
    /// The consumer's deliveries are forwarded.
    Forwarding,
    /// The consumer reads at the wrong place, and has to be replaced.
    AtWrongOffset,
}

impl Cursor {
    pub(super) fn new(memory: &ResumeState, is_remote: bool) -> Self {
        let Landmarks { first, latest } = memory.checkpoint.landmarks;
        let uses_first = is_remote && !memory.skips_first_landmark;
        Self {
            is_remote,
            phase: ConsumerPhase::Forwarding,
            first_landmark: if uses_first { first } else { None },
            is_first_message_unchecked: uses_first,
            unconfirmed_positions: VecDeque::new(),
            next_position: memory.checkpoint.offset.map(|offset| Position {
                offset,
                landmark: latest,
            }),
            has_rewound: false,
        }
    }

    /// Sets the offset at which a new consumer of the stream starts. The source must have confirmed
    /// the end of the previous consumer.
    pub(super) fn set_start_offset(&mut self, consumer: &mut ConsumerSettings) {
        if self.must_check_first_message() {
            self.phase = ConsumerPhase::AwaitsFirstMessage;
            consumer.arguments.insert(STREAM_OFFSET, "first");
            consumer.prefetch = 1;
            return;
        }

        self.phase = ConsumerPhase::Forwarding;
        let Some(next) = self.next_position else {
            return;
        };
        let mut start = next.offset;
        if let Some(landmark) = next.landmark {
            self.phase = ConsumerPhase::AwaitsLandmark(landmark);
            start = landmark.offset;
        }
        consumer
            .arguments
            .insert(STREAM_OFFSET, start.cast_signed());
    }

    /// Whether the forwarder must cancel its consumer and start another one.
    pub(super) fn needs_new_consumer(&self) -> bool {
        match self.phase {
            ConsumerPhase::AtWrongOffset => true,
            ConsumerPhase::Forwarding => self.must_check_first_message(),
            ConsumerPhase::AwaitsFirstMessage | ConsumerPhase::AwaitsLandmark(_) => false,
        }
    }

    /// Whether the stream's first message has to be read and compared now. A shovel that has never
    /// read the stream postpones that until its first delivery: it may have to start at the
    /// stream's end, and would miss the messages that arrive during the check.
    fn must_check_first_message(&self) -> bool {
        let has_read_before = self.next_position.is_some() || self.first_landmark.is_some();
        self.is_first_message_unchecked && has_read_before
    }

    /// Whether all deliveries to the present consumer are skipped instead of forwarded.
    pub(super) fn skips_deliveries(&self) -> bool {
        matches!(
            self.phase,
            ConsumerPhase::AwaitsFirstMessage | ConsumerPhase::AtWrongOffset
        )
    }

    /// The offset of the remembered message that the source has been asked to deliver again, if it
    /// has not done so yet.
    pub(super) fn awaited_offset(&self) -> Option<u64> {
        match self.phase {
            ConsumerPhase::AwaitsLandmark(landmark) => Some(landmark.offset),
            ConsumerPhase::AwaitsFirstMessage
            | ConsumerPhase::Forwarding
            | ConsumerPhase::AtWrongOffset => None,
        }
    }

    /// Decides whether a delivery from the stream is forwarded or skipped, and goes back to offset
    /// 0 if it shows that the stream is a new one. Must be called before the bridge edits the
    /// message.
    ///
    /// # Errors
    /// If the message's properties cannot be decoded.
    pub(super) fn classify_delivery(&mut self, message: &Message) -> Result<DeliveryAction> {
        let Some(offset) = stream_offset_of(message)? else {
            // The source is no stream after all, so a skipped message would be lost.
            return Ok(DeliveryAction::Forward(None));
        };
        if !self.is_remote {
            return Ok(DeliveryAction::Forward(Some(Position {
                offset,
                landmark: None,
            })));
        }

        let found = Landmark {
            offset,
            fingerprint: message.fingerprint()?,
        };
        let was_taken = self.next_position.is_some_and(|next| offset < next.offset);
        match self.phase {
            ConsumerPhase::AwaitsFirstMessage => self.rewind_if_first_message_differs(found),
            ConsumerPhase::AwaitsLandmark(expected) if found == expected => {
                self.phase = ConsumerPhase::Forwarding
            }
            // Another message has come than the remembered one. If the stream is the same, and the
            // retention has removed that message, reading from offset 0 begins at the first unread
            // message, so nothing is repeated.
            ConsumerPhase::AwaitsLandmark(_) => self.rewind(),
            // Without a landmark, an offset that goes back is the only sign of a new stream.
            ConsumerPhase::Forwarding if was_taken => self.rewind(),
            ConsumerPhase::Forwarding | ConsumerPhase::AtWrongOffset => {}
        }

        if self.phase != ConsumerPhase::Forwarding || was_taken {
            return Ok(DeliveryAction::Skip);
        }
        Ok(DeliveryAction::Forward(Some(Position {
            offset,
            landmark: Some(found),
        })))
    }

    /// Compares the stream's first message with the remembered one, and rewinds if it shows that
    /// the stream is a new one.
    fn rewind_if_first_message_differs(&mut self, found: Landmark) {
        // Other offsets prove nothing: the retention moves the first one, and each of RabbitMQ's
        // replicas has its own.
        let is_new_stream = self.first_landmark.is_some_and(|known| {
            let is_comparable = found.offset == known.offset || found.offset == 0;
            is_comparable && found != known
        });
        if is_new_stream {
            self.rewind();
        }

        self.first_landmark = Some(found);
        self.is_first_message_unchecked = false;
        self.phase = ConsumerPhase::AtWrongOffset;
    }

    /// Goes back to offset 0, which needs a new consumer.
    fn rewind(&mut self) {
        self.has_rewound = true;
        self.unconfirmed_positions.clear();
        self.next_position = Some(Position {
            offset: 0,
            landmark: None,
        });
        self.phase = ConsumerPhase::AtWrongOffset;
    }

    /// Moves past the delivery with this tag, which the forwarder has taken.
    pub(super) fn advance(&mut self, tag: u64, position: Position) {
        self.unconfirmed_positions.push_back((tag, position));
        self.next_position = Some(Position {
            offset: position.offset + 1,
            ..position
        });
    }

    /// Records that the destination has confirmed all deliveries whose tags are below `tag`.
    pub(super) fn mark_confirmed_before(&mut self, tag: u64) {
        let finished = self
            .unconfirmed_positions
            .partition_point(|(unfinished_tag, _)| *unfinished_tag < tag);
        self.unconfirmed_positions.drain(..finished);
    }

    /// Whether the checkpoint has to be updated at once, because it lacks the offset at which the
    /// shovel has started, or the first message by which the stream is recognized.
    pub(super) fn needs_immediate_save(&self, checkpoint: &ShovelCheckpoint) -> bool {
        let lacks_start = checkpoint.offset.is_none() && self.next_position.is_some();
        lacks_start || checkpoint.landmarks.first != self.first_landmark
    }

    /// Writes into the checkpoint where the shovel has to resume: at the oldest unconfirmed
    /// delivery, or else after the last one.
    pub(super) fn save_position(&self, checkpoint: &mut ShovelCheckpoint) {
        let oldest_unfinished = self
            .unconfirmed_positions
            .front()
            .map(|(_, position)| *position);
        let position = oldest_unfinished.or(self.next_position);
        checkpoint.offset = position.map(|position| position.offset);
        checkpoint.landmarks = Landmarks {
            first: self.first_landmark,
            latest: position.and_then(|position| position.landmark),
        };
    }
}

#[cfg(test)]
mod tests;
