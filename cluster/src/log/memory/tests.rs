use super::super::samples::{append, state};
use super::*;

#[test]
fn a_crash_undoes_what_was_not_synced() {
    let store = MemoryStore::new();
    store
        .write(&[append(GroupId(1), 1..4, 1, 0)], false)
        .expect("a writable store");
    store
        .write(
            &[Write::ReplicaState {
                group: GroupId(1),
                state: state(1),
            }],
            true,
        )
        .expect("a writable store");
    store
        .write(
            &[
                append(GroupId(1), 4..6, 1, 3),
                Write::ReplicaState {
                    group: GroupId(1),
                    state: state(2),
                },
            ],
            false,
        )
        .expect("a writable store");
    assert_eq!(store.last_index(GroupId(1), 1), Ok(Some(5)));
    assert_eq!((store.unsynced_batch_count(), store.sync_count()), (1, 1));
    store.crash();
    assert_eq!(
        store.last_index(GroupId(1), 1),
        Ok(Some(3)),
        "a sync covers the writes before it"
    );
    assert_eq!(store.replica_state(GroupId(1)), Ok(Some(state(1))));
}

#[test]
fn a_crash_keeps_or_loses_each_unsynced_write_as_a_whole() {
    let store = MemoryStore::new();
    store
        .write(
            &[
                append(GroupId(1), 1..2, 1, 0),
                append(GroupId(1), 2..3, 1, 1),
            ],
            false,
        )
        .expect("a writable store");
    store
        .write(&[append(GroupId(1), 3..4, 1, 2)], false)
        .expect("a writable store");
    store.crash_keeping_batches(1);
    assert_eq!(store.last_index(GroupId(1), 1), Ok(Some(2)));
}

#[test]
fn after_a_failed_write_nothing_is_accepted() {
    let store = MemoryStore::new();
    store.fail_next_write(Error::Io("no space".into()));
    assert_eq!(
        store.write(&[append(GroupId(1), 1..2, 1, 0)], true),
        Err(Error::Io("no space".into()))
    );
    assert!(
        store
            .write(&[append(GroupId(1), 1..2, 1, 0)], true)
            .is_err()
    );
    assert_eq!(store.last_index(GroupId(1), 1), Ok(None));
    store.crash();
    assert_eq!(store.write(&[append(GroupId(1), 1..2, 1, 0)], true), Ok(()));
}
