//! The part of a batch's header that lets a leader deliver the batch's messages before it is
//! committed.

use bytes::{Bytes, BytesMut};

use super::{BATCH_HEADER_LEN, BatchWriter, batches};

const FIELD: std::ops::Range<usize> = BATCH_HEADER_LEN - 8..BATCH_HEADER_LEN;

/// Tells a queue which of its leaders may have delivered a batch's messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Speculation {
    /// Only leaders of this or a later term may do so. It is the latest term that the session had
    /// heard of.
    pub term: u64,
    /// Whether the session has sent the batch before.
    pub is_resent: bool,
}

impl Speculation {
    pub(super) fn decode(field: u64) -> Option<Self> {
        (field & 1 != 0).then_some(Self {
            term: field >> 2,
            is_resent: field & 2 != 0,
        })
    }

    fn write(self, batch: &mut [u8]) {
        batch[FIELD]
            .copy_from_slice(&(self.term << 2 | u64::from(self.is_resent) << 1 | 1).to_le_bytes());
    }

    /// Sets [`Speculation::is_resent`] of an encoded batch, if it has that field. Copies the batch
    /// if it is shared.
    pub fn set_resent(batch: &mut Bytes, is_resent: bool) {
        let old = batches(batch)
            .flatten()
            .next()
            .and_then(|batch| batch.speculation);
        if let Some(old) = old.filter(|old| old.is_resent != is_resent) {
            let mut bytes = BytesMut::from(std::mem::take(batch));
            Self { is_resent, ..old }.write(&mut bytes);
            *batch = bytes.freeze();
        }
    }
}

impl BatchWriter {
    /// Lets the leaders from `term` on deliver this batch's messages before they are committed.
    pub fn allow_speculation(&mut self, term: u64) {
        Speculation {
            term,
            is_resent: false,
        }
        .write(&mut self.bytes);
    }
}
