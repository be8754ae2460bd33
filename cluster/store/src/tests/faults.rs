//! The store and the log writer on a [faulty device](super::device), compared with the memory
//! store.
//!
//! A seed fixes the requests and the faults. The threads' timing varies, so a failure may need
//! several runs to return. `STORE_SEEDS=300 cargo test --workspace --lib -- faults::` runs more
//! seeds.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;

use warren_cluster::log::memory::MemoryStore;
use warren_cluster::log::writer::{PersistedCallback, PersistedListener, Request, Writer};

use super::device::{Bug, Device, Fault, IS_UPKEEP, Random};
use super::*;

const SEEDS: u64 = 12;
const CAUGHT_WITHIN: u64 = 300;
/// Each round opens the store, and ends with a fault.
const ROUNDS: usize = 5;
const REQUESTS: usize = 150;
const GROUPS: [GroupId; 3] = [GroupId(1), GroupId(2), GroupId(3)];
/// So that a short run has many files, flushes and compactions.
const SIZES: StoreSizes = StoreSizes {
    memtable_bytes: 64 << 10,
    blob_file_bytes: 48 << 10,
};

/// Records the lists of writes that the writer makes of the requests, and which requests it reports
/// before a crash.
struct Recorder {
    store: RocksStore,
    device: Arc<Mutex<Device>>,
    written: Mutex<Vec<Vec<Write>>>,
    reported: Mutex<BTreeMap<GroupId, u64>>,
    count: AtomicUsize,
}

impl Recorder {
    /// Waits until `count` requests are reported, or the store has failed.
    fn await_reports(&self, count: usize) {
        while self.count.load(Ordering::Relaxed) < count
            && self.store.storage.run_between_commits(|_| Ok(())).is_ok()
        {
            std::thread::park_timeout(std::time::Duration::from_micros(50));
        }
    }
}

impl PersistedListener for Wrapped<Recorder> {
    /// `number` is 0 unless the request has asked for a sync.
    fn on_persisted(&self, group: GroupId, number: u64) {
        if number > 0 && self.0.device.lock().image.is_none() {
            self.0.reported.lock().insert(group, number);
        }
        self.0.count.fetch_add(1, Ordering::Relaxed);
    }
}

impl Wrapper for Recorder {
    fn store(&self) -> &RocksStore {
        &self.store
    }

    fn write(&self, writes: &[Write], sync: bool) -> Result<(), Error> {
        self.written.lock().push(writes.to_vec());
        self.store.write(writes, sync)
    }
}

/// Each request sets its group's commit index to its own number.
fn numbers(store: &dyn LogStore) -> Result<Vec<u64>, Error> {
    GROUPS
        .iter()
        .map(|group| Ok(store.replica_state(*group)?.map_or(0, |state| state.commit)))
        .collect()
}

fn contents(store: &dyn LogStore) -> Result<impl PartialEq + use<>, Error> {
    let of = |group| {
        Ok((
            store.entries(group, 1, 0..u64::MAX, usize::MAX)?,
            store.snapshot_chunk(group, 1, 1, 0)?,
        ))
    };
    GROUPS.into_iter().map(of).collect::<Result<Vec<_>, _>>()
}

fn random_write(random: &mut Random, group: GroupId, number: u64, last: &mut u64) -> Write {
    match random.below(40) {
        0 => Write::DropLogGeneration {
            group,
            log_generation: 1,
        },
        1 => {
            // The long one does not fit into a journal.
            let data = entry(0, number, if random.below(8) == 0 { MIB } else { 3_000 }).data;
            Write::SnapshotChunk {
                group,
                log_generation: 1,
                snapshot_index: 1,
                number: 0,
                data,
            }
        }
        2..16 => {
            let start = last.saturating_sub(random.below(20) as u64);
            remove(group, 1, start..start + random.below(12) as u64)
        }
        _ => {
            let previous_last_index = *last;
            let first = (*last + 1)
                .saturating_sub(random.below(8) as u64 / 6)
                .max(1);
            *last = first + random.below(2) as u64;
            let entries = (first..=*last).map(|index| match random.below(6) {
                0 => suite::holder(
                    index,
                    number,
                    &[random.below(5) as u8, random.below(200) as u8],
                ),
                size => entry(index, number, [20, 20, 900, 6_000, 40_000][size - 1]),
            });
            Write::Append {
                group,
                log_generation: 1,
                entries: entries.collect(),
                previous_last_index,
            }
        }
    }
}

/// Submits random requests, with upkeep and reads beside them. Ends early if the writer fails.
fn exercise(
    recorder: Arc<Wrapped<Recorder>>,
    model: &MemoryStore,
    random: &mut Random,
) -> Result<(), String> {
    let writer = Writer::start(recorder.clone(), |_| {}).expect("a thread");
    let mut lasts = GROUPS.map(|group| model.last_index(group, 1).expect("it works").unwrap_or(0));
    let first = numbers(model)
        .expect("it works")
        .into_iter()
        .max()
        .unwrap_or(0)
        + 1;
    let store = &recorder.0.store;
    for number in (first..).take(REQUESTS) {
        let at = random.below(GROUPS.len());
        let needs_sync = random.below(3) == 0;
        let group = GROUPS[at];
        let writes = vec![
            random_write(random, group, number, &mut lasts[at]),
            Write::ReplicaState {
                group,
                state: state(number),
            },
        ];
        let on_persisted = Some(PersistedCallback {
            listener: recorder.clone(),
            group,
            write_number: if needs_sync { number } else { 0 },
        });
        if writer
            .submit(Request {
                writes,
                needs_sync,
                on_persisted,
            })
            .is_err()
        {
            break;
        }
        if random.below(3) > 0 {
            recorder.0.await_reports((number + 1 - first) as usize);
        }
        if random.below(10) == 0 {
            IS_UPKEEP.set(true);
            let _may_fail = if random.below(4) == 0 {
                store.upkeep.reclaim_all_space()
            } else {
                store.upkeep.collect_all_garbage()
            };
            IS_UPKEEP.set(false);
        }
        match LogStore::entries(
            store,
            group,
            1,
            lasts[at].saturating_sub(8)..u64::MAX,
            usize::MAX,
        ) {
            Err(error) if error.is_damage() => {
                return Err(format!("a read reports damage: {error}"));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Checks that `store` has the contents after a prefix of `written` that has all `reported`
/// requests, and makes `model` equal to it.
fn compare(
    store: &RocksStore,
    model: &MemoryStore,
    written: Vec<Vec<Write>>,
    reported: &BTreeMap<GroupId, u64>,
) -> Result<(), String> {
    let text = |error: Error| error.to_string();
    let found = numbers(store).map_err(text)?;
    let mut written = written.into_iter();
    while numbers(model).map_err(text)? != found {
        model
            .write(
                &written
                    .next()
                    .ok_or("the states are those of no prefix of the writes")?,
                true,
            )
            .map_err(text)?;
    }
    if GROUPS
        .iter()
        .zip(&found)
        .any(|(group, found)| reported.get(group).is_some_and(|reported| found < reported))
    {
        return Err(format!(
            "it has the requests {found:?}, but {reported:?} were reported as synced"
        ));
    }
    let is_equal = contents(store).map_err(text)? == contents(model).map_err(text)?;
    if is_equal {
        Ok(())
    } else {
        Err("the contents differ".into())
    }
}

fn run(seed: u64, bug: Option<Bug>) -> Result<(), String> {
    let mut random = Random(seed);
    let model = MemoryStore::new().with_body_sharing(suite::find_bodies);
    let mut directory = Directory::new();
    let mut killed_on = None::<Arc<Mutex<Device>>>;
    let mut written = Vec::new();
    let mut reported = BTreeMap::new();
    for round in 0..ROUNDS {
        let faults = [
            Fault::PowerCut,
            Fault::PowerCut,
            Fault::PowerCut,
            Fault::Kill,
            Fault::Full,
            Fault::FailingReads,
        ];
        let fault = faults[random.below(faults.len())];
        let calls_max = [60, 900, 900][random.below(3)];
        let when = (fault, 1 + random.below(calls_max));
        let earlier = killed_on.take();
        let attached = Device::attach(
            &directory,
            earlier.as_deref().map(Mutex::lock).as_deref(),
            when,
            bug,
            Random(seed << 8),
        );
        let fail = |problem: String| format!("seed {seed}, round {round}, {when:?}: {problem}");
        match directory.open_with(SIZES) {
            Ok(store) if attached.0.lock().image.is_none() => {
                // A copy is compared, because the device may fail to read. The lock keeps RocksDB's
                // threads from writing.
                let copy = (attached.0.lock(), killed(&directory)).1;
                let recovered = copy
                    .open_with(SIZES)
                    .map_err(|error| fail(error.to_string()))?;
                compare(&recovered, &model, std::mem::take(&mut written), &reported)
                    .map_err(fail)?;
                let device = attached.0.clone();
                let (no_writes, no_reports, count) = Default::default();
                let recorder = Recorder {
                    store,
                    device,
                    written: no_writes,
                    reported: no_reports,
                    count,
                };
                let recorder = Arc::new(Wrapped(recorder));
                exercise(recorder.clone(), &model, &mut random).map_err(fail)?;
                attached.0.lock().crash();
                written = recorder.0.written.lock().clone();
                reported = recorder.0.reported.lock().clone();
            }
            Err(error) if error.is_damage() || matches!(fault, Fault::PowerCut | Fault::Kill) => {
                return Err(fail(error.to_string()));
            }
            // The fault has met the recovery.
            Ok(_) | Err(_) => attached.0.lock().crash(),
        }
        directory = attached.0.lock().image.take().expect("it has crashed");
        // What a killed process has not synced can still be lost in a power cut.
        killed_on = (fault != Fault::PowerCut).then(|| attached.0.clone());
    }
    let store = directory
        .open_with(SIZES)
        .map_err(|error| format!("seed {seed}: {error}"))?;
    compare(&store, &model, written, &reported)
        .map_err(|problem| format!("seed {seed}: {problem}"))?;
    Ok(())
}

#[test]
fn no_fault_below_the_store_loses_a_synced_write_or_tears_one() {
    for seed in
        1..=std::env::var("STORE_SEEDS").map_or(SEEDS, |seeds| seeds.parse().expect("a number"))
    {
        assert_eq!(run(seed, None), Ok(()));
    }
}

#[test]
fn every_missing_sync_is_caught() {
    for bug in [
        Bug::Records,
        Bug::Copies,
        Bug::Directory,
        Bug::Log,
        Bug::Ring,
        Bug::LogBeforeDeletion,
    ] {
        let caught = (1..=CAUGHT_WITHIN).find_map(|seed| run(seed, Some(bug)).err());
        eprintln!(
            "{bug:?}: {}",
            caught.unwrap_or_else(|| panic!("{bug:?} is not caught"))
        );
    }
}
