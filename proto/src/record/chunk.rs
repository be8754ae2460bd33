//! A *chunk* is a delivery that holds consecutive messages of a stream, encoded as entries of the
//! stream protocol. Such an entry is one message, or a *sub-entry* with several; it is not a Raft
//! log entry.

use bytes::{Buf as _, BufMut as _};

/// The header of a chunk, which is one delivery with consecutive messages of a stream. The header
/// precedes the messages in the delivery's payload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChunkHead {
    /// The offset of the first message. It is below the offset that the consumer has asked for if
    /// that lies within a sub-entry (a batch of messages in the stream protocol).
    pub first: u64,
    /// The number of messages, which have consecutive offsets.
    pub messages: u32,
    /// The number of entries of the stream protocol. Each is one message, or a sub-entry with
    /// several.
    pub entries: u16,
    /// When the stream got the first message, in milliseconds since 1970.
    pub time_ms: u64,
    /// The offset of the stream's latest publish when the chunk was read: of a single message, or
    /// of the first in a bundle that was published together.
    pub last: u64,
}

impl ChunkHead {
    /// The length of an encoded header, in bytes.
    pub const LEN: usize = 30;

    /// The offset after the last message.
    pub fn end(&self) -> u64 {
        self.first.saturating_add(self.messages.into())
    }

    /// Writes the header over the first [`Self::LEN`] bytes of a chunk's payload.
    ///
    /// # Panics
    ///
    /// If the payload is shorter than that.
    pub fn write(&self, mut payload: &mut [u8]) {
        payload.put_u64_le(self.first);
        payload.put_u32_le(self.messages);
        payload.put_u16_le(self.entries);
        payload.put_u64_le(self.time_ms);
        payload.put_u64_le(self.last);
    }

    /// Reads the header at the start of a chunk's payload; `None` if the payload is too short.
    pub fn read(payload: &[u8]) -> Option<Self> {
        let mut head = payload.get(..Self::LEN)?;
        Some(Self {
            first: head.get_u64_le(),
            messages: head.get_u32_le(),
            entries: head.get_u16_le(),
            time_ms: head.get_u64_le(),
            last: head.get_u64_le(),
        })
    }
}
