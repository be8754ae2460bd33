//! A node starts with the store of its namesake in another cluster, and gets its own back later. No
//! peer link to it may open meanwhile, and no node may stop.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use warren_cluster::NodeId;
use warren_cluster::log::LogStore as _;
use warren_machines::metadata::GROUP_ID;

use super::{Event, Node, Store, World};

impl World {
    pub(crate) fn is_foreign(&self, id: NodeId) -> bool {
        self.foreign.as_ref().is_some_and(|(node, _)| *node == id)
    }

    /// Ends this fault, or begins it if the run has it and all stores are intact. Returns whether
    /// it has begun.
    pub(crate) fn swap_stores(&mut self) -> bool {
        self.return_own_store();
        let Some(seed) = self.options.foreign_seed else {
            return false;
        };
        let is_fit = |node: &Node| {
            node.frozen_until_us < self.now_us
                && !node.store.has_forgotten.load(Ordering::Relaxed)
                && knows_cluster(node)
        };
        if !self.is_whole()
            || self.ready_nodes().len() < self.members.len()
            || !self.nodes.values().all(is_fit)
        {
            return false;
        }
        let id = *self.faults.pick(&self.members);
        let store = self.store_of_namesake(seed, id);
        self.say(|| format!("node {id} gets the store of another cluster"));
        self.calm();
        for node in self.members.clone() {
            if node == id || self.faults.below(2) == 0 {
                self.crash(node, true);
            }
        }
        let node = self.nodes.get_mut(&id).expect("a member");
        self.foreign = Some((id, std::mem::replace(&mut node.store, store)));
        self.options.foreign_seed = None;
        self.summary.foreign_stores += 1;
        true
    }

    pub(super) fn return_own_store(&mut self) {
        if let Some((id, own)) = self.foreign.take() {
            self.crash(id, true);
            self.nodes.get_mut(&id).expect("a member").store = own;
        }
    }

    /// Runs another cluster with the same nodes and clients, without faults, for a shorter or
    /// longer time than this one.
    fn store_of_namesake(&mut self, seed: u64, id: NodeId) -> Arc<Store> {
        let mut other = Self::new(seed, self.mutation, false);
        // A cluster is named after the process that bootstraps it.
        other.runs = self.runs;
        let until_us = self.faults.from(0, 2 * self.now_us);
        while other.now_us < until_us || !knows_cluster(&other.nodes[&id]) {
            let event = other.next_event();
            if !matches!(event, Event::Fault | Event::Strike(_)) {
                other.step(event);
            }
        }
        other.crash(id, true);
        other.nodes[&id].store.clone()
    }
}

fn knows_cluster(node: &Node) -> bool {
    node.store
        .memory()
        .replica_state(GROUP_ID)
        .is_ok_and(|state| state.is_some_and(|state| !state.cluster_id.is_empty()))
}
