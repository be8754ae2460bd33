//! Plans the import of policies and parameters.

use serde::Deserialize as _;
use serde_json::Value;
use warren_bridge::definition::validation_errors;
use warren_machines::auth::BridgeOwner;
use warren_machines::metadata::policy::is_ignored_key;
use warren_machines::metadata::{ApplyTo, Change, Parameter, SetPolicy};

use super::{Checked, Entry, Importer, Phase, Purpose};
use crate::definitions::STATE_PARAMETERS;
use crate::topology::parameters::LIMITS_COMPONENT;

impl Importer<'_> {
    pub(super) fn global_parameter(&mut self, entry: &Entry<'_>) -> Checked<()> {
        let name = entry.name("name")?;
        if STATE_PARAMETERS.contains(&name) {
            return Ok(());
        }

        let change = Change::SetParameter(Parameter {
            name: name.to_owned(),
            value: entry.value("value").to_string(),
            ..Parameter::default()
        });
        self.plan.require(Phase::Settings, entry.label(), change);
        Ok(())
    }

    pub(super) fn policy(&mut self, entry: &Entry<'_>) -> Checked<()> {
        self.set_policy(entry, entry, false)
    }

    /// `entry` has the policy's vhost and name, and `rule` has its other fields.
    fn set_policy(&mut self, entry: &Entry<'_>, rule: &Entry<'_>, operator: bool) -> Checked<()> {
        let vhost = self.known_vhost(entry)?;
        let name = entry.name("name")?;
        let apply_to = rule
            .text_or("apply-to", "all")
            .map_err(|error| entry.error(error))?;
        let Some(apply_to) = ApplyTo::from_name(apply_to) else {
            return Err(entry.error(ApplyTo::unknown_value_error(apply_to)));
        };

        let policy = SetPolicy {
            vhost: vhost.as_str().into(),
            name: name.to_owned(),
            operator,
            pattern: rule.text("pattern")?.to_owned(),
            apply_to,
            priority: self.priority(rule)?,
            definition: rule.object("definition")?,
        };
        policy.validate().map_err(|refusal| entry.error(refusal))?;

        let keys = policy.definition.keys().map(String::as_str);
        let ignored: Vec<&str> = keys.filter(|key| is_ignored_key(key)).collect();
        if !ignored.is_empty() {
            self.plan.note(format!(
                "policy '{name}' in vhost '{vhost}' is kept, but these of its keys have no effect: \
                 {}",
                ignored.join(", ")
            ));
        }

        let mut known = self.catalog.policies(&vhost, operator);
        if !known.any(|known| known.submitted == policy) {
            let change = Change::SetPolicy(policy);
            self.plan.require(Phase::Settings, entry.label(), change);
        }
        Ok(())
    }

    /// RabbitMQ accepts any number as a priority. Here it is rounded down to an integer.
    fn priority(&mut self, entry: &Entry<'_>) -> Checked<i64> {
        let number = match entry.value("priority") {
            Value::Number(number) if !number.is_i64() => number.as_f64().unwrap_or_default(),
            _ => return entry.integer("priority"),
        };
        if number.fract() != 0.0 {
            let label = entry.label();
            self.plan
                .note(format!("{label}: the priority {number} is rounded down"));
        }
        #[expect(
            clippy::cast_possible_truncation,
            reason = "a number that is out of range becomes the greatest or the least priority"
        )]
        Ok(number.floor() as i64)
    }

    /// In RabbitMQ's format, operator policies and the limits of a vhost are parameters too.
    pub(super) fn parameter(&mut self, entry: &Entry<'_>) -> Checked<()> {
        let vhost = self.known_vhost(entry)?;
        let component = entry.name("component")?;
        let name = entry.name("name")?;

        match component {
            "policy" | "operator_policy" => {
                let Value::Object(rule) = entry.value("value") else {
                    return Err(entry.error("value must be an object"));
                };
                let is_operator = component == "operator_policy";
                self.set_policy(entry, &entry.nested(rule), is_operator)
            }
            LIMITS_COMPONENT => self.read_limits(entry, "value", &vhost),
            _ => {
                let parameter = Parameter {
                    vhost: vhost.into(),
                    component: component.to_owned(),
                    name: name.to_owned(),
                    value: entry.value("value").to_string(),
                    user: read_owner(entry)?,
                    // A copy's shovels and links must not take the messages that are meant for the
                    // original.
                    is_stopped: self.target.purpose == Purpose::Restore,
                    ..Parameter::default()
                };
                self.component_parameter(entry, parameter);
                Ok(())
            }
        }
    }

    /// Keeps a parameter even if it is invalid or its component unknown, so that the rest of the
    /// document is imported.
    fn component_parameter(&mut self, entry: &Entry<'_>, parameter: Parameter) {
        let Parameter {
            vhost,
            component,
            name,
            ..
        } = &parameter;

        let subject = format!("{component} '{name}' in vhost '{vhost}'");
        match validation_errors(&parameter) {
            None => self.plan.note(format!(
                "{subject} is kept, but has no effect: nothing here reads such parameters"
            )),
            Some(errors) if errors.is_empty() => {}
            Some(errors) => {
                let errors = errors.join("; ");
                self.plan
                    .note(format!("{subject} is kept, but is invalid: {errors}"));
            }
        }

        // An unchanged bridge keeps its owner's limits, and stays stopped if it comes from a
        // backup.
        let known = self.catalog.parameter(vhost, component, name);
        if known.is_none_or(|known| known.value != parameter.value) {
            let change = Change::SetParameter(parameter);
            self.plan.require(Phase::Settings, entry.label(), change);
        }
    }
}

/// The user whose permissions limit a shovel or an upstream, if there is one.
fn read_owner(entry: &Entry<'_>) -> Checked<Option<BridgeOwner>> {
    let owner = Option::<BridgeOwner>::deserialize(entry.value("set_by"))
        .map_err(|_| entry.error("set_by must be a user's name, or as it was exported"))?;
    // The conversion removes any password that the document has for the owner.
    Ok(owner.map(|owner| BridgeOwner::from_principal(&owner.principal())))
}
