//! Erlang's TLS options, which RabbitMQ has below a key of its own for each kind of listener and
//! for each client.

use super::entries::{take, take_list};
use super::keys::{SWITCH, declared};
use crate::error::{Error, Place};
use crate::sections::settings::{Entry, Translation};
use crate::values::Value;

/// The prefix of our options, and RabbitMQ's keys that have the same options below them.
const OWNERS: &[(&str, &[&str])] = &[
    ("tls.", &["ssl_options"]),
    (
        "management.tls_",
        &[
            "management.ssl",
            "management.ssl.ssl_opts",
            "management.listener.ssl_opts",
        ],
    ),
    (
        "prometheus.tls_",
        &["prometheus.ssl", "prometheus.ssl.ssl_opts"],
    ),
    ("mqtt.websocket_tls_", &["web_mqtt.ssl"]),
    ("stomp.websocket_tls_", &["web_stomp.ssl"]),
    ("bridge.tls_", &["amqp_client.ssl_options"]),
    ("oauth2.tls_", &["auth_oauth2.https"]),
    ("ldap.tls_", &["auth_ldap.ssl_options"]),
    ("auth_http.tls_", &["auth_http.ssl_options"]),
];

/// As in RabbitMQ, Erlang `terms` replace all TLS options that `conf` has for a listener. Terms
/// without a certificate could not serve it alone, and so add to them.
pub(super) fn drop_replaced(conf: &mut Vec<Entry>, terms: &[Entry], out: &mut Translation) {
    for prefix in [
        "ssl_options.",
        "management.ssl.",
        "management.listener.ssl_opts.",
        "prometheus.ssl.",
        "web_mqtt.ssl.",
        "web_stomp.ssl.",
    ] {
        let Some(new) = certificate(terms, prefix) else {
            continue;
        };
        let is_replaced = |old: &mut Entry| {
            old.key.starts_with(prefix) && matches!(old.place, Place::File { .. })
        };
        for Entry { key, place, .. } in conf.extract_if(.., is_replaced) {
            out.warn(format!(
                "{place}: {key} has no effect. {} replaces all of {prefix}*",
                new.place
            ));
        }
    }
}

fn certificate<'a>(entries: &'a [Entry], prefix: &str) -> Option<&'a Entry> {
    entries
        .iter()
        .find(|entry| entry.key.starts_with(prefix) && entry.key.ends_with(".certfile"))
}

/// Must precede the translation of the HTTP listeners, because a certificate implies their TLS
/// port.
pub(super) fn translate(entries: &mut Vec<Entry>, out: &mut Translation) -> Result<(), Error> {
    let ports = [
        ("management.ssl.", "15671"),
        ("prometheus.ssl.", "15691"),
        ("web_mqtt.ssl.", "15676"),
        ("web_stomp.ssl.", "15673"),
    ];
    for (prefix, port) in ports {
        if let Some(entry) = certificate(entries, prefix) {
            let implied = Entry {
                key: format!("{prefix}port"),
                value: port.into(),
                place: entry.place.clone(),
            };
            entries.insert(0, implied);
        }
    }
    for (ours, owners) in OWNERS {
        let keys = |name: &str| {
            owners
                .iter()
                .map(|owner| format!("{owner}.{name}"))
                .collect::<Vec<_>>()
        };
        let option = |name: &str| format!("{ours}{name}");
        entries.retain(|entry| !(owners.contains(&entry.key.as_str()) && entry.value == "none"));
        for option in out
            .options
            .iter()
            .filter(|option| option.is_of_erlang_tls() && option.key().starts_with(ours))
        {
            declared(option, |key| keys(&key[1..]).join(" "), entries, out)?;
        }

        let is_client =
            crate::options::find(out.options, &option("fail_if_no_peer_cert")).is_none();
        let demands = keys("fail_if_no_peer_cert");
        if let Some(verify) = take(entries, &keys("verify").join(" ")) {
            let verifies = verify.value == "verify_peer";
            if !verifies && verify.value != "verify_none" {
                return Err(verify.wrong("must be verify_peer or verify_none"));
            }
            out.set_text(&option("verify_peer"), verifies, &verify.place);
            if verifies && !is_client {
                // Since Erlang 26 a certificate is then required by default.
                let entry = take(entries, &demands.join(" ")).unwrap_or_else(|| Entry {
                    value: "true".into(),
                    ..verify
                });
                out.set_text(
                    &option("fail_if_no_peer_cert"),
                    entry.word(SWITCH),
                    &entry.place,
                );
            }
        }
        // A server always has a certificate.
        entries.retain(|entry| {
            !(demands.contains(&entry.key) && (is_client || entry.word(SWITCH) == "false"))
        });

        if let Some((mut names, place)) = keys("versions").iter().find_map(|key| list(entries, key))
        {
            // RabbitMQ also drops this version.
            names.retain(|name| name != "sslv3");
            out.set(&option("versions"), Value::List(names), &place);
        }
        if let Some((items, place)) = keys("ciphers").iter().find_map(|key| list(entries, key)) {
            out.set(
                &option("ciphers"),
                Value::List(items.iter().flat_map(|item| suites(item)).collect()),
                &place,
            );
        }
        let directories: Vec<_> = owners
            .iter()
            .flat_map(|owner| crl_directories(entries, owner))
            .collect();
        if let Some(last) = directories.last() {
            let paths = directories.iter().map(|entry| entry.value.clone());
            out.set(
                &option("crl_paths"),
                Value::List(paths.collect()),
                &last.place,
            );
        }
    }
    Ok(())
}

/// Takes a list. One in Erlang terms, whose items all have the same place, replaces all earlier
/// items.
fn list(entries: &mut Vec<Entry>, key: &str) -> Option<(Vec<String>, Place)> {
    let (items, place) = take_list(entries, key)?;
    let is_conf = matches!(&place, Place::File { path, .. } if !path.ends_with(".config"));
    let items = items
        .into_iter()
        .filter(|item| is_conf || item.place == place);
    Some((items.map(|item| item.value).collect(), place))
}

/// The names in one item of `ciphers`: a tuple such as `{ecdhe_rsa,aes_256_gcm,aead,sha384}`, or
/// names with colons.
fn suites(item: &str) -> Vec<String> {
    let parts: Vec<_> = item
        .split([':', ','])
        .map(|part| part.trim_matches([' ', '"']))
        .collect();
    let is_tuple = item.starts_with(char::is_lowercase);
    match parts[..] {
        ["any", cipher, _, hash] => vec![format!("tls_{cipher}_{hash}").to_uppercase()],
        [exchange, cipher, "aead" | "null", hash] | [exchange, cipher, hash, ..] if is_tuple => {
            vec![format!("tls_{exchange}_with_{cipher}_{hash}").to_uppercase()]
        }
        _ => parts.into_iter().map(str::to_owned).collect(),
    }
}

/// Takes the sources of revocation lists that are directories. Those that fetch by HTTP stay.
fn crl_directories(entries: &mut Vec<Entry>, owner: &str) -> Vec<Entry> {
    let sources = format!("{owner}.crl_sources.");
    entries.retain(|entry| {
        !(entry.key.starts_with(&sources) && entry.value == "dir" && !entry.key.ends_with(".path"))
    });
    let caches = ["ssl_crl_hash_dir", "ssl_crl_cache"]
        .map(|module| format!("{owner}.crl_cache.{module}.internal.dir"));
    let is_directory = |key: &String| {
        caches.contains(key) || (key.starts_with(&sources) && key.ends_with(".path"))
    };
    entries
        .extract_if(.., |entry| is_directory(&entry.key))
        .collect()
}
