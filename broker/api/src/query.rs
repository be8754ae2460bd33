//! Questions that one node asks the others, for state that only they have.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::json;

/// A question to each node about its own replicas, connections or settings.
///
/// On the peer link it is `{"NAME": FIELDS}`, or `"NAME"` for a struct without fields. Each row of
/// the answer is a JSON document. Nodes of different releases ask each other, so fields are only
/// ever added, with defaults.
pub trait Query: Serialize + DeserializeOwned + 'static {
    const NAME: &'static str;

    type Row: Serialize + DeserializeOwned;

    /// The state that the answer comes from.
    type Service: Clone + Send + Sync + 'static;

    /// Answers for this node.
    fn answer(self, service: &Self::Service) -> impl Future<Output = Vec<Self::Row>>;
}

/// A node's answer to a query, as it crosses the peer link.
#[derive(Debug, Default)]
pub struct EncodedAnswer {
    /// JSON documents.
    pub rows: Vec<String>,
    /// Bytes that JSON would inflate, such as a part of a backup.
    pub data: bytes::Bytes,
}

/// A query as it crosses the peer link.
pub fn encode_query(name: &str, fields: &impl Serialize) -> String {
    let name = json::write(&name);
    let fields = json::write(fields);
    if fields == "null" {
        name
    } else {
        format!("{{{name}:{fields}}}")
    }
}

/// The name and the fields of a query, or `None` if the text is no query.
pub(crate) fn decode_query(text: &str) -> Option<(String, Value)> {
    if let Ok(name) = json::read::<String>(text) {
        return Some((name, Value::Null));
    }
    let tagged: Map<String, Value> = json::read(text).ok()?;
    tagged.into_iter().next()
}
