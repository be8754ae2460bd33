//! Plans the import of policies and parameters.

use serde_json::{Map, Value};
use warren_core::metadata::{ApplyTo, Change, Parameter, SetPolicy, VHOST_LIMITS, policy};

use super::{Checked, Entry, Importer, Phase};

/// Parameter components that belong to RabbitMQ plugins, each with the reason why it has no effect here.
const WITHOUT_EFFECT: &[(&str, &str)] = &[
    ("shovel", "there are no shovels here, so no message is moved"),
    ("federation-upstream", "there is no federation here"),
    ("federation-upstream-set", "there is no federation here"),
];

impl Importer<'_> {
    pub(super) fn global_parameter(&mut self, entry: &Entry<'_>) -> Checked<()> {
        let parameter = Parameter {
            vhost: "".into(),
            component: String::new(),
            name: entry.name("name")?.to_owned(),
            value: entry.fields.get("value").unwrap_or(&Value::Null).to_string(),
        };
        self.phase(Phase::Settings, entry, Change::SetParameter(parameter), false);
        Ok(())
    }

    pub(super) fn policy(&mut self, entry: &Entry<'_>) -> Checked<()> {
        let vhost = self.known_vhost(entry)?;
        let name = entry.name("name")?.to_owned();
        self.set_policy(entry, entry.fields, vhost, name, false)
    }

    fn set_policy(
        &mut self,
        entry: &Entry<'_>,
        fields: &Map<String, Value>,
        vhost: String,
        name: String,
        operator: bool,
    ) -> Checked<()> {
        let value = Entry {
            section: entry.section,
            at: entry.at,
            fields,
        };
        let apply_to = value.text_or("apply-to", "all").or_else(|fault| entry.fault(fault))?;
        let Some(apply_to) = ApplyTo::from_name(apply_to) else {
            return entry.fault(ApplyTo::unrecognised(apply_to));
        };
        let set = SetPolicy {
            vhost: vhost.as_str().into(),
            name,
            operator,
            pattern: value.text("pattern")?.to_owned(),
            apply_to,
            priority: self.priority(&value)?,
            definition: value.object("definition")?,
        };
        set.check().or_else(|refusal| entry.fault(refusal))?;
        let idle = set.definition.keys().filter(|key| policy::is_without_effect(key));
        let idle: Vec<&str> = idle.map(String::as_str).collect();
        if !idle.is_empty() {
            let (name, idle) = (&set.name, idle.join(", "));
            let note =
                format!("policy '{name}' in vhost '{vhost}' is kept, but these of its keys have no effect: {idle}");
            self.note(note);
        }
        let known = self.catalog.policies(&vhost, operator);
        if !known.into_iter().any(|known| known.set == set) {
            self.phase(Phase::Settings, entry, Change::SetPolicy(set), false);
        }
        Ok(())
    }

    /// RabbitMQ accepts any number as a priority. Here it is rounded down to an integer.
    fn priority(&mut self, entry: &Entry<'_>) -> Checked<i64> {
        let number = match entry.fields.get("priority") {
            Some(Value::Number(number)) if !number.is_i64() => number.as_f64().unwrap_or_default(),
            _ => return entry.number("priority", 0),
        };
        if number.fract() != 0.0 {
            self.note(format!("{}: the priority {number} is rounded down", entry.label()));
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
                self.set_policy(entry, fields, vhost, name.to_owned(), component == "operator_policy")?;
            }
            "vhost-limits" => {
                if let Some(limits) = entry.limits(Some(value), VHOST_LIMITS)? {
                    self.limits.insert(vhost, (entry.label(), limits));
                }
            }
            _ => {
                let known = WITHOUT_EFFECT.iter().find(|(known, _)| *known == component);
                let why = known.map_or("nothing here reads such parameters", |(_, why)| why);
                self.note(format!(
                    "{component} '{name}' in vhost '{vhost}' is kept, but has no effect: {why}"
                ));
                let parameter = Parameter {
                    vhost: vhost.into(),
                    component: component.to_owned(),
                    name: name.to_owned(),
                    value: value.to_string(),
                };
                self.phase(Phase::Settings, entry, Change::SetParameter(parameter), false);
            }
        }
        Ok(())
    }
}
