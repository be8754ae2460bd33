//! Sets and removes runtime parameters.
//!
//! A parameter belongs to a component in a virtual host, such as a shovel or a federation upstream.
//! A global parameter has neither. As in RabbitMQ, the limits of a virtual host also appear as a
//! parameter.
//!
//! A value may hold URIs with passwords, so the audit trail shows none but those of limits.

use std::fmt::Display;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use warren_api::{
    Access, Caller, Details, Effect, Failure, Handlers, Hint, Operation, Removal, Scope, Written,
};
use warren_bridge::definition::{SHOVEL_COMPONENT, validation_errors};
use warren_bridge::owner::parameter_refusals;
use warren_machines::auth::BridgeOwner;
use warren_machines::metadata::{Catalog, Change, Limits, Parameter, VHOST_LIMIT_NAMES};

use super::limits::read_limits;
use super::{check_depth, known_vhost, parse_document, validation_failed};
use crate::{Broker, bridges, definitions};

pub mod listing;

/// The component of the parameter that holds the limits of a virtual host.
pub(crate) const LIMITS_COMPONENT: &str = "vhost-limits";
/// The name of the parameter that holds the limits of a virtual host.
pub(crate) const LIMITS_NAME: &str = "limits";
/// The global parameter as which the HTTP API shows the cluster's id.
const CLUSTER_ID_NAME: &str = "internal_cluster_id";

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    listing::register(handlers, broker);
    handlers.add::<SetParameter>(broker);
    handlers.add::<PutParameter>(broker);
    handlers.add::<PutGlobalParameter>(broker);
    handlers.add::<ClearParameter>(broker);
    handlers.add::<DeleteParameter>(broker);
    handlers.add::<DeleteGlobalParameter>(broker);
}

/// Who may set or delete a parameter. The component of a global one is empty.
///
/// A policymaker may neither lift the limits of a virtual host, nor make the next start import the
/// definitions again, which would bring back their old users.
pub fn access_to_change(component: &str, name: &str) -> Access {
    let is_definitions_hash = component.is_empty() && name == definitions::HASH;
    if component == LIMITS_COMPONENT || is_definitions_hash {
        Access::Administrator
    } else {
        Access::Policymaker
    }
}

/// Identifies a parameter. The virtual host and the component of a global one are empty.
#[derive(Clone, Copy)]
struct ParameterKey<'a> {
    vhost: &'a str,
    component: &'a str,
    name: &'a str,
}

impl<'a> ParameterKey<'a> {
    fn global(name: &'a str) -> Self {
        Self {
            vhost: "",
            component: "",
            name,
        }
    }

    fn is_global(self) -> bool {
        self.vhost.is_empty() && self.component.is_empty()
    }

    fn is_vhost_limits(self) -> bool {
        self.component == LIMITS_COMPONENT && self.name == LIMITS_NAME
    }

    fn scope(self) -> Scope<'a> {
        if self.is_global() {
            Scope::Cluster
        } else {
            Scope::Vhost(self.vhost)
        }
    }

    fn details(self) -> Details {
        let mut details = Details::new();
        if !self.is_global() {
            details = details.with("component", self.component);
        }
        details.with("name", self.name)
    }

    fn effect_of_setting(self, value: impl Display) -> Effect {
        if self.is_vhost_limits() {
            Effect::ChangesAccess(self.details().with("limits", value))
        } else {
            Effect::Changes(self.details())
        }
    }

    fn effect_of_clearing(self) -> Effect {
        if self.is_vhost_limits() {
            Effect::ChangesAccess(self.details())
        } else {
            Effect::Changes(self.details())
        }
    }

    fn check_caller(self, caller: &Caller) -> Result<(), Failure> {
        access_to_change(self.component, self.name).check_tags(caller)
    }

    /// Whether this is the parameter of limits, and its virtual host has some.
    fn has_limits(self, catalog: &Catalog) -> bool {
        let vhost = catalog.vhost(self.vhost);
        self.is_vhost_limits() && vhost.is_some_and(|vhost| !vhost.limits.0.is_empty())
    }

    /// Whether the HTTP API lists the parameter.
    fn exists(self, catalog: &Catalog) -> bool {
        let is_cluster_id = self.is_global() && self.name == CLUSTER_ID_NAME;
        let stored = catalog.parameter(self.vhost, self.component, self.name);
        stored.is_some() || is_cluster_id || self.has_limits(catalog)
    }

    async fn set(self, broker: &Broker, caller: &Caller, value: &Value) -> Result<(), Failure> {
        if self.is_vhost_limits() {
            let change = Change::SetVhostLimits {
                vhost: known_vhost(broker, self.vhost)?,
                limits: read_limits(value, VHOST_LIMIT_NAMES)?,
            };
            return broker.submit(change).await;
        }

        let mut parameter = Parameter {
            vhost: self.vhost.into(),
            component: self.component.to_owned(),
            name: self.name.to_owned(),
            value: value.to_string(),
            ..Parameter::default()
        };
        if !self.is_global() {
            check_bridge(broker, caller, &mut parameter).await?;
        }
        broker.submit(Change::SetParameter(parameter)).await
    }

    /// Sets the parameter for a client of the HTTP API.
    async fn put(
        self,
        broker: &Broker,
        caller: &Caller,
        value: &Value,
    ) -> Result<Written, Failure> {
        self.check_caller(caller)?;
        check_depth(value)?;

        let has_existed = self.exists(&broker.catalog());
        self.set(broker, caller, value).await?;
        Ok(Written::over(has_existed))
    }

    async fn clear(self, broker: &Broker) -> Result<(), Failure> {
        if self.has_limits(&broker.catalog()) {
            let change = Change::SetVhostLimits {
                vhost: self.vhost.into(),
                limits: Limits::default(),
            };
            return broker.submit(change).await;
        }

        if self.component == SHOVEL_COMPONENT {
            bridges::check_not_internal(broker, self.vhost, self.name)?;
        }
        let change = Change::ClearParameter {
            vhost: self.vhost.into(),
            component: self.component.to_owned(),
            name: self.name.to_owned(),
        };
        broker.submit(change).await
    }

    /// Removes the parameter for a client of the HTTP API.
    async fn delete(self, broker: &Broker, caller: &Caller) -> Result<Removal, Failure> {
        self.check_caller(caller)?;
        if !self.exists(&broker.catalog()) {
            return Ok(Removal::Absent);
        }
        self.clear(broker).await?;
        Ok(Removal::Removed)
    }
}

/// Validates a shovel, an upstream or a set of upstreams. Other components are refused, because
/// nothing would read their parameters.
///
/// A caller who is no administrator becomes the parameter's owner, whose permissions limit it.
async fn check_bridge(
    broker: &Broker,
    caller: &Caller,
    parameter: &mut Parameter,
) -> Result<(), Failure> {
    known_vhost(broker, &parameter.vhost)?;
    let Some(mut errors) = validation_errors(parameter) else {
        let reason = format!("component {} not found", parameter.component);
        return Err(validation_failed(&reason));
    };

    let mut hint = Hint::Nothing;
    if !caller.is_administrator() {
        let owner = caller.required_user()?;
        parameter.user = Some(BridgeOwner::from_principal(&owner.principal));
        let refusals = parameter_refusals(&broker.logins(), &broker.view, parameter, owner).await;
        if !refusals.is_empty() {
            hint = Hint::Permission;
        }
        errors.extend(refusals);
    }

    if errors.is_empty() {
        Ok(())
    } else {
        Err(validation_failed(&errors.join("\n")).with_hint(hint))
    }
}

/// Sets a runtime parameter, or a global one.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct SetParameter {
    /// Empty for a global parameter.
    #[serde(default)]
    pub vhost: String,
    /// Empty for a global parameter.
    #[serde(default)]
    pub component: String,
    pub name: String,
    /// The text of a JSON document.
    pub value: String,
}

impl SetParameter {
    fn key(&self) -> ParameterKey<'_> {
        ParameterKey {
            vhost: &self.vhost,
            component: &self.component,
            name: &self.name,
        }
    }
}

impl Operation for SetParameter {
    const NAME: &str = "set_parameter";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        self.key().scope()
    }

    fn effect(&self) -> Effect {
        self.key().effect_of_setting(&self.value)
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<(), Failure> {
        let value = parse_document(&self.value)?;
        self.key().set(broker, caller, &value).await
    }
}

/// Sets a runtime parameter, such as a shovel or a federation upstream.
#[derive(Deserialize, JsonSchema)]
pub struct PutParameter {
    /// `shovel`, `federation-upstream`, `federation-upstream-set`, or `vhost-limits`, which only
    /// administrators may set.
    pub component: String,
    pub vhost: String,
    pub name: String,
    /// Its form depends on the component.
    pub value: Value,
}

impl PutParameter {
    fn key(&self) -> ParameterKey<'_> {
        ParameterKey {
            vhost: &self.vhost,
            component: &self.component,
            name: &self.name,
        }
    }
}

impl Operation for PutParameter {
    const NAME: &str = "put_parameter";
    const ACCESS: Access = Access::Policymaker;
    type Reply = Written;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        self.key().effect_of_setting(&self.value)
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Written, Failure> {
        self.key().put(broker, caller, &self.value).await
    }
}

/// Sets a parameter of the whole cluster.
#[derive(Deserialize, JsonSchema)]
pub struct PutGlobalParameter {
    pub name: String,
    /// Any JSON value.
    pub value: Value,
}

impl Operation for PutGlobalParameter {
    const NAME: &str = "put_global_parameter";
    const ACCESS: Access = Access::Policymaker;
    type Reply = Written;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("name", &self.name))
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Written, Failure> {
        let key = ParameterKey::global(&self.name);
        key.put(broker, caller, &self.value).await
    }
}

/// Removes a runtime parameter, or a global one. As in rabbitmqctl, it fails if there is none.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ClearParameter {
    /// Empty for a global parameter.
    #[serde(default)]
    pub vhost: String,
    /// Empty for a global parameter.
    #[serde(default)]
    pub component: String,
    pub name: String,
}

impl ClearParameter {
    fn key(&self) -> ParameterKey<'_> {
        ParameterKey {
            vhost: &self.vhost,
            component: &self.component,
            name: &self.name,
        }
    }
}

impl Operation for ClearParameter {
    const NAME: &str = "clear_parameter";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        self.key().scope()
    }

    fn effect(&self) -> Effect {
        self.key().effect_of_clearing()
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        self.key().clear(broker).await
    }
}

/// Deletes a runtime parameter.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DeleteParameter {
    pub component: String,
    pub vhost: String,
    pub name: String,
}

impl DeleteParameter {
    fn key(&self) -> ParameterKey<'_> {
        ParameterKey {
            vhost: &self.vhost,
            component: &self.component,
            name: &self.name,
        }
    }
}

impl Operation for DeleteParameter {
    const NAME: &str = "delete_parameter";
    const ACCESS: Access = Access::Policymaker;
    type Reply = Removal;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        self.key().effect_of_clearing()
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Removal, Failure> {
        self.key().delete(broker, caller).await
    }
}

/// Deletes a parameter of the whole cluster.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DeleteGlobalParameter {
    pub name: String,
}

impl Operation for DeleteGlobalParameter {
    const NAME: &str = "delete_global_parameter";
    const ACCESS: Access = Access::Policymaker;
    type Reply = Removal;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("name", &self.name))
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Removal, Failure> {
        let key = ParameterKey::global(&self.name);
        key.delete(broker, caller).await
    }
}
