//! Bounds what a tenant can put into the metadata: the size of a change, the number of policies and
//! parameters, and the work of matching policies.
//!
//! Sizes are checked before a change is proposed. Numbers and work are checked by the machine, and
//! work is counted in steps, so that all nodes agree.

use std::sync::Arc;

use warren_model::types::short_str::LEN_MAX;

use super::change::Change;
use super::policy::Policy;
use super::view::{Catalog, VhostContents};
use super::{Parameter, Refusal};

/// The limit for a policy's pattern, for its definition as JSON, for a description and for a list
/// of tags, in bytes.
const TEXT_BYTES_MAX: usize = 4 << 10;
/// The limit for a parameter's value as JSON, and for the pattern of a permission, in bytes.
const VALUE_BYTES_MAX: usize = 64 << 10;
/// The limit for the policies of a vhost, and for the parameters of the cluster.
const COUNT_MAX: usize = 1_000;
/// Setting a policy matches all policies of its vhost against all names in it. The names share
/// these steps, which take about half a second.
const VHOST_STEPS: usize = 1 << 24;
/// The steps of one name, however many names there are. The least is enough for a thousand patterns
/// like `^orders`, or for 64 like `\.dead$` and a name of 120 bytes.
const NAME_STEPS_MIN: usize = 8 << 10;
const NAME_STEPS_MAX: usize = 64 << 10;

impl Change {
    /// Refuses a change with a name or a text that is too long. Declarations and bindings have
    /// checks of their own.
    pub fn check_size(&self) -> Result<(), Refusal> {
        let name = |name: &str| match name.len() {
            0..=LEN_MAX => Ok(()),
            len => Err(Refusal::NameTooLong(len)),
        };
        let size = |what, len, max| match len > max {
            true => Err(Refusal::TooLarge { what, len, max }),
            false => Ok(()),
        };
        let tags = |tags: &[String]| size("the list of tags", tags.join(",").len(), TEXT_BYTES_MAX);
        let permission = |text: &String| size("the pattern", text.len(), VALUE_BYTES_MAX);
        if let Self::AddVhost(vhost) | Self::SetVhost(vhost) = self {
            name(&vhost.name)?;
            size("the description", vhost.description.len(), TEXT_BYTES_MAX)?;
            tags(&vhost.tags)
        } else if let Self::AddUser(user) = self {
            name(&user.name)?;
            tags(&user.tags)
        } else if let Self::SetTags { tags: new, .. } = self {
            tags(new)
        } else if let Self::SetPermissions(set) = self {
            [&set.configure, &set.write, &set.read]
                .into_iter()
                .try_for_each(permission)
        } else if let Self::SetTopicPermission(set) = self {
            name(&set.exchange)?;
            [&set.write, &set.read].into_iter().try_for_each(permission)
        } else if let Self::SetPolicy(set) = self {
            name(&set.name)?;
            size("the pattern", set.pattern.len(), TEXT_BYTES_MAX)?;
            let definition = serde_json::to_string(&set.definition).expect("it is JSON");
            size("the definition", definition.len(), TEXT_BYTES_MAX)
        } else if let Self::SetParameter(parameter) = self {
            name(&parameter.component)?;
            name(&parameter.name)?;
            let owner = serde_json::to_string(&parameter.user).expect("it is JSON");
            size(
                "the list of the user's scopes",
                owner.len(),
                VALUE_BYTES_MAX,
            )?;
            size("the value", parameter.value.len(), VALUE_BYTES_MAX)
        } else if let Self::Migrate { change, .. } = self {
            change.check_size()
        } else if let Self::SetMigration { vhost, .. } = self {
            name(vhost)
        } else {
            Ok(())
        }
    }
}

impl Catalog {
    /// Refuses a new parameter if there are too many.
    pub(super) fn check_parameter(&self, parameter: &Parameter) -> Result<(), Refusal> {
        let is_new = !self.parameters.contains_key(&parameter.key());
        check_count(
            "parameters in a cluster",
            self.parameters.len() + usize::from(is_new),
        )
    }
}

impl VhostContents {
    /// Refuses a policy if there would be too many, or if matching them would take too long for a
    /// name.
    pub(super) fn check_policy(&self, policy: &Policy) -> Result<(), Refusal> {
        let key = (policy.set.operator, policy.set.name.clone());
        let others = self.policies.iter().filter(|(other, _)| **other != key);
        let all: Vec<&Policy> = others.map(|(_, other)| &**other).chain([policy]).collect();
        check_count("policies in a vhost", all.len())?;
        let queues = self.queues.keys().map(|name| name.as_str());
        let mut names = queues.chain(self.exchanges.keys().map(|name| name.as_str()));
        names.try_for_each(|name| self.check_steps(all.iter().copied(), name))
    }

    /// Refuses the name of a new queue or exchange if matching the policies against it would take
    /// too long.
    pub(super) fn check_new_name(&self, name: &str) -> Result<(), Refusal> {
        self.check_steps(self.policies.values().map(Arc::as_ref), name)
    }

    /// Counts all policies, also those that others hide, so that clearing a policy never adds to
    /// the steps.
    fn check_steps<'a>(
        &self,
        policies: impl Iterator<Item = &'a Policy>,
        name: &str,
    ) -> Result<(), Refusal> {
        let names = self.queues.len() + self.exchanges.len();
        let max = (VHOST_STEPS / names.max(1)).clamp(NAME_STEPS_MIN, NAME_STEPS_MAX);
        let mut steps = 0;
        let mut costliest = (0, "");
        for policy in policies {
            let own = policy.steps(name, max).unwrap_or(max + 1);
            steps += own;
            costliest = costliest.max((own, policy.set.name.as_str()));
            if steps > max {
                let name = name.to_owned();
                let policy = costliest.1.to_owned();
                return Err(Refusal::TooMuchMatching { name, policy, max });
            }
        }
        Ok(())
    }
}

fn check_count(what: &'static str, count: usize) -> Result<(), Refusal> {
    match count {
        0..=COUNT_MAX => Ok(()),
        _ => Err(Refusal::TooMany {
            what,
            max: COUNT_MAX,
        }),
    }
}
