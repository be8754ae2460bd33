//! Declares and deletes exchanges, with the permissions and the limits of the caller's user.

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value};
use warren_api::{
    Access, Caller, Details, Effect, Failure, Handlers, Operation, Scope, Written, json,
};
use warren_session::session::Request;
use warren_session::session::topology::ExchangeDeclaration;

use super::{Deleted, check_vhost_exists, count_messages};
use crate::Broker;
use crate::user_sessions::{self, failure_of, short};

pub mod listing;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    listing::register(handlers, broker);
    handlers.add::<DeclareExchange>(broker);
    handlers.add::<DeleteExchange>(broker);
}

/// Declares an exchange. If it exists, it must have the same type, flags and arguments.
#[derive(Deserialize, JsonSchema)]
pub struct DeclareExchange {
    pub vhost: String,
    pub exchange: String,
    /// Such as `direct`, `fanout`, `topic` or `headers`. The default is `direct`.
    #[serde(default, rename = "type")]
    pub kind: String,
    #[serde(default)]
    pub durable: bool,
    /// Whether the exchange is deleted when it loses its last binding.
    #[serde(default)]
    pub auto_delete: bool,
    /// Whether only other exchanges may route to it, and clients may not publish to it.
    #[serde(default)]
    pub internal: bool,
    #[serde(default)]
    pub arguments: Map<String, Value>,
}

impl DeclareExchange {
    fn kind(&self) -> &str {
        if self.kind.is_empty() {
            "direct"
        } else {
            &self.kind
        }
    }
}

impl Operation for DeclareExchange {
    const NAME: &str = "declare_exchange";
    const ACCESS: Access = Access::Management;
    type Reply = Written;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with("exchange", &self.exchange)
            .with("type", self.kind())
            .with("durable", self.durable)
            .with("auto_delete", self.auto_delete)
            .with("internal", self.internal)
            .with("arguments", json::write(&self.arguments));
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Written, Failure> {
        check_vhost_exists(broker, &self.vhost)?;
        let has_existed = broker.view.exchange(&self.vhost, &self.exchange).is_some();

        let name = short(&self.exchange).map_err(failure_of)?;
        let kind = short(self.kind()).map_err(failure_of)?;
        let arguments = user_sessions::arguments_of(broker, &self.arguments)?;
        let request = Request::DeclareExchange(ExchangeDeclaration {
            name: &name,
            kind: &kind,
            durable: self.durable,
            auto_delete: self.auto_delete,
            internal: self.internal,
            arguments: &arguments,
        });
        user_sessions::execute(broker, caller, &self.vhost, request).await?;
        Ok(Written::over(has_existed))
    }
}

/// Deletes an exchange with its bindings, and with the messages that it delays or remembers.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DeleteExchange {
    pub vhost: String,
    pub exchange: String,
    /// Fails if the exchange is the source of a binding.
    #[serde(default)]
    pub if_unused: bool,
}

impl Operation for DeleteExchange {
    const NAME: &str = "delete_exchange";
    const ACCESS: Access = Access::Management;
    type Reply = Deleted;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with("exchange", &self.exchange)
            .with("if_unused", self.if_unused);
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Deleted, Failure> {
        let exchange = broker.view.exchange(&self.vhost, &self.exchange);
        let exchange = exchange.ok_or_else(Failure::not_found)?;
        let messages_removed =
            count_messages(broker, exchange.hidden_queue_group().as_slice()).await;

        let request = Request::DeleteExchange {
            name: &self.exchange,
            if_unused: self.if_unused,
        };
        user_sessions::execute(broker, caller, &self.vhost, request).await?;
        Ok(Deleted { messages_removed })
    }
}
