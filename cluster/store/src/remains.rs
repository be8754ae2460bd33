//! Reads what is intact of a corrupt entry, so that a repair can combine it with other damaged
//! copies, or give up only the messages that the damage has hit.
//!
//! A *hole* is a byte range of an entry's data that may be wrong. A *damage map* has one byte for
//! each byte of a payload, which says whether that byte is intact. An entry's *outline* is its data
//! without the message bodies; each blob record keeps spare copies of it.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::Range;

use bytes::{BufMut as _, Bytes};
use warren_cluster::log::bodies::{BodyKey, StrippedEntry};
use warren_cluster::log::remains::DamagedEntry;
use warren_cluster::log::{Error, LogEntry};

use super::blob_files::{self, BYTE_DAMAGED, BlobLocation, InspectedPayload};
use super::read::ReadMode;
use super::{RocksStore, UnreadablePolicy, keys};

impl RocksStore {
    /// Reads what is intact of the entry with this `key` and `index`, and lists each damaged or
    /// missing range of its data as a hole. `None` if nothing of the entry is known to be intact.
    ///
    /// # Errors
    /// Only I/O errors. Damage is not an error here.
    pub(super) fn read_remains(
        &self,
        key: &[u8],
        index: u64,
        unreadable: UnreadablePolicy,
    ) -> Result<Option<DamagedEntry>, Error> {
        let Some(record) = self.read_with_damage_map(key, unreadable)? else {
            return Ok(None);
        };

        // The header of a damaged record is taken from its spare copy, where the entry's outline
        // follows it in place of the data.
        let trusted_bytes = record.spare_bytes.as_ref().unwrap_or(&record.payload);
        let Some(header) = keys::decode_entry_payload(index, trusted_bytes) else {
            return Ok(None);
        };
        let header_len = trusted_bytes.len() - header.entry.data.len();

        let mut bodies = BTreeMap::new();
        for reference in &header.references {
            if let Some(body) =
                self.read_with_damage_map(&keys::body_key(&reference.key), unreadable)?
            {
                bodies.insert(reference.key, body);
            }
        }

        // The damage maps are joined in the same way as the data, so their offsets agree.
        let data = join_with_bodies(&header, record.payload.slice(header_len..), |key| {
            bodies.get(key).map(|body| &body.payload)
        });
        let damage_map = join_with_bodies(&header, record.damage_map.slice(header_len..), |key| {
            bodies.get(key).map(|body| &body.damage_map)
        });
        let (Some(mut remains), Some(damage_map)) = (data, damage_map) else {
            return Ok(None);
        };
        remains
            .damaged_ranges
            .extend(damaged_ranges(&damage_map.entry.data));

        if record.spare_bytes.is_none() {
            return Ok(Some(remains));
        }
        let outline = &header.entry.data;
        Ok(remains.restore_from_outline(outline))
    }

    /// Reads the payload of an entry or a shared body even if it is damaged, together with a map of
    /// its damaged bytes. `None` if nothing of it is found.
    fn read_with_damage_map(
        &self,
        key: &[u8],
        unreadable: UnreadablePolicy,
    ) -> Result<Option<InspectedPayload>, Error> {
        match self
            .read_confirming_damage(|mode| self.try_read_with_damage_map(key, unreadable, mode))
        {
            Err(error) if error.is_damage() => Ok(None),
            result => result,
        }
    }

    /// Makes one attempt for [`RocksStore::read_with_damage_map`].
    fn try_read_with_damage_map(
        &self,
        key: &[u8],
        unreadable: UnreadablePolicy,
        mode: ReadMode<'_>,
    ) -> Result<Option<InspectedPayload>, Error> {
        // If a damaged table hides the record's key, try the second copy of its location, in the
        // other column family.
        let (family, lookup_key) = match self.read_raw_value(self.entries_family(), key, mode) {
            Err(error) if error.is_damage() => {
                (self.replicas_family(), keys::location_copy_key(key))
            }
            _ => (self.entries_family(), key.to_vec()),
        };
        let value = self
            .read_raw_value(family, &lookup_key, mode)?
            .unwrap_or_default();
        let Some(payload_or_location) = self.verified_payload(family, &lookup_key, &value) else {
            return Ok(None);
        };
        let Some(location) = BlobLocation::decode(&payload_or_location) else {
            return Ok(Some(InspectedPayload::intact(&payload_or_location)));
        };

        let blob = match self.read_raw_blob_value(location, mode) {
            Err(Error::Io(_)) if unreadable == UnreadablePolicy::TreatAsDamage => self
                .storage
                .blob_files
                .read_zeroing_unreadable_pages(location),
            result => result?,
        };
        if keys::decode_record(key, &blob).is_some() {
            return Ok(Some(InspectedPayload::intact(
                blob_files::payload_of_verified_value(&blob),
            )));
        }
        if let Some(corrected) = keys::correct_record(key, &blob) {
            return Ok(Some(InspectedPayload::intact(
                blob_files::payload_of_verified_value(&corrected),
            )));
        }
        Ok(blob_files::inspect_corrupt_value(key, &blob.into()))
    }
}

/// Joins `stripped_data` with the bodies that `header` refers to. A body that `find_body` lacks
/// becomes a hole. `None` if the references do not fit the data.
fn join_with_bodies<'a>(
    header: &StrippedEntry,
    stripped_data: Bytes,
    find_body: impl Fn(&BodyKey) -> Option<&'a Bytes>,
) -> Option<DamagedEntry> {
    let stripped = StrippedEntry {
        entry: LogEntry {
            data: stripped_data,
            ..header.entry
        },
        references: header.references.clone(),
    };
    let Ok(joined) = stripped.join_with_bodies(|key, out| {
        if let Some(body) = find_body(key) {
            out.put_slice(body);
        }
        Ok::<_, Infallible>(())
    });
    joined
}

/// The runs of [`BYTE_DAMAGED`] bytes in a damage map, ascending.
fn damaged_ranges(damage_map: &[u8]) -> Vec<Range<usize>> {
    let mut ranges = Vec::new();
    let mut start = 0;
    for run in damage_map.chunk_by(u8::eq) {
        let end = start + run.len();
        if run[0] == BYTE_DAMAGED {
            ranges.push(start..end);
        }
        start = end;
    }
    ranges
}
