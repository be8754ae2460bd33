//! What a queue's leader needs to know about a batch before it decodes the whole batch.

use super::{
    BATCH_HEADER_LEN, Command, KIND_APPEND, KIND_BROADCAST, KIND_DELETE, KIND_EARLY_RECEIPTS,
    KIND_END_HANDOVER, KIND_GET, KIND_GRANT, KIND_MODIFY, KIND_PUBLISH, KIND_PURGE,
    KIND_REPLIES_RECEIVED, KIND_RESTORE, KIND_SETTLE, KIND_STAT, Outcome, Result, SessionId,
    Stored, batches, take_long, take_u8, take_u32, take_u64,
};
use crate::queue;

/// Returns the session that sent the first batch in `bytes`, and a count: the batch's number of
/// commands if it starts with a publish, otherwise 0. Returns defaults if `bytes` is too short.
pub fn peek(bytes: &[u8]) -> (SessionId, u32) {
    let mut rest = bytes;
    let session = || -> Result<SessionId> {
        Ok(SessionId {
            node: take_u64(&mut rest, "session")?,
            incarnation: take_u64(&mut rest, "session")?,
            id: take_u64(&mut rest, "session")?,
        })
    }();
    let mut count = bytes.get(32..36).unwrap_or_default();
    let publishes = matches!(
        bytes.get(BATCH_HEADER_LEN),
        Some(&(KIND_PUBLISH | KIND_BROADCAST | KIND_RESTORE | KIND_APPEND))
    );
    (
        session.unwrap_or_default(),
        if publishes {
            take_u32(&mut count, "command count").unwrap_or(0)
        } else {
            0
        },
    )
}

/// Whether the first batch in `bytes` has a command that takes, removes or counts ready messages.
/// The end of a handover takes them.
pub fn reads_ready_messages(bytes: &[u8]) -> bool {
    kinds(bytes).any(|kind| {
        matches!(
            kind,
            KIND_GET | KIND_PURGE | KIND_STAT | KIND_DELETE | KIND_END_HANDOVER
        )
    })
}

/// Whether a batch has neither settlements nor dead letters. A session that sends dead letters
/// sends nothing else.
pub fn may_be_throttled(batch: &[u8]) -> bool {
    let has_dead_letters = super::publishes(batch).next().is_some_and(|(offset, len)| {
        Stored::decode(&batch[offset as usize..][..len as usize])
            .is_ok_and(|first| first.dead_letter().is_some())
    });
    !has_dead_letters && !kinds(batch).any(|kind| matches!(kind, KIND_SETTLE | KIND_MODIFY))
}

/// Whether a batch only settles deliveries and asks for more, outside a transaction.
pub fn only_settles(batch: &[u8]) -> bool {
    batches(batch)
        .flatten()
        .all(|batch| batch.speculation.is_some())
        && kinds(batch).all(|kind| {
            matches!(
                kind,
                KIND_SETTLE | KIND_EARLY_RECEIPTS | KIND_GRANT | KIND_GET | KIND_REPLIES_RECEIVED
            )
        })
}

/// Whether a batch only acknowledges deliveries, outside a transaction. Its session does not wait
/// for its commit.
pub fn only_acknowledges(batch: &[u8]) -> bool {
    let is_ack = |(kind, payload): (u8, &[u8])| {
        kind == KIND_SETTLE && payload.first() == Some(&(Outcome::Ack as u8))
    };
    only_settles(batch)
        && commands(batch).all(|command| is_ack(command) || command.0 == KIND_EARLY_RECEIPTS)
}

/// The kinds of a batch's commands.
fn kinds(batch: &[u8]) -> impl Iterator<Item = u8> {
    commands(batch).map(|(kind, _)| kind)
}

/// The kind and the payload of each of a batch's commands.
fn commands(batch: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    let mut rest = batch.get(BATCH_HEADER_LEN..).unwrap_or_default();
    std::iter::from_fn(move || {
        Some((
            take_u8(&mut rest, "command kind").ok()?,
            take_long(&mut rest, "command").ok()?,
        ))
    })
}

/// The session and its read, if that is what `bytes` holds.
pub fn peek_read(bytes: &[u8]) -> Option<(SessionId, queue::Read)> {
    let batch = batches(bytes)
        .next()?
        .ok()
        .filter(|batch| batch.first_seq == 0)?;
    let Command::Read(read) = batch.commands().next()?.ok()? else {
        return None;
    };
    Some((batch.session, read))
}
