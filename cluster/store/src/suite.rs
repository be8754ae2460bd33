//! The contract tests for every store: one function for each guarantee of [`LogStore`]. They run
//! against the store in memory too, which the simulation uses.

use std::ops::Range;
use warren_cluster::log::bodies::{SHARED_BODY_BYTES_MIN, SharedBodyName};

use bytes::Bytes;
use warren_cluster::GroupId;
use warren_cluster::log::memory::MemoryStore;
use warren_cluster::log::*;

/// Creates an empty store.
pub(crate) type Make<'a> = &'a dyn Fn() -> Box<dyn LogStore>;

type Check = fn(&dyn LogStore);

/// Runs every check, each on an empty store.
pub(crate) fn run(make: Make<'_>) {
    let checks: [(&str, Check); 12] = [
        ("empty", empty),
        ("round_trip", round_trip),
        ("conflicting_tail", conflicting_tail),
        ("removal", removal),
        ("removal_of_wide_ranges", removal_of_wide_ranges),
        ("reads_are_bounded", reads_are_bounded),
        ("slices", slices),
        ("groups_are_apart", groups_are_apart),
        ("snapshots", snapshots),
        ("generations", generations),
        ("drops_reach_no_further", drops_reach_no_further),
        ("order_within_a_list", order_within_a_list),
    ];
    for (name, check) in checks {
        eprintln!("{name}");
        check(&*make());
    }
    against_model(make);
}

/// Names a slice of the entry at `index`, which is read with the entry's first byte.
pub(crate) fn slice_id(index: u64, range: Range<usize>) -> SliceId {
    SliceId {
        index,
        header_len: 1,
        start: range.start,
        len: range.len(),
    }
}

fn slices(store: &dyn LogStore) {
    let group = GroupId(1);
    let entries = vec![
        entry(1, 1, 300),
        entry(2, 1, 5_000),
        entry(3, 1, 100_000),
        holder(4, 1, &[7, 8, 9]),
    ];
    let append = Write::Append {
        group,
        log_generation: 1,
        entries: entries.clone(),
        previous_last_index: 0,
    };
    store.write(&[append], true).expect("a healthy store");

    let second_body = BODY_LEN + 3..2 * BODY_LEN + 3;
    let ids = [
        slice_id(1, 10..300),
        slice_id(2, 1_000..1_100),
        slice_id(3, 0..100_000),
        slice_id(3, 1_011..2_035),
        slice_id(3, 50_000..50_000),
        slice_id(3, 99_999..100_000),
        slice_id(4, second_body.clone()),
        slice_id(4, second_body.end..second_body.end + 2),
    ];
    for id in ids {
        let expected = entries[id.index as usize - 1].slice(id);
        assert!(expected.is_some(), "{id:?}");
        assert_eq!(store.entry_slice(group, 1, id), expected, "{id:?}");
    }
    for beyond in [
        slice_id(1, 10..301),
        slice_id(3, 0..100_001),
        slice_id(5, 0..1),
    ] {
        assert_eq!(store.entry_slice(group, 1, beyond), None, "{beyond:?}");
    }
}

/// A deterministic test entry.
pub(crate) fn entry(index: u64, term: u64, len: usize) -> LogEntry {
    let seed = index.wrapping_mul(31).wrapping_add(term);
    let data = (0..len as u64)
        .map(|at| (seed + at) as u8)
        .collect::<Vec<_>>();
    LogEntry {
        index,
        term,
        kind: (term % 3) as u8,
        data: data.into(),
    }
}

/// The length of the bodies of [`holder`].
pub(crate) const BODY_LEN: usize = SHARED_BODY_BYTES_MIN;
const HOLDER_KIND: u8 = 200;

/// A test entry with a shared body for each of `fillers`, and a byte of its own before and after
/// each.
pub(crate) fn holder(index: u64, term: u64, fillers: &[u8]) -> LogEntry {
    let parts = fillers
        .iter()
        .map(|filler| [&[index as u8][..], &[*filler; BODY_LEN], &[term as u8]].concat());
    LogEntry {
        index,
        term,
        kind: HOLDER_KIND,
        data: parts.collect::<Vec<_>>().concat().into(),
    }
}

/// Finds the bodies of [`holder`], which all get the same name, as after a fault. Other entries
/// have an unnamed body of 990 bytes after every 10.
pub(crate) fn find_bodies(
    _: GroupId,
    entry: &LogEntry,
    found: &mut dyn FnMut(Range<usize>, Option<SharedBodyName>),
) {
    let len = entry.data.len();
    let name = Some([0; size_of::<SharedBodyName>()]);
    match entry.kind {
        HOLDER_KIND => (1..len)
            .step_by(BODY_LEN + 2)
            .for_each(|start| found(start..start + BODY_LEN, name)),
        _ => (10..len)
            .step_by(1_000)
            .for_each(|start| found(start..len.min(start + 990), None)),
    }
}

/// Test entries of one term.
pub(crate) fn entries(range: Range<u64>, term: u64) -> Vec<LogEntry> {
    range.map(|index| entry(index, term, 20)).collect()
}

/// An append of [`entries`] to generation 1.
pub(crate) fn append(
    group: GroupId,
    range: Range<u64>,
    term: u64,
    previous_last_index: u64,
) -> Write {
    Write::Append {
        group,
        log_generation: 1,
        entries: entries(range, term),
        previous_last_index,
    }
}

/// A removal of one range.
pub(crate) fn remove(group: GroupId, log_generation: u32, range: Range<u64>) -> Write {
    Write::RemoveEntries {
        group,
        log_generation,
        ranges: std::iter::once(range).collect(),
    }
}

/// A test state with the given commit index.
pub(crate) fn state(commit: u64) -> ReplicaState {
    ReplicaState {
        term: 7,
        vote: 2,
        commit,
        voters: vec![1, 2, 3],
        generation: 1,
        ..ReplicaState::default()
    }
}

fn indexes(store: &dyn LogStore, group: GroupId, generation: u32) -> Vec<u64> {
    let all = store
        .entries(group, generation, 0..u64::MAX, usize::MAX)
        .expect("a readable store");
    all.iter().map(|entry| entry.index).collect()
}

fn write(store: &dyn LogStore, writes: &[Write]) {
    store.write(writes, false).expect("a writable store");
}

fn empty(store: &dyn LogStore) {
    assert_eq!(store.groups(), Ok(vec![]));
    assert_eq!(store.replica_state(GroupId(1)), Ok(None));
    assert_eq!(store.last_index(GroupId(1), 1), Ok(None));
    assert_eq!(store.entries(GroupId(1), 1, 0..u64::MAX, 100), Ok(vec![]));
    assert_eq!(store.entry(GroupId(1), 1, 1), Ok(None));
    assert_eq!(store.snapshot_chunk(GroupId(1), 1, 1, 0), Ok(None));
    assert_eq!(store.write(&[], false), Ok(()));
    assert_eq!(store.write(&[], true), Ok(()));
    store.disk_usage_bytes().expect("a readable directory");
}

fn round_trip(store: &dyn LogStore) {
    let log = vec![entry(1, 1, 0), entry(2, 1, 1), entry(3, 2, 100_000)];
    let writes = [
        Write::Append {
            group: GroupId(5),
            log_generation: 1,
            entries: log.clone(),
            previous_last_index: 0,
        },
        Write::ReplicaState {
            group: GroupId(5),
            state: state(3),
        },
    ];
    store.write(&writes, true).expect("a writable store");
    assert_eq!(store.groups(), Ok(vec![GroupId(5)]));
    assert_eq!(store.replica_state(GroupId(5)), Ok(Some(state(3))));
    assert_eq!(store.last_index(GroupId(5), 1), Ok(Some(3)));
    assert_eq!(
        store.entries(GroupId(5), 1, 1..4, usize::MAX),
        Ok(log.clone())
    );
    assert_eq!(store.entry(GroupId(5), 1, 3), Ok(Some(log[2].clone())));
    write(
        store,
        &[Write::ReplicaState {
            group: GroupId(5),
            state: state(4),
        }],
    );
    assert_eq!(store.replica_state(GroupId(5)), Ok(Some(state(4))));
    // An empty append does nothing, whatever its `previous_last_index`.
    write(
        store,
        &[Write::Append {
            group: GroupId(5),
            log_generation: 1,
            entries: vec![],
            previous_last_index: 3,
        }],
    );
    assert_eq!(indexes(store, GroupId(5), 1), [1, 2, 3]);
}

fn conflicting_tail(store: &dyn LogStore) {
    write(store, &[append(GroupId(1), 1..11, 1, 0)]);
    write(store, &[append(GroupId(1), 4..6, 2, 10)]);
    let mut expected = entries(1..4, 1);
    expected.extend(entries(4..6, 2));
    assert_eq!(
        store.entries(GroupId(1), 1, 0..100, usize::MAX),
        Ok(expected)
    );
    assert_eq!(store.last_index(GroupId(1), 1), Ok(Some(5)));
    // Overwrite entries repeatedly, then remove them: no old version may reappear.
    for term in 3..9 {
        write(
            store,
            &[append(
                GroupId(1),
                4..8,
                term,
                if term == 3 { 5 } else { 7 },
            )],
        );
    }
    assert_eq!(store.entry(GroupId(1), 1, 7), Ok(Some(entry(7, 8, 20))));
    write(store, &[remove(GroupId(1), 1, 1..8)]);
    assert_eq!(indexes(store, GroupId(1), 1), [0; 0]);
    // A `previous_last_index` that is too high is harmless.
    write(store, &[append(GroupId(1), 8..10, 9, 300)]);
    assert_eq!(indexes(store, GroupId(1), 1), [8, 9]);
}

fn removal(store: &dyn LogStore) {
    write(store, &[append(GroupId(1), 1..21, 1, 0)]);
    #[expect(
        clippy::reversed_empty_ranges,
        reason = "an empty range is what is tried"
    )]
    let ranges = vec![1..5, 7..8, 9..9, 12..10, 30..40, 18..19];
    write(
        store,
        &[Write::RemoveEntries {
            group: GroupId(1),
            log_generation: 1,
            ranges,
        }],
    );
    assert_eq!(
        indexes(store, GroupId(1), 1),
        [5, 6, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 19, 20]
    );
    assert_eq!(store.entry(GroupId(1), 1, 7), Ok(None));
    assert_eq!(store.entry(GroupId(1), 1, 8), Ok(Some(entry(8, 1, 20))));
    // Removal is idempotent.
    write(
        store,
        &[Write::RemoveEntries {
            group: GroupId(1),
            log_generation: 1,
            ranges: vec![1..6, 7..8],
        }],
    );
    assert_eq!(
        store.entries(GroupId(1), 1, 0..9, usize::MAX),
        Ok(vec![entry(6, 1, 20), entry(8, 1, 20)])
    );
    assert_eq!(store.last_index(GroupId(1), 1), Ok(Some(20)));
    write(store, &[remove(GroupId(1), 1, 20..21)]);
    assert_eq!(store.last_index(GroupId(1), 1), Ok(Some(19)));
}

fn removal_of_wide_ranges(store: &dyn LogStore) {
    for start in (1..10_001).step_by(1000) {
        write(
            store,
            &[append(GroupId(1), start..start + 1000, 1, start - 1)],
        );
    }
    write(
        store,
        &[Write::RemoveEntries {
            group: GroupId(1),
            log_generation: 1,
            ranges: vec![1..5000, 5001..9999],
        }],
    );
    assert_eq!(indexes(store, GroupId(1), 1), [5000, 9999, 10_000]);
    assert_eq!(store.entry(GroupId(1), 1, 4999), Ok(None));
    assert_eq!(
        store.entry(GroupId(1), 1, 5000),
        Ok(Some(entry(5000, 1, 20)))
    );
    // The indexes can be reused, as when a log is truncated and grows again.
    write(store, &[append(GroupId(1), 4000..4010, 2, 10_000)]);
    assert_eq!(
        indexes(store, GroupId(1), 1),
        (4000..4010).collect::<Vec<_>>()
    );
    write(store, &[remove(GroupId(1), 1, 4000..4005)]);
    assert_eq!(
        indexes(store, GroupId(1), 1),
        (4005..4010).collect::<Vec<_>>()
    );
}

fn reads_are_bounded(store: &dyn LogStore) {
    write(store, &[append(GroupId(1), 1..11, 1, 0)]);
    let read = |range: Range<u64>, bytes_max| {
        let found = store
            .entries(GroupId(1), 1, range, bytes_max)
            .expect("a readable store");
        found.iter().map(|entry| entry.index).collect::<Vec<_>>()
    };
    assert_eq!(read(3..6, usize::MAX), [3, 4, 5]);
    assert_eq!(read(3..6, 40), [3, 4]);
    assert_eq!(read(3..6, 59), [3, 4]);
    assert_eq!(read(3..6, 60), [3, 4, 5]);
    assert_eq!(read(3..6, 0), [3]);
    assert_eq!(read(3..3, 100), [0; 0]);
    assert_eq!(read(11..u64::MAX, 100), [0; 0]);
    assert_eq!(read(10..u64::MAX, 100), [10]);
}

fn groups_are_apart(store: &dyn LogStore) {
    let groups = [1, 2, 255, 256, 1 << 32, u64::MAX];
    for group in groups {
        write(
            store,
            &[
                append(GroupId(group), 1..4, group, 0),
                Write::ReplicaState {
                    group: GroupId(group),
                    state: state(group),
                },
            ],
        );
    }
    assert_eq!(store.groups(), Ok(GroupId::from_numbers(&groups)));
    write(store, &[append(GroupId(256), 4..5, 1, 3)]);
    for group in groups {
        assert_eq!(store.replica_state(GroupId(group)), Ok(Some(state(group))));
        assert_eq!(
            store.last_index(GroupId(group), 1),
            Ok(Some(if group == 256 { 4 } else { 3 }))
        );
        assert_eq!(
            store.entry(GroupId(group), 1, 2),
            Ok(Some(entry(2, group, 20)))
        );
    }
    assert_eq!(store.last_index(GroupId(3), 1), Ok(None));
}

fn snapshots(store: &dyn LogStore) {
    let chunk = |snapshot_index, number, text: &'static str| Write::SnapshotChunk {
        group: GroupId(1),
        log_generation: 1,
        snapshot_index,
        number,
        data: Bytes::from_static(text.as_bytes()),
    };
    write(
        store,
        &[
            chunk(10, 0, "old"),
            chunk(10, 1, "older"),
            chunk(20, 0, "new"),
            chunk(20, 1, ""),
        ],
    );
    assert_eq!(
        store.snapshot_chunk(GroupId(1), 1, 10, 1),
        Ok(Some(Bytes::from_static(b"older")))
    );
    write(
        store,
        &[
            Write::RemoveSnapshot {
                group: GroupId(1),
                log_generation: 1,
                snapshot_index: 10,
            },
            chunk(20, 1, "other"),
        ],
    );
    assert_eq!(store.snapshot_chunk(GroupId(1), 1, 10, 0), Ok(None));
    assert_eq!(store.snapshot_chunk(GroupId(1), 1, 10, 1), Ok(None));
    assert_eq!(
        store.snapshot_chunk(GroupId(1), 1, 20, 0),
        Ok(Some(Bytes::from_static(b"new")))
    );
    assert_eq!(
        store.snapshot_chunk(GroupId(1), 1, 20, 1),
        Ok(Some(Bytes::from_static(b"other")))
    );
    assert_eq!(store.snapshot_chunk(GroupId(1), 2, 20, 0), Ok(None));
    assert_eq!(store.snapshot_chunk(GroupId(1), 1, 20, 2), Ok(None));
    // The same snapshot may be stored again after it was removed.
    write(store, &[chunk(10, 0, "again")]);
    assert_eq!(
        store.snapshot_chunk(GroupId(1), 1, 10, 0),
        Ok(Some(Bytes::from_static(b"again")))
    );
    assert_eq!(store.snapshot_chunk(GroupId(1), 1, 10, 1), Ok(None));
}

fn generations(store: &dyn LogStore) {
    let staged = |first: u64, previous_last_index| Write::Append {
        group: GroupId(1),
        log_generation: 2,
        entries: entries(first..first + 2, 5),
        previous_last_index,
    };
    let chunk = Write::SnapshotChunk {
        group: GroupId(1),
        log_generation: 2,
        snapshot_index: 50,
        number: 0,
        data: Bytes::from_static(b"state"),
    };
    write(
        store,
        &[
            append(GroupId(1), 1..11, 1, 0),
            Write::ReplicaState {
                group: GroupId(1),
                state: state(1),
            },
        ],
    );
    assert_eq!(store.log_generations(GroupId(1)), Ok(vec![1]));
    assert_eq!(store.log_generations(GroupId(0)), Ok(vec![]));
    assert_eq!(store.log_generations(GroupId(2)), Ok(vec![]));
    // An aborted transfer, then another one with the same generation.
    write(store, &[staged(3, 0), staged(8, 4), chunk.clone()]);
    assert_eq!(store.log_generations(GroupId(1)), Ok(vec![1, 2]));
    assert_eq!(indexes(store, GroupId(1), 2), [3, 4, 8, 9]);
    assert_eq!(indexes(store, GroupId(1), 1), (1..11).collect::<Vec<_>>());
    write(
        store,
        &[Write::DropLogGeneration {
            group: GroupId(1),
            log_generation: 2,
        }],
    );
    assert_eq!(indexes(store, GroupId(1), 2), [0; 0]);
    assert_eq!(store.snapshot_chunk(GroupId(1), 2, 50, 0), Ok(None));
    assert_eq!(store.log_generations(GroupId(1)), Ok(vec![1]));
    let elsewhere = Write::SnapshotChunk {
        group: GroupId::MAX,
        log_generation: u32::MAX,
        snapshot_index: 1,
        number: 0,
        data: Bytes::from_static(b"state"),
    };
    write(store, &[staged(8, 0), chunk, elsewhere]);
    assert_eq!(store.log_generations(GroupId(u64::MAX)), Ok(vec![u32::MAX]));
    write(
        store,
        &[
            Write::DropLogGeneration {
                group: GroupId(1),
                log_generation: 1,
            },
            Write::ReplicaState {
                group: GroupId(1),
                state: state(9),
            },
        ],
    );
    assert_eq!(indexes(store, GroupId(1), 1), [0; 0]);
    assert_eq!(indexes(store, GroupId(1), 2), [8, 9]);
    assert_eq!(store.replica_state(GroupId(1)), Ok(Some(state(9))));
    assert_eq!(
        store.snapshot_chunk(GroupId(1), 2, 50, 0),
        Ok(Some(Bytes::from_static(b"state")))
    );
    write(store, &[remove(GroupId(1), 2, 8..9)]);
    assert_eq!(indexes(store, GroupId(1), 2), [9]);
}

fn drops_reach_no_further(store: &dyn LogStore) {
    let groups = [6, 7, 8, u64::MAX];
    for group in groups {
        let chunk = Write::SnapshotChunk {
            group: GroupId(group),
            log_generation: 1,
            snapshot_index: 2,
            number: 0,
            data: Bytes::new(),
        };
        write(
            store,
            &[
                append(GroupId(group), 1..4, 1, 0),
                Write::ReplicaState {
                    group: GroupId(group),
                    state: state(1),
                },
                chunk,
            ],
        );
    }
    for (dropped, left) in [(7, vec![6, 8, u64::MAX]), (u64::MAX, vec![6, 8])] {
        write(
            store,
            &[Write::DropGroup {
                group: GroupId(dropped),
            }],
        );
        assert_eq!(store.groups(), Ok(GroupId::from_numbers(&left)));
        assert_eq!(store.replica_state(GroupId(dropped)), Ok(None));
        assert_eq!(store.last_index(GroupId(dropped), 1), Ok(None));
        assert_eq!(store.snapshot_chunk(GroupId(dropped), 1, 2, 0), Ok(None));
        for group in left {
            assert_eq!(store.last_index(GroupId(group), 1), Ok(Some(3)));
            assert_eq!(
                store.snapshot_chunk(GroupId(group), 1, 2, 0),
                Ok(Some(Bytes::new()))
            );
        }
    }
}

fn order_within_a_list(store: &dyn LogStore) {
    write(
        store,
        &[
            append(GroupId(1), 1..6, 1, 0),
            remove(GroupId(1), 1, 1..3),
            append(GroupId(1), 3..5, 2, 5),
            Write::ReplicaState {
                group: GroupId(1),
                state: state(1),
            },
            Write::ReplicaState {
                group: GroupId(1),
                state: state(2),
            },
            append(GroupId(2), 1..3, 1, 0),
            Write::ReplicaState {
                group: GroupId(2),
                state: state(1),
            },
            Write::DropGroup { group: GroupId(2) },
        ],
    );
    assert_eq!(
        store.entries(GroupId(1), 1, 0..10, usize::MAX),
        Ok(entries(3..5, 2))
    );
    assert_eq!(store.replica_state(GroupId(1)), Ok(Some(state(2))));
    assert_eq!(store.groups(), Ok(vec![GroupId(1)]));
    assert_eq!(store.last_index(GroupId(2), 1), Ok(None));
}

/// Randomly appends to, truncates, compacts and drops logs, and compares the store with a model
/// after every write.
fn against_model(make: Make<'_>) {
    use proptest::prelude::*;
    use proptest::test_runner::{Config, TestRunner};
    use std::collections::BTreeMap;

    #[derive(Clone, Debug)]
    enum Step {
        Append {
            first_back: u64,
            count: u64,
            slack: u64,
        },
        Remove {
            from: u64,
            len: u64,
        },
        Drop {
            group: bool,
        },
    }
    let step = prop_oneof![
        5 => (0..6_u64, 1..30_u64, 0..3_u64).prop_map(|(first_back, count, slack)| Step::Append { first_back, count, slack }),
        4 => (0..80_u64, 0..2500_u64).prop_map(|(from, len)| Step::Remove { from, len: len / if len < 2000 { 100 } else { 1 } }),
        1 => any::<bool>().prop_map(|group| Step::Drop { group }),
    ];
    let steps = prop::collection::vec((1..4_u64, 1..3_u32, step), 1..60);
    let config = Config {
        cases: 24,
        failure_persistence: None,
        ..Config::default()
    };
    let outcome = TestRunner::new(config).run(&steps, |steps| {
        let store = make();
        let mut model: BTreeMap<(GroupId, u32), BTreeMap<u64, LogEntry>> = BTreeMap::new();
        // Where each log ends, removed entries included.
        let mut lasts: BTreeMap<(GroupId, u32), u64> = BTreeMap::new();
        for (number, (group, log_generation, step)) in steps.into_iter().enumerate() {
            let log = model.entry((GroupId(group), log_generation)).or_default();
            let last = lasts.entry((GroupId(group), log_generation)).or_default();
            match step {
                Step::Append {
                    first_back,
                    count,
                    slack,
                } => {
                    let first = (*last + 1).saturating_sub(first_back).max(1);
                    let new = (first..first + count).map(|index| match index % 16 {
                        1 => holder(index, number as u64, &[number as u8 % 7, index as u8 % 3]),
                        _ => entry(index, number as u64, 30),
                    });
                    let new: Vec<_> = new.collect();
                    let previous_last_index =
                        log.last_key_value().map_or(0, |(index, _)| *index) + slack;
                    log.split_off(&first);
                    log.extend(new.iter().map(|entry| (entry.index, entry.clone())));
                    *last = first + count - 1;
                    write(
                        &*store,
                        &[Write::Append {
                            group: GroupId(group),
                            log_generation,
                            entries: new,
                            previous_last_index,
                        }],
                    );
                }
                Step::Remove { from, len } => {
                    log.retain(|index, _| !(from..from + len).contains(index));
                    write(
                        &*store,
                        &[remove(GroupId(group), log_generation, from..from + len)],
                    );
                }
                Step::Drop { group: false } => {
                    log.clear();
                    *last = 0;
                    write(
                        &*store,
                        &[Write::DropLogGeneration {
                            group: GroupId(group),
                            log_generation,
                        }],
                    );
                }
                Step::Drop { group: true } => {
                    model.retain(|key, _| key.0 != GroupId(group));
                    lasts.retain(|key, _| key.0 != GroupId(group));
                    write(
                        &*store,
                        &[Write::DropGroup {
                            group: GroupId(group),
                        }],
                    );
                }
            }
            for ((group, generation), log) in &model {
                let found = store
                    .entries(*group, *generation, 0..u64::MAX, usize::MAX)
                    .expect("a readable store");
                prop_assert_eq!(&found, &log.values().cloned().collect::<Vec<_>>());
                prop_assert_eq!(
                    store
                        .last_index(*group, *generation)
                        .expect("a readable store"),
                    log.last_key_value().map(|(index, _)| *index)
                );
            }
        }
        Ok(())
    });
    if let Err(error) = outcome {
        panic!("{error}");
    }
}

#[test]
fn the_store_in_memory_passes() {
    run(&|| Box::new(MemoryStore::new().with_body_sharing(find_bodies)));
}
