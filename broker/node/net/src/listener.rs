//! Accepts clients on a port. Enforces the connection limits, backs off when the process runs out
//! of file descriptors, and can suspend or stop listening.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{sleep, timeout};
use warren_directory::clock;
use warren_directory::files::SocketLimits;
use warren_proto::Backoff;
use warren_session::session::host::NodeServices;
use warren_session::session::{Endpoints, Reason, Refusal};

use crate::connection::{self, AcceptedSocket, LimitGuard, ListenerConfig, Service};
use crate::proxy;

/// How long the HTTP API waits for a session while all are in use.
const INTERNAL_SESSION_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause after a failed accept.
const ACCEPT_BACKOFF_MS: Backoff = Backoff {
    first: 50,
    max: 1_000,
};

/// Admission control for the sessions that the HTTP API opens, which have no socket. Listings of
/// connections do not show these sessions, but limits count them.
#[derive(Clone)]
pub struct InternalSessions {
    shared: Arc<NodeServices>,
    /// Limits the number of sessions: each holds one permit.
    permits: Arc<Semaphore>,
}

impl InternalSessions {
    /// Creates the admission control for the HTTP API's sessions, which share the limits of
    /// `service`'s connections.
    pub fn new(service: &Service) -> Self {
        Self {
            shared: Arc::clone(&service.shared),
            permits: Arc::new(Semaphore::new(SocketLimits::of_process().internal_sessions)),
        }
    }

    /// Returns a copy for the same node that has its own pool of session permits, of the same size.
    pub fn with_own_permits(&self) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(SocketLimits::of_process().internal_sessions)),
            ..self.clone()
        }
    }

    /// What all sessions of the node share, such as limits and threads.
    pub fn shared(&self) -> &Arc<NodeServices> {
        &self.shared
    }

    /// Waits until another session may be opened. The caller keeps the permit as long as it uses
    /// the session.
    ///
    /// # Errors
    /// Fails if no session becomes free within 30 seconds.
    pub async fn acquire_permit(&self) -> io::Result<OwnedSemaphorePermit> {
        let acquire = Arc::clone(&self.permits).acquire_owned();
        let Ok(Ok(permit)) = timeout(INTERNAL_SESSION_TIMEOUT, acquire).await else {
            return Err(io::Error::other(
                "too many requests are in progress for the node's limit of open files",
            ));
        };
        Ok(permit)
    }
}

/// One open port for clients. Clones control the same one.
#[derive(Clone)]
pub struct Listener {
    desired_state: watch::Sender<DesiredState>,
    /// Whether the port is open. The sender is dropped when the listener has stopped.
    is_open: watch::Receiver<bool>,
}

/// What a listener's task is asked to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DesiredState {
    Accept,
    /// Close the port. Open connections continue.
    Suspend,
    Stop,
}

impl Listener {
    /// Binds the address and starts accepting clients. Must be called in a tokio runtime, which
    /// does the accepting.
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
    pub fn start(address: SocketAddr, port: ListenerConfig) -> io::Result<Self> {
        let socket = bind(address)?;
        for offer in port.protocols {
            let statistics = port.service.shared.directory.statistics();
            statistics.add_protocol(offer.name.label);
        }

        let (desired_state, mut desired_state_rx) = watch::channel(DesiredState::Accept);
        let (is_open_tx, is_open) = watch::channel(true);
        let acceptor = Arc::new(Acceptor {
            config: Arc::new(port),
            socket_limits: SocketLimits::of_process(),
            next_thread: AtomicUsize::new(0),
        });
        tokio::spawn(async move {
            let mut next_socket = Some(socket);
            while let Some(socket) = next_socket {
                is_open_tx.send_replace(true);
                acceptor.accept_clients(socket, &mut desired_state_rx).await;
                is_open_tx.send_replace(false);
                next_socket = rebind_when_resumed(address, &mut desired_state_rx).await;
            }
        });
        Ok(Self {
            desired_state,
            is_open,
        })
    }

    /// Closes the port if `is_suspended` is set, or else opens it again, and waits until that is
    /// done. Open connections continue. Has no effect on a listener that has stopped.
    pub async fn set_suspended(&self, is_suspended: bool) {
        let new_state = if is_suspended {
            DesiredState::Suspend
        } else {
            DesiredState::Accept
        };
        self.desired_state.send_if_modified(|state| {
            if *state == DesiredState::Stop || *state == new_state {
                return false;
            }
            *state = new_state;
            true
        });

        // The wait only fails if the listener has stopped, so the error is ignored.
        let mut is_open_rx = self.is_open.clone();
        let _ = is_open_rx
            .wait_for(|is_open| *is_open != is_suspended)
            .await;
    }

    /// Closes the port for good, and waits for the listener's task to end. The connections stay.
    pub async fn stop(mut self) {
        self.desired_state.send_replace(DesiredState::Stop);
        while self.is_open.changed().await.is_ok() {}
    }
}

/// Waits until a suspended listener is resumed, then binds its port again. `None` if the listener
/// must stop instead.
async fn rebind_when_resumed(
    address: SocketAddr,
    desired_state: &mut watch::Receiver<DesiredState>,
) -> Option<TcpListener> {
    loop {
        let state = desired_state
            .wait_for(|state| *state != DesiredState::Suspend)
            .await
            .map(|state| *state);
        if !matches!(state, Ok(DesiredState::Accept)) {
            return None;
        }
        match bind(address) {
            Ok(socket) => return Some(socket),
            Err(error) => {
                tracing::warn!(%address, %error, "cannot listen for clients again yet");
                sleep(Duration::from_millis(ACCEPT_BACKOFF_MS.max)).await;
            }
        }
    }
}

fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = std::net::TcpListener::bind(address)?;
    // A burst of clients waits in the listen backlog, so make that as long as the system allows
    // (`net.core.somaxconn`).
    socket2::SockRef::from(&socket).listen(i32::MAX)?;
    socket.set_nonblocking(true)?;
    TcpListener::from_std(socket)
}

/// Accepts the clients of one listener, and starts their connections.
struct Acceptor {
    config: Arc<ListenerConfig>,
    /// How the process's limit of open files is divided among its kinds of sockets.
    socket_limits: SocketLimits,
    /// Counts connections, to spread them over the threads round-robin.
    next_thread: AtomicUsize,
}

/// A connection limit, and the number of sockets that count towards it.
#[derive(Clone, Copy)]
struct LimitUsage {
    count: usize,
    max: usize,
}

impl Acceptor {
    /// Accepts clients until the listener is suspended or stopped.
    async fn accept_clients(
        self: &Arc<Self>,
        socket: TcpListener,
        desired_state: &mut watch::Receiver<DesiredState>,
    ) {
        let mut pause_ms = 0;
        loop {
            let result = tokio::select! {
                _ = desired_state.wait_for(|state| *state != DesiredState::Accept) => return,
                result = socket.accept() => result,
            };
            let (stream, peer) = match result {
                Ok(accepted) => accepted,
                // Accepting mostly fails for lack of file descriptors. The client waits in the
                // backlog until the next attempt.
                Err(error) => {
                    tracing::warn!(%error, "a connection could not be accepted");
                    pause_ms = ACCEPT_BACKOFF_MS.delay_after(pause_ms);
                    sleep(Duration::from_millis(pause_ms)).await;
                    continue;
                }
            };

            pause_ms = 0;
            match stream.local_addr() {
                Ok(local) if self.config.expects_proxy_header => {
                    self.start_after_proxy_header(stream, peer, local, desired_state.clone())
                        .await;
                }
                Ok(local) => self.start_connection(stream, peer, local).await,
                Err(error) => tracing::warn!(%peer, %error, "an accepted connection was lost"),
            }
        }
    }

    /// Reads the PROXY header in the background, and then starts the connection. Until then,
    /// admission control counts the connection as one from the proxy's own address.
    async fn start_after_proxy_header(
        self: &Arc<Self>,
        mut stream: TcpStream,
        proxy_address: SocketAddr,
        local: SocketAddr,
        desired_state: watch::Receiver<DesiredState>,
    ) {
        let (ticket, eviction) = self
            .config
            .service
            .admission
            .admit(proxy_address.ip())
            .await;
        let acceptor = Arc::clone(self);
        tokio::spawn(async move {
            let ends = tokio::select! {
                ends = proxy::read_client_addresses(&mut stream, (proxy_address, local)) => ends,
                Ok(()) = eviction => None,
            };
            drop(ticket);

            let Some((client, destination)) = ends else {
                return;
            };
            let is_accepting = *desired_state.borrow() == DesiredState::Accept;
            if is_accepting {
                acceptor.start_connection(stream, client, destination).await;
            }
        });
    }

    /// Starts the actor for an accepted socket on one of the node's threads. A client beyond a
    /// connection limit is refused after its login, or dropped at once if too many are beyond it.
    async fn start_connection(&self, stream: TcpStream, peer: SocketAddr, local: SocketAddr) {
        let stream = match stream.into_std() {
            Ok(stream) => stream,
            Err(error) => {
                tracing::warn!(%peer, %error, "an accepted connection was lost");
                return;
            }
        };

        let reached_limit = self.most_exceeded_limit();
        if let Some(LimitUsage { count, max }) = reached_limit
            && count - max >= self.socket_limits.refused
        {
            tracing::warn!(%peer, count, "a connection beyond the limit was dropped");
            return;
        }

        // While this client waits for admission, further ones stay in the listener's backlog.
        let service = &self.config.service;
        let (admission_ticket, eviction) = service.admission.admit(peer.ip()).await;
        let refusal = reached_limit.map(|LimitUsage { max, .. }| {
            let text = format!("connection refused: node connection limit ({max}) is reached");
            Refusal::new(Reason::ClientLimit, text)
        });
        let accepted = AcceptedSocket {
            stream,
            endpoints: Endpoints {
                peer,
                local,
                connected_at_ms: clock::wall_clock_ms(),
            },
            refusal,
            admission_ticket,
            eviction,
            limit_guard: self.count_connection(),
        };

        let port = Arc::clone(&self.config);
        let threads = &service.shared.connection_threads;
        let thread = &threads[self.next_thread.fetch_add(1, Ordering::Relaxed) % threads.len()];
        let is_spawned = thread.spawn_fn(move || {
            if let Err(error) = connection::start_connection_actor(port, accepted) {
                tracing::warn!(%peer, %error, "an accepted connection was lost");
            }
        });
        if !is_spawned {
            tracing::error!(%peer, "a connection was dropped: its thread has ended");
        }
    }

    /// Of the connection limits that are reached, the one that is exceeded by the most connections.
    /// `None` if there is room for another connection.
    fn most_exceeded_limit(&self) -> Option<LimitUsage> {
        let service = &self.config.service;
        let service_limit = LimitUsage {
            count: service.connections.service_socket_count(),
            max: service.connections_max,
        };
        // All services share the node's open files.
        let node_limit = LimitUsage {
            count: service.connections.node_socket_count(),
            max: self.socket_limits.clients,
        };
        let quotas = service.shared_limits.iter().map(|quota| LimitUsage {
            count: Arc::weak_count(&quota.connection_counter),
            max: quota.connections_max,
        });

        [service_limit, node_limit]
            .into_iter()
            .chain(quotas)
            .filter(|limit| limit.count >= limit.max)
            .max_by_key(|limit| limit.count - limit.max)
    }

    /// Counts a new connection towards all limits, until the result is dropped.
    fn count_connection(&self) -> LimitGuard {
        let service = &self.config.service;
        let quotas = service.shared_limits.iter();
        LimitGuard {
            _socket: service.connections.count_socket(),
            _shared_limits: quotas
                .map(|quota| Arc::downgrade(&quota.connection_counter))
                .collect(),
        }
    }
}
