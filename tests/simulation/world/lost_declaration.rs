//! All nodes lose the end of the metadata's log, from a queue's declaration on.
//!
//! The queue's own entries are intact. Its nodes must not take it for a deleted queue, no new queue
//! may get its id, and an adoption must bring back every confirmed message.

use std::ops::Range;

use warren_cluster::log::{LogStore as _, Write};
use warren_cluster::{GroupId, NodeId, version};
use warren_machines::metadata::{
    COMMAND_IDS_PER_ENTRY_MAX, Change, DeclareQueue, GROUP_ID, Placement, Queue,
};

use super::{Event, Summary, World};
use crate::checker::Violation;
use crate::disk::Store;
use crate::mutation::Mutation;
use crate::options::Options;

/// The seeds of these runs.
pub(crate) const SEEDS: Range<u64> = 920_000_000_000..930_000_000_000;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// The publisher has at least this many confirms when the nodes fail.
const BACKLOG: u64 = 50;
/// The time limit for each step after the loss.
const STEP_MS: u64 = 30_000;

pub(super) fn run(
    options: Options,
    seed: u64,
    mutation: Option<Mutation>,
    verbose: bool,
) -> Result<Summary, Violation> {
    let mut world = World::with_options(options, seed, mutation, verbose);
    world.say(|| format!("{:#?}", world.options));
    for node in world.nodes.values() {
        node.store.keep_history();
    }
    world.wait_until("a backlog exists", |world| {
        world.checker.confirmed >= BACKLOG && world.is_whole()
    })?;

    let catalog = world.catalog_of(NodeId(1));
    let queue = Queue::clone(catalog.all_queues().next().expect("it has a backlog"));
    let confirmed = world.checker.confirmed;
    for id in NODES {
        world.lose_declaration(id, queue.group);
    }
    // The metadata now apply other entries at the lost indexes, and repeat terms.
    world.checker.ended.insert(GROUP_ID);
    world.wait_without_clients("all nodes have joined again", |world| {
        world.ready_nodes().len() == NODES.len()
    })?;

    world.declare_another_queue(&queue)?;
    world.adopt(&queue)?;
    world.wait_without_clients("the adopted queue has its messages", |world| {
        let mut replicas = world.replicas(queue.group);
        replicas.any(|replica| replica.core().machine().stats().ready_count >= confirmed)
    })?;
    Ok(world.summary)
}

impl World {
    /// Kills the node, and starts it with a copy of its store that lacks the metadata's writes from
    /// the declaration of `group` on.
    fn lose_declaration(&mut self, id: NodeId, group: GroupId) {
        self.crash(id, true);

        let declared_at = group.get() / COMMAND_IDS_PER_ENTRY_MAX;
        let mut history = self.nodes[&id].store.history();
        let mut is_lost = false;
        for batch in &mut history {
            if batch.iter().any(|write| reaches(write, declared_at)) {
                is_lost = true;
            }
            if is_lost {
                batch.retain(|write| write.group() != GROUP_ID);
            }
        }
        let node = self.nodes.get_mut(&id).expect("a node");
        node.store = Store::with_writes(self.mutation, &history);
        self.copy_store(id, true, &[]);
        self.checker.forget_removals(id);
        self.summary.gaps += 1;

        if self.mutation == Some(Mutation::HidesSalvage) {
            let store = self.nodes[&id].store.memory();
            if let Some(mut state) = store.replica_state(group).expect("a healthy store") {
                state.is_salvaged = false;
                let write = Write::ReplicaState { group, state };
                store.write(&[write], true).expect("a healthy store");
            }
        }
    }

    /// Declares a new queue with the name of the lost one, as a client would.
    fn declare_another_queue(&mut self, lost: &Queue) -> Result<(), Violation> {
        let placement = Placement::replicated(NODES.to_vec(), NodeId(1));
        self.change_without_clients(Change::DeclareQueue(declaration(
            lost, &lost.name, placement,
        )))?;
        if self
            .catalog_of(NodeId(1))
            .queue_by_group(lost.group)
            .is_some()
        {
            return Err(Violation(format!(
                "the id {} of a stored queue is given out again",
                lost.group
            )));
        }
        Ok(())
    }

    /// Does what `warrenctl adopt_queue` does.
    fn adopt(&mut self, lost: &Queue) -> Result<(), Violation> {
        self.change_without_clients(Change::RaiseVersion {
            version: version::LATEST,
        })?;
        self.change_without_clients(Change::AdoptQueue {
            group: lost.group,
            declare: declaration(lost, "adopted", lost.placement.clone()),
        })
    }

    fn change_without_clients(&mut self, change: Change) -> Result<(), Violation> {
        let process = self.nodes[&NodeId(1)]
            .process
            .as_ref()
            .expect("it has joined");
        let answer = process.client.submit_with_receiver(change);
        self.after_step(NodeId(1), Ok(()));
        self.wait_without_clients("a change is answered", |_| !answer.is_empty())
    }

    /// Runs the nodes until `is_done`. The publisher stays away, so that only the stored messages
    /// count.
    fn wait_without_clients(
        &mut self,
        what: &str,
        is_done: impl Fn(&Self) -> bool,
    ) -> Result<(), Violation> {
        let until_ms = self.now_ms() + STEP_MS;
        while !is_done(self) {
            if self.now_ms() > until_ms {
                return Err(Violation(format!("waited in vain until {what}")));
            }
            let (_, next) = self.agenda.first_key_value().expect("nodes tick");
            if matches!(**next, Event::Act(_)) {
                self.agenda.pop_first();
            } else {
                self.advance()?;
            }
        }
        self.say(|| what.into());
        Ok(())
    }
}

/// Whether `write` appends the metadata's entry at `index`, or a later one.
fn reaches(write: &Write, index: u64) -> bool {
    match write {
        Write::Append { group, entries, .. } => {
            *group == GROUP_ID && entries.iter().any(|entry| entry.index >= index)
        }
        _ => false,
    }
}

/// Declares a queue with the arguments of `lost`.
fn declaration(lost: &Queue, name: &str, placement: Placement) -> DeclareQueue {
    DeclareQueue {
        vhost: "/".into(),
        name: name.into(),
        durable: true,
        auto_delete: false,
        exclusive_owner: None,
        arguments: lost.arguments.decode(),
        placement,
    }
}
