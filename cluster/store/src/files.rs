//! The blob files, which hold large entries and shared bodies. They are append-only, and RocksDB
//! has each record's [`Place`].
//!
//! ```text
//! file   = record*                                    little-endian
//! record = key_len:u8 value_len:u32 key value
//! value  = crc:u32 guard_len:u32 guard payload guard guard_len:u32 parity         crc and parity as in `keys`
//! guard  = crc:u32 block_crc:u32* spare
//! ```
//!
//! The writer appends to the files with even numbers, which are also its [journal](crate::journal).
//! Upkeep and rebuilds make those with odd numbers.
//!
//! A *guard* tells what is left of a damaged payload: it has a checksum for each block, and a spare
//! copy of the bytes that are needed to make sense of the rest. There is one at each end, so a run
//! of damage leaves a guard if it leaves a block.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::{Buf as _, Bytes};
use warren_host::files::{evict, read_cached};

use super::keys::{self, CRC_LEN};
use super::{lock, parity};

/// RocksDB ignores a file whose name begins like this.
const PREFIX: &str = "bodies-";
pub(super) const SUFFIX: &str = ".blob";
/// The bytes of a record before its key.
pub(super) const HEADER_LEN: usize = 5;
const BLOCK_LEN: usize = 1 << 10;
/// The unit in which a device fails to read.
pub(super) const PAGE_LEN: u32 = 4 << 10;
const GUARD_LEN_LEN: usize = 4;
/// The writer's latest files stay open and in the page cache. Older ones are read much later or
/// never: they would displace other data, and touching a page for the first time is expensive on a
/// virtual machine.
const RECENT_FILES: usize = 8;

/// Where a record's value lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) file: u32,
    pub(super) offset: u32,
    pub(super) len: u32,
}

impl Place {
    /// No entry is as short as this, so the length of a payload tells a place from an entry.
    pub(super) const LEN: usize = 12;

    pub(super) fn encode(self) -> Vec<u8> {
        [self.file, self.offset, self.len]
            .map(u32::to_le_bytes)
            .concat()
    }

    pub(super) fn decode(mut payload: &[u8]) -> Option<Self> {
        let is_place = payload.len() == Self::LEN;
        is_place.then(|| Self {
            file: payload.get_u32_le(),
            offset: payload.get_u32_le(),
            len: payload.get_u32_le(),
        })
    }
}

/// The blob files of one directory.
pub(super) struct Files {
    pub(super) directory: PathBuf,
    recent: Mutex<VecDeque<(u32, Arc<File>)>>,
    deletions: AtomicU64,
}

impl Files {
    pub(super) fn new(directory: &Path) -> Self {
        Self {
            directory: directory.to_path_buf(),
            recent: Mutex::default(),
            deletions: AtomicU64::new(0),
        }
    }

    pub(super) fn path(&self, number: u32) -> PathBuf {
        self.directory.join(format!("{PREFIX}{number:06}{SUFFIX}"))
    }

    /// The length of each file, by its number.
    pub(super) fn list(&self) -> io::Result<BTreeMap<u32, u64>> {
        let mut lens = BTreeMap::new();
        for file in fs::read_dir(&self.directory)? {
            let file = file?;
            let number = |name: &str| {
                name.strip_prefix(PREFIX)?
                    .strip_suffix(SUFFIX)?
                    .parse()
                    .ok()
            };
            if let Some(number) = file.file_name().to_str().and_then(number) {
                lens.insert(number, file.metadata()?.len());
            }
        }
        Ok(lens)
    }

    pub(super) fn sync_directory(&self) -> io::Result<()> {
        File::open(&self.directory)?.sync_all()
    }

    /// Opens the writer's next file, which exists and is empty.
    pub(super) fn open_next(&self, number: u32) -> io::Result<Arc<File>> {
        let path = self.path(number);
        let mut options = File::options();
        let named = |error: io::Error| {
            io::Error::new(
                error.kind(),
                format!("cannot open {}: {error}", path.display()),
            )
        };
        let file = Arc::new(options.read(true).append(true).open(&path).map_err(named)?);
        let mut recent = lock(&self.recent);
        recent.push_back((number, file.clone()));
        let oldest = (recent.len() > RECENT_FILES).then(|| recent.pop_front());
        drop(recent);
        if let Some((_, oldest)) = oldest.flatten() {
            evict(&oldest);
        }
        Ok(file)
    }

    /// Reads a value. What lies beyond the file's end reads as zeros. Unless it `may_wait`, a read
    /// that needs the disk fails.
    pub(super) fn read(&self, place: Place, may_wait: bool) -> io::Result<Vec<u8>> {
        let recent = lock(&self.recent)
            .iter()
            .find(|(number, _)| *number == place.file)
            .map(|(_, file)| file.clone());
        let file = match recent {
            Some(file) => file,
            None if may_wait => File::open(self.path(place.file))?.into(),
            None => return Err(io::ErrorKind::WouldBlock.into()),
        };
        let mut value = vec![0; place.len as usize];
        let offset = u64::from(place.offset);
        if !may_wait {
            let len = read_cached(&file, &mut value, offset)?;
            return if len == value.len() {
                Ok(value)
            } else {
                Err(io::ErrorKind::WouldBlock.into())
            };
        }
        match file.read_exact_at(&mut value, offset) {
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
            _ => Ok(value),
        }
    }

    /// Reads a value page by page. What the device cannot read is zeros.
    pub(super) fn read_pages(&self, place: Place) -> Vec<u8> {
        let mut value = Vec::new();
        let end = place.offset + place.len;
        while let offset = place.offset + value.len() as u32
            && offset < end
        {
            let len = (PAGE_LEN - offset % PAGE_LEN).min(end - offset);
            value.extend(
                self.read(
                    Place {
                        offset,
                        len,
                        ..place
                    },
                    true,
                )
                .unwrap_or_else(|_| vec![0; len as usize]),
            );
        }
        value
    }

    pub(super) fn delete(&self, number: u32) -> io::Result<()> {
        self.deletions.fetch_add(1, Ordering::SeqCst);
        // An open file would keep its blocks.
        lock(&self.recent).retain(|(recent, _)| *recent != number);
        fs::remove_file(self.path(number))
    }

    /// Changes before any file is deleted.
    pub(super) fn deletions(&self) -> u64 {
        self.deletions.load(Ordering::SeqCst)
    }
}

/// Appends records to a file.
pub(super) struct Appender<W: Write> {
    out: io::BufWriter<W>,
    number: u32,
    pub(super) len: u32,
}

impl<W: Write> Appender<W> {
    /// A longer piece goes to the kernel without a copy.
    const BUFFER_LEN: usize = 64 << 10;

    /// For the file with this number, which has `len` bytes.
    pub(super) fn new(file: W, number: u32, len: u32) -> Self {
        Self {
            out: io::BufWriter::with_capacity(Self::BUFFER_LEN, file),
            number,
            len,
        }
    }

    /// Appends a record whose payload consists of `pieces`, with `spare` in its guards. If the
    /// payload has `holes`, the record and the blocks in those get wrong checksums, as if they had
    /// been damaged here.
    pub(super) fn append(
        &mut self,
        key: &[u8],
        pieces: &[&[u8]],
        spare: &[u8],
        holes: &[Range<usize>],
    ) -> io::Result<Place> {
        let mut block_crcs = block_crcs(key, pieces);
        for block in BTreeSet::from_iter(
            holes
                .iter()
                .flat_map(|hole| hole.start / BLOCK_LEN..hole.end.div_ceil(BLOCK_LEN)),
        ) {
            block_crcs[block * CRC_LEN] ^= u8::MAX;
        }
        let guard = [
            &keys::checksum(key, [&block_crcs[..], spare]).to_le_bytes(),
            &block_crcs[..],
            spare,
        ];
        let guard_len = (keys::total_len(&guard) as u32).to_le_bytes();
        let pieces = [&[&guard_len[..]], &guard[..], pieces, &guard, &[&guard_len]].concat();
        let (crc, parity) = keys::seal(key, &pieces);
        let crc = crc.map(|byte| if holes.is_empty() { byte } else { !byte });
        self.append_value(key, &[&[&crc[..]], &pieces[..], &[&parity]].concat())
    }

    /// Appends a record whose whole value consists of `pieces`.
    pub(super) fn append_value(&mut self, key: &[u8], pieces: &[&[u8]]) -> io::Result<Place> {
        let offset = self.len as usize + HEADER_LEN + key.len();
        let len = keys::total_len(pieces);
        self.len = u32::try_from(offset + len).map_err(|_| io::ErrorKind::FileTooLarge)?;
        for piece in [&[key.len() as u8][..], &(len as u32).to_le_bytes(), key]
            .iter()
            .chain(pieces)
        {
            self.out.write_all(piece)?;
        }
        Ok(Place {
            file: self.number,
            offset: offset as u32,
            len: len as u32,
        })
    }

    /// Writes what is buffered, and returns the file.
    pub(super) fn finish(self) -> io::Result<W> {
        self.out
            .into_inner()
            .map_err(io::IntoInnerError::into_error)
    }
}

/// The key and the value of the record with this header, which are at the start of `rest` if its
/// lengths are possible.
pub(super) fn record(header: [u8; HEADER_LEN], mut rest: &[u8]) -> Option<(&[u8], &[u8])> {
    let [key_len, len @ ..] = header;
    Some((
        rest.split_off(..key_len as usize)?,
        rest.split_off(..u32::from_le_bytes(len) as usize)?,
    ))
}

/// A value's first guard, its payload and its second guard, by the length at its start or at its
/// end. Verifies nothing.
fn split(value: &[u8], is_by_end: bool) -> Option<[&[u8]; 3]> {
    let data = value.get(CRC_LEN..)?;
    let (first_len, rest) =
        data[..parity::data_len(data.len())?].split_first_chunk::<GUARD_LEN_LEN>()?;
    let (mut rest, last_len) = rest.split_last_chunk()?;
    let len = u32::from_le_bytes(*if is_by_end { last_len } else { first_len }) as usize;
    let first = rest.split_off(..len)?;
    let (payload, second) = rest.split_at(rest.len().checked_sub(len)?);
    Some([first, payload, second])
}

/// The payload of an intact value.
pub(super) fn payload(value: &[u8]) -> &[u8] {
    split(value, false).map_or(&[], |[_, payload, _]| payload)
}

/// A payload that may be damaged.
pub(super) struct Inspected {
    pub(super) payload: Bytes,
    /// For each of its bytes: 1 if its block is damaged, and otherwise 0.
    pub(super) damage: Bytes,
    /// From an intact guard, unless the whole value is intact.
    pub(super) spare: Option<Bytes>,
}

/// Finds out what is left of a corrupt value. `None` if neither guard is.
pub(super) fn inspect(key: &[u8], value: &Bytes) -> Option<Inspected> {
    [false, true].into_iter().find_map(|is_by_end| {
        let [first, payload, second] = split(value, is_by_end)?;
        let mut guard = if is_by_end { second } else { first };
        guard
            .try_get_u32_le()
            .ok()
            .filter(|crc| *crc == keys::checksum(key, [guard]))?;
        let actual = block_crcs(key, &[payload]);
        let blocks = actual
            .chunks(CRC_LEN)
            .zip(guard.split_off(..actual.len())?.chunks(CRC_LEN));
        let damage = blocks
            .flat_map(|(actual, stored)| [u8::from(actual != stored); BLOCK_LEN])
            .take(payload.len());
        Some(Inspected {
            payload: value.slice_ref(payload),
            damage: damage.collect(),
            spare: Some(value.slice_ref(guard)),
        })
    })
}

/// Each checksum also depends on the key and on the block's number, so it fails for a block in the
/// wrong place.
fn block_crcs(key: &[u8], pieces: &[&[u8]]) -> Vec<u8> {
    let seed = crc32fast::hash(key);
    let len = keys::total_len(pieces);
    let mut crcs = Vec::with_capacity(len.div_ceil(BLOCK_LEN) * CRC_LEN);
    let mut done = 0;
    let mut crc = crc32fast::Hasher::new_with_initial(seed);
    for mut piece in pieces.iter().copied() {
        while let Some(part @ [_, ..]) =
            piece.split_off(..piece.len().min(BLOCK_LEN - done % BLOCK_LEN))
        {
            crc.update(part);
            done += part.len();
            if done % BLOCK_LEN == 0 || done == len {
                let next = crc32fast::Hasher::new_with_initial(seed ^ done as u32);
                crcs.extend(std::mem::replace(&mut crc, next).finalize().to_le_bytes());
            }
        }
    }
    crcs
}
