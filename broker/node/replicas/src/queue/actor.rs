//! The actor around a [`SupervisedReplica`]: its mailbox, timers and clock.
//!
//! While the mailbox is empty, short messages bypass it, and their sender's thread handles them
//! [inline]. So a connection and its queue share a thread, and a follower's append needs none but
//! the link's and the writer's.
//!
//! The replica still gets one message at a time, in order: the bypass only has messages while the
//! mailbox has none, and whoever takes one from either has locked the replica first.

use std::collections::VecDeque;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use actix::dev::channel;
use actix::prelude::*;
use tokio::sync::Semaphore;
use warren_cluster::group::{Error, Event, is_routine};
use warren_cluster::inline::{self, Job, Thread};
use warren_directory::clock::own_ms;
use warren_directory::directory::Inbound;
use warren_directory::fairness::{ActorTurn, FilterTurn};
use warren_directory::fatal;
use warren_directory::mailbox::{Mailbox, MailboxRef, Refused, force_send_to};

use super::replica::QueueReplica;
use super::supervisor::SupervisedReplica;
use super::timer::QueueTimer;

/// The length of a Raft tick.
const TICK: Duration = Duration::from_millis(100);
/// The most messages that a thread handles inline for one replica at a time.
const BYPASS_LEN_MAX: usize = 4;
/// The longest message that is handled inline. For a longer one, working in parallel pays for the
/// wake-up.
const BYPASS_BYTES_MAX: usize = 4 << 10;
/// Only workers handle a queue with more ready messages inline: one command can affect them all.
const QUICK_BACKLOG_MAX: u64 = 1 << 16;

/// Replicas are opened on threads of their own, so many at a time that a deep backlog does not keep
/// the others waiting.
static OPENING: Semaphore = Semaphore::const_new(4);
/// All replicas tick at multiples of [`TICK`] after this. So they share a wake-up, and their
/// heartbeats a frame.
static FIRST_TICK: LazyLock<Instant> = LazyLock::new(Instant::now);

/// The actor that runs one replica of a durable queue.
pub struct QueueActor {
    shared: Arc<Shared>,
    turn: ActorTurn,
}

/// What the actor shares with the senders, for whom it is the mailbox.
struct Shared {
    own: Weak<Self>,
    address: Addr<QueueActor>,
    /// `None` before the actor starts, and once it stops.
    state: Mutex<Option<State>>,
    bypass: Mutex<Bypass>,
}

struct State {
    replica: SupervisedReplica,
    ticking: Option<SpawnHandle>,
    timer: QueueTimer,
    /// The actor waits for a [`FilterTurn`], has one, or rests after one.
    is_filtering: bool,
}

#[derive(Default)]
struct Bypass {
    messages: VecDeque<Inbound>,
    /// The number of messages in the actor's mailbox.
    posted: usize,
    /// Whether that has a [`SetTimers`].
    has_asked_for_timers: bool,
}

/// After a message that was handled inline, the replica needs a timer that does not run yet.
#[derive(Message)]
#[rtype(result = "()")]
struct SetTimers;

impl QueueActor {
    /// Starts the actor of a replica on `arbiter`, and returns its mailbox.
    pub fn start(arbiter: &ArbiterHandle, mut replica: SupervisedReplica) -> MailboxRef<Inbound> {
        let (capacity, turn) = super::allowance(replica.queue());
        let (sender, receiver) = channel::channel(capacity);
        let address = Addr::new(sender);
        let state = Mutex::default();
        let bypass = Mutex::default();
        let mailbox = Arc::new_cyclic(|own| Shared {
            own: own.clone(),
            address,
            state,
            bypass,
        });
        let shared = mailbox.clone();
        arbiter.spawn(async move {
            let is_unopened = replica.is_unopened();
            let begin = move || {
                replica
                    .begin(own_ms())
                    .unwrap_or_else(|error| fatal::stop_group(&error));
                replica
            };
            let replica = match is_unopened {
                true => {
                    let _permit = OPENING.acquire().await;
                    // It only fails if the node stops.
                    let Ok(replica) = tokio::task::spawn_blocking(begin).await else {
                        return;
                    };
                    replica
                }
                false => begin(),
            };
            *lock(&shared.state) = Some(State {
                replica,
                ticking: None,
                timer: QueueTimer::default(),
                is_filtering: false,
            });
            Context::with_receiver(receiver).run(Self { shared, turn });
        });
        mailbox
    }

    /// Calls `act` with the current time. If that returns true, the actor stops. Otherwise it sets
    /// the timers.
    fn run(
        &mut self,
        ctx: &mut Context<Self>,
        act: impl FnOnce(&mut State, u64) -> Result<bool, Error>,
    ) {
        let mut locked = lock(&self.shared.state);
        let Some(state) = &mut *locked else { return };
        let began_ms = own_ms();
        if act(state, began_ms).unwrap_or_else(|error| fatal::stop_group(&error)) {
            *locked = None;
            return ctx.stop();
        }
        let ended_ms = state.set_timers(ctx);
        self.turn.handled(ctx, began_ms, ended_ms);
    }
}

impl State {
    /// Returns the time.
    fn set_timers(&mut self, ctx: &mut Context<QueueActor>) -> u64 {
        self.run_ticks(ctx);
        self.run_filters(ctx);
        let now_ms = own_ms();
        match self.replica.next_wake(now_ms) {
            Some((due, next_check_ms)) => self.timer.arm(ctx, due, next_check_ms, |actor, ctx| {
                actor.run(ctx, |state, now| {
                    state.replica.wake(state.timer.fired(now), now)?;
                    state.replica.fall_dormant(now)
                });
            }),
            None => self.timer.stop(ctx),
        }
        now_ms
    }

    fn lacks_filter_turn(&self) -> bool {
        !self.is_filtering
            && self
                .replica
                .replica()
                .is_some_and(|replica| replica.awaits_filter_turn())
    }

    /// Gets the stream's filters a turn if they wait for one. The mailbox is served meanwhile.
    fn run_filters(&mut self, ctx: &mut Context<QueueActor>) {
        if !self.lacks_filter_turn() {
            return;
        }
        self.is_filtering = true;
        let rested = fut::wrap_future(FilterTurn::wait()).then(
            |turn: FilterTurn, actor: &mut QueueActor, ctx| {
                fut::wrap_future(turn.take(&mut || {
                    actor.run(ctx, |state, now| state.replica.filter(now).map(|()| false))
                }))
            },
        );
        ctx.spawn(rested.map(|(), actor: &mut QueueActor, ctx| {
            if let Some(state) = &mut *lock(&actor.shared.state) {
                state.is_filtering = false;
                state.run_filters(ctx);
            }
        }));
    }

    /// Runs the Raft ticks only while the replica needs them. The first comes after at least half a
    /// tick.
    fn run_ticks(&mut self, ctx: &mut Context<QueueActor>) {
        match (self.replica.needs_ticks(), self.ticking) {
            (true, None) => {
                let since = FIRST_TICK.elapsed();
                let delay = TICK * ((since + TICK / 2).div_duration_f64(TICK) as u32 + 1) - since;
                self.ticking = Some(ctx.run_later(delay, |actor, ctx| {
                    actor.run(ctx, |state, now| {
                        state.ticking = None;
                        state.replica.tick(now)?;
                        state.release_memory_if_idle();
                        Ok(false)
                    });
                }));
            }
            (false, Some(handle)) => {
                ctx.cancel_future(handle);
                self.ticking = None;
                self.release_memory_if_idle();
            }
            _ => {}
        }
    }

    fn release_memory_if_idle(&mut self) {
        if !self.replica.needs_ticks() {
            self.replica.release_memory(own_ms());
        }
    }

    /// Whether the replica needs the actor sooner than any timer has it run.
    fn lacks_timer(&mut self, now_ms: u64) -> bool {
        let is_late = |(due, next_check_ms)| self.timer.missed_ms(due, next_check_ms).is_some();
        self.replica.next_wake(now_ms).is_some_and(is_late)
            || (self.ticking.is_none() && self.replica.needs_ticks())
            || self.lacks_filter_turn()
    }
}

impl Shared {
    fn send(&self, message: Inbound, is_forced: bool) -> Result<(), Refused> {
        let is_short = match &message {
            Inbound::Batch { bytes, .. } => bytes.len() <= BYPASS_BYTES_MAX,
            Inbound::Raft { bytes, .. } => bytes.len() <= BYPASS_BYTES_MAX && is_routine(bytes),
            other => matches!(other, Inbound::Group(Event::Persisted(_))),
        };
        let mut bypass = lock(&self.bypass);
        let has_room = bypass.posted == 0 && bypass.messages.len() < BYPASS_LEN_MAX;
        if is_short && has_room && self.own.upgrade().is_some_and(|own| inline::defer(&own)) {
            bypass.messages.push_back(message);
            return Ok(());
        }
        self.post_bypass(&mut bypass);
        match is_forced {
            true => force_send_to(&self.address, message),
            false => self.address.try_send(message)?,
        }
        bypass.posted += 1;
        Ok(())
    }

    /// Leaves the messages of the bypass to the actor. Its mailbox is empty if there are any.
    fn post_bypass(&self, bypass: &mut Bypass) {
        bypass.posted += bypass.messages.len();
        bypass
            .messages
            .drain(..)
            .for_each(|message| force_send_to(&self.address, message));
    }

    /// Handles the messages of the bypass for as long as this thread may. Returns whether the
    /// replica lacks a timer then.
    fn handle_inline(&self, state: &mut State, thread: Thread) -> bool {
        let is_quick =
            |it: &QueueReplica| it.core().is_quick() && it.machine().backlog() <= QUICK_BACKLOG_MAX;
        for _ in 0..BYPASS_LEN_MAX {
            let may = thread == Thread::Worker || state.replica.replica().is_some_and(is_quick);
            let Some(message) = lock(&self.bypass).messages.pop_front_if(|_| may) else {
                break;
            };
            state
                .replica
                .handle(message, own_ms())
                .unwrap_or_else(|error| fatal::stop_group(&error));
        }
        state.lacks_timer(own_ms())
    }
}

impl Job for Shared {
    fn run(self: Arc<Self>, thread: Thread) {
        let handle = |mut state: MutexGuard<'_, Option<State>>| {
            Some(self.handle_inline(state.as_mut()?, thread))
        };
        let lacks_timer = self.state.try_lock().ok().and_then(handle) == Some(true);
        let mut bypass = lock(&self.bypass);
        self.post_bypass(&mut bypass);
        if lacks_timer && !std::mem::replace(&mut bypass.has_asked_for_timers, true) {
            force_send_to(&self.address, SetTimers);
        }
    }
}

impl Mailbox<Inbound> for Shared {
    fn offer(&self, message: Inbound) -> Result<(), Refused> {
        self.send(message, false)
    }

    fn force_send(&self, message: Inbound) {
        // A forced message is never refused.
        let _ = self.send(message, true);
    }
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("the actor of a replica")
    }
}

impl Actor for QueueActor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        self.run(ctx, |_, _| Ok(false));
    }
}

impl Handler<Inbound> for QueueActor {
    type Result = ();

    fn handle(&mut self, message: Inbound, ctx: &mut Self::Context) {
        let ends = matches!(message, Inbound::Stop { .. } | Inbound::Retire(_));
        let shared = self.shared.clone();
        self.run(ctx, |state, now| {
            lock(&shared.bypass).posted -= 1;
            let handled = state.replica.handle(message, now);
            if ends {
                Ok(true)
            } else {
                handled.map(|()| false)
            }
        });
    }
}

impl Handler<SetTimers> for QueueActor {
    type Result = ();

    fn handle(&mut self, _: SetTimers, ctx: &mut Self::Context) {
        lock(&self.shared.bypass).has_asked_for_timers = false;
        self.run(ctx, |_, _| Ok(false));
    }
}

fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}
