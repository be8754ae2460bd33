//! The transport over gRPC: one thread that owns all peer links, the server that the peers call,
//! and the clock.
//!
//! It has a single-threaded runtime of its own, so that no slow actor delays failure detection, and
//! so that one thread passes envelopes and changes of peers to the inbox. Snapshots' sources and
//! sinks run elsewhere, and so do the outgoing streams: see `executor.rs`.

use std::collections::{BTreeMap, HashMap};
use std::error::Error as _;
use std::net::{SocketAddr, TcpListener};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, mpsc as std_mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;
use tonic::transport::server::Server;
use tonic::{Request, Response, Status, Streaming};
use warren_proto::transport as wire;
use wire::transport_client::TransportClient;
use wire::transport_server::{Transport as Service, TransportServer};

use super::handshake::{Authenticated, PeerRegistry, Refusal};
use super::listener::{Clock, Meter, accept};
use super::send_queue::Queue;
use super::{
    AdminHandler, Envelope, Error, Identity, Inbox, Options, OutgoingSnapshot, Peer, PeerLinkStats,
    PeerState, SendError, Transport, peer_link, snapshot,
};
use crate::NodeId;
use crate::inline::{self, Thread};
use crate::liveness::{self, Effect, Event, Liveness, Stale};

/// The size limit for a gRPC message. It leaves room for a peer link's batch, a part of a snapshot
/// or an operator's document.
pub(super) const MESSAGE_LEN_MAX: usize = 4 << 20;
/// The HTTP/2 flow control window. It limits the bytes in flight: once they have left the send
/// queue, an express envelope can no longer overtake them.
const STREAM_WINDOW: u32 = 2 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;
const FRAME_LEN: u32 = 256 << 10;
const STREAMS_MAX: u32 = 64;
/// The limit for concurrent incoming snapshots is `snapshots_max` times the number of peers. At
/// least this many peers are assumed.
const SNAPSHOT_PEERS_MIN: usize = 8;
/// The size of the blocking thread pool, which runs snapshot sources, snapshot sinks and DNS
/// lookups.
const BLOCKING_THREADS_MAX: usize = 32;
/// The outgoing streams get one thread for each this many cores. On a small machine, more would
/// only wake each other.
const CORES_PER_SENDER: usize = 8;
/// How long a shutdown waits for sinks that block.
const SHUTDOWN: Duration = Duration::from_secs(2);
/// The minimum interval between two log lines for the same refusal.
const REFUSAL_LOG_INTERVAL_MS: u64 = 60_000;
const RECENT_REFUSALS_MAX: usize = 256;

/// A transport that has bound its port and queues envelopes, but does not accept or open
/// connections yet.
pub struct Bound {
    transport: Arc<GrpcTransport>,
    address: SocketAddr,
    /// Tells the thread to start. If this is dropped instead, the thread exits.
    open: std_mpsc::Sender<()>,
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

/// The running transport. Dropping it shuts it down.
pub struct Handle {
    transport: Arc<GrpcTransport>,
    address: SocketAddr,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

/// Sends over gRPC. Envelopes sent after a shutdown are never delivered.
pub struct GrpcTransport {
    shared: Arc<Shared>,
}

/// The state shared by all of the transport's tasks.
pub(super) struct Shared {
    pub(super) identity: Identity,
    pub(super) options: Options,
    /// The callbacks for the transport's tasks. Set before the first task runs.
    handlers: OnceLock<(Arc<dyn Inbox>, Arc<dyn AdminHandler>)>,
    links: ArcSwap<BTreeMap<NodeId, Arc<PeerLink>>>,
    /// Permanently removed nodes, each with the highest data directory id that the removal applies
    /// to.
    forgotten: ArcSwap<BTreeMap<NodeId, u64>>,
    pub(super) clock: Clock,
    pub(super) runtime: tokio::runtime::Handle,
    /// The runtime of the outgoing streams.
    pub(super) senders: tokio::runtime::Handle,
    liveness: Mutex<Liveness>,
    recent_refusals: Mutex<HashMap<String, u64>>,
    pub(super) snapshots_out: Semaphore,
    pub(super) snapshots_waiting: AtomicUsize,
    pub(super) snapshots_in: Arc<Semaphore>,
    pub(super) admin_calls: Arc<Semaphore>,
}

/// Both directions between this node and a peer.
pub(super) struct PeerLink {
    pub(super) peer: Peer,
    pub(super) queue: Queue,
    /// Cuts the backoff short, so that the peer link reconnects at once.
    pub(super) reconnect_now: Notify,
    /// Becomes true when the peer is removed from the set of peers, or replaced.
    pub(super) gone: watch::Sender<bool>,
    incoming_stream: Mutex<Option<IncomingStream>>,
    /// The peer's incarnation on its latest incoming stream; 0 if there was none yet.
    incoming_incarnation: AtomicU64,
    pub(super) received: AtomicU64,
    pub(super) received_bytes: AtomicU64,
}

/// The incoming stream from a peer. A newer stream supersedes it.
#[derive(Clone)]
pub(super) struct IncomingStream {
    incarnation: u64,
    meter: Arc<Meter>,
    superseded: Arc<Notify>,
}

impl IncomingStream {
    pub(super) fn new(incarnation: u64, meter: Arc<Meter>) -> Self {
        Self {
            incarnation,
            meter,
            superseded: Arc::new(Notify::new()),
        }
    }

    pub(super) async fn superseded(&self) {
        self.superseded.notified().await;
    }

    fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.superseded, &other.superseded)
    }
}

impl PeerLink {
    fn new(peer: Peer, options: &Options) -> Arc<Self> {
        Arc::new(Self {
            peer,
            queue: Queue::new(
                options.queue_bytes_max,
                options.queue_len_max,
                options.shared_parts,
            ),
            reconnect_now: Notify::new(),
            gone: watch::Sender::new(false),
            incoming_stream: Mutex::default(),
            incoming_incarnation: AtomicU64::new(0),
            received: AtomicU64::new(0),
            received_bytes: AtomicU64::new(0),
        })
    }

    pub(super) fn endpoint(&self) -> Result<Endpoint, Failure> {
        Ok(endpoint(&self.peer.address)?)
    }

    /// Registers the peer's new stream. Returns true if it supersedes an open stream, or if the
    /// same incarnation had an earlier one: envelopes that the peer sent while that stream was
    /// breaking may be lost.
    pub(super) fn register_incoming(&self, incoming_stream: IncomingStream) -> bool {
        let incarnation = incoming_stream.incarnation;
        let open = self.replace_incoming(Some(incoming_stream));
        self.incoming_incarnation
            .swap(incarnation, Ordering::Relaxed)
            == incarnation
            || open
    }

    /// Replaces the incoming stream. Returns whether there was one.
    pub(super) fn replace_incoming(&self, incoming_stream: Option<IncomingStream>) -> bool {
        let before = std::mem::replace(&mut *locked(&self.incoming_stream), incoming_stream);
        if let Some(before) = &before {
            before.superseded.notify_one();
        }
        before.is_some()
    }

    pub(super) fn is_current_incoming(&self, incoming_stream: &IncomingStream) -> bool {
        locked(&self.incoming_stream)
            .as_ref()
            .is_some_and(|current| current.is(incoming_stream))
    }

    /// Removes the stream, unless a newer one has superseded it. Returns whether it was removed.
    pub(super) fn remove_incoming(&self, incoming_stream: &IncomingStream) -> bool {
        let mut current = locked(&self.incoming_stream);
        let is = current
            .as_ref()
            .is_some_and(|current| current.is(incoming_stream));
        if is {
            *current = None;
        }
        is
    }
}

impl GrpcTransport {
    /// Calls [`GrpcTransport::bind`] and then [`Bound::open`]. For an inbox that can be built
    /// without the transport.
    pub fn start(
        identity: Identity,
        listen: SocketAddr,
        peers: Vec<Peer>,
        options: Options,
        inbox: Arc<dyn Inbox>,
        admin: Arc<dyn AdminHandler>,
    ) -> Result<Handle, Error> {
        Ok(Self::bind(identity, listen, peers, options)?.open(inbox, admin))
    }

    /// Binds the listening socket. Envelopes for peers are queued until [`Bound::open`].
    pub fn bind(
        identity: Identity,
        listen: SocketAddr,
        peers: Vec<Peer>,
        options: Options,
    ) -> Result<Bound, Error> {
        check(&identity, &peers)?;
        let bound = TcpListener::bind(listen).and_then(|listener| {
            listener.set_nonblocking(true)?;
            Ok((listener.local_addr()?, listener))
        });
        let (address, listener) = bound.map_err(|source| Error::Listen {
            address: listen,
            source,
        })?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(BLOCKING_THREADS_MAX)
            .thread_name("warren-snapshot")
            .build()
            .map_err(Error::Thread)?;
        let senders = tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .worker_threads(
                std::thread::available_parallelism()
                    .map_or(1, usize::from)
                    .div_ceil(CORES_PER_SENDER),
            )
            .thread_name("warren-send")
            .build()
            .map_err(Error::Thread)?;
        let clock = {
            let _context = runtime.enter();
            Clock::start()
        };
        let links = peers
            .into_iter()
            .map(|peer| (peer.node, PeerLink::new(peer, &options)));
        let links: BTreeMap<NodeId, Arc<PeerLink>> = links.collect();
        let liveness = Liveness::new(liveness::Options {
            unreachable_after_ms: options.unreachable_after_ms,
            disconnected_after_ms: options.unreachable_after_ms / 2,
            own_pause_ms: options.unreachable_after_ms / 4,
        });
        let shared = Arc::new(Shared {
            identity,
            handlers: OnceLock::new(),
            clock,
            runtime: runtime.handle().clone(),
            senders: senders.handle().clone(),
            liveness: Mutex::new(liveness),
            recent_refusals: Mutex::default(),
            snapshots_out: Semaphore::new(options.snapshots_max),
            snapshots_waiting: AtomicUsize::new(0),
            snapshots_in: Arc::new(Semaphore::new(
                options.snapshots_max * links.len().max(SNAPSHOT_PEERS_MIN),
            )),
            admin_calls: Arc::new(Semaphore::new(options.admin_calls_max)),
            links: ArcSwap::from_pointee(links),
            forgotten: ArcSwap::default(),
            options,
        });
        let (stop_tx, stop_rx) = oneshot::channel();
        let (open_tx, open_rx) = std_mpsc::channel();
        let owned = Arc::clone(&shared);
        let thread = std::thread::Builder::new()
            .name("warren-peers".to_owned())
            .spawn(move || {
                if open_rx.recv().is_err() {
                    // The transport was dropped before it was opened, because the node could not
                    // start.
                    return;
                }
                runtime.block_on(run(owned, listener, stop_rx));
                runtime.shutdown_timeout(SHUTDOWN);
                senders.shutdown_timeout(SHUTDOWN);
            })
            .map_err(Error::Thread)?;
        Ok(Bound {
            transport: Arc::new(Self { shared }),
            address,
            open: open_tx,
            stop: stop_tx,
            thread,
        })
    }

    /// The traffic counters of each peer link.
    pub fn stats(&self) -> Vec<PeerLinkStats> {
        let links = self.shared.links.load();
        let stats = links.iter().map(|(node, link)| {
            let counters = link.queue.counters();
            PeerLinkStats {
                node: *node,
                open: counters.open,
                queued: counters.queued,
                queued_bytes: counters.queued_bytes,
                sent: counters.sent,
                sent_bytes: counters.sent_bytes,
                refused: counters.refused,
                received: link.received.load(Ordering::Relaxed),
                received_bytes: link.received_bytes.load(Ordering::Relaxed),
                resets: counters.resets,
            }
        });
        stats.collect()
    }

    /// Which peers were refused, or refused this node, in the last minute, and why.
    pub fn refusals(&self) -> Vec<String> {
        let now_ms = self.shared.clock.now_ms();
        let recent_refusals = locked(&self.shared.recent_refusals);
        let recent = recent_refusals
            .iter()
            .filter(|(_, at_ms)| now_ms.saturating_sub(**at_ms) < REFUSAL_LOG_INTERVAL_MS);
        recent.map(|(text, _)| text.clone()).collect()
    }
}

impl Transport for GrpcTransport {
    fn send(&self, to: NodeId, envelope: Envelope) -> Result<(), SendError> {
        match self.shared.links.load().get(&to) {
            Some(link) => link.queue.push(envelope),
            None => Err(SendError::NoPeer(envelope)),
        }
    }

    fn peers(&self) -> Vec<(NodeId, PeerState)> {
        locked(&self.shared.liveness).states().collect()
    }

    fn set_peers(&self, peers: Vec<Peer>) {
        let shared = Arc::clone(&self.shared);
        // This calls the inbox, so it must run on the transport's thread.
        self.shared
            .runtime
            .spawn(async move { shared.set_peers(peers) });
    }

    fn set_forgotten(&self, forgotten: BTreeMap<NodeId, u64>) {
        self.shared.forgotten.store(Arc::new(forgotten));
    }

    fn send_snapshot(&self, to: NodeId, snapshot: OutgoingSnapshot) {
        snapshot::send(&self.shared, to, snapshot);
    }
}

impl Bound {
    /// The transport through which this node sends to its peers.
    pub fn transport(&self) -> Arc<GrpcTransport> {
        Arc::clone(&self.transport)
    }

    /// Starts to accept connections and to connect to peers, on the transport's thread. The inbox
    /// may be called before this returns.
    pub fn open(self, inbox: Arc<dyn Inbox>, admin: Arc<dyn AdminHandler>) -> Handle {
        let is_first = self.transport.shared.handlers.set((inbox, admin)).is_ok();
        assert!(
            is_first,
            "a transport is opened once, because that consumes it"
        );
        // Cannot fail: the thread waits for this signal as long as `self` exists.
        let _sent = self.open.send(());
        Handle {
            transport: self.transport,
            address: self.address,
            stop: Some(self.stop),
            thread: Some(self.thread),
        }
    }
}

impl Handle {
    /// The transport through which this node sends to its peers.
    pub fn transport(&self) -> Arc<GrpcTransport> {
        Arc::clone(&self.transport)
    }

    /// The address that this node listens on. If port 0 was requested, it has the assigned port.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Closes all peer links and the listener. Once this returns, the inbox gets no more calls.
    /// Waits up to two seconds for a blocked sink. The inbox must not call this.
    pub fn shutdown(mut self) {
        self.stop_and_join();
    }

    fn stop_and_join(&mut self) {
        if let Some(stop_tx) = self.stop.take() {
            // Fails only if the thread has already exited.
            let _ended = stop_tx.send(());
        }
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the transport's thread panicked");
        }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.stop_and_join();
    }
}

impl Shared {
    /// The latest incarnation of a peer that has authenticated; 0 if none has.
    pub(super) fn latest_incarnation(&self, node: NodeId) -> u64 {
        locked(&self.liveness)
            .state(node)
            .map_or(0, PeerState::incarnation)
    }

    fn handlers(&self) -> &(Arc<dyn Inbox>, Arc<dyn AdminHandler>) {
        let handlers = self.handlers.get();
        handlers.expect("the transport's tasks run once it is open")
    }

    pub(super) fn inbox(&self) -> &Arc<dyn Inbox> {
        &self.handlers().0
    }

    pub(super) fn admin(&self) -> &Arc<dyn AdminHandler> {
        &self.handlers().1
    }

    /// The peer link to the given node, or `None` if that node is not a peer.
    pub(super) fn peer_link(&self, node: NodeId) -> Option<Arc<PeerLink>> {
        self.links.load().get(&node).cloned()
    }

    fn set_peers(self: &Arc<Self>, peers: Vec<Peer>) {
        let known = self.links.load_full();
        let mut links = BTreeMap::new();
        for peer in peers {
            if peer.node == self.identity.node || endpoint(&peer.address).is_err() {
                continue;
            }
            let link = match known.get(&peer.node) {
                Some(link) if link.peer == peer => Arc::clone(link),
                Some(_) | None => PeerLink::new(peer, &self.options),
            };
            links.insert(link.peer.node, link);
        }
        let is_same = |link: &Arc<PeerLink>, other: &BTreeMap<NodeId, Arc<PeerLink>>| {
            other
                .get(&link.peer.node)
                .is_some_and(|other| Arc::ptr_eq(other, link))
        };
        self.links.store(Arc::new(links.clone()));
        for link in known.values().filter(|link| !is_same(link, &links)) {
            let node = link.peer.node;
            tracing::info!(peer = %link.peer.name, address = %link.peer.address, "a peer was removed");
            link.gone.send_replace(true);
            link.replace_incoming(None);
            link.queue.reset();
            if !links.contains_key(&node)
                && let Some(PeerState::Up { incarnation }) = locked(&self.liveness).forget(node)
            {
                self.inbox()
                    .peer_changed(node, PeerState::Unreachable { incarnation });
            }
            self.inbox().peer_link_reset(node);
        }
        for link in links.values().filter(|link| !is_same(link, &known)) {
            tracing::info!(peer = %link.peer.name, address = %link.peer.address, "a new peer");
            tokio::spawn(peer_link::keep(Arc::clone(self), Arc::clone(link)));
        }
    }

    /// Refuses a node of another cluster, and one that was permanently removed and still has its
    /// old data directory.
    pub(super) fn check_callee(&self, proven: &Authenticated) -> Result<(), Refusal> {
        if self.identity.membership.is_foreign(&proven.introduction) {
            return Err(Refusal::Foreign(proven.name.clone()));
        }
        if self.is_forgotten(proven.node, proven.data_dir_id) {
            return Err(Refusal::Forgotten(proven.name.clone()));
        }
        Ok(())
    }

    /// Passes the event to the liveness tracker and performs its effects. Only the transport's
    /// thread calls this.
    pub(super) fn step(&self, event: Event) {
        let mut effects = Vec::new();
        locked(&self.liveness).step(self.clock.now_ms(), event, &mut effects);
        for effect in effects {
            match effect {
                Effect::Changed(node, state) => {
                    let name = self.name_of(node).unwrap_or_default();
                    match state {
                        PeerState::Up { .. } => tracing::info!(peer = name, "a peer is up"),
                        PeerState::Unreachable { .. } => {
                            tracing::info!(peer = name, "a peer does not answer")
                        }
                        PeerState::Dead { .. } => {
                            tracing::info!(peer = name, "a peer's process has ended")
                        }
                    }
                    self.inbox().peer_changed(node, state);
                }
                Effect::Replaced(node) => {
                    if let Some(link) = self.peer_link(node) {
                        link.replace_incoming(None);
                        link.queue.reset();
                        self.inbox().peer_link_reset(node);
                    }
                }
            }
        }
    }

    /// Logs that a node was refused or has refused this one, unless the same text was logged
    /// recently.
    pub(super) fn log_refusal(&self, text: String) {
        let now_ms = self.clock.now_ms();
        let mut recent_refusals = locked(&self.recent_refusals);
        if recent_refusals
            .get(&text)
            .is_some_and(|at_ms| now_ms.saturating_sub(*at_ms) < REFUSAL_LOG_INTERVAL_MS)
        {
            return;
        }
        if recent_refusals.len() >= RECENT_REFUSALS_MAX {
            recent_refusals
                .retain(|_, at_ms| now_ms.saturating_sub(*at_ms) < REFUSAL_LOG_INTERVAL_MS);
        }
        if recent_refusals.len() < RECENT_REFUSALS_MAX {
            tracing::warn!("{text}");
            recent_refusals.insert(text, now_ms);
        }
    }

    /// Opens a new connection.
    pub(super) async fn connect(
        &self,
        to: Endpoint,
    ) -> Result<TransportClient<tonic::transport::Channel>, Failure> {
        let unreachable_after = Duration::from_millis(self.options.unreachable_after_ms.max(1));
        let endpoint = to
            .http2_keep_alive_interval(unreachable_after)
            .keep_alive_timeout(2 * unreachable_after)
            .keep_alive_while_idle(true)
            .connect_timeout(unreachable_after);
        let channel = match &self.options.tls {
            None => endpoint.connect().await?,
            Some(tls) => super::tls::connect(&endpoint, tls.clone()).await?,
        };
        Ok(client(channel))
    }
}

impl PeerRegistry for Shared {
    fn name_of(&self, node: NodeId) -> Option<String> {
        self.peer_link(node).map(|link| link.peer.name.clone())
    }

    fn is_forgotten(&self, node: NodeId, data_dir_id: u64) -> bool {
        let forgotten = self.forgotten.load();
        forgotten
            .get(&node)
            .is_some_and(|last| data_dir_id <= *last)
    }

    fn admit(&self, node: NodeId, incarnation: u64) -> Result<(), Stale> {
        locked(&self.liveness).admit(node, incarnation)
    }
}

/// Why a gRPC call failed.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) text: String,
    pub(super) code: Option<tonic::Code>,
    pub(super) io: Option<std::io::ErrorKind>,
}

impl Failure {
    /// Whether the other end explicitly refused the call.
    pub(super) fn is_refusal(&self) -> bool {
        self.code == Some(tonic::Code::PermissionDenied)
    }

    /// Whether the TLS handshake failed: a certificate is not trusted, or one end has none.
    pub(super) fn is_tls_error(&self) -> bool {
        self.io == Some(std::io::ErrorKind::InvalidData)
    }
}

impl From<tonic::transport::Error> for Failure {
    fn from(error: tonic::transport::Error) -> Self {
        let (io, root) = root(&error);
        Self {
            text: root,
            code: None,
            io,
        }
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        let io = status.source().and_then(|source| root(source).0);
        Self {
            text: status.message().to_owned(),
            code: Some(status.code()),
            io,
        }
    }
}

fn root(error: &(dyn std::error::Error + 'static)) -> (Option<std::io::ErrorKind>, String) {
    let mut io = None;
    let mut last = error;
    loop {
        if let Some(error) = last.downcast_ref::<std::io::Error>() {
            io = Some(error.kind());
        }
        match last.source() {
            Some(source) => last = source,
            None => return (io, last.to_string()),
        }
    }
}

pub(super) fn endpoint(address: &str) -> Result<Endpoint, tonic::transport::Error> {
    Ok(Endpoint::from_shared(format!("http://{address}"))?
        .tcp_nodelay(true)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW))
}

pub(super) fn client(
    channel: tonic::transport::Channel,
) -> TransportClient<tonic::transport::Channel> {
    TransportClient::new(channel)
        .max_decoding_message_size(MESSAGE_LEN_MAX)
        .max_encoding_message_size(MESSAGE_LEN_MAX)
}

pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Ignore poisoning: a panic leaves nothing that these mutexes guard half-changed.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn check(identity: &Identity, peers: &[Peer]) -> Result<(), Error> {
    if identity.secret.expose().is_empty() {
        return Err(Error::NoSecret);
    }
    let mut nodes = vec![(identity.node, identity.name.as_str())];
    for peer in peers {
        let parts = peer.address.rsplit_once(':');
        let fits =
            parts.is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
        if !fits || endpoint(&peer.address).is_err() {
            return Err(Error::Address(peer.name.clone(), peer.address.clone()));
        }
        nodes.push((peer.node, peer.name.as_str()));
    }
    for (at, (node, name)) in nodes.iter().enumerate() {
        if *node == 0 {
            return Err(Error::NoId((*name).to_owned()));
        }
        if let Some((_, other)) = nodes[..at]
            .iter()
            .find(|(id, other)| id == node || other == name)
        {
            return Err(Error::Duplicate((*other).to_owned(), (*name).to_owned()));
        }
    }
    Ok(())
}

async fn run(shared: Arc<Shared>, listener: TcpListener, stop_rx: oneshot::Receiver<()>) {
    let listener = match tokio::net::TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(error) => {
            tracing::error!(%error, "cannot listen for other nodes");
            return;
        }
    };
    for link in shared.links.load().values() {
        tokio::spawn(peer_link::keep(Arc::clone(&shared), Arc::clone(link)));
    }
    tokio::spawn(watch(Arc::clone(&shared)));
    tokio::spawn(inline::serve(Thread::Io));
    let incoming = accept(
        listener,
        shared.clock,
        shared.options.handshake_ms,
        shared.options.tls.clone(),
    );
    let service = TransportServer::new(GrpcService {
        shared: Arc::clone(&shared),
    })
    .max_decoding_message_size(MESSAGE_LEN_MAX)
    .max_encoding_message_size(MESSAGE_LEN_MAX);
    let unreachable_after = Duration::from_millis(shared.options.unreachable_after_ms.max(1));
    let server = Server::builder()
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(FRAME_LEN)
        .max_concurrent_streams(STREAMS_MAX)
        .http2_keepalive_interval(Some(unreachable_after))
        .http2_keepalive_timeout(Some(2 * unreachable_after))
        .serve_with_incoming(service, incoming);
    tokio::select! {
        served = server => {
            if let Err(error) = served {
                tracing::error!(%error, "this node's listener for other nodes failed");
            }
        }
        () = stop(&shared, stop_rx) => {}
    }
}

/// Waits for the stop signal, then briefly for admin calls in progress, so that operators still get
/// their answers.
async fn stop(shared: &Shared, stop_rx: oneshot::Receiver<()>) {
    let _stopped = stop_rx.await;
    let all = u32::try_from(shared.options.admin_calls_max).unwrap_or(u32::MAX);
    let _late = tokio::time::timeout(SHUTDOWN, shared.admin_calls.acquire_many(all)).await;
}

/// Periodically tells the liveness tracker when each peer last sent bytes, and ticks it. Has idle
/// streams send heartbeats.
async fn watch(shared: Arc<Shared>) {
    let period_ms = (shared.options.unreachable_after_ms / 20)
        .min(shared.options.ping_ms / 2)
        .max(1);
    let period = Duration::from_millis(period_ms);
    let mut ticks = tokio::time::interval(period);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        for (node, link) in &*shared.links.load_full() {
            link.queue.ping_after(shared.options.ping_ms / period_ms);
            let heard = locked(&link.incoming_stream)
                .as_ref()
                .map(|at| (at.incarnation, at.meter.heard_ms()));
            if let Some((incarnation, at_ms)) = heard {
                shared.step(Event::Heard {
                    node: *node,
                    incarnation,
                    at_ms,
                });
            }
        }
        shared.step(Event::Tick);
    }
}

/// The gRPC service that peers and the operator's tool call.
struct GrpcService {
    shared: Arc<Shared>,
}

#[tonic::async_trait]
impl Service for GrpcService {
    type PeerLinkStream = ReceiverStream<Result<wire::PeerLinkResponse, Status>>;
    type SnapshotStream = ReceiverStream<Result<wire::SnapshotResponse, Status>>;
    type AdminStream = ReceiverStream<Result<wire::AdminResponse, Status>>;

    async fn peer_link(
        &self,
        request: Request<Streaming<wire::PeerLinkRequest>>,
    ) -> Result<Response<Self::PeerLinkStream>, Status> {
        let (tx, rx) = mpsc::channel(2);
        let meter = meter(&request)?;
        tokio::spawn(peer_link::serve(
            Arc::clone(&self.shared),
            meter,
            request.into_inner(),
            tx,
        ));
        Ok(Response::new(ReceiverStream::new(rx)))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<wire::SnapshotRequest>>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let (tx, rx) = mpsc::channel(2);
        let meter = meter(&request)?;
        tokio::spawn(snapshot::serve(
            Arc::clone(&self.shared),
            meter,
            request.into_inner(),
            tx,
        ));
        Ok(Response::new(ReceiverStream::new(rx)))
    }

    async fn admin(
        &self,
        request: Request<Streaming<wire::AdminRequest>>,
    ) -> Result<Response<Self::AdminStream>, Status> {
        let (tx, rx) = mpsc::channel(2);
        let meter = meter(&request)?;
        tokio::spawn(super::admin::serve(
            Arc::clone(&self.shared),
            meter,
            request.into_inner(),
            tx,
        ));
        Ok(Response::new(ReceiverStream::new(rx)))
    }
}

fn meter<T>(request: &Request<T>) -> Result<Arc<Meter>, Status> {
    let meter = request.extensions().get::<Arc<Meter>>();
    meter
        .cloned()
        .ok_or_else(|| Status::internal("a connection without its meter"))
}
