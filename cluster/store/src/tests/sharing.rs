//! Shared bodies on the disk.

use super::*;
use crate::suite::{BODY_LEN, holder};

/// Makes the group's log one entry with these bodies.
fn hold(group: GroupId, fillers: &[u8]) -> Write {
    Write::Append {
        group,
        log_generation: 1,
        entries: vec![holder(1, 1, fillers)],
        previous_last_index: 1,
    }
}

/// The number of stored bodies, and of their holders.
fn records(store: &RocksStore) -> [usize; 2] {
    let rows = || {
        store
            .storage
            .db
            .iterator_cf(store.entries_family(), rocksdb::IteratorMode::Start)
            .flatten()
    };
    [keys::BODY_KEY_LEN, keys::BODY_KEY_LEN + keys::ENTRY_KEY_LEN]
        .map(|len| rows().filter(|(key, _)| key.len() == len).count())
}

/// A store in which groups 1 and 2 hold a body that is in a blob file.
fn flushed() -> Result<Directory, Error> {
    let directory = Directory::new();
    let states = [1, 2].map(|group| Write::ReplicaState {
        group: GroupId(group),
        state: state(0),
    });
    directory.open()?.write(
        &[states, [hold(GroupId(1), &[7]), hold(GroupId(2), &[7])]].concat(),
        true,
    )?;
    directory.open()?;
    Ok(directory)
}

#[test]
fn a_body_is_written_once_and_goes_with_its_last_holder_after_a_restart() -> Result<(), Error> {
    let removals: [fn(GroupId) -> Write; 5] = [
        |group| remove(group, 1, 1..2),
        |group| remove(group, 1, 0..u64::MAX),
        |group| append(group, 1..2, 2, 1),
        |group| Write::DropLogGeneration {
            group,
            log_generation: 1,
        },
        |group| Write::DropGroup { group },
    ];
    for removal in removals {
        let directory = Directory::new();
        let store = directory.open()?;
        store.write(
            &[hold(GroupId(1), &[7, 7]), hold(GroupId(2), &[7, 8])],
            false,
        )?;
        store.write(&[hold(GroupId(3), &[7]), removal(GroupId(3))], false)?;
        assert!(
            store
                .storage
                .blob_files
                .list_file_lens()
                .expect("a directory")
                .values()
                .sum::<u64>()
                < 3 * BODY_LEN as u64
        );
        drop(store);
        let store = directory.open()?;
        assert_eq!(records(&store), [2, 3]);
        store.write(&[removal(GroupId(2))], false)?;
        assert_eq!(
            (records(&store), store.entry(GroupId(1), 1, 1)?),
            ([1, 1], Some(holder(1, 1, &[7, 7])))
        );
        store.write(
            &[
                removal(GroupId(1)),
                hold(GroupId(3), &[7]),
                hold(GroupId(4), &[9]),
                removal(GroupId(4)),
            ],
            false,
        )?;
        assert_eq!(
            (records(&store), store.entry(GroupId(3), 1, 1)?),
            ([1, 1], Some(holder(1, 1, &[7])))
        );
        store.write(&[removal(GroupId(3))], false)?;
        store
            .storage
            .db
            .compact_range_cf(store.entries_family(), None::<&[u8]>, None::<&[u8]>);
        assert_eq!(
            (
                records(&store),
                store
                    .storage
                    .blob_index()
                    .records_from(std::ops::Bound::Unbounded)
                    .count()
            ),
            ([0, 0], 0)
        );
    }
    Ok(())
}

#[test]
fn a_damaged_body_is_damage_of_its_holders_until_any_holder_is_written() -> Result<(), Error> {
    for written in [1, 3] {
        let directory = flushed()?;
        damage(&directory, ".blob", |bytes| bytes[1_000..3_000].fill(0));
        let store = directory.open()?;
        assert_eq!(store.entry_from_memory(GroupId(1), 1, 1), Poll::Pending);
        assert_eq!(
            store.entry(GroupId(1), 1, 1),
            Err(Error::CorruptEntry {
                group: GroupId(1),
                index: 1
            })
        );
        assert_eq!(
            LogStore::entries(&store, GroupId(2), 1, 0..9, 0),
            Err(Error::CorruptEntry {
                group: GroupId(2),
                index: 1
            })
        );
        store.write(&[hold(GroupId(written), &[7])], true)?;
        assert!(
            [1, 2, written]
                .iter()
                .all(|group| store.entry(GroupId(*group), 1, 1) == Ok(Some(holder(1, 1, &[7]))))
        );
    }
    Ok(())
}

#[test]
fn a_stripped_entry_keeps_the_bodies_that_are_there_and_gets_the_others() -> Result<(), Error> {
    let sender = Directory::new();
    let directory = flushed()?;
    let sender = sender.open()?;
    let store = directory.open()?;
    sender.write(&[hold(GroupId(3), &[7, 8])], false)?;
    let stripped = sender
        .stripped_entry(GroupId(3), 1, 1)?
        .expect("it is stored");
    let [had, lacked] = [0, 1].map(|nth| stripped.references[nth].key);
    let drops = [1, 2].map(|group| Write::DropGroup {
        group: GroupId(group),
    });
    store.write(
        &[
            &[Write::AppendStripped {
                group: GroupId(3),
                log_generation: 1,
                stripped,
            }],
            &drops[..],
        ]
        .concat(),
        false,
    )?;
    assert!(
        store.has_shared_body(&had)
            && !store.has_shared_body(&lacked)
            && store.entry(GroupId(3), 1, 1).is_err()
    );
    store.write(
        &[Write::SharedBody {
            group: GroupId(3),
            key: lacked,
            data: vec![8; BODY_LEN].into(),
            damaged_ranges: Vec::new(),
        }],
        false,
    )?;
    assert_eq!(
        (
            store.entry(GroupId(3), 1, 1)?,
            store.shared_body_bytes(GroupId(3), 1)
        ),
        (Some(holder(1, 1, &[7, 8])), 2 * BODY_LEN as u64)
    );
    Ok(())
}

#[test]
fn parity_corrects_a_body() -> Result<(), Error> {
    let directory = flushed()?;
    damage(&directory, ".blob", |bytes| bytes[1_000] ^= 1);
    assert_eq!(
        directory.open()?.entry(GroupId(1), 1, 1)?,
        Some(holder(1, 1, &[7]))
    );
    Ok(())
}

#[test]
fn a_body_is_salvaged_from_a_file_that_rocksdb_cannot_use_and_stays_shared() -> Result<(), Error> {
    for part in [".sst", "MANIFEST"] {
        let directory = flushed()?;
        let new = Directory::new();
        // The table with the identity also has the states.
        damage(&directory, part, |bytes| {
            if !bytes.windows(7).any(|name| name == b"rabbits") {
                bytes.truncate(bytes.len() - 10)
            }
        });
        let new = new.open()?;
        warren_cluster::group::salvage::copy_store(
            &directory.open_damaged(),
            &new,
            false,
            &|_, _| true,
        )?;
        assert_eq!(
            (records(&new), new.entry(GroupId(2), 1, 1)?),
            ([1, 2], Some(holder(1, 1, &[7]))),
            "{part}"
        );
    }
    Ok(())
}

#[test]
fn an_entry_that_is_replaced_during_every_read_is_not_corrupt() -> Result<(), Error> {
    let directory = flushed()?;
    let store = directory.open()?;
    let filler = AtomicU32::new(1);
    store.write(&[hold(GroupId(1), &[0])], false)?;
    let read = store.read_confirming_damage(|mode| {
        let stripped = store
            .read_stripped_entry(GroupId(1), 1, 1, mode)?
            .expect("it is stored");
        store.write(
            &[hold(
                GroupId(1),
                &[filler.fetch_add(1, Ordering::Relaxed) as u8],
            )],
            false,
        )?;
        join_shared_bodies(GroupId(1), stripped, |key| store.read_body(key, mode)).map(Some)
    });
    assert!(read?.is_some());
    Ok(())
}

#[test]
fn bodies_count_for_the_limit_of_a_read_and_upkeep_frees_their_space() -> Result<(), Error> {
    let directory = Directory::new();
    let entries: Vec<_> = (1..=3)
        .map(|index| holder(index, 1, &[index as u8]))
        .collect();
    directory.open()?.write(
        &[Write::Append {
            group: GroupId(1),
            log_generation: 1,
            entries,
            previous_last_index: 0,
        }],
        true,
    )?;
    let store = directory.open()?;
    assert_eq!(
        LogStore::entries(&store, GroupId(1), 1, 0..9, 3 * BODY_LEN)?.len(),
        2
    );
    store.write(&[Write::DropGroup { group: GroupId(1) }], false)?;
    store.upkeep.reclaim_all_space().expect("a healthy disk");
    assert!(
        store
            .storage
            .blob_files
            .list_file_lens()
            .expect("a directory")
            .is_empty()
    );
    Ok(())
}
