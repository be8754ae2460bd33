//! A *chunk* is a delivery that holds consecutive messages of a stream, encoded as entries of the
//! stream protocol. Such an entry is one message, or a *sub-entry* with several; it is not a Raft
//! log entry.

use bytes::{Buf as _, BufMut as _};

/// The header of a chunk, which is one delivery with consecutive messages of a stream. The header
/// precedes the messages in the delivery's payload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamChunkHeader {
    /// The offset of the first message. It is below the offset that the consumer has asked for if
    /// that lies within a sub-entry (a batch of messages in the stream protocol).
    pub first_offset: u64,
    /// The number of messages, which have consecutive offsets.
    pub message_count: u32,
    /// The number of entries of the stream protocol. Each is one message, or a sub-entry with
    /// several.
    pub entry_count: u16,
    /// When the stream got the first message, in milliseconds since 1970.
    pub first_timestamp_ms: u64,
    /// The offset of the stream's latest publish when the chunk was read: of a single message, or
    /// of the first in a bundle that was published together.
    pub latest_publish_offset: u64,
}

impl StreamChunkHeader {
    /// The length of an encoded header, in bytes.
    pub const ENCODED_LEN: usize = 30;

    /// The offset after the last message.
    pub fn end_offset(&self) -> u64 {
        self.first_offset.saturating_add(self.message_count.into())
    }

    /// Writes the header over the first [`Self::ENCODED_LEN`] bytes of a chunk's payload.
    ///
    /// # Panics
    ///
    /// If the payload is shorter than that.
    pub fn write(&self, mut payload: &mut [u8]) {
        payload.put_u64_le(self.first_offset);
        payload.put_u32_le(self.message_count);
        payload.put_u16_le(self.entry_count);
        payload.put_u64_le(self.first_timestamp_ms);
        payload.put_u64_le(self.latest_publish_offset);
    }

    /// Reads the header at the start of a chunk's payload; `None` if the payload is too short.
    pub fn read(payload: &[u8]) -> Option<Self> {
        let mut head = payload.get(..Self::ENCODED_LEN)?;
        Some(Self {
            first_offset: head.get_u64_le(),
            message_count: head.get_u32_le(),
            entry_count: head.get_u16_le(),
            first_timestamp_ms: head.get_u64_le(),
            latest_publish_offset: head.get_u64_le(),
        })
    }
}
