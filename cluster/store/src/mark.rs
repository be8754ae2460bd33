//! The mark, which each write of the store contains: its number, and how far earlier writes were
//! synced. [Recovery](crate::recovery) orders the writes by their marks, wherever it finds them.

use bytes::{Buf as _, BufMut as _};

use super::keys;

/// Identifies a store in its marks and journals. It is random, so that no client can forge either
/// in a message.
pub(super) type StoreId = [u8; 16];

/// Describes one write of the store. Each batch puts its mark into both column families, so each
/// family's tables tell how far they reach.
///
/// The default is the mark before the first write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Mark {
    pub(super) store_id: StoreId,
    /// The number of the write, counted from 1 without gaps.
    pub(super) number: u64,
    /// The number of the last write that was synced before this one began.
    pub(super) synced: u64,
    /// The blob file in which the records of this write and of later ones begin.
    pub(super) file: u32,
    /// The offset in `file` at which those records begin.
    pub(super) offset: u32,
}

impl Mark {
    /// The length of an encoded mark, without checksum and parity.
    const LEN: usize = 40;

    /// Encodes the value that both families store, with its checksum.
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

/// The last write that any intact mark in `bytes` reports as synced; 0 if there is none.
/// This needs no structure in `bytes`, so it also finds the marks within a damaged record.
pub(super) fn last_synced_in(bytes: &[u8], store_id: &StoreId) -> u64 {
    let values = bytes.windows(keys::value_len(Mark::LEN));
    let of_this_store = values.filter(|value| value[keys::CRC_LEN..].starts_with(store_id));
    of_this_store
        .filter_map(Mark::decode)
        .map(|mark| mark.synced)
        .max()
        .unwrap_or(0)
}
