//! The settings that a queue obeys, and where they come from.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use warren_api::arguments::to_json;
use warren_api::{Access, Caller, Effect, Failure, Handlers, Operation, Row, Scope};
use warren_machines::metadata::Queue;
use warren_machines::metadata::arguments::parse_age_ms;

use super::existing_queue;
use crate::Broker;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListQueueSettings>(broker);
}

/// Lists the settings that a queue obeys, and where they come from.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListQueueSettings {
    pub vhost: String,
    pub queue: String,
}

/// One effective setting of a queue, and its source.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct QueueSettingRow {
    /// The setting's policy key.
    pub name: String,
    pub value: Value,
    pub source: SettingSource,
    /// The policy's name if the source is a policy, and otherwise empty.
    pub policy: String,
    /// The values that have lost to `value`, such as a policy's that an argument overrides.
    pub overruled: Vec<ConfiguredValue>,
}

/// A value that an argument or a policy gives for a setting.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ConfiguredValue {
    pub source: SettingSource,
    /// The policy's name if the source is a policy, and otherwise empty.
    pub policy: String,
    pub value: Value,
}

/// Where the value of a queue's setting comes from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum SettingSource {
    Argument,
    Policy,
    #[serde(rename = "operator policy")]
    OperatorPolicy,
    #[default]
    Default,
}

impl Row for QueueSettingRow {
    fn name(&self) -> &str {
        &self.name
    }

    /// The rows are those of the one queue that the request names, so the request's scope protects
    /// them.
    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }
}

impl Operation for ListQueueSettings {
    const NAME: &str = "list_queue_settings";
    const ACCESS: Access = Access::Management;
    type Reply = Vec<QueueSettingRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let queue = existing_queue(broker, &self.vhost, &self.queue)?;
        let arguments = to_json(&queue.arguments.decode());

        let mut rows = Vec::new();
        for (name, value) in queue.settings.effective_settings(queue.kind) {
            let configured = configured_values(&queue, &arguments, name);
            rows.push(setting_row(name, value, configured));
        }
        Ok(rows)
    }
}

/// The values that the queue's arguments and its policies give for the setting `name`.
fn configured_values(queue: &Queue, arguments: &Value, name: &str) -> Vec<ConfiguredValue> {
    let mut configured = Vec::new();
    if let Some(value) = arguments.get(format!("x-{name}")) {
        configured.push(ConfiguredValue {
            source: SettingSource::Argument,
            policy: String::new(),
            value: value.clone(),
        });
    }

    let policies = [
        (SettingSource::Policy, &queue.policies.user),
        (SettingSource::OperatorPolicy, &queue.policies.operator),
    ];
    for (source, policy) in policies {
        if let Some(policy) = policy
            && let Some(value) = policy.submitted.definition.get(name)
        {
            configured.push(ConfiguredValue {
                source,
                policy: policy.submitted.name.clone(),
                value: value.clone(),
            });
        }
    }
    configured
}

/// Credits the effective `value` to the first source that gives it. The others are overruled.
fn setting_row(name: &str, value: Value, mut configured: Vec<ConfiguredValue>) -> QueueSettingRow {
    let position = configured
        .iter()
        .position(|given| is_equivalent(name, &given.value, &value));
    let winner = match position {
        Some(position) => configured.remove(position),
        None => ConfiguredValue::default(),
    };
    QueueSettingRow {
        name: name.to_owned(),
        value,
        source: winner.source,
        policy: winner.policy,
        overruled: configured,
    }
}

/// Whether two values of the setting `name` mean the same.
fn is_equivalent(name: &str, one: &Value, other: &Value) -> bool {
    match (name, one.as_str(), other.as_str()) {
        // An age can be written in different units.
        ("max-age", Some(one), Some(other)) => {
            let seconds = |age| Some(parse_age_ms(age)? / 1_000);
            seconds(one) == seconds(other)
        }
        // All other names of a locator mean `balanced`.
        ("queue-leader-locator", Some(one), Some(other)) => {
            (one == "client-local") == (other == "client-local")
        }
        _ => one == other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_is_credited_to_the_source_of_its_value() {
        use SettingSource::{Argument, Policy};

        for (name, argument, policy, effective, expected) in [
            ("max-age", "1h", "2m", "120s", Policy),
            ("overflow", "drop-head", "x", "drop-head", Argument),
            (
                "queue-leader-locator",
                "least-leaders",
                "client-local",
                "balanced",
                Argument,
            ),
        ] {
            let configured = [(Argument, argument), (Policy, policy)];
            let configured = configured.map(|(source, value)| ConfiguredValue {
                source,
                policy: String::new(),
                value: value.into(),
            });
            let row = setting_row(name, effective.into(), configured.to_vec());
            assert_eq!(row.source, expected, "{name}");
            assert_eq!(row.overruled.len(), 1, "{name}");
        }
    }
}
