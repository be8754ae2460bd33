//! *Speculation* is the delivery of a message before its publish is committed. This module encodes
//! the field of a batch's header with which a session allows that.

use bytes::{Bytes, BytesMut};

use super::{BATCH_HEADER_LEN, BatchWriter, decode_batches};

/// The position of the speculation field in a batch's header: its last 8 bytes.
const SPECULATION_FIELD_RANGE: std::ops::Range<usize> = BATCH_HEADER_LEN - 8..BATCH_HEADER_LEN;
/// The bit of the speculation field that allows delivering the batch's messages before they are
/// committed.
const FLAG_ALLOWED: u64 = 1;
const FLAG_RESENT: u64 = 2;
/// The speculation field has the term above its two flags.
const TERM_SHIFT: u32 = 2;

/// Tells a queue which of its leaders may deliver a batch's messages before they are committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Speculation {
    /// Only leaders of this or a later term may deliver the messages early. It is the latest term
    /// that the session knew of.
    pub term_min: u64,
    /// Whether the session has sent the batch before.
    pub is_resent: bool,
}

impl Speculation {
    /// Decodes the speculation field of a batch's header; `None` if it does not allow delivery
    /// before the commit.
    pub(super) fn decode(field: u64) -> Option<Self> {
        if field & FLAG_ALLOWED == 0 {
            return None;
        }
        Some(Self {
            term_min: field >> TERM_SHIFT,
            is_resent: field & FLAG_RESENT != 0,
        })
    }

    /// Overwrites the speculation field in the header of an encoded batch.
    fn write_into_batch_header(self, batch: &mut [u8]) {
        let mut field = (self.term_min << TERM_SHIFT) | FLAG_ALLOWED;
        if self.is_resent {
            field |= FLAG_RESENT;
        }
        batch[SPECULATION_FIELD_RANGE].copy_from_slice(&field.to_le_bytes());
    }

    /// Sets [`Speculation::is_resent`] in an encoded batch. Does nothing if the batch does not
    /// allow delivery before the commit. Copies the batch if it has to change and its buffer is
    /// shared.
    pub fn set_resent(batch: &mut Bytes, is_resent: bool) {
        let decoded = decode_batches(batch).flatten().next();
        let Some(speculation) = decoded.and_then(|batch| batch.speculation) else {
            return;
        };
        if speculation.is_resent == is_resent {
            return;
        }

        let mut bytes = BytesMut::from(std::mem::take(batch));
        Self {
            is_resent,
            ..speculation
        }
        .write_into_batch_header(&mut bytes);
        *batch = bytes.freeze();
    }
}

impl BatchWriter {
    /// Lets the leaders from `term_min` on deliver this batch's messages before they are committed.
    pub fn allow_speculation(&mut self, term_min: u64) {
        let speculation = Speculation {
            term_min,
            is_resent: false,
        };
        speculation.write_into_batch_header(&mut self.bytes);
    }
}
