//! Compresses the log references of consecutive messages by run-length encoding.
//!
//! A *step* leads from one message to the next: by how much the log index grows, the gap, and the
//! length. The gap is the distance from the previous message's end in the same entry, or else the
//! offset. Messages of one size repeat one step, and take a few bytes for each batch. Others take
//! about two bytes each.
//!
//! ```text
//! token = varint(count << 2 | REPEAT)         the last step again, `count` times
//!       | varint(len << 2 | LENGTH)           the last step with another length
//!       | varint(len << 2 | STEP) varint(index growth) varint(gap)
//!       | varint(count << 2 | REMOVED)        tombstones
//! ```

use prost::encoding::{decode_varint, encode_varint};

use crate::base::LogRef;

/// The lowest bits of a token say its kind, which is one of the following four. The other bits hold
/// a count or a length.
const KIND_BITS: u32 = 2;
const REPEAT: u64 = 0;
const LENGTH: u64 = 1;
const STEP: u64 = 2;
const REMOVED: u64 = 3;

/// Marks a removed message. No message has this value, since log indexes start at 1.
pub(super) const TOMBSTONE: LogRef = LogRef {
    index: 0,
    offset: 0,
    len: 0,
};

/// The difference between the log references of a message and of the message before it.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Step {
    /// By how much the log index grows.
    growth: u64,
    /// The bytes between the previous message's end and this one. In a new entry, the offset.
    gap: u32,
    /// The message's length in bytes.
    len: u32,
}

impl Step {
    /// The step that leads from the message `last` to the message `next`.
    fn between(last: LogRef, next: LogRef) -> Self {
        let growth = next
            .index
            .checked_sub(last.index)
            .expect("messages that were never delivered are in log order");
        let gap_start = if growth == 0 {
            last.offset.wrapping_add(last.len)
        } else {
            0
        };
        Self {
            growth,
            gap: next.offset.wrapping_sub(gap_start),
            len: next.len,
        }
    }

    /// The log reference that results from applying this difference `times` times to the message
    /// `last`. `times` must be at least 1. The arithmetic never panics, because a step may come
    /// from a damaged snapshot.
    fn apply(self, last: LogRef, times: u32) -> LogRef {
        let gap_start = if self.growth == 0 {
            let bytes_between = self.gap.wrapping_add(self.len).wrapping_mul(times - 1);
            last.offset
                .wrapping_add(last.len)
                .wrapping_add(bytes_between)
        } else {
            0
        };
        let growth = self.growth.saturating_mul(times.into());
        LogRef {
            index: last.index.saturating_add(growth),
            offset: gap_start.wrapping_add(self.gap),
            len: self.len,
        }
    }
}

/// Consecutive messages whose log references each differ from the previous one by the same `Step`,
/// or consecutive tombstones.
#[derive(Clone, Copy)]
pub(super) struct Run {
    /// The last message before the run.
    before: LogRef,
    /// `None` for tombstones.
    step: Option<Step>,
    /// The number of messages or tombstones.
    pub(super) count: u32,
}

impl Run {
    /// The log references of the run's messages, or [`TOMBSTONE`] for each tombstone.
    pub(super) fn positions(self) -> impl Iterator<Item = LogRef> {
        (1..=self.count).map(move |nth| match self.step {
            Some(step) => step.apply(self.before, nth),
            None => TOMBSTONE,
        })
    }

    /// The number of messages in the run; 0 for tombstones.
    pub(super) fn message_count(self) -> u32 {
        if self.step.is_some() { self.count } else { 0 }
    }

    /// Total size of the run's messages, in bytes.
    pub(super) fn bytes(self) -> u64 {
        let len = self.step.map_or(0, |step| step.len);
        u64::from(self.count) * u64::from(len)
    }

    /// The log entries that hold the run's messages, as `(log index, number of messages)`.
    pub(super) fn entries(self) -> impl Iterator<Item = (u64, u32)> {
        // Either all messages are in one entry, or each is in its own.
        let (entry_count, messages_each) = match self.step {
            None => (0, 0),
            Some(Step { growth: 0, .. }) => (1, self.count),
            Some(_) => (self.count as usize, 1),
        };
        self.positions()
            .take(entry_count)
            .map(move |log_ref| (log_ref.index, messages_each))
    }
}

/// Writes tokens, and merges consecutive repeats or tombstones into one token.
#[derive(Default)]
struct TokenWriter {
    out: Vec<u8>,
    /// The kind of the token that is not written yet: [`REPEAT`] or [`REMOVED`].
    pending_kind: u64,
    /// The count of that token; 0 if no token is pending.
    pending_count: u64,
}

impl TokenWriter {
    /// Adds one to the pending `REPEAT` or `REMOVED` token. Writes the pending token first if it is
    /// of the other kind.
    fn count(&mut self, kind: u64) {
        if kind != self.pending_kind {
            self.flush();
            self.pending_kind = kind;
        }
        self.pending_count += 1;
    }

    /// Writes a step that differs from the last one, as a [`LENGTH`] or a [`STEP`] token.
    fn write_step(&mut self, kind: u64, step: Step) {
        self.flush();
        encode_varint(u64::from(step.len) << KIND_BITS | kind, &mut self.out);
        if kind == STEP {
            encode_varint(step.growth, &mut self.out);
            encode_varint(step.gap.into(), &mut self.out);
        }
    }

    /// Writes the pending token, if there is one.
    fn flush(&mut self) {
        if self.pending_count > 0 {
            encode_varint(
                self.pending_count << KIND_BITS | self.pending_kind,
                &mut self.out,
            );
            self.pending_count = 0;
        }
    }
}

/// Encodes log references and tombstones as tokens. The same input always gives the same bytes.
pub(super) fn pack(positions: &[LogRef]) -> Vec<u8> {
    let mut writer = TokenWriter::default();
    let mut last_message = TOMBSTONE;
    let mut last_step: Option<Step> = None;
    for &position in positions {
        if position == TOMBSTONE {
            writer.count(REMOVED);
            continue;
        }
        let step = Step::between(last_message, position);
        match last_step {
            Some(last) if step == last => writer.count(REPEAT),
            Some(last) if step.growth == last.growth && step.gap == last.gap => {
                writer.write_step(LENGTH, step);
            }
            _ => writer.write_step(STEP, step),
        }
        last_message = position;
        last_step = Some(step);
    }
    writer.flush();
    writer.out
}

/// Decodes the runs that [`pack`] has written. They end at the first bytes that are no valid token.
pub(super) fn unpack(bytes: &[u8]) -> impl Iterator<Item = Run> {
    Runs {
        bytes,
        last_message: TOMBSTONE,
        step: Step::default(),
    }
}

/// The iterator of [`unpack`].
struct Runs<'a> {
    /// The tokens that are not decoded yet.
    bytes: &'a [u8],
    last_message: LogRef,
    /// The step that has led to `last_message`.
    step: Step,
}

impl Iterator for Runs<'_> {
    type Item = Run;

    fn next(&mut self) -> Option<Run> {
        if self.bytes.is_empty() {
            return None;
        }
        let token = decode_varint(&mut self.bytes).ok()?;
        let kind = token & ((1 << KIND_BITS) - 1);
        let number = u32::try_from(token >> KIND_BITS).ok()?;
        let before = self.last_message;

        let mut count = 1;
        match kind {
            REPEAT => count = number,
            LENGTH => self.step.len = number,
            STEP => {
                let growth = decode_varint(&mut self.bytes).ok()?;
                let gap = decode_varint(&mut self.bytes).ok()?;
                let gap = u32::try_from(gap).ok()?;
                self.step = Step {
                    growth,
                    gap,
                    len: number,
                };
            }
            // `REMOVED` is the only other value of two bits.
            _ => {
                return Some(Run {
                    before,
                    step: None,
                    count: number,
                });
            }
        }

        // A valid run has a message, and log indexes start at 1.
        if count == 0 || self.step.apply(before, 1).index == 0 {
            return None;
        }
        self.last_message = self.step.apply(before, count);
        Some(Run {
            before,
            step: Some(self.step),
            count,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn positions_are_unpacked_as_they_were(steps in prop::collection::vec((0..6_u64, 0..3_u32, 0..3_u32, 1..9_u32), 0..60)) {
            let mut last = LogRef { index: 7, offset: 0, len: 0 };
            let mut positions = Vec::new();
            for (kind, gap, len, times) in steps {
                for _ in 0..times {
                    last = Step { growth: kind.saturating_sub(3), gap: gap * 1_000, len: len * 70_000 }.apply(last, 1);
                    positions.push(if kind == 0 { TOMBSTONE } else { last });
                }
            }
            let packed = pack(&positions);
            prop_assert_eq!(unpack(&packed).flat_map(Run::positions).collect::<Vec<_>>(), positions);
        }

        #[test]
        fn any_bytes_give_only_messages_in_entries(bytes in prop::collection::vec(0..40_u8, 0..40)) {
            prop_assert!(unpack(&bytes).flat_map(Run::entries).all(|(index, _)| index > 0));
        }
    }
}
