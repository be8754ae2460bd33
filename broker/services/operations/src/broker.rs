//! The parts of a node that operations work with. It has no handlers of its own.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use actix::{Arbiter, ArbiterHandle};
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use warren_api::caller::author;
use warren_api::{Authority, Cause, Failure, Handlers};
use warren_cluster::NodeId;
use warren_cluster::group::shell::NodeIo;
use warren_cluster::tls::Credentials;
use warren_cluster::transport::Transport;
use warren_config::Config;
use warren_config::protocols::Section;
use warren_directory::alarms::Alarms;
use warren_directory::directory::Directory;
use warren_directory::metadata::MetadataClient;
use warren_directory::statistics::Statistics;
use warren_machines::auth::HashAlgorithm;
use warren_machines::metadata::{Catalog, Change, Outcome, Refusal, View};
use warren_net::connection::registry::Registry;
use warren_replicas::queue::MachineKinds;
use warren_session::logins::LoginBackends;
use warren_session::session::counts::ConnectionCounts;
use warren_session::session::trace::FirehoseSettings;

use crate::cache::Caches;
use crate::clients::last_seen;
use crate::cluster::{copies, sickness, votes};
use crate::node::{environment, listeners};
use crate::user_sessions::UserSessions;
use crate::{Rules, peers};

/// The node's components that are needed to answer requests.
pub struct Parts {
    /// The configured nodes that belong to the cluster, even if the metadata do not list them yet.
    pub configured_members: Vec<NodeId>,
    /// Whether the node's store belonged to a cluster when the node started.
    pub had_cluster: bool,
    pub directory: Arc<Directory>,
    pub metadata: MetadataClient,
    pub transport: Arc<dyn Transport>,
    pub alarms: Arc<Alarms>,
    pub counts: Arc<ConnectionCounts>,
    /// The node's TLS credentials, which the `list_certificates` request reports.
    pub certificates: Vec<Credentials>,
    pub logins: Arc<LoginBackends>,
    /// The kinds of state machines that the protocols add.
    pub machine_kinds: MachineKinds,
    /// For reading stored replicas that do not run.
    pub io: NodeIo,
}

/// This node's identity and settings.
pub(crate) struct NodeInfo {
    pub(crate) name: String,
    pub(crate) cluster: String,
    /// How many nodes the cluster is meant to have; 0 if that is not configured.
    pub(crate) target_size: usize,
    pub(crate) data_dir: String,
    /// All configured nodes by id, this one included.
    pub(crate) names: BTreeMap<NodeId, String>,
    /// See [`Parts::configured_members`].
    configured_members: Vec<NodeId>,
    /// See [`Parts::had_cluster`].
    pub(crate) had_cluster: bool,
    pub(crate) reconciler: warren_machines::metadata::reconciler::ReconcilerOptions,
    /// The type of queues that are declared without one.
    pub(crate) default_queue_type: warren_machines::metadata::Kind,
    /// Maximum number of virtual hosts; 0: no limit.
    pub(crate) vhosts_max: u64,
    /// The memory that queues, exchanges, bindings and policies may take, in bytes.
    pub(crate) topology_bytes_max: usize,
    pub(crate) loopback_users: Vec<String>,
    /// The hash algorithm for new passwords.
    pub(crate) password_hashing: HashAlgorithm,
    pub(crate) rules: Rules,
    pub(crate) sections: warren_config::protocols::Sections,
    pub(crate) machine_kinds: MachineKinds,
    /// The node's configuration, as `environment` reports it.
    pub(crate) environment: environment::NodeEnvironment,
    /// Whether the HTTP API lets operator policies be changed.
    pub(crate) can_change_operator_policies: bool,
    pub(crate) traces: FirehoseSettings,
    /// How long a quorum queue's consumer may leave a delivery unsettled, unless it or its queue
    /// sets a timeout; 0: no limit. Shared with
    /// [`Limits::consumer_timeout_ms`](warren_session::session::Limits).
    pub(crate) consumer_timeout_ms: Arc<AtomicU64>,
    /// How long another node may be silent before it counts as down, in seconds; at least 1.
    pub(crate) silence_s: u64,
    pub(crate) started: Instant,
}

/// This node's parts, as operations use them. Clones share their state.
#[derive(Clone)]
pub struct Broker {
    pub(crate) state: Arc<State>,
}

impl std::ops::Deref for Broker {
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

/// What the clones of an [`Broker`] share.
pub struct State {
    pub(crate) directory: Arc<Directory>,
    pub(crate) metadata: MetadataClient,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) io: NodeIo,
    /// The arbiter that runs the calls.
    pub(crate) arbiter: ArbiterHandle,
    pub(crate) view: View,
    pub(crate) info: NodeInfo,
    pub(crate) alarms: Arc<Alarms>,
    pub(crate) certificates: Vec<Credentials>,
    pub(crate) counts: Arc<ConnectionCounts>,
    pub(crate) logins: Arc<LoginBackends>,
    pub(crate) registry: Registry,
    /// Whether the node has begun to accept clients.
    pub(crate) started: AtomicBool,
    pub(crate) listeners: listeners::Listeners,
    /// Cluster-wide queries in progress.
    pub(crate) rounds: peers::Rounds,
    pub authority: Authority,
    pub caches: Caches,
    handlers: OnceLock<Handlers>,
    user_sessions: OnceLock<UserSessions>,
    pub(crate) last_connections: last_seen::LastSeen,
    pub(crate) last_channels: last_seen::LastSeen,
    /// Whether events that have left the backlog are not confirmed yet.
    pub(crate) is_publishing_events: AtomicBool,
    pub(crate) bridges: warren_bridge::Bridges,
    /// The first [`Order`] that an operator has given to this process. Later ones are ignored.
    pub(crate) orders: watch::Sender<Option<Order>>,
    pub(crate) verification: watch::Sender<copies::Verification>,
}

impl Broker {
    /// The requests of the cluster port and the queries of peers will run on the current arbiter.
    pub fn new(config: &Config, parts: Parts) -> Self {
        let Parts {
            configured_members,
            had_cluster,
            directory,
            metadata,
            transport,
            alarms,
            counts,
            certificates,
            logins,
            machine_kinds,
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
            configured_members,
            had_cluster,
            reconciler: config.cluster.reconciler(),
            default_queue_type: config.amqp.default_queue_type,
            vhosts_max: config.cluster.vhosts_max,
            topology_bytes_max: config.limits.client_bytes_max(),
            loopback_users: config.users.loopback_users.clone(),
            password_hashing: config.users.password_hashing,
            rules: Rules::of(config),
            sections: config.protocols.clone(),
            environment: environment::NodeEnvironment::of(config),
            can_change_operator_policies: !config.management.rules.disable_operator_policy_changes,
            machine_kinds,
            traces: FirehoseSettings::default(),
            consumer_timeout_ms: Arc::new(AtomicU64::new(config.amqp.consumer_timeout_ms)),
            silence_s: config.cluster.silence_ms.div_ceil(1_000).max(1),
            started: Instant::now(),
        };
        Self {
            state: Arc::new(State {
                directory,
                view: metadata.view().clone(),
                authority: Authority::new(metadata.view().clone(), logins.clone()),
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
                rounds: peers::Rounds::default(),
                caches: Caches::new(),
                handlers: OnceLock::new(),
                user_sessions: OnceLock::new(),
                last_connections: last_seen::LastSeen::default(),
                last_channels: last_seen::LastSeen::default(),
                is_publishing_events: AtomicBool::new(false),
                bridges: warren_bridge::Bridges::default(),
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

    /// The cluster's members, including founders that have not announced themselves yet.
    pub fn nodes(&self) -> BTreeMap<NodeId, String> {
        let catalog = self.view.catalog();
        let mut names = self.info.names.clone();
        names.retain(|node, _| {
            self.info.configured_members.contains(node) && !catalog.is_node_removed(*node)
        });
        names.extend(
            catalog
                .nodes()
                .map(|(node, known)| (node, known.name.clone())),
        );
        names
    }

    /// The reachable nodes, including this one.
    pub fn running_ids(&self) -> Vec<NodeId> {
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

    /// A protocol's section of the configuration.
    pub fn section<S: Section>(&self) -> &S {
        self.info.sections.get()
    }

    /// This node's id.
    pub fn own_id(&self) -> NodeId {
        self.directory.node()
    }

    /// Submits a change to the metadata, in the name of the current request's user.
    pub fn submit(&self, change: Change) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            match self.metadata.on_behalf_of(&author()).submit(change).await {
                Ok(Outcome::Done | Outcome::Queue(_)) => Ok(()),
                Ok(Outcome::Refused(refusal)) => Err(failure_of(refusal)),
                Err(_) => Err(self.no_outcome()),
            }
        })
    }

    /// The failure of a change whose outcome this node has not learned.
    fn no_outcome(&self) -> Failure {
        let Some(sickness) = sickness::describe_sickness(self, self.own_id()) else {
            return Failure::unavailable();
        };
        let text = format!("{sickness}. The change may have taken effect: ask another node");
        Failure::new(Cause::Unavailable, text)
    }

    /// All operations and queries of this node.
    pub fn handlers(&self) -> &Handlers {
        self.handlers
            .get()
            .expect("the handlers are installed before the cluster port opens")
    }

    /// Completes the broker. The handlers cannot be given to [`Self::new`], because they hold it.
    ///
    /// # Panics
    ///
    /// If it is called twice.
    pub fn install_handlers(&self, handlers: Handlers) {
        assert!(
            self.handlers.set(handlers).is_ok(),
            "a node has one set of handlers"
        );
    }

    /// Lets operations open sessions from now on.
    pub fn allow_user_sessions(&self, sessions: UserSessions) {
        self.user_sessions.get_or_init(|| sessions);
    }

    /// # Errors
    ///
    /// [`Cause::Temporary`] while the node does not serve clients yet.
    pub fn user_sessions(&self) -> Result<&UserSessions, Failure> {
        self.user_sessions
            .get()
            .ok_or_else(|| Failure::new(Cause::Temporary, "the node does not serve clients"))
    }

    /// Waits until this node shows the changes that other nodes have answered so far.
    pub async fn catch_up(&self) {
        self.metadata.wait_until_caught_up().await;
    }

    pub fn view(&self) -> &View {
        &self.view
    }

    pub fn catalog(&self) -> Arc<Catalog> {
        self.view.catalog()
    }

    /// This node's name.
    pub fn own_name(&self) -> &str {
        &self.info.name
    }

    /// The names of the reachable nodes, including this one.
    pub fn running(&self) -> Vec<String> {
        let running = self.running_ids();
        running.into_iter().map(|node| self.name_of(node)).collect()
    }

    /// Whether this node reaches more than half of the cluster, itself included.
    pub fn has_majority(&self) -> bool {
        let nodes: Vec<NodeId> = self.nodes().into_keys().collect();
        votes::reaches_majority(&nodes, &self.running_ids())
    }

    /// The queue type to use if neither the declaration nor the virtual host specifies one.
    pub fn default_queue_type(&self) -> &'static str {
        self.info.default_queue_type.name()
    }

    /// This node's statistics.
    pub fn own_statistics(&self) -> &Arc<Statistics> {
        self.directory.statistics()
    }
}

/// What an operator is told about a change that the metadata have refused.
pub(crate) fn failure_of(refusal: Refusal) -> Failure {
    match refusal {
        Refusal::NoUser(user) => {
            Failure::new(Cause::NoUser, format!("User \"{user}\" does not exist"))
        }
        Refusal::UserExists(user) => {
            Failure::new(Cause::Failed, format!("User \"{user}\" already exists"))
        }
        Refusal::NoVhost(vhost) => Failure::refused(format!("Virtual host {vhost} does not exist")),
        Refusal::NodesBlockVersion { .. } => Failure::new(Cause::Temporary, refusal.to_string()),
        Refusal::NoParameter => Failure::refused(refusal.to_string()),
        other => Failure::invalid(other.to_string()),
    }
}
