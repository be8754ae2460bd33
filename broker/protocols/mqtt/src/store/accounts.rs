//! The memory that outlives its connections. What a connected client holds is on its connection's account.
//!
//! Each account has the limit [`crate::wire::Limits::memory`] to itself, and a full one only refuses what would add to
//! it. The sizes are estimates that do not depend on the build, because all replicas must refuse the same requests. A text
//! counts twice, since a snapshot copies it.

use serde::{Deserialize, Serialize};

use super::Client;

/// For a retained message, a will, a hold or a pending message, with its places in the indexes.
const ITEM_BYTES: usize = 192;
const SESSION_BYTES: usize = 512;
const PACKET_ID_BYTES: usize = 8;

/// Estimated memory in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accounts {
    /// The index of the retained messages.
    pub retained: u64,
    /// The sessions without a connection.
    pub sessions: u64,
    /// The wills that are sent, and have not reached all their queues.
    pub wills: u64,
}

/// What an item costs whose texts have this length.
pub(super) fn item(text_len: usize) -> u64 {
    (ITEM_BYTES + 2 * text_len) as u64
}

/// What a session costs. It stays the same until the session is taken, because only an owner changes it in place.
pub(super) fn session(id: &str, client: &Client) -> u64 {
    if client.owner.is_some() {
        return 0;
    }
    let holds = client.holds.iter().map(|hold| hold.queue.len() + hold.filter.len());
    let pending = client.pending.iter().map(|((_, key), pending)| key.len() + pending.key.len() + pending.from.len());
    let will = client.will.iter().map(|will| will.retain.as_ref().map_or(0, |retain| retain.key.len()));
    let items: u64 = holds.chain(pending).chain(will).map(item).sum();
    items + (SESSION_BYTES + 2 * id.len() + PACKET_ID_BYTES * client.unreleased.len()) as u64
}
