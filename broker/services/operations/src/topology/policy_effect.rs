//! What setting a policy has done to the queues and exchanges of its vhost.
//!
//! Only one user policy and one operator policy apply to an object, so a new policy can take all
//! keys of another one away, or have no effect at all. `PolicyEffect::between` finds that out by
//! comparing two catalogs. It reads only the policy's own vhost, so a tenant may see all of the
//! result. Its work grows with the number of objects, so it must not run on the metadata's thread.

use std::collections::BTreeMap;

use warren_machines::metadata::policy::is_ignored_key;
use warren_machines::metadata::{ApplyTo, Catalog, Policy, SetPolicy};

use self::object::{Object, Objects};
use self::ties::Tie;
use crate::findings::FindingRow;

mod findings;
mod object;
#[cfg(test)]
mod tests;
pub mod ties;

/// What one policy does in its vhost, just after it was set.
#[derive(Debug, Default, PartialEq, Eq)]
struct PolicyEffect {
    /// The objects that have the policy.
    applies_to: Objects,
    /// Whether at least one key of the policy is in force in at least one of them.
    is_effective: bool,
    /// What the operator may not have intended, with the objects that it concerns.
    caveats: BTreeMap<Caveat, Objects>,
    /// The policy's keys that Warren accepts but never uses.
    ignored_keys: Vec<String>,
    /// Whether the policy may also apply to MQTT sessions, which the catalog does not list.
    may_apply_to_sessions: bool,
}

/// One thing that an operator should know about a policy. The most serious variant comes first.
///
/// A user policy and an operator policy are each other's *counterpart* if they apply to the same
/// object.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Caveat {
    /// The objects have lost these keys of the policy that this one has displaced.
    Displaces { policy: String, keys: Vec<String> },
    /// The objects have lost these keys of the policy's own earlier version.
    DropsKeys { keys: Vec<String> },
    /// The objects had the policy's earlier version, and do not have this one.
    NoLongerApplies,
    /// The policy matches, but so does this one, which has a higher priority.
    Outranked { policy: String, priority: i64 },
    /// The policy matches, and so does another one with the same priority.
    Tie(Tie),
    /// The pattern matches, but these queues' type does not support these keys.
    Unsupported {
        queue_type: &'static str,
        keys: Vec<String>,
    },
    /// This key is a setting of message groups, which these queues do not have.
    LacksMessageGroups { key: String },
    /// An argument of the objects overrides this key.
    OverriddenByArgument { key: String },
    /// The value of the policy's counterpart is in force for this key.
    OverriddenByCounterpart { policy: String, key: String },
    /// The policy's value is in force for this key, instead of its counterpart's.
    OverridesCounterpart { policy: String, key: String },
}

impl PolicyEffect {
    /// Compares the catalogs from before and after `set` was applied. Returns `None` if `after`
    /// does not have that policy, because somebody else has changed it meanwhile.
    fn between(before: &Catalog, after: &Catalog, set: &SetPolicy) -> Option<Self> {
        let policies: Vec<&Policy> = after
            .policies(&set.vhost, set.operator)
            .map(AsRef::as_ref)
            .collect();
        let policy = *policies.iter().find(|policy| policy.submitted == *set)?;
        let without_keys = with_keys(policy, |_| false);

        let includes_classic_queues = matches!(
            set.apply_to,
            ApplyTo::All | ApplyTo::Queues | ApplyTo::ClassicQueues
        );
        let has_sessions = after.protocol_stores(&set.vhost).next().is_some();
        let keys = set.definition.keys();
        let mut effect = Self {
            ignored_keys: keys.filter(|key| is_ignored_key(key)).cloned().collect(),
            may_apply_to_sessions: includes_classic_queues && has_sessions,
            ..Self::default()
        };

        for object in Object::all(after, &set.vhost) {
            if object.has_policy(set) {
                effect.applies_to.add(object);
                effect.check_keys(object, set, after.format_version());
                if let Some(tie) = Tie::find(object, policy, &policies) {
                    effect.add(Caveat::Tie(tie), object);
                }
            } else if object.is_matched_by(&without_keys) {
                effect.check_why_not_applied(object, policy);
            }
            if let Some(earlier) = object.find_in(before) {
                effect.check_losses(earlier, object, set);
            }
        }
        Some(effect)
    }

    fn add(&mut self, caveat: Caveat, object: Object<'_>) {
        self.caveats.entry(caveat).or_default().add(object);
    }

    /// Records which keys of the policy are in force in an object that has it.
    fn check_keys(&mut self, object: Object<'_>, set: &SetPolicy, format_version: u16) {
        let merged = object.policies().merged_definition();
        let arguments = object.arguments();
        let counterpart = object.policy(!set.operator).map(|policy| &policy.submitted);

        for (key, value) in &set.definition {
            if !object.uses_key(key) {
                continue;
            }
            if object.lacks_message_groups_for(key) {
                self.add(Caveat::LacksMessageGroups { key: key.clone() }, object);
                continue;
            }
            if object.has_overriding_argument(&arguments, key, format_version) {
                self.add(Caveat::OverriddenByArgument { key: key.clone() }, object);
                continue;
            }

            let is_in_force = merged.get(key) == Some(value);
            self.is_effective |= is_in_force;
            if let Some(counterpart) = counterpart
                && let Some(other_value) = counterpart.definition.get(key)
                && other_value != value
            {
                let policy = counterpart.name.clone();
                let key = key.clone();
                if is_in_force {
                    self.add(Caveat::OverridesCounterpart { policy, key }, object);
                } else {
                    self.add(Caveat::OverriddenByCounterpart { policy, key }, object);
                }
            }
        }
    }

    /// Records why an object does not have the policy, although the pattern and `apply-to` fit.
    fn check_why_not_applied(&mut self, object: Object<'_>, policy: &Policy) {
        let set = &policy.submitted;
        if !object.is_matched_by(policy) {
            let is_unsupported =
                |key: &&String| !object.is_matched_by(&with_keys(policy, |other| other == *key));
            let keys = set.definition.keys().filter(is_unsupported);
            let caveat = Caveat::Unsupported {
                queue_type: object.type_name(),
                keys: keys.cloned().collect(),
            };
            self.add(caveat, object);
        } else if let Some(winner) = object.policy(set.operator) {
            let winner = &winner.submitted;
            let caveat = if winner.priority == set.priority {
                Caveat::Tie(Tie::new(winner, set))
            } else {
                Caveat::Outranked {
                    policy: winner.name.clone(),
                    priority: winner.priority,
                }
            };
            self.add(caveat, object);
        }
    }

    /// Records what an object has lost by getting the policy, by getting its new version, or by no
    /// longer having it.
    fn check_losses(&mut self, before: Object<'_>, after: Object<'_>, set: &SetPolicy) {
        let had_policy = before.has_policy(set);
        let has_policy = after.has_policy(set);
        if !had_policy && !has_policy {
            return;
        }
        let Some(former) = before.policy(set.operator) else {
            return;
        };
        if !has_policy {
            self.add(Caveat::NoLongerApplies, after);
        }

        let keys = lost_keys(before, after, &former.submitted);
        if keys.is_empty() {
            return;
        }
        if had_policy {
            self.add(Caveat::DropsKeys { keys }, after);
        } else {
            let policy = former.submitted.name.clone();
            self.add(Caveat::Displaces { policy, keys }, after);
        }
    }
}

/// The keys of an object's `former` policy that its present one lacks. A key is not lost if its
/// value stays in force, such as by an argument.
fn lost_keys(before: Object<'_>, after: Object<'_>, former: &SetPolicy) -> Vec<String> {
    let present = after.policy(former.operator);
    let is_kept = |key| present.is_some_and(|policy| policy.submitted.definition.contains_key(key));
    let mut keys: Vec<String> = former
        .definition
        .keys()
        .filter(|key| after.uses_key(key) && !is_kept(*key))
        .cloned()
        .collect();
    if !keys.is_empty() {
        let values_before = before.values_in_force();
        let values_after = after.values_in_force();
        keys.retain(|key| values_before.get(key) != values_after.get(key));
    }
    keys
}

/// A copy of `policy` with only the keys that `keeps` accepts.
fn with_keys(policy: &Policy, keeps: impl Fn(&str) -> bool) -> Policy {
    let mut copy = policy.clone();
    copy.submitted.definition.retain(|key, _| keeps(key));
    copy
}

/// The findings that say what `set` has done, given the catalogs from before and after it.
pub(super) async fn explain(before: Catalog, after: Catalog, set: SetPolicy) -> Vec<FindingRow> {
    let comparing = tokio::task::spawn_blocking(move || {
        let effect = PolicyEffect::between(&before, &after, &set)?;
        Some(effect.findings(&set))
    });

    // The policy is set, so the request must not fail any more.
    match comparing.await {
        Ok(Some(findings)) => findings,
        Ok(None) | Err(_) => vec![findings::warning(
            "The policy was set, but its effect is unknown".to_owned(),
            "Somebody may have changed it at the same time",
        )],
    }
}
