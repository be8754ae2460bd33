//! Accepts connections, limits them until they have authenticated, and tracks their activity for
//! liveness.
//!
//! A connection must finish a handshake within [`super::Options::handshake_timeout_ms`], and may
//! send [`UNAUTHENTICATED_BYTES_MAX`] bytes until then. At most [`UNAUTHENTICATED_CONNECTIONS_MAX`]
//! such connections are open at a time.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, Sleep};
use tonic::transport::server::Connected;

use crate::admission::{AdmissionControl, AdmissionTicket, EvictionSignal};
use crate::tls::Credentials;

/// How many bytes a connection may send before it has authenticated. A handshake takes about 1 KiB.
const UNAUTHENTICATED_BYTES_MAX: u64 = 64 << 10;
/// The maximum number of open unauthenticated connections; see [`AdmissionControl`].
const UNAUTHENTICATED_CONNECTIONS_MAX: usize = 64;
/// The pause after a failed accept, for example when the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// A monotonic clock that counts milliseconds since the transport's start.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock {
    started_at: Instant,
}

impl Clock {
    pub(super) fn start() -> Self {
        Self {
            started_at: Instant::now(),
        }
    }

    pub(super) fn now_ms(self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

/// The state of one accepted connection, shared between its socket and the streams on it.
#[derive(Debug)]
pub(super) struct ConnectionState {
    /// The caller's address.
    pub(super) peer: std::net::SocketAddr,
    clock: Clock,
    last_received_at_ms: AtomicU64,
    is_authenticated: AtomicBool,
}

impl ConnectionState {
    /// When the connection last received bytes, by the transport's [`Clock`].
    pub(super) fn last_received_at_ms(&self) -> u64 {
        self.last_received_at_ms.load(Ordering::Relaxed)
    }

    /// Records that the caller has authenticated, which lifts the limits on its connection.
    pub(super) fn mark_authenticated(&self) {
        self.is_authenticated.store(true, Ordering::Relaxed);
    }

    fn record_received_bytes(&self) {
        self.last_received_at_ms
            .store(self.clock.now_ms(), Ordering::Relaxed);
    }
}

/// An accepted connection, as passed to the gRPC server.
pub(super) struct AcceptedConnection {
    stream: Box<dyn DuplexStream>,
    state: Arc<ConnectionState>,
}

/// A plain or a TLS connection.
trait DuplexStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> DuplexStream for S {}

/// The socket of an accepted connection. It records when bytes arrive, and fails if the caller
/// exceeds the limits for unauthenticated connections.
struct MonitoredSocket {
    stream: TcpStream,
    state: Arc<ConnectionState>,
    /// `None` once the caller has authenticated.
    handshake_limits: Option<HandshakeLimits>,
}

/// What limits a connection until its caller has authenticated.
struct HandshakeLimits {
    deadline: Pin<Box<Sleep>>,
    received_bytes: u64,
    eviction: EvictionSignal,
    /// Holds the connection's slot among the unauthenticated ones.
    _ticket: AdmissionTicket,
}

impl Connected for AcceptedConnection {
    type ConnectInfo = Arc<ConnectionState>;

    fn connect_info(&self) -> Self::ConnectInfo {
        Arc::clone(&self.state)
    }
}

/// Accepts TCP connections, as far as the admission control allows.
struct Acceptor {
    listener: TcpListener,
    admission: AdmissionControl,
    clock: Clock,
    handshake_timeout: Duration,
}

impl Acceptor {
    /// Waits for the next connection, and for a slot among the unauthenticated ones.
    async fn accept(&self) -> MonitoredSocket {
        loop {
            let (stream, peer) = match self.listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection of another node");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            let (ticket, eviction) = self.admission.admit(peer.ip()).await;
            if stream.set_nodelay(true).is_err() {
                // The connection is closed already.
                continue;
            }

            let state = ConnectionState {
                peer,
                clock: self.clock,
                last_received_at_ms: AtomicU64::new(self.clock.now_ms()),
                is_authenticated: AtomicBool::new(false),
            };
            let limits = HandshakeLimits {
                deadline: Box::pin(tokio::time::sleep(self.handshake_timeout)),
                received_bytes: 0,
                eviction,
                _ticket: ticket,
            };
            return MonitoredSocket {
                stream,
                state: Arc::new(state),
                handshake_limits: Some(limits),
            };
        }
    }
}

/// Returns an endless stream of accepted connections. With `tls`, it has only those whose TLS
/// handshake has succeeded.
pub(super) fn accept_connections(
    listener: TcpListener,
    clock: Clock,
    handshake_timeout: Duration,
    tls: Option<Credentials>,
) -> impl Stream<Item = io::Result<AcceptedConnection>> {
    let acceptor = Acceptor {
        listener,
        admission: AdmissionControl::new(UNAUTHENTICATED_CONNECTIONS_MAX),
        clock,
        handshake_timeout,
    };
    let sockets = futures_util::stream::unfold(acceptor, |acceptor| async move {
        let socket = acceptor.accept().await;
        Some((socket, acceptor))
    });

    // The TLS handshakes run concurrently. The admission control limits their number, and the
    // socket's deadline limits their duration.
    let handshakes = sockets
        .map(move |socket| tokio::spawn(accept_tls(socket, tls.clone())))
        .buffer_unordered(usize::MAX);
    handshakes
        .filter_map(|outcome| std::future::ready(outcome.ok().flatten()))
        .map(Ok)
}

/// Performs the TLS handshake if there are credentials. Returns `None` if it fails.
async fn accept_tls(
    socket: MonitoredSocket,
    tls: Option<Credentials>,
) -> Option<AcceptedConnection> {
    let state = Arc::clone(&socket.state);
    let Some(tls) = tls else {
        let stream = Box::new(socket);
        return Some(AcceptedConnection { stream, state });
    };

    match tls.accept(socket).await {
        Ok(tls_stream) => {
            let stream = Box::new(tls_stream);
            Some(AcceptedConnection { stream, state })
        }
        Err(error) => {
            tracing::debug!(%error, "a TLS handshake on the port for other nodes failed");
            None
        }
    }
}

impl MonitoredSocket {
    /// Fails if the caller has not authenticated yet, and has sent too much, was evicted or has run
    /// out of time. Registers the task to be woken by an eviction and by the deadline.
    fn check_handshake_limits(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let Some(limits) = &mut self.handshake_limits else {
            return Ok(());
        };
        if self.state.is_authenticated.load(Ordering::Relaxed) {
            self.handshake_limits = None;
            return Ok(());
        }

        if limits.received_bytes > UNAUTHENTICATED_BYTES_MAX {
            return Err(io::Error::other(
                "the caller sent too much before it authenticated",
            ));
        }
        // A oneshot receiver must not be polled again after it has completed.
        let eviction = &mut limits.eviction;
        let is_evicted = eviction.is_terminated() || Pin::new(eviction).poll(context).is_ready();
        if is_evicted {
            return Err(io::Error::other(
                "the caller was evicted before it authenticated",
            ));
        }
        if limits.deadline.as_mut().poll(context).is_ready() {
            return Err(io::Error::from(io::ErrorKind::TimedOut));
        }
        Ok(())
    }
}

impl AsyncRead for MonitoredSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_handshake_limits(context)?;

        let len_before = buffer.filled().len();
        let outcome = Pin::new(&mut self.stream).poll_read(context, buffer);
        let received_bytes = (buffer.filled().len() - len_before) as u64;
        if received_bytes > 0 {
            self.state.record_received_bytes();
            if let Some(limits) = &mut self.handshake_limits {
                limits.received_bytes += received_bytes;
            }
        }
        outcome
    }
}

impl AsyncWrite for MonitoredSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        // Check the handshake limits on writes too, or a caller could escape them by not reading.
        self.check_handshake_limits(context)?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_handshake_limits(context)?;
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

impl AsyncRead for AcceptedConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for AcceptedConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
