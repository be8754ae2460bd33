//! What a plan says of a vhost: what will not come along or behaves otherwise, and how long the move takes.

use std::collections::BTreeSet;

use serde_json::Value;
use warren_bridge::definition::{SHOVEL, UPSTREAM};

use super::source::{items, text};
use super::survey::{Listing, number, setting};

/// The switch and each failure of a mover may count as a delivery. A lower limit than this leaves little room for them.
pub(super) const DELIVERY_LIMIT_MIN: u64 = 5;
/// What the estimate assumes: rough figures for both brokers on one machine of two cores.
const SWITCH_MS: u64 = 700;
const QUEUE_MS: u64 = 15;
const MESSAGES_PER_MS: u64 = 30;
const BYTES_PER_MS: u64 = 30_000;
/// What a stored message takes besides its body, with usual properties.
const OVERHEAD_BYTES: u64 = 256;
const PAUSE_MS_MAX: u64 = warren_admin_api::PAUSE_MS_DEFAULT;
/// A finding names no more objects than this.
const NAMES_MAX: usize = 10;

/// The messages of a queue, with the unacknowledged ones.
pub(super) fn messages(queue: &Value) -> u64 {
    queue["ready"]
        .as_u64()
        .map_or_else(|| number(queue, "messages"), |ready| ready + number(queue, "messages_unacknowledged"))
}

/// The disk space that the vhost's messages take on each of their replicas.
pub(super) fn bytes(listing: &Listing) -> u64 {
    listing.shared_queues().map(|queue| number(queue, "message_bytes") + OVERHEAD_BYTES * messages(queue)).sum()
}

/// Whether clients take messages from the queue.
pub(super) fn is_consumed(queue: &Value) -> bool {
    let gets =
        ["get", "get_no_ack", "get_empty"].map(|kind| &queue["message_stats"][format!("{kind}_details")]["rate"]);
    // Only a worker that polls finds the queue empty.
    number(queue, "consumers") > 0
        || number(&queue["message_stats"], "get_empty") > 0
        || gets.iter().any(|rate| rate.as_f64() > Some(0.0))
}

pub(super) fn is_below(queue: &Value, name: &str, min: u64) -> bool {
    setting(queue, name).and_then(Value::as_u64).is_some_and(|value| value < min)
}

/// Whether the queue's messages only leave it as dead letters.
pub(super) fn may_be_timed(queue: &Value) -> bool {
    setting(queue, "dead-letter-exchange").is_some() && !is_consumed(queue)
}

/// The estimated pause, in milliseconds, and the findings. `export` has the source's definitions, which took `export_ms`.
pub(super) fn of(vhost: &str, listing: &Listing, (export, export_ms): (&Value, u64), user: &str) -> (u64, Vec<String>) {
    let mut notes = Vec::new();
    let mut find = |objects: &[Value], field: &str, applies: &dyn Fn(&Value) -> bool, finding: &str| {
        let names: BTreeSet<&str> = objects.iter().filter(|one| applies(one)).map(|one| text(one, field)).collect();
        let mut shown: Vec<String> = names.iter().take(NAMES_MAX).map(|name| format!("'{name}'")).collect();
        shown.extend((names.len() > NAMES_MAX).then(|| format!("and {} more", names.len() - NAMES_MAX)));
        notes.extend((!names.is_empty()).then(|| format!("{finding}: {}", shown.join(", "))));
    };
    let has_user = |section: &str, field: &str, client: &Value, is_elsewhere: bool| {
        items(&export[section])
            .iter()
            .any(|one| one[field] == client["user"] && !(is_elsewhere && one["vhost"] == vhost))
    };
    let speaks_other = |one: &Value| ["STOMP", "stream"].iter().any(|name| text(one, "protocol").contains(name));
    let clients = &listing.connections;
    find(clients, "protocol", &speaks_other, "clients use protocols that Warren lacks");
    find(
        clients,
        "user",
        &|one| text(one, "protocol").contains("MQTT"),
        "MQTT clients are not relayed, and change their address at the switch; retained messages are not moved",
    );
    find(
        clients,
        "user",
        &|one| one["user"] != "none" && !has_user("users", "name", one, false),
        "users from LDAP or OAuth need the same auth_backends here, and the switch cannot lock them out",
    );
    find(
        clients,
        "user",
        &|one| text(one, "protocol").contains("AMQP 1") || one["auth_mechanism"] == "EXTERNAL",
        "clients with AMQP 1.0 or a login by certificate are not relayed, and change their address at the switch",
    );
    find(clients, "user", &|one| one["user"] == "guest", "the source may admit this user only from its own machine");
    find(
        clients,
        "user",
        &|one| one["user"] == user,
        "clients log in as the migration's administrator, whom the switch cannot lock out",
    );
    find(
        clients,
        "user",
        &|one| has_user("permissions", "user", one, true),
        "these users have other vhosts too; switch those together that one application uses",
    );
    let (queues, has) = (&listing.queues, |queue: &Value, name| setting(queue, name).is_some());
    let is_retry = |queue: &Value| may_be_timed(queue) && has(queue, "message-ttl");
    let ttl_ms =
        queues.iter().filter(|queue| is_retry(queue)).filter_map(|queue| setting(queue, "message-ttl")?.as_u64()).max();
    find(
        queues,
        "name",
        &|queue| queue["exclusive"] == true || queue["auto_delete"] == true,
        "exclusive and auto-delete queues end with their messages at the switch, as in a restart",
    );
    find(
        queues,
        "name",
        &|queue| queue["durable"] == false && queue["exclusive"] != true && queue["auto_delete"] != true,
        "transient queues move to one node, and end with it",
    );
    find(
        queues,
        "name",
        &|queue| is_below(queue, "expires", 5 * PAUSE_MS_MAX),
        "queues may expire before their consumers are back",
    );
    find(
        queues,
        "name",
        &|queue| is_below(queue, "delivery-limit", DELIVERY_LIMIT_MIN),
        "the switch and each failure of a mover count against these low delivery limits",
    );
    find(
        queues,
        "name",
        &|queue| queue["type"] == "stream",
        "streams are copied with offsets from 0 and with new times; offsets that readers have stored do not fit",
    );
    find(
        queues,
        "name",
        &|queue| has(queue, "message-ttl") && !is_retry(queue),
        "the time to live of moved messages starts again",
    );
    find(
        queues,
        "name",
        &is_retry,
        &format!(
            "retry queues empty themselves at the source, which must run for {} s after the switch",
            ttl_ms.unwrap_or_default().div_ceil(1_000)
        ),
    );
    find(
        queues,
        "name",
        &|queue| has(queue, "internal-purpose"),
        "other brokers' federation links must be pointed here",
    );
    find(
        items(&listing.exchanges),
        "name",
        &|exchange| exchange["type"] == "x-delayed-message",
        "delayed messages cannot be read out, so the source must run until the last is due",
    );
    find(
        &listing.parameters,
        "name",
        &|one| [SHOVEL, UPSTREAM].contains(&text(one, "component")),
        "shovels and upstreams start here at the switch, and are removed at the source; a URI that names the source must be changed then",
    );
    let is_nested = |binding: &Value| {
        let mut values = binding["arguments"].as_object().into_iter().flatten().map(|(_, value)| value);
        binding["vhost"] == vhost && values.any(|value| value.is_array() || value.is_object())
    };
    find(
        items(&export["bindings"]),
        "destination",
        &is_nested,
        "an export loses the types within a binding's arrays and tables, so applications must bind these again",
    );
    let count: u64 = listing.shared_queues().filter(|queue| !is_retry(queue)).map(messages).sum();
    let lock_ms = SWITCH_MS + export_ms;
    let filled = listing.shared_queues().filter(|queue| messages(queue) > 0).count() as u64;
    let move_ms = lock_ms + filled * QUEUE_MS + (count / MESSAGES_PER_MS).max(bytes(listing) / BYTES_PER_MS);
    if move_ms > PAUSE_MS_MAX {
        let seconds = move_ms.div_ceil(1_000);
        notes.push(format!("moving {count} messages takes about {seconds} s; unless --max-pause is as long, new messages overtake old ones"));
    }
    notes.push("rabbitmq.conf, static shovels and tools that use the HTTP API do not come along; the source will see this cluster's addresses".to_owned());
    (move_ms.min(PAUSE_MS_MAX.max(lock_ms)), notes)
}
