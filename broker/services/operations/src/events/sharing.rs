//! Copies the audit trail to the other nodes, so that a record outlives the node that has made it.
//!
//! A node sends each peer all records that it has, also those of third nodes, and a peer ignores
//! the ones that it knows. So a node that was down catches up from any other. No Raft group is
//! involved: nothing waits for a copy, and nodes of older releases are left out.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use warren_api::{Handlers, Query, encode_query};
use warren_cluster::NodeId;
use warren_directory::events::audit::AuditRecord;
use warren_directory::events::history::History;
use warren_proto::version;

use super::{INTERVAL, history};
use crate::Broker;
use crate::peers::{self, NODES_TIMEOUT, Round};

/// The number of records in one message to a peer.
const BATCH_LEN_MAX: usize = 200;
/// The pause after each batch, in which a flood's records collect.
const BATCH_PAUSE: Duration = Duration::from_millis(20);
/// The longest wait before a peer that does not answer is tried again.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

pub(super) fn register(handlers: &mut Handlers, history: &Arc<History>) {
    handlers.add_query::<KeepRecords>(history);
    handlers.add_query::<LatestRecords>(history);
}

/// Gives a node records to keep. The answer has no rows.
#[derive(Serialize, Deserialize)]
struct KeepRecords {
    records: Vec<AuditRecord>,
}

impl Query for KeepRecords {
    const NAME: &str = "keep_audit_records";
    type Row = ();
    type Service = Arc<History>;

    async fn answer(self, history: &Arc<History>) -> Vec<()> {
        for record in self.records {
            history.keep(record);
            // The thread is that of the metadata.
            tokio::task::consume_budget().await;
        }
        Vec::new()
    }
}

/// Asks a node for the last batch of records that it has got.
#[derive(Serialize, Deserialize)]
struct LatestRecords;

impl Query for LatestRecords {
    const NAME: &str = "latest_audit_records";
    type Row = AuditRecord;
    type Service = Arc<History>;

    async fn answer(self, history: &Arc<History>) -> Vec<AuditRecord> {
        let last_position = *history.watch_position().borrow();
        let latest = history.records_after(last_position.saturating_sub(BATCH_LEN_MAX as u64));
        latest
            .iter()
            .map(|kept| AuditRecord::clone(&kept.record))
            .collect()
    }
}

/// Fetches the records that may still be on their way, so that a listing shows a change that
/// another node has just answered.
pub(super) async fn fetch_latest(broker: &Broker) {
    let query = encode_query(LatestRecords::NAME, &LatestRecords);
    let rows = ask_peers(broker, &query).await;
    for record in peers::decode_rows(rows).await {
        history(broker).keep(record);
    }
}

/// Sends the reachable nodes the latest records, which may not have reached them yet. A node does
/// this before it stops, so that the trail shows its last changes while it is down.
pub async fn hand_over_records(broker: &Broker) {
    let records = LatestRecords.answer(history(broker)).await;
    if records.is_empty() {
        return;
    }
    let query = encode_query(KeepRecords::NAME, &KeepRecords { records });
    ask_peers(broker, &query).await;
}

/// Sends a query to the reachable nodes that keep a trail. Returns the rows of those that answer in
/// time.
async fn ask_peers(broker: &Broker, query: &str) -> Vec<String> {
    let mut round = Round::begin(broker);
    let mut awaited = 0;
    for peer in peers_with_trail(broker) {
        if round.send(peer.node, query) {
            awaited += 1;
        }
    }

    let deadline = Instant::now() + NODES_TIMEOUT;
    let mut rows = Vec::new();
    for _ in 0..awaited {
        let Some((_, answer)) = round.next_answer(deadline).await else {
            break;
        };
        rows.extend(answer.rows);
    }
    rows
}

/// One process of another node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Peer {
    node: NodeId,
    incarnation: u64,
}

/// The reachable members whose release keeps an audit trail.
fn peers_with_trail(broker: &Broker) -> Vec<Peer> {
    let catalog = broker.catalog();
    let mut peers = Vec::new();
    for (node, state) in broker.transport.peer_states() {
        let keeps_trail = catalog
            .node(node)
            .is_some_and(|member| member.version >= version::AUDIT_TRAIL);
        if state.is_up() && keeps_trail {
            let incarnation = state.incarnation();
            peers.push(Peer { node, incarnation });
        }
    }
    peers
}

/// A task for each peer, so that a slow one delays no other.
#[derive(Default)]
pub(super) struct Senders(BTreeMap<Peer, JoinHandle<()>>);

impl Senders {
    /// Starts the tasks for peers that have come, and ends those for peers that have gone.
    pub(super) fn update(&mut self, broker: &Broker) {
        let peers = peers_with_trail(broker);
        for (_, task) in self.0.extract_if(.., |peer, _| !peers.contains(peer)) {
            task.abort();
        }
        for peer in peers {
            self.0
                .entry(peer)
                .or_insert_with(|| actix_rt::spawn(send_records(broker.clone(), peer.node)));
        }
    }
}

/// Sends a node the whole history, and then each new record.
async fn send_records(broker: Broker, node: NodeId) {
    let history = history(&broker);
    let mut position_rx = history.watch_position();
    let mut sent_position = 0;
    let mut retry_delay = INTERVAL;
    loop {
        position_rx.mark_unchanged();
        let mut batch = history.records_after(sent_position);
        batch.truncate(BATCH_LEN_MAX);
        let Some(last) = batch.last() else {
            // The watch cannot close while the broker holds the history.
            let _ = position_rx.changed().await;
            continue;
        };

        let records = batch
            .iter()
            .map(|kept| AuditRecord::clone(&kept.record))
            .collect();
        let query = encode_query(KeepRecords::NAME, &KeepRecords { records });
        let mut round = Round::begin(&broker);
        let deadline = Instant::now() + NODES_TIMEOUT;
        if round.send(node, &query) && round.next_answer(deadline).await.is_some() {
            sent_position = last.position;
            retry_delay = INTERVAL;
            sleep(BATCH_PAUSE).await;
        } else {
            sleep(retry_delay).await;
            retry_delay = RETRY_DELAY_MAX.min(2 * retry_delay);
        }
    }
}
