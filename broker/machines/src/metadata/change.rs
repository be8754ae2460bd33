//! The commands of the metadata machine. These types are also the format of its log: see
//! `codec.rs`.
//!
//! The *proposer* of a change is the node that submits it to the log. A queue's *group* is its
//! unique id, and an *incarnation* is one lifetime of a node's process. A *store* is the hidden
//! queue in which a protocol keeps a vhost's state, such as MQTT sessions. An *inbox* is the
//! transient queue through which one node's clean MQTT sessions get their messages. A *bridge* is a
//! shovel or a federation link. A *migration* moves a vhost in from another broker.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use warren_model::exchange;
use warren_model::message::deduplication;
use warren_model::name::{ExchangeName, QueueName, RoutingKey, UserName, VhostName};
use warren_model::types::Table;
use warren_proto::record::SessionId;
use warren_proto::{GroupId, NodeId, version};

use super::arguments::{self, keys::policy_key_format_version};
use super::bridge_leases::LeaseOperation;
use super::codec;
use super::filters::ChangeFilters;
use super::limits::Limits;
use super::migration::Migration;
use super::objects::{
    Binding, Destination, NodeIncarnation, Pause, Placement, PlacementConstraints,
    TrackedConnection,
};
use super::parameter::Parameter;
use super::permission::{SetPermissions, SetTopicPermission};
use super::policy::SetPolicy;
use super::refusal::Refusal;
use super::requests::RequestId;
use crate::auth::PasswordHash;

/// A change of the metadata. Any node can propose one, and every node applies it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Change {
    /// Sets the cluster id and creates the first vhost and user. Has no effect on a cluster that
    /// has been bootstrapped.
    Bootstrap(Bootstrap),
    /// Creates a vhost with its predeclared exchanges and its defaults. Refused if the vhost
    /// exists.
    AddVhost(VhostAttributes),
    /// Replaces a vhost's description, tags, default queue type and deletion protection.
    SetVhost(VhostAttributes),
    /// Deletes the vhost and everything in it.
    DeleteVhost {
        /// The vhost to delete.
        name: VhostName,
    },
    /// Creates a user. Refused if the user exists.
    AddUser(AddUser),
    /// Replaces a user's password. A new password also invalidates the user's console tokens.
    ChangePassword {
        /// The user whose password changes.
        name: UserName,
        /// The new password's hash; `None` disables password login.
        #[serde(with = "super::codec::password")]
        password: Option<PasswordHash>,
    },
    /// Replaces a user's tags.
    SetTags {
        /// The user whose tags change.
        name: UserName,
        /// All tags that the user is to have.
        tags: Vec<String>,
    },
    /// Deletes a user with its permissions.
    DeleteUser {
        /// The user to delete.
        name: UserName,
    },
    /// Revokes one of the user's console tokens.
    RevokeToken {
        /// The user to whom the token was issued.
        user: UserName,
        /// The token's id.
        token: u64,
    },
    /// Revokes a web console token of a user from an external authentication backend. The
    /// revocations are stored by a hash bucket of the user's name, because the number of such users
    /// has no bound.
    RevokeExternalToken {
        /// The bucket to which the user hashes.
        bucket: u8,
        /// The token's id.
        token: u64,
    },
    /// Sets or replaces a user's permissions in a vhost.
    SetPermissions(SetPermissions),
    /// Removes a user's permissions in a vhost, so that the user can no longer connect to it.
    ClearPermissions {
        /// The user who loses the permissions.
        user: UserName,
        /// The vhost in which they applied.
        vhost: VhostName,
    },
    /// Creates an exchange, or checks that the existing one is equivalent.
    DeclareExchange(DeclareExchange),
    /// Deletes an exchange with its bindings. Also succeeds if it does not exist.
    DeleteExchange(DeleteExchange),
    /// Creates a queue, or checks that the existing one is equivalent. The reply has the queue.
    DeclareQueue(DeclareQueue),
    /// Creates the hidden queue in which a protocol keeps a vhost's state (a store), unless it
    /// exists.
    DeclareStore {
        /// The vhost that the store serves.
        vhost: VhostName,
        /// The store's name, which selects its state machine.
        name: QueueName,
        /// The store's replicas, if it is new.
        placement: Placement,
    },
    /// Removes a queue with all that it holds, even an [ended](super::QueuePurpose::Ended) one.
    /// Also succeeds if it does not exist.
    DiscardQueue {
        /// The queue's group.
        group: GroupId,
    },
    /// Deletes the queue. If it may have dead-lettered messages to forward, it stays as a hidden,
    /// ended queue until they are forwarded. Also succeeds if the queue does not exist.
    DeleteQueue {
        /// The queue's group.
        group: GroupId,
    },
    /// Pauses or resumes a queue's deliveries. Does nothing if the queue is in that state already,
    /// or does not exist. Refused for a stream.
    SetQueuePause {
        /// The queue's group.
        group: GroupId,
        /// Who pauses the queue, and when; `None` resumes it.
        pause: Option<Box<Pause>>,
    },
    /// Records that an operator is about to move messages out of the queue. They travel as dead
    /// letters, so a deletion of the queue must let it forward them first. Does nothing if the queue
    /// does not exist.
    ExpectMoves {
        /// The queue's group.
        group: GroupId,
    },
    /// Sets a replicated queue's target replicas and its preferred leader (0: any). The queue's
    /// leader then reconfigures its group.
    PlaceQueue {
        /// The queue's group.
        group: GroupId,
        /// The nodes that are to have the queue's replicas.
        replicas: Vec<NodeId>,
        /// The preferred leader; 0: any.
        leader: NodeId,
        /// The operators' constraints on the queue's placement, which replace the stored ones.
        wish: PlacementConstraints,
        /// The queue's placement at the time when this change was planned. If it is given, and the
        /// queue's placement differs by now, the change does nothing.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        expected: Option<Box<Placement>>,
    },
    /// Records that the reconciler has finished rebalancing replicas and leaders onto a new node.
    ShareAssigned {
        /// The node that needs no more rebalancing.
        node: NodeId,
    },
    /// Reports that a move is complete: the members of the queue's Raft group are now exactly the
    /// target replicas of this placement epoch.
    QueueMoved {
        /// The queue's group.
        group: GroupId,
        /// The epoch of the move that is complete.
        placement_epoch: u64,
    },
    /// Declares a queue for the replicas of `group` that nodes still have on disk, after the
    /// metadata have lost the log entry that declared the queue. If only the queue's last move was
    /// lost, the queue gets the placement of `declare`, and nothing else changes.
    AdoptQueue {
        /// The group of the stored replicas.
        group: GroupId,
        /// The queue's declaration, with the placement that its replicas have stored.
        declare: DeclareQueue,
    },
    /// Tells a queue's replicas not to apply an entry of their log, because they crash on it.
    SkipEntry {
        /// The queue's group.
        group: GroupId,
        /// The entry's index in the queue's log.
        entry: u64,
    },
    /// Starts or stops moving leaders and clients off the node. Draining ends when the node
    /// restarts.
    DrainNode {
        /// The node that starts or stops draining.
        node: NodeId,
        /// True to start draining, false to stop.
        draining: bool,
    },
    /// Adds a binding. Also succeeds if it exists.
    Bind(Bind),
    /// Removes a binding. Also succeeds if it does not exist.
    Unbind(Bind),
    /// Adds and removes topic patterns that the sessions of an inbox or a store subscribe to. Also
    /// succeeds if that queue does not exist.
    ChangeFilters(ChangeFilters),
    /// Announces that an incarnation of a node is running. This ends the node's earlier
    /// incarnations.
    NodeUp {
        /// The incarnation that announces itself.
        process: NodeIncarnation,
        /// The node's name.
        name: String,
        /// The address at which other nodes reach this one.
        address: String,
        /// The node's failure domain; empty: none.
        zone: String,
        /// The id of the node's data directory, which is the number of the first incarnation that
        /// used the directory; 0: unknown.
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
        /// The format version to switch to.
        version: u16,
    },
    /// Marks an incarnation of a node as ended, and all earlier ones. This deletes their transient
    /// queues.
    NodeDown {
        /// The latest incarnation that has ended.
        process: NodeIncarnation,
    },
    /// Adds the node to the cluster. Idempotent.
    JoinNode {
        /// The joining node's id.
        node: NodeId,
        /// The node's name, which no other member may have.
        name: String,
        /// The address at which other nodes reach this one. No other member may have it.
        address: String,
        /// The id of the node's data directory, which is the number of the first incarnation that
        /// used the directory.
        data_dir_id: u64,
    },
    /// Forced recovery after quorum loss: the cluster continues with the survivors' data, and
    /// permanently removes all other nodes.
    ForceRecovery {
        /// The one or two nodes that remain.
        survivors: Vec<NodeId>,
        /// Bans the non-survivors' data directories with ids up to and including this one from the
        /// cluster.
        until: u64,
        /// The new cluster id.
        cluster_id: String,
    },
    /// Forced recovery of one queue: it continues with the data of these replicas, at most two.
    ForceQueueRecovery {
        /// The queue's group.
        group: GroupId,
        /// The replicas that remain.
        survivors: Vec<NodeId>,
        /// The recovery epoch of the survivors' replicas. If the queue is in another epoch, a later
        /// forced recovery has abandoned these replicas, and the change is refused.
        known_epoch: u64,
    },
    /// Removes a node from the cluster for good. Refused while the node is alive, or queues have
    /// replicas on it.
    NodeForgotten {
        /// The node to remove.
        node: NodeId,
    },
    /// Deletes the session's exclusive queues.
    SessionEnded {
        /// The session that has ended.
        session: SessionId,
    },
    /// Adds a policy, or replaces the one with the same name.
    SetPolicy(SetPolicy),
    /// Removes a policy. Refused if it does not exist.
    ClearPolicy {
        /// The policy's vhost.
        vhost: VhostName,
        /// The policy's name.
        name: String,
        /// Whether it is an operator policy. Those have their own namespace.
        operator: bool,
    },
    /// Replaces all limits of the vhost.
    SetVhostLimits {
        /// The vhost whose limits change.
        vhost: VhostName,
        /// All limits that the vhost is to have.
        limits: Limits,
    },
    /// Replaces all limits of the user.
    SetUserLimits {
        /// The user whose limits change.
        user: UserName,
        /// All limits that the user is to have.
        limits: Limits,
    },
    /// Sets or replaces a user's permission for the routing keys of one topic exchange.
    SetTopicPermission(SetTopicPermission),
    /// Clears a user's topic permission for `exchange`, or for all exchanges of the vhost if none
    /// is given.
    ClearTopicPermission {
        /// The user whose topic permission is cleared.
        user: UserName,
        /// The vhost of the exchange.
        vhost: VhostName,
        /// The topic exchange; `None`: all of the vhost's.
        exchange: Option<ExchangeName>,
    },
    /// Adds or replaces a runtime parameter. A shovel that is replaced keeps its checkpoint.
    SetParameter(Parameter),
    /// Removes a runtime parameter. Refused if it does not exist.
    ClearParameter {
        /// The parameter's vhost; empty for a global parameter.
        vhost: VhostName,
        /// The parameter's component; empty for a global parameter.
        component: String,
        /// The parameter's name.
        name: String,
    },
    /// Takes, releases or deletes the lease by which a node runs a shovel or federation link, or
    /// records the shovel's progress. Does nothing unless the lease still has the given epoch.
    BridgeLease {
        /// The bridge's id.
        bridge: u64,
        /// The lease's epoch as the proposer has seen it; 0: the bridge had no lease.
        epoch: u64,
        /// What to do if the epoch is still current.
        step: LeaseOperation,
    },
    /// Stores a vhost's migration record. Creates the vhost if it is missing, so that no client
    /// finds it without the record.
    SetMigration {
        /// The vhost that migrates.
        vhost: VhostName,
        /// The new record. The change is refused unless its revision is that of the stored record,
        /// or 0 if there is none.
        migration: Box<Migration>,
    },
    /// Makes a change on behalf of a vhost's migration. Refused unless the migration's record still
    /// has this revision.
    Migrate {
        /// The vhost that migrates.
        vhost: VhostName,
        /// The revision of the migration record that the proposer had read when it decided on the
        /// change.
        revision: u64,
        /// The change to make.
        change: Box<Change>,
    },
    /// Creates the [event exchange](super::EVENT_EXCHANGE) in this vhost, unless it exists.
    DeclareEventExchange {
        /// The vhost that gets the exchange.
        vhost: VhostName,
    },
    /// Starts and then stops tracking client connections. If a tracked connection's node dies,
    /// another node publishes its `connection.closed` event.
    TrackConnections {
        /// The connections to track from now on.
        added: Vec<(SessionId, TrackedConnection)>,
        /// The connections that need no more tracking.
        removed: Vec<SessionId>,
    },
    /// Sets the addresses at which clients reach a node. Does nothing unless `process` is the
    /// node's latest incarnation.
    Advertise {
        /// The incarnation whose addresses these are.
        process: NodeIncarnation,
        /// The host and port of each listener, by the listener's name.
        addresses: BTreeMap<String, (String, u16)>,
    },
    /// Makes all these changes in their order, or none. They may only declare or delete exchanges
    /// and queues, or add bindings.
    All(Vec<Change>),
    /// Changes nothing. Once it is applied on the proposer's node, that node has all changes that
    /// were committed before it was proposed.
    NoOp,
}

impl Change {
    /// Encodes the command for an entry's payload, which may hold several commands in a row.
    pub fn encode(&self, request: RequestId) -> Bytes {
        let mut line = Vec::new();
        codec::append_json(&mut line, &request, b' ');
        codec::append_json(&mut line, self, b'\n');
        line.into()
    }

    /// The change that moves a queue to exactly these nodes, and pins it there.
    pub fn pin_queue(group: GroupId, replicas: Vec<NodeId>, leader: NodeId) -> Self {
        let wish = PlacementConstraints {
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

    /// Whether this is a change that clients and bridges cause in their daily work, such as a
    /// declaration or a binding, rather than a change of settings or of the cluster.
    pub fn is_topology_change(&self) -> bool {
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
    pub fn is_setting_change(&self) -> bool {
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

    /// The format version that introduced this change. The change is refused until the cluster uses
    /// that version, because some node might not understand it.
    ///
    /// When you add a field or a value to an existing change, such as a new exchange type, add a
    /// match arm with a guard for it here.
    pub fn required_format_version(&self) -> u16 {
        match self {
            Self::DeclareExchange(declare)
                if declare.routing_kind() == Some(exchange::Kind::Deduplication) =>
            {
                version::MESSAGE_GROUPS
            }
            Self::SetPolicy(set) => set
                .definition
                .keys()
                .map(|key| policy_key_format_version(key))
                .fold(version::OLDEST_SUPPORTED, u16::max),
            Self::DeclareEventExchange { .. } | Self::TrackConnections { .. } => {
                version::EVENT_EXCHANGE
            }
            Self::AdoptQueue { .. } => version::ORPHANED_REPLICA_ADOPTION,
            Self::SetQueuePause { .. } => version::QUEUE_PAUSE,
            Self::ExpectMoves { .. } => version::OPERATOR_COMMANDS,
            Self::Advertise { .. } => version::STREAM_PROTOCOL,
            Self::SetParameter(parameter) if parameter.has_landmarks() => version::STREAM_LANDMARKS,
            Self::BridgeLease {
                step: LeaseOperation::Record(parameter),
                ..
            } if parameter.has_landmarks() => version::STREAM_LANDMARKS,
            Self::All(changes) => changes
                .iter()
                .map(Self::required_format_version)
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
            | Self::NoOp => version::OLDEST_SUPPORTED,
            Self::Migrate { change, .. } => change.required_format_version(),
        }
    }

    /// Checks that a cluster with the format version `cluster_version` supports all of this change,
    /// including its arguments. Only the node that proposes the change calls this. The state
    /// machine must not, because it has to accept the arguments that an older build accepts and
    /// ignores.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::ArgumentNeedsNewerFormat`] if an argument needs a newer version, or else
    /// [`Refusal::NeedsNewerFormat`] if the change itself does.
    pub fn check_format_version(&self, cluster_version: u16) -> Result<(), Refusal> {
        if let Self::Migrate { change, .. } = self {
            return change.check_format_version(cluster_version);
        }

        if let Some((argument, since)) = self.newest_argument()
            && since > cluster_version
        {
            return Err(Refusal::ArgumentNeedsNewerFormat {
                argument: argument.to_owned(),
                since,
                agreed: cluster_version,
            });
        }

        let since = self.required_format_version();
        if since > cluster_version {
            return Err(Refusal::NeedsNewerFormat {
                since,
                agreed: cluster_version,
            });
        }
        Ok(())
    }

    /// Finds the argument of this declaration that needs the highest format version, and returns
    /// its name and that version. `None` if the change has no argument that could need a newer
    /// version.
    fn newest_argument(&self) -> Option<(&str, u16)> {
        match self {
            Self::DeclareQueue(declare) => declare
                .arguments
                .iter()
                .map(|(name, _)| (name.as_str(), arguments::argument_format_version(name)))
                .max_by_key(|(_, since)| *since),
            Self::DeclareExchange(declare) if declare.is_deduplicating() => {
                Some((deduplication::ENABLE_ARGUMENT, version::MESSAGE_GROUPS))
            }
            _ => None,
        }
    }
}

/// What a new cluster begins with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bootstrap {
    /// The format version with which the cluster begins.
    pub version: u16,
    /// The cluster's random id.
    pub cluster_id: String,
    /// The random key that signs the console's tokens. Unlike the cluster's id, it is never shown.
    pub token_key: String,
    /// The name of the first vhost.
    pub vhost: VhostName,
    /// The first user.
    pub user: AddUser,
    /// The regular expressions for what `user` may configure, write and read in `vhost`, in that
    /// order; `None` allows everything.
    pub permissions: Option<[String; 3]>,
    /// The limits, policies and further users of the first vhost.
    pub defaults: VhostDefaults,
}

/// The attributes of a vhost that is added or updated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VhostAttributes {
    /// The vhost's name.
    pub name: VhostName,
    /// Free text for operators.
    pub description: String,
    /// Labels for operators.
    pub tags: Vec<String>,
    /// The type of queues that are declared without one; empty: classic.
    pub default_queue_type: String,
    /// Whether the vhost is protected from deletion.
    pub is_protected: bool,
    /// The limits, policies and users with which the vhost begins. Ignored unless the vhost is new.
    pub defaults: VhostDefaults,
}

/// The limits, policies and users that a new vhost begins with. They are part of the change that
/// creates the vhost, so no client finds the vhost without them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VhostDefaults {
    /// The limits on the vhost's connections and queues.
    pub limits: Limits,
    /// The vhost's first policies.
    pub policies: Vec<SetPolicy>,
    /// Users, each with the regular expressions for what it may configure, write and read. A user
    /// that exists already only gets the permissions.
    pub users: Vec<(AddUser, [String; 3])>,
}

/// A user that is to be created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddUser {
    /// The name with which the user logs in.
    pub name: UserName,
    /// The user's password hash; `None` disables password login.
    #[serde(with = "super::codec::password")]
    pub password: Option<PasswordHash>,
    /// The user's tags, such as `administrator`.
    pub tags: Vec<String>,
}

/// The declaration of an exchange, as a client sends it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DeclareExchange {
    /// The vhost that is to contain the exchange.
    pub vhost: VhostName,
    /// The exchange's name.
    pub name: ExchangeName,
    /// The name of the exchange's type, such as `direct` or `topic`. An unknown type is refused.
    pub kind: String,
    /// Whether the exchange survives a restart of the whole cluster.
    pub durable: bool,
    /// Whether the exchange is deleted when the last binding from it is removed.
    pub auto_delete: bool,
    /// Whether the exchange accepts messages only from other exchanges, not from clients.
    pub internal: bool,
    /// Optional arguments, such as `alternate-exchange`.
    #[serde(with = "super::codec::table")]
    pub arguments: Table,
    /// The placement of the hidden queue in which a delayed or recent-history exchange keeps its
    /// messages. Ignored unless the exchange is new.
    pub delays: Option<Placement>,
}

impl DeclareExchange {
    /// The exchange type by whose rules its messages would be matched; `None` if the declared type
    /// is unknown.
    fn routing_kind(&self) -> Option<exchange::Kind> {
        let kind: exchange::Kind = self.kind.parse().ok()?;
        Some(kind.routing_kind(&self.arguments))
    }

    /// Whether the exchange would de-duplicate messages.
    fn is_deduplicating(&self) -> bool {
        match self.kind.parse::<exchange::Kind>() {
            Ok(kind) => kind.deduplication_cache_settings(&self.arguments).is_some(),
            Err(_) => false,
        }
    }
}

/// A request to delete an exchange.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteExchange {
    /// The exchange's vhost.
    pub vhost: VhostName,
    /// The exchange's name.
    pub name: ExchangeName,
    /// Whether to refuse the deletion if the exchange is the source of a binding.
    pub if_unused: bool,
}

/// The declaration of a queue, with the placement that the proposer has chosen.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DeclareQueue {
    /// The vhost that is to contain the queue.
    pub vhost: VhostName,
    /// The queue's name. For a server-named queue, the proposer has already generated the name.
    pub name: QueueName,
    /// The durable flag that the client sent. An exclusive queue is stored as not durable
    /// regardless.
    pub durable: bool,
    /// Whether the queue is deleted when its last consumer has gone.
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

/// A binding that is to be added or removed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Bind {
    /// The vhost of both the source and the destination.
    pub vhost: VhostName,
    /// The exchange whose messages the binding routes.
    pub source: ExchangeName,
    /// The queue or exchange that gets the matching messages.
    pub destination: Destination,
    /// The binding key, which the source interprets according to its type.
    pub routing_key: RoutingKey,
    /// The binding's arguments. They are part of its identity, whatever their order.
    #[serde(with = "super::codec::table")]
    pub arguments: Table,
    /// The requesting session, for the access check of exclusive queues. [`SessionId::SYSTEM`] has
    /// no access to them.
    pub session: SessionId,
}

impl Binding {
    /// The request that creates or deletes this binding, on behalf of the broker itself.
    pub fn to_bind_request(&self) -> Bind {
        Bind {
            vhost: self.vhost.clone(),
            source: self.source.clone(),
            destination: self.destination.clone(),
            routing_key: self.routing_key.clone(),
            arguments: self.arguments.decode(),
            session: SessionId::SYSTEM,
        }
    }
}

impl Migration {
    /// Builds the change that stores this migration record for `vhost`. That change is refused if
    /// the stored record has another revision when it is applied.
    pub fn into_set_change(self, vhost: &VhostName) -> Change {
        Change::SetMigration {
            vhost: vhost.clone(),
            migration: Box::new(self),
        }
    }

    /// Wraps `change` as a step of this migration. The step is refused if the stored record has
    /// another revision by then.
    pub fn fence_change(&self, vhost: &VhostName, change: Change) -> Change {
        Change::Migrate {
            vhost: vhost.clone(),
            revision: self.revision,
            change: Box::new(change),
        }
    }
}

/// Decodes the commands of an entry. Each is a line with a request id and a change. Stops at a line
/// without a valid request id: no broker wrote it, so the rest cannot be trusted either.
pub(super) fn decode_commands(
    payload: &[u8],
) -> impl Iterator<Item = (RequestId, Result<Change, Refusal>)> {
    codec::lines(payload).map_while(|line| {
        let separator = line.iter().position(|byte| *byte == b' ')?;
        let (request_json, change_json) = line.split_at(separator);
        let request = serde_json::from_slice::<RequestId>(request_json).ok()?;
        let change = serde_json::from_slice::<Change>(change_json)
            .map_err(|_| Refusal::Malformed("it does not decode"));
        Some((request, change))
    })
}
