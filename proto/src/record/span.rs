//! Finds the commands and their messages in a log entry without decoding them, and what is left of
//! a damaged entry.

use std::ops::Range;

use super::{
    Batch, COMMAND_HEADER_LEN, KIND_APPEND, KIND_BROADCAST, KIND_CALL, KIND_PUBLISH, KIND_RESTORE,
    batches, take_long, take_u8, take_u64,
};

/// Where a command lies in its entry's payload.
pub(super) struct Span {
    pub(super) command: Range<usize>,
    /// Where its publish payload starts, if it has one. That is the end of the command.
    pub(super) message: Option<usize>,
    /// The number of a broadcast.
    pub(super) broadcast: Option<u64>,
}

impl<'a> Batch<'a> {
    /// The batch's commands, up to the first that is cut short.
    pub(super) fn spans(self) -> impl Iterator<Item = Span> + use<'a> {
        let mut rest = self.encoded;
        let end = self.offset + self.encoded.len();
        std::iter::from_fn(move || {
            let start = end - rest.len();
            let kind = take_u8(&mut rest, "command kind").ok()?;
            let mut payload = take_long(&mut rest, "command").ok()?;
            let broadcast = (kind == KIND_BROADCAST)
                .then(|| take_u64(&mut payload, "broadcast").ok())
                .flatten();
            let has_message = match kind {
                KIND_RESTORE | KIND_APPEND | KIND_CALL => {
                    take_long(&mut payload, "request").is_ok() && !payload.is_empty()
                }
                _ => kind == KIND_PUBLISH || broadcast.is_some(),
            };
            let command = start..end - rest.len();
            Some(Span {
                message: has_message.then(|| command.end - payload.len()),
                command,
                broadcast,
            })
        })
    }
}

/// Whether `range` has a byte in one of the `holes`.
pub fn is_in_hole(holes: &[Range<usize>], range: Range<usize>) -> bool {
    holes
        .iter()
        .any(|hole| hole.start < range.end && range.start < hole.end)
}

/// Passes each command of a log entry's payload to `take`, as a batch of its own, unless its
/// message has a byte in one of the `holes`. A call is then passed without its message, so that its
/// other effects are not lost with that.
pub fn for_intact_commands(
    payload: &[u8],
    holes: &[Range<usize>],
    mut take: impl FnMut(Batch<'_>),
) {
    for batch in batches(payload).flatten() {
        for (
            Span {
                command, message, ..
            },
            nth,
        ) in batch.spans().zip(0..u64::from(batch.count))
        {
            let first_seq = batch.first_seq.wrapping_add(nth);
            let offset = command.start;
            let mut take = |encoded: &[u8]| {
                take(Batch {
                    first_seq,
                    count: 1,
                    offset,
                    encoded,
                    ..batch
                })
            };
            match message.filter(|message| is_in_hole(holes, *message..command.end)) {
                None => take(&payload[command]),
                Some(message) if payload[offset] == KIND_CALL => {
                    let request = &payload[offset + COMMAND_HEADER_LEN..message];
                    take(
                        &[
                            &[KIND_CALL][..],
                            &(request.len() as u32).to_le_bytes(),
                            request,
                        ]
                        .concat(),
                    );
                }
                Some(_) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{BatchWriter, Publish, SessionId, messages};
    use super::*;

    #[test]
    fn a_hole_costs_only_the_messages_in_it() {
        let batch = |first_seq| {
            let mut batch = BatchWriter::new(
                SessionId {
                    node: 1,
                    incarnation: 1,
                    id: 1,
                },
                first_seq,
            );
            (0..3).for_each(|_| batch.publish(&Publish::default()));
            batch.finish()
        };
        let payload = [batch(1), batch(4)].concat();
        let starts = Vec::from_iter(messages(&payload).map(|message| message.range.start));
        let left = |hole: Range<usize>| {
            let mut left = Vec::new();
            for_intact_commands(&payload, &[hole], |batch| left.push(batch.first_seq));
            left
        };
        assert_eq!(left(starts[1]..starts[1] + 1), [1, 3, 4, 5, 6]);
        assert_eq!(left(starts[2]..starts[4]), [1, 2, 5, 6]);
    }
}
