//! TLS credentials from files: loaded and validated at startup, and reloaded when the files change.
//!
//! New connections get the current server or client configuration from [`Credentials`]; open connections keep theirs.
//! If the changed files are invalid or do not match, the previous credentials stay in use. Private keys are only held
//! in memory and never appear in errors.

use std::fmt;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::ArcSwap;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

/// The size limit for a file. A bundle of all public CAs has about 200 KiB.
const FILE_LEN_MAX: u64 = 4 << 20;

/// The paths of the PEM files that TLS credentials are loaded from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Files {
    /// The certificate, followed by any intermediate certificates.
    pub cert: PathBuf,
    /// The certificate's private key: PKCS #8, PKCS #1 or SEC 1, not encrypted.
    pub key: PathBuf,
    /// The trusted CA certificates. Required to verify the other end.
    pub ca: Option<PathBuf>,
}

/// Whether a listener requires client certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAuth {
    /// No certificate is requested.
    Anyone,
    /// A certificate is optional, but must be from a trusted CA if the client presents one.
    VerifiedIfPresented,
    /// A certificate from a trusted CA is required.
    Verified,
}

/// Why credentials cannot be used. Each variant names the file at fault.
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
}

fn unfit(path: &Path, reason: impl fmt::Display) -> Error {
    Error::Unfit { path: path.to_owned(), reason: reason.to_string() }
}

/// Reloadable TLS configurations; see the module's documentation. Clones share them.
#[derive(Clone)]
pub struct Credentials {
    inner: Arc<Inner>,
}

struct Inner {
    files: Files,
    client_auth: ClientAuth,
    current: ArcSwap<Current>,
    /// The files' contents at the last read, even if they were invalid.
    seen: Mutex<Contents>,
}

/// The files' bytes: certificate, key, authorities.
#[derive(Clone, PartialEq, Eq)]
struct Contents {
    cert: Vec<u8>,
    key: Vec<u8>,
    ca: Option<Vec<u8>>,
}

struct Current {
    server: Arc<ServerConfig>,
    client: Option<Arc<ClientConfig>>,
    /// The leaf certificate, without intermediates.
    own: CertificateDer<'static>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Credentials")
            .field("files", &self.inner.files)
            .field("client_auth", &self.inner.client_auth)
            .finish_non_exhaustive()
    }
}

impl Credentials {
    /// Loads the files. If they include CA certificates, the credentials can also be used for outgoing connections.
    pub fn read(files: Files, client_auth: ClientAuth) -> Result<Self, Error> {
        let contents = Contents::read(&files)?;
        let current = Current::new(&files, client_auth, &contents)?;
        Ok(Self {
            inner: Arc::new(Inner {
                files,
                client_auth,
                current: ArcSwap::from_pointee(current),
                seen: Mutex::new(contents),
            }),
        })
    }

    /// The configuration for a new incoming connection.
    pub fn server(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.inner.current.load().server)
    }

    /// The configuration for a new outgoing connection; `None` without CA certificates.
    pub fn client(&self) -> Option<Arc<ClientConfig>> {
        self.inner.current.load().client.clone()
    }

    /// The certificate in use, in DER.
    pub fn certificate(&self) -> CertificateDer<'static> {
        self.inner.current.load().own.clone()
    }

    /// The files that the credentials are loaded from.
    pub fn files(&self) -> &Files {
        &self.inner.files
    }

    /// Reloads the credentials if the files have changed, and returns whether it did. After an error the old
    /// credentials stay in use, and the same invalid contents are not reported again. Does blocking IO.
    pub fn reload(&self) -> Result<bool, Error> {
        let contents = Contents::read(&self.inner.files)?;
        {
            let mut seen = self.inner.seen.lock().unwrap_or_else(PoisonError::into_inner);
            if *seen == contents {
                return Ok(false);
            }
            seen.clone_from(&contents);
        }
        let current = Current::new(&self.inner.files, self.inner.client_auth, &contents)?;
        self.inner.current.store(Arc::new(current));
        Ok(true)
    }
}

impl Contents {
    fn read(files: &Files) -> Result<Self, Error> {
        Ok(Self { cert: read(&files.cert)?, key: read(&files.key)?, ca: files.ca.as_deref().map(read).transpose()? })
    }
}

fn read(path: &Path) -> Result<Vec<u8>, Error> {
    let unreadable = |source| Error::Unreadable { path: path.to_owned(), source };
    let mut bytes = Vec::new();
    let file = File::open(path).map_err(unreadable)?;
    file.take(FILE_LEN_MAX + 1).read_to_end(&mut bytes).map_err(unreadable)?;
    if bytes.len() as u64 > FILE_LEN_MAX {
        return Err(unfit(path, format_args!("is longer than {FILE_LEN_MAX} bytes")));
    }
    Ok(bytes)
}

impl Current {
    fn new(files: &Files, client_auth: ClientAuth, contents: &Contents) -> Result<Self, Error> {
        let provider = Arc::new(ring::default_provider());
        let chain = certificates(&files.cert, &contents.cert)?;
        let own = chain[0].clone();
        let key = PrivateKeyDer::from_pem_slice(&contents.key)
            .map_err(|_| unfit(&files.key, "holds no private key in PEM that is not encrypted"))?;
        let roots = match (&files.ca, &contents.ca) {
            (Some(path), Some(bytes)) => Some((path, roots(path, bytes)?)),
            _ => None,
        };
        let pair = |error: rustls::Error| match error {
            rustls::Error::InvalidCertificate(_) => unfit(&files.cert, format_args!("cannot be used: {error}")),
            rustls::Error::InconsistentKeys(_) => {
                unfit(&files.key, format_args!("is not the key of the certificate in {}", files.cert.display()))
            }
            error => unfit(&files.key, format_args!("cannot be used: {error}")),
        };
        let versions = |error: rustls::Error| unfit(&files.cert, format_args!("cannot be used: {error}"));

        let server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(versions)?;
        let server = match client_auth {
            ClientAuth::Anyone => server.with_no_client_auth(),
            ClientAuth::VerifiedIfPresented | ClientAuth::Verified => {
                let (path, roots) = roots
                    .clone()
                    .ok_or_else(|| unfit(&files.cert, "is given without the authorities that callers need"))?;
                let verifier = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&provider));
                let verifier = match client_auth {
                    ClientAuth::VerifiedIfPresented => verifier.allow_unauthenticated(),
                    ClientAuth::Anyone | ClientAuth::Verified => verifier,
                };
                let verifier =
                    verifier.build().map_err(|error| unfit(path, format_args!("cannot be used: {error}")))?;
                server.with_client_cert_verifier(verifier)
            }
        };
        let server = server.with_single_cert(chain.clone(), key.clone_key()).map_err(pair)?;
        let client = roots.map(|(_, roots)| client(provider, roots, chain, key).map_err(pair)).transpose()?;
        Ok(Self { server: Arc::new(server), client: client.map(Arc::new), own })
    }
}

fn client(
    provider: Arc<CryptoProvider>,
    roots: Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<ClientConfig, rustls::Error> {
    ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)
}

/// Parses PEM certificates. Fails if there are none.
fn certificates(path: &Path, bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(bytes).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        _ => Err(unfit(path, "holds no certificate in PEM")),
    }
}

fn roots(path: &Path, bytes: &[u8]) -> Result<Arc<RootCertStore>, Error> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(path, bytes)? {
        roots
            .add(certificate)
            .map_err(|error| unfit(path, format_args!("holds an invalid CA certificate: {error}")))?;
    }
    Ok(Arc::new(roots))
}

#[cfg(test)]
pub(crate) mod tests;
