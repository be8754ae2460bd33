//! The *write stamp*: a small record that is part of each write to the store. It holds the write's
//! sequence number, and the number of the last write that was synced before it.
//! [Recovery](crate::recovery) orders the writes by their stamps, wherever it finds them.

use bytes::{Buf as _, BufMut as _};

use super::keys;

/// A store's random id, which is part of its stamps and journals. Clients do not know it, so no
/// message body can be mistaken for a stamp or a journal.
pub(super) type StoreId = [u8; 16];

/// The sequence number of one write to the store, with what recovery needs to know about that
/// write. Each batch puts its stamp into both column families, so each family's tables tell which
/// write they end with.
///
/// The default value stands for the state before the first write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct WriteStamp {
    pub(super) store_id: StoreId,
    /// The number of the write, counted from 1 without gaps.
    pub(super) number: u64,
    /// The number of the last write that was synced before this one began.
    pub(super) last_synced_write: u64,
    /// The number of the blob file that the writer was appending to when this write began. The blob
    /// records of this write and of later ones begin there.
    pub(super) blob_file: u32,
    /// The offset in `blob_file` at which the blob records of this write and of later ones begin.
    pub(super) blob_offset: u32,
}

impl WriteStamp {
    /// The length of an encoded stamp, without checksum and parity.
    const PAYLOAD_LEN: usize = 40;

    /// Encodes the stamp as the value that both column families store, with checksum and parity.
    pub(super) fn encode(&self) -> Vec<u8> {
        assert!(
            self.last_synced_write < self.number,
            "a write is not synced before it begins"
        );
        let mut payload = Vec::with_capacity(Self::PAYLOAD_LEN);
        payload.put_slice(&self.store_id);
        payload.put_u64_le(self.number);
        payload.put_u64_le(self.last_synced_write);
        payload.put_u32_le(self.blob_offset);
        payload.put_u32_le(self.blob_file);
        keys::encode_record(&keys::WRITE_STAMP_KEY, &[&payload])
    }

    /// Verifies and decodes a value; `None` if it is not an intact stamp.
    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let payload = keys::decode_record(&keys::WRITE_STAMP_KEY, value)?;
        let (&store_id, mut input) = payload.split_first_chunk()?;
        let number = input.try_get_u64_le().ok()?;
        let last_synced_write = input.try_get_u64_le().ok()?;
        let blob_offset = input.try_get_u32_le().ok()?;
        let blob_file = input.try_get_u32_le().ok()?;
        (last_synced_write < number).then_some(Self {
            store_id,
            number,
            last_synced_write,
            blob_file,
            blob_offset,
        })
    }
}

/// Searches `bytes` for intact stamps of this store, and returns the highest write number that any
/// of them reports as synced; 0 if there is none. Tries every offset, so it also finds the stamps
/// within a damaged record.
pub(super) fn find_last_synced_write(bytes: &[u8], store_id: &StoreId) -> u64 {
    let values = bytes.windows(keys::encoded_value_len(WriteStamp::PAYLOAD_LEN));
    let of_this_store = values.filter(|value| value[keys::CRC_LEN..].starts_with(store_id));
    of_this_store
        .filter_map(WriteStamp::decode)
        .map(|mark| mark.last_synced_write)
        .max()
        .unwrap_or(0)
}
