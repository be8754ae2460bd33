//! How many connections and queues a virtual host may have.

use std::collections::BTreeMap;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use warren_api::{Access, Caller, Details, Effect, Failure, Handlers, Operation, Row, Scope, json};
use warren_machines::metadata::{Change, Limits, VHOST_LIMIT_NAMES, Vhost};

use super::{known_vhost, no_vhost, parse_document, validation_failed};
use crate::Broker;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListVhostLimits>(broker);
    handlers.add::<DescribeVhostLimits>(broker);
    handlers.add::<SetVhostLimits>(broker);
    handlers.add::<SetVhostLimit>(broker);
    handlers.add::<ClearVhostLimit>(broker);
}

/// The virtual hosts that have limits: all of them, or only the one with this name.
fn limited_vhosts(broker: &Broker, name: Option<&str>) -> Result<Vec<Arc<Vhost>>, Failure> {
    let mut vhosts = match name {
        Some(name) => vec![broker.view.vhost(name).ok_or_else(|| no_vhost(name))?],
        None => broker.catalog().vhosts().cloned().collect(),
    };
    vhosts.retain(|vhost| !vhost.limits.0.is_empty());
    Ok(vhosts)
}

/// Lists the limits of virtual hosts as rabbitmqctl does.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListVhostLimits {
    /// Only those of this virtual host.
    pub vhost: Option<String>,
}

#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct VhostLimitsText {
    pub vhost: String,
    /// A JSON object, as text.
    pub limits: String,
}

impl Row for VhostLimitsText {
    fn name(&self) -> &str {
        &self.vhost
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }
}

impl Operation for ListVhostLimits {
    const NAME: &str = "list_vhost_limits";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<VhostLimitsText>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::one_or_visible(self.vhost.as_deref())
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let vhosts = limited_vhosts(broker, self.vhost.as_deref())?;
        let rows = vhosts.iter().map(|vhost| VhostLimitsText {
            vhost: vhost.name.to_string(),
            limits: json::write(&vhost.limits.0),
        });
        Ok(rows.collect())
    }
}

/// Lists the limits of virtual hosts. One without limits has no row.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeVhostLimits {
    /// Only those of this virtual host.
    pub vhost: Option<String>,
}

#[derive(Serialize, JsonSchema)]
pub struct VhostLimitsRow {
    pub vhost: String,
    /// `max-connections` and `max-queues`, if they are set. A number below 0 is no limit.
    pub value: BTreeMap<String, i64>,
}

impl Row for VhostLimitsRow {
    fn name(&self) -> &str {
        &self.vhost
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }
}

impl Operation for DescribeVhostLimits {
    const NAME: &str = "describe_vhost_limits";
    const ACCESS: Access = Access::ManagementOrGlobalMonitoring;
    type Reply = Vec<VhostLimitsRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::one_or_visible(self.vhost.as_deref())
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let vhosts = limited_vhosts(broker, self.vhost.as_deref())?;
        let rows = vhosts.iter().map(|vhost| VhostLimitsRow {
            vhost: vhost.name.to_string(),
            value: vhost.limits.0.clone(),
        });
        Ok(rows.collect())
    }
}

/// Replaces all limits of a virtual host.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct SetVhostLimits {
    pub vhost: String,
    /// The text of a JSON object such as `{"max-queues": 10}`.
    pub definition: String,
}

impl Operation for SetVhostLimits {
    const NAME: &str = "set_vhost_limits";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::ChangesAccess(Details::new().with("limits", &self.definition))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let vhost = known_vhost(broker, &self.vhost)?;
        let limits = read_limits(&parse_document(&self.definition)?, VHOST_LIMIT_NAMES)?;
        broker
            .submit(Change::SetVhostLimits { vhost, limits })
            .await
    }
}

/// Sets one limit of a virtual host.
#[derive(Deserialize, JsonSchema)]
pub struct SetVhostLimit {
    pub vhost: String,
    /// `max-connections` or `max-queues`.
    pub limit: String,
    /// A number below 0 is no limit.
    pub value: i64,
}

impl Operation for SetVhostLimit {
    const NAME: &str = "set_vhost_limit";
    const ACCESS: Access = Access::Administrator;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with("limit", &self.limit)
            .with("value", self.value);
        Effect::ChangesAccess(details)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        check_limit_name(&self.limit, VHOST_LIMIT_NAMES)?;
        let mut limits = present_limits(broker, &self.vhost)?;
        limits.0.insert(self.limit, self.value);

        let vhost = self.vhost.into();
        broker
            .submit(Change::SetVhostLimits { vhost, limits })
            .await
    }
}

/// Lifts one limit of a virtual host.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ClearVhostLimit {
    pub vhost: String,
    /// `max-connections` or `max-queues`.
    pub limit: String,
}

impl Operation for ClearVhostLimit {
    const NAME: &str = "clear_vhost_limit";
    const ACCESS: Access = Access::Administrator;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::ChangesAccess(Details::new().with("limit", &self.limit))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let mut limits = present_limits(broker, &self.vhost)?;
        limits.0.remove(&self.limit);

        let vhost = self.vhost.into();
        broker
            .submit(Change::SetVhostLimits { vhost, limits })
            .await
    }
}

fn present_limits(broker: &Broker, vhost: &str) -> Result<Limits, Failure> {
    let vhost = broker.view.vhost(vhost).ok_or_else(Failure::not_found)?;
    Ok(vhost.limits.clone())
}

/// Fails unless `limit` is among the `known` names.
pub(crate) fn check_limit_name(limit: &str, known: &[&str]) -> Result<(), Failure> {
    if known.contains(&limit) {
        return Ok(());
    }
    let known = known.join(", ");
    Err(Failure::invalid(format!(
        "{limit} is not a recognised limit; there are {known}"
    )))
}

/// Reads limits from an object such as `{"max-queues": 10}`, or from its JSON text.
pub(crate) fn parse_limits(definition: &Value, known: &[&str]) -> Result<Limits, Failure> {
    match definition {
        Value::String(text) => read_limits(&parse_document(text)?, known),
        document => read_limits(document, known),
    }
}

/// Reads limits from an object such as `{"max-queues": 10}`. All names must be among the `known`.
pub(super) fn read_limits(document: &Value, known: &[&str]) -> Result<Limits, Failure> {
    let Value::Object(fields) = document else {
        return Err(validation_failed("limits must be a dictionary"));
    };

    let mut limits = Limits::default();
    for (name, value) in fields {
        let Some(number) = value.as_i64() else {
            let reason = format!("{name} should be an integer, actually was {value}");
            return Err(validation_failed(&reason));
        };
        limits.0.insert(name.clone(), number);
    }

    limits
        .check_names(known)
        .map_err(|refusal| Failure::refused(refusal.to_string()))?;
    Ok(limits)
}
