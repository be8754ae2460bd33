//! Mutual TLS for peer links: both ends present a certificate from the cluster's CA.
//!
//! TLS does not replace the cluster secret: the handshake in `handshake.rs` still follows.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tonic::codegen::http::Uri;
use tower_service::Service;

use crate::tls::{self, Credentials};

/// Opens TLS connections to nodes and verifies their certificates.
#[derive(Clone)]
pub(super) struct Connector(pub(super) Credentials);

impl Service<Uri> for Connector {
    type Response = TokioIo<tls::Stream<TcpStream>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(connect(self.0.clone(), uri))
    }
}

async fn connect(credentials: Credentials, uri: Uri) -> io::Result<TokioIo<tls::Stream<TcpStream>>> {
    let invalid = |text: &'static str| io::Error::new(io::ErrorKind::InvalidInput, text);
    // The brackets around an IPv6 address are URI syntax, not part of the host.
    let host = uri.host().ok_or_else(|| invalid("an address without a host"))?;
    let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
    let port = uri.port_u16().ok_or_else(|| invalid("an address without a port"))?;
    let stream = TcpStream::connect((host.as_str(), port)).await?;
    stream.set_nodelay(true)?;
    Ok(TokioIo::new(credentials.connect(&host, stream).await?))
}

/// An accepted connection, with TLS or without. The handshake is part of the first read or write.
pub(super) enum Secured<S> {
    Plain(S),
    Handshake(Pin<Box<dyn Future<Output = io::Result<tls::Stream<S>>> + Send>>),
    Open(tls::Stream<S>),
    /// The handshake failed.
    Failed,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Secured<S> {
    pub(super) fn new(stream: S, credentials: Option<&Credentials>) -> Self
    where
        S: Send + 'static,
    {
        match credentials {
            None => Self::Plain(stream),
            Some(credentials) => Self::Handshake(Box::pin(credentials.clone().accept(stream))),
        }
    }

    /// Completes the TLS handshake if necessary, and returns the stream.
    fn poll_open(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Pin<&mut dyn Stream>>> {
        if let Self::Handshake(accept) = self {
            match ready!(accept.as_mut().poll(context)) {
                Ok(stream) => *self = Self::Open(stream),
                Err(error) => {
                    tracing::debug!(%error, "a TLS handshake on the port for other nodes failed");
                    *self = Self::Failed;
                    return Poll::Ready(Err(error));
                }
            }
        }
        Poll::Ready(match self {
            Self::Plain(stream) => Ok(Pin::new(stream as &mut dyn Stream)),
            Self::Open(stream) => Ok(Pin::new(stream as &mut dyn Stream)),
            Self::Handshake(_) | Self::Failed => Err(io::ErrorKind::NotConnected.into()),
        })
    }
}

/// A plain or a TLS connection.
trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<S: AsyncRead + AsyncWrite + Unpin> Stream for S {}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Secured<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_open(context))?.poll_read(context, buffer)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Secured<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(context))?.poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_open(context))?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Without a completed handshake, there is no TLS session to shut down.
        match &mut *self {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Open(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Handshake(_) | Self::Failed => Poll::Ready(Ok(())),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(context))?.poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        // OpenSSL would make a record of each slice.
        matches!(self, Self::Plain(_))
    }
}
