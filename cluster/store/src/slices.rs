//! Reads a slice of an entry without the rest of it. In a blob file, only the blocks that the slice
//! touches are read, and verified by the checksums in the record's [guard](crate::blob_files).
//!
//! Nothing is corrected or reported here. A slice that cannot be verified is not returned, and the
//! caller then reads the whole entry.

use std::ops::Range;

use bytes::Bytes;
use warren_cluster::log::bodies::{SharedBodyRef, total_body_bytes};
use warren_cluster::log::{EntrySlice, SliceId};

use super::blob_files::{BlobLocation, BlobPayload, DEVICE_PAGE_LEN};
use super::read::ReadMode;
use super::{RocksStore, keys};

/// An entry's header and its data without the shared bodies, as they are stored.
enum StoredEntry<'a> {
    /// A small entry, which has been read and verified as a whole.
    Loaded(Bytes),
    InBlobFile(BlobPayload<'a>),
}

impl StoredEntry<'_> {
    fn len(&self) -> usize {
        match self {
            Self::Loaded(payload) => payload.len(),
            Self::InBlobFile(payload) => payload.len(),
        }
    }

    fn read(&self, range: Range<usize>) -> Option<Bytes> {
        match self {
            Self::Loaded(payload) => payload.get(range).map(Bytes::copy_from_slice),
            Self::InBlobFile(payload) => payload.read(range),
        }
    }
}

impl RocksStore {
    /// Reads the slice `id` of the entry with this key. `None` if the entry is missing, or if what
    /// the slice needs of it is damaged or cannot be read in this `mode`.
    pub(super) fn read_slice(
        &self,
        key: &[u8],
        id: SliceId,
        mode: ReadMode<'_>,
    ) -> Option<EntrySlice> {
        let stored = self.open_stored_entry(key, mode)?;

        let mut front = stored.read(0..keys::ENTRY_HEADER_LEN + id.header_len)?;
        let data_start = keys::entry_header_len(&front)?;
        if data_start > keys::ENTRY_HEADER_LEN {
            front = stored.read(0..data_start + id.header_len)?;
        }
        let stripped = keys::decode_entry_payload(id.index, &front)?;
        let references = stripped.references;
        if offset_without_bodies(0..id.header_len, &references) != Some(0) {
            return None;
        }

        let shared_body = references.iter().find(|body| body.range() == id.range());
        let bytes = if let Some(reference) = shared_body {
            self.read_body(&reference.key, mode).ok()??
        } else {
            let start = data_start + offset_without_bodies(id.range(), &references)?;
            stored.read(start..start + id.len)?
        };
        Some(EntrySlice {
            header: stripped.entry.data,
            bytes,
            entry_len: stored.len() - data_start + total_body_bytes(&references),
        })
    }

    fn open_stored_entry<'a>(&self, key: &'a [u8], mode: ReadMode<'_>) -> Option<StoredEntry<'a>> {
        let value = self
            .read_raw_value(self.entries_family(), key, mode)
            .ok()??;
        let payload_or_location = keys::decode_record(key, &value)?;

        match BlobLocation::decode(payload_or_location) {
            // A slice takes three reads, which are no cheaper than one read of so many pages.
            Some(location) if location.len > 3 * DEVICE_PAGE_LEN => {
                let files = &self.storage.blob_files;
                let payload = BlobPayload::open(files, key, location, mode.disk_wait())?;
                Some(StoredEntry::InBlobFile(payload))
            }
            _ => {
                let payload = self.load_payload(key, payload_or_location, mode).ok()??;
                Some(StoredEntry::Loaded(payload))
            }
        }
    }
}

/// Where `range` of an entry's data begins once the shared bodies are cut out. `None` if it overlaps
/// one of them.
fn offset_without_bodies(range: Range<usize>, references: &[SharedBodyRef]) -> Option<usize> {
    let mut offset = range.start;
    for reference in references {
        let body = reference.range();
        if body.end <= range.start {
            offset -= body.len();
        } else if body.start < range.end {
            return None;
        }
    }
    Some(offset)
}
