//! One replica of a durable queue: connects its Raft group, the state machine and the queue's
//! sessions.
//!
//! The leader collects all waiting commands into one log entry while earlier entries are being
//! committed. It performs the machine's effects and sends replies and deliveries to sessions on all
//! nodes. A follower applies entries, and reads a stream for the sessions of its own node.
//!
//! It uses no actor and no clock: its shell, `actor.rs`, passes in messages and the time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use warren_cluster::group::shell::{GroupShell, Io, Output};
use warren_cluster::group::{Error, Event, GroupCore, Payload, READING_TICKS, Role};
use warren_cluster::{GroupId, NodeId};
use warren_directory::budget::NodeMemory;
use warren_directory::directory::{Directory, Inbound, LeaderEpoch, leader_is};
use warren_directory::metadata::MetadataClient;
use warren_directory::metrics::METRICS;
use warren_directory::statistics::{QueueReport, Reporter};
use warren_machines::base::{AnyMachine, Effect, LogRef, Losses, MessageMachine, RepeatCause};
use warren_machines::metadata::Queue;
use warren_machines::queue::Preview;
use warren_proto::node::{Digests, ReplicaStatus, node_message::Kind};
use warren_proto::queue;
use warren_proto::record::{self, Command, batches, system};

use self::backup::Backup;
pub(super) use self::lifecycle::{Leftovers, Waking};
use self::propose::Proposals;
pub use self::reclaim::IDLE_LOG_BYTES_MAX;
use self::reclaim::Reclaim;
use super::affinity::{Affinity, Streak};
use super::credit::Credit;
use super::dead_letters::{DeadLetterPublisher, MessageSource};
use super::demand::DemandWatchers;
use super::ending::Ending;
use super::outbox::Outbox;
use super::pending::PendingBatches;
use super::placement::{PlacementPlan, TransferReason};
use super::readers::StreamLog;
use super::report::HeadTimestamp;
use super::tail::Tail;
use super::unreachable::UnreachableNodes;
use super::utilisation::Utilisation;
use super::{Deadline, Driver};

mod backup;
mod damage;
mod describe;
pub(super) mod early;
mod lifecycle;
mod members;
mod propose;
mod questions;
mod reads;
mod reclaim;
mod sessions;

/// How many resync requests are kept until this replica can answer them as the leader. A session
/// repeats a request that is not answered.
const RESYNCS_MAX: usize = 4_096;

/// One replica of a durable queue.
pub struct QueueReplica {
    queue: Arc<Queue>,
    directory: Arc<Directory>,
    metadata: MetadataClient,
    io: Io,
    shell: GroupShell<AnyMachine>,
    outputs: Vec<Output<Effect>>,
    outbox: Outbox,
    dead_letters: DeadLetterPublisher,
    pending: PendingBatches,
    credit: Credit,
    driver: Box<dyn Driver>,
    new_driver: fn() -> Box<dyn Driver>,
    /// What is left of [`READING_TICKS`] since the last local read. The group counts them only for
    /// a leader.
    reading_ticks: u32,
    /// Resync requests that wait until this replica is the leader.
    pending_resyncs: Vec<queue::Resync>,
    role: Role,
    term: u64,
    /// The version of the settings that this leader has last proposed.
    proposed_settings: u64,
    proposals: Proposals,
    /// A copy of the machine that runs ahead of the commit, if the driver keeps one.
    preview: Option<Box<Preview>>,
    /// Whether a leader transfer is about to begin.
    is_leaving: bool,
    answers: reads::Answers,
    placement: PlacementPlan,
    affinity: Option<Affinity>,
    streak: Streak,
    /// When to check again whether the sessions still exist, ascending.
    session_checks_ms: Vec<u64>,
    unreachable_nodes: UnreachableNodes,
    /// While this leader's report of lost entries is not applied: the queue's losses before it.
    losses_before: Option<Losses>,
    /// The entries that this leader has found partly lost, with their holes.
    partial_entries: BTreeMap<u64, Vec<std::ops::Range<usize>>>,
    /// This is the only replica, its store may have forgotten entries, and the machine has not been
    /// told.
    may_be_truncated: bool,
    reclaim: Reclaim,
    /// The consumer utilisation, measured while this replica leads.
    utilisation: Utilisation,
    reporter: Reporter,
    /// Since when this replica knows of no leader that serves.
    leaderless_since_ms: Option<u64>,
    /// Whether this replica has applied all entries that it has from other leaders. They may have
    /// confirmed any of those.
    is_level: bool,
    /// The cached timestamp of the head message; `None` if statistics reports leave it out.
    head_timestamp: Option<HeadTimestamp>,
    tail: Tail,
    /// The backups that this leader serves, by their ids.
    backups: BTreeMap<u64, Backup>,
    demand: DemandWatchers,
    ending: Ending,
    /// The operators' questions that wait for the disk, each with the index of the entry that it
    /// needs, or for an election or a commit.
    questions: Vec<(Option<u64>, Inbound)>,
    /// Questions wait until this leader has applied this entry, which has the acknowledgements that
    /// came before them.
    awaited_index: u64,
}

impl QueueReplica {
    /// Handles one message. Must not be called again after [`Inbound::Stop`].
    pub fn handle(&mut self, message: Inbound, now_ms: u64) -> Result<(), Error> {
        match message {
            Inbound::Group(Event::Fetched) => return self.fetched(now_ms),
            Inbound::Group(event) => {
                let (up, down) = match event {
                    Event::PeerUp(node) => (Some(node), None),
                    Event::PeerDown(node) => (None, Some(node)),
                    _ => (None, None),
                };
                if up.is_some() && !self.shell.core().reaches_majority() {
                    self.unreachable_nodes.restart(now_ms);
                }
                self.shell.handle(event);
                if let Some(node) = up {
                    self.unreachable_nodes.remove(node);
                    self.check_placement(TransferReason::Automatic, now_ms);
                }
                if let Some(node) = down {
                    self.unreachable_nodes.insert(node, now_ms);
                }
            }
            Inbound::Placed(queue) => {
                self.queue = queue;
                let survivors = self.queue.founders().to_vec();
                let recovery_epoch = self.queue.recovery_epoch();
                self.shell
                    .core_mut()
                    .force_recovery(&survivors, recovery_epoch);
                self.check_placement(TransferReason::Requested, now_ms);
            }
            Inbound::ReplicaQuery(from) => {
                let group = self.group();
                let placement_epoch = self.queue.placement_epoch();
                self.directory.tell(
                    from,
                    Kind::ReplicaStatus(ReplicaStatus {
                        group,
                        placement_epoch,
                    }),
                );
            }
            // Epoch 0 after a forced recovery: the sender is a replica that the recovery abandoned,
            // and it has only now learned of the recovery. Sessions on its node may have ended in
            // the meantime.
            Inbound::ReplicaStatus {
                placement_epoch: 0, ..
            } if self.was_recovered() => {
                if self.role == Role::Leader {
                    self.check_sessions(None);
                    self.schedule_session_checks(now_ms);
                }
            }
            Inbound::ReplicaStatus {
                node,
                placement_epoch,
            } => self.placement.replica_created(node, placement_epoch),
            Inbound::DrainChanged(_) => {
                self.shell.handle(self.directory.sick_nodes_event());
                self.check_placement(TransferReason::Requested, now_ms);
            }
            // `NodeLeaving` is only for the metadata group, `Restart` and `Resume` only for crashed
            // replicas.
            Inbound::NodeLeaving(_) | Inbound::Restart(_) | Inbound::Resume => return Ok(()),
            Inbound::Retire(listener) => {
                self.dead_letters.stop();
                self.reporter.step_down(self.queue.group);
                self.shell.retire(listener);
                return Ok(());
            }
            Inbound::Raft { bytes, .. } => self.shell.handle(Event::Message(bytes)),
            Inbound::Batch { from, bytes, .. } => self.on_batches(from, bytes, now_ms),
            Inbound::Resync(request) if !request.local.is_empty() => {
                self.reading_ticks = READING_TICKS;
                self.driver.read_locally(&request, now_ms);
            }
            Inbound::Resync(request) => {
                self.follow_clients(request.session(), now_ms);
                self.resync(request)?;
            }
            Inbound::IncarnationEnded { node, incarnation } => {
                // Only the leader ends sessions. A replica that leads later finds the ended ones in
                // `check_sessions`.
                if self.role == Role::Leader {
                    self.end_sessions_of(node, incarnation);
                }
            }
            Inbound::PeerLinkReset(node) => {
                self.shell.handle(Event::PeerLinkReset(node));
                self.outbox.on_peer_link_reset(node);
                if self.role == Role::Leader {
                    // The node may have missed this replica's leader announcement, and everything
                    // that was sent to it since.
                    let machine = self.shell.core().machine();
                    if machine
                        .base()
                        .sessions()
                        .any(|session| session.node == node)
                    {
                        self.outbox.announce_to(node);
                    }
                    self.check_sessions(Some(node));
                    self.repeat_notices()?;
                    self.schedule_session_checks(now_ms);
                }
            }
            Inbound::PeerLinkWritable(node) => self.outbox.on_peer_link_writable(node),
            Inbound::LeaderQuery { from, .. } => self.tell_leader(from),
            Inbound::Compare(from, digest) => {
                let digests = Vec::from_iter(self.shell.core_mut().compare(from, &digest));
                if !digests.is_empty() {
                    self.directory.tell(
                        from,
                        Kind::Digests(Digests {
                            digests,
                            is_answer: true,
                        }),
                    );
                }
            }
            Inbound::Configured(queue) => {
                self.update_queue(queue);
                self.propose_settings();
            }
            Inbound::Describe { .. }
            | Inbound::Browse { .. }
            | Inbound::Query { .. }
            | Inbound::Backup { .. }
            | Inbound::Tail { .. } => {
                self.awaited_index = self.end_deferral(now_ms).unwrap_or(self.awaited_index);
                self.ask(message, now_ms)?;
            }
            Inbound::DeadLetterEvent(session, event) => {
                self.dead_letters.on_event(session, *event, now_ms)
            }
            Inbound::WatchDemand(watcher) => self.demand.add(watcher),
            Inbound::Stop { delete } => {
                self.dead_letters.stop();
                if delete {
                    if self.role == Role::Leader {
                        self.reporter.hurry();
                        self.report(now_ms);
                    }
                    self.directory.statistics().queue_deleted(&self.queue);
                    self.shell.drop_group();
                }
                self.reporter.step_down(self.queue.group);
                return Ok(());
            }
        }
        self.drive(now_ms)
    }

    /// Goes on with everything that has waited for the disk.
    fn fetched(&mut self, now_ms: u64) -> Result<(), Error> {
        self.shell.handle(Event::Fetched);
        if self.driver.is_local() {
            self.reading_ticks = READING_TICKS;
        }
        self.drive(now_ms)?;
        self.read_awaited_head();
        self.shell.start_read();
        if !self.needs_ticks() {
            self.release_memory();
        }
        Ok(())
    }

    /// Advances Raft's timers. Must be called every 100 ms while [`QueueReplica::needs_ticks`]
    /// returns true.
    pub fn tick(&mut self, now_ms: u64) -> Result<(), Error> {
        if self.shell.core().may_have_lost_log() && self.is_only_replica() {
            self.may_be_truncated = true;
            self.shell.core_mut().resume_alone();
        }
        if self.shell.core().is_repairing() {
            self.name_holders();
        }
        self.reading_ticks = self.reading_ticks.saturating_sub(1);
        self.shell.handle(Event::Tick);
        self.drive(now_ms)
    }

    /// Whether Raft ticks are needed.
    pub fn needs_ticks(&self) -> bool {
        self.shell.core().is_active()
            || self.has_unproposed()
            || self.must_step_down()
            || self.may_be_truncated
            || self.reading_ticks > 0
    }

    /// When to call [`QueueReplica::wake`]: at the next deadline of the state machine, and at the
    /// next time that other work is due. `None` if nothing is due.
    pub fn next_wake(&mut self, now_ms: u64) -> Option<(Option<Deadline>, Option<u64>)> {
        if self.role != Role::Leader {
            let times = [
                self.reclaim.due_ms(),
                self.driver
                    .next_wake_ms(self.machine(), now_ms)
                    .filter(|_| self.driver.is_local()),
            ];
            return times
                .into_iter()
                .flatten()
                .min()
                .map(|due_ms| (None, Some(due_ms)));
        }
        let check_ms = [
            self.next_check_ms(now_ms),
            self.reporter.next_check_ms(),
            self.reclaim.due_ms(),
        ];
        let check_ms = check_ms
            .into_iter()
            .flatten()
            .chain(self.backups.values().map(|backup| backup.check_ms))
            .min();
        let core = self.shell.core_mut();
        let deadline_ms = core.machine().next_deadline();
        let deadline = deadline_ms.map(|deadline_ms| Deadline {
            deadline_ms,
            at_ms: core.local_time_ms(deadline_ms, now_ms),
        });
        Some((deadline, check_ms))
    }

    /// When a leader has work that cannot be done ahead of time.
    fn next_check_ms(&self, now_ms: u64) -> Option<u64> {
        let disconnected = self.disconnected_timeout_ms();
        let times = [
            self.proposals.next_ms.map(|at_ms| at_ms.max(now_ms)),
            self.dead_letters.next_tick_ms(self.machine(), now_ms),
            self.session_checks_ms
                .first()
                .map(|at_ms| (*at_ms).max(now_ms)),
            self.outbox.is_pausing().then_some(now_ms),
            disconnected.and_then(|timeout_ms| self.unreachable_nodes.next_timeout_ms(timeout_ms)),
            self.driver.next_wake_ms(self.machine(), now_ms),
            self.ending.next_check_ms(),
            self.placement.next_check_ms(),
        ];
        times.into_iter().flatten().min()
    }

    /// Does the work that waited for the queue's timer. Must be called at the times that
    /// [`QueueReplica::next_wake`] returns. `is_due` says whether the machine's deadline has passed
    /// and no entry was requested for it yet.
    pub fn wake(&mut self, is_due: bool, now_ms: u64) -> Result<(), Error> {
        self.outbox.end_pause();
        if is_due && self.role == Role::Leader {
            self.pending.push(system(&Command::Tick));
        }
        if self
            .session_checks_ms
            .first()
            .is_some_and(|at_ms| *at_ms <= now_ms)
        {
            self.session_checks_ms.retain(|at_ms| *at_ms > now_ms);
            self.check_sessions(None);
        }
        self.expire_backups(now_ms);
        if self.role == Role::Leader {
            self.with_driver(|driver, replica| driver.wake(replica, now_ms));
        }
        self.dead_letters.tick(now_ms);
        self.reclaim.wake(self.shell.core_mut(), now_ms);
        self.drive(now_ms)
    }

    /// Whether the driver's slow work waits for [`QueueReplica::filter`].
    pub(super) fn awaits_filter_turn(&self) -> bool {
        self.driver.awaits_turn()
    }

    /// Gives that work one turn.
    pub(super) fn filter(&mut self, now_ms: u64) -> Result<(), Error> {
        self.driver.begin_turn();
        self.drive(now_ms)
    }

    /// Cleans up after a crash: ends the replica's dead-letter session and removes its statistics.
    /// Returns the last counts, which may include a part of the entry on which it has crashed.
    pub(super) fn abandon(mut self) -> Option<QueueReport> {
        self.dead_letters.stop();
        self.reporter.step_down(self.queue.group);
        self.own_counts()
    }

    /// See [`GroupShell::discard_log`]. Only [`QueueReplica::abandon`] may follow.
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

    pub fn metadata(&self) -> &MetadataClient {
        &self.metadata
    }

    /// The node's budget for what only makes deliveries faster.
    pub(super) fn previews(&self) -> &NodeMemory {
        self.directory.previews()
    }

    /// Has the leader propose a batch of system commands.
    pub fn submit(&mut self, batch: Bytes) {
        self.pending.push(batch);
    }

    /// A message's publish payload. `None` if it is being fetched: the driver then works again when
    /// it is there.
    pub fn read(&mut self, at: LogRef) -> Result<Option<Bytes>, Error> {
        let mut log = Log::of(&mut self.shell);
        let Poll::Ready(payload) = log.poll(at) else {
            return Ok(None);
        };
        log.end().map(|()| payload)
    }

    /// The log, the outbox, and the term.
    pub(super) fn log_and_outbox(&mut self) -> (Log<'_>, &mut Outbox, u64) {
        (Log::of(&mut self.shell), &mut self.outbox, self.term)
    }

    fn with_driver<T>(&mut self, act: impl FnOnce(&mut dyn Driver, &mut Self) -> T) -> T {
        let mut driver = std::mem::replace(&mut self.driver, Box::new(()));
        let result = act(&mut *driver, self);
        self.driver = driver;
        result
    }

    fn group(&self) -> GroupId {
        self.queue.group
    }

    /// Proposes waiting commands, performs effects, sends dead letters and reports statistics. Must
    /// be called after each message, tick or timer.
    fn drive(&mut self, now_ms: u64) -> Result<(), Error> {
        self.transfer_leadership(now_ms)?;
        self.report_unreachable_nodes(now_ms);
        self.report_truncation();
        self.propose_and_perform(now_ms)?;
        // Each call sends only a limited number of dead letters, so that they do not hold up other
        // work.
        if let Some(batch) = self.send_dead_letters(now_ms)? {
            self.pending.push(batch);
            self.propose_and_perform(now_ms)?;
        }
        while self.role == Role::Leader
            && let Some(end) = self.ending.advance(
                (&self.queue, &**self.shell.core().machine()),
                self.outbox.has_announced_end(),
                &self.metadata,
                now_ms,
            )
        {
            self.pending.push(end);
            self.propose_and_perform(now_ms)?;
        }
        self.resume_questions(now_ms)?;
        self.reclaim.schedule(self.shell.core(), now_ms);
        let has_waiting_messages = self.shell.core().machine().backlog() > 0;
        self.utilisation.note(has_waiting_messages, now_ms);
        if self.role == Role::Leader {
            self.is_level = true;
            self.watch_backups(now_ms);
            self.report(now_ms);
        } else {
            self.report_without_leader(now_ms);
        }
        self.shell.start_read();
        Ok(())
    }

    /// Sends dead letters. Returns the command that removes those that are done.
    fn send_dead_letters(&mut self, now_ms: u64) -> Result<Option<Bytes>, Error> {
        // Dead letters are sent through a session of this node's process. Until the node has caught
        // up with the metadata, the cluster may not know this process, and then nobody would end
        // the session if it failed.
        if self.role != Role::Leader
            || !self.directory.is_up_to_date()
            || self.losses_before.is_some()
        {
            return Ok(None);
        }
        let mut log = Log::of(&mut self.shell);
        let delivered = self.dead_letters.work(&mut log, now_ms);
        log.end()?;
        Ok(delivered)
    }

    fn propose_and_perform(&mut self, now_ms: u64) -> Result<(), Error> {
        loop {
            self.propose(now_ms);
            self.reconfigure(now_ms);
            self.shell.poll(&mut self.outputs)?;
            for id in self.pending.take_discarded() {
                self.credit.remove(id);
                METRICS.discarded_batches.inc();
            }
            self.credit.applied(self.shell.status().applied);
            self.outbox.recovery_epoch = self.shell.core().recovery_epoch();
            self.outbox.credit = if self.role == Role::Follower {
                0
            } else {
                self.credit.per_session()
            };
            if self.outputs.is_empty() {
                self.send_deferred()?;
                if self.role == Role::Leader {
                    self.note_losses();
                }
                let has_request = (self.role == Role::Leader || self.driver.is_local())
                    && self.with_driver(|driver, replica| driver.work(replica, now_ms))?;
                self.send_answers()?;
                self.demand.tell(|| {
                    if self.role == Role::Leader {
                        self.shell.core().machine().demand()
                    } else {
                        0
                    }
                });
                let mut gone = self.outbox.flush();
                gone.retain(|_| self.role != Role::Follower);
                if gone.is_empty() && !has_request {
                    return Ok(());
                }
                for session in gone {
                    self.pending.push(system(&Command::SessionDown(session)));
                }
            } else {
                let outputs = std::mem::take(&mut self.outputs);
                self.perform(outputs, now_ms)?;
            }
        }
    }

    /// Sends the replies and deliveries that were deferred because a peer link was full, or for the
    /// disk.
    fn send_deferred(&mut self) -> Result<(), Error> {
        if !self.outbox.can_send_deferred() {
            return Ok(());
        }
        let mut log = Log::of(&mut self.shell);
        self.outbox.send_deferred(|at| log.poll(at));
        log.end()
    }

    /// Repeats what sessions have yet to act on, because a peer link may have lost it.
    fn repeat_notices(&mut self) -> Result<(), Error> {
        let mut effects = Vec::new();
        self.machine()
            .repeat_notices(RepeatCause::PossibleLoss, &mut effects);
        effects
            .into_iter()
            .try_for_each(|effect| self.effect(effect))
    }

    /// After a failed read, the remaining effects are dropped. The preview and the role still
    /// follow the group, because the replica goes on until its repair begins.
    fn perform(&mut self, outputs: Vec<Output<Effect>>, now_ms: u64) -> Result<(), Error> {
        let mut result = Ok(());
        for output in outputs {
            match output {
                // The same poll has begun a repair, and the log cannot be read.
                Output::Machine(_) if self.shell.core().is_repairing() => {}
                Output::Machine(effect)
                    if self
                        .preview
                        .as_mut()
                        .is_some_and(|preview| preview.was_sent(&effect))
                        || result.is_err() => {}
                Output::Machine(effect) => result = self.effect(effect),
                Output::Role { role, term, leader } => {
                    let changed = self.role_changed(role, term, leader, now_ms);
                    result = result.and(changed);
                }
                // A snapshot install or a membership change needs no action: sessions only see the
                // leader's state.
                Output::Restored | Output::Members => {}
            }
        }
        result
    }

    fn effect(&mut self, effect: Effect) -> Result<(), Error> {
        let mut log = Log::of(&mut self.shell);
        self.outbox.add(effect, self.term, |at| log.poll(at));
        log.end()
    }

    fn role_changed(
        &mut self,
        role: Role,
        term: u64,
        leader: Option<NodeId>,
        now_ms: u64,
    ) -> Result<(), Error> {
        let was = std::mem::replace(&mut self.role, role);
        if std::mem::replace(&mut self.term, term) != term || role != Role::Leader {
            (self.proposals, self.awaited_index) = Default::default();
            self.credit = Credit::default();
            // A follower's readers outlast its terms, and its dormancy.
            if (was, role) != (Role::Follower, Role::Follower) {
                self.driver = (self.new_driver)();
                self.preview = None;
            }
            self.answers.clear();
            self.backups.clear();
            self.ending = Ending::default();
        }
        if role != Role::Leader {
            self.dead_letters.stop();
            self.outbox.stop_leading();
        }
        if (was == Role::Leader) != (role == Role::Leader) {
            self.leaderless_since_ms = None;
            self.reporter.step_down(self.queue.group);
        }
        match role {
            Role::Leader => {
                if was != Role::Leader {
                    tracing::debug!(queue = %self.queue.name, term, "became the leader");
                    self.propose_losses()?;
                    // Applying the log again repeats the deliveries of messages that are long gone.
                    self.outbox
                        .drop_unread(|_, _, at| !self.shell.core().machine().holds(at.index));
                    self.outbox.start_leading(self.leader_epoch(term));
                    self.placement.became_leader();
                    self.check_placement(TransferReason::Automatic, now_ms);
                    let mut effects = Vec::new();
                    self.shell.core().machine().entered_leader(&mut effects);
                    for request in std::mem::take(&mut self.pending_resyncs) {
                        self.driver
                            .on_resync(&request, &**self.shell.core().machine());
                        self.shell.core().machine().resync(&request, &mut effects);
                    }
                    for effect in effects {
                        self.effect(effect)?;
                    }
                    self.with_driver(|driver, replica| driver.elected(replica, now_ms));
                    self.check_sessions(None);
                    self.schedule_session_checks(now_ms);
                    self.find_unreachable_nodes(now_ms);
                    self.proposed_settings = 0;
                    self.utilisation = Utilisation::begin(now_ms);
                    if let Some(queue) = self.metadata.view().queue_by_group(self.group()) {
                        self.update_queue(queue);
                    }
                    self.propose_settings();
                    // Report before the queue receives messages, because the first report is the
                    // baseline for rates.
                    self.report(now_ms);
                }
            }
            Role::Elected => {}
            Role::Follower => {
                // The waiting batches can be dropped: their sessions resend them to the next
                // leader.
                self.pending.clear();
                if leader != Some(self.io.node) {
                    self.directory
                        .leader_is(self.group(), self.leader_epoch(term), leader);
                }
            }
        }
        Ok(())
    }

    /// Replaces the queue's metadata, unless `queue` has older settings than the current metadata.
    fn update_queue(&mut self, queue: Arc<Queue>) {
        if queue.configured >= self.queue.configured && !self.queue.is_ended() {
            if queue.is_ended() {
                self.reporter.hurry();
            }
            self.queue = queue;
            self.dead_letters.apply_settings(self.queue.clone());
        }
    }

    /// Proposes the settings from the metadata, if they are newer than the machine's. Every new
    /// leader does this again; the machine ignores versions that it knows.
    fn propose_settings(&mut self) {
        let version = self.queue.configured;
        let known = self
            .shell
            .core()
            .machine()
            .base()
            .config_version
            .max(self.proposed_settings);
        if self.role == Role::Leader && version > known && !self.queue.is_ended() {
            self.proposed_settings = version;
            let configure = super::config(&self.queue).to_proto(version);
            self.pending
                .push_first(system(&Command::Configure(configure)));
        }
    }

    fn on_batches(&mut self, from: NodeId, bytes: Bytes, now_ms: u64) {
        // An elected replica collects batches although it cannot propose yet, because sessions
        // already send to it.
        if self.role == Role::Follower {
            self.tell_leader(from);
            return;
        }
        // A malformed batch must not reach the log: the machine would ignore it, and its session
        // would not find out.
        if batches(&bytes).any(|batch| batch.is_err()) {
            tracing::warn!(queue = %self.queue.name, from = self.directory.name_of(from), "a node sent a malformed batch");
            return;
        }
        record::split_batches(bytes).for_each(|batch| self.accept(batch, now_ms));
    }

    fn accept(&mut self, bytes: Bytes, now_ms: u64) {
        // Drop a late batch from an ended process: it would create a session that nobody ends.
        let session = record::peek(&bytes).session;
        if self.directory.has_ended(session) {
            return;
        }
        self.follow_clients(session, now_ms);
        if let Some((session, read)) = record::peek_read(&bytes) {
            return self.on_read(session, &read, now_ms);
        }
        let machine = self.shell.core().machine();
        if !self
            .credit
            .accept(&bytes, |session| machine.base().last_seq(session))
        {
            METRICS.resent_batches.inc();
            return;
        }
        self.tail.sample(&bytes, now_ms);
        self.pending.push(bytes);
    }

    /// Tells a node who leads the group, after it has sent something to the wrong replica.
    fn tell_leader(&self, from: NodeId) {
        let status = self.shell.core().status();
        let leader = match self.role {
            Role::Leader => Some(self.io.node),
            Role::Elected => None,
            Role::Follower => status.leader.filter(|leader| *leader != self.io.node),
        };
        if from == self.io.node {
            self.directory
                .leader_is(self.group(), self.leader_epoch(status.term), leader);
        } else if let Some(leader) = leader {
            let leader_epoch = self.leader_epoch(status.term);
            self.directory
                .tell(from, leader_is(self.group(), leader_epoch, leader));
        }
    }

    fn leader_epoch(&self, term: u64) -> LeaderEpoch {
        (self.shell.core().recovery_epoch(), term)
    }

    fn resync(&mut self, request: queue::Resync) -> Result<(), Error> {
        if self.role != Role::Leader {
            if self.role == Role::Follower {
                // Tell the session who leads: it may have nothing else to send, and so no other way
                // to find out.
                self.tell_leader(request.node);
            }
            // Only a session's latest request needs an answer.
            self.pending_resyncs
                .retain(|waiting| waiting.session() != request.session());
            if self.pending_resyncs.len() < RESYNCS_MAX {
                self.pending_resyncs.push(request);
            }
            return Ok(());
        }
        if request.awaits_commit {
            self.shell.core_mut().announce_commit(request.node);
        }
        self.outbox.stream_deliveries += request.delivered_locally;
        let mut effects = Vec::new();
        self.outbox.on_resync(&request);
        self.driver
            .on_resync(&request, &**self.shell.core().machine());
        let machine = self.shell.core().machine();
        machine.resync(&request, &mut effects);
        let mut early = Vec::new();
        if let Some(preview) = &self.preview {
            preview.repeat(machine.expect(), request.session(), &mut early);
        }
        let mut log = Log::of(&mut self.shell);
        for effect in effects {
            self.outbox
                .add_redelivery(effect, self.term, |at| log.poll(at));
        }
        log.end()?;
        self.send_early(early)
    }
}

/// Reads messages from the group's log. Keeps the first error.
pub(super) struct Log<'a> {
    core: &'a mut GroupCore<AnyMachine>,
    failed: Option<Error>,
}

impl<'a> Log<'a> {
    fn of(shell: &'a mut GroupShell<AnyMachine>) -> Self {
        Self {
            core: shell.core_mut(),
            failed: None,
        }
    }

    /// Reads a message if that needs no disk, and fetches it otherwise.
    fn poll(&mut self, at: LogRef) -> Poll<Option<Bytes>> {
        if self.core.fetch(at.index) {
            Poll::Ready(self.read(at))
        } else {
            Poll::Pending
        }
    }

    pub(super) fn entry_with_holes(&mut self, index: u64) -> Option<Payload> {
        if self.core.is_repairing() || self.core.machine().is_lost(index) {
            return None;
        }
        self.core.payload(index).unwrap_or_else(|error| {
            self.failed.get_or_insert(error);
            None
        })
    }

    pub(super) fn end(self) -> Result<(), Error> {
        self.failed.map_or(Ok(()), Err)
    }
}

impl MessageSource for Log<'_> {
    fn machine(&self) -> &dyn MessageMachine {
        &**self.core.machine()
    }

    fn recovery_epoch(&self) -> u64 {
        self.core.recovery_epoch()
    }

    fn fetch(&mut self, at: LogRef) -> bool {
        self.core.fetch(at.index)
    }

    fn read(&mut self, at: LogRef) -> Option<Bytes> {
        let Payload {
            data: payload,
            holes,
            ..
        } = self.entry_with_holes(at.index)?;
        payload
            .get(at.range())
            .filter(|_| !record::is_in_hole(&holes, at.range()))
            .map(|bytes| payload.slice_ref(bytes))
    }
}

impl StreamLog for Log<'_> {
    fn machine(&self) -> &dyn MessageMachine {
        &**self.core.machine()
    }

    fn fetch(&mut self, index: u64) -> bool {
        self.core.fetch(index)
    }

    fn entry(&mut self, index: u64) -> Option<(u64, Bytes)> {
        // The caller reads any message of the entry, so the queue must have removed those that are
        // lost.
        let Payload {
            time_ms,
            data: payload,
            holes,
        } = self.entry_with_holes(index)?;
        (holes.is_empty() || !self.core.machine().has_messages_in(index, &holes))
            .then_some((time_ms, payload))
    }
}
