use std::cell::{Cell, RefCell};
use std::ffi::c_int;
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicU32, Ordering};

use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};

use super::suite::{self, append, entries, entry, remove, state};
use super::*;

mod sharing;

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
        RocksStore::open(&self.0, &identity("rabbits", "a")).map(|store| store.sharing(suite::find_bodies))
    }

    fn open_damaged(&self) -> DamagedStore {
        DamagedStore::open(&self.0, &identity("rabbits", "a"), false).expect("something is left")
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

fn identity(cluster: &str, node: &str) -> Identity {
    Identity { cluster: cluster.into(), node: node.into() }
}

fn refusal(directory: &Directory) -> Error {
    directory.open().map(|_| ()).expect_err("the directory must be refused")
}

/// Copies the store's files as they are now, which is what a restart would find if this process were killed.
fn killed(directory: &Directory) -> Directory {
    let copy = Directory::new();
    for file in std::fs::read_dir(&directory.0).expect("a readable directory") {
        let file = file.expect("a readable directory");
        std::fs::copy(file.path(), copy.0.join(file.file_name())).expect("a readable file");
    }
    copy
}

/// The names of the write-ahead logs that are not empty, oldest first.
fn logs(directory: &Directory) -> Vec<String> {
    let files = std::fs::read_dir(&directory.0).expect("a readable directory").flatten();
    let files = files.filter(|file| file.metadata().is_ok_and(|metadata| metadata.len() > 0));
    let names: BTreeSet<_> = files.map(|file| file.file_name().to_string_lossy().into_owned()).collect();
    names.into_iter().filter(|name| name.ends_with(".log")).collect()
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
fn an_entry_is_read_from_memory_until_it_is_flushed() -> Result<(), Error> {
    let directory = Directory::new();
    let store = directory.open()?;
    let entry = LogEntry { index: 1, term: 1, kind: 0, data: vec![0; BLOB_MIN as usize].into() };
    store.write(&[Write::Append { group: 1, generation: 0, entries: vec![entry.clone()], stored_last: 0 }], false)?;
    assert_eq!(store.entry_from_memory(1, 0, 1), Poll::Ready(Ok(Some(entry.clone()))));
    store.db.flush_cf(store.entries()).expect("a healthy disk");
    assert_eq!(store.entry(1, 0, 1)?, Some(entry));
    assert_eq!(store.entry_from_memory(1, 0, 1), Poll::Pending);
    Ok(())
}

#[test]
fn passes_the_store_contract_suite_when_memory_is_flushed_at_every_write() {
    struct Flushing(RocksStore);
    impl LogStore for Flushing {
        fn groups(&self) -> Result<Vec<GroupId>, Error> {
            self.0.groups()
        }
        fn state(&self, group: GroupId) -> Result<Option<ReplicaState>, Error> {
            self.0.state(group)
        }
        fn generations(&self, group: GroupId) -> Result<Vec<u32>, Error> {
            self.0.generations(group)
        }
        fn last_index(&self, group: GroupId, generation: u32) -> Result<Option<u64>, Error> {
            self.0.last_index(group, generation)
        }
        fn entries(&self, group: GroupId, gen_: u32, range: Range<u64>, max: usize) -> Result<Vec<LogEntry>, Error> {
            LogStore::entries(&self.0, group, gen_, range, max)
        }
        fn entry(&self, group: GroupId, generation: u32, index: u64) -> Result<Option<LogEntry>, Error> {
            self.0.entry(group, generation, index)
        }
        fn snapshot_chunk(&self, group: GroupId, generation: u32, at: u64, n: u32) -> Result<Option<Bytes>, Error> {
            self.0.snapshot_chunk(group, generation, at, n)
        }
        fn write(&self, writes: &[Write], sync: bool) -> Result<(), Error> {
            self.0.write(writes, sync)?;
            for family in [self.0.entries(), self.0.replicas()] {
                self.0.db.flush_cf(family).map_err(|error| self.0.read_error(&error))?;
            }
            Ok(())
        }
        fn disk_usage(&self) -> Result<u64, Error> {
            self.0.disk_usage()
        }
    }
    let directories = RefCell::new(Vec::new());
    suite::run(&|| {
        let directory = Directory::new();
        let store = directory.open().expect("a new store");
        directories.borrow_mut().push(directory);
        Box::new(Flushing(store))
    });
}

#[test]
fn every_write_survives_a_killed_process() {
    let directory = Directory::new();
    let store = directory.open().expect("a new store");
    store.write(&[append(1, 1..101, 1, 0), Write::State { group: 1, state: state(90) }], true).expect("a write");
    store.write(&[append(1, 90..96, 2, 100)], true).expect("a write");
    store.write(&[remove(1, 1, 1..50)], false).expect("a write");
    let copy = killed(&directory);
    let reopened = copy.open().expect("the killed process's store");
    let mut expected = entries(50..90, 1);
    expected.extend(entries(90..96, 2));
    assert_eq!(LogStore::entries(&reopened, 1, 1, 0..u64::MAX, usize::MAX), Ok(expected.clone()));
    assert_eq!(reopened.state(1), Ok(Some(state(90))));
    // The entries also survive a clean shutdown.
    drop(reopened);
    let again = copy.open().expect("the closed store");
    assert_eq!(LogStore::entries(&again, 1, 1, 0..u64::MAX, usize::MAX), Ok(expected));
    assert_eq!(again.groups(), Ok(vec![1]));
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
        store.write(&[append(1, index..index + 1, 1, index - 1)], index < 20 || is_synced).expect("a write");
    }
    let copy = killed(&directory);
    let path = copy.0.join(logs(&copy).pop().expect("a write-ahead log"));
    let bytes = std::fs::read(&path).expect("a readable file");
    std::fs::write(&path, &bytes[..bytes.len() - 10]).expect("a writable file");
    assert_eq!(copy.open_damaged().entry(1, 1, 19), Ok(Some(entry(19, 1, 20))));
    copy.open()?.last_index(1, 1)
}

#[test]
fn a_missing_cut_or_garbled_write_ahead_log_is_damage() {
    let directory = Directory::new();
    let store = directory.open().expect("a new store");
    for index in 1..=3 {
        let state = Write::State { group: 1, state: state(index) };
        // A flush of one family starts a new file. The old one stays, for the entries.
        store.db.flush_cf(store.replicas()).expect("a flush");
        store.write(&[append(1, index..index + 1, 1, index - 1), state], true).expect("a write");
    }
    let logs = logs(&directory);
    assert!(logs.len() >= 3, "{logs:?}");
    for (name, how) in logs.iter().flat_map(|name| ["missing", "cut", "zeros", "length", "type"].map(|how| (name, how)))
    {
        let copy = killed(&directory);
        match how {
            "missing" => std::fs::remove_file(copy.0.join(name)).expect("a writable directory"),
            "cut" => damage(&copy, name, |bytes| bytes.truncate(bytes.len() / 2)),
            "zeros" => damage(&copy, name, |bytes| bytes.fill(0)),
            "length" => damage(&copy, name, |bytes| bytes[5] ^= 0x10),
            _ => damage(&copy, name, |bytes| bytes[6] ^= 4),
        }
        assert!(refusal(&copy).is_damage(), "{name}: {how}");
        assert!(refusal(&copy).is_damage(), "the first attempt has hidden the damage");
        let left = copy.open_damaged();
        let kept = (1..=3).filter(|index| left.entry(1, 1, *index) == Ok(Some(entry(*index, 1, 20))));
        assert!(left.has_forgotten() && kept.count() >= 2, "{name}: {how}");
    }
}

#[test]
fn the_tail_of_an_earlier_log_counts_from_the_next_sync_until_it_is_flushed() -> Result<(), Error> {
    let directory = Directory::new();
    let store = directory.open()?;
    store.write(&[append(1, 1..2, 1, 0)], true)?;
    store.write(&[append(1, 2..3, 1, 1)], false)?;
    let first = logs(&directory).remove(0);
    let is_damaged_without_the_tail = || {
        let copy = killed(&directory);
        damage(&copy, &first, |bytes| bytes.truncate(bytes.len() - 1));
        let has_forgotten = copy.open_damaged().has_forgotten();
        assert_eq!(copy.open().err().map(|error| error.is_damage()), has_forgotten.then_some(true));
        has_forgotten
    };
    store.db.flush_cf(store.replicas()).expect("a flush");
    store.write(&[append(2, 1..2, 1, 0)], false)?;
    assert!(!is_damaged_without_the_tail(), "a power cut can do that");
    store.write(&[], true)?;
    assert!(is_damaged_without_the_tail());

    store.db.flush_cf(store.entries()).expect("a flush");
    drop(store);
    assert!(!logs(&directory).contains(&first) && !is_damaged_without_the_tail());
    Ok(())
}

thread_local! {
    /// The number of syncs that this thread has made.
    static SYNCS: Cell<u64> = const { Cell::new(0) };
}

#[expect(unsafe_code, reason = "this replaces the C library's function, to count RocksDB's calls")]
#[unsafe(no_mangle)]
extern "C" fn fsync(file: BorrowedFd<'_>) -> c_int {
    SYNCS.set(SYNCS.get() + 1);
    rustix::fs::fsync(file).map_or(-1, |()| 0)
}

#[expect(unsafe_code, reason = "as for `fsync`")]
#[unsafe(no_mangle)]
extern "C" fn fdatasync(file: BorrowedFd<'_>) -> c_int {
    fsync(file)
}

#[test]
fn a_write_costs_one_sync_and_a_new_log_two_more() -> Result<(), Error> {
    let directory = Directory::new();
    let store = RocksStore::open_with_memory(&directory.0, &identity("rabbits", "a"), 0)?;
    SYNCS.set(0);
    // The first memtable fills up, and its log stays until more are full.
    for index in 1..=60 {
        let entries = vec![entry(index, 1, store.memtable_bytes / 40)];
        store.write(&[Write::Append { group: 1, generation: 1, entries, stored_last: index - 1 }], true)?;
    }
    // Each log syncs the record of synced writes, and the directory. The open has synced that for the first.
    assert_eq!((logs(&directory).len(), SYNCS.get()), (2, 60 + 3));
    Ok(())
}

#[test]
fn a_corrupt_entry_is_named() {
    let directory = Directory::new();
    let store = directory.open().expect("a new store");
    store.write(&[append(4, 1..11, 1, 0), Write::State { group: 4, state: state(1) }], true).expect("a write");
    let garble = |family: &ColumnFamily, key: &[u8]| {
        let mut value = store.db.get_cf(family, key).expect("a readable store").expect("a stored value");
        value.reverse();
        store.db.put_cf(family, key, value).expect("a writable store");
    };
    garble(store.entries(), &keys::entry(4, 1, 7));
    let corrupt = Error::Corrupt { group: 4, index: 7 };
    assert_eq!(corrupt.to_string(), "entry 7 of group 4 is corrupt");
    assert_eq!(store.entry(4, 1, 7), Err(corrupt.clone()));
    assert_eq!(LogStore::entries(&store, 4, 1, 1..11, usize::MAX), Err(corrupt));
    assert_eq!(LogStore::entries(&store, 4, 1, 1..7, usize::MAX), Ok(entries(1..7, 1)));
    assert_eq!(store.entry(4, 1, 8), Ok(Some(entry(8, 1, 20))));

    garble(store.replicas(), &keys::state(4));
    assert_eq!(store.state(4).expect_err("a corrupt state").to_string(), "the replica state of group 4 is corrupt");
    let chunk =
        Write::SnapshotChunk { group: 4, generation: 1, snapshot_index: 9, number: 2, data: Bytes::from_static(b"x") };
    store.write(&[chunk], true).expect("a write");
    garble(store.replicas(), &keys::chunk(4, 1, 9, 2));
    let error = store.snapshot_chunk(4, 1, 9, 2).expect_err("a corrupt chunk");
    assert_eq!(error.to_string(), "the chunk 2 of the snapshot at 9 of group 4 is corrupt");
}

#[test]
fn a_corrupt_file_is_named() {
    let directory = Directory::new();
    let store = directory.open().expect("a new store");
    store.write(&[append(1, 1..2001, 1, 0)], true).expect("a write");
    store.db.flush_cf(store.entries()).expect("a flush");
    drop(store);
    let table = std::fs::read_dir(&directory.0)
        .expect("a readable directory")
        .map(|file| file.expect("a readable directory").path())
        .find(|path| path.extension().is_some_and(|extension| extension == "sst"))
        .expect("the flushed table");
    let mut bytes = std::fs::read(&table).expect("a readable file");
    let data = entry(100, 1, 20).data;
    let at = bytes.windows(data.len()).position(|stored| stored == data).expect("the entry is in the table");
    bytes[at] ^= 1;
    std::fs::write(&table, bytes).expect("a writable file");
    let store = directory.open().expect("a store that opens");
    let error = LogStore::entries(&store, 1, 1, 1..2001, usize::MAX).expect_err("a corrupt block");
    let name = table.file_name().expect("a file's name").to_string_lossy().into_owned();
    assert!(matches!(&error, Error::Damaged { .. }), "{error}");
    assert!(error.to_string().contains(&name) && error.to_string().contains("damaged"), "{error}");
    drop(store);
    let left = directory.open_damaged();
    assert!(!left.has_forgotten());
    assert!((1..2001).all(|index| left.entry(1, 1, index) == Ok(Some(entry(index, 1, 20)))));
    damage(&directory, ".sst", |bytes| bytes.truncate(bytes.len() - 1));
    let left = directory.open_damaged();
    assert!((1..2001).all(|index| left.entry(1, 1, index) == Ok(Some(entry(index, 1, 20)))), "without its footer");
}

#[test]
fn a_cut_manifest_costs_no_file_and_a_cut_blob_file_no_intact_entry() {
    let directory = Directory::new();
    let entries: Vec<_> = (1..=3).map(|index| entry(index, 1, 2_000)).collect();
    let append = Write::Append { group: 1, generation: 1, entries: entries.clone(), stored_last: 0 };
    directory.open().and_then(|store| store.write(&[append], true)).expect("a write");
    drop(directory.open().expect("it flushes its write-ahead log"));
    let find = |part: &str| {
        let mut files = std::fs::read_dir(&directory.0).expect("a readable directory").flatten();
        files.find(|file| file.file_name().to_string_lossy().contains(part)).expect("the file is there").path()
    };
    let cut = |path: PathBuf| {
        let bytes = std::fs::read(&path).expect("a readable file");
        std::fs::write(&path, &bytes[..bytes.len() - 10]).expect("a writable file");
    };
    cut(find(".blob"));
    assert_eq!(directory.open_damaged().entry(1, 1, 3), Ok(entries.last().cloned()));
    cut(find("MANIFEST-"));
    assert!(refusal(&directory).is_damage() && find(".blob").exists());
}

/// Applies `change` to each file whose name has `part`.
fn damage(directory: &Directory, part: &str, change: fn(&mut Vec<u8>)) {
    for file in std::fs::read_dir(&directory.0).expect("a readable directory").flatten() {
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
    let entries: Vec<_> = (1..=8).map(|index| entry(index, 1, if index % 2 == 0 { 20 } else { 5_000 })).collect();
    let flip: fn(&mut Vec<u8>) = |bytes| bytes[3_000] ^= 1;
    let check = |count: usize| {
        let cut: fn(&mut Vec<u8>) = |bytes| bytes.truncate(10);
        for (part, change) in [(".log", flip), (".blob", flip), ("MANIFEST", cut), ("MANIFEST", |bytes| bytes[9] ^= 1)]
        {
            let (copy, new) = (killed(&directory), Directory::new());
            damage(&copy, part, change);
            let (left, new) = (copy.open_damaged(), new.open().expect("a new store"));
            warren_cluster::group::salvage::copy(&left, &new, left.has_forgotten()).expect("a working disk");
            assert!(LogStore::entries(&new, 1, 1, 0..9, usize::MAX).as_deref() == Ok(&entries[..count]), "{part}");
        }
    };
    for entry in &entries {
        let append = Write::Append { group: 1, generation: 1, entries: vec![entry.clone()], stored_last: 0 };
        let state = ReplicaState { generation: 1, commit: entry.index - 1, ..ReplicaState::default() };
        store.write(&[append, Write::State { group: 1, state }], true).expect("a write");
        if entry.index == 4 {
            check(4);
            [store.entries(), store.replicas()].into_iter().try_for_each(|f| store.db.flush_cf(f)).expect("a flush");
        }
    }
    check(8);

    drop(store);
    damage(&directory, ".blob", flip);
    let store = directory.open().expect("only a value is damaged");
    assert_eq!(store.entry(1, 1, 1), Ok(entries.first().cloned()));
    assert!(store.read_entry(1, 1, 1, &ReadOptions::default(), &|_, _| Ok(())).is_ok(), "the entry is written anew");
}

#[test]
fn another_owner_is_refused() {
    let directory = Directory::new();
    drop(directory.open().expect("a new store"));
    drop(directory.open().expect("the same owner"));
    for other in [identity("rabbits", "b"), identity("hares", "a")] {
        let error = RocksStore::open(&directory.0, &other).map(|_| ()).expect_err("another owner");
        let expected = other.clone();
        assert_eq!(
            error,
            Error::WrongIdentity { path: directory.0.clone(), found: identity("rabbits", "a"), expected }
        );
        assert!(error.to_string().contains(r#"belongs to node "a" of cluster "rabbits""#), "{error}");
    }
}

#[test]
fn an_open_store_is_refused() {
    let directory = Directory::new();
    let store = directory.open().expect("a new store");
    assert_eq!(refusal(&directory), Error::Locked { path: directory.0.clone() });
    drop(store);
    drop(directory.open().expect("the lock goes with the store"));
}

#[test]
fn the_format_of_unreleased_builds_is_refused() {
    let directory = Directory::new();
    let mut options = database_options(false);
    options.set_track_and_verify_wals_in_manifest(true);
    let db = DB::open_cf_descriptors(&options, &directory.0, families(ENTRIES_BUFFER)).expect("a new database");
    let mut record = encode_identity(&identity("rabbits", "a"));
    record[0] = 1;
    db.put(keys::IDENTITY, keys::encode_record(&keys::IDENTITY, &record)).expect("a write");
    // This leaves a write-ahead log that the manifest tracks, as those builds did.
    db.put_cf(super::entries(&db), b"a", b"b").and_then(|()| db.flush()).expect("a flush");
    drop(db);
    let expected = Error::OlderFormat { path: directory.0.clone(), found: 1 };
    assert_eq!(DamagedStore::open(&directory.0, &identity("rabbits", "a"), false).err().as_ref(), Some(&expected));
    assert_eq!(refusal(&directory), expected);
}

#[test]
fn a_later_format_is_refused() {
    let directory = Directory::new();
    let store = directory.open().expect("a new store");
    let mut record = encode_identity(&identity("rabbits", "a"));
    record[0] = 99;
    record.extend_from_slice(b"something new");
    store.db.put(keys::IDENTITY, keys::encode_record(&keys::IDENTITY, &record)).expect("a write");
    drop(store);
    let expected = Error::NewerFormat { path: directory.0.clone(), found: 99, supported: FORMAT_VERSION };
    assert_eq!(refusal(&directory), expected);
}

#[test]
fn a_corrupt_identity_is_refused() {
    let directory = Directory::new();
    let store = directory.open().expect("a new store");
    store.db.put(keys::IDENTITY, b"nonsense").expect("a write");
    drop(store);
    assert!(matches!(refusal(&directory), Error::Damaged { reason, .. } if reason == "its identity is corrupt"));
}

#[test]
fn a_directory_that_is_not_a_store_is_refused() {
    let directory = Directory::new();
    directory.file("notes.txt", b"mine");
    let error = refusal(&directory);
    assert_eq!(error, Error::Foreign { path: directory.0.clone(), reason: "it holds notes.txt".into() });
    assert_eq!(std::fs::read_dir(&directory.0).expect("a readable directory").count(), 1, "it is left as it was");

    let directory = Directory::new();
    let mut options = Options::default();
    options.create_if_missing(true);
    let other = DB::open(&options, &directory.0).expect("a new database");
    other.put(b"a", b"b").expect("a write");
    drop(other);
    assert!(matches!(refusal(&directory), Error::Foreign { reason, .. } if reason.contains("without Warren's mark")));

    let directory = Directory::new();
    options.create_missing_column_families(true);
    drop(DB::open_cf(&options, &directory.0, ["default", "photos"]).expect("a new database"));
    assert!(matches!(refusal(&directory), Error::Foreign { reason, .. } if reason.contains("photos")));
}

#[test]
fn a_first_opening_that_was_cut_short_is_finished() {
    let directory = Directory::new();
    for name in ["LOG", "LOCK", "IDENTITY", "MANIFEST-000001", "000001.dbtmp"] {
        directory.file(name, b"");
    }
    std::fs::create_dir(directory.0.join("lost+found")).expect("a writable directory");
    drop(directory.open().expect("a new store"));
    drop(directory.open().expect("the same store"));
}

#[test]
fn a_store_without_its_manifest_is_damaged() {
    let directory = Directory::new();
    let store = directory.open().expect("a new store");
    store.write(&[append(1, 1..10, 1, 0)], true).expect("a write");
    drop(store);
    std::fs::remove_file(directory.0.join("CURRENT")).expect("a writable directory");
    assert!(matches!(refusal(&directory), Error::Damaged { .. }));

    directory.file("CURRENT", b"MANIFEST-999999\n");
    assert!(matches!(refusal(&directory), Error::Damaged { .. }));
}

#[test]
fn an_unusable_directory_is_named() {
    let directory = Directory::new();
    directory.file("file", b"");
    let path = directory.0.join("file/below");
    let error = RocksStore::open(&path, &identity("rabbits", "a")).map(|_| ()).expect_err("a file is in the way");
    assert!(matches!(&error, Error::Unusable { path: named, .. } if *named == path), "{error}");
    // Not writable, even for root.
    let error = RocksStore::open("/proc/self/warren", &identity("rabbits", "a")).map(|_| ()).expect_err("no directory");
    assert!(matches!(error, Error::Unusable { .. }), "{error}");
}

#[test]
fn the_direct_io_probe_leaves_no_file() {
    let directory = Directory::new();
    directory.file("beside", b"");
    let _depends_on_the_machine = supports_direct_io(&directory.0);
    let left = std::fs::read_dir(&directory.0).expect("a directory");
    assert_eq!(left.count(), 1);
    assert!(!supports_direct_io(&directory.0.join("missing")));
    assert!(!supports_direct_io(Path::new("/proc/self")));
}

#[test]
fn opening_a_new_group_reads_no_snapshot_of_another() {
    let directory = Directory::new();
    let store = directory.open().expect("a new store");
    let chunk =
        Write::SnapshotChunk { group: 1, generation: 0, snapshot_index: 1, number: 0, data: vec![0; MIB].into() };
    let state = Write::State { group: 1, state: ReplicaState::default() };
    store.write(&[state, chunk], true).expect("a working disk");
    store.db.flush_cf(store.replicas()).expect("a working disk");

    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut reads = PerfContext::default();
    reads.reset();
    assert_eq!(store.state(2), Ok(None));
    assert_eq!(store.generations(2), Ok(Vec::new()));
    assert!(reads.metric(PerfMetric::BlockReadByte) < BLOCK as u64);
    store.snapshot_chunk(1, 0, 1, 0).expect("a working disk");
    assert!(reads.metric(PerfMetric::BlockReadByte) >= MIB as u64, "reads are counted");
}
