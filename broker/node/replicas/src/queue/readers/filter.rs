//! Decides which of a stream's messages a consumer wants: by their filter values, and by AMQP 1.0
//! filter expressions.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use warren_machines::stream::PublishSpan;
use warren_model::amqp10::filter::FilterExpressions;
use warren_model::message::format::{is_bundle, with_amqp10_sections};
use warren_model::message::{self, bundle};
use warren_proto::queue::Attach;
use warren_proto::record::StoredMessage;

use super::DecodedEntry;

/// A consumer's filter. A message has to match both its values and its expressions.
#[derive(Debug)]
pub(super) struct Filter {
    /// The filter values that match. If there are none, every value does.
    values: BTreeSet<Vec<u8>>,
    /// Whether messages without a filter value match as well.
    matches_unfiltered: bool,
    expressions: Option<FilterExpressions>,
}

impl Filter {
    /// The filter of the consumer that `attach` has started. `None` if it wants all messages.
    pub(super) fn from_attach(attach: &Attach) -> Option<Arc<Self>> {
        let values = attach.filter.iter();
        let filter = Self {
            values: values.map(|value| value.clone().into_bytes()).collect(),
            matches_unfiltered: attach.match_unfiltered,
            expressions: FilterExpressions::parse(&attach.expressions),
        };
        if filter.values.is_empty() && !filter.has_expressions() {
            return None;
        }
        Some(Arc::new(filter))
    }

    /// Whether the filter has AMQP 1.0 filter expressions, which a client can make expensive to
    /// evaluate.
    pub(super) fn has_expressions(&self) -> bool {
        self.expressions.is_some()
    }

    /// Whether the message in this publish payload matches. Adds the work of the expressions to
    /// `cost`, in bytes.
    ///
    /// `bundled_value` is the filter value of a message from a bundle, which is stored beside it.
    pub(super) fn matches(
        &self,
        payload: &Bytes,
        bundled_value: Option<&[u8]>,
        now_ms: u64,
        cost: &mut usize,
    ) -> bool {
        if !self.values.is_empty() {
            let has_value = match bundled_value {
                Some(value) => self.accepts_value(value),
                None => self.accepts_value_of_message(payload),
            };
            if !has_value {
                return false;
            }
        }

        let Some(expressions) = &self.expressions else {
            return true;
        };
        let is_match = with_amqp10_sections(payload, |sections, priority| {
            expressions.matches(sections, priority, now_ms, cost)
        });
        // A message that cannot be read matches no expression.
        is_match.unwrap_or(false)
    }

    /// Whether any message of the publish at `span` in `entry` has one of the filter's values.
    pub(super) fn matches_any_value_in_span(
        &self,
        span: &PublishSpan,
        entry: &DecodedEntry,
    ) -> bool {
        let payload = span.payload(&entry.payload);
        let Ok(stored) = StoredMessage::decode(&payload) else {
            return false;
        };
        if is_bundle(&payload) {
            bundle::entries(&stored).any(|bundled| self.accepts_value(bundled.filter_value))
        } else {
            self.accepts_value_of_message(&payload)
        }
    }

    /// Whether the filter accepts this filter value. As in RabbitMQ, a missing value and an empty
    /// one are the same.
    fn accepts_value(&self, value: &[u8]) -> bool {
        self.values.contains(value) || (self.matches_unfiltered && value.is_empty())
    }

    /// Whether the filter accepts the filter value of the single message in this publish payload.
    fn accepts_value_of_message(&self, payload: &Bytes) -> bool {
        let value = message::stream_filter_value(payload).unwrap_or_default();
        self.accepts_value(value.as_bytes())
    }
}
