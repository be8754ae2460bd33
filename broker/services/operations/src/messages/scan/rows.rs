//! Describes a scanned message, for filters and for operators.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::Value;
use warren_machines::base::{BrowsedMessage, ClockLag, MessageState, Removal};
use warren_machines::metadata::Queue;
use warren_model::selection::{Candidate, QueueFacts};
use warren_model::types::Table;

use crate::messages::browse::{MessageRow, MessageRowState};
use crate::messages::contents::{Contents, PayloadEncoding};
use crate::messages::properties::MessageProperties;
use crate::messages::sections::Amqp10Sections;

/// A message whose parts are decoded when they are needed.
pub(super) struct ScannedMessage<'a> {
    pub(super) browsed: &'a BrowsedMessage,
    pub(super) state: MessageRowState,
    pub(super) candidate: Candidate<'a>,
}

impl<'a> ScannedMessage<'a> {
    /// `now_ms` is the cluster time, behind which the queue's times are by `clock_lag`.
    pub(super) fn new(
        queue: &'a Queue,
        browsed: &'a BrowsedMessage,
        clock_lag: ClockLag,
        now_ms: u64,
    ) -> Self {
        let known_time = |time_ms| (time_ms > 0).then(|| clock_lag.to_cluster_time_ms(time_ms));
        let grouping = queue.settings.grouping.as_deref();
        let mut facts = QueueFacts {
            now_ms,
            queue: (!queue.is_delay_queue()).then(|| queue.name.as_str()),
            group_by: grouping.map(|grouping| &grouping.by),
            number: browsed.number.get(),
            delivery_count: browsed.delivery_count,
            published_at_ms: known_time(browsed.published_at_ms),
            pending_action: browsed.state.pending_action().map(action_name),
            ..QueueFacts::default()
        };

        let state = match &browsed.state {
            MessageState::Ready if queue.is_delay_queue() => {
                facts.due_at_ms = known_time(browsed.expires_at_ms);
                MessageRowState::Scheduled
            }
            MessageState::Ready => MessageRowState::Ready,
            MessageState::Unacked(holder) => {
                facts.consumer = Some(&holder.consumer_tag);
                facts.delivered_at_ms = known_time(holder.delivered_at_ms);
                MessageRowState::Unacked
            }
            MessageState::Delayed { ready_at_ms, .. } => {
                facts.due_at_ms = known_time(*ready_at_ms);
                MessageRowState::Delayed
            }
        };
        facts.state = state.name();

        Self {
            browsed,
            state,
            candidate: Candidate::new(facts, &browsed.payload),
        }
    }

    /// The message's row, with at most `body_max` bytes of its body. The node that has asked for it
    /// adds the names of the queue and the connection.
    pub(super) fn to_row(&self, contents: &Contents, body_max: usize) -> MessageRow {
        let body = &contents.body;
        let body_len = body.len() + self.browsed.truncated_bytes;
        let (payload, payload_encoding) = encode_body(&body[..body.len().min(body_max)], body_len);

        let mut pending_target = None;
        if let Some(Removal::MoveTo(target)) = self.browsed.state.pending_action() {
            pending_target = Some(target.to_string());
        }

        let facts = self.candidate.facts();
        let last_death = self.candidate.last_death();
        MessageRow {
            queue: None,
            delayed_exchange: None,
            number: facts.number,
            digest: contents.digest(),
            state: self.state,
            consumer: facts.consumer.unwrap_or_default().to_owned(),
            connection: None,
            delivered_at: facts.delivered_at_ms,
            pending_action: facts.pending_action.map(str::to_owned),
            pending_target,
            due_at: facts.due_at_ms,
            deliveries: facts.delivery_count.into(),
            published_at: facts.published_at_ms.unwrap_or(0),
            last_death_reason: last_death.map(|death| death.reason.clone()),
            last_death_queue: last_death.map(|death| death.queue.clone()),
            exchange: contents.exchange.clone(),
            routing_key: contents.routing_key.clone(),
            properties: MessageProperties::from(&contents.properties),
            amqp10: Amqp10Sections::decode(&contents.stored, body_max),
            payload_bytes: body_len as u64,
            payload,
            payload_encoding,
        }
    }
}

/// About how many bytes the row of a message with these `contents` takes, decoded or as JSON.
pub(super) fn row_bytes(row: &MessageRow, contents: &Contents) -> usize {
    // JSON escapes most control characters with six bytes.
    let is_escaped = |byte: &u8| byte.is_ascii_control() && !byte.is_ascii_whitespace();
    let body_bytes = row.payload.len() + 5 * row.payload.bytes().filter(is_escaped).count();

    // A header value of one byte takes far more memory as JSON.
    let headers = contents.properties.headers.as_ref();
    let header_values = headers.map_or(0, Table::count_values);
    let property_bytes = contents.properties.to_bytes().len() + header_values * size_of::<Value>();

    body_bytes + property_bytes + row.amqp10.as_ref().map_or(0, Amqp10Sections::memory_bytes)
}

/// Writes the `shown` beginning of a body of `body_len` bytes as a text.
fn encode_body(shown: &[u8], body_len: usize) -> (String, PayloadEncoding) {
    match str::from_utf8(shown) {
        Ok(text) => (text.to_owned(), PayloadEncoding::String),
        // A body that was truncated in the middle of a UTF-8 character still counts as text.
        Err(error) if error.error_len().is_none() && shown.len() < body_len => {
            let text = String::from_utf8_lossy(&shown[..error.valid_up_to()]);
            (text.into_owned(), PayloadEncoding::String)
        }
        Err(_) => (BASE64.encode(shown), PayloadEncoding::Base64),
    }
}

fn action_name(action: &Removal) -> &'static str {
    match action {
        Removal::Discard => "discard",
        Removal::MoveTo(_) => "move",
    }
}
