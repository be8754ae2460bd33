//! Finds the commands and their messages in a log entry without decoding them, and the intact
//! commands of a damaged entry. A *hole* is a damaged byte range of an entry's payload.

use std::ops::Range;

use super::{
    Batch, COMMAND_HEADER_LEN, KIND_APPEND, KIND_BROADCAST, KIND_CALL, KIND_PUBLISH, KIND_RESTORE,
    decode_batches, take_long_string, take_u8, take_u64,
};

/// Where a command lies in its entry's payload.
pub(super) struct CommandSpan {
    /// The command's bytes, with its header.
    pub(super) command_range: Range<usize>,
    /// Where the command's publish payload starts, if it has one. It reaches to the command's end.
    pub(super) message_start: Option<usize>,
    /// If the command publishes a message that goes to several queues: the session's number for
    /// that message.
    pub(super) broadcast_number: Option<u64>,
}

impl<'a> Batch<'a> {
    /// Finds the batch's commands, up to the first that is cut short.
    pub(super) fn command_spans(self) -> impl Iterator<Item = CommandSpan> + use<'a> {
        let mut input = self.encoded_commands;
        let batch_end = self.commands_offset + self.encoded_commands.len();
        std::iter::from_fn(move || take_command_span(&mut input, batch_end))
    }
}

/// Takes one command from the front of `input`, which ends at `input_end` of its entry's payload.
#[inline]
fn take_command_span(input: &mut &[u8], input_end: usize) -> Option<CommandSpan> {
    let start = input_end - input.len();
    let kind = take_u8(input, "command kind").ok()?;
    let mut payload = take_long_string(input, "command").ok()?;
    let end = input_end - input.len();

    // What precedes the message is taken off `payload`.
    let mut broadcast_number = None;
    let has_message = match kind {
        KIND_PUBLISH => true,
        KIND_BROADCAST => {
            broadcast_number = take_u64(&mut payload, "broadcast").ok();
            broadcast_number.is_some()
        }
        KIND_RESTORE | KIND_APPEND | KIND_CALL => {
            let description = take_long_string(&mut payload, "request");
            description.is_ok() && !payload.is_empty()
        }
        _ => false,
    };

    Some(CommandSpan {
        command_range: start..end,
        message_start: has_message.then(|| end - payload.len()),
        broadcast_number,
    })
}

/// Whether `range` overlaps one of the damaged byte ranges in `holes`.
pub fn overlaps_damaged_range(holes: &[Range<usize>], range: Range<usize>) -> bool {
    holes
        .iter()
        .any(|hole| hole.start < range.end && range.start < hole.end)
}

/// Passes each intact command of a damaged log entry's payload to `apply`, as a batch of its own.
///
/// A command is skipped if its message overlaps one of the damaged ranges in `holes`. The exception
/// is a `Command::Call`: it is passed without its message, so that its request still takes effect.
pub fn for_each_intact_command(
    payload: &[u8],
    holes: &[Range<usize>],
    mut apply: impl FnMut(Batch<'_>),
) {
    for batch in decode_batches(payload).flatten() {
        for (span, position) in batch.command_spans().zip(0..u64::from(batch.command_count)) {
            let command = span.command_range;
            let single = Batch {
                first_seq: batch.first_seq.wrapping_add(position),
                command_count: 1,
                commands_offset: command.start,
                encoded_commands: &payload[command.clone()],
                ..batch
            };

            match span.message_start {
                Some(message_start)
                    if overlaps_damaged_range(holes, message_start..command.end) =>
                {
                    if payload[command.start] == KIND_CALL {
                        let request = &payload[command.start + COMMAND_HEADER_LEN..message_start];
                        let encoded_commands = &encode_call_without_message(request);
                        apply(Batch {
                            encoded_commands,
                            ..single
                        });
                    }
                }
                _ => apply(single),
            }
        }
    }
}

/// Encodes a `Command::Call` without a message. `request` includes its length prefix.
fn encode_call_without_message(request: &[u8]) -> Vec<u8> {
    let len = (request.len() as u32).to_le_bytes();
    [&[KIND_CALL][..], &len, request].concat()
}

#[cfg(test)]
mod tests {
    use super::super::{BatchWriter, Publish, SessionId, message_ranges};
    use super::*;
    use crate::NodeId;

    #[test]
    fn a_hole_costs_only_the_messages_in_it() {
        let batch = |first_seq| {
            let mut batch = BatchWriter::new(
                SessionId {
                    node: NodeId(1),
                    incarnation: 1,
                    id: 1,
                },
                first_seq,
            );
            for _ in 0..3 {
                batch.publish(&Publish::default());
            }
            batch.finish()
        };
        let payload = [batch(1), batch(4)].concat();
        let starts: Vec<_> = message_ranges(&payload)
            .map(|message| message.range.start)
            .collect();
        let left = |hole: Range<usize>| {
            let mut left = Vec::new();
            for_each_intact_command(&payload, &[hole], |batch| left.push(batch.first_seq));
            left
        };
        assert_eq!(left(starts[1]..starts[1] + 1), [1, 3, 4, 5, 6]);
        assert_eq!(left(starts[2]..starts[4]), [1, 2, 5, 6]);
    }
}
