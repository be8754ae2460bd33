//! The mailbox of a durable queue's replica, whether or not the replica has an actor.
//!
//! ```text
//!            the sweep loads it              a message, or the sweep
//! Unopened ─────────────────────▶ Dormant ───────────────────────────▶ Awake
//!    │                               ▲─────────── it is idle ───────────┘ ▲
//!    └───────────────────── a message, or the sweep ──────────────────────┘
//! ```
//!
//! A *dormant* replica is only a small *record* in memory, without an actor. The *sweep*
//! (`replicas/sweep.rs`) is the background task that loads such replicas, and wakes those that have
//! work.
//!
//! No wake-up is lost: the handle counts the messages that it passes to the actor, and under the
//! same lock the actor may only fall dormant if it has handled as many. Code that holds that lock
//! must call neither the directory's tables nor the log writer's listeners, because those send to
//! handles.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use actix::Message;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use warren_cluster::{GroupId, NodeId};
use warren_directory::contain::catch_panic;
use warren_directory::directory::{Inbound, Replica};
use warren_directory::mailbox::{Mailbox, MailboxRef, Refused};
use warren_directory::metrics::METRICS;
use warren_machines::metadata::Queue;
use warren_proto::group::Digest;
use warren_proto::node::Digests;

use super::SendMode;
use super::dormant::{ClusterFacts, DormantRecord, StatisticsRole, WakeUrgency};
use super::environment::Environment;
use super::kinds::belongs_to_protocol;
use super::replica::{DormantExtras, QueueReplica, WakeUpState};
use super::supervisor::SupervisedReplica;

/// A message for the sweep, the background task that looks after dormant replicas. Senders may
/// ignore the mailbox bound for all but `Digests`: each of the others follows from a change of a
/// replica or a node, or is awaited by an operator.
#[derive(Message)]
#[rtype(result = "()")]
pub enum SweepEvent {
    /// Asks the sweep to check a replica that is new, has fallen dormant or is gone, or whose
    /// dormant record has changed.
    VisitReplica(Arc<ReplicaHandle>),
    /// Another node's state has changed, or this node's maintenance mode.
    NodesChanged,
    /// A peer has sent the digests (term and last log index) of its replicas, for comparison with
    /// this node's.
    Digests {
        from: NodeId,
        /// How many [changes of peers](warren_directory::directory::PeerChanges) there had been
        /// when the digests arrived.
        seen_peer_change_count: u64,
        digests: Digests,
    },
    /// An operator asks for the description of a replica that has no actor. The sweep answers this
    /// [`Inbound::Describe`] in its place.
    Describe {
        handle: Arc<ReplicaHandle>,
        in_detail: bool,
        answer: oneshot::Sender<Replica>,
    },
}

/// Whether a replica has an actor, a dormant record, or neither.
enum State {
    /// The replica has neither an actor nor a record in memory.
    Unopened {
        /// Whether the sweep has found that the replica cannot be dormant.
        needs_actor: bool,
        /// Whether a peer has said that the queue has messages.
        has_messages: bool,
    },
    /// The replica is a record without an actor.
    Dormant(Box<DormantRecord>, Option<Box<DormantExtras>>),
    /// The replica has an actor.
    Awake {
        mailbox: MailboxRef<Inbound>,
        /// The number of messages that the handle has passed to this actor.
        sent_count: u64,
    },
    /// The queue was deleted, or the replica removed.
    Gone,
}

/// The part of a [`ReplicaHandle`] that is behind its lock.
struct HandleInner {
    /// The queue's latest metadata that this handle was sent.
    queue: Arc<Queue>,
    state: State,
}

/// The state of a replica, as its handle reports it to the sweep that looks after dormant replicas.
pub(crate) enum HandleStatus {
    /// The queue was deleted, or the replica removed.
    Gone,
    /// The replica has an actor.
    Awake,
    /// The sweep has yet to load the replica from the store.
    Unopened,
    /// The replica has no actor, and the sweep has nothing to load.
    WithoutActor {
        /// How urgently the replica has to be woken. `None` if it needs no actor now.
        wake_urgency: Option<WakeUrgency>,
        /// A copy of the replica's record. `None` if only an actor can open the replica.
        record: Option<DormantRecord>,
    },
}

/// The mailbox of a durable queue's replica. It passes messages to the replica's actor, and first
/// starts that actor if the replica is dormant or unopened.
pub struct ReplicaHandle {
    group: GroupId,
    weak_self: Weak<Self>,
    environment: Weak<Environment>,
    inner: Mutex<HandleInner>,
    /// Set from the replica's waking until it first has nothing to replicate.
    is_busy: AtomicBool,
}

impl ReplicaHandle {
    /// Registers a new handle in the directory, and starts the replica's actor unless many replicas
    /// are awake.
    pub(crate) fn register(queue: Arc<Queue>, environment: &Arc<Environment>) {
        let starts_awake = environment.awake_count() < environment.dormancy.awake_count_threshold
            || belongs_to_protocol(&queue);
        let state = State::Unopened {
            needs_actor: false,
            has_messages: false,
        };
        let handle = Arc::new_cyclic(|weak_self| Self {
            group: queue.group,
            weak_self: weak_self.clone(),
            environment: Arc::downgrade(environment),
            inner: Mutex::new(HandleInner { queue, state }),
            is_busy: AtomicBool::new(false),
        });

        let directory = &environment.directory;
        directory.register_dormant(handle.group, handle.clone());
        if starts_awake {
            handle.wake(environment);
        }
        handle.notify_sweep(environment);
    }

    /// The Raft group of the replica.
    pub fn group(&self) -> GroupId {
        self.group
    }

    fn to_arc(&self) -> Arc<Self> {
        self.weak_self.upgrade().expect("the caller has the handle")
    }

    /// The node's environment. Fails once the node is stopping.
    fn environment(&self) -> Result<Arc<Environment>, Refused> {
        self.environment.upgrade().ok_or(Refused::Closed)
    }

    /// Asks the sweep, which looks after dormant replicas, to check this replica because its state
    /// has changed.
    fn notify_sweep(&self, environment: &Environment) {
        let event = SweepEvent::VisitReplica(self.to_arc());
        environment.sweep_mailbox.force_send(event);
    }

    /// Starts the replica's actor, unless it has one or is gone.
    pub(crate) fn wake(&self, environment: &Arc<Environment>) {
        let may_campaign = true;
        self.start_actor(&mut self.inner.lock(), environment, may_campaign);
    }

    /// Starts the actor of a dormant or unopened replica, and does nothing for any other.
    /// `may_campaign` says whether a dormant replica without a leader may start an election.
    fn start_actor(
        &self,
        inner: &mut HandleInner,
        environment: &Arc<Environment>,
        may_campaign: bool,
    ) {
        let waking = match std::mem::replace(&mut inner.state, State::Gone) {
            State::Dormant(record, extras) => Some(WakeUpState {
                record,
                extras,
                may_campaign,
            }),
            State::Unopened { .. } => None,
            unchanged @ (State::Awake { .. } | State::Gone) => {
                inner.state = unchanged;
                return;
            }
        };

        self.is_busy.store(true, Ordering::Relaxed);
        environment.awake_count.fetch_add(1, Ordering::Relaxed);
        let running = environment.directory.running_actors();
        running.register(self.group, self.to_arc());
        METRICS.replica_wake_ups.inc();
        METRICS.awake_replicas.inc();

        let queue = inner.queue.clone();
        let replica = SupervisedReplica::new(queue, self.to_arc(), environment.clone(), waking);
        inner.state = State::Awake {
            mailbox: environment.actor_starter.start_replica(replica),
            sent_count: 0,
        };
    }

    /// Stops counting the replica as awake. Must be called when the handle stops passing messages
    /// to its actor. Returns how many changes of the peers' states the actor was told of.
    fn deregister_actor(&self, environment: &Environment) -> u64 {
        self.is_busy.store(false, Ordering::Relaxed);
        environment.awake_count.fetch_sub(1, Ordering::Relaxed);
        METRICS.awake_replicas.dec();
        environment
            .directory
            .running_actors()
            .unregister(self.group)
    }

    /// Replaces the actor by a dormant record, unless the actor has yet to handle a message that
    /// was sent to it. Returns whether it did, in which case the actor must stop.
    ///
    /// `handled_count` is the number of messages that the actor has handled. `make_record` gets the
    /// number of changes of the peers' states that the actor was told of. If `make_record` returns
    /// `None`, the replica has to be opened from the store again.
    pub(super) fn try_become_dormant(
        &self,
        environment: &Environment,
        handled_count: u64,
        make_record: impl FnOnce(u64) -> Option<(DormantRecord, Option<Box<DormantExtras>>)>,
    ) -> bool {
        let mut inner = self.inner.lock();
        let has_handled_all =
            matches!(inner.state, State::Awake { sent_count, .. } if sent_count == handled_count);
        if !has_handled_all {
            return false;
        }

        let changes_seen = self.deregister_actor(environment);
        inner.state = match make_record(changes_seen) {
            Some((record, leftovers)) => State::Dormant(Box::new(record), leftovers),
            None => State::Unopened {
                needs_actor: true,
                has_messages: true,
            },
        };
        self.notify_sweep(environment);
        true
    }

    /// Records that the replica has finished the work that it was woken for.
    #[inline]
    pub(super) fn clear_busy(&self) {
        self.is_busy.store(false, Ordering::Relaxed);
    }

    /// Whether the queue was deleted, or the replica removed.
    pub(crate) fn is_gone(&self) -> bool {
        matches!(self.inner.lock().state, State::Gone)
    }

    /// Whether the replica is still doing the work that it was woken for: it has had something to
    /// replicate ever since it woke.
    pub(crate) fn is_busy(&self) -> bool {
        self.is_busy.load(Ordering::Relaxed)
    }

    /// Passes a message to the replica's actor, or deals with it in the absence of an actor.
    fn send(&self, message: Inbound, mode: SendMode) -> Result<(), Refused> {
        let mut inner = self.inner.lock();
        match &message {
            Inbound::Stop { .. } | Inbound::Retire(_) => return self.end_replica(inner, message),
            Inbound::PlacementChanged(queue) | Inbound::SettingsChanged(queue) => {
                let environment = self.environment()?;
                // Only the actor can find out whether the log has to be applied again.
                if matches!(inner.state, State::Dormant(..))
                    && queue.skipped_entries != inner.queue.skipped_entries
                {
                    let may_campaign = false;
                    self.start_actor(&mut inner, &environment, may_campaign);
                }
                inner.queue = queue.clone();
            }
            _ => {}
        }

        match inner.state {
            State::Awake { .. } => inner.send_to_actor(message, mode),
            State::Gone => Err(Refused::Closed),
            State::Unopened { .. } | State::Dormant(..) => {
                self.send_without_actor(&mut inner, message, mode)
            }
        }
    }

    /// Deals with a message for a dormant or unopened replica. Starts the actor only if the message
    /// needs one.
    fn send_without_actor(
        &self,
        inner: &mut HandleInner,
        message: Inbound,
        mode: SendMode,
    ) -> Result<(), Refused> {
        let environment = self.environment()?;
        match message {
            Inbound::PlacementChanged(queue) | Inbound::SettingsChanged(queue) => {
                environment
                    .directory
                    .statistics()
                    .mark_queue_dormant(&queue);
                self.notify_sweep(&environment);
            }
            Inbound::Describe { in_detail, answer } => {
                environment.sweep_mailbox.force_send(SweepEvent::Describe {
                    handle: self.to_arc(),
                    in_detail,
                    answer,
                });
            }
            // The sweep wakes a dormant replica at its own pace. An unopened one ignores the query,
            // which its sender repeats.
            Inbound::LeaderQuery { can_wait: true, .. } => {
                if let State::Dormant(record, _) = &mut inner.state
                    && !record.has_leader_query
                {
                    record.has_leader_query = true;
                    self.notify_sweep(&environment);
                }
            }
            // The digest can be dropped: the peer sends it again.
            Inbound::CompareDigest(..) => {}
            message => {
                // A peer that sends a Raft message leads or campaigns already.
                let may_campaign = !matches!(message, Inbound::Raft { .. });
                self.start_actor(inner, &environment, may_campaign);
                return inner.send_to_actor(message, mode);
            }
        }
        Ok(())
    }

    /// Ends the replica for an [`Inbound::Stop`] or an [`Inbound::Retire`]. No actor is started for
    /// that.
    fn end_replica(
        &self,
        mut inner: MutexGuard<'_, HandleInner>,
        message: Inbound,
    ) -> Result<(), Refused> {
        let environment = self.environment()?;
        let previous_state = std::mem::replace(&mut inner.state, State::Gone);
        let queue = inner.queue.clone();
        drop(inner);

        environment.options.disk_space.remove_group(self.group);
        let statistics = environment.directory.statistics();
        let io = &environment.io;
        match (previous_state, message) {
            (State::Gone, _) => return Err(Refused::Closed),
            (State::Awake { mailbox, .. }, message) => {
                self.deregister_actor(&environment);
                mailbox.force_send(message);
            }
            (_, Inbound::Retire(listener)) => {
                statistics.set_dormant_queue_report(&queue, None);
                if let Err(error) = io.retire_stored_replica(self.group, listener.clone()) {
                    tracing::warn!(
                        group = self.group.get(),
                        %error,
                        "the remaining state of a removed replica cannot be read"
                    );
                    listener.on_persisted(self.group, 0);
                }
            }
            (_, Inbound::Stop { delete: true }) => {
                statistics.queue_deleted(&queue);
                io.delete_stored_group(self.group);
            }
            _ => {}
        }
        self.notify_sweep(&environment);
        Ok(())
    }

    /// Returns the replica's state, and whether it must be woken. For a dormant replica, first
    /// updates its record with the changes of other nodes, and the queue's statistics on this node.
    /// May wait for the disk.
    pub(crate) fn refresh_status(
        &self,
        environment: &Environment,
        facts: &ClusterFacts<'_>,
    ) -> HandleStatus {
        let mut inner = self.inner.lock();
        let HandleInner { queue, state } = &mut *inner;
        let record = match state {
            State::Gone => return HandleStatus::Gone,
            State::Awake { .. } => return HandleStatus::Awake,
            State::Unopened {
                needs_actor: false, ..
            } => return HandleStatus::Unopened,
            State::Unopened { has_messages, .. } => {
                let urgency = if *has_messages {
                    WakeUrgency::QueueInUse
                } else {
                    WakeUrgency::QueueEmpty
                };
                let is_due = self.should_open_now(queue, environment, facts);
                return HandleStatus::WithoutActor {
                    wake_urgency: is_due.then_some(urgency),
                    record: None,
                };
            }
            State::Dormant(record, _) => {
                record.apply_peer_changes(queue, facts);
                DormantRecord::clone(record)
            }
        };
        let queue = queue.clone();
        drop(inner);

        self.update_statistics_role(&record, &queue, environment, facts);
        HandleStatus::WithoutActor {
            wake_urgency: record.pending_work_urgency(&queue, facts),
            record: Some(record),
        }
    }

    /// Whether the sweep should start the actor of an unopened replica that cannot be dormant.
    fn should_open_now(
        &self,
        queue: &Queue,
        environment: &Environment,
        facts: &ClusterFacts<'_>,
    ) -> bool {
        let io = &environment.io;
        let is_being_added =
            queue.move_epoch().is_some() && !queue.initial_voters().contains(&io.node);
        // The leader itself wakes a new replica that it is about to add.
        let waits_for_leader =
            is_being_added && matches!(io.stored_replica_state(self.group), Ok(None));
        facts.reaches_majority(queue.replicas()) && !waits_for_leader
    }

    /// Starts, changes or ends this node's reporting of the dormant queue's statistics, if its
    /// [`StatisticsRole`] has to change. `record` is a copy, because building the report may wait
    /// for the disk, and must not hold the lock meanwhile.
    fn update_statistics_role(
        &self,
        record: &DormantRecord,
        queue: &Arc<Queue>,
        environment: &Environment,
        facts: &ClusterFacts<'_>,
    ) {
        let listing = record.wanted_statistics_role(queue, facts);
        if listing == record.statistics_role {
            return;
        }
        let report = catch_panic(|| record.statistics_report(listing, queue, environment))
            .unwrap_or_default();

        // If the replica has been awake meanwhile, the sweep is about to visit it again.
        let this_node = environment.io.node;
        if let State::Dormant(current, _) = &mut self.inner.lock().state
            && current.digest(this_node, queue) == record.digest(this_node, queue)
        {
            current.statistics_role = listing;
            let statistics = environment.directory.statistics();
            statistics.set_dormant_queue_report(queue, report);
        }
    }

    /// Reads an unopened replica from the store, and leaves it dormant if it can be.
    pub(crate) fn load_from_store(&self, environment: &Environment, facts: &ClusterFacts<'_>) {
        let inner = self.inner.lock();
        if !inner.awaits_loading() {
            return;
        }
        let queue = inner.queue.clone();
        drop(inner);

        // After a panic or an error the replica gets an actor, which runs into the same failure and
        // handles it.
        let record =
            catch_panic(|| QueueReplica::load_dormant(&queue, environment, facts)).unwrap_or(None);

        let mut inner = self.inner.lock();
        if !inner.awaits_loading() || inner.queue.skipped_entries != queue.skipped_entries {
            return;
        }
        if let Some(record) = record {
            inner.state = State::Dormant(Box::new(record), None);
        } else if let State::Unopened { needs_actor, .. } = &mut inner.state {
            *needs_actor = true;
        }
    }

    /// The summary of this replica's log to send to `peer` for comparison. `None` if the replica is
    /// not dormant, or already knows that the peer has the same log.
    pub(crate) fn digest_for(&self, peer: NodeId, this_node: NodeId) -> Option<Digest> {
        let inner = self.inner.lock();
        let State::Dormant(record, _) = &inner.state else {
            return None;
        };
        if record.group.has_same_log(peer) {
            return None;
        }
        Some(record.digest(this_node, &inner.queue))
    }

    /// Compares the replica's log with a peer's digest (term and last index). If the replica is
    /// dormant, returns its own digest for the answer. An awake replica gets the digest as a
    /// message and answers the peer itself, unless the digest is already an answer.
    pub(crate) fn compare_digest(
        &self,
        this_node: NodeId,
        peer: NodeId,
        digest: Digest,
        is_answer: bool,
        facts: &ClusterFacts<'_>,
    ) -> Option<Digest> {
        let mut inner = self.inner.lock();
        let HandleInner { queue, state } = &mut *inner;
        match state {
            State::Dormant(record, _) => {
                record.apply_peer_changes(queue, facts);
                let is_peer_ahead = record.group.compare_peer_digest(peer, &digest);
                if is_peer_ahead {
                    record.is_behind = true;
                }
                return Some(record.digest(this_node, queue));
            }
            State::Unopened { has_messages, .. } => {
                if digest.has_messages {
                    *has_messages = true;
                }
            }
            State::Awake { .. } if !is_answer => {
                // If the mailbox refuses this, the peer asks again.
                let _ = inner.send_to_actor(Inbound::CompareDigest(peer, digest), SendMode::Offer);
            }
            State::Awake { .. } | State::Gone => {}
        }
        None
    }

    /// Answers [`Inbound::Describe`] for a replica that had no actor when it was asked.
    pub(crate) fn describe(
        &self,
        environment: &Arc<Environment>,
        in_detail: bool,
        answer: oneshot::Sender<Replica>,
        facts: &ClusterFacts<'_>,
    ) {
        self.load_from_store(environment, facts);

        let mut inner = self.inner.lock();
        let HandleInner { queue, state } = &mut *inner;
        match state {
            State::Dormant(record, _) => {
                record.apply_peer_changes(queue, facts);
                let record = DormantRecord::clone(record);
                let queue = queue.clone();
                drop(inner);

                let result = catch_panic(|| record.describe(&queue, environment, in_detail, facts));
                if let Ok(description) = result {
                    let _ = answer.send(description);
                }
            }
            State::Unopened { .. } if facts.reaches_majority(queue.replicas()) => {
                let _ = answer.send(Replica::opening(self.group, environment.io.node));
            }
            // Without a majority the sweep never opens the replica, but an operator may need to
            // know what it holds. So its actor answers.
            State::Unopened { .. } | State::Awake { .. } | State::Gone => {
                let may_campaign = false;
                self.start_actor(&mut inner, environment, may_campaign);
                let question = Inbound::Describe { in_detail, answer };
                let _ = inner.send_to_actor(question, SendMode::Force);
            }
        }
    }

    /// Returns a copy of a dormant replica as it would wake, for a simulation's checks. The copy
    /// must not be given any message.
    pub fn copy_dormant_replica(&self, now_ms: u64) -> Option<QueueReplica> {
        let inner = self.inner.lock();
        let environment = self.environment.upgrade()?;
        let State::Dormant(record, _) = &inner.state else {
            return None;
        };

        let waking = WakeUpState {
            record: record.clone(),
            extras: None,
            may_campaign: false,
        };
        let facts = ClusterFacts::new(&environment, now_ms);
        let queue = inner.queue.clone();
        let (replica, _) = QueueReplica::from_dormant(queue, &environment, waking, &facts).ok()?;
        Some(replica)
    }

    /// Whether the replica is dormant, and this node reports the queue's statistics.
    pub fn reports_dormant_statistics(&self) -> bool {
        match &self.inner.lock().state {
            State::Dormant(record, _) => record.statistics_role != StatisticsRole::NotReporting,
            State::Unopened { .. } | State::Awake { .. } | State::Gone => false,
        }
    }
}

impl HandleInner {
    /// Whether the replica is unopened, and the sweep has not tried to load it yet.
    fn awaits_loading(&self) -> bool {
        matches!(self.state, State::Unopened { needs_actor, .. } if !needs_actor)
    }

    /// Passes a message to the replica's actor and counts it. Fails if there is no actor, or if its
    /// mailbox refuses the message.
    fn send_to_actor(&mut self, message: Inbound, mode: SendMode) -> Result<(), Refused> {
        let State::Awake {
            mailbox,
            sent_count,
        } = &mut self.state
        else {
            return Err(Refused::Closed);
        };
        match mode {
            SendMode::Force => mailbox.force_send(message),
            SendMode::Offer => mailbox.try_deliver(message)?,
        }
        *sent_count += 1;
        Ok(())
    }
}

impl Mailbox<Inbound> for ReplicaHandle {
    fn try_deliver(&self, message: Inbound) -> Result<(), Refused> {
        self.send(message, SendMode::Offer)
    }

    fn force_send(&self, message: Inbound) {
        // A forced message is only refused if the replica is gone.
        let _ = self.send(message, SendMode::Force);
    }
}

impl std::fmt::Debug for ReplicaHandle {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "the replica of group {}", self.group)
    }
}
