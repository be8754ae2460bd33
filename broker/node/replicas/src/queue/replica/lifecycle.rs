//! How a replica is opened, falls dormant and wakes.

use std::collections::BTreeMap;
use std::sync::Arc;

use warren_cluster::group::shell::{GroupShell, Io};
use warren_cluster::group::{Error, Event, Options, Role};
use warren_cluster::{GroupId, NodeId};
use warren_directory::statistics::Reporter;
use warren_machines::base::AnyMachine;
use warren_machines::metadata::{Catalog, Queue};

use super::super::dead_letters::DeadLetterPublisher;
use super::super::dormant::{self, Dormant, Facts, Listing};
use super::super::environment::Environment;
use super::super::kinds::is_of_protocol;
use super::super::outbox::Outbox;
use super::super::placement::TransferReason;
use super::super::report::HeadTimestamp;
use super::super::utilisation::Utilisation;
use super::super::{Driver, MachineKind};
use super::QueueReplica;
use super::reclaim::{self, Reclaim};

/// What a replica keeps beside its record, if it has any of it.
pub(in crate::queue) struct Leftovers {
    driver: Option<Box<dyn Driver>>,
    head_timestamp: Option<HeadTimestamp>,
    stream_deliveries: u64,
}

/// A dormant replica on its way to its actor.
pub(in crate::queue) struct Waking {
    pub(in crate::queue) record: Box<Dormant>,
    pub(in crate::queue) leftovers: Option<Box<Leftovers>>,
    pub(in crate::queue) may_campaign: bool,
}

/// What a replica does first.
pub(in crate::queue) enum Beginning {
    /// `first_leader` is `None` unless the group is new.
    Opened {
        first_leader: Option<NodeId>,
    },
    Leads {
        has_doubtful_sessions: bool,
    },
    Follows {
        campaigns: bool,
        was_listed: bool,
    },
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
        let first_leader = queue.first_leader().filter(|_| is_new);
        Ok((
            Self {
                may_be_truncated,
                ..Self::new(queue, kind, environment, shell)
            },
            Beginning::Opened { first_leader },
        ))
    }

    /// Reads the replica from the store, and returns its record if it can be dormant. Changes
    /// nothing.
    pub(in crate::queue) fn load(
        queue: &Queue,
        environment: &Environment,
        facts: &Facts<'_>,
    ) -> Option<Dormant> {
        let machine = environment
            .kinds
            .of(queue)
            .ok()?
            .new_machine(queue, &environment.directory);
        let (founders, options) = group_options(queue, environment);
        let may_have_lost_log = options.may_have_lost_log;
        let mut deadline_ms = u64::MAX;
        let loaded = environment
            .io
            .load(queue.group, founders, machine, options, |core| {
                deadline_ms = dormant::deadline_ms(core, facts.now_ms);
                // Only the actor of a sole replica tells the operator that it has begun anew.
                let may_be_empty = !may_have_lost_log && queue.placement_epoch() == 0;
                (may_be_empty || core.status().term > 0)
                    && dormant::is_at_rest(core.machine())
                    && !reclaim::is_mostly_garbage(core)
            })?;
        Some(Dormant::new(
            environment.io.node,
            loaded,
            deadline_ms,
            facts.changes.count,
        ))
    }

    /// Wakes a dormant replica, without waiting for the disk. [`QueueReplica::begin`] must be
    /// called next.
    pub(in crate::queue) fn resume(
        queue: Arc<Queue>,
        environment: &Environment,
        Waking {
            mut record,
            leftovers,
            may_campaign,
        }: Waking,
        facts: &Facts<'_>,
    ) -> Result<(Self, Beginning), Error> {
        let io = &environment.io;
        record.refresh(&queue, facts);
        if let Some(leader) = record
            .group
            .leader()
            .filter(|leader| record.is_behind && *leader != io.node)
        {
            record.group.forget_leadership_of(leader);
        }
        let beginning = match record.group.leader() {
            Some(leader) if leader == io.node => {
                let has_ended = record
                    .sessions
                    .iter()
                    .any(|session| facts.has_ended(*session));
                Beginning::Leads {
                    has_doubtful_sessions: record.has_doubtful_sessions
                        || record.is_asked_for
                        || has_ended,
                }
            }
            leader => Beginning::Follows {
                campaigns: leader.is_none()
                    && may_campaign
                    && (record.is_behind || record.is_first(&queue, facts)),
                was_listed: record.listing != Listing::None,
            },
        };
        let machine = Arc::unwrap_or_clone(Dormant::unpack(record.machine, &queue, environment));
        let options = group_options(&queue, environment).1;
        let shell = GroupShell::resume(io.clone(), queue.group, &record.group, machine, options)?;
        let kind = environment
            .kinds
            .of(&queue)
            .expect("the replica was opened with its machine");
        let mut replica = Self {
            is_level: true,
            ..Self::new(queue, kind, environment, shell)
        };
        if let Some(Leftovers {
            driver,
            head_timestamp,
            stream_deliveries,
        }) = leftovers.map(|boxed| *boxed)
        {
            let leads = matches!(beginning, Beginning::Leads { .. });
            if let Some(driver) = driver.filter(|driver| leads || driver.is_local()) {
                replica.driver = driver;
            }
            replica.head_timestamp = head_timestamp;
            replica.outbox.stream_deliveries = stream_deliveries;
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
            is_leaving: false,
            answers: Default::default(),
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
            is_level: false,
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

    /// Catches up with what has happened without this replica, and starts an election if it is its
    /// turn.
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
                let is_alone = self.queue.replicas().len() == 1;
                match first_leader {
                    Some(leader) if leader != self.io.node && !is_alone => {
                        self.shell.core_mut().let_campaign_first(leader)
                    }
                    None if !is_alone => {}
                    _ => self.shell.handle(Event::Campaign),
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

    /// Sessions notice nothing of this, unless their nodes have changed meanwhile.
    fn resume_leading(&mut self, has_doubtful_sessions: bool, now_ms: u64) {
        self.role = Role::Leader;
        self.term = self.shell.status().term;
        self.outbox.resume_leading(self.leader_epoch(self.term));
        if has_doubtful_sessions {
            let mut nodes =
                Vec::from_iter(self.machine().base().sessions().map(|session| session.node));
            nodes.dedup();
            nodes
                .into_iter()
                .filter(|node| *node != self.io.node)
                .for_each(|node| self.outbox.announce_to(node));
            self.check_sessions(None);
            self.schedule_session_checks(now_ms);
        }
        self.find_unreachable_nodes(now_ms);
        self.check_placement(TransferReason::Requested, now_ms);
        self.propose_settings();
        self.utilisation = Utilisation::settled(self.machine().backlog() > 0);
        self.report(now_ms);
    }

    /// Does what would otherwise need a timer later. Returns whether the replica can then fall
    /// dormant.
    pub(in crate::queue) fn prepare_dormancy(
        &mut self,
        soon_ms: u64,
        now_ms: u64,
    ) -> Result<bool, Error> {
        if !self.is_idle(soon_ms, now_ms) {
            return Ok(false);
        }
        self.dead_letters.stop();
        self.reclaim.hurry(self.shell.core_mut());
        self.utilisation = Utilisation::settled(self.machine().backlog() > 0);
        self.reporter.hurry();
        self.drive(now_ms)?;
        let is_ready = self.is_idle(soon_ms, now_ms)
            && self.shell.core().is_settled()
            && self.reclaim.due_ms().is_none();
        if is_ready {
            self.shell.store_commit();
            self.directory.statistics().note_dormant(&self.queue);
        }
        Ok(is_ready)
    }

    /// Whether nothing is under way, and nothing is due before `soon_ms`.
    fn is_idle(&mut self, soon_ms: u64, now_ms: u64) -> bool {
        if self.role == Role::Leader && !self.needs_ticks() {
            let base = self.shell.core().machine().base();
            self.unreachable_nodes
                .waive(|node| base.sessions().all(|session| session.node != node));
        }
        let core = self.shell.core();
        let queue = &self.queue;
        // What a node's ended sessions were to be told must not keep the queue awake for as long as
        // that node is down.
        let is_needless = |node| {
            !self.directory.reachable().contains(&node)
                && self.machine().base().sessions().all(|it| it.node != node)
        };
        let leads_idly = || {
            self.next_check_ms(now_ms).is_none()
                && !(self.placement.needs_reconfiguration() || self.awaits_losses())
                && self.outbox.stalled().into_iter().all(is_needless)
                && self.answers.is_empty()
                && !(self.tail.is_sampling(now_ms) || self.is_being_copied())
        };
        !(self.needs_ticks() || self.driver.awaits_turn())
            && core.leader().is_some()
            && (self.role == Role::Follower || leads_idly())
            && !(is_of_protocol(queue) || queue.is_ended() || queue.move_epoch().is_some())
            && dormant::is_same_set(core.members(), queue.wanted())
            && dormant::is_at_rest(core.machine())
            && self.questions.is_empty()
            && self.demand.is_empty()
            && dormant::deadline_ms(self.shell.core_mut(), now_ms) > soon_ms
    }

    /// Takes the replica apart after [`QueueReplica::prepare_dormancy`].
    pub(in crate::queue) fn into_dormant(
        mut self,
        changes_seen: u64,
        now_ms: u64,
    ) -> (Dormant, Option<Box<Leftovers>>) {
        self.driver.release_memory();
        let deadline_ms = dormant::deadline_ms(self.shell.core_mut(), now_ms);
        let driver = Some(self.driver).filter(|driver| driver.has_state());
        let stream_deliveries = self.outbox.stream_deliveries;
        let has_any = driver.is_some()
            || stream_deliveries > 0
            || self
                .head_timestamp
                .as_ref()
                .is_some_and(HeadTimestamp::has_head);
        let leftovers = has_any.then(|| {
            Box::new(Leftovers {
                driver,
                head_timestamp: self.head_timestamp,
                stream_deliveries,
            })
        });
        (
            Dormant::new(
                self.io.node,
                self.shell.into_core().into_dormant(),
                deadline_ms,
                changes_seen,
            ),
            leftovers,
        )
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
    (
        if may_have_lost_log && queue.placement_epoch() > 0 {
            &[]
        } else {
            queue.founders()
        },
        options,
    )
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
