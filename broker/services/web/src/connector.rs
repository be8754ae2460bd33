//! Opens the connections of hyper-util's pool, with TLS from OpenSSL.

use std::io;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper::Uri;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use warren_cluster::tls::Credentials;

use crate::Limits;

/// Connects by plain TCP for `http` URLs, and with TLS for all others.
#[derive(Clone)]
pub(crate) struct Connector {
    tcp: HttpConnector,
    tls: Option<Credentials>,
    /// The pool may continue a handshake after its request has ended, so it needs its own limit.
    handshake_timeout: Duration,
}

/// A connection with or without TLS.
pub(crate) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

impl Connection for Box<dyn Socket> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl Connector {
    pub(crate) fn new(tls: Option<Credentials>, limits: &Limits) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(limits.connect_timeout));
        Self {
            tcp,
            tls,
            handshake_timeout: limits.request_timeout,
        }
    }

    async fn connect(mut self, uri: Uri) -> io::Result<Box<dyn Socket>> {
        let connecting = tower::Service::call(&mut self.tcp, uri.clone());
        let socket = connecting.await.map_err(io::Error::other)?.into_inner();
        if uri.scheme_str() == Some("http") {
            return Ok(Box::new(socket));
        }

        let Some(tls) = self.tls else {
            return Err(io::Error::other("this client has no TLS settings"));
        };
        reload_certificates(&tls).await;
        // A URL writes an IPv6 address in brackets, which are no part of the TLS server name.
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let handshake = tls.connect(host, socket);
        let stream = tokio::time::timeout(self.handshake_timeout, handshake).await??;
        Ok(Box::new(stream))
    }
}

impl tower::Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Socket>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move { connector.connect(uri).await.map(TokioIo::new) })
    }
}

/// Reads a client's certificate files again if they have changed. Call it before each new TLS
/// connection. If reading fails, the previous certificates stay in use.
pub async fn reload_certificates(tls: &Credentials) {
    let tls = tls.clone();
    if let Ok(Err(error)) = tokio::task::spawn_blocking(move || tls.reload_if_changed()).await {
        tracing::warn!(%error, "a TLS client keeps its previous certificates");
    }
}
