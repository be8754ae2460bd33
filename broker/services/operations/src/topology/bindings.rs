//! Adds and removes bindings, with the permissions and the limits of the caller's user.
//!
//! A request names the destination of a binding in one of two fields, `queue` or `exchange`.

use std::sync::Arc;

use schemars::{JsonSchema, SchemaGenerator};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use warren_api::arguments::to_json;
use warren_api::{
    Access, Answer, Caller, Details, Effect, Failure, Handlers, Operation, Reply, ReplyShape,
    Scope, json,
};
use warren_machines::metadata::{Binding, Catalog, Destination, Queue};
use warren_model::types::Table;
use warren_session::session::Request;
use warren_session::session::topology::without_line_breaks;

use self::properties_key::{properties_key, relative_path};
use super::check_vhost_exists;
use crate::Broker;
use crate::user_sessions::{self, failure_of, short};

pub mod listing;
mod properties_key;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    listing::register(handlers, broker);
    handlers.add::<DeclareBinding>(broker);
    handlers.add::<DeleteBinding>(broker);
    handlers.add::<DeleteBindingByKey>(broker);
}

/// What a binding leads to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum DestinationType {
    #[default]
    Queue,
    Exchange,
}

impl DestinationType {
    pub(crate) fn of(destination: &Destination) -> Self {
        match destination {
            Destination::Queue(_) => Self::Queue,
            Destination::Exchange(_) => Self::Exchange,
        }
    }
}

/// A binding as operators see it.
enum AnyBinding {
    Declared(Arc<Binding>),
    /// Every queue is bound to the default exchange, with its name as the routing key.
    Implicit(Arc<Queue>),
}

impl AnyBinding {
    fn vhost(&self) -> &str {
        match self {
            Self::Declared(binding) => &binding.vhost,
            Self::Implicit(queue) => &queue.vhost,
        }
    }

    fn source(&self) -> &str {
        match self {
            Self::Declared(binding) => &binding.source,
            Self::Implicit(_) => "",
        }
    }

    fn destination(&self) -> &str {
        match self {
            Self::Declared(binding) => binding.destination.name(),
            Self::Implicit(queue) => &queue.name,
        }
    }

    fn destination_type(&self) -> DestinationType {
        match self {
            Self::Declared(binding) => DestinationType::of(&binding.destination),
            Self::Implicit(_) => DestinationType::Queue,
        }
    }

    fn routing_key(&self) -> &str {
        match self {
            Self::Declared(binding) => binding.routing_key.as_str(),
            Self::Implicit(queue) => &queue.name,
        }
    }

    fn arguments(&self) -> Table {
        match self {
            Self::Declared(binding) => binding.arguments.decode(),
            Self::Implicit(_) => Table::new(),
        }
    }
}

/// The source and the destination that a request names.
struct Endpoints<'a> {
    vhost: &'a str,
    source: &'a str,
    destination: Destination,
}

impl<'a> Endpoints<'a> {
    fn new(vhost: &'a str, source: &'a str, queue: Option<&str>, exchange: Option<&str>) -> Self {
        let destination = match (queue, exchange) {
            (None, Some(exchange)) => Destination::Exchange(exchange.into()),
            (queue, _) => Destination::Queue(queue.unwrap_or_default().into()),
        };
        Self {
            vhost,
            source,
            destination,
        }
    }

    fn details(&self) -> Details {
        Details::new()
            .with("source", self.source)
            .with("destination", self.destination.name())
            .with("destination_type", self.destination.kind())
    }

    /// All bindings from the source to the destination.
    fn bindings(&self, catalog: &Catalog) -> Vec<AnyBinding> {
        let mut bindings = Vec::new();
        if self.source.is_empty()
            && let Destination::Queue(name) = &self.destination
            && let Some(queue) = catalog.queue(self.vhost, name)
        {
            bindings.push(AnyBinding::Implicit(queue.clone()));
        }
        for binding in catalog.bindings_to(self.vhost, &self.destination) {
            if binding.source.as_str() == self.source {
                bindings.push(AnyBinding::Declared(binding.clone()));
            }
        }
        bindings
    }

    /// The binding with this `properties_key`.
    fn binding_by_key(&self, catalog: &Catalog, key: &str) -> Option<AnyBinding> {
        let mut bindings = self.bindings(catalog).into_iter();
        bindings.find(|binding| properties_key(binding.routing_key(), &binding.arguments()) == key)
    }
}

/// Binds a queue or an exchange to an exchange.
#[derive(Deserialize, JsonSchema)]
pub struct DeclareBinding {
    pub vhost: String,
    /// The exchange that messages come from.
    pub source: String,
    /// The destination, if it is a queue.
    pub queue: Option<String>,
    /// The destination, if it is an exchange.
    pub exchange: Option<String>,
    #[serde(default)]
    pub routing_key: String,
    #[serde(default)]
    pub arguments: Map<String, Value>,
}

/// The reply to [`DeclareBinding`]. As in RabbitMQ, it says "created" also if the binding has
/// existed.
pub struct BindingDeclared {
    /// The binding's URL, relative to that of the request.
    pub location: String,
}

impl Reply for BindingDeclared {
    fn shape(_: &mut SchemaGenerator) -> ReplyShape {
        ReplyShape::Written
    }

    fn into_answer(self) -> Answer {
        Answer::Created
    }
}

impl DeclareBinding {
    fn endpoints(&self) -> Endpoints<'_> {
        Endpoints::new(
            &self.vhost,
            &self.source,
            self.queue.as_deref(),
            self.exchange.as_deref(),
        )
    }
}

impl Operation for DeclareBinding {
    const NAME: &str = "declare_binding";
    const ACCESS: Access = Access::Management;
    type Reply = BindingDeclared;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        let details = self
            .endpoints()
            .details()
            .with("routing_key", &self.routing_key)
            .with("arguments", json::write(&self.arguments));
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<BindingDeclared, Failure> {
        check_vhost_exists(broker, &self.vhost)?;
        let named = self.endpoints().destination;
        let arguments = user_sessions::arguments_of(broker, &self.arguments)?;
        let source = short(&self.source).map_err(failure_of)?;
        let name = short(named.name()).map_err(failure_of)?;
        let routing_key = short(&self.routing_key).map_err(failure_of)?;

        // A declaration removes line breaks from a name, so the destination has none.
        let stored_name = without_line_breaks(&name);
        let destination = match named {
            Destination::Queue(_) => Destination::Queue((&*stored_name).into()),
            Destination::Exchange(_) => Destination::Exchange((&*stored_name).into()),
        };
        let request = Request::SetBinding {
            source: &source,
            destination,
            key: routing_key.as_str(),
            arguments: &arguments,
            should_exist: true,
        };
        user_sessions::execute(broker, caller, &self.vhost, request).await?;

        let key = properties_key(&self.routing_key, &arguments);
        Ok(BindingDeclared {
            location: relative_path(&name, &key),
        })
    }
}

/// Deletes the binding that has this routing key and these arguments.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DeleteBinding {
    pub vhost: String,
    /// The exchange that messages come from.
    pub source: String,
    /// The destination, if it is a queue.
    pub queue: Option<String>,
    /// The destination, if it is an exchange.
    pub exchange: Option<String>,
    #[serde(default)]
    pub routing_key: String,
    #[serde(default)]
    pub arguments: Map<String, Value>,
}

impl DeleteBinding {
    fn endpoints(&self) -> Endpoints<'_> {
        Endpoints::new(
            &self.vhost,
            &self.source,
            self.queue.as_deref(),
            self.exchange.as_deref(),
        )
    }

    /// Arguments are compared as JSON, because the request cannot tell their AMQP types.
    fn selects(&self, binding: &AnyBinding) -> bool {
        binding.routing_key() == self.routing_key
            && to_json(&binding.arguments()).as_object() == Some(&self.arguments)
    }
}

impl Operation for DeleteBinding {
    const NAME: &str = "delete_binding";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        let details = self
            .endpoints()
            .details()
            .with("routing_key", &self.routing_key)
            .with("arguments", json::write(&self.arguments));
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<(), Failure> {
        let bindings = self.endpoints().bindings(&broker.catalog());
        let binding = bindings.into_iter().find(|binding| self.selects(binding));
        unbind(broker, caller, binding.ok_or_else(Failure::not_found)?).await
    }
}

/// Deletes a binding.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DeleteBindingByKey {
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

impl DeleteBindingByKey {
    fn endpoints(&self) -> Endpoints<'_> {
        Endpoints::new(
            &self.vhost,
            &self.source,
            self.queue.as_deref(),
            self.exchange.as_deref(),
        )
    }
}

impl Operation for DeleteBindingByKey {
    const NAME: &str = "delete_binding_by_key";
    const ACCESS: Access = Access::Management;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        let details = self.endpoints().details();
        Effect::Changes(details.with("properties_key", &self.properties))
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<(), Failure> {
        let endpoints = self.endpoints();
        let binding = endpoints.binding_by_key(&broker.catalog(), &self.properties);
        unbind(broker, caller, binding.ok_or_else(Failure::not_found)?).await
    }
}

async fn unbind(broker: &Broker, caller: &Caller, binding: AnyBinding) -> Result<(), Failure> {
    // Nobody may unbind a queue from the default exchange.
    let AnyBinding::Declared(binding) = binding else {
        return Err(Failure::not_authorised("Access refused."));
    };

    let arguments = binding.arguments.decode();
    let request = Request::SetBinding {
        source: &binding.source,
        destination: binding.destination.clone(),
        key: binding.routing_key.as_str(),
        arguments: &arguments,
        should_exist: false,
    };
    user_sessions::execute(broker, caller, &binding.vhost, request).await
}
