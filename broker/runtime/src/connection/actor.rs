//! The actor of a client connection. It owns the socket, the mailbox and the timer around a [`Connection`].
//!
//! Events are passed to the core at once. The end of the turn, when batches are sent and the output is written, comes
//! after all events that were already waiting. So a burst of events costs one message per queue and one write. No
//! handler awaits: metadata changes run as separate futures, whose outcomes return as events.

use std::io::{self, IoSlice};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::prelude::*;
use bytes::{BufMut as _, BytesMut};
use futures_util::FutureExt as _;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rustc_hash::FxHashMap;
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use warren_cluster::admission::{Eviction, Ticket};
use warren_cluster::tls::Credentials;
use warren_codec::amqp091::Fault;
use warren_core::metadata::Change;
use warren_core::queue::client::ChannelId;

use super::counts::{ConnectionCounts, OtherNodes};
use super::registry::Registry;
use super::shell::Shell;
use super::socket::{Gate, Readiness};
use super::tls::Tls;
use super::{Addresses, Connection, Description, Effect, Limits, linger};
use crate::alarms::{ActiveAlarms, Alarms};
use crate::clock;
use crate::contain::{Panic, contain};
use crate::directory::{Directory, SessionEvent};
use crate::metadata::client::MetadataClient;
use crate::session::catch_up::{self, PublishCounts};
use crate::session::leaders::Leaders;

/// Maximum number of slices in one vectored write.
const SLICES: usize = 64;
/// The size of reads adapts to the client within these bounds.
const READ_MIN: usize = 4 << 10;
const READ_MAX: usize = 256 << 10;
/// A connection that reads this much in a turn counts as busy. On a busy node, no read is larger.
const READ_BULK: usize = 64 << 10;
/// Maximum wait for another node's answer whether a requester of direct replies still exists.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// A running timer is kept if it fires at most this long after the wanted time.
const TIMER_SLACK_MS: u64 = 2;

/// What all connections of a node have in common.
#[derive(Clone)]
pub struct Shared {
    /// Finds the leaders of queues.
    pub directory: Arc<Directory>,
    /// Reads and changes the metadata.
    pub metadata: MetadataClient,
    /// Limits and settings for connections.
    pub limits: Arc<Limits>,
    /// The cluster's memory and disk alarms.
    pub alarms: Arc<Alarms>,
    /// The connections of this node.
    pub registry: Registry,
    /// The node's certificate for clients; `None`: without TLS.
    pub tls: Option<Credentials>,
    /// Limits the sockets that stay open after their connections have closed.
    pub lingering: Arc<Semaphore>,
    /// This node's counts of connections and channels.
    pub counts: Arc<ConnectionCounts>,
    /// Asks the other nodes for their counts.
    pub other_nodes: Arc<dyn OtherNodes>,
    /// The threads that the connections run on.
    pub threads: Arc<[ArbiterHandle]>,
    /// Counts this node's batches of publishes, so that an empty basic.get is retried if it may have overtaken one: see
    /// [`catch_up`].
    pub publish_counts: Arc<PublishCounts>,
}

/// Asks for the state of a connection and its channels.
#[derive(Message)]
#[rtype(result = "Option<Description>")]
pub struct Describe;

/// The cluster's alarms have changed.
#[derive(Message)]
#[rtype(result = "()")]
pub struct AlarmsChanged(pub ActiveAlarms);

/// Ends the current turn.
#[derive(Message)]
#[rtype(result = "()")]
struct EndTurn;

/// The actor of one client connection.
pub struct ConnectionActor {
    core: Connection,
    shared: Shared,
    socket: Option<Rc<TcpStream>>,
    /// Encrypts and decrypts what goes through the socket.
    tls: Option<Box<Tls>>,
    /// Pauses the reading of the socket.
    gate: Rc<Gate>,
    /// Received bytes that the core has not handled yet.
    input: BytesMut,
    /// Size of the next read.
    read_len: usize,
    leaders: Leaders,
    started: Instant,
    /// The timer for the core's next tick, and when it fires.
    timer: Option<(SpawnHandle, u64)>,
    /// The connection's slot among those that have not authenticated yet. Released when the client has logged in.
    ticket: Option<Ticket>,
    /// The socket's send buffer is full, and a future waits until it has room.
    awaits_writable: bool,
    /// Whether an [`EndTurn`] message is already in the mailbox.
    is_end_scheduled: bool,
    /// Timeouts of channels that have asked another node whether a direct reply-to requester exists.
    reply_timers: FxHashMap<ChannelId, SpawnHandle>,
}

impl ConnectionActor {
    /// Starts the actor of an accepted connection on this thread. With `refusal`, connection.open is refused. The
    /// ticket in `admitted` is the connection's slot among the unauthenticated ones, and is released when the client
    /// has logged in.
    pub fn start_on(
        arbiter: &ArbiterHandle,
        shared: Shared,
        stream: std::net::TcpStream,
        addresses: Addresses,
        refusal: Option<Fault>,
        admitted: Option<(Ticket, Eviction)>,
    ) -> bool {
        arbiter.spawn_fn(move || {
            let socket = TcpStream::from_std(stream).and_then(|socket| {
                let tls = shared.tls.as_ref().map(|tls| Tls::new(tls.server()));
                Ok((socket, tls.transpose().map_err(io::Error::other)?))
            });
            match socket {
                Ok(socket) => {
                    Self::create(|context| Self::new(shared, socket, addresses, refusal, admitted, context));
                }
                Err(error) => tracing::warn!(peer = %addresses.peer, %error, "an accepted connection was lost"),
            }
        })
    }

    fn new(
        shared: Shared,
        (socket, tls): (TcpStream, Option<Tls>),
        addresses: Addresses,
        refusal: Option<Fault>,
        admitted: Option<(Ticket, Eviction)>,
        context: &mut Context<Self>,
    ) -> Self {
        let id = shared.directory.open_session(context.address().recipient());
        shared.registry.insert(id, context.address());
        let (ticket, eviction) = admitted.unzip();
        if let Some(eviction) = eviction {
            context.spawn(fut::wrap_future(eviction).map(|evicted, actor: &mut Self, context| {
                if evicted.is_ok() && !actor.core.has_logged_in() {
                    actor.contained(context, |actor, context| actor.begin(context).on_lost());
                }
            }));
        }
        let name = format!("{} -> {}", addresses.peer, addresses.local);
        shared.directory.statistics().connection_opened(id, name);
        if let Err(error) = socket.set_nodelay(true) {
            tracing::debug!(peer = %addresses.peer, %error, "TCP_NODELAY cannot be set");
        }
        let socket = Rc::new(socket);
        let gate = Rc::new(Gate::default());
        context.add_stream(Readiness::new(Rc::clone(&socket), Rc::clone(&gate)));
        let unix_ms = clock::wall_ms();
        let (limits, view) = (Arc::clone(&shared.limits), shared.metadata.view().clone());
        // The connection's time starts at 1, so that 0 can mean never.
        let leaders = Leaders::new(Arc::clone(&shared.directory), view.clone(), id);
        let mut core = Connection::new(limits, id, addresses, view, StdRng::from_os_rng(), 1, unix_ms);
        // The connection is in the registry already, so it hears of all later changes of the alarms.
        core.set_alarms(shared.alarms.active());
        core.share_counts(Arc::clone(&shared.counts));
        core.share_replies(Arc::clone(shared.directory.replies()));
        core.share_publish_counts(Arc::clone(&shared.publish_counts));
        if let Some(fault) = refusal {
            core.refuse_open(fault);
        }
        Self {
            core,
            shared,
            socket: Some(socket),
            tls: tls.map(Box::new),
            gate,
            input: BytesMut::new(),
            read_len: READ_MIN,
            leaders,
            started: Instant::now(),
            timer: None,
            ticket,
            awaits_writable: false,
            is_end_scheduled: false,
            reply_timers: FxHashMap::default(),
        }
    }

    /// Calls `act`. A panic in it ends only this connection.
    fn contained(&mut self, context: &mut Context<Self>, act: impl FnOnce(&mut Self, &mut Context<Self>)) {
        if let Err(panic) = contain(|| act(self, context)) {
            self.crashed(&panic, context);
        }
    }

    /// Closes the connection after a panic, without using the core's state, which may be inconsistent. The session's
    /// exclusive queues are found and deleted by the periodic search for orphans.
    fn crashed(&mut self, panic: &Panic, context: &mut Context<Self>) {
        let peer = self.socket.as_ref().and_then(|socket| socket.peer_addr().ok());
        tracing::error!(?peer, %panic, "a connection has crashed and is closed");
        self.shared.directory.end_failed_session(self.core.id());
        self.hang_up();
        context.stop();
    }

    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64 + 1
    }

    /// To be called before each event: sets the core's time, and schedules the end of the turn after all events that
    /// are waiting.
    fn begin(&mut self, context: &mut Context<Self>) -> &mut Connection {
        let now_ms = self.now_ms();
        if !self.is_end_scheduled {
            self.is_end_scheduled = true;
            context.notify(EndTurn);
        }
        self.core.begin(now_ms);
        &mut self.core
    }

    fn end(&mut self, context: &mut Context<Self>) {
        self.is_end_scheduled = false;
        self.core.begin(self.now_ms());
        for group in self.end_turn(context) {
            self.begin(context).on_queue_gone(group);
        }
        if self.ticket.is_some() && self.core.has_logged_in() {
            self.ticket = None;
        }
        let is_over = self.core.is_over();
        if let Some(report) = self.core.take_report(is_over) {
            self.shared.directory.statistics().report(self.core.id(), report);
        }
        if is_over {
            if self.core.must_client_close()
                && let Some(socket) = self.socket.take()
            {
                actix_rt::spawn(linger::until_client_closes(
                    socket,
                    self.tls.take(),
                    Arc::clone(&self.shared.lingering),
                ));
            }
            self.hang_up();
            context.stop();
            return;
        }
        if self.core.has_hung_up() {
            self.hang_up();
        }
        let reads = self.core.wants_input();
        self.core.set_reading(reads);
        self.gate.set_open(reads);
        self.gate.set_has_work(self.core.has_unfinished_work());
        self.arm(context);
    }

    fn read(&mut self) {
        let Some(socket) = &self.socket else { return };
        let mut total = 0;
        let mut is_lost = false;
        // Before the login, the buffer stays small.
        let read_max = match self.core.has_logged_in() {
            false => READ_MIN,
            true if self.core.back_pressure.is_node_busy() => READ_BULK,
            true => READ_MAX,
        };
        self.read_len = self.read_len.min(read_max);
        while total < read_max {
            let read = match &mut self.tls {
                None => {
                    self.input.reserve(self.read_len);
                    socket.try_read_buf(&mut (&mut self.input).limit(read_max))
                }
                Some(tls) => tls.read(socket, &mut self.input),
            };
            match read {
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
                    let peer = socket
                        .peer_addr()
                        .map_or_else(|_| String::new(), |peer| peer.to_string());
                    tracing::warn!(%peer, %error, "a client's TLS failed");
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
        if let Some(tls) = &mut self.tls
            && let Some(take_info) = tls.take_info()
        {
            self.core.on_tls_established(take_info);
        }
        self.gate.set_busy(total >= READ_BULK);
        if total > 0 {
            self.core.on_input(&mut self.input, total);
        }
        // Report a closed socket only after all buffered input is handled. The next read detects the close again.
        if is_lost && !self.core.has_input_left {
            self.core.on_lost();
        }
    }

    /// Whether the client has closed its socket, even if there is input left to read.
    fn has_client_hung_up(&self) -> bool {
        let ready = |socket: &Rc<TcpStream>| socket.ready(Interest::READABLE).now_or_never();
        let ready = self.socket.as_ref().and_then(ready);
        ready.is_some_and(|ready| ready.map_or(true, |ready| ready.is_read_closed()))
    }

    fn hang_up(&mut self) {
        self.gate.end();
        if let (Some(mut tls), Some(socket)) = (self.tls.take(), &self.socket) {
            tls.close(socket);
        }
        self.socket = None;
        self.input = BytesMut::new();
    }

    fn arm(&mut self, context: &mut Context<Self>) {
        let Some(due_ms) = self.core.next_tick_ms() else { return };
        if let Some((handle, armed_ms)) = self.timer {
            if armed_ms <= due_ms + TIMER_SLACK_MS {
                return;
            }
            context.cancel_future(handle);
        }
        let delay = Duration::from_millis(due_ms.saturating_sub(self.now_ms()).max(1));
        let handle = context.run_later(delay, |actor, context| {
            actor.timer = None;
            if actor.input.is_empty() {
                actor.input = BytesMut::new();
            }
            actor.contained(context, |actor, context| {
                actor.leaders.on_tick(actor.now_ms());
                actor.begin(context).on_tick();
                if actor.core.is_blocked() && actor.has_client_hung_up() {
                    actor.core.on_lost();
                }
            });
        });
        self.timer = Some((handle, due_ms));
    }
}

impl Shell for ConnectionActor {
    type Io = Context<Self>;

    fn parts(&mut self) -> (&mut Connection, &mut Leaders) {
        (&mut self.core, &mut self.leaders)
    }

    fn perform(&mut self, context: &mut Context<Self>) {
        for effect in self.core.take_effects() {
            match effect {
                Effect::Submit(channel, change) => {
                    let metadata = self.shared.metadata.clone();
                    let work = async move { metadata.submit(*change).await }.into_actor(self);
                    context.spawn(work.map(move |outcome, actor, context| {
                        if let Err(error) = &outcome {
                            tracing::warn!(%error, "a client's change of the metadata has no known outcome");
                        }
                        actor.contained(context, |actor, context| {
                            actor.begin(context).on_outcome(channel, outcome.ok());
                        });
                    }));
                }
                Effect::CountConnections(channel) => {
                    let (vhost, user) = self.core.counted();
                    let work = self.shared.other_nodes.count(vhost, user);
                    context.spawn(work.into_actor(self).map(move |count, actor, context| {
                        actor.contained(context, |actor, context| {
                            actor.begin(context).on_other_counts(channel, count);
                            // Handle the input that was buffered while the connection waited for the other nodes'
                            // counts.
                            actor.core.on_input(&mut actor.input, 0);
                        });
                    }));
                }
                Effect::CheckPassword(attempt) => {
                    let passwords = Arc::clone(&self.shared.limits.passwords);
                    let work = async move { passwords.check(*attempt).await }.into_actor(self);
                    context.spawn(work.map(|is_right, actor, context| {
                        actor.contained(context, |actor, context| {
                            actor.begin(context).on_password_checked(is_right);
                            // Handle the input that was buffered while the connection waited for the password check.
                            actor.core.on_input(&mut actor.input, 0);
                        });
                    }));
                }
                Effect::CatchUp(channel) => {
                    let work = catch_up::all_connections_have_read(Arc::clone(&self.shared.threads)).into_actor(self);
                    context.spawn(work.map(move |(), actor, context| {
                        actor.contained(context, |actor, context| actor.begin(context).on_caught_up(channel));
                    }));
                }
                Effect::Reply(reply) => self.shared.directory.send_reply(*reply),
                Effect::AskReply(channel, token) => {
                    let directory = &self.shared.directory;
                    directory.ask_reply(self.core.id(), channel, self.core.vhost(), &token);
                    let timer = context.run_later(REPLY_TIMEOUT, move |actor, context| {
                        actor.reply_timers.remove(&channel);
                        actor.contained(context, |actor, context| {
                            actor.begin(context).on_reply_queue(channel, &token.name(), false);
                        });
                    });
                    self.reply_timers.insert(channel, timer);
                }
                Effect::EndSession(groups) => {
                    for group in groups {
                        self.shared.directory.end_session_in(group, self.core.id());
                    }
                }
                Effect::EndExclusive => {
                    let metadata = self.shared.metadata.clone();
                    let session = self.core.id();
                    let work = async move { metadata.submit(Change::SessionEnded { session }).await }.into_actor(self);
                    context.spawn(work.map(|outcome, actor, context| {
                        if let Err(error) = outcome {
                            // A warning is enough: the periodic search for orphans deletes the exclusive queues later.
                            tracing::warn!(%error, "exclusive queues of an ended connection remain for a while");
                        }
                        actor.contained(context, |actor, context| actor.begin(context).on_session_ended());
                    }));
                }
            }
        }
    }

    fn write(&mut self, context: &mut Context<Self>) {
        if self.awaits_writable {
            return;
        }
        let Some(socket) = &self.socket else { return };
        loop {
            let written = match &mut self.tls {
                None => {
                    let mut slices = [IoSlice::new(&[]); SLICES];
                    let count = self.core.output().chunks(&mut slices);
                    if count == 0 {
                        return;
                    }
                    socket.try_write_vectored(&slices[..count])
                }
                // The output of a lost connection was discarded. Part of it may have been encrypted already and must
                // not be followed by anything.
                Some(_) if self.core.has_hung_up() => return,
                Some(tls) => match tls.write(socket, self.core.output()) {
                    Ok(0) => return,
                    written => written,
                },
            };
            match written {
                Ok(0) => return self.core.on_lost(),
                Ok(written) => self.core.on_written(written),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => {
                    tracing::debug!(%error, "a client's socket cannot be written");
                    return self.core.on_lost();
                }
            }
        }
        self.awaits_writable = true;
        let socket = Rc::clone(socket);
        let writable = async move { socket.writable().await.is_ok() }.into_actor(self);
        context.spawn(writable.map(|is_writable, actor, context| {
            actor.awaits_writable = false;
            actor.contained(context, |actor, context| {
                let core = actor.begin(context);
                if !is_writable {
                    core.on_lost();
                }
            });
        }));
    }
}

impl Actor for ConnectionActor {
    type Context = Context<Self>;

    fn started(&mut self, context: &mut Context<Self>) {
        self.arm(context);
    }

    fn stopped(&mut self, _context: &mut Context<Self>) {
        let id = self.core.id();
        self.shared.directory.close_session(id);
        self.shared.directory.statistics().connection_closed(id);
        self.shared.registry.remove(id);
    }
}

impl StreamHandler<()> for ConnectionActor {
    fn handle(&mut self, (): (), context: &mut Context<Self>) {
        self.contained(context, |actor, context| {
            actor.begin(context);
            if actor.core.has_unfinished_work() {
                actor.core.on_input(&mut actor.input, 0);
            } else {
                actor.read();
            }
        });
    }

    /// Keeps the actor running after the socket has closed, because the session may not have ended yet. By default the
    /// actor would stop here.
    fn finished(&mut self, _context: &mut Context<Self>) {}
}

impl Handler<SessionEvent> for ConnectionActor {
    type Result = ();

    fn handle(&mut self, event: SessionEvent, context: &mut Context<Self>) {
        self.contained(context, |actor, context| actor.session_event(event, context));
    }
}

impl ConnectionActor {
    fn session_event(&mut self, event: SessionEvent, context: &mut Context<Self>) {
        self.begin(context);
        if matches!(event, SessionEvent::Events(_)) && self.core.is_output_filling() {
            self.write(context);
        }
        if let SessionEvent::ReplyQueueStatus { channel, .. } = &event
            && let Some(timer) = self.reply_timers.remove(channel)
        {
            context.cancel_future(timer);
        }
        self.dispatch(event);
    }
}

impl Handler<AlarmsChanged> for ConnectionActor {
    type Result = ();

    fn handle(&mut self, AlarmsChanged(active): AlarmsChanged, context: &mut Context<Self>) {
        self.contained(context, |actor, context| actor.begin(context).set_alarms(active));
    }
}

impl Handler<EndTurn> for ConnectionActor {
    type Result = ();

    fn handle(&mut self, _: EndTurn, context: &mut Context<Self>) {
        self.contained(context, Self::end);
    }
}

impl Handler<Describe> for ConnectionActor {
    type Result = Option<Description>;

    fn handle(&mut self, _: Describe, context: &mut Context<Self>) -> Option<Description> {
        let mut description = None;
        self.contained(context, |actor, _| description = Some(actor.core.describe()));
        description
    }
}
