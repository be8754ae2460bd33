//! Runs a client's connection, for any protocol: an actor that owns the socket, its layers (such as
//! TLS), the mailbox and the timer around a [`Protocol`] and its [`Session`].
//!
//! Each event, such as a socket read or a message from a queue, is passed to the session at once. A
//! *turn* is one such event together with all that were already waiting. Only at the end of the
//! turn are batches sent to the queues, and is the output written. So a burst of events costs one
//! message per queue and one write.
//!
//! No handler awaits: the session's *effects* (the work that it asks the node to do) run as
//! separate futures, whose results return as events.

use std::io;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use actix::prelude::*;
use bytes::BytesMut;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use warren_cluster::admission::{Admission, Eviction, Ticket};
use warren_directory::alarms::ActiveAlarms;
use warren_directory::contain::contain;
use warren_directory::directory::SessionEvent;
use warren_session::session::describe::ConnectionInfo;
use warren_session::session::hold::Hold;
use warren_session::session::host::{Host, Shared};
use warren_session::session::{Drive as _, Endpoints, Offer, Phase, Protocol, Refusal, Session};

use self::layer::{Layered, NewLayer};
use self::registry::{CountedSocket, Registry};
use self::socket::{Gate, Readiness};

pub mod layer;
mod linger;
pub mod registry;
pub mod relay;
mod socket;
pub mod tls;
pub mod websocket;

/// The smallest and the largest read, in bytes. Between them, the size adapts to the client.
const READ_MIN: usize = 4 << 10;
const READ_MAX: usize = 256 << 10;
/// A connection that reads this many bytes in one go counts as busy, and then shares its thread
/// round-robin with the other busy ones. On a busy node, no read is larger.
const READ_BULK: usize = 64 << 10;
/// A running timer is kept if it fires at most this long after the wanted time.
const TIMER_SLACK_MS: u64 = 2;

/// The settings of one listener, which its connections share.
pub struct Port {
    /// The protocols that the listener serves. A client's first bytes choose one of them. Not
    /// empty.
    pub protocols: &'static [Offer],
    /// What lies between the socket and the protocol, the lowest layer first.
    pub layers: Vec<NewLayer>,
    /// Whether connections must begin with a header of the [PROXY protocol](crate::proxy).
    pub expects_proxy: bool,
    /// The connection limits and the node's parts that the listener's clients use.
    pub service: Service,
}

/// The limits for a listener's clients, and the parts of the node that serve them. Listeners that
/// have clones of one `Service` share its limits.
#[derive(Clone)]
pub struct Service {
    /// The maximum number of this service's connections. Further clients are refused.
    pub connections_max: usize,
    /// The registry in which the connections are listed and counted.
    pub connections: Registry,
    /// Further limits, which other services or only some listeners may share.
    pub quotas: Vec<Quota>,
    /// Forwards a client's connection to another broker, if the client's vhost is still there.
    pub relay: Arc<dyn relay::Relay>,
    /// Admission control for connections that have not authenticated yet.
    pub admission: Admission,
    /// Limits the sockets that stay open after their connection has closed, to wait for the client
    /// to close them. Each holds one permit.
    pub lingering: Arc<Semaphore>,
    /// What all sessions of the node share, such as limits and threads.
    pub shared: Arc<Shared>,
}

/// A connection limit that is shared by all services that have a clone of it.
#[derive(Clone)]
pub struct Quota {
    /// Counts the connections: each one holds a weak reference to this `Arc`.
    pub sockets: Arc<()>,
    /// The maximum number of connections.
    pub max: usize,
}

/// A socket that a listener has accepted.
pub(crate) struct Accepted {
    pub(crate) stream: std::net::TcpStream,
    pub(crate) endpoints: Endpoints,
    /// If the node has no room for this client: the refusal that the client gets once it has logged
    /// in.
    pub(crate) refusal: Option<Refusal>,
    /// The connection's slot among those that have not logged in.
    pub(crate) ticket: Ticket,
    /// Completes when admission control evicts the connection, that is, takes its slot away before
    /// it has logged in.
    pub(crate) eviction: Eviction,
    pub(crate) limit_guard: LimitGuard,
}

/// Counts a connection towards all connection limits until it is dropped.
pub(crate) struct LimitGuard {
    pub(crate) _socket: CountedSocket,
    /// A weak reference to each [`Quota::sockets`] of the service.
    pub(crate) _quotas: Vec<Weak<()>>,
}

/// The running timer for the protocol's next tick.
#[derive(Clone, Copy)]
struct TickTimer {
    handle: SpawnHandle,
    /// When the timer fires, on the host's clock.
    due_ms: u64,
}

/// The result of reading from the socket until it is empty or the read limit is reached.
#[derive(Default)]
struct ReadOutcome {
    /// The number of bytes that were appended to the input.
    len: usize,
    /// The client has closed the socket, or a read has failed.
    is_input_over: bool,
}

/// Asks for the state of a connection and its channels.
#[derive(Message)]
#[rtype(result = "Option<ConnectionInfo>")]
struct Describe;

/// The cluster's alarms have changed.
#[derive(Message)]
#[rtype(result = "()")]
struct AlarmsChanged(ActiveAlarms);

/// Tells the connection's actor that it has handled all waiting events, and should now send what
/// they have produced for queues and for the client.
#[derive(Message)]
#[rtype(result = "()")]
struct EndTurn;

/// The actor of one client connection.
struct ConnectionActor {
    /// The protocol's state, which owns the session.
    core: Box<dyn Protocol>,
    /// Whether the client's first bytes have chosen the protocol. Until then, `core` is the
    /// listener's first protocol.
    has_chosen_protocol: bool,
    /// Carries out what the session asks of this node, such as sending to queues.
    host: Host,
    port: Arc<Port>,
    /// `None` once the socket is closed, or was handed to the task that waits for the client's
    /// close, or to a relay.
    socket: Option<Layered>,
    /// Pauses the reading of the socket.
    gate: Rc<Gate>,
    /// Received bytes that the protocol has not handled yet.
    input: BytesMut,
    /// The most bytes that `input` has held since it was shrunk.
    input_len_peak: usize,
    /// Size of the next read.
    read_len: usize,
    /// The last read has found the socket closed.
    is_input_over: bool,
    /// A write has failed. What the client has sent before is still handled.
    is_output_over: bool,
    timer: Option<TickTimer>,
    /// The connection's slot among those that have not authenticated yet. Released when the client
    /// has logged in and is no longer [connecting](Protocol::is_connecting).
    ticket: Option<Ticket>,
    /// The socket's send buffer is full, and a future waits until it has room.
    awaits_writable: bool,
    /// Whether an [`EndTurn`] message is already in the mailbox.
    is_end_scheduled: bool,
    relay: relay::State,
    _limit_guard: LimitGuard,
}

/// Starts the actor of an accepted connection on this thread.
pub(crate) fn start(port: Arc<Port>, accepted: Accepted) -> io::Result<()> {
    let Accepted {
        stream,
        endpoints,
        refusal,
        ticket,
        eviction,
        limit_guard,
    } = accepted;
    let socket = Rc::new(TcpStream::from_std(stream)?);
    set_socket_options(&socket, &port, &endpoints);
    let layers = port
        .layers
        .iter()
        .map(|new_layer| new_layer())
        .collect::<io::Result<Vec<_>>>()?;

    ConnectionActor::create(|context| {
        let service = &port.service;
        let mailbox = context.address().recipient();
        let host = Host::open(Arc::clone(&service.shared), mailbox, endpoints);
        service.connections.insert(host.id(), context.address());

        let mut session = host.session();
        // The connection is in the registry already, so it hears of all later changes of the
        // alarms.
        session.set_alarms(service.shared.alarms.active());
        for layer in &layers {
            layer.on_accepted(&mut session);
        }
        if let Some(refusal) = refusal {
            session.refuse_open(refusal);
        }

        close_on_eviction(eviction, context);
        let gate = Rc::new(Gate::default());
        context.add_stream(Readiness::new(Rc::clone(&socket), Rc::clone(&gate)));

        ConnectionActor {
            core: (port.protocols[0].start)(session),
            has_chosen_protocol: false,
            host,
            port,
            socket: Some(Layered {
                stream: socket,
                layers,
            }),
            gate,
            input: BytesMut::new(),
            input_len_peak: 0,
            read_len: READ_MIN,
            is_input_over: false,
            is_output_over: false,
            timer: None,
            ticket: Some(ticket),
            awaits_writable: false,
            is_end_scheduled: false,
            relay: relay::State::None,
            _limit_guard: limit_guard,
        }
    });
    Ok(())
}

/// Sets `SO_KEEPALIVE` and `TCP_NODELAY`. A connection works without them, so failures are only
/// logged.
fn set_socket_options(socket: &TcpStream, port: &Port, endpoints: &Endpoints) {
    let keepalive = port.service.shared.limits.keepalive;
    if let Err(error) = socket2::SockRef::from(socket).set_keepalive(keepalive) {
        tracing::debug!(peer = %endpoints.peer, %error, "SO_KEEPALIVE cannot be set");
    }
    if let Err(error) = socket.set_nodelay(true) {
        tracing::debug!(peer = %endpoints.peer, %error, "TCP_NODELAY cannot be set");
    }
}

/// Closes the connection if admission control evicts it before the client has logged in.
fn close_on_eviction(eviction: Eviction, context: &mut Context<ConnectionActor>) {
    let eviction = fut::wrap_future::<_, ConnectionActor>(eviction);
    context.spawn(eviction.map(|result, actor, context| {
        let is_evicted = result.is_ok();
        if is_evicted && !actor.core.session().has_logged_in() {
            actor.tell_session(context, Session::on_lost);
        }
    }));
}

/// The size of the next read, after one of up to `requested` bytes has yielded `received` bytes. It
/// doubles for a client that fills the reads, and halves for one that leaves them mostly empty.
fn adapt_read_len(requested: usize, received: usize, read_max: usize) -> usize {
    if received >= requested {
        (requested * 2).min(read_max)
    } else if received < requested / 4 {
        (requested / 2).max(READ_MIN)
    } else {
        requested
    }
}

impl ConnectionActor {
    /// Calls `act`. A panic in it ends only this connection, without using the session, which may
    /// be inconsistent.
    fn contain_panics(
        &mut self,
        context: &mut Context<Self>,
        act: impl FnOnce(&mut Self, &mut Context<Self>),
    ) {
        if let Err(panic) = contain(|| act(self, context)) {
            let peer = self
                .socket
                .as_ref()
                .and_then(|socket| socket.stream.peer_addr().ok());
            tracing::error!(?peer, %panic, "a connection has crashed and is closed");
            self.host.on_crashed();
            self.hang_up();
            context.stop();
        }
    }

    /// Sets the session's time, and schedules `end_turn`, which sends the results once all waiting
    /// events are handled. Must be called before each event.
    fn begin_event(&mut self, context: &mut Context<Self>) {
        if !self.is_end_scheduled {
            self.is_end_scheduled = true;
            context.notify(EndTurn);
        }
        self.core.begin(self.host.now_ms());
    }

    /// Calls `act` on the session as one event, and schedules the sending of its results. A panic
    /// ends only this connection.
    fn tell_session(&mut self, context: &mut Context<Self>, act: impl FnOnce(&mut Session)) {
        self.contain_panics(context, |actor, context| {
            actor.begin_event(context);
            actor.core.act(act);
        });
    }

    /// Sends what the events since the last call have produced for queues and for the client. Then
    /// stops the actor if the session is over, or else sets up further reading and the timer.
    fn end_turn(&mut self, context: &mut Context<Self>) {
        self.is_end_scheduled = false;
        self.core.begin(self.host.now_ms());
        self.core.end_turn(&mut self.host.leaders);
        self.perform_effects(context);

        self.write(context);
        if self.is_socket_finished() {
            self.on_socket_lost();
        }
        // Send to the queues once more, because writing deliveries may have settled them or granted
        // credit.
        self.core.flush(&mut self.host.leaders);
        self.perform_effects(context);

        // Tell the session about the queues that sending has found to be deleted.
        for group in self.host.leaders.end_turn() {
            self.tell_session(context, |session| {
                session.on_event(SessionEvent::QueueGone { group });
            });
        }
        self.host.report(&mut *self.core);
        self.update_relay(context);
        self.release_ticket_after_login();

        if self.core.session().is_over() {
            self.start_lingering();
            self.hang_up();
            context.stop();
            return;
        }
        if self.core.session().phase() == Phase::Lost {
            self.hang_up();
        }
        self.update_gate();
        self.arm_timer(context);
    }

    /// Frees the connection's slot among the unauthenticated ones, once the client has logged in
    /// and has finished connecting.
    fn release_ticket_after_login(&mut self) {
        let Some(ticket) = &self.ticket else {
            return;
        };
        let session = self.core.session();
        if !session.has_logged_in() {
            return;
        }
        ticket.on_logged_in();

        // Free the slot after the handshake timeout at the latest. A client that waits for an
        // unresponsive cluster must not keep other clients out for long.
        let is_late = self.host.now_ms() >= session.limits().handshake_timeout_ms;
        if is_late || !self.core.is_connecting() {
            self.ticket = None;
        }
    }

    /// After an orderly close of the connection, hands the socket to a task that waits for the
    /// client to close it. That is skipped if the node has closed the connection before the client
    /// logged in.
    fn start_lingering(&mut self) {
        let session = self.core.session();
        let Phase::Closed { by_client } = session.phase() else {
            return;
        };
        if !by_client && !session.has_logged_in() {
            return;
        }
        if let Some(socket) = self.socket.take() {
            let lingering = Arc::clone(&self.port.service.lingering);
            actix_rt::spawn(linger::until_client_closes(socket, lingering, by_client));
        }
    }

    /// Pauses or resumes the reading of the socket, and decides whether the actor must run again
    /// even without new input.
    fn update_gate(&mut self) {
        // A closed socket is always readable, so it would wake the actor in a loop.
        let is_finishing_input = self.is_input_over && self.core.holds_input();
        let wants_input = self.core.session_mut().decide_reading();
        self.gate.set_open(wants_input && !is_finishing_input);
        self.gate.set_has_work(self.core.has_unfinished_work());
    }

    /// Carries out what the session has asked the node to do. Work that must wait runs as futures,
    /// whose results return to the session as events.
    fn perform_effects(&mut self, context: &mut Context<Self>) {
        for work in self.host.perform(self.core.session_mut()) {
            context.spawn(work.into_actor(self).map(|completion, actor, context| {
                actor.tell_session(context, |session| session.complete(completion));
            }));
        }
    }

    /// Hands the session to another of the listener's protocols, if the client's first bytes belong
    /// to that one.
    fn choose_protocol(&mut self) {
        if self.has_chosen_protocol {
            return;
        }
        let Some(position) = Offer::choose(self.port.protocols, &self.input) else {
            return;
        };

        self.has_chosen_protocol = true;
        if position > 0 {
            let placeholder = self.host.session();
            let session = std::mem::replace(self.core.session_mut(), placeholder);
            self.core = (self.port.protocols[position].start)(session);
        }
    }

    /// Reads a bounded amount of input from the socket, and gives it to the protocol. Tells the
    /// session if the socket is closed and all its input is handled.
    fn read(&mut self) {
        let outcome = self.fill_input();
        let Some(socket) = &mut self.socket else {
            return;
        };
        for layer in &mut socket.layers {
            layer.report(self.core.session_mut());
        }

        // A layer may have read much that yields little for the protocol.
        let has_layers = !socket.layers.is_empty();
        let is_busy = outcome.len >= READ_BULK || (has_layers && socket.readiness().is_some());
        self.gate.set_busy(is_busy);

        if outcome.len > 0 {
            self.choose_protocol();
            self.handle_input(outcome.len);
        }
        // A client that sends little keeps no buffer.
        if self.input.is_empty() && self.read_len == READ_MIN {
            self.input = BytesMut::new();
        }

        self.is_input_over = outcome.is_input_over;
        if self.has_handled_all_input() {
            self.on_socket_lost();
        }
    }

    /// The most bytes to read from the socket before the protocol handles them and other
    /// connections get to run.
    fn read_max(&self) -> usize {
        let session = self.core.session();
        if !session.has_logged_in() {
            // Before the login, the buffer stays small.
            READ_MIN
        } else if session.is_node_busy() {
            READ_BULK
        } else {
            READ_MAX
        }
    }

    /// Appends to `input` until the socket is empty or closed, or the limit from `read_max` is
    /// reached.
    fn fill_input(&mut self) -> ReadOutcome {
        let mut outcome = ReadOutcome::default();
        let read_max = self.read_max();
        let Some(socket) = &mut self.socket else {
            return outcome;
        };
        self.read_len = self.read_len.min(read_max);

        // A layer reads in bulk, however little of that is for the protocol, so its reads are
        // limited in number too.
        let reads_max = if socket.layers.is_empty() {
            usize::MAX
        } else {
            1 + read_max.div_ceil(READ_BULK)
        };
        let mut reads = 0;
        while outcome.len < read_max && reads < reads_max && !outcome.is_input_over {
            reads += 1;
            match socket.read(&mut self.input, self.read_len, read_max) {
                Ok(0) => outcome.is_input_over = true,
                Ok(len) => {
                    outcome.len += len;
                    self.read_len = adapt_read_len(self.read_len, len, read_max);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    let peer = self.core.session().endpoints().peer;
                    tracing::warn!(%peer, %error, "a client's TLS failed");
                    outcome.is_input_over = true;
                }
                Err(error) => {
                    tracing::debug!(%error, "a client's socket cannot be read");
                    outcome.is_input_over = true;
                }
            }
        }
        outcome
    }

    /// Gives the input to the protocol. The last `new_len` bytes of it have just been read.
    fn handle_input(&mut self, new_len: usize) {
        self.input_len_peak = self.input_len_peak.max(self.input.len());
        self.core.receive(&mut self.input, new_len);

        // A buffer that has grown for a large frame is shrunk at once. One of the size that reads
        // need is kept until the next tick.
        if self.input_len_peak > 2 * READ_MAX {
            self.shrink_input();
        }
    }

    /// Frees the input buffer if most of it is unused. Memory budgets only count the unhandled
    /// bytes, so a few of them must not keep a large buffer alive.
    fn shrink_input(&mut self) {
        if self.input.len() <= self.input_len_peak / 2 {
            self.input = BytesMut::from(&self.input[..]);
            self.input_len_peak = self.input.len();
        }
    }

    /// Whether the socket is closed, and all input that came before is handled.
    fn has_handled_all_input(&self) -> bool {
        self.is_input_over && !self.core.session().has_input_left() && !self.core.holds_input()
    }

    /// Whether the session should be told now that its socket is lost. That is so if the socket is
    /// closed and its input is handled. It is also so if a write has failed, unless the session is
    /// running and can go on handling its input.
    fn is_socket_finished(&self) -> bool {
        let session = self.core.session();
        let is_held_up = || {
            session
                .hold()
                .is_some_and(|hold| hold != Hold::WaitingChannel)
        };
        match session.phase() {
            Phase::Running => self.has_handled_all_input() || (self.is_output_over && is_held_up()),
            Phase::Lost => false,
            _ => self.is_output_over,
        }
    }

    /// Writes the session's output until it is empty or the socket is full. If the socket is full,
    /// arranges for the writing to go on when it has room again.
    fn write(&mut self, context: &mut Context<Self>) {
        if self.awaits_writable || self.is_output_over {
            return;
        }
        let Some(socket) = &mut self.socket else {
            return;
        };
        // The output of a lost connection was discarded. A layer may have encoded a part of that
        // output already, and other bytes must not follow that part.
        if !socket.layers.is_empty() && self.core.session().phase() == Phase::Lost {
            return;
        }
        loop {
            match socket.write(self.core.session().output()) {
                Ok(0) => return,
                Ok(written) => self.core.session_mut().on_written(written),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => {
                    tracing::debug!(%error, "a client's socket cannot be written");
                    self.is_output_over = true;
                    return;
                }
            }
        }

        self.awaits_writable = true;
        let socket = Rc::clone(&socket.stream);
        let writable = async move { socket.writable().await.is_ok() }.into_actor(self);
        context.spawn(writable.map(|is_writable, actor, context| {
            actor.awaits_writable = false;
            actor.is_output_over = !is_writable;
            actor.contain_panics(context, Self::begin_event);
        }));
    }

    fn on_socket_lost(&mut self) {
        self.core.act(Session::on_lost);
    }

    /// Whether the client has closed its socket, even if there is input left to read.
    fn has_client_hung_up(&self) -> bool {
        match self.socket.as_ref().and_then(Layered::readiness) {
            Some(Ok(ready)) => ready.is_read_closed(),
            Some(Err(_)) => true,
            None => false,
        }
    }

    /// Stops reading, closes the socket, and discards the unhandled input.
    fn hang_up(&mut self) {
        self.gate.end();
        if let Some(mut socket) = self.socket.take() {
            socket.close();
        }
        self.input = BytesMut::new();
    }

    /// Starts the timer for the protocol's next tick, unless the running one fires early enough.
    fn arm_timer(&mut self, context: &mut Context<Self>) {
        let Some(due_ms) = self.core.next_tick_ms() else {
            return;
        };
        if let Some(timer) = self.timer {
            if timer.due_ms <= due_ms + TIMER_SLACK_MS {
                return;
            }
            context.cancel_future(timer.handle);
        }

        let delay_ms = due_ms.saturating_sub(self.host.now_ms()).max(1);
        let handle = context.run_later(Duration::from_millis(delay_ms), |actor, context| {
            actor.timer = None;
            actor.shrink_input();
            actor.contain_panics(context, Self::on_tick);
        });
        self.timer = Some(TickTimer { handle, due_ms });
    }

    fn on_tick(&mut self, context: &mut Context<Self>) {
        self.host.leaders.on_tick(self.host.now_ms());
        self.begin_event(context);
        self.core.act(Session::on_tick);
        if self.core.session().watches_for_hang_up() && self.has_client_hung_up() {
            self.on_socket_lost();
        }
    }
}

impl Actor for ConnectionActor {
    type Context = Context<Self>;

    fn started(&mut self, context: &mut Context<Self>) {
        self.arm_timer(context);
    }

    fn stopped(&mut self, _context: &mut Context<Self>) {
        self.host.close();
        self.port.service.connections.remove(self.host.id());
    }
}

/// Handles the items of [`Readiness`]: the socket may have input, or work is unfinished.
impl StreamHandler<()> for ConnectionActor {
    fn handle(&mut self, (): (), context: &mut Context<Self>) {
        self.contain_panics(context, |actor, context| {
            actor.begin_event(context);
            if actor.core.has_unfinished_work() {
                actor.handle_input(0);
            } else {
                actor.read();
            }
        });
    }

    /// Keeps the actor running after the socket has closed, because the session may not have ended
    /// yet. By default the actor would stop here.
    fn finished(&mut self, _context: &mut Context<Self>) {}
}

impl Handler<SessionEvent> for ConnectionActor {
    type Result = ();

    fn handle(&mut self, event: SessionEvent, context: &mut Context<Self>) {
        self.contain_panics(context, |actor, context| {
            actor.begin_event(context);
            // Events from queues add to the output, so make room for them first.
            let is_from_queue = matches!(event, SessionEvent::Events(_));
            if is_from_queue && actor.core.session().is_output_filling() {
                actor.write(context);
            }
            actor.host.leaders.observe(&event);
            actor.core.act(|session| session.on_event(event));
        });
    }
}

impl Handler<AlarmsChanged> for ConnectionActor {
    type Result = ();

    fn handle(&mut self, AlarmsChanged(active): AlarmsChanged, context: &mut Context<Self>) {
        self.tell_session(context, |session| session.set_alarms(active));
    }
}

impl Handler<EndTurn> for ConnectionActor {
    type Result = ();

    fn handle(&mut self, _: EndTurn, context: &mut Context<Self>) {
        self.contain_panics(context, Self::end_turn);
    }
}

impl Handler<Describe> for ConnectionActor {
    type Result = Option<ConnectionInfo>;

    fn handle(&mut self, _: Describe, context: &mut Context<Self>) -> Option<ConnectionInfo> {
        let mut description = None;
        self.contain_panics(context, |actor, _| {
            description = Some(actor.core.describe());
        });
        let mut description = description?;

        if let Some(socket) = &self.socket {
            for layer in &socket.layers {
                layer.describe(&mut description);
            }
        }
        Some(description)
    }
}
