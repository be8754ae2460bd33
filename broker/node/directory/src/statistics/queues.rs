//! Statistics of the queues that this node leads, per queue and in total.
//!
//! A replica without a leader reports too. The totals include it once it is chosen as the queue's
//! stand-in.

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
use super::history::TimeSeries;
use super::metrics::{DeadLettered, Disk, Lengths, Messages, MetricGroup, QueueGauges};
use super::session::Pace;

/// On a node that reports for more queues than this, the dormant ones keep no history. It takes
/// more memory than they do.
const HISTORIES_MAX: usize = 1_000;

/// The statistics that a queue's leader reports, or a replica that has no leader.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct QueueReport {
    /// The queue's message counters since this replica started.
    pub messages: Messages,
    pub lengths: Lengths,
    pub gauges: QueueGauges,
    pub balance: Balance,
    /// Dead letters by reason, since this replica started.
    pub dead_lettered: DeadLettered,
    /// `None` without a dead-letter exchange.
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

/// The counters of the queues' balances, each counted while this node leads its queue. They never
/// decrease.
#[derive(Clone, Copy, Debug, Default)]
pub struct Turnover {
    pub taken_in: u64,
    /// In the order of [`Exit::ALL`].
    pub gone: [u64; Exit::ALL.len()],
}

impl Turnover {
    fn advance(&mut self, old: &Balance, new: &Balance) {
        self.taken_in += new.taken_in.saturating_sub(old.taken_in);
        new.gone.iter().for_each(|(exit, count)| {
            self.gone[exit as usize] += count.saturating_sub(old.gone[exit])
        });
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
    pub(super) vhosts: FxHashMap<VhostName, (TimeSeries<Lengths>, QueueGauges)>,
    /// Those of `queues` that have no leader.
    pub(super) leaderless: FxHashSet<GroupId>,
    /// Those of `queues` that the next sample looks at. No periodic work goes through the others.
    sampled: FxHashSet<GroupId>,
    /// Those of `queues` whose [`Standing`] has changed since it was last asked for, each with what
    /// it was then.
    changed: FxHashMap<GroupId, Standing>,
    pub(super) lengths: TimeSeries<Lengths>,
    pub(super) gauges: QueueGauges,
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

#[derive(Debug)]
pub(super) struct QueueState {
    pub(super) queue: Arc<Queue>,
    /// When this node became the queue's leader.
    pub(super) since_ms: u64,
    pub(super) messages: TimeSeries<Messages>,
    pub(super) lengths: TimeSeries<Lengths>,
    pub(super) last: QueueReport,
    /// Whether this node reports for the queue, as its leader or its stand-in.
    pub(super) is_chosen: bool,
    is_dormant: bool,
}

/// What operators get an event for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Standing {
    is_led: bool,
    is_consumed: bool,
}

/// See [`Statistics::take_queue_changes`].
#[derive(Debug, Default)]
pub struct QueueChanges {
    /// The queues that this node has begun to lead.
    pub taken_over: Vec<GroupId>,
    /// The queues that have lost their last consumer.
    pub abandoned: Vec<GroupId>,
}

impl QueueState {
    fn standing(&self) -> Standing {
        Standing {
            is_led: self.last.leads() && self.queue.is_listed(),
            is_consumed: self.last.gauges.consumers > 0,
        }
    }

    /// What the queue adds to the node's totals.
    fn share(&self) -> (Lengths, QueueGauges) {
        if self.is_chosen && self.queue.is_listed() {
            (self.last.lengths, self.last.gauges)
        } else {
            Default::default()
        }
    }
}

/// Of the hidden queues, only those report whose messages are on their way to clients' queues.
fn reports(queue: &Queue) -> bool {
    !queue.is_hidden() || queue.is_delay() || queue.is_ended()
}

/// The index of the queue's dead-letter strategy in [`Queues::dead_lettered`].
fn strategy(report: &QueueReport) -> usize {
    match report.strategy {
        None => 0,
        Some(DeadLetterStrategy::AtMostOnce) => 1,
        Some(DeadLetterStrategy::AtLeastOnce) => 2,
    }
}

impl Queues {
    pub(super) fn report(&mut self, queue: &Arc<Queue>, report: QueueReport) {
        let state = self.queues.entry(queue.group).or_insert_with(|| {
            // Counts from before this replica became the leader are the baseline, not a change. A
            // transient queue has had no other leader, so its baseline is zero.
            self.changed.insert(queue.group, Standing::default());
            let before = report.raft.map(|_| report).unwrap_or_default();
            Box::new(QueueState {
                queue: queue.clone(),
                since_ms: crate::clock::wall_ms(),
                messages: TimeSeries::starting_at(before.messages),
                lengths: TimeSeries::starting_at(before.lengths),
                last: before,
                is_chosen: false,
                is_dormant: false,
            })
        });
        if report.leads() {
            self.turnover.advance(&state.last.balance, &report.balance);
        } else {
            self.leaderless.insert(queue.group);
        }
        // A message that leaves a delayed exchange is no dead letter to its users.
        if report.leads() && !queue.is_delay() {
            self.messages
                .replace(&state.last.messages, &report.messages);
            self.disk.replace(&state.last.disk, &report.disk);
            self.dead_lettered[queue.kind as usize][strategy(&report)]
                .replace(&state.last.dead_lettered, &report.dead_lettered);
        }
        self.update(queue.group, |state| {
            state.queue = queue.clone();
            state.messages.now = report.messages;
            state.lengths.now = report.lengths;
            state.last = report;
            state.is_dormant = false;
            state.is_chosen |= report.leads();
        });
    }

    /// Changes a queue's state, and the totals with it.
    fn update(&mut self, group: GroupId, change: impl FnOnce(&mut QueueState)) {
        let Some(state) = self.queues.get_mut(&group) else {
            return;
        };
        let old = state.share();
        let standing = state.standing();
        change(state);
        self.sampled.insert(group);
        if state.standing() != standing {
            self.changed.entry(group).or_insert(standing);
        }
        let new = state.share();
        let vhost = self.vhosts.entry(state.queue.vhost.clone()).or_default();
        for (lengths, gauges) in [
            (&mut self.lengths, &mut self.gauges),
            (&mut vhost.0, &mut vhost.1),
        ] {
            lengths.now.replace(&old.0, &new.0);
            gauges.replace(&old.1, &new.1);
        }
    }

    fn forget(&mut self, group: GroupId) {
        self.update(group, |state| state.is_chosen = false);
        self.queues.remove(&group);
        self.leaderless.remove(&group);
        self.sampled.remove(&group);
        self.changed.remove(&group);
    }

    pub(super) fn sample(&mut self, tick: u64, catalog: &Catalog) {
        self.lengths.sample(tick);
        let are_many = self.queues.len() > HISTORIES_MAX;
        self.sampled.retain(|group| {
            let Some(queue) = self.queues.get_mut(group) else {
                return false;
            };
            let is_brief = are_many && queue.is_dormant;
            queue.messages.sample_as(tick, is_brief);
            queue.lengths.sample_as(tick, is_brief);
            !is_brief
        });
        self.vhosts.retain(|name, (lengths, _)| {
            lengths.sample(tick);
            catalog.vhost(name).is_some()
        });
    }
}

impl Statistics {
    /// What has changed since the last call.
    pub fn take_queue_changes(&self) -> QueueChanges {
        let mut queues = self.queues();
        let mut changes = QueueChanges::default();
        for (group, before) in std::mem::take(&mut queues.changed) {
            let now = queues
                .queues
                .get(&group)
                .map_or(before, |state| state.standing());
            changes
                .taken_over
                .extend((now.is_led && !before.is_led).then_some(group));
            changes
                .abandoned
                .extend((before.is_consumed && !now.is_consumed).then_some(group));
        }
        changes
    }

    /// The queues whose replica on this node has reported that it has no leader.
    pub fn leaderless(&self) -> Vec<GroupId> {
        self.queues().leaderless.iter().copied().collect()
    }

    /// Makes this node report for a dormant queue, or with `None` no longer.
    pub fn list_dormant(&self, queue: &Arc<Queue>, report: Option<QueueReport>) {
        let mut queues = self.queues();
        queues.forget(queue.group);
        if let Some(report) = report.filter(|_| reports(queue)) {
            queues.report(queue, report);
            queues.leaderless.remove(&queue.group);
            queues.update(queue.group, |state| {
                (state.is_chosen, state.is_dormant) = (true, true)
            });
        }
    }

    /// Notes that a queue is dormant, and its latest metadata.
    pub fn note_dormant(&self, queue: &Arc<Queue>) {
        self.queues().update(queue.group, |state| {
            (state.queue, state.is_dormant) = (queue.clone(), true)
        });
    }

    /// Counts the creation of a queue. Called by the node of its first leader.
    pub fn queue_created(&self, queue: &Queue) {
        self.clients().all.churn.now.queue_created += u64::from(queue.is_listed());
    }

    /// Counts the deletion of a queue if this node leads it, and removes its statistics.
    pub fn queue_deleted(&self, queue: &Queue) {
        let last = self
            .queues()
            .queues
            .get(&queue.group)
            .map(|state| state.last);
        if let Some(last) = last.filter(QueueReport::leads) {
            self.clients().all.churn.now.queue_deleted +=
                u64::from(!queue.is_delay() && !queue.is_inbox());
            // The metadata can remove a queue without a word to its machine.
            self.queues().turnover.gone[Exit::Deleted as usize] += last.lengths.messages;
        }
        self.queues().forget(queue.group);
    }

    /// Says whether this node's replica is the stand-in of a queue, unless that has got a leader
    /// meanwhile.
    pub fn choose(&self, group: GroupId, is_chosen: bool) {
        self.queues().update(group, |state| {
            state.is_chosen = is_chosen || state.last.leads()
        });
    }
}

/// Reports a queue's statistics while its replica is the leader, or has none.
pub struct Reporter {
    statistics: Arc<Statistics>,
    pace: Pace,
    last: Option<QueueReport>,
}

impl Reporter {
    pub fn new(statistics: Arc<Statistics>) -> Self {
        Self {
            statistics,
            pace: Pace::default(),
            last: None,
        }
    }

    /// Reports the statistics if a report is due and they have changed. The leader calls this after
    /// any activity.
    #[inline]
    pub fn note(&mut self, queue: &Arc<Queue>, now_ms: u64, report: impl FnOnce() -> QueueReport) {
        if self.pace.is_due(now_ms) && reports(queue) {
            let report = report();
            if self.last.as_ref() != Some(&report) || queue.is_ended() {
                self.last = Some(report);
                self.statistics.queues().report(queue, report);
            }
        }
    }

    /// Reports what a replica without a leader knows. If it `is_alone`, no other one can be a
    /// better stand-in.
    pub fn offer(&mut self, queue: &Arc<Queue>, mut report: QueueReport, is_alone: bool) {
        report.gauges.stand_ins = 1;
        if reports(queue) && (self.last.replace(report) != Some(report) || queue.is_ended()) {
            let mut queues = self.statistics.queues();
            queues.report(queue, report);
            queues.update(queue.group, |state| state.is_chosen |= is_alone);
        }
    }

    /// Makes the next report due at once, because the queue ends.
    pub fn hurry(&mut self) {
        self.pace = Pace::default();
    }

    /// When to call [`Reporter::note`] again if the queue stays idle.
    pub fn next_check_ms(&self) -> Option<u64> {
        self.pace.next_check_ms()
    }

    /// Removes the queue's statistics when this replica's role or leader changes.
    pub fn step_down(&mut self, group: GroupId) {
        self.pace = Pace::default();
        if self.last.take().is_some() {
            self.statistics.queues().forget(group);
        }
    }
}
