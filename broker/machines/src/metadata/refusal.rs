//! Every reason to refuse a change, with the exact text that clients get.

use warren_model::name::{ExchangeName, QueueName, UserName, VhostName};
pub use warren_model::refusal::Reason;

use super::resource::Resource;
use crate::queue_settings::Kind;

/// Why a change was refused. Nothing has changed.
///
/// The texts are RabbitMQ's, since clients match on them. `Display` gives them without the name of
/// a reply code.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The vhost does not exist.
    #[error("vhost {0} not found")]
    NoVhost(VhostName),
    /// A vhost with this name exists already.
    #[error("vhost '{0}' already exists")]
    VhostExists(VhostName),
    /// The vhost is protected from deletion.
    #[error(
        "Cannot delete this virtual host: it is protected from deletion. To lift the protection, \
         inspect and update its metadata"
    )]
    VhostProtected,
    /// The vhost is being migrated from another broker. Until that migration has committed, only
    /// the migration may make this change.
    #[error("vhost '{0}' has not moved to this cluster yet: see `warrenctl migrate status`")]
    Migrating(VhostName),
    /// The vhost's migration record has changed since the proposer of this change read it.
    #[error("the migration of vhost '{0}' has changed meanwhile")]
    MigrationChanged(VhostName),
    /// The exchange does not exist.
    #[error("no {0}")]
    NoExchange(Resource),
    /// The queue does not exist.
    #[error("no {0}")]
    NoQueue(Resource),
    /// Only a classic or a quorum queue can be paused.
    #[error("{0} is a stream, which cannot be paused: each of its consumers reads by itself")]
    StreamNotPausable(Resource),
    /// The user does not exist.
    #[error("user '{0}' does not exist")]
    NoUser(UserName),
    /// A user with this name exists already.
    #[error("user '{0}' already exists")]
    UserExists(UserName),
    /// A redeclaration differs from the existing queue or exchange.
    #[error(
        "inequivalent arg '{field}' for {resource}: received {received} but current is {current}"
    )]
    Inequivalent {
        /// The property or argument that differs.
        field: String,
        /// The existing queue or exchange.
        resource: Resource,
        /// The redeclaration's value, formatted for the error text.
        received: String,
        /// The existing value, formatted for the error text.
        current: String,
    },
    /// The queue is exclusive to another connection, or a redeclaration differs in exclusivity.
    #[error(
        "cannot obtain exclusive access to locked {0}. It could be originally declared on another \
         connection or the exclusive property value does not match that of the original \
         declaration."
    )]
    ExclusiveQueueLocked(Resource),
    /// Clients may not declare queues whose names begin with `amq.`.
    #[error("queue name '{0}' contains reserved prefix 'amq.*'")]
    ReservedQueueName(QueueName),
    /// Clients may not create exchanges whose names begin with `amq.`.
    #[error("exchange name '{0}' contains reserved prefix 'amq.*'")]
    ReservedExchangeName(ExchangeName),
    /// The default exchange cannot be declared, deleted or bound.
    #[error("operation not permitted on the default exchange")]
    DefaultExchange,
    /// Exchanges whose names begin with `amq.` cannot be deleted.
    #[error("deletion of system {0} not allowed")]
    SystemExchange(Resource),
    /// The deletion has `if_unused`, and the exchange is the source of a binding.
    #[error("{0} in use")]
    ExchangeInUse(Resource),
    /// No exchange type has this name.
    #[error("unknown exchange type '{0}'")]
    UnknownExchangeType(String),
    /// An argument has an invalid value.
    #[error("invalid arg '{key}' for {resource}: {term}")]
    InvalidArgument {
        /// The argument's name.
        key: String,
        /// The queue or exchange that was to be declared.
        resource: Resource,
        /// What is wrong with the value, as the Erlang term that RabbitMQ prints.
        term: String,
    },
    /// Only queues of other types accept the argument.
    #[error("invalid arg '{key}' for {resource} of queue type {}", .kind.erlang_module_name())]
    UnsupportedArgument {
        /// The argument's name.
        key: String,
        /// The queue that was to be declared.
        resource: Resource,
        /// The queue's type.
        kind: Kind,
    },
    /// A stream's segment size or filter size is out of bounds.
    #[error("{0}")]
    InvalidStreamSize(String),
    /// An argument that names an exchange is not a string.
    #[error("invalid type '{type_name}' for arg '{key}' in {resource}")]
    InvalidArgumentType {
        /// The argument's name.
        key: String,
        /// The queue or exchange that was to be declared.
        resource: Resource,
        /// The AMQP type of the argument's value.
        type_name: &'static str,
    },
    /// A quorum queue or stream was declared auto-delete, exclusive or non-durable.
    #[error("invalid property '{property}' for {resource}")]
    InvalidProperty {
        /// The property that the queue's type does not allow.
        property: &'static str,
        /// The queue that was to be declared.
        resource: Resource,
    },
    /// Queues of this type cannot be server-named.
    #[error("Cannot declare a server-named queue for type {}", .0.erlang_module_name())]
    CannotBeServerNamed(Kind),
    /// The exchange's arguments are not valid for its type.
    #[error("{0}")]
    InvalidExchange(String),
    /// The binding's routing key or arguments are not valid for the exchange's type.
    #[error("{0}")]
    InvalidBinding(String),
    /// A permission's regular expression does not compile.
    #[error("invalid regular expression '{0}'")]
    InvalidPattern(String),
    /// A policy's name, pattern or definition is invalid. The text says why.
    #[error("Validation failed\n\n{0}")]
    InvalidPolicy(String),
    /// A limit has an unknown name. The text lists the valid ones.
    #[error("Validation failed\n\n{0}")]
    InvalidLimit(String),
    /// The named policy or runtime parameter does not exist.
    #[error("Parameter does not exist")]
    NoParameter,
    /// The vhost has as many queues as its limit allows.
    #[error("cannot declare queue '{queue}': queue limit in vhost '{vhost}' ({max}) is reached")]
    VhostQueueLimit {
        /// The queue that was to be declared.
        queue: QueueName,
        /// The vhost that is full.
        vhost: VhostName,
        /// The vhost's limit on queues.
        max: u64,
    },
    /// The cluster has as many queues as the configuration allows.
    #[error("cannot declare queue '{queue}': queue limit in cluster ({max}) is reached")]
    ClusterQueueLimit {
        /// The queue that was to be declared.
        queue: QueueName,
        /// The cluster's limit on queues.
        max: u64,
    },
    /// The cluster has as many exchanges as the configuration allows.
    #[error("cannot declare {exchange}: exchange limit of {max} is reached")]
    ExchangeLimit {
        /// The exchange that was to be declared.
        exchange: Resource,
        /// The cluster's limit on exchanges.
        max: u64,
    },
    /// The cluster has as many vhosts as the configuration allows.
    #[error("cannot create vhost '{vhost}': vhost limit of {max} is reached")]
    VhostLimit {
        /// The vhost that was to be added.
        vhost: VhostName,
        /// The cluster's limit on vhosts.
        max: u64,
    },
    /// A name does not fit into an AMQP short string. The number is its length in bytes.
    #[error("a name of {0} bytes is longer than 255 bytes")]
    NameTooLong(usize),
    /// A text in the change exceeds its size limit.
    #[error("{what} has {len} bytes, and may have {max}")]
    TextTooLong {
        /// Which text it is, such as "the description".
        what: &'static str,
        /// The text's size in bytes.
        len: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// There would be too many policies or parameters.
    #[error("there may be at most {max} {what}")]
    TooManyObjects {
        /// What is counted, such as "policies in a vhost".
        what: &'static str,
        /// The highest number that is allowed.
        max: usize,
    },
    /// Matching the vhost's policies against one name would take too long.
    #[error(
        "matching the vhost's policies against the name '{name}' takes more than {max} steps; \
         simplify the pattern of policy '{policy}', or use fewer policies"
    )]
    PolicyMatchingTooCostly {
        /// The name of the queue or exchange.
        name: String,
        /// The policy whose pattern took the most steps.
        policy: String,
        /// The limit on the steps for one name.
        max: usize,
    },
    /// The change needs a newer format version than the cluster uses.
    #[error(
        "this needs formats of version {since}, and the cluster uses version {agreed}: upgrade all \
         nodes, and run 'warrenctl enable_feature_flag all'"
    )]
    NeedsNewerFormat {
        /// The format version that the change needs.
        since: u16,
        /// The format version that the cluster uses.
        agreed: u16,
    },
    /// An argument needs a newer format version than the cluster uses. Nodes of an older release
    /// would ignore the argument.
    #[error("'{argument}' cannot be used yet: {}", Self::NeedsNewerFormat { since: *since, agreed: *agreed })]
    ArgumentNeedsNewerFormat {
        /// The argument's name.
        argument: String,
        /// The format version that the argument needs.
        since: u16,
        /// The format version that the cluster uses.
        agreed: u16,
    },
    /// A starting node does not support the cluster's format version.
    #[error(
        "node '{node}' is of an older release: it supports formats up to version {supported}, and \
         the cluster uses version {agreed}"
    )]
    NodeTooOld {
        /// The node's name.
        node: String,
        /// The highest format version that the node supports.
        supported: u16,
        /// The format version that the cluster uses.
        agreed: u16,
    },
    /// The node with this name cannot be removed from the cluster while it is alive.
    #[error("node '{0}' is still marked alive")]
    NodeStillAlive(String),
    /// The format version cannot be raised, because some nodes are down or do not support it.
    #[error(
        "formats of version {version} can be enabled once every node runs and supports them; these \
         do not: {nodes}"
    )]
    NodesBlockVersion {
        /// The format version that was to be enabled.
        version: u16,
        /// The names of those nodes, separated by commas.
        nodes: String,
    },
    /// The session's node was declared down before the command was applied.
    #[error("the node of the connection is not part of the cluster at present")]
    NodeDown,
    /// The replicas proposed as survivors missed an earlier forced recovery of the queue, which
    /// abandoned them.
    #[error("{0} was already recovered by force, without this node's replica")]
    AbandonedReplica(Resource),
    /// A joining node has the name or the id of another member.
    #[error("node '{0}' is part of the cluster already")]
    NodeExists(String),
    /// A joining node has the address of another member. The fields are the address and that
    /// member's name.
    #[error("the address {0} is that of node '{1}' already")]
    AddressInUse(String, String),
    /// The node with this name tries to join with a data directory that was banned when the node
    /// was removed from the cluster.
    #[error(
        "node '{0}' was forgotten by the cluster, with its data directory; it may join again \
         with an empty one, and with a clock that is not behind the others'"
    )]
    DataDirBanned(String),
    /// The node cannot be removed from the cluster while queues are placed on it.
    #[error("node '{node}' is still to hold a replica of {queue}{}", other_queues_suffix(*.more))]
    NodeInUse {
        /// The node's name.
        node: String,
        /// One of the queues that are still placed on the node.
        queue: Resource,
        /// The number of further queues that are still placed on the node.
        more: usize,
    },
    /// The reply to a retry of a refused request. It repeats the first reply.
    #[error("{text}")]
    Repeated {
        /// The category of the first refusal.
        reason: Reason,
        /// The text of the first refusal, perhaps shortened.
        text: String,
    },
    /// Replicas that nodes have on disk, but whose declaration the metadata have lost, cannot be
    /// turned into a queue again. The text says why.
    #[error("the queue cannot be adopted: {0}")]
    CannotAdoptQueue(&'static str),
    /// The command does not decode or has invalid contents, as when something other than this
    /// broker wrote it.
    #[error("malformed metadata command: {0}")]
    Malformed(&'static str),
}

/// The end of the text of [`Refusal::NodeInUse`], for `more` further queues.
fn other_queues_suffix(more: usize) -> String {
    match more {
        0 => String::new(),
        _ => format!(" and of {more} other queue(s)"),
    }
}

impl From<Refusal> for warren_model::refusal::Refusal {
    fn from(refusal: Refusal) -> Self {
        Self::new(refusal.reason(), refusal.to_string())
    }
}

impl Refusal {
    /// The category of this refusal.
    pub fn reason(&self) -> Reason {
        match self {
            Self::NoExchange(_) | Self::NoQueue(_) | Self::NoUser(_) | Self::NoParameter => {
                Reason::NotFound
            }
            Self::Repeated { reason, .. } => *reason,
            Self::ExclusiveQueueLocked(_) => Reason::Locked,
            Self::ReservedQueueName(_)
            | Self::ReservedExchangeName(_)
            | Self::DefaultExchange
            | Self::SystemExchange(_) => Reason::Forbidden,
            Self::Inequivalent { .. }
            | Self::InvalidArgument { .. }
            | Self::UnsupportedArgument { .. }
            | Self::InvalidArgumentType { .. } => Reason::Conflict,
            Self::VhostQueueLimit { .. }
            | Self::ClusterQueueLimit { .. }
            | Self::ExchangeLimit { .. }
            | Self::VhostLimit { .. } => Reason::LimitReached,
            Self::NoVhost(_) => Reason::NoVhost,
            Self::NodeDown => Reason::Forced,
            Self::Malformed(_)
            | Self::NodeExists(_)
            | Self::AddressInUse(..)
            | Self::DataDirBanned(_)
            | Self::NodeInUse { .. } => Reason::InternalError,
            Self::VhostExists(_)
            | Self::VhostProtected
            | Self::CannotAdoptQueue(_)
            | Self::StreamNotPausable(_)
            | Self::Migrating(_)
            | Self::MigrationChanged(_)
            | Self::UserExists(_)
            | Self::ExchangeInUse(_)
            | Self::UnknownExchangeType(_)
            | Self::InvalidStreamSize(_)
            | Self::InvalidProperty { .. }
            | Self::CannotBeServerNamed(_)
            | Self::InvalidExchange(_)
            | Self::InvalidBinding(_)
            | Self::InvalidPattern(_)
            | Self::InvalidPolicy(_)
            | Self::InvalidLimit(_)
            | Self::NameTooLong(_)
            | Self::TextTooLong { .. }
            | Self::TooManyObjects { .. }
            | Self::PolicyMatchingTooCostly { .. }
            | Self::NeedsNewerFormat { .. }
            | Self::ArgumentNeedsNewerFormat { .. }
            | Self::NodeTooOld { .. }
            | Self::NodeStillAlive(_)
            | Self::NodesBlockVersion { .. }
            | Self::AbandonedReplica(_) => Reason::PreconditionFailed,
        }
    }
}
