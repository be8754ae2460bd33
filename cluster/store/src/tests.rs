use std::cell::RefCell;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};

use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};

use self::device::SYNCS;
use super::blob_files::BlobLocation;
use super::options::MIB;
use super::suite::{self, append, entries, entry, remove, state};
use super::*;

mod device;
mod faults;
mod opening;
mod pages;
mod placement;
mod sharing;
mod slices;

/// A temporary directory that is deleted on drop.
pub(super) struct Directory(pub(super) PathBuf);

impl Directory {
    pub(super) fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = std::env::temp_dir().join(format!("warren-log-{}-{number}", std::process::id()));
        std::fs::create_dir_all(&path).expect("a writable temporary directory");
        Self(path)
    }

    pub(super) fn open(&self) -> Result<RocksStore, Error> {
        self.open_with(StoreSizes::MAX)
    }

    pub(super) fn open_with(&self, sizes: StoreSizes) -> Result<RocksStore, Error> {
        Ok(
            RocksStore::open_without_upkeep(&self.0, &identity("rabbits", "a"), sizes)?
                .with_body_sharing(suite::find_bodies),
        )
    }

    fn open_damaged(&self) -> DamagedStore {
        DamagedStore::open(&self.0, &identity("rabbits", "a"), UnreadablePolicy::Fail)
            .expect("something is left")
    }

    pub(super) fn file(&self, name: &str, content: &[u8]) {
        std::fs::write(self.0.join(name), content).expect("a writable temporary directory");
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        // Cleanup is best effort.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn identity(cluster: &str, node: &str) -> StoreIdentity {
    StoreIdentity {
        cluster: cluster.into(),
        node: node.into(),
    }
}

fn refusal(directory: &Directory) -> Error {
    directory
        .open()
        .map(|_| ())
        .expect_err("the directory must be refused")
}

/// Copies the store's files as they are now, which is what a restart would find if this process
/// were killed.
fn killed(directory: &Directory) -> Directory {
    let copy = Directory::new();
    for file in std::fs::read_dir(&directory.0).expect("a readable directory") {
        let file = file.expect("a readable directory");
        // RocksDB may have deleted the file since it was listed.
        let _ = std::fs::copy(file.path(), copy.0.join(file.file_name()));
    }
    copy
}

/// The names of the write-ahead logs that are not empty, oldest first.
fn logs(directory: &Directory) -> Vec<String> {
    let files = std::fs::read_dir(&directory.0)
        .expect("a readable directory")
        .flatten();
    let files = files.filter(|file| file.metadata().is_ok_and(|metadata| metadata.len() > 0));
    let names: BTreeSet<_> = files
        .map(|file| file.file_name().to_string_lossy().into_owned())
        .collect();
    names
        .into_iter()
        .filter(|name| name.ends_with(".log"))
        .collect()
}

#[test]
fn passes_the_store_contract_suite() {
    let directories = RefCell::new(Vec::new());
    suite::run(&|| {
        let directory = Directory::new();
        let store = directory.open().expect("a new store");
        directories.borrow_mut().push(directory);
        Box::new(store)
    });
}

#[test]
fn an_entry_of_an_old_file_is_not_read_from_memory() -> Result<(), Error> {
    let directory = Directory::new();
    let store = directory.open_with(StoreSizes {
        blob_file_bytes: 1,
        ..StoreSizes::MAX
    })?;
    (1..=10).try_for_each(|index| {
        store.write(&[append_one(GroupId(1), entry(index, 1, 5_000))], false)
    })?;
    assert_eq!(store.entry(GroupId(1), 1, 1)?, Some(entry(1, 1, 5_000)));
    assert_eq!(store.entry_from_memory(GroupId(1), 1, 1), Poll::Pending);
    // Not every file system can read without waiting.
    assert!(
        [Poll::Pending, Poll::Ready(store.entry(GroupId(1), 1, 10))]
            .contains(&store.entry_from_memory(GroupId(1), 1, 10))
    );
    Ok(())
}

pub(super) fn append_one(group: GroupId, entry: LogEntry) -> Write {
    Write::Append {
        group,
        log_generation: 1,
        previous_last_index: entry.index - 1,
        entries: vec![entry],
    }
}

/// A store with a way of its own to write.
trait Wrapper: Send + Sync + 'static {
    fn store(&self) -> &RocksStore;
    fn write(&self, writes: &[Write], sync: bool) -> Result<(), Error>;
}

struct Wrapped<W>(W);

impl<W: Wrapper> LogStore for Wrapped<W> {
    fn groups(&self) -> Result<Vec<GroupId>, Error> {
        self.0.store().groups()
    }
    fn replica_state(&self, group: GroupId) -> Result<Option<ReplicaState>, Error> {
        self.0.store().replica_state(group)
    }
    fn log_generations(&self, group: GroupId) -> Result<Vec<u32>, Error> {
        self.0.store().log_generations(group)
    }
    fn last_index(&self, group: GroupId, generation: u32) -> Result<Option<u64>, Error> {
        self.0.store().last_index(group, generation)
    }
    fn entries(
        &self,
        group: GroupId,
        gen_: u32,
        range: Range<u64>,
        max: usize,
    ) -> Result<Vec<LogEntry>, Error> {
        LogStore::entries(self.0.store(), group, gen_, range, max)
    }
    fn entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<LogEntry>, Error> {
        self.0.store().entry(group, generation, index)
    }
    fn snapshot_chunk(
        &self,
        group: GroupId,
        generation: u32,
        at: u64,
        n: u32,
    ) -> Result<Option<Bytes>, Error> {
        self.0.store().snapshot_chunk(group, generation, at, n)
    }
    fn write(&self, writes: &[Write], sync: bool) -> Result<(), Error> {
        self.0.write(writes, sync)
    }
    fn disk_usage_bytes(&self) -> Result<u64, Error> {
        self.0.store().disk_usage_bytes()
    }
}

fn flush(store: &RocksStore) {
    [store.entries_family(), store.replicas_family()]
        .into_iter()
        .try_for_each(|family| store.storage.db.flush_cf(family))
        .expect("a flush");
}

#[test]
fn passes_the_store_contract_suite_when_memory_is_flushed_and_files_are_copied_at_every_write() {
    struct Flushing(RocksStore);
    impl Wrapper for Flushing {
        fn store(&self) -> &RocksStore {
            &self.0
        }
        fn write(&self, writes: &[Write], sync: bool) -> Result<(), Error> {
            self.0.write(writes, sync)?;
            flush(&self.0);
            self.0.upkeep.collect_all_garbage()
        }
    }
    let directories = RefCell::new(Vec::new());
    suite::run(&|| {
        let directory = Directory::new();
        let store = directory
            .open_with(StoreSizes {
                blob_file_bytes: 8 << 10,
                ..StoreSizes::MAX
            })
            .expect("a new store");
        directories.borrow_mut().push(directory);
        Box::new(Wrapped(Flushing(store)))
    });
}

#[test]
fn every_write_survives_a_killed_process() {
    let directory = Directory::new();
    let store = directory.open().expect("a new store");
    store
        .write(
            &[
                append(GroupId(1), 1..101, 1, 0),
                Write::ReplicaState {
                    group: GroupId(1),
                    state: state(90),
                },
            ],
            true,
        )
        .expect("a write");
    store
        .write(&[append(GroupId(1), 90..96, 2, 100)], true)
        .expect("a write");
    store
        .write(&[remove(GroupId(1), 1, 1..50)], false)
        .expect("a write");
    let copy = killed(&directory);
    let reopened = copy.open().expect("the killed process's store");
    let mut expected = entries(50..90, 1);
    expected.extend(entries(90..96, 2));
    assert_eq!(
        LogStore::entries(&reopened, GroupId(1), 1, 0..u64::MAX, usize::MAX),
        Ok(expected.clone())
    );
    assert_eq!(reopened.replica_state(GroupId(1)), Ok(Some(state(90))));
    // The entries also survive a clean shutdown.
    drop(reopened);
    let again = copy.open().expect("the closed store");
    assert_eq!(
        LogStore::entries(&again, GroupId(1), 1, 0..u64::MAX, usize::MAX),
        Ok(expected)
    );
    assert_eq!(again.groups(), Ok(vec![GroupId(1)]));
}

#[test]
fn a_torn_tail_costs_only_the_last_write_and_is_damage_if_that_was_synced() {
    assert_eq!(last_index_after_cutting_the_tail(false), Ok(Some(19)));
    let error = last_index_after_cutting_the_tail(true).expect_err("a synced write is lost");
    assert!(error.is_damage(), "{error}");
}

fn last_index_after_cutting_the_tail(is_synced: bool) -> Result<Option<u64>, Error> {
    let directory = Directory::new();
    let store = directory.open().expect("a new store");
    for index in 1..=20 {
        store
            .write(
                &[append(GroupId(1), index..index + 1, 1, index - 1)],
                index < 20 || is_synced,
            )
            .expect("a write");
    }
    let copy = killed(&directory);
    copy.file(journal::RING_FILE, b"");
    let path = copy.0.join(logs(&copy).pop().expect("a write-ahead log"));
    let bytes = std::fs::read(&path).expect("a readable file");
    std::fs::write(&path, &bytes[..bytes.len() - 10]).expect("a writable file");
    assert_eq!(
        copy.open_damaged().entry(GroupId(1), 1, 19),
        Ok(Some(entry(19, 1, 20)))
    );
    copy.open()?.last_index(GroupId(1), 1)
}

#[test]
fn a_missing_cut_or_garbled_write_ahead_log_is_damage_unless_the_ring_makes_up_for_it() {
    let directory = Directory::new();
    let store = directory.open().expect("a new store");
    for index in 1..=3 {
        let state = Write::ReplicaState {
            group: GroupId(1),
            state: state(index),
        };
        // A flush of one family starts a new file. The old one stays, for the entries.
        store
            .storage
            .db
            .flush_cf(store.replicas_family())
            .expect("a flush");
        store
            .write(
                &[append(GroupId(1), index..index + 1, 1, index - 1), state],
                true,
            )
            .expect("a write");
    }
    let logs = logs(&directory);
    assert!(logs.len() >= 3, "{logs:?}");
    for (name, how) in logs
        .iter()
        .flat_map(|name| ["missing", "cut", "zeros", "length", "type"].map(|how| (name, how)))
    {
        let copy = killed(&directory);
        // All but the first log begin with a record that describes the one before, and holds no
        // write.
        let first_write = if *name == logs[0] { 0 } else { 31 };
        match how {
            "missing" => std::fs::remove_file(copy.0.join(name)).expect("a writable directory"),
            "cut" => damage(&copy, name, |bytes| bytes.truncate(bytes.len() / 2)),
            "zeros" => damage(&copy, name, |bytes| bytes.fill(0)),
            "length" => damage(&copy, name, |bytes| bytes[first_write + 5] ^= 0x10),
            _ => damage(&copy, name, |bytes| bytes[first_write + 6] ^= 4),
        }
        let with_ring = killed(&copy);
        match with_ring.open().and_then(|store| {
            Ok((
                LogStore::entries(&store, GroupId(1), 1, 1..4, usize::MAX)?,
                store.replica_state(GroupId(1))?,
            ))
        }) {
            Ok(found) => assert_eq!(found, (entries(1..4, 1), Some(state(3))), "{name}: {how}"),
            Err(error) => assert!(error.is_damage(), "{name}: {how}: {error}"),
        }
        copy.file(journal::RING_FILE, b"");
        assert!(refusal(&copy).is_damage(), "{name}: {how}");
        assert!(
            refusal(&copy).is_damage(),
            "the first attempt has hidden the damage"
        );
        let left = copy.open_damaged();
        let kept = (1..=3)
            .filter(|index| left.entry(GroupId(1), 1, *index) == Ok(Some(entry(*index, 1, 20))));
        assert!(
            left.may_have_lost_writes() && kept.count() >= 2,
            "{name}: {how}"
        );
    }
}

#[test]
fn the_tail_of_an_earlier_log_counts_until_both_families_are_flushed() -> Result<(), Error> {
    let directory = Directory::new();
    let store = directory.open()?;
    store.write(&[append(GroupId(1), 1..2, 1, 0)], true)?;
    store.write(&[append(GroupId(1), 2..3, 1, 1)], false)?;
    let first = logs(&directory).remove(0);
    let is_damaged_without_the_tail = || {
        let copy = killed(&directory);
        damage(&copy, &first, |bytes| bytes.truncate(bytes.len() - 1));
        let has_forgotten = copy.open_damaged().may_have_lost_writes();
        assert_eq!(
            copy.open().err().map(|error| error.is_damage()),
            has_forgotten.then_some(true)
        );
        has_forgotten
    };
    store
        .storage
        .db
        .flush_cf(store.replicas_family())
        .expect("a flush");
    assert!(is_damaged_without_the_tail());

    store
        .storage
        .db
        .flush_cf(store.entries_family())
        .expect("a flush");
    drop(store);
    assert!(!logs(&directory).contains(&first) && !is_damaged_without_the_tail());
    Ok(())
}

#[test]
fn a_write_costs_one_sync_and_a_large_entry_is_written_once() -> Result<(), Error> {
    let directory = Directory::new();
    let store = directory.open_with(StoreSizes {
        blob_file_bytes: 100_000,
        ..StoreSizes::MAX
    })?;
    SYNCS.set(0);
    for index in 1..=60 {
        store.write(
            &[append_one(
                GroupId(1),
                entry(index, 1, if index % 2 == 0 { 20 } else { 50_000 }),
            )],
            true,
        )?;
    }
    // Every eighth file costs a sync of the directory, and one of the write-ahead log.
    assert_eq!(SYNCS.get(), 60 + 2 * 2);
    let files = std::fs::read_dir(&directory.0)
        .expect("a readable directory")
        .flatten();
    let files = files.filter(|file| file.path().extension().is_some());
    assert!(
        files
            .map(|file| file.metadata().expect("it exists").len())
            .sum::<u64>()
            < 30 * 55_000
    );
    Ok(())
}

/// A store with 20 synced entries of this size, as after a power cut in which the file
/// `LAST_SYNCED_WRITE_FILE` has lost everything.
fn after_power_cut(len: usize) -> Directory {
    let directory = Directory::new();
    let store = directory.open().expect("a new store");
    (1..=20)
        .try_for_each(|index| store.write(&[append_one(GroupId(1), entry(index, 1, len))], true))
        .expect("a write");
    let copy = killed(&directory);
    copy.file(journal::LAST_SYNCED_WRITE_FILE, b"");
    copy
}

#[test]
fn zeros_are_a_torn_tail_unless_a_later_write_says_that_they_were_synced() {
    let last_index = |change: fn(&mut Vec<u8>)| {
        let directory = after_power_cut(3_000);
        damage(&directory, ".log", change);
        damage(&directory, journal::RING_FILE, change);
        directory.open()?.last_index(GroupId(1), 1)
    };
    assert_eq!(
        last_index(|bytes| bytes.iter_mut().rev().take(300).for_each(|byte| *byte = 0)),
        Ok(Some(19))
    );
    assert_eq!(
        last_index(|bytes| bytes
            .iter_mut()
            .rev()
            .skip(1_000)
            .take(100)
            .for_each(|byte| *byte = 0)),
        Ok(Some(19))
    );
    let error = last_index(|bytes| {
        bytes
            .iter_mut()
            .rev()
            .skip(5_000)
            .take(100)
            .for_each(|byte| *byte = 0)
    });
    assert!(error.as_ref().is_err_and(Error::is_damage), "{error:?}");
}

#[test]
fn the_ring_has_what_the_write_ahead_log_has_not_synced_and_does_not_grow() -> Result<(), Error> {
    let directory = Directory::new();
    let sizes = StoreSizes {
        blob_file_bytes: 400_000,
        ..StoreSizes::MAX
    };
    let store = directory.open_with(sizes)?;
    let len = |name: &str| {
        std::fs::metadata(directory.0.join(name))
            .expect("it exists")
            .len() as usize
    };
    let log = logs(&directory).pop().expect("a store has a log");
    let mut synced_len = 0;
    let mut laps = 0;
    for index in 1..=150 {
        let ring = std::fs::read(directory.0.join(journal::RING_FILE)).expect("it exists");
        let entry_len = if index % 7 == 0 { 5_000 } else { 1_000 };
        store.write(&[append_one(GroupId(1), entry(index, 1, entry_len))], true)?;
        if entry_len == 1_000
            && std::fs::read(directory.0.join(journal::RING_FILE)).is_ok_and(|now| now == ring)
        {
            synced_len = len(&log);
            laps += 1;
        }
        if laps > 0 && index % 5 == 0 {
            let copy = killed(&directory);
            copy.file(
                &log,
                &std::fs::read(directory.0.join(&log)).expect("it exists")[..synced_len],
            );
            assert_eq!(
                LogStore::entries(&copy.open_with(sizes)?, GroupId(1), 1, 0..151, usize::MAX)?.len()
                    as u64,
                index
            );
        }
    }
    assert!(laps > 1 && len(journal::RING_FILE) <= 50_000, "{laps} laps");
    Ok(())
}

#[test]
fn a_damaged_store_has_forgotten_nothing_if_the_ring_has_the_rest() {
    let directory = after_power_cut(1_000);
    damage(&directory, ".log", |bytes| bytes.truncate(bytes.len() / 2));
    std::fs::remove_file(directory.0.join("CURRENT")).expect("a store has this file");
    for _ in 0..2 {
        let left = directory.open_damaged();
        assert!(!left.may_have_lost_writes());
        assert_eq!(left.entry(GroupId(1), 1, 20), Ok(Some(entry(20, 1, 1_000))));
    }
}

fn flip_back(bytes: &mut [u8], from_end: usize) {
    bytes[bytes.len() - from_end] ^= 1;
}

#[test]
fn no_write_succeeds_in_a_file_that_was_cut_or_deleted() -> Result<(), Error> {
    for is_deleted in [false, true] {
        let directory = Directory::new();
        let store = directory.open()?;
        store.write(&[append_one(GroupId(1), entry(1, 1, 5_000))], true)?;
        let path = store.storage.blob_files.path(2);
        if is_deleted {
            std::fs::remove_file(path)
        } else {
            std::fs::write(path, [])
        }
        .expect("it exists");
        assert!(
            store
                .write(&[append_one(GroupId(1), entry(2, 1, 5_000))], true)
                .is_err()
        );
    }
    Ok(())
}

#[test]
fn the_journal_has_what_the_write_ahead_log_has_lost() -> Result<(), Error> {
    let open = |change: fn(&mut Vec<u8>)| {
        let directory = after_power_cut(50_000);
        damage(&directory, ".log", |bytes| bytes.truncate(bytes.len() / 3));
        damage(&directory, ".blob", change);
        let left = directory.open_damaged().entry(GroupId(1), 1, 19);
        assert!(
            left == Ok(Some(entry(19, 1, 50_000))) || left.is_err_and(|error| error.is_damage())
        );
        directory.open().map(|store| {
            (
                store.last_index(GroupId(1), 1),
                store.entry(GroupId(1), 1, 19).map(drop),
            )
        })
    };
    assert_eq!(open(|_| {})?, (Ok(Some(20)), Ok(())));
    for change in [
        |bytes: &mut Vec<u8>| flip_back(bytes, 100),
        |bytes: &mut Vec<u8>| flip_back(bytes, 9_000),
    ] {
        assert_eq!(
            open(change)?,
            (Ok(Some(20)), Ok(())),
            "parity corrects the last journal and the last entry"
        );
    }
    let torn = open(|bytes| {
        bytes
            .iter_mut()
            .rev()
            .skip(9_000)
            .take(4_096)
            .for_each(|byte| *byte = 0)
    })?;
    assert_eq!(torn, (Ok(Some(19)), Ok(())));
    let damaged = open(|bytes| {
        bytes
            .iter_mut()
            .rev()
            .skip(70_000)
            .take(4_096)
            .for_each(|byte| *byte = 0)
    })?;
    assert_eq!(
        damaged,
        (
            Ok(Some(20)),
            Err(Error::CorruptEntry {
                group: GroupId(1),
                index: 19
            })
        )
    );
    Ok(())
}

#[test]
fn damage_among_the_journaled_records_hides_no_later_write() -> Result<(), Error> {
    let original = after_power_cut(5_000);
    damage(&original, ".log", |bytes| bytes.truncate(bytes.len() / 4));
    let file = std::fs::read(original.0.join("bodies-000002.blob")).expect("the first file");
    let next = |at: &usize| {
        let (key, value) = blob_files::split_record(
            *file[*at..].first_chunk()?,
            &file[at + blob_files::RECORD_HEADER_LEN..],
        )?;
        Some(at + blob_files::RECORD_HEADER_LEN + key.len() + value.len())
    };
    let starts = Vec::from_iter(std::iter::successors(Some(0), next));
    // From the end: the file's length, then each write's journal and its entry.
    let [entry_15, journal_15, journal_19] =
        [13, 12, 4].map(|from_end| starts[starts.len() - from_end]);
    for at in [0, 1, 4, 9]
        .into_iter()
        .flat_map(|byte| [entry_15 + byte, journal_15 + byte])
    {
        let directory = killed(&original);
        damage(&directory, ".blob", |bytes| bytes[at] ^= 4);
        assert_eq!(
            LogStore::entries(&directory.open()?, GroupId(1), 1, 1..21, usize::MAX)?.len(),
            20,
            "byte {at}"
        );
    }
    let directory = killed(&original);
    damage(&directory, ".blob", |bytes| bytes[entry_15..][..20].fill(0));
    assert_eq!(
        LogStore::entries(&directory.open()?, GroupId(1), 1, 1..21, usize::MAX)?.len(),
        20
    );

    damage(&original, ".blob", |bytes| {
        for at in [journal_15, journal_19].iter() {
            bytes[*at..][..200].fill(0);
        }
    });
    assert!(refusal(&original).is_damage());
    let left = LogStore::entries(&original.open_damaged(), GroupId(1), 1, 1..21, usize::MAX)?;
    assert_eq!(
        Vec::from_iter(left.iter().map(|entry| entry.index)),
        Vec::from_iter((1..21).filter(|index| ![15, 19].contains(index)))
    );
    Ok(())
}

#[test]
fn a_run_of_damage_anywhere_in_a_record_costs_only_the_bodies_in_its_blocks() -> Result<(), Error> {
    const RUN_LEN: usize = 2_048;
    let original = Directory::new();
    let whole = entry(1, 1, 12_000);
    original
        .open()?
        .write(&[append_one(GroupId(1), whole.clone())], true)?;
    let store = original.open()?;
    let BlobLocation { file, offset, len } = store
        .storage
        .blob_index()
        .get(&BlobKey::Entry(keys::entry_key(GroupId(1), 1, 1)))
        .expect("a place");
    let path = store.storage.blob_files.path(file);
    let intact = std::fs::read(&path).expect("a readable file");
    let start = offset as usize;
    let end = (offset + len) as usize;
    for run_end in (start + 1..end + RUN_LEN).step_by(97) {
        let mut bytes = intact.clone();
        bytes[run_end.saturating_sub(RUN_LEN).max(start)..run_end.min(end)].fill(0xa5);
        std::fs::write(&path, bytes).expect("a writable file");
        let DamagedEntry {
            entry,
            damaged_ranges,
        } = store
            .read_damaged_entry(GroupId(1), 1, 1)?
            .unwrap_or_else(|| panic!("nothing is left at {run_end}"));
        assert!(
            damaged_ranges.iter().map(Range::len).sum::<usize>() <= RUN_LEN + (1 << 10),
            "{damaged_ranges:?}"
        );
        let is_lost =
            |at: usize| at % 1_000 >= 10 && damaged_ranges.iter().any(|hole| hole.contains(&at));
        assert!(
            (0..whole.data.len()).all(|at| is_lost(at) || entry.data[at] == whole.data[at]),
            "at {run_end}"
        );
        assert_eq!((entry.term, entry.kind), (whole.term, whole.kind));
    }
    Ok(())
}

#[test]
fn the_remains_of_two_damaged_copies_make_a_whole_entry() -> Result<(), Error> {
    for whole in [entry(1, 1, 20_000), suite::holder(1, 1, &[1, 2, 3, 4])] {
        let remains = |change: fn(&mut Vec<u8>)| {
            let directory = Directory::new();
            directory.open()?.write(
                &[
                    append_one(GroupId(1), whole.clone()),
                    Write::ReplicaState {
                        group: GroupId(1),
                        state: state(0),
                    },
                ],
                true,
            )?;
            damage(&directory, ".blob", change);
            let remains = directory.open()?.read_damaged_entry(GroupId(1), 1, 1)?;
            let rebuilt = Directory::new();
            let new = rebuilt.open()?;
            warren_cluster::group::salvage::copy_store(
                &directory.open_damaged(),
                &new,
                false,
                &|_, _| true,
            )?;
            assert_eq!(
                new.entry(GroupId(1), 1, 1),
                Err(Error::CorruptEntry {
                    group: GroupId(1),
                    index: 1
                })
            );
            let remains = remains.expect("most of it is intact");
            assert!(
                new.read_damaged_entry(GroupId(1), 1, 1)?
                    .is_some_and(|kept| kept.damaged_ranges == remains.damaged_ranges),
                "a rebuild keeps what is intact"
            );
            drop(new);
            damage(&rebuilt, ".blob", |bytes| {
                bytes
                    .iter_mut()
                    .take(3_000)
                    .skip(2_000)
                    .for_each(|byte| *byte = 7)
            });
            let lost_bytes = rebuilt
                .open()?
                .read_damaged_entry(GroupId(1), 1, 1)?
                .map(|kept| kept.damaged_ranges.iter().map(Range::len).sum::<usize>());
            assert!(
                lost_bytes.is_some_and(|bytes| bytes <= 6 << 10),
                "also after more damage: {lost_bytes:?}"
            );
            Ok::<_, Error>(remains)
        };
        let one = remains(|bytes| bytes[5_000..5_900].fill(0))?;
        assert!(
            one.damaged_ranges.iter().map(Range::len).sum::<usize>() <= 2 << 10,
            "{:?}",
            one.damaged_ranges
        );
        assert_eq!(
            one.clone()
                .merge(remains(|bytes| bytes[5_100..5_950].fill(9))?)
                .into_intact_entry(),
            None
        );
        assert!(
            one.merge(remains(|bytes| bytes[7_200..8_100].fill(0))?)
                .into_intact_entry()
                == Some(whole)
        );
    }
    Ok(())
}

#[test]
fn a_copy_of_a_store_shares_its_blob_files() -> Result<(), Error> {
    use std::os::unix::fs::MetadataExt as _;

    let old = Directory::new();
    let directory = Directory::new();
    let entries = [
        entry(1, 1, 50_000),
        suite::holder(2, 1, &[1, 2]),
        entry(3, 1, 20),
    ];
    let state = Write::ReplicaState {
        group: GroupId(1),
        state: state(0),
    };
    old.open()?.write(
        &[
            &entries.clone().map(|entry| append_one(GroupId(1), entry))[..],
            &[state],
        ]
        .concat(),
        true,
    )?;
    old.open()?;
    let left = Arc::new(old.open_damaged());
    let new = directory.open()?;
    new.reuse_blob_files_of(&left);
    warren_cluster::group::salvage::copy_store(&*left, &new, false, &|_, _| true)?;
    let links = |file: &u32| {
        std::fs::metadata(new.storage.blob_files.path(*file))
            .expect("it exists")
            .nlink()
    };
    assert_eq!(
        Vec::from_iter(
            new.storage
                .blob_files
                .list_file_lens()
                .expect("a directory")
                .keys()
                .map(links)
        ),
        [2]
    );
    drop((left, old, new));
    assert!(LogStore::entries(&directory.open()?, GroupId(1), 1, 0..9, usize::MAX)? == entries);
    Ok(())
}

#[test]
fn a_corrupt_entry_is_named() {
    let directory = Directory::new();
    let store = directory.open().expect("a new store");
    store
        .write(
            &[
                append(GroupId(4), 1..11, 1, 0),
                Write::ReplicaState {
                    group: GroupId(4),
                    state: state(1),
                },
            ],
            true,
        )
        .expect("a write");
    let garble = |family: &ColumnFamily, key: &[u8]| {
        let mut value = store
            .storage
            .db
            .get_cf(family, key)
            .expect("a readable store")
            .expect("a stored value");
        value.reverse();
        store
            .storage
            .db
            .put_cf(family, key, value)
            .expect("a writable store");
    };
    garble(store.entries_family(), &keys::entry_key(GroupId(4), 1, 7));
    let corrupt = Error::CorruptEntry {
        group: GroupId(4),
        index: 7,
    };
    assert_eq!(corrupt.to_string(), "entry 7 of group 4 is corrupt");
    assert_eq!(store.entry(GroupId(4), 1, 7), Err(corrupt.clone()));
    assert_eq!(
        LogStore::entries(&store, GroupId(4), 1, 1..11, usize::MAX),
        Err(corrupt)
    );
    assert_eq!(
        LogStore::entries(&store, GroupId(4), 1, 1..7, usize::MAX),
        Ok(entries(1..7, 1))
    );
    assert_eq!(store.entry(GroupId(4), 1, 8), Ok(Some(entry(8, 1, 20))));

    garble(store.replicas_family(), &keys::state_key(GroupId(4)));
    assert_eq!(
        store
            .replica_state(GroupId(4))
            .expect_err("a corrupt state")
            .to_string(),
        "the replica state of group 4 is corrupt"
    );
    let chunk = Write::SnapshotChunk {
        group: GroupId(4),
        log_generation: 1,
        snapshot_index: 9,
        number: 2,
        data: Bytes::from_static(b"x"),
    };
    store.write(&[chunk], true).expect("a write");
    garble(
        store.replicas_family(),
        &keys::chunk_key(GroupId(4), 1, 9, 2),
    );
    let error = store
        .snapshot_chunk(GroupId(4), 1, 9, 2)
        .expect_err("a corrupt chunk");
    assert_eq!(
        error.to_string(),
        "the chunk 2 of the snapshot at 9 of group 4 is corrupt"
    );
}

#[test]
fn a_corrupt_file_is_named() {
    let directory = Directory::new();
    let store = directory.open().expect("a new store");
    store
        .write(&[append(GroupId(1), 1..2001, 1, 0)], true)
        .expect("a write");
    store
        .storage
        .db
        .flush_cf(store.entries_family())
        .expect("a flush");
    drop(store);
    let table = std::fs::read_dir(&directory.0)
        .expect("a readable directory")
        .map(|file| file.expect("a readable directory").path())
        .find(|path| path.extension().is_some_and(|extension| extension == "sst"))
        .expect("the flushed table");
    let mut bytes = std::fs::read(&table).expect("a readable file");
    let data = entry(100, 1, 20).data;
    let at = bytes
        .windows(data.len())
        .position(|stored| stored == data)
        .expect("the entry is in the table");
    bytes[at] ^= 1;
    std::fs::write(&table, bytes).expect("a writable file");
    let store = directory.open().expect("a store that opens");
    let error =
        LogStore::entries(&store, GroupId(1), 1, 1..2001, usize::MAX).expect_err("a corrupt block");
    let name = table
        .file_name()
        .expect("a file's name")
        .to_string_lossy()
        .into_owned();
    assert!(matches!(&error, Error::DamagedStore { .. }), "{error}");
    assert!(
        error.to_string().contains(&name) && error.to_string().contains("damaged"),
        "{error}"
    );
    drop(store);
    let left = directory.open_damaged();
    assert!(!left.may_have_lost_writes());
    assert!(
        (1..2001).all(|index| left.entry(GroupId(1), 1, index) == Ok(Some(entry(index, 1, 20))))
    );
    drop(left);
    damage(&directory, ".sst", |bytes| bytes.truncate(bytes.len() - 1));
    let left = directory.open_damaged();
    assert!(
        (1..2001).all(|index| left.entry(GroupId(1), 1, index) == Ok(Some(entry(index, 1, 20)))),
        "without its footer"
    );
}

#[test]
fn a_cut_manifest_costs_no_file_and_a_cut_blob_file_no_intact_entry() {
    let directory = Directory::new();
    let entries: Vec<_> = (1..=3).map(|index| entry(index, 1, 5_000)).collect();
    let append = Write::Append {
        group: GroupId(1),
        log_generation: 1,
        entries: entries.clone(),
        previous_last_index: 0,
    };
    directory
        .open()
        .and_then(|store| store.write(&[append], true))
        .expect("a write");
    drop(directory.open().expect("it flushes its write-ahead log"));
    let find = |part: &str| {
        let mut files = std::fs::read_dir(&directory.0)
            .expect("a readable directory")
            .flatten();
        files
            .find(|file| file.file_name().to_string_lossy().contains(part))
            .expect("the file is there")
            .path()
    };
    let cut = |path: PathBuf| {
        let bytes = std::fs::read(&path).expect("a readable file");
        std::fs::write(&path, &bytes[..bytes.len() - 10]).expect("a writable file");
    };
    damage(&directory, ".blob", |bytes| bytes.truncate(12_500));
    let read = directory
        .open()
        .map(|store| (store.entry(GroupId(1), 1, 2), store.entry(GroupId(1), 1, 3)));
    assert_eq!(
        read,
        Ok((
            Ok(entries.get(1).cloned()),
            Err(Error::CorruptEntry {
                group: GroupId(1),
                index: 3
            })
        ))
    );
    cut(find("MANIFEST-"));
    assert!(refusal(&directory).is_damage() && find(".sst").exists());
}

/// Applies `change` to each file whose name has `part`.
fn damage(directory: &Directory, part: &str, change: impl Fn(&mut Vec<u8>)) {
    for file in std::fs::read_dir(&directory.0)
        .expect("a readable directory")
        .flatten()
    {
        let mut bytes = std::fs::read(file.path()).expect("a readable file");
        if file.file_name().to_string_lossy().contains(part) && !bytes.is_empty() {
            change(&mut bytes);
            std::fs::write(file.path(), bytes).expect("a writable file");
        }
    }
}

#[test]
fn a_flipped_bit_in_any_file_and_a_lost_manifest_cost_no_entry() {
    let directory = Directory::new();
    let store = directory.open().expect("a new store");
    let entries: Vec<_> = (1..=8)
        .map(|index| entry(index, 1, if index % 2 == 0 { 20 } else { 5_000 }))
        .collect();
    let flip: fn(&mut Vec<u8>) = |bytes| bytes[3_000] ^= 1;
    let check = |count: usize| {
        let cut: fn(&mut Vec<u8>) = |bytes| bytes.truncate(10);
        let flip_small: fn(&mut Vec<u8>) = |bytes| {
            let small = [2, 6].map(|index| entry(index, 1, 20).data);
            let at = bytes
                .windows(20)
                .position(|data| small.iter().any(|small| small == data));
            for at in at.into_iter() {
                bytes[at] ^= 1;
            }
        };
        for (part, change) in [
            (".log", flip_small),
            (".blob", flip),
            ("MANIFEST", cut),
            ("MANIFEST", |bytes| bytes[9] ^= 1),
        ] {
            let copy = killed(&directory);
            let new = Directory::new();
            damage(&copy, part, change);
            let left = copy.open_damaged();
            let new = new.open().expect("a new store");
            warren_cluster::group::salvage::copy_store(
                &left,
                &new,
                left.may_have_lost_writes(),
                &|_, _| true,
            )
            .expect("a working disk");
            assert!(
                LogStore::entries(&new, GroupId(1), 1, 0..9, usize::MAX).as_deref()
                    == Ok(&entries[..count]),
                "{part}"
            );
        }
    };
    for entry in &entries {
        let append = Write::Append {
            group: GroupId(1),
            log_generation: 1,
            entries: vec![entry.clone()],
            previous_last_index: 0,
        };
        let state = ReplicaState {
            generation: 1,
            commit: entry.index - 1,
            ..ReplicaState::default()
        };
        store
            .write(
                &[
                    append,
                    Write::ReplicaState {
                        group: GroupId(1),
                        state,
                    },
                ],
                true,
            )
            .expect("a write");
        if entry.index == 4 {
            check(4);
            flush(&store);
        }
    }
    check(8);

    drop(store);
    damage(&directory, ".blob", flip);
    let store = directory.open().expect("only a value is damaged");
    assert_eq!(store.entry(GroupId(1), 1, 1), Ok(entries.first().cloned()));
    store.upkeep.collect_all_garbage().expect("a working disk");
    let key = keys::entry_key(GroupId(1), 1, 1);
    let place = store
        .storage
        .blob_index()
        .get(&BlobKey::Entry(key))
        .expect("the entry is large");
    let value = store
        .storage
        .blob_files
        .read(place)
        .expect("a working disk");
    assert!(
        keys::decode_record(&key, &value).is_some(),
        "the entry is written anew"
    );
}

#[test]
fn opening_a_new_group_reads_no_snapshot_of_another() {
    let directory = Directory::new();
    let store = directory.open().expect("a new store");
    let chunk = Write::SnapshotChunk {
        group: GroupId(1),
        log_generation: 0,
        snapshot_index: 1,
        number: 0,
        data: vec![0; MIB].into(),
    };
    let state = Write::ReplicaState {
        group: GroupId(1),
        state: ReplicaState::default(),
    };
    store.write(&[state, chunk], true).expect("a working disk");
    store
        .storage
        .db
        .flush_cf(store.replicas_family())
        .expect("a working disk");

    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut reads = PerfContext::default();
    reads.reset();
    assert_eq!(store.replica_state(GroupId(2)), Ok(None));
    assert_eq!(store.log_generations(GroupId(2)), Ok(Vec::new()));
    assert!(reads.metric(PerfMetric::BlockReadByte) < options::TABLE_BLOCK_BYTES as u64);
    store
        .snapshot_chunk(GroupId(1), 0, 1, 0)
        .expect("a working disk");
    assert!(
        reads.metric(PerfMetric::BlockReadByte) >= MIB as u64,
        "reads are counted"
    );
}
