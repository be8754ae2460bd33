use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, mpsc};
use std::time::Duration;

use super::super::memory::MemoryStore;
use super::super::samples::append;
use super::*;

const PATIENCE: Duration = Duration::from_secs(20);

type Report = (GroupId, u64);

struct Listener(Mutex<mpsc::Sender<Report>>);

impl PersistedListener for Listener {
    fn on_persisted(&self, group: GroupId, number: u64) {
        // The test may have dropped the receiver already.
        let _ = self
            .0
            .lock()
            .expect("no test panics while it reports")
            .send((group, number));
    }
}

fn listener() -> (Arc<Listener>, mpsc::Receiver<Report>) {
    let (report_tx, report_rx) = mpsc::channel();
    (Arc::new(Listener(Mutex::new(report_tx))), report_rx)
}

fn request(
    listener: &Arc<Listener>,
    group: GroupId,
    write_number: u64,
    needs_sync: bool,
) -> Request {
    let done = PersistedCallback {
        listener: listener.clone(),
        group,
        write_number,
    };
    Request {
        writes: vec![append(
            group,
            write_number..write_number + 1,
            1,
            write_number - 1,
        )],
        needs_sync,
        on_persisted: Some(done),
    }
}

fn unexpected(error: Error) {
    panic!("{error}");
}

/// A store whose writes wait until the test lets them through.
struct Gate {
    store: MemoryStore,
    entered_tx: mpsc::Sender<(usize, bool)>,
    pass_rx: Mutex<mpsc::Receiver<()>>,
    is_congested: AtomicBool,
}

impl LogStore for Gate {
    fn groups(&self) -> Result<Vec<GroupId>, Error> {
        self.store.groups()
    }
    fn replica_state(&self, group: GroupId) -> Result<Option<crate::log::ReplicaState>, Error> {
        self.store.replica_state(group)
    }
    fn log_generations(&self, group: GroupId) -> Result<Vec<u32>, Error> {
        self.store.log_generations(group)
    }
    fn last_index(&self, group: GroupId, generation: u32) -> Result<Option<u64>, Error> {
        self.store.last_index(group, generation)
    }
    fn entries(
        &self,
        group: GroupId,
        generation: u32,
        range: std::ops::Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<crate::log::LogEntry>, Error> {
        self.store.entries(group, generation, range, bytes_max)
    }
    fn entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<crate::log::LogEntry>, Error> {
        self.store.entry(group, generation, index)
    }
    fn snapshot_chunk(
        &self,
        group: GroupId,
        generation: u32,
        at: u64,
        n: u32,
    ) -> Result<Option<bytes::Bytes>, Error> {
        self.store.snapshot_chunk(group, generation, at, n)
    }
    fn write(&self, writes: &[Write], sync: bool) -> Result<(), Error> {
        self.entered_tx
            .send((writes.len(), sync))
            .expect("the test is waiting");
        self.pass_rx
            .lock()
            .expect("one writer")
            .recv_timeout(PATIENCE)
            .expect("the test lets it through");
        self.store.write(writes, sync)
    }
    fn is_congested(&self) -> bool {
        self.is_congested.load(Ordering::Relaxed)
    }
    fn disk_usage_bytes(&self) -> Result<u64, Error> {
        self.store.disk_usage_bytes()
    }
}

fn gate() -> (Arc<Gate>, mpsc::Receiver<(usize, bool)>, mpsc::Sender<()>) {
    let (entered_tx, entered_rx) = mpsc::channel();
    let (pass_tx, pass_rx) = mpsc::channel();
    (
        Arc::new(Gate {
            store: MemoryStore::new(),
            entered_tx,
            pass_rx: Mutex::new(pass_rx),
            is_congested: AtomicBool::new(false),
        }),
        entered_rx,
        pass_tx,
    )
}

/// A write request that is large enough for the writer to hold it back while the store is
/// congested.
fn large_request(listener: &Arc<Listener>, group: GroupId) -> Request {
    let writes = vec![Write::SnapshotChunk {
        group,
        log_generation: 0,
        snapshot_index: 1,
        number: 0,
        data: vec![0; 100 << 10].into(),
    }];
    Request {
        writes,
        ..request(listener, group, 1, true)
    }
}

#[test]
fn a_store_that_stays_congested_gets_the_large_request_late() {
    let (gate, _entered_rx, pass_tx) = gate();
    gate.is_congested.store(true, Ordering::Relaxed);
    pass_tx.send(()).expect("the store is open");
    let started = Instant::now();
    let writer = Writer::start(gate, unexpected).expect("a thread");
    let (listener, report_rx) = listener();
    writer
        .submit(large_request(&listener, GroupId(1)))
        .expect("a running writer");
    assert_eq!(report_rx.recv_timeout(PATIENCE), Ok((GroupId(1), 1)));
    assert!(started.elapsed() >= CONGESTION_DELAY_MAX);
}

#[test]
fn requests_queued_during_a_write_form_the_next_batch() {
    let (gate, entered_rx, pass_tx) = gate();
    let writer = Writer::start(gate.clone(), unexpected).expect("a thread");
    let (listener, report_rx) = listener();
    writer
        .submit(request(&listener, GroupId(1), 1, true))
        .expect("a running writer");
    assert_eq!(entered_rx.recv_timeout(PATIENCE), Ok((1, true)));
    for number in 1..=5 {
        for group in 2..=5 {
            writer
                .submit(request(&listener, GroupId(group), number, group == 5))
                .expect("a running writer");
        }
    }
    assert!(
        report_rx.try_recv().is_err(),
        "nothing is reported before it is written"
    );
    pass_tx.send(()).expect("the writer is waiting");
    assert_eq!(
        entered_rx.recv_timeout(PATIENCE),
        Ok((20, true)),
        "four groups, one batch, one sync"
    );
    pass_tx.send(()).expect("the writer is waiting");
    let mut expected = vec![(GroupId(1), 1)];
    expected.extend((1..=5).flat_map(|number| (2..=5).map(move |group| (GroupId(group), number))));
    let reports: Vec<_> = (0..21)
        .map(|_| report_rx.recv_timeout(PATIENCE).expect("a report"))
        .collect();
    assert_eq!(reports, expected);
    writer.stop();
    assert_eq!(gate.store.sync_count(), 2);
}

#[test]
fn syncs_only_where_asked() {
    let store = Arc::new(MemoryStore::new());
    let writer = Writer::start(store.clone(), unexpected).expect("a thread");
    let (listener, report_rx) = listener();
    writer
        .submit(request(&listener, GroupId(1), 1, false))
        .expect("a running writer");
    assert_eq!(report_rx.recv_timeout(PATIENCE), Ok((GroupId(1), 1)));
    assert_eq!((store.unsynced_batch_count(), store.sync_count()), (1, 0));
    let done = PersistedCallback {
        listener,
        group: GroupId(1),
        write_number: 2,
    };
    writer
        .submit(Request {
            writes: vec![],
            needs_sync: true,
            on_persisted: Some(done),
        })
        .expect("a running writer");
    assert_eq!(report_rx.recv_timeout(PATIENCE), Ok((GroupId(1), 2)));
    assert_eq!(
        (store.unsynced_batch_count(), store.sync_count()),
        (0, 1),
        "an empty request syncs what was written before"
    );
}

#[test]
fn batches_are_bounded() {
    let (gate, entered_rx, pass_tx) = gate();
    let writer = Writer::start(gate, unexpected).expect("a thread");
    let (listener, report_rx) = listener();
    writer
        .submit(request(&listener, GroupId(1), 1, true))
        .expect("a running writer");
    entered_rx.recv_timeout(PATIENCE).expect("a write");
    let chunk = |number: u32| Write::SnapshotChunk {
        group: GroupId(2),
        log_generation: 1,
        snapshot_index: 1,
        number,
        data: vec![0; 1 << 20].into(),
    };
    for number in 0..20 {
        let done = PersistedCallback {
            listener: listener.clone(),
            group: GroupId(2),
            write_number: number.into(),
        };
        writer
            .submit(Request {
                writes: vec![chunk(number)],
                needs_sync: true,
                on_persisted: Some(done),
            })
            .expect("a running writer");
    }
    for _ in 0..21 {
        pass_tx.send(()).expect("the store is open");
    }
    for _ in 0..21 {
        report_rx.recv_timeout(PATIENCE).expect("a report");
    }
    // Later sizes depend on how long the writes took.
    let sizes: Vec<_> = entered_rx.try_iter().map(|(writes, _)| writes).collect();
    assert!(
        sizes[0] == 1 && sizes.iter().all(|size| *size <= 8),
        "{sizes:?}"
    );
}

#[test]
fn a_failure_is_final() {
    let store = Arc::new(MemoryStore::new());
    let (fatal_tx, fatal_rx) = mpsc::channel();
    let writer = Writer::start(store.clone(), move |error| {
        fatal_tx.send(error).expect("the test is waiting");
    })
    .expect("a thread");
    let (listener, report_rx) = listener();
    writer
        .submit(request(&listener, GroupId(1), 1, true))
        .expect("a running writer");
    assert_eq!(report_rx.recv_timeout(PATIENCE), Ok((GroupId(1), 1)));
    store.fail_next_write(Error::Io("the disk is gone".into()));
    writer
        .submit(request(&listener, GroupId(1), 2, true))
        .expect("a running writer");
    assert_eq!(
        fatal_rx.recv_timeout(PATIENCE),
        Ok(Error::Io("the disk is gone".into()))
    );
    assert_eq!(
        writer.submit(request(&listener, GroupId(1), 3, true)),
        Err(WriterStopped)
    );
    writer.stop();
    drop(listener);
    assert_eq!(
        report_rx.recv_timeout(PATIENCE).ok(),
        None,
        "what failed is never reported"
    );
    store.crash();
    assert_eq!(store.last_index(GroupId(1), 1), Ok(Some(1)));
}

#[test]
fn a_panic_is_final_too() {
    struct Panics;
    impl PersistedListener for Panics {
        fn on_persisted(&self, _: GroupId, _: u64) {
            panic!("a listener's fault");
        }
    }
    let (fatal_tx, fatal_rx) = mpsc::channel();
    let store = Arc::new(MemoryStore::new());
    let writer = Writer::start(store, move |error| {
        fatal_tx.send(error).expect("the test is waiting");
    })
    .expect("a thread");
    let done = PersistedCallback {
        listener: Arc::new(Panics),
        group: GroupId(1),
        write_number: 1,
    };
    writer
        .submit(Request {
            writes: vec![],
            needs_sync: false,
            on_persisted: Some(done),
        })
        .expect("a running writer");
    assert_eq!(
        fatal_rx.recv_timeout(PATIENCE),
        Ok(Error::Io("the log writer panicked".into()))
    );
}

#[test]
fn stopping_persists_what_is_waiting() {
    let store = Arc::new(MemoryStore::new());
    let writer = Writer::start(store.clone(), unexpected).expect("a thread");
    let (listener, report_rx) = listener();
    for number in 1..=1000 {
        writer
            .submit(request(&listener, GroupId(1), number, true))
            .expect("a running writer");
    }
    writer.stop();
    assert_eq!(
        writer.submit(request(&listener, GroupId(1), 1001, true)),
        Err(WriterStopped)
    );
    drop((writer, listener));
    assert_eq!(report_rx.iter().count(), 1000);
    store.crash();
    assert_eq!(store.last_index(GroupId(1), 1), Ok(Some(1000)));
}
