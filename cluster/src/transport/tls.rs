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
    let connector = tower::service_fn(move |uri| open_tls_stream(credentials.clone(), uri));
    endpoint.connect_with_connector(connector).await
}

/// Opens a TCP connection to the host and port in `uri`, and performs the client's TLS handshake.
async fn open_tls_stream(
    credentials: Credentials,
    uri: Uri,
) -> io::Result<TokioIo<tls::Stream<TcpStream>>> {
    let Some(host) = uri.host() else {
        return Err(invalid_address("an address without a host"));
    };
    // The brackets around an IPv6 address are URI syntax, not part of the host.
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let Some(port) = uri.port_u16() else {
        return Err(invalid_address("an address without a port"));
    };

    let socket = TcpStream::connect((host, port)).await?;
    socket.set_nodelay(true)?;
    let stream = credentials.connect(host, socket).await?;
    Ok(TokioIo::new(stream))
}

fn invalid_address(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, reason)
}
