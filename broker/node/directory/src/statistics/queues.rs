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
use warren_machines::base::{MessageBalance, QueueProgress};
use warren_machines::metadata::arguments::DeadLetterStrategy;
use warren_machines::metadata::{Catalog, Queue};
use warren_model::name::VhostName;
use warren_proto::record::RemovalReason;

use super::Statistics;
use super::history::{Retention, TimeSeries};
use super::metrics::{DeadLettered, Disk, Lengths, Messages, MetricGroup, QueueGauges};
use super::session::ReportThrottle;

/// On a node that has statistics for more queues than this, idle (dormant) queues keep no history
/// of them. A history takes more memory than such a queue itself.
const QUEUE_HISTORIES_MAX: usize = 1_000;

/// The statistics that a queue's leader reports, or a replica that has no leader.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct QueueReport {
    /// The queue's message counters since this replica started.
    pub messages: Messages,
    pub lengths: Lengths,
    pub gauges: QueueGauges,
    /// How many messages the queue has accepted, and how many of them were removed for each reason.
    /// The rest are still in the queue.
    pub balance: MessageBalance,
    /// How the queue's messages get on, in the cluster time.
    pub progress: QueueProgress,
    /// The number of messages that were dead-lettered since this replica started, by reason.
    pub dead_lettered: DeadLettered,
    /// The queue's dead-letter strategy; `None` without a dead-letter exchange.
    pub dead_letter_strategy: Option<DeadLetterStrategy>,
    /// Messages read from and written to disk since this replica started.
    pub disk_io: Disk,
    /// Consumer utilisation, 0 to 1.
    pub utilisation: f64,
    /// The `timestamp` property of the head message, if it has one.
    pub head_timestamp: Option<u64>,
    /// The size of the batches that the leader has accepted and not applied yet.
    pub unapplied_bytes: u64,
    /// How many log entries the replica that is furthest behind lacks.
    pub replica_lag: u64,
    /// The status of the Raft group; `None` for a transient queue.
    pub raft_status: Option<Status>,
}

/// How many messages have entered and left queues, each counted while this node leads its queue.
/// The counters never decrease.
#[derive(Clone, Copy, Debug, Default)]
pub struct MessageTurnover {
    /// The messages that queues have accepted.
    pub accepted_count: u64,
    /// The messages that have left queues, by reason, in the order of [`RemovalReason::ALL`].
    pub removed_by_reason: [u64; RemovalReason::ALL.len()],
}

impl MessageTurnover {
    /// Adds the messages that have entered and left a queue between its `old` and its `new` counts.
    fn add_difference(&mut self, old: &MessageBalance, new: &MessageBalance) {
        self.accepted_count += new.taken_in.saturating_sub(old.taken_in);
        for (exit, count) in new.gone.iter() {
            self.removed_by_reason[exit as usize] += count.saturating_sub(old.gone[exit]);
        }
    }
}

impl QueueReport {
    /// Whether the report comes from the queue's leader.
    pub fn is_from_leader(&self) -> bool {
        self.gauges.stand_ins == 0
    }

    /// The ages of the queue's oldest messages at the cluster time `now_ms`.
    pub fn ages(&self, now_ms: u64) -> MessageAges {
        MessageAges::new(&self.lengths, &self.progress, now_ms)
    }
}

/// How long a queue's oldest messages have waited, in milliseconds. An age is 0 if the queue has no
/// such message, and `None` if it is unknown, as for a stream or with a leader of release 0.1.0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MessageAges {
    /// The time since the oldest ready message has arrived.
    pub ready_ms: Option<u64>,
    /// The longest time for which a client has held a message.
    pub held_ms: Option<u64>,
}

impl MessageAges {
    pub(super) fn new(lengths: &Lengths, progress: &QueueProgress, now_ms: u64) -> Self {
        let age_ms = |count: u64, since_ms: Option<u64>| {
            if count == 0 {
                return Some(0);
            }
            Some(now_ms.saturating_sub(since_ms?))
        };
        Self {
            ready_ms: age_ms(lengths.messages_ready, progress.oldest_ready_at_ms),
            held_ms: age_ms(lengths.messages_unacknowledged, progress.oldest_held_at_ms),
        }
    }

    /// [`MessageAges::ready_ms`] in whole seconds.
    pub fn ready_s(self) -> Option<u64> {
        self.ready_ms.map(|age_ms| age_ms / 1_000)
    }

    /// [`MessageAges::held_ms`] in whole seconds.
    pub fn held_s(self) -> Option<u64> {
        self.held_ms.map(|age_ms| age_ms / 1_000)
    }
}

/// Statistics of the queues that this node leads.
#[derive(Debug, Default)]
pub(super) struct QueueStatistics {
    pub(super) queues: FxHashMap<GroupId, Box<ReportedQueue>>,
    pub(super) vhosts: FxHashMap<VhostName, QueueTotals>,
    /// The queues that have reported that they have no leader.
    pub(super) leaderless: FxHashSet<GroupId>,
    /// The queues that the next sample has to visit. The other queues cost no periodic work.
    to_sample: FxHashSet<GroupId>,
    /// The queues whose [`WatchedState`] has changed since the last call of `take_queue_changes`,
    /// each with its state before the change.
    state_before_change: FxHashMap<GroupId, WatchedState>,
    /// The totals over all vhosts.
    pub(super) totals: QueueTotals,
    /// Message totals since the node started, counting each queue only while this node leads it.
    /// Never decreases.
    pub(super) messages: Messages,
    /// Disk reads and writes since the node started, counting each queue only while this node leads
    /// it.
    pub(super) disk_io: Disk,
    /// Dead letters since the node started, indexed by queue type and dead-letter strategy.
    pub(super) dead_lettered: [[DeadLettered; 3]; 3],
    pub(super) turnover: MessageTurnover,
}

/// The lengths and gauges of several queues, added up.
#[derive(Debug, Default)]
pub(super) struct QueueTotals {
    pub(super) lengths: TimeSeries<Lengths>,
    pub(super) gauges: QueueGauges,
}

impl QueueTotals {
    /// Updates the totals when one queue's contribution changes from `old` to `new`.
    fn replace_contribution(&mut self, old: &Contribution, new: &Contribution) {
        self.lengths
            .current
            .replace_summand(&old.lengths, &new.lengths);
        self.gauges.replace_summand(&old.gauges, &new.gauges);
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
pub(super) struct ReportedQueue {
    pub(super) queue: Arc<Queue>,
    /// When this node became the queue's leader.
    pub(super) first_report_at_ms: u64,
    /// The sample tick before which the queue's history was discarded to save memory; 0 if none was.
    pub(super) history_discarded_before_tick: u64,
    pub(super) messages: TimeSeries<Messages>,
    pub(super) lengths: TimeSeries<Lengths>,
    /// The queue's latest report.
    pub(super) last_report: QueueReport,
    /// Whether this node's statistics count the queue: as its leader, or as the best replica while
    /// it has no leader.
    pub(super) is_counted_here: bool,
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
    pub newly_led: Vec<GroupId>,
    /// The queues that have lost their last consumer.
    pub lost_last_consumer: Vec<GroupId>,
}

impl ReportedQueue {
    /// Creates the state of a queue from its first report, which is yet to be applied.
    fn new(queue: &Arc<Queue>, first_report: &QueueReport) -> Self {
        // Counts from before this replica became the leader are the baseline, not a change. A
        // transient queue has had no other leader, so its baseline is zero.
        let baseline = if first_report.raft_status.is_some() {
            *first_report
        } else {
            QueueReport::default()
        };
        Self {
            queue: queue.clone(),
            first_report_at_ms: crate::clock::wall_clock_ms(),
            history_discarded_before_tick: 0,
            messages: TimeSeries::with_baseline(baseline.messages),
            lengths: TimeSeries::with_baseline(baseline.lengths),
            last_report: baseline,
            is_counted_here: false,
            is_dormant: false,
        }
    }

    /// The tick of the last sample in which a counter or a length had changed; 0 if there was none.
    pub(super) fn changed_tick(&self) -> u64 {
        self.messages
            .changed_tick()
            .max(self.lengths.changed_tick())
    }

    fn watched_state(&self) -> WatchedState {
        WatchedState {
            is_led_here: self.last_report.is_from_leader() && self.queue.is_listed(),
            has_consumers: self.last_report.gauges.consumers > 0,
        }
    }

    /// What the queue adds to the totals of its vhost and the node. That is nothing if the queue is
    /// not listed, or another node reports for it.
    fn contribution(&self) -> Contribution {
        if self.is_counted_here && self.queue.is_listed() {
            Contribution {
                lengths: self.last_report.lengths,
                gauges: self.last_report.gauges,
            }
        } else {
            Contribution::default()
        }
    }
}

/// Whether statistics are kept for `queue`. A hidden queue has them only if it forwards its
/// messages to clients' queues: the queue of a delayed exchange, or a deleted queue that still
/// forwards dead letters.
fn has_statistics(queue: &Queue) -> bool {
    !queue.is_hidden() || queue.is_delay_queue() || queue.is_ended()
}

/// The index of the queue's dead-letter strategy in [`QueueStatistics::dead_lettered`].
fn strategy_index(report: &QueueReport) -> usize {
    match report.dead_letter_strategy {
        None => 0,
        Some(DeadLetterStrategy::AtMostOnce) => 1,
        Some(DeadLetterStrategy::AtLeastOnce) => 2,
    }
}

impl QueueStatistics {
    /// Records a queue's report, and updates the totals.
    pub(super) fn record_report(&mut self, queue: &Arc<Queue>, report: QueueReport) {
        let state = match self.queues.entry(queue.group) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                self.state_before_change
                    .insert(queue.group, WatchedState::default());
                entry.insert(Box::new(ReportedQueue::new(queue, &report)))
            }
        };

        let previous = &state.last_report;
        if report.is_from_leader() {
            self.turnover
                .add_difference(&previous.balance, &report.balance);
        } else {
            self.leaderless.insert(queue.group);
        }
        // Messages leave a delayed exchange's queue by dead-lettering, but users do not see them as
        // dead letters, so that queue is left out.
        if report.is_from_leader() && !queue.is_delay_queue() {
            self.messages
                .replace_summand(&previous.messages, &report.messages);
            self.disk_io
                .replace_summand(&previous.disk_io, &report.disk_io);
            let dead_lettered =
                &mut self.dead_lettered[queue.kind as usize][strategy_index(&report)];
            dead_lettered.replace_summand(&previous.dead_lettered, &report.dead_lettered);
        }

        self.update_queue(queue.group, |state| {
            state.queue = queue.clone();
            state.messages.current = report.messages;
            state.lengths.current = report.lengths;
            state.last_report = report;
            state.is_dormant = false;
            if report.is_from_leader() {
                state.is_counted_here = true;
            }
        });
    }

    /// Changes a queue's state, and the totals with it. Does nothing if the queue has not reported.
    fn update_queue(&mut self, group: GroupId, change: impl FnOnce(&mut ReportedQueue)) {
        let Some(state) = self.queues.get_mut(&group) else {
            return;
        };
        let old_contribution = state.contribution();
        let old_watched_state = state.watched_state();
        change(state);

        self.to_sample.insert(group);
        if state.watched_state() != old_watched_state {
            self.state_before_change
                .entry(group)
                .or_insert(old_watched_state);
        }

        let new_contribution = state.contribution();
        let vhost = self.vhosts.entry(state.queue.vhost.clone()).or_default();
        vhost.replace_contribution(&old_contribution, &new_contribution);
        self.totals
            .replace_contribution(&old_contribution, &new_contribution);
    }

    /// Removes a queue's statistics, and subtracts its lengths and gauges from the totals.
    fn remove_queue(&mut self, group: GroupId) {
        self.update_queue(group, |state| state.is_counted_here = false);
        self.queues.remove(&group);
        self.leaderless.remove(&group);
        self.to_sample.remove(&group);
        self.state_before_change.remove(&group);
    }

    /// Takes a sample and drops the statistics of deleted vhosts.
    pub(super) fn sample_and_prune(&mut self, tick: u64, catalog: &Catalog) {
        self.totals.lengths.sample(tick);

        let has_many_queues = self.queues.len() > QUEUE_HISTORIES_MAX;
        self.to_sample.retain(|group| {
            let Some(queue) = self.queues.get_mut(group) else {
                return false;
            };
            let retention = if has_many_queues && queue.is_dormant {
                Retention::RatesOnly
            } else {
                Retention::History
            };
            queue.messages.sample_with_retention(tick, retention);
            queue.lengths.sample_with_retention(tick, retention);
            if retention == Retention::RatesOnly {
                queue.history_discarded_before_tick = queue.changed_tick();
            }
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
        for (group, old) in std::mem::take(&mut queues.state_before_change) {
            let Some(state) = queues.queues.get(&group) else {
                continue;
            };
            let new = state.watched_state();
            if new.is_led_here && !old.is_led_here {
                changes.newly_led.push(group);
            }
            if old.has_consumers && !new.has_consumers {
                changes.lost_last_consumer.push(group);
            }
        }
        changes
    }

    /// The queues whose replica on this node has reported that it has no leader.
    pub fn leaderless_queues(&self) -> Vec<GroupId> {
        self.queues.lock().leaderless.iter().copied().collect()
    }

    /// Makes this node report for an idle (dormant) queue, with the statistics in `report`. If
    /// `report` is `None`, the node no longer reports for the queue.
    pub fn set_dormant_queue_report(&self, queue: &Arc<Queue>, report: Option<QueueReport>) {
        let mut queues = self.queues.lock();
        queues.remove_queue(queue.group);
        if let Some(report) = report
            && has_statistics(queue)
        {
            queues.record_report(queue, report);
            queues.leaderless.remove(&queue.group);
            queues.update_queue(queue.group, |state| {
                state.is_counted_here = true;
                state.is_dormant = true;
            });
        }
    }

    /// Records that a queue has become dormant (idle, without an actor), and stores its latest
    /// metadata.
    pub fn mark_queue_dormant(&self, queue: &Arc<Queue>) {
        self.queues.lock().update_queue(queue.group, |state| {
            state.queue = queue.clone();
            state.is_dormant = true;
        });
    }

    /// Whether this node reports for the queue, and the queue had no messages when it became
    /// dormant.
    pub fn is_dormant_and_empty(&self, group: GroupId) -> bool {
        self.queues.lock().queues.get(&group).is_some_and(|state| {
            state.is_counted_here && state.is_dormant && state.last_report.lengths.messages == 0
        })
    }

    /// Counts the creation of a queue that clients can see. Called by the node of its first leader.
    pub fn queue_created(&self, queue: &Queue) {
        if queue.is_listed() {
            self.clients.lock().totals.churn.current.queue_created += 1;
        }
    }

    /// Counts the deletion of a queue if this node leads it, and removes its statistics.
    pub fn queue_deleted(&self, queue: &Queue) {
        let last_report = self
            .queues
            .lock()
            .queues
            .get(&queue.group)
            .map(|state| state.last_report);
        if let Some(report) = last_report
            && report.is_from_leader()
        {
            if !queue.is_delay_queue() && !queue.is_inbox() {
                self.clients.lock().totals.churn.current.queue_deleted += 1;
            }
            // The metadata can remove a queue without telling its state machine, which then does
            // not count its messages as gone. So they are counted here.
            self.queues.lock().turnover.removed_by_reason[RemovalReason::Deleted as usize] +=
                report.lengths.messages;
        }
        self.queues.lock().remove_queue(queue.group);
    }

    /// Sets whether the counts of this node's replica are the ones shown while the queue has no
    /// leader. If the replica has become the leader meanwhile, they are shown in any case.
    pub fn set_stand_in(&self, group: GroupId, is_chosen: bool) {
        self.queues.lock().update_queue(group, |state| {
            state.is_counted_here = is_chosen || state.last_report.is_from_leader();
        });
    }
}

/// Passes one queue replica's statistics to the node's, while the replica is the leader or knows of
/// no leader.
pub struct QueueReporter {
    statistics: Arc<Statistics>,
    throttle: ReportThrottle,
    last_report: Option<QueueReport>,
}

impl QueueReporter {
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
    pub fn report_if_due(
        &mut self,
        queue: &Arc<Queue>,
        now_ms: u64,
        make_report: impl FnOnce() -> QueueReport,
    ) {
        let is_due = self.throttle.poll_report_due(now_ms);
        if !is_due || !has_statistics(queue) {
            return;
        }
        let report = make_report();
        if self.last_report.as_ref() != Some(&report) || queue.is_ended() {
            self.last_report = Some(report);
            self.statistics.queues.lock().record_report(queue, report);
        }
    }

    /// Reports the statistics of a replica that has no leader, so that listings can show them in
    /// place of the leader's. With `is_only_replica` they are shown at once, because no other
    /// replica can have newer ones.
    pub fn report_without_leader(
        &mut self,
        queue: &Arc<Queue>,
        mut report: QueueReport,
        is_only_replica: bool,
    ) {
        if !has_statistics(queue) {
            return;
        }
        report.gauges.stand_ins = 1;
        let previous_report = self.last_report.replace(report);
        if previous_report == Some(report) && !queue.is_ended() {
            return;
        }

        let mut queues = self.statistics.queues.lock();
        queues.record_report(queue, report);
        if is_only_replica {
            queues.update_queue(queue.group, |state| state.is_counted_here = true);
        }
    }

    /// Makes the next report due at once, because the queue ends.
    pub fn make_report_due(&mut self) {
        self.throttle = ReportThrottle::default();
    }

    /// When to call [`QueueReporter::report_if_due`] again if the queue stays idle.
    pub fn next_check_at_ms(&self) -> Option<u64> {
        self.throttle.next_check_at_ms()
    }

    /// Removes the queue's statistics when this replica's role or leader changes.
    pub fn withdraw_report(&mut self, group: GroupId) {
        self.throttle = ReportThrottle::default();
        if self.last_report.is_some() {
            self.last_report = None;
            self.statistics.queues.lock().remove_queue(group);
        }
    }
}
