//! Quiescence detection, and the final checks of a run.

use warren_cluster::NodeId;
use warren_cluster::log::LogStore as _;
use warren_machines::base::Stats;
use warren_machines::metadata::GROUP_ID;
use warren_proto::GroupId;
use warren_proto::record::{RemovalReason, SessionId};
use warren_replicas::queue::replica::UNCOMPACTED_IDLE_LOG_BYTES_MAX;
use warren_session::session::DriveSession as _;

use super::client::{Purpose, letters_name};
use super::node::NodeProcess;
use super::operator::Task;
use super::world::World;

/// Whether a queue holds nothing, and does not wait for its removal.
fn is_drained(stats: &Stats) -> bool {
    stats.ready_count + stats.unacked_count + stats.delayed_count + stats.dead_letter_count == 0
        && !stats.is_deleted
}

impl World {
    /// Whether a node is running and has all its assigned replicas, with any log loss repaired.
    pub(super) fn has_all(&self, id: NodeId) -> bool {
        let node = &self.nodes[&id];
        let Some(process) = &node.process else {
            return false;
        };
        let holds = |group| {
            let state = node
                .store
                .memory()
                .replica_state(group)
                .expect("a healthy store");
            // A dormant replica that was never used has stored nothing.
            state.map_or_else(
                || process.dormant.contains_key(&group),
                |state| !state.may_have_lost_log && state.unverified_end == 0,
            )
        };
        let waits = process.metadata.core().may_have_lost_log()
            || process.replicas().any(|(_, replica)| {
                replica.core().may_have_lost_log() || replica.core().is_repairing()
            });
        !node.store.memory().is_corrupt()
            && process.is_ready()
            && !waits
            && holds(GROUP_ID)
            && process.groups().into_iter().all(holds)
    }

    /// Whether every node's data is intact or has been fully restored.
    pub(crate) fn is_whole(&self) -> bool {
        if self
            .nodes
            .values()
            .any(|node| node.store.memory().is_corrupt())
        {
            return false;
        }
        // Use the newest catalog of any node: a node may not know yet that it has been assigned a
        // replica.
        let catalogs = self
            .nodes
            .values()
            .filter_map(|node| node.process.as_ref())
            .map(NodeProcess::applied);
        let latest = catalogs.max_by_key(|(applied, _)| *applied);
        let missing = latest.is_some_and(|(_, catalog)| {
            catalog
                .all_queues()
                .filter(|queue| !queue.is_transient())
                .any(|queue| {
                    let is_whole = |node: &NodeId| {
                        let state = self.nodes[node]
                            .store
                            .memory()
                            .replica_state(queue.group)
                            .expect("a healthy store");
                        let is_unused = self.nodes[node]
                            .process
                            .as_ref()
                            .is_some_and(|it| it.dormant.contains_key(&queue.group));
                        state.map_or(is_unused, |state| {
                            !state.may_have_lost_log && !state.removed
                        })
                    };
                    !queue.is_lost() && !queue.replicas().iter().all(is_whole)
                })
        });
        !missing
            && self
                .nodes
                .values()
                .filter(|node| self.members.contains(&node.id))
                .all(|node| {
                    if node.process.is_some() {
                        return self.has_all(node.id);
                    }
                    let groups = node.store.groups().expect("a healthy store");
                    let states = groups.iter().filter_map(|group| {
                        node.store
                            .memory()
                            .replica_state(*group)
                            .expect("a healthy store")
                    });
                    !groups.is_empty()
                        && states
                            .into_iter()
                            .all(|state| !state.may_have_lost_log && state.unverified_end == 0)
                })
    }

    pub(super) fn is_at_rest(&self) -> bool {
        self.unrest().is_empty()
    }

    /// Describes why the cluster is not quiescent yet; empty if it is.
    pub(super) fn unrest(&self) -> String {
        let mut unrest = self.backup_unrest() + &self.device_unrest();
        if self.task != Task::Idle {
            unrest += &format!("an operator is at {:?}; ", self.task);
        }
        if !self.checker.owed.is_empty() {
            unrest += &format!(
                "no confirm for these publishers and queues: {:?}; ",
                self.checker.owed
            );
        }
        let machines = self.nodes.values().filter_map(|node| node.process.as_ref());
        let machines = machines.flat_map(|process| {
            process
                .replicas()
                .map(|(_, replica)| replica.core().machine())
        });
        let read_to = machines
            .filter_map(|machine| machine.stats().first_and_next_offset)
            .map(|(_, next)| next)
            .max();
        if self.options.stream_protocol && Some(self.checker.group_position) < read_to {
            unrest += &format!(
                "the consumer group is at {} of {read_to:?}; ",
                self.checker.group_position
            );
        }
        for seat in &self.seats {
            let reads =
                seat.client.purpose == Purpose::Read && Some(seat.client.position) < read_to;
            if !seat.client.is_at_rest()
                || reads
                || matches!(seat.client.purpose, Purpose::Consume(_))
                    && !self.is_attached(seat.server)
            {
                unrest += &format!("{}; ", seat.client.describe());
                let session = seat
                    .server
                    .and_then(|(id, _, key)| self.nodes[&id].process.as_ref()?.sessions.get(&key));
                if let Some(session) = session {
                    unrest += &format!("its connection: {:?}; ", session.core.describe());
                }
            }
        }
        for (id, node) in self.nodes.iter().filter(|(id, _)| self.gone != Some(**id)) {
            let Some(process) = &node.process else {
                unrest += &format!("node {id} is down; ");
                continue;
            };
            if !process.is_ready() {
                unrest += &format!("node {id} has not joined; ");
            }
            if !self.has_all(*id) {
                unrest += &format!("node {id} has not got back what its disk held; ");
            }
            let core = process.metadata.core();
            let is_leader = core.role() == warren_cluster::group::Role::Leader;
            if is_leader && self.gone.is_none() && core.voters().len() != self.nodes.len() {
                unrest += &format!(
                    "the metadata are kept by {:?} and {:?}; ",
                    core.voters(),
                    core.learners()
                );
            }
            unrest += &self.transient_unrest(*id, process);
            if !process.sweep.is_done() {
                unrest += &format!("the sweep of node {id} goes on; ");
            }
            // A replica that is just waking is neither dormant nor running, and may be its queue's
            // only one.
            for queue in process
                .catalog()
                .all_queues()
                .filter(|queue| queue.replicas().contains(id))
            {
                if self.replicas(queue.group).next().is_none() {
                    unrest +=
                        &format!("group {} has no replica that can be checked; ", queue.group);
                }
            }
            for group in process.left_over() {
                unrest += &format!("node {id} keeps group {group}, whose queue is no more; ");
            }
            for (group, replica) in process.replicas() {
                let machine = replica.core().machine();
                for session in machine
                    .base()
                    .session_ids()
                    .filter(|session| !self.has_session(*session))
                {
                    unrest += &format!("group {group} knows {session:?}, which is no more; ");
                }
                let mut stats = machine.stats();
                // Reading removes no message from a stream or an MQTT store. A forced recovery
                // leaves sessions behind.
                let is_left = self.has_recovered && replica.queue().name.starts_with("mqtt-");
                if stats.first_and_next_offset.is_some()
                    || replica.queue().name == warren_mqtt::names::STORE_QUEUE_NAME
                    || is_left
                {
                    stats.ready_count = 0;
                }
                if self.has_recovered
                    && replica.queue().name == warren_mqtt::names::STORE_QUEUE_NAME
                {
                    stats.unacked_count = 0;
                }
                let status = replica.core().status();
                let leads = self.leader_of(group);
                let top = self.commit_of(group);
                // A queue that nobody uses needs no leader.
                let leads = if leads == 0 && self.is_dormant(group) {
                    1
                } else {
                    leads
                };
                if self.is_dormant(group) && self.listings_of(group) != 1 {
                    unrest += &format!(
                        "{} nodes report for the dormant group {group}; ",
                        self.listings_of(group)
                    );
                }
                if leads != 1 {
                    let core = replica.core();
                    unrest += &format!(
                        "node {id} takes group {group} for {:?} and {:?}, fresh: {}, of {:?}; ",
                        core.voters(),
                        core.learners(),
                        core.may_have_lost_log(),
                        replica.queue().placement
                    );
                }
                if !is_drained(&stats) || leads != 1 || status.applied_index != top {
                    unrest +=
                        &format!("node {id} group {group} ({leads} leaders): {status:?} {stats:?}");
                    for row in machine.base().consumer_rows() {
                        unrest += &format!(
                            " consumer of {:?}: {} unsettled",
                            row.session, row.unsettled_count
                        );
                    }
                    unrest += "; ";
                }
                let core = replica.core();
                // The replica's recovery epoch must equal the one in its own node's catalog.
                let recovery_epoch = process
                    .catalog()
                    .queue_by_group(group)
                    .map_or(0, |queue| queue.recovery_epoch());
                if core.recovery_epoch() != recovery_epoch {
                    unrest += &format!(
                        "node {id} group {group} obeys decision {}, and not {recovery_epoch}; ",
                        core.recovery_epoch()
                    );
                }
                if status.role == warren_cluster::group::Role::Leader
                    && self.nodes.values().any(|node| {
                        let replica = node
                            .process
                            .as_ref()
                            .and_then(|process| process.replica(group));
                        replica.is_some_and(|replica| replica.core().status().applied_index != top)
                    })
                {
                    let peers: Vec<_> = core
                        .voters()
                        .iter()
                        .map(|peer| {
                            (
                                *peer,
                                core.is_down(*peer),
                                core.has_caught_up(*peer),
                                replica.needs_ticks(),
                            )
                        })
                        .collect();
                    unrest +=
                        &format!("node {id} leads group {group}: {status:?}, peers {peers:?}; ");
                }
                let is_placeable = self.gone.is_none() || replica.queue().move_epoch().is_some();
                if leads == 1 && is_placeable && status.role == warren_cluster::group::Role::Leader
                {
                    let mut wanted = replica.queue().target_replicas().to_vec();
                    wanted.sort_unstable();
                    let mut members = core.voters().to_vec();
                    members.sort_unstable();
                    if members != wanted
                        || !core.learners().is_empty()
                        || replica.queue().move_epoch().is_some()
                    {
                        unrest += &format!(
                            "group {group} is not where it should be: {:?} and {:?} of {:?}; ",
                            core.voters(),
                            core.learners(),
                            replica.queue().placement
                        );
                    }
                }
            }
        }
        if unrest.is_empty() {
            self.kept_logs() + &self.missing_redundancy()
        } else {
            unrest
        }
    }

    /// Whether a queue has a consumer of the session with this node, process and key.
    pub(crate) fn is_attached(&self, server: Option<(NodeId, u64, u64)>) -> bool {
        let session =
            server.and_then(|(id, _, key)| self.nodes[&id].process.as_ref()?.sessions.get(&key));
        let id = session.map(|session| session.core.session().id());
        let mut replicas = self
            .nodes
            .values()
            .flat_map(|node| &node.process)
            .flat_map(NodeProcess::replicas);
        replicas.any(|(_, replica)| {
            replica
                .core()
                .machine()
                .base()
                .consumer_rows()
                .any(|row| Some(row.session) == id)
        })
    }

    /// Describes the replicas of empty queues that still hold a log.
    fn kept_logs(&self) -> String {
        let mut kept = String::new();
        for (id, node) in &self.nodes {
            for (group, replica) in node.process.iter().flat_map(NodeProcess::replicas) {
                let machine = replica.core().machine();
                let bytes = if machine.stats().first_and_next_offset.is_some()
                    || machine.stats().ready_count > 0
                {
                    0
                } else {
                    node.store.log_bytes(group)
                };
                // The snapshot that would free the log also has the de-duplication keys.
                let remembers = machine.base().config.settings.key_cache.is_some();
                if bytes
                    > UNCOMPACTED_IDLE_LOG_BYTES_MAX
                        + u64::from(remembers) * 2 * machine.log_bytes()
                {
                    let counted = replica.core().uncompacted_bytes();
                    let status = replica.core().status();
                    kept += &format!(
                        "node {id} keeps {bytes} bytes of log for the empty group {group}, and \
                         counts {counted}: {status:?}; "
                    );
                }
            }
        }
        kept
    }

    /// Describes a node's transient queues that are not drained, and those in its catalog that run
    /// nowhere.
    fn transient_unrest(&self, id: NodeId, process: &NodeProcess) -> String {
        let mut unrest = String::new();
        let catalog = process.catalog();
        for queue in catalog.all_queues() {
            let Some(home) = queue.transient_host() else {
                continue;
            };
            let there = self.nodes[&home.node].process.as_ref();
            if !there.is_some_and(|there| there.transients.contains_key(&queue.group)) {
                unrest += &format!(
                    "node {id} lists transient queue {}, which does not run; ",
                    queue.group
                );
            }
        }
        for (group, queue) in &process.transients {
            if catalog.queue_by_group(*group).is_none() {
                unrest += &format!("node {id} runs transient queue {group}, which was deleted; ");
            }
            let machine = queue.machine();
            for session in machine
                .base()
                .session_ids()
                .filter(|session| !self.has_session(*session))
            {
                unrest += &format!("transient queue {group} knows {session:?}, which has ended; ");
            }
            let stats = machine.stats();
            if !is_drained(&stats) {
                unrest += &format!("node {id} transient queue {group}: {stats:?}; ");
            }
        }
        unrest
    }

    pub(super) fn has_session(&self, session: SessionId) -> bool {
        let process = self
            .nodes
            .get(&session.node)
            .and_then(|node| node.process.as_ref());
        process.is_some_and(|process| process.has_session(session))
    }

    pub(super) fn replicas(
        &self,
        group: GroupId,
    ) -> impl Iterator<Item = &warren_replicas::queue::replica::QueueReplica> {
        let processes = self.nodes.values().filter_map(|node| node.process.as_ref());
        processes.filter_map(move |process| process.replica(group))
    }

    pub(super) fn leader_of(&self, group: GroupId) -> usize {
        use warren_cluster::group::Role;
        self.replicas(group)
            .filter(|replica| replica.core().role() == Role::Leader)
            .count()
    }

    /// Whether no replica of the group has an actor.
    pub(super) fn is_dormant(&self, group: GroupId) -> bool {
        self.nodes
            .values()
            .flat_map(|node| &node.process)
            .all(|process| !process.queues.contains_key(&group))
    }

    /// How many nodes count a dormant group in their statistics.
    pub(super) fn listings_of(&self, group: GroupId) -> usize {
        let handles = self
            .nodes
            .values()
            .flat_map(|node| &node.process)
            .flat_map(|process| process.sweep.handles());
        handles
            .filter(|handle| handle.group() == group && handle.reports_dormant_statistics())
            .count()
    }

    pub(super) fn commit_of(&self, group: GroupId) -> u64 {
        self.replicas(group)
            .map(|replica| replica.core().status().last_index)
            .max()
            .unwrap_or(0)
    }

    /// Checks the invariants of the quiescent cluster.
    pub(super) fn finish(&mut self) {
        for (id, node) in &self.nodes {
            let Some(process) = &node.process else {
                continue;
            };
            for (group, replica) in process.replicas() {
                let core = replica.core();
                self.checker.compare(group, *id, core);
                self.checker.round_trip(group, core.machine());
                let totals = core.machine().stats().totals;
                let queue = replica
                    .queue()
                    .name
                    .as_str()
                    .strip_prefix("queue-")
                    .and_then(|at| at.parse::<usize>().ok());
                let Some(queue) = queue else { continue };
                if self.options.queues[queue].letters.is_none() {
                    self.checker
                        .dropped
                        .insert(queue, totals.over_delivery_limit);
                } else if self.checker.deleted.contains(&letters_name(queue)) {
                    self.checker
                        .dropped
                        .insert(queue, totals.removed[RemovalReason::NoRoute]);
                }
            }
        }
        self.checker.end(&self.options);
        self.check_backups();
        self.check_devices();
        let processes = self.nodes.values().filter_map(|node| node.process.as_ref());
        let latest = processes
            .map(NodeProcess::applied)
            .max_by_key(|(applied, _)| *applied);
        let (_, catalog) = latest.expect("a quiescent cluster has running nodes");
        match self.checker.routing.end(catalog) {
            Ok(coverage) => self.summary.routing = coverage,
            Err(text) => self.checker.fail(text),
        }
    }
}
