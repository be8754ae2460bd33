//! Reads from the MQTT stores of virtual hosts, and deletes from them.

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use warren_api::{Cause, Failure, Handlers, Query};
use warren_model::name::VhostName;
use warren_mqtt::names::STORE_QUEUE_NAME;
use warren_mqtt::store::{StorePage, StoreQuery, UsageKind};
use warren_mqtt::wire::{Status, answer, request};
use warren_proto::GroupId;

use crate::Broker;
use crate::protocols::{self, check_vhost_exists};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add_query::<ReadPage>(broker);
}

/// The number of items on a page, unless the request names one.
pub(super) fn default_count() -> usize {
    50
}

/// The group of a virtual host's store. It is `None` until an MQTT client has connected there.
pub(super) fn group_of(broker: &Broker, vhost: &str) -> Result<Option<GroupId>, Failure> {
    check_vhost_exists(broker, vhost)?;
    let catalog = broker.catalog();
    let store = catalog.protocol_store(vhost, STORE_QUEUE_NAME);
    Ok(store.map(|store| store.group))
}

pub(super) fn no_leader() -> Failure {
    let text = "the leader of the virtual host's MQTT store did not answer in time";
    Failure::new(Cause::Temporary, text)
}

/// Asks the leader of a virtual host's store for a page of sessions or of retained messages.
pub(super) async fn fetch_page(
    broker: &Broker,
    vhost: &str,
    query: StoreQuery,
) -> Result<StorePage, Failure> {
    let Some(group) = group_of(broker, vhost)? else {
        return Ok(StorePage::default());
    };
    let mut pages = protocols::ask_all(broker, &ReadPage { group, query }).await;
    pages.pop().ok_or_else(no_leader)
}

/// Asks for a page of a store. Only the node that leads the store answers with a row.
#[derive(Serialize, Deserialize)]
struct ReadPage {
    group: GroupId,
    query: StoreQuery,
}

impl Query for ReadPage {
    const NAME: &str = "mqtt_page_here";
    type Row = StorePage;
    type Service = Broker;

    async fn answer(self, broker: &Broker) -> Vec<StorePage> {
        let page = protocols::query_here(broker, self.group, &self.query).await;
        Vec::from_iter(page)
    }
}

/// Has a virtual host's store delete a session or a retained message. Fails with `missing` if there
/// is no store, or nothing to delete.
pub(super) async fn delete(
    broker: &Broker,
    vhost: &str,
    deletion: request::Kind,
    missing: Failure,
) -> Result<(), Failure> {
    let Some(group) = group_of(broker, vhost)? else {
        return Err(missing);
    };
    let answer = protocols::call_machine(broker, group, &deletion.to_bytes()).await?;
    if answer::Kind::from_bytes(&answer) == Some(Status::NotFound.into()) {
        return Err(missing);
    }
    Ok(())
}

/// What one store holds, for metrics.
pub struct StoreTotals {
    pub vhost: VhostName,
    pub sessions: u64,
    pub retained_messages: u64,
    /// The messages that sessions have not got because of a limit.
    pub dropped_messages: u64,
    pub retained_memory_bytes: u64,
    pub sessions_memory_bytes: u64,
    pub backlog_memory_bytes: u64,
    pub forwards_memory_bytes: u64,
    pub wills_memory_bytes: u64,
    /// The limit for each of these kinds of memory.
    pub memory_limit_bytes: u64,
}

/// The totals of the stores that this node leads.
pub async fn own_totals(broker: &Broker) -> Vec<StoreTotals> {
    let catalog = broker.catalog();
    let mut asking = Vec::new();
    for vhost in catalog.vhosts() {
        if let Some(store) = catalog.protocol_store(&vhost.name, STORE_QUEUE_NAME) {
            asking.push(totals_here(broker, &store.vhost, store.group));
        }
    }
    join_all(asking).await.into_iter().flatten().collect()
}

/// Returns `None` unless this node leads the store.
async fn totals_here(broker: &Broker, vhost: &VhostName, group: GroupId) -> Option<StoreTotals> {
    let page: StorePage = protocols::query_here(broker, group, &StoreQuery::default()).await?;
    let usage = &page.usage;
    Some(StoreTotals {
        vhost: vhost.clone(),
        sessions: page.sessions_len as u64,
        retained_messages: page.retained_len as u64,
        dropped_messages: page.dropped,
        retained_memory_bytes: usage[UsageKind::RetainedMemory],
        sessions_memory_bytes: usage[UsageKind::SessionMemory],
        backlog_memory_bytes: usage[UsageKind::DroppableBacklogMemory]
            + usage[UsageKind::UndroppableBacklogMemory],
        forwards_memory_bytes: usage[UsageKind::ForwardMemory],
        wills_memory_bytes: usage[UsageKind::WillMemory],
        memory_limit_bytes: page.limits.memory,
    })
}
