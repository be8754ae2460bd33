//! A deterministic, single-threaded simulation of a group's replicas on in-memory stores.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::{Buf, BufMut, BytesMut};

use super::*;
use crate::log::LogEntry;
use crate::machine::{Meta, RestoreError};

/// A test machine. An entry with an even payload `n` stays live until `n + 1` is applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Tape {
    pub(super) payloads: Vec<u64>,
    pub(super) live: BTreeMap<u64, u64>,
    pub(super) freed: Vec<u64>,
    /// The indexes with which a loss was reported since the machine was created or restored.
    pub(super) lost_indexes: Vec<u64>,
    /// Whether the machine asks for a snapshot. Only a test sets this.
    pub(super) needs_snapshot: bool,
    /// The live entry whose loss the machine has recorded. Only a test sets this.
    pub(super) recorded_loss: Option<u64>,
}

impl Machine for Tape {
    type Effect = (u64, u64);

    fn apply(&mut self, meta: &Meta, payload: &[u8], out: &mut Vec<(u64, u64)>) {
        let mut bytes = payload;
        while bytes.remaining() >= 8 {
            let value = bytes.get_u64_le();
            self.payloads.push(value);
            if value.is_multiple_of(2) {
                self.live.insert(meta.index, value);
            } else {
                let done: Vec<u64> = self
                    .live
                    .iter()
                    .filter(|(_, live)| **live + 1 == value)
                    .map(|(index, _)| *index)
                    .collect();
                for index in done {
                    self.live.remove(&index);
                    self.freed.push(index);
                }
            }
            out.push((meta.index, value));
        }
    }

    fn apply_lost_entry(&mut self, index: u64) {
        self.lost_indexes.push(index);
    }

    fn snapshot(&self) -> Vec<Bytes> {
        let mut bytes = BytesMut::new();
        bytes.put_u64_le(self.payloads.len() as u64);
        for value in &self.payloads {
            bytes.put_u64_le(*value);
        }
        for (index, value) in &self.live {
            bytes.put_u64_le(*index);
            bytes.put_u64_le(*value);
        }
        vec![bytes.freeze()]
    }

    fn restore(&mut self, chunks: &[Bytes]) -> Result<(), RestoreError> {
        let mut bytes: &[u8] = chunks
            .first()
            .ok_or_else(|| RestoreError::Damaged("no chunk".into()))?;
        let count = bytes.get_u64_le();
        self.payloads = (0..count).map(|_| bytes.get_u64_le()).collect();
        self.live = BTreeMap::new();
        while bytes.has_remaining() {
            let index = bytes.get_u64_le();
            self.live.insert(index, bytes.get_u64_le());
        }
        self.freed.clear();
        self.lost_indexes.clear();
        Ok(())
    }

    fn is_live(&self, index: u64) -> bool {
        self.live.contains_key(&index)
    }

    fn has_recorded_loss_of(&self, index: u64) -> bool {
        self.recorded_loss == Some(index)
    }

    fn live_index_ranges(&self) -> Vec<Range<u64>> {
        self.live.keys().map(|index| *index..index + 1).collect()
    }

    fn take_freed_indexes(&mut self, out: &mut Vec<u64>) {
        out.append(&mut self.freed);
    }

    fn take_snapshot_request(&mut self) -> bool {
        std::mem::take(&mut self.needs_snapshot)
    }
}

pub(super) struct Replica {
    pub(super) store: Arc<MemoryStore>,
    pub(super) core: Option<GroupCore<Tape>>,
    /// The requests that were handed to the log writer and are not written yet.
    pub(super) writes: VecDeque<Waiting>,
    /// Messages to send when the next write is persisted.
    pub(super) once_stored: Vec<(NodeId, Bytes)>,
}

/// A write request that is queued for the log writer.
pub(super) struct Waiting {
    pub(super) writes: Vec<Write>,
    pub(super) sync: bool,
    pub(super) number: Option<u64>,
    pub(super) messages: Vec<(NodeId, Bytes)>,
}

impl Replica {
    pub(super) fn new(store: Arc<MemoryStore>) -> Self {
        Self {
            store,
            core: None,
            writes: VecDeque::new(),
            once_stored: Vec::new(),
        }
    }
}

pub(super) enum Packet {
    Raft(Bytes),
    Snapshot {
        message: Bytes,
        chunks: Vec<Bytes>,
        entries: Vec<LogEntry>,
    },
}

/// The simulated cluster: replicas, stores and network.
pub(super) struct World {
    /// The nodes that have a replica, or are about to get one.
    pub(super) nodes: Vec<NodeId>,
    /// The nodes that joined after the group was created.
    pub(super) joined: Vec<NodeId>,
    pub(super) replicas: BTreeMap<NodeId, Replica>,
    pub(super) packets: Vec<(NodeId, NodeId, Packet)>,
    /// The values whose effect a leader has performed, so they must be committed.
    pub(super) confirmed: Vec<u64>,
    /// The number of snapshots sent.
    pub(super) snapshots: usize,
    pub(super) generation: u32,
    pub(super) random: u64,
    /// The number of process starts.
    pub(super) runs: u64,
    /// Whether replicas that open without stored state may have existed before, on a disk that was
    /// lost.
    pub(super) may_have_lost_log: bool,
    /// The recovery epoch for new replicas.
    pub(super) recovery_epoch: u64,
    /// For new replicas: the earliest placement epoch that can have added them to the group.
    pub(super) added_since_epoch: u64,
    /// How many ticks an empty replica in the log-loss state waits before it bootstraps a new
    /// group.
    pub(super) bootstrap_after_ticks: u64,
}

pub(super) fn options() -> Options {
    Options {
        snapshot_threshold_bytes: 600,
        cache_bytes_max: 200,
        ..Options::default()
    }
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        let mut world = Self {
            nodes: NODES.to_vec(),
            joined: Vec::new(),
            replicas: BTreeMap::new(),
            packets: Vec::new(),
            confirmed: Vec::new(),
            snapshots: 0,
            generation: 1,
            random: seed | 1,
            runs: 0,
            may_have_lost_log: false,
            recovery_epoch: 0,
            added_since_epoch: 0,
            bootstrap_after_ticks: 0,
        };
        world.begin();
        world
    }

    /// Creates three stores, and opens a replica on each.
    pub(super) fn begin(&mut self) {
        for node in NODES {
            let store = Arc::new(MemoryStore::new());
            self.replicas.insert(node, Replica::new(store));
            self.open(node);
        }
    }

    pub(super) fn pick(&mut self, below: usize) -> usize {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        (self.random % below as u64) as usize
    }

    pub(super) fn any(&mut self) -> NodeId {
        let at = self.pick(self.nodes.len());
        self.nodes[at]
    }

    pub(super) fn open(&mut self, node: NodeId) {
        let replica = self.replicas.get_mut(&node).expect("a known node");
        let mut effects = Vec::new();
        let store: Arc<dyn LogStore> = replica.store.clone();
        let members: &[NodeId] = if self.joined.contains(&node) {
            &[]
        } else {
            &NODES
        };
        self.runs += 1;
        let options = Options {
            incarnation: self.runs,
            may_have_lost_log: self.may_have_lost_log,
            recovery_epoch: self.recovery_epoch,
            addition_epoch_min: self.added_since_epoch,
            bootstrap_delay_ticks: self.bootstrap_after_ticks,
            ..options()
        };
        let core = GroupCore::open(
            node,
            GROUP,
            members,
            store,
            Tape::default(),
            options,
            &mut effects,
        )
        .expect("a replica opens on what it wrote");
        replica.core = Some(core);
        self.perform(node, effects);
        self.poll(node);
    }

    pub(super) fn crash(&mut self, node: NodeId) {
        let replica = self.replicas.get_mut(&node).expect("a known node");
        replica.core = None;
        replica.writes.clear();
        replica.store.crash();
        self.lose_all(node);
    }

    /// Drops a packet. If it is a snapshot, the sender is told that the transfer failed.
    pub(super) fn lose(&mut self, index: usize) {
        let (from, to, packet) = self.packets.remove(index);
        if matches!(packet, Packet::Snapshot { .. }) {
            self.event(
                from,
                Event::SnapshotSent {
                    to,
                    has_succeeded: false,
                },
            );
        }
    }

    /// Drops all packets in flight to the given node.
    pub(super) fn lose_all(&mut self, node: NodeId) {
        while let Some(index) = self.packets.iter().position(|(_, to, _)| *to == node) {
            self.lose(index);
        }
    }

    pub(super) fn event(&mut self, node: NodeId, event: Event) {
        let replica = self.replicas.get_mut(&node).expect("a known node");
        if let Some(core) = &mut replica.core {
            core.handle(event);
            self.poll(node);
        }
    }

    pub(super) fn propose(&mut self, value: u64) -> bool {
        for node in self.nodes.clone() {
            let replica = self.replicas.get_mut(&node).expect("a known node");
            if let Some(core) = &mut replica.core
                && core.role() == Role::Leader
                && core
                    .propose(&[Bytes::copy_from_slice(&value.to_le_bytes())], 5)
                    .is_ok()
            {
                self.poll(node);
                return true;
            }
        }
        false
    }

    pub(super) fn poll(&mut self, node: NodeId) {
        let replica = self.replicas.get_mut(&node).expect("a known node");
        let Some(core) = &mut replica.core else {
            return;
        };
        let mut effects = Vec::new();
        core.poll(&mut effects).expect("a healthy store");
        self.perform(node, effects);
    }

    pub(super) fn perform(&mut self, node: NodeId, effects: Vec<Effect<(u64, u64)>>) {
        for effect in effects {
            match effect {
                Effect::Send { to, message } => {
                    self.packets.push((node, to, Packet::Raft(message)))
                }
                Effect::SendAfterWrite { to, message } => {
                    let replica = self.replicas.get_mut(&node).expect("a known node");
                    replica.once_stored.push((to, message));
                }
                Effect::Write {
                    writes,
                    sync,
                    number,
                } => {
                    let replica = self.replicas.get_mut(&node).expect("a known node");
                    let messages = std::mem::take(&mut replica.once_stored);
                    replica.writes.push_back(Waiting {
                        writes,
                        sync,
                        number,
                        messages,
                    });
                }
                Effect::Machine((index, value)) => {
                    self.confirmed.push(value);
                    let replica = self.replicas.get_mut(&node).expect("a known node");
                    let core = replica.core.as_mut().expect("it has just been polled");
                    let EntryPayload { data: payload, .. } = core
                        .read_payload(index)
                        .expect("a healthy store")
                        .expect("an applied entry is readable");
                    assert!(payload.chunks(8).any(|chunk| chunk == value.to_le_bytes()));
                }
                Effect::SendSnapshot {
                    to,
                    message,
                    state,
                    live_indexes,
                } => {
                    self.snapshots += 1;
                    let store = self.replicas[&node].store.clone();
                    let chunks = (0..state.snapshot_chunks)
                        .map(|n| {
                            store.snapshot_chunk(GROUP, state.generation, state.snapshot_index, n)
                        })
                        .collect::<Result<Option<Vec<_>>, _>>()
                        .expect("a healthy store");
                    // If the snapshot is not written yet, the transfer fails and is tried again.
                    let Some(chunks) = chunks else {
                        self.event(
                            node,
                            Event::SnapshotSent {
                                to,
                                has_succeeded: false,
                            },
                        );
                        continue;
                    };
                    let entries = live_indexes
                        .into_iter()
                        .flatten()
                        .filter_map(|index| {
                            store
                                .entry(GROUP, state.generation, index)
                                .expect("a healthy store")
                        })
                        .collect();
                    self.packets.push((
                        node,
                        to,
                        Packet::Snapshot {
                            message,
                            chunks,
                            entries,
                        },
                    ));
                }
                Effect::RoleChanged { .. } | Effect::SnapshotRestored | Effect::MembersChanged => {}
            }
        }
    }

    pub(super) fn write(&mut self, node: NodeId) {
        let replica = self.replicas.get_mut(&node).expect("a known node");
        let Some(waiting) = replica.writes.pop_front() else {
            return;
        };
        replica
            .store
            .write(&waiting.writes, waiting.sync)
            .expect("a healthy store");
        let messages = waiting.messages.into_iter();
        self.packets
            .extend(messages.map(|(to, message)| (node, to, Packet::Raft(message))));
        if let Some(number) = waiting.number {
            self.event(node, Event::Persisted(number));
        }
    }

    pub(super) fn receive(&mut self, index: usize) {
        let to = self.packets[index].1;
        if self
            .replicas
            .get(&to)
            .is_none_or(|replica| replica.core.is_none())
        {
            return self.lose(index);
        }
        let (from, to, packet) = self.packets.remove(index);
        match packet {
            Packet::Raft(message) => self.event(to, Event::Message(message)),
            Packet::Snapshot {
                message,
                chunks,
                entries,
            } => {
                let log_generation = self.generation;
                self.generation += 1;
                let snapshot_index =
                    codec::announced_snapshot_index(&message).expect("it announces a snapshot");
                let mut writes: Vec<Write> = entries
                    .into_iter()
                    .map(|entry| Write::Append {
                        group: GROUP,
                        log_generation,
                        entries: vec![entry],
                        previous_last_index: 0,
                    })
                    .collect();
                let count = chunks.len() as u32;
                for (number, data) in (0..).zip(chunks) {
                    writes.push(Write::SnapshotChunk {
                        group: GROUP,
                        log_generation,
                        snapshot_index,
                        number,
                        data,
                    });
                }
                let store = self.replicas[&to].store.clone();
                store.write(&writes, true).expect("a healthy store");
                self.event(
                    to,
                    Event::SnapshotStaged {
                        message,
                        log_generation,
                        chunk_count: count,
                    },
                );
                self.event(
                    from,
                    Event::SnapshotSent {
                        to,
                        has_succeeded: true,
                    },
                );
            }
        }
    }

    /// Performs one simulation step, chosen at random among the possible ones.
    pub(super) fn step(&mut self) {
        let node = self.any();
        match self.pick(10) {
            0 => self.event(node, Event::Tick),
            1..4 => self.write(node),
            _ if !self.packets.is_empty() => {
                let index = self.pick(self.packets.len().min(4));
                self.receive(index);
            }
            _ => {}
        }
    }

    /// Completes writes and delivers packets until none are in flight.
    pub(super) fn settle(&mut self) {
        loop {
            for node in self.nodes.clone() {
                while !self.replicas[&node].writes.is_empty() {
                    self.write(node);
                }
            }
            if self.packets.is_empty() {
                return;
            }
            self.receive(0);
        }
    }

    /// Runs without faults until all replicas agree.
    pub(super) fn heal(&mut self) {
        for node in self.nodes.clone() {
            if self.replicas[&node].core.is_none() {
                self.open(node);
            }
        }
        for node in self.nodes.clone() {
            for peer in self.nodes.clone() {
                self.event(node, Event::PeerUp(peer));
            }
        }
        for _ in 0..400 {
            self.settle();
            if self.agreed() {
                return;
            }
            for node in self.nodes.clone() {
                self.event(node, Event::Tick);
            }
        }
        let states: Vec<_> = self
            .cores()
            .map(|core| (core.may_have_lost_log(), core.status()))
            .collect();
        panic!("the group did not come to rest: {states:?}");
    }

    /// Like [`World::settle`], but delivers nothing to `node`.
    pub(super) fn settle_but(&mut self, node: NodeId) {
        loop {
            for node in self.nodes.clone() {
                while !self.replicas[&node].writes.is_empty() {
                    self.write(node);
                }
            }
            self.packets.retain(|(_, to, _)| *to != node);
            if self.packets.is_empty() {
                return;
            }
            self.receive(0);
        }
    }

    pub(super) fn leader(&self) -> NodeId {
        let leads = |(_, replica): &(&NodeId, &Replica)| {
            replica
                .core
                .as_ref()
                .is_some_and(|core| core.role() == Role::Leader)
        };
        *self.replicas.iter().find(leads).expect("somebody leads").0
    }

    /// The core of the replica on `node`, which must be running.
    pub(super) fn core(&self, node: NodeId) -> &GroupCore<Tape> {
        self.replicas[&node].core.as_ref().expect("the node runs")
    }

    pub(super) fn cores(&self) -> impl Iterator<Item = &GroupCore<Tape>> {
        self.replicas
            .values()
            .filter_map(|replica| replica.core.as_ref())
    }

    pub(super) fn agreed(&self) -> bool {
        let leader = self.cores().any(|core| core.role() == Role::Leader);
        let first = self.cores().next().map(|core| core.machine().clone());
        leader
            && self.cores().all(|core| {
                Some(core.machine().payloads.clone()) == first.as_ref().map(|m| m.payloads.clone())
            })
            && self
                .cores()
                .all(|core| core.status().applied_index == core.status().commit_index)
            && self
                .cores()
                .map(|core| core.status().commit_index)
                .collect::<std::collections::BTreeSet<_>>()
                .len()
                == 1
    }

    pub(super) fn check(&self) {
        let machine = self.cores().next().expect("a replica").machine();
        for value in &self.confirmed {
            assert!(
                machine.payloads.contains(value),
                "confirmed {value} is lost"
            );
        }
        for replica in self.nodes.iter().map(|node| &self.replicas[node]) {
            let core = replica.core.as_ref().expect("all are open");
            let generation = replica
                .store
                .replica_state(GROUP)
                .expect("a healthy store")
                .expect("a state")
                .generation;
            for index in core.machine().live_index_ranges().into_iter().flatten() {
                let entry = replica
                    .store
                    .entry(GROUP, generation, index)
                    .expect("a healthy store");
                assert!(entry.is_some(), "the body of live entry {index} is gone");
            }
        }
    }
}
