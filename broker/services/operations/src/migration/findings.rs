//! What a plan says of a vhost: what will not come along or behaves otherwise, and how long the
//! move takes.

use std::collections::BTreeSet;

use serde_json::Value;
use warren_bridge::definition::{SHOVEL_COMPONENT, UPSTREAM_COMPONENT};
use warren_machines::metadata::migration::{SourceBroker, SwitchAttempt, TransferMode};

use super::source::{items, text};
use super::survey::{
    DELIVERY_LIMIT_DEFAULT, Listing, delivery_limit, is_version_3, number, setting,
};

/// What the estimate assumes: rough figures for both brokers on one machine of two cores.
const SWITCH_MS: u64 = 1_200;
const QUEUE_MS: u64 = 2;
const STREAM_MS: u64 = 500;
const MESSAGES_PER_MS: u64 = 30;
const BYTES_PER_MS: u64 = 30_000;
/// What a stored message takes besides its body, with usual properties.
const OVERHEAD_BYTES: u64 = 256;
/// Queues that would make the pause longer than this are proposed to follow. Many clients try to
/// connect for five seconds.
const PAUSE_MS_SHORT: u64 = 4_000;
/// So are queues whose messages would wait this long once more.
const TIMER_MS_LONG: u64 = 60_000;
/// A finding names no more objects than this.
const NAMES_MAX: usize = 10;

/// The messages of a queue, with the unacknowledged ones.
pub(super) fn messages(queue: &Value) -> u64 {
    queue["ready"].as_u64().map_or_else(
        || number(queue, "messages"),
        |ready| ready + number(queue, "messages_unacknowledged"),
    )
}

/// The disk space that the vhost's messages take on each of their replicas.
pub(super) fn bytes(listing: &Listing) -> u64 {
    listing
        .shared_queues()
        .map(|queue| number(queue, "message_bytes") + OVERHEAD_BYTES * messages(queue))
        .sum()
}

/// About how long a queue's messages take to copy, in milliseconds.
fn copy_ms(queue: &Value) -> u64 {
    let count = messages(queue);
    let stream_ms = if queue["type"] == "stream" {
        STREAM_MS
    } else {
        0
    };
    count.min(1) * QUEUE_MS
        + stream_ms
        + (count / MESSAGES_PER_MS).max(number(queue, "message_bytes") / BYTES_PER_MS)
}

/// The estimated pause, in milliseconds, and the findings. `export` has the source's definitions,
/// which took `export_ms`. `switch` is what a switch would do now, or why it would be refused.
pub(super) fn of(
    vhost: &str,
    listing: &Listing,
    (export, export_ms): (&Value, u64),
    source: &SourceBroker,
    switch: &Result<SwitchAttempt, String>,
) -> (u64, Vec<String>) {
    let (user, mut notes) = (
        &*source.user,
        Vec::from_iter(
            switch
                .as_ref()
                .err()
                .map(|reason| format!("a switch would be refused now: {reason}")),
        ),
    );
    let way = |queue: &Value| {
        switch
            .as_ref()
            .ok()
            .and_then(|switch| switch.queues.get(text(queue, "name")))
            .map_or(TransferMode::Copied, |account| account.way)
    };
    let mut find =
        |objects: &[Value], field: &str, applies: &dyn Fn(&Value) -> bool, finding: &str| {
            let names: BTreeSet<&str> = objects
                .iter()
                .filter(|one| applies(one))
                .map(|one| text(one, field))
                .collect();
            let mut shown: Vec<String> = names
                .iter()
                .take(NAMES_MAX)
                .map(|name| format!("'{name}'"))
                .collect();
            shown.extend(
                (names.len() > NAMES_MAX).then(|| format!("and {} more", names.len() - NAMES_MAX)),
            );
            notes.extend((!names.is_empty()).then(|| format!("{finding}: {}", shown.join(", "))));
        };
    let has_user = |section: &str, field: &str, client: &Value, is_elsewhere: bool| {
        items(&export[section])
            .iter()
            .any(|one| one[field] == client["user"] && !(is_elsewhere && one["vhost"] == vhost))
    };
    let clients = &listing.connections;
    find(
        clients,
        "user",
        &|one| text(one, "protocol").contains("stream"),
        "clients of the stream protocol are not relayed, and change their address at the switch; \
         their stored offsets and their producers' sequences are not moved",
    );
    find(
        clients,
        "user",
        &|one| text(one, "protocol").contains("MQTT"),
        "MQTT clients are not relayed, and change their address at the switch; retained messages \
         are not moved",
    );
    find(
        clients,
        "user",
        &|one| text(one, "protocol").contains("STOMP"),
        "STOMP clients are not relayed, and change their address at the switch; their durable \
         queues are moved",
    );
    find(
        clients,
        "user",
        &|one| one["user"] != "none" && !has_user("users", "name", one, false),
        "users from LDAP or OAuth need the same auth_backends here, and the switch cannot lock \
         them out",
    );
    find(
        clients,
        "user",
        &|one| text(one, "protocol").contains("AMQP 1") || one["auth_mechanism"] == "EXTERNAL",
        "clients with AMQP 1.0 or a login by certificate are not relayed, and change their address \
         at the switch",
    );
    find(
        clients,
        "user",
        &|one| one["user"] == "guest",
        "the source may admit this user only from its own machine",
    );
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
    let (queues, has) = (&listing.queues, |queue: &Value, name| {
        setting(queue, name).is_some()
    });
    find(
        queues,
        "name",
        &|queue| queue["exclusive"] == true || queue["auto_delete"] == true,
        "exclusive and auto-delete queues end with their messages at the switch, as in a restart",
    );
    find(
        queues,
        "name",
        &|queue| {
            queue["durable"] == false && queue["exclusive"] != true && queue["auto_delete"] != true
        },
        "transient queues move to one node, and end with it",
    );
    find(
        queues,
        "name",
        &|queue| {
            setting(queue, "expires")
                .and_then(Value::as_u64)
                .is_some_and(|ms| ms < 5 * PAUSE_MS_SHORT)
        },
        "queues may expire before their consumers are back",
    );
    find(
        queues,
        "name",
        &|queue| way(queue).is_shoveled_after_switch(),
        "these queues follow by shovels, so their new messages overtake the old ones",
    );
    find(
        queues,
        "name",
        &|queue| queue["type"] == "stream",
        "streams are copied with offsets from 0 and with new times; offsets that readers have \
         stored do not fit",
    );
    find(
        queues,
        "name",
        &|queue| has(queue, "message-ttl"),
        "the time to live of moved messages starts again",
    );
    find(
        queues,
        "name",
        &|queue| way(queue).expects_late_messages(),
        "the source may go on putting messages into these queues, so shovels collect them until \
         you delete those",
    );
    let is_long_timer = |queue: &Value| {
        setting(queue, "message-ttl").and_then(Value::as_u64) >= Some(TIMER_MS_LONG)
            && has(queue, "dead-letter-exchange")
    };
    find(
        queues,
        "name",
        &|queue| is_long_timer(queue) && messages(queue) > 0,
        "messages wait to become dead letters, and will wait their whole time again; to avoid \
         that, switch when these queues are empty",
    );
    if is_version_3(source) {
        let limit = format!(
            "quorum queues have no delivery limit in {}, and here one of {DELIVERY_LIMIT_DEFAULT}, \
             after which a message is dropped or dead-lettered. To keep that away, give them a \
             policy with \"delivery-limit\": -1 here after the switch",
            source.version
        );
        find(
            queues,
            "name",
            &|queue| queue["type"] == "quorum" && delivery_limit(queue, source).is_none(),
            &limit,
        );
        find(
            queues,
            "name",
            &|queue| has(queue, "dead-letter-exchange"),
            "the counts in x-death begin again when a client publishes a message anew; an \
             application that counts its retries so needs a header of its own, or has to reject \
             the message",
        );
        find(
            queues,
            "name",
            &|queue| has(queue, "ha-mode"),
            "mirroring policies have no effect, because every durable queue is replicated",
        );
    }
    let is_hashed = |exchange: &Value| {
        let kind = exchange["arguments"]
            .get("x-delayed-type")
            .unwrap_or_else(|| &exchange["type"]);
        kind == "x-consistent-hash" || (kind == "x-modulus-hash" && is_version_3(source))
    };
    find(
        items(&listing.exchanges),
        "name",
        &is_hashed,
        "the source does not tell in which order hash exchanges were bound. They are bound in the \
         order of the queues' names and numbers; if that was another, keys go to other queues than \
         before",
    );
    find(
        items(&listing.exchanges),
        "name",
        &|exchange| is_version_3(source) && !exchange["arguments"]["hash-header"].is_null(),
        "headers are hashed as in RabbitMQ 3.13 and later, which differs from earlier versions",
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
        "delayed messages cannot be read out: the source must run until the last is due, and \
         routes them by its own bindings",
    );
    find(
        &listing.parameters,
        "name",
        &|one| [SHOVEL_COMPONENT, UPSTREAM_COMPONENT].contains(&text(one, "component")),
        "shovels and upstreams start here at the switch, and are removed at the source; a URI that \
         names the source must be changed then",
    );
    let is_nested = |binding: &Value| {
        let mut values = binding["arguments"]
            .as_object()
            .into_iter()
            .flatten()
            .map(|(_, value)| value);
        binding["vhost"] == vhost && values.any(|value| value.is_array() || value.is_object())
    };
    find(
        items(&export["bindings"]),
        "destination",
        &is_nested,
        "an export loses the types within a binding's arrays and tables, so applications must bind \
         these again",
    );
    let mut copied = Vec::from_iter(
        listing
            .shared_queues()
            .filter(|queue| !way(queue).is_shoveled_after_switch()),
    );
    copied.sort_by_key(|queue| std::cmp::Reverse(copy_ms(queue)));
    let pause_ms = SWITCH_MS + export_ms + copied.iter().map(|queue| copy_ms(queue)).sum::<u64>();
    let (mut short_ms, mut options) = (pause_ms, String::new());
    for queue in copied
        .iter()
        .take(NAMES_MAX)
        .filter(|queue| queue["auto_delete"] != true)
    {
        if short_ms > PAUSE_MS_SHORT && copy_ms(queue) > PAUSE_MS_SHORT / 10 {
            short_ms -= copy_ms(queue);
            options += &format!(" --follow '{}'", text(queue, "name"));
        }
    }
    if !options.is_empty() {
        let seconds = short_ms.div_ceil(1_000);
        notes.push(format!("`migrate switch{options}` would pause for about {seconds} s; new messages then overtake the old ones in those queues"));
    }
    if pause_ms > warren_api::PAUSE_MS_DEFAULT {
        notes.push(format!(
            "copying all messages needs --max-pause {} or more",
            pause_ms.div_ceil(1_000)
        ));
    }
    if is_version_3(source) {
        notes.push(format!(
            "RabbitMQ {} takes messages of up to 128 MiB; amqp.message_size_max is 16 MiB here \
             unless you set it",
            source.version
        ));
    }
    notes.push("rabbitmq.conf, static shovels and tools that use the HTTP API do not come along; the source will see this cluster's addresses".to_owned());
    (pause_ms, notes)
}
