use bytes::Bytes;

use super::*;
use crate::suite::remove;
use crate::tests::{Directory, append_one};
use crate::{GroupId, LogEntry, LogStore, RocksStore, StoreSizes, Write};

const SIZES: StoreSizes = StoreSizes {
    blob_file_bytes: MIB,
    ..StoreSizes::MAX
};
/// The lengths of entries that lie in RocksDB, and in blob files.
const LENS: [usize; 2] = [500, 16 << 10];
const GROUPS: u64 = 10;
const BYTES: u64 = 20 * MIB;

/// Appends entries of [`BYTES`] together to all groups in turns. Returns the last index.
fn fill(store: &RocksStore, len: usize) -> u64 {
    let data = Bytes::from(vec![7; len]);
    let last = BYTES / GROUPS / len as u64;
    for index in 1..=last {
        let append = |group| {
            append_one(
                group,
                LogEntry {
                    index,
                    term: 1,
                    kind: 0,
                    data: data.clone(),
                },
            )
        };
        store
            .write(&Vec::from_iter((0..GROUPS).map(GroupId).map(append)), false)
            .expect("a write");
    }
    store
        .storage
        .db
        .flush_cf(store.entries_family())
        .expect("a flush");
    last
}

fn stored(store: &RocksStore) -> u64 {
    let files = store
        .storage
        .blob_files
        .list_file_lens()
        .unwrap_or_else(|_| [(0, u64::MAX / 2)].into());
    int_property(
        &store.storage.db,
        store.entries_family(),
        "rocksdb.total-sst-files-size",
    ) + files.values().sum::<u64>()
}

/// Calls `sweep` until at most `most` bytes are stored. RocksDB's automatic compactions run
/// concurrently.
fn settles_at(store: &RocksStore, most: u64, sweep: fn(&Upkeep) -> Result<(), Error>) {
    for _ in 0..6000 {
        sweep(&store.upkeep).expect("upkeep");
        if stored(store) <= most {
            return;
        }
        // Polling without a pause would keep taking the database's lock, which the compaction needs
        // too.
        std::thread::park_timeout(Duration::from_millis(10));
    }
    panic!("{} bytes are stored, {most} were expected", stored(store));
}

#[test]
fn space_comes_back_in_proportion_to_what_has_gone() {
    for len in LENS {
        let directory = Directory::new();
        let store = directory.open_with(SIZES).expect("a new store");
        let last = fill(&store, len);
        let full = stored(&store);
        assert!(full >= BYTES);
        for (groups, left) in [(0..3, 7), (3..6, 4), (6..9, 1)] {
            store
                .write(
                    &Vec::from_iter(groups.map(|group| remove(GroupId(group), 1, 1..last + 1))),
                    false,
                )
                .expect("a write");
            settles_at(
                &store,
                full * left / GROUPS + MIB,
                Upkeep::reclaim_all_space,
            );
        }
        let kept = LogStore::entries(&store, GroupId(9), 1, 0..u64::MAX, usize::MAX)
            .expect("a readable store");
        assert_eq!(kept.len() as u64, last);
    }
}

#[test]
fn the_thread_frees_dropped_groups_after_a_crash() {
    for len in LENS {
        let directory = Directory::new();
        let store = directory.open_with(SIZES).expect("a new store");
        fill(&store, len);
        store
            .write(
                &Vec::from_iter((1..GROUPS).map(|group| Write::DropGroup {
                    group: GroupId(group),
                })),
                true,
            )
            .expect("a write");
        drop(store);
        let mut store = directory.open_with(SIZES).expect("the same store");
        store.upkeep.start().expect("a thread");
        settles_at(&store, BYTES / GROUPS + MIB, |_| Ok(()));
    }
}

#[test]
fn a_copy_that_has_failed_is_not_tried_again_until_its_file_changes() -> Result<(), Error> {
    let directory = Directory::new();
    let store = directory.open_with(SIZES)?;
    let last = fill(&store, LENS[1]);
    let store = (drop(store), directory.open_with(SIZES)?).1;
    store.write(
        &Vec::from_iter((2..GROUPS).map(|group| Write::DropGroup {
            group: GroupId(group),
        })),
        false,
    )?;
    // This file opens, and fails to read.
    let unreadable = store.storage.blob_files.path(2);
    std::fs::remove_file(&unreadable)
        .and_then(|()| std::os::unix::fs::symlink("/proc/self/mem", &unreadable))
        .expect("a link");
    let mut collector = GarbageCollector::default();
    assert!((0..100).any(|_| collector.collect_step(
        &store.storage,
        StoreActivity::Quiet,
        DiskPressure::None
    ) == Ok(StepOutcome::NothingToCopy)));
    assert!(stored(&store) < 2 * BYTES / GROUPS + 2 * MIB && unreadable.is_symlink());
    store.write(&[remove(GroupId(1), 1, 1..2)], false)?;
    assert_eq!(
        collector.collect_step(&store.storage, StoreActivity::Quiet, DiskPressure::None),
        Ok(StepOutcome::CopyAttempted)
    );
    store.write(
        &[0, 1].map(|group| remove(GroupId(group), 1, 1..last + 1)),
        false,
    )?;
    assert!(
        collector
            .collect_step(&store.storage, StoreActivity::Quiet, DiskPressure::None)
            .is_ok()
            && !unreadable.is_symlink()
    );
    Ok(())
}

#[test]
fn replaced_snapshots_give_their_disk_back() {
    let directory = Directory::new();
    let store = directory.open().expect("a new store");
    for snapshot_index in 1..40 {
        let chunk = |number| Write::SnapshotChunk {
            group: GroupId(1),
            log_generation: 1,
            snapshot_index,
            number,
            data: Bytes::from(vec![7; MIB as usize]),
        };
        let writes = [
            chunk(0),
            chunk(1),
            Write::RemoveSnapshot {
                group: GroupId(1),
                log_generation: 1,
                snapshot_index: snapshot_index - 1,
            },
        ];
        store.write(&writes, false).expect("a write");
        store.upkeep.reclaim_all_space().expect("upkeep");
        let size = int_property(
            &store.storage.db,
            store.replicas_family(),
            "rocksdb.total-sst-files-size",
        );
        assert!(
            size < 64 * MIB,
            "{size} bytes after snapshot {snapshot_index}"
        );
    }
    assert_eq!(store.snapshot_chunk(GroupId(1), 1, 38, 0), Ok(None));
    assert!(
        store
            .snapshot_chunk(GroupId(1), 1, 39, 1)
            .expect("a readable store")
            .is_some()
    );
}
