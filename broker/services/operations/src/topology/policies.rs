//! Sets and removes policies and operator policies.
//!
//! The command line sends a definition as text, and is always told what the policy does. The HTTP
//! API sends an object, and tells whether the policy is new. So each has operations of its own.

use schemars::{JsonSchema, SchemaGenerator};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use warren_api::{
    Access, Answer, Caller, Details, Effect, Failure, Handlers, Operation, Removal, Reply,
    ReplyShape, Scope, Written, json,
};
use warren_machines::metadata::{self, ApplyTo, Catalog, Change};

use super::{check_depth, known_vhost, parse_document, policy_effect, validation_failed};
use crate::Broker;
use crate::findings::FindingRow;

pub mod listing;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    listing::register(handlers, broker);
    handlers.add::<SetPolicy>(broker);
    handlers.add::<SetOperatorPolicy>(broker);
    handlers.add::<PutPolicy>(broker);
    handlers.add::<PutOperatorPolicy>(broker);
    handlers.add::<ClearPolicy>(broker);
    handlers.add::<ClearOperatorPolicy>(broker);
    handlers.add::<DeletePolicy>(broker);
    handlers.add::<DeleteOperatorPolicy>(broker);
}

/// An object may have one policy of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PolicyKind {
    User,
    /// It applies on top of the user policy, and only administrators may change it.
    Operator,
}

impl PolicyKind {
    fn is_operator(self) -> bool {
        self == Self::Operator
    }
}

/// A policy as the command line gives it.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct PolicyArguments {
    pub vhost: String,
    /// The policy's name.
    pub policy: String,
    /// A regular expression that is looked for in the names of queues and exchanges.
    pub pattern: String,
    /// The text of a JSON object with the policy's keys.
    pub definition: String,
    /// Of the policies that match an object, the one with the highest priority applies.
    #[serde(default)]
    pub priority: i64,
    /// `all`, `queues`, `classic_queues`, `quorum_queues`, `streams` or `exchanges`.
    pub apply_to: String,
}

impl PolicyArguments {
    fn details(&self) -> Details {
        Details::new()
            .with("policy", &self.policy)
            .with("pattern", &self.pattern)
            .with("definition", &self.definition)
            .with("priority", self.priority)
            .with("apply_to", &self.apply_to)
    }

    async fn set(self, broker: &Broker, kind: PolicyKind) -> Result<Vec<FindingRow>, Failure> {
        let definition = match parse_document(&self.definition)? {
            Value::Object(definition) => definition,
            other => {
                let reason = format!("definition must be a dictionary: {other}");
                return Err(validation_failed(&reason));
            }
        };
        let policy = metadata::SetPolicy {
            name: self.policy,
            operator: kind.is_operator(),
            pattern: self.pattern,
            priority: self.priority,
            definition,
            apply_to: parse_apply_to(&self.apply_to)?,
            vhost: known_vhost(broker, &self.vhost)?,
        };
        submit_and_explain(broker, policy).await
    }
}

/// Sets a policy, and tells what it does.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct SetPolicy {
    #[serde(flatten)]
    pub arguments: PolicyArguments,
}

impl Operation for SetPolicy {
    const NAME: &str = "set_policy";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<FindingRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.arguments.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Changes(self.arguments.details())
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        self.arguments.set(broker, PolicyKind::User).await
    }
}

/// Sets an operator policy, and tells what it does.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct SetOperatorPolicy {
    #[serde(flatten)]
    pub arguments: PolicyArguments,
}

impl Operation for SetOperatorPolicy {
    const NAME: &str = "set_operator_policy";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<FindingRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.arguments.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Changes(self.arguments.details())
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        self.arguments.set(broker, PolicyKind::Operator).await
    }
}

/// A policy as a client of the HTTP API gives it.
#[derive(Deserialize, JsonSchema)]
pub struct PolicyRequest {
    pub vhost: String,
    /// The policy's name.
    pub policy: String,
    /// A regular expression that is looked for in the names of queues and exchanges.
    pub pattern: String,
    /// The policy's keys, such as `max-length`, with their values.
    pub definition: Map<String, Value>,
    /// `all`, `queues`, `classic_queues`, `quorum_queues`, `streams` or `exchanges`. The default is
    /// `all`.
    #[serde(default, rename = "apply-to")]
    pub apply_to: String,
    /// Of the policies that match an object, the one with the highest priority applies.
    #[serde(default)]
    pub priority: i64,
    /// Asks for findings that say what the policy does. Otherwise the response has no body, as in
    /// RabbitMQ.
    #[serde(default)]
    pub explain: bool,
}

/// The reply to a [`PolicyRequest`].
pub enum PolicyWritten {
    Plain(Written),
    Explained(Vec<FindingRow>),
}

impl Reply for PolicyWritten {
    fn shape(_: &mut SchemaGenerator) -> ReplyShape {
        ReplyShape::Written
    }

    fn into_answer(self) -> Answer {
        match self {
            Self::Plain(written) => written.into_answer(),
            Self::Explained(findings) => findings.into_answer(),
        }
    }
}

impl PolicyRequest {
    fn apply_to(&self) -> &str {
        if self.apply_to.is_empty() {
            "all"
        } else {
            &self.apply_to
        }
    }

    fn details(&self) -> Details {
        Details::new()
            .with("policy", &self.policy)
            .with("pattern", &self.pattern)
            .with("definition", json::write(&self.definition))
            .with("priority", self.priority)
            .with("apply_to", self.apply_to())
    }

    async fn put(self, broker: &Broker, kind: PolicyKind) -> Result<PolicyWritten, Failure> {
        check_depth(&self.definition)?;
        let has_existed = exists(
            &broker.catalog(),
            &self.vhost,
            &self.policy,
            kind.is_operator(),
        );
        let policy = metadata::SetPolicy {
            apply_to: parse_apply_to(self.apply_to())?,
            vhost: known_vhost(broker, &self.vhost)?,
            name: self.policy,
            operator: kind.is_operator(),
            pattern: self.pattern,
            priority: self.priority,
            definition: self.definition,
        };

        if self.explain {
            let findings = submit_and_explain(broker, policy).await?;
            return Ok(PolicyWritten::Explained(findings));
        }
        submit(broker, policy).await?;
        Ok(PolicyWritten::Plain(Written::over(has_existed)))
    }
}

/// Sets a policy: settings for all queues and exchanges of a virtual host whose names match.
#[derive(Deserialize, JsonSchema)]
pub struct PutPolicy {
    #[serde(flatten)]
    pub request: PolicyRequest,
}

impl Operation for PutPolicy {
    const NAME: &str = "put_policy";
    const ACCESS: Access = Access::Policymaker;
    type Reply = PolicyWritten;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.request.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Changes(self.request.details())
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<PolicyWritten, Failure> {
        self.request.put(broker, PolicyKind::User).await
    }
}

/// Sets an operator policy, which applies on top of other policies and wins where it is stricter.
#[derive(Deserialize, JsonSchema)]
pub struct PutOperatorPolicy {
    #[serde(flatten)]
    pub request: PolicyRequest,
}

impl Operation for PutOperatorPolicy {
    const NAME: &str = "put_operator_policy";
    const ACCESS: Access = Access::Administrator;
    type Reply = PolicyWritten;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.request.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Changes(self.request.details())
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<PolicyWritten, Failure> {
        self.request.put(broker, PolicyKind::Operator).await
    }
}

fn parse_apply_to(name: &str) -> Result<ApplyTo, Failure> {
    ApplyTo::from_name(name).ok_or_else(|| validation_failed(&ApplyTo::unknown_value_error(name)))
}

fn exists(catalog: &Catalog, vhost: &str, name: &str, is_operator: bool) -> bool {
    let mut policies = catalog.policies(vhost, is_operator);
    policies.any(|policy| policy.submitted.name == name)
}

/// Sets the policy, if it is valid and there is room for it.
async fn submit(broker: &Broker, policy: metadata::SetPolicy) -> Result<(), Failure> {
    policy
        .validate()
        .map_err(|refusal| Failure::refused(refusal.to_string()))?;
    check_room_for(broker, &policy)?;
    broker.submit(Change::SetPolicy(policy)).await
}

/// Sets the policy, and returns the findings that say what it does.
async fn submit_and_explain(
    broker: &Broker,
    policy: metadata::SetPolicy,
) -> Result<Vec<FindingRow>, Failure> {
    let before = Catalog::clone(&broker.catalog());
    submit(broker, policy.clone()).await?;
    let after = Catalog::clone(&broker.catalog());
    Ok(policy_effect::explain(before, after, policy).await)
}

/// Refuses a new policy if its virtual host has used up its share of the memory for declared
/// objects.
fn check_room_for(broker: &Broker, policy: &metadata::SetPolicy) -> Result<(), Failure> {
    let catalog = broker.catalog();
    let bytes_max = broker.info.topology_bytes_max;
    if exists(&catalog, &policy.vhost, &policy.name, policy.operator)
        || catalog.topology_memory(&policy.vhost).has_room(bytes_max)
    {
        return Ok(());
    }
    Err(Failure::invalid(format!(
        "queues, exchanges, bindings and policies take all of limits.client_memory_max \
         ({bytes_max} bytes)"
    )))
}

/// Removes a policy. As in rabbitmqctl, it fails if there is none of this name.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ClearPolicy {
    pub vhost: String,
    pub policy: String,
}

impl Operation for ClearPolicy {
    const NAME: &str = "clear_policy";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("policy", &self.policy))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        clear(broker, &self.vhost, self.policy, PolicyKind::User).await
    }
}

/// Removes an operator policy. As in rabbitmqctl, it fails if there is none of this name.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ClearOperatorPolicy {
    pub vhost: String,
    pub policy: String,
}

impl Operation for ClearOperatorPolicy {
    const NAME: &str = "clear_operator_policy";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("policy", &self.policy))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        clear(broker, &self.vhost, self.policy, PolicyKind::Operator).await
    }
}

/// Deletes a policy.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DeletePolicy {
    pub vhost: String,
    pub policy: String,
}

impl Operation for DeletePolicy {
    const NAME: &str = "delete_policy";
    const ACCESS: Access = Access::Policymaker;
    type Reply = Removal;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("policy", &self.policy))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Removal, Failure> {
        clear_if_present(broker, &self.vhost, self.policy, PolicyKind::User).await
    }
}

/// Deletes an operator policy.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DeleteOperatorPolicy {
    pub vhost: String,
    pub policy: String,
}

impl Operation for DeleteOperatorPolicy {
    const NAME: &str = "delete_operator_policy";
    const ACCESS: Access = Access::Administrator;
    type Reply = Removal;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("policy", &self.policy))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Removal, Failure> {
        clear_if_present(broker, &self.vhost, self.policy, PolicyKind::Operator).await
    }
}

async fn clear(
    broker: &Broker,
    vhost: &str,
    name: String,
    kind: PolicyKind,
) -> Result<(), Failure> {
    let change = Change::ClearPolicy {
        vhost: known_vhost(broker, vhost)?,
        name,
        operator: kind.is_operator(),
    };
    broker.submit(change).await
}

async fn clear_if_present(
    broker: &Broker,
    vhost: &str,
    name: String,
    kind: PolicyKind,
) -> Result<Removal, Failure> {
    if !exists(&broker.catalog(), vhost, &name, kind.is_operator()) {
        return Ok(Removal::Absent);
    }
    clear(broker, vhost, name, kind).await?;
    Ok(Removal::Removed)
}
