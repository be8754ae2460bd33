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

const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
const LINE_START: &[u8; 6] = b"PROXY ";
const LINE_LEN_MAX: usize = 107;
/// A proxy sends the header as soon as it has connected.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The client's address, and the address to which it has connected.
pub type Ends = (SocketAddr, SocketAddr);

/// Reads the header, and no byte more. Returns the ends that it announces, or those of the socket
/// if the proxy has made the connection for itself. Returns `None` if there is no valid header;
/// that is logged, except for a health check that only connects.
pub async fn accept(stream: &mut (impl AsyncRead + Unpin), socket: Ends) -> Option<Ends> {
    let read = timeout(TIMEOUT, read_header(stream)).await;
    match read.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into())) {
        Ok(announced) => return Some(announced.unwrap_or(socket)),
        Err(error) if error.kind() == ErrorKind::InvalidData => {
            tracing::warn!(peer = %socket.0, %error, "a connection is refused, because proxy_protocol is set");
        }
        Err(error) => {
            tracing::debug!(peer = %socket.0, %error, "a connection ended before its PROXY header")
        }
    }
    None
}

async fn read_header(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Ends>> {
    let mut head = [0; 16];
    stream.read_exact(&mut head[..LINE_START.len()]).await?;
    if head.starts_with(LINE_START) {
        let mut line = Vec::new();
        while !line.ends_with(b"\r\n") && LINE_START.len() + line.len() < LINE_LEN_MAX {
            line.push(stream.read_u8().await?);
        }
        return parse_line(&line)
            .ok_or_else(|| invalid("its PROXY header of version 1 is malformed"));
    }
    if !head.starts_with(&SIGNATURE[..LINE_START.len()]) {
        return Err(invalid("it does not begin with a PROXY header"));
    }
    stream.read_exact(&mut head[LINE_START.len()..]).await?;
    let mut rest = vec![0; usize::from(u16::from_be_bytes([head[14], head[15]]))];
    stream.read_exact(&mut rest).await?;
    parse_binary(&head, &rest).ok_or_else(|| invalid("its PROXY header of version 2 is malformed"))
}

fn invalid(text: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, text)
}

fn parse_line(line: &[u8]) -> Option<Option<Ends>> {
    let line = std::str::from_utf8(line).ok()?.strip_suffix("\r\n")?;
    let end = |ip: &str, port: &str| Some(SocketAddr::new(ip.parse().ok()?, port.parse().ok()?));
    match line.split(' ').collect::<Vec<_>>()[..] {
        ["UNKNOWN", ..] => Some(None),
        ["TCP4" | "TCP6", from, to, from_port, to_port] => {
            Some(Some((end(from, from_port)?, end(to, to_port)?)))
        }
        _ => None,
    }
}

fn parse_binary(head: &[u8; 16], rest: &[u8]) -> Option<Option<Ends>> {
    // The version and the command, then the address family and the transport.
    match (head.starts_with(SIGNATURE), head[12], head[13]) {
        (true, 0x21, 0x11) => ends::<4>(rest).map(Some),
        (true, 0x21, 0x21) => ends::<16>(rest).map(Some),
        (true, 0x20 | 0x21, _) => Some(None),
        _ => None,
    }
}

/// Reads two addresses of `N` bytes and two ports. Ignores the optional fields after them.
fn ends<const N: usize>(bytes: &[u8]) -> Option<Ends>
where
    IpAddr: From<[u8; N]>,
{
    let (from, rest) = bytes.split_first_chunk::<N>()?;
    let (to, rest) = rest.split_first_chunk::<N>()?;
    let (from_port, rest) = rest.split_first_chunk()?;
    let end =
        |ip: &[u8; N], port: &[u8; 2]| SocketAddr::new((*ip).into(), u16::from_be_bytes(*port));
    Some((end(from, from_port), end(to, rest.first_chunk()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn headers_are_read_exactly() {
        let binary = |rest: &[u8]| [SIGNATURE, rest].concat();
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
            ([LINE_START, &[b'x'; 200][..]].concat(), None),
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
            let peer = accept(&mut rest, (own, own))
                .await
                .map(|(peer, _)| peer.to_string());
            assert_eq!(peer.as_deref(), expected, "{header:?}");
            assert!(peer.is_none() || rest == b"next", "{header:?}");
        }
    }
}
