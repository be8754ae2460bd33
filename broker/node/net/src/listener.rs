//! Accepts clients: connection limit, back-off when the process runs out of descriptors, orderly
//! stop.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{sleep, timeout};
use warren_directory::clock;
use warren_directory::files::Sockets;
use warren_session::session::host::Shared;
use warren_session::session::{Endpoints, Reason, Refusal};

use crate::connection::{self, Accepted, Port, Service};
use crate::proxy;

/// How long the HTTP API waits for a session while all are in use.
const INTERNAL_WAIT: Duration = Duration::from_secs(30);
/// The back-off after a failed accept.
const BACK_OFF_MIN: Duration = Duration::from_millis(50);
const BACK_OFF_MAX: Duration = Duration::from_secs(1);

/// Admits the HTTP API's sessions, which have no socket. Listings do not show them, but limits
/// count them.
#[derive(Clone)]
pub struct InternalSessions {
    shared: Arc<Shared>,
    /// Limits the number of sessions: each holds one permit.
    permits: Arc<Semaphore>,
}

impl InternalSessions {
    /// Creates the admission control for the HTTP API's sessions, which share the limits of
    /// `service`'s connections.
    pub fn new(service: &Service) -> Self {
        Self {
            shared: Arc::clone(&service.shared),
            permits: Arc::new(Semaphore::new(Sockets::of_process().internal)),
        }
    }

    /// Another pool of the same size.
    pub fn with_own_permits(&self) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(Sockets::of_process().internal)),
            ..self.clone()
        }
    }

    pub fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Waits until another session may be opened. The caller keeps the permit as long as it uses
    /// the session.
    pub async fn admit(&self) -> io::Result<OwnedSemaphorePermit> {
        let Ok(Ok(permit)) =
            timeout(INTERNAL_WAIT, Arc::clone(&self.permits).acquire_owned()).await
        else {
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
    order: watch::Sender<Order>,
    is_open: watch::Receiver<bool>,
}

/// A listener's desired state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Order {
    Accept,
    /// Close the port. Open connections continue.
    Suspend,
    Stop,
}

impl Listener {
    /// Binds the address and starts accepting clients. Must be called in a tokio runtime, which
    /// does the accepting.
    pub fn start(address: SocketAddr, port: Port) -> io::Result<Self> {
        let socket = bind(address)?;
        for offer in port.protocols {
            port.service
                .shared
                .directory
                .statistics()
                .add_protocol(offer.name.label);
        }
        let (order, mut orders) = watch::channel(Order::Accept);
        let (opened, is_open) = watch::channel(true);
        let accepting = Arc::new(Accepting {
            port: Arc::new(port),
            sockets: Sockets::of_process(),
            next: AtomicUsize::new(0),
        });
        tokio::spawn(async move {
            let mut open = Some(socket);
            while let Some(socket) = open {
                opened.send_replace(true);
                accepting.accept(socket, &mut orders).await;
                opened.send_replace(false);
                open = open_again(address, &mut orders).await;
            }
        });
        Ok(Self { order, is_open })
    }

    /// Returns once the port is closed, or open again.
    pub async fn suspend(&self, suspends: bool) {
        let order = if suspends {
            Order::Suspend
        } else {
            Order::Accept
        };
        self.order.send_if_modified(|known| {
            *known != Order::Stop && std::mem::replace(known, order) != order
        });
        // The wait only fails if the listener has stopped, so the error is ignored.
        let _ = self
            .is_open
            .clone()
            .wait_for(|is_open| *is_open != suspends)
            .await;
    }

    /// Closes the port for good. The connections stay.
    pub async fn stop(mut self) {
        self.order.send_replace(Order::Stop);
        while self.is_open.changed().await.is_ok() {}
    }
}

/// Waits until a suspended listener is resumed, then binds its port again. `None` if the listener
/// must stop instead.
async fn open_again(
    address: SocketAddr,
    orders: &mut watch::Receiver<Order>,
) -> Option<TcpListener> {
    loop {
        let order = orders
            .wait_for(|order| *order != Order::Suspend)
            .await
            .map(|order| *order);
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
    // A wave of clients waits in the backlog, so that is as long as the system allows
    // (`net.core.somaxconn`).
    socket2::SockRef::from(&socket).listen(i32::MAX)?;
    socket.set_nonblocking(true)?;
    TcpListener::from_std(socket)
}

struct Accepting {
    port: Arc<Port>,
    sockets: Sockets,
    next: AtomicUsize,
}

impl Accepting {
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
                        Ok(local) if self.port.expects_proxy => {
                            self.greet_proxy(stream, (peer, local), orders.clone())
                                .await
                        }
                        Ok(local) => self.start(stream, (peer, local)).await,
                        Err(error) => {
                            tracing::warn!(%peer, %error, "an accepted connection was lost")
                        }
                    }
                }
                // Accepting mostly fails for lack of file descriptors. The client waits in the
                // backlog until the next attempt.
                Err(error) => {
                    tracing::warn!(%error, "a connection could not be accepted");
                    sleep(back_off).await;
                    back_off = (back_off * 2).min(BACK_OFF_MAX);
                }
            }
        }
    }

    /// Reads the PROXY header in the background. Until then the connection counts as one from the
    /// proxy's own address.
    async fn greet_proxy(
        self: &Arc<Self>,
        mut stream: TcpStream,
        socket: proxy::Ends,
        orders: watch::Receiver<Order>,
    ) {
        let (ticket, eviction) = self.port.service.admission.admit(socket.0.ip()).await;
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
        let Service {
            connections,
            connections_max,
            quotas,
            admission,
            ..
        } = &self.port.service;
        // The service has a limit of its own, and shares the node's open files with the other
        // services.
        let limits = [
            (connections.own_sockets(), *connections_max),
            (connections.all_sockets(), self.sockets.clients),
        ];
        let limits = limits.into_iter().chain(
            quotas
                .iter()
                .map(|quota| (Arc::weak_count(&quota.sockets), quota.max)),
        );
        let reached = limits
            .filter(|(count, max)| count >= max)
            .max_by_key(|(count, max)| count - max);
        if let Some((count, _)) = reached.filter(|(count, max)| count - max >= self.sockets.refused)
        {
            tracing::warn!(%peer, count, "a connection beyond the limit was dropped");
            return;
        }
        // While this client waits for admission, further ones stay in the listener's backlog.
        let admitted = admission.admit(peer.ip()).await;
        let refusal = reached.map(|(_, max)| {
            let text = format!("connection refused: node connection limit ({max}) is reached");
            Refusal::new(Reason::ClientLimit, text)
        });
        let port = Arc::clone(&self.port);
        let connected_at_ms = clock::wall_ms();
        let endpoints = Endpoints {
            peer,
            local,
            connected_at_ms,
        };
        let counted = (
            connections.count_socket(),
            quotas
                .iter()
                .map(|quota| Arc::downgrade(&quota.sockets))
                .collect(),
        );
        let accepted = Accepted {
            stream,
            endpoints,
            refusal,
            admitted,
            counted,
        };
        let start = move || {
            if let Err(error) = connection::start(port, accepted) {
                tracing::warn!(%peer, %error, "an accepted connection was lost");
            }
        };
        let threads = &self.port.service.shared.threads;
        if !threads[self.next.fetch_add(1, Ordering::Relaxed) % threads.len()].spawn_fn(start) {
            tracing::error!(%peer, "a connection was dropped: its thread has ended");
        }
    }
}
