//! Lists policies and operator policies.

use std::cmp::Reverse;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use warren_api::{
    Access, Caller, Columns, Effect, Failure, Handlers, Hint, Listing, Operation, Row, RowSource,
    Scope, json,
};
use warren_machines::metadata::Policy;

use super::PolicyKind;
use crate::Broker;
use crate::topology::{known_vhost, listed_vhosts};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListPolicies>(broker);
    handlers.add::<ListOperatorPolicies>(broker);
    handlers.add::<ListPoliciesThatMatch>(broker);
    handlers.add::<DescribePolicies>(broker);
    handlers.add::<DescribeOperatorPolicies>(broker);
}

/// A policy as rabbitmqctl shows it.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ListedPolicy {
    pub vhost: String,
    pub name: String,
    pub pattern: String,
    #[serde(rename = "apply-to")]
    pub apply_to: String,
    /// A JSON object, as text.
    pub definition: String,
    pub priority: i64,
}

impl ListedPolicy {
    fn of(policy: &Policy) -> Self {
        let policy = &policy.submitted;
        Self {
            vhost: policy.vhost.to_string(),
            name: policy.name.clone(),
            pattern: policy.pattern.clone(),
            apply_to: policy.apply_to.name().to_owned(),
            definition: json::write(&policy.definition),
            priority: policy.priority,
        }
    }
}

impl Row for ListedPolicy {
    fn name(&self) -> &str {
        &self.name
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }
}

/// The policies of a virtual host, lowest priority first.
fn by_priority(
    broker: &Broker,
    vhost: &str,
    kind: PolicyKind,
) -> Result<Vec<ListedPolicy>, Failure> {
    known_vhost(broker, vhost)?;
    let catalog = broker.catalog();
    let policies = catalog.policies(vhost, kind.is_operator());
    let mut rows = Vec::from_iter(policies.map(|policy| ListedPolicy::of(policy)));
    rows.sort_by_key(|row| row.priority);
    Ok(rows)
}

/// Lists the policies of a virtual host as rabbitmqctl does.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListPolicies {
    pub vhost: String,
}

impl Operation for ListPolicies {
    const NAME: &str = "list_policies";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<ListedPolicy>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        by_priority(broker, &self.vhost, PolicyKind::User)
    }
}

/// Lists the operator policies of a virtual host as rabbitmqctl does.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListOperatorPolicies {
    pub vhost: String,
}

impl Operation for ListOperatorPolicies {
    const NAME: &str = "list_operator_policies";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<ListedPolicy>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        by_priority(broker, &self.vhost, PolicyKind::Operator)
    }
}

/// Lists the policies that match a queue or an exchange. Only the first one applies.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListPoliciesThatMatch {
    pub vhost: String,
    /// The name of the queue or the exchange.
    pub name: String,
    #[serde(default)]
    pub object_type: PolicyObjectType,
}

/// What a policy can apply to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum PolicyObjectType {
    #[default]
    Queue,
    Exchange,
}

impl Operation for ListPoliciesThatMatch {
    const NAME: &str = "list_policies_that_match";
    const ACCESS: Access = Access::ClusterSecret;
    const WAITS_FOR_METADATA: bool = false;
    type Reply = Vec<ListedPolicy>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let Self { vhost, name, .. } = &self;
        let catalog = broker.catalog();
        let mut policies = Vec::from_iter(catalog.policies(vhost, false));

        match self.object_type {
            PolicyObjectType::Queue => {
                let Some(queue) = catalog.queue(vhost, name) else {
                    let text = format!("queue '{name}' in vhost '{vhost}' does not exist");
                    return Err(Failure::invalid(text).with_hint(Hint::OtherVhost));
                };
                policies.retain(|policy| policy.matches_queue(queue.kind, name));
            }
            PolicyObjectType::Exchange => {
                if catalog.exchange(vhost, name).is_none() {
                    let text = format!("no exchange '{name}' in vhost '{vhost}'");
                    return Err(Failure::invalid(text));
                }
                policies.retain(|policy| policy.matches_exchange(name));
            }
        }

        policies.sort_by_key(|policy| Reverse(policy.submitted.priority));
        let rows = policies.into_iter().map(|policy| ListedPolicy::of(policy));
        Ok(rows.collect())
    }
}

/// A policy or an operator policy.
#[derive(Serialize, JsonSchema)]
pub struct PolicyRow {
    pub vhost: String,
    pub name: String,
    #[serde(flatten)]
    pub rule: PolicyRule,
}

/// Which objects a policy applies to, and what it sets there.
#[derive(Serialize, JsonSchema)]
pub struct PolicyRule {
    /// A regular expression that is looked for in the names of queues and exchanges.
    pub pattern: String,
    /// `all`, `queues`, `classic_queues`, `quorum_queues`, `streams` or `exchanges`.
    #[serde(rename = "apply-to")]
    pub apply_to: &'static str,
    /// The policy's keys, such as `max-length`, with their values.
    pub definition: Map<String, Value>,
    /// Of the policies that match an object, the one with the highest priority applies.
    pub priority: i64,
}

impl PolicyRule {
    pub(crate) fn of(policy: &Policy) -> Self {
        let policy = &policy.submitted;
        Self {
            pattern: policy.pattern.clone(),
            apply_to: policy.apply_to.name(),
            definition: policy.definition.clone(),
            priority: policy.priority,
        }
    }
}

/// The rows of the HTTP API's lists of policies. Any user may ask for them without a permit, so
/// they are built one at a time.
pub struct Policies(Vec<Arc<Policy>>);

impl RowSource for Policies {
    type Row<'a> = PolicyRow;

    fn row_count(&self) -> usize {
        self.0.len()
    }

    fn name(&self, index: usize) -> &str {
        &self.0[index].submitted.name
    }

    fn scope(&self, index: usize) -> Scope<'_> {
        Scope::Vhost(&self.0[index].submitted.vhost)
    }

    fn row(&self, index: usize, _: &Columns) -> PolicyRow {
        let policy = &self.0[index];
        PolicyRow {
            vhost: policy.submitted.vhost.to_string(),
            name: policy.submitted.name.clone(),
            rule: PolicyRule::of(policy),
        }
    }
}

/// Selects policies by their virtual host and their name.
#[derive(Deserialize, JsonSchema)]
pub struct PolicySelection {
    /// Only those of this virtual host.
    pub vhost: Option<String>,
    /// Only the one with this name.
    pub policy: Option<String>,
}

impl PolicySelection {
    fn list(&self, broker: &Broker, caller: &Caller, kind: PolicyKind) -> Listing<Policies> {
        let catalog = broker.catalog();
        let mut policies = Vec::new();
        for vhost in listed_vhosts(&catalog, caller, self.vhost.as_deref()) {
            policies.extend(catalog.policies(&vhost.name, kind.is_operator()).cloned());
        }
        if let Some(name) = &self.policy {
            policies.retain(|policy| policy.submitted.name == *name);
        }
        Listing::new(Policies(policies))
    }
}

/// Lists policies.
#[derive(Deserialize, JsonSchema)]
pub struct DescribePolicies {
    #[serde(flatten)]
    pub selection: PolicySelection,
}

impl Operation for DescribePolicies {
    const NAME: &str = "describe_policies";
    const ACCESS: Access = Access::Management;
    type Reply = Listing<Policies>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::one_or_visible(self.selection.vhost.as_deref())
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Self::Reply, Failure> {
        Ok(self.selection.list(broker, caller, PolicyKind::User))
    }
}

/// Lists operator policies.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeOperatorPolicies {
    #[serde(flatten)]
    pub selection: PolicySelection,
}

impl Operation for DescribeOperatorPolicies {
    const NAME: &str = "describe_operator_policies";
    const ACCESS: Access = Access::Management;
    type Reply = Listing<Policies>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::one_or_visible(self.selection.vhost.as_deref())
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Self::Reply, Failure> {
        Ok(self.selection.list(broker, caller, PolicyKind::Operator))
    }
}
