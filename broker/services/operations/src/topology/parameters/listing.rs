//! Lists runtime parameters and global parameters.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use warren_api::{Access, Caller, Effect, Failure, Handlers, Operation, Row, Scope, json};
use warren_machines::metadata::Catalog;

use super::{CLUSTER_ID_NAME, LIMITS_COMPONENT, LIMITS_NAME, ParameterKey};
use crate::Broker;
use crate::topology::known_vhost;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListParameters>(broker);
    handlers.add::<DescribeParameters>(broker);
    handlers.add::<ListGlobalParameters>(broker);
    handlers.add::<DescribeGlobalParameters>(broker);
}

/// Parses the value of a stored parameter.
pub(crate) fn parse_value(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_default()
}

/// A runtime parameter as rabbitmqctl shows it.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ListedParameter {
    pub vhost: String,
    pub component: String,
    pub name: String,
    /// A JSON document, as text.
    pub value: String,
}

impl ListedParameter {
    fn new(key: ParameterKey<'_>, value: String) -> Self {
        Self {
            vhost: key.vhost.to_owned(),
            component: key.component.to_owned(),
            name: key.name.to_owned(),
            value,
        }
    }
}

impl Row for ListedParameter {
    fn name(&self) -> &str {
        &self.name
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }
}

/// The selected parameters of virtual hosts, followed by their limits.
fn vhost_parameters(
    catalog: &Catalog,
    is_selected: impl Fn(ParameterKey<'_>) -> bool,
) -> Vec<ListedParameter> {
    let mut rows = Vec::new();
    for (vhost, component, name, value) in catalog.parameters() {
        let key = ParameterKey {
            vhost,
            component,
            name,
        };
        if !vhost.is_empty() && is_selected(key) {
            rows.push(ListedParameter::new(key, value.to_owned()));
        }
    }

    for vhost in catalog.vhosts() {
        let key = ParameterKey {
            vhost: &vhost.name,
            component: LIMITS_COMPONENT,
            name: LIMITS_NAME,
        };
        if !vhost.limits.0.is_empty() && is_selected(key) {
            rows.push(ListedParameter::new(key, json::write(&vhost.limits.0)));
        }
    }
    rows
}

/// Lists runtime parameters as rabbitmqctl does.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListParameters {
    /// Only those of this virtual host.
    pub vhost: Option<String>,
}

impl Operation for ListParameters {
    const NAME: &str = "list_parameters";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<ListedParameter>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::one_or_visible(self.vhost.as_deref())
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let wanted = self.vhost.as_deref();
        if let Some(vhost) = wanted {
            known_vhost(broker, vhost)?;
        }
        Ok(vhost_parameters(&broker.catalog(), |key| {
            selects(wanted, key.vhost)
        }))
    }
}

/// Whether a filter lets this name pass. Without a filter, all names pass.
fn selects(wanted: Option<&str>, name: &str) -> bool {
    wanted.is_none_or(|wanted| wanted == name)
}

/// Lists runtime parameters, such as shovels and federation upstreams.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeParameters {
    /// Only those of this component.
    pub component: Option<String>,
    /// Only those of this virtual host.
    pub vhost: Option<String>,
    /// Only the one with this name.
    pub name: Option<String>,
}

/// A runtime parameter.
#[derive(Serialize, JsonSchema)]
pub struct ParameterRow {
    pub vhost: String,
    /// Such as `shovel`, `federation-upstream` or `vhost-limits`.
    pub component: String,
    pub name: String,
    /// Its form depends on the component.
    pub value: Value,
}

impl Row for ParameterRow {
    fn name(&self) -> &str {
        &self.name
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }
}

impl Operation for DescribeParameters {
    const NAME: &str = "describe_parameters";
    const ACCESS: Access = Access::Policymaker;
    type Reply = Vec<ParameterRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::one_or_visible(self.vhost.as_deref())
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Self::Reply, Failure> {
        let catalog = broker.catalog();
        // Values can be large, so those that the caller may not see are not even copied.
        let selected = vhost_parameters(&catalog, |key| {
            selects(self.vhost.as_deref(), key.vhost)
                && selects(self.component.as_deref(), key.component)
                && selects(self.name.as_deref(), key.name)
                && caller.may_see_vhost(key.vhost, &catalog)
        });

        let rows = selected.into_iter().map(|parameter| ParameterRow {
            vhost: parameter.vhost,
            component: parameter.component,
            name: parameter.name,
            value: parse_value(&parameter.value),
        });
        Ok(rows.collect())
    }
}

/// The names of the global parameters, each with the JSON text of its value.
pub(crate) fn global_parameters(catalog: &Catalog) -> impl Iterator<Item = (&str, &str)> {
    catalog
        .parameters()
        .filter(|(vhost, component, ..)| vhost.is_empty() && component.is_empty())
        .map(|(_, _, name, value)| (name, value))
}

/// Lists the global parameters as rabbitmqctl does.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListGlobalParameters {}

#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ListedGlobalParameter {
    pub name: String,
    /// A JSON document, as text.
    pub value: String,
}

impl Row for ListedGlobalParameter {
    fn name(&self) -> &str {
        &self.name
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }
}

impl Operation for ListGlobalParameters {
    const NAME: &str = "list_global_parameters";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<ListedGlobalParameter>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let catalog = broker.catalog();
        let rows = global_parameters(&catalog).map(|(name, value)| ListedGlobalParameter {
            name: name.to_owned(),
            value: value.to_owned(),
        });
        Ok(rows.collect())
    }
}

/// Lists the parameters of the whole cluster. The last one, `internal_cluster_id`, is read-only.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeGlobalParameters {
    /// Only the one with this name.
    pub name: Option<String>,
}

/// A parameter of the whole cluster.
#[derive(Serialize, JsonSchema)]
pub struct GlobalParameterRow {
    pub name: String,
    /// Any JSON value.
    pub value: Value,
}

impl Row for GlobalParameterRow {
    fn name(&self) -> &str {
        &self.name
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }
}

impl Operation for DescribeGlobalParameters {
    const NAME: &str = "describe_global_parameters";
    const ACCESS: Access = Access::Policymaker;
    type Reply = Vec<GlobalParameterRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let wanted = self.name.as_deref();
        let catalog = broker.catalog();
        let mut rows = Vec::new();
        for (name, value) in global_parameters(&catalog) {
            if selects(wanted, name) {
                rows.push(GlobalParameterRow {
                    name: name.to_owned(),
                    value: parse_value(value),
                });
            }
        }

        if selects(wanted, CLUSTER_ID_NAME) {
            rows.push(GlobalParameterRow {
                name: CLUSTER_ID_NAME.to_owned(),
                value: format!("rabbitmq-cluster-id-{}", catalog.cluster_id()).into(),
            });
        }
        Ok(rows)
    }
}
