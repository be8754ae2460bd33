//! What the keys of `rabbitmq.conf` mean in Warren.

use std::collections::{BTreeMap, BTreeSet};
use std::net::TcpListener;

use warren_host::resources::memory_bytes;

use super::Translation;
use super::entries::{Entry, take, take_below, take_list};
use crate::log_directives;
use crate::sources::Value;
use crate::{Address, Error, Limits, Origin};

/// How a value is translated.
enum Kind {
    Same,
    /// Pairs of RabbitMQ's word and ours. Any other value stays as it is.
    Words(&'static [(&'static str, &'static str)]),
    /// The name of a log level.
    Level,
    /// A number or a size, with our least and our greatest value. RabbitMQ's ways to say "no limit" are the greatest.
    Limit(u64, u64),
}

const NO_LIMIT: Kind = Kind::Words(&[("infinity", "0"), ("undefined", "0"), ("false", "0")]);
const SWITCH: Kind = Kind::Words(&[("on", "true"), ("off", "false")]);

/// RabbitMQ's keys that are one option of ours. Keys that mean the same are separated by spaces.
#[rustfmt::skip]
const PLAIN: &[(&str, &str, Kind)] = &[
    ("anonymous_login_pass", "users.anonymous_login_pass", Kind::Same),
    ("anonymous_login_user", "users.anonymous_login_user", Kind::Words(&[("none", "")])),
    ("channel_max", "amqp.channel_max", Kind::Limit(1, 65_535)),
    ("channel_max_per_node", "amqp.channels_max", NO_LIMIT),
    ("cluster_exchange_limit", "cluster.exchanges_max", NO_LIMIT),
    ("cluster_formation.target_cluster_size_hint", "cluster.target_size", Kind::Same),
    ("cluster_name", "cluster.display_name", Kind::Same),
    ("cluster_queue_limit", "cluster.queues_max", NO_LIMIT),
    ("connection_max", "amqp.connections_max", Kind::Limit(1, 1_000_000)),
    ("consumer_max_per_channel", "amqp.consumers_max", NO_LIMIT),
    ("consumer_timeout", "amqp.consumer_timeout_ms", Kind::Limit(1, 315_360_000_000)),
    ("default_pass", "users.default_pass", Kind::Same),
    ("default_permissions.configure default_permissions.1", "users.default_configure", Kind::Same),
    ("default_permissions.write default_permissions.2", "users.default_write", Kind::Same),
    ("default_permissions.read default_permissions.3", "users.default_read", Kind::Same),
    ("default_queue_type", "amqp.default_queue_type", Kind::Same),
    ("default_user", "users.default_user", Kind::Same),
    ("default_vhost", "users.default_vhost", Kind::Same),
    ("deprecated_features.permit.amqp_address_v1 permit_deprecated_features.amqp_address_v1", "amqp.address_v1", SWITCH),
    ("frame_max", "amqp.frame_max", Kind::Limit(4_096, 16 << 20)),
    ("handshake_timeout", "amqp.handshake_timeout_ms", Kind::Limit(100, 600_000)),
    ("heartbeat", "amqp.heartbeat_s", Kind::Same),
    ("link_max_per_session", "amqp.links_max", Kind::Same),
    ("load_definitions management.load_definitions definitions.local.path definitions.local_path", "definitions.path", Kind::Words(&[("none", "")])),
    ("log.console.formatter", "log.format", Kind::Words(&[("plaintext", "text")])),
    ("log.console.level log.default.level", "log.filter", Kind::Level),
    ("management.path_prefix", "management.path_prefix", Kind::Same),
    ("max_message_size", "amqp.message_size_max", Kind::Limit(1_024, 512 << 20)),
    ("prometheus.return_per_object_metrics", "prometheus.return_per_object_metrics", SWITCH),
    ("proxy_protocol", "amqp.proxy_protocol", SWITCH),
    ("queue_leader_locator", "cluster.queue_leader_locator", Kind::Words(&[("least-leaders", "balanced"), ("random", "balanced")])),
    ("quorum_queue.initial_cluster_size", "cluster.group_size", Kind::Limit(1, 7)),
    ("session_max_per_connection", "amqp.sessions_max", Kind::Same),
    ("shovel.topology.predeclared", "shovel.predeclared", SWITCH),
    ("ssl_cert_login_from", "tls.cert_login_from", Kind::Same),
    ("ssl_cert_login_san_index", "tls.cert_login_san_index", Kind::Same),
    ("ssl_cert_login_san_type", "tls.cert_login_san_type", Kind::Same),
    ("ssl_options.cacertfile", "tls.ca_file", Kind::Same),
    ("vhost_max", "cluster.vhosts_max", NO_LIMIT),
];

/// Keys with the value that describes what Warren always does. One that ends with a dot stands for all below it.
const ALWAYS: [(&str, &str); 10] = [
    ("default_user_tags.", "administrator"),
    ("default_user_tags.administrator", "true"),
    ("definitions.import_backend", "local_filesystem"),
    ("log.console", "true"),
    ("log.file", "false"),
    ("management.ssl.verify", "verify_none"),
    ("prometheus.authentication.enabled", "false"),
    ("prometheus.ssl.verify", "verify_none"),
    ("ssl_options.crl_check", "false"),
    ("ssl_options.fail_if_no_peer_cert", "false"),
];

/// Keys that ask for something that Warren lacks, by their first parts, and what follows from that.
const MISSING: [(&str, &str); 9] = [
    ("mqtt web_mqtt stomp web_stomp stream", "Warren does not speak this protocol"),
    ("auth_ldap auth_http auth_oauth2 auth_cache", "only Warren's own users can log in"),
    ("default_user_tags", "the default user is an administrator"),
    ("ssl_options.versions ssl_options.ciphers", "Warren offers TLS 1.2 and 1.3, with the ciphers of rustls"),
    ("ssl_options.crl_check", "revoked certificates are accepted"),
    ("management.ssl.verify prometheus.ssl.verify", "this port asks for no client certificate"),
    ("prometheus.authentication", "metrics are served without credentials"),
    ("distribution.listener", "other nodes connect to cluster.listen"),
    ("ssl_options.password", "the key must not be encrypted"),
];

/// Translates the entries, and notes those that are left over.
pub(super) fn translate(mut entries: Vec<Entry>, out: &mut Translation) -> Result<(), Error> {
    let entries = &mut entries;
    for (keys, option, kind) in PLAIN {
        let Some(entry) = take(entries, keys) else { continue };
        let value = match kind {
            Kind::Same => entry.value.clone(),
            Kind::Words(words) => {
                let ours = words.iter().find(|(theirs, _)| *theirs == entry.value);
                ours.map_or(entry.value.as_str(), |(_, ours)| ours).to_owned()
            }
            Kind::Level => {
                let directives = log_directives(&entry.value);
                directives
                    .ok_or_else(|| entry.wrong("must be debug, info, warning, error, critical or none"))?
                    .to_owned()
            }
            Kind::Limit(least, most) => limit(&entry, *least, *most, out)?.to_string(),
        };
        out.set_text(option, value, &entry.origin);
    }
    amqp_listeners(entries, out)?;
    http_listeners("management", [15672, 15671], entries, out);
    http_listeners("prometheus", [15692, 15691], entries, out);
    tls(entries, out)?;
    logins(entries, out)?;
    resources(entries, out)?;

    for (key, value) in ALWAYS {
        let has_key = |entry: &Entry| entry.key == key || (key.ends_with('.') && entry.key.starts_with(key));
        entries.retain(|entry| !(has_key(entry) && entry.value == value));
    }
    for (prefixes, consequence) in MISSING {
        for Entry { key, origin, .. } in prefixes.split(' ').flat_map(|prefix| take_below(entries, prefix)) {
            out.error(format!("{origin}: {key} has no effect: {consequence}"));
        }
    }
    for Entry { key, origin, .. } in entries {
        out.warn(format!("{origin}: {key} has no effect"));
    }
    Ok(())
}

/// Parses a size with RabbitMQ's units, ignoring case: `k`, `kiB`, `M`, `Mi`, `MiB`, ... are powers of 1,024; `kB`, `MB`,
/// ... are powers of 1,000.
pub fn size(text: &str) -> Option<u64> {
    let text = text.trim().to_ascii_lowercase();
    let digits = text.len() - text.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    let (number, unit) = text.split_at(digits);
    let mut letters = unit.chars();
    let power = match letters.next() {
        None => return number.parse().ok(),
        Some(letter) => u32::try_from("kmgtp".find(letter)?).ok()? + 1,
    };
    let factor = match letters.as_str() {
        "" | "i" | "ib" => 1_024_u64.pow(power),
        "b" => 1_000_u64.pow(power),
        _ => return None,
    };
    number.parse::<u64>().ok()?.checked_mul(factor)
}

fn bytes(entry: &Entry) -> Result<u64, Error> {
    size(&entry.value).ok_or_else(|| entry.wrong("must be a whole number, or a size such as 2GB or 256MiB"))
}

fn fraction(entry: &Entry) -> Result<f64, Error> {
    let number = entry.value.parse().ok().filter(|number| (0.0..=1_000.0).contains(number));
    number.ok_or_else(|| entry.wrong("must be a number such as 0.6"))
}

fn switch(entry: &Entry) -> Result<bool, Error> {
    entry.value.parse().map_err(|_| entry.wrong("must be true or false"))
}

fn limit(entry: &Entry, least: u64, most: u64, out: &mut Translation) -> Result<u64, Error> {
    if ["0", "infinity", "undefined", "false"].contains(&entry.value.as_str()) {
        return Ok(most);
    }
    let wanted = bytes(entry)?;
    let allowed = wanted.clamp(least, most);
    if allowed != wanted {
        out.warn(format!("{}: {} is {allowed}, because Warren allows {least} to {most}", entry.origin, entry.key));
    }
    Ok(allowed)
}

fn amqp_listeners(entries: &mut Vec<Entry>, out: &mut Translation) -> Result<(), Error> {
    // A socket for all IPv6 addresses also takes IPv4, unless the system says otherwise.
    let is_v6_only = std::fs::read_to_string("/proc/sys/net/ipv6/bindv6only").is_ok_and(|text| text.trim() == "1");
    let everywhere = match TcpListener::bind("[::]:0") {
        Ok(_) if !is_v6_only => "[::]",
        _ => "0.0.0.0",
    };
    out.set_text("amqp.listen", format!("{everywhere}:5672"), &Origin::Default);
    for (prefix, option) in [("listeners.tcp", "amqp.listen"), ("listeners.ssl", "tls.listen")] {
        let Some((items, origin)) = take_list(entries, prefix) else {
            continue;
        };
        let mut all = BTreeSet::new();
        for entry in items {
            let text = match entry.value.rsplit_once(':') {
                None => address(everywhere, &entry.value),
                Some(("::" | "[::]", port)) => address(everywhere, port),
                Some((host, port)) => address(host, port),
            };
            text.parse::<Address>().map_err(|_| entry.wrong("must be a port, or HOST:PORT"))?;
            all.insert(text);
        }
        let is_covered =
            |address: &str| address.strip_prefix("0.0.0.0").is_some_and(|port| all.contains(&format!("[::]{port}")));
        let needed = all.iter().filter(|address| !is_covered(address));
        out.set(option, Value::List(needed.cloned().collect()), &origin);
    }
    Ok(())
}

fn address(host: &str, port: &str) -> String {
    match host.contains(':') && !host.starts_with('[') {
        true => format!("[{host}]:{port}"),
        false => format!("{host}:{port}"),
    }
}

/// The listeners of the HTTP API or the metrics. As in RabbitMQ, one with TLS replaces the default one without.
fn http_listeners(section: &str, default_ports: [u16; 2], entries: &mut Vec<Entry>, out: &mut Translation) {
    // `listener` is the old form, for one listener of either kind.
    let is_old_secured = take(entries, &format!("{section}.listener.ssl")).is_some_and(|entry| entry.value == "true");
    let mut listener = |kind: &str, default_port: u16| {
        let mut part = |name: &str| {
            let old = format!(" {section}.listener.{name}");
            let old = if is_old_secured == (kind == "ssl") { &old } else { "" };
            take(entries, &format!("{section}.{kind}.{name}{old}"))
        };
        let (host, port) = (part("ip"), part("port"));
        let origin = port.as_ref().or(host.as_ref())?.origin.clone();
        let port = port.map_or_else(|| default_port.to_string(), |port| port.value);
        Some((address(host.as_ref().map_or("0.0.0.0", |host| &host.value), &port), origin))
    };
    let (plain, secured) = (listener("tcp", default_ports[0]), listener("ssl", default_ports[1]));
    let default = secured.is_none().then(|| format!("0.0.0.0:{}", default_ports[0]));
    let (text, origin) = plain.unwrap_or_else(|| (default.unwrap_or_default(), Origin::Default));
    out.set_text(&format!("{section}.listen"), text, &origin);
    if let Some((text, origin)) = secured {
        out.set_text(&format!("{section}.tls_listen"), text, &origin);
    }
}

fn tls(entries: &mut Vec<Entry>, out: &mut Translation) -> Result<(), Error> {
    // All listeners have one certificate: that of AMQP, if it has one.
    for (name, option) in [("certfile", "tls.cert_file"), ("keyfile", "tls.key_file")] {
        let owners = ["ssl_options", "management.ssl", "management.listener.ssl_opts", "prometheus.ssl"];
        let keys = owners.map(|owner| format!("{owner}.{name}"));
        if let Some(entry) = keys.iter().find_map(|key| take(entries, key)) {
            entries.retain(|other| !keys.contains(&other.key) || other.value != entry.value);
            out.set_text(option, entry.value, &entry.origin);
        }
    }
    let Some(verify) = take(entries, "ssl_options.verify") else {
        return Ok(());
    };
    match verify.value.as_str() {
        "verify_none" => {}
        "verify_peer" => {
            out.set_text("tls.verify_peer", true, &verify.origin);
            // Since Erlang 26 a certificate is then required, unless the next key says otherwise.
            out.set_text("tls.fail_if_no_peer_cert", true, &verify.origin);
            if let Some(entry) = take(entries, "ssl_options.fail_if_no_peer_cert") {
                out.set_text("tls.fail_if_no_peer_cert", switch(&entry)?, &entry.origin);
            }
        }
        _ => return Err(verify.wrong("must be verify_peer or verify_none")),
    }
    Ok(())
}

fn logins(entries: &mut Vec<Entry>, out: &mut Translation) -> Result<(), Error> {
    let mut loopback = BTreeMap::new();
    let mut origin = None;
    for entry in take_below(entries, "loopback_users") {
        match entry.key.split_once('.') {
            Some((_, user)) => drop(loopback.insert(user.to_owned(), switch(&entry)?)),
            None if entry.value == "none" => loopback.clear(),
            None => return Err(entry.wrong("must be none, or the key must name a user: loopback_users.NAME")),
        }
        origin = Some(entry.origin);
    }
    // With remote definitions, or without the internal backend, RabbitMQ would not let the default user in. Here that
    // user exists, so it must stay on this machine.
    let backends = take_below(entries, "auth_backends");
    let (internal, others): (Vec<_>, Vec<_>) = backends.iter().partition(|entry| entry.value.ends_with("internal"));
    let has_internal_logins = internal.iter().any(|entry| !entry.key.ends_with(".authz"));
    let remote = take(entries, "definitions.https.url definitions.url");
    for entry in others.iter().copied().chain(&remote) {
        let text = format!("{}: {} has no effect: only Warren's own users can log in", entry.origin, entry.key);
        out.error(text);
        if remote.is_some() || !has_internal_logins {
            let named = out.settings.iter().rfind(|setting| setting.option.name == "default_user");
            loopback.insert(named.map_or_else(|| "guest".to_owned(), |setting| setting.value.to_string()), true);
            origin = Some(entry.origin.clone());
        }
    }
    if let Some(origin) = origin {
        loopback.retain(|_, is_local| *is_local);
        out.set("users.loopback_users", Value::List(loopback.into_keys().collect()), &origin);
    }

    out.set_text("amqp.auth_mechanisms", "PLAIN,AMQPLAIN,ANONYMOUS", &Origin::Default);
    if let Some((mut items, origin)) = take_list(entries, "auth_mechanisms") {
        entries.extend(items.extract_if(.., |item| item.value == "RABBIT-CR-DEMO"));
        let names = items.into_iter().map(|item| item.value);
        out.set("amqp.auth_mechanisms", Value::List(names.collect()), &origin);
    }

    let hashing = |entry: &mut Entry| entry.key == "password_hashing_module" && entry.value.contains("_sha");
    for entry in entries.extract_if(.., hashing) {
        let algorithm = entry.value.trim_start_matches("rabbit_password_hashing_");
        out.set_text("users.password_hashing", algorithm, &entry.origin);
    }
    Ok(())
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "sizes need not be exact")]
fn resources(entries: &mut Vec<Entry>, out: &mut Translation) -> Result<(), Error> {
    let part_of = |memory: u64, part: f64| (memory as f64 * part) as u64;
    let overridden = take(entries, "total_memory_available_override_value");
    let memory = overridden.as_ref().map(bytes).transpose()?;
    if let (Some(memory), Some(entry)) = (memory, &overridden) {
        let defaults = Limits::default();
        for (option, default) in [
            ("limits.memory_high_watermark", defaults.memory_high_watermark),
            ("limits.client_memory_max", defaults.client_memory_max),
        ] {
            out.set_text(option, default.bytes(|| Some(memory)).unwrap_or(memory), &entry.origin);
        }
    }
    if let Some(entry) = take(entries, "vm_memory_high_watermark.absolute") {
        out.set_text("limits.memory_high_watermark", bytes(&entry)?, &entry.origin);
    } else if let Some(entry) = take(entries, "vm_memory_high_watermark.relative") {
        let part = fraction(&entry)?;
        let value = memory.map_or_else(|| format!("{part:?}"), |memory| part_of(memory, part).to_string());
        out.set_text("limits.memory_high_watermark", value, &entry.origin);
    }
    if let Some(entry) = take(entries, "disk_free_limit.absolute") {
        out.set_text("limits.disk_free_limit", bytes(&entry)?, &entry.origin);
    } else if let Some(entry) = take(entries, "disk_free_limit.relative") {
        let memory = memory.or_else(memory_bytes).ok_or_else(|| entry.wrong("the size of the memory is unknown"))?;
        out.set_text("limits.disk_free_limit", part_of(memory, fraction(&entry)?), &entry.origin);
    }
    Ok(())
}
