//! What the keys of `rabbitmq.conf` mean in Warren.

use std::collections::{BTreeMap, BTreeSet};
use std::net::TcpListener;

use warren_core::auth::Mechanism;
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
    /// A limit for which our 0 means that there is none.
    Count,
    /// How a queue's leader is chosen. RabbitMQ takes a word that it does not know for `client-local`.
    Locator,
    /// The name of a log level.
    Level,
    /// A number or a size, with our least and our greatest value. RabbitMQ's ways to say "no limit" are the greatest.
    Limit(u64, u64),
}

const UNLIMITED: [&str; 4] = ["0", "infinity", "undefined", "false"];
const SWITCH: Kind = Kind::Words(&[("on", "true"), ("off", "false")]);

/// RabbitMQ's keys that are one option of ours. Keys that mean the same are separated by spaces. Of two rows for one
/// option, the later one wins, or the lower one if they are limits.
#[rustfmt::skip]
const PLAIN: &[(&str, &str, Kind)] = &[
    ("anonymous_login_pass", "users.anonymous_login_pass", Kind::Same),
    ("anonymous_login_user", "users.anonymous_login_user", Kind::Words(&[("none", "")])),
    ("max_channels_per_connection channel_max", "amqp.channel_max", Kind::Limit(1, 65_535)),
    ("channel_max_per_node", "amqp.channels_max", Kind::Count),
    ("channel_tx_message_max", "amqp.transaction_messages_max", Kind::Count),
    ("cluster_exchange_limit", "cluster.exchanges_max", Kind::Count),
    ("cluster_formation.target_cluster_size_hint", "cluster.target_size", Kind::Same),
    ("cluster_name", "cluster.display_name", Kind::Same),
    ("cluster_queue_limit", "cluster.queues_max", Kind::Count),
    ("ranch_connection_max", "amqp.connections_max", Kind::Limit(1, 1_000_000)),
    ("max_connections connection_max", "amqp.connections_max", Kind::Limit(1, 1_000_000)),
    ("consumer_max_per_channel", "amqp.consumers_max", Kind::Count),
    ("consumer_timeout", "amqp.consumer_timeout_ms", Kind::Limit(1, 315_360_000_000)),
    ("default_pass", "users.default_pass", Kind::Same),
    ("default_permissions.configure", "users.default_configure", Kind::Same),
    ("default_permissions.write", "users.default_write", Kind::Same),
    ("default_permissions.read", "users.default_read", Kind::Same),
    ("default_queue_type", "amqp.default_queue_type", Kind::Words(&[("rabbit_classic_queue", "classic"), ("rabbit_quorum_queue", "quorum"), ("rabbit_stream_queue", "stream")])),
    ("default_user", "users.default_user", Kind::Same),
    ("default_vhost", "users.default_vhost", Kind::Same),
    ("definitions.skip_if_unchanged", "definitions.skip_if_unchanged", SWITCH),
    ("deprecated_features.permit.transient_nonexcl_queues", "queues.transient_nonexclusive", SWITCH),
    ("deprecated_features.permit.amqp_address_v1", "amqp.address_v1", SWITCH),
    ("frame_max", "amqp.frame_max", Kind::Limit(4_096, 16 << 20)),
    ("handshake_timeout", "amqp.handshake_timeout_ms", Kind::Limit(100, 600_000)),
    ("heartbeat", "amqp.heartbeat_s", Kind::Same),
    ("link_max_per_session", "amqp.links_max", Kind::Same),
    ("load_definitions management.load_definitions definitions.local.path definitions.local_path", "definitions.path", Kind::Words(&[("none", "")])),
    ("log.console.formatter", "log.format", Kind::Words(&[("plaintext", "text")])),
    ("log.default.level", "log.filter", Kind::Level),
    ("log.console.level", "log.filter", Kind::Level),
    ("management.cors.max_age", "management.cors_max_age_s", Kind::Words(&[("undefined", "0")])),
    ("management.http.max_body_size", "management.body_size_max", Kind::Limit(1, 1 << 30)),
    ("management.login_session_timeout", "management.session_timeout_min", Kind::Limit(1, 525_600)),
    ("management.require_auth_for_api_reference", "management.require_auth_for_api_reference", SWITCH),
    ("management.restrictions.operator_policy_changes.disabled", "management.disable_operator_policy_changes", SWITCH),
    ("management.restrictions.quorum_queue_replica_operations.disabled", "management.disable_replica_operations", SWITCH),
    ("max_message_size", "amqp.message_size_max", Kind::Limit(1_024, 512 << 20)),
    ("prometheus.authentication.enabled", "prometheus.authentication", SWITCH),
    ("prometheus.return_per_object_metrics", "prometheus.return_per_object_metrics", SWITCH),
    ("proxy_protocol", "amqp.proxy_protocol", SWITCH),
    ("queue_master_locator", "cluster.queue_leader_locator", Kind::Locator),
    ("queue_leader_locator", "cluster.queue_leader_locator", Kind::Locator),
    ("quorum_queue.initial_cluster_size", "cluster.group_size", Kind::Limit(1, 7)),
    ("quorum_queue.property_equivalence.relaxed_checks_on_redeclaration quorum_relaxed_checks_on_redeclaration", "queues.relaxed_redeclaration", SWITCH),
    ("session_max_per_connection", "amqp.sessions_max", Kind::Same),
    ("shovel.topology.predeclared", "shovel.predeclared", SWITCH),
    ("ssl_cert_login_from", "tls.cert_login_from", Kind::Same),
    ("ssl_cert_login_san_index", "tls.cert_login_san_index", Kind::Same),
    ("ssl_cert_login_san_type", "tls.cert_login_san_type", Kind::Same),
    ("ssl_handshake_timeout", "tls.handshake_timeout_ms", Kind::Limit(100, 600_000)),
    ("tcp_listen_options.keepalive", "amqp.keepalive", SWITCH),
    ("vhost_max", "cluster.vhosts_max", Kind::Count),
];

/// Removes the entries that Warren obeys, and translates them.
pub(super) fn translate(entries: &mut Vec<Entry>, out: &mut Translation) -> Result<(), Error> {
    let mut limits = BTreeMap::new();
    for (keys, option, kind) in PLAIN {
        let Some(entry) = take(entries, keys) else { continue };
        let value = match kind {
            // RabbitMQ would allow less than Warren can.
            Kind::Count if entry.value == "0" => {
                entries.push(entry);
                continue;
            }
            Kind::Count if UNLIMITED.contains(&entry.value.as_str()) => "0".to_owned(),
            Kind::Same | Kind::Count => entry.value.clone(),
            Kind::Words(words) => {
                let ours = words.iter().find(|(theirs, _)| *theirs == entry.value);
                ours.map_or(entry.value.as_str(), |(_, ours)| ours).to_owned()
            }
            Kind::Locator => {
                let is_balanced =
                    ["balanced", "least-leaders", "min-masters", "random"].contains(&entry.value.as_str());
                if is_balanced { "balanced" } else { "client-local" }.to_owned()
            }
            Kind::Level => {
                let directives = log_directives(&entry.value);
                directives
                    .ok_or_else(|| entry.wrong("must be debug, info, warning, error, critical or none"))?
                    .to_owned()
            }
            Kind::Limit(least, most) => {
                let wanted = limit(&entry, *most, out)?;
                if limits.insert(option, wanted).is_some_and(|other| other < wanted) {
                    continue;
                }
                entries.extend((wanted < *least).then(|| entry.clone()));
                wanted.max(*least).to_string()
            }
        };
        out.set_text(option, value, &entry.origin);
    }
    super::tls::translate(entries, out)?;
    super::defaults::translate(entries, out)?;
    amqp_listeners(entries, out)?;
    super::http::translate(entries, out);
    logins(entries, out)?;
    resources(entries, out)?;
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
    size(entry.value.trim_matches('"'))
        .ok_or_else(|| entry.wrong("must be a whole number, or a size such as 2GB or 256MiB"))
}

fn fraction(entry: &Entry) -> Result<f64, Error> {
    let number = entry.value.parse().ok().filter(|number| (0.0..=1_000.0).contains(number));
    number.ok_or_else(|| entry.wrong("must be a number such as 0.6"))
}

pub(super) fn switch(entry: &Entry) -> Result<bool, Error> {
    entry.value.parse().map_err(|_| entry.wrong("must be true or false"))
}

fn limit(entry: &Entry, most: u64, out: &mut Translation) -> Result<u64, Error> {
    let wanted = if UNLIMITED.contains(&entry.value.as_str()) { most } else { bytes(entry)? };
    if wanted > most {
        out.warn(format!("{}: {} is {most}, because Warren allows no more", entry.origin, entry.key));
    }
    Ok(wanted.min(most))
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

pub(super) fn address(host: &str, port: &str) -> String {
    match host.contains(':') && !host.starts_with('[') {
        true => format!("[{host}]:{port}"),
        false => format!("{host}:{port}"),
    }
}

fn logins(entries: &mut Vec<Entry>, out: &mut Translation) -> Result<(), Error> {
    let mut loopback = BTreeMap::new();
    let mut origin = None;
    for entry in take_below(entries, "loopback_users") {
        match entry.key.split_once('.') {
            Some((_, user)) => drop(loopback.insert(user.replace("\\.", "."), entry.value == "true")),
            None if entry.value == "none" => loopback.clear(),
            None => return Err(entry.wrong("must be none, or the key must name a user: loopback_users.NAME")),
        }
        origin = Some(entry.origin);
    }
    // In Erlang's terms, a pair of backends has the one for logins in its key.
    let is_internal = |entry: &mut Entry| {
        let is_named = entry.value.trim_start_matches("rabbit_auth_backend_") == "internal";
        let rest = entry.key.strip_prefix("auth_backends.");
        is_named && rest.is_some_and(|rest| !rest.contains('_') || rest == "rabbit_auth_backend_internal")
    };
    let internal: Vec<_> = entries.extract_if(.., is_internal).collect();
    let has_internal_logins = internal.iter().any(|entry| !entry.key.ends_with(".authz"));
    // With remote definitions, or without the internal backend, RabbitMQ would not let the default user in. If those
    // keys are ignored, that user exists, so it must stay on this machine.
    let shuts_out = |entry: &&Entry| match entry.key.as_str() {
        "definitions.https.url" | "definitions.url" => true,
        key => key.starts_with("auth_backends.") && !has_internal_logins,
    };
    if let Some(entry) = entries.iter().find(shuts_out) {
        let named = out.settings.iter().rfind(|setting| setting.option.name == "default_user");
        loopback.insert(named.map_or_else(|| "guest".to_owned(), |setting| setting.value.to_string()), true);
        origin = Some(entry.origin.clone());
    }
    if let Some(origin) = origin {
        loopback.retain(|_, is_local| *is_local);
        out.set("users.loopback_users", Value::List(loopback.into_keys().collect()), &origin);
    }

    out.set_text("amqp.auth_mechanisms", "PLAIN,AMQPLAIN,ANONYMOUS", &Origin::Default);
    if let Some((mut items, origin)) = take_list(entries, "auth_mechanisms") {
        for item in items.extract_if(.., |item| Mechanism::ALL.iter().all(|known| known.name() != item.value)) {
            out.error(format!("{}: Warren does not offer the mechanism {}", item.origin, item.value));
        }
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
    let relative = take(entries, "vm_memory_high_watermark.relative");
    if let Some(entry) = take(entries, "vm_memory_high_watermark.absolute") {
        out.set_text("limits.memory_high_watermark", bytes(&entry)?, &entry.origin);
    } else if let Some(entry) = relative {
        let part = fraction(&entry)?;
        let value = memory.map_or_else(|| format!("{part:?}"), |memory| part_of(memory, part).to_string());
        out.set_text("limits.memory_high_watermark", value, &entry.origin);
    }
    let relative = take(entries, "disk_free_limit.relative");
    if let Some(entry) = take(entries, "disk_free_limit.absolute") {
        out.set_text("limits.disk_free_limit", bytes(&entry)?, &entry.origin);
    } else if let Some(entry) = relative {
        let memory = memory.or_else(memory_bytes).ok_or_else(|| entry.wrong("the size of the memory is unknown"))?;
        out.set_text("limits.disk_free_limit", part_of(memory, fraction(&entry)?), &entry.origin);
    }
    Ok(())
}
