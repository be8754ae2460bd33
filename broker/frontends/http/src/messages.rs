//! Publishing and getting messages over HTTP.

use std::rc::Rc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use serde_json::{Value, json};
use warren_directory::budget::{HeldMemory, NodeMemory};
use warren_model::types::Properties;
use warren_operations::definitions::arguments::{properties_to_json, table_from_json};
use warren_operations::queues::browse::Contents;
use warren_operations::queues::sections;
use warren_proto::record::Outcome as Settlement;
use warren_session::internal::OutgoingMessage;
use warren_session::session::{Confirm, Reason, Refusal, TagSelection};

use super::Api;
use super::body::{CHUNK_LEN, ChunkSink};
use super::client::{check_encoded_len, short};
use super::request::{Call, Fields};
use super::response::{Handled, Response};

/// How many messages one request may get. All of them stay in memory until the response is written.
const COUNT_MAX: i64 = 10_000;
/// The limit for the total size of the bodies and properties that one request gets. The message
/// that exceeds it is the last.
const BYTES_MAX: usize = 64 << 20;

fn in_full(refusal: Refusal) -> Response {
    Response::of_refusal(refusal, true)
}

pub(super) async fn publish(api: Rc<Api>, call: Call) -> Handled {
    let (vhost, exchange) = (call.name("vhost"), call.exchange("exchange"));
    let fields = call.fields()?;
    let catalog = api.broker.catalog();
    catalog
        .vhost(vhost)
        .ok_or_else(|| Response::missing("vhost_not_found"))?;
    catalog
        .exchange(vhost, exchange)
        .ok_or_else(|| Response::missing("exchange_not_found"))?;
    let is_amqp10 = fields.get("amqp10").is_some();
    let described_by = if is_amqp10 { "amqp10" } else { "properties" };
    fields.need(&["routing_key", described_by, "payload", "payload_encoding"])?;
    let Some(Value::String(payload)) = fields.get("payload") else {
        return Err(Response::bad_request("payload_not_string"));
    };
    let body: Bytes = match fields.text("payload_encoding")? {
        "string" => payload.clone().into(),
        "base64" => {
            let decoded = BASE64.decode(payload);
            decoded
                .map_err(|_| Response::bad_request("payload is not base64"))?
                .into()
        }
        other => {
            return Err(Response::bad_request(format!(
                "unsupported_encoding {other}"
            )));
        }
    };
    let given = fields.object("properties")?;
    let (properties, body) = if !is_amqp10 {
        (Some(properties(&Fields(given))?), body)
    } else if given.is_empty() {
        let message = sections::from_json(fields.object("amqp10")?, &body);
        (None, message.map_err(Response::bad_request)?)
    } else {
        return Err(Response::bad_request(
            "a message has either properties or amqp10",
        ));
    };
    let routing_key = fields.text("routing_key")?;
    let mut client = api.client(&call, vhost).await.map_err(in_full)?;
    let properties = properties.map(|properties| properties.to_bytes());
    let len = properties.as_ref().map_or(0, |encoded| encoded.len());
    check_encoded_len("properties", len, api.limits()).map_err(in_full)?;
    let message = OutgoingMessage {
        exchange: short(exchange).map_err(in_full)?,
        routing_key: short(routing_key).map_err(in_full)?,
        properties,
        body,
        forwarding: None,
    };
    let routed = client.publish(&message).await.map_err(in_full)?;
    if let Confirm::Nack { .. } = client.next_confirm().await.map_err(in_full)? {
        return Err(if api.broker.has_majority() {
            in_full(Refusal::new(
                Reason::PreconditionFailed,
                "a queue refused the message",
            ))
        } else {
            Response::unavailable("the message was not confirmed")
        });
    }
    client.close().await.map_err(in_full)?;
    api.broker.caches.invalidate();
    Ok(Response::json(&json!({"routed": routed})))
}

fn properties(fields: &Fields) -> Result<Properties, Response> {
    let text = |key: &str| match fields.get(key) {
        None => Ok(None),
        Some(Value::String(text)) => Ok(Some(short(text)?)),
        Some(other) => Err(Response::bad_request(format!(
            "{key} must be a string, not {other}"
        ))),
    };
    let number = |key: &str, max: u64| match fields.get(key) {
        None => Ok(None),
        Some(value) if value.as_u64().is_some_and(|number| number <= max) => Ok(value.as_u64()),
        Some(other) => Err(Response::bad_request(format!(
            "{key} must be an integer from 0 to {max}, not {other}"
        ))),
    };
    let octet = |key: &str| {
        number(key, u8::MAX.into())
            .map(|number| number.and_then(|number| u8::try_from(number).ok()))
    };
    let headers = match fields.get("headers") {
        None => None,
        Some(_) => Some(
            table_from_json(&fields.object("headers")?)
                .map_err(|error| Response::bad_request(error.to_string()))?,
        ),
    };
    Ok(Properties {
        content_type: text("content_type")?,
        content_encoding: text("content_encoding")?,
        headers,
        delivery_mode: octet("delivery_mode")?,
        priority: octet("priority")?,
        correlation_id: text("correlation_id")?,
        reply_to: text("reply_to")?,
        expiration: text("expiration")?,
        message_id: text("message_id")?,
        timestamp: number("timestamp", i64::MAX.unsigned_abs())?,
        kind: text("type")?,
        user_id: text("user_id")?,
        app_id: text("app_id")?,
        cluster_id: text("cluster_id")?,
    })
}

/// How fetched messages are settled; `None` if the queue removes each message as it is fetched.
/// Parses `ackmode`, or the flag `requeue` that many older scripts send instead.
fn settlement(fields: &Fields) -> Result<Option<Settlement>, Response> {
    match fields.text("ackmode")? {
        // Unlike a rejection, this does not count as a failed delivery.
        "ack_requeue_true" => Ok(Some(Settlement::Release)),
        "ack_requeue_false" => Ok(None),
        "reject_requeue_true" => Ok(Some(Settlement::Reject)),
        "reject_requeue_false" => Ok(Some(Settlement::Discard)),
        "" if fields.get("requeue").is_some() => {
            Ok(fields.flag("requeue")?.then_some(Settlement::Release))
        }
        "" => Err(Response::bad_request("ackmode must not be empty")),
        other => Err(Response::bad_request(format!(
            "Invalid ackmode value: {other}. Valid values are: ack_requeue_true, \
             ack_requeue_false, reject_requeue_true, reject_requeue_false"
        ))),
    }
}

pub(super) async fn get(api: Rc<Api>, call: Call) -> Handled {
    let (vhost, queue) = (call.name("vhost"), call.name("queue"));
    let fields = call.fields()?;
    let catalog = api.broker.catalog();
    catalog
        .vhost(vhost)
        .ok_or_else(|| Response::missing("vhost_not_found"))?;
    catalog
        .queue(vhost, queue)
        .ok_or_else(|| Response::missing("queue_not_found"))?;
    match fields.get("requeue") {
        Some(_) => fields.need(&["count", "encoding"])?,
        None => fields.need(&["count", "ackmode", "encoding"])?,
    }
    let settlement = settlement(&fields)?;
    let count = fields.integer("count")?.unwrap_or(1).clamp(0, COUNT_MAX);
    let truncate = fields.integer("truncate")?;
    let truncate = truncate.map_or(usize::MAX, |len| usize::try_from(len).unwrap_or(0));
    let is_text = match fields.text("encoding")? {
        "auto" => true,
        "base64" => false,
        _ => {
            return Err(Response::bad_request(
                "Unsupported encoding. Please use auto or base64.",
            ));
        }
    };
    let mut client = api.client(&call, vhost).await.map_err(in_full)?;
    let mut fetched = Fetched::new(api.limits().output_budget.clone());
    for _ in 0..count {
        let Some(got) = client
            .get(queue, settlement.is_none())
            .await
            .map_err(in_full)?
        else {
            break;
        };
        fetched.add(
            &Contents::of(&got).map_err(in_full)?,
            (got.delivery.redelivered, got.message_count),
            is_text,
            truncate,
        );
        if fetched.is_full() {
            break;
        }
    }
    if let Some(outcome) = settlement {
        client.settle(TagSelection::All, outcome).map_err(in_full)?;
    }
    client.close().await.map_err(in_full)?;
    api.broker.caches.invalidate();
    fetched.write(&call.outlet).await
}

/// The messages that one HTTP request has fetched. Until the client has read them, their memory
/// counts towards the node's unread output.
struct Fetched {
    messages: Vec<Shown>,
    /// The total size of the messages in bytes, which is checked against [`BYTES_MAX`].
    len: usize,
    unread: HeldMemory,
}

/// One message of the response.
struct Shown {
    /// The start of the message's JSON object: the fields before `payload`.
    head: String,
    /// The message body. It is not JSON-escaped yet, because escaping can make it six times as
    /// long.
    payload: String,
    encoding: &'static str,
}

impl Fetched {
    fn new(unread: NodeMemory) -> Self {
        Self {
            messages: Vec::new(),
            len: 0,
            unread: HeldMemory::new(unread),
        }
    }

    fn add(
        &mut self,
        got: &Contents,
        (redelivered, message_count): (bool, u64),
        is_text: bool,
        truncate: usize,
    ) {
        let shown = got.body.slice(..got.body.len().min(truncate));
        let text = std::str::from_utf8(&shown).ok().filter(|_| is_text);
        let (payload, encoding) = match text {
            Some(text) => (text.to_owned(), "string"),
            None => (BASE64.encode(&shown), "base64"),
        };
        let mut fields = json!({
            "payload_bytes": got.body.len(),
            "redelivered": redelivered,
            "exchange": got.exchange,
            "routing_key": got.routing_key,
            "message_count": message_count,
            "properties": properties_to_json(&got.properties),
        });
        if let Some(sections) = sections::to_json(&got.stored, truncate) {
            fields["amqp10"] = sections;
        }
        let mut head = fields.to_string();
        // Remove the closing brace.
        head.pop();
        head.shrink_to_fit();
        self.len += head.len() + got.body.len();
        self.unread
            .set(self.unread.bytes() + head.len() + payload.len());
        self.messages.push(Shown {
            head,
            payload,
            encoding,
        });
    }

    fn is_full(&self) -> bool {
        self.len > BYTES_MAX
            || self
                .unread
                .fair_share_bytes()
                .is_some_and(|share| self.unread.bytes() > share)
    }

    /// Responds with the messages as a JSON array, and streams full chunks.
    async fn write(self, outlet: &ChunkSink) -> Handled {
        let mut text = String::from("[");
        for (at, message) in self.messages.iter().enumerate() {
            if at > 0 {
                text.push(',');
            }
            text.push_str(&message.head);
            text.push_str(",\"payload\":\"");
            let mut rest = message.payload.as_str();
            loop {
                if text.len() >= CHUNK_LEN {
                    outlet.pass_on(std::mem::take(&mut text)).await;
                }
                if rest.is_empty() {
                    break;
                }
                let end = rest.floor_char_boundary(CHUNK_LEN);
                let quoted = Value::from(&rest[..end]).to_string();
                text.push_str(&quoted[1..quoted.len() - 1]);
                rest = &rest[end..];
            }
            text.push_str("\",\"payload_encoding\":\"");
            text.push_str(message.encoding);
            text.push_str("\"}");
        }
        text.push(']');
        Ok(Response::text(text))
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;
    use warren_model::types::Table;

    use super::*;
    use crate::body::{Body, run_until_first_chunk};

    fn received(header: &str, body: &str) -> Contents {
        let mut headers = Table::new();
        headers.insert("a", header.to_owned());
        Contents {
            stored: bytes::Bytes::new(),
            exchange: String::new(),
            routing_key: "k".to_owned(),
            properties: Properties {
                headers: Some(headers),
                ..Properties::default()
            },
            body: Bytes::copy_from_slice(body.as_bytes()),
        }
    }

    #[test]
    fn headers_count_towards_the_limit_of_the_node() {
        let (node, got) = (NodeMemory::new(1 << 20), received(&"x".repeat(100_000), ""));
        let (mut first, mut second) = (Fetched::new(node.clone()), Fetched::new(node));
        for _ in 0..5 {
            first.add(&got, (false, 0), true, usize::MAX);
        }
        assert!(first.len > 500_000 && !first.is_full());
        second.add(&got, (false, 0), true, usize::MAX);
        assert!(first.is_full() && second.is_full());
        drop(first);
        assert!(!second.is_full());
    }

    #[tokio::test]
    async fn long_payloads_are_escaped_in_chunks() {
        let payloads = ["\0\"€".repeat(200_000), String::new()];
        let mut fetched = Fetched::new(NodeMemory::new(1 << 30));
        for payload in &payloads {
            fetched.add(&received("b", payload), (false, 0), true, usize::MAX);
        }
        let outlet = ChunkSink::default();
        let sink = outlet.clone();
        let answer =
            run_until_first_chunk(Box::pin(async move { fetched.write(&sink).await }), outlet)
                .await;
        let answer = answer.expect("it does not fail");
        assert!(answer.body.len() < 7 * CHUNK_LEN);
        let body = Body::new(answer.body, answer.rest, &hyper::HeaderMap::new());
        let text = body.collect().await.expect("the whole body").to_bytes();
        let rows: Vec<Value> = serde_json::from_slice(&text).expect("JSON");
        assert_eq!(rows.len(), payloads.len());
        for (row, payload) in rows.iter().zip(&payloads) {
            assert_eq!(row["payload"].as_str(), Some(payload.as_str()));
            assert_eq!(row["payload_encoding"], "string");
            assert_eq!(row["properties"]["headers"]["a"], "b");
        }
    }
}
