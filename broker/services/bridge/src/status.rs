//! The status that each bridge shows to operators.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use warren_directory::clock;

/// Whether a bridge is moving messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    #[default]
    Starting,
    Running,
    /// The destination is blocked by an alarm, or refuses messages.
    Blocked,
    /// The last attempt has failed, or the bridge does not run at all.
    Failed,
}

/// The status of a bridge on the node that runs it. The counters start at 0 there.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Status {
    /// The bridge's identity in the cluster: its [`Bridge::key`](crate::definition::Bridge::key).
    pub key: String,
    pub state: State,
    /// Why the bridge is blocked or has failed, in the peer's words if there are any.
    pub reason: String,
    /// A warning for operators about a bridge that works; empty if there is none.
    pub warning: String,
    /// When `state` last changed, in milliseconds since 1970.
    pub changed_at_ms: u64,
    /// The URIs that were last connected, without secrets; empty before that.
    pub source_uri: String,
    pub destination_uri: String,
    /// Messages that the destination has confirmed, including the unroutable ones.
    pub forwarded: u64,
    /// Messages that the destination's exchange has dropped.
    pub unroutable: u64,
    /// Messages that were taken from the source and are not confirmed yet.
    pub unconfirmed: u64,
    /// The age of the oldest unconfirmed message; 0 if there is none.
    pub oldest_unconfirmed_ms: u64,
    /// The number of ready messages in the source queue. It is at most five seconds old, or a
    /// minute while nothing changes.
    pub backlog: Option<u64>,
    pub reconnects: u64,
    /// The messages that a shovel still has to move before it deletes itself.
    pub remaining: Option<u64>,
}

/// A status that its bridge writes and other threads read.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedStatus(Arc<Mutex<Status>>);

impl SharedStatus {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Status> {
        self.0.lock()
    }

    /// Sets the state and its reason. Returns whether either has changed.
    pub(crate) fn set_state(&self, state: State, reason: &str) -> bool {
        let mut status = self.lock();
        let is_new_state = status.state != state || status.changed_at_ms == 0;
        if !is_new_state && status.reason == reason {
            return false;
        }

        if is_new_state {
            status.changed_at_ms = clock::wall_clock_ms();
        }
        status.state = state;
        status.reason = reason.to_owned();
        true
    }
}
