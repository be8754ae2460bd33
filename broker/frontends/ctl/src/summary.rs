//! The JSON output of commands that print a sentence instead of rows.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::Value;
use warren_operations::node::listeners::ListenerRow;

/// The fields that rabbitmqctl prints for such commands, in its order. Each command sets a few.
#[derive(Default, Serialize)]
pub(crate) struct Summary {
    pub(crate) status: Option<Verdict>,
    pub(crate) result: Option<Verdict>,
    pub(crate) node: Option<String>,
    pub(crate) value: Option<String>,
    pub(crate) message: Option<String>,
    pub(crate) port: Option<String>,
    pub(crate) protocol: Option<String>,
    pub(crate) alarms: Option<Vec<String>>,
    pub(crate) listeners: Option<Vec<ListenerRow>>,
    pub(crate) variables: Option<BTreeMap<String, String>>,
    pub(crate) hostname: Option<String>,
    pub(crate) address_family: Option<String>,
    pub(crate) addresses: Option<Vec<String>>,
}

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Verdict {
    Ok,
    Error,
    /// The answer to a question, which succeeds either way.
    #[serde(untagged)]
    Answer(bool),
}

impl Summary {
    pub(crate) fn ok() -> Self {
        Self {
            result: Some(Verdict::Ok),
            ..Self::default()
        }
    }

    pub(crate) fn ok_on(node: &str) -> Self {
        Self {
            node: Some(node.to_owned()),
            ..Self::ok()
        }
    }

    /// A summary that has only a message.
    pub(crate) fn message(text: &str) -> Self {
        Self {
            message: Some(text.to_owned()),
            ..Self::default()
        }
    }

    pub(crate) fn with_result(self, result: Verdict) -> Self {
        Self {
            result: Some(result),
            ..self
        }
    }

    /// The fields that are set.
    pub(crate) fn to_json(&self) -> Value {
        let mut json = crate::format::to_json(self);
        if let Value::Object(fields) = &mut json {
            fields.retain(|_, value| !value.is_null());
        }
        json
    }
}
