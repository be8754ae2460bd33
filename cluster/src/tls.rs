//! TLS credentials from files: loaded and validated at startup, and reloaded when the files change.
//!
//! New connections get the current context from [`Credentials`]; open connections keep theirs. If
//! the changed files are invalid or do not match, the previous credentials stay in use. Private
//! keys are only held in memory and never appear in errors.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use arc_swap::ArcSwap;
use openssl::asn1::Asn1Time;
use openssl::error::ErrorStack;
use openssl::ssl::{self, Ssl, SslContext, SslRef};
use openssl::x509::verify::X509CheckFlags;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
pub use tokio_openssl::SslStream as Stream;
pub use warren_proto::tls::Settings;

mod context;
mod verify;

/// The maximum number of refused client certificates that [`Credentials::accept`] logs between two
/// calls of [`Credentials::reload_if_changed`].
const LOGGED_REFUSALS_MAX: usize = 100;
/// The value of [`Settings::server_name`] that turns off server name indication (SNI).
const SNI_DISABLED: &str = "disable";

/// The buffer between the two ends of [`Credentials::check_mutual_handshake`]: one TLS record.
const SELF_TEST_BUFFER_BYTES: usize = 16 << 10;

/// A hash of the contents of all files that the settings name.
type FilesFingerprint = [u8; 32];

/// Why credentials cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file cannot be read.
    #[error("{} cannot be read: {source}", path.display())]
    Unreadable {
        /// The file that cannot be read.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The file's content is invalid.
    #[error("{} {reason}", path.display())]
    InvalidContent {
        /// The file whose content is invalid.
        path: PathBuf,
        /// What is wrong with the file's content.
        reason: String,
    },
    /// No handshake could succeed.
    #[error("none of the ciphers exists in any of the TLS versions")]
    NoCipher,
    /// OpenSSL does not accept the settings.
    #[error("OpenSSL refuses the settings: {}", describe_errors(.0))]
    OpenSsl(#[from] ErrorStack),
}

impl Error {
    /// Creates the error for a file whose content is invalid. `reason` continues a sentence that
    /// begins with the path.
    fn invalid_content(path: &Path, reason: impl fmt::Display) -> Self {
        Self::InvalidContent {
            path: path.to_owned(),
            reason: reason.to_string(),
        }
    }

    fn unreadable(path: &Path, source: io::Error) -> Self {
        Self::Unreadable {
            path: path.to_owned(),
            source,
        }
    }
}

/// A TLS context that can be reloaded from its files. New connections get the current context, and
/// open ones keep theirs. Clones share the context.
#[derive(Clone, Debug)]
pub struct Credentials {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    settings: Settings,
    context: ArcSwap<SslContext>,
    /// The hash of the files at the last read, even if they were invalid.
    fingerprint: Mutex<FilesFingerprint>,
    /// The messages about refused certificates that were logged since the last reload. Each is
    /// logged only once, because a refused node retries several times a second.
    logged_refusals: Mutex<BTreeSet<String>>,
}

impl Credentials {
    /// Loads the files for a listener. Does blocking IO.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid, if OpenSSL refuses the settings, or if peers are
    /// to be verified and no CA file is given.
    pub fn load_for_listener(settings: Settings) -> Result<Self, Error> {
        if settings.verify_peer && settings.ca_file.is_none() {
            let path = settings.cert_file.unwrap_or_default();
            let reason = "is given without the authorities that callers need";
            return Err(Error::invalid_content(&path, reason));
        }
        let fingerprint = context::hash_configured_files(&settings)?;
        Self::new(settings, fingerprint)
    }

    /// Loads the files for outgoing connections only, which may trust the system's authorities.
    /// Does blocking IO.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid, or if OpenSSL refuses the settings.
    pub fn load_for_client(settings: Settings) -> Result<Self, Error> {
        Self::new(settings, FilesFingerprint::default())
    }

    fn new(settings: Settings, fingerprint: FilesFingerprint) -> Result<Self, Error> {
        let context = context::build(&settings)?;
        let inner = Inner {
            settings,
            context: ArcSwap::from_pointee(context),
            fingerprint: Mutex::new(fingerprint),
            logged_refusals: Mutex::default(),
        };
        Ok(Self {
            inner: Arc::new(inner),
        })
    }

    /// Creates the TLS session for a new connection, from the current context.
    ///
    /// # Errors
    /// Fails if OpenSSL cannot allocate the session.
    pub fn new_session(&self) -> io::Result<Ssl> {
        Ok(self.session()?)
    }

    fn session(&self) -> Result<Ssl, ErrorStack> {
        let mut session = Ssl::new(&self.inner.context.load())?;
        session.set_ex_data(*verify::REFUSAL_REASON_SLOT, OnceLock::new());
        Ok(session)
    }

    /// Performs the server's handshake, and logs a refused certificate.
    ///
    /// # Errors
    /// Fails with the kind `InvalidData` if TLS fails, and otherwise with the socket's error.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        self,
        socket: S,
    ) -> io::Result<Stream<S>> {
        let mut stream = Stream::new(self.new_session()?, socket)?;
        let outcome = Pin::new(&mut stream).accept().await;
        clear_openssl_errors();

        let Err(error) = outcome else {
            return Ok(stream);
        };
        if let Some(refusal) = certificate_refusal(stream.ssl(), &error) {
            self.log_refusal(&refusal);
        }
        Err(to_io_error(stream.ssl(), error))
    }

    /// Logs why a client's certificate was refused. Between two reloads, each text is logged only
    /// once, and at most [`LOGGED_REFUSALS_MAX`] different ones.
    fn log_refusal(&self, refusal: &str) {
        let mut logged_refusals = self.inner.logged_refusals.lock();
        if logged_refusals.len() >= LOGGED_REFUSALS_MAX {
            return;
        }
        let is_new = logged_refusals.insert(refusal.to_owned());
        if is_new {
            tracing::warn!(error = %refusal, "a client's TLS failed");
        }
    }

    /// Performs the client's handshake with `host`, a name or an IP address.
    ///
    /// # Errors
    /// Fails with the kind `InvalidInput` if no certificate can name the host, with `InvalidData`
    /// if TLS fails, and otherwise with the socket's error.
    pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        host: &str,
        socket: S,
    ) -> io::Result<Stream<S>> {
        let mut stream = Stream::new(self.client_session(host)?, socket)?;
        let outcome = Pin::new(&mut stream).connect().await;
        clear_openssl_errors();

        match outcome {
            Ok(()) => Ok(stream),
            Err(error) => Err(to_io_error(stream.ssl(), error)),
        }
    }

    /// Creates a client's TLS session that expects the server's certificate to name `host`, or the
    /// configured server name if there is one.
    fn client_session(&self, host: &str) -> io::Result<Ssl> {
        let configured_name = self.inner.settings.server_name.as_deref();
        let sends_sni = configured_name != Some(SNI_DISABLED);
        let server_name = match configured_name {
            Some(name) if sends_sni => name,
            Some(_) | None => host,
        };
        let server_name = server_name.trim_end_matches('.');
        // OpenSSL would not verify an empty name, and takes a leading dot for a wildcard.
        if server_name.is_empty() || server_name.starts_with('.') || server_name.contains('\0') {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "a host that no certificate can name",
            ));
        }

        let mut session = self.new_session()?;
        let verification = session.param_mut();
        if let Ok(ip_address) = server_name.parse() {
            verification.set_ip(ip_address)?;
        } else {
            verification.set_hostflags(X509CheckFlags::NO_PARTIAL_WILDCARDS);
            verification.set_host(server_name)?;
            if sends_sni {
                session.set_hostname(server_name)?;
            }
        }
        Ok(session)
    }

    /// Checks that the certificate is valid at this time.
    ///
    /// # Errors
    /// [`Error::InvalidContent`] if it has expired, or is not valid yet.
    pub fn check_validity_period(&self) -> Result<(), Error> {
        let context = self.inner.context.load();
        let Some(certificate) = context.certificate() else {
            return Ok(());
        };

        let now = Asn1Time::days_from_now(0)?;
        if certificate.not_after() < now {
            let reason = format!("has expired on {}", certificate.not_after());
            return Err(Error::invalid_content(self.cert_file(), reason));
        }
        if certificate.not_before() > now {
            let reason = format!("is not valid before {}", certificate.not_before());
            return Err(Error::invalid_content(self.cert_file(), reason));
        }
        Ok(())
    }

    /// Checks that another node with the same authorities would accept the certificate: as a
    /// server's at `host`, and as a client's. For that, it performs a handshake with itself.
    ///
    /// # Errors
    /// [`Error::InvalidContent`] with the reason if the handshake fails.
    pub async fn check_mutual_handshake(&self, host: &str) -> Result<(), Error> {
        let (client_end, server_end) = tokio::io::duplex(SELF_TEST_BUFFER_BYTES);
        let mut server = Stream::new(self.session()?, server_end)?;
        let accept = async {
            let outcome = Pin::new(&mut server).accept().await;
            clear_openssl_errors();
            outcome.map_err(|error| to_io_error(server.ssl(), error))
        };

        match tokio::try_join!(self.connect(host, client_end), accept) {
            Ok(_) => Ok(()),
            Err(error) => {
                let reason = format!("would be refused for the node at {host}: {error}");
                Err(Error::invalid_content(self.cert_file(), reason))
            }
        }
    }

    /// Returns the certificate in use, in DER; empty if there is none.
    pub fn certificate(&self) -> Vec<u8> {
        let context = self.inner.context.load();
        let Some(certificate) = context.certificate() else {
            return Vec::new();
        };
        certificate.to_der().unwrap_or_default()
    }

    /// Returns the path of the certificate's file; empty if there is none.
    pub fn cert_file(&self) -> &Path {
        match &self.inner.settings.cert_file {
            Some(path) => path,
            None => Path::new(""),
        }
    }

    /// Reloads the credentials if the files have changed, and returns whether it did. Does blocking
    /// IO.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid. The old credentials then stay in use, and the same
    /// invalid contents are not reported again.
    pub fn reload_if_changed(&self) -> Result<bool, Error> {
        let inner = &self.inner;
        inner.logged_refusals.lock().clear();

        let new_fingerprint = context::hash_configured_files(&inner.settings)?;
        let old_fingerprint = std::mem::replace(&mut *inner.fingerprint.lock(), new_fingerprint);
        if old_fingerprint == new_fingerprint {
            return Ok(false);
        }

        let context = context::build(&inner.settings)?;
        inner.context.store(Arc::new(context));
        Ok(true)
    }
}

/// Converts an error of a TLS session into an IO error that explains it. The kind is `InvalidData`
/// if TLS has failed, and not the socket.
pub fn to_io_error(session: &SslRef, error: ssl::Error) -> io::Error {
    if let Some(refusal) = certificate_refusal(session, &error) {
        return io::Error::new(io::ErrorKind::InvalidData, refusal);
    }
    if let Some(stack) = error.ssl_error() {
        return io::Error::new(io::ErrorKind::InvalidData, describe_errors(stack));
    }
    match error.into_io_error() {
        Ok(socket_error) => socket_error,
        Err(_) => io::ErrorKind::UnexpectedEof.into(),
    }
}

/// Empties this thread's queue of OpenSSL errors. Parsing and verifying may leave some there even
/// if they succeed, and OpenSSL would attribute them to the next connection that has to wait for
/// its socket.
pub fn clear_openssl_errors() {
    drop(ErrorStack::get());
}

/// Returns a sentence that says which certificate of the other end was refused and why, or `None`
/// if the session's error has another cause.
fn certificate_refusal(session: &SslRef, error: &ssl::Error) -> Option<String> {
    let slot = session.ex_data(*verify::REFUSAL_REASON_SLOT)?;
    if let Some(refusal) = slot.get() {
        return Some(refusal.clone());
    }

    // A client's certificate may be valid, but have a key that the handshake cannot use. The
    // handshake then fails before the client's `Finished` message.
    let leaf = session.peer_certificate()?;
    let has_peer_finished = session.peer_finished(&mut []) > 0;
    if !session.is_server() || has_peer_finished {
        return None;
    }
    let reason = describe_errors(error.ssl_error()?);
    Some(verify::describe_refusal(&leaf, &reason))
}

/// Joins the reasons of OpenSSL's errors into one text.
fn describe_errors(stack: &ErrorStack) -> String {
    let errors = stack.errors().iter();
    let reasons: Vec<_> = errors.filter_map(openssl::error::Error::reason).collect();
    reasons.join(": ")
}

#[cfg(test)]
pub(crate) mod tests;
