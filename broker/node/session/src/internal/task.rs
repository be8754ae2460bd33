//! The shell of an internal client: a task on its owner's thread that owns the session's mailbox
//! and timer.

use std::cell::RefCell;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Notify;
use tokio::sync::mpsc::{self, UnboundedReceiver};
use warren_directory::contain::contain;
use warren_directory::directory::SessionEvent;
use warren_machines::auth::Principal;

use super::state::State;
use super::unavailable;
use crate::session::host::{Host, Shared};
use crate::session::{Drive as _, Endpoints, Refusal, Session};

/// Maximum number of events in one turn.
const TURN_EVENTS_MAX: usize = 64;

/// What the owner and its task share.
pub(super) struct Handle {
    /// The state is `None` after a panic, which may have left it half-changed.
    parts: RefCell<(Option<State>, Host)>,
    pub(super) wake_task: Notify,
    pub(super) wake_owner: Notify,
}

impl Handle {
    /// Registers a session of `user` with the node, and starts its task on this thread.
    pub(super) fn start(shared: &Arc<Shared>, user: Arc<Principal>, peer: IpAddr) -> Rc<Self> {
        // The mailbox needs no bound of its own: credit bounds deliveries, and the unapplied
        // commands bound the rest.
        let (events_tx, events_rx) = mpsc::unbounded_channel();
        // Statistics and the firehose name a client by two socket addresses, of which only this
        // much exists.
        let endpoints = Endpoints {
            peer: SocketAddr::new(peer, 0),
            local: SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 0),
            connected_at_ms: 0,
        };
        let host = Host::open(Arc::clone(shared), events_tx, endpoints);
        let handle = Rc::new(Self {
            parts: RefCell::new((Some(State::new(host.session(), user)), host)),
            wake_task: Notify::new(),
            wake_owner: Notify::new(),
        });
        actix_rt::spawn(Rc::clone(&handle).run(events_rx));
        handle
    }

    /// Runs `act` as one turn of the session. A panic in `act` ends only this session.
    pub(super) fn with<T>(&self, act: impl FnOnce(&mut State) -> T) -> Result<T, Refusal> {
        self.turn(|state, _| act(state))
    }

    fn turn<T>(&self, act: impl FnOnce(&mut State, &mut Host) -> T) -> Result<T, Refusal> {
        let (slot, host) = &mut *self.parts.borrow_mut();
        if let Some(state) = slot {
            let result = contain(|| {
                state.begin(host.now_ms());
                let result = act(state, host);
                state.act(Session::end_turn);
                result
            });
            match result {
                Ok(result) => return Ok(result),
                Err(panic) => tracing::error!(%panic, "an internal session has crashed"),
            }
            host.on_crashed();
        }
        *slot = None;
        Err(unavailable("the session has crashed"))
    }

    async fn run(self: Rc<Self>, mut events_rx: UnboundedReceiver<SessionEvent>) {
        let mut events = Vec::new();
        let mut completed = None;
        let mut effects = FuturesUnordered::new();
        let mut tick_ms: Option<u64> = None;
        loop {
            let turned = self.turn(|state, host| {
                for event in events.drain(..) {
                    host.leaders.observe(&event);
                    state.act(|session| session.on_event(event));
                }
                if let Some(completion) = completed.take() {
                    state.act(|session| session.complete(completion));
                }
                let now_ms = state.session.now_ms();
                if tick_ms.take_if(|due_ms| *due_ms <= now_ms).is_some() {
                    host.leaders.on_tick(now_ms);
                    state.act(Session::on_tick);
                }
                state.end_turn(&mut host.leaders);
                effects.extend(host.perform(&mut state.session));
                let gone = host.leaders.end_turn().into_iter();
                events.extend(gone.map(|group| SessionEvent::QueueGone { group }));
                host.report(state);
                tick_ms = tick_ms.into_iter().chain(state.next_tick_ms()).min();
                (!state.session.is_over()).then(|| tick_ms.unwrap_or(0).saturating_sub(now_ms))
            });
            self.wake_owner.notify_one();
            let Ok(Some(delay_ms)) = turned else { break };
            if !events.is_empty() {
                continue;
            }
            tokio::select! {
                _ = events_rx.recv_many(&mut events, TURN_EVENTS_MAX) => {}
                Some(completion) = effects.next() => completed = Some(completion),
                () = self.wake_task.notified() => {}
                () = tokio::time::sleep(Duration::from_millis(delay_ms)), if tick_ms.is_some() => {}
            }
        }
        self.parts.borrow().1.close();
    }
}
