//! The TLS settings of one kind of listener or client, as the configuration states them.

use std::fmt;
use std::path::PathBuf;

/// What one end of a TLS connection presents, and what it demands of the other end. Files are in
/// PEM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The certificate, followed by any intermediates. Missing intermediates are taken from
    /// `ca_file`.
    pub cert_file: Option<PathBuf>,
    /// The certificate's private key; `None`: it is in `cert_file`.
    pub key_file: Option<PathBuf>,
    /// The password that decrypts the private key.
    pub key_password: Password,
    /// The trusted CA certificates. Without them, a client trusts those of the system.
    pub ca_file: Option<PathBuf>,
    /// Whether the other end is also trusted if `ca_file` holds only its own certificate, or only
    /// an intermediate of its chain. If not, a root certificate in `ca_file` must have issued the
    /// chain, as RabbitMQ demands of clients.
    pub allows_pinning: bool,
    /// Whether the other end's certificate is requested and verified.
    pub verify_peer: bool,
    /// Whether a listener with `verify_peer` refuses clients without a certificate.
    pub fail_if_no_peer_cert: bool,
    /// Maximum number of intermediates between the other end's certificate and the root.
    pub depth: u8,
    /// Which of the other end's certificates are looked up in revocation lists.
    pub crl_check: CrlCheck,
    /// Files with revocation lists, in PEM or DER, and directories of such files.
    pub crl_paths: Vec<PathBuf>,
    /// The allowed protocol versions, named as in [`TLS_VERSION_NAMES`]; empty: 1.2 and 1.3.
    pub versions: Vec<String>,
    /// Cipher suites by OpenSSL's or IANA's names; empty: the defaults. A version without a suite
    /// is not offered.
    pub ciphers: Vec<String>,
    /// Whether a listener prefers its own order of the suites to the client's.
    pub honor_cipher_order: bool,
    /// A listener's parameters for DHE suites; `None`: the 2048-bit group of RFC 3526.
    pub dh_file: Option<PathBuf>,
    /// The server name that a client sends (SNI) and verifies; `None`: the host that it connects
    /// to. With the value `disable`, it sends no name and verifies the host.
    pub server_name: Option<String>,
}

/// The names of the TLS versions, oldest first.
pub const TLS_VERSION_NAMES: [&str; 4] = ["tlsv1", "tlsv1.1", "tlsv1.2", "tlsv1.3"];

/// Which certificates are looked up in revocation lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrlCheck {
    /// Revocation lists are not read.
    Off,
    /// Only the other end's own certificate is checked. It is refused if its issuer has no current
    /// list.
    Peer,
    /// Every certificate of the chain is checked, and refused if its issuer has no current list.
    Chain,
    /// Every certificate of the chain is checked whose issuer has a list, even an outdated one.
    BestEffort,
}

/// A TLS parameter in the query of a URI has an invalid value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    /// `depth` is not a number from 0 to 255.
    #[error("depth is not a number in its range")]
    Depth,
    /// `verify` has an unknown value.
    #[error("verify is not verify_peer or verify_none")]
    Verify,
}

/// A password, which `Debug` does not show.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Password(pub String);

impl fmt::Debug for Password {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("***")
    }
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            cert_file: None,
            key_file: None,
            key_password: Password::default(),
            ca_file: None,
            allows_pinning: false,
            verify_peer: false,
            fail_if_no_peer_cert: false,
            depth: 10,
            crl_check: CrlCheck::Off,
            crl_paths: Vec::new(),
            versions: Vec::new(),
            ciphers: Vec::new(),
            honor_cipher_order: false,
            dh_file: None,
            server_name: None,
        }
    }
}

impl Settings {
    /// The defaults for connections between brokers, which demand a valid certificate.
    pub fn with_peer_verification() -> Self {
        Self {
            verify_peer: true,
            fail_if_no_peer_cert: true,
            allows_pinning: true,
            ..Self::default()
        }
    }

    /// Overrides a client's settings with the parameters in the query of its URI. Unknown keys are
    /// ignored.
    ///
    /// # Errors
    /// If a known key has an invalid value.
    pub fn with_uri_query(mut self, query: &[(String, String)]) -> Result<Self, QueryError> {
        // In reverse, so that the first value of a repeated key wins.
        for (key, value) in query.iter().rev() {
            match (key.as_str(), value.as_str()) {
                ("cacertfile", path) => self.ca_file = Some(path.into()),
                ("certfile", path) => self.cert_file = Some(path.into()),
                ("keyfile", path) => self.key_file = Some(path.into()),
                ("password", text) => self.key_password = Password(text.into()),
                ("server_name_indication", name) => self.server_name = Some(name.into()),
                ("depth", text) => self.depth = text.parse().map_err(|_| QueryError::Depth)?,
                ("verify", "verify_peer") => self.verify_peer = true,
                ("verify", "verify_none") => self.verify_peer = false,
                ("verify", _) => return Err(QueryError::Verify),
                _ => {}
            }
        }
        Ok(self)
    }
}
