//! The metadata machine: vhosts, users, permissions, policies, limits, exchanges, bindings, queues
//! and where they live, nodes.
//!
//! It is the state machine of a Raft group that has a replica on every node, so routing is always a
//! local read. It is pure: no clock, no randomness, no IO. It knows nothing of Raft, connections or
//! messages.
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
//! - Every node handles every effect. Only [`Effect::Answer`] and [`Effect::OutcomeUnknown`] are
//!   addressed to a single incarnation of a node.
//! - A retried request is not performed again, and is answered with success only if it was
//!   performed.

use std::sync::Arc;

use bytes::Bytes;
use warren_model::name::{UserName, VhostName};
use warren_proto::machine::{Machine, Meta, RestoreError};
use warren_proto::{GroupId, NodeId};

pub use self::apply::IDS_MAX;
pub use self::arguments::{Arguments, Kind, validate, validate_exchange};
pub use self::bridge_leases::{
    BridgeLease, Checkpoint, Landmark, Landmarks, LeaseStep, StreamStart,
};
pub use self::change::{
    AddUser, Bind, Bootstrap, Change, DeclareExchange, DeclareQueue, DeleteExchange, DescribeVhost,
    Parameter, Request, SetPermissions, SetTopicPermission, VhostDefaults,
};
pub use self::checks::{
    check_exchange_declare, check_exchange_name, check_new_queue, check_queue_name,
    check_server_named, fill_in_type,
};
pub use self::codec::table as serde_table;
pub use self::connections::{EVENT_EXCHANGE, TrackedConnection};
pub use self::edit::predeclared;
pub use self::filters::{ChangeFilters, Filters};
pub use self::layouts::Load;
pub use self::lease::Lease;
pub use self::limits::{Limits, USER_LIMITS, VHOST_LIMITS};
pub use self::nodes::{SURVIVORS_MAX, nth_recovery_epoch, recovered_cluster_id, recovery_epoch_of};
pub use self::objects::{
    Binding, Destination, Exchange, Forgotten, Node, NodeIncarnation, Placement, Purpose, Queue,
    Resource, RevokedTokens, User, Vhost, Wish,
};
pub use self::permission::{Access, Permission, TopicPermission, TopicPermissions};
pub use self::placement::{BulkPlacer, place, place_hidden_queue, place_replicas};
pub use self::policy::{ApplyTo, Definition, EffectivePolicies, Policies, Policy, SetPolicy};
pub use self::queue_rules::QueueRules;
pub use self::refusal::{Reason, Refusal};
pub use self::super_streams::SuperStream;
pub use self::view::{Catalog, Unroutable, View};

mod apply;
pub mod arguments;
mod bounds;
mod bridge_leases;
mod change;
mod checks;
mod codec;
mod connections;
mod edit;
mod filters;
mod layouts;
mod lease;
mod limits;
mod memory;
pub mod migration;
mod moves;
mod nodes;
mod objects;
mod permission;
mod placement;
pub mod policy;
mod principals;
mod queue_rules;
pub mod reconciler;
mod refusal;
mod requests;
mod snapshot;
mod super_streams;
mod view;

/// The id of the Raft group that replicates the metadata.
pub const GROUP: GroupId = warren_proto::METADATA_GROUP;

/// The result of a change.
#[derive(Clone, Debug)]
pub enum Outcome {
    Done,
    /// The declared queue, new or existing.
    Queue(Arc<Queue>),
    Refused(Refusal),
}

/// A consequence of an applied entry. Every node gets all effects, in the same order.
#[derive(Clone, Debug)]
pub enum Effect {
    /// The reply to `request`. Only the node and incarnation that made the request act on it.
    Answer {
        request: Request,
        outcome: Outcome,
    },
    /// The request is a duplicate whose outcome is no longer known. The requester must stop
    /// retrying it.
    OutcomeUnknown(Request),
    /// A change of [settings](Change::is_setting) was made, by its own request or as a part of
    /// another change.
    SettingChanged(Box<Change>),
    VhostDeleted(VhostName),
    UserDeleted(UserName),
    ExchangeDeclared(Arc<Exchange>),
    ExchangeDeleted(Arc<Exchange>),
    Bound {
        exchange: Arc<Exchange>,
        binding: Arc<Binding>,
    },
    Unbound {
        exchange: Arc<Exchange>,
        binding: Arc<Binding>,
    },
    /// These bindings have gone with their source.
    BindingsDropped(Vec<Arc<Binding>>),
    QueueDeclared(Arc<Queue>),
    QueueDeleted(Arc<Queue>),
    /// The queue's replicas or its preferred leader changed.
    QueuePlaced(Arc<Queue>),
    /// The queue's settings changed.
    QueueConfigured(Arc<Queue>),
    NodeUp(NodeIncarnation),
    NodeDown(NodeIncarnation),
    /// The node started or stopped draining.
    NodeDrains(NodeId),
    /// A node was added or removed, or its name or address changed.
    NodesChanged,
}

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
        apply::apply(&mut self.catalog, meta, payload, out);
    }

    fn snapshot(&self) -> Vec<Bytes> {
        snapshot::write(&self.catalog)
    }

    fn restore(&mut self, chunks: &[Bytes]) -> Result<(), RestoreError> {
        self.catalog = snapshot::read(chunks)?;
        Ok(())
    }

    /// No applied log entry has to be kept, because the state never refers to log entries.
    fn is_live(&self, _index: u64) -> bool {
        false
    }

    fn live(&self) -> Vec<std::ops::Range<u64>> {
        Vec::new()
    }

    fn take_freed(&mut self, _out: &mut Vec<u64>) {}
}

#[cfg(test)]
mod tests;
