//! The shell of the HTTP API's client: a task on the API's thread that owns the session's mailbox and timer, and performs
//! its effects.

use std::cell::RefCell;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::sync::Notify;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::time::{Instant, sleep_until};
use warren_core::metadata::Outcome;
use warren_core::name::{UserName, VhostName};
use warren_proto::record::SessionId;
use warren_runtime::connection::actor::Shared;
use warren_runtime::contain::contain;
use warren_runtime::direct_reply::RegistryHandle;
use warren_runtime::directory::SessionEvent;
use warren_runtime::mailbox::{Mailbox, Refused};
use warren_runtime::session::counts::CountedConnection;
use warren_runtime::session::leaders::Leaders;
use warren_runtime::session::{Effect, Refusal, Session, catch_up};

use super::state::State;
use super::unavailable;

/// Maximum number of events in one turn.
const TURN_EVENTS_MAX: usize = 64;

/// What a handler and its task share.
pub(super) struct Handle {
    /// The session's state; `None` after a panic, which may have left it half-changed.
    state: RefCell<Option<State>>,
    started: Instant,
    pub(super) wake_task: Notify,
    pub(super) wake_handler: Notify,
}

impl Handle {
    /// Runs `act` as one turn of the session. A panic in `act` ends only this session.
    pub(super) fn with<T>(&self, act: impl FnOnce(&mut State) -> T) -> Result<T, Refusal> {
        let mut slot = self.state.borrow_mut();
        if let Some(state) = slot.as_mut() {
            let result = contain(|| {
                state.session.begin_turn(self.started.elapsed().as_millis() as u64 + 1);
                let result = act(state);
                state.session.end_turn();
                result
            });
            match result {
                Ok(result) => return Ok(result),
                Err(panic) => tracing::error!(%panic, "a session of the HTTP API has crashed"),
            }
        }
        *slot = None;
        Err(unavailable("the request's session has crashed"))
    }
}

#[derive(Debug)]
enum Event {
    Session(SessionEvent),
    Outcome(Option<Outcome>),
    CaughtUp,
}

/// The task's mailbox. It needs no bound of its own: the consumer's credit bounds deliveries, and the session's unapplied
/// commands bound the rest.
#[derive(Clone, Debug)]
struct EventSender(UnboundedSender<Event>);

impl EventSender {
    /// Drops the event if the task has ended.
    fn send(&self, event: Event) {
        drop(self.0.send(event));
    }
}

impl Mailbox<SessionEvent> for EventSender {
    fn offer(&self, event: SessionEvent) -> Result<(), Refused> {
        self.0.send(Event::Session(event)).map_err(|_| Refused::Closed)
    }

    fn force_send(&self, event: SessionEvent) {
        self.send(Event::Session(event));
    }
}

struct Task {
    shared: Shared,
    id: SessionId,
    leaders: Leaders,
    events_tx: EventSender,
    /// When the next tick is due, in milliseconds on the session's clock.
    tick_ms: Option<u64>,
}

/// Registers a session with the node, and starts its task on this thread.
pub(super) fn start(
    shared: Shared,
    user: UserName,
    vhost: VhostName,
    peer: IpAddr,
    counted: CountedConnection,
) -> Rc<Handle> {
    let (events_tx, events_rx) = mpsc::unbounded_channel();
    let events_tx = EventSender(events_tx);
    let id = shared.directory.open_session(events_tx.clone());
    // Statistics and the firehose identify a client by its peer and local socket addresses, so use placeholders for the
    // ports and the local address.
    let (peer, local) = (SocketAddr::new(peer, 0), SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 0));
    shared
        .directory
        .statistics()
        .connection_opened(id, format!("{peer} -> {local}"));
    let view = shared.metadata.view().clone();
    // The session's clock starts at 1 ms, so that a timestamp of 0 can mean "never".
    let mut session = Session::new(Arc::clone(&shared.limits), id, view.clone(), StdRng::from_os_rng(), 1);
    session.user = user;
    session.vhost = vhost;
    session.addresses = Some((peer, local));
    session.replies = RegistryHandle::new(Arc::clone(shared.directory.replies()));
    session.queues.publish_counts = Arc::clone(&shared.publish_counts);
    let handle = Rc::new(Handle {
        state: RefCell::new(Some(State::new(session, counted))),
        started: Instant::now(),
        wake_task: Notify::new(),
        wake_handler: Notify::new(),
    });
    let task = Task {
        leaders: Leaders::new(Arc::clone(&shared.directory), view, id),
        shared,
        id,
        events_tx,
        tick_ms: None,
    };
    actix_rt::spawn(task.run(Rc::clone(&handle), events_rx));
    handle
}

impl Task {
    async fn run(mut self, handle: Rc<Handle>, mut events_rx: UnboundedReceiver<Event>) {
        let mut events = Vec::new();
        loop {
            let is_over = handle.with(|state| self.turn(state, &mut events));
            handle.wake_handler.notify_one();
            match is_over {
                Ok(false) => {}
                Ok(true) => break,
                Err(_) => {
                    self.shared.directory.end_failed_session(self.id);
                    break;
                }
            }
            let tick = handle.started + Duration::from_millis(self.tick_ms.unwrap_or(0));
            tokio::select! {
                _ = events_rx.recv_many(&mut events, TURN_EVENTS_MAX) => {}
                () = handle.wake_task.notified() => {}
                () = sleep_until(tick), if self.tick_ms.is_some() => {}
            }
        }
        self.shared.directory.close_session(self.id);
        self.shared.directory.statistics().connection_closed(self.id);
    }

    /// Handles the events and the timer, and sends the session's output. Returns whether the session has ended.
    fn turn(&mut self, state: &mut State, events: &mut Vec<Event>) -> bool {
        for event in events.drain(..) {
            match event {
                Event::Session(event) => state.on_event(event, &mut self.leaders),
                Event::Outcome(outcome) => state.on_outcome(outcome),
                Event::CaughtUp => state.on_caught_up(),
            }
        }
        let now_ms = state.session.now_ms;
        if self.tick_ms.take_if(|due_ms| *due_ms <= now_ms).is_some() {
            self.leaders.on_tick(now_ms);
            state.on_tick();
        }
        state.flush(&mut self.leaders);
        for effect in std::mem::take(&mut state.session.effects) {
            self.perform(effect);
        }
        for group in self.leaders.end_turn() {
            self.events_tx.force_send(SessionEvent::QueueGone { group });
        }
        if let Some(report) = state.take_report() {
            self.shared.directory.statistics().report(self.id, report);
        }
        self.tick_ms = [self.tick_ms, state.next_tick_ms()].into_iter().flatten().min();
        state.is_over()
    }

    fn perform(&self, effect: Effect) {
        match effect {
            Effect::Submit(_, change) => {
                let (outcome_rx, events_tx) = (self.shared.metadata.ask(*change), self.events_tx.clone());
                actix_rt::spawn(async move {
                    let outcome = outcome_rx.await.ok();
                    if outcome.is_none() {
                        tracing::warn!("a client's change of the metadata has no known outcome");
                    }
                    events_tx.send(Event::Outcome(outcome));
                });
            }
            Effect::CatchUp(_) => {
                let (threads, events_tx) = (Arc::clone(&self.shared.threads), self.events_tx.clone());
                actix_rt::spawn(async move {
                    catch_up::all_connections_have_read(threads).await;
                    events_tx.send(Event::CaughtUp);
                });
            }
            Effect::Reply(reply) => self.shared.directory.send_reply(*reply),
            Effect::EndSession(groups) => {
                for group in groups {
                    self.shared.directory.end_session_in(group, self.id);
                }
            }
            // Only AMQP connections cause these effects. The HTTP API checks logins and limits before it opens a
            // session, has no exclusive queues, and never checks whether a reply-to name is still in use.
            Effect::CheckPassword(_) | Effect::CountConnections(_) | Effect::EndExclusive | Effect::AskReply(..) => {}
        }
    }
}
