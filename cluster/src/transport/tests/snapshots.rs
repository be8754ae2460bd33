//! Snapshots between two nodes: complete ones, and every way to end one early.

use super::*;

/// Records the parts that it receives. Fails on a chunk of `poison_len` bytes.
pub(super) struct RecorderSink {
    recorder: Arc<Recorder>,
    finished: bool,
    /// It wants one body of each entry, one at a time.
    lacking: Vec<u64>,
}

impl RecorderSink {
    pub(super) fn new(recorder: Arc<Recorder>) -> Self {
        Self {
            recorder,
            finished: false,
            lacking: Vec::new(),
        }
    }
}

impl SnapshotSink for RecorderSink {
    fn receive_state_chunk(&mut self, chunk: Bytes) -> Result<(), BoxError> {
        if chunk.len() == self.recorder.poison_len {
            return Err("the disk is full".into());
        }
        self.recorder
            .note(Seen::SinkEvent(SinkEvent::State(chunk.len())));
        Ok(())
    }

    fn receive_entries(&mut self, entries: Vec<LogEntry>) -> Result<(), BoxError> {
        self.recorder.note(Seen::SinkEvent(SinkEvent::Entries(
            entries.iter().map(|entry| entry.index).collect(),
        )));
        self.lacking.extend(entries.iter().map(|entry| entry.index));
        Ok(())
    }

    fn next_missing_bodies(&mut self) -> Vec<BodyPosition> {
        Vec::from_iter(self.lacking.last().map(|&index| BodyPosition {
            index,
            offset: 0,
            len: 1_500_000,
        }))
    }

    fn receive_bodies(&mut self, bodies: Vec<Bytes>) -> Result<(), BoxError> {
        assert!(bodies == read_bodies(&self.next_missing_bodies())?);
        self.lacking.pop();
        Ok(())
    }

    fn finish(mut self: Box<Self>, end: SnapshotEnd) -> Result<(), BoxError> {
        assert_eq!((end.entry_count, self.lacking.len()), (3, 0));
        self.finished = true;
        self.recorder.note(Seen::SinkEvent(SinkEvent::Finished));
        Ok(())
    }
}

impl Drop for RecorderSink {
    fn drop(&mut self) {
        if !self.finished {
            self.recorder.note(Seen::SinkEvent(SinkEvent::Aborted));
        }
    }
}

type Parts = Vec<Result<SnapshotPart, BoxError>>;

fn state(len: usize) -> Result<SnapshotPart, BoxError> {
    Ok(SnapshotPart::State(Bytes::from(vec![7; len])))
}

fn entries(indexes: &[u64]) -> Result<SnapshotPart, BoxError> {
    let entry = |index: &u64| LogEntry {
        index: *index,
        data: Bytes::from(vec![9; 700_000]),
        ..LogEntry::default()
    };
    Ok(SnapshotPart::Entries(indexes.iter().map(entry).collect()))
}

fn read_bodies(wanted: &[BodyPosition]) -> Result<Vec<Bytes>, BoxError> {
    Ok(wanted
        .iter()
        .map(|body| vec![body.index as u8; body.len as usize].into())
        .collect())
}

fn send(
    handle: &TransportHandle,
    to: NodeId,
    message: &'static str,
    parts: Parts,
) -> Result<(), SnapshotError> {
    send_lazily(handle, to, message, parts.into_iter())
}

fn send_lazily(
    handle: &TransportHandle,
    to: NodeId,
    message: &'static str,
    parts: impl Iterator<Item = Result<SnapshotPart, BoxError>> + Send + 'static,
) -> Result<(), SnapshotError> {
    let (done_tx, done_rx) = mpsc::channel();
    let snapshot = OutgoingSnapshot {
        group: GroupId(42),
        message: Bytes::from_static(message.as_bytes()),
        parts: Box::new(parts),
        read_bodies: Box::new(read_bodies),
        on_finished: Box::new(move |outcome| done_tx.send(outcome).expect("the test waits")),
    };
    handle.transport().send_snapshot(to, snapshot);
    done_rx.recv_timeout(DEADLINE).expect("an outcome")
}

fn sunk(recorder: &Recorder) -> Vec<SinkEvent> {
    let seen = recorder.seen.lock().expect("no panic");
    let sunk = seen.iter().filter_map(|seen| {
        if let Seen::SinkEvent(sunk) = seen {
            Some(sunk.clone())
        } else {
            None
        }
    });
    sunk.collect()
}

#[test]
fn a_snapshot_arrives_part_by_part() {
    let [(h1, ..), (_h2, r2, _)] = pair(patient());
    let parts = vec![
        state(100),
        state(0),
        state((5 << 20) + 3),
        entries(&[4, 8]),
        entries(&[15]),
    ];
    send(&h1, NodeId(2), "news", parts).expect("installed");
    let due = [
        SinkEvent::Begun(NodeId(1), GroupId(42)),
        SinkEvent::State(100),
        SinkEvent::State(0),
        SinkEvent::State((5 << 20) + 3),
        SinkEvent::Entries(vec![4, 8]),
        SinkEvent::Entries(vec![15]),
        SinkEvent::Finished,
    ];
    assert_eq!(sunk(&r2), due);
}

#[test]
fn a_source_that_fails_aborts() {
    let [(h1, ..), (_h2, r2, _)] = pair(patient());
    // The source fails only once the first part has arrived, because an abort discards what is
    // still on its way.
    let receiver = Arc::clone(&r2);
    let failure = std::iter::once_with(move || {
        receiver.wait_for(&Seen::SinkEvent(SinkEvent::State(100)));
        Err("lost an entry".into())
    });
    let parts = [state(100)].into_iter().chain(failure).chain([state(1)]);
    let error = send_lazily(&h1, NodeId(2), "news", parts).expect_err("aborted");
    assert_eq!(error.to_string(), "its source failed: lost an entry");
    r2.wait_for(&Seen::SinkEvent(SinkEvent::Aborted));
    assert_eq!(
        sunk(&r2),
        [
            SinkEvent::Begun(NodeId(1), GroupId(42)),
            SinkEvent::State(100),
            SinkEvent::Aborted
        ]
    );
}

#[test]
fn a_sink_that_fails_aborts_and_says_why() {
    let [(h1, ..), (_h2, r2, _)] = pair(patient());
    let parts = std::iter::once(state(13))
        .chain((0..100).map(|_| state(1 << 20)))
        .collect();
    let error = send(&h1, NodeId(2), "news", parts).expect_err("aborted");
    assert_eq!(error.to_string(), "node n2 refused it: the disk is full");
    r2.wait_for(&Seen::SinkEvent(SinkEvent::Aborted));
}

#[test]
fn an_unwanted_snapshot_is_refused() {
    let [(h1, ..), (_h2, r2, _)] = pair(patient());
    let error = send(&h1, NodeId(2), "unwanted", vec![state(100)]).expect_err("refused");
    assert_eq!(error.to_string(), "node n2 refused it: not wanted here");
    assert_eq!(sunk(&r2), []);
}

#[test]
fn a_snapshot_to_an_unknown_or_absent_peer_fails() {
    let (h1, _) = start(
        identity(NodeId(1), 1, "s"),
        free(),
        vec![peer(NodeId(2), free())],
        patient(),
    );
    assert!(matches!(
        send(&h1, NodeId(3), "news", Vec::new()),
        Err(SnapshotError::NoPeer)
    ));
    assert!(matches!(
        send(&h1, NodeId(2), "news", Vec::new()),
        Err(SnapshotError::Broken(..))
    ));
}

#[test]
fn a_snapshot_without_the_secret_is_refused() {
    let at1 = free();
    let at2 = free();
    let (h1, _) = start(
        identity(NodeId(1), 1, "s"),
        at1,
        vec![peer(NodeId(2), at2)],
        patient(),
    );
    let (_h2, r2) = start(
        identity(NodeId(2), 1, "other"),
        at2,
        vec![peer(NodeId(1), at1)],
        patient(),
    );
    assert!(matches!(
        send(&h1, NodeId(2), "news", vec![state(1)]),
        Err(SnapshotError::Refused(..))
    ));
    assert_eq!(sunk(&r2), []);
}

#[test]
fn a_receiver_that_goes_away_breaks_the_snapshot() {
    let [(h1, ..), (h2, r2, _)] = pair(patient());
    let (done_tx, done_rx) = mpsc::channel();
    let snapshot = OutgoingSnapshot {
        group: GroupId(42),
        message: Bytes::new(),
        parts: Box::new(std::iter::repeat_with(|| state(1 << 20))),
        read_bodies: Box::new(read_bodies),
        on_finished: Box::new(move |outcome| done_tx.send(outcome).expect("the test waits")),
    };
    h1.transport().send_snapshot(NodeId(2), snapshot);
    r2.wait_for(&Seen::SinkEvent(SinkEvent::State(1 << 20)));
    h2.shutdown();
    assert!(matches!(
        done_rx.recv_timeout(DEADLINE).expect("an outcome"),
        Err(SnapshotError::Broken(..))
    ));
    r2.wait_for(&Seen::SinkEvent(SinkEvent::Aborted));
}

#[test]
fn a_shutdown_aborts_running_and_queued_transfers() {
    let options = Options {
        concurrent_snapshots_max: 1,
        snapshots_waiting_max: 1,
        ..patient()
    };
    let [(h1, ..), (_h2, r2, _)] = pair(options);
    let (done_tx, done_rx) = mpsc::channel();
    let endless = |group| {
        let done_tx = done_tx.clone();
        OutgoingSnapshot {
            group,
            message: Bytes::new(),
            parts: Box::new(std::iter::repeat_with(|| state(1 << 20))),
            read_bodies: Box::new(read_bodies),
            on_finished: Box::new(move |outcome| {
                done_tx.send((group, outcome)).expect("the test waits")
            }),
        }
    };
    for group in 1..=3 {
        h1.transport()
            .send_snapshot(NodeId(2), endless(GroupId(group)));
    }
    let outcome = done_rx.recv_timeout(DEADLINE).expect("an outcome");
    assert!(
        matches!(outcome, (GroupId(3), Err(SnapshotError::Busy))),
        "{outcome:?}"
    );
    r2.wait_for(&Seen::SinkEvent(SinkEvent::State(1 << 20)));
    h1.shutdown();
    for _ in 0..2 {
        let (_, outcome) = done_rx.recv_timeout(DEADLINE).expect("an outcome");
        assert!(
            matches!(outcome, Err(SnapshotError::ShutDown)),
            "{outcome:?}"
        );
    }
}
