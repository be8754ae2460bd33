//! The mailbox of a durable queue's replica, whether or not that has an actor.
//!
//! ```text
//!            the sweep loads it              a message, or the sweep
//! Unopened ─────────────────────▶ Dormant ───────────────────────────▶ Awake
//!    │                               ▲─────────── it is idle ───────────┘ ▲
//!    └───────────────────── a message, or the sweep ──────────────────────┘
//! ```
//!
//! No wake-up is lost: the handle counts what it passes to the actor, and under the same lock the
//! actor may only fall dormant if it has handled as many messages. Whoever holds that lock calls
//! neither the directory's tables nor the log writer's listeners, which send to handles.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use actix::Message;
use tokio::sync::oneshot;
use warren_cluster::{GroupId, NodeId};
use warren_directory::contain::contain;
use warren_directory::directory::{Inbound, Replica};
use warren_directory::mailbox::{Mailbox, MailboxRef, Refused};
use warren_directory::metrics::METRICS;
use warren_machines::metadata::Queue;
use warren_proto::group::Digest;
use warren_proto::node::Digests;

use super::dormant::{Dormant, Facts, Listing, Urgency};
use super::environment::Environment;
use super::kinds::is_of_protocol;
use super::replica::{Leftovers, QueueReplica, Waking};
use super::supervisor::SupervisedReplica;

/// A message for the sweep. The mailbox bound can be ignored for all but digests: each follows from
/// a change of a replica or a node, or is awaited by an operator.
#[derive(Message)]
#[rtype(result = "()")]
pub enum SweepEvent {
    /// A replica is new, has fallen dormant or is gone, or its record has changed.
    Look(Arc<Handle>),
    /// Another node has changed, or this one's maintenance mode.
    NodesChanged,
    /// A peer's digests, which have arrived after this many
    /// [changes](warren_directory::directory::PeerChanges).
    Digests {
        from: NodeId,
        changes_seen: u64,
        digests: Digests,
    },
    /// See [`Inbound::Describe`].
    Describe {
        handle: Arc<Handle>,
        in_detail: bool,
        answer: oneshot::Sender<Replica>,
    },
}

enum State {
    /// `needs_actor`: the sweep has found that it cannot be dormant. `has_messages`: a peer has
    /// said so.
    Unopened {
        needs_actor: bool,
        has_messages: bool,
    },
    Dormant(Box<Dormant>, Option<Box<Leftovers>>),
    Awake {
        mailbox: MailboxRef<Inbound>,
        sent: u64,
    },
    /// The queue was deleted, or the replica removed.
    Gone,
}

struct Inner {
    /// The latest that the owner has sent.
    queue: Arc<Queue>,
    state: State,
}

/// What the sweep finds at a handle.
pub(crate) enum Found {
    Gone,
    Awake,
    Unopened,
    /// It has no actor. `chore` says whether it needs one now.
    Asleep {
        chore: Option<Urgency>,
        record: Option<Dormant>,
    },
}

/// See the module's documentation.
pub struct Handle {
    group: GroupId,
    own: Weak<Self>,
    environment: Weak<Environment>,
    inner: Mutex<Inner>,
    /// From its waking until it first has nothing to replicate.
    is_busy: AtomicBool,
}

impl Handle {
    /// Registers the replica in the directory, and starts its actor unless many are awake.
    pub(crate) fn register(queue: Arc<Queue>, environment: &Arc<Environment>) {
        let starts = environment.awake() < environment.dormancy.awake_max || is_of_protocol(&queue);
        let handle = Arc::new_cyclic(|own| Self {
            group: queue.group,
            own: own.clone(),
            environment: Arc::downgrade(environment),
            inner: Mutex::new(Inner {
                queue,
                state: State::Unopened {
                    needs_actor: false,
                    has_messages: false,
                },
            }),
            is_busy: AtomicBool::new(false),
        });
        environment
            .directory
            .register_dormant(handle.group, handle.clone());
        if starts {
            handle.wake(environment);
        }
        handle.look(environment);
    }

    pub fn group(&self) -> GroupId {
        self.group
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn shared(&self) -> Arc<Self> {
        self.own.upgrade().expect("the caller has the handle")
    }

    fn look(&self, environment: &Environment) {
        environment
            .sweep
            .force_send(SweepEvent::Look(self.shared()));
    }

    /// Starts the actor, unless there is one.
    pub(crate) fn wake(&self, environment: &Arc<Environment>) {
        self.start(&mut self.lock(), environment, true);
    }

    /// `may_campaign` is false if a peer wakes the replica: that one leads or campaigns.
    fn start(&self, inner: &mut Inner, environment: &Arc<Environment>, may_campaign: bool) {
        let waking = match std::mem::replace(&mut inner.state, State::Gone) {
            State::Dormant(record, leftovers) => Some(Waking {
                record,
                leftovers,
                may_campaign,
            }),
            State::Unopened { .. } => None,
            other @ (State::Awake { .. } | State::Gone) => return inner.state = other,
        };
        self.is_busy.store(true, Ordering::Relaxed);
        environment.awake.fetch_add(1, Ordering::Relaxed);
        environment
            .directory
            .running()
            .enter(self.group, self.shared());
        METRICS.wake_ups.inc();
        METRICS.awake_replicas.inc();
        let replica = SupervisedReplica::new(
            inner.queue.clone(),
            self.shared(),
            environment.clone(),
            waking,
        );
        inner.state = State::Awake {
            mailbox: environment.start.replica(replica),
            sent: 0,
        };
    }

    /// Must be called when the handle stops passing messages to its actor. Returns how many changes
    /// of peers that has seen.
    fn stop(&self, environment: &Environment) -> u64 {
        self.is_busy.store(false, Ordering::Relaxed);
        environment.awake.fetch_sub(1, Ordering::Relaxed);
        METRICS.awake_replicas.dec();
        environment.directory.running().leave(self.group)
    }

    /// Replaces the actor by the record from `take_apart`, which gets the result of
    /// [`Handle::stop`], if the actor has `handled` all that was sent to it.
    pub(super) fn fall_dormant(
        &self,
        environment: &Environment,
        handled: u64,
        take_apart: impl FnOnce(u64) -> Option<(Dormant, Option<Box<Leftovers>>)>,
    ) -> bool {
        let mut inner = self.lock();
        if !matches!(inner.state, State::Awake { sent, .. } if sent == handled) {
            return false;
        }
        inner.state = match take_apart(self.stop(environment)) {
            Some((record, leftovers)) => State::Dormant(Box::new(record), leftovers),
            None => State::Unopened {
                needs_actor: true,
                has_messages: true,
            },
        };
        self.look(environment);
        true
    }

    #[inline]
    pub(super) fn set_quiet(&self) {
        self.is_busy.store(false, Ordering::Relaxed);
    }

    pub(crate) fn is_gone(&self) -> bool {
        matches!(self.lock().state, State::Gone)
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.is_busy.load(Ordering::Relaxed)
    }

    fn send(&self, message: Inbound, is_forced: bool) -> Result<(), Refused> {
        let mut inner = self.lock();
        match &message {
            Inbound::Stop { .. } | Inbound::Retire(_) => return self.end(inner, message),
            Inbound::Placed(queue) | Inbound::Configured(queue) => {
                let environment = self.environment.upgrade().ok_or(Refused::Closed)?;
                // The actor finds out whether the log has to be applied again.
                if matches!(inner.state, State::Dormant(..))
                    && queue.skipped_entries != inner.queue.skipped_entries
                {
                    self.start(&mut inner, &environment, false);
                }
                inner.queue = queue.clone();
            }
            _ => {}
        }
        if !matches!(inner.state, State::Awake { .. }) {
            let environment = self.environment.upgrade().ok_or(Refused::Closed)?;
            match (message, &mut inner.state) {
                (_, State::Gone) => return Err(Refused::Closed),
                (Inbound::Placed(queue) | Inbound::Configured(queue), _) => {
                    environment.directory.statistics().note_dormant(&queue);
                    self.look(&environment);
                }
                (Inbound::Describe { in_detail, answer }, _) => {
                    environment.sweep.force_send(SweepEvent::Describe {
                        handle: self.shared(),
                        in_detail,
                        answer,
                    });
                }
                (Inbound::LeaderQuery { can_wait: true, .. }, State::Dormant(record, _)) => {
                    if !std::mem::replace(&mut record.is_asked_for, true) {
                        self.look(&environment);
                    }
                }
                // Their senders ask again.
                (Inbound::LeaderQuery { can_wait: true, .. } | Inbound::Compare(..), _) => {}
                (message, _) => {
                    self.start(
                        &mut inner,
                        &environment,
                        !matches!(message, Inbound::Raft { .. }),
                    );
                    return inner.pass(message, is_forced);
                }
            }
            return Ok(());
        }
        inner.pass(message, is_forced)
    }

    /// Handles [`Inbound::Stop`] and [`Inbound::Retire`], which need no actor.
    fn end(&self, mut inner: MutexGuard<'_, Inner>, message: Inbound) -> Result<(), Refused> {
        let environment = self.environment.upgrade().ok_or(Refused::Closed)?;
        let state = std::mem::replace(&mut inner.state, State::Gone);
        let queue = inner.queue.clone();
        drop(inner);
        environment.options.disk_space.forget(self.group);
        let statistics = environment.directory.statistics();
        let io = &environment.io;
        match (state, message) {
            (State::Gone, _) => return Err(Refused::Closed),
            (State::Awake { mailbox, .. }, message) => {
                self.stop(&environment);
                mailbox.force_send(message);
            }
            (_, Inbound::Retire(listener)) => {
                statistics.list_dormant(&queue, None);
                if let Err(error) = io.retire_stored(self.group, listener.clone()) {
                    tracing::warn!(group = self.group, %error, "the remaining state of a removed replica cannot be read");
                    listener.persisted(self.group, 0);
                }
            }
            (_, Inbound::Stop { delete: true }) => {
                statistics.queue_deleted(&queue);
                io.delete_stored(self.group);
            }
            _ => {}
        }
        self.look(&environment);
        Ok(())
    }

    /// Brings the record up to date, and with it the node's statistics. May wait for the disk.
    pub(crate) fn visit(&self, environment: &Environment, facts: &Facts<'_>) -> Found {
        let mut inner = self.lock();
        let Inner { queue, state } = &mut *inner;
        let (record, queue) = match state {
            State::Gone => return Found::Gone,
            State::Awake { .. } => return Found::Awake,
            State::Unopened {
                needs_actor: false, ..
            } => return Found::Unopened,
            State::Unopened { has_messages, .. } => {
                // The leader wakes a replica that it is to add.
                let is_added = queue.move_epoch().is_some()
                    && !queue.founders().contains(&environment.io.node);
                let is_awaited = is_added
                    && environment
                        .io
                        .stored(self.group)
                        .is_ok_and(|it| it.is_none());
                let is_due = facts.reaches_majority(queue.replicas()) && !is_awaited;
                let urgency = if *has_messages {
                    Urgency::InUse
                } else {
                    Urgency::Empty
                };
                return Found::Asleep {
                    chore: is_due.then_some(urgency),
                    record: None,
                };
            }
            State::Dormant(record, _) => {
                record.refresh(queue, facts);
                (Dormant::clone(record), queue.clone())
            }
        };
        drop(inner);
        let listing = record.wanted_listing(&queue, facts);
        if listing != record.listing {
            let report =
                contain(|| record.report(listing, &queue, environment)).unwrap_or_default();
            // If the replica has been awake meanwhile, the sweep is about to look again.
            if let State::Dormant(now, _) = &mut self.lock().state
                && now.digest(environment.io.node, &queue)
                    == record.digest(environment.io.node, &queue)
            {
                now.listing = listing;
                environment
                    .directory
                    .statistics()
                    .list_dormant(&queue, report);
            }
        }
        Found::Asleep {
            chore: record.chore(&queue, facts),
            record: Some(record),
        }
    }

    /// Reads an unopened replica from the store, and leaves it dormant if it can be.
    pub(crate) fn load(&self, environment: &Environment, facts: &Facts<'_>) {
        let is_unopened = |inner: &Inner| {
            matches!(
                inner.state,
                State::Unopened {
                    needs_actor: false,
                    ..
                }
            )
        };
        let Some(queue) = Some(self.lock())
            .filter(|inner| is_unopened(inner))
            .map(|inner| inner.queue.clone())
        else {
            return;
        };
        // The actor meets the same panic or error, and deals with it.
        let record = contain(|| QueueReplica::load(&queue, environment, facts))
            .ok()
            .flatten();
        let mut inner = self.lock();
        if is_unopened(&inner) && inner.queue.skipped_entries == queue.skipped_entries {
            match (record, &mut inner.state) {
                (None, State::Unopened { needs_actor, .. }) => *needs_actor = true,
                (record, state) => {
                    *state = State::Dormant(Box::new(record.expect("it is unopened")), None)
                }
            }
        }
    }

    /// The digest that a dormant replica sends to a peer, if it doubts that one.
    pub(crate) fn digest_for(&self, peer: NodeId, own: NodeId) -> Option<Digest> {
        match &*self.lock() {
            Inner {
                queue,
                state: State::Dormant(record, _),
            } if !record.group.has_same_log(peer) => Some(record.digest(own, queue)),
            _ => None,
        }
    }

    /// Takes note of a peer's digest. Returns a dormant replica's own; one that is awake answers by
    /// itself.
    pub(crate) fn compare(
        &self,
        (own, peer): (NodeId, NodeId),
        digest: Digest,
        is_answer: bool,
        facts: &Facts<'_>,
    ) -> Option<Digest> {
        let mut inner = self.lock();
        let Inner { queue, state } = &mut *inner;
        match state {
            State::Dormant(record, _) => {
                record.refresh(queue, facts);
                record.is_behind |= record.group.compare(peer, &digest);
                return Some(record.digest(own, queue));
            }
            State::Unopened { has_messages, .. } => *has_messages |= digest.has_messages,
            // If this is refused, the peer asks again.
            State::Awake { .. } if !is_answer => {
                _ = inner.pass(Inbound::Compare(peer, digest), false)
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
        facts: &Facts<'_>,
    ) {
        self.load(environment, facts);
        let mut inner = self.lock();
        let Inner { queue, state } = &mut *inner;
        match state {
            State::Dormant(record, _) => {
                record.refresh(queue, facts);
                let record = Dormant::clone(record);
                let queue = queue.clone();
                drop(inner);
                if let Ok(described) =
                    contain(|| record.describe(&queue, environment, in_detail, facts))
                {
                    drop(answer.send(described));
                }
            }
            State::Unopened { .. } if facts.reaches_majority(queue.replicas()) => {
                drop(answer.send(Replica::opening(self.group, environment.io.node)));
            }
            // Without a majority the sweep never wakes it, and an operator may need to know what it
            // has.
            _ => {
                self.start(&mut inner, environment, false);
                let _ = inner.pass(Inbound::Describe { in_detail, answer }, true);
            }
        }
    }

    /// For a simulation's checks: the replica as it would wake. It must not be given any message.
    pub fn peek(&self, now_ms: u64) -> Option<QueueReplica> {
        let inner = self.lock();
        let environment = self.environment.upgrade()?;
        let State::Dormant(record, _) = &inner.state else {
            return None;
        };
        let waking = Waking {
            record: record.clone(),
            leftovers: None,
            may_campaign: false,
        };
        let facts = Facts::new(&environment, now_ms);
        Some(
            QueueReplica::resume(inner.queue.clone(), &environment, waking, &facts)
                .ok()?
                .0,
        )
    }

    /// Whether this node reports for the queue, while it is dormant.
    pub fn is_listed(&self) -> bool {
        matches!(&self.lock().state, State::Dormant(record, _) if record.listing != Listing::None)
    }
}

impl Inner {
    fn pass(&mut self, message: Inbound, is_forced: bool) -> Result<(), Refused> {
        let State::Awake { mailbox, sent } = &mut self.state else {
            return Err(Refused::Closed);
        };
        match is_forced {
            true => mailbox.force_send(message),
            false => mailbox.offer(message)?,
        }
        *sent += 1;
        Ok(())
    }
}

impl Mailbox<Inbound> for Handle {
    fn offer(&self, message: Inbound) -> Result<(), Refused> {
        self.send(message, false)
    }

    fn force_send(&self, message: Inbound) {
        // It is only refused if the replica is gone.
        let _ = self.send(message, true);
    }
}

impl std::fmt::Debug for Handle {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "the replica of group {}", self.group)
    }
}
