//! Tests of a disk that is short of space: spare entries give way, and an old log makes room for a
//! snapshot.

use std::sync::mpsc;

use super::*;
use crate::group::staging::{SnapshotStager, delete_staged_snapshots};
use crate::log::writer::{Request, SubmitWrite, WriterStopped};
use crate::transport::{self, SnapshotOffer};

/// The generation that a discarded log is replaced with. No snapshot of a test reaches it.
const EMPTY_GENERATION: u32 = 1_000;

impl World {
    fn stored_state(&self, node: NodeId) -> crate::log::ReplicaState {
        self.replicas[&node]
            .store
            .replica_state(GROUP)
            .expect("a healthy store")
            .expect("a state")
    }

    /// Node 1 leads, and all nodes have a live entry.
    fn with_backlog() -> Self {
        let mut world = Self::new(1);
        world.event(NodeId(1), Event::Campaign);
        world.heal();
        assert!(world.propose(2));
        world.heal();
        world
    }

    /// Node 3 has missed entries that the others have removed. Returns the snapshot that is on its
    /// way to it.
    fn with_held_snapshot() -> (Self, (NodeId, NodeId, Packet)) {
        let mut world = Self::with_backlog();
        world.crash(NodeId(3));
        world.event(NodeId(1), Event::PeerDown(NodeId(3)));
        assert!(world.propose(4));
        world.settle();
        world.event(NodeId(1), Event::Tick);
        world.event(NodeId(1), Event::RemoveSpareEntries);
        world.settle();
        world.open(NodeId(3));
        world.event(NodeId(1), Event::PeerUp(NodeId(3)));
        let snapshot = world
            .settle_without_snapshots()
            .pop()
            .expect("node 3 needs a snapshot");
        (world, snapshot)
    }

    /// Like [`World::settle`], but returns the snapshots instead of delivering them.
    fn settle_without_snapshots(&mut self) -> Vec<(NodeId, NodeId, Packet)> {
        let mut snapshots = Vec::new();
        loop {
            for node in NODES {
                while !self.replicas[&node].writes.is_empty() {
                    self.write(node);
                }
            }
            match self.packets.first() {
                None => return snapshots,
                Some((_, _, Packet::Snapshot { .. })) => snapshots.push(self.packets.remove(0)),
                Some((_, _, Packet::Raft(_))) => self.receive(0),
            }
        }
    }

    /// Lets the leader tick while node 3 refuses each snapshot. Returns how many it has refused.
    fn refuse_snapshots_for(&mut self, ticks: usize) -> usize {
        let mut refused = 0;
        for _ in 0..ticks {
            self.event(NodeId(1), Event::Tick);
            for _ in self.settle_without_snapshots() {
                self.event(
                    NodeId(1),
                    Event::SnapshotSent {
                        to: NodeId(3),
                        has_succeeded: false,
                    },
                );
                refused += 1;
            }
        }
        refused
    }

    /// Tells node 3 that the snapshot does not fit, and lets its peers answer.
    fn report_shortage(&mut self, snapshot: &Packet) {
        let Packet::Snapshot { message, .. } = snapshot else {
            panic!("the packet is no snapshot")
        };
        let shortage = SnapshotSpaceShortage {
            announcement: message.clone(),
            empty_log_generation: EMPTY_GENERATION,
            is_transfer_refused: true,
        };
        self.event(NodeId(3), Event::SnapshotLacksRoom(Box::new(shortage)));
        assert!(
            !self.core(NodeId(3)).must_discard_log(),
            "no peer has answered yet"
        );
        self.settle_without_snapshots();
    }

    /// Does what the owner of node 3's replica does.
    fn discard_and_reopen(&mut self) {
        let writes = self.core(NodeId(3)).discard_log_writes();
        self.replicas[&NodeId(3)]
            .store
            .write(&writes, true)
            .expect("a healthy store");
        self.crash(NodeId(3));
        self.open(NodeId(3));
    }
}

#[test]
fn refused_snapshots_are_offered_less_often_until_the_member_returns() {
    let (mut world, _) = World::with_held_snapshot();
    world.event(
        NodeId(1),
        Event::SnapshotSent {
            to: NodeId(3),
            has_succeeded: false,
        },
    );
    assert_eq!(
        world.refuse_snapshots_for(5),
        5,
        "the first retries do not wait"
    );

    world.refuse_snapshots_for(2_000);
    assert_eq!(
        world.refuse_snapshots_for(1_000),
        20,
        "the longest pause has 50 ticks"
    );

    world.event(NodeId(1), Event::PeerUp(NodeId(3)));
    assert_eq!(world.refuse_snapshots_for(5), 5);
    world.heal();
    world.check();
}

#[test]
fn giving_way_spares_a_close_follower_until_it_has_stalled() {
    let mut world = World::with_backlog();
    let held = world.core(NodeId(3)).status().last_index;
    assert!(world.propose(1));
    world.settle_but(NodeId(3));
    let mut requests = 0;
    while world.stored_state(NodeId(1)).compacted_index <= held {
        assert!(
            requests < 2 * ELECTION_TIMEOUT_TICKS,
            "a member that never advances keeps the log"
        );
        world.event(NodeId(1), Event::RemoveSpareEntries);
        world.settle_but(NodeId(3));
        requests += 1;
    }
    assert!(
        requests > ELECTION_TIMEOUT_TICKS,
        "the follower had only {requests} requests to advance"
    );
    world.heal();
    world.check();
}

#[test]
fn a_follower_gives_way_without_a_leader_and_keeps_its_live_entries() {
    let mut world = World::with_backlog();
    assert!(world.propose(1));
    world.heal();
    world.crash(NodeId(1));
    world.crash(NodeId(3));
    world.event(NodeId(2), Event::RemoveSpareEntries);
    world.settle();
    let stored = world.replicas[&NodeId(2)]
        .store
        .entries(GROUP, 0, 0..u64::MAX, usize::MAX)
        .expect("a healthy store");
    let indexes: Vec<u64> = stored.iter().map(|entry| entry.index).collect();
    assert_eq!(
        indexes,
        Vec::from_iter(world.core(NodeId(2)).machine().live.keys().copied())
    );
    world.crash(NodeId(2));
    world.heal();
    world.check();
}

#[test]
fn a_log_is_discarded_during_a_transfer_that_is_not_repeated() {
    let (mut world, snapshot) = World::with_held_snapshot();
    world.report_shortage(&snapshot.2);
    assert!(world.core(NodeId(3)).must_discard_log());
    world.discard_and_reopen();
    assert_eq!(
        world.replicas[&NodeId(3)].store.log_generations(GROUP),
        Ok(Vec::new())
    );
    for _ in 0..ELECTION_TIMEOUT_TICKS {
        world.event(NodeId(1), Event::Tick);
        world.event(NodeId(3), Event::Tick);
        assert!(
            world.settle_without_snapshots().is_empty(),
            "a second snapshot is sent beside the first"
        );
    }
    assert!(world.core(NodeId(1)).is_awaiting_readmission(NodeId(3)));
    world.packets.push(snapshot);
    world.heal();
    world.check();
    assert!(!world.core(NodeId(3)).may_have_lost_log());
}

#[test]
fn a_log_stays_unless_the_leader_and_a_majority_without_it_answer() {
    for silent in [1, 2] {
        let (mut world, snapshot) = World::with_held_snapshot();
        world.crash(NodeId(silent));
        world.report_shortage(&snapshot.2);
        assert!(
            !world.core(NodeId(3)).must_discard_log(),
            "without node {silent}"
        );
    }
}

#[test]
fn a_peer_that_has_lost_its_log_confirms_nothing() {
    let (mut world, snapshot) = World::with_held_snapshot();
    world.crash(NodeId(2));
    let state = crate::log::ReplicaState {
        may_have_lost_log: true,
        ..world.stored_state(NodeId(2))
    };
    world.replicas[&NodeId(2)]
        .store
        .write(
            &[Write::ReplicaState {
                group: GROUP,
                state,
            }],
            true,
        )
        .expect("a healthy store");
    world.open(NodeId(2));
    world.event(NodeId(2), Event::Tick);
    world.settle_without_snapshots();
    world.event(NodeId(1), Event::Tick);
    world.settle_without_snapshots();
    world.report_shortage(&snapshot.2);
    assert!(
        world.core(NodeId(2)).status().applied_index
            >= world.stored_state(NodeId(1)).snapshot_index
    );
    assert!(!world.core(NodeId(3)).must_discard_log());
}

#[test]
fn a_peer_with_a_postponed_repair_confirms_nothing() {
    for is_postponed in [false, true] {
        let (mut world, snapshot) = World::with_held_snapshot();

        // A repair stays postponed only while an entry is not applied. So node 2 gets one more
        // entry, and its acknowledgement is lost.
        assert!(world.propose(6));
        world.write(NodeId(1));
        while let Some(append) = world.packets.iter().position(|(_, to, _)| *to == NodeId(2)) {
            world.receive(append);
        }
        world.write(NodeId(2));
        world.packets.clear();
        let status = world.core(NodeId(2)).status();
        assert!(status.applied_index < status.last_index);

        if is_postponed {
            let replica = world.replicas.get_mut(&NodeId(2)).expect("a known node");
            let core = replica.core.as_mut().expect("the node runs");
            core.replica_state_mut().verifies_again_at = status.last_index;
        }
        world.report_shortage(&snapshot.2);
        assert!(!world.core(NodeId(2)).is_repairing());
        assert_eq!(world.core(NodeId(3)).must_discard_log(), !is_postponed);
    }
}

#[test]
fn the_answers_end_with_their_leader_and_with_the_snapshots_installation() {
    let (mut world, snapshot) = World::with_held_snapshot();
    world.report_shortage(&snapshot.2);
    world.event(NodeId(3), Event::PeerDown(NodeId(1)));
    assert!(!world.core(NodeId(3)).must_discard_log());

    let (mut world, snapshot) = World::with_held_snapshot();
    world.report_shortage(&snapshot.2);
    world.packets.push(snapshot);
    world.settle();
    assert!(!world.core(NodeId(3)).must_discard_log());
}

#[test]
fn a_replica_that_has_discarded_its_log_elects_nobody() {
    let (mut world, snapshot) = World::with_held_snapshot();
    world.report_shortage(&snapshot.2);
    world.discard_and_reopen();
    world.crash(NodeId(1));
    for _ in 0..10 * ELECTION_TIMEOUT_TICKS {
        for node in [2, 3] {
            world.event(NodeId(node), Event::PeerDown(NodeId(1)));
            world.event(NodeId(node), Event::Tick);
        }
        world.settle();
        assert!(world.cores().all(|core| core.role() == Role::Follower));
    }
    world.heal();
    world.check();
}

/// A log writer that writes at once.
struct Direct(Arc<MemoryStore>);

impl SubmitWrite for Direct {
    fn submit(&self, request: Request) -> Result<(), WriterStopped> {
        self.0
            .write(&request.writes, request.needs_sync)
            .expect("a healthy store");
        if let Some(done) = request.on_persisted {
            done.listener.on_persisted(done.group, done.write_number);
        }
        Ok(())
    }
}

#[test]
fn a_snapshot_that_has_not_fitted_is_refused_until_there_is_room_or_it_is_smaller() {
    let store = Arc::new(MemoryStore::new());
    let disk_space = Arc::new(DiskSpace::default());
    let stager = SnapshotStager::new(
        store.clone(),
        Arc::new(Direct(store.clone())),
        disk_space.clone(),
        1_000,
    );
    let (events_tx, events_rx) = mpsc::channel();
    // Offers a snapshot of 4,000 bytes. Returns how many of its four entries were taken, unless it
    // was refused at once.
    let offer = |announced_bytes: u64, usable_bytes: u64| {
        disk_space.record_measurement(FreeSpace {
            until_alarm_bytes: 0,
            usable_bytes,
        });
        let message = Message {
            reject_hint: announced_bytes,
            ..Message::default()
        };
        let message = codec::encode(&message, 0, |_| Err(())).expect("it has no entries");
        let events_tx = events_tx.clone();
        let deliver = move |event| events_tx.send(event).expect("the test listens");
        let mut sink = stager
            .begin_receiving(
                NodeId(1),
                SnapshotOffer {
                    group: GROUP,
                    message,
                },
                deliver,
            )
            .ok()?;
        let entry = |index| transport::LogEntry {
            index,
            data: vec![0; 960].into(),
            ..Default::default()
        };
        Some(
            (1..=4)
                .take_while(|index| sink.receive_entries(vec![entry(*index)]).is_ok())
                .count(),
        )
    };

    assert_eq!(
        offer(9_000, 2_500),
        Some(2),
        "the announced size is only an estimate"
    );
    assert!(
        matches!(events_rx.try_iter().last(), Some(Event::SnapshotLacksRoom(shortage)) if shortage.is_transfer_refused)
    );
    assert_eq!(store.disk_usage_bytes(), Ok(0));
    assert_eq!(offer(9_000, 2_500), None);
    assert_eq!(offer(2_000, 2_500), Some(2));
    assert_eq!(offer(9_000, 4_000), Some(4));
}

#[test]
fn a_start_drops_what_was_staged_and_nothing_else() {
    let mut world = World::with_backlog();
    world.crash(NodeId(3));
    let store = world.replicas[&NodeId(3)].store.clone();
    let staged = Write::SnapshotChunk {
        group: GROUP,
        log_generation: 7,
        snapshot_index: 9,
        number: 0,
        data: "x".into(),
    };
    store.write(&[staged], true).expect("a healthy store");
    delete_staged_snapshots(&*store).expect("a healthy store");
    assert_eq!(store.log_generations(GROUP), Ok(vec![0]));
}
