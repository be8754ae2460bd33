//! Finds the commands that are left in a damaged log entry.

use std::ops::Range;

use super::{BATCH_HEADER_LEN, Batch, COMMAND_HEADER_LEN, batches, take_long, take_u8};

/// Whether `range` has a byte in one of the `holes`.
pub fn is_in_hole(holes: &[Range<usize>], range: Range<usize>) -> bool {
    holes.iter().any(|hole| hole.start < range.end && range.start < hole.end)
}

/// The commands in a log entry's payload that have no byte in one of its `holes`, each as a batch of its own.
///
/// A hole in a command's header also hides the rest of its batch, and one in a batch's header the rest of the entry. No
/// search for the next header is safe, because a message can look like one.
pub fn intact_commands<'a>(payload: &'a [u8], holes: &[Range<usize>]) -> Vec<Batch<'a>> {
    let (mut intact, is_intact) = (Vec::new(), |start: usize, len: usize| !is_in_hole(holes, start..start + len));
    let found =
        batches(payload).flatten().take_while(|batch| is_intact(batch.offset - BATCH_HEADER_LEN, BATCH_HEADER_LEN));
    for batch in found {
        let (mut rest, end) = (batch.encoded, batch.offset + batch.encoded.len());
        for nth in 0..u64::from(batch.count) {
            let offset = end - rest.len();
            let command = take_u8(&mut rest, "command kind").and_then(|_| take_long(&mut rest, "command"));
            if command.is_err() || !is_intact(offset, COMMAND_HEADER_LEN) {
                break;
            }
            let (encoded, first_seq) = (&payload[offset..end - rest.len()], batch.first_seq.wrapping_add(nth));
            intact.extend(is_intact(offset, encoded.len()).then_some(Batch {
                first_seq,
                count: 1,
                offset,
                encoded,
                ..batch
            }));
        }
    }
    intact
}

#[cfg(test)]
mod tests {
    use super::super::{BatchWriter, Publish, SessionId, publishes};
    use super::*;

    #[test]
    fn a_hole_costs_its_command_or_what_its_header_leads_to() {
        let batch = |first_seq| {
            let mut batch = BatchWriter::new(SessionId { node: 1, incarnation: 1, id: 1 }, first_seq);
            (0..3).for_each(|_| batch.publish(&Publish::default()));
            batch.finish()
        };
        let payload = [batch(1), batch(4)].concat();
        let starts = Vec::from_iter(publishes(&payload).map(|(offset, _)| offset as usize));
        let left = |at: usize| {
            let intact = intact_commands(&payload, std::slice::from_ref(&(at..at + 1)));
            Vec::from_iter(intact.iter().map(|batch| batch.first_seq))
        };
        assert_eq!(left(starts[1]), [1, 3, 4, 5, 6]);
        assert_eq!(left(starts[1] - 1), [1, 4, 5, 6]);
        assert_eq!(left(starts[3] - COMMAND_HEADER_LEN - 1), [1, 2, 3]);
    }
}
