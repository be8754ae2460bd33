//! How a replica is opened, falls dormant and wakes. A *dormant* replica is idle, has no actor, and
//! is kept in memory only as a small *record*.

use std::collections::BTreeMap;
use std::sync::Arc;

use warren_cluster::group::shell::{GroupShell, NodeIo};
use warren_cluster::group::{Error, Event, Options, Role};
use warren_cluster::{GroupId, NodeId};
use warren_directory::statistics::QueueReporter;
use warren_machines::base::AnyMachine;
use warren_machines::metadata::{Catalog, Queue};

use super::super::dead_letters::DeadLetterPublisher;
use super::super::dormant::{self, ClusterFacts, DormantRecord, StatisticsRole};
use super::super::environment::Environment;
use super::super::kinds::belongs_to_protocol;
use super::super::outbox::Outbox;
use super::super::placement::TransferReason;
use super::super::report::HeadCaches;
use super::super::utilisation::Utilisation;
use super::super::{Driver, MachineKind};
use super::reclaim::{self, ReclaimTimer};
use super::{QueueReplica, has_session_on};

/// The state that only some dormant replicas have to keep beside their record.
pub(in crate::queue) struct DormantExtras {
    /// The driver, if it has state such as the positions of a stream's readers.
    driver: Option<Box<dyn Driver>>,
    head_caches: Option<HeadCaches>,
    /// The number of messages that were delivered to consumers of a stream.
    stream_delivery_count: u64,
}

/// The saved state of a dormant replica that is being woken, as it is passed to the new actor.
pub(in crate::queue) struct WakeUpState {
    pub(in crate::queue) record: Box<DormantRecord>,
    pub(in crate::queue) extras: Option<Box<DormantExtras>>,
    /// Whether the replica may start an election if it knows no leader.
    pub(in crate::queue) may_campaign: bool,
}

/// How a replica has come to run, which decides what [`QueueReplica::start`] does.
pub(in crate::queue) enum StartMode {
    /// The replica was opened from the store.
    Opened {
        /// The node that is to lead a new group. `None` unless the group is new.
        first_leader: Option<NodeId>,
    },
    /// A dormant leader was woken.
    WokenLeader {
        /// Whether sessions may have ended, or may not know the leader.
        needs_session_check: bool,
    },
    /// A dormant replica that does not lead was woken.
    WokenFollower {
        /// Whether the replica starts an election.
        should_campaign: bool,
        /// Whether this node has reported the statistics of the dormant queue.
        was_reporting_statistics: bool,
    },
}

impl StartMode {
    /// Decides how a dormant replica goes on when it is woken.
    fn after_dormancy(
        record: &DormantRecord,
        queue: &Queue,
        this_node: NodeId,
        may_campaign: bool,
        facts: &ClusterFacts<'_>,
    ) -> Self {
        let leader = record.group.leader();
        if leader == Some(this_node) {
            let needs_session_check = record.needs_session_check
                || record.has_leader_query
                || record.has_ended_session(facts);
            return Self::WokenLeader {
                needs_session_check,
            };
        }

        let needs_election = leader.is_none() && may_campaign;
        Self::WokenFollower {
            should_campaign: needs_election
                && (record.is_behind || record.is_best_leader_candidate(queue, facts)),
            was_reporting_statistics: record.statistics_role != StatisticsRole::NotReporting,
        }
    }
}

impl QueueReplica {
    /// Opens the replica, which waits for the disk. [`QueueReplica::start`] must be called next.
    pub(in crate::queue) fn open(
        queue: Arc<Queue>,
        kind: MachineKind,
        environment: &Environment,
    ) -> Result<(Self, StartMode), Error> {
        let io = &environment.io;
        let group = queue.group;
        let is_new = !io.is_stored(group)?;
        let (founders, options) = initial_voters_and_options(&queue, environment);
        let may_be_truncated = is_new && options.may_have_lost_log && queue.replicas() == [io.node];
        let machine = kind.new_machine(&queue, &environment.directory);
        let shell = GroupShell::open(io.clone(), group, founders, machine, options)?;

        let first_leader = if is_new { queue.initial_leader() } else { None };
        let mut replica = Self::new(queue, kind, environment, shell);
        replica.has_unreported_log_loss = may_be_truncated;
        Ok((replica, StartMode::Opened { first_leader }))
    }

    /// Reads the replica from the store, and returns its record if it can be dormant. Changes
    /// nothing in the store.
    pub(in crate::queue) fn load_dormant(
        queue: &Queue,
        environment: &Environment,
        facts: &ClusterFacts<'_>,
    ) -> Option<DormantRecord> {
        let io = &environment.io;
        let kind = environment.machine_kinds.for_queue(queue).ok()?;
        let machine = kind.new_machine(queue, &environment.directory);
        let (founders, options) = initial_voters_and_options(queue, environment);

        // A replica that may have lost its log must not be dormant if it is empty. It needs an
        // actor, because only the actor of a sole replica tells the operator that the queue has
        // restarted empty.
        let may_be_empty = !options.may_have_lost_log && queue.placement_epoch() == 0;
        let mut deadline_ms = dormant::NO_DEADLINE;
        let (group, machine) =
            io.load_as_dormant(queue.group, founders, machine, options, |core| {
                deadline_ms = dormant::machine_deadline_ms(core, facts.now_ms);
                let is_empty = core.status().term == 0;
                (may_be_empty || !is_empty)
                    && dormant::has_no_leader_work(core.machine())
                    && !reclaim::is_log_mostly_garbage(core)
            })?;

        let changes_seen = facts.peer_changes.count;
        Some(DormantRecord::new(
            io.node,
            group,
            machine,
            deadline_ms,
            changes_seen,
        ))
    }

    /// Wakes a dormant replica, without waiting for the disk. [`QueueReplica::start`] must be
    /// called next.
    pub(in crate::queue) fn from_dormant(
        queue: Arc<Queue>,
        environment: &Environment,
        waking: WakeUpState,
        facts: &ClusterFacts<'_>,
    ) -> Result<(Self, StartMode), Error> {
        let io = &environment.io;
        let mut record = waking.record;
        record.apply_peer_changes(&queue, facts);
        // A follower that is behind stops relying on its leader, which has not brought it up to
        // date.
        if record.is_behind
            && let Some(leader) = record.group.leader()
            && leader != io.node
        {
            record.group.clear_leader_if(leader);
        }
        let start_mode =
            StartMode::after_dormancy(&record, &queue, io.node, waking.may_campaign, facts);

        let machine = Arc::unwrap_or_clone(DormantRecord::unpack_machine(
            record.machine,
            &queue,
            environment,
        ));
        let (_, options) = initial_voters_and_options(&queue, environment);
        let shell = GroupShell::wake_from_dormant(
            io.clone(),
            queue.group,
            &record.group,
            machine,
            options,
        )?;
        let kind = environment.machine_kinds.for_queue(&queue);
        let kind = kind.expect("the replica was opened with its machine");
        let mut replica = Self::new(queue, kind, environment, shell);
        replica.is_caught_up = true;

        if let Some(leftovers) = waking.extras {
            let leads = matches!(start_mode, StartMode::WokenLeader { .. });
            if let Some(driver) = leftovers.driver
                && (leads || driver.has_local_readers())
            {
                replica.driver = driver;
            }
            replica.head_caches = leftovers.head_caches;
            replica.outbox.stream_delivery_count = leftovers.stream_delivery_count;
        }
        Ok((replica, start_mode))
    }

    fn new(
        queue: Arc<Queue>,
        kind: MachineKind,
        environment: &Environment,
        shell: GroupShell<AnyMachine>,
    ) -> Self {
        let Environment {
            directory,
            metadata,
            io,
            options,
            ..
        } = environment;
        Self {
            directory: directory.clone(),
            metadata: metadata.clone(),
            io: io.clone(),
            shell,
            raft_outputs: Vec::new(),
            outbox: Outbox::new(queue.group, directory.clone()),
            dead_letters: DeadLetterPublisher::new(
                queue.clone(),
                directory.clone(),
                metadata.view().clone(),
            ),
            pending_batches: Default::default(),
            credit: Default::default(),
            driver: (kind.create_driver)(),
            new_driver: kind.create_driver,
            local_read_ticks_left: 0,
            pending_resyncs: Vec::new(),
            role: Role::Follower,
            term: 0,
            proposed_settings_version: 0,
            next_proposal: Default::default(),
            worker_activity: Default::default(),
            preview_machine: None,
            is_transfer_imminent: false,
            read_answers: Default::default(),
            placement_plan: Default::default(),
            session_check_deadlines_ms: Vec::new(),
            unreachable_nodes: Default::default(),
            loss_counts_before_removal: None,
            reported_salvage_index: None,
            metadata_read_for_repair: None,
            partly_lost_entries: BTreeMap::new(),
            has_unreported_log_loss: false,
            reclaim_timer: ReclaimTimer::new(options),
            utilisation: Utilisation::default(),
            statistics_reporter: QueueReporter::new(directory.statistics().clone()),
            leaderless_since_ms: None,
            is_caught_up: false,
            head_caches: environment.reads_head_messages.then(HeadCaches::default),
            live_tail: Default::default(),
            backups: BTreeMap::new(),
            demand_watchers: Default::default(),
            deletion: Default::default(),
            waiting_operator_requests: Vec::new(),
            operator_requests_barrier_index: 0,
            leader_affinity: environment.leader_affinity,
            single_node_streak: Default::default(),
            queue,
        }
    }

    /// Starts a replica that was just opened or woken. Applies any forced recovery that it has
    /// missed, and then resumes leading, or starts an election if this replica should be the first
    /// to campaign.
    pub(in crate::queue) fn start(
        &mut self,
        start_mode: StartMode,
        now_ms: u64,
    ) -> Result<(), Error> {
        self.shell
            .core_mut()
            .force_recovery(self.queue.initial_voters(), self.queue.recovery_epoch());
        self.shell.handle(self.directory.sick_nodes_event());
        match start_mode {
            StartMode::Opened { first_leader } => {
                self.dead_letters.warn_if_at_most_once();
                self.shell.detect_unreachable_members();
                self.shell
                    .core_mut()
                    .set_fallback_report_recipients(self.queue.replicas());
                let is_only_replica = self.queue.replicas().len() == 1;
                if is_only_replica || first_leader == Some(self.io.node) {
                    self.shell.handle(Event::Campaign);
                } else if let Some(leader) = first_leader {
                    self.shell
                        .core_mut()
                        .delay_campaign_for_preferred_leader(leader);
                }
            }
            StartMode::WokenLeader {
                needs_session_check,
            } => self.resume_leading(needs_session_check, now_ms),
            StartMode::WokenFollower {
                should_campaign,
                was_reporting_statistics,
            } => {
                if was_reporting_statistics {
                    self.directory
                        .statistics()
                        .set_dormant_queue_report(&self.queue, None);
                }
                if should_campaign {
                    self.shell.handle(Event::Campaign);
                }
            }
        }
        self.drive(now_ms)
    }

    /// Goes on leading in the term in which the replica fell dormant. Sessions notice nothing of
    /// this, unless the state of their nodes has changed meanwhile.
    fn resume_leading(&mut self, has_doubtful_sessions: bool, now_ms: u64) {
        self.role = Role::Leader;
        self.term = self.shell.status().term;
        self.outbox.resume_leading(self.leader_epoch(self.term));

        if has_doubtful_sessions {
            let sessions = self.machine().base().session_ids();
            let mut nodes: Vec<NodeId> = sessions.map(|session| session.node).collect();
            nodes.dedup();
            for node in nodes {
                if node != self.io.node {
                    self.outbox.announce_leadership_to(node);
                }
            }
            self.check_session_liveness(None);
            self.schedule_post_recovery_checks(now_ms);
        }

        self.find_unreachable_nodes(now_ms);
        self.schedule_placement_check(TransferReason::Requested, now_ms);
        self.propose_settings();
        self.utilisation = Utilisation::steady_state(self.machine().backlog_len() > 0);
        self.report_statistics(now_ms);
    }

    /// If the replica is idle, does the work that would otherwise need a timer later. Returns
    /// whether the replica can fall dormant now. It cannot if it has a deadline by
    /// `deadline_horizon_ms`.
    pub(in crate::queue) fn prepare_dormancy(
        &mut self,
        deadline_horizon_ms: u64,
        now_ms: u64,
    ) -> Result<bool, Error> {
        if !self.is_idle(deadline_horizon_ms, now_ms) {
            return Ok(false);
        }
        self.dead_letters.end_session();
        self.reclaim_timer.reclaim_now(self.shell.core_mut());
        self.utilisation = Utilisation::steady_state(self.machine().backlog_len() > 0);
        self.statistics_reporter.make_report_due();
        self.drive(now_ms)?;

        // That work may have caused more, such as a write.
        let is_ready = self.is_idle(deadline_horizon_ms, now_ms)
            && self.core().can_become_dormant()
            && self.reclaim_timer.deadline_ms().is_none();
        if is_ready {
            self.shell.store_commit_index();
            self.directory.statistics().mark_queue_dormant(&self.queue);
        }
        Ok(is_ready)
    }

    /// Whether nothing is under way, and the machine has no deadline by `deadline_horizon_ms`. An
    /// idle leader also stops waiting for the timeouts of unreachable nodes that have no sessions
    /// here.
    fn is_idle(&mut self, deadline_horizon_ms: u64, now_ms: u64) -> bool {
        if self.needs_ticks() {
            return false;
        }
        if self.role == Role::Leader {
            let machine = &**self.shell.core().machine();
            self.unreachable_nodes
                .mark_as_reported(|node| !has_session_on(machine, node));
        }

        let core = self.core();
        if self.driver.needs_slow_work_slice() || core.leader().is_none() {
            return false;
        }
        if self.role != Role::Follower && self.has_leader_work(now_ms) {
            return false;
        }

        let queue = &self.queue;
        let is_moving = queue.move_epoch().is_some()
            || !dormant::have_same_nodes(core.voters(), queue.target_replicas());
        if belongs_to_protocol(queue) || queue.is_ended() || is_moving {
            return false;
        }
        let is_watched =
            !self.waiting_operator_requests.is_empty() || !self.demand_watchers.is_empty();
        if is_watched || !dormant::has_no_leader_work(core.machine()) {
            return false;
        }
        dormant::machine_deadline_ms(self.shell.core_mut(), now_ms) > deadline_horizon_ms
    }

    /// Whether this leader has work under way or scheduled that a dormant record could not hold.
    fn has_leader_work(&self, now_ms: u64) -> bool {
        // Messages for the ended sessions of a node must not keep the queue awake for as long as
        // that node is down.
        let needs_its_messages = |node| {
            self.directory.reachable_nodes().contains(&node) || has_session_on(self.machine(), node)
        };
        self.next_leader_work_at_ms(now_ms).is_some()
            || self.placement_plan.needs_reconfiguration()
            || self.awaits_lost_message_removal()
            || self
                .outbox
                .stalled_nodes()
                .into_iter()
                .any(needs_its_messages)
            || !self.read_answers.is_empty()
            || self.live_tail.is_sampling(now_ms)
            || self.is_being_backed_up()
    }

    /// Turns the replica into a dormant record. [`QueueReplica::prepare_dormancy`] must have
    /// returned true. `changes_seen` is the number of changes of the peers' states that the replica
    /// was told of.
    pub(in crate::queue) fn into_dormant(
        mut self,
        changes_seen: u64,
        now_ms: u64,
    ) -> (DormantRecord, Option<Box<DormantExtras>>) {
        self.driver.release_memory();
        let deadline_ms = dormant::machine_deadline_ms(self.shell.core_mut(), now_ms);

        let leftovers = DormantExtras {
            driver: self.driver.has_state_for_dormancy().then_some(self.driver),
            head_caches: self.head_caches,
            stream_delivery_count: self.outbox.stream_delivery_count,
        };
        let leftovers = leftovers.has_content().then(|| Box::new(leftovers));

        let (group, machine) = self.shell.into_core().into_dormant();
        let record = DormantRecord::new(self.io.node, group, machine, deadline_ms, changes_seen);
        (record, leftovers)
    }
}

impl DormantExtras {
    /// Whether the dormant replica has a driver, a delivery count or a cached timestamp to keep.
    fn has_content(&self) -> bool {
        let head_caches = self.head_caches.as_ref();
        self.driver.is_some()
            || self.stream_delivery_count > 0
            || head_caches.is_some_and(HeadCaches::has_head)
    }
}

/// The voters that a new replica begins with, and the options of its group.
fn initial_voters_and_options<'a>(
    queue: &'a Queue,
    environment: &Environment,
) -> (&'a [NodeId], Options) {
    let catalog = environment.metadata.view().catalog();
    let io = &environment.io;
    let may_have_lost_log = may_have_lost_log(&catalog, io, queue.group);
    let options = Options {
        placement_epoch: queue.placement_epoch(),
        recovery_epoch: queue.recovery_epoch(),
        addition_epoch_min: first_epoch_of_data_dir(&catalog, io),
        may_have_lost_log,
        skipped_entry_indexes: queue.skipped_entries.clone(),
        ..environment.options.clone()
    };

    // If the node may have lost an earlier replica of this group, the founders may be outdated. The
    // replica then starts without members and learns them from the leader.
    let founders = if may_have_lost_log && queue.placement_epoch() > 0 {
        &[]
    } else {
        queue.initial_voters()
    };
    (founders, options)
}

/// The first placement epoch that can have added a replica to this node's present data directory.
/// Earlier placements refer to a directory that the node has lost.
fn first_epoch_of_data_dir(catalog: &Catalog, io: &NodeIo) -> u64 {
    match catalog.node(io.node) {
        Some(known) if known.data_dir_id == io.data_dir_id => known.first_group.get(),
        // The metadata do not know this data directory yet, so no placement refers to it; the
        // leader says when the replica has caught up.
        _ => u64::MAX,
    }
}

/// Whether this node may have had a replica of the group before, in a data directory that it has
/// lost.
fn may_have_lost_log(catalog: &Catalog, io: &NodeIo, group: GroupId) -> bool {
    match catalog.nodes().find(|(node, _)| *node == io.node) {
        Some((_, known)) if known.data_dir_id == io.data_dir_id => group < known.first_group,
        // The metadata only know an earlier data directory of this node, so the group may be older
        // than the present directory.
        _ => true,
    }
}
