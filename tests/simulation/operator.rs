//! Simulated operators who change membership during faults: they forget nodes, force the recovery
//! of the cluster or of a queue after quorum loss, and restart expelled nodes.
//!
//! ```text
//! forgets    stop a node ─▶ move its queues ─▶ forget it ─▶ restart it with its old data: it is refused
//! recovers   stop all ─▶ write the decision on the survivors ─▶ start them, then the others with their old data
//! shrinks    partition most of a queue's nodes ─▶ force-shrink to the survivor ─▶ heal the partition
//! ```
//!
//! An expelled node gets an empty disk and rejoins. The checker tolerates losing data that only the
//! lost nodes held.

use std::sync::Arc;

use warren_cluster::group::Role;
use warren_cluster::group::forced_recovery::{offline_recovery_writes, replay_whole_log};
use warren_cluster::log::LogStore as _;
use warren_cluster::version::{self, FormatVersions};
use warren_cluster::{GroupId, NodeId};
use warren_machines::metadata::{
    Catalog, Change, GROUP_ID, MetadataMachine, Queue, recovered_cluster_id,
};
use warren_replicas::queue::replica::QueueReplica;
use warren_replicas::replicas::metadata::ForcedRecovery;

use super::client::Purpose;
use super::disk::Store;
use super::node::NodeProcess;
use super::world::{Event, World};

/// The operator's polling interval.
const LOOK_US: u64 = 150_000;
/// Number of polls after which the operator abandons a task.
const PATIENCE: u32 = 80;

/// The operator's current task.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Task {
    #[default]
    Idle,
    /// Forget this stopped node.
    Forget(NodeId),
    /// Delete queues with no surviving replica, and add replicas to force-recovered ones.
    Repair,
    /// The queue has lost its quorum; force-shrink it to the replica on this node.
    Shrink(GroupId, NodeId),
}

impl World {
    pub(crate) fn begin_operations(&mut self) {
        self.after(LOOK_US, Event::Switch);
        if self.options.forgets || self.options.recovers || self.options.shrinks {
            let at_ms = self.operations.from(2_500, 6_000);
            self.after(1_000 * at_ms, Event::Operate);
        }
    }

    /// Runs `enable_feature_flag` until it has succeeded, as after an upgrade.
    pub(crate) fn switch_formats(&mut self) {
        if let Some(&id) = self.ready_nodes().first() {
            let catalog = self.catalog_of(id);
            if catalog.format_version() == version::NEXT_FOR_UPGRADE_TESTS {
                return;
            }
            if catalog
                .nodes_blocking_version(version::NEXT_FOR_UPGRADE_TESTS)
                .is_empty()
            {
                self.ask(
                    id,
                    Change::RaiseVersion {
                        version: version::NEXT_FOR_UPGRADE_TESTS,
                    },
                );
            }
        }
        self.after(10 * LOOK_US, Event::Switch);
    }

    /// Whether clients of the stream protocol are still refused for lack of the new formats. No
    /// node may be lost until then: `enable_feature_flag` needs all nodes.
    pub(crate) fn do_clients_await_formats(&self) -> bool {
        let has_switched =
            |id| self.catalog_of(id).format_version() == version::NEXT_FOR_UPGRADE_TESTS;
        let are_waiting =
            self.options.stream_protocol && !self.ready_nodes().into_iter().any(has_switched);
        if are_waiting {
            crate::marks::hit("no node is lost while clients await the new formats".into());
        }
        are_waiting
    }

    /// Performs the operator's next step.
    pub(crate) fn operate(&mut self) {
        if self.task == Task::Idle && self.healed {
            return self.redirect_moves();
        }
        self.after(LOOK_US, Event::Operate);
        self.looks += 1;
        match self.task.clone() {
            Task::Idle => {
                self.end_pardons();
                self.choose_task();
            }
            Task::Forget(node) => self.forget(node),
            Task::Repair => self.repair(),
            Task::Shrink(group, node) => self.shrink(group, node),
        }
    }

    /// A move waits for its nodes. So the operator takes the node that is gone for good out of
    /// unfinished moves, like `warrenctl shrink`.
    fn redirect_moves(&mut self) {
        let Some(gone) = self.gone else { return };
        self.after(10 * LOOK_US, Event::Operate);
        let Some(asked) = self.some_ready_node() else {
            return;
        };
        for queue in self.catalog_of(asked).all_queues() {
            if queue.move_epoch().is_some() && queue.target_replicas().contains(&gone) {
                let replicas = Vec::from_iter(
                    queue
                        .target_replicas()
                        .iter()
                        .copied()
                        .filter(|node| *node != gone),
                );
                self.ask(
                    asked,
                    Change::pin_queue(queue.group, replicas.clone(), replicas[0]),
                );
            }
        }
    }

    fn choose_task(&mut self) {
        if self.looks < 10 || !self.is_assembled() || self.now_us < self.calm_until_us {
            return;
        }
        let drawn = self.operations.below(3);
        let begun = match drawn {
            0 if self.options.forgets => self.begin_forget(),
            1 if self.options.recovers && !self.has_recovered => self.recover(),
            2 if self.options.shrinks => self.begin_shrink(),
            _ => false,
        };
        if begun {
            self.looks = 0;
        }
    }

    /// Picks a random node that is running and has joined the cluster.
    fn some_ready_node(&mut self) -> Option<NodeId> {
        let ready: Vec<NodeId> = self.ready_nodes();
        (!ready.is_empty()).then(|| *self.operations.pick(&ready))
    }

    pub(crate) fn ready_nodes(&self) -> Vec<NodeId> {
        let is_ready = |id: &NodeId| {
            self.nodes[id]
                .process
                .as_ref()
                .is_some_and(NodeProcess::is_ready)
        };
        self.members.iter().copied().filter(is_ready).collect()
    }

    pub(crate) fn ask(&mut self, id: NodeId, change: Change) {
        if let Some(process) = self.nodes[&id].process.as_ref() {
            process.ask(change);
        }
        self.after_step(id, Ok(()));
    }

    fn begin_forget(&mut self) -> bool {
        if self.members.len() < 3
            || self.ready_nodes().len() < self.members.len()
            || !self.is_whole()
        {
            return false;
        }
        let members = self.members.clone();
        let id = *self.operations.pick(&members);
        self.say(|| format!("an operator stops node {id}, which is to be forgotten"));
        self.hold(id);
        self.task = Task::Forget(id);
        true
    }

    /// Stops a node and keeps it from restarting.
    fn hold(&mut self, id: NodeId) {
        self.nodes.get_mut(&id).expect("a known node").held = true;
        self.crash(id, true);
    }

    fn release(&mut self, id: NodeId) {
        let node = self.nodes.get_mut(&id).expect("a known node");
        node.held = false;
        node.starting = true;
        self.after(10_000, Event::Start(id));
    }

    fn forget(&mut self, id: NodeId) {
        let given_up = self.looks > PATIENCE || self.healed;
        let asked = self.some_ready_node();
        let catalog = asked.map(|asked| self.catalog_of(asked));
        let is_gone = catalog
            .as_ref()
            .is_some_and(|catalog| catalog.is_node_removed(id));
        if given_up && !is_gone {
            self.say(|| format!("node {id} is not forgotten"));
            self.task = Task::Idle;
            self.looks = 0;
            return self.release(id);
        }
        let (Some(asked), Some(catalog)) = (asked, catalog) else {
            return;
        };
        if is_gone {
            self.say(|| {
                format!("node {id} is forgotten, says node {asked}; it is started as it is")
            });
            self.summary.forgotten += 1;
            self.members.retain(|member| *member != id);
            self.task = Task::Idle;
            self.looks = 0;
            return self.release(id);
        }
        if catalog.node(id).is_none_or(|known| known.live) {
            return;
        }
        let others: Vec<NodeId> = self
            .members
            .iter()
            .copied()
            .filter(|other| *other != id)
            .collect();
        let queues: Vec<_> = catalog
            .all_queues()
            .filter(|queue| queue.replicas().contains(&id))
            .cloned()
            .collect();
        let stays = queues.is_empty();
        for queue in queues
            .iter()
            .filter(|queue| queue.target_replicas().contains(&id))
        {
            let mut wanted: Vec<NodeId> = queue
                .target_replicas()
                .iter()
                .copied()
                .filter(|node| *node != id)
                .collect();
            let spare: Vec<NodeId> = others
                .iter()
                .copied()
                .filter(|node| !wanted.contains(node))
                .collect();
            if !spare.is_empty() {
                wanted.push(*self.operations.pick(&spare));
            }
            let leader = wanted[0];
            let group = queue.group;
            let replicas = wanted;
            self.ask(asked, Change::pin_queue(group, replicas, leader));
        }
        if stays {
            self.nodes
                .get_mut(&id)
                .expect("a known node")
                .may_be_expelled = true;
            self.ask(asked, Change::NodeForgotten { node: id });
        }
    }

    pub(crate) fn catalog_of(&self, id: NodeId) -> Arc<Catalog> {
        self.nodes[&id].process.as_ref().expect("it runs").catalog()
    }

    /// Simulates the sudden, permanent loss of a majority, followed by a forced recovery.
    fn recover(&mut self) -> bool {
        let members = self.members.clone();
        if members.len() < 3 || self.ready_nodes().len() < members.len() || !self.is_whole() {
            return false;
        }
        let most = (members.len() - 1).div_euclid(2).min(2) as u64;
        let count = self.operations.from(1, most) as usize;
        let mut left = members.clone();
        while left.len() > count {
            let at = self.operations.below(left.len() as u64) as usize;
            left.remove(at);
        }
        for id in &members {
            self.hold(*id);
        }
        // Prepare the recovery from each survivor's store, as `warrenctl recover_lost_majority`
        // does.
        let mut decided = Vec::new();
        for id in &left {
            let store = self.nodes[id].store.clone();
            let state = store
                .replica_state(GROUP_ID)
                .expect("a healthy store")
                .filter(|state| !state.may_have_lost_log && !state.removed);
            let Some(state) = state else { break };
            let mut machine = MetadataMachine::new();
            replay_whole_log(
                &*store,
                GROUP_ID,
                &state,
                &mut machine,
                &FormatVersions::new(version::NEXT_FOR_UPGRADE_TESTS),
            )
            .expect("a healthy store");
            let catalog = machine.catalog();
            let voters = catalog
                .nodes()
                .filter(|(_, known)| known.process.incarnation > 0)
                .count();
            let knows = left.iter().all(|other| catalog.node(*other).is_some());
            if catalog.cluster_id().is_empty() || 2 * left.len() > voters || !knows {
                break;
            }
            let (cluster_id, placement_epoch) = recovered_cluster_id(
                catalog.cluster_id(),
                left.iter().fold(0, |id, node| id << 8 | node.get()),
            );
            decided.push((
                *id,
                store,
                offline_recovery_writes(&state, GROUP_ID, &left, placement_epoch),
                cluster_id,
            ));
        }
        let is_one = decided
            .iter()
            .all(|(.., cluster_id)| *cluster_id == decided[0].3);
        if decided.len() < left.len() || !is_one {
            for id in &members {
                self.release(*id);
            }
            return true;
        }
        self.say(|| {
            format!("the cluster goes on with {left:?}, and without the others of {members:?}")
        });
        self.has_recovered = true;
        self.summary.recoveries += 1;
        for (id, store, writes, cluster_id) in decided {
            store.write(&writes, true).expect("a healthy store");
            self.nodes.get_mut(&id).expect("a known node").recovery = Some(ForcedRecovery {
                survivors: left.clone(),
                last_banned_data_dir_id: 0,
                cluster_id,
            });
            let pause = self.operations.from(1_000, 500_000);
            self.nodes.get_mut(&id).expect("a known node").held = false;
            self.after(pause, Event::Start(id));
        }
        self.checker.pardon_all();
        for seat in &mut self.seats {
            if seat.client.purpose == Purpose::Read {
                seat.client.starts_over = true;
            }
        }
        for id in members.iter().copied().filter(|id| !left.contains(id)) {
            let node = self.nodes.get_mut(&id).expect("a known node");
            node.may_be_expelled = true;
            node.held = false;
            let pause = self.operations.from(1_000, 3_000_000);
            self.after(pause, Event::Start(id));
        }
        self.members = left;
        self.task = Task::Repair;
        true
    }

    /// Repairs the queues after a forced recovery.
    fn repair(&mut self) {
        let Some(asked) = self.some_ready_node() else {
            return;
        };
        let catalog = self.catalog_of(asked);
        let lost: Vec<GroupId> = catalog
            .all_queues()
            .filter(|queue| queue.is_lost() || self.has_no_usable_replica(queue))
            .map(|queue| queue.group)
            .collect();
        let names = lost
            .iter()
            .filter_map(|group| Some(catalog.queue_by_group(*group)?.name.to_string()));
        let connections = self
            .seats
            .iter()
            .map(|seat| (seat.client.id, seat.client.connections));
        self.checker.set_deleting(names.collect(), connections);
        for group in &lost {
            self.say(|| format!("group {group} is deleted: nothing is left of it"));
            self.ask(asked, Change::DiscardQueue { group: *group });
        }
        if self.members.len() < self.options.nodes as usize {
            return;
        }
        let few: Vec<GroupId> = catalog
            .all_queues()
            .filter(|queue| {
                !queue.is_transient() && !queue.is_lost() && queue.target_replicas().len() < 3
            })
            .map(|queue| queue.group)
            .collect();
        let is_chosen = |group: &&GroupId| {
            catalog
                .queue_by_group(**group)
                .is_some_and(|queue| queue.placement_constraints().size.is_some())
        };
        let reconciles = self.options.reconciler.is_enabled;
        for group in few.iter().filter(|group| !reconciles || is_chosen(group)) {
            let replicas: Vec<NodeId> = self.members.iter().copied().take(3).collect();
            let leader = replicas[0];
            let group = *group;
            self.ask(asked, Change::pin_queue(group, replicas, leader));
        }
        if lost.is_empty() && few.is_empty() {
            self.task = Task::Idle;
            self.looks = 0;
        }
    }

    /// Whether, after the cluster's forced recovery, all of a queue's remaining replicas wait for a
    /// leader to restore them. The metadata cannot know that; `warrenctl delete_queue` asks the
    /// replicas in the same way.
    fn has_no_usable_replica(&self, queue: &Queue) -> bool {
        let waits = |id: &NodeId| {
            let replica = self.nodes[id]
                .process
                .as_ref()
                .and_then(|process| process.replica(queue.group));
            replica.map(QueueReplica::core).is_some_and(|core| {
                let is_new = core.status().last_index == 0 && !core.voters().contains(id);
                core.recovery_epoch() == queue.recovery_epoch()
                    && (core.may_have_lost_log() || is_new)
            })
        };
        self.has_recovered && queue.recovery_epoch() > 0 && queue.replicas().iter().all(waits)
    }

    /// Partitions or stops a majority of a queue's nodes.
    fn begin_shrink(&mut self) -> bool {
        let Some(asked) = self.some_ready_node() else {
            return false;
        };
        if self.members.len() < 5 || !self.is_whole() {
            return false;
        }
        let catalog = self.catalog_of(asked);
        let is_plain = |name: &str| {
            let at: Option<usize> = name.strip_prefix("queue-").and_then(|at| at.parse().ok());
            at.is_some_and(|at| self.options.queues[at].letters.is_none())
        };
        let queues: Vec<_> = catalog
            .all_queues()
            .filter(|queue| {
                queue.replicas().len() == 3 && queue.move_epoch().is_none() && is_plain(&queue.name)
            })
            .cloned()
            .collect();
        if queues.is_empty() {
            return false;
        }
        let queue = self.operations.pick(&queues).clone();
        let replicas = queue.replicas().to_vec();
        let own = *self.operations.pick(&replicas);
        let away: Vec<NodeId> = replicas
            .iter()
            .copied()
            .filter(|node| *node != own)
            .collect();
        let for_us = 1_000 * self.operations.from(2_000, 9_000);
        self.say(|| {
            format!(
                "{away:?} are cut off, and with them most of group {}",
                queue.group
            )
        });
        let mut pairs = Vec::new();
        for node in &away {
            for other in self
                .nodes
                .keys()
                .copied()
                .filter(|other| !away.contains(other))
            {
                pairs.extend([(*node, other), (other, *node)]);
            }
        }
        self.block_for(pairs, for_us);
        self.task = Task::Shrink(queue.group, own);
        true
    }

    /// Force-shrinks a queue to the replica on `own`, like `warrenctl
    /// force_shrink_member_to_current_member`.
    fn shrink(&mut self, group: GroupId, own: NodeId) {
        if self.looks > PATIENCE / 2 || self.healed {
            self.task = Task::Idle;
            self.looks = 0;
            return;
        }
        let Some(process) = self.nodes[&own]
            .process
            .as_ref()
            .filter(|process| process.is_ready())
        else {
            return;
        };
        let catalog = process.catalog();
        let Some(queue) = catalog.queue_by_group(group).cloned() else {
            return self.end_shrink();
        };
        if queue.initial_voters() == [own] && queue.recovery_epoch() > 0 {
            self.say(|| format!("group {group} goes on with node {own}"));
            self.summary.shrunk += 1;
            return self.end_shrink();
        }
        let hears = |node: NodeId| {
            node == own
                || process
                    .liveness
                    .state(node)
                    .is_some_and(|state| state.is_up())
        };
        let heard = queue.replicas().iter().filter(|node| hears(**node)).count();
        let here = process
            .replica(group)
            .filter(|replica| !replica.core().may_have_lost_log());
        let Some(here) = here.filter(|_| 2 * heard <= queue.replicas().len()) else {
            return;
        };
        let last_index = here.core().status().last_index;
        let known_epoch = here.core().recovery_epoch();
        let holds_more = |node: &&NodeId| {
            let other = self.nodes[node]
                .process
                .as_ref()
                .and_then(|process| process.replica(group));
            hears(**node)
                && other.is_some_and(|other| other.core().status().commit_index > last_index)
        };
        if queue.replicas().iter().find(holds_more).is_some() {
            return;
        }
        if !self.looks.is_multiple_of(8) {
            // Retry only on every eighth poll: the previous request may still be in flight.
            return;
        }
        let at = queue
            .name
            .as_str()
            .strip_prefix("queue-")
            .and_then(|at| at.parse().ok());
        let at: usize = at.expect("a queue of the workload");
        self.asked.insert(at, known_epoch);
        self.checker.pardon(at);
        let change = Change::ForceQueueRecovery {
            group,
            survivors: vec![own],
            known_epoch,
        };
        self.ask(own, change);
    }

    /// Restores full checks for force-recovered queues that are fully replicated again and have no
    /// stale replica.
    fn end_pardons(&mut self) {
        let processes = self.nodes.values().filter_map(|node| node.process.as_ref());
        let Some((_, catalog)) = processes
            .map(NodeProcess::applied)
            .max_by_key(|(applied, _)| *applied)
        else {
            return;
        };
        let is_repaired = |at: &usize| {
            let Some(queue) = catalog.queue("/", &format!("queue-{at}")) else {
                return false;
            };
            let obeys = |id: &NodeId| {
                let process = self.nodes[id]
                    .process
                    .as_ref()
                    .filter(|process| process.is_ready());
                process.is_some_and(|process| {
                    let here = process.replica(queue.group).map(QueueReplica::core);
                    here.is_some() == queue.replicas().contains(id)
                        && here.is_none_or(|core| {
                            core.recovery_epoch() == queue.recovery_epoch()
                                && !core.may_have_lost_log()
                        })
                })
            };
            let is_whole = queue.move_epoch().is_none()
                && queue.replicas().len() >= 3
                && queue.recovery_epoch() > 0;
            let is_done = self
                .asked
                .get(at)
                .is_none_or(|known_epoch| queue.recovery_epoch() > *known_epoch);
            is_done && is_whole && self.members.iter().all(obeys)
        };
        let repaired: Vec<usize> = self.checker.pardoned().filter(is_repaired).collect();
        if !repaired.is_empty() {
            self.say(|| format!("queues {repaired:?} are whole again"));
            self.checker.end_pardons(&repaired);
        }
    }

    fn end_shrink(&mut self) {
        // Grow the queue again, including onto the nodes whose replicas were abandoned.
        self.task = Task::Repair;
        self.looks = 0;
    }

    /// Handles a permanently refused node: the operator gives it an empty disk and makes it rejoin.
    pub(crate) fn expel(&mut self, id: NodeId, why: &str) {
        self.say(|| format!("node {id} {why}"));
        let node = &self.nodes[&id];
        if !node.may_be_expelled {
            return self
                .checker
                .fail(format!("node {id} {why}, and was never to go"));
        }
        self.summary.expelled += 1;
        self.members.retain(|member| *member != id);
        self.crash(id, true);
        let mutation = self.mutation;
        let node = self.nodes.get_mut(&id).expect("a known node");
        node.store = Store::new(mutation);
        node.data_dir_id = 0;
        node.joined = None;
        node.recovery = None;
        node.is_late = true;
        // A duplicate forget request may expel the node again.
        node.may_be_expelled = self.options.forgets;
    }

    /// Whether every group has a leader that knows of at least `least` voters.
    pub(crate) fn is_spread(&self, least: usize) -> bool {
        let processes = || self.nodes.values().filter_map(|node| node.process.as_ref());
        let leads = processes().find(|process| process.metadata.core().role() == Role::Leader);
        let Some(leads) = leads else { return false };
        // A group is not safe yet if it has a learner and at most two voters, because its quorum
        // needs every voter; nor if a node that was removed from the cluster is still a voter.
        let is_safe = |members: &[NodeId], learners: &[NodeId]| {
            let is_there = |node: &NodeId| self.members.contains(node);
            members.iter().all(is_there)
                && members.len() >= least
                && (members.len() > 2 || learners.is_empty())
        };
        let queues = leads
            .applied()
            .1
            .all_queues()
            .filter(|queue| !queue.is_transient());
        let is_led = |queue: &Arc<Queue>| {
            let replicas = processes()
                .filter_map(|process| process.replica(queue.group))
                .map(|replica| replica.core());
            let mut leaders = replicas
                .filter(|core| core.role() == Role::Leader)
                .peekable();
            let is_settled = queue.move_epoch().is_none() && queue.replicas().len() >= least;
            // Abandoned replicas may not know of the forced recovery yet.
            leaders.peek().is_some()
                && is_settled
                && leaders.all(|core| {
                    // A move back to the old placement is no move, but the group may still have to
                    // promote a replica.
                    let is_placed = core.voters().len() == queue.replicas().len();
                    is_placed
                        && is_safe(core.voters(), core.learners())
                        && core.recovery_epoch() == queue.recovery_epoch()
                })
        };
        let core = leads.metadata.core();
        is_safe(core.voters(), core.learners()) && queues.into_iter().all(is_led)
    }

    /// Whether all initial nodes have joined. Clients and faults do not start before that.
    pub(crate) fn is_assembled(&mut self) -> bool {
        let is_one = |id: &NodeId| {
            self.nodes[id]
                .process
                .as_ref()
                .is_some_and(NodeProcess::is_ready)
        };
        self.assembled |= !self.options.founds_alone
            || self.members.len() >= self.options.nodes as usize
                && self.members.iter().all(is_one)
                && self.is_spread(self.options.nodes as usize);
        self.assembled
    }
}
