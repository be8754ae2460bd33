//! Accepts connections, limits them until they have authenticated, and tracks their activity for
//! liveness.
//!
//! A connection must finish a handshake within [`super::Options::handshake_ms`], and may send
//! [`UNAUTHENTICATED_LEN_MAX`] bytes until then. At most [`UNAUTHENTICATED_MAX`] such connections
//! are open at a time.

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

use crate::admission::{Admission, Eviction, Ticket};
use crate::tls::Credentials;

/// How many bytes a connection may send before it has authenticated. A handshake takes about 1 KiB.
const UNAUTHENTICATED_LEN_MAX: u64 = 64 << 10;
/// The maximum number of open unauthenticated connections; see [`Admission`].
const UNAUTHENTICATED_MAX: usize = 64;
/// The pause after a failed accept, for example when the process is out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Milliseconds since the transport's start.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock(Instant);

impl Clock {
    pub(super) fn start() -> Self {
        Self(Instant::now())
    }

    pub(super) fn now_ms(self) -> u64 {
        u64::try_from(self.0.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

/// The state of one accepted connection, shared with the streams on it.
#[derive(Debug)]
pub(super) struct Meter {
    clock: Clock,
    /// When bytes were last received.
    heard_ms: AtomicU64,
    proven: AtomicBool,
}

impl Meter {
    pub(super) fn heard_ms(&self) -> u64 {
        self.heard_ms.load(Ordering::Relaxed)
    }

    /// Lifts the limits for unauthenticated connections.
    pub(super) fn prove(&self) {
        self.proven.store(true, Ordering::Relaxed);
    }
}

/// An accepted connection, as passed to the gRPC server.
pub(super) struct Accepted {
    stream: Box<dyn Duplex>,
    meter: Arc<Meter>,
}

/// A plain or a TLS connection.
trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Duplex for S {}

/// The socket of an accepted connection.
struct Metered {
    stream: TcpStream,
    meter: Arc<Meter>,
    unproven: Option<Unauthenticated>,
}

struct Unauthenticated {
    deadline: Pin<Box<Sleep>>,
    read: u64,
    eviction: Eviction,
    _ticket: Ticket,
}

impl Connected for Accepted {
    type ConnectInfo = Arc<Meter>;

    fn connect_info(&self) -> Self::ConnectInfo {
        Arc::clone(&self.meter)
    }
}

/// Returns an endless stream of accepted connections.
pub(super) fn accept(
    listener: TcpListener,
    clock: Clock,
    handshake_ms: u64,
    tls: Option<Credentials>,
) -> impl Stream<Item = io::Result<Accepted>> {
    let unproven = Admission::new(UNAUTHENTICATED_MAX);
    let sockets = futures_util::stream::unfold(
        (listener, unproven),
        move |(listener, unproven)| async move {
            loop {
                let (stream, peer) = match listener.accept().await {
                    Ok(accepted) => accepted,
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a connection of another node");
                        tokio::time::sleep(ACCEPT_PAUSE).await;
                        continue;
                    }
                };
                let (ticket, eviction) = unproven.admit(peer.ip()).await;
                if stream.set_nodelay(true).is_err() {
                    // The connection is closed already.
                    continue;
                }
                let meter = Arc::new(Meter {
                    clock,
                    heard_ms: AtomicU64::new(clock.now_ms()),
                    proven: AtomicBool::new(false),
                });
                let deadline = Box::pin(tokio::time::sleep(Duration::from_millis(handshake_ms)));
                let unproven_yet = Some(Unauthenticated {
                    deadline,
                    read: 0,
                    eviction,
                    _ticket: ticket,
                });
                return Some((
                    Metered {
                        stream,
                        meter,
                        unproven: unproven_yet,
                    },
                    (listener, unproven),
                ));
            }
        },
    );
    // The admission limits the number of handshakes, and `Metered` their time.
    let handshakes = sockets
        .map(move |socket| tokio::spawn(secure(socket, tls.clone())))
        .buffer_unordered(usize::MAX);
    handshakes.filter_map(|ended| std::future::ready(ended.ok().flatten().map(Ok)))
}

/// Performs the TLS handshake if there are credentials.
async fn secure(socket: Metered, tls: Option<Credentials>) -> Option<Accepted> {
    let meter = Arc::clone(&socket.meter);
    let Some(tls) = tls else {
        return Some(Accepted {
            stream: Box::new(socket),
            meter,
        });
    };
    let log = |error: &io::Error| tracing::debug!(%error, "a TLS handshake on the port for other nodes failed");
    Some(Accepted {
        stream: Box::new(tls.accept(socket).await.inspect_err(log).ok()?),
        meter,
    })
}

impl Metered {
    fn check_handshake_limits(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let Some(unproven) = &mut self.unproven else {
            return Ok(());
        };
        if self.meter.proven.load(Ordering::Relaxed) {
            self.unproven = None;
            return Ok(());
        }
        if unproven.read > UNAUTHENTICATED_LEN_MAX {
            return Err(io::Error::other(
                "the caller sent too much before it authenticated",
            ));
        }
        if unproven.eviction.is_terminated()
            || Pin::new(&mut unproven.eviction).poll(context).is_ready()
        {
            return Err(io::Error::other(
                "the caller was evicted before it authenticated",
            ));
        }
        if unproven.deadline.as_mut().poll(context).is_ready() {
            return Err(io::Error::from(io::ErrorKind::TimedOut));
        }
        Ok(())
    }
}

impl AsyncRead for Metered {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if let Err(error) = this.check_handshake_limits(context) {
            return Poll::Ready(Err(error));
        }
        let before = buffer.filled().len();
        let polled = Pin::new(&mut this.stream).poll_read(context, buffer);
        let read = (buffer.filled().len() - before) as u64;
        if read > 0 {
            this.meter
                .heard_ms
                .store(this.meter.clock.now_ms(), Ordering::Relaxed);
            if let Some(unproven) = &mut this.unproven {
                unproven.read += read;
            }
        }
        polled
    }
}

impl AsyncWrite for Metered {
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

impl AsyncRead for Accepted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Accepted {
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
