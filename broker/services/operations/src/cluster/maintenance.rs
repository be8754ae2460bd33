//! Drains a node for maintenance, and revives it. A drained node transfers its leaderships,
//! disconnects its clients and accepts no new ones.

use std::collections::BTreeMap;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use warren_api::{Access, Caller, Details, Effect, Failure, Handlers, Operation, Query, Scope};
use warren_directory::directory::Replica;
use warren_machines::metadata::Change;
use warren_proto::{GroupId, NodeId};

use super::leaders::may_lead;
use super::lookup::node_with_exact_name;
use super::polling::{MOVE_TIMEOUT, POLL_INTERVAL, Polling};
use super::replicas::own_replicas;
use super::sickness::is_disk_sick;
use crate::node::listeners::Suspension;
use crate::{Broker, peers};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<Drain>(broker);
    handlers.add::<Revive>(broker);
    handlers.add::<DrainNode>(broker);
    handlers.add::<ReviveNode>(broker);
    handlers.add_query::<ShowsDraining>(broker);
}

/// Drains the node that is called, and waits until other nodes lead its queues.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Drain {}

impl Operation for Drain {
    const NAME: &str = "drain";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new())
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        set_own_draining(broker, true).await?;
        await_leader_transfers(broker).await;
        Ok(())
    }
}

/// Ends the maintenance of the node that is called.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Revive {}

impl Operation for Revive {
    const NAME: &str = "revive";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new())
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        set_own_draining(broker, false).await
    }
}

/// Drains a node for maintenance. The node transfers its leaderships, disconnects its clients and
/// accepts no new ones.
#[derive(Deserialize, JsonSchema)]
pub struct DrainNode {
    pub node: String,
}

impl Operation for DrainNode {
    const NAME: &str = "drain_node";
    const ACCESS: Access = Access::Administrator;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("node", &self.node))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        set_draining(broker, &self.node, true).await
    }
}

/// Lets a drained node serve clients and lead queues again.
#[derive(Deserialize, JsonSchema)]
pub struct ReviveNode {
    pub node: String,
}

impl Operation for ReviveNode {
    const NAME: &str = "revive_node";
    const ACCESS: Access = Access::Administrator;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("node", &self.node))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        set_draining(broker, &self.node, false).await
    }
}

async fn set_draining(broker: &Broker, name: &str, draining: bool) -> Result<(), Failure> {
    let node = node_with_exact_name(broker, name).ok_or_else(Failure::not_found)?;
    broker.submit(Change::DrainNode { node, draining }).await
}

async fn set_own_draining(broker: &Broker, draining: bool) -> Result<(), Failure> {
    if is_disk_sick(broker) {
        return set_draining_with_sick_disk(broker, draining).await;
    }
    let node = broker.own_id();
    broker.submit(Change::DrainNode { node, draining }).await
}

/// Asks whether a node's metadata show `node` in this maintenance state. The answer has one row if
/// they do, and otherwise none.
#[derive(Serialize, Deserialize)]
struct ShowsDraining {
    node: NodeId,
    draining: bool,
}

impl Query for ShowsDraining {
    const NAME: &str = "drains";
    type Row = bool;
    type Service = Broker;

    async fn answer(self, broker: &Broker) -> Vec<bool> {
        match broker.catalog().node(self.node) {
            Some(known) if known.draining == self.draining => vec![self.draining],
            _ => Vec::new(),
        }
    }
}

/// Drains or revives this node although its disk may hang. The node cannot apply the change then,
/// so it asks the other nodes whether they have.
///
/// # Errors
///
/// A temporary failure if no node has applied the change within [`MOVE_TIMEOUT`]. The change may
/// still take effect.
async fn set_draining_with_sick_disk(broker: &Broker, draining: bool) -> Result<(), Failure> {
    let node = broker.own_id();
    let polling = Polling::within(MOVE_TIMEOUT);
    broker
        .metadata
        .submit_without_reply(Change::DrainNode { node, draining });

    loop {
        let answers = peers::ask_each(broker, &ShowsDraining { node, draining }).await;
        // A hung node's own metadata may show the state before an earlier change.
        let is_applied_elsewhere = answers
            .iter()
            .any(|(from, rows)| *from != node && !rows.is_empty());
        if is_applied_elsewhere {
            break;
        }
        polling
            .pause("no other node has applied the change yet")
            .await?;
    }

    // The node either applies the change, or loses its lease on the metadata. Both close its
    // ports.
    while draining && accepts_clients(broker) {
        polling
            .pause("the node is marked for maintenance, and still accepts clients")
            .await?;
    }
    Ok(())
}

fn accepts_clients(broker: &Broker) -> bool {
    !broker.listeners.for_clients().is_empty() && !broker.listeners.is_suspended(Suspension::CutOff)
}

/// Waits until this node leads nothing that another could take over, or until the transfers have
/// made no progress for [`MOVE_TIMEOUT`].
async fn await_leader_transfers(broker: &Broker) {
    let mut deadline = Instant::now() + MOVE_TIMEOUT;
    let mut fewest_led = usize::MAX;
    loop {
        let began = Instant::now();
        let led = count_transferable_leaders(broker).await;
        if led == 0 {
            return;
        }

        if led < fewest_led {
            fewest_led = led;
            deadline = Instant::now() + MOVE_TIMEOUT;
        }
        if Instant::now() > deadline {
            tracing::warn!(
                led,
                "this node is draining, but still leads queues that no other node can lead"
            );
            return;
        }

        // With many queues, most of the time is left to the sweep, which also describes them.
        sleep(POLL_INTERVAL.max(2 * began.elapsed())).await;
    }
}

/// The number of queues that this node leads, and that another node could take over.
async fn count_transferable_leaders(broker: &Broker) -> usize {
    let own = broker.own_id();
    let groups: Vec<GroupId> = broker
        .catalog()
        .all_queues()
        .filter(|queue| queue.replicas().contains(&own))
        .map(|queue| queue.group)
        .collect();

    let replicas = own_replicas(broker, &groups, false).await;
    replicas
        .iter()
        .filter(|replica| is_transferable_leader(broker, replica))
        .count()
}

fn is_transferable_leader(broker: &Broker, replica: &Replica) -> bool {
    if replica.role != "leader" {
        return false;
    }
    // A sick node leaves its dormant leaders asleep, because each would need a write. They hand
    // over when they wake.
    if replica.is_dormant && is_disk_sick(broker) {
        return false;
    }
    replica
        .caught_up_voters
        .iter()
        .any(|node| *node != broker.own_id() && may_lead(broker, *node))
}

/// Waits until this node's transient queues have handed their dead letters on, or have made no
/// progress for `patience`.
pub async fn await_transient_dead_letters(broker: &Broker, patience: Duration) {
    broker.directory.set_stopping();

    // The fewest dead letters that each queue has reported. A queue that has not answered yet
    // counts as having many.
    let mut remaining = BTreeMap::new();
    for queue in broker.catalog().all_queues() {
        let host = queue.transient_host();
        if queue.may_have_dead_letters && host.is_some_and(|host| host.node == broker.own_id()) {
            remaining.insert(queue.group, u64::MAX);
        }
    }

    let mut last_progress = Instant::now();
    while !remaining.is_empty() {
        if last_progress.elapsed() > patience {
            tracing::error!(
                queues = remaining.len(),
                "dead letters of transient queues end with this node: their targets do not answer"
            );
            return;
        }
        sleep(POLL_INTERVAL).await;

        let groups: Vec<GroupId> = remaining.keys().copied().collect();
        for replica in own_replicas(broker, &groups, false).await {
            if let Some(fewest) = remaining.get_mut(&replica.group)
                && replica.gauges.messages_dlx < *fewest
            {
                *fewest = replica.gauges.messages_dlx;
                last_progress = Instant::now();
            }
        }
        remaining.retain(|group, fewest| {
            *fewest > 0 && broker.directory.group_mailbox(*group).is_some()
        });
    }
}
