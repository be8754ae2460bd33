//! Supervises a queue's replica: contains its panics and restarts it.
//!
//! ```text
//!            panic               its writes are done
//! Running ──────────▶ Restarting ──────────▶ Running
//!    ▲        panic at the same entry ─▶ Down ───────────┐
//!    └────── an operator resumes it, or skips the entry ─┘
//! ```
//!
//! After a panic, the replica may be half-changed. It is dropped and opened again from its log, as
//! after a restart of the node. All replicas apply the same entries, so an entry on which the state
//! machine panics stops every replica of the queue, and nothing else. Sessions are told, and the
//! operator can inspect the queue, skip the entry or delete the queue.
//!
//! The supervisor also decides when an idle replica falls dormant: see `handle.rs`.
//!
//! A replica that has discarded its log, to make room for a snapshot, is restarted in the same way.
//!
//! A replica repairs records that it cannot read. Other storage errors stop or restart the node.

use std::sync::Arc;

use warren_cluster::group::{Error, Event};
use warren_cluster::log::writer::PersistedListener;
use warren_cluster::{GroupId, NodeId};
use warren_directory::contain::{Panic, catch_panic};
use warren_directory::directory::{Crash, Directory, Inbound, Replica};
use warren_directory::mailbox::MailboxRef;
use warren_directory::metrics::METRICS;
use warren_directory::statistics::{QueueReport, QueueReporter};
use warren_machines::metadata::Queue;

use super::NextWake;
use super::dormant::ClusterFacts;
use super::environment::Environment;
use super::handle::ReplicaHandle;
use super::replica::{QueueReplica, WakeUpState};
use super::schedule::earliest;

/// A replica that crashes more often than this within [`CRASH_WINDOW_MS`] stays down, whatever
/// the reasons are.
const CRASHES_MAX: usize = 3;
/// The time window in which a replica's crashes count towards [`CRASHES_MAX`].
const CRASH_WINDOW_MS: u64 = 60_000;

/// Whether a replica's actor goes on or stops, after it has handled a message or a timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ActorFlow {
    /// The actor goes on serving its mailbox.
    Continue,
    /// The replica has fallen dormant or has ended, so the actor must stop.
    Stop,
}

enum State {
    /// [`SupervisedReplica::start`] has not been called yet. That call wakes the dormant replica in
    /// the [`WakeUpState`], or opens the replica from the store if there is none.
    NotStarted(Option<WakeUpState>),
    Running(Box<QueueReplica>),
    /// The replica is stopped, and restarts when [`Inbound::Restart`] with this number arrives.
    Restarting(u64),
    /// The replica is stopped, and stays down until an operator acts.
    Down,
}

/// What becomes of a replica that is stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AfterStop {
    Restart,
    StayDown,
}

/// A queue replica that is restarted after a panic.
pub struct SupervisedReplica {
    queue: Arc<Queue>,
    handle: Arc<ReplicaHandle>,
    environment: Arc<Environment>,
    state: State,
    /// The latest crashes, with their times. Empty once an operator has resumed the replica.
    recent_crashes: Vec<(u64, Crash)>,
    /// The number of restarts that were requested so far.
    restart_count: u64,
    /// `Some` once the other nodes were told that the replica stays down.
    down_report: Option<Box<DownReplicaReport>>,
    /// The number of messages that the replica has received from its [`ReplicaHandle`].
    handled_count: u64,
    /// When a client or a peer has last needed the replica.
    last_used_at_ms: u64,
    /// When to check next whether the replica can fall dormant.
    next_idle_check_at_ms: u64,
}

/// Shows operators that a crashed replica stays down. For as long as this value exists, the replica
/// counts in `warren_crashed_replicas`, and its last message counts are reported.
struct DownReplicaReport {
    group: GroupId,
    reporter: QueueReporter,
    last_counts: Option<QueueReport>,
}

impl DownReplicaReport {
    fn new(queue: &Arc<Queue>, directory: &Directory, last_counts: Option<QueueReport>) -> Self {
        METRICS.crashed_replicas.inc();
        let mut reporter = QueueReporter::new(directory.statistics().clone());
        if let Some(counts) = last_counts {
            let is_only_replica = queue.replicas().len() == 1;
            reporter.report_without_leader(queue, counts, is_only_replica);
        }
        Self {
            group: queue.group,
            reporter,
            last_counts,
        }
    }
}

impl Drop for DownReplicaReport {
    fn drop(&mut self) {
        METRICS.crashed_replicas.dec();
        self.reporter.withdraw_report(self.group);
    }
}

/// Asks the replica to restart, once everything that it had submitted to the log is written.
struct RestartAfterWrites(MailboxRef<Inbound>);

impl PersistedListener for RestartAfterWrites {
    fn on_persisted(&self, _: GroupId, number: u64) {
        // The mailbox bound can be ignored: one message per crash, and crashes are few.
        self.0.force_send(Inbound::Restart(number));
    }
}

impl SupervisedReplica {
    pub(super) fn new(
        queue: Arc<Queue>,
        handle: Arc<ReplicaHandle>,
        environment: Arc<Environment>,
        waking: Option<WakeUpState>,
    ) -> Self {
        Self {
            queue,
            handle,
            environment,
            state: State::NotStarted(waking),
            recent_crashes: Vec::new(),
            restart_count: 0,
            down_report: None,
            handled_count: 0,
            last_used_at_ms: 0,
            next_idle_check_at_ms: 0,
        }
    }

    /// The queue's latest metadata.
    pub fn queue(&self) -> &Arc<Queue> {
        &self.queue
    }

    /// Whether [`SupervisedReplica::start`] has to open the replica, which waits for the disk.
    pub(super) fn is_unopened(&self) -> bool {
        matches!(self.state, State::NotStarted(None))
    }

    /// Opens or wakes the replica, and starts it.
    ///
    /// # Errors
    ///
    /// Fails on a storage error that no repair can mend.
    pub fn start(&mut self, now_ms: u64) -> Result<(), Error> {
        self.record_use(now_ms);
        let waking = match std::mem::replace(&mut self.state, State::Down) {
            State::NotStarted(waking) => waking,
            State::Running(_) | State::Restarting(_) | State::Down => None,
        };

        let environment = &*self.environment;
        let queue = self.queue.clone();
        let kind = match environment.machine_kinds.for_queue(&queue) {
            Ok(kind) => kind,
            Err(error) => {
                let reason = error.to_string();
                tracing::error!(
                    queue = %queue.resource(),
                    reason,
                    "the queue's replica on this node stays down, and its data stay"
                );
                let entry = None;
                self.recent_crashes.push((now_ms, Crash { reason, entry }));
                self.stop(AfterStop::StayDown);
                return Ok(());
            }
        };

        let opened = catch_panic(|| match waking {
            Some(waking) => {
                let facts = ClusterFacts::new(environment, now_ms);
                QueueReplica::from_dormant(queue, environment, waking, &facts)
            }
            None => QueueReplica::open(queue, kind, environment),
        });
        let (replica, beginning) = match opened {
            Ok(opened) => opened?,
            Err(panic) => {
                self.on_crash(&panic, now_ms);
                return Ok(());
            }
        };

        self.state = State::Running(Box::new(replica));
        if self.down_report.is_some() {
            self.down_report = None;
            let has_resumed = true;
            let directory = &self.environment.directory;
            directory.announce_crash(self.queue.group, has_resumed, None);
        }
        self.run_step(now_ms, |replica| replica.start(beginning, now_ms))
    }

    /// Records that a client or a peer needs the replica, which postpones its dormancy.
    fn record_use(&mut self, now_ms: u64) {
        self.last_used_at_ms = now_ms;
        self.next_idle_check_at_ms = now_ms + self.environment.dormancy.short_idle_timeout_ms;
    }

    /// Makes the replica dormant, which ends its actor, if it has been idle for long enough. Must
    /// be called after each [`Self::on_timer`].
    ///
    /// # Errors
    ///
    /// Fails on a storage error that no repair can mend.
    pub fn become_dormant_if_idle(&mut self, now_ms: u64) -> Result<ActorFlow, Error> {
        let dormancy = self.environment.dormancy;
        if now_ms < self.next_idle_check_at_ms {
            return Ok(ActorFlow::Continue);
        }
        self.next_idle_check_at_ms = now_ms + dormancy.short_idle_timeout_ms;

        let are_few_awake = self.environment.awake_count() <= dormancy.awake_count_threshold;
        if are_few_awake && now_ms.abs_diff(self.last_used_at_ms) < dormancy.long_idle_timeout_ms {
            return Ok(ActorFlow::Continue);
        }

        let mut is_ready = false;
        self.run_step(now_ms, |replica| {
            is_ready = replica.prepare_dormancy(now_ms + dormancy.short_idle_timeout_ms, now_ms)?;
            Ok(())
        })?;
        if !is_ready {
            return Ok(ActorFlow::Continue);
        }

        let make_record = |changes_seen| {
            let State::Running(replica) = std::mem::replace(&mut self.state, State::Down) else {
                return None;
            };
            catch_panic(|| replica.into_dormant(changes_seen, now_ms)).ok()
        };
        let handle = &self.handle;
        let is_dormant =
            handle.try_become_dormant(&self.environment, self.handled_count, make_record);
        Ok(if is_dormant {
            ActorFlow::Stop
        } else {
            ActorFlow::Continue
        })
    }

    /// Handles one message. Must not be called again after [`Inbound::Stop`] and
    /// [`Inbound::Retire`].
    ///
    /// # Errors
    ///
    /// Fails on a storage error that no repair can mend.
    pub fn handle(&mut self, message: Inbound, now_ms: u64) -> Result<(), Error> {
        self.handled_count += 1;
        match &message {
            Inbound::Batch { .. }
            | Inbound::Raft { .. }
            | Inbound::Resync(_)
            | Inbound::Browse { .. } => self.record_use(now_ms),
            Inbound::PlacementChanged(queue) | Inbound::SettingsChanged(queue) => {
                let skips_other_entries = queue.skipped_entries != self.queue.skipped_entries;
                self.queue = queue.clone();
                if skips_other_entries {
                    self.on_skipped_entries_changed()?;
                }
            }
            _ => {}
        }
        if matches!(self.state, State::Restarting(_) | State::Down) {
            return self.handle_while_stopped(message, now_ms);
        }

        // If the replica crashes while it handles `Stop` or `Retire`, the requested deletion must
        // still happen. So a copy of these is kept.
        let end_request = match &message {
            Inbound::Stop { delete } => Some(Inbound::Stop { delete: *delete }),
            Inbound::Retire(listener) => Some(Inbound::Retire(listener.clone())),
            _ => None,
        };
        let outcome = self.try_run_step(now_ms, |replica| replica.handle(message, now_ms));
        let Some(result) = outcome else {
            return match end_request {
                Some(request) => self.handle_while_stopped(request, now_ms),
                None => Ok(()),
            };
        };

        result?;
        if end_request.is_none() {
            self.discard_log_if_due(now_ms);
        }
        Ok(())
    }

    /// Deletes the replica's log and restarts the replica, if its disk needs the room for a
    /// snapshot and its peers have its entries.
    fn discard_log_if_due(&mut self, now_ms: u64) {
        let is_due = self
            .replica()
            .is_some_and(|replica| replica.core().must_discard_log());
        if !is_due {
            return;
        }
        // After a panic the replica is stopped already.
        let outcome = self.with_replica(now_ms, QueueReplica::discard_log);
        if outcome.is_some() {
            self.stop(AfterStop::Restart);
        }
    }

    /// Passes a Raft tick to the replica, if it is running.
    ///
    /// # Errors
    ///
    /// Fails on a storage error that no repair can mend.
    pub fn tick(&mut self, now_ms: u64) -> Result<(), Error> {
        self.run_step(now_ms, |replica| replica.tick(now_ms))
    }

    /// Whether the replica is running and needs Raft ticks.
    pub fn needs_ticks(&self) -> bool {
        self.replica().is_some_and(QueueReplica::needs_ticks)
    }

    /// When to call [`Self::on_timer`]: at the state machine's next deadline, and when other work
    /// or the next check for idleness is due. `None` if the replica is stopped.
    pub fn next_wake(&mut self, now_ms: u64) -> Option<NextWake> {
        if self.handle.is_busy() && !self.is_replicating() {
            self.handle.clear_busy();
        }

        // Limit the wait for the next idleness check, in case the clock was set back.
        let latest_check_ms = now_ms + self.environment.dormancy.short_idle_timeout_ms;
        self.next_idle_check_at_ms = self.next_idle_check_at_ms.min(latest_check_ms);

        let mut next_wake = self.with_replica(now_ms, |replica| replica.next_wake(now_ms))?;
        next_wake.other_work_at_ms =
            earliest([next_wake.other_work_at_ms, Some(self.next_idle_check_at_ms)]);
        Some(next_wake)
    }

    /// Whether the replica is running, and its Raft group has work.
    fn is_replicating(&self) -> bool {
        self.replica()
            .is_some_and(|replica| replica.core().has_unfinished_work())
    }

    /// Tells the replica, if it is running, that its timer has fired. `needs_entry` says whether
    /// the machine's deadline has passed and no log entry was requested for it yet.
    ///
    /// # Errors
    ///
    /// Fails on a storage error that no repair can mend.
    pub fn on_timer(&mut self, needs_entry: bool, now_ms: u64) -> Result<(), Error> {
        self.run_step(now_ms, |replica| replica.on_timer(needs_entry, now_ms))
    }

    /// Lets a stream's consumers evaluate their filter expressions for one time slice, if the
    /// replica is running.
    pub(super) fn run_filters(&mut self, now_ms: u64) -> Result<(), Error> {
        self.run_step(now_ms, |replica| replica.run_filters(now_ms))
    }

    /// Frees memory that the replica only needs while the queue is active.
    pub fn release_memory(&mut self, now_ms: u64) {
        self.with_replica(now_ms, QueueReplica::release_memory);
    }

    /// The replica, if it is running.
    pub fn replica(&self) -> Option<&QueueReplica> {
        match &self.state {
            State::Running(replica) => Some(replica),
            State::NotStarted(_) | State::Restarting(_) | State::Down => None,
        }
    }

    /// Calls `act` with the replica. Returns `None` if the replica is not running, or if `act`
    /// panics, which stops the replica.
    fn with_replica<T>(
        &mut self,
        now_ms: u64,
        act: impl FnOnce(&mut QueueReplica) -> T,
    ) -> Option<T> {
        let State::Running(replica) = &mut self.state else {
            return None;
        };
        match catch_panic(|| act(replica)) {
            Ok(result) => Some(result),
            Err(panic) => {
                self.on_crash(&panic, now_ms);
                None
            }
        }
    }

    /// Calls `step` with the replica, and begins a repair if it fails to read the log. Returns
    /// `None` if the replica is not running, or if `step` panics, which stops the replica.
    fn try_run_step(
        &mut self,
        now_ms: u64,
        step: impl FnOnce(&mut QueueReplica) -> Result<(), Error>,
    ) -> Option<Result<(), Error>> {
        self.with_replica(now_ms, |replica| {
            let result = step(replica);
            replica.repair_on_read_error(result, now_ms)
        })
    }

    /// Calls `step` with the replica if it is running, and begins a repair if it fails to read the
    /// log. A panic stops the replica, and is no error for the caller.
    fn run_step(
        &mut self,
        now_ms: u64,
        step: impl FnOnce(&mut QueueReplica) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.try_run_step(now_ms, step).unwrap_or(Ok(()))
    }

    /// The replica's recent crashes, the oldest first.
    pub fn crashes(&self) -> impl Iterator<Item = &Crash> {
        self.recent_crashes.iter().map(|(_, crash)| crash)
    }

    /// Records a real or simulated panic and stops the replica. It restarts unless it has crashed
    /// too often, or twice at the same entry.
    pub fn on_crash(&mut self, panic: &Panic, now_ms: u64) {
        let entry = self
            .replica()
            .and_then(|replica| replica.core().applying_index());
        self.recent_crashes
            .retain(|(at_ms, _)| now_ms < at_ms + CRASH_WINDOW_MS);
        let is_repeated = entry.is_some() && self.crashes().any(|earlier| earlier.entry == entry);
        let restarts = !is_repeated && self.recent_crashes.len() < CRASHES_MAX;

        let reason = panic.to_string();
        tracing::error!(
            queue = %self.queue.resource(),
            entry,
            %panic,
            restarts,
            "the queue's replica on this node has crashed"
        );
        self.recent_crashes.push((now_ms, Crash { reason, entry }));
        self.stop(if restarts {
            AfterStop::Restart
        } else {
            AfterStop::StayDown
        });
    }

    /// Drops the replica. It either starts again once its writes are done, or stays down.
    fn stop(&mut self, after_stop: AfterStop) {
        let next_state = match after_stop {
            AfterStop::Restart => {
                self.restart_count += 1;
                State::Restarting(self.restart_count)
            }
            AfterStop::StayDown => State::Down,
        };

        let mut last_counts = None;
        if let State::Running(replica) = std::mem::replace(&mut self.state, next_state) {
            match catch_panic(|| replica.clean_up_after_crash()) {
                Ok(counts) => last_counts = counts,
                Err(panic) => tracing::error!(
                    queue = %self.queue.resource(),
                    %panic,
                    "a crashed replica could not be cleaned up completely"
                ),
            }
        }

        let Environment { directory, io, .. } = &*self.environment;
        match after_stop {
            AfterStop::Restart => {
                let listener = Arc::new(RestartAfterWrites(self.handle.clone()));
                io.notify_after_pending_writes(self.queue.group, self.restart_count, listener);
            }
            AfterStop::StayDown => {
                if self.down_report.is_none() {
                    let stays_down = DownReplicaReport::new(&self.queue, directory, last_counts);
                    self.down_report = Some(Box::new(stays_down));
                }
                directory.forget_leader(self.queue.group);
                self.announce_down(None);
            }
        }
    }

    /// Tells `node`, or all nodes if it is `None`, that this replica stays down.
    fn announce_down(&self, node: Option<NodeId>) {
        let has_resumed = false;
        let directory = &self.environment.directory;
        directory.announce_crash(self.queue.group, has_resumed, node);
    }

    /// Handles a change to the list of log entries that an operator has ordered to skip. Restarts
    /// the replica so that it applies its log again, unless its snapshot is already past those
    /// entries.
    fn on_skipped_entries_changed(&mut self) -> Result<(), Error> {
        let stored = self.environment.io.stored_replica_state(self.queue.group)?;
        let snapshot_index = stored.map_or(0, |state| state.snapshot_index);
        let last_skipped = self.queue.skipped_entries.last();
        if last_skipped.is_some_and(|index| *index > snapshot_index) {
            self.recent_crashes.clear();
            self.stop(AfterStop::Restart);
        }
        Ok(())
    }

    /// Handles a message while the replica is restarting or stays down.
    fn handle_while_stopped(&mut self, message: Inbound, now_ms: u64) -> Result<(), Error> {
        let io = &self.environment.io;
        let group = self.queue.group;
        let stays_down = matches!(self.state, State::Down);
        match message {
            Inbound::Restart(number) => {
                if matches!(self.state, State::Restarting(expected) if expected == number) {
                    return self.start(now_ms);
                }
            }
            Inbound::ResumeAfterCrash if stays_down => {
                self.recent_crashes.clear();
                self.stop(AfterStop::Restart);
            }
            Inbound::LeaderQuery { from, .. } | Inbound::Batch { from, .. } if stays_down => {
                self.announce_down(Some(from));
            }
            Inbound::Resync(request) if stays_down => {
                self.announce_down(Some(NodeId(request.node)))
            }
            Inbound::Describe { answer, .. } => {
                let _ = answer.send(self.describe_stopped());
            }
            Inbound::Retire(listener) => io.retire_stored_replica(group, listener)?,
            Inbound::Stop { delete: true } => io.delete_stored_group(group),
            Inbound::Group(Event::SnapshotStaged { log_generation, .. }) => {
                io.delete_staged_snapshot(group, log_generation);
            }
            // The other messages only matter to a running replica, or report changes that the
            // replica looks up anyway when it restarts.
            _ => {}
        }
        Ok(())
    }

    /// Describes a stopped replica for operators, with its last crash and its last counts.
    fn describe_stopped(&self) -> Replica {
        let last_counts = self.down_report.as_ref().and_then(|down| down.last_counts);
        let counts = last_counts.unwrap_or_default();
        Replica {
            group: self.queue.group,
            node: self.environment.io.node,
            role: "crashed".to_owned(),
            crash: self.recent_crashes.last().map(|(_, crash)| crash.clone()),
            counted_at: counts.raft_status.map(|raft| raft.applied_index),
            lengths: counts.lengths,
            gauges: counts.gauges,
            balance: counts.balance,
            ..Replica::default()
        }
    }
}
