//! Answers operators' requests, from the command line and from the HTTP API. `dispatch` has the
//! handler of each verb.
//!
//! State that only one node has (a queue leader's, a connection's) is collected by querying all
//! nodes in parallel. A node that does not answer in time is left out of the tools' listings; for
//! the HTTP API, see `last_seen`.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use actix::prelude::*;
use futures_util::future::{BoxFuture, LocalBoxFuture};
use serde::Serialize;
use tokio::sync::{mpsc, watch};
use warren_api::{Failure, Rows};
use warren_cluster::NodeId;
use warren_cluster::group::shell::NodeIo;
use warren_cluster::tls::Credentials;
use warren_cluster::transport::Transport;
use warren_config::Config;
use warren_directory::alarms::Alarms;
use warren_directory::contain::catch_future_panic;
use warren_directory::directory::Directory;
use warren_directory::metadata::MetadataClient;
use warren_machines::auth::HashAlgorithm;
use warren_machines::metadata::View;
use warren_model::name::{UserName, VhostName};
use warren_net::connection::registry::Registry;
use warren_proto::node::{AdminForward, AdminRows, node_message::Kind};
use warren_replicas::node::ForwardedAdminHandler;
use warren_session::logins::LoginBackends;
use warren_session::session::counts::{ConnectionCounts, LimitUsage, RemoteConnectionCounts};
use warren_session::session::trace::FirehoseSettings;

mod accounts;
pub mod actions;
mod adoption;
mod api;
mod backup;
pub mod bridges;
pub mod browse;
mod changes;
mod checks;
pub mod clients;
mod closing;
pub mod copies;
mod crashed;
pub mod definitions;
pub mod diagnostics;
mod dispatch;
pub mod environment;
mod events;
mod explain;
pub mod flags;
mod forecast;
mod hidden;
mod last_seen;
mod leaving;
pub mod listeners;
mod listings;
pub mod local;
pub mod log_level;
pub mod log_line;
mod logins;
mod members;
mod message_groups;
mod migration;
mod node;
mod nodes;
mod partitions;
mod peek;
mod policy_effect;
pub mod protocols;
pub mod queue_row;
mod queues;
pub mod redundancy;
mod replays;
mod report;
mod rules;
pub mod sections;
mod sessions;
mod settings;
mod shrink;
mod sickness;
mod statistics;
mod votes;

pub use api::NodeFacts;
pub use dispatch::send_rows;
pub use members::leader_of;
use partitions::Partitions;
pub use rules::Rules;
pub use settings::policy_row;
pub use statistics::{Reported, login_row};
use votes::Votes;
pub use warren_api::time::utc;

/// How long to wait for the answers of other nodes.
const NODES_TIMEOUT: Duration = Duration::from_secs(2);
/// How many more times that wait is repeated for a listing of connections. The console waits 20 s
/// for a response.
const EXTENSIONS_MAX: u32 = 4;

tokio::task_local! {
    /// The nodes that have timed out during the current request.
    static TIMED_OUT: RefCell<BTreeSet<NodeId>>;
    /// The user who has made the current request.
    static AUTHOR: UserName;
}

/// Runs a request. The events of its changes name this user.
pub async fn on_behalf_of<T>(user: UserName, request: impl Future<Output = T>) -> T {
    AUTHOR.scope(user, request).await
}

/// The user who has made the current request; empty if the broker acts by itself.
fn author() -> UserName {
    AUTHOR.try_with(UserName::clone).unwrap_or_default()
}

/// Runs a request that may query all nodes several times. Once a node has timed out, the request's
/// later queries do not wait for it.
pub async fn with_one_timeout<T>(request: impl Future<Output = T>) -> T {
    TIMED_OUT.scope(RefCell::default(), request).await
}

/// Where to send the nodes' answers, by request id.
type Rounds = BTreeMap<u64, mpsc::UnboundedSender<(NodeId, AdminRows)>>;

/// The node's components that are needed to answer requests.
pub struct Parts {
    pub directory: Arc<Directory>,
    pub metadata: MetadataClient,
    pub transport: Arc<dyn Transport>,
    pub alarms: Arc<Alarms>,
    pub counts: Arc<ConnectionCounts>,
    /// The node's TLS credentials, which the `list_certificates` request reports.
    pub certificates: Vec<Credentials>,
    pub logins: Arc<LoginBackends>,
    pub actions_tx: actions::Sender,
    pub protocols: protocols::Protocols,
    /// For reading stored replicas that do not run.
    pub io: NodeIo,
}

/// This node's identity and settings.
struct NodeInfo {
    name: String,
    cluster: String,
    /// How many nodes the cluster is meant to have; 0 if that is not configured.
    target_size: usize,
    data_dir: String,
    /// All configured nodes by id, this one included.
    names: BTreeMap<NodeId, String>,
    reconciler: warren_machines::metadata::reconciler::ReconcilerOptions,
    /// The type of queues that are declared without one.
    default_queue_type: warren_machines::metadata::Kind,
    /// Maximum number of virtual hosts; 0: no limit.
    vhosts_max: u64,
    /// The memory that queues, exchanges, bindings and policies may take, in bytes.
    topology_bytes_max: usize,
    loopback_users: Vec<String>,
    /// The hash algorithm for new passwords.
    password_hashing: HashAlgorithm,
    rules: Rules,
    sections: warren_config::protocols::Sections,
    protocols: protocols::Protocols,
    /// The node's configuration, as `environment` reports it.
    environment: serde_json::Value,
    traces: FirehoseSettings,
    /// How long a quorum queue's consumer may leave a delivery unsettled, unless it or its queue
    /// sets a timeout; 0: no limit. Shared with
    /// [`Limits::consumer_timeout_ms`](warren_session::session::Limits).
    consumer_timeout_ms: Arc<AtomicU64>,
    /// How long another node may be silent before it counts as down, in seconds; at least 1.
    silence_s: u64,
    started: Instant,
}

/// Handles admin requests. Clones share their state.
#[derive(Clone)]
pub struct Admin {
    state: Arc<State>,
}

impl std::ops::Deref for Admin {
    type Target = State;

    fn deref(&self) -> &State {
        &self.state
    }
}

/// An operator's order to this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// End the process.
    End,
    /// Stop the node, and have the process wait for further commands.
    Stop,
}

/// What the clones of an [`Admin`] share.
pub struct State {
    directory: Arc<Directory>,
    metadata: MetadataClient,
    transport: Arc<dyn Transport>,
    io: NodeIo,
    /// The arbiter that runs the calls.
    arbiter: ArbiterHandle,
    view: View,
    info: NodeInfo,
    alarms: Arc<Alarms>,
    certificates: Vec<Credentials>,
    counts: Arc<ConnectionCounts>,
    logins: Arc<LoginBackends>,
    registry: Registry,
    /// Whether the node has begun to accept clients.
    started: AtomicBool,
    listeners: listeners::Listeners,
    next: AtomicU64,
    /// Cluster-wide queries in progress.
    rounds: Mutex<Rounds>,
    /// A rebalance is under way.
    balancing: AtomicBool,
    last_connections: last_seen::LastSeen,
    last_channels: last_seen::LastSeen,
    /// Whether events that have left the backlog are not confirmed yet.
    is_publishing_events: AtomicBool,
    replays: replays::Replays,
    bridges: warren_bridge::Bridges,
    migrations: migration::Migrations,
    scan_worker: browse::Worker,
    actions_tx: actions::Sender,
    /// The first [`Order`] that an operator has given to this process. Later ones are ignored.
    orders: watch::Sender<Option<Order>>,
    verification: watch::Sender<copies::Verification>,
}

impl Admin {
    /// Creates the handler of admin requests. It runs them on the current arbiter.
    pub fn new(config: &Config, parts: Parts) -> Self {
        let Parts {
            directory,
            metadata,
            transport,
            alarms,
            counts,
            certificates,
            logins,
            actions_tx,
            protocols,
            io,
        } = parts;
        let mut names: BTreeMap<NodeId, String> = config
            .cluster
            .seeds
            .iter()
            .map(|member| {
                (
                    warren_model::name::node_id_from_name(&member.name),
                    member.name.clone(),
                )
            })
            .collect();
        names.insert(directory.node(), config.node.name.clone());
        let info = NodeInfo {
            name: config.node.name.clone(),
            cluster: config.cluster.shown_name(),
            target_size: config.cluster.target_size,
            data_dir: config.node.data_dir.display().to_string(),
            names,
            reconciler: config.cluster.reconciler(),
            default_queue_type: config.amqp.default_queue_type,
            vhosts_max: config.cluster.vhosts_max,
            topology_bytes_max: config.limits.client_bytes_max(),
            loopback_users: config.users.loopback_users.clone(),
            password_hashing: config.users.password_hashing,
            rules: Rules::of(config),
            sections: config.protocols.clone(),
            protocols,
            environment: environment::of(config),
            traces: FirehoseSettings::default(),
            consumer_timeout_ms: Arc::new(AtomicU64::new(config.amqp.consumer_timeout_ms)),
            silence_s: config.cluster.silence_ms.div_ceil(1_000).max(1),
            started: Instant::now(),
        };
        Self {
            state: Arc::new(State {
                directory,
                view: metadata.view().clone(),
                migrations: migration::Migrations::new(metadata.view().clone(), config),
                metadata,
                transport,
                io,
                arbiter: Arbiter::current(),
                info,
                alarms,
                certificates,
                counts,
                logins,
                started: AtomicBool::new(false),
                registry: Registry::default(),
                listeners: listeners::Listeners::new(config),
                next: AtomicU64::new(1),
                rounds: Mutex::default(),
                balancing: AtomicBool::new(false),
                last_connections: last_seen::LastSeen::default(),
                last_channels: last_seen::LastSeen::default(),
                is_publishing_events: AtomicBool::new(false),
                replays: replays::Replays::default(),
                bridges: warren_bridge::Bridges::default(),
                scan_worker: browse::Worker::default(),
                actions_tx,
                orders: watch::Sender::new(None),
                verification: watch::Sender::default(),
            }),
        }
    }

    /// The virtual hosts that this node traces.
    pub fn traces(&self) -> FirehoseSettings {
        self.info.traces.clone()
    }

    /// What checks all logins on this node.
    pub fn logins(&self) -> Arc<LoginBackends> {
        self.logins.clone()
    }

    /// This node's client connections.
    pub fn registry(&self) -> Registry {
        self.registry.clone()
    }

    /// This node's current consumer timeout. It applies unless the queue or the consumer sets its
    /// own.
    pub fn consumer_timeout_ms(&self) -> Arc<AtomicU64> {
        self.info.consumer_timeout_ms.clone()
    }

    /// Waits for an operator's order to this process.
    pub async fn order(&self) -> Order {
        let mut orders = self.orders.subscribe();
        match orders.wait_for(Option::is_some).await.map(|order| *order) {
            Ok(Some(order)) => order,
            // Unreachable: the watch cannot close while `self` owns its sender.
            Ok(None) | Err(_) => std::future::pending().await,
        }
    }

    /// This node's open listeners.
    pub fn listeners(&self) -> &listeners::Listeners {
        &self.listeners
    }

    /// Records that the node has begun to accept clients.
    pub fn mark_started(&self) {
        self.started.store(true, Ordering::Release);
    }

    fn rounds(&self) -> MutexGuard<'_, Rounds> {
        self.rounds.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn name_of(&self, node: NodeId) -> String {
        let catalog = self.view.catalog();
        let known = catalog.node(node).map(|known| known.name.clone());
        known
            .or_else(|| self.info.names.get(&node).cloned())
            .or_else(|| {
                catalog
                    .removed_nodes()
                    .find(|(id, _)| *id == node)
                    .map(|(_, gone)| gone.name.clone())
            })
            .unwrap_or_else(|| node.to_string())
    }

    /// The cluster's members, plus the configured seeds that have not been removed from it.
    pub fn nodes(&self) -> BTreeMap<NodeId, String> {
        let catalog = self.view.catalog();
        let mut names = self.info.names.clone();
        names.retain(|node, _| !catalog.is_node_removed(*node));
        names.extend(
            catalog
                .nodes()
                .map(|(node, known)| (node, known.name.clone())),
        );
        names
    }

    /// The reachable nodes, including this one.
    fn running_ids(&self) -> Vec<NodeId> {
        let mut running = vec![self.directory.node()];
        let peers = self.transport.peer_states().into_iter();
        running.extend(
            peers
                .filter(|(_, state)| state.is_up())
                .map(|(node, _)| node),
        );
        running.sort_by_key(|node| self.name_of(*node));
        running
    }

    /// Registers a query to other nodes. Returns its request id, and where its answers arrive.
    fn begin_round(&self) -> (u64, mpsc::UnboundedReceiver<(NodeId, AdminRows)>) {
        let request = self.next.fetch_add(1, Ordering::Relaxed);
        let (answers_tx, answers) = mpsc::unbounded_channel();
        // Remove cancelled queries: when an HTTP client disconnects, its query is dropped before it
        // can clean up.
        self.rounds().retain(|_, round| !round.is_closed());
        self.rounds().insert(request, answers_tx);
        (request, answers)
    }

    /// Queries every reachable node, including this one. Returns the rows of those that answer in
    /// time.
    fn ask_all(&self, question: local::Question) -> BoxFuture<'_, Vec<(NodeId, Vec<String>)>> {
        // Every crate that calls an `async fn` compiles it again, and this one includes the answers
        // to all questions.
        Box::pin(self.gather(question))
    }

    async fn gather(&self, question: local::Question) -> Vec<(NodeId, Vec<String>)> {
        let own = self.directory.node();
        let others: Vec<NodeId> = self
            .running_ids()
            .into_iter()
            .filter(|node| *node != own)
            .collect();
        let (request, mut answers) = self.begin_round();
        let call = json(&question);
        for node in &others {
            self.directory.send_node_message(
                *node,
                Kind::AdminForward(AdminForward {
                    request,
                    call: call.clone(),
                }),
            );
        }
        let mut gathered = vec![(own, self.answer_locally(&question).await)];
        let mut deadline = tokio::time::Instant::now() + NODES_TIMEOUT;
        // To describe a fleet of connections takes a node longer. That is waited for while the node
        // is heard.
        let mut extensions = if matches!(question, local::Question::Connections { .. }) {
            EXTENSIONS_MAX
        } else {
            0
        };
        let timed_out = TIMED_OUT
            .try_with(|nodes| nodes.borrow().clone())
            .unwrap_or_default();
        let mut awaited: BTreeSet<NodeId> = others
            .into_iter()
            .filter(|node| !timed_out.contains(node))
            .collect();
        while !awaited.is_empty() {
            match tokio::time::timeout_at(deadline, answers.recv()).await {
                Ok(Some((node, answer))) => {
                    awaited.remove(&node);
                    gathered.push((node, answer.rows));
                }
                Err(_)
                    if extensions > 0
                        && self.running_ids().iter().any(|node| awaited.contains(node)) =>
                {
                    (deadline, extensions) = (deadline + NODES_TIMEOUT, extensions - 1);
                }
                Ok(None) | Err(_) => break,
            }
        }
        self.rounds().remove(&request);
        // Record the nodes that did not answer, so that the request's later queries do not wait for
        // them. Outside of `with_one_timeout` there is no such record, so the error is ignored.
        let _ = TIMED_OUT.try_with(|nodes| nodes.borrow_mut().extend(awaited));
        gathered
    }

    /// The future is boxed, so that the many callers do not each hold and compile the answers to
    /// all questions.
    fn rows_of_all(&self, question: local::Question) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async {
            self.ask_all(question)
                .await
                .into_iter()
                .flat_map(|(_, rows)| rows)
                .collect()
        })
    }
}

impl RemoteConnectionCounts for Admin {
    fn fetch_usage(&self, vhost: VhostName, user: UserName) -> LocalBoxFuture<'static, LimitUsage> {
        let admin = self.clone();
        let question = local::Question::Count {
            vhost: (&vhost).into(),
            user: (&user).into(),
        };
        Box::pin(async move {
            let own = admin.directory.node();
            let answers = admin.ask_all(question).await;
            let others = answers.into_iter().filter(|(node, _)| *node != own);
            let counts = others.flat_map(|(_, rows)| rows);
            let read = |row: String| serde_json::from_str::<LimitUsage>(&row).unwrap_or_default();
            counts
                .map(read)
                .fold(LimitUsage::default(), |sum, count| sum + count)
        })
    }
}

impl ForwardedAdminHandler for Admin {
    fn on_query(&self, from: NodeId, forward: AdminForward) {
        let Ok(question) = serde_json::from_str::<local::Question>(&forward.call) else {
            tracing::warn!(
                from = self.name_of(from),
                "another node sent an unknown request"
            );
            return;
        };
        let admin = self.clone();
        self.arbiter.spawn(async move {
            let answer = catch_future_panic(admin.answer_with_data(&question)).await;
            let (rows, data) = answer.unwrap_or_else(|panic| {
                tracing::error!(%panic, from = admin.name_of(from), "a request from another node has crashed");
                Default::default()
            });
            let request = forward.request;
            admin.directory.send_node_message(from, Kind::AdminRows(AdminRows { request, rows, data }));
        });
    }

    fn on_answer(&self, from: NodeId, rows: AdminRows) {
        if let Some(round) = self.rounds().get(&rows.request) {
            // A send error is ignored: the caller may have stopped waiting.
            let _ = round.send((from, rows));
        }
    }
}

/// Serialises a row or a query.
fn json(row: &impl Serialize) -> String {
    serde_json::to_string(row).expect("rows are structs of text and numbers")
}
