//! What a queue's leader needs to know about a batch before it decodes the whole batch.

use super::{
    BATCH_HEADER_LEN, Command, KIND_APPEND, KIND_BROADCAST, KIND_DELETE, KIND_EARLY_RECEIPTS,
    KIND_END_HANDOVER, KIND_GET, KIND_GRANT, KIND_MODIFY, KIND_PUBLISH, KIND_PURGE,
    KIND_REPLIES_RECEIVED, KIND_RESTORE, KIND_SETTLE, KIND_STAT, Outcome, SessionId, StoredMessage,
    decode_batches, publish_offsets_and_lens, take_long_string, take_session_id, take_u8, take_u32,
};
use crate::queue;

/// Where a batch's header has the number of commands: after the session and `first_seq`.
const COMMAND_COUNT_RANGE: std::ops::Range<usize> = 32..36;

/// What [`peek_batch_summary`] reads from the beginning of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchSummary {
    /// The session that sent the batch.
    pub session: SessionId,
    /// An estimate of the batch's publishes: its number of commands if the first one is a publish,
    /// otherwise 0.
    pub estimated_publish_count: u32,
}

/// Summarizes the first batch in `bytes` from its header and its first command's kind. A field that
/// is cut off reads as its default.
pub fn peek_batch_summary(bytes: &[u8]) -> BatchSummary {
    let session = take_session_id(&mut &bytes[..]).unwrap_or_default();

    let starts_with_publish = matches!(
        bytes.get(BATCH_HEADER_LEN),
        Some(&(KIND_PUBLISH | KIND_BROADCAST | KIND_RESTORE | KIND_APPEND))
    );
    let estimated_publish_count = if starts_with_publish {
        take_u32(&mut &bytes[COMMAND_COUNT_RANGE], "command count").unwrap_or(0)
    } else {
        0
    };
    BatchSummary {
        session,
        estimated_publish_count,
    }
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
    // A session that sends dead letters sends nothing else, so only the first message is checked.
    if starts_with_dead_letter(batch) {
        return false;
    }
    !command_kinds(batch).any(|kind| matches!(kind, KIND_SETTLE | KIND_MODIFY))
}

/// Whether the first message of a batch was dead-lettered or moved by another queue.
fn starts_with_dead_letter(batch: &[u8]) -> bool {
    let Some((offset, len)) = publish_offsets_and_lens(batch).next() else {
        return false;
    };
    let payload = &batch[offset as usize..][..len as usize];
    let Ok(message) = StoredMessage::decode(payload) else {
        return false;
    };
    message
        .current_origin()
        .is_some_and(|origin| origin.is_dead_letter() || origin.is_move())
}

/// Whether a batch is outside a transaction, and only settles deliveries, reports what the session
/// has received, or asks for more deliveries.
pub fn is_settlement_only(batch: &[u8]) -> bool {
    // A session that has used a transaction does not allow speculation.
    let is_outside_transaction = decode_batches(batch)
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
pub fn is_ack_only(batch: &[u8]) -> bool {
    if !is_settlement_only(batch) {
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
pub fn peek_read_command(bytes: &[u8]) -> Option<(SessionId, queue::Read)> {
    let batch = decode_batches(bytes).next()?.ok()?;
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
        let payload = take_long_string(&mut input, "command").ok()?;
        Some((kind, payload))
    })
}
