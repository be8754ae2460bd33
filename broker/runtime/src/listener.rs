//! Accepts clients: connection limit, back-off when the process runs out of descriptors, orderly stop.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use warren_cluster::admission::Admission;
use warren_cluster::tls::Credentials;

use crate::connection::registry::Registry;
use crate::connection::relay::Relay;
use crate::connection::{self, Accepted, Port};
use crate::files::Sockets;
use crate::session::host::Shared;
use crate::session::{Endpoints, Offer, Reason, Refusal};
use crate::{clock, proxy};

/// How long the HTTP API waits for a session while all are in use.
const INTERNAL_WAIT: Duration = Duration::from_secs(30);
/// The back-off after a failed accept.
const BACK_OFF_MIN: Duration = Duration::from_millis(50);
const BACK_OFF_MAX: Duration = Duration::from_secs(1);

/// What all listeners of a node share.
#[derive(Clone)]
pub struct Service {
    /// Whether connections must begin with a header of the [PROXY protocol](proxy).
    pub expects_proxy: bool,
    /// The limit for the node's concurrent connections.
    pub connections_max: usize,
    pub connections: Registry,
    pub relay: Arc<dyn Relay>,
    /// Admission control for connections that have not authenticated yet.
    pub admission: Admission,
    /// One permit for each socket that may stay open after its connection has closed.
    pub lingering: Arc<Semaphore>,
    pub shared: Arc<Shared>,
}

/// Admits the HTTP API's sessions, which have no socket. Listings do not show them, but limits count them.
#[derive(Clone)]
pub struct InternalSessions {
    shared: Arc<Shared>,
    /// Limits the number of sessions: each holds one permit.
    permits: Arc<Semaphore>,
}

impl InternalSessions {
    /// Creates the admission control for the HTTP API's sessions, which share the limits of `service`'s connections.
    pub fn new(service: &Service) -> Self {
        Self { shared: Arc::clone(&service.shared), permits: Arc::new(Semaphore::new(Sockets::of_process().internal)) }
    }

    pub fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Waits until another session may be opened. The caller keeps the permit as long as it uses the session.
    pub async fn admit(&self) -> io::Result<OwnedSemaphorePermit> {
        let Ok(Ok(permit)) = timeout(INTERNAL_WAIT, Arc::clone(&self.permits).acquire_owned()).await else {
            return Err(io::Error::other("too many requests are in progress for the node's limit of open files"));
        };
        Ok(permit)
    }
}

/// One open port for clients.
pub struct Listener {
    port: Arc<Port>,
    address: SocketAddr,
    door: ListenerControl,
    task: JoinHandle<()>,
}

/// A listener's desired state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Order {
    Accept,
    /// Close the port. Open connections continue.
    Suspend,
    Stop,
}

/// Suspends and resumes a listener. Clones control the same one.
#[derive(Clone, Debug)]
pub struct ListenerControl {
    order: watch::Sender<Order>,
    is_open: watch::Receiver<bool>,
}

impl ListenerControl {
    /// Returns once the port is closed, or open again.
    pub async fn suspend(&self, suspends: bool) {
        let order = if suspends { Order::Suspend } else { Order::Accept };
        self.order.send_if_modified(|known| {
            let changes = *known != order && *known != Order::Stop;
            if changes {
                *known = order;
            }
            changes
        });
        // The wait only fails if the listener has stopped, so the error is ignored.
        let _ = self.is_open.clone().wait_for(|is_open| *is_open != suspends).await;
    }
}

impl Listener {
    /// Binds the address and starts accepting clients of `protocols`, which must not be empty; with credentials, they must
    /// use TLS. Must be called in a tokio runtime, which does the accepting.
    pub fn start(
        address: SocketAddr,
        protocols: &'static [Offer],
        tls: Option<Credentials>,
        service: Service,
    ) -> io::Result<Self> {
        let socket = bind(address)?;
        let address = socket.local_addr()?;
        tracing::info!(%address, tls = tls.is_some(), "listening for AMQP clients");
        for offer in protocols {
            service.shared.directory.statistics().add_protocol(offer.name.label);
        }
        let port = Arc::new(Port {
            shared: Arc::clone(&service.shared),
            protocols,
            registry: service.connections.clone(),
            relay: Arc::clone(&service.relay),
            tls,
            lingering: Arc::clone(&service.lingering),
        });
        let (order, orders) = watch::channel(Order::Accept);
        let (opened, is_open) = watch::channel(true);
        let accepting = Arc::new(Accepting {
            service,
            port: Arc::clone(&port),
            refused_max: Sockets::of_process().refused,
            next: AtomicUsize::new(0),
        });
        let task = tokio::spawn(accepting.run(socket, address, orders, opened));
        Ok(Self { port, address, door: ListenerControl { order, is_open }, task })
    }

    /// The bound address. If port 0 was requested, it has the actual port.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The handle that suspends and resumes this listener.
    pub fn door(&self) -> &ListenerControl {
        &self.door
    }

    /// The protocols that it serves.
    pub fn protocols(&self) -> &'static [Offer] {
        self.port.protocols
    }

    /// Whether clients must use TLS.
    pub fn is_tls(&self) -> bool {
        self.port.tls.is_some()
    }

    /// Stops accepting. The connections stay.
    pub async fn stop(self) {
        self.door.order.send_replace(Order::Stop);
        if let Err(error) = self.task.await {
            tracing::error!(%error, "a listener ended abnormally");
        }
    }
}

/// Waits until a suspended listener is resumed, then binds its port again. `None` if the listener must stop instead.
async fn open_again(address: SocketAddr, orders: &mut watch::Receiver<Order>) -> Option<TcpListener> {
    loop {
        let order = orders.wait_for(|order| *order != Order::Suspend).await.map(|order| *order);
        if !matches!(order, Ok(Order::Accept)) {
            return None;
        }
        match bind(address) {
            Ok(socket) => return Some(socket),
            Err(error) => {
                tracing::warn!(%address, %error, "cannot listen for clients again yet");
                sleep(BACK_OFF_MAX).await;
            }
        }
    }
}

fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = std::net::TcpListener::bind(address)?;
    socket.set_nonblocking(true)?;
    TcpListener::from_std(socket)
}

struct Accepting {
    service: Service,
    port: Arc<Port>,
    /// How many connections beyond `connections_max` get an error reply. Further ones are dropped.
    refused_max: usize,
    next: AtomicUsize,
}

impl Accepting {
    async fn run(
        self: Arc<Self>,
        socket: TcpListener,
        address: SocketAddr,
        mut orders: watch::Receiver<Order>,
        opened: watch::Sender<bool>,
    ) {
        let mut open = socket;
        loop {
            self.accept(open, &mut orders).await;
            opened.send_replace(false);
            match open_again(address, &mut orders).await {
                Some(socket) => open = socket,
                None => return,
            }
            opened.send_replace(true);
        }
    }

    /// Accepts clients until the listener is suspended or stopped.
    async fn accept(self: &Arc<Self>, socket: TcpListener, orders: &mut watch::Receiver<Order>) {
        let mut back_off = BACK_OFF_MIN;
        loop {
            let accepted = tokio::select! {
                _ = orders.wait_for(|order| *order != Order::Accept) => return,
                accepted = socket.accept() => accepted,
            };
            match accepted {
                Ok((stream, peer)) => {
                    back_off = BACK_OFF_MIN;
                    match stream.local_addr() {
                        Ok(local) if self.service.expects_proxy => {
                            self.greet_proxy(stream, (peer, local), orders.clone()).await
                        }
                        Ok(local) => self.start(stream, (peer, local)).await,
                        Err(error) => tracing::warn!(%peer, %error, "an accepted connection was lost"),
                    }
                }
                // Accepting mostly fails for lack of file descriptors. The client waits in the backlog until the next
                // attempt.
                Err(error) => {
                    tracing::warn!(%error, "a connection could not be accepted");
                    sleep(back_off).await;
                    back_off = (back_off * 2).min(BACK_OFF_MAX);
                }
            }
        }
    }

    /// Reads the PROXY header in the background. Until then the connection counts as one from the proxy's own address.
    async fn greet_proxy(self: &Arc<Self>, mut stream: TcpStream, socket: proxy::Ends, orders: watch::Receiver<Order>) {
        let (ticket, eviction) = self.service.admission.admit(socket.0.ip()).await;
        let this = Arc::clone(self);
        tokio::spawn(async move {
            let ends = tokio::select! {
                ends = proxy::accept(&mut stream, socket) => ends,
                Ok(()) = eviction => None,
            };
            drop(ticket);
            if let Some(ends) = ends.filter(|_| *orders.borrow() == Order::Accept) {
                this.start(stream, ends).await;
            }
        });
    }

    async fn start(&self, stream: TcpStream, (peer, local): proxy::Ends) {
        let stream = match stream.into_std() {
            Ok(stream) => stream,
            Err(error) => return tracing::warn!(%peer, %error, "an accepted connection was lost"),
        };
        let (count, max) = (self.service.connections.sockets(), self.service.connections_max);
        if count >= max + self.refused_max {
            tracing::warn!(%peer, count, "a connection beyond the limit was dropped");
            return;
        }
        // While this client waits for admission, further ones stay in the listener's backlog.
        let admitted = self.service.admission.admit(peer.ip()).await;
        let refusal = (count >= max).then(|| {
            let text = format!("connection refused: node connection limit ({max}) is reached");
            Refusal::new(Reason::NotAllowed, text)
        });
        let (port, connected_at_ms) = (Arc::clone(&self.port), clock::wall_ms());
        let endpoints = Endpoints { peer, local, connected_at_ms };
        let accepted = Accepted { stream, endpoints, refusal, admitted };
        let start = move || {
            if let Err(error) = connection::start(port, accepted) {
                tracing::warn!(%peer, %error, "an accepted connection was lost");
            }
        };
        let threads = &self.service.shared.threads;
        if !threads[self.next.fetch_add(1, Ordering::Relaxed) % threads.len()].spawn_fn(start) {
            tracing::error!(%peer, "a connection was dropped: its thread has ended");
        }
    }
}
