//! The blob files, which hold large entries and shared bodies. They are append-only, and RocksDB
//! has each record's [`BlobLocation`].
//!
//! ```text
//! file   = record*                                    little-endian
//! record = key_len:u8 value_len:u32 key value
//! value  = crc:u32 guard_len:u32 guard payload guard guard_len:u32 parity
//! guard  = crc:u32 block_crc:u32* spare
//! ```
//!
//! A value has the same checksum and parity as [those in RocksDB](crate::keys).
//!
//! The writer appends to the files with even numbers, which are also its [journal](crate::journal).
//! Garbage collection and rebuilds make those with odd numbers.
//!
//! A *guard* shows which parts of a damaged payload are intact. It has a checksum for each block of
//! the payload, and *spare* bytes: a second copy of what is needed to interpret the payload. A
//! record has one guard at each end, so a contiguous damaged range that spares a block also spares
//! a guard.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Buf as _, Bytes};
use parking_lot::Mutex;
use warren_host::files::{evict_from_page_cache, read_from_page_cache};

use super::keys::{self, CRC_LEN, ChecksumAndParity};
use super::parity;

/// The prefix of a blob file's name. RocksDB ignores files with this prefix.
const BLOB_FILE_PREFIX: &str = "bodies-";
pub(super) const BLOB_FILE_SUFFIX: &str = ".blob";
/// The length of a record's `key_len` and `value_len`, which precede its key.
pub(super) const RECORD_HEADER_LEN: usize = 5;
/// A blob record's payload is checksummed in blocks of this many bytes, so that damage can be
/// located.
const CHECKSUM_BLOCK_LEN: usize = 1 << 10;
/// The unit in which a device fails to read, in bytes.
pub(super) const DEVICE_PAGE_LEN: u32 = 4 << 10;
/// The number of the writer's latest files that stay open and in the page cache. Older ones are
/// read much later or never: they would displace other data, and touching a page for the first time
/// is expensive on a virtual machine.
const RECENT_FILES_MAX: usize = 8;

/// In a damage map: the byte lies in a block with the right checksum.
const BYTE_INTACT: u8 = 0;
/// In a damage map: the byte lies in a block with a wrong checksum.
pub(super) const BYTE_DAMAGED: u8 = 1;

/// Where a record's value lies in the blob files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BlobLocation {
    /// The number of the blob file.
    pub(super) file: u32,
    /// The offset of the value in the file, after the record's header and key.
    pub(super) offset: u32,
    /// The length of the value.
    pub(super) len: u32,
}

const _: () = assert!(
    BlobLocation::ENCODED_LEN < keys::ENTRY_HEADER_LEN,
    "the length of a payload tells a location from an entry"
);

impl BlobLocation {
    /// The length of an encoded location. No entry is as short as this.
    const ENCODED_LEN: usize = 12;

    pub(super) fn encode(self) -> Vec<u8> {
        [self.file, self.offset, self.len]
            .map(u32::to_le_bytes)
            .concat()
    }

    /// Decodes a payload from RocksDB; `None` if it is no location, but the entry itself.
    pub(super) fn decode(mut payload: &[u8]) -> Option<Self> {
        if payload.len() != Self::ENCODED_LEN {
            return None;
        }
        Some(Self {
            file: payload.get_u32_le(),
            offset: payload.get_u32_le(),
            len: payload.get_u32_le(),
        })
    }
}

/// The blob files of one directory.
pub(super) struct BlobFiles {
    pub(super) directory: PathBuf,
    /// The writer's latest files with their numbers, oldest first; at most [`RECENT_FILES_MAX`].
    recent_files: Mutex<VecDeque<(u32, Arc<File>)>>,
    deletion_count: AtomicU64,
}

impl BlobFiles {
    pub(super) fn new(directory: &Path) -> Self {
        Self {
            directory: directory.to_path_buf(),
            recent_files: Mutex::default(),
            deletion_count: AtomicU64::new(0),
        }
    }

    pub(super) fn path(&self, number: u32) -> PathBuf {
        self.directory
            .join(format!("{BLOB_FILE_PREFIX}{number:06}{BLOB_FILE_SUFFIX}"))
    }

    /// Lists the blob files in the directory: the length of each, by its number.
    pub(super) fn list_file_lens(&self) -> io::Result<BTreeMap<u32, u64>> {
        let mut lens = BTreeMap::new();
        for file in fs::read_dir(&self.directory)? {
            let file = file?;
            if let Some(number) = file.file_name().to_str().and_then(parse_file_number) {
                lens.insert(number, file.metadata()?.len());
            }
        }
        Ok(lens)
    }

    /// Makes the names of newly created or linked files durable.
    pub(super) fn sync_directory(&self) -> io::Result<()> {
        File::open(&self.directory)?.sync_all()
    }

    /// Opens the writer's next blob file, which exists and is empty, and keeps it open for readers.
    /// If too many files are then kept open, the oldest is released and dropped from the page
    /// cache.
    pub(super) fn open_for_appending(&self, number: u32) -> io::Result<Arc<File>> {
        let path = self.path(number);
        let file = match File::options().read(true).append(true).open(&path) {
            Ok(file) => Arc::new(file),
            Err(error) => {
                let reason = format!("cannot open {}: {error}", path.display());
                return Err(io::Error::new(error.kind(), reason));
            }
        };

        let mut recent = self.recent_files.lock();
        recent.push_back((number, file.clone()));
        if recent.len() > RECENT_FILES_MAX
            && let Some((_, oldest)) = recent.pop_front()
        {
            // Readers need not wait for the system call.
            drop(recent);
            evict_from_page_cache(&oldest);
        }
        Ok(file)
    }

    /// The open handle of a file, if it is one of the writer's latest.
    fn recent_file(&self, number: u32) -> Option<Arc<File>> {
        let recent = self.recent_files.lock();
        let (_, file) = recent.iter().find(|(other, _)| *other == number)?;
        Some(file.clone())
    }

    /// Reads a value, without verifying it. What lies beyond the file's end reads as zeros.
    pub(super) fn read(&self, location: BlobLocation) -> io::Result<Vec<u8>> {
        let file = self.open_for_reading(location.file, DiskWait::Allowed)?;
        file.read(location.offset.into(), location.len as usize)
    }

    /// Reads a value, without verifying it and without waiting for the disk.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] unless the file is open and has the whole value in the page
    /// cache.
    pub(super) fn read_from_page_cache(&self, location: BlobLocation) -> io::Result<Vec<u8>> {
        let file = self.open_for_reading(location.file, DiskWait::Forbidden)?;
        file.read(location.offset.into(), location.len as usize)
    }

    fn open_for_reading(&self, number: u32, disk_wait: DiskWait) -> io::Result<BlobReader> {
        let file = match (self.recent_file(number), disk_wait) {
            (Some(file), _) => file,
            (None, DiskWait::Allowed) => Arc::new(File::open(self.path(number))?),
            (None, DiskWait::Forbidden) => return Err(io::ErrorKind::WouldBlock.into()),
        };
        Ok(BlobReader { file, disk_wait })
    }

    /// Reads a value page by page. A page that the device cannot read is filled with zeros.
    pub(super) fn read_zeroing_unreadable_pages(&self, location: BlobLocation) -> Vec<u8> {
        let mut value = Vec::new();
        let end = location.offset + location.len;
        let mut offset = location.offset;
        while offset < end {
            let len = (DEVICE_PAGE_LEN - offset % DEVICE_PAGE_LEN).min(end - offset);
            match self.read(BlobLocation {
                offset,
                len,
                ..location
            }) {
                Ok(page) => value.extend(page),
                Err(_) => value.resize(value.len() + len as usize, 0),
            }
            offset += len;
        }
        value
    }

    /// Deletes a file. Neither RocksDB nor a journal that recovery needs may refer to it any more.
    pub(super) fn delete(&self, number: u32) -> io::Result<()> {
        self.deletion_count.fetch_add(1, Ordering::SeqCst);
        // An open file would keep its blocks.
        self.recent_files
            .lock()
            .retain(|(other, _)| *other != number);
        fs::remove_file(self.path(number))
    }

    /// The number of blob file deletions that have begun. If it is the same before and after a
    /// read, no deletion has begun during the read.
    pub(super) fn deletion_count(&self) -> u64 {
        self.deletion_count.load(Ordering::SeqCst)
    }
}

/// Whether a read may wait for the disk. If not, it fails with [`io::ErrorKind::WouldBlock`]
/// instead.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DiskWait {
    Allowed,
    Forbidden,
}

/// A blob file that is open for reading.
struct BlobReader {
    file: Arc<File>,
    disk_wait: DiskWait,
}

impl BlobReader {
    /// Reads `len` bytes at `offset`. If the read may wait, what lies beyond the file's end reads as
    /// zeros.
    fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; len];
        if self.disk_wait == DiskWait::Forbidden {
            let read_len = read_from_page_cache(&self.file, &mut bytes, offset)?;
            if read_len != len {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            return Ok(bytes);
        }
        match self.file.read_exact_at(&mut bytes, offset) {
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
            _ => Ok(bytes),
        }
    }
}

/// The payload of one record in a blob file, from which single ranges can be read and verified.
pub(super) struct BlobPayload<'a> {
    reader: BlobReader,
    key: &'a [u8],
    /// Where the payload begins in the file.
    file_offset: u64,
    len: usize,
    /// The checksums of the payload's blocks, from the front guard.
    block_crcs: Bytes,
}

impl<'a> BlobPayload<'a> {
    /// Reads the block checksums of the record with this key. `None` if that fails.
    ///
    /// Neither they nor the guard's length are verified: if either is wrong, so is the checksum of
    /// a block that is read with them.
    pub(super) fn open(
        files: &BlobFiles,
        key: &'a [u8],
        location: BlobLocation,
        disk_wait: DiskWait,
    ) -> Option<Self> {
        const GUARD_LEN_FIELD_LEN: usize = size_of::<u32>();
        const GUARD_START: usize = CRC_LEN + GUARD_LEN_FIELD_LEN;
        const BLOCK_CRCS_START: usize = GUARD_START + CRC_LEN;

        // The payload is shorter than the value, so this includes the checksums of all its blocks.
        let value_len = location.len as usize;
        let front_len = BLOCK_CRCS_START + value_len.div_ceil(CHECKSUM_BLOCK_LEN) * CRC_LEN;
        let reader = files.open_for_reading(location.file, disk_wait).ok()?;
        let front = Bytes::from(reader.read(location.offset.into(), front_len).ok()?);

        let guard_len = (&front[CRC_LEN..]).get_u32_le() as usize;
        let guarded_len = parity::data_len(value_len.checked_sub(CRC_LEN)?)?;
        let len = guarded_len.checked_sub(2 * (GUARD_LEN_FIELD_LEN + guard_len))?;
        Some(Self {
            reader,
            key,
            file_offset: u64::from(location.offset) + (GUARD_START + guard_len) as u64,
            len,
            block_crcs: front.slice(BLOCK_CRCS_START..),
        })
    }

    /// The length of the payload, in bytes.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Reads `range` of the payload. `None` if a block that it touches is damaged or cannot be read.
    pub(super) fn read(&self, range: Range<usize>) -> Option<Bytes> {
        if range.end > self.len {
            return None;
        }
        let first_block = range.start / CHECKSUM_BLOCK_LEN;
        let start = first_block * CHECKSUM_BLOCK_LEN;
        let end = range.end.next_multiple_of(CHECKSUM_BLOCK_LEN).min(self.len);
        let file_offset = self.file_offset + start as u64;
        let blocks = self.reader.read(file_offset, end - start).ok()?;

        let actual_crcs = block_crcs(self.key, start, &[&blocks]);
        if !self.block_crcs[first_block * CRC_LEN..].starts_with(&actual_crcs) {
            return None;
        }
        Some(Bytes::from(blocks).slice(range.start - start..range.end - start))
    }
}

/// The number in the name of a blob file; `None` for any other name.
fn parse_file_number(name: &str) -> Option<u32> {
    name.strip_prefix(BLOB_FILE_PREFIX)?
        .strip_suffix(BLOB_FILE_SUFFIX)?
        .parse()
        .ok()
}

/// Appends records to a blob file, through a buffer.
pub(super) struct BlobAppender<W: Write> {
    writer: io::BufWriter<W>,
    file_number: u32,
    /// The length of the file, including what is still buffered.
    file_len: u32,
}

impl<W: Write> BlobAppender<W> {
    /// The size of the buffer. A longer piece goes to the kernel without a copy.
    const BUFFER_LEN: usize = 64 << 10;

    /// Begins to append to `file`, which has this number and already has `file_len` bytes.
    pub(super) fn new(file: W, file_number: u32, file_len: u32) -> Self {
        Self {
            writer: io::BufWriter::with_capacity(Self::BUFFER_LEN, file),
            file_number,
            file_len,
        }
    }

    /// The length that the file has after [`BlobAppender::finish`].
    pub(super) fn file_len(&self) -> u32 {
        self.file_len
    }

    /// Appends a record whose payload consists of `pieces`. The bytes `spare`, which are needed to
    /// interpret a damaged payload, are stored twice, in the guards before and after it.
    ///
    /// `holes` are ranges of the payload that are known to be wrong. If there are any, the record
    /// and the blocks that they touch get wrong checksums, so that a read finds the same damage.
    pub(super) fn append(
        &mut self,
        key: &[u8],
        pieces: &[&[u8]],
        spare: &[u8],
        holes: &[Range<usize>],
    ) -> io::Result<BlobLocation> {
        let mut block_crcs = block_crcs(key, 0, pieces);
        let damaged_blocks: BTreeSet<usize> = holes
            .iter()
            .flat_map(|hole| hole.start / CHECKSUM_BLOCK_LEN..hole.end.div_ceil(CHECKSUM_BLOCK_LEN))
            .collect();
        for block in damaged_blocks {
            block_crcs[block * CRC_LEN] ^= u8::MAX;
        }

        let guard_crc = keys::checksum(key, [block_crcs.as_slice(), spare]).to_le_bytes();
        let guard: &[&[u8]] = &[&guard_crc, &block_crcs, spare];
        let guard_len = (keys::total_len(guard) as u32).to_le_bytes();
        let guard_len_field: &[&[u8]] = &[&guard_len];
        let guarded_payload = [guard_len_field, guard, pieces, guard, guard_len_field].concat();

        let mut protection = ChecksumAndParity::compute(key, &guarded_payload);
        if !holes.is_empty() {
            protection.crc = protection.crc.map(|byte| !byte);
        }
        self.append_encoded_value(key, &protection.surround_payload(&guarded_payload))
    }

    /// Appends a record whose value, with its checksum, guards and parity, consists of `pieces`.
    pub(super) fn append_encoded_value(
        &mut self,
        key: &[u8],
        pieces: &[&[u8]],
    ) -> io::Result<BlobLocation> {
        let key_len = u8::try_from(key.len()).expect("the store's keys are shorter than 256 bytes");
        let value_offset = self.file_len as usize + RECORD_HEADER_LEN + key.len();
        let value_len = keys::total_len(pieces);
        // With this check, the casts below lose nothing.
        self.file_len =
            u32::try_from(value_offset + value_len).map_err(|_| io::ErrorKind::FileTooLarge)?;

        self.writer.write_all(&[key_len])?;
        self.writer.write_all(&(value_len as u32).to_le_bytes())?;
        self.writer.write_all(key)?;
        for piece in pieces {
            self.writer.write_all(piece)?;
        }

        Ok(BlobLocation {
            file: self.file_number,
            offset: value_offset as u32,
            len: value_len as u32,
        })
    }

    /// Writes what is buffered, and returns the file. The caller syncs it.
    pub(super) fn finish(self) -> io::Result<W> {
        self.writer
            .into_inner()
            .map_err(io::IntoInnerError::into_error)
    }
}

/// Takes a record's key and value from the bytes that follow its `header`. `None` if those are
/// fewer than the header says. Verifies nothing.
pub(super) fn split_record(
    header: [u8; RECORD_HEADER_LEN],
    mut after_header: &[u8],
) -> Option<(&[u8], &[u8])> {
    let [key_len, value_len @ ..] = header;
    let key = after_header.split_off(..usize::from(key_len))?;
    let value = after_header.split_off(..u32::from_le_bytes(value_len) as usize)?;
    Some((key, value))
}

/// One of the two guards of a blob value: the copies of its block checksums before and after the
/// payload.
#[derive(Clone, Copy)]
enum GuardSide {
    Front,
    Back,
}

/// The payload of a blob value, and one of the two guards that hold its block checksums.
struct GuardedPayload<'a> {
    guard: &'a [u8],
    payload: &'a [u8],
}

/// Finds the payload and the guard on one `side` of a value, using only the length on that side.
/// `None` if that length is impossible. Verifies no checksum.
fn split_value(value: &[u8], side: GuardSide) -> Option<GuardedPayload<'_>> {
    let after_crc = value.get(CRC_LEN..)?;
    let without_parity = &after_crc[..parity::data_len(after_crc.len())?];
    let (front_len, after_front_len) = without_parity.split_first_chunk()?;
    let (between_lens, back_len) = after_front_len.split_last_chunk()?;

    let guard_len = match side {
        GuardSide::Front => u32::from_le_bytes(*front_len) as usize,
        GuardSide::Back => u32::from_le_bytes(*back_len) as usize,
    };
    let (front_guard, after_front_guard) = between_lens.split_at_checked(guard_len)?;
    let payload_len = after_front_guard.len().checked_sub(guard_len)?;
    let (payload, back_guard) = after_front_guard.split_at(payload_len);

    let guard = match side {
        GuardSide::Front => front_guard,
        GuardSide::Back => back_guard,
    };
    Some(GuardedPayload { guard, payload })
}

/// The payload of a blob file's value, which the caller has verified.
pub(super) fn payload_of_verified_value(value: &[u8]) -> &[u8] {
    split_value(value, GuardSide::Front).map_or(&[], |parts| parts.payload)
}

/// A payload that may be damaged, with what is known about the damage.
pub(super) struct InspectedPayload {
    pub(super) payload: Bytes,
    /// One byte for each byte of the payload: [`BYTE_DAMAGED`] or [`BYTE_INTACT`].
    pub(super) damage_map: Bytes,
    /// The spare bytes from an intact guard: for an entry, a copy of its header and of its data
    /// without the message bodies. `None` if the whole value is intact.
    pub(super) spare_bytes: Option<Bytes>,
}

impl InspectedPayload {
    /// A copy of a payload that has no damage.
    pub(super) fn intact(payload: &[u8]) -> Self {
        Self {
            payload: Bytes::copy_from_slice(payload),
            damage_map: vec![BYTE_INTACT; payload.len()].into(),
            spare_bytes: None,
        }
    }
}

/// Finds out which blocks of a corrupt value are intact. `None` if both guards, which hold the
/// block checksums, are damaged.
pub(super) fn inspect_corrupt_value(key: &[u8], value: &Bytes) -> Option<InspectedPayload> {
    inspect_with_guard(key, value, GuardSide::Front)
        .or_else(|| inspect_with_guard(key, value, GuardSide::Back))
}

/// Checks a value's blocks against the checksums in the guard on one `side` of its payload. `None`
/// if that guard is damaged.
fn inspect_with_guard(key: &[u8], value: &Bytes, side: GuardSide) -> Option<InspectedPayload> {
    let GuardedPayload { mut guard, payload } = split_value(value, side)?;
    let guard_crc = guard.try_get_u32_le().ok()?;
    if guard_crc != keys::checksum(key, [guard]) {
        return None;
    }

    let actual_crcs = block_crcs(key, 0, &[payload]);
    let (stored_crcs, spare) = guard.split_at_checked(actual_crcs.len())?;
    let mut damage_map = Vec::new();
    for (actual, stored) in actual_crcs.chunks(CRC_LEN).zip(stored_crcs.chunks(CRC_LEN)) {
        let condition = if actual == stored {
            BYTE_INTACT
        } else {
            BYTE_DAMAGED
        };
        damage_map.extend([condition; CHECKSUM_BLOCK_LEN]);
    }
    assert!(
        damage_map.len() >= payload.len(),
        "each block of a payload has a checksum"
    );
    damage_map.truncate(payload.len());

    Some(InspectedPayload {
        payload: value.slice_ref(payload),
        damage_map: damage_map.into(),
        spare_bytes: Some(value.slice_ref(spare)),
    })
}

/// The concatenated checksums of the blocks that consist of `pieces`, and begin at `start` in their
/// payload.
///
/// Each checksum also depends on the key and on the block's offset, so it fails for a block that
/// lies in the wrong place.
fn block_crcs(key: &[u8], start: usize, pieces: &[&[u8]]) -> Vec<u8> {
    let seed = crc32fast::hash(key);
    let end = start + keys::total_len(pieces);
    let crcs_len = (end - start).div_ceil(CHECKSUM_BLOCK_LEN) * CRC_LEN;

    let mut crcs = Vec::with_capacity(crcs_len);
    let mut offset = start;
    let mut hasher = crc32fast::Hasher::new_with_initial(seed ^ offset as u32);
    for mut piece in pieces.iter().copied() {
        while !piece.is_empty() {
            let left_in_block = CHECKSUM_BLOCK_LEN - offset % CHECKSUM_BLOCK_LEN;
            let (part, after_part) = piece.split_at(piece.len().min(left_in_block));
            hasher.update(part);
            offset += part.len();
            piece = after_part;

            let is_block_complete = offset.is_multiple_of(CHECKSUM_BLOCK_LEN) || offset == end;
            if is_block_complete {
                crcs.extend(hasher.finalize().to_le_bytes());
                hasher = crc32fast::Hasher::new_with_initial(seed ^ offset as u32);
            }
        }
    }
    assert_eq!(crcs.len(), crcs_len, "each block has one checksum");
    crcs
}
