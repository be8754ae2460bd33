//! Packs the places of consecutive messages into runs.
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

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Step {
    growth: u64,
    gap: u32,
    len: u32,
}

impl Step {
    fn between(last: LogRef, next: LogRef) -> Self {
        let growth = next
            .index
            .checked_sub(last.index)
            .expect("messages that were never delivered are in log order");
        let end = if growth == 0 {
            last.offset.wrapping_add(last.len)
        } else {
            0
        };
        Self {
            growth,
            gap: next.offset.wrapping_sub(end),
            len: next.len,
        }
    }

    /// The message that `times` of these steps lead to, at least one.
    fn from(self, last: LogRef, times: u32) -> LogRef {
        let stride = self.gap.wrapping_add(self.len).wrapping_mul(times - 1);
        let end = if self.growth == 0 {
            last.offset.wrapping_add(last.len).wrapping_add(stride)
        } else {
            0
        };
        let index = last
            .index
            .saturating_add(self.growth.saturating_mul(times.into()));
        LogRef {
            index,
            offset: end.wrapping_add(self.gap),
            len: self.len,
        }
    }
}

/// Messages of one length that the same step leads to, or tombstones.
#[derive(Clone, Copy)]
pub(super) struct Run {
    before: LogRef,
    /// `None` for tombstones.
    step: Option<Step>,
    pub(super) count: u32,
}

impl Run {
    /// Its positions, with [`TOMBSTONE`] for a tombstone.
    pub(super) fn positions(self) -> impl Iterator<Item = LogRef> {
        (1..=self.count).map(move |nth| {
            self.step
                .map_or(TOMBSTONE, |step| step.from(self.before, nth))
        })
    }

    /// The number of its messages, and their size in bytes.
    pub(super) fn messages(self) -> (u32, u64) {
        self.step.map_or((0, 0), |step| {
            (self.count, u64::from(self.count) * u64::from(step.len))
        })
    }

    /// The indexes of its log entries, each with its number of messages.
    pub(super) fn entries(self) -> impl Iterator<Item = (u64, u32)> {
        let (entries, each) = match self.step {
            None => (0, 0),
            Some(Step { growth: 0, .. }) => (1, self.count),
            Some(_) => (self.count as usize, 1),
        };
        self.positions()
            .take(entries)
            .map(move |log_ref| (log_ref.index, each))
    }
}

/// Equal positions give equal bytes.
pub(super) fn pack(positions: &[LogRef]) -> Vec<u8> {
    let mut out = Vec::new();
    let mut last = TOMBSTONE;
    let mut last_step = None::<Step>;
    // The token that counts, and its count so far.
    let mut open = (REPEAT, 0);
    let close = |(kind, count): (u64, u64), out: &mut Vec<u8>| {
        (count > 0).then(|| encode_varint(count << 2 | kind, out))
    };
    for &position in positions {
        let step = (position != TOMBSTONE)
            .then(|| Step::between(std::mem::replace(&mut last, position), position));
        let kind = match (step, last_step) {
            (None, _) => REMOVED,
            (Some(step), Some(before)) if step == before => REPEAT,
            (Some(step), Some(before))
                if (step.growth, step.gap) == (before.growth, before.gap) =>
            {
                LENGTH
            }
            (Some(_), _) => STEP,
        };
        if kind != open.0 {
            close(std::mem::replace(&mut open, (kind, 0)), &mut out);
        }
        match step.filter(|_| kind != REPEAT) {
            None => open.1 += 1,
            Some(step) => {
                encode_varint(u64::from(step.len) << 2 | kind, &mut out);
                if kind == STEP {
                    encode_varint(step.growth, &mut out);
                    encode_varint(step.gap.into(), &mut out);
                }
                last_step = Some(step);
            }
        }
    }
    close(open, &mut out);
    out
}

/// The runs that [`pack`] has written. They end at the first bytes that are no token.
pub(super) fn unpack(mut bytes: &[u8]) -> impl Iterator<Item = Run> {
    let mut last = TOMBSTONE;
    let mut step = Step::default();
    std::iter::from_fn(move || {
        if bytes.is_empty() {
            return None;
        }
        let token = decode_varint(&mut bytes).ok()?;
        let kind = token & 3;
        let number = u32::try_from(token >> 2).ok()?;
        match kind {
            REMOVED => {
                return Some(Run {
                    before: last,
                    step: None,
                    count: number,
                });
            }
            LENGTH => step.len = number,
            STEP => {
                let growth = decode_varint(&mut bytes).ok()?;
                let gap = decode_varint(&mut bytes).ok()?;
                step = Step {
                    growth,
                    gap: gap.try_into().ok()?,
                    len: number,
                };
            }
            _ => {}
        }
        let run = Run {
            before: last,
            step: Some(step),
            count: if kind == REPEAT { number } else { 1 },
        };
        last =
            (run.count > 0 && step.from(last, 1).index > 0).then(|| step.from(last, run.count))?;
        Some(run)
    })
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
                    last = Step { growth: kind.saturating_sub(3), gap: gap * 1_000, len: len * 70_000 }.from(last, 1);
                    positions.push(if kind == 0 { TOMBSTONE } else { last });
                }
            }
            let packed = pack(&positions);
            prop_assert_eq!(Vec::from_iter(unpack(&packed).flat_map(Run::positions)), positions);
        }

        #[test]
        fn any_bytes_give_only_messages_in_entries(bytes in prop::collection::vec(0..40_u8, 0..40)) {
            prop_assert!(unpack(&bytes).flat_map(Run::entries).all(|(index, _)| index > 0));
        }
    }
}
