//! Tests with format versions that the replica supports, and with newer ones.

use super::single::Single;
use super::*;
use crate::version::{self, FormatVersions};

#[test]
fn leaders_stamp_the_agreed_version_and_never_lower_it() {
    let store = Arc::new(MemoryStore::new());
    let versions = FormatVersions::new(version::NEXT_FOR_UPGRADE_TESTS);
    let mut first = Single::open(&store, &versions);
    first.lead();
    assert_eq!(first.propose(4), version::OLDEST_SUPPORTED);
    versions.raise_cluster_version(version::NEXT_FOR_UPGRADE_TESTS);
    assert_eq!(first.propose(8), version::NEXT_FOR_UPGRADE_TESTS);

    // A later incarnation, which does not know the agreed version yet.
    let mut second = Single::open(
        &store,
        &FormatVersions::new(version::NEXT_FOR_UPGRADE_TESTS),
    );
    second.lead();
    assert_eq!(second.propose(12), version::NEXT_FOR_UPGRADE_TESTS);
    assert_eq!(second.core.machine().payloads, [4, 8, 12]);
}

#[test]
fn an_entry_of_a_later_version_ends_its_replica_before_it_is_applied() {
    let store = Arc::new(MemoryStore::new());
    let versions = FormatVersions::new(version::NEXT_FOR_UPGRADE_TESTS);
    let mut newer = Single::open(&store, &versions);
    newer.lead();
    newer.propose(4);
    versions.raise_cluster_version(version::NEXT_FOR_UPGRADE_TESTS);
    newer.propose(8);
    let last = newer.core.status().last_index;

    let mut older = Single::open(&store, &FormatVersions::new(version::OLDEST_SUPPORTED));
    older.core.handle(Event::Campaign);
    let error = older.settle().expect_err("it does not know that version");
    assert!(
        matches!(error, Error::UnsupportedVersion { index, version, supported, .. }
            if (index, version, supported) == (last, version::NEXT_FOR_UPGRADE_TESTS, version::OLDEST_SUPPORTED)),
        "{error}"
    );
    assert_eq!(older.core.machine().payloads, [4]);
}
