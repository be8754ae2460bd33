//! The metadata machine: vhosts, users, permissions, policies, limits, exchanges, bindings, queues
//! and where they live, nodes.
//!
//! It is the state machine of a Raft group that has a replica on every node, so routing is always a
//! local read. It is pure: no clock, no randomness, no IO. It knows nothing of Raft, connections or
//! messages.
//!
//! A *change* is a command of this machine, and its *proposer* is the node that submits it to the
//! log. The *catalog* is the machine's state at one log position. An *incarnation* is one lifetime
//! of a node's process. A queue's *group id* is the id of its Raft group.
//!
//! ```text
//! connection -> Change -> log -> MetadataMachine::apply -> Effect ... on every node
//!                                        |
//!                                        '-> Catalog -> View: what connections, exchanges and listings read
//! ```
//!
//! Invariants:
//! - A binding's source and destination both exist. Deleting either deletes the binding.
//! - A group id or exchange id is never reused, so nothing can mistake a redeclared queue for the
//!   old one.
//! - A refused change leaves the state untouched.
//! - Every node handles every effect. Only [`Effect::Reply`] and [`Effect::OutcomeUnknown`] are
//!   addressed to a single incarnation of a node.
//! - A retried request is not performed again, and is answered with success only if it was
//!   performed.
//!
//! The modules form layers. Each uses only its own layer and earlier ones, and never in a cycle,
//! which a test in `broker/src/tidy.rs` checks. They name each other directly: the re-exports here
//! are for code outside the metadata.
//!
//! 1. Values: `resource`, `refusal`, `codec`, `cluster_id`, `requests`, `limits`, `permission`,
//!    `arguments`, `policy`, `filters`, `parameter`, `migration`, `lease`.
//! 2. Objects: `objects`, `layouts`, `bridge_leases`.
//! 3. The state and its queries: `catalog`, `routing`, `connections`, `principals`, `memory`,
//!    `view`.
//! 4. Commands and their results: `change`, `effect`.
//! 5. Rules and checks, which proposers use too: `bounds`, `checks`, `queue_rules`, `placement`,
//!    `super_streams`.
//! 6. Applying commands: `edit`, `accounts`, `vhosts`, `moves`, `incarnations`, `nodes`, `apply`.
//! 7. What works on whole catalogs: `snapshot`, `catch_up`, `reconciler`.

use bytes::Bytes;
use warren_proto::GroupId;
use warren_proto::machine::{Machine, Meta, RestoreError};

pub use self::apply::{COMMAND_IDS_PER_ENTRY_MAX, DryRunRefusal};
pub use self::arguments::{Arguments, Kind, validate_exchange_arguments, validate_queue_arguments};
pub use self::bridge_leases::{BridgeLease, LeaseOperation};
pub use self::catalog::Catalog;
pub use self::change::{
    AddUser, Bind, Bootstrap, Change, DeclareExchange, DeclareQueue, DeleteExchange,
    VhostAttributes, VhostDefaults,
};
pub use self::checks::{
    apply_default_queue_type, check_exchange_equivalent, check_exchange_name,
    check_may_be_server_named, check_new_queue, check_queue_name,
};
pub use self::cluster_id::{nth_recovery_epoch, recovered_cluster_id, recovery_epoch_of};
pub use self::codec::table as serde_table;
pub use self::connections::EVENT_EXCHANGE;
pub use self::effect::{Effect, Outcome};
pub use self::filters::{ChangeFilters, TopicFilters};
pub use self::layouts::NodeLoad;
pub use self::lease::ReadLease;
pub use self::limits::{Limits, USER_LIMIT_NAMES, VHOST_LIMIT_NAMES};
pub use self::nodes::SURVIVORS_MAX;
pub use self::objects::{
    Binding, Destination, Exchange, Node, NodeIncarnation, Pause, Placement, PlacementConstraints,
    Queue, QueuePurpose, RemovedNode, RevokedTokens, TrackedConnection, User, Vhost,
    predeclared_exchange_kind,
};
pub use self::parameter::{Landmark, Landmarks, Parameter, ShovelCheckpoint, StreamStart};
pub use self::permission::{
    Access, Permission, SetPermissions, SetTopicPermission, TopicPermission, TopicPermissions,
};
pub use self::placement::{BulkPlacer, choose_replica_nodes, place_hidden_queue, place_new_queue};
pub use self::policy::{
    ApplyTo, ClassicQueuePolicies, EffectivePolicies, Policy, PolicyDefinition, SetPolicy,
};
pub use self::principals::LocalDecision;
pub use self::queue_rules::{QueueNotAllowed, QueueRules};
pub use self::refusal::{Reason, Refusal};
pub use self::requests::RequestId;
pub use self::resource::Resource;
pub use self::routing::Unroutable;
pub use self::super_streams::{PartitionPlacementInput, SuperStream};
pub use self::view::View;

mod accounts;
mod apply;
pub mod arguments;
mod bounds;
mod bridge_leases;
mod catalog;
mod catch_up;
mod change;
mod checks;
mod cluster_id;
mod codec;
mod connections;
mod edit;
mod effect;
mod filters;
mod incarnations;
mod layouts;
mod lease;
mod limits;
mod memory;
pub mod migration;
mod moves;
mod nodes;
mod objects;
mod parameter;
mod permission;
mod placement;
pub mod policy;
mod principals;
mod queue_rules;
pub mod reconciler;
mod refusal;
mod requests;
mod resource;
mod routing;
mod snapshot;
mod super_streams;
mod vhosts;
mod view;

/// The id of the Raft group that replicates the metadata.
pub const GROUP_ID: GroupId = warren_proto::METADATA_GROUP;

/// The metadata's state machine. Its whole state is a [`Catalog`].
#[derive(Clone, Default)]
pub struct MetadataMachine {
    catalog: Catalog,
}

impl MetadataMachine {
    /// The machine of a cluster that has not been bootstrapped.
    pub fn new() -> Self {
        Self::default()
    }

    /// The current state, to be published to readers. Cloning it costs only a few reference counts.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }
}

impl Machine for MetadataMachine {
    type Effect = Effect;

    fn apply(&mut self, meta: &Meta, payload: &[u8], out: &mut Vec<Effect>) {
        apply::apply_entry(&mut self.catalog, meta, payload, out);
    }

    fn snapshot(&self) -> Vec<Bytes> {
        snapshot::write(&self.catalog)
    }

    fn restore(&mut self, chunks: &[Bytes]) -> Result<(), RestoreError> {
        self.catalog = snapshot::read(chunks)?;
        Ok(())
    }

    /// Always false: no log entry has to be kept once it is applied, because the metadata never
    /// refer to log entries.
    fn is_live(&self, _index: u64) -> bool {
        false
    }

    fn live_index_ranges(&self) -> Vec<std::ops::Range<u64>> {
        Vec::new()
    }

    fn take_freed_indexes(&mut self, _out: &mut Vec<u64>) {}
}

#[cfg(test)]
mod tests;
