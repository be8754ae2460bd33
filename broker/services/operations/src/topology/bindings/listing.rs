//! Lists bindings, including those that every queue has to the default exchange.
//!
//! As in RabbitMQ, the bindings of a queue or an exchange that does not exist are an empty list.
//! `rabbitmqadmin bindings delete --idempotently` relies on that.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use warren_api::arguments::to_json;
use warren_api::{
    Access, Arguments, Caller, Columns, Document, Effect, Failure, Handlers, Listing, Operation,
    RowSource, Scope,
};
use warren_machines::metadata::{Catalog, Destination};

use super::properties_key::properties_key;
use super::{AnyBinding, DestinationType, Endpoints};
use crate::Broker;
use crate::topology::listed_vhosts;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListBindings>(broker);
    handlers.add::<DescribeBindings>(broker);
    handlers.add::<DescribeBindingsToQueue>(broker);
    handlers.add::<DescribeBindingsToExchange>(broker);
    handlers.add::<DescribeBindingsFromExchange>(broker);
    handlers.add::<DescribeBindingsBetween>(broker);
    handlers.add::<DescribeBinding>(broker);
}

/// The bindings of a virtual host's queues to the default exchange.
fn implicit_bindings(catalog: &Catalog, vhost: &str) -> Vec<AnyBinding> {
    let queues = catalog.queues(vhost).cloned();
    queues.map(AnyBinding::Implicit).collect()
}

/// All bindings of a virtual host, the implicit ones first.
fn all_bindings(catalog: &Catalog, vhost: &str) -> Vec<AnyBinding> {
    let mut bindings = implicit_bindings(catalog, vhost);
    bindings.extend(catalog.bindings(vhost).cloned().map(AnyBinding::Declared));
    bindings
}

/// Lists the bindings of a virtual host as rabbitmqctl does.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListBindings {
    pub vhost: String,
}

#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ListedBinding {
    pub source_name: String,
    /// Always `exchange`.
    pub source_kind: String,
    pub destination_name: String,
    pub destination_kind: DestinationType,
    pub routing_key: String,
    #[schemars(with = "Vec<(String, String, Value)>")]
    pub arguments: Arguments,
}

/// The rows of [`ListBindings`].
pub struct ListedBindings(Vec<AnyBinding>);

impl RowSource for ListedBindings {
    type Row<'a> = ListedBinding;

    fn row_count(&self) -> usize {
        self.0.len()
    }

    fn name(&self, index: usize) -> &str {
        self.0[index].destination()
    }

    fn scope(&self, index: usize) -> Scope<'_> {
        Scope::Vhost(self.0[index].vhost())
    }

    fn row(&self, index: usize, _: &Columns) -> ListedBinding {
        let binding = &self.0[index];
        ListedBinding {
            source_name: binding.source().to_owned(),
            source_kind: "exchange".to_owned(),
            destination_name: binding.destination().to_owned(),
            destination_kind: binding.destination_type(),
            routing_key: binding.routing_key().to_owned(),
            arguments: Arguments::from(&binding.arguments()),
        }
    }
}

impl Operation for ListBindings {
    const NAME: &str = "list_bindings";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Listing<ListedBindings>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let bindings = all_bindings(&broker.catalog(), &self.vhost);
        Ok(Listing::new(ListedBindings(bindings)))
    }
}

/// A binding from an exchange to a queue or to another exchange.
#[derive(Serialize, JsonSchema)]
pub struct BindingRow {
    /// The exchange that messages come from; empty for the default exchange.
    pub source: String,
    pub vhost: String,
    pub destination: String,
    pub destination_type: DestinationType,
    pub routing_key: String,
    #[schemars(with = "Map<String, Value>")]
    pub arguments: Value,
    /// Identifies the binding in URLs, among those with the same source and destination.
    pub properties_key: String,
}

impl Document for BindingRow {}

impl BindingRow {
    fn of(binding: &AnyBinding) -> Self {
        let arguments = binding.arguments();
        Self {
            source: binding.source().to_owned(),
            vhost: binding.vhost().to_owned(),
            destination: binding.destination().to_owned(),
            destination_type: binding.destination_type(),
            routing_key: binding.routing_key().to_owned(),
            arguments: to_json(&arguments),
            properties_key: properties_key(binding.routing_key(), &arguments),
        }
    }
}

/// The rows of the HTTP API's lists of bindings.
pub struct Bindings(Vec<AnyBinding>);

impl RowSource for Bindings {
    type Row<'a> = BindingRow;

    fn row_count(&self) -> usize {
        self.0.len()
    }

    fn name(&self, index: usize) -> &str {
        self.0[index].destination()
    }

    fn scope(&self, index: usize) -> Scope<'_> {
        Scope::Vhost(self.0[index].vhost())
    }

    fn row(&self, index: usize, _: &Columns) -> BindingRow {
        BindingRow::of(&self.0[index])
    }
}

/// Lists bindings.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeBindings {
    /// Only those of this virtual host.
    pub vhost: Option<String>,
}

impl Operation for DescribeBindings {
    const NAME: &str = "describe_bindings";
    const ACCESS: Access = Access::Management;
    type Reply = Listing<Bindings>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::one_or_visible(self.vhost.as_deref())
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Self::Reply, Failure> {
        let catalog = broker.catalog();
        let mut bindings = Vec::new();
        for vhost in listed_vhosts(&catalog, caller, self.vhost.as_deref()) {
            bindings.extend(all_bindings(&catalog, &vhost.name));
        }
        Ok(Listing::new(Bindings(bindings)))
    }
}

/// Lists the bindings that lead to a queue.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeBindingsToQueue {
    pub vhost: String,
    pub queue: String,
}

impl Operation for DescribeBindingsToQueue {
    const NAME: &str = "describe_bindings_to_queue";
    const ACCESS: Access = Access::Management;
    type Reply = Listing<Bindings>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let catalog = broker.catalog();
        let mut bindings = Vec::new();
        if let Some(queue) = catalog.queue(&self.vhost, &self.queue) {
            bindings.push(AnyBinding::Implicit(queue.clone()));
            let destination = Destination::Queue(queue.name.clone());
            let declared = catalog.bindings_to(&self.vhost, &destination);
            bindings.extend(declared.cloned().map(AnyBinding::Declared));
        }
        Ok(Listing::new(Bindings(bindings)))
    }
}

/// Lists the bindings that lead to an exchange.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeBindingsToExchange {
    pub vhost: String,
    pub exchange: String,
}

impl Operation for DescribeBindingsToExchange {
    const NAME: &str = "describe_bindings_to_exchange";
    const ACCESS: Access = Access::Management;
    type Reply = Listing<Bindings>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let catalog = broker.catalog();
        let destination = Destination::Exchange(self.exchange.as_str().into());
        let declared = catalog.bindings_to(&self.vhost, &destination);
        let bindings = declared.cloned().map(AnyBinding::Declared).collect();
        Ok(Listing::new(Bindings(bindings)))
    }
}

/// Lists the bindings that lead out of an exchange.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeBindingsFromExchange {
    pub vhost: String,
    pub exchange: String,
}

impl Operation for DescribeBindingsFromExchange {
    const NAME: &str = "describe_bindings_from_exchange";
    const ACCESS: Access = Access::Management;
    type Reply = Listing<Bindings>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let catalog = broker.catalog();
        let bindings = if self.exchange.is_empty() {
            implicit_bindings(&catalog, &self.vhost)
        } else {
            let declared = catalog.bindings_from(&self.vhost, &self.exchange);
            declared.cloned().map(AnyBinding::Declared).collect()
        };
        Ok(Listing::new(Bindings(bindings)))
    }
}

/// Lists the bindings from one exchange to one queue, or to one other exchange.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeBindingsBetween {
    pub vhost: String,
    /// The exchange that messages come from.
    pub source: String,
    /// The destination, if it is a queue.
    pub queue: Option<String>,
    /// The destination, if it is an exchange.
    pub exchange: Option<String>,
}

impl Operation for DescribeBindingsBetween {
    const NAME: &str = "describe_bindings_between";
    const ACCESS: Access = Access::Management;
    type Reply = Listing<Bindings>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let endpoints = Endpoints::new(
            &self.vhost,
            &self.source,
            self.queue.as_deref(),
            self.exchange.as_deref(),
        );
        let bindings = endpoints.bindings(&broker.catalog());
        Ok(Listing::new(Bindings(bindings)))
    }
}

/// Describes one binding.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeBinding {
    pub vhost: String,
    /// The exchange that messages come from.
    pub source: String,
    /// The destination, if it is a queue.
    pub queue: Option<String>,
    /// The destination, if it is an exchange.
    pub exchange: Option<String>,
    /// The binding's `properties_key`.
    pub properties: String,
}

impl Operation for DescribeBinding {
    const NAME: &str = "describe_binding";
    const ACCESS: Access = Access::Management;
    type Reply = Option<BindingRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let endpoints = Endpoints::new(
            &self.vhost,
            &self.source,
            self.queue.as_deref(),
            self.exchange.as_deref(),
        );
        let binding = endpoints.binding_by_key(&broker.catalog(), &self.properties);
        Ok(binding.as_ref().map(BindingRow::of))
    }
}
