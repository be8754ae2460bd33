//! The transport over gRPC. One thread runs the server that peers call, reads all incoming streams
//! and drives the failure detector.
//!
//! That thread has a single-threaded runtime of its own, so that no slow actor delays failure
//! detection, and so that the inbox gets envelopes and changes of peers in one order. Snapshot
//! sources and sinks run on a blocking pool, and outgoing streams on the threads of `executor.rs`.
//!
//! The *inbox* is the callback that gets what peers send. An *admin call* is a request from the
//! operator's tool. A *refusal* is a handshake in which one node has rejected the other.

use std::collections::{BTreeMap, HashMap};
use std::net::{SocketAddr, TcpListener};
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock, mpsc as std_mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::Server;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status, Streaming};
use warren_proto::transport as wire;
use wire::transport_client::TransportClient;
use wire::transport_server::{Transport as Service, TransportServer};

use super::failure::RpcFailure;
use super::handshake::{AuthenticatedPeer, PeerRegistry, Refusal};
use super::listener::{self, Clock, ConnectionState};
use super::peer_link::{PeerLink, incoming, outgoing};
use super::{
    AdminHandler, Envelope, Error, Inbox, NodeIdentity, Options, OutgoingSnapshot, Peer,
    PeerLinkStats, PeerState, SendError, Transport, admin, snapshot,
};
use crate::NodeId;
use crate::inline::{self, ThreadKind};
use crate::liveness::{self, Effect, Event, FailureDetector, StaleIncarnation};

/// The size limit for a gRPC message. It leaves room for a peer link's batch, a part of a snapshot
/// or an operator's document.
pub(super) const MESSAGE_LEN_MAX: usize = 4 << 20;
/// How many gRPC messages are buffered between a task and the stream that it writes to.
pub(super) const STREAM_BUFFER_LEN: usize = 2;
/// The HTTP/2 flow control window of a stream, in bytes. It limits the bytes in flight, which
/// matters because a short, urgent envelope can overtake only what is still in the send queue.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// The HTTP/2 flow control window of a connection, in bytes.
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// The size limit for an HTTP/2 frame that the server receives, in bytes.
const FRAME_LEN_MAX: u32 = 256 << 10;
/// The maximum number of concurrent streams on one incoming connection.
const STREAMS_PER_CONNECTION_MAX: u32 = 64;
/// The limit for concurrent incoming snapshots is the limit for outgoing ones times the number of
/// peers. A node with fewer peers than this uses this number instead.
const ASSUMED_SNAPSHOT_SENDERS_MIN: usize = 8;
/// The size of the blocking thread pool, which runs snapshot sources, snapshot sinks and DNS
/// lookups.
const BLOCKING_THREADS_MAX: usize = 32;
/// The number of worker threads per thread for outgoing streams. On a small machine, more threads would
/// only wake each other.
const WORKERS_PER_SEND_THREAD: usize = 8;
/// How long each step of a shutdown waits: for the operator's requests in progress, and for threads
/// that are storing snapshots.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum interval between two log lines about the same refused handshake.
const REFUSAL_LOG_INTERVAL_MS: u64 = 60_000;
/// The maximum number of different refused handshakes that are logged within
/// [`REFUSAL_LOG_INTERVAL_MS`].
const RECENT_REFUSALS_MAX: usize = 256;
/// The failure detector ticks at least this often within [`Options::unreachable_after_ms`].
const DETECTOR_TICKS_PER_TIMEOUT: u64 = 20;

/// A transport that has bound its port and queues envelopes, but does not accept or open
/// connections yet.
pub struct BoundTransport {
    transport: Arc<GrpcTransport>,
    address: SocketAddr,
    /// Tells the thread to start. If this is dropped instead, the thread exits.
    open_tx: std_mpsc::Sender<()>,
    stop_tx: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

/// The running transport. Dropping it shuts it down.
pub struct TransportHandle {
    transport: Arc<GrpcTransport>,
    address: SocketAddr,
    stop_tx: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

/// The [`Transport`] that sends over gRPC. Envelopes sent after a shutdown are never delivered.
pub struct GrpcTransport {
    shared: Arc<TransportState>,
}

/// The peer links, by the node id of their peer.
type PeerLinks = BTreeMap<NodeId, Arc<PeerLink>>;

/// The state shared by all of the transport's tasks.
pub(super) struct TransportState {
    pub(super) identity: NodeIdentity,
    pub(super) options: Options,
    /// Set when the transport is opened, before the first task runs.
    handlers: OnceLock<Handlers>,
    links: ArcSwap<PeerLinks>,
    /// Permanently removed nodes, each with the highest data directory id that the removal applies
    /// to.
    removed_nodes: ArcSwap<BTreeMap<NodeId, u64>>,
    pub(super) clock: Clock,
    /// The runtime of the transport's own thread.
    pub(super) runtime: tokio::runtime::Handle,
    /// The runtime of the outgoing streams.
    pub(super) send_runtime: tokio::runtime::Handle,
    failure_detector: Mutex<FailureDetector>,
    /// The log lines about refused handshakes, each with the time in milliseconds when it was last
    /// logged.
    recent_refusals: Mutex<HashMap<String, u64>>,
    /// Limits the snapshots that are being sent.
    pub(super) outgoing_snapshot_permits: Semaphore,
    /// The number of outgoing snapshots that are being sent or wait for a permit.
    pub(super) outgoing_snapshot_count: AtomicUsize,
    /// Limits the snapshots that are being received.
    pub(super) incoming_snapshot_permits: Semaphore,
    /// Limits the number of requests from the operator's tool that are in progress.
    pub(super) admin_call_permits: Arc<Semaphore>,
}

/// The callbacks to which the transport passes what it receives.
struct Handlers {
    inbox: Arc<dyn Inbox>,
    admin: Arc<dyn AdminHandler>,
}

impl GrpcTransport {
    /// Binds the listening socket and opens the transport in one step. Use this if the inbox can
    /// be built without the transport.
    ///
    /// # Errors
    /// Fails if [`GrpcTransport::bind`] fails.
    pub fn start(
        identity: NodeIdentity,
        listen: SocketAddr,
        peers: Vec<Peer>,
        options: Options,
        inbox: Arc<dyn Inbox>,
        admin: Arc<dyn AdminHandler>,
    ) -> Result<TransportHandle, Error> {
        Ok(Self::bind(identity, listen, peers, options)?.open(inbox, admin))
    }

    /// Binds the listening socket. Envelopes for peers are queued until [`BoundTransport::open`].
    ///
    /// # Errors
    /// Fails if the secret is empty, if a node's id, name or address is invalid or duplicate, if
    /// the address cannot be bound, or if a thread cannot be started.
    pub fn bind(
        identity: NodeIdentity,
        listen: SocketAddr,
        peers: Vec<Peer>,
        options: Options,
    ) -> Result<BoundTransport, Error> {
        validate_configuration(&identity, &peers)?;

        let listen_error = |source| Error::Listen {
            address: listen,
            source,
        };
        let listener = TcpListener::bind(listen).map_err(listen_error)?;
        listener.set_nonblocking(true).map_err(listen_error)?;
        let address = listener.local_addr().map_err(listen_error)?;

        let runtime = build_main_runtime().map_err(Error::Thread)?;
        let send_runtime = build_send_runtime(options.worker_count).map_err(Error::Thread)?;
        let shared = Arc::new(TransportState::new(
            identity,
            peers,
            options,
            &runtime,
            &send_runtime,
        ));

        let (stop_tx, stop_rx) = oneshot::channel();
        let (open_tx, open_rx) = std_mpsc::channel();
        let thread_shared = Arc::clone(&shared);
        let thread = std::thread::Builder::new()
            .name("warren-peers".to_owned())
            .spawn(move || {
                if open_rx.recv().is_err() {
                    // The transport was dropped before it was opened, because the node could not
                    // start.
                    return;
                }
                runtime.block_on(run_transport(thread_shared, listener, stop_rx));
                runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
                send_runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
            })
            .map_err(Error::Thread)?;

        Ok(BoundTransport {
            transport: Arc::new(Self { shared }),
            address,
            open_tx,
            stop_tx,
            thread,
        })
    }

    /// Returns the traffic counters of each peer link, ordered by node id.
    pub fn stats(&self) -> Vec<PeerLinkStats> {
        let links = self.shared.links.load();
        links.values().map(|link| link.stats()).collect()
    }

    /// Returns the log texts of the last minute's refusals: which peers this node has refused,
    /// which have refused this node, and why.
    pub fn recent_handshake_refusals(&self) -> Vec<String> {
        let now_ms = self.shared.clock.now_ms();
        let recent_refusals = self.shared.recent_refusals.lock();
        recent_refusals
            .iter()
            .filter(|(_, logged_ms)| is_recent_refusal(**logged_ms, now_ms))
            .map(|(text, _)| text.clone())
            .collect()
    }
}

impl Transport for GrpcTransport {
    fn send(&self, to: NodeId, envelope: Envelope) -> Result<(), SendError> {
        match self.shared.links.load().get(&to) {
            Some(link) => link.queue.push(envelope),
            None => Err(SendError::NoPeer(envelope)),
        }
    }

    fn peer_states(&self) -> Vec<(NodeId, PeerState)> {
        self.shared.failure_detector.lock().states().collect()
    }

    fn set_peers(&self, peers: Vec<Peer>) {
        let shared = Arc::clone(&self.shared);
        // This calls the inbox, so it must run on the transport's thread.
        self.shared
            .runtime
            .spawn(async move { shared.set_peers(peers) });
    }

    fn set_removed_nodes(&self, forgotten: BTreeMap<NodeId, u64>) {
        self.shared.removed_nodes.store(Arc::new(forgotten));
    }

    fn send_snapshot(&self, to: NodeId, snapshot: OutgoingSnapshot) {
        snapshot::send(&self.shared, to, snapshot);
    }
}

impl BoundTransport {
    /// The transport through which this node sends to its peers.
    pub fn transport(&self) -> Arc<GrpcTransport> {
        Arc::clone(&self.transport)
    }

    /// Starts to accept connections and to connect to peers, on the transport's thread. The inbox
    /// may be called before this returns.
    pub fn open(self, inbox: Arc<dyn Inbox>, admin: Arc<dyn AdminHandler>) -> TransportHandle {
        let handlers = Handlers { inbox, admin };
        let is_first = self.transport.shared.handlers.set(handlers).is_ok();
        assert!(is_first, "a transport is opened only once");

        // Cannot fail: the thread waits for this signal as long as `self` exists.
        let _ = self.open_tx.send(());
        TransportHandle {
            transport: self.transport,
            address: self.address,
            stop_tx: Some(self.stop_tx),
            thread: Some(self.thread),
        }
    }
}

impl TransportHandle {
    /// The transport through which this node sends to its peers.
    pub fn transport(&self) -> Arc<GrpcTransport> {
        Arc::clone(&self.transport)
    }

    /// The address that this node listens on. If port 0 was requested, it has the assigned port.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Closes all peer links and the listener. Once this returns, the inbox gets no more calls.
    /// Waits up to two seconds for a thread that is storing a snapshot. The inbox must not call
    /// this.
    pub fn shutdown(mut self) {
        self.stop_and_join();
    }

    /// Tells the transport's thread to stop, and waits until it has. Further calls do nothing.
    fn stop_and_join(&mut self) {
        if let Some(stop_tx) = self.stop_tx.take() {
            // Fails only if the thread has already exited.
            let _ = stop_tx.send(());
        }

        let Some(thread) = self.thread.take() else {
            return;
        };
        if thread.join().is_err() {
            tracing::error!("the transport's thread panicked");
        }
    }
}

impl Drop for TransportHandle {
    fn drop(&mut self) {
        self.stop_and_join();
    }
}

impl TransportState {
    fn new(
        identity: NodeIdentity,
        peers: Vec<Peer>,
        options: Options,
        runtime: &Runtime,
        send_runtime: &Runtime,
    ) -> Self {
        let clock = {
            let _context = runtime.enter();
            Clock::start()
        };
        let links: PeerLinks = peers
            .into_iter()
            .map(|peer| (peer.node, PeerLink::new(peer, &options)))
            .collect();
        let liveness = FailureDetector::new(liveness::Options {
            unreachable_after_ms: options.unreachable_after_ms,
            disconnected_after_ms: options.unreachable_after_ms / 2,
            local_pause_threshold_ms: options.unreachable_after_ms / 4,
        });
        let incoming_snapshots_max =
            options.concurrent_snapshots_max * links.len().max(ASSUMED_SNAPSHOT_SENDERS_MIN);

        Self {
            identity,
            handlers: OnceLock::new(),
            clock,
            runtime: runtime.handle().clone(),
            send_runtime: send_runtime.handle().clone(),
            failure_detector: Mutex::new(liveness),
            recent_refusals: Mutex::default(),
            outgoing_snapshot_permits: Semaphore::new(options.concurrent_snapshots_max),
            outgoing_snapshot_count: AtomicUsize::new(0),
            incoming_snapshot_permits: Semaphore::new(incoming_snapshots_max),
            admin_call_permits: Arc::new(Semaphore::new(options.admin_calls_max)),
            links: ArcSwap::from_pointee(links),
            removed_nodes: ArcSwap::default(),
            options,
        }
    }

    /// Returns the latest incarnation of the peer that has authenticated, or 0 if none has.
    pub(super) fn latest_incarnation(&self, node: NodeId) -> u64 {
        let state = self.failure_detector.lock().state(node);
        state.map_or(0, PeerState::incarnation)
    }

    fn handlers(&self) -> &Handlers {
        self.handlers
            .get()
            .expect("the transport's tasks run once it is open")
    }

    pub(super) fn inbox(&self) -> &Arc<dyn Inbox> {
        &self.handlers().inbox
    }

    pub(super) fn admin_handler(&self) -> &Arc<dyn AdminHandler> {
        &self.handlers().admin
    }

    pub(super) fn handshake_timeout(&self) -> Duration {
        Duration::from_millis(self.options.handshake_timeout_ms)
    }

    /// The interval of HTTP/2 pings. A connection is closed if a ping gets no answer within two
    /// intervals.
    fn keep_alive_interval(&self) -> Duration {
        Duration::from_millis(self.options.unreachable_after_ms.max(1))
    }

    /// Returns the peer link to the given node, or `None` if that node is not a peer.
    pub(super) fn peer_link(&self, node: NodeId) -> Option<Arc<PeerLink>> {
        self.links.load().get(&node).cloned()
    }

    /// Replaces the set of peers: closes the peer links of removed or changed peers, and opens
    /// those of new or changed ones. Skips this node itself, and peers with an invalid address.
    fn set_peers(self: &Arc<Self>, peers: Vec<Peer>) {
        let old_links = self.links.load_full();
        let mut new_links = PeerLinks::new();
        for peer in peers {
            if peer.node == self.identity.node || build_endpoint(&peer.address).is_err() {
                continue;
            }
            let link = match old_links.get(&peer.node) {
                Some(link) if link.peer == peer => Arc::clone(link),
                Some(_) | None => PeerLink::new(peer, &self.options),
            };
            new_links.insert(link.peer.node, link);
        }
        self.links.store(Arc::new(new_links.clone()));

        for link in old_links.values() {
            if contains_link(&new_links, link) {
                continue;
            }
            let peer = &link.peer;
            tracing::info!(peer = %peer.name, address = %peer.address, "a peer was removed");
            link.close();
            // A peer that only has a new name or address keeps its state in the failure detector.
            if !new_links.contains_key(&peer.node) {
                self.stop_tracking_liveness(peer.node);
            }
            self.inbox().peer_link_reset(peer.node);
        }

        for link in new_links.values() {
            if contains_link(&old_links, link) {
                continue;
            }
            let peer = &link.peer;
            tracing::info!(peer = %peer.name, address = %peer.address, "a new peer");
            tokio::spawn(outgoing::keep_stream_open(
                Arc::clone(self),
                Arc::clone(link),
            ));
        }
    }

    /// Removes a former peer from the failure detector. If the peer was up, tells the inbox that
    /// it is unreachable now.
    fn stop_tracking_liveness(&self, node: NodeId) {
        let mut liveness = self.failure_detector.lock();
        let last_state = liveness.remove_peer(node);
        if let Some(PeerState::Up { incarnation }) = last_state {
            self.inbox()
                .peer_changed(node, PeerState::Unreachable { incarnation });
        }
    }

    /// Checks a node that this node has connected to. Refuses a node of another cluster, and one
    /// that was permanently removed and still has its old data directory.
    pub(super) fn check_callee_in_cluster(
        &self,
        callee: &AuthenticatedPeer,
    ) -> Result<(), Refusal> {
        if self
            .identity
            .membership
            .is_from_other_cluster(&callee.introduction)
        {
            return Err(Refusal::OtherClusterData(callee.name.clone()));
        }
        if self.is_removed_from_cluster(callee.node, callee.data_dir_id) {
            return Err(Refusal::RemovedFromCluster(callee.name.clone()));
        }
        Ok(())
    }

    /// Passes `event` to the failure detector, and reports the resulting changes of peers to the
    /// inbox. If a peer has restarted, also resets its peer link. Only the transport's thread calls
    /// this.
    pub(super) fn update_liveness(&self, event: Event) {
        let mut effects = Vec::new();
        self.failure_detector
            .lock()
            .handle_event(self.clock.now_ms(), event, &mut effects);

        for effect in effects {
            match effect {
                Effect::PeerStateChanged(node, state) => {
                    self.log_peer_state(node, state);
                    self.inbox().peer_changed(node, state);
                }
                Effect::PeerRestarted(node) => {
                    if let Some(link) = self.peer_link(node) {
                        link.reset();
                        self.inbox().peer_link_reset(node);
                    }
                }
            }
        }
    }

    fn log_peer_state(&self, node: NodeId, state: PeerState) {
        let peer = self.name_of(node).unwrap_or_default();
        match state {
            PeerState::Up { .. } => tracing::info!(peer, "a peer is up"),
            PeerState::Unreachable { .. } => tracing::info!(peer, "a peer does not answer"),
            PeerState::Dead { .. } => tracing::info!(peer, "a peer's process has ended"),
        }
    }

    /// Logs that a node was refused or has refused this one, unless the same text was logged
    /// recently.
    pub(super) fn log_handshake_refusal(&self, text: String) {
        let now_ms = self.clock.now_ms();
        let mut recent_refusals = self.recent_refusals.lock();
        if let Some(&logged_ms) = recent_refusals.get(&text)
            && is_recent_refusal(logged_ms, now_ms)
        {
            return;
        }

        if recent_refusals.len() >= RECENT_REFUSALS_MAX {
            recent_refusals.retain(|_, logged_ms| is_recent_refusal(*logged_ms, now_ms));
        }
        if recent_refusals.len() < RECENT_REFUSALS_MAX {
            tracing::warn!("{text}");
            recent_refusals.insert(text, now_ms);
        }
    }

    /// Opens a new connection to a peer, with TLS if that is configured, and returns its client.
    pub(super) async fn connect(
        &self,
        endpoint: Endpoint,
    ) -> Result<TransportClient<Channel>, RpcFailure> {
        let interval = self.keep_alive_interval();
        let endpoint = endpoint
            .http2_keep_alive_interval(interval)
            .keep_alive_timeout(2 * interval)
            .keep_alive_while_idle(true)
            .connect_timeout(interval);
        let channel = match &self.options.tls {
            None => endpoint.connect().await?,
            Some(tls) => super::tls::connect(&endpoint, tls.clone()).await?,
        };
        Ok(build_client(channel))
    }
}

impl PeerRegistry for TransportState {
    fn name_of(&self, node: NodeId) -> Option<String> {
        self.peer_link(node).map(|link| link.peer.name.clone())
    }

    fn is_removed_from_cluster(&self, node: NodeId, data_dir_id: u64) -> bool {
        let forgotten = self.removed_nodes.load();
        forgotten
            .get(&node)
            .is_some_and(|last_removed_id| data_dir_id <= *last_removed_id)
    }

    fn check_incarnation_current(
        &self,
        node: NodeId,
        incarnation: u64,
    ) -> Result<(), StaleIncarnation> {
        self.failure_detector
            .lock()
            .check_incarnation_current(node, incarnation)
    }
}

/// Whether `links` holds this very peer link, and not just another one to the same node.
fn contains_link(links: &PeerLinks, link: &Arc<PeerLink>) -> bool {
    links
        .get(&link.peer.node)
        .is_some_and(|other| Arc::ptr_eq(other, link))
}

/// Whether a refusal was logged less than [`REFUSAL_LOG_INTERVAL_MS`] ago.
fn is_recent_refusal(logged_ms: u64, now_ms: u64) -> bool {
    now_ms.saturating_sub(logged_ms) < REFUSAL_LOG_INTERVAL_MS
}

/// Builds the gRPC endpoint for a `host:port`. Fails if the address makes no valid URI.
pub(super) fn build_endpoint(address: &str) -> Result<Endpoint, tonic::transport::Error> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?
        .tcp_nodelay(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    Ok(endpoint)
}

/// Wraps a connection in a gRPC client that has the transport's size limit for messages.
pub(super) fn build_client(channel: Channel) -> TransportClient<Channel> {
    TransportClient::new(channel)
        .max_decoding_message_size(MESSAGE_LEN_MAX)
        .max_encoding_message_size(MESSAGE_LEN_MAX)
}

/// Builds the runtime of the transport's own thread. The thread name given here applies only to the
/// runtime's blocking pool.
fn build_main_runtime() -> std::io::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .thread_name("warren-snapshot")
        .build()
}

/// Builds the runtime whose threads write the outgoing streams.
fn build_send_runtime(worker_count: usize) -> std::io::Result<Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .worker_threads(worker_count.div_ceil(WORKERS_PER_SEND_THREAD))
        .thread_name("warren-send")
        .build()
}

/// Checks that there is a secret, that all peers have valid addresses, and that all nodes have
/// unique names and unique ids other than 0.
fn validate_configuration(identity: &NodeIdentity, peers: &[Peer]) -> Result<(), Error> {
    if identity.secret.expose().is_empty() {
        return Err(Error::NoSecret);
    }

    let mut nodes = vec![(identity.node, identity.name.as_str())];
    for peer in peers {
        if !is_valid_address(&peer.address) {
            return Err(Error::InvalidAddress(
                peer.name.clone(),
                peer.address.clone(),
            ));
        }
        nodes.push((peer.node, peer.name.as_str()));
    }

    for (index, &(node, name)) in nodes.iter().enumerate() {
        if node == NodeId::NONE {
            return Err(Error::ZeroNodeId(name.to_owned()));
        }
        for &(earlier_node, earlier_name) in &nodes[..index] {
            if earlier_node == node || earlier_name == name {
                return Err(Error::DuplicateNode(
                    earlier_name.to_owned(),
                    name.to_owned(),
                ));
            }
        }
    }
    Ok(())
}

/// Whether the address has the form `host:port`, and makes a valid URI.
fn is_valid_address(address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else {
        return false;
    };
    !host.is_empty() && port.parse::<u16>().is_ok() && build_endpoint(address).is_ok()
}

/// The main task of the transport's thread: starts the outgoing streams and the failure detector,
/// and serves incoming connections until the stop signal.
async fn run_transport(
    shared: Arc<TransportState>,
    listener: TcpListener,
    stop_rx: oneshot::Receiver<()>,
) {
    let listener = match tokio::net::TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(error) => {
            tracing::error!(%error, "cannot listen for other nodes");
            return;
        }
    };

    for link in shared.links.load().values() {
        tokio::spawn(outgoing::keep_stream_open(
            Arc::clone(&shared),
            Arc::clone(link),
        ));
    }
    tokio::spawn(run_failure_detector(Arc::clone(&shared)));
    tokio::spawn(inline::run_deferred_jobs_forever(ThreadKind::Io));

    let connections = listener::accept_connections(
        listener,
        shared.clock,
        shared.handshake_timeout(),
        shared.options.tls.clone(),
    );
    let service = GrpcService {
        shared: Arc::clone(&shared),
    };
    let service = TransportServer::new(service)
        .max_decoding_message_size(MESSAGE_LEN_MAX)
        .max_encoding_message_size(MESSAGE_LEN_MAX);
    let keep_alive_interval = shared.keep_alive_interval();
    let server = Server::builder()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_LEN_MAX)
        .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
        .http2_keepalive_interval(Some(keep_alive_interval))
        .http2_keepalive_timeout(Some(2 * keep_alive_interval))
        .serve_with_incoming(service, connections);

    tokio::select! {
        outcome = server => {
            if let Err(error) = outcome {
                tracing::error!(%error, "this node's listener for other nodes failed");
            }
        }
        () = wait_for_stop(&shared, stop_rx) => {}
    }
}

/// Waits for the stop signal, then briefly for admin calls in progress, so that operators still get
/// their answers.
async fn wait_for_stop(shared: &TransportState, stop_rx: oneshot::Receiver<()>) {
    let _ = stop_rx.await;

    // Each call holds a permit, so all calls have ended once all permits can be acquired.
    let permit_count = u32::try_from(shared.options.admin_calls_max).unwrap_or(u32::MAX);
    let calls_ended = shared.admin_call_permits.acquire_many(permit_count);
    let _permits = tokio::time::timeout(SHUTDOWN_TIMEOUT, calls_ended).await;
}

/// Periodically tells the failure detector when each peer last sent bytes, and ticks it. Also
/// makes idle outgoing streams send heartbeats. Never returns.
async fn run_failure_detector(shared: Arc<TransportState>) {
    let options = &shared.options;
    let tick_ms = (options.unreachable_after_ms / DETECTOR_TICKS_PER_TIMEOUT)
        .min(options.heartbeat_interval_ms / 2)
        .max(1);
    let ticks_per_heartbeat = options.heartbeat_interval_ms / tick_ms;
    let mut ticks = tokio::time::interval(Duration::from_millis(tick_ms));
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

    loop {
        ticks.tick().await;
        for link in shared.links.load_full().values() {
            link.queue.tick(ticks_per_heartbeat);
            if let Some(event) = link.last_received_event() {
                shared.update_liveness(event);
            }
        }
        shared.update_liveness(Event::Tick);
    }
}

/// The gRPC service that peers and the operator's tool call.
struct GrpcService {
    shared: Arc<TransportState>,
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
        let (responses_tx, responses_rx) = mpsc::channel(STREAM_BUFFER_LEN);
        let connection = connection_state(&request)?;
        let shared = Arc::clone(&self.shared);
        let requests = request.into_inner();
        tokio::spawn(incoming::serve(shared, connection, requests, responses_tx));
        Ok(Response::new(ReceiverStream::new(responses_rx)))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<wire::SnapshotRequest>>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let (responses_tx, responses_rx) = mpsc::channel(STREAM_BUFFER_LEN);
        let connection = connection_state(&request)?;
        let shared = Arc::clone(&self.shared);
        let requests = request.into_inner();
        tokio::spawn(snapshot::serve(shared, connection, requests, responses_tx));
        Ok(Response::new(ReceiverStream::new(responses_rx)))
    }

    async fn admin(
        &self,
        request: Request<Streaming<wire::AdminRequest>>,
    ) -> Result<Response<Self::AdminStream>, Status> {
        let (responses_tx, responses_rx) = mpsc::channel(STREAM_BUFFER_LEN);
        let connection = connection_state(&request)?;
        let shared = Arc::clone(&self.shared);
        let requests = request.into_inner();
        tokio::spawn(admin::serve(shared, connection, requests, responses_tx));
        Ok(Response::new(ReceiverStream::new(responses_rx)))
    }
}

/// Returns the state of the connection on which the request arrived. The listener attaches it to
/// every request.
fn connection_state<T>(request: &Request<T>) -> Result<Arc<ConnectionState>, Status> {
    match request.extensions().get::<Arc<ConnectionState>>() {
        Some(connection) => Ok(Arc::clone(connection)),
        None => Err(Status::internal("a connection without its meter")),
    }
}
