//! How a replica is opened, falls dormant and wakes. A *dormant* replica is idle, has no actor, and
//! is kept in memory only as a small *record*.

use std::collections::BTreeMap;
use std::sync::Arc;

use warren_cluster::group::shell::{GroupShell, Io};
use warren_cluster::group::{Error, Event, Options, Role};
use warren_cluster::{GroupId, NodeId};
use warren_directory::statistics::Reporter;
use warren_machines::base::AnyMachine;
use warren_machines::metadata::{Catalog, Queue};

use super::super::dead_letters::DeadLetterPublisher;
use super::super::dormant::{self, ClusterFacts, Dormant, Listing};
use super::super::environment::Environment;
use super::super::kinds::belongs_to_protocol;
use super::super::outbox::Outbox;
use super::super::placement::TransferReason;
use super::super::report::HeadTimestamp;
use super::super::utilisation::Utilisation;
use super::super::{Driver, MachineKind};
use super::reclaim::{self, Reclaim};
use super::{QueueReplica, has_session_on};

/// The state that only some dormant replicas have to keep beside their record.
pub(in crate::queue) struct Leftovers {
    /// The driver, if it has state such as the positions of a stream's readers.
    driver: Option<Box<dyn Driver>>,
    head_timestamp: Option<HeadTimestamp>,
    /// The number of messages that were delivered to consumers of a stream.
    stream_deliveries: u64,
}

/// The saved state of a dormant replica that is being woken, as it is passed to the new actor.
pub(in crate::queue) struct Waking {
    pub(in crate::queue) record: Box<Dormant>,
    pub(in crate::queue) leftovers: Option<Box<Leftovers>>,
    /// Whether the replica may start an election if it knows no leader.
    pub(in crate::queue) may_campaign: bool,
}

/// How a replica has come to run, which decides what [`QueueReplica::begin`] does.
pub(in crate::queue) enum Beginning {
    /// The replica was opened from the store.
    Opened {
        /// The node that is to lead a new group. `None` unless the group is new.
        first_leader: Option<NodeId>,
    },
    /// A dormant leader was woken.
    Leads {
        /// Whether sessions may have ended, or may not know the leader.
        has_doubtful_sessions: bool,
    },
    /// A dormant replica that does not lead was woken.
    Follows {
        /// Whether the replica starts an election.
        campaigns: bool,
        /// Whether this node has reported the statistics of the dormant queue.
        was_listed: bool,
    },
}

impl Beginning {
    /// Decides how a dormant replica goes on when it is woken.
    fn after_dormancy(
        record: &Dormant,
        queue: &Queue,
        this_node: NodeId,
        may_campaign: bool,
        facts: &ClusterFacts<'_>,
    ) -> Self {
        let leader = record.group.leader();
        if leader == Some(this_node) {
            let has_doubtful_sessions = record.has_doubtful_sessions
                || record.has_leader_query
                || record.has_ended_session(facts);
            return Self::Leads {
                has_doubtful_sessions,
            };
        }

        let needs_election = leader.is_none() && may_campaign;
        Self::Follows {
            campaigns: needs_election
                && (record.is_behind || record.is_first_candidate(queue, facts)),
            was_listed: record.listing != Listing::None,
        }
    }
}

impl QueueReplica {
    /// Opens the replica, which waits for the disk. [`QueueReplica::begin`] must be called next.
    pub(in crate::queue) fn open(
        queue: Arc<Queue>,
        kind: MachineKind,
        environment: &Environment,
    ) -> Result<(Self, Beginning), Error> {
        let io = &environment.io;
        let group = queue.group;
        let is_new = !io.is_stored(group)?;
        let (founders, options) = group_options(&queue, environment);
        let may_be_truncated = is_new && options.may_have_lost_log && queue.replicas() == [io.node];
        let machine = kind.new_machine(&queue, &environment.directory);
        let shell = GroupShell::open(io.clone(), group, founders, machine, options)?;

        let first_leader = if is_new { queue.first_leader() } else { None };
        let mut replica = Self::new(queue, kind, environment, shell);
        replica.may_be_truncated = may_be_truncated;
        Ok((replica, Beginning::Opened { first_leader }))
    }

    /// Reads the replica from the store, and returns its record if it can be dormant. Changes
    /// nothing in the store.
    pub(in crate::queue) fn load(
        queue: &Queue,
        environment: &Environment,
        facts: &ClusterFacts<'_>,
    ) -> Option<Dormant> {
        let io = &environment.io;
        let kind = environment.kinds.for_queue(queue).ok()?;
        let machine = kind.new_machine(queue, &environment.directory);
        let (founders, options) = group_options(queue, environment);

        // A replica that may have lost its log must not be dormant if it is empty. It needs an
        // actor, because only the actor of a sole replica tells the operator that the queue has
        // restarted empty.
        let may_be_empty = !options.may_have_lost_log && queue.placement_epoch() == 0;
        let mut deadline_ms = dormant::NO_DEADLINE;
        let (group, machine) = io.load(queue.group, founders, machine, options, |core| {
            deadline_ms = dormant::deadline_ms(core, facts.now_ms);
            let is_empty = core.status().term == 0;
            (may_be_empty || !is_empty)
                && dormant::has_no_leader_work(core.machine())
                && !reclaim::is_mostly_garbage(core)
        })?;

        let changes_seen = facts.changes.count;
        Some(Dormant::new(
            io.node,
            group,
            machine,
            deadline_ms,
            changes_seen,
        ))
    }

    /// Wakes a dormant replica, without waiting for the disk. [`QueueReplica::begin`] must be
    /// called next.
    pub(in crate::queue) fn resume(
        queue: Arc<Queue>,
        environment: &Environment,
        waking: Waking,
        facts: &ClusterFacts<'_>,
    ) -> Result<(Self, Beginning), Error> {
        let io = &environment.io;
        let mut record = waking.record;
        record.refresh(&queue, facts);
        // A follower that is behind stops relying on its leader, which has not brought it up to
        // date.
        if record.is_behind
            && let Some(leader) = record.group.leader()
            && leader != io.node
        {
            record.group.forget_leadership_of(leader);
        }
        let beginning =
            Beginning::after_dormancy(&record, &queue, io.node, waking.may_campaign, facts);

        let machine = Arc::unwrap_or_clone(Dormant::unpack(record.machine, &queue, environment));
        let (_, options) = group_options(&queue, environment);
        let shell = GroupShell::resume(io.clone(), queue.group, &record.group, machine, options)?;
        let kind = environment.kinds.for_queue(&queue);
        let kind = kind.expect("the replica was opened with its machine");
        let mut replica = Self::new(queue, kind, environment, shell);
        replica.is_caught_up = true;

        if let Some(leftovers) = waking.leftovers {
            let leads = matches!(beginning, Beginning::Leads { .. });
            if let Some(driver) = leftovers.driver
                && (leads || driver.has_local_readers())
            {
                replica.driver = driver;
            }
            replica.head_timestamp = leftovers.head_timestamp;
            replica.outbox.stream_deliveries = leftovers.stream_deliveries;
        }
        Ok((replica, beginning))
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
            outputs: Vec::new(),
            outbox: Outbox::new(queue.group, directory.clone()),
            dead_letters: DeadLetterPublisher::new(
                queue.clone(),
                directory.clone(),
                metadata.view().clone(),
            ),
            pending: Default::default(),
            credit: Default::default(),
            driver: (kind.driver)(),
            new_driver: kind.driver,
            reading_ticks: 0,
            pending_resyncs: Vec::new(),
            role: Role::Follower,
            term: 0,
            proposed_settings: 0,
            proposals: Default::default(),
            preview: None,
            is_transfer_imminent: false,
            read_answers: Default::default(),
            placement: Default::default(),
            session_checks_ms: Vec::new(),
            unreachable_nodes: Default::default(),
            losses_before: None,
            partial_entries: BTreeMap::new(),
            may_be_truncated: false,
            reclaim: Reclaim::new(options),
            utilisation: Utilisation::default(),
            reporter: Reporter::new(directory.statistics().clone()),
            leaderless_since_ms: None,
            is_caught_up: false,
            head_timestamp: environment.reads_head_messages.then(HeadTimestamp::default),
            tail: Default::default(),
            backups: BTreeMap::new(),
            demand: Default::default(),
            ending: Default::default(),
            questions: Vec::new(),
            awaited_index: 0,
            affinity: environment.affinity,
            streak: Default::default(),
            queue,
        }
    }

    /// Starts a replica that was just opened or woken. Applies any forced recovery that it has
    /// missed, and then resumes leading, or starts an election if this replica should be the first
    /// to campaign.
    pub(in crate::queue) fn begin(
        &mut self,
        beginning: Beginning,
        now_ms: u64,
    ) -> Result<(), Error> {
        self.shell
            .core_mut()
            .force_recovery(self.queue.founders(), self.queue.recovery_epoch());
        self.shell.handle(self.directory.sick_nodes_event());
        match beginning {
            Beginning::Opened { first_leader } => {
                self.dead_letters.warn_if_at_most_once();
                self.shell.detect_unreachable_members();
                self.shell.core_mut().seek_group(self.queue.replicas());
                let is_only_replica = self.queue.replicas().len() == 1;
                if is_only_replica || first_leader == Some(self.io.node) {
                    self.shell.handle(Event::Campaign);
                } else if let Some(leader) = first_leader {
                    self.shell.core_mut().let_campaign_first(leader);
                }
            }
            Beginning::Leads {
                has_doubtful_sessions,
            } => self.resume_leading(has_doubtful_sessions, now_ms),
            Beginning::Follows {
                campaigns,
                was_listed,
            } => {
                if was_listed {
                    self.directory.statistics().list_dormant(&self.queue, None);
                }
                if campaigns {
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
            let sessions = self.machine().base().sessions();
            let mut nodes: Vec<NodeId> = sessions.map(|session| session.node).collect();
            nodes.dedup();
            for node in nodes {
                if node != self.io.node {
                    self.outbox.announce_to(node);
                }
            }
            self.check_sessions(None);
            self.schedule_session_checks(now_ms);
        }

        self.find_unreachable_nodes(now_ms);
        self.check_placement(TransferReason::Requested, now_ms);
        self.propose_settings();
        self.utilisation = Utilisation::steady(self.machine().backlog() > 0);
        self.report_statistics(now_ms);
    }

    /// If the replica is idle, does the work that would otherwise need a timer later. Returns
    /// whether the replica can fall dormant now. It cannot if it has a deadline by `soon_ms`.
    pub(in crate::queue) fn prepare_dormancy(
        &mut self,
        soon_ms: u64,
        now_ms: u64,
    ) -> Result<bool, Error> {
        if !self.is_idle(soon_ms, now_ms) {
            return Ok(false);
        }
        self.dead_letters.stop();
        self.reclaim.run_now(self.shell.core_mut());
        self.utilisation = Utilisation::steady(self.machine().backlog() > 0);
        self.reporter.hurry();
        self.drive(now_ms)?;

        // That work may have caused more, such as a write.
        let is_ready = self.is_idle(soon_ms, now_ms)
            && self.core().is_settled()
            && self.reclaim.due_ms().is_none();
        if is_ready {
            self.shell.store_commit();
            self.directory.statistics().note_dormant(&self.queue);
        }
        Ok(is_ready)
    }

    /// Whether nothing is under way, and the machine has no deadline by `soon_ms`. An idle leader
    /// also stops waiting for the timeouts of unreachable nodes that have no sessions here.
    fn is_idle(&mut self, soon_ms: u64, now_ms: u64) -> bool {
        if self.needs_ticks() {
            return false;
        }
        if self.role == Role::Leader {
            let machine = &**self.shell.core().machine();
            self.unreachable_nodes
                .skip_reports(|node| !has_session_on(machine, node));
        }

        let core = self.core();
        if self.driver.awaits_slow_turn() || core.leader().is_none() {
            return false;
        }
        if self.role != Role::Follower && self.has_leader_work(now_ms) {
            return false;
        }

        let queue = &self.queue;
        let is_moving =
            queue.move_epoch().is_some() || !dormant::is_same_set(core.members(), queue.wanted());
        if belongs_to_protocol(queue) || queue.is_ended() || is_moving {
            return false;
        }
        let is_watched = !self.questions.is_empty() || !self.demand.is_empty();
        if is_watched || !dormant::has_no_leader_work(core.machine()) {
            return false;
        }
        dormant::deadline_ms(self.shell.core_mut(), now_ms) > soon_ms
    }

    /// Whether this leader has work under way or scheduled that a dormant record could not hold.
    fn has_leader_work(&self, now_ms: u64) -> bool {
        // Messages for the ended sessions of a node must not keep the queue awake for as long as
        // that node is down.
        let needs_its_messages = |node| {
            self.directory.reachable().contains(&node) || has_session_on(self.machine(), node)
        };
        self.next_leader_work_ms(now_ms).is_some()
            || self.placement.needs_reconfiguration()
            || self.awaits_losses()
            || self
                .outbox
                .stalled_nodes()
                .into_iter()
                .any(needs_its_messages)
            || !self.read_answers.is_empty()
            || self.tail.is_sampling(now_ms)
            || self.is_being_copied()
    }

    /// Turns the replica into a dormant record. [`QueueReplica::prepare_dormancy`] must have
    /// returned true. `changes_seen` is the number of changes of the peers' states that the replica
    /// was told of.
    pub(in crate::queue) fn into_dormant(
        mut self,
        changes_seen: u64,
        now_ms: u64,
    ) -> (Dormant, Option<Box<Leftovers>>) {
        self.driver.release_memory();
        let deadline_ms = dormant::deadline_ms(self.shell.core_mut(), now_ms);

        let leftovers = Leftovers {
            driver: self.driver.has_state().then_some(self.driver),
            head_timestamp: self.head_timestamp,
            stream_deliveries: self.outbox.stream_deliveries,
        };
        let leftovers = leftovers.is_needed().then(|| Box::new(leftovers));

        let (group, machine) = self.shell.into_core().into_dormant();
        let record = Dormant::new(self.io.node, group, machine, deadline_ms, changes_seen);
        (record, leftovers)
    }
}

impl Leftovers {
    /// Whether the dormant replica has any such extra state to keep.
    fn is_needed(&self) -> bool {
        let head_timestamp = self.head_timestamp.as_ref();
        self.driver.is_some()
            || self.stream_deliveries > 0
            || head_timestamp.is_some_and(HeadTimestamp::has_head)
    }
}

/// The voters that a new replica begins with, and the options of its group.
fn group_options<'a>(queue: &'a Queue, environment: &Environment) -> (&'a [NodeId], Options) {
    let catalog = environment.metadata.view().catalog();
    let io = &environment.io;
    let may_have_lost_log = may_have_lost_log(&catalog, io, queue.group);
    let options = Options {
        placement_epoch: queue.placement_epoch(),
        recovery_epoch: queue.recovery_epoch(),
        added_since_epoch: added_since_epoch(&catalog, io),
        may_have_lost_log,
        skipped_entries: queue.skipped_entries.clone(),
        ..environment.options.clone()
    };

    // If the node may have lost an earlier replica of this group, the founders may be outdated. The
    // replica then starts without members and learns them from the leader.
    let founders = if may_have_lost_log && queue.placement_epoch() > 0 {
        &[]
    } else {
        queue.founders()
    };
    (founders, options)
}

/// The first placement epoch that can have added a replica to this node's present data directory.
/// Earlier placements refer to a directory that the node has lost.
fn added_since_epoch(catalog: &Catalog, io: &Io) -> u64 {
    match catalog.node(io.node) {
        Some(known) if known.data_dir_id == io.data_dir_id => known.first_group,
        // The metadata do not know this data directory yet, so no placement refers to it; the
        // leader says when the replica has caught up.
        _ => u64::MAX,
    }
}

/// Whether this node may have had a replica of the group before, in a data directory that it has
/// lost.
fn may_have_lost_log(catalog: &Catalog, io: &Io, group: GroupId) -> bool {
    match catalog.nodes().find(|(node, _)| *node == io.node) {
        Some((_, known)) if known.data_dir_id == io.data_dir_id => group < known.first_group,
        // The metadata only know an earlier data directory of this node, so the group may be older
        // than the present directory.
        _ => true,
    }
}
