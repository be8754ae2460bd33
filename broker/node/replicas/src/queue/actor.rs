//! The actor around a [`SupervisedReplica`]: its mailbox, timers and clock.
//!
//! While the mailbox is empty, short messages bypass it, and their sender's thread handles them
//! [inline], as a *job* that it runs after the event that it is handling. So a connection and its
//! queue share a thread, and a follower's append needs only the threads of the peer link and of the
//! log writer. The replica still gets one message at a time, in order.

use std::sync::{Arc, LazyLock, Weak};
use std::time::{Duration, Instant};

use actix::dev::channel;
use actix::prelude::*;
use tokio::sync::Semaphore;
use warren_cluster::group::{Error, Event, is_steady_state_message};
use warren_cluster::inline::{self, InlineJob, ThreadKind};
use warren_directory::clock::node_time_ms;
use warren_directory::directory::Inbound;
use warren_directory::fairness::{ActorTurn, FilterTurn};
use warren_directory::fatal;
use warren_directory::mailbox::{Mailbox, MailboxRef, Refused, force_send_to};

use self::bypass::{ActorMailbox, Bypass, InlineHandler};
use super::SendMode;
use super::supervisor::{ActorFlow, SupervisedReplica};
use super::timer::QueueTimer;

mod bypass;

/// The length of a Raft tick.
const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// The size of the longest message that its sender's thread handles itself. For a longer one,
/// working in parallel is worth the cost of waking the actor.
const INLINE_BYTES_MAX: usize = 4 << 10;
/// An IO thread handles a queue's messages inline only while the queue has at most this many ready
/// messages. One command can affect all ready messages, and the whole node waits while an IO thread
/// is busy.
const IO_THREAD_BACKLOG_MAX: u64 = 1 << 16;

/// Limits how many replicas are opened at a time, each on a thread of its own. It allows several,
/// so that a replica with a deep backlog does not keep the others waiting.
static OPENING_PERMITS: Semaphore = Semaphore::const_new(4);
/// All replicas tick at multiples of [`TICK_INTERVAL`] after this instant. So they share a wake-up,
/// and their heartbeats share a frame.
static TICK_ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// The actor that runs one replica of a durable queue.
pub struct QueueActor {
    shared: Arc<SharedMailbox>,
    /// Limits how long the actor runs before it yields its thread.
    time_slice: ActorTurn,
}

/// The replica's [`Mailbox`], through which senders reach it. It also holds the actor's state, so
/// that a sender's thread can handle short messages inline.
struct SharedMailbox {
    weak_self: Weak<Self>,
    bypass: Bypass<Addr<QueueActor>>,
}

/// The replica and its timers.
struct ActorState {
    replica: SupervisedReplica,
    /// The timer for the next Raft tick, while the replica needs ticks.
    tick_timer: Option<SpawnHandle>,
    timer: QueueTimer,
    /// Whether the actor is waiting for a time slice for filter expressions ([`FilterTurn`]), is
    /// using one, or is in the pause after one.
    has_requested_filter_turn: bool,
}

/// Tells the actor to set its timers, because a message that another thread handled for it has made
/// a new timer necessary.
#[derive(Message)]
#[rtype(result = "()")]
struct SetTimers;

impl QueueActor {
    /// Starts the actor of a replica on `arbiter`, and returns its mailbox.
    pub fn start(arbiter: &ArbiterHandle, replica: SupervisedReplica) -> MailboxRef<Inbound> {
        let time_slice = super::actor_time_slice(replica.queue());
        let (sender, receiver) = channel::channel(super::mailbox_capacity(replica.queue()));
        let mailbox = Arc::new_cyclic(|weak_self| SharedMailbox {
            weak_self: weak_self.clone(),
            bypass: Bypass::new(Addr::new(sender)),
        });

        let shared = mailbox.clone();
        arbiter.spawn(async move {
            let Some(replica) = open_or_wake_replica(replica).await else {
                return;
            };
            *shared.bypass.lock_state() = Some(ActorState {
                replica,
                tick_timer: None,
                timer: QueueTimer::default(),
                has_requested_filter_turn: false,
            });
            Context::with_receiver(receiver).run(Self { shared, time_slice });
        });
        mailbox
    }

    /// Locks the replica's state and runs one [step](run_step) that no mailbox message has caused,
    /// such as a timer's.
    fn lock_and_run_step(
        &mut self,
        ctx: &mut Context<Self>,
        step: impl FnOnce(&mut ActorState, u64) -> Result<ActorFlow, Error>,
    ) {
        let mut state = self.shared.bypass.lock_state();
        run_step(&mut state, &mut self.time_slice, ctx, step);
    }
}

/// Opens or wakes a replica. Opening waits for the disk, so it runs on another thread. Returns
/// `None` if the node stops meanwhile.
async fn open_or_wake_replica(mut replica: SupervisedReplica) -> Option<SupervisedReplica> {
    let waits_for_disk = replica.is_unopened();
    let begin = move || {
        if let Err(error) = replica.start(node_time_ms()) {
            fatal::stop_for_group_error(&error);
        }
        replica
    };
    if !waits_for_disk {
        return Some(begin());
    }

    let _permit = OPENING_PERMITS.acquire().await;
    tokio::task::spawn_blocking(begin).await.ok()
}

/// Calls `step` with the state and the current time. Then sets the timers, or stops the actor if
/// `step` says so. Does nothing if the actor has stopped already.
fn run_step(
    locked_state: &mut Option<ActorState>,
    turn: &mut ActorTurn,
    ctx: &mut Context<QueueActor>,
    step: impl FnOnce(&mut ActorState, u64) -> Result<ActorFlow, Error>,
) {
    let Some(state) = locked_state else {
        return;
    };
    let began_ms = node_time_ms();
    match step(state, began_ms) {
        Ok(ActorFlow::Continue) => {
            let ended_ms = state.set_timers(ctx);
            turn.yield_if_overdue(ctx, began_ms, ended_ms);
        }
        Ok(ActorFlow::Stop) => {
            *locked_state = None;
            ctx.stop();
        }
        Err(error) => fatal::stop_for_group_error(&error),
    }
}

impl ActorState {
    /// Starts the timers that the replica needs, and stops the others. Returns the current time,
    /// which saves the caller a look at the clock.
    fn set_timers(&mut self, ctx: &mut Context<QueueActor>) -> u64 {
        self.schedule_tick(ctx);
        self.schedule_filter_turn(ctx);

        let now_ms = node_time_ms();
        match self.replica.next_wake(now_ms) {
            Some(next_wake) => self.timer.arm(ctx, next_wake, |actor, ctx| {
                actor.lock_and_run_step(ctx, Self::on_timer);
            }),
            None => self.timer.stop(ctx),
        }
        now_ms
    }

    fn on_timer(&mut self, now_ms: u64) -> Result<ActorFlow, Error> {
        let needs_entry = self.timer.on_fired(now_ms);
        self.replica.on_timer(needs_entry, now_ms)?;
        self.replica.become_dormant_if_idle(now_ms)
    }

    /// Whether a stream's filter expressions need a time slice that the actor has not asked for
    /// yet.
    fn needs_filter_turn(&self) -> bool {
        if self.has_requested_filter_turn {
            return false;
        }
        let replica = self.replica.replica();
        replica.is_some_and(|replica| replica.needs_filter_turn())
    }

    /// Asks for a time slice for a stream's filter expressions, if they need one. The actor goes on
    /// serving its mailbox until the time slice is granted, and during the pause that follows it.
    fn schedule_filter_turn(&mut self, ctx: &mut Context<QueueActor>) {
        if !self.needs_filter_turn() {
            return;
        }
        self.has_requested_filter_turn = true;

        let granted = fut::wrap_future(FilterTurn::acquire());
        let rested = granted.then(|turn: FilterTurn, actor: &mut QueueActor, ctx| {
            let resting =
                turn.run_then_pause(&mut || actor.lock_and_run_step(ctx, Self::on_filter_turn));
            fut::wrap_future(resting)
        });
        ctx.spawn(rested.map(|(), actor: &mut QueueActor, ctx| {
            if let Some(state) = &mut *actor.shared.bypass.lock_state() {
                state.has_requested_filter_turn = false;
                state.schedule_filter_turn(ctx);
            }
        }));
    }

    fn on_filter_turn(&mut self, now_ms: u64) -> Result<ActorFlow, Error> {
        self.replica.run_filters(now_ms)?;
        Ok(ActorFlow::Continue)
    }

    /// Starts the timer for the next Raft tick if the replica needs ticks, and stops it otherwise.
    fn schedule_tick(&mut self, ctx: &mut Context<QueueActor>) {
        if self.replica.needs_ticks() {
            if self.tick_timer.is_none() {
                let timer = ctx.run_later(time_until_next_tick(), |actor, ctx| {
                    actor.lock_and_run_step(ctx, Self::on_tick);
                });
                self.tick_timer = Some(timer);
            }
        } else if let Some(timer) = self.tick_timer.take() {
            ctx.cancel_future(timer);
            self.release_memory_if_idle();
        }
    }

    fn on_tick(&mut self, now_ms: u64) -> Result<ActorFlow, Error> {
        self.tick_timer = None;
        self.replica.tick(now_ms)?;
        self.release_memory_if_idle();
        Ok(ActorFlow::Continue)
    }

    fn release_memory_if_idle(&mut self) {
        if !self.replica.needs_ticks() {
            self.replica.release_memory(node_time_ms());
        }
    }

    /// Whether the replica needs the actor sooner than any of the running timers fires.
    fn needs_new_timer(&mut self, now_ms: u64) -> bool {
        if let Some(next_wake) = self.replica.next_wake(now_ms)
            && self.timer.update_and_get_rearm_time_ms(next_wake).is_some()
        {
            return true;
        }
        let lacks_tick = self.tick_timer.is_none() && self.replica.needs_ticks();
        lacks_tick || self.needs_filter_turn()
    }
}

/// The time until the next tick that all replicas share and that is at least half a tick away.
fn time_until_next_tick() -> Duration {
    let elapsed = TICK_ORIGIN.elapsed();
    let nearest_tick = (elapsed + TICK_INTERVAL / 2).div_duration_f64(TICK_INTERVAL) as u32;
    TICK_INTERVAL * (nearest_tick + 1) - elapsed
}

impl ActorMailbox for Addr<QueueActor> {
    type Message = Inbound;
    type State = ActorState;
    type Lock<T> = parking_lot::Mutex<T>;

    fn offer(&self, message: Inbound) -> Result<(), Refused> {
        Ok(self.try_send(message)?)
    }

    fn force_send(&self, message: Inbound) {
        force_send_to(self, message);
    }

    fn request_timers(&self) {
        // The mailbox bound can be ignored: at most one request is outstanding.
        force_send_to(self, SetTimers);
    }
}

impl InlineHandler<Addr<QueueActor>> for ThreadKind {
    fn may_handle(&self, state: &ActorState) -> bool {
        if *self == Self::Worker {
            return true;
        }
        state.replica.replica().is_some_and(|replica| {
            replica.core().can_handle_events_quickly()
                && replica.machine().backlog_len() <= IO_THREAD_BACKLOG_MAX
        })
    }

    fn handle(&self, state: &mut ActorState, message: Inbound) {
        if let Err(error) = state.replica.handle(message, node_time_ms()) {
            fatal::stop_for_group_error(&error);
        }
    }

    fn needs_new_timer(&self, state: &mut ActorState) -> bool {
        state.needs_new_timer(node_time_ms())
    }
}

impl SharedMailbox {
    /// Sends a message to the replica. If the message is short and the calling thread accepts the
    /// work, that thread handles it after its current event. Otherwise the message goes through the
    /// actor's mailbox.
    fn send(&self, message: Inbound, mode: SendMode) -> Result<(), Refused> {
        let is_short = match &message {
            Inbound::Batch { bytes, .. } => bytes.len() <= INLINE_BYTES_MAX,
            Inbound::Raft { bytes, .. } => {
                bytes.len() <= INLINE_BYTES_MAX && is_steady_state_message(bytes)
            }
            Inbound::Group(Event::Persisted(_)) => true,
            _ => false,
        };
        self.bypass
            .send(message, mode, || is_short && self.schedule_job())
    }

    /// Asks the calling thread to call [`InlineJob::run`] once it has finished the event that it is
    /// handling. Returns whether it will.
    fn schedule_job(&self) -> bool {
        match self.weak_self.upgrade() {
            Some(job) => inline::try_defer(&job),
            None => false,
        }
    }
}

impl InlineJob for SharedMailbox {
    fn run(self: Arc<Self>, thread: ThreadKind) {
        self.bypass.run_job(&thread);
    }
}

impl Mailbox<Inbound> for SharedMailbox {
    fn try_deliver(&self, message: Inbound) -> Result<(), Refused> {
        self.send(message, SendMode::Offer)
    }

    fn force_send(&self, message: Inbound) {
        // A forced message is never refused.
        let _ = self.send(message, SendMode::Force);
    }
}

impl std::fmt::Debug for SharedMailbox {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("the actor of a replica")
    }
}

impl Actor for QueueActor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        // The empty step sets the first timers.
        self.lock_and_run_step(ctx, |_, _| Ok(ActorFlow::Continue));
    }
}

impl Handler<Inbound> for QueueActor {
    type Result = ();

    fn handle(&mut self, message: Inbound, ctx: &mut Self::Context) {
        let is_last = matches!(message, Inbound::Stop { .. } | Inbound::Retire(_));
        let mut state = self.shared.bypass.lock_for_message();
        run_step(&mut state, &mut self.time_slice, ctx, |state, now_ms| {
            let result = state.replica.handle(message, now_ms);
            if is_last {
                // The replica is gone, so its error no longer stops the node.
                return Ok(ActorFlow::Stop);
            }
            result?;
            Ok(ActorFlow::Continue)
        });
    }
}

impl Handler<SetTimers> for QueueActor {
    type Result = ();

    fn handle(&mut self, _: SetTimers, ctx: &mut Self::Context) {
        let mut state = self.shared.bypass.lock_for_timers();
        run_step(&mut state, &mut self.time_slice, ctx, |_, _| {
            Ok(ActorFlow::Continue)
        });
    }
}
