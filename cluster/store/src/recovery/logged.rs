//! A write as the write-ahead log and the journals have it: a batch in RocksDB's format.
//!
//! ```text
//! batch     = sequence:u64 count:u32 operation*count                  little-endian
//! operation = tag:u8 family:varint? (len:varint bytes){1,2}
//! ```
//!
//! An operation without a column family belongs to the default one, which is the replicas'. Each
//! write contains its *write stamp*: a record with the write's number.

use bytes::Buf as _;
use rocksdb::{DB, WriteBatch};

use super::tables::LastFlushedWrites;
use crate::write_stamp::WriteStamp;
use crate::{entries_family, keys, replicas_family};

// The tags of the operations: RocksDB's `ValueType`.
const TAG_DELETE: u8 = 0x0;
const TAG_PUT: u8 = 0x1;
const TAG_FAMILY_DELETE: u8 = 0x4;
const TAG_FAMILY_PUT: u8 = 0x5;
const TAG_SINGLE_DELETE: u8 = 0x7;
const TAG_FAMILY_SINGLE_DELETE: u8 = 0x8;
const TAG_FAMILY_DELETE_RANGE: u8 = 0xe;
const TAG_DELETE_RANGE: u8 = 0xf;

/// One numbered write, as found in the write-ahead log or in a journal: a RocksDB batch that
/// contains a stamp, and only operations that the store uses.
pub(super) struct LoggedWrite {
    pub(super) stamp: WriteStamp,
    batch: Vec<u8>,
}

/// One of the store's two column families.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Family {
    Replicas,
    Entries,
}

struct BatchOperation<'a> {
    family: Family,
    key: &'a [u8],
    kind: OperationKind<'a>,
}

enum OperationKind<'a> {
    Put { value: &'a [u8] },
    Delete,
    SingleDelete,
    DeleteRange { end: &'a [u8] },
}

impl LoggedWrite {
    /// Decodes a RocksDB batch; `None` if it is malformed or has no stamp with a write number.
    pub(super) fn decode(batch: &[u8]) -> Option<Self> {
        // A write that was replayed for one family has only that family's copy of the stamp.
        let stamp_copy_key = keys::second_copy_key(&keys::WRITE_STAMP_KEY);
        let stamp = decode_operations(batch)?
            .iter()
            .rev()
            .find_map(|operation| {
                let is_stamp =
                    operation.key == keys::WRITE_STAMP_KEY || operation.key == stamp_copy_key;
                match operation.kind {
                    OperationKind::Put { value } if is_stamp => WriteStamp::decode(value),
                    _ => None,
                }
            })?;
        Some(Self {
            stamp,
            batch: batch.to_vec(),
        })
    }

    pub(super) fn batch(&self) -> &[u8] {
        &self.batch
    }

    /// Builds a batch of this write's operations for the column families that have not flushed the
    /// write yet.
    pub(super) fn batch_of_unflushed_operations(
        &self,
        db: &DB,
        flushed: &LastFlushedWrites,
    ) -> WriteBatch {
        self.filter_unflushed_operations(db, flushed, |_| true)
    }

    /// Builds a batch of what can be trusted in a damaged write: the unflushed puts whose values
    /// pass their own checksums or can be corrected. A removal has no checksum of its own, so it is
    /// left out.
    pub(super) fn batch_of_verified_puts(
        &self,
        db: &DB,
        flushed: &LastFlushedWrites,
    ) -> WriteBatch {
        self.filter_unflushed_operations(db, flushed, |operation| match operation.kind {
            OperationKind::Put { value } => keys::is_intact_or_correctable(operation.key, value),
            OperationKind::Delete
            | OperationKind::SingleDelete
            | OperationKind::DeleteRange { .. } => false,
        })
    }

    /// Builds a batch of this write's operations that the tables lack and that `is_wanted` accepts.
    fn filter_unflushed_operations(
        &self,
        db: &DB,
        flushed: &LastFlushedWrites,
        is_wanted: fn(&BatchOperation<'_>) -> bool,
    ) -> WriteBatch {
        let mut batch = WriteBatch::default();
        for operation in decode_operations(&self.batch).expect("the batch has been decoded before")
        {
            let (family, last_flushed) = match operation.family {
                Family::Replicas => (replicas_family(db), flushed.replicas_family.number),
                Family::Entries => (entries_family(db), flushed.entries_family.number),
            };
            // A family must not get a write twice: a single delete cancels only one put.
            if self.stamp.number <= last_flushed || !is_wanted(&operation) {
                continue;
            }
            match operation.kind {
                OperationKind::Put { value } => batch.put_cf(family, operation.key, value),
                OperationKind::Delete => batch.delete_cf(family, operation.key),
                OperationKind::SingleDelete => batch.single_delete_cf(family, operation.key),
                OperationKind::DeleteRange { end } => {
                    batch.delete_range_cf(family, operation.key, end)
                }
            }
        }
        batch
    }
}

/// The store's identity, with its checksum, if `batch` writes it.
pub(super) fn identity_record_in(batch: &[u8]) -> Option<&[u8]> {
    for operation in decode_operations(batch)? {
        let is_identity =
            operation.family == Family::Replicas && operation.key == keys::IDENTITY_KEY;
        if is_identity && let OperationKind::Put { value } = operation.kind {
            return Some(value);
        }
    }
    None
}

/// Decodes the operations of a batch; `None` if it is malformed.
fn decode_operations(mut batch: &[u8]) -> Option<Vec<BatchOperation<'_>>> {
    let _sequence = batch.try_get_u64_le().ok()?;
    let count = batch.try_get_u32_le().ok()?;
    (0..count).map(|_| take_operation(&mut batch)).collect()
}

/// Takes one operation from the front of `input`; `None` if it is malformed or of an unknown kind.
fn take_operation<'a>(input: &mut &'a [u8]) -> Option<BatchOperation<'a>> {
    let tag = input.try_get_u8().ok()?;
    let family = match tag {
        TAG_FAMILY_PUT | TAG_FAMILY_DELETE | TAG_FAMILY_SINGLE_DELETE | TAG_FAMILY_DELETE_RANGE => {
            // RocksDB names no family for its default one, and the store has only one other.
            let _family_id = take_varint(input)?;
            Family::Entries
        }
        _ => Family::Replicas,
    };

    let key = take_bytes(input)?;
    let kind = match tag {
        TAG_PUT | TAG_FAMILY_PUT => OperationKind::Put {
            value: take_bytes(input)?,
        },
        TAG_DELETE | TAG_FAMILY_DELETE => OperationKind::Delete,
        TAG_SINGLE_DELETE | TAG_FAMILY_SINGLE_DELETE => OperationKind::SingleDelete,
        TAG_DELETE_RANGE | TAG_FAMILY_DELETE_RANGE => OperationKind::DeleteRange {
            end: take_bytes(input)?,
        },
        _ => return None,
    };
    Some(BatchOperation { family, key, kind })
}

fn take_bytes<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = take_varint(input)?;
    input.split_off(..len)
}

fn take_varint(input: &mut &[u8]) -> Option<usize> {
    prost::decode_length_delimiter(input).ok()
}
