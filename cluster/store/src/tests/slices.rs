//! Slices of a damaged entry.

use std::os::unix::fs::FileExt as _;

use super::*;

#[test]
fn a_slice_is_never_wrong_and_does_not_depend_on_most_of_its_entry() -> Result<(), Error> {
    let group = GroupId(1);
    let written = entry(1, 1, 20_000);
    let id = suite::slice_id(1, 10_000..10_500);
    let directory = Directory::new();
    let store = directory.open()?;
    store.write(&[append_one(group, written.clone())], true)?;

    let blob_files = &store.storage.blob_files;
    let lens = blob_files.list_file_lens().expect("a readable directory");
    let (&number, &file_len) = lens.iter().max_by_key(|(_, len)| **len).expect("a file");
    let mut options = File::options();
    let file = options.read(true).write(true).open(blob_files.path(number));
    let file = file.expect("a writable file");
    let flip_byte = |offset| {
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset).expect("a byte");
        file.write_all_at(&[!byte[0]], offset).expect("a byte");
    };

    let mut refusals = 0;
    for offset in 0..file_len {
        flip_byte(offset);
        match store.entry_slice(group, 1, id) {
            Some(slice) => assert_eq!(Some(slice), written.slice(id), "damage at {offset}"),
            None => refusals += 1,
        }
        flip_byte(offset);
    }
    // The first block, the two that the slice touches, their checksums, and the guard's length.
    assert_eq!(refusals, 3 * 1_024 + 3 * 4 + 4);
    Ok(())
}
