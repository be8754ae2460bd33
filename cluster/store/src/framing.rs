//! The format that RocksDB's manifest and its write-ahead log share.
//!
//! ```text
//! file   = block*                          of 32 KiB; an end too short for a header is padding
//! block  = record*
//! record = crc:u32 len:u16 kind:u8 data    little-endian; the checksum covers kind and data
//! ```

pub(super) const BLOCK_LEN: usize = 32 << 10;
pub(super) const HEADER_LEN: usize = 7;
/// RocksDB rotates each checksum and adds this.
const CRC_MASK_DELTA: u32 = 0xa282_ead8;

/// A record whose checksum is right.
pub(super) struct Record<'a> {
    pub(super) kind: u8,
    pub(super) data: &'a [u8],
    /// The offset in the file at which the record ends.
    pub(super) end_offset: usize,
}

/// The offset at which the next record starts, if the previous one ends at `end`. Skips the padding
/// at the end of a block.
pub(super) fn next_record_start(end: usize) -> usize {
    let next_block = block_end(end);
    if next_block - end < HEADER_LEN {
        next_block
    } else {
        end
    }
}

/// The end of the block that has the byte at `offset`.
pub(super) fn block_end(offset: usize) -> usize {
    (offset + 1).next_multiple_of(BLOCK_LEN)
}

/// The record at `start` of `file`, if it is whole and intact.
pub(super) fn intact_record_at(file: &[u8], start: usize) -> Option<Record<'_>> {
    let block = file.get(start..block_end(start).min(file.len()))?;
    let (crc, rest) = block.split_first_chunk()?;
    let (len, rest) = rest.split_first_chunk()?;
    let len = usize::from(u16::from_le_bytes(*len));
    let kind_and_data = rest.get(..=len)?;

    let actual = crc32c::crc32c(kind_and_data)
        .rotate_right(15)
        .wrapping_add(CRC_MASK_DELTA);
    if actual != u32::from_le_bytes(*crc) {
        return None;
    }
    Some(Record {
        kind: kind_and_data[0],
        data: &kind_and_data[1..],
        end_offset: start + HEADER_LEN + len,
    })
}

/// The length of the intact records with which `file` begins.
pub(super) fn intact_prefix_len(file: &[u8]) -> usize {
    let mut end = 0;
    while let Some(record) = intact_record_at(file, next_record_start(end)) {
        end = record.end_offset;
    }
    end
}
