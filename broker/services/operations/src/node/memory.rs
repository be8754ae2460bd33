//! What a node uses its memory for.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize, Serializer};
use warren_api::{Access, Caller, Document, Effect, Failure, Handlers, Operation, Scope};
use warren_directory::budget::Budget;

use super::facts::{self, NodeFacts};
use crate::Broker;

/// RabbitMQ's name for measuring the resident memory.
pub(super) const STRATEGY: &str = "rss";

/// The budgets that a node measures, each with the category that RabbitMQ has for it.
const BUDGETS: [(&str, Budget); 4] = [
    ("connection_readers", Budget::Input),
    ("connection_writers", Budget::Output),
    ("connection_channels", Budget::Channels),
    ("msg_index", Budget::PreviewMachines),
];

/// The category of all resident memory that no budget accounts for.
const REMAINDER: &str = "other_system";

/// The categories that RabbitMQ's tools expect, in their order.
const CATEGORIES: [&str; 26] = [
    "connection_readers",
    "connection_writers",
    "connection_channels",
    "connection_other",
    "queue_procs",
    "quorum_queue_procs",
    "quorum_queue_dlx_procs",
    "stream_queue_procs",
    "stream_queue_replica_reader_procs",
    "stream_queue_coordinator_procs",
    "plugins",
    "metadata_store",
    "other_proc",
    "metrics",
    "mgmt_db",
    "mnesia",
    "quorum_ets",
    "metadata_store_ets",
    "other_ets",
    "binary",
    "msg_index",
    "code",
    "atom",
    "allocated_unused",
    "reserved_unallocated",
    REMAINDER,
];

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ShowMemory>(broker);
    handlers.add::<ShowRelativeMemory>(broker);
}

/// A part of a node's resident memory, in bytes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MemoryPart {
    /// The category that RabbitMQ has for it.
    pub name: String,
    pub bytes: u64,
    /// The budget that bounds it; null for `other_system`.
    pub budget: Option<u64>,
}

/// Divides this node's resident memory into what is used of its budgets, and the rest.
pub(super) fn parts_of(resident_bytes: u64) -> Vec<MemoryPart> {
    let mut parts = Vec::new();
    for (name, budget) in BUDGETS {
        parts.push(MemoryPart {
            name: name.to_owned(),
            bytes: budget.used_bytes(),
            budget: Some(budget.limit_bytes()),
        });
    }

    let budgeted: u64 = parts.iter().map(|part| part.bytes).sum();
    parts.push(MemoryPart {
        name: REMAINDER.to_owned(),
        bytes: resident_bytes.saturating_sub(budgeted),
        budget: None,
    });
    parts
}

/// An amount for each of RabbitMQ's categories of memory. Those that Warren does not measure are 0.
#[derive(JsonSchema)]
pub struct MemoryCategories(#[schemars(with = "BTreeMap<String, u64>")] Vec<(String, u64)>);

impl Serialize for MemoryCategories {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, amount)| (name, amount)))
    }
}

impl MemoryCategories {
    fn in_bytes(parts: &[MemoryPart]) -> Self {
        let mut amounts = Vec::from(CATEGORIES.map(|name| (name.to_owned(), 0)));
        for part in parts {
            match amounts.iter_mut().find(|(name, _)| *name == part.name) {
                Some((_, bytes)) => *bytes = part.bytes,
                // A node of a newer release may have more categories.
                None => amounts.push((part.name.clone(), part.bytes)),
            }
        }
        Self(amounts)
    }

    fn in_percent(parts: &[MemoryPart]) -> Self {
        let Self(mut amounts) = Self::in_bytes(parts);
        let total = amounts.iter().map(|(_, bytes)| bytes).sum::<u64>().max(1);
        for (_, amount) in &mut amounts {
            *amount = (*amount * 100 + total / 2) / total;
        }
        Self(amounts)
    }
}

/// Shows what a node uses memory for, in bytes.
#[derive(Deserialize, JsonSchema)]
pub struct ShowMemory {
    pub node: String,
}

#[derive(Serialize, JsonSchema)]
pub struct NodeMemory {
    pub memory: MemoryInBytes,
}

impl Document for NodeMemory {}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum MemoryInBytes {
    /// The node does not answer.
    NotAvailable,
    #[serde(untagged)]
    Measured {
        #[serde(flatten)]
        categories: MemoryCategories,
        strategy: &'static str,
        total: MemoryTotal,
    },
}

/// RabbitMQ measures memory in three ways. Here all three are the resident memory.
#[derive(Serialize, JsonSchema)]
pub struct MemoryTotal {
    pub rss: u64,
    pub allocated: u64,
    pub erlang: u64,
}

impl MemoryInBytes {
    /// The memory of a node. `facts` is `None` if the node does not answer.
    pub(super) fn of(facts: Option<&NodeFacts>) -> Self {
        let Some(facts) = facts else {
            return Self::NotAvailable;
        };
        Self::Measured {
            categories: MemoryCategories::in_bytes(&facts.memory_parts),
            strategy: STRATEGY,
            total: MemoryTotal {
                rss: facts.memory,
                allocated: facts.memory,
                erlang: facts.memory,
            },
        }
    }
}

impl Operation for ShowMemory {
    const NAME: &str = "show_memory";
    const ACCESS: Access = Access::Monitoring;
    type Reply = NodeMemory;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<NodeMemory, Failure> {
        facts::member_id(broker, &self.node)?;
        let facts = facts::facts_of(broker, &self.node).await;
        let memory = MemoryInBytes::of(facts.as_ref());
        Ok(NodeMemory { memory })
    }
}

/// Shows what a node uses memory for, in percent.
#[derive(Deserialize, JsonSchema)]
pub struct ShowRelativeMemory {
    pub node: String,
}

#[derive(Serialize, JsonSchema)]
pub struct RelativeNodeMemory {
    pub memory: MemoryInPercent,
}

impl Document for RelativeNodeMemory {}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum MemoryInPercent {
    /// The node does not answer.
    NotAvailable,
    #[serde(untagged)]
    Measured {
        #[serde(flatten)]
        categories: MemoryCategories,
        /// Always 100.
        total: u64,
    },
}

impl Operation for ShowRelativeMemory {
    const NAME: &str = "show_relative_memory";
    const ACCESS: Access = Access::Monitoring;
    type Reply = RelativeNodeMemory;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        facts::member_id(broker, &self.node)?;
        let memory = match facts::facts_of(broker, &self.node).await {
            Some(facts) => MemoryInPercent::Measured {
                categories: MemoryCategories::in_percent(&facts.memory_parts),
                total: 100,
            },
            None => MemoryInPercent::NotAvailable,
        };
        Ok(RelativeNodeMemory { memory })
    }
}
