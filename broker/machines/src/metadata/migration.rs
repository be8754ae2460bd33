//! The stored state of a vhost's migration into this cluster from another broker, its *source*. Any
//! node can resume the migration from this record.
//!
//! At first this cluster *relays* the clients' connections to the source. The *switch* then locks
//! the clients out of the source, copies the messages while the clients wait (the *pause*), and
//! commits. From then on this cluster serves the vhost.
//!
//! ```text
//!  start           switch                           commit
//!  ─▶ Copying ─▶ Relaying ─▶ Locking ─▶ Moving ─────▶ Opening ─▶ Releasing ─▶ Done
//!        ▲          │           │         │
//!        │    abort ▼           ▼         │ any failure, or abort
//!        │       Aborted ◀── Unlocking ◀──┘
//!        └──────────────────────┘
//! ```
//!
//! Invariants:
//! - Only one broker serves the vhost: the source until `Locking`, this cluster from `Releasing`
//!   on.
//! - Until the commit, the source keeps every message, and only the migration can use the copies
//!   here.
//! - A permission is in the record before it is taken away at the source.
//! - Until the commit, only the migration changes the vhost's definitions. Its changes name the
//!   revision that they were decided on, so those of a node that was frozen or cut off are refused.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::permission::SetPermissions;

/// The user name under which the broker publishes the copied messages to their queues.
pub const MIGRATION_USER_NAME: &str = "migration";

/// The state of one vhost's migration, as the metadata store it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migration {
    /// The record's version. The machine sets it to a new number at each change of the record.
    pub revision: u64,
    /// How far the migration has come.
    pub stage: Stage,
    /// The broker from which the vhost moves.
    pub source: SourceBroker,
    /// The users that the migration has copied. They are deleted if the source deletes them before
    /// the switch.
    pub users: BTreeSet<String>,
    /// Whether the source's global parameters, and its users without permissions in any vhost, are
    /// copied too.
    pub is_whole: bool,
    /// The number of attempts to switch over to this cluster that have consumed messages from the
    /// source. The source may count each attempt as a delivery of those messages.
    pub attempts: u64,
    /// The latest attempt to switch the clients over to this cluster.
    pub switch: SwitchAttempt,
}

/// A stage of a migration. The module's diagram shows their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// Clients are relayed to the source, while the vhost's definitions are being copied from
    /// there.
    #[default]
    Copying,
    /// The definitions have been copied, and clients are relayed to the source until the switch.
    Relaying,
    /// Clients wait. They lose their permissions and connections at the source, and the definitions
    /// are copied again.
    Locking,
    /// The switch is being undone: the permissions are put back at the source, and the copies of
    /// messages here are deleted. A client waits until the source admits it again.
    Unlocking {
        /// Whether the migration ends after the unlocking, instead of relaying again.
        is_aborted: bool,
    },
    /// The migration was aborted. Clients are relayed as long as the vhost exists here, because an
    /// empty copy must not serve them.
    Aborted,
    /// Clients wait while the messages are copied.
    Moving,
    /// The switch is committed. Clients wait until the vhost's shovels have subscribed to its
    /// exchanges.
    Opening,
    /// This cluster serves the clients. The original messages are acknowledged at the source, and
    /// shovels are set up for those that stay there.
    Releasing,
    /// The vhost has moved to this cluster.
    Done,
}

/// The broker from which a vhost moves, and how it is reached.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceBroker {
    /// The URLs of the HTTP API of the source's nodes, without a user.
    pub api: Vec<String>,
    /// The URIs of the AMQP ports of the source's nodes, without a user.
    pub amqp: Vec<String>,
    /// The name of an administrator at the source.
    pub user: String,
    /// The administrator's password, encrypted with the cluster's secret. It is erased when the
    /// migration ends.
    pub sealed_password: String,
    /// The source's version, such as 3.10.8.
    pub version: String,
    /// The source's `internal_cluster_id`, to notice that an address leads to another cluster now.
    pub cluster_id: String,
    /// The limit on channels that the source offers in `connection.tune`; 0: no limit.
    pub channel_max: u16,
    /// The frame size that the source offers in `connection.tune`; 0: no limit.
    pub frame_max: u32,
}

/// An attempt to switch a vhost's clients and messages from the source to this cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SwitchAttempt {
    /// When the attempt began, in milliseconds since 1970.
    pub began_ms: u64,
    /// The longest time for which clients may have to wait during the switch.
    pub pause_ms_max: u64,
    /// How long clients had to wait during the switch; `None` until this cluster serves the vhost.
    pub pause_ms: Option<u64>,
    /// Why the attempt was undone or cut short; empty if it was not.
    pub failure: String,
    /// The permissions that are taken away at the source, by user.
    pub permissions: BTreeMap<String, SetPermissions>,
    /// The clients that were connected, described for operators.
    pub clients: BTreeSet<String>,
    /// The queues that have messages, or whose mode is not [`TransferMode::Copied`], by name.
    pub queues: BTreeMap<String, QueueTransfer>,
    /// The names of the source's delayed exchanges whose messages a shovel collects after the
    /// switch. No other delayed exchange may hold messages.
    pub delayed: BTreeSet<String>,
    /// The random id of the migration task that copies the messages; 0 until the copying begins.
    pub driver: u64,
    /// Whether the original messages were acknowledged at the source, as far as that was possible.
    pub is_released: bool,
}

/// How one queue's messages move, and how many have moved.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueTransfer {
    /// How the messages get to this cluster.
    pub way: TransferMode,
    /// The number of messages in the source's queue once the clients were locked out of the source.
    pub found: u64,
    /// The messages that this cluster's queue had accepted when the switch was committed.
    pub moved: CopiedMessages,
    /// The number of messages that were still at the source after the switch. A shovel moves them.
    pub left: u64,
}

/// How a queue's messages get from the source to this cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferMode {
    /// The messages are copied while the clients wait for the switch.
    #[default]
    Copied,
    /// The messages are copied during the pause, but the source may put more into the queue later.
    /// A shovel collects those.
    Collected,
    /// No message is copied during the pause. A shovel moves all of them afterwards.
    Followed,
    /// A shovel moves all messages after the pause, and also those that the source puts into the
    /// queue later.
    FollowedAndCollected,
}

/// Identifies the messages at the head of a source queue that were copied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedMessages {
    /// The number of messages.
    pub count: u64,
    /// For a queue: the sum of the messages' hashes, by which the migration recognizes them at the
    /// source again. For a stream: the offset after the last copied message.
    pub mark: u64,
}

impl TransferMode {
    /// Whether a shovel moves the queue's messages after the pause, instead of their being copied
    /// during it.
    pub fn is_shoveled_after_switch(self) -> bool {
        matches!(self, Self::Followed | Self::FollowedAndCollected)
    }

    /// Whether the source may put more messages into the queue after the switch, which a shovel has
    /// to collect.
    pub fn expects_late_messages(self) -> bool {
        matches!(self, Self::Collected | Self::FollowedAndCollected)
    }
}

impl Stage {
    /// Whether the source serves the clients.
    pub fn is_served_by_source(self) -> bool {
        matches!(self, Self::Copying | Self::Relaying | Self::Aborted)
    }

    /// Whether clients must have no permissions at the source in this stage.
    pub fn is_source_locked(self) -> bool {
        matches!(self, Self::Locking | Self::Moving) || self.is_switch_committed()
    }

    /// Whether the switch is committed, so that this cluster's queues are the authoritative ones.
    pub fn is_switch_committed(self) -> bool {
        self == Self::Opening || self.is_served_here()
    }

    /// Whether this cluster serves the clients.
    pub fn is_served_here(self) -> bool {
        matches!(self, Self::Releasing | Self::Done)
    }
}

impl Migration {
    /// A copy of the record in `stage`. If the migration ends with that stage, the copy lacks the
    /// source's secrets.
    pub fn with_stage(&self, stage: Stage) -> Self {
        let mut next = Self {
            stage,
            ..self.clone()
        };
        if matches!(stage, Stage::Aborted | Stage::Done) {
            next.source.sealed_password.clear();
        }
        if stage == Stage::Done {
            // The query of a URI or URL may contain the password of a key.
            next.source.amqp.clear();
            for url in &mut next.source.api {
                if let Some(query_start) = url.find('?') {
                    url.truncate(query_start);
                }
            }
        }
        next
    }
}

impl std::fmt::Debug for SourceBroker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Source")
            .field("cluster_id", &self.cluster_id)
            .finish_non_exhaustive()
    }
}
