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

/// The number of low bits in a token that hold its kind, which is one of the following four
/// constants. The other bits hold a count or a length.
const TOKEN_KIND_BITS: u32 = 2;
const TOKEN_REPEAT_STEP: u64 = 0;
const TOKEN_NEW_LENGTH: u64 = 1;
const TOKEN_NEW_STEP: u64 = 2;
const TOKEN_TOMBSTONES: u64 = 3;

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
    index_delta: u64,
    /// The bytes between the previous message's end and this one. In a new entry, the offset.
    gap_bytes: u32,
    /// The message's length in bytes.
    message_bytes: u32,
}

impl Step {
    /// The step that leads from the message `last` to the message `next`.
    fn between(last: LogRef, next: LogRef) -> Self {
        let index_delta = next
            .index
            .checked_sub(last.index)
            .expect("messages that were never delivered are in log order");
        let gap_start = if index_delta == 0 {
            last.offset.wrapping_add(last.len)
        } else {
            0
        };
        Self {
            index_delta,
            gap_bytes: next.offset.wrapping_sub(gap_start),
            message_bytes: next.len,
        }
    }

    /// The log reference that results from applying this difference `times` times to the message
    /// `last`. `times` must be at least 1. The arithmetic never panics, because a step may come
    /// from a damaged snapshot.
    fn advance_from(self, last: LogRef, times: u32) -> LogRef {
        let gap_start = if self.index_delta == 0 {
            let bytes_between = self
                .gap_bytes
                .wrapping_add(self.message_bytes)
                .wrapping_mul(times - 1);
            last.offset
                .wrapping_add(last.len)
                .wrapping_add(bytes_between)
        } else {
            0
        };
        let growth = self.index_delta.saturating_mul(times.into());
        LogRef {
            index: last.index.saturating_add(growth),
            offset: gap_start.wrapping_add(self.gap_bytes),
            len: self.message_bytes,
        }
    }
}

/// Consecutive messages whose log references each differ from the previous one by the same `Step`,
/// or consecutive tombstones.
#[derive(Clone, Copy)]
pub(super) struct Run {
    /// The last message before the run.
    preceding_message: LogRef,
    /// `None` for tombstones.
    step: Option<Step>,
    /// The number of messages or tombstones.
    pub(super) count: u32,
}

impl Run {
    /// The log references of the run's messages, or [`TOMBSTONE`] for each tombstone.
    pub(super) fn log_refs(self) -> impl Iterator<Item = LogRef> {
        (1..=self.count).map(move |nth| match self.step {
            Some(step) => step.advance_from(self.preceding_message, nth),
            None => TOMBSTONE,
        })
    }

    /// The number of messages in the run; 0 for tombstones.
    pub(super) fn message_count(self) -> u32 {
        if self.step.is_some() { self.count } else { 0 }
    }

    /// Total size of the run's messages, in bytes.
    pub(super) fn payload_bytes(self) -> u64 {
        let len = self.step.map_or(0, |step| step.message_bytes);
        u64::from(self.count) * u64::from(len)
    }

    /// The log entries that hold the run's messages, as `(log index, number of messages)`.
    pub(super) fn message_counts_by_entry(self) -> impl Iterator<Item = (u64, u32)> {
        // Either all messages are in one entry, or each is in its own.
        let (entry_count, messages_each) = match self.step {
            None => (0, 0),
            Some(Step { index_delta: 0, .. }) => (1, self.count),
            Some(_) => (self.count as usize, 1),
        };
        self.log_refs()
            .take(entry_count)
            .map(move |log_ref| (log_ref.index, messages_each))
    }
}

/// Writes tokens, and merges consecutive repeats or tombstones into one token.
#[derive(Default)]
struct TokenWriter {
    encoded_tokens: Vec<u8>,
    /// The kind of the token that is not written yet: [`TOKEN_REPEAT_STEP`] or
    /// [`TOKEN_TOMBSTONES`].
    pending_kind: u64,
    /// The count of that token; 0 if no token is pending.
    pending_count: u64,
}

impl TokenWriter {
    /// Adds one to the pending `TOKEN_REPEAT_STEP` or `TOKEN_TOMBSTONES` token. Writes the pending
    /// token first if it is of the other kind.
    fn extend_pending_token(&mut self, kind: u64) {
        if kind != self.pending_kind {
            self.flush();
            self.pending_kind = kind;
        }
        self.pending_count += 1;
    }

    /// Writes a step that differs from the last one, as a [`TOKEN_NEW_LENGTH`] or a
    /// [`TOKEN_NEW_STEP`] token.
    fn write_step(&mut self, kind: u64, step: Step) {
        self.flush();
        encode_varint(
            u64::from(step.message_bytes) << TOKEN_KIND_BITS | kind,
            &mut self.encoded_tokens,
        );
        if kind == TOKEN_NEW_STEP {
            encode_varint(step.index_delta, &mut self.encoded_tokens);
            encode_varint(step.gap_bytes.into(), &mut self.encoded_tokens);
        }
    }

    /// Writes the pending token, if there is one.
    fn flush(&mut self) {
        if self.pending_count > 0 {
            encode_varint(
                self.pending_count << TOKEN_KIND_BITS | self.pending_kind,
                &mut self.encoded_tokens,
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
            writer.extend_pending_token(TOKEN_TOMBSTONES);
            continue;
        }
        let step = Step::between(last_message, position);
        match last_step {
            Some(last) if step == last => writer.extend_pending_token(TOKEN_REPEAT_STEP),
            Some(last)
                if step.index_delta == last.index_delta && step.gap_bytes == last.gap_bytes =>
            {
                writer.write_step(TOKEN_NEW_LENGTH, step);
            }
            _ => writer.write_step(TOKEN_NEW_STEP, step),
        }
        last_message = position;
        last_step = Some(step);
    }
    writer.flush();
    writer.encoded_tokens
}

/// Decodes the runs that [`pack`] has written. They end at the first bytes that are no valid token.
pub(super) fn unpack(remaining_tokens: &[u8]) -> impl Iterator<Item = Run> {
    RunDecoder {
        remaining_tokens,
        last_message: TOMBSTONE,
        last_step: Step::default(),
    }
}

/// The iterator of [`unpack`].
struct RunDecoder<'a> {
    /// The tokens that are not decoded yet.
    remaining_tokens: &'a [u8],
    last_message: LogRef,
    /// The step that has led to `last_message`.
    last_step: Step,
}

impl Iterator for RunDecoder<'_> {
    type Item = Run;

    fn next(&mut self) -> Option<Run> {
        if self.remaining_tokens.is_empty() {
            return None;
        }
        let token = decode_varint(&mut self.remaining_tokens).ok()?;
        let kind = token & ((1 << TOKEN_KIND_BITS) - 1);
        let number = u32::try_from(token >> TOKEN_KIND_BITS).ok()?;
        let preceding_message = self.last_message;

        let mut count = 1;
        match kind {
            TOKEN_REPEAT_STEP => count = number,
            TOKEN_NEW_LENGTH => self.last_step.message_bytes = number,
            TOKEN_NEW_STEP => {
                let index_delta = decode_varint(&mut self.remaining_tokens).ok()?;
                let gap = decode_varint(&mut self.remaining_tokens).ok()?;
                let gap_bytes = u32::try_from(gap).ok()?;
                self.last_step = Step {
                    index_delta,
                    gap_bytes,
                    message_bytes: number,
                };
            }
            // `TOKEN_TOMBSTONES` is the only other value of two bits.
            _ => {
                return Some(Run {
                    preceding_message,
                    step: None,
                    count: number,
                });
            }
        }

        // A valid run has a message, and log indexes start at 1.
        if count == 0 || self.last_step.advance_from(preceding_message, 1).index == 0 {
            return None;
        }
        self.last_message = self.last_step.advance_from(preceding_message, count);
        Some(Run {
            preceding_message,
            step: Some(self.last_step),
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
                    last = Step { index_delta: kind.saturating_sub(3), gap_bytes: gap * 1_000, message_bytes: len * 70_000 }.advance_from(last, 1);
                    positions.push(if kind == 0 { TOMBSTONE } else { last });
                }
            }
            let packed = pack(&positions);
            prop_assert_eq!(unpack(&packed).flat_map(Run::log_refs).collect::<Vec<_>>(), positions);
        }

        #[test]
        fn any_bytes_give_only_messages_in_entries(bytes in prop::collection::vec(0..40_u8, 0..40)) {
            prop_assert!(unpack(&bytes).flat_map(Run::message_counts_by_entry).all(|(index, _)| index > 0));
        }
    }
}
