//! Plans the import of policies and parameters.

use serde_json::Value;
use warren_bridge::definition::validation_errors;
use warren_machines::auth::BridgeOwner;
use warren_machines::metadata::{ApplyTo, Change, Parameter, SetPolicy, VHOST_LIMIT_NAMES, policy};

use super::{Checked, Entry, INTEGER, Importer, OBJECT, Phase, Purpose};
use crate::definitions::STATE_PARAMETERS;

impl Importer<'_> {
    pub(super) fn global_parameter(&mut self, entry: &Entry<'_>) -> Checked<()> {
        let value = entry.fields.get("value").unwrap_or_default().to_string();
        let parameter = Parameter {
            name: entry.name("name")?.to_owned(),
            value,
            ..Parameter::default()
        };
        if !STATE_PARAMETERS.contains(&parameter.name.as_str()) {
            self.phase(
                Phase::Settings,
                entry,
                Change::SetParameter(parameter),
                false,
            );
        }
        Ok(())
    }

    pub(super) fn policy(&mut self, entry: &Entry<'_>) -> Checked<()> {
        self.set_policy(entry, entry, false)
    }

    /// `entry` has the policy's vhost and name, `value` its other fields.
    fn set_policy(&mut self, entry: &Entry<'_>, value: &Entry<'_>, operator: bool) -> Checked<()> {
        let (vhost, name) = (self.known_vhost(entry)?, entry.name("name")?.to_owned());
        let apply_to = value
            .text_or("apply-to", "all")
            .or_else(|fault| entry.fault(fault))?;
        let Some(apply_to) = ApplyTo::from_name(apply_to) else {
            return entry.fault(ApplyTo::unknown_value_error(apply_to));
        };
        let set = SetPolicy {
            vhost: vhost.as_str().into(),
            name,
            operator,
            pattern: value.text("pattern")?.to_owned(),
            apply_to,
            priority: self.priority(value)?,
            definition: value.read("definition", OBJECT)?,
        };
        set.validate().or_else(|refusal| entry.fault(refusal))?;
        let idle = set
            .definition
            .keys()
            .filter(|key| policy::is_ignored_key(key));
        let idle: Vec<&str> = idle.map(String::as_str).collect();
        if !idle.is_empty() {
            let (name, idle) = (&set.name, idle.join(", "));
            let note = format!(
                "policy '{name}' in vhost '{vhost}' is kept, but these of its keys have no effect: \
                 {idle}"
            );
            self.note(note);
        }
        let known = self.catalog.policies(&vhost, operator);
        if !known.into_iter().any(|known| known.submitted == set) {
            self.phase(Phase::Settings, entry, Change::SetPolicy(set), false);
        }
        Ok(())
    }

    /// RabbitMQ accepts any number as a priority. Here it is rounded down to an integer.
    fn priority(&mut self, entry: &Entry<'_>) -> Checked<i64> {
        let number = match entry.fields.get("priority") {
            Some(Value::Number(number)) if !number.is_i64() => number.as_f64().unwrap_or_default(),
            _ => return entry.read("priority", INTEGER),
        };
        if number.fract() != 0.0 {
            self.note(format!(
                "{}: the priority {number} is rounded down",
                entry.label()
            ));
        }
        #[expect(
            clippy::cast_possible_truncation,
            reason = "beyond the bounds the greatest or the least one is meant"
        )]
        Ok(number.floor() as i64)
    }

    pub(super) fn parameter(&mut self, entry: &Entry<'_>) -> Checked<()> {
        let vhost = self.known_vhost(entry)?;
        let (component, name) = (entry.name("component")?, entry.name("name")?);
        let value = entry.fields.get("value").unwrap_or(&Value::Null);
        match component {
            "policy" | "operator_policy" => {
                let Value::Object(fields) = value else {
                    return entry.fault("value must be an object");
                };
                self.set_policy(
                    entry,
                    &Entry { fields, ..*entry },
                    component == "operator_policy",
                )?;
            }
            "vhost-limits" => {
                if let Some(limits) = entry.limits("value", VHOST_LIMIT_NAMES)? {
                    self.limits.insert(vhost, (entry.label(), limits));
                }
            }
            _ => {
                let set_by = entry.fields.get("set_by").cloned().unwrap_or_default();
                let Ok(owner) = serde_json::from_value::<Option<BridgeOwner>>(set_by) else {
                    return entry.fault("set_by must be a user's name, or as it was exported");
                };
                let parameter = Parameter {
                    vhost: vhost.into(),
                    component: component.to_owned(),
                    name: name.to_owned(),
                    value: value.to_string(),
                    user: owner.map(|owner| BridgeOwner::from_principal(&owner.principal())),
                    // A copy's shovels and links must not take the messages that are meant for the
                    // original.
                    is_stopped: self.target.purpose == Purpose::Restore,
                    ..Parameter::default()
                };
                self.component_parameter(entry, parameter);
            }
        }
        Ok(())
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
        let kept = format!("{component} '{name}' in vhost '{vhost}' is kept, but");
        match validation_errors(&parameter) {
            None => self.note(format!(
                "{kept} has no effect: nothing here reads such parameters"
            )),
            Some(faults) if faults.is_empty() => {}
            Some(faults) => self.note(format!("{kept} is invalid: {}", faults.join("; "))),
        }
        // An unchanged bridge keeps its owner's limits, and stays stopped if it comes from a
        // backup.
        let known = self.catalog.parameter(vhost, component, name);
        if known.is_none_or(|known| known.value != parameter.value) {
            self.phase(
                Phase::Settings,
                entry,
                Change::SetParameter(parameter),
                false,
            );
        }
    }
}
