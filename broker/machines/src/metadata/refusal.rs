//! Every reason to refuse a change, with the exact text that clients get.

use warren_model::name::{ExchangeName, QueueName, UserName, VhostName};
pub use warren_model::refusal::Reason;

use super::arguments::Kind;
use super::objects::{Destination, Resource};

/// Why a change was refused. Nothing has changed.
///
/// The texts are RabbitMQ's, since clients match on them. `Display` gives them without the name of
/// a reply code.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("vhost {0} not found")]
    NoVhost(VhostName),
    #[error("vhost '{0}' already exists")]
    VhostExists(VhostName),
    #[error(
        "Cannot delete this virtual host: it is protected from deletion. To lift the protection, \
         inspect and update its metadata"
    )]
    VhostProtected,
    #[error("vhost '{0}' has not moved to this cluster yet: see `warrenctl migrate status`")]
    Migrating(VhostName),
    #[error("the migration of vhost '{0}' has changed meanwhile")]
    MigrationChanged(VhostName),
    #[error("no {0}")]
    NoExchange(Resource),
    #[error("no {0}")]
    NoQueue(Resource),
    #[error("user '{0}' does not exist")]
    NoUser(UserName),
    #[error("user '{0}' already exists")]
    UserExists(UserName),
    /// A redeclaration with a different value of `field`. The values are already formatted.
    #[error(
        "inequivalent arg '{field}' for {resource}: received {received} but current is {current}"
    )]
    Inequivalent {
        field: String,
        resource: Resource,
        received: String,
        current: String,
    },
    #[error(
        "cannot obtain exclusive access to locked {0}. It could be originally declared on another \
         connection or the exclusive property value does not match that of the original \
         declaration."
    )]
    Locked(Resource),
    #[error("queue name '{0}' contains reserved prefix 'amq.*'")]
    ReservedQueueName(QueueName),
    #[error("exchange name '{0}' contains reserved prefix 'amq.*'")]
    ReservedExchangeName(ExchangeName),
    #[error("operation not permitted on the default exchange")]
    DefaultExchange,
    #[error("deletion of system {0} not allowed")]
    SystemExchange(Resource),
    #[error("{0} in use")]
    ExchangeInUse(Resource),
    #[error("unknown exchange type '{0}'")]
    UnknownExchangeType(String),
    /// An argument has an invalid value. The reason in `term` is printed as RabbitMQ prints it.
    #[error("invalid arg '{key}' for {resource}: {term}")]
    InvalidArgument {
        key: String,
        resource: Resource,
        term: String,
    },
    #[error("invalid arg '{key}' for {resource} of queue type {}", .kind.module())]
    UnsupportedArgument {
        key: String,
        resource: Resource,
        kind: Kind,
    },
    /// A stream's segment size or filter size is out of bounds.
    #[error("{0}")]
    InvalidSize(String),
    #[error("invalid type '{type_name}' for arg '{key}' in {resource}")]
    InvalidArgumentType {
        key: String,
        resource: Resource,
        type_name: &'static str,
    },
    #[error("invalid property '{property}' for {resource}")]
    InvalidProperty {
        property: &'static str,
        resource: Resource,
    },
    #[error("Cannot declare a server-named queue for type {}", .0.module())]
    ServerNamed(Kind),
    /// The exchange's arguments are not valid for its type.
    #[error("{0}")]
    InvalidExchange(String),
    /// The binding's routing key or arguments are not valid for the exchange's type.
    #[error("{0}")]
    InvalidBinding(String),
    #[error("invalid regular expression '{0}'")]
    InvalidPattern(String),
    #[error("Validation failed\n\n{0}")]
    InvalidPolicy(String),
    #[error("Validation failed\n\n{0}")]
    InvalidLimit(String),
    /// The named policy or runtime parameter does not exist.
    #[error("Parameter does not exist")]
    NoParameter,
    #[error("cannot declare queue '{queue}': queue limit in vhost '{vhost}' ({max}) is reached")]
    QueueLimit {
        queue: QueueName,
        vhost: VhostName,
        max: u64,
    },
    #[error("cannot declare queue '{queue}': queue limit in cluster ({max}) is reached")]
    ClusterQueueLimit { queue: QueueName, max: u64 },
    #[error("cannot declare {exchange}: exchange limit of {max} is reached")]
    ExchangeLimit { exchange: Resource, max: u64 },
    #[error("cannot create vhost '{vhost}': vhost limit of {max} is reached")]
    VhostLimit { vhost: VhostName, max: u64 },
    #[error("a name of {0} bytes is longer than 255 bytes")]
    NameTooLong(usize),
    #[error("{what} has {len} bytes, and may have {max}")]
    TooLarge {
        what: &'static str,
        len: usize,
        max: usize,
    },
    #[error("there may be at most {max} {what}")]
    TooMany { what: &'static str, max: usize },
    #[error(
        "matching the vhost's policies against the name '{name}' takes more than {max} steps; \
         simplify the pattern of policy '{policy}', or use fewer policies"
    )]
    TooMuchMatching {
        name: String,
        policy: String,
        max: usize,
    },
    /// The change needs a newer format version than the cluster uses.
    #[error(
        "this needs formats of version {since}, and the cluster uses version {agreed}: upgrade all \
         nodes, and run 'warrenctl enable_feature_flag all'"
    )]
    NotYet { since: u16, agreed: u16 },
    /// The same for an argument, which nodes of an older release would ignore.
    #[error("'{argument}' cannot be used yet: {}", Self::NotYet { since: *since, agreed: *agreed })]
    ArgumentNotYet {
        argument: String,
        since: u16,
        agreed: u16,
    },
    #[error(
        "node '{node}' is of an older release: it supports formats up to version {supported}, and \
         the cluster uses version {agreed}"
    )]
    TooOld {
        node: String,
        supported: u16,
        agreed: u16,
    },
    #[error("node '{0}' is still marked alive")]
    NodeRuns(String),
    #[error(
        "formats of version {version} can be enabled once every node runs and supports them; these \
         do not: {nodes}"
    )]
    NodesBehind { version: u16, nodes: String },
    /// The session's node was declared down before the command was applied.
    #[error("the node of the connection is not part of the cluster at present")]
    NodeDown,
    /// The replicas proposed as survivors missed an earlier forced recovery of the queue, which
    /// abandoned them.
    #[error("{0} was already recovered by force, without this node's replica")]
    AbandonedReplica(Resource),
    #[error("node '{0}' is part of the cluster already")]
    NodeExists(String),
    #[error("the address {0} is that of node '{1}' already")]
    AddressInUse(String, String),
    #[error(
        "node '{0}' was forgotten by the cluster, with its data data_dir_id; it may join again \
         with an empty one, and with a clock that is not behind the others'"
    )]
    NodeForgotten(String),
    #[error("node '{node}' is still to hold a replica of {queue}{}", and_more(*.more))]
    NodeInUse {
        /// The node's name.
        node: String,
        /// One of the queues that are still placed on the node.
        queue: Resource,
        /// The number of further queues that are still placed on the node.
        more: usize,
    },
    /// The reply to a retry of a refused request: the reason and the text of the first reply.
    #[error("{text}")]
    Repeated { reason: Reason, text: String },
    #[error("the queue cannot be adopted: {0}")]
    NotAdopted(&'static str),
    /// The command does not decode or has invalid contents, as when something other than this
    /// broker wrote it.
    #[error("malformed metadata command: {0}")]
    Malformed(&'static str),
}

fn and_more(more: usize) -> String {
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
            Self::Locked(_) => Reason::Locked,
            Self::ReservedQueueName(_)
            | Self::ReservedExchangeName(_)
            | Self::DefaultExchange
            | Self::SystemExchange(_) => Reason::Forbidden,
            Self::Inequivalent { .. }
            | Self::InvalidArgument { .. }
            | Self::UnsupportedArgument { .. }
            | Self::InvalidArgumentType { .. } => Reason::Conflict,
            Self::QueueLimit { .. }
            | Self::ClusterQueueLimit { .. }
            | Self::ExchangeLimit { .. }
            | Self::VhostLimit { .. } => Reason::LimitReached,
            Self::NoVhost(_) => Reason::NoVhost,
            Self::NodeDown => Reason::Forced,
            Self::Malformed(_)
            | Self::NodeExists(_)
            | Self::AddressInUse(..)
            | Self::NodeForgotten(_)
            | Self::NodeInUse { .. } => Reason::InternalError,
            Self::VhostExists(_)
            | Self::VhostProtected
            | Self::NotAdopted(_)
            | Self::Migrating(_)
            | Self::MigrationChanged(_)
            | Self::UserExists(_)
            | Self::ExchangeInUse(_)
            | Self::UnknownExchangeType(_)
            | Self::InvalidSize(_)
            | Self::InvalidProperty { .. }
            | Self::ServerNamed(_)
            | Self::InvalidExchange(_)
            | Self::InvalidBinding(_)
            | Self::InvalidPattern(_)
            | Self::InvalidPolicy(_)
            | Self::InvalidLimit(_)
            | Self::NameTooLong(_)
            | Self::TooLarge { .. }
            | Self::TooMany { .. }
            | Self::TooMuchMatching { .. }
            | Self::NotYet { .. }
            | Self::ArgumentNotYet { .. }
            | Self::TooOld { .. }
            | Self::NodeRuns(_)
            | Self::NodesBehind { .. }
            | Self::AbandonedReplica(_) => Reason::PreconditionFailed,
        }
    }

    pub(super) fn no_destination(vhost: &str, destination: &Destination) -> Self {
        match destination {
            Destination::Queue(name) => Self::NoQueue(Resource::queue(vhost, name)),
            Destination::Exchange(name) => Self::NoExchange(Resource::exchange(vhost, name)),
        }
    }
}
