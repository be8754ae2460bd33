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
use warren_cluster::admission::{AdmissionControl, AdmissionTicket, EvictionSignal};
use warren_directory::alarms::ActiveAlarms;
use warren_directory::contain::catch_panic;
use warren_directory::directory::SessionEvent;
use warren_session::session::describe::ConnectionInfo;
use warren_session::session::hold::PauseReason;
use warren_session::session::host::{NodeServices, SessionHost};
use warren_session::session::{
    DriveSession as _, Endpoints, ListenerOffer, Phase, Protocol, Refusal, Session,
};

use self::layer::{LayerFactory, LayeredSocket};
use self::registry::{Registry, SocketCountGuard};
use self::socket::{ReadGate, ReadinessStream};

pub mod layer;
mod linger;
pub mod registry;
pub mod relay;
mod socket;
pub mod tls;
pub mod websocket;

/// The smallest and the largest read, in bytes. Between them, the size adapts to the client.
const READ_BYTES_MIN: usize = 4 << 10;
const READ_BYTES_MAX: usize = 256 << 10;
/// A connection that reads this many bytes at once counts as busy, and then shares its thread
/// round-robin with the other busy connections. On a busy node, no read is larger.
const BULK_READ_BYTES: usize = 64 << 10;
/// A running timer is not replaced if it fires at most this long after the new deadline.
const TIMER_SLACK_MS: u64 = 2;

/// The settings of one listener, which its connections share.
pub struct ListenerConfig {
    /// The protocols that the listener serves. A client's first bytes choose one of them. Not
    /// empty.
    pub protocols: &'static [ListenerOffer],
    /// What lies between the socket and the protocol, the lowest layer first.
    pub layer_factories: Vec<LayerFactory>,
    /// Whether connections must begin with a header of the [PROXY protocol](crate::proxy).
    pub expects_proxy_header: bool,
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
    pub shared_limits: Vec<SharedConnectionLimit>,
    /// Forwards a client's connection to another broker, if the client's vhost is still there.
    pub relay: Arc<dyn relay::Relay>,
    /// Admission control for connections that have not authenticated yet.
    pub admission: AdmissionControl,
    /// Limits the sockets that stay open after their connection has closed, to wait for the client
    /// to close them. Each holds one permit.
    pub linger_permits: Arc<Semaphore>,
    /// What all sessions of the node share, such as limits and threads.
    pub shared: Arc<NodeServices>,
}

/// A connection limit that is shared by all services that have a clone of it.
#[derive(Clone)]
pub struct SharedConnectionLimit {
    /// Counts the connections: each one holds a weak reference to this `Arc`.
    pub connection_counter: Arc<()>,
    /// The maximum number of connections.
    pub connections_max: usize,
}

/// A socket that a listener has accepted.
pub(crate) struct AcceptedSocket {
    pub(crate) stream: std::net::TcpStream,
    pub(crate) endpoints: Endpoints,
    /// If the node has no room for this client: the refusal that the client gets once it has logged
    /// in.
    pub(crate) refusal: Option<Refusal>,
    /// The connection's slot among those that have not logged in.
    pub(crate) admission_ticket: AdmissionTicket,
    /// Completes when admission control evicts the connection, that is, takes its slot away before
    /// it has logged in.
    pub(crate) eviction: EvictionSignal,
    pub(crate) limit_guard: LimitGuard,
}

/// Counts a connection towards all connection limits until it is dropped.
pub(crate) struct LimitGuard {
    pub(crate) _socket: SocketCountGuard,
    /// A weak reference to each [`SharedConnectionLimit::connection_counter`] of the service.
    pub(crate) _shared_limits: Vec<Weak<()>>,
}

/// The running timer for the protocol's next tick.
#[derive(Clone, Copy)]
struct TickTimer {
    handle: SpawnHandle,
    /// When the timer fires, on the host's clock.
    due_at_ms: u64,
}

/// The result of reading from the socket until it is empty or the read limit is reached.
#[derive(Default)]
struct ReadOutcome {
    /// The number of bytes that were appended to the input.
    len: usize,
    /// The client has closed the socket, or a read has failed.
    is_input_closed: bool,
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
    protocol: Box<dyn Protocol>,
    /// Whether the client's first bytes have chosen the protocol. Until then, `protocol` is the
    /// listener's first protocol.
    has_chosen_protocol: bool,
    /// Carries out what the session asks of this node, such as sending to queues.
    host: SessionHost,
    listener_config: Arc<ListenerConfig>,
    /// `None` once the socket is closed, or was handed to the task that waits for the client's
    /// close, or to a relay.
    socket: Option<LayeredSocket>,
    /// Pauses the reading of the socket.
    read_gate: Rc<ReadGate>,
    /// Received bytes that the protocol has not handled yet.
    input: BytesMut,
    /// The most bytes that `input` has held since it was shrunk.
    input_len_peak: usize,
    /// Size of the next read.
    next_read_len: usize,
    /// The last read has found the socket closed.
    is_input_closed: bool,
    /// A write has failed. What the client has sent before is still handled.
    has_write_failed: bool,
    tick_timer: Option<TickTimer>,
    /// The connection's slot among those that have not authenticated yet. Released when the client
    /// has logged in and is no longer [connecting](Protocol::is_connecting).
    admission_ticket: Option<AdmissionTicket>,
    /// The socket's send buffer is full, and a future waits until it has room.
    is_awaiting_writable: bool,
    /// Whether an [`EndTurn`] message is already in the mailbox.
    is_end_turn_scheduled: bool,
    relay_state: relay::RelayState,
    _limit_guard: LimitGuard,
}

/// Starts the actor of an accepted connection on this thread.
pub(crate) fn start_connection_actor(
    listener_config: Arc<ListenerConfig>,
    accepted: AcceptedSocket,
) -> io::Result<()> {
    let AcceptedSocket {
        stream,
        endpoints,
        refusal,
        admission_ticket,
        eviction,
        limit_guard,
    } = accepted;
    let socket = Rc::new(TcpStream::from_std(stream)?);
    set_socket_options(&socket, &listener_config, &endpoints);
    let layers = listener_config
        .layer_factories
        .iter()
        .map(|new_layer| new_layer())
        .collect::<io::Result<Vec<_>>>()?;

    ConnectionActor::create(|context| {
        let service = &listener_config.service;
        let mailbox = context.address().recipient();
        let host = SessionHost::register(Arc::clone(&service.shared), mailbox, endpoints);
        service.connections.insert(host.id(), context.address());

        let mut session = host.create_session();
        // The connection is in the registry already, so it hears of all later changes of the
        // alarms.
        session.set_alarms(service.shared.alarms.cluster_alarms());
        for layer in &layers {
            layer.on_accepted(&mut session);
        }
        if let Some(refusal) = refusal {
            session.set_vhost_open_refusal(refusal);
        }

        close_on_eviction(eviction, context);
        let read_gate = Rc::new(ReadGate::default());
        context.add_stream(ReadinessStream::new(
            Rc::clone(&socket),
            Rc::clone(&read_gate),
        ));

        ConnectionActor {
            protocol: (listener_config.protocols[0].create)(session),
            has_chosen_protocol: false,
            host,
            listener_config,
            socket: Some(LayeredSocket {
                stream: socket,
                layers,
            }),
            read_gate,
            input: BytesMut::new(),
            input_len_peak: 0,
            next_read_len: READ_BYTES_MIN,
            is_input_closed: false,
            has_write_failed: false,
            tick_timer: None,
            admission_ticket: Some(admission_ticket),
            is_awaiting_writable: false,
            is_end_turn_scheduled: false,
            relay_state: relay::RelayState::NotRelayed,
            _limit_guard: limit_guard,
        }
    });
    Ok(())
}

/// Sets `SO_KEEPALIVE` and `TCP_NODELAY`. A connection works without them, so failures are only
/// logged.
fn set_socket_options(socket: &TcpStream, port: &ListenerConfig, endpoints: &Endpoints) {
    let keepalive = port.service.shared.limits.uses_tcp_keepalive;
    if let Err(error) = socket2::SockRef::from(socket).set_keepalive(keepalive) {
        tracing::debug!(peer = %endpoints.peer, %error, "SO_KEEPALIVE cannot be set");
    }
    if let Err(error) = socket.set_nodelay(true) {
        tracing::debug!(peer = %endpoints.peer, %error, "TCP_NODELAY cannot be set");
    }
}

/// Closes the connection if admission control evicts it before the client has logged in.
fn close_on_eviction(eviction: EvictionSignal, context: &mut Context<ConnectionActor>) {
    let eviction = fut::wrap_future::<_, ConnectionActor>(eviction);
    context.spawn(eviction.map(|result, actor, context| {
        let is_evicted = result.is_ok();
        if is_evicted && !actor.protocol.session().has_logged_in() {
            actor.run_session_event(context, Session::on_connection_lost);
        }
    }));
}

/// The size of the next read, after one of up to `requested` bytes has yielded `received` bytes. It
/// doubles for a client that fills the reads, and halves for one that leaves them mostly empty.
fn adapt_read_len(requested: usize, received: usize, read_max: usize) -> usize {
    if received >= requested {
        (requested * 2).min(read_max)
    } else if received < requested / 4 {
        (requested / 2).max(READ_BYTES_MIN)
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
        if let Err(panic) = catch_panic(|| act(self, context)) {
            let peer = self
                .socket
                .as_ref()
                .and_then(|socket| socket.stream.peer_addr().ok());
            tracing::error!(?peer, %panic, "a connection has crashed and is closed");
            self.host.on_crashed();
            self.close_socket();
            context.stop();
        }
    }

    /// Sets the session's time, and schedules `end_turn`, which sends the results once all waiting
    /// events are handled. Must be called before each event.
    fn begin_event(&mut self, context: &mut Context<Self>) {
        if !self.is_end_turn_scheduled {
            self.is_end_turn_scheduled = true;
            context.notify(EndTurn);
        }
        self.protocol.begin_turn(self.host.now_ms());
    }

    /// Calls `act` on the session as one event, and schedules the sending of its results. A panic
    /// ends only this connection.
    fn run_session_event(&mut self, context: &mut Context<Self>, act: impl FnOnce(&mut Session)) {
        self.contain_panics(context, |actor, context| {
            actor.begin_event(context);
            actor.protocol.with_session(act);
        });
    }

    /// Sends what the events since the last call have produced for queues and for the client. Then
    /// stops the actor if the session is over, or else sets up further reading and the timer.
    fn end_turn(&mut self, context: &mut Context<Self>) {
        self.is_end_turn_scheduled = false;
        self.protocol.begin_turn(self.host.now_ms());
        self.protocol.end_turn(&mut self.host.leaders);
        self.perform_effects(context);

        self.write_output(context);
        if self.should_report_socket_lost() {
            self.on_socket_lost();
        }
        // Send to the queues once more, because writing deliveries may have settled them or granted
        // credit.
        self.protocol.flush(&mut self.host.leaders);
        self.perform_effects(context);

        // Tell the session about the queues that sending has found to be deleted.
        for group in self.host.leaders.take_deleted_queues() {
            self.run_session_event(context, |session| {
                session.on_event(SessionEvent::QueueDeleted { group });
            });
        }
        self.host.report_events_and_statistics(&mut *self.protocol);
        self.update_relay(context);
        self.release_ticket_after_login();

        if self.protocol.session().is_finished() {
            self.start_lingering();
            self.close_socket();
            context.stop();
            return;
        }
        if self.protocol.session().phase() == Phase::Disconnected {
            self.close_socket();
        }
        self.update_read_gate();
        self.arm_tick_timer(context);
    }

    /// Frees the connection's slot among the unauthenticated ones, once the client has logged in
    /// and has finished connecting.
    fn release_ticket_after_login(&mut self) {
        let Some(ticket) = &self.admission_ticket else {
            return;
        };
        let session = self.protocol.session();
        if !session.has_logged_in() {
            return;
        }
        ticket.on_logged_in();

        // Free the slot after the handshake timeout at the latest. A client that waits for an
        // unresponsive cluster must not keep other clients out for long.
        let is_late = self.host.now_ms() >= session.limits().handshake_timeout_ms;
        if is_late || !self.protocol.is_connecting() {
            self.admission_ticket = None;
        }
    }

    /// After an orderly close of the connection, hands the socket to a task that waits for the
    /// client to close it. That is skipped if the node has closed the connection before the client
    /// logged in.
    fn start_lingering(&mut self) {
        let session = self.protocol.session();
        let Phase::Closed { by_client } = session.phase() else {
            return;
        };
        if !by_client && !session.has_logged_in() {
            return;
        }
        if let Some(socket) = self.socket.take() {
            let lingering = Arc::clone(&self.listener_config.service.linger_permits);
            actix_rt::spawn(linger::wait_for_client_close(socket, lingering, by_client));
        }
    }

    /// Pauses or resumes the reading of the socket, and decides whether the actor must run again
    /// even without new input.
    fn update_read_gate(&mut self) {
        // A closed socket is always readable, so it would wake the actor in a loop.
        let is_finishing_input = self.is_input_closed && self.protocol.has_input_to_finish();
        let wants_input = self.protocol.session_mut().update_read_pause();
        self.read_gate.set_open(wants_input && !is_finishing_input);
        self.read_gate
            .set_has_unfinished_work(self.protocol.has_unfinished_work());
    }

    /// Carries out what the session has asked the node to do. Work that must wait runs as futures,
    /// whose results return to the session as events.
    fn perform_effects(&mut self, context: &mut Context<Self>) {
        for work in self.host.start_effects(self.protocol.session_mut()) {
            context.spawn(work.into_actor(self).map(|completion, actor, context| {
                actor.run_session_event(context, |session| session.on_effect_completed(completion));
            }));
        }
    }

    /// Hands the session to another of the listener's protocols, if the client's first bytes belong
    /// to that one.
    fn choose_protocol(&mut self) {
        if self.has_chosen_protocol {
            return;
        }
        let Some(position) = ListenerOffer::detect(self.listener_config.protocols, &self.input)
        else {
            return;
        };

        self.has_chosen_protocol = true;
        if position > 0 {
            let placeholder = self.host.create_session();
            let session = std::mem::replace(self.protocol.session_mut(), placeholder);
            self.protocol = (self.listener_config.protocols[position].create)(session);
        }
    }

    /// Reads a bounded amount of input from the socket, and gives it to the protocol. Tells the
    /// session if the socket is closed and all its input is handled.
    fn read_and_handle_input(&mut self) {
        let outcome = self.fill_input();
        let Some(socket) = &mut self.socket else {
            return;
        };
        for layer in &mut socket.layers {
            layer.update_session(self.protocol.session_mut());
        }

        // A layer may have read much that yields little for the protocol.
        let has_layers = !socket.layers.is_empty();
        let is_busy =
            outcome.len >= BULK_READ_BYTES || (has_layers && socket.read_readiness().is_some());
        self.read_gate.set_busy(is_busy);

        if outcome.len > 0 {
            self.choose_protocol();
            self.handle_input(outcome.len);
        }
        // A client that sends little keeps no buffer.
        if self.input.is_empty() && self.next_read_len == READ_BYTES_MIN {
            self.input = BytesMut::new();
        }

        self.is_input_closed = outcome.is_input_closed;
        if self.has_handled_all_input() {
            self.on_socket_lost();
        }
    }

    /// The most bytes to read from the socket before the protocol handles them and other
    /// connections get to run.
    fn read_bytes_max(&self) -> usize {
        let session = self.protocol.session();
        if !session.has_logged_in() {
            // Before the login, the buffer stays small.
            READ_BYTES_MIN
        } else if session.is_node_busy() {
            BULK_READ_BYTES
        } else {
            READ_BYTES_MAX
        }
    }

    /// Appends to `input` until the socket is empty or closed, or the limit from `read_max` is
    /// reached.
    fn fill_input(&mut self) -> ReadOutcome {
        let mut outcome = ReadOutcome::default();
        let read_max = self.read_bytes_max();
        let Some(socket) = &mut self.socket else {
            return outcome;
        };
        self.next_read_len = self.next_read_len.min(read_max);

        // A layer reads in bulk, however little of that is for the protocol, so its reads are
        // limited in number too.
        let reads_max = if socket.layers.is_empty() {
            usize::MAX
        } else {
            1 + read_max.div_ceil(BULK_READ_BYTES)
        };
        let mut reads = 0;
        while outcome.len < read_max && reads < reads_max && !outcome.is_input_closed {
            reads += 1;
            match socket.read(&mut self.input, self.next_read_len, read_max) {
                Ok(0) => outcome.is_input_closed = true,
                Ok(len) => {
                    outcome.len += len;
                    self.next_read_len = adapt_read_len(self.next_read_len, len, read_max);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    self.protocol
                        .session()
                        .log_error("a client's TLS failed", error);
                    outcome.is_input_closed = true;
                }
                Err(error) => {
                    tracing::debug!(%error, "a client's socket cannot be read");
                    outcome.is_input_closed = true;
                }
            }
        }
        outcome
    }

    /// Gives the input to the protocol. The last `new_len` bytes of it have just been read.
    fn handle_input(&mut self, new_len: usize) {
        self.input_len_peak = self.input_len_peak.max(self.input.len());
        self.protocol.process_input(&mut self.input, new_len);

        // A buffer that has grown for a large frame is shrunk at once. One of the size that reads
        // need is kept until the next tick.
        if self.input_len_peak > 2 * READ_BYTES_MAX {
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
        self.is_input_closed
            && !self.protocol.session().has_pending_input()
            && !self.protocol.has_input_to_finish()
    }

    /// Whether the session should be told now that its socket is lost. That is so if the socket is
    /// closed and its input is handled. It is also so if a write has failed, unless the session is
    /// running and can go on handling its input.
    fn should_report_socket_lost(&self) -> bool {
        let session = self.protocol.session();
        let is_held_up = || {
            session
                .pause_reason()
                .is_some_and(|hold| hold != PauseReason::WaitingChannel)
        };
        match session.phase() {
            Phase::Running => {
                self.has_handled_all_input() || (self.has_write_failed && is_held_up())
            }
            Phase::Disconnected => false,
            _ => self.has_write_failed,
        }
    }

    /// Writes the session's output until it is empty or the socket is full. If the socket is full,
    /// arranges for the writing to go on when it has room again.
    fn write_output(&mut self, context: &mut Context<Self>) {
        if self.is_awaiting_writable || self.has_write_failed {
            return;
        }
        let Some(socket) = &mut self.socket else {
            return;
        };
        // The output of a lost connection was discarded. A layer may have encoded a part of that
        // output already, and other bytes must not follow that part.
        if !socket.layers.is_empty() && self.protocol.session().phase() == Phase::Disconnected {
            return;
        }
        loop {
            match socket.write(self.protocol.session().output()) {
                Ok(0) => return,
                Ok(written) => self.protocol.session_mut().on_written(written),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => {
                    tracing::debug!(%error, "a client's socket cannot be written");
                    self.has_write_failed = true;
                    return;
                }
            }
        }

        self.is_awaiting_writable = true;
        let socket = Rc::clone(&socket.stream);
        let writable = async move { socket.writable().await.is_ok() }.into_actor(self);
        context.spawn(writable.map(|is_writable, actor, context| {
            actor.is_awaiting_writable = false;
            actor.has_write_failed = !is_writable;
            actor.contain_panics(context, Self::begin_event);
        }));
    }

    fn on_socket_lost(&mut self) {
        self.protocol.with_session(Session::on_connection_lost);
    }

    /// Whether the client has closed its socket, even if there is input left to read.
    fn has_client_hung_up(&self) -> bool {
        match self.socket.as_ref().and_then(LayeredSocket::read_readiness) {
            Some(Ok(ready)) => ready.is_read_closed(),
            Some(Err(_)) => true,
            None => false,
        }
    }

    /// Stops reading, closes the socket, and discards the unhandled input.
    fn close_socket(&mut self) {
        self.read_gate.end_stream();
        if let Some(mut socket) = self.socket.take() {
            socket.close();
        }
        self.input = BytesMut::new();
    }

    /// Starts the timer for the protocol's next tick, unless the running one fires early enough.
    fn arm_tick_timer(&mut self, context: &mut Context<Self>) {
        let Some(due_at_ms) = self.protocol.next_tick_at_ms() else {
            return;
        };
        if let Some(timer) = self.tick_timer {
            if timer.due_at_ms <= due_at_ms + TIMER_SLACK_MS {
                return;
            }
            context.cancel_future(timer.handle);
        }

        let delay_ms = due_at_ms.saturating_sub(self.host.now_ms()).max(1);
        let handle = context.run_later(Duration::from_millis(delay_ms), |actor, context| {
            actor.tick_timer = None;
            actor.shrink_input();
            actor.contain_panics(context, Self::on_tick);
        });
        self.tick_timer = Some(TickTimer { handle, due_at_ms });
    }

    fn on_tick(&mut self, context: &mut Context<Self>) {
        self.host.leaders.on_tick(self.host.now_ms());
        self.begin_event(context);
        self.protocol.with_session(Session::on_tick);
        if self.protocol.session().must_poll_for_hang_up() && self.has_client_hung_up() {
            self.on_socket_lost();
        }
    }
}

impl Actor for ConnectionActor {
    type Context = Context<Self>;

    fn started(&mut self, context: &mut Context<Self>) {
        self.arm_tick_timer(context);
    }

    fn stopped(&mut self, _context: &mut Context<Self>) {
        self.host.unregister();
        self.listener_config
            .service
            .connections
            .remove(self.host.id());
    }
}

/// Handles the items of [`ReadinessStream`]: the socket may have input, or work is unfinished.
impl StreamHandler<()> for ConnectionActor {
    fn handle(&mut self, (): (), context: &mut Context<Self>) {
        self.contain_panics(context, |actor, context| {
            actor.begin_event(context);
            if actor.protocol.has_unfinished_work() {
                actor.handle_input(0);
            } else {
                actor.read_and_handle_input();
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
            let is_from_queue = matches!(event, SessionEvent::QueueEvents(_));
            if is_from_queue && actor.protocol.session().should_write_output_first() {
                actor.write_output(context);
            }
            actor.host.leaders.update_from_event(&event);
            actor
                .protocol
                .with_session(|session| session.on_event(event));
        });
    }
}

impl Handler<AlarmsChanged> for ConnectionActor {
    type Result = ();

    fn handle(&mut self, AlarmsChanged(active): AlarmsChanged, context: &mut Context<Self>) {
        self.run_session_event(context, |session| session.set_alarms(active));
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
            description = Some(actor.protocol.describe());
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
