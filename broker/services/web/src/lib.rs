//! The broker's HTTP and HTTPS client: hyper-util's connection pool over OpenSSL.
//!
//! It follows no redirects, uses no proxy, and limits the duration of a request and the size of a
//! response. Its errors contain no part of a URL that may be secret.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, USER_AGENT};
use hyper::http::request::Builder;
pub use hyper::{Method, Request, Uri};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use percent_encoding::percent_decode_str;
use warren_cluster::tls::Credentials;

use self::connector::Connector;
pub use self::connector::reload_certificates;

mod connector;

/// The maximum number of attempts at a request that may be repeated.
const ATTEMPTS_MAX: usize = 3;

/// An HTTP and HTTPS client. Clones share one pool of connections.
#[derive(Clone)]
pub struct Client {
    pool: hyper_util::client::legacy::Client<Connector, Full<Bytes>>,
    limits: Limits,
}

/// The limits for each request of a [`Client`].
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The time for opening a TCP connection.
    pub connect_timeout: Duration,
    /// The time for a whole request, from connecting to the end of the response.
    pub request_timeout: Duration,
    pub response_bytes_max: usize,
}

/// Whether a request is sent again if its connection fails before the response begins. That happens
/// if the server closes a pooled connection just as it is reused, but also if the server has acted
/// on the request and then failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// The request is idempotent.
    Allowed,
    /// The server must not get the request twice, such as one that redeems an OAuth 2 code.
    Never,
}

/// A response with its whole body.
#[derive(Debug)]
pub struct Response {
    pub status: u16,
    pub body: Bytes,
}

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

impl Client {
    /// Creates a client. Without `tls`, it can request only `http` URLs.
    pub fn new(tls: Option<Credentials>, limits: Limits) -> Self {
        let pool = hyper_util::client::legacy::Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .build(Connector::new(tls, &limits));
        Self { pool, limits }
    }

    /// Sends a GET request to `url`, with `query` added to the URL's own parameters.
    pub async fn get(&self, url: &str, query: &[(&str, &str)]) -> Result<Response, Error> {
        let head = Request::get(append_query(url, query));
        self.send(head, String::new(), Retry::Allowed).await
    }

    /// Sends a request whose body is a URL-encoded form.
    pub async fn send_form(
        &self,
        head: Builder,
        form: &[(&str, &str)],
        retry: Retry,
    ) -> Result<Response, Error> {
        let head = head.header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        self.send(head, url_encode(form), retry).await
    }

    /// Sends a request. A `user:password@` in the URL is sent as basic authentication.
    pub async fn send(&self, head: Builder, body: String, retry: Retry) -> Result<Response, Error> {
        let mut head = head.header(USER_AGENT, concat!("Warren/", env!("CARGO_PKG_VERSION")));
        if let Some(authorization) = head.uri_ref().and_then(basic_authorization) {
            head = head.header(AUTHORIZATION, authorization);
        }
        let request = head.body(Full::from(body)).map_err(Error::InvalidRequest)?;

        let timeout = self.limits.request_timeout;
        match tokio::time::timeout(timeout, self.exchange(&request, retry)).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => Err(Error::Transport {
                url: redact_url(request.uri()),
                cause: error.root_cause().to_string(),
            }),
            Err(_) => Err(Error::Timeout {
                url: redact_url(request.uri()),
                timeout,
            }),
        }
    }

    /// Sends the request and reads the response. A failure to connect is final.
    async fn exchange(
        &self,
        request: &Request<Full<Bytes>>,
        retry: Retry,
    ) -> anyhow::Result<Response> {
        let mut retries_left = match retry {
            Retry::Allowed => ATTEMPTS_MAX - 1,
            Retry::Never => 0,
        };
        let response = loop {
            match self.pool.request(request.clone()).await {
                Err(error) if !error.is_connect() && retries_left > 0 => retries_left -= 1,
                outcome => break outcome?,
            }
        };

        let status = response.status().as_u16();
        let body = Limited::new(response.into_body(), self.limits.response_bytes_max);
        let body = body.collect().await.map_err(anyhow::Error::from_boxed)?;
        Ok(Response {
            status,
            body: body.to_bytes(),
        })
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
pub fn redact_url(uri: &Uri) -> String {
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;

    /// Counts how often one request reaches a server that hangs up instead of answering.
    async fn arrivals_of(retry: Retry) -> usize {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let arrivals = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&arrivals);
        tokio::spawn(async move {
            while let Ok((mut socket, _)) = listener.accept().await {
                if socket.read_u8().await.is_ok() {
                    counter.fetch_add(1, Ordering::SeqCst);
                }
            }
        });

        let limits = Limits {
            connect_timeout: Duration::from_secs(30),
            request_timeout: Duration::from_secs(30),
            response_bytes_max: 0,
        };
        let client = Client::new(None, limits);
        let head = Request::post(format!("http://{address}/token"));
        let outcome = client.send_form(head, &[("code", "1")], retry).await;
        assert!(matches!(outcome, Err(Error::Transport { .. })));
        arrivals.load(Ordering::SeqCst)
    }

    #[tokio::test]
    async fn only_an_idempotent_request_is_repeated() {
        assert_eq!(arrivals_of(Retry::Never).await, 1);
        assert_eq!(arrivals_of(Retry::Allowed).await, ATTEMPTS_MAX);
    }
}
