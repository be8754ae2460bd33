//! The in-memory *record* of a dormant replica, which is idle and has no actor. Also decides when
//! such a replica has *pending work*: a reason to wake it although no message has arrived, such as
//! a deadline. The *sweep* (`replicas/sweep.rs`) is the background task that checks for pending
//! work.
//!
//! A dormant queue needs no leader. If its leader's node goes away, the replica that would be
//! elected becomes its *stand-in*: it reports the queue's counts, and campaigns first when the
//! queue wakes. Nothing else depends on that choice.
//!
//! It uses no actor and no clock. `DormantRecord::pending_work_urgency` depends only on the record
//! and the [`ClusterFacts`], so no reason to wake gets lost between two visits of the sweep.

use std::sync::Arc;

use warren_cluster::NodeId;
use warren_cluster::group::{DormantGroup, GroupCore, Role, Status};
use warren_directory::directory::{Directory, PeerChanges, Replica, ReplicaDetails};
use warren_directory::statistics::QueueReport;
use warren_machines::base::{AnyMachine, ParkedMachine};
use warren_machines::metadata::Queue;
use warren_model::message::read_timestamp_property;
use warren_proto::group::Digest;
use warren_proto::record::SessionId;

use super::environment::Environment;
use super::report::{build_queue_report, describe_machine};

/// The deadline of a state machine that has none.
pub(super) const NO_DEADLINE: u64 = u64::MAX;

/// What this node knows about the other nodes at one moment: which are reachable, which have
/// changed their state, and which are in maintenance mode.
pub struct ClusterFacts<'a> {
    directory: &'a Directory,
    /// Which peers have changed their state, and in which order.
    pub peer_changes: PeerChanges,
    /// The nodes that are reachable, including this node.
    reachable_nodes: Vec<NodeId>,
    nodes_in_maintenance: Vec<NodeId>,
    /// This node's clock.
    pub now_ms: u64,
}

impl<'a> ClusterFacts<'a> {
    /// Collects what the directory and the metadata say now.
    pub fn new(environment: &'a Environment, now_ms: u64) -> Self {
        let directory = &*environment.directory;
        let catalog = environment.metadata.view().catalog();
        let nodes_in_maintenance = catalog
            .nodes()
            .filter(|(_, node)| node.draining)
            .map(|(id, _)| id)
            .collect();
        Self {
            directory,
            peer_changes: directory.running_actors().peer_changes(),
            reachable_nodes: directory.reachable_nodes(),
            nodes_in_maintenance,
            now_ms,
        }
    }

    /// Whether `node` is this node or a reachable peer.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.reachable_nodes.contains(&node)
    }

    /// Whether more than half of `voters` are up.
    pub fn reaches_majority(&self, voters: &[NodeId]) -> bool {
        let voters_up = voters.iter().filter(|voter| self.is_up(**voter)).count();
        2 * voters_up > voters.len()
    }

    /// Whether the node should lead only if no other can: it is in maintenance mode, its clock is
    /// far off, or its disk is sick.
    fn should_avoid_leading(&self, node: NodeId) -> bool {
        self.nodes_in_maintenance.contains(&node)
            || self.directory.is_clock_skewed(node)
            || self.directory.is_disk_sick(node)
    }

    /// Whether the session belongs to a process that has ended, on this node or on another.
    pub(super) fn has_session_ended(&self, session: SessionId) -> bool {
        let is_from_earlier_process = session.node == self.directory.node()
            && session.incarnation != self.directory.incarnation();
        is_from_earlier_process || self.directory.has_session_ended(session)
    }
}

/// How urgently a dormant replica must be woken, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WakeUrgency {
    /// Messages may be held by consumers that are gone, or expire by settings that are outdated.
    MessagesAffected,
    /// A deadline of the state machine has passed.
    DeadlinePassed,
    /// The queue has messages or consumers.
    QueueInUse,
    /// The queue has neither messages nor consumers.
    QueueEmpty,
}

/// Whether, and in which role, this node reports the statistics of a dormant queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatisticsRole {
    /// This node does not report them.
    NotReporting,
    /// This node reports them in place of a leader, because no majority of the replicas is
    /// reachable.
    StandIn,
    /// This node reports them because its replica leads, or would be elected.
    Leader,
}

/// What is kept in memory of a dormant replica, which is idle and has no actor. A clone is cheap.
#[derive(Clone, Debug)]
pub struct DormantRecord {
    pub(super) group: DormantGroup,
    pub(super) machine: ParkedMachine,
    /// The oldest session from each node.
    pub(super) oldest_session_per_node: Box<[SessionId]>,
    /// The ids of the backups that have a snapshot of the queue.
    backup_ids: Box<[u64]>,
    /// The machine's next deadline on this node's clock, or [`NO_DEADLINE`].
    deadline_ms: u64,
    /// The version of the settings that the machine has applied.
    config_version: u64,
    /// How many of the [`PeerChanges`] the record reflects.
    seen_peer_change_count: u64,
    has_messages: bool,
    has_consumers: bool,
    has_unacked: bool,
    /// Whether the state of a node with sessions on this queue has changed, so that those sessions
    /// may have ended or missed something.
    pub(super) needs_session_check: bool,
    /// Whether a session has asked who leads the queue.
    pub(super) has_leader_query: bool,
    /// Whether a comparison has shown that a peer's log is ahead of this replica's.
    pub(super) is_behind: bool,
    /// How this node currently reports the queue's statistics.
    pub(super) statistics_role: StatisticsRole,
}

/// The head message of a dormant queue, as operators see it.
#[derive(Clone, Copy)]
struct HeadMessage {
    /// The index of the message's log entry.
    index: u64,
    /// When the message was stored.
    stored_at_ms: u64,
    /// The message's `timestamp` property.
    timestamp: Option<u64>,
}

/// Whether the state machine has no unfinished work that needs a leader: no deletion, no
/// dead-lettered messages to forward, and no salvage of a damaged log.
pub(super) fn has_no_leader_work(machine: &AnyMachine) -> bool {
    let base = machine.base();
    !base.is_deleted && !base.has_dead_letters() && base.salvage_start_index.is_none()
}

/// The machine's next deadline on this node's clock, or [`NO_DEADLINE`].
pub(super) fn machine_deadline_ms(core: &mut GroupCore<AnyMachine>, now_ms: u64) -> u64 {
    match core.machine().next_deadline_ms() {
        Some(deadline_ms) => core.local_time_ms(deadline_ms, now_ms),
        None => NO_DEADLINE,
    }
}

impl DormantRecord {
    /// Builds the record of a dormant replica from its Raft state and its state machine.
    /// `seen_peer_change_count` is the number of [`PeerChanges`] that the replica has acted on.
    pub(super) fn new(
        this_node: NodeId,
        group: DormantGroup,
        machine: AnyMachine,
        deadline_ms: u64,
        seen_peer_change_count: u64,
    ) -> Self {
        let stats = machine.stats();
        let mut sessions: Vec<SessionId> = machine.base().session_ids().collect();
        sessions.dedup_by_key(|session| session.node);
        let statistics_role = if group.leader() == Some(this_node) {
            StatisticsRole::Leader
        } else {
            StatisticsRole::NotReporting
        };
        Self {
            oldest_session_per_node: sessions.into(),
            backup_ids: machine.base().backup_ids().collect(),
            deadline_ms,
            config_version: machine.base().config_version,
            seen_peer_change_count,
            has_messages: stats.ready_count + stats.unacked_count + stats.delayed_count > 0,
            has_consumers: stats.consumer_count > 0,
            has_unacked: stats.unacked_count > 0,
            needs_session_check: false,
            has_leader_query: false,
            is_behind: false,
            statistics_role,
            group,
            machine: ParkedMachine::new(machine),
        }
    }

    /// Updates the record for the nodes that have changed their state or are down: discards what it
    /// knew about their replicas' logs, and notes that their sessions must be checked. Must be
    /// called before the record is read.
    pub(super) fn apply_peer_changes(&mut self, queue: &Queue, facts: &ClusterFacts<'_>) {
        let this_node = facts.directory.node();
        let seen_before = self.seen_peer_change_count;
        self.seen_peer_change_count = seen_before.max(facts.peer_changes.count);
        let has_changed = |node| facts.peer_changes.has_changed_since(node, seen_before);

        for position in 0..self.group.voters().len() {
            let member = self.group.voters()[position];
            if has_changed(member) || !facts.is_up(member) {
                self.group.invalidate_peer_state(member);
            }
        }

        // A leader has dealt with the nodes that were down when it fell dormant.
        let leads = self.group.leader() == Some(this_node);
        for session in &self.oldest_session_per_node {
            if has_changed(session.node) || (!leads && !facts.is_up(session.node)) {
                self.needs_session_check = true;
                break;
            }
        }

        // An outage must not count towards `x-expires` as time in which the queue was unused. So
        // give up leadership: a new term starts that time again.
        if queue.settings.expires_ms.is_some() && !facts.reaches_majority(self.group.voters()) {
            self.group.clear_leader_if(this_node);
        }
    }

    /// The members of the Raft group with which this replica must compare its log: those that are
    /// reachable, and are not known to have the same log.
    pub fn peers_to_compare_with<'a>(
        &'a self,
        facts: &'a ClusterFacts<'_>,
    ) -> impl Iterator<Item = NodeId> + 'a {
        let members = self.group.voters().iter().copied();
        members.filter(|member| facts.is_up(*member) && !self.group.has_same_log(*member))
    }

    /// The summary of this replica's log, by which a peer finds out whether either of the two
    /// replicas is behind.
    pub(super) fn digest(&self, this_node: NodeId, queue: &Queue) -> Digest {
        Digest {
            has_messages: self.has_messages,
            ..self.group.digest(this_node, queue.group)
        }
    }

    /// Whether consumers hold unacknowledged messages.
    pub fn has_unacked(&self) -> bool {
        self.has_unacked
    }

    /// Whether the replica knows a leader on another node.
    fn follows_other_node(&self, this_node: NodeId) -> bool {
        self.group
            .leader()
            .is_some_and(|leader| leader != this_node)
    }

    /// When this dormant replica has to be checked again: at the machine's next deadline, or when a
    /// backup's lease ends. `None` on a follower, which leaves both to its leader.
    ///
    /// Only future times are returned. An overdue one is reported by
    /// `DormantRecord::pending_work_urgency`, at once or when a majority is reachable again.
    pub fn next_visit_at_ms(&self, facts: &ClusterFacts<'_>) -> Option<u64> {
        if self.follows_other_node(facts.directory.node()) {
            return None;
        }
        let lease_ends = self
            .backup_ids
            .iter()
            .filter_map(|id| facts.directory.next_backup_lease_check(*id, facts.now_ms));
        lease_ends
            .chain([self.deadline_ms])
            .filter(|at_ms| *at_ms > facts.now_ms && *at_ms != NO_DEADLINE)
            .min()
    }

    /// Whether this replica is the first choice for a leader among those that are reachable.
    pub(super) fn is_best_leader_candidate(&self, queue: &Queue, facts: &ClusterFacts<'_>) -> bool {
        let replicas = queue.replicas().iter().copied();
        // `false` sorts first, so a node that is fit to lead wins, and then the preferred leader.
        let rank = |node: &NodeId| {
            (
                facts.should_avoid_leading(*node),
                *node != queue.preferred_leader(),
            )
        };
        let best = replicas.filter(|node| facts.is_up(*node)).min_by_key(rank);
        best == Some(facts.directory.node())
    }

    /// Decides whether, and in which role, this node should report the queue's statistics.
    pub(super) fn wanted_statistics_role(
        &self,
        queue: &Queue,
        facts: &ClusterFacts<'_>,
    ) -> StatisticsRole {
        match self.group.leader() {
            Some(leader) if leader == facts.directory.node() => return StatisticsRole::Leader,
            Some(_) => return StatisticsRole::NotReporting,
            None => {}
        }

        // While a comparison of digests is due, no node starts or stops reporting. A sick peer is
        // not waited for: it may not even know the queue yet.
        let awaits_comparison = self
            .peers_to_compare_with(facts)
            .any(|peer| !facts.directory.is_disk_sick(peer));
        if awaits_comparison {
            self.statistics_role
        } else if !self.is_best_leader_candidate(queue, facts) {
            StatisticsRole::NotReporting
        } else if facts.reaches_majority(self.group.voters()) {
            StatisticsRole::Leader
        } else {
            StatisticsRole::StandIn
        }
    }

    /// How urgently the replica has to be woken. `None` if it can stay dormant.
    pub(super) fn pending_work_urgency(
        &self,
        queue: &Queue,
        facts: &ClusterFacts<'_>,
    ) -> Option<WakeUrgency> {
        let is_in_use = self.has_messages || self.has_consumers;
        let routine_urgency = if is_in_use {
            WakeUrgency::QueueInUse
        } else {
            WakeUrgency::QueueEmpty
        };

        // A forced recovery is the only work that needs no majority.
        if self.group.recovery_epoch() < queue.recovery_epoch() {
            return Some(routine_urgency);
        }
        let leaves_work_to_leader =
            self.follows_other_node(facts.directory.node()) && !self.is_behind;
        if !facts.reaches_majority(self.group.voters()) || leaves_work_to_leader {
            return None;
        }

        let has_work_for_sessions = self.has_sessions_to_check(facts) || self.has_leader_query;
        let has_new_settings = queue.settings_epoch > self.config_version;
        let may_hold_messages_back = has_work_for_sessions && self.has_unacked;
        let may_expire_wrongly = has_new_settings && self.deadline_ms != NO_DEADLINE;
        if may_hold_messages_back || may_expire_wrongly {
            return Some(WakeUrgency::MessagesAffected);
        }
        if self.deadline_ms <= facts.now_ms {
            return Some(WakeUrgency::DeadlinePassed);
        }

        // An empty queue gets its new settings with its next command, unless it can expire.
        let needs_settings = has_new_settings && (is_in_use || queue.settings.expires_ms.is_some());
        let is_due = self.is_behind
            || has_work_for_sessions
            || queue.is_ended()
            || self.has_abandoned_backup(facts)
            || needs_settings
            || self.has_placement_work(queue, facts);
        is_due.then_some(routine_urgency)
    }

    /// Whether the queue's sessions need checking: one of them belongs to a process that has ended,
    /// or their nodes have changed while the queue has consumers or unacknowledged messages.
    fn has_sessions_to_check(&self, facts: &ClusterFacts<'_>) -> bool {
        let sessions_matter = self.has_consumers || self.has_unacked;
        self.has_ended_session(facts) || (self.needs_session_check && sessions_matter)
    }

    /// Whether one of the queue's sessions belongs to a process that has ended.
    pub(super) fn has_ended_session(&self, facts: &ClusterFacts<'_>) -> bool {
        self.oldest_session_per_node
            .iter()
            .any(|session| facts.has_session_ended(*session))
    }

    /// Whether the queue keeps a snapshot for a backup whose lease has ended.
    fn has_abandoned_backup(&self, facts: &ClusterFacts<'_>) -> bool {
        self.backup_ids.iter().any(|id| {
            facts
                .directory
                .next_backup_lease_check(*id, facts.now_ms)
                .is_none()
        })
    }

    /// Whether the group's members or its leader have to change, and can do so now.
    fn has_placement_work(&self, queue: &Queue, facts: &ClusterFacts<'_>) -> bool {
        if !facts.directory.is_metadata_caught_up() {
            return false;
        }
        let members = self.group.voters();
        let must_move =
            queue.move_epoch().is_some() || !have_same_nodes(members, queue.target_replicas());
        let can_move = queue
            .target_replicas()
            .iter()
            .all(|node| members.contains(node) || facts.is_up(*node));
        (must_move && can_move) || self.should_transfer_leadership(queue, facts)
    }

    /// Whether this replica leads, and should transfer leadership to an up-to-date replica: because
    /// this node is in maintenance mode, or the other one is the preferred leader. A skewed clock
    /// on this node is no reason, because a dormant leader writes no timestamps.
    fn should_transfer_leadership(&self, queue: &Queue, facts: &ClusterFacts<'_>) -> bool {
        let this_node = facts.directory.node();
        if self.group.leader() != Some(this_node) {
            return false;
        }
        let is_in_maintenance = facts.nodes_in_maintenance.contains(&this_node);
        self.group.voters().iter().any(|&member| {
            let is_better = is_in_maintenance || member == queue.preferred_leader();
            member != this_node
                && is_better
                && self.group.has_same_log(member)
                && !facts.should_avoid_leading(member)
        })
    }

    /// Restores the state machine from the compact form in which a dormant replica keeps it.
    pub(super) fn unpack_machine(
        machine: ParkedMachine,
        queue: &Queue,
        environment: &Environment,
    ) -> Arc<AnyMachine> {
        machine.unpack(|| {
            let kind = environment.machine_kinds.for_queue(queue);
            let kind = kind.expect("the replica was opened with its machine");
            kind.new_machine(queue, &environment.directory)
        })
    }

    /// The Raft status that operators are shown, and the number of entries that were read from the
    /// disk. A replica that would be elected is shown as the leader.
    fn displayed_raft_status(&self, this_node: NodeId, listing: StatisticsRole) -> (Status, u64) {
        let (mut status, reads) = self.group.status(this_node);
        if listing == StatisticsRole::Leader {
            status.role = Role::Leader;
            status.leader = Some(this_node);
        }
        (status, reads)
    }

    /// Reads the queue's oldest message from the disk. `None` if there is none, if it cannot be
    /// read, or if this node does not report head messages.
    fn read_head_message(
        &self,
        machine: &AnyMachine,
        queue: &Queue,
        environment: &Environment,
    ) -> Option<HeadMessage> {
        if !environment.reads_head_messages {
            return None;
        }
        let head = machine.approximate_oldest_message()?;
        let io = &environment.io;
        let (stored_at_ms, entry) = io.read_dormant_entry(queue.group, &self.group, head.index)?;
        let message = entry.get(head.range());
        Some(HeadMessage {
            index: head.index,
            stored_at_ms,
            timestamp: message
                .and_then(|message| read_timestamp_property(&entry.slice_ref(message))),
        })
    }

    /// The time of the log entry with the oldest ready message. It is read from the disk only if a
    /// client holds the queue's `head`.
    fn read_oldest_ready_time_ms(
        &self,
        machine: &AnyMachine,
        head: Option<HeadMessage>,
        queue: &Queue,
        environment: &Environment,
    ) -> Option<u64> {
        let head = head?;
        let index = machine.oldest_ready_index()?;
        if index == head.index {
            return Some(head.stored_at_ms);
        }
        let io = &environment.io;
        let (stored_at_ms, _) = io.read_dormant_entry(queue.group, &self.group, index)?;
        Some(stored_at_ms)
    }

    /// The queue's statistics, as this node reports them in the role `listing`; `None` if it
    /// reports none. May wait for the disk.
    pub(super) fn statistics_report(
        &self,
        listing: StatisticsRole,
        queue: &Queue,
        environment: &Environment,
    ) -> Option<QueueReport> {
        if listing == StatisticsRole::NotReporting {
            return None;
        }
        let machine = Self::unpack_machine(self.machine.clone(), queue, environment);
        let (status, reads) = self.displayed_raft_status(environment.io.node, listing);
        let head = self.read_head_message(&machine, queue, environment);
        let mut replica = QueueReport {
            raft_status: Some(status),
            utilisation: steady_utilisation(&machine),
            head_timestamp: head.and_then(|head| head.timestamp),
            ..QueueReport::default()
        };
        replica.disk_io.reads = reads;
        replica.progress.oldest_ready_at_ms =
            self.read_oldest_ready_time_ms(&machine, head, queue, environment);

        let mut report = build_queue_report(&**machine, replica);
        if listing == StatisticsRole::StandIn {
            report.gauges.stand_ins = 1;
        }
        Some(report)
    }

    /// Describes the replica for operators. With `in_detail` it waits for the disk.
    pub(super) fn describe(
        &self,
        queue: &Queue,
        environment: &Environment,
        in_detail: bool,
        facts: &ClusterFacts<'_>,
    ) -> Replica {
        let this_node = environment.io.node;
        let machine = Self::unpack_machine(self.machine.clone(), queue, environment);
        let listing = self.wanted_statistics_role(queue, facts);
        let (status, reads) = self.displayed_raft_status(this_node, listing);
        let voters = self.group.voters();

        let mut details = None;
        if in_detail {
            let head = self.read_head_message(&machine, queue, environment);
            details = Some(ReplicaDetails {
                head_timestamp: head.and_then(|head| head.timestamp),
                head_age_ms: head.map(|head| facts.now_ms.saturating_sub(head.stored_at_ms)),
                cached: machine.scanned_stats(u64::MAX).cached_counts,
                memory: machine.memory_bytes() as u64,
            });
        }

        let may_take_over =
            |voter: &NodeId| listing == StatisticsRole::Leader && self.group.has_same_log(*voter);
        let role = if listing == StatisticsRole::Leader {
            "leader"
        } else if status.leader.is_some() || facts.reaches_majority(voters) {
            "follower"
        } else {
            "candidate"
        };
        Replica {
            group: queue.group,
            node: this_node,
            role: role.to_owned(),
            is_dormant: true,
            voters: voters.to_vec(),
            caught_up_voters: voters.iter().copied().filter(may_take_over).collect(),
            is_pair: voters.len() == 2,
            recovery_epoch: self.group.recovery_epoch(),
            losses: machine.base().losses,
            reads,
            details,
            counted_at: Some(status.applied_index),
            ..describe_machine(&**machine, steady_utilisation(&machine), None)
                .with_raft_status(status)
        }
    }
}

/// The consumer utilisation of a queue in which nothing has changed for long.
fn steady_utilisation(machine: &AnyMachine) -> f64 {
    if machine.backlog_len() == 0 { 1.0 } else { 0.0 }
}

/// Whether two lists without repeats have the same nodes.
pub(super) fn have_same_nodes(one: &[NodeId], other: &[NodeId]) -> bool {
    one.len() == other.len() && one.iter().all(|node| other.contains(node))
}
