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
use serde_json::{Map, Value};
use warren_model::name::{ExchangeName, VhostName};
use warren_model::pattern::Pattern;
use warren_model::types::Table;
use warren_proto::version;

use super::arguments::keys::{operator_merge, policy_rule};
use super::arguments::{Arguments, Kind};
use super::refusal::Refusal;

pub(super) mod checks;

pub use self::checks::{check_definition, is_operator_key, is_without_effect};

/// The keys and values of a policy, as a JSON object.
pub type Definition = Map<String, Value>;

/// The kinds of objects that a policy applies to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ApplyTo {
    #[default]
    All,
    Queues,
    ClassicQueues,
    QuorumQueues,
    Streams,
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

    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|apply_to| apply_to.name() == name)
    }

    /// The error text for an unknown `apply-to` value. RabbitMQ's text has the double space too.
    pub fn unrecognised(name: &str) -> String {
        format!(
            "apply-to '{name}' unrecognised; should be one of: 'queues', 'classic_queues',  \
             'quorum_queues', 'streams', 'exchanges', or 'all'"
        )
    }

    fn takes_queue(self, kind: Kind) -> bool {
        match self {
            Self::All | Self::Queues => true,
            Self::ClassicQueues => kind == Kind::Classic,
            Self::QuorumQueues => kind == Kind::Quorum,
            Self::Streams => kind == Kind::Stream,
            Self::Exchanges => false,
        }
    }

    fn takes_exchange(self) -> bool {
        matches!(self, Self::All | Self::Exchanges)
    }
}

/// A policy as it was submitted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetPolicy {
    pub vhost: VhostName,
    pub name: String,
    /// Whether it is an operator policy. Those have their own namespace.
    pub operator: bool,
    /// An unanchored regular expression for names.
    pub pattern: String,
    pub apply_to: ApplyTo,
    pub priority: i64,
    pub definition: Definition,
}

impl SetPolicy {
    /// Validates the policy. Called before a change is proposed.
    pub fn check(&self) -> Result<(), Refusal> {
        let invalid = |reason: String| Err(Refusal::InvalidPolicy(reason));
        if self.name.is_empty() {
            return invalid("a policy needs a name".to_owned());
        }
        if let Err(error) = Pattern::new(&self.pattern) {
            return invalid(format!(
                "pattern should be regular expression but is invalid: {error}"
            ));
        }
        check_definition(&self.definition, self.operator).or_else(invalid)
    }
}

/// A policy with its compiled pattern.
#[derive(Clone)]
pub struct Policy {
    pub set: SetPolicy,
    /// The compiled pattern; `None` if the pattern is invalid. Then the policy matches nothing.
    compiled: Option<Pattern>,
}

impl Policy {
    /// Compiles the policy's pattern. Accepts an invalid one, so that a log written by another
    /// build always applies; [`SetPolicy::check`] reports it.
    pub(super) fn new(set: SetPolicy) -> Self {
        let compiled = Pattern::new(&set.pattern).ok();
        Self { set, compiled }
    }

    fn matches(&self, name: &str) -> bool {
        self.compiled
            .as_ref()
            .is_some_and(|pattern| pattern.matches(name))
    }

    /// The steps that matching `name` takes, rounded up; `None` if they are more than `max`.
    pub(super) fn steps(&self, name: &str, max: usize) -> Option<usize> {
        let Some(pattern) = &self.compiled else {
            return Some(1);
        };
        pattern.try_match(name, max).map(|(_, steps)| steps)
    }

    pub fn matches_queue(&self, kind: Kind, name: &str) -> bool {
        let is_supported =
            |key: &String| policy_rule(key).is_none_or(|rule| rule.kinds.contains(&kind));
        self.set.apply_to.takes_queue(kind)
            && self.set.definition.keys().all(is_supported)
            && self.matches(name)
    }

    pub fn matches_exchange(&self, name: &str) -> bool {
        self.set.apply_to.takes_exchange() && self.matches(name)
    }
}

impl fmt::Debug for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.set.fmt(f)
    }
}

/// A vhost's policies for classic queues, as a protocol's store gets them in
/// [`Arguments::policies`].
#[derive(Clone, Debug, Default)]
pub struct Policies(Vec<Arc<Policy>>);

impl Policies {
    /// Empty if none of the vhost's policies is for classic queues.
    pub(super) fn encode<'a>(all: impl Iterator<Item = &'a Arc<Policy>>) -> Box<str> {
        let sets = Vec::from_iter(
            all.map(|policy| &policy.set)
                .filter(|set| set.apply_to.takes_queue(Kind::Classic)),
        );
        if sets.is_empty() {
            Box::default()
        } else {
            serde_json::json!(sets).to_string().into()
        }
    }

    pub fn decode(encoded: &str) -> Self {
        let sets: Vec<SetPolicy> = serde_json::from_str(encoded).unwrap_or_default();
        Self(
            sets.into_iter()
                .map(|set| Arc::new(Policy::new(set)))
                .collect(),
        )
    }

    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// The settings that they would give a classic queue with this name.
    pub fn settings(&self, name: &str) -> Arguments {
        EffectivePolicies::for_queue(self.0.iter(), Kind::Classic, name).settings(
            Kind::Classic,
            &Table::new(),
            version::FIRST,
        )
    }
}

/// The policies that apply to one queue or exchange.
#[derive(Clone, Debug, Default)]
pub struct EffectivePolicies {
    pub user: Option<Arc<Policy>>,
    pub operator: Option<Arc<Policy>>,
}

impl EffectivePolicies {
    /// Selects the policies that apply to a queue. `policies` are the vhost's, sorted by name.
    pub(super) fn for_queue<'a>(
        policies: impl Iterator<Item = &'a Arc<Policy>>,
        kind: Kind,
        name: &str,
    ) -> Self {
        Self::of(policies, |policy| policy.matches_queue(kind, name))
    }

    /// Selects the policies that apply to an exchange. `policies` are the vhost's, sorted by name.
    pub(super) fn for_exchange<'a>(
        policies: impl Iterator<Item = &'a Arc<Policy>>,
        name: &str,
    ) -> Self {
        Self::of(policies, |policy| policy.matches_exchange(name))
    }

    fn of<'a>(
        policies: impl Iterator<Item = &'a Arc<Policy>>,
        matches: impl Fn(&Policy) -> bool,
    ) -> Self {
        let mut applied = Self::default();
        for policy in policies {
            let best = if policy.set.operator {
                &mut applied.operator
            } else {
                &mut applied.user
            };
            // At equal priority the first policy wins. Matching the pattern is the most expensive
            // test, so it comes last.
            if best
                .as_ref()
                .is_none_or(|best| best.set.priority < policy.set.priority)
                && matches(policy)
            {
                *best = Some(Arc::clone(policy));
            }
        }
        applied
    }

    pub fn is_none(&self) -> bool {
        self.user.is_none() && self.operator.is_none()
    }

    /// The merged definition of the user policy and the operator policy. For limits the stricter
    /// value wins, for other keys the operator's.
    pub fn definition(&self) -> Definition {
        let of = |policy: &Option<Arc<Policy>>| {
            policy.as_ref().map(|policy| policy.set.definition.clone())
        };
        let mut definition = of(&self.user).unwrap_or_default();
        for (key, value) in of(&self.operator).unwrap_or_default() {
            let user = definition.get(&key).and_then(Value::as_i64);
            let merged = match (operator_merge(&key), user, value.as_i64()) {
                (Some(merge), Some(user), Some(operator)) => Value::from(merge(user, operator)),
                _ => value,
            };
            definition.insert(key, merged);
        }
        definition
    }

    /// The effective settings of a queue with these arguments, in a cluster that uses the format
    /// `version`.
    pub fn settings(&self, kind: Kind, arguments: &Table, version: u16) -> Arguments {
        Arguments::merged(kind, arguments, &self.definition(), version)
    }

    /// The alternate exchange that the policies set. An exchange's own argument takes precedence.
    pub(super) fn alternate_exchange(&self) -> Option<ExchangeName> {
        let definition = self.definition();
        definition
            .get("alternate-exchange")?
            .as_str()
            .map(ExchangeName::from)
    }

    /// Compares the policies by pointer.
    pub fn is_same(&self, other: &Self) -> bool {
        let same = |one: &Option<Arc<Policy>>, other: &Option<Arc<Policy>>| match (one, other) {
            (Some(one), Some(other)) => Arc::ptr_eq(one, other),
            (None, None) => true,
            _ => false,
        };
        same(&self.user, &other.user) && same(&self.operator, &other.operator)
    }
}

#[cfg(test)]
mod tests;
