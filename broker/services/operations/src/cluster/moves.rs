//! Changes where a queue's replicas are, and which of them is to lead.
//!
//! A `Move` states [`PlacementConstraints`], to which the reconciler keeps from then on, and a
//! placement that applies at once. The queue's leader then performs the membership change or the
//! leader transfer.

use std::sync::Arc;

use futures_util::future::join_all;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Cause, Failure, Row, Scope};
use warren_machines::metadata::reconciler::ReconcilerOptions;
use warren_machines::metadata::{Catalog, Change, PlacementConstraints, Queue};
use warren_proto::NodeId;

use super::polling::{MOVE_TIMEOUT, Polling};
use crate::Broker;

/// How many moves one operation may have in progress.
const CONCURRENT_MOVES_MAX: usize = 256;

/// The new placement of one queue.
pub(super) struct Move {
    pub(super) queue: Arc<Queue>,
    pub(super) replicas: Vec<NodeId>,
    pub(super) leader: NodeId,
    pub(super) constraints: PlacementConstraints,
}

/// When a move counts as done.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Until {
    /// The metadata have the new placement.
    Committed,
    /// The replicas that the queue is to lose are gone too.
    ReplicasRemoved,
}

/// A move that has been tried.
pub(super) struct Outcome {
    pub(super) attempted: Move,
    pub(super) result: Result<(), Failure>,
}

/// The result of changing one queue's replicas.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ReplicaChangeRow {
    pub vhost: String,
    pub name: String,
    /// The number of replicas that the queue is to have.
    pub size: usize,
    /// `ok`, or `error:` and the reason.
    pub result: String,
}

impl Move {
    /// Moves the queue to these replicas. It keeps its constraints, and its leader if it can.
    pub(super) fn to(catalog: &Catalog, queue: &Arc<Queue>, replicas: Vec<NodeId>) -> Self {
        Self {
            queue: queue.clone(),
            leader: catalog.choose_leader_among(queue, &replicas),
            replicas,
            constraints: queue.placement_constraints().clone(),
        }
    }

    /// Leaves the replicas where they are, and has the one on `leader` lead.
    pub(super) fn of_leader(queue: &Arc<Queue>, leader: NodeId) -> Self {
        Self {
            queue: queue.clone(),
            replicas: queue.target_replicas().to_vec(),
            leader,
            constraints: queue.placement_constraints().clone(),
        }
    }

    /// Grows the queue to these replicas, whose number it is to keep from now on.
    pub(super) fn grow(
        catalog: &Catalog,
        queue: &Arc<Queue>,
        replicas: Vec<NodeId>,
        options: &ReconcilerOptions,
    ) -> Self {
        let mut growth = Self::to(catalog, queue, replicas);
        let excluded = &mut growth.constraints.excluded;
        excluded.retain(|node| !growth.replicas.contains(node));

        let size_before = match growth.constraints.size {
            Some(size) => size as usize,
            None => options.declared_replica_count(queue),
        };
        if growth.replicas.len() > size_before {
            growth.constraints.size = Some(growth.replicas.len() as u32);
        }
        growth
    }

    /// Takes the queue off `node`, and keeps it off. Returns `None` if no replica would be left.
    pub(super) fn shrink(catalog: &Catalog, queue: &Arc<Queue>, node: NodeId) -> Option<Self> {
        let remaining = replicas_without(queue, node);
        if remaining.is_empty() {
            return None;
        }
        let mut removal = Self::to(catalog, queue, remaining);
        removal.constraints.excluded.push(node);
        Some(removal)
    }

    /// Keeps the reconciler from changing this placement to balance the cluster.
    pub(super) fn pinned(mut self) -> Self {
        self.constraints.is_pinned = true;
        self
    }

    /// Applies the move to a copy of the catalog, so that the next move is planned with the load
    /// that this one adds.
    pub(super) fn apply_to_plan(&self, planned: &mut Catalog) {
        if let Ok(after) = planned.dry_run([&self.change()].into_iter()) {
            *planned = after;
        }
    }

    fn change(&self) -> Change {
        Change::PlaceQueue {
            group: self.queue.group,
            replicas: self.replicas.clone(),
            leader: self.leader,
            wish: self.constraints.clone(),
            expected: None,
        }
    }

    pub(super) async fn perform(&self, broker: &Broker, until: Until) -> Result<(), Failure> {
        broker.submit(self.change()).await?;

        let polling = Polling::within(MOVE_TIMEOUT);
        while until == Until::ReplicasRemoved && self.has_replicas_to_remove(broker) {
            polling
                .pause("the queue has not moved yet; it will once its replicas can be reached")
                .await?;
        }
        Ok(())
    }

    fn has_replicas_to_remove(&self, broker: &Broker) -> bool {
        let Some(current) = broker.view.queue_by_group(self.queue.group) else {
            return false;
        };
        current
            .replicas()
            .iter()
            .any(|node| self.queue.replicas().contains(node) && !self.replicas.contains(node))
    }
}

/// Performs the moves of several queues. One that fails does not stop the others.
pub(super) async fn perform_all(broker: &Broker, moves: Vec<Move>, until: Until) -> Vec<Outcome> {
    let mut results = Vec::new();
    for batch in moves.chunks(CONCURRENT_MOVES_MAX) {
        let performing = batch.iter().map(|one| one.perform(broker, until));
        results.extend(join_all(performing).await);
    }
    moves
        .into_iter()
        .zip(results)
        .map(|(attempted, result)| Outcome { attempted, result })
        .collect()
}

/// A row for each outcome, or only for each failure.
pub(super) fn outcome_rows(outcomes: &[Outcome], errors_only: bool) -> Vec<ReplicaChangeRow> {
    let mut rows = Vec::new();
    for Outcome { attempted, result } in outcomes {
        let size = attempted.replicas.len();
        match result {
            Ok(()) if errors_only => {}
            Ok(()) => rows.push(ReplicaChangeRow::new(
                &attempted.queue,
                size,
                "ok".to_owned(),
            )),
            Err(failure) => {
                rows.push(ReplicaChangeRow::failed(
                    &attempted.queue,
                    size,
                    &failure.text,
                ));
            }
        }
    }
    rows
}

impl ReplicaChangeRow {
    fn new(queue: &Queue, size: usize, result: String) -> Self {
        Self {
            vhost: queue.vhost.to_string(),
            name: queue.name.to_string(),
            size,
            result,
        }
    }

    pub(super) fn failed(queue: &Queue, size: usize, reason: &str) -> Self {
        Self::new(queue, size, format!("error: {reason}"))
    }
}

impl Row for ReplicaChangeRow {
    fn name(&self) -> &str {
        &self.name
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }
}

/// The nodes that are to have the queue's replicas, except `node`.
pub(super) fn replicas_without(queue: &Queue, node: NodeId) -> Vec<NodeId> {
    let mut replicas = queue.target_replicas().to_vec();
    replicas.retain(|other| *other != node);
    replicas
}

/// The nodes that may get new replicas: they run, and do not drain.
pub(super) fn usable_nodes(broker: &Broker, catalog: &Catalog) -> Vec<NodeId> {
    let mut nodes = broker.running_ids();
    nodes.retain(|node| {
        catalog
            .node(*node)
            .is_some_and(|known| known.live && !known.draining)
    });
    nodes
}

/// Fails unless this node reaches a majority. An operation on many queues needs this check if its
/// reply does not have the outcome for each queue.
pub(super) fn check_majority(broker: &Broker) -> Result<(), Failure> {
    if broker.has_majority() {
        return Ok(());
    }
    Err(Failure::new(Cause::Unavailable, "no queue was changed"))
}
