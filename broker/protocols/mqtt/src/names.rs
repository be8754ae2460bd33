//! The names and the bounds that connections, machines and operators' verbs agree on.

use sha2::{Digest as _, Sha256};
use warren_machines::auth::Principal;
use warren_model::mqtt::Qos;
use warren_model::name::ClientId;

/// The name of a virtual host's store, and the beginning of those of the nodes' inboxes.
pub const STORE: &str = "amq.mqtt.store";
pub const INBOX: &str = "amq.mqtt.inbox";

/// How many publishes with QoS 1 or 2 an MQTT 5 client may have unfinished.
pub const RECEIVE_MAX: u16 = 1_024;

/// The packet ids up to this one are for the deliveries of a persistent session's backlog, and the
/// others are its connection's.
pub const SESSION_IDS: u64 = 60_000;

/// How often the outcome of a change of the metadata is polled.
pub const POLL_MS: u64 = 2;

/// Neither an alarm nor retained messages refuse a will up to this size, or one client could keep
/// all others from connecting. It takes about as much room as its session does anyway.
pub const SMALL_WILL_BYTES: u32 = 1 << 10;

/// An argument that tells a binding from an earlier one with the same key, so that a late Unbind
/// cannot remove it.
pub const GENERATION: &str = "x-mqtt-generation";

/// A client id as the broker keeps it, which fits into the name of a queue.
pub fn client_id(sent: &str) -> ClientId {
    fitted(sent, 233).into()
}

/// Whether a filter that matches a routing key must not get its messages (MQTT 5, section 4.7.2).
pub fn is_hidden(filter: &str, key: &str) -> bool {
    key.starts_with('$') && filter.starts_with(['*', '+', '#'])
}

/// The name of a session's queue in RabbitMQ. Permissions and policies go by it, and such a queue
/// may have been imported.
pub fn session_queue(client_id: &ClientId, qos: Qos) -> String {
    format!(
        "mqtt-subscription-{client_id}qos{}",
        qos.min(Qos::AtLeastOnce) as u8
    )
}

/// The name of a shared subscription's queue.
pub fn share_queue(share: &str, binding_key: &str) -> String {
    format!("mqtt-share-{}-{}", fitted(share, 200), digest(binding_key))
}

/// What the store keeps of a session's user. It differs for a namesake in another backend.
pub fn user_digest(user: &Principal) -> u64 {
    Sha256::digest(format!("{} {}", user.realm().name(), user.name))[..8]
        .iter()
        .fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// The name itself if it can be part of a queue's name, or else its beginning and its digest.
fn fitted(name: &str, len_max: usize) -> String {
    if name.len() <= len_max && !name.contains(['\r', '\n']) {
        return name.to_owned();
    }
    format!(
        "{}-{}",
        name[..name.floor_char_boundary(len_max - 33)].replace(['\r', '\n'], ""),
        digest(name)
    )
}

fn digest(text: &str) -> String {
    Sha256::digest(text)[..16]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}
