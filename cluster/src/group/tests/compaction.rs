//! Tests that freed entries are removed, even after a restart, but not before their effects can
//! read them; and which entries stay cached.

use super::single::Single;
use super::*;
use crate::version::FormatVersions;

/// The indexes of the entries that are stored in generation 0.
fn stored(alone: &Single) -> Vec<u64> {
    let last = alone.core.status().last_index;
    let entries = alone.store.entries(GROUP, 0, 0..last + 1, usize::MAX);
    entries
        .expect("a healthy store")
        .iter()
        .map(|entry| entry.index)
        .collect()
}

/// Indexes of stored entries that are compacted and no longer live, and so could be deleted.
fn useless(alone: &Single) -> Vec<u64> {
    let state = alone
        .store
        .replica_state(GROUP)
        .expect("a healthy store")
        .expect("it is there");
    let live = alone.core.machine().live_index_ranges();
    let mut found = stored(alone);
    found.retain(|index| {
        *index <= state.compacted_index && !live.iter().any(|range| range.contains(index))
    });
    found
}

fn stored_commit_index(store: &MemoryStore) -> u64 {
    let state = store.replica_state(GROUP).expect("a healthy store");
    state.expect("it is there").commit
}

impl Single {
    /// Proposes one value, and runs until the group is idle or has stored a snapshot. Returns
    /// whether it stored one.
    fn propose_until_stored(&mut self, value: u64) -> bool {
        let stored_at = |store: &MemoryStore| {
            store
                .replica_state(GROUP)
                .ok()
                .flatten()
                .map_or(0, |state| state.snapshot_index)
        };
        let before = stored_at(&self.store);
        let payload = Bytes::copy_from_slice(&value.to_le_bytes());
        self.core.propose(&[payload], 5).expect("it leads");
        while stored_at(&self.store) == before && self.round().expect("a healthy store") {}
        stored_at(&self.store) > before
    }
}

#[test]
fn entries_freed_by_a_snapshot_are_removed_after_a_restart_too() {
    let mut ends = 0;
    let mut left = 0;
    for gap in 5..25 {
        let store = Arc::new(MemoryStore::new());
        let mut alone = Single::open(&store, &FormatVersions::default());
        alone.lead();
        for number in 0..200 {
            // Add a live entry, and free an old one in the compacted part of the log.
            for value in [2 * number, 2 * (number / gap) + 1] {
                if alone.propose_until_stored(value) {
                    // Crash right after the snapshot is stored.
                    ends += 1;
                    left += useless(&alone).len();
                    alone = Single::open(&store, &FormatVersions::default());
                    alone.lead();
                }
            }
        }
        // Entries freed by one poll are removed with the next.
        alone.propose(1);
        alone.propose(1);
        assert_eq!(useless(&alone), [], "with a gap of {gap}");
    }
    assert!(left > 0, "{left} entries were left in {ends} ends");
}

#[test]
fn an_entry_outlives_the_poll_that_frees_it_even_with_several_readys() {
    let store = Arc::new(MemoryStore::new());
    let mut alone = Single::open(&store, &FormatVersions::default());
    alone.lead();
    alone.propose(2);
    let old = alone.core.status().last_index;
    for _ in 0..100 {
        alone.propose(1);
    }
    let state = store
        .replica_state(GROUP)
        .expect("a healthy store")
        .expect("it is there");
    assert!(old <= state.compacted_index);

    // The first proposal frees the entry at index `old`. The second, of 8 MiB, is too large to be
    // applied in the same `Ready`.
    for payload in [
        3u64.to_le_bytes().to_vec(),
        1u64.to_le_bytes().repeat(1 << 20),
    ] {
        alone
            .core
            .propose(&[Bytes::from(payload)], 5)
            .expect("it leads");
    }
    let last = alone.core.status().last_index;
    while alone.core.status().applied_index < last {
        assert!(alone.round().expect("a healthy store"));
    }
    assert!(!alone.core.machine().is_live(old));
    assert!(
        stored(&alone).contains(&old),
        "the poll's effects cannot read it"
    );

    alone.propose(1);
    assert!(
        !stored(&alone).contains(&old),
        "the next poll has not removed it"
    );
}

#[test]
fn a_large_removal_is_split_and_stores_the_commit_index_before_it_removes_an_entry() {
    let store = Arc::new(MemoryStore::new());
    let mut alone = Single::open(&store, &FormatVersions::default());
    alone.lead();
    // No two live entries are neighbours, so each is a range of its own.
    for _ in 0..2_500 {
        alone.propose(2);
        alone.propose(5);
    }
    alone.core.request_space_reclaim(true);
    alone.settle().expect("a healthy store");

    // This frees them all.
    alone.propose(3);
    let freeing_index = alone.core.status().last_index;
    assert!(stored_commit_index(&store) < freeing_index);

    let mut effects = Vec::new();
    alone.core.request_space_reclaim(false);
    alone.core.poll(&mut effects).expect("a healthy store");

    let mut removed_counts = Vec::new();
    for effect in effects {
        let Effect::Write { writes, sync, .. } = effect else {
            continue;
        };
        let count_before = stored(&alone).len();
        store.write(&writes, sync).expect("a healthy store");
        removed_counts.push(count_before - stored(&alone).len());

        // The node can crash after any of the requests.
        assert_eq!(stored_commit_index(&store), freeing_index);
    }
    assert_eq!(removed_counts, [1_024, 1_024, 452]);
    assert_eq!(useless(&alone), []);
}

#[test]
fn followers_cache_less_than_the_leader() {
    let mut world = World::new(1);
    world.heal();
    for value in 0..20 {
        assert!(world.propose(value));
        world.settle();
    }
    let mut cached: Vec<u64> = world.cores().map(|core| core.cache_stats().bytes).collect();
    cached.sort_unstable();
    // A follower keeps its last entry, of 18 bytes, if it applied that entry before it was
    // persisted.
    assert!(
        matches!(cached[..], [0..=18, 0..=18, 100..=200]),
        "{cached:?}"
    );
}

#[test]
fn opening_a_replica_drops_only_what_earlier_incarnations_have_staged() {
    let store = Arc::new(MemoryStore::new());
    let staged = |log_generation| Write::SnapshotChunk {
        group: GROUP,
        log_generation,
        snapshot_index: 7,
        number: 0,
        data: Bytes::from_static(b"state"),
    };
    store
        .write(&[staged(49), staged(50)], true)
        .expect("a healthy store");
    let options = Options {
        incarnation: 50_000,
        ..options()
    };
    Single::open_with(&store, options).expect("it opens");
    assert_eq!(store.log_generations(GROUP).expect("a healthy store"), [50]);
}
