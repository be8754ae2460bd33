//! The layout of all keys and values, and their checksums.
//!
//! Integers in keys are big-endian, so that keys sort as the numbers do.
//!
//! ```text
//! family "entries"  group:u64 generation:u32 index:u64                        -> crc:u32 (entry | place)
//!                   ff*40 00                                                  -> a second copy of the mark
//!                   ff*40 02 group:u64                                        -> a second copy of the replica state
//!                   ff*40 04 body_key                                         -> crc:u32 place
//!                   ff*40 05 group:u64 generation:u32 index:u64 body_key      -> crc:u32
//! family "default"  00                                                        -> crc:u32 mark
//!                   01                                                        -> crc:u32 version:u32 identity
//!                   02 group:u64                                              -> crc:u32 transport.ReplicaState
//!                   03 group:u64 generation:u32 snapshot_index:u64 number:u32 -> crc:u32 chunk
//!                   06 key                                                    -> a second copy of that key's place
//!
//! entry = term:u64 kind:u8 count:u32 (offset:u32 body_key)*count data
//! spare = term:u64 kind:u8 count:u32 (offset:u32 body_key)*count outline            in the guards of an entry's record
//! place = file:u32 offset:u32 len:u32
//! ```
//!
//! A place names a record in a [blob file](crate::files), and a [mark](crate::mark) describes the
//! last write. An entry's data lacks the [shared bodies](warren_cluster::log::bodies) that it
//! refers to. Each reference is also a key with tag 05, so that a starting node finds them without
//! reading the entries.
//!
//! Integers in values are little-endian. The CRC-32 covers the key and the rest of the value, so it
//! detects a value under the wrong key as well as a flipped bit. Every value ends with
//! [parity](crate::parity).

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use warren_cluster::GroupId;
use warren_cluster::log::LogEntry;
use warren_cluster::log::bodies::{BodyKey, Holder, Reference, Stripped};

use crate::parity;

/// Column family of the log entries.
pub(crate) const ENTRIES: &str = "entries";
/// Column family of everything else.
pub(crate) const REPLICAS: &str = "default";

/// The length of an entry's key, in bytes.
pub(crate) const ENTRY_KEY_LEN: usize = 20;
/// The length of a chunk's key, in bytes.
const CHUNK_KEY_LEN: usize = 25;
pub(crate) const CRC_LEN: usize = 4;
/// The length of an entry's term, kind and number of references, in bytes.
pub(crate) const ENTRY_HEADER_LEN: usize = 13;
const REFERENCE_LEN: usize = size_of::<u32>() + size_of::<BodyKey>();
/// The length of a body's key, in bytes.
pub(crate) const BODY_KEY_LEN: usize = AFTER_ENTRIES.len() + 1 + size_of::<BodyKey>();

const AFTER_ENTRIES: [u8; 2 * ENTRY_KEY_LEN] = [u8::MAX; 2 * ENTRY_KEY_LEN];
const TAG_STATE: u8 = 2;
const TAG_CHUNK: u8 = 3;
const TAG_BODY: u8 = 4;
const TAG_HOLDER: u8 = 5;
const TAG_PLACE: u8 = 6;

/// Key of the last write's mark.
pub(crate) const MARK: [u8; 1] = [0];
/// Key of the store's own identity.
pub(crate) const IDENTITY: [u8; 1] = [1];

pub(crate) type EntryKey = [u8; ENTRY_KEY_LEN];

pub(crate) fn entry(group: GroupId, generation: u32, index: u64) -> EntryKey {
    let mut key = [0; ENTRY_KEY_LEN];
    let mut rest = &mut key[..];
    rest.put_u64(group);
    rest.put_u32(generation);
    rest.put_u64(index);
    key
}

/// Extracts the log index from an entry's key; `None` for any other key.
pub(crate) fn entry_index(key: &[u8]) -> Option<u64> {
    let key: &EntryKey = key.try_into().ok()?;
    Some((&key[12..]).get_u64())
}

/// Extracts the group from an entry's key.
pub(crate) fn entry_group(mut key: &[u8]) -> Option<GroupId> {
    key.try_get_u64().ok()
}

/// Extracts the generation from the key of an entry or a chunk; `None` for any other key.
pub(crate) fn generation(key: &[u8]) -> Option<u32> {
    let at = match (key.len(), key.first()) {
        (ENTRY_KEY_LEN, _) => 8,
        (CHUNK_KEY_LEN, Some(&TAG_CHUNK)) => 9,
        _ => return None,
    };
    Some((&key[at..]).get_u32())
}

/// The key range of a generation's entries. The end is exclusive.
pub(crate) fn generation_entries(group: GroupId, generation: u32) -> Range<Vec<u8>> {
    let start = generation_prefix(&[], group, generation);
    start.clone()..successor(start)
}

/// The key range of a group's entries.
pub(crate) fn group_entries(group: GroupId) -> Range<Vec<u8>> {
    let start = group.to_be_bytes().to_vec();
    start.clone()..successor(start)
}

pub(crate) fn state(group: GroupId) -> [u8; 9] {
    let mut key = [TAG_STATE; 9];
    key[1..].copy_from_slice(&group.to_be_bytes());
    key
}

/// The key under which the entries' family has a copy of the state with this key. It sorts after
/// all entries.
pub(crate) fn copy(key: &[u8]) -> Vec<u8> {
    [&AFTER_ENTRIES, key].concat()
}

/// The key range of the copies of all replica states.
pub(crate) fn copies() -> Range<Vec<u8>> {
    copy(&[TAG_STATE])..copy(&[TAG_STATE + 1])
}

pub(crate) fn body(key: &BodyKey) -> Vec<u8> {
    [&AFTER_ENTRIES[..], &[TAG_BODY], key].concat()
}

pub(crate) fn holder((group, generation, index): Holder, key: &BodyKey) -> Vec<u8> {
    [
        &AFTER_ENTRIES[..],
        &[TAG_HOLDER],
        &entry(group, generation, index),
        key,
    ]
    .concat()
}

/// The key range of all holders. They are the last keys of their family.
pub(crate) fn holders() -> Range<Vec<u8>> {
    [&AFTER_ENTRIES[..], &[TAG_HOLDER]].concat()..[&AFTER_ENTRIES[..], &[TAG_HOLDER + 1]].concat()
}

/// Undoes [`holder`].
pub(crate) fn split_holder(key: &[u8]) -> Option<(Holder, BodyKey)> {
    let (mut entry, body) = key
        .get(AFTER_ENTRIES.len() + 1..)?
        .split_at_checked(ENTRY_KEY_LEN)?;
    Some((
        (entry.get_u64(), entry.get_u32(), entry.get_u64()),
        body.try_into().ok()?,
    ))
}

/// The key of the second copy of the place that the entries' family has under `key`.
pub(crate) fn place(key: &[u8]) -> Vec<u8> {
    [&[TAG_PLACE], key].concat()
}

/// The key range of those copies.
pub(crate) fn places() -> Range<Vec<u8>> {
    vec![TAG_PLACE]..vec![TAG_PLACE + 1]
}

/// The key range of all replica states.
pub(crate) fn states() -> Range<Vec<u8>> {
    vec![TAG_STATE]..vec![TAG_STATE + 1]
}

/// Extracts the group id from the key of a stored replica state or its copy; `None` for any other
/// key.
pub(crate) fn state_group(key: &[u8]) -> Option<GroupId> {
    let key: &[u8; 9] = key
        .strip_prefix(&AFTER_ENTRIES)
        .unwrap_or(key)
        .try_into()
        .ok()?;
    (key[0] == TAG_STATE).then(|| (&key[1..]).get_u64())
}

pub(crate) fn chunk(group: GroupId, generation: u32, snapshot_index: u64, number: u32) -> Vec<u8> {
    let mut key = generation_prefix(&[TAG_CHUNK], group, generation);
    key.put_u64(snapshot_index);
    key.put_u32(number);
    key
}

/// The key range of a snapshot's chunks.
pub(crate) fn snapshot_chunks(
    group: GroupId,
    generation: u32,
    snapshot_index: u64,
) -> Range<Vec<u8>> {
    let mut start = generation_prefix(&[TAG_CHUNK], group, generation);
    start.put_u64(snapshot_index);
    start.clone()..successor(start)
}

/// The key range of a generation's chunks.
pub(crate) fn generation_chunks(group: GroupId, generation: u32) -> Range<Vec<u8>> {
    let start = generation_prefix(&[TAG_CHUNK], group, generation);
    start.clone()..successor(start)
}

/// The key range of a group's chunks.
pub(crate) fn group_chunks(group: GroupId) -> Range<Vec<u8>> {
    let mut start = vec![TAG_CHUNK];
    start.put_u64(group);
    start.clone()..successor(start)
}

fn generation_prefix(tag: &[u8], group: GroupId, generation: u32) -> Vec<u8> {
    let mut prefix = Vec::with_capacity(tag.len() + 24);
    prefix.put_slice(tag);
    prefix.put_u64(group);
    prefix.put_u32(generation);
    prefix
}

/// The smallest key above all keys that start with `prefix`. If the prefix is all 0xff, no such key
/// exists, and the result is a key above all those that this module builds.
fn successor(mut prefix: Vec<u8>) -> Vec<u8> {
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
pub(crate) fn value_len(len: usize) -> usize {
    CRC_LEN + len + parity::stripe_len(len)
}

pub(crate) fn total_len(pieces: &[&[u8]]) -> usize {
    pieces.iter().map(|piece| piece.len()).sum()
}

/// What precedes the data in an entry's payload.
pub(crate) fn entry_header(entry: &LogEntry, references: &[Reference]) -> Vec<u8> {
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

/// Decodes the payload of the entry at `index`.
pub(crate) fn split_entry(index: u64, payload: &Bytes) -> Option<Stripped> {
    let mut rest = &payload[..];
    let mut header = rest.split_off(..ENTRY_HEADER_LEN)?;
    let term = header.get_u64_le();
    let kind = header.get_u8();
    let count = header.get_u32_le() as usize;
    let references = rest
        .split_off(..count.checked_mul(REFERENCE_LEN)?)?
        .chunks(REFERENCE_LEN);
    let reference = |mut bytes: &[u8]| {
        Some(Reference {
            offset: bytes.get_u32_le(),
            key: bytes.try_into().ok()?,
        })
    };
    let entry = LogEntry {
        index,
        term,
        kind,
        data: payload.slice_ref(rest),
    };
    Some(Stripped {
        entry,
        references: references.map(reference).collect::<Option<_>>()?,
    })
}

/// Encodes the value whose payload consists of `pieces`.
pub(crate) fn encode_record(key: &[u8], pieces: &[&[u8]]) -> Vec<u8> {
    let (crc, parity) = seal(key, pieces);
    [&[&crc[..]], pieces, &[&parity]].concat().concat()
}

/// The checksum and the parity of that value.
pub(crate) fn seal(key: &[u8], pieces: &[&[u8]]) -> ([u8; CRC_LEN], Vec<u8>) {
    let parity = parity::of(pieces);
    (
        checksum(key, pieces.iter().copied().chain([&parity[..]])).to_le_bytes(),
        parity,
    )
}

/// Returns what lies between a value's checksum and its parity, or `None` if the value is corrupt.
pub(crate) fn decode_record<'a>(key: &[u8], value: &'a [u8]) -> Option<&'a [u8]> {
    let (mut crc, rest) = value.split_at_checked(CRC_LEN)?;
    rest.get(..parity::data_len(rest.len())?)
        .filter(|_| crc.get_u32_le() == checksum(key, [rest]))
}

/// Whether a value is intact, or its parity can make it so.
pub(crate) fn is_intact_or_correctable(key: &[u8], value: &[u8]) -> bool {
    decode_record(key, value).is_some() || corrected(key, value).is_some()
}

/// A corrupt value as it was written, if its parity can tell that.
pub(crate) fn corrected(key: &[u8], value: &[u8]) -> Option<Vec<u8>> {
    let mut value = value.to_vec();
    let (crc, rest) = value.split_first_chunk_mut()?;
    let actual = checksum(key, [&*rest]);
    match u32::from_le_bytes(*crc) ^ actual {
        // The checksum itself has a flipped bit.
        mismatch if mismatch.is_power_of_two() => *crc = actual.to_le_bytes(),
        mismatch => parity::correct(rest, mismatch)?,
    }
    Some(value)
}

pub(crate) fn checksum<'a>(key: &[u8], pieces: impl IntoIterator<Item = &'a [u8]>) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    pieces.into_iter().for_each(|piece| hasher.update(piece));
    hasher.finalize()
}

#[cfg(test)]
mod tests;
