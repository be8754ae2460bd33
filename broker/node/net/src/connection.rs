//! The driver of a client's connection, for any protocol: an actor that owns the socket, its
//! layers, the mailbox and the timer around a [`Protocol`] and its [`Session`].
//!
//! Events are passed on at once. The end of the turn, when batches are sent and the output is
//! written, comes after all events that were already waiting. So a burst of events costs one
//! message per queue and one write. No handler awaits: effects run as separate futures, whose
//! results return as events.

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

/// The size of reads adapts to the client within these bounds.
const READ_MIN: usize = 4 << 10;
const READ_MAX: usize = 256 << 10;
/// A connection that reads this much in a turn counts as busy. On a busy node, no read is larger.
const READ_BULK: usize = 64 << 10;
/// A running timer is kept if it fires at most this long after the wanted time.
const TIMER_SLACK_MS: u64 = 2;

/// The settings of one listener, which its connections share.
pub struct Port {
    /// Not empty.
    pub protocols: &'static [Offer],
    /// What lies between the socket and the protocol, the lowest layer first.
    pub layers: Vec<NewLayer>,
    /// Whether connections must begin with a header of the [PROXY protocol](crate::proxy).
    pub expects_proxy: bool,
    pub service: Service,
}

/// The limits for a listener's clients, and their way into the node. Listeners with clones of it
/// share these limits.
#[derive(Clone)]
pub struct Service {
    /// Clients are refused while this service has so many connections.
    pub connections_max: usize,
    pub connections: Registry,
    /// Further limits, which other services or only some listeners may share.
    pub quotas: Vec<Quota>,
    pub relay: Arc<dyn relay::Relay>,
    /// Admission control for connections that have not authenticated yet.
    pub admission: Admission,
    /// One permit for each socket that may stay open after its connection has closed.
    pub lingering: Arc<Semaphore>,
    pub shared: Arc<Shared>,
}

/// A limit for the connections of all services that have the same `sockets`.
#[derive(Clone)]
pub struct Quota {
    /// Has a weak reference for each of them.
    pub sockets: Arc<()>,
    pub max: usize,
}

/// A socket that a listener has accepted.
pub(crate) struct Accepted {
    pub(crate) stream: std::net::TcpStream,
    pub(crate) endpoints: Endpoints,
    /// The answer to the client once it has logged in, if the node has no room for it.
    pub(crate) refusal: Option<Refusal>,
    /// Its slot among the connections that have not logged in.
    pub(crate) admitted: (Ticket, Eviction),
    pub(crate) counted: (CountedSocket, Vec<Weak<()>>),
}

/// Asks for the state of a connection and its channels.
#[derive(Message)]
#[rtype(result = "Option<ConnectionInfo>")]
struct Describe;

/// The cluster's alarms have changed.
#[derive(Message)]
#[rtype(result = "()")]
struct AlarmsChanged(ActiveAlarms);

/// Ends the current turn.
#[derive(Message)]
#[rtype(result = "()")]
struct EndTurn;

/// The actor of one client connection.
struct ConnectionActor {
    core: Box<dyn Protocol>,
    /// Until the first bytes have chosen, `core` is the port's first protocol.
    has_chosen: bool,
    host: Host,
    port: Arc<Port>,
    socket: Option<Layered>,
    /// Pauses the reading of the socket.
    gate: Rc<Gate>,
    /// Received bytes that the core has not handled yet.
    input: BytesMut,
    /// The most bytes that `input` has held since it was shrunk.
    input_len_peak: usize,
    /// Size of the next read.
    read_len: usize,
    /// The last read has found the socket closed.
    is_input_over: bool,
    /// A write has failed. What the client has sent before is still handled.
    is_output_over: bool,
    /// The timer for the core's next tick, and when it fires.
    timer: Option<(SpawnHandle, u64)>,
    /// The connection's slot among those that have not authenticated yet. Released when the client
    /// has logged in and is no longer [connecting](Protocol::is_connecting).
    ticket: Option<Ticket>,
    /// The socket's send buffer is full, and a future waits until it has room.
    awaits_writable: bool,
    /// Whether an [`EndTurn`] message is already in the mailbox.
    is_end_scheduled: bool,
    relay: relay::State,
    _counted: (CountedSocket, Vec<Weak<()>>),
}

/// Starts the actor of an accepted connection on this thread.
pub(crate) fn start(port: Arc<Port>, accepted: Accepted) -> io::Result<()> {
    let Accepted {
        stream,
        endpoints,
        refusal,
        admitted: (ticket, eviction),
        counted,
    } = accepted;
    let socket = Rc::new(TcpStream::from_std(stream)?);
    if let Err(error) =
        socket2::SockRef::from(&*socket).set_keepalive(port.service.shared.limits.keepalive)
    {
        tracing::debug!(peer = %endpoints.peer, %error, "SO_KEEPALIVE cannot be set");
    }
    if let Err(error) = socket.set_nodelay(true) {
        tracing::debug!(peer = %endpoints.peer, %error, "TCP_NODELAY cannot be set");
    }
    let layers = port
        .layers
        .iter()
        .map(|new| new())
        .collect::<io::Result<Vec<_>>>()?;
    ConnectionActor::create(|context| {
        let host = Host::open(
            Arc::clone(&port.service.shared),
            context.address().recipient(),
            endpoints,
        );
        port.service
            .connections
            .insert(host.id(), context.address());
        let mut session = host.session();
        // The connection is in the registry already, so it hears of all later changes of the
        // alarms.
        session.set_alarms(port.service.shared.alarms.active());
        layers
            .iter()
            .for_each(|layer| layer.on_accepted(&mut session));
        if let Some(refusal) = refusal {
            session.refuse_open(refusal);
        }
        context.spawn(fut::wrap_future(eviction).map(
            |evicted, actor: &mut ConnectionActor, context| {
                if evicted.is_ok() && !actor.core.session().has_logged_in() {
                    actor.act(context, Session::on_lost);
                }
            },
        ));
        let gate = Rc::new(Gate::default());
        context.add_stream(Readiness::new(Rc::clone(&socket), Rc::clone(&gate)));
        ConnectionActor {
            core: (port.protocols[0].start)(session),
            has_chosen: false,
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
            _counted: counted,
        }
    });
    Ok(())
}

impl ConnectionActor {
    /// Calls `act`. A panic in it ends only this connection, without using the session, which may
    /// be inconsistent.
    fn contained(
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

    /// To be called before each event: sets the time, and schedules the end of the turn after all
    /// waiting events.
    fn begin(&mut self, context: &mut Context<Self>) {
        if !self.is_end_scheduled {
            self.is_end_scheduled = true;
            context.notify(EndTurn);
        }
        self.core.begin(self.host.now_ms());
    }

    /// Tells the session something, in this turn or a new one.
    fn act(&mut self, context: &mut Context<Self>, act: impl FnOnce(&mut Session)) {
        self.contained(context, |actor, context| {
            actor.begin(context);
            actor.core.act(act);
        });
    }

    fn end(&mut self, context: &mut Context<Self>) {
        self.is_end_scheduled = false;
        self.core.begin(self.host.now_ms());
        self.core.end_turn(&mut self.host.leaders);
        self.perform(context);
        self.write(context);
        if self.is_socket_spent() {
            self.lose();
        }
        self.core.flush(&mut self.host.leaders);
        self.perform(context);
        for group in self.host.leaders.end_turn() {
            self.act(context, |session| {
                session.on_event(SessionEvent::QueueGone { group })
            });
        }
        self.host.report(&mut *self.core);
        self.follow_relay(context);
        let session = self.core.session();
        if let Some(ticket) = self.ticket.as_ref().filter(|_| session.has_logged_in()) {
            ticket.on_logged_in();
            // A cluster that does not answer one client must not keep the others out for long.
            let is_late = self.host.now_ms() >= session.limits().handshake_timeout_ms;
            self.ticket
                .take_if(|_| is_late || !self.core.is_connecting());
        }
        let phase = session.phase();
        let is_over = session.is_over();
        if is_over {
            if let Phase::Closed { by_client } = phase
                && (by_client || session.has_logged_in())
                && let Some(socket) = self.socket.take()
            {
                let lingering = Arc::clone(&self.port.service.lingering);
                actix_rt::spawn(linger::until_client_closes(socket, lingering, by_client));
            }
            self.hang_up();
            return context.stop();
        }
        if phase == Phase::Lost {
            self.hang_up();
        }
        let is_finishing = self.is_input_over && self.core.holds_input();
        self.gate
            .set_open(self.core.session_mut().decide_reading() && !is_finishing);
        self.gate.set_has_work(self.core.has_unfinished_work());
        self.arm(context);
    }

    fn perform(&mut self, context: &mut Context<Self>) {
        for work in self.host.perform(self.core.session_mut()) {
            context.spawn(work.into_actor(self).map(|completion, actor, context| {
                actor.act(context, |session| session.complete(completion));
            }));
        }
    }

    /// Hands the session to another of the port's protocols, if the first bytes ask for it.
    fn choose_protocol(&mut self) {
        if !self.has_chosen
            && let Some(position) = Offer::choose(self.port.protocols, &self.input)
        {
            self.has_chosen = true;
            if position > 0 {
                let session = std::mem::replace(self.core.session_mut(), self.host.session());
                self.core = (self.port.protocols[position].start)(session);
            }
        }
    }

    fn read(&mut self) {
        let Some(socket) = &mut self.socket else {
            return;
        };
        let mut total = 0;
        let mut is_lost = false;
        // Before the login, the buffer stays small.
        let read_max = match self.core.session().has_logged_in() {
            false => READ_MIN,
            true if self.core.session().is_node_busy() => READ_BULK,
            true => READ_MAX,
        };
        self.read_len = self.read_len.min(read_max);
        // A layer reads in bulk, however little of that is for the protocol.
        let has_layers = !socket.layers.is_empty();
        let mut reads = 0..if has_layers {
            1 + read_max.div_ceil(READ_BULK)
        } else {
            usize::MAX
        };
        while total < read_max && reads.next().is_some() {
            match socket.read(&mut self.input, self.read_len, read_max) {
                Ok(0) => {
                    is_lost = true;
                    break;
                }
                Ok(read) => {
                    total += read;
                    if read >= self.read_len {
                        self.read_len = (self.read_len * 2).min(read_max);
                    } else if read < self.read_len / 4 {
                        self.read_len = (self.read_len / 2).max(READ_MIN);
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    tracing::warn!(peer = %self.core.session().endpoints().peer, %error, "a client's TLS failed");
                    is_lost = true;
                    break;
                }
                Err(error) => {
                    tracing::debug!(%error, "a client's socket cannot be read");
                    is_lost = true;
                    break;
                }
            }
        }
        socket
            .layers
            .iter_mut()
            .for_each(|layer| layer.report(self.core.session_mut()));
        self.gate
            .set_busy(total >= READ_BULK || (has_layers && socket.readiness().is_some()));
        if total > 0 {
            self.choose_protocol();
            self.receive(total);
        }
        // A quiet client keeps no buffer.
        if self.input.is_empty() && self.read_len == READ_MIN {
            self.input = BytesMut::new();
        }
        self.is_input_over = is_lost;
        if self.has_handled_all_input() {
            self.lose();
        }
    }

    /// Gives the input to the protocol. `read` of its bytes are new.
    fn receive(&mut self, read: usize) {
        self.input_len_peak = self.input_len_peak.max(self.input.len());
        self.core.receive(&mut self.input, read);
        // Only a large frame needs more room than reads do. The buffer for those is kept until the
        // next tick.
        if self.input_len_peak > 2 * READ_MAX {
            self.shrink_input();
        }
    }

    /// Frees the buffer if most of it is unused. Budgets only count the bytes that are left, so
    /// those must not keep it.
    fn shrink_input(&mut self) {
        if self.input.len() <= self.input_len_peak / 2 {
            (self.input, self.input_len_peak) = (BytesMut::from(&self.input[..]), self.input.len());
        }
    }

    /// Whether the socket is closed, and the session may learn that.
    fn has_handled_all_input(&self) -> bool {
        self.is_input_over && !self.core.session().has_input_left() && !self.core.holds_input()
    }

    /// Whether the socket is closed or has failed, and the rest of its input is handled or could
    /// wait for long.
    fn is_socket_spent(&self) -> bool {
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

    fn write(&mut self, context: &mut Context<Self>) {
        if self.awaits_writable || self.is_output_over {
            return;
        }
        let Some(socket) = &mut self.socket else {
            return;
        };
        // The output of a lost connection was discarded. A layer may have encoded a part of it
        // already, which must not be followed by anything.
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
            actor.contained(context, Self::begin);
        }));
    }

    fn lose(&mut self) {
        self.core.act(Session::on_lost);
    }

    /// Whether the client has closed its socket, even if there is input left to read.
    fn has_client_hung_up(&self) -> bool {
        let ready = self.socket.as_ref().and_then(Layered::readiness);
        ready.is_some_and(|ready| ready.map_or(true, |ready| ready.is_read_closed()))
    }

    fn hang_up(&mut self) {
        self.gate.end();
        if let Some(mut socket) = self.socket.take() {
            socket.close();
        }
        self.input = BytesMut::new();
    }

    fn arm(&mut self, context: &mut Context<Self>) {
        let Some(due_ms) = self.core.next_tick_ms() else {
            return;
        };
        if let Some((handle, armed_ms)) = self.timer {
            if armed_ms <= due_ms + TIMER_SLACK_MS {
                return;
            }
            context.cancel_future(handle);
        }
        let delay = Duration::from_millis(due_ms.saturating_sub(self.host.now_ms()).max(1));
        let handle = context.run_later(delay, |actor, context| {
            actor.timer = None;
            actor.shrink_input();
            actor.contained(context, |actor, context| {
                actor.host.leaders.on_tick(actor.host.now_ms());
                actor.begin(context);
                actor.core.act(Session::on_tick);
                if actor.core.session().watches_for_hang_up() && actor.has_client_hung_up() {
                    actor.lose();
                }
            });
        });
        self.timer = Some((handle, due_ms));
    }
}

impl Actor for ConnectionActor {
    type Context = Context<Self>;

    fn started(&mut self, context: &mut Context<Self>) {
        self.arm(context);
    }

    fn stopped(&mut self, _context: &mut Context<Self>) {
        self.host.close();
        self.port.service.connections.remove(self.host.id());
    }
}

impl StreamHandler<()> for ConnectionActor {
    fn handle(&mut self, (): (), context: &mut Context<Self>) {
        self.contained(context, |actor, context| {
            actor.begin(context);
            if actor.core.has_unfinished_work() {
                actor.receive(0);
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
        self.contained(context, |actor, context| {
            actor.begin(context);
            if matches!(event, SessionEvent::Events(_)) && actor.core.session().is_output_filling()
            {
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
        self.act(context, |session| session.set_alarms(active));
    }
}

impl Handler<EndTurn> for ConnectionActor {
    type Result = ();

    fn handle(&mut self, _: EndTurn, context: &mut Context<Self>) {
        self.contained(context, Self::end);
    }
}

impl Handler<Describe> for ConnectionActor {
    type Result = Option<ConnectionInfo>;

    fn handle(&mut self, _: Describe, context: &mut Context<Self>) -> Option<ConnectionInfo> {
        let mut description = None;
        self.contained(context, |actor, _| {
            description = Some(actor.core.describe())
        });
        let mut description = description?;
        self.socket
            .iter()
            .flat_map(|socket| &socket.layers)
            .for_each(|layer| layer.describe(&mut description));
        Some(description)
    }
}
