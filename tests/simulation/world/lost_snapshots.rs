//! A queue's snapshot is damaged on all nodes, and some of its entries on all nodes but one.
//!
//! One replica must rebuild the queue from entries. No message may be lost, whichever replica that
//! is and whatever it lacks. In half of the runs the snapshots are damaged again, while a consumer
//! settles the rebuilt queue's messages.

use std::ops::Range;

use warren_cluster::log::LogEntry;
use warren_cluster::log::memory::RecordId;
use warren_cluster::{GroupId, NodeId};
use warren_replicas::queue::replica::QueueReplica;

use super::{Summary, World};
use crate::checker::{Destroyed, Violation};
use crate::client::Purpose;
use crate::mutation::Mutation;
use crate::options::Options;

/// The seeds of these runs.
pub(crate) const SEEDS: Range<u64> = 930_000_000_000..940_000_000_000;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// The publisher has at least this many confirms when the nodes fail.
const BACKLOG: u64 = 50;
/// At most this many entries are damaged.
const DAMAGED_ENTRIES_MAX: usize = 5;
/// The second damage comes at most this long after the first salvage has ended.
const SECOND_DAMAGE_DELAY_MS_MAX: u64 = 200;

/// Runs one seed. The clients of `drawn` empty the queue at the end.
pub(super) fn run(
    options: Options,
    drawn: &Options,
    seed: u64,
    mutation: Option<Mutation>,
    verbose: bool,
) -> Result<Summary, Violation> {
    let mut world = World::with_options(options, seed, mutation, verbose);
    world.options.stream = drawn.stream;
    world.say(|| format!("{:#?}", world.options));
    world.wait_until("a backlog exists", |world| {
        world.checker.confirmed >= BACKLOG && world.is_whole()
    })?;
    let has_consumer = world.faults.below(2) == 0;
    if has_consumer {
        world.seat(Purpose::Consume(0), drawn.amqp10);
    }

    let catalog = world.catalog_of(NodeId(1));
    let group = catalog.all_queues().next().expect("it has a backlog").group;
    world.wait_until("all snapshots need an entry", |world| {
        !world.entries_in_all_snapshots(group).is_empty()
    })?;
    world.damage_entries(group);
    world.restart_with_damaged_snapshots(group);

    if world.faults.below(2) == 0 {
        if !has_consumer {
            world.seat(Purpose::Consume(0), drawn.amqp10);
        }
        world.wait_until("the queue is rebuilt", |world| world.is_rebuilt(group))?;
        let delay_ms = world.faults.below(SECOND_DAMAGE_DELAY_MS_MAX);
        world.pass(delay_ms)?;
        world.restart_with_damaged_snapshots(group);
    }
    world.drain(drawn)?;

    let replica = world.replicas(group).next().expect("the queue is at rest");
    let losses = replica.core().machine().base().losses;
    world.summary.lost_entries += losses.entries;
    Ok(world.summary)
}

impl World {
    /// The entries that all nodes have stored, and that the snapshot of each node covers.
    fn entries_in_all_snapshots(&self, group: GroupId) -> Vec<LogEntry> {
        let mut entries = self.nodes[&NODES[0]].store.intact_entries(group);
        for id in NODES {
            let snapshot_index = self.stored(id, group).snapshot_index;
            let copies = self.nodes[&id].store.intact_entries(group);
            entries.retain(|entry| entry.index <= snapshot_index && copies.contains(entry));
        }
        entries
    }

    /// Whether all nodes have an intact replica again, and none of them salvages its log.
    pub(super) fn is_rebuilt(&self, group: GroupId) -> bool {
        let is_done = |replica: &&QueueReplica| {
            let core = replica.core();
            let is_salvaging = core.machine().base().salvage_start_index.is_some();
            !core.is_repairing() && core.leader().is_some() && !is_salvaging
        };
        self.replicas(group).filter(is_done).count() == NODES.len() && self.is_whole()
    }

    fn damage_entries(&mut self, group: GroupId) {
        let mut entries = self.entries_in_all_snapshots(group);
        entries.drain(..self.faults.below(entries.len() as u64) as usize);
        entries.truncate(DAMAGED_ENTRIES_MAX);

        for entry in entries {
            let spared = *self.faults.pick(&NODES);
            self.say(|| format!("entry {} is intact only on node {spared}", entry.index));
            for id in NODES.into_iter().filter(|id| *id != spared) {
                let generation = self.stored(id, group).generation;
                let record = RecordId::Entry(group, generation, entry.index);
                self.nodes[&id].store.memory().corrupt_record(record);
            }
        }
    }

    fn restart_with_damaged_snapshots(&mut self, group: GroupId) {
        for id in NODES {
            let state = self.stored(id, group);
            let record = RecordId::Chunk(group, state.generation, state.snapshot_index, 0);
            self.nodes[&id].store.memory().corrupt_record(record);
        }

        // The rebuilt queue reports a loss, because it cannot know that it has all its messages.
        self.checker.expect_salvage(Destroyed {
            group,
            is_stream: self.options.stream,
            entries: 1,
            messages: Default::default(),
        });
        for id in NODES {
            // A copy of the store lacks the damaged records, as if they had never been written.
            if self.faults.below(2) == 0 {
                self.replace_store(id, false);
            } else {
                self.crash(id, true);
            }
        }
    }
}
