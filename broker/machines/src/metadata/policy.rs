//! Policies: settings for all queues and exchanges of a vhost whose names match, changeable at
//! runtime.
//!
//! ```text
//!   arguments of the queue ──┐
//!   its policy ──────────────┼─ merge ─▶ its effective settings
//!   its operator policy ─────┘
//! ```
//!
//! At most one user policy and one operator policy apply: the matching one with the highest
//! priority, with ties going to the first name. A policy with a key that a queue's type does not
//! support is ignored entirely for that queue.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use warren_model::mqtt::SESSION_QUEUE_PREFIX;
use warren_model::name::{ExchangeName, VhostName};
use warren_model::pattern::{Pattern, RequiredPrefix};
use warren_model::types::Table;
use warren_proto::version;

pub use super::arguments::keys::PolicyDefinition;
use super::arguments::keys::{operator_merge, policy_rule};
use super::arguments::{Arguments, Kind};
use super::refusal::Refusal;

mod checks;

pub use self::checks::{InvalidDefinition, check_definition, is_ignored_key, is_operator_key};

/// The kinds of objects that a policy applies to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ApplyTo {
    /// Queues of all types, and exchanges.
    #[default]
    All,
    /// Queues of all types, including streams.
    Queues,
    /// Only classic queues.
    ClassicQueues,
    /// Only quorum queues.
    QuorumQueues,
    /// Only streams.
    Streams,
    /// Only exchanges.
    Exchanges,
}

impl ApplyTo {
    const ALL: [Self; 6] = [
        Self::All,
        Self::Queues,
        Self::ClassicQueues,
        Self::QuorumQueues,
        Self::Streams,
        Self::Exchanges,
    ];

    /// The value of `apply-to` in the HTTP API and in definition files.
    pub fn name(self) -> &'static str {
        match self {
            Self::All => "all",
            Self::Queues => "queues",
            Self::ClassicQueues => "classic_queues",
            Self::QuorumQueues => "quorum_queues",
            Self::Streams => "streams",
            Self::Exchanges => "exchanges",
        }
    }

    /// Parses a value of `apply-to`; `None` if it is unknown.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|apply_to| apply_to.name() == name)
    }

    /// The error text for an unknown `apply-to` value. RabbitMQ's text has the double space too.
    pub fn unknown_value_error(name: &str) -> String {
        format!(
            "apply-to '{name}' unrecognised; should be one of: 'queues', 'classic_queues',  \
             'quorum_queues', 'streams', 'exchanges', or 'all'"
        )
    }

    fn includes_queue(self, kind: Kind) -> bool {
        match self {
            Self::All | Self::Queues => true,
            Self::ClassicQueues => kind == Kind::Classic,
            Self::QuorumQueues => kind == Kind::Quorum,
            Self::Streams => kind == Kind::Stream,
            Self::Exchanges => false,
        }
    }

    fn includes_exchanges(self) -> bool {
        matches!(self, Self::All | Self::Exchanges)
    }
}

/// A policy as it was submitted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetPolicy {
    /// The vhost to whose queues and exchanges the policy applies.
    pub vhost: VhostName,
    /// The policy's name, which is unique within its vhost and namespace.
    pub name: String,
    /// Whether it is an operator policy. Those have their own namespace.
    pub operator: bool,
    /// An unanchored regular expression for the names of the queues and exchanges.
    pub pattern: String,
    /// The kinds of objects that the policy applies to.
    pub apply_to: ApplyTo,
    /// Of several matching policies, the one with the highest priority applies.
    pub priority: i64,
    /// The settings that the policy gives.
    pub definition: PolicyDefinition,
}

impl SetPolicy {
    /// Validates the policy. Called before a change is proposed.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::InvalidPolicy`] if the name is empty, or the pattern or the definition is
    /// invalid.
    pub fn validate(&self) -> Result<(), Refusal> {
        let invalid = |reason: String| Err(Refusal::InvalidPolicy(reason));
        if self.name.is_empty() {
            return invalid("a policy needs a name".to_owned());
        }
        if let Err(error) = Pattern::new(&self.pattern) {
            return invalid(format!(
                "pattern should be regular expression but is invalid: {error}"
            ));
        }
        check_definition(&self.definition, self.operator)
            .or_else(|error| invalid(error.to_string()))
    }
}

/// Identifies a policy within its vhost. User policies sort first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PolicyKey {
    pub(super) is_operator: bool,
    pub(super) name: String,
}

/// A policy with its compiled pattern.
#[derive(Clone)]
pub struct Policy {
    /// The policy as it was submitted.
    pub submitted: SetPolicy,
    /// The compiled pattern; `None` if the pattern is invalid. Then the policy matches nothing.
    compiled_pattern: Option<Pattern>,
    /// How the names begin that the pattern can match.
    pub(super) required_prefix: RequiredPrefix,
}

impl Policy {
    /// Compiles the policy's pattern. Accepts an invalid one, so that a log written by another
    /// build always applies; [`SetPolicy::validate`] reports it.
    pub(super) fn new(submitted: SetPolicy) -> Self {
        let compiled_pattern = Pattern::new(&submitted.pattern).ok();
        let required_prefix = RequiredPrefix::of_expression(&submitted.pattern);
        Self {
            submitted,
            compiled_pattern,
            required_prefix,
        }
    }

    pub(super) fn key(&self) -> PolicyKey {
        PolicyKey {
            is_operator: self.submitted.operator,
            name: self.submitted.name.clone(),
        }
    }

    fn matches(&self, name: &str) -> bool {
        self.compiled_pattern
            .as_ref()
            .is_some_and(|pattern| pattern.matches(name))
    }

    /// The number of regular expression matcher steps that matching the pattern against `name`
    /// takes, rounded up; `None` if that is more than `max`.
    pub(super) fn matching_steps(&self, name: &str, max: usize) -> Option<usize> {
        let Some(pattern) = &self.compiled_pattern else {
            return Some(1);
        };
        pattern
            .match_within_budget(name, max)
            .map(|result| result.cost_in_steps)
    }

    /// Whether the policy can apply to a queue of this type and name. It cannot if the type does
    /// not support one of its keys.
    pub fn matches_queue(&self, kind: Kind, name: &str) -> bool {
        let is_supported =
            |key: &String| policy_rule(key).is_none_or(|rule| rule.kinds.contains(&kind));
        !self.required_prefix.rules_out(name)
            && self.submitted.apply_to.includes_queue(kind)
            && self.submitted.definition.keys().all(is_supported)
            && self.matches(name)
    }

    /// Whether the policy may apply to a queue that a protocol's store emulates.
    pub(super) fn may_match_in_stores(&self) -> bool {
        self.submitted.apply_to.includes_queue(Kind::Classic)
            && !self
                .required_prefix
                .rules_out_names_beginning_with(SESSION_QUEUE_PREFIX)
    }

    /// Whether the policy can apply to an exchange of this name.
    pub fn matches_exchange(&self, name: &str) -> bool {
        !self.required_prefix.rules_out(name)
            && self.submitted.apply_to.includes_exchanges()
            && self.matches(name)
    }
}

impl fmt::Debug for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.submitted.fmt(f)
    }
}

/// A vhost's policies for classic queues. The hidden queue that keeps a protocol's state (a store)
/// gets them in [`Arguments::policies`], and applies them to its sessions.
#[derive(Clone, Debug, Default)]
pub struct ClassicQueuePolicies(Vec<Arc<Policy>>);

impl ClassicQueuePolicies {
    /// Encodes as JSON those of a vhost's policies that a store needs. The result is empty if there
    /// are none. `version` is the cluster's format version.
    pub(super) fn encode<'a>(all: impl Iterator<Item = &'a Arc<Policy>>, version: u16) -> Box<str> {
        let is_needed = |policy: &&Arc<Policy>| {
            if version >= version::MANY_POLICIES {
                policy.may_match_in_stores()
            } else {
                policy.submitted.apply_to.includes_queue(Kind::Classic)
            }
        };
        let sets: Vec<&SetPolicy> = all
            .filter(is_needed)
            .map(|policy| &policy.submitted)
            .collect();
        if sets.is_empty() {
            Box::default()
        } else {
            serde_json::json!(sets).to_string().into()
        }
    }

    /// Decodes the policies that a store has in its settings. An empty or invalid text gives no
    /// policies.
    pub fn decode(encoded: &str) -> Self {
        let sets: Vec<SetPolicy> = serde_json::from_str(encoded).unwrap_or_default();
        Self(
            sets.into_iter()
                .map(|set| Arc::new(Policy::new(set)))
                .collect(),
        )
    }

    /// The number of policies.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// The settings that these policies would give a classic queue with this name and no arguments.
    pub fn settings_for_queue(&self, name: &str) -> Arguments {
        let policies = EffectivePolicies::for_queue(self.0.iter(), Kind::Classic, name);
        policies.queue_settings(Kind::Classic, &Table::new(), version::OLDEST_SUPPORTED)
    }
}

/// The policies that apply to one queue or exchange.
#[derive(Clone, Debug, Default)]
pub struct EffectivePolicies {
    /// The matching user policy with the highest priority.
    pub user: Option<Arc<Policy>>,
    /// The matching operator policy with the highest priority.
    pub operator: Option<Arc<Policy>>,
}

impl EffectivePolicies {
    /// Selects the policies that apply to a queue. `policies` are the vhost's, sorted by name.
    pub(super) fn for_queue<'a>(
        policies: impl Iterator<Item = &'a Arc<Policy>>,
        kind: Kind,
        name: &str,
    ) -> Self {
        Self::select_highest_priority(policies, |policy| policy.matches_queue(kind, name))
    }

    /// Selects the policies that apply to an exchange. `policies` are the vhost's, sorted by name.
    pub(super) fn for_exchange<'a>(
        policies: impl Iterator<Item = &'a Arc<Policy>>,
        name: &str,
    ) -> Self {
        Self::select_highest_priority(policies, |policy| policy.matches_exchange(name))
    }

    /// Selects the user policy and the operator policy with the highest priority among those that
    /// `matches` accepts.
    fn select_highest_priority<'a>(
        policies: impl Iterator<Item = &'a Arc<Policy>>,
        matches: impl Fn(&Policy) -> bool,
    ) -> Self {
        let mut selected = Self::default();
        for policy in policies {
            let best = if policy.submitted.operator {
                &mut selected.operator
            } else {
                &mut selected.user
            };
            // At equal priority the first policy wins. Matching the pattern is the most expensive
            // test, so it comes last.
            let outranks_best = best
                .as_ref()
                .is_none_or(|best| best.submitted.priority < policy.submitted.priority);
            if outranks_best && matches(policy) {
                *best = Some(Arc::clone(policy));
            }
        }
        selected
    }

    /// Whether neither a user policy nor an operator policy applies.
    pub fn is_empty(&self) -> bool {
        self.user.is_none() && self.operator.is_none()
    }

    /// The merged definition of the user policy and the operator policy. For limits the stricter
    /// value wins, for other keys the operator's.
    pub fn merged_definition(&self) -> PolicyDefinition {
        let mut definition = match &self.user {
            Some(policy) => policy.submitted.definition.clone(),
            None => PolicyDefinition::new(),
        };
        let Some(operator_policy) = &self.operator else {
            return definition;
        };

        for (key, operator_value) in &operator_policy.submitted.definition {
            let merged = if let Some(merge) = operator_merge(key)
                && let Some(user_number) = definition.get(key).and_then(Value::as_i64)
                && let Some(operator_number) = operator_value.as_i64()
            {
                Value::from(merge(user_number, operator_number))
            } else {
                operator_value.clone()
            };
            definition.insert(key.clone(), merged);
        }
        definition
    }

    /// The effective settings of a queue with these arguments, in a cluster that uses the format
    /// `version`.
    pub fn queue_settings(&self, kind: Kind, arguments: &Table, version: u16) -> Arguments {
        Arguments::merged_with_policies(kind, arguments, &self.merged_definition(), version)
    }

    /// The alternate exchange that the policies set. An exchange's own argument takes precedence.
    pub(super) fn alternate_exchange(&self) -> Option<ExchangeName> {
        let definition = self.merged_definition();
        definition
            .get("alternate-exchange")?
            .as_str()
            .map(ExchangeName::from)
    }

    /// Whether `self` and `other` have the very same policies, compared by address. A policy that
    /// was set again counts as a different one, even with the same contents.
    pub fn ptr_eq(&self, other: &Self) -> bool {
        let address = |policy: &Option<Arc<Policy>>| policy.as_ref().map(Arc::as_ptr);
        address(&self.user) == address(&other.user)
            && address(&self.operator) == address(&other.operator)
    }
}

#[cfg(test)]
mod tests;
