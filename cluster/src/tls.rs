//! TLS credentials from files: loaded and validated at startup, and reloaded when the files change.
//!
//! New connections get the current context from [`Credentials`]; open connections keep theirs. If
//! the changed files are invalid or do not match, the previous credentials stay in use. Private
//! keys are only held in memory and never appear in errors.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::{fmt, io};

use arc_swap::ArcSwap;
use openssl::error::ErrorStack;
use openssl::ssl::{self, Ssl, SslContext, SslRef};
use openssl::x509::verify::X509CheckFlags;
use tokio::io::{AsyncRead, AsyncWrite};
pub use tokio_openssl::SslStream as Stream;
pub use warren_proto::tls::Settings;

mod context;
mod verify;

/// Maximum number of refusals that [`Credentials::accept`] logs between two calls of
/// [`Credentials::reload`].
const REFUSALS_MAX: usize = 100;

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
    Unfit {
        /// The file whose content is invalid.
        path: PathBuf,
        /// What is wrong with the file's content.
        reason: String,
    },
    /// No handshake could succeed.
    #[error("none of the ciphers exists in any of the TLS versions")]
    NoCipher,
    /// OpenSSL does not accept the settings.
    #[error("OpenSSL refuses the settings: {}", reasons(.0))]
    Library(#[from] ErrorStack),
}

fn unfit(path: &Path, reason: impl fmt::Display) -> Error {
    Error::Unfit {
        path: path.to_owned(),
        reason: reason.to_string(),
    }
}

/// A reloadable TLS context; see the module's documentation. Clones share it.
#[derive(Clone, Debug)]
pub struct Credentials {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    settings: Settings,
    current: ArcSwap<SslContext>,
    /// The hash of the files at the last read, even if they were invalid.
    seen: Mutex<[u8; 32]>,
    /// The refusals logged since the last read. A refused node retries several times a second.
    refusals: Mutex<BTreeSet<String>>,
}

impl Credentials {
    /// Loads the files for a listener. Does blocking IO.
    pub fn read(settings: Settings) -> Result<Self, Error> {
        if settings.verify_peer && settings.ca_file.is_none() {
            let path = settings.cert_file.unwrap_or_default();
            return Err(unfit(
                &path,
                "is given without the authorities that callers need",
            ));
        }
        Self::new(context::fingerprint(&settings)?, settings)
    }

    /// Loads the files for outgoing connections only, which may trust the system's authorities.
    /// Does blocking IO.
    pub fn read_for_client(settings: Settings) -> Result<Self, Error> {
        Self::new([0; 32], settings)
    }

    fn new(seen: [u8; 32], settings: Settings) -> Result<Self, Error> {
        let current = ArcSwap::from_pointee(context::build(&settings)?);
        Ok(Self {
            inner: Arc::new(Inner {
                settings,
                current,
                seen: Mutex::new(seen),
                refusals: Mutex::default(),
            }),
        })
    }

    /// The TLS session for a new connection.
    pub fn session(&self) -> io::Result<Ssl> {
        let mut session = Ssl::new(&self.inner.current.load())?;
        session.set_ex_data(*verify::REFUSAL, OnceLock::new());
        Ok(session)
    }

    /// Performs the server's handshake, and logs a refused certificate. Errors are those of
    /// [`failure`].
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        self,
        socket: S,
    ) -> io::Result<Stream<S>> {
        let mut stream = Stream::new(self.session()?, socket)?;
        let outcome = Pin::new(&mut stream).accept().await;
        clear_errors();
        if let Some(error) = outcome
            .as_ref()
            .err()
            .and_then(|error| refusal(stream.ssl(), error))
        {
            let mut logged = self
                .inner
                .refusals
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            if logged.len() < REFUSALS_MAX && logged.insert(error.clone()) {
                tracing::warn!(%error, "a client's TLS failed");
            }
        }
        outcome.map_err(|error| failure(stream.ssl(), error))?;
        Ok(stream)
    }

    /// Performs the client's handshake with `host`, a name or an IP address. Errors are those of
    /// [`failure`].
    pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        host: &str,
        socket: S,
    ) -> io::Result<Stream<S>> {
        let named = self.inner.settings.server_name.as_deref();
        let indicates = named != Some("disable");
        let name = named
            .filter(|_| indicates)
            .unwrap_or(host)
            .trim_end_matches('.');
        // OpenSSL would not verify an empty name, and takes a leading dot for a wildcard.
        if name.is_empty() || name.starts_with('.') || name.contains('\0') {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "a host that no certificate can name",
            ));
        }
        let mut session = self.session()?;
        if let Ok(address) = name.parse() {
            session.param_mut().set_ip(address)?;
        } else {
            session
                .param_mut()
                .set_hostflags(X509CheckFlags::NO_PARTIAL_WILDCARDS);
            session.param_mut().set_host(name)?;
            if indicates {
                session.set_hostname(name)?;
            }
        }
        let mut stream = Stream::new(session, socket)?;
        let outcome = Pin::new(&mut stream).connect().await;
        clear_errors();
        outcome.map_err(|error| failure(stream.ssl(), error))?;
        Ok(stream)
    }

    /// The certificate in use, in DER; empty if there is none.
    pub fn certificate(&self) -> Vec<u8> {
        self.inner
            .current
            .load()
            .certificate()
            .and_then(|own| own.to_der().ok())
            .unwrap_or_default()
    }

    /// The certificate's file; empty if there is none.
    pub fn cert_file(&self) -> &Path {
        self.inner
            .settings
            .cert_file
            .as_deref()
            .unwrap_or_else(|| Path::new(""))
    }

    /// Reloads the credentials if the files have changed, and returns whether it did. After an
    /// error the old credentials stay in use, and the same invalid contents are not reported again.
    /// Does blocking IO.
    pub fn reload(&self) -> Result<bool, Error> {
        let Inner {
            settings,
            current,
            seen,
            refusals,
        } = &*self.inner;
        refusals
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clear();
        let found = context::fingerprint(settings)?;
        if std::mem::replace(
            &mut *seen.lock().unwrap_or_else(PoisonError::into_inner),
            found,
        ) == found
        {
            return Ok(false);
        }
        current.store(Arc::new(context::build(settings)?));
        Ok(true)
    }
}

/// Explains an error of a TLS session. The kind is `InvalidData` if TLS has failed, and not the
/// socket.
pub fn failure(session: &SslRef, error: ssl::Error) -> io::Error {
    match refusal(session, &error).or_else(|| error.ssl_error().map(reasons)) {
        Some(text) => io::Error::new(io::ErrorKind::InvalidData, text),
        None => error
            .into_io_error()
            .unwrap_or_else(|_| io::ErrorKind::UnexpectedEof.into()),
    }
}

/// Empties this thread's queue of OpenSSL errors. Parsing and verifying may leave some there even
/// if they succeed, and OpenSSL would attribute them to the next connection that has to wait for
/// its socket.
pub fn clear_errors() {
    drop(ErrorStack::get());
}

fn refusal(session: &SslRef, error: &ssl::Error) -> Option<String> {
    session
        .ex_data(*verify::REFUSAL)?
        .get()
        .cloned()
        .or_else(|| {
            // A client's certificate may be valid, but have a key that the handshake cannot use.
            let leaf = session
                .peer_certificate()
                .filter(|_| session.is_server() && session.peer_finished(&mut []) == 0)?;
            Some(verify::refusal(&leaf, &reasons(error.ssl_error()?)))
        })
}

fn reasons(stack: &ErrorStack) -> String {
    stack
        .errors()
        .iter()
        .filter_map(openssl::error::Error::reason)
        .collect::<Vec<_>>()
        .join(": ")
}

#[cfg(test)]
pub(crate) mod tests;
