//! Looks at a virtual host on both brokers, and describes it for the driver.

use std::sync::Arc;

use futures_util::future::{join_all, join4};
use warren_api::Failure;
use warren_bridge::State;
use warren_directory::one_shot::ask_queue;
use warren_machines::metadata::Catalog;
use warren_machines::metadata::migration::{Migration, SourceBroker, Stage};
use warren_operations::bridges::{self, Listed as ListedBridge};
use warren_operations::cluster::replicas::{ReplicasByGroup, replicas_of};
use warren_proto::GroupId;
use warren_proto::record::Command;

use crate::copier::Copier;
use crate::driver::{CopyRequest, SourceBridge, SourceQueueStatus, SourceState};
use crate::listing::{Listing, Parameter, Queue};
use crate::probe::Probe;
use crate::service::Migrations;
use crate::shovel::SHOVEL_USER_PREFIX;

/// Describes only the permissions, the connections and the delayed exchanges. That is enough while
/// the source is not locked.
pub(crate) fn survey_access(listing: &Listing, source: &SourceBroker) -> SourceState {
    let mut state = SourceState {
        permissions: listing.permissions.clone(),
        delayed_exchanges: listing.exchanges_with_delayed_messages(),
        ..SourceState::default()
    };
    for connection in &listing.connections {
        if connection.is_internal() || connection.user.starts_with(SHOVEL_USER_PREFIX) {
            continue;
        }
        if connection.may_be_own(source) {
            state.own_connections.push(connection.name.clone());
        } else {
            state.client_connections.push(connection.name.clone());
        }
    }
    state
}

/// Describes everything, and counts the `listing`'s queues for that. The `probe` must have been
/// opened before the listing was made.
pub(crate) async fn survey_all(
    migrations: &Migrations,
    vhost: &str,
    record: &Migration,
    listing: &mut Listing,
    probe: &mut Probe,
    copier: Option<&Copier>,
) -> Result<SourceState, Failure> {
    let catalog = migrations.broker.catalog();
    let progress_before = copier.map(Copier::progress);

    let mut filling = Vec::new();
    let mut expiring = Vec::new();
    if record.stage == Stage::Moving {
        if let Some(progress) = &progress_before {
            let names = progress.queues.keys();
            let copies = names.filter_map(|name| catalog.queue(vhost, name));
            filling.extend(copies.map(|queue| queue.group));
        }
        for queue in catalog.queues(vhost) {
            if queue.settings.expires_ms.is_some() {
                expiring.push(queue.group);
            }
        }
    }

    let (counted, replicas, bridges, ()) = join4(
        listing.count(probe, |_| true),
        replicas_of_copies(migrations, filling),
        bridges_here(migrations, vhost, record.stage),
        put_off_expiry(migrations, expiring),
    )
    .await;
    counted?;

    let mut state = survey_access(listing, &record.source);
    if let (Some(before), Some(copier)) = (progress_before, copier) {
        state.copier_progress = Some([before, copier.progress()]);
    }
    state.has_starting_bridge = bridges
        .iter()
        .any(|bridge| bridge.is_shovel() && bridge.status.state == State::Starting);

    for queue in listing.shared_queues() {
        let copied_count = copied_count(&catalog, &replicas, vhost, &queue.name);
        let status = queue_status(queue, &record.source, copied_count);
        state.queues.insert(queue.name.clone(), status);
    }
    for parameter in &listing.parameters {
        if parameter.is_bridge() {
            state.bridges.push(SourceBridge {
                component: parameter.component.clone(),
                name: parameter.name.clone(),
                is_replaced: is_replaced(parameter, &bridges),
            });
        }
    }
    Ok(state)
}

async fn replicas_of_copies(migrations: &Migrations, groups: Vec<GroupId>) -> ReplicasByGroup {
    // An empty list would stand for all queues.
    if groups.is_empty() {
        return ReplicasByGroup::new();
    }
    replicas_of(&migrations.broker, groups).await
}

/// The virtual host's shovels and federation links in this cluster, which start at the commit.
async fn bridges_here(migrations: &Migrations, vhost: &str, stage: Stage) -> Vec<ListedBridge> {
    if !stage.is_switch_committed() {
        return Vec::new();
    }
    let mut bridges = bridges::list_bridges(&migrations.broker).await;
    bridges.retain(|listed| listed.bridge.vhost.as_str() == vhost);
    bridges
}

/// A queue must not expire here while its clients wait. Asking it counts as a use.
async fn put_off_expiry(migrations: &Migrations, groups: Vec<GroupId>) {
    let asking = groups
        .into_iter()
        .map(|group| ask_queue(Arc::clone(&migrations.directory), group, &Command::Stat));
    join_all(asking).await;
}

/// How many messages the migration has put into this cluster's queue of that name.
fn copied_count(catalog: &Catalog, replicas: &ReplicasByGroup, vhost: &str, name: &str) -> u64 {
    let queue = catalog.queue(vhost, name);
    let Some(replicas) = queue.and_then(|queue| replicas.get(&queue.group)) else {
        return 0;
    };
    let counts = replicas.iter().map(|replica| replica.migrated);
    counts.max().unwrap_or(0)
}

fn queue_status(queue: &Queue, source: &SourceBroker, copied_count: u64) -> SourceQueueStatus {
    SourceQueueStatus {
        copy_request: CopyRequest {
            queue: queue.name.clone(),
            ready_count: queue.ready.unwrap_or(0),
            is_stream: queue.is_stream(),
            is_auto_delete: queue.is_auto_delete,
            delivery_limit: queue.delivery_limit(source),
        },
        total_message_count: queue.messages,
        is_down: queue.is_down,
        consumer_count: queue.consumers,
        copied_count,
    }
}

/// Whether the source's bridge is no longer needed: it takes from a queue, where messages can wait,
/// or all its counterparts in this cluster run.
fn is_replaced(bridge: &Parameter, bridges_here: &[ListedBridge]) -> bool {
    let mut counterparts = bridges_here.iter().filter(|listed| {
        listed.bridge.component() == bridge.component && listed.bridge.name == bridge.name
    });
    bridge.value.get("src-queue").is_some()
        || counterparts.all(|listed| listed.status.state == State::Running)
}
