//! The *mark*: a small record that is part of each write to the store. It holds the write's
//! sequence number, and the number of the last write that was synced before it.
//! [Recovery](crate::recovery) orders the writes by their marks, wherever it finds them.

use bytes::{Buf as _, BufMut as _};

use super::keys;

/// A store's random id, which is part of its marks and journals. Clients do not know it, so no
/// message body can be mistaken for a mark or a journal.
pub(super) type StoreId = [u8; 16];

/// The sequence number of one write to the store, with what recovery needs to know about that
/// write. Each batch puts its mark into both column families, so each family's tables tell which
/// write they end with.
///
/// The default value stands for the state before the first write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Mark {
    pub(super) store_id: StoreId,
    /// The number of the write, counted from 1 without gaps.
    pub(super) number: u64,
    /// The number of the last write that was synced before this one began.
    pub(super) synced: u64,
    /// The number of the blob file that the writer was appending to when this write began. The blob
    /// records of this write and of later ones begin there.
    pub(super) file: u32,
    /// The offset in `file` at which the blob records of this write and of later ones begin.
    pub(super) offset: u32,
}

impl Mark {
    /// The length of an encoded mark, without checksum and parity.
    const LEN: usize = 40;

    /// Encodes the mark as the value that both column families store, with checksum and parity.
    pub(super) fn encode(&self) -> Vec<u8> {
        assert!(
            self.synced < self.number,
            "a write is not synced before it begins"
        );
        let mut payload = Vec::with_capacity(Self::LEN);
        payload.put_slice(&self.store_id);
        payload.put_u64_le(self.number);
        payload.put_u64_le(self.synced);
        payload.put_u32_le(self.offset);
        payload.put_u32_le(self.file);
        keys::encode_record(&keys::MARK, &[&payload])
    }

    /// Verifies and decodes a value; `None` if it is not an intact mark.
    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let payload = keys::decode_record(&keys::MARK, value)?;
        let (&store_id, mut input) = payload.split_first_chunk()?;
        let number = input.try_get_u64_le().ok()?;
        let synced = input.try_get_u64_le().ok()?;
        let offset = input.try_get_u32_le().ok()?;
        let file = input.try_get_u32_le().ok()?;
        (synced < number).then_some(Self {
            store_id,
            number,
            synced,
            file,
            offset,
        })
    }
}

/// Searches `bytes` for intact marks of this store, and returns the highest write number that any
/// of them reports as synced; 0 if there is none. Tries every offset, so it also finds the marks
/// within a damaged record.
pub(super) fn last_synced_in(bytes: &[u8], store_id: &StoreId) -> u64 {
    let values = bytes.windows(keys::value_len(Mark::LEN));
    let of_this_store = values.filter(|value| value[keys::CRC_LEN..].starts_with(store_id));
    of_this_store
        .filter_map(Mark::decode)
        .map(|mark| mark.synced)
        .max()
        .unwrap_or(0)
}
