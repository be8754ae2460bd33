//! Which writes use the blob file.

use super::*;

/// Writes one entry of `entry_len` bytes for each of `group_count` groups, with one sync. Returns
/// whether a blob file has grown.
fn uses_blob_file(group_count: u64, entry_len: usize) -> bool {
    let directory = Directory::new();
    let store = directory.open().expect("a new store");
    let writes: Vec<Write> = (1..=group_count)
        .map(|group| append_one(GroupId(group), entry(1, 1, entry_len)))
        .collect();
    store.write(&writes, true).expect("a working disk");

    let file_lens = store.storage.blob_files.list_file_lens();
    let file_lens = file_lens.expect("a readable directory");
    file_lens.values().any(|len| *len > 0)
}

#[test]
fn a_few_short_entries_of_many_groups_are_synced_in_the_ring() {
    assert!(!uses_blob_file(15, 1_024));
    assert!(uses_blob_file(16, 1_024));
}

#[test]
fn an_entry_of_a_block_always_goes_to_the_blob_file() {
    assert!(!uses_blob_file(1, 4_095));
    assert!(uses_blob_file(1, 4_096));
}

#[test]
fn small_entries_stay_in_rocksdb_however_many_they_are() {
    assert!(!uses_blob_file(100, 511));
}
