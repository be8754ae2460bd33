//! The TLS options, which every kind of listener and the bridges have in their own section.

use std::path::PathBuf;

use warren_proto::tls::{CrlCheck, Password, VERSIONS};

use super::{Opt, Value, number, option, path, put};

/// The options for the settings that `$place` finds in the configuration `$c`. Each is named after its field.
macro_rules! section {
    ($section:literal, $prefix:literal, |$c:ident| $place:expr) => {
        section!($section, $prefix, |$c| $place;
            cert_file, "FILE", path, "The certificate, followed by its intermediates";
            key_file, "FILE", path, "Its private key";
            key_password, "TEXT", password, "The password of an encrypted key";
            ca_file, "FILE", path, "The trusted CA certificates, and intermediates of the own certificate";
            verify_peer, "true|false", Value::boolean, "Whether the other end's certificate is requested and verified";
            fail_if_no_peer_cert, "true|false", Value::boolean, "Whether clients without a certificate are refused";
            depth, "N", depth, "Maximum intermediates between the other end's certificate and the root";
            crl_check, "off|peer|chain|best_effort", crl_check, "Which certificates are looked up in revocation lists";
            crl_paths, "PATH,...", paths, "Files with revocation lists, and directories of such files";
            versions, "NAME,...", versions, "TLS versions; empty: tlsv1.2 and tlsv1.3";
            ciphers, "NAME,...", ciphers, "Cipher suites, by OpenSSL's or IANA's names; empty: the defaults";
            honor_cipher_order, "true|false", Value::boolean, "Whether their order counts, and not the client's";
            dh_file, "FILE", path, "Parameters for DHE suites"
        )
    };
    ($section:literal, $prefix:literal, |$c:ident| $place:expr; $($field:ident, $shape:literal, $parse:path, $help:literal);+) => {
        [$(option($section, concat!($prefix, stringify!($field)), $shape, $help, |$c, value| {
            put(&mut $place.$field, $parse(value))
        })),+]
    };
}

pub(super) fn options() -> Vec<Opt> {
    let sections = [
        section!("cluster", "tls_", |c| c.cluster.tls),
        section!("tls", "", |c| c.tls.settings),
        section!("management", "tls_", |c| c.management.tls),
        section!("prometheus", "tls_", |c| c.prometheus.tls),
        section!("bridge", "tls_", |c| c.bridge.tls),
    ];
    // Peer links always verify both ends, and bridges do not listen.
    let applies = |option: &Opt| {
        !matches!(
            (option.section, option.name),
            ("cluster", "tls_verify_peer" | "tls_fail_if_no_peer_cert")
                | ("bridge", "tls_fail_if_no_peer_cert" | "tls_honor_cipher_order" | "tls_dh_file")
        )
    };
    let all = sections.into_iter().flatten().filter(applies);
    all.map(|option| Opt { secret: option.name.ends_with("password"), ..option }).collect()
}

fn password(value: &Value) -> Result<Password, String> {
    Ok(Password(value.text()?.to_owned()))
}

fn depth(value: &Value) -> Result<u8, String> {
    number(value, 0..=255)
}

fn crl_check(value: &Value) -> Result<CrlCheck, String> {
    match value.text()? {
        "off" => Ok(CrlCheck::Off),
        "peer" => Ok(CrlCheck::Peer),
        "chain" => Ok(CrlCheck::Chain),
        "best_effort" => Ok(CrlCheck::BestEffort),
        _ => Err("must be off, peer, chain or best_effort".into()),
    }
}

fn paths(value: &Value) -> Result<Vec<PathBuf>, String> {
    Ok(value.list()?.into_iter().map(PathBuf::from).collect())
}

fn versions(value: &Value) -> Result<Vec<String>, String> {
    let names = value.list()?;
    let are_known = names.iter().all(|name| VERSIONS.contains(&name.as_str()));
    are_known.then_some(names).ok_or_else(|| format!("must be some of {}", VERSIONS.join(", ")))
}

fn ciphers(value: &Value) -> Result<Vec<String>, String> {
    let names = value.list()?;
    let are_names = names.concat().chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    are_names.then_some(names).ok_or_else(|| "must be names of cipher suites".into())
}
