//! Mutual TLS for peer links: both ends present a certificate from the cluster's CA.
//!
//! TLS does not replace the cluster secret: the handshake in `handshake.rs` still follows.

use std::io;

use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint, Error, Uri};

use crate::tls::{self, Credentials};

/// Opens a TLS connection to a node, and verifies its certificate.
pub(super) async fn connect(
    endpoint: &Endpoint,
    credentials: Credentials,
) -> Result<Channel, Error> {
    endpoint
        .connect_with_connector(tower::service_fn(move |uri| dial(credentials.clone(), uri)))
        .await
}

async fn dial(credentials: Credentials, uri: Uri) -> io::Result<TokioIo<tls::Stream<TcpStream>>> {
    let invalid = |text: &'static str| io::Error::new(io::ErrorKind::InvalidInput, text);
    // The brackets around an IPv6 address are URI syntax, not part of the host.
    let host = uri
        .host()
        .ok_or_else(|| invalid("an address without a host"))?;
    let host = host
        .trim_start_matches('[')
        .trim_end_matches(']')
        .to_owned();
    let port = uri
        .port_u16()
        .ok_or_else(|| invalid("an address without a port"))?;
    let stream = TcpStream::connect((host.as_str(), port)).await?;
    stream.set_nodelay(true)?;
    Ok(TokioIo::new(credentials.connect(&host, stream).await?))
}
