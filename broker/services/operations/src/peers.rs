//! Asks all nodes a [`Query`], and answers the queries of other nodes.
//!
//! State that only one node has (a queue leader's, a connection's) is collected by asking all nodes
//! in parallel. A node that does not answer in time is left out.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use warren_api::{EncodedAnswer, Query, encode_query, json};
use warren_directory::contain::catch_future_panic;
use warren_proto::NodeId;
use warren_proto::node::{AdminForward, AdminRows, node_message::Kind};
use warren_replicas::node::ForwardedAdminHandler;

use crate::Broker;

/// How long to wait for the answers of other nodes.
pub const NODES_TIMEOUT: Duration = Duration::from_secs(2);
/// How many more times [`Patience::WhileReachable`] repeats that wait. The console waits 20 s for a
/// response.
const EXTENSIONS_MAX: u32 = 4;

tokio::task_local! {
    /// The nodes that have timed out during the current request.
    static TIMED_OUT: RefCell<BTreeSet<NodeId>>;
}

/// Runs a request that may ask all nodes several times. Once a node has timed out, the request's
/// later queries do not wait for it.
pub async fn with_one_timeout<T>(request: impl Future<Output = T>) -> T {
    TIMED_OUT.scope(RefCell::default(), request).await
}

/// How long a query waits for a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patience {
    /// For [`NODES_TIMEOUT`].
    Usual,
    /// Several times as long, while the node is reachable. To describe a fleet of connections takes
    /// a node that long.
    WhileReachable,
}

/// This node's queries that are in progress.
#[derive(Default)]
pub(crate) struct Rounds {
    next_id: AtomicU64,
    by_id: Mutex<BTreeMap<u64, mpsc::UnboundedSender<(NodeId, AdminRows)>>>,
}

/// Asks every reachable node, including this one. Returns the rows of those that answer in time.
pub async fn ask_all<Q: Query>(broker: &Broker, query: &Q) -> Vec<Q::Row> {
    let mut all = Vec::new();
    for (_, rows) in ask_each(broker, query).await {
        all.extend(rows);
    }
    all
}

/// Asks every reachable node, including this one. Returns each node that answers in time, with its
/// rows.
pub async fn ask_each<Q: Query>(broker: &Broker, query: &Q) -> Vec<(NodeId, Vec<Q::Row>)> {
    let encoded = encode_query(Q::NAME, query);
    let mut answers = Vec::new();
    for (node, rows) in ask_encoded(broker, encoded, Patience::Usual).await {
        answers.push((node, decode_rows(rows).await));
    }
    answers
}

/// Parses a node's rows. A node of another release may send rows that this one cannot read, which
/// are skipped.
pub async fn decode_rows<T: DeserializeOwned>(rows: Vec<String>) -> Vec<T> {
    let mut decoded = Vec::with_capacity(rows.len());
    for row in rows {
        if let Ok(row) = json::read(&row) {
            decoded.push(row);
        }
        // The thread may be that of the metadata, and there may be a fleet of rows.
        tokio::task::consume_budget().await;
    }
    decoded
}

/// Asks every reachable node a query from [`encode_query`]. Returns each node that answers in time,
/// with its rows as JSON documents.
pub fn ask_encoded(
    broker: &Broker,
    query: String,
    patience: Patience,
) -> LocalBoxFuture<'_, Vec<(NodeId, Vec<String>)>> {
    Box::pin(gather(broker, query, patience))
}

async fn gather(broker: &Broker, query: String, patience: Patience) -> Vec<(NodeId, Vec<String>)> {
    let own = broker.own_id();
    let mut awaited = BTreeSet::from_iter(broker.running_ids());
    awaited.remove(&own);
    let mut round = Round::begin(broker);
    for node in &awaited {
        round.send(*node, &query);
    }

    let own_answer = answer_here(broker, &query).await.unwrap_or_default();
    let mut gathered = vec![(own, own_answer.rows)];

    let timed_out = TIMED_OUT.try_with(|nodes| nodes.borrow().clone());
    for node in timed_out.unwrap_or_default() {
        awaited.remove(&node);
    }
    let mut deadline = Instant::now() + NODES_TIMEOUT;
    let mut extensions_left = match patience {
        Patience::Usual => 0,
        Patience::WhileReachable => EXTENSIONS_MAX,
    };
    while !awaited.is_empty() {
        if let Some((node, answer)) = round.next_answer(deadline).await {
            awaited.remove(&node);
            gathered.push((node, answer.rows));
            continue;
        }
        let running = broker.running_ids();
        if extensions_left == 0 || !running.iter().any(|node| awaited.contains(node)) {
            break;
        }
        extensions_left -= 1;
        deadline += NODES_TIMEOUT;
    }

    // Outside of `with_one_timeout` there is no such record, so the error is ignored.
    let _ = TIMED_OUT.try_with(|nodes| nodes.borrow_mut().extend(awaited));
    gathered
}

/// Asks every reachable node a query from [`encode_query`] for which only one of them has a row,
/// such as the node of a queue's leader. Returns the first row that arrives, so that a node that
/// hangs delays nothing unless it is that one.
pub async fn ask_for_one_row(broker: &Broker, query: &str, patience: Duration) -> Option<String> {
    let mut round = Round::begin(broker);
    let mut awaited = BTreeSet::new();
    for node in broker.running_ids() {
        if node != broker.own_id() && round.send(node, query) {
            awaited.insert(node);
        }
    }

    let deadline = Instant::now() + patience;
    let from_peers = async {
        while !awaited.is_empty() {
            let (node, mut answer) = round.next_answer(deadline).await?;
            awaited.remove(&node);
            if let Some(row) = answer.rows.pop() {
                return Some(row);
            }
        }
        None
    };
    let from_here = async { answer_here(broker, query).await?.rows.pop() };
    tokio::select! {
        Some(row) = from_here => Some(row),
        Some(row) = from_peers => Some(row),
        else => None,
    }
}

/// One query to other nodes, in progress.
pub struct Round<'a> {
    broker: &'a Broker,
    id: u64,
    answers_rx: mpsc::UnboundedReceiver<(NodeId, AdminRows)>,
}

impl<'a> Round<'a> {
    pub fn begin(broker: &'a Broker) -> Self {
        let id = broker.rounds.next_id.fetch_add(1, Ordering::Relaxed);
        let (answers_tx, answers_rx) = mpsc::unbounded_channel();
        broker.rounds.by_id.lock().insert(id, answers_tx);
        Self {
            broker,
            id,
            answers_rx,
        }
    }

    /// Sends a query from [`encode_query`]. Returns whether the peer link has taken it.
    pub fn send(&self, node: NodeId, query: &str) -> bool {
        let forward = Kind::AdminForward(AdminForward {
            request: self.id,
            call: query.to_owned(),
        });
        self.broker.directory.send_node_message(node, forward)
    }

    /// The next node that answers, with its answer; `None` at the deadline.
    pub async fn next_answer(&mut self, deadline: Instant) -> Option<(NodeId, EncodedAnswer)> {
        let (node, answer) = timeout_at(deadline, self.answers_rx.recv()).await.ok()??;
        let AdminRows { rows, data, .. } = answer;
        Some((node, EncodedAnswer { rows, data }))
    }
}

impl Drop for Round<'_> {
    fn drop(&mut self) {
        self.broker.rounds.by_id.lock().remove(&self.id);
    }
}

/// This node's answer to a query from [`encode_query`]; `None` if it does not know the query.
pub async fn answer_here(broker: &Broker, query: &str) -> Option<EncodedAnswer> {
    let answering = broker.handlers().answer_query(query)?;
    Some(answering.await)
}

async fn answer_peer(broker: Broker, from: NodeId, forward: AdminForward) {
    let answer = match catch_future_panic(answer_here(&broker, &forward.call)).await {
        Ok(Some(answer)) => answer,
        Ok(None) => {
            let from = broker.name_of(from);
            tracing::warn!(from, "another node sent an unknown request");
            return;
        }
        Err(panic) => {
            let from = broker.name_of(from);
            tracing::error!(%panic, from, "a request from another node has crashed");
            EncodedAnswer::default()
        }
    };

    let rows = AdminRows {
        request: forward.request,
        rows: answer.rows,
        data: answer.data,
    };
    broker
        .directory
        .send_node_message(from, Kind::AdminRows(rows));
}

impl ForwardedAdminHandler for Broker {
    fn on_query(&self, from: NodeId, forward: AdminForward) {
        let broker = self.clone();
        self.arbiter.spawn_fn(move || {
            actix_rt::spawn(answer_peer(broker, from, forward));
        });
    }

    fn on_answer(&self, from: NodeId, rows: AdminRows) {
        if let Some(round) = self.rounds.by_id.lock().get(&rows.request) {
            // A send error is ignored: the caller may have stopped waiting.
            let _ = round.send((from, rows));
        }
    }
}
