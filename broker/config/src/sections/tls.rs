//! The TLS options, which every kind of listener and the bridges have in their own section, and
//! their constraints.

use warren_proto::tls::{CrlCheck, Password, Settings, TLS_VERSION_NAMES};

use crate::error::{Conflict, require};
use crate::options::Spelling::{Same, Switch, Words};
use crate::options::parsers::{list, number, one_of, optional, switch};
use crate::options::{Opt, fields, prefixed};
use crate::sections::{Config, Tls};

const CRL_CHECKS: &[(&str, CrlCheck)] = &[
    ("off", CrlCheck::Off),
    ("peer", CrlCheck::Peer),
    ("chain", CrlCheck::Chain),
    ("best_effort", CrlCheck::BestEffort),
];

/// The TLS options of one section, except for those that do not apply there.
pub fn options(prefix: &str, except: &[&str]) -> Vec<Opt<Settings>> {
    let mut all = fields!(Settings {
        /// The name that other brokers' certificates must have
        server_name =>
            optional("NAME").rabbitmq(".sni", Words(&[("none", "disable")])).rabbitmq(".server_name_indication", Same),
        /// The certificate, followed by its intermediates
        cert_file => optional("FILE").rabbitmq(".certfile", Same),
        /// Its private key
        key_file => optional("FILE").rabbitmq(".keyfile", Same),
        /// The password of an encrypted key
        key_password =>
            Opt::new("TEXT", |value| Ok(Password(value.text()?.into()))).secret().rabbitmq(".password", Same),
        /// The trusted CA certificates, and intermediates of the own certificate
        ca_file => optional("FILE").rabbitmq(".cacertfile", Same),
        /// Whether the other end's certificate is requested and verified
        verify_peer => switch(),
        /// Whether clients without a certificate are refused
        fail_if_no_peer_cert => switch(),
        /// Maximum intermediates between the other end's certificate and the root
        depth => number("N", 0..=255).rabbitmq(".depth", Same),
        /// Which certificates are looked up in revocation lists
        crl_check => one_of(CRL_CHECKS).rabbitmq(".crl_check", Words(&[("true", "chain"), ("false", "off")])),
        /// Files with revocation lists, and directories of such files
        crl_paths => list("PATH,...", |item| Ok(item.into())),
        /// TLS versions; empty: tlsv1.2 and tlsv1.3
        versions => list("NAME,...", version),
        /// Cipher suites, by OpenSSL's or IANA's names; empty: the defaults
        ciphers => list("NAME,...", cipher),
        /// Whether their order counts, and not the client's
        honor_cipher_order => switch().rabbitmq(".honor_cipher_order", Switch),
        /// Parameters for DHE suites
        dh_file => optional("FILE").rabbitmq(".dhfile", Same),
    });
    all.retain(|option| !except.contains(&option.name.as_str()));
    prefixed(prefix, all)
}

fn version(name: &str) -> Result<String, String> {
    TLS_VERSION_NAMES
        .contains(&name)
        .then(|| name.into())
        .ok_or_else(|| format!("must be some of {}", TLS_VERSION_NAMES.join(", ")))
}

fn cipher(name: &str) -> Result<String, String> {
    let is_name = name
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    is_name
        .then(|| name.into())
        .ok_or_else(|| "must be names of cipher suites".into())
}

impl Tls {
    /// Completes the settings of an HTTPS listener. Without a certificate of its own it has that of
    /// AMQP, and by default also its authorities, versions and ciphers.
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
            versions: if own.versions.is_empty() {
                amqp.versions
            } else {
                own.versions
            },
            ciphers: if own.ciphers.is_empty() {
                amqp.ciphers
            } else {
                own.ciphers
            },
            ..own
        }
    }
}

pub(crate) fn check(config: &Config) -> Result<(), Conflict> {
    let Settings {
        cert_file,
        key_file,
        ca_file,
        ..
    } = &config.cluster.tls;
    let is_off = cert_file.is_none() && key_file.is_none() && ca_file.is_none();
    for (name, file) in [
        ("cert_file", cert_file),
        ("key_file", key_file),
        ("ca_file", ca_file),
    ] {
        let reason = "cluster.tls_cert_file, tls_key_file and tls_ca_file go together";
        require(
            is_off || file.is_some(),
            &format!("cluster.tls_{name}"),
            reason,
        )?;
    }
    for listener in config.listeners() {
        let Some((prefix, tls)) = listener.tls else {
            continue;
        };
        let listens = !listener.addresses.is_empty();
        let (name, reason, other) = match tls {
            Settings {
                cert_file: None, ..
            } if listens => ("cert_file", "must be given with", "listen"),
            Settings {
                verify_peer: true,
                ca_file: None,
                ..
            } if listens => ("ca_file", "must be given with", "verify_peer"),
            Settings {
                verify_peer: false,
                fail_if_no_peer_cert: true,
                ..
            } => (
                "fail_if_no_peer_cert",
                "has no meaning without",
                "verify_peer",
            ),
            _ => continue,
        };
        return Err((
            format!("{prefix}{name}"),
            format!("{reason} {prefix}{other}"),
        ));
    }
    Ok(())
}
