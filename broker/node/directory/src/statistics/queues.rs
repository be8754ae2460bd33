//! Statistics of the queues that this node leads, per queue and in total.
//!
//! A replica without a leader reports too. The totals include it once it is chosen as the queue's
//! *stand-in*: the replica whose counts are shown while the queue has no leader. A *dormant* queue
//! is an idle one without a running actor. A queue is *listed* if operators see it in listings.

use std::collections::hash_map::Entry;
use std::sync::Arc;

use rustc_hash::{FxHashMap, FxHashSet};
use warren_cluster::GroupId;
use warren_cluster::group::Status;
use warren_machines::base::Balance;
use warren_machines::metadata::arguments::DeadLetterStrategy;
use warren_machines::metadata::{Catalog, Queue};
use warren_model::name::VhostName;
use warren_proto::record::Exit;

use super::Statistics;
use super::history::{Retention, TimeSeries};
use super::metrics::{DeadLettered, Disk, Lengths, Messages, MetricGroup, QueueGauges};
use super::session::ReportThrottle;

/// On a node that has statistics for more queues than this, idle (dormant) queues keep no history
/// of them. A history takes more memory than such a queue itself.
const HISTORIES_MAX: usize = 1_000;

/// The statistics that a queue's leader reports, or a replica that has no leader.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct QueueReport {
    /// The queue's message counters since this replica started.
    pub messages: Messages,
    pub lengths: Lengths,
    pub gauges: QueueGauges,
    /// Accounts for every message that the queue has accepted: it is still there, or has left for
    /// some reason.
    pub balance: Balance,
    /// The number of messages that were dead-lettered since this replica started, by reason.
    pub dead_lettered: DeadLettered,
    /// The queue's dead-letter strategy; `None` without a dead-letter exchange.
    pub strategy: Option<DeadLetterStrategy>,
    /// Messages read from and written to disk since this replica started.
    pub disk: Disk,
    /// Consumer utilisation, 0 to 1.
    pub utilisation: f64,
    /// The `timestamp` property of the head message, if it has one.
    pub head_timestamp: Option<u64>,
    /// The size of the batches that the leader has accepted and not applied yet.
    pub unapplied_bytes: u64,
    /// How many log entries the replica that is furthest behind lacks.
    pub replica_lag: u64,
    /// The status of the Raft group; `None` for a transient queue.
    pub raft: Option<Status>,
}

/// How many messages have entered and left queues, each counted while this node leads its queue.
/// The counters never decrease.
#[derive(Clone, Copy, Debug, Default)]
pub struct Turnover {
    /// The messages that queues have accepted.
    pub taken_in: u64,
    /// The messages that have left queues, by reason, in the order of [`Exit::ALL`].
    pub gone: [u64; Exit::ALL.len()],
}

impl Turnover {
    /// Adds the messages that have entered and left a queue between its `old` and its `new` counts.
    fn advance(&mut self, old: &Balance, new: &Balance) {
        self.taken_in += new.taken_in.saturating_sub(old.taken_in);
        for (exit, count) in new.gone.iter() {
            self.gone[exit as usize] += count.saturating_sub(old.gone[exit]);
        }
    }
}

impl QueueReport {
    /// Whether the report comes from the queue's leader.
    pub fn leads(&self) -> bool {
        self.gauges.stand_ins == 0
    }
}

/// Statistics of the queues that this node leads.
#[derive(Debug, Default)]
pub(super) struct Queues {
    pub(super) queues: FxHashMap<GroupId, Box<QueueState>>,
    pub(super) vhosts: FxHashMap<VhostName, QueueTotals>,
    /// The queues that have reported that they have no leader.
    pub(super) leaderless: FxHashSet<GroupId>,
    /// The queues that the next sample has to visit. The other queues cost no periodic work.
    to_sample: FxHashSet<GroupId>,
    /// The queues whose [`WatchedState`] has changed since the last call of `take_queue_changes`,
    /// each with its state before the change.
    changed: FxHashMap<GroupId, WatchedState>,
    /// The totals over all vhosts.
    pub(super) totals: QueueTotals,
    /// Message totals since the node started, counting each queue only while this node leads it.
    /// Never decreases.
    pub(super) messages: Messages,
    /// Disk reads and writes since the node started, counting each queue only while this node leads
    /// it.
    pub(super) disk: Disk,
    /// Dead letters since the node started, indexed by queue type and dead-letter strategy.
    pub(super) dead_lettered: [[DeadLettered; 3]; 3],
    pub(super) turnover: Turnover,
}

/// The lengths and gauges of several queues, added up.
#[derive(Debug, Default)]
pub(super) struct QueueTotals {
    pub(super) lengths: TimeSeries<Lengths>,
    pub(super) gauges: QueueGauges,
}

impl QueueTotals {
    /// Updates the totals when one queue's contribution changes from `old` to `new`.
    fn replace(&mut self, old: &Contribution, new: &Contribution) {
        self.lengths.now.replace(&old.lengths, &new.lengths);
        self.gauges.replace(&old.gauges, &new.gauges);
    }
}

/// What one queue adds to [`QueueTotals`].
#[derive(Default)]
struct Contribution {
    lengths: Lengths,
    gauges: QueueGauges,
}

/// The statistics of one queue that has reported on this node.
#[derive(Debug)]
pub(super) struct QueueState {
    pub(super) queue: Arc<Queue>,
    /// When this node became the queue's leader.
    pub(super) since_ms: u64,
    pub(super) messages: TimeSeries<Messages>,
    pub(super) lengths: TimeSeries<Lengths>,
    /// The queue's latest report.
    pub(super) last: QueueReport,
    /// Whether this node's statistics count the queue: as its leader, or as the best replica while
    /// it has no leader.
    pub(super) is_chosen: bool,
    is_dormant: bool,
}

/// The part of a queue's state whose changes operators get an event for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct WatchedState {
    is_led_here: bool,
    has_consumers: bool,
}

/// The changes of this node's queues that operators get an event for.
#[derive(Debug, Default)]
pub struct QueueChanges {
    /// The queues that this node has begun to lead.
    pub taken_over: Vec<GroupId>,
    /// The queues that have lost their last consumer.
    pub abandoned: Vec<GroupId>,
}

impl QueueState {
    /// Creates the state of a queue from its first report, which is yet to be applied.
    fn new(queue: &Arc<Queue>, first_report: &QueueReport) -> Self {
        // Counts from before this replica became the leader are the baseline, not a change. A
        // transient queue has had no other leader, so its baseline is zero.
        let baseline = if first_report.raft.is_some() {
            *first_report
        } else {
            QueueReport::default()
        };
        Self {
            queue: queue.clone(),
            since_ms: crate::clock::wall_ms(),
            messages: TimeSeries::starting_at(baseline.messages),
            lengths: TimeSeries::starting_at(baseline.lengths),
            last: baseline,
            is_chosen: false,
            is_dormant: false,
        }
    }

    fn watched_state(&self) -> WatchedState {
        WatchedState {
            is_led_here: self.last.leads() && self.queue.is_listed(),
            has_consumers: self.last.gauges.consumers > 0,
        }
    }

    /// What the queue adds to the totals of its vhost and the node. That is nothing if the queue is
    /// not listed, or another node reports for it.
    fn contribution(&self) -> Contribution {
        if self.is_chosen && self.queue.is_listed() {
            Contribution {
                lengths: self.last.lengths,
                gauges: self.last.gauges,
            }
        } else {
            Contribution::default()
        }
    }
}

/// Whether statistics are kept for `queue`. A queue that clients cannot see has them only if its
/// messages are on their way to clients' queues: that of a delayed exchange, or a deleted queue
/// that still forwards dead letters.
fn has_statistics(queue: &Queue) -> bool {
    !queue.is_hidden() || queue.is_delay() || queue.is_ended()
}

/// The index of the queue's dead-letter strategy in [`Queues::dead_lettered`].
fn strategy_index(report: &QueueReport) -> usize {
    match report.strategy {
        None => 0,
        Some(DeadLetterStrategy::AtMostOnce) => 1,
        Some(DeadLetterStrategy::AtLeastOnce) => 2,
    }
}

impl Queues {
    /// Records a queue's report, and updates the totals.
    pub(super) fn report(&mut self, queue: &Arc<Queue>, report: QueueReport) {
        let state = match self.queues.entry(queue.group) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                self.changed.insert(queue.group, WatchedState::default());
                entry.insert(Box::new(QueueState::new(queue, &report)))
            }
        };

        let previous = &state.last;
        if report.leads() {
            self.turnover.advance(&previous.balance, &report.balance);
        } else {
            self.leaderless.insert(queue.group);
        }
        // Messages leave a delayed exchange's queue by dead-lettering, but users do not see them as
        // dead letters, so that queue is left out.
        if report.leads() && !queue.is_delay() {
            self.messages.replace(&previous.messages, &report.messages);
            self.disk.replace(&previous.disk, &report.disk);
            let dead_lettered =
                &mut self.dead_lettered[queue.kind as usize][strategy_index(&report)];
            dead_lettered.replace(&previous.dead_lettered, &report.dead_lettered);
        }

        self.update(queue.group, |state| {
            state.queue = queue.clone();
            state.messages.now = report.messages;
            state.lengths.now = report.lengths;
            state.last = report;
            state.is_dormant = false;
            if report.leads() {
                state.is_chosen = true;
            }
        });
    }

    /// Changes a queue's state, and the totals with it. Does nothing if the queue has not reported.
    fn update(&mut self, group: GroupId, change: impl FnOnce(&mut QueueState)) {
        let Some(state) = self.queues.get_mut(&group) else {
            return;
        };
        let old_contribution = state.contribution();
        let old_watched_state = state.watched_state();
        change(state);

        self.to_sample.insert(group);
        if state.watched_state() != old_watched_state {
            self.changed.entry(group).or_insert(old_watched_state);
        }

        let new_contribution = state.contribution();
        let vhost = self.vhosts.entry(state.queue.vhost.clone()).or_default();
        vhost.replace(&old_contribution, &new_contribution);
        self.totals.replace(&old_contribution, &new_contribution);
    }

    /// Removes a queue's statistics, and subtracts its lengths and gauges from the totals.
    fn forget(&mut self, group: GroupId) {
        self.update(group, |state| state.is_chosen = false);
        self.queues.remove(&group);
        self.leaderless.remove(&group);
        self.to_sample.remove(&group);
        self.changed.remove(&group);
    }

    /// Takes a sample and drops the statistics of deleted vhosts.
    pub(super) fn sample(&mut self, tick: u64, catalog: &Catalog) {
        self.totals.lengths.sample(tick);

        let has_many_queues = self.queues.len() > HISTORIES_MAX;
        self.to_sample.retain(|group| {
            let Some(queue) = self.queues.get_mut(group) else {
                return false;
            };
            let retention = if has_many_queues && queue.is_dormant {
                Retention::RatesOnly
            } else {
                Retention::History
            };
            queue.messages.sample_as(tick, retention);
            queue.lengths.sample_as(tick, retention);
            // A dormant queue without a history needs no further sample until it changes.
            retention == Retention::History
        });

        self.vhosts.retain(|name, totals| {
            totals.lengths.sample(tick);
            catalog.vhost(name).is_some()
        });
    }
}

impl Statistics {
    /// The queues that this node has taken over, or that have lost their last consumer, since the
    /// last call.
    pub fn take_queue_changes(&self) -> QueueChanges {
        let mut queues = self.queues.lock();
        let mut changes = QueueChanges::default();
        for (group, old) in std::mem::take(&mut queues.changed) {
            let Some(state) = queues.queues.get(&group) else {
                continue;
            };
            let new = state.watched_state();
            if new.is_led_here && !old.is_led_here {
                changes.taken_over.push(group);
            }
            if old.has_consumers && !new.has_consumers {
                changes.abandoned.push(group);
            }
        }
        changes
    }

    /// The queues whose replica on this node has reported that it has no leader.
    pub fn leaderless(&self) -> Vec<GroupId> {
        self.queues.lock().leaderless.iter().copied().collect()
    }

    /// Makes this node report for an idle (dormant) queue, with the statistics in `report`. If
    /// `report` is `None`, the node no longer reports for the queue.
    pub fn list_dormant(&self, queue: &Arc<Queue>, report: Option<QueueReport>) {
        let mut queues = self.queues.lock();
        queues.forget(queue.group);
        if let Some(report) = report
            && has_statistics(queue)
        {
            queues.report(queue, report);
            queues.leaderless.remove(&queue.group);
            queues.update(queue.group, |state| {
                state.is_chosen = true;
                state.is_dormant = true;
            });
        }
    }

    /// Records that a queue has become dormant (idle, without an actor), and stores its latest
    /// metadata.
    pub fn note_dormant(&self, queue: &Arc<Queue>) {
        self.queues.lock().update(queue.group, |state| {
            state.queue = queue.clone();
            state.is_dormant = true;
        });
    }

    /// Counts the creation of a queue that clients can see. Called by the node of its first leader.
    pub fn queue_created(&self, queue: &Queue) {
        if queue.is_listed() {
            self.clients.lock().all.churn.now.queue_created += 1;
        }
    }

    /// Counts the deletion of a queue if this node leads it, and removes its statistics.
    pub fn queue_deleted(&self, queue: &Queue) {
        let last_report = self
            .queues
            .lock()
            .queues
            .get(&queue.group)
            .map(|state| state.last);
        if let Some(report) = last_report
            && report.leads()
        {
            if !queue.is_delay() && !queue.is_inbox() {
                self.clients.lock().all.churn.now.queue_deleted += 1;
            }
            // The metadata can remove a queue without telling its state machine, which then does
            // not count its messages as gone. So they are counted here.
            self.queues.lock().turnover.gone[Exit::Deleted as usize] += report.lengths.messages;
        }
        self.queues.lock().forget(queue.group);
    }

    /// Sets whether the counts of this node's replica are the ones shown while the queue has no
    /// leader. If the replica has become the leader meanwhile, they are shown in any case.
    pub fn choose(&self, group: GroupId, is_chosen: bool) {
        self.queues.lock().update(group, |state| {
            state.is_chosen = is_chosen || state.last.leads();
        });
    }
}

/// Passes one queue replica's statistics to the node's, while the replica is the leader or knows of
/// no leader.
pub struct Reporter {
    statistics: Arc<Statistics>,
    throttle: ReportThrottle,
    last_report: Option<QueueReport>,
}

impl Reporter {
    pub fn new(statistics: Arc<Statistics>) -> Self {
        Self {
            statistics,
            throttle: ReportThrottle::default(),
            last_report: None,
        }
    }

    /// Reports the statistics if a report is due and they have changed. The leader calls this after
    /// any activity.
    #[inline]
    pub fn note(
        &mut self,
        queue: &Arc<Queue>,
        now_ms: u64,
        make_report: impl FnOnce() -> QueueReport,
    ) {
        let is_due = self.throttle.is_due(now_ms);
        if !is_due || !has_statistics(queue) {
            return;
        }
        let report = make_report();
        if self.last_report.as_ref() != Some(&report) || queue.is_ended() {
            self.last_report = Some(report);
            self.statistics.queues.lock().report(queue, report);
        }
    }

    /// Reports the statistics of a replica that has no leader, so that it can be chosen to stand in
    /// for the leader in listings. It is chosen at once if it `is_alone`, because no other replica
    /// can be a better one.
    pub fn offer(&mut self, queue: &Arc<Queue>, mut report: QueueReport, is_alone: bool) {
        if !has_statistics(queue) {
            return;
        }
        report.gauges.stand_ins = 1;
        let previous_report = self.last_report.replace(report);
        if previous_report == Some(report) && !queue.is_ended() {
            return;
        }

        let mut queues = self.statistics.queues.lock();
        queues.report(queue, report);
        if is_alone {
            queues.update(queue.group, |state| state.is_chosen = true);
        }
    }

    /// Makes the next report due at once, because the queue ends.
    pub fn hurry(&mut self) {
        self.throttle = ReportThrottle::default();
    }

    /// When to call [`Reporter::note`] again if the queue stays idle.
    pub fn next_check_ms(&self) -> Option<u64> {
        self.throttle.next_check_ms()
    }

    /// Removes the queue's statistics when this replica's role or leader changes.
    pub fn step_down(&mut self, group: GroupId) {
        self.throttle = ReportThrottle::default();
        if self.last_report.is_some() {
            self.last_report = None;
            self.statistics.queues.lock().forget(group);
        }
    }
}
