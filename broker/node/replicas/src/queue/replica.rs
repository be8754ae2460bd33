//! One replica of a durable queue: connects its Raft group, the state machine and the queue's
//! sessions.
//!
//! The leader collects all waiting commands into one log entry while earlier entries are being
//! committed. It performs the machine's effects and sends replies and deliveries to sessions on all
//! nodes. A follower applies entries, and reads a stream for the sessions of its own node.
//!
//! A *session* is a client's life in the broker, and sends its commands in *batches*. A *resync* is
//! a session's request to repeat deliveries that it has missed. The *driver* does the work that is
//! special to a kind of queue, such as reading a stream. A *preview* is a leader's copy of the
//! state machine that applies commands before they are committed. *Dead letters* are dead-lettered
//! messages that the queue keeps until their target queues have them.
//!
//! It uses no actor and no clock: its shell, `actor.rs`, passes in messages and the time.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use tokio::sync::oneshot;
use warren_cluster::group::shell::{GroupShell, NodeIo, ShellOutput};
use warren_cluster::group::{
    ACTIVE_AFTER_READ_TICKS, Error, Event, GroupCore, Role, SLICES_PER_READ_MAX,
};
use warren_cluster::{GroupId, NodeId};
use warren_directory::budget::NodeMemory;
use warren_directory::directory::{Directory, Inbound, LeaderEpoch, leader_announcement};
use warren_directory::metadata::MetadataClient;
use warren_directory::metrics::METRICS;
use warren_directory::statistics::{QueueReport, QueueReporter};
use warren_machines::base::{AnyMachine, Effect, LogRef, Losses, MessageMachine, RepeatCause};
use warren_machines::metadata::{Outcome, Queue};
use warren_machines::queue::PreviewMachine;
use warren_proto::group::Digest;
use warren_proto::node::{Digests, ReplicaStatus, node_message::Kind};
use warren_proto::queue;
use warren_proto::record::{self, Command, decode_batches, encode_system_batch};

use self::backup::BackupProgress;
pub(super) use self::lifecycle::{DormantExtras, WakeUpState};
use self::log_reader::LogReader;
use self::operator_requests::WaitingOperatorRequest;
use self::propose::NextProposal;
use self::reads::ReadAnswer;
use self::reclaim::ReclaimTimer;
pub use self::reclaim::UNCOMPACTED_IDLE_LOG_BYTES_MAX;
use super::affinity::{LeaderAffinity, SingleNodeStreak};
use super::credit::CreditTracker;
use super::dead_letters::{DeadLetterPublisher, MessageSource as _};
use super::deletion::DeletionProgress;
use super::demand::DemandWatchers;
use super::outbox::Outbox;
use super::pending::PendingBatches;
use super::placement::{PlacementPlan, TransferReason};
use super::report::HeadCaches;
use super::schedule::earliest;
use super::tail::LiveTail;
use super::unreachable::UnreachableNodes;
use super::utilisation::Utilisation;
use super::workers_first::WorkerActivity;
use super::{Deadline, Driver, NextWake};

mod backup;
mod damage;
mod describe;
pub(super) mod early;
mod lifecycle;
mod log_reader;
mod members;
mod operator_requests;
mod propose;
mod reads;
mod reclaim;
mod sessions;

/// How many sessions' requests to repeat missed deliveries (resyncs) are kept until this replica
/// can answer them as the leader. A session repeats a request that is not answered.
const PENDING_RESYNCS_MAX: usize = 4_096;

/// One replica of a durable queue.
pub struct QueueReplica {
    queue: Arc<Queue>,
    directory: Arc<Directory>,
    metadata: MetadataClient,
    io: NodeIo,
    /// The Raft group, with the state machine in it.
    shell: GroupShell<AnyMachine>,
    /// The outputs of the last poll of the Raft group, until the replica has handled them.
    raft_outputs: Vec<ShellOutput<Effect>>,
    outbox: Outbox,
    dead_letters: DeadLetterPublisher,
    pending_batches: PendingBatches,
    credit: CreditTracker,
    driver: Box<dyn Driver>,
    /// Creates the driver for a new term or role.
    new_driver: fn() -> Box<dyn Driver>,
    /// How many of the [`ACTIVE_AFTER_READ_TICKS`] are left since a session of this node last read
    /// from this replica. Until they have passed, the replica stays active and keeps its caches.
    /// The group itself counts such ticks only for a leader.
    local_read_ticks_left: u32,
    /// Sessions' requests to repeat missed deliveries, which wait until this replica is the leader.
    pending_resyncs: Vec<queue::Resync>,
    role: Role,
    term: u64,
    /// The version of the settings that this leader has last proposed.
    proposed_settings_version: u64,
    next_proposal: NextProposal,
    worker_activity: WorkerActivity,
    /// A copy of the machine that runs ahead of the commit, if the driver keeps one.
    preview_machine: Option<Box<PreviewMachine>>,
    /// Whether a leader transfer is about to begin.
    is_transfer_imminent: bool,
    /// The answers to reads that wait until a majority has confirmed that this replica still leads,
    /// in the order of those confirmations.
    read_answers: VecDeque<ReadAnswer>,
    placement_plan: PlacementPlan,
    /// When the leader moves to the node of its clients. `None` if it never does.
    leader_affinity: Option<LeaderAffinity>,
    single_node_streak: SingleNodeStreak,
    /// When to check again whether the sessions still exist, ascending.
    session_check_deadlines_ms: Vec<u64>,
    unreachable_nodes: UnreachableNodes,
    /// The queue's loss counters from before this leader proposed to drop lost messages. `None` if
    /// no such proposal is waiting to be applied.
    loss_counts_before_removal: Option<Losses>,
    /// The start of the salvage whose end this replica has proposed in its time as the leader.
    reported_salvage_index: Option<u64>,
    /// The running read of the metadata, without which a repair gives nothing up.
    metadata_read_for_repair: Option<oneshot::Receiver<Outcome>>,
    /// The log entries that this leader has found partly lost, each with its lost byte ranges.
    partly_lost_entries: BTreeMap<u64, Vec<std::ops::Range<usize>>>,
    /// Whether this is the only replica, its store may have lost log entries, and the state machine
    /// has not been told yet.
    has_unreported_log_loss: bool,
    reclaim_timer: ReclaimTimer,
    /// The consumer utilisation, measured while this replica leads.
    utilisation: Utilisation,
    statistics_reporter: QueueReporter,
    /// Since when this replica has known no working leader.
    leaderless_since_ms: Option<u64>,
    /// Whether this replica has applied all entries that it has from other leaders. Those leaders
    /// may have confirmed any of them to a publisher.
    is_caught_up: bool,
    /// The cached times of the head messages; `None` if statistics reports leave them out.
    head_caches: Option<HeadCaches>,
    live_tail: LiveTail,
    /// The backups that this leader serves, by their ids.
    backups: BTreeMap<u64, BackupProgress>,
    demand_watchers: DemandWatchers,
    deletion: DeletionProgress,
    /// The operators' requests, such as browsing, that wait for the disk, an election or a commit.
    waiting_operator_requests: Vec<WaitingOperatorRequest>,
    /// Operators' requests wait until this leader has applied the entry at this index. That entry
    /// holds the consumers' acknowledgements that arrived before the requests.
    operator_requests_barrier_index: u64,
}

impl QueueReplica {
    /// Handles one message. Must not be called again after [`Inbound::Stop`].
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be read or written.
    pub fn handle(&mut self, message: Inbound, now_ms: u64) -> Result<(), Error> {
        match message {
            Inbound::Group(Event::EntriesFetched) => return self.on_entries_fetched(now_ms),
            Inbound::Group(Event::PeerUp(node)) => self.on_peer_up(node, now_ms),
            Inbound::Group(Event::PeerDown(node)) => {
                self.shell.handle(Event::PeerDown(node));
                self.unreachable_nodes.insert(node, now_ms);
            }
            Inbound::Group(event) => self.shell.handle(event),
            Inbound::PlacementChanged(queue) => self.on_placed(queue, now_ms),
            Inbound::ReplicaQuery(from) => {
                let status = ReplicaStatus {
                    group: self.group().get(),
                    placement_epoch: self.queue.placement_epoch(),
                };
                self.directory
                    .send_node_message(from, Kind::ReplicaStatus(status));
            }
            Inbound::ReplicaStatus {
                node,
                placement_epoch,
            } => self.on_replica_status(node, placement_epoch, now_ms),
            Inbound::DrainChanged(_) => {
                self.shell.handle(self.directory.sick_nodes_event());
                self.schedule_placement_check(TransferReason::Requested, now_ms);
            }
            // `NodeLeaving` is only for the metadata group, `Restart` and `ResumeAfterCrash` only
            // for crashed replicas.
            Inbound::NodeLeaving(_) | Inbound::Restart(_) | Inbound::ResumeAfterCrash => {
                return Ok(());
            }
            Inbound::Retire(listener) => {
                self.dead_letters.end_session();
                self.statistics_reporter.withdraw_report(self.queue.group);
                self.shell.retire(listener);
                return Ok(());
            }
            Inbound::Raft { bytes, .. } => self.shell.handle(Event::Message(bytes)),
            Inbound::Batch { from, bytes, .. } => self.on_batches(from, bytes, now_ms),
            Inbound::Resync(request) if !request.local.is_empty() => {
                self.local_read_ticks_left = ACTIVE_AFTER_READ_TICKS;
                self.driver.on_local_read_request(&request, now_ms);
            }
            Inbound::Resync(request) => {
                self.move_leader_to_clients_if_due(request.session(), now_ms);
                self.on_resync(request)?;
            }
            Inbound::IncarnationEnded { node, incarnation } => {
                // Only the leader ends sessions. A replica that leads later finds the ended ones in
                // `check_session_liveness`.
                if self.role == Role::Leader {
                    self.end_sessions_of(node, incarnation);
                }
            }
            Inbound::PeerLinkReset(node) => self.on_peer_link_reset(node, now_ms)?,
            Inbound::PeerLinkWritable(node) => self.outbox.on_peer_link_writable(node),
            Inbound::LeaderQuery { from, .. } => self.tell_node_who_leads(from),
            Inbound::CompareDigest(from, digest) => self.on_digest(from, &digest),
            Inbound::SettingsChanged(queue) => {
                self.update_queue_metadata(queue);
                self.propose_settings();
            }
            Inbound::Describe { .. }
            | Inbound::Browse { .. }
            | Inbound::Query { .. }
            | Inbound::Backup { .. }
            | Inbound::Tail { .. } => {
                // The answer must reflect the acknowledgements that have arrived, so propose the
                // deferred ones and wait for them.
                if let Some(last_index) = self.propose_deferred_acks(now_ms) {
                    self.operator_requests_barrier_index = last_index;
                }
                self.handle_operator_request(message, now_ms)?;
            }
            Inbound::DeadLetterEvent(session, event) => {
                self.dead_letters.on_event(session, *event, now_ms);
            }
            Inbound::WatchDemand(watcher) => self.demand_watchers.add(watcher),
            Inbound::Stop { delete } => {
                self.dead_letters.end_session();
                if delete {
                    self.delete_replica(now_ms);
                }
                self.statistics_reporter.withdraw_report(self.queue.group);
                return Ok(());
            }
        }
        self.drive(now_ms)
    }

    /// Goes on with everything that has waited for entries to be read from the disk.
    fn on_entries_fetched(&mut self, now_ms: u64) -> Result<(), Error> {
        self.shell.handle(Event::EntriesFetched);
        if self.driver.has_local_readers() {
            self.local_read_ticks_left = ACTIVE_AFTER_READ_TICKS;
        }
        self.drive(now_ms)?;
        self.read_fetched_heads();
        self.shell.submit_next_reads();
        if !self.needs_ticks() {
            self.release_memory();
        }
        Ok(())
    }

    fn on_peer_up(&mut self, node: NodeId, now_ms: u64) {
        // While this replica had no majority, it may itself have been the one that was cut off. So
        // that time does not count against the other nodes.
        if !self.core().can_reach_majority() {
            self.unreachable_nodes.restart_timeouts(now_ms);
        }
        self.shell.handle(Event::PeerUp(node));
        self.unreachable_nodes.remove(node);
        self.schedule_placement_check(TransferReason::Automatic, now_ms);
    }

    /// Adopts a new placement of the queue's replicas, which may include a forced recovery.
    fn on_placed(&mut self, queue: Arc<Queue>, now_ms: u64) {
        self.queue = queue;
        let survivors = self.queue.initial_voters();
        let recovery_epoch = self.queue.recovery_epoch();
        self.shell
            .core_mut()
            .force_recovery(survivors, recovery_epoch);
        self.schedule_placement_check(TransferReason::Requested, now_ms);
    }

    /// Handles a node's report that it has a replica, and knows the placement `placement_epoch`.
    fn on_replica_status(&mut self, node: NodeId, placement_epoch: u64, now_ms: u64) {
        // Epoch 0 after a forced recovery means that the recovery abandoned the sender, which has
        // only now learned of it. Sessions on its node may have ended in the meantime.
        let was_abandoned = placement_epoch == 0 && self.had_forced_recovery();
        if !was_abandoned {
            self.placement_plan
                .record_replica_created(node, placement_epoch);
        } else if self.role == Role::Leader {
            self.check_session_liveness(None);
            self.schedule_post_recovery_checks(now_ms);
        }
    }

    /// Makes up for what a broken peer link to `node` may have lost. A leader announces itself
    /// again, checks that node's sessions, and repeats the notices that sessions have yet to act
    /// on.
    fn on_peer_link_reset(&mut self, node: NodeId, now_ms: u64) -> Result<(), Error> {
        self.shell.handle(Event::PeerLinkReset(node));
        self.outbox.on_peer_link_reset(node);
        if self.role != Role::Leader {
            return Ok(());
        }

        if has_session_on(self.machine(), node) {
            self.outbox.announce_leadership_to(node);
        }
        self.check_session_liveness(Some(node));
        self.resend_session_notices()?;
        self.schedule_post_recovery_checks(now_ms);
        Ok(())
    }

    /// Compares this replica's log with the digest (term and last index) of a dormant peer. Answers
    /// with this replica's digest if the Raft group returns one.
    fn on_digest(&mut self, from: NodeId, digest: &Digest) {
        if let Some(own_digest) = self.shell.core_mut().compare_peer_digest(from, digest) {
            let answer = Digests {
                digests: vec![own_digest],
                is_answer: true,
            };
            self.directory
                .send_node_message(from, Kind::Digests(answer));
        }
    }

    /// Deletes the replica's log because its queue is deleted. A leader reports its last counts.
    fn delete_replica(&mut self, now_ms: u64) {
        if self.role == Role::Leader {
            self.statistics_reporter.make_report_due();
            self.report_statistics(now_ms);
        }
        self.directory.statistics().queue_deleted(&self.queue);
        self.shell.delete_stored_group();
    }

    /// Advances Raft's timers. Must be called every 100 ms while [`QueueReplica::needs_ticks`]
    /// returns true.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be read or written.
    pub fn tick(&mut self, now_ms: u64) -> Result<(), Error> {
        if self.shell.core().may_have_lost_log() && self.is_only_replica() {
            self.has_unreported_log_loss = true;
            self.shell.core_mut().resume_as_only_replica();
        }
        if self.shell.core().is_repairing() {
            self.set_repair_source_nodes();
        }
        self.local_read_ticks_left = self.local_read_ticks_left.saturating_sub(1);
        self.shell.handle(Event::Tick);
        self.drive(now_ms)
    }

    /// Whether Raft ticks are needed.
    pub fn needs_ticks(&self) -> bool {
        self.shell.core().needs_ticks()
            || self.has_unproposed_commands()
            || self.must_step_down()
            || self.has_unreported_log_loss
            || self.has_unreported_salvage()
            || self.local_read_ticks_left > 0
    }

    /// When to call [`QueueReplica::on_timer`]. Only a leader has a deadline of the state machine.
    pub fn next_wake(&mut self, now_ms: u64) -> NextWake {
        if self.role != Role::Leader {
            let local_read_ms = if self.driver.has_local_readers() {
                self.driver.next_wake_at_ms(self.machine(), now_ms)
            } else {
                None
            };
            return NextWake {
                deadline: None,
                other_work_at_ms: earliest([self.reclaim_timer.deadline_ms(), local_read_ms]),
            };
        }

        let other_work_at_ms = earliest([
            self.next_leader_work_at_ms(now_ms),
            self.statistics_reporter.next_check_at_ms(),
            self.reclaim_timer.deadline_ms(),
            self.backups
                .values()
                .map(|backup| backup.lease_check_at_ms)
                .min(),
        ]);
        let core = self.shell.core_mut();
        let deadline = core
            .machine()
            .next_deadline_ms()
            .map(|log_time_ms| Deadline {
                log_time_ms,
                local_time_ms: core.local_time_ms(log_time_ms, now_ms),
            });
        NextWake {
            deadline,
            other_work_at_ms,
        }
    }

    /// When the leader's next scheduled work is due, such as a proposal or a session check.
    /// Reclaiming space and reporting statistics are left out, because they can be done ahead of
    /// time. While the leader has such work, it does not fall dormant.
    fn next_leader_work_at_ms(&self, now_ms: u64) -> Option<u64> {
        let proposal_ms = self.next_proposal.propose_at_ms;
        let session_check_ms = self.session_check_deadlines_ms.first().copied();
        let node_timeout_ms = self
            .disconnected_timeout_ms()
            .and_then(|timeout_ms| self.unreachable_nodes.next_deadline_ms(timeout_ms));
        earliest([
            proposal_ms.map(|at_ms| at_ms.max(now_ms)),
            self.dead_letters.next_tick_at_ms(self.machine(), now_ms),
            session_check_ms.map(|at_ms| at_ms.max(now_ms)),
            self.outbox.are_local_deliveries_paused().then_some(now_ms),
            node_timeout_ms,
            self.driver.next_wake_at_ms(self.machine(), now_ms),
            self.deletion.next_check_at_ms(),
            self.placement_plan.next_check_at_ms(),
        ])
    }

    /// Does the work that waited for the queue's timer. Must be called at the times that
    /// [`QueueReplica::next_wake`] returns. `needs_entry` says whether the machine's deadline has
    /// passed and no log entry was requested for it yet.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be read or written.
    pub fn on_timer(&mut self, needs_entry: bool, now_ms: u64) -> Result<(), Error> {
        self.outbox.resume_local_deliveries();
        if needs_entry && self.role == Role::Leader {
            self.pending_batches
                .push(encode_system_batch(&Command::Tick));
        }

        let next_session_check = self.session_check_deadlines_ms.first();
        if next_session_check.is_some_and(|at_ms| *at_ms <= now_ms) {
            self.session_check_deadlines_ms
                .retain(|at_ms| *at_ms > now_ms);
            self.check_session_liveness(None);
        }

        self.release_expired_backups(now_ms);
        if self.role == Role::Leader {
            self.with_driver(|driver, replica| driver.on_timer(replica, now_ms));
        }
        self.dead_letters.tick(now_ms);
        self.reclaim_timer
            .reclaim_if_due(self.shell.core_mut(), now_ms);
        self.drive(now_ms)
    }

    /// Whether the replica has slow work, such as a stream's filter expressions, that waits for
    /// [`QueueReplica::run_filters`].
    pub(super) fn needs_filter_turn(&self) -> bool {
        self.driver.needs_slow_work_slice()
    }

    /// Spends one time slice on the replica's slow work, such as a stream's filter expressions.
    pub(super) fn run_filters(&mut self, now_ms: u64) -> Result<(), Error> {
        self.driver.grant_slow_work_slice();
        self.drive(now_ms)
    }

    /// Cleans up after a crash: ends the replica's dead-letter session and removes its statistics.
    /// Returns the last message counts, which may include a part of the entry on which the replica
    /// has crashed.
    pub(super) fn clean_up_after_crash(mut self) -> Option<QueueReport> {
        self.dead_letters.end_session();
        self.statistics_reporter.withdraw_report(self.queue.group);
        self.leaderless_report()
    }

    /// Deletes the replica's log to make room for a snapshot from the leader. Only
    /// [`QueueReplica::clean_up_after_crash`] may be called afterwards.
    pub(super) fn discard_log(&mut self) {
        self.shell.discard_log();
    }

    /// Frees memory that is only needed while the queue is active.
    pub fn release_memory(&mut self) {
        self.driver.release_memory();
        self.credit.release_memory();
        self.shell.core_mut().release_memory();
    }

    /// Read access to the Raft group.
    pub fn core(&self) -> &GroupCore<AnyMachine> {
        self.shell.core()
    }

    /// The queue's metadata.
    pub fn queue(&self) -> &Arc<Queue> {
        &self.queue
    }

    /// The state after the last applied entry.
    #[inline]
    pub fn machine(&self) -> &dyn MessageMachine {
        &**self.shell.core().machine()
    }

    /// The client through which this replica reads and changes the metadata.
    pub fn metadata(&self) -> &MetadataClient {
        &self.metadata
    }

    /// The node's memory budget for data that only makes deliveries faster, such as the copies of
    /// state machines that run ahead of the commit (previews).
    pub(super) fn preview_budget(&self) -> &NodeMemory {
        self.directory.preview_memory()
    }

    /// Queues a batch of system commands for the leader's next log entry.
    pub fn submit_system_batch(&mut self, batch: Bytes) {
        self.pending_batches.push(batch);
    }

    /// Reads a message's publish payload. Returns `None` if it is lost or is being fetched from the
    /// disk. After a fetch, [`Driver::do_pending_work`] is called again.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be read.
    pub fn read_message(&mut self, at: LogRef) -> Result<Option<Bytes>, Error> {
        let mut log = LogReader::new(&mut self.shell);
        let Poll::Ready(payload) = log.poll_message(at) else {
            return Ok(None);
        };
        log.finish()?;
        Ok(payload)
    }

    /// The Raft term as of the last change of role or term that the replica has acted on.
    pub(super) fn term(&self) -> u64 {
        self.term
    }

    /// Tells the follower on `node` the commit index now, rather than with the next append. The
    /// group must be polled afterwards.
    pub(super) fn announce_commit(&mut self, node: NodeId) {
        self.shell.core_mut().announce_commit(node);
    }

    /// Borrows the log and the outbox at once, for a driver that delivers what it reads.
    pub(super) fn log_and_outbox(&mut self) -> (LogReader<'_>, &mut Outbox) {
        (LogReader::new(&mut self.shell), &mut self.outbox)
    }

    /// Calls `act` with the driver and the replica. The driver is taken out of the replica
    /// meanwhile, so that both can be borrowed mutably.
    fn with_driver<T>(&mut self, act: impl FnOnce(&mut dyn Driver, &mut Self) -> T) -> T {
        let mut driver = std::mem::replace(&mut self.driver, Box::new(()));
        let result = act(&mut *driver, self);
        self.driver = driver;
        result
    }

    fn group(&self) -> GroupId {
        self.queue.group
    }

    /// Does all the replica's pending work: proposes waiting commands, applies committed entries
    /// and sends their results, forwards dead-lettered messages, and reports statistics. Must be
    /// called after each message, tick or timer.
    fn drive(&mut self, now_ms: u64) -> Result<(), Error> {
        self.transfer_leadership_if_due(now_ms)?;
        self.report_unreachable_nodes(now_ms);
        self.report_possible_log_loss(now_ms);
        if self.has_unreported_salvage() {
            self.propose_removing_lost_messages(now_ms)?;
        }
        self.propose_and_handle_outputs(now_ms)?;

        // Each call sends only a limited number of dead letters, so that they do not hold up other
        // work.
        if let Some(batch) = self.send_dead_letters(now_ms)? {
            self.pending_batches.push(batch);
            self.propose_and_handle_outputs(now_ms)?;
        }
        while let Some(command) = self.advance_deletion(now_ms) {
            self.pending_batches.push(command);
            self.propose_and_handle_outputs(now_ms)?;
        }

        self.retry_operator_requests(now_ms)?;
        self.reclaim_timer.schedule(self.shell.core(), now_ms);
        let has_waiting_messages = self.machine().backlog_len() > 0;
        self.utilisation.record(has_waiting_messages, now_ms);
        if self.role == Role::Leader {
            self.is_caught_up = true;
            self.update_tracked_backups(now_ms);
            self.report_statistics(now_ms);
        } else {
            self.report_statistics_if_leaderless(now_ms);
        }
        self.shell.submit_next_reads();
        Ok(())
    }

    /// On the leader, takes the next step of the queue's deletion if one is due. If that step is a
    /// command for the state machine, returns it for the caller to propose.
    fn advance_deletion(&mut self, now_ms: u64) -> Option<Bytes> {
        if self.role != Role::Leader {
            return None;
        }
        self.deletion.advance(
            &self.queue,
            &**self.shell.core().machine(),
            self.outbox.has_ended_and_flushed(),
            &self.metadata,
            now_ms,
        )
    }

    /// On the leader, forwards dead-lettered messages to their target queues. Returns the command
    /// that removes the finished ones from this queue.
    fn send_dead_letters(&mut self, now_ms: u64) -> Result<Option<Bytes>, Error> {
        // Dead letters are sent through a session of this node's process. Until the node has caught
        // up with the metadata, the cluster may not know this process, and then nobody would end
        // the session if it failed.
        if self.role != Role::Leader
            || !self.directory.is_metadata_caught_up()
            || self.awaits_lost_message_removal()
        {
            return Ok(None);
        }
        let mut log = LogReader::new(&mut self.shell);
        let removal = self.dead_letters.publish_dead_letters(&mut log, now_ms);
        log.finish()?;
        Ok(removal)
    }

    /// Proposes waiting commands, polls the Raft group, handles its outputs and sends the results
    /// to the sessions. Repeats that until none of these steps makes new work.
    fn propose_and_handle_outputs(&mut self, now_ms: u64) -> Result<(), Error> {
        loop {
            self.propose_due_entries(now_ms);
            self.reconfigure_members(now_ms);
            self.shell.poll(&mut self.raft_outputs)?;
            self.update_credit();
            self.outbox.recovery_epoch = self.core().recovery_epoch();
            self.outbox.numbering_id = self.machine().base().numbering_id;
            if !self.raft_outputs.is_empty() {
                let outputs = std::mem::take(&mut self.raft_outputs);
                self.handle_raft_outputs(outputs, now_ms)?;
                continue;
            }

            self.send_deferred_effects()?;
            if self.role == Role::Leader {
                self.report_lost_messages_once_removed();
            }
            let mut has_new_work = self.run_driver(now_ms)?;
            self.send_read_answers()?;
            self.demand_watchers.notify(|| match self.role {
                Role::Leader => self.shell.core().machine().spare_consumer_capacity(),
                Role::Elected | Role::Follower => 0,
            });

            let ended_sessions = self.outbox.flush();
            if self.role != Role::Follower {
                for session in ended_sessions {
                    self.end_local_session(session);
                    has_new_work = true;
                }
            }
            if !has_new_work {
                return Ok(());
            }
        }
    }

    /// Frees the credit of the batches that were applied or discarded, and sets the credit that the
    /// outbox announces to sessions.
    fn update_credit(&mut self) {
        for id in self.pending_batches.take_discarded() {
            self.credit.remove_batch(id);
            METRICS.discarded_batches.inc();
        }
        self.credit
            .record_applied(self.shell.status().applied_index);
        self.outbox.session_credit_bytes = if self.role == Role::Follower {
            0
        } else {
            self.credit.credit_bytes_per_session()
        };
    }

    /// Lets the driver do the work of this kind of queue, such as reading a stream, if this replica
    /// leads or serves readers on its own node. Returns whether there is something new to propose
    /// or to poll.
    fn run_driver(&mut self, now_ms: u64) -> Result<bool, Error> {
        if self.role != Role::Leader && !self.driver.has_local_readers() {
            return Ok(false);
        }
        self.with_driver(|driver, replica| driver.do_pending_work(replica, now_ms))
    }

    /// Sends the replies and deliveries that were deferred, because a peer link was full or their
    /// messages had to be fetched from the disk.
    fn send_deferred_effects(&mut self) -> Result<(), Error> {
        if !self.outbox.can_send_deferred() {
            return Ok(());
        }
        let mut log = LogReader::new(&mut self.shell);
        self.outbox.send_deferred(|at| log.poll_message(at));
        for messages in self.outbox.unread_messages(SLICES_PER_READ_MAX) {
            log.read_ahead(&messages);
        }
        log.finish()
    }

    /// Repeats the notices that sessions have yet to act on, because a peer link may have lost
    /// them.
    fn resend_session_notices(&mut self) -> Result<(), Error> {
        let mut effects = Vec::new();
        self.machine()
            .repeat_notices(RepeatCause::PossibleLoss, &mut effects);
        for effect in effects {
            self.send_effect(effect)?;
        }
        Ok(())
    }

    /// Handles the outputs of one poll of the Raft group: passes the machine's effects to the
    /// outbox, and follows role changes. Returns the first error.
    ///
    /// After a failed read, the remaining effects of the machine are dropped. The preview and the
    /// role still follow the group, because the replica goes on until its repair begins.
    fn handle_raft_outputs(
        &mut self,
        outputs: Vec<ShellOutput<Effect>>,
        now_ms: u64,
    ) -> Result<(), Error> {
        let mut result = Ok(());
        for output in outputs {
            match output {
                // The same poll has begun a repair of the log, so the effect's message cannot be
                // read.
                ShellOutput::Machine(_) if self.core().is_repairing() => {}
                ShellOutput::Machine(effect) => {
                    let was_sent_early = match &mut self.preview_machine {
                        Some(preview) => preview.commit_and_check_sent_early(&effect),
                        None => false,
                    };
                    if !was_sent_early && result.is_ok() {
                        result = self.send_effect(effect);
                    }
                }
                ShellOutput::RoleChanged { role, term, leader } => {
                    let role_result = self.on_role_changed(role, term, leader, now_ms);
                    result = result.and(role_result);
                }
                // A snapshot install or a membership change needs no action: sessions only see the
                // leader's state.
                ShellOutput::SnapshotRestored | ShellOutput::MembersChanged => {}
            }
        }
        result
    }

    /// Adds an effect of the machine to the outbox. For a delivery, reads its message from the log.
    fn send_effect(&mut self, effect: Effect) -> Result<(), Error> {
        let mut log = LogReader::new(&mut self.shell);
        self.outbox
            .add_effect(effect, self.term, |at| log.poll_message(at));
        log.finish()
    }

    /// Follows a change of the group's role, term or leader.
    fn on_role_changed(
        &mut self,
        role: Role,
        term: u64,
        leader: Option<NodeId>,
        now_ms: u64,
    ) -> Result<(), Error> {
        let was_leader = self.role == Role::Leader;
        let is_leader = role == Role::Leader;
        let stays_follower = self.role == Role::Follower && role == Role::Follower;
        let is_new_term = self.term != term;
        self.role = role;
        self.term = term;

        if is_new_term || !is_leader {
            self.reset_leader_state();
            // A follower's local readers outlast its terms, and its dormancy.
            if !stays_follower {
                self.driver = (self.new_driver)();
                self.preview_machine = None;
            }
        }
        if !is_leader {
            self.dead_letters.end_session();
            self.outbox.stop_leading();
        }
        if was_leader != is_leader {
            self.leaderless_since_ms = None;
            self.statistics_reporter.withdraw_report(self.queue.group);
        }

        match role {
            Role::Leader if !was_leader => self.start_leading(now_ms)?,
            Role::Leader | Role::Elected => {}
            Role::Follower => {
                // The waiting batches can be dropped: their sessions resend them to the next
                // leader.
                self.pending_batches.clear();
                if leader != Some(self.io.node) {
                    let leader_epoch = self.leader_epoch(term);
                    self.directory
                        .record_leader(self.group(), leader_epoch, leader);
                }
            }
        }
        Ok(())
    }

    /// Resets the state that is only valid for one leader in one term.
    fn reset_leader_state(&mut self) {
        self.next_proposal = NextProposal::default();
        self.operator_requests_barrier_index = 0;
        self.credit = CreditTracker::default();
        self.read_answers.clear();
        self.backups.clear();
        self.deletion = DeletionProgress::default();
    }

    /// Takes over the queue as its new leader: announces the new leader, answers the waiting
    /// requests to repeat deliveries, and catches up with what has happened to sessions and
    /// settings.
    fn start_leading(&mut self, now_ms: u64) -> Result<(), Error> {
        let term = self.term;
        tracing::debug!(queue = %self.queue.name, term, "became the leader");
        self.propose_removing_lost_messages(now_ms)?;

        // A replica that has replayed its log may have queued deliveries of messages that were
        // removed long ago. Drop those deliveries.
        let machine = self.shell.core().machine();
        self.outbox
            .drop_unread_deliveries(|_, _, at| !machine.has_messages_in_entry(at.index));
        self.outbox.start_leading(self.leader_epoch(term));
        self.placement_plan.on_became_leader();
        self.schedule_placement_check(TransferReason::Automatic, now_ms);

        let machine = &**self.shell.core().machine();
        let mut effects = Vec::new();
        machine.push_new_leader_effects(&mut effects);
        for request in std::mem::take(&mut self.pending_resyncs) {
            self.driver.on_resync(&request, machine);
            machine.answer_resync(&request, &mut effects);
        }
        for effect in effects {
            self.send_effect(effect)?;
        }
        self.with_driver(|driver, replica| driver.on_elected(replica, now_ms));

        self.check_session_liveness(None);
        self.schedule_post_recovery_checks(now_ms);
        self.find_unreachable_nodes(now_ms);

        self.proposed_settings_version = 0;
        self.utilisation = Utilisation::starting_at(now_ms);
        if let Some(queue) = self.metadata.view().queue_by_group(self.group()) {
            self.update_queue_metadata(queue);
        }
        self.propose_settings();

        // Report before the queue receives messages, because the first report is the baseline for
        // rates.
        self.report_statistics(now_ms);
        Ok(())
    }

    /// Replaces the queue's metadata, unless `queue` has older settings or the queue is deleted
    /// already.
    fn update_queue_metadata(&mut self, queue: Arc<Queue>) {
        if queue.settings_epoch < self.queue.settings_epoch || self.queue.is_ended() {
            return;
        }
        if queue.is_ended() {
            self.statistics_reporter.make_report_due();
        }
        self.queue = queue;
        self.dead_letters.apply_settings(self.queue.clone());
    }

    /// Proposes the settings from the metadata, if they are newer than the machine's. Every new
    /// leader does this again; the machine ignores versions that it knows.
    fn propose_settings(&mut self) {
        let version = self.queue.settings_epoch;
        let applied_version = self.machine().base().config_version;
        let is_new = version > applied_version.max(self.proposed_settings_version);
        if self.role != Role::Leader || !is_new || self.queue.is_ended() {
            return;
        }
        self.proposed_settings_version = version;
        let configure = super::current_config(&self.queue).to_configure_command(version);
        self.pending_batches
            .push_first(encode_system_batch(&Command::Configure(configure)));
    }

    /// Accepts the command batches that the node `from` has sent. A follower instead tells that
    /// node who leads.
    fn on_batches(&mut self, from: NodeId, bytes: Bytes, now_ms: u64) {
        // An elected replica collects batches although it cannot propose yet, because sessions
        // already send to it.
        if self.role == Role::Follower {
            self.tell_node_who_leads(from);
            return;
        }
        // A malformed batch must not reach the log: the machine would ignore it, and its session
        // would not find out.
        if decode_batches(&bytes).any(|batch| batch.is_err()) {
            tracing::warn!(
                queue = %self.queue.name,
                from = self.directory.node_name(from),
                "a node sent a malformed batch"
            );
            return;
        }
        for batch in record::split_batches(bytes) {
            self.accept_batch(batch, now_ms);
        }
    }

    /// Queues one batch of a session's commands for the next log entry. A read is answered without
    /// the log instead. A resent copy of an unapplied batch, and a batch from a process that has
    /// ended, are dropped.
    fn accept_batch(&mut self, batch: Bytes, now_ms: u64) {
        // Drop a late batch from an ended process: it would create a session that nobody ends.
        let session = record::peek_batch_summary(&batch).session;
        if self.directory.has_session_ended(session) {
            return;
        }
        self.move_leader_to_clients_if_due(session, now_ms);

        if let Some((session, read)) = record::peek_read_command(&batch) {
            self.on_read(session, &read, now_ms);
            return;
        }

        let machine = self.shell.core().machine();
        let last_seq = |session| machine.base().last_applied_seq(session);
        let is_accepted = self.credit.accept_unless_duplicate(&batch, last_seq);
        if !is_accepted {
            METRICS.resent_batches.inc();
            return;
        }
        self.live_tail.sample(&batch, now_ms);
        self.pending_batches.push(batch);
    }

    /// Tells `node` who leads the group, after it has asked or has sent to the wrong replica.
    fn tell_node_who_leads(&self, node: NodeId) {
        let status = self.core().status();
        let leader = match self.role {
            Role::Leader => Some(self.io.node),
            Role::Elected => None,
            Role::Follower => status.leader.filter(|leader| *leader != self.io.node),
        };
        let leader_epoch = self.leader_epoch(status.term);
        if node == self.io.node {
            self.directory
                .record_leader(self.group(), leader_epoch, leader);
        } else if let Some(leader) = leader {
            let announcement = leader_announcement(self.group(), leader_epoch, leader);
            self.directory.send_node_message(node, announcement);
        }
    }

    /// The recovery epoch and `term`, by which nodes tell which of two leaders is the later one.
    fn leader_epoch(&self, term: u64) -> LeaderEpoch {
        (self.core().recovery_epoch(), term)
    }

    /// Repeats the deliveries that a session has missed. A replica that does not lead keeps the
    /// request until it does.
    fn on_resync(&mut self, request: queue::Resync) -> Result<(), Error> {
        if self.role != Role::Leader {
            self.postpone_resync(request);
            return Ok(());
        }
        if request.awaits_commit {
            self.announce_commit(NodeId(request.node));
        }
        self.outbox.stream_delivery_count += request.delivered_locally;
        self.outbox.on_resync(&request);

        let machine = self.shell.core().machine();
        self.driver.on_resync(&request, &**machine);
        let mut effects = Vec::new();
        machine.answer_resync(&request, &mut effects);
        let mut early_deliveries = Vec::new();
        if let Some(preview) = &self.preview_machine {
            preview.repeat_early_deliveries(
                machine.expect_kind(),
                request.session(),
                &mut early_deliveries,
            );
        }

        let mut log = LogReader::new(&mut self.shell);
        for effect in effects {
            self.outbox
                .add_redelivery(effect, self.term, |at| log.poll_message(at));
        }
        log.finish()?;
        self.send_early_deliveries(early_deliveries)
    }

    /// Keeps a session's request to repeat missed deliveries for the time when this replica leads.
    fn postpone_resync(&mut self, request: queue::Resync) {
        if self.role == Role::Follower {
            // Tell the session who leads: it may have nothing else to send, and so no other way to
            // find out.
            self.tell_node_who_leads(NodeId(request.node));
        }
        // Only a session's latest request needs an answer.
        self.pending_resyncs
            .retain(|waiting| waiting.session() != request.session());
        if self.pending_resyncs.len() < PENDING_RESYNCS_MAX {
            self.pending_resyncs.push(request);
        }
    }
}

/// Whether the machine knows a session on `node`.
fn has_session_on(machine: &dyn MessageMachine, node: NodeId) -> bool {
    let mut sessions = machine.base().session_ids();
    sessions.any(|session| session.node == node)
}
