//! Calls that set the placement and the preferred leader of queues. Each states a
//! [`PlacementConstraints`], to which the reconciler keeps from then on, and makes the first move
//! at once. Each queue's leader performs the membership change or leader transfer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;
use warren_api::{Cause, Request};
use warren_cluster::NodeId;
use warren_machines::metadata::reconciler::ReconcilerOptions;
use warren_machines::metadata::{Catalog, Change, Kind, PlacementConstraints, Queue};
use warren_model::pattern::Pattern;
use warren_proto::GroupId;

use crate::cluster::checks;
use crate::cluster::listings;
use crate::cluster::nodes;
use crate::cluster::sickness;
use crate::local;
use crate::local::Replica;
use crate::{Broker, Failure, Rows, json};

/// How long a call waits for a queue to move. The move continues after the timeout.
pub(crate) const MOVE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a waiting call checks for progress.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The error text for an attempt to remove a queue's only replica.
const LAST_NODE: &str = "the last node cannot be removed";
/// Maximum number of concurrent metadata changes per call.
const BATCH: usize = 256;

/// Clears the flag of a running rebalance on drop, even if the call is cancelled.
struct RebalanceGuard<'a>(&'a AtomicBool);

impl Drop for RebalanceGuard<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Release);
    }
}

/// The vhost and name patterns that select the queues of a call.
struct Selection {
    vhost: Pattern,
    queue: Pattern,
}

impl Selection {
    /// An absent pattern matches every name.
    fn of(request: &Request) -> Result<Self, Failure> {
        Ok(Self {
            vhost: pattern(request.text("vhost_pattern")?)?,
            queue: pattern(request.text("queue_pattern")?)?,
        })
    }

    fn holds(&self, queue: &Queue) -> bool {
        !queue.is_transient() && self.vhost.matches(&queue.vhost) && self.queue.matches(&queue.name)
    }
}

pub(crate) fn pattern(text: &str) -> Result<Pattern, Failure> {
    Pattern::new(text).map_err(|error| Failure::invalid(format!("not a pattern: {error}")))
}

/// Paces a loop that waits for something to happen.
pub(crate) struct Polling {
    until: Instant,
}

impl Polling {
    pub(crate) fn within(timeout: Duration) -> Self {
        Self {
            until: Instant::now() + timeout,
        }
    }

    /// Waits for the next check. Fails with the text `late` if the time is up.
    pub(crate) async fn pause(&self, late: &str) -> Result<(), Failure> {
        if Instant::now() > self.until {
            return Err(Failure::new(Cause::Temporary, late));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        Ok(())
    }
}

/// The new placement of one queue.
pub(crate) struct Move {
    pub(crate) queue: Arc<Queue>,
    pub(crate) wanted: Vec<NodeId>,
    pub(crate) leader: NodeId,
    pub(crate) wish: PlacementConstraints,
}

impl Move {
    /// A move to `wanted` that keeps the wish, and the leader if it can.
    pub(crate) fn to(catalog: &Catalog, queue: &Arc<Queue>, wanted: Vec<NodeId>) -> Self {
        Self {
            queue: queue.clone(),
            leader: catalog.choose_leader_among(queue, &wanted),
            wanted,
            wish: queue.placement_constraints().clone(),
        }
    }

    /// Adds replicas, which the queue is to keep from now on.
    fn grow(
        catalog: &Catalog,
        queue: &Arc<Queue>,
        wanted: Vec<NodeId>,
        rules: &ReconcilerOptions,
    ) -> Self {
        let mut change = Self::to(catalog, queue, wanted);
        change
            .wish
            .excluded
            .retain(|node| !change.wanted.contains(node));
        if change.wanted.len()
            > change
                .wish
                .size
                .map_or_else(|| rules.declared_replica_count(queue), |size| size as usize)
        {
            change.wish.size = Some(change.wanted.len() as u32);
        }
        change
    }

    /// Takes the queue off `node`, and keeps it off. `None` if no replica would be left.
    fn shrink(catalog: &Catalog, queue: &Arc<Queue>, node: NodeId) -> Option<Self> {
        let mut change = Self::to(
            catalog,
            queue,
            queue
                .target_replicas()
                .iter()
                .copied()
                .filter(|other| *other != node)
                .collect(),
        );
        change.wish.excluded.push(node);
        (!change.wanted.is_empty()).then_some(change)
    }

    fn pinned(self) -> Self {
        Self {
            wish: PlacementConstraints {
                is_pinned: true,
                ..self.wish
            },
            ..self
        }
    }

    fn change(&self) -> Change {
        let Self {
            queue,
            wanted,
            leader,
            wish,
        } = self;
        Change::PlaceQueue {
            group: queue.group,
            replicas: wanted.clone(),
            leader: *leader,
            wish: wish.clone(),
            expected: None,
        }
    }

    /// Counts the move in `catalog`, so that the next one is planned with the load that it adds.
    pub(crate) fn count_in(self, catalog: &mut Catalog) -> Self {
        if let Ok(after) = catalog.dry_run([&self.change()].into_iter()) {
            *catalog = after;
        }
        self
    }
}

/// Resolves a name to a cluster member. Also accepts `rabbit@HOST`.
pub(crate) fn node_named(broker: &Broker, name: &str) -> Result<NodeId, Failure> {
    let names = broker.nodes();
    let named = |name: &str| {
        names
            .iter()
            .find(|(_, own)| *own == name)
            .map(|(node, _)| *node)
    };
    let found = named(name).or_else(|| named(&checks::find_node(broker, name).ok()?.name));
    found.ok_or_else(|| {
        Failure::new(
            Cause::Usage,
            format!("node {name} is not a member of the cluster"),
        )
    })
}

fn running_node(broker: &Broker, name: &str) -> Result<NodeId, Failure> {
    let node = node_named(broker, name)?;
    if broker.running_ids().contains(&node) {
        return Ok(node);
    }
    Err(Failure::refused(format!("node '{name}' is not running")))
}

pub(crate) fn replicated(broker: &Broker, vhost: &str, name: &str) -> Result<Arc<Queue>, Failure> {
    let queue = listings::queue_for_status(broker, vhost, name)?;
    if queue.is_transient() {
        let text = format!("queue '{name}' in vhost '{vhost}' is transient: it has no replicas");
        return Err(Failure::invalid(text));
    }
    Ok(queue)
}

/// A protocol's store, or the ended queue `amq.ended.ID`. Only the commands for replicas and
/// `delete_queue` know these names.
pub(crate) fn hidden_named(broker: &Broker, vhost: &str, name: &str) -> Option<Arc<Queue>> {
    let catalog = broker.view.catalog();
    match name.strip_prefix("amq.ended.") {
        Some(id) => catalog
            .ended_queues(vhost)
            .find(|queue| queue.group.to_string() == id)
            .cloned(),
        None => catalog.protocol_store(vhost, name).cloned(),
    }
}

pub(crate) async fn add_member(broker: &Broker, vhost: &str, name: &str, node: &str) -> Rows {
    let queue = replicated(broker, vhost, name)?;
    let node = running_node(broker, node)?;
    let wanted = with(&queue, node).unwrap_or_else(|| queue.target_replicas().to_vec());
    place(
        broker,
        &Move::grow(
            &broker.view.catalog(),
            &queue,
            wanted,
            &broker.info.reconciler,
        )
        .pinned(),
        false,
    )
    .await
}

pub(crate) async fn delete_member(broker: &Broker, vhost: &str, name: &str, node: &str) -> Rows {
    let queue = replicated(broker, vhost, name)?;
    // A node outside the cluster, such as a forgotten one, has no replica to delete.
    let node = node_named(broker, node)
        .ok()
        .filter(|node| queue.target_replicas().contains(node));
    let Some(node) = node else {
        return Ok(Vec::new());
    };
    let mut change = Move::shrink(&broker.view.catalog(), &queue, node)
        .ok_or_else(|| Failure::refused(LAST_NODE))?;
    change.wish.size = Some(change.wanted.len() as u32);
    place(broker, &change.pinned(), true).await
}

pub(crate) async fn transfer_leadership(
    broker: &Broker,
    vhost: &str,
    name: &str,
    node: &str,
) -> Rows {
    let queue = replicated(broker, vhost, name)?;
    let node = running_node(broker, node)?;
    if !queue.target_replicas().contains(&node) {
        let text = format!("queue '{name}' in vhost '{vhost}': the node has no replica of it");
        return Err(Failure::invalid(text));
    }
    if broker.directory.is_clock_skewed(node) {
        let text =
            "the node's clock is far from those of the other nodes: set it, and restart the node";
        return Err(Failure::refused(text));
    }
    if let Some(sickness) = sickness::describe_sickness(broker, node) {
        return Err(Failure::refused(format!(
            "{sickness}. It leads nothing until the disk is well"
        )));
    }
    let (group, stay) = (
        queue.group,
        Move::to(
            &broker.view.catalog(),
            &queue,
            queue.target_replicas().to_vec(),
        ),
    );
    place(
        broker,
        &Move {
            leader: node,
            ..stay
        }
        .pinned(),
        false,
    )
    .await?;
    let polling = Polling::within(MOVE_TIMEOUT);
    loop {
        let replicas = listings::replicas_of(broker, vec![group])
            .await
            .remove(&group)
            .unwrap_or_default();
        if leader_of(&replicas).is_some_and(|leader| leader.node == node) {
            return Ok(Vec::new());
        }
        polling
            .pause("the node does not lead the queue yet; it will once it has caught up")
            .await?;
    }
}

/// Adds a replica of each selected queue on `node`, or replicas on running nodes until each has
/// `count`.
pub(crate) async fn grow(broker: &Broker, request: &Request) -> Rows {
    let only_even = match request.text("strategy")? {
        "" | "all" => false,
        "even" => true,
        other => {
            return Err(Failure::invalid(format!(
                "strategy must be all or even, not {other}"
            )));
        }
    };
    let node = request
        .optional("node")
        .map(|node| running_node(broker, node))
        .transpose()?;
    let count = request.parse::<Option<usize>>("count")?.unwrap_or(0);
    let (selection, catalog) = (Selection::of(request)?, broker.view.catalog());
    let (usable, mut planned) = (
        nodes::usable_nodes(broker, &catalog),
        Catalog::clone(&catalog),
    );
    let fits = |queue: &Queue| !only_even || queue.target_replicas().len().is_multiple_of(2);
    let chosen = catalog
        .all_queues()
        .filter(|queue| selection.holds(queue) && fits(queue));
    let moves = chosen.filter_map(|queue| {
        let wanted = match node {
            Some(node) => with(queue, node)?,
            // The operator asks for a number now, whichever nodes were excluded before.
            None => planned.grow_replicas(&[], queue.target_replicas().to_vec(), count, &usable),
        };
        let grows = wanted.len() > queue.target_replicas().len();
        grows.then(|| {
            Move::grow(&planned, queue, wanted, &broker.info.reconciler).count_in(&mut planned)
        })
    });
    Ok(move_rows(
        &place_all(broker, moves.collect(), false).await,
        request.is_set("errors_only"),
    ))
}

pub(crate) async fn shrink(broker: &Broker, node: &str, errors_only: bool) -> Rows {
    let unknown = |failure: Failure| Failure::refused(failure.text);
    let node = node_named(broker, node).map_err(unknown)?;
    let catalog = broker.view.catalog();
    let there = |queue: &&Arc<Queue>| queue.target_replicas().contains(&node);
    let mut rows = Vec::new();
    let (mut moves, mut planned) = (Vec::new(), Catalog::clone(&catalog));
    for queue in catalog.all_queues().filter(there) {
        match Move::shrink(&planned, queue, node) {
            Some(mut change) => {
                // That undoes a `grow`. Below its declared size, the queue is to get a replica
                // elsewhere.
                let size = change
                    .wanted
                    .len()
                    .max(broker.info.reconciler.declared_replica_count(queue));
                change.wish.size = change.wish.size.map(|chosen| chosen.min(size as u32));
                moves.push(change.count_in(&mut planned));
            }
            None => rows.push(move_row(queue, 1, Some(LAST_NODE))),
        }
    }
    rows.extend(move_rows(
        &place_all(broker, moves, true).await,
        errors_only,
    ));
    Ok(rows)
}

/// Spreads leaders evenly: while a node leads more than its share, its queue with the shortest
/// log is transferred to the replica whose node leads the fewest.
pub(crate) async fn rebalance(broker: &Broker, request: &Request) -> Rows {
    if broker.balancing.swap(true, Ordering::Acquire) {
        return Err(Failure::new(Cause::Temporary, "a rebalance is in progress"));
    }
    let _guard = RebalanceGuard(&broker.balancing);
    let (selection, kind) = (
        Selection::of(request)?,
        Kind::from_name(request.name("kind")),
    );
    let catalog = broker.view.catalog();
    let running = broker.running_ids();
    let nodes: Vec<NodeId> = running
        .into_iter()
        .filter(|node| self::may_lead(broker, *node))
        .collect();
    let replicas = listings::replicas_of(broker, Vec::new()).await;
    let chosen =
        |queue: &&Arc<Queue>| selection.holds(queue) && kind.is_none_or(|kind| kind == queue.kind);
    let mut led: Vec<LeaderAssignment> = Vec::new();
    for queue in catalog.all_queues().filter(chosen) {
        let found = replicas.get(&queue.group).map_or(&[][..], Vec::as_slice);
        if let Some(leader) = leader_of(found) {
            led.push(LeaderAssignment {
                queue: queue.clone(),
                leader: leader.node,
                len: leader.last_index.unwrap_or(0) - leader.snapshot_index.unwrap_or(0),
            });
        }
    }
    balance(&mut led, &nodes);
    let other = |led: &&LeaderAssignment| led.queue.preferred_leader() != led.leader;
    let stay = |queue: &Arc<Queue>| Move::to(&catalog, queue, queue.target_replicas().to_vec());
    let moves = led.iter().filter(other).map(|led| Move {
        leader: led.leader,
        ..stay(&led.queue)
    });
    place_all(broker, moves.collect(), false).await;
    let count = |node: NodeId, kind: Kind| {
        let of = |led: &&LeaderAssignment| led.leader == node && led.queue.kind == kind;
        led.iter().filter(of).count() as u64
    };
    let rows = nodes.iter().map(|node| {
        json!({
            "Node name": broker.name_of(*node),
            "Number of quorum queues": count(*node, Kind::Quorum),
            "Number of replicated classic queues": count(*node, Kind::Classic),
            "Number of streams": count(*node, Kind::Stream),
        })
    });
    Ok(rows.map(|row| json(&row)).collect())
}

pub(crate) async fn drain(broker: &Broker, draining: bool) -> Rows {
    let node = broker.directory.node();
    if broker.directory.is_disk_sick(node) {
        sickness::drain_without_disk(broker, draining).await?;
    } else {
        broker
            .submit_rows(Change::DrainNode { node, draining })
            .await?;
    }
    if !draining {
        return Ok(Vec::new());
    }
    let (mut until, mut least) = (Instant::now() + MOVE_TIMEOUT, usize::MAX);
    loop {
        let began = Instant::now();
        let led = led_here(broker).await;
        if led < least {
            (until, least) = (Instant::now() + MOVE_TIMEOUT, led);
        }
        if led == 0 {
            return Ok(Vec::new());
        }
        if Instant::now() > until {
            // The node keeps leading the queues that no other node can take over.
            tracing::warn!(
                led,
                "this node is draining, but still leads queues that no other node can lead"
            );
            return Ok(Vec::new());
        }
        // With many queues, most of the time is left to the sweep, which also describes them.
        tokio::time::sleep(POLL_INTERVAL.max(2 * began.elapsed())).await;
    }
}

/// Waits until this node's transient queues have handed their dead letters on, or have made no
/// progress for `patience`.
pub async fn await_transient_dead_letters(broker: &Broker, patience: Duration) {
    broker.directory.set_stopping();
    let (catalog, own) = (broker.view.catalog(), broker.directory.node());
    let here = catalog.all_queues().filter(|queue| {
        queue.may_have_dead_letters && queue.transient_host().is_some_and(|home| home.node == own)
    });
    // A queue that has not answered yet counts as having many.
    let mut left: BTreeMap<GroupId, u64> = here.map(|queue| (queue.group, u64::MAX)).collect();
    let mut since = Instant::now();
    while !left.is_empty() {
        if since.elapsed() > patience {
            return tracing::error!(
                queues = left.len(),
                "dead letters of transient queues end with this node: their targets do not \
                 answer"
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        for queue in local::own_replicas(broker, &Vec::from_iter(left.keys().copied()), false).await
        {
            if let Some(least) = left
                .get_mut(&queue.group)
                .filter(|least| queue.gauges.messages_dlx < **least)
            {
                (*least, since) = (queue.gauges.messages_dlx, Instant::now());
            }
        }
        left.retain(|group, least| *least > 0 && broker.directory.group_mailbox(*group).is_some());
    }
}

fn may_lead(broker: &Broker, node: NodeId) -> bool {
    let is_draining = broker
        .view
        .catalog()
        .node(node)
        .is_some_and(|known| known.draining);
    !is_draining && !broker.directory.is_clock_skewed(node) && !broker.directory.is_disk_sick(node)
}

/// The number of queues led by this node that another node could take over.
async fn led_here(broker: &Broker) -> usize {
    let (own, catalog) = (broker.directory.node(), broker.view.catalog());
    let groups = catalog
        .all_queues()
        .filter(|queue| queue.replicas().contains(&own))
        .map(|queue| queue.group);
    let here = local::own_replicas(broker, &Vec::from_iter(groups), false).await;
    let may_lead = |node: &NodeId| *node != own && self::may_lead(broker, *node);
    // A sick node leaves its dormant leaders asleep: each would need a write. They hand over
    // when they wake.
    let is_left_asleep =
        |replica: &Replica| replica.is_dormant && broker.directory.is_disk_sick(own);
    let goes = |replica: &&Replica| {
        replica.role == "leader"
            && !is_left_asleep(replica)
            && replica.caught_up_voters.iter().any(may_lead)
    };
    here.iter().filter(goes).count()
}

/// The queues that would lose their quorum without this node.
pub async fn critical_queues(broker: &Broker) -> Vec<Arc<Queue>> {
    let own = broker.directory.node();
    let replicas = listings::replicas_of(broker, Vec::new()).await;
    let catalog = broker.view.catalog();
    let mut critical = Vec::new();
    for queue in catalog
        .all_queues()
        .filter(|queue| queue.replicas().contains(&own))
    {
        let found = replicas.get(&queue.group).map_or(&[][..], Vec::as_slice);
        let goes_on = leader_of(found).is_some_and(|leader| has_quorum_without(leader, &[own]));
        // A queue with a single replica is unreplicated on purpose, so it is not reported.
        if !goes_on && queue.target_replicas().len() > 1 {
            critical.push(queue.clone());
        }
    }
    critical
}

async fn place(broker: &Broker, change: &Move, waits: bool) -> Rows {
    let group = change.queue.group;
    broker.submit_rows(change.change()).await?;
    let polling = Polling::within(MOVE_TIMEOUT);
    let is_leaving =
        |node: &NodeId| change.queue.replicas().contains(node) && !change.wanted.contains(node);
    while waits
        && broker
            .view
            .queue_by_group(group)
            .is_some_and(|queue| queue.replicas().iter().any(is_leaving))
    {
        polling
            .pause("the queue has not moved yet; it will once its replicas can be reached")
            .await?;
    }
    Ok(Vec::new())
}

/// Changes the placement of several queues. Returns each move, with its failure if it has
/// failed.
pub(crate) async fn place_all(
    broker: &Broker,
    moves: Vec<Move>,
    waits: bool,
) -> Vec<(Move, Option<Failure>)> {
    let mut results = Vec::new();
    for batch in moves.chunks(BATCH) {
        results.extend(
            futures_util::future::join_all(batch.iter().map(|change| place(broker, change, waits)))
                .await,
        );
    }
    moves
        .into_iter()
        .zip(results.into_iter().map(Result::err))
        .collect()
}

pub(crate) fn move_rows(placed: &[(Move, Option<Failure>)], errors_only: bool) -> Vec<String> {
    let results = placed
        .iter()
        .map(|(change, failure)| (change, failure.as_ref().map(|failure| &*failure.text)));
    let shown = results.filter(|(_, error)| error.is_some() || !errors_only);
    shown
        .map(|(change, error)| move_row(&change.queue, change.wanted.len(), error))
        .collect()
}

/// The result of changing one queue's replicas. `size` is the target number of replicas.
fn move_row(queue: &Queue, size: usize, error: Option<&str>) -> String {
    let result = error.map_or_else(|| "ok".to_owned(), |error| format!("error: {error}"));
    json(
        &json!({"vhost": queue.vhost.as_str(), "name": queue.name.as_str(), "size": size, "result": result}),
    )
}

/// The queue's replicas with one on `node`; `None` if it has one there.
fn with(queue: &Queue, node: NodeId) -> Option<Vec<NodeId>> {
    (!queue.target_replicas().contains(&node)).then(|| [queue.target_replicas(), &[node]].concat())
}

/// Whether the group that `leader` leads would still have a quorum without `nodes`.
pub(crate) fn has_quorum_without(leader: &Replica, nodes: &[NodeId]) -> bool {
    let others = leader
        .caught_up_voters
        .iter()
        .filter(|other| !nodes.contains(other))
        .count();
    !leader.voters.iter().any(|voter| nodes.contains(voter)) || 2 * others > leader.voters.len()
}

pub fn leader_of(replicas: &[Replica]) -> Option<&Replica> {
    let leaders = replicas.iter().filter(|replica| replica.role == "leader");
    leaders.max_by_key(|replica| replica.term)
}

/// The replica whose counts are shown: the leader, or the one that stands in for it.
pub(crate) fn counted_by(replicas: &[Replica]) -> Option<&Replica> {
    leader_of(replicas).or_else(|| Replica::with_latest_counts(replicas))
}

/// A queue and its leader.
struct LeaderAssignment {
    queue: Arc<Queue>,
    leader: NodeId,
    /// Log entries since the last snapshot.
    len: u64,
}

/// Reassigns leaders until no node has more than its share, or no transfer improves the balance.
fn balance(led: &mut [LeaderAssignment], nodes: &[NodeId]) {
    let share = led.len().div_ceil(nodes.len().max(1));
    led.sort_by_key(|led| led.len);
    let mut counts: BTreeMap<NodeId, usize> = nodes.iter().map(|node| (*node, 0)).collect();
    for led in led.iter() {
        *counts.entry(led.leader).or_default() += 1;
    }
    for led in led.iter_mut() {
        let is_draining = !nodes.contains(&led.leader);
        let own = counts.get(&led.leader).copied().unwrap_or(0);
        if own <= share && !is_draining {
            continue;
        }
        let others = led
            .queue
            .target_replicas()
            .iter()
            .copied()
            .filter(|node| nodes.contains(node));
        let least = others.min_by_key(|node| (counts.get(node).copied().unwrap_or(0), *node));
        if let Some(least) = least
            && least != led.leader
            && (is_draining || counts.get(&least).copied().unwrap_or(0) + 1 < own)
        {
            *counts.entry(led.leader).or_default() -= 1;
            *counts.entry(least).or_default() += 1;
            led.leader = least;
        }
    }
}

#[cfg(test)]
mod tests;
