//! The record of a dormant replica, and the reasons to wake it that no message brings.
//!
//! A dormant queue needs no leader. If its leader's node goes away, the replica that would be
//! elected becomes its *stand-in*: it reports the queue's counts, and campaigns first when the
//! queue wakes. Nothing else depends on that choice.
//!
//! It uses no actor and no clock. [`Dormant::chore`] depends only on the record and the [`Facts`],
//! so no reason gets lost between two looks.

use std::sync::Arc;

use warren_cluster::NodeId;
use warren_cluster::group::{DormantGroup, GroupCore, Role, Status};
use warren_directory::directory::{Details, Directory, PeerChanges, Replica};
use warren_directory::statistics::QueueReport;
use warren_machines::base::{AnyMachine, Parked};
use warren_machines::metadata::Queue;
use warren_model::message::timestamp;
use warren_proto::group::Digest;
use warren_proto::record::SessionId;

use super::environment::Environment;
use super::report::{describe, report};

/// What a node knows of its cluster at one time.
pub struct Facts<'a> {
    directory: &'a Directory,
    pub changes: PeerChanges,
    /// Includes this node.
    up: Vec<NodeId>,
    in_maintenance: Vec<NodeId>,
    pub now_ms: u64,
}

impl<'a> Facts<'a> {
    pub fn new(environment: &'a Environment, now_ms: u64) -> Self {
        let directory = &*environment.directory;
        let catalog = environment.metadata.view().catalog();
        let in_maintenance = catalog
            .nodes()
            .filter(|(_, node)| node.draining)
            .map(|(id, _)| id)
            .collect();
        Self {
            directory,
            changes: directory.running().changes(),
            up: directory.reachable(),
            in_maintenance,
            now_ms,
        }
    }

    pub fn is_up(&self, node: NodeId) -> bool {
        self.up.contains(&node)
    }

    pub fn reaches_majority(&self, voters: &[NodeId]) -> bool {
        2 * voters.iter().filter(|voter| self.is_up(**voter)).count() > voters.len()
    }

    fn drains(&self, node: NodeId) -> bool {
        self.in_maintenance.contains(&node)
            || self.directory.is_skewed(node)
            || self.directory.is_sick(node)
    }

    /// Whether the session has ended with a process of its node.
    pub(super) fn has_ended(&self, session: SessionId) -> bool {
        let is_earlier = session.node == self.directory.node()
            && session.incarnation != self.directory.incarnation();
        is_earlier || self.directory.has_ended(session)
    }
}

/// The order in which the sweep wakes replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// Messages may be held by consumers that are gone, or expire by settings that are outdated.
    Messages,
    Deadline,
    /// The queue has messages or consumers.
    InUse,
    Empty,
}

/// How this node reports for a dormant queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listing {
    None,
    /// No majority is known to have the same log.
    StandIn,
    /// The replica leads, or would be elected.
    Leader,
}

/// A replica without its actor. A clone is cheap.
#[derive(Clone, Debug)]
pub struct Dormant {
    pub(super) group: DormantGroup,
    pub(super) machine: Parked,
    /// The oldest session from each node.
    pub(super) sessions: Box<[SessionId]>,
    /// The backups that have a snapshot of the queue.
    backups: Box<[u64]>,
    /// The machine's next deadline on this node's clock; `u64::MAX` if it has none.
    deadline_ms: u64,
    config_version: u64,
    /// How many of the [`PeerChanges`] the record reflects.
    changes_seen: u64,
    has_messages: bool,
    has_consumers: bool,
    has_unacked: bool,
    /// A node with sessions has changed, so those may have ended or missed something.
    pub(super) has_doubtful_sessions: bool,
    /// A session misses the leader.
    pub(super) is_asked_for: bool,
    /// A peer has a later digest.
    pub(super) is_behind: bool,
    pub(super) listing: Listing,
}

/// Whether the machine has nothing that a leader would have to go on with.
pub(super) fn is_at_rest(machine: &AnyMachine) -> bool {
    let base = machine.base();
    !base.ended && !base.has_dead_letters() && base.salvage_since.is_none()
}

/// The machine's next deadline on this node's clock; `u64::MAX` if it has none.
pub(super) fn deadline_ms(core: &mut GroupCore<AnyMachine>, now_ms: u64) -> u64 {
    core.machine()
        .next_deadline()
        .map_or(u64::MAX, |deadline_ms| {
            core.local_time_ms(deadline_ms, now_ms)
        })
}

impl Dormant {
    pub(super) fn new(
        own: NodeId,
        (group, machine): (DormantGroup, AnyMachine),
        deadline_ms: u64,
        changes_seen: u64,
    ) -> Self {
        let stats = machine.stats();
        let mut sessions = Vec::from_iter(machine.base().sessions());
        sessions.dedup_by_key(|session| session.node);
        Self {
            sessions: sessions.into(),
            backups: machine.base().backups().collect(),
            deadline_ms,
            config_version: machine.base().config_version,
            changes_seen,
            has_messages: stats.ready + stats.unacked + stats.delayed > 0,
            has_consumers: stats.consumers > 0,
            has_unacked: stats.unacked > 0,
            has_doubtful_sessions: false,
            is_asked_for: false,
            is_behind: false,
            listing: if group.leader() == Some(own) {
                Listing::Leader
            } else {
                Listing::None
            },
            group,
            machine: Parked::new(machine),
        }
    }

    /// Catches up with the changes of other nodes. Must precede every other look at the record.
    pub(super) fn refresh(&mut self, queue: &Queue, facts: &Facts<'_>) {
        let own = facts.directory.node();
        let seen = self.changes_seen;
        self.changes_seen = seen.max(facts.changes.count);
        let is_doubtful = |node| facts.changes.has_changed(node, seen) || !facts.is_up(node);
        for at in 0..self.group.members().len() {
            let member = self.group.members()[at];
            if is_doubtful(member) {
                self.group.forget_peer(member);
            }
        }
        // A leader has dealt with the nodes that were down when it fell dormant.
        let leads = self.group.leader() == Some(own);
        let is_news = |node| {
            if leads {
                facts.changes.has_changed(node, seen)
            } else {
                is_doubtful(node)
            }
        };
        self.has_doubtful_sessions |= self.sessions.iter().any(|session| is_news(session.node));
        // An outage must not count as time in which the queue was unused, and a new term starts
        // that time again.
        if queue.settings.expires_ms.is_some() && !facts.reaches_majority(self.group.members()) {
            self.group.forget_leadership_of(own);
        }
    }

    /// The members that can be reached, and are not known to have the same log.
    pub fn doubted<'a>(&'a self, facts: &'a Facts<'_>) -> impl Iterator<Item = NodeId> + 'a {
        self.group
            .members()
            .iter()
            .copied()
            .filter(|member| facts.is_up(*member) && !self.group.has_same_log(*member))
    }

    pub(super) fn digest(&self, own: NodeId, queue: &Queue) -> Digest {
        Digest {
            has_messages: self.has_messages,
            ..self.group.digest(own, queue.group)
        }
    }

    /// Whether consumers hold messages.
    pub fn has_unacked(&self) -> bool {
        self.has_unacked
    }

    fn follows(&self, own: NodeId) -> bool {
        self.group.leader().is_some_and(|leader| leader != own)
    }

    /// When to look at the record again. A follower leaves that to its leader. A deadline that has
    /// passed is a chore, or waits for a node.
    pub fn deadline_ms(&self, facts: &Facts<'_>) -> Option<u64> {
        if self.follows(facts.directory.node()) {
            return None;
        }
        let leases = self
            .backups
            .iter()
            .filter_map(|id| facts.directory.check_backup(*id, facts.now_ms));
        leases
            .chain([self.deadline_ms])
            .filter(|at_ms| (facts.now_ms + 1..u64::MAX).contains(at_ms))
            .min()
    }

    /// Whether this replica is the first choice for a leader among those that can be reached.
    pub(super) fn is_first(&self, queue: &Queue, facts: &Facts<'_>) -> bool {
        let up = queue
            .replicas()
            .iter()
            .copied()
            .filter(|node| facts.is_up(*node));
        up.min_by_key(|node| (facts.drains(*node), *node != queue.preferred_leader()))
            == Some(facts.directory.node())
    }

    /// How this node should report for the queue. While a comparison is due, no node begins or
    /// stops to. That does not hold for a sick peer, which may not even know the queue yet.
    pub(super) fn wanted_listing(&self, queue: &Queue, facts: &Facts<'_>) -> Listing {
        match self.group.leader() {
            Some(leader) if leader == facts.directory.node() => Listing::Leader,
            Some(_) => Listing::None,
            None if self
                .doubted(facts)
                .any(|peer| !facts.directory.is_sick(peer)) =>
            {
                self.listing
            }
            None if !self.is_first(queue, facts) => Listing::None,
            None if facts.reaches_majority(self.group.members()) => Listing::Leader,
            None => Listing::StandIn,
        }
    }

    /// Whether the replica has to be woken, and how soon.
    pub(super) fn chore(&self, queue: &Queue, facts: &Facts<'_>) -> Option<Urgency> {
        let own = facts.directory.node();
        let members = self.group.members();
        let is_up_to_date = facts.directory.is_up_to_date();
        let is_in_use = self.has_messages || self.has_consumers;
        let in_turn = if is_in_use {
            Urgency::InUse
        } else {
            Urgency::Empty
        };
        if self.group.recovery_epoch() < queue.recovery_epoch() {
            return Some(in_turn);
        }
        if !facts.reaches_majority(members) || (self.follows(own) && !self.is_behind) {
            return None;
        }
        let has_sessions_to_check = self
            .sessions
            .iter()
            .any(|session| facts.has_ended(*session))
            || (self.has_doubtful_sessions && (self.has_consumers || self.has_unacked));
        // An empty queue gets its new settings with its next command.
        let has_new_settings = queue.configured > self.config_version;
        let has_deadline = self.deadline_ms < u64::MAX;
        let is_moving = queue.move_epoch().is_some() || !is_same_set(members, queue.wanted());
        let can_move = queue
            .wanted()
            .iter()
            .all(|node| members.contains(node) || facts.is_up(*node));
        if ((has_sessions_to_check || self.is_asked_for) && self.has_unacked)
            || (has_new_settings && has_deadline)
        {
            Some(Urgency::Messages)
        } else if self.deadline_ms <= facts.now_ms {
            Some(Urgency::Deadline)
        } else {
            let is_due = self.is_behind
                || self.is_asked_for
                || has_sessions_to_check
                || queue.is_ended()
                || self
                    .backups
                    .iter()
                    .any(|id| facts.directory.check_backup(*id, facts.now_ms).is_none())
                || (has_new_settings && (is_in_use || queue.settings.expires_ms.is_some()))
                || (is_up_to_date
                    && ((is_moving && can_move) || self.should_hand_over(queue, facts)));
            is_due.then_some(in_turn)
        }
    }

    /// Whether this replica leads and another one should. A clock that is off is no reason while
    /// nothing is stamped with it.
    fn should_hand_over(&self, queue: &Queue, facts: &Facts<'_>) -> bool {
        let own = facts.directory.node();
        let is_better =
            |node: NodeId| node == queue.preferred_leader() || facts.in_maintenance.contains(&own);
        let mut others = self
            .group
            .members()
            .iter()
            .copied()
            .filter(|member| *member != own);
        self.group.leader() == Some(own)
            && others.any(|member| {
                is_better(member) && self.group.has_same_log(member) && !facts.drains(member)
            })
    }

    pub(super) fn unpack(
        machine: Parked,
        queue: &Queue,
        environment: &Environment,
    ) -> Arc<AnyMachine> {
        let kind = || {
            environment
                .kinds
                .of(queue)
                .expect("the replica was opened with its machine")
        };
        machine.unpack(|| kind().new_machine(queue, &environment.directory))
    }

    /// The status that operators are shown, and the number of entries that were read from the disk.
    fn status(&self, own: NodeId, listing: Listing) -> (Status, u64) {
        let (status, reads) = self.group.status(own);
        match listing {
            Listing::Leader => (
                Status {
                    role: Role::Leader,
                    leader: Some(own),
                    ..status
                },
                reads,
            ),
            Listing::StandIn | Listing::None => (status, reads),
        }
    }

    /// When the oldest message was stored, and its timestamp property. Waits for the disk.
    fn head(
        &self,
        machine: &AnyMachine,
        queue: &Queue,
        environment: &Environment,
    ) -> Option<(u64, Option<u64>)> {
        let at = machine
            .approximate_head()
            .filter(|_| environment.reads_head_messages)?;
        let (stored_ms, payload) =
            environment
                .io
                .read_dormant(queue.group, &self.group, at.index)?;
        Some((
            stored_ms,
            payload
                .get(at.range())
                .and_then(|message| timestamp(&payload.slice_ref(message))),
        ))
    }

    /// The statistics for this listing. May wait for the disk.
    pub(super) fn report(
        &self,
        listing: Listing,
        queue: &Queue,
        environment: &Environment,
    ) -> Option<QueueReport> {
        let machine = (listing != Listing::None)
            .then(|| Self::unpack(self.machine.clone(), queue, environment))?;
        let (status, reads) = self.status(environment.io.node, listing);
        let mut replica = QueueReport {
            raft: Some(status),
            utilisation: f64::from(machine.backlog() == 0),
            head_timestamp: self
                .head(&machine, queue, environment)
                .and_then(|(_, timestamp)| timestamp),
            ..QueueReport::default()
        };
        replica.disk.reads = reads;
        let mut report = report(&**machine, replica);
        report.gauges.stand_ins = u64::from(listing == Listing::StandIn);
        Some(report)
    }

    /// Describes the replica for operators. With `in_detail` it waits for the disk.
    pub(super) fn describe(
        &self,
        queue: &Queue,
        environment: &Environment,
        in_detail: bool,
        facts: &Facts<'_>,
    ) -> Replica {
        let own = environment.io.node;
        let machine = Self::unpack(self.machine.clone(), queue, environment);
        let listing = self.wanted_listing(queue, facts);
        let (status, reads) = self.status(own, listing);
        let voters = self.group.members();
        let details = in_detail.then(|| {
            let head = self.head(&machine, queue, environment);
            Details {
                head_timestamp: head.and_then(|(_, timestamp)| timestamp),
                head_age_ms: head.map(|(stored_ms, _)| facts.now_ms.saturating_sub(stored_ms)),
                cached: machine.details(u64::MAX).cached,
                memory: machine.memory() as u64,
            }
        });
        let may_take_over =
            |voter: &NodeId| listing == Listing::Leader && self.group.has_same_log(*voter);
        let role = match listing {
            Listing::Leader => "leader",
            _ if status.leader.is_some() || facts.reaches_majority(voters) => "follower",
            _ => "candidate",
        };
        Replica {
            group: queue.group,
            node: own,
            role: role.to_owned(),
            is_dormant: true,
            voters: voters.to_vec(),
            caught_up_voters: voters.iter().copied().filter(may_take_over).collect(),
            is_pair: voters.len() == 2,
            recovery_epoch: self.group.recovery_epoch(),
            losses: machine.base().losses,
            reads,
            details,
            counted_at: Some(status.applied),
            ..describe(&**machine, f64::from(machine.backlog() == 0)).with_status(status)
        }
    }
}

/// Whether two lists without repeats have the same nodes.
pub(super) fn is_same_set(one: &[NodeId], other: &[NodeId]) -> bool {
    one.len() == other.len() && one.iter().all(|node| other.contains(node))
}
