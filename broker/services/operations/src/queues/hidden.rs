//! The hidden queues whose messages are on their way to clients' queues: ended ones, and those of
//! delayed exchanges. An ended queue is a deleted one that still hands on dead letters.

use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Details, Effect, Failure, Handlers, Operation, Row, Scope};
use warren_machines::metadata::{Change, Exchange, Queue};

use super::removal::MessagesRemoved;
use super::status::{CountsFrom, QueueBalance, QueueStatus};
use crate::Broker;
use crate::cluster::replicas::replicas_of;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListEndedQueues>(broker);
    handlers.add::<DiscardEndedQueue>(broker);
}

/// The ended queues of all virtual hosts.
pub fn ended_queues(broker: &Broker) -> Vec<Arc<Queue>> {
    let catalog = broker.catalog();
    catalog
        .vhosts()
        .flat_map(|vhost| catalog.ended_queues(&vhost.name))
        .cloned()
        .collect()
}

/// Lists the deleted queues that still hand on dead letters.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListEndedQueues {
    /// Only those in this virtual host.
    pub vhost: Option<String>,
}

/// A deleted queue that still hands on dead letters.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct EndedQueueRow {
    /// Null if no replica can tell the number.
    pub messages: Option<u64>,
    pub balance: Option<QueueBalance>,
    pub counts_from: CountsFrom,
    /// Tells the queue from others that had the same name.
    pub id: String,
    pub vhost: String,
    pub name: String,
    /// The leader's node.
    pub leader: Option<String>,
}

impl Row for EndedQueueRow {
    fn name(&self) -> &str {
        &self.name
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }
}

impl Operation for ListEndedQueues {
    const NAME: &str = "list_ended_queues";
    const ACCESS: Access = Access::Management;
    type Reply = Vec<EndedQueueRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::one_or_visible(self.vhost.as_deref())
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let mut ended = ended_queues(broker);
        if let Some(vhost) = &self.vhost {
            ended.retain(|queue| queue.vhost.as_str() == vhost);
        }
        if ended.is_empty() {
            return Ok(Vec::new());
        }

        let groups = ended.iter().map(|queue| queue.group).collect();
        let replicas = replicas_of(broker, groups).await;
        let mut rows = Vec::new();
        for queue in &ended {
            let status = QueueStatus::new(queue, &replicas, None);
            rows.push(EndedQueueRow {
                messages: status.length(),
                balance: status.balance(),
                counts_from: status.counts_from(),
                id: queue.group.to_string(),
                vhost: queue.vhost.to_string(),
                name: queue.name.to_string(),
                leader: status.leader.map(|node| broker.name_of(node)),
            });
        }
        Ok(rows)
    }
}

/// Removes a deleted queue that still hands on dead letters. These are then lost.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DiscardEndedQueue {
    pub vhost: String,
    /// The queue's id in the list of ended queues.
    pub id: String,
}

impl Operation for DiscardEndedQueue {
    const NAME: &str = "discard_ended_queue";
    const ACCESS: Access = Access::Administrator;
    type Reply = MessagesRemoved;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("id", &self.id))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<MessagesRemoved, Failure> {
        let Self { vhost, id } = self;
        let catalog = broker.catalog();
        let queue = catalog
            .ended_queues(&vhost)
            .find(|queue| queue.group.to_string() == id);
        let Some(queue) = queue else {
            let text = format!("vhost '{vhost}' has no ended queue with id {id}");
            return Err(Failure::invalid(text));
        };

        let replicas = replicas_of(broker, vec![queue.group]).await;
        let count = QueueStatus::new(queue, &replicas, None).length();

        let change = Change::DiscardQueue { group: queue.group };
        broker.submit(change).await?;
        tracing::warn!(
            queue = %queue.resource(),
            "an operator has discarded an ended queue with its dead letters"
        );
        Ok(MessagesRemoved(count))
    }
}

/// The fields that a delayed exchange has beyond those of other exchanges.
#[derive(Serialize, JsonSchema)]
pub struct DelayedCounts {
    /// The messages that wait for their time. Null if no replica can tell their number.
    pub messages_delayed: Option<u64>,
    pub balance: Option<QueueBalance>,
    pub counts_from: CountsFrom,
}

/// Asks the hidden queue of a delayed exchange for its counts; `None` for other exchanges.
pub async fn delayed_counts(broker: &Broker, exchange: &Exchange) -> Option<DelayedCounts> {
    let queue = broker.view.queue_by_group(exchange.delay_queue_group()?)?;
    let replicas = replicas_of(broker, vec![queue.group]).await;
    let status = QueueStatus::new(&queue, &replicas, None);
    Some(DelayedCounts {
        messages_delayed: status.length(),
        balance: status.balance(),
        counts_from: status.counts_from(),
    })
}
