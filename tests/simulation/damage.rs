//! Damage on any number of nodes, read errors that pass, and what a node does about them outside of
//! its replicas.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use warren_cluster::group::salvage::CopyOutcome;
use warren_cluster::group::{self, Event as GroupEvent};
use warren_cluster::log::bodies::BodyKey;
use warren_cluster::log::memory::{MemoryStore, RecordId};
use warren_cluster::log::scrub::Scrub;
use warren_cluster::log::{EntryId, LogEntry, LogStore as _, Write};
use warren_cluster::{GroupId, NodeId};
use warren_directory::copies::{self, RemoteCopies, StoreCheckResult};
use warren_directory::directory::{Inbound, Replica};

use super::marks;
use super::mutation::Mutation;
use super::operator::Task;
use super::world::{Event, World};

/// How often the nodes scrub their stores once the faults have ended.
const SCRUB_US: u64 = 2_000_000;

impl World {
    /// Corrupts records in a node's store, but never the last copy of one. Usually also crashes the
    /// node, so that it reads them on restart.
    pub(crate) fn rot(&mut self, id: NodeId) {
        let may_lose_disk = !self.has_recovered
            && self.task == Task::Idle
            && !self.is_only_founder(id)
            && self.is_whole()
            && self.is_spread(2);
        let store = self.nodes[&id].store.clone();
        let groups = store
            .memory()
            .groups()
            .expect("the list of groups is never corrupt");
        if groups.is_empty() || !(may_lose_disk || self.options.rots_everywhere) {
            return;
        }
        let group = *self.faults.pick(&groups);
        let Ok(Some(state)) = store.memory().replica_state(group) else {
            return;
        };
        let mut entries = store.intact_entries(group);
        if self.rot_neighbours(group, &entries) {
            return;
        }
        let body = self.body_to_rot(id);
        let records = match self.faults.below(4) {
            _ if body.is_some() => Vec::from_iter(body),
            0 if !self.options.rots_everywhere => vec![RecordId::State(group)],
            1 if state.snapshot_chunks > 0
                && state.voters.len() > 1
                && !self.has_damage(group, |_| true) =>
            {
                vec![RecordId::Chunk(
                    group,
                    state.generation,
                    state.snapshot_index,
                    0,
                )]
            }
            _ if entries.is_empty() || self.has_damage(group, |index| index.is_none()) => return,
            _ => {
                // One entry, or a block of them.
                entries.drain(..self.faults.below(entries.len() as u64) as usize);
                entries.truncate(*self.faults.pick(&[1, 1, 5, 100]));
                entries.retain(|entry| !self.has_damage(group, |index| index == Some(entry.index)));
                let others = self.nodes.values().filter(|node| node.id != id);
                let copies: Vec<_> = others
                    .flat_map(|node| node.store.intact_entries(group))
                    .collect();
                entries.retain(|entry| copies.contains(entry));
                entries
                    .iter()
                    .map(|entry| RecordId::Entry(group, state.generation, entry.index))
                    .collect()
            }
        };
        self.say(|| format!("node {id}: {records:?} rot"));
        for record in records.into_iter() {
            store.memory().corrupt_record(record);
        }
        self.summary.rots += 1;
        match self.faults.below(6) {
            0 | 1 => {}
            2 => self.scrub(id),
            // The damage is in a file that the store cannot do without.
            3 if self.faults.below(2) == 0 => self.replace_store(id, false),
            3 => self.replace_full_store(id),
            drawn => self.crash(id, drawn == 4),
        }
    }

    /// Damages every copy of one of these entries, in its first shared body on one node and in its
    /// last on the others. Returns whether the entries and the nodes have allowed that.
    fn rot_neighbours(&mut self, group: GroupId, entries: &[LogEntry]) -> bool {
        let stores: Vec<_> = self
            .nodes
            .values()
            .map(|node| node.store.memory())
            .collect();
        let is_calm =
            |store: &&MemoryStore| store.unsynced_batch_count() == 0 && !store.is_corrupt();
        if !self.options.rots_everywhere || !self.is_whole() || !stores.iter().all(is_calm) {
            return false;
        }
        let ends = entries.iter().rev().find_map(|entry| {
            let generation = stores[0].replica_state(group).ok()??.generation;
            match stores[0]
                .stripped_entry(group, generation, entry.index)
                .ok()??
                .references[..]
            {
                [first, .., last] => Some([first.key, last.key]),
                _ => None,
            }
        });
        let Some(ends) = ends else { return false };
        // Whoever holds the last body must have a copy on the first node, and the others on another
        // one.
        let has_copy = |EntryId { group, index, .. }: EntryId, store: &&MemoryStore| {
            let Ok(Some(state)) = store.replica_state(group) else {
                return false;
            };
            index <= state.commit
                && store
                    .entry(group, state.generation, index)
                    .is_ok_and(|entry| entry.is_some())
        };
        let is_safe = |(holder, key): (EntryId, BodyKey)| {
            !ends.contains(&key)
                || has_copy(holder, &stores[0])
                    && stores[1..].iter().any(|store| has_copy(holder, store))
                    && !self.has_damage(holder.group, |_| true)
        };
        if !stores
            .iter()
            .flat_map(|store| store.references())
            .all(is_safe)
        {
            return false;
        }
        stores
            .iter()
            .enumerate()
            .for_each(|(nth, store)| store.corrupt_record(RecordId::Body(ends[nth.min(1)])));
        self.say(|| format!("two bodies in an entry of group {group} rot, and no node has both"));
        self.summary.rots += 1;
        true
    }

    /// Draws one of a node's shared bodies, if each entry that holds it has a copy on another node.
    fn body_to_rot(&mut self, id: NodeId) -> Option<RecordId> {
        let store = self.nodes[&id].store.memory();
        // A crash could bring back holders whose removal is not synced.
        let references = Some(store.references())
            .filter(|all| !all.is_empty() && store.unsynced_batch_count() == 0)?;
        let (_, body) = *self.faults.pick(&references);
        for (
            EntryId {
                group,
                log_generation,
                index,
            },
            _,
        ) in references.into_iter().filter(|(_, key)| *key == body)
        {
            let entry = store.entry(group, log_generation, index).ok()??;
            let mut others = self.nodes.values().filter(|node| node.id != id);
            if store.replica_state(group).ok()??.generation != log_generation
                || self.has_damage(group, |damaged| {
                    damaged.is_none_or(|damaged| damaged == index)
                })
                || !others.any(|node| node.store.intact_entries(group).contains(&entry))
            {
                return None;
            }
        }
        Some(RecordId::Body(body))
    }

    /// Whether a replica of the group has lost a record that passes `test`, which gets the index of
    /// an entry.
    fn has_damage(&self, group: GroupId, test: impl Fn(Option<u64>) -> bool) -> bool {
        self.nodes.values().map(|node| node.store.memory()).any(|store| {
            let Ok(state) = store.replica_state(group) else { return true };
            let state = state.unwrap_or_default();
            let chunk = || store.snapshot_chunk(group, state.generation, state.snapshot_index, 0);
            let is_damaged =
                |record: &RecordId| matches!(*record, RecordId::Entry(of, _, index) if of == group && test(Some(index)));
            (state.snapshot_chunks > 0 && !matches!(chunk(), Ok(Some(_))) && test(None))
                || (state.unverified_start..state.unverified_end).any(|index| test(Some(index)))
                || store.corrupt_records().iter().any(is_damaged)
        })
    }

    /// Makes the device of one node, or the storage that all nodes share, fail to read for a while.
    pub(crate) fn fail_reads(&mut self, id: NodeId) {
        let nodes = if self.faults.below(2) == 0 {
            vec![id]
        } else {
            self.members.clone()
        };
        let for_us = 1_000 * self.faults.from(10, 5_000);
        self.say(|| format!("nodes {nodes:?} cannot read for {for_us} us"));
        for id in nodes {
            let store = self.nodes[&id].store.clone();
            store.is_unreadable.store(true, Ordering::Relaxed);
            self.after(for_us, Event::Readable(store));
        }
    }

    /// Scrubs all stores, now and from time to time.
    pub(crate) fn scrub_all(&mut self) {
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.scrub(id);
        }
        self.after(SCRUB_US, Event::Scrub);
    }

    pub(crate) fn scrub(&mut self, id: NodeId) {
        let node = &self.nodes[&id];
        let Some(process) = node
            .process
            .as_ref()
            .filter(|_| node.store.memory().is_corrupt())
        else {
            return;
        };
        if node
            .store
            .memory()
            .corrupt_records()
            .iter()
            .any(|record| matches!(record, RecordId::State(_)))
        {
            return self.replace_store(id, false);
        }
        let mut scrub = Scrub::new(&*node.store).expect("the list of groups is never corrupt");
        while let Err(error) = scrub.step(node.store.memory(), usize::MAX) {
            let group = error
                .group_that_can_repair()
                .expect("only records are corrupt");
            process
                .inbox
                .directory
                .force_send_to_group(group, Inbound::Group(GroupEvent::ReadFailed(error.into())));
        }
        self.after_step(id, Ok(()));
    }

    /// Replaces the store of a node that has stopped with `error`, if a fault explains it. Returns
    /// whether one does.
    pub(crate) fn handle_damage(&mut self, id: NodeId, error: &group::Error) -> bool {
        let store = &self.nodes[&id].store;
        let has_forgotten = matches!(error, group::Error::AckedEntriesLost { .. });
        let is_explained = if has_forgotten {
            store.has_forgotten.load(Ordering::Relaxed)
        } else {
            error.is_damage() && store.memory().is_corrupt()
        };
        if is_explained {
            self.summary.found_forgotten += u64::from(has_forgotten);
            self.replace_store(
                id,
                has_forgotten && self.mutation != Some(Mutation::KeepsOldCopy),
            );
        }
        is_explained
    }

    /// Whether queues can move in this run, and a replicated queue is not in any store yet.
    pub(crate) fn may_move_unused_queue(&self) -> bool {
        if !self.options.reconciler.is_enabled && self.options.faults.moves == 0 {
            return false;
        }

        let stored: BTreeSet<GroupId> = self
            .nodes
            .values()
            .flat_map(|node| node.store.groups().unwrap_or_default())
            .collect();
        self.nodes
            .values()
            .filter_map(|node| node.process.as_ref())
            .flat_map(|process| process.dormant.keys())
            .any(|group| !stored.contains(group))
    }

    /// Stops all nodes, and starts them as if from snapshots of their volumes: none knows whether
    /// it has forgotten. All but the one with the longest log of a group have lost the end of that
    /// log.
    pub(crate) fn doubt_all_stores(&mut self) {
        self.members
            .clone()
            .into_iter()
            .for_each(|id| self.crash(id, true));
        let stores: Vec<_> = self.nodes.values().map(|node| node.store.clone()).collect();
        for group in stores
            .iter()
            .flat_map(|store| store.groups().unwrap_or_default())
            .collect::<BTreeSet<_>>()
        {
            let states = stores
                .iter()
                .filter_map(|store| Some((store, store.replica_state(group).ok()??)));
            let mut states: Vec<_> = states.collect();
            states.sort_by_key(|(store, state)| {
                let last = store
                    .intact_entries(group)
                    .pop()
                    .map(|entry| (entry.term, entry.index));
                last.max(Some((state.snapshot_term, state.snapshot_index)))
            });
            states.pop();
            for (store, state) in states {
                let end = state.commit + 1 + self.faults.from(1, 20)..u64::MAX;
                let cut = Write::RemoveEntries {
                    group,
                    log_generation: state.generation,
                    ranges: vec![end],
                };
                store
                    .memory()
                    .write(&[cut], true)
                    .expect("the node is down");
            }
        }
        for id in self.members.clone() {
            self.replace_store(id, true);
        }
        self.summary.resumes += 1;
        crate::marks::hit("all nodes start from copies of their volumes".to_owned());
    }

    /// Restarts a node that has no room for a copy of its store. Disks fill together, so the next
    /// node may soon follow.
    pub(crate) fn replace_full_store(&mut self, id: NodeId) {
        if self.healed || self.nodes[&id].process.is_none() {
            return;
        }
        self.crash(id, true);
        let copies = self.verified_copies(id);
        self.say(|| format!("node {id} has no room for its store, and may give up {copies:?}"));
        if copies.as_ref().is_ok_and(|copies| !copies.is_empty()) {
            marks::hit("a node without room gives up its entries".into());
            let next = self
                .members
                .iter()
                .find(|other| **other > id)
                .unwrap_or(&self.members[0]);
            let next = *next;
            let up_us = *self.faults.pick(&[5_000, 50_000, 300_000]);
            self.after(up_us, Event::NoRoom(next));
        }
        self.copy_store(id, false, &copies.unwrap_or_default());
    }

    /// What the other nodes answer to a node that has no room.
    fn verified_copies(&self, asking: NodeId) -> Result<Vec<RemoteCopies>, String> {
        let is_careless = self.mutation == Some(Mutation::TrustsAbsentCopies);
        let mut running = self.nodes.values().filter_map(|node| node.process.as_ref());
        let catalog = running
            .find(|process| is_careless || process.is_up_to_date())
            .ok_or("no majority")?
            .catalog();
        let replica = |group, node| {
            let described = self.nodes[&node]
                .process
                .as_ref()
                .and_then(|it| it.replica(group))
                .map(|replica| {
                    let status = replica.core().status();
                    let may_have_lost_log = replica.core().may_have_lost_log();
                    if status.has_deferred_entries && !status.is_repairing {
                        marks::hit("a node without room finds a postponed repair".into());
                    }
                    Replica {
                        may_have_lost_log,
                        is_repairing: status.is_repairing,
                        has_deferred_entries: status.has_deferred_entries,
                        applied: Some(status.applied_index),
                        ..Replica::default()
                    }
                });
            if is_careless {
                Some(Replica {
                    applied: Some(u64::MAX),
                    ..Replica::default()
                })
            } else {
                described
            }
        };
        let verdict = |node| {
            let node = self
                .nodes
                .get(&node)
                .filter(|node| is_careless || node.process.is_some())?;
            let is_damaged = node.store.memory().is_corrupt()
                || node.store.is_unreadable.load(Ordering::Relaxed);
            Some(if is_damaged {
                StoreCheckResult::Damaged
            } else {
                StoreCheckResult::Intact
            })
        };
        let copies = copies::find_remote_copies(&catalog, asking, replica)
            .map_err(|error| error.to_string())?;
        copies::are_peer_stores_verified(&catalog, asking, verdict)
            .map(|_| copies)
            .map_err(|error| error.to_string())
    }

    /// Restarts a node with a copy of what can be read from its store.
    pub(crate) fn replace_store(&mut self, id: NodeId, has_forgotten: bool) {
        self.crash(id, true);
        self.copy_store(id, has_forgotten, &[]);
    }

    /// Gives a node that is down a copy of what can be read from its store, and starts it.
    pub(crate) fn copy_store(
        &mut self,
        id: NodeId,
        has_forgotten: bool,
        given_up: &[RemoteCopies],
    ) -> CopyOutcome {
        self.say(|| {
            format!("node {id} replaces its store; it may have forgotten: {has_forgotten}")
        });
        let Some(node) = self.nodes.get_mut(&id) else {
            return CopyOutcome::default();
        };
        let is_old = node.store.has_forgotten.load(Ordering::Relaxed) && !has_forgotten;
        let (store, copied) = node.store.salvaged(has_forgotten, given_up);
        store.has_forgotten.store(is_old, Ordering::Relaxed);
        node.store = store;
        node.was_member = true;
        if !copied.has_all_replicas {
            node.incarnation += 1;
            node.data_dir_id = node.incarnation;
            node.recovery = None;
        }
        // If the damage was found during the start, there was no process to crash.
        if !std::mem::replace(&mut node.starting, true) {
            self.after(50_000, Event::Start(id));
        }
        copied
    }
}
