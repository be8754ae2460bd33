//! Finds the nodes and the queues that an operator names.

use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{
    Access, Caller, Cause, Effect, Failure, Handlers, Hint, MemberRow, Operation, Scope, naming,
};
use warren_machines::metadata::Queue;
use warren_model::pattern::Pattern;
use warren_proto::NodeId;

use crate::Broker;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<FindNode>(broker);
}

/// Finds a member of the cluster by its name. The address is empty for the node that answers.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct FindNode {
    /// The node's name, or `rabbit@HOST`.
    pub name: String,
}

impl Operation for FindNode {
    const NAME: &str = "find_node";
    const ACCESS: Access = Access::ClusterSecret;
    const WAITS_FOR_METADATA: bool = false;
    type Reply = MemberRow;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<MemberRow, Failure> {
        find_member(broker, &self.name).ok_or_else(|| {
            let members: Vec<String> = broker.nodes().into_values().collect();
            let members = members.join(", ");
            let text = format!("{} is not a node of the cluster of {members}", self.name);
            Failure::new(Cause::Unavailable, text)
        })
    }
}

/// The member that a name refers to, by the rules of [`naming`].
pub(super) fn find_member(broker: &Broker, name: &str) -> Option<MemberRow> {
    let mut others = MemberRow::all(&broker.catalog());
    others.retain(|member| member.name != broker.own_name());
    naming::find_member(name, broker.own_name(), &others)
}

/// The member or the seed that has exactly this name.
pub(super) fn node_with_exact_name(broker: &Broker, name: &str) -> Option<NodeId> {
    let mut nodes = broker.nodes().into_iter();
    let (node, _) = nodes.find(|(_, known)| known == name)?;
    Some(node)
}

/// The member or the seed that a name refers to. It may also be `rabbit@HOST`.
pub(crate) fn node_named(broker: &Broker, name: &str) -> Result<NodeId, Failure> {
    if let Some(node) = node_with_exact_name(broker, name) {
        return Ok(node);
    }
    find_member(broker, name)
        .and_then(|member| node_with_exact_name(broker, &member.name))
        .ok_or_else(|| {
            let text = format!("node {name} is not a member of the cluster");
            Failure::new(Cause::Usage, text)
        })
}

/// The node that a name refers to, which must be reachable.
pub(super) fn running_node(broker: &Broker, name: &str) -> Result<NodeId, Failure> {
    let node = node_named(broker, name)?;
    if !broker.running_ids().contains(&node) {
        return Err(Failure::refused(format!("node '{name}' is not running")));
    }
    Ok(node)
}

/// The queue with this name. If there is none, the failure has the given `cause`.
pub(crate) fn queue(
    broker: &Broker,
    vhost: &str,
    name: &str,
    cause: Cause,
) -> Result<Arc<Queue>, Failure> {
    broker.view.queue(vhost, name).ok_or_else(|| {
        let text = format!("queue '{name}' in vhost '{vhost}' does not exist");
        Failure::new(cause, text).with_hint(Hint::OtherVhost)
    })
}

/// A protocol's store, or the ended queue `amq.ended.ID`. Only the operations on replicas and
/// `delete_queue` know these names.
pub(crate) fn hidden_named(broker: &Broker, vhost: &str, name: &str) -> Option<Arc<Queue>> {
    let catalog = broker.catalog();
    let queue = match name.strip_prefix("amq.ended.") {
        Some(id) => catalog
            .ended_queues(vhost)
            .find(|queue| queue.group.to_string() == id),
        None => catalog.protocol_store(vhost, name),
    };
    queue.cloned()
}

/// The queue with this name, which may be [hidden](hidden_named).
pub(crate) fn any_queue(broker: &Broker, vhost: &str, name: &str) -> Result<Arc<Queue>, Failure> {
    hidden_named(broker, vhost, name)
        .or_else(|| broker.view.queue(vhost, name))
        .ok_or_else(|| {
            Failure::invalid(format!(
                "queue '{name}' was not found in virtual host '{vhost}'"
            ))
        })
}

/// The queue with this name, which may be [hidden](hidden_named), and must have replicas.
pub(crate) fn replicated_queue(
    broker: &Broker,
    vhost: &str,
    name: &str,
) -> Result<Arc<Queue>, Failure> {
    let queue = any_queue(broker, vhost, name)?;
    if queue.is_transient() {
        let text = format!("queue '{name}' in vhost '{vhost}' is transient: it has no replicas");
        return Err(Failure::invalid(text));
    }
    Ok(queue)
}

/// Compiles an operator's regular expression. An empty one matches every name.
pub(crate) fn pattern(text: &str) -> Result<Pattern, Failure> {
    Pattern::new(text).map_err(|error| Failure::invalid(format!("not a pattern: {error}")))
}

/// Selects replicated queues by their names and those of their virtual hosts.
pub(super) struct QueueSelection {
    vhost: Pattern,
    queue: Pattern,
}

impl QueueSelection {
    pub(super) fn new(vhost_pattern: &str, queue_pattern: &str) -> Result<Self, Failure> {
        Ok(Self {
            vhost: pattern(vhost_pattern)?,
            queue: pattern(queue_pattern)?,
        })
    }

    pub(super) fn includes(&self, queue: &Queue) -> bool {
        !queue.is_transient() && self.vhost.matches(&queue.vhost) && self.queue.matches(&queue.name)
    }
}
