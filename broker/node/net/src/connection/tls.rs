//! TLS as a [`Layer`]. It must be the lowest one.
//!
//! Received records are decrypted into the connection's input. The output is encrypted in parts,
//! and the next part is encrypted only when the operating system has accepted the previous one.

use std::cell::RefCell;
use std::io::{self, IoSlice, Read, Write};
use std::ops::Range;

use bytes::{Buf as _, BytesMut};
use openssl::ssl::{ErrorCode, SslStream};
use warren_cluster::tls::{Credentials, clear_openssl_errors, to_io_error};
use warren_session::session::describe::TlsInfo;
use warren_session::session::{Certificate, Session};

use super::layer::{EMPTY_READS_MAX, Layer, LayerFactory, LayerStack};

/// Size of one read from the socket and of one part of the output, enough for several TLS records.
const CHUNK_BYTES: usize = 64 << 10;
/// Limit for ciphertext that waits for the socket. Only a client that provokes alerts and does not
/// read reaches it.
const UNSENT_LEN_MAX: usize = 4 * CHUNK_BYTES;

thread_local! {
    /// Buffer for encrypted input. Shared by all connections of a thread, since it is only used
    /// during one read.
    static ENCRYPTED: RefCell<BytesMut> = RefCell::default();
    /// Buffer for plaintext. Shared by all connections of a thread, since it is only used during
    /// one read or write.
    static PLAIN: RefCell<Vec<u8>> = RefCell::new(vec![0; CHUNK_BYTES]);
}

/// The TLS state of one client socket.
struct Tls {
    ssl_stream: SslStream<CiphertextBuffers>,
    /// The handshake is complete.
    is_established: bool,
    /// Number of plaintext bytes at the start of the output whose ciphertext is not yet fully
    /// written to the socket.
    unflushed_plaintext_len: usize,
    /// The client has closed its side, or TLS has failed.
    is_closed: bool,
    /// [`Tls::take_handshake_info`] has returned the result of the handshake.
    has_reported_handshake: bool,
}

/// Returns the factory of TLS layers for a listener with these credentials.
pub fn layer_factory(credentials: Credentials) -> LayerFactory {
    Box::new(move || Ok(Box::new(Tls::new(&credentials)?)))
}

impl Layer for Tls {
    fn read(&mut self, mut below: LayerStack<'_>, input: &mut BytesMut) -> io::Result<usize> {
        for _ in 0..EMPTY_READS_MAX {
            if self.is_closed {
                return Ok(0);
            }

            let received_len = ENCRYPTED.with_borrow_mut(|encrypted| {
                encrypted.clear();
                below.read(encrypted, CHUNK_BYTES, CHUNK_BYTES)
            })?;
            self.is_closed = received_len == 0;
            self.ssl_stream.get_mut().unread = 0..received_len;

            let decrypted_len = PLAIN.with_borrow_mut(|plain| self.decrypt(plain, input))?;
            if decrypted_len > 0 {
                return Ok(decrypted_len);
            }
        }
        // The socket may have more input, which is read after other connections have run.
        Err(io::ErrorKind::WouldBlock.into())
    }

    fn write(&mut self, below: LayerStack<'_>, output: &[IoSlice<'_>]) -> io::Result<usize> {
        if self.unflushed_plaintext_len == 0 && self.is_established && !output.is_empty() {
            self.unflushed_plaintext_len =
                PLAIN.with_borrow_mut(|plain| self.encrypt(plain, output))?;
        }
        self.flush(below)?;
        Ok(std::mem::take(&mut self.unflushed_plaintext_len))
    }

    fn close(&mut self, below: LayerStack<'_>) {
        // This fails if the handshake has failed. The handshake's alert is then sent instead.
        let _failed = self.ssl_stream.shutdown();
        // A failed write is ignored: a client that no longer reads does not get the TLS close
        // notification.
        let _unsent = self.flush(below);
    }

    fn on_accepted(&self, session: &mut Session) {
        session.start_tls_handshake_timeout();
    }

    fn update_session(&mut self, session: &mut Session) {
        if let Some(info) = self.take_handshake_info() {
            session.on_tls_established(info);
        }
    }
}

impl Tls {
    fn new(credentials: &Credentials) -> io::Result<Self> {
        let ssl_stream = SslStream::new(credentials.new_session()?, CiphertextBuffers::default())?;
        Ok(Self {
            ssl_stream,
            is_established: false,
            unflushed_plaintext_len: 0,
            is_closed: false,
            has_reported_handshake: false,
        })
    }

    /// Encrypts as much of `output` as fits into the scratch buffer `plain`, and returns the length
    /// of that part. The ciphertext waits for [`Tls::flush`].
    fn encrypt(&mut self, plain: &mut [u8], output: &[IoSlice<'_>]) -> io::Result<usize> {
        // OpenSSL makes at least one record for each write, so the slices are joined first.
        let len = (&mut *plain).write_vectored(output)?;

        // TLS records add far less than a sixteenth to the size. Reserving that once keeps the
        // buffer from being reallocated for each record.
        self.ssl_stream.get_mut().unsent.reserve(len + len / 16);

        // Wrap the error so that it cannot be taken for `WouldBlock`: waiting for the socket would
        // not help.
        self.ssl_stream
            .write_all(&plain[..len])
            .map_err(io::Error::other)?;
        Ok(len)
    }

    /// Consumes all ciphertext that was read, and appends its plaintext to `input` through the
    /// scratch buffer `plain`. Returns the number of appended bytes. OpenSSL keeps an incomplete
    /// record.
    fn decrypt(&mut self, plain: &mut [u8], input: &mut BytesMut) -> io::Result<usize> {
        let len_before = input.len();
        // The loop always ends with an error, because OpenSSL also reports running out of
        // ciphertext as one.
        let error = loop {
            if let Err(error) = self.decrypt_step(plain, input) {
                break error;
            }
        };

        self.ssl_stream.get_mut().unread = 0..0;
        if error.code() != ErrorCode::WANT_READ {
            self.is_closed = true;
        }
        match error.code() {
            ErrorCode::WANT_READ | ErrorCode::ZERO_RETURN => Ok(input.len() - len_before),
            _ => Err(to_io_error(self.ssl_stream.ssl(), error)),
        }
    }

    /// Continues the handshake or, once that is complete, decrypts one record into `input`.
    fn decrypt_step(
        &mut self,
        plain: &mut [u8],
        input: &mut BytesMut,
    ) -> Result<(), openssl::ssl::Error> {
        if self.is_established {
            let len = self.ssl_stream.ssl_read(plain)?;
            input.extend_from_slice(&plain[..len]);
        } else {
            self.ssl_stream.accept()?;
            clear_openssl_errors();
            self.is_established = true;
        }
        Ok(())
    }

    /// Writes all waiting ciphertext, or fails with `WouldBlock` when the socket is full.
    fn flush(&mut self, mut below: LayerStack<'_>) -> io::Result<()> {
        let unsent = &mut self.ssl_stream.get_mut().unsent;
        while !unsent.is_empty() {
            let written = below.write(&[IoSlice::new(unsent)])?;
            unsent.advance(written);
        }
        // An idle connection holds no buffer.
        *unsent = BytesMut::new();
        Ok(())
    }

    /// The result of the handshake. Returned once, after the handshake is complete.
    fn take_handshake_info(&mut self) -> Option<TlsInfo> {
        if self.has_reported_handshake || !self.is_established {
            return None;
        }
        self.has_reported_handshake = true;

        let session = self.ssl_stream.ssl();
        let iana_name = session
            .current_cipher()
            .and_then(|suite| suite.standard_name())
            .unwrap_or_default()
            .to_lowercase();
        let suite = CipherSuite::parse(&iana_name);
        let peer = session
            .peer_certificate()
            .and_then(|peer| Certificate::parse(&peer.to_der().ok()?));
        Some(TlsInfo {
            protocol: session.version_str().to_lowercase(),
            key_exchange: suite.key_exchange.to_owned(),
            cipher: suite.cipher.to_owned(),
            hash: suite.mac.to_owned(),
            peer,
        })
    }
}

/// The algorithms of a cipher suite, in the notation of RabbitMQ's listings.
struct CipherSuite<'a> {
    key_exchange: &'a str,
    cipher: &'a str,
    mac: &'a str,
}

impl<'a> CipherSuite<'a> {
    /// Splits IANA's name of a suite, in lower case: `tls_ecdhe_rsa_with_aes_128_cbc_sha256`.
    fn parse(iana_name: &'a str) -> Self {
        let name = iana_name.trim_start_matches("tls_");
        // The suites of TLS 1.3 name no key exchange.
        let (key_exchange, cipher_and_hash) = name.split_once("_with_").unwrap_or(("any", name));
        let (cipher, hash) = match cipher_and_hash.rsplit_once('_') {
            Some((cipher, hash)) if hash.starts_with("sha") => (cipher, hash),
            _ => (cipher_and_hash, ""),
        };
        let mac = if cipher.ends_with("cbc") {
            hash
        } else {
            "aead"
        };
        Self {
            key_exchange,
            cipher,
            mac,
        }
    }
}

/// The in-memory buffers that OpenSSL reads and writes instead of the socket, so that one system
/// call carries several TLS records.
#[derive(Default)]
struct CiphertextBuffers {
    /// The range of [`ENCRYPTED`] that OpenSSL has not read yet. Empty except during [`Tls::read`].
    unread: Range<usize>,
    /// Ciphertext that waits for the socket.
    unsent: BytesMut,
}

impl Read for CiphertextBuffers {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unread.is_empty() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let len =
            ENCRYPTED.with_borrow(|encrypted| (&encrypted[self.unread.clone()]).read(buffer))?;
        self.unread.start += len;
        Ok(len)
    }
}

impl Write for CiphertextBuffers {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.unsent.len() > UNSENT_LEN_MAX {
            return Err(io::ErrorKind::QuotaExceeded.into());
        }
        self.unsent.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests;
