//! What a queue's leader needs to know about a batch before it decodes the whole batch.

use super::{
    BATCH_HEADER_LEN, COMMAND_HEADER_LEN, KIND_BROADCAST, KIND_DELETE, KIND_END_HANDOVER, KIND_GET, KIND_PUBLISH,
    KIND_PURGE, KIND_RESTORE, KIND_STAT, Result, SessionId, take_u32, take_u64,
};

/// Returns the session that sent the first batch in `bytes`, and a count: the batch's number of commands if it starts
/// with a publish, otherwise 0. Returns defaults if `bytes` is too short.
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
    let publishes = matches!(bytes.get(BATCH_HEADER_LEN), Some(&(KIND_PUBLISH | KIND_BROADCAST | KIND_RESTORE)));
    (session.unwrap_or_default(), if publishes { take_u32(&mut count, "command count").unwrap_or(0) } else { 0 })
}

/// Whether the first batch in `bytes` has a command that takes, removes or counts ready messages. The end of a
/// handover takes them.
pub fn reads_ready_messages(bytes: &[u8]) -> bool {
    let mut rest = bytes.get(BATCH_HEADER_LEN..).unwrap_or_default();
    while let Some((header, commands)) = rest.split_at_checked(COMMAND_HEADER_LEN) {
        if let KIND_GET | KIND_PURGE | KIND_STAT | KIND_DELETE | KIND_END_HANDOVER = header[0] {
            return true;
        }
        let len = take_u32(&mut &header[1..], "command length").map_or(usize::MAX, |len| len as usize);
        rest = commands.get(len..).unwrap_or_default();
    }
    false
}
