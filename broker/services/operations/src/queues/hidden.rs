//! The hidden queues whose messages are on their way to clients' queues: ended ones, and those of
//! delayed exchanges.

use std::sync::Arc;

use serde_json::{Value, json};
use warren_api::Request;
use warren_machines::metadata::{Change, Exchange, Queue};

use crate::cluster::listings;
use crate::queues::row::{QueueRow, ShownBalance};
use crate::{Broker, Failure, Rows};

/// The deleted queues that still hand on dead letters.
pub fn ended_queues(broker: &Broker) -> Vec<Arc<Queue>> {
    let catalog = broker.catalog();
    catalog
        .vhosts()
        .flat_map(|vhost| catalog.ended_queues(&vhost.name))
        .cloned()
        .collect()
}

pub(crate) async fn list_ended_queues(broker: &Broker, request: &Request) -> Rows {
    let mut ended = ended_queues(broker);
    ended.retain(|queue| request.selects("vhost", &queue.vhost));
    if ended.is_empty() {
        return Ok(Vec::new());
    }
    let replicas =
        listings::replicas_of(broker, ended.iter().map(|queue| queue.group).collect()).await;
    let rows = ended.iter().map(|queue| {
        let row = QueueRow::new(queue, &replicas, None);
        let mut listed = counts(&row, "messages");
        listed["id"] = queue.group.to_string().into();
        listed["vhost"] = queue.vhost.as_str().into();
        listed["name"] = queue.name.as_str().into();
        listed["leader"] = row.leader.map(|node| broker.name_of(node)).into();
        listed.to_string()
    });
    Ok(rows.collect())
}

/// Removes an ended queue with its dead letters.
pub(crate) async fn discard_ended_queue(broker: &Broker, vhost: &str, id: &str) -> Rows {
    let queue = broker
        .catalog()
        .ended_queues(vhost)
        .find(|queue| queue.group.to_string() == id)
        .cloned();
    let queue = queue.ok_or_else(|| {
        Failure::invalid(format!("vhost '{vhost}' has no ended queue with id {id}"))
    })?;
    let rows = broker
        .submit_rows(Change::DiscardQueue { group: queue.group })
        .await?;
    tracing::warn!(queue = %queue.resource(), "an operator has discarded an ended queue with its dead letters");
    Ok(rows)
}

/// The fields that a delayed exchange has beyond those of other exchanges.
pub async fn delayed_counts(broker: &Broker, exchange: &Exchange) -> Option<Value> {
    let queue = broker.view.queue_by_group(exchange.delay_queue_group()?)?;
    let replicas = listings::replicas_of(broker, vec![queue.group]).await;
    Some(counts(
        &QueueRow::new(&queue, &replicas, None),
        "messages_delayed",
    ))
}

/// A queue's balance, and its number of messages as the field `length`.
fn counts(row: &QueueRow<'_>, length: &str) -> Value {
    json!({
        length: row.metrics.as_ref().map(|metrics| metrics.lengths.now.messages),
        "balance": row.metrics.as_ref().map(|metrics| ShownBalance(metrics.balance)),
        "counts_from": row.counts_from(),
    })
}
