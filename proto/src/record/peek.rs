//! What a queue's leader needs to know about a batch before it decodes the whole batch.

use super::{
    BATCH_HEADER_LEN, Command, KIND_APPEND, KIND_BROADCAST, KIND_DELETE, KIND_EARLY_RECEIPTS,
    KIND_END_HANDOVER, KIND_GET, KIND_GRANT, KIND_MODIFY, KIND_PUBLISH, KIND_PURGE,
    KIND_REPLIES_RECEIVED, KIND_RESTORE, KIND_SETTLE, KIND_STAT, Outcome, SessionId, Stored,
    batches, publishes, take_long, take_session, take_u8, take_u32,
};
use crate::queue;

/// Where a batch's header has the number of commands: after the session and `first_seq`.
const COUNT_FIELD: std::ops::Range<usize> = 32..36;

/// What [`peek`] reads from the beginning of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchSummary {
    /// The session that sent the batch.
    pub session: SessionId,
    /// An estimate of the batch's publishes: its number of commands if the first one is a publish,
    /// otherwise 0.
    pub publishes: u32,
}

/// Summarizes the first batch in `bytes` from its header and its first command's kind. A field that
/// is cut off reads as its default.
pub fn peek(bytes: &[u8]) -> BatchSummary {
    let session = take_session(&mut &bytes[..]).unwrap_or_default();

    let starts_with_publish = matches!(
        bytes.get(BATCH_HEADER_LEN),
        Some(&(KIND_PUBLISH | KIND_BROADCAST | KIND_RESTORE | KIND_APPEND))
    );
    let publishes = if starts_with_publish {
        take_u32(&mut &bytes[COUNT_FIELD], "command count").unwrap_or(0)
    } else {
        0
    };
    BatchSummary { session, publishes }
}

/// Whether the first batch in `bytes` has a command that takes, removes or counts the messages that
/// wait for delivery. `Command::EndHandover` counts as taking them.
pub fn reads_ready_messages(bytes: &[u8]) -> bool {
    command_kinds(bytes).any(|kind| {
        matches!(
            kind,
            KIND_GET | KIND_PURGE | KIND_STAT | KIND_DELETE | KIND_END_HANDOVER
        )
    })
}

/// Whether a queue may delay this batch to slow its publishers down: the batch neither settles
/// deliveries nor carries dead-lettered messages.
pub fn may_be_throttled(batch: &[u8]) -> bool {
    // A session that sends dead letters sends nothing else, so its first message tells.
    if starts_with_dead_letter(batch) {
        return false;
    }
    !command_kinds(batch).any(|kind| matches!(kind, KIND_SETTLE | KIND_MODIFY))
}

/// Whether the first message of a batch was dead-lettered by another queue.
fn starts_with_dead_letter(batch: &[u8]) -> bool {
    let Some((offset, len)) = publishes(batch).next() else {
        return false;
    };
    let payload = &batch[offset as usize..][..len as usize];
    Stored::decode(payload).is_ok_and(|message| message.dead_letter().is_some())
}

/// Whether a batch only settles deliveries and asks for more, outside a transaction.
pub fn only_settles(batch: &[u8]) -> bool {
    // A session that has used a transaction does not allow speculation.
    let is_outside_transaction = batches(batch)
        .flatten()
        .all(|batch| batch.speculation.is_some());
    if !is_outside_transaction {
        return false;
    }
    command_kinds(batch).all(|kind| {
        matches!(
            kind,
            KIND_SETTLE | KIND_EARLY_RECEIPTS | KIND_GRANT | KIND_GET | KIND_REPLIES_RECEIVED
        )
    })
}

/// Whether a batch only acknowledges deliveries, outside a transaction. The session does not wait
/// for such a batch to be committed.
pub fn only_acknowledges(batch: &[u8]) -> bool {
    if !only_settles(batch) {
        return false;
    }
    raw_commands(batch).all(|(kind, payload)| match kind {
        KIND_SETTLE => payload.first() == Some(&(Outcome::Ack as u8)),
        KIND_EARLY_RECEIPTS => true,
        _ => false,
    })
}

/// Returns the sender and its request if `bytes` holds a [`Command::Read`], which is alone in a
/// batch without a sequence number. `None` for any other batch.
pub fn peek_read(bytes: &[u8]) -> Option<(SessionId, queue::Read)> {
    let batch = batches(bytes).next()?.ok()?;
    if batch.first_seq != 0 {
        return None;
    }
    let Command::Read(read) = batch.commands().next()?.ok()? else {
        return None;
    };
    Some((batch.session, read))
}

/// Iterates over the kinds of a batch's commands.
fn command_kinds(batch: &[u8]) -> impl Iterator<Item = u8> {
    raw_commands(batch).map(|(kind, _)| kind)
}

/// Iterates over the kind and the undecoded payload of each of a batch's commands.
fn raw_commands(batch: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    let mut input = batch.get(BATCH_HEADER_LEN..).unwrap_or_default();
    std::iter::from_fn(move || {
        let kind = take_u8(&mut input, "command kind").ok()?;
        let payload = take_long(&mut input, "command").ok()?;
        Some((kind, payload))
    })
}
