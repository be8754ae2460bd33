//! Makes a write durable with one sync, whether or not it has records in a blob file, and recovers from a crash.
//!
//! ```text
//! with such records:  records, journal ─▶ sync of the blob file ─▶ its batch ─▶ RocksDB
//! without them:       journal ─▶ sync of the ring ─▶ its batch ─▶ RocksDB
//! if that is full:    its batch ─▶ RocksDB ─▶ sync of the write-ahead log; the ring begins again
//! ```
//!
//! The *ring* is a file that is overwritten in place. Its sync needs no change of the file system's own data, which saves
//! requests to the disk.
//!
//! A *journal* is a record with copies of all batches since the last sync. A start replays those that RocksDB lacks. Its
//! key is the store's id, by which it is also found behind damage, and its payload is `first_number:u64 (len:u32 batch)*`.
//!
//! Invariants:
//! - RocksDB only gets the place of a record that is synced.
//! - A journal in the ring is only overwritten after a later sync of the write-ahead log.
//! - Each batch has a [`Mark`], in both column families. So RocksDB tells which writes it has, and where the others are.
//! - A store that recovers fewer writes than it is known to have synced is damaged, and a start leaves it unchanged.
//!   Otherwise an unreadable end is a torn tail. The file `SYNCED` tells what was synced, but it can lag after a power
//!   cut. So each mark tells that too, also from behind an unreadable part.

use std::borrow::Cow;
use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _};
use rocksdb::{ColumnFamily, DB, WriteBatch};

use super::files::{self, Appender, Files, HEADER_LEN};
use super::{Error, entries, keys, replicas, shows_damage, unusable};

/// The name of the file with the number of the last synced write: `number:u64 complement:u64`, little-endian.
pub(super) const SYNCED: &str = "SYNCED";
/// The name of the ring, which has records as a blob file does.
pub(super) const RING: &str = "JOURNAL";
/// A longer journal does not go into the ring: writing it twice would cost more than that saves.
const RING_JOURNAL_LEN_MAX: usize = 64 << 10;
/// Writing a longer journal takes about as long as a second sync, which then takes its place.
const JOURNAL_LEN_MAX: usize = 1 << 20;
/// The writer creates this many files at a time, with one sync of the directory.
const FILES_AHEAD: u32 = 8;

/// What each batch says about itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Mark {
    /// Random, so that no client can put a mark into a message.
    store_id: [u8; 16],
    /// The number of the write, counted from 1.
    number: u64,
    /// The number of the last write that was synced before this one began.
    synced: u64,
    /// The blob file and the offset at which the records of this write and of later ones begin.
    file: u32,
    offset: u32,
}

impl Mark {
    const LEN: usize = 40;

    fn encode(&self) -> Vec<u8> {
        let numbers = [self.number, self.synced, u64::from(self.file) << 32 | u64::from(self.offset)];
        keys::encode_record(&keys::MARK, &[self.store_id.as_slice(), numbers.map(u64::to_le_bytes).as_flattened()])
    }

    fn decode(value: &[u8]) -> Option<Self> {
        let (&store_id, mut rest) = keys::decode_record(&keys::MARK, value)?.split_first_chunk()?;
        let mut next = || rest.try_get_u64_le().ok();
        let (number, synced, position) = (next()?, next()?, next()?);
        Some(Self { store_id, number, synced, file: (position >> 32) as u32, offset: position as u32 })
    }

    /// The latest intact mark of this store in `bytes`.
    fn latest_in(&self, bytes: &[u8]) -> Self {
        let values = bytes.windows(keys::value_len(Self::LEN));
        let marks = values.filter(|value| value[keys::CRC_LEN..].starts_with(&self.store_id));
        marks.filter_map(Self::decode).max_by_key(|mark| mark.number).unwrap_or_default()
    }
}

/// The writer's state.
pub(super) struct Journal {
    /// The mark of the next write.
    next: Mark,
    /// The blob file that `next` names, once it has records.
    file: Option<Arc<File>>,
    /// The even numbers below this one are those of files that are durably created.
    created_end: u32,
    /// The odd number that the next file of upkeep or of a rebuild gets.
    next_odd: u32,
    /// The batches since the last sync, as a journal has them. `None` if they are too long for one.
    unsynced: Option<Vec<u8>>,
    synced_file: File,
    ring: File,
    /// The part of the ring that may be overwritten.
    ring_room: Range<u64>,
}

impl Journal {
    /// Goes on after the write with the mark `last`, in files with numbers above `file_max`, and a ring of `ring_len` bytes.
    pub(super) fn open(files: &Files, last: Option<Mark>, file_max: u32, ring_len: u64) -> io::Result<Self> {
        let directory = &files.directory;
        let open = |name| File::options().write(true).create(true).truncate(false).open(directory.join(name));
        let (synced_file, ring) = (open(SYNCED)?, open(RING)?);
        files.sync_directory()?;
        let random = |_| RandomState::new().hash_one(directory) as u8;
        let last = last.unwrap_or_else(|| Mark { store_id: std::array::from_fn(random), ..Mark::default() });
        let file = (file_max.max(last.file) + 1).next_multiple_of(2);
        Ok(Self {
            // Nothing counts as synced until this process has synced it.
            next: Mark { number: last.number + 1, file, offset: 0, ..last },
            file: None,
            created_end: file,
            next_odd: file + 1,
            unsynced: None,
            synced_file,
            ring,
            ring_room: 0..ring_len,
        })
    }

    pub(super) fn take_odd_number(&mut self) -> u32 {
        self.next_odd += 2;
        self.next_odd - 2
    }

    /// The number and the length of the file that the writer appends to.
    pub(super) fn position(&self) -> (u32, u64) {
        (self.next.file, self.next.offset.into())
    }

    /// Makes the next records go to a new file.
    pub(super) fn end_file(&mut self) {
        (self.file, self.next.file, self.next.offset) = (None, self.next.file + 2, 0);
    }

    /// Begins the records of the next write.
    pub(super) fn appender(&mut self, files: &Files) -> io::Result<Appender<Arc<File>>> {
        let Mark { file: number, offset, .. } = self.next;
        if number >= self.created_end {
            self.created_end = number + 2 * FILES_AHEAD;
            (number..self.created_end).step_by(2).try_for_each(|new| File::create_new(files.path(new)).map(drop))?;
            files.sync_directory()?;
            // This write syncs the write-ahead log too, which bounds the files that a start has to replay.
            self.unsynced = None;
        }
        let file = self.file.take().map_or_else(|| files.open_next(number), Ok)?;
        Ok(Appender::new(self.file.insert(file).clone(), number, offset))
    }

    /// Marks `batch` as the next write, and syncs its `records`. Returns whether that has made it durable, which it only
    /// tries with `sync`. If not, the caller must then sync the write-ahead log.
    pub(super) fn prepare(
        &mut self,
        db: &DB,
        batch: &mut WriteBatch,
        records: Option<Appender<Arc<File>>>,
        sync: bool,
    ) -> io::Result<bool> {
        let mark = self.next.encode();
        batch.put_cf(replicas(db), keys::MARK, &mark);
        batch.put_cf(entries(db), keys::copy(&keys::MARK), &mark);
        self.unsynced.take_if(|unsynced| unsynced.len() + batch.size_in_bytes() > JOURNAL_LEN_MAX);
        if let Some(unsynced) = &mut self.unsynced {
            unsynced.put_u32_le(batch.size_in_bytes() as u32);
            unsynced.put_slice(batch.data());
        }
        self.next.number += 1;
        let Some(mut records) = records else { return Ok(sync && self.sync_ring()?) };
        self.append_to(&mut records)?;
        self.next.offset = records.len;
        let file = records.finish()?;
        file.sync_data()?;
        // Otherwise the places of these records would be wrong.
        if file.metadata().map(|file| file.nlink() == 0 || file.len() != u64::from(self.next.offset))? {
            return Err(io::Error::other(format!(
                "something else has changed or deleted blob file {}",
                self.next.file
            )));
        }
        Ok(self.unsynced.is_some())
    }

    /// Appends the journal, if there is one.
    fn append_to(&self, out: &mut Appender<impl io::Write>) -> io::Result<()> {
        let Some(unsynced) = &self.unsynced else { return Ok(()) };
        out.append(&self.next.store_id, &[&(self.next.synced + 1).to_le_bytes(), unsynced], &[], &[]).map(drop)
    }

    /// Makes the journal durable in the ring. Returns false if it does not fit.
    fn sync_ring(&mut self) -> io::Result<bool> {
        let mut record = Vec::new();
        if self.unsynced.as_ref().is_some_and(|unsynced| unsynced.len() <= RING_JOURNAL_LEN_MAX) {
            let mut out = Appender::new(record, 0, 0);
            self.append_to(&mut out)?;
            record = out.finish()?;
        }
        let end = self.ring_room.start + record.len() as u64;
        let fits = !record.is_empty() && end <= self.ring_room.end;
        if fits {
            self.ring.write_all_at(&record, self.ring_room.start)?;
            self.ring.sync_data()?;
        }
        self.ring_room.start = if fits { end } else { 0 };
        Ok(fits)
    }

    /// Records that all writes so far are durable.
    pub(super) fn synced(&mut self) {
        self.next.synced = self.next.number - 1;
        self.unsynced.get_or_insert_default().clear();
        let bytes = [self.next.synced, !self.next.synced].map(u64::to_le_bytes);
        if let Err(error) = self.synced_file.write_all_at(bytes.as_flattened(), 0) {
            // Not fatal: the write has succeeded.
            tracing::debug!(%error, "the last synced write is not recorded");
        }
    }
}

/// What a start finds.
#[derive(Default)]
pub(super) struct Recovery {
    /// The batches that only journals have, in order, each with its file. After `damage`, there may be gaps.
    batches: Vec<(Arc<Path>, Vec<u8>)>,
    /// Why the store lacks writes that it had synced, even with those.
    pub(super) damage: Option<String>,
}

/// A journal that a start has read.
struct Found {
    file: Arc<Path>,
    first_number: u64,
    batches: Vec<Vec<u8>>,
    /// Whether a record of its write is corrupt.
    is_torn: bool,
}

impl Recovery {
    /// Compares what RocksDB has recovered with what was synced, and changes nothing.
    pub(super) fn of(db: &DB, files: &Files) -> Result<Self, Error> {
        let directory = &files.directory;
        let recorded = read_for_check(&directory.join(SYNCED))?;
        let number = |at| recorded.as_chunks().0.get(at).copied().map(u64::from_le_bytes);
        let mut synced = number(0).filter(|synced| number(1) == Some(!synced)).unwrap_or(0);
        let lens = files.list().map_err(|error| unusable(directory, &error))?;
        let mark = match last_mark(db)? {
            Ok(None) if synced == 0 && lens.is_empty() => return Ok(Self::default()),
            Ok(Some(mark)) => mark,
            Ok(None) => return Ok(Self { batches: Vec::new(), damage: Some("all its writes are missing".into()) }),
            Err(damage) => return Ok(Self { batches: Vec::new(), damage: Some(damage.into()) }),
        };
        for file in fs::read_dir(directory).map_err(|error| unusable(directory, &error))?.flatten() {
            if file.path().extension().is_some_and(|ending| ending == "log") {
                synced = synced.max(mark.latest_in(&read_for_check(&file.path())?).synced);
            }
        }
        let mut found = Vec::new();
        for (&file, _) in lens.range(mark.file..).filter(|(file, _)| *file % 2 == 0) {
            let bytes = read_for_check(&files.path(file))?;
            let start = if file == mark.file { bytes.len().min(mark.offset as usize) } else { 0 };
            synced = synced.max(mark.latest_in(&bytes[start..]).synced);
            found.extend(journals(&mark, &files.path(file).into(), &bytes, start));
        }
        let ring = read_for_check(&directory.join(RING))?;
        synced = synced.max(mark.latest_in(&ring).synced);
        let in_ring = journals(&mark, &directory.join(RING).into(), &ring, 0).into_iter();
        found.extend(in_ring.map(|journal| Found { is_torn: false, ..journal }));
        found.sort_by_key(|journal| journal.first_number);
        let (mut recovered, mut batches, mut lost) = (mark.number, Vec::new(), Vec::new());
        for journal in found {
            let last = journal.first_number + journal.batches.len() as u64 - 1;
            if last > recovered && (!journal.is_torn || last <= synced) {
                lost.extend((journal.first_number > recovered + 1).then_some(recovered + 1));
                let new =
                    journal.batches.into_iter().skip((recovered + 1).saturating_sub(journal.first_number) as usize);
                batches.extend(new.map(|batch| (journal.file.clone(), batch)));
                recovered = last;
            } else if last > recovered {
                tracing::warn!(
                    write = last,
                    "the store's last write is unreadable in part, and is dropped as a torn tail"
                );
            }
        }
        lost.extend((recovered < synced).then_some(recovered + 1));
        let damage = |lost| format!("its write-ahead log lacks write {lost}, but write {synced} was synced");
        Ok(Self { batches, damage: lost.first().map(damage) })
    }

    pub(super) fn has_batches(&self) -> bool {
        !self.batches.is_empty()
    }

    /// Gives RocksDB the batches that it lacks.
    pub(super) fn replay(self, db: &DB) -> io::Result<()> {
        for of_file in self.batches.chunk_by(|one, other| one.0 == other.0) {
            // A process can be killed between its write and its sync.
            File::open(&of_file[0].0)?.sync_data()?;
            of_file
                .iter()
                .try_for_each(|(_, batch)| db.write(WriteBatch::from_data(batch)))
                .map_err(io::Error::other)?;
        }
        Ok(())
    }
}

/// The mark of the last write that RocksDB has, or why nobody can tell. A copy in a damaged table does not count.
pub(super) fn last_mark(db: &DB) -> Result<Result<Option<Mark>, &'static str>, Error> {
    let read = |family: &ColumnFamily, key: &[u8]| match db.get_cf(family, key).or_else(|_| db.get_cf(family, key)) {
        Ok(value) => Ok(value.map_or(Some(None), |value| Mark::decode(&value).map(Some))),
        Err(error) if shows_damage(&error) => Ok(None),
        Err(error) => Err(Error::Io(error.to_string())),
    };
    Ok(match (read(replicas(db), &keys::MARK)?, read(entries(db), &keys::copy(&keys::MARK))?) {
        (Some(one), Some(other)) if one != other => Err("a part of its write-ahead log or a table is missing"),
        (one, other) => one.or(other).ok_or("both records of its last write are corrupt"),
    })
}

/// The journals in a file's `bytes` from `start` on that are intact or can be corrected. `any` is a mark of the store.
fn journals(any: &Mark, file: &Arc<Path>, bytes: &[u8], mut start: usize) -> Vec<Found> {
    let (mut found, mut has_skipped) = (Vec::new(), false);
    let record_at = |at: usize| {
        let (&header, rest) = bytes.get(at..)?.split_first_chunk()?;
        corrected_record(header, rest).map(|(key, value)| (at + HEADER_LEN + key.len() + value.len(), key, value))
    };
    while start < bytes.len() {
        let Some((end, key, value)) = record_at(start) else {
            // A message could look like any other record.
            let is_journal = |head: &[u8]| usize::from(head[0]) == any.store_id.len() && head.ends_with(&any.store_id);
            let next = bytes[start + 1..].windows(HEADER_LEN + any.store_id.len()).position(is_journal);
            (start, has_skipped) = (next.map_or(bytes.len(), |at| start + 1 + at), true);
            continue;
        };
        let mut payload = if key == any.store_id { files::payload(&value) } else { &[] };
        let mut own = std::iter::successors(Some(any.latest_in(payload).offset as usize), |at| Some(record_at(*at)?.0));
        if let Ok(first_number) = payload.try_get_u64_le() {
            let is_torn = std::mem::take(&mut has_skipped) && own.find(|at| *at >= start) != Some(start);
            let batches = std::iter::from_fn(|| {
                let len = payload.try_get_u32_le().ok()?;
                payload.split_off(..len as usize).map(<[u8]>::to_vec)
            });
            found.push(Found { file: file.clone(), first_number, batches: batches.collect(), is_torn });
        }
        start = end;
    }
    found
}

/// The key and the value of a record as they were written: its parity can correct the value, and its checksum a flipped
/// bit before that.
fn corrected_record(header: [u8; HEADER_LEN], rest: &[u8]) -> Option<(Vec<u8>, Cow<'_, [u8]>)> {
    let as_stored = files::record(header, rest);
    let is_intact = |key: &[u8], value| keys::decode_record(key, value).is_some();
    if let Some((key, value)) = as_stored
        && let Some(value) =
            if is_intact(key, value) { Some(value.into()) } else { keys::corrected(key, value).map(Cow::Owned) }
    {
        return Some((key.to_vec(), value));
    }
    let flip = |bytes: &mut [u8], bit: usize| bytes[bit / 8] ^= 1 << (bit % 8);
    (0..8 * (HEADER_LEN + as_stored.map_or(0, |(key, _)| key.len()))).find_map(|bit| {
        let (mut header, bit_in_key) = (header, bit.checked_sub(8 * HEADER_LEN));
        if bit_in_key.is_none() {
            flip(&mut header, bit);
        }
        let (mut key, value) = files::record(header, rest).map(|(key, value)| (key.to_vec(), value))?;
        bit_in_key.into_iter().for_each(|bit| flip(&mut key, bit));
        is_intact(&key, value).then(|| (key, value.into()))
    })
}

/// A file's content; none if it is missing. An error of the device must neither make a check pass nor fail.
pub(super) fn read_for_check(path: &Path) -> Result<Vec<u8>, Error> {
    fs::read(path).or_else(|error| match error.kind() {
        io::ErrorKind::NotFound => Ok(Vec::new()),
        io::ErrorKind::PermissionDenied => Err(unusable(path.parent().unwrap_or(path), &error)),
        _ => Err(Error::Io(format!("cannot read {}: {error}", path.display()))),
    })
}
