//! The properties of a message as JSON, to show and to publish them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use warren_api::Failure;
use warren_api::arguments::{table_from_json, to_json};
use warren_model::types::{Properties, ShortStr, Table};

use crate::user_sessions::{failure_of, short};

/// The AMQP 0-9-1 properties of a message. Those that are not set are absent.
// A message's digest depends on the order of these fields, and must be the same on all nodes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct MessageProperties {
    /// The MIME type of the body.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    /// The MIME content encoding of the body, such as `gzip`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_encoding: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub correlation_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reply_to: Option<String>,
    /// The message's time to live, as a number of milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiration: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message_id: Option<String>,
    /// The application's name for the type of the message.
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    /// The user who has published the message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// 1 for a transient message, 2 for a persistent one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delivery_mode: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<u8>,
    /// In seconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timestamp: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub headers: Option<Map<String, Value>>,
}

impl From<&Properties> for MessageProperties {
    fn from(properties: &Properties) -> Self {
        let text = |text: &Option<ShortStr>| text.as_ref().map(|text| text.as_str().to_owned());
        let headers = match properties.headers.as_ref().map(to_json) {
            Some(Value::Object(headers)) => Some(headers),
            _ => None,
        };
        Self {
            content_type: text(&properties.content_type),
            content_encoding: text(&properties.content_encoding),
            correlation_id: text(&properties.correlation_id),
            reply_to: text(&properties.reply_to),
            expiration: text(&properties.expiration),
            message_id: text(&properties.message_id),
            kind: text(&properties.kind),
            user_id: text(&properties.user_id),
            app_id: text(&properties.app_id),
            cluster_id: text(&properties.cluster_id),
            delivery_mode: properties.delivery_mode,
            priority: properties.priority,
            timestamp: properties.timestamp,
            headers,
        }
    }
}

/// Reads the [`MessageProperties`] that a publisher has given. Unlike serde's errors, these name
/// the property that is wrong.
pub(super) fn read(given: &Map<String, Value>) -> Result<Properties, Failure> {
    let given = GivenProperties(given);
    Ok(Properties {
        headers: given.table("headers")?,
        content_type: given.text("content_type")?,
        content_encoding: given.text("content_encoding")?,
        delivery_mode: given.octet("delivery_mode")?,
        priority: given.octet("priority")?,
        correlation_id: given.text("correlation_id")?,
        reply_to: given.text("reply_to")?,
        expiration: given.text("expiration")?,
        message_id: given.text("message_id")?,
        timestamp: given.number("timestamp", i64::MAX.unsigned_abs())?,
        kind: given.text("type")?,
        user_id: given.text("user_id")?,
        app_id: given.text("app_id")?,
        cluster_id: given.text("cluster_id")?,
    })
}

/// A publisher's properties. One that is null counts as absent.
struct GivenProperties<'a>(&'a Map<String, Value>);

impl GivenProperties<'_> {
    fn text(&self, name: &str) -> Result<Option<ShortStr>, Failure> {
        match self.0.get(name) {
            None | Some(Value::Null) => Ok(None),
            Some(Value::String(text)) => Ok(Some(short(text).map_err(failure_of)?)),
            Some(other) => Err(mismatch(name, "a string", other)),
        }
    }

    fn number(&self, name: &str, max: u64) -> Result<Option<u64>, Failure> {
        match self.0.get(name) {
            None | Some(Value::Null) => Ok(None),
            Some(value) => match value.as_u64() {
                Some(number) if number <= max => Ok(Some(number)),
                _ => Err(mismatch(
                    name,
                    &format!("an integer from 0 to {max}"),
                    value,
                )),
            },
        }
    }

    fn octet(&self, name: &str) -> Result<Option<u8>, Failure> {
        let number = self.number(name, u8::MAX.into())?;
        Ok(number.and_then(|number| u8::try_from(number).ok()))
    }

    fn table(&self, name: &str) -> Result<Option<Table>, Failure> {
        match self.0.get(name) {
            None | Some(Value::Null) => Ok(None),
            Some(Value::Object(fields)) => match table_from_json(fields) {
                Ok(table) => Ok(Some(table)),
                Err(error) => Err(Failure::invalid(error.to_string())),
            },
            // Some clients write an empty object in these ways.
            Some(Value::Array(items)) if items.is_empty() => Ok(Some(Table::new())),
            Some(Value::String(text)) if text.is_empty() => Ok(Some(Table::new())),
            Some(other) => Err(mismatch(name, "an object", other)),
        }
    }
}

fn mismatch(name: &str, expected: &str, value: &Value) -> Failure {
    Failure::invalid(format!("{name} must be {expected}, not {value}"))
}
