//! Accepts connections, and lets hyper serve them.
//!
//! A connection counts against the limit for anonymous ones until a request on it is authenticated.
//! When that limit is reached, a new connection evicts an old one.

use std::cell::{Cell, OnceCell};
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use hyper::body::{Body as _, Incoming};
use hyper::header::{CONNECTION, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use send_wrapper::SendWrapper;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};
use tower::ServiceExt as _;
use warren_cluster::admission::{AdmissionControl, AdmissionTicket, EvictionSignal};
use warren_cluster::tls::Credentials;
use warren_directory::contain::catch_future_panic;
use warren_directory::files::SocketLimits;
use warren_net::proxy;

use super::Site;
use super::stream::{self, Repair};
use crate::response::HttpResponse;

/// The size limit for the request line and all headers together. A larger request gets 431.
const HEADER_BYTES_MAX: usize = 64 << 10;
/// The timeout for reading a request's headers. It also closes idle connections.
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after a failed accept. As a rule, the process has run out of file descriptors.
const ACCEPT_BACK_OFF: Duration = Duration::from_millis(100);

/// The limits on the number of connections, which all listeners share.
pub(super) struct ConnectionLimits {
    anonymous: AdmissionControl,
    authenticated: Arc<Semaphore>,
}

impl ConnectionLimits {
    pub(super) fn of_process() -> Self {
        let sockets = SocketLimits::of_process();
        Self {
            anonymous: AdmissionControl::new(sockets.http_anonymous),
            authenticated: Arc::new(Semaphore::new(sockets.http_authenticated)),
        }
    }
}

/// A client's connection. It counts against one of the two [`ConnectionLimits`].
pub(super) struct Connection {
    pub(super) peer: IpAddr,
    limits: Rc<ConnectionLimits>,
    anonymous_ticket: Cell<Option<AdmissionTicket>>,
    authenticated_permit: OnceCell<OwnedSemaphorePermit>,
    pub(super) repair: Rc<Repair>,
}

/// The extension by which a request knows its connection.
type ConnectionExtension = SendWrapper<Rc<Connection>>;

impl Connection {
    /// The connection on which a request has arrived.
    pub(super) fn of(request: &Request) -> Rc<Self> {
        let extension = request.extensions().get::<ConnectionExtension>();
        Rc::clone(extension.expect("each request gets it when it arrives"))
    }

    /// Counts the connection as authenticated, which protects it from eviction, unless there are
    /// too many such connections.
    pub(super) fn mark_authenticated(&self) {
        if let Ok(permit) = Arc::clone(&self.limits.authenticated).try_acquire_owned() {
            self.authenticated_permit.get_or_init(|| permit);
            self.anonymous_ticket.take();
        }
    }
}

/// Serves the connections of one listening socket.
pub(super) struct Acceptor {
    pub(super) site: Site,
    pub(super) tls: Option<Credentials>,
    /// Whether connections must begin with a header of the PROXY protocol.
    pub(super) expects_proxy: bool,
    pub(super) limits: Rc<ConnectionLimits>,
}

/// The place of a new connection among the anonymous ones.
struct Admission {
    peer: IpAddr,
    ticket: AdmissionTicket,
    eviction: EvictionSignal,
}

impl Acceptor {
    pub(super) async fn run(self: Rc<Self>, socket: std::net::TcpListener) {
        let socket = match TcpListener::from_std(socket) {
            Ok(socket) => socket,
            Err(error) => {
                tracing::error!(%error, "the HTTP API is not served");
                return;
            }
        };

        loop {
            match socket.accept().await {
                Ok((tcp, address)) => {
                    let admission = self.admit(address).await;
                    actix_rt::spawn(Rc::clone(&self).serve_until_evicted(tcp, address, admission));
                }
                Err(error) => {
                    tracing::warn!(%error, "a caller of the HTTP API could not be accepted");
                    sleep(ACCEPT_BACK_OFF).await;
                }
            }
        }
    }

    async fn admit(&self, address: SocketAddr) -> Admission {
        let peer = address.ip().to_canonical();
        let (ticket, eviction) = self.limits.anonymous.admit(peer).await;
        Admission {
            peer,
            ticket,
            eviction,
        }
    }

    async fn serve_until_evicted(
        self: Rc<Self>,
        mut tcp: TcpStream,
        address: SocketAddr,
        mut admission: Admission,
    ) {
        if self.expects_proxy {
            let addresses = tokio::select! {
                addresses = proxy::read_client_addresses(&mut tcp, (address, address)) => addresses,
                Ok(()) = admission.eviction => None,
            };
            let Some((client, _server)) = addresses else {
                return;
            };
            // From now on, the connection counts for the client's address, not for the proxy's.
            drop(admission.ticket);
            admission = self.admit(client).await;
        }

        let Admission {
            peer,
            ticket,
            eviction,
        } = admission;
        let connection = Rc::new(Connection {
            peer,
            limits: Rc::clone(&self.limits),
            anonymous_ticket: Cell::new(Some(ticket)),
            authenticated_permit: OnceCell::new(),
            repair: Rc::default(),
        });
        let outcome = tokio::select! {
            outcome = catch_future_panic(self.serve(tcp, &connection)) => outcome,
            Ok(()) = eviction => return,
        };
        match outcome {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::debug!(%peer, %error, "a caller of the HTTP API was lost"),
            Err(panic) => tracing::error!(%peer, %panic, "a request to the HTTP API has crashed"),
        }
    }

    async fn serve(&self, tcp: TcpStream, connection: &Rc<Connection>) -> anyhow::Result<()> {
        tcp.set_nodelay(true)?;
        let repair = Rc::clone(&connection.repair);
        let stream = match self.tls.clone() {
            Some(tls) => stream::wrap(timeout(HANDSHAKE_TIMEOUT, tls.accept(tcp)).await??, repair),
            None => stream::wrap(tcp, repair),
        };

        let service = service_fn(|request: Request<Incoming>| {
            // The stream must know this before hyper reads from it again.
            connection
                .repair
                .request_began(request.body().is_end_stream());
            self.respond(connection, request)
        });
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new())
            .header_read_timeout(HEADER_TIMEOUT)
            .max_buf_size(HEADER_BYTES_MAX);
        Ok(http.serve_connection(TokioIo::new(stream), service).await?)
    }

    async fn respond(
        &self,
        connection: &Rc<Connection>,
        request: Request<Incoming>,
    ) -> Result<HttpResponse, Infallible> {
        let mut request = request.map(axum::body::Body::new);
        request
            .extensions_mut()
            .insert(ConnectionExtension::new(Rc::clone(connection)));

        let mut response = self.site.clone().oneshot(request).await?;
        if connection.repair.has_changed_bytes() {
            response
                .headers_mut()
                .insert(CONNECTION, HeaderValue::from_static("close"));
        }
        Ok(response)
    }
}
