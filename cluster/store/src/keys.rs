//! The layout of all keys and values, and their checksums.
//!
//! Integers in keys are big-endian, so that keys sort as the numbers do.
//!
//! ```text
//! family "entries"
//!   group:u64 generation:u32 index:u64                        -> crc:u32 (entry | location)
//!   ff*40 00                                                  -> a second copy of the stamp
//!   ff*40 02 group:u64                                        -> a second copy of the state
//!   ff*40 04 body_key                                         -> crc:u32 location
//!   ff*40 05 group:u64 generation:u32 index:u64 body_key      -> crc:u32
//! family "default", the replicas' family
//!   00                                                        -> crc:u32 stamp
//!   01                                                        -> crc:u32 version:u32 identity
//!   02 group:u64                                              -> crc:u32 transport.ReplicaState
//!   03 group:u64 generation:u32 snapshot_index:u64 number:u32 -> crc:u32 chunk
//!   06 key                                                    -> a second copy of key's location
//!
//! entry    = header data
//! spare    = header outline              in the guards of an entry's record in a blob file
//! header   = term:u64 kind:u8 count:u32 (offset:u32 body_key)*count
//! location = file:u32 offset:u32 len:u32
//! ```
//!
//! A location names a record in a [blob file](crate::blob_files), and a [write
//! stamp](crate::write_stamp) holds the number of the last write. An entry's data lacks the [shared
//! bodies](warren_cluster::log::bodies) that it refers to. Each reference is also a *holder* key
//! with tag 05, so that a starting node finds the references without reading the entries. A *chunk*
//! is a part of a snapshot. A *generation* is one copy of a group's log: each snapshot from a
//! leader starts a new one.
//!
//! Integers in values are little-endian. The CRC-32 covers the key and the rest of the value, so it
//! detects a value under the wrong key as well as a flipped bit. Every value ends with
//! [parity].

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use warren_cluster::GroupId;
use warren_cluster::log::bodies::{BodyKey, SharedBodyRef, StrippedEntry};
use warren_cluster::log::{EntryId, LogEntry};

use crate::parity;

/// Column family of the log entries.
pub(crate) const ENTRIES_FAMILY: &str = "entries";
/// Column family of the replica states, the snapshot chunks and the store's own records.
pub(crate) const REPLICAS_FAMILY: &str = "default";

/// The length of an entry's key, in bytes.
pub(crate) const ENTRY_KEY_LEN: usize = 20;
/// The length of a snapshot chunk's key, in bytes.
const CHUNK_KEY_LEN: usize = 25;
const STATE_KEY_LEN: usize = TAG_LEN + size_of::<GroupId>();
/// The length of the tag that tells the kinds of keys apart. Only an entry's key has none.
pub(crate) const TAG_LEN: usize = 1;
pub(crate) const CRC_LEN: usize = 4;
/// The length of an entry's term, kind and number of references, in bytes.
pub(crate) const ENTRY_HEADER_LEN: usize = 13;
const REFERENCE_LEN: usize = size_of::<u32>() + size_of::<BodyKey>();
/// The length of a body's key, in bytes.
pub(crate) const BODY_KEY_LEN: usize = NON_ENTRY_KEY_PREFIX.len() + TAG_LEN + size_of::<BodyKey>();

/// The prefix of each key in the entries' column family that is not a log entry's. It sorts after
/// every entry's key, and after the end of every range of entries.
const NON_ENTRY_KEY_PREFIX: [u8; 2 * ENTRY_KEY_LEN] = [u8::MAX; 2 * ENTRY_KEY_LEN];
const TAG_STATE: u8 = 2;
const TAG_CHUNK: u8 = 3;
const TAG_BODY: u8 = 4;
const TAG_HOLDER: u8 = 5;
const TAG_LOCATION: u8 = 6;

/// Key of the last write's stamp: the record that holds that write's number.
pub(crate) const WRITE_STAMP_KEY: [u8; 1] = [0];
/// Key of the store's own identity.
pub(crate) const IDENTITY_KEY: [u8; 1] = [1];

pub(crate) type EntryKey = [u8; ENTRY_KEY_LEN];

/// The key of a log entry.
pub(crate) fn entry_key(group: GroupId, generation: u32, index: u64) -> EntryKey {
    let mut key = [0; ENTRY_KEY_LEN];
    let mut out = &mut key[..];
    out.put_u64(group.get());
    out.put_u32(generation);
    out.put_u64(index);
    key
}

/// Extracts the log index from an entry's key; `None` for any other key.
pub(crate) fn index_in_entry_key(key: &[u8]) -> Option<u64> {
    let key: &EntryKey = key.try_into().ok()?;
    Some(u64::from_be_bytes(*key.last_chunk()?))
}

/// Extracts the group from an entry's key.
pub(crate) fn group_in_entry_key(mut key: &[u8]) -> Option<GroupId> {
    key.try_get_u64().ok().map(GroupId)
}

/// Extracts the generation from the key of an entry or a chunk; `None` for any other key.
pub(crate) fn log_generation_in_key(key: &[u8]) -> Option<u32> {
    let offset = match (key.len(), key.first()) {
        (ENTRY_KEY_LEN, _) => size_of::<GroupId>(),
        (CHUNK_KEY_LEN, Some(&TAG_CHUNK)) => TAG_LEN + size_of::<GroupId>(),
        _ => return None,
    };
    Some((&key[offset..]).get_u32())
}

/// The key range of the entries with these `indexes`.
pub(crate) fn entry_key_range(
    group: GroupId,
    generation: u32,
    indexes: &Range<u64>,
) -> Range<Vec<u8>> {
    let start = entry_key(group, generation, indexes.start);
    let end = entry_key(group, generation, indexes.end);
    start.to_vec()..end.to_vec()
}

/// The key range of a generation's entries.
pub(crate) fn generation_entry_keys(group: GroupId, generation: u32) -> Range<Vec<u8>> {
    prefix_range(generation_prefix(&[], group, generation))
}

/// The key range of a group's entries.
pub(crate) fn group_entry_keys(group: GroupId) -> Range<Vec<u8>> {
    prefix_range(group.get().to_be_bytes().to_vec())
}

/// The key range of all groups' entries.
pub(crate) fn all_entry_keys() -> Range<Vec<u8>> {
    Vec::new()..NON_ENTRY_KEY_PREFIX.to_vec()
}

/// The key of a group's replica state.
pub(crate) fn state_key(group: GroupId) -> [u8; STATE_KEY_LEN] {
    let mut key = [0; STATE_KEY_LEN];
    let mut out = &mut key[..];
    out.put_u8(TAG_STATE);
    out.put_u64(group.get());
    key
}

/// The key in the entries' column family for the second copy of a replica state or of the last
/// write's stamp, given the `key` of the first copy.
pub(crate) fn second_copy_key(key: &[u8]) -> Vec<u8> {
    [&NON_ENTRY_KEY_PREFIX, key].concat()
}

/// The key range of the second copies of all replica states.
pub(crate) fn all_state_copy_keys() -> Range<Vec<u8>> {
    prefix_range(second_copy_key(&[TAG_STATE]))
}

/// The key under which RocksDB has the location of a shared body.
pub(crate) fn body_key(key: &BodyKey) -> Vec<u8> {
    [&NON_ENTRY_KEY_PREFIX[..], &[TAG_BODY], key].concat()
}

/// The key of the record which says that the entry `holder` refers to the shared body `body`.
pub(crate) fn holder_key(holder: EntryId, body: &BodyKey) -> Vec<u8> {
    let entry_key = entry_key(holder.group, holder.log_generation, holder.index);
    [&NON_ENTRY_KEY_PREFIX[..], &[TAG_HOLDER], &entry_key, body].concat()
}

/// The key range of all records which say that an entry refers to a shared body. They are the last
/// keys of their column family.
pub(crate) fn all_holder_keys() -> Range<Vec<u8>> {
    prefix_range([&NON_ENTRY_KEY_PREFIX[..], &[TAG_HOLDER]].concat())
}

/// Extracts the entry and the body from a key that [`holder_key`] has made; `None` if its length is
/// wrong.
pub(crate) fn decode_holder_key(key: &[u8]) -> Option<(EntryId, BodyKey)> {
    let after_tag = key.get(NON_ENTRY_KEY_PREFIX.len() + TAG_LEN..)?;
    let (mut entry_key, body) = after_tag.split_at_checked(ENTRY_KEY_LEN)?;
    let holder = EntryId {
        group: GroupId(entry_key.get_u64()),
        log_generation: entry_key.get_u32(),
        index: entry_key.get_u64(),
    };
    Some((holder, body.try_into().ok()?))
}

/// The key in the replicas' column family for the second copy of a blob location. `key` is the key
/// of the first copy, in the entries' family.
pub(crate) fn location_copy_key(key: &[u8]) -> Vec<u8> {
    [&[TAG_LOCATION], key].concat()
}

/// The key range of the second copies of all locations.
pub(crate) fn all_location_copy_keys() -> Range<Vec<u8>> {
    prefix_range(vec![TAG_LOCATION])
}

/// The key range of all replica states.
pub(crate) fn all_state_keys() -> Range<Vec<u8>> {
    prefix_range(vec![TAG_STATE])
}

/// Extracts the group id from the key of a stored replica state or its copy; `None` for any other
/// key.
pub(crate) fn group_in_state_key(key: &[u8]) -> Option<GroupId> {
    let state_key = key.strip_prefix(&NON_ENTRY_KEY_PREFIX).unwrap_or(key);
    let group = state_key.strip_prefix(&[TAG_STATE])?;
    Some(GroupId(u64::from_be_bytes(group.try_into().ok()?)))
}

/// The key of one chunk of a snapshot.
pub(crate) fn chunk_key(
    group: GroupId,
    generation: u32,
    snapshot_index: u64,
    number: u32,
) -> Vec<u8> {
    let mut key = generation_prefix(&[TAG_CHUNK], group, generation);
    key.put_u64(snapshot_index);
    key.put_u32(number);
    key
}

/// The key range of a snapshot's chunks.
pub(crate) fn snapshot_chunk_keys(
    group: GroupId,
    generation: u32,
    snapshot_index: u64,
) -> Range<Vec<u8>> {
    let mut prefix = generation_prefix(&[TAG_CHUNK], group, generation);
    prefix.put_u64(snapshot_index);
    prefix_range(prefix)
}

/// The key range of a generation's snapshot chunks.
pub(crate) fn generation_chunk_keys(group: GroupId, generation: u32) -> Range<Vec<u8>> {
    prefix_range(generation_prefix(&[TAG_CHUNK], group, generation))
}

/// The key range of a group's snapshot chunks.
pub(crate) fn group_chunk_keys(group: GroupId) -> Range<Vec<u8>> {
    let mut prefix = vec![TAG_CHUNK];
    prefix.put_u64(group.get());
    prefix_range(prefix)
}

/// The key range of all groups' snapshot chunks.
pub(crate) fn all_chunk_keys() -> Range<Vec<u8>> {
    group_chunk_keys(GroupId::NONE).start..group_chunk_keys(GroupId::MAX).end
}

/// The common prefix of the keys of a generation's entries or snapshot chunks, with capacity for a
/// whole key.
fn generation_prefix(tag: &[u8], group: GroupId, generation: u32) -> Vec<u8> {
    let mut prefix = Vec::with_capacity(CHUNK_KEY_LEN);
    prefix.put_slice(tag);
    prefix.put_u64(group.get());
    prefix.put_u32(generation);
    prefix
}

/// The range of all keys that start with `prefix`.
fn prefix_range(prefix: Vec<u8>) -> Range<Vec<u8>> {
    let end = first_key_after_prefix(prefix.clone());
    prefix..end
}

/// The smallest key above all keys that start with `prefix`. If the prefix is all 0xff, no such key
/// exists, and the result is a key above all those that this module builds.
fn first_key_after_prefix(mut prefix: Vec<u8>) -> Vec<u8> {
    let len = prefix.len();
    while let Some(last) = prefix.pop() {
        if last < u8::MAX {
            prefix.push(last + 1);
            return prefix;
        }
    }
    vec![u8::MAX; len + ENTRY_KEY_LEN]
}

/// The length of a value with a payload of `len` bytes.
pub(crate) fn encoded_value_len(len: usize) -> usize {
    CRC_LEN + len + parity::stripe_len(len)
}

/// The length of the concatenation of `pieces`.
pub(crate) fn total_len(pieces: &[&[u8]]) -> usize {
    pieces.iter().map(|piece| piece.len()).sum()
}

/// Encodes what precedes the data in an entry's payload: its term, its kind and its references to
/// shared bodies.
pub(crate) fn encode_entry_header(entry: &LogEntry, references: &[SharedBodyRef]) -> Vec<u8> {
    let mut out = Vec::with_capacity(ENTRY_HEADER_LEN + REFERENCE_LEN * references.len());
    out.put_u64_le(entry.term);
    out.put_u8(entry.kind);
    out.put_u32_le(references.len() as u32);
    for reference in references {
        out.put_u32_le(reference.offset);
        out.put_slice(&reference.key);
    }
    out
}

/// Decodes the payload of the entry at `index`; `None` if it is shorter than its header says.
pub(crate) fn decode_entry_payload(index: u64, payload: &Bytes) -> Option<StrippedEntry> {
    let mut input = &payload[..];
    let mut header = input.split_off(..ENTRY_HEADER_LEN)?;
    let term = header.get_u64_le();
    let kind = header.get_u8();
    let reference_count = header.get_u32_le() as usize;

    let encoded_references = input.split_off(..reference_count.checked_mul(REFERENCE_LEN)?)?;
    let mut references = Vec::with_capacity(reference_count);
    for mut encoded in encoded_references.chunks(REFERENCE_LEN) {
        let offset = encoded.get_u32_le();
        let key = encoded.try_into().ok()?;
        references.push(SharedBodyRef { offset, key });
    }

    let entry = LogEntry {
        index,
        term,
        kind,
        data: payload.slice_ref(input),
    };
    Some(StrippedEntry { entry, references })
}

/// The length of the header, with its references, of the entry whose payload begins with `front`.
pub(crate) fn entry_header_len(front: &[u8]) -> Option<usize> {
    let count_field = front.get(..ENTRY_HEADER_LEN)?.last_chunk()?;
    let reference_count = u32::from_le_bytes(*count_field) as usize;
    Some(ENTRY_HEADER_LEN + reference_count * REFERENCE_LEN)
}

/// The bytes that protect a payload: a value is `crc`, the payload, and `parity`.
pub(crate) struct ChecksumAndParity {
    pub(crate) crc: [u8; CRC_LEN],
    pub(crate) parity: Vec<u8>,
}

impl ChecksumAndParity {
    /// Computes the checksum and the parity for the payload that consists of `pieces`.
    pub(crate) fn compute(key: &[u8], pieces: &[&[u8]]) -> Self {
        let parity = parity::compute(pieces);
        let crc = checksum(key, pieces.iter().copied().chain([parity.as_slice()]));
        Self {
            crc: crc.to_le_bytes(),
            parity,
        }
    }

    /// Returns the pieces of the whole value: the checksum, the payload's `pieces`, and the parity.
    pub(crate) fn surround_payload<'a>(&'a self, pieces: &[&'a [u8]]) -> Vec<&'a [u8]> {
        [&[self.crc.as_slice()], pieces, &[self.parity.as_slice()]].concat()
    }
}

/// Encodes the value for `key` whose payload consists of `pieces`, with checksum and parity.
pub(crate) fn encode_record(key: &[u8], pieces: &[&[u8]]) -> Vec<u8> {
    ChecksumAndParity::compute(key, pieces)
        .surround_payload(pieces)
        .concat()
}

/// Verifies a value and returns its payload, which lies between its checksum and its parity. `None`
/// if the value is corrupt.
pub(crate) fn decode_record<'a>(key: &[u8], value: &'a [u8]) -> Option<&'a [u8]> {
    let (mut stored_crc, payload_and_parity) = value.split_at_checked(CRC_LEN)?;
    let payload_len = parity::data_len(payload_and_parity.len())?;
    if stored_crc.get_u32_le() != checksum(key, [payload_and_parity]) {
        return None;
    }
    payload_and_parity.get(..payload_len)
}

/// Whether a value is intact, or its parity can make it so.
pub(crate) fn is_intact_or_correctable(key: &[u8], value: &[u8]) -> bool {
    decode_record(key, value).is_some() || correct_record(key, value).is_some()
}

/// Corrects a corrupt value by its checksum and parity, and returns it as it was written; `None` if
/// the damage is too large to correct.
pub(crate) fn correct_record(key: &[u8], value: &[u8]) -> Option<Vec<u8>> {
    let mut value = value.to_vec();
    let (stored_crc, payload_and_parity) = value.split_first_chunk_mut()?;
    let actual_crc = checksum(key, [&*payload_and_parity]);

    let mismatch = u32::from_le_bytes(*stored_crc) ^ actual_crc;
    if mismatch.is_power_of_two() {
        // The checksum itself has a flipped bit.
        *stored_crc = actual_crc.to_le_bytes();
    } else {
        parity::correct(payload_and_parity, mismatch).ok()?;
    }
    Some(value)
}

/// The CRC-32 of `key`, followed by `pieces`.
pub(crate) fn checksum<'a>(key: &[u8], pieces: impl IntoIterator<Item = &'a [u8]>) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    for piece in pieces {
        hasher.update(piece);
    }
    hasher.finalize()
}

#[cfg(test)]
mod tests;
