//! The columns of virtual hosts, exchanges and bindings.

use std::sync::Arc;

use serde_json::{Value, json};
use warren_machines::metadata::{Binding, Catalog, Exchange, Queue, Vhost};
use warren_model::types::Table;

use super::arguments::{Arguments, to_json};
use super::columns::{Column, both, http, tool};

pub const VHOSTS: &[Column<ListedVhost>] = &[
    tool("name", |of| of.vhost.name.as_str().into()),
    both("description", |of| of.vhost.description.as_str().into()),
    both("tags", |of| of.vhost.tags.clone().into()),
    both("default_queue_type", |of| {
        of.default_queue_type.as_str().into()
    }),
    http("name", |of| of.vhost.name.as_str().into()),
    both("protected_from_deletion", |of| of.vhost.is_protected.into()),
    http("metadata", |of| of.metadata(of.vhost.is_protected)),
    both("tracing", |of| of.is_traced.into()),
    tool("cluster_state", |of| {
        of.running
            .iter()
            .map(|node| json!([node, "running"]))
            .collect()
    }),
    http("cluster_state", |of| {
        of.nodes
            .iter()
            .map(|node| (node, of.state_on(node)))
            .collect()
    }),
    tool("metadata", |of| of.metadata(false)),
];

pub const EXCHANGES: &[Column<ListedExchange>] = &[
    both("name", |of| of.exchange.name.as_str().into()),
    http("vhost", |of| of.exchange.vhost.as_str().into()),
    both("type", |of| of.exchange.kind.name().into()),
    both("durable", |of| of.exchange.durable.into()),
    both("auto_delete", |of| of.exchange.auto_delete.into()),
    both("internal", |of| of.exchange.internal.into()),
    tool("arguments", |of| {
        json!(Arguments::from(&of.exchange.arguments.decode()))
    }),
    http("arguments", |of| to_json(&of.exchange.arguments.decode())),
    tool("policy", |of| of.policy().unwrap_or_default().into()),
    http("policy", |of| of.policy().into()),
    tool("effective_policy_definition", |of| {
        of.exchange.policies.merged_definition().into()
    }),
    tool("messages_delayed", |of| of.messages_delayed.into()),
];

pub const BINDINGS: &[Column<Bound>] = &[
    tool("source_name", |of| of.source().into()),
    tool("source_kind", |_| "exchange".into()),
    tool("destination_name", |of| of.destination().into()),
    tool("destination_kind", |of| of.destination_kind().into()),
    http("source", |of| of.source().into()),
    http("vhost", |of| of.vhost().into()),
    http("destination", |of| of.destination().into()),
    http("destination_type", |of| of.destination_kind().into()),
    both("routing_key", |of| of.routing_key().into()),
    tool("arguments", |of| json!(Arguments::from(&of.arguments()))),
    http("arguments", |of| to_json(&of.arguments())),
];

pub struct ListedVhost {
    pub vhost: Arc<Vhost>,
    /// The vhost's own default, or else the node's.
    pub default_queue_type: String,
    /// Whether the node that answers traces messages of this vhost.
    pub is_traced: bool,
    pub nodes: Vec<String>,
    pub running: Vec<String>,
}

impl ListedVhost {
    /// Each field of RabbitMQ's `metadata` column is also a separate column.
    fn metadata(&self, shows_protection: bool) -> Value {
        let Vhost {
            description, tags, ..
        } = &*self.vhost;
        let mut metadata = json!({"description": description, "tags": tags, "default_queue_type": self.default_queue_type});
        if shows_protection {
            metadata["protected_from_deletion"] = true.into();
        }
        metadata
    }

    fn state_on(&self, node: &String) -> &'static str {
        if self.running.contains(node) {
            "running"
        } else {
            "nodedown"
        }
    }
}

pub struct ListedExchange {
    pub exchange: Arc<Exchange>,
    /// The number of messages that an `x-delayed-message` exchange is delaying; `None` for other
    /// types.
    pub messages_delayed: Option<u64>,
}

impl ListedExchange {
    fn policy(&self) -> Option<&str> {
        self.exchange
            .policies
            .user
            .as_ref()
            .map(|policy| policy.submitted.name.as_str())
    }
}

/// A binding in a listing. Every queue is implicitly bound to the default exchange.
pub enum Bound {
    Declared(Arc<Binding>),
    Implied(Arc<Queue>),
}

impl Bound {
    pub fn all(catalog: &Catalog, vhost: &str) -> Vec<Self> {
        let implied = catalog.queues(vhost).cloned().map(Self::Implied);
        implied
            .chain(catalog.bindings(vhost).cloned().map(Self::Declared))
            .collect()
    }

    fn vhost(&self) -> &str {
        match self {
            Self::Declared(binding) => &binding.vhost,
            Self::Implied(queue) => &queue.vhost,
        }
    }

    fn source(&self) -> &str {
        if let Self::Declared(binding) = self {
            &binding.source
        } else {
            ""
        }
    }

    pub fn destination(&self) -> &str {
        match self {
            Self::Declared(binding) => binding.destination.name(),
            Self::Implied(queue) => &queue.name,
        }
    }

    fn destination_kind(&self) -> &str {
        if let Self::Declared(binding) = self {
            binding.destination.kind()
        } else {
            "queue"
        }
    }

    pub fn routing_key(&self) -> &str {
        if let Self::Declared(binding) = self {
            binding.routing_key.as_str()
        } else {
            self.destination()
        }
    }

    pub fn arguments(&self) -> Table {
        if let Self::Declared(binding) = self {
            binding.arguments.decode()
        } else {
            Table::new()
        }
    }
}
