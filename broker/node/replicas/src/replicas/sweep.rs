//! The sweep: the background task that looks after this node's *dormant* replicas, which are idle
//! and have no actor. It works in small paced steps, so that the threads stay free for clients.
//!
//! ```text
//!   a node changes ─▶ a pass over all ─┐          ┌─▶ open: read it from the store ────────────┐
//!   a replica or its deadline ─────────┴─▶ visit ─┼─▶ compare: digests to a peer, in batches ──┼─▶ visit again
//!                                                 └─▶ wake: if work is pending, urgent first ──┘
//! ```
//!
//! To *visit* a replica is to check what it needs. A *pass* visits all replicas once. *Pending
//! work* is work for which a replica must be woken, such as an expired message. A *digest* is a
//! replica's term and last log index, by which two replicas find out whether one is behind.
//!
//! A pass sends nothing by itself, so a failover costs no network message for a queue that nobody
//! uses. What a replica needs follows from its dormant record (`queue/dormant.rs`); the sets here
//! only say which replicas to look at.
//!
//! The sweep uses no actor and no clock: its shell calls [`Sweep::step`] at the time that
//! [`Sweep::next_step_at_ms`] returns. It has a thread of its own, because it waits for the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rustc_hash::FxHashMap;
use warren_cluster::{GroupId, NodeId};
use warren_directory::directory::Inbound;
use warren_directory::mailbox::{Mailbox, MailboxRef, Refused};
use warren_directory::metrics::METRICS;
use warren_proto::Backoff;
use warren_proto::node::{Digests, node_message::Kind};

use crate::queue::dormant::{ClusterFacts, WakeUrgency};
use crate::queue::environment::Environment;
use crate::queue::handle::{HandleStatus, ReplicaHandle, SweepEvent};

pub mod actor;

/// A woken replica that is still at work after this time no longer counts against the limit for
/// busy replicas, so the sweep may wake another. The slow replica may be waiting for a node that is
/// down.
const BUSY_REPLICA_TIMEOUT_MS: u64 = 2_000;
/// The pause before the sweep resends the log digests that a peer has not answered.
const DIGEST_BACKOFF_MS: Backoff = Backoff {
    first: 1_000,
    max: 32_000,
};
/// The pseudo group id under which the sweep registers among the running actors, so that it is
/// notified when a node's state changes. No group has this id, and as the highest id it is notified
/// last.
const LISTENER_GROUP_ID: GroupId = GroupId::MAX;

/// The rate limits of the sweep, the background task that looks after dormant replicas. Each limit
/// for one step is about a millisecond of work for the sweep, or for the replicas that it wakes.
#[derive(Clone, Copy, Debug)]
pub struct SweepLimits {
    /// The pause between two steps.
    pub step_interval_ms: u64,
    /// How many replicas one step checks for what they need.
    pub visits_per_step: usize,
    /// How many replicas one step reads from the store.
    pub opens_per_step: usize,
    /// How many digests (a replica's term and last log index) one step sends to each peer.
    pub digests_per_step: usize,
    /// How many replicas one step wakes.
    pub wake_ups_per_step: usize,
    /// How many replicas that the sweep has woken may be at work at the same time. This bounds the
    /// work that a client's request can queue behind, and lets a slow disk or peer slow the sweep
    /// down.
    pub busy_replicas_max: usize,
}

impl Default for SweepLimits {
    fn default() -> Self {
        Self {
            step_interval_ms: 10,
            visits_per_step: 2_048,
            opens_per_step: 128,
            digests_per_step: 1_024,
            wake_ups_per_step: 32,
            busy_replicas_max: 256,
        }
    }
}

/// The dormant replicas that must exchange digests (term and last log index) with one peer, because
/// they do not know whether their counterparts on that peer have the same log.
#[derive(Default)]
struct DigestExchange {
    /// The groups whose digests have yet to be sent.
    unsent_groups: BTreeSet<GroupId>,
    /// The groups whose digests were sent, and have no answer.
    unanswered_groups: BTreeSet<GroupId>,
    /// When the unanswered digests are sent again.
    retry_at_ms: u64,
    /// The current pause between retries.
    retry_delay_ms: u64,
}

impl DigestExchange {
    /// Moves the unanswered digests back to the unsent ones if their retry is due, and schedules
    /// the next retry after a longer pause.
    fn retry_if_due(&mut self, now_ms: u64) {
        if self.unanswered_groups.is_empty() && self.unsent_groups.is_empty() {
            self.retry_delay_ms = 0;
            return;
        }

        let was_clock_set_back = self.retry_at_ms > now_ms + DIGEST_BACKOFF_MS.max;
        let is_due = now_ms >= self.retry_at_ms || was_clock_set_back;
        // With nothing unanswered, the pause begins with the digests that are about to be sent.
        if is_due || self.unanswered_groups.is_empty() {
            self.retry_delay_ms = DIGEST_BACKOFF_MS.delay_after(self.retry_delay_ms);
            self.retry_at_ms = now_ms + self.retry_delay_ms;
            self.unsent_groups.append(&mut self.unanswered_groups);
        }
    }
}

/// How many replicas the sweep has opened and woken since it last had no work, for a log line.
struct WorkCounts {
    started_at_ms: u64,
    opened_count: usize,
    woken_count: usize,
}

/// The progress of a pass, in which the sweep checks each of this node's replicas once, in the
/// order of their group ids.
#[derive(Default)]
struct PassProgress {
    /// The group from which the pass goes on.
    next_group: GroupId,
    /// How many replicas the pass has yet to visit; 0 if no pass is under way.
    unvisited_count: usize,
}

/// A replica that the sweep has woken, and that is still at work.
struct BusyReplica {
    handle: Arc<ReplicaHandle>,
    woken_at_ms: u64,
}

/// Looks after this node's dormant (actorless) replicas: reads them from the store, compares their
/// logs with those of the peers, and wakes the ones that have work. Each step handles a bounded
/// number of replicas.
pub struct Sweep {
    environment: Arc<Environment>,
    limits: SweepLimits,
    handles: BTreeMap<GroupId, Arc<ReplicaHandle>>,
    /// The replicas to check next, ahead of the pass over all replicas.
    groups_to_visit: BTreeSet<GroupId>,
    pass: PassProgress,
    /// The dormant replicas whose consumers hold unacknowledged messages. When a node changes,
    /// these replicas are checked at once, ahead of the pass over all replicas.
    groups_with_unacked: BTreeSet<GroupId>,
    /// The replicas that have not been read from the store yet.
    unopened_groups: BTreeSet<GroupId>,
    /// The dormant replicas that must be woken, the most urgent first.
    groups_to_wake: GroupPriorityQueue<WakeUrgency>,
    /// The dormant replicas that must be checked again at a certain time, the earliest first.
    visit_deadlines: GroupPriorityQueue<u64>,
    /// For each peer, the replicas that have yet to compare their logs with it.
    digest_exchanges: BTreeMap<NodeId, DigestExchange>,
    busy_replicas: Vec<BusyReplica>,
    /// When the last step ended.
    last_step_at_ms: u64,
    work_counts: Option<WorkCounts>,
    /// Whether the sweep has already logged a period of work in which it opened replicas but woke
    /// none. Only the first such period is logged.
    has_logged_open_only_work: bool,
}

/// A set of groups in the order of a key that each of them has.
struct GroupPriorityQueue<K> {
    sorted_groups: BTreeSet<(K, GroupId)>,
    keys: FxHashMap<GroupId, K>,
}

impl<K: Copy + Ord> GroupPriorityQueue<K> {
    fn new() -> Self {
        Self {
            sorted_groups: BTreeSet::new(),
            keys: FxHashMap::default(),
        }
    }

    /// Gives `group` a new key, or removes the group if `key` is `None`.
    fn set(&mut self, group: GroupId, key: Option<K>) {
        if let Some(old_key) = self.keys.remove(&group) {
            let was_ordered = self.sorted_groups.remove(&(old_key, group));
            assert!(
                was_ordered,
                "group {group} has a key, but no place in the schedule"
            );
        }
        if let Some(key) = key {
            self.keys.insert(group, key);
            self.sorted_groups.insert((key, group));
        }
    }

    /// The lowest key, and its group.
    fn first(&self) -> Option<(K, GroupId)> {
        self.sorted_groups.first().copied()
    }
}

/// A mailbox that is registered like that of a running replica. It turns the notifications that all
/// running replicas get when a node's state changes into an event for the sweep.
#[derive(Debug)]
struct NodeChangeListener(MailboxRef<SweepEvent>);

impl Mailbox<Inbound> for NodeChangeListener {
    fn try_deliver(&self, message: Inbound) -> Result<(), Refused> {
        self.force_send(message);
        Ok(())
    }

    fn force_send(&self, message: Inbound) {
        if !matches!(message, Inbound::PeerLinkWritable(_)) {
            self.0.force_send(SweepEvent::NodesChanged);
        }
    }
}

impl Sweep {
    /// Creates a sweep that knows no replica yet, and subscribes it to the changes of nodes.
    pub fn new(environment: Arc<Environment>, limits: SweepLimits) -> Self {
        let listener = Arc::new(NodeChangeListener(environment.sweep_mailbox.clone()));
        environment
            .directory
            .running_actors()
            .register(LISTENER_GROUP_ID, listener);
        Self {
            environment,
            limits,
            handles: BTreeMap::new(),
            groups_to_visit: BTreeSet::new(),
            pass: PassProgress::default(),
            groups_with_unacked: BTreeSet::new(),
            unopened_groups: BTreeSet::new(),
            groups_to_wake: GroupPriorityQueue::new(),
            visit_deadlines: GroupPriorityQueue::new(),
            digest_exchanges: BTreeMap::new(),
            busy_replicas: Vec::new(),
            last_step_at_ms: 0,
            work_counts: None,
            has_logged_open_only_work: false,
        }
    }

    /// The handles of all replicas that have registered with the sweep.
    pub fn handles(&self) -> impl Iterator<Item = &Arc<ReplicaHandle>> {
        self.handles.values()
    }

    /// Handles one event from the sweep's mailbox. Most of the work that follows is left to
    /// [`Sweep::step`].
    pub fn handle(&mut self, event: SweepEvent, now_ms: u64) {
        let environment = self.environment.clone();
        match event {
            SweepEvent::VisitReplica(handle) => self.schedule_visit(handle),
            SweepEvent::NodesChanged => self.begin_pass(),
            SweepEvent::Digests {
                from,
                seen_peer_change_count,
                digests,
            } => {
                let facts = ClusterFacts::new(&environment, now_ms);
                // If the peer has changed meanwhile, the digests may be from an earlier
                // incarnation. The change has begun another comparison.
                if !facts
                    .peer_changes
                    .has_changed_since(from, seen_peer_change_count)
                {
                    self.compare_digests(from, digests, &facts);
                }
            }
            SweepEvent::Describe {
                handle,
                in_detail,
                answer,
            } => {
                let facts = ClusterFacts::new(&environment, now_ms);
                handle.describe(&environment, in_detail, answer, &facts);
            }
        }
    }

    /// Records a replica's handle, and schedules a check of what the replica needs.
    fn schedule_visit(&mut self, handle: Arc<ReplicaHandle>) {
        let group = handle.group();
        // The handle of a removed replica must not replace that of a newer replica of the same
        // group.
        if !handle.is_gone() {
            let is_new = self.handles.insert(group, handle).is_none();
            if is_new && self.pass.unvisited_count > 0 {
                self.pass.unvisited_count += 1;
            }
        }
        self.groups_to_visit.insert(group);
    }

    /// Begins to check all replicas again, because a node's state has changed. Also makes all
    /// unanswered digests due for resending at once.
    fn begin_pass(&mut self) {
        self.pass.unvisited_count = self.handles.len();
        self.groups_to_visit.extend(&self.groups_with_unacked);
        for comparison in self.digest_exchanges.values_mut() {
            comparison.retry_at_ms = 0;
            comparison.retry_delay_ms = 0;
        }
    }

    /// Compares the log digests in a message from `peer` with this node's replicas. Answers with
    /// the digests of this node's dormant replicas, unless the message is itself an answer.
    fn compare_digests(&mut self, peer: NodeId, message: Digests, facts: &ClusterFacts<'_>) {
        let this_node = self.environment.io.node;
        let mut answers = Vec::new();
        for digest in message.digests {
            let Some(handle) = self.handles.get(&GroupId(digest.group)) else {
                continue;
            };
            if let Some(answer) =
                handle.compare_digest(this_node, peer, digest, message.is_answer, facts)
            {
                answers.push(answer);
            }
            self.groups_to_visit.insert(GroupId(digest.group));
        }

        if !message.is_answer && !answers.is_empty() {
            let answer = Digests {
                digests: answers,
                is_answer: true,
            };
            self.environment
                .directory
                .send_node_message(peer, Kind::Digests(answer));
        }
    }

    /// Whether a step has something to do now, apart from deadlines and retries.
    fn has_work(&self) -> bool {
        self.pass.unvisited_count > 0
            || !self.groups_to_visit.is_empty()
            || !self.unopened_groups.is_empty()
            || !self.groups_to_wake.sorted_groups.is_empty()
            || self
                .digest_exchanges
                .values()
                .any(|comparison| !comparison.unsent_groups.is_empty())
    }

    /// Whether the sweep has no replica left to open, compare or wake, and awaits no answer from a
    /// peer.
    pub fn is_done(&self) -> bool {
        !self.has_work()
            && self
                .digest_exchanges
                .values()
                .all(|comparison| comparison.unanswered_groups.is_empty())
    }

    /// When to call [`Sweep::step`]; `None` if the sweep only waits for events.
    pub fn next_step_at_ms(&self, now_ms: u64) -> Option<u64> {
        let due_ms = if self.has_work() {
            0
        } else {
            self.earliest_deadline_ms()?
        };
        // The clock may have been set back.
        let earliest_ms = self.last_step_at_ms.min(now_ms) + self.limits.step_interval_ms;
        Some(due_ms.max(earliest_ms))
    }

    /// The earliest time at which unanswered digests must be resent or a replica's deadline comes,
    /// if there is any.
    fn earliest_deadline_ms(&self) -> Option<u64> {
        let first_deadline_ms = self.visit_deadlines.first().map(|(at_ms, _)| at_ms);
        self.digest_exchanges
            .values()
            .filter(|comparison| !comparison.unanswered_groups.is_empty())
            .map(|comparison| comparison.retry_at_ms)
            .chain(first_deadline_ms)
            .min()
    }

    /// Does a bounded part of the sweep's work: opens replicas, checks what replicas need, sends
    /// digests to peers, and wakes the replicas that have work. `now_ms` is read at the start, and
    /// again at the end.
    pub fn step(&mut self, now_ms: impl Fn() -> u64) {
        let environment = self.environment.clone();
        let facts = ClusterFacts::new(&environment, now_ms());

        for _ in 0..self.limits.opens_per_step {
            let Some(group) = self.unopened_groups.pop_first() else {
                break;
            };
            self.handles[&group].load_from_store(&environment, &facts);
            self.work_counts_mut(facts.now_ms).opened_count += 1;
            self.visit_replica(group, &facts);
        }

        for _ in 0..self.limits.visits_per_step {
            let Some(group) = self.next_to_visit(facts.now_ms) else {
                break;
            };
            self.visit_replica(group, &facts);
        }

        self.send_digests(facts.now_ms);
        self.wake_replicas(&facts);
        self.update_metrics();
        self.log_if_finished(facts.now_ms);
        self.last_step_at_ms = now_ms();
    }

    /// Chooses the next replica to check: one whose deadline has come, or else one for which a
    /// check was requested, or else the next one in the pass over all replicas.
    fn next_to_visit(&mut self, now_ms: u64) -> Option<GroupId> {
        if let Some((deadline_ms, group)) = self.visit_deadlines.first()
            && deadline_ms <= now_ms
        {
            return Some(group);
        }
        if let Some(group) = self.groups_to_visit.pop_first() {
            return Some(group);
        }

        if self.pass.unvisited_count == 0 {
            return None;
        }
        self.pass.unvisited_count -= 1;
        // A new pass continues where the previous one was, and wraps around. If it started over, a
        // series of node changes could keep it from ever reaching the last replicas.
        let next = self.handles.range(self.pass.next_group..).next();
        let (&group, _) = next.or_else(|| self.handles.first_key_value())?;
        self.pass.next_group = GroupId(group.get() + 1);
        Some(group)
    }

    /// Finds out what the replica of `group` needs, and updates the sweep's sets and schedules
    /// accordingly. If the replica has work for which it must be woken, returns how urgent that is.
    fn visit_replica(&mut self, group: GroupId, facts: &ClusterFacts<'_>) -> Option<WakeUrgency> {
        let found = self
            .handles
            .get(&group)?
            .refresh_status(&self.environment, facts);
        insert_or_remove(
            &mut self.unopened_groups,
            group,
            matches!(found, HandleStatus::Unopened),
        );
        let (pending_work, record) = match found {
            HandleStatus::WithoutActor {
                wake_urgency,
                record,
            } => (wake_urgency, record),
            HandleStatus::Gone => {
                self.handles.remove(&group);
                (None, None)
            }
            HandleStatus::Awake | HandleStatus::Unopened => (None, None),
        };
        self.groups_to_wake.set(group, pending_work);

        let has_unacked = record.as_ref().is_some_and(|record| record.has_unacked());
        insert_or_remove(&mut self.groups_with_unacked, group, has_unacked);

        let deadline_ms = record
            .as_ref()
            .and_then(|record| record.next_visit_at_ms(facts));
        self.visit_deadlines.set(group, deadline_ms);

        let doubted_peers: Vec<NodeId> = match &record {
            Some(record) => record.peers_to_compare_with(facts).collect(),
            None => Vec::new(),
        };
        self.update_digest_exchanges(group, &doubted_peers);
        pending_work
    }

    /// Makes the replica of `group` exchange digests with `peers`, and with no other peer.
    fn update_digest_exchanges(&mut self, group: GroupId, peers: &[NodeId]) {
        for peer in peers {
            self.digest_exchanges.entry(*peer).or_default();
        }
        for (peer, comparison) in &mut self.digest_exchanges {
            if !peers.contains(peer) {
                comparison.unanswered_groups.remove(&group);
                comparison.unsent_groups.remove(&group);
            } else if !comparison.unanswered_groups.contains(&group) {
                comparison.unsent_groups.insert(group);
            }
        }
    }

    /// Sends each peer a batch of the digests that are unsent, or due for a retry.
    fn send_digests(&mut self, now_ms: u64) {
        let this_node = self.environment.io.node;
        for (&peer, comparison) in &mut self.digest_exchanges {
            comparison.retry_if_due(now_ms);

            let mut digests = Vec::new();
            for _ in 0..self.limits.digests_per_step {
                let Some(group) = comparison.unsent_groups.pop_first() else {
                    break;
                };
                if let Some(digest) = self.handles[&group].digest_for(peer, this_node) {
                    comparison.unanswered_groups.insert(GroupId(digest.group));
                    digests.push(digest);
                }
            }

            if !digests.is_empty() {
                let request = Digests {
                    digests,
                    is_answer: false,
                };
                self.environment
                    .directory
                    .send_node_message(peer, Kind::Digests(request));
            }
        }
    }

    /// Wakes the dormant replicas with the most urgent work, as many as the sweep's rate limits
    /// allow.
    fn wake_replicas(&mut self, facts: &ClusterFacts<'_>) {
        self.busy_replicas.retain(|replica| {
            replica.handle.is_busy()
                && facts.now_ms.abs_diff(replica.woken_at_ms) < BUSY_REPLICA_TIMEOUT_MS
        });
        let room = self
            .limits
            .busy_replicas_max
            .saturating_sub(self.busy_replicas.len());
        let mut wake_ups_left = self.limits.wake_ups_per_step.min(room);

        for _ in 0..self.limits.visits_per_step {
            if wake_ups_left == 0 {
                break;
            }
            let Some((_, group)) = self.groups_to_wake.first() else {
                break;
            };
            // The pending work may have become unnecessary since the last visit.
            let pending_work = self.visit_replica(group, facts);
            if pending_work.is_none() {
                continue;
            }

            let handle = self.handles[&group].clone();
            handle.wake(&self.environment);
            self.busy_replicas.push(BusyReplica {
                handle,
                woken_at_ms: facts.now_ms,
            });
            self.work_counts_mut(facts.now_ms).woken_count += 1;
            // This visit finds the replica awake, and takes it off the schedules.
            self.visit_replica(group, facts);
            wake_ups_left -= 1;
        }
    }

    /// The counts of opened and woken replicas for the current stretch of work. Starts new counts
    /// at `now_ms` if no stretch is under way.
    fn work_counts_mut(&mut self, now_ms: u64) -> &mut WorkCounts {
        self.work_counts.get_or_insert(WorkCounts {
            started_at_ms: now_ms,
            opened_count: 0,
            woken_count: 0,
        })
    }

    /// Publishes how many replicas this node has, and how many wait for each kind of work.
    fn update_metrics(&self) {
        let to_compare = self
            .digest_exchanges
            .values()
            .map(|comparison| comparison.unsent_groups.len() + comparison.unanswered_groups.len())
            .sum();
        let backlogs = [
            ("open", self.unopened_groups.len()),
            ("compare", to_compare),
            ("wake", self.groups_to_wake.sorted_groups.len()),
        ];
        for (step, len) in backlogs {
            METRICS
                .sweep_backlog
                .with_label_values(&[step])
                .set(len as i64);
        }
        METRICS.queue_replicas.set(self.handles.len() as i64);
    }

    /// If the sweep has no work left, resets its counts of opened and woken replicas, and logs them
    /// if they are large.
    fn log_if_finished(&mut self, now_ms: u64) {
        if self.has_work() {
            return;
        }
        let Some(tally) = self.work_counts.take() else {
            return;
        };

        // A few replicas at a time are normal operation.
        if tally.opened_count + tally.woken_count <= 4 * self.limits.busy_replicas_max {
            return;
        }
        // Opening many new queues without waking any is normal too, and is logged only the first
        // time.
        if tally.woken_count == 0 {
            if self.has_logged_open_only_work {
                return;
            }
            self.has_logged_open_only_work = true;
        }

        tracing::info!(
            opened = tally.opened_count,
            woken = tally.woken_count,
            seconds = now_ms.saturating_sub(tally.started_at_ms).div_ceil(1_000),
            "the sweep has reached all dormant replicas"
        );
    }
}

/// Inserts `group` into `set` if `is_member`, and removes it otherwise.
fn insert_or_remove(set: &mut BTreeSet<GroupId>, group: GroupId, is_member: bool) {
    if is_member {
        set.insert(group);
    } else {
        set.remove(&group);
    }
}
