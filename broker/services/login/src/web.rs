//! An HTTP and HTTPS client for the login backends. It reuses connections, follows no redirects,
//! and limits the duration of a request and the size of a response.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper::{Request, Uri};
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use percent_encoding::percent_decode_str;
use warren_cluster::tls::{Credentials, Settings};

/// The largest response body that is read. The key sets of large providers have some tens of KiB.
const BODY_BYTES_MAX: usize = 1 << 20;

/// The maximum number of attempts at one request. A retry is needed if the server closes a pooled
/// connection just as it is reused.
const ATTEMPTS_MAX: usize = 3;

/// Why a request got no response. No variant contains a URL's user, password or query.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The URL or a header is invalid.
    #[error("the request cannot be made: {0}")]
    InvalidRequest(hyper::http::Error),
    /// The connection failed, or the response is malformed or too large.
    #[error("{url}: {cause}")]
    Transport { url: String, cause: String },
    /// The whole response did not arrive in time.
    #[error("{url}: no answer within {} ms", .timeout.as_millis())]
    Timeout { url: String, timeout: Duration },
}

/// An HTTP and HTTPS client. Clones share one pool of connections.
#[derive(Clone)]
pub struct Client {
    pool: hyper_util::client::legacy::Client<Connector, Full<Bytes>>,
    request_timeout: Duration,
}

impl Client {
    /// Creates a client. `timeout` limits a whole request, and `connect_timeout` the opening of its
    /// TCP connection.
    ///
    /// # Errors
    ///
    /// Fails if the certificate or key files that `tls` names cannot be read.
    pub fn new(
        tls: &Settings,
        tls_handshake_timeout: Duration,
        connect_timeout: Duration,
    ) -> anyhow::Result<Self> {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(connect_timeout));
        let connector = Connector {
            tcp,
            tls: Credentials::load_for_client(tls.clone())?,
            tls_handshake_timeout,
        };
        let mut builder = hyper_util::client::legacy::Client::builder(TokioExecutor::new());
        Ok(Self {
            pool: builder.pool_timer(TokioTimer::new()).build(connector),
            request_timeout: tls_handshake_timeout,
        })
    }

    /// Sends a GET request to `url`, with `query` added to the URL's own parameters. Returns the
    /// response's status and body.
    pub async fn get(&self, url: &str, query: &[(&str, &str)]) -> Result<(u16, Bytes), Error> {
        let head = Request::get(append_query(url, query));
        self.send(head, String::new()).await
    }

    /// Posts a URL-encoded form, with an `Origin` header if `origin` is given. Returns the
    /// response's status and body.
    pub async fn post(
        &self,
        url: &str,
        origin: Option<&str>,
        form: &[(&str, &str)],
    ) -> Result<(u16, Bytes), Error> {
        let mut head =
            Request::post(url).header("content-type", "application/x-www-form-urlencoded");
        if let Some(origin) = origin {
            head = head.header("origin", origin);
        }
        self.send(head, url_encode(form)).await
    }

    /// Sends a request, and returns the response's status and body. A `user:password@` in the URL
    /// is sent as basic authentication.
    pub async fn send(
        &self,
        head: hyper::http::request::Builder,
        body: String,
    ) -> Result<(u16, Bytes), Error> {
        let mut head = head.header("user-agent", concat!("Warren/", env!("CARGO_PKG_VERSION")));
        if let Some(authorization) = head.uri_ref().and_then(basic_authorization) {
            head = head.header("authorization", authorization);
        }
        let request = head.body(Full::from(body)).map_err(Error::InvalidRequest)?;

        match tokio::time::timeout(self.request_timeout, self.send_with_retries(&request)).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => Err(Error::Transport {
                url: redact_url(request.uri()),
                cause: error.root_cause().to_string(),
            }),
            Err(_) => Err(Error::Timeout {
                url: redact_url(request.uri()),
                timeout: self.request_timeout,
            }),
        }
    }

    /// Sends the request and reads the response. A request that fails on an open connection is
    /// repeated; a failure to connect is final.
    async fn send_with_retries(
        &self,
        request: &Request<Full<Bytes>>,
    ) -> anyhow::Result<(u16, Bytes)> {
        let mut attempts = 1;
        let (head, body) = loop {
            match self.pool.request(request.clone()).await {
                Err(error) if !error.is_connect() && attempts < ATTEMPTS_MAX => attempts += 1,
                outcome => break outcome?.into_parts(),
            }
        };
        let body = Limited::new(body, BODY_BYTES_MAX)
            .collect()
            .await
            .map_err(anyhow::Error::from_boxed)?;
        Ok((head.status.as_u16(), body.to_bytes()))
    }
}

/// The `Authorization` header for the `user:password@` in a URL, if the URL has one.
fn basic_authorization(uri: &Uri) -> Option<String> {
    let (user_info, _host) = uri.authority()?.as_str().rsplit_once('@')?;
    let decoded: Vec<u8> = percent_decode_str(user_info).collect();
    Some(format!("Basic {}", BASE64_STANDARD.encode(decoded)))
}

fn url_encode(pairs: &[(&str, &str)]) -> String {
    form_urlencoded::Serializer::new(String::new())
        .extend_pairs(pairs)
        .finish()
}

/// Appends the parameters in `query` to a URL, which may have parameters already.
pub fn append_query(url: &str, query: &[(&str, &str)]) -> String {
    if query.is_empty() {
        return url.to_owned();
    }
    let separator = if url.contains('?') { '&' } else { '?' };
    format!("{url}{separator}{}", url_encode(query))
}

/// Formats a URL for errors and traces: without its user and its query, which may hold secrets.
pub(crate) fn redact_url(uri: &Uri) -> String {
    let address = uri
        .authority()
        .and_then(|authority| authority.as_str().rsplit('@').next())
        .unwrap_or_default();
    format!(
        "{}://{address}{}",
        uri.scheme_str().unwrap_or_default(),
        uri.path()
    )
}

/// Opens the pool's connections: plain TCP for `http` URLs, and TLS for all others.
#[derive(Clone)]
struct Connector {
    tcp: HttpConnector,
    tls: Credentials,
    /// The limit for a TLS handshake, which the pool may continue after its request has ended.
    tls_handshake_timeout: Duration,
}

impl tower::Service<Uri> for Connector {
    type Response = Socket;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Socket>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let Self {
            mut tcp,
            tls,
            tls_handshake_timeout,
        } = self.clone();
        Box::pin(async move {
            let socket = tcp.call(uri.clone()).await.map_err(io::Error::other)?;
            if uri.scheme_str() == Some("http") {
                return Ok(Socket(Box::pin(socket)));
            }

            crate::reload_certificates(&tls).await;
            // A URL writes an IPv6 address in brackets, which are no part of the TLS server name.
            let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
            let handshake = tls.connect(host, socket.into_inner());
            let stream = tokio::time::timeout(tls_handshake_timeout, handshake).await??;
            Ok(Socket(Box::pin(TokioIo::new(stream))))
        })
    }
}

/// Joins the traits that a [`Socket`] needs, so that they fit into one trait object.
trait Stream: Read + Write + Send {}

impl<T: Read + Write + Send> Stream for T {}

/// A connection with or without TLS.
struct Socket(Pin<Box<dyn Stream>>);

impl Connection for Socket {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl Read for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        self.0.as_mut().poll_read(cx, buffer)
    }
}

impl Write for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.0.as_mut().poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.as_mut().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.as_mut().poll_shutdown(cx)
    }
}
