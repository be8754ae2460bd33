//! A client for HTTP and HTTPS that keeps its connections, follows no redirect, and bounds time and
//! size.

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

/// The key sets of large providers have some tens of KiB.
const BODY_BYTES_MAX: usize = 1 << 20;

/// How often a request is sent if the server closes a kept connection just as it is used.
const ATTEMPTS_MAX: usize = 3;

/// Clones share their connections.
#[derive(Clone)]
pub struct Client {
    pool: hyper_util::client::legacy::Client<Connector, Full<Bytes>>,
    timeout: Duration,
}

impl Client {
    /// `timeout` is for a whole request, and `connect_timeout` for its TCP connection. Reads the
    /// files that `tls` names.
    pub fn new(
        tls: &Settings,
        timeout: Duration,
        connect_timeout: Duration,
    ) -> anyhow::Result<Self> {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(connect_timeout));
        let connector = Connector {
            tcp,
            tls: Credentials::read_for_client(tls.clone())?,
            timeout,
        };
        let mut builder = hyper_util::client::legacy::Client::builder(TokioExecutor::new());
        Ok(Self {
            pool: builder.pool_timer(TokioTimer::new()).build(connector),
            timeout,
        })
    }

    /// Adds `query` to that of the URL. Returns the status and the body. An error never has the
    /// query.
    pub async fn get(&self, url: &str, query: &[(&str, &str)]) -> Result<(u16, Bytes), String> {
        self.send(Request::get(with_query(url, query)), String::new())
            .await
    }

    /// Sends a form, in the name of a page at `origin` if one is given. The result is as for
    /// [`Client::get`].
    pub async fn post(
        &self,
        url: &str,
        origin: Option<&str>,
        form: &[(&str, &str)],
    ) -> Result<(u16, Bytes), String> {
        let head = Request::post(url).header("content-type", "application/x-www-form-urlencoded");
        self.send(
            origin
                .into_iter()
                .fold(head, |head, origin| head.header("origin", origin)),
            encode(form),
        )
        .await
    }

    /// Sends any request. The result is as for [`Client::get`].
    pub async fn send(
        &self,
        head: hyper::http::request::Builder,
        body: String,
    ) -> Result<(u16, Bytes), String> {
        let mut head = head.header("user-agent", concat!("Warren/", env!("CARGO_PKG_VERSION")));
        if let Some((login, _)) = head
            .uri_ref()
            .and_then(|uri| uri.authority()?.as_str().rsplit_once('@'))
        {
            let login = BASE64_STANDARD.encode(Vec::from_iter(percent_decode_str(login)));
            head = head.header("authorization", format!("Basic {login}"));
        }
        let request = head
            .body(Full::from(body))
            .map_err(|error| format!("the request cannot be made: {error}"))?;
        let failure = match tokio::time::timeout(self.timeout, self.exchange(&request)).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(error)) => error.root_cause().to_string(),
            Err(_) => format!("no answer within {} ms", self.timeout.as_millis()),
        };
        Err(format!("{}: {failure}", shown(request.uri())))
    }

    async fn exchange(&self, request: &Request<Full<Bytes>>) -> anyhow::Result<(u16, Bytes)> {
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

fn encode(pairs: &[(&str, &str)]) -> String {
    form_urlencoded::Serializer::new(String::new())
        .extend_pairs(pairs)
        .finish()
}

/// The URL with these further parameters.
pub fn with_query(url: &str, query: &[(&str, &str)]) -> String {
    match query {
        [] => url.to_owned(),
        _ => format!(
            "{url}{}{}",
            if url.contains('?') { '&' } else { '?' },
            encode(query)
        ),
    }
}

/// The URL without its user and its query, which may have secrets.
pub(crate) fn shown(uri: &Uri) -> String {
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

#[derive(Clone)]
struct Connector {
    tcp: HttpConnector,
    tls: Credentials,
    /// The pool may go on with a handshake after its request has ended.
    timeout: Duration,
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
            timeout,
        } = self.clone();
        Box::pin(async move {
            let socket = tcp.call(uri.clone()).await.map_err(io::Error::other)?;
            if uri.scheme_str() == Some("http") {
                return Ok(Socket(Box::pin(socket)));
            }
            crate::reload(&tls).await;
            let handshake = tls.connect(
                uri.host().unwrap_or_default().trim_matches(['[', ']']),
                socket.into_inner(),
            );
            Ok(Socket(Box::pin(TokioIo::new(
                tokio::time::timeout(timeout, handshake).await??,
            ))))
        })
    }
}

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
