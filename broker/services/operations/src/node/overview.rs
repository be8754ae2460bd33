//! The totals, rates and versions of the cluster.

use futures_util::future::join;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use warren_api::{Access, Caller, Document, Effect, Failure, Handlers, Operation, Scope};
use warren_directory::statistics::{Churn, Messages, RowKind, SampleRanges, StatisticsTotals};
use warren_machines::auth::HttpCaller;
use warren_model::RABBITMQ_VERSION;

use super::about::{self, Capability};
use super::facts;
use super::listeners::{ListenerRow, WebContext, web_contexts};
use crate::statistics::{self, QueueTotals, SampleParameters, ShownReading};
use crate::{Broker, clients};

/// The periods for which samples can be asked, in seconds.
const RETENTION_PERIODS_S: [u64; 4] = [600, 3_600, 28_800, 86_400];

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ShowOverview>(broker);
}

/// Shows the totals, rates and versions of the cluster.
///
/// Without the tag monitoring, the totals are those of the user's virtual hosts and of the user's
/// own connections.
#[derive(Deserialize, JsonSchema)]
pub struct ShowOverview {
    /// Limits the totals to this virtual host. RabbitMQ does not have this parameter.
    pub vhost: Option<String>,
    /// Has no effect, but is repeated in the reply.
    #[serde(default)]
    pub disable_stats: bool,
    /// Has no effect, but is repeated in the reply.
    #[serde(default)]
    pub enable_queue_totals: bool,
    #[serde(flatten)]
    pub samples: SampleParameters,
}

#[derive(Serialize, JsonSchema)]
pub struct Overview {
    pub management_version: &'static str,
    /// The version of RabbitMQ that the node is compatible with.
    pub rabbitmq_version: &'static str,
    pub product_name: &'static str,
    pub product_version: &'static str,
    pub erlang_version: &'static str,
    pub erlang_full_version: &'static str,
    pub crypto_lib_version: &'static str,
    pub cluster_name: String,
    /// The global parameter `cluster_tags`.
    pub cluster_tags: Map<String, Value>,
    /// Always empty.
    pub node_tags: Map<String, Value>,
    pub rates_mode: &'static str,
    pub default_queue_type: &'static str,
    pub exchange_types: Vec<Capability>,
    pub sample_retention_policies: RetentionPolicies,
    pub disable_stats: bool,
    pub enable_queue_totals: bool,
    /// Whether operator policies can be changed over HTTP.
    pub is_op_policy_updating_enabled: bool,
    /// Always false.
    pub require_definition_json_extension: bool,
    /// Always 0.
    pub statistics_db_event_queue: u64,
    pub message_stats: ShownReading<'static, Messages>,
    /// These cover the whole cluster for every user.
    pub churn_rates: ShownReading<'static, Churn>,
    pub queue_totals: QueueTotals,
    pub object_totals: ObjectTotals,
    /// The node that answers. Only for users with the tag monitoring.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The listeners of all nodes. Only for users with the tag monitoring.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listeners: Option<Vec<OverviewListener>>,
    /// The HTTP listeners of all nodes. Only for users with the tag monitoring.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub contexts: Option<Vec<WebContext>>,
}

impl Document for Overview {}

/// The periods for which samples can be asked, in seconds.
#[derive(Serialize, JsonSchema)]
pub struct RetentionPolicies {
    pub global: [u64; 4],
    pub basic: [u64; 4],
    pub detailed: [u64; 4],
}

#[derive(Serialize, JsonSchema)]
pub struct ObjectTotals {
    pub channels: u64,
    pub connections: u64,
    pub consumers: u64,
    pub exchanges: usize,
    pub queues: usize,
}

#[derive(Serialize, JsonSchema)]
pub struct OverviewListener {
    pub node: String,
    /// Such as `amqp` or `amqp/ssl`.
    pub protocol: String,
    pub ip_address: String,
    pub port: u16,
    /// Always empty.
    pub socket_opts: Map<String, Value>,
    pub tls: bool,
}

impl OverviewListener {
    fn of(broker: &Broker, listener: ListenerRow) -> Self {
        let kind = broker.listeners.kind(&listener.protocol);
        Self {
            tls: kind.is_some_and(|kind| kind.tls.is_some()),
            node: listener.node,
            protocol: listener.protocol,
            ip_address: listener.interface,
            port: listener.port,
            socket_opts: Map::new(),
        }
    }
}

impl Operation for ShowOverview {
    const NAME: &str = "show_overview";
    const ACCESS: Access = Access::ManagementOrGlobalMonitoring;
    type Reply = Overview;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        // A virtual host that the caller cannot see is no error here: its totals are 0.
        Scope::VisibleVhosts
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Overview, Failure> {
        let ranges = self.samples.ranges()?;
        let catalog = broker.catalog();
        let mut vhosts = Vec::new();
        for vhost in catalog.vhosts().map(|vhost| vhost.name.as_str()) {
            if self.covers(vhost) && Self::ACCESS.shows(Scope::Vhost(vhost), caller, &catalog) {
                vhosts.push(vhost);
            }
        }

        let asking_nodes = broker.caches.node_facts.get(facts::node_facts(broker));
        let (nodes, mut totals) = join(asking_nodes, cluster_totals(broker, ranges)).await;
        if !caller.is_monitor() || self.only_vhost().is_some() {
            totals = StatisticsTotals {
                churn: totals.churn,
                ..vhost_totals(broker, &vhosts, ranges).await
            };
        }

        let mut objects = ObjectTotals {
            channels: totals.clients.channels,
            connections: totals.clients.connections,
            consumers: totals.clients.consumers,
            exchanges: vhosts
                .iter()
                .map(|vhost| catalog.exchange_count(vhost))
                .sum(),
            queues: vhosts.iter().map(|vhost| catalog.queue_count(vhost)).sum(),
        };
        if !caller.is_monitor() {
            self.count_own_clients(broker, caller.required_user()?, &mut objects)
                .await;
            objects.consumers = totals.queues.consumers;
        }

        let mut overview = self.overview(broker, totals, objects);
        if caller.is_monitor() {
            let listeners: Vec<ListenerRow> = nodes
                .iter()
                .flat_map(|node| node.listeners.clone())
                .collect();
            overview.node = Some(broker.own_name().to_owned());
            overview.contexts = Some(web_contexts(&listeners));
            let shown = listeners
                .into_iter()
                .map(|listener| OverviewListener::of(broker, listener));
            overview.listeners = Some(shown.collect());
        }
        Ok(overview)
    }
}

impl ShowOverview {
    fn only_vhost(&self) -> Option<&str> {
        self.vhost.as_deref().filter(|vhost| !vhost.is_empty())
    }

    fn covers(&self, vhost: &str) -> bool {
        self.only_vhost().is_none_or(|only| only == vhost)
    }

    /// Replaces the numbers of connections and channels with those of this user.
    async fn count_own_clients(
        &self,
        broker: &Broker,
        user: &HttpCaller,
        objects: &mut ObjectTotals,
    ) {
        objects.connections = 0;
        objects.channels = 0;
        for connection in clients::connections(broker, false, SampleRanges::default()).await {
            if self.covers(&connection.vhost) && user.is_user(connection.realm, &connection.user) {
                objects.connections += 1;
                objects.channels += connection.channel_count;
            }
        }
    }

    /// The overview without the fields that only monitors see.
    fn overview(
        &self,
        broker: &Broker,
        totals: StatisticsTotals,
        object_totals: ObjectTotals,
    ) -> Overview {
        let queue_totals = QueueTotals::of(broker, &totals, object_totals.queues);
        Overview {
            management_version: RABBITMQ_VERSION,
            rabbitmq_version: RABBITMQ_VERSION,
            product_name: "RabbitMQ",
            product_version: RABBITMQ_VERSION,
            erlang_version: about::ERLANG_VERSION,
            erlang_full_version: about::ERLANG_FULL_VERSION,
            crypto_lib_version: about::CRYPTO_LIBRARY,
            cluster_name: about::cluster_name(broker),
            cluster_tags: about::cluster_tags(broker),
            node_tags: Map::new(),
            rates_mode: about::RATES_MODE,
            default_queue_type: broker.default_queue_type(),
            exchange_types: about::exchange_types(),
            sample_retention_policies: RetentionPolicies {
                global: RETENTION_PERIODS_S,
                basic: RETENTION_PERIODS_S,
                detailed: RETENTION_PERIODS_S,
            },
            disable_stats: self.disable_stats,
            enable_queue_totals: self.enable_queue_totals,
            is_op_policy_updating_enabled: broker.info.can_change_operator_policies,
            require_definition_json_extension: false,
            statistics_db_event_queue: 0,
            message_stats: totals.messages.into(),
            churn_rates: totals.churn.into(),
            queue_totals,
            object_totals,
            node: None,
            listeners: None,
            contexts: None,
        }
    }
}

/// The sum of the statistics of all nodes that answer.
async fn cluster_totals(broker: &Broker, ranges: SampleRanges) -> StatisticsTotals {
    let mut totals = StatisticsTotals::default();
    for (_, of_node) in statistics::statistics(broker, RowKind::Node, ranges).await {
        totals.add(&of_node);
    }
    totals
}

/// The sum of the statistics of these virtual hosts.
async fn vhost_totals(broker: &Broker, vhosts: &[&str], ranges: SampleRanges) -> StatisticsTotals {
    let by_vhost = statistics::vhost_metrics(broker, ranges).await;
    let mut totals = StatisticsTotals::default();
    for vhost in vhosts {
        if let Some(of_vhost) = by_vhost.get(*vhost) {
            totals.add(of_vhost);
        }
    }
    totals
}
