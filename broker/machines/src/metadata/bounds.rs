//! Bounds what a tenant can put into the metadata: the size of a change, the number of policies and
//! parameters, and the work of matching policies.
//!
//! Sizes are checked before a change is proposed. The numbers of objects and the matching work are
//! checked by the state machine. That work is counted in steps of the regular expression matcher
//! instead of in time, so that all nodes reach the same result.

use std::sync::Arc;

use warren_model::types::short_str::LEN_MAX;
use warren_proto::version;

use super::catalog::{Catalog, VhostContents};
use super::change::Change;
use super::parameter::Parameter;
use super::policy::Policy;
use super::refusal::Refusal;

/// The limit for a policy's pattern, for its definition as JSON, for a description and for a list
/// of tags, in bytes.
const TEXT_BYTES_MAX: usize = 4 << 10;
/// The limit for a parameter's value as JSON, and for the pattern of a permission, in bytes.
const VALUE_BYTES_MAX: usize = 64 << 10;
/// The limit on the number of parameters in the cluster.
const PARAMETER_COUNT_MAX: usize = 1_000;
/// The limit on the number of policies in a vhost. Ruling out so many for a name takes most of
/// [`MATCH_STEPS_PER_NAME_MIN`].
const POLICY_COUNT_MAX: usize = 12_000;
/// The limit on the number of policies in a vhost before [`version::MANY_POLICIES`].
const FORMER_POLICY_COUNT_MAX: usize = 1_000;
/// The limit on the number of a vhost's policies that may match in a protocol's store. The store gets
/// them all in one command, whenever one of them changes.
const STORE_POLICY_COUNT_MAX: usize = FORMER_POLICY_COUNT_MAX;
/// Ruling out this many policies for a name by their prefixes counts as one matcher step.
const RULED_OUT_POLICIES_PER_STEP: usize = 2;
/// The budget, in regular expression matcher steps, for matching all policies of a vhost against
/// all its queue and exchange names, which happens whenever a policy is set. The names share the
/// budget equally. Using all of it takes about half a second.
const MATCH_STEPS_PER_VHOST: usize = 1 << 24;
/// The matcher steps that one name is always allowed, however many names the vhost has. They are
/// enough for all policies with patterns like `^orders`, or for 64 like `\.dead$` and a name of 120 bytes.
const MATCH_STEPS_PER_NAME_MIN: usize = 8 << 10;
/// The most matcher steps that one name may take, however few names the vhost has.
const MATCH_STEPS_PER_NAME_MAX: usize = 64 << 10;

impl Change {
    /// Checks the sizes of the change's names and texts. Declarations and bindings have checks of
    /// their own.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::NameTooLong`] or [`Refusal::TextTooLong`] for the first that is too long.
    pub fn check_size(&self) -> Result<(), Refusal> {
        match self {
            Self::AddVhost(vhost) | Self::SetVhost(vhost) => {
                check_name_len(&vhost.name)?;
                check_text_len("the description", &vhost.description, TEXT_BYTES_MAX)?;
                check_tags_len(&vhost.tags)
            }
            Self::AddUser(user) => {
                check_name_len(&user.name)?;
                check_tags_len(&user.tags)
            }
            Self::SetTags { tags, .. } => check_tags_len(tags),
            Self::SetPermissions(set) => {
                check_permission_len(&set.configure)?;
                check_permission_len(&set.write)?;
                check_permission_len(&set.read)
            }
            Self::SetTopicPermission(set) => {
                check_name_len(&set.exchange)?;
                check_permission_len(&set.write)?;
                check_permission_len(&set.read)
            }
            Self::SetPolicy(set) => {
                check_name_len(&set.name)?;
                check_text_len("the pattern", &set.pattern, TEXT_BYTES_MAX)?;
                let definition = serde_json::to_string(&set.definition).expect("it is JSON");
                check_text_len("the definition", &definition, TEXT_BYTES_MAX)
            }
            Self::SetParameter(parameter) => {
                check_name_len(&parameter.component)?;
                check_name_len(&parameter.name)?;
                let owner = serde_json::to_string(&parameter.user).expect("it is JSON");
                check_text_len("the list of the user's scopes", &owner, VALUE_BYTES_MAX)?;
                check_text_len("the value", &parameter.value, VALUE_BYTES_MAX)
            }
            Self::Migrate { change, .. } => change.check_size(),
            Self::SetMigration { vhost, .. } => check_name_len(vhost),
            _ => Ok(()),
        }
    }
}

/// Refuses a name that does not fit into an AMQP short string.
pub(super) fn check_name_len(name: &str) -> Result<(), Refusal> {
    if name.len() > LEN_MAX {
        return Err(Refusal::NameTooLong(name.len()));
    }
    Ok(())
}

/// Refuses a text of more than `max` bytes. `what` names it in the refusal.
fn check_text_len(what: &'static str, text: &str, max: usize) -> Result<(), Refusal> {
    let len = text.len();
    if len > max {
        return Err(Refusal::TextTooLong { what, len, max });
    }
    Ok(())
}

fn check_tags_len(tags: &[String]) -> Result<(), Refusal> {
    check_text_len("the list of tags", &tags.join(","), TEXT_BYTES_MAX)
}

fn check_permission_len(pattern: &str) -> Result<(), Refusal> {
    check_text_len("the pattern", pattern, VALUE_BYTES_MAX)
}

impl Catalog {
    /// Refuses to set a runtime parameter if the cluster would then have too many of them.
    pub(super) fn check_parameter_count(&self, parameter: &Parameter) -> Result<(), Refusal> {
        let mut count = self.parameters.len();
        if !self.parameters.contains_key(&parameter.key()) {
            count += 1;
        }
        check_count_limit("parameters in a cluster", count, PARAMETER_COUNT_MAX)
    }
}

impl VhostContents {
    /// Refuses a policy if the vhost would then have too many policies, or if matching them against
    /// one of its queue or exchange names would take too many steps. `version` is the cluster's
    /// format version.
    pub(super) fn check_policy_limits(&self, policy: &Policy, version: u16) -> Result<(), Refusal> {
        let key = policy.key();
        let mut policies: Vec<&Policy> = self
            .policies
            .iter()
            .filter(|(other_key, _)| **other_key != key)
            .map(|(_, other)| other.as_ref())
            .collect();
        policies.push(policy);

        let count_max = if version >= version::MANY_POLICIES {
            POLICY_COUNT_MAX
        } else {
            FORMER_POLICY_COUNT_MAX
        };
        check_count_limit("policies in a vhost", policies.len(), count_max)?;
        let for_stores = policies
            .iter()
            .filter(|policy| policy.may_match_in_stores());
        let what = "policies in a vhost whose patterns lack a '^' or can match MQTT sessions";
        check_count_limit(what, for_stores.count(), STORE_POLICY_COUNT_MAX)?;

        let queue_names = self.queues.keys().map(|name| &**name);
        let exchange_names = self.exchanges.keys().map(|name| &**name);
        for name in queue_names.chain(exchange_names) {
            // What the policy adds for a name that it rules out is bounded by the number of policies.
            if !is_ruled_out(policy, name, version) {
                self.check_policy_match_cost(policies.iter().copied(), name, version)?;
            }
        }
        Ok(())
    }

    /// Refuses the name of a new queue or exchange if matching the policies against it would take
    /// too long.
    pub(super) fn check_new_name_match_cost(
        &self,
        name: &str,
        version: u16,
    ) -> Result<(), Refusal> {
        self.check_policy_match_cost(self.policies.values().map(Arc::as_ref), name, version)
    }

    /// Refuses `name` if matching `policies` against it takes more than its share of the vhost's
    /// steps. Policies that others override count too, so that clearing a policy never adds steps.
    fn check_policy_match_cost<'a>(
        &self,
        policies: impl Iterator<Item = &'a Policy>,
        name: &str,
        version: u16,
    ) -> Result<(), Refusal> {
        let name_count = self.queues.len() + self.exchanges.len();
        let max = (MATCH_STEPS_PER_VHOST / name_count.max(1))
            .clamp(MATCH_STEPS_PER_NAME_MIN, MATCH_STEPS_PER_NAME_MAX);

        let mut matching_steps = 0;
        let mut ruled_out_count = 0;
        let mut costliest = (0, "");
        for policy in policies {
            if is_ruled_out(policy, name, version) {
                ruled_out_count += 1;
            } else {
                let steps = policy.matching_steps(name, max).unwrap_or(max + 1);
                matching_steps += steps;
                costliest = costliest.max((steps, policy.submitted.name.as_str()));
            }

            if matching_steps + ruled_out_count / RULED_OUT_POLICIES_PER_STEP > max {
                let (_, costliest_policy) = costliest;
                return Err(Refusal::PolicyMatchingTooCostly {
                    name: name.to_owned(),
                    policy: costliest_policy.to_owned(),
                    max,
                });
            }
        }
        Ok(())
    }
}

/// Whether the policy's pattern counts as not being matched against `name`, because the name lacks
/// its prefix. Older releases match and count all patterns.
fn is_ruled_out(policy: &Policy, name: &str, version: u16) -> bool {
    version >= version::MANY_POLICIES && policy.required_prefix.rules_out(name)
}

/// Refuses a `count` above `max`. `what` says in the refusal what is counted.
fn check_count_limit(what: &'static str, count: usize, max: usize) -> Result<(), Refusal> {
    if count > max {
        return Err(Refusal::TooManyObjects { what, max });
    }
    Ok(())
}
