//! TLS for a client's socket.
//!
//! Replaces the socket's own read and write, and never blocks. Received records are decrypted into the connection's
//! input. The output is encrypted in parts: the next part only when the operating system has accepted the previous one.

use std::cell::RefCell;
use std::io::{self, BufRead as _, IoSlice, Write};
use std::sync::Arc;

use bytes::BytesMut;
use rustls::{CipherSuite, ProtocolVersion, ServerConfig, ServerConnection};
use tokio::net::TcpStream;
use warren_core::output::Output;

use crate::session::Certificate;
use crate::session::describe::TlsInfo;

/// Size of one read from the socket, enough for several TLS records.
const READ_LEN: usize = 64 << 10;
/// Maximum number of output slices that are encrypted together.
const SLICES: usize = 64;
/// Maximum number of consecutive reads that yield no data for the connection. A handshake needs two or three.
const EMPTY_READS_MAX: usize = 8;

thread_local! {
    /// Buffer for encrypted input. Shared by all connections of a thread, since it is only used during one read.
    static ENCRYPTED: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_LEN]);
}

/// The TLS state of one client socket.
pub(super) struct Tls {
    session: ServerConnection,
    /// Number of plaintext bytes at the start of the output whose ciphertext is not yet fully written to the socket.
    encrypted_len: usize,
    /// The client has closed its side.
    is_closed: bool,
    /// [`Tls::take_info`] has returned the result of the handshake.
    has_reported: bool,
}

impl Tls {
    pub(super) fn new(config: Arc<ServerConfig>) -> Result<Self, rustls::Error> {
        Ok(Self { session: ServerConnection::new(config)?, encrypted_len: 0, is_closed: false, has_reported: false })
    }

    /// Reads and decrypts input. Like a read from the socket, it returns 0 at the end and fails with `WouldBlock` if
    /// there is no input.
    pub(super) fn read(&mut self, socket: &TcpStream, input: &mut BytesMut) -> io::Result<usize> {
        for _ in 0..EMPTY_READS_MAX {
            if self.is_closed {
                return Ok(0);
            }
            let decrypted = ENCRYPTED.with_borrow_mut(|encrypted| {
                let read = socket.try_read(encrypted)?;
                self.is_closed = read == 0;
                self.decrypt(&encrypted[..read], input)
            })?;
            if decrypted > 0 {
                return Ok(decrypted);
            }
        }
        // The socket may have more input, which is read in the next turn.
        Err(io::ErrorKind::WouldBlock.into())
    }

    fn decrypt(&mut self, mut encrypted: &[u8], input: &mut BytesMut) -> io::Result<usize> {
        let before = input.len();
        while !encrypted.is_empty() && self.session.read_tls(&mut encrypted)? > 0 {
            let state = self.session.process_new_packets();
            let state = state.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
            self.is_closed |= state.peer_has_closed();
            let mut left = state.plaintext_bytes_to_read();
            let mut reader = self.session.reader();
            while left > 0 {
                let piece = reader.fill_buf()?;
                let len = piece.len();
                input.extend_from_slice(piece);
                reader.consume(len);
                left = left.saturating_sub(len);
            }
        }
        Ok(input.len() - before)
    }

    /// Encrypts the next part of the output and writes it. Returns the number of output bytes that the operating system
    /// has accepted; 0 if there is nothing to write.
    pub(super) fn write(&mut self, socket: &TcpStream, output: &Output) -> io::Result<usize> {
        if self.encrypted_len == 0 && !self.session.is_handshaking() {
            let mut slices = [IoSlice::new(&[]); SLICES];
            let count = output.chunks(&mut slices);
            if count > 0 {
                self.encrypted_len = self.session.writer().write_vectored(&slices[..count])?;
            }
        }
        self.flush(socket)?;
        Ok(std::mem::take(&mut self.encrypted_len))
    }

    fn flush(&mut self, socket: &TcpStream) -> io::Result<()> {
        while self.session.wants_write() {
            if self.session.write_tls(&mut Writer(socket))? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        Ok(())
    }

    /// Closes this side of the TLS session, if the socket accepts the message without blocking.
    pub(super) fn close(&mut self, socket: &TcpStream) {
        self.session.send_close_notify();
        // A failed write is ignored: a client that no longer reads does not get the TLS close notification.
        let _unsent = self.flush(socket);
    }

    /// The result of the handshake. Returned once, after the handshake is complete.
    pub(super) fn take_info(&mut self) -> Option<TlsInfo> {
        if self.has_reported || self.session.is_handshaking() {
            return None;
        }
        self.has_reported = true;
        let suite = self.session.negotiated_cipher_suite().map(|suite| suite.suite());
        let (key_exchange, cipher) = suite.map_or(("", ""), names);
        Some(TlsInfo {
            protocol: match self.session.protocol_version() {
                Some(ProtocolVersion::TLSv1_2) => "tlsv1.2",
                Some(ProtocolVersion::TLSv1_3) => "tlsv1.3",
                _ => "",
            },
            key_exchange,
            cipher,
            peer: self.session.peer_certificates().and_then(|chain| Certificate::parse(chain.first()?)),
        })
    }
}

/// Key exchange and cipher in the notation of RabbitMQ's listings.
fn names(suite: CipherSuite) -> (&'static str, &'static str) {
    match suite {
        CipherSuite::TLS13_AES_128_GCM_SHA256 => ("any", "aes_128_gcm"),
        CipherSuite::TLS13_AES_256_GCM_SHA384 => ("any", "aes_256_gcm"),
        CipherSuite::TLS13_CHACHA20_POLY1305_SHA256 => ("any", "chacha20_poly1305"),
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256 => ("ecdhe_ecdsa", "aes_128_gcm"),
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384 => ("ecdhe_ecdsa", "aes_256_gcm"),
        CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256 => ("ecdhe_ecdsa", "chacha20_poly1305"),
        CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256 => ("ecdhe_rsa", "aes_128_gcm"),
        CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384 => ("ecdhe_rsa", "aes_256_gcm"),
        CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256 => ("ecdhe_rsa", "chacha20_poly1305"),
        _ => ("", ""),
    }
}

/// Writes to the socket without blocking.
struct Writer<'a>(&'a TcpStream);

impl Write for Writer<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests;
