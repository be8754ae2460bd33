//! A write as the write-ahead log and the journals have it: a batch in RocksDB's format.
//!
//! ```text
//! batch     = sequence:u64 count:u32 operation*count                  little-endian
//! operation = tag:u8 family:varint? (len:varint bytes){1,2}
//! ```
//!
//! An operation without a column family belongs to the default one, which is the replicas'. Each
//! write contains its *mark*: a record with the write's number.

use bytes::Buf as _;
use rocksdb::{DB, WriteBatch};

use super::tables::Flushed;
use crate::mark::Mark;
use crate::{entries_family, keys, replicas_family};

// The tags of the operations: RocksDB's `ValueType`.
const DELETE: u8 = 0x0;
const PUT: u8 = 0x1;
const FAMILY_DELETE: u8 = 0x4;
const FAMILY_PUT: u8 = 0x5;
const SINGLE_DELETE: u8 = 0x7;
const FAMILY_SINGLE_DELETE: u8 = 0x8;
const FAMILY_DELETE_RANGE: u8 = 0xe;
const DELETE_RANGE: u8 = 0xf;

/// One numbered write, as found in the write-ahead log or in a journal: a RocksDB batch that
/// contains a mark, and only operations that the store uses.
pub(super) struct LoggedWrite {
    pub(super) mark: Mark,
    batch: Vec<u8>,
}

/// One of the store's two column families.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Family {
    Replicas,
    Entries,
}

struct Operation<'a> {
    family: Family,
    key: &'a [u8],
    change: Change<'a>,
}

enum Change<'a> {
    Put { value: &'a [u8] },
    Delete,
    SingleDelete,
    DeleteUpTo { end: &'a [u8] },
}

impl LoggedWrite {
    /// Decodes a RocksDB batch; `None` if it is malformed or has no mark with a write number.
    pub(super) fn decode(batch: &[u8]) -> Option<Self> {
        // A write that was replayed for one family has only that family's copy of the mark.
        let mark_copy_key = keys::second_copy(&keys::MARK);
        let mark = operations(batch)?.iter().rev().find_map(|operation| {
            let is_mark = operation.key == keys::MARK || operation.key == mark_copy_key;
            match operation.change {
                Change::Put { value } if is_mark => Mark::decode(value),
                _ => None,
            }
        })?;
        Some(Self {
            mark,
            batch: batch.to_vec(),
        })
    }

    pub(super) fn batch(&self) -> &[u8] {
        &self.batch
    }

    /// Builds a batch of this write's operations for the column families that have not flushed the
    /// write yet.
    pub(super) fn unflushed_part(&self, db: &DB, flushed: &Flushed) -> WriteBatch {
        self.select(db, flushed, |_| true)
    }

    /// Builds a batch of what can be trusted in a damaged write: the unflushed puts whose values
    /// pass their own checksums or can be corrected. A removal has no checksum of its own, so it is
    /// left out.
    pub(super) fn verified_part(&self, db: &DB, flushed: &Flushed) -> WriteBatch {
        self.select(db, flushed, |operation| match operation.change {
            Change::Put { value } => keys::is_intact_or_correctable(operation.key, value),
            Change::Delete | Change::SingleDelete | Change::DeleteUpTo { .. } => false,
        })
    }

    /// Builds a batch of this write's operations that the tables lack and that `is_wanted` accepts.
    fn select(
        &self,
        db: &DB,
        flushed: &Flushed,
        is_wanted: fn(&Operation<'_>) -> bool,
    ) -> WriteBatch {
        let mut batch = WriteBatch::default();
        for operation in operations(&self.batch).expect("the batch has been decoded before") {
            let (family, last_flushed) = match operation.family {
                Family::Replicas => (replicas_family(db), flushed.replicas.number),
                Family::Entries => (entries_family(db), flushed.entries.number),
            };
            // A family must not get a write twice: a single delete cancels only one put.
            if self.mark.number <= last_flushed || !is_wanted(&operation) {
                continue;
            }
            match operation.change {
                Change::Put { value } => batch.put_cf(family, operation.key, value),
                Change::Delete => batch.delete_cf(family, operation.key),
                Change::SingleDelete => batch.single_delete_cf(family, operation.key),
                Change::DeleteUpTo { end } => batch.delete_range_cf(family, operation.key, end),
            }
        }
        batch
    }
}

/// The store's identity, with its checksum, if `batch` writes it.
pub(super) fn identity_in(batch: &[u8]) -> Option<&[u8]> {
    for operation in operations(batch)? {
        let is_identity = operation.family == Family::Replicas && operation.key == keys::IDENTITY;
        if is_identity && let Change::Put { value } = operation.change {
            return Some(value);
        }
    }
    None
}

/// Decodes the operations of a batch; `None` if it is malformed.
fn operations(mut batch: &[u8]) -> Option<Vec<Operation<'_>>> {
    let _sequence = batch.try_get_u64_le().ok()?;
    let count = batch.try_get_u32_le().ok()?;
    (0..count).map(|_| take_operation(&mut batch)).collect()
}

/// Takes one operation from the front of `input`; `None` if it is malformed or of an unknown kind.
fn take_operation<'a>(input: &mut &'a [u8]) -> Option<Operation<'a>> {
    let tag = input.try_get_u8().ok()?;
    let family = match tag {
        FAMILY_PUT | FAMILY_DELETE | FAMILY_SINGLE_DELETE | FAMILY_DELETE_RANGE => {
            // RocksDB names no family for its default one, and the store has only one other.
            let _family_id = take_varint(input)?;
            Family::Entries
        }
        _ => Family::Replicas,
    };

    let key = take_bytes(input)?;
    let change = match tag {
        PUT | FAMILY_PUT => Change::Put {
            value: take_bytes(input)?,
        },
        DELETE | FAMILY_DELETE => Change::Delete,
        SINGLE_DELETE | FAMILY_SINGLE_DELETE => Change::SingleDelete,
        DELETE_RANGE | FAMILY_DELETE_RANGE => Change::DeleteUpTo {
            end: take_bytes(input)?,
        },
        _ => return None,
    };
    Some(Operation {
        family,
        key,
        change,
    })
}

fn take_bytes<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = take_varint(input)?;
    input.split_off(..len)
}

fn take_varint(input: &mut &[u8]) -> Option<usize> {
    prost::decode_length_delimiter(input).ok()
}
