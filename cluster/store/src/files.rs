//! The blob files, which hold large entries and shared bodies. They are append-only, and RocksDB has each record's [`Place`].
//!
//! ```text
//! file   = record*                                    little-endian
//! record = key_len:u8 value_len:u32 key value
//! value  = crc:u32 payload block_crc:u32* parity      as in `keys`
//! ```
//!
//! The writer appends to the files with even numbers, which are also its [journal](crate::journal). Upkeep and rebuilds
//! make those with odd numbers. A payload has a checksum for each block, which tells what is left of it after damage.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io::{self, IoSliceMut, Write};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Buf as _;
use rustix::fs::{Advice, fadvise};
use rustix::io::{ReadWriteFlags, preadv2};

use super::{keys, lock, parity};

/// RocksDB ignores a file whose name begins like this.
const PREFIX: &str = "bodies-";
pub(super) const SUFFIX: &str = ".blob";
/// The bytes of a record before its key.
pub(super) const HEADER_LEN: usize = 5;
const BLOCK_LEN: usize = 1 << 10;
const BLOCK_CRC_LEN: usize = 4;
/// The writer's latest files stay open and in the page cache. Older ones are read much later or never: they would
/// displace other data, and touching a page for the first time is expensive on a virtual machine.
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
        [self.file, self.offset, self.len].map(u32::to_le_bytes).concat()
    }

    pub(super) fn decode(mut payload: &[u8]) -> Option<Self> {
        let is_place = payload.len() == Self::LEN;
        is_place.then(|| Self { file: payload.get_u32_le(), offset: payload.get_u32_le(), len: payload.get_u32_le() })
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
        Self { directory: directory.to_path_buf(), recent: Mutex::default(), deletions: AtomicU64::new(0) }
    }

    pub(super) fn path(&self, number: u32) -> PathBuf {
        self.directory.join(format!("{PREFIX}{number:06}{SUFFIX}"))
    }

    /// The length of each file, by its number.
    pub(super) fn list(&self) -> io::Result<BTreeMap<u32, u64>> {
        let mut lens = BTreeMap::new();
        for file in fs::read_dir(&self.directory)? {
            let file = file?;
            let number = |name: &str| name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?.parse().ok();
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
        let (path, mut options) = (self.path(number), File::options());
        let named = |error: io::Error| io::Error::new(error.kind(), format!("cannot open {}: {error}", path.display()));
        let file = Arc::new(options.read(true).append(true).open(&path).map_err(named)?);
        let mut recent = lock(&self.recent);
        recent.push_back((number, file.clone()));
        let oldest = (recent.len() > RECENT_FILES).then(|| recent.pop_front());
        drop(recent);
        if let Some((_, oldest)) = oldest.flatten() {
            // Only advice.
            let _ = fadvise(&oldest, 0, None, Advice::DontNeed);
        }
        Ok(file)
    }

    /// Reads a value. What lies beyond the file's end reads as zeros. Unless it `may_wait`, a read that needs the disk fails.
    pub(super) fn read(&self, place: Place, may_wait: bool) -> io::Result<Vec<u8>> {
        let recent = lock(&self.recent).iter().find(|(number, _)| *number == place.file).map(|(_, file)| file.clone());
        let file = match recent {
            Some(file) => file,
            None if may_wait => File::open(self.path(place.file))?.into(),
            None => return Err(io::ErrorKind::WouldBlock.into()),
        };
        let (mut value, offset) = (vec![0; place.len as usize], u64::from(place.offset));
        if !may_wait {
            let len = preadv2(&file, &mut [IoSliceMut::new(&mut value)], offset, ReadWriteFlags::NOWAIT)?;
            return if len == value.len() { Ok(value) } else { Err(io::ErrorKind::WouldBlock.into()) };
        }
        match file.read_exact_at(&mut value, offset) {
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
            _ => Ok(value),
        }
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
        Self { out: io::BufWriter::with_capacity(Self::BUFFER_LEN, file), number, len }
    }

    /// Appends a record whose payload consists of `pieces`.
    pub(super) fn append(&mut self, key: &[u8], pieces: &[&[u8]]) -> io::Result<Place> {
        let block_crcs = block_crcs(key, pieces);
        let pieces = [pieces, &[&block_crcs]].concat();
        let (crc, parity) = keys::seal(key, &pieces);
        self.append_value(key, &[&[&crc[..]], &pieces[..], &[&parity]].concat())
    }

    /// Appends a record whose whole value consists of `pieces`.
    pub(super) fn append_value(&mut self, key: &[u8], pieces: &[&[u8]]) -> io::Result<Place> {
        let (offset, len) = (self.len as usize + HEADER_LEN + key.len(), keys::total_len(pieces));
        self.len = u32::try_from(offset + len).map_err(|_| io::ErrorKind::FileTooLarge)?;
        for piece in [&[key.len() as u8][..], &(len as u32).to_le_bytes(), key].iter().chain(pieces) {
            self.out.write_all(piece)?;
        }
        Ok(Place { file: self.number, offset: offset as u32, len: len as u32 })
    }

    /// Writes what is buffered, and returns the file.
    pub(super) fn finish(self) -> io::Result<W> {
        self.out.into_inner().map_err(io::IntoInnerError::into_error)
    }
}

/// The keys and values of the records with which `bytes` begins, up to the first whose lengths are impossible.
pub(super) fn records(mut bytes: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    std::iter::from_fn(move || {
        let (key_len, len) = (bytes.try_get_u8().ok().filter(|len| *len > 0)?, bytes.try_get_u32_le().ok()?);
        Some((bytes.split_off(..key_len as usize)?, bytes.split_off(..len as usize)?))
    })
}

/// The length of the payload in a value of this length.
pub(super) fn payload_len(value_len: usize) -> usize {
    let len = parity::data_len(value_len.saturating_sub(keys::CRC_LEN)).unwrap_or(0);
    len.saturating_sub(len.div_ceil(BLOCK_LEN + BLOCK_CRC_LEN) * BLOCK_CRC_LEN)
}

/// The payload of a value that is not verified.
pub(super) fn payload(value: &[u8]) -> &[u8] {
    value.get(keys::CRC_LEN..keys::CRC_LEN + payload_len(value.len())).unwrap_or_default()
}

/// For each byte of a value's payload: 1 if its block is damaged, and otherwise 0.
pub(super) fn damage(key: &[u8], value: &[u8]) -> Vec<u8> {
    let payload = payload(value);
    let (actual, stored) =
        (block_crcs(key, &[payload]), value.get(keys::CRC_LEN + payload.len()..).unwrap_or_default());
    let blocks = actual.chunks(BLOCK_CRC_LEN).zip(stored.chunks(BLOCK_CRC_LEN));
    blocks.flat_map(|(actual, stored)| [u8::from(actual != stored); BLOCK_LEN]).take(payload.len()).collect()
}

/// Each checksum also depends on the key and on the block's number, so it fails for a block in the wrong place.
fn block_crcs(key: &[u8], pieces: &[&[u8]]) -> Vec<u8> {
    let (seed, len) = (crc32fast::hash(key), keys::total_len(pieces));
    let (mut crcs, mut done) = (Vec::with_capacity(len.div_ceil(BLOCK_LEN) * BLOCK_CRC_LEN), 0);
    let mut crc = crc32fast::Hasher::new_with_initial(seed);
    for mut piece in pieces.iter().copied() {
        while let Some(part @ [_, ..]) = piece.split_off(..piece.len().min(BLOCK_LEN - done % BLOCK_LEN)) {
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
