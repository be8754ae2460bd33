//! The background task of an internal client, which does the IO for its session: it has the
//! session's mailbox and timer. It runs on the thread of the *owner*, the code that holds the
//! client.
//!
//! A *turn* is one pass in which the session handles what is waiting for it. An *effect* is an
//! action with IO that the session asks for, and a *completion* is its result.

use std::cell::RefCell;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Notify;
use tokio::sync::mpsc::{self, UnboundedReceiver};
use tokio::time::sleep;
use warren_directory::contain::catch_panic;
use warren_directory::directory::SessionEvent;
use warren_machines::auth::Principal;

use super::state::State;
use super::unavailable;
use crate::session::host::{NodeServices, SessionHost};
use crate::session::{Completion, DriveSession as _, Endpoints, Refusal, Session};

/// Maximum number of events that the task takes from its mailbox at a time.
const TURN_EVENTS_MAX: usize = 64;

/// The state that an internal `Client` shares with its background task.
pub(super) struct SessionHandle {
    hosted_session: RefCell<HostedSession>,
    pub(super) wake_task: Notify,
    pub(super) wake_client: Notify,
}

/// An internal session, together with the host that connects it to the node.
struct HostedSession {
    /// The session; `None` after a panic, which may have left it half-changed.
    state: Option<State>,
    host: SessionHost,
}

/// What an internal client's background task keeps from one iteration of its loop to the next.
#[derive(Default)]
struct TaskState {
    /// The events for the next turn.
    events: Vec<SessionEvent>,
    /// The result of an effect, for the next turn.
    completion: Option<Completion>,
    /// The effects in progress.
    running_effects: FuturesUnordered<LocalBoxFuture<'static, Completion>>,
    /// When the next tick is due, on the session's clock.
    next_tick_at_ms: Option<u64>,
}

/// What the background task does after it has run the session, unless an event arrives first.
enum NextStep {
    TickIn(Duration),
    Wait,
    /// The session is over.
    Stop,
}

impl TaskState {
    /// Runs the session once: passes it the events and the effect's result that have arrived, and a
    /// tick if one is due. Then sends its batches to the queues, starts its effects, and reports
    /// its statistics.
    fn run_turn(&mut self, state: &mut State, host: &mut SessionHost) -> NextStep {
        for event in self.events.drain(..) {
            host.leaders.update_from_event(&event);
            state.with_session(|session| session.on_event(event));
        }
        if let Some(completion) = self.completion.take() {
            state.with_session(|session| session.on_effect_completed(completion));
        }
        let now_ms = state.session.now_ms();
        if self.next_tick_at_ms.is_some_and(|due_ms| due_ms <= now_ms) {
            self.next_tick_at_ms = None;
            host.leaders.on_tick(now_ms);
            state.with_session(Session::on_tick);
        }

        state.end_turn(&mut host.leaders);
        self.running_effects
            .extend(host.start_effects(&mut state.session));
        for group in host.leaders.take_deleted_queues() {
            self.events.push(SessionEvent::QueueDeleted { group });
        }
        host.report_events_and_statistics(state);

        // Never postpone a tick that is already scheduled, or a busy session would never get one.
        self.next_tick_at_ms = [self.next_tick_at_ms, state.next_tick_at_ms()]
            .into_iter()
            .flatten()
            .min();
        if state.session.is_finished() {
            return NextStep::Stop;
        }
        match self.next_tick_at_ms {
            Some(due_ms) => NextStep::TickIn(Duration::from_millis(due_ms.saturating_sub(now_ms))),
            None => NextStep::Wait,
        }
    }
}

impl SessionHandle {
    /// Registers a session of `user` with the node, and starts its task on this thread.
    pub(super) fn start(
        shared: &Arc<NodeServices>,
        user: Arc<Principal>,
        peer: IpAddr,
    ) -> Rc<Self> {
        // The mailbox needs no bound of its own: credit bounds deliveries, and the unapplied
        // commands bound the rest.
        let (events_tx, events_rx) = mpsc::unbounded_channel();
        // Statistics and the firehose name a client by two socket addresses. Of those, an internal
        // client has only its peer's IP address.
        let endpoints = Endpoints {
            peer: SocketAddr::new(peer, 0),
            local: SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 0),
            connected_at_ms: 0,
        };
        let host = SessionHost::register(Arc::clone(shared), events_tx, endpoints);
        let state = Some(State::new(host.create_session(), user));
        let handle = Rc::new(Self {
            hosted_session: RefCell::new(HostedSession { state, host }),
            wake_task: Notify::new(),
            wake_client: Notify::new(),
        });
        actix_rt::spawn(Rc::clone(&handle).run_background_task(events_rx));
        handle
    }

    /// Runs `act` on the session's state, with the current time and metadata. A panic in `act` ends
    /// only this session.
    pub(super) fn with_state<T>(&self, act: impl FnOnce(&mut State) -> T) -> Result<T, Refusal> {
        self.with_state_and_host(|state, _| act(state))
    }

    /// Runs `act` on the session's state and its host, with the current time and metadata. Fails if
    /// the session panics, or has panicked before.
    fn with_state_and_host<T>(
        &self,
        act: impl FnOnce(&mut State, &mut SessionHost) -> T,
    ) -> Result<T, Refusal> {
        let crashed = || unavailable("the session has crashed");
        let parts = &mut *self.hosted_session.borrow_mut();
        let Some(state) = &mut parts.state else {
            return Err(crashed());
        };
        let host = &mut parts.host;

        let outcome = catch_panic(|| {
            state.begin_turn(host.now_ms());
            let result = act(state, host);
            state.with_session(Session::end_turn);
            result
        });
        match outcome {
            Ok(result) => Ok(result),
            Err(panic) => {
                tracing::error!(%panic, "an internal session has crashed");
                host.on_crashed();
                parts.state = None;
                Err(crashed())
            }
        }
    }

    /// The background task: runs the session whenever an event or an effect's result arrives, the
    /// `Client` wakes the task, or a tick is due. Ends when the session is over or has crashed.
    async fn run_background_task(self: Rc<Self>, mut events_rx: UnboundedReceiver<SessionEvent>) {
        let mut work = TaskState::default();
        loop {
            let next_step = self.with_state_and_host(|state, host| work.run_turn(state, host));
            self.wake_client.notify_one();
            let tick_delay = match next_step {
                Ok(NextStep::TickIn(delay)) => Some(delay),
                Ok(NextStep::Wait) => None,
                Ok(NextStep::Stop) | Err(_) => break,
            };
            if !work.events.is_empty() {
                continue;
            }

            tokio::select! {
                _ = events_rx.recv_many(&mut work.events, TURN_EVENTS_MAX) => {}
                Some(completion) = work.running_effects.next() => work.completion = Some(completion),
                () = self.wake_task.notified() => {}
                () = sleep(tick_delay.unwrap_or_default()), if tick_delay.is_some() => {}
            }
        }
        self.hosted_session.borrow().host.unregister();
    }
}
