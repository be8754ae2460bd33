//! The sections that are only about TLS, and the constraints between TLS options.

use warren_core::auth::CertName;
use warren_proto::tls::Settings;

use crate::{Address, Config};

/// Clients' connections over TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tls {
    /// The TLS listeners. They require a certificate.
    pub listen: Vec<Address>,
    pub settings: Settings,
    pub handshake_timeout_ms: u64,
    pub cert_name: CertName,
}

/// What shovels and federation links have in common.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bridge {
    /// For connections to other brokers, unless their URIs say otherwise.
    pub tls: Settings,
}

impl Default for Tls {
    fn default() -> Self {
        Self {
            listen: Vec::new(),
            settings: Settings::default(),
            handshake_timeout_ms: 10_000,
            cert_name: CertName::default(),
        }
    }
}

impl Default for Bridge {
    fn default() -> Self {
        Self { tls: Settings::verifying() }
    }
}

impl Tls {
    /// Completes the settings of an HTTPS listener. Without a certificate of its own it has that of AMQP, and by default
    /// also its authorities, versions and ciphers.
    pub fn for_https(&self, own: &Settings) -> Settings {
        let (own, amqp) = (own.clone(), self.settings.clone());
        if own.cert_file.is_some() {
            return own;
        }
        Settings {
            cert_file: amqp.cert_file,
            key_file: amqp.key_file,
            key_password: amqp.key_password,
            ca_file: own.ca_file.or(amqp.ca_file),
            versions: if own.versions.is_empty() { amqp.versions } else { own.versions },
            ciphers: if own.ciphers.is_empty() { amqp.ciphers } else { own.ciphers },
            ..own
        }
    }
}

/// The error has the key that should be changed.
pub(super) fn check(config: &Config) -> Result<(), (&'static str, String)> {
    let Config { cluster, tls, management, prometheus, .. } = config;
    let files = [
        ("cluster.tls_cert_file", &cluster.tls.cert_file),
        ("cluster.tls_key_file", &cluster.tls.key_file),
        ("cluster.tls_ca_file", &cluster.tls.ca_file),
    ];
    if files.iter().any(|(_, file)| file.is_some())
        && let Some((missing, _)) = files.iter().find(|(_, file)| file.is_none())
    {
        return Err((missing, "cluster.tls_cert_file, tls_key_file and tls_ca_file go together".into()));
    }
    macro_rules! check_listener {
        ($prefix:literal, $listen:expr, $settings:expr) => {
            let (listens, settings) = (!$listen.is_empty(), &$settings);
            if listens && settings.cert_file.is_none() {
                return Err((concat!($prefix, "cert_file"), format!("must be given with {}listen", $prefix)));
            }
            if listens && settings.verify_peer && settings.ca_file.is_none() {
                return Err((concat!($prefix, "ca_file"), format!("must be given with {}verify_peer", $prefix)));
            }
            if settings.fail_if_no_peer_cert && !settings.verify_peer {
                let reason = format!("has no meaning without {}verify_peer", $prefix);
                return Err((concat!($prefix, "fail_if_no_peer_cert"), reason));
            }
        };
    }
    check_listener!("tls.", tls.listen, tls.settings);
    check_listener!("management.tls_", management.tls_listen, tls.for_https(&management.tls));
    check_listener!("prometheus.tls_", prometheus.tls_listen, tls.for_https(&prometheus.tls));
    Ok(())
}
