//! Lists exchanges.

use std::collections::BTreeMap;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use warren_api::arguments::to_json;
use warren_api::{
    Access, Arguments, Caller, Columns, Document, Effect, Failure, Handlers, Listing, Operation,
    RowSource, Scope,
};
use warren_directory::statistics::{ExchangeMessages, ExchangeMetrics};
use warren_machines::metadata::Exchange;
use warren_proto::GroupId;

use crate::Broker;
use crate::cluster::replicas::{counted_by, replicas_of};
use crate::queues::hidden;
use crate::statistics::{self, SampleParameters, ShownReading};
use crate::topology::listed_vhosts;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListExchanges>(broker);
    handlers.add::<DescribeExchanges>(broker);
    handlers.add::<DescribeExchange>(broker);
}

/// The name of the user policy that applies to the exchange.
fn policy_name(exchange: &Exchange) -> Option<String> {
    let policy = exchange.policies.user.as_ref()?;
    Some(policy.submitted.name.clone())
}

/// Lists the exchanges of a virtual host as rabbitmqctl does.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListExchanges {
    pub vhost: String,
    /// The columns that will be shown. `messages_delayed` needs a query to other nodes, so it is
    /// null unless it is named here.
    #[serde(default)]
    pub columns: Vec<String>,
}

#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ListedExchange {
    pub name: String,
    #[serde(rename = "type")]
    pub kind: String,
    pub durable: bool,
    pub auto_delete: bool,
    pub internal: bool,
    #[schemars(with = "Vec<(String, String, Value)>")]
    pub arguments: Arguments,
    /// Empty if no policy applies.
    pub policy: String,
    pub effective_policy_definition: Map<String, Value>,
    /// The number of messages that an `x-delayed-message` exchange is delaying.
    pub messages_delayed: Option<u64>,
}

/// The rows of [`ListExchanges`].
pub struct ListedExchanges {
    exchanges: Vec<Arc<Exchange>>,
    /// The lengths of the hidden queues that hold delayed messages.
    delayed: BTreeMap<GroupId, u64>,
}

impl RowSource for ListedExchanges {
    type Row<'a> = ListedExchange;

    fn row_count(&self) -> usize {
        self.exchanges.len()
    }

    fn name(&self, index: usize) -> &str {
        &self.exchanges[index].name
    }

    fn scope(&self, index: usize) -> Scope<'_> {
        Scope::Vhost(&self.exchanges[index].vhost)
    }

    fn row(&self, index: usize, _: &Columns) -> ListedExchange {
        let exchange = &self.exchanges[index];
        let delay_queue = exchange.delay_queue_group();
        ListedExchange {
            name: exchange.name.to_string(),
            kind: exchange.kind.name().to_owned(),
            durable: exchange.durable,
            auto_delete: exchange.auto_delete,
            internal: exchange.internal,
            arguments: Arguments::from(&exchange.arguments.decode()),
            policy: policy_name(exchange).unwrap_or_default(),
            effective_policy_definition: exchange.policies.merged_definition(),
            messages_delayed: delay_queue.and_then(|group| self.delayed.get(&group).copied()),
        }
    }
}

impl Operation for ListExchanges {
    const NAME: &str = "list_exchanges";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Listing<ListedExchanges>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let exchanges = Vec::from_iter(broker.catalog().exchanges(&self.vhost).cloned());
        let delayed = if self.columns.iter().any(|name| name == "messages_delayed") {
            count_delayed(broker, &exchanges).await
        } else {
            BTreeMap::new()
        };
        Ok(Listing::new(ListedExchanges { exchanges, delayed }))
    }
}

/// The lengths of the hidden queues in which these exchanges delay messages.
async fn count_delayed(broker: &Broker, exchanges: &[Arc<Exchange>]) -> BTreeMap<GroupId, u64> {
    let groups: Vec<GroupId> = exchanges
        .iter()
        .filter_map(|exchange| exchange.delay_queue_group())
        .collect();
    let mut lengths = BTreeMap::new();
    // To `replicas_of`, an empty list means all queues.
    if groups.is_empty() {
        return lengths;
    }

    for (group, replicas) in replicas_of(broker, groups).await {
        if let Some(replica) = counted_by(&replicas) {
            lengths.insert(group, replica.lengths.messages);
        }
    }
    lengths
}

/// An exchange with its statistics.
#[derive(Serialize, JsonSchema)]
pub struct ExchangeRow {
    /// Empty for the default exchange.
    pub name: String,
    pub vhost: String,
    /// Such as `direct`, `fanout`, `topic` or `headers`.
    #[serde(rename = "type")]
    pub kind: &'static str,
    pub durable: bool,
    /// Whether the exchange is deleted when it loses its last binding.
    pub auto_delete: bool,
    /// Whether only other exchanges may route to it, and clients may not publish to it.
    pub internal: bool,
    #[schemars(with = "Map<String, Value>")]
    pub arguments: Value,
    /// The name of the policy that applies to it.
    pub policy: Option<String>,
    pub message_stats: ShownReading<'static, ExchangeMessages>,
}

impl ExchangeRow {
    fn of(exchange: &Exchange, metrics: &ExchangeMetrics) -> Self {
        let messages = metrics.get(&(exchange.vhost.clone(), exchange.name.clone()));
        Self {
            name: exchange.name.to_string(),
            vhost: exchange.vhost.to_string(),
            kind: exchange.kind.name(),
            durable: exchange.durable,
            auto_delete: exchange.auto_delete,
            internal: exchange.internal,
            arguments: to_json(&exchange.arguments.decode()),
            policy: policy_name(exchange),
            message_stats: messages.cloned().unwrap_or_default().into(),
        }
    }
}

/// Lists exchanges with their statistics.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeExchanges {
    /// Only those of this virtual host.
    pub vhost: Option<String>,
    #[serde(flatten)]
    pub samples: SampleParameters,
}

/// The rows of [`DescribeExchanges`].
pub struct Exchanges {
    exchanges: Vec<Arc<Exchange>>,
    metrics: ExchangeMetrics,
}

impl RowSource for Exchanges {
    type Row<'a> = ExchangeRow;

    fn row_count(&self) -> usize {
        self.exchanges.len()
    }

    fn name(&self, index: usize) -> &str {
        &self.exchanges[index].name
    }

    fn scope(&self, index: usize) -> Scope<'_> {
        Scope::Vhost(&self.exchanges[index].vhost)
    }

    fn row(&self, index: usize, _: &Columns) -> ExchangeRow {
        ExchangeRow::of(&self.exchanges[index], &self.metrics)
    }
}

impl Operation for DescribeExchanges {
    const NAME: &str = "describe_exchanges";
    const ACCESS: Access = Access::Management;
    type Reply = Listing<Exchanges>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::one_or_visible(self.vhost.as_deref())
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Self::Reply, Failure> {
        let named = self.vhost.as_deref();
        let catalog = broker.catalog();
        let mut exchanges = Vec::new();
        for vhost in listed_vhosts(&catalog, caller, named) {
            exchanges.extend(catalog.exchanges(&vhost.name).cloned());
        }

        let ranges = self.samples.ranges()?;
        let metrics = statistics::exchange_metrics(broker, named, None, ranges).await;
        Ok(Listing::new(Exchanges { exchanges, metrics }))
    }
}

/// Describes one exchange with its statistics.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeExchange {
    pub vhost: String,
    pub exchange: String,
    #[serde(flatten)]
    pub samples: SampleParameters,
}

#[derive(Serialize, JsonSchema)]
pub struct ExchangeDetails {
    #[serde(flatten)]
    pub exchange: ExchangeRow,
    /// Only an `x-delayed-message` exchange has these fields.
    #[serde(flatten)]
    pub delayed: Option<hidden::DelayedCounts>,
    /// Always empty. RabbitMQ lists the channels that publish to the exchange.
    pub incoming: [(); 0],
    /// Always empty. RabbitMQ lists the queues that the exchange has routed to.
    pub outgoing: [(); 0],
}

impl Document for ExchangeDetails {}

impl Operation for DescribeExchange {
    const NAME: &str = "describe_exchange";
    const ACCESS: Access = Access::Management;
    type Reply = Option<ExchangeDetails>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let Some(exchange) = broker.view.exchange(&self.vhost, &self.exchange) else {
            return Ok(None);
        };

        let ranges = self.samples.ranges()?;
        let metrics =
            statistics::exchange_metrics(broker, Some(&self.vhost), Some(&self.exchange), ranges)
                .await;
        Ok(Some(ExchangeDetails {
            exchange: ExchangeRow::of(&exchange, &metrics),
            delayed: hidden::delayed_counts(broker, &exchange).await,
            incoming: [],
            outgoing: [],
        }))
    }
}
