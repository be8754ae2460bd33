//! What the keys of `rabbitmq.conf` mean in Warren.

use std::collections::{BTreeMap, BTreeSet};
use std::net::TcpListener;

use warren_host::resources::{is_ipv6_only, total_memory_bytes};
use warren_machines::auth::SaslMechanism;

use super::entries::{take, take_below, take_list};
use crate::error::{Error, Place};
use crate::options::{Opt, Spelling};
use crate::sections::settings::{Entry, Translation};
use crate::sections::{Config, Limits};
use crate::values::{Address, Value, log_directives, rabbitmq_size};

const UNLIMITED: [&str; 4] = ["0", "infinity", "undefined", "false"];
pub(super) const SWITCH: &[(&str, &str)] = &[("on", "true"), ("off", "false")];

/// Removes the entries that Warren obeys, and translates them.
pub(super) fn translate(entries: &mut Vec<Entry>, out: &mut Translation) -> Result<(), Error> {
    // Notes come in the order of RabbitMQ's keys.
    let mut options: Vec<_> = out
        .options
        .iter()
        .filter(|option| !option.is_of_erlang_tls())
        .collect();
    options.sort_by_key(|option| {
        option
            .rabbitmq
            .last()
            .map(|(keys, _)| keys.rsplit(' ').next())
    });
    options
        .into_iter()
        .try_for_each(|option| declared(option, str::to_owned, entries, out))?;
    super::oauth2::translate(entries, out)?;
    super::tls::translate(entries, out)?;
    super::defaults::translate(entries, out)?;
    super::ldap::translate(entries, out);
    amqp_listeners(entries, out)?;
    super::http::translate(entries, out);
    zone(entries, out);
    logins(entries, out)?;
    resources(entries, out)
}

/// Translates the keys that an option declares. `complete` makes the whole keys from those in the
/// declaration.
pub(super) fn declared(
    option: &Opt<Config>,
    complete: impl Fn(&str) -> String,
    entries: &mut Vec<Entry>,
    out: &mut Translation,
) -> Result<(), Error> {
    let mut earlier_limit = None;
    for (keys, spelling) in &option.rabbitmq {
        let Some(entry) = take(entries, &complete(keys)) else {
            continue;
        };
        let given = entry.value.as_str();
        let value = match spelling {
            // RabbitMQ would allow less than Warren can.
            Spelling::Count if given == "0" => {
                entries.push(entry);
                continue;
            }
            Spelling::Count if UNLIMITED.contains(&given) => "0",
            Spelling::Same | Spelling::Count => given,
            Spelling::Switch => entry.word(SWITCH),
            Spelling::Words(words) => entry.word(words),
            Spelling::Path => &format!("/{}", given.trim_start_matches('/')),
            Spelling::Locator
                if ["balanced", "least-leaders", "min-masters", "random"].contains(&given) =>
            {
                "balanced"
            }
            Spelling::Locator => "client-local",
            Spelling::Level => log_directives(given).ok_or_else(|| {
                entry.wrong("must be debug, info, warning, error, critical or none")
            })?,
            Spelling::Limit => {
                let least = option.range.start().unsigned_abs().max(1);
                let wanted = limit(&entry, option.range.end().unsigned_abs(), out)?;
                if earlier_limit
                    .replace(wanted)
                    .is_some_and(|earlier| earlier < wanted)
                {
                    continue;
                }
                entries.extend((wanted < least).then(|| entry.clone()));
                &wanted.max(least).to_string()
            }
        };
        out.set_text(&option.key(), value, &entry.place);
    }
    Ok(())
}

fn bytes(entry: &Entry) -> Result<u64, Error> {
    rabbitmq_size(entry.value.trim_matches('"'))
        .ok_or_else(|| entry.wrong("must be a whole number, or a size such as 2GB or 256MiB"))
}

fn fraction(entry: &Entry) -> Result<f64, Error> {
    let number = entry
        .value
        .parse()
        .ok()
        .filter(|number| (0.0..=1_000.0).contains(number));
    number.ok_or_else(|| entry.wrong("must be a number such as 0.6"))
}

pub(super) fn switch(entry: &Entry) -> Result<bool, Error> {
    entry
        .value
        .parse()
        .map_err(|_| entry.wrong("must be true or false"))
}

fn limit(entry: &Entry, most: u64, out: &mut Translation) -> Result<u64, Error> {
    let wanted = if UNLIMITED.contains(&entry.value.as_str()) {
        most
    } else {
        bytes(entry)?
    };
    if wanted > most {
        out.warn(format!(
            "{}: {} is {most}, because Warren allows no more",
            entry.place, entry.key
        ));
    }
    Ok(wanted.min(most))
}

fn amqp_listeners(entries: &mut Vec<Entry>, out: &mut Translation) -> Result<(), Error> {
    out.set_text(
        "amqp.listen",
        address(everywhere(), "5672"),
        &Place::Default,
    );
    for (key, option) in [
        ("listeners.tcp", "amqp.listen"),
        ("listeners.ssl", "tls.listen"),
    ] {
        if let Some((addresses, place)) = listeners(entries, key)? {
            out.set(option, Value::List(addresses), &place);
        }
    }
    Ok(())
}

/// The host of a listener for all interfaces.
pub(super) fn everywhere() -> &'static str {
    match TcpListener::bind("[::]:0") {
        Ok(_) if !is_ipv6_only() => "[::]",
        _ => "0.0.0.0",
    }
}

/// Takes a list of ports and addresses; `None` if it is not set.
pub(super) fn listeners(
    entries: &mut Vec<Entry>,
    key: &str,
) -> Result<Option<(Vec<String>, Place)>, Error> {
    let Some((items, place)) = take_list(entries, key) else {
        return Ok(None);
    };
    let mut all = BTreeSet::new();
    for entry in items {
        let text = match entry.value.rsplit_once(':') {
            None => address(everywhere(), &entry.value),
            Some(("::" | "[::]", port)) => address(everywhere(), port),
            Some((host, port)) => address(host, port),
        };
        text.parse::<Address>()
            .map_err(|_| entry.wrong("must be a port, or HOST:PORT"))?;
        all.insert(text);
    }
    let is_covered = |address: &str| {
        address
            .strip_prefix("0.0.0.0")
            .is_some_and(|port| all.contains(&format!("[::]{port}")))
    };
    Ok(Some((
        all.iter()
            .filter(|address| !is_covered(address))
            .cloned()
            .collect(),
        place,
    )))
}

pub(super) fn address(host: &str, port: &str) -> String {
    if host.contains(':') && !host.starts_with('[') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// The node's zone is the value of the tag by which RabbitMQ places replicas.
fn zone(entries: &mut Vec<Entry>, out: &mut Translation) {
    let Some(tag) = take(entries, "quorum_queue.member_placement_tag") else {
        return;
    };
    let key = format!("node_tags.{}", tag.value);
    match take(entries, &key) {
        Some(zone) => out.set_text("node.zone", &zone.value, &zone.place),
        None => out.warn(format!(
            "{}: this node has no {key}, so it is in no zone",
            tag.place
        )),
    }
}

fn logins(entries: &mut Vec<Entry>, out: &mut Translation) -> Result<(), Error> {
    let mut loopback = BTreeMap::new();
    let mut place = None;
    for entry in take_below(entries, "loopback_users") {
        match entry.key.split_once('.') {
            Some((_, user)) => {
                loopback.insert(user.replace("\\.", "."), entry.value == "true");
            }
            None if entry.value == "none" => loopback.clear(),
            None => {
                return Err(
                    entry.wrong("must be none, or the key must name a user: loopback_users.NAME")
                );
            }
        }
        place = Some(entry.place);
    }
    let has_backends = super::backends::translate(entries, out);
    // With remote definitions, or with only unknown backends, RabbitMQ would not let the default
    // user in. If those keys are ignored, that user exists, so it must stay on this machine.
    let shuts_out = |entry: &&Entry| match entry.key.as_str() {
        "definitions.https.url" | "definitions.url" => true,
        key => key.starts_with("auth_backends.") && !has_backends,
    };
    if let Some(entry) = entries.iter().find(shuts_out) {
        let named = out
            .settings
            .iter()
            .rfind(|setting| setting.option.name == "default_user");
        loopback.insert(
            named.map_or_else(|| "guest".to_owned(), |setting| setting.value.to_string()),
            true,
        );
        place = Some(entry.place.clone());
    }
    if let Some(place) = place {
        loopback.retain(|_, is_local| *is_local);
        out.set(
            "users.loopback_users",
            Value::List(loopback.into_keys().collect()),
            &place,
        );
    }

    out.set_text(
        "amqp.auth_mechanisms",
        "PLAIN,AMQPLAIN,ANONYMOUS",
        &Place::Default,
    );
    if let Some((mut items, place)) = take_list(entries, "auth_mechanisms") {
        for item in items.extract_if(.., |item| {
            SaslMechanism::ALL
                .iter()
                .all(|known| known.name() != item.value)
        }) {
            out.error(format!(
                "{}: Warren does not offer the mechanism {}",
                item.place, item.value
            ));
        }
        let names = items.into_iter().map(|item| item.value);
        out.set("amqp.auth_mechanisms", Value::List(names.collect()), &place);
    }

    let hashing =
        |entry: &mut Entry| entry.key == "password_hashing_module" && entry.value.contains("_sha");
    for entry in entries.extract_if(.., hashing) {
        let algorithm = entry.value.trim_start_matches("rabbit_password_hashing_");
        out.set_text("users.password_hashing", algorithm, &entry.place);
    }
    Ok(())
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "sizes need not be exact"
)]
fn resources(entries: &mut Vec<Entry>, out: &mut Translation) -> Result<(), Error> {
    let part_of = |memory: u64, part: f64| (memory as f64 * part) as u64;
    let overridden = take(entries, "total_memory_available_override_value");
    let memory = overridden.as_ref().map(bytes).transpose()?;
    if let (Some(memory), Some(entry)) = (memory, &overridden) {
        let defaults = Limits::default();
        for (option, default) in [
            (
                "limits.memory_high_watermark",
                defaults.memory_high_watermark,
            ),
            ("limits.client_memory_max", defaults.client_memory_max),
        ] {
            out.set_text(
                option,
                default.limit_bytes(|| Some(memory)).unwrap_or(memory),
                &entry.place,
            );
        }
    }
    let relative = take(entries, "vm_memory_high_watermark.relative");
    if let Some(entry) = take(entries, "vm_memory_high_watermark.absolute") {
        out.set_text("limits.memory_high_watermark", bytes(&entry)?, &entry.place);
    } else if let Some(entry) = relative {
        let part = fraction(&entry)?;
        let value = memory.map_or_else(
            || format!("{part:?}"),
            |memory| part_of(memory, part).to_string(),
        );
        out.set_text("limits.memory_high_watermark", value, &entry.place);
    }
    let relative = take(entries, "disk_free_limit.relative");
    if let Some(entry) = take(entries, "disk_free_limit.absolute") {
        out.set_text("limits.disk_free_limit", bytes(&entry)?, &entry.place);
    } else if let Some(entry) = relative {
        let memory = memory
            .or_else(total_memory_bytes)
            .ok_or_else(|| entry.wrong("the size of the memory is unknown"))?;
        out.set_text(
            "limits.disk_free_limit",
            part_of(memory, fraction(&entry)?),
            &entry.place,
        );
    }
    Ok(())
}
