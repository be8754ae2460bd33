//! The protocol between the command-line tools and a node: requests and answer rows, each a JSON document.
//!
//! ```text
//! warrenctl -> node   {"list_queues":{"vhost":"/","columns":["name","messages"]}}
//! node -> warrenctl   {"name":"orders","durable":true,...,"messages":17,...}       one document per row
//!                     ...
//! node -> warrenctl   done, or an error: an exit status of [`status`] and a text
//! ```
//!
//! | verb | answer |
//! |---|---|
//! | `ping` | no rows, from any node that runs |
//! | `status` | one [`StatusRow`] |
//! | `find_node` | one [`MemberRow`], with an empty address for the node that answers; [`status::UNAVAILABLE`] if there is no such node |
//! | `check` | see [`CheckCall`] |
//! | `await_startup` | no rows once the node serves clients; before that the error [`status::TEMPORARY`] |
//! | `cluster_status` | one [`ClusterStatusRow`] |
//! | `list_certificates` | a [`CertificateRow`] per certificate that the node shows clients or other nodes |
//! | `quorum_status` | a [`ReplicaRow`] per replica of the queue; [`status::DATA`] if there is no such queue |
//! | `inspect` | see [`InspectCall`]; [`status::DATA`] if the named queue or vhost does not exist |
//! | `act` | see [`ActionCall`]; [`status::NO_USER`] for an unknown user, [`status::DATA`] if the action is refused |
//! | `bridge` | see [`BridgeCall`]; [`status::UNAVAILABLE`] for an unknown shovel or link |
//! | `node` | see [`NodeCall`] |
//! | `list_queues` ... `list_consumers` | one row per object, ordered by name; an unknown vhost has none |
//! | `list_permissions`, `list_policies`, `list_vhost_limits`, ... | the same; [`status::DATA`] for an unknown vhost |
//! | `list_user_permissions`, `list_user_limits`, ... | the same; [`status::UNAVAILABLE`] for an unknown user |
//! | `add_user` | [`status::SOFTWARE`] if the user already exists |
//! | `change_password`, `set_user_tags`, `set_permissions` | [`status::NO_USER`] for an unknown user |
//! | `delete_user` | done, whether or not the user existed |
//! | `authenticate_user` | [`status::DATA`] if the password is wrong or the user unknown |
//! | `add_vhost` | done, whether or not it was new; `delete_vhost` of an unknown vhost: [`status::DATA`] |
//! | `purge_queue` | done; [`status::DATA`] for an unknown queue, [`status::UNAVAILABLE`] if it is a stream |
//! | `peek` | one JSON object with the message's properties; [`status::UNAVAILABLE`] if there is none |
//! | `add_member`, `delete_member`, `transfer_leadership` | done; [`status::DATA`]: unknown queue, node or replica |
//! | `resume_queue` | done; [`status::DATA`] for an unknown queue, or if its replicas have not crashed on that entry |
//! | `grow`, `grow_to_count`, `shrink` | a [`MoveRow`] per queue |
//! | `rebalance` | a [`BalanceRow`] per node; [`status::TEMPORARY`] while another one runs |
//! | `drain`, `revive` | done; applies to the node that is called |
//! | `check_quorum` | no rows; [`status::UNAVAILABLE`] if a queue would lose its quorum without this node |
//! | `join_cluster` | one [`JoinedRow`]; [`status::DATA`] if the node cannot join, with the reason |
//! | `forget_cluster_node` | a [`MoveRow`] per queue that had a replica there; [`status::SOFTWARE`] if it is refused, [`status::UNAVAILABLE`] for an unknown node |
//! | `delete_queue` | one [`DeletedRow`]; [`status::USAGE`] for an unknown queue (scripts expect that) |
//! | `set_policy`, `set_vhost_limits`, `set_user_limits` | [`status::UNAVAILABLE`] and `Validation failed` if invalid |
//! | `clear_policy`, `clear_parameter` | [`status::UNAVAILABLE`] if there is none |
//! | `close_connection` | [`status::DATA`] for an unknown connection |
//! | `close_connections` | one [`ClosedRow`] for all reachable nodes |
//! | `export_definitions` | pieces of one document, in order |
//! | `import_definitions` | one [`ImportedRow`]; [`status::DATA`] names the invalid entry, and nothing is changed |
//! | `backup` | see [`BackupCall`] |
//! | `restore` | see [`RestoreCall`] |
//!
//! Any verb may fail with [`status::UNAVAILABLE`] (no majority, or the queue's leader is unreachable). Fields have the
//! names of rabbitmqctl's columns. Fields are only ever added: a reader ignores unknown ones and uses defaults for
//! missing ones, so the tool and the node may have different versions.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use warren_config::Secret;
use warren_core::model::ShortStr;
use warren_core::model::table::{Table, Value as Field};

mod actions;
mod backup;
mod bridges;
mod checks;
mod clients;
mod deprecated;
mod inspect;
mod join;
pub mod json;
mod migration;
pub mod naming;
mod node;
mod queues;
mod settings;
#[cfg(test)]
mod tests;

pub use self::actions::{Action, ActionCall};
pub use self::backup::{BackupCall, PreparedRow, RestoreCall};
pub use self::bridges::{BridgeCall, LINK_COLUMNS, SHOVEL_COLUMNS, bridge_columns};
pub use self::checks::{CheckCall, ThreadRow};
pub use self::clients::{ChannelRow, ConnectionRow, ConsumerRow, LinkRow, SessionRow};
pub use self::deprecated::{deprecated, is_permitted};
pub use self::inspect::{
    BrowsedRow, DeadLetterGroup, DeadLettersRow, EventRow, FindingRow, InspectCall, MessageRow, NodeLossRow, Origin,
    OverruledRow, ReplayRow, ReplayState, ResourceRow, RouteRow, Scan, SettingRow, Severity,
};
pub use self::join::NoAddress;
pub use self::migration::{MigrateCall, MigrationRow, MovedRow};
pub use self::node::{NodeCall, ProcessRow, ReportPart, UnresponsiveRow};
pub use self::queues::{QueueRow, Which};
pub use self::settings::{ImportedRow, ParameterRow, PolicyRow, TopicPermissionRow, UserLimitsRow, VhostLimitsRow};

/// Exit statuses, as rabbitmqctl uses sysexits.
pub mod status {
    /// The command line is invalid.
    pub const USAGE: u8 = 64;
    /// A named object does not exist, or the input is invalid.
    pub const DATA: u8 = 65;
    pub const NO_USER: u8 = 67;
    /// The node is unreachable, or cannot reach something that it needs for the answer.
    pub const UNAVAILABLE: u8 = 69;
    /// The request was refused, or failed for a reason without a more specific status.
    pub const SOFTWARE: u8 = 70;
    /// Not ready yet, or timed out: try again.
    pub const TEMPORARY: u8 = 75;
    pub const CONFIG: u8 = 78;
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    Ping,
    Status,
    FindNode {
        /// The node to find, by any name that [`naming`] resolves, such as `rabbit@HOST`.
        name: String,
    },
    AwaitStartup,
    Check(CheckCall),
    Inspect(InspectCall),
    Act(Box<ActionCall>),
    Bridge(BridgeCall),
    Migrate {
        vhost: Option<String>,
        call: MigrateCall,
    },
    ClusterStatus,
    ListCertificates,
    ListFeatureFlags,
    EnableFeatureFlag {
        /// A feature flag's name, or `all`.
        name: String,
    },
    QuorumStatus {
        vhost: String,
        queue: String,
    },
    ListQueues {
        vhost: String,
        /// The columns to show. Other fields may keep their defaults if filling them needs a query to other nodes: see
        /// [`QueueRow::asks_leaders`].
        columns: Vec<String>,
        /// Filters the queues by whether and where they have a leader; `None`: all queues.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        only: Option<Which>,
    },
    ListExchanges {
        vhost: String,
        /// The columns to show. Only `messages_delayed` needs a query to other nodes.
        #[serde(default)]
        columns: Vec<String>,
    },
    ListBindings {
        vhost: String,
    },
    ListConsumers {
        vhost: String,
    },
    /// Lists the connections of all nodes.
    ListConnections,
    /// Lists the channels of all nodes.
    ListChannels,
    ListUsers,
    ListVhosts,
    ListPermissions {
        vhost: String,
    },
    ListUserPermissions {
        user: String,
    },
    AddUser {
        user: String,
        password: Secret,
        /// Whether `password` is a hash: salt and digest in base64. The algorithm is inferred from the length.
        #[serde(default)]
        hashed: bool,
    },
    ChangePassword {
        user: String,
        password: Secret,
        #[serde(default)]
        hashed: bool,
    },
    AuthenticateUser {
        user: String,
        password: Secret,
    },
    DeleteUser {
        user: String,
    },
    SetUserTags {
        user: String,
        tags: Vec<String>,
    },
    SetPermissions {
        vhost: String,
        user: String,
        configure: String,
        write: String,
        read: String,
    },
    /// Sets a user's permissions in all existing vhosts.
    SetPermissionsGlobally {
        user: String,
        configure: String,
        write: String,
        read: String,
    },
    ClearPermissions {
        vhost: String,
        user: String,
    },
    AddVhost {
        vhost: String,
        #[serde(default)]
        description: String,
        #[serde(default)]
        tags: Vec<String>,
        /// The type of queues declared without one: `classic`, `quorum`, `stream`, or empty for the node's default.
        #[serde(default)]
        default_queue_type: String,
    },
    DeleteVhost {
        vhost: String,
    },
    AddMember {
        vhost: String,
        queue: String,
        node: String,
    },
    DeleteMember {
        vhost: String,
        queue: String,
        node: String,
    },
    TransferLeadership {
        vhost: String,
        queue: String,
        node: String,
    },
    Grow {
        node: String,
        growth: Growth,
        /// A regular expression that selects vhosts by name, as `queue_pattern` selects queues.
        vhost_pattern: String,
        queue_pattern: String,
        /// Returns only the queues for which adding the replica failed.
        #[serde(default)]
        errors_only: bool,
    },
    /// Adds replicas on running nodes until each matching queue has `count`.
    GrowToCount {
        count: u16,
        growth: Growth,
        vhost_pattern: String,
        queue_pattern: String,
        errors_only: bool,
    },
    Shrink {
        node: String,
        /// Returns only the queues for which removing the replica failed.
        #[serde(default)]
        errors_only: bool,
    },
    Rebalance {
        kind: QueueKind,
        /// A regular expression that selects vhosts by name, as `queue_pattern` selects queues.
        vhost_pattern: String,
        queue_pattern: String,
    },
    /// Drains the node that is called.
    Drain,
    Revive,
    CheckQuorum,
    /// Adds a node to the cluster. Sent by the new node or on its behalf.
    JoinCluster {
        name: String,
        /// The node's advertised address.
        address: String,
        /// Identifies the node's data directory by the first incarnation that used it; 0: not known yet.
        #[serde(rename = "directory")]
        data_dir_id: u64,
        /// The node's configured seeds.
        seeds: Vec<MemberRow>,
    },
    ForgetClusterNode {
        node: String,
        /// Whether the node is running and requests its own removal.
        #[serde(default)]
        leaves: bool,
    },
    /// Restarts the crashed replicas of a queue.
    ResumeQueue {
        vhost: String,
        queue: String,
        /// A log entry that the replicas must skip.
        #[serde(default)]
        skipped_entry: Option<u64>,
    },
    /// After quorum loss, forces the recovery of a queue from the replica on the node that is called.
    ForceShrink {
        vhost: String,
        queue: String,
    },
    PurgeQueue {
        vhost: String,
        queue: String,
    },
    /// Shows a queue's ready message at `position`, counted from 1, without removing it.
    Peek {
        vhost: String,
        queue: String,
        position: u32,
    },
    DeleteQueue {
        vhost: String,
        queue: String,
        if_unused: bool,
        if_empty: bool,
    },
    SetPolicy {
        vhost: String,
        name: String,
        /// Whether it is an operator policy.
        operator: bool,
        pattern: String,
        apply_to: String,
        priority: i64,
        /// The policy's settings, as a JSON object.
        definition: String,
    },
    ClearPolicy {
        vhost: String,
        name: String,
        operator: bool,
    },
    ListPolicies {
        vhost: String,
        operator: bool,
    },
    /// Replaces all limits of the vhost.
    SetVhostLimits {
        vhost: String,
        /// The vhost's limits, as a JSON object; an empty one clears them.
        limits: String,
    },
    ListVhostLimits {
        /// The vhost whose limits are listed; `None`: all vhosts.
        vhost: Option<String>,
    },
    /// Sets the given limits of the user, and keeps the user's other limits.
    SetUserLimits {
        user: String,
        /// The user's limits to set, as a JSON object.
        limits: String,
    },
    ClearUserLimits {
        user: String,
        /// A limit's name, or `all`.
        limit: String,
    },
    ListUserLimits {
        /// The user whose limits are listed; `None`: all users.
        user: Option<String>,
    },
    SetTopicPermissions {
        vhost: String,
        user: String,
        exchange: String,
        write: String,
        read: String,
    },
    ClearTopicPermissions {
        vhost: String,
        user: String,
        /// The exchange whose topic permissions are cleared; `None`: all exchanges.
        exchange: Option<String>,
    },
    ListTopicPermissions {
        vhost: String,
    },
    ListUserTopicPermissions {
        user: String,
    },
    /// Updates a vhost's metadata. Fields that are `None` stay unchanged.
    UpdateVhost {
        vhost: String,
        description: Option<String>,
        tags: Option<Vec<String>>,
        default_queue_type: Option<String>,
        #[serde(default)]
        protected: Option<bool>,
    },
    SetParameter {
        /// Vhost and component are empty for a global parameter.
        vhost: String,
        component: String,
        name: String,
        /// The parameter's value, as JSON.
        value: String,
        /// The user of the HTTP API who sets a shovel or an upstream; `None`: an operator with the cluster's secret.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        setter: Option<String>,
    },
    ClearParameter {
        vhost: String,
        component: String,
        name: String,
    },
    ListParameters {
        /// The vhost whose parameters are listed; empty for the global parameters.
        vhost: String,
    },
    CloseConnection {
        pid: String,
        reason: String,
    },
    /// Closes all connections, or only those of the given vhost or user.
    CloseConnections {
        vhost: Option<String>,
        user: Option<String>,
        reason: String,
        /// Closes at most this many connections, and only on the node that is called. `None`: all, on all nodes.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        limit: Option<u64>,
    },
    /// A request that concerns only the node that is called.
    Node(NodeCall),
    /// Exports the definitions. The answer's rows are pieces of one JSON document, as strings.
    ExportDefinitions {
        /// The vhost to export; `None`: the whole cluster.
        vhost: Option<String>,
    },
    ImportDefinitions {
        /// The vhost for entries that specify none.
        vhost: Option<String>,
        /// The definitions to import, as a JSON document.
        definitions: String,
    },
    Backup {
        /// The vhost to back up; `None`: the whole cluster.
        vhost: Option<String>,
    },
    Restore(RestoreCall),
}

/// These functions are not generic, so the large code that serde derives is compiled once, in this crate.
impl Request {
    pub fn encode(&self) -> String {
        serde_json::to_string(self).expect("requests are text, numbers and JSON")
    }

    pub fn decode(text: &str) -> serde_json::Result<Self> {
        json::read(text)
    }
}

/// A node's name and advertised address.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberRow {
    pub name: String,
    pub address: String,
}

/// The reply to a join request. Nodes exchange and store it, so the field names must not change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JoinedRow {
    pub cluster_id: String,
    /// The placement epoch that added the node to the metadata group; `u64::MAX` if the node was part of the cluster
    /// before.
    pub placement_epoch: u64,
    /// The epoch of the cluster's latest forced recovery; 0 if there was none.
    pub recovery_epoch: u64,
    pub members: Vec<MemberRow>,
}

/// Selects the queues that get an additional replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Growth {
    All,
    /// Only queues with an even number of replicas.
    Even,
}

/// Queues by their declared type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QueueKind {
    All,
    Quorum,
    Classic,
    Stream,
}

impl QueueKind {
    pub fn holds(self, kind: warren_core::metadata::Kind) -> bool {
        use warren_core::metadata::Kind;
        match self {
            Self::All => true,
            Self::Quorum => kind == Kind::Quorum,
            Self::Classic => kind == Kind::Classic,
            Self::Stream => kind == Kind::Stream,
        }
    }
}

/// A row type of a listing. Its field names, in declaration order, are the columns that an operator can ask for.
pub trait Row: Default + Serialize + DeserializeOwned {
    fn columns() -> Vec<String> {
        match serde_json::to_value(Self::default()) {
            Ok(Value::Object(fields)) => fields.into_iter().map(|(name, _)| name).collect(),
            _ => Vec::new(),
        }
    }
}

macro_rules! rows {
    ($($row:ty),+ $(,)?) => { $(impl Row for $row {})+ };
}

rows!(QueueRow, ExchangeRow, BindingRow, ConsumerRow, ConnectionRow, ChannelRow, UserRow, VhostRow, PermissionRow);
rows!(PolicyRow, VhostLimitsRow, UserLimitsRow, TopicPermissionRow, ParameterRow, ImportedRow);
rows!(
    ReplicaRow,
    StatusRow,
    ClusterStatusRow,
    DeletedRow,
    FeatureFlag,
    CertificateRow,
    MoveRow,
    BalanceRow,
    JoinedRow,
    UnresponsiveRow,
    ThreadRow,
    EventRow,
    FindingRow,
    SettingRow,
    NodeLossRow,
    ReplayRow,
    RouteRow
);

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExchangeRow {
    /// The exchange's name; empty for the default exchange.
    pub name: String,
    pub r#type: String,
    pub durable: bool,
    pub auto_delete: bool,
    pub internal: bool,
    pub arguments: Arguments,
    pub policy: String,
    /// The number of messages that an `x-delayed-message` exchange is delaying; `None` for other types.
    pub messages_delayed: Option<u64>,
}

/// One binding in a listing. The implicit bindings of the default exchange are listed too.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BindingRow {
    pub source_name: String,
    /// Always `exchange`: only an exchange can be the source of a binding.
    pub source_kind: String,
    pub destination_name: String,
    /// `queue` or `exchange`.
    pub destination_kind: String,
    pub routing_key: String,
    pub arguments: Arguments,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct UserRow {
    pub user: String,
    pub tags: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct VhostRow {
    pub name: String,
    pub description: String,
    pub tags: Vec<String>,
    pub default_queue_type: String,
    pub protected_from_deletion: bool,
    /// Whether the node that answers traces messages of this vhost.
    pub tracing: bool,
    /// The vhost's state on each running node: pairs of the node's name and the word `running`.
    pub cluster_state: Vec<(String, String)>,
    pub metadata: VhostMetadata,
}

/// The `metadata` column of RabbitMQ's vhost listing. Each of its fields is also a separate column of the listing.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct VhostMetadata {
    pub description: String,
    pub tags: Vec<String>,
    pub default_queue_type: String,
}

/// One user's permissions in one vhost.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PermissionRow {
    pub user: String,
    pub vhost: String,
    pub configure: String,
    pub write: String,
    pub read: String,
}

/// One replica of a durable queue, with rabbitmq-queues' headings. A replica whose node does not answer has the state
/// `noproc` and no numbers.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicaRow {
    #[serde(rename = "Node Name")]
    pub node: String,
    /// `leader`, `follower`, `candidate`, `noproc`, or `crashed: ` and the reason.
    #[serde(rename = "Raft State")]
    pub state: String,
    /// The replica's membership in its Raft group: `voter`, `promotable` or `non_voter`.
    #[serde(rename = "Membership")]
    pub membership: String,
    #[serde(rename = "Last Log Index")]
    pub last_log: Option<u64>,
    #[serde(rename = "Last Written")]
    pub last_written: Option<u64>,
    #[serde(rename = "Last Applied")]
    pub last_applied: Option<u64>,
    #[serde(rename = "Commit Index")]
    pub commit: Option<u64>,
    /// The log index of the replica's latest snapshot; -1 before the first snapshot.
    #[serde(rename = "Snapshot Index")]
    pub snapshot: Option<i64>,
    #[serde(rename = "Term")]
    pub term: Option<u64>,
    #[serde(rename = "Machine Version")]
    pub version: Option<u64>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StatusRow {
    /// The node's name.
    pub node: String,
    pub product_name: String,
    pub product_version: String,
    /// The RabbitMQ version that the node is compatible with: [`RABBITMQ_VERSION`](warren_core::RABBITMQ_VERSION).
    pub rabbitmq_version: String,
    pub pid: u64,
    pub os: String,
    /// Time since the node started, in seconds.
    pub uptime: u64,
    /// Whether the node has finished starting and is not stopped.
    pub is_running: bool,
    /// Whether the node is starting.
    pub is_booting: bool,
    pub is_under_maintenance: bool,
    /// Always `none`, because Warren does not use Erlang.
    pub erlang_version: String,
    /// How long a node may be silent before the others consider it down, in seconds.
    pub net_ticktime: u64,
    pub tags: Vec<String>,
    /// Nodes of the cluster that this node cannot reach.
    pub away: Vec<String>,
    pub processes: Processes,
    /// Runnable threads on the whole machine.
    pub run_queue: u64,
    pub active_plugins: Vec<String>,
    /// The path of the file that lists the enabled plugins; empty if it is not known.
    pub enabled_plugin_file: String,
    pub data_directory: String,
    pub log_files: Vec<String>,
    pub alarms: Vec<String>,
    pub listeners: Vec<Listener>,
    pub memory: Memory,
    /// The process's resident memory, in bytes.
    pub memory_used: u64,
    /// The parts of `memory_used`.
    pub memory_parts: Vec<MemoryPart>,
    /// The configured memory watermark. An object: `relative`, a fraction of the machine's memory, or `absolute`, in
    /// bytes.
    pub vm_memory_high_watermark_setting: Value,
    /// How memory use is measured for the watermark: always `rss`, like [`Memory::strategy`].
    pub vm_memory_calculation_strategy: String,
    pub vm_memory_high_watermark_limit: u64,
    pub disk_free: u64,
    pub disk_free_limit: u64,
    pub totals: Totals,
}

/// Threads of the node's process; in RabbitMQ these are Erlang processes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Processes {
    pub used: u64,
    pub limit: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Memory {
    pub total: MemoryTotal,
    /// Which total is compared with the memory watermark: always `rss`.
    pub strategy: String,
}

/// A part of a node's resident memory, in bytes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemoryPart {
    /// The category that RabbitMQ has for it.
    pub name: String,
    pub bytes: u64,
    /// The budget that bounds it; `None` for `other_system`.
    pub budget: Option<u64>,
}

/// The node's memory use, in bytes. RabbitMQ measures memory in three ways; here all three are the resident memory.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemoryTotal {
    pub erlang: u64,
    pub rss: u64,
    pub allocated: u64,
}

/// Connections of this node; queues and vhosts of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Totals {
    pub connection_count: u64,
    pub queue_count: u64,
    pub virtual_host_count: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Listener {
    pub node: String,
    /// `amqp`, `amqp/ssl` or `clustering`.
    pub protocol: String,
    pub interface: String,
    pub port: u16,
    pub purpose: String,
}

/// The answer to `cluster_status`. Its maps are keyed by node name.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterStatusRow {
    /// The node that answers.
    pub node: String,
    pub cluster_name: String,
    /// The names of all cluster members: every node keeps its data on disk.
    pub disk_nodes: Vec<String>,
    /// The members that the answering node can reach, including itself.
    pub running_nodes: Vec<String>,
    /// Why the metadata have no majority of votes, and how to go on.
    pub quorum_loss: Option<String>,
    pub alarms: Vec<String>,
    /// The cluster's tags, as an object of strings. As in rabbitmqctl, an empty list if there are no tags.
    pub cluster_tags: Value,
    /// Maps the answering node's name to the members that it cannot reach; empty if it reaches all members.
    pub partitions: BTreeMap<String, Vec<String>>,
    pub maintenance_status: BTreeMap<String, String>,
    pub listeners: BTreeMap<String, Vec<Listener>>,
    pub versions: BTreeMap<String, Version>,
    pub cpu_cores: BTreeMap<String, u64>,
    pub feature_flags: Vec<FeatureFlag>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Version {
    pub product_name: String,
    pub product_version: String,
    /// Always `RabbitMQ`, because scripts look for that name.
    pub rabbitmq_name: String,
    pub rabbitmq_version: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FeatureFlag {
    pub name: String,
    /// `enabled` or `disabled`.
    pub state: String,
    /// `required` or `stable`. Both kinds are enabled automatically.
    pub stability: String,
    pub provided_by: String,
    pub desc: String,
    pub doc_url: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeletedRow {
    /// The number of ready messages deleted with the queue.
    pub messages: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClosedRow {
    /// Number of closed connections.
    pub connections: u64,
}

/// A certificate in use.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CertificateRow {
    pub file: String,
    pub subject: String,
    /// The certificate's validity period, such as `2026-01-01T00:00:00Z - 2027-01-01T00:00:00Z`.
    pub validity: String,
    /// Seconds until the certificate expires; negative afterwards.
    pub expires_in: i64,
}

/// The result of changing one queue's replicas.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MoveRow {
    pub vhost: String,
    pub name: String,
    /// The target number of replicas.
    pub size: u64,
    /// `ok`, or `error: ` and why.
    pub result: String,
}

/// How many queues a node leads.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BalanceRow {
    #[serde(rename = "Node name")]
    pub node: String,
    #[serde(rename = "Number of quorum queues")]
    pub quorum: u64,
    #[serde(rename = "Number of replicated classic queues")]
    pub classic: u64,
    #[serde(rename = "Number of streams")]
    pub stream: u64,
}

/// A field table: `[["x-max-length","long",5],...]`, as rabbitmqctl writes one in JSON.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Arguments(pub Vec<Argument>);

/// A field's name, the name of its type, and its value.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Argument(pub String, pub String, pub Value);

impl From<&Table> for Arguments {
    fn from(table: &Table) -> Self {
        let argument = |(name, field): &(ShortStr, Field)| {
            let (kind, value) = typed(field);
            Argument(name.to_string(), kind.to_owned(), value)
        };
        Self(table.iter().map(argument).collect())
    }
}

/// Returns RabbitMQ's name for an AMQP field's type, and the field's value as JSON. Bytes that are not text show as
/// U+FFFD.
fn typed(field: &Field) -> (&'static str, Value) {
    match field {
        Field::Bool(value) => ("bool", json!(value)),
        Field::I8(value) => ("byte", json!(value)),
        Field::U8(value) => ("unsignedbyte", json!(value)),
        Field::I16(value) => ("short", json!(value)),
        Field::U16(value) => ("unsignedshort", json!(value)),
        Field::I32(value) => ("signedint", json!(value)),
        Field::U32(value) => ("unsignedint", json!(value)),
        Field::I64(value) => ("long", json!(value)),
        Field::F32(value) => ("float", json!(value)),
        Field::F64(value) => ("double", json!(value)),
        Field::Decimal { scale, value } => ("decimal", json!([scale, value])),
        Field::LongStr(bytes) => ("longstr", json!(String::from_utf8_lossy(bytes))),
        Field::ByteArray(bytes) => ("binary", json!(String::from_utf8_lossy(bytes))),
        Field::Timestamp(seconds) => ("timestamp", json!(seconds)),
        Field::Void => ("void", Value::Null),
        Field::Array(items) => ("array", items.iter().map(|item| json!(typed(item))).collect()),
        Field::Table(table) => ("table", json!(Arguments::from(table))),
    }
}
