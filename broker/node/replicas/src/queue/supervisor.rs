//! Supervises a queue's replica: contains its panics and restarts it.
//!
//! ```text
//!            panic                     its writes are done
//! Running ──────────▶ Stopped, restarts ──────────▶ Running
//!    ▲   panic at the same entry ─▶ Stopped, stays down ─┐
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

use warren_cluster::GroupId;
use warren_cluster::group::{Error, Event};
use warren_cluster::log::writer::Persisted;
use warren_directory::contain::{Panic, contain};
use warren_directory::directory::{Crash, Directory, Inbound, Replica};
use warren_directory::mailbox::MailboxRef;
use warren_directory::metrics::METRICS;
use warren_directory::statistics::{QueueReport, Reporter};
use warren_machines::metadata::Queue;

use super::Deadline;
use super::dormant::Facts;
use super::environment::Environment;
use super::handle::Handle;
use super::replica::{QueueReplica, Waking};

/// A replica that crashes more often than this within [`CRASHES_WITHIN_MS`] stays down, whatever
/// the reasons are.
const CRASHES_MAX: usize = 3;
/// The time window in which a replica's crashes count towards [`CRASHES_MAX`].
const CRASHES_WITHIN_MS: u64 = 60_000;

enum State {
    /// Before [`SupervisedReplica::begin`].
    New(Option<Waking>),
    Running(Box<QueueReplica>),
    /// The replica restarts when [`Inbound::Restart`] with this number arrives. `None`: it stays
    /// down.
    Stopped(Option<u64>),
}

/// A queue replica that is restarted after a panic.
pub struct SupervisedReplica {
    queue: Arc<Queue>,
    handle: Arc<Handle>,
    environment: Arc<Environment>,
    state: State,
    /// The latest crashes, with their times. Empty once an operator has resumed the replica.
    crashes: Vec<(u64, Crash)>,
    /// The number of restarts that were requested so far.
    restarts: u64,
    /// `Some` once the other nodes were told that the replica stays down.
    stays_down: Option<Box<StaysDown>>,
    /// The number of messages that it has got from its handle.
    handled: u64,
    /// When a client or a peer has last needed the replica, and when to check whether it is idle.
    used_ms: u64,
    idle_check_ms: u64,
}

/// Counts in `warren_crashed_replicas`, and reports the replica's last counts, for as long as it
/// exists.
struct StaysDown {
    group: GroupId,
    reporter: Reporter,
    counts: Option<QueueReport>,
}

impl StaysDown {
    fn new(queue: &Arc<Queue>, directory: &Directory, counts: Option<QueueReport>) -> Self {
        METRICS.crashed_replicas.inc();
        let mut reporter = Reporter::new(directory.statistics().clone());
        counts
            .into_iter()
            .for_each(|counts| reporter.offer(queue, counts, queue.replicas().len() == 1));
        Self {
            group: queue.group,
            reporter,
            counts,
        }
    }
}

impl Drop for StaysDown {
    fn drop(&mut self) {
        METRICS.crashed_replicas.dec();
        self.reporter.step_down(self.group);
    }
}

/// Asks the replica to restart, once everything that it had submitted to the log is written.
struct RestartAfterWrites(MailboxRef<Inbound>);

impl Persisted for RestartAfterWrites {
    fn persisted(&self, _: GroupId, number: u64) {
        // The mailbox bound can be ignored: one message per crash, and crashes are few.
        self.0.force_send(Inbound::Restart(number));
    }
}

impl SupervisedReplica {
    pub(super) fn new(
        queue: Arc<Queue>,
        handle: Arc<Handle>,
        environment: Arc<Environment>,
        waking: Option<Waking>,
    ) -> Self {
        Self {
            queue,
            handle,
            environment,
            state: State::New(waking),
            crashes: Vec::new(),
            restarts: 0,
            stays_down: None,
            handled: 0,
            used_ms: 0,
            idle_check_ms: 0,
        }
    }

    pub fn queue(&self) -> &Arc<Queue> {
        &self.queue
    }

    /// Whether [`SupervisedReplica::begin`] waits for the disk.
    pub(super) fn is_unopened(&self) -> bool {
        matches!(self.state, State::New(None))
    }

    /// Opens or wakes the replica, and starts it.
    pub fn begin(&mut self, now_ms: u64) -> Result<(), Error> {
        self.note_use(now_ms);
        let waking = match std::mem::replace(&mut self.state, State::Stopped(None)) {
            State::New(waking) => waking,
            State::Running(_) | State::Stopped(_) => None,
        };
        let environment = &*self.environment;
        let queue = self.queue.clone();
        let kind = match environment.kinds.of(&queue) {
            Ok(kind) => kind,
            Err(reason) => {
                tracing::error!(queue = %queue.resource(), reason, "the queue's replica on this node stays down, and its data stay");
                self.crashes.push((
                    now_ms,
                    Crash {
                        reason,
                        entry: None,
                    },
                ));
                self.stop(false);
                return Ok(());
            }
        };
        let opened = contain(|| match waking {
            Some(waking) => {
                QueueReplica::resume(queue, environment, waking, &Facts::new(environment, now_ms))
            }
            None => QueueReplica::open(queue, kind, environment),
        });
        let (replica, beginning) = match opened {
            Ok(opened) => opened?,
            Err(panic) => {
                self.crashed(&panic, now_ms);
                return Ok(());
            }
        };
        self.state = State::Running(Box::new(replica));
        if self.stays_down.take().is_some() {
            self.environment
                .directory
                .announce_crash(self.queue.group, true, None);
        }
        self.try_run(now_ms, |replica| replica.begin(beginning, now_ms))
            .unwrap_or(Ok(()))
    }

    fn note_use(&mut self, now_ms: u64) {
        self.used_ms = now_ms;
        self.idle_check_ms = now_ms + self.environment.dormancy.idle_ms;
    }

    /// Lets the replica fall dormant if it has been idle for long enough. Must follow
    /// [`Self::wake`]. If it returns true, the actor must stop.
    pub fn fall_dormant(&mut self, now_ms: u64) -> Result<bool, Error> {
        let dormancy = self.environment.dormancy;
        if now_ms < self.idle_check_ms {
            return Ok(false);
        }
        self.idle_check_ms = now_ms + dormancy.idle_ms;
        if self.environment.awake() <= dormancy.awake_max
            && now_ms.abs_diff(self.used_ms) < dormancy.patience_ms
        {
            return Ok(false);
        }
        let mut is_ready = false;
        let prepare = |replica: &mut QueueReplica| {
            replica
                .prepare_dormancy(now_ms + dormancy.idle_ms, now_ms)
                .map(|it| is_ready = it)
        };
        self.try_run(now_ms, prepare).unwrap_or(Ok(()))?;
        let take_apart =
            |changes_seen| match std::mem::replace(&mut self.state, State::Stopped(None)) {
                State::Running(replica) => {
                    contain(|| replica.into_dormant(changes_seen, now_ms)).ok()
                }
                State::New(_) | State::Stopped(_) => None,
            };
        Ok(is_ready
            && self
                .handle
                .fall_dormant(&self.environment, self.handled, take_apart))
    }

    /// Handles one message. Must not be called again after [`Inbound::Stop`] and
    /// [`Inbound::Retire`].
    pub fn handle(&mut self, message: Inbound, now_ms: u64) -> Result<(), Error> {
        self.handled += 1;
        if matches!(
            message,
            Inbound::Batch { .. }
                | Inbound::Raft { .. }
                | Inbound::Resync(_)
                | Inbound::Browse { .. }
        ) {
            self.note_use(now_ms);
        }
        if let Inbound::Placed(queue) | Inbound::Configured(queue) = &message {
            let is_changed = queue.skipped_entries != self.queue.skipped_entries;
            self.queue = queue.clone();
            if is_changed {
                self.skipped_entries_changed()?;
            }
        }
        if matches!(self.state, State::Stopped(_)) {
            return self.handle_stopped(message, now_ms);
        }
        // If the replica crashes while it handles `Stop` or `Retire`, the requested deletion must
        // still happen.
        let last = match &message {
            Inbound::Stop { delete } => Some(Inbound::Stop { delete: *delete }),
            Inbound::Retire(listener) => Some(Inbound::Retire(listener.clone())),
            _ => None,
        };
        match (
            self.try_run(now_ms, |replica| replica.handle(message, now_ms)),
            last,
        ) {
            (Some(Ok(())), None) => {
                self.discard_log_if_due(now_ms);
                Ok(())
            }
            (Some(result), _) => result,
            (None, Some(last)) => self.handle_stopped(last, now_ms),
            (None, None) => Ok(()),
        }
    }

    /// Empties and restarts the replica, if its disk needs the room for a snapshot and its peers
    /// have its entries.
    fn discard_log_if_due(&mut self, now_ms: u64) {
        let is_due = self
            .replica()
            .is_some_and(|replica| replica.core().must_discard_log());
        if is_due && self.run(now_ms, QueueReplica::discard_log).is_some() {
            self.stop(true);
        }
    }

    /// Passes a Raft tick to the replica, if it is running.
    pub fn tick(&mut self, now_ms: u64) -> Result<(), Error> {
        self.try_run(now_ms, |replica| replica.tick(now_ms))
            .unwrap_or(Ok(()))
    }

    /// Whether the replica is running and needs Raft ticks.
    pub fn needs_ticks(&self) -> bool {
        self.replica().is_some_and(QueueReplica::needs_ticks)
    }

    /// When to call [`Self::wake`]: at the state machine's next deadline, and at the next time that
    /// other work is due. `None` if the replica is stopped.
    pub fn next_wake(&mut self, now_ms: u64) -> Option<(Option<Deadline>, Option<u64>)> {
        if self.handle.is_busy()
            && !self
                .replica()
                .is_some_and(|replica| replica.core().is_working())
        {
            self.handle.set_quiet();
        }
        // The clock may have been set back.
        self.idle_check_ms = self
            .idle_check_ms
            .min(now_ms + self.environment.dormancy.idle_ms);
        let (deadline, check_ms) = self
            .run(now_ms, |replica| replica.next_wake(now_ms))?
            .unwrap_or_default();
        Some((
            deadline,
            Some(check_ms.map_or(self.idle_check_ms, |check_ms| {
                check_ms.min(self.idle_check_ms)
            })),
        ))
    }

    /// Tells the replica, if it is running, that its timer has fired: see [`QueueReplica::wake`].
    pub fn wake(&mut self, is_due: bool, now_ms: u64) -> Result<(), Error> {
        self.try_run(now_ms, |replica| replica.wake(is_due, now_ms))
            .unwrap_or(Ok(()))
    }

    /// Gives a stream's filter expressions a turn, if the replica is running.
    pub(super) fn filter(&mut self, now_ms: u64) -> Result<(), Error> {
        self.try_run(now_ms, |replica| replica.filter(now_ms))
            .unwrap_or(Ok(()))
    }

    /// Frees memory that the replica only needs while the queue is active.
    pub fn release_memory(&mut self, now_ms: u64) {
        self.run(now_ms, QueueReplica::release_memory);
    }

    /// The replica, unless it is stopped.
    pub fn replica(&self) -> Option<&QueueReplica> {
        match &self.state {
            State::Running(replica) => Some(replica),
            State::New(_) | State::Stopped(_) => None,
        }
    }

    /// Calls `act` with the replica. Returns `None` if the replica is stopped, or if `act` panics.
    fn run<T>(&mut self, now_ms: u64, act: impl FnOnce(&mut QueueReplica) -> T) -> Option<T> {
        let State::Running(replica) = &mut self.state else {
            return None;
        };
        match contain(|| act(replica)) {
            Ok(result) => Some(result),
            Err(panic) => {
                self.crashed(&panic, now_ms);
                None
            }
        }
    }

    /// Like [`Self::run`], for what may fail to read the log.
    fn try_run(
        &mut self,
        now_ms: u64,
        act: impl FnOnce(&mut QueueReplica) -> Result<(), Error>,
    ) -> Option<Result<(), Error>> {
        self.run(now_ms, |replica| {
            let result = act(replica);
            replica.repair_after(result, now_ms)
        })
    }

    /// The latest crashes, the last one at the end.
    pub fn crashes(&self) -> impl Iterator<Item = &Crash> {
        self.crashes.iter().map(|(_, crash)| crash)
    }

    /// Records a real or simulated panic and stops the replica. It restarts unless it has crashed
    /// too often, or twice at the same entry.
    pub fn crashed(&mut self, panic: &Panic, now_ms: u64) {
        let entry = self.replica().and_then(|replica| replica.core().applying());
        self.crashes
            .retain(|(at_ms, _)| now_ms < at_ms + CRASHES_WITHIN_MS);
        let is_repeated = entry.is_some()
            && self
                .crashes
                .iter()
                .any(|(_, earlier)| earlier.entry == entry);
        let restarts = !is_repeated && self.crashes.len() < CRASHES_MAX;
        let reason = panic.to_string();
        tracing::error!(queue = %self.queue.resource(), entry, %panic, restarts, "the queue's replica on this node has crashed");
        self.crashes.push((now_ms, Crash { reason, entry }));
        self.stop(restarts);
    }

    /// Drops the replica. It starts again once its writes are done, or stays down.
    fn stop(&mut self, restarts: bool) {
        self.restarts += u64::from(restarts);
        let next = State::Stopped(restarts.then_some(self.restarts));
        let mut counts = None;
        if let State::Running(replica) = std::mem::replace(&mut self.state, next)
            && let Err(panic) = contain(|| counts = replica.abandon())
        {
            tracing::error!(queue = %self.queue.resource(), %panic, "a crashed replica could not be cleaned up completely");
        }
        let Environment { directory, io, .. } = &*self.environment;
        if restarts {
            io.after_writes(
                self.queue.group,
                self.restarts,
                Arc::new(RestartAfterWrites(self.handle.clone())),
            );
        } else {
            self.stays_down
                .get_or_insert_with(|| Box::new(StaysDown::new(&self.queue, directory, counts)));
            directory.announce_crash(self.queue.group, false, None);
        }
    }

    /// Handles a change to the list of skipped entries. The replica applies its log again, unless
    /// its snapshot is already past these entries.
    fn skipped_entries_changed(&mut self) -> Result<(), Error> {
        let stored = self.environment.io.stored(self.queue.group)?;
        let snapshot_index = stored.map_or(0, |state| state.snapshot_index);
        if self
            .queue
            .skipped_entries
            .last()
            .is_some_and(|entry| *entry > snapshot_index)
        {
            self.crashes.clear();
            self.stop(true);
        }
        Ok(())
    }

    fn handle_stopped(&mut self, message: Inbound, now_ms: u64) -> Result<(), Error> {
        let Environment { directory, io, .. } = &*self.environment;
        let group = self.queue.group;
        let stays_down = matches!(self.state, State::Stopped(None));
        match message {
            Inbound::Restart(number) => {
                if matches!(self.state, State::Stopped(Some(expected)) if expected == number) {
                    return self.begin(now_ms);
                }
            }
            Inbound::Resume if stays_down => {
                self.crashes.clear();
                self.stop(true);
            }
            Inbound::LeaderQuery { from, .. } | Inbound::Batch { from, .. } if stays_down => {
                directory.announce_crash(group, false, Some(from));
            }
            Inbound::Resync(request) if stays_down => {
                directory.announce_crash(group, false, Some(request.node))
            }
            Inbound::Describe { answer, .. } => {
                let counts = self
                    .stays_down
                    .as_ref()
                    .and_then(|down| down.counts)
                    .unwrap_or_default();
                let description = Replica {
                    group,
                    node: io.node,
                    role: "crashed".to_owned(),
                    crash: self.crashes.last().map(|(_, crash)| crash.clone()),
                    counted_at: counts.raft.map(|raft| raft.applied),
                    lengths: counts.lengths,
                    gauges: counts.gauges,
                    balance: counts.balance,
                    ..Replica::default()
                };
                drop(answer.send(description));
            }
            Inbound::Retire(listener) => io.retire_stored(group, listener)?,
            Inbound::Stop { delete: true } => io.delete_stored(group),
            Inbound::Group(Event::SnapshotStaged { generation, .. }) => {
                io.delete_staged(group, generation)
            }
            // The other messages only matter to a running replica, or report changes that the
            // replica looks up anyway when it restarts.
            _ => {}
        }
        Ok(())
    }
}
