//! The record of a vhost that moves in from another broker, its *source*. Any node can go on from
//! the record.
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
use warren_model::name::VhostName;

use super::{Catalog, Change, Refusal, SetPermissions};

/// The name under which the broker puts the copies into their queues.
pub const COPIER: &str = "migration";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migration {
    /// Set by the machine, to a new number at each change of the record.
    pub revision: u64,
    pub stage: Stage,
    pub source: Source,
    /// The users that the migration has copied. They are deleted if the source deletes them before
    /// the switch.
    pub users: BTreeSet<String>,
    /// Whether the source's users without permissions in any vhost, and its global parameters, come
    /// along too.
    pub is_whole: bool,
    /// The switches that have taken messages from the source, which may count each as a delivery.
    pub attempts: u64,
    pub switch: Switch,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// Clients are relayed, and the definitions are being copied.
    #[default]
    Copying,
    Relaying,
    /// Clients wait. They lose their permissions and connections at the source, and the definitions
    /// are copied again.
    Locking,
    /// The permissions are put back, and the copies of messages deleted. A client waits until the
    /// source admits it.
    Unlocking {
        is_aborted: bool,
    },
    /// Clients are relayed as long as the vhost exists here: an empty copy must not serve those
    /// that are left.
    Aborted,
    /// Clients wait while the messages are copied.
    Moving,
    /// The switch is committed. Clients wait until the vhost's shovels have subscribed to its
    /// exchanges.
    Opening,
    /// Clients are served. The originals are acknowledged, and shovels are set for what stays at
    /// the source.
    Releasing,
    Done,
}

/// How the source is reached.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    /// The URLs of its nodes' HTTP API, and the URIs of their AMQP ports, without a user.
    pub api: Vec<String>,
    pub amqp: Vec<String>,
    /// An administrator. The password is encrypted with the cluster's secret, and forgotten when
    /// the migration ends.
    pub user: String,
    pub sealed_password: String,
    /// Its version, such as 3.10.8.
    pub version: String,
    /// Its `internal_cluster_id`, to notice that an address leads to another cluster now.
    pub cluster_id: String,
    /// What it offers in `connection.tune`; 0: no limit.
    pub channel_max: u16,
    pub frame_max: u32,
}

/// The latest attempt to switch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Switch {
    /// In milliseconds since 1970.
    pub began_ms: u64,
    pub pause_ms_max: u64,
    /// How long clients have waited, once the vhost is open.
    pub pause_ms: Option<u64>,
    /// Why the attempt was undone or cut short; empty if it was not.
    pub failure: String,
    /// The permissions that are taken away at the source, by user.
    pub permissions: BTreeMap<String, SetPermissions>,
    /// The clients that were connected, described for operators.
    pub clients: BTreeSet<String>,
    /// The queues that have messages or are not just copied, by name.
    pub queues: BTreeMap<String, Account>,
    /// The source's delayed exchanges whose messages are collected. No other may have any.
    pub delayed: BTreeSet<String>,
    /// The random id of the driver that copies the messages; 0 before that.
    pub driver: u64,
    /// Whether the originals were acknowledged, as far as that was possible.
    pub is_released: bool,
}

/// What becomes of one queue's messages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    pub way: Way,
    /// The messages at the source when it was locked.
    pub found: u64,
    /// The messages that the queue here had taken at the commit.
    pub moved: Copied,
    /// The messages that were still at the source after the switch. A shovel moves them.
    pub left: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Way {
    /// The messages are copied during the pause.
    #[default]
    Copied,
    /// The same, but the source may go on putting messages into the queue. A shovel collects those.
    Collected,
    /// All messages follow by a shovel.
    Followed,
    /// The same, and the source may put more into the queue.
    FollowedAndCollected,
}

/// The first messages of a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copied {
    pub count: u64,
    /// The sum of their hashes, by which they are known again. For a stream, the offset after the
    /// last.
    pub mark: u64,
}

impl Way {
    pub fn is_followed(self) -> bool {
        matches!(self, Self::Followed | Self::FollowedAndCollected)
    }

    pub fn is_collected(self) -> bool {
        matches!(self, Self::Collected | Self::FollowedAndCollected)
    }
}

impl Stage {
    pub fn name(self) -> &'static str {
        match self {
            Self::Copying => "copying",
            Self::Relaying => "relaying",
            Self::Locking | Self::Moving | Self::Opening => "switching",
            Self::Unlocking { .. } => "unlocking",
            Self::Aborted => "aborted",
            Self::Releasing => "releasing",
            Self::Done => "done",
        }
    }

    /// Whether the source serves the clients.
    pub fn is_relayed(self) -> bool {
        matches!(self, Self::Copying | Self::Relaying | Self::Aborted)
    }

    /// Whether clients are to have no permissions at the source.
    pub fn is_locked(self) -> bool {
        matches!(self, Self::Locking | Self::Moving) || self.has_moved()
    }

    /// Whether the queues here are the real ones.
    pub fn has_moved(self) -> bool {
        self == Self::Opening || self.is_open()
    }

    /// Whether this cluster serves the clients.
    pub fn is_open(self) -> bool {
        matches!(self, Self::Releasing | Self::Done)
    }
}

impl Migration {
    /// The record in another stage.
    pub fn at(&self, stage: Stage) -> Self {
        let mut next = Self {
            stage,
            ..self.clone()
        };
        if matches!(stage, Stage::Aborted | Stage::Done) {
            next.source.sealed_password.clear();
        }
        if stage == Stage::Done {
            // A query may have the password of a key.
            next.source.amqp.clear();
            next.source
                .api
                .iter_mut()
                .for_each(|url| url.truncate(url.find('?').unwrap_or(url.len())));
        }
        next
    }

    /// The change that stores this record, unless the stored one has another revision by now.
    pub fn store(self, vhost: &VhostName) -> Change {
        Change::SetMigration {
            vhost: vhost.clone(),
            migration: Box::new(self),
        }
    }

    /// `change` as a step of this migration.
    pub fn fence(&self, vhost: &VhostName, change: Change) -> Change {
        Change::Migrate {
            vhost: vhost.clone(),
            revision: self.revision,
            change: Box::new(change),
        }
    }
}

impl std::fmt::Debug for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Source")
            .field("cluster_id", &self.cluster_id)
            .finish_non_exhaustive()
    }
}

impl Catalog {
    pub fn migration(&self, vhost: &str) -> Option<&Migration> {
        self.vhost(vhost)?.migration.as_deref()
    }

    pub fn migrations(&self) -> impl Iterator<Item = (&VhostName, &Migration)> {
        self.vhosts()
            .filter_map(|vhost| Some((&vhost.name, vhost.migration.as_deref()?)))
    }

    /// The stage of the vhost's migration; [`Stage::Done`] if it never had one.
    pub fn stage(&self, vhost: &str) -> Stage {
        self.migration(vhost)
            .map_or(Stage::Done, |migration| migration.stage)
    }

    pub(super) fn check_revision(&self, vhost: &VhostName, revision: u64) -> Result<(), Refusal> {
        match self
            .migration(vhost)
            .map_or(0, |migration| migration.revision)
            == revision
        {
            true => Ok(()),
            false => Err(Refusal::MigrationChanged(vhost.clone())),
        }
    }

    /// Refuses a change that the next copy of a vhost's definitions would undo, or that would leave
    /// its source locked.
    pub(super) fn check_not_migrating(&self, change: &Change) -> Result<(), Refusal> {
        #[expect(
            clippy::wildcard_enum_match_arm,
            reason = "most changes are not about a vhost's contents"
        )]
        let vhost = match change {
            Change::DeclareExchange(declare) => &declare.vhost,
            Change::DeleteExchange(delete) => &delete.vhost,
            Change::DeclareQueue(declare) | Change::AdoptQueue { declare, .. } => &declare.vhost,
            Change::Bind(bind) | Change::Unbind(bind) => &bind.vhost,
            Change::SetPolicy(set) => &set.vhost,
            Change::SetParameter(parameter) => &parameter.vhost,
            Change::ClearPolicy { vhost, .. } | Change::ClearParameter { vhost, .. } => vhost,
            Change::DeleteVhost { name } if !self.stage(name).is_relayed() => name,
            _ => return Ok(()),
        };
        if self.stage(vhost).has_moved() {
            Ok(())
        } else {
            Err(Refusal::Migrating(vhost.clone()))
        }
    }
}
