//! Arguments of stream consumers: the offset to start from, and filters.

use warren_machines::metadata::arguments::age_ms;
use warren_machines::metadata::{Kind, Queue};
use warren_model::types::Value;
use warren_model::types::term;
use warren_proto::queue::{Member, StreamFrom, stream_from::At};

use super::consume::{Consume, refuse_argument};
use super::{Reason, Refusal, precondition};

const OFFSET: &str = "x-stream-offset";
const FILTER: &str = "x-stream-filter";
const MATCH_UNFILTERED: &str = "x-stream-match-unfiltered";

/// What a consumer's arguments say about reading a stream. Empty for other types of queues.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StreamOptions {
    pub from: Option<StreamFrom>,
    /// Only messages with one of these filter values are delivered; empty: all messages.
    pub filter: Vec<String>,
    /// Messages without a filter value are delivered as well.
    pub match_unfiltered: bool,
    /// These two are as in [`Attach`](warren_proto::queue::Attach). No argument sets them.
    pub chunk_bytes: u32,
    pub member: Option<Member>,
}

impl StreamOptions {
    /// Reads a consumer's arguments. Refuses arguments that the queue's type does not support and
    /// an invalid offset. Refuses a stream's consumer without a prefetch limit or with automatic
    /// acknowledgement, unless it has link credit.
    pub(super) fn of(queue: &Queue, consume: &Consume) -> Result<Self, Refusal> {
        if let Some(chunks) = &consume.chunks {
            let no_stream = || {
                Refusal::new(
                    Reason::NotFound,
                    format!("{} is not a stream", queue.resource()),
                )
            };
            return (queue.kind == Kind::Stream)
                .then(|| Self::clone(chunks))
                .ok_or_else(no_stream);
        }
        let arguments = &consume.arguments;
        let unknown: &[&str] = match queue.kind {
            Kind::Classic | Kind::Quorum => &[OFFSET, FILTER, MATCH_UNFILTERED],
            Kind::Stream => &["x-priority", "x-consumer-timeout"],
        };
        if let Some(key) = unknown.iter().find(|key| arguments.contains(key)) {
            return refuse_argument(key, queue);
        }
        if queue.kind != Kind::Stream {
            return Ok(Self::default());
        }
        let at = match arguments.get(OFFSET) {
            None => At::Next(true),
            Some(value) => start(value).ok_or_else(|| {
                let resource = queue.resource();
                let kind = value.type_name();
                let value = term::print(value);
                let term = format!("{{invalid_stream_offset_arg,{{{kind},{value}}}}}");
                let text = format!("invalid arg '{OFFSET}' for {resource}: {term}");
                Refusal::new(Reason::PreconditionFailed, text)
            })?,
        };
        if consume.prefetch == 0 && !consume.has_link_credit {
            return precondition(format!(
                "consumer prefetch count is not set for stream {}",
                queue.resource()
            ));
        }
        if consume.no_ack && !consume.has_link_credit {
            let text = format!(
                "automatic acknowledgement not supported by stream {}",
                queue.resource()
            );
            return Err(Refusal::new(Reason::NotSupported, text));
        }
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let filter = match arguments.get(FILTER) {
            Some(Value::Array(values)) => values.iter().filter_map(text).collect(),
            Some(value) => text(value).into_iter().collect(),
            None => Vec::new(),
        };
        Ok(Self {
            from: Some(StreamFrom {
                at: Some(at),
                not_before_ms: 0,
            }),
            filter,
            match_unfiltered: matches!(arguments.get(MATCH_UNFILTERED), Some(Value::Bool(true))),
            ..Self::default()
        })
    }
}

/// Converts a value of `x-stream-offset`: "first", "last" or "next", an age such as "1h", a
/// timestamp or an offset.
fn start(value: &Value) -> Option<At> {
    if let Value::Timestamp(seconds) = value {
        return Some(At::TimeMs(seconds.saturating_mul(1_000)));
    }
    if let Some(offset) = value.as_i64() {
        // A negative offset means the first message.
        return Some(At::Offset(u64::try_from(offset).unwrap_or(0)));
    }
    match value.as_str()? {
        "first" => Some(At::First(true)),
        "last" => Some(At::Last(true)),
        "next" => Some(At::Next(true)),
        age => age_ms(age).map(At::AgeMs),
    }
}

#[cfg(test)]
mod tests;
