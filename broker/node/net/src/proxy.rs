//! The PROXY protocol, versions 1 and 2: a header with which a proxy announces its client's
//! address.
//!
//! The format is that of HAProxy's `proxy-protocol.txt`. The header comes before everything else,
//! also before TLS.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::time::timeout;

/// The first bytes of a header of version 1, which is a line of text.
const V1_PREFIX: &[u8; 6] = b"PROXY ";
const V1_HEADER_LEN_MAX: usize = 107;

/// The first bytes of a header of version 2, which is binary.
const V2_SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
/// The size of a binary header's fixed part: signature, command, transport, and length.
const V2_FIXED_HEADER_LEN: usize = 16;
/// Version 2 with the command LOCAL: the proxy has connected for itself.
const COMMAND_LOCAL: u8 = 0x20;
/// Version 2 with the command PROXY: the proxy has connected for a client.
const COMMAND_PROXY: u8 = 0x21;
const TCP_OVER_IPV4: u8 = 0x11;
const TCP_OVER_IPV6: u8 = 0x21;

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
        let mut line = Vec::new();
        while !line.ends_with(b"\r\n") && V1_PREFIX.len() + line.len() < V1_HEADER_LEN_MAX {
            line.push(stream.read_u8().await?);
        }
        return parse_v1_header(&line)
            .ok_or_else(|| invalid_data("its PROXY header of version 1 is malformed"));
    }
    if !fixed.starts_with(&V2_SIGNATURE[..V1_PREFIX.len()]) {
        return Err(invalid_data("it does not begin with a PROXY header"));
    }

    stream.read_exact(&mut fixed[V1_PREFIX.len()..]).await?;
    let [.., len_high, len_low] = fixed;
    let mut addresses = vec![0; usize::from(u16::from_be_bytes([len_high, len_low]))];
    stream.read_exact(&mut addresses).await?;
    parse_v2_header(&fixed, &addresses)
        .ok_or_else(|| invalid_data("its PROXY header of version 2 is malformed"))
}

fn invalid_data(text: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, text)
}

/// Parses what follows `PROXY ` in a header of version 1. `None` if it is malformed.
fn parse_v1_header(line: &[u8]) -> Option<Header> {
    let line = std::str::from_utf8(line).ok()?.strip_suffix("\r\n")?;
    let words: Vec<&str> = line.split(' ').collect();
    match words[..] {
        ["UNKNOWN", ..] => Some(Header::WithoutAddresses),
        ["TCP4" | "TCP6", from_ip, to_ip, from_port, to_port] => {
            let from = SocketAddr::new(from_ip.parse().ok()?, from_port.parse().ok()?);
            let to = SocketAddr::new(to_ip.parse().ok()?, to_port.parse().ok()?);
            Some(Header::Forwarded((from, to)))
        }
        _ => None,
    }
}

/// Parses a header of version 2 from its fixed part and the bytes after it. `None` if it is
/// malformed.
fn parse_v2_header(fixed: &[u8; V2_FIXED_HEADER_LEN], addresses: &[u8]) -> Option<Header> {
    if !fixed.starts_with(V2_SIGNATURE) {
        return None;
    }
    let [.., command, transport, _len_high, _len_low] = *fixed;
    match (command, transport) {
        (COMMAND_PROXY, TCP_OVER_IPV4) => parse_addresses::<4>(addresses).map(Header::Forwarded),
        (COMMAND_PROXY, TCP_OVER_IPV6) => parse_addresses::<16>(addresses).map(Header::Forwarded),
        (COMMAND_LOCAL | COMMAND_PROXY, _) => Some(Header::WithoutAddresses),
        _ => None,
    }
}

/// Reads two IP addresses of `N` bytes and two ports. Ignores the optional fields after them.
fn parse_addresses<const N: usize>(bytes: &[u8]) -> Option<ConnectionAddresses>
where
    IpAddr: From<[u8; N]>,
{
    let (from_ip, bytes) = bytes.split_first_chunk::<N>()?;
    let (to_ip, bytes) = bytes.split_first_chunk::<N>()?;
    let (from_port, bytes) = bytes.split_first_chunk()?;
    let to_port = bytes.first_chunk()?;

    let from = SocketAddr::new((*from_ip).into(), u16::from_be_bytes(*from_port));
    let to = SocketAddr::new((*to_ip).into(), u16::from_be_bytes(*to_port));
    Some((from, to))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn headers_are_read_exactly() {
        let binary = |rest: &[u8]| [V2_SIGNATURE, rest].concat();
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
