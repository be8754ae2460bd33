//! MQTT's messages, topics and settings. The packets are in `warren_codec`, and the replicated state is in
//! `queue/machine/store.rs`.

use sha2::{Digest as _, Sha256};

pub use self::properties::Properties;
use crate::name::ClientId;

pub(crate) mod convert;
pub mod message;
pub mod patterns;
pub mod properties;
pub(crate) mod stored;
pub mod topic;

/// How many publishes with QoS 1 or 2 a client may have unfinished.
pub const RECEIVE_MAX: u16 = 1_024;

/// Neither an alarm nor retained messages refuse a will up to this size, or one client could keep all others from connecting.
/// It takes about as much room as its session does anyway.
pub const SMALL_WILL_BYTES: u32 = 1 << 10;

/// An argument that tells a binding from an earlier one with the same key, so that a late Unbind cannot remove it.
pub const GENERATION: &str = "x-mqtt-generation";

/// A client id as the broker keeps it, which fits into the name of a queue.
pub fn client_id(sent: &str) -> ClientId {
    fitted(sent, 233).into()
}

/// The name of a session's queue, as in RabbitMQ. All messages take that for QoS 1; one for QoS 0 can only have come from
/// there.
pub fn session_queue(client_id: &ClientId, qos: Qos) -> String {
    format!("mqtt-subscription-{client_id}qos{}", qos.min(Qos::AtLeastOnce) as u8)
}

/// The name of a shared subscription's queue.
pub fn share_queue(share: &str, binding_key: &str) -> String {
    format!("mqtt-share-{}-{}", fitted(share, 200), digest(binding_key))
}

/// What the store keeps of a session's user.
pub fn user_digest(name: &str) -> u64 {
    Sha256::digest(name)[..8].iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// The name itself if it can be part of a queue's name, or else its beginning and its digest.
fn fitted(name: &str, len_max: usize) -> String {
    if name.len() <= len_max && !name.contains(['\r', '\n']) {
        return name.to_owned();
    }
    format!("{}-{}", name[..name.floor_char_boundary(len_max - 33)].replace(['\r', '\n'], ""), digest(name))
}

fn digest(text: &str) -> String {
    Sha256::digest(text)[..16].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The consumer of a session's own queue fences its predecessor as a bridge's consumer does, under this number.
pub const NO_BRIDGE: u64 = 0;

/// The quality of service: how often a message may arrive (MQTT 5, section 4.3).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Qos {
    #[default]
    AtMostOnce = 0,
    AtLeastOnce = 1,
    ExactlyOnce = 2,
}

impl Qos {
    /// `None` above 2.
    #[inline]
    pub fn of(level: u8) -> Option<Self> {
        [Self::AtMostOnce, Self::AtLeastOnce, Self::ExactlyOnce].get(usize::from(level)).copied()
    }
}
