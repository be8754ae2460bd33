//! The commands of the metadata machine. These types are also the format of its log: see
//! `codec.rs`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use warren_model::exchange;
use warren_model::message::deduplication;
use warren_model::name::{ExchangeName, QueueName, RoutingKey, UserName, VhostName};
use warren_model::types::Table;
use warren_proto::record::SessionId;
use warren_proto::{GroupId, NodeId, version};

use super::arguments::{self, keys::policy_key_since};
use super::bridge_leases::{Checkpoint, LeaseStep};
use super::connections::TrackedConnection;
use super::filters::ChangeFilters;
use super::limits::Limits;
use super::migration::Migration;
use super::objects::{Destination, NodeIncarnation, Placement, Wish};
use super::policy::SetPolicy;
use super::refusal::Refusal;
use crate::auth::{Owner, PasswordHash};

/// A change of the metadata. Proposed anywhere, applied everywhere.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Change {
    /// Sets the cluster id and creates the first vhost and user. Has no effect on a cluster that
    /// has been bootstrapped.
    Bootstrap(Bootstrap),
    AddVhost(DescribeVhost),
    /// Replaces a vhost's description, tags, default queue type and deletion protection.
    SetVhost(DescribeVhost),
    /// Deletes the vhost and everything in it.
    DeleteVhost {
        name: VhostName,
    },
    AddUser(AddUser),
    ChangePassword {
        name: UserName,
        #[serde(with = "super::codec::password")]
        password: Option<PasswordHash>,
    },
    SetTags {
        name: UserName,
        tags: Vec<String>,
    },
    DeleteUser {
        name: UserName,
    },
    /// Revokes one of the user's console tokens.
    RevokeToken {
        user: UserName,
        token: u64,
    },
    /// Revokes a console token of a user from another backend. Such users are hashed into buckets,
    /// because their number has no bound.
    RevokeExternalToken {
        bucket: u8,
        token: u64,
    },
    SetPermissions(SetPermissions),
    ClearPermissions {
        user: UserName,
        vhost: VhostName,
    },
    DeclareExchange(DeclareExchange),
    DeleteExchange(DeleteExchange),
    DeclareQueue(DeclareQueue),
    /// Creates a protocol's store, unless it exists.
    DeclareStore {
        vhost: VhostName,
        name: QueueName,
        placement: Placement,
    },
    /// Removes a queue with all that it holds, even an [ended](super::Purpose::Ended) one. Also
    /// succeeds if it does not exist.
    DiscardQueue {
        group: GroupId,
    },
    /// Deletes the queue. If it may have dead letters, it stays as an ended queue. Also succeeds if
    /// it does not exist.
    DeleteQueue {
        group: GroupId,
    },
    /// Sets a replicated queue's target replicas and its preferred leader (0: any). The queue's
    /// leader then reconfigures its group.
    PlaceQueue {
        group: GroupId,
        replicas: Vec<NodeId>,
        leader: NodeId,
        wish: Wish,
        /// The placement for which the change was planned. If it is given, the change does nothing
        /// to any other.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        expected: Option<Box<Placement>>,
    },
    /// The new node has got its share of the replicas and leaders.
    ShareAssigned {
        node: NodeId,
    },
    /// Reports that the queue's group now consists of exactly the target replicas of this placement
    /// epoch.
    QueueMoved {
        group: GroupId,
        placement_epoch: u64,
    },
    /// Declares a queue for the stored replicas of `group`, whose own declaration was in a lost
    /// entry. If only its last move was, the queue gets the placement of `declare`, and nothing
    /// else.
    AdoptQueue {
        group: GroupId,
        declare: DeclareQueue,
    },
    /// The queue's replicas must not apply this entry of their log, because they crash on it.
    SkipEntry {
        group: GroupId,
        entry: u64,
    },
    /// Starts or stops moving leaders and clients off the node. Draining ends when the node
    /// restarts.
    DrainNode {
        node: NodeId,
        draining: bool,
    },
    Bind(Bind),
    Unbind(Bind),
    /// Also succeeds if the inbox does not exist.
    ChangeFilters(ChangeFilters),
    NodeUp {
        process: NodeIncarnation,
        name: String,
        address: String,
        zone: String,
        /// The id of the data directory, which is the first incarnation that used it; 0: unknown.
        data_dir_id: u64,
        /// The highest format version that the node supports.
        version: u16,
        /// This incarnation's sessions with numbers below this one have ended: the node was marked
        /// down while they were open.
        sessions_from: u64,
    },
    /// Switches the cluster to a newer format version, for good. Refused unless every node runs and
    /// supports it.
    RaiseVersion {
        version: u16,
    },
    /// All incarnations of `process.node` up to `process.incarnation` have ended.
    NodeDown {
        process: NodeIncarnation,
    },
    /// Adds the node to the cluster. Idempotent.
    JoinNode {
        node: NodeId,
        name: String,
        address: String,
        /// The id of the node's data directory, which is the first incarnation that used it.
        data_dir_id: u64,
    },
    /// Forced recovery after quorum loss: the cluster continues with the survivors' data and
    /// forgets all other nodes.
    ForceRecovery {
        survivors: Vec<NodeId>,
        /// Bans the non-survivors' data directories with ids up to and including this one from the
        /// cluster.
        until: u64,
        /// The new cluster id.
        cluster_id: String,
    },
    /// Forced recovery of one queue: it continues with the data of these replicas, at most two.
    ForceQueueRecovery {
        group: GroupId,
        survivors: Vec<NodeId>,
        /// The recovery epoch of the survivors' replicas. If the queue is in another epoch, a later
        /// forced recovery has abandoned these replicas, and the change is refused.
        known_epoch: u64,
    },
    /// The node is no longer part of the cluster, for good. Refused while queues have replicas
    /// there.
    NodeForgotten {
        node: NodeId,
    },
    /// Deletes the session's exclusive queues.
    SessionEnded {
        session: SessionId,
    },
    /// Adds a policy, or replaces the one with the same name.
    SetPolicy(SetPolicy),
    ClearPolicy {
        vhost: VhostName,
        name: String,
        operator: bool,
    },
    /// Replaces all limits of the vhost.
    SetVhostLimits {
        vhost: VhostName,
        limits: Limits,
    },
    /// Replaces all limits of the user.
    SetUserLimits {
        user: UserName,
        limits: Limits,
    },
    SetTopicPermission(SetTopicPermission),
    /// Clears a user's topic permission for `exchange`, or for all exchanges of the vhost if none
    /// is given.
    ClearTopicPermission {
        user: UserName,
        vhost: VhostName,
        exchange: Option<ExchangeName>,
    },
    SetParameter(Parameter),
    ClearParameter {
        vhost: VhostName,
        component: String,
        name: String,
    },
    /// Does nothing unless the lease of the bridge with this number still has this epoch.
    BridgeLease {
        bridge: u64,
        epoch: u64,
        step: LeaseStep,
    },
    /// Replaces the record of the same revision (0: there is none). Creates the vhost if it is
    /// missing, so that no client finds it without the record.
    SetMigration {
        vhost: VhostName,
        migration: Box<Migration>,
    },
    /// A change that the vhost's migration makes. Refused unless the record still has this
    /// revision.
    Migrate {
        vhost: VhostName,
        revision: u64,
        change: Box<Change>,
    },
    /// Creates the [event exchange](super::EVENT_EXCHANGE) in this vhost, unless it exists.
    DeclareEventExchange {
        vhost: VhostName,
    },
    /// Adds tracked connections, and then removes some.
    TrackConnections {
        added: Vec<(SessionId, TrackedConnection)>,
        removed: Vec<SessionId>,
    },
    /// Sets the addresses that this incarnation tells clients, by the names of its listeners.
    Advertise {
        process: NodeIncarnation,
        addresses: BTreeMap<String, (String, u16)>,
    },
    /// Makes all these changes in their order, or none. They declare, bind or delete exchanges and
    /// queues.
    All(Vec<Change>),
    /// Changes nothing. Once it is applied on the proposer's node, that node has all changes that
    /// were committed before it was proposed.
    NoOp,
}

impl Change {
    /// Puts a queue on exactly these nodes, where it is to stay.
    pub fn pin_queue(group: GroupId, replicas: Vec<NodeId>, leader: NodeId) -> Self {
        let wish = Wish {
            size: u32::try_from(replicas.len()).ok(),
            excluded: Vec::new(),
            is_pinned: true,
        };
        Self::PlaceQueue {
            group,
            replicas,
            leader,
            wish,
            expected: None,
        }
    }

    /// Whether this adds or removes queues, exchanges or bindings, as clients do in their daily
    /// work, or is a bridge's.
    pub fn is_topology(&self) -> bool {
        matches!(
            self,
            Self::DeclareExchange(_)
                | Self::DeleteExchange(_)
                | Self::DeclareQueue(_)
                | Self::DeclareStore { .. }
                | Self::DeleteQueue { .. }
                | Self::DiscardQueue { .. }
                | Self::Bind(_)
                | Self::Unbind(_)
                | Self::ChangeFilters(_)
                | Self::BridgeLease { .. }
                | Self::SessionEnded { .. }
                | Self::TrackConnections { .. }
                | Self::All(_)
        )
    }

    /// Whether this sets or clears a vhost, a user, a permission, a policy, a limit or a parameter.
    pub fn is_setting(&self) -> bool {
        matches!(
            self,
            Self::AddVhost(_)
                | Self::SetVhost(_)
                | Self::DeleteVhost { .. }
                | Self::AddUser(_)
                | Self::ChangePassword { .. }
                | Self::SetTags { .. }
                | Self::DeleteUser { .. }
                | Self::SetPermissions(_)
                | Self::ClearPermissions { .. }
                | Self::SetTopicPermission(_)
                | Self::ClearTopicPermission { .. }
                | Self::SetPolicy(_)
                | Self::ClearPolicy { .. }
                | Self::SetVhostLimits { .. }
                | Self::SetUserLimits { .. }
                | Self::SetParameter(_)
                | Self::ClearParameter { .. }
        )
    }

    /// The format version that introduced this change. The change is refused until the cluster has
    /// agreed on that version, because some node might not understand it. A new field or value,
    /// such as a new exchange type, gets an arm with a guard.
    pub fn since(&self) -> u16 {
        match self {
            Self::DeclareExchange(declare)
                if declare.matching() == Some(exchange::Kind::Deduplication) =>
            {
                version::MESSAGE_GROUPS
            }
            Self::SetPolicy(set) => set
                .definition
                .keys()
                .map(|key| policy_key_since(key))
                .fold(version::FIRST, u16::max),
            Self::DeclareEventExchange { .. } | Self::TrackConnections { .. } => version::EVENTS,
            Self::AdoptQueue { .. } => version::ADOPTION,
            Self::Advertise { .. } => version::STREAM_PROTOCOL,
            Self::SetParameter(parameter) if parameter.has_landmarks() => version::STREAM_LANDMARKS,
            Self::BridgeLease {
                step: LeaseStep::Record(parameter),
                ..
            } if parameter.has_landmarks() => version::STREAM_LANDMARKS,
            Self::All(changes) => changes
                .iter()
                .map(Self::since)
                .fold(version::STREAM_PROTOCOL, u16::max),
            // No `_` arm, so that whoever adds a kind of change has to state which log format
            // version introduces it.
            Self::Bootstrap(_)
            | Self::AddVhost(_)
            | Self::SetVhost(_)
            | Self::DeleteVhost { .. }
            | Self::AddUser(_)
            | Self::ChangePassword { .. }
            | Self::SetTags { .. }
            | Self::DeleteUser { .. }
            | Self::RevokeToken { .. }
            | Self::RevokeExternalToken { .. }
            | Self::SetPermissions(_)
            | Self::ClearPermissions { .. }
            | Self::DeclareExchange(_)
            | Self::DeleteExchange(_)
            | Self::DeclareQueue(_)
            | Self::DeclareStore { .. }
            | Self::DeleteQueue { .. }
            | Self::DiscardQueue { .. }
            | Self::PlaceQueue { .. }
            | Self::ShareAssigned { .. }
            | Self::QueueMoved { .. }
            | Self::SkipEntry { .. }
            | Self::DrainNode { .. }
            | Self::Bind(_)
            | Self::Unbind(_)
            | Self::ChangeFilters(_)
            | Self::NodeUp { .. }
            | Self::RaiseVersion { .. }
            | Self::NodeDown { .. }
            | Self::JoinNode { .. }
            | Self::ForceRecovery { .. }
            | Self::ForceQueueRecovery { .. }
            | Self::NodeForgotten { .. }
            | Self::SessionEnded { .. }
            | Self::ClearPolicy { .. }
            | Self::SetVhostLimits { .. }
            | Self::SetUserLimits { .. }
            | Self::SetTopicPermission(_)
            | Self::ClearTopicPermission { .. }
            | Self::SetParameter(_)
            | Self::ClearParameter { .. }
            | Self::BridgeLease { .. }
            | Self::SetMigration { .. }
            | Self::NoOp => version::FIRST,
            Self::Migrate { change, .. } => change.since(),
        }
    }

    /// Checks that a cluster with the format version `agreed` would obey all of this change. Only
    /// the proposer asks. The machine must accept the arguments that an older build accepts and
    /// ignores.
    pub fn check_version(&self, agreed: u16) -> Result<(), Refusal> {
        let (argument, since) = if let Self::DeclareQueue(declare) = self {
            let all = declare
                .arguments
                .iter()
                .map(|(name, _)| (name.as_str(), arguments::since(name)));
            all.max_by_key(|(_, since)| *since).unwrap_or_default()
        } else if let Self::DeclareExchange(declare) = self
            && declare
                .kind
                .parse()
                .is_ok_and(|kind: exchange::Kind| kind.key_cache(&declare.arguments).is_some())
        {
            (deduplication::ENABLED, version::MESSAGE_GROUPS)
        } else if let Self::Migrate { change, .. } = self {
            return change.check_version(agreed);
        } else {
            ("", 0)
        };
        match (since > agreed, self.since()) {
            (true, _) => Err(Refusal::ArgumentNotYet {
                argument: argument.to_owned(),
                since,
                agreed,
            }),
            (_, since) if since > agreed => Err(Refusal::NotYet { since, agreed }),
            _ => Ok(()),
        }
    }
}

impl DeclareExchange {
    /// The type that would route its messages; `None` if the type is unknown.
    fn matching(&self) -> Option<exchange::Kind> {
        Some(
            self.kind
                .parse::<exchange::Kind>()
                .ok()?
                .matching(&self.arguments),
        )
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bootstrap {
    /// The format version with which the cluster begins.
    pub version: u16,
    pub cluster_id: String,
    /// The random key that signs the console's tokens. Unlike the cluster's id, it is never shown.
    pub token_key: String,
    pub vhost: VhostName,
    pub user: AddUser,
    /// What `user` may configure, write and read in `vhost`; `None` for everything.
    pub permissions: Option<[String; 3]>,
    pub defaults: VhostDefaults,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribeVhost {
    pub name: VhostName,
    pub description: String,
    pub tags: Vec<String>,
    /// The type of queues that are declared without one; empty: classic.
    pub default_queue_type: String,
    /// Whether the vhost is protected from deletion.
    pub is_protected: bool,
    /// Ignored unless the vhost is new.
    pub defaults: VhostDefaults,
}

/// What a vhost begins with. It is part of the change that creates the vhost, so no client finds
/// the vhost without it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VhostDefaults {
    pub limits: Limits,
    pub policies: Vec<SetPolicy>,
    /// Users with what they may configure, write and read. One who exists only gets the
    /// permissions.
    pub users: Vec<(AddUser, [String; 3])>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddUser {
    pub name: UserName,
    /// The user's password hash; `None` disables password login.
    #[serde(with = "super::codec::password")]
    pub password: Option<PasswordHash>,
    pub tags: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetPermissions {
    pub user: UserName,
    pub vhost: VhostName,
    pub configure: String,
    pub write: String,
    pub read: String,
}

/// The routing keys that a user may use when publishing or binding to a topic exchange.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetTopicPermission {
    pub user: UserName,
    pub vhost: VhostName,
    pub exchange: ExchangeName,
    pub write: String,
    pub read: String,
}

/// A runtime parameter, opaque to the machine. It is a global parameter if vhost and component are
/// empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parameter {
    pub vhost: VhostName,
    pub component: String,
    pub name: String,
    /// The parameter's value, as JSON text.
    pub value: String,
    /// For a shovel or an upstream: the user whose permissions limit its ends in this cluster;
    /// `None`: no limits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<Owner>,
    /// For a shovel or an upstream: it comes from a backup, and does not run until it is restarted
    /// or set again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_stopped: bool,
    /// For a shovel: how far it has come.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<Checkpoint>,
    /// For a shovel whose user may not declare its own queue: that queue's name, and the
    /// server-named one in its place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub substitute: Option<Box<(String, String)>>,
}

impl Parameter {
    pub(super) fn key(&self) -> (VhostName, String, String) {
        (
            self.vhost.clone(),
            self.component.clone(),
            self.name.clone(),
        )
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DeclareExchange {
    pub vhost: VhostName,
    pub name: ExchangeName,
    /// `direct`, `fanout`, `topic`, `headers`, ...; unknown ones are refused.
    pub kind: String,
    pub durable: bool,
    pub auto_delete: bool,
    pub internal: bool,
    #[serde(with = "super::codec::table")]
    pub arguments: Table,
    /// The placement of the exchange's hidden queue, if its type has one. Ignored unless the
    /// exchange is new.
    pub delays: Option<Placement>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteExchange {
    pub vhost: VhostName,
    pub name: ExchangeName,
    pub if_unused: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DeclareQueue {
    pub vhost: VhostName,
    /// The queue's name. For a server-named queue, the proposer has already generated the name.
    pub name: QueueName,
    /// The durable flag that the client sent. An exclusive queue is stored as not durable
    /// regardless.
    pub durable: bool,
    pub auto_delete: bool,
    /// The declaring session, if the queue is exclusive.
    pub exclusive_owner: Option<SessionId>,
    /// The queue's arguments, with `x-queue-type` filled in where the vhost has a default; absent
    /// means classic.
    #[serde(with = "super::codec::table")]
    pub arguments: Table,
    /// The nodes that host the queue, if it is new. Must be transient exactly if
    /// [`DeclareQueue::is_transient`] is true.
    pub placement: Placement,
}

impl DeclareQueue {
    /// Whether the queue exists only in one incarnation of one node instead of being replicated.
    pub fn is_transient(&self) -> bool {
        !self.durable || self.exclusive_owner.is_some()
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Bind {
    pub vhost: VhostName,
    pub source: ExchangeName,
    pub destination: Destination,
    pub routing_key: RoutingKey,
    #[serde(with = "super::codec::table")]
    pub arguments: Table,
    /// The requesting session, for the access check of exclusive queues. [`SessionId::SYSTEM`] has
    /// no access to them.
    pub session: SessionId,
}

/// Identifies a request. Every node applies the command, but only this incarnation of this node
/// waits for the reply.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Request {
    pub node: NodeId,
    pub incarnation: u64,
    pub id: u64,
}
