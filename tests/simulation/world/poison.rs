//! A log entry on which a queue's machine panics stops only that queue, and all its replicas stop
//! at the same entry. One on which the metadata panic stops all nodes, until an operator has them
//! skip it.
//!
//! The entry is proposed after an ordinary simulation run, so the replicas have the logs, snapshots
//! and members that the run's faults left behind.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use warren_cluster::GroupId;
use warren_cluster::transport::{Envelope, Inbox as _, MailboxKind};
use warren_directory::contain::catch_panic;
use warren_machines::metadata::{Change, VhostAttributes};
use warren_proto::NodeId;
use warren_proto::record::{Command, encode_system_batch};

use super::{Event, NodeProcess, World};

const SEEDS: u64 = 20;
/// The simulated seconds allowed for the elections and restarts that follow the replicas' crashes.
const SECONDS: u64 = 10;

impl World {
    fn running_members(&self) -> impl Iterator<Item = &NodeProcess> {
        self.members
            .iter()
            .filter_map(|id| self.nodes[id].process.as_ref())
    }

    /// For each queue, the last entry that a running replica has applied.
    fn last_applied(&self) -> BTreeMap<GroupId, u64> {
        let mut applied = BTreeMap::new();
        for (group, replica) in self
            .running_members()
            .flat_map(|process| process.replicas())
        {
            let last = applied.entry(group).or_default();
            *last = replica.core().status().applied_index.max(*last);
        }
        applied
    }

    /// Sends `batch` to all replicas of `groups` once a second, for `SECONDS` seconds. The clients
    /// do nothing meanwhile.
    fn keep_offering(&mut self, groups: &[GroupId], batch: &Bytes) {
        for _ in 0..SECONDS {
            for id in self.members.clone() {
                let Some(process) = &self.nodes[&id].process else {
                    continue;
                };
                for group in groups
                    .iter()
                    .filter(|group| process.replica(**group).is_some())
                {
                    let envelope = Envelope {
                        port: MailboxKind::QUEUE,
                        to: group.get(),
                        payload: batch.clone(),
                    };
                    process.inbox.deliver(id, envelope);
                }
                self.after_step(id, Ok(()));
            }
            let until_us = self.now_us + 1_000_000;
            while self.now_us < until_us && !self.agenda.is_empty() {
                let event = self.next_event();
                if !matches!(event, Event::Act(_)) {
                    self.step(event);
                }
            }
        }
    }
}

impl World {
    fn add_vhost(&mut self, name: &str) {
        let id = self.members[0];
        if let Some(process) = &self.nodes[&id].process {
            process.ask(Change::AddVhost(VhostAttributes {
                name: name.into(),
                ..VhostAttributes::default()
            }));
        }
        self.after_step(id, Ok(()));
    }

    /// Runs without clients for `SECONDS` seconds. A node whose metadata panic stays down. Returns
    /// the entries at which that has happened.
    fn run_until_broken(&mut self) -> BTreeSet<u64> {
        let mut entries = BTreeSet::new();
        let until_us = self.now_us + SECONDS * 1_000_000;
        while self.now_us < until_us && !self.agenda.is_empty() {
            let event = self.next_event();
            let node = match event {
                Event::Act(_) => continue,
                Event::Wake(node, ..) | Event::Tick(node, ..) | Event::Start(node) => Some(node),
                _ => None,
            };
            if let Err(panic) = catch_panic(|| self.step(event)) {
                let id = node.unwrap_or_else(|| panic!("{panic}"));
                entries.extend(
                    self.nodes[&id]
                        .process
                        .as_ref()
                        .map(|process| process.applied().0),
                );
                self.nodes.get_mut(&id).expect("a node").held = true;
                self.crash(id, true);
            }
        }
        entries
    }

    /// Restarts all nodes. The first `count` of them skip these entries too.
    fn restart_skipping(&mut self, entries: &BTreeSet<u64>, count: usize) {
        for (at, id) in self.members.clone().into_iter().enumerate() {
            self.crash(id, true);
            let node = self.nodes.get_mut(&id).expect("a node");
            node.held = false;
            node.skipped_entries
                .extend(entries.iter().filter(|_| at < count));
            self.after(100_000, Event::Start(id));
        }
    }
}

/// Breaks the metadata after an ordinary run, and has all but `left_out` nodes skip what they stop
/// at. Returns whether all nodes work again; `None` if the run has lost a node for good.
fn gets_past_broken_metadata(seed: u64, left_out: usize) -> Option<bool> {
    const POISON: &str = "a poisoned vhost";
    let mut world = World::new(seed, None, false);
    world.options.panics_on = Some(POISON.into());
    world
        .run()
        .unwrap_or_else(|violation| panic!("seed {seed}: {}", violation.0));
    if world.gone.is_some() {
        return None;
    }
    // The last node to stop has no majority, and closes its clients' connections.
    world.options.is_ordinary = false;
    world.options.faulty_ms = u32::MAX.into();
    world.add_vhost(POISON);
    let mut entries = world.run_until_broken();
    assert_eq!(
        entries.len(),
        1,
        "seed {seed}: all nodes stop at the same entry"
    );
    // A request that was repeated is in the log more than once.
    for _ in 0..SECONDS {
        if !entries.is_empty() {
            world.restart_skipping(&entries, world.members.len() - left_out);
            entries = world.run_until_broken();
        }
    }
    world.add_vhost("later");
    world.run_until_broken();
    let works = |process: &&NodeProcess| {
        let catalog = process.catalog();
        process.is_ready() && catalog.vhost("later").is_some() && catalog.vhost(POISON).is_none()
    };
    let all_work = world.running_members().filter(works).count() == world.members.len();
    Some(all_work && world.checker.violation.is_none())
}

#[test]
fn an_operator_can_skip_an_entry_that_breaks_the_metadata() {
    hide_intended_panics();
    let outcomes = |seeds, left_out| -> Vec<(u64, bool)> {
        let run = |seed| Some((seed, gets_past_broken_metadata(seed, left_out)?));
        (1..=seeds).filter_map(run).collect()
    };
    let right = outcomes(SEEDS / 2, 0);
    let wrong = outcomes(3, 1);
    assert!(
        !right.is_empty() && right.iter().all(|(_, works)| *works),
        "{right:?}"
    );
    assert!(
        !wrong.is_empty() && wrong.iter().all(|(_, works)| !works),
        "a node that does not skip: {wrong:?}"
    );
}

/// Keeps the intended panics out of the output, where they would hide real ones.
fn hide_intended_panics() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if panic.payload_as_str() != Some("a test has asked for this panic") {
            print(panic);
        }
    }));
}

#[test]
fn an_entry_that_breaks_its_machine_stops_only_its_queue() {
    hide_intended_panics();
    let poison = encode_system_batch(&Command::NodeDown {
        node: NodeId::MAX,
        incarnation: u64::MAX,
    });
    let mut bystanders = 0;
    for seed in 1..=SEEDS {
        let mut world = World::new(seed, None, false);
        if world.options.queues.iter().any(|queue| queue.deleted) {
            continue;
        }
        world.options.panics_on = Some(poison.clone());
        world
            .run()
            .unwrap_or_else(|violation| panic!("seed {seed}: {}", violation.0));
        let groups: Vec<GroupId> = world.last_applied().into_keys().collect();
        let (victim, others) = groups.split_first().expect("every run has a queue");
        world.keep_offering(&[*victim], &poison);
        let before = world.last_applied();
        world.keep_offering(&groups, &encode_system_batch(&Command::Tick));
        let after = world.last_applied();

        let mut broken = BTreeSet::new();
        for (group, replica) in world.running_members().flat_map(|process| &process.queues) {
            broken.extend(
                replica
                    .crashes()
                    .filter_map(|crash| Some((*group, crash.entry?))),
            );
        }
        assert_eq!(broken.len(), 1, "seed {seed}: {broken:?}");
        let (group, entry) = broken.pop_first().expect("there is one");
        assert_eq!(group, *victim, "seed {seed}");
        assert!(
            after.get(victim) < Some(&entry),
            "seed {seed}: a replica went on"
        );
        for group in others {
            assert!(
                after.get(group) > before.get(group),
                "seed {seed}: group {group} stands still"
            );
        }
        bystanders += others.len();
    }
    assert!(bystanders > 0);
}
