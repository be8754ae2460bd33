//! The record of a vhost that moves in from another broker, its *source*. Any node can go on from the record.
//!
//! ```text
//!  start           switch
//!  ─▶ Copying ─▶ Relaying ─▶ Locking ─▶ Moving ─▶ Draining ─▶ Done
//!                   │  ▲        │ abort, or a timeout
//!             abort ▼  │        ▼
//!               Aborted ◀── Unlocking
//! ```
//!
//! Invariants:
//! - Only one broker serves the vhost: the source until `Locking`, this cluster from `Draining` on.
//! - A permission is in the record before it is taken away at the source.
//! - Until `Moving`, only the migration changes the vhost's definitions. Its changes name the revision that they were
//!   decided on, so those of a node that was frozen or cut off are refused.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Catalog, Change, Refusal, SetPermissions};
use crate::name::VhostName;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migration {
    /// Set by the machine, to a new number at each change of the record.
    pub revision: u64,
    pub stage: Stage,
    pub source: Source,
    /// The users that the migration has copied. They are deleted if the source deletes them before the switch.
    pub users: BTreeSet<String>,
    /// Whether the source's users without permissions in any vhost, and its global parameters, come along too.
    pub is_whole: bool,
    pub switch: Switch,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// Clients are relayed, and the definitions are being copied.
    #[default]
    Copying,
    Relaying,
    /// Clients wait. They lose their permissions and connections at the source, and the definitions are copied again.
    Locking,
    /// The permissions are put back. A client waits until the source admits it.
    Unlocking {
        is_aborted: bool,
    },
    /// Clients are relayed as long as the vhost exists here: an empty copy must not serve those that are left.
    Aborted,
    /// Clients wait while the backlogs move. There is no way back.
    Moving,
    /// Clients are served, and what is left at the source follows.
    Draining,
    Done,
}

/// How the source is reached.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    /// The URLs of its nodes' HTTP API, and the URIs of their AMQP ports, without a user.
    pub api: Vec<String>,
    pub amqp: Vec<String>,
    /// An administrator. The password is forgotten when the migration ends.
    pub user: String,
    pub password: String,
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
    /// The queues that had consumers or messages, by name.
    pub queues: BTreeMap<String, Account>,
    /// Whether messages move although they wait to expire at the source.
    pub is_hurried: bool,
}

/// What becomes of one queue's messages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    pub had_consumers: bool,
    /// It is a retry queue: its messages expire on time at the source, and move from the queue that they reach then.
    pub is_timed: bool,
    /// The messages at the source when it was locked.
    pub found: u64,
    /// The messages that the queue here had taken, and those still at the source, when the record was last changed.
    pub moved: u64,
    pub left: u64,
    /// Whether a shovel, its *mover*, is to run for the queue.
    pub has_mover: bool,
    /// Whether the backlog had not arrived when the vhost opened, so that new messages may have overtaken it.
    pub is_overtaken: bool,
}

impl Stage {
    pub fn name(self) -> &'static str {
        match self {
            Self::Copying => "copying",
            Self::Relaying => "relaying",
            Self::Locking | Self::Moving => "switching",
            Self::Unlocking { .. } => "unlocking",
            Self::Aborted => "aborted",
            Self::Draining => "draining",
            Self::Done => "done",
        }
    }

    /// Whether the source serves the clients.
    pub fn is_relayed(self) -> bool {
        matches!(self, Self::Copying | Self::Relaying | Self::Aborted)
    }

    /// Whether clients are to have no permissions at the source.
    pub fn is_locked(self) -> bool {
        self == Self::Locking || self.has_moved()
    }

    /// Whether the queues here are the real ones.
    pub fn has_moved(self) -> bool {
        self == Self::Moving || self.is_open()
    }

    /// Whether this cluster serves the clients.
    pub fn is_open(self) -> bool {
        matches!(self, Self::Draining | Self::Done)
    }
}

impl Migration {
    /// The record in another stage.
    pub fn at(&self, stage: Stage) -> Self {
        let mut next = Self { stage, ..self.clone() };
        if matches!(stage, Stage::Aborted | Stage::Done) {
            next.source.password.clear();
            next.switch.queues.values_mut().for_each(|account| account.has_mover = false);
        }
        next
    }

    /// The change that stores this record, unless the stored one has another revision by now.
    pub fn store(self, vhost: &VhostName) -> Change {
        Change::SetMigration { vhost: vhost.clone(), migration: Box::new(self) }
    }

    /// `change` as a step of this migration.
    pub fn fence(&self, vhost: &VhostName, change: Change) -> Change {
        Change::Migrate { vhost: vhost.clone(), revision: self.revision, change: Box::new(change) }
    }
}

impl std::fmt::Debug for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Source").field("cluster_id", &self.cluster_id).finish_non_exhaustive()
    }
}

impl Catalog {
    pub fn migration(&self, vhost: &str) -> Option<&Migration> {
        self.vhost(vhost)?.migration.as_deref()
    }

    pub fn migrations(&self) -> impl Iterator<Item = (&VhostName, &Migration)> {
        self.vhosts().filter_map(|vhost| Some((&vhost.name, vhost.migration.as_deref()?)))
    }

    /// The stage of the vhost's migration; [`Stage::Done`] if it never had one.
    pub fn stage(&self, vhost: &str) -> Stage {
        self.migration(vhost).map_or(Stage::Done, |migration| migration.stage)
    }

    pub(super) fn check_revision(&self, vhost: &VhostName, revision: u64) -> Result<(), Refusal> {
        match self.migration(vhost).map_or(0, |migration| migration.revision) == revision {
            true => Ok(()),
            false => Err(Refusal::MigrationChanged(vhost.clone())),
        }
    }

    /// Refuses a change that the next copy of a vhost's definitions would undo, or that would leave its source locked.
    pub(super) fn check_not_migrating(&self, change: &Change) -> Result<(), Refusal> {
        #[expect(clippy::wildcard_enum_match_arm, reason = "most changes are not about a vhost's contents")]
        let vhost = match change {
            Change::DeclareExchange(declare) => &declare.vhost,
            Change::DeleteExchange(delete) => &delete.vhost,
            Change::DeclareQueue(declare) => &declare.vhost,
            Change::Bind(bind) | Change::Unbind(bind) => &bind.vhost,
            Change::SetPolicy(set) => &set.vhost,
            Change::SetParameter(parameter) => &parameter.vhost,
            Change::ClearPolicy { vhost, .. } | Change::ClearParameter { vhost, .. } => vhost,
            Change::DeleteVhost { name } if !self.stage(name).is_relayed() => name,
            _ => return Ok(()),
        };
        if self.stage(vhost).has_moved() { Ok(()) } else { Err(Refusal::Migrating(vhost.clone())) }
    }
}
