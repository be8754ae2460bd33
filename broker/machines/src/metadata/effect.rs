//! What applying a log entry tells the rest of the node: replies, and what has changed.
//!
//! An *incarnation* is one lifetime of a node's process.

use std::sync::Arc;

use warren_model::name::{UserName, VhostName};
use warren_proto::NodeId;

use super::change::Change;
use super::objects::{Binding, Exchange, NodeIncarnation, Queue};
use super::refusal::Refusal;
use super::requests::RequestId;

/// The result of a change.
#[derive(Clone, Debug)]
pub enum Outcome {
    /// The change was made, or was in effect already.
    Done,
    /// The declared queue, new or existing.
    Queue(Arc<Queue>),
    /// The change was refused, and nothing has changed.
    Refused(Refusal),
}

/// A consequence of an applied entry. Every node gets all effects, in the same order.
#[derive(Clone, Debug)]
pub enum Effect {
    /// The reply to `request`. Only the node and incarnation that made the request act on it.
    Reply {
        /// The request that is answered.
        request: RequestId,
        /// Whether the change was made or refused.
        outcome: Outcome,
    },
    /// The request is a duplicate whose outcome is no longer known. The requester must stop
    /// retrying it.
    OutcomeUnknown(RequestId),
    /// A change of [settings](Change::is_setting_change) was made, by its own request or as a part
    /// of another change.
    SettingChanged(Box<Change>),
    /// The vhost was deleted. The effects for its contents precede this one.
    VhostDeleted(VhostName),
    /// The user was deleted, with its permissions.
    UserDeleted(UserName),
    /// A new exchange exists. It has no routes yet.
    ExchangeDeclared(Arc<Exchange>),
    /// The exchange was deleted.
    ExchangeDeleted(Arc<Exchange>),
    /// A binding was added.
    Bound {
        /// The binding's source.
        exchange: Arc<Exchange>,
        /// The new binding.
        binding: Arc<Binding>,
    },
    /// A binding was removed, and its source still exists.
    Unbound {
        /// The binding's source.
        exchange: Arc<Exchange>,
        /// The removed binding.
        binding: Arc<Binding>,
    },
    /// These bindings were removed because their source was deleted. They get no
    /// [`Effect::Unbound`].
    BindingsDeletedWithSource(Vec<Arc<Binding>>),
    /// A new queue exists, which may be a hidden one.
    QueueDeclared(Arc<Queue>),
    /// The queue was removed with its group, so its replicas are to be deleted.
    QueueDeleted(Arc<Queue>),
    /// The queue's replicas or its preferred leader changed.
    QueuePlacementChanged(Arc<Queue>),
    /// The queue's settings or the log entries that it must skip changed, or the queue was deleted
    /// and stays only to forward its dead-lettered messages.
    QueueReconfigured(Arc<Queue>),
    /// The incarnation has started, or has returned after it was marked down.
    NodeUp(NodeIncarnation),
    /// The incarnation was marked down, or a later one of its node has started.
    NodeDown(NodeIncarnation),
    /// The node started or stopped draining.
    NodeDrainingChanged(NodeId),
    /// A node was added or removed, or its name or address changed.
    NodesChanged,
}
