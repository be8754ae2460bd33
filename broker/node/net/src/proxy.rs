//! The PROXY protocol, versions 1 and 2: a header with which a proxy announces its client's
//! address.
//!
//! The format is that of HAProxy's `proxy-protocol.txt`. The header comes before everything else,
//! also before TLS. This module finds the end of the header, and the crate `ppp` parses it.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use ppp::{v1, v2};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::time::timeout;

/// The first bytes of a header of version 1, which is a line of text.
const V1_PREFIX: &[u8; 6] = b"PROXY ";
/// The first bytes of a header of version 1 whose further text the receiver must ignore.
const V1_UNKNOWN_PREFIX: &[u8] = b"PROXY UNKNOWN ";
const V1_HEADER_LEN_MAX: usize = 107;

/// The size of a binary header's fixed part: signature, command, transport, and length.
const V2_FIXED_HEADER_LEN: usize = 16;
/// Version 2 with the command LOCAL: the proxy has connected for itself.
const COMMAND_LOCAL: u8 = 0x20;

/// How long to wait for the PROXY header. A proxy sends it as soon as it has connected.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// The client's address, and the address to which it has connected.
pub type ConnectionAddresses = (SocketAddr, SocketAddr);

/// What a valid header says about the connection.
enum Header {
    /// The proxy forwards a client with these addresses.
    Forwarded(ConnectionAddresses),
    /// The proxy has connected for itself, or does not know its client's addresses.
    WithoutAddresses,
}

impl Header {
    fn from_ipv4(addresses: v1::IPv4) -> Self {
        let source = SocketAddr::from((addresses.source_address, addresses.source_port));
        let destination =
            SocketAddr::from((addresses.destination_address, addresses.destination_port));
        Self::Forwarded((source, destination))
    }

    fn from_ipv6(addresses: v1::IPv6) -> Self {
        let source = SocketAddr::from((addresses.source_address, addresses.source_port));
        let destination =
            SocketAddr::from((addresses.destination_address, addresses.destination_port));
        Self::Forwarded((source, destination))
    }
}

/// Reads the PROXY header from `stream`, and not a byte more. Returns the addresses that the header
/// announces, or `socket_addresses` if it announces none. Returns `None` if there is no valid
/// header. An invalid header is logged as a warning, but a connection that just ends or times out,
/// such as a health check, is not.
pub async fn read_client_addresses(
    stream: &mut (impl AsyncRead + Unpin),
    socket_addresses: ConnectionAddresses,
) -> Option<ConnectionAddresses> {
    let (peer, _) = socket_addresses;
    let result = match timeout(HEADER_TIMEOUT, read_header(stream)).await {
        Ok(result) => result,
        Err(_elapsed) => Err(ErrorKind::TimedOut.into()),
    };
    match result {
        Ok(Header::Forwarded(ends)) => Some(ends),
        Ok(Header::WithoutAddresses) => Some(socket_addresses),
        Err(error) if error.kind() == ErrorKind::InvalidData => {
            tracing::warn!(%peer, %error, "a connection is refused, because proxy_protocol is set");
            None
        }
        Err(error) => {
            tracing::debug!(%peer, %error, "a connection ended before its PROXY header");
            None
        }
    }
}

/// Reads a header of either version. Fails with `InvalidData` if the bytes are not one.
async fn read_header(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Header> {
    // The first six bytes tell the versions apart.
    let mut fixed = [0; V2_FIXED_HEADER_LEN];
    stream.read_exact(&mut fixed[..V1_PREFIX.len()]).await?;

    if fixed.starts_with(V1_PREFIX) {
        let mut line = V1_PREFIX.to_vec();
        while !line.ends_with(b"\r\n") && line.len() < V1_HEADER_LEN_MAX {
            line.push(stream.read_u8().await?);
        }
        return parse_v1_header(&line)
            .ok_or_else(|| invalid_data("its PROXY header of version 1 is malformed"));
    }
    if !fixed.starts_with(&v2::PROTOCOL_PREFIX[..V1_PREFIX.len()]) {
        return Err(invalid_data("it does not begin with a PROXY header"));
    }

    stream.read_exact(&mut fixed[V1_PREFIX.len()..]).await?;
    let [.., len_high, len_low] = fixed;
    let mut header = fixed.to_vec();
    header.resize(
        V2_FIXED_HEADER_LEN + usize::from(u16::from_be_bytes([len_high, len_low])),
        0,
    );
    stream
        .read_exact(&mut header[V2_FIXED_HEADER_LEN..])
        .await?;
    parse_v2_header(&header)
        .ok_or_else(|| invalid_data("its PROXY header of version 2 is malformed"))
}

fn invalid_data(text: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, text)
}

/// Parses a whole header of version 1. `None` if it is malformed.
fn parse_v1_header(line: &[u8]) -> Option<Header> {
    if !line.ends_with(b"\r\n") {
        return None;
    }
    // `ppp` refuses more than four words after `UNKNOWN`.
    if line.starts_with(V1_UNKNOWN_PREFIX) {
        return Some(Header::WithoutAddresses);
    }

    // Pass bytes: the parser for `&str` panics if a multi-byte character follows a carriage return.
    let header = v1::Header::try_from(line).ok()?;
    // `ppp` stops one byte after the first carriage return, even if the line goes on.
    if header.header.len() != line.len() {
        return None;
    }
    Some(match header.addresses {
        v1::Addresses::Tcp4(addresses) => Header::from_ipv4(addresses),
        v1::Addresses::Tcp6(addresses) => Header::from_ipv6(addresses),
        v1::Addresses::Unknown => Header::WithoutAddresses,
    })
}

/// Parses a whole header of version 2. `None` if it is malformed.
fn parse_v2_header(bytes: &[u8]) -> Option<Header> {
    // With LOCAL, the receiver must ignore the transport and the addresses, but `ppp` checks them.
    if bytes
        .strip_prefix(v2::PROTOCOL_PREFIX)?
        .starts_with(&[COMMAND_LOCAL])
    {
        return Some(Header::WithoutAddresses);
    }

    let header = v2::Header::try_from(bytes).ok()?;
    Some(match (header.protocol, header.addresses) {
        (v2::Protocol::Stream, v2::Addresses::IPv4(addresses)) => Header::from_ipv4(addresses),
        (v2::Protocol::Stream, v2::Addresses::IPv6(addresses)) => Header::from_ipv6(addresses),
        _ => Header::WithoutAddresses,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn headers_are_read_exactly() {
        let binary = |rest: &[u8]| [v2::PROTOCOL_PREFIX, rest].concat();
        let localhost = std::net::Ipv6Addr::LOCALHOST.octets();
        let own: SocketAddr = "10.0.0.1:9".parse().expect("an address");
        for (header, expected) in [
            (
                b"PROXY TCP4 192.0.2.1 192.0.2.9 4 5672\r\n".to_vec(),
                Some("192.0.2.1:4"),
            ),
            (
                b"PROXY TCP6 2001:db8::1 ::1 4 5672\r\n".to_vec(),
                Some("[2001:db8::1]:4"),
            ),
            (b"PROXY UNKNOWN\r\n".to_vec(), Some("10.0.0.1:9")),
            (
                b"PROXY TCP4 192.0.2.1 192.0.2.9 65536 5672\r\n".to_vec(),
                None,
            ),
            ([V1_PREFIX, &[b'x'; 200][..]].concat(), None),
            (b"PROXY UNKNOWN a b c d e\r\n".to_vec(), Some("10.0.0.1:9")),
            (b"PROXY UNKNOWN\r\xc3\xa4\r\n".to_vec(), None),
            (b"PROXY TCP4 ::1 ::1 4 5672\r\n".to_vec(), None),
            (binary(b"\x20\x11\0\0"), Some("10.0.0.1:9")),
            (b"AMQP\0\0\x09\x01".to_vec(), None),
            (
                binary(b"\x21\x11\0\x0f\xc0\0\x02\x02\xc0\0\x02\x09\0\x04\0\x05\x04\0\0"),
                Some("192.0.2.2:4"),
            ),
            (
                binary(
                    &[
                        b"\x21\x21\0\x24",
                        &localhost[..],
                        &localhost,
                        b"\0\x04\0\x05",
                    ]
                    .concat(),
                ),
                Some("[::1]:4"),
            ),
            (binary(b"\x20\0\0\0"), Some("10.0.0.1:9")),
            (binary(b"\x21\x11\0\x02ab"), None),
            (binary(b"\x31\x11\0\0"), None),
        ] {
            let bytes = [&header, &b"next"[..]].concat();
            let mut rest = &bytes[..];
            let peer = read_client_addresses(&mut rest, (own, own))
                .await
                .map(|(peer, _)| peer.to_string());
            assert_eq!(peer.as_deref(), expected, "{header:?}");
            assert!(peer.is_none() || rest == b"next", "{header:?}");
        }
    }
}
