//! Recovery after the [device](super::device) has harmed one page of a small store, for every page
//! in turn.

use std::collections::BTreeMap;
use std::fs;

use super::device::{Device, Fault, Harm, PAGE, Random};
use super::*;
use crate::framing::{BLOCK_LEN, HEADER_LEN};

const GROUP: GroupId = GroupId(1);
/// The ring is an eighth of a file, so it is longer than a block of the write-ahead log, and is
/// full within the test.
const SIZES: StoreSizes = StoreSizes {
    blob_file_bytes: 400_000,
    ..StoreSizes::MAX
};
const SMALL_LEN: usize = 1_000;
/// An entry of this length goes into a blob file.
const LARGE_LEN: usize = 4_200;

/// A store, and what was written to it. Write `n` appends entry `n`, and sets the commit index to
/// `n`.
struct History {
    store: RocksStore,
    directory: Directory,
    entries: Vec<LogEntry>,
    /// For each entry that was removed: the write that did so.
    removed_by: BTreeMap<u64, u64>,
    /// For each write: the file of the write-ahead log that has it, and its place there.
    places: Vec<(String, Range<usize>)>,
    synced: u64,
}

impl History {
    fn in_directory(directory: Directory) -> Self {
        let store = directory.open_with(SIZES).expect("a new store");
        Self {
            store,
            directory,
            entries: Vec::new(),
            removed_by: BTreeMap::new(),
            places: Vec::new(),
            synced: 0,
        }
    }

    fn last(&self) -> u64 {
        self.entries.len() as u64
    }

    /// The name and the length of the newest file of the write-ahead log.
    fn log(&self) -> (String, usize) {
        let name = logs(&self.directory).pop().expect("a store has a log");
        let len = fs::metadata(self.directory.0.join(&name))
            .expect("it exists")
            .len();
        (name, len as usize)
    }

    fn write(&mut self, entry_len: usize, sync: bool) {
        let number = self.last() + 1;
        let entry = entry(number, 1, entry_len);
        let mut writes = vec![
            append_one(GROUP, entry.clone()),
            Write::ReplicaState {
                group: GROUP,
                state: state(number),
            },
        ];
        if number.is_multiple_of(10) {
            writes.push(remove(GROUP, 1, number - 7..number - 6));
            self.removed_by.insert(number - 7, number);
        }

        let (_, start) = self.log();
        self.store.write(&writes, sync).expect("a working disk");
        let (name, end) = self.log();
        self.places.push((name, start..end));
        self.entries.push(entry);
        if sync {
            self.synced = number;
        }
    }

    /// Writes until a write ends with its block of the write-ahead log. RocksDB then passes over
    /// zeros in that block, and goes on in the next one as if nothing were missing.
    fn fill_block(&mut self, mut after_each: impl FnMut()) {
        loop {
            let room = BLOCK_LEN - self.log().1 % BLOCK_LEN;
            let last_len = self.places.last().map_or(0, |(_, place)| place.len());
            let removes = [self.last(), self.last() + 1]
                .iter()
                .any(|number| number.is_multiple_of(10));
            if !removes && self.last() > 0 && (last_len..2 * last_len).contains(&room) {
                // This can miss by the growth of the entry's parity. The next block is then tried.
                let entry_len = self.entries.last().expect("there was a write").data.len();
                self.write(entry_len + room - last_len, true);
                after_each();
                if BLOCK_LEN - (self.log().1 - 1) % BLOCK_LEN <= HEADER_LEN {
                    return;
                }
            }
            self.write(if room > 4 * SMALL_LEN { SMALL_LEN } else { 150 }, true);
            after_each();
        }
    }

    /// The entry at `index` after the writes up to `last`.
    fn entry_after(&self, index: u64, last: u64) -> Option<&LogEntry> {
        let is_removed = self.removed_by.get(&index).is_some_and(|by| *by <= last);
        if index > last || is_removed {
            None
        } else {
            self.entries.get(index as usize - 1)
        }
    }

    /// Checks that `store` has exactly the writes up to one that is not before the last synced one,
    /// unless a read reports damage. Returns the number of those reads.
    #[track_caller]
    fn assert_no_silent_loss(&self, store: &dyn LogStore, case: &str) -> usize {
        let mut damaged = 0;
        let last = match store.replica_state(GROUP) {
            Ok(state) => state.map_or(0, |state| state.commit),
            Err(error) => {
                assert!(error.is_damage(), "{case}: {error}");
                return 1;
            }
        };
        assert!(
            last >= self.synced,
            "{case}: the last write is {last}, but {} was synced",
            self.synced
        );
        for index in 1..=self.last() {
            match store.entry(GROUP, 1, index) {
                Ok(found) => assert!(
                    found.as_ref() == self.entry_after(index, last),
                    "{case}: entry {index}"
                ),
                Err(error) if error.is_damage() => damaged += 1,
                Err(error) => panic!("{case}: {error}"),
            }
        }
        damaged
    }

    /// Checks that `store` has every synced entry, apart from those of the writes at `bytes` of the
    /// log `name`.
    #[track_caller]
    fn assert_has_all_but(
        &self,
        store: &dyn LogStore,
        name: &str,
        bytes: &Range<usize>,
        case: &str,
    ) {
        for (index, (log, place)) in (1..=self.synced).zip(&self.places) {
            let is_hit = log == name && place.start < bytes.end && bytes.start < place.end;
            if let Some(entry) = self.entry_after(index, self.last())
                && !is_hit
            {
                assert!(
                    store.entry(GROUP, 1, index) == Ok(Some(entry.clone())),
                    "{case}: entry {index}"
                );
            }
        }
    }
}

fn contents(directory: &Directory) -> BTreeMap<PathBuf, Vec<u8>> {
    let files = fs::read_dir(&directory.0)
        .expect("a readable directory")
        .flatten();
    files
        .map(|file| (file.path(), fs::read(file.path()).expect("a readable file")))
        .collect()
}

/// How recovery has dealt with a harmed page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    /// The store has opened with all synced writes.
    Whole,
    /// The store has opened, and a read reports damage.
    ReadFails,
    /// The store was refused, and its replicas keep their votes.
    Rebuilt,
    /// The store was refused, and it may have forgotten writes.
    Forgotten,
}

fn recover(
    history: &History,
    image: &Directory,
    name: &str,
    bytes: &Range<usize>,
    case: &str,
) -> Outcome {
    let before = contents(image);
    let error = match image.open_with(SIZES) {
        Ok(store) => {
            if history.assert_no_silent_loss(&store, case) > 0 {
                return Outcome::ReadFails;
            }
            // A family that has got a write twice would now bring a removed entry back.
            store
                .write(&[remove(GROUP, 1, 1..history.last() + 1)], true)
                .expect("a working disk");
            flush(&store);
            store
                .storage
                .db
                .compact_range_cf(store.entries_family(), None::<&[u8]>, None::<&[u8]>);
            assert_eq!(store.last_index(GROUP, 1), Ok(None), "{case}");
            return Outcome::Whole;
        }
        Err(error) => error,
    };
    assert!(error.is_damage(), "{case}: {error}");
    let is_table = name.ends_with(".sst");
    assert!(
        is_table || contents(image) == before,
        "{case}: a refused store is changed"
    );

    let left = image.open_damaged();
    if !is_table {
        history.assert_has_all_but(&left, name, bytes, case);
    }
    if left.may_have_lost_writes() {
        return Outcome::Forgotten;
    }
    history.assert_no_silent_loss(&left, case);
    Outcome::Rebuilt
}

#[test]
fn no_lost_or_zeroed_page_costs_a_synced_write_unnoticed_or_any_write_beside_it() {
    let directory = Directory::new();
    let attached = Device::attach(&directory, None, (Fault::Kill, usize::MAX), None, Random(0));
    let remember = || attached.0.lock().remember_pages();
    let mut history = History::in_directory(directory);
    for number in 1..=40 {
        history.write(
            if number % 9 == 0 {
                LARGE_LEN
            } else {
                SMALL_LEN
            },
            number % 4 != 0,
        );
        remember();
        match number {
            12 => flush(&history.store),
            // From here on, one family is ahead, and the write-ahead log has two files.
            24 => history
                .store
                .storage
                .db
                .flush_cf(history.store.replicas_family())
                .expect("a flush"),
            _ => {}
        }
    }
    history.fill_block(remember);
    for sync in [true, true, true, false, false] {
        history.write(SMALL_LEN, sync);
        remember();
    }

    let harms = attached.0.lock().harms();
    let mut outcomes = BTreeMap::new();
    for Harm {
        name,
        bytes,
        content,
        is_power_cut,
    } in harms
    {
        let case = format!("{name}, bytes {bytes:?}");
        let image = killed(&history.directory);
        image.file(&name, &content);
        let outcome = recover(&history, &image, &name, &bytes, &case);

        let kind = name
            .rsplit('.')
            .next()
            .and_then(|kind| kind.split('-').next())
            .expect("a name");
        let allowed: &[Outcome] = match kind {
            _ if is_power_cut => &[Outcome::Whole],
            "log" => &[Outcome::Whole, Outcome::Forgotten],
            "blob" => &[Outcome::Whole, Outcome::ReadFails],
            "sst" => &[
                Outcome::Whole,
                Outcome::ReadFails,
                Outcome::Rebuilt,
                Outcome::Forgotten,
            ],
            "MANIFEST" => &[Outcome::Whole, Outcome::Forgotten],
            "CURRENT" => &[Outcome::Rebuilt],
            _ => &[Outcome::Whole],
        };
        assert!(allowed.contains(&outcome), "{case}: {outcome:?}");
        *outcomes
            .entry((kind.to_owned(), is_power_cut, outcome))
            .or_insert(0) += 1;
    }

    eprintln!("{outcomes:?}");
    for (is_power_cut, outcome) in [
        (true, Outcome::Whole),
        (false, Outcome::Whole),
        (false, Outcome::Forgotten),
    ] {
        assert!(
            outcomes.contains_key(&("log".to_owned(), is_power_cut, outcome)),
            "{outcomes:?}"
        );
    }
}

/// A store whose write-ahead log has zeros where one write was, which the ring has. The last writes
/// are only in that log.
fn with_hole_that_rocksdb_passes_over() -> (History, Directory) {
    let mut history = History::in_directory(Directory::new());
    history.fill_block(|| {});
    let (name, hole) = history.places.last().expect("there was a write").clone();
    history.write(SMALL_LEN, true);
    // A write that is too long for the ring syncs the write-ahead log.
    let data = vec![1; 100_000].into();
    let chunk = Write::SnapshotChunk {
        group: GROUP,
        log_generation: 1,
        snapshot_index: 1,
        number: 0,
        data,
    };
    history.store.write(&[chunk], true).expect("a working disk");

    let image = killed(&history.directory);
    damage(&image, &name, |bytes| bytes[hole.clone()].fill(0));
    (history, image)
}

#[test]
fn a_gap_that_rocksdb_passes_over_is_filled_from_the_ring_or_is_damage() {
    let (history, image) = with_hole_that_rocksdb_passes_over();
    let lost = history.last() - 1;
    let unchecked = DB::open_cf_descriptors_read_only(
        &options::for_writing(false),
        &image.0,
        options::family_descriptors(SIZES),
        false,
    );
    let unchecked = RocksStore::new(&image.0, unchecked.expect("RocksDB notices nothing"), SIZES);
    assert_eq!(unchecked.entry(GROUP, 1, lost), Ok(None));
    assert_eq!(unchecked.last_index(GROUP, 1), Ok(Some(history.last())));

    let with_ring = killed(&image);
    let store = with_ring.open_with(SIZES).expect("the ring fills the gap");
    assert_eq!(history.assert_no_silent_loss(&store, "with the ring"), 0);

    image.file(journal::RING_FILE, b"");
    assert!(refusal(&image).is_damage());
    let left = image.open_damaged();
    assert!(left.may_have_lost_writes());
    let (name, hole) = &history.places[lost as usize - 1];
    history.assert_has_all_but(&left, name, hole, "without the ring");
}

#[test]
fn a_start_that_fills_a_gap_can_lose_power_at_any_point() {
    let (history, original) = with_hole_that_rocksdb_passes_over();
    for calls in 1.. {
        let directory = killed(&original);
        let attached = Device::attach(
            &directory,
            None,
            (Fault::PowerCut, calls),
            None,
            Random(calls as u64),
        );
        drop(directory.open_with(SIZES).expect("the ring fills the gap"));
        let Some(image) = attached.0.lock().image.take() else {
            assert!(calls > 10, "a start makes more calls than that");
            break;
        };

        let case = format!("power cut at call {calls}");
        let store = image
            .open_with(SIZES)
            .unwrap_or_else(|error| panic!("{case}: {error}"));
        assert_eq!(history.assert_no_silent_loss(&store, &case), 0);
        assert!(
            store
                .snapshot_chunk(GROUP, 1, 1, 0)
                .is_ok_and(|chunk| chunk.is_some()),
            "{case}"
        );
    }
}

#[test]
fn a_write_that_was_dropped_as_a_torn_tail_never_fills_a_later_gap() -> Result<(), Error> {
    let directory = after_power_cut(50_000);
    damage(&directory, ".log", |bytes| bytes.truncate(bytes.len() / 3));
    damage(&directory, ".blob", |bytes| {
        let in_last_entry = bytes.len() - 20_000;
        bytes[in_last_entry..][..PAGE].fill(0);
    });
    let store = directory.open()?;
    assert_eq!(store.last_index(GroupId(1), 1), Ok(Some(19)));

    // The start's own write has the number of the dropped one, and is the last in the log.
    let log = logs(&directory).pop().expect("a store has a log");
    let len = fs::metadata(directory.0.join(&log))
        .expect("it exists")
        .len() as usize;
    store.write(
        &[Write::ReplicaState {
            group: GroupId(1),
            state: state(19),
        }],
        true,
    )?;
    let image = killed(&directory);
    damage(&image, &log, |bytes| bytes[len - 50..len].fill(0));
    assert!(refusal(&image).is_damage());
    assert_eq!(image.open_damaged().last_index(GroupId(1), 1), Ok(Some(19)));
    Ok(())
}
