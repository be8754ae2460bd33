//! Translates the keys that set defaults and rules for new vhosts, users, queues, channels and
//! messages.

use super::entries::{take, take_below, take_list};
use super::keys::switch;
use crate::error::Error;
use crate::sections::settings::{Entry, Translation};
use crate::values::{Value, rabbitmq_size};

/// Keys of default policies for mirroring, for limits in memory and for the format on disk.
/// RabbitMQ 4 has none of these.
const OBSOLETE: [&str; 3] = ["ha_", "max_in_memory_", "queue_version"];

pub(super) fn translate(entries: &mut Vec<Entry>, out: &mut Translation) -> Result<(), Error> {
    new_vhosts(entries, out)?;
    prefetch(entries, out)?;
    queue_types(entries, out)?;
    interceptors(entries, out)?;
    credential_validator(entries, out)?;
    if let Some((items, place)) = take_list(entries, "default_user_tags") {
        let mut tags = Vec::new();
        for entry in items {
            let (_, tag) = entry
                .key
                .split_once('.')
                .ok_or_else(|| entry.wrong("the key must name a tag"))?;
            tags.extend(switch(&entry)?.then(|| tag.to_owned()));
        }
        out.set("users.default_tags", Value::List(tags), &place);
    }
    // Every algorithm tells whether the definitions have changed, so Warren always uses SHA-256.
    entries.retain(|entry| {
        ![
            "definitions.hashing.algorithm",
            "definitions.hashing_algorithm",
        ]
        .contains(&&*entry.key)
    });
    Ok(())
}

/// The last entry with one of the keys. It overrides the others, whichever key they have.
fn take_last(entries: &mut Vec<Entry>, keys: &str) -> Option<Entry> {
    entries
        .extract_if(.., |entry| keys.split(' ').any(|key| key == entry.key))
        .last()
}

fn new_vhosts(entries: &mut Vec<Entry>, out: &mut Translation) -> Result<(), Error> {
    for (prefix, option) in [
        ("default_limits.vhosts", "defaults.vhost_limits"),
        ("default_policies.operator", "defaults.operator_policies"),
        ("default_users", "defaults.users"),
    ] {
        let Some((given, place)) = take_list(entries, prefix) else {
            continue;
        };
        let (mut items, mut obsolete) = (Vec::new(), Vec::new());
        for entry in &given {
            let path = entry.key[prefix.len()..].trim_start_matches('.');
            let (name, key) = path.rsplit_once('.').unwrap_or((path, ""));
            let name = name.trim_end_matches(".classic_queues").replace("\\.", ".");
            let number = |parsed: Option<u64>, reason| {
                parsed
                    .map(|n| n.to_string())
                    .ok_or_else(|| entry.wrong(reason))
            };
            let value = match key {
                "expires" | "message_ttl" => number(
                    duration_ms(&entry.value),
                    "must be a duration such as 1h30m",
                )?,
                "max_length_bytes" => {
                    number(bytesize(&entry.value), "must be a size such as 10MB")?
                }
                _ if OBSOLETE.iter().any(|start| key.starts_with(start)) => {
                    out.warn(format!("{}: {} has no effect", entry.place, entry.key));
                    obsolete.push(name);
                    continue;
                }
                _ => entry.value.clone(),
            };
            items.push((
                name,
                if key == "pattern" {
                    "vhost_pattern"
                } else {
                    key
                },
                value,
            ));
        }
        // A policy that had only obsolete keys would be empty, which is invalid.
        let is_setting = |key: &str| !key.ends_with("_pattern") && key != "apply_to";
        obsolete.retain(|policy| {
            !items
                .iter()
                .any(|(name, key, _)| name == policy && is_setting(key))
        });
        let items = items.iter().filter(|(name, ..)| !obsolete.contains(name));
        out.set(
            option,
            Value::List(
                items
                    .map(|(name, key, value)| format!("{name}.{key}={value}"))
                    .collect(),
            ),
            &place,
        );
    }
    Ok(())
}

/// Parses milliseconds, or numbers with units such as `1h30m`.
fn duration_ms(mut text: &str) -> Option<u64> {
    const DAY: f64 = 86_400e3;
    let mut sum = None;
    while !text.is_empty() {
        let (number, rest) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
        let (unit, rest) = rest.split_at(
            rest.find(|c: char| !c.is_alphabetic())
                .unwrap_or(rest.len()),
        );
        let factor = match unit {
            "" | "ms" => 1.0,
            "s" => 1e3,
            "m" => 60e3,
            "h" => 3_600e3,
            "d" => DAY,
            "w" => 7.0 * DAY,
            "f" => 14.0 * DAY,
            _ => return None,
        };
        *sum.get_or_insert(0.0) += number.parse::<f64>().ok()? * factor;
        text = rest;
    }
    format!("{:.0}", sum?).parse().ok()
}

/// Unlike in the keys for memory and disks, `KB`, `MB` and `GB` are powers of 1,024 here.
fn bytesize(text: &str) -> Option<u64> {
    rabbitmq_size(text.trim_end_matches(['B', 'b']))
}

fn prefetch(entries: &mut Vec<Entry>, out: &mut Translation) -> Result<(), Error> {
    // The term is `{Global, Count}`. RabbitMQ limits the whole channel only if that is permitted
    // explicitly, and Warren has no default for such a limit.
    let mut keys = "default_consumer_prefetch.false default_consumer_prefetch.true";
    if let Some(entry) = take(entries, "deprecated_features.permit.global_qos") {
        let is_permitted = switch(&entry)?;
        out.set_text("amqp.global_prefetch", is_permitted, &entry.place);
        if is_permitted {
            keys = "default_consumer_prefetch.false";
        }
    }
    if let Some(entry) = take_last(entries, keys) {
        out.set_text("amqp.default_prefetch", entry.value, &entry.place);
    }
    Ok(())
}

fn queue_types(entries: &mut Vec<Entry>, out: &mut Translation) -> Result<(), Error> {
    let (mut enabled, mut place) = (Vec::new(), None);
    for kind in ["classic", "quorum", "stream"] {
        let entry = take_last(
            entries,
            &format!("queue_types.{kind}.enabled {kind}_queues_enabled"),
        );
        if entry.as_ref().map_or(Ok(true), switch)? {
            enabled.push(kind.to_owned());
        }
        place = entry.map(|entry| entry.place).or(place);
    }
    if let Some(place) = place {
        out.set("queues.types", Value::List(enabled), &place);
    }
    Ok(())
}

fn interceptors(entries: &mut Vec<Entry>, out: &mut Translation) -> Result<(), Error> {
    // In Erlang terms, the timestamp's `overwrite` counts only together with `incoming`.
    let module = "message_interceptors.rabbit_msg_interceptor";
    if take(entries, &format!("{module}_timestamp.incoming")).is_none() {
        take(entries, &format!("{module}_timestamp.overwrite"));
    }
    for name in ["timestamp", "routing_node"] {
        let keys = format!(
            "message_interceptors.incoming.set_header_{name}.overwrite {module}_{name}.overwrite \
             incoming_message_interceptors.set_header_{name}"
        );
        if let Some(entry) = take_last(entries, &keys) {
            let mode = if switch(&entry)? {
                "overwrite"
            } else {
                "if-absent"
            };
            out.set_text(&format!("interceptors.{name}"), mode, &entry.place);
        }
    }
    let keys =
        format!("message_interceptors.outgoing.timestamp.enabled {module}_timestamp.outgoing");
    if let Some(entry) = take_last(entries, &keys) {
        out.set_text("interceptors.sent_time", switch(&entry)?, &entry.place);
    }
    Ok(())
}

fn credential_validator(entries: &mut Vec<Entry>, out: &mut Translation) -> Result<(), Error> {
    if let Some(backend) = take(entries, "credential_validator.validation_backend") {
        match backend.value.strip_prefix("rabbit_credential_validator_") {
            Some("accept_everything") => {}
            Some("min_password_length") => match take(entries, "credential_validator.min_length") {
                Some(entry) => out.set_text("users.password_len_min", entry.value, &entry.place),
                None => out.set_text("users.password_len_min", 5, &backend.place),
            },
            Some("password_regexp") => {
                let entry = take(entries, "credential_validator.regexp");
                let entry =
                    entry.ok_or_else(|| backend.wrong("needs credential_validator.regexp"))?;
                out.set_text("users.password_pattern", entry.value, &entry.place);
            }
            // A plugin's validator cannot be obeyed.
            _ => {
                entries.push(backend);
                return Ok(());
            }
        }
    }
    for key in [
        "credential_validator.min_length",
        "credential_validator.regexp",
    ] {
        for Entry { place, .. } in take_below(entries, key) {
            out.warn(format!(
                "{place}: {key} has no effect without its validation_backend, as in RabbitMQ"
            ));
        }
    }
    Ok(())
}
