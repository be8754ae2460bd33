//! Declares a queue as a client would.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use warren_api::{
    Access, Caller, Details, Effect, Failure, Handlers, Operation, Scope, Written, json,
};
use warren_session::session::Request;
use warren_session::session::topology::{QueueDeclaration, without_line_breaks};

use crate::cluster::leaders;
use crate::{Broker, user_sessions};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<DeclareQueue>(broker);
}

/// Declares a queue, with the permissions and the limits of the user.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct DeclareQueue {
    pub vhost: String,
    pub queue: String,
    /// Whether the queue survives a restart.
    #[serde(default)]
    pub durable: bool,
    /// Whether the queue is deleted when its last consumer leaves.
    #[serde(default)]
    pub auto_delete: bool,
    /// Arguments such as `x-queue-type`.
    #[serde(default)]
    pub arguments: Map<String, Value>,
    /// The node that should lead the queue, if it is new.
    pub node: Option<String>,
}

impl DeclareQueue {
    /// The requested leader's node. An empty name means none.
    fn leader_node(&self) -> Option<&str> {
        self.node.as_deref().filter(|node| !node.is_empty())
    }

    /// The queue exists even if the leader transfer fails, so that is only logged.
    async fn transfer_leadership(&self, broker: &Broker, node: &str) {
        let transfer = leaders::transfer_leadership(broker, &self.vhost, &self.queue, node);
        if let Err(failure) = transfer.await {
            tracing::info!(
                vhost = self.vhost,
                queue = self.queue,
                node,
                reason = failure.text,
                "a new queue is led from another node"
            );
        }
        broker.caches.invalidate();
    }
}

impl Operation for DeclareQueue {
    const NAME: &str = "declare_queue";
    const ACCESS: Access = Access::Management;
    type Reply = Written;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with("queue", &self.queue)
            .with("durable", self.durable)
            .with("auto_delete", self.auto_delete)
            .with("arguments", json::write(&self.arguments))
            .with_optional("node", self.leader_node());
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Written, Failure> {
        let catalog = broker.catalog();
        if catalog.vhost(&self.vhost).is_none() {
            return Err(Failure::missing("vhost_not_found"));
        }
        if let Some(node) = self.leader_node()
            && !broker.nodes().values().any(|member| member == node)
        {
            let text = format!("Node {node} is not a cluster member");
            return Err(Failure::invalid(text));
        }
        user_sessions::short(&self.queue).map_err(user_sessions::failure_of)?;
        let has_existed = catalog.queue(&self.vhost, &self.queue).is_some();

        let name = without_line_breaks(&self.queue);
        let arguments = user_sessions::arguments_of(broker, &self.arguments)?;
        let request = Request::DeclareQueue {
            new: QueueDeclaration {
                name: &name,
                durable: self.durable,
                exclusive: false,
                auto_delete: self.auto_delete,
                arguments: &arguments,
            },
            wants_counts: true,
        };
        user_sessions::execute(broker, caller, &self.vhost, request).await?;

        if !has_existed && let Some(node) = self.leader_node() {
            self.transfer_leadership(broker, node).await;
        }
        Ok(Written::over(has_existed))
    }
}
